"""How node states are displayed. Each has a glyph and a label, so it is readable without colour.

A node's status has two parts. Its "reach" is the result of the latest attempt to contact it. Its "verdict" is the
judgement of its health, which takes several samples to change. A layer is a step of the connection, such as icmp, tcp
or login. A role is the meaning of a text, and decides its colour.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum

from ...model import Layer, MuteKind, State, Status

MUTE_GLYPHS = {
    MuteKind.ACKNOWLEDGED: "✓",
    MuteKind.SILENCED: "~",
    MuteKind.MAINTENANCE: "‖",
    MuteKind.ASLEEP: "z",
    MuteKind.REBOOTING: "~",
}
GRADE_ROLES: Mapping[str, str] = {"A": "ok", "B": "ok", "C": "warning", "D": "critical", "F": "critical"}
STATE_ROLES = {State.OK: "ok", State.WARNING: "warning", State.CRITICAL: "critical", State.UNKNOWN: "unknown"}


def usage_role(percent: float | None) -> str:
    """Return the role for a bar of usage. Busy is not a problem, so the bar only gets brighter.

    The roles `flow0` to `flow6` are colours for amounts, from dark to bright.
    """
    is_busy = percent is not None and percent >= 69.5  # what is displayed as 70% or more
    return "flow5" if is_busy else "flow2"


class StateKind(IntEnum):
    """The states that a node can be displayed in. The worst comes first, as in the default sort order."""

    DOWN = 0
    CRITICAL = 1
    WARNING = 2
    UNKNOWN = 3
    PENDING = 4
    EXPLAINED = 5
    MAINTENANCE = 6
    UP = 7


ROLES = {
    StateKind.DOWN: "critical",
    StateKind.CRITICAL: "critical",
    StateKind.WARNING: "warning",
    StateKind.UNKNOWN: "unknown",
    StateKind.PENDING: "dim",
    StateKind.EXPLAINED: "dim",
    StateKind.MAINTENANCE: "dim",
    StateKind.UP: "ok",
}

GLYPHS = {
    StateKind.DOWN: "✖",
    StateKind.CRITICAL: "◆",
    StateKind.WARNING: "▲",
    StateKind.UNKNOWN: "?",
    StateKind.PENDING: "○",
    StateKind.EXPLAINED: "↳",
    StateKind.MAINTENANCE: "‖",
    StateKind.UP: "●",
}

STATE_LABELS = {
    StateKind.DOWN: "down",
    StateKind.CRITICAL: "critical",
    StateKind.WARNING: "warning",
    StateKind.UNKNOWN: "unknown",
    StateKind.PENDING: "pending",
    StateKind.EXPLAINED: "cut off",
    StateKind.MAINTENANCE: "maintenance",
    StateKind.UP: "up",
}


@dataclass(frozen=True, slots=True)
class DisplayState:
    """How a node's state is shown in a list."""

    kind: StateKind
    label: str
    """`up`, `down: tcp`, `behind gw1`, ..."""
    no_data: bool = False
    """The node has no current values, so its row shows the reason instead."""

    @property
    def glyph(self) -> str:
        return GLYPHS[self.kind]

    @property
    def role(self) -> str:
        return ROLES[self.kind]


_UP = DisplayState(StateKind.UP, "up")
_WARNING = DisplayState(StateKind.WARNING, "warning")
_FLAPPING = DisplayState(StateKind.WARNING, "flapping")
_CRITICAL = DisplayState(StateKind.CRITICAL, "critical")
_UNKNOWN = DisplayState(StateKind.UNKNOWN, "unknown")
_NEEDS_LOGIN = DisplayState(StateKind.UNKNOWN, "needs login", no_data=True)
_PENDING = DisplayState(StateKind.PENDING, "pending", no_data=True)
_MAINTENANCE = DisplayState(StateKind.MAINTENANCE, "maintenance")
_RETURNING = DisplayState(StateKind.WARNING, "returning")
_BY_STATE = {State.OK: _UP, State.WARNING: _WARNING, State.CRITICAL: _CRITICAL, State.UNKNOWN: _UNKNOWN}


def display_state(status: Status) -> DisplayState:
    """Return how to show a node's status."""
    reach = status.reach
    verdict = status.verdict
    if reach.needs_login:
        return _NEEDS_LOGIN
    is_confirmed_down = verdict.layer is not None
    if reach.pending and not is_confirmed_down:  # the first attempt still runs, or the node cannot be observed
        if not verdict.reasons:
            return _PENDING
        # The verdict names problems, but there are no current values to judge by.
        kind = StateKind.MAINTENANCE if verdict.maintenance else StateKind.UNKNOWN
        return DisplayState(kind, STATE_LABELS[kind], no_data=True)

    failed_layer = verdict.layer or reach.failed
    if failed_layer is not None:
        return _display_unreachable(status, failed_layer)

    if verdict.maintenance:
        return _MAINTENANCE
    if verdict.flapping and verdict.state is not State.CRITICAL:  # its state changes too often
        return _FLAPPING
    return _BY_STATE[verdict.state]


def _display_unreachable(status: Status, layer: Layer) -> DisplayState:
    """Return how to show a node whose connection fails at `layer`, or did so until just now."""
    verdict = status.verdict
    answers_now = status.reach.up
    if verdict.asleep:
        return DisplayState(StateKind.MAINTENANCE, "waking" if answers_now else "asleep", no_data=True)
    if verdict.mute and verdict.mute.kind is MuteKind.REBOOTING:
        return DisplayState(StateKind.MAINTENANCE, "rebooting", no_data=True)
    if verdict.maintenance:
        return DisplayState(StateKind.MAINTENANCE, f"off: {layer}", no_data=True)
    if verdict.blamed is not None:  # it is cut off by the failure of this other node, such as its parent
        return DisplayState(StateKind.EXPLAINED, f"behind {verdict.blamed}", no_data=True)
    if verdict.layer is None:  # the verdict has not confirmed the failure yet
        return DisplayState(StateKind.WARNING, f"failing: {layer}")
    if answers_now:  # the verdict has not confirmed the recovery yet
        return _RETURNING
    return DisplayState(StateKind.DOWN, f"down: {layer}", no_data=True)
