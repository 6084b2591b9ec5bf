"""Short visits to the nodes by commands that do not stay to dispatch, and what these commands say about them.

A dispatcher is the process that starts the jobs of one inventory and records their states. Without one, a command
visits the nodes itself: to ask for states, to deliver a change such as a cancel, or to hand jobs over. `jobs/visits.py`
does that work.

The jobs of a submission that is handed over wait in the backlogs of nodes, which start them by themselves. An attempt
is one run of a job, and it is placed once a node or a scheduler has it. Replicas are copies of the queue on nodes.
A submission is one job or an array of jobs. It has a number such as 12, and the id of a job is `12` or `12.7`.

The queue knows each inventory by an id. Earlier releases of gridtui did not keep inventories apart, so all their jobs
are filed under the first id. That inventory is "mixed" if those jobs really belong to several inventories.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from ...errors import GridtuiError
from ...jobs.model import ENDED, Attempt, JobId, JobState, Spec, get_checkout, is_among
from ...jobs.spec.arrays import format_ids
from ...model import clean
from ...model.engines import features_of, is_scheduler
from .. import exits, output
from ..base import CliContext, run_and_close
from . import detached, open_queue
from .formats import format_job_count, join_nonempty

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.jobs import Jobs
    from ...jobs.queue import PlacedAttempt, Queue
    from ...jobs.queue.inventories import StoredInventory
    from ...jobs.visits import Handover, NodeVisit

_MAX_UNATTENDED = 1000
"""The most jobs that `UnattendedJobs` keeps track of."""
_MAX_HANDOVER_TEXT = 2000
"""The most characters in the message about a handover."""
_MAX_REASONS = 3
"""The most reasons that are given for jobs that were not handed over."""


def is_interactive() -> bool:
    """Whether a person sees the output. That is not so in `$(...)`, in a pipe or in cron."""
    return sys.stdout.isatty()


class UnattendedJobs:
    """The active jobs that no dispatcher looks after, except those in `own`, which the command itself is about.

    While a command talks to the nodes, it may notice that they have ended, and fetch their files.
    """

    def __init__(self, jobs: Jobs, own: Collection[JobId] = ()) -> None:
        has_dispatcher = bool(jobs.dispatcher_info())
        active_states = set(JobState) - ENDED
        unattended = () if has_dispatcher else jobs.list(states=active_states, limit=_MAX_UNATTENDED)
        self._jobs = jobs
        self._ids = {job.id for job in unattended if not is_among(job.id, own)}
        self.numbers = sorted({id.number for id in self._ids})
        """Those of the jobs' submissions."""
        self._earlier_leftovers = {attempt.key for attempt in jobs.leftovers(list(self._ids))}
        """The leftovers from before the command, which it does not report.

        A leftover is an ended attempt with unfetched files, or with a note about its outputs.
        """

    def print_deliveries(self) -> None:
        """Say which of the jobs have failed meanwhile, and which files they have left.

        A later `job wait` would no longer mention them.
        """
        from .wait import find_other_projects, print_failures, print_leftovers

        if self.numbers:
            failed = self._jobs.list(numbers=self.numbers, states=(JobState.FAILED, JobState.LOST))
            print_failures([job for job in failed if job.id in self._ids], prefix="meanwhile ")

        leftovers = self._jobs.leftovers(list(self._ids))
        new_leftovers = [attempt for attempt in leftovers if attempt.key not in self._earlier_leftovers]
        jobs = [self._jobs.show(id).job for id in {attempt.key.id for attempt in new_leftovers}]
        print_leftovers(jobs, new_leftovers, find_other_projects(self._jobs, new_leftovers))


@contextlib.asynccontextmanager
async def open_visit(fleet: FleetCore, activity: str, inventory: str = "") -> AsyncIterator[NodeVisit]:
    """Prepare a visit to the nodes, and show `activity` as its progress. Afterwards, report on other jobs it has met.

    `inventory` is the id of the inventory whose jobs are meant, by default the fleet's. Each warning is printed once.
    """
    unattended = UnattendedJobs(fleet.jobs)
    warnings: set[str] = set()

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
    detached.forget_ended(fleet, unattended.numbers)


def open_fleet(context: CliContext, inventory: StoredInventory) -> FleetCore:
    """Open the fleet of an inventory that the queue has recorded.

    If its files are gone, open the command line's inventory instead, which may be a copy of it.
    """
    sources = inventory.find_sources() or context.sources
    return replace(context, sources=sources).prompting_fleet(warn=False)


