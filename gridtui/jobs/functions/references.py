"""Read from bytecode what a function refers to, so that only this has to be sent with it."""

from __future__ import annotations

import dis
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from types import CodeType

_ATTRIBUTE_ACCESS = ("LOAD_ATTR", "STORE_ATTR", "DELETE_ATTR", "IMPORT_FROM")
_KEEPS_ORDER = ("enumerate", "iter", "list", "tuple", "zip")
"""Built-in functions that take the items of their argument in order."""


@dataclass(slots=True)
class References:
    """The names and strings that some code mentions. It may use less than that when it runs."""

    names: set[str] = field(default_factory=set)
    """Global variables and attributes."""
    globals: set[str] = field(default_factory=set)
    """Only the global variables and built-in functions."""
    values: set[str] = field(default_factory=set)
    """Names that are used by themselves: `config` in `vars(config)`, but not in `config.rate`."""
    iterated: set[str] = field(default_factory=set)
    """Global variables whose items are taken in order."""
    strings: set[str] = field(default_factory=set)
    imports: set[str] = field(default_factory=set)
    """Names that may be modules, with leading dots if they are relative. `from a import b` gives `a` and `a.b`."""

    def add(self, other: References) -> None:
        self.names |= other.names
        self.globals |= other.globals
        self.values |= other.values
        self.iterated |= other.iterated
        self.strings |= other.strings
        self.imports |= other.imports


@lru_cache(maxsize=4096)
def find_references(code: CodeType) -> References:
    """Return the references of this code, and of the functions and classes that it defines.

    The result is cached, so do not change it.
    """
    references = References(names=set(code.co_names))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            references.add(find_references(constant))
        items = constant if isinstance(constant, tuple | frozenset) else (constant,)
        references.strings.update(item for item in items if isinstance(item, str))

    # EXTENDED_ARG only widens the argument of the next instruction, and would separate the pairs that matter here.
    instructions = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
    for position, (instruction, following) in enumerate(pairwise(instructions)):
        references.values.update(_list_used_values(instruction, following))
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            references.globals.add(instruction.argval)
            is_followed_by_global = following.opname == instruction.opname
            if _is_iterated(instructions[position - 1], following):
                references.iterated.add(instruction.argval)
            elif instruction.argval in _KEEPS_ORDER and is_followed_by_global:  # as in `list(NAME)`
                references.iterated.add(following.argval)
        elif instruction.opname == "IMPORT_NAME":
            # The two instructions before it load the number of leading dots, and the names after `import`.
            level = instructions[position - 2].argval
            members = instructions[position - 1].argval or ()
            references.imports.update(_list_imported_names(instruction.argval, level, members))
    return references


def _is_iterated(previous: dis.Instruction, following: dis.Instruction) -> bool:
    """Whether the variable that is loaded between these instructions is the NAME of `for item in NAME`."""
    if following.opname == "GET_ITER":  # a loop
        return True
    if following.opname == "LOAD_FAST_AND_CLEAR":  # a comprehension first saves the variables that it shadows
        return True
    # A generator expression is a new function, which is called with NAME.
    follows_function = previous.opname in ("MAKE_FUNCTION", "SET_FUNCTION_ATTRIBUTE")
    return follows_function and following.opname == "CALL" and not following.arg


def _list_imported_names(name: str, level: int, members: Sequence[str]) -> list[str]:
    """Return the possible modules of an import: `..a` and `..a.b` for `from ..a import b`, whose `level` is 2."""
    module = "." * level + name
    prefix = f"{module}." if name else module  # `from . import b` has no name, and gives `.b`
    return [module, *(prefix + member for member in members)]


def _list_used_values(instruction: dis.Instruction, following: dis.Instruction) -> list[str]:
    """Return the names that an instruction loads or imports, and that the code then uses as a whole.

    Loading `config` gives ["config"] in `vars(config)`, and [] in `config.rate`. The `following` instruction tells the
    two apart.
    """
    is_import = instruction.opname.startswith("IMPORT_")
    is_load = "LOAD_" in instruction.opname and instruction.opname != "LOAD_CONST"
    if not (is_import or is_load):
        return []
    # One instruction may have two variables.
    arguments = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    names = [name for name in arguments if isinstance(name, str)]
    if following.opname in _ATTRIBUTE_ACCESS:
        return names[:-1]  # the last one only leads to the attribute
    if is_import and names:
        # The instruction after an import stores the result in a variable.
        return _list_renamed_import(imported=names[0], variable=following.argval)
    return names


def _list_renamed_import(imported: str, variable: object) -> list[str]:
    """Return ["json"] for `import json as j`, and [] for `import json` or `import os.path`.

    After a renaming, the code's uses no longer show the original name. So we assume that it is used as a whole.
    """
    parts = imported.split(".")
    keeps_its_name = variable == parts[0]  # `import os.path` sets the variable `os`
    return [] if keeps_its_name else [parts[-1]]
