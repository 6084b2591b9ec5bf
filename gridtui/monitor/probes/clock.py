"""The offset of a node's clock, from the time in the header of a block, which is the node's reply to a request.

As in NTP (RFC 5905, section 8), we assume that the node read its clock midway between our request and the arrival of
the header. The error is at most half of that time, plus half of the clock's resolution.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Block

_MAX_ROUND_TRIP = 3600
"""Seconds. A longer time between request and reply is taken for a jump of our own clock."""


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """How far a node's clock is ahead of ours, in seconds."""

    offset: float
    """Node minus controller."""
    error: float
    """The true offset lies within `offset` ± `error`."""


def measure(block: Block, sent: float) -> ClockOffset | Unsupported:
    """Return the offset that a block shows. `sent` is the time of its request, by the controller's wall clock."""
    if block.clock is None:
        return Unsupported("not read")
    header_arrival = block.began
    round_trip = header_arrival - sent
    if not 0 <= round_trip <= _MAX_ROUND_TRIP:
        return Unsupported("the controller's clock changed during the measurement")

    # Some nodes report only whole seconds, so their time is half a second too early on average. `clock_step` is 1 for
    # these nodes, and 0 for the others.
    node_time = block.clock + block.clock_step / 2
    our_time = sent + round_trip / 2
    return ClockOffset(offset=node_time - our_time, error=round_trip / 2 + block.clock_step / 2)


def metrics(value: ClockOffset) -> Mapping[str, float]:
    return {"clock": value.offset}
