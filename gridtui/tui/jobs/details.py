"""Format the panels of the job screen: attempts, requirements, dependencies and outputs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...jobs.files.results import format_files
from ...jobs.model import ENDED, AfterCondition, Attempt, Idle, Job, ResultVerdict, SandboxLevel, Spec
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
DEPENDENCY_LABELS = {
    AfterCondition.OK: "must have succeeded",
    AfterCondition.ANY: "must have ended",
    AfterCondition.FAILED: "must have failed",
}


def _labelled_lines(label: str, content: str, width: int, role: str = "text") -> list[StyledText]:
    """A label followed by sanitised, wrapped text."""
    first, *rest = text.wrap(text.plain(content), max(8, width - LABEL_WIDTH))
    head = (text.fit(label, LABEL_WIDTH), "dim")
    return [(head, (first, role)), *((((" " * LABEL_WIDTH), "dim"), (line, role)) for line in rest)]


def _truncate(lines: list[StyledText], most: int = MAX_LINES) -> list[StyledText]:
    if len(lines) <= most:
        return lines
    return [*lines[: most - 1], ((f"and {len(lines) - most + 1} more lines", "faint"),)]


def format_headline(job: Job) -> StyledText:
    """`job 12.7  render`."""
    return ((f"job {job.id} ", "strong"), (text.plain(job.name), "title"))


def format_state(job: Job, now: float) -> list[StyledText]:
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
    if job.why and job.state not in job_text.WAITING:
        chunks.append(((text.plain(job.why), "critical" if job.state in job_text.FAILED_STATES else "text"),))
    return chunks


# ---- attempts ----


def format_attempts(attempts: Sequence[Attempt], chosen: int, now: float, width: int) -> list[StyledText]:
    """One line per attempt, newest first: node, sandbox level, duration, result and resource usage."""
    lines: list[StyledText] = []
    node = min(max(8, width - 32), 24, max((text.width(attempt.node) for attempt in attempts), default=0))
    for attempt in sorted(attempts, key=lambda attempt: -attempt.key.attempt)[: MAX_LINES - 2]:
        label, role = format_result(attempt)
        seconds = (
            None if attempt.started is None else (attempt.ended if attempt.ended is not None else now) - attempt.started
        )
        mark = "▌" if attempt.key.attempt == chosen else " "
        lines.append(
            (
                (mark, "primary"),
                (text.fit(str(attempt.key.attempt), 3), "strong"),
                (text.fit(attempt.node, node) + " ", "text"),
                (text.fit(attempt.level.word if attempt.level is not None and attempt.node else "", 10), "dim"),
                (text.fit(format_elapsed(seconds) if seconds is not None else "", 7, right=True) + " ", "dim"),
                (text.fit(label, 10), role),
            )
        )
        if attempt.key.attempt == chosen and (usage := _format_usage(attempt)):
            lines.append(((f"    used {usage}", "dim"),))
        for note, style in (
            (format_engine(attempt), "dim"),
            (format_requeues(attempt), "warning"),
            (str(attempt.limits) if attempt.limits and not attempt.limits.is_complete else "", "dim"),
            (attempt.why, role),
        ):
            if note:
                lines += [((" " * 4, "dim"), (line, style)) for line in text.wrap(text.plain(note), max(8, width - 4))]
    if len(attempts) > MAX_LINES - 2:
        lines.append(((f" and {len(attempts) - MAX_LINES + 2} earlier", "faint"),))
    return lines


def format_result(attempt: Attempt) -> Span:
    """A short label for an attempt's result, and its style role."""
    if attempt.ended is None and not attempt.node:
        return "queued", "dim"
    if attempt.ended is None:
        return ("running", "accent") if attempt.started is not None else ("starting", "accent")
    if attempt.cause is not None and attempt.cause != "exit":
        return str(attempt.cause), "warning" if attempt.cause in ("cancelled", "evicted", "refused") else "critical"
    if attempt.exit is None:
        return "lost", "critical"
    if attempt.verdict:
        return str(attempt.verdict), "critical" if attempt.verdict is ResultVerdict.WRONG else "ok"
    return f"exit {attempt.exit}", "critical" if attempt.exit else "ok"


def _format_usage(attempt: Attempt) -> str:
    cpu = "" if attempt.cpu is None else f"{format_elapsed(attempt.cpu)} CPU"
    memory = "" if attempt.memory is None else f"{in_bytes(attempt.memory)} of memory"
    return ", ".join(part for part in (cpu, memory) if part)


def format_reasons(job: Job, width: int) -> list[StyledText]:
    """The job's whole reason, if the top of the screen may show only its start."""
    clauses = text.plain(job.why).split("; ")
    if len(clauses) <= MAX_CLAUSES if job.state in job_text.WAITING else job.attempt or not job.why:
        return []
    return [((line, "text"),) for clause in clauses for line in text.wrap(clause, max(8, width))]


# ---- requirements ----


