"""Format the panels of the job screen: attempts, requirements, dependencies and outputs.

An attempt is one run of a job; a retry is a further attempt. A `Span` is a text with its role, which names a style such
as "dim". A `StyledText` is a sequence of spans: a whole line, or a "chunk" of a summary line. Widths are in terminal
cells. `text.fit` pads or cuts a text to a width, and `text.plain` sanitises it.

A job's or an attempt's `why` is the reason for its state, in one line. An attempt's number is `key.attempt`, counted
from 1. An engine runs the jobs: gridtui itself over SSH, or a scheduler such as Slurm. A spec is what a job runs and
needs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...jobs.files.results import format_files
from ...jobs.model import ENDED, AfterCondition, Attempt, Idle, Job, ResultVerdict, Sandbox, SandboxLevel, Spec
from ...jobs.placement.rules import format_gpus
from ...jobs.summaries import (
    describe_verification,
    format_engine,
    format_options,
    format_place,
    format_requeues,
    notable_engine,
)
from ...model import size as in_bytes
from ..kit import text
from ..kit.text import Span, StyledText, format_elapsed
from . import text as job_text
from .placement import MAX_CLAUSES

if TYPE_CHECKING:
    from ...jobs.jobs import JobDetails

LABEL_WIDTH = 11
MAX_LINES = 12
"""Lines per section; the rest is only counted."""
MAX_ATTEMPTS = MAX_LINES - 2
MIN_TEXT_WIDTH = 8
"""Text is never wrapped or cut to fewer cells than this."""
_MAX_NODE_WIDTH = 24
DEPENDENCY_LABELS = {
    AfterCondition.OK: "must have succeeded",
    AfterCondition.ANY: "must have ended",
    AfterCondition.FAILED: "must have failed",
}
_DEPENDENCY_GLYPHS = {None: ("○", "dim"), True: ("●", "ok"), False: ("✖", "critical")}
"""The glyph and role of a dependency that is undecided (None), met (True) or impossible (False)."""


def _labelled_lines(label: str, content: str, width: int, role: str = "text") -> list[StyledText]:
    """Return a label with sanitised, wrapped text beside it."""
    first, *rest = text.wrap(text.plain(content), max(MIN_TEXT_WIDTH, width - LABEL_WIDTH))
    lines: list[StyledText] = [((text.fit(label, LABEL_WIDTH), "dim"), (first, role))]
    indent = (" " * LABEL_WIDTH, "dim")
    lines += [(indent, (line, role)) for line in rest]
    return lines


def _truncate(lines: list[StyledText], most: int = MAX_LINES) -> list[StyledText]:
    """Cut a section to `most` lines, of which the last says how many are left out."""
    if len(lines) <= most:
        return lines
    kept = lines[: most - 1]
    hidden = len(lines) - len(kept)
    return [*kept, ((f"and {hidden} more lines", "faint"),)]


def format_headline(job: Job) -> StyledText:
    """Return the job's id and name, as in `job 12.7 render`."""
    return ((f"job {job.id} ", "strong"), (text.plain(job.name), "title"))


def format_state(job: Job, now: float) -> list[StyledText]:
    """Return the chunks that summarise a job: state, node, attempt, run time, exit status and reason."""
    content = f"{job_text.GLYPHS[job.state]} {job.state}"
    chunks: list[StyledText] = [((content, job_text.ROLES[job.state]),)]
    if job.node:
        chunks.append((("on ", "dim"), (text.plain(format_place(job)), "strong")))
    if job.attempt > 1:
        chunks.append((("attempt ", "dim"), (str(job.attempt), "text")))
    seconds = job_text.run_time(job, now)
    if seconds is not None:
        chunks.append((("for ", "dim"), (format_elapsed(seconds), "text")))
    if job.exit is not None:
        chunks.append((("exit ", "dim"), (str(job.exit), "critical" if job.exit else "ok")))
    if job.why and job.state not in job_text.WAITING:  # another part of the screen says why a job waits
        chunks.append(((text.plain(job.why), "critical" if job.state in job_text.FAILED_STATES else "text"),))
    return chunks


