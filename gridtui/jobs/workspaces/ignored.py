"""Tell the user which files of a project stay on this machine because they are ignored, or behind a link.

A *snapshot* is the stored state of the project that a job gets. Names are relative to the project's root. `CLUTTER`
matches what editors and linters leave, which is not worth a message.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex

from ...errors import GridtuiError
from ...model import clean
from ..files.replacement import format_names
from ..model import Spec, get_checkout, uses_workspace
from ..staging import snapshots
from ..staging.ignore import walk_project
from .record import ProjectRecord
from .scan import CLUTTER

_MAX_NAMES = 8
_MAX_REMEMBERED = 1000
_SPECIAL_IN_PATTERN = re.compile(r"[\\*?[]| $")
"""What needs a backslash in gitignore(5): a backslash, a wildcard, or a space at the end."""


def describe_ignored(spec: Spec, *, is_repeated: bool = False) -> str:
    """Return a message that names the ignored files of a job's snapshot, or "".

    Each file is named only once per project, unless `is_repeated` asks for all of them again.
    """
    return _format_ignored(spec, _read_names(spec, "ignored", is_repeated))


def describe_outside_folders(spec: Spec, *, is_repeated: bool = False) -> str:
    """Like `describe_ignored`, for the links to folders outside the project."""
    names = _read_names(spec, "outside", is_repeated)
    if not names:
        return ""
    problem = f"links to folders outside the project go without their files: {_list_names(spec, names)}"
    fix = f"to send those: --data {shlex.quote(_locate(spec, names[0]))}"
    return clean(f"{problem}; {fix}; to get results there, list the link in .gridtuiignore", 1000)


def describe_ignored_now(spec: Spec) -> str:
    """Like `describe_ignored`, for a job without a snapshot. Blocks while it walks through the project."""
    root = os.path.realpath(spec.project)
    paths: list[str] = []
    with contextlib.suppress(GridtuiError, OSError):  # the job's own scan reports these
        for _ in walk_project(root, on_ignored=paths.append):
            pass  # we want only the ignored paths
        names = []
        for path in sorted(paths):
            name = os.path.relpath(path, root)
            if not CLUTTER.search(name):
                names.append(f"{name}/" if os.path.isdir(path) else name)
        return _format_ignored(spec, _take_unnamed(root, names[:_MAX_REMEMBERED]))
    return ""


def _read_names(spec: Spec, note: str, is_repeated: bool) -> list[str]:
    """Return the names in one note of a job's snapshot. Unless `is_repeated`, only those that were not named before."""
    if not (uses_workspace(spec) and spec.snapshot):
        return []
    with contextlib.suppress(GridtuiError):
        names: list[str] = snapshots.read_notes(spec.snapshot).get(note, [])  # an earlier release wrote fewer notes
        if is_repeated or not names:
            return names
        return _take_unnamed(get_checkout(spec).root, names)
    return []


def _take_unnamed(root: str, names: list[str]) -> list[str]:
    """Return the names that the user was not told of yet, and remember them."""
    record = ProjectRecord(root)
    named = set(record.read().get("named", ()))
    unnamed = [name for name in names if name not in named]
    if unnamed:
        with record.edit() as state:
            state["named"] = [*state.get("named", ()), *unnamed][-_MAX_REMEMBERED:]
    return unnamed


def _format_ignored(spec: Spec, names: list[str]) -> str:
    """Return the message about these ignored names, with a fix that sends the first. Returns "" without names.

    The name of a folder ends with a slash.
    """
    if not names:
        return ""
    first = names[0].rstrip("/")
    # In an ignore file, the line `!NAME` makes an exception. Special characters get a backslash.
    exception = shlex.quote("!" + _SPECIAL_IN_PATTERN.sub(r"\\\g<0>", first))
    ignore_file = shlex.quote(_locate(spec, ".gridtuiignore"))
    fix = f"echo {exception} >>{ignore_file}"
    if names[0].endswith("/"):
        fix += ", or --data " + shlex.quote(_locate(spec, first))
    elif os.path.basename(first).startswith(".env"):
        fix += ", or --secret-file " + shlex.quote(_locate(spec, first))
    return clean(f"ignored files stay here: {_list_names(spec, names)}; to send one: {fix}", 1000)


def _list_names(spec: Spec, names: list[str]) -> str:
    shown = [_locate(spec, name) for name in names[:_MAX_NAMES]]
    return format_names(shown, count=len(names), limit=_MAX_NAMES)


def _locate(spec: Spec, name: str) -> str:
    """Turn a name relative to the project's root into one relative to the job's folder. A final slash stays."""
    # "/" stands for the root here, so that `relpath` does not use the current directory.
    relative = os.path.relpath(f"/{name}", f"/{get_checkout(spec).folder}")
    return f"{relative}/" if name.endswith("/") else relative
