"""List the files of a project that go to nodes.

The first of these rules that applies decides about a file:

    1. The patterns in `.gridtuiignore`.
    2. A file that git tracks goes along.
    3. Environments, byte code and `.git` stay here.
    4. In a repository, git says whether it ignores the file. Elsewhere, we read the `.gitignore` files.

Patterns are those of gitignore(5).
"""

from __future__ import annotations

import codecs
import contextlib
import functools
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...errors import InputError
from ...model import clean
from .model import is_set_aside

if TYPE_CHECKING:
    from pathspec import GitIgnoreSpec

_Patterns = tuple[tuple[str, "GitIgnoreSpec"], ...]
"""Pairs of a directory and its patterns, the most important first."""
_HOOK_VARIABLES = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_LITERAL_PATHSPECS")
"""Set for git's hooks, and wrong in any other folder."""
_VARIABLES = {"LC_ALL": "C", "GIT_OPTIONAL_LOCKS": "0", "GIT_ALLOW_PROTOCOL": "", "GIT_NO_LAZY_FETCH": "1"}
"""With these, git has English messages, takes no optional locks, and fetches nothing."""
_QUERIES = ("check-ignore", "config", "show-ref", "symbolic-ref")
"""The commands that exit with 1 if they find nothing."""


def is_environment(directory: str | Path) -> bool:
    """Whether a directory is a venv or a conda environment. Neither works on another machine."""
    return any(os.path.exists(os.path.join(directory, name)) for name in ("pyvenv.cfg", "conda-meta"))


def is_sent(project: str) -> bool:
    """Whether a project's directory may go to nodes, and get files back.

    The home directory and its parents may not, because they have keys and profiles.
    """
    home = Path(os.path.realpath(os.path.expanduser("~")))
    return not home.is_relative_to(os.path.realpath(project))


def find_repository(folder: Path) -> Path | None:
    """Return the top of the git repository that contains a folder, or None."""
    for candidate in (folder, *folder.parents):
        if os.path.exists(candidate / ".git"):
            return candidate
    return None


