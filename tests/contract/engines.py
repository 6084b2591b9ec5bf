"""The tests that every engine must pass. A module for an engine has a class of its own and a fixture `bench`:

class TestMine(EngineContract):
    @pytest.fixture
    async def bench(self, tmp_path: Path) -> AsyncIterator[Bench]: ...
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest

from gridtui.errors import EngineError, SshError
from gridtui.jobs.engines.protocol import Engine, FileStoringEngine
from gridtui.jobs.model import AttemptKey, AttemptReport, Cause, Input, JobId, Order, Phase, Sandbox, SandboxLevel, Spec

QUEUE = "c0ffee00"
LONG = "echo begun; exec sleep 600"


@dataclass
class Bench:
    """One engine, with one node that can run plain `sh`."""

    make: Callable[[], Engine]
    """Create another engine for the same nodes, as after a controller restart."""
    node: str
    away: Callable[[bool], None]
    """Cut the node off, or let it come back."""
    numbers: Iterable[int] = field(default_factory=lambda: itertools.count(1))

    def order(self, command: str, **values: Any) -> Order:
        """The next job's first attempt."""
        number = next(iter(self.numbers))
        spec = Spec(command, sandbox=Sandbox(most=SandboxLevel.PLAIN), **values)
        return Order(AttemptKey(QUEUE, JobId(number), 1), spec, node=self.node)


class Watcher:
    """An engine and the reports that it has sent."""

    def __init__(self, engine: Engine, node: str) -> None:
        self.engine, self.node = engine, node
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
        async with asyncio.timeout(30):
            while True:
                for report in self.reported.get(key, ()):
                    if report.phase in phases:
                        return report
                now = await self.poll(key)
                if now and now.phase in phases:
                    return now
                await asyncio.sleep(0.05)

    async def close(self) -> None:
        self._task.cancel()
        await asyncio.gather(self._task, return_exceptions=True)
        await self.engine.close()


@asynccontextmanager
async def watched(bench: Bench) -> AsyncIterator[Watcher]:
    watcher = Watcher(bench.make(), bench.node)
    try:
        yield watcher
    finally:
        await watcher.close()


async def read(engine: Engine, node: str, key: AttemptKey, least: int) -> bytes:
    """Wait for at least `least` bytes of output."""
    async with asyncio.timeout(30):
        while len(data := await engine.read(node, key, 0, 1 << 16)) < least:  # noqa: ASYNC110 - the node is asked
            await asyncio.sleep(0.05)
    return data


def alive(pid: int) -> bool:
    """Whether such a process is there, and no zombie."""
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False


