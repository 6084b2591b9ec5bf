"""Text reaches the field that the user sees. It is never a row of shortcuts, and never the answer to a question."""

import asyncio
from unittest.mock import Mock

import pytest
from textual import events
from textual.widgets import Input

from gridtui.exec import Task
from gridtui.inventory import Inventory
from gridtui.ops.updates import Updater
from gridtui.playbooks.model import PlaybookPlan
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.page import CommandLine, Page

from .fakes.fleet import FakeFleet
from .gallery import gallery_app, gallery_fleet, open_scene
from .screens import WIDE, list_idle_fields, make_dashboard, notices, screen_text, type_text, until, wait_for_start

pytestmark = pytest.mark.invariant


@pytest.fixture
def set_pause(monkeypatch):
    return lambda seconds: monkeypatch.setattr("gridtui.tui.kit.base_app.TYPING_PAUSE", seconds)


async def ask_by_itself(app, pilot):
    """Open a question as a background task does, and wait until it takes answers."""
    question = asyncio.ensure_future(app.context.prompter.confirm("Upgrade?", []))
    await until(pilot, lambda: "y yes" in screen_text(app))
    return question


@pytest.mark.quick
async def test_the_next_command_is_typed_at_the_same_prompt():
    fleet = FakeFleet(3)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await type_text(pilot, "xuptime\n")
        await until(pilot, lambda: fleet.ran and not app.screen.running)
        await type_text(pilot, "ls -R; exit\n")
        await until(pilot, lambda: len(fleet.ran) == 2)
        assert [task for task, _ in fleet.ran] == [Task("uptime"), Task("ls -R; exit")]


async def test_tab_within_a_command_keeps_the_prompt():
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await type_text(pilot, "xls /et")
        await pilot.press("tab")
        await type_text(pilot, "c")
        assert app.focused.value == "ls /etc"


async def test_commands_that_are_typed_during_a_run_are_not_joined():
    fleet = FakeFleet(1)
    fleet.held = set(fleet.nodes)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await type_text(pilot, "xsleep 9\nrm -r /tmp/old\ndf")
        assert app.focused.value == "df"
        assert "still running" in notices(app)
        assert [task for task, _ in fleet.ran] == [Task("sleep 9")]


@pytest.mark.parametrize("scene", ["exec", "exec-diff", "push"])
async def test_a_prompt_is_hidden_while_keys_are_shortcuts(scene):
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await open_scene(app, pilot, scene)
        app.screen.focus_results()
        await until(pilot, lambda: not isinstance(app.focused, Input))
        assert not list_idle_fields(app)


@pytest.mark.parametrize(("scene", "key"), [("fleet", "/"), ("services", "/"), ("logs", "/"), ("playbooks", "v")])
async def test_a_field_closes_when_a_click_moves_the_focus(scene, key):
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await open_scene(app, pilot, scene)
        rows = app.focused
        await type_text(pilot, f"{key}web")
        await pilot.click(rows, offset=(5, 2))
        await until(pilot, lambda: not isinstance(app.focused, Input))
        assert not list_idle_fields(app)


async def test_the_plan_of_an_upgrade_waits_for_the_command_line(monkeypatch):
    may_plan = asyncio.Event()
    plan = Updater.plan

    async def plan_slowly(*arguments, **options):
        await may_plan.wait()
        return await plan(*arguments, **options)

    monkeypatch.setattr(Updater, "plan", plan_slowly)
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await open_scene(app, pilot, "updates")
        await type_text(pilot, "a:exec s")
        may_plan.set()
        await until(pilot, lambda: "question is waiting" in notices(app) or isinstance(app.screen, ConfirmScreen))
        await type_text(pilot, "ystemctl")
        assert app.screen.query_one(CommandLine).line.value == "exec systemctl"
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))


async def test_a_password_question_waits_for_a_half_typed_line():
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await type_text(pilot, "/we")
        question = asyncio.ensure_future(app.context.prompter.ask_secret("Password"))
        await until(pilot, lambda: "question is waiting" in notices(app) or isinstance(app.screen, SecretScreen))
        await type_text(pilot, "b\n")
        await until(pilot, lambda: isinstance(app.screen, SecretScreen) or question.done())
        assert (app.fleet_screen.subview, question.done()) == ("web", False)
        question.cancel()


@pytest.mark.parametrize(
    ("typed", "answer"),
    [
        ("y", True),
        ("y\n", True),
        ("yes\n", True),
        ("yy", True),
        ("n", False),
        ("no\n", False),
        (":exec systemctl\n", None),
        ("yum update\n", None),
        ("nvidia-smi\n", None),
    ],
)
async def test_only_a_word_of_its_own_answers_a_question(set_pause, typed, answer):
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        question = await ask_by_itself(app, pilot)
        set_pause(1.0)
        await type_text(pilot, typed)
        assert (question.result() if question.done() else None) is answer
        assert len(app.screen_stack) == (2 if answer is None else 1)
        question.cancel()


async def test_a_hesitation_after_the_first_letter_is_no_consent(set_pause):
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        set_pause(2.0)
        question = await ask_by_itself(app, pilot)
        app.post_message(events.Key("y", "y"))
        await asyncio.sleep(0.9)
        await type_text(pilot, "um list")
        assert not question.done()
        question.cancel()


