"""The tests that every engine must pass. A module for an engine has a class of its own and a fixture `bench`:

class TestMine(EngineContract):
    @pytest.fixture
    async def bench(self, tmp_path: Path) -> AsyncIterator[Bench]: ...
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import subprocess
import tempfile
import uuid
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import pytest

from gridtui.errors import EngineError, SshError, UsageError
from gridtui.jobs.engines.protocol import Engine, FileStoringEngine
from gridtui.jobs.model import (
    AttemptKey,
    AttemptReport,
    Cause,
    Input,
    JobId,
    Needs,
    Phase,
    Sandbox,
    SandboxLevel,
    Spec,
    StartRequest,
)
from tests.waiting import async_until

QUEUE = "c0ffee00"
LONG = "echo begun; exec sleep 600"
HOSTILE = "$(Process) $$(x) `id` %j 'a\" \\ é"


def run_locally(script):
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False).stdout


@dataclass
class Bench:
    """One engine, with nodes that can run plain `sh`."""

    make: Callable[[], Engine]
    """Create another engine for the same nodes, as after a controller restart."""
    node: str
    """Empty for a self-placing engine."""
    away: Callable[[bool], None]
    """Cut the node or the scheduler off, or let it come back."""
    numbers: Iterable[int] = field(default_factory=lambda: itertools.count(1))
    run: Callable[[str], str] | None = run_locally
    """Run a script on every node and join the output; None if tests cannot reach the nodes."""
    scratch: str = ""
    """A directory that jobs and `run` share on each node; by default the test's `tmp_path`."""
    defaults: dict[str, Any] = field(default_factory=lambda: {"sandbox": Sandbox(most=SandboxLevel.PLAIN)})
    """Fields of every specification."""
    level: SandboxLevel = SandboxLevel.PLAIN
    tails: bool = True
    """Reports contain short logs."""
    patience: float = 30.0

    def build_request(self, command: str, **values: Any) -> StartRequest:
        """The next job's first attempt."""
        number = next(iter(self.numbers))
        return StartRequest(
            AttemptKey(QUEUE, JobId(number), 1), Spec(command, **self.defaults | values), node=self.node
        )

    def array(self, command: str, indices: Iterable[int], **values: Any) -> list[StartRequest]:
        first = self.build_request(command, **values)
        return [
            replace(first, key=AttemptKey(QUEUE, JobId(first.key.id.number, index), 1), item=f"{index} {HOSTILE}")
            for index in indices
        ]

    def path(self, tmp_path: Path) -> str:
        """A new file name for side effects."""
        return f"{self.scratch or tmp_path}/{uuid.uuid4().hex}" if self.run else "/dev/null"


class Watcher:
    """An engine and the reports that it has sent."""

    def __init__(self, bench: Bench) -> None:
        self.engine = bench.make()
        self.node = bench.node
        self._bench = bench
        self.pause = 0.05 if bench.node else 0.3
        self.reported: dict[AttemptKey, list[AttemptReport]] = {}
        self._task = asyncio.create_task(self._listen())

    async def _listen(self) -> None:
        async for report in self.engine.changes():
            self.add((report,))

    def add(self, reports: Iterable[AttemptReport]) -> None:
        for report in reports:
            self.reported.setdefault(report.key, []).append(report)

    async def poll(self, key: AttemptKey) -> AttemptReport | None:
        return {report.key: report for report in await self.engine.poll(self.node, [key])}.get(key)

    async def until(self, key: AttemptKey, *phases: Phase) -> AttemptReport:
        """Wait for a report with one of these phases, pushed or polled."""

        async def find() -> AttemptReport | None:
            for report in self.reported.get(key, ()):
                if report.phase in phases:
                    return report
            if (now := await self.poll(key)) and now.phase in phases:
                return now
            return await asyncio.sleep(self.pause)

        return await async_until(find, f"{key} is not {phases}", self._bench.patience)

    async def read(self, key, least):
        """Wait for at least `least` bytes of output."""
        node = self.node or (await self.until(key, Phase.RUNNING, Phase.FROZEN, Phase.ENDED)).node
        async with asyncio.timeout(self._bench.patience):
            while len(data := await self.engine.read(node, key, 0, 1 << 16)) < least:  # noqa: ASYNC110 - the node is asked
                await asyncio.sleep(self.pause)
        return data

    async def log(self, report):
        """Return the log of an ended attempt, as the dispatcher gets it."""
        if self._bench.tails or report.no_output or 0 < len(report.tail) == report.output:
            assert report.output == len(report.tail)
            return report.tail
        with tempfile.TemporaryDirectory() as folder:
            log = Path(folder) / "log"
            await self.engine.fetch(report.node, report.key, (), Path(folder), log, 1 << 20)
            return log.read_bytes()

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.engine.close()


