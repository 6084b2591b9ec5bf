"""Tell the user which files of a project stay on this machine because they are ignored."""

from __future__ import annotations

import contextlib
import os
import re
import shlex

from ...errors import GridtuiError
from ...model import clean
from ..model import Spec, get_checkout, uses_workspace
from ..staging import snapshots
from ..staging.ignore import walk_project
from .record import ProjectRecord
from .scan import CLUTTER

_MAX_NAMES = 8
_MAX_REMEMBERED = 1000


def describe_ignored(spec: Spec, *, is_repeated: bool = False) -> str:
    """Name the ignored files that stay here: each once, or all of them again."""
    if not (uses_workspace(spec) and spec.snapshot):
        return ""
    with contextlib.suppress(GridtuiError):
        names = snapshots.read_notes(spec.snapshot)["ignored"]
        return _format_ignored(spec, names if is_repeated else _take_unnamed(get_checkout(spec).root, names))
    return ""


def describe_ignored_now(spec: Spec) -> str:
    """Name each ignored file once, for a job without a snapshot. Blocks while it walks through the project."""
    root = os.path.realpath(spec.project)
    paths: list[str] = []
    with contextlib.suppress(GridtuiError, OSError):  # the job's own scan reports these
        for _ in walk_project(root, paths.append):
            pass
        names = []
        for path in sorted(paths):
            name = os.path.relpath(path, root)
            if not CLUTTER.search(name):
                names.append(f"{name}/" if os.path.isdir(path) else name)
        return _format_ignored(spec, _take_unnamed(root, names[:_MAX_REMEMBERED]))
    return ""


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
    def locate(name: str) -> str:
        return os.path.relpath(f"/{name}", f"/{get_checkout(spec).folder}") + "/" * name.endswith("/")

    if not names:
        return ""
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    first = names[0].rstrip("/")
    line = "!" + re.sub(r"[\\*?[]| $", r"\\\g<0>", first)
    fix = f"echo {shlex.quote(line)} >>{shlex.quote(locate('.gridtuiignore'))}"
    if names[0].endswith("/"):
        fix += f", or --data {shlex.quote(locate(first))}"
    elif os.path.basename(first).startswith(".env"):
        fix += f", or --secret-file {shlex.quote(locate(first))}"
    listed = ", ".join(clean(locate(name), 60) for name in names[:_MAX_NAMES])
    return clean(f"ignored files stay here: {listed}{more}; to send one: {fix}", 1000)
