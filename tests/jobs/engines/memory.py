"""A test engine with local processes and directories as nodes. It can lose messages on purpose.

`World` holds the nodes and their attempts, and outlives each `MemoryEngine`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import signal
from collections import Counter
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

from gridtui.errors import ConnectError, EngineError
from gridtui.jobs.engines.protocol import Engine, NodeCapabilities
from gridtui.jobs.model import (
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    Phase,
    SandboxLevel,
    Spec,
    StartRequest,
    UnfetchedFiles,
)


@dataclass(eq=False)
class SpooledAttempt:
    """An attempt on a node."""

    request: StartRequest
    folder: Path
    process: asyncio.subprocess.Process | None = None
    phase: Phase = Phase.RUNNING
    exit: int | None = None
    ended: bool = False
    gone: bool = False
    """Lost or removed, and no longer reported."""
    keeper: asyncio.Task[None] | None = None
    inputs: dict[Path, int] = field(default_factory=dict)
    """Files that were there before, and when they were last changed."""

    @property
    def output(self) -> bytes:
        return (self.folder / "output").read_bytes()

    @property
    def left(self) -> list[Path]:
        """The files that the job created or changed."""
        files = sorted(path for path in (self.folder / "work").rglob("*") if path.is_file())
        return [path for path in files if self.inputs.get(path) != path.stat().st_mtime_ns]


@dataclass(eq=False)
class Machine:
    """A node."""

    name: str
    folder: Path
    reachable: bool = True
    closed: str = ""
    fleeting: str = ""
    spool: dict[AttemptKey, SpooledAttempt] = field(default_factory=dict)
    kept: dict[AttemptKey, SpooledAttempt] = field(default_factory=dict)
    """Attempts that are over, and whose files stay."""


class World:
    """Nodes, and what runs on them."""

    def __init__(self, folder: Path, names: Sequence[str], rng: random.Random | None = None, loss: float = 0.0) -> None:
        self.machines = {name: Machine(name, folder / name) for name in names}
        self.rng = rng or random.Random(0)
        self.loss = loss
        self.ran: Counter[JobId] = Counter()
        """Processes started for each job."""
        self.starts: Counter[AttemptKey] = Counter()
        """Start requests that arrived for each attempt."""
        self.engines: set[MemoryEngine] = set()
        self.held: list[SpooledAttempt] = []
        """All attempts there ever were."""
        self.late = False
        """Reply to `start` only after the attempt has ended."""

    def lost(self) -> bool:
        return self.rng.random() < self.loss

    async def start(self, machine: Machine, request: StartRequest) -> AttemptReport:
        self.starts[request.key] += 1
        if request.key in machine.spool:
            return self.report(machine, machine.spool[request.key])
        held = machine.spool[request.key] = SpooledAttempt(request, machine.folder / str(request.key))
        self.held.append(held)
        (held.folder / "work").mkdir(parents=True)
        for item in request.spec.inputs:
            target = held.folder / "work" / item.name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(item.path, target)
            held.inputs[target] = target.stat().st_mtime_ns
        (held.folder / "output").touch()
        self.ran[request.key.id] += 1
        env = (
            os.environ
            | dict(request.spec.env)
            | {"GRIDTUI_ITEM": request.item, "GRIDTUI_INDEX": str(request.key.id.index)}
        )
        env["GRIDTUI_NODE"] = machine.name
        with (held.folder / "output").open("ab") as output:
            held.process = await asyncio.create_subprocess_exec(
                "sh",
                "-c",
                request.spec.command,
                cwd=held.folder / "work",
                env=env,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        held.keeper = asyncio.create_task(self._keep(machine, held))
        answer = self.report(machine, held)
        if self.late:
            await asyncio.wait([held.keeper])
        return answer

    async def _keep(self, machine: Machine, held: SpooledAttempt) -> None:
        assert held.process
        code = await held.process.wait()
        if held.gone:
            return
        held.exit = code if code >= 0 else 128 - code
        held.phase = Phase.ENDED
        self.broadcast(self.report(machine, held))

    def broadcast(self, report: AttemptReport) -> None:
        machine = self.machines[report.node]
        for engine in self.engines:
            if machine.reachable and not self.lost():
                engine.reports.put_nowait(report)

    def report(self, machine: Machine, held: SpooledAttempt) -> AttemptReport:
        if held.phase is not Phase.ENDED:
            return AttemptReport(held.request.key, held.phase, machine.name, level=SandboxLevel.PLAIN)
        output = held.output
        return AttemptReport(
            held.request.key,
            held.phase,
            machine.name,
            exit=held.exit,
            cause=Cause.CANCELLED if held.ended else Cause.EXIT,
            level=SandboxLevel.PLAIN,
            output=len(output),
            tail=output if len(output) <= 4096 else b"",
            files=len(held.left),
            no_output=not output,
        )

    def reboot(self, name: str) -> None:
        """Kill the node's running attempts and report them as lost."""
        for held in self.machines[name].spool.values():
            if held.phase is not Phase.ENDED:
                held.gone = True
                held.phase = Phase.LOST
                self.kill(held)

    def kill(self, held: SpooledAttempt, number: int = signal.SIGKILL) -> None:
        if held.process and held.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(held.process.pid, number)

    async def close(self) -> None:
        for held in self.held:
            held.gone = True
            self.kill(held)
            if held.keeper:
                await held.keeper


