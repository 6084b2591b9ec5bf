"""The job screens and the background dispatcher, with fake jobs in a real queue."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.errors import SshError, StateError
from gridtui.jobs.model import AttemptKey, JobId, JobState, Placement, Spec
from gridtui.jobs.placement import NodeExplanation
from gridtui.model import Node
from gridtui.settings import DashboardSettings, GuardSettings, Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.jobs import state
from gridtui.tui.jobs.job_list import JobLines
from gridtui.tui.jobs.job_screen import JobScreen
from gridtui.tui.jobs.screen import JobsScreen
from gridtui.tui.kit.dialogs import ConfirmScreen
from gridtui.tui.kit.output import OutputLines
from gridtui.tui.node.screen import NodeScreen

from ..fakes.fleet import FakeFleet, mixed_fleet
from ..fakes.jobs import fill_queue, ids
from ..gallery import settle
from ..screens import WIDE, make_dashboard, notifications, screen_text, until, wait_for_start


def busy_board(settings: Settings | None = None) -> tuple[FakeFleet, Dashboard]:
    """A fleet with jobs."""
    fleet = mixed_fleet(38, ticks=4, settings=settings)
    fill_queue(fleet.jobs, fleet.now)
    return fleet, make_dashboard(fleet)


async def opened(pilot: Pilot[int], app: Dashboard, words: str = "render") -> JobLines:
    """Open the job list and wait for `words`."""
    await wait_for_start(app, pilot)
    await pilot.press("J")
    await until(pilot, lambda: isinstance(app.screen, JobsScreen) and words in screen_text(app))
    return app.screen.query_one(JobLines)


async def page(pilot: Pilot[int], app: Dashboard, id: JobId) -> JobScreen:
    """Open a job's screen and wait for its data."""
    await wait_for_start(app, pilot)
    app.navigator.open_job(id)
    await until(pilot, lambda: isinstance(app.screen, JobScreen) and app.screen.selected_job() is not None)
    screen = app.screen
    assert isinstance(screen, JobScreen)
    return screen


async def agree(pilot: Pilot[int], app: Dashboard, key: str, answer: str = "y") -> str:
    """Press a key, answer its confirmation dialog and return the dialog's text."""
    await pilot.press(key)
    await until(pilot, lambda: isinstance(app.screen, ConfirmScreen))
    question = screen_text(app)
    await pilot.press(answer)
    await until(pilot, lambda: not isinstance(app.screen, ConfirmScreen))
    return question


# ---- the list ----


async def test_the_order_is_running_waiting_ended() -> None:
    _, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app)
        rows = [line for line in screen_text(app).splitlines() if "2[]" in line]
        shown = screen_text(app)
        order = ["render", "train", "join", "[red]hostile", "words", "flaky", "old"]
        assert [shown.index(f" {name}") for name in order] == sorted(shown.index(f" {name}") for name in order)
        assert rows and "45%" in rows[0]
        assert "▸ 8 running" in shown and "○ 216 queued" in shown and "✖ 3 failed" in shown
        assert "depends on 2" in shown and "out of memory" in shown
        assert "\x1b" not in shown
        assert "[all 7]" in shown
        for word, count in (("active", 2), ("waiting", 3), ("done", 2)):
            await pilot.press("v")
            await until(pilot, lambda word=word, count=count: f"[{word} {count}]" in screen_text(app))  # type: ignore[misc]
            await until(pilot, lambda: lines.row is not None)
            assert lines.count == count
        await pilot.press("left", "left")
        assert "[active 2]" in screen_text(app)
        assert "1 excluded: web06" in screen_text(app).replace("  ", " ")
        assert "CPUs" in screen_text(app) and "used by jobs" in screen_text(app)


async def test_an_array_opens_into_its_elements_and_an_element_into_its_page() -> None:
    _, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await pilot.press("enter")
        await until(pilot, lambda: "2.181" in screen_text(app))
        screen = app.screen
        assert isinstance(screen, JobsScreen) and screen.number == 2
        assert "[all 400]" in screen_text(app) and "left" in screen_text(app)
        assert "blender -b scene.blend" in screen_text(app)
        lines = screen.query_one(JobLines)
        await pilot.press("end")
        await until(pilot, lambda: lines.row is not None)
        assert (lines.row.state, lines.cursor) == (JobState.SUCCEEDED, 399)
        await pilot.press("V", "V")
        await until(pilot, lambda: lines.row is not None and "[failed 2]" in screen_text(app))
        assert "no texture: [b]wood·[2J" in screen_text(app)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobScreen) and "exit 3" in screen_text(app))
        assert "job 2.41 render" in screen_text(app)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is screen)
        await pilot.press("backspace")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.number is None)
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)


