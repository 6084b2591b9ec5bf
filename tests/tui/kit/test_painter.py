"""Pacing, the terminal's replies, and the real dashboard through the painter."""

from __future__ import annotations

import math
from collections import deque
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.color import ColorSystem
from rich.segment import Segment
from textual._compositor import LayoutUpdate
from textual._context import visible_screen_stack
from textual.events import Key, Paste
from textual.geometry import Region
from textual.strip import Strip

from benchmarks.slow_link import ThrottledProgram
from benchmarks.terminal import Screen
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.driver import SEQUENCE_TIMEOUT, TerminalInput
from gridtui.tui.kit.pacer import RETRY, SILENT_RATE, FramePacer
from gridtui.tui.kit.painter import REACTION_TIME, ROUTINE_SLICE, TerminalPainter

from ..pseudo_terminal import LIVE, ROOT
from ..screens import make_dashboard, until, wait_for_start
from ..terminal import Terminal
from .test_frame_buffer import appearance, repainted

pytestmark = pytest.mark.timeout(120)


def flood(rates: list[float], round_trip: float) -> tuple[FramePacer, float, float]:
    """Simulate endless output for 20 s at each rate.

    Return the pacer, the longest queue in seconds and the bytes per second at the end.
    """
    pacer = FramePacer()
    pacer.note_round_trip(round_trip)
    replies: deque[tuple[int, float]] = deque()
    empty = longest = sent = 0.0
    for now in (step / 100 for step in range(2000 * len(rates))):
        while replies and replies[0][1] <= now:
            pacer.note_reply(*replies.popleft())
        if pacer.delay(False, now) <= 0 and round(now * 100) % 2:
            size = int(min(5000, pacer.budget(ROUTINE_SLICE)))
            empty = max(empty, now) + size / rates[int(now // 20)]
            replies.append((pacer.note_frame(size, now, True), empty + round_trip))
            if now > 20 * len(rates) - 10:
                longest = max(longest, empty - now)
                sent = sent + size
    return pacer, longest, sent / 10


@pytest.mark.parametrize("round_trip", [0.001, 0.15, 0.7])
@pytest.mark.parametrize("rates", [[12_000], [4000], [50_000], [1e7, 12_000], [4000, 12_000]], ids=str)
def test_a_flood_leaves_a_slow_link_free_for_keys(rates: list[float], round_trip: float) -> None:
    _, queue, rate = flood(rates, round_trip)
    assert queue < 0.1
    assert 0.3 < rate / rates[-1] < 0.6


@pytest.mark.parametrize("round_trip", [0.001, 0.05])
@pytest.mark.parametrize("rates", [[1e7], [12_000, 1e7]], ids=str)
def test_a_fast_link_gets_every_frame(rates: list[float], round_trip: float) -> None:
    pacer, _, rate = flood(rates, round_trip)
    assert (pacer.rate, rate) == (math.inf, 50 * 5000)


def test_a_lost_reply_delays_only_until_the_next_one() -> None:
    pacer = FramePacer()
    pacer.note_round_trip(0.01)
    pacer.note_frame(50, 0, True)
    pacer.note_reply(17, 0.1)
    assert pacer.delay(True, 0.5) == RETRY - 0.5
    pacer.note_reply(pacer.note_frame(50, RETRY, True), RETRY + 0.01)
    assert pacer.delay(False, RETRY + 0.5) <= 0


def test_a_silent_terminal_gets_keys_at_once_and_samples_slowly() -> None:
    pacer = FramePacer()
    pacer.note_frame(SILENT_RATE // 2, 0, False)
    assert (pacer.delay(True, 0), pacer.delay(False, 0)) == (0, 0.5)


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"a\x1b[3;12Rb\x1b[B", ["a", "b", "down"]),
        (b"\x1bOR\x1b[3;12R\x1b[13~\x1b[1;2R", ["f3", "f3"]),
        (b"\x1b\x1b[3;12R", ["escape"]),
        (b"\x1b[3;12R\x1b\x1b", ["escape", "escape"]),
        (b"\x1b[200~\xc3\xa4\x1b[3;12R\xff\x1b[201~", ["ä\ufffd"]),
    ],
)
def test_a_reply_is_never_input_wherever_it_is_split(data: bytes, expected: list[str]) -> None:
    reports: list[tuple[int, int]] = []
    for cut in range(len(data)):
        source = TerminalInput(lambda x, y: reports.append((x, y)))
        events = [*source.feed(data[:cut]), *source.feed(data[cut:]), *source.expire()]
        assert [e.key if isinstance(e, Key) else e.text for e in events if isinstance(e, Key | Paste)] == expected
    assert reports == [(11, 2)] * len(data)


