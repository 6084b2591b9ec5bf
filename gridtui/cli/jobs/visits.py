"""What commands do on the nodes besides their own work, and what they say about it. See `jobs/visits.py`."""

from __future__ import annotations

import contextlib
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from ...errors import GridtuiError
from ...jobs.model import ENDED, Attempt, JobId, JobState, get_checkout, is_among
from ...model import clean
from ...model.engines import features_of, is_scheduler
from .. import exits, output
from ..base import CliContext, run_and_close
from . import open_queue

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.jobs import Jobs
    from ...jobs.queue import Queue
    from ...jobs.queue.inventories import StoredInventory
    from ...jobs.visits import Handover, NodeVisit


def is_interactive() -> bool:
    """Not in `$(...)`, a pipe or cron."""
    return sys.stdout.isatty()


class UnattendedJobs:
    """The jobs, other than `own`, whose files this command may deliver on its way, because no other process dispatches."""

    def __init__(self, jobs: Jobs, own: Collection[JobId] = ()) -> None:
        active = () if jobs.dispatcher_info() else jobs.list(states=set(JobState) - ENDED, limit=1000)
        self._jobs = jobs
        self._ids = {job.id for job in active if not is_among(job.id, own)}
        self._earlier = {attempt.key for attempt in jobs.leftovers(list(self._ids))}

    def print_deliveries(self) -> None:
        """Say which have failed, and which files they have set aside. A later `job wait` no longer mentions them."""
        from .wait import print_failures, print_leftovers

        numbers = sorted({id.number for id in self._ids})
        if numbers:
            failed = self._jobs.list(numbers=numbers, states=(JobState.FAILED, JobState.LOST))
            print_failures([job for job in failed if job.id in self._ids], "meanwhile ")
        attempts = [attempt for attempt in self._jobs.leftovers(list(self._ids)) if attempt.key not in self._earlier]
        print_leftovers([self._jobs.show(attempt.key.id).job for attempt in attempts], attempts)


@contextlib.asynccontextmanager
async def open_visit(fleet: FleetCore, activity: str, inventory: str = "") -> AsyncIterator[NodeVisit]:
    """`inventory` is the id of the one whose jobs are meant; by default the fleet's."""
    unattended = UnattendedJobs(fleet.jobs)
    warnings = set[str]()

    def on_warning(text: str) -> None:
        if text not in warnings:
            warnings.add(text)
            output.progress("")
            output.warning(text)

    fleet.jobs.on_warning = on_warning
    output.progress(activity)
    try:
        async with fleet.access.hold_connections():
            yield fleet.job_system.dispatching.prepare_visit(inventory)
    finally:
        output.progress("")
    unattended.print_deliveries()


def open_fleet(context: CliContext, inventory: StoredInventory) -> FleetCore:
    """Open the inventory of some jobs, or else the current one, which may be a copy of it."""
    return replace(context, sources=inventory.find_sources() or context.sources).prompting_fleet(warn=False)


def refresh_states(context: CliContext, ids: Sequence[JobId]) -> bool:
    """On a terminal, ask the nodes about these jobs (default: all) unless a dispatcher does. Returns whether it has asked."""
    if not is_interactive():
        return False
    with open_queue(context) as queue:
        active = {placed.attempt.key.id.number for placed in queue.placed()}
        active.update(number for number, handover in queue.handovers.read().items() if handover.unsent)
        wanted = active & ({id.number for id in ids} or active)
        inventories = sorted(set(map(queue.inventories.find_owner, wanted)))
    answers = [_refresh_inventory(context, inventory) for inventory in inventories]
    return bool(answers) and all(answers)


