"""The playbook screens: selection, dry runs, runs and stored runs. One test uses real Ansible on this machine."""

from __future__ import annotations

import asyncio
import itertools
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.errors import LockedError
from gridtui.fleet import Fleet
from gridtui.playbooks.artefacts import StoredRun
from gridtui.playbooks.model import PlaybookLoss, PlaybookPlan, TaskResult, TaskStarted, TaskState
from gridtui.settings import GuardSettings, PlaybookSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.dialogs import ConfirmScreen, SecretScreen
from gridtui.tui.kit.inputs import Prompt
from gridtui.tui.kit.output import OutputLines
from gridtui.tui.runs import catalog_screen
from gridtui.tui.runs.catalog_screen import PlaybooksScreen
from gridtui.tui.runs.history_screen import RunsScreen
from gridtui.tui.runs.playbook_grid import TaskGrid
from gridtui.tui.runs.playbook_screen import PlaybookScreen

from ..fakes.fleet import FakeFleet
from ..fakes.playbooks import BASE, DIFF, FIREWALL, MOTD, successful_run
from ..screens import WIDE, make_dashboard, notifications, screen_text, until, wait_for_start

MANY = Settings(guard=GuardSettings(confirm_above=1000))


async def open_catalog(pilot: Pilot[int], app: Dashboard) -> PlaybooksScreen:
    """Open the playbook list for all nodes."""
    await wait_for_start(app, pilot)
    await pilot.press("asterisk", "b")
    await until(pilot, lambda: isinstance(app.screen, PlaybooksScreen))
    await pilot.pause()
    return app.navigator.playbooks_screen


async def ended(pilot: Pilot[int], app: Dashboard) -> PlaybookScreen:
    """The run's screen, once the run is over."""
    screen = app.navigator.playbook_screen
    await until(pilot, lambda: app.screen is screen and not screen.running and screen.run_state.result is not None)
    await pilot.pause()
    return screen


def pane(app: Dashboard) -> list[str]:
    """The lines below the grid."""
    lines = app.screen.query_one(OutputLines)
    return ["".join(words for words, _ in lines.parts(index)).rstrip() for index in range(lines.count)]


@pytest.mark.quick
async def test_a_dry_run_is_reviewed_and_applied() -> None:
    fleet = FakeFleet(14, settings=MANY)
    fleet.story = successful_run
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await open_catalog(pilot, app)
        assert "on all 14 nodes" in screen_text(app) and "your own" in screen_text(app)
        await pilot.press("enter")
        screen = await ended(pilot, app)
        plan, names = fleet.played[0]
        assert plan == PlaybookPlan((MOTD,), check=True, diff=True) and names == tuple(fleet.nodes)
        assert "14 would change" in screen_text(app) and "nothing was changed yet" in screen_text(app)
        assert pane(app)[0] == "■ motd : Write the rules"
        assert pane(app).count("+hello [red]you[/]") == 1
        assert isinstance(app.focused, OutputLines)
        await pilot.press("enter")  # no confirmation: reviewed, unguarded and below the node limit
        await until(pilot, lambda: len(fleet.played) == 2)
        await ended(pilot, app)
        assert fleet.played[1] == (PlaybookPlan((MOTD,), diff=True), tuple(fleet.nodes))
        assert "14 changed" in screen_text(app)
        await pilot.press("r")
        await until(pilot, lambda: "not a dry run" in screen_text(app))
        await pilot.press("escape", "escape")
        await until(pilot, lambda: app.screen is app.navigator.playbooks_screen)
        assert not screen.running


