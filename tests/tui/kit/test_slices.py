"""Sliced work gives the same result, and keys can supersede it."""

from __future__ import annotations

import math

import pytest

from gridtui.model import Layer
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.order import arrange_nodes
from gridtui.tui.kit import slices as slicing
from gridtui.tui.kit.slices import BATCH_SIZE, SlicedWork, Work, batches, run_now

from ..fakes.fleet import FakeFleet


@pytest.fixture(autouse=True)
def piece_by_piece(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicing, "SLICE_SECONDS", 1e-9)


def adding_up(numbers: list[int]) -> Work[int]:
    total = 0
    for some in batches(numbers):
        total += sum(some)
        yield
    return total


@pytest.mark.parametrize("count", [0, 1, BATCH_SIZE, BATCH_SIZE + 1, 10 * BATCH_SIZE])
def test_slices_come_to_the_same(count: int) -> None:
    numbers = list(range(count))
    slices = SlicedWork(adding_up(numbers))
    turns = 0
    while not slices.run_slice():
        turns += 1
    assert slices.result == run_now(adding_up(numbers)) == sum(numbers)
    assert turns == math.ceil(count / BATCH_SIZE)


async def test_unwanted_work_stops() -> None:
    slices = SlicedWork(adding_up(list(range(BATCH_SIZE))))
    assert not await slices.finish(lambda: False)
    assert await slices.finish()
    assert slices.result == sum(range(BATCH_SIZE))


def test_nodes_are_arranged_in_slices_as_at_once() -> None:
    fleet = FakeFleet(3 * BATCH_SIZE)
    fleet.advance(1)
    fleet.fail(next(iter(fleet.nodes)), Layer.TCP, "refused")
    slices = SlicedWork(arrange_nodes(list(fleet.nodes), fleet.status, group="state"))
    turns = 1
    while not slices.run_slice():
        turns += 1
    assert turns > 9  # sorting, grouping and totals
    assert slices.result == run_now(arrange_nodes(list(fleet.nodes), fleet.status, group="state"))


async def test_a_key_supersedes_a_background_sort(monkeypatch: pytest.MonkeyPatch) -> None:
    fleet = FakeFleet(3 * BATCH_SIZE)
    fleet.advance(1)
    app = Dashboard(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await pilot.pause()
        screen = app.fleet_screen
        monkeypatch.setattr(slicing, "PAUSE_SECONDS", 3600.0)  # the background work never finishes
        screen.nodes.reorder()
        assert screen.nodes.reordering
        screen.nodes.sort_by("name")
        assert screen.nodes._pending_order is None
        assert screen.nodes.lines == sorted(fleet.nodes)
