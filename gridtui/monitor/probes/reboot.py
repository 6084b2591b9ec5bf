"""Whether the node needs a reboot, or has scheduled one with shutdown(8).

Debian and Ubuntu create /run/reboot-required. Elsewhere, outside containers, the sign is that an upgrade has removed
the running kernel's modules. Arch does that at once, and Fedora after three kernels. A newer installed kernel alone is
not detected.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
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
    """Whether and why a node needs a reboot, and when one is scheduled."""

    required: bool
    reasons: tuple[str, ...] = ()
    due_in: float | None = None
    """Seconds until the scheduled reboot."""


def parse(text: bytes) -> Reboot | Unsupported:
    """Parse the output of reboot.sh, whose last line is `ok`.

    Before that come a line for each key of `_REASONS` that applies, and `due TIME NOW` if a reboot is scheduled.
    """
    first_lines = lines(text.rstrip(b"\n"), limit=8)
    if first_lines[-1] != b"ok":
        return malformed(text) if text.strip() else Unsupported("not reported")
    reasons = tuple(reason for line, reason in _REASONS.items() if line in first_lines)

    due_in = None
    # TIME is in microseconds, so its last six digits are skipped. NOW is the node's clock, in seconds.
    if match := re.search(rb"^due (?P<due>\d{1,11})\d{6} (?P<now>\d{1,11})\b", text[:200], re.M):
        due_in = int(match["due"]) - int(match["now"])
    return Reboot(bool(reasons), reasons, due_in)


def metrics(value: Reboot) -> Mapping[str, float]:
    return {"reboot": float(value.required)}


PROBE = Probe("reboot", Tier.SLOW, parse, metrics, sections=("reboot",))
