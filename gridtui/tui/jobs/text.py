"""Format job rows, progress bars, totals and the dispatcher's status.

Every state has its own glyph, in bars too, so that colour is never the only cue.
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
    job_count = total(counts)
    return 100.0 * count_states(counts, ENDED) / job_count if job_count else None


def progress_bar(counts: Mapping[JobState, int], cells: int) -> StyledText:
    """`━` succeeded, `×` failed, `╍` on a node, `─` waiting or cancelled. Each of the first three gets at least one cell if present."""
    job_count = total(counts)
    if not job_count or cells <= 0:
        return ((" " * max(0, cells), "track"),)
    kinds = (
        ("━", "ok", counts.get(JobState.SUCCEEDED, 0)),
        ("×", "critical", count_states(counts, FAILED_STATES)),
        ("╍", "accent", count_states(counts, PLACED)),
    )
    wide = [max(1, int(cells * count / job_count)) if count else 0 for _, _, count in kinds]
    if sum(count for _, _, count in kinds) == job_count:
        wide[max(range(3), key=lambda at: kinds[at][2])] += cells - sum(wide)
    while sum(wide) > cells:
        wide[wide.index(max(wide))] -= 1
    parts = [(glyph * width, role) for (glyph, role, _), width in zip(kinds, wide, strict=True) if width]
    rest = cells - sum(wide)
    return (*parts, ("─" * rest, "track")) if rest else tuple(parts)


def estimate_remaining(progress: SubmissionProgress, now: float) -> float | None:
    """The remaining seconds at the average rate so far; None without enough data."""
    ended = count_states(progress.counts, ENDED)
    rest = total(progress.counts) - ended
    if progress.started is None or not rest or not count_states(progress.counts, PLACED) or ended < 3:
        return None
    return (now - progress.started) / ended * rest


@dataclass(frozen=True, slots=True)
class SubmissionLayout:
    """Column widths in cells. 0 hides a column."""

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
    """The reason gets the space that is left, and the counts yield to it."""
    state = 12 if width >= 70 else 2
    job = 8 if width >= 50 else 6
    name = 28 if width >= 150 else 16 if width >= 100 else 12
    user = 9 if width >= 110 else 0
    bar = 22 if width >= 180 else 12 if width >= 100 else 6
    counts = 7 if width >= 150 else 0
    priority = 6 if width >= 100 else 0
    age = 9 if width >= 60 else 0
    note = width - state - job - name - user - bar - 6 - counts * len(_COUNTS) - priority - age
    return SubmissionLayout(state, job, name, user, bar, counts, priority, age, max(0, note))


def submission_titles(layout: SubmissionLayout) -> StyledText:
    return (
        (text.fit("STATE" if layout.state > 2 else "", layout.state), "header"),
        (text.fit("JOB", layout.job), "header"),
        (text.fit("NAME", layout.name), "header"),
        (text.fit("USER", layout.user), "header"),
        (text.fit("PROGRESS", layout.bar + 6), "header"),
        *((text.fit(title, layout.counts - 1, right=True) + " ", "header") for title, _ in _COUNTS if layout.counts),
        (text.fit("PRIO ", layout.priority, right=True), "header"),
        (text.fit("AGE  ", layout.age, right=True), "header"),
        (text.fit("DETAIL", layout.note), "header"),
    )


def format_submission(
    progress: SubmissionProgress, job: Job | None, now: float, layout: SubmissionLayout
) -> StyledText:
    """`job` is None for an array. A single job has its run time in place of the bar and the counts."""
    counts = progress.counts
    state = overall_state(counts)
    label = f"{progress.number}[]" if progress.array else str(progress.number)
    parts: list[Span] = [
        (text.fit(f"{GLYPHS[state]} {state}" if layout.state > 2 else GLYPHS[state], layout.state), ROLES[state]),
        (text.fit(label, layout.job - 1) + " ", "dim"),
        (text.fit(progress.name, layout.name - 1) + " ", "strong"),
    ]
    if layout.user:
        parts.append((text.fit(progress.user, layout.user - 1) + " ", "dim"))
    if job is None:
        parts += progress_bar(counts, layout.bar)
        parts.append((text.fit(text.percent(percent_ended(counts)), 5, right=True) + " ", "text"))
    else:
        seconds = run_time(job, now)
        ran = "" if seconds is None else f"{'for' if state in PLACED else 'took'} {text.age(seconds)}"
        parts.append((text.fit(ran, layout.bar + 6), "dim"))
    for _, states in _COUNTS if layout.counts else ():
        number = count_states(counts, states) if job is None else 0
        role = "critical" if states is FAILED_STATES else "text"
        parts.append((text.fit(str(number or ""), layout.counts - 1, right=True) + " ", role))
    if layout.priority:
        parts.append((text.fit(str(progress.priority or ""), layout.priority - 1, right=True) + " ", "dim"))
    if layout.age:
        parts.append((text.fit(text.age(now - progress.submitted), layout.age - 2, right=True) + "  ", "dim"))
    if layout.note:
        content, role = describe_job(job) if job else (_describe_array(progress, now, not layout.counts), "dim")
        if job and notable_engine(job.engine):
            content = f"{content} ({job.engine})".lstrip()
        parts.append((text.fit(content, layout.note), role))
    return tuple(parts)


def _describe_array(progress: SubmissionProgress, now: float, with_counts: bool) -> str:
    if progress.why and progress.group is SubmissionStage.WAITING:
        return progress.why
    rest = estimate_remaining(progress, now)
    parts = [] if rest is None else [f"{text.age(rest)} left"]
    parts += [f"{progress.counts[state]:,} {state}" for state in GLYPHS if with_counts and progress.counts.get(state)]
    return ", ".join(parts)


def describe_job(job: Job) -> Span:
    """A job's node or the reason for its state, and a style role."""
    if job.state in PLACED:
        return f"on {text.plain(job.node)}" + (f", {text.plain(job.why)}" if job.why else ""), "dim"
    if job.why:
        return text.plain(job.why), "critical" if job.state in FAILED_STATES else "dim"
    if job.state in FAILED_STATES and job.exit is not None:
        return f"exit {job.exit} on {text.plain(job.node)}", "critical"
    return (f"on {text.plain(job.node)}" if job.node else ""), "dim"


