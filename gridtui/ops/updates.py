"""The updates of one node: list them, plan an upgrade, start it, and read its outcome. `upgrades.py` takes the nodes in turn."""

from __future__ import annotations

import asyncio
import fnmatch
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Literal

from ..errors import Cause, GridtuiError, ProbeError
from ..exec import ExecStatus
from ..model import clean, duration
from ..monitor.probes import updates as probe
from ..monitor.probes.updates import NAME, PackageUpdate, PendingUpdates, find_error, split_sections
from ..playbooks.catalogue import shipped
from ..ssh import quote
from .handles import NodeHandle
from .kernels import Kernels, has_module_driver, is_module_metapackage, list_held_metapackages, parse_kernels
from .operation import Operation
from .outcome import Outcome, ScriptError, Status, choose_status

LOG = "/var/lib/gridtui-upgrade/log"
RECONNECT = 600.0
"""Seconds for which a node may stay away during its upgrade."""
MAX_REFRESHES = 16
"""Nodes that download their lists at once."""
_UNKNOWN_KERNEL = "unknown"
"""What hold.sh of the role `updates` records instead of a release if its simulation fails."""
_INST = re.compile(rf"^Inst ({NAME}) (?:\[(\S+)\] )?\((\S+)", re.M | re.A)
_REMV = re.compile(rf"^Remv ({NAME}) \[(\S+)\]", re.M | re.A)
_KMOD = re.compile(r"kmod-nvidia|nvidia.*-kmod$")
_DNF_ROW = re.compile(rf"^ ({NAME})\s+\S+\s+(?:0:)?(\S+)\s+\S+\s+[\d.]+ +\w* *$", re.M | re.A)


@dataclass(frozen=True, slots=True)
class PackageChange:
    """One version is empty if the package is new, or was removed."""

    name: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The last upgrade that gridtui has started on a node, by any user."""

    time: float
    state: Literal["running", "ok", "failed", "interrupted"]
    text: str = ""
    """The current step, or the error."""
    changes: tuple[PackageChange, ...] = ()
    """Read back from the package database."""
    kept_files: tuple[str, ...] = ()
    """The new versions of edited configuration files, which were put beside them."""
    failed_units: tuple[str, ...] = ()
    """Those that failed with the upgrade, or are enabled and were stopped by it, and are still down."""
    stopped_units: tuple[str, ...] = ()
    """Services that ran before it, but not afterwards."""

    def describe(self) -> str:
        if self.state == "ok":
            failed = f"; down since: {', '.join(self.failed_units)}" * bool(self.failed_units)
            count = len(self.changes)
            return (f"{count} package{'s' * (count > 1)} changed" if count else "no version changed") + failed
        return f"{self.state}: {self.text}"


@dataclass(frozen=True, slots=True)
class NodeUpdates:
    """What a node reports. Without `pending`, it could not be asked."""

    node: str
    status: Status
    error: str = ""
    pending: PendingUpdates | None = None
    reboot: str = ""
    """Why it needs one."""
    last: Upgrade | None = None
    failed_units: tuple[str, ...] = ()
    held_kernels: tuple[str, ...] = ()
    """New kernels that wait, because their NVIDIA module cannot be installed without more."""
    kernel_without_gpu: str = ""
    """The kernel that boots next, if it lacks a GPU's module that the running one has."""
    needs_kmod: bool = False
    """Whether NVIDIA's module comes prebuilt in an rpm package, so that kernels count as GPU drivers."""
    cause: Cause | None = None

    @classmethod
    def from_outcome(cls, outcome: Outcome[NodeUpdates]) -> NodeUpdates:
        return outcome.value or cls(outcome.node, outcome.status, outcome.message, cause=outcome.cause)

    @classmethod
    def from_error(cls, node: str, error: GridtuiError) -> NodeUpdates:
        return cls(node, choose_status(error.cause), error.message, cause=error.cause)

    @property
    def is_up_to_date(self) -> bool:
        """Whether there is nothing to install, and no reason to doubt that."""
        return not self._describe_obstacle() and self.pending is not None and self.pending.count().get("updates") == 0

    @property
    def packages(self) -> tuple[PackageUpdate, ...]:
        return self.pending.packages if self.pending else ()

    @property
    def broken(self) -> tuple[str, ...]:
        return (self.pending and self.pending.system.broken) or ()

    @property
    def blamed_units(self) -> tuple[str, ...]:
        return self.last.failed_units if self.last else ()

    def count(self, state: str) -> int:
        return sum(package.state == state for package in self.packages)

    def format_count(self, metric: str) -> str:
        """Return the number of `updates` or `updates.security`, with `?` if there may be more."""
        if self.pending is None:
            return ""
        count = self.pending.count().get(metric)
        if count is None:
            return "?"
        may_be_more = self.pending.system.has_old_lists or self.pending.warning
        return f"{count:.0f}?" if may_be_more else f"{count:.0f}"

    def format_age(self) -> str:
        if self.pending is None:
            return ""
        age = self.pending.system.age
        return "none" if age is None else " ".join(duration(age).split()[:2])

    def describe(self) -> str:
        """Return what matters most about the node."""
        return "up to date" if self.is_up_to_date else self._describe_obstacle()

    def _describe_obstacle(self) -> str:
        if self.pending is None or self.error:
            return self.error
        if self.last and self.last.state == "running":
            return f"upgrade running: {self.last.text}"
        if self.broken:
            return f"not configured: {', '.join(self.broken)}"
        if self.kernel_without_gpu:
            return describe_missing_module(self.kernel_without_gpu)
        if self.held_kernels:
            return f"{describe_held_kernels(self.held_kernels)}; see the plan of --apply --reboot"
        if self.pending.system.has_old_lists:
            return "no package lists" if self.pending.system.age is None else "the package lists are old"
        if self.pending.warning:
            return self.pending.warning
        if not self.pending.knows_security:
            return "no package source marks its security updates"
        return ""


