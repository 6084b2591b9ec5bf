"""Decide which environment variables of the caller its function gets.

A job has the environment of its node. It also gets what the calling program has set itself, unless that looks like a
secret.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterable
from functools import cache
from pathlib import Path
from typing import NamedTuple

from ...ops.audit.masking import mask_secrets
from ..model import VARIABLE_NAME
from .references import References

_OF_THE_NODE = re.compile(
    r"_|HOME|USER|LOGNAME|SHELL|HOSTNAME|PWD|TMPDIR|TERM|LANG|VIRTUAL_ENV|PATH|PYTHON(PATH|HOME)"
    r"|(GRIDTUI|XDG|LD|LC|SSH|SLURM|PBS)_.*|.*_VISIBLE_DEVICES"
)
"""The variables that describe a machine or a login. The caller's values would be wrong on a node."""
_MIN_SECRET_LENGTH = 8
"""Shorter values are not searched for in pickles, because one such as `true` also occurs by chance."""


class Variables(NamedTuple):
    """The environment variables that matter to a function."""

    sent: tuple[tuple[str, str], ...] = ()
    """The names and values that its jobs get."""
    withheld: frozenset[str] = frozenset()
    """Those that it reads but does not get: secrets, and those from the shell, which may describe this machine."""


def choose_variables(references: References, sources: Collection[str]) -> Variables:
    """Decide which of this process's environment variables a function gets, and which it will miss.

    `references` has the names and strings in the function's code, and `sources` the source code of the calling program.
    A variable is sent if that program has set it itself, and it is no secret. Any other is reported as withheld if the
    function seems to read it.
    """
    inherited = _read_inherited()
    reads_variables = not references.names.isdisjoint(("environ", "getenv"))
    sent = []
    withheld = set()
    for name, value in sorted(os.environ.items()):
        if _OF_THE_NODE.fullmatch(name) or not VARIABLE_NAME.fullmatch(name):
            continue
        is_changed = inherited is not None and inherited.get(name) != value
        # Libraries set variables too, and do that again on the node. So the program itself must mention the name.
        is_set_by_program = is_changed and _is_mentioned(name, (*references.strings, *sources))
        if is_set_by_program and not _looks_secret(name, value):
            sent.append((name, value))
        elif reads_variables and name in references.strings:
            withheld.add(name)
    return Variables(tuple(sent), frozenset(withheld))


def select_own(names: Iterable[str]) -> set[str]:
    """Return those of the variables that this process has, and that do not describe a machine."""
    return {name for name in names if name in os.environ and not _OF_THE_NODE.fullmatch(name)}


def find_embedded_secrets(
    paths: Iterable[Path], secret_names: Collection[str], in_files: Iterable[tuple[str, str]] = ()
) -> set[str]:
    """Return the names of the secrets whose values are in these files, as after `TOKEN = os.environ["TOKEN"]`. Blocks.

    `paths` are the files to search. The candidates are the environment variables, and the (name, value) pairs
    `in_files`. Those pairs come from the user's files of secrets, which a program may have read by itself. A candidate
    is a secret if it is in `secret_names`, or looks like one.
    """
    secrets = []
    for name, value in (*os.environ.items(), *in_files):
        if len(value) < _MIN_SECRET_LENGTH or value.startswith("/"):  # a path only leads to a secret
            continue
        if name in secret_names or _looks_secret(name, value):
            secrets.append((name, os.fsencode(value)))
    embedded: set[str] = set()
    if not secrets:
        return embedded
    for path in paths:
        content = path.read_bytes()
        embedded.update(name for name, value in secrets if value in content)
    return embedded


@cache
def _read_inherited() -> dict[str, str] | None:
    """Return the variables with which this process has started, or None if the system does not tell."""
    try:
        entries = os.fsdecode(Path("/proc/self/environ").read_bytes()).split("\0")
    except OSError:
        return None
    return dict(entry.split("=", 1) for entry in entries if "=" in entry)


def _is_mentioned(name: str, texts: Iterable[str]) -> bool:
    """Whether a name occurs as a whole word in one of the texts."""
    return any(name in text and re.search(rf"\b{name}\b", text) for text in texts)


def _looks_secret(name: str, value: str) -> bool:
    """Whether a variable is named like a key, or the audit log would mask it."""
    assignment = f"{name}={value}"
    return name.upper().endswith("_KEY") or mask_secrets(assignment) != assignment
