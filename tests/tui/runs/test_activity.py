"""The activity log, its formatting and its screen."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Sequence
from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.errors import UsageError
from gridtui.exec import ExecResult, ExecStatus, Task, log, summary
from gridtui.ops.audit import AuditRecord
from gridtui.ops.audit import log as audit_log
from gridtui.playbooks.artefacts import StoredRun
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.jobs.job_screen import JobScreen
from gridtui.tui.jobs.screen import JobsScreen
from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.kit.inputs import Prompt
from gridtui.tui.kit.text import width
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.runs import activity, activity_log
from gridtui.tui.runs.activity import Activity, ActivityKind
from gridtui.tui.runs.activity_screen import ActivityLines, ActivityScreen
from gridtui.tui.runs.catalog_screen import PlaybooksScreen
from gridtui.tui.runs.exec_screen import ExecScreen
from gridtui.tui.runs.operations import ExecOperation
from gridtui.tui.runs.playbook_screen import PlaybookScreen
from gridtui.tui.runs.push_screen import PushScreen
from gridtui.tui.runs.results import ResultGroupLines
from gridtui.tui.shells import ShellSession, describe_exit

from ..fakes.fleet import FakeFleet, mixed_fleet
from ..fakes.jobs import fill_queue
from ..screens import WIDE, make_dashboard, notifications, screen_text, until, wait_for_start

FREE = Settings(guard=GuardSettings(confirm_above=1000))


async def opened(pilot: Pilot[int], app: Dashboard, words: str = "") -> ActivityLines:
    """Open the activity screen and wait for `words`."""
    await pilot.press("A")
    await until(pilot, lambda: isinstance(app.screen, ActivityScreen) and words in screen_text(app))
    return app.screen.query_one(ActivityLines)


async def ran(pilot: Pilot[int], app: Dashboard, command: str = "hostname", wait: bool = True) -> ExecOperation:
    """Run a command on all nodes, and go back."""
    await pilot.press("asterisk", "x")
    await until(pilot, lambda: isinstance(app.screen, ExecScreen) and isinstance(app.focused, Prompt))
    app.screen.query_one(Prompt).value = command
    await pilot.press("enter")
    await until(pilot, lambda: app.context.fleet.ran and app.context.fleet.ran[-1][0].command == command)  # type: ignore[attr-defined]
    screen = app.navigator.run_screen("exec")
    if wait:
        await until(pilot, lambda: not screen.running)
    await pilot.press("tab", "backspace")
    await until(pilot, lambda: app.screen is app.fleet_screen)
    operation = screen.operation
    assert isinstance(operation, ExecOperation)
    return operation


async def pushed(pilot: Pilot[int], app: Dashboard, folder: Path) -> None:
    """Push a folder to all nodes, and go back."""
    await pilot.press("asterisk", "P")
    await until(pilot, lambda: isinstance(app.screen, PushScreen) and isinstance(app.focused, Prompt))
    app.screen.query_one("#sources", Prompt).value = str(folder)
    await pilot.press("enter")
    app.screen.query_one("#destination", Prompt).value = "/srv"
    await pilot.press("enter")
    screen = app.navigator.run_screen("push")
    await until(pilot, lambda: screen.operation is not None and not screen.running)
    await pilot.press("backspace")
    await until(pilot, lambda: app.screen is app.fleet_screen)


async def go_to(pilot: Pilot[int], app: Dashboard, words: str) -> None:
    """Put the cursor on the line that has these words."""
    lines = app.screen.query_one(ActivityLines)

    def at() -> int | None:
        rows = ("".join(part for part, _ in lines.parts(index)) for index in range(lines.count))
        return next((index for index, row in enumerate(rows) if words in row), None)

    await until(pilot, lambda: at() is not None)
    found = at()
    assert found is not None
    lines.move_cursor(found)
    await pilot.pause()


# ---- entries ----


async def test_running_and_finished_entries_are_listed(tmp_path: Path) -> None:
    fleet = FakeFleet(14, settings=FREE)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await ran(pilot, app)
        await pushed(pilot, app, tmp_path)
        fleet.held = set(list(fleet.nodes)[:3])
        await ran(pilot, app, "sleep 9", wait=False)
        await until(pilot, lambda: len(app.navigator.run_screen("exec").operation_nodes()) == 14)
        app.context.activity.record_change("drained [b]web03[/]", ["web03"])
        app.context.activity.record_change("TERM to 4711", ["web03"], error="no such process")
        lines = await opened(pilot, app, "1 running")
        text = screen_text(app)
        assert "hostname" in text and f"{tmp_path}"[:20] in text and "drained [b]web03[/]" in text
        assert "▸" in "".join(part for part, _ in lines.parts(0)) and "sleep 9" in lines.parts(0)[3][0]
        assert "✖ refused" in text and "no such process" in text
        await go_to(pilot, app, "sleep 9")
        fleet.let_go()
        await until(pilot, lambda: not app.navigator.run_screen("exec").running)
        app.on_data_changed()
        await until(pilot, lambda: "running  " not in screen_text(app).splitlines()[1])
        await go_to(pilot, app, "hostname")
        await until(pilot, lambda: "failed " in screen_text(app) and "web06" in screen_text(app))  # by node set, below


async def test_an_empty_log() -> None:
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(pilot, app, "no activity yet")
        for key in ("enter", "r", "R", "F", "space", "o", "s", "v", "V"):
            await pilot.press(key)
        assert isinstance(app.screen, ActivityScreen)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)


async def test_earlier_commands_are_reopened() -> None:
    app = make_dashboard(FakeFleet(14, settings=FREE))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        first = await ran(pilot, app)
        await ran(pilot, app, "uptime")
        await opened(pilot, app, "uptime")
        await go_to(pilot, app, "hostname")
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen))
        screen = app.screen
        assert isinstance(screen, ExecScreen) and screen.operation is first
        assert "hostname" in screen_text(app).splitlines()[1] and "three" in screen_text(app)
        assert app.focused is screen.query_one(ResultGroupLines)
        await pilot.press("backspace")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await go_to(pilot, app, "uptime")
        await pilot.press("enter")
        await until(pilot, lambda: app.screen is screen and "uptime" in screen_text(app).splitlines()[1])


async def test_the_joblog_of_others_is_shown_and_run_again() -> None:
    fleet = FakeFleet(5)
    one, two, *_ = fleet.nodes
    outcomes = [
        ExecResult(one, ExecStatus.OK, 0, b"kept nowhere", seconds=2.5),
        ExecResult(two, ExecStatus.FAILED, 3, error="", seconds=1.0),
        ExecResult("gone\x1b[2J", ExecStatus.UNREACHABLE, layer="tcp", error="refused"),
    ]
    log.write(Task("make all", sudo=True), outcomes, fleet.now - 7200)
    log.write(Task("cat", stdin=b"secret"), outcomes, fleet.now - 3600)
    (log.log_directory() / "20200101T000000.000000Z-ffffff.json").write_text("{damaged")
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(pilot, app, "sudo make all")
        assert "2.5s" in screen_text(app) and "\x1b" not in screen_text(app)
        await go_to(pilot, app, "make all")
        await pilot.press("R")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        assert "make all" in screen_text(app) and f"on {two}" in screen_text(app)
        await pilot.press("n")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen))
        assert not fleet.ran
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.focused, ResultGroupLines) or isinstance(app.screen, ActivityScreen))
        app.navigator.go_to(2)
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await go_to(pilot, app, "make all")
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "on 2 nodes" in screen_text(app))
        await pilot.press("y")
        await until(pilot, lambda: fleet.ran)
        task, names = fleet.ran[0]
        assert (task.command, task.sudo, list(names)) == ("make all", True, [one, two])


async def test_prompt_history_comes_from_the_joblog() -> None:
    fleet = FakeFleet(5, settings=FREE)
    for number, command in enumerate(("make all", "date", "make all", "printf '\\n'", "a\nb")):
        log.write(Task(command), [], fleet.now - 100 + number)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("x")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen) and app.screen.query_one(Prompt)._history)
        box = app.screen.query_one(Prompt)
        seen = []
        for _ in range(4):
            await pilot.press("up")
            seen.append(box.value)
        assert seen == ["printf '\\n'", "make all", "date", "date"]
        await pilot.press("down", "enter")
        await until(pilot, lambda: fleet.ran and fleet.ran[-1][0].command == "make all")


async def test_a_joblog_entry_shows_statuses_without_output() -> None:
    fleet = FakeFleet(5)
    outcome = ExecResult(next(iter(fleet.nodes)), ExecStatus.FAILED, 3, b"x", seconds=1.0)
    log.write(Task("cat", stdin=b"secret"), [outcome], fleet.now - 60)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(pilot, app, "cat")
        await pilot.press("r")
        await until(pilot, lambda: "standard input was not stored" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen) and "exit 3" in screen_text(app))
        assert "the output was not stored" in screen_text(app)
        await pilot.press("R")  # the retry is a new command, with output
        await until(pilot, lambda: fleet.ran and not app.navigator.run_screen("exec").running)
        await until(pilot, lambda: "output was not stored" not in screen_text(app))


async def test_a_push_is_opened_and_repeated(tmp_path: Path) -> None:
    fleet = FakeFleet(14, settings=FREE)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pushed(pilot, app, tmp_path)
        await opened(pilot, app, "/srv")
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, PushScreen) and "✖ 1 failed" in screen_text(app))
        await pilot.press("R")
        await until(pilot, lambda: len(fleet.pushed) == 2)
        assert fleet.pushed[1][1] == ("web06",)
        await until(pilot, lambda: not app.navigator.run_screen("push").running)
        await pilot.press("backspace")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await go_to(pilot, app, "14 nodes")
        await pilot.press("r")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "Push this again?" in screen_text(app))
        await pilot.press("y")
        await until(pilot, lambda: len(fleet.pushed) == 3)
        assert len(fleet.pushed[2][1]) == 14


async def test_a_playbooks_run_is_opened_and_run_again() -> None:
    fleet = FakeFleet(5, settings=FREE)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk", "b")
        await until(pilot, lambda: isinstance(app.screen, PlaybooksScreen) and "on all 5 nodes" in screen_text(app))
        await pilot.press("enter")
        screen = app.navigator.playbook_screen
        await until(pilot, lambda: app.screen is screen and not screen.running and screen.run_state.result is not None)
        await pilot.press("backspace", "backspace")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        await opened(pilot, app, "dry run")
        await pilot.press("enter")
        await until(pilot, lambda: app.screen is screen)
        await pilot.press("backspace")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await pilot.press("r")
        await until(pilot, lambda: len(fleet.played) == 2)
        assert isinstance(app.screen, PlaybookScreen)


async def test_jobs_are_opened_and_queued_again() -> None:
    fleet = mixed_fleet(8, ticks=4, settings=FREE)
    fill_queue(fleet.jobs, fleet.now)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(pilot, app, "render")
        await go_to(pilot, app, "[] render")
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await pilot.press("r")
        await until(pilot, lambda: "gridtui job submit" in screen_text(app))
        await pilot.press("R")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen) and "Retry the failed" in screen_text(app))
        await pilot.press("y")
        await until(pilot, lambda: "queued again" in screen_text(app) or "nothing to retry" in screen_text(app))
        lines = app.screen.query_one(ActivityLines)
        single = next(one for one in lines._entries if one.kind is ActivityKind.JOB and "[]" not in one.description)
        await go_to(pilot, app, single.description)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobScreen))


# ---- node actions ----


async def test_node_keys_and_marks() -> None:
    fleet = FakeFleet(14, settings=FREE)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await ran(pilot, app)
        app.context.activity.record_change("drained web03", ["web03"])
        lines = await opened(pilot, app, "drained")
        await go_to(pilot, app, "hostname")
        await pilot.press("F")
        await until(pilot, lambda: app.context.marks.names == ["web06"])
        assert "1 node marked: web06" in screen_text(app)
        await go_to(pilot, app, "drained web03")
        await pilot.press("space")
        await until(pilot, lambda: set(app.context.marks.names) == {"web03", "web06"})
        await go_to(pilot, app, "drained web03")
        assert lines.marker(lines.cursor) == "*"
        await pilot.press("o")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await pilot.press("enter")  # a change opens its node
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await pilot.press("x")
        await until(pilot, lambda: isinstance(app.screen, ExecScreen))
        assert "on 2 marked nodes" in screen_text(app)
        await pilot.press("escape", "escape")  # from the line to the results, and back
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await pilot.press("P")
        await until(pilot, lambda: isinstance(app.screen, PushScreen) and "marked nodes" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, ActivityScreen))
        await pilot.press("b")
        await until(pilot, lambda: isinstance(app.screen, PlaybooksScreen) and "marked nodes" in screen_text(app))


async def test_tabs() -> None:
    app = make_dashboard(FakeFleet(14, settings=FREE))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await ran(pilot, app)
        app.context.activity.record_change("drained web03", ["web03"])
        await opened(pilot, app, "drained")
        await pilot.press("v", "v")
        await until(pilot, lambda: "drained" not in screen_text(app) and "hostname" in screen_text(app))
        await pilot.press("V", "V", "V", "V")
        await until(pilot, lambda: "drained" in screen_text(app) and "hostname" not in screen_text(app))


async def test_manual_changes_are_listed() -> None:
    fleet = mixed_fleet(8, ticks=4, settings=FREE)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        name = next(iter(fleet.nodes))
        app.navigator.open_node(name)
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        await pilot.press("D")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await opened(pilot, app, f"{name} is drained")
        assert app.context.activity.entries()[0].names == (name,)


# ---- shells ----


class FakeTerminal:
    """Records the opened shells and returns the given exit statuses."""

    def __init__(self, app: Dashboard, *statuses: int | None) -> None:
        self.opened: list[str] = []
        self.banners: list[str] = []
        self._statuses = list(statuses)
        app.context.shells.run_shell = self.run

    async def run(self, shell: ShellSession, words: Sequence[str], content: str) -> int | None:
        self.opened.append(shell.node)
        self.banners.append(content)
        return self._statuses.pop(0) if self._statuses else 0


@pytest.fixture(autouse=True)
def _no_tmux(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TMUX", raising=False)


async def test_shells_are_listed_and_reopened() -> None:
    app = make_dashboard(FakeFleet(14, settings=FREE))
    front = FakeTerminal(app, 0, 255, None, 0)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        first = app.fleet_screen.nodes.table.node
        assert first is not None
        await pilot.press("s")
        await until(pilot, lambda: front.opened == [first])
        await pilot.press("j", "s")
        await until(pilot, lambda: len(front.opened) == 2)
        await until(pilot, lambda: f"{front.opened[1]}: ssh exited with status 255" in "\n".join(notifications(app)))
        await pilot.press("j", "s")
        await until(pilot, lambda: "is suspended" in "\n".join(notifications(app)))
        await opened(pilot, app, "stopped")
        text = screen_text(app)
        assert "● closed" in text and "▲ lost" in text and "status 255" in text
        await pilot.press("enter")  # resumes the suspended shell
        await until(pilot, lambda: len(front.opened) == 4)
        assert front.opened[3] == front.opened[2] and len(app.context.shells.opened) == 3
        app.on_data_changed()
        await go_to(pilot, app, f"shell on {front.opened[1]}")
        await pilot.press("R")
        await until(pilot, lambda: len(front.opened) == 5)
        await pilot.press("s")
        await until(pilot, lambda: len(front.opened) == 6)
        assert set(front.opened[4:]) == {front.opened[1]}


async def test_shells_open_in_sequence_and_many_need_confirmation() -> None:
    fleet = FakeFleet(14, settings=FREE)
    app = make_dashboard(fleet)
    front = FakeTerminal(app, 255, 0, -2, 0)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        names = list(fleet.nodes)
        app.context.marks.set(names[:4])
        await pilot.press("s")
        await until(pilot, lambda: len(front.opened) == 3)  # the third was left by Ctrl-C while it connected
        assert front.opened == names[:3] and "(2 of 4)" in front.banners[1]
        await until(pilot, lambda: "SIGINT" in "\n".join(notifications(app)))
        app.context.marks.set(names[:5])
        await pilot.press("s")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        assert "on 5 nodes" in screen_text(app) and "one at a time" in screen_text(app)
        await pilot.press("n")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        await pilot.press("s")
        await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
        await pilot.press("y")
        await until(pilot, lambda: front.opened == [*names[:3], *names[:5]])


@pytest.mark.parametrize("where", ["node", "exec", "push", "jobs", "job"])
async def test_a_shell_from_everywhere(where: str, tmp_path: Path) -> None:
    fleet = mixed_fleet(38, ticks=4, settings=FREE)
    fill_queue(fleet.jobs, fleet.now)
    app = make_dashboard(fleet)
    front = FakeTerminal(app)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        wanted = ""
        if where == "node":
            app.navigator.open_node("web03")
            await until(pilot, lambda: isinstance(app.screen, NodeScreen))
            wanted = "web03"
        elif where == "exec":
            await ran(pilot, app)
            app.navigator.show(app.navigator.run_screen("exec"))
            await until(pilot, lambda: isinstance(app.screen, ExecScreen) and isinstance(app.focused, ResultGroupLines))
            await pilot.press("s")
            await until(pilot, lambda: "select one" in screen_text(app))
            groups = app.screen.query_one(ResultGroupLines)
            await pilot.press("enter", "down")
            await until(pilot, lambda: len(groups.selected_nodes) == 1)
            (wanted,) = groups.selected_nodes
        elif where == "push":
            await pushed(pilot, app, tmp_path)
            app.navigator.show(app.navigator.run_screen("push"))
            await until(pilot, lambda: isinstance(app.screen, PushScreen))
            await until(pilot, lambda: app.screen.query_one("#table").has_focus)
            (wanted,) = app.navigator.run_screen("push").rows.selected_nodes
        else:
            job = next(one for one in fleet.jobs.list() if one.node in fleet.nodes)
            wanted = str(job.node)
            if where == "job":
                app.navigator.open_job(job.id)
                await until(pilot, lambda: isinstance(app.screen, JobScreen) and app.screen.selected_job() is not None)
            else:
                app.navigator.open_array(job.id.number) if job.id.index is not None else app.navigator.open_jobs()
                await until(pilot, lambda: isinstance(app.screen, JobsScreen) and "render" in screen_text(app))
                screen = app.screen
                assert isinstance(screen, JobsScreen)
                for _ in range(60):
                    if (here := screen.selected_job()) is not None and here.node in fleet.nodes:
                        break
                    await pilot.press("down")
                    await pilot.pause()
                assert here is not None
                wanted = str(here.node)
        await pilot.press("s")
        await until(pilot, lambda: front.opened == [wanted])


@pytest.mark.invariant
async def test_no_shell_in_read_only_mode() -> None:
    app = make_dashboard(FakeFleet(3, settings=Settings(guard=GuardSettings(read_only=True))))
    front = FakeTerminal(app)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("s")
        await until(pilot, lambda: any("read-only" in one for one in notifications(app)))
        app.context.shells.open(list(app.context.fleet.nodes))
        await pilot.pause()
        assert not front.opened


@pytest.mark.parametrize(
    ("status", "words"),
    [(0, None), (1, None), (130, None), (255, "status 255"), (-9, "SIGKILL"), (-2, "SIGINT"), (-99, "signal 99")],
)
def test_shell_exit_messages(status: int, words: str | None) -> None:
    content = describe_exit("web01", status)
    assert (content is None) if words is None else (content is not None and words in content)


@pytest.mark.parametrize("where", ["fleet", "node", "activity"])
async def test_commands_with_arguments(where: str) -> None:
    fleet = FakeFleet(14, settings=FREE)
    app = make_dashboard(fleet)
    front = FakeTerminal(app)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        name = next(iter(fleet.nodes))
        app.context.marks.set([name])
        if where == "node":
            app.navigator.open_node(name)
            await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        elif where == "activity":
            await opened(pilot, app)
        await pilot.press("colon", *"shell ", *name, "enter")
        await until(pilot, lambda: front.opened == [name])
        await pilot.press("colon", *"exec uptime -p", "enter")
        await until(pilot, lambda: fleet.ran)
        task, names = fleet.ran[0]
        assert (task.command, list(names)) == ("uptime -p", [name])
        await until(pilot, lambda: isinstance(app.screen, ExecScreen) and not app.screen.running)
        fleet.held = {name}
        await pilot.press("colon", *"exec sleep 9", "enter")
        await until(pilot, lambda: len(fleet.ran) == 2)
        with pytest.raises(UsageError, match="still running"):
            app.navigator.run_command("date", [name])
        fleet.let_go()
        await until(pilot, lambda: not app.navigator.run_screen("exec").running)


# ---- formatting and limits ----


@pytest.mark.parametrize("cells", [8, 20, 40, 60, 89, 120, 200])
@pytest.mark.parametrize(
    "entry",
    [
        Activity(1, ActivityKind.EXEC, "x", 0.0),
        Activity(1, ActivityKind.PUSH, "データ[b]\x1b[2J" * 40, 1e9, ("a",), 1, 3.5, True, 40.0, (("ok", 3),)),
        Activity(
            1,
            ActivityKind.JOB,
            "12[] render",
            1e9,
            (),
            100_000,
            None,
            True,
            100.0,
            (("running", 7), ("failed", 99_993)),
        ),
        Activity(
            1,
            ActivityKind.CHANGE,
            "TERM",
            1e9,
            ("a", "b"),
            2,
            status_counts=(("refused", 1),),
            note="\x1b]0;x\x07" * 30,
        ),
        Activity(1, ActivityKind.SHELL, "shell", 1e9, ("a\x9b",), 1, 1e7, status_counts=(("no word of ours", 2),)),
    ],
)
def test_lines_fit_their_columns(entry: Activity, cells: int) -> None:
    built = "".join(words for words, _ in activity.format_entry(entry, 1e9 + 7, cells))
    assert built.isprintable()
    assert width(built) <= max(cells, 34)
    for line in activity.format_details(entry, ",".join, {"ok": ["a\x1b"] * 50, "failed": ["b"]}, max(8, cells)):
        assert all(words.isprintable() for words, _ in line)


def test_running_entries_come_first_then_the_newest() -> None:
    entries = [
        Activity(number, kind, str(number), float(number), running=running)
        for number, (kind, running) in enumerate(
            [
                (ActivityKind.EXEC, False),
                (ActivityKind.JOB, True),
                (ActivityKind.PUSH, False),
                (ActivityKind.EXEC, True),
                (ActivityKind.SHELL, False),
            ]
        )
    ]
    assert [one.id for one in activity.select_entries(entries, "all")] == [3, 1, 4, 2, 0]
    assert [one.id for one in activity.select_entries(entries, "running")] == [3, 1]
    assert [one.id for one in activity.select_entries(entries, "exec")] == [3, 0]


def test_failed_statuses_come_first() -> None:
    assert activity.count_statuses(["ok", "ok", "failed", "timeout", "failed"]) == (
        ("failed", 2),
        ("timeout", 1),
        ("ok", 2),
    )


async def test_old_output_is_discarded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(activity_log, "MAX_OUTPUT_BYTES", 1500)
    fleet = FakeFleet(3)
    app = make_dashboard(fleet)
    operations = []
    for number in range(4):
        operation = ExecOperation(Task(f"echo {number}"), ["web01", "web02"], fleet.now + number)
        for name, output in (("web01", b"a" * 500), ("web02", b"b" * 500)):
            operation.results.add(ExecResult(name, ExecStatus.OK, 0, output))
        operation.finish(fleet.now + number)
        app.context.activity.add(operation)
        operations.append(operation)
    assert [one.output_missing for one in operations] == [True, True, True, False]
    assert [one.results.size for one in operations] == [0, 0, 0, 1000]
    assert operations[0].statuses() == {"web01": "ok", "web02": "ok"}
    assert len(operations[0].results.groups()) == 1


async def test_the_number_of_entries_is_bounded() -> None:
    app = make_dashboard(FakeFleet(3))
    for number in range(3 * activity_log.MAX_ENTRIES):
        operation = ExecOperation(Task("true"), ["web01"], float(number))
        if number:  # the first one keeps running
            operation.finish(float(number))
        app.context.activity.add(operation)
        app.context.activity.record_change(str(number))
    entries = app.context.activity.entries()
    assert sum(one.kind is ActivityKind.EXEC for one in entries) == activity_log.MAX_ENTRIES + 1
    assert sum(one.kind is ActivityKind.CHANGE for one in entries) == activity_log.MAX_ENTRIES
    assert any(one.running for one in entries)


def test_joblog_round_trip() -> None:
    outcomes = [
        ExecResult("a", ExecStatus.OK, 0, b"out", b"err", seconds=1.5),
        ExecResult("b", ExecStatus.UNREACHABLE, layer="tcp", error="refused", left=True),
    ]
    log.write(Task("date"), outcomes, 1e9)
    (one,) = log.read_all()
    assert one.outcomes == tuple(dataclasses.replace(outcome, stdout=b"", stderr=b"") for outcome in outcomes)
    assert one.failed == ("b",) and summary.find_left_running(one.outcomes) == ["b"]


async def test_dry_runs_change_nothing_and_queued_jobs_do_not_run() -> None:
    fleet = FakeFleet(14, settings=FREE)
    fill_queue(fleet.jobs, fleet.now)
    fleet.stored_runs = [
        StoredRun("1", Path("/x"), fleet.now, ("old",), tuple("abc"), True, (), dict.fromkeys("abc", "changed"))
    ]
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("asterisk", "b", "enter")
        await until(pilot, lambda: fleet.played and not app.navigator.running())
        await pilot.press("h")
        await until(pilot, lambda: "3 would change" in screen_text(app))
        await opened(pilot, app, "▸ 2 running  ○ 3 waiting")
        assert screen_text(app).count("would change") == 2 and "changed" not in screen_text(app)
        running = activity.select_entries(app.context.activity.entries(), "running")
        assert [entry.description for entry in running] == ["5 train", "2[] render"]


async def test_the_audit_log_adds_changes_from_outside_the_dashboard() -> None:
    app = make_dashboard(FakeFleet(4, settings=FREE))
    names = list(app.context.fleet.nodes)
    audit_log.append([AuditRecord("provision", "profile gpu", {"changed": names[:1], "failed": names[1:2]})])
    log.write(Task("uptime"), [ExecResult(names[2], ExecStatus.OK, 0)], time.time(), ())
    audit_log.append([AuditRecord("exec", "uptime", {"ok": names[2:3]})])
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(pilot, app, "provision profile gpu")
        entries = sorted(app.context.activity.entries(), key=lambda entry: entry.kind)
        assert [(one.kind, one.description, one.failed) for one in entries] == [
            ("audit", "provision profile gpu", (names[1],)),
            ("exec", "uptime", ()),
        ]


async def test_audit_entries_are_not_hidden_by_other_changes_at_the_same_time() -> None:
    app = make_dashboard(FakeFleet(4, settings=FREE))
    names = list(app.context.fleet.nodes)
    audit_log.append([AuditRecord("push", f"file{number}", {"ok": names}) for number in range(3)])
    log.write(Task("uptime"), [ExecResult(name, ExecStatus.OK, 0) for name in names], time.time(), ())
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(pilot, app, "file0")
        listed = sorted(one.description for one in app.context.activity.entries())
        assert listed == ["file0", "file1", "file2", "uptime"]


async def test_a_logged_command_takes_the_place_of_one_audit_record() -> None:
    fleet = FakeFleet(3)
    names = list(fleet.nodes)
    task = Task("login --password=hunter2", sudo=True)
    for status in ("ok", "ok", "failed"):
        audit_log.append([AuditRecord("exec", f"sudo {task.command}", {status: names})])
    log.write(task, [ExecResult(name, ExecStatus.OK, 0) for name in names], fleet.now)
    app = make_dashboard(fleet)
    async with app.run_test():
        await app.context.activity.poll()
        entries = [(entry.kind, entry.ok) for entry in app.context.activity.entries() if entry.kind != "job"]
        assert sorted(entries) == [("audit", False), ("audit", True), ("exec", True)]
