"""Read and change the systemd units and containers of monitored nodes, and work out how to undo a change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache

from ..errors import GridtuiError, ProbeError, UsageError
from ..exec import containers
from ..exec.model import ExecResult, ExecStatus, Task, TaskSummary
from ..exec.scripts import ScriptRunner
from ..exec.sudo import Ask
from ..model import clean
from ..monitor import queries
from ..monitor.probes import Containers, services
from ..monitor.probes.services import CONTAINER, MISSING, VERBS, Service, unit_name
from ..nodes.access import NodeAccess
from ..ssh import Connection, portable, quote

READ_TIMEOUT = 30.0
CHANGE_TIMEOUT = 200.0
"""Seconds. By default, systemd allows a unit 90 to stop and 90 to start."""
INVERSE = {"start": "stop", "restart": "stop", "stop": "start", "enable": "disable", "disable": "enable"}


@dataclass(frozen=True, slots=True)
class ServiceResult:
    """The outcome on one node. The states were observed directly before and after the change, or are None."""

    before: Service | None = None
    after: Service | None = None
    error: str = ""


@dataclass(frozen=True, slots=True)
class ServiceChange:
    """One verb applied to one unit. `results` fills as the nodes finish."""

    verb: str
    nodes: frozenset[str]
    results: dict[str, ServiceResult] = field(default_factory=dict)

    def revertible(self) -> dict[str, Service]:
        """The nodes on which the inverse verb restores the earlier state, each with the unit after the change."""
        return {
            node: result.after
            for node, result in self.results.items()
            if result.before and result.after and _can_revert(self.verb, result.before, result.after)
        }


def _can_revert(verb: str, before: Service, after: Service) -> bool:
    if verb in ("enable", "disable"):
        return {before.boot, after.boot} == {"enabled", "disabled"}
    if verb == "stop":
        return before.running and after.state in ("inactive", "failed")
    return verb in INVERSE and after.running and not before.running


def _command(*arguments: str) -> str:
    return f"exec {portable(services.SCRIPT, *arguments)}"


class Services:
    """The units of a started fleet. Reading needs no privileges and raises SshError or ProbeError."""

    def __init__(
        self, access: NodeAccess, connect: Callable[[str], Awaitable[Connection]], run: Callable[..., Awaitable[object]]
    ) -> None:
        """`run` is `Changes.exec`."""
        self._access, self._connect, self._run = access, connect, run
        self._changes: dict[str, list[ServiceChange]] = {}
        self.hidden: set[str] = set()
        """The nodes whose last list lacked root's containers."""
        self._needs_password: set[str] = set()
        """Nodes log each refused `sudo -n`, so it is not repeated."""
        self._runner: ScriptRunner | None = None

    async def units(self, node: str) -> tuple[Service, ...]:
        """List a node's services, sockets, timers and paths, and its failed units of any type."""
        return await asyncio.to_thread(services.parse_list, await self._read(node, "list"))

    async def list_with_containers(self, node: str) -> tuple[tuple[Service, ...], str]:
        """Return a node's units and containers, and why some of them cannot be listed."""
        listed = await self._list_containers(node)
        services = tuple(containers.describe_containers(listed).values())
        errors = [error for error in listed.errors if not (listed.is_partial and "permission denied" in error)]
        try:
            services += await self.units(node)
        except ProbeError as error:
            if not services:
                raise
            errors.append(error.message)
        return services, "; ".join(errors)

    async def show(self, node: str, unit: str) -> Service:
        """Return the details of one unit or container. Raises UsageError for an invalid name."""
        if unit_name(unit).startswith(CONTAINER):
            listed = await self._list_containers(node)
            if service := containers.describe_containers(listed).get(unit):
                return service
            if listed.errors or listed.is_partial:
                raise ProbeError("; ".join(listed.errors) or "only root can list all containers")
            return Service(unit, MISSING)
        return services.parse_show(await self._read(node, "show", unit_name(unit)))

    async def _list_containers(self, node: str) -> Containers:
        """Never asks for the sudo password, but uses it while the dashboard remembers it."""
        access, may_sudo = self._access, self._access.settings.posture.sudo
        listed = await queries.list_containers(await self._connect(node), may_sudo and node not in self._needs_password)
        if not (may_sudo and access.ask_sudo and access.ask_sudo.is_known):
            self._runner = None
        elif listed.is_partial:
            self._runner = self._runner or access.create_runner()  # it remembers which nodes refuse the password
            self._needs_password.add(node)
            listed = await containers.add_root_containers(listed, access.nodes[node], self._runner)
        (self.hidden.add if listed.is_partial else self.hidden.discard)(node)
        self._needs_password |= self.hidden
        return listed

    async def _read(self, node: str, *arguments: str) -> bytes:
        connection = await self._connect(node)
        return (await connection.run(_command(*arguments), timeout=READ_TIMEOUT, limit=services.LIMIT)).stdout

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
        """
        self._access.require_writable()
        is_container = unit_name(unit).startswith(CONTAINER)
        if verb not in (verbs := containers.VERBS if is_container else VERBS):
            raise UsageError(f"unknown service action `{clean(verb, 40)}`", hint=f"use one of {', '.join(verbs)}")
        groups: dict[Task, list[str]] = {}
        for node, service in targets.items():
            groups.setdefault(_build_task(verb, service.name, service.engine, service.needs_sudo), []).append(node)
        change = ServiceChange(verb, frozenset(targets))
        self._changes.setdefault(unit_name(unit), []).append(change)

        readers: list[asyncio.Task[None]] = []

        async def read_back(outcome: ExecResult) -> None:
            error = "" if outcome.ok else outcome.error or clean(outcome.stderr.strip().rpartition(b"\n")[2], 300)
            error, after = error or f"exit status {outcome.exit}" * (not outcome.ok), None
            if outcome.exit is not None and not error.startswith("sudo"):
                with suppress(GridtuiError):
                    after = await self.show(outcome.node, unit)
                error = error or (_explain_surprise(verb, after) if after else "result unknown: cannot list it")
            report(outcome.node, ServiceResult(targets[outcome.node], after, error))

        def record(outcome: ExecResult) -> None:
            if is_container:
                readers.append(asyncio.create_task(read_back(outcome)))
                return
            result, known = _parse_result(verb, outcome), targets[outcome.node]
            if result.after:  # read as root, so it does not describe the login
                after = replace(result.after, needs_sudo=known.needs_sudo, affects_access=known.affects_access)
                result = replace(result, after=after)
            report(outcome.node, result)

        def report(node: str, result: ServiceResult) -> None:
            change.results[node] = result
            on_result(node, result)

        async def run(task: Task, nodes: Sequence[str]) -> None:
            known = [node for node in nodes if node in self._access.nodes]
            for node in {*nodes} - {*known}:
                record(ExecResult(node, ExecStatus.SKIPPED, error="no longer in the inventory"))
            await self._run(task, names=known, on_result=record, ask=ask)

        await asyncio.gather(*(run(task, nodes) for task, nodes in groups.items()))
        await asyncio.gather(*readers)
        return change


@lru_cache(16)
def _build_task(verb: str, name: str, engine: str, sudo: bool) -> Task:
    if engine:
        text = quote(engine, verb, "--", name.removeprefix(CONTAINER))
        # The pause lets a container that cannot run exit before it is read back.
        command = "exec " + portable(f"PATH=$PATH:/snap/bin; cd /; {text} && sleep 1")
        return Task(command, sudo=sudo, timeout=CHANGE_TIMEOUT, summary=TaskSummary("service", text, lambda _: True))
    summary = TaskSummary("service", f"systemctl {verb} {name}", lambda done: not _parse_result(verb, done).error)
    return Task(_command(verb, unit_name(name)), sudo=sudo, timeout=CHANGE_TIMEOUT, summary=summary)


def _parse_result(verb: str, outcome: ExecResult) -> ServiceResult:
    try:
        before, after, error = services.parse_change(outcome.stdout)
    except ProbeError as problem:
        unknown = "result unknown: " if outcome.left or b"\n@\n" in outcome.stdout else ""
        return ServiceResult(error=unknown + (outcome.error or str(problem)))
    return ServiceResult(before, after, error or _explain_surprise(verb, after))


def _explain_surprise(verb: str, after: Service) -> str:
    """systemctl also reports success for a service that crashes at once, and for a unit that cannot be enabled."""
    if verb in ("start", "restart", "reload") and (after.state == "failed" or after.detail.startswith("auto-restart")):
        return f"the {'container' if after.engine else 'unit'} exited after the {verb} ({after.detail})"
    if verb in ("start", "restart") and after.engine and not after.running:
        return f"the container exited after the {verb}"
    if verb == "stop" and after.running:
        return "the unit was started again"
    if verb in ("enable", "disable") and after.boot not in (f"{verb}d", "indirect", "generated", ""):
        return f"the unit is still {after.boot}"
    return ""