async def test_the_cursor_follows_its_job() -> None:
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app)
        await pilot.press("down", "down", "down")
        assert lines.row.progress.name.startswith("[red]")
        fleet.jobs.run(ids(6, 1), "web01")
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: app.context.queue.counts[JobState.RUNNING] == 9)
        assert lines.row.progress.name.startswith("[red]")
        assert lines.cursor == 4
        await pilot.press("home")
        fleet.jobs.queue.requests.cancel([JobId(2)], fleet.now)
        fleet.jobs.queue.dispatch.apply_reports([], fleet.now)
        app.context.queue.invalidate()
        app.on_data_changed()
        await pilot.pause()
        assert lines.cursor == 0  # the cursor stays at the top


async def test_the_cursor_follows_a_changed_job_from_the_first_line() -> None:
    """Otherwise the next key would apply to another job."""
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app)
        await agree(pilot, app, "h")
        fleet.jobs.finish([AttemptKey(fleet.jobs.queue.id, id, 1) for id in ids(2, *range(181, 188))], "web03")
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: app.context.queue.counts[JobState.RUNNING] == 1)
        assert (lines.row.progress.name, lines.cursor) == ("render", 1)
        assert "jobs held" in screen_text(app)
        await pilot.press("up")
        first = lines.row.progress.name
        fleet.jobs.run(ids(6, 1), "web01")
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: app.context.queue.counts[JobState.RUNNING] == 2)
        assert lines.row.progress.name == first


async def test_the_cursor_follows_a_job_that_was_loaded_late() -> None:
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_array(2)
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.query(JobLines))
        lines = app.screen.query_one(JobLines)
        await until(pilot, lambda: lines.count > 200)
        await pilot.press("G")
        await until(pilot, lambda: lines.row is not None)
        here = lines.row.id
        at = lines.cursor
        fleet.jobs.finish([AttemptKey(fleet.jobs.queue.id, id, 1) for id in ids(2, *range(181, 188))], "web03")
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: app.context.queue.counts[JobState.RUNNING] == 1)
        assert lines.row.id == here, (at, lines.cursor)


async def test_words_filter_the_list_as_they_are_typed() -> None:
    _, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app)
        await pilot.press("slash", *"BEN fail")  # fast typing must not trigger key bindings
        await until(pilot, lambda: "filter BEN fail" in screen_text(app) and "[all 1]" in screen_text(app))
        await until(pilot, lambda: lines.row is not None and lines.row.progress.name == "flaky")
        await pilot.press("enter", "v")  # closes the input and keeps the filter
        await until(pilot, lambda: "[active 0]" in screen_text(app))
        assert "no job in `active` matches: BEN fail" in screen_text(app)
        assert app.focused is lines
        await pilot.press("V", "slash", *["backspace"] * 8, *"titles=", "enter")
        await until(pilot, lambda: "no job in `all` matches: titles=" in screen_text(app))
        await pilot.press("slash", *["backspace"] * 7, *"project=titles", "enter")
        await until(pilot, lambda: lines.row is not None and lines.row.progress.name == "render")
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: "[all 1]" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: "[all 7]" in screen_text(app) and "filter" not in screen_text(app).splitlines()[-4])
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.number == 2)
        await pilot.press("slash")
        await until(pilot, lambda: "cannot filter array elements" in screen_text(app))


@pytest.mark.quick
async def test_an_empty_queue_shows_a_hint() -> None:
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=(80, 24)) as pilot:
        await opened(pilot, app, "no jobs yet")
        for key in ("enter", "c", "R", "h", "r", "plus", "minus", "D", "o", "g", "end", "home"):
            await pilot.press(key)
            assert isinstance(app.screen, JobsScreen), key
        assert "this job has no node" in screen_text(app)


