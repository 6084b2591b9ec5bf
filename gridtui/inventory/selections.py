"""The selection language for `-w`, the dashboard filter and job requirements: `@render & gpu.mem>=8G ! state=down`.

selection = operand { operator operand }      left to right with equal precedence, as in ClusterShell
operator  = "," or   "&" and   "!" but not   "^" either, not both
operand   = node set | condition | "attested" | "(" selection ")" | "!" operand (all but)
node set  = node[01-20] | web* | @group | @*
condition = field ("=" | "!=" | "<" | "<=" | ">" | ">=" | "~") value; quote values that contain spaces or operators
"""

from __future__ import annotations

import difflib
import fnmatch
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from ..errors import SelectionError
from ..model import Status, amounts, clean
from ..model.metrics import METRICS, YIELD_TO_LABELS
from . import conditions, names
from .conditions import Condition, NodePredicate, RequiredData
from .contents import Inventory
from .gridtui_vars import ATTESTED

MAX_LENGTH = 1 << 20
"""Characters per selection; enough for 5,000 names."""
MAX_DEPTH = 50

_CONDITION = re.compile(r"([A-Za-z][A-Za-z0-9_.-]*)\s*(!=|<=|>=|=|<|>|~)\s*")
_BLANK = re.compile(r"\s*")
_UNIT = re.compile(r"\s+[A-Za-zµμ°%/]+(?=\s*(?:[,&!^)]|$))")
"""A unit after a space, as in `mem.free > 8 G`. To be unambiguous, it must be followed by an operator or the end."""


@dataclass(frozen=True, slots=True)
class _NodeSet:
    text: str
    position: int
    selection: str


@dataclass(frozen=True, slots=True)
class _Not:
    operand: _Operand


@dataclass(frozen=True, slots=True)
class _Chain:
    first: _Operand
    rest: tuple[tuple[str, _Operand], ...]


_Operand = _NodeSet | Condition | _Not | _Chain
_Compiled = frozenset[str] | NodePredicate
_Bounds = tuple[frozenset[str], frozenset[str]]
"""The nodes that are certainly selected, and those that may be, depending on live data."""


@dataclass(frozen=True, slots=True)
class Selection:
    """A parsed selection, independent of any inventory."""

    text: str
    needs: frozenset[RequiredData]
    _root: _Operand
    _exclude: Selection | None = None
    fields: frozenset[str] = frozenset()
    """The metrics, facts and labels that its conditions test."""

    def bind(self, inventory: Inventory) -> NodeMatcher:
        """Resolve names, groups and labels once. Raises SelectionError for unknown ones."""
        compiled = _compile(self._root, inventory)
        if self._exclude is not None:
            exclude = self._exclude.bind(inventory)
            if isinstance(compiled, frozenset) and exclude.static is not None:
                compiled = compiled - exclude.static
            else:
                compiled = _combine_pair(_as_predicate(compiled), "!", exclude.matches)
        return NodeMatcher(inventory, compiled if isinstance(compiled, frozenset) else None, _as_predicate(compiled))

    def resolve(self, inventory: Inventory, status: Callable[[str], Status | None] = lambda _: None) -> list[str]:
        """Return the selected names in inventory order. `status` returns a node's current status. Raises SelectionError."""
        return self.bind(inventory).names(status)

    def candidates(self, inventory: Inventory) -> list[str]:
        """Return the nodes that may be selected, and therefore must be measured. Raises SelectionError."""
        self.bind(inventory)
        names = self._bounds(inventory)[1]
        return [name for name in inventory.nodes if name in names]

    def but_not(self, exclude: Selection) -> Selection:
        """Return this selection without the nodes that `exclude` selects."""
        if self._exclude is not None:
            raise ValueError("a selection can have only one exclusion")
        return Selection(self.text, self.needs | exclude.needs, self._root, exclude, self.fields | exclude.fields)

    def _bounds(self, inventory: Inventory) -> _Bounds:
        bounds = _bounds(self._root, inventory)
        return bounds if self._exclude is None else _join("!", bounds, self._exclude._bounds(inventory))


