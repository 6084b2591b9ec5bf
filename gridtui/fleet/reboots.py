"""Reboot nodes in turn, through the playbook `reboot`: those that are free, and gateways last."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from .._base.fanout import STOPPED, Stop, until_stopped
from ..errors import GridtuiError, LockedError, SshError, StateError
from ..exec import ExecStatus
from ..exec.containers import add_root_containers
from ..exec.scripts import ScriptRunner
from ..inventory import fold
from ..model import MuteKind, Node, Verdict, clean, duration, find_nodes
from ..monitor.probes import Containers, restarts
from ..nodes.access import NodeAccess, SecretPrompt
from ..ops.audit import AuditTrail
from ..ops.updates import describe_missing_module
from ..playbooks import PlaybookLoss, PlaybookNotice, PlaybookPlan, catalogue, invocation, losses, uses
from ..ssh.route import RouteCache
from . import failed_reboots
from .changes import Changes
from .queries import Queries

if TYPE_CHECKING:
    from ..jobs.jobs import Jobs

OnStep = Callable[[str, str], None]
"""Gets a node, and what happens there now."""

POLL = 20.0
"""Seconds between looks at a node that is in use."""
SETTLE = (2.0, 5.0, 10.0)
"""Seconds before each repeated check, until a new problem counts."""
SETTLE_AFTER_BOOT = 120.0
"""Seconds that services get to become healthy after a boot: the default of the playbook's `reboot_settle_seconds`."""
RECHECK = 5.0
"""Seconds between the checks in that time."""
_MODULE_FIX = "install that module (for DKMS: dkms autoinstall -k KERNEL), or let GRUB boot a kernel that has one"
_TRANSIENT = ("load", "cpu", "psi.", "temp", "gpu.temp", "loss", "rtt", "jitter", "clock", "uptime", "reboot", "updates", "ids.", "posture.")  # fmt: skip
"""Rules that an upgrade or a boot disturbs without harm."""


@dataclass(frozen=True, slots=True)
class RebootResult:
    node: str
    status: str
    """`planned`, `rebooted`, `in-use`, `skipped`, `failed` or `unreachable`."""
    error: str = ""
    uses: tuple[str, ...] = ()
    """Who or what used the node when it was last asked."""
    warning: str = ""

    @property
    def ok(self) -> bool:
        return self.status in ("planned", "rebooted")

    def is_due(self, when_free: bool) -> bool:
        return self.ok or (when_free and self.status == "in-use")

    def describe_plan(self, when_free: bool) -> str:
        return ("will wait, " if when_free else "skipped, ") * (self.status == "in-use") + self.describe()

    def describe(self) -> str:
        in_use = f"in use: {'; '.join(self.uses)}" if self.uses else ""
        head = {"planned": f"will reboot{', although it is ' * bool(in_use)}{in_use}", "in-use": in_use}.get(
            self.status
        )
        return "; ".join(filter(None, (head or ": ".join(filter(None, (self.status, self.error))), self.warning)))


async def find_dependents(access: NodeAccess, nodes: Sequence[Node]) -> dict[str, set[str]]:
    """Return those of `nodes` that are reached through each of them: by `gridtui_parent`, ProxyJump or ProxyCommand."""
    routes, hops, aliases = RouteCache(access.settings.ssh), dict[str, set[str]](), dict[str, set[str]]()
    for node in nodes:
        hops[node.name], aliases[node.name] = set(), {node.name, node.address}
        parent = node.parent
        while parent and parent in access.nodes:
            hops[node.name].add(parent)
            parent = access.nodes[parent].parent
        with contextlib.suppress(SshError):
            route = await routes.find(node)
            aliases[node.name].add(route.endpoint.host)
            words = set(re.findall(r"[\w.-]+", " ".join((*route.jump, route.proxy_command))))
            for hop in route.jump:  # it may be another name of the same machine
                host = hop.rpartition("@")[2].partition(":")[0]
                words.add((await routes.find(Node(host, host))).endpoint.host)
            hops[node.name] |= words if route.jump else words - aliases[node.name]
    return {name: {other for other in hops if other != name and hops[other] & aliases[name]} for name in hops}


async def list_problems(queries: Queries, name: str, *, only_unmuted: bool = False) -> dict[str, str]:
    """Check a node over a new login, and return the text of each problem by its key."""
    report = await queries.check(fold([name]), keep=False)
    return {
        f"{reason.rule}:{reason.object}": reason.text
        for node in report.nodes
        for reason in node.verdict.reasons
        if not reason.rule.startswith(_TRANSIENT)
        if not (only_unmuted and _is_accepted(node.verdict, reason.key))
    }