@dataclass(frozen=True, slots=True)
class UpgradePlan:
    before: NodeUpdates
    install: tuple[PackageUpdate, ...] = ()
    """`new` is empty for an NVIDIA module that is removed together with its driver."""
    drivers: tuple[str, ...] = ()
    """GPU drivers that have an update. They are in `install` only together with a reboot."""
    left: tuple[PackageUpdate, ...] = ()
    """Wanted, but held, kept back or a driver."""
    held_kernels: tuple[str, ...] = ()
    """New kernels that are left out, because they would boot without their NVIDIA module."""
    waits_for_reboot: bool = False
    """Whether `drivers` are left out only because no reboot was asked for."""
    driver_hold: str = ""
    """Why `drivers` are left out in spite of a reboot, and what to do."""
    kernels: Kernels = field(default_factory=Kernels)

    @property
    def has_drivers(self) -> bool:
        return any(package.name in self.drivers for package in self.install)

    @property
    def may_bring_module(self) -> bool:
        """Whether it may help if the next kernel lacks its GPU's module."""
        return bool(self.before.broken) or self.kernels.may_bring_module(self.install, self.drivers)

    @property
    def is_repair(self) -> bool:
        last = self.before.last
        return bool(self.before.broken) or (last is not None and last.state in ("interrupted", "failed"))

    @property
    def has_work(self) -> bool:
        return bool(self.install) or self.is_repair

    @property
    def has_only_drivers(self) -> bool:
        return not self.is_repair and all(package.name in self.drivers for package in self.install)


@dataclass(frozen=True, slots=True)
class _Simulation:
    install: tuple[PackageUpdate, ...]
    held_kernels: tuple[str, ...]
    kernels: Kernels


def describe_missing_module(kernel: str) -> str:
    return f"would boot without its GPU: the kernel {kernel} lacks the module"


def describe_held_kernels(kernels: Sequence[str]) -> str:
    if _UNKNOWN_KERNEL in kernels:
        return "automatic updates hold all kernels, because they cannot tell whether the NVIDIA module would come too"
    return f"kernel {', '.join(kernels)} is held: it could boot without its NVIDIA module"


