"""Parse and format array indices (`1-1000:2,5`), job ids (`12.1-10`), dependencies and parameter grids.

An array is a submission of many similar jobs. A grid, such as `lr=0.1,0.01`, makes an array with one job for each
combination of its parameters' values. Invalid input raises UsageError.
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
"""FIRST, FIRST-LAST or FIRST-LAST:STEP."""
_ID = re.compile(r"([1-9][0-9]{0,8})(?:\.([0-9].*)|-([1-9][0-9]{0,8}))?", re.ASCII)
"""NUMBER, NUMBER.INDICES or NUMBER-LAST_NUMBER."""
_INDICES_HINT = "write 1-1000, 1-999:2 or 1-5,8"
_IDS_HINT = "write 12, 12.7 for an array element, 12.1-10 for several, or 12-15 for several submissions"

_GRID_RANGE = re.compile(r"[0-9]{1,9}-[0-9]{1,9}(?::[0-9]{1,9})?", re.ASCII)
"""FIRST-LAST or FIRST-LAST:STEP."""


class Indices(tuple[int, ...]):
    """Array indices with a concurrency limit."""

    at_once = 0
    """How many of the jobs may run at once. 0 means unlimited."""


def parse_array(text: str) -> Indices:
    """Parse indices with an optional limit: `1-1000%8` runs eight jobs at once."""
    listed, percent, limit = text.partition("%")
    indices = Indices(parse_indices(listed))
    if percent:
        indices.at_once = parsers.parse_integer(limit, minimum=1, maximum=MAX_ARRAY_SIZE)
    return indices


def parse_indices(text: str, limit: int = MAX_ARRAY_SIZE) -> tuple[int, ...]:
    """Parse `1-4,9` or `0-100:10`, keeping the order. Duplicates and more than `limit` indices are errors."""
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
        for index in indices:
            if index in seen:
                raise UsageError(f"duplicate index {index} in `{clean(text, 60)}`")
            seen.add(index)
    return tuple(indices)


@renamed_keywords(found="indices")
def format_indices(indices: Sequence[int]) -> str:
    """Format indices as `1-4,9,10-30:10`, using ranges where possible. This is the inverse of `parse_indices`."""
    parts = []
    start = 0
    while start < len(indices):
        # Find the longest run from `start` that rises in equal steps.
        has_next = start + 1 < len(indices)
        step = indices[start + 1] - indices[start] if has_next else 0
        end = start
        while step > 0 and end + 1 < len(indices) and indices[end + 1] - indices[end] == step:
            end += 1

        length = end - start + 1
        if step == 1:
            parts.append(f"{indices[start]}-{indices[end]}")
        elif length >= 3:
            parts.append(f"{indices[start]}-{indices[end]}:{step}")
        else:  # too short for a range with a step; the second index may begin the next run
            parts.append(str(indices[start]))
            end = start
        start = end + 1
    return ",".join(parts)


def parse_ids(texts: Iterable[str]) -> tuple[JobId, ...]:
    """Parse comma-separated job ids (`12`, `12.7`, `12.1-10:3`, `12-15`) and drop duplicates."""
    ids: dict[JobId, None] = {}  # a set that keeps its order
    for text in texts:
        for part in text.split(","):
            ids.update(dict.fromkeys(_parse_id_range(part.strip(), text)))
            if len(ids) > MAX_ARRAY_SIZE:
                raise UsageError(f"`{clean(text, 60)}` selects more than {MAX_ARRAY_SIZE:,} jobs")
    return tuple(ids)


def format_ids(ids: Iterable[JobId], width: int = 100) -> str:
    """Format ids as `12.1-4 12.9 13`, which `parse_ids` reads back. A text longer than `width` is cut off.

    Each range repeats its number, because in `12.1-4,9` the 9 would be another submission.
    """
    words: list[str] = []
    for number, ids_of_number in itertools.groupby(sorted(set(ids)), lambda id: id.number):
        indices = [id.index for id in ids_of_number if id.index is not None]
        if indices:
            words += (f"{number}.{part}" for part in format_indices(indices).split(","))
        else:
            words.append(str(number))

    text = " ".join(words)
    if len(text) <= width:
        return text
    whole_words = text[:width].rpartition(" ")[0]
    return f"{whole_words} …"


def _parse_id_range(part: str, text: str) -> Sequence[JobId]:
    """Parse one of `12`, `12.7`, `12.1-10` and `12-15`. `text` is the user's whole input, for the error message."""
    match = _ID.fullmatch(part)
    if not match:
        raise UsageError(f"invalid job id `{clean(part or text, 60)}`", hint=_IDS_HINT)
    number_text, indices_text, last_text = match.groups()
    number = int(number_text)
    if indices_text:
        return [JobId(number, index) for index in parse_indices(indices_text)]

    last = int(last_text) if last_text else number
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
    """Split `12.4:any` into the id and the condition. The default is OK, which waits for the job's success."""
    name, colon, word = text.rpartition(":")
    is_step = word.strip().isdecimal()  # in `12.1-9:2`, the colon introduces a step and not a condition
    if not colon or is_step:
        return text.strip(), AfterCondition.OK
    try:
        return name.strip(), AfterCondition(word.strip())
    except ValueError:
        near = difflib.get_close_matches(word, [*AfterCondition], n=1)
        choices = ", ".join(AfterCondition)
        hint = f"did you mean {near[0]}?" if near else f"choose from {choices}"
        raise UsageError(f"unknown dependency condition `{clean(word, 40)}`", hint=hint) from None