@pytest.mark.parametrize("size", [(20, 5), (30, 8), (50, 14), (100, 30), (200, 60)])
async def test_every_terminal_size(size: tuple[int, int]) -> None:
    _, app = busy_board()
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("J")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.query_one(JobLines).row)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.number == 2)
        await until(pilot, lambda: app.screen.query_one(JobLines).row)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobScreen) and app.screen.selected_job())
        await until(pilot, lambda: app.screen.query_one(OutputLines).count > 1)
        await pilot.press("tab", "up", "down", "tab")


# ---- changes ----


async def test_each_change_needs_confirmation() -> None:
    fleet, app = busy_board()
    queue = fleet.jobs.queue
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app)
        await agree(pilot, app, "h", "n")
        await until(pilot, lambda: "nothing was changed" in screen_text(app))
        question = await agree(pilot, app, "h")
        assert "all of 2[], 400 jobs" in question
        await until(pilot, lambda: "jobs held" in screen_text(app))
        assert queue.counts()[JobState.HELD] == 214
        await agree(pilot, app, "r")
        await until(pilot, lambda: "jobs released" in screen_text(app))
        assert queue.counts()[JobState.HELD] == 1
        question = await agree(pilot, app, "plus")
        assert "priority 0 becomes 10" in question
        await until(pilot, lambda: queue.progress(numbers=[2])[0].priority == 10)
        await until(pilot, lambda: lines.row.progress.priority == 10)
        await agree(pilot, app, "minus")
        assert queue.progress(numbers=[2])[0].priority == 0
        await agree(pilot, app, "R")
        await until(pilot, lambda: "2 jobs queued again" in screen_text(app))
        await pilot.press("down", "down")
        assert lines.row.progress.name == "join"
        await agree(pilot, app, "c")
        assert queue.job(JobId(3)).state is JobState.CANCELLED
        await until(pilot, lambda: "1 job cancelled" in screen_text(app))
        await until(pilot, lambda: app.context.queue.counts.get(JobState.CANCELLED) == 1)
        assert "1 job cancelled" in screen_text(app)  # a refresh keeps the message


async def test_actions_apply_to_an_element_but_priority_to_the_array() -> None:
    fleet, app = busy_board()
    queue = fleet.jobs.queue
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await pilot.press("enter")
        await until(pilot, lambda: "2.181" in screen_text(app))
        lines = app.screen.query_one(JobLines)
        await pilot.press(*["down"] * 7)
        await until(pilot, lambda: lines.row is not None and lines.row.state is JobState.FAILED)
        await agree(pilot, app, "R")
        assert queue.job(lines.row.id).state is JobState.QUEUED or queue.job(JobId(2, 41)).state is JobState.QUEUED
        assert queue.progress(numbers=[2])[0].counts[JobState.FAILED] == 1
        question = await agree(pilot, app, "plus")
        assert "all of 2[]" in question
        assert queue.progress(numbers=[2])[0].priority == 10


@pytest.mark.invariant
async def test_read_only_changes_nothing_and_asks_nothing() -> None:
    fleet, app = busy_board(Settings(guard=GuardSettings(read_only=True)))
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await pilot.press("down")  # a single job that has a node
        for key in ("c", "R", "h", "r", "plus", "minus", "D"):
            await pilot.press("up", "down", key)
            await until(pilot, lambda: any("read-only" in words for words in notifications(app)))
            app.clear_notifications()
        assert "no dispatcher: read-only mode" in screen_text(app)
        assert not fleet.jobs.dispatched


async def test_drain_and_undrain() -> None:
    fleet, app = busy_board()
    queue = fleet.jobs.queue
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await pilot.press("down")
        await agree(pilot, app, "D")
        assert queue.node_restrictions()["gpu05"].drained
        await until(pilot, lambda: "gpu05 is drained" in screen_text(app))
        await pilot.press("o")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and "no new jobs (drained" in screen_text(app))
        await pilot.click("#panel-jobs")
        await until(pilot, lambda: "2.185" in screen_text(app))
        shown = screen_text(app)
        assert "no new jobs  drained: from the dashboard" in shown
        assert "2.184" in shown and "train" in shown and "render" in shown
        question = await agree(pilot, app, "D")
        assert "excluded: from the dashboard" in question
        standing = queue.node_restrictions().get("gpu05")
        assert standing is None or not standing.drained
        await until(pilot, lambda: "no new jobs" not in screen_text(app))


