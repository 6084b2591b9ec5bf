"""What only a GPU's history shows: that it is held but idle, or that it is gone.

A *card* is a GPU. Its `key` identifies it from one sample to the next, and its `share` is its load in percent. A
*reading* is the value of a rule for one card.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..model import Reading, State, clean
from .health.messages import REMOVED
from .probes.gpus import IDLE_PERCENT, Gpu, read_faults

MAX_GAP = 930.0
"""Seconds between two samples beyond which nobody knows whether the card worked in between.

This is enough for a check that cron runs every 15 minutes.
"""

IdleCards = dict[str, tuple[float, float, str]]
"""By card: the first and last time that it was seen idle, and the processes that held it."""


def get_gpus(parts: Mapping[str, Any]) -> tuple[Gpu, ...]:
    """Return the GPUs in a sample's parts; none if they were not measured."""
    gpus = parts.get("gpus")
    return gpus if isinstance(gpus, tuple) else ()


def track_idle(before: IdleCards, gpus: tuple[Gpu, ...], now: float) -> IdleCards:
    """Return the cards that a process or job holds without load. `before` is the result for the previous sample.

    A card's idle time goes on only if it has the same holders, and the last sample is at most `MAX_GAP` ago.
    """
    idle = {}
    for gpu in gpus:
        holders = _describe_holders(gpu)
        has_no_load = gpu.share is not None and gpu.share <= IDLE_PERCENT
        if not (holders and has_no_load):
            continue

        idle_since = now
        if gpu.key in before:
            first_seen, last_seen, old_holders = before[gpu.key]
            if old_holders == holders and abs(now - last_seen) <= MAX_GAP:
                idle_since = min(first_seen, now)  # the clock may have been set back
        idle[gpu.key] = (idle_since, now, holders)
    return idle


def _describe_holders(gpu: Gpu) -> str:
    """Return the ids of the processes on a card, or else of the jobs that have reserved it; '' if it is free."""
    process_ids = [str(process.pid) for process in gpu.processes]
    job_ids = [job for job, _user in gpu.claims]
    return " ".join(sorted(process_ids or job_ids))


def restore_idle(data: Any) -> IdleCards:
    """Read `IdleCards` from JSON. Damaged data gives no cards, which costs only the history."""
    try:
        return {key: (float(since), float(last), str(holders)) for key, (since, last, holders) in data.items()}
    except TypeError, ValueError, AttributeError, OverflowError:
        return {}


def compare_cards(known: dict[str, str], gpus: tuple[Gpu, ...]) -> dict[str, Reading]:
    """Return the readings of the rule `gpu.state` by card, including the `known` cards that are gone.

    `known` has the title of each card that was ever seen, by its key. New cards are added to it.
    """
    readings = read_faults(gpus)  # one for each entry, also for a healthy card
    # An entry has a negative index if the driver does not list that card. It then only describes an error.
    listed_cards = [gpu for gpu in gpus if gpu.index >= 0]
    known.update({gpu.key: gpu.title for gpu in listed_cards})

    has_general_error = "" in readings  # the key of an error that concerns no particular card
    has_only_errors = readings and not listed_cards
    if has_general_error or has_only_errors:
        return readings  # nvidia-smi failed as a whole, which says nothing about the other cards

    # Count every known card as removed, unless it has a reading.
    removed = {
        key: Reading(float(State.CRITICAL), f"{clean(title)} {REMOVED}", is_removed=True)
        for key, title in known.items()
    }
    return removed | readings