# ---- attempts ----


def format_attempts(attempts: Sequence[Attempt], chosen: int, now: float, width: int) -> list[StyledText]:
    """List the attempts, newest first. The one with the number `chosen` is marked and shows its resource usage."""
    longest_node = max((text.width(attempt.node) for attempt in attempts), default=0)
    room_for_node = max(MIN_TEXT_WIDTH, width - 32)  # the other columns need 32 cells
    node_width = min(longest_node, room_for_node, _MAX_NODE_WIDTH)

    lines: list[StyledText] = []
    newest_first = sorted(attempts, key=lambda attempt: -attempt.key.attempt)
    for attempt in newest_first[:MAX_ATTEMPTS]:
        is_chosen = attempt.key.attempt == chosen
        lines.append(_format_attempt(attempt, is_chosen, now, node_width))
        if is_chosen:
            usage = _format_usage(attempt)
            if usage:
                lines.append(((f"    used {usage}", "dim"),))
        lines += _format_attempt_notes(attempt, width)

    hidden = len(attempts) - MAX_ATTEMPTS
    if hidden > 0:
        lines.append(((f" and {hidden} earlier", "faint"),))
    return lines


def _format_attempt(attempt: Attempt, is_chosen: bool, now: float, node_width: int) -> StyledText:
    """Return an attempt's line: its number, node, sandbox level, duration and result."""
    level = ""
    # The queue also stores a level for an attempt that has no node yet, and therefore no sandbox.
    if attempt.level is not None and attempt.node:
        level = attempt.level.word

    elapsed = ""
    if attempt.started is not None:
        end = now if attempt.ended is None else attempt.ended
        elapsed = format_elapsed(end - attempt.started)

    result, result_role = format_result(attempt)
    return (
        ("▌" if is_chosen else " ", "primary"),
        (text.fit(str(attempt.key.attempt), 3), "strong"),
        (text.fit_name(attempt.node, node_width) + " ", "text"),
        (text.fit(level, 10), "dim"),
        (text.fit(elapsed, 7, right=True) + " ", "dim"),
        (text.fit(result, 10), result_role),
    )


def _format_attempt_notes(attempt: Attempt, width: int) -> list[StyledText]:
    """Return the indented lines below an attempt, one note for each of these facts that applies.

    They are its scheduler, the nodes that it has left, its resource limits if not all are enforced, and why it ended.
    """
    _, result_role = format_result(attempt)
    notes = [(format_engine(attempt), "dim"), (format_requeues(attempt), "warning")]
    if attempt.limits and not attempt.limits.is_complete:
        notes.append((str(attempt.limits), "dim"))
    notes.append((attempt.why, result_role))

    indent = " " * 4
    note_width = max(MIN_TEXT_WIDTH, width - len(indent))
    lines: list[StyledText] = []
    for note, role in notes:
        if note:
            lines += [((indent, "dim"), (line, role)) for line in text.wrap(text.plain(note), note_width)]
    return lines


def format_result(attempt: Attempt) -> Span:
    """Return a short label for an attempt's result, such as `running`, `evicted` or `exit 1`, and its style role.

    The `cause` says why the attempt ended, and is "exit" if the command ended by itself. There is a `verdict` only if
    the job's result is verified, such as "confirmed" or "wrong".
    """
    if attempt.ended is None:
        if not attempt.node:
            return "queued", "dim"
        if attempt.started is None:
            return "starting", "accent"
        return "running", "accent"

    was_not_allowed_to_finish = attempt.cause in ("cancelled", "evicted", "refused")
    if was_not_allowed_to_finish:
        return str(attempt.cause), "warning"
    if attempt.cause is not None and attempt.cause != "exit":
        return str(attempt.cause), "critical"
    if attempt.exit is None:
        return "lost", "critical"
    if attempt.verdict:
        return str(attempt.verdict), "critical" if attempt.verdict is ResultVerdict.WRONG else "ok"
    return f"exit {attempt.exit}", "critical" if attempt.exit else "ok"


