"""Find the absolute paths in a job's command, which mean something else on a node than here.

The command is never changed, because any text may look like a path. The user gets a warning of a path into the project,
and after the job a note on each path that has changed on the node (`watch_paths` in runner/workspace.sh). The functions
block.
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
    (?: (?<![\w./~*?$%)}\]])               # it begins outside a name,
      | (?<=(?<!\S)-[A-Za-z])              # or after a short option, as in -o/path,
      | (?<=sqlite:///) | (?<=file://)     # or in such a URL
    )
    ~?/(?!/)                               # / or ~/, but not //
    [^\s'"`$;&|<>(){}\[\]*?,:=\\]+         # up to a space, a separator or a character that is special in a shell
    """,
    re.VERBOSE,
)
_SPACED_PATH = re.compile(r"""(?:^|[='"])(/[^'"\n$;&|<>=]* [^'"\n$;&|<>=]*)""")
"""A whole word or a quoted string, which may be one path with spaces."""
_NO_RESULTS = re.compile(r"/(?:dev|proc|sys|run)(?:/(?!shm/).*)?|(?:/var)?/tmp/?")
"""Paths where a job leaves no results: the kernel's directories except /dev/shm/NAME, and /tmp itself."""


def find_paths(spec: Spec, items: Iterable[str] = ()) -> list[str]:
    """Return the absolute paths in a job's command, arguments and variables, and in the further texts `items`.

    `~` stands for the node's home.
    """
    command = _COMMENT.sub("", spec.command[:_MAX_CHARACTERS])
    words = []
    for text in (command, spec.arguments):
        words += _split_words(_HOME.sub("~", text))

    paths: list[str] = []
    for word in (*words, *spec.env.values(), *items):
        paths += _search_word(word, _MAX_NESTING)
    return [path for path in dict.fromkeys(paths) if not _NO_RESULTS.fullmatch(path)]


def describe_project_paths(spec: Spec, items: Iterable[str] = ()) -> str:
    """Return a warning if a job names a file of its project by this machine's path, and else "".

    `items` are further texts to search, as in `find_paths`.
    """
    folder = os.path.realpath(spec.project)
    # The root is the directory that is copied to the node: the project's folder, or one of its parents.
    root = get_checkout(spec).root or folder
    mount_points = [mount.inside or mount.path for mount in spec.sandbox.mounts]  # as the job sees them
    for path in find_paths(spec, items):
        # A path in the node's home, or in a mount of the job's sandbox, means the node's files on purpose.
        if path.startswith("~") or any(Path(path).is_relative_to(point) for point in mount_points):
            continue
        inside = _locate_in(root, path)
        if inside is not None:
            relative = shlex.quote(os.path.relpath(inside, folder))
            warning = (
                f"{path} is a path of your machine: on a node that does not share it, the job does not find your files"
                f" there, and its results do not come back; fix: write {relative}"
            )
            return clean(warning, 1000)
    return ""


def _locate_in(root: str, path: str) -> Path | None:
    """Return `path` rewritten so that it begins with `root`, or None if it does not lead into `root`.

    Links are resolved only until the path has reached `root`. So if `/link` points to `root`, then `/link/data/a` gives
    `ROOT/data/a`, even if `data` is a link that leads out again.
    """
    whole = Path(os.path.normpath(path))
    for start in reversed((whole, *whole.parents)):  # `/`, `/a`, `/a/b`, and so on
        real = Path(os.path.realpath(start))
        if real.is_relative_to(root):
            return real / whole.relative_to(start)
    return None


def _search_word(word: str, nesting: int) -> Iterator[str]:
    """Yield the paths in one word of a command. A word may itself be a command, up to `nesting` levels deep."""
    word = word[:_MAX_CHARACTERS]
    if "/" not in word:
        return
    # Take out the paths with spaces first, because splitting the word would cut them in two.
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
    """Whether a text begins with an existing folder that has a space. Then it is a path, and not a command."""
    starts = Path(path), *Path(path).parents
    return any(" " in str(start) and os.path.isdir(start) for start in starts)


def _split_words(text: str) -> list[str]:
    try:
        return shlex.split(text[:_MAX_CHARACTERS])
    except ValueError:  # it is no shell text
        return text[:_MAX_CHARACTERS].split()