def _is_mixed(queue: Queue, inventory: str) -> bool:
    """Whether an earlier release has filed the jobs of several inventories under this id."""
    return inventory == queue.inventories.first_id and queue.inventories.earlier.is_mixed


def _list_placed_by_runner(queue: Queue) -> list[PlacedAttempt]:
    """Return the attempts that gridtui's own runner has on the nodes, and not a scheduler."""
    return [placed for placed in queue.placed() if features_of(placed.attempt.engine).uses_runner]


def refresh_states(context: CliContext, ids: Sequence[JobId]) -> bool:
    """Like `ask_nodes`, but ask nothing without a terminal."""
    return is_interactive() and ask_nodes(context, ids)


def collect_results(context: CliContext, number: int) -> bool:
    """Like `ask_nodes` for one submission, but also fetch the results of its jobs that have ended."""
    return ask_nodes(context, [JobId(number)], fetched=[number])


def ask_nodes(context: CliContext, ids: Sequence[JobId], fetched: Collection[int] = ()) -> bool:
    """Ask the nodes for the states of these jobs, or of all jobs if `ids` is empty, and store the answers.

    Return True if all of their inventories were asked. Nothing is asked if none of the jobs is active, or while a
    dispatcher keeps the states up to date. For the submissions `fetched`, wait for the results of the ended jobs.
    """
    with open_queue(context) as queue:
        active = {placed.attempt.key.id.number for placed in queue.placed()}
        # `unsent` is set if a submission is handed over, but some of its ready jobs are in no backlog yet.
        active.update(number for number, handover in queue.handovers.read().items() if handover.unsent)
        if ids:
            active &= {id.number for id in ids}
        inventories = sorted({queue.inventories.find_owner(number) for number in active})
    if not inventories:
        return False

    are_refreshed = [_refresh_inventory(context, inventory, fetched) for inventory in inventories]  # each one is asked
    return all(are_refreshed)


def _refresh_inventory(context: CliContext, inventory: str, fetched: Collection[int]) -> bool:
    """Ask the nodes of the inventory with this id about its jobs. Return whether that has covered all of them."""
    with open_queue(context, inventory=inventory) as queue:
        if queue.dispatcher_info():
            return False
        has_moved_to_other_machine = bool(queue.controllers.describe_adoption())
        if has_moved_to_other_machine:
            return False
        stored = queue.inventories.get(inventory)
        is_mixed = _is_mixed(queue, inventory)

    try:
        fleet = open_fleet(context, stored)
        run_and_close(fleet, _ask_for_states(fleet, inventory, fetched))
    except GridtuiError as error:
        output.warning(f"cannot ask the nodes: {output.format_error(error)}")
        return False
    return not is_mixed  # one inventory reaches only some of those jobs


async def _ask_for_states(fleet: FleetCore, inventory: str, fetched: Collection[int]) -> None:
    """Update the states of an inventory's jobs, and tell the user which states may still be wrong.

    Those are the jobs on nodes that do not answer, and jobs that count as running until their results are fetched.
    """
    async with open_visit(fleet, "asking the nodes", inventory) as visit:
        silent = await visit.collect(fetched)
    if silent:
        output.warning(clean(f"no answer from {fleet.fold(silent)}: the jobs there show their last known state"))

    placements = fleet.job_system.queues.get(inventory).placed()
    ended = sum(placed.attempt.ended is not None for placed in placements)
    if ended:
        output.note(f"{format_job_count(ended)} shown as running ended already; gridtui job wait fetches the results")


async def collect_project(fleet: FleetCore, project: str) -> None:
    """Fetch the results of a project's finished jobs, so that its next job gets their files."""
    queues = fleet.job_system.queues
    for inventory in queues.whole.inventories.list_active():
        await _collect_from_inventory(fleet, queues.get(inventory), project)


