"""Read and change the systemd units and containers of monitored nodes, and work out how to undo a change.

A `Service` is a unit or a container. A container's name begins with the prefix CONTAINER, and only a container has an
`engine`: docker or podman. The field `boot` says whether a unit starts at boot, as in `enabled`, `disabled` or
`static`. A list of containers `is_partial` if root may see more of them. A verb is an action such as `restart`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

from ..errors import Cause, GridtuiError, ProbeError, UsageError
from ..exec import containers
from ..exec.model import ExecResult, Task
from ..exec.scripts import SudoSession, explain_failure, is_sudo_failure
from ..exec.sudo import Ask
from ..model import clean
from ..monitor import queries
from ..monitor.probes import Containers, container_usage, services
from ..monitor.probes.services import CONTAINER, MISSING, VERBS, Service, unit_name
from ..nodes.access import NodeAccess
from ..ssh import Connection, portable, quote
from . import docker_units
from .executor import OperationExecutor
from .handles import NodeHandle
from .operation import Operation
from .outcome import Outcome, Status, choose_status

READ_TIMEOUT = 30.0
CHANGE_TIMEOUT = 200.0
"""Seconds. By default, systemd allows a unit 90 to stop and 90 to start."""
INVERSE = {"start": "stop", "restart": "stop", "stop": "start", "enable": "disable", "disable": "enable"}


@dataclass(frozen=True, slots=True)
class ServiceResult:
    """The result of a change on one node.

    `before` and `after` are the states directly before and after the change, or None if they could not be read.
    """

    before: Service | None = None
    after: Service | None = None
    error: str = ""
    is_needless: bool = field(default=False, kw_only=True, repr=False)
    """Private: whether a restart was left out because somebody else has repaired the unit. `error` says that too."""

    @classmethod
    def from_outcome(cls, outcome: Outcome[ServiceResult]) -> ServiceResult:
        return replace(outcome.value or cls(), error=outcome.message)


@dataclass(frozen=True, slots=True)
class ServiceChange:
    """One verb applied to one unit. `results` fills as the nodes finish."""

    verb: str
    nodes: frozenset[str]
    results: dict[str, ServiceResult] = field(default_factory=dict)
    started: float = field(default_factory=time.time, compare=False)
    """In seconds since the epoch."""

    def revertible(self) -> dict[str, Service]:
        """Return the nodes on which the inverse verb restores the earlier state, each with its changed unit."""
        units = {}
        for node, result in self.results.items():
            if result.before and result.after and _can_revert(self.verb, result.before, result.after):
                units[node] = result.after
        return units


def _can_revert(verb: str, before: Service, after: Service) -> bool:
    """Return whether `verb` has changed the unit, in a way that its inverse undoes."""
    if verb in ("enable", "disable"):
        return {before.boot, after.boot} == {"enabled", "disabled"}
    if verb == "stop":
        return before.running and after.state in ("inactive", "failed")
    # That leaves `start` and `restart`, and verbs such as `reload`, which have no inverse.
    return verb in INVERSE and after.running and not before.running


def _build_command(*arguments: str) -> str:
    """Return the command that runs the services' script with these arguments."""
    return f"exec {portable(services.SCRIPT, *arguments)}"