def _format_usage(attempt: Attempt) -> str:
    """Return the CPU time and memory that an attempt used, or "" if neither is known."""
    parts = []
    if attempt.cpu is not None:
        parts.append(f"{format_elapsed(attempt.cpu)} CPU")
    if attempt.memory is not None:
        parts.append(f"{in_bytes(attempt.memory)} of memory")
    return ", ".join(parts)


def format_reasons(job: Job, width: int) -> list[StyledText]:
    """Return the whole reason for a job's state, or nothing if another part of the screen shows all of it."""
    clauses = text.plain(job.why).split("; ")
    if job.state in job_text.WAITING:
        # The sentence above the table of nodes shows the first `MAX_CLAUSES` clauses.
        has_more_to_show = len(clauses) > MAX_CLAUSES
    else:
        # Once a job has an attempt, the list of attempts shows the reason.
        has_more_to_show = bool(job.why) and job.attempt == 0
    if not has_more_to_show:
        return []

    lines: list[StyledText] = []
    for clause in clauses:
        lines += [((line, "text"),) for line in text.wrap(clause, max(MIN_TEXT_WIDTH, width))]
    return lines


# ---- requirements ----


def format_requirements(spec: Spec, width: int, engine: str = "") -> list[StyledText]:
    """List what a job asks for. `engine` is the engine that has the job, if that is known."""
    lines = _labelled_lines("resources", _describe_resources(spec), width)
    if spec.needs.wall is not None:
        lines += _labelled_lines("time limit", text.age(spec.needs.wall), width)
    if spec.where:
        lines += _labelled_lines("where", spec.where, width, role="accent")

    engine = notable_engine(engine or spec.engine)  # empty if gridtui runs the job itself
    if engine:
        options = format_options(spec.engine_options)
        lines += _labelled_lines("engine", f"{engine} {options}".rstrip(), width)
    lines += _labelled_lines("sandbox", _describe_sandbox(spec, engine), width)

    if spec.idle is not None:
        lines += _labelled_lines("idle only", _describe_idle(spec.idle), width)
    if spec.pack:
        lines += _labelled_lines("placement", "fills one node before the next", width)
    if spec.retries:
        lines += _labelled_lines("retries", str(spec.retries), width)
    if spec.checkpoints:
        lines += _labelled_lines("checkpoint", " ".join(spec.checkpoints), width)
    if spec.verify:
        lines += _labelled_lines("verify", describe_verification(spec.verify), width)
    if spec.labels:
        labels = ", ".join(f"{name}={value}" for name, value in spec.labels.items())
        lines += _labelled_lines("labels", labels, width)
    if spec.env:
        lines += _labelled_lines("variables", ", ".join(spec.env), width)  # only names: values may be secret

    input_lines = []
    for item in spec.inputs:
        input_lines += _labelled_lines("input", f"{item.name} from {item.path}", width)
    return lines + _truncate(input_lines)


def _describe_resources(spec: Spec) -> str:
    """Return the CPUs, memory, GPUs and disk space that a job needs."""
    needs = spec.needs
    resources = [job_text.format_cpu_count(needs.cpus)]
    if needs.memory:
        resources.append(f"{in_bytes(needs.memory)} of memory")
    if needs.gpus:
        gpus = format_gpus(needs)
        if needs.gpu_memory:
            gpus += f" with {in_bytes(needs.gpu_memory)} free"
        resources.append(gpus)
    if needs.disk:
        resources.append(f"{in_bytes(needs.disk)} of disk")
    return ", ".join(resources)


