"""Decide which environment variables of the caller its function gets.

A job has the environment of its node. It also gets what the calling program has set itself, unless that looks like a secret.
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
"""The caller's values would be wrong there."""
_MIN_SECRET_LENGTH = 8
"""A shorter value, such as `true`, also occurs by chance."""


class Variables(NamedTuple):
    """The environment variables that matter to a function."""

    sent: tuple[tuple[str, str], ...] = ()
    withheld: frozenset[str] = frozenset()
    """The function reads them, but they are secrets, or come from the caller's shell and may describe this machine."""


def choose_variables(references: References, sources: Collection[str]) -> Variables:
    """`references` are those of the function, and `sources` are the texts of the calling program."""
    inherited = _read_inherited()
    reads_variables = not references.names.isdisjoint(("environ", "getenv"))
    sent = []
    withheld = set()
    for name, value in sorted(os.environ.items()):
        if _OF_THE_NODE.fullmatch(name) or not VARIABLE_NAME.fullmatch(name):
            continue
        is_changed = inherited is not None and inherited.get(name) != value
        # Libraries set variables too, and do that again on the node.
        is_ours = is_changed and _is_mentioned(name, (*references.strings, *sources))
        if is_ours and not _looks_secret(name, value):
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
    """Return the secrets whose values are in these files, as after `TOKEN = os.environ["TOKEN"]`. Blocks.

    `in_files` has the names and values in files of secrets, which a program may have read by itself.
    """
    secrets = []
    for name, value in (*os.environ.items(), *in_files):
        if len(value) < _MIN_SECRET_LENGTH or value.startswith("/"):  # a path only leads to a secret
            continue
        if name in secret_names or _looks_secret(name, value):
            secrets.append((name, os.fsencode(value)))
    embedded: set[str] = set()
    for path in paths if secrets else ():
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
    return any(name in text and re.search(rf"\b{name}\b", text) for text in texts)


def _looks_secret(name: str, value: str) -> bool:
    assignment = f"{name}={value}"
    return name.upper().endswith("_KEY") or mask_secrets(assignment) != assignment
