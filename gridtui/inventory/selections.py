"""The selection language for `-w`, the dashboard filter and job requirements: `@render & gpu.mem>=8G ! state=down`.

selection = operand { operator operand }      left to right with equal precedence, as in ClusterShell
operator  = "," or   "&" and   "!" but not   "^" either, not both
operand   = node set | condition | "attested" | "(" selection ")" | "!" operand (all but)
node set  = node[01-20] | web* | @group | @*
condition = field ("=" | "!=" | "<" | "<=" | ">" | ">=" | "~") value

A value that contains spaces or operators must be quoted.

The text is parsed into a tree of operands. *Binding* it to an inventory *compiles* each operand. A *static* operand
needs only the inventory, and becomes a set of names. A *live* one, such as `load<1`, depends on the nodes' statuses,
and becomes a *predicate*: a function that tests one node.

A condition's *field* is a metric, a fact, or a label from the inventory. Labels may have the names of the few metrics
in `YIELD_TO_LABELS`, and then the label is meant. The bare word `attested` means `attested=true`, unless a node has
that name.
"""

from __future__ import annotations

import difflib
import fnmatch
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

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

_CONDITION = re.compile(r"(?P<field>[A-Za-z][A-Za-z0-9_.-]*)\s*(?P<op>!=|<=|>=|=|<|>|~)\s*")
"""A condition up to its value, such as `mem.free > `."""
_BLANK = re.compile(r"\s*")
_UNIT = re.compile(r"\s+[A-Za-zµμ°%/]+(?=\s*(?:[,&!^)]|$))")
"""A unit after a space, as in `mem.free > 8 G`. To be unambiguous, it must be followed by an operator or the end."""


@dataclass(frozen=True, slots=True)
class _NodeSet:
    """An operand that names nodes or groups. `position` is its offset in `selection`, for errors."""

    text: str
    position: int
    selection: str

    def build_error(self, message: str, hint: str = "") -> SelectionError:
        return SelectionError(message, text=self.selection, position=self.position, hint=hint)


@dataclass(frozen=True, slots=True)
class _Not:
    """`!operand`: all nodes but those of the operand."""

    operand: _Operand


@dataclass(frozen=True, slots=True)
class _Chain:
    """Several operands with operators between them, which apply from left to right."""

    first: _Operand
    rest: tuple[tuple[str, _Operand], ...]
    """Each further operand, with the operator before it."""


_Operand = _NodeSet | Condition | _Not | _Chain
_Compiled = frozenset[str] | NodePredicate
"""The selected names for a static operand, or the predicate for a live one."""


class _Bounds(NamedTuple):
    """What is known about the result of an operand without live data."""

    certain: frozenset[str]
    """The nodes that are selected in any case."""
    possible: frozenset[str]
    """The nodes that may be selected, including the certain ones."""


@dataclass(frozen=True, slots=True)
class Selection:
    """A parsed selection, independent of any inventory."""

    text: str
    needs: frozenset[RequiredData]
    """The live data that its conditions need. Empty if it needs none."""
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
                compiled = compiled - exclude.static  # both are sets of names
            else:
                compiled = _combine_pair(_as_predicate(compiled), "!", exclude.matches)

        static = compiled if isinstance(compiled, frozenset) else None
        return NodeMatcher(inventory, static=static, _test=_as_predicate(compiled))

    def resolve(self, inventory: Inventory, status: Callable[[str], Status | None] = lambda _: None) -> list[str]:
        """Return the selected names in inventory order. `status` gives a node's status. Raises SelectionError."""
        return self.bind(inventory).names(status)

    def candidates(self, inventory: Inventory) -> list[str]:
        """Return the nodes that may be selected, and therefore must be measured. Raises SelectionError."""
        self.bind(inventory)  # only for its errors
        possible = self._bounds(inventory).possible
        return [name for name in inventory.nodes if name in possible]

    def but_not(self, exclude: Selection) -> Selection:
        """Return this selection without the nodes that `exclude` selects."""
        if self._exclude is not None:
            raise ValueError("a selection can have only one exclusion")
        return Selection(
            self.text,
            needs=self.needs | exclude.needs,
            _root=self._root,
            _exclude=exclude,
            fields=self.fields | exclude.fields,
        )

    def _bounds(self, inventory: Inventory) -> _Bounds:
        bounds = _find_bounds(self._root, inventory)
        if self._exclude is None:
            return bounds
        return _combine_bounds(bounds, "!", self._exclude._bounds(inventory))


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
    """Parse a selection, and check its names if an inventory is given.

    Raises SelectionError with the position of the error.
    """
    if len(text) > MAX_LENGTH:
        raise SelectionError("the selection is too long", text=text[:200], position=0)
    if not text.strip():
        raise SelectionError("the selection is empty", text=text, position=0, hint="`@*` selects all nodes")

    parser = _SelectionParser(text)
    root = parser.parse_chain(depth=0)
    if parser.position < len(text):  # only a `)` stops the parser before the end
        raise parser.build_error("unmatched `)`")

    needs: set[RequiredData] = set()
    fields: set[str] = set()
    for condition in parser.conditions:
        if inventory and _is_label(condition.field, inventory):
            continue  # a label hides the live field of the same name, so no live data is needed
        # `check` raises SelectionError if the operator or value does not fit the field. A field that may be a label
        # is checked later, by `bind`, which has the inventory.
        may_be_label = condition.field in YIELD_TO_LABELS
        if not may_be_label:
            conditions.check(condition)
        needs |= conditions.required_data(condition)
        fields.add(condition.field)

    selection = Selection(text, frozenset(needs), root, fields=frozenset(fields))
    if inventory is not None:
        selection.bind(inventory)  # only for its errors
    return selection


