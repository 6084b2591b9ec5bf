"""Complete selections such as `@web & state=down`. The language itself is defined in `inventory`.

A selection is made of operands, with an operator such as `&` between two of them. An operand is a node (`web01`), a
range of nodes (`web[01-20]`), a group (`@web`) or a condition (`load>4`). A condition has a field, a comparison and a
value. The field is a metric, a label from the inventory, or a fact that nodes report, such as `kernel`.

A `Word` is a suggested word with its description.

`Completion(text, word, help, final)` is a suggestion: the whole input after it is accepted, the word to list,
and its help. It is not `final` if the user must type more.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from typing import Literal, NamedTuple

from ...model import Facts, Layer, Node, State, Status, clean
from ...model.metrics import METRICS, Unit
from ..kit.completion import MAX_COMPLETIONS, Completion, Word, best_matches
from ..kit.text import plural

_NUMBERED = re.compile(r"(.*?)(\d{1,9})(\D*)", re.ASCII)
"""Splits a name at its last number: `web01.eu` has the prefix `web`, the digits `01` and the suffix `.eu`."""
_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_])?", re.ASCII)
"""A name of a node or group that needs no quotes, such as `web-1.eu`."""
_LABEL = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*", re.ASCII)
"""A label's name that can be the field of a condition, such as `site`."""
FACTS: Mapping[str, Callable[[Facts], tuple[str, ...]]] = {
    "os": lambda facts: (facts.os,),
    "os.version": lambda facts: (facts.os_version,),
    "kernel": lambda facts: (facts.kernel,),
    "arch": lambda facts: (facts.arch,),
    "virt": lambda facts: (facts.virt,),
    "cpus": lambda facts: (str(facts.cpus),) if facts.cpus else (),
    "cores": lambda facts: (str(facts.cores),) if facts.cores else (),
    "has": lambda facts: tuple(sorted(facts.capabilities)),
    "gpu.name": lambda facts: tuple(facts.gpus),
}
"""Selection fields whose values come from node facts."""
OPERATORS: Mapping[str, str] = {
    ",": "or",
    "&": "and",
    "!": "but not",
    "^": "either, not both",
}
STATES: Mapping[str, str] = {
    "up": "reachable, with a working shell",
    "down": "unreachable",
    "maintenance": "monitored, but raises no alerts",
    **{state.name.lower(): "health state" for state in State},
}
COMPARISONS: Mapping[str, str] = {
    ">": "more than",
    "<": "less than",
    ">=": "at least",
    "<=": "at most",
    "=": "equal; text may contain * and ?",
    "!=": "not equal",
    "~": "matches a regular expression",
}
_EXAMPLE_VALUES: Mapping[Unit, Sequence[str]] = {
    "%": ("50", "80", "90"),
    "B": ("1G", "8G", "64G"),
    "B/s": ("1M", "10M", "100M"),
    "s": ("10ms", "1s", "1h", "7d"),
    "°C": ("60", "80"),
    "W": ("100", "300"),
    "1/s": ("0", "10"),
    "": ("0", "1", "4"),
}
"""The values that are suggested for a metric, by its unit."""
_FACT_HELP = {
    "os": "distribution",
    "os.version": "distribution version",
    "kernel": "kernel version",
    "arch": "architecture",
    "virt": "virtualisation type",
    "cpus": "logical CPUs",
    "cores": "physical cores",
    "has": "installed program",
    "gpu.name": "GPU model",
    "name": "node name, with * and ?",
    "state": "up, down or a health state",
    "layer": "first failed layer: " + ", ".join(layer.value for layer in Layer),
}
_NUMERIC_FIELDS = ("cpus", "cores", *METRICS)
"""The fields that are compared as numbers."""
_CONDITION = re.compile(r"([A-Za-z][A-Za-z0-9_.-]*)\s*(!=|<=|>=|=|<|>|~)\s*")
"""The field and the comparison that start a condition, such as `load >= `."""
_WORD_ENDS = " \t\r\n\f\v,&!^()"
"""The characters that end a word without quotes."""
_QUOTES = "\"'"
_INVALID_STARTS = ",&^)\"'=<>~|;"
"""The characters with which no operand starts."""
_MAX_BARE_GROUPS = 4
"""The most groups that are suggested first for a word without `@`."""


