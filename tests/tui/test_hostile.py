"""Text from nodes and inventories never changes a line's width, and is never treated as escape sequences or markup."""

from __future__ import annotations

import pytest
from textual.pilot import Pilot
from textual.widgets import Input

from gridtui.model import clean
from gridtui.tui.app import Dashboard
from gridtui.tui.kit import text
from gridtui.tui.page import CommandLine, Page

from .checks import Checks
from .fakes.fleet import FakeFleet
from .gallery import DIALOG_SCENES, SCENES, gallery_app, open_scene, settle
from .hostile import TEXTS, forbidden, hostile_fleet, lines, width
from .screens import screen_text, until
from .spy import read_only


@pytest.mark.parametrize("kind", TEXTS)
def test_sanitised_text_has_a_predictable_width(kind: str) -> None:
    for given in (TEXTS[kind], TEXTS[kind] + "abc", "abc" + TEXTS[kind], TEXTS[kind][1:]):
        shown = clean(given)
        assert not forbidden(shown)
        assert text.width(shown) == width(shown)
        for cells in (1, 2, 5, 12, 40):
            assert width(text.fit(given, cells)) == cells
            assert width(text.fit(given, cells, right=True)) == cells
            assert width(text.window(shown, cells, 7)) <= 7


@pytest.mark.parametrize("scene", SCENES)
async def test_every_screen(scene: str) -> None:
    fleet = hostile_fleet()
    app = gallery_app(fleet)
    check = Checks(scene)
    async with app.run_test(size=(160, 50)) as pilot:
        await open_scene(app, pilot, scene)
        with check("columns stay aligned"):
            await columns_stay_aligned(app, pilot, scene)
        await pilot.resize_terminal(120, 40)
        with check("back and forward"):
            if scene in DIALOG_SCENES:
                await over_a_question(app, pilot)
            else:
                await back_and_forward(app, pilot, fleet)
    check.report()


async def columns_stay_aligned(app: Dashboard, pilot: Pilot[int], scene: str) -> None:
    for size in ((160, 50), (80, 24), (40, 10)):
        await pilot.resize_terminal(*size)
        await settle(app, pilot)
        given = [" " * size[0], *screen_text(app).splitlines()]
        assert not lines(given), (size, lines(given))
        if size[0] == 160 and scene in ("fleet", "events", "exec-diff"):
            assert "[red]x[/]" in "\n".join(given)


async def back_and_forward(app: Dashboard, pilot: Pilot[int], fleet: FakeFleet) -> None:
    """Go back to the fleet and forward again, in read-only mode."""
    if isinstance(app.focused, Input):
        await pilot.press("escape")
        await until(pilot, lambda: not isinstance(app.focused, Input))
    read_only(fleet)
    way = [app.navigator.breadcrumbs()]
    while len(way[-1]) > 1:
        await pilot.press("alt+left")
        await pilot.pause()
        way.append(app.navigator.breadcrumbs())
        assert way[-1] != way[-2]
    await pilot.press("alt+left")  # there is no further back
    assert app.navigator.breadcrumbs() == way.pop() and app.screen is app.fleet_screen
    while way:
        await pilot.press("alt+right")
        await pilot.pause()
        assert app.navigator.breadcrumbs() == way.pop()
    assert app.navigator.forward.ahead == []


async def over_a_question(app: Dashboard, pilot: Pilot[int]) -> None:
    """A dialog has no command line and ignores the history keys."""
    screen = app.screen
    assert not isinstance(screen, Page)
    await pilot.press("colon", "alt+left", "alt+right")
    assert app.screen is screen
    assert not app.screen.query(CommandLine)
