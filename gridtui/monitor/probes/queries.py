"""What the other probes could not see, and which queries of `commands.sh` a node needs. Most need none, and are spared the extra sessions."""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass
from typing import NamedTuple

from ...model import clean
from .frame import Tier
from .probe import Probe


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


PROBE = Probe("queries", Tier.SLOW, parse, sections=("queries", "queries.mounts"))
