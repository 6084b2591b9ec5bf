"""The registry of actions, and keys from the settings file."""

from __future__ import annotations

from pathlib import Path

import pytest

from gridtui.errors import SettingsError
from gridtui.settings import DashboardSettings, Settings
from gridtui.tui import actions, commands
from gridtui.tui.alerts.controls import MuteControls
from gridtui.tui.alerts.events_screen import EventsScreen
from gridtui.tui.alerts.mute_dialog import MuteScreen
from gridtui.tui.alerts.screen import AlertsScreen
from gridtui.tui.app import Dashboard
from gridtui.tui.command_runner import CommandRunner
from gridtui.tui.custom.controls import CustomControls
from gridtui.tui.custom.screen import CustomScreen
from gridtui.tui.files.viewer import FileActions
from gridtui.tui.fleet.columns import COLUMNS
from gridtui.tui.fleet.compare import CompareScreen
from gridtui.tui.fleet.controls import FilterControls, MarkControls, ViewControls
from gridtui.tui.fleet.dialogs import ColumnsScreen, ViewsScreen
from gridtui.tui.fleet.heat_map import HeatMap
from gridtui.tui.fleet.node_view import NodeView
from gridtui.tui.fleet.screen import FleetScreen
from gridtui.tui.forwards.screen import ForwardsScreen
from gridtui.tui.gpus import GpusScreen
from gridtui.tui.help_screen import HelpScreen
from gridtui.tui.history.controls import ReplayControls
from gridtui.tui.history.plots import PagePlots
from gridtui.tui.inventory.checklist import Checklist
from gridtui.tui.inventory.controls import InventoryControls
from gridtui.tui.jobs.job_screen import JobScreen
from gridtui.tui.jobs.nodes_screen import EngineNodesScreen
from gridtui.tui.jobs.screen import JobsScreen
from gridtui.tui.kit import keys as keys_
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.kit.forms import FormScreen, MenuScreen
from gridtui.tui.kit.inputs import CompletingInput, Prompt
from gridtui.tui.kit.lines import Lines
from gridtui.tui.logs.screen import LogsScreen
from gridtui.tui.menus import RowMenus
from gridtui.tui.navigation import Navigator
from gridtui.tui.network import NetworkScreen
from gridtui.tui.node.process_search import ProcessSearchScreen
from gridtui.tui.node.processes import SignalScreen
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.node_actions import NodeActions, RepairActions, SelectionKeys
from gridtui.tui.page import OutputSearch
from gridtui.tui.posture.screen import PostureScreen
from gridtui.tui.runs.activity_screen import ActivityScreen
from gridtui.tui.runs.catalog_screen import PlaybooksScreen
from gridtui.tui.runs.exec_screen import ExecScreen
from gridtui.tui.runs.history_screen import RunsScreen
from gridtui.tui.runs.playbook_screen import PlaybookScreen
from gridtui.tui.runs.push_screen import PushScreen
from gridtui.tui.services.changes import HiddenContainers, ServiceKeys
from gridtui.tui.services.screen import ServicesScreen
from gridtui.tui.services.sorting import Sorting
from gridtui.tui.services.unit_screen import UnitScreen

from .fakes.chores import CHORE_SCREENS
from .fakes.fleet import FakeFleet
from .files.scenes import FILE_SCREENS
from .screens import until

