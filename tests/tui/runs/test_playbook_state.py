"""The state and formatting of a playbook run: batches, grouping, guards, hostile text and widths."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gridtui.inventory import fold
from gridtui.playbooks.model import (
    BatchStarted,
    GuardChanged,
    GuardState,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookResult,
    PlaybookStatus,
    TaskResult,
    TaskStarted,
    TaskState,
)
from gridtui.tui.kit.output import OutputText
from gridtui.tui.kit.text import width
from gridtui.tui.runs import playbook_text
from gridtui.tui.runs.playbook_state import MAX_TEXT_CHARS, STATES, PlaybookRunState

from ..fakes.playbooks import DIFF, TASKS, mixed_run

NODES = ("web01", "web02", "web03", "db01")


def lines(page: OutputText) -> list[str]:
    return ["".join(words for words, _ in page.parts(index, 0, 200)) for index in range(page.count)]


def state_after(*events: object, names: tuple[str, ...] = NODES, dry: bool = False) -> PlaybookRunState:
    run_state = PlaybookRunState(names, lambda: 1000.0, dry)
    for one in events:
        if isinstance(one, PlaybookOutcome):
            run_state.on_result(one)
        else:
            run_state.on_progress(one)  # type: ignore[arg-type]
    return run_state


def shapes(run_state: PlaybookRunState, name: str) -> str:
    """A node's glyphs."""
    number = run_state.row(name)
    return "".join(
        words
        for words, _ in playbook_text.task_glyphs(
            run_state.cells(number), 0, 20, None, run_state.current_column(number)
        )
    ).rstrip()


def test_results_fill_the_grid() -> None:
    run_state = state_after(*mixed_run(PlaybookPlan(()), NODES))
    assert [task.title for task in run_state.tasks] == [TASKS[0], *(f"motd : {task}" for task in TASKS[1:])]
    assert [shapes(run_state, name) for name in NODES] == ["●●■!●", "▲", "●●✖", "●●■·▸"]
    assert [run_state.status(name) for name in NODES] == [
        PlaybookStatus.CHANGED,
        PlaybookStatus.UNREACHABLE,
        PlaybookStatus.FAILED,
        None,
    ]
    assert run_state.failed() == ["web02", "web03"]
    assert run_state.changed() == ["web01", "db01"]
    assert run_state.running() == ["db01"]
    assert playbook_text.format_headline(run_state, 3.21) == "4 nodes in 3.2 s: 1 changed, 1 failed, 1 unreachable"


def test_batches_share_columns() -> None:
    run_state = PlaybookRunState(NODES)
    run_state.on_progress(BatchStarted(1, 2, NODES[:1]))
    assert [run_state.is_waiting(name) for name in NODES] == [False, True, True, True]
    for number, batch in enumerate((NODES[:1], NODES[1:])):
        if number:
            run_state.on_progress(BatchStarted(2, 2, batch))
        for turn, task in enumerate(("first", "only here" if number else "second", "last")):
            # Task numbers continue across batches.
            run_state.on_progress(TaskStarted(10 * number + turn + 1, task))
            for name in batch:
                run_state.on_progress(TaskResult(name, 10 * number + turn + 1, task, TaskState.OK))
    assert [task.name for task in run_state.tasks] == ["first", "second", "last", "only here"]
    assert shapes(run_state, "web01") == "●●●"
    assert shapes(run_state, "db01") == "● ●●"
    assert not any(map(run_state.is_waiting, NODES))
    assert any("batch 2 of 2: web02" in line for line in lines(playbook_text.log_page(run_state)))


def test_a_repeated_result_counts_once() -> None:
    run_state = state_after(
        TaskStarted(1, "a"),
        TaskResult("web01", 1, "a", TaskState.RUNNING),
        TaskResult("web01", 1, "a", TaskState.OK),
        TaskResult("web01", 1, "a", TaskState.CHANGED),
    )
    assert dict(run_state.node_counts(0)) == {TaskState.RUNNING: 0, TaskState.OK: 0, TaskState.CHANGED: 1}
    assert run_state.task_counts(0)[TaskState.CHANGED] == 1


