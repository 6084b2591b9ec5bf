"""Format job rows, progress bars, totals and the dispatcher's status.

Every state has its own glyph, in bars too, so that colour is never the only cue.

A submission is a single job or an array of jobs (its elements). The dispatcher is the process that places queued jobs
on nodes. A `Span` is a text with its role, which names a style such as "dim". A `StyledText` is a sequence of spans: a
whole line, or a "chunk" of a summary line. Widths are in terminal cells. `text.fit` pads or cuts a text to a width.

`PLACED` holds the states in which a job is on a node. The `why` of a job or a submission is the reason for its state.
`counts` is the number of jobs in each state. A `SubmissionProgress` describes one submission, and has its `counts`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...jobs.model import ENDED, PLACED, Job, JobState, SubmissionStage
from ...jobs.summaries import format_engine, notable_engine, overall_state
from ..kit import text
from ..kit.text import Span, StyledText

if TYPE_CHECKING:
    from ...jobs.queue import DispatcherInfo, NodeRestriction, SubmissionProgress

GLYPHS: Mapping[JobState, str] = {
    JobState.RUNNING: "▸",
    JobState.FROZEN: "◇",
    JobState.STARTING: "▹",
    JobState.FAILED: "✖",
    JobState.LOST: "▲",
    JobState.QUEUED: "○",
    JobState.HELD: "‖",
    JobState.CANCELLED: "⊘",
    JobState.SUCCEEDED: "●",
}
"""In display order: active, failed, waiting, finished."""
ROLES: Mapping[JobState, str] = {
    JobState.RUNNING: "accent",
    JobState.FROZEN: "warning",
    JobState.STARTING: "accent",
    JobState.FAILED: "critical",
    JobState.LOST: "critical",
    JobState.QUEUED: "dim",
    JobState.HELD: "warning",
    JobState.CANCELLED: "dim",
    JobState.SUCCEEDED: "ok",
}
FAILED_STATES = frozenset({JobState.FAILED, JobState.LOST})
WAITING = frozenset({JobState.QUEUED, JobState.HELD})
STALE_HEARTBEAT = 15.0
"""Seconds without a heartbeat after which the dispatcher is shown with a warning."""

_COUNTS = (("RUN", PLACED), ("WAIT", WAITING), ("FAIL", FAILED_STATES), ("DONE", frozenset({JobState.SUCCEEDED})))
"""The title of each count column, and the states that it counts."""
_GLYPH_WIDTH = 2
"""The width of a state column that has room only for the glyph."""
_PERCENT_WIDTH = 6
"""The width of the percentage after a progress bar."""
_MIN_ENDED_FOR_ESTIMATE = 3
PENDING: StyledText = ((text.UNKNOWN, "faint"),)
"""The placeholder for a row that is not loaded."""


@dataclass(frozen=True, slots=True)
class JobTab:
    """A tab's label and the list segments that it shows."""

    label: str
    segments: tuple[SubmissionStage | JobState, ...]


SUBMISSION_TABS = (
    JobTab("all", tuple(SubmissionStage)),
    JobTab("active", (SubmissionStage.RUNNING,)),
    JobTab("waiting", (SubmissionStage.WAITING,)),
    JobTab("done", (SubmissionStage.ENDED,)),
)
"""These count submissions: an active array may also have queued jobs."""
_STATES = tuple(GLYPHS)
ELEMENT_TABS = (
    JobTab("all", _STATES),
    JobTab("running", tuple(state for state in _STATES if state in PLACED)),
    JobTab("queue", tuple(state for state in _STATES if state in WAITING)),
    JobTab("failed", tuple(state for state in _STATES if state in FAILED_STATES)),
    JobTab("done", tuple(state for state in _STATES if state in ENDED)),
)


# ---- submissions ----


def total(counts: Mapping[JobState, int]) -> int:
    return sum(counts.values())


