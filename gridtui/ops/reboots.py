"""Reboot nodes one at a time, through the playbook `reboot`.

Nodes that are in use are left out, and gateways come last. A gateway is a node through which others, its dependents,
are reached. A node has the turn while it is the one that may reboot. It is drained while it gets no new jobs. In a
team, a colleague has a claim on a node by a maintenance, or while rebooting or upgrading it. That counts as a use.

The outcome of `inspect` is a node's plan. An outcome is `ok` if it has no `cause`, which says why something was not
done. A problem is a finding of the health check, with a key of the form `RULE:OBJECT`. The GPU's module is the kernel
module of its driver. The reply is the output of the script that `Reboot.look_at` runs on a node.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from .._base.fanout import Fold, Stop
from ..errors import Cause, GridtuiError, LockedError, StateError
from ..inventory import fold
from ..model import Mute, Node, clean, list_ancestors
from ..playbooks import PlaybookLoss, PlaybookPlan, PlaybookResult, PlaybookStatus, catalogue, invocation, losses, uses
from . import boot_health, boot_services, failed_reboots
from .failed_reboots import Damage
from .handles import NodeBatch, NodeHandle
from .operation import LineKind, Operation, PlanLine
from .outcome import Outcome, SkipError, Status, choose_status
from .updates import describe_missing_module

if TYPE_CHECKING:
    from .team import Team

POLL = 20.0
"""Seconds between looks at a node that is in use."""
LOOKOUT_INTERVAL = 0.5
"""Seconds between the looks for colleagues while the playbook starts."""
TEAM_POLL = 5.0
"""Seconds between the looks at a colleague's reboot."""
_WATCHER_WARNING = "it is the watcher: while it is down, nobody gets alerts or learns of a colleague's maintenance"
_MODULE_FIX = "install that module (for DKMS: dkms autoinstall -k KERNEL), or let the node boot a kernel that has one"


@dataclass(frozen=True, slots=True)
class RebootNotes:
    """What is known about the reboot of one node."""

    uses: tuple[str, ...] = ()
    """Who or what used the node when it was last asked."""
    claims: tuple[str, ...] = ()
    """What colleagues were doing with it then."""
    warning: str = ""
    must_wait: bool = False
    """Whether the plan is to wait until the node is free."""
    has_begun: bool = False
    """Whether the node was free at its turn, so that a failure may be the reboot's fault."""


RebootOutcome = Outcome[RebootNotes]


@dataclass(frozen=True, slots=True)
class RebootResult:
    """The outcome on one node, as `reboot --json` prints it."""

    node: str
    status: str
    """`planned`, `rebooted`, `in-use`, `skipped`, `failed` or `unreachable`."""
    error: str = ""
    uses: tuple[str, ...] = ()
    warning: str = ""

    @classmethod
    def from_outcome(cls, outcome: RebootOutcome) -> RebootResult:
        notes = outcome.value or RebootNotes()
        if outcome.cause is Cause.IN_USE or (outcome.status is Status.PLANNED and notes.must_wait):
            status = "in-use"
        elif outcome.status is Status.CHANGED:
            status = "rebooted"
        elif outcome.status is Status.RUNNING:
            status = "failed"  # the run was stopped, and nobody has seen the node return
        else:
            status = outcome.status.value
        return cls(outcome.node, status, outcome.message, notes.claims + notes.uses, notes.warning)

    @property
    def ok(self) -> bool:
        return self.status in ("planned", "rebooted")

    def is_due(self, when_free: bool) -> bool:
        """Return whether this plan leads to a reboot. With `when_free`, a node that is in use gets one later."""
        return self.ok or (when_free and self.status == "in-use")

    def describe(self) -> str:
        outcome = self._describe_outcome()
        return f"{outcome}; {self.warning}" if self.warning else outcome

    def _describe_outcome(self) -> str:
        uses = "; ".join(self.uses)
        if self.status == "planned":
            return f"will reboot, although it is in use: {uses}" if uses else "will reboot"
        if self.status == "in-use" and uses:
            return f"in use: {uses}"
        return f"{self.status}: {self.error}" if self.error else self.status


