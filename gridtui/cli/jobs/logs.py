"""`gridtui job logs`: print the sanitised output of jobs."""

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
from .live import LivePrinter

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
    visits.refresh_states(context, parse_ids(words))
    ids = _expand_arrays(context, parse_ids(words), follow=follow)
    if len(ids) > 1 and follow:
        raise UsageError("--follow needs a single job", hint=f"specify one, such as {ids[0]}")
    if not ids:
        output.note("no output yet: the job has not started")
        return exits.OK
    fleet = choose_fleet(context, ids)
    return run_and_close(fleet, _print_interruptibly(fleet, ids, attempt, follow, raw))


def _expand_arrays(context: CliContext, ids: Sequence[JobId], *, follow: bool) -> list[JobId]:
    """Expand arrays to their started elements. Raises UsageError for an unknown job."""
    job_ids = []
    with open_queue(context) as queue:
        for id in ids:
            queue.spec(id.number)
            jobs = [queue.job(id)] if id.index is not None else queue.jobs(numbers=[id.number])
            job_ids += [job.id for job in jobs if job.attempt or (follow and len(jobs) == 1)]
    return job_ids


async def _print_interruptibly(
    fleet: FleetCore, ids: Sequence[JobId], attempt: int | None, follow: bool, raw: bool
) -> int:
    task = asyncio.create_task(_print_logs(fleet, ids, attempt, follow, raw))
    jobs = fleet.jobs
    # Only a dispatcher learns that a node has started or ended the job.
    queue = fleet.job_system.queues.get_owner(ids[0].number)
    must_dispatch = follow and ids[0].number in queue.handovers.read() and not fleet.settings.guard.read_only
    tasks: list[asyncio.Task[object]] = [task]
    if must_dispatch:
        tasks.append(asyncio.create_task(jobs.wait(ids)))
    elif follow and not queue.dispatcher_info() and queue.count_waiting(ids[0].number):
        output.note(f"no dispatcher is running, so waiting jobs do not start; run gridtui job wait {ids[0]}")
    pause_dispatcher_on_suspend(fleet.job_system.dispatching)
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, task.cancel)
    try:
        for done in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            done.result()
        await task
    except asyncio.CancelledError:
        return exits.INTERRUPTED
    finally:
        for other in tasks:
            other.cancel()
        await asyncio.wait(tasks)
    return exits.OK


async def _print_logs(fleet: FleetCore, ids: Sequence[JobId], attempt: int | None, follow: bool, raw: bool) -> None:
    from ...exec.lines import LineSplitter, sanitise_lines

    printer = LivePrinter(sys.stdout, raw)

    def note(text: str) -> None:
        if not raw:
            printer.end_line()
        output.note(text)

    async with fleet.access.hold_connections():
        for id in ids:
            splitter = LineSplitter()
            title = f"--- {id}" if len(ids) > 1 else ""
            async for chunk in fleet.jobs.logs(id, attempt, follow, note):
                if title:
                    output.data(output.styled(title, "bold"))
                    title = ""
                if raw or follow:
                    await printer.feed(chunk)
                elif lines := splitter.feed(chunk):
                    output.data(sanitise_lines(lines) + "\n")
                    output.flush()
            rest = splitter.end()
            if rest:
                output.data(sanitise_lines(rest) + "\n")
            output.flush()
    if follow and not raw:
        printer.write(b"")
        printer.end_line()