def _is_accepted(verdict: Verdict, problem: str) -> bool:
    """Whether a person has muted the problem. The mute of the reboot itself does not count."""
    is_muted = verdict.mute is not None and verdict.mute.kind is not MuteKind.REBOOTING
    return is_muted or verdict.maintenance or problem in verdict.acknowledged


def _select_new(problems: Mapping[str, str], before: Collection[str]) -> dict[str, str]:
    return {key: text for key, text in problems.items() if key not in before}


def _read_settle_time(node: Node) -> float:
    try:
        return float(int(node.vars.get("reboot_settle_seconds", SETTLE_AFTER_BOOT)))
    except (TypeError, ValueError):  # a template, which only Ansible can evaluate
        return SETTLE_AFTER_BOOT


async def find_new_problems(queries: Queries, name: str, before: Mapping[str, str]) -> str:
    """Return the lasting problems that a node did not have `before`, or ""."""
    for pause in (0.0, *SETTLE):
        await asyncio.sleep(pause)
        if not (texts := [text for key, text in (await list_problems(queries, name)).items() if key not in before]):
            break
    return "; ".join(texts)


def _find_missing_module(output: str) -> str:
    kernel = re.search(r"^no_gpu=(\S+)", output, re.M)
    return describe_missing_module(clean(kernel[1], 100)) if kernel else ""