@pytest.mark.parametrize(
    ("first", "second", "expected", "replies"),
    [
        (b"\x1b[3;", b"12Ra", ["a"], 1),
        (b"\x1b", b"[3;12Ra", ["escape", "a"], 1),
        (b"\x1b", b"[", ["escape", "left_square_bracket"], 0),
        (b"\x1bO", b"R", ["f3"], 0),
        (b"\x1b[<35;1", b"0;5Ma", ["a"], 0),
        (b"\x1b[?2026;2$", b"ya", ["a"], 0),
        (b"\x1b[200~text\x1b", b"[201~\x1b", ["text", "escape"], 0),
    ],
)
def test_a_pause_within_a_sequence(first: bytes, second: bytes, expected: list[str], replies: int) -> None:
    reports: list[tuple[int, int]] = []
    source = TerminalInput(lambda x, y: reports.append((x, y)))
    events = list(source.feed(first))
    if source.timeout < SEQUENCE_TIMEOUT:
        events += [*source.expire(), *source.expire()]
    events += [*source.feed(second), *source.expire()]
    assert [e.key if isinstance(e, Key) else e.text for e in events if isinstance(e, Key | Paste)] == expected
    assert reports == [(11, 2)] * replies


@pytest.mark.parametrize("colour", [True, False], ids=["colour", "NO_COLOR"])
async def test_the_terminal_shows_what_textual_composed(colour: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not colour:
        monkeypatch.setenv("NO_COLOR", "1")
    screen = Screen(80, 24)

    def write(text: str) -> None:
        list(source.feed(screen.feed(text.encode())))

    def is_right() -> bool:
        with app._context():
            visible_screen_stack.set(app._background_screens)
            return appearance(screen) == repainted(app.screen._compositor.render_strips())

    painter = TerminalPainter(write, lambda: False, ColorSystem.TRUECOLOR)
    source = TerminalInput(painter.note_reply)
    monkeypatch.setattr(Dashboard, "_painter", painter)
    app = make_dashboard()
    painter.start()
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        for keys in ("end", "enter", "down", "escape", "t", "C", "escape", "/ 日 w"):
            await pilot.press(*keys.split())
            await until(pilot, is_right)
        screen = Screen(60, 30)
        await pilot.resize_terminal(60, 30)
        await until(pilot, is_right)


async def test_a_key_does_not_let_a_stream_flood_a_silent_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.kit.painter.time", SimpleNamespace(monotonic=lambda: 0.0))
    written: list[str] = []
    painter = TerminalPainter(written.append, lambda: False, ColorSystem.TRUECOLOR)
    painter.start()
    painter.note_input()
    for letter in "αβγδεζηθ":
        painter.show(LayoutUpdate([[Strip([Segment(letter * 80)])]] * 24, Region(0, 0, 80, 24)), (0, 0), False)
    assert ["".join(written).count(letter) for letter in "βγδθ"] == [80 * 24, 80 * 24, 0, 0]


async def test_a_screen_that_opens_late_is_still_sent_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    now = 0.0
    monkeypatch.setattr("gridtui.tui.kit.painter.time", SimpleNamespace(monotonic=lambda: now))
    written: list[str] = []
    painter = TerminalPainter(written.append, lambda: False, ColorSystem.TRUECOLOR)
    painter.start()
    for letter in "─━":
        painter.note_input()
        now += REACTION_TIME + 0.1
        painter.show(LayoutUpdate([[Strip([Segment(letter * 80)])]] * 24, Region(0, 0, 80, 24)), (0, 0), False)
    assert "".join(written).count("━") == 80 * 24


@pytest.mark.slow
def test_no_reply_reaches_the_next_program() -> None:
    """The key before `q` causes a frame, whose reply is still on its way when the dashboard stops."""
    script = f'{" ".join(LIVE)}; printf "\\033[2J\\033[Hprompt\\n"; read -r line; echo "length=${{#line}}."; exec cat'
    link: dict[str, Any] = {"rate": 50_000, "round_trip": 0.8, "buffered": True, "compress": False}
    with ThrottledProgram(
        ["sh", "-c", script], {"COLUMNS": "", "LINES": ""}, 100, 30, (), str(ROOT), **link
    ) as program:
        program.until(lambda screen: "11 up" in screen.text())
        program.send(b"j")
        program.rest(0.1)
        program.send(b"q")
        program.until(lambda screen: "prompt" in screen.text())
        program.send(b"ok\n")
        program.until(lambda screen: "length=" in screen.text())
        assert "length=2." in program.screen.text()


@pytest.mark.slow
@pytest.mark.needs("tmux")
def test_the_whole_screen_returns_in_tmux(tmp_path: Path) -> None:
    terminal = Terminal(tmp_path)

    def is_whole() -> bool:
        """Whether the parts that never change are there."""
        shown = terminal.screen()
        return all(word in shown for word in ("gridtui", "NODE", "STATE", "Enter open")) and "wall" not in shown

    try:
        terminal.start()
        terminal.run()
        terminal.wait_until(is_whole)
        Path(terminal.flag("pane_tty")).write_text("\x1b[2J\x1b[5;5Ha message from wall")
        terminal.wait_for("from wall")
        terminal.keys("C-l")
        terminal.wait_until(is_whole)
        terminal.keys("C-z")
        terminal.wait_for("ready$")
        terminal.keys("fg", "Enter")
        terminal.wait_until(is_whole)
        terminal.resize(30, 10)
        terminal.resize(100, 30)
        terminal.wait_until(is_whole)
    finally:
        terminal.close()