@pytest.mark.quick
async def test_nodes_of_jobs_are_marked() -> None:
    """Mark the selected job's node, or all nodes on which a job or an array failed."""
    fleet = FakeFleet(12, (Node("db02", "198.18.9.7"),))
    fleet.advance(3)
    fill_queue(fleet.jobs, fleet.now)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app)
        await pilot.press("home", "space")
        await until(pilot, lambda: "this job has no node" in screen_text(app))
        await pilot.press("down", "space")
        assert app.context.marks.names == ["gpu05"]
        await until(pilot, lambda: "1 marked" in screen_text(app))
        assert lines.marker(1) == "*" and lines.marker(0) == " " and lines.cursor == 2
        await pilot.press("up", "space")
        assert not app.context.marks.names
        await until(pilot, lambda: "1 marked" not in screen_text(app))
        await pilot.press("home")
        await until(pilot, lambda: lines.row.progress.name == "render")
        await pilot.press("F")
        assert app.context.marks.names == ["db02"]
        app.context.marks.clear()
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.number == 2)
        await pilot.press("F")
        await until(pilot, lambda: "marked: db02" in screen_text(app))
        assert app.context.marks.names == ["db02"]
        await pilot.press("backspace")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.number is None)
        await pilot.press("end", "F")
        await until(pilot, lambda: "job 1 has no failed nodes" in screen_text(app))
        assert app.context.marks.names == ["db02"]


async def test_a_node_of_another_inventory_has_no_page() -> None:
    fleet, app = busy_board()
    fleet.jobs.queue.submit(Spec("true", name="stranger"), now=fleet.now)
    fleet.jobs.run([JobId(8)], "elsewhere")
    async with app.run_test(size=WIDE) as pilot:
        lines = await opened(pilot, app, "stranger")
        await pilot.press("down", "down")
        assert lines.row.progress.name == "stranger"
        await pilot.press("o")
        await until(pilot, lambda: "elsewhere is not in this inventory" in screen_text(app))


async def test_a_read_error_is_shown_and_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "READ_INTERVAL", 0.0)
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        fleet.jobs.refusals = [StateError("the queue is locked: [b]wait\x1b[2J")]
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: "the queue is locked: [b]wait·[2J" in screen_text(app))
        assert "render" in screen_text(app)  # the previous data stays
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: "the queue is locked" not in screen_text(app))


async def test_the_queue_is_read_at_most_once_a_second() -> None:
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        before = fleet.jobs.reads
        began = time.monotonic()
        for _ in range(40):
            app.on_data_changed()
            await pilot.pause()
        assert fleet.jobs.reads - before <= 1 + (time.monotonic() - began)


# ---- a job's page ----


@pytest.mark.quick
async def test_the_screen_of_a_running_job() -> None:
    _, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await page(pilot, app, JobId(2, 181))
        await until(pilot, lambda: "Rendering 47 / 64" in screen_text(app))
        await settle(app, pilot)
        shown = screen_text(app)
        for words in (
            "job 2.181 render  ▸ running  on web03  for 1m",
            "systemd",
            "2 CPUs, 4.0 GB of memory",
            "cpus>=4 & @linux",
            "TOKEN",
            "/home/ada/frames/{index}",
            "following",
            "·[31m| Rendering",
        ):
            assert words in shown, words
        assert "hunter2" not in shown and "\x1b" not in shown
        await pilot.press("Y", "2")
        await until(pilot, lambda: any("output sent" in words for words in notifications(app)))
        await pilot.press("w")
        await until(pilot, lambda: "drained: a new disk" in screen_text(app) and "Placed on web03" in screen_text(app))
        await pilot.press("w")
        await until(pilot, lambda: "Rendering 47 / 64" in screen_text(app))


async def test_output_is_searched() -> None:
    fleet, app = busy_board()
    fleet.jobs.output["2.181/1"] = [b"line %d %s\n" % (n, b"Bad" if n % 50 == 20 else b"") for n in range(200)]
    async with app.run_test(size=WIDE) as pilot:
        await page(pilot, app, JobId(2, 181))
        await until(pilot, lambda: "line 199" in screen_text(app))
        output = app.screen.query_one(OutputLines)
        await pilot.press("n")
        await until(pilot, lambda: "no search text" in screen_text(app))
        await pilot.press("slash", *"bad", "enter")  # wraps around
        await until(pilot, lambda: output.cursor == 20 and "paused" in screen_text(app))
        for key, line in (("n", 70), ("N", 20), ("N", 170), ("n", 20)):
            await pilot.press(key)
            await until(pilot, lambda line=line: output.cursor == line)  # type: ignore[misc]
        await pilot.press("slash", "x", "enter")
        await until(pilot, lambda: "'badx' not found" in screen_text(app) and app.focused is output)
        await pilot.press("slash", "escape")
        await until(pilot, lambda: app.focused is output)
        assert isinstance(app.screen, JobScreen)


