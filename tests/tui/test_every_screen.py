"""What must hold on every screen.

An image of each screen is kept (SVG, in one of the themes), and its text at two more sizes. Look at the changes before
you accept them:

    .venv/bin/pytest tests/tui/test_every_screen.py --snapshot-update
"""

from __future__ import annotations

import importlib
import pkgutil
import re
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from syrupy.assertion import SnapshotAssertion
from syrupy.extensions.single_file import SingleFileSnapshotExtension, WriteMode
from textual.pilot import Pilot
from textual.screen import Screen
from textual.widgets import Input

from gridtui import tui
from gridtui.tui.actions import REGISTRY
from gridtui.tui.app import Dashboard
from gridtui.tui.help_screen import HelpScreen
from gridtui.tui.kit import themes
from gridtui.tui.page import CommandLine, Page
from gridtui.tui.runs.activity_screen import ActivityScreen

from .checks import Checks
from .fakes.fleet import FakeFleet
from .fakes.inventory import survive_reloads
from .gallery import DIALOG_SCENES, SCENES, SCREEN_CLASSES, gallery_app, gallery_fleet, open_scene, settle
from .hostile import lines
from .screens import notifications, screen_text, until
from .spy import read_only, record_changes

SIZES = ((20, 5), (1, 1), (200, 60), (20, 5), (80, 24), (5, 3), (120, 40))
KEPT = ("200x60", "80x24")
"""Sizes with a text snapshot."""
JUMPS = (3 * 3600.0, -7 * 3600.0, -400 * 86400.0, 400 * 86400.0)
KEYS = sorted({key for action in REGISTRY if action.changes for key in action.key.split(",")})
ASKED = {"alerts-silence", "cancel", "confirm"}
"""Confirmations that a read-only dashboard would never have opened."""
QUICK = {*SCREEN_CLASSES, "map", "board", "replay", "node-journal", "node-containers", "exec-diff", "jobs-narrowed"}
"""Scenes whose image the quick tier compares: one per screen, and the views that look like screens of their own."""
PAGES = ("fleet-wrong-filter", "node-journal", "exec", "jobs", "activity")
"""All pages inherit commands, help and activity.

These differ in what has the focus: a prompt, a subview, panes, a table, the activity itself.
"""


class Svg(SingleFileSnapshotExtension):
    file_extension = "svg"
    _write_mode = WriteMode.TEXT


class Text(Svg):
    file_extension = "txt"


@pytest.fixture
def show(monkeypatch: pytest.MonkeyPatch):
    """Open a scene: `async with show(scene) as (app, pilot, fleet)`."""
    # Otherwise, the cursor depends on how soon a key follows the reordering of a list.
    monkeypatch.setattr("gridtui.tui.kit.lines.REACTION_TIME", 0.0)

    @asynccontextmanager
    async def show(scene: str):
        fleet = gallery_fleet()
        app = gallery_app(fleet, themes.CYCLE[list(SCENES).index(scene) % len(themes.CYCLE)])
        async with app.run_test(size=SIZES[-1]) as pilot:
            await open_scene(app, pilot, scene)
            yield app, pilot, fleet
        assert app.failure is None

    return show


@pytest.mark.parametrize(
    "scene", [pytest.param(scene, marks=[pytest.mark.quick] * (scene in QUICK)) for scene in SCENES]
)
async def test_screen(scene: str, show, snapshot: SnapshotAssertion, tmp_path: Path) -> None:
    async with show(scene) as (app, _, _):
        image = app.export_screenshot(simplify=True)
    actual = tmp_path / f"{scene}.svg"
    actual.write_text(image)
    same = snapshot(extension_class=Svg) == image
    assert same, f"look at {actual}"


@pytest.mark.parametrize("scene", SCENES)
async def test_changes(scene: str, show, snapshot: SnapshotAssertion, tmp_path: Path) -> None:
    """The terminal, the clock and the inventory change under an open screen."""
    check = Checks(scene)
    async with show(scene) as (app, pilot, fleet):
        texts: dict[str, str] = {}
        with check("any size of terminal"):
            await any_size(app, pilot, texts)
        for size in KEPT:
            with check(f"the text matches its snapshot at {size}"):
                assert texts[size] == snapshot(name=size, extension_class=Text)
        with check("a clock that jumps"):
            await clock_jumps(app, pilot, fleet)
        with check("nodes are added and removed"):
            await survive_reloads(app, pilot, tmp_path)
    check.report()


async def any_size(app: Dashboard, pilot: Pilot[int], texts: dict[str, str]) -> None:
    """Resizing and returning must restore the screen. Fills `texts` with the text at each size."""
    before = screen_text(app)
    for width, height in SIZES:
        await pilot.resize_terminal(width, height)
        await settle(app, pilot)
        given = screen_text(app).splitlines()
        assert len(given) == height
        assert not lines([" " * width, *given]), (width, height)
        texts[f"{width}x{height}"] = "".join(f"{line.rstrip()}\n" for line in given)
    assert screen_text(app) == before


