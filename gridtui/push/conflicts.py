"""Find files that a transfer would lose.

That happens if two sources get the same name, or if a file takes the place of another type of file.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from ..model import clean

_TYPE_NAMES = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "link"}


class SentFile(NamedTuple):
    """A file, directory or link that a transfer sends."""

    path: str
    """Where it comes from."""
    name: str
    """Its path below the destination."""
    mode: int
    """As in stat(2). Only the bits for the file's type are used."""


class Conflict(NamedTuple):
    """Why a file must not be sent. `reason` is a sanitised line that ends with a fix."""

    file: SentFile
    reason: str


def find_same_names(files: Iterable[SentFile]) -> Iterator[Conflict]:
    """Yield a conflict for each file that would get the name of an earlier one.

    Two directories do not conflict, because their contents merge. Nor does a path that is simply given twice.
    """
    first_by_name: dict[str, SentFile] = {}
    for file in files:
        first = first_by_name.setdefault(file.name, file)
        are_directories = stat.S_ISDIR(first.mode) and stat.S_ISDIR(file.mode)
        if first is file or are_directories:
            continue
        if posixpath.normpath(first.path) != posixpath.normpath(file.path):
            yield Conflict(file, explain_same_name(first.path, file.path))


def find_other_types(files: Iterable[SentFile], directory: str) -> Iterator[Conflict]:
    """Yield each file that would replace one of another type in a local directory."""
    for file in files:
        path = os.path.normpath(os.path.join(directory, file.name))
        try:
            old_mode = os.lstat(path).st_mode
        except OSError:
            continue
        if stat.S_IFMT(old_mode) != stat.S_IFMT(file.mode):
            yield Conflict(file, explain_other_type(path, old_mode, file.mode))


def explain_same_name(first: str, second: str) -> str:
    """Return why two sources cannot be copied together."""
    return (
        f"{clean(first)} and {clean(second)} would get the same name; "
        "fix: copy them to different directories, one command each, or copy a directory that contains both"
    )


def explain_other_type(path: str, old_mode: int, new_mode: int) -> str:
    """Return why `path` is not replaced."""
    old = _TYPE_NAMES.get(stat.S_IFMT(old_mode), "special file")
    new = _TYPE_NAMES.get(stat.S_IFMT(new_mode), "special file")
    return f"a {new} would replace the {old} {clean(path)}; fix: move that {old} away first, or copy to another place"
