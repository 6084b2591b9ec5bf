"""Fleet-wide results: the report of one check, and verdicts grouped into alerts.

A *verdict* is a node's state with a *reason* for each problem. A *soft* reason is not confirmed yet. A node is *blamed*
on the gateway or the *controller* (the machine on which gridtui runs) whose failure makes it unreachable.

`Verdict.alert` says that a node is unhealthy, and neither muted nor blamed. `Verdict.known` says that it was checked.
A *policy* raises one alert for a group of nodes, and so *covers* the problems of the single nodes that it counts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from ..._base.compat import renamed_keywords, renamed_members
from ...errors import SshError
from ...model import NOTHING, Layer, PingMethod, Reach, Reason, State, Verdict, worst
from ..reboots import Reboot
from .causes import CONTROLLER, is_down
from .policies import PolicyResult, find_covered
from .rules import REACH, Rules

_CATEGORIES = (
    "ok",
    "warning",
    "critical",
    "down",
    "unknown",
    "blamed",
    "maintenance",
    "silenced",
    "acknowledged",
    "asleep",
    "rebooting",
)
_WORST_FIRST = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK)


class BlindSpot(NamedTuple):
    """What a rule cannot see on a node; an item of `Sample.parts["blind_spots"]`."""

    rule: str
    object: str
    """Empty if it is unknown what is hidden."""
    text: str
    fix: str


RUNNING_UPGRADE = BlindSpot(
    rule="packages.broken",
    object="",
    text="an upgrade is running, and what it stops or breaks is known only at its end",
    fix="wait for its end",
)
"""The only blind spot that goes away by itself."""


@dataclass(frozen=True, slots=True)
class NodeReport:
    """One node's result in a check."""

    verdict: Verdict
    reach: Reach | None = None
    metrics: Mapping[str, float] = field(default_factory=lambda: NOTHING)
    """Measured in this run, including round trips."""
    rules: Rules | None = None
    """The applied rules, for thresholds in performance data."""
    changed: bool = False
    """Whether the verdict changed since the previous run. With `damp`: whether there is news since the last such run.

    `damp` is the parameter of a check in which a state changes only when consecutive runs agree.
    """
    setup_error: SshError | None = None
    """An error that the user must fix: a host key, a rejected login or an unknown name."""
    parts: Mapping[str, Any] = field(default_factory=lambda: NOTHING, repr=False, compare=False)
    """`Sample.parts`, for the metrics of single GPUs."""
    ended: tuple[str, ...] = ()
    """With `damp`: the problems that an earlier run reported and that have ended, as texts."""
    ended_keys: tuple[str, ...] = field(default=(), kw_only=True, repr=False)
    """Private: the `Reason.key` of each of `ended`."""

    @property
    def name(self) -> str:
        return self.verdict.node

    @property
    def blind_spots(self) -> tuple[BlindSpot, ...]:
        """What the rules could not see. It does not affect the state."""
        return tuple(self.parts.get("blind_spots", ()))

    @property
    def up(self) -> bool:
        """Whether the node was checked and is not down."""
        return not is_down(self.verdict) and not self.unknown

    @property
    def down(self) -> bool:
        return is_down(self.verdict)

    @property
    def unknown(self) -> bool:
        """Whether the node was not checked in time."""
        if self.verdict.state is not State.UNKNOWN:
            return False
        # UNKNOWN is not enough: a node that was checked but sends no samples is UNKNOWN too. An unchecked node has no
        # reason for its state, or its `reach` (the result of trying to reach it) is missing or still pending.
        return not self.verdict.reasons or self.reach is None or self.reach.pending

    @property
    def layer(self) -> Layer | None:
        """The first layer that failed, if the node is down."""
        return self.verdict.layer

    @property
    def method(self) -> PingMethod | None:
        """How the round trips were measured."""
        return self.reach.method if self.reach else None


