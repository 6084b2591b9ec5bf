"""The updates of one node: list them, plan an upgrade, start it, and read its outcome.

updates.sh does the work on the node, and replies in named sections. `upgrades.py` takes many nodes in turn.

NVIDIA's driver needs a kernel module that fits both its own version and the kernel. So drivers change only together
with a reboot, and a new kernel is held back if it would lack that module. `kernels.py` has the rules. A "kmod" is a
prebuilt module in an rpm package. A package is `held` by the administrator, or `kept-back` by the package manager.
Otherwise it is `pending`, or `phased` if Ubuntu has not released it to this node yet. A package's `old` and `new` are
its versions.

A package is "spared" while its upgrade would end somebody's work; see `interruptions.py`. Proxmox gets a "full"
upgrade: apt's dist-upgrade, which may remove packages. dnf removes the old kernels beyond its installonly_limit.

The role `updates` is the Ansible role that sets up automatic updates. Its variables list which packages are kernels
and which are GPU drivers.
"""

from __future__ import annotations

import asyncio
import fnmatch
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import Literal

from .._base.scripts import read_script, read_stripped_script
from ..errors import Cause, GridtuiError, ProbeError
from ..exec import ExecStatus
from ..model import clean, duration
from ..monitor.probes import updates as probe
from ..monitor.probes.updates import NAME, PackageUpdate, PendingUpdates, find_error, split_sections
from ..playbooks.catalogue import shipped
from ..ssh import quote
from .handles import NodeHandle
from .interruptions import Interruptions, parse_interruptions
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
_APT_INSTALL = re.compile(rf"^Inst ({NAME}) (?:\[(\S+)\] )?\((\S+)", re.M | re.A)
"""`Inst NAME [OLD] (NEW ...` in a simulation of apt-get. A new package has no `[OLD]`."""
_APT_REMOVAL = re.compile(rf"^Remv ({NAME}) \[(\S+)\]", re.M | re.A)
"""`Remv NAME [OLD]`."""
_DNF_TABLE = re.compile(r"^(\w[\w ]*):\n((?: .*\n)+)", re.M)
"""A title such as `Upgrading:` in a simulation of dnf, and the indented rows below it."""
_DNF_ROW = re.compile(rf"^ ({NAME})\s+\S+\s+(?:0:)?(\S+)\s+\S+\s+[\d.]+ +\w* *$", re.M | re.A)
"""The name and the new version in a row such as ` app noarch 2-1 baseos 6 k`."""
_KMOD = re.compile(r"kmod-nvidia|nvidia.*-kmod$")
"""The name of a prebuilt NVIDIA module, such as `kmod-nvidia-latest`."""
_DNF_KERNEL_PART = re.compile(r"kernel(-|$)|kmod-|.*-kmod(-|$)")
"""The name of a package that dnf may remove with an old kernel: a part of that kernel, or a module that needs it."""
_KERNEL_IMAGE = re.compile(r"kernel(-64k|-rt|-uek)?(-core)?$|linux-image-(unsigned-)?\d|(proxmox|pve)-kernel-\d.*-pve")
"""The name of a package that puts a kernel into /boot."""
_PROXMOX_RELEASES = ("proxmox-ve", "pve-manager", "proxmox-backup-server", "proxmox-mailgateway")
"""The packages whose version begins with Proxmox's major release."""
_ENTERPRISE_REFUSAL = re.compile(r"enterprise\.proxmox\.com\S* +401")
"""In the output of `apt-get update` on a node without a subscription."""


@dataclass(frozen=True, slots=True)
class PackageChange:
    """A package that an upgrade has changed. `old` is empty if it is new, and `new` if it was removed."""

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
    """What has really changed, as the package database shows it."""
    kept_files: tuple[str, ...] = ()
    """The new versions of edited configuration files, which were put beside them."""
    failed_units: tuple[str, ...] = ()
    """Units that are still down, and that failed with the upgrade, or start at boot and were stopped by it."""
    stopped_units: tuple[str, ...] = ()
    """Services that ran before it, but not afterwards."""
    interruptions: Interruptions = field(default_factory=Interruptions)
    """What it has really restarted, and what still ran old code at its end."""

    def describe(self) -> str:
        if self.state != "ok":
            return f"{self.state}: {self.text}"

        if self.changes:
            noun = "package" if len(self.changes) == 1 else "packages"
            text = f"{len(self.changes)} {noun} changed"
        else:
            text = "no version changed"
        if self.failed_units:
            text += f"; down since: {', '.join(self.failed_units)}"
        return text

    def list_ended(self) -> list[str]:
        """Return a phrase each for the services and the containers that ran before it, but not afterwards."""
        phrases = []
        if self.stopped_units:
            phrases.append(f"no longer running: {', '.join(self.stopped_units)}")
        if self.interruptions.ended_containers:
            phrases.append(self.interruptions.describe_ended_containers())
        return phrases