async def test_output_is_followed_until_the_user_scrolls_up() -> None:
    fleet, app = busy_board()
    fleet.jobs.output["2.181/1"] = [b"line %d\n" % n for n in range(200)]
    async with app.run_test(size=WIDE) as pilot:
        await page(pilot, app, JobId(2, 181))
        await until(pilot, lambda: "line 199" in screen_text(app))
        output = app.screen.query_one(OutputLines)
        await pilot.press("pageup")
        await until(pilot, lambda: "paused" in screen_text(app))
        at = output.cursor
        fleet.jobs.more.set()
        await until(pilot, lambda: output.count == 201)
        assert output.cursor == at
        assert "the last line" not in screen_text(app)
        await pilot.press("f")
        await until(pilot, lambda: "the last line" in screen_text(app) and "following" in screen_text(app))
        await pilot.press("right")
        assert "the last line" not in screen_text(app)
        await pilot.press("left")
        assert "the last line" in screen_text(app)
        assert isinstance(app.screen, JobScreen)
        output.action_page_up()
        app.screen._tick()  # a tick before the screen handles the cursor's move
        await until(pilot, lambda: "paused" in screen_text(app))


@pytest.mark.quick
async def test_earlier_attempts_have_their_own_output() -> None:
    fleet, app = busy_board()
    fleet.jobs.output |= {"2.41/3": [b"third\n"], "2.41/2": [b"second\n"]}
    async with app.run_test(size=WIDE) as pilot:
        await page(pilot, app, JobId(2, 41))
        await until(pilot, lambda: "third" in screen_text(app))
        await pilot.press("left_square_bracket")
        await until(pilot, lambda: "second" in screen_text(app) and "of attempt 2" in screen_text(app))
        await pilot.press("left_square_bracket", "left_square_bracket")
        await until(pilot, lambda: "no output" in screen_text(app) and "of attempt 1" in screen_text(app))
        await pilot.press("right_square_bracket", "right_square_bracket", "right_square_bracket")
        await until(pilot, lambda: "third" in screen_text(app))
        await pilot.press("w")
        await until(pilot, lambda: "no placement" in screen_text(app))
        assert not fleet.jobs.asked


async def test_unavailable_output_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gridtui.tui.jobs.job_screen.OUTPUT_RETRY_DELAY", 0.01)
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        fleet.jobs.output_error = SshError("web03: no answer")
        app.navigator.open_job(JobId(2, 181))
        await until(pilot, lambda: "web03: no answer" in screen_text(app))
        fleet.jobs.output_error = None
        await until(pilot, lambda: "Rendering 47" in screen_text(app))
        assert "no answer" not in screen_text(app)


async def test_a_waiting_job_shows_placement_and_updates_when_it_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "READ_INTERVAL", 0.0)
    monkeypatch.setattr("gridtui.tui.jobs.job_screen.PLACEMENT_INTERVAL", 1e6)
    fleet, app = busy_board()
    fleet.jobs.output["6.2/1"] = [b"begun\n"]
    async with app.run_test(size=WIDE) as pilot:
        await page(pilot, app, JobId(6, 2))
        await until(pilot, lambda: "● best" in screen_text(app))
        assert "Waiting for" in screen_text(app)
        assert "item b c.txt" in screen_text(app).replace("  ", " ")
        asked = len(fleet.jobs.asked)
        await pilot.press("w")
        await until(pilot, lambda: len(fleet.jobs.asked) == asked + 1)
        fleet.jobs.run(ids(6, 2), "web03")
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: "begun" in screen_text(app) and "▸ running" in screen_text(app))
        assert "● best" not in screen_text(app) and isinstance(app.focused, OutputLines)
        await agree(pilot, app, "c")
        await until(pilot, lambda: "1 job cancelled" in screen_text(app))
        assert fleet.jobs.queue.requests.list_cancels()


