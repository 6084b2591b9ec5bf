"""The `Fleet` interface over reproducible fake values, for Pilot, snapshot and terminal tests.

`advance` moves its clock. With `live`, it advances in real time.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

from gridtui import inventory as inventories
from gridtui import push
from gridtui.errors import GridtuiError, SelectionError, ShellError, UsageError
from gridtui.events import Event, MessageLogged, StatusUpdated, VerdictChanged
from gridtui.exec import ExecResult, ExecStatus, OnLines, Stop, Task
from gridtui.exec.scripts import SudoSession
from gridtui.exec.signals import SignalResult
from gridtui.exec.signals import SignalStatus as SignalFate
from gridtui.inventory.reload import describe_changes, load_again
from gridtui.model import (
    Cost,
    Facts,
    Layer,
    Mute,
    MuteKind,
    Node,
    PingMethod,
    Reach,
    Reason,
    RoundTrips,
    Sample,
    State,
    Status,
    Unsupported,
    Verdict,
)
from gridtui.monitor.health import DEFAULT_RULES, ReasonDetail, mutes
from gridtui.monitor.history import LiveHistory, Presence, TimedValues
from gridtui.monitor.posture.model import PostureReport
from gridtui.monitor.probes import Container, Containers, Journal, Process
from gridtui.monitor.probes.cpu import Core, Cpu
from gridtui.monitor.probes.disks import Disk
from gridtui.monitor.probes.filesystems import FileSystem
from gridtui.monitor.probes.memory import MemoryUsage
from gridtui.monitor.probes.network import Interface
from gridtui.monitor.probes.pressure import Pressure
from gridtui.monitor.probes.reboot import Reboot
from gridtui.monitor.probes.temperatures import Temperature
from gridtui.monitor.probes.units import Unit
from gridtui.monitor.probes.users import LoginSession
from gridtui.ops.executor import OperationExecutor
from gridtui.ops.gate import ChangeGate
from gridtui.playbooks.artefacts import StoredRun
from gridtui.playbooks.catalogue import Catalogue
from gridtui.playbooks.guard import GuardResult, GuardVerdict
from gridtui.playbooks.model import (
    GuardChanged,
    GuardState,
    PlaybookCallback,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookResult,
    PlaybookStatus,
)
from gridtui.settings import Settings

from ...ops.audit.offline import OfflineTrail
from .files import FakeFiles
from .jobs import FakeJobs
from .logs import FakeLogs
from .nodes import FakeMachine, FakeRunner, FakeUpkeep
from .playbooks import PLAYBOOKS, mixed_run, posture_report
from .services import FakeServices

START = 1_790_000_000.0
LENGTH = 300
GIB = 1 << 30


def timed(values, last, interval):
    return TimedValues([last - interval * back for back in reversed(range(len(values)))], list(values), interval)


class FakeNode:
    """One made-up machine: smooth random walks from its own seed."""

    def __init__(self, node: Node, seed: int) -> None:
        self.node = node
        self.random = random.Random(seed)
        self.base = 0.0002 + self.random.random() ** 3 * 0.02
        self.load = self.random.random()
        self.cpus = self.random.choice((4, 8, 16))
        self.phase = self.random.random() * 6
        self.history: dict[str, deque[float]] = {}
        self.trips: deque[float] = deque(maxlen=LENGTH)
        self.step = 0
        self.failed: Layer | None = None
        self.error = ""
        self.reasons: tuple[Reason, ...] = ()
        self.since = 0.0
        self.sample: Sample | None = None
        self.facts: Facts | None = None
        self.pending = True

    def tick(self, now: float, full: bool = True, last: bool = True) -> None:
        """Add one sample and two pings. `full` also updates history and facts; only the `last` tick gets details."""
        rng = self.random
        self.step += 1
        down = self.failed is not None
        for _ in range(2):
            lost = down or rng.random() < (0.08 if "lossy" in self.node.name else 0.001)
            self.trips.append(
                math.inf if lost else self.base * (1 + 0.2 * rng.random() + (rng.random() < 0.04) * 3 * rng.random())
            )
        self.pending = False
        if down:
            return
        wave = 0.5 + 0.5 * math.sin(self.phase + self.step / 20)
        self.load = min(1.0, max(0.0, self.load + rng.uniform(-0.06, 0.06) + (wave - self.load) * 0.03))
        mem = 30 + 50 * abs(math.sin(self.phase))
        flow = 2e6 * self.load**3
        metrics = {
            "cpu": 100 * self.load,
            "load": self.cpus * self.load * 1.1,
            "load.cpu": self.load * 1.1,
            "load5": self.cpus * self.load,
            "load15": self.cpus * self.load * 0.9,
            "mem": mem,
            "mem.total": 32.0 * GIB,
            "mem.used": 32.0 * GIB * mem / 100,
            "mem.free": 32.0 * GIB * (1 - mem / 100),
            "swap": 3.0,
            "disk": 20 + 60 * abs(math.cos(self.phase)),
            "disk.read": flow * rng.random(),
            "disk.write": flow * 2 * rng.random(),
            "net.rx": flow * (1 + rng.random()),
            "net.tx": flow * rng.random(),
            "temp": 38 + 30 * self.load,
            "uptime": 86400.0 * (1 + 37 * abs(math.sin(self.phase))) + 2 * self.step,
            "clock": 0.0021,
        }
        if self.node.labels.get("role") == "gpu":
            metrics |= {"gpu": 90 * wave, "gpu.count": 2.0, "gpu.temp": 50 + 20 * wave}
        if self.reasons and self.reasons[0].value is not None:
            metrics[self.reasons[0].rule] = self.reasons[0].value
        self.sample = Sample(
            self.node.name,
            now,
            parts=self._parts(metrics) if full and last else {},
            metrics=metrics,
            cost=Cost(0.0016, 5210, 0.012),
        )
        if full:
            for name in ("cpu", "mem", "load", "net.rx", "net.tx", "disk.read", "disk.write", "temp"):
                self.history.setdefault(name, deque(maxlen=LENGTH)).append(metrics[name])
            self.facts = self.facts or self._facts(now)

    def _parts(self, metrics: Mapping[str, float]) -> dict[str, object]:
        cpu = metrics["cpu"]
        cores = tuple(
            Core(n, min(100.0, max(0.0, cpu + 25 * math.sin(n * 2 + self.step / 5)))) for n in range(self.cpus)
        )
        total = int(metrics["mem.total"])
        return {
            "cpu": Cpu(self.cpus, cpu, cpu * 0.7, cpu * 0.2, 1.0, 0.0, cores),
            "memory": MemoryUsage(
                total, int(metrics["mem.free"]), int(metrics["mem.free"] / 3), GIB, 6 * GIB, 4 * GIB, 3 * GIB
            ),
            "disks": (Disk("nvme0n1", metrics["disk.read"], metrics["disk.write"], 12.0), Disk("sda", 0.0, 0.0, 0.0)),
            "network": (
                Interface("eno1", metrics["net.rx"], metrics["net.tx"], 0.0),
                Interface("wg0", 120.0, 80.0, 0.5),
            ),
            "pressure": Pressure(3.0, 0.0, 1.2, 0.0, 0.4),
            "gpus": Unsupported("no nvidia-smi and no amdgpu"),
            "temperatures": (Temperature("k10temp Tctl", metrics["temp"], 95.0), Temperature("nvme Composite", 41.0)),
            "units": (Unit("certbot.service", "Certbot [b]renewal[/]"),) if self.reasons else (),
            "users": (LoginSession("ada", "pts/0", "198.18.0.1", 620.0),),
            "reboot": Reboot(bool(self.reasons), ("linux-image-6.1.0-26-amd64",)),
            "filesystems": (
                FileSystem(
                    "/",
                    "ext4",
                    "259:2",
                    False,
                    400 * GIB,
                    int(metrics["disk"] * 4 * GIB),
                    int((100 - metrics["disk"]) * 4 * GIB),
                    10**7,
                    9 * 10**6,
                ),
                FileSystem("/boot/efi", "vfat", "259:1", False, GIB // 2, GIB // 64, GIB // 2, None, None),
            ),
        }

    def _facts(self, now: float) -> Facts:
        return Facts(
            self.node.name,
            now,
            hostname=self.node.name,
            os="debian",
            os_version="12",
            os_name="Debian GNU/Linux 12 (bookworm)",
            kernel="6.1.0-25-amd64",
            arch="x86_64",
            virt="kvm",
            vendor="Supermicro",
            product="SYS-1029P",
            cpu_model="AMD EPYC 7302 16-Core Processor",
            cpus=self.cpus,
            cores=self.cpus // 2,
            memory=32 * GIB,
            capabilities=frozenset({"systemd", "bwrap", "nft", "python3", "rsync", "podman"}),
            shell="/bin/bash",
        )

    def round_trips(self) -> RoundTrips:
        known = [value for value in self.trips if value != math.inf]
        last = self.trips[-1] if self.trips else math.inf
        return RoundTrips(
            PingMethod.LOCAL if self.node.local else PingMethod.ICMP,
            len(self.trips),
            len(known),
            None if last == math.inf else last,
            min(known, default=None),
            sum(known) / len(known) if known else None,
            max(known, default=None),
            0.0001 if known else None,
        )

    def verdict(self) -> Verdict:
        if self.pending:
            return Verdict(self.node.name, State.UNKNOWN, self.since)
        confirmed = [reason.state for reason in self.reasons if not reason.soft]
        state = State.CRITICAL if self.failed else max(confirmed, default=State.OK)
        return Verdict(self.node.name, state, self.since, self.failed, self.reasons, maintenance=self.node.maintenance)

    def status(self, now: float) -> Status:
        reach = Reach(now, self.failed, self.error, PingMethod.ICMP, self.pending)
        return Status(self.node, reach, self.round_trips(), self.verdict(), self.sample, self.facts)


def nodes(count: int) -> Iterable[Node]:
    """Plausible nodes of two sites and three roles."""
    roles = ("web", "db", "gpu")
    width = max(2, len(str(count)))
    for number in range(1, count + 1):
        role = roles[number % 7 % 3]
        site = ("berlin", "oslo")[number % 2]
        yield Node(
            f"{role}{number:0{width}}",
            f"198.18.{number // 250}.{number % 250 + 1}",
            groups=tuple(sorted((role, site, "linux"))),
            labels={"role": role, "site": site},
        )


def answer(name: str, task: Task) -> ExecResult:
    """Most nodes print the same output. Some differ, some fail and one is unreachable."""
    kind = sum(name.encode()) % 7
    if name == "silent":
        return ExecResult(name, ExecStatus.UNREACHABLE, layer="tcp", error=f"root@{name}:22: connection refused")
    if kind == 0:
        return ExecResult(name, ExecStatus.FAILED, 3, b"one\ntwo\n", b"no such file\n", 0.2)
    if kind == 1:
        return ExecResult(name, ExecStatus.OK, 0, b"one\ntwo and a half\nthree\n", b"", 0.2)
    return ExecResult(name, ExecStatus.OK, 0, b"one\ntwo\nthree\n", b"", 0.1)


class ForwardList(list):
    async def add(self, *arguments, **options):
        raise GridtuiError("the fake fleet has no connections")

    async def remove(self, forward):
        super().remove(forward)


class FakeFleet:
    """Stands for a `FleetCore` and its objects; `extra` nodes come first. The executor and the operations are real."""

    attached = False
    prometheus = None
    ask_sudo = None
    hostile_text = ""

    def __init__(
        self, count: int = 12, extra: Sequence[Node] = (), live: bool = False, settings: Settings | None = None
    ) -> None:
        self.access = self.live = self.selector = self.queries = self.changes = self.alerts = self
        self.fakes = {node.name: FakeNode(node, seed) for seed, node in enumerate([*extra, *nodes(count)])}
        self.nodes: Mapping[str, Node] = {name: fake.node for name, fake in self.fakes.items()}
        self.settings = settings or Settings()
        self.audit = OfflineTrail(self)
        self.gate = ChangeGate(self, lambda: self.audit)
        self.operations = OperationExecutor(self, self, self.gate, FakeUpkeep(self))
        self._machines: dict[str, FakeMachine] = {}
        self.inventory = inventories.localhost()
        self.losses = []
        self.ran: list[tuple[Task, tuple[str, ...]]] = []
        self.pushed: list[tuple[push.TransferPlan, tuple[str, ...], bool]] = []
        self.answer = answer
        """Returns a node's result for a command."""
        self.played: list[tuple[PlaybookPlan, tuple[str, ...]]] = []
        self.refusal: GridtuiError | None = None
        self.rollbacks: list[tuple[str, str]] = []
        self.story = mixed_run
        """Returns the events of a playbook run."""
        self.stored_runs: list[StoredRun] = []
        self.posture_checks: list[str] = []
        self.known: dict[str, PostureReport] = {}
        self.files = FakeFiles(self, self, self.operations)
        self.jobs = FakeJobs(lambda: self.now, self.require_writable)
        self.logs = FakeLogs(self.status, START)
        self.mutes_by_node: dict[str, Sequence[Mute]] = {}
        self.services = FakeServices(self)
        self.processes = [
            Process(
                4021,
                "postgres",
                "postgres",
                "R",
                187.0,
                3 * GIB,
                90_210.0,
                14,
                0,
                1,
                900,
                command="postgres -D /srv/db",
            ),
            Process(33, "[b]kworker[/]", "root", "S", 3.0, 0, 12.0, 1, -20, 2, 12, ours=True),
            Process(812, "ada-shell", "ada", "S", 0.0, 5 * GIB, 3.0, 1, 0, 1, 77_000, ours=True),
        ]
        self.signals: list[tuple[str, int, str, bool]] = []
        """(node, pid, signal, sudo) of each request."""
        self.journals = {
            "certbot.service": Journal(
                "certbot.service",
                {"ActiveState": "failed", "Result": "exit-code", "ExecMainStatus": "1"},
                tuple(f"2026-09-21T14:0{n % 10}:00+0000 certbot[91]: [b]try[/] {n} failed" for n in range(60)),
            )
        }
        self.boxes = Containers(
            (
                Container("docker", "0f3a0f3a0f3a", "web-[b]1[/]", "nginx:1.27", "Up 3 hours", "0.0.0.0:80->80/tcp"),
                Container("docker", "1f3a0f3a0f3a", "old", "busybox", "Exited (1) 2 days ago"),
            ),
            ("docker",),
            ("podman: permission denied",),
        )
        self.held: set[str] = set()
        """Nodes on which operations block until `let_go` or a stop."""
        self.secret: str | None = None
        self._released = asyncio.Event()
        self.ask: Callable[[str], Awaitable[str | None]] | None = None
        self.ping_method = PingMethod.RAW
        self.recording: Path | None = None
        self.recording_error = ""
        self.watcher = None
        self.watcher_notice = ""
        self.team_history: object = None
        self.controller: Verdict | None = None
        self._is_live = live
        self.now = time.time() if live else START
        self.refreshed: list[str] = []
        self.retried: list[str] = []
        self.closed = self.started = False
        self.start_error: Exception | None = None
        self._log: deque[Event] = deque(maxlen=1000)
        self._queue: dict[str, Event] = {}
        self._others: deque[Event] = deque()
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._events: Callable[[str], None] | None = None

    # ---- Fleet ----

    def status(self, name: str) -> Status:
        status = self.fakes[name].status(self.now)
        return replace(status, verdict=self.verdict(name))

    def add_watched_problems(self, status):
        return status

    def verdict(self, name: str) -> Verdict:
        """Includes the blamed gateway and mutes."""
        fake = self.fakes[name]
        verdict = fake.verdict()
        parent = fake.node.parent
        if fake.failed and parent is not None and self.fakes[parent].failed:
            verdict = replace(verdict, blamed=parent)
        return mutes.apply_mutes(verdict, self.mutes_by_node.get(name, ()), self.now)

    def mutes(self) -> Sequence[Mute]:
        return [one for said in self.mutes_by_node.values() for one in said if mutes.is_active(one, self.now)]

    async def mute(
        self, names: Iterable[str], hush: MuteKind, *, seconds: float | None = None, comment: str = "", verdicts=None
    ) -> Sequence[Mute]:
        self.require_writable()
        if self.refusal:
            raise self.refusal
        made: list[Mute] = []
        for name in names:
            node = self.nodes[name]
            verdict = verdicts[name] if verdicts else self.verdict(name)
            if hush is MuteKind.ACKNOWLEDGED:
                given = mutes.create_acknowledgement(node, verdict, self.now, "ada", comment)
            else:
                given = mutes.create_mute(
                    node, hush, self.now, None if seconds is None else self.now + seconds, "ada", comment
                )
            if given is not None:
                made.append(given)
                self._set_mutes(
                    name, [*(one for one in self.mutes_by_node.get(name, ()) if one.hush is not hush), given]
                )
        return made

    async def unmute(self, names: Iterable[str], *hushes: MuteKind) -> Sequence[Mute]:
        self.require_writable()
        taken: list[Mute] = []
        for name in names:
            gone = [one for one in self.mutes_by_node.get(name, ()) if one.hush in (hushes or tuple(MuteKind))]
            taken += gone
            self._set_mutes(name, [one for one in self.mutes_by_node.get(name, ()) if one not in gone])
        return taken

    def _set_mutes(self, name: str, said: Sequence[Mute]) -> None:
        before = self.verdict(name)
        self.mutes_by_node[name] = said
        self.emit(VerdictChanged(self.now, name, before, self.verdict(name)))

    def select(self, text: str) -> list[str]:
        """A stand-in for the selection language: `state=down`, `cpu>50`, `@group`, or a name's beginning."""
        text = text.strip()
        if text.startswith("@"):
            if not any(text[1:] in node.groups for node in self.nodes.values()):
                raise SelectionError(f"unknown group `{text[1:]}`", text=text, position=1, hint="did you mean `web`?")
            return [name for name, node in self.nodes.items() if text[1:] in node.groups]
        if text == "state=down":
            return [name for name, fake in self.fakes.items() if fake.failed]
        if text.startswith("cpu>"):
            try:
                limit = float(text[4:])
            except ValueError:
                raise SelectionError("a number is missing after `>`", text=text, position=4) from None
            return [n for n, fake in self.fakes.items() if fake.sample and fake.sample.metrics["cpu"] > limit]
        found = [name for name in self.nodes if name.startswith(text)]
        if not found:
            raise SelectionError(f"unknown node `{text}`", text=text, position=0)
        return found

    def history(self, name: str, metric: str) -> Sequence[float]:
        fake = self.fakes[name]
        if metric == "rtt":
            return [math.nan if trip == math.inf else trip for trip in fake.trips]
        return list(fake.trips if metric == "echoes" else fake.history.get(metric, ()))

    def copy_histories(self, names, wanted):
        histories = {}
        for name in names:
            fake = self.fakes[name]
            series = {
                metric: timed(values, fake.sample.time, 2.0)
                for metric, values in fake.history.items()
                if metric in wanted
            }
            if "rtt" in wanted:
                series["rtt"] = timed(self.history(name, "rtt"), self.now, 1.0)
                series["loss"] = timed([100.0 * (trip == math.inf) for trip in fake.trips], self.now, 1.0)
            presence = [(self.now - 2.0 * fake.step, Presence.UP), *[(fake.since, Presence.DOWN)] * bool(fake.failed)]
            histories[name] = LiveHistory(series, sorted(presence))
        return histories

    def get_setup_error(self, name):
        return None

    def log(self) -> Sequence[Event]:
        return tuple(self._log)

    async def events(self) -> AsyncIterator[Event]:
        while True:
            while self._others:
                yield self._others.popleft()
            while self._queue:
                name = next(iter(self._queue))
                event = self._queue.pop(name)
                yield (
                    StatusUpdated(name, self.status(name)) if name in self.fakes else event
                )  # the current status, like the real fleet
            self._wake.clear()
            await self._wake.wait()

    async def start(self) -> None:
        if self.start_error:
            raise self.start_error
        self.forwards = ForwardList()
        self.started = True
        if self._is_live:
            self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        self.closed = True
        if self._task:
            self._task.cancel()

    async def reload(self, sources: Sequence[Path] | None = None) -> str:
        self.inventory = load_again(self.inventory, sources or self.inventory.sources)
        before = self.nodes
        self.nodes = self.inventory.nodes
        for name, node in {**before, **self.nodes}.items():
            if (name in before) != (name in self.nodes):
                self.fakes[name] = FakeNode(node, 0)
            self.fakes[name].node = node
        return describe_changes(before, self.nodes)

    def refresh(self, names: Iterable[str]) -> None:
        self.refreshed += names

    def retry(self, name: str) -> None:
        self.retried.append(name)

    async def top(self, name: str, count: int = 20) -> tuple[Process, ...]:
        if self.fakes[name].failed:
            raise ShellError(f"{name} is not connected")
        return tuple(self.processes)

    async def list_uses(self, name: str) -> Sequence[object]:
        return ()

    async def journal(self, name: str, unit: str, lines: int = 300) -> Journal:
        if self.fakes[name].failed:
            raise ShellError(f"{name} is not connected")
        return self.journals.get(unit) or Journal(unit, error="this login may not read it", barred=True)

    async def containers(self, name: str) -> Containers:
        return self.boxes

    def explain_verdict(self, name: str) -> Sequence[ReasonDetail]:
        return tuple(
            ReasonDetail(reason, DEFAULT_RULES[reason.rule].crit, None, 0, 5)
            if reason.rule in DEFAULT_RULES
            else ReasonDetail(reason)
            for reason in self.fakes[name].verdict().reasons
        )

    async def signal(
        self,
        name: str,
        process: Process,
        signal: str,
        *,
        sudo: bool = False,
        ask: Callable[[str], Awaitable[str | None]] | None = None,
    ) -> SignalResult:
        self.require_writable()
        self.signals.append((name, process.pid, signal, sudo))
        if sudo and ask:
            self.secret = await ask("[sudo] password for all nodes")
        if process not in self.processes:
            return SignalResult(SignalFate.GONE, "not sent: the process has exited")
        if signal in ("TERM", "KILL"):
            self.processes.remove(process)
        return SignalResult(SignalFate.SENT, "sent")

    def fold(self, names: Iterable[str]) -> str:
        # ClusterShell rejects the hostile names used here, which a real inventory never contains.
        every = list(names)
        odd = [name for name in every if "[" in name]
        return ",".join(filter(None, [inventories.fold(name for name in every if "[" not in name), *odd]))

    def require_writable(self) -> None:
        if self.settings.guard.read_only:
            raise UsageError("cannot change nodes in read-only mode")

    def create_runner(self, sudo: SudoSession) -> FakeRunner:
        return FakeRunner(self, sudo)

    @asynccontextmanager
    async def run_scripts(self, nodes: Sequence[Node], sudo: SudoSession) -> AsyncIterator[FakeRunner]:
        yield self.create_runner(sudo)

    async def find_sudo_password(self, nodes: Sequence[Node]) -> None:
        return None

    def shell(self, name: str, command: str = "") -> list[str]:
        self.require_writable()
        return ["/bin/sh", "-c", command or f"echo 'a shell on {name}'; exec /bin/sh -i"]

    async def exec(
        self,
        task: Task | str,
        *,
        names: Iterable[str] | None = None,
        on_lines: OnLines | None = None,
        on_result: Callable[[ExecResult], None] | None = None,
        ask: Callable[[str], Awaitable[str | None]] | None = None,
        stop: Stop | None = None,
    ) -> dict[str, ExecResult]:
        assert isinstance(task, Task) and names is not None and on_lines and on_result and stop
        self.require_writable()
        chosen = tuple(names)
        self.ran.append((task, chosen))
        if task.sudo and ask:
            self.secret = await ask("[sudo] password for all nodes")
        outcomes: dict[str, ExecResult] = {}
        stop.listen(self._released.set)
        self._released.clear()
        for name in chosen:
            if name in self.held:
                on_lines(name, "stdout", [b"at it: \x1b[31m[b]50%[/]"])
                continue
            outcomes[name] = self.answer(name, task)
            on_result(outcomes[name])
        if left := [name for name in chosen if name in self.held]:
            await self._released.wait()
            if stop.count == 1 and task.command == "stubborn":
                self._released.clear()
                await self._released.wait()
            for name in left:
                outcomes[name] = self.answer(name, task)
                if stop.count:
                    outcomes[name] = ExecResult(name, ExecStatus.CANCELLED, left=stop.count > 1, error="stopped")
                on_result(outcomes[name])
        return outcomes

    async def push(
        self,
        plan: push.TransferPlan,
        *,
        names: Iterable[str] | None = None,
        via_peers: bool = False,
        on_notice: Callable[[str], None] | None = None,
        on_progress: push.OnTransferProgress | None = None,
        on_result: Callable[[push.TransferResult], None] | None = None,
        stop: push.Stop | None = None,
    ) -> dict[str, push.TransferResult]:
        assert names is not None and on_progress and on_result and stop and on_notice
        self.require_writable()
        chosen = tuple(names)
        self.pushed.append((plan, chosen, via_peers))
        feeder = chosen[0] if via_peers else ""
        on_notice("web01 feeds [b]web02[/]")
        stop.listen(self._released.set)
        self._released.clear()
        outcomes: dict[str, push.TransferResult] = {}
        for number, name in enumerate(chosen):
            on_progress(push.TransferProgress(name, push.TransferStage.CONNECTING))
            if name in self.held:
                done = (number + 1) * 11_000_000
                rate = 3_000_000.0
                on_progress(
                    push.TransferProgress(name, push.TransferStage.SENDING, done, 300_000_000, rate, 12, None, feeder)
                )
                continue
            ending = push.TransferStatus.FAILED if sum(name.encode()) % 7 == 0 else push.TransferStatus.OK
            error = "no space left on device: [b]/srv\x1b[2J".replace("\x1b", "·") if ending != "ok" else ""
            outcomes[name] = push.TransferResult(
                name, ending, 0, 9000, 300_000_000, 9000, 40, 0, 12.5, error, via="rsync", feeder=feeder
            )
            on_result(outcomes[name])
        if left := [name for name in chosen if name in self.held]:
            await self._released.wait()
            for name in left:
                ending = push.TransferStatus.CANCELLED if stop.count else push.TransferStatus.OK
                outcomes[name] = push.TransferResult(name, ending, error="stopped" if stop.count else "")
                on_result(outcomes[name])
        return outcomes

    def playbooks(self) -> Catalogue:
        return Catalogue({one.name: one for one in PLAYBOOKS})

    def playbook_runs(self) -> Sequence[StoredRun]:
        return self.stored_runs

    async def playbook(
        self,
        plan: PlaybookPlan,
        *,
        names: Iterable[str] | None = None,
        on_progress: PlaybookCallback | None = None,
        on_result: Callable[[PlaybookOutcome], None] | None = None,
        ask: Callable[[str], Awaitable[str | None]] | None = None,
        stop: Stop | None = None,
        confirm_losses=None,
        confirm_pause=None,
    ) -> PlaybookResult:
        assert names is not None and on_progress and on_result and stop
        if self.losses and not await confirm_losses(self.losses):
            return PlaybookResult("run", Path(), error="not confirmed")
        if not plan.check:
            self.require_writable()
        if self.refusal is not None:
            raise self.refusal
        chosen = tuple(names)
        self.played.append((plan, chosen))
        if plan.become_password:
            assert ask
            self.secret = await ask("[sudo] password for all nodes")
        stop.listen(self._released.set)
        self._released.clear()
        outcomes: dict[str, PlaybookOutcome] = {}
        for happened in self.story(plan, chosen):
            if isinstance(happened, PlaybookOutcome):
                outcomes[happened.node] = happened
                on_result(happened)
            else:
                on_progress(happened)
        if left := [name for name in chosen if name not in outcomes]:
            await self._released.wait()
            for name in left:
                ending = PlaybookStatus.CANCELLED if stop.count else PlaybookStatus.OK
                outcomes[name] = PlaybookOutcome(name, ending, seconds=4.0)
                on_result(outcomes[name])
        return PlaybookResult("20260921T141320-0f3a", Path("/tmp/none"), outcomes)

    async def rollback_playbook(
        self,
        run: str = "",
        where: str = "",
        *,
        password: str | None = None,
        on_progress: PlaybookCallback | None = None,
    ) -> Mapping[str, GuardResult]:
        assert on_progress
        names = self.select(where) if where in self.nodes else list(self.nodes)
        self.rollbacks.append((run, where))
        for name in names:
            on_progress(PlaybookNotice("took the change back", name))
            on_progress(GuardChanged(name, GuardState.ROLLED_BACK))
        return {name: GuardResult(name, GuardVerdict.ROLLED_BACK) for name in names}

    async def posture(self, *, names: Iterable[str] | None = None) -> Mapping[str, PostureReport]:
        assert names is not None
        self.posture_checks += names
        return {name: posture_report(name, self.now) for name in names}

    async def newer_posture(self, known_times, on_error):
        for one in self.known.values():
            yield one

    def read_posture_stamp(self) -> int:
        return hash(tuple(id(report) for report in self.known.values()))

    def let_go(self) -> None:
        """Commands on held nodes end now."""
        self._released.set()

    async def wait_until_let_go(self) -> None:
        self._released.clear()
        await self._released.wait()

    # ---- test controls ----

    def get_machine(self, name: str) -> FakeMachine:
        """What the scripts of operations find on a node."""
        if name not in self._machines:
            self._machines[name] = FakeMachine(name, self.now)
        return self._machines[name]

    def emit(self, event: Event) -> None:
        if isinstance(event, StatusUpdated):
            self._queue[event.node] = event
        else:
            self._others.append(event)
            self._log.append(event)
        self._wake.set()

    def advance(self, ticks: int = 1, names: Iterable[str] | None = None, full: bool = True) -> None:
        """Samples of 2 s from all nodes, or from some."""
        chosen = list(names) if names is not None else list(self.fakes)
        for left in reversed(range(ticks)):
            if not self._is_live:
                self.now += 2.0
            for name in chosen:
                self.fakes[name].tick(self.now, full, last=not left)
        for name in chosen:
            self.emit(StatusUpdated(name, self.status(name)))

    def violate(self, name: str, *reasons: tuple[str, State, str, float | None]) -> None:
        """Make a node violate health rules."""
        before = self.verdict(name)
        fake = self.fakes[name]
        fake.since = self.now
        fake.reasons = tuple(Reason(rule, state, words, self.now, value) for rule, state, words, value in reasons)
        self.emit(VerdictChanged(self.now, name, before, self.verdict(name)))

    def fail(self, name: str, layer: Layer, error: str) -> None:
        fake = self.fakes[name]
        before = self.verdict(name)
        fake.since = self.now
        fake.pending = False
        fake.failed = layer
        fake.error = error
        fake.reasons = (Reason("reach", State.CRITICAL, f"{layer}: {error}", self.now),)
        self.emit(VerdictChanged(self.now, name, before, self.verdict(name)))
        self.emit(StatusUpdated(name, self.status(name)))

    def heal(self, name: str) -> None:
        fake = self.fakes[name]
        before = self.verdict(name)
        fake.since = self.now
        fake.failed = None
        fake.error = ""
        fake.reasons = ()
        self.emit(VerdictChanged(self.now, name, before, self.verdict(name)))
        self.emit(StatusUpdated(name, self.status(name)))

    def note(self, name: str | None, text: str, alarm: bool = False) -> None:
        self.emit(MessageLogged(self.now, name, text, alarm))

    async def _run(self) -> None:
        """One sample per node each 2 s, spread evenly."""
        names = list(self.fakes)
        slices = 20
        at = 0
        loop = asyncio.get_running_loop()
        due = loop.time()
        while True:
            self.now = time.time()
            self.advance(1, names[at::slices], full=len(names) <= 100)
            at = (at + 1) % slices
            due += 2.0 / slices
            await asyncio.sleep(max(0.0, due - loop.time()))


