"""Root causes: raise one alert for a failed gateway or controller instead of one per node.

A node's *parent* is the node through which it is reached, such as a gateway. A node that is down because of its parent
is *blamed* on it, and raises no alert. The *controller* is the machine on which gridtui runs. It is treated as the
parent of all nodes that it cannot reach through its own fault.

A node's *route* is the controller's local address from which it is reached, or '' if there is no route.

A *verdict* is a node's state, with a *reason* for each problem. A *soft* reason is not confirmed yet. The rule `REACH`
fails if a node is down, and the rule `PROBE` if it delivers no samples.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from statistics import median

from ...model import Layer, Node, PingMethod, Reach, Reason, State, Verdict, clean, duration, worst
from .rules import PROBE, REACH, Rule
from .state import Onset

_NODE_SPECIFIC = re.compile(r"SHA256:\S+|[0-9a-fA-F]*[0-9][0-9a-fA-F:.%]*")
"""Matches a fingerprint, or a number or address such as `22`, `192.0.2.4` and `fe80::1`."""


def is_down(verdict: Verdict) -> bool:
    """Whether the node is confirmed to be unreachable."""
    if not verdict.reasons:
        return False
    return any(reason.rule == REACH and not reason.soft for reason in verdict.reasons)


def is_unobserved(verdict: Verdict) -> bool:
    """Whether the node delivers no samples, so that the absence of a problem means nothing."""
    return not verdict.known or is_down(verdict) or any(reason.rule == PROBE for reason in verdict.reasons)


def is_observed(verdict: Verdict, key: str) -> bool:
    """Whether a verdict would have the problem with this key, if that existed."""
    return key in verdict.tested_keys or not is_unobserved(verdict)


def is_answering(reach: Reach) -> bool:
    """Whether something has refused or accepted the connection to a node that is down."""
    is_refused = reach.tcp_failure is not None and reach.tcp_failure.is_refused
    return is_refused or reach.failed in (Layer.BANNER, Layer.LOGIN, Layer.SHELL)


@dataclass(frozen=True, slots=True)
class DownNode:
    """The evidence about a node that is down."""

    node: Node
    reach: Reach
    onset: Onset | None
    is_muted: bool
    has_team_alert: bool
    """Whether the team's watcher alerts for this outage. It may have seen more of its beginning."""


def has_own_cause(name: str, find_down: Callable[[str], DownNode | None]) -> bool:
    """Whether a node must not be blamed on its parent, although both are down.

    Weaker evidence is enough if a mute would otherwise hide the node.
    `find_down` returns None for a node that is not known to be down.
    """
    chain: dict[str, DownNode] = {}
    current = find_down(name)
    while current and current.node.name not in chain:  # the inventory may have a cycle
        chain[current.node.name] = current
        current = find_down(current.node.parent or "")

    if len(chain) < 2:
        return False
    child, *ancestors = chain.values()
    parent = ancestors[0]
    if child.has_team_alert:
        return True
    if child.reach.method is PingMethod.SSH and parent.reach.failed is not Layer.ICMP:
        return False  # open connections outlive the sshd of a jump host, so the times say nothing
    if _measure_survival(parent, child) > _PARENT_LAG:
        return True

    would_be_hidden = any(ancestor.is_muted for ancestor in ancestors)
    has_outlived_parent = _measure_survival(child, parent) > _TOGETHER
    return would_be_hidden and (has_outlived_parent or _is_path_open(child, parent))


def _is_path_open(child: DownNode, parent: DownNode) -> bool:
    """Whether an answer of the node, or of its parent, shows that the parent has not cut it off."""
    has_jump_host = child.reach.method is PingMethod.SSH
    is_forwarded_port = child.node.address == parent.node.address
    if has_jump_host or is_forwarded_port:
        return False
    return is_answering(child.reach) or is_answering(parent.reach)