@pytest.mark.quick
async def test_a_guarded_playbook_needs_confirmation_and_shows_guards() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("end", "enter")
        screen = await ended(pilot, app)
        assert "2 nodes failed" in screen_text(app)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        assert "rolls back after 60 s" in screen_text(app)
        await pilot.press("n")
        await until(pilot, lambda: "nothing was run" in screen_text(app))
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: "guards" in screen_text(app) and "armed, 41 s left" in screen_text(app))
        assert "batch 1 of 2" in screen_text(app) and "confirmed" in screen_text(app)
        fleet.let_go()
        await ended(pilot, app)
        assert fleet.played[-1][0] == PlaybookPlan((FIREWALL,), diff=True)
        await pilot.press("f")
        await until(pilot, lambda: "✖ failed: motd : Write the rules" in pane(app))
        assert "  no space left on device: [b]/etc·[2J" in pane(app)
        await pilot.press("R")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: fleet.played[-1][1] != tuple(fleet.nodes))
        assert set(fleet.played[-1][1]) >= {list(fleet.nodes)[1], list(fleet.nodes)[2]}
        fleet.let_go()
        await ended(pilot, app)
        removed, *kept = screen.run_state.names
        fleet.nodes = {name: node for name, node in fleet.nodes.items() if name != removed}
        await pilot.press("U")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: fleet.rollbacks and not screen.running)
        assert fleet.rollbacks[0][0] == "20260921T141320-0f3a"
        assert fleet.rollbacks[0][1] == fleet.fold(kept)
        await until(pilot, lambda: "rolled-back" in screen_text(app))


@pytest.mark.quick
async def test_options_marks_and_input() -> None:
    fleet = FakeFleet(4, settings=MANY)
    fleet.story = successful_run
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        screen = await open_catalog(pilot, app)
        await pilot.press("u", "enter")
        await until(pilot, lambda: "motd cannot be undone" in screen_text(app))
        await pilot.press("down", "space", "down", "space", "w", "d", "m", "p")
        await pilot.press("v")
        await until(pilot, lambda: isinstance(app.focused, Prompt))
        await pilot.press(*"nonsense", "enter")
        await until(pilot, lambda: "use name=value" in screen_text(app))
        box = screen.query_one(Prompt)
        box.value = 'ports=[22,80] name="two words" on=true'
        await pilot.press("enter")
        await until(pilot, lambda: not isinstance(app.focused, Prompt))
        await pilot.press("b", *"1,50%", "enter")
        await until(pilot, lambda: not isinstance(app.focused, Prompt))
        await pilot.press("b", *"x", "escape")
        await until(pilot, lambda: not isinstance(app.focused, Prompt))
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: isinstance(app.screen, SecretScreen))
        await pilot.press(*"s3cret")
        assert "s3cret" not in screen_text(app)
        await pilot.press("enter")
        await ended(pilot, app)
        assert fleet.secret == "s3cret"
        plan = fleet.played[0][0]
        assert plan == PlaybookPlan(
            (BASE, FIREWALL),
            diff=False,
            undo=True,
            batches=("1", "50%"),
            window=120.0,
            skip_matching=True,
            extra={"ports": [22, 80], "name": "two words", "on": True},
            become_password=True,
        )


async def test_a_run_continues_in_the_background_and_can_be_stopped() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=(80, 24)) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        screen = app.navigator.playbook_screen
        await until(pilot, lambda: screen.running and app.screen is screen and "1 running" in screen_text(app))
        await pilot.press("backspace", "escape")
        await until(pilot, lambda: app.screen is app.fleet_screen and "playbook running on 1" in screen_text(app))
        await pilot.press("b")  # shows the running playbook, not the list
        await until(pilot, lambda: app.screen is screen)
        await pilot.press("q")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "still running" in screen_text(app))
        await pilot.press("n")
        await until(pilot, lambda: app.screen is screen)
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "Stop the playbook" in screen_text(app))
        await pilot.press("n")
        await until(pilot, lambda: app.screen is screen)
        assert not screen.stop_requests
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await ended(pilot, app)
        assert "1 cancelled" in screen_text(app)


