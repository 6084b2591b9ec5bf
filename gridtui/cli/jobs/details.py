"""`gridtui job show` and `gridtui job explain`: the details of one job.

A submission holds one job, or an array whose elements are jobs. Its spec says what they run and what they need. An
attempt is one run of a job. A field is one line of `job show`: a name and a text. Fields without text are not printed.

The engine runs a job: `ssh` is gridtui's own, and the others are schedulers such as Slurm. `notable_engine` and
`format_engine` name only a scheduler, and return "" for `ssh`. An attempt's `kept` describes the files that it has left
on its node. A job's `item` is its line of --each, and its `why` the reason for its state.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, is_dataclass, replace
from typing import TYPE_CHECKING, Any

import click

from ...jobs.files.results import find_leftovers, format_files
from ...jobs.model import ENDED, Attempt, Job, JobId, JobState, SandboxLevel, Spec, get_checkout, get_keep
from ...jobs.shells import JobPort, find_detached_end, read_ports
from ...jobs.spec.arrays import format_ids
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
    from ...jobs.queue import JobDependency, Queue, SubmissionProgress
    from ...jobs.queue.versions import InputVersion

_MAX_ROWS = 20
"""Array elements that are listed individually."""
_NAME_WIDTH = 11
"""The width of the fields' names."""
_SHORT_DIGEST = 12
"""The digits that are shown of a digest."""


@dataclass(frozen=True, slots=True)
class _JobDetails:
    """What `job show` prints, either about one job or about a whole array."""

    submission: SubmissionProgress
    spec: Spec
    dependencies: Sequence[JobDependency]
    jobs: Sequence[Job]
    """The one job, or all elements of the array."""
    job: Job | None
    """The one job, or None for a whole array."""
    attempts: Sequence[Attempt]
    """The attempts of `job`."""
    attempts_with_files: Sequence[Attempt]
    """The attempts that have left files on their nodes."""
    versions: Mapping[int, InputVersion]
    """The versions of the input files. There are several only after `job retry --update`."""
    job_versions: Mapping[JobId, int]
    """The version that each job got last, or gets next."""
    detached_end: float | None
    """When the job ends, if it is a kept shell that nobody is attached to."""
    ports: Sequence[JobPort]


@subcommand("show")
@click.option("--yaml", "as_yaml", is_flag=True, help="Print a job file for `submit -f`.")
@as_json
@click.argument("word", metavar="ID")
def show_command(context: CliContext, word: str, as_yaml: bool, as_json: bool) -> int:
    """Show the details of a job: its command, requirements, attempts and outputs."""
    id = JobId.parse(word)
    if as_yaml:
        with open_queue(context) as queue:
            _print_yaml(queue, id.number)
        return exits.OK

    is_current = visits.refresh_states(context, [id])  # on a terminal, this asks the nodes
    with open_queue(context) as queue:
        details = _read_details(queue, id)
        is_unfinished = any(job.state not in ENDED for job in details.jobs)
        if is_unfinished and not is_current:
            formats.note_if_outdated(queue)
        advice = formats.ForeignJobs(context, queue).describe(id.number)  # for a job of another inventory
        if is_unfinished and advice:
            output.note(f"job {id.number}: {advice}")

    if as_json:
        _print_json(details)
        return exits.OK

    _print_summary(details)
    if details.job is None:
        _print_elements(details.submission, details.jobs)
    elif details.attempts:
        _print_attempts(details.spec, details.attempts, with_versions=len(details.versions) > 1)
    _print_versions(details)
    _print_remaining_files(details.attempts_with_files)
    return exits.OK


def _read_details(queue: Queue, id: JobId) -> _JobDetails:
    """Read everything about a job, or about a whole array if `id` has no index. Raises UsageError if it is unknown."""
    spec = queue.spec(id.number)
    dependencies = queue.dependencies(id.number)
    (submission,) = queue.progress(numbers=[id.number])

    is_whole_array = submission.array and id.index is None
    job = None if is_whole_array else queue.job(id)
    jobs = [job] if job else queue.jobs(numbers=[id.number])
    attempts = queue.attempts(job.id) if job else []
    attempts_with_files = [attempt for attempt in find_leftovers(queue, [id]) if attempt.kept]

    versions = queue.specs.list_versions(id.number)
    all_job_versions = queue.specs.list_job_versions(id.number)
    job_versions = {shown.id: all_job_versions[shown.id] for shown in jobs}
    if job:
        spec = versions[job_versions[job.id]].apply(spec)
    return _JobDetails(
        submission,
        spec,
        dependencies,
        jobs,
        job,
        attempts,
        attempts_with_files,
        versions,
        job_versions,
        detached_end=find_detached_end(queue, job) if job else None,
        ports=read_ports(queue, id),
    )