class MemoryEngine:
    name: ClassVar[str] = "memory"
    self_placing: ClassVar[bool] = False

    def __init__(self, world: World) -> None:
        self.world = world
        self.reports: asyncio.Queue[AttemptReport] = asyncio.Queue()
        self._answered: set[str] = set()
        world.engines.add(self)

    def _machine(self, node: str) -> Machine:
        """Raises ConnectError where it cannot be reached."""
        machine = self.world.machines[node]
        if not machine.reachable or self.world.lost():
            self._answered.discard(node)
            raise ConnectError(f"{node}: no route to host")
        return machine

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {item.path: 1 for item in spec.inputs}

    async def start(self, requests: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        reports = []
        for request in requests:
            await asyncio.sleep(0)
            with contextlib.suppress(ConnectError):
                # A request that has arrived runs even if the sender is cancelled.
                report = await asyncio.shield(self.world.start(self._machine(request.node), request))
                self._machine(request.node)  # the answer may be lost, too
                reports.append(report)
        return reports

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        await asyncio.sleep(0)
        try:
            machine = self._machine(node)
        except ConnectError:
            return []
        self._answered.add(node)
        reports = [self.world.report(machine, held) for held in machine.spool.values()]
        return reports + [AttemptReport(key, Phase.UNKNOWN, node) for key in keys if key not in machine.spool]

    def capabilities(self, node: str) -> NodeCapabilities | None:
        if node not in self._answered:
            return None
        machine = self.world.machines[node]
        return NodeCapabilities(frozenset({SandboxLevel.PLAIN}), 1 << 30, machine.closed, fleeting=machine.fleeting)

    async def changes(self) -> AsyncIterator[AttemptReport]:
        while True:
            yield await self.reports.get()

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        with contextlib.suppress(ConnectError):
            for held in self._held(node, keys):
                held.ended = True
                self.world.kill(held, signal.SIGTERM)
                self.world.kill(held, signal.SIGCONT)
                if held.process:
                    asyncio.get_running_loop().call_later(grace, _kill, held.process)

    def _held(self, node: str, keys: Sequence[AttemptKey]) -> list[SpooledAttempt]:
        machine = self._machine(node)
        attempts = [machine.spool[key] for key in keys if key in machine.spool]
        return [held for held in attempts if held.phase in (Phase.RUNNING, Phase.FROZEN)]

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        with contextlib.suppress(ConnectError):
            for held in self._held(node, keys):
                self.world.kill(held, signal.SIGSTOP if frozen else signal.SIGCONT)
                held.phase = Phase.FROZEN if frozen else Phase.RUNNING
                self.world.broadcast(self.world.report(self.world.machines[node], held))

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        held = self._machine(node).spool.get(key)
        if held is None:
            raise EngineError(f"{node} has no attempt {key}")
        return held.output[offset : offset + limit]

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        await asyncio.sleep(0)
        machine = self._machine(node)
        held = machine.spool.get(key) or machine.kept.get(key)
        if held is None:
            raise EngineError(f"{node} has no attempt {key}")
        if key in machine.spool:
            part = log.with_suffix(".part")
            part.write_bytes(held.output[:limit])
            part.replace(log)
        work = held.folder / "work"
        names = []
        for path in sorted({path for pattern in patterns for path in work.glob(pattern) if path.is_file()}):
            target = into / path.relative_to(work)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
            names.append(str(path.relative_to(work)))
        return names

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        machine = self._machine(node)
        held = machine.spool.get(key) or machine.kept.get(key)
        left = held.left if held else []
        names = tuple(str(path.relative_to(held.folder / "work")) for path in left[:20]) if held else ()
        return UnfetchedFiles(names, len(left), sum(path.stat().st_size for path in left))

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        with contextlib.suppress(ConnectError):
            machine = self._machine(node)
            for key in keys:
                if key in machine.spool and machine.spool[key].phase is Phase.ENDED:
                    machine.kept[key] = machine.spool.pop(key)

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        with contextlib.suppress(ConnectError):
            machine = self._machine(node)
            for key in keys:
                if held := machine.spool.pop(key, None) or machine.kept.pop(key, None):
                    held.gone = True
                    self.world.kill(held)
                    shutil.rmtree(held.folder)

    async def close(self) -> None:
        self.world.engines.discard(self)


def _kill(process: asyncio.subprocess.Process) -> None:
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def engine(world: World) -> Engine:
    """Let the type checker verify that `MemoryEngine` implements `Engine`."""
    return MemoryEngine(world)
