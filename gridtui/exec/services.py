"""Read and change the systemd units of monitored nodes, and work out how to undo a change."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Protocol

from ..errors import ProbeError, UsageError
from ..model import Node, clean
from ..monitor.probes import services
from ..monitor.probes.services import VERBS, Service, unit_name
from ..ssh import Connection, portable
from .model import ExecResult, ExecStatus, Task, TaskSummary
from .sudo import Ask

READ_TIMEOUT = 30.0
CHANGE_TIMEOUT = 200.0
"""Seconds. By default, systemd allows a unit 90 to stop and 90 to start."""
INVERSE = {"start": "stop", "restart": "stop", "stop": "start", "enable": "disable", "disable": "enable"}


class ServiceFleet(Protocol):
    """The part of `fleet.Fleet` that `Services` uses."""

    @property
    def nodes(self) -> Mapping[str, Node]: ...
    def require_writable(self) -> None: ...
    async def exec(
        self, task: Task, *, names: Iterable[str], on_result: Callable[[ExecResult], None], ask: Ask | None
    ) -> object: ...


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

    def __init__(self, fleet: ServiceFleet, connect: Callable[[str], Awaitable[Connection]]) -> None:
        self._fleet, self._connect = fleet, connect
        self._changes: dict[str, list[ServiceChange]] = {}

    async def units(self, node: str) -> tuple[Service, ...]:
        """List a node's services, sockets, timers and paths, and its failed units of any type."""
        return await asyncio.to_thread(services.parse_list, await self._read(node, "list"))

    async def show(self, node: str, unit: str) -> Service:
        """Return the details of one unit. Raises UsageError for an invalid name."""
        return services.parse_show(await self._read(node, "show", unit_name(unit)))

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
        self._fleet.require_writable()
        if verb not in VERBS:
            raise UsageError(f"unknown service action `{clean(verb, 40)}`", hint=f"use one of {', '.join(VERBS)}")
        groups: dict[Task, list[str]] = {}
        commands = {name: _command(verb, unit_name(name)) for name in {service.name for service in targets.values()}}
        for node, service in targets.items():
            summary = TaskSummary(
                "service", f"systemctl {verb} {service.name}", lambda done: not _parse_result(verb, done).error
            )
            task = Task(commands[service.name], sudo=service.needs_sudo, timeout=CHANGE_TIMEOUT, summary=summary)
            groups.setdefault(task, []).append(node)
        change = ServiceChange(verb, frozenset(targets))
        self._changes.setdefault(unit_name(unit), []).append(change)

        def record(outcome: ExecResult) -> None:
            result, known = _parse_result(verb, outcome), targets[outcome.node]
            if result.after:  # read as root, so it does not describe the login
                after = replace(result.after, needs_sudo=known.needs_sudo, affects_access=known.affects_access)
                result = replace(result, after=after)
            change.results[outcome.node] = result
            on_result(outcome.node, result)

        async def run(task: Task, nodes: Sequence[str]) -> None:
            known = [node for node in nodes if node in self._fleet.nodes]
            for node in {*nodes} - {*known}:
                record(ExecResult(node, ExecStatus.SKIPPED, error="no longer in the inventory"))
            await self._fleet.exec(task, names=known, on_result=record, ask=ask)

        await asyncio.gather(*(run(task, nodes) for task, nodes in groups.items()))
        return change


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
        return f"the unit exited after the {verb} ({after.detail})"
    if verb == "stop" and after.running:
        return "the unit was started again"
    if verb in ("enable", "disable") and after.boot not in (f"{verb}d", "indirect", "generated", ""):
        return f"the unit is still {after.boot}"
    return ""