@dataclass(frozen=True, slots=True)
class NodeMatcher:
    """A selection bound to an inventory: fast enough for 5,000 nodes at every keystroke (a few milliseconds)."""

    inventory: Inventory
    static: frozenset[str] | None
    """The selected names, if the selection needs no live data."""
    _test: NodePredicate

    def matches(self, name: str, status: Status | None) -> bool:
        return self._test(name, status)

    def names(self, status: Callable[[str], Status | None]) -> list[str]:
        """The selected names, in the inventory's order."""
        if self.static is not None:
            return [name for name in self.inventory.nodes if name in self.static]
        return [name for name in self.inventory.nodes if self._test(name, status(name))]


def select(text: str, inventory: Inventory | None = None) -> Selection:
    """Parse a selection, and check its names if an inventory is given. Raises SelectionError with the position of the error."""
    if len(text) > MAX_LENGTH:
        raise SelectionError("the selection is too long", text=text[:200], position=0)
    if not text.strip():
        raise SelectionError("the selection is empty", text=text, position=0, hint="`@*` selects all nodes")
    parser = _SelectionParser(text)
    root = parser.parse_chain(0)
    if parser.position < len(text):
        raise parser.build_error("unmatched `)`")
    tests = [test for test in parser.conditions if not (inventory and _is_label(test.field, inventory))]
    for condition in tests:
        if condition.field not in YIELD_TO_LABELS:  # `bind` checks these
            conditions.check(condition)
    needs = frozenset(need for condition in tests for need in conditions.required_data(condition))
    parsed = Selection(text, needs, root, fields=frozenset(condition.field for condition in tests))
    if inventory is not None:
        parsed.bind(inventory)
    return parsed


def combine_selections(where: str, exclude: str, inventory: Inventory | None = None) -> Selection:
    """Combine `-w` and `-x`. An empty `where` selects all nodes; an empty `exclude` excludes none. Raises SelectionError."""
    chosen = select(where or "@*", inventory)
    return chosen.but_not(select(exclude, inventory)) if exclude else chosen