def _refresh_inventory(context: CliContext, inventory: str) -> bool:
    with open_queue(context, inventory=inventory) as queue:
        if queue.dispatcher_info() or queue.controllers.describe_adoption():
            return False
        stored = queue.inventories.get(inventory)
        is_mixed = inventory == queue.inventories.first_id and queue.inventories.earlier.is_mixed

    async def ask(fleet: FleetCore) -> None:
        async with open_visit(fleet, "asking the nodes", inventory) as visit:
            silent = await visit.collect()
        if silent:
            output.warning(clean(f"no answer from {fleet.fold(silent)}: the jobs there show their last known state"))
        count = sum(placed.attempt.ended is not None for placed in fleet.job_system.queues.get(inventory).placed())
        if count:
            output.note(f"{_count_jobs(count)} shown as running ended already; gridtui job wait fetches the results")

    try:
        fleet = open_fleet(context, stored)
        run_and_close(fleet, ask(fleet))
    except GridtuiError as error:
        output.warning(f"cannot ask the nodes: {output.format_error(error)}")
        return False
    return not is_mixed  # one inventory reaches only some of those jobs


async def collect_project(fleet: FleetCore, project: str) -> None:
    """Fetch the finished jobs of a project, so that the next snapshot has their files."""
    queues = fleet.job_system.queues
    for queue in map(queues.get, queues.whole.inventories.list_active()):
        await _collect_project(fleet, queue, project)


async def _collect_project(fleet: FleetCore, queue: Queue, project: str) -> None:
    attempts = [placed.attempt for placed in queue.placed()]
    specs = {number: queue.spec(number) for number in {attempt.key.id.number for attempt in attempts}}
    numbers = {number for number, spec in specs.items() if project in (spec.project, get_checkout(spec).root)}
    if numbers:
        if not fleet.job_system.queues.can_dispatch(queue):
            if not queue.dispatcher_info():
                command = queue.inventories.get(queue.id).format_command(f"job wait {min(numbers)}")
                output.warning(f"this run lacks the results of a job of another inventory; they arrive with {command}")
            return
        async with open_visit(fleet, "collecting finished jobs", queue.id) as visit:
            silent = await visit.collect(numbers)
        silent = silent & {attempt.node for attempt in attempts if attempt.key.id.number in numbers}
        if silent:
            output.warning(clean(f"no answer from {fleet.fold(silent)}: this run lacks the results of the jobs there"))


def warn_of_ranks(fleet: FleetCore, numbers: Iterable[int]) -> None:
    if any(
        spec.nodes > 1 and not is_scheduler(fleet.jobs.engine_for(spec))
        for spec in map(fleet.job_system.queues.own.spec, numbers)
    ):
        output.warning(
            "if one rank fails, the others keep their CPUs and GPUs until `gridtui job wait` or the dashboard runs; --wall limits that"
        )


async def detach(
    fleet: FleetCore, numbers: Sequence[int], *, starts: bool = True, omitted: Collection[str] = ()
) -> None:
    """Hand submissions over, and say what runs without this machine. The caller has spoken of the `omitted` nodes."""
    result = None
    obstacle = "the handover was interrupted"
    inventory = fleet.job_system.queues.own.inventories.find_owner(numbers[0])
    try:
        warn_of_ranks(fleet, numbers)
        async with open_visit(fleet, "handing the jobs over", inventory) as visit:
            result = await visit.hand_over(numbers, starts=starts)
        for node in omitted:
            del result.independent[node]
    except GridtuiError as error:
        obstacle = output.format_error(error)
    finally:
        output.note(
            _describe_handover(
                fleet,
                numbers,
                result or fleet.job_system.dispatching.prepare_visit(inventory).describe(numbers, obstacle),
            )
        )


