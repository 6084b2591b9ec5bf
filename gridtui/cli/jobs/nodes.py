"""`gridtui job nodes|drain|undrain|usage`: resources and availability of nodes.

An engine runs jobs: `ssh` is gridtui's own, and the others are schedulers such as Slurm. An offer describes the free
resources of a node of the engine `ssh`. An `EngineNode` is a shorter description that exists for every engine.

A drained node gets no new jobs. Neither does one in quarantine, where a node is put after failures or wrong results.
The queue stores both as restrictions. A node is session-bound if its jobs end with the dispatcher's connection.

A node's `closed` is the reason why it accepts no jobs, or "" if it does. An offer's `reserved` lists what other queues
have reserved on that node. A row is the dictionary that `_describe_node` returns.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ...errors import InventoryError, SelectionError, UsageError
from ...jobs.model import Closure, EngineNode, JobState, Needs
from ...jobs.queue.model import MAX_WRONG_RESULTS
from ...jobs.summaries import describe_refusals, format_free, session_bound_warnings, summarise_offer
from ...model import MuteKind, Node, clean, duration, name_gpu, size
from ...model.engines import is_scheduler
from .. import exits, output
from ..base import CliContext, Duration, as_json, run, subcommand
from ..commands.alerts import report_ended
from . import formats, open_queue
from .visits import deliver_change

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.placement import NodeOffer
    from ...jobs.queue.lease import DispatcherInfo
    from ...jobs.queue.model import NodeRestriction, PlacedAttempt

_BAR_WIDTH = 40
_MAX_STEPS = 10_000
_DAY = 86400


class _DrainResult(NamedTuple):
    """What `job drain` or `job undrain` has achieved."""

    names: list[str]
    """The selected nodes."""
    nodes_by_engine: dict[str, list[str]]
    """For each scheduler, the selected nodes that it now shows in the wanted state."""
    refusals: Mapping[str, str]
    """For each node whose scheduler has refused the change, the reason."""


@subcommand("drain", changes=True)
@click.option("--why", default="", metavar="TEXT", help="Record a reason.")
@as_json
@click.argument("selection", nargs=-1, required=True, metavar="SEL")
def drain_command(context: CliContext, selection: Sequence[str], why: str, as_json: bool) -> int:
    """Stop placing jobs on nodes. Running jobs continue. SEL is a selection, as for -w: `web[01-04]`, `@render`.

    A node of Slurm, HTCondor or Kubernetes is also closed there, for all users, if you are permitted to. It need not be
    in the inventory.
    """
    return _set_drained(context, selection, as_json, drained=True, reason=why)


@subcommand("undrain", changes=True)
@as_json
@click.argument("selection", nargs=-1, required=True, metavar="SEL")
def undrain_command(context: CliContext, selection: Sequence[str], as_json: bool) -> int:
    """Resume placing jobs on the nodes in SEL. This also ends a quarantine."""
    return _set_drained(context, selection, as_json, drained=False, reason="")


def _set_drained(context: CliContext, selection: Sequence[str], as_json: bool, *, drained: bool, reason: str) -> int:
    """Drain or undrain the selected nodes, report it, tell the nodes, and return the exit status."""
    where = ",".join(selection)
    if not where.strip():
        raise UsageError("the selection is empty", hint="`@*` selects all nodes")
    fleet = context.prompting_fleet()
    names, nodes_by_engine, refusals = run(_apply_drain(fleet, where, drained, clean(reason, limit=200)))
    if not names:
        output.warning("no nodes selected")
        return exits.NOTHING

    watcher = fleet.live.watcher
    shared = watcher.list_confirmed(names, MuteKind.DRAINED) if watcher else []
    if as_json:
        body = {"schema": 1, "nodes": names, "drained": drained}
        if watcher:
            body["shared"] = shared
        if nodes_by_engine or refusals:
            body |= {"engines": nodes_by_engine, "refused": dict(refusals)}
        output.document(body)
    else:
        state = "drained" if drained else "undrained"
        output.note(clean(f"{state}: {fleet.fold(names)}", limit=100_000))
        if watcher:
            report_ended(fleet, fleet.job_view.team_drains.last_ended)
            if shared:
                output.note(watcher.describe_success(shared))
        state_in_engine = "closed" if drained else "open"
        for engine, nodes in nodes_by_engine.items():
            output.note(clean(f"{state_in_engine} in {engine} for all users: {fleet.fold(nodes)}"))
    if watcher and not drained:
        for name, restriction in fleet.job_view.team_drains.list_restrictions().items():
            if name in names:
                output.warning(clean(f"{name} stays closed to jobs until this has ended: {restriction.why}"))
    for line in describe_refusals(refusals, drained, fleet.fold):
        output.warning(clean(line))

    # Nodes may hold waiting jobs that they start by themselves, so they must learn of the change too.
    if drained:
        return deliver_change(context, closed=names)
    return deliver_change(context, opened=names)


async def _apply_drain(fleet: FleetCore, where: str, drained: bool, reason: str) -> _DrainResult:
    """Store the drain or its end in the queue, and ask the schedulers to close or open those nodes too."""
    with contextlib.closing(fleet.jobs) as jobs:
        names = await _select_nodes(fleet, where)
        for name in names:
            change = partial(jobs.drain, name, reason) if drained else partial(jobs.undrain, name)
            await jobs.when_unlocked(change)  # waits while another process has locked the queue
        if fleet.live.watcher:
            await fleet.live.watcher.finish()
        refusals = await jobs.forward_drain(names, drained, reason)

        # Read back which nodes the schedulers now show in the wanted state.
        accepted = set(names) - refusals.keys()
        scheduler_nodes = await _list_scheduler_nodes(fleet) if accepted else ()
        nodes_by_engine: dict[str, list[str]] = {}
        for node in scheduler_nodes:
            is_closed = bool(node.closed)
            if node.name in accepted and is_closed == drained:
                nodes_by_engine.setdefault(node.engine, []).append(node.name)
        return _DrainResult(names, nodes_by_engine, refusals)


async def _list_scheduler_nodes(fleet: FleetCore) -> Sequence[EngineNode]:
    """Ask the configured schedulers for their nodes. Their errors are printed as warnings."""
    fleet.jobs.on_warning = output.warning
    if not any(is_scheduler(engine) for engine in fleet.jobs.engine_names()):
        return ()
    return await fleet.jobs.engine_nodes()


async def _select_nodes(fleet: FleetCore, where: str) -> list[str]:
    """Select nodes from the inventory. If that fails or finds nothing, also consider the nodes outside it."""
    failure = None
    try:
        names = await fleet.selector.choose(where)
        if names:
            return names
    except SelectionError as error:
        failure = error

    wider_names = await _select_beyond_inventory(fleet, where)
    if wider_names is not None:
        return wider_names
    if failure:
        raise failure
    return []


async def _select_beyond_inventory(fleet: FleetCore, where: str) -> list[str] | None:
    """Select from the inventory together with the nodes that only a scheduler or the queue knows.

    Return None if there are no such nodes, or if the selection needs live data.
    """
    from ...inventory import select

    scheduler_names = [node.name for node in await _list_scheduler_nodes(fleet)]
    restricted_names = list(fleet.jobs.node_restrictions())
    known = scheduler_names + restricted_names
    outside = {name: Node(name, address=name) for name in known if name not in fleet.nodes}
    if not outside:
        return None

    wider = replace(fleet.inventory, nodes={**fleet.nodes, **outside})
    selection = select(where, wider)
    matcher = selection.bind(wider)  # looks up the selection's names, groups and labels
    selected = matcher.static  # the matching names, or None if the selection needs live data
    if selected is None:
        return None
    return [name for name in wider.nodes if name in selected]


@dataclass(frozen=True, slots=True)
class _NodeSurvey:
    """What the nodes and the schedulers have answered. It is empty if the inventory cannot be read."""

    offers: Mapping[str, NodeOffer] = field(default_factory=dict)
    scheduler_nodes: Sequence[EngineNode] = ()
    workspace_bytes: Mapping[str, int] = field(default_factory=dict)
    """The size of the projects' workspaces, by node."""
    inventory: str = ""
    """The inventory's id in the queue."""
    team_drains: Mapping[str, NodeRestriction] = field(default_factory=dict)