@pytest.mark.quick
async def test_an_unknown_job() -> None:
    _, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_job(JobId(99))
        await until(pilot, lambda: "unknown job 99" in screen_text(app))
        for key in ("c", "w", "o", "n", "D", "f", "left_square_bracket"):
            await pilot.press(key)
            assert isinstance(app.screen, JobScreen)


async def test_opening_from_the_node_screen_and_dependencies() -> None:
    _, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.navigator.open_node("web03")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and "2.182" in screen_text(app))
        await pilot.press("J")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and "join" in screen_text(app))
        await pilot.press("down", "down", "enter")
        await until(pilot, lambda: isinstance(app.screen, JobScreen) and "must have succeeded" in screen_text(app))


async def test_a_waiting_job_has_a_sentence_and_a_table_at_every_size() -> None:
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await until(pilot, lambda: fleet.jobs.dispatched)
        await page(pilot, app, JobId(3))
        for size in ((40, 8), (60, 14), (80, 24), (240, 60)):
            await pilot.resize_terminal(*size)
            wanted = ("Waiting for job 2 to succeed.", "REASON", "web03", "2.1 of 4 cores free")
            await until(pilot, lambda wanted=wanted: all(words in screen_text(app) for words in wanted))  # type: ignore[misc]
        await pilot.press("down", "D")
        await until(pilot, lambda: "this row has several nodes" in screen_text(app))
        fleet.jobs.explanations[-1] = NodeExplanation("silent", "no", 0.0, "long " * 60 + "conclusion")
        await pilot.press("end", "w")
        await until(pilot, lambda: "conclusion" in screen_text(app))
        await pilot.press("o")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.node == "silent")


async def test_only_the_actions_of_a_state_apply() -> None:
    _, app = busy_board()
    expected = {
        1: {"download_job", "search"},
        3: {"cancel", "hold"},
        4: {"cancel", "release"},
        5: {"cancel", "hold", "download_job", "search", "follow", "why"},
        7: {"retry_job", "download_job", "search"},
    }
    async with app.run_test(size=(80, 24)) as pilot:
        for number, actions in expected.items():
            screen = await page(pilot, app, JobId(number))
            assert set(filter(screen.applies, set[str]().union(*expected.values()))) == actions


# ---- submitting and downloading ----


@pytest.mark.quick
async def test_a_job_is_submitted_to_the_marked_nodes() -> None:
    fleet, app = busy_board()
    async with app.run_test(size=(80, 24)) as pilot:
        await opened(pilot, app)
        app.context.marks.set(["web03"])
        await pilot.press("n", *"ls", "down", "down", "down", "x", "enter")
        await until(pilot, lambda: "cpus: " in screen_text(app))
        await pilot.press("backspace", "2")
        await until(pilot, lambda: "5 nodes can start it now" in screen_text(app))
        await pilot.press("enter", "enter")
        await until(pilot, lambda: "job 8 ls" in screen_text(app))
        spec = fleet.jobs.queue.spec(8)
        assert (spec.command, spec.where, spec.needs.cpus) == ("ls", "web03", 2)
        assert not fleet.jobs.list(numbers=[9])


async def test_a_job_file_is_submitted_as_it_is_on_enter(tmp_path: Path) -> None:
    file = tmp_path / "jobs.yaml"
    file.write_text("{run: ls, array: 1-200000}")
    app = make_dashboard(FakeFleet(3))
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        app.commands.run(app.commands.parse(f"submit -f {file}"))
        await until(pilot, lambda: "too many jobs: 200,000" in screen_text(app))
        file.write_text("jobs: {a: {run: ls}, b: {run: ls, after: [a]}}")
        await pilot.press("enter")
        await until(pilot, lambda: "depends on 1" in screen_text(app))


