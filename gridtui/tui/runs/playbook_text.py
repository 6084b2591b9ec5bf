"""Format a playbook run: grid rows, totals, and the pages for the log, failures and changes.

The grid has a row per node and a column per task. A "role" is the name of a style in the theme, a "span" is a text with
its role, and a "chunk" is a tuple of spans that stay together in a line. A "guard" is a timer on a node that rolls a
risky change back unless gridtui confirms it in time.

Every state has its own glyph, so that colour is never the only cue. `playbooks.model` has already sanitised text from
nodes.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from ...playbooks.model import GuardState, PlaybookPlan, PlaybookStatus, TaskState
from ..kit import text
from ..kit.output import Line, OutputText
from ..kit.text import Span, StyledText, format_elapsed, plural
from .playbook_state import STATES, PlaybookRunState, sort_groups

RUNNING = "▸"
WAITING = "○"
WOULD_CHANGE = "would change"

TASK_GLYPHS: Mapping[TaskState | None, str] = {
    None: " ",
    TaskState.RUNNING: RUNNING,
    TaskState.OK: "●",
    TaskState.CHANGED: "■",
    TaskState.SKIPPED: "·",
    TaskState.IGNORED: "!",
    TaskState.FAILED: "✖",
    TaskState.UNREACHABLE: "▲",
}
TASK_ROLES: Mapping[TaskState | None, str] = {
    None: "faint",
    TaskState.RUNNING: "accent",
    TaskState.OK: "ok",
    TaskState.CHANGED: "warning",
    TaskState.SKIPPED: "faint",
    TaskState.IGNORED: "dim",
    TaskState.FAILED: "critical",
    TaskState.UNREACHABLE: "critical",
}
GLYPHS: Mapping[PlaybookStatus, str] = {
    PlaybookStatus.OK: "●",
    PlaybookStatus.CHANGED: "■",
    PlaybookStatus.FAILED: "✖",
    PlaybookStatus.UNREACHABLE: "▲",
    PlaybookStatus.ROLLED_BACK: "↶",
    PlaybookStatus.LOCKED_OUT: "◆",
    PlaybookStatus.MATCHING: "=",
    PlaybookStatus.CANCELLED: "‖",
    PlaybookStatus.SKIPPED: "○",
}
ROLES: Mapping[PlaybookStatus, str] = {
    PlaybookStatus.OK: "ok",
    PlaybookStatus.CHANGED: "warning",
    PlaybookStatus.FAILED: "critical",
    PlaybookStatus.UNREACHABLE: "critical",
    PlaybookStatus.ROLLED_BACK: "critical",
    PlaybookStatus.LOCKED_OUT: "critical",
    PlaybookStatus.MATCHING: "dim",
    PlaybookStatus.CANCELLED: "dim",
    PlaybookStatus.SKIPPED: "dim",
}
ROLLBACK_STATUSES: Mapping[str, PlaybookStatus] = {
    "rolled-back": PlaybookStatus.ROLLED_BACK,
    "locked-out": PlaybookStatus.LOCKED_OUT,
    "failed": PlaybookStatus.FAILED,
}
"""The node status for each rollback result. Other results leave the status unchanged."""
_GUARD_STYLES: Mapping[GuardState, tuple[str, str]] = {
    GuardState.ARMED: ("◔", "warning"),
    GuardState.CONFIRMED: ("✔", "ok"),
    GuardState.ROLLED_BACK: ("↶", "critical"),
    GuardState.LOCKED_OUT: ("◆", "critical"),
}
# A cell of the grid holds a code, which is an index into `STATES`. The code 0 means "no result".
_GLYPHS_BY_CODE = [TASK_GLYPHS[state] for state in STATES]
_ROLES_BY_CODE = [TASK_ROLES[state] for state in STATES]
_RUNNING_CODE = STATES.index(TaskState.RUNNING)
_CHANGED_CODE = STATES.index(TaskState.CHANGED)

_COUNT_TITLES = ("OK", "CHG", "FAIL")
_COUNT_WIDTH = 5
_ALL_COUNTS_WIDTH = _COUNT_WIDTH * len(_COUNT_TITLES)
_STATE_GLYPH_WIDTH = 2
_STATE_LABEL_WIDTH = 15
_MIN_TASK_WIDTH = 10
"""A task's name cannot be read in fewer cells."""


# ---- grid ----