def _describe_handover(fleet: FleetCore, numbers: Sequence[int], result: Handover) -> str:
    from ...jobs.summaries import format_counts

    counts = Counter[JobState]()
    for submission in fleet.jobs.progress(numbers=numbers):
        counts.update(
            {state: count for state, count in submission.counts.items() if state in ENDED or state is JobState.HELD}
        )
    parts = [format_counts(counts)]
    cancelled = fleet.jobs.list(numbers=numbers, states=[JobState.CANCELLED], limit=1)
    # Leave out a reason that only repeats the state.
    if cancelled and counts.keys() == {JobState.CANCELLED} and cancelled[0].why != cancelled[0].state:
        parts[0] += f" ({cancelled[0].why})"
    command = f"gridtui job wait {numbers[0]}" if len(numbers) == 1 else "gridtui job wait"
    count = result.independent.total()
    if count:
        parts.append(f"{_count_jobs(count)} will run on {fleet.fold(result.independent)} without this machine")
        volatile = result.independent.keys() & result.volatile
        if len(volatile) == len(result.independent) > 1:
            parts[-1] += ", unless a node reboots"
        elif volatile:
            parts[-1] += f", unless {'one of ' * (len(volatile) > 1)}{fleet.fold(volatile)} reboots"
    if result.dependent:
        reasons = ", ".join(list(dict.fromkeys(result.remaining.values()))[:3])
        parts.append(
            f"{_count_jobs(result.dependent)} {'is' if result.dependent == 1 else 'are'} not handed over ({reasons}), and can start only while `{command}` or the dashboard is open"
        )
    elif count:
        parts.append(f"`{command}` fetches the results")
    return clean("; ".join(filter(None, parts)) or "no job was handed over", 2000)


def _count_jobs(count: int) -> str:
    return f"{count:,} job{'s' * (count != 1)}"


def deliver_pending(context: CliContext, fleet: FleetCore) -> int:
    """Deliver the orders that a closed dashboard has not got to the nodes, and return the exit status."""
    with open_queue(context) as queue:
        handed = queue.handovers.read()
        if not handed and not queue.engines.active():
            return exits.OK
        jobs = [placed for placed in queue.placed() if features_of(placed.attempt.engine).uses_runner]
        ready = {submission.number for submission in queue.dispatch.ready_jobs(time.time())}
    from ...jobs.dispatch.backlog import find_closed

    with contextlib.closing(fleet.jobs):
        own = fleet.job_system.queues.own
        backlogs = [placed.attempt for placed in jobs if placed.is_in_backlog]
        names = {name for attempt in backlogs for name in own.nodes.translate(attempt.key.queue, attempt.node)}
        closed = find_closed(fleet.job_view, own, names)
    ids = [
        placed.attempt.key.id for placed in jobs if placed.cancelled or placed.held != (placed.state is JobState.FROZEN)
    ]
    resumed = {number for number in ready & handed.keys() if not handed[number].unsent}
    if not (ids or closed or resumed):
        return exits.OK
    output.note("sending the last changes of jobs to the nodes")
    advice = "its jobs go on as before; fix: run gridtui job list"
    return deliver_change(context, changed=ids, closed=closed, resumed=resumed, advice=advice)


def deliver_change(
    context: CliContext,
    *,
    changed: Collection[JobId] = (),
    closed: Collection[str] = (),
    opened: Collection[str] = (),
    resumed: Collection[int] = (),
    advice: str = "",
    overdue: Collection[JobId] = (),
) -> int:
    """Bring a change of the queue to the nodes and the replicas, and return the exit status.

    `changed` are cancelled, held or released jobs, and `resumed` submissions that may go on. `closed` nodes accept no more jobs, and
    `opened` ones do again. `advice` is printed for an unreachable node; by default, it says to repeat the command.
    A running dispatcher is left to tell the nodes of jobs that are not handed over, except the `overdue` ones.
    The nodes are those of the current inventory, and the change also reaches the jobs that other inventories have on their machines.
    """
    current = None
    with open_queue(context) as queue:
        records = queue.inventories
        owners = {records.find_owner(number) for number in {*(id.number for id in changed), *resumed}}
        if closed or opened:
            with contextlib.closing(context.fleet(warn=False, explain=False).job_system.queues) as queues:
                current = replace(queues.loaded, id=queues.own.id)
            owners.update([current.id, *records.list_active()])
        inventories = [records.get(id) for id in sorted(owners or records.list_active())]

    def translate(names: Collection[str], stored: StoredInventory) -> set[str]:
        if current is None or stored.id == current.id:
            return set(names)
        return {alias for name in names for alias in current.translate(name, stored)}

    statuses = [
        _deliver_to_inventory(
            context,
            stored,
            set(changed),
            translate(closed, stored),
            translate(opened, stored),
            resumed,
            advice,
            overdue,
        )
        for stored in inventories
    ]
    return max(statuses, default=exits.OK)