class _RunningJob(NamedTuple):
    """A job that holds resources on a node."""

    placed: PlacedAttempt
    needs: Needs


@dataclass(frozen=True, slots=True)
class _QueueState:
    """What the queue knows about the nodes. The mappings are by node."""

    restrictions: Mapping[str, NodeRestriction]
    jobs: Mapping[str, Sequence[_RunningJob]]
    session_bound: Mapping[str, str]
    """Why the node's jobs end with the dispatcher's connection."""
    dispatcher: DispatcherInfo | None


@subcommand("nodes")
@click.option("--engine", default="", metavar="NAME", help="List only this engine's nodes.")
@as_json
def nodes_command(context: CliContext, engine: str, as_json: bool) -> int:
    """List the free and total CPUs, memory and GPUs of each node, and the users who hold the rest.

    Also shows the limits that it enforces, and why it gets no jobs: down, drained, in quarantine or failing. Connects
    to the nodes.
    """
    survey = _survey_nodes(context, engine)
    now = time.time()
    state = _read_queue(context, survey)

    nodes = [summarise_offer(offer) for offer in survey.offers.values()]
    nodes += survey.scheduler_nodes
    if not engine:
        # Also list the nodes that no engine has named, but about which the queue has something to say.
        known_to_queue = {*state.restrictions, *state.jobs, *state.session_bound}
        unlisted = known_to_queue - {node.name for node in nodes}
        nodes += [EngineNode(engine="", name=name, state="") for name in unlisted]
    nodes.sort(key=lambda node: node.name)
    rows = [_describe_node(node, survey, state, now) for node in nodes]

    if as_json:
        dispatcher = None
        if state.dispatcher:
            dispatcher = {"pid": state.dispatcher.pid, "host": state.dispatcher.host, "since": state.dispatcher.since}
        output.document({"schema": 1, "time": now, "nodes": rows, "dispatcher": dispatcher}, ascii_only=True)
        return exits.OK

    if rows:
        _print_table(rows, survey, now)
        _print_cards(rows)
    else:
        output.note("no node has jobs, and none is drained or in quarantine")
    _print_remarks(survey, state, now)
    return exits.OK