async def _collect_from_inventory(fleet: FleetCore, queue: Queue, project: str) -> None:
    """Do the work of `collect_project` for the queue of one inventory. Warn of results that cannot be fetched."""
    attempts = [placed.attempt for placed in queue.placed()]
    placed_numbers = {attempt.key.id.number for attempt in attempts}
    numbers = {number for number in placed_numbers if _belongs_to(project, queue.spec(number))}
    if not numbers:
        return

    if not fleet.job_system.queues.can_dispatch(queue):
        # For example, our inventory lacks some of its nodes. If it has a dispatcher, that one fetches the results.
        if not queue.dispatcher_info():
            command = queue.inventories.get(queue.id).format_command(f"job wait {min(numbers)}")
            output.warning(f"this run lacks the results of a job of another inventory; they arrive with {command}")
        return

    async with open_visit(fleet, "collecting finished jobs", queue.id) as visit:
        all_silent = await visit.collect(numbers)
    project_nodes = {attempt.node for attempt in attempts if attempt.key.id.number in numbers}
    silent = all_silent & project_nodes
    if silent:
        problem = f"no answer from {fleet.fold(silent)} in time"
        output.warning(clean(f"{problem}: if jobs have ended there, this run lacks their results"))

    # An attempt that has ended stays placed until its results are fetched.
    ended = [placed.attempt for placed in queue.placed() if placed.attempt.ended and placed.attempt.node not in silent]
    unfetched = {attempt.key.id for attempt in ended if attempt.key.id.number in numbers}
    if unfetched:
        listed = format_ids(unfetched)
        output.warning(f"this run lacks the results of job {listed}; gridtui job wait {listed} fetches them")


def _belongs_to(project: str, spec: Spec) -> bool:
    return project in (spec.project, get_checkout(spec).root)


def report_unstarted(fleet: FleetCore, project: str) -> None:
    """Name a project's jobs that wait for a dispatcher, as after a terminal was closed during their transfer.

    The user may believe that they are gone. But the next dispatcher starts them, and their results may arrive first.
    """
    queue = fleet.job_system.queues.own
    if queue.dispatcher_info():
        return
    waiting = queue.jobs(states=(JobState.QUEUED, JobState.STARTING), limit=_MAX_UNATTENDED, newest=True)
    if not waiting:
        return
    in_backlogs = {placed.attempt.key.id.number for placed in queue.placed() if placed.is_in_backlog}
    ids = []
    for job in waiting:
        spec = queue.spec(job.id.number)
        has_earlier_files = bool(spec.snapshot) and _belongs_to(project, spec)
        if has_earlier_files and job.id.number not in in_backlogs:
            ids.append(job.id)
    if ids:
        listed = format_ids(ids)
        fix = f"if you no longer need that: gridtui job cancel {listed}"
        output.note(f"still waiting to run with this project's earlier files: job {listed}; {fix}")


def warn_of_ranks(fleet: FleetCore, numbers: Iterable[int]) -> None:
    """Warn once if any of these submissions runs on several nodes without a scheduler.

    A rank is the part of such a job on one node. Only a dispatcher stops the other ranks when one fails.
    """
    queue = fleet.job_system.queues.own
    for number in numbers:
        spec = queue.spec(number)
        if spec.nodes > 1 and not is_scheduler(fleet.jobs.engine_for(spec)):
            output.warning(
                "if one rank fails, the others keep their CPUs and GPUs until `gridtui job wait` or the dashboard runs;"
                " --wall limits that"
            )
            return


async def detach(
    fleet: FleetCore, numbers: Sequence[int], *, starts: bool = True, omitted: Collection[str] = ()
) -> None:
    """Hand submissions over, and say what runs without this machine, even after an error or Ctrl-C.

    All `numbers` belong to one inventory. With `starts`, also start the jobs that fit now. The `omitted` nodes are left
    out of the message, because the caller has already reported on them.
    """
    result = None
    obstacle = "the handover was interrupted"
    inventory = fleet.job_system.queues.own.inventories.find_owner(numbers[0])
    try:
        warn_of_ranks(fleet, numbers)
        async with open_visit(fleet, "handing the jobs over", inventory) as visit:
            result = await visit.hand_over(numbers, starts=starts)
        # `independent` counts, by node, the jobs that go on without this machine.
        for node in omitted:
            del result.independent[node]  # a Counter ignores a missing key
    except GridtuiError as error:
        obstacle = output.format_error(error)
    finally:
        if result is None:  # it has failed or was interrupted, so describe what the queue has recorded
            result = fleet.job_system.dispatching.prepare_visit(inventory).describe(numbers, obstacle)
        output.note(_describe_handover(fleet, numbers, result))