def combine_selections(where: str, exclude: str, inventory: Inventory | None = None) -> Selection:
    """Combine `-w` and `-x`. Raises SelectionError.

    An empty `where` selects all nodes, and an empty `exclude` excludes none.
    """
    chosen = select(where or "@*", inventory)
    if not exclude:
        return chosen
    return chosen.but_not(select(exclude, inventory))


class _SelectionParser:
    """Parses the grammar in the module's docstring. Each method consumes text at `position`, and advances it.

    `depth` counts the `(` and `!` around the current operand. The methods raise SelectionError.
    """

    def __init__(self, text: str) -> None:
        self.text = text
        self.position = 0
        self.conditions: list[Condition] = []
        """All conditions that were parsed so far."""

    def parse_chain(self, depth: int) -> _Operand:
        """Parse operands and the operators between them, up to a `)` or the end."""
        first = self.parse_operand(depth)
        rest: list[tuple[str, _Operand]] = []
        while self.skip_spaces_and_peek() not in ("", ")"):
            operator = self.text[self.position]
            if operator not in ",&!^":
                shown = clean(self.text[self.position :], 20)
                hint = "`,` or, `&` and, `!` but not, `^` either"
                raise self.build_error(f"an operator is missing before `{shown}`", hint)
            self.position += 1
            rest.append((operator, self.parse_operand(depth)))
        return _Chain(first, tuple(rest)) if rest else first

    def parse_operand(self, depth: int) -> _Operand:
        """Parse a negation, a selection in parentheses, a condition or a node set."""
        if depth > MAX_DEPTH:
            raise self.build_error("parentheses are nested too deeply")
        char = self.skip_spaces_and_peek()
        if char in ("", ")", ",", "&", "^"):
            raise self.build_error("a node set or a condition is missing here")

        if char == "!":
            self.position += 1
            return _Not(self.parse_operand(depth + 1))
        if char == "(":
            return self.parse_parentheses(depth + 1)
        if match := _CONDITION.match(self.text, self.position):
            return self.parse_condition(match)
        if char in "\"'=<>~|;":
            raise self.build_error(f"`{char}` cannot begin a node set or a condition")
        return self.parse_node_set()

    def parse_parentheses(self, depth: int) -> _Operand:
        """Parse `(selection)`, and return what is inside."""
        start = self.position
        self.position += 1
        inner = self.parse_chain(depth)
        if self.skip_spaces_and_peek() != ")":
            self.position = start  # the error points to the opening one
            raise self.build_error("this `(` is not closed")
        self.position += 1
        return inner

    def parse_condition(self, match: re.Match[str]) -> Condition:
        """Parse the condition whose field and operator `_CONDITION` has matched."""
        field = match["field"]
        self.position = match.end()
        value = self.read_value()
        unit = self.read_unit(field)

        condition = Condition(field, match["op"], value + unit, position=match.start(), selection=self.text)
        self.conditions.append(condition)
        return condition

    def parse_node_set(self) -> _NodeSet:
        """Parse a node set.

        The word `attested` is also added to `conditions`. Only an inventory can tell whether it is the name of a node.
        """
        start = self.position
        word = self.read_word()
        if word == ATTESTED:
            self.conditions.append(Condition(word, "=", "true", position=start, selection=self.text))
        return _NodeSet(word, start, self.text)

    def read_value(self) -> str:
        """Consume the value of a condition: a word, or text in quotes. It is returned without the quotes."""
        if self.text.startswith(('"', "'"), self.position):
            quote = self.text[self.position]
            end = self.text.find(quote, self.position + 1)
            if end < 0:
                raise self.build_error("this quote is not closed")
            value = self.text[self.position + 1 : end]
            self.position = end + 1
            return value

        value = self.read_word()
        if not value:
            raise self.build_error("a value is missing here")
        return value

    def read_unit(self, field: str) -> str:
        """Consume a unit that is separated from a metric's value by a space. Return it with the space, or ''."""
        if field not in METRICS:
            return ""
        match = _UNIT.match(self.text, self.position)
        if match is None:
            return ""

        unit = match[0]
        fits_metric = amounts.is_quantity(f"1{unit}", METRICS[field].unit)  # any number would do for this test
        if not fits_metric:
            return ""
        self.position = match.end()
        return unit

    def read_word(self) -> str:
        """Consume text up to the next space or operator outside brackets."""
        start = self.position
        in_brackets = False
        while self.position < len(self.text):
            char = self.text[self.position]
            if in_brackets:
                in_brackets = char != "]"
            elif char == "[":
                in_brackets = True
            elif char.isspace() or char in ",&!^()":
                break
            self.position += 1

        if in_brackets:
            self.position = self.text.index("[", start)
            raise self.build_error("this bracket is not closed")
        return self.text[start : self.position]

    def skip_spaces_and_peek(self) -> str:
        """Skip whitespace, and return the next character without consuming it. At the end, return ''."""
        if match := _BLANK.match(self.text, self.position):
            self.position = match.end()
        return self.text[self.position : self.position + 1]

    def build_error(self, message: str, hint: str = "") -> SelectionError:
        return SelectionError(message, text=self.text, position=self.position, hint=hint)


