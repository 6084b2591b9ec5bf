"""The dashboard stays responsive with missing, invalid and rapidly changing terminal sizes."""

from __future__ import annotations

import os

import pytest
from textual.events import Resize
from textual.geometry import Size

from gridtui.tui.app import Dashboard

from ..fakes.fleet import FakeFleet
from ..pseudo_terminal import LIVE, PseudoTerminal


@pytest.mark.slow
@pytest.mark.timeout(120)
@pytest.mark.parametrize(
    ("columns", "lines", "environment", "words"),
    [
        (0, 0, {}, LIVE),
        (100, 0, {}, LIVE),
        (100, 30, {}, ("sh", "-c", f"exec {' '.join(LIVE)} > {os.devnull}")),
        (100, 30, {"COLUMNS": "0", "LINES": "many"}, LIVE),
        (100, 30, {"COLUMNS": "90"}, LIVE),
    ],
    ids=["without a size", "without lines", "output elsewhere", "invalid sizes", "COLUMNS set"],
)
def test_sizes(columns: int, lines: int, environment: dict[str, str], words: tuple[str, ...]) -> None:
    with PseudoTerminal(*words, columns=columns, lines=lines, environment=environment) as terminal:
        terminal.wait_for("12 nodes", "connection refused")
        terminal.type("q")
        assert terminal.status(20) == 0
        assert terminal.is_restored()


@pytest.mark.timeout(30)
async def test_two_sizes_at_once() -> None:
    """As when a window is dragged: the next size arrives before the previous one is laid out."""
    app = Dashboard(FakeFleet(3))
    async with app.run_test(size=(100, 30)) as pilot:
        await pilot.pause()
        for size in (Size(80, 10), Size(100, 30), Size(80, 10)):
            app.screen.post_message(Resize(size, size))
            app.screen.call_later(lambda: None)
        await pilot.pause()
        assert app.screen.size == (100, 30)
        assert app.screen.has_class("-tall")
