"""Network I/O. Format: proc(5), /proc/net/dev.

Counts physical interfaces only (see `devices`), and never `lo`.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import MutableMapping
from dataclasses import dataclass

from ...model import Unsupported, clean
from .devices import MAX_DEVICES, Devices
from .frame import Tier
from .probe import Probe, malformed

Counters = dict[bytes, tuple[int, int, int]]
"""By the name of the interface: bytes received, bytes sent, and all errors and drops, since it came up."""

_MAX_ROWS = 4 * MAX_DEVICES
"""The most rows that are looked at. The file also lists virtual interfaces, which are not counted."""

# One row, with the newline before it. N stands for a number, and the columns are:
# face | bytes packets errs drop fifo frame compressed multicast | bytes packets errs drop fifo colls carrier compressed
_LINE = re.compile(
    rb"\n *+([^\s:]{1,15}+): *+(N) ++N ++(N) ++(N) ++N ++N ++N ++N ++(N) ++N ++(N) ++(N) ".replace(
        b"N", rb"[0-9]{1,20}+"
    )
)


@dataclass(frozen=True, slots=True)
class Interface:
    """Rates of one interface; None in the first sample."""

    name: str
    received: float | None = None
    """B/s."""
    sent: float | None = None
    """B/s."""
    errors: float | None = None
    """Errors and drops, 1/s."""


def counters(text: bytes, devices: Devices) -> Counters:
    """Parse /proc/net/dev into the counters of those interfaces that `devices` knows as physical."""
    by_interface = {}
    rows = _LINE.findall(b"\n" + text)[:_MAX_ROWS]  # the pattern needs a newline before the first row too
    for name, received, receive_errors, receive_drops, sent, send_errors, send_drops in rows:
        if devices.net(name):
            errors = int(receive_errors) + int(receive_drops) + int(send_errors) + int(send_drops)
            by_interface[name] = (int(received), int(sent), errors)
    return by_interface


def measure(out: MutableMapping[str, float], before: Counters, after: Counters, seconds: float) -> None:
    """Write the rates of all interfaces together, between two samples, into `out`.

    An interface whose counters have decreased was replaced, and is skipped.
    """
    total_received = 0
    total_sent = 0
    total_errors = 0
    has_rates = False
    for name, (received, sent, errors) in after.items():
        if name not in before:
            continue
        old_received, old_sent, old_errors = before[name]
        if received < old_received or sent < old_sent or errors < old_errors:
            continue
        has_rates = True
        total_received += received - old_received
        total_sent += sent - old_sent
        total_errors += errors - old_errors

    if has_rates:
        out["net.rx"] = total_received / seconds
        out["net.tx"] = total_sent / seconds
        out["net.errors"] = total_errors / seconds


def parse(
    text: bytes, devices: Devices | None = None, before: Counters | None = None, seconds: float = 0.0
) -> tuple[Interface, ...] | Unsupported:
    """Parse /proc/net/dev. The interfaces have rates if `before` has their counters from `seconds` ago.

    `devices` says which interfaces are physical. Without it, their names decide.
    """
    if not text:
        return Unsupported("no /proc/net/dev")
    if not text.startswith(b"Inter-|"):  # the start of the file's heading
        return malformed(text)
    after = counters(text, devices or Devices())

    interfaces: list[Interface] = []
    for name in list(after)[:MAX_DEVICES]:
        rates: dict[str, float] = {}
        if before is not None and seconds > 0:
            measure(rates, before, {name: after[name]}, seconds)
        interfaces.append(
            Interface(clean(name, limit=64), rates.get("net.rx"), rates.get("net.tx"), rates.get("net.errors"))
        )
    return tuple(interfaces)


PROBE = Probe("network", Tier.FAST, parse, files=("/proc/net/dev",))
