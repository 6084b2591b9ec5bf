"""Complete selections such as `@web & state=down`. The language itself is defined in `inventory`."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

from ...model import Facts, Layer, Node, State, Status, clean
from ...model.metrics import METRICS, Unit
from ..kit.completion import MAX_COMPLETIONS, Completion, Word, best_matches
from ..kit.text import plural

_NUMBERED = re.compile(r"(.*?)(\d{1,9})(\D*)", re.ASCII)
_NAME = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_])?", re.ASCII)
_LABEL = re.compile(r"[A-Za-z][A-Za-z0-9_.-]*", re.ASCII)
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
_VALUES: Mapping[Unit, Sequence[str]] = {
    "%": ("50", "80", "90"),
    "B": ("1G", "8G", "64G"),
    "B/s": ("1M", "10M", "100M"),
    "s": ("10ms", "1s", "1h", "7d"),
    "°C": ("60", "80"),
    "W": ("100", "300"),
    "1/s": ("0", "10"),
    "": ("0", "1", "4"),
}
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
_NUMBERS = ("cpus", "cores", *METRICS)
_CONDITION = re.compile(r"([A-Za-z][A-Za-z0-9_.-]*)\s*(!=|<=|>=|=|<|>|~)\s*")
_ENDS = " \t\r\n\f\v,&!^()"


class SelectionIndex:
    """The names, groups and labels that a selection can use. Indexing 5,000 nodes takes about 40 ms, so call `warm` in a thread."""

    def __init__(self, nodes: Mapping[str, Node], status: Callable[[str], Status]) -> None:
        self._nodes = nodes
        self._status = status

    @cached_property
    def nodes(self) -> Mapping[str, str]:
        """The address of each node whose name needs no quoting."""
        return {name: clean(node.public("address"), 60) for name, node in self._nodes.items() if _NAME.fullmatch(name)}

    @cached_property
    def groups(self) -> Mapping[str, int]:
        """The node count of each group, largest first."""
        return _count(group for node in self._nodes.values() for group in node.groups if _NAME.fullmatch(group))

    @cached_property
    def labels(self) -> Mapping[str, Mapping[str, int]]:
        """The node count for each value of each label."""
        counts: dict[str, Counter[str]] = {}
        for node in self._nodes.values():
            for label, value in node.labels.items():
                if _LABEL.fullmatch(label) and value:
                    counts.setdefault(label, Counter())[value] += 1
        return {label: _count(counts[label].elements()) for label in sorted(counts)}

    @cached_property
    def sets(self) -> Mapping[str, int]:
        """The size of each gapless range of names, such as `web[01-20]`."""
        stems: dict[tuple[str, str, int], set[int]] = {}
        for name in self.nodes:
            if match := _NUMBERED.fullmatch(name):
                padded = len(match[2]) if match[2][0] == "0" else 0
                stems.setdefault((match[1], match[3], padded), set()).add(int(match[2]))
        sets: dict[str, int] = {}
        for (before, after), numbers, pad in _merge_padded(stems):
            first = min(numbers)
            last = max(numbers)
            if len(numbers) > 1 and last - first + 1 == len(numbers):
                sets[f"{before}[{first:0{pad}d}-{last:0{pad}d}]{after}"] = len(numbers)
        return sets

    def facts(self, word: str) -> Mapping[str, int]:
        """The current node count for each value of a fact."""
        read = FACTS[word]
        all_facts = (status.facts for status in map(self._status, self._nodes) if status.facts is not None)
        return _count(value for facts in all_facts for value in read(facts) if value and clean(value) == value)

    def warm(self) -> None:
        """Compute the cached properties."""
        _ = self.nodes, self.groups, self.labels, self.sets


def _count(words: Iterable[str]) -> dict[str, int]:
    return dict(Counter(words).most_common())


def _merge_padded(
    stems: Mapping[tuple[str, str, int], set[int]],
) -> list[tuple[tuple[str, str], set[int], int]]:
    """Merge unpadded numbers into the padded set of the same width: `10` belongs with `01` to `09`."""
    joined = {key: set(numbers) for key, numbers in stems.items() if key[2]}
    for (before, after, pad), numbers in stems.items():
        if pad:
            continue
        left = set(numbers)
        for (head, tail, width), padded in joined.items():
            if (head, tail) == (before, after):
                same = {number for number in left if len(str(number)) == width}
                padded |= same
                left -= same
        if left:
            joined[before, after, 0] = left
    return [((before, after), numbers, pad) for (before, after, pad), numbers in joined.items()]


@dataclass(frozen=True, slots=True)
class LastToken:
    """The unfinished token at the end of a selection."""

    kind: Literal["operand", "value", "operator", "nothing"]
    start: int
    typed: str = ""
    field: str = ""
    """For a value, its field. For an operator, the bare word before it."""


def last_token(text: str) -> LastToken:
    """Never raises: invalid text gives the kind `nothing`."""
    at = 0
    wanted = True
    depth = 0
    bare = ""
    while True:
        while at < len(text) and text[at].isspace():
            at += 1
        if at == len(text):
            return LastToken("operand" if wanted else "operator", at, field=bare)
        char = text[at]
        if not wanted:
            if char == ")" and depth:
                depth = depth - 1
                at = at + 1
                bare = ""
            elif char in OPERATORS:
                wanted = True
                at = at + 1
                bare = ""
            else:
                return LastToken("nothing", at)
        elif char in "(!":
            depth = depth + (char == "(")
            at = at + 1
        elif char in ",&^)\"'=<>~|;":
            return LastToken("nothing", at)
        elif match := _CONDITION.match(text, at):
            start = match.end()
            end = _value_end(text, start)
            if end is None or end == len(text):
                return LastToken("value", start, text[start:], match[1])
            wanted = False
            at = end
            bare = ""
        else:
            end = _word_end(text, at)
            if end is None or end == len(text):
                return LastToken("operand", at, text[at:])
            wanted, at, bare = False, end, text[at:end]


def _value_end(text: str, start: int) -> int | None:
    quote = text[start : start + 1]
    if quote and quote in "\"'":
        end = text.find(quote, start + 1)
        return end + 1 if 0 <= end < len(text) - 1 else None
    return _word_end(text, start)


def _word_end(text: str, start: int) -> int | None:
    inside = False
    for at in range(start, len(text)):
        if inside:
            inside = text[at] != "]"
        elif text[at] == "[":
            inside = True
        elif text[at] in _ENDS or text[at].isspace():
            return at
    return None if inside else len(text)


def complete(text: str, index: SelectionIndex) -> list[Completion]:
    """The completions for the end of a selection, best first."""
    end = last_token(text)
    before = text[: end.start]
    if end.kind == "operand":
        return [
            Completion(before + word, word, description, ends)
            for word, description, ends in _operands(end.typed, index)
        ]
    if end.kind == "value":
        typed = end.typed.lstrip("\"'")
        matches = best_matches(typed, _values(end.field, index))
        return [
            Completion(before + quoted, word, description) for word, description in matches if (quoted := quote(word))
        ]
    if end.kind == "operator":
        completions: list[Completion] = []
        if end.field and end.field not in index.nodes and _is_field(end.field, index):
            completions = [
                Completion(f"{text.rstrip()}{op}", op, description, False)
                for op, description in _comparisons(end.field, index).items()
            ]
        return [
            *completions,
            *(Completion(f"{before}{op} ", op, description, False) for op, description in OPERATORS.items()),
        ]
    return []


def quote(value: str) -> str:
    """Quote a value for a selection. Empty if that is impossible or the value would act as a pattern."""
    if any(char in "*?[]" for char in value) or clean(value) != value:
        return ""
    if value and not any(char.isspace() or char in _ENDS or char in "\"'" for char in value):
        return value
    return next((f"{mark}{value}{mark}" for mark in "\"'" if mark not in value), "")


def _operands(typed: str, index: SelectionIndex) -> list[tuple[str, str, bool]]:
    ends: dict[str, bool] = {}

    def words() -> Iterator[Word]:
        for word, description, end in _all_operands(typed, index):
            if word not in ends:
                ends[word] = end
                yield word, description

    if typed.startswith("@"):
        groups = best_matches(typed[1:], ((word[1:], description) for word, description in _groups(index)))
        return [(f"@{word}", description, True) for word, description in groups]
    matches = best_matches(typed, words())
    # A group is also found by its bare name.
    bare = [
        (f"@{word}", description)
        for word, description in best_matches(typed, ((name, _format_count(n)) for name, n in index.groups.items()))
    ]
    if typed:
        matches = [*bare[:4], *(suggestion for suggestion in matches if suggestion not in bare)]
    exact = typed if _is_field(typed, index) else ""
    comparing = (
        [(f"{typed}{op}", description, False) for op, description in _comparisons(typed, index).items()]
        if exact
        else []
    )
    rest = [(word, description, ends.get(word, True)) for word, description in matches]
    given = {word for word, _, _ in comparing}
    return [*comparing, *(suggestion for suggestion in rest if suggestion[0] not in given)][:MAX_COMPLETIONS]


def _all_operands(typed: str, index: SelectionIndex) -> Iterator[tuple[str, str, bool]]:
    if not typed:
        for word, description in _groups(index):
            yield word, description, True
    for word in ("down", "up", "critical", "warning"):
        yield f"state={word}", STATES[word], True
    for label, values in index.labels.items():
        yield f"{label}=", f"label on {_format_count(sum(values.values()))}", False
    for metric in METRICS.values():
        yield f"{metric.name}>", metric.text, False
    for word, description in _FACT_HELP.items():
        yield f"{word}{'>' if word in _NUMBERS else '='}", description, False
    for word, count in index.sets.items():
        yield word, _format_count(count), True
    for word, description in index.nodes.items():
        yield word, description, True


def _groups(index: SelectionIndex) -> Iterator[Word]:
    yield from ((f"@{name}", _format_count(count)) for name, count in index.groups.items())
    yield "@*", "all nodes"


def _format_count(count: int) -> str:
    return plural(count, "node")


def _is_field(word: str, index: SelectionIndex) -> bool:
    return word in METRICS or word in _FACT_HELP or word in index.labels


def _comparisons(field: str, index: SelectionIndex) -> Mapping[str, str]:
    """The comparison operators that a field supports."""
    if field in ("state", "layer"):
        allowed: Iterable[str] = ("=", "!=")
    elif field in _NUMBERS:
        allowed = (">", "<", ">=", "<=", "=", "!=")
    else:
        allowed = ("=", "!=", "~")
    return {op: COMPARISONS[op] for op in allowed}


def _values(field: str, index: SelectionIndex) -> Iterable[Word]:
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
        return ((value, metric.text) for value in _VALUES[metric.unit])
    return ((value, _format_count(count)) for value, count in index.labels.get(field, {}).items())
