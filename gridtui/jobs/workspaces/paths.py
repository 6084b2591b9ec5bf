"""Find the absolute paths in a job's command, which mean something else on a node than here. The functions block.

The command is never changed, because any text may look like a path. The user gets a warning of a path into the project, and after
the job a note on each path that has changed on the node (`watch_paths` in runner/workspace.sh).
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Iterator
from pathlib import Path

from ...model import clean
from ..model import Spec, get_checkout

MAX_PATHS = 20
_MAX_CHARACTERS = 20_000
"""Of each text that is searched."""
_MAX_NESTING = 3
"""Levels of quoting, as in `sh -c 'python -c "..."'`."""
_HOME = re.compile(r"\$HOME(?=/)|\$\{HOME\}(?=/)")
_COMMENT = re.compile(r"^\s*#.*", re.MULTILINE)
_PATH = re.compile(
    r"""
    (?: (?<![\w./~*?$%)}\]]) | (?<=(?<!\S)-[A-Za-z]) | (?<=sqlite:///) | (?<=file://) )  # not inside a name, but -o/path
    ~?/(?!/) [^\s'"`$;&|<>(){}\[\]*?,:=\\]+
    """,
    re.VERBOSE,
)
_SPACED_PATH = re.compile(r"""(?:^|[='"])(/[^'"\n$;&|<>=]* [^'"\n$;&|<>=]*)""")
"""A whole word or a quoted string, which may be one path with spaces."""
_NO_RESULTS = re.compile(r"/(?:dev|proc|sys|run)(?:/(?!shm/).*)?|(?:/var)?/tmp/?")


def find_paths(spec: Spec, items: Iterable[str] = ()) -> list[str]:
    """Return the absolute paths in a job's command, arguments and variables. `~` stands for the node's home."""
    commands = _COMMENT.sub("", spec.command[:_MAX_CHARACTERS]), spec.arguments
    words = [word for command in commands for word in _split_words(_HOME.sub("~", command))]
    paths = (path for word in (*words, *spec.env.values(), *items) for path in _search_word(word, _MAX_NESTING))
    return [path for path in dict.fromkeys(paths) if not _NO_RESULTS.fullmatch(path)]


def describe_project_paths(spec: Spec, items: Iterable[str] = ()) -> str:
    """Return a warning if a job names a file of its project by this machine's path."""
    folder = os.path.realpath(spec.project)
    root = get_checkout(spec).root or folder
    mounted = [mount.inside or mount.path for mount in spec.sandbox.mounts]
    for path in find_paths(spec, items):
        if path.startswith("~") or any(map(Path(path).is_relative_to, mounted)):
            continue
        inside = _locate_in(root, path)
        if inside is not None:
            relative = shlex.quote(os.path.relpath(inside, folder))
            return clean(
                f"{path} is a path of your machine: on a node that does not share it, the job does not find your files there,"
                f" and its results do not come back; fix: write {relative}",
                1000,
            )
    return ""


def _locate_in(root: str, path: str) -> Path | None:
    """Return a path as one below `root`, also if it gets there through a link, or leaves through one."""
    whole = Path(os.path.normpath(path))
    for start in reversed((whole, *whole.parents)):
        real = Path(os.path.realpath(start))
        if real.is_relative_to(root):
            return real / whole.relative_to(start)
    return None


def _search_word(word: str, nesting: int) -> Iterator[str]:
    word = word[:_MAX_CHARACTERS]
    if "/" not in word:
        return
    spaced = [path for path in _SPACED_PATH.findall(word) if _has_folder_with_space(path)]
    yield from spaced
    for path in spaced:
        word = word.replace(path, " ")
    parts = _split_words(word)
    if nesting and len(parts) > 1:
        for part in parts:
            yield from _search_word(part, nesting - 1)
    else:
        yield from _PATH.findall(word)


def _has_folder_with_space(path: str) -> bool:
    """Tell a path with spaces from a command with arguments."""
    starts = Path(path), *Path(path).parents
    return any(" " in str(start) and os.path.isdir(start) for start in starts)


def _split_words(text: str) -> list[str]:
    try:
        return shlex.split(text[:_MAX_CHARACTERS])
    except ValueError:  # it is no shell text
        return text[:_MAX_CHARACTERS].split()
