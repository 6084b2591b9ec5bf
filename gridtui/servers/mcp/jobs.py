"""The tools with which an agent lists, submits and cancels jobs.

The server never dispatches (starts queued jobs), because that would also start the user's jobs, on any node. An agent's
job has no inputs, outputs, log file, verification, mounts or engine options: they reach the controller or leave the
sandbox.

A tool that changes something only returns a `Change`. Its function `apply` is called after the confirmation. The grant
`jobs` has the nodes on which the user lets the agent submit and cancel jobs.

The agent reads the docstrings of tools and of pydantic models, which is why the models have none.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable

from pydantic import Field

from ... import inventory as inventories
from ...errors import SelectionError, UsageError
from ...jobs.dispatch.routing import find_candidates
from ...jobs.jobs import JobDetails
from ...jobs.model import ENDED, Job, JobId, JobState, Needs, Sandbox, Spec
from ...model import amounts, duration, size
from .access import AgentAccess
from .changes import Command, describe_targets, quote_command
from .redaction import Redactor
from .tools import (
    Arguments,
    Change,
    ChangeArguments,
    Entry,
    Findings,
    RequiredWhere,
    Tool,
    excerpt,
    format_time,
)

LABEL = "origin"
ORIGIN = "agent"
"""The jobs that an agent has submitted have the label `origin=agent`."""
MAX_SCANNED = 5000
"""How many of the newest jobs a listing looks at."""


# A job in a listing. `why` is the reason for its state.
class JobEntry(Entry):
    id: str
    state: str
    name: str = ""
    node: str = ""
    exit: int | None = None
    why: str = ""


def _describe(job: Job) -> JobEntry:
    return JobEntry(id=str(job.id), state=job.state, name=job.name, node=job.node, exit=job.exit, why=job.why)


def _find_nodes(access: AgentAccess, job: Job) -> list[str]:
    """Return the nodes on which a job may run; none if it belongs to another inventory."""
    with contextlib.suppress(SelectionError):
        view = access.fleet.job_view  # the fleet as the job system sees it
        spec = access.fleet.jobs.show(job.id).spec
        return find_candidates(view, spec.where)
    return []


def _build_filter(access: AgentAccess) -> Callable[[Job], bool]:
    """Return a function that says whether the agent may see a job.

    A job is visible if its node is. Before it has a node, it is visible if all its possible nodes are.
    """
    visible_nodes = access.inventory.nodes.keys()
    # The elements of an array have the same number and the same possible nodes, so those are looked up once.
    is_visible_by_number: dict[int, bool] = {}

    def is_visible(job: Job) -> bool:
        if not access.hidden:  # the agent may see all nodes
            return True
        if job.node:
            return job.node in visible_nodes
        number = job.id.number
        if number not in is_visible_by_number:
            possible_nodes = _find_nodes(access, job)
            is_visible_by_number[number] = bool(possible_nodes) and visible_nodes >= set(possible_nodes)
        return is_visible_by_number[number]

    return is_visible


def _find_job(access: AgentAccess, id: str) -> JobDetails:
    """Return a job's details. Raises the same UsageError for a hidden job as for one that does not exist."""
    wanted = JobId.parse(id)
    with contextlib.suppress(UsageError):
        is_visible = _build_filter(access)
        details = access.fleet.jobs.show(wanted)
        if is_visible(details.job):
            return details
    raise UsageError(f"unknown job {wanted}", hint="see job_list")


def _note_dispatcher(access: AgentAccess, summary: str) -> str:
    """Return the summary, with a warning added if no dispatcher is running."""
    if access.fleet.jobs.dispatcher_info():
        return summary
    return f"{summary}; no dispatcher is running: jobs start and stop only once the user runs `gridtui job dispatch`"


class ListArguments(Arguments):
    active: bool = Field(default=False, description="Only jobs that have not ended.")


async def job_list(access: AgentAccess, arguments: ListArguments) -> Findings[JobEntry]:
    """List jobs, newest first."""
    states = set(JobState) - ENDED if arguments.active else ()  # empty means all
    scanned = access.fleet.jobs.list(states=states, newest=True, limit=MAX_SCANNED)
    is_visible = _build_filter(access)
    jobs = [job for job in scanned if is_visible(job)]

    counts = Counter(job.state for job in jobs)
    summary = ", ".join(f"{counts[state]} {state}" for state in JobState if counts[state]) or "no jobs"
    if len(scanned) == MAX_SCANNED:
        summary += f" among the newest {MAX_SCANNED}"
    return Findings(_note_dispatcher(access, summary), [_describe(job) for job in jobs])


class OneJob(Arguments):
    id: str = Field(description="`12`, or `12.7` for an element of an array.", coerce_numbers_to_str=True)


# A job with the details that `job_show` adds.
class JobDescription(JobEntry):
    command: str
    submitted: str
    attempts: int
    seconds: float | None = None
    variables: tuple[str, ...] = Field(default=(), description="The names in its environment. Values are never shown.")


