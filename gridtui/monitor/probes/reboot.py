"""Whether the node needs a reboot, or has scheduled one with shutdown(8).

next_boot.sh finds the signs that a reboot is needed, and explains them.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace

from ...model import Unsupported, clean
from .frame import Tier
from .probe import Probe, lines, malformed

_REASONS = {
    b"file": "/run/reboot-required exists",
    b"kernel": "the kernel {name} boots next",
    b"build": "the running kernel was replaced by another build",
    b"modules": "the running kernel's modules are gone",
    b"package": "{name} was updated after the last boot",
}
"""The text for each line `SIGN [NAME]`."""
_DOUBT = "cannot tell whether the newer kernel {name} boots next"


@dataclass(frozen=True, slots=True)
class Reboot:
    """Whether and why a node needs a reboot, and when one is scheduled."""

    required: bool
    reasons: tuple[str, ...] = ()
    due_in: float | None = None
    """Seconds until the scheduled reboot."""
    doubt: str = ""
    """Why a reboot may be needed although `required` is false; otherwise empty."""


def explain_signs(sign_lines: Iterable[bytes]) -> Reboot:
    """Read the lines of `print_reboot_signs` in next_boot.sh. Other lines are ignored."""
    names = {}
    for line in sign_lines:
        sign, _, name = line.partition(b" ")
        names[sign] = clean(name, 100)
    reasons = tuple(reason.format(name=names[sign]) for sign, reason in _REASONS.items() if sign in names)
    if not reasons and b"unknown" in names:
        return Reboot(required=False, doubt=_DOUBT.format(name=names[b"unknown"]))
    return Reboot(bool(reasons), reasons)


def parse(text: bytes) -> Reboot | Unsupported:
    """Parse the output of reboot.sh, whose last line is `ok`.

    Before that come the lines that `explain_signs` reads, and `due TIME NOW` if a reboot is scheduled.
    """
    first_lines = lines(text.rstrip(b"\n"), limit=8)
    if first_lines[-1] != b"ok":
        return malformed(text) if text.strip() else Unsupported("not reported")

    due_in = None
    # TIME is in microseconds, so its last six digits are skipped. NOW is the node's clock, in seconds.
    if match := re.search(rb"^due (?P<due>\d{1,11})\d{6} (?P<now>\d{1,11})\b", text[:200], re.M):
        due_in = int(match["due"]) - int(match["now"])
    return replace(explain_signs(first_lines), due_in=due_in)


def metrics(value: Reboot) -> Mapping[str, float]:
    if value.doubt:
        return {}
    return {"reboot": float(value.required)}


PROBE = Probe("reboot", Tier.SLOW, parse, metrics, sections=("reboot",))