_NamePattern = tuple[str, str, int]
"""The prefix, suffix and padding of numbered names. `web01` has the padding 2, and `web1` and `web10` have 0."""


class SelectionIndex:
    """The names, groups and labels that a selection can use.

    Indexing 5,000 nodes takes about 40 ms, so call `warm` in a thread.
    """

    def __init__(self, nodes: Mapping[str, Node], status: Callable[[str], Status]) -> None:
        self._nodes = nodes
        self._status = status

    @cached_property
    def nodes(self) -> Mapping[str, str]:
        """The address of each node whose name needs no quoting."""
        return {name: clean(node.public("address"), 60) for name, node in self._nodes.items() if _NAME.fullmatch(name)}

    @cached_property
    def groups(self) -> Mapping[str, int]:
        """The node count of each group whose name needs no quoting, largest first."""
        groups = chain.from_iterable(node.groups for node in self._nodes.values())
        return _count_words(group for group in groups if _NAME.fullmatch(group))

    @cached_property
    def labels(self) -> Mapping[str, Mapping[str, int]]:
        """The node count for each value of each label, the most common first, as in `{"site": {"oslo": 8, "rome": 2}}`.

        Empty values are left out, and so are labels whose names cannot be used in a condition.
        """
        counts: dict[str, Counter[str]] = {}
        for node in self._nodes.values():
            for label, value in node.labels.items():
                if _LABEL.fullmatch(label) and value:
                    counts.setdefault(label, Counter())[value] += 1
        return {label: dict(counts[label].most_common()) for label in sorted(counts)}

    @cached_property
    def sets(self) -> Mapping[str, int]:
        """The size of each gapless range of names, such as `web[01-20]`."""
        numbers_by_pattern: dict[_NamePattern, set[int]] = {}
        for name in self.nodes:
            if match := _NUMBERED.fullmatch(name):
                prefix, digits, suffix = match.groups()
                padding = len(digits) if digits.startswith("0") else 0
                numbers_by_pattern.setdefault((prefix, suffix, padding), set()).add(int(digits))

        sets: dict[str, int] = {}
        for (prefix, suffix, padding), numbers in _merge_padded(numbers_by_pattern).items():
            first = min(numbers)
            last = max(numbers)
            is_gapless = last - first + 1 == len(numbers)
            if len(numbers) > 1 and is_gapless:
                sets[f"{prefix}[{first:0{padding}d}-{last:0{padding}d}]{suffix}"] = len(numbers)
        return sets

    def facts(self, field: str) -> Mapping[str, int]:
        """Return the current node count for each value of a fact, such as `kernel`.

        Values are left out if `clean` would change them, for example because they contain control characters.
        """
        read = FACTS[field]
        values: list[str] = []
        for name in self._nodes:
            facts = self._status(name).facts
            if facts is not None:
                values += read(facts)
        return _count_words(value for value in values if value and clean(value) == value)

    def warm(self) -> None:
        """Compute the cached properties."""
        _ = self.nodes, self.groups, self.labels, self.sets


def _count_words(words: Iterable[str]) -> dict[str, int]:
    """Return how often each word occurs, the most common one first."""
    return dict(Counter(words).most_common())


def _merge_padded(numbers_by_pattern: Mapping[_NamePattern, set[int]]) -> dict[_NamePattern, set[int]]:
    """Add the numbers that need no padding to a padded pattern of their width, if there is one.

    For example, `web10` has no leading zero, but belongs with `web01` to `web09`. Other numbers keep the padding 0.
    """
    merged: dict[_NamePattern, set[int]] = {}
    for (prefix, suffix, padding), numbers in numbers_by_pattern.items():
        if padding:
            merged[prefix, suffix, padding] = set(numbers)

    for (prefix, suffix, padding), numbers in numbers_by_pattern.items():
        if padding:
            continue
        for number in numbers:
            padded_pattern = (prefix, suffix, len(str(number)))
            pattern = padded_pattern if padded_pattern in merged else (prefix, suffix, 0)
            merged.setdefault(pattern, set()).add(number)
    return merged


@dataclass(frozen=True, slots=True)
class LastToken:
    """The unfinished token at the end of a selection."""

    kind: Literal["operand", "value", "operator", "nothing"]
    """What the selection expects at its end. `nothing` means that it is invalid."""
    start: int
    """The index at which the token starts."""
    typed: str = ""
    """The part of the token that has been typed."""
    field: str = ""
    """For a value, its field. For an operator, the bare word before it."""