def _print_json(details: _JobDetails) -> None:
    """Print the document of `job show --json`."""
    spec = details.spec
    checkout = get_checkout(spec)  # the state of the project's git repository at submission
    repository = None
    if checkout.commit:
        repository = {"root": checkout.root or spec.project, "commit": checkout.commit, "dirty": checkout.is_dirty}
    dependencies = [
        {"id": str(dependency.after.id), "how": dependency.after.how, "met": dependency.met}
        for dependency in details.dependencies
    ]
    body = {
        "schema": 1,
        "submission": formats.submission_document(details.submission),
        "job": formats.job_document(details.job) if details.job else None,
        "spec": _to_json(spec),
        "repository": repository,
        "inputs": _list_inputs(spec),
        "keep": get_keep(spec) or None,
        "detached_until": details.detached_end,
        "ports": [port._asdict() for port in details.ports],
        "versions": [_encode_version(details, version) for version in details.versions],
        "after": dependencies,
        "attempts": [formats.attempt_document(attempt) for attempt in details.attempts],
        "kept": [describe_remaining_files(attempt) for attempt in details.attempts_with_files],
    }
    output.document(body, ascii_only=True)


def _encode_version(details: _JobDetails, version: int) -> dict[str, Any]:
    inputs = details.versions[version]
    return {
        "version": version,
        "time": inputs.taken,
        "snapshot": inputs.snapshot or None,
        "commit": inputs.commit or None,
        "dirty": inputs.is_dirty,
        "jobs": [str(id) for id in _list_jobs_of_version(details, version)],
    }


def _list_jobs_of_version(details: _JobDetails, version: int) -> list[JobId]:
    return [id for id, job_version in details.job_versions.items() if job_version == version]


def _to_json(value: Any) -> Any:
    """Convert a spec, or any part of it, to JSON values. Sandbox levels become their names."""
    if is_dataclass(value):
        public_names = [field.name for field in fields(value) if not field.name.startswith("_")]
        return {name: _to_json(getattr(value, name)) for name in public_names}
    if isinstance(value, Mapping):
        return {key: _to_json(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item) for item in value]
    return value.word if isinstance(value, SandboxLevel) else value


def _list_inputs(spec: Spec) -> list[dict[str, object]] | None:
    """Return the JSON of a job's input files, from the snapshot that was taken at submission.

    Return None if the job has inputs but no snapshot lists them.
    """
    from ...jobs.staging import snapshots

    if not spec.snapshot:
        return None if spec.inputs else []
    files = snapshots.list_files(spec.snapshot)
    if files is None:
        return None
    return [{"name": file.name, "size": file.size, "sha256": file.digest} for file in files]


def _print_yaml(queue: Queue, number: int) -> None:
    """Print a job file from which `submit -f` would make the same submission."""
    from ...jobs.spec import format_yaml

    spec = queue.spec(number)
    after = [dependency.after for dependency in queue.dependencies(number)]
    (submission,) = queue.progress(numbers=[number])
    elements = queue.jobs(numbers=[number]) if submission.array else []

    indexes = [job.id.index for job in elements if job.id.index is not None]
    items = [job.item for job in elements]  # all are empty unless the array was made with --each
    each = items if any(items) else []
    output.data(format_yaml(spec, array=indexes, each=each, after=after))


def _print_summary(details: _JobDetails) -> None:
    """Print the title, the fields, and the command."""
    submission = details.submission
    title = str(details.job.id if details.job else submission.number)
    if submission.name:
        title += f": {submission.name}"
    output.data(output.styled(clean(title), "bold"))

    for name, text in _list_fields(details):
        if text:
            _print_field(f"{name}:", text)

    first_line, *other_lines = details.spec.command.rstrip("\n").split("\n")
    _print_field("command:", clean(first_line, limit=1000))
    for line in other_lines:
        _print_field("", clean(line, limit=1000))


def _print_field(label: str, text: str) -> None:
    output.data(f"{label:<{_NAME_WIDTH}} {text}")