@dataclass(frozen=True, slots=True)
class NodeUpdates:
    """A node's report of its updates and its last upgrade. `pending` is None if it could not be asked."""

    node: str
    status: Status
    error: str = ""
    pending: PendingUpdates | None = None
    reboot: str = ""
    """Why it needs a reboot, or ""."""
    last: Upgrade | None = None
    failed_units: tuple[str, ...] = ()
    held_kernels: tuple[str, ...] = ()
    """New kernels that are held back, because a plain upgrade would not bring their NVIDIA module."""
    kernel_without_gpu: str = ""
    """The kernel that boots next, if it lacks a GPU's module that the running one has."""
    needs_kmod: bool = False
    """Whether NVIDIA's module comes prebuilt in an rpm package, so that kernels count as GPU drivers."""
    cause: Cause | None = None
    held_at_night: tuple[str, ...] = ()
    """Pending updates that automatic updates leave out, because they would end work or restart a container."""

    @classmethod
    def from_outcome(cls, outcome: Outcome[NodeUpdates]) -> NodeUpdates:
        return outcome.value or cls(outcome.node, outcome.status, outcome.message, cause=outcome.cause)

    @classmethod
    def from_error(cls, node: str, error: GridtuiError) -> NodeUpdates:
        return cls(node, choose_status(error.cause), error.message, cause=error.cause)

    @property
    def is_up_to_date(self) -> bool:
        """Whether there is nothing to install, and no reason to doubt that."""
        if self.pending is None or self._describe_obstacle():
            return False
        return self.pending.count().get("updates") == 0  # the count is missing if a 0 could be wrong

    @property
    def packages(self) -> tuple[PackageUpdate, ...]:
        return self.pending.packages if self.pending else ()

    @property
    def broken(self) -> tuple[str, ...]:
        """The packages that an interrupted upgrade has left unconfigured."""
        if self.pending is None:
            return ()
        return self.pending.system.broken or ()

    @property
    def blamed_units(self) -> tuple[str, ...]:
        """The units that went down with the last upgrade, and are still down."""
        return self.last.failed_units if self.last else ()

    def count(self, state: str) -> int:
        return sum(package.state == state for package in self.packages)

    def format_count(self, metric: str) -> str:
        """Return the number of `updates` or `updates.security`, as `metric` says.

        That is `3`, or `3?` if there may be more, or `?` if it is unknown. It is "" if the node could not be asked.
        """
        if self.pending is None:
            return ""
        count = self.pending.count().get(metric)
        if count is None:
            return "?"
        may_be_more = self.pending.system.has_old_lists or self.pending.warning
        return f"{count:.0f}?" if may_be_more else f"{count:.0f}"

    def format_age(self) -> str:
        """Return the age of the package lists in its largest unit, or `none` if the node has no lists."""
        if self.pending is None:
            return ""
        age = self.pending.system.age
        if age is None:
            return "none"
        number_and_unit = duration(age).split()[:2]  # a second, smaller unit may follow
        return " ".join(number_and_unit)

    def describe(self) -> str:
        """Return what matters most about the node."""
        if damage := self.describe_damage():
            return damage
        return "up to date" if self.is_up_to_date else self._describe_obstacle()

    @property
    def is_unsettled(self) -> bool:
        """Whether an upgrade runs, or has left something to repair."""
        is_upgrading = self.last is not None and self.last.state == "running"
        return is_upgrading or bool(self.broken or self.describe_damage())

    def describe_damage(self) -> str:
        """Return what the last upgrade has left behind, apart from unconfigured packages, or ""."""
        if self.pending is None or self.error or self.broken:
            return ""
        if self.blamed_units:
            return f"down since the last upgrade: {', '.join(self.blamed_units)}"
        if self.pending.system.has_failed_upgrade and self.last and self.last.state == "failed":
            return "the last upgrade has failed"
        return ""

    def _describe_obstacle(self) -> str:
        """Return the most important reason to doubt the list of updates or the state of the node, or ""."""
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
        if self.held_at_night:
            return f"automatic updates hold {', '.join(self.held_at_night)} for running work; see the plan of --apply"
        if not self.pending.knows_security:
            return "no package source marks its security updates"
        if self.pending.proxmox and self.pending.proxmox.names:
            return "Proxmox does not mark its own security updates"
        return ""


