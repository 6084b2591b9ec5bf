"""`gridtui job show` and `gridtui job explain`: the details of one job."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any

import click

from ...jobs.files.results import find_leftovers, format_files
from ...jobs.model import ENDED, Attempt, Job, JobId, JobState, SandboxLevel, Spec, get_checkout
from ...jobs.summaries import (
    describe_verification,
    format_counts,
    format_engine,
    format_options,
    format_place,
    format_requeues,
    notable_engine,
    overall_state,
)
from ...model import clean, duration, size
from .. import exits, output
from ..base import CliContext, as_json, format_timestamp, run, subcommand
from . import choose_fleet, formats, open_queue, visits
from .fetch import describe_remaining_files, format_fetch_hint

if TYPE_CHECKING:
    from ...jobs.placement import NodeExplanation
    from ...jobs.queue import JobDependency, SubmissionProgress

_MAX_ROWS = 20
"""Array elements that are listed individually."""


@subcommand("show")
@click.option("--yaml", "as_yaml", is_flag=True, help="Print a job file for `submit -f`.")
@as_json
@click.argument("word", metavar="ID")
def show_command(context: CliContext, word: str, as_yaml: bool, as_json: bool) -> int:
    """Show the details of a job: its command, requirements, attempts and outputs."""
    id = JobId.parse(word)
    is_current = not as_yaml and visits.refresh_states(context, [id])
    with open_queue(context) as queue:
        spec = queue.spec(id.number)
        after = queue.dependencies(id.number)
        (submission,) = queue.progress(numbers=[id.number])
        if as_yaml:
            _print_yaml(spec, after, queue.jobs(numbers=[id.number]) if submission.array else [])
            return exits.OK
        whole = submission.array and id.index is None
        jobs = queue.jobs(numbers=[id.number]) if whole else [queue.job(id)]
        attempts = [] if whole else queue.attempts(jobs[0].id)
        kept = [attempt for attempt in find_leftovers(queue, [id]) if attempt.kept]
        if not is_current and any(job.state not in ENDED for job in jobs):
            formats.note_if_outdated(queue)
        foreign = formats.ForeignJobs(context, queue).describe(id.number)
        if foreign and any(job.state not in ENDED for job in jobs):
            output.note(f"job {id.number}: {foreign}")
    if as_json:
        output.document(
            {
                "schema": 1,
                "submission": formats.submission_document(submission),
                "job": None if whole else formats.job_document(jobs[0]),
                "spec": _to_json(spec),
                "repository": {
                    "root": get_checkout(spec).root or spec.project,
                    "commit": get_checkout(spec).commit,
                    "dirty": get_checkout(spec).is_dirty,
                }
                if get_checkout(spec).commit
                else None,
                "inputs": _list_inputs(spec),
                "after": [{"id": str(need.after.id), "how": need.after.how, "met": need.met} for need in after],
                "attempts": [formats.attempt_document(attempt) for attempt in attempts],
                "kept": [describe_remaining_files(attempt) for attempt in kept],
            },
            ascii_only=True,
        )
        return exits.OK
    engine = next((job.engine for job in jobs if job.engine), spec.engine)
    _print_summary(
        submission, replace(spec, engine=notable_engine(engine)), after, None if whole else jobs[0], attempts
    )
    if whole:
        _print_elements(submission, jobs)
    elif attempts:
        _print_attempts(spec, attempts)
    _print_remaining_files(kept)
    return exits.OK


def _to_json(value: Any) -> Any:
    """Convert a specification to JSON values. Sandbox levels become their names."""
    if is_dataclass(value):
        return {item.name: _to_json(getattr(value, item.name)) for item in fields(value) if item.name[0] != "_"}
    if isinstance(value, Mapping):
        return {key: _to_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    return value.word if isinstance(value, SandboxLevel) else value


def _list_inputs(spec: Spec) -> list[dict[str, object]] | None:
    """List the input files; None if they have no snapshot."""
    from ...jobs.staging import snapshots

    if not spec.snapshot:
        return None if spec.inputs else []
    files = snapshots.list_files(spec.snapshot)
    return None if files is None else [{"name": file.name, "size": file.size, "sha256": file.digest} for file in files]


def _print_yaml(spec: Spec, after: Sequence[JobDependency], jobs: Sequence[Job]) -> None:
    from ...jobs.spec import format_yaml

    each = [job.item for job in jobs] if any(job.item for job in jobs) else []
    array = [job.id.index for job in jobs if job.id.index is not None]
    output.data(format_yaml(spec, array=array, each=each, after=[dependency.after for dependency in after]))


def _print_summary(
    submission: SubmissionProgress,
    spec: Spec,
    after: Sequence[JobDependency],
    job: Job | None,
    attempts: Sequence[Attempt],
) -> None:
    title = f"{job.id if job else submission.number}{f': {submission.name}' if submission.name else ''}"
    output.data(output.styled(clean(title), "bold"))
    now = time.time()
    state = job.state if job else overall_state(submission.counts)
    reason = formats.format_reason(job) if job else format_counts(submission.counts)
    lines = [
        ("state", output.styled(state, style) if (style := formats.STYLES.get(state)) else state),
        ("why" if job else "jobs", clean(reason)),
        ("why", clean(submission.why) if spec.engine and not job else ""),
        ("engine", clean((format_engine(job) if job else "") or spec.engine)),
        ("options", clean(format_options(spec.engine_options))),
        ("node", clean(format_place(job)) if job else ""),
        ("item", clean(job.item) if job else ""),
        ("submitted", f"{format_timestamp(submission.submitted)} by {clean(submission.user)}"),
        ("waited", formats.format_wait_time(job, attempts[0] if attempts else None) if job else ""),
        (
            "took",
            formats.format_run_time(job.started, job.ended, now, over=job.state in ENDED)
            if job
            else formats.format_submission_time(submission, now),
        ),
        ("after", ", ".join(map(_format_dependency, after))),
        *_spec_fields(spec, submission.priority),
        ("limits", clean(str(attempts[-1].limits), 300) if attempts and attempts[-1].limits else ""),
    ]
    first, *rest = spec.command.rstrip("\n").split("\n")
    for name, text in lines:
        if text:
            output.data(f"{name + ':':<11} {text}")
    output.data(f"{'command:':<11} {clean(first, 1000)}")
    for line in rest:
        output.data(f"{'':<11} {clean(line, 1000)}")


def _spec_fields(spec: Spec, priority: int) -> list[tuple[str, str]]:
    from ...jobs.placement.rules import format_gpus
    from ...jobs.spec.parsers import format_hours, format_mount, format_sandbox

    needs = spec.needs
    sandbox = spec.sandbox
    idle = spec.idle
    requested = [f"{needs.cpus:g} CPU{'' if needs.cpus == 1 else 's'}"]
    requested += [f"{size(needs.memory)} of memory"] if needs.memory else []
    requested += [format_gpus(needs)] if needs.gpus else []
    requested += [f"{size(needs.gpu_memory)} free on each"] if needs.gpu_memory else []
    requested += [f"{size(needs.disk)} of disk"] if needs.disk else []
    requested[-1] += f" on each of {spec.nodes} nodes" * (spec.nodes > 1) + ", under MPI" * spec.mpi
    requested += [f"{duration(needs.wall)} at most"] if needs.wall else []
    isolation = [format_sandbox(sandbox.least, sandbox.most), "network" if sandbox.network else "no network"]
    if sandbox.weakest:
        isolation[0] = f"the weakest of {isolation[0]}"
    if spec.engine:
        isolation = [f"decided by {spec.engine}"]
    isolation += [sandbox.image] if sandbox.image else []
    isolation += [f"mount {format_mount(mount)}" for mount in sandbox.mounts]
    idle_text = ""
    if idle:
        parts = [f"after {duration(idle.after)} of inactivity", f"load below {idle.load:g} per CPU"]
        parts += [format_hours(idle.hours)] if idle.hours else []
        parts += ["on battery too"] if idle.battery else []
        idle_text = ", ".join(parts)
    return [
        ("needs", ", ".join(requested)),
        ("where", clean(spec.where)),
        ("sandbox", clean(", ".join(isolation))),
        ("idle", idle_text),
        ("verify", clean(describe_verification(spec.verify))),
        ("retries", str(spec.retries) if spec.retries else ""),
        ("priority", str(priority) if priority else ""),
        ("labels", clean(", ".join(f"{key}={value}" for key, value in spec.labels.items()))),
        # Values may be secrets, so only --yaml and --json print them.
        ("env", clean(", ".join(spec.env))),
        ("arguments", clean(spec.arguments)),
        ("secrets", clean(", ".join((*spec.secrets, *spec.secret_files)))),
        ("login", spec.user),
        ("project", clean(spec.project)),
        (
            "commit",
            get_checkout(spec).commit
            and f"{get_checkout(spec).commit}, {'with' if get_checkout(spec).is_dirty else 'no'} uncommitted changes",
        ),
        ("data", clean(", ".join(spec.data))),
        ("checkpoints", clean(", ".join(spec.checkpoints))),
        ("inputs", clean(", ".join(file.name for file in spec.inputs))),
        ("snapshot", spec.snapshot[:12]),
        ("outputs", clean(", ".join(spec.outputs))),
        ("into", clean(spec.into)),
    ]


def _format_dependency(dependency: JobDependency) -> str:
    met = {None: "pending", True: "met", False: "cannot be met"}[dependency.met]
    return f"{dependency.after.id}:{dependency.after.how} ({met})"


def _print_attempts(spec: Spec, attempts: Sequence[Attempt]) -> None:
    output.data("")
    rows = []
    for attempt in attempts:
        how = attempt.why or ("" if attempt.exit is None else f"exit {attempt.exit}")
        how = "; ".join(filter(None, (f"result {attempt.verdict}", attempt.why))) if attempt.verdict else how
        rows.append(
            (
                str(attempt.key.attempt),
                ",".join((attempt.node, *attempt.peers)),
                format_engine(attempt) or attempt.engine,
                format_timestamp(attempt.placed),
                formats.format_run_time(attempt.started, attempt.ended, time.time(), over=attempt.ended is not None),
                "" if attempt.cpu is None else duration(attempt.cpu),
                "" if attempt.memory is None else size(attempt.memory),
                "" if attempt.level is None else attempt.level.word,
                how,
                attempt.fetched,
            )
        )
    head = ("ATTEMPT", "NODE", "ENGINE", "PLACED", "TIME", "CPU", "MEMORY", "SANDBOX", "RESULT", "OUTPUTS")
    formats.print_table(head, rows, (0,))
    for attempt in attempts:
        for hint in filter(None, (format_requeues(attempt), *formats.usage_hints(spec, attempt))):
            output.note(f"attempt {attempt.key.attempt}: {hint}")


def _print_remaining_files(attempts: Sequence[Attempt]) -> None:
    if not attempts:
        return
    output.data("")
    rows = [
        (
            str(attempt.key.id),
            str(attempt.key.attempt),
            attempt.node,
            format_files(attempt.kept),
            size(attempt.kept.bytes) if attempt.kept.bytes else "",
        )
        for attempt in attempts[:_MAX_ROWS]
        if attempt.kept
    ]
    output.table(("JOB", "ATTEMPT", "NODE", "FILES LEFT", "SIZE"), rows, (1, 4))
    output.note(format_fetch_hint((attempt.key.id, attempt.kept) for attempt in attempts))


def _print_elements(submission: SubmissionProgress, jobs: Sequence[Job]) -> None:
    """List the notable elements of an array, failed ones first."""
    notable = [job for job in jobs if job.state not in (JobState.SUCCEEDED, JobState.QUEUED, JobState.HELD)]
    notable.sort(key=lambda job: job.state not in (JobState.FAILED, JobState.LOST))
    if not notable:
        return
    output.data("")
    formats.print_table(
        ("JOB", "STATE", "NODE", "ENGINE", "WHY"),
        [
            (str(job.id), job.state, job.node, format_engine(job), formats.format_reason(job))
            for job in notable[:_MAX_ROWS]
        ],
    )
    if len(notable) > _MAX_ROWS:
        output.note(f"and {len(notable) - _MAX_ROWS:,} more: gridtui job list {submission.number} --elements")


@subcommand("explain")
@as_json
@click.argument("word", metavar="ID")
def explain_command(context: CliContext, word: str, as_json: bool) -> int:
    """Explain why each node can or cannot run a job now. Connects to the nodes.

    Exits with 0 if a node can run the job, and with 1 otherwise.
    """
    id = JobId.parse(word)
    fleet = choose_fleet(context, [id])
    with open_queue(context) as queue:
        submissions = queue.progress(numbers=[id.number])
        if submissions and submissions[0].array and id.index is None:
            # All elements have the same requirements.
            (job,) = queue.jobs(numbers=[id.number], limit=1)
            if notable_engine(job.engine):  # only a waiting element has the scheduler's reason
                (job,) = queue.jobs(numbers=[id.number], states=[JobState.QUEUED], limit=1) or [job]
            id = job.id
        else:
            job = queue.job(id)
    explanations = run(fleet.jobs.explain(id))
    fleet.jobs.close()
    if as_json:
        nodes = [
            {"node": result.node, "answer": result.answer, "score": result.score, "why": result.reason}
            for result in explanations
        ]
        output.document({"schema": 1, "job": formats.job_document(job), "nodes": nodes}, ascii_only=True)
    else:
        _print_explanations(job, explanations)
    return exits.OK if any(result.answer != "no" for result in explanations) else exits.FAILED


def _print_explanations(job: Job, explanations: Sequence[NodeExplanation]) -> None:
    engine = format_engine(job)
    if engine:
        output.note(clean(f"{job.id} ({engine}) is {job.state}{f': {job.why}' if job.why else ''}"))
    elif job.state is not JobState.QUEUED:
        output.note(f"{job.id} ({job.state}), if it started now:")
    elif job.why:
        output.note(clean(f"{job.id} is waiting: {job.why}"))
    if engine and not any(result.score for result in explanations):
        output.table(
            ("NODE", "ANSWER", "WHY"), [(result.node, result.answer, result.reason) for result in explanations]
        )
        return
    output.table(
        ("NODE", "ANSWER", "SCORE", "WHY"),
        [
            (result.node, result.answer, "" if result.answer == "no" else f"{result.score:.2f}", result.reason)
            for result in explanations
        ],
        (2,),
    )