class Reboot(Operation[RebootNotes]):
    """Reboots nodes, for `gridtui reboot` and `gridtui updates --reboot`.

    A node that is in use is skipped. With `when_free`, it is awaited, and with `force`, it is rebooted anyway.
    """

    name = "reboot"
    changes = True
    needs_root = True
    is_witnessed = False
    halt_message = "{node} failed before"

    def __init__(self, *, when_free: bool = False, force: bool = False, is_upgrading: bool = False) -> None:
        """`is_upgrading` says that the reboots are part of an upgrade, which changes the advice in a refusal."""
        self._when_free = when_free
        self._force = force
        self._is_upgrading = is_upgrading
        self._boots: dict[str, list[str]] = {}
        """What identified each node's boot at the first look."""
        self._dependents: Mapping[str, set[str]] = {}
        """For each selected node, the other selected nodes that are reached through it."""
        self._ended: dict[str, asyncio.Event] = defaultdict(asyncio.Event)
        """Set for each node once it has its outcome."""
        self._due: set[str] = set()
        """The nodes that the plan wants to reboot."""
        self._damages: Mapping[str, Damage] = {}
        """What remained of failed reboots at the last `find_other_reboots`, by node."""
        self._damage_error: StateError | None = None
        """Why a forced reboot could not learn that."""
        self._running_reboots: Sequence[Mute] = ()
        """The team's reboots that were going on then."""
        self._watcher: str | None = None
        self._inventory: Mapping[str, Node] = {}
        self._in_use: set[str] = set()
        """The nodes that this run skips because they are in use. Their parents must not go down either."""

    # The plan

    async def inspect_all(self, batch: NodeBatch[RebootNotes]) -> Sequence[RebootOutcome]:
        """Plan the reboots, gateways last.

        If an earlier reboot has left a node broken, all other nodes are skipped, unless the reboot is forced. A broken
        node itself may be rebooted again.
        """
        invocation.find_ansible()  # raises UsageError if Ansible is not installed
        nodes = batch.nodes
        self._dependents = await batch.find_dependents([node.name for node in nodes])
        plans = await batch.inspect(self.inspect)
        plans.sort(key=lambda plan: len(self._dependents[plan.node]))  # only gateways have dependents
        if not nodes:
            return plans
        await self.find_other_reboots(any_node=nodes[0])
        return [self.consider_other_reboots(plan) for plan in plans]

    async def find_other_reboots(self, any_node: NodeHandle) -> None:
        """Look for the failed and running reboots of all nodes, for `consider_other_reboots`. Raises StateError."""
        self._inventory = any_node.inventory
        try:
            self._damages = await failed_reboots.find_damage(any_node)
        except StateError as error:
            if not self._force:
                raise
            self._damage_error = error
        team = any_node.team
        if team:
            self._watcher = team.watcher.name
            self._running_reboots = () if self._force else await team.list_running_reboots()

    def consider_other_reboots(self, plan: RebootOutcome) -> RebootOutcome:
        """Return a node's plan with warnings about other reboots, or its refusal if one has broken another node.

        A parent is also refused if this run has skipped a node behind it as in use.
        """
        plan = self._spare_nodes_in_use(plan)
        could_reboot = plan.ok or plan.cause is Cause.IN_USE
        if not could_reboot:
            return plan
        if self._damage_error:
            plan = _add_warning(plan, f"earlier failed reboots are unknown: {self._damage_error.message}")
        if self._damages:
            damage = self._damages.get(plan.node) or next(iter(self._damages.values()))
            if damage.node != plan.node and not self._force:
                message = f"{damage.describe()}; fix: {damage.describe_fix()}"
                return Outcome(plan.node, Status.SKIPPED, Cause.OTHER_NODE_FAILED, message)
            plan = _add_warning(plan, damage.describe())
        return _add_team_warnings(plan, self._watcher, self._running_reboots)

    def _spare_nodes_in_use(self, plan: RebootOutcome) -> RebootOutcome:
        """Note whether a plan skips its node as in use. If it would reboot the parent of such a node, skip that too."""
        if self._when_free:
            return plan  # a parent then waits for the nodes behind it
        if plan.cause is Cause.IN_USE:
            self._in_use.add(plan.node)
        behind = sorted(name for name in self._in_use if plan.node in list_ancestors(self._inventory, name))
        if plan.status is not Status.PLANNED or not behind:
            return plan
        notes = RebootNotes(uses=(f"{fold(behind)} behind it",))
        return Outcome(plan.node, Status.SKIPPED, Cause.IN_USE, value=notes)

    async def inspect(self, node: NodeHandle) -> RebootOutcome:
        """Plan the reboot of one node. With `when_free`, a node that is in use is awaited instead of skipped."""
        plan = await self.look_at(node)
        if self._when_free and plan.cause is Cause.IN_USE:
            return Outcome(node.name, Status.PLANNED, value=replace(plan.require_value(), must_wait=True))
        return plan

    async def look_at(
        self, node: NodeHandle, *, after_upgrade: bool = False, may_get_module: bool = False
    ) -> RebootOutcome:
        """Ask a node whether it can be rebooted now, and return the status PLANNED if so.

        The status is CHANGED if it has booted since the first look. Unless the reboot is forced, it is SKIPPED if the
        node is in use, has unconfigured packages, or would boot a kernel that lacks the GPU's module.

        `after_upgrade` is for planning a reboot that will follow an upgrade. It ignores unconfigured packages, which
        the upgrade may repair, and does not check whether the node has booted. `may_get_module` ignores a missing
        module, which an upgrade may bring.
        """
        if node.entry.local:
            return Outcome(node.name, Status.FAILED, Cause.NOT_APPLICABLE, "it is this machine")
        claims = await node.list_claims()
        # This script only reports what the role `reboot` would take away from the node.
        script = "\n".join(losses.build_scripts(roles=["reboot"], variables={}))
        script_name = "gridtui-reboot"  # `ps` shows it on the node
        done = await node.run(script, script_name, root=True, check=False)
        if done.cause:
            # A claim may explain why the node is down.
            notes = RebootNotes(warning="; ".join(claims))
            return Outcome(node.name, choose_status(done.cause), done.cause, done.error, notes)
        reply = done.stdout.decode("utf-8", "replace")
        if not after_upgrade and self._has_booted_meanwhile(node.name, reply):
            return Outcome(node.name, Status.CHANGED, value=RebootNotes(warning="someone else did that meanwhile"))

        node_uses = _parse_uses(reply)
        in_use = bool(claims or node_uses)
        broken_packages = "" if after_upgrade else losses.find_broken_packages(reply)
        missing_module = "" if may_get_module else _find_missing_module(reply)
        if not in_use and not self._force:  # for a node in use, these obstacles become warnings below
            refusal = self._explain_refusal(broken_packages, missing_module)
            if refusal:
                return Outcome(node.name, Status.SKIPPED, Cause.FAILED, refusal)

        passphrase = losses.find_passphrase_warning(reply)
        doubtful_module = "" if may_get_module else _find_doubtful_module(reply)
        nodes_behind = _name_nodes_behind(node)
        warnings = filter(None, (passphrase, broken_packages, missing_module, doubtful_module, nodes_behind))
        notes = RebootNotes(uses=node_uses, claims=claims, warning="; ".join(warnings))
        if in_use and not self._force:
            return Outcome(node.name, Status.SKIPPED, Cause.IN_USE, value=notes)
        return Outcome(node.name, Status.PLANNED, value=notes)

    def _has_booted_meanwhile(self, name: str, reply: str) -> bool:
        """Return whether the node has booted since its first reply. The first call for a node stores its boot."""
        # The line `mark=TEXT` has another text after each boot.
        boot = re.findall(r"^mark=.*", reply, re.M)
        first_boot = self._boots.setdefault(name, boot)
        return boot != first_boot

    def _explain_refusal(self, broken_packages: str, missing_module: str) -> str:
        """Return the first of these two obstacles to a reboot, with its fix, or "" if both are empty."""
        if broken_packages:
            return f"{broken_packages}; fix: gridtui updates --apply, or --force"
        if not missing_module:
            return ""
        if self._is_upgrading:
            return f"{missing_module}, and no update brings it; fix: {_MODULE_FIX}"
        fix = f"see whether gridtui updates --apply --reboot brings it, or {_MODULE_FIX}, or --force"
        return f"{missing_module}; fix: {fix}"

    # The reboot

    async def apply_all(self, batch: NodeBatch[RebootNotes]) -> None:
        self._due = {node.name for node in batch.nodes}
        await batch.apply(self.apply)

    async def apply(self, node: NodeHandle, plan: RebootOutcome) -> RebootOutcome:
        try:
            if self._when_free:
                return await self._reboot_when_free(node)
            return await self.reboot_in_turn(node)
        finally:
            self._ended[node.name].set()

    def halts_run(self, outcome: RebootOutcome) -> bool:
        """Return whether a node has failed after its reboot had begun. Other failures do not stop the run."""
        return outcome.has_failed and outcome.value is not None and outcome.value.has_begun

    async def _reboot_when_free(self, node: NodeHandle) -> RebootOutcome:
        """Wait until nobody uses the node, and then reboot it at its turn.

        A gateway first waits for the nodes behind it. While a colleague has a claim, we do not drain the node: our
        drain would be a claim too, and two people would wait for each other.
        """
        for name in self._dependents[node.name] & self._due:
            await self._ended[name].wait()

        while True:
            outcome = await self._yield_to_colleagues(node)
            if outcome is None:
                outcome = await self._reboot_when_unused(node)
            if node.is_halted or not _is_claimed(outcome):
                return outcome
            node.report(f"waiting: {self.describe(outcome)}")
            # Two people who have just yielded to each other must not try again at the same moment.
            await node.pause(random.uniform(POLL / 2, POLL))  # noqa: S311 - it is no secret

    async def _yield_to_colleagues(self, node: NodeHandle) -> RebootOutcome | None:
        """Return the outcome of a node that is skipped because of a colleague's claim, or None if it is not."""
        claims = () if self._force else await node.list_claims()
        if claims:
            return Outcome(node.name, Status.SKIPPED, Cause.IN_USE, value=RebootNotes(claims=claims))
        return None

    async def _reboot_when_unused(self, node: NodeHandle) -> RebootOutcome:
        """Drain a node, wait until nobody uses it, and reboot it at its turn. A colleague's claim ends the wait."""
        async with node.drained(patience=math.inf):  # waits for the node's jobs without a time limit
            outcome = await self.look_at(node)
            while True:
                if outcome.ok:  # no obstacle is left
                    outcome = await self.reboot_in_turn(node)
                    if outcome.cause is not Cause.IN_USE:
                        return outcome
                    # Someone has begun to use it while it waited for its turn.
                    node.end_turn()

                may_become_free = outcome.cause is Cause.IN_USE or outcome.status is Status.UNREACHABLE
                if node.is_halted or _is_claimed(outcome) or not may_become_free:
                    return outcome
                node.report(f"waiting: {self.describe(outcome)}")
                await node.pause(POLL)
                node.reconnect()  # if the last login has failed, allow a new one at once
                latest = await node.until_stopped(self.look_at(node))  # None after a stop request
                outcome = latest or outcome

    async def reboot_in_turn(
        self, node: NodeHandle, prepare: Callable[[], Awaitable[None]] | None = None
    ) -> RebootOutcome:
        """Reboot a node at its turn, if it is free then.

        An upgrade passes `prepare`, which installs GPU drivers. It runs just before the reboot, once the node is
        drained, and may raise GridtuiError.
        """
        try:
            await node.take_turn()
        except SkipError as halt:
            return Outcome.from_error(node.name, halt)
        outcome = await self.look_at(node, may_get_module=prepare is not None)
        outcome = self._spare_nodes_in_use(outcome)
        if outcome.status is not Status.PLANNED:
            return outcome

        notes = outcome.require_value()
        patience = 0 if self._force else None  # seconds to wait for the node's jobs; None is the setting `jobs.drain`
        try:
            async with node.drained(patience):
                if skipped := await self._look_at_other_runs(node, outcome):
                    return skipped
                before = await self._record_state(node)
                if prepare:
                    await prepare()
                    outcome = await self.look_at(node)  # the new driver may not have brought the module
                if outcome.status is Status.PLANNED:
                    outcome = await self._reboot_and_check(node, outcome.require_value(), before)
        except GridtuiError as error:
            outcome = Outcome.from_error(node.name, error, notes)

        final_notes = replace(outcome.value or RebootNotes(), has_begun=True)
        outcome = self._spare_nodes_in_use(replace(outcome, value=final_notes))
        if outcome.status is Status.CHANGED:
            return await _warn_of_nodes_behind(node, outcome)
        return outcome

    async def _look_at_other_runs(self, node: NodeHandle, plan: RebootOutcome) -> RebootOutcome | None:
        """Return why a drained node is skipped because of what others have done since its `plan`, or None."""
        if self._force:
            return None
        await _wait_for_other_reboots(node)
        await self.find_other_reboots(any_node=node)
        node.raise_if_stopped()
        plan = self.consider_other_reboots(plan)
        if not plan.ok:
            return plan
        # Our drain has reached the team by now. Of two people who began at once, at least one sees the other.
        return await self._yield_to_colleagues(node)

    async def _record_state(self, node: NodeHandle) -> set[str]:
        """Return the keys of the problems that a node may still have after its reboot, and of the services it must run.

        After a failed reboot, another one is meant as a repair, and must undo the damage.
        """
        await node.list_unhealthy(_list_nodes_behind(node))  # the reboot must not mute their older problems
        before = set(await node.list_problems(remember=True))
        before |= await boot_services.list_expected(node)
        damage = self._damages.get(node.name)
        if damage and not self._force:
            before -= damage.problems.keys()
            before |= boot_services.select_expected(damage.before)
        return before

    async def _reboot_and_check(self, node: NodeHandle, notes: RebootNotes, before: Collection[str]) -> RebootOutcome:
        """Reboot a node, and wait until it has only the problems from `before`. Remember a failure for the next run."""
        containers = await boot_health.list_containers(node)
        team = node.team
        # The team hears of it first, because this run may be killed, or its laptop closed.
        announced = await self._announce(node, team, notes, before) if team else None
        if isinstance(announced, Outcome):
            return announced
        if team and announced and not self._force:
            outcome = await self._run_playbook_unless_overtaken(node, notes, team, announced)
        else:
            outcome = await self._run_playbook(node, notes, node.create_stop())
        if outcome.ok:
            # A forced reboot of a node in use is expected to end containers, so these are only named.
            expected_containers = set() if notes.uses else containers
            problem = await boot_health.wait_until_healthy(node, before, expected_containers)
            if problem:
                outcome = replace(outcome, status=Status.FAILED, cause=Cause.NEW_PROBLEM, message=problem)
            elif notes.uses:
                warning = await boot_health.describe_missing_containers(node, containers)
                outcome = replace(outcome, value=replace(notes, warning=warning))
        elif outcome.status is Status.FAILED and containers:
            missing = await boot_health.describe_missing_containers(node, containers)
            outcome = replace(outcome, message="; ".join(filter(None, (outcome.message, missing))))
        if outcome.status in (Status.CHANGED, Status.SKIPPED):
            if team and announced:
                await team.forget_reboots([announced])
            return outcome

        # The reboot has failed, or nobody has seen its end.
        try:
            await asyncio.to_thread(failed_reboots.remember, node.entry, before)
        except StateError as error:
            return replace(outcome, value=replace(notes, warning=f"the next run will not know of this: {error}"))
        return outcome

    async def _announce(
        self, node: NodeHandle, team: Team, notes: RebootNotes, before: Collection[str]
    ) -> Mute | RebootOutcome:
        """Announce a reboot once it is the team's only one. If the node is skipped meanwhile, return that outcome.

        Of two people who announce theirs at once, at least one sees the other's. That one steps back, and waits.
        """
        plan = Outcome(node.name, Status.PLANNED, value=notes)
        while True:
            announced = await team.announce_reboot(node.entry, before)
            if self._force or not await _list_other_reboots(node):
                return announced
            await team.forget_reboots([announced])
            # If both have stepped back, they must not try again at the same moment.
            await node.pause(random.uniform(0, TEAM_POLL))  # noqa: S311 - it is no secret
            if skipped := await self._look_at_other_runs(node, plan):
                return skipped

    async def _run_playbook_unless_overtaken(
        self, node: NodeHandle, notes: RebootNotes, team: Team, announced: Mute
    ) -> RebootOutcome:
        """Like `_run_playbook`, but skip the node if a colleague gets in the way before it goes down.

        Ansible takes some seconds to start. If this process is suspended in that time, the team goes on without it.
        """
        stop = node.create_stop()

        async def look_out() -> RebootOutcome | None:
            try:
                refusal = await _wait_for_obstacle(node, team, announced)
            except Exception:
                stop.ask()  # the reboot must not go on unguarded
                raise
            if refusal:
                stop.ask()
            return refusal

        lookout = asyncio.create_task(look_out())
        try:
            outcome = await self._run_playbook(node, notes, stop)
        finally:
            lookout.cancel()
            await asyncio.wait([lookout])
        refusal = None if lookout.cancelled() else lookout.result()
        if refusal and outcome.cause is Cause.STOPPED and not await team.has_begun(announced):
            return refusal
        return outcome

    async def _run_playbook(self, node: NodeHandle, notes: RebootNotes, stop: Stop) -> RebootOutcome:
        """Run the playbook `reboot` on a node, once no other playbook runs. `stop` ends only this playbook.

        The node is skipped if someone has begun to use it since `notes` were made, unless the reboot is forced.
        """
        new_uses: list[str] = []

        async def confirm(new_losses: Sequence[PlaybookLoss]) -> bool:
            """Return whether the playbook may start. A loss is something that works now, and that the reboot ends."""
            if not self._force:
                # A loss that our warning has not announced is a new use.
                new_uses.extend(loss.what for loss in new_losses if loss.what not in notes.warning)
            return not new_uses

        node.report("rebooting, then waiting until it is healthy")
        # Without `reboot_force`, the playbook would reboot only a node that needs it after an update.
        plan = PlaybookPlan((catalogue.read().find("reboot"),), extra={"reboot_force": True})
        while True:
            try:
                result = await node.run_playbook(plan, confirm, stop)
                break
            except LockedError:
                node.report("waiting for another playbook run to end")
                await node.pause(POLL)
                node.raise_if_stopped()
                node.reconnect()  # if the last login has failed, allow a new one at once
                latest = await self.look_at(node)
                if latest.status is Status.CHANGED:  # the other run has rebooted it
                    return latest

        if new_uses:
            return Outcome(node.name, Status.SKIPPED, Cause.IN_USE, value=replace(notes, uses=tuple(new_uses)))
        return _read_playbook_result(node.name, result, notes)

    # What people read

    def describe_change(self, plan: RebootOutcome) -> str:
        return "reboot --force" if self._force else "reboot"

    def describe(self, outcome: RebootOutcome) -> str:
        return RebootResult.from_outcome(outcome).describe()

    def summarize(self, outcome: RebootOutcome) -> str:
        return RebootResult.from_outcome(outcome).status

    def describe_plans(self, plans: Sequence[RebootOutcome], fold: Fold) -> list[PlanLine]:
        """Return one line for each node, in the order of the reboots."""
        return [PlanLine(LineKind.NODES, f"{plan.node}: {self.describe_plan(plan)}") for plan in plans]

    def describe_plan(self, plan: RebootOutcome) -> str:
        if plan.cause is Cause.IN_USE:
            return f"skipped, {self.describe(plan)}"
        if plan.value and plan.value.must_wait:
            return f"will wait, {self.describe(plan)}"
        return self.describe(plan)


