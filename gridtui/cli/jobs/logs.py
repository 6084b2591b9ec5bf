"""`gridtui job logs`: print the sanitised output of jobs.

An attempt is one run of a job, and `attempt` is the number of the wanted one, or None for the latest. A dispatcher is
the process that starts queued jobs and records their states.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from ...jobs.model import JobId
from ...jobs.spec.arrays import parse_ids
from .. import exits, output
from ..base import CliContext, run_and_close, subcommand
from ..interrupts import pause_dispatcher_on_suspend
from . import choose_fleet, open_queue, visits
from .live import LivePrinter, format_title

if TYPE_CHECKING:
    from ...fleet.core import FleetCore


@subcommand("logs")
@click.option("-f", "--follow", is_flag=True, help="Follow the output until the job has ended.")
@click.option("--attempt", type=click.IntRange(1), metavar="N", help="Print attempt N instead of the latest.")
@click.option("--raw", is_flag=True, help="Do not sanitise the output; for pipes and files only.")
@click.argument("words", nargs=-1, required=True, metavar="ID...")
def logs_command(context: CliContext, follow: bool, attempt: int | None, raw: bool, words: Sequence[str]) -> int:
    """Print the standard output and standard error of jobs. For an array, print each started element in turn.

    Ctrl-C stops this command, not the job.
    """
    if raw and sys.stdout.isatty():
        raise UsageError("cannot use --raw on a terminal: output could control it", hint="redirect to a file or pipe")
    named_ids = parse_ids(words)
    visits.refresh_states(context, named_ids)  # on a terminal, ask the nodes which jobs have started
    ids = _expand_arrays(context, named_ids, follow=follow)
    if len(ids) > 1 and follow:
        raise UsageError("--follow needs a single job", hint=f"specify one, such as {ids[0]}")
    if not ids:
        output.note("no output yet: the job has not started")
        return exits.OK

    fleet = choose_fleet(context, ids)  # without -i, this opens the inventory with which the jobs were submitted
    return run_and_close(fleet, _print_interruptibly(fleet, ids, attempt, follow, raw))


def _expand_arrays(context: CliContext, ids: Sequence[JobId], *, follow: bool) -> list[JobId]:
    """Return the jobs that have started, with the elements in place of a whole array.

    With `follow`, a single job counts even before its start. Raises UsageError for an unknown job.
    """
    job_ids = []
    with open_queue(context) as queue:
        for id in ids:
            queue.spec(id.number)  # raises for an unknown number
            jobs = [queue.job(id)] if id.index is not None else queue.jobs(numbers=[id.number])
            can_wait = follow and len(jobs) == 1
            job_ids += [job.id for job in jobs if job.attempt or can_wait]  # `attempt` is 0 before the first
    return job_ids


async def _print_interruptibly(
    fleet: FleetCore, ids: Sequence[JobId], attempt: int | None, follow: bool, raw: bool
) -> int:
    """Print the logs until they end or a signal arrives, and return the exit status."""
    printing = asyncio.create_task(_print_logs(fleet, ids, attempt, follow, raw))
    tasks: list[asyncio.Task[object]] = [printing]

    jobs = fleet.jobs
    number = ids[0].number
    queue = fleet.job_system.queues.get_owner(number)  # the queue of the inventory with which the job was submitted
    # A job that is handed over is started by its node, and only a dispatcher learns of that start. `jobs.wait` acts as
    # a dispatcher while it waits.
    must_dispatch = follow and number in queue.handovers.read() and not fleet.settings.guard.read_only
    if must_dispatch:
        tasks.append(asyncio.create_task(jobs.wait(ids)))
    elif follow and not queue.dispatcher_info() and queue.count_waiting(number):
        output.note(f"no dispatcher is running, so waiting jobs do not start; run gridtui job wait {ids[0]}")

    # If Ctrl-Z suspended this process while it is the dispatcher, no other process could start jobs.
    pause_dispatcher_on_suspend(fleet.job_system.dispatching)
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGINT, printing.cancel)
    loop.add_signal_handler(signal.SIGTERM, printing.cancel)
    try:
        finished, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in finished:
            task.result()  # raises the task's error, if it had one
        await printing  # if the job has ended first, the rest of its output is still to be printed
    except asyncio.CancelledError:
        return exits.INTERRUPTED
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return exits.OK


async def _print_logs(fleet: FleetCore, ids: Sequence[JobId], attempt: int | None, follow: bool, raw: bool) -> None:
    """Print the output of each job in turn, under a title if there are several.

    With `raw` or `follow`, each chunk is printed as it arrives. Otherwise only whole lines are printed.
    """
    from ...exec.lines import LineSplitter, sanitise_lines

    printer = LivePrinter(sys.stdout, is_raw=raw)

    def note(text: str) -> None:
        if not raw:
            printer.end_line()
        output.note(text)

    async def print_job(id: JobId) -> None:
        """Print the output of one job."""
        splitter = LineSplitter()
        job = fleet.jobs.show(id).job
        needs_title = len(ids) > 1
        if job.item and not needs_title:  # on standard error, so that the output is only the job's
            output.note(output.styled(format_title(job), "bold", sys.stderr))
        async for chunk in fleet.jobs.logs(id, attempt, follow, on_unreachable=note):
            if needs_title:  # a job without output gets none
                output.data(output.styled(format_title(job), "bold"))
                needs_title = False
            if raw or follow:
                await printer.feed(chunk)
                continue
            lines = splitter.feed(chunk)
            if lines:
                output.data(sanitise_lines(lines) + "\n")
                output.flush()

        unfinished_line = splitter.end()
        if unfinished_line:
            output.data(sanitise_lines(unfinished_line) + "\n")
        output.flush()

    async with fleet.access.hold_connections():  # the connections stay open from one job to the next
        for id in ids:
            await print_job(id)
    if follow and not raw:
        printer.write(b"")  # an empty chunk ends the stream, and prints what the printer has held back
        printer.end_line()