def format_engine_id(job: Job) -> list[StyledText]:
    """A chunk such as `slurm 41_7`; none for `ssh`."""
    engine = format_engine(job)
    return [((text.plain(engine), "text"),)] if engine else []


# ---- array elements ----


@dataclass(frozen=True, slots=True)
class ElementLayout:
    """Column widths in cells. 0 hides a column."""

    state: int
    job: int
    node: int
    attempt: int
    exit: int
    elapsed: int
    note: int


def element_layout(width: int) -> ElementLayout:
    state = 12 if width >= 60 else 2
    job = 14 if width >= 50 else 10
    node = 24 if width >= 110 else 14 if width >= 60 else 9
    attempt = 5 if width >= 70 else 0
    exit = 6 if width >= 50 else 0
    elapsed = 9 if width >= 60 else 0
    return ElementLayout(
        state, job, node, attempt, exit, elapsed, max(0, width - state - job - node - attempt - exit - elapsed)
    )


def element_titles(layout: ElementLayout) -> StyledText:
    return (
        (text.fit("STATE" if layout.state > 2 else "", layout.state), "header"),
        (text.fit("JOB", layout.job), "header"),
        (text.fit("NODE", layout.node), "header"),
        (text.fit("TRY ", layout.attempt, right=True), "header"),
        (text.fit("EXIT ", layout.exit, right=True), "header"),
        (text.fit("TIME ", layout.elapsed, right=True), "header"),
        (text.fit("ITEM, REASON", layout.note), "header"),
    )