def _survey_nodes(context: CliContext, engine: str) -> _NodeSurvey:
    """Open the fleet, and ask the nodes of one engine, or of all engines if `engine` is empty."""
    try:
        fleet = context.prompting_fleet()
    except InventoryError as problem:
        output.warning(output.format_error(problem))  # the queue's data is still shown
        return _NodeSurvey()

    with contextlib.closing(fleet.jobs) as jobs:
        jobs.on_warning = output.warning
        survey = run(_ask_nodes(fleet, engine))
        return replace(survey, inventory=jobs.queue_id, team_drains=fleet.job_view.team_drains.list_restrictions())


async def _ask_nodes(fleet: FleetCore, engine: str) -> _NodeSurvey:
    """Get the offers and the schedulers' nodes, and measure the workspaces on the nodes that can be reached."""
    from ...jobs.placement.explanations import UNSEEN_IF_READ_ONLY
    from ...jobs.workspaces.sender import measure_workspaces

    async with fleet.access.hold_connections() as pool:
        offers, scheduler_nodes = await _ask_engines(fleet, engine)
        offers_by_node = {offer.node: offer for offer in offers}

        if offers and fleet.settings.guard.read_only:
            # In read-only mode, the engine contacts no node, and marks each as closed for that reason.
            # Remove that mark, and assume that these nodes can be reached.
            output.note(UNSEEN_IF_READ_ONLY)
            reachable = [offer.node for offer in offers if offer.closure is Closure.NOT_CONTACTED]
            for name in reachable:
                offers_by_node[name] = replace(offers_by_node[name], closed="", closure=None)
        else:
            # `levels` are the sandboxes that a node supports. They are known only if the node has answered.
            reachable = [offer.node for offer in offers if offer.levels]

        logins = [fleet.nodes[name].for_jobs() for name in reachable]  # each with the login that runs its jobs
        workspace_bytes = await measure_workspaces(pool, logins)
        return _NodeSurvey(offers_by_node, scheduler_nodes, workspace_bytes)