def _list_fields(details: _JobDetails) -> list[tuple[str, str]]:
    """Return all fields except the command: first how the job is doing, and then what was submitted."""
    used_engines = [job.engine for job in details.jobs if job.engine]
    engine = used_engines[0] if used_engines else details.spec.engine
    # From here on, the spec names an engine only if that is a scheduler such as Slurm.
    spec = replace(details.spec, engine=notable_engine(engine))

    if details.job:
        progress = _list_job_fields(details.job, details.submission, spec, details.attempts)
    else:
        progress = _list_array_fields(details.submission, spec)
    dependencies = ", ".join(_format_dependency(dependency) for dependency in details.dependencies)
    limits = details.attempts[-1].limits if details.attempts else None  # those that the last node has enforced
    return [
        *progress,
        ("shell", _format_shell(details)),
        ("ports", clean(", ".join(map(_format_port, details.ports)))),
        ("after", dependencies),
        *_list_spec_fields(spec, details.submission.priority),
        ("limits", clean(str(limits), limit=300) if limits else ""),
    ]


def _format_shell(details: _JobDetails) -> str:
    """Describe a kept shell, or return "" for any other job."""
    if details.job and details.detached_end is not None:
        return formats.format_detached(details.job, details.detached_end)
    keep = get_keep(details.spec)
    return f"outlives its connection for {duration(keep)}" if keep else ""


def _format_port(port: JobPort) -> str:
    """Return `localhost:9000 to 8888`."""
    target = port.target.removeprefix("localhost:")
    return f"localhost:{port.local} to {target}" if port.local else target


def _list_job_fields(
    job: Job, submission: SubmissionProgress, spec: Spec, attempts: Sequence[Attempt]
) -> list[tuple[str, str]]:
    """Return the fields that say how one job is doing."""
    first_attempt = attempts[0] if attempts else None
    return [
        ("state", _format_state(job.state)),
        ("why", clean(formats.format_reason(job))),
        ("engine", clean(format_engine(job) or spec.engine)),
        ("options", clean(format_options(spec.engine_options))),
        ("node", clean(format_place(job))),
        ("item", clean(job.item)),
        ("submitted", _format_origin(submission)),
        ("waited", formats.format_wait_time(job, first_attempt)),
        ("took", formats.format_run_time(job.started, job.ended, time.time(), over=job.state in ENDED)),
    ]


def _list_array_fields(submission: SubmissionProgress, spec: Spec) -> list[tuple[str, str]]:
    """Return the fields that say how a whole array is doing. Only an array on a scheduler has the field `why`."""
    is_on_scheduler = bool(spec.engine)  # `_list_fields` has emptied it for the engine `ssh`
    return [
        ("state", _format_state(overall_state(submission.counts))),
        ("jobs", clean(format_counts(submission.counts))),
        ("why", clean(submission.why) if is_on_scheduler else ""),
        ("engine", clean(spec.engine)),
        ("options", clean(format_options(spec.engine_options))),
        ("submitted", _format_origin(submission)),
        ("took", formats.format_submission_time(submission, time.time())),
    ]


def _format_state(state: JobState) -> str:
    style = formats.STYLES.get(state)
    return output.styled(state, style) if style else state


def _format_origin(submission: SubmissionProgress) -> str:
    return f"{format_timestamp(submission.submitted)} by {clean(submission.user)}"


def _list_spec_fields(spec: Spec, priority: int) -> list[tuple[str, str]]:
    """Return the fields that say what was submitted."""
    labels = [f"{key}={value}" for key, value in spec.labels.items()]
    return [
        ("needs", _format_needs(spec)),
        ("where", clean(spec.where)),
        ("sandbox", clean(_format_isolation(spec))),
        ("idle", _format_idle_rule(spec)),
        ("verify", clean(describe_verification(spec.verify))),
        ("retries", str(spec.retries) if spec.retries else ""),
        ("priority", str(priority) if priority else ""),
        ("labels", clean(", ".join(labels))),
        # Values may be secrets, so only --yaml and --json print them.
        ("env", clean(", ".join(spec.env))),
        ("arguments", clean(spec.arguments)),
        ("secrets", clean(", ".join((*spec.secrets, *spec.secret_files)))),
        ("login", spec.user),
        ("project", clean(spec.project)),
        ("commit", _format_checkout(spec)),
        ("data", clean(", ".join(spec.data))),
        ("checkpoints", clean(", ".join(spec.checkpoints))),
        ("inputs", clean(", ".join(file.name for file in spec.inputs))),
        ("snapshot", spec.snapshot[:_SHORT_DIGEST]),  # the start of the digest of the input files
        ("outputs", clean(", ".join(spec.outputs))),
        ("into", clean(spec.into)),
    ]


