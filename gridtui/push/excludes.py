"""Refuse `--exclude` patterns that look as if they protect files from `--delete`, but do not.

rsync compares a pattern with the names of the files as they are sent: `uploads/a.png` for the source `app/`, and
`app/uploads/a.png` for the source `app`. A pattern that begins with a slash must match from the start of such a name.
So paths such as `./uploads` and `/srv/app/uploads` match nothing (rsync(1), PATTERN MATCHING RULES).
"""

from __future__ import annotations

import fnmatch
import os
import posixpath
import re
import shlex

from ..errors import UsageError
from ..model import clean
from .model import WILDCARD, Direction, TransferPlan, means_contents

_OPTION = "--exclude="
_RELATIVE_START = re.compile(r"(?:(?:\.\.?|~)/+)+")
"""Matches `./`, `../` and `~/`."""
_LIST = re.compile(r"[^*\[],.")
"""Finds a comma between two names. The commas in `*,v` and `[,]` belong to one pattern."""


def check_excludes(plan: TransferPlan) -> None:
    """Raise UsageError if the plan deletes files, and one of its patterns would not protect what it seems to name."""
    if not plan.options.delete:
        return
    patterns = [rule.removeprefix(_OPTION) for rule in plan.options.filters if rule.startswith(_OPTION)]
    for pattern in patterns:
        problem = f"--exclude {_quote(pattern)} would not protect those files from --delete"
        if _LIST.search(pattern):
            raise UsageError(problem, hint="give --exclude once for each name; for a comma in a name, write [,]")
        corrected = _remove_path(plan, pattern)
        if corrected != pattern:
            hint = f"patterns start inside the copied folder: write --exclude {_quote(corrected or 'NAME')}"
            raise UsageError(problem, hint=hint)


def _remove_path(plan: TransferPlan, pattern: str) -> str:
    """Return a pattern without the start that keeps it from matching. If it has none, return it as it is."""
    first_part, _, _ = pattern.lstrip("/").partition("/")
    if _is_sent_name(plan, first_part):
        return pattern

    for directory in _list_directories(plan):
        # The pattern `/home/ann/app/uploads` may mean the relative directory `app` too.
        before, found, rest = f"/{pattern}".partition(f"/{directory}/")
        if found and rest and (pattern.startswith("/") or not before):
            return rest
    if start := _RELATIVE_START.match(pattern):
        return pattern[start.end() :]

    # With the source `app`, all names begin with `app/`, so `/uploads` cannot match.
    are_first_parts_known = not any(means_contents(source) or WILDCARD.search(source) for source in plan.sources)
    return pattern.lstrip("/") if are_first_parts_known else pattern


def _is_sent_name(plan: TransferPlan, name: str) -> bool:
    """Whether the transfer is known to put this name, which may have wildcards, directly into the destination."""
    if name in (".", "..", "~"):
        return False
    for source in plan.sources:
        if not means_contents(source):
            if fnmatch.fnmatchcase(posixpath.basename(source), name):
                return True
        elif plan.direction is Direction.PUSH and os.path.lexists(os.path.join(source, name)):
            return True
    return False


def _list_directories(plan: TransferPlan) -> list[str]:
    """Return the usual spellings of the sources and the destination without leading slashes, the longest first."""
    local_paths = plan.sources if plan.direction is Direction.PUSH else [plan.destination]
    paths = {posixpath.normpath(path) for path in (*plan.sources, plan.destination)}
    paths.update(os.path.abspath(path) for path in local_paths)
    spellings = {path.removeprefix("~").lstrip("/") for path in paths}
    return sorted(spellings - {"", "."}, key=len, reverse=True)


def _quote(pattern: str) -> str:
    return clean(shlex.quote(pattern))
