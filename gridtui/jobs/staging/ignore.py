"""List the files of a project that go to nodes. Patterns are those of gitignore(5)."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from pathspec import GitIgnoreSpec

_DEFAULTS = (".git", "__pycache__/", ".gridtui-*")
_Rules = tuple[tuple[str, GitIgnoreSpec], ...]
"""Each directory's patterns, the most important first."""


def is_environment(directory: str | Path) -> bool:
    """Whether a directory is a venv or a conda environment. Neither works on another machine."""
    return any(os.path.exists(os.path.join(directory, name)) for name in ("pyvenv.cfg", "conda-meta"))


def walk_project(root: str) -> Iterator[tuple[str, os.DirEntry[str]]]:
    """Yield the relative name and entry of each directory, file and link that is not ignored, parents first. Raises OSError."""
    stack = [(root, "", (*_read_parent_rules(root), (root, _parse(_DEFAULTS))))]
    while stack:
        folder, prefix, rules = stack.pop()
        with os.scandir(folder) as scan:
            entries = sorted(scan, key=lambda entry: os.fsencode(entry.name))
        rules = _read_rules(folder, [".git/info/exclude"] * (folder == root)) + rules
        for entry in entries:
            is_directory = entry.is_dir(follow_symlinks=False)
            ignored = _match(rules, entry.path + "/" * is_directory)
            if ignored or (ignored is None and is_directory and is_environment(entry.path)):
                continue
            if is_directory:
                stack.append((entry.path, f"{prefix}{entry.name}/", rules))
            if is_directory or entry.is_symlink() or entry.is_file():
                yield prefix + entry.name, entry


def _match(rules: _Rules, path: str) -> bool | None:
    """None if no pattern applies."""
    results = (patterns.check_file(path[len(folder) :].lstrip("/")).include for folder, patterns in rules)
    return next((result for result in results if result is not None), None)


def _read_parent_rules(root: str) -> _Rules:
    """The rules of a repository that contains the project, unless they ignore all of it."""
    rules: _Rules = ()
    folder = root
    while not os.path.exists(f"{folder}/.git"):
        if folder == (folder := os.path.dirname(folder)):
            return ()
        rules += _read_rules(folder, [".git/info/exclude"])
    return () if _match(rules, f"{root}/") else rules


def _read_rules(folder: str, first: Sequence[str]) -> _Rules:
    lines: list[str] = []
    for name in (*first, ".gitignore", ".gridtuiignore"):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            content = Path(folder, name).read_bytes()
            is_wide = content.startswith((b"\xff\xfe", b"\xfe\xff"))  # PowerShell writes UTF-16
            text = content.decode("utf-16", "replace") if is_wide else os.fsdecode(content).removeprefix("\ufeff")
            lines += text.splitlines()
    return ((folder, _parse(lines)),) if lines else ()


def _parse(lines: Iterable[str]) -> GitIgnoreSpec:
    patterns: list[Any] = []
    for line in lines:
        with contextlib.suppress(ValueError):  # as in git, an invalid pattern matches nothing
            patterns += GitIgnoreSpec.from_lines([line]).patterns
    return GitIgnoreSpec(patterns)