def _format_needs(spec: Spec) -> str:
    """Describe the requested resources: `4 CPUs, 8 GB of memory on each of 2 nodes, under MPI, 1 h at most`."""
    from ...jobs.placement.rules import format_gpus

    needs = spec.needs
    resources = [formats.format_cpus(needs.cpus)]
    if needs.memory:
        resources.append(f"{size(needs.memory)} of memory")
    if needs.gpus:
        resources.append(format_gpus(needs))
    if needs.gpu_memory:
        resources.append(f"{size(needs.gpu_memory)} free on each")  # on each GPU
    if needs.disk:
        resources.append(f"{size(needs.disk)} of disk")

    text = ", ".join(resources)
    if spec.nodes > 1:
        text += f" on each of {spec.nodes} nodes"
    if spec.mpi:
        text += ", under MPI"
    if needs.wall:  # the time limit
        text += f", {duration(needs.wall)} at most"
    return text


def _format_isolation(spec: Spec) -> str:
    """Describe the job's sandbox: its levels, network, image and mounts.

    `spec.engine` must be empty for the engine `ssh`. A scheduler decides on the levels and the network by itself.
    """
    from ...jobs.spec.parsers import format_mount, format_sandbox

    sandbox = spec.sandbox
    if spec.engine:
        parts = [f"decided by {spec.engine}"]
    else:
        # The job accepts a range of levels. It gets the strongest that its node has, unless it asks for the weakest.
        levels = format_sandbox(sandbox.least, sandbox.most)
        if sandbox.weakest:
            levels = f"the weakest of {levels}"
        parts = [levels, "network" if sandbox.network else "no network"]

    if sandbox.image:
        parts.append(sandbox.image)
    parts += [f"mount {format_mount(mount)}" for mount in sandbox.mounts]
    return ", ".join(parts)


def _format_idle_rule(spec: Spec) -> str:
    """Describe when a node counts as idle for this job, or return "" if the job does not wait for idle nodes."""
    from ...jobs.spec.parsers import format_hours

    idle = spec.idle
    if not idle:
        return ""
    parts = [f"after {duration(idle.after)} of inactivity", f"load below {idle.load:g} per CPU"]
    if idle.hours:
        parts.append(format_hours(idle.hours))
    if idle.battery:
        parts.append("on battery too")
    return ", ".join(parts)


def _format_checkout(spec: Spec) -> str:
    checkout = get_checkout(spec)
    text = _format_commit(checkout.commit, checkout.is_dirty)
    if text and not spec.snapshot:
        return f"{text} at submission; the job gets the files as they are at its start"
    return text


def _format_commit(commit: str, is_dirty: bool) -> str:
    if not commit:
        return ""
    changes = "with uncommitted changes" if is_dirty else "tracked files unchanged"
    return f"{commit}, {changes}"


def _format_dependency(dependency: JobDependency) -> str:
    """Return the job that is waited for, how it must end, and whether it has: `12:ok (pending)`."""
    if dependency.met is None:
        state = "pending"
    elif dependency.met:
        state = "met"
    else:
        state = "cannot be met"
    return f"{dependency.after.id}:{dependency.after.how} ({state})"


def _print_attempts(spec: Spec, attempts: Sequence[Attempt], *, with_versions: bool) -> None:
    """Print the table of a job's attempts, and then the remarks on each."""
    output.data("")
    head = ["ATTEMPT", "NODE", "ENGINE", "PLACED", "TIME", "CPU", "MEMORY", "SANDBOX", "RESULT", "OUTPUTS"]
    rows = [list(_format_attempt(attempt)) for attempt in attempts]
    if with_versions:
        head.insert(1, "VERSION")
        for row, attempt in zip(rows, attempts, strict=True):
            row.insert(1, str(attempt.version))
    formats.print_table(head, rows, right=(0,))

    for attempt in attempts:
        remarks = [format_requeues(attempt), *formats.usage_hints(spec, attempt)]
        for remark in remarks:
            if remark:
                output.note(f"attempt {attempt.key.attempt}: {remark}")


def _format_attempt(attempt: Attempt) -> tuple[str, ...]:
    """Return an attempt's row in the table. What is not known yet is empty."""
    return (
        str(attempt.key.attempt),
        ",".join((attempt.node, *attempt.peers)),  # peers are the other nodes of a job that runs on several
        format_engine(attempt) or attempt.engine,
        format_timestamp(attempt.placed),
        formats.format_run_time(attempt.started, attempt.ended, time.time(), over=attempt.ended is not None),
        "" if attempt.cpu is None else duration(attempt.cpu),
        "" if attempt.memory is None else size(attempt.memory),
        "" if attempt.level is None else attempt.level.word,
        _format_result(attempt),
        attempt.fetched,  # the local directory of the outputs
    )