@cache
def _read_script() -> str:
    reboot = (shipped() / "roles/reboot/files/reboot.sh").read_text("utf-8")
    kernels = (shipped() / "roles/updates/files/kernels.sh").read_text("utf-8")
    own = Path(__file__).with_suffix(".sh").read_text("utf-8")
    return f"{probe.read_script()}\nask_reboot_script() (\n{reboot}\n)\n{kernels}\n{own}"


@cache
def _compile_packages(variable: str) -> re.Pattern[str]:
    """Match a list of the role `updates`, so that automatic updates leave out the same packages."""
    import yaml

    patterns = yaml.safe_load((shipped() / "roles/updates/vars/main.yml").read_text("utf-8"))[variable]
    are_wildcards = variable.startswith("updates_dnf_")
    return re.compile("|".join(map(fnmatch.translate, patterns) if are_wildcards else patterns))


def _select_packages(packages: Iterable[PackageUpdate], variable: str) -> tuple[PackageUpdate, ...]:
    pattern = _compile_packages(variable)
    return tuple(package for package in packages if pattern.match(package.name.partition(":")[0]))


def _list_kernel_versions(kernels: Iterable[PackageUpdate]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(package.new for package in kernels if package.state != "held"))


def _read_held_kernels(sections: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(clean(release, 100) for release in sections.get("held_kernels", "").split()))


class ListUpdates(Operation[NodeUpdates]):
    """`gridtui updates`: what the package lists show, however old they are."""

    name = "updates"
    changes = False

    async def inspect(self, node: NodeHandle) -> Outcome[NodeUpdates]:
        report = await Updater(node).list()
        return Outcome(node.name, report.status, report.cause, report.error, report)


class RefreshUpdates(Operation[NodeUpdates]):
    """`gridtui updates --refresh`: downloads the package lists, then lists the updates."""

    name = "updates"
    changes = True
    needs_root = True
    is_interruptible = True

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(MAX_REFRESHES)

    def describe_change(self, plan: Outcome[NodeUpdates]) -> str:
        return "refresh the package lists"

    async def apply(self, node: NodeHandle, plan: Outcome[NodeUpdates]) -> Outcome[NodeUpdates]:
        async with self._slots:
            report = await Updater(node).list(refresh=True)
        status = report.status if report.cause else Status.CHANGED
        return Outcome(node.name, status, report.cause, report.error, report)