def test_identical_diffs_are_grouped() -> None:
    run_state = state_after(
        *mixed_run(PlaybookPlan((), check=True), (*NODES, "db02")), names=(*NODES, "db02"), dry=True
    )
    page = lines(playbook_text.changes_page(run_state, fold))
    assert page.count("■ motd : Write the rules") == 1
    assert "  2 on db01,web01" not in page
    assert [line for line in page if " on " in line] == ["  2 on db02,web01", "  1 on db01"]
    assert "+hello [red]you[/]" in page and "-good day" in page
    roles = {playbook_text.changes_page(run_state, fold).parts(index, 0, 200)[0][1] for index in range(len(page))}
    assert roles == {"warning", "accent", "ok", "critical", "text"}


def test_a_change_without_a_diff_is_listed() -> None:
    run_state = state_after(
        TaskStarted(1, "restart"), *(TaskResult(name, 1, "restart", TaskState.CHANGED) for name in NODES[:2])
    )
    assert lines(playbook_text.changes_page(run_state, fold))[:3] == [
        "■ restart",
        "  2 on web[01-02]",
        "  changed; no diff reported",
    ]
    assert lines(playbook_text.changes_page(state_after(), fold)) == ["nothing changed"]


def test_all_failures_are_grouped() -> None:
    run_state = state_after(
        TaskStarted(1, "install"),
        *(TaskResult(name, 1, "install", TaskState.FAILED, text="no space\nleft") for name in NODES[:3]),
        TaskResult("db01", 1, "install", TaskState.IGNORED, text="never mind"),
    )
    run_state.finish(
        PlaybookResult(
            "r",
            Path("/x"),
            {"db01": PlaybookOutcome("db01", PlaybookStatus.LOCKED_OUT, error="does not answer", evidence="a\nb")},
            "",
        )
    )
    page = lines(playbook_text.failures_page(run_state, fold))
    assert page[:4] == ["✖ failed: install", "  3 on web[01-03]", "  no space", "  left"]
    assert "! ignored: install" in page
    run_state.outcomes["web09"] = PlaybookOutcome("web09", PlaybookStatus.ROLLED_BACK, error="took it back")
    assert lines(playbook_text.failures_page(run_state, fold))[-4:-1] == [
        "↶ rolled-back",
        "  1 on web09",
        "  took it back",
    ]
    run_state.finish(PlaybookResult("r", Path("/x"), {}, "motd.yml:3:5: not a play"))
    assert lines(playbook_text.failures_page(run_state, fold))[0] == "motd.yml:3:5: not a play"


def test_guards_are_counted_down() -> None:
    now = [1000.0]
    run_state = PlaybookRunState(NODES, lambda: now[0])
    run_state.on_progress(TaskStarted(1, "arm"))
    for name, state in zip(NODES, GuardState, strict=True):
        run_state.on_progress(GuardChanged(name, state, 60.0))
    now[0] += 19
    assert "".join(words for chunk in playbook_text.format_guards(run_state) for words, _ in chunk) == (
        "guards◔ 1 armed, 41 s left✔ 1 confirmed↶ 1 rolled-back◆ 1 locked-out"
    )
    assert [playbook_text.node_state(run_state, name)[1] for name in NODES] == [
        "armed 41 s",
        "confirmed",
        "rolled-back",
        "locked-out",
    ]
    now[0] += 60
    assert run_state.seconds_to_rollback() == 0.0
    run_state.on_progress(GuardChanged(NODES[0], GuardState.CONFIRMED))
    assert run_state.seconds_to_rollback() is None


