"""The columns CPU and MEM of the services' tables.

A span is a text with its role, which the theme turns into a colour.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ...monitor.probes.services import Service
from ..kit import text
from ..kit.text import Span

_UNMEASURED: Span = ("?", "unknown")
_EMPTY: Span = ("", "dim")


def has_processes(service: Service) -> bool:
    """Whether it is a container that should have a use of CPU and memory."""
    return bool(service.engine) and service.state in ("active", "unhealthy", "paused")


def find_highest(values: Iterable[float | None]) -> float | None:
    """Return the highest of the known values, or None."""
    return max((value for value in values if value is not None), default=None)


def format_cpu(services: Sequence[Service]) -> Span:
    """Return the highest use of the CPU among these, the brighter the higher it is."""
    cpu = find_highest(service.cpu for service in services)
    if cpu is None:
        return _format_missing(services)
    if cpu < 0.5:
        return text.percent(cpu), "faint"
    return text.percent(cpu), "text" if cpu < 90 else "strong"


def format_memory(services: Sequence[Service]) -> Span:
    """Return the highest use of memory among these."""
    memory = find_highest(service.memory for service in services)
    if memory is None:
        return _format_missing(services)
    return text.amount(memory), "text"


def _format_missing(services: Sequence[Service]) -> Span:
    return _UNMEASURED if any(map(has_processes, services)) else _EMPTY


def rank_highest_first(values: Iterable[float | None]) -> float:
    """Return a sort key for a row with these values. Rows without a value come after those with zero."""
    highest = find_highest(values)
    return 1.0 if highest is None else -highest