class EngineContract:
    """Subclasses provide the fixture `bench`."""

    @pytest.fixture
    async def engine(self, bench: Bench) -> AsyncIterator[Watcher]:
        async with watched(bench) as watcher:
            yield watcher

    async def test_a_job_runs_once_and_its_end_is_reported(self, bench: Bench, engine: Watcher) -> None:
        order = bench.order("echo out; echo err >&2; exit 3")
        engine.add(await engine.engine.start([order]))
        done = await engine.until(order.key, Phase.ENDED)
        assert (done.exit, done.cause, done.node) == (3, Cause.EXIT, bench.node), done
        assert done.level is SandboxLevel.PLAIN
        assert (done.output, done.tail) == (8, b"out\nerr\n")
        again = await engine.poll(order.key)
        assert again is not None and (again.phase, again.exit) == (Phase.ENDED, 3), (
            "an ended attempt stays until forget"
        )

    async def test_changes_arrive_without_polling(self, bench: Bench, engine: Watcher) -> None:
        order = bench.order("true")
        await engine.engine.start([order])
        async with asyncio.timeout(20):
            while not any(  # noqa: ASYNC110 - must not call poll
                report.phase is Phase.ENDED for report in engine.reported.get(order.key, ())
            ):
                await asyncio.sleep(0.02)

    async def test_a_key_is_started_once(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        order = bench.order(f"echo ran >> {tmp_path}/effects; echo begun; exec sleep 600")
        await asyncio.gather(*(engine.engine.start([order]) for _ in range(4)))
        await read(engine.engine, bench.node, order.key, 6)
        await engine.engine.end(bench.node, [order.key], grace=1)
        await engine.until(order.key, Phase.ENDED)
        [report] = await engine.engine.start([order])
        assert report.phase is Phase.ENDED
        async with watched(bench) as second:
            [report] = await second.engine.start([order])
            assert report.phase is Phase.ENDED
        assert (tmp_path / "effects").read_text() == "ran\n"

    async def test_many_orders_at_once(self, bench: Bench, engine: Watcher) -> None:
        orders = [bench.order(f"echo {number}") for number in range(20)]
        await engine.engine.start(orders)
        for number, order in enumerate(orders):
            report = await engine.until(order.key, Phase.ENDED)
            assert (report.exit, report.tail) == (0, b"%d\n" % number)
        await engine.engine.forget(bench.node, [order.key for order in orders])

    async def test_a_missing_attempt_is_unknown(self, bench: Bench, engine: Watcher) -> None:
        order = bench.order("true")
        report = await engine.poll(order.key)
        assert report is not None and (report.key, report.phase) == (order.key, Phase.UNKNOWN)
        assert engine.engine.ground(bench.node) is not None
        await engine.engine.end(bench.node, [order.key], grace=1)
        await engine.engine.forget(bench.node, [order.key])
        with contextlib.suppress(EngineError):
            assert await engine.engine.read(bench.node, order.key, 0, 10) == b""

    async def test_a_restarted_controller_finds_running_attempts(self, bench: Bench) -> None:
        async with watched(bench) as first:
            order = bench.order(LONG)
            await first.engine.start([order])
            await first.until(order.key, Phase.RUNNING)
        async with watched(bench) as second:
            found = {report.key: report for report in await second.engine.poll(bench.node, [])}
            assert found[order.key].phase is Phase.RUNNING, "without being asked for it"
            assert await read(second.engine, bench.node, order.key, 6) == b"begun\n"
            await second.engine.end(bench.node, [order.key], grace=1)
            report = await second.until(order.key, Phase.ENDED)
            assert (report.cause, report.exit) == (Cause.CANCELLED, 143), report

    async def test_sigkill_follows_the_grace_period(self, bench: Bench, engine: Watcher) -> None:
        order = bench.order("trap '' TERM; echo begun; while :; do sleep 1; done")
        await engine.engine.start([order])
        await read(engine.engine, bench.node, order.key, 6)
        await engine.engine.end(bench.node, [order.key], grace=0.5)
        report = await engine.until(order.key, Phase.ENDED)
        assert (report.cause, report.exit) == (Cause.CANCELLED, 137)

    async def test_freeze_and_resume(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        go = tmp_path / "go"
        order = bench.order(f"echo begun; until [ -e {go} ]; do sleep 0.05; done; echo done")
        await engine.engine.start([order])
        await read(engine.engine, bench.node, order.key, 6)
        await engine.engine.freeze(bench.node, [order.key], True)
        await engine.until(order.key, Phase.FROZEN)
        go.touch()
        await asyncio.sleep(0.5)
        assert await engine.engine.read(bench.node, order.key, 0, 100) == b"begun\n"
        engine.reported.clear()
        await engine.engine.freeze(bench.node, [order.key], False)
        report = await engine.until(order.key, Phase.ENDED)
        assert (report.exit, report.tail) == (0, b"begun\ndone\n")

    async def test_inputs_and_outputs_are_transferred(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        (tmp_path / "in").write_bytes(b"2 3\n")
        order = bench.order(
            'read a b < "data/my file"; mkdir out; echo $((a + b)) > "out/sum of $GREETING"; echo no > left; echo "\033[2Jlog"; exit 5',
            inputs=(Input(str(tmp_path / "in"), "data/my file"),),
            env={"GREETING": "it's $HOME"},
            outputs=("out/*",),
        )
        engine.add(await engine.engine.start([order]))
        report = await engine.until(order.key, Phase.ENDED)
        assert report.exit == 5, report
        log, into = tmp_path / "kept" / "log", tmp_path / "into"
        log.parent.mkdir()
        names = await engine.engine.fetch(bench.node, order.key, order.spec.outputs, into, log, order.spec.output_limit)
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
        order = bench.order("echo said; mkdir out; cat in in > out/a", inputs=inputs)
        nothing = bench.order("cat in", inputs=inputs)
        engine.add(await engine.engine.start([order, nothing]))
        assert (await engine.until(order.key, Phase.ENDED)).files == 1
        assert (await engine.until(nothing.key, Phase.ENDED)).files == 0
        log, into = tmp_path / "log", tmp_path / "into"
        await engine.engine.fetch(bench.node, order.key, (), into, log, 1000)
        for _ in range(2):
            left = await keeping.files(bench.node, order.key)
            assert (left.names, left.files, left.bytes) == (("out/a",), 1, 4)
            await keeping.keep(bench.node, [order.key])
            report = await engine.poll(order.key)
            assert report is not None and report.phase is Phase.UNKNOWN
        assert list(await engine.engine.fetch(bench.node, order.key, ("out/*",), into, log, 1000)) == ["out/a"]
        assert (into / "out" / "a").read_text() == "2\n2\n" and log.read_text() == "said\n"
        await engine.engine.forget(bench.node, [order.key, nothing.key])
        assert (await keeping.files(bench.node, order.key)).files == 0
        with pytest.raises(EngineError):
            await engine.engine.fetch(bench.node, order.key, ("out/*",), into, log, 1000)

    async def test_forget_removes_attempts(self, bench: Bench, engine: Watcher, tmp_path: Path) -> None:
        ended, runs = (
            bench.order("true"),
            bench.order(f"trap '' TERM; echo $$ > {tmp_path}/pid; echo begun; exec sleep 600"),
        )
        await engine.engine.start([ended, runs])
        await engine.until(ended.key, Phase.ENDED)
        await read(engine.engine, bench.node, runs.key, 6)
        await engine.engine.forget(bench.node, [ended.key, runs.key])
        engine.reported.clear()
        for order in (ended, runs):
            await engine.until(order.key, Phase.UNKNOWN)
        pid = int((tmp_path / "pid").read_text())
        async with asyncio.timeout(10):
            while alive(pid):  # noqa: ASYNC110 - not a child process
                await asyncio.sleep(0.05)

    async def test_an_unreachable_node_gives_no_report(self, bench: Bench, engine: Watcher) -> None:
        before, during = bench.order(LONG), bench.order("true")
        await engine.engine.start([before])
        await engine.until(before.key, Phase.RUNNING)
        bench.away(True)
        async with asyncio.timeout(60):
            assert list(await engine.engine.start([during])) == []
            assert list(await engine.engine.poll(bench.node, [before.key, during.key])) == []
            assert engine.engine.ground(bench.node) is None
            await engine.engine.end(bench.node, [before.key], grace=1)
            await engine.engine.freeze(bench.node, [before.key], True)
            await engine.engine.forget(bench.node, [before.key])
            with pytest.raises((EngineError, SshError)):
                await engine.engine.read(bench.node, before.key, 0, 10)
        bench.away(False)
        engine.reported.clear()
        await engine.until(during.key, Phase.UNKNOWN)
        await engine.until(before.key, Phase.RUNNING)
        await engine.engine.forget(bench.node, [before.key])
