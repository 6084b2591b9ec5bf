"""The alerts that `gridtui alerts` lists and `gridtui ack` acknowledges: the watcher's, where it knows the node."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from .. import inventory as inventories
from ..errors import StateError
from ..model import MuteKind, Reason, ReasonPhase, State, Verdict, duration, worst
from ..model.metrics import CHECK
from ..monitor.health import CONTROLLER, CheckReport, NodeReport, rules_for
from ..monitor.health.causes import is_unobserved
from ..monitor.health.messages import is_recovering
from ..monitor.health.mutes import OUTAGE_KEYS, apply_mutes, drop_ended_acknowledgements
from ..monitor.health.policies import bind_policies, evaluate_policies
from ..monitor.health.rules import REACH
from ..monitor.team.verdicts import add_problems, count_new_faults
from .check import recall_verdicts

if TYPE_CHECKING:
    from .core import FleetCore

_OUTAGE_NOTICE = 90.0
"""Seconds in which a watcher notices an outage, even if its own connection stays open, as when sshd has stopped."""


class AlertSurvey(NamedTuple):
    """The health of some nodes, and who has judged it."""

    report: CheckReport
    from_watcher: frozenset[str] = frozenset()
    """The nodes whose verdict is the watcher's. The others were checked from this machine."""


async def survey_alerts(
    fleet: FleetCore,
    where: str,
    exclude: str,
    *,
    max_runtime: float | None = None,
    on_error: Callable[[StateError], None] | None = None,
    on_warning: Callable[[str], None],
    recheck_healthy: bool = False,
) -> AlertSurvey:
    """Find the alerts of the selected nodes. This stores nothing but the team's mutes.

    With `recheck_healthy`, the nodes that the watcher finds healthy are checked too, because a problem may be new.
    """
    started = time.time()
    selection = inventories.combine_selections(where, exclude, fleet.inventory) if fleet.live.watcher else None
    candidates = fleet.selector.candidates(selection) if selection else []
    verdicts = await _ask_watcher(fleet, on_warning)
    controller = verdicts.pop(CONTROLLER, None)
    for name, verdict in verdicts.items():
        if verdict.reasons:
            verdicts[name] = count_new_faults(verdict, rules_for(fleet.nodes[name], fleet.settings))
    if recheck_healthy:
        verdicts = {name: verdict for name, verdict in verdicts.items() if verdict.state is not State.OK}

    async def check(where: str, exclude: str) -> CheckReport:
        seconds_left = max_runtime and max(1.0, max_runtime - (time.time() - started))
        return await fleet.queries.check(
            where, exclude, max_runtime=seconds_left, on_error=on_error, keep=False, _alone=True
        )

    if selection is None or not verdicts:
        return AlertSurvey(await check(where, exclude))

    unknown = [name for name in candidates if name not in verdicts]
    names = candidates
    own = CheckReport(started, seconds=0.0, left_out=fleet.inventory.left_out)
    if selection.needs:  # a condition such as `load>2` needs measurements
        own = await check(where, exclude)
        names = [node.name for node in own.nodes]
    elif unknown:
        own = await check(fleet.fold(unknown), exclude="")

    reports = {node.name: node for node in own.nodes}
    if not recheck_healthy:
        # A node that is down behind its parent is listed only in the parent's alert.
        causes = {verdicts[name].blamed for name in verdicts.keys() & names}
        names = [*names, *sorted(name for name in verdicts.keys() - names if name in causes)]
    from_watcher = frozenset(verdicts.keys() & names)

    # The watcher may be a minute behind. And some problems are known only to a machine that saw them begin, as when a
    # nightly job failed before a reboot.
    remembered = await recall_verdicts(fleet.access)
    for name in sorted(from_watcher & remembered.keys()):
        if outage := _find_missed_outage(remembered[name], verdicts[name]):
            age = duration(time.time() - outage.since)
            on_warning(f"this machine has found {name} down {age} ago; the watcher may need a minute to notice that")
    doubtful = [name for name in from_watcher & remembered.keys() if _list_missed(remembered[name], verdicts[name])]
    if doubtful:
        second_look = await check(fleet.fold(doubtful), exclude="")
        for node in second_look.nodes:
            missed = _list_missed(node.verdict, verdicts[node.name])
            verdicts[node.name] = add_problems(verdicts[node.name], missed, source="this machine")
            for reason in missed:
                text = f"the watcher has no alert for a problem that this machine finds: {node.name}: {reason.text}"
                on_warning(f"{text}; to make it measure again, run `gridtui check` on {fleet.inventory.watcher}")

    store = fleet.alerts.store
    for name in from_watcher:
        mutes = drop_ended_acknowledgements(store.get_applicable(name))
        team_alerts = store.team_alerts.get(name, ())
        reports[name] = NodeReport(apply_mutes(verdicts[name], mutes, time.time(), team_alerts=team_alerts))
    nodes = tuple(reports[name] for name in names)

    members, _warnings = bind_policies(fleet.settings, fleet.inventory)
    policies = evaluate_policies(members, {node.name: node.verdict for node in nodes}) if members else ()
    report = replace(own, time=time.time(), nodes=nodes, policies=tuple(policies))
    if controller and not report.controller and not recheck_healthy:
        report = replace(report, controller=NodeReport(_name_watcher(controller, fleet.inventory.watcher)))
    return AlertSurvey(report, from_watcher)


