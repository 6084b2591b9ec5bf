"""Joins the shell functions that find a node's accounts, for `gridtui users` and for the losses of the playbook `ssh`.

The files are in gridtui/ops/accounts, and records.sh there explains how they work.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path

from .._base.scripts import read_stripped_script

_FOLDER = Path(__file__).parents[1] / "ops/accounts"
_PARTS = ("records.sh", "directories.sh", "history.sh", "rules.sh", "keys.sh", "main.sh")


def list_people(users: object) -> list[str]:
    """Return the names in the variable `gridtui_users`, which is a mapping or a list of entries."""
    names = []
    if isinstance(users, Mapping):
        names = list(users)
    elif isinstance(users, list | tuple):
        names = [entry.get("name") for entry in users if isinstance(entry, Mapping)]
    return [name for name in names if isinstance(name, str) and name.isprintable()]


def read_account_functions(people: Iterable[str] = ()) -> str:
    """Return the functions. They also look up these names, in case a directory does not list them."""
    names = "\n".join(people)
    key_reader = read_stripped_script(_FOLDER / "key_reader.sh")
    parts = read_stripped_script(*(_FOLDER / part for part in _PARTS))
    return f"people={shlex.quote(names)}\nkey_reader={shlex.quote(key_reader)}\n{parts}"
