"""Completion and execution of commands with arguments, on several screens."""

from __future__ import annotations

from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.model import MuteKind
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.inputs import Candidates
from gridtui.tui.page import CommandLine
from gridtui.tui.runs.catalog_screen import PlaybookLines, PlaybooksScreen
from gridtui.tui.runs.push_screen import PushScreen

from .gallery import gallery_app, gallery_fleet, open_scene
from .screens import notifications, screen_text, until

KEYS = {" ": "space", "_": "underscore", "/": "slash", "'": "apostrophe", "-": "minus", ".": "full_stop"}


async def type_in(pilot: Pilot[int], words: str) -> None:
    """Type a command without Enter."""
    await pilot.press("colon", *(KEYS.get(char, char) for char in words))


def offered(app: Dashboard) -> list[str]:
    return [one.word for one in app.screen.query_one(Candidates).completions]


def line_text(app: Dashboard) -> str:
    return app.screen.query_one(CommandLine).line.value


@pytest.mark.parametrize("scene", ["fleet", "node", "jobs", "exec-diff"])
async def test_argument_completions(scene: str) -> None:
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    names = list(fleet.nodes)
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        ill = [name for name in names if fleet.status(name).verdict.alert]
        await fleet.mute(ill[:1], MuteKind.ACKNOWLEDGED, comment="new fans")
        app.fleet_screen.views.command_save("night")
        for words, wanted in {
            "silence ": ["15m", "1h", "8h", "1d"],
            "maintain 1": ["15m", "1h", "1d"],
            "silence 1h n": ["new fans"],
            "acknowledge ": ["new fans"],
            "history ": ["15m", "1h", "8h", "1d", "7d"],
            "view ": ["night"],
            "compare @we": ["@web"],
            "playbooks ": list(fleet.playbooks().playbooks),
        }.items():
            await type_in(pilot, words)
            await until(pilot, lambda words=words: line_text(app) == words)  # type: ignore[misc]
            assert offered(app) == wanted, words
            await pilot.press("escape")


async def test_commands_that_were_run_are_offered_again() -> None:
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, "exec-diff")
        await pilot.press("escape")
        await type_in(pilot, "exec ca")
        await until(pilot, lambda: offered(app) == ["cat /etc/thing"])


@pytest.mark.parametrize("scene", ["fleet", "node", "jobs", "exec-diff", "alerts", "playbooks"])
async def test_a_playbook_is_chosen_by_its_name(scene: str) -> None:
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        await type_in(pilot, "playbooks motd")
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, PlaybooksScreen) and app.screen.is_mounted)
        screen = app.screen
        assert isinstance(screen, PlaybooksScreen)
        await until(pilot, lambda: [one.name for one in screen.selected_playbooks()] == ["motd"])
        assert screen.names and screen.query_one(PlaybookLines).has_focus
        if scene == "node":
            assert len(screen.names) == 1


async def test_unknown_playbook() -> None:
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, "fleet")
        await type_in(pilot, "playbooks mtod")
        await pilot.press("enter")
        await until(pilot, lambda: "did you mean `motd`?" in screen_text(app))
        assert app.screen is app.fleet_screen


@pytest.mark.parametrize("scene", ["fleet", "node", "jobs", "exec-diff"])
async def test_push_with_arguments(scene: str, tmp_path: Path) -> None:
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    (tmp_path / "x").write_text("x")
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        app.screen.open_command_line(f"push '{tmp_path}/x' /srv/www")
        await pilot.press("enter")
        await until(pilot, lambda: fleet.pushed)
        plan, names, _ = fleet.pushed[0]
        assert (plan.sources, plan.destination) == ((f"{tmp_path}/x",), "/srv/www")
        assert isinstance(app.screen, PushScreen)
        assert len(names) == 1 if scene == "node" else names
        # Once more on its own screen, for the same nodes.
        screen = app.screen
        await until(pilot, lambda: not app.navigator.run_screen("push").running)
        app.screen.open_command_line(f"push '{tmp_path}/x' /srv/elsewhere")
        await pilot.press("enter")
        await until(pilot, lambda: len(fleet.pushed) == 2)
        assert app.screen is screen and fleet.pushed[1][1] == names


@pytest.mark.parametrize(
    ("words", "wrong"),
    [("push x", "push needs a source and a destination"), ("push 'x", "invalid arguments")],
)
async def test_invalid_push_arguments(words: str, wrong: str) -> None:
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, "fleet")
        await type_in(pilot, words)
        await pilot.press("enter")
        await until(pilot, lambda: wrong in screen_text(app))
        assert app.screen is app.fleet_screen and line_text(app) == words
        assert not fleet.pushed and notifications(app) == []
