"""The logs screen and its buffer."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.ops.logs import LogLine, LogNotice, LogQuery
from gridtui.tui.kit.forms import FieldInput
from gridtui.tui.logs import buffer, sources
from gridtui.tui.logs.buffer import LogBuffer, LogFilter, LogRow
from gridtui.tui.logs.screen import LogsScreen

from ..fakes.fleet import START, FakeFleet
from ..screens import make_dashboard, screen_text, until, wait_for_start
from ..spy import read_only


def make_lines(*texts: object, at: float = START, backlog: bool = False) -> list[LogLine]:
    return [LogLine(at, "gone", "app", str(text), None, backlog) for text in texts]


@pytest.mark.parametrize(
    ("words", "found"),
    [("get", "12"), ("get !health", "1"), ("put|health", "23"), ('!"get /"', "3"), ("(", "3"), ('gone ! | "', "123")],
)
def test_filter(words: str, found: str) -> None:
    rows = map(LogRow, make_lines("1 GET /", "2 GET /health", "3 PUT ("))
    assert "".join(row.text[0] for row in LogFilter(words).select(rows)) == found


@pytest.mark.parametrize("since", ["999999d", "9999-12-31T23:59-23:00"])
def test_an_extreme_start_can_be_shown(since: str) -> None:
    values = {field.name: field.value for field in sources.build_fields(LogQuery(), "")}
    query = sources.parse_fields(values | {"since": since}, START)
    assert sources.parse_fields({field.name: field.value for field in sources.build_fields(query, "")}, START) == query


def test_only_a_backlog_goes_between_older_lines() -> None:
    log = LogBuffer()
    for text, at, backlog in (("a", 1, True), ("c", 3, True), ("b", 2, True), ("d", 0, False)):
        log.add(make_lines(text, at=at, backlog=backlog))
        log.flush()
    assert [row.text for row in log.shown] == list("abcd")


def test_a_flood_is_counted_and_spares_matches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer, "MAX_ROWS", 100)
    log = LogBuffer()
    log.set_filter("rare")
    for lines in (make_lines("rare"), make_lines(*range(999))):
        log.add(lines)
        log.flush()
    assert (len(log.rows), log.dropped, [row.text for row in log.shown]) == (100, 900, ["rare"])


@asynccontextmanager
async def open_logs() -> AsyncIterator[tuple[Pilot[int], LogsScreen, FakeFleet]]:
    fleet = FakeFleet(2)
    fleet.advance()
    read_only(fleet)
    app = make_dashboard(fleet)
    async with app.run_test(size=(100, 24)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk", "L")
        await see(pilot, "10 lines")
        assert isinstance(app.screen, LogsScreen)
        yield pilot, app.screen, fleet


async def see(pilot: Pilot[int], text: str) -> None:
    await until(pilot, lambda: text in screen_text(pilot.app))


async def submit(pilot: Pilot[int], **values: str) -> None:
    await until(pilot, lambda: isinstance(pilot.app.focused, FieldInput))
    for box in pilot.app.screen.query(FieldInput):
        box.value = values.get(box.field.name, box.value)
    await pilot.press("enter")


@pytest.mark.invariant
async def test_a_long_pause_stops_reading_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buffer, "MAX_ROWS", 100)
    async with open_logs() as (pilot, screen, fleet):
        await pilot.press("up")
        fleet.logs.new.put_nowait(make_lines(*range(50)))
        fleet.logs.new.put_nowait(make_lines("the end", at=0))
        await see(pilot, "paused, 50+ new")
        assert (screen.lines.count, fleet.logs.new.qsize()) == (10, 1)
        await pilot.press("space")
        await see(pilot, "the end")
        await see(pilot, "Jan 01")
        await see(pilot, "61 lines")
        await pilot.press("o")  # the line's node is not in the inventory
        assert pilot.app.screen is screen


@pytest.mark.quick
async def test_filter_highlight_wrap_and_save(tmp_path: Path) -> None:
    (taken := tmp_path / "taken").write_text("mine")
    async with open_logs() as (pilot, screen, _):
        assert "giving up" not in screen_text(pilot.app)
        await pilot.press("w")
        await see(pilot, "giving up")
        await pilot.press("h", *"zone", "enter", "n")
        assert ("zone", "match") in screen.lines.parts(screen.lines.cursor)
        await pilot.press("slash", *"get", "enter")
        await see(pilot, "4 of 10 lines")
        await pilot.press("s")
        await submit(pilot, file=str(taken))
        await see(pilot, "cannot save")
        await submit(pilot, file=str(saved := tmp_path / "new"))
        await see(pilot, "saved 4 lines")
        selected = screen.lines.selected
        await pilot.press("escape")
        assert (len(screen.lines.rows), screen.lines.selected) == (10, selected)
    assert taken.read_text() == "mine"
    assert ["GET" in line for line in saved.read_text().splitlines()] == [True] * 4
    assert saved.stat().st_mode & 0o777 == 0o600


async def test_changing_the_source_and_leaving_stop_the_stream() -> None:
    async with open_logs() as (pilot, screen, fleet):
        first = next(iter(fleet.nodes))
        fleet.logs.new.put_nowait(LogNotice(first, "journal", "failed", "journalctl is not installed"))
        await see(pilot, f"{first}  journalctl is not installed")
        await pilot.press("u")
        await submit(pilot, since="soon")
        await see(pilot, "`soon`")
        await submit(pilot, since="", units="nginx", files="'/a b'", lines="7", nodes=first)
        await see(pilot, "5 lines")
        assert fleet.logs.calls[1:] == [(LogQuery("nginx", "/a b", lines=7, follow=True, merge_backlog=False), [first])]
        assert fleet.logs.open == 1
        await pilot.press("escape")
        await until(pilot, lambda: not fleet.logs.open)
        await pilot.press("alt+right")
        await until(pilot, lambda: fleet.logs.open and screen.lines.count)
        await pilot.press("o")
        await until(pilot, lambda: pilot.app.screen is not screen)
        await pilot.app.run_action("go_to(0)")
        await until(pilot, lambda: not fleet.logs.open)