def walk_project(
    root: str, on_ignored: Callable[[str], None] = lambda path: None, withheld: Container[str] = ()
) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the relative name and the entry of each directory, file and link that goes to nodes, parents first.

    The paths in `withheld` are left out. `on_ignored` gets the paths that stay only because of git's rules.
    Raises OSError, or InputError if git fails.
    """
    rules = _Rules()
    tracked = None
    top = find_repository(Path(root))
    if top:
        tracked = list_tracked(root)  # None if git cannot judge this folder; then we read its ignore files ourselves
        # The project may be a part of the repository. Collect the rules of the folders above it, from the top down.
        for parent in reversed(Path(root).parents):
            if parent.is_relative_to(top):
                rules = rules.extend(str(parent), reads_gitignore=tracked is None)

    # The rules of the parents do not count if they ignore the whole project.
    if _match(rules.own, f"{root}/"):
        rules = replace(rules, own=())
    if _match(rules.git, f"{root}/"):
        rules = replace(rules, git=())

    for entry in _walk(root, rules, tracked, on_ignored, withheld):
        yield entry.path[len(root) :].lstrip("/"), entry


def find_excluded(root: str, names: Iterable[str]) -> set[str]:
    """Return those of the files below `root` that a `.gridtuiignore` in the project excludes. Raises OSError."""

    @functools.cache
    def read_rules(folder: str) -> _Rules:
        inherited = _Rules() if folder == root else read_rules(os.path.dirname(folder))
        return inherited.extend(folder, reads_gitignore=False)

    paths = {name: os.path.join(root, name) for name in names}
    return {name for name, path in paths.items() if _match(read_rules(os.path.dirname(path)).own, path)}


def _walk(
    root: str, inherited: _Rules, tracked: set[str] | None, on_ignored: Callable[[str], None], withheld: Container[str]
) -> Iterator[os.DirEntry[str]]:
    """Yield the entries below `root` that go to nodes. `tracked` has git's paths, and is None outside a repository.

    This goes down level by level, so that one call of git judges many folders. The module's docstring has the rules.
    `inherited` are the rules of the parents of `root`. `on_ignored` and `withheld` are as for `walk_project`.
    """
    folders = [(root, inherited, False)]  # each with the rules that it inherits, and whether it is ignored
    while folders:
        children = _list_children(folders, withheld, reads_gitignore=tracked is None)
        ignored_by_git = set()
        if tracked is not None:
            untracked = [entry.path for entry, _, _ in children if entry.path not in tracked]
            ignored_by_git = _find_ignored(root, untracked)

        folders = []
        for entry, rules, is_parent_ignored in children:
            if tracked and not rules.own and entry.path in tracked and entry.is_file():
                yield entry  # a shortcut for most files
                continue

            is_directory = entry.is_dir(follow_symlinks=False)
            path = f"{entry.path}/" if is_directory else entry.path  # as patterns expect it
            # What `.gridtuiignore` says: True to ignore the entry, False to send it, and None for nothing.
            own_verdict = _match(rules.own, path) if rules.own else None
            if own_verdict is not None:
                is_ignored = own_verdict
            else:
                git_ignores = bool(_match(rules.git, path)) if tracked is None else entry.path in ignored_by_git
                is_ignored = is_parent_ignored or git_ignores or is_local_only(entry)

            # A tracked path goes along even if it is ignored, unless `.gridtuiignore` has decided about it.
            is_sent_as_tracked = own_verdict is None and tracked is not None and entry.path in tracked
            # An ignored directory is entered all the same if `.gridtuiignore` asks for a file in it.
            leads_to_exception = is_directory and entry.path in rules.exceptions

            if is_ignored and not is_sent_as_tracked and not leads_to_exception:
                is_ignored_only_by_git = own_verdict is None and not is_local_only(entry)
                if is_ignored_only_by_git:
                    on_ignored(entry.path)
            elif is_directory:
                yield entry
                nested_tracked = None if is_ignored else _list_nested_repository(entry.path)
                if nested_tracked is None:
                    folders.append((entry.path, rules, is_ignored))
                else:  # a repository of its own, such as a submodule, so git must be asked in there
                    yield from _walk(entry.path, rules, nested_tracked, on_ignored, withheld)
            elif entry.is_symlink() or entry.is_file():
                yield entry


def _list_children(
    folders: Iterable[tuple[str, _Rules, bool]], withheld: Container[str], reads_gitignore: bool
) -> list[tuple[os.DirEntry[str], _Rules, bool]]:
    """Return the entries of several folders, each with the rules that apply to it, and whether its folder is ignored.

    Each folder is given as its path, the rules that it inherits, and whether it is ignored. The paths in
    `withheld` are left out, and so are the files that gridtui has set aside for the user, such as `.gridtui/`.
    """
    children = []
    for folder, inherited, is_ignored in folders:
        rules = inherited.extend(folder, reads_gitignore)
        with os.scandir(folder) as scan:
            entries = sorted(scan, key=attrgetter("name"))
        for entry in entries:
            if is_set_aside(entry.name) or entry.path in withheld:
                continue
            children.append((entry, rules, is_ignored))
    return children


def _list_nested_repository(folder: str) -> set[str] | None:
    """Return the tracked paths of a folder that is a repository of its own, or else None."""
    if not os.path.exists(f"{folder}/.git"):
        return None
    return list_tracked(folder)


def is_local_only(entry: os.DirEntry[str]) -> bool:
    """Whether an entry is of use only on this machine: `.git`, byte code, our temporary files, or an environment."""
    if entry.name in (".git", "__pycache__") or entry.name.startswith(".gridtui-"):
        return True
    return entry.is_dir(follow_symlinks=False) and is_environment(entry.path)


def list_tracked(folder: str) -> set[str] | None:
    """Return the paths of the files that git tracks below a folder, and of their parents.

    Returns None if git is missing, sees no repository, or ignores the whole folder.
    """
    if not shutil.which("git"):
        return None
    names = _list_names(folder, ["ls-files", "-z"])
    if names is None:
        return None
    # A folder without tracked files, inside a repository that ignores it, is no part of that repository.
    if not names and not os.path.exists(f"{folder}/.git") and _find_ignored(os.path.dirname(folder), [folder]):
        return None

    # In a sparse checkout, git may list a whole directory, with a slash at its end.
    paths = {f"{folder}/{name}".rstrip("/") for name in names}
    # Add all directories between `folder` and these paths.
    for parent in {path.rpartition("/")[0] for path in paths}:
        while len(parent) > len(folder) and parent not in paths:
            paths.add(parent)
            parent = parent.rpartition("/")[0]
    return paths | {folder}


def _find_ignored(folder: str, paths: Sequence[str]) -> set[str]:
    """Return those of the paths below `folder` that git ignores."""
    if not paths:
        return set()
    # Without ./, git would give a special meaning to a name that begins with a colon.
    paths_by_name = {"./" + path[len(folder) :].lstrip("/"): path for path in paths}
    ignored = _list_names(folder, ["check-ignore", "-z", "--stdin", "--no-index"], names=paths_by_name)
    return {paths_by_name[name] for name in ignored or ()}


def _list_names(folder: str, arguments: Sequence[str], names: Iterable[str] = ()) -> list[str] | None:
    """Run git in `folder` with `names` as its input, and return the names that it prints, or None outside a repository.

    In both directions, each name ends with a NUL.
    """
    output = run_git(folder, arguments, b"".join(os.fsencode(name) + b"\0" for name in names))
    return None if output is None else os.fsdecode(output).split("\0")[:-1]


def run_git(folder: str, arguments: Sequence[str], content: bytes = b"") -> bytes | None:
    """Run git with `content` as its input, and return its output, or None outside a repository. Raises InputError."""
    variables = {name: value for name, value in os.environ.items() if name not in _HOOK_VARIABLES}
    done = subprocess.run(
        # A repository may have come from a node, so turn off the settings with which it could start programs here.
        ["git", "-c", "core.fsmonitor=", "-c", f"core.hooksPath={os.devnull}", *arguments],
        cwd=folder,
        env=variables | _VARIABLES,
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
    """The patterns that apply in a folder: its own, and those of its parents."""

    own: _Patterns = ()
    """From `.gridtuiignore`."""
    git: _Patterns = ()
    """From git's files. Empty in a repository, where we ask git itself."""
    exceptions: frozenset[str] = frozenset()
    """The folders on the way to a file that `.gridtuiignore` asks for, as in `!data/small.csv`."""

    def extend(self, folder: str, reads_gitignore: bool) -> _Rules:
        """Return these rules together with those in the ignore files of a folder, which take precedence.

        `reads_gitignore` says whether git's files are read too, which is needed where we cannot ask git.
        """
        own = _read_lines(folder, ".gridtuiignore")
        git = _read_lines(folder, ".git/info/exclude", ".gitignore") if reads_gitignore else []

        exceptions: set[str] = set()
        for line in own:
            if line.startswith("!"):  # `!data/small.csv` asks for that file, so `data` must be entered
                unescaped = re.sub(r"\\(.)", r"\1", line[1:].lstrip("/"))
                exceptions.update(str(folder / parent) for parent in Path(unescaped).parents)
        return _Rules(
            own=_parse(folder, own) + self.own,
            git=_parse(folder, git) + self.git,
            exceptions=self.exceptions | exceptions,
        )


