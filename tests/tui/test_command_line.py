"""The command line, filter box, breadcrumbs and help."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from textual import events
from textual.pilot import Pilot
from textual.widgets import Input

from gridtui.errors import CommandError, UsageError
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.actions import REGISTRY
from gridtui.tui.alerts.events_screen import EventsScreen
from gridtui.tui.app import Dashboard
from gridtui.tui.commands import COMMANDS
from gridtui.tui.fleet.screen import FleetScreen
from gridtui.tui.help_screen import HelpScreen
from gridtui.tui.jobs.job_screen import JobScreen
from gridtui.tui.jobs.screen import JobsScreen
from gridtui.tui.kit.breadcrumbs import Breadcrumbs
from gridtui.tui.kit.inputs import Candidates, CompletingInput
from gridtui.tui.kit.lines import Lines
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.page import CommandLine, Page
from gridtui.tui.posture.screen import PostureScreen

from .fakes.fleet import FakeFleet, mixed_fleet
from .fakes.jobs import fill_queue
from .screens import WIDE, make_dashboard, notifications, screen_text, table, until, wait_for_start
from .test_actions import OWNERS, implementers


def line(app: Dashboard) -> CompletingInput:
    return app.screen.query_one(CommandLine).line


def shown(app: Dashboard) -> bool:
    """Whether the command line is open."""
    return bool(app.screen.query_one(CommandLine).display)


def offered(app: Dashboard) -> list[str]:
    return [offer.word for offer in app.screen.query_one(Candidates).completions]


def crumbs(app: Dashboard) -> str:
    """The first line without the status at its right end."""
    return screen_text(app).splitlines()[0].strip().split("  ")[0]


def jobs_board() -> Dashboard:
    fleet = mixed_fleet(20, ticks=4)
    fill_queue(fleet.jobs, fleet.now)
    return make_dashboard(fleet)


async def command(pilot: Pilot[int], words: str) -> None:
    """Type a command, and wait for what it does."""
    await pilot.press("colon", *(" " if key == " " else key for key in _keys(words)), "enter")
    await pilot.pause()


def _keys(words: str) -> list[str]:
    named = {
        " ": "space",
        "_": "underscore",
        "-": "minus",
        "@": "at",
        "[": "left_square_bracket",
        "]": "right_square_bracket",
    }
    return [named.get(char, char) for char in words]


# ---- the line ----


async def test_it_opens_at_the_bottom_and_closes() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon")
        await until(pilot, lambda: screen_text(app).splitlines()[-1].startswith(" :"))
        assert line(app).has_focus
        assert "Open the selected node" in screen_text(app)
        await pilot.press("escape")
        await until(pilot, lambda: not shown(app))
        assert table(app).has_focus
        assert not app.screen.query_one(Candidates).display
        await pilot.press("colon", "enter")  # an empty line does nothing
        await until(pilot, lambda: not shown(app))
        assert isinstance(app.screen, FleetScreen) and app.focused is table(app)


@pytest.mark.parametrize("name", ["node", "events", "jobs", "job", "posture"])
async def test_it_opens_on_every_screen(name: str) -> None:
    app = jobs_board()
    node = next(iter(app.context.fleet.nodes))
    words = {"node": f"node {node}", "posture": f"posture {node}", "job": "job 2.181"}.get(name, name)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await command(pilot, words)
        await until(pilot, lambda: app.screen is not app.fleet_screen and app.screen.is_mounted)
        opened = app.screen
        await pilot.press("colon", "q")
        await until(pilot, lambda: app.focused is line(app) and line(app).value == "q")
        await pilot.press("escape")
        await until(pilot, lambda: not shown(app))
        assert app.screen is opened


@pytest.mark.parametrize("words", ["exec true", "maintenance 1h"])
async def test_a_command_does_not_move_to_another_node_while_it_is_typed(words) -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        (first,) = app.screen.targets
        await pilot.press("colon", *_keys(words))
        table(app).action_down()  # as when its node leaves the filter
        await until(pilot, lambda: app.screen.targets != [first])
        await pilot.press("enter")
        await until(pilot, lambda: f"this would now apply to {app.screen.targets[0]}, not {first}" in screen_text(app))
        assert app.screen is app.fleet_screen and shown(app)
        await pilot.press("enter")
        await until(pilot, lambda: not app.fleet_screen.query_one(CommandLine).display)


async def test_a_burst_of_keys_is_handled_in_order() -> None:
    """A slow link delivers the command and the keys for the next screen at once."""
    app = make_dashboard()
    node = list(app.context.fleet.nodes)[-1]
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        keys = ["colon", *_keys(f"node {node}"), "enter", "e", "colon", *_keys("theme nord"), "enter", "escape"]
        for key in keys:
            app.post_message(events.Key(key, {"space": " ", "colon": ":"}.get(key, key if len(key) == 1 else None)))
        await until(pilot, lambda: app.theme == "nord")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        assert app.navigator.breadcrumbs()[-1] == node  # its page, the events over it, and back by Esc
        assert app.failure is None


async def test_a_colon_in_a_box_is_a_character() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", "colon")
        await until(pilot, lambda: app.screen.query_one("#filter", Input).value == ":")
        assert not shown(app)


async def test_dialogs_have_no_command_line() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("question_mark")
        await until(pilot, lambda: isinstance(app.screen, HelpScreen))
        await pilot.press("colon", "alt+left", "alt+right")
        assert isinstance(app.screen, HelpScreen)


async def test_tab_and_arrows_choose() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon", *_keys("theme gr"))
        await until(pilot, lambda: "gridtui-dark" in "".join(offered(app)) or "gruvbox" in offered(app))
        found = offered(app)
        assert line(app)._suggestion == f"theme {found[0]}"
        await pilot.press("tab")
        assert line(app).value == f"theme {found[0]}"
        await pilot.press("shift+tab")
        assert line(app).value == "theme gr"  # what was typed is one of them
        await pilot.press("shift+tab")
        assert line(app).value == f"theme {found[-1]}"
        await pilot.press("tab", "down")
        assert line(app).value == f"theme {found[0]}"
        await pilot.press("up")
        assert line(app).value == "theme gr"
        await pilot.press("right")  # accept the inline suggestion
        assert line(app).value == f"theme {found[0]}"
        await pilot.press("enter")
        await until(pilot, lambda: app.theme == found[0])


async def test_a_single_completion_is_accepted() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon", *_keys("filter @w"), "tab")
        assert line(app).value == "filter @web" and not offered(app)
        await pilot.press("space")
        await until(pilot, lambda: offered(app) == [",", "&", "!", "^"])
        await pilot.press("ctrl+u", *_keys("node gpu02"), "tab")
        assert line(app).value == "node gpu02" and not offered(app)


@pytest.mark.quick
async def test_completions_can_be_clicked_and_scrolled() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon", *"node", "space")
        await until(pilot, lambda: "gpu02" in offered(app) and app.screen.query_one(Candidates).size.height > 3)
        candidates = app.screen.query_one(Candidates)
        first = candidates.render_line(0).text
        candidates.post_message(events.MouseScrollDown(candidates, 1, 1, 0, 0, 0, False, False, False))
        await until(pilot, lambda: candidates.render_line(0).text != first)
        wanted = candidates.render_line(1).text.split()[0]
        await pilot.click(Candidates, offset=(4, 1))
        await until(pilot, lambda: line(app).value == f"node {wanted}")
        assert app.focused is line(app)


async def test_errors_are_shown_above_the_line() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await command(pilot, "nodee x")
        await until(pilot, lambda: "at 1: unknown command `nodee`" in screen_text(app))
        assert "did you mean `node`?" in screen_text(app)
        assert app.focused is line(app) and line(app).value == "nodee x"
        await pilot.press("backspace")
        await until(pilot, lambda: "unknown command" not in screen_text(app))
        await pilot.press("ctrl+u", *_keys("node web99"), "enter")
        await until(pilot, lambda: "at 6: unknown node `web99`" in screen_text(app))
        await pilot.press("ctrl+u", *_keys("filter @web "), "ampersand", *"lod>1", "enter")
        await until(pilot, lambda: "at " in screen_text(app).splitlines()[-2])
        assert isinstance(app.screen, FleetScreen) and shown(app)


async def test_a_failed_command_reopens_the_line_on_the_current_screen() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("e")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen) and app.screen.is_mounted)
        await command(pilot, "filter @nowhere")
        await until(pilot, lambda: "unknown group `nowhere`" in screen_text(app))
        assert shown(app) and line(app).value == "filter @nowhere"
        assert app.focused is line(app)


async def test_a_click_elsewhere_leaves_it() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon", "n")
        await pilot.click("#table", offset=(5, 3))
        await until(pilot, lambda: not shown(app) and not app.screen.query_one(Candidates).display)


@pytest.mark.parametrize("size", [(20, 5), (40, 10), (80, 24)])
async def test_it_fits_small_terminals(size: tuple[int, int]) -> None:
    app = make_dashboard()
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("colon", *"no")
        await until(pilot, lambda: screen_text(app).splitlines()[-1].startswith(" :no"))
        assert len(screen_text(app).splitlines()) == size[1]
        await pilot.resize_terminal(100, 30)
        await until(pilot, lambda: screen_text(app).splitlines()[-1].startswith(" :no"))


# ---- every command ----


def test_every_command_has_a_handler() -> None:
    owners = [owner for scope in OWNERS for owner in implementers(scope)]
    for name, found in COMMANDS.items():
        if found.args:
            assert any(hasattr(owner, f"command_{name}") for owner in owners), name
        if not found.min_args:
            assert any(hasattr(owner, f"action_{name}") for owner in owners), name


def test_every_method_for_a_command_is_in_the_registry() -> None:
    for owner in {owner for scope in OWNERS for owner in implementers(scope)}:
        for method in dir(owner):
            if method.startswith("command_"):
                assert COMMANDS[method.removeprefix("command_")].args, method


@pytest.mark.quick
@pytest.mark.timeout(240)  # some eighty commands, each with its screen
async def test_every_command_without_arguments_runs_or_raises_an_error() -> None:
    app = jobs_board()
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        for name, found in COMMANDS.items():
            if name in ("quit", "shell"):
                continue  # both leave the dashboard
            if name in app.commands.available(app.fleet_screen) and not found.min_args:
                app.commands.run(app.commands.parse(name))
                await pilot.pause()
                await until(pilot, lambda: app.screen.is_mounted)
            else:
                with pytest.raises(CommandError, match=r"needs an argument|is not available on this screen"):
                    app.commands.parse(name)
            assert app.failure is None, name
            app.navigator.go_to(1)
            await until(pilot, lambda: app.screen is app.fleet_screen)


@pytest.mark.parametrize(
    ("words", "screen"),
    [
        ("node web03", NodeScreen),
        ("posture web03", PostureScreen),
        ("job 2.181", JobScreen),
        ("job 2[]", JobsScreen),
        ("jobs", JobsScreen),
        ("events", EventsScreen),
        ("help", HelpScreen),
    ],
)
async def test_views(words: str, screen: type) -> None:
    app = jobs_board()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await command(pilot, words)
        await until(pilot, lambda: isinstance(app.screen, screen) and app.screen.is_mounted)
        assert app.failure is None


async def test_fleet_commands_work_from_other_screens() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        await command(pilot, "filter @web")
        await until(
            pilot, lambda: (app.screen is app.fleet_screen and len(table(app).names) == 9) or len(app.screen_stack) == 1
        )
        assert app.fleet_screen.nodes.selection == "@web"
        await until(pilot, lambda: crumbs(app).startswith("fleet › @web"))


@pytest.mark.invariant
async def test_read_only_mode_refuses_commands() -> None:
    fleet = mixed_fleet(20, ticks=4)
    fleet.settings = Settings(guard=GuardSettings(read_only=True))
    fleet.refusal = UsageError("this is read-only")
    app = make_dashboard(fleet)
    async with app.run_test(size=(100, 30)) as pilot:
        await wait_for_start(app, pilot)
        refused = 0
        for name, found in app.commands.available(app.fleet_screen).items():
            if found.changes:
                app.clear_notifications()
                argument = "web03" if "node" in found.args else "1h"
                words = f"{name} {argument}" if found.args and app.commands.find(name, True, app.screen) else name
                app.commands.run(app.commands.parse(words))
                await until(pilot, lambda: any("read-only" in one for one in notifications(app)))
                assert app.screen is app.fleet_screen, name
                refused += 1
        assert refused and not fleet.ran and not fleet.pushed


async def test_a_command_has_the_same_targets_as_its_key() -> None:
    fleet = mixed_fleet(20, ticks=4)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await command(pilot, "mark gpu")
        wanted = set(app.context.marks.names)
        await command(pilot, "exec uname -r")
        await until(pilot, lambda: fleet.ran)
        task, names = fleet.ran[0]
        assert task.command == "uname -r" and set(names) == wanted and len(wanted) > 1
        await command(pilot, "exec uptime")  # on the screen itself: for the same
        await until(pilot, lambda: len(fleet.ran) == 2)
        assert set(fleet.ran[1][1]) == wanted
        await pilot.press("escape", "colon", "up")
        await until(pilot, lambda: line(app).value == "exec uptime")
        assert not [one for one in app.context.storage.get("typed").get("command", []) if "exec" in one]


# ---- history ----


async def test_history_survives_a_restart() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await command(pilot, "theme nord")
        await command(pilot, "sort cpu")
        await pilot.press("slash", *"@web", "enter")
        await until(pilot, lambda: app.fleet_screen.nodes.selection == "@web" and app.focused is table(app))
    again = make_dashboard()
    async with again.run_test(size=WIDE) as pilot:
        await wait_for_start(again, pilot)
        await pilot.press("colon", "up")
        await until(pilot, lambda: line(again).value == "sort cpu")
        await pilot.press("up")
        await until(pilot, lambda: line(again).value == "theme nord")
        await pilot.press("down", "down")
        await until(pilot, lambda: line(again).value == "")
        await pilot.press("t", "up")
        await until(pilot, lambda: line(again).value == "theme nord")  # prefix search
        await pilot.press("escape", "slash", "up")
        await until(pilot, lambda: again.screen.query_one("#filter", Input).value == "@web")
    kept = list((Path(os.environ["XDG_STATE_HOME"]) / "gridtui").rglob("typed.json"))
    assert len(kept) == 1 and kept[0].stat().st_mode & 0o777 == 0o600


async def test_invalid_commands_are_not_in_the_history() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await command(pilot, "nonsense")
        await pilot.press("escape", "colon", "up")
        assert line(app).value == ""


# ---- the filter ----


async def test_a_filter_is_completed() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"@w")
        await until(pilot, lambda: offered(app) == ["@web"])
        await pilot.press("tab")
        await until(pilot, lambda: app.fleet_screen.nodes.selection == "@web")  # applied as if it was typed
        await pilot.press("enter")
        await until(pilot, lambda: app.focused is table(app))
        assert not app.screen.query_one(Candidates).display


async def test_keys_after_a_filter_reach_the_screen() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        for key in ("slash", "at", "w", "e", "b", "enter", "e"):
            app.post_message(events.Key(key, {"slash": "/", "at": "@"}.get(key, key if len(key) == 1 else None)))
        await until(pilot, lambda: isinstance(app.screen, EventsScreen) and app.screen.is_mounted)
        assert app.fleet_screen.nodes.selection == "@web"


async def test_completions_do_not_cover_the_filter_box() -> None:
    app = make_dashboard()
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", "s")
        await until(pilot, lambda: app.screen.query_one(Candidates).region.height > 1)
        box = app.screen.query_one("#filter")
        candidates = app.screen.query_one(Candidates)
        await until(pilot, lambda: candidates.region.bottom == box.region.y)


# ---- breadcrumbs ----


async def test_back_and_forward_preserve_pages() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"@web", "enter", "down", "enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        page = app.screen
        assert isinstance(page, NodeScreen)
        await pilot.press("e")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen) and app.screen.is_mounted)
        await until(pilot, lambda: crumbs(app) == f"fleet › @web › {page.node} › events")
        await pilot.press("alt+left")
        await until(pilot, lambda: app.screen is page)
        await pilot.press("alt+left")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        await pilot.press("alt+left")
        await until(pilot, lambda: app.fleet_screen.nodes.selection == "")
        await until(pilot, lambda: crumbs(app) == "fleet")
        await pilot.press("alt+left")  # already at the start
        await pilot.press("alt+right")
        await until(pilot, lambda: app.fleet_screen.nodes.selection == "@web")
        await pilot.press("alt+right")
        await until(pilot, lambda: app.screen is page)
        await pilot.press("alt+right")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen))
        await pilot.press("alt+right")
        await until(pilot, lambda: "no screen to go forward to" in notifications(app))
        assert app.failure is None


async def test_opening_another_page_clears_the_forward_history() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        page = app.screen
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        assert [step.label for step in app.navigator.forward.ahead] == [page.breadcrumb]  # type: ignore[attr-defined]
        await pilot.press("e")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen) and app.screen.is_mounted)
        assert not app.navigator.forward.ahead
        await until(pilot, lambda: not page.is_attached and not page.is_running)


async def test_a_reopened_page_uses_the_current_theme() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        page = app.screen
        await pilot.press("alt+left")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        app.theme = "gridtui-light"
        await pilot.press("alt+right")
        await until(pilot, lambda: app.screen is page)
        await until(pilot, lambda: page.styles.background == app.fleet_screen.styles.background)


async def test_a_click_on_a_crumb_goes_there() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("slash", *"@web", "enter", "enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        await pilot.press("e")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen) and app.screen.is_mounted)
        await until(pilot, lambda: "events" in crumbs(app))
        await pilot.click(Breadcrumbs, offset=(1 + len("fleet › @"), 0))
        await until(pilot, lambda: app.screen is app.fleet_screen)
        assert app.fleet_screen.nodes.selection == "@web"
        await pilot.click(Breadcrumbs, offset=(2, 0))  # the fleet without the filter
        await until(pilot, lambda: not app.fleet_screen.nodes.selection)


async def test_the_breadcrumb_follows_the_node() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        before = crumbs(app)
        await pilot.press("right_square_bracket")
        await until(pilot, lambda: crumbs(app) != before)


@pytest.mark.parametrize(
    "name", ["node", "events", "jobs", "array", "job", "posture", "runs", "playbooks", "exec", "push"]
)
async def test_every_page_has_a_breadcrumb_and_can_be_reopened(name: str) -> None:
    app = jobs_board()
    node = next(iter(app.context.fleet.nodes))
    opened = {
        "node": lambda: app.navigator.open_node(node),
        "events": app.navigator.open_events,
        "jobs": app.navigator.open_jobs,
        "array": lambda: app.navigator.open_array(2),
        "job": lambda: app.commands.command_job("2.181"),
        "posture": lambda: app.navigator.open_posture(node),
        "runs": app.navigator.open_runs,
        "playbooks": lambda: app.navigator.open_playbooks([node]),
        "exec": lambda: app.navigator.open_run("exec", [node]),
        "push": lambda: app.navigator.open_run("push", [node]),
    }
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.call_later(opened[name])
        await until(pilot, lambda: app.screen is not app.fleet_screen and app.screen.is_mounted)
        screen = app.screen
        assert isinstance(screen, Page)
        await until(pilot, lambda: crumbs(app) == f"fleet › {screen.breadcrumb}")
        app.navigator.action_navigate_back()
        await until(pilot, lambda: app.screen is app.fleet_screen)
        for _ in range(2):
            await pilot.press("alt+right")
            await until(pilot, lambda: app.screen is screen)
            app.navigator.action_navigate_back()
            await until(pilot, lambda: app.screen is app.fleet_screen)
        assert app.failure is None


# ---- the help and the palette ----


@pytest.mark.parametrize(("key", "first"), [("", "Fleet"), ("enter", "Node"), ("e", "Event log"), ("J", "Jobs")])
async def test_the_help_begins_with_the_screen_below_it(key: str, first: str) -> None:
    app = make_dashboard()
    async with app.run_test(size=(140, 60)) as pilot:
        await wait_for_start(app, pilot)
        if key:
            await pilot.press(key)
            await until(pilot, lambda: app.screen is not app.fleet_screen and app.screen.is_mounted)
        await pilot.press("question_mark")
        await until(
            pilot, lambda: isinstance(app.screen, HelpScreen) and app.screen.is_mounted and "Help" in screen_text(app)
        )
        await until(pilot, lambda: any(f" {first} " in one for one in screen_text(app).splitlines()[:6]))


async def test_the_help_is_searched() -> None:
    app = make_dashboard()
    async with app.run_test(size=(140, 60)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("question_mark")
        await until(pilot, lambda: isinstance(app.screen, HelpScreen) and app.screen.is_mounted)
        for key in ("slash", *"drain"):
            app.post_message(events.Key(key, "/" if key == "slash" else key))
        await until(
            pilot,
            lambda: "Drain or undrain" in screen_text(app) and "Switch to the next theme" not in screen_text(app),
        )
        await pilot.press("enter")
        assert isinstance(app.focused, Lines)
        await pilot.press("slash", *"zz")
        await until(pilot, lambda: "no matches" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: "Open the selected node" in screen_text(app))
        await pilot.press("G")
        await until(pilot, lambda: "lost ping" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, FleetScreen))


async def test_the_palette_finds_nodes_and_commands() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("ctrl+p", *"gpu02")
        await until(pilot, lambda: "Node: gpu02" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.is_mounted)
        await pilot.press("ctrl+p", *"filter")
        await until(pilot, lambda: ":filter [SELECTION]" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        app.screen.open_command_line("filter ")
        await until(pilot, lambda: line(app).value == "filter " and "@web" in offered(app))


def test_every_key_of_the_registry_is_pressed_somewhere() -> None:
    text = Path(__file__).read_text()
    for action in REGISTRY:
        if action.name in (
            "command_line",
            "navigate_back",
            "navigate_forward",
            *("complete", "complete_back", "submit_line", "cancel_line"),
        ):
            assert any(f'"{key}"' in text for key in action.key.split(",")), action.name


@pytest.mark.quick
async def test_an_empty_fleet_can_be_filtered() -> None:
    app = make_dashboard(FakeFleet(0))
    async with app.run_test(size=(80, 24)) as pilot:
        await until(pilot, lambda: getattr(app.context.fleet, "started", True))
        await pilot.press("slash", *"no", "tab", "escape")
        await pilot.press("colon", *"node", "space", "tab", "enter")
        await until(pilot, lambda: "needs an argument: NODE" in screen_text(app))
        assert app.failure is None
