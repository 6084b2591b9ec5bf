"""Batch sizes: parsing, defaults, and splitting nodes into batches."""

from __future__ import annotations

from collections.abc import Sequence

from ..model.amounts import invalid, parse_share
from .model import BATCHES


def default(nodes: int) -> tuple[str, ...]:
    """Return the sizes for a guarded change: one canary, 10 % (at least ten nodes), then the rest."""
    return BATCHES if nodes > 100 else ("1", "10", "100%")


def parse(text: str) -> tuple[str, ...]:
    """Parse text such as `1,10%,100%`. Raises UsageError."""
    return parse_value(text.split(","))


def parse_value(value: object) -> tuple[str, ...]:
    """Parse the value of a variable: a number, a percentage, or a list of them. Raises UsageError."""
    sizes = tuple(str(size).strip() for size in (value if isinstance(value, list | tuple) else (value,)))
    for size in sizes:
        _count_nodes(size, 1)
    return sizes


def split(nodes: Sequence[str], sizes: Sequence[str]) -> list[tuple[str, ...]]:
    """Split nodes into non-empty batches. The last size repeats; no sizes give one batch. Raises UsageError."""
    for size in sizes:
        _count_nodes(size, 1)
    batches: list[tuple[str, ...]] = []
    position = 0
    while position < len(nodes):
        count = _count_nodes(sizes[min(len(batches), len(sizes) - 1)], len(nodes)) if sizes else len(nodes)
        batches.append(tuple(nodes[position : position + count]))
        position += count
    return batches


def _count_nodes(size: str, total: int) -> int:
    count, percent = parse_share(size)
    if not count:
        raise invalid("share", size, "a batch needs at least one node")
    return max(1, count * total // 100 if percent else count)