OWNERS = {
    "app": Dashboard,
    "selected": SelectionKeys,
    "fleet": FleetScreen,
    "node": NodeScreen,
    "services": ServicesScreen,
    "unit": UnitScreen,
    "processes": ProcessSearchScreen,
    "events": EventsScreen,
    "help": HelpScreen,
    "list": Lines,
    "map": HeatMap,
    "columns": ColumnsScreen,
    "views": ViewsScreen,
    "compare": CompareScreen,
    "exec": ExecScreen,
    "push": PushScreen,
    "playbooks": PlaybooksScreen,
    "playbook": PlaybookScreen,
    "runs": RunsScreen,
    "custom": CustomScreen,
    "posture": PostureScreen,
    "jobs": JobsScreen,
    "job": JobScreen,
    "nodes": EngineNodesScreen,
    "activity": ActivityScreen,
    "alerts": AlertsScreen,
    "muting": MuteScreen,
    "prompt": Prompt,
    "line": CompletingInput,
    "confirm": ConfirmScreen,
    "secret": SecretScreen,
    "signals": SignalScreen,
    "replay": Dashboard,
    **{name.replace("-", "_"): kind for name, kind in FILE_SCREENS.items()},
    **CHORE_SCREENS,
    "forwards": ForwardsScreen,
    "gpus": GpusScreen,
    "network": NetworkScreen,
    "logs": LogsScreen,
    "form": FormScreen,
    "menu": MenuScreen,
    "checklist": Checklist,
}
CONTROLLERS = {
    "app": [Navigator, CommandRunner, ReplayControls, MuteControls, RowMenus],
    "files": [FileActions],
    "file": [FileActions],
    "services": [ServiceKeys, HiddenContainers, Sorting],
    "unit": [ServiceKeys, HiddenContainers, Sorting, NodeActions],
    "processes": [NodeActions],
    "replay": [ReplayControls],
    "jobs": [CommandRunner, Navigator],
    "fleet": [NodeView, FilterControls, MarkControls, ViewControls, NodeActions, Navigator],
    "alerts": [MuteControls, NodeActions],
    **{scope: [NodeActions] for scope in ("node", "exec", "push", "playbook", "activity")},
}
CONTROLLERS["selected"] = [Navigator]
for scope in ("fleet", "node", "selected"):
    CONTROLLERS[scope] += [InventoryControls, MuteControls, RepairActions]
for scope in ("fleet", "node", "compare", "gpus"):
    CONTROLLERS.setdefault(scope, []).append(PagePlots)
for scope in ("exec", "job", "file", "file_diff", "file_review"):
    CONTROLLERS.setdefault(scope, []).append(OutputSearch)


def implementers(scope):
    return [OWNERS[scope], *CONTROLLERS.get(scope, ()), CustomControls]


def test_names_are_unique() -> None:
    assert len(actions.BY_NAME) == len(actions.REGISTRY) + len(actions.RENAMED)


def test_defaults_do_not_clash() -> None:
    assert keys_.build_keymap({}) == {}


@pytest.mark.parametrize("action", actions.REGISTRY, ids=lambda action: action.name)
def test_every_action_has_a_handler(action: actions.Action) -> None:
    for scope in action.scopes:
        assert any(hasattr(owner, f"action_{action.name}") for owner in implementers(scope)), scope


@pytest.mark.parametrize("scope", OWNERS)
def test_bindings_carry_their_action_as_id(scope: actions.Scope) -> None:
    bound = {binding.id: binding.action for binding in actions.bindings(scope)}
    assert bound == {action.name: action.name for action in actions.actions_for(scope)}


@pytest.mark.parametrize(
    ("keys", "map_"),
    [
        ({"quit": "ctrl+x"}, {"quit": "ctrl+x"}),
        ({"filter": "f, /"}, {"filter": "f,slash", "fix_unit": "none"}),
        ({"group": "comma", "step_back": "f9"}, {"group": "comma", "step_back": "f9", "cursor_back": "none"}),
        ({"group": ",", "step_back": "f9"}, {"group": "comma", "step_back": "f9", "cursor_back": "none"}),
        ({"show_board": "4"}, {"show_board": "4", "gpus": "ctrl+g"}),
        ({"help": "@, \\"}, {"help": "at,backslash"}),
        ({"help": "L", "sudo": "f5"}, {"help": "L", "sudo": "f5", "logs": "none", "follow_file": "f"}),
        ({"retry": "f5"}, {"retry": "f5", "process_tree": "v"}),
        ({"help": "f1"}, {"help": "f1"}),
        ({"retry": "u", "group": "R"}, {"retry": "u", "group": "R"}),
        ({"alerts_only": "p"}, {"alerts_only": "p"}),  # `p` is another screen's
    ],
)
def test_keys(keys: dict[str, str], map_: dict[str, str]) -> None:
    assert keys_.build_keymap(keys) == map_