async def _ask_engines(fleet: FleetCore, engine: str) -> tuple[Sequence[NodeOffer], Sequence[EngineNode]]:
    """Return the offers of the engine `ssh` and the nodes of the schedulers. If `engine` is given, ask only that."""
    import asyncio

    if not engine:
        return await asyncio.gather(fleet.jobs.offers(), _list_scheduler_nodes(fleet))
    if is_scheduler(engine):
        return (), await fleet.jobs.engine_nodes(engine)
    return await fleet.jobs.offers(), ()


def _read_queue(context: CliContext, survey: _NodeSurvey) -> _QueueState:
    """Read the restrictions, the running jobs and the dispatcher of the surveyed inventory."""
    with open_queue(context, inventory=survey.inventory) as queue:
        queue.nodes.list_team_drains = lambda: survey.team_drains
        restrictions = queue.node_restrictions()
        running = [placed for placed in queue.placed() if _holds_resources(placed)]
        # The jobs of one submission share a number, and have the same needs.
        numbers = {placed.attempt.key.id.number for placed in running}
        needs_by_number = {number: queue.spec(number).needs for number in numbers}
        dispatcher = queue.dispatcher_info()

    jobs_by_node: dict[str, list[_RunningJob]] = {}
    for placed in running:
        needs = needs_by_number[placed.attempt.key.id.number]
        jobs_by_node.setdefault(placed.attempt.node, []).append(_RunningJob(placed, needs))
    session_bound = dispatcher.fleeting if dispatcher else {}  # `fleeting` is another name for session-bound
    return _QueueState(restrictions, jobs_by_node, session_bound, dispatcher)


def _holds_resources(placed: PlacedAttempt) -> bool:
    """Whether an attempt is on a node, has not ended, and is not merely waiting there for its turn."""
    return placed.attempt.ended is None and bool(placed.attempt.node) and not placed.is_in_backlog


def _describe_node(node: EngineNode, survey: _NodeSurvey, state: _QueueState, now: float) -> dict[str, Any]:
    """Return a node's row: its JSON, from which the table is also made. A node of two engines has two rows."""
    name = node.name
    # Count only the offer and the jobs of this row's engine. An engine is "" where it is not known.
    offer = survey.offers.get(name)
    if offer and offer.engine != node.engine:
        offer = None
    jobs = state.jobs.get(name, ())
    if node.engine:
        jobs = [job for job in jobs if job.placed.attempt.engine in ("", node.engine)]
    degraded = offer.degraded if offer else ""  # why jobs get a weaker sandbox than the node has installed

    return {
        "node": name,
        "jobs": len(jobs),
        "frozen": sum(job.placed.state is JobState.FROZEN for job in jobs),
        "cpus": sum((job.needs.cpus for job in jobs), 0.0),
        **_restriction_fields(state.restrictions.get(name), now),
        "fleeting": state.session_bound.get(name),  # the released name of `session_bound`
        "session_bound": state.session_bound.get(name),
        "degraded": degraded or None,
        **formats.limit_fields(offer.limits if offer else None),
        **_node_fields(node),
        "workspace_bytes": survey.workspace_bytes.get(name),
        "cards": _list_cards(jobs, offer) if offer else {},
        "held": _usage_by_user(jobs, offer),
    }


