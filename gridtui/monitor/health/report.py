"""Fleet-wide results: the report of one check, and verdicts grouped into alerts."""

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
from .rules import Rules


class BlindSpot(NamedTuple):
    """What a rule cannot see on a node; an item of `Sample.parts["blind_spots"]`."""

    rule: str
    object: str
    """Empty if it is unknown what is hidden."""
    text: str
    fix: str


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
    """Whether the verdict changed since the previous run; with `damp`, whether there is news since the last such run."""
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
        return not self.verdict.reasons or self.reach is None or self.reach.pending

    @property
    def layer(self) -> Layer | None:
        return self.verdict.layer

    @property
    def method(self) -> PingMethod | None:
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
    """Those that earlier runs have not reported."""

    @property
    def all(self) -> tuple[NodeReport, ...]:
        """The controller, if reported, followed by the nodes."""
        return (self.controller, *self.nodes) if self.controller else self.nodes

    @property
    def state(self) -> State:
        """The worst state of the policies and the active alerts that they do not cover. UNKNOWN if nothing was selected, and instead of OK if the inventory is incomplete."""
        if not self.nodes:
            return State.UNKNOWN
        least = State.UNKNOWN if self.left_out else State.OK
        states = [least, *(result.state for result in self.policies)]
        covered = find_covered(self.policies, {node.name: node.verdict for node in self.nodes}) if self.policies else ()
        for node in self.all:
            verdict = node.verdict
            if verdict.alert:
                reasons = [reason for reason in verdict.reasons if not reason.soft]
                own = [
                    reason.state
                    for reason in reasons
                    if (node.name, reason.key) not in covered and reason.key not in verdict.acknowledged
                ]
                states += [verdict.state] if len(own) == len(reasons) else own
        return worst(*states)

    @property
    def counts(self) -> Mapping[str, int]:
        """Nodes per category. Only `total` and `up` overlap with others; a healthy node is `ok` even if muted."""
        counts = Counter(_categorise(node) for node in self.nodes)
        states = ("ok", "warning", "critical", "down", "unknown", "blamed")
        kinds = (*states, "maintenance", "silenced", "acknowledged", "asleep", "rebooting")
        return {
            "total": len(self.nodes),
            "up": sum(node.up for node in self.nodes),
            **{kind: counts[kind] for kind in kinds},
        }


def _categorise(node: NodeReport) -> str:
    verdict = node.verdict
    if verdict.state is State.OK:
        return "ok"
    if verdict.maintenance or verdict.asleep:
        return "maintenance" if verdict.maintenance else "asleep"
    if verdict.blamed is not None:
        return "blamed"
    if verdict.mute is not None:
        return verdict.mute.kind.value
    return "down" if node.down else verdict.state.name.lower()


_ORDER = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK)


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


def _alert_key(alert: Alert) -> tuple[bool, int, bool, float]:
    # The controller comes first because it may explain the rest.
    return (
        alert.node != CONTROLLER,
        _ORDER.index(alert.verdict.state),
        alert.verdict.layer is None,
        -alert.verdict.problem_since,
    )


def group_alerts(verdicts: Iterable[Verdict]) -> AlertGroups:
    """Return one alert per unhealthy node, with blamed nodes under their parent. Pending and sleeping nodes are skipped."""
    behind: dict[str, list[str]] = {}
    unhealthy: dict[str, Verdict] = {}
    for verdict in verdicts:
        if verdict.state is State.OK or not verdict.known or verdict.asleep:
            continue
        if verdict.blamed is not None:
            behind.setdefault(verdict.blamed, []).append(verdict.node)
        else:
            unhealthy[verdict.node] = verdict
    # A parent may recover just before its children; they are then in no entry.
    alerts = [Alert(verdict, tuple(behind.pop(name, ()))) for name, verdict in unhealthy.items()]
    alerts.sort(key=_alert_key)
    return AlertGroups(
        tuple(alert for alert in alerts if alert.verdict.alert),
        tuple(alert for alert in alerts if not alert.verdict.alert),
    )