async def clock_jumps(app: Dashboard, pilot: Pilot[int], fleet: FakeFleet) -> None:
    """Hours forward and back: nothing breaks, no age is negative, and what comes next is shown as usual."""
    for jump in JUMPS:
        fleet.now += jump
        fleet.advance(2, [name for name in fleet.nodes if name != "silent"])
        fleet.note("resting", f"the clock jumped by {jump:.0f} s")
        await settle(app, pilot)
        # Times on an axis may be below zero.
        assert not re.findall(r"\S*-\d+[smhd]\b(?![┐┘])", screen_text(app)), screen_text(app)
    assert app.failure is None


@pytest.mark.parametrize("scene", PAGES)
async def test_commands_help_and_activity(scene: str, show) -> None:
    async with show(scene) as (app, pilot, fleet):
        await commands_help_and_activity(app, pilot, fleet)


async def commands_help_and_activity(app: Dashboard, pilot: Pilot[int], fleet: FakeFleet) -> None:
    """Each of them returns to the unchanged screen, also in read-only mode."""
    if isinstance(app.focused, Input):
        await pilot.press("escape")
        await until(pilot, lambda: not isinstance(app.focused, Input))
    screen = app.screen
    assert isinstance(screen, Page)
    focused = app.focused
    within = screen.subview
    for theme in ("nord", "gruvbox"):
        # Esc leaves the line, and nothing else.
        await pilot.press("colon", "q")
        await until(pilot, lambda: typing(app) and app.screen.query_one(CommandLine).line.value == "q")
        await pilot.press("escape")
        await until(pilot, lambda: not typing(app))
        assert (app.screen, app.focused, screen.subview) == (screen, focused, within)

        # A command that is typed is done here.
        await typed(app, pilot, f"theme {theme}")
        await until(pilot, lambda: app.theme == theme)  # noqa: B023 - waited for at once
        assert (app.screen, app.focused, screen.subview) == (screen, focused, within)

        await pilot.press("question_mark")
        await until(pilot, lambda: isinstance(app.screen, HelpScreen) and app.screen.is_mounted)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is screen)
        assert (app.focused, screen.subview) == (focused, within)

        # The activity is there, and behind it this screen; from a command that is typed too.
        for way in (pilot.press("A"), typed(app, pilot, "activity")):
            await way
            await until(pilot, lambda: isinstance(app.screen, ActivityScreen) and app.screen.is_mounted)
            if not isinstance(screen, ActivityScreen):
                await pilot.press("escape")
                await until(pilot, lambda: app.screen is screen)
        assert screen.subview == within
        assert notifications(app) == []
        read_only(fleet)


def typing(app: Dashboard) -> bool:
    """Whether a command is typed."""
    line = app.screen.query_one(CommandLine)
    return bool(line.display) and app.focused is line.line


async def typed(app: Dashboard, pilot: Pilot[int], words: str) -> None:
    """Give a command; its letters are not pressed one by one, which takes long."""
    await pilot.press("colon")
    await until(pilot, lambda: typing(app))
    app.screen.query_one(CommandLine).line.value = words
    await pilot.press("enter")


@pytest.mark.invariant
@pytest.mark.parametrize("scene", [scene for scene in SCENES if scene not in ASKED])
async def test_no_key_changes_anything_in_read_only_mode(scene: str, show) -> None:
    async with show(scene) as (app, pilot, fleet):
        if scene not in (*DIALOG_SCENES, "fleet-wrong-filter", "command") and isinstance(app.focused, Input):
            await pilot.press("escape")  # or the keys would be typed
        read_only(fleet)
        called = record_changes(fleet)
        screen = app.screen
        for key in KEYS:
            await pilot.press(key)
            await pilot.press("y")  # nor does an answer to a question
            while app.screen is not screen and screen in app.screen_stack and len(app.screen_stack) > 1:
                await app.pop_screen()
        await pilot.pause()
    assert called == []


def test_every_screen_has_a_scene() -> None:
    """Base classes need no scene."""
    found: set[type[Screen[Any]]] = set()
    for module in pkgutil.walk_packages(tui.__path__, "gridtui.tui."):
        classes = vars(importlib.import_module(module.name)).values()
        found |= {
            one
            for one in classes
            if isinstance(one, type) and issubclass(one, Screen) and one.__module__ == module.name
        }
    parts = {base for one in found for base in one.__mro__[1:]}
    assert found - parts == set(SCREEN_CLASSES.values())
    assert set(SCREEN_CLASSES) <= set(SCENES)