def _deliver_to_inventory(
    context: CliContext,
    inventory: StoredInventory,
    ids: set[JobId],
    closed: Collection[str],
    opened: Collection[str],
    resumed: Collection[int],
    advice: str,
    overdue: Collection[JobId],
) -> int:
    with open_queue(context, inventory=inventory.id) as queue:
        handed = queue.handovers.read()
        is_mixed = inventory.id == queue.inventories.first_id and queue.inventories.earlier.is_mixed
        is_attended = queue.dispatcher_info() is not None and not is_mixed  # it may serve another fleet

        def is_left_to_dispatcher(attempt: Attempt) -> bool:
            if attempt.key.id in overdue:
                return False
            has_lost_node = inventory.nodes is not None and attempt.node not in inventory.nodes
            return is_attended and attempt.key.id.number not in handed and not has_lost_node

        placed_attempts = (
            placed.attempt for placed in queue.placed() if features_of(placed.attempt.engine).uses_runner
        )
        attempts = [attempt for attempt in placed_attempts if not is_left_to_dispatcher(attempt)]
        is_on_nodes = any(is_among(attempt.key.id, ids) for attempt in attempts)
        displaced = handed.keys() & {attempt.key.id.number for attempt in attempts if attempt.node in closed}
        numbers = displaced.union(filter(queue.count_waiting, handed if opened else handed.keys() & resumed))
        abandoned = queue.handovers.list_abandoned({id.number for id in ids} or handed)
        is_on_nodes |= bool(ids and abandoned) or any(node in closed for node in abandoned.values())
    may_share = bool(opened and handed and not is_attended)
    if not (is_on_nodes or numbers or may_share or context.settings().jobs.replicas):
        return exits.OK  # works without a readable inventory

    async def deliver(fleet: FleetCore) -> int:
        if is_mixed:
            await fleet.job_system.ownership.require_claims(
                {attempt.key.id.number for attempt in attempts if is_among(attempt.key.id, ids)}, "wait"
            )
        async with open_visit(fleet, "telling the nodes", inventory.id) as visit:
            await visit.copy_queue()
            errors = await visit.deliver(ids, closed) if is_on_nodes or displaced else {}
            numbers.update(await visit.recall_share(opened) if may_share else ())
        reached = set(closed) - errors.keys()
        if ids and is_on_nodes and not errors:
            output.note("the nodes have received it")
        elif busy := reached & {placed.attempt.node for placed in fleet.job_system.queues.get(inventory.id).placed()}:
            output.note(clean(f"the jobs that already run on {fleet.fold(busy)} go on"))
        if numbers:
            await detach(fleet, sorted(numbers), starts=not closed, omitted={*errors, *closed})
        effect = "frozen jobs there stay frozen" if resumed else "its jobs may still start and run"
        text = advice or f"{effect}; fix: repeat this command{' with the job numbers' * ('--all' in context.arguments)}"
        for node, error in sorted(errors.items()):
            output.warning(clean(f"cannot reach {node}: {error}; {text} when it is back", 1000))
        return exits.UNREACHABLE if errors else exits.OK

    try:
        fleet = open_fleet(context, inventory)
        return run_and_close(fleet, deliver(fleet))
    except GridtuiError as error:
        output.warning(f"the change is stored, but has not reached the nodes: {output.format_error(error)}")
        return exits.UNREACHABLE
