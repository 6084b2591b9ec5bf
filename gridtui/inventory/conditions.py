"""Conditions of the selection language: `load<0.5`, `mem.free>8G`, `site=berlin`.

Each condition is compiled once into a predicate. An unknown value makes every comparison false, including `!=`.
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

_ORDER: Mapping[str, Callable[[Any, Any], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_STATES: Mapping[str, State] = {state.name.lower(): state for state in State}
_STATE_NAMES = ("up", "down", "asleep", "maintenance", *_STATES)


def required_data(condition: Condition) -> frozenset[RequiredData]:
    """Return the live data that a condition requires. Names and labels require none."""
    field = condition.field
    if field in METRICS:
        return frozenset({RequiredData.REACH if field in MEASURED_BY_MONITOR else RequiredData.SAMPLE})
    if field == "state":
        if condition.value in ("up", "down"):
            return frozenset({RequiredData.REACH})
        return frozenset() if condition.value == "maintenance" else frozenset({RequiredData.REACH, RequiredData.SAMPLE})
    if field == "layer":
        return frozenset({RequiredData.REACH})
    return frozenset({RequiredData.FACTS}) if is_live(field) else frozenset()


def check(condition: Condition) -> None:
    """Validate a condition as far as possible without an inventory. Raises SelectionError."""
    if condition.field in METRICS or condition.field in FACTS:
        compile_live(condition)


def is_live(field: str) -> bool:
    """Whether a field's value comes from the node rather than the inventory."""
    return field in METRICS or field == ATTESTED or (field in FACTS and field != "name")


def select_static(condition: Condition, nodes: Mapping[str, Node]) -> frozenset[str]:
    """Return the nodes that match a condition on `name` or a label. Raises SelectionError for an unknown field."""
    if condition.field == "name":
        test = _text_test(condition)
        return frozenset(name for name in nodes if test(name))
    field = condition.field
    carriers = {name: value for name, node in nodes.items() if (value := node.labels.get(field)) is not None}
    if not carriers:
        labels = {label for node in nodes.values() for label in node.labels}
        known = [*METRICS, *FACTS, *sorted(labels)]
        near = difflib.get_close_matches(field, known, 1)
        hint = f"did you mean {near[0]}?" if near else "use a metric, a fact or a label"
        raise condition.build_error(f"unknown field `{clean(field, 40)}`", hint)
    if condition.op in ("<", "<=", ">", ">="):
        wanted = _parse_quantity(condition)
        compare = _ORDER[condition.op]
        return frozenset(
            name
            for name, value in carriers.items()
            if (number := amounts.parse_number(value)) is not None and compare(number, wanted)
        )
    test = _text_test(condition)
    return frozenset(name for name, value in carriers.items() if test(value))


def compile_live(condition: Condition) -> NodePredicate:
    """Compile a condition on a metric, state or fact. Raises SelectionError."""
    field = condition.field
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
    if condition.op in ("<", "<=", ">", ">="):
        return _compile_version(condition)
    return _compile_text(condition)


def _compile_metric(condition: Condition) -> NodePredicate:
    name = condition.field
    wanted = _parse_quantity(condition, METRICS[name].unit)
    compare = _ORDER[condition.op]
    if name in MEASURED_BY_MONITOR:
        read = _TRIPS[name]

        def on_trips(_: str, status: Status | None) -> bool:
            value = read(status) if status is not None and status.trips.sent else None
            return value is not None and compare(value, wanted)

        return on_trips

    def on_sample(_: str, status: Status | None) -> bool:
        # The last sample of an unreachable node is stale.
        if status is None or status.sample is None or status.reach.failed is not None:
            return False
        value = status.sample.metrics.get(name)
        return value is not None and compare(value, wanted)

    return on_sample


_TRIPS: Mapping[str, Callable[[Status], float | None]] = {
    "rtt": lambda status: status.trips.last,
    "rtt.min": lambda status: status.trips.min,
    "rtt.avg": lambda status: status.trips.avg,
    "rtt.max": lambda status: status.trips.max,
    "jitter": lambda status: status.trips.jitter,
    "loss": lambda status: status.trips.loss,
}


def _compile_state(condition: Condition) -> NodePredicate:
    word, equal = _parse_choice(condition, _STATE_NAMES)
    if word == "maintenance":
        return lambda _, status: status is not None and (status.node.maintenance or status.verdict.maintenance) is equal
    if word == "up":
        return lambda _, status: status is not None and not status.reach.pending and status.reach.up is equal
    if word in ("down", "asleep"):
        return lambda _, status: (
            status is not None
            and not status.reach.pending
            and (status.reach.failed is not None and status.verdict.asleep is (word == "asleep")) is equal
        )
    wanted = _STATES[word]
    return lambda _, status: status is not None and (status.verdict.state is wanted) is equal


def _compile_layer(condition: Condition) -> NodePredicate:
    word, equal = _parse_choice(condition, [layer.value for layer in Layer])
    wanted = Layer(word)
    return lambda _, status: (
        status is not None and status.reach.failed is not None and (status.reach.failed is wanted) is equal
    )