def _list_nodes_behind(node: NodeHandle) -> list[str]:
    return [name for name in node.inventory if node.name in list_ancestors(node.inventory, name)]


def _name_nodes_behind(node: NodeHandle) -> str:
    """Return the warning that other nodes depend on this one, or ""."""
    behind = _list_nodes_behind(node)
    if not behind:
        return ""
    return f"it is the parent of {fold(behind)}, whose logins and jobs may be cut off"


async def _warn_of_nodes_behind(node: NodeHandle, outcome: RebootOutcome) -> RebootOutcome:
    """Add to the outcome of a parent's reboot which of the nodes behind it are not healthy."""
    behind = _list_nodes_behind(node)
    if not behind:
        return outcome
    unhealthy = await node.until_stopped(node.list_unhealthy(behind))
    if unhealthy is None:  # the run was stopped
        return _add_warning(outcome, f"not checked behind it: {fold(behind)}")
    if unhealthy:
        return _add_warning(outcome, f"not back yet, or unhealthy, behind it: {fold(unhealthy)}")
    return outcome


def _add_warning(plan: RebootOutcome, text: str) -> RebootOutcome:
    notes = plan.require_value()
    warning = f"{notes.warning}; {text}" if notes.warning else text
    return replace(plan, value=replace(notes, warning=warning))