def format_element(job: Job, now: float, layout: ElementLayout) -> StyledText:
    state = job.state
    seconds = run_time(job, now)
    parts: list[Span] = [
        (text.fit(f"{GLYPHS[state]} {state}" if layout.state > 2 else GLYPHS[state], layout.state), ROLES[state]),
        (text.fit(str(job.id), layout.job - 1) + " ", "strong"),
        (text.fit(job.node, layout.node - 1) + " ", "text"),
    ]
    for content, width, role in (
        (str(job.attempt) if job.attempt else "", layout.attempt, "warning" if job.attempt > 1 else "dim"),
        ("" if job.exit is None else str(job.exit), layout.exit, "critical" if job.exit else "dim"),
        ("" if seconds is None else text.age(seconds), layout.elapsed, "dim"),
    ):
        if width:
            parts.append((text.fit(content, width - 1, right=True) + " ", role))
    reason = text.plain(job.why)
    content = "  ".join(part for part in (text.plain(job.item), reason) if part)
    parts.append((text.fit(content, layout.note), "critical" if state in FAILED_STATES and reason else "dim"))
    return tuple(parts)


def run_time(job: Job, now: float) -> float | None:
    """The seconds that a job's newest attempt has run."""
    if job.started is None:
        return None
    if job.state in PLACED:
        return now - job.started
    return job.ended - job.started if job.ended is not None and job.ended >= job.started else None


# ---- summary lines ----


def format_counts(counts: Mapping[JobState, int]) -> list[StyledText]:
    """`▸ 12 running  ○ 400 queued  ✖ 2 failed`, as chunks."""
    return [
        ((f"{glyph} {counts[state]:,} {state}", ROLES[state]),) for state, glyph in GLYPHS.items() if counts.get(state)
    ]


def format_tabs(views: Sequence[JobTab], chosen: int, sizes: Sequence[int]) -> list[StyledText]:
    """The tabs with their row counts. Brackets mark the selected one."""
    return [
        ((f"[{view.label} {size:,}]", "title") if at == chosen else (f" {view.label} {size:,} ", "dim"),)
        for at, (view, size) in enumerate(zip(views, sizes, strict=True))
    ]


def format_dispatcher(
    dispatcher: DispatcherInfo | None, own_pid: int, now: float, error: str, disabled: str
) -> list[StyledText]:
    """The dispatcher and a warning if its heartbeat is late. `disabled` is the reason why this dashboard does not dispatch."""
    if dispatcher is not None:
        age = now - dispatcher.beat
        process = (
            "this dashboard"
            if dispatcher.pid == own_pid
            else f"process {dispatcher.pid} on {text.plain(dispatcher.host)}"
        )
        late: list[StyledText] = [((f"no heartbeat for {text.age(age)}", "warning"),)] if age > STALE_HEARTBEAT else []
        return [(("dispatched by ", "dim"), (process, "text")), *late]
    reason = error or disabled
    return [((f"no dispatcher{': ' if reason else ''}{text.plain(reason)}", "warning"),)]


# ---- node screen ----


def format_node_jobs(jobs: Sequence[Job], standing: NodeRestriction | None, now: float, width: int) -> list[StyledText]:
    """A node's jobs, preceded by the reason if it accepts no new ones."""
    lines: list[StyledText] = []
    if standing is not None and (closed := standing.closed(now)):
        lines.append((("no new jobs  ", "warning"), (text.fit(closed, max(0, width - 13)), "text")))
    for job in jobs:
        seconds = run_time(job, now)
        lines.append(
            (
                (text.fit(f"{GLYPHS[job.state]} {job.state}", 12), ROLES[job.state]),
                (text.fit(str(job.id), 13) + " ", "strong"),
                (text.fit(job.name, max(8, min(30, width - 52))) + " ", "text"),
                (text.fit(job.user, 9) + " ", "dim"),
                (text.fit(f"{job.cpus:g} CPU{'' if job.cpus == 1 else 's'}", 8), "dim"),
                (text.fit("" if seconds is None else text.age(seconds), 7, right=True), "dim"),
            )
        )
    return lines