def _match(rules: _Patterns, path: str) -> bool | None:
    """Return True if the patterns ignore a path, False if one with `!` asks for it, and None if none applies."""
    for folder, patterns in rules:
        relative_path = path[len(folder) :].lstrip("/")
        # For the library pathspec, a file is "included" if a pattern without `!` matches it. For us, it is ignored.
        verdict = patterns.check_file(relative_path).include
        if verdict is not None:
            return verdict
    return None


def _read_lines(folder: str, *names: str) -> list[str]:
    """Return the lines of those of the named files that the folder has."""
    lines: list[str] = []
    for name in names:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            content = Path(folder, name).read_bytes()
            if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # PowerShell writes UTF-16
                text = content.decode("utf-16", "replace")
            else:
                text = os.fsdecode(content).removeprefix("\N{BYTE ORDER MARK}")
            lines += text.splitlines()
    return lines


def _parse(folder: str, lines: Sequence[str]) -> _Patterns:
    """Compile the lines of a folder's ignore files. The result is empty if they have no patterns."""
    if not lines:
        return ()
    from pathspec import GitIgnoreSpec  # takes 50 ms, and most repositories leave it to git

    patterns: list[Any] = []
    for line in lines:
        with contextlib.suppress(ValueError, re.error):  # as in git, an invalid pattern matches nothing
            patterns += GitIgnoreSpec.from_lines([line]).patterns
    return ((folder, GitIgnoreSpec(patterns)),) if patterns else ()
