"""What only a GPU's history shows: that it is held but idle, or that it is gone."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..model import Reading, State, clean
from .health.messages import REMOVED
from .probes.gpus import IDLE_PERCENT, Gpu, read_faults

MAX_GAP = 930.0
"""Seconds between two samples beyond which nobody knows whether the card worked in between. Fits cron every 15 minutes."""

IdleCards = dict[str, tuple[float, float, str]]
"""By card: the first and last time that it was seen idle, and the processes that held it."""


def get_gpus(parts: Mapping[str, Any]) -> tuple[Gpu, ...]:
    gpus = parts.get("gpus")
    return gpus if isinstance(gpus, tuple) else ()


def track_idle(before: IdleCards, gpus: tuple[Gpu, ...], now: float) -> IdleCards:
    """Return the cards that a process or job holds without load."""
    idle = {}
    for gpu in gpus:
        holders = " ".join(sorted([str(process.pid) for process in gpu.processes] or [job for job, _ in gpu.claims]))
        if holders and gpu.share is not None and gpu.share <= IDLE_PERCENT:
            since, last, earlier = before.get(gpu.key, (now, now, holders))
            idle[gpu.key] = min(since, now) if earlier == holders and abs(now - last) <= MAX_GAP else now, now, holders
    return idle


def restore_idle(data: Any) -> IdleCards:
    """Damaged data costs only the history."""
    try:
        return {key: (float(since), float(last), str(holders)) for key, (since, last, holders) in data.items()}
    except (TypeError, ValueError, AttributeError, OverflowError):
        return {}


def compare_cards(known: dict[str, str], gpus: tuple[Gpu, ...]) -> dict[str, Reading]:
    """Return the readings of `gpu.state`, including the `known` cards that are gone. Adds new cards to `known`."""
    readings = read_faults(gpus)
    known |= {gpu.key: gpu.title for gpu in gpus if gpu.index >= 0}
    if "" in readings or (readings and all(gpu.index < 0 for gpu in gpus)):
        return readings  # nvidia-smi failed as a whole, which says nothing about the other cards
    removed = {
        key: Reading(float(State.CRITICAL), f"{clean(title)} {REMOVED}", is_removed=True)
        for key, title in known.items()
    }
    return removed | readings