def _measure_survival(survivor: DownNode, other: DownNode) -> float:
    """Return for how many seconds a node was still seen up after the other was seen down; at most 0 if it was not.

    If both have fallen silent, a node counts as up for as long as it answered at all, even if it refused our login.
    """
    if survivor.onset is None or other.onset is None:
        return 0.0
    last_seen = survivor.onset.last_up
    are_both_silent = survivor.onset.layer is Layer.ICMP and other.onset.layer is Layer.ICMP
    if are_both_silent:
        last_seen = max(last_seen, survivor.onset.last_answer)
    return last_seen - other.onset.first_down


def generalise_error(text: str, node: str) -> str:
    """Replace the node's name, numbers, addresses and fingerprints in an error by `#`.

    They are often the only difference between the errors of many nodes.
    """
    if node:
        name = re.escape(clean(node))
        text = re.sub(rf"(?<!\w){name}(?!\w)", "#", text)  # only as a whole word
    return _NODE_SPECIFIC.sub("#", text)


def assign_blame(verdicts: Mapping[str, Verdict], parents: Mapping[str, str | None]) -> dict[str, Verdict]:
    """Return the verdicts with `blamed` set: to the topmost ancestor in an unbroken chain of down parents.

    Only nodes that are down are blamed, and none on itself. The chain ends at a parent that is up, has no verdict, or
    cannot be the cause.
    """
    down = {name: verdict for name, verdict in verdicts.items() if is_down(verdict)}
    blamed: dict[str, Verdict] = {}
    for name, verdict in verdicts.items():
        culprit = _find_root(name, down, parents) if name in down else None
        blamed[name] = verdict if verdict.blamed == culprit else replace(verdict, blamed=culprit)
    return blamed


def _find_root(name: str, down: Mapping[str, Verdict], parents: Mapping[str, str | None]) -> str | None:
    """Follow the parents of `name` while they are down, and return the last one; None if there is none to blame."""
    chain = [name]
    parent = parents.get(name)
    while parent is not None and parent in down and _can_explain(down[parent], down[chain[-1]]):
        if parent in chain:
            # The inventory has a cycle. All members blame the alphabetically first one.
            cycle = chain[chain.index(parent) :]
            first = min(cycle)
            return None if first == name else first
        chain.append(parent)
        parent = parents.get(parent)
    return chain[-1] if len(chain) > 1 else None


def _can_explain(parent: Verdict, child: Verdict) -> bool:
    """Whether a parent's outage can be why its child is down.

    A parent that still answers, as with a stopped sshd, does not make a child fall silent. A child behind a jump host
    is not pinged, so it never counts as silent.
    """
    parent_answers = parent.layer not in (None, Layer.ICMP)
    child_is_silent = child.layer is Layer.ICMP
    return not (parent_answers and child_is_silent)


CONTROLLER = "this machine"
"""The controller's name in verdicts. Node names cannot contain spaces."""
WATCHER = "the watcher"
"""Replaces `CONTROLLER` in the history that the team's watcher has recorded, when another machine shows it."""
OBSERVERS = (CONTROLLER, WATCHER)
MIN_NODES = 3
"""Nodes that must agree before the controller is suspected; two may fail by coincidence."""
_TOGETHER = 30.0
"""Seconds within which the nodes fail when a parent does, or when the controller loses its network."""
_PARENT_LAG = 10.0
"""Seconds for which a failed parent may still look up after its child was seen down."""
_CLOCK_TOLERANCE = 1.0
"""Seconds within which clocks agree."""
NO_DNS = "no name server"
"""Pseudo-route of nodes that cannot be resolved because no name server answers."""
NO_MEMORY = "no memory"
"""Pseudo-route of nodes that seem down because the controller is short of memory."""
NO_DISK = "no disk"
"""Pseudo-route of nodes that seem down because the controller's disk is full."""
_ROUTE_MESSAGES = {
    "": "no route to {} nodes",
    NO_DNS: "cannot resolve {} nodes: no name server answers",
    NO_MEMORY: "low on memory; {} nodes are unreachable",
    NO_DISK: "disk full; {} nodes are unreachable",
}
_DEFAULT_MESSAGE = "all {} nodes reached from {} are unreachable"
"""These messages are filled with the number of nodes, and the route."""