async def test_a_command_is_ignored_on_a_screen_without_exec(set_pause):
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await open_scene(app, pilot, "forwards")
        page = app.screen
        set_pause(60.0)
        await type_text(pilot, "xAuptime")
        assert app.screen is page
        assert "x (exec) does nothing" in notices(app)


async def test_a_password_that_is_typed_too_early_is_not_kept():
    fleet = FakeFleet(1)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("x", "f2")
        prompt = app.focused
        await type_text(pilot, "id\nhunter2\n")
        await until(pilot, lambda: isinstance(app.screen, SecretScreen) or fleet.secret)
        assert "hunter2" not in repr([prompt.value, prompt._history])


async def test_a_question_takes_no_answer_before_anyone_can_have_seen_it(set_pause):
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        set_pause(60.0)
        question = asyncio.ensure_future(app.context.prompter.confirm("Upgrade?", []))
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await type_text(pilot, "y")  # it would have copied a row
        assert not question.done()
        question.cancel()


async def test_text_is_ignored_after_a_page_has_covered_its_field(set_pause):
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        set_pause(60.0)
        await type_text(pilot, ":fil")
        app.navigator.open_events()  # like a file that has finished loading
        page = app.screen
        await until(pilot, lambda: page.is_mounted)
        await type_text(pilot, "ter Ann")
        assert app.screen is page


@pytest.mark.parametrize("command", ["maintenance", "silence 1h", "ack"])
async def test_a_node_is_not_taken_for_the_reason_to_mute_another(command):
    fleet = FakeFleet(3)
    fleet.inventory = Inventory(fleet.nodes, {}, {}, {})
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        other = next(name for name in fleet.nodes if name not in app.screen.targets)
        await type_text(pilot, f":{command} {other} new fans\n")
        assert not fleet.alerts.mutes()
        assert f"mark {other}" in screen_text(app)


@pytest.mark.parametrize("words", ["exit\n", "df -h\n", "vi notes\n", "es\n", "id\n", "ip a\n", "i2cdetect -l\n"])
async def test_a_stray_word_changes_nothing_through_the_keys_of_the_selected_node(words, set_pause):
    app = gallery_app(fleet := gallery_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await open_scene(app, pilot, "fleet")
        set_pause(60.0)
        mutes = list(fleet.alerts.mutes())
        await type_text(pilot, words)
        await until(pilot, lambda: isinstance(app.screen, Page))
        assert "ignored typed text" in notices(app) or "does nothing on this screen" in notices(app)
        assert not fleet.ran and not app.context.shells.opened
        assert list(fleet.alerts.mutes()) == mutes


@pytest.mark.parametrize("scene", ["files", "space"])
async def test_no_command_runs_at_home_while_another_directory_is_shown(scene):
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=WIDE) as pilot:
        await open_scene(app, pilot, scene)
        await pilot.press("x")
        assert "x (exec) does nothing" in notices(app)


async def never_answer(*arguments, **options):
    await asyncio.Event().wait()


async def prepare_restart(app, pilot, fleet):
    fleet.services.change = never_answer
    app.navigator.open_services(["web03"], "nginx.service", verb="restart")
    page = app.screen
    await until(pilot, lambda: "y yes" in screen_text(app))
    return page, app.screen.action_yes


async def prepare_quick_restart(app, pilot, fleet):
    app.context.ask_sudo.remember("oq-secret")
    app.navigator.open_services(["web03"], "nginx.service", verb="restart")
    page = app.screen
    await until(pilot, lambda: "y yes" in screen_text(app))
    return page, app.screen.action_yes


async def prepare_playbook(app, pilot, fleet):
    app.context.fleet.changes.playbook = never_answer
    app.navigator.open_playbook(PlaybookPlan((app.context.fleet.queries.playbooks().find("base"),)), ["web03"], False)
    await until(pilot, lambda: "y yes" in screen_text(app))
    return app.navigator.playbook_screen, app.screen.action_yes


async def prepare_files(app, pilot, fleet):
    app.navigator.open_files("web03")
    await until(pilot, lambda: "entries" in screen_text(app))
    fleet.files.open = never_answer
    return app.screen, lambda: app.simulate_key("f2")


async def prepare_space(app, pilot, fleet):
    fleet.operations = Mock(run=never_answer)
    app.navigator.open_space("web03", "/")
    await pilot.pause()
    return app.screen, app.screen.action_sudo


@pytest.mark.parametrize(
    "prepare", [prepare_restart, prepare_quick_restart, prepare_playbook, prepare_files, prepare_space]
)
async def test_a_password_that_is_typed_before_its_prompt_is_no_row_of_shortcuts(set_pause, prepare):
    fleet = FakeFleet(4)
    fleet.advance(1)
    fleet.services.uid = 1000
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        page, use_sudo = await prepare(app, pilot, fleet)
        set_pause(30)
        use_sudo()
        await pilot.pause()
        await type_text(pilot, "oq-secret\n")
        assert app.screen is page and not app.exiting
        assert "may be a password" in notices(app)
