"""Root causes: raise one alert for a failed gateway or controller instead of one per node.

The controller is treated as the parent of all nodes that it cannot reach through its own fault.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from statistics import median

from ...model import Reason, State, Verdict, clean, duration, worst
from .rules import PROBE, REACH, Rule

_NODE_SPECIFIC = re.compile(r"SHA256:\S+|[0-9a-fA-F]*[0-9][0-9a-fA-F:.%]*")


def is_down(verdict: Verdict) -> bool:
    """Whether the node is confirmed to be unreachable."""
    return bool(verdict.reasons) and any(reason.rule == REACH and not reason.soft for reason in verdict.reasons)


def is_unobserved(verdict: Verdict) -> bool:
    """Whether the node delivers no samples, so that the absence of a problem means nothing."""
    return not verdict.known or is_down(verdict) or any(reason.rule == PROBE for reason in verdict.reasons)


def generalise_error(text: str, node: str) -> str:
    """Mask the name, addresses and fingerprints: often the only difference between the errors of many nodes."""
    return _NODE_SPECIFIC.sub("#", re.sub(rf"(?<!\w){re.escape(clean(node))}(?!\w)", "#", text) if node else text)


def assign_blame(verdicts: Mapping[str, Verdict], parents: Mapping[str, str | None]) -> dict[str, Verdict]:
    """Blame each down node on its topmost ancestor in an unbroken chain of down parents.

    A parent that is up, or has no verdict, ends the chain. No node is blamed on itself.
    """
    down = {name for name, verdict in verdicts.items() if is_down(verdict)}
    blamed: dict[str, Verdict] = {}
    for name, verdict in verdicts.items():
        culprit = _find_root(name, down, parents) if name in down else None
        blamed[name] = verdict if verdict.blamed == culprit else replace(verdict, blamed=culprit)
    return blamed


def _find_root(name: str, down: set[str], parents: Mapping[str, str | None]) -> str | None:
    chain = [name]
    parent = parents.get(name)
    while parent is not None and parent in down:
        if parent in chain:
            # The inventory has a cycle. All members blame the alphabetically first one.
            cycle = chain[chain.index(parent) :]
            first = min(cycle)
            return None if first == name else first
        chain.append(parent)
        parent = parents.get(parent)
    return chain[-1] if len(chain) > 1 else None


CONTROLLER = "this machine"
"""The controller's name in verdicts. Node names cannot contain spaces."""
MIN_NODES = 3
"""Nodes that must agree before the controller is suspected; two may fail by coincidence."""
_CLOCK_TOLERANCE = 1.0
"""Seconds within which clocks agree."""
NO_DNS = "no name server"
"""Pseudo-route of nodes that cannot be resolved because no name server answers."""
NO_MEMORY, NO_DISK = "no memory", "no disk"
"""Pseudo-routes for a controller that is short of resources."""
_ROUTE_MESSAGES = {
    "": "no route to {} nodes",
    NO_DNS: "cannot resolve {} nodes: no name server answers",
    NO_MEMORY: "low on memory; {} nodes are unreachable",
    NO_DISK: "disk full; {} nodes are unreachable",
}
_DEFAULT_MESSAGE = "all {} nodes reached from {} are unreachable"


def estimate_skew(clocks: Collection[float]) -> float:
    """Return the clock offset in seconds that over two thirds of the nodes share; 0 if they disagree or match the controller."""
    if len(clocks) < MIN_NODES:
        return 0.0
    middle = median(clocks)
    agree = sum(abs(clock - middle) <= _CLOCK_TOLERANCE for clock in clocks)
    return middle if abs(middle) > _CLOCK_TOLERANCE and agree > 2 / 3 * len(clocks) else 0.0


def find_lost_routes(
    silent: frozenset[str], names: Iterable[str], route: Callable[[str], str | None]
) -> dict[str, list[str]]:
    """Return the nodes of each route on which all nodes are `silent`.

    `route` gives the local address used to reach a node: '' if there is no route, None for a local node or one behind a gateway.
    """
    by_route: dict[str, list[str]] = {}
    if len(silent) >= MIN_NODES:
        for name in names:
            via = route(name)
            if via is not None:
                by_route.setdefault(via, []).append(name)
    return {route: names for route, names in by_route.items() if len(names) >= MIN_NODES and silent.issuperset(names)}


def evaluate_controller(
    lost: Mapping[str, Collection[str]],
    behind: float,
    clock: Rule | None,
    now: float,
    before: Verdict | None,
    outages: Iterable[str] = (),
) -> Verdict:
    """Return the controller's verdict from its `lost` routes, the seconds that its clock is `behind` the nodes, and failed sources."""
    known = {reason.rule + reason.text: min(reason.since, now) for reason in before.reasons} if before else {}
    problems: list[tuple[str, State, str, float | None]] = [
        (REACH, State.CRITICAL, _ROUTE_MESSAGES.get(route, _DEFAULT_MESSAGE).format(len(names), route), None)
        for route, names in lost.items()
    ]
    problems += [(PROBE, State.UNKNOWN, text, None) for text in outages]
    limits = {State.CRITICAL: clock.crit, State.WARNING: clock.warn} if clock else {}
    for state, limit in limits.items():
        if limit and limit.alerts(behind):
            text = f"the clock is {duration(abs(behind))} {'behind' if behind > 0 else 'ahead of'} the nodes"
            problems.append(("clock", state, text, -behind))
            break
    reasons = tuple(
        Reason(rule, state, text, known.get(rule + text, now), value) for rule, state, text, value in problems
    )
    state = worst(*(reason.state for reason in reasons))
    since = min(before.since, now) if before and before.state is state else now  # the clock may have been set back
    return Verdict(CONTROLLER, state, since, reasons=reasons)
