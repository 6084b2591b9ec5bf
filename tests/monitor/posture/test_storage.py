"""Storage and scheduling of posture scans, in a temporary state directory."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui._base import store
from gridtui.errors import LockedError, NewerFormatError, ShellError, StateError
from gridtui.fleet import Fleet
from gridtui.model import Node
from gridtui.monitor import posture_scans, posture_schedule
from gridtui.monitor.posture_scans import PostureReply, PostureRound, PostureStore, get_accepted, open_store
from gridtui.settings import PostureSettings, Settings
from gridtui.ssh.connection import Channel, Completed, Receiver

from .test_findings import GOOD, SSH_PORT, WEB

NODES = {name: Node(name, name) for name in ("a", "b", "c")}
EVERY = 21600.0


@pytest.fixture(autouse=True)
def _state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def file() -> Path:
    return posture_schedule.get_store_path([])


# ---- scheduling ----


def test_scans_are_spread_and_never_early() -> None:
    names = [f"node{number:03}" for number in range(400)]
    turns = [posture_schedule.first_due_time(name, 1000.0, EVERY) for name in names]
    assert all(1000.0 <= turn <= 1000.0 + EVERY for turn in turns)
    # A check a minute: 360 of them in six hours have 400 nodes to ask.
    a_minute = [sum(1000 + 60 * minute <= turn < 1060 + 60 * minute for turn in turns) for minute in range(360)]
    assert max(a_minute) <= 8
    again = [posture_schedule.next_due_time(name, 5000.0, EVERY) for name in names]
    assert all(5000.0 + EVERY <= turn <= 5000.0 + EVERY * (1 + posture_schedule.SPREAD) for turn in again)
    assert max(again) - min(again) > EVERY * posture_schedule.SPREAD * 0.9
    assert posture_schedule.next_due_time("a", 5000.0, EVERY) == posture_schedule.next_due_time("a", 5000.0, EVERY)


def test_a_node_is_scanned_when_due() -> None:
    briefs = posture_schedule.PostureSchedule()
    assert briefs.list_due(["a", "b"], 1000.0, EVERY) == []
    turn = briefs.summaries["a"].due
    assert briefs.list_due(["a"], turn - 1, EVERY) == []
    assert briefs.list_due(["a"], turn, EVERY) == ["a"]
    briefs.postpone("a", turn, EVERY)
    assert briefs.list_due(["a"], turn + posture_schedule.RETRY_DELAY - 1, EVERY) == []
    assert briefs.list_due(["a"], turn + posture_schedule.RETRY_DELAY, EVERY) == ["a"]


def test_a_clock_that_was_set_back_and_an_interval_that_was_made_shorter() -> None:
    briefs = posture_schedule.PostureSchedule()
    briefs.summaries["a"] = posture_schedule.PostureDigest(due=10 * EVERY)
    assert briefs.list_due(["a"], 1000.0, EVERY) == []
    assert briefs.summaries["a"].due <= 1000.0 + EVERY


def test_a_summary_is_stored_as_json() -> None:
    brief = posture_schedule.PostureDigest(5.0, 4.0, 61, 2, ("a port opened",), True)
    assert posture_schedule.from_json(json.loads(json.dumps(brief.to_json()))) == brief
    assert brief.metrics() == {"posture.score": 61.0, "posture.high": 2.0, "posture.drift": 1.0}
    assert posture_schedule.PostureDigest(5.0).metrics() == {}
    wrong: list[object] = [
        None,
        [],
        {},
        {**brief.to_json(), "due": "soon"},
        {**brief.to_json(), "score": "A"},
        {**brief.to_json(), "worse": 3},
    ]
    for damaged in wrong:
        assert posture_schedule.from_json(damaged) is None


# ---- storage ----


def test_scans_are_stored_and_compared(file: Path) -> None:
    first = PostureStore(NODES, file)
    assert first.build_report("a").posture is None
    first.add("a", GOOD)
    assert asyncio.run(first.save(EVERY))
    report = PostureStore(NODES, file).build_report("a")
    assert report.posture and report.posture.score == 100 and report.drift is None and not report.fresh
    second = PostureStore(NODES, file)
    second.add("a", replace(GOOD, time=2000.0, ports=(SSH_PORT, WEB)))
    assert second.build_report("a").fresh
    asyncio.run(second.save(EVERY))
    drift = PostureStore(NODES, file).build_report("a").drift
    assert drift and drift.opened == (WEB,) and drift.before == 1000.0
    assert file.stat().st_mode & 0o777 == 0o600
    third = PostureStore(NODES, file)
    third.add("a", replace(GOOD, time=3000.0, ports=(SSH_PORT, WEB)))
    drift = third.build_report("a").drift
    assert drift is not None and not drift and drift.before == 2000.0


def test_two_runs_at_once_keep_both_their_answers(file: Path) -> None:
    one = PostureStore(NODES, file)
    other = PostureStore(NODES, file)
    one.add("a", GOOD)
    other.add("b", GOOD)
    asyncio.run(one.save(EVERY))
    asyncio.run(other.save(EVERY))
    last = PostureStore(NODES, file)
    assert last.answer("a") == last.answer("b") == GOOD
    assert other.answer("a") == GOOD


def test_nodes_that_left_the_inventory_are_forgotten(file: Path) -> None:
    record = PostureStore(NODES, file)
    record.add("a", GOOD)
    record.add("b", GOOD)
    asyncio.run(record.save(EVERY))
    smaller = PostureStore({"b": NODES["b"]}, file)
    smaller.add("b", GOOD)
    asyncio.run(smaller.save(EVERY))
    assert list(json.loads(file.read_text())["nodes"]) == ["b"]


def test_a_writer_that_does_not_end(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(posture_scans, "_LOCK_TIMEOUT", 0.2)
    record = PostureStore(NODES, file)
    record.add("a", GOOD)
    with store.lock(file.stem), pytest.raises(LockedError):
        asyncio.run(record.save(EVERY))
    assert not file.exists()
    asyncio.run(record.save(EVERY))
    assert file.exists()


def test_a_damaged_file_is_reported_and_replaced(file: Path) -> None:
    file.write_text('{"schema": 1, "nodes": {')
    reported: list[StateError] = []
    record = open_store(NODES, [], reported.append)
    assert "damaged" in str(reported[0]) and record.answer("a") is None
    record.add("a", GOOD)
    asyncio.run(record.save(EVERY))
    assert open_store(NODES, [], reported.append).answer("a") == GOOD
    assert len(reported) == 1


def test_data_of_another_version_is_ignored(file: Path) -> None:
    file.write_text(json.dumps({"schema": 99, "nodes": {"a": {"answer": {}}}}))
    with pytest.raises(NewerFormatError):
        PostureStore(NODES, file)
    file.write_text(json.dumps({"schema": 1, "nodes": {"a": {"answer": {"nonsense": 1}}, "b": 7}}))
    assert PostureStore(NODES, file).answer("a") is None


def test_scans_work_without_a_state_directory(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "blocked").write_text("")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "blocked"))
    reported: list[StateError] = []
    record = open_store(NODES, [], reported.append)
    record.add("a", GOOD)
    assert reported and record.build_report("a").posture
    assert asyncio.run(record.save(EVERY)) == 0


@pytest.mark.parametrize(
    ("value", "ids"),
    [
        (["ssh-x11", "ids-missing"], {"ssh-x11", "ids-missing"}),
        ("ssh-x11, ids-missing", {"ssh-x11", "ids-missing"}),
        (None, set()),
        (7, set()),
        ({"a": 1}, set()),
    ],
)
def test_accepted_findings_in_the_inventory(value: object, ids: set[str]) -> None:
    assert get_accepted(Node("n", "n", vars={"gridtui_posture_accept": value})) == ids


# ---- a check ----


def test_check_reuses_a_manual_scan(file: Path) -> None:
    record = PostureStore(NODES, file)
    record.add("a", GOOD)
    asyncio.run(record.save(EVERY))
    briefs = posture_schedule.PostureSchedule()
    briefs.refresh(file, EVERY)
    assert briefs.summaries["a"].score == 100 and briefs.summaries["a"].due >= GOOD.time + EVERY
    # An unchanged file is not read again, so its content does not matter.
    stamp = file.stat()
    file.write_text("nonsense")
    os.utime(file, ns=(stamp.st_atime_ns, stamp.st_mtime_ns))
    briefs.refresh(file, EVERY)
    os.utime(file)
    with pytest.raises(StateError):
        briefs.refresh(file, EVERY)


class _Line:
    """A connection with a preset command result."""

    is_open = True
    login_seconds = 0.0

    def __init__(self, ending: Completed | Exception) -> None:
        self.ending = ending
        self.input = b""

    async def run(self, command: str, *, input: bytes = b"", timeout: float | None = None, limit: int = 0) -> Completed:
        self.input = input
        if isinstance(self.ending, Exception):
            raise self.ending
        return self.ending

    async def open(self, command: str, receiver: Receiver) -> Channel:
        raise NotImplementedError

    async def closed(self) -> None:
        return None

    async def close(self) -> None:
        return None


@pytest.mark.parametrize(
    "ending",
    [
        ShellError("no channel"),
        Completed(0, b"This account is currently not available.\n", b""),
        Completed(-1, b"", b""),
    ],
)
async def test_a_failed_scan_is_retried_later(file: Path, ending: Completed | Exception) -> None:
    record = PostureStore(NODES, file)
    asking = PostureRound(record, ["a"], True, None)
    asked = await asking.build_queries()["a"](NODES["a"], _Line(ending))
    assert isinstance(asked, PostureReply) and asked.answer is None and asked.error and asked.layer == "shell"
    briefs = posture_schedule.PostureSchedule()
    await asking.store_replies({"a": asked}, briefs, 1000.0, EVERY)
    assert briefs.summaries["a"].due == 1000.0 + posture_schedule.RETRY_DELAY
    assert briefs.summaries["a"].metrics() == {}


@pytest.mark.parametrize(("scans", "tried"), [([], False), ([False], False), ([True], True), ([True, False], True)])
async def test_a_check_tries_sudo_only_where_it_worked(file, scans, tried):
    record = PostureStore(NODES, file)
    for privileged in scans:
        record.add("a", replace(GOOD, privileged=privileged))
    line = _Line(ShellError("no channel"))
    await PostureRound(record, ["a"], True, None).build_queries()["a"](NODES["a"], line)
    assert (b" MAY_SUDO=1 " in line.input.split(b"\n")[0]) is tried


async def test_check_skips_scans_when_out_of_time(file: Path) -> None:
    asking = PostureRound(PostureStore(NODES, file), ["a"], True, 0.0)
    asked = await asking.build_queries()["a"](NODES["a"], _Line(ShellError("never")))
    assert asked is None
    briefs = posture_schedule.PostureSchedule()
    await asking.store_replies({"a": asked}, briefs, 1000.0, EVERY)
    assert briefs.summaries == {}


@pytest.mark.slow
def test_checks_of_this_machine(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the local transport, the first check schedules, a later one scans, and the next uses the stored result."""
    monkeypatch.chdir(file.parent)
    monkeypatch.delenv("GRIDTUI_INVENTORY", raising=False)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(file.parent))
    quick = Fleet.open([], Settings(posture=PostureSettings(every=0.05)))
    (node,) = asyncio.run(quick.check()).nodes
    assert "posture.score" not in node.metrics and not file.exists()
    (node,) = asyncio.run(quick.check()).nodes
    assert 0 <= node.metrics["posture.score"] <= 100
    assert file.exists()
    slow = Fleet.open([], Settings())
    time.sleep(0.1)  # the scan becomes due
    (node,) = asyncio.run(slow.check()).nodes
    before = file.stat().st_mtime_ns
    (known,) = asyncio.run(slow.check()).nodes
    assert known.metrics["posture.score"] == node.metrics["posture.score"]
    assert file.stat().st_mtime_ns == before

    async def list_newer(known_times):
        return [report async for report in slow.queries.newer_posture(known_times, None)]

    (stored,) = asyncio.run(list_newer({}))
    assert asyncio.run(list_newer({stored.node: stored.posture.time - 1})) == [stored]
    assert asyncio.run(list_newer({stored.node: stored.posture.time})) == []

    (off,) = asyncio.run(Fleet.open([], Settings(posture=PostureSettings(check=False))).check()).nodes
    assert not any(name.startswith("posture") for name in off.metrics)


@pytest.mark.slow
def test_check_imports_posture_only_when_due() -> None:
    code = (
        "import sys, gridtui.fleet.interface, gridtui.monitor, gridtui.fleet.check\n"
        "print(*(name for name in sys.modules if name.startswith('gridtui.monitor.posture.') or "
        "name == 'gridtui.monitor.posture_scans'))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.split() == []


async def test_scans_without_root_hide_neither_drift_nor_findings(file):
    without_root = replace(GOOD, privileged=False, accounts=replace(GOOD.accounts, shadow=False))
    worse = replace(GOOD, time=2000.0, accounts=replace(GOOD.accounts, empty=("guest",)))
    summaries = []
    for scan in (GOOD, without_root, without_root, worse, without_root, worse, GOOD, without_root):
        answers = PostureStore(NODES, file)
        answers.add("a", scan)
        await answers.save(EVERY)
        summaries.append(answers.summarise("a", EVERY))
    assert [len(summary.worse) for summary in summaries] == [0, 0, 0, 1, 0, 0, 0, 0]
    assert [summary.high for summary in summaries] == [0, 0, 0, 1, 1, 1, 0, 0]