def format_after(dependency: After) -> str:
    """Format a dependency as `12` or `12:any`."""
    return str(dependency.id) if dependency.how == AfterCondition.OK else f"{dependency.id}:{dependency.how}"


def parse_grid_parameter(text: str) -> tuple[str, tuple[str, ...]]:
    """Parse `NAME=VALUE,...`. A value such as `1-5` or `0-100:10` is a range."""
    name, equals, listed = text.partition("=")
    if not equals:
        raise UsageError(f"invalid parameter {parsers.quote_input(text)}", hint="write NAME=VALUE,VALUE or NAME=1-5")
    return check_grid_parameter(name.strip(), parse_grid_values(listed))


def parse_grid_values(text: str) -> tuple[str, ...]:
    """Split a list of values at its commas, and expand ranges: `a,1-3` gives `a`, `1`, `2` and `3`."""
    values: list[str] = []
    for part in text.split(","):
        if _GRID_RANGE.fullmatch(part.strip()):
            values += _expand_grid_range(part.strip())
        else:
            values.append(part.strip())
    return tuple(values)


def _expand_grid_range(text: str) -> list[str]:
    """Return the values of a range. Leading zeros stay: `08-10` gives `08`, `09` and `10`."""
    first, _, _ = text.partition("-")
    return [str(number).zfill(len(first)) for number in parse_indices(text)]


def check_grid_parameter(name: str, values: Sequence[str]) -> tuple[str, tuple[str, ...]]:
    """Return a parameter's name and values, or raise UsageError for an invalid name or an empty or repeated value."""
    parsers.check_variable(name, value="")  # a parameter becomes an environment variable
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
    assignments_by_parameter = []
    for name, values in grid.items():
        assignments_by_parameter.append([f"{name}={shlex.quote(value)}" for value in values])
    return tuple(" ".join(combination) for combination in itertools.product(*assignments_by_parameter))


def split_grid_item(item: str) -> list[tuple[str, str]]:
    """Return the (name, value) pairs of a grid item such as `lr=0.1 seed=3`."""
    pairs = []
    for assignment in shlex.split(item):
        name, _, value = assignment.partition("=")
        pairs.append((name, value))
    return pairs


def collapse_grid(items: Iterable[str]) -> dict[str, list[str]]:
    """Return the values of each parameter in these grid items. This is the inverse of `expand_grid`."""
    grid: dict[str, dict[str, None]] = {}  # the inner dictionaries are sets that keep their order
    for item in items:
        for name, value in split_grid_item(item):
            grid.setdefault(name, {})[value] = None
    return {name: list(seen) for name, seen in grid.items()}