class _SelectionParser:
    def __init__(self, text: str) -> None:
        self.text = text
        self.position = 0
        self.conditions: list[Condition] = []

    def parse_chain(self, depth: int) -> _Operand:
        first = self.operand(depth)
        rest: list[tuple[str, _Operand]] = []
        while self.skip_spaces() not in ("", ")"):
            char = self.text[self.position]
            if char not in ",&!^":
                raise self.build_error(
                    f"an operator is missing before `{clean(self.text[self.position :], 20)}`",
                    "`,` or, `&` and, `!` but not, `^` either",
                )
            self.position += 1
            rest.append((char, self.operand(depth)))
        return _Chain(first, tuple(rest)) if rest else first

    def operand(self, depth: int) -> _Operand:
        if depth > MAX_DEPTH:
            raise self.build_error("parentheses are nested too deeply")
        char = self.skip_spaces()
        if char in ("", ")", ",", "&", "^"):
            raise self.build_error("a node set or a condition is missing here")
        if char == "!":
            self.position += 1
            return _Not(self.operand(depth + 1))
        if char == "(":
            start = self.position
            self.position += 1
            inner = self.parse_chain(depth + 1)
            if self.skip_spaces() != ")":
                self.position = start
                raise self.build_error("this `(` is not closed")
            self.position += 1
            return inner
        if match := _CONDITION.match(self.text, self.position):
            start = self.position
            self.position = match.end()
            condition = Condition(match[1], match[2], self.value() + self.unit(match[1]), start, self.text)
            self.conditions.append(condition)
            return condition
        start = self.position
        if char in "\"'=<>~|;":
            raise self.build_error(f"`{char}` cannot begin a node set or a condition")
        word = self.read_word()
        if word == ATTESTED:
            self.conditions.append(Condition(word, "=", "true", start, self.text))
        return _NodeSet(word, start, self.text)

    def value(self) -> str:
        char = self.text[self.position : self.position + 1]
        if char and char in "\"'":
            end = self.text.find(char, self.position + 1)
            if end < 0:
                raise self.build_error("this quote is not closed")
            value = self.text[self.position + 1 : end]
            self.position = end + 1
            return value
        value = self.read_word()
        if not value:
            raise self.build_error("a value is missing here")
        return value

    def unit(self, field: str) -> str:
        """Consume a unit that is separated from a metric's value by a space."""
        match = _UNIT.match(self.text, self.position) if field in METRICS else None
        if match is None or not amounts.is_quantity(f"1{match[0]}", METRICS[field].unit):
            return ""
        self.position = match.end()
        return match[0]

    def read_word(self) -> str:
        """Consume text up to the next space or operator outside brackets."""
        start = self.position
        inside = False
        while self.position < len(self.text):
            char = self.text[self.position]
            if inside:
                inside = char != "]"
            elif char == "[":
                inside = True
            elif char.isspace() or char in ",&!^()":
                break
            self.position += 1
        if inside:
            self.position = self.text.index("[", start)
            raise self.build_error("this bracket is not closed")
        return self.text[start : self.position]

    def skip_spaces(self) -> str:
        """Skip whitespace and return the next character, or ''."""
        match = _BLANK.match(self.text, self.position)
        self.position = match.end() if match else self.position
        return self.text[self.position : self.position + 1]

    def build_error(self, message: str, hint: str = "") -> SelectionError:
        return SelectionError(message, text=self.text, position=self.position, hint=hint)


def _is_label(field: str, inventory: Inventory) -> bool:
    """Whether a label takes the place of the live field of that name."""
    return field in (ATTESTED, *YIELD_TO_LABELS) and any(field in node.labels for node in inventory.nodes.values())


def _compile(operand: _Operand, inventory: Inventory) -> _Compiled:
    if isinstance(operand, _NodeSet):
        if operand.text == ATTESTED and ATTESTED not in inventory.nodes:
            return conditions.compile_live(Condition(ATTESTED, "=", "true", operand.position, operand.selection))
        return _look_up(operand, inventory)
    if isinstance(operand, Condition):
        if conditions.is_live(operand.field) and not _is_label(operand.field, inventory):
            return conditions.compile_live(operand)
        return conditions.select_static(operand, inventory.nodes)
    if isinstance(operand, _Not):
        inner = _compile(operand.operand, inventory)
        if isinstance(inner, frozenset):
            return frozenset(inventory.nodes) - inner
        return lambda name, status: not inner(name, status)
    return _compile_chain(operand, inventory)


def _compile_chain(chain: _Chain, inventory: Inventory) -> _Compiled:
    """Use set operations up to the first live condition, then a list of steps: nested closures would overflow on long chains."""
    result = _compile(chain.first, inventory)
    gathered = set(result) if isinstance(result, frozenset) else set()
    steps: list[tuple[str, NodePredicate]] = []
    live = None if isinstance(result, frozenset) else result
    for op, operand in chain.rest:
        right = _compile(operand, inventory)
        if live is None and isinstance(right, frozenset):
            _UPDATE[op](gathered, right)
        else:
            live = _as_predicate(frozenset(gathered)) if live is None else live
            steps.append((op, _as_predicate(right)))
    if live is None:
        return frozenset(gathered)
    return _combine_pair(live, *steps[0]) if len(steps) == 1 else _combine_steps(live, steps)


_UPDATE: Mapping[str, Callable[[set[str], frozenset[str]], None]] = {
    ",": set.update,
    "&": set.intersection_update,
    "!": set.difference_update,
    "^": set.symmetric_difference_update,
}


