"""List the files of a project that go to nodes.

`.gridtuiignore` decides first. Then files that git tracks go along, and environments and byte code do not. In a repository, git judges
the rest; elsewhere, the `.gitignore` files do. Patterns are those of gitignore(5).
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import InputError
from ...model import clean
from .model import is_set_aside

if TYPE_CHECKING:
    from pathspec import GitIgnoreSpec

_Patterns = tuple[tuple[str, "GitIgnoreSpec"], ...]
"""Each directory's patterns, the most important first."""
_HOOK_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_LITERAL_PATHSPECS")
"""Set for git's hooks, and wrong in any other folder."""
_VARIABLES = {"LC_ALL": "C", "GIT_OPTIONAL_LOCKS": "0", "GIT_ALLOW_PROTOCOL": "", "GIT_NO_LAZY_FETCH": "1"}
_QUERIES = ("check-ignore", "config", "show-ref", "symbolic-ref")
"""The commands that exit with 1 if they find nothing."""


def is_environment(directory: str | Path) -> bool:
    """Whether a directory is a venv or a conda environment. Neither works on another machine."""
    return any(os.path.exists(os.path.join(directory, name)) for name in ("pyvenv.cfg", "conda-meta"))


def is_sent(project: str) -> bool:
    """The home directory and its parents are not sent, and get no files back: they have keys and profiles."""
    return not Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(os.path.realpath(project))


def find_repository(folder: Path) -> Path | None:
    """Return the top of the git repository that contains a folder."""
    return next((parent for parent in (folder, *folder.parents) if os.path.exists(parent / ".git")), None)