@dataclass(frozen=True, slots=True)
class UpgradePlan:
    """What an upgrade of one node will install, and what it leaves out."""

    before: NodeUpdates
    install: tuple[PackageUpdate, ...] = ()
    """The packages that change. `new` is empty for one that is removed."""
    drivers: tuple[str, ...] = ()
    """GPU drivers that have an update. They are in `install` only together with a reboot."""
    left: tuple[PackageUpdate, ...] = ()
    """Updates that are wanted but left out, because they are held, kept back or a driver."""
    held_kernels: tuple[str, ...] = ()
    """New kernels that are left out, because they would boot without their NVIDIA module."""
    waits_for_reboot: bool = False
    """Whether `drivers` are left out only because no reboot was asked for."""
    driver_hold: str = ""
    """Why `drivers` are left out in spite of a reboot, and what to do."""
    kernels: Kernels = field(default_factory=Kernels)
    interruptions: Interruptions = field(default_factory=Interruptions)
    is_full: bool = False
    """Whether it is apt's dist-upgrade."""
    needs_full: tuple[str, ...] = ()
    """Proxmox's own updates, if they are left out because only security updates are wanted."""
    kernel_obstacle: str = ""
    """Why a new kernel cannot be installed safely, and what to do. With dnf, that kernel is left out."""
    waiting: tuple[str, ...] = ()
    """The packages that are left out only because they need the new version of a spared one."""

    @property
    def has_drivers(self) -> bool:
        return any(package.name in self.drivers for package in self.install)

    @property
    def may_bring_module(self) -> bool:
        """Whether this upgrade may help, if the next kernel lacks its GPU's module."""
        return bool(self.before.broken) or self.kernels.may_bring_module(self.install, self.drivers)

    @property
    def is_repair(self) -> bool:
        """Whether the last upgrade was left unfinished, so that this one must finish it."""
        before = self.before
        last = before.last
        if before.broken or (last and last.state == "interrupted"):
            return True
        if last is None or last.state != "failed":
            return False
        # Its user may have repaired the failure by hand, such as a unit that it had disabled.
        is_reported = before.pending is None or before.pending.system.has_failed_upgrade
        return is_reported or bool(before.blamed_units or last.interruptions.stopped_containers)

    @property
    def has_work(self) -> bool:
        return bool(self.install) or self.is_repair

    @property
    def has_only_drivers(self) -> bool:
        """Whether there is nothing to do apart from the GPU drivers. That is also so if there is nothing at all."""
        # A removal only follows from another change.
        return not self.is_repair and all(package.name in self.drivers for package in self.install if package.new)


@dataclass(frozen=True, slots=True)
class _Simulation:
    """What the package manager would install, the kernels that it leaves out, and the node's kernels now."""

    install: tuple[PackageUpdate, ...]
    held_kernels: tuple[str, ...]
    kernels: Kernels
    kept: Sequence[str]
    """The names of the packages that it was told to leave as they are."""
    interruptions: Interruptions
    waiting: tuple[str, ...]
    old_kernels: tuple[PackageUpdate, ...] = ()
    """The packages that dnf removes to make room for a new kernel. They are not in `install`."""
    kernel_obstacle: str = ""


def describe_missing_module(kernel: str) -> str:
    return f"would boot without its GPU: the kernel {kernel} lacks the module"


def describe_held_kernels(kernels: Sequence[str]) -> str:
    if _UNKNOWN_KERNEL in kernels:
        return "automatic updates hold all kernels, because they cannot tell whether the NVIDIA module would come too"
    return f"kernel {', '.join(kernels)} is held: it could boot without its NVIDIA module"


@cache
def _build_library() -> str:
    """Return the shell functions of updates.sh, after those of the other scripts that it uses."""
    reboot = read_script(shipped() / "roles/reboot/files/next_boot.sh", shipped() / "roles/reboot/files/reboot.sh")
    kernels = read_script(shipped() / "roles/updates/files/kernels.sh")
    own = read_script(Path(__file__).with_suffix(".sh"))
    # reboot.sh is a whole program. It becomes a function that runs in a subshell.
    return f"{probe.read_script()}\nask_reboot_script() (\n{reboot}\n)\n{kernels}\n{own}"


def _read_restart_functions() -> str:
    """Return the shell functions of interruptions.sh, and those that it uses. Only plans and upgrades need them."""
    return read_stripped_script(
        shipped() / "roles/reboot/files/judge.sh",
        shipped() / "roles/reboot/files/uses.sh",
        shipped() / "roles/updates/files/restarts.sh",
        shipped() / "roles/updates/files/starts.sh",
        Path(__file__).with_name("interruptions.sh"),
    )


def _build_script() -> str:
    """Return the whole script for a node. Its first argument is only a name for `ps`, and the others go to `main`."""
    return f'{_build_library()}\nshift; main "$@"'


@cache
def _compile_packages(variable: str) -> re.Pattern[str]:
    """Return a pattern for the package names that a variable of the role `updates` lists.

    Sharing these lists lets automatic updates leave out the same packages.
    """
    import yaml

    role_variables = yaml.safe_load((shipped() / "roles/updates/vars/main.yml").read_text("utf-8"))
    patterns = role_variables[variable]
    # The lists for dnf have wildcards, and those for apt have regular expressions.
    if variable.startswith("updates_dnf_"):
        patterns = [fnmatch.translate(pattern) for pattern in patterns]
    return re.compile("|".join(patterns))