class Updater:
    """The package manager of one node. Only `list` turns a failure into a result. The other methods raise GridtuiError."""

    def __init__(self, node: NodeHandle) -> None:
        self._node = node

    async def _run(self, verb: str, *lists: Iterable[str], timeout: float = 400) -> bytes:
        script = f'{_read_script()}\nshift; main "$@"'
        if verb == "start":
            script = f"program={quote(_read_script())}\n{script}"
        arguments = "gridtui-updates", verb, *map(" ".join, lists)
        done = await self._node.run(script, *arguments, root=verb != "list", timeout=timeout)
        return done.stdout

    async def _refresh(self) -> GridtuiError | None:
        """Download the package lists, and return why that has failed. Raises ScriptError if the node is unreachable."""
        try:
            output = (await self._run("refresh", timeout=900)).decode("utf-8", "replace")
        except ScriptError as failure:
            if failure.cause.is_connection:
                raise
            return failure
        return GridtuiError(find_error(output)) if re.search("^(E|Error): ", output, re.M) else None

    async def list(self, *, refresh: bool = False) -> NodeUpdates:
        """If the refresh fails, the old lists are read, and the status is FAILED."""
        try:
            refusal = await self._refresh() if refresh else None
            sections = split_sections(await self._run("list"))
            pending = await asyncio.to_thread(probe.parse_updates, sections)
        except (ScriptError, ProbeError) as failure:
            return NodeUpdates.from_error(self._node.name, failure)
        reboot = clean(sections.get("reboot", "").strip(), 200)
        last = parse_upgrade(sections)
        units = tuple(sections.get("failing", "").split())
        needs_kmod = "kmod" in sections
        held_kernels = _read_held_kernels(sections)
        if needs_kmod:
            held_kernels = _list_kernel_versions(_select_packages(pending.packages, "updates_dnf_kernels"))
        return NodeUpdates(
            self._node.name,
            Status.FAILED if refusal else Status.OK,
            f"cannot refresh the package lists: {refusal.message}" if refusal else "",
            pending,
            reboot,
            last,
            units,
            held_kernels=held_kernels,
            kernel_without_gpu=clean(sections.get("no_gpu", "").strip(), 100),
            needs_kmod=needs_kmod,
            cause=refusal.cause if refusal else None,
        )

    async def plan(self, before: NodeUpdates, *, security: bool, drivers: bool) -> UpgradePlan:
        assert before.pending
        if security and not before.pending.knows_security:
            raise GridtuiError(
                before.error or "no package source marks its security updates; fix: leave out --security",
                cause=before.cause,
            )
        manager = before.pending.system.manager
        kernels = _select_packages(before.packages, "updates_dnf_kernels") if before.needs_kmod else ()
        gpu_packages = _select_packages(before.packages, f"updates_{manager}_drivers") + kernels
        gpu_names = tuple(package.name for package in gpu_packages)
        wanted = [package for package in before.packages if package.security or not security]
        waits_for_reboot = bool(gpu_names) and not drivers
        keep = gpu_names if waits_for_reboot else ()
        simulation = await self._simulate(before, wanted, keep)
        if drivers and kernels and _leaves_out_kmod(before.packages, simulation.install):
            keep = tuple(package.name for package in kernels)
            simulation = await self._simulate(before, wanted, keep)

        is_driver_held = False
        if drivers and gpu_names:
            is_unsafe = simulation.kernels.loses_module(simulation.install, before.needs_kmod)
            wants_driver = has_module_driver(package for package in wanted if package.state != "held")
            is_kept_back = wants_driver and not has_module_driver(simulation.install)
            is_driver_held = is_unsafe or (is_kept_back and bool(simulation.kernels.packages))
            if is_driver_held or simulation.held_kernels:
                # Given the choice, apt prefers the new driver, and then drops the modules for the installed one.
                with_old_driver = await self._simulate(before, wanted, gpu_names)
                if is_unsafe or set(with_old_driver.install) - set(simulation.install):
                    keep = gpu_names
                    simulation = with_old_driver

        install = simulation.install
        held_kernels = simulation.held_kernels
        if kernels and keep:
            held_kernels = _list_kernel_versions(package for package in kernels if package in wanted)

        def explain(package: PackageUpdate) -> PackageUpdate:
            # apt has already said what is kept back, so the rest needs a driver. dnf has not.
            needs_driver = waits_for_reboot and (manager == "apt" or package.name in keep)
            return replace(package, state="kept-back") if package.state == "pending" and not needs_driver else package

        planned = {package.name for package in install}
        left = tuple(explain(package) for package in wanted if package.name not in planned)
        driver_hold = ""
        if is_driver_held:
            driver_hold = simulation.kernels.explain_held_driver(install, before.packages, manager)
        return UpgradePlan(
            before, install, gpu_names, left, held_kernels, waits_for_reboot, driver_hold, simulation.kernels
        )

    async def _simulate(self, before: NodeUpdates, wanted: Iterable[PackageUpdate], keep: Sequence[str]) -> _Simulation:
        """Return what the package manager would install, and the kernels that the node leaves out."""
        assert before.pending
        possible = [package.name for package in wanted if package.state != "held" and package.name not in keep]
        if list_held_metapackages(before.packages):  # the new module would pull in the kernel that is held
            possible = [name for name in possible if not is_module_metapackage(name)]
        sections = split_sections(await self._run("plan", keep, possible))
        kernels = parse_kernels(sections, before.pending.system.manager)
        return _Simulation(parse_plan(sections, before.packages), _read_held_kernels(sections), kernels)

    async def start(self, plan: UpgradePlan, *, drivers: bool, continues: bool) -> None:
        keep = () if drivers else plan.drivers
        wanted = [package.name for package in plan.install if package.old and package.name not in keep]
        await self._run("start", keep, wanted, plan.drivers, ["1"] * continues)

    async def blame(self, before: NodeUpdates) -> None:
        """Record the units that have failed since `before` as part of the last upgrade, so that the next run stops too."""
        await self._run("blame", before.failed_units)

    async def wait(self) -> NodeUpdates:
        """Return once no upgrade runs on the node. Reconnects; raises GridtuiError if the node stays away."""
        script = f'{_read_script()}\nshift; main "$@"'
        attempts = 0
        deadline = 0.0

        def on_lines(_: str, stream: str, lines: Sequence[bytes]) -> None:
            nonlocal attempts
            attempts = 0
            for line in lines:
                if line.startswith(b"step "):
                    self._node.report(clean(line[5:], 200))

        while True:
            done = await self._node.run(
                script, "gridtui-updates", "wait", check=False, timeout=None, limit=4096, on_lines=on_lines
            )
            updates = await self.list() if done.status is not ExecStatus.UNREACHABLE else None
            if (
                updates
                and updates.status is not Status.UNREACHABLE
                and not (updates.last and updates.last.state == "running")
            ):
                return updates
            if not attempts:
                self._node.report("lost the connection; the upgrade goes on")
                deadline = asyncio.get_running_loop().time() + RECONNECT
            if done.layer == "login" or asyncio.get_running_loop().time() > deadline:
                raise GridtuiError(f"outcome unknown: {done.error}", cause=Cause.UNREACHABLE)
            attempts += 1
            await asyncio.sleep(min(attempts, 10))
            self._node.reconnect()