def mixed_fleet(count: int = 38, ticks: int = 150, settings: Settings | None = None) -> FakeFleet:
    """The fleet of the snapshots: mostly healthy, some unhealthy, one down, one pending, and hostile names."""
    extra = [
        Node("this-machine", "127.0.0.1", local=True, groups=("here",)),
        Node("データベース東京一号機", "198.18.9.1", groups=("db",), labels={"site": "tokyo", "role": "db"}),
        Node("[red]x[/]\x1b[31m", "198.18.9.2", groups=("web",), labels={"site": "[b]oslo"}),
        Node("silent", "198.18.9.3", groups=("web",), labels={"site": "oslo", "role": "web"}),
        Node("resting", "198.18.9.4", groups=("web",), labels={"site": "oslo", "role": "web"}, maintenance=True),
    ]
    fleet = FakeFleet(count, extra, settings=settings)
    fleet.advance(ticks, [name for name in fleet.nodes if name != "silent"])
    for fake in fleet.fakes.values():
        fake.since = START
    names = list(fleet.nodes)
    fleet.note("resting", "the host key is not the known one: SHA256:3xoF0c", alarm=True)
    fleet.violate(
        names[7],
        ("disk", State.CRITICAL, "/var is 97 % full", 97.0),
        ("load", State.WARNING, "load 14.2 on 8 CPUs", 14.2),
    )
    fleet.now += 12
    fleet.violate(names[9], ("temp", State.WARNING, "86 °C at k10temp Tctl", 86.0))
    fleet.now += 31
    fleet.fail(names[11], Layer.TCP, "connection refused by 198.18.0.7 port 22")
    fleet.now += 95
    fleet.advance(3, [name for name in names if name != "silent"])
    fleet.note(None, "this machine slept for 12 min")
    return fleet