def _select_packages(packages: Iterable[PackageUpdate], variable: str) -> tuple[PackageUpdate, ...]:
    """Return the packages that a variable of the role `updates` lists. An architecture, as in `:i386`, is ignored."""
    pattern = _compile_packages(variable)
    return tuple(package for package in packages if pattern.match(package.name.partition(":")[0]))


def _list_kernel_versions(kernels: Iterable[PackageUpdate]) -> tuple[str, ...]:
    """Return each new version of these packages once, apart from the packages that the administrator holds."""
    return tuple(dict.fromkeys(package.new for package in kernels if package.state != "held"))


def _read_held_kernels(sections: Mapping[str, str]) -> tuple[str, ...]:
    """Return each release in the section `held_kernels` once."""
    releases = [clean(release, 100) for release in sections.get("held_kernels", "").split()]
    return tuple(dict.fromkeys(releases))


class ListUpdates(Operation[NodeUpdates]):
    """Lists the updates that the package lists show, however old those are, for `gridtui updates`."""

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
    """The package manager of one node.

    Only `list` turns a failure into a result. The other methods raise GridtuiError.
    """

    def __init__(self, node: NodeHandle) -> None:
        self._node = node

    async def _run(self, verb: str, *word_lists: Iterable[str], timeout: float = 400) -> bytes:
        """Run a verb of updates.sh, and return its output. Each list of words becomes one argument.

        list                                  print the node's updates and its last upgrade
        refresh                               download the package lists
        plan KEEP WANTED                      simulate an upgrade of WANTED that leaves the packages KEEP as they are
        start KEEP WANTED DRIVERS CONTINUES   start it; CONTINUES is 1 if it continues the last upgrade, or else empty
        blame UNITS                           add the failed units, apart from these, to the last upgrade's outcome

        A further argument `full` makes `plan` and `start` use apt's dist-upgrade.
        """
        script = _build_script()
        if verb == "plan":
            script = _read_restart_functions() + script
        if verb == "start":
            # The upgrade must survive the login. So updates.sh writes `$program` to a file, and runs that file.
            program = _read_restart_functions() + _build_library()
            script = f"program={quote(program)}\n{script}"
        arguments = [" ".join(words) for words in word_lists]
        needs_root = verb != "list"
        done = await self._node.run(script, "gridtui-updates", verb, *arguments, root=needs_root, timeout=timeout)
        return done.stdout

    async def _refresh(self) -> GridtuiError | None:
        """Download the package lists. Return the error if that fails, but raise it if the node is unreachable."""
        try:
            reply = await self._run("refresh", timeout=900)
        except ScriptError as failure:
            if failure.cause.is_connection:
                raise
            return failure

        output = reply.decode("utf-8", "replace")
        if _ENTERPRISE_REFUSAL.search(output):
            return GridtuiError(f"Proxmox's enterprise repository answers 401 Unauthorized; {probe.PROXMOX_SOURCE_FIX}")
        if re.search("^(E|Error): ", output, re.M):  # how apt and dnf begin an error
            return GridtuiError(find_error(output))
        return None

    async def list(self, *, refresh: bool = False) -> NodeUpdates:
        """Ask the node for its updates and its last upgrade. With `refresh`, download the package lists first.

        If that download fails, the old lists are read, and the status is FAILED.
        """
        try:
            refresh_error = await self._refresh() if refresh else None
            sections = split_sections(await self._run("list"))
            pending = await asyncio.to_thread(probe.parse_updates, sections)
        except (ScriptError, ProbeError) as failure:
            return NodeUpdates.from_error(self._node.name, failure)

        report = _build_report(self._node.name, sections, pending)
        if refresh_error is None:
            return report
        message = f"cannot refresh the package lists: {refresh_error.message}"
        return replace(report, status=Status.FAILED, error=message, cause=refresh_error.cause)

    async def plan(self, before: NodeUpdates, *, security: bool, drivers: bool) -> UpgradePlan:
        """Simulate an upgrade of the packages that `before` lists, and return its plan.

        With `security`, only security updates are wanted. With `drivers`, GPU drivers may change, because a reboot
        follows.
        """
        assert before.pending
        if security and not before.pending.knows_security:
            message = before.error or "no package source marks its security updates; fix: leave out --security"
            raise GridtuiError(message, cause=before.cause)

        manager = before.pending.system.manager
        proxmox = before.pending.proxmox
        is_full = proxmox is not None and not security
        if is_full:
            _check_full_upgrade(before)
        wanted = list(before.packages)
        needs_full: tuple[str, ...] = ()
        if security and proxmox:
            needs_full = tuple(package.name for package in wanted if package.name in proxmox.names)
        if security:
            wanted = [package for package in wanted if package.security and package.name not in needs_full]
        simulate = partial(self._simulate, before, wanted, is_full=is_full, frozen=needs_full)
        kmod_kernels = _select_kmod_kernels(before)
        gpu_packages = _select_packages(before.packages, f"updates_{manager}_drivers") + kmod_kernels
        gpu_names = tuple(package.name for package in gpu_packages)

        waits_for_reboot = bool(gpu_names) and not drivers
        is_driver_held = False
        if drivers and gpu_names:
            simulation, is_driver_held = await self._simulate_with_drivers(simulate, before, wanted, gpu_names)
        else:
            simulation = await simulate(gpu_names)

        held_kernels = simulation.held_kernels
        # On a node with a kmod, a simulation keeps nothing, or the kernels, or all GPU packages including the kernels.
        # So if it has kept anything, the new kernels are held.
        if kmod_kernels and simulation.kept:
            held_kernels = _list_kernel_versions(package for package in kmod_kernels if package in wanted)
        driver_hold = ""
        if is_driver_held:
            driver_hold = simulation.kernels.explain_held_driver(simulation.install, before.packages, manager)

        return UpgradePlan(
            before=before,
            install=simulation.install + simulation.old_kernels,
            drivers=gpu_names,
            left=_list_left_out(wanted, simulation, manager, waits_for_reboot),
            held_kernels=held_kernels,
            waits_for_reboot=waits_for_reboot,
            driver_hold=driver_hold,
            kernels=simulation.kernels,
            interruptions=simulation.interruptions,
            is_full=is_full,
            needs_full=needs_full,
            kernel_obstacle=simulation.kernel_obstacle,
            waiting=simulation.waiting,
        )

    async def _simulate_with_drivers(
        self,
        simulate: Callable[[Sequence[str]], Awaitable[_Simulation]],
        before: NodeUpdates,
        wanted: Sequence[PackageUpdate],
        gpu_names: Sequence[str],
    ) -> tuple[_Simulation, bool]:
        """Simulate an upgrade that includes the GPU's packages, unless the next kernel would then lack its module.

        Return the simulation to use, and whether the driver must be held back. `gpu_names` are the names of the GPU's
        packages that have an update. `simulate` takes the names of the packages to leave as they are.
        """
        simulation = await simulate(())
        kmod_kernels = _select_kmod_kernels(before)
        if kmod_kernels and _leaves_out_kmod(before.packages, simulation.install):
            # A new kernel may need the kmod that is left out, so leave out the kernels too.
            kernel_names = tuple(package.name for package in kmod_kernels)
            simulation = await simulate(kernel_names)

        # The driver is held if the next kernel would have no module for it, or if apt itself keeps it back.
        loses_module = simulation.kernels.loses_module(simulation.install, before.needs_kmod)
        has_prebuilt_modules = bool(simulation.kernels.packages)
        # `has_module_driver` looks for the driver that Ubuntu's prebuilt modules depend on.
        wants_driver = has_module_driver(package for package in wanted if package.state != "held")
        is_kept_back = has_prebuilt_modules and wants_driver and not has_module_driver(simulation.install)
        is_driver_held = loses_module or is_kept_back

        if is_driver_held or simulation.held_kernels:
            # If apt may install the new driver, it prefers that, and drops the modules for the installed one.
            # So simulate again with the old driver. Use that plan if the first is unsafe, or if it installs more.
            with_old_driver = await simulate(gpu_names)
            further_packages = set(with_old_driver.install) - set(simulation.install)
            if loses_module or further_packages:
                simulation = with_old_driver
        return simulation, is_driver_held

    async def _simulate(
        self,
        before: NodeUpdates,
        wanted: Iterable[PackageUpdate],
        keep: Sequence[str],
        *,
        is_full: bool,
        frozen: Sequence[str],
    ) -> _Simulation:
        """Simulate an upgrade of the `wanted` packages that leaves the GPU's packages in `keep` as they are.

        The `frozen` packages stay too. So do dnf's kernels, if a new one cannot be installed safely.
        """
        assert before.pending
        possible = [package.name for package in wanted if package.state != "held" and package.name not in keep]
        # A metapackage installs the newest kernel, or the newest NVIDIA module. That module pulls in the newest kernel.
        # So while the administrator holds a kernel's metapackage, leave out the metapackages of the module too.
        is_kernel_held = bool(list_held_metapackages(before.packages))
        if is_kernel_held:
            possible = [name for name in possible if not is_module_metapackage(name)]
        mode = [["full"]] if is_full else []
        sections = split_sections(await self._run("plan", [*keep, *frozen], possible, *mode))
        simulation = _read_simulation(sections, before, keep)
        if before.pending.system.manager == "apt" or not simulation.kernel_obstacle:
            return simulation

        kernel_names = [package.name for package in before.packages if _DNF_KERNEL_PART.match(package.name)]
        others = [name for name in possible if name not in kernel_names]
        sections = split_sections(await self._run("plan", [*keep, *kernel_names], others))
        return replace(_read_simulation(sections, before, keep), kernel_obstacle=simulation.kernel_obstacle)

    async def start(self, plan: UpgradePlan, *, drivers: bool, continues: bool) -> None:
        """Start the planned upgrade, with or without its GPU `drivers`, and return while it runs.

        If it `continues` the last upgrade, its outcome includes what that one has changed.
        """
        keep = () if drivers else plan.drivers
        # Name only the packages that are installed already. The new ones come as their dependencies.
        installed = [package for package in plan.install if package.old and package.name not in keep]
        # A full upgrade must be told what it may remove.
        wanted = [package.name for package in installed if package.new or plan.is_full]
        continuation = ["1"] if continues else []
        mode = [["full"]] if plan.is_full else []
        await self._run("start", [*keep, *plan.needs_full], wanted, plan.drivers, continuation, *mode)

    async def blame(self, before: NodeUpdates) -> None:
        """Record on the node that the units which have failed since the report `before` are the last upgrade's fault.

        While they are down, the next run does not upgrade further nodes either.
        """
        await self._run("blame", before.failed_units)

    async def wait(self) -> NodeUpdates:
        """Report each step of the running upgrade, and return the node's updates once it has ended.

        This reconnects if the connection is lost, and raises GridtuiError if the node stays away.
        """
        script = _build_script()
        loop = asyncio.get_running_loop()
        failed_attempts = 0
        deadline = 0.0  # set anew at the first failure in a row

        def on_lines(_: str, stream: str, lines: Sequence[bytes]) -> None:
            nonlocal failed_attempts
            failed_attempts = 0  # any output shows that the node is back
            for line in lines:
                if line.startswith(b"step "):
                    self._node.report(clean(line.removeprefix(b"step "), 200))

        while True:
            # The verb `wait` prints `step TEXT` for each step, and returns when the upgrade has ended.
            done = await self._node.run(
                script, "gridtui-updates", "wait", check=False, timeout=None, limit=4096, on_lines=on_lines
            )
            if done.status is not ExecStatus.UNREACHABLE:
                report = await self.list()
                is_running = report.last is not None and report.last.state == "running"
                if report.status is not Status.UNREACHABLE and not is_running:
                    return report

            # The node is unreachable, or `wait` has ended although the upgrade still runs. Try again after a pause.
            if not failed_attempts:
                self._node.report("lost the connection; the upgrade goes on")
                deadline = loop.time() + RECONNECT
            is_login_rejected = done.layer == "login"  # `layer` is the stage of the connection that has failed
            if is_login_rejected or loop.time() > deadline:
                raise GridtuiError(f"outcome unknown: {done.error}", cause=Cause.UNREACHABLE)

            failed_attempts += 1
            await asyncio.sleep(min(failed_attempts, 10))
            self._node.reconnect()


