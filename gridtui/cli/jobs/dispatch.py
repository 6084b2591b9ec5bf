"""`gridtui job dispatch`: run the dispatcher in the foreground, or install it as a systemd user unit.

The dispatcher starts jobs, watches them and fetches their outputs. Only the process that holds the queue's lease may
do that. A `Stop` counts how often the user has asked to stop, as with Ctrl-C.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click

from ...errors import GridtuiError, LockedError, UsageError
from ...jobs.summaries import format_counts
from ...model import clean
from .. import exits, output
from ..base import CliContext, run_and_close, subcommand
from ..interrupts import InterruptHandler, pause_dispatcher_on_suspend
from . import formats

if TYPE_CHECKING:
    from ..._base.fanout import Stop
    from ...fleet.core import FleetCore

_INTERVAL = 1.0
"""Seconds between status updates, and between attempts to take the lease."""


@subcommand("dispatch")
@click.option("--until-done", is_flag=True, help="Exit when no runnable job is left.")
@click.option("--standby", is_flag=True, help="Wait for the running dispatcher to exit, then take over.")
@click.option("--install-unit", is_flag=True, help="Install and start a systemd user unit that dispatches.")
@click.option("--remove-unit", is_flag=True, help="Stop and remove the systemd unit.")
@click.option("--print-unit", is_flag=True, help="Print the systemd unit.")
def dispatch_command(
    context: CliContext, until_done: bool, standby: bool, install_unit: bool, remove_unit: bool, print_unit: bool
) -> int:
    """Start jobs, monitor them and fetch their outputs until stopped. One dispatcher runs at a time, and nothing is
    lost if it dies.

    The dashboard and `gridtui job wait` also dispatch while they run. Ctrl-C stops the dispatcher, not the jobs.
    """
    modes = [install_unit, remove_unit, print_unit, until_done or standby]
    if modes.count(True) > 1:
        raise UsageError("cannot combine --install, --remove or --print-unit with other options")
    if print_unit or install_unit or remove_unit:
        from ..units import manage_jobs_unit

        if print_unit:
            return manage_jobs_unit(context, "print")
        return manage_jobs_unit(context, "install" if install_unit else "remove")

    fleet = context.prompting_fleet()
    context.warn_of_network_state()  # warns if gridtui's databases are on a network file system
    # A lasting dispatcher also runs the health monitor, which records history. With --until-done, the monitor is
    # started only if the placement of jobs needs it.
    fleet.job_view.judges_health = not until_done
    return run_and_close(fleet, _dispatch(fleet, until_done, standby))


async def _dispatch(fleet: FleetCore, until_done: bool, standby: bool) -> int:
    """Dispatch until the work is done or a signal arrives, and report meanwhile. Return the exit status."""
    # SIGINT, SIGTERM and SIGHUP now request `stop`. The first signal prints `stopping: running jobs continue`.
    interrupts = InterruptHandler("running jobs continue", hangup=True)
    stop = interrupts.stop
    pause_dispatcher_on_suspend(fleet.job_system.dispatching)  # Ctrl-Z then gives up the lease
    task = asyncio.create_task(_run_dispatcher(fleet, stop, until_done, standby))
    interrupts.cancel_on_repeat(task)  # a second signal does not wait for an orderly stop

    def on_warning(text: str) -> None:
        output.progress("")  # clears the progress line
        output.note(text)

    fleet.jobs.on_warning = on_warning
    side_tasks = [
        asyncio.create_task(_show_counts(fleet)),
        asyncio.create_task(_warn_session_bound(fleet)),
        asyncio.create_task(_follow_inventory(fleet)),
    ]
    try:
        await task
    except asyncio.CancelledError:
        if not stop.count:  # something else than a signal has cancelled it
            raise
    finally:
        for side_task in side_tasks:
            side_task.cancel()
        output.progress("")
    return interrupts.status if stop.count else exits.OK


async def _run_dispatcher(fleet: FleetCore, stop: Stop, until_done: bool, standby: bool) -> None:
    """Run the dispatcher until it is stopped, or until it is done with `until_done`.

    If another process holds the lease, raise LockedError. With `standby`, say so once instead, and keep trying.
    """
    has_announced = False
    while not stop.count:
        try:
            await fleet.jobs.dispatch(stop, until_done=until_done)
            return
        except LockedError as error:
            if not standby:
                message = _describe_dispatcher(fleet) or str(error.message)
                raise LockedError(message, hint="--standby waits until it ends") from None

        if not has_announced:
            has_announced = True
            holder = _describe_dispatcher(fleet) or "another dispatcher is running"
            output.note(f"standing by: {holder}")
        await asyncio.sleep(_INTERVAL)


async def _follow_inventory(fleet: FleetCore) -> None:
    """Reload the inventory whenever it changes, until cancelled."""
    from ...inventory.reload import InventoryWatch

    async def reload() -> None:
        try:
            await fleet.live.reload()
        except GridtuiError as error:
            fleet.jobs.on_warning(f"inventory not reloaded: {error}")

    watch = await asyncio.to_thread(InventoryWatch, fleet.inventory)
    # With `rerun`, a dynamic inventory is also reloaded regularly: its nodes can change while its files do not.
    await watch.follow(lambda: fleet.inventory, reload, rerun=True)


def _describe_dispatcher(fleet: FleetCore) -> str:
    """Name the process that holds the lease, or return "" if none does."""
    holder = fleet.jobs.dispatcher_info()
    return "" if holder is None else clean(f"process {holder.pid} on {holder.host} is already dispatching")


async def _warn_session_bound(fleet: FleetCore) -> None:
    """Warn once about each node whose jobs do not outlive this process."""
    reported: set[str] = set()  # `take_session_warnings` skips these nodes, and adds those that it warns of
    while True:
        for line in fleet.job_system.dispatching.take_session_warnings(reported):
            output.progress("")
            output.warning(line)
        await asyncio.sleep(_INTERVAL)


async def _show_counts(fleet: FleetCore) -> None:
    """Keep the numbers of jobs by state on the progress line, until cancelled. Without a terminal, return at once."""
    while output.live():
        counts = fleet.jobs.counts()
        active = {state: count for state, count in counts.items() if state in formats.ACTIVE}
        text = format_counts(active) or "nothing to do"
        ended = formats.count_ended(counts)
        if ended:
            text += f"; {ended:,} ended"
        output.progress(f"dispatching: {text}")
        await asyncio.sleep(_INTERVAL)