def _find_missed_outage(own: Verdict, watched: Verdict) -> Reason | None:
    """Return the outage that this machine has just seen begin, if the watcher sees none.

    It raises no alert, because the fault may be in this machine's network.
    """
    if any(reason.rule == REACH for reason in watched.reasons):
        return None
    for reason in own.reasons:
        if reason.rule == REACH and not is_recovering(reason) and time.time() - reason.since < _OUTAGE_NOTICE:
            return reason
    return None


def _list_missed(own: Verdict, watched: Verdict) -> list[Reason]:
    """Return the unmuted problems that this machine has seen, even once, and that the watcher has not confirmed.

    That includes one that has become worse here. Both must reach the node.
    """
    is_silent = own.maintenance or (own.mute and own.mute.kind is not MuteKind.ACKNOWLEDGED)
    if is_silent or is_unobserved(own) or is_unobserved(watched):
        return []
    confirmed = {reason.key: reason.state for reason in watched.reasons if not reason.soft}

    def is_missed(reason: Reason) -> bool:
        # A verdict's mute says only that its confirmed problems are covered.
        is_acknowledged = not reason.soft and (own.mute or reason.key in own.acknowledged)
        if is_acknowledged or reason.key in OUTAGE_KEYS:
            return False
        watched_state = confirmed.get(reason.key, State.OK)
        return worst(watched_state, reason.state) is not watched_state

    lasting = [reason for reason in own.reasons if not is_recovering(reason) and not _is_old_check_value(reason)]
    return [reason for reason in lasting if is_missed(reason)]


def _is_old_check_value(reason: Reason) -> bool:
    """Whether a problem is a value that a failing check no longer delivers, such as the days of a certificate.

    The watcher may have seen its repair.
    """
    return reason.phase is ReasonPhase.UNMEASURED and reason.rule.startswith(f"{CHECK}.")


async def _ask_watcher(fleet: FleetCore, on_warning: Callable[[str], None]) -> dict[str, Verdict]:
    """Exchange mutes with the watcher, and return its verdicts; none if there is no watcher, or it fails."""
    watcher = fleet.live.watcher
    if watcher is None:
        return {}
    from ..monitor.team.protocol import WatcherError
    from ..nodes.watcher_link import describe_failure

    async with fleet.access.hold_connections():
        await watcher.sync()
        try:
            verdicts = await watcher.fetch_verdicts()
        except WatcherError as error:
            on_warning(describe_failure(error, "checking from this machine, with the mutes that are known here"))
            return {}
    if watcher.answer:
        for fault in watcher.answer.list_faults(watcher.name):
            on_warning(str(fault))
    if missing_checks := watcher.describe_missing_checks():
        on_warning(f"{missing_checks}; fix: add them to its inventory; until then, only `gridtui check` runs them")
    return verdicts


def _name_watcher(controller: Verdict, watcher: str | None) -> Verdict:
    """Return the verdict on the watcher's machine, with texts that cannot be mistaken for this machine's."""
    reasons = [replace(reason, text=f"on the watcher {watcher}: {reason.text}") for reason in controller.reasons]
    return replace(controller, reasons=tuple(reasons))
