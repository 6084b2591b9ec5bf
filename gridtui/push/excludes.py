"""Catch `--exclude` patterns that look as if they protect files from `--delete`, but do not.

rsync compares a pattern with the names of the files as they are sent: `uploads/a.png` for the source `app/`, and
`app/uploads/a.png` for the source `app`. A pattern that begins with a slash must match from the start of such a name.
So paths such as `./uploads` and `/srv/app/uploads` match nothing (rsync(1), PATTERN MATCHING RULES).
"""

from __future__ import annotations

import fnmatch
import itertools
import os
import posixpath
import re
import shlex
from collections.abc import Sequence

from ..errors import UsageError
from ..model import clean
from .model import WILDCARD, Direction, TransferOptions, TransferPlan, means_contents

_OPTION = "--exclude="
_KEEPING_RULES = ("-", "P", "exclude", "protect")
"""How those rules of `--filter` begin that never cause a deletion."""
_RELATIVE_START = re.compile(r"(?:(?:\.\.?|~)/+)+")
"""Matches `./`, `../` and `~/`."""
_SLIPS = {
    r"^\s*$": "it is empty; is a variable not set?",
    r"[\r\n]|^\s|\s$": "remove the line ending or space around the name",
    r"[^*\[],.": "give --exclude once for each name; for a comma in a name, write [,]",  # `*,v` is one name
    r"[^\[]\s": "give --exclude once for each name; for a space in a name, write [ ]",
    r"/\.\.?(/|$)|//": "write it without /. and //",
}
"""The hint for each regular expression that finds a slip in a pattern."""
_DIRECTORY_PATTERN = re.compile(r"(.*?)/\**")
"""Matches `uploads/`, `uploads/*` and `uploads/**`. The group is the directory."""


def check_excludes(plan: TransferPlan) -> None:
    """Raise UsageError if the plan deletes files, and one of its patterns would not protect what it seems to name."""
    if not plan.options.delete:
        return
    for pattern in _list_patterns(plan.options):
        hint = _explain_slip(plan, pattern)
        if hint:
            raise UsageError(f"--exclude {_quote(pattern)} would not protect those files from --delete", hint=hint)


def check_order(arguments: Sequence[str]) -> None:
    """Raise UsageError if a command line has an `--include` after an `--exclude`.

    gridtui tries the includes first, and rsync tries the rules as they are typed. So `--delete` would remove files
    that the same options keep in rsync. `--exclude '*'` is exempt: rsync's order would make it match everything.
    """
    has_exclude = False
    for word, next_word in itertools.pairwise([*arguments, ""]):
        option, equals, attached = word.partition("=")
        value = attached if equals else next_word
        if option == "--exclude" and value != "*":
            has_exclude = True
        may_include = option == "--include" or (option == "--filter" and not value.startswith(_KEEPING_RULES))
        if may_include and has_exclude:
            raise UsageError(
                f"{option} would override the earlier --exclude, so --delete could remove excluded files",
                hint="write all rules in the order that you mean, as in --filter '- uploads' --filter '+ *.jpg'",
            )


def build_link_rules(options: TransferOptions) -> list[str]:
    """Return rsync's options that keep a link in the place of an excluded directory from `--delete`.

    For rsync, `uploads/` and `uploads/*` do not match a link named `uploads`.
    """
    rules = []
    for pattern in _list_patterns(options):
        match = _DIRECTORY_PATTERN.fullmatch(pattern)
        directory = match[1] if match else ""
        name = posixpath.basename(directory)
        if name and not WILDCARD.search(name):  # a rule for `*/` would protect every file
            rules.append(f"--filter=protect {directory}")
    return rules


def _list_patterns(options: TransferOptions) -> list[str]:
    return [rule.removeprefix(_OPTION) for rule in options.filters if rule.startswith(_OPTION)]


def _explain_slip(plan: TransferPlan, pattern: str) -> str:
    """Return how to correct a pattern, or "" if it looks right."""
    for expression, hint in _SLIPS.items():
        if re.search(expression, pattern):
            return hint

    corrected = _remove_path(plan, pattern)
    if corrected != pattern:
        return f"patterns start inside the copied folder: write --exclude {_quote(corrected or 'NAME')}"

    # The shell turns `--exclude uploads/*` into `--exclude uploads/a uploads/b`, so the second file becomes a source.
    directory = posixpath.dirname(pattern)
    if directory and any(posixpath.dirname(source) == directory for source in plan.sources if os.path.isfile(source)):
        return "the shell seems to have expanded a wildcard; put the pattern in quotes"
    return ""


def _remove_path(plan: TransferPlan, pattern: str) -> str:
    """Return a pattern without the start that keeps it from matching. If it has none, return it as it is."""
    first_part, _, _ = pattern.lstrip("/").partition("/")
    if _is_sent_name(plan, first_part):
        return pattern

    for directory in _list_directories(plan):
        # An absolute pattern may have more in front, such as the home directory of a relative destination.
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
    """Return the endings of the sources and the destination, the longest first: `srv/app` and `app` for /srv/app."""
    local_paths = plan.sources if plan.direction is Direction.PUSH else [plan.destination]
    paths = {posixpath.normpath(path) for path in (*plan.sources, plan.destination)}
    paths.update(os.path.abspath(path) for path in local_paths)

    endings: set[str] = set()
    for path in paths:
        parts = [part for part in path.split("/") if part not in ("", ".", "..", "~")]
        endings.update("/".join(parts[start:]) for start in range(len(parts)))
    return sorted(endings, key=len, reverse=True)


def _quote(pattern: str) -> str:
    return clean(shlex.quote(pattern))