@pytest.mark.parametrize(
    ("keys", "words"),
    [
        ({"qiut": "x"}, "dashboard.keys.qiut: unknown action `qiut`; did you mean `quit`?"),
        ({"zzzz": "x"}, "dashboard.keys.zzzz: unknown action `zzzz`; see docs/REFERENCE.md"),
        ({"quit": "contrl+x"}, "dashboard.keys.quit: invalid key `contrl+x`; did you mean `ctrl`?"),
        ({"quit": "entr"}, "dashboard.keys.quit: invalid key `entr`; did you mean `enter`?"),
        ({"quit": ""}, "dashboard.keys.quit: invalid key ``; see docs/REFERENCE.md"),
        (
            {"quit": "0"},
            "dashboard.keys.quit: the key 0 is already bound to `problems`; bind `problems` to another key",
        ),
        ({"up": "q"}, "dashboard.keys.up: the key q is already bound to `quit`; bind `quit` to another key"),
    ],
)
def test_bad_keys(keys: dict[str, str], words: str) -> None:
    with pytest.raises(SettingsError) as caught:
        keys_.build_keymap(keys)
    assert str(caught.value) == words


@pytest.mark.parametrize(
    ("key", "shown"),
    [
        ("question_mark", "?"),
        ("slash", "/"),
        ("ctrl+p", "Ctrl+P"),
        ("S", "S"),
        ("enter", "Enter"),
        ("pageup", "PgUp"),
        ("f5", "F5"),
    ],
)
def test_format_key(key: str, shown: str) -> None:
    assert keys_.format_key(key) == shown


def test_manual_lists_every_column() -> None:
    guide = (Path(__file__).parents[2] / "docs" / "reference/dashboard.md").read_text()
    for column in COLUMNS:
        assert f"`{column.name}`" in guide


@pytest.mark.parametrize(("old", "new"), actions.RENAMED.items())
def test_released_names_still_work(old: str, new: str) -> None:
    assert actions.BY_NAME[old] in actions.ACTIONS
    assert (actions.BY_NAME[old].name, actions.BY_NAME[old].key) == (old, actions.BY_NAME[new].key)
    assert keys_.build_keymap({old: "f9"}) == {new: "f9"}
    assert old not in commands.COMMANDS
    if actions.BY_NAME[new].palette:
        assert commands.parse(old).command.name == commands.parse(old.replace("_", "-")).command.name == new


async def test_released_names_work_in_a_running_dashboard() -> None:
    fleet = FakeFleet(3, settings=Settings(dashboard=DashboardSettings(keys={"look_map": "f9"})))
    app = Dashboard(fleet)
    async with app.run_test() as pilot:
        await until(pilot, lambda: fleet.started)
        await pilot.press("f9")
        assert app.fleet_screen.nodes.layout == "map"
        for line, layout in (("look board", "board"), ("look-t", "table")):
            app.commands.run(app.commands.parse(line))
            await until(pilot, lambda layout=layout: app.fleet_screen.nodes.layout == layout)


async def test_keys_and_abbreviations_win_over_added_actions() -> None:
    fleet = FakeFleet(3, settings=Settings(dashboard=DashboardSettings(keys={"show_map": "p", "help": "L"})))
    app = Dashboard(fleet)
    async with app.run_test() as pilot:
        await until(pilot, lambda: fleet.started)
        names = {"fil": "filter", "pro": "problems", "proc": "processes", "file": "files", "log": "logs"}
        assert {line: app.commands.parse(line).command.name for line in names} == names
        await pilot.press("p", "L")
        await until(pilot, lambda: isinstance(app.screen, HelpScreen))
        assert app.fleet_screen.nodes.layout == "map"