def last_token(text: str) -> LastToken:
    """Scan a selection, and return the token that is being typed at its end. Invalid text gives the kind `nothing`."""
    position = 0
    expects_operand = True
    open_parentheses = 0
    bare_word = ""  # the previous token if it was a plain word, which may be the field of a condition
    while position < len(text):
        char = text[position]
        if char.isspace():
            position += 1
        elif not expects_operand:
            if char == ")" and open_parentheses:
                open_parentheses -= 1
            elif char in OPERATORS:
                expects_operand = True
            else:
                return LastToken("nothing", position)
            bare_word = ""
            position += 1
        # From here on, an operand is expected.
        elif char == "(":
            open_parentheses += 1
            position += 1
        elif char == "!":  # before an operand, it negates that operand
            position += 1
        elif char in _INVALID_STARTS:
            return LastToken("nothing", position)
        elif match := _CONDITION.match(text, position):
            value_start = match.end()
            position = _value_end(text, value_start)
            if position == len(text):
                return LastToken("value", value_start, text[value_start:], field=match.group(1))
            expects_operand = False
        else:
            word_start = position
            position = _word_end(text, word_start)
            if position == len(text):
                return LastToken("operand", word_start, text[word_start:])
            bare_word = text[word_start:position]
            expects_operand = False
    return LastToken("operand" if expects_operand else "operator", position, field=bare_word)


def _value_end(text: str, start: int) -> int:
    """Return the index after the value at `start`, which may be in quotes. An unfinished one ends with the text."""
    is_quoted = start < len(text) and text[start] in _QUOTES
    if not is_quoted:
        return _word_end(text, start)
    closing_quote = text.find(text[start], start + 1)
    return len(text) if closing_quote == -1 else closing_quote + 1


def _word_end(text: str, start: int) -> int:
    """Return the index after the word at `start`. Nothing ends a word inside brackets, as in `web[1,3]`."""
    is_in_brackets = False
    for index in range(start, len(text)):
        char = text[index]
        if is_in_brackets:
            is_in_brackets = char != "]"
        elif char == "[":
            is_in_brackets = True
        elif char in _WORD_ENDS or char.isspace():
            return index
    return len(text)


def complete(text: str, index: SelectionIndex) -> list[Completion]:
    """Return the completions for the end of a selection, best first."""
    token = last_token(text)
    before = text[: token.start]
    completions = []

    if token.kind == "operand":
        for word, description, is_complete in _match_operands(token.typed, index):
            completions.append(Completion(before + word, word, description, final=is_complete))

    elif token.kind == "value":
        typed = token.typed.lstrip(_QUOTES)
        for value, description in best_matches(typed, _list_values(token.field, index)):
            quoted = quote(value)
            if quoted:  # "" means that a selection cannot express the value
                completions.append(Completion(before + quoted, value, description))

    elif token.kind == "operator":
        # After a field such as `load`, a comparison may follow too. A word that also names a node counts as the node.
        previous_word = token.field
        if previous_word and previous_word not in index.nodes and _is_field(previous_word, index):
            for comparison, description in _list_comparisons(previous_word).items():
                completions.append(Completion(text.rstrip() + comparison, comparison, description, final=False))
        for operator, description in OPERATORS.items():
            completions.append(Completion(f"{before}{operator} ", operator, description, final=False))
    return completions


def quote(value: str) -> str:
    """Return a value as a selection needs it, in quotes if necessary.

    Return "" if it would act as a pattern, if it has both kinds of quotes, or if it is not safe to show in a terminal,
    so that `clean` changes it.
    """
    is_pattern = any(char in "*?[]" for char in value)
    if is_pattern or clean(value) != value:
        return ""

    has_special_char = any(char.isspace() or char in _WORD_ENDS or char in _QUOTES for char in value)
    if value and not has_special_char:
        return value
    for mark in _QUOTES:
        if mark not in value:
            return f"{mark}{value}{mark}"
    return ""


class _Operand(NamedTuple):
    """A suggestion for an operand."""

    word: str
    description: str
    is_complete: bool = True
    """False for the start of a condition, such as `load>`."""