def _add_team_warnings(plan: RebootOutcome, watcher: str | None, running_reboots: Sequence[Mute]) -> RebootOutcome:
    """Say in a node's plan what its reboot means for the team, and what it will wait for."""
    if plan.status is not Status.PLANNED:
        return plan
    if plan.node == watcher:
        plan = _add_warning(plan, _WATCHER_WARNING)
    for reboot in running_reboots:
        if reboot.node != plan.node:
            plan = _add_warning(plan, f"it waits for the reboot of {reboot.node} by {reboot.who}")
    return plan


def _is_claimed(outcome: RebootOutcome) -> bool:
    """Return whether a colleague's claim is among the reasons why a node was skipped."""
    notes = outcome.value or RebootNotes()
    return outcome.cause is Cause.IN_USE and bool(notes.claims)


def _parse_uses(reply: str) -> tuple[str, ...]:
    """Return who or what uses the node, from the section of its reply that begins with the line `== uses`."""
    _, _, rest = reply.partition("\n== uses\n")
    section, _, _ = rest.partition("\n== ")
    return tuple(str(use) for use in uses.parse_uses(section.strip()))


def _find_missing_module(reply: str) -> str:
    """Return a warning if the reply says that the next kernel lacks the GPU's module, or ""."""
    kernel = re.search(r"^no_gpu=(\S+)", reply, re.M)
    return describe_missing_module(clean(kernel[1], 100)) if kernel else ""


