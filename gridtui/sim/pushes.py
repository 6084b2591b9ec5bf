"""Receive pushed files on a simulated node, which has no rsync.

The demo sends a request as JSON with the keys `destination`, `dry_run` and `files`, which is a list of `PushedFile`.
It gets a list of `PushChange`.
"""

from __future__ import annotations

import base64
import json
import posixpath
from typing import NamedTuple

from .file_tree import HollowFile, get_tree, list_below, read_attributes, resolve_path, store_file
from .machine import Machine

COMMAND = "gridtui-demo push"


class PushedFile(NamedTuple):
    """A file that is sent to a node."""

    name: str
    """Its path below the destination."""
    size: int
    content: str | None
    """In base 64. None for a large file, of which the node keeps only the size."""


class PushChange(NamedTuple):
    """A file that a push has written, or would write."""

    line: str
    """As `rsync --itemize-changes` prints it."""
    size: int


def answer_request(machine: Machine, request: bytes) -> bytes:
    """Store the files of a request, and return the changes as JSON. Raises ValueError."""
    match json.loads(request):
        case {"destination": str(destination), "dry_run": bool(is_dry_run), "files": list(rows)}:
            files = [PushedFile(*row) for row in rows]
            return json.dumps(_receive_files(machine, files, destination, is_dry_run)).encode()
    raise ValueError("invalid request for a push")


def _receive_files(machine: Machine, files: list[PushedFile], destination: str, is_dry_run: bool) -> list[PushChange]:
    tree = get_tree(machine)
    target = resolve_path(destination)
    is_directory = destination.endswith("/") or bool(list_below(tree, target))
    is_single_file = len(files) == 1 and "/" not in files[0].name
    renames_file = is_single_file and not is_directory  # as in `push motd.new /etc/motd`
    if target in tree and not renames_file and target != "/":
        raise ValueError(f"{destination} is not a directory")

    changes = []
    for file in files:
        path = target if renames_file else resolve_path(posixpath.join(target, file.name))
        content = HollowFile(file.size) if file.content is None else base64.b64decode(file.content)
        if tree.get(path) == content and read_attributes(tree, path).size == file.size:
            continue
        flags = "<f.st......" if path in tree else "<f+++++++++"
        changes.append(PushChange(f"{flags} {file.name}", file.size))
        if not is_dry_run:
            store_file(machine, path, content)
    return changes