def _leaves_out_kmod(pending: Iterable[PackageUpdate], install: Iterable[PackageUpdate]) -> bool:
    """Whether a prebuilt NVIDIA module has an update that is not planned. A new kernel may need it."""
    planned = {package.name for package in install}
    return any(_KMOD.match(package.name) and package.name not in planned for package in pending)


def parse_upgrade(sections: Mapping[str, str]) -> Upgrade | None:
    started = re.match(r"\d{1,11}", sections.get("started", ""))
    if not started:
        return None
    time = float(started[0])
    if "running" in sections:
        return Upgrade(time, "running", clean(sections["running"].strip(), 200))
    if "status" not in sections:
        return Upgrade(time, "interrupted", "the node went down, or it was killed")
    rows = re.findall(r"^(\S+) (\S+) (\S+)$", sections.get("changes", ""), re.M)
    changes = tuple(PackageChange(*("" if word == "-" else clean(word, 200) for word in row)) for row in rows)
    kept = tuple(clean(line, 300) for line in dict.fromkeys(sections.get("kept", "").splitlines()))
    failing = sections.get("failing", "").split()
    stopped = tuple(clean(unit, 200) for unit in sections.get("stopped", "").split())
    suspects = dict.fromkeys((*sections.get("units", "").split(), *stopped))
    units = tuple(clean(unit, 200) for unit in suspects if unit in failing)
    status = sections["status"].strip()
    if status == "0":
        return Upgrade(time, "ok", "", changes, kept, units, stopped)
    reason = sections.get("failure", "").strip().partition("\n")[0] or f"exit status {status}"
    return Upgrade(time, "failed", f"{clean(reason, 300)}; see {LOG}", changes, kept, units, stopped)


def parse_plan(sections: Mapping[str, str], pending: Sequence[PackageUpdate]) -> tuple[PackageUpdate, ...]:
    """Read a simulation of apt-get or dnf. Raises ProbeError if it fails, or if dnf would remove a package."""
    if "refused" in sections:
        raise ProbeError(f"cannot plan the upgrade: {find_error(sections['refused'])}")
    text = sections.get("plan", "")
    known = {package.name: package for package in pending}
    rows = _INST.findall(text) + [(name, old, "") for name, old in _REMV.findall(text)]
    for title, table in re.findall(r"^(\w[\w ]*):\n((?: .*\n)+)", text, re.M):
        if title.startswith(("Removing", "Downgrading")):
            raise ProbeError(f"cannot upgrade without {title.lower()}: {clean(table.split()[0], 100)}")
        if title.startswith(("Upgrading", "Installing")):
            rows += [(name, known[name].old if name in known else "", new) for name, new in _DNF_ROW.findall(table)]
    return tuple(
        PackageUpdate(name, clean(old, 100), clean(new, 100), name in known and known[name].security)
        for name, old, new in sorted(set(rows))
    )
