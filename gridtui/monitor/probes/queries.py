"""What the other probes could not see, and which queries a node needs.

A query is a function of commands.sh that is too slow or too risky for the probe loop. Each costs an SSH session, and
most nodes need none.
"""

from __future__ import annotations

import re
import zlib
from dataclasses import dataclass
from typing import NamedTuple

from ...model import clean
from .frame import Tier
from .probe import Probe

_SYSTEM_POINT = re.compile(rb"/|/(?:boot|efi|proc|sys|dev|run|etc|snap|var/snap|var/lib/lxcfs)(?:/.*)?")


class Home(NamedTuple):
    """The network mount that holds the login's home directory. Its fields are empty for a local home."""

    point: str = ""
    source: str = ""
    address: str = ""
    """The address of the server, for NFS only."""
    hangs: bool = False
    """Whether it has not answered since an earlier sample of this loop."""


@dataclass(frozen=True, slots=True)
class Queries:
    """What the controller has to ask a node outside the probe loop."""

    needed: frozenset[str] = frozenset()
    """The queries that the node needs: `mounts`, `disks` and `containers`."""
    failed: frozenset[str] = frozenset()
    """Probes that ran out of time, and `nvidia-smi` if a card lacks it."""
    mounts: bytes = b""
    """The list of mounts from the probe `filesystems`, if some were not measured."""
    stamp: str = ""
    """Changes with the login, sudoers, the installed script and the set of disks."""
    home: Home = Home()  # noqa: RUF009 - a tuple
    is_dormant: bool = False
    """Whether the only container engine is a Docker that does not run."""
    points: tuple[bytes, ...] = ()
    """The mount points that may hold data, as the node writes them. The query for data mounts runs when they change."""
    table_length: bytes = b""
    """Changes when a local file system gets or loses a mount, which `points` shows only for the first of each."""


def parse(text: bytes, mounts: bytes, points: bytes = b"", local_mounts: bytes = b"") -> Queries:
    """Parse the three sections that queries.sh prints, and the list of the probe `filesystems`.

    `text` begins with single words: the probes that have failed, the queries that are needed, and `dormant` for a
    Docker that does not run. Lines `stamp ...` and a line `home ...` may follow. `mounts` is passed on unchanged.
    """
    risky_points, _, table_length = points.strip().rpartition(b"\n")
    # The single words are few, so they are all within the first 200 bytes.
    words = frozenset(text[:200].decode(errors="replace").split())
    stamp_lines = re.findall(rb"^stamp .*", text, re.M)
    return Queries(
        needed=words & {"mounts", "disks", "containers"},
        failed=words & {"temperatures", "faults", "nvidia-smi"},
        mounts=mounts,
        stamp=str(zlib.crc32(b"".join(stamp_lines))),
        home=_parse_home(text),
        is_dormant="dormant" in words,
        points=_select_data_points(risky_points, local_mounts),
        table_length=table_length,
    )


def _select_data_points(risky_points: bytes, local_mounts: bytes) -> tuple[bytes, ...]:
    """Return the mount points except those that every node has, so that most nodes need no query for data mounts."""
    # A line of `local_mounts` ends with `TYPE MODE POINT`.
    local_points = [
        point for kind, point in re.findall(rb" (\S+) r[ow] (/\S*)$", local_mounts, re.M) if kind != b"tmpfs"
    ]
    points = {*local_points, *risky_points.split()}
    return tuple(sorted(point for point in points if not _SYSTEM_POINT.fullmatch(point)))


def _parse_home(text: bytes) -> Home:
    """Parse the line `home TYPE POINT SOURCE ADDRESS`, which may end in ` hangs`."""
    match = re.search(rb"^home (\S+) (/\S*) (\S+) ([0-9a-f.:]{0,45})( hangs)?$", text, re.M)
    if not match:
        return Home()
    mount_type, point, source, address, hangs = match.groups()
    nfs_address = address.decode() if mount_type.startswith(b"nfs") else ""
    return Home(clean(point, limit=256), clean(source, limit=200), nfs_address, bool(hangs))


PROBE = Probe("queries", Tier.SLOW, parse, sections=("queries", "queries.mounts", "queries.points", "filesystems"))
