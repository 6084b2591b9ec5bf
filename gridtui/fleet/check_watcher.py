"""Add to a check's report the problems that the team's watcher sees, and that the check cannot see itself.

The watcher may have more rights than this login, and it has watched all along. So a check that finds nothing does not
prove that root's containers run, or that no service keeps restarting.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from ..model import Reason, Verdict
from ..monitor.health import CheckReport, NodeReport
from ..monitor.health.policies import bind_policies, evaluate_policies
from ..monitor.team.verdicts import add_problems, count_new_faults, hides_containers, list_hidden_problems

if TYPE_CHECKING:
    from ..monitor.mutes import MuteStore
    from ..nodes.access import NodeAccess
    from ..nodes.watcher_link import WatcherLink


async def add_watched_problems(
    report: CheckReport,
    access: NodeAccess,
    watcher: WatcherLink,
    mutes: MuteStore,
    *,
    damp: bool,
    max_runtime: float | None,
) -> CheckReport:
    """Return the report with the watcher's further problems, or else itself. Nothing of them is stored.

    A check without `damp` says how the nodes are now. So within its `max_runtime`, the watcher first measures those
    again that have such a problem, or containers that only it can see.
    """
    hidden = _find_hidden_problems(report, watcher.verdicts, damp=damp)
    # The watcher measures only the first nodes of a long list.
    doubtful = [*hidden, *sorted(_find_hidden_containers(report, watcher) - hidden.keys())]
    if doubtful and not damp:
        seconds_left = None if max_runtime is None else report.time + max_runtime - time.time()
        with suppress(TimeoutError):  # the problems that we know of still count
            async with asyncio.timeout(seconds_left):
                await watcher.measure_again(doubtful)
        if not watcher.error:
            hidden = _find_hidden_problems(report, watcher.verdicts, damp=damp)
    if not hidden:
        return report

    def complete(node: NodeReport) -> NodeReport:
        if node.name not in hidden:
            return node
        verdict = add_problems(node.verdict, hidden[node.name])
        return replace(node, verdict=mutes.apply(verdict, time.time(), watched_since=report.time))

    nodes = tuple(complete(node) for node in report.nodes)
    members, _warnings = bind_policies(access.settings, access.inventory)
    policies = evaluate_policies(members, {node.name: node.verdict for node in nodes})
    return replace(report, nodes=nodes, policies=tuple(policies), seconds=time.time() - report.time)


def _find_hidden_problems(
    report: CheckReport, verdicts: Mapping[str, Verdict], *, damp: bool
) -> dict[str, list[Reason]]:
    """Return the problems in the watcher's `verdicts` that the check cannot see, by node."""
    hidden = {}
    for node in report.nodes:
        watched = verdicts.get(node.name)
        if watched is None or node.rules is None:
            continue
        if not damp:
            watched = count_new_faults(watched, node.rules)
        if problems := list_hidden_problems(node, watched):
            hidden[node.name] = problems
    return hidden


def _find_hidden_containers(report: CheckReport, watcher: WatcherLink) -> set[str]:
    """Return the nodes with containers that the watcher can see, and the check cannot."""
    blind_here = {node.name for node in report.nodes if hides_containers(node.blind_spots)}
    return blind_here & watcher.nodes_with_visible_containers