class Services:
    """Reads and changes the units and containers of a started fleet.

    Reading needs no privileges, and raises SshError or ProbeError.
    """

    def __init__(
        self, access: NodeAccess, connect: Callable[[str], Awaitable[Connection]], executor: OperationExecutor
    ) -> None:
        self._access = access
        self._connect = connect
        self._executor = executor
        self._changes: dict[str, list[ServiceChange]] = {}
        self.hidden: set[str] = set()
        """The nodes whose last list lacked root's containers."""
        self._needs_password: set[str] = set()
        """The nodes on which `sudo -n` has failed. It is not repeated there, because nodes log each refusal."""
        self._sudo: SudoSession | None = None

    async def units(self, node: str) -> tuple[Service, ...]:
        """List a node's services, sockets, timers and paths, and its failed units of any type."""
        return await asyncio.to_thread(services.parse_list, await self._read(node, "list"))

    async def list_with_containers(self, node: str) -> tuple[tuple[Service, ...], str]:
        """Return a node's containers with their CPU and memory, its units, and why some of them cannot be listed."""
        listed = await self._list_containers(node)
        node_containers = tuple((await self._measure(node, listed)).values())
        # `faults` are the `errors` without "permission denied". For a partial list, `self.hidden` already reports that.
        errors = list(listed.faults if listed.is_partial else listed.errors)
        units: tuple[Service, ...] = ()
        try:
            units = await self.units(node)
        except ProbeError as error:
            if not node_containers:
                raise
            errors.append(error.message)
        return node_containers + units, "; ".join(errors)

    async def _measure(self, node: str, listed: Containers) -> dict[str, Service]:
        """Return the containers as services, by name, with their CPU and memory. This takes a second if any runs."""
        command = container_usage.build_usage_command(listed.found)
        usages = {}
        if command:
            connection = await self._connect(node)
            # Reading cgroups can hang on a node that is short of memory. Its containers are still worth showing.
            with suppress(GridtuiError):
                done = await connection.run(command, timeout=container_usage.TIMEOUT, limit=services.LIMIT)
                usages = container_usage.parse_usage(done.stdout)
        return containers.describe_containers(listed, usages)

    async def show(self, node: str, unit: str, *, measure: bool = False) -> Service:
        """Return the details of one unit or container. Raises UsageError for an invalid name.

        With `measure`, a container has its CPU and memory, which takes a second longer. A unit whose stop ends Docker
        is a `DockerUnit`, which has the running containers.
        """
        if unit_name(unit).startswith(CONTAINER):
            return await self._show_container(node, unit, measure)
        service = services.parse_show(await self._read(node, "show", unit_name(unit)))
        if not docker_units.ends_docker(service):
            return service
        listed = await self._list_containers(node)
        return await docker_units.add_containers(service, listed, await self._connect(node))

    async def _show_container(self, node: str, name: str, measure: bool) -> Service:
        listed = await self._list_containers(node)
        container = containers.describe_containers(listed).get(name)
        if container and container.pid and measure:
            return (await self._measure(node, listed))[name]
        if container:
            return await docker_units.add_links(container, await self._connect(node))
        if listed.errors or listed.is_partial:
            raise ProbeError("; ".join(listed.errors) or "only root can list all containers")
        return Service(name, MISSING)

    async def _list_containers(self, node: str) -> Containers:
        """List a node's containers, with those of root if sudo allows that, and update `hidden`.

        This never asks for the sudo password, but uses it while the dashboard remembers it.
        """
        access = self._access
        may_sudo = access.settings.posture.sudo  # the setting that lets gridtui try sudo for reading
        connection = await self._connect(node)
        try_without_password = may_sudo and node not in self._needs_password
        listed = await queries.list_containers(connection, try_without_password)

        # `ask_sudo` is the prompt for the sudo password. It `is_known` while the prompt remembers the answer.
        may_use_password = may_sudo and access.ask_sudo and access.ask_sudo.is_known
        if not may_use_password:
            self._sudo = None  # do not keep a password that the dashboard has forgotten
        elif listed.is_partial:
            # Root's containers are still missing, so ask for them with the password.
            self._sudo = self._sudo or SudoSession(access.ask_sudo)  # it remembers which nodes refuse the password
            self._needs_password.add(node)  # also if the password helps, and the node is then not `hidden`
            run_script = partial(access.create_runner(self._sudo).run, access.nodes[node])
            listed = await containers.add_root_containers(listed, run_script)

        if listed.is_partial:
            self.hidden.add(node)
        else:
            self.hidden.discard(node)
        self._needs_password |= self.hidden  # do not try `sudo -n` again where containers are still missing
        return listed

    async def _read(self, node: str, *arguments: str) -> bytes:
        connection = await self._connect(node)
        done = await connection.run(_build_command(*arguments), timeout=READ_TIMEOUT, limit=services.LIMIT)
        return done.stdout

    def changes(self, unit: str) -> Sequence[ServiceChange]:
        """The changes that this process has made to a unit, oldest first."""
        return self._changes.get(unit_name(unit), ())

    async def change(
        self,
        verb: str,
        unit: str,
        targets: Mapping[str, Service],
        *,
        ask: Ask | None = None,
        on_result: Callable[[str, ServiceResult], object] = lambda node, result: None,
    ) -> ServiceChange:
        """Run `systemctl VERB` on all targets at once, with sudo unless the login is root. Raises UsageError.

        `targets` maps nodes to their result of `show`, which resolves aliases: `sshd` is `ssh.service` on Debian.
        For a container, the verb goes to docker or podman. `ask` prompts for the sudo password, and `on_result` gets
        each node's name and result as it finishes. The change is remembered for `changes`.
        """
        operation: Operation[ServiceResult]
        if unit_name(unit).startswith(CONTAINER):
            operation = ChangeContainer(verb, targets, read_back=lambda node: self.show(node, unit))
        else:
            operation = ChangeUnit(verb, targets, read_again=lambda node: self.show(node, unit))
        change = ServiceChange(verb, frozenset(targets))
        names = [node for node in targets if node in self._access.nodes]

        def report(node: str, result: ServiceResult) -> None:
            change.results[node] = result
            on_result(node, result)

        async def begin(plans: object) -> bool:
            """Remember the change, and report the nodes that have left the inventory.

            The executor calls this hook just before it changes the nodes. So a change that it refuses, as in read-only
            mode, is not remembered.
            """
            self._changes.setdefault(unit_name(unit), []).append(change)
            for node in targets.keys() - set(names):
                report(node, ServiceResult(error="no longer in the inventory"))
            return True  # go on

        await self._executor.run(
            operation,
            names,
            confirm=begin,
            on_result=lambda outcome: report(outcome.node, ServiceResult.from_outcome(outcome)),
            ask=ask,
        )
        return change


