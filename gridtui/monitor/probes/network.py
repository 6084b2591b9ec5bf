"""Network I/O. Format: proc(5), /proc/net/dev.

Counts physical interfaces only (see `devices`), and never `lo`.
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
"""Name to bytes received, bytes sent, errors and drops in both directions, all since the interface came up."""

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
    """Parse the counters of physical interfaces."""
    wanted = devices.net
    return {
        name: (int(received), int(sent), int(a) + int(b) + int(c) + int(d))
        for name, received, a, b, sent, c, d in _LINE.findall(b"\n" + text)[: 4 * MAX_DEVICES]
        if wanted(name)
    }


def measure(out: MutableMapping[str, float], before: Counters, after: Counters, seconds: float) -> None:
    """Write rates between two samples into `out`. Interfaces whose counters decreased were replaced and are skipped."""
    received = sent = errors = 0
    known = False
    for name, new in after.items():
        old = before.get(name)
        if old is None or new[0] < old[0] or new[1] < old[1] or new[2] < old[2]:
            continue
        known = True
        received += new[0] - old[0]
        sent += new[1] - old[1]
        errors += new[2] - old[2]
    if known:
        out["net.rx"] = received / seconds
        out["net.tx"] = sent / seconds
        out["net.errors"] = errors / seconds


def parse(
    text: bytes, devices: Devices | None = None, before: Counters | None = None, seconds: float = 0.0
) -> tuple[Interface, ...] | Unsupported:
    if not text:
        return Unsupported("no /proc/net/dev")
    if not text.startswith(b"Inter-|"):
        return malformed(text)
    interfaces: list[Interface] = []
    for name, new in list(counters(text, devices or Devices()).items())[:MAX_DEVICES]:
        out: dict[str, float] = {}
        if before is not None and seconds > 0:
            measure(out, before, {name: new}, seconds)
        interfaces.append(Interface(clean(name, 64), out.get("net.rx"), out.get("net.tx"), out.get("net.errors")))
    return tuple(interfaces)


PROBE = Probe("network", Tier.FAST, parse, files=("/proc/net/dev",))
