"""Find a selection of nodes that was typed as part of a remote command.

A selection is a text such as `web1` or `@db` that says which nodes a command is for. In `gridtui exec -- reboot -w
web1`, it would select nothing, and the command would reach all nodes.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ..errors import SelectionError
from ..inventory import Inventory, select

SELECTION_OPTIONS = {"-w": True, "--where": True, "-x": True, "--except": True}
"""The options that select nodes. True means that the option takes a value."""
_LIMITS = (*SELECTION_OPTIONS, "-i", "--inventory", "--batch", "--fanout", "--max-failures")
"""Options without which a command reaches more nodes."""
_SELECTION_OPERATORS = re.compile(r"[,&!^() ]")
_MIN_NAME_LENGTH = 3
"""Shorter words are not compared with the names of nodes and groups."""
_MAX_COMPARED_NAMES = 20
_MIN_SIMILARITY = 0.75
"""How similar a word must be to a node's name to count as a typo, from 0 to 1."""


class Correction(NamedTuple):
    """A command's words, split into gridtui's options and the rest."""

    options: Sequence[str]
    command: Sequence[str]


def find_misplaced(
    words: Sequence[str], inventory: Inventory, options: Mapping[str, bool] = SELECTION_OPTIONS
) -> Correction | None:
    """Return the corrected command if its words contain a selection, or else None.

    Both `web1 uptime` and `uptime -w web1` give the options `-w web1` and the command `uptime`. Words after a `--` are
    not searched.

    `options` maps each of gridtui's own options to whether it takes a value.
    """
    leading_selection, command = _move_leading_nodes(words, inventory)  # such as ["-w", "web1"], or empty
    if leading_selection and command[:1] == ["--"]:  # as in `web1 -- uptime`
        return Correction(leading_selection, command[1:])

    search_end = command.index("--") if "--" in command else len(command)
    for start in range(1, search_end):  # the first word is the program
        end, given = _read_options(command, start, options)
        if _are_meant_for_gridtui(command, start, end, given, inventory):
            misplaced = command[start:end]
            remaining = [*command[:start], *command[end:]]
            return Correction(options=[*leading_selection, *misplaced], command=remaining)
    return Correction(leading_selection, command) if leading_selection else None


def _move_leading_nodes(words: Sequence[str], inventory: Inventory) -> tuple[list[str], list[str]]:
    """Turn a command such as `web1 uptime` into the options `-w web1` and the command `uptime`.

    If the command does not begin with nodes, return no options and the same words.
    """
    # The first word may be a whole command in quotes.
    leading = words[0].split(maxsplit=1) if words else []
    if leading and names_nodes(leading[0], inventory, conditions=False):
        return ["-w", leading[0]], [*leading[1:], *words[1:]]
    return [], list(words)


def _are_meant_for_gridtui(
    command: Sequence[str], start: int, end: int, given: Sequence[tuple[str, str]], inventory: Inventory
) -> bool:
    """Return whether the options in `command[start:end]` are meant for gridtui, and not for the command on the node.

    `given` has their names and values. They are misplaced in two cases:

    - They select nodes, as in `uptime -w web1`. At the end of the command, a misspelt selection counts too.
    - They are all that follows a command in quotes, and limit its reach, as in `'apt upgrade' --batch 1`.
    """
    are_last = end == len(command)
    is_command_quoted = " " in command[0]

    def is_selection(text: str) -> bool:
        return names_nodes(text, inventory) or (are_last and _resembles_nodes(text, inventory))

    if any(is_selection(value) for name, value in given if name in SELECTION_OPTIONS):
        # In `ls -t -w web1`, the `-t` may be an option of `ls`. So `-t -w web1` does not count. The caller then
        # tries again from the next word, and finds `-w web1` alone.
        begins_with_other_short_option = not command[start].startswith(("--", "-w", "-x"))
        return is_command_quoted or not begins_with_other_short_option

    # After a command in quotes, nothing else is meant for the node.
    follow_quoted_command = is_command_quoted and start == 1 and are_last
    return follow_quoted_command and any(name in _LIMITS for name, _ in given)


def names_nodes(text: str, inventory: Inventory, *, conditions: bool = True) -> bool:
    """Return whether the text is a selection that may match nodes.

    A selection can also have a condition such as `load<1`, which is not evaluated here. The parameter `conditions` says
    whether such a selection counts.
    """
    try:
        selection = select(text, inventory)
        has_condition = bool(selection.fields)
        if has_condition:
            return conditions
        return bool(selection.candidates(inventory))
    except SelectionError:
        return False


def _resembles_nodes(text: str, inventory: Inventory) -> bool:
    """Return whether the text is a selection with a mistake: a misspelt name, or a group without its `@`."""
    names = [name for name in _SELECTION_OPERATORS.split(text) if len(name) >= _MIN_NAME_LENGTH]
    for name in names[:_MAX_COMPARED_NAMES]:
        if name.startswith("@") or name in inventory.groups:
            return True
        if difflib.get_close_matches(name, inventory.nodes, n=1, cutoff=_MIN_SIMILARITY):
            return True
    return False


def _read_options(words: Sequence[str], start: int, options: Mapping[str, bool]) -> tuple[int, list[tuple[str, str]]]:
    """Read gridtui's own options from `words[start]` on, until a word is not one of them.

    Return the position of that word, and the name and value of each option. `options` maps each of gridtui's options to
    whether it takes a value.
    """
    given = []
    position = start
    while position < len(words):
        name, value = _split_option(words[position])
        if name not in options:
            break
        takes_value = options[name]
        if value and not takes_value:  # such as `-vf`, which only begins like one of our flags
            break
        if takes_value and not value:  # then the next word is the value
            if position + 1 == len(words):
                break
            position += 1
            value = words[position]
        given.append((name, value))
        position += 1
    return position, given


def _split_option(word: str) -> tuple[str, str]:
    """Return the name and the value in `--where=web1` or `-wweb1`. The value is "" if the word has none."""
    if word.startswith("--"):
        name, _, value = word.partition("=")
        return name, value
    return word[:2], word[2:]