class ChangeUnit(Operation[ServiceResult]):
    """Runs `systemctl VERB` for one unit. Raises UsageError for an unknown verb.

    `targets` has the unit as each node has just shown it. `read_again` shows it anew: Docker is not stopped if that
    would end a container that `targets` does not have, and a unit that was down is not restarted if it runs again.
    """

    name = "service"
    changes = True

    def __init__(
        self, verb: str, targets: Mapping[str, Service], read_again: Callable[[str], Awaitable[Service]] | None = None
    ) -> None:
        _require_verb(verb, VERBS)
        self.needs_root = any(service.needs_sudo for service in targets.values())
        self._verb = verb
        self._targets = targets
        self._read_again = read_again

    def describe_change(self, plan: Outcome[ServiceResult]) -> str:
        unit = self._targets[plan.node]
        return _add_sudo(f"systemctl {self._verb} {unit.name}", unit)

    async def apply(self, node: NodeHandle, plan: Outcome[ServiceResult]) -> Outcome[ServiceResult]:
        """Run the verb on one node. The script prints the unit's state before and after it."""
        unit = self._targets[node.name]
        latest = unit
        if self._read_again and _is_repair(self._verb, unit):
            latest = await self._read_again(node.name)
            if latest.running:
                return _refuse(node, "it runs again", is_needless=True)
        if self._read_again and isinstance(unit, docker_units.DockerUnit) and self._verb in ("stop", "restart"):
            latest = await self._read_again(node.name)
            surprise = docker_units.describe_new_work(unit, latest)
            if surprise:
                return _refuse(node, f"{surprise}; try again")

        command = _build_command(self._verb, unit_name(unit.name))
        done = await node.execute(Task(command, sudo=unit.needs_sudo, timeout=CHANGE_TIMEOUT))
        try:
            before, after, error = services.parse_change(done.stdout)
        except ProbeError as problem:
            error = done.error or str(problem)
            may_still_run = done.left
            has_started = b"\n@\n" in done.stdout  # the script prints the line `@` just before the change
            if may_still_run or has_started:
                error = f"result unknown: {error}"
            return _build_outcome(done, ServiceResult(), error)

        error = error or _explain_surprise(self._verb, after) or await self._find_missing_containers(node, latest)
        # These two fields depend on who reads the unit. The script ran as root, so keep the values for our own login.
        after = replace(after, needs_sudo=unit.needs_sudo, affects_access=unit.affects_access)
        return _build_outcome(done, ServiceResult(before, after), error)

    async def _find_missing_containers(self, node: NodeHandle, before: Service) -> str:
        """Return an error if this is a restart of Docker that has not brought its containers back, or else ""."""
        if self._verb != "restart" or not self._read_again or not isinstance(before, docker_units.DockerUnit):
            return ""
        try:
            return docker_units.describe_missing_containers(before, await self._read_again(node.name))
        except GridtuiError as error:
            return f"result unknown: cannot list the containers: {error.message}"