@asynccontextmanager
async def watched(bench: Bench) -> AsyncIterator[Watcher]:
    watcher = Watcher(bench)
    try:
        yield watcher
    finally:
        await watcher.close()


def assert_cancelled(bench, report, status):
    """A scheduler may discard the exit status of a cancelled job."""
    assert report.cause is Cause.CANCELLED and report.exit in ((status,) if bench.node else (status, None)), report


class EngineContract:
    """Subclasses provide the fixture `bench`."""

    @pytest.fixture
    async def engine(self, bench: Bench) -> AsyncIterator[Watcher]:
        async with watched(bench) as watcher:
            yield watcher

    async def test_a_job_runs_once_and_its_end_is_reported(self, bench: Bench, engine: Watcher) -> None:
        request = bench.build_request("echo out; echo err >&2; exit 3")
        engine.add(await engine.engine.start([request]))
        done = await engine.until(request.key, Phase.ENDED)
        assert (done.exit, done.cause) == (3, Cause.EXIT) and done.node and bench.node in ("", done.node), done
        assert done.level is bench.level
        assert await engine.log(done) == b"out\nerr\n"
        again = await engine.poll(request.key)
        assert again is not None and (again.phase, again.exit) == (Phase.ENDED, 3), (
            "an ended attempt stays until forget"
        )

    async def test_changes_arrive_without_polling(self, bench: Bench, engine: Watcher) -> None:
        request = bench.build_request("true")
        await engine.engine.start([request])
        async with asyncio.timeout(bench.patience):
            while not any(  # noqa: ASYNC110 - must not call poll
                report.phase is Phase.ENDED for report in engine.reported.get(request.key, ())
            ):
                await asyncio.sleep(0.02)

    async def test_a_key_is_started_once(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        effects = bench.path(tmp_path)
        request = bench.build_request(f"echo ran >> {effects}; echo begun; exec sleep 600")
        await asyncio.gather(*(engine.engine.start([request]) for _ in range(4)))
        await engine.read(request.key, 6)
        await engine.engine.terminate(bench.node, [request.key], grace=1)
        await engine.until(request.key, Phase.ENDED)
        [report] = await engine.engine.start([request])
        assert report.phase is Phase.ENDED
        async with watched(bench) as second:
            [report] = await second.engine.start([request])
            assert report.phase is Phase.ENDED
        assert bench.run is None or bench.run(f"cat {effects}") == "ran\n"

    async def test_many_requests_at_once(self, bench: Bench, engine: Watcher) -> None:
        requests = [bench.build_request(f"echo {number}") for number in range(20 if bench.node else 4)]
        await engine.engine.start(requests)
        for number, request in enumerate(requests):
            report = await engine.until(request.key, Phase.ENDED)
            assert (report.exit, await engine.log(report)) == (0, b"%d\n" % number)
        await engine.engine.remove(bench.node, [request.key for request in requests])

    async def test_a_missing_attempt_is_unknown(self, bench: Bench, engine: Watcher) -> None:
        request = bench.build_request("true")
        report = await engine.poll(request.key)
        assert report is not None and (report.key, report.phase) == (request.key, Phase.UNKNOWN)
        assert not bench.node or engine.engine.capabilities(bench.node) is not None
        await engine.engine.terminate(bench.node, [request.key], grace=1)
        await engine.engine.remove(bench.node, [request.key])
        with contextlib.suppress(EngineError):
            assert await engine.engine.read(bench.node, request.key, 0, 10) == b""

    async def test_a_restarted_controller_finds_running_attempts(self, bench: Bench) -> None:
        async with watched(bench) as first:
            request = bench.build_request(LONG)
            await first.engine.start([request])
            await first.until(request.key, Phase.RUNNING)
        async with watched(bench) as second:
            found = {report.key: report for report in await second.engine.poll(bench.node, [])}
            assert found[request.key].phase is Phase.RUNNING, "without being asked for it"
            assert await second.read(request.key, 6) == b"begun\n"
            await second.engine.terminate(bench.node, [request.key], grace=1)
            report = await second.until(request.key, Phase.ENDED)
            assert_cancelled(bench, report, 143)

    async def test_sigkill_follows_the_grace_period(self, bench: Bench, engine: Watcher) -> None:
        request = bench.build_request("trap '' TERM; echo begun; while :; do sleep 1; done")
        await engine.engine.start([request])
        await engine.read(request.key, 6)
        await engine.engine.terminate(bench.node, [request.key], grace=0.5)
        report = await engine.until(request.key, Phase.ENDED)
        assert_cancelled(bench, report, 137)

    async def test_freeze_and_resume(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        if not getattr(engine.engine, "can_hold", True):
            with pytest.raises(EngineError):
                await engine.engine.freeze(bench.node, [bench.build_request("true").key], True)
            return
        go = bench.path(tmp_path)
        request = bench.build_request(f"echo begun; until [ -e {go} ]; do sleep 0.05; done; echo done")
        await engine.engine.start([request])
        await engine.read(request.key, 6)
        await engine.engine.freeze(bench.node, [request.key], True)
        await engine.until(request.key, Phase.FROZEN)
        bench.run(f"touch {go}")
        await asyncio.sleep(0.5)
        assert await engine.read(request.key, 0) == b"begun\n"
        engine.reported.clear()
        await engine.engine.freeze(bench.node, [request.key], False)
        report = await engine.until(request.key, Phase.ENDED)
        assert (report.exit, await engine.log(report)) == (0, b"begun\ndone\n")

    async def test_inputs_and_outputs_are_transferred(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        (tmp_path / "in").write_bytes(b"2 3\n")
        request = bench.build_request(
            'read a b < "data/my file"; mkdir out; echo $((a + b)) > "out/sum of $GREETING"; '
            'echo no > left; echo "\033[2Jlog"; exit 5',
            inputs=(Input(str(tmp_path / "in"), "data/my file"),),
            env={"GREETING": "it's $HOME"},
            outputs=("out/*",),
        )
        engine.add(await engine.engine.start([request]))
        report = await engine.until(request.key, Phase.ENDED)
        assert report.exit == 5, report
        log = tmp_path / "kept" / "log"
        into = tmp_path / "into"
        log.parent.mkdir()
        names = await engine.engine.fetch(
            report.node, request.key, request.spec.outputs, into, log, request.spec.output_limit
        )
        assert list(names) == ["out/sum of it's $HOME"]
        assert (into / names[0]).read_text() == "5\n"
        assert [path.name for path in into.rglob("*") if path.is_file()] == ["sum of it's $HOME"]
        assert log.read_bytes() == b"\033[2Jlog\n"
        assert [path.name for path in log.parent.iterdir()] == ["log"]

    async def test_files_stay_when_an_attempt_is_over(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        """Only for a `FileStoringEngine`."""
        if not hasattr(engine.engine, "keep"):
            pytest.skip("it keeps no files")
        keeping = cast(FileStoringEngine, engine.engine)
        (tmp_path / "in").write_text("2\n")
        inputs = (Input(str(tmp_path / "in"), "in"),)
        request = bench.build_request("echo said; mkdir out; cat in in > out/a", inputs=inputs)
        nothing = bench.build_request("cat in", inputs=inputs)
        engine.add(await engine.engine.start([request, nothing]))
        node = (await engine.until(request.key, Phase.ENDED)).node
        assert (await engine.until(request.key, Phase.ENDED)).files == 1
        assert (await engine.until(nothing.key, Phase.ENDED)).files == 0
        log = tmp_path / "log"
        into = tmp_path / "into"
        await engine.engine.fetch(node, request.key, (), into, log, 1000)
        for _ in range(2):
            left = await keeping.files(node, request.key)
            assert (left.names, left.files, left.bytes) == (("out/a",), 1, 4)
            await keeping.keep(node, [request.key])
            report = await engine.poll(request.key)
            assert report is not None and report.phase is Phase.UNKNOWN
        assert list(await engine.engine.fetch(node, request.key, ("out/*",), into, log, 1000)) == ["out/a"]
        assert (into / "out" / "a").read_text() == "2\n2\n" and log.read_text() == "said\n"
        await engine.engine.remove(bench.node, [request.key, nothing.key])
        assert (await keeping.files(node, request.key)).files == 0
        with pytest.raises(EngineError):
            await engine.engine.fetch(node, request.key, ("out/*",), into, log, 1000)

    async def test_forget_removes_attempts(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        beats = bench.path(tmp_path)
        ended = bench.build_request("true")
        runs = bench.build_request(f"trap '' TERM; echo begun; while sleep 0.1; do echo >> {beats}; done")
        await engine.engine.start([ended, runs])
        await engine.until(ended.key, Phase.ENDED)
        await engine.read(runs.key, 6)
        await engine.engine.remove(bench.node, [ended.key, runs.key])
        engine.reported.clear()
        for request in (ended, runs):
            await engine.until(request.key, Phase.UNKNOWN)
        async with asyncio.timeout(bench.patience):
            while bench.run:
                bench.run(f"rm -f {beats}")
                await asyncio.sleep(1)
                if not bench.run(f"cat {beats}"):
                    break

    async def test_an_unreachable_node_gives_no_report(self, bench: Bench, engine: Watcher) -> None:
        before = bench.build_request(LONG)
        during = bench.build_request("true")
        await engine.engine.start([before])
        await engine.until(before.key, Phase.RUNNING)
        bench.away(True)
        async with asyncio.timeout(2 * bench.patience):
            assert list(await engine.engine.start([during])) == []
            assert list(await engine.engine.poll(bench.node, [before.key, during.key])) == []
            assert engine.engine.capabilities(bench.node) is None
            await engine.engine.terminate(bench.node, [before.key], grace=1)
            await engine.engine.freeze(bench.node, [before.key], True)
            await engine.engine.remove(bench.node, [before.key])
            if bench.node:
                with pytest.raises((EngineError, SshError)):
                    await engine.engine.read(bench.node, before.key, 0, 10)
            else:
                assert engine.engine.last_error("")
        bench.away(False)
        engine.reported.clear()
        await engine.until(during.key, Phase.UNKNOWN)
        await engine.until(before.key, Phase.RUNNING)
        await engine.engine.remove(bench.node, [before.key])


class ClusterContract(EngineContract):
    """For self-placing engines, with `Bench.node` empty."""

    async def test_an_array_runs_once_in_any_grouping(self, bench, engine, tmp_path):
        effects = bench.path(tmp_path)
        (tmp_path / "in").write_text("input\n")
        command = (
            f"echo $GRIDTUI_INDEX >> {effects}; cat in; "
            'printf %s "$GRIDTUI_ITEM $GRIDTUI_NODE"; [ $GRIDTUI_INDEX != 7 ]'
        )
        requests = bench.array(command, (0, 7, 8, 999_999), name=HOSTILE, inputs=(Input(str(tmp_path / "in"), "in"),))
        await engine.engine.start(requests[:3])
        async with watched(bench) as second:
            await second.engine.start(requests[1:])
            ids = set()
            for request in requests:
                report = await second.until(request.key, Phase.ENDED)
                assert (report.cause, report.exit) == (Cause.EXIT, int(request.key.id.index == 7))
                assert await second.log(report) == f"input\n{request.item} {report.node}".encode()
                ids.add(report.engine_id)
            assert len(ids) == len(requests)
            await second.engine.remove("", [request.key for request in requests])
        assert bench.run is None or sorted(bench.run(f"cat {effects}").split()) == ["0", "7", "8", "999999"]

    async def test_one_element_can_be_cancelled(self, bench, engine):
        first, second = bench.array(LONG, (1, 2))
        await engine.engine.start([first, second])
        await engine.read(first.key, 6)
        await engine.engine.terminate("", [first.key], grace=1)
        assert (await engine.until(first.key, Phase.ENDED)).cause is Cause.CANCELLED
        await engine.engine.remove("", [first.key])
        assert await engine.read(second.key, 6) == b"begun\n"
        assert (await engine.poll(second.key)).phase is Phase.RUNNING
        await engine.engine.remove("", [second.key])

    async def test_a_job_waits_with_a_reason_for_its_drained_node(self, bench, engine):
        name = [one.name for one in await engine.engine.list_nodes() if one.cpus and not one.closed][-1]
        waits, cancelled = (replace(bench.build_request("true"), allowed=(name,)) for _ in range(2))
        await engine.engine.drain(name, True, HOSTILE)
        try:
            async with asyncio.timeout(bench.patience):
                while not any(one.closed for one in await engine.engine.list_nodes() if one.name == name):  # noqa: ASYNC110
                    await asyncio.sleep(engine.pause)
            await engine.engine.validate(waits)
            await engine.engine.start([waits, cancelled])
            assert (await engine.until(waits.key, Phase.WAITING)).why
            await engine.engine.terminate("", [cancelled.key], grace=1)
            assert (await engine.until(cancelled.key, Phase.ENDED)).cause is Cause.CANCELLED
            if getattr(engine.engine, "can_hold", True):
                await engine.engine.freeze("", [waits.key], True)
                assert (await engine.until(waits.key, Phase.HELD)).why
                await engine.engine.freeze("", [waits.key], False)
        finally:
            await engine.engine.drain(name, False, "")
        report = await engine.until(waits.key, Phase.ENDED)
        assert (report.exit, report.node) == (0, name)
        await engine.engine.remove("", [waits.key, cancelled.key])

    async def test_an_impossible_job_is_rejected(self, bench, engine):
        request = bench.build_request("true", engine_options={"no such\noption": "1"})
        with pytest.raises(UsageError):
            await engine.engine.validate(request)
        [report] = await engine.engine.start([request])
        assert (report.phase, report.cause) == (Phase.ENDED, Cause.INVALID) and report.why

    async def test_the_time_limit_is_enforced(self, bench, engine):
        request = bench.build_request(LONG, needs=replace(bench.defaults.get("needs", Needs()), wall=2))
        await engine.engine.start([request])
        report = await engine.until(request.key, Phase.ENDED)
        assert (report.cause, await engine.log(report)) == (Cause.WALL, b"begun\n")
        await engine.engine.remove("", [request.key])
