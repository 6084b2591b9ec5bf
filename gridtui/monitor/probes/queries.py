"""What the other probes could not see, and which queries of `commands.sh` a node needs. Most need none, and are spared the extra sessions."""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass

from .faults import NETWORK_TYPES
from .frame import Tier
from .probe import Probe, marker


@dataclass(frozen=True, slots=True)
class Queries:
    needed: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    """Probes that ran out of time, and `nvidia-smi` if a card lacks it."""
    mounts: bytes = b""
    """The list of `filesystems`, if some were not measured."""
    stamp: str = ""
    """Changes with the login, sudoers, the installed script and the set of disks."""


def parse(text: bytes, mounts: bytes) -> Queries:
    words = frozenset(text[:200].decode(errors="replace").split())
    return Queries(
        words & {"mounts", "disks", "containers"},
        words & {"temperatures", "faults", "nvidia-smi"},
        mounts,
        str(zlib.crc32(b"".join(re.findall(rb"^stamp .*", text, re.M)))),
    )


# `faults` sets $W if an entry of fstab is not in the mount table $M. Probes that run out of time add their name to $QF.
# `filesystems` sets $QM. Unlike a call of sudo, a look at the times of its files is not logged.
_NETWORK = "|".join(f'*" - {kind} "*' for kind in NETWORK_TYPES.split("|"))
_SETUP = (
    f'QF=; QM=; qs() {{ echo "$QF"; QF=; x=$QM; case $M in {_NETWORK}) W=1;; esac; if [ "$W" ]; then echo mounts; fi; '
    "if [ -e /dev/nvidia0 ] && ! command -v nvidia-smi >/dev/null; then echo nvidia-smi; fi; "
    'set +f; r=; for i in /dev/sd*[a-z] /dev/nvme?; do if [ -e "$i" ]; then r=$r$i; fi; done; '
    'if command -v smartctl >/dev/null; then r=$r+; fi; if [ "$r" ]; then echo disks; x=1; fi; '
    "if command -v docker >/dev/null || command -v podman >/dev/null || [ -x /snap/bin/docker ]; then echo containers; x=1; fi; "
    """if [ "$x" ]; then echo "stamp $HOME:$r${GRIDTUI_MOUNTINFO:+ service}"; TZ=UTC0 stat -c 'stamp %z' /etc/sudoers* /etc/sudoers.d/* """
    "/usr/libexec/gridtui-visibility; fi; set -f; }"
)
_SHELL = f'{marker("queries")}; qs; {marker("queries.mounts")}; printf %s "$QM"'

PROBE = Probe("queries", Tier.SLOW, parse, sections=("queries", "queries.mounts"), setup=_SETUP, fragment=_SHELL)