class Rebooter:
    """Reboots one node at a time. With `force`, also those that are in use."""

    def __init__(
        self,
        reboots: Reboots,
        runner: ScriptRunner,
        on_step: OnStep,
        stop: Stop,
        force: bool = False,
        *,
        is_upgrading: bool = False,
    ) -> None:
        invocation.find_ansible()
        self._reboots, self._runner, self._on_step, self._stop, self._force = reboots, runner, on_step, stop, force
        self._is_upgrading = is_upgrading
        self._turn = asyncio.Lock()
        self._boots: dict[str, list[str]] = {}
        self._failed = ""

    async def inspect(self, node: Node, *, after_upgrade: bool = False, may_get_module: bool = False) -> RebootResult:
        """Return `planned` if the node can be rebooted now.

        `after_upgrade` ignores unconfigured packages, and `may_get_module` a next kernel that lacks the GPU's module.
        """
        if node.local:
            return RebootResult(node.name, "failed", "it is this machine")
        done = await self._runner.run(node, losses.build_script(["reboot"], {}), "gridtui-reboot", root=True)
        if not done.ok:
            return RebootResult(
                node.name, "unreachable" if done.status is ExecStatus.UNREACHABLE else "failed", done.error
            )
        text = done.stdout.decode("utf-8", "replace")
        boot = re.findall(r"^mark=.*", text, re.M)
        if not after_upgrade and self._boots.setdefault(node.name, boot) != boot:
            return RebootResult(node.name, "rebooted", warning="someone else did that meanwhile")
        in_use = tuple(map(str, uses.parse_uses(text.partition("\n== uses\n")[2].partition("\n== ")[0].strip())))
        passphrase, broken = (
            losses.find_passphrase_warning(text),
            losses.find_broken_packages(text) * (not after_upgrade),
        )
        if broken and not (in_use or self._force):
            return RebootResult(node.name, "skipped", f"{broken}; fix: gridtui updates --apply, or --force")
        no_gpu = "" if may_get_module else _find_missing_module(text)
        if no_gpu and not (in_use or self._force):
            if self._is_upgrading:
                return RebootResult(node.name, "skipped", f"{no_gpu}, and no update brings it; fix: {_MODULE_FIX}")
            fix = f"see whether gridtui updates --apply --reboot brings it, or {_MODULE_FIX}, or --force"
            return RebootResult(node.name, "skipped", f"{no_gpu}; fix: {fix}")
        status = "in-use" if in_use and not self._force else "planned"
        warnings = passphrase, broken, no_gpu, await self._describe_containers(node)
        return RebootResult(node.name, status, uses=in_use, warning="; ".join(filter(None, warnings)))

    async def _describe_containers(self, node: Node) -> str:
        """Name root's containers that their engine will not start again."""
        listed = await add_root_containers(Containers(), node, self._runner)
        unseen = [f"may stop containers, which cannot be listed: {error}" for error in listed.errors]
        lost = [container for container in listed.found if container.running and container.restart_policy in ("", "no")]
        removed = [f"removes the container {container.name} (--rm)" for container in lost if container.is_temporary]
        names = [container.name for container in lost if not container.is_temporary]
        stopped = [f"stops the container {name}, which has no restart policy" for name in names[:5]]
        if len(names) > 5:
            stopped.append(f"stops {len(names) - 5} more")
        return "; ".join(unseen + removed + stopped)

    async def reboot(self, node: Node, prepare: Callable[[], Awaitable[str]] | None = None) -> RebootResult:
        """Reboot a node when it is its turn, if it is free. `prepare` runs just before, and returns an error or ""."""
        async with self._turn:
            if self._stop.count or self._failed:
                return RebootResult(node.name, "skipped", f"{self._failed} failed before" if self._failed else STOPPED)
            result = await self.inspect(node, may_get_module=prepare is not None)
            if result.status != "planned":
                return result
            async with self._drained(node, 0 if self._force else None):
                try:
                    before = await list_problems(self._reboots.queries, node.name)
                    if prepare and (error := await prepare()):
                        raise GridtuiError(error)
                    if prepare:  # the new driver may not have brought the module
                        result = await self.inspect(node)
                    if result.status == "planned":
                        result = await self._reboot_and_check(node, result, before)
                except GridtuiError as error:
                    result = replace(result, status="failed", error=str(error))
            self._failed = node.name * (result.status in ("failed", "unreachable"))
            return result

    async def _reboot_and_check(self, node: Node, planned: RebootResult, before: Collection[str]) -> RebootResult:
        result = await self._run_playbook(node, planned)
        if result.ok and (error := await self._wait_until_healthy(node, before)):
            result = replace(result, status="failed", error=error)
        if result.status in ("failed", "unreachable"):
            try:
                await asyncio.to_thread(failed_reboots.remember, node, before)
            except StateError as failure:
                result = replace(result, warning=f"the next run will not know of this: {failure}")
        return result

    async def _wait_until_healthy(self, node: Node, before: Collection[str]) -> str:
        """Wait for services that start slowly. Return an error if the node keeps a problem that it did not have `before`."""
        started = time.monotonic()
        while True:
            problems = _select_new(await list_problems(self._reboots.queries, node.name), before)
            if not problems:
                return ""
            text = "; ".join(problems.values())
            limit = _read_settle_time(node)
            if all(key.startswith("units.restarts:") for key in problems):
                limit += restarts.WINDOW  # a service that needed several starts is reported for this long
            if time.monotonic() - started >= limit:
                return f"rebooted, but still has a new problem after {duration(limit)} (reboot_settle_seconds): {text}"
            self._on_step(node.name, f"waiting up to {duration(limit)} for this to end: {text}")
            await until_stopped(asyncio.sleep(RECHECK), self._stop)
            if self._stop.count:
                return f"rebooted, and stopped while it had a new problem: {text}"

    async def _run_playbook(self, node: Node, planned: RebootResult) -> RebootResult:
        latecomers: list[str] = []

        async def confirm(new_losses: Sequence[PlaybookLoss]) -> bool:
            latecomers.extend(loss.what for loss in new_losses if loss.what not in planned.warning and not self._force)
            return not latecomers

        def on_progress(event: object) -> None:
            if isinstance(event, PlaybookNotice):
                self._on_step(node.name, event.text)

        self._on_step(node.name, "rebooting, then waiting until it is healthy")
        plan = PlaybookPlan((catalogue.read().find("reboot"),), extra={"reboot_force": True})
        while True:
            try:
                result = await self._reboots.changes.playbook(
                    plan,
                    names=[node.name],
                    on_progress=on_progress,
                    ask=self._runner.ask,
                    stop=self._stop,
                    confirm_losses=confirm,
                )
                break
            except LockedError:
                self._on_step(node.name, "waiting for another playbook run to end")
                await until_stopped(asyncio.sleep(POLL), self._stop)
                if self._stop.count:
                    return replace(planned, status="skipped", error=STOPPED)
                self._runner.pool.wake(node)
                if (now := await self.inspect(node)).status == "rebooted":
                    return now
        if latecomers:
            return replace(planned, status="in-use", uses=tuple(latecomers))
        outcome = result.outcomes[node.name]
        if outcome.status == "cancelled":
            return replace(planned, status="failed", error="stopped; the node may be rebooting, and was not checked")
        status = {"changed": "rebooted", "unreachable": "unreachable", "skipped": "skipped"}.get(
            outcome.status, "failed"
        )
        status = "failed" if result.error else status
        return replace(
            planned,
            status=status,
            error=result.error or outcome.error,
            warning=planned.warning * (status != "rebooted"),
        )

    @contextlib.asynccontextmanager
    async def _drained(self, node: Node, patience: float | None = None) -> AsyncIterator[None]:
        from ..jobs.jobs import queue_exists

        async with contextlib.AsyncExitStack() as stack:
            if patience or queue_exists():
                drained = self._reboots.get_jobs().drained(
                    [node.name], lambda text: self._on_step(node.name, text), self._stop, _patience=patience
                )
                await stack.enter_async_context(drained)
            yield

    async def reboot_when_free(self, node: Node, dependents: Sequence[Awaitable[object]]) -> RebootResult:
        """The node gets no new jobs while it waits."""
        await asyncio.gather(*dependents)
        async with self._drained(node, math.inf):
            result, reported = await self.inspect(node), ""
            while not (result.ok and (result := await self.reboot(node)).status != "in-use"):
                if result.status in ("failed", "skipped") or self._stop.count or self._failed:
                    return replace(result, status="in-use") if result.ok else result
                if reported != (reported := result.describe()):
                    self._on_step(node.name, f"waiting: {reported}")
                await until_stopped(asyncio.sleep(POLL), self._stop)
                self._runner.pool.wake(node)
                result = await until_stopped(self.inspect(node), self._stop) or result
            return result