@pytest.mark.quick
async def test_a_log_is_downloaded_in_read_only_mode(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    fleet, app = busy_board(Settings(guard=GuardSettings(read_only=True)))
    fleet.jobs.output["5/1"] = [b"raw \xff", b"\x1b\n"]
    async with app.run_test(size=(80, 24)) as pilot:
        await page(pilot, app, JobId(5))
        await pilot.press("d", "enter")
        await until(pilot, lambda: f"job 5: downloaded 1 log to {tmp_path}/job-5" in notifications(app))
        fleet.jobs.output_error = SshError("no answer")
        await pilot.press("d", "enter")
        await until(pilot, lambda: "job 5: nothing downloaded; failed for 1 node: no answer" in notifications(app))
    assert {path.name: path.read_bytes() for path in (tmp_path / "job-5").iterdir()} == {"job-5.log": b"raw \xff\x1b\n"}


async def test_the_download_form_names_the_project_as_the_place_of_outputs():
    fleet, app = busy_board()
    spec = Spec("make", project="/home/ada/thesis", outputs=("*.pdf",))
    number = fleet.jobs.queue.submit(spec, user="ada", now=fleet.now)
    fleet.jobs.run([JobId(number)], "web01", ago=5)
    async with app.run_test(size=WIDE) as pilot:
        await page(pilot, app, JobId(number))
        await pilot.press("d")
        await until(pilot, lambda: "*.pdf go to /home/ada/thesis when" in screen_text(app))


# ---- dispatching ----


async def test_the_dashboard_dispatches_and_stops_gracefully() -> None:
    fleet, app = busy_board()
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await until(pilot, lambda: "dispatched by this dashboard" in screen_text(app))
        assert [stop.count for stop in fleet.jobs.dispatched] == [0]
        await pilot.press("q")
    assert [stop.count for stop in fleet.jobs.dispatched] == [1]
    assert fleet.jobs.dispatcher is None  # it stopped without being cancelled


async def test_the_dispatcher_waits_for_the_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "LEASE_RETRY_DELAY", 0.01)
    monkeypatch.setattr(state, "ERROR_RETRY_DELAY", 0.01)
    fleet, app = busy_board()
    fleet.jobs.locked = True
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await until(pilot, lambda: "no dispatcher" in screen_text(app))
        assert not fleet.jobs.dispatched
        fleet.jobs.refusals = [StateError("no such engine")]
        await until(pilot, lambda: not fleet.jobs.refusals)
        fleet.jobs.locked = False
        await until(pilot, lambda: fleet.jobs.dispatched)
        app.context.queue.invalidate()
        app.on_data_changed()
        await until(pilot, lambda: "dispatched by this dashboard" in screen_text(app))


async def test_the_setting_disables_dispatching() -> None:
    fleet, app = busy_board(Settings(dashboard=DashboardSettings(dispatch=False)))
    async with app.run_test(size=WIDE) as pilot:
        await opened(pilot, app)
        await until(pilot, lambda: "no dispatcher: dashboard.dispatch is false" in screen_text(app))
        assert not fleet.jobs.dispatched


async def test_a_stuck_dispatcher_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "STOP_TIMEOUT", 0.05)
    begun = asyncio.Event()

    class Unstoppable:
        async def dispatch(self, stop: object = None) -> None:
            begun.set()
            await asyncio.Event().wait()

    one = state.BackgroundDispatcher(lambda: Unstoppable())  # type: ignore[arg-type, return-value]
    one.start()
    await begun.wait()
    await one.stop()
    await one.stop()
    one.start()
    assert one._task is None


# ---- a hundred thousand ----


async def test_only_visible_rows_of_a_large_array_are_read() -> None:
    fleet = FakeFleet(3)
    queue = fleet.jobs.queue
    number = queue.submit(Spec("true", name="large"), user="ada", array=range(100_000), now=fleet.now)
    queue.dispatch.place([Placement(JobId(number, 500), "web01", Spec("x").sandbox.least)], fleet.now)
    for _ in range(300):
        queue.submit(Spec("true", name="single"), user="ada", now=fleet.now)
    app = make_dashboard(fleet)
    rows = 0
    listed = fleet.jobs.list

    def counted(**asked: object) -> object:
        nonlocal rows
        found = listed(**asked)  # type: ignore[arg-type]
        rows += len(found)
        return found

    fleet.jobs.list = counted  # type: ignore[method-assign, assignment]
    async with app.run_test(size=(120, 40)) as pilot:
        await opened(pilot, app, "large")
        await pilot.press("enter")
        await until(pilot, lambda: f"{number}.500" in screen_text(app))
        lines = app.screen.query_one(JobLines)
        assert lines.count == 100_000
        await pilot.press("end")
        await until(pilot, lambda: lines.row is not None)
        assert lines.row.id == JobId(number, 99_999)
        await pilot.press("pageup", "pageup", "home")
        await until(pilot, lambda: lines.row is not None and lines.row.id.index == 500)
        assert rows < 2000