@dataclass(frozen=True, slots=True)
class TaskGridLayout:
    """Column widths in cells. 0 hides a column."""

    state: int
    name: int
    task: int
    """The name of the node's current task."""
    grid: int
    """The task glyphs."""

    @property
    def grid_start(self) -> int:
        """The position of the first task glyph in a row."""
        return self.state + self.name + 1 + _ALL_COUNTS_WIDTH + 1


def grid_layout(width: int, longest: int, tasks: int) -> TaskGridLayout:
    """Divide a row's width among its columns. The task glyphs have priority over the current task's name.

    `longest` is the width of the longest node name, and `tasks` is the number of tasks.
    """
    # Each `+ 1` and `- 1` is the gap between two columns.
    state_width = _STATE_LABEL_WIDTH if width >= 90 else _STATE_GLYPH_WIDTH
    name_width = max(6, min(longest, _max_name_width(width)))
    space = width - state_width - (name_width + 1) - (_ALL_COUNTS_WIDTH + 1)

    # The grid grows in steps of ten, so that the layout does not change with every task.
    wanted_grid_width = math.ceil(max(10, tasks) / 10) * 10
    task_width = space - wanted_grid_width - 1
    if task_width < _MIN_TASK_WIDTH:
        # The glyphs leave too little for the task's name. A narrow row hides it. A wide row gives it up to a third of
        # the space, and the glyphs scroll.
        task_width = 0 if space < 36 else min(24, space // 3)

    grid_width = space - task_width - 1 if task_width else space
    return TaskGridLayout(state_width, name_width, task_width, max(0, grid_width))


def _max_name_width(row_width: int) -> int:
    if row_width < 70:
        return 12
    return 16 if row_width < 110 else 28


def format_titles(layout: TaskGridLayout, first: int, count: int, chosen: int) -> StyledText:
    """The titles of the columns, with a ruler above the task glyphs.

    `first` is the leftmost visible task, `count` is the number of tasks, and an arrow points at the task `chosen`.
    """
    state_title = "STATE" if layout.state > _STATE_GLYPH_WIDTH else ""
    count_titles = "".join(_format_count_cell(title) for title in _COUNT_TITLES)
    head = text.fit(state_title, layout.state) + text.fit("NODE", layout.name + 1) + count_titles + " "
    ruler = _format_ruler(first, count, layout.grid)
    task_title = text.fit(" TASK", layout.task + 1) if layout.task else ""

    arrow_position = chosen - first
    if not 0 <= arrow_position < len(ruler):
        return (head, "header"), (ruler, "header"), (task_title, "header")
    return (
        (head, "header"),
        (ruler[:arrow_position], "header"),
        ("▾", "header-sort"),
        (ruler[arrow_position + 1 :], "header"),
        (task_title, "header"),
    )


def _format_count_cell(value: str | int) -> str:
    return f"{value} ".rjust(_COUNT_WIDTH)


def _format_ruler(first: int, count: int, width: int) -> str:
    """A ruler such as `    ·   10    ·   20`, which starts at the column `first` and ends after `count` tasks."""
    ruler = [" "] * width
    for position in range(min(count - first, width)):
        task_number = first + position + 1
        if task_number % 10 == 0:
            # The number's last digit is at this position. If the left edge is too close, it loses its first digits.
            end = position + 1
            digits = str(task_number)[-end:]  # at most `end` digits fit
            ruler[end - len(digits) : end] = digits
        elif task_number % 5 == 0:
            ruler[position] = "·"
    return "".join(ruler)


def format_row(
    run_state: PlaybookRunState, name: str, layout: TaskGridLayout, first: int, chosen: int | None
) -> StyledText:
    """A node's state, counts, task glyphs from column `first`, and current task. Column `chosen` is highlighted."""
    glyph, label, role = node_state(run_state, name)
    state = f"{glyph} {label}" if layout.state > _STATE_GLYPH_WIDTH else glyph
    parts: list[Span] = [(text.fit(state, layout.state), role), (text.fit_name(name, layout.name) + " ", "strong")]

    row = run_state.row(name)
    counts = run_state.node_counts(row)
    failed = counts[TaskState.FAILED] + counts[TaskState.UNREACHABLE]
    styled_counts = ((counts[TaskState.OK], "text"), (counts[TaskState.CHANGED], "warning"), (failed, "critical"))
    for count, count_role in styled_counts:
        parts.append((_format_count_cell(count), count_role if count else "faint"))
    parts.append((" ", "text"))

    parts += task_glyphs(
        run_state.cells(row), first, space=layout.grid, chosen=chosen, at=run_state.current_column(row)
    )
    if layout.task:
        description, description_role = _describe_node(run_state, name)
        parts.append((text.fit(" " + description, layout.task + 1), description_role))
    return tuple(parts)


def task_glyphs(cells: bytearray, first: int, space: int, chosen: int | None = None, at: int = -1) -> list[Span]:
    """One glyph per task from column `first`, in exactly `space` cells.

    `cells` has one node's state for each task, as an index into `STATES`; 0 means no result. `at` is the column of the
    task that the node runs now, or -1. The column `chosen` is highlighted.
    """
    visible = cells[first : first + space]  # a copy
    is_current_visible = first <= at < first + space
    if is_current_visible and (at >= len(cells) or cells[at] == 0):
        # The current task has no result yet, so show it as running.
        position = at - first
        visible = visible.ljust(position + 1, b"\0")  # `cells` may end before this task; fill up with "no result"
        visible[position] = _RUNNING_CODE

    # Neighbours with the same state share one span.
    parts: list[Span] = []
    for code, neighbours in groupby(visible):
        count = len(list(neighbours))
        parts.append((_GLYPHS_BY_CODE[code] * count, _ROLES_BY_CODE[code]))
    if len(visible) < space:
        parts.append((" " * (space - len(visible)), "faint"))

    if chosen is not None and first <= chosen < first + space:
        return _highlight(parts, chosen - first)
    return parts


def _highlight(parts: list[Span], position: int) -> list[Span]:
    """Give the character at `position` a highlighted span of its own."""
    result: list[Span] = []
    span_start = 0
    for content, role in parts:
        offset = position - span_start
        if 0 <= offset < len(content):
            before = content[:offset]
            after = content[offset + 1 :]
            if before:
                result.append((before, role))
            result.append((content[offset], "match"))
            if after:
                result.append((after, role))
        else:
            result.append((content, role))
        span_start += len(content)
    return result


def status_label(status: str, dry: bool) -> str:
    """The label for the status of a node or a task. In a dry run, "changed" becomes "would change"."""
    return WOULD_CHANGE if dry and status == PlaybookStatus.CHANGED else str(status)


def node_state(run_state: PlaybookRunState, name: str) -> tuple[str, str, str]:
    """A node's glyph, label and style role.

    They show its final status if it has one, else the state of its guard, else whether it waits or runs.
    """
    status = run_state.status(name)
    if status is not None:
        return GLYPHS[status], status_label(status, run_state.dry), ROLES[status]
    guard = run_state.guard(name)
    if guard is not None:
        guard_state, seconds_left = guard
        glyph, role = _GUARD_STYLES[guard_state]
        label = f"armed {seconds_left:.0f} s" if guard_state is GuardState.ARMED else str(guard_state)
        return glyph, label, role
    if run_state.is_waiting(name):
        return WAITING, "waiting", "dim"
    return RUNNING, "running", "accent"


def _describe_node(run_state: PlaybookRunState, name: str) -> Span:
    """A node's current task, or its error or duration once finished."""
    outcome = run_state.outcomes.get(name)
    if outcome is not None:
        if outcome.error:
            return outcome.error, ROLES[outcome.status]
        duration = f"{outcome.seconds:.1f} s" if outcome.seconds else ""
        return duration, "dim"
    column = run_state.current_column(run_state.row(name))
    task_title = run_state.tasks[column].title if column >= 0 else ""
    return task_title, "dim"


# ---- plan ----


def plan_title(plan: PlaybookPlan) -> str:
    """The title of a run, such as `firewall, ssh (dry run)`."""
    title = ", ".join(playbook.name for playbook in plan.playbooks)
    modes = []
    if plan.check:
        modes.append("dry run")
    if plan.undo:
        modes.append("undo")
    if modes:
        title += " (" + ", ".join(modes) + ")"
    return title


def format_options(plan: PlaybookPlan) -> list[StyledText]:
    """A chunk for each option that is set."""
    chunks: list[StyledText] = []
    if plan.undo:
        chunks.append((("undo", "warning"),))
    # Only playbooks that may cut off SSH access have guards. The window is the time until those roll back.
    if any(playbook.cuts for playbook in plan.playbooks):
        chunks.append((("window ", "dim"), (f"{plan.window:g} s", "text")))
    if plan.batches:
        chunks.append((("batches ", "dim"), (",".join(plan.batches), "text")))
    if plan.skip_matching:
        chunks.append((("skip matching nodes", "text"),))
    if plan.extra:
        chunks.append((("variables ", "dim"), (text.plain(", ".join(plan.extra)), "text")))
    return chunks


# ---- totals ----


def format_counts(run_state: PlaybookRunState) -> list[StyledText]:
    """The number of nodes in each status, such as `▸ 3 running  ■ 5 changed  ✖ 1 failed`. Zeros are omitted."""
    counts = dict.fromkeys(PlaybookStatus, 0)
    running = 0
    waiting = 0
    for name in run_state.names:
        status = run_state.status(name)
        if status is not None:
            counts[status] += 1
        elif run_state.is_waiting(name):
            waiting += 1
        else:
            running += 1

    chunks: list[StyledText] = []
    if running:
        chunks.append(((f"{RUNNING} {running} running", "accent"),))
    for status, count in counts.items():
        if count:
            label = status_label(status, run_state.dry)
            chunks.append(((f"{GLYPHS[status]} {count} {label}", ROLES[status]),))
    if waiting:
        chunks.append(((f"{WAITING} {waiting} waiting", "dim"),))
    return chunks


def format_guards(run_state: PlaybookRunState) -> list[StyledText]:
    """The number of guards in each state, such as `guards  ◔ 2 armed, 41 s left  ✔ 3 confirmed`.

    The list is empty if the run has no guards.
    """
    counts = run_state.guards()
    chunks: list[StyledText] = []
    for state, (glyph, role) in _GUARD_STYLES.items():
        count = counts.get(state, 0)
        if not count:
            continue
        label = f"{glyph} {count} {state}"
        seconds_left = run_state.seconds_to_rollback() if state is GuardState.ARMED else None
        if seconds_left is not None:
            label += f", {seconds_left:.0f} s left"
        chunks.append(((label, role),))
    return [(("guards", "dim"),), *chunks] if chunks else []


def task_line(run_state: PlaybookRunState, column: int) -> list[StyledText]:
    """A task's title and its result counts. Empty if there is no such column."""
    if not 0 <= column < len(run_state.tasks):
        return []

    position = f"task {column + 1} of {len(run_state.tasks)} "
    title = text.plain(run_state.tasks[column].title)
    chunks: list[StyledText] = [((position, "dim"), (title, "strong"))]
    for state, count in run_state.task_counts(column).items():
        if count:
            label = status_label(state, run_state.dry)
            role = "dim" if state is TaskState.SKIPPED else TASK_ROLES[state]
            chunks.append(((f"{TASK_GLYPHS[state]} {count} {label}", role),))
    return chunks


def format_headline(run_state: PlaybookRunState, seconds: float) -> str:
    """A summary of the run, such as `12 nodes in 31.0 s: 10 ok, 2 failed`."""
    counts = Counter(run_state.status(name) for name in run_state.names)
    parts = [f"{counts[status]} {status_label(status, run_state.dry)}" for status in PlaybookStatus if status in counts]
    outcome = ", ".join(parts) or "nothing was run"
    nodes = plural(len(run_state.names), "node")
    return f"{nodes} in {format_elapsed(seconds)}: {outcome}"


# ---- pages ----

Fold = Callable[[Iterable[str]], str]
"""Turns names into a node set, such as `web[01-03]`."""
Section = tuple[str, Sequence[Line]]
"""A role, and the lines that are shown in it."""


def log_page(run_state: PlaybookRunState) -> OutputText:
    """The log of the run. Consecutive lines with the same role form one section."""
    sections: list[Section] = []
    for role, entries in groupby(run_state.log, key=lambda role_and_line: role_and_line[0]):
        sections.append((role, [line for _role, line in entries]))
    return OutputText(sections or [("faint", ["starting Ansible…"])])


def failures_page(run_state: PlaybookRunState, fold: Fold) -> OutputText:
    """The run's error, the failed tasks grouped by message, and then the nodes that failed for another reason."""
    sections: list[Section] = []
    if run_state.result is not None and run_state.result.error:
        sections.append(("critical", [*run_state.result.error.splitlines(), ""]))

    listed: set[str] = set()
    # A group has the nodes on which one task has failed with the same text. Groups come in the order of their tasks.
    for group, node_set in sort_groups(run_state.failures.values(), fold):
        listed.update(group.names)
        heading = f"{TASK_GLYPHS[group.state]} {group.state}: {run_state.tasks[group.task].title}"
        message = [f"  {line}" for line in group.text.splitlines()]
        sections.append((TASK_ROLES[group.state], [heading]))
        sections.append(_nodes_section(len(group.names), node_set))
        sections.append(("text", [*message, ""]))

    sections += _other_failure_sections(run_state, listed, fold)
    return OutputText(sections or [("faint", ["nothing failed"])])


def _other_failure_sections(run_state: PlaybookRunState, listed: set[str], fold: Fold) -> list[Section]:
    """The errors of the nodes that are not `listed` yet. Nodes with the same error are shown together.

    An outcome's `evidence` is the output that explains its error.
    """
    names_by_error: dict[tuple[PlaybookStatus, str, str], list[str]] = {}
    for name, outcome in run_state.outcomes.items():
        if name not in listed and (outcome.error or outcome.evidence):
            names_by_error.setdefault((outcome.status, outcome.error, outcome.evidence), []).append(name)

    sections: list[Section] = []
    for (status, error, evidence), names in names_by_error.items():
        message = [f"  {line}" for line in (error, *evidence.splitlines()) if line]
        sections.append((ROLES[status], [f"{GLYPHS[status]} {status}"]))
        sections.append(_nodes_section(len(names), fold(names)))
        sections.append(("text", [*message, ""]))
    return sections


def _nodes_section(count: int, node_set: str) -> Section:
    return "accent", [f"  {count} on {node_set}"]


def changes_page(run_state: PlaybookRunState, fold: Fold) -> OutputText:
    """Changed tasks, with each distinct diff shown once under its nodes. Includes tasks without a diff."""
    # Both are keyed by the task's column.
    diff_sections: dict[int, list[Section]] = {}
    names_with_diff: dict[int, set[str]] = {}
    for group, node_set in sort_groups(run_state.changes.values(), fold):
        names_with_diff.setdefault(group.task, set()).update(group.names)
        task_sections = diff_sections.setdefault(group.task, [])
        task_sections.append(_nodes_section(len(group.names), node_set))
        task_sections.append(("diff", [*group.text.splitlines(), ""]))

    changed_label = status_label(TaskState.CHANGED, run_state.dry)
    sections: list[Section] = []
    for column, task in enumerate(run_state.tasks):
        without_diff = _find_changed_nodes(run_state, column, exclude=names_with_diff.get(column, set()))
        if column not in diff_sections and not without_diff:
            continue
        sections.append(("warning", [f"{TASK_GLYPHS[TaskState.CHANGED]} {task.title}"]))
        sections += diff_sections.get(column, [])
        if without_diff:
            sections.append(_nodes_section(len(without_diff), fold(without_diff)))
            sections.append(("dim", [f"  {changed_label}; no diff reported", ""]))
    return OutputText(sections or [("faint", [f"nothing {changed_label}"])])


def _find_changed_nodes(run_state: PlaybookRunState, column: int, exclude: set[str]) -> list[str]:
    """The nodes on which the task in `column` has changed something, except those in `exclude`."""
    if not run_state.task_counts(column)[TaskState.CHANGED]:
        return []
    names = []
    for row, name in enumerate(run_state.names):
        cells = run_state.cells(row)
        if column < len(cells) and cells[column] == _CHANGED_CODE and name not in exclude:
            names.append(name)
    return names


def node_page(run_state: PlaybookRunState, name: str) -> OutputText:
    """All task results of one node, with their messages and diffs, and then its error with the output behind it."""
    sections: list[Section] = []
    output = run_state.node_output(name)
    for column, code in enumerate(run_state.cells(run_state.row(name))):
        state = STATES[code]
        if state is None:
            continue
        label = status_label(state, run_state.dry)
        sections.append((TASK_ROLES[state], [f"{TASK_GLYPHS[state]} {label:<12} {run_state.tasks[column].title}"]))
        message, diff = output.get(column, ("", ""))
        sections += [("text", [f"    {line}" for line in message.splitlines()]), ("diff", diff.splitlines())]
    outcome = run_state.outcomes.get(name)
    if outcome is not None and outcome.error:
        sections += [("critical", ["", outcome.error]), ("dim", outcome.evidence.splitlines())]
    return OutputText(sections or [("faint", ["no tasks ran on this node"])])