class ChangeContainer(Operation[ServiceResult]):
    """Runs `docker VERB` or `podman VERB`, like `ChangeUnit`. `read_back` shows the container on a node."""

    name = "service"
    changes = True

    def __init__(
        self, verb: str, targets: Mapping[str, Service], read_back: Callable[[str], Awaitable[Service]]
    ) -> None:
        _require_verb(verb, containers.VERBS)
        self.needs_root = any(service.needs_sudo for service in targets.values())
        self._verb = verb
        self._targets = targets
        self._read_back = read_back

    def describe_change(self, plan: Outcome[ServiceResult]) -> str:
        container = self._targets[plan.node]
        return _add_sudo(self._format_command(container), container)

    def _format_command(self, container: Service) -> str:
        return quote(container.engine, self._verb, "--", container.name.removeprefix(CONTAINER))

    async def apply(self, node: NodeHandle, plan: Outcome[ServiceResult]) -> Outcome[ServiceResult]:
        """Run the verb on one node, and then read the container's new state."""
        before = self._targets[node.name]
        if self._verb in ("stop", "restart") and before.boot != "transient":
            now = await self._read_back(node.name)
            if now.boot == "transient":
                return _refuse(node, "another container, which was started with --rm, now has this name; try again")
            if _is_repair(self._verb, before) and now.running:
                return _refuse(node, "it runs again", is_needless=True)

        # /snap/bin is for a docker that was installed as a snap. A broken container exits soon after its start, so
        # `sleep` gives it time for that before we read its state.
        script = f"PATH=$PATH:/snap/bin; cd /; {self._format_command(before)} && sleep 1"
        command = f"exec {portable(script)}"  # `portable` makes the script work in any login shell
        done = await node.execute(Task(command, sudo=before.needs_sudo, timeout=CHANGE_TIMEOUT))
        error = "" if done.ok else explain_failure(done)
        has_exit_status = done.exit is not None  # it has none if it did not start, or if its end was not seen
        if not has_exit_status or is_sudo_failure(done):
            return _build_outcome(done, ServiceResult(before), error)
        try:
            after = await self._read_back(node.name)
        except GridtuiError:
            return _build_outcome(done, ServiceResult(before), error or "result unknown: cannot list it")
        return _build_outcome(done, ServiceResult(before, after), error or _explain_surprise(self._verb, after))


def _require_verb(verb: str, verbs: Sequence[str]) -> None:
    if verb not in verbs:
        raise UsageError(f"unknown service action `{clean(verb, 40)}`", hint=f"use one of {', '.join(verbs)}")


def _add_sudo(command: str, service: Service) -> str:
    return f"sudo {command}" if service.needs_sudo else command


def _is_repair(verb: str, service: Service) -> bool:
    """Whether this is a restart of something that is down, and so interrupts nothing as far as the user knows."""
    return verb == "restart" and service.state in ("failed", "inactive")


def _refuse(node: NodeHandle, surprise: str, *, is_needless: bool = False) -> Outcome[ServiceResult]:
    """Return the outcome of a change that was not made, because it would do more than the user has confirmed."""
    error = f"nothing was changed: {surprise}"
    return Outcome(node.name, Status.FAILED, Cause.IN_USE, error, ServiceResult(is_needless=is_needless))


def _build_outcome(done: ExecResult, states: ServiceResult, error: str) -> Outcome[ServiceResult]:
    """Return the outcome of a change. It has worked if `error` is empty."""
    if not error:
        return Outcome(done.node, Status.CHANGED, value=states)
    cause = done.cause or Cause.FAILED
    return Outcome(done.node, choose_status(cause), cause, error, states)


def _explain_surprise(verb: str, after: Service) -> str:
    """Return an error if the state after a change is not what `verb` should have caused, or "".

    systemctl also reports success for a service that crashes at once, and for a unit that cannot be enabled.
    """
    is_container = bool(after.engine)
    has_crashed = after.state == "failed" or after.detail.startswith("auto-restart")
    if verb in ("start", "restart") and after.has_unmet_condition:
        return "systemd has skipped the start: a condition of the unit is not met; `systemctl status` names it"
    if verb in ("start", "restart", "reload") and has_crashed:
        noun = "container" if is_container else "unit"
        return f"the {noun} exited after the {verb} ({after.detail})"
    if verb in ("start", "restart") and is_container and not after.running:
        return f"the container exited after the {verb}"
    if verb == "stop" and after.running:
        return "the unit was started again"
    # Expect `enabled` or `disabled`. The states `indirect`, `generated` and "" (unknown) do not tell which one it is.
    if verb in ("enable", "disable") and after.boot not in (f"{verb}d", "indirect", "generated", ""):
        return f"the unit is still {after.boot}"
    return ""
