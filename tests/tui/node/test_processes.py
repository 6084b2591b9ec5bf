"""Command lines, the process tree, and the search across nodes."""

from __future__ import annotations

import asyncio
import random

import pytest

from gridtui._base.store import files
from gridtui.model import Layer
from gridtui.monitor.probes import Process
from gridtui.tui.node import process_search
from gridtui.tui.node.processes import MAX_INDENT, build_tree

from ..fakes.fleet import FakeFleet
from ..fakes.services import wait_for_replies
from ..screens import WIDE, make_dashboard, screen_text, until, wait_for_start
from ..services.test_screens import press


def process(pid: int, parent: int = 1, command: str = "") -> Process:
    return Process(pid, "app", "ada", "S", 1 / pid, pid, 1.0, 1, 0, parent, ours=True, command=command)


def create_fleet(*found: Process) -> FakeFleet:
    fleet = FakeFleet(2)
    fleet.advance(1)
    fleet.processes[:] = found
    return fleet


def test_tree_lines() -> None:
    rows = build_tree([process(4, 2), process(2), process(3), process(1, 0), process(9, 8)])
    assert [f"{branch}{one.pid}" for one, branch in rows] == ["1", "├─ 2", "│  └─ 4", "└─ 3", "9"]


def test_the_tree_has_each_process_once_despite_cycles_and_depth() -> None:
    rng = random.Random(1)
    for parents in (range(20_000), *(rng.choices(range(12), k=10) for _ in range(200))):
        rows = build_tree([process(pid, parent) for pid, parent in enumerate(parents, 1)])
        assert sorted(one.pid for one, _ in rows) == list(range(1, len(parents) + 1))
        assert max(len(branch) for _, branch in rows) <= MAX_INDENT + 3


async def test_the_node_page_shows_a_tree_and_long_command_lines() -> None:
    app = make_dashboard(create_fleet(process(1, 0, "init"), process(2, 1, f"java {'x' * 160} Main")))
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "enter p", "java xxx", "v tree")
        await press(pilot, "v down", "└─ java")
        assert "Main" not in screen_text(app)
        await press(pilot, "right " * 7, "x Main")
        await press(pilot, "/ m a i n", "1 of 2 match")


async def test_a_query_that_ends_at_once_does_not_start_itself_again(monkeypatch):
    asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)  # as Textual does in a terminal
    fleet = create_fleet(process(1, 0, "init"))
    for name in fleet.nodes:
        fleet.fail(name, Layer.TCP, "refused")
    asked = []

    async def top(name, count):
        asked.append(name)
        return tuple(fleet.processes)

    monkeypatch.setattr(fleet.queries, "top", top)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "enter", "down: tcp for")
        fleet.heal(app.screen.node)
        await until(pilot, lambda: asked)
        assert asked == [app.screen.node]


async def test_search_and_signal_store_no_command_line() -> None:
    fleet = create_fleet(process(2), process(3, command="app --token s3cret"))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press(*":processes s3cret", "enter")
        page = await wait_for_replies(pilot)
        await press(pilot, "down K", "Send a signal", "2 processes")
        await press(pilot, "enter", "Send TERM?")
        await pilot.press("y")
        await until(pilot, lambda: fleet.signals == [(page.nodes[1], 3, "TERM", False)])
        await press(pilot, "R", "nothing matches `s3cret`")
        await press(pilot, "A", "TERM to 3 app")
    stored = b"".join(path.read_bytes() for path in files.ensure_state_dir().rglob("*") if path.is_file())
    assert b"s3cret" not in stored


async def test_sort_and_search_reach_processes_above_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(process_search, "MAX_ROWS", 4)
    app = make_dashboard(create_fleet(*(process(pid, command=f"run -j{pid}") for pid in range(2, 9))))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await press(pilot, "p", "4 processes", "10 more", "run -j2")
        await press(pilot, ">", "▼MEM", "run -j8")
        await press(pilot, "/ j 5 enter", "2 processes", "run -j5")
