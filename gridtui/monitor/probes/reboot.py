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
from .probe import Probe, lines, malformed, marker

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


_SHELL = (
    f"{marker('reboot')}; if [ -e /run/reboot-required ] || [ -e /var/run/reboot-required ]; then echo file; fi; "
    "if [ -r /run/systemd/shutdown/scheduled ]; then r=; while read -r i; do case $i in USEC=*) r=${i#*=};; "
    'MODE=reboot|MODE=kexec) echo "due $r $d";; esac; done </run/systemd/shutdown/scheduled; fi; '
    "if [ ! -e /.dockerenv ] && [ ! -e /run/.containerenv ] && [ ! -e /run/systemd/container ]; then r=; read -r r </proc/sys/kernel/osrelease; "
    # An empty /lib/modules is a kernel without modules. `set +f` here is for this one glob.
    'set +f; for i in /lib/modules/*/kernel; do if [ -d "$i" ] && [ "$r" ] && [ ! -d "/lib/modules/$r" ]; then echo modules; break; fi; done; set -f; fi; echo ok'
)

PROBE = Probe("reboot", Tier.SLOW, parse, metrics, sections=("reboot",), fragment=_SHELL)