def walk_project(
    root: str, on_ignored: Callable[[str], None] = lambda path: None, withheld: Container[str] = ()
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the relative name and entry of each directory, file and link that is not ignored or `withheld`, parents first.

    `on_ignored` gets the paths that stay only because of git's rules. Raises OSError, or InputError if git fails.
    """
    rules = _Rules()
    tracked = None
    top = find_repository(Path(root))
    if top:
        tracked = list_tracked(root)
        for parent in reversed(Path(root).parents):
            rules = rules.extend(str(parent), tracked is None) if parent.is_relative_to(top) else rules
    # The rules of the parents do not count if they ignore the whole project.
    rules = _Rules(
        () if _match(rules.own, f"{root}/") else rules.own,
        () if _match(rules.git, f"{root}/") else rules.git,
        rules.exceptions,
    )
    for entry in _walk(root, rules, tracked, on_ignored, withheld):
        yield entry.path[len(root) :].lstrip("/"), entry


def _walk(
    root: str, rules: _Rules, tracked: set[str] | None, on_ignored: Callable[[str], None], withheld: Container[str]
) -> Iterator[os.DirEntry[str]]:
    """Go down level by level, so that one call of git judges many folders. `tracked` is None outside a repository."""
    folders = [(root, rules, False)]
    while folders:
        children = []
        for folder, inherited, is_in_ignored in folders:
            rules = inherited.extend(folder, tracked is None)
            with os.scandir(folder) as scan:
                entries = sorted(scan, key=attrgetter("name"))
            children += [
                (entry, rules, is_in_ignored)
                for entry in entries
                if not is_set_aside(entry.name) and entry.path not in withheld
            ]
        folders = []
        ignored = set()
        if tracked is not None:
            ignored = _find_ignored(root, [entry.path for entry, _, _ in children if entry.path not in tracked])
        for entry, rules, is_in_ignored in children:
            if tracked and not rules.own and entry.path in tracked and entry.is_file():
                yield entry  # as most are
                continue
            is_directory = entry.is_dir(follow_symlinks=False)
            path = entry.path + "/" * is_directory
            is_tracked = False
            verdict = _match(rules.own, path) if rules.own else None
            is_ignored = verdict
            if is_ignored is None:
                is_tracked = entry.path in (tracked or ())
                git_ignores = bool(rules.git and _match(rules.git, path)) if tracked is None else entry.path in ignored
                is_ignored = is_in_ignored or git_ignores or is_local_only(entry)
            if is_ignored and not is_tracked and not (is_directory and entry.path in rules.exceptions):
                if verdict is None and not is_local_only(entry):
                    on_ignored(entry.path)
                continue
            if is_directory or entry.is_symlink() or entry.is_file():
                yield entry
            is_nested = is_directory and not is_ignored and os.path.exists(f"{path}.git")
            if is_nested and (nested := list_tracked(entry.path)) is not None:
                yield from _walk(entry.path, rules, nested, on_ignored, withheld)
            elif is_directory:
                folders.append((entry.path, rules, is_ignored))


def is_local_only(entry: os.DirEntry[str]) -> bool:
    if entry.name in (".git", "__pycache__") or entry.name.startswith(".gridtui-"):
        return True
    return entry.is_dir(follow_symlinks=False) and is_environment(entry.path)


def list_tracked(folder: str) -> set[str] | None:
    """Return the paths of tracked files and their parents. None if git is missing, sees no repository, or ignores the whole folder."""
    if not shutil.which("git") or (names := _list_names(folder, ["ls-files", "-z"])) is None:
        return None
    if not names and not os.path.exists(f"{folder}/.git") and _find_ignored(os.path.dirname(folder), [folder]):
        return None
    paths = {f"{folder}/{name}".rstrip("/") for name in names}  # a sparse index has directories
    for path in {path.rpartition("/")[0] for path in paths}:
        while len(path) > len(folder) and path not in paths:
            paths.add(path)
            path = path.rpartition("/")[0]
    return paths | {folder}


def _find_ignored(folder: str, paths: Sequence[str]) -> set[str]:
    names = {
        f"./{path[len(folder) :].lstrip('/')}": path for path in paths
    }  # a leading colon would be a pathspec's magic
    ignored = _list_names(folder, ["check-ignore", "-z", "--stdin", "--no-index"], names) if names else None
    return {names[name] for name in ignored or ()}


def _list_names(folder: str, arguments: Sequence[str], names: Iterable[str] = ()) -> list[str] | None:
    output = run_git(folder, arguments, b"".join(os.fsencode(name) + b"\0" for name in names))
    return None if output is None else os.fsdecode(output).split("\0")[:-1]


def run_git(folder: str, arguments: Sequence[str], content: bytes = b"") -> bytes | None:
    """Return what git prints; None outside a repository. Raises InputError."""
    done = subprocess.run(
        # A repository from a node must start no program here.
        ["git", "-c", "core.fsmonitor=", "-c", f"core.hooksPath={os.devnull}", *arguments],
        cwd=folder,
        env={name: value for name, value in os.environ.items() if name not in _HOOK_VARIABLES} | _VARIABLES,
        input=content,
        capture_output=True,
        check=False,
    )
    if done.returncode == 0 or (done.returncode == 1 and arguments[0] in _QUERIES):
        return done.stdout
    if b"not a git repository" in done.stderr or b"only be used inside a git repository" in done.stderr:
        return None
    reason = clean(b" ".join(done.stderr.split()).removeprefix(b"fatal: "), 600)
    raise InputError(f"cannot ask git for the files of {clean(folder, 200)}: {reason}")


@dataclass(frozen=True, slots=True)
class _Rules:
    own: _Patterns = ()
    git: _Patterns = ()
    exceptions: frozenset[str] = frozenset()
    """The folders on the way to a file that `.gridtuiignore` asks for, as in `!data/small.csv`."""

    def extend(self, folder: str, reads_gitignore: bool) -> _Rules:
        own = _read_lines(folder, ".gridtuiignore")
        git = _read_lines(folder, ".git/info/exclude", ".gitignore") if reads_gitignore else []
        wanted = (Path(re.sub(r"\\(.)", r"\1", line[1:].lstrip("/"))) for line in own if line.startswith("!"))
        exceptions = self.exceptions.union(str(folder / parent) for path in wanted for parent in path.parents)
        return _Rules(_parse(folder, own) + self.own, _parse(folder, git) + self.git, exceptions)


def _match(rules: _Patterns, path: str) -> bool | None:
    """None if no pattern applies."""
    results = (patterns.check_file(path[len(folder) :].lstrip("/")).include for folder, patterns in rules)
    return next((result for result in results if result is not None), None)


def _read_lines(folder: str, *names: str) -> list[str]:
    lines: list[str] = []
    for name in names:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            content = Path(folder, name).read_bytes()
            is_wide = content.startswith((b"\xff\xfe", b"\xfe\xff"))  # PowerShell writes UTF-16
            text = content.decode("utf-16", "replace") if is_wide else os.fsdecode(content).removeprefix("\ufeff")
            lines += text.splitlines()
    return lines


def _parse(folder: str, lines: Sequence[str]) -> _Patterns:
    if not lines:
        return ()
    from pathspec import GitIgnoreSpec  # takes 50 ms, and most repositories leave it to git

    patterns: list[Any] = []
    for line in lines:
        with contextlib.suppress(ValueError, re.error):  # as in git, an invalid pattern matches nothing
            patterns += GitIgnoreSpec.from_lines([line]).patterns
    return ((folder, GitIgnoreSpec(patterns)),) if patterns else ()
