"""Conditions of the selection language: `load<0.5`, `mem.free>8G`, `site=berlin`.

A condition tests a *field*. The node's name and its labels are *static* fields, which come from the inventory. The
others are *live*: they come from the node's status. These are metrics (`load`), facts (`os`), `state`, `layer` (the
layer at which a node is unreachable) and `attested` (whether the node's TPM confirms its boot).

The `status` of a node is None if nothing is known about it. Its parts are:

    reach    whether the node answers: `failed` is the first layer that has failed, or None, and `pending` means that
             this is not known yet
    trips    the statistics of recent pings; `sent` is their number
    sample   the latest metrics, or None
    facts    what the node has reported about its system and hardware, or None
    verdict  its health, such as the state `warning`

Each live condition is compiled once into a predicate. An unknown value makes every comparison false, including `!=`.
"""

from __future__ import annotations

import difflib
import fnmatch
import operator
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any

from ..errors import SelectionError, UsageError
from ..model import Facts, Layer, Node, PingMethod, State, Status, amounts, clean
from ..model.metrics import MEASURED_BY_MONITOR, METRICS, Unit
from .gridtui_vars import ATTESTED, FACTS


class RequiredData(StrEnum):
    """The live data required to resolve a selection."""

    REACH = "reach"
    """Reachability and round-trip times."""
    SAMPLE = "sample"
    """A sample and its health verdict."""
    FACTS = "facts"


@dataclass(frozen=True, slots=True)
class Condition:
    """`field op value` as written; `position` is its offset in `selection`."""

    field: str
    op: str
    value: str
    position: int
    selection: str

    def build_error(self, message: str, hint: str = "") -> SelectionError:
        return SelectionError(message, text=self.selection, position=self.position, hint=hint)


NodePredicate = Callable[[str, Status | None], bool]
"""Takes a node's name and status, and returns whether the node is selected."""

