"""Parse and format array indices (`1-1000:2,5`), job ids (`12.1-10`), dependencies and parameter grids (`lr=0.1,0.01`).

Invalid input raises UsageError.
"""

from __future__ import annotations

import difflib
import itertools
import math
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence

from ..._base.compat import renamed_keywords
from ...errors import UsageError
from ...model import clean
from ..model import After, AfterCondition, JobId
from . import parsers

MAX_ARRAY_SIZE = 1_000_000

_RANGE = re.compile(r"([0-9]{1,9})(?:-([0-9]{1,9})(?::([0-9]{1,9}))?)?", re.ASCII)
_ID = re.compile(r"([1-9][0-9]{0,8})(?:\.([0-9].*)|-([1-9][0-9]{0,8}))?", re.ASCII)
_INDICES_HINT = "write 1-1000, 1-999:2 or 1-5,8"
_IDS_HINT = "write 12, 12.7 for an array element, 12.1-10 for several, or 12-15 for several submissions"

_GRID_RANGE = re.compile(r"[0-9]{1,9}-[0-9]{1,9}(?::[0-9]{1,9})?", re.ASCII)


class Indices(tuple[int, ...]):
    """Array indices with a concurrency limit."""

    at_once = 0
    """0 means unlimited."""


def parse_array(text: str) -> Indices:
    """Parse indices with an optional limit: `1-1000%8` runs eight jobs at once."""
    listed, percent, limit = text.partition("%")
    indices = Indices(parse_indices(listed))
    if percent:
        indices.at_once = parsers.parse_integer(limit, 1, MAX_ARRAY_SIZE)
    return indices


def parse_indices(text: str, limit: int = MAX_ARRAY_SIZE) -> tuple[int, ...]:
    """Parse `1-4,9` or `0-100:10`, keeping the order."""
    indices: list[int] = []
    for part in text.split(","):
        match = _RANGE.fullmatch(part.strip())
        if not match:
            raise UsageError(f"invalid indices `{clean(text, 60)}`", hint=_INDICES_HINT)
        first = int(match[1])
        last = int(match[2]) if match[2] else first
        step = int(match[3]) if match[3] else 1
        if last < first or step == 0:
            reason = "the step is 0" if step == 0 else "it ends before it begins"
            raise UsageError(f"invalid range `{clean(part.strip(), 60)}`: {reason}", hint=_INDICES_HINT)
        piece = range(first, last + 1, step)
        if len(indices) + len(piece) > limit:
            raise UsageError(f"`{clean(text, 60)}` has more than {limit:,} indices")
        indices.extend(piece)
    if len(set(indices)) < len(indices):
        seen: set[int] = set()
        duplicate = next(index for index in indices if index in seen or seen.add(index))  # type: ignore[func-returns-value]
        raise UsageError(f"duplicate index {duplicate} in `{clean(text, 60)}`")
    return tuple(indices)


@renamed_keywords(found="indices")
def format_indices(indices: Sequence[int]) -> str:
    """The inverse of `parse_indices`, using ranges where possible."""
    parts = []
    start = 0
    while start < len(indices):
        step = indices[start + 1] - indices[start] if start + 1 < len(indices) else 0
        end = start
        while step > 0 and end + 1 < len(indices) and indices[end + 1] - indices[end] == step:
            end += 1
        if end - start < (1 if step == 1 else 2):
            parts.append(str(indices[start]))
            start += 1
            continue
        parts.append(f"{indices[start]}-{indices[end]}" + ("" if step == 1 else f":{step}"))
        start = end + 1
    return ",".join(parts)


def parse_ids(texts: Iterable[str]) -> tuple[JobId, ...]:
    """Parse comma-separated job ids (`12`, `12.7`, `12.1-10:3`, `12-15`) and drop duplicates."""
    ids: dict[JobId, None] = {}
    for text in texts:
        for part in text.split(","):
            ids.update(dict.fromkeys(_parse_id_range(part.strip(), text)))
            if len(ids) > MAX_ARRAY_SIZE:
                raise UsageError(f"`{clean(text, 60)}` selects more than {MAX_ARRAY_SIZE:,} jobs")
    return tuple(ids)