def _find_doubtful_module(reply: str) -> str:
    """Return a warning if a kernel lacks the GPU's module, and the node cannot tell whether it boots next; or ""."""
    kernel = re.search(r"^maybe_no_gpu=(\S+)", reply, re.M)
    if not kernel:
        return ""
    return f"cannot tell which kernel boots next, and {clean(kernel[1], 100)} lacks the module for the GPU"


def _read_playbook_result(name: str, result: PlaybookResult, notes: RebootNotes) -> RebootOutcome:
    """Translate the playbook's result on one node into the outcome of its reboot."""
    played = result.outcomes[name]
    cause = played.cause or Cause.FAILED
    if played.status is PlaybookStatus.CANCELLED:
        # RUNNING is the status of a change that has started, and whose end nobody has seen.
        return Outcome(name, Status.RUNNING, cause, "stopped; the node may be rebooting, and was not checked", notes)
    if result.error:
        return Outcome(name, Status.FAILED, cause, result.error, notes)
    if played.status is PlaybookStatus.CHANGED:
        # The warnings were about what the reboot would do, and are out of date now.
        return Outcome(name, Status.CHANGED, value=replace(notes, warning=""))
    if played.status is PlaybookStatus.SKIPPED:
        return Outcome(name, Status.SKIPPED, cause, played.error, notes)
    return Outcome(name, choose_status(cause), cause, played.error, notes)