def _build_report(node: str, sections: Mapping[str, str], pending: PendingUpdates) -> NodeUpdates:
    """Return a node's report from its reply to `list`, whose `pending` updates are already parsed.

    The section `kmod` is present if the NVIDIA module is a kmod; all new kernels are then held. `failing` lists the
    units that are down, `reboot` says why the node needs one, and `no_gpu` names a next kernel that lacks the module.
    """
    needs_kmod = "kmod" in sections
    if needs_kmod:
        held_kernels = _list_kernel_versions(_select_packages(pending.packages, "updates_dnf_kernels"))
    else:
        held_kernels = _read_held_kernels(sections)
    held_at_night = sections.get("held_at_night", "").split()
    return NodeUpdates(
        node,
        Status.OK,
        pending=pending,
        reboot=clean(sections.get("reboot", "").strip(), 200),
        last=parse_upgrade(sections),
        failed_units=tuple(sections.get("failing", "").split()),
        held_kernels=held_kernels,
        kernel_without_gpu=clean(sections.get("no_gpu", "").strip(), 100),
        needs_kmod=needs_kmod,
        held_at_night=tuple(package.name for package in pending.packages if package.name in held_at_night),
    )


def _check_full_upgrade(before: NodeUpdates) -> None:
    """Raise GridtuiError if a full upgrade would break this Proxmox node."""
    assert before.pending
    assert before.pending.proxmox
    if not before.pending.proxmox.has_source:
        # Debian's packages alone are half an upgrade.
        reason = before.error or before.pending.warning
        raise GridtuiError(f"cannot upgrade Proxmox: {reason}", cause=before.cause)

    for package in before.packages:
        old_release = package.old.partition(".")[0]
        new_release = package.new.partition(".")[0]
        if package.name in _PROXMOX_RELEASES and package.state != "held" and old_release != new_release:
            fix = f'follow Proxmox\'s guide "Upgrade from {old_release} to {new_release}" on the node'
            raise GridtuiError(f"cannot upgrade {package.name} to another major release; fix: {fix}")