async def job_show(access: AgentAccess, arguments: OneJob) -> Findings[JobDescription]:
    """Show a job's command, state and the reason for that state."""
    details = _find_job(access, arguments.id)
    job = details.job
    spec = details.spec
    command = Redactor(spec.env.values()).mask_known(spec.command)  # any value of a variable may be a secret
    entry = JobDescription(
        **_describe(job).model_dump(),
        command=excerpt(command),
        submitted=format_time(job.submitted),
        attempts=job.attempt,
        seconds=round(job.ended - job.started, 1) if job.ended and job.started else None,
        variables=tuple(spec.env),
    )
    return Findings(f"job {job.id}: {job.state}", [entry])


class JobOutput(Entry):
    output: str


async def job_logs(access: AgentAccess, arguments: OneJob) -> Findings[JobOutput]:
    """Read the beginning and end of a job's output so far."""
    details = _find_job(access, arguments.id)
    job = details.job
    chunks = [chunk async for chunk in access.fleet.jobs.logs(job.id, job.attempt)]
    text = b"".join(chunks).decode("utf-8", "replace")
    # Any value of one of the job's variables may be a secret.
    output = Redactor(details.spec.env.values()).mask_known(excerpt(text))
    return Findings(f"job {job.id}: {job.state}", [JobOutput(output=output)])


class SubmitArguments(ChangeArguments):
    where: RequiredWhere
    command: Command
    name: str = Field(default="", pattern=r"^([A-Za-z0-9][A-Za-z0-9_.-]{0,59})?$")
    cpus: int = Field(default=1, ge=1, le=4096)
    memory: str = Field(default="0", description="`2G`; 0 reserves nothing.")
    gpus: int = Field(default=0, ge=0, le=64)
    time_limit: str = "1h"
    network: bool = Field(default=False, description="Allow network access from the sandbox.")


async def job_submit(access: AgentAccess, arguments: SubmitArguments) -> Change[JobEntry]:
    """Queue a command that runs once, on one of the selected nodes, after confirmation. Does not wait for it."""
    fleet = access.fleet
    names = await access.choose_granted("jobs", arguments.where)  # raises if a node is outside the grant
    max_seconds = amounts.parse_positive_duration(arguments.time_limit)
    spec = Spec(
        command=arguments.command,
        name=arguments.name,
        labels={LABEL: ORIGIN},
        # Name the nodes, because a group or condition could match other nodes by the time the job starts.
        where=inventories.fold(names),
        needs=Needs(arguments.cpus, amounts.parse_size(arguments.memory), arguments.gpus, wall=max_seconds),
        sandbox=Sandbox(network=arguments.network),
    )
    engine = fleet.jobs.engine_for(spec)
    nodes = [fleet.nodes[name].for_jobs() for name in names]  # with the login that runs jobs

    async def apply() -> Findings[JobEntry]:
        async with fleet.audit.record("job", f"submit: {spec.command}", nodes) as statuses:
            number = await fleet.jobs.submit(spec)
            job = fleet.jobs.show(JobId(number)).job
            statuses.update(dict.fromkeys(names, "ok"))  # each node's outcome, for the audit log
        return Findings(_note_dispatcher(access, f"submitted job {job.id}"), [_describe(job)])

    memory = size(spec.needs.memory) if spec.needs.memory else "any"
    network = "yes" if arguments.network else "no"
    needs = f"CPUs: {arguments.cpus}, GPUs: {arguments.gpus}, memory: {memory}"
    limits = f"time limit: {duration(max_seconds)}, network requested: {network}, engine: {engine}"
    description = f"Submit a job to one of {describe_targets(nodes)} ({needs}, {limits}):{quote_command(spec.command)}"
    return Change(description, apply)


class CancelArguments(OneJob, ChangeArguments):
    pass


async def job_cancel(access: AgentAccess, arguments: CancelArguments) -> Change[JobEntry]:
    """Cancel a job that an agent has submitted, after confirmation."""
    fleet = access.fleet
    details = _find_job(access, arguments.id)
    job = details.job
    is_from_agent = job.labels.get(LABEL) == ORIGIN
    names = _find_nodes(access, job) if is_from_agent else []
    if not names:  # not from an agent, or from one that had another inventory
        raise UsageError(f"cannot cancel job {job.id}: it is the user's own job")
    if job.state in ENDED:
        raise UsageError(f"cannot cancel job {job.id}: it has ended")
    access.require("jobs", names)  # raises if a node is outside the grant

    async def apply() -> Findings[JobEntry]:
        nodes = [fleet.nodes[name].for_jobs() for name in names]  # with the login that runs jobs
        async with fleet.audit.record("job", f"cancel {job.id}", nodes) as statuses:
            changed = await access.grid.job(str(job.id)).cancel(wait=False)
            statuses.update(dict.fromkeys(names, "ok" if changed else "unchanged"))  # for the audit log
        updated = fleet.jobs.show(job.id).job
        summary = f"job {job.id}: {updated.state}"
        if updated.state not in ENDED:
            summary = _note_dispatcher(access, f"{summary}, to be cancelled")
        return Findings(summary, [_describe(updated)])

    return Change(f"Cancel job {job.id}, which is {job.state}:{quote_command(details.spec.command)}", apply)


TOOLS = (Tool(job_list), Tool(job_show), Tool(job_logs), Tool(job_submit, "jobs"), Tool(job_cancel, "jobs"))