async def _list_other_reboots(node: NodeHandle) -> list[Mute]:
    """Return the team's running reboots of other nodes."""
    running = await node.team.list_running_reboots() if node.team else []
    return [reboot for reboot in running if reboot.node != node.name]


async def _wait_for_other_reboots(node: NodeHandle) -> None:
    """Wait while a member of the team reboots another node, because that may go wrong. Raises SkipError at a stop."""
    while others := await _list_other_reboots(node):
        node.report(f"waiting: {others[0].who} is rebooting {others[0].node}")
        await node.pause(TEAM_POLL)
        node.raise_if_stopped()


async def _wait_for_obstacle(node: NodeHandle, team: Team, announced: Mute) -> RebootOutcome | None:
    """Repeat `_find_obstacle` until it finds one. Return None once the reboot has begun."""
    while not await team.has_begun(announced):
        refusal = await _find_obstacle(node, team, announced)
        if refusal and not await team.has_begun(announced):
            return refusal
        await asyncio.sleep(LOOKOUT_INTERVAL)
    return None


async def _find_obstacle(node: NodeHandle, team: Team, announced: Mute) -> RebootOutcome | None:
    """Return why an announced reboot must not begin after all, or None."""
    claims = await node.list_claims()
    if claims:
        return Outcome(node.name, Status.SKIPPED, Cause.IN_USE, value=RebootNotes(claims=claims))
    for reboot in await team.list_failed_reboots():
        if reboot.node != node.name and reboot.since > announced.since:
            message = f"the reboot of {reboot.node} by {reboot.who} has failed meanwhile"
            return Outcome(node.name, Status.SKIPPED, Cause.OTHER_NODE_FAILED, message)
    return None