def format_ids(ids: Iterable[JobId], width: int = 100) -> str:
    """Format ids as `12.1-4 12.9 13`, which `parse_ids` reads back. In `12.1-4,9`, the 9 would be another submission."""
    words: list[str] = []
    for number, own in itertools.groupby(sorted(set(ids)), lambda id: id.number):
        ranges = format_indices([id.index for id in own if id.index is not None])
        words += (f"{number}.{part}".rstrip(".") for part in ranges.split(","))
    text = " ".join(words)
    return text if len(text) <= width else f"{text[:width].rpartition(' ')[0]} …"


def _parse_id_range(part: str, text: str) -> Sequence[JobId]:
    match = _ID.fullmatch(part)
    if not match:
        raise UsageError(f"invalid job id `{clean(part or text, 60)}`", hint=_IDS_HINT)
    number = int(match[1])
    if match[2]:
        return [JobId(number, index) for index in parse_indices(match[2])]
    last = int(match[3]) if match[3] else number
    if last < number or last - number >= MAX_ARRAY_SIZE:
        raise UsageError(f"invalid job range `{clean(part, 60)}`", hint=_IDS_HINT)
    return [JobId(other) for other in range(number, last + 1)]


def parse_after(text: str) -> tuple[After, ...]:
    """Parse dependencies: `12`, `13.4:any`, `12,14:failed`."""
    dependencies = []
    for part in text.split(","):
        name, condition = split_condition(part)
        dependencies += [After(id, condition) for id in _parse_id_range(name, text)]
    return tuple(dependencies)


def split_condition(text: str) -> tuple[str, AfterCondition]:
    """Split `12.4:any` into the id and the condition, which defaults to OK."""
    name, colon, word = text.rpartition(":")
    if not colon or word.strip().isdecimal():  # the step of `12.1-9:2`
        return text.strip(), AfterCondition.OK
    try:
        return name.strip(), AfterCondition(word.strip())
    except ValueError:
        near = difflib.get_close_matches(word, [*AfterCondition], 1)
        hint = f"did you mean {near[0]}?" if near else f"choose from {', '.join(AfterCondition)}"
        raise UsageError(f"unknown dependency condition `{clean(word, 40)}`", hint=hint) from None


def format_after(dependency: After) -> str:
    return str(dependency.id) if dependency.how is AfterCondition.OK else f"{dependency.id}:{dependency.how}"


def parse_grid_parameter(text: str) -> tuple[str, tuple[str, ...]]:
    """Parse `NAME=VALUE,...`. A value such as `1-5` or `0-100:10` is a range."""
    name, equals, listed = text.partition("=")
    if not equals:
        raise UsageError(f"invalid parameter {parsers.quote_input(text)}", hint="write NAME=VALUE,VALUE or NAME=1-5")
    return check_grid_parameter(name.strip(), parse_grid_values(listed))


def parse_grid_values(text: str) -> tuple[str, ...]:
    values: list[str] = []
    for part in text.split(","):
        values += map(str, parse_indices(part)) if _GRID_RANGE.fullmatch(part.strip()) else [part.strip()]
    return tuple(values)


def check_grid_parameter(name: str, values: Sequence[str]) -> tuple[str, tuple[str, ...]]:
    parsers.check_variable(name, "")
    if not all(values):
        raise UsageError(f"the parameter {name} has an empty value", hint=f"write {name}=VALUE,VALUE or {name}=1-5")
    if len(set(values)) < len(values):
        raise UsageError(f"the parameter {name} has a duplicate value")
    return name, tuple(values)


def expand_grid(grid: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
    """Return one item per combination, such as `lr=0.1 seed=3`. The last parameter varies fastest."""
    count = math.prod(map(len, grid.values()))
    if count > MAX_ARRAY_SIZE:
        raise UsageError(f"the grid has {count:,} combinations; the limit is {MAX_ARRAY_SIZE:,}")
    pairs = [[f"{name}={shlex.quote(value)}" for value in values] for name, values in grid.items()]
    return tuple(map(" ".join, itertools.product(*pairs)))


def split_grid_item(item: str) -> list[tuple[str, str]]:
    """Return the (name, value) pairs of a grid item."""
    return [(name, value) for name, _, value in (word.partition("=") for word in shlex.split(item))]


def collapse_grid(items: Iterable[str]) -> dict[str, list[str]]:
    """The inverse of `expand_grid`."""
    grid: dict[str, dict[str, None]] = {}
    for item in items:
        for name, value in split_grid_item(item):
            grid.setdefault(name, {})[value] = None
    return {name: list(seen) for name, seen in grid.items()}
