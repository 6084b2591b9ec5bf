"""Format a playbook run: grid rows, totals, and the pages for the log, failures and changes.

Every state has its own glyph, so that colour is never the only cue. `playbooks.model` has already sanitised text from nodes.
"""

from __future__ import annotations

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
_GUARDS: Mapping[GuardState, tuple[str, str]] = {
    GuardState.ARMED: ("◔", "warning"),
    GuardState.CONFIRMED: ("✔", "ok"),
    GuardState.ROLLED_BACK: ("↶", "critical"),
    GuardState.LOCKED_OUT: ("◆", "critical"),
}
_SHAPES = [TASK_GLYPHS[state] for state in STATES]
_COLOURS = [TASK_ROLES[state] for state in STATES]
_RUNNING_CODE = STATES.index(TaskState.RUNNING)

_COUNT_WIDTH = 5
_COUNTS = ((TaskState.OK, "OK"), (TaskState.CHANGED, "CHG"), (TaskState.FAILED, "FAIL"))


# ---- grid ----


@dataclass(frozen=True, slots=True)
class TaskGridLayout:
    """Column widths in cells. 0 hides a column."""

    state: int
    name: int
    task: int
    grid: int


def grid_layout(width: int, longest: int, tasks: int) -> TaskGridLayout:
    """Divide a row's width. The task glyphs have priority over the current task's name."""
    state = 15 if width >= 90 else 2
    name = max(6, min(longest, 12 if width < 70 else 16 if width < 110 else 28))
    space = width - state - name - 1 - _COUNT_WIDTH * len(_COUNTS) - 1
    preferred = max(10, tasks)
    task = max(0, space - (preferred + 9) // 10 * 10 - 1)
    if task < 10:
        # Too narrow to read: hide the name, or take up to a third from a wide grid.
        task = 0 if space < 36 else min(24, space // 3)
    return TaskGridLayout(state, name, task, max(0, space - task - (1 if task else 0)))


def format_titles(layout: TaskGridLayout, first: int, count: int, chosen: int) -> StyledText:
    """The titles; above the glyphs a ruler that marks every tenth task, and the chosen one."""
    counts = "".join(f"{title:>{_COUNT_WIDTH - 1}} " for _, title in _COUNTS)
    head = (
        text.fit("STATE" if layout.state > 2 else "", layout.state) + text.fit("NODE", layout.name + 1) + counts + " "
    )
    ruler = [" "] * layout.grid
    for column in range(first, min(count, first + layout.grid)):
        number = column + 1
        ruler[column - first] = "·" if number % 5 == 0 else " "
        if number % 10 == 0:
            for at, char in enumerate(str(number)):
                place = column - first - len(str(number)) + 1 + at
                if place >= 0:
                    ruler[place] = char
    at = chosen - first
    task = text.fit(" TASK", layout.task + 1) if layout.task else ""
    if not 0 <= at < len(ruler):
        return (head, "header"), ("".join(ruler), "header"), (task, "header")
    return (
        (head, "header"),
        ("".join(ruler[:at]), "header"),
        ("▾", "header-sort"),
        ("".join(ruler[at + 1 :]), "header"),
        (task, "header"),
    )


def format_row(
    run_state: PlaybookRunState, name: str, layout: TaskGridLayout, first: int, chosen: int | None
) -> StyledText:
    """A node's state, counts, task glyphs from column `first`, and current task. Column `chosen` is highlighted."""
    number = run_state.row(name)
    glyph, label, role = node_state(run_state, name)
    counts = run_state.node_counts(number)
    bad = counts[TaskState.FAILED] + counts[TaskState.UNREACHABLE]
    figures = (counts[TaskState.OK], counts[TaskState.CHANGED], bad)
    parts: list[Span] = [
        (text.fit(f"{glyph} {label}" if layout.state > 2 else glyph, layout.state), role),
        (text.fit(name, layout.name) + " ", "strong"),
    ]
    for figure, style in zip(figures, ("text", "warning", "critical"), strict=True):
        parts.append((f"{figure:>{_COUNT_WIDTH - 1}} ", style if figure else "faint"))
    parts.append((" ", "text"))
    parts += task_glyphs(run_state.cells(number), first, layout.grid, chosen, run_state.current_column(number))
    if layout.task:
        content, style = _describe_node(run_state, name)
        parts.append((text.fit(" " + content, layout.task + 1), style))
    return tuple(parts)


def task_glyphs(cells: bytearray, first: int, space: int, chosen: int | None = None, at: int = -1) -> list[Span]:
    """One glyph per task from column `first`, in exactly `space` cells. `at` is the node's current column."""
    seen = cells[first : first + space]
    if first <= at < first + space and (at >= len(cells) or not cells[at]):
        seen = seen + bytes(at - first - len(seen) + 1) if at - first >= len(seen) else seen[:]
        seen[at - first] = _RUNNING_CODE
    parts: list[Span] = []
    used = 0
    for code, run in groupby(seen):
        count = sum(1 for _ in run)
        parts.append((_SHAPES[code] * count, _COLOURS[code]))
        used += count
    if used < space:
        parts.append((" " * (space - used), "faint"))
    if chosen is not None and 0 <= chosen - first < space:
        return _highlight(parts, chosen - first)
    return parts


def _highlight(parts: list[Span], place: int) -> list[Span]:
    out: list[Span] = []
    at = 0
    for content, role in parts:
        if at <= place < at + len(content):
            cut = place - at
            for piece, style in ((content[:cut], role), (content[cut], "match"), (content[cut + 1 :], role)):
                if piece:
                    out.append((piece, style))
        else:
            out.append((content, role))
        at += len(content)
    return out


def status_label(status: str, dry: bool) -> str:
    """The status of a node or a task. A dry run changes nothing."""
    return WOULD_CHANGE if dry and status == PlaybookStatus.CHANGED else str(status)


def node_state(run_state: PlaybookRunState, name: str) -> tuple[str, str, str]:
    """A node's glyph, label and style role."""
    status = run_state.status(name)
    if status is not None:
        return GLYPHS[status], status_label(status, run_state.dry), ROLES[status]
    guard = run_state.guard(name)
    if guard is not None:
        glyph, role = _GUARDS[guard[0]]
        return glyph, f"armed {guard[1]:.0f} s" if guard[0] is GuardState.ARMED else str(guard[0]), role
    if run_state.is_waiting(name):
        return WAITING, "waiting", "dim"
    return RUNNING, "running", "accent"


def _describe_node(run_state: PlaybookRunState, name: str) -> Span:
    """A node's current task, or its error or duration once finished."""
    outcome = run_state.outcomes.get(name)
    if outcome is not None:
        if outcome.error:
            return outcome.error, ROLES[outcome.status]
        return (f"{outcome.seconds:.1f} s" if outcome.seconds else ""), "dim"
    column = run_state.current_column(run_state.row(name))
    return (run_state.tasks[column].title if column >= 0 else ""), "dim"


# ---- plan ----


def plan_title(plan: PlaybookPlan) -> str:
    """`firewall, ssh (dry run)`."""
    kind = "dry run" if plan.check else ""
    content = ", ".join(word for word in (kind, "undo" if plan.undo else "") if word)
    return ", ".join(playbook.name for playbook in plan.playbooks) + (f" ({content})" if content else "")


def format_options(plan: PlaybookPlan) -> list[StyledText]:
    """The options that differ from the defaults."""
    chunks: list[StyledText] = []
    if plan.undo:
        chunks.append((("undo", "warning"),))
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
    """`▸ 3 running  ■ 5 changed  ✖ 1 failed`, as chunks."""
    counts = dict.fromkeys(PlaybookStatus, 0)
    running = waiting = 0
    for name in run_state.names:
        status = run_state.status(name)
        if status is not None:
            counts[status] += 1
        elif run_state.is_waiting(name):
            waiting += 1
        else:
            running += 1
    chunks: list[StyledText] = [((f"{RUNNING} {running} running", "accent"),)] if running else []
    chunks += [
        ((f"{GLYPHS[status]} {count} {status_label(status, run_state.dry)}", ROLES[status]),)
        for status, count in counts.items()
        if count
    ]
    return chunks + ([((f"{WAITING} {waiting} waiting", "dim"),)] if waiting else [])


def format_guards(run_state: PlaybookRunState) -> list[StyledText]:
    """`guards  ◔ 2 armed, 41 s left  ✔ 3 confirmed`; empty without guards."""
    counts = run_state.guards()
    chunks: list[StyledText] = []
    for state, (glyph, role) in _GUARDS.items():
        count = counts.get(state, 0)
        if count:
            left = run_state.seconds_to_rollback() if state is GuardState.ARMED else None
            more = f", {left:.0f} s left" if left is not None else ""
            chunks.append(((f"{glyph} {count} {state}{more}", role),))
    return [(("guards", "dim"),), *chunks] if chunks else []


def task_line(run_state: PlaybookRunState, column: int) -> list[StyledText]:
    """A task's title and its result counts."""
    if not 0 <= column < len(run_state.tasks):
        return []
    chunks: list[StyledText] = [
        (
            (f"task {column + 1} of {len(run_state.tasks)} ", "dim"),
            (text.plain(run_state.tasks[column].title), "strong"),
        )
    ]
    return chunks + [
        (
            (
                f"{TASK_GLYPHS[state]} {count} {status_label(state, run_state.dry)}",
                TASK_ROLES[state] if state is not TaskState.SKIPPED else "dim",
            ),
        )
        for state, count in run_state.task_counts(column).items()
        if count
    ]


def format_headline(run_state: PlaybookRunState, seconds: float) -> str:
    """`12 nodes in 31.0 s: 10 ok, 2 failed`."""
    counts: dict[PlaybookStatus, int] = {}
    for name in run_state.names:
        status = run_state.status(name)
        if status is not None:
            counts[status] = counts.get(status, 0) + 1
    elapsed = format_elapsed(seconds)
    count = len(run_state.names)
    parts = [f"{counts[status]} {status_label(status, run_state.dry)}" for status in PlaybookStatus if status in counts]
    return f"{plural(count, 'node')} in {elapsed}: {', '.join(parts) or 'nothing was run'}"


# ---- pages ----

Fold = Callable[[Iterable[str]], str]
Section = tuple[str, Sequence[Line]]


def log_page(run_state: PlaybookRunState) -> OutputText:
    sections = [(role, [line for _, line in lines]) for role, lines in groupby(run_state.log, key=lambda item: item[0])]
    return OutputText(sections or [("faint", ["starting Ansible…"])])


def failures_page(run_state: PlaybookRunState, fold: Fold) -> OutputText:
    """Failed tasks grouped by message, then the nodes that failed for another reason."""
    sections: list[Section] = []
    listed: set[str] = set()
    for group, node_set in sort_groups(run_state.failures.values(), fold):
        listed |= set(group.names)
        sections += [
            (
                TASK_ROLES[group.state],
                [f"{TASK_GLYPHS[group.state]} {group.state}: {run_state.tasks[group.task].title}"],
            ),
            ("accent", [f"  {len(group.names)} on {node_set}"]),
            ("text", [*(f"  {line}" for line in group.text.splitlines()), ""]),
        ]
    rest: dict[tuple[PlaybookStatus, str, str], list[str]] = {}
    for name, outcome in run_state.outcomes.items():
        if name not in listed and (outcome.error or outcome.evidence):
            rest.setdefault((outcome.status, outcome.error, outcome.evidence), []).append(name)
    for (status, error, evidence), names in rest.items():
        sections += [
            (ROLES[status], [f"{GLYPHS[status]} {status}"]),
            ("accent", [f"  {len(names)} on {fold(names)}"]),
            ("text", [*(f"  {line}" for line in (error, *evidence.splitlines()) if line), ""]),
        ]
    if run_state.result is not None and run_state.result.error:
        sections.insert(0, ("critical", [*run_state.result.error.splitlines(), ""]))
    return OutputText(sections or [("faint", ["nothing failed"])])


def changes_page(run_state: PlaybookRunState, fold: Fold) -> OutputText:
    """Changed tasks, with each distinct diff shown once under its nodes. Includes tasks without a diff."""
    sections: list[Section] = []
    groups = sort_groups(run_state.changes.values(), fold)
    with_diff: dict[int, set[str]] = {}
    for group, _ in groups:
        with_diff.setdefault(group.task, set()).update(group.names)
    by_task: dict[int, list[Section]] = {}
    for group, node_set in groups:
        by_task.setdefault(group.task, []).extend(
            [("accent", [f"  {len(group.names)} on {node_set}"]), ("diff", [*group.text.splitlines(), ""])]
        )
    for column, task in enumerate(run_state.tasks):
        without_diff = []
        if run_state.task_counts(column)[TaskState.CHANGED]:
            code = STATES.index(TaskState.CHANGED)
            shown = with_diff.get(column, set())
            without_diff = [
                name
                for row, name in enumerate(run_state.names)
                if len(cells := run_state.cells(row)) > column and cells[column] == code and name not in shown
            ]
        if column not in by_task and not without_diff:
            continue
        sections.append(("warning", [f"{TASK_GLYPHS[TaskState.CHANGED]} {task.title}"]))
        sections += by_task.get(column, [])
        if without_diff:
            sections += [
                ("accent", [f"  {len(without_diff)} on {fold(without_diff)}"]),
                ("dim", [f"  {status_label(TaskState.CHANGED, run_state.dry)}; no diff reported", ""]),
            ]
    return OutputText(sections or [("faint", [f"nothing {status_label(TaskState.CHANGED, run_state.dry)}"])])


def node_page(run_state: PlaybookRunState, name: str) -> OutputText:
    """All task results of one node."""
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