def _describe_sandbox(spec: Spec, engine: str) -> str:
    """Return a job's isolation, image and mounts. `engine` is empty if gridtui runs the job itself."""
    sandbox = spec.sandbox
    if engine:
        parts = [f"decided by {engine}"]
    else:
        parts = [_describe_levels(sandbox), "with network" if sandbox.network else "no network"]

    if sandbox.image:
        parts.append(f"image {sandbox.image}")
    for mount in sandbox.mounts:
        suffix = " (writable)" if mount.writable else ""
        parts.append(f"{mount.path}{suffix}")
    return ", ".join(parts)


def _describe_levels(sandbox: Sandbox) -> str:
    """Return the levels of isolation that a job accepts: from `least` to `most`.

    The job gets the strongest of them that its node offers, or with `weakest`, the weakest that the node allows.
    """
    accepts_every_level = sandbox.least == SandboxLevel.PLAIN and sandbox.most == SandboxLevel.CONTAINER
    if accepts_every_level:  # PLAIN is the weakest level, and CONTAINER the strongest
        return "only if the owner requires one" if sandbox.weakest else "strongest available"
    if sandbox.least == sandbox.most:
        return sandbox.least.word
    return f"{sandbox.least.word} to {sandbox.most.word}"


def _describe_idle(idle: Idle) -> str:
    """Return the conditions under which a node counts as idle for a job."""
    conditions = [f"no user activity for {text.age(idle.after)}", f"load per core below {idle.load:g}"]
    if idle.hours is not None:
        begin = _format_time_of_day(idle.hours.begin)
        end = _format_time_of_day(idle.hours.end)
        conditions.append(f"{begin} to {end}")
    if idle.battery:
        conditions.append("also on battery")
    return ", ".join(conditions)


def _format_time_of_day(minutes_since_midnight: int) -> str:
    hour, minute = divmod(minutes_since_midnight, 60)
    return f"{hour:02}:{minute:02}"


def format_command(spec: Spec, item: str, width: int) -> list[StyledText]:
    """Return the command, or the start of a long script, and the `item` that an array element works on."""
    lines: list[StyledText] = []
    # Wrapping all of a long script would be wasted work. Take more than fits, so that `_truncate` marks the cut.
    for line in spec.command.splitlines()[: 2 * MAX_LINES]:
        printable = text.plain(line.expandtabs(4))
        lines += [((part, "text"),) for part in text.wrap(printable, max(MIN_TEXT_WIDTH, width))]
    if item:
        lines += _labelled_lines("item", item, width, role="accent")
    return _truncate(lines)


# ---- dependencies and outputs ----


def format_dependencies(details: JobDetails, width: int) -> list[StyledText]:
    """List the jobs that this one depends on, each with its condition and whether that is met."""
    lines: list[StyledText] = []
    for dependency in details.after[:MAX_LINES]:
        glyph, role = _DEPENDENCY_GLYPHS[dependency.met]
        other_job_id = dependency.after.id
        condition = DEPENDENCY_LABELS[dependency.after.how]
        if dependency.met is False:
            condition += ", which is now impossible"
        lines += _labelled_lines(f"{glyph} {other_job_id}", condition, width, role)
    return lines


def format_outputs(details: JobDetails, chosen: Attempt | None, width: int) -> list[StyledText]:
    """List a job's output patterns, and what the `chosen` attempt has delivered or left on its node.

    An attempt's `fetched` is the local directory that got its outputs, and `kept` are the files still on the node.
    """
    spec = details.spec
    lines: list[StyledText] = []
    if spec.outputs:
        lines += _labelled_lines("patterns", " ".join(spec.outputs), width)
        lines += _labelled_lines("into", spec.into or spec.project, width)
    if chosen is not None and chosen.fetched:
        lines += _labelled_lines("fetched", chosen.fetched, width, role="strong")
    elif spec.outputs and details.job.state in ENDED:
        lines += _labelled_lines("fetched", "nothing", width, role="dim")
    if chosen is not None and chosen.kept:
        lines += _labelled_lines("on node", format_files(chosen.kept), width, role="warning")
    return lines