def count_states(counts: Mapping[JobState, int], states: frozenset[JobState]) -> int:
    return sum(count for state, count in counts.items() if state in states)


def percent_ended(counts: Mapping[JobState, int]) -> float | None:
    """Return the percentage of jobs that have ended, or None if there are no jobs."""
    job_count = total(counts)
    return 100.0 * count_states(counts, ENDED) / job_count if job_count else None


def progress_bar(counts: Mapping[JobState, int], cells: int) -> StyledText:
    """Draw a bar of job states: `━` succeeded, `×` failed, `╍` on a node, `─` waiting or cancelled.

    Each of the first three gets at least one cell if it has any jobs.
    """
    job_count = total(counts)
    if not job_count or cells <= 0:
        return ((" " * max(0, cells), "track"),)

    styles = (("━", "ok"), ("×", "critical"), ("╍", "accent"))
    sizes = (counts.get(JobState.SUCCEEDED, 0), count_states(counts, FAILED_STATES), count_states(counts, PLACED))
    widths = _divide_bar(sizes, job_count, cells)
    parts = []
    for (glyph, role), width in zip(styles, widths, strict=True):
        if width:
            parts.append((glyph * width, role))

    rest = cells - sum(widths)
    if rest:
        parts.append(("─" * rest, "track"))
    return tuple(parts)


def _divide_bar(sizes: Sequence[int], job_count: int, cells: int) -> list[int]:
    """Return the width of each part of a bar. `sizes` says how many of all `job_count` jobs each part stands for."""
    widths = []
    for size in sizes:
        share = int(cells * size / job_count)
        widths.append(max(1, share) if size else 0)

    # If the parts stand for all jobs, they must fill the bar. The largest makes up for the rounding.
    if sum(sizes) == job_count:
        largest = sizes.index(max(sizes))
        widths[largest] += cells - sum(widths)
    # The minimum of one cell can make the bar too long.
    while sum(widths) > cells:
        widest = widths.index(max(widths))
        widths[widest] -= 1
    return widths


def estimate_remaining(progress: SubmissionProgress, now: float) -> float | None:
    """Return the seconds until all jobs of a submission have ended, at the average rate so far.

    The result is None if nothing remains, if no job is running, or if too few have ended for an estimate.
    """
    ended = count_states(progress.counts, ENDED)
    rest = total(progress.counts) - ended
    if progress.started is None or not rest:
        return None
    if not count_states(progress.counts, PLACED) or ended < _MIN_ENDED_FOR_ESTIMATE:
        return None
    seconds_per_job = (now - progress.started) / ended
    return seconds_per_job * rest


@dataclass(frozen=True, slots=True)
class SubmissionLayout:
    """The widths of the columns in the list of submissions. 0 hides a column."""

    state: int
    job: int
    name: int
    user: int
    bar: int
    counts: int
    """The width of each count column."""
    priority: int
    age: int
    note: int


def submission_layout(width: int) -> SubmissionLayout:
    """Choose the column widths for a line of `width` cells.

    The note gets the space that is left. The count columns appear only on very wide lines, to leave room for it.
    """
    state = 12 if width >= 70 else _GLYPH_WIDTH
    job = 8 if width >= 50 else 6
    user = 9 if width >= 110 else 0
    counts = 7 if width >= 150 else 0
    priority = 6 if width >= 100 else 0
    age = 9 if width >= 60 else 0

    if width >= 150:
        name = 28
    elif width >= 100:
        name = 16
    else:
        name = 12

    if width >= 180:
        bar = 22
    elif width >= 100:
        bar = 12
    else:
        bar = 6

    used = state + job + name + user + bar + _PERCENT_WIDTH + counts * len(_COUNTS) + priority + age
    return SubmissionLayout(state, job, name, user, bar, counts, priority, age, note=max(0, width - used))