async def test_an_unseen_result_is_shown_next() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=(100, 30)) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("enter", "backspace", "escape")
        await until(pilot, lambda: app.screen is app.fleet_screen and not app.navigator.playbook_screen.running)
        if not app.navigator.playbook_screen.result_seen:
            await pilot.press("b")
            await until(pilot, lambda: app.screen is app.navigator.playbook_screen)
            await pilot.press("escape", "escape")
        await until(pilot, lambda: app.navigator.playbook_screen.result_seen)
        await pilot.press("b")
        await until(pilot, lambda: app.screen is app.navigator.playbooks_screen)


@pytest.mark.invariant
async def test_read_only_mode_allows_only_dry_runs() -> None:
    fleet = FakeFleet(4, settings=Settings(guard=GuardSettings(read_only=True)))
    fleet.story = successful_run
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("enter")
        await ended(pilot, app)
        await pilot.press("r")
        await until(pilot, lambda: any("read-only" in words for words in notifications(app)))
        assert len(fleet.played) == 1


@pytest.mark.quick
async def test_inspecting_a_task_and_a_node() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("enter")
        screen = await ended(pilot, app)
        await pilot.press("escape", "down", "down", "left", "left")
        grid = screen.query_one(TaskGrid)
        assert grid.column == 2
        await pilot.press("enter")
        name = grid.node
        await until(
            pilot, lambda: pane(app)[0].startswith("● ok") and "■ would change motd : Write the rules" in pane(app)
        )
        assert f" {name}  task 3 of 5 motd : Write the rules" in screen_text(app)
        await pilot.press("right")  # below, lines move sideways
        assert grid.column == 2
        await pilot.press("l")
        await until(pilot, lambda: any("task 5: motd" in line for line in pane(app)))


STORED_EVENTS = """
{"time": 1790000001.0, "event": "TaskStarted", "number": 1, "task": "Greet", "role": "", "play": "all"}
{"time": 1790000002.0, "event": "TaskResult", "node": "web06", "number": 1, "task": "Greet", \
"state": "changed", "role": "", "seconds": 0.4,
 cut off
{"time": 1790000002.0, "event": "TaskResult", "node": "web06", "number": 1, "task": "Greet\\u001b[2J", \
"state": "changed", "role": "", "seconds": 0.4, "text": "", "diff": "-a\\n+b"}
{"time": 1790000003.0, "event": "TaskResult", "node": "db01", "number": 1, "task": "Greet", \
"state": "exploded", "role": "", "seconds": 0, "text": "", "diff": ""}
{"time": 1790000003.0, "event": "Guarded", "node": "web06", "state": "armed", "left": 60.0}
{"time": 1790000003.0, "event": "Said", "node": "", "text": "a warning", "alarm": false}
[]
"""


@pytest.mark.quick
async def test_stored_runs_are_listed_and_opened(tmp_path: Path) -> None:
    (tmp_path / "events.jsonl").write_text(STORED_EVENTS)
    (tmp_path / "outcomes.json").write_text(
        '{"outcomes": [{"node": "web06", "status": "changed", "ok": 1, "changed": 1, "failed": 0, "skipped": 0, '
        '"seconds": 0.4, "error": "", "evidence": "", "layer": null}, {"node": "db01", "status": "odd"}]}'
    )
    fleet = FakeFleet(14, settings=MANY)
    outcomes = {"web06": "changed", "web07": "failed", "web03": "failed"}
    fleet.stored_runs = [
        StoredRun("20260921T141300-aaaa", tmp_path, fleet.now - 9000, ("base",), ("db01",), True, (), None),
        StoredRun("20260921T141320-0f3a", tmp_path, fleet.now - 60, ("motd",), ("web06", "db01"), False, (), outcomes),
    ]
    app = make_dashboard(fleet)
    async with app.run_test(size=(100, 30)) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("h")
        await until(pilot, lambda: isinstance(app.screen, RunsScreen) and "2 stored" in screen_text(app))
        assert "✖ 2 failed web[03,07]" in screen_text(app)
        assert "base (dry run)" in screen_text(app) and "interrupted" in screen_text(app)
        await pilot.press("enter")
        await until(pilot, lambda: app.screen is app.navigator.playbook_screen)
        await until(pilot, lambda: "+b" in pane(app))
        assert "■ Greet" in pane(app)
        await pilot.press("R")
        await until(pilot, lambda: "select the playbook with b" in screen_text(app))
        assert not fleet.played