def _read_simulation(sections: Mapping[str, str], before: NodeUpdates, keep: Sequence[str]) -> _Simulation:
    """Parse a node's reply to `plan`. Raises ProbeError like `parse_plan`."""
    assert before.pending
    manager = before.pending.system.manager
    kernels = parse_kernels(sections, manager)
    changes = parse_plan(sections, before.packages)
    old_kernels = tuple(package for package in changes if manager == "dnf" and not package.new)
    install = tuple(package for package in changes if package not in old_kernels)
    return _Simulation(
        install=install,
        held_kernels=_read_held_kernels(sections),
        kernels=kernels,
        kept=keep,
        interruptions=parse_interruptions(sections.get("interruptions", "")),
        waiting=tuple(clean(name, 200) for name in sections.get("waiting", "").split()),
        old_kernels=old_kernels,
        kernel_obstacle=_find_needed_kernel(old_kernels, kernels) or _find_lack_of_room(changes, sections, manager),
    )


def _find_needed_kernel(old_kernels: Iterable[PackageUpdate], kernels: Kernels) -> str:
    """Explain why dnf must not remove these packages, or return "".

    dnf knows nothing about the boot loader's choice. It knows the running kernel only by its file in /boot.
    """
    for package in old_kernels:
        # The release 5.14.0-427.el9.x86_64 has the package's version, and then the architecture.
        for release in (kernels.running, *kernels.pinned):
            if release == package.old or release.startswith(f"{package.old}."):
                role = "runs" if release == kernels.running else "is set to boot"
                return f"dnf would remove {release}, which {role}; fix: raise installonly_limit in /etc/dnf/dnf.conf"
    return ""