def submission_titles(layout: SubmissionLayout) -> StyledText:
    """Return the line of column titles. A column of width 0 is left out."""
    count_titles = []
    if layout.counts:
        count_titles = [(text.fit(title, layout.counts - 1, right=True) + " ", "header") for title, _ in _COUNTS]
    return (
        (text.fit("STATE" if layout.state > _GLYPH_WIDTH else "", layout.state), "header"),
        (text.fit("JOB", layout.job), "header"),
        (text.fit("NAME", layout.name), "header"),
        (text.fit("USER", layout.user), "header"),
        (text.fit("PROGRESS", layout.bar + _PERCENT_WIDTH), "header"),
        *count_titles,
        (text.fit("PRIO ", layout.priority, right=True), "header"),
        (text.fit("AGE  ", layout.age, right=True), "header"),
        (text.fit("DETAIL", layout.note), "header"),
    )


def format_submission(
    progress: SubmissionProgress, job: Job | None, now: float, layout: SubmissionLayout
) -> StyledText:
    """Format the row of a submission.

    `job` is None for an array. A single job has its run time in place of the bar and the counts.
    """
    counts = progress.counts
    state = overall_state(counts)
    label = f"{progress.number}[]" if progress.array else str(progress.number)
    parts: list[Span] = [
        _format_state_cell(state, layout.state),
        (text.fit(label, layout.job - 1) + " ", "dim"),
        (text.fit(progress.name, layout.name - 1) + " ", "strong"),
    ]
    if layout.user:
        parts.append((text.fit(progress.user, layout.user - 1) + " ", "dim"))

    if job is None:
        parts += progress_bar(counts, layout.bar)
        parts.append(_format_number_cell(text.percent(percent_ended(counts)), _PERCENT_WIDTH, "text"))
    else:
        parts.append((text.fit(_describe_run_time(job, state, now), layout.bar + _PERCENT_WIDTH), "dim"))

    if layout.counts:
        for _title, states in _COUNTS:
            number = count_states(counts, states) if job is None else 0  # 0 leaves the cell empty
            role = "critical" if states is FAILED_STATES else "text"
            parts.append(_format_number_cell(str(number or ""), layout.counts, role))
    if layout.priority:
        parts.append(_format_number_cell(str(progress.priority or ""), layout.priority, "dim"))
    if layout.age:
        age = text.age(now - progress.submitted)
        parts.append((text.fit(age, layout.age - 2, right=True) + "  ", "dim"))
    if layout.note:
        parts.append(_format_note_cell(progress, job, now, layout))
    return tuple(parts)


def _format_state_cell(state: JobState, width: int) -> Span:
    """Return a state's glyph, with its name if there is room."""
    label = f"{GLYPHS[state]} {state}" if width > _GLYPH_WIDTH else GLYPHS[state]
    return text.fit(label, width), ROLES[state]


def _format_number_cell(content: str, width: int, role: str) -> Span:
    """Align a text to the right, with one space after it."""
    return text.fit(content, width - 1, right=True) + " ", role


def _describe_run_time(job: Job, state: JobState, now: float) -> str:
    """Return `for 5m` while a job is on a node, `took 5m` afterwards, or "" if it has not run."""
    seconds = run_time(job, now)
    if seconds is None:
        return ""
    verb = "for" if state in PLACED else "took"
    return f"{verb} {text.age(seconds)}"


def _format_note_cell(progress: SubmissionProgress, job: Job | None, now: float, layout: SubmissionLayout) -> Span:
    """Return the last cell of a submission's row, such as `on node3 (slurm)`. `job` is None for an array.

    An array's note has its counts only if they have no columns of their own.
    """
    if job is None:
        note = _describe_array(progress, now, with_counts=not layout.counts)
        return text.fit(note, layout.note), "dim"
    note, role = describe_job(job)
    is_in_scheduler = bool(notable_engine(job.engine))
    if is_in_scheduler:
        note = f"{note} ({job.engine})".lstrip()
    return text.fit(note, layout.note), role