def _describe_handover(fleet: FleetCore, numbers: Sequence[int], result: Handover) -> str:
    """Say in one line which jobs will not run, which run without this machine, and which still need it."""
    inactive = _describe_inactive_jobs(fleet, numbers)
    independent = _describe_independent_jobs(fleet, result)

    command = f"gridtui job wait {numbers[0]}" if len(numbers) == 1 else "gridtui job wait"
    advice = ""
    if result.dependent:  # the number of jobs that still need this machine
        reasons_by_submission = result.remaining
        distinct_reasons = list(dict.fromkeys(reasons_by_submission.values()))
        reasons = ", ".join(distinct_reasons[:_MAX_REASONS])
        verb = "is" if result.dependent == 1 else "are"
        advice = (
            f"{format_job_count(result.dependent)} {verb} not handed over ({reasons}),"
            f" and can start only while `{command}` or the dashboard is open"
        )
    elif independent:
        advice = f"`{command}` fetches the results"

    text = join_nonempty(inactive, independent, advice) or "no job was handed over"
    return clean(text, _MAX_HANDOVER_TEXT)


def _describe_inactive_jobs(fleet: FleetCore, numbers: Sequence[int]) -> str:
    """Count the submissions' jobs that have ended or are held, or return "". If all are cancelled, add the reason."""
    from ...jobs.summaries import format_counts

    counts: Counter[JobState] = Counter()
    for submission in fleet.jobs.progress(numbers=numbers):
        for state, count in submission.counts.items():
            if state in ENDED or state is JobState.HELD:
                counts[state] += count
    text = format_counts(counts)

    cancelled = fleet.jobs.list(numbers=numbers, states=[JobState.CANCELLED], limit=1)
    if cancelled and set(counts) == {JobState.CANCELLED}:
        example = cancelled[0]
        if example.why != example.state:  # leave out a reason that only repeats the state
            text += f" ({example.why})"
    return text


def _describe_independent_jobs(fleet: FleetCore, result: Handover) -> str:
    """Say how many jobs run without this machine and where, and whether a reboot would stop them. "" if none does."""
    count = result.independent.total()
    if not count:
        return ""
    nodes = set(result.independent)
    text = f"{format_job_count(count)} will run on {fleet.fold(result.independent)} without this machine"

    volatile = nodes.intersection(result.volatile)  # they do not resume their jobs after a reboot
    if not volatile:
        return text
    if len(volatile) == 1:
        return f"{text}, unless {fleet.fold(volatile)} reboots"
    if volatile == nodes:
        return f"{text}, unless a node reboots"
    return f"{text}, unless one of {fleet.fold(volatile)} reboots"


def deliver_pending(context: CliContext, fleet: FleetCore) -> int:
    """After the dashboard has ended, tell the nodes of the changes that it left undelivered. Return the exit status.

    These are cancelled, held or released jobs, nodes that accept no more jobs, and handed-over jobs that may now start.
    """
    with open_queue(context) as queue:
        handovers = queue.handovers.read()
        if not handovers and not queue.engines.active():  # no job is handed over or placed
            return exits.OK
        placements = _list_placed_by_runner(queue)
        ready = {submission.number for submission in queue.dispatch.ready_jobs(time.time())}

    closed = _find_closed_with_backlog(fleet, placements)
    changed = [placed.attempt.key.id for placed in placements if _has_open_request(placed)]
    # These are handed over and could start, but nobody has tried yet to send them to the nodes.
    resumed = {number for number in ready if number in handovers and not handovers[number].unsent}
    if not (changed or closed or resumed):
        return exits.OK

    output.note("sending the last changes of jobs to the nodes")
    advice = "its jobs go on as before; fix: run gridtui job list"
    return deliver_change(context, changed=changed, closed=closed, resumed=resumed, advice=advice)


def _find_closed_with_backlog(fleet: FleetCore, placements: Sequence[PlacedAttempt]) -> set[str]:
    """Return the nodes that accept no more jobs, but still have some in their backlogs."""
    from ...jobs.dispatch.backlog import find_closed

    with contextlib.closing(fleet.jobs):  # closes the queue that the next line opens
        own_queue = fleet.job_system.queues.own
        names: set[str] = set()
        for placed in placements:
            if placed.is_in_backlog:
                # The attempt may belong to another inventory. Look up the names that its node has in ours.
                its_inventory = placed.attempt.key.queue
                names.update(own_queue.nodes.translate(its_inventory, placed.attempt.node))
        return find_closed(fleet.job_view, own_queue, names)


