"""Activity entries survive a restart."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest

from gridtui._base.store import files, lock
from gridtui.errors import StateError
from gridtui.ops.audit import AuditRecord
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.tmux import TmuxWindow
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.runs import activity
from gridtui.tui.runs.activity import Activity, ActivityKind
from gridtui.tui.shells import ShellSession

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, notifications, screen_text, until, wait_for_start
from .test_activity import FREE, go_to, opened, pushed


def make_entry(
    began: float, what: str = "TERM to 4711 (python)", names: tuple[str, ...] = ("web01", "web02")
) -> Activity:
    return Activity(
        began, ActivityKind.CHANGE, what, began, names, len(names), 2.5, status_counts=(("done", 2),), note="a note"
    )


def test_round_trip() -> None:
    assert activity.load_entries() == []
    activity.store_entries([make_entry(2.0)])
    activity.store_entries([make_entry(1.0), make_entry(2.0)])
    first, second = activity.load_entries()
    assert (first.started, second.started) == (1.0, 2.0)
    assert (second.kind, second.description, second.names, second.count) == (
        ActivityKind.CHANGE,
        make_entry(2).description,
        make_entry(2).names,
        2,
    )
    assert (second.seconds, second.status_counts, second.note, second.running) == (2.5, (("done", 2),), "a note", False)
    assert second.user == "another dashboard"
    assert activity.storage_path().stat().st_mode & 0o777 == 0o600


def test_the_file_stays_small() -> None:
    activity.store_entries([make_entry(float(number)) for number in range(activity.MAX_STORED + 50)])
    assert [one.started for one in activity.load_entries()] == [
        float(number) for number in range(50, activity.MAX_STORED + 50)
    ]
    many = tuple(f"node{number:05}" for number in range(5000))
    activity.store_entries([make_entry(1000.0 + number, "pushed", many) for number in range(40)])
    assert activity.storage_path().stat().st_size <= activity.MAX_FILE_BYTES + 100
    assert activity.load_entries()[-1].names == many


@pytest.mark.parametrize("content", ["", "[", "[1]", '{"deeds": 7}', '{"deeds": [null, 1, {}]}'])
def test_a_damaged_file_does_not_block_new_entries(content: str) -> None:
    activity.storage_path().write_text(content)
    activity.store_entries([make_entry(1.0)])
    assert len(activity.load_entries()) == 1


def test_a_damaged_file_is_reported_once() -> None:
    activity.storage_path().write_text("[")
    with pytest.raises(StateError, match="is damaged"):
        activity.load_entries()
    assert activity.load_entries() == []


@pytest.mark.parametrize(
    "change",
    [
        {"kind": "exec"},
        {"kind": []},
        {"began": float("inf")},
        {"began": "x"},
        {"seconds": float("nan")},
        {"names": 7},
        {"ended": [["done"]]},
        {"ended": [[1, "x"]]},
    ],
)
def test_invalid_entries_are_skipped(change: dict[str, object]) -> None:
    activity.store_entries([make_entry(1.0), make_entry(2.0)])
    document = json.loads(activity.storage_path().read_text())
    document["deeds"][0] |= change
    files.write(activity.storage_path(), json.dumps(document))
    assert [one.started for one in activity.load_entries()] == [2.0]


def test_stored_text_is_sanitised() -> None:
    activity.store_entries([make_entry(1.0)])
    document = json.loads(activity.storage_path().read_text())
    document["deeds"][0] |= {"what": "\x1b[31mx\u202e" * 2000, "names": ["a\x07b"], "note": "\x9b1m"}
    files.write(activity.storage_path(), json.dumps(document))
    (found,) = activity.load_entries()
    assert len(found.description) <= activity.MAX_TEXT_LENGTH
    assert not {"\x1b", "\x07", "\x9b", "\u202e"} & {*found.description, *found.names[0], *found.note}


def test_writers_wait_for_the_lock() -> None:
    with lock("deeds"):
        writer = threading.Thread(target=activity.store_entries, args=([make_entry(1.0)],))
        writer.start()
    writer.join()
    assert len(activity.load_entries()) == 1


async def test_entries_survive_a_restart(tmp_path: Path) -> None:
    fleet = FakeFleet(6, settings=FREE)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pushed(pilot, app, tmp_path)
        await fleet.audit.add([AuditRecord("push", f"{tmp_path} → /srv", {"ok": list(fleet.nodes)[:5]})])
        fleet.audit.add_shell("web03", "login shell")
        app.context.activity.record_change("drained web03", ["web03"])
        app.context.activity.record_change("KILL to 22 (sshd)", ["web03"], error="there is no such process")
        window = TmuxWindow("@1", 4711)
        app.context.shells.opened.append(ShellSession("web03", fleet.now, "tmux", window=window))
        lines = await opened(pilot, app, "drained")
        assert lines.count == 4
    fleet.now += 3600
    fleet.audit.written.clear()  # as in a new process
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        lines = await opened(pilot, app, "drained")
        text = screen_text(app)
        assert lines.count == 4 and "4 ended" in text
        assert f"{tmp_path}"[:20] in text and "there is no such" in text and "5 ok" in text
        await go_to(pilot, app, "login shell")
        assert "opened" in screen_text(app)
        await again(app, pilot, "r")
        await go_to(pilot, app, "drained")
        await pilot.press("r")
        await until(pilot, lambda: "the parameters were not stored" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))


async def again(app: Dashboard, pilot: object, key: str) -> None:
    opened_for: list[list[str]] = []
    app.context.shells.open = lambda names: opened_for.append(list(names))  # type: ignore[method-assign]
    await pilot.press(key)  # type: ignore[attr-defined]
    assert opened_for == [["web03"]]


async def test_a_write_error_is_reported_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(new: object) -> None:
        raise StateError("deeds.json cannot be written: no space left on device")

    monkeypatch.setattr(activity, "store_entries", full)
    app = make_dashboard(FakeFleet(6))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.context.activity.record_change("drained web03", ["web03"])
        await until(pilot, lambda: any("no space left" in words for words in notifications(app)))
        app.context.activity.record_change("drained web04", ["web04"])
        lines = await opened(pilot, app, "drained web04")
        assert lines.count == 2
        assert len([words for words in notifications(app) if "no space left" in words]) == 1