def _find_lack_of_room(changes: Iterable[PackageUpdate], sections: Mapping[str, str], manager: str) -> str:
    """Say that /boot is too full for the new kernel among these changes, or return "".

    The section `boot_space` has the free KiB, and those of the running kernel, which the new one will need too.
    """
    sizes = re.fullmatch(r"(\d{1,15})\n(\d{1,15})\n", sections.get("boot_space", ""))
    images = [package for package in changes if _KERNEL_IMAGE.match(package.name)]
    # apt's packages have the release in their name, so an upgrade of one replaces its files.
    adds_kernel = any(package.new and (manager == "dnf" or not package.old) for package in images)
    removes_kernel = any(not package.new for package in images)
    if not sizes or not adds_kernel or removes_kernel:
        return ""

    free, needed = (int(size) for size in sizes.groups())
    if free >= needed:
        return ""
    fix = "dnf remove --oldinstallonly" if manager == "dnf" else "apt autoremove"
    return f"/boot has {free // 1024} MiB free, and a kernel takes {needed // 1024} MiB; fix: {fix}"


def _select_kmod_kernels(report: NodeUpdates) -> tuple[PackageUpdate, ...]:
    """Return the updates of kernels if the node's NVIDIA module is a kmod. They then count as GPU drivers."""
    if not report.needs_kmod:
        return ()
    return _select_packages(report.packages, "updates_dnf_kernels")


def _list_left_out(
    wanted: Iterable[PackageUpdate], simulation: _Simulation, manager: str, waits_for_reboot: bool
) -> tuple[PackageUpdate, ...]:
    """Return the wanted updates that the simulation does not install.

    One that only waits for a GPU driver keeps the state `pending`. A spared one becomes `held`, and the other pending
    ones `kept-back`.
    `manager` is `apt` or `dnf`. `waits_for_reboot` says that the drivers are left out because no reboot was asked for.
    """
    planned_names = {package.name for package in simulation.install}
    spared_names = {package.name for package in simulation.interruptions.spared}
    left_out = []
    for package in wanted:
        if package.name in planned_names:
            continue
        # apt's list already has the state `kept-back`, so what is pending waits for a driver or a spared package.
        # dnf's list does not, so there only the packages that we have told it to keep are known to wait.
        may_need_driver = manager == "apt" and package.name not in simulation.waiting
        needs_driver = waits_for_reboot and (may_need_driver or package.name in simulation.kept)
        if package.name in spared_names:
            left_out.append(replace(package, state="held"))
        elif package.state == "pending" and not needs_driver:
            left_out.append(replace(package, state="kept-back"))
        else:
            left_out.append(package)
    return tuple(left_out)


def _leaves_out_kmod(pending: Iterable[PackageUpdate], install: Iterable[PackageUpdate]) -> bool:
    """Whether a prebuilt NVIDIA module has an update that is not planned. A new kernel may need it."""
    planned = {package.name for package in install}
    return any(_KMOD.match(package.name) and package.name not in planned for package in pending)