@pytest.mark.parametrize(
    ("words", "found"),
    [
        ("", {}),
        ("a=1 b=yes c='x y' d=", {"a": "1", "b": True, "c": "x y", "d": ""}),
        ("a='\"1\"'", {"a": "1"}),
        ("a=[1,2]", {"a": [1, 2]}),
    ],
)
def test_variables(words: str, found: dict[str, object]) -> None:
    assert catalog_screen.parse_variable_line(words) == found
    assert catalog_screen.parse_variable_line(catalog_screen.format_variables(found)) == found


@pytest.mark.parametrize("words", ["a", "1a=2", "a='", "=x", "a={"])
def test_invalid_variables(words: str) -> None:
    with pytest.raises(Exception, match=r"variable|YAML"):
        catalog_screen.parse_variable_line(words)


async def test_keys_respond_during_a_flood_of_results() -> None:
    """Results of 200 nodes, each with a diff, keep coming until all keys have been answered."""
    fleet = FakeFleet(200, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        screen = app.navigator.playbook_screen
        await until(pilot, lambda: screen.running and app.screen is screen and screen.run_state.tasks)
        run_state = screen.run_state
        names = list(fleet.nodes)
        grid = screen.query_one(TaskGrid)
        await until(pilot, lambda: grid.count == 200 and app.focused is grid)

        async def flood() -> None:
            for number in itertools.count(100):
                run_state.on_progress(TaskStarted(number, f"task {number}"))
                for name in names:
                    run_state.on_progress(TaskResult(name, number, "", TaskState.CHANGED, "", 0.1, "", DIFF))
                await asyncio.sleep(1 / 50)

        pouring = asyncio.create_task(flood())
        for _ in range(12):
            # Compare nodes, not lines: failed nodes move to the top.
            before = grid.node
            app.simulate_key("up" if grid.cursor == grid.count - 1 else "down")  # `press` would wait for a quiet moment
            await until(None, lambda: grid.node != before)  # noqa: B023 - within its turn
        assert pouring.cancel(), "the flood has ended"
        screen.stop()
        await ended(pilot, app)


@pytest.mark.timeout(180)
async def test_a_real_run_on_this_machine(tmp_path: Path) -> None:
    """With real Ansible: a dry run, a real run, an idempotent second run, and the stored runs."""
    target = tmp_path / "greeting"
    folder = tmp_path / "books"
    folder.mkdir()
    (folder / "greet.yml").write_text(
        "# Greet\n- name: Greet [b]you[/]\n  hosts: all\n  gather_facts: false\n  tasks:\n"
        f"    - name: Write it\n      ansible.builtin.copy:\n"
        f"        dest: {target}\n        content: hello\n        mode: '0600'\n"
    )
    inventory = tmp_path / "inventory.yaml"
    inventory.write_text(
        "all:\n  hosts:\n    here:\n      ansible_connection: local\n"
        f"      ansible_python_interpreter: {sys.executable}\n"
    )
    app = Dashboard(Fleet.open([inventory], Settings(playbooks=PlaybookSettings(paths=(str(folder),)))))
    try:
        async with app.run_test(size=(100, 30)) as pilot:
            await open_catalog(pilot, app)
            assert "Greet [b]you[/]" in screen_text(app)
            await pilot.press("enter")
            await ended(pilot, app)
            assert "■ Write it" in pane(app) and any(line.startswith("+hello") for line in pane(app))
            assert "1 would change" in screen_text(app) and not target.exists()
            await pilot.press("enter")
            await until(pilot, target.exists)
            screen = await ended(pilot, app)
            assert "1 changed" in screen_text(app) and target.read_text() == "hello"
            await pilot.press("escape", "escape")
            await until(pilot, lambda: app.screen is app.navigator.playbooks_screen)
            await pilot.press("r")
            await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
            await pilot.press("y")
            await until(pilot, lambda: screen.running)
            await ended(pilot, app)
            assert "● 1 ok" in screen_text(app)
            await pilot.press("h")
            await until(pilot, lambda: isinstance(app.screen, RunsScreen) and "3 stored" in screen_text(app))
            await pilot.press("down", "enter")
            await until(pilot, lambda: app.screen is screen and "■ Write it" in pane(app))
    finally:
        await app.context.fleet.close()


@pytest.mark.parametrize("theme", ["gridtui-light", "gridtui-contrast", "ansi-dark", "ansi-light", "nord"])
async def test_every_theme(theme: str) -> None:
    fleet = FakeFleet(6, settings=MANY)
    app = make_dashboard(fleet)
    app.theme = theme
    async with app.run_test(size=(60, 20)) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("end", "r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: "■" in screen_text(app) and "✖" in screen_text(app))
        await pilot.press("f", "d", "l", "escape", "left", "enter")
        await pilot.pause()
        fleet.let_go()
        await ended(pilot, app)
        await pilot.press("h", "escape", "escape", "escape", "escape", "o")
        await until(pilot, lambda: "66 C" in screen_text(app) or app.screen is not app.fleet_screen)


async def test_a_refused_run_is_reported_and_can_be_retried() -> None:
    fleet = FakeFleet(3, settings=MANY)
    fleet.refusal = LockedError("another playbook run is using this inventory")
    app = make_dashboard(fleet)
    async with app.run_test(size=(100, 30)) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("enter")
        await until(
            pilot, lambda: app.screen is app.navigator.playbook_screen and not app.navigator.playbook_screen.running
        )
        await until(pilot, lambda: screen_text(app).count("another playbook run is using this inventory") == 2)
        fleet.refusal = None
        fleet.story = successful_run
        await pilot.press("R")
        await ended(pilot, app)
        assert "3 would change" in screen_text(app)


async def test_jumping_between_sections() -> None:
    fleet = FakeFleet(14, settings=MANY)
    app = make_dashboard(fleet)
    async with app.run_test(size=(100, 30)) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("enter")
        await ended(pilot, app)
        lines = app.screen.query_one(OutputLines)
        assert pane(app)[lines.cursor].startswith("▲ unreachable")
        await pilot.press("n")
        assert pane(app)[lines.cursor].startswith("✖ failed: motd")
        await pilot.press("N")
        assert pane(app)[lines.cursor].startswith("▲ unreachable")


async def test_losses_need_confirmation():
    fleet = FakeFleet(3, settings=MANY)
    fleet.story = successful_run
    fleet.losses = [PlaybookLoss(name, "ssh", "locks out [b]alice", "ssh_users: [alice]") for name in fleet.nodes]
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await open_catalog(pilot, app)
        await pilot.press("enter")
        await ended(pilot, app)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        assert "ssh: locks out [b]alice; keep: ssh_users: [alice]" in screen_text(app)
        await pilot.press("n")
        await ended(pilot, app)
        assert [plan.check for plan, _ in fleet.played] == [True]


async def test_a_playbook_that_reboots_asks_even_after_its_dry_run() -> None:
    fleet = FakeFleet(1, settings=MANY)
    fleet.story = successful_run
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_playbook(PlaybookPlan((replace(BASE, reboots=True),)), ["db01"], dry=True)
        await ended(pilot, app)
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "people are using" in screen_text(app))
        assert [plan.check for plan, _ in fleet.played] == [True]