def estimate_skew(clocks: Collection[float]) -> float:
    """Return the seconds by which the controller's clock is behind most nodes, given the offset of each node.

    The result is 0 unless over two thirds of the nodes agree with each other, and disagree with the controller.
    """
    if len(clocks) < MIN_NODES:
        return 0.0
    offset = median(clocks)
    agreeing = sum(abs(clock - offset) <= _CLOCK_TOLERANCE for clock in clocks)
    if abs(offset) > _CLOCK_TOLERANCE and agreeing > 2 / 3 * len(clocks):
        return offset
    return 0.0


def find_lost_routes(
    silent: frozenset[str], names: Iterable[str], route: Callable[[str], str | None]
) -> dict[str, list[str]]:
    """Return the routes on which all nodes are silent, each with its nodes. A route needs at least `MIN_NODES`.

    `names` are all nodes. `silent` are those that are down and do not even answer pings.

    `route` gives the local address that is used to reach a node. It gives '' if there is no route, and None for a local
    node or one behind a gateway.
    """
    if len(silent) < MIN_NODES:
        return {}

    nodes_by_route: dict[str, list[str]] = {}
    for name in names:
        address = route(name)
        if address is not None:
            nodes_by_route.setdefault(address, []).append(name)
    return {
        address: nodes
        for address, nodes in nodes_by_route.items()
        if len(nodes) >= MIN_NODES and silent.issuperset(nodes)
    }


def have_failed_together(verdicts: Iterable[Verdict]) -> bool:
    """Whether enough of a lost route's nodes have failed at once, and unexpectedly, to suspect the controller.

    The `verdicts` have their mutes. Nodes that are switched off one by one, or in maintenance, speak for themselves.
    """
    starts = [verdict.problem_since for verdict in verdicts if verdict.alert]
    latest = max(starts, default=0.0)
    return sum(latest - start <= _TOGETHER for start in starts) >= MIN_NODES


def evaluate_controller(
    lost: Mapping[str, Collection[str]],
    behind: float,
    clock: Rule | None,
    now: float,
    before: Verdict | None,
    outages: Iterable[str] = (),
) -> Verdict:
    """Return the verdict about the controller itself. `before` is the previous one.

    `lost` has the nodes of each lost route. `behind` is the seconds by which the controller's clock is behind the
    nodes, and `clock` has the thresholds for that. Each of `outages` describes a failed source of samples.
    """
    # A problem that continues keeps its start time. `min` is for a clock that was set back.
    starts = {}
    if before:
        starts = {reason.rule + reason.text: min(reason.since, now) for reason in before.reasons}

    def build_reason(rule: str, state: State, text: str, value: float | None = None) -> Reason:
        return Reason(rule, state, text, starts.get(rule + text, now), value)

    reasons = []
    for route, names in lost.items():
        message = _ROUTE_MESSAGES.get(route, _DEFAULT_MESSAGE)
        reasons.append(build_reason(REACH, State.CRITICAL, message.format(len(names), route)))
    reasons += [build_reason(PROBE, State.UNKNOWN, outage) for outage in outages]

    clock_state = _judge_skew(behind, clock) if clock else State.OK
    if clock_state is not State.OK:
        direction = "behind" if behind > 0 else "ahead of"
        distance = duration(abs(behind))
        text = f"the clock is {distance} {direction} the nodes"
        reasons.append(build_reason("clock", clock_state, text, value=-behind))  # as for nodes, positive is ahead

    state = worst(*(reason.state for reason in reasons))
    since = now
    if before and before.state is state:
        since = min(before.since, now)
    return Verdict(CONTROLLER, state, since, reasons=tuple(reasons))


def _judge_skew(seconds: float, rule: Rule) -> State:
    """Return the state of the worst threshold that an offset of the clock violates."""
    if rule.crit and rule.crit.alerts(seconds):
        return State.CRITICAL
    if rule.warn and rule.warn.alerts(seconds):
        return State.WARNING
    return State.OK
