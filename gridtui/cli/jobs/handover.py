"""`gridtui job handover` and `gridtui job adopt`: let the jobs go on without this machine, or without another.

`handover` gives waiting jobs to the nodes, which start them without a dispatcher. `adopt` makes this machine the
controller of a queue that another machine had, from the copies (replicas) that some nodes keep.

In the result of a handover, `nodes` has the number of jobs that each node has got. `remaining` says for each submission
that still needs this machine why it does.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from ...jobs.model import JobState
from ...jobs.summaries import format_counts
from ...model import clean, duration
from .. import exits, output
from ..base import CliContext, as_json, run, run_and_close, subcommand
from .formats import format_job_count
from .visits import open_visit, warn_of_ranks

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.replicas import Adoption
    from ...jobs.visits import Handover

_MAX_LINES = 10
"""The most submissions that are named as still waiting."""


@subcommand("handover")
@as_json
def handover_command(context: CliContext, as_json: bool) -> int:
    """Give the waiting jobs and their inputs to the nodes, which start them by themselves. This machine may then be
    switched off.

    They stay handed over, and the jobs of an unreachable node never run elsewhere. `gridtui job wait` fetches the
    results.

    Exits with 0 if no job remains that needs a dispatcher to start, and with 1 otherwise.
    """
    return run(hand_over(context.prompting_fleet(), as_json))


async def hand_over(fleet: FleetCore, as_json: bool = False) -> int:
    """Give the waiting jobs to the nodes, close the fleet, print the result, and return the exit status."""
    try:
        async with open_visit(fleet, activity="handing the jobs over"):  # shows that as progress
            result = await fleet.jobs.hand_over()
        # A job on several nodes has one part on each, called a rank. If one rank fails, only a dispatcher stops the
        # others. So warn if such a job is among those that are on nodes now.
        placements = fleet.job_system.queues.own.placed()
        submission_numbers = {placed.attempt.key.id.number for placed in placements}
        warn_of_ranks(fleet, submission_numbers)
    finally:
        await fleet.close()

    if as_json:
        remaining = [{"number": number, "why": why} for number, why in result.remaining.items()]
        output.document({"schema": 1, "nodes": result.nodes, "remaining": remaining})
    elif result.nodes:
        rows = [(name, f"{count:,}") for name, count in sorted(result.nodes.items())]
        output.table(("NODE", "JOBS"), rows, right=(1,))
    _print_remarks(fleet, result)
    return exits.FAILED if result.remaining else exits.OK


def _print_remarks(fleet: FleetCore, result: Handover) -> None:
    """Say which jobs still need this machine, which nodes do not resume after a reboot, and what was handed over."""
    remaining = list(result.remaining.items())
    for number, why in remaining[:_MAX_LINES]:
        output.warning(clean(f"job {number} still waits here: {why}"))
    if len(remaining) > _MAX_LINES:
        output.warning(f"and {len(remaining) - _MAX_LINES:,} more")

    if result.volatile:  # the nodes that do not resume their jobs after a reboot
        output.note(clean(f"a reboot pauses the jobs on {fleet.fold(result.volatile)}"))

    total = sum(result.nodes.values())
    if total:
        output.note(f"handed over {format_job_count(total)}; `gridtui job wait` fetches the results later")
    elif not remaining:
        output.note("no job is waiting")


@subcommand("adopt")
@click.option("--force", is_flag=True, help="Adopt a copy that may be outdated. Jobs may then run twice.")
@as_json
@click.argument("queue", required=False, default="")
def adopt_command(context: CliContext, queue: str, force: bool, as_json: bool) -> int:
    """Take over a queue and its running jobs from the copies on the nodes of the setting jobs.replicas.

    The nodes then refuse the previous controller. QUEUE is the queue's id, which is needed if there are copies of
    several.

    If the copy may be outdated, the command says why and changes nothing.
    """
    fleet = context.prompting_fleet()
    fleet.jobs.on_warning = output.warning

    async def adopt() -> tuple[Adoption, Mapping[JobState, int]]:
        adoption = await fleet.jobs.adopt(queue, force=force)
        return adoption, fleet.jobs.counts()

    result, counts = run_and_close(fleet, adopt())
    for text in result.warnings:
        output.warning(clean(text, limit=2000))
    if result.previous:  # the file to which this machine's own queue was moved
        output.note(clean(f"this machine's previous queue is now {result.previous}"))

    if as_json:
        body = {
            "schema": 1,
            "queue": result.queue,
            "replica": result.replica,
            "copied": result.copied,
            "counts": {state.value: counts.get(state, 0) for state in JobState},
        }
        output.document(body)
    else:
        age = duration(time.time() - result.copied)
        output.data(
            f"adopted the queue {result.queue} from {result.replica}, copied {age} ago: {format_counts(counts)}"
        )
        output.note("`gridtui job wait`, `gridtui job dispatch` or the dashboard continues it")
    return exits.OK
