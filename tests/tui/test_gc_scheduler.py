"""Full collections avoid typing, but all garbage is collected eventually."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Iterator

import pytest

from gridtui.tui.kit.gc_scheduler import (
    CHECK_INTERVAL,
    COLLECT_INTERVAL,
    DEEP_INTERVAL,
    DEEP_MIN_IDLE,
    MAX_DELAY,
    MIN_IDLE,
    GcScheduler,
)

from .screens import make_dashboard, wait_for_start

pytestmark = pytest.mark.slow


class Loop:
    """A reference cycle."""

    def __init__(self) -> None:
        self.me = self


class Clock:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def scheduler(clock: Clock) -> Iterator[GcScheduler]:
    before = gc.get_threshold()
    made = GcScheduler(clock)
    made.start()
    yield made
    made.stop()
    assert gc.get_threshold() == before
    assert not gc.get_freeze_count()


def dropped() -> weakref.ref[Loop]:
    """A value that only a full collection finds, once it is old."""
    loop = Loop()
    gc.collect(1)
    return weakref.ref(loop)


def test_the_first_collection_waits_until_idle(scheduler: GcScheduler, clock: Clock) -> None:
    scheduler.note_key()
    lost = dropped()
    scheduler.collect_if_due()
    assert lost() is not None
    clock.now += MIN_IDLE
    scheduler.collect_if_due()
    assert lost() is None
    assert gc.get_freeze_count()


def test_automatic_full_collections_are_disabled(scheduler: GcScheduler) -> None:
    found = gc.get_stats()[2]["collections"]
    kept: list[list[list[int]]] = [[[]] for _ in range(200_000)]  # enough for several
    assert gc.get_stats()[2]["collections"] == found
    assert kept


def test_typing_delays_collection_up_to_a_limit(scheduler: GcScheduler, clock: Clock) -> None:
    clock.now += MIN_IDLE
    scheduler.collect_if_due()
    lost = dropped()
    for _ in range(int(MAX_DELAY / CHECK_INTERVAL) - 1):
        clock.now += CHECK_INTERVAL
        scheduler.note_key()
        scheduler.collect_if_due()
        assert lost() is not None
    clock.now += CHECK_INTERVAL
    scheduler.note_key()
    scheduler.collect_if_due()
    assert lost() is None


def test_frozen_objects_are_collected_after_a_long_idle_time(scheduler: GcScheduler, clock: Clock) -> None:
    kept = Loop()
    lost = weakref.ref(kept)
    scheduler.collect_if_due()
    del kept
    clock.now += COLLECT_INTERVAL
    scheduler.collect_if_due()
    assert lost() is not None
    clock.now += DEEP_INTERVAL
    scheduler.note_key()
    clock.now += DEEP_MIN_IDLE - 1
    scheduler.collect_if_due()
    assert lost() is not None
    clock.now += 1
    scheduler.collect_if_due()
    assert lost() is None
    assert gc.get_freeze_count()


def test_collection_is_disabled_before_the_first_paint(clock: Clock) -> None:
    scheduler = GcScheduler(clock)
    scheduler.disable()
    assert not gc.isenabled()
    scheduler.start()
    assert gc.isenabled()
    scheduler.stop()
    scheduler.disable()
    scheduler.stop()
    assert gc.isenabled()


async def test_the_dashboard_gives_the_collector_back() -> None:
    before = gc.get_threshold()
    app = make_dashboard()
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        assert gc.get_threshold()[2] > before[2]
        app.gc.collect_if_due()
        assert gc.get_freeze_count()
    assert gc.get_threshold() == before
    assert not gc.get_freeze_count()