@dataclass(frozen=True, slots=True)
class Reboots:
    access: NodeAccess
    audit: AuditTrail
    queries: Queries
    changes: Changes
    get_jobs: Callable[[], Jobs]

    async def run(
        self,
        names: Sequence[str],
        *,
        when_free: bool = False,
        force: bool = False,
        dry_run: bool = False,
        confirm: Callable[[Sequence[RebootResult]], Awaitable[bool]],
        on_step: OnStep,
        on_result: Callable[[RebootResult], None],
        ask: SecretPrompt | None = None,
        stop: Stop,
    ) -> dict[str, RebootResult] | None:
        """Return the results in the order of the reboots, or None if `confirm` declines the plan. Raises UsageError in read-only mode."""
        if not dry_run:
            self.access.require_writable()
        nodes = find_nodes(self.access.nodes, names)
        async with self.access.run_scripts(nodes, ask) as runner:
            rebooter, dependents = (
                Rebooter(self, runner, on_step, stop, force),
                await find_dependents(self.access, nodes),
            )
            nodes = sorted(nodes, key=lambda node: len(dependents[node.name]))
            plans = await until_stopped(self._plan(rebooter, nodes, force=force, dry_run=dry_run), stop)
            if plans is None or not await confirm(plans):
                return None
            results = {plan.node: plan for plan in plans}
            due = [node for node in nodes if results[node.name].is_due(when_free)]
            if dry_run:
                return results

            async def take_turn(node: Node) -> None:
                behind = [asyncio.shield(tasks[name]) for name in tasks.keys() & dependents[node.name]]
                result = await (rebooter.reboot_when_free(node, behind) if when_free else rebooter.reboot(node))
                results[node.name], statuses[node.name] = (
                    result,
                    {"rebooted": "ok", "in-use": "skipped"}.get(result.status, result.status),
                )
                on_result(result)

            async with self.audit.record("reboot", "reboot" + " --force" * force, due, witness=False) as statuses:
                tasks: dict[str, asyncio.Task[None]] = {}
                async with asyncio.TaskGroup() as group:
                    for node in due:
                        tasks[node.name] = group.create_task(take_turn(node))
            return results

    async def _plan(
        self, rebooter: Rebooter, nodes: Sequence[Node], *, force: bool, dry_run: bool
    ) -> list[RebootResult]:
        """While an earlier reboot has left a node broken, no other one is rebooted."""
        plans = await asyncio.gather(*map(rebooter.inspect, nodes))
        broken = {} if force else await self._find_broken_nodes(dry_run)
        if not broken:
            return plans
        name, problems = next(iter(broken.items()))
        error = f"{name} has had a problem since its reboot: {problems}; fix: repair it, or run `gridtui ack {name}`"
        return [
            RebootResult(plan.node, "skipped", error) if plan.is_due(True) and plan.node not in broken else plan
            for plan in plans
        ]

    async def _find_broken_nodes(self, dry_run: bool) -> dict[str, str]:
        """Return the problems that remain of failed reboots, by node, also outside the selection. Forget the others."""
        broken = {}
        suspects = await asyncio.to_thread(failed_reboots.read_earlier_problems, self.access.nodes.values())
        for name, before in suspects.items():
            problems = _select_new(await list_problems(self.queries, name, only_unmuted=True), before)
            if problems:
                broken[name] = "; ".join(problems.values())
            elif not dry_run:
                await asyncio.to_thread(failed_reboots.forget, self.access.nodes[name])
        return broken
