"""Batch sizes: parsing, defaults, and splitting nodes into batches."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from .._base.fanout import compute_batch_sizes
from ..model.amounts import invalid, parse_share
from .model import BATCHES


def default(nodes: int) -> tuple[str, ...]:
    """Return the sizes for a change that may lock us out: one node, 10 % (at least ten nodes), then the rest."""
    # `BATCHES` has 10 % as its second size. With 100 nodes or fewer, ten nodes take its place.
    return BATCHES if nodes > 100 else ("1", "10", "100%")


def parse(text: str) -> tuple[str, ...]:
    """Parse text such as `1,10%,100%`. Raises UsageError."""
    return parse_value(text.split(","))


def parse_value(value: object) -> tuple[str, ...]:
    """Parse the value of a variable: a number, a percentage, or a list of them. Raises UsageError."""
    items = value if isinstance(value, list | tuple) else [value]
    sizes = tuple(str(item).strip() for item in items)
    for size in sizes:
        _parse_size(size)  # only to validate it
    return sizes


def split(nodes: Sequence[str], sizes: Sequence[str]) -> list[tuple[str, ...]]:
    """Split nodes into non-empty batches. Raises UsageError for an invalid size.

    The last size repeats: for ten nodes, `1` and `50%` give batches of 1, 5 and 4. Without sizes, there is one batch.
    """
    shares = [_parse_size(size) for size in sizes]
    counts = compute_batch_sizes(len(nodes), shares)
    remaining = iter(nodes)
    return [tuple(islice(remaining, count)) for count in counts]


def _parse_size(size: str) -> tuple[int, bool]:
    """Parse `5` or `5%`. Return the number, and whether it is a percentage. Raises UsageError."""
    number, is_percentage = parse_share(size)
    if not number:
        raise invalid("share", size, "a batch needs at least one node")
    return number, is_percentage
