"""Which queries of `commands.sh` a node needs. Most need none, and are spared the extra sessions. Starts no process."""

from __future__ import annotations

from .faults import NETWORK_TYPES
from .frame import Tier
from .probe import Probe, marker


def parse(text: bytes) -> frozenset[str]:
    return frozenset(name for name in ("mounts", "disks", "containers") if name.encode() in text[:100].split())


# `faults` sets $W if an entry of fstab is not in the mount table $M.
_NETWORK = "|".join(f'*" - {kind} "*' for kind in NETWORK_TYPES.split("|"))
_SHELL = (
    f'{marker("queries")}; case $M in {_NETWORK}) W=1;; esac; if [ "$W" ]; then echo mounts; fi; '
    "if command -v smartctl >/dev/null; then echo disks; fi; "
    "if command -v docker >/dev/null || command -v podman >/dev/null || [ -x /snap/bin/docker ]; then echo containers; fi"
)

PROBE = Probe("queries", Tier.SLOW, parse, sections=("queries",), fragment=_SHELL)
