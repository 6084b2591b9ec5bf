"""Read from bytecode what a function refers to, so that only this has to be sent with it."""

from __future__ import annotations

import dis
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from types import CodeType

_ATTRIBUTE_ACCESS = ("LOAD_ATTR", "LOAD_METHOD", "STORE_ATTR", "DELETE_ATTR", "IMPORT_FROM")
_KEEPS_ORDER = ("enumerate", "iter", "list", "tuple", "zip")


@dataclass(slots=True)
class References:
    """What some code mentions. It may use less than that."""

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
    """Return the references of this code, and of the functions and classes that it defines. Do not change the result."""
    references = References(names=set(code.co_names))
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            references.add(find_references(constant))
        items = constant if isinstance(constant, tuple | frozenset) else (constant,)
        references.strings.update(item for item in items if isinstance(item, str))

    instructions = [item for item in dis.get_instructions(code) if item.opname != "EXTENDED_ARG"]
    for position, (instruction, following) in enumerate(pairwise(instructions)):
        references.values.update(_list_used_values(instruction, following))
        if instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            references.globals.add(instruction.argval)
            if following.opname == "GET_ITER":
                references.iterated.add(instruction.argval)
            elif instruction.argval in _KEEPS_ORDER and following.opname == instruction.opname:
                references.iterated.add(following.argval)
        elif instruction.opname == "IMPORT_NAME":
            level = instructions[position - 2].argval
            members = instructions[position - 1].argval or ()
            module = "." * level + instruction.argval
            prefix = f"{module}." if instruction.argval else module
            references.imports.update((module, *(prefix + member for member in members)))
    return references


def _list_used_values(instruction: dis.Instruction, following: dis.Instruction) -> list[str]:
    """Return the names that an instruction loads for another purpose than to reach an attribute."""
    is_import = instruction.opname.startswith("IMPORT_")
    is_load = "LOAD_" in instruction.opname and instruction.opname != "LOAD_CONST"
    if not (is_import or is_load):
        return []
    # Since Python 3.13, one instruction may have two variables.
    arguments = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    names = [name for name in arguments if isinstance(name, str)]
    if following.opname in _ATTRIBUTE_ACCESS:
        return names[:-1]
    if is_import and names:
        keeps_its_name = following.argval == names[0].partition(".")[0]
        return [] if keeps_its_name else [names[0].rpartition(".")[2]]
    return names