_COMPARISONS: Mapping[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_ORDERING_OPERATORS = ("<", "<=", ">", ">=")
_STATES: Mapping[str, State] = {state.name.lower(): state for state in State}
_STATE_NAMES = ("up", "down", "asleep", "maintenance", *_STATES)
_ROUND_TRIP_READERS: Mapping[str, Callable[[Status], float | None]] = {
    "rtt": lambda status: status.trips.last,
    "rtt.min": lambda status: status.trips.min,
    "rtt.avg": lambda status: status.trips.avg,
    "rtt.max": lambda status: status.trips.max,
    "jitter": lambda status: status.trips.jitter,
    "loss": lambda status: status.trips.loss,
}


def required_data(condition: Condition) -> frozenset[RequiredData]:
    """Return the live data that a condition requires. Names and labels require none."""
    field = condition.field
    comes_from_pings = field in MEASURED_BY_MONITOR
    if comes_from_pings or field == "layer":
        return frozenset({RequiredData.REACH})
    if field in METRICS:
        return frozenset({RequiredData.SAMPLE})
    if field == "state":
        if condition.value == "maintenance":  # the user sets it, so nothing has to be measured
            return frozenset()
        if condition.value in ("up", "down"):
            return frozenset({RequiredData.REACH})
        return frozenset({RequiredData.REACH, RequiredData.SAMPLE})
    if is_live(field):  # the remaining live fields are facts
        return frozenset({RequiredData.FACTS})
    return frozenset()


def check(condition: Condition) -> None:
    """Validate a condition as far as possible without an inventory. Raises SelectionError."""
    if condition.field in METRICS or condition.field in FACTS:
        compile_live(condition)  # only for its errors


def is_live(field: str) -> bool:
    """Whether a field's value comes from the node rather than the inventory."""
    return field in METRICS or field == ATTESTED or (field in FACTS and field != "name")


def select_static(condition: Condition, nodes: Mapping[str, Node]) -> frozenset[str]:
    """Return the nodes that match a condition on `name` or a label. Raises SelectionError for an unknown field."""
    field = condition.field
    if field == "name":
        matches = _compile_text_test(condition)
        return frozenset(name for name in nodes if matches(name))

    values = {name: node.labels[field] for name, node in nodes.items() if field in node.labels}
    if not values:
        raise _unknown_field_error(condition, nodes)

    if condition.op in _ORDERING_OPERATORS:
        matches = _compile_numeric_label_test(condition)
    else:
        matches = _compile_text_test(condition)
    return frozenset(name for name, value in values.items() if matches(value))


def _unknown_field_error(condition: Condition, nodes: Mapping[str, Node]) -> SelectionError:
    labels = {label for node in nodes.values() for label in node.labels}
    known = [*METRICS, *FACTS, *sorted(labels)]
    near = difflib.get_close_matches(condition.field, known, 1)
    hint = f"did you mean {near[0]}?" if near else "use a metric, a fact or a label"
    return condition.build_error(f"unknown field `{clean(condition.field, 40)}`", hint)


def _compile_numeric_label_test(condition: Condition) -> Callable[[str], bool]:
    """Compile a condition such as `rack>3` into a test of the label's value. Text that is no number never matches."""
    wanted = _parse_quantity(condition)
    compare = _COMPARISONS[condition.op]

    def test(value: str) -> bool:
        number = amounts.parse_number(value)
        return number is not None and compare(number, wanted)

    return test


def compile_live(condition: Condition) -> NodePredicate:
    """Compile a condition on a metric, state or fact. Raises SelectionError."""
    field = condition.field
    comes_from_pings = field in MEASURED_BY_MONITOR
    if comes_from_pings:
        return _compile_round_trips(condition)
    if field in METRICS:
        return _compile_metric(condition)
    if field == "state":
        return _compile_state(condition)
    if field == "layer":
        return _compile_layer(condition)
    if field == ATTESTED:
        return _compile_attested(condition)
    if field in ("cpus", "cores"):
        return _compile_number(condition)
    if field in ("has", "gpu.name"):
        return _compile_list(condition)

    # The remaining facts are text. `<` and `>` make sense only for a version.
    if condition.op in _ORDERING_OPERATORS:
        return _compile_version(condition)
    return _compile_text(condition)


def _compile_metric(condition: Condition) -> NodePredicate:
    """Compile a condition on a metric of the sample, such as `load<0.5`."""
    name = condition.field
    wanted = _parse_quantity(condition, METRICS[name].unit)
    compare = _COMPARISONS[condition.op]

    def test(_: str, status: Status | None) -> bool:
        # The last sample of an unreachable node is stale.
        if status is None or status.sample is None or status.reach.failed is not None:
            return False
        value = status.sample.metrics.get(name)
        return value is not None and compare(value, wanted)

    return test


def _compile_round_trips(condition: Condition) -> NodePredicate:
    """Compile a condition on a metric that comes from pings, such as `rtt>20ms`."""
    wanted = _parse_quantity(condition, METRICS[condition.field].unit)
    compare = _COMPARISONS[condition.op]
    read = _ROUND_TRIP_READERS[condition.field]

    def test(_: str, status: Status | None) -> bool:
        if status is None or not status.trips.sent:
            return False
        value = read(status)
        return value is not None and compare(value, wanted)

    return test


def _compile_state(condition: Condition) -> NodePredicate:
    """Compile a condition such as `state=up` or `state!=warning`."""
    word, wants_equal = _parse_choice(condition, _STATE_NAMES)
    if word in ("up", "down", "asleep"):
        return _compile_reach(word, wants_equal)
    if word == "maintenance":
        return _compile_maintenance(wants_equal)

    wanted = _STATES[word]
    if wants_equal:
        return lambda _, status: status is not None and status.verdict.state is wanted
    return lambda _, status: status is not None and status.verdict.state is not wanted


def _compile_maintenance(wants_maintenance: bool) -> NodePredicate:
    """Compile `state=maintenance`, or `state!=maintenance` if not `wants_maintenance`.

    A node is in maintenance if the inventory says so, or if the user has muted its alerts for maintenance.
    """

    def test(_: str, status: Status | None) -> bool:
        if status is None:
            return False
        in_maintenance = status.node.maintenance or status.verdict.maintenance
        return in_maintenance == wants_maintenance

    return test


def _compile_reach(word: str, wants_equal: bool) -> NodePredicate:
    """Compile `state=WORD`, or `state!=WORD` if not `wants_equal`. The `word` is `up`, `down` or `asleep`.

    A node that gridtui has put to sleep does not count as down.
    """

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.reach.pending:
            return False
        if status.reach.failed is None:
            actual = "up"
        elif status.verdict.asleep:
            actual = "asleep"
        else:
            actual = "down"
        is_equal = actual == word
        return is_equal == wants_equal

    return test


def _compile_layer(condition: Condition) -> NodePredicate:
    """Compile a condition such as `layer=login`. Only unreachable nodes can match it."""
    word, wants_equal = _parse_choice(condition, [layer.value for layer in Layer])
    wanted = Layer(word)

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.reach.failed is None:
            return False
        is_equal = status.reach.failed is wanted
        return is_equal == wants_equal

    return test


def _compile_attested(condition: Condition) -> NodePredicate:
    """Compile a condition such as `attested=true`. A node that is not up does not count as attested."""
    word, wants_equal = _parse_choice(condition, ("true", "false", "yes", "no"))
    is_yes = word in ("true", "yes")
    wants_attested = is_yes if wants_equal else not is_yes

    def test(_: str, status: Status | None) -> bool:
        if status is None:
            return False
        facts = status.facts
        # The fact `attestation` has the result of the latest check. After a success, that is the word `attested`.
        is_attested = status.reach.up and facts is not None and facts.extra.get("attestation") == ATTESTED
        return is_attested == wants_attested

    return test


def _compile_number(condition: Condition) -> NodePredicate:
    """Compile a condition on a fact that is a number, such as `cpus>=8`. The value 0 means that it is unknown."""
    wanted = _parse_quantity(condition)
    compare = _COMPARISONS[condition.op]
    read: Callable[[Facts], int] = operator.attrgetter(condition.field)

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.facts is None:
            return False
        value = read(status.facts)
        return value > 0 and compare(value, wanted)

    return test


def _compile_list(condition: Condition) -> NodePredicate:
    """Compile a condition on a fact that is a list: `has=docker`, `gpu.name~A100`.

    `=` and `~` select a node if any entry matches, and `!=` selects it if none does.
    """
    if condition.op not in ("=", "!=", "~"):
        raise _text_operator_error(condition)
    wants_match = condition.op != "!="
    positive = condition if wants_match else replace(condition, op="=")
    matches = _compile_text_test(positive, any_case=True)
    is_about_gpus = condition.field == "gpu.name"

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.facts is None:
            return False
        values = status.facts.gpus if is_about_gpus else status.facts.capabilities
        is_from_prometheus = status.reach.method is PingMethod.NONE
        if is_from_prometheus and not values:  # Prometheus may lack this fact, so an empty list means "unknown"
            return False
        has_match = any(matches(value) for value in values)
        return has_match == wants_match

    return test


def _compile_text(condition: Condition) -> NodePredicate:
    """Compile a condition on a fact that is text, such as `os=debian`. An empty fact is unknown."""
    matches = _compile_text_test(condition, any_case=True)
    read = _fact_reader(condition.field)

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.facts is None:
            return False
        value = read(status.facts)
        return bool(value) and matches(value)

    return test


def _compile_version(condition: Condition) -> NodePredicate:
    """Compile a comparison of versions, such as `kernel>=6.1`."""
    if condition.field not in ("os.version", "kernel"):
        raise _text_operator_error(condition)
    wanted = _parse_version(condition.value)
    if not wanted:
        raise condition.build_error(f"invalid version `{clean(condition.value, 40)}`", "try 12 or 6.1")
    compare = _COMPARISONS[condition.op]
    read = _fact_reader(condition.field)

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.facts is None:
            return False
        version = _parse_version(read(status.facts))
        return bool(version) and compare(version, wanted)

    return test


def _fact_reader(field: str) -> Callable[[Facts], str]:
    """Return a function that reads a field from `Facts`. The field `os.version` is the attribute `os_version`."""
    reader: Callable[[Facts], str] = operator.attrgetter(field.replace(".", "_"))
    return reader


def _parse_version(text: str) -> tuple[int, ...]:
    """Return the numbers of the first version in `text`: (6, 1, 0) for `v6.1.0-13-amd64`. Empty if there is none."""
    match = re.match(r"\D{0,20}?(\d{1,9}(?:\.\d{1,9})*)", text, re.ASCII)
    if not match:
        return ()
    return tuple(int(part) for part in match[1].split("."))


def _compile_text_test(condition: Condition, any_case: bool = False) -> Callable[[str], bool]:
    """Compile a condition into a test of a text. `=` and `!=` match a glob; `~` searches for a regular expression."""
    if condition.op in _ORDERING_OPERATORS:
        raise _text_operator_error(condition)

    flags = re.IGNORECASE if any_case else 0
    try:
        expression = condition.value if condition.op == "~" else fnmatch.translate(condition.value)
        pattern = re.compile(expression, flags)
    except (re.error, RecursionError, OverflowError) as error:
        raise condition.build_error(f"invalid regular expression `{clean(condition.value, 60)}`: {error}") from None

    if condition.op == "~":
        return lambda value: pattern.search(value) is not None
    if condition.op == "=":
        return lambda value: pattern.match(value) is not None
    return lambda value: pattern.match(value) is None


def _parse_choice(condition: Condition, choices: Sequence[str]) -> tuple[str, bool]:
    """Check that a condition's value is one of `choices`. Return it, and True for `=` or False for `!=`."""
    if condition.op not in ("=", "!="):
        raise condition.build_error(f"invalid operator `{condition.op}` for {condition.field}", "compare with = or !=")
    if condition.value not in choices:
        near = difflib.get_close_matches(condition.value, choices, 1)
        hint = f"did you mean {near[0]}?" if near else "use one of " + ", ".join(choices)
        raise condition.build_error(f"unknown {condition.field} `{clean(condition.value, 40)}`", hint)
    return condition.value, condition.op == "="


def _text_operator_error(condition: Condition) -> SelectionError:
    message = f"invalid operator `{condition.op}`: {condition.field} is text"
    return condition.build_error(message, "compare with =, != or ~")


def _parse_quantity(condition: Condition, unit: Unit = "") -> float:
    """Parse a condition's value as a number in `unit`. `reboot` also takes `yes` and `no`. Raises SelectionError."""
    value = condition.value
    name = condition.field
    if condition.op == "~":
        raise condition.build_error(f"{name} is a number, but `~` only matches text", "compare with = != < <= > >=")
    try:
        if name == "reboot" and value.isalpha():  # this metric is 1 for yes, and 0 for no
            return float(amounts.parse_bool(value))
        return amounts.parse_quantity(value, unit)
    except UsageError as error:
        raise condition.build_error(f"{clean(name, 40)}: {error.message}", error.hint) from None