@renamed_members(here="controller")
@renamed_keywords(here="controller")
@dataclass(frozen=True, slots=True)
class CheckReport:
    """The result of one check."""

    time: float
    """Start, in seconds since the epoch."""
    seconds: float
    nodes: tuple[NodeReport, ...] = ()
    """In inventory order."""
    controller: NodeReport | None = None
    """The controller, if it has a problem or had one in the previous run."""

    left_out: tuple[str, ...] = ()
    """Unreadable inventory files, whose nodes were not checked."""
    policies: tuple[PolicyResult, ...] = ()
    reboots: tuple[Reboot, ...] = ()
    """The reboots that earlier runs have not reported."""

    @property
    def all(self) -> tuple[NodeReport, ...]:
        """The controller, if reported, followed by the nodes."""
        return (self.controller, *self.nodes) if self.controller else self.nodes

    @property
    def state(self) -> State:
        """The worst state of the policies, and of the active alerts that no policy covers.

        It is UNKNOWN if no node was selected. If the inventory is incomplete, it is UNKNOWN instead of OK.
        """
        if not self.nodes:
            return State.UNKNOWN

        states = [result.state for result in self.policies]
        if self.left_out:
            states.append(State.UNKNOWN)

        covered: set[tuple[str, str]] = set()
        if self.policies:
            covered = find_covered(self.policies, {node.name: node.verdict for node in self.nodes})
        states += [_find_uncovered_state(node.verdict, covered) for node in self.all if node.verdict.alert]
        return worst(*states)

    @property
    def counts(self) -> Mapping[str, int]:
        """Nodes per category. Only `total` and `up` overlap with others; a healthy node is `ok` even if muted."""
        counts = Counter(_categorise(node) for node in self.nodes)
        return {
            "total": len(self.nodes),
            "up": sum(node.up for node in self.nodes),
            **{category: counts[category] for category in _CATEGORIES},
        }


def _find_uncovered_state(verdict: Verdict, covered: set[tuple[str, str]]) -> State:
    """Return a node's state without the problems that are acknowledged, or `covered` by a policy (node and key)."""
    confirmed = [reason for reason in verdict.reasons if not reason.soft]
    uncovered = [
        reason
        for reason in confirmed
        if (verdict.node, reason.key) not in covered and reason.key not in verdict.acknowledged
    ]
    if len(uncovered) == len(confirmed):
        return verdict.state  # nothing is left out, and a node can be UNKNOWN without any reason
    return worst(*(reason.state for reason in uncovered))


def _categorise(node: NodeReport) -> str:
    """Return the one of `_CATEGORIES` in which a node is counted."""
    verdict = node.verdict
    if verdict.state is State.OK:
        return "ok"
    if verdict.maintenance:
        return "maintenance"
    if verdict.asleep:
        return "asleep"
    if verdict.blamed is not None:
        return "blamed"
    if verdict.mute is not None:
        return verdict.mute.kind.value  # such as `silenced`, `acknowledged` or `rebooting`
    if node.down and REACH not in verdict.rebooting:
        return "down"
    return find_unplanned_state(verdict).name.lower()


def find_unplanned_state(verdict: Verdict) -> State:
    """Return a node's state without the problems that a planned reboot explains, such as a refused login."""
    unplanned = [reason for reason in verdict.reasons if not reason.soft and reason.key not in verdict.rebooting]
    if verdict.rebooting and unplanned:
        return worst(*(reason.state for reason in unplanned))
    return verdict.state


@dataclass(frozen=True, slots=True)
class Alert:
    """An unhealthy node."""

    verdict: Verdict
    behind: tuple[str, ...] = ()
    """Nodes that are unreachable because this one is down."""

    @property
    def node(self) -> str:
        return self.verdict.node

    @property
    def reasons(self) -> Sequence[Reason]:
        """Confirmed reasons, worst first."""
        return [reason for reason in self.verdict.reasons if not reason.soft]

    @property
    def since(self) -> float:
        return self.verdict.since


@dataclass(frozen=True, slots=True)
class AlertGroups:
    """A fleet's alerts, worst and newest first."""

    active: tuple[Alert, ...] = ()
    muted: tuple[Alert, ...] = ()
    """Acknowledged, silenced or in maintenance."""


def _rank_alert(alert: Alert) -> tuple[bool, int, bool, float]:
    """Return a sort key: the controller first, as it may explain the rest. Then worst, down and newest first."""
    verdict = alert.verdict
    is_node = alert.node != CONTROLLER
    is_reachable = verdict.layer is None  # only a node that is down has a failed layer
    return (is_node, _WORST_FIRST.index(verdict.state), is_reachable, -verdict.problem_since)


def group_alerts(verdicts: Iterable[Verdict]) -> AlertGroups:
    """Return one alert per unhealthy node. A blamed node gets none, but is listed in that of the node it is blamed on.

    Nodes that are asleep or not checked yet are skipped.
    """
    behind: dict[str, list[str]] = {}
    unhealthy: dict[str, Verdict] = {}
    for verdict in verdicts:
        if verdict.state is State.OK or not verdict.known or verdict.asleep:
            continue
        if verdict.blamed is not None:
            behind.setdefault(verdict.blamed, []).append(verdict.node)
        else:
            unhealthy[verdict.node] = verdict

    # Nodes may still be blamed on a gateway that has just recovered. That gateway gets no alert, so none lists them.
    alerts = [Alert(verdict, tuple(behind.pop(name, ()))) for name, verdict in unhealthy.items()]
    alerts.sort(key=_rank_alert)
    return AlertGroups(
        active=tuple(alert for alert in alerts if alert.verdict.alert),
        muted=tuple(alert for alert in alerts if not alert.verdict.alert),
    )