def _has_open_request(placed: PlacedAttempt) -> bool:
    """Whether the attempt's node has yet to cancel, freeze or resume it."""
    is_frozen = placed.state is JobState.FROZEN
    should_be_frozen = placed.held
    return placed.cancelled or should_be_frozen != is_frozen


@dataclass(frozen=True, slots=True)
class _QueueChange:
    """A change that the nodes must learn of. `deliver_change` explains the fields."""

    changed: set[JobId]
    closed: set[str]
    opened: set[str]
    resumed: Collection[int]
    advice: str
    overdue: Collection[JobId]


@dataclass(frozen=True, slots=True)
class _DeliveryPlan:
    """What a change requires of the nodes of one inventory."""

    changed_numbers: set[int]
    """The submissions of the changed jobs that this command must reach on their nodes."""
    has_requests: bool
    """Whether nodes must cancel, hold or release something."""
    displaced: set[int]
    """The handed-over submissions that have jobs on closed nodes."""
    to_hand_over: set[int]
    """The submissions that must be handed over again."""
    may_share: bool
    """Whether jobs may be taken back from other backlogs, for the opened nodes."""
    is_mixed: bool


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

    `changed` are jobs that were cancelled, held or released. `resumed` are submissions that may go on. `closed` nodes
    accept no more jobs, and `opened` ones do again. These are names in the current inventory, but the change also
    reaches the jobs that other inventories have on the same machines.

    Jobs that are not handed over are left to the dispatcher, if one is running. `overdue` are the jobs for which the
    caller has waited for the dispatcher in vain, so that they are delivered here nevertheless.

    `advice` is printed for an unreachable node; by default, it says to repeat the command.
    """
    current = None  # the current inventory, which is needed only for the names of nodes
    with open_queue(context) as queue:
        records = queue.inventories
        numbers = {id.number for id in changed}.union(resumed)
        affected = {records.find_owner(number) for number in numbers}
        if closed or opened:
            fleet = context.fleet(warn=False, explain=False)
            with contextlib.closing(fleet.job_system.queues) as queues:
                # The stored description of the loaded inventory, with the id that it has in the queue.
                current = replace(queues.loaded, id=queues.own.id)
            affected.update([current.id, *records.list_active()])
        # A change that names neither jobs nor nodes goes to all inventories that have active jobs.
        inventories = [records.get(id) for id in sorted(affected or records.list_active())]

    status = exits.OK
    for inventory in inventories:
        closed_there = _translate_names(closed, current, inventory)
        opened_there = _translate_names(opened, current, inventory)
        change = _QueueChange(set(changed), closed_there, opened_there, resumed, advice, overdue)
        status = max(status, _deliver_to_inventory(context, inventory, change))
    return status


def _translate_names(names: Collection[str], current: StoredInventory | None, other: StoredInventory) -> set[str]:
    """Return the names that nodes of the current inventory have in another one. `current` is None without `names`."""
    if current is None or other.id == current.id:
        return set(names)
    translated: set[str] = set()
    for name in names:
        translated.update(current.translate(name, other))
    return translated


def _deliver_to_inventory(context: CliContext, inventory: StoredInventory, change: _QueueChange) -> int:
    """Bring a change to the nodes and replicas of one inventory, if it concerns them. Return the exit status."""
    with open_queue(context, inventory=inventory.id) as queue:
        plan = _plan_delivery(queue, inventory, change)
    concerns_nodes = plan.has_requests or plan.to_hand_over or plan.may_share
    if not concerns_nodes and not context.settings().jobs.replicas:
        return exits.OK  # the fleet is not opened, so the inventory need not even be readable

    try:
        fleet = open_fleet(context, inventory)
        return run_and_close(fleet, _deliver(context, fleet, inventory.id, change, plan))
    except GridtuiError as error:
        output.warning(f"the change is stored, but has not reached the nodes: {output.format_error(error)}")
        return exits.UNREACHABLE


def _plan_delivery(queue: Queue, inventory: StoredInventory, change: _QueueChange) -> _DeliveryPlan:
    """Work out from the queue what the nodes of one inventory must be told."""
    handed_over = set(queue.handovers.read())
    is_mixed = _is_mixed(queue, inventory.id)
    # The dispatcher of a mixed inventory does not count, because it may serve other nodes than those of these jobs.
    has_dispatcher = queue.dispatcher_info() is not None and not is_mixed

    def is_left_to_dispatcher(attempt: Attempt) -> bool:
        if not has_dispatcher or attempt.key.id in change.overdue:
            return False
        # For the jobs of an earlier release, the inventory's nodes may be unknown (None).
        has_node_left_inventory = inventory.nodes is not None and attempt.node not in inventory.nodes
        return attempt.key.id.number not in handed_over and not has_node_left_inventory

    all_attempts = [placed.attempt for placed in _list_placed_by_runner(queue)]
    attempts = [attempt for attempt in all_attempts if not is_left_to_dispatcher(attempt)]
    changed_numbers = {attempt.key.id.number for attempt in attempts if is_among(attempt.key.id, change.changed)}

    # Handed-over jobs need a new handover if their node is closed, or if they still wait and may now find a node.
    on_closed_nodes = {attempt.key.id.number for attempt in attempts if attempt.node in change.closed}
    displaced = handed_over & on_closed_nodes
    may_go_on = handed_over if change.opened else handed_over.intersection(change.resumed)
    waiting = {number for number in may_go_on if queue.count_waiting(number)}

    # An abandoned attempt was given up because its node did not answer. That node may still start or run it.
    if change.changed:
        abandoned = queue.handovers.list_abandoned({id.number for id in change.changed})
        nodes_of_abandoned = set(abandoned.values())
    else:
        abandoned = queue.handovers.list_abandoned(handed_over)
        nodes_of_abandoned = set(abandoned.values()) & change.closed

    return _DeliveryPlan(
        changed_numbers=changed_numbers,
        has_requests=bool(changed_numbers or nodes_of_abandoned),
        displaced=displaced,
        to_hand_over=displaced | waiting,
        may_share=bool(change.opened and handed_over and not has_dispatcher),
        is_mixed=is_mixed,
    )


async def _deliver(
    context: CliContext, fleet: FleetCore, inventory: str, change: _QueueChange, plan: _DeliveryPlan
) -> int:
    """Visit the nodes to carry out a plan, say what has happened, and return the exit status."""
    if plan.is_mixed:
        # This raises UsageError unless the changed jobs belong to this fleet. Its hint suggests `gridtui job wait`.
        await fleet.job_system.ownership.require_claims(plan.changed_numbers, verb="wait")

    errors: dict[str, str] = {}  # by node
    to_hand_over = set(plan.to_hand_over)
    async with open_visit(fleet, "telling the nodes", inventory) as visit:
        await visit.copy_queue()  # to the replicas
        if plan.has_requests or plan.displaced:
            errors = await visit.deliver(change.changed, change.closed)
        if plan.may_share:  # take some jobs back from the backlogs, so that the opened nodes get their share
            to_hand_over |= await visit.recall_share(change.opened)

    if change.changed and plan.has_requests and not errors:
        output.note("the nodes have received it")
    else:
        _note_busy_nodes(fleet, inventory, change.closed - errors.keys())

    if to_hand_over:
        may_start_jobs = not change.closed  # after nodes were closed, the jobs only go into other backlogs
        await detach(fleet, sorted(to_hand_over), starts=may_start_jobs, omitted={*errors, *change.closed})

    advice = change.advice or _advise_repeating(context, change)
    for node, error in sorted(errors.items()):
        output.warning(clean(f"cannot reach {node}: {error}; {advice} when it is back", 1000))
    return exits.UNREACHABLE if errors else exits.OK


def _note_busy_nodes(fleet: FleetCore, inventory: str, closed: set[str]) -> None:
    """Name those of the closed nodes on which jobs are still running."""
    placements = fleet.job_system.queues.get(inventory).placed()
    busy = closed & {placed.attempt.node for placed in placements}
    if busy:
        output.note(clean(f"the jobs that already run on {fleet.fold(busy)} go on"))


def _advise_repeating(context: CliContext, change: _QueueChange) -> str:
    """Say what it means that a change has not reached a node, and how to repeat it."""
    effect = "frozen jobs there stay frozen" if change.resumed else "its jobs may still start and run"
    advice = f"{effect}; fix: repeat this command"
    if "--all" in context.arguments:  # the queue has the change already, so `--all` may no longer match these jobs
        advice += " with the job numbers"
    return advice