def _restriction_fields(restriction: NodeRestriction | None, now: float) -> dict[str, Any]:
    """Return the JSON fields that say whether a node is drained, in quarantine or failing."""
    if restriction is None:
        return {"drained": False, "quarantined_until": None, "failures": 0, "wrong_results": 0, "why": None}
    quarantine_end = restriction.quarantined
    return {
        "drained": restriction.drained,
        "quarantined_until": quarantine_end if quarantine_end > now else None,
        "failures": restriction.failures,
        "wrong_results": restriction.wrong_results,
        "why": restriction.why or None,
    }


def _node_fields(node: EngineNode) -> dict[str, Any]:
    """Return what the node's engine reports, with None for unknown values."""
    return {
        "engine": node.engine or None,
        "engine_state": node.state or None,
        "labels": dict(node.labels),
        "closed": node.closed or None,
        "cpus_total": node.cpus,
        "cpus_free": node.free_cpus,
        "memory_total": node.memory,
        "memory_free": node.free_memory,
        "gpus_total": node.gpus,
        "gpus_free": node.free_gpus,
    }


def _list_cards(jobs: Sequence[_RunningJob], offer: NodeOffer) -> dict[str, str]:
    """Return for each GPU of a node, by name, what holds it, such as `job 12+ann`.

    A GPU with a problem is `broken`. One without a known holder is `integrated`, `free`, or `busy` if no job could use
    it now.
    """
    from ...jobs.placement.rules import gpu_fits

    cards = {}
    for gpu in offer.gpus:
        name = name_gpu(gpu.index) if gpu.index >= 0 else "?"  # a card that its driver does not list has the index -1
        # The jobs of this queue, the users of other queues, and the users of any process on it.
        holders = [f"job {job.placed.attempt.key.id}" for job in jobs if name in job.placed.attempt.gpus]
        holders += [reservation.user for reservation in offer.reserved if gpu.index in reservation.gpus]
        holders += gpu.users
        distinct_holders = "+".join(dict.fromkeys(holders))

        if gpu.problem:
            cards[name] = "broken"
        elif distinct_holders:
            cards[name] = distinct_holders
        elif gpu.integrated:
            cards[name] = "integrated"
        else:
            cards[name] = "free" if gpu_fits(Needs(), gpu) else "busy"
    return cards


def _usage_by_user(jobs: Sequence[_RunningJob], offer: NodeOffer | None) -> list[dict[str, Any]]:
    """Sum the resources that each user has reserved on a node, in this queue and in others."""
    totals: dict[str, dict[str, Any]] = {}

    def add(user: str, cpus: float, memory: int, gpus: float) -> None:
        total = totals.setdefault(user, {"user": user, "cpus": 0, "memory": 0, "gpus": 0})
        total["cpus"] += cpus
        total["memory"] += memory
        total["gpus"] += gpus

    for job in jobs:
        add(job.placed.user, job.needs.cpus, job.needs.memory, job.needs.gpus)
    if offer:
        for reservation in offer.reserved:
            add(reservation.user, reservation.cpus, reservation.memory, len(reservation.gpus))
    return list(totals.values())


