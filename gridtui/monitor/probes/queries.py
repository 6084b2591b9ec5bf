"""What the other probes could not see, and which queries of `commands.sh` a node needs. Most need none, and are spared the extra sessions."""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass
from typing import NamedTuple

from ...model import clean
from .faults import NETWORK_TYPES
from .frame import Tier
from .probe import Probe, marker


class Home(NamedTuple):
    """The network mount of the login's home directory; empty for a local one."""

    point: str = ""
    source: str = ""
    address: str = ""
    """Of an NFS server."""
    hangs: bool = False
    """Whether it has not answered since an earlier sample of this loop."""


@dataclass(frozen=True, slots=True)
class Queries:
    needed: frozenset[str] = frozenset()
    failed: frozenset[str] = frozenset()
    """Probes that ran out of time, and `nvidia-smi` if a card lacks it."""
    mounts: bytes = b""
    """The list of `filesystems`, if some were not measured."""
    stamp: str = ""
    """Changes with the login, sudoers, the installed script and the set of disks."""
    home: Home = Home()  # noqa: RUF009 - a tuple
    is_dormant: bool = False
    """Whether the only container engine is a Docker that does not run."""


def parse(text: bytes, mounts: bytes) -> Queries:
    words = frozenset(text[:200].decode(errors="replace").split())
    return Queries(
        words & {"mounts", "disks", "containers"},
        words & {"temperatures", "faults", "nvidia-smi"},
        mounts,
        str(zlib.crc32(b"".join(re.findall(rb"^stamp .*", text, re.M)))),
        _parse_home(text),
        "dormant" in words,
    )


def _parse_home(text: bytes) -> Home:
    match = re.search(rb"^home (\S+) (/\S*) (\S+) ([0-9a-f.:]{0,45})( hangs)?$", text, re.M)
    if not match:
        return Home()
    address = match[4].decode() if match[1].startswith(b"nfs") else ""
    return Home(clean(match[2], 256), clean(match[3], 200), address, bool(match[5]))


# `faults` sets $W if an entry of fstab is not in the mount table $M. Probes that run out of time add their name to $QF.
# `filesystems` sets $QM. Unlike a call of sudo, a look at the times of its files is not logged.
_NETWORK = "|".join(f'*" - {kind} "*' for kind in NETWORK_TYPES.split("|"))
_SETUP = (
    # A new session would hang in a network home, so the loop tests it: from the second sample on, with one process at a time.
    # $M is empty while the probe `filesystems` is skipped.
    f"QH=; QP=; qh() {{ x=${{M:-$(cat /proc/self/mountinfo)}}; case $x in {_NETWORK}) ;; *) return;; esac; IFS=$nl; set -- $x; IFS=' '; x=; "
    'for l; do set -- $l; mp=$5; set -- ${l#* - }; case $QD/ in "${mp%/}"/*) x=; '
    f'case $1 in {NETWORK_TYPES}) r=${{3##*,addr=}}; [ "$r" != "$3" ] || r=; x="home $1 $mp $2 ${{r%%,*}}";; esac;; esac; done; [ "$x" ] || return; '
    'read -r c r </proc/uptime; c=${c%.*}; if [ "$QP" ] && kill -0 $QP; then [ $((c - QH)) -lt 5 ] || x="$x hangs"; '
    """else if [ "$QH" ]; then stat -f "$QD" >/dev/null & QP=$!; fi; QH=$c; fi; printf '%s\\n' "$x"; }; """
    f'QF=; QM=; qs() {{ echo "$QF"; QF=; x=$QM; case $M in {_NETWORK}) W=1;; esac; if [ "$W" ]; then echo mounts; fi; '
    "if [ -e /dev/nvidia0 ] && ! command -v nvidia-smi >/dev/null; then echo nvidia-smi; fi; "
    'set +f; r=; for i in /dev/sd*[a-z] /dev/nvme?; do if [ -e "$i" ]; then r=$r$i; fi; done; '
    'if command -v smartctl >/dev/null; then r=$r+; fi; if [ "$r" ]; then echo disks; x=1; fi; '
    "if command -v podman >/dev/null; then echo containers; x=1; elif command -v docker >/dev/null || [ -x /snap/bin/docker ]; then "
    'echo containers; x=1; [ -e /run/docker.sock ] || [ -e "$XDG_RUNTIME_DIR/docker.sock" ] || [ "$DOCKER_HOST" ] || echo dormant; fi; '
    """if [ "$x" ]; then echo "stamp $HOME:$r${GRIDTUI_MOUNTINFO:+ service}"; TZ=UTC0 stat -c 'stamp %z' /etc/sudoers* /etc/sudoers.d/* """
    "/usr/libexec/gridtui-visibility; fi; set -f; qh; }"
)
_SHELL = f'{marker("queries")}; qs; {marker("queries.mounts")}; printf %s "$QM"'

PROBE = Probe("queries", Tier.SLOW, parse, sections=("queries", "queries.mounts"), setup=_SETUP, fragment=_SHELL)