def parse_upgrade(sections: Mapping[str, str]) -> Upgrade | None:
    """Read the last upgrade from a node's reply to `list`. Return None if gridtui has never started one there.

    These sections describe it:
    started   its start, in seconds since the epoch
    running   its current step, only while it runs
    status    its exit status, only if it has reached its end
    failure   why it has failed
    changes   the packages that have changed
    kept      the new versions of edited configuration files
    units     the units that have failed during it
    stopped   the services that ran before it, but not afterwards
    failing   the units that are down now
    `restarts` and `interruptions` have the lines that `parse_interruptions` reads.
    """
    started = re.match(r"\d{1,11}", sections.get("started", ""))
    if not started:
        return None
    time = float(started[0])
    if "running" in sections:
        return Upgrade(time, "running", clean(sections["running"].strip(), 200))
    if "status" not in sections:
        return Upgrade(time, "interrupted", "the node went down, or it was killed")

    kept_files = dict.fromkeys(sections.get("kept", "").splitlines())
    stopped_units = [clean(unit, 200) for unit in sections.get("stopped", "").split()]
    went_down = dict.fromkeys(sections.get("units", "").split() + stopped_units)
    down_now = sections.get("failing", "").split()
    upgrade = Upgrade(
        time,
        "ok",
        changes=_parse_changes(sections.get("changes", "")),
        kept_files=tuple(clean(path, 300) for path in kept_files),
        failed_units=tuple(clean(unit, 200) for unit in went_down if unit in down_now),
        stopped_units=tuple(stopped_units),
        interruptions=parse_interruptions(sections.get("restarts", "") + sections.get("interruptions", "")),
    )

    status = sections["status"].strip()
    if status == "0":
        return upgrade
    first_line, _, _ = sections.get("failure", "").strip().partition("\n")
    reason = first_line or f"exit status {status}"
    return replace(upgrade, state="failed", text=f"{clean(reason, 300)}; see {LOG}")


def _parse_changes(text: str) -> tuple[PackageChange, ...]:
    """Parse lines of the form `NAME OLD NEW`, in which `-` stands for a missing version."""

    def read_word(word: str) -> str:
        return "" if word == "-" else clean(word, 200)

    changes = []
    for name, old, new in re.findall(r"^(\S+) (\S+) (\S+)$", text, re.M):
        changes.append(PackageChange(read_word(name), read_word(old), read_word(new)))
    return tuple(changes)


def parse_plan(sections: Mapping[str, str], pending: Sequence[PackageUpdate]) -> tuple[PackageUpdate, ...]:
    """Return the packages that a simulation of apt-get or dnf changes, sorted by name.

    Raises ProbeError if the simulation has failed, or if dnf would downgrade a package, or remove one that does not
    belong to an old kernel.
    """
    if "refused" in sections:
        raise ProbeError(f"cannot plan the upgrade: {find_error(sections['refused'])}")
    text = sections.get("plan", "")
    known = {package.name: package for package in pending}

    packages = []
    for name, old, new in sorted(_parse_apt_plan(text) | _parse_dnf_plan(text, known)):
        is_security = bool(new) and name in known and known[name].security
        packages.append(PackageUpdate(name, clean(old, 100), clean(new, 100), is_security))
    return tuple(packages)


def _parse_apt_plan(text: str) -> set[tuple[str, str, str]]:
    """Return the name, the old version and the new version of each package in a simulation of apt-get."""
    changes = set(_APT_INSTALL.findall(text))
    for name, old in _APT_REMOVAL.findall(text):
        changes.add((name, old, ""))
    return changes


def _parse_dnf_plan(text: str, known: Mapping[str, PackageUpdate]) -> set[tuple[str, str, str]]:
    """Return the name, the old version and the new version of each package in a simulation of dnf.

    dnf does not print the old versions, so they come from the `known` updates. Raises ProbeError like `parse_plan`.
    """
    changes = set()
    for title, table in _DNF_TABLE.findall(text):
        if title.startswith(("Upgrading", "Installing")):
            for name, new in _DNF_ROW.findall(table):
                old = known[name].old if name in known else ""
                changes.add((name, old, new))

    installed_names = {name for name, _, _ in changes}
    for title, table in _DNF_TABLE.findall(text):
        if not title.startswith(("Removing", "Downgrading")):
            continue
        rows = _DNF_ROW.findall(table) or [(table.split()[0], "")]
        for name, old in rows:
            # installonly_limit removes an old version of a package that dnf installs, and the modules that need it.
            makes_room = name in installed_names or _DNF_KERNEL_PART.match(name)
            if not (title.startswith("Removing") and old and makes_room):
                raise ProbeError(f"cannot upgrade without {title.lower()}: {clean(name, 100)}")
            changes.add((name, old, ""))
    return changes
