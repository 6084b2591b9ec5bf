"""Whether the node needs a reboot, or has scheduled one with shutdown(8). Starts no process on the node.

Debian and Ubuntu create /run/reboot-required. Elsewhere, outside containers, the sign is that an upgrade removed the running kernel's
modules (Arch, and Fedora after three kernels). A newer installed kernel alone is not detected.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, lines, malformed

_REASONS = {
    b"file": "/run/reboot-required exists",
    b"modules": "the running kernel's modules are gone",
}


@dataclass(frozen=True, slots=True)
class Reboot:
    required: bool
    reasons: tuple[str, ...] = ()
    due_in: float | None = None
    """Seconds until the scheduled reboot."""


def parse(text: bytes) -> Reboot | Unsupported:
    """Parse one keyword per line, ending with `ok`."""
    words = lines(text.rstrip(b"\n"), 8)
    if words[-1] != b"ok":
        return malformed(text) if text.strip() else Unsupported("not reported")
    reasons = tuple(text for word, text in _REASONS.items() if word in words)
    due = re.search(rb"^due (\d{1,11})\d{6} (\d{1,11})\b", text[:200], re.M)  # microseconds, and the node's clock
    return Reboot(bool(reasons), reasons, int(due[1]) - int(due[2]) if due else None)


def metrics(value: Reboot) -> Mapping[str, float]:
    return {"reboot": float(value.required)}


PROBE = Probe("reboot", Tier.SLOW, parse, metrics, sections=("reboot",))
