"""`gridtui job results`: one row for each job of a sweep, with its parameters and its last line of output.

A sweep is an array of jobs. A job's `item` has its parameters, such as `lr=0.1 seed=3`, or its line of --each.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from ...jobs.model import ENDED, AttemptKey, Job, JobId, JobState, Spec
from ...jobs.spec.arrays import format_ids, parse_ids, split_grid_item
from ...model import clean, duration
from .. import exits, output
from ..base import CliContext, format_options, subcommand
from . import formats, open_queue, visits

if TYPE_CHECKING:
    from ...jobs.queue import Queue

_OWN_COLUMNS = ("job", "state", "seconds", "last_line", "version")
"""The columns of the CSV besides the parameters."""
_MAX_LINE_LENGTH = 1000


@dataclass(frozen=True, slots=True)
class _Result:
    """One row of the table."""

    job: Job
    parameters: Mapping[str, str]
    seconds: float | None
    """The run time of a job that has ended."""
    last_line: str
    version: int
    """The version of the project that the job got last, or gets next."""


@subcommand("results")
@format_options("text", "csv", "json")
@click.argument("word", metavar="ID")
def results_command(context: CliContext, form: str, as_json: bool, word: str) -> int:
    """Show one row for each job of a sweep: its parameters, state, run time and last line of output.

    Fetches the results of the jobs that have ended, and does not wait for the others.
    """
    from ...jobs.files.results import find_leftovers
    from .wait import print_leftovers

    ids = parse_ids([word])
    number = ids[0].number
    if any(id.number != number for id in ids):
        problem = f"cannot show the results of several submissions: {clean(word, 60)}"
        raise UsageError(problem, hint=f"gridtui job results {number}")

    is_current = visits.collect_results(context, number)
    with open_queue(context) as queue:
        results = _read_results(queue, ids)
        leftovers = find_leftovers(queue, ids)  # attempts with files on nodes, or with a note
        unfinished = sum(result.job.state not in ENDED for result in results)
        if unfinished and not is_current:
            formats.note_if_outdated(queue)

    if as_json or form == "json":
        _print_json(results)
    elif form == "csv":
        _print_csv(results)
    else:
        _print_table(results)
    _note_versions(results)
    print_leftovers([result.job for result in results], leftovers)
    if unfinished:
        count = formats.format_job_count(unfinished)
        output.note(f"not ended yet: {count}; gridtui job wait {clean(word, 60)} waits for them")
    return exits.OK


def _read_results(queue: Queue, ids: Sequence[JobId]) -> list[_Result]:
    """Return the rows for one whole submission, or for some of its jobs. Raises UsageError for an unknown job."""
    from ...jobs.files.logs import JobLogStore

    number = ids[0].number
    spec = queue.spec(number)
    is_whole = JobId(number) in ids
    jobs = queue.jobs(numbers=[number]) if is_whole else [queue.job(id) for id in sorted(ids)]
    inventory = queue.inventories.find_owner(number)
    logs = JobLogStore(inventory)
    versions = queue.specs.list_job_versions(number)

    results = []
    for job in jobs:
        seconds = None
        last_line = ""
        # A job that was cancelled while it waited for a retry has no start. Its log is that of an earlier attempt.
        if job.state in ENDED and job.started is not None and job.ended is not None:
            seconds = max(0.0, job.ended - job.started)
            key = AttemptKey(inventory, job.id, job.attempt)
            last_line = logs.read_last_line(key, prefers_stdout=job.state is JobState.SUCCEEDED)
        shown_line = clean(last_line, _MAX_LINE_LENGTH)
        results.append(_Result(job, _list_parameters(spec, job), seconds, shown_line, versions[job.id]))
    return results


def _note_versions(results: Sequence[_Result]) -> None:
    """Say so if the jobs cannot be compared, because some have run other code after `job retry --update`."""
    versions = sorted({result.version for result in results})
    if len(versions) == 1:
        return
    groups = []
    for version in versions:
        ids = format_ids([result.job.id for result in results if result.version == version])
        groups.append(f"version {version} for {ids}")
    output.warning(f"the jobs have different versions of the project: {'; '.join(groups)}")


def _list_parameters(spec: Spec, job: Job) -> dict[str, str]:
    """Return a job's parameters by name. A line of --each is the parameter `item`."""
    if spec.grid:
        return dict(split_grid_item(job.item))
    return {"item": job.item} if job.item else {}


def _list_names(results: Sequence[_Result]) -> list[str]:
    """Return the names of the parameters. All jobs have the same."""
    return list(results[0].parameters)


def _print_table(results: Sequence[_Result]) -> None:
    names = _list_names(results)
    rows = []
    for result in results:
        values = [result.parameters.get(name, "") for name in names]
        run_time = "" if result.seconds is None else duration(result.seconds)
        rows.append((str(result.job.id), *values, result.job.state, run_time, result.last_line))
    output.table(("JOB", *names, "STATE", "TIME", "LAST LINE"), rows)


def _print_csv(results: Sequence[_Result]) -> None:
    names = _list_names(results)
    titles = [f"parameter_{name}" if name in _OWN_COLUMNS else name for name in names]
    rows = []
    for result in results:
        values = [clean(result.parameters.get(name, "")) for name in names]
        seconds = "" if result.seconds is None else f"{result.seconds:.2f}"
        rows.append((str(result.job.id), *values, result.job.state, seconds, result.last_line, str(result.version)))
    output.csv(("job", *titles, "state", "seconds", "last_line", "version"), rows)


def _print_json(results: Sequence[_Result]) -> None:
    rows = [
        {
            "id": str(result.job.id),
            "parameters": dict(result.parameters),
            "state": result.job.state,
            "exit": result.job.exit,
            "seconds": result.seconds,
            "last_line": result.last_line or None,
            "version": result.version,
        }
        for result in results
    ]
    output.document({"schema": 1, "results": rows}, ascii_only=True)
