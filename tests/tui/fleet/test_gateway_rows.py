"""Nodes behind a failed gateway share one row."""

from __future__ import annotations

import random
import re
from dataclasses import replace

import pytest

from gridtui.model import Layer, Node
from gridtui.monitor.health import CONTROLLER, assign_blame
from gridtui.tui.fleet.columns import SORTS
from gridtui.tui.fleet.order import arrange_nodes, bundle_dependents, find_parents, listed_nodes
from gridtui.tui.kit.slices import run_now

from ..fakes.fleet import FakeFleet
from ..screens import make_dashboard, screen_text, table, until, wait_for_start
from .test_fold import outline

BEHIND = ["pi1", "pi2", "pi3"]


def outage(parents: dict[str, str | None]) -> FakeFleet:
    """All of these nodes are down, and db01 is up."""
    fleet = FakeFleet(1, [Node(name, name, parent=parent, groups=(name[:2],)) for name, parent in parents.items()])
    fleet.advance(2)
    for name in parents:
        fleet.fail(name, Layer.TCP, "no answer")
    fleet.now += 180
    return fleet


async def test_keys_marks_filter_and_groups() -> None:
    fleet = outage({**dict.fromkeys(BEHIND, "gw"), "gw": None})
    app = make_dashboard(fleet)
    page = app.fleet_screen
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        assert outline(app) == ["gw", "3 nodes", "db01"]
        assert re.search(r"▸ 3 nodes +↳ cut off +3m +behind gw", screen_text(app))
        assert page.targets == ["gw"] and page.applies("fold")
        await pilot.press("down", "R")
        assert page.targets == BEHIND and fleet.retried == ["gw"] and not page.applies("posture")
        await pilot.press("enter")
        assert outline(app) == ["gw", "3 nodes", *BEHIND, "db01"]
        await until(pilot, lambda: re.search(r"\n    pi2 +↳ cut off", screen_text(app)))
        await pilot.press("down", "z", "space")
        assert outline(app) == ["gw", "3 nodes", "db01"] and app.context.marks.names == BEHIND
        assert table(app).node == "db01" and not page.applies("fold")
        await pilot.press("U", "space", "up", "M")
        assert app.context.marks.names == [*BEHIND, "db01"]
        for words, lines in (("@pi", ["3 nodes"]), ("pi", BEHIND), ("cut off", BEHIND), ("@pi", ["3 nodes", *BEHIND])):
            page.filter.command_filter(words)
            assert outline(app) == lines and page.nodes.shown == BEHIND
        assert len(page.selected_nodes) == 1, "the row unfolds rather than widen the selection"
        await pilot.press("z", "escape", "2")
        assert outline(app) == list(fleet.nodes), "the map keeps its tiles"
        await pilot.press("3", "Z")
        await until(pilot, lambda: re.search(r"▾ 3 nodes +↳ cut off +behind gw", screen_text(app)))
        await pilot.press("1", "u")
        assert outline(app)[-4:] == ["gw", "gw", "pi", "3 nodes"]
        fleet.heal("gw")
        fleet.advance()
        await until(pilot, lambda: outline(app)[-3:] == BEHIND)


@pytest.mark.parametrize("seed", range(30))
def test_every_node_is_listed_once_under_the_top_of_its_chain(seed: int) -> None:
    chance = random.Random(seed)
    parents = {f"n{at}": f"n{chance.randrange(at)}" if at > 2 else None for at in range(20)}
    fleet = outage(parents)
    verdicts = assign_blame({name: fleet.verdict(name) for name in fleet.nodes}, parents)
    status = {name: replace(fleet.status(name), verdict=verdict) for name, verdict in verdicts.items()}.__getitem__
    names = chance.sample(list(fleet.nodes), 16)
    lines = run_now(arrange_nodes(names, status, chance.choice(SORTS), seed % 2 == 0, chance.choice(("", "state"))))
    folded = run_now(bundle_dependents(lines, status, set()))
    rows = [line for line in folded if not isinstance(line, str) and line.gateway]
    assert rows and all(parents[row.gateway] is None and len(row.members) > 1 for row in rows)
    opened = run_now(bundle_dependents(lines, status, {row.key for row in rows}))
    assert sorted(listed_nodes(folded)) == sorted(listed_nodes(opened)) == sorted(names)
    inside = [line for line, parent in zip(opened, find_parents(opened), strict=True) if parent and parent.gateway]
    assert inside == [name for row in rows for name in row.members]


def test_a_failure_of_this_machine_does_not_empty_the_table() -> None:
    down = outage({"a": None}).status("a")
    blamed = replace(down, verdict=replace(down.verdict, blamed=CONTROLLER))
    assert run_now(bundle_dependents(BEHIND, lambda name: blamed, set())) == BEHIND
