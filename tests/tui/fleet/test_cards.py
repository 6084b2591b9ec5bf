"""The cards of a small fleet."""

import asyncio
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.model import Layer, State
from gridtui.monitor.probes.gpus import Gpu, GpuProcess
from gridtui.playbooks.uses import parse_uses
from gridtui.tui.fleet.card_text import CardData, format_card
from gridtui.tui.fleet.cards import MAX_AGE, MIN_WIDTH, NodeCards, plan_grid
from gridtui.tui.fleet.graphs import FleetGraphs
from gridtui.tui.fleet.usage import Usage
from gridtui.tui.kit.text import total_width
from gridtui.tui.node.screen import NodeScreen

from ..fakes.fleet import GIB, FakeFleet
from ..screens import make_dashboard, screen_text, table, until, wait_for_start

BUSY = Gpu("L40S", share=92.0, memory=45 * GIB, memory_used=38 * GIB, processes=(GpuProcess(7, user="ann"),))
FREE = Gpu("L40S", share=0.0, memory=45 * GIB, memory_used=0, index=1)
BROKEN = Gpu("L40S", index=2, state=State.CRITICAL, problem="does not respond")


def create_fleet(count):
    fleet = FakeFleet(count)
    fleet.advance(4)
    return fleet


def create_card(gpus=(), users=("ann", "bo")):
    fleet = create_fleet(1)
    status = fleet.status("db01")
    sample = replace(status.sample, parts={**status.sample.parts, "gpus": tuple(gpus)})
    return CardData(replace(status, sample=sample), Usage(users), fleet.processes)


def render(card, width, height):
    return [" ".join("".join(text for text, _ in line).split()) for line in format_card(card, width, height)]


def test_a_card_has_users_disk_gpus_and_processes():
    title, disk, busy, free, first, second, gap = render(create_card([BUSY, FREE]), 40, 7)
    assert title.startswith("● db01 ─") and title.endswith("used by ann, bo")
    assert disk.startswith("disk ") and "% / " in disk
    assert busy.startswith("GPU 0") and busy.endswith("92% 38.0G ann")
    assert free.startswith("GPU 1") and free.endswith("free")
    assert first == "top 187% 3.0G postgres postgres"
    assert "kworker" in second and not gap


def test_gpus_share_a_line_if_the_card_is_low():
    assert render(create_card([BUSY, FREE, BROKEN]), 40, 4)[2] == "GPUs 1 of 3 free, 1 broken ann"


@given(st.integers(MIN_WIDTH, 200), st.integers(4, 12), st.integers(0, 16), st.lists(st.text(max_size=30), max_size=3))
def test_a_card_fills_its_place_exactly(width, height, gpu_count, users):
    lines = format_card(create_card([BUSY] * gpu_count, users), width, height)
    assert [total_width(line) for line in lines] == [width] * height
    assert any(text.startswith("top") for line in lines for text, _ in line)


@given(st.integers(0, 12), st.integers(0, 16), st.integers(0, 250), st.integers(-5, 80))
def test_the_cards_stay_in_their_room(count, gpu_count, width, lines):
    grid = plan_grid(count, gpu_count, width, lines, range(8, 16))
    assert grid.height <= max(0, lines)
    if grid.height:
        assert grid.columns * MIN_WIDTH <= width
        assert (grid.rows - 1) * grid.columns < count


@pytest.mark.parametrize(
    ("count", "size", "card_count", "has_plots"),
    [
        (1, (80, 24), 1, True),
        (3, (80, 24), 3, False),
        (3, (120, 35), 3, True),
        (10, (120, 35), 10, False),
        (10, (80, 24), 2, False),
        (10, (200, 50), 10, True),
        (13, (120, 35), 0, True),
    ],
)
async def test_cards_take_the_room_of_a_small_fleet(count, size, card_count, has_plots):
    app = make_dashboard(create_fleet(count))
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: screen_text(app).count("187%  3.0G postgres") == card_count)
        await until(pilot, lambda: app.screen.query_one(FleetGraphs).display == has_plots)
        assert table(app).size.height >= count
        if card_count:
            await pilot.press("end")
            await until(pilot, lambda: f"▌● {table(app).node} ─" in screen_text(app))


async def test_a_card_shows_no_values_that_are_not_current():
    app = make_dashboard(fleet := create_fleet(2))
    async with app.run_test(size=(120, 35)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: screen_text(app).count("187%") == 2)
        fleet.fail("db01", Layer.TCP, "connection refused")
        await until(pilot, lambda: screen_text(app).count("187%") == 1 and screen_text(app).count(" disk  ") == 1)
        fleet.now += MAX_AGE + 1
        fleet.advance(1)
        await until(pilot, lambda: "187%" not in screen_text(app))


async def test_a_click_selects_a_card_and_the_next_opens_it():
    app = make_dashboard(create_fleet(3))
    async with app.run_test(size=(120, 35)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: app.screen.query_one(NodeCards).size.height)
        last = table(app).names[-1]
        await pilot.click(NodeCards, (100, 1))
        await until(pilot, lambda: table(app).node == last)
        await pilot.click(NodeCards, (101, 1))
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.node == last)


async def test_with_a_background_monitor_the_cards_log_in_nowhere():
    app = make_dashboard(fleet := create_fleet(3))
    fleet.attached = True
    fleet.top = fleet.list_uses = None  # a call would end the dashboard
    async with app.run_test(size=(120, 35)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: screen_text(app).count("open the node to see") == 3)
    assert app.failure is None


async def test_a_node_is_no_longer_free_once_its_card_shows_a_new_user(monkeypatch):
    monkeypatch.setattr("gridtui.tui.fleet.cards.INTERVAL", 0.0)
    app = make_dashboard(fleet := create_fleet(1))
    async with app.run_test(size=(120, 35)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: "187%" in screen_text(app) and not app.context.usage.list_awaited())
        fleet.list_uses = lambda name: asyncio.sleep(0, parse_uses("process eve runs postgres\nend"))
        fleet.processes[0] = replace(fleet.processes[0], user="eve")
        await until(pilot, lambda: "used by ada, eve" in screen_text(app))
