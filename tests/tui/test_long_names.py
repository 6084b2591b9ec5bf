"""Two nodes whose long names differ only at the end can be told apart on every screen."""

import pytest

from gridtui.model import Layer, Node
from gridtui.tui import gpus

from .fakes.fleet import FakeFleet
from .screens import make_dashboard, screen_text, until, wait_for_start

NAMES = [f"gpu-render-farm-of-the-department-of-applied-physics-{end}" for end in ("x17", "x18")]


@pytest.mark.parametrize(
    ("keys", "is_down"),
    [("1", False), ("2", False), ("3", False), ("=", False), ("a", True), ("e", True)],
    ids=["table", "map", "board", "compare", "alerts", "events"],
)
async def test_the_ends_of_long_names_are_shown(keys, is_down):
    fleet = FakeFleet(0, extra=[Node(name, "192.0.2.1") for name in NAMES])
    fleet.advance(5)
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        if is_down:
            for name in NAMES:
                fleet.fail(name, Layer.TCP, "connection refused")
        await pilot.press(*keys)

        def list_shortened_words():
            return [word.rstrip("]") for word in screen_text(app).split() if "…" in word]

        await until(pilot, lambda: {"x17", "x18"} <= {word[-3:] for word in list_shortened_words()})


def test_the_table_of_gpus_keeps_the_end_of_a_name():
    node_column, *_ = gpus.COLUMNS
    assert node_column.fit(NAMES[0], 12) == "gpu-r…cs-x17"
