"""The node's clock offset, taken from the block header.

As in NTP (RFC 5905, section 8), the timestamp is assumed to lie midway between sending the tick and receiving the header. The error is at
most half of that time plus half the clock's resolution.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Block


@dataclass(frozen=True, slots=True)
class ClockOffset:
    """Seconds."""

    offset: float
    """Node minus controller."""
    error: float
    """The true offset lies within `offset` ± `error`."""


def measure(block: Block, sent: float) -> ClockOffset | Unsupported:
    """The offset, from a tick that was sent at `sent` by the controller's wall clock."""
    if block.clock is None:
        return Unsupported("not read")
    if not 0 <= block.began - sent <= 3600:
        return Unsupported("the controller's clock changed during the measurement")
    half = (block.began - sent) / 2
    # A clock without fractions is truncated, by half a second on average.
    return ClockOffset(block.clock + block.clock_step / 2 - (sent + half), half + block.clock_step / 2)


def metrics(value: ClockOffset) -> Mapping[str, float]:
    return {"clock": value.offset}