def _bounds(operand: _Operand, inventory: Inventory) -> _Bounds:
    if isinstance(operand, _Not):
        lower, upper = _bounds(operand.operand, inventory)
        return frozenset(inventory.nodes) - upper, frozenset(inventory.nodes) - lower
    compiled = _compile(operand, inventory)
    if isinstance(compiled, frozenset):
        return compiled, compiled
    if isinstance(operand, _Chain):
        bounds = _bounds(operand.first, inventory)
        for op, right in operand.rest:
            bounds = _join(op, bounds, _bounds(right, inventory))
        return bounds
    return frozenset(), frozenset(inventory.nodes)


def _join(op: str, left: _Bounds, right: _Bounds) -> _Bounds:
    low, high = left
    right_low, right_high = right
    if op == ",":
        return low | right_low, high | right_high
    if op == "&":
        return low & right_low, high & right_high
    if op == "!":
        return low - right_high, high - right_low
    return (low - right_high) | (right_low - high), (high | right_high) - (low & right_low)


def _combine_pair(first: NodePredicate, op: str, second: NodePredicate) -> NodePredicate:
    if op == ",":
        return lambda name, status: first(name, status) or second(name, status)
    if op == "&":
        return lambda name, status: first(name, status) and second(name, status)
    if op == "!":
        return lambda name, status: first(name, status) and not second(name, status)
    return lambda name, status: first(name, status) is not second(name, status)


def _combine_steps(first: NodePredicate, steps: Sequence[tuple[str, NodePredicate]]) -> NodePredicate:
    def test(name: str, status: Status | None) -> bool:
        chosen = first(name, status)
        for op, step in steps:
            if op == "^":
                chosen = chosen is not step(name, status)
            elif op == ",":
                chosen = chosen or step(name, status)
            elif chosen:
                chosen = step(name, status) is (op == "&")
        return chosen

    return test


def _as_predicate(compiled: _Compiled) -> NodePredicate:
    if isinstance(compiled, frozenset):
        chosen = compiled
        return lambda name, _: name in chosen
    return compiled


def _look_up(operand: _NodeSet, inventory: Inventory) -> frozenset[str]:
    def build_error(message: str, hint: str = "") -> SelectionError:
        return SelectionError(message, text=operand.selection, position=operand.position, hint=hint)

    groups = operand.text.startswith("@")
    try:
        words = names.expand_node_set(operand.text[1:] if groups else operand.text)
    except names.NodeSetError as error:
        raise build_error(f"`{clean(operand.text, 60)}`: {error}") from None
    if groups and words == ["*"]:
        return frozenset(inventory.nodes)
    known = inventory.groups if groups else inventory.nodes
    selected: set[str] = set()
    missing: list[str] = []
    for word in words:
        wild = "*" in word or "?" in word
        hits = fnmatch.filter(known, word) if wild else [word] if word in known else []
        if not hits:
            missing.append(word)
        elif groups:
            selected.update(host for group in hits for host in inventory.groups[group])
        else:
            selected.update(hits)
    if missing:
        sign, what = ("@", "group") if groups else ("", "node")
        near = difflib.get_close_matches(missing[0], known, 1) if len(missing) == 1 else []
        if not groups and missing[0] in inventory.groups:
            hint = f"there is a group of that name: @{missing[0]}"
        elif near:
            hint = f"did you mean {sign}{near[0]}?"
        elif not groups and any(missing[0] in name for name in inventory.nodes):
            hint = f"to match part of a name, use *{missing[0]}*"
        else:
            hint = "see `gridtui inventory list`"
        if len(missing) == 1:
            raise build_error(f"unknown {what} `{sign}{clean(missing[0], 60)}`", hint)
        shown = clean(names.fold(missing), 80)
        raise build_error(f"unknown {what}s `{sign}{shown}`", hint)
    return frozenset(selected)
