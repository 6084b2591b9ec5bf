"""The next steps for a node's problems, to which nodes they apply, and the buttons that run them."""

import posixpath
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
from textual.events import Click

from gridtui.model import Layer, MuteKind, Reason, ReasonPhase, State
from gridtui.monitor.health import DEFAULT_RULES
from gridtui.monitor.health.report import BlindSpot
from gridtui.monitor.probes.packages import Packages
from gridtui.ops.space import Cache, Directory, Entry, SpaceReport
from gridtui.tui import steps
from gridtui.tui.files.browser import FilesScreen
from gridtui.tui.kit.dialogs import ConfirmScreen, confirm
from gridtui.tui.kit.forms import MenuScreen
from gridtui.tui.logs.screen import LogsScreen
from gridtui.tui.maintenance.space import SpaceScreen, _describe_unreadable
from gridtui.tui.runs.activity_screen import TABS
from gridtui.tui.shells import ShellSession

from .fakes.fleet import START, FakeFleet
from .gallery import gallery_app, gallery_fleet, open_scene
from .screens import find_button, make_dashboard, notices, screen_text, type_text, until, use_button, wait_for_start
from .spy import read_only

NODE = "db01"
WEB = ("web.service",)


def create_fleet(*keys, count=4):
    """A fleet in which NODE has these problems, such as `disk:/var`."""
    fleet = FakeFleet(count)
    fleet.advance(2)
    reasons = []
    for key in keys:
        rule, _, subject = key.partition(":")
        reasons.append(Reason(rule, State.WARNING, f"{key} is wrong", START, object=subject))
    fleet.fakes[NODE].reasons = tuple(reasons)
    return fleet


def list_labels(status):
    return [step.label for step in steps.list_steps(status)]


@pytest.mark.parametrize(
    ("problems", "labels"),
    [
        ((), []),
        (("disk:/var",), ["disk usage", "ack/silence"]),
        (("disk.inodes:/", "disk:/"), ["disk usage", "ack/silence"]),
        (("units.failed:backup.service",), ["restart backup", "its log", "ack/silence"]),
        (("units.restarts:a.service", "units.failed:a.service"), ["restart a", "its log", "ack/silence"]),
        (("containers.failed:db",), ["restart container:db", "its log", "ack/silence"]),
        (("units.failed:a.service", "containers.failed:db"), ["restart…", "log…", "ack/silence"]),
        (("units.failed",), ["services", "ack/silence"]),
        (("load.cpu", "gpu.temp:0", "disk:/"), ["processes", "ack/silence", "see GPUs", "disk usage"]),
        (("packages.broken",), ["see updates", "ack/silence"]),
        (("check:wiki",), ["ack/silence"]),
    ],
)
def test_steps_follow_the_problems(problems, labels):
    assert list_labels(create_fleet(*problems).status(NODE)) == labels


@pytest.mark.parametrize("rule", sorted(DEFAULT_RULES.keys() - {"check", "loss"}))
def test_every_default_rule_has_a_step_that_looks_into_it(rule):
    assert len(list_labels(create_fleet(rule).status(NODE))) > 1


def test_a_unit_that_runs_again_is_not_offered_a_restart():
    fleet = create_fleet("units.failed:backup.service")
    [reason] = fleet.fakes[NODE].reasons
    fleet.fakes[NODE].reasons = (replace(reason, phase=ReasonPhase.RECOVERING),)
    assert list_labels(fleet.status(NODE)) == ["services", "ack/silence"]


def add_parts(status, **parts):
    return replace(status, sample=replace(status.sample, parts={**status.sample.parts, **parts}))


@pytest.mark.parametrize(
    ("stopped", "disabled", "verb"), [(WEB, (), "restart"), (WEB, WEB, "restart"), ((), WEB, "enable")]
)
def test_a_service_that_an_upgrade_has_harmed_is_offered_its_repair(stopped, disabled, verb):
    packages = Packages("apt", age=0, broken=(), stamp="", stopped_units=stopped, disabled_units=disabled)
    status = add_parts(create_fleet("packages.broken:web.service").status(NODE), packages=packages)
    assert list_labels(status) == [f"{verb} web", "its log", "ack/silence"]


def test_no_failed_unit_is_qualified_by_what_the_login_cannot_see():
    spots = (BlindSpot("smart.state", "", "disks are hidden", ""), BlindSpot("containers.failed", "", "root's too", ""))
    status = add_parts(create_fleet().status(NODE), blind_spots=spots)
    assert steps.explain_no_failed_unit(status) == "no failed unit or container seen on db01; root's too"


def test_a_node_that_is_down_offers_nothing_that_needs_a_login():
    fleet = create_fleet("disk:/var")
    fleet.fakes[NODE].failed = Layer.TCP
    assert list_labels(fleet.status(NODE)) == ["reconnect", "ack/silence"]


