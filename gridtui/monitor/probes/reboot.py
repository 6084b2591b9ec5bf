"""Whether the node needs a reboot, or has scheduled one with shutdown(8).

The probe itself sees only /run/reboot-required, and whether a kernel, the boot menu or rpm's database has changed since
the boot. After such a change, `monitor.reboot_query` has next_boot.sh look for the other signs that a reboot is needed.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re
import zlib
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
_DOUBTS = {
    b"stamp": "kernels or packages have changed since the boot",
    b"unknown": "cannot tell whether the newer kernel {name} boots next",
    b"failed": "the search for updated kernels and packages has failed",
}
"""The same for the lines that leave the question open."""
_MAX_LINES = 500
_SHUTDOWN = re.compile(rb"^due (?P<due>\d{1,11})\d{6} (?P<now>\d{1,11})\b.* MODE=(?P<kind>\S+)$", re.M)
"""The time that is due has microseconds, so its last six digits are skipped. `now` is the node's clock, in seconds."""


@dataclass(frozen=True, slots=True)
class Reboot:
    """Whether and why a node needs a reboot, and when one is scheduled."""

    required: bool
    reasons: tuple[str, ...] = ()
    due_in: float | None = None
    """Seconds until the scheduled reboot. It is negative while the node shuts down for it."""
    doubt: str = ""
    """Why a reboot may be needed although `required` is false; otherwise empty."""
    stamp: str = ""
    """Set if the probe has seen a change since the boot. It changes with each further one that dpkg has not made."""


def explain_signs(sign_lines: Iterable[bytes]) -> Reboot:
    """Read the lines of `print_reboot_signs` in next_boot.sh. Other lines are ignored."""
    names = {}
    for line in sign_lines:
        sign, _, name = line.partition(b" ")
        names[sign] = clean(name, 100)
    reasons = tuple(reason.format(name=names[sign]) for sign, reason in _REASONS.items() if sign in names)
    if reasons:
        return Reboot(required=True, reasons=reasons)
    doubts = [doubt.format(name=names[sign]) for sign, doubt in _DOUBTS.items() if sign in names]
    return Reboot(required=False, doubt="; ".join(doubts))


def parse(text: bytes) -> Reboot | Unsupported:
    """Parse the output of reboot.sh, whose last line is `ok`.

    Before that come `due TIME NOW MODE=KIND` if a shutdown is scheduled, and `file`, or `stamp` with the times of some
    files.
    """
    first_lines = lines(text.rstrip(b"\n"), limit=_MAX_LINES)
    if first_lines[-1] != b"ok":
        return malformed(text) if text.strip() else Unsupported("not reported")

    due_in = None
    shutdown = _SHUTDOWN.search(text[:200])
    if shutdown and shutdown["kind"] in (b"reboot", b"kexec"):
        due_in = int(shutdown["due"]) - int(shutdown["now"])

    _, has_stamp, file_times = text.rstrip().partition(b"stamp\n")
    stamp = str(zlib.crc32(file_times)) if has_stamp else ""
    return replace(explain_signs(first_lines), due_in=due_in, stamp=stamp)


def metrics(value: Reboot) -> Mapping[str, float]:
    if value.doubt:
        return {}
    return {"reboot": float(value.required)}


PROBE = Probe("reboot", Tier.SLOW, parse, metrics, sections=("reboot",))