def _match_operands(typed: str, index: SelectionIndex) -> list[_Operand]:
    """Return the operands that match what has been `typed`, best first.

    After `@`, these are only groups. Otherwise the order is: the comparisons if `typed` is a whole field (`load>`,
    `load<`), a few groups, and then all other matches.
    """
    if typed.startswith("@"):
        groups = ((word.removeprefix("@"), description) for word, description in _list_groups(index))
        matches = best_matches(typed.removeprefix("@"), groups)
        return [_Operand(f"@{name}", description) for name, description in matches]

    operands = _rank_operands(typed, index)
    if typed:
        # A group is also found by its name without `@`.
        groups = ((name, _format_count(count)) for name, count in index.groups.items())
        group_matches = [_Operand(f"@{name}", description) for name, description in best_matches(typed, groups)]
        operands = group_matches[:_MAX_BARE_GROUPS] + operands

    conditions = []
    if _is_field(typed, index):
        for comparison, description in _list_comparisons(typed).items():
            conditions.append(_Operand(typed + comparison, description, is_complete=False))

    condition_words = {condition.word for condition in conditions}
    other_operands = [operand for operand in operands if operand.word not in condition_words]
    return (conditions + other_operands)[:MAX_COMPLETIONS]


def _rank_operands(typed: str, index: SelectionIndex) -> list[_Operand]:
    """Return the best matches among `_list_operands`, best first. Each word occurs only once."""
    # `best_matches` takes and returns only pairs of a word and its description, so `is_complete` is kept here.
    is_complete_by_word: dict[str, bool] = {}

    def list_unique_words() -> Iterator[Word]:
        """Yield the pairs one by one, because `best_matches` stops reading when it has enough."""
        for word, description, is_complete in _list_operands(typed, index):
            if word not in is_complete_by_word:
                is_complete_by_word[word] = is_complete
                yield word, description

    matches = best_matches(typed, list_unique_words())
    return [_Operand(word, description, is_complete_by_word[word]) for word, description in matches]


def _list_operands(typed: str, index: SelectionIndex) -> Iterator[tuple[str, str, bool]]:
    """Yield every operand as (word, description, whether it is complete). Groups come only if nothing is typed."""
    if not typed:
        for word, description in _list_groups(index):
            yield word, description, True
    for state in ("down", "up", "critical", "warning"):
        yield f"state={state}", STATES[state], True

    # These conditions still need a value.
    for label, counts in index.labels.items():
        nodes = _format_count(sum(counts.values()))
        yield f"{label}=", f"label on {nodes}", False
    for metric in METRICS.values():
        yield f"{metric.name}>", metric.text, False
    for field, description in _FACT_HELP.items():
        comparison = ">" if field in _NUMERIC_FIELDS else "="
        yield field + comparison, description, False

    for name_range, count in index.sets.items():
        yield name_range, _format_count(count), True
    for name, address in index.nodes.items():
        yield name, address, True


def _list_groups(index: SelectionIndex) -> Iterator[Word]:
    yield from ((f"@{name}", _format_count(count)) for name, count in index.groups.items())
    yield "@*", "all nodes"


def _format_count(count: int) -> str:
    return plural(count, "node")


def _is_field(word: str, index: SelectionIndex) -> bool:
    return word in METRICS or word in _FACT_HELP or word in index.labels


def _list_comparisons(field: str) -> Mapping[str, str]:
    """Return the comparisons that a field supports, each with its description."""
    if field in ("state", "layer"):
        allowed: Iterable[str] = ("=", "!=")
    elif field in _NUMERIC_FIELDS:
        allowed = (">", "<", ">=", "<=", "=", "!=")
    else:
        allowed = ("=", "!=", "~")
    return {comparison: COMPARISONS[comparison] for comparison in allowed}


def _list_values(field: str, index: SelectionIndex) -> Iterable[Word]:
    """Return the values to suggest for a field, each with a description. Any unknown field is taken as a label."""
    if field == "state":
        return STATES.items()
    if field == "layer":
        return ((layer.value, "the first layer that failed") for layer in Layer)
    if field == "name":
        return index.nodes.items()
    if field == "reboot":
        return (("yes", "a reboot is required"), ("no", "no reboot is required"))
    if field in FACTS:
        return ((value, _format_count(count)) for value, count in index.facts(field).items())
    if field in METRICS:
        metric = METRICS[field]
        return ((value, metric.text) for value in _EXAMPLE_VALUES[metric.unit])
    return ((value, _format_count(count)) for value, count in index.labels.get(field, {}).items())