def _describe_array(progress: SubmissionProgress, now: float, with_counts: bool) -> str:
    """Return why an array waits, or else its remaining time and, if `with_counts`, its jobs in each state."""
    if progress.why and progress.group is SubmissionStage.WAITING:
        return progress.why

    parts = []
    remaining = estimate_remaining(progress, now)
    if remaining is not None:
        parts.append(f"{text.age(remaining)} left")
    if with_counts:
        parts += [f"{progress.counts[state]:,} {state}" for state in GLYPHS if progress.counts.get(state)]
    return ", ".join(parts)


def describe_job(job: Job) -> Span:
    """Return where a job runs or why it is in its state, as in `on node3` or `exit 1 on node3`, and a style role."""
    if job.state in PLACED:
        reason = f", {text.plain(job.why)}" if job.why else ""
        return f"on {text.plain(job.node)}{reason}", "dim"
    if job.why:
        return text.plain(job.why), "critical" if job.state in FAILED_STATES else "dim"
    if job.state in FAILED_STATES and job.exit is not None:
        return f"exit {job.exit} on {text.plain(job.node)}", "critical"
    if job.node:
        return f"on {text.plain(job.node)}", "dim"
    return "", "dim"


def format_engine_id(job: Job) -> list[StyledText]:
    """Return one chunk with a job's scheduler and its id there, such as `slurm 41_7`, or none for `ssh`."""
    engine = format_engine(job)
    return [((text.plain(engine), "text"),)] if engine else []


# ---- array elements ----


@dataclass(frozen=True, slots=True)
class ElementLayout:
    """The widths of the columns in the list of an array's elements. 0 hides a column."""

    state: int
    job: int
    node: int
    attempt: int
    exit: int
    elapsed: int
    note: int


def element_layout(width: int) -> ElementLayout:
    """Choose the column widths for a line of `width` cells. The note gets the space that is left."""
    state = 12 if width >= 60 else _GLYPH_WIDTH
    job = 14 if width >= 50 else 10
    attempt = 5 if width >= 70 else 0
    exit = 6 if width >= 50 else 0
    elapsed = 9 if width >= 60 else 0

    if width >= 110:
        node = 24
    elif width >= 60:
        node = 14
    else:
        node = 9

    used = state + job + node + attempt + exit + elapsed
    return ElementLayout(state, job, node, attempt, exit, elapsed, note=max(0, width - used))


def element_titles(layout: ElementLayout) -> StyledText:
    return (
        (text.fit("STATE" if layout.state > _GLYPH_WIDTH else "", layout.state), "header"),
        (text.fit("JOB", layout.job), "header"),
        (text.fit("NODE", layout.node), "header"),
        (text.fit("TRY ", layout.attempt, right=True), "header"),
        (text.fit("EXIT ", layout.exit, right=True), "header"),
        (text.fit("TIME ", layout.elapsed, right=True), "header"),
        (text.fit("ITEM, REASON", layout.note), "header"),
    )


def format_element(job: Job, now: float, layout: ElementLayout) -> StyledText:
    """Format the row of one element of an array."""
    parts: list[Span] = [
        _format_state_cell(job.state, layout.state),
        (text.fit(str(job.id), layout.job - 1) + " ", "strong"),
        (text.fit_name(job.node, layout.node - 1) + " ", "text"),
    ]
    if layout.attempt:
        role = "warning" if job.attempt > 1 else "dim"
        parts.append(_format_number_cell(str(job.attempt or ""), layout.attempt, role))
    if layout.exit:
        status = "" if job.exit is None else str(job.exit)
        parts.append(_format_number_cell(status, layout.exit, "critical" if job.exit else "dim"))
    if layout.elapsed:
        seconds = run_time(job, now)
        elapsed = "" if seconds is None else text.age(seconds)
        parts.append(_format_number_cell(elapsed, layout.elapsed, "dim"))

    reason = text.plain(job.why)
    note = "  ".join(part for part in (text.plain(job.item), reason) if part)
    role = "critical" if job.state in FAILED_STATES and reason else "dim"
    parts.append((text.fit(note, layout.note), role))
    return tuple(parts)