def test_the_node_page() -> None:
    run_state = state_after(*mixed_run(PlaybookPlan((), check=True), NODES))
    page = lines(playbook_text.node_page(run_state, "web01"))
    assert page[0].split() == ["●", "ok", *TASKS[0].split()]
    assert "--- before: /etc/motd" in page
    assert lines(playbook_text.node_page(run_state, "web03"))[-1] == "motd: Write the rules: no space left on device"
    assert lines(playbook_text.node_page(state_after(), "db01")) == ["no tasks ran on this node"]


@pytest.mark.slow
def test_text_memory_is_limited() -> None:
    run_state = state_after(TaskStarted(1, "a"))
    for number in range(3):
        big = str(number) * (MAX_TEXT_CHARS // 2 - 10)
        run_state.on_progress(TaskResult(NODES[number], 1, "a", TaskState.FAILED, text=big))
    assert "too much output" in run_state.node_output(NODES[2])[0][0]
    run_state.on_progress(TaskResult("db01", 1, "a", TaskState.FAILED, text="0" * (MAX_TEXT_CHARS // 2 - 10)))
    assert (
        run_state.node_output("db01")[0][0] == run_state.node_output(NODES[0])[0][0]
    )  # a known text needs no more memory


def test_an_unexpected_host_gets_a_row() -> None:
    run_state = state_after(
        TaskResult("localhost", 0, "made up", TaskState.OK), TaskResult("localhost", 0, "other", TaskState.OK)
    )
    assert run_state.names[-1] == "localhost"
    assert shapes(run_state, "localhost") == "●●"


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    cells=st.integers(1, 200),
    tasks=st.integers(0, 300),
    name=st.text(min_size=1, max_size=40),
    first=st.integers(0, 300),
    chosen=st.none() | st.integers(0, 300),
)
def test_rows_match_the_width_of_the_titles(cells: int, tasks: int, name: str, first: int, chosen: int | None) -> None:
    run_state = PlaybookRunState([name])
    for number in range(1, tasks + 1):
        run_state.on_progress(TaskStarted(number, f"task \x1b[2J {number}"))
        run_state.on_progress(TaskResult(name, number, "task", list(TaskState)[number % 7]))
    built = playbook_text.grid_layout(cells, width(name), tasks)
    words = "".join(part for part, _ in playbook_text.format_row(run_state, name, built, first, chosen))
    head = "".join(
        part for part, _ in playbook_text.format_titles(built, first, tasks, -1 if chosen is None else chosen)
    )
    assert "\x1b" not in words and "\n" not in words
    assert width(words) == width(head)
    if cells >= 34:
        assert width(words) <= cells


@pytest.mark.parametrize("cells", [56, 76, 116, 156])
def test_glyphs_fit_at_every_width(cells: int) -> None:
    assert playbook_text.grid_layout(cells, 12, 200).grid >= 20
    assert playbook_text.grid_layout(cells, 12, 5).grid >= 10


def test_a_flood_keeps_every_result_and_equal_changes_once() -> None:
    names = [f"node{number:04}" for number in range(200)]
    run_state = PlaybookRunState(names)
    for number in range(1, 51):
        run_state.on_progress(TaskStarted(number, f"task {number}"))
        for name in names:
            run_state.on_progress(TaskResult(name, number, f"task {number}", TaskState.CHANGED, "", 0.1, "", DIFF))
    assert sum(len(run_state.cells(row)) for row in range(200)) == 10_000
    assert len(run_state.changes) == 50


def test_the_log_is_limited() -> None:
    run_state = state_after(*(PlaybookNotice(f"line {number}", alarm=number % 2 == 0) for number in range(6000)))
    assert len(run_state.log) == 5000 and run_state.log_count == 6000
    assert lines(playbook_text.log_page(run_state))[-1].endswith("line 5999")


def test_every_state_has_a_distinct_glyph() -> None:
    task_shapes = [playbook_text.TASK_GLYPHS[state] for state in STATES]
    assert len(set(task_shapes)) == len(task_shapes)
    assert len(set(playbook_text.GLYPHS.values())) == len(PlaybookStatus)
    assert all(width(shape) == 1 for shape in (*task_shapes, *playbook_text.GLYPHS.values()))