@pytest.mark.parametrize(
    ("metrics", "labels"),
    [
        ({"updates": 0, "updates.security": 0}, []),
        ({"updates": 5, "updates.security": 0}, ["see updates"]),
        ({"updates": 5, "updates.security": 2}, ["see updates", "security updates"]),
    ],
)
def test_pending_updates_are_a_step_without_an_alert(metrics, labels):
    status = create_fleet().status(NODE)
    assert list_labels(replace(status, sample=replace(status.sample, metrics=metrics))) == labels


def read_bar(app):
    return [line.strip() for line in screen_text(app).splitlines()[-2:]]


async def test_the_key_bar_says_to_which_nodes_each_key_applies():
    app = make_dashboard(fleet := create_fleet("disk:/var"))
    async with app.run_test(size=(100, 24)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: read_bar(app)[0].startswith("db01: Enter open  d disk usage  i ack/silence  x exec"))
        assert read_bar(app)[1].startswith("all 4: a alerts  4 see GPUs  5 see updates")

        await pilot.press("down", "space", "space", "home")
        await until(pilot, lambda: "│ 2 marked: i ack/silence  x exec" in read_bar(app)[0])
        assert read_bar(app)[0].startswith("db01: Enter open  d disk usage")

        await pilot.press("X")
        nodes = {entry.label: entry.nodes for entry in app.screen.entries}
        expected = {"disk usage": NODE, "exec": "2 marked", "see GPUs": "all 4", "add node": ""}
        assert nodes.items() >= expected.items()

        await pilot.press("d")
        await until(pilot, lambda: isinstance(app.screen, SpaceScreen))
        assert (app.screen.node, app.screen._path) == (NODE, "/var")

        await pilot.press("escape", "U")
        read_only(fleet)
        await until(pilot, lambda: read_bar(app)[0].startswith("db01: Enter open  d disk usage  Space mark"))


async def test_keys_on_a_nodes_page_ignore_the_marks():
    app = make_dashboard(fleet := create_fleet("disk:/var"))
    async with app.run_test() as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("down", "space", "home", "enter", "i", "1", "enter")
        await until(pilot, lambda: fleet.mutes())
        assert [(mute.node, mute.kind) for mute in fleet.mutes()] == [(NODE, MuteKind.SILENCED)]
        await use_button(pilot, "unmute")
        await until(pilot, lambda: isinstance(app.screen, MenuScreen))
        await pilot.press("U")
        await until(pilot, lambda: not fleet.mutes())


@pytest.mark.parametrize(("answer", "remaining"), [("n", 1), ("y", 0)])
async def test_the_mute_of_a_colleague_ends_only_after_a_question(answer, remaining):
    app = make_dashboard(fleet := create_fleet("disk:/var"))
    async with app.run_test() as pilot:
        await wait_for_start(app, pilot)
        mutes = await fleet.mute([NODE], MuteKind.MAINTENANCE, comment="disk swap")
        spent = replace(mutes[0], hush=MuteKind.ACKNOWLEDGED, ended=fleet.now)
        fleet.live.watcher = Mock(sync_promptly=AsyncMock(), list_colleagues_mutes=lambda: [*mutes, spent])
        await pilot.press("i", "U")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "y yes" in screen_text(app))
        assert f"{NODE}: in maintenance by ada: disk swap" in screen_text(app)
        assert "acknowledged by" not in screen_text(app)
        await pilot.press(answer)
        await until(pilot, lambda: "unmuted" in notices(app))
        assert len(fleet.mutes()) == remaining


async def test_one_of_several_failed_units_is_chosen():
    app = make_dashboard(create_fleet("units.failed:a.service", "containers.failed:db"))
    async with app.run_test() as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("w")
        assert [entry.label for entry in app.screen.entries] == ["a.service", "container:db"]
        await pilot.press("2")
        await until(pilot, lambda: isinstance(app.screen, LogsScreen) and "container:db" in screen_text(app))

        await pilot.press("escape", "down", "f")
        await until(pilot, lambda: "no failed unit or container seen on" in notices(app))
        assert app.screen is app.fleet_screen


@pytest.mark.parametrize("scene", ["alerts", "gpus", "processes", "updates", "posture", "compare"])
async def test_the_keys_for_a_node_work_on_other_pages(scene):
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        node, *_ = app.screen.selected_nodes
        await pilot.press("F")
        await until(pilot, lambda: isinstance(app.screen, FilesScreen))
        assert list(app.screen.selected_nodes) == [node]


@pytest.mark.parametrize(("path", "note"), [("/srv", "partly unreadable"), ("/srv/a", ""), ("/usr", "")])
def test_du_marks_the_parents_of_an_unreadable_directory(path, note):
    assert _describe_unreadable(path, "directory", ["/srv/ann/secret"]) == note