def _is_label(field: str, inventory: Inventory) -> bool:
    """Whether `field` means a label of this inventory, although there is a live field of the same name."""
    if field != ATTESTED and field not in YIELD_TO_LABELS:
        return False
    return any(field in node.labels for node in inventory.nodes.values())


def _compile(operand: _Operand, inventory: Inventory) -> _Compiled:
    """Compile an operand into a set of names if it is static, or else into a predicate. Raises SelectionError."""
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
    """Compile a chain. Its operands are combined as sets up to the first live one, and from there on as predicates."""
    first = _compile(chain.first, inventory)
    rest = [(op, _compile(operand, inventory)) for op, operand in chain.rest]
    if isinstance(first, frozenset):
        first, rest = _combine_leading_sets(first, rest)
    if not rest:
        return first

    steps = [(op, _as_predicate(operand)) for op, operand in rest]
    if len(steps) == 1:  # the usual case, for which there is a faster predicate
        op, second = steps[0]
        return _combine_pair(_as_predicate(first), op, second)
    return _combine_steps(_as_predicate(first), steps)


def _combine_leading_sets(
    first: frozenset[str], rest: list[tuple[str, _Compiled]]
) -> tuple[frozenset[str], list[tuple[str, _Compiled]]]:
    """Apply the (operator, operand) pairs in `rest` to `first`, and stop before the first live operand.

    Returns the names that are selected so far, and the pairs that were not applied.
    """
    selected = set(first)
    for index, (op, operand) in enumerate(rest):
        if not isinstance(operand, frozenset):
            return frozenset(selected), rest[index:]
        update = _SET_UPDATES[op]
        update(selected, operand)
    return frozenset(selected), []


_SET_UPDATES: Mapping[str, Callable[[set[str], frozenset[str]], None]] = {
    ",": set.update,
    "&": set.intersection_update,
    "!": set.difference_update,
    "^": set.symmetric_difference_update,
}


def _find_bounds(operand: _Operand, inventory: Inventory) -> _Bounds:
    """Return the nodes that an operand certainly selects, and those that it may select."""
    if isinstance(operand, _Not):
        inner = _find_bounds(operand.operand, inventory)
        all_nodes = frozenset(inventory.nodes)
        return _Bounds(certain=all_nodes - inner.possible, possible=all_nodes - inner.certain)

    compiled = _compile(operand, inventory)
    if isinstance(compiled, frozenset):
        return _Bounds(certain=compiled, possible=compiled)

    if isinstance(operand, _Chain):
        bounds = _find_bounds(operand.first, inventory)
        for op, right in operand.rest:
            bounds = _combine_bounds(bounds, op, _find_bounds(right, inventory))
        return bounds

    # A live condition may select any node.
    return _Bounds(certain=frozenset(), possible=frozenset(inventory.nodes))