def _compile_attested(condition: Condition) -> NodePredicate:
    word, equal = _parse_choice(condition, ("true", "false", "yes", "no"))
    wanted = (word in ("true", "yes")) is equal

    def is_attested(status: Status) -> bool:
        return status.reach.up and status.facts is not None and status.facts.extra.get("attestation") == ATTESTED

    return lambda _, status: status is not None and is_attested(status) is wanted


def _compile_number(condition: Condition) -> NodePredicate:
    wanted = _parse_quantity(condition)
    compare = _ORDER[condition.op]
    read: Callable[[Facts], int] = operator.attrgetter(condition.field)

    def test(_: str, status: Status | None) -> bool:
        value = read(status.facts) if status is not None and status.facts is not None else 0
        return value > 0 and compare(value, wanted)

    return test


def _compile_list(condition: Condition) -> NodePredicate:
    if condition.op not in ("=", "!=", "~"):
        raise _text_operator_error(condition)
    equal = condition.op != "!="
    matches = _text_test(condition if equal else replace(condition, op="="), True)
    gpus = condition.field == "gpu.name"

    def test(_: str, status: Status | None) -> bool:
        if status is None or status.facts is None:
            return False
        values = status.facts.gpus if gpus else status.facts.capabilities
        if not values and status.reach.method is PingMethod.NONE:  # not known to Prometheus
            return False
        return any(matches(value) for value in values) is equal

    return test


def _compile_text(condition: Condition) -> NodePredicate:
    matches = _text_test(condition, True)
    read = _fact_reader(condition.field)

    def test(_: str, status: Status | None) -> bool:
        value = read(status.facts) if status is not None and status.facts is not None else ""
        return bool(value) and matches(value)

    return test


def _compile_version(condition: Condition) -> NodePredicate:
    if condition.field not in ("os.version", "kernel"):
        raise _text_operator_error(condition)
    wanted = _parse_version(condition.value)
    compare = _ORDER[condition.op]
    read = _fact_reader(condition.field)
    if not wanted:
        raise condition.build_error(f"invalid version `{clean(condition.value, 40)}`", "try 12 or 6.1")

    def test(_: str, status: Status | None) -> bool:
        value = _parse_version(read(status.facts)) if status is not None and status.facts is not None else ()
        return bool(value) and compare(value, wanted)

    return test


def _fact_reader(field: str) -> Callable[[Facts], str]:
    reader: Callable[[Facts], str] = operator.attrgetter(field.replace(".", "_"))
    return reader


def _parse_version(text: str) -> tuple[int, ...]:
    match = re.match(r"\D{0,20}?(\d{1,9}(?:\.\d{1,9})*)", text, re.ASCII)
    return tuple(int(part) for part in match[1].split(".")) if match else ()


def _text_test(condition: Condition, any_case: bool = False) -> Callable[[str], bool]:
    """`=` matches a glob; `~` searches for a regular expression."""
    flags = re.IGNORECASE if any_case else 0
    if condition.op in ("<", "<=", ">", ">="):
        raise _text_operator_error(condition)
    try:
        if condition.op == "~":
            search = re.compile(condition.value, flags).search
            return lambda value: search(value) is not None
        match = re.compile(fnmatch.translate(condition.value), flags).match
    except (re.error, RecursionError, OverflowError) as error:
        raise condition.build_error(f"invalid regular expression `{clean(condition.value, 60)}`: {error}") from None
    equal = condition.op == "="
    return lambda value: (match(value) is not None) is equal


def _parse_choice(condition: Condition, choices: Sequence[str]) -> tuple[str, bool]:
    """Return the value, and whether the operator is `=` rather than `!=`."""
    if condition.op not in ("=", "!="):
        raise condition.build_error(f"invalid operator `{condition.op}` for {condition.field}", "compare with = or !=")
    if condition.value not in choices:
        near = difflib.get_close_matches(condition.value, choices, 1)
        hint = f"did you mean {near[0]}?" if near else f"use one of {', '.join(choices)}"
        raise condition.build_error(f"unknown {condition.field} `{clean(condition.value, 40)}`", hint)
    return condition.value, condition.op == "="


def _text_operator_error(condition: Condition) -> SelectionError:
    message = f"invalid operator `{condition.op}`: {condition.field} is text"
    return condition.build_error(message, "compare with =, != or ~")


def _parse_quantity(condition: Condition, unit: Unit = "") -> float:
    value = condition.value
    name = condition.field
    if condition.op == "~":
        raise condition.build_error(f"{name} is a number, but `~` only matches text", "compare with = != < <= > >=")
    try:
        if name == "reboot" and value.isalpha():
            return float(amounts.parse_bool(value))
        return amounts.parse_quantity(value, unit)
    except UsageError as error:
        raise condition.build_error(f"{clean(name, 40)}: {error.message}", error.hint) from None