def _print_table(rows: Sequence[dict[str, Any]], survey: _NodeSurvey, now: float) -> None:
    """Print the rows of `_describe_node`. The free resources are left out if no node could be asked for them."""
    has_resources = bool(survey.offers or survey.scheduler_nodes)
    down = {name for name, offer in survey.offers.items() if offer.closure is Closure.DOWN}

    head = ["NODE", "JOBS", "CPUS"]
    if has_resources:
        head += ["FREE CPUS", "FREE MEMORY", "FREE GPUS", "HELD BY"]
    head += ["WORKSPACES", "LIMITS", "ENGINE", "STATE", "WHY"]

    lines = []
    for row in rows:
        cells = [row["node"], str(row["jobs"]), f"{row['cpus']:g}"]
        if has_resources:
            cells += _format_resources(row)
        cells += [
            size(row["workspace_bytes"]) if row["workspace_bytes"] else "",
            _format_limits(row["limits"]),
            row["engine"] or "",
            _format_state(row, is_down=row["node"] in down, now=now),
            clean(_format_reason(row)),
        ]
        lines.append(cells)
    number_columns = range(1, 6) if has_resources else (1, 2)  # from JOBS to FREE GPUS, or to CPUS
    formats.print_table(head, lines, right=number_columns)


def _format_resources(row: dict[str, Any]) -> list[str]:
    """Return the cells for the free CPUs, memory and GPUs, and for the users who hold the other CPUs."""

    def format_cpus(cpus: float) -> str:
        return f"{cpus:.3g}" if cpus < 999 else f"{cpus:.6g}"  # three digits would give `1e+03`

    holders = [f"{holder['user']} {holder['cpus']:g}" for holder in row["held"]]
    return [
        format_free(row["cpus_free"], row["cpus_total"], format_cpus),
        format_free(row["memory_free"], row["memory_total"], size),
        format_free(row["gpus_free"], row["gpus_total"], str),
        clean(", ".join(holders)),
    ]


def _format_limits(enforced: Sequence[str] | None) -> str:
    """List the limits that a node enforces on jobs. `enforced` is None if they are unknown."""
    if enforced is None:
        return ""
    return ",".join(enforced) or "none"


def _format_state(row: dict[str, Any], is_down: bool, now: float) -> str:
    """Return the most important thing to know about a node's availability, or "" if there is nothing special."""
    if row["drained"]:
        return "drained"
    if row["wrong_results"]:  # results that other nodes have refuted; this kind of quarantine has no end time
        return "quarantine" if row["wrong_results"] >= MAX_WRONG_RESULTS else "suspect"
    until = row["quarantined_until"]
    if isinstance(until, float):
        return f"quarantine, {duration(until - now)} left"
    if row["frozen"]:  # the number of its jobs that are suspended
        return f"{row['frozen']} frozen"
    if row["engine_state"]:  # in a scheduler's own words, such as `idle`
        return str(row["engine_state"])
    if row["closed"]:
        return "down" if is_down else "closed"
    if row["failures"]:
        return "failing"
    return "session-bound" if row["session_bound"] else ""


def _format_reason(row: dict[str, Any]) -> str:
    """Return the reason for a node's state: that of its restriction, or else that of its engine."""
    if row["why"]:
        return str(row["why"])
    reason: str = row["closed"] or row["degraded"] or ""
    return reason.removeprefix("down: ")  # the state already says so


def _print_cards(rows: Sequence[dict[str, Any]]) -> None:
    """Print a line for each node with GPUs, which says what holds each of them."""
    for row in rows:
        if row["cards"]:
            cards = ", ".join(f"{name} {holder}" for name, holder in row["cards"].items())
            output.data(clean(f"GPUs of {row['node']}: {cards}", limit=2000))


def _print_remarks(survey: _NodeSurvey, state: _QueueState, now: float) -> None:
    """Name the nodes that cannot enforce all limits, the session-bound nodes, and the dispatcher."""
    from ...inventory.names import fold

    nodes_by_limits: dict[str, list[str]] = {}
    for offer in survey.offers.values():
        if offer.limits and not offer.limits.is_complete:
            nodes_by_limits.setdefault(str(offer.limits), []).append(offer.node)
    for text, names in nodes_by_limits.items():
        output.note(clean(f"{fold(names)}: {text}", limit=1000))

    for line in session_bound_warnings(state.session_bound, fold):
        output.warning(line)

    dispatcher = state.dispatcher
    if dispatcher is None:
        output.note("no dispatcher is running")
    else:
        age = duration(now - dispatcher.since)
        output.note(clean(f"process {dispatcher.pid} on {dispatcher.host} has been dispatching for {age}"))


