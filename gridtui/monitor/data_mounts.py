"""Ask a node which data file systems it has, and which of them someone has unmounted. `lost_mounts` draws conclusions.

data_mounts.sh decides what counts as data, and describes its output. unmounts.sh reads the journal.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.scripts import read_stripped_script
from ..errors import ShellError
from .lost_mounts import DataMounts
from .probes import commands
from .probes.filesystems import decode_point

if TYPE_CHECKING:
    from ..ssh import Connection

_FOLDER = Path(__file__).parent
_TIMEOUT = 30.0
_MOUNT = re.compile(rb"(?P<kind>data|other) (?P<point>/\S*) (?P<pool>\S+)")
_LAST_LINE = b"other / -"


async def read_data_mounts(connection: Connection, pools: Iterable[str]) -> DataMounts | None:
    """Return the node's mounts, together with its `pools`; None if they cannot be listed. Raises ConnectionLost."""
    output = await _run_script(connection, "data_mounts.sh")
    return parse_data_mounts(output, pools)


def parse_data_mounts(output: bytes, pools: Iterable[str] = ()) -> DataMounts | None:
    """Parse lines such as `data /tank/photos tank`.

    Returns None unless the list is complete and valid, because a line that is left out would look like a loss.
    """
    lines = output.splitlines()
    if lines[-1:] != [_LAST_LINE]:
        return None

    data = dict.fromkeys(pools, "")
    others = set()
    for line in lines:
        match = _MOUNT.fullmatch(line)
        if match is None:
            return None
        point = decode_point(match["point"])
        if match["kind"] == b"other":
            others.add(point)
        else:
            data[point] = "" if match["pool"] == b"-" else decode_point(match["pool"])
    return DataMounts(data, frozenset(others))


async def read_unmounts(connection: Connection, points: Iterable[str], since: float, sudo: bool) -> set[str]:
    """Return the mount points that someone has unmounted after `since`, by the node's clock. Raises ConnectionLost.

    The result is empty without evidence. With `sudo`, `sudo -n journalctl` is tried if the login itself finds nothing.
    """
    points_by_unit = {name_mount_unit(point): point for point in points}
    if not points_by_unit:
        return set()
    matches = [f"UNIT={unit}" for unit in points_by_unit]
    sudo_command = "sudo -n" if sudo else ""
    output = await _run_script(connection, "unmounts.sh", sudo_command, str(int(since)), *matches)
    units = output.decode(errors="replace").split()
    return {points_by_unit[unit] for unit in units if unit in points_by_unit}


def name_mount_unit(point: str) -> str:
    """Return systemd's name for a mount, such as `srv-data.mount`. See "String escaping" in systemd.unit(5)."""
    path = point.strip("/").encode()
    escaped = re.sub(rb"^\.|[^A-Za-z0-9:_./]", lambda byte: b"\\x%02x" % byte[0][0], path)
    return escaped.decode().replace("/", "-") + ".mount"


async def _run_script(connection: Connection, name: str, *arguments: str) -> bytes:
    """Return the output of a script in this folder, without what the login shell prints; nothing if it fails."""
    script = commands.wrap_script(read_stripped_script(_FOLDER / name), *arguments)
    try:
        reply = await connection.run(commands.SHELL, input=script, timeout=_TIMEOUT, limit=commands.LIMIT)
    except ShellError:
        return b""
    return commands.strip_noise(reply.stdout) or b""
