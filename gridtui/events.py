"""The immutable events of a running fleet.

`Fleet.events()` yields them in order. Each reader's queue holds the latest `StatusUpdated` per node and 1,000 other
events. A "verdict" is the judgement of a node's health: its state, such as WARNING, and the reasons for it.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ._base.compat import install_aliases
from .model import Facts, Status, Verdict


@dataclass(frozen=True, slots=True)
class StatusUpdated:
    """A node has a new sample, new round trips or a different reachability."""

    node: str
    status: Status


@dataclass(frozen=True, slots=True)
class VerdictChanged:
    """A node's verdict changed its state, its layer or its set of reasons."""

    time: float
    node: str
    before: Verdict
    after: Verdict


@dataclass(frozen=True, slots=True)
class FactsReceived:
    """A node's facts arrived. Sent once per connection."""

    node: str
    facts: Facts


@dataclass(frozen=True, slots=True)
class NodeRebooted:
    """A node's boot id changed."""

    time: float
    node: str
    clean: bool | None = None
    """Whether the shutdowns before all `boots` were clean; None if that is unknown."""
    booted: float | None = None
    """When the node booted, if known. `time` is when that was noticed."""
    boots: int | None = None
    """How often the node has booted since it was last seen, if known. `booted` is the last time."""
    counted_since: float = field(default=0.0, kw_only=True, repr=False)
    """Private: the time from which `boots` counts; 0 if it is unknown."""


@dataclass(frozen=True, slots=True)
class MessageLogged:
    """A line for the event log, such as a changed host key or a hung probe.

    `node` is None if it concerns the controller. `alarm` marks messages that need attention.
    """

    time: float
    node: str | None
    text: str
    alarm: bool = False
    is_controller_verdict: bool = field(default=False, kw_only=True, repr=False, compare=False)
    """Private: whether it reports a change in the controller's health. Not recorded."""


Event = StatusUpdated | VerdictChanged | FactsReceived | NodeRebooted | MessageLogged


install_aliases(__name__)