def run_time(job: Job, now: float) -> float | None:
    """Return the seconds that a job's newest attempt has run, or None if that is not known."""
    if job.started is None:
        return None
    if job.state in PLACED:
        return now - job.started
    if job.ended is None or job.ended < job.started:
        return None
    return job.ended - job.started


def format_cpu_count(cpus: float) -> str:
    """Return `1 CPU`, `4 CPUs` or `0.5 CPUs`."""
    noun = "CPU" if cpus == 1 else "CPUs"
    return f"{cpus:g} {noun}"


# ---- summary lines ----


def format_counts(counts: Mapping[JobState, int]) -> list[StyledText]:
    """Return a chunk for each state that has jobs, as in `▸ 12 running`, `✖ 2 failed` and `○ 400 queued`."""
    return [
        ((f"{glyph} {counts[state]:,} {state}", ROLES[state]),) for state, glyph in GLYPHS.items() if counts.get(state)
    ]


def format_tabs(views: Sequence[JobTab], chosen: int, sizes: Sequence[int]) -> list[StyledText]:
    """The tabs with their row counts. Brackets mark the selected one."""
    chunks: list[StyledText] = []
    for index, (view, size) in enumerate(zip(views, sizes, strict=True)):
        label = f"{view.label} {size:,}"
        if index == chosen:
            chunks.append(((f"[{label}]", "title"),))
        else:
            chunks.append(((f" {label} ", "dim"),))
    return chunks


def format_dispatcher(
    dispatcher: DispatcherInfo | None, own_pid: int, now: float, error: str, disabled: str
) -> list[StyledText]:
    """Say which process dispatches, with a warning if its heartbeat is late, or say why none does.

    `error` is the last failure of this dashboard's dispatcher, and `disabled` the reason why it does not run.
    """
    if dispatcher is None:
        reason = error or disabled
        message = f"no dispatcher: {text.plain(reason)}" if reason else "no dispatcher"
        return [((message, "warning"),)]

    if dispatcher.pid == own_pid:
        process = "this dashboard"
    else:
        process = f"process {dispatcher.pid} on {text.plain(dispatcher.host)}"
    chunks: list[StyledText] = [(("dispatched by ", "dim"), (process, "text"))]
    silence = now - dispatcher.beat  # `beat` is the time of its last heartbeat
    if silence > STALE_HEARTBEAT:
        chunks.append(((f"no heartbeat for {text.age(silence)}", "warning"),))
    return chunks


# ---- node screen ----


def format_node_jobs(jobs: Sequence[Job], standing: NodeRestriction | None, now: float, width: int) -> list[StyledText]:
    """Return a line for each of a node's jobs. If the node accepts no new ones, a first line says why.

    `standing` is the queue's restriction of the node, such as a drain, or None if there is none.
    """
    lines: list[StyledText] = []
    reason = "" if standing is None else standing.closed(now)
    if reason:
        label = "no new jobs  "
        lines.append(((label, "warning"), (text.fit(reason, max(0, width - len(label))), "text")))

    name_width = max(8, min(30, width - 52))  # the other columns need 52 cells
    for job in jobs:
        seconds = run_time(job, now)
        elapsed = "" if seconds is None else text.age(seconds)
        lines.append(
            (
                (text.fit(f"{GLYPHS[job.state]} {job.state}", 12), ROLES[job.state]),
                (text.fit(str(job.id), 13) + " ", "strong"),
                (text.fit(job.name, name_width) + " ", "text"),
                (text.fit(job.user, 9) + " ", "dim"),
                (text.fit(format_cpu_count(job.cpus), 8), "dim"),
                (text.fit(elapsed, 7, right=True), "dim"),
            )
        )
    return lines
