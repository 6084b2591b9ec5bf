"""Parse and match `--output` patterns, and build the `find` expression that lists candidates.

`*`, `?` and `[...]` work as in a shell: within one directory, and not for a leading dot. `**`, the globstar, matches
any number of directories. A matching directory includes its contents. `find` skips irrelevant directories and links but
supports only `*`, so its output is matched again here.
"""

from __future__ import annotations

import fnmatch
import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from ...errors import UsageError

MAX_PATTERNS = 200
_MAX_LENGTH = 4096
_ESCAPE_FOR_FIND = str.maketrans({letter: f"\\{letter}" for letter in "\\*?["})


@dataclass(frozen=True, slots=True)
class OutputPattern:
    """A pattern that selects files in a job's directory, such as `results/**/*.csv`."""

    parts: tuple[str, ...]
    """Path components. `**` is always a whole component, and never the last."""

    def matches(self, name: str) -> bool:
        """Return whether a relative path or one of its parents matches."""
        # Go through the path, and keep the indexes of the parts that may match its next component. There can be
        # several at once, because `**` takes any number of components.
        indexes = self._skip_globstars({0})
        for component in name.split("/"):
            next_indexes = set()
            for index in indexes:
                part = self.parts[index]
                if part == "**":
                    if not component.startswith("."):  # as in a shell, `**` takes no hidden directory
                        next_indexes.add(index)  # the same `**` may take the next component too
                elif _match_component(part, component):
                    next_indexes.add(index + 1)
            indexes = self._skip_globstars(next_indexes)
            are_all_parts_matched = len(self.parts) in indexes
            if are_all_parts_matched:
                return True
        return False

    def _skip_globstars(self, indexes: set[int]) -> set[int]:
        """Return these indexes of parts. For each that points at a `**`, add the next, because `**` may match nothing.

        For example, in the pattern `a/**/b`, {1} becomes {1, 2}.
        """
        reachable = set(indexes)
        for index in indexes:
            while index < len(self.parts) and self.parts[index] == "**":
                index += 1
                reachable.add(index)
        return reachable


def _match_component(part: str, component: str) -> bool:
    """Whether a part of a pattern matches one name of a path. As in a shell, no wildcard matches a leading dot."""
    if component.startswith(".") and part[0] in "*?[":
        return False
    return _compile(part).match(component) is not None


@lru_cache(maxsize=1024)
def _compile(part: str) -> re.Pattern[str]:
    return re.compile(fnmatch.translate(part))


def parse_patterns(texts: Sequence[str]) -> tuple[OutputPattern, ...]:
    """Parse the values of `--output`. Raises UsageError."""
    if len(texts) > MAX_PATTERNS:
        raise UsageError(f"more than {MAX_PATTERNS} output patterns", hint="name a directory")
    return tuple(map(_parse, texts))


def is_single_file(text: str) -> bool:
    """Return whether a pattern clearly names one file: it has no wildcard, and an extension.

    A name without an extension, such as `frames`, could be a directory.
    """
    return {"*", "?", "["}.isdisjoint(text) and bool(os.path.splitext(text)[1])


def find_unmatched(texts: Sequence[str], names: Sequence[str]) -> list[str]:
    """Return those of the patterns `texts` that match none of the fetched `names`.

    Names of empty directories end with a slash.
    """
    paths = [name.rstrip("/") for name in names]
    return [text for text in texts if not any(map(_parse(text).matches, paths))]


def _parse(text: str) -> OutputPattern:
    if "\0" in text or len(text) > _MAX_LENGTH:
        raise UsageError("an output pattern contains a NUL character or is too long")
    parts = [part for part in text.split("/") if part not in ("", ".")]
    if text.startswith(("/", "~")) or ".." in parts:
        raise UsageError(f"output pattern {text!r} is outside the job directory", hint="use a relative path")
    if not parts:
        raise UsageError(f"empty output pattern {text!r}", hint="use `*` for all files")
    for part in parts:
        if "**" in part and part != "**":
            raise UsageError(f"invalid output pattern {text!r}: ** must stand alone between slashes")

    if parts[-1] == "**":  # it stands only for directories, so `out/**` means `out/**/*`
        parts.append("*")
    return OutputPattern(tuple(parts))


def build_find_arguments(patterns: Sequence[OutputPattern]) -> list[str]:
    """Return arguments for `find .` that print a superset of the matches (`-print0`) and prune other directories.

    For `out/*.csv`, find enters `./out`, prints `./out/*.csv` and all that is below such a name, and skips the rest.
    """
    on_the_way: list[list[str]] = []  # tests for the directories that find must enter to reach a match
    wanted: list[list[str]] = []  # tests for the paths that find prints
    for pattern in patterns:
        path = "."
        for depth, part in enumerate(pattern.parts, start=1):
            if part == "**":
                wanted.append(["-path", f"{path}/*"])
                break
            path += "/" + _widen(part)
            # A star in `-path` also matches slashes, so exclude deeper paths. At depth 1, these are `./*/*`.
            deeper = "." + "/*" * (depth + 1)
            exactly = ["-path", path, "!", "-path", deeper]
            if depth < len(pattern.parts):
                on_the_way.append(exactly)
            else:
                wanted += [exactly, ["-path", f"{path}/*"]]

    # Prune all that is neither the start directory, nor on the way, nor wanted. Of the rest, print what is wanted.
    prune_others = ["!", "-name", ".", "!", *_join_with_or(on_the_way + wanted), "-prune"]
    return [*prune_others, "-o", *_join_with_or(wanted), "-print0"]


def _join_with_or(terms: Sequence[list[str]]) -> list[str]:
    """Return the arguments `( A -o B ... )` for find."""
    arguments = ["("]
    for index, term in enumerate(terms):
        if index > 0:
            arguments.append("-o")
        arguments += term
    return [*arguments, ")"]


def _widen(part: str) -> str:
    """Return a pattern that matches at least what `part` does, but has no wildcard except `*`.

    Only that works with any find and locale (fnmatch(3)). For example, `a?b[0-9].csv` becomes `a*b*`.
    """
    widened = ""
    for letter in part:
        if letter == "[":
            # Where a bracket ends, if at all, depends on the text after it. So one star replaces the whole rest.
            return widened + "*"
        widened += "*" if letter in "*?" else letter.translate(_ESCAPE_FOR_FIND)
    return widened