@subcommand("usage")
@click.option("--since", type=Duration(), default="24h", metavar="TIME", help="Start this long ago.  [default: 24h]")
@click.option("--step", type=Duration(), metavar="TIME", help="Set the time per row.  [default: 24 rows]")
@as_json
def usage_command(context: CliContext, since: float, step: float | None, as_json: bool) -> int:
    """Show the average number of CPUs reserved by jobs over time, and the GPU hours of each user and owner of nodes."""
    period = since  # seconds
    step = step or period / 24
    if period / step > _MAX_STEPS:
        raise UsageError(f"cannot show {duration(period)} in steps of {step:g} s: more than {_MAX_STEPS:,} steps")

    end = time.time()
    start = end - period
    with open_queue(context) as queue:
        averages = queue.usage.reserved_cpus(start, end, step)
        gpu_hours = queue.usage.gpu_hours(start, end)
    by_user, by_owner = _sum_gpu_hours(context, gpu_hours)

    if as_json:
        body = {
            "schema": 1,
            "since": start,
            "until": end,
            "step": step,
            "cpus": averages,
            "gpu_hours_by_user": by_user,
            "gpu_hours_by_owner": by_owner,
        }
        output.document(body)
    else:
        _print_cpu_chart(averages, start, step, period)
        _print_gpu_hours("USER", by_user)
        _print_gpu_hours("OWNER", by_owner)
    return exits.OK


def _print_cpu_chart(averages: Sequence[float], start: float, step: float, period: float) -> None:
    """Print a row with a bar for each step's average of reserved CPUs. `step` and `period` are in seconds."""
    if step < 60:
        time_format = "%H:%M:%S"
    elif period <= _DAY:
        time_format = "%H:%M"
    else:
        time_format = "%m-%d %H:%M"

    peak = max(averages, default=0.0)
    rows = []
    for index, cpus in enumerate(averages):
        when = time.strftime(time_format, time.localtime(start + index * step))
        bar_length = round(_BAR_WIDTH * cpus / peak) if peak else 0
        rows.append((when, f"{cpus:.2f}", "█" * bar_length))
    output.table(("FROM", "CPUS", ""), rows, right=(1,))


def _print_gpu_hours(title: str, hours_by_name: Mapping[str, float]) -> None:
    """Print a table of GPU hours, unless there is no name to show. The name "" stands for nodes without an owner."""
    has_names = any(name != "" for name in hours_by_name)
    if not has_names:
        return
    rows = [(name or "(none)", f"{hours:.2f}") for name, hours in hours_by_name.items()]
    output.data("")
    output.table((title, "GPU HOURS"), rows, right=(1,))


def _sum_gpu_hours(
    context: CliContext, gpu_hours: Sequence[tuple[str, str, float]]
) -> tuple[dict[str, float], dict[str, float]]:
    """Sum triples of user, node and hours: by user, and by the owner of the node. The largest sums come first."""
    nodes: Mapping[str, Node] = {}
    if gpu_hours:  # the inventory names the owners; if it cannot be read, all nodes count as having none
        try:
            nodes = context.fleet().nodes
        except InventoryError as problem:
            output.warning(output.format_error(problem))

    by_user: dict[str, float] = defaultdict(float)
    by_owner: dict[str, float] = defaultdict(float)
    for user, node, hours in gpu_hours:
        owner = nodes[node].owner if node in nodes else ""
        by_user[user] += hours
        by_owner[owner] += hours
    return _sort_largest_first(by_user), _sort_largest_first(by_owner)


def _sort_largest_first(totals: Mapping[str, float]) -> dict[str, float]:
    names = sorted(totals, key=lambda name: totals[name], reverse=True)
    return {name: totals[name] for name in names}