def format_requirements(spec: Spec, width: int, engine: str = "") -> list[StyledText]:
    needs = spec.needs
    box = spec.sandbox
    resources = [f"{needs.cpus:g} CPU{'' if needs.cpus == 1 else 's'}"]
    resources += [f"{in_bytes(needs.memory)} of memory"] if needs.memory else []
    if needs.gpus:
        each = f" with {in_bytes(needs.gpu_memory)} free" if needs.gpu_memory else ""
        resources.append(format_gpus(needs) + each)
    resources += [f"{in_bytes(needs.disk)} of disk"] if needs.disk else []
    lines = _labelled_lines("resources", ", ".join(resources), width)
    if needs.wall is not None:
        lines += _labelled_lines("time limit", text.age(needs.wall), width)
    if spec.where:
        lines += _labelled_lines("where", spec.where, width, "accent")
    levels = box.least.word if box.least == box.most else f"{box.least.word} to {box.most.word}"
    chosen = "only if the owner requires one" if box.weakest else "strongest available"
    sandbox = [levels if (box.least, box.most) != (SandboxLevel.PLAIN, SandboxLevel.CONTAINER) else chosen]
    sandbox += ["with network" if box.network else "no network"]
    engine = notable_engine(engine or spec.engine)
    if engine:
        sandbox = [f"decided by {engine}"]
        lines += _labelled_lines("engine", f"{engine} {format_options(spec.engine_options)}".rstrip(), width)
    sandbox += [f"image {box.image}"] if box.image else []
    sandbox += [f"{mount.path}{' (writable)' if mount.writable else ''}" for mount in box.mounts]
    lines += _labelled_lines("sandbox", ", ".join(sandbox), width)
    if spec.idle is not None:
        lines += _labelled_lines("idle only", _idle(spec.idle), width)
    if spec.pack:
        lines += _labelled_lines("placement", "fills one node before the next", width)
    if spec.retries:
        lines += _labelled_lines("retries", str(spec.retries), width)
    if spec.checkpoints:
        lines += _labelled_lines("checkpoint", " ".join(spec.checkpoints), width)
    if spec.verify:
        lines += _labelled_lines("verify", describe_verification(spec.verify), width)
    if spec.labels:
        lines += _labelled_lines("labels", ", ".join(f"{name}={value}" for name, value in spec.labels.items()), width)
    if spec.env:
        lines += _labelled_lines("variables", ", ".join(spec.env), width)  # only names: values may be secret
    if spec.inputs:
        lines += _truncate(
            [line for item in spec.inputs for line in _labelled_lines("input", _input(item.name, item.path), width)]
        )
    return lines


def _input(name: str, path: str) -> str:
    return f"{name} from {path}"


def _idle(idle: Idle) -> str:
    conditions = [f"no user activity for {text.age(idle.after)}", f"load per core below {idle.load:g}"]
    if idle.hours is not None:
        begin = idle.hours.begin
        end = idle.hours.end
        conditions.append(f"{begin // 60:02}:{begin % 60:02} to {end // 60:02}:{end % 60:02}")
    conditions += ["also on battery"] if idle.battery else []
    return ", ".join(conditions)


def format_command(spec: Spec, item: str, width: int) -> list[StyledText]:
    """The command, or the start of a long script."""
    lines: list[StyledText] = []
    for line in spec.command.splitlines()[: 2 * MAX_LINES]:
        lines += [((part, "text"),) for part in text.wrap(text.plain(line.expandtabs(4)), max(8, width))]
    if item:
        lines += _labelled_lines("item", item, width, "accent")
    return _truncate(lines)


# ---- dependencies and outputs ----


def format_dependencies(shown: JobDetails, width: int) -> list[StyledText]:
    lines: list[StyledText] = []
    for dependency in shown.after[:MAX_LINES]:
        glyph, role = {None: ("○", "dim"), True: ("●", "ok"), False: ("✖", "critical")}[dependency.met]
        content = DEPENDENCY_LABELS[dependency.after.how]
        lines += _labelled_lines(
            f"{glyph} {dependency.after.id}",
            content if dependency.met is not False else f"{content}, which is now impossible",
            width,
            role,
        )
    return lines


def format_outputs(shown: JobDetails, chosen: Attempt | None, width: int) -> list[StyledText]:
    spec = shown.spec
    lines: list[StyledText] = []
    if spec.outputs:
        lines += _labelled_lines("patterns", " ".join(spec.outputs), width)
        lines += _labelled_lines("into", spec.into or spec.project, width)
    if chosen is not None and chosen.fetched:
        lines += _labelled_lines("fetched", chosen.fetched, width, "strong")
    elif spec.outputs and shown.job.state in ENDED:
        lines += _labelled_lines("fetched", "nothing", width, "dim")
    if chosen is not None and chosen.kept:
        lines += _labelled_lines("on node", format_files(chosen.kept), width, "warning")
    return lines