def test_du_names_the_command_for_a_cache_that_is_partly_unreadable():
    report = SpaceReport(NODE, "/var", unreadable=["/var/apt/partial"])
    directory = Directory(9000, 3, {}, entries=[Entry("apt", 8000, 2, "directory", 0)])
    cache = Cache("apt", "/var/apt", 8000, "apt-get clean")
    [row] = SpaceScreen(NODE, "/var")._build_entry_rows(report, directory, [cache])
    assert row.note == "partly unreadable; apt: apt-get clean"


async def test_du_leads_to_the_files_and_to_a_shell():
    app = gallery_app(gallery_fleet())
    opened = []
    app.context.shells.open = lambda *arguments: opened.append(arguments)
    async with app.run_test() as pilot:
        await open_scene(app, pilot, "space")
        node = app.screen.node
        directory = app.screen.table.selected.directory
        assert directory
        await use_button(pilot, "shell")
        await until(pilot, lambda: opened == [([node], posixpath.dirname(directory))])
        await use_button(pilot, "files")
        await until(pilot, lambda: isinstance(app.screen, FilesScreen) and app.screen._wanted == directory)


async def test_each_of_two_keys_with_one_label_takes_its_own_click():
    app = make_dashboard(create_fleet(count=20))
    async with app.run_test(size=(160, 50)) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: "- + zoom" in screen_text(app))
        for key, seconds in (("-", 3600), ("+", 300)):
            [(y, line)] = [(y, line) for y, line in enumerate(screen_text(app).splitlines()) if "- + zoom" in line]
            await pilot.click(offset=(line.index("- + zoom") + "- +".index(key), y))
            await until(pilot, lambda seconds=seconds: app.context.time_view.seconds == seconds)


async def test_the_second_half_of_a_double_click_answers_no_question():
    app = make_dashboard(create_fleet())
    answers = []
    async with app.run_test() as pilot:
        await wait_for_start(app, pilot)
        confirm(app, "Sure?", [], on_yes=lambda: answers.append(True))
        await until(pilot, lambda: find_button(app, "yes"))
        _key, (x, y) = find_button(app, "yes")
        for chain in (2, 1):
            assert isinstance(app.screen, ConfirmScreen)
            app.post_message(
                Click(None, x, y, 0, 0, 1, False, False, False, style=app.screen.get_style_at(x, y), chain=chain)
            )
            await pilot.pause()
        await until(pilot, lambda: answers == [True])


@pytest.mark.parametrize(("scene", "tab"), [("jobs", "waiting"), ("activity", TABS[1])])
async def test_a_click_chooses_a_tab(scene, tab):
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        y = app.screen.query_one("#tabs").region.y
        await pilot.click(offset=(screen_text(app).splitlines()[y].index(tab), y))
        await until(pilot, lambda: f"[{tab}" in screen_text(app))


async def test_du_says_its_age_and_measures_again_after_a_shell():
    app = gallery_app(fleet := gallery_fleet())
    async with app.run_test() as pilot:
        await open_scene(app, pilot, "space")
        page = app.screen
        fleet.now += 45
        await until(pilot, lambda: "45s old: R refresh" in screen_text(app))
        app.context.shells.opened.append(ShellSession(page.node, fleet.now - 40, "here", ended=fleet.now))
        await until(pilot, lambda: "old: R" not in screen_text(app) and page.rows)


async def test_an_action_for_one_node_names_that_node_on_the_row_of_a_group():
    app = make_dashboard(create_fleet(count=8))
    async with app.run_test() as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("u", "home", "X")
        first, *others = app.fleet_screen.selected_nodes
        nodes = {entry.label: entry.nodes for entry in app.screen.entries}
        assert (nodes["disk usage"], nodes["files"], nodes["exec"]) == (first, first, f"{len(others) + 1} nodes")


@pytest.mark.parametrize(("reason", "is_refused"), [("web3", True), ("gpu2", True), ("fans", False), ("INC-17", False)])
async def test_a_mistyped_node_is_not_taken_for_the_reason_of_a_mute(reason, is_refused):
    app = make_dashboard(fleet := create_fleet())
    async with app.run_test(size=(120, 35)) as pilot:
        await wait_for_start(app, pilot)
        await type_text(pilot, f":maintenance {reason}\n")
        await until(pilot, lambda: fleet.mutes() or "this would mute db01" in screen_text(app))
        assert bool(fleet.mutes()) != is_refused


async def test_the_clock_runs_while_no_gpu_changes():
    fleet = gallery_fleet()
    app = gallery_app(fleet)
    async with app.run_test(size=(120, 35)) as pilot:
        await open_scene(app, pilot, "gpus")
        first_line = screen_text(app).splitlines()[0]
        fleet.now += 60
        app.screen.update_view(changed=False)
        await until(pilot, lambda: screen_text(app).splitlines()[0] != first_line)
