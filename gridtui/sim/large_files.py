"""The few large files that fill the disks of a simulated node.

`du`, `df`, the file browser and the monitor all count these files. So deleting one frees its space everywhere.
"""

from __future__ import annotations

import posixpath
from typing import NamedTuple

from .machine import Machine
from .population import Volume

NAME = "data"
"""The name of every large file."""
ACCOUNTS = {"root": 0, "sim": 1000, "ada": 1001, "grace": 1002, "linus": 1003}
"""The accounts of a node, with their uid."""


class LargeFile(NamedTuple):
    """A file that takes `percent` of the space that is in use before any file is deleted."""

    percent: int
    owner: str


_DIRECTORIES = {
    "home/ada/.cache/huggingface/hub": LargeFile(24, "ada"),
    "home/ada/runs/checkpoints": LargeFile(17, "ada"),
    "home/grace/miniconda3/pkgs": LargeFile(7, "grace"),
    "home/grace/datasets/scans": LargeFile(21, "grace"),
    "var/lib/docker/overlay2": LargeFile(14, "root"),
    "var/log/journal": LargeFile(3, "root"),
    "usr/lib": LargeFile(8, "root"),
}
"""Each directory holds one large file. The remaining 6 % belong to a file that is deleted, but still open."""
OPEN_FILE_PERCENT = 6


def list_large_files(machine: Machine, volume: Volume) -> dict[str, LargeFile]:
    """Return the large files on a file system that have not been deleted, by their absolute paths."""
    mount = volume.mount.rstrip("/")  # empty for the root file system
    files = {}
    for directory, file in _DIRECTORIES.items():
        # Other file systems get only the last part of each path, such as /data/checkpoints.
        below_mount = posixpath.basename(directory) if mount else directory
        path = f"{mount}/{below_mount}/{NAME}"
        if path not in machine.deleted_files:
            files[path] = file
    return files


def sum_remaining_percent(machine: Machine, volume: Volume) -> int:
    """Return how much of a file system's original content is left, from 6 to 100."""
    if not machine.deleted_files:  # a shortcut, because each sample asks
        return 100
    return OPEN_FILE_PERCENT + sum(file.percent for file in list_large_files(machine, volume).values())


def find_volume(machine: Machine, path: str) -> Volume:
    """Return the file system on which an absolute path lies."""
    directory = path.rstrip("/") + "/"
    volumes = machine.profile.hardware.volumes
    enclosing = [volume for volume in volumes if directory.startswith(volume.mount.rstrip("/") + "/")]
    return max(enclosing, key=lambda volume: len(volume.mount))