def _combine_bounds(left: _Bounds, op: str, right: _Bounds) -> _Bounds:
    """Return the bounds of `left op right`."""
    if op == ",":
        return _Bounds(certain=left.certain | right.certain, possible=left.possible | right.possible)
    if op == "&":
        return _Bounds(certain=left.certain & right.certain, possible=left.possible & right.possible)
    if op == "!":
        return _Bounds(certain=left.certain - right.possible, possible=left.possible - right.certain)

    # `^` selects the nodes that are on exactly one side.
    certainly_only_left = left.certain - right.possible
    certainly_only_right = right.certain - left.possible
    possibly_either = left.possible | right.possible
    certainly_both = left.certain & right.certain
    return _Bounds(certain=certainly_only_left | certainly_only_right, possible=possibly_either - certainly_both)


def _combine_pair(first: NodePredicate, op: str, second: NodePredicate) -> NodePredicate:
    """Return the predicate for `first op second`."""
    if op == ",":
        return lambda name, status: first(name, status) or second(name, status)
    if op == "&":
        return lambda name, status: first(name, status) and second(name, status)
    if op == "!":
        return lambda name, status: first(name, status) and not second(name, status)
    return lambda name, status: first(name, status) != second(name, status)  # `^`


def _combine_steps(first: NodePredicate, steps: Sequence[tuple[str, NodePredicate]]) -> NodePredicate:
    """Return the predicate that starts with `first`, and applies each (operator, predicate) from left to right.

    It is a loop, because nested calls of `_combine_pair` would overflow the stack on a long chain.
    """

    def test(name: str, status: Status | None) -> bool:
        selected = first(name, status)
        for op, step in steps:
            if op == ",":
                selected = selected or step(name, status)
            elif op == "&":
                selected = selected and step(name, status)
            elif op == "!":
                selected = selected and not step(name, status)
            else:  # `^`
                selected = selected != step(name, status)
        return selected

    return test


def _as_predicate(compiled: _Compiled) -> NodePredicate:
    """Return a compiled operand as a predicate, even if it is a set of names."""
    if not isinstance(compiled, frozenset):
        return compiled
    return lambda name, _status: name in compiled


def _look_up(operand: _NodeSet, inventory: Inventory) -> frozenset[str]:
    """Return the nodes of a node set, or of its groups if it begins with `@`.

    Raises SelectionError if any of its names or wildcards matches nothing.
    """
    means_groups = operand.text.startswith("@")
    try:
        patterns = names.expand_node_set(operand.text.removeprefix("@"))
    except names.NodeSetError as error:
        raise operand.build_error(f"`{clean(operand.text, 60)}`: {error}") from None
    if means_groups and patterns == ["*"]:
        return frozenset(inventory.nodes)

    known = inventory.groups if means_groups else inventory.nodes
    matched: set[str] = set()
    missing: list[str] = []
    for pattern in patterns:
        matches = _match_names(pattern, known)
        matched.update(matches)
        if not matches:
            missing.append(pattern)
    if missing:
        raise _unknown_names_error(operand, missing, inventory)

    if not means_groups:
        return frozenset(matched)
    hosts: set[str] = set()
    for group in matched:
        hosts.update(inventory.groups[group])
    return frozenset(hosts)


def _match_names(pattern: str, known: Collection[str]) -> list[str]:
    """Return the `known` names that are equal to `pattern`, or that match its wildcards."""
    if "*" in pattern or "?" in pattern:
        return fnmatch.filter(known, pattern)
    return [pattern] if pattern in known else []


def _unknown_names_error(operand: _NodeSet, missing: Sequence[str], inventory: Inventory) -> SelectionError:
    """Build the error for the names in a node set that are `missing` from the inventory."""
    if operand.text.startswith("@"):
        noun = "group"
        prefix = "@"
        hint = _suggest_group(missing, inventory)
    else:
        noun = "node"
        prefix = ""
        hint = _suggest_node(missing, inventory)
    hint = hint or "see `gridtui inventory list`"

    if len(missing) == 1:
        return operand.build_error(f"unknown {noun} `{prefix}{clean(missing[0], 60)}`", hint)
    shown = clean(names.fold(missing), 80)
    return operand.build_error(f"unknown {noun}s `{prefix}{shown}`", hint)


def _suggest_group(missing: Sequence[str], inventory: Inventory) -> str:
    """Return a hint if a single unknown group looks like a typo, or else ''."""
    near = difflib.get_close_matches(missing[0], inventory.groups, 1) if len(missing) == 1 else []
    return f"did you mean @{near[0]}?" if near else ""


def _suggest_node(missing: Sequence[str], inventory: Inventory) -> str:
    """Return a hint on what the first of the unknown nodes may have meant, or ''."""
    word = missing[0]
    if word in inventory.groups:
        return f"there is a group of that name: @{word}"
    near = difflib.get_close_matches(word, inventory.nodes, 1) if len(missing) == 1 else []
    if near:
        return f"did you mean {near[0]}?"
    if any(word in name for name in inventory.nodes):
        return f"to match part of a name, use *{word}*"
    return ""
