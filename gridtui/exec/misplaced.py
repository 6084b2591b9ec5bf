"""Find a selection that was typed as part of a remote command, where it would select nothing and the command would reach all nodes."""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..errors import SelectionError
from ..inventory import Inventory, select

SELECTION_OPTIONS = {"-w": True, "--where": True, "-x": True, "--except": True}
_LIMITS = (*SELECTION_OPTIONS, "-i", "--inventory", "--batch", "--fanout", "--max-failures")
"""Options without which a command reaches more nodes."""


class Correction(NamedTuple):
    """A command's words, split into gridtui's options and the rest."""

    options: Sequence[str]
    command: Sequence[str]


def find_misplaced(
    words: Sequence[str], inventory: Inventory, options: Mapping[str, bool] = SELECTION_OPTIONS
) -> Correction | None:
    """Return the correction if the words contain a selection. `options` tells whether each of ours takes a value."""
    moved: list[str] = []
    rest = list(words)
    if rest and rest[0].split() and names_nodes(first := rest[0].split()[0], inventory, conditions=False):
        moved = ["-w", first]
        rest = [*rest[0].split(None, 1)[1:], *rest[1:]]
        if rest[:1] == ["--"]:
            return Correction(moved, rest[1:])
    for at in range(1, rest.index("--") if "--" in rest else len(rest)):
        end, values = _read_options(rest, at, options)
        selections = [value for name, value in values if name in SELECTION_OPTIONS]
        is_last = end == len(rest)
        if (
            any(names_nodes(text, inventory) or (is_last and _resembles_nodes(text, inventory)) for text in selections)
            # After a command in quotes, nothing else is meant for the node.
            or (at == 1 and is_last and " " in rest[0] and any(name in _LIMITS for name, _ in values))
        ):
            # Short options before the selection may be the command's own: `ls -t -w web1`.
            if not rest[at].startswith(("--", "-w", "-x")) and " " not in rest[0]:
                continue
            return Correction([*moved, *rest[at:end]], [*rest[:at], *rest[end:]])
    return Correction(moved, rest) if moved else None


def names_nodes(text: str, inventory: Inventory, *, conditions: bool = True) -> bool:
    """Whether the text is a selection that may match nodes."""
    try:
        chosen = select(text, inventory)
        return conditions if chosen.fields else bool(chosen.candidates(inventory))
    except SelectionError:
        return False


def _resembles_nodes(text: str, inventory: Inventory) -> bool:
    """Whether the text is a selection with a mistake: a misspelt name, or a group without its `@`."""
    parts = [part for part in re.split(r"[,&!^() ]", text) if len(part) > 2][:20]
    return any(
        part.startswith("@") or part in inventory.groups or difflib.get_close_matches(part, inventory.nodes, 1, 0.75)
        for part in parts
    )


def _read_options(words: Sequence[str], at: int, options: Mapping[str, bool]) -> tuple[int, list[tuple[str, str]]]:
    """Return where the run of our options that begins at `at` ends, and their names and values."""
    given = []
    while at < len(words):
        word = words[at]
        name, _, value = word.partition("=") if word.startswith("--") else (word[:2], "", word[2:])
        if (
            name not in options
            or (value and not options[name])
            or (options[name] and not value and at + 1 == len(words))
        ):
            break
        if options[name] and not value:
            value = words[at := at + 1]
        given.append((name, value))
        at += 1
    return at, given