def _format_result(attempt: Attempt) -> str:
    """Say how an attempt has ended. It has a verdict if its result was compared with those of other nodes."""
    if attempt.verdict:
        return formats.join_nonempty(f"result {attempt.verdict}", attempt.why)
    if attempt.why:
        return attempt.why
    return "" if attempt.exit is None else f"exit {attempt.exit}"


def _print_versions(details: _JobDetails) -> None:
    """If the input files were updated, print their versions, each with the jobs that ran it."""
    if len(details.versions) == 1:
        return
    rows = []
    for version, inputs in details.versions.items():
        commit = _format_commit(inputs.commit[:_SHORT_DIGEST], inputs.is_dirty)
        jobs = format_ids(_list_jobs_of_version(details, version))
        rows.append((str(version), format_timestamp(inputs.taken), inputs.snapshot[:_SHORT_DIGEST], jobs, commit))
    output.data("")
    output.table(("VERSION", "FILES OF", "SNAPSHOT", "JOBS", "COMMIT"), rows, right=(0,))


def _print_remaining_files(attempts: Sequence[Attempt]) -> None:
    """Print which files the attempts have left on their nodes, and the command that fetches them."""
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
    output.table(("JOB", "ATTEMPT", "NODE", "FILES LEFT", "SIZE"), rows, right=(1, 4))
    output.note(format_fetch_hint((attempt.key.id, attempt.kept) for attempt in attempts))


def _print_elements(submission: SubmissionProgress, jobs: Sequence[Job]) -> None:
    """List the elements of an array that are running or have gone wrong, failed and lost ones first."""
    notable = [job for job in jobs if job.state not in (JobState.SUCCEEDED, JobState.QUEUED, JobState.HELD)]
    if not notable:
        return
    failed = [job for job in notable if job.state in (JobState.FAILED, JobState.LOST)]
    others = [job for job in notable if job.state not in (JobState.FAILED, JobState.LOST)]
    shown = (failed + others)[:_MAX_ROWS]

    rows = [(str(job.id), job.state, job.node, format_engine(job), formats.format_reason(job)) for job in shown]
    output.data("")
    formats.print_table(("JOB", "STATE", "NODE", "ENGINE", "WHY"), rows)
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
        job = _choose_job_to_explain(queue, id)
    explanations = run(fleet.jobs.explain(job.id))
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


def _choose_job_to_explain(queue: Queue, id: JobId) -> Job:
    """Return the job with this id. For a whole array, return one element, because all have the same requirements."""
    submissions = queue.progress(numbers=[id.number])
    is_whole_array = submissions and submissions[0].array and id.index is None
    if not is_whole_array:
        return queue.job(id)

    (job,) = queue.jobs(numbers=[id.number], limit=1)
    if notable_engine(job.engine):  # a scheduler, which gives its reason only for a waiting element
        waiting = queue.jobs(numbers=[id.number], states=[JobState.QUEUED], limit=1)
        if waiting:
            return waiting[0]
    return job


def _print_explanations(job: Job, explanations: Sequence[NodeExplanation]) -> None:
    """Print the job's state, and a table that says for each node whether it can run the job, and why.

    An answer is `chosen`, `could` or `no`. The node with the highest score is chosen. That column is left out for a
    scheduler that gives no scores.
    """
    scheduler = format_engine(job)
    if scheduler:
        reason = f": {job.why}" if job.why else ""
        output.note(clean(f"{job.id} ({scheduler}) is {job.state}{reason}"))
    elif job.state is not JobState.QUEUED:
        output.note(f"{job.id} ({job.state}), if it started now:")
    elif job.why:
        output.note(clean(f"{job.id} is waiting: {job.why}"))

    if scheduler and not any(result.score for result in explanations):
        rows_without_score = [(result.node, result.answer, result.reason) for result in explanations]
        output.table(("NODE", "ANSWER", "WHY"), rows_without_score)
        return

    rows = []
    for result in explanations:
        score = "" if result.answer == "no" else f"{result.score:.2f}"
        rows.append((result.node, result.answer, score, result.reason))
    output.table(("NODE", "ANSWER", "SCORE", "WHY"), rows, right=(2,))
