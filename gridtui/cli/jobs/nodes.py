"""`gridtui job nodes|drain|undrain|usage`: resources and availability of nodes."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from ...errors import InventoryError, SelectionError, UsageError
from ...jobs.model import Closure, EngineNode, JobState, Needs
from ...jobs.queue.model import MAX_WRONG_RESULTS
from ...jobs.summaries import describe_refusals, format_free, session_bound_warnings, summarise_offer
from ...model import Node, clean, duration, name_gpu, size
from ...model.engines import is_scheduler
from .. import exits, output
from ..base import CliContext, Duration, as_json, run, subcommand
from . import formats, open_queue
from .visits import deliver_change

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.placement import NodeOffer
    from ...jobs.queue.model import PlacedAttempt

_BAR_WIDTH = 40
_MAX_STEPS = 10_000


@subcommand("drain", changes=True)
@click.option("--why", default="", metavar="TEXT", help="Record a reason.")
@as_json
@click.argument("selection", nargs=-1, required=True, metavar="SEL")
def drain_command(context: CliContext, selection: Sequence[str], why: str, as_json: bool) -> int:
    """Stop placing jobs on nodes. Running jobs continue. SEL is a selection, as for -w: `web[01-04]`, `@render`.

    A node of Slurm, HTCondor or Kubernetes is also closed there, for all users, if you are permitted to. It need not be in the inventory.
    """
    return _set_drained(context, selection, as_json, drained=True, reason=why)


@subcommand("undrain", changes=True)
@as_json
@click.argument("selection", nargs=-1, required=True, metavar="SEL")
def undrain_command(context: CliContext, selection: Sequence[str], as_json: bool) -> int:
    """Resume placing jobs on the nodes in SEL. This also ends a quarantine."""
    return _set_drained(context, selection, as_json, drained=False, reason="")


def _set_drained(context: CliContext, selection: Sequence[str], as_json: bool, *, drained: bool, reason: str) -> int:
    where = ",".join(selection)
    if not where.strip():
        raise UsageError("the selection is empty", hint="`@*` selects all nodes")
    fleet = context.prompting_fleet()
    names, engines, refusals = run(_apply_drain(fleet, where, drained, clean(reason, 200)))
    if not names:
        output.warning("no nodes selected")
        return exits.NOTHING
    if as_json:
        answers = {"engines": engines, "refused": dict(refusals)} if engines or refusals else {}
        output.document({"schema": 1, "nodes": names, "drained": drained, **answers})
    else:
        output.note(clean(f"{'drained' if drained else 'undrained'}: {fleet.fold(names)}", 100_000))
        for engine, nodes in engines.items():
            output.note(clean(f"{'closed' if drained else 'open'} in {engine} for all users: {fleet.fold(nodes)}"))
    for line in describe_refusals(refusals, drained, fleet.fold):
        output.warning(clean(line))
    return deliver_change(context, closed=names) if drained else deliver_change(context, opened=names)


async def _apply_drain(
    fleet: FleetCore, where: str, drained: bool, reason: str
) -> tuple[list[str], dict[str, list[str]], Mapping[str, str]]:
    """Return the selected nodes, those that each engine now shows in the wanted state, and the refusals by node."""
    with contextlib.closing(fleet.jobs) as jobs:
        names = await _select_nodes(fleet, where)
        for name in names:
            await jobs.when_unlocked(partial(jobs.drain, name, reason) if drained else partial(jobs.undrain, name))
        refusals = await jobs.forward_drain(names, drained, reason)
        accepted = set(names) - refusals.keys()
        engines = dict[str, list[str]]()
        for node in await _list_engine_nodes(fleet) if accepted else ():
            if node.name in accepted and bool(node.closed) == drained:
                engines.setdefault(node.engine, []).append(node.name)
        return names, engines, refusals


async def _list_engine_nodes(fleet: FleetCore) -> Sequence[EngineNode]:
    fleet.jobs.on_warning = output.warning
    return await fleet.jobs.engine_nodes() if any(map(is_scheduler, fleet.jobs.engine_names())) else ()


async def _select_nodes(fleet: FleetCore, where: str) -> list[str]:
    """Select from the inventory. If that fails or finds nothing, add the nodes that only an engine or the queue knows."""
    from ...inventory import select

    failure = None
    try:
        names = await fleet.selector.choose(where)
        if names:
            return names
    except SelectionError as error:
        failure = error
    known = [*(node.name for node in await _list_engine_nodes(fleet)), *fleet.jobs.node_restrictions()]
    outside = {name: Node(name, name) for name in known if name not in fleet.nodes}
    wider = replace(fleet.inventory, nodes={**fleet.nodes, **outside})
    if outside and (static := select(where, wider).bind(wider).static) is not None:
        return [name for name in wider.nodes if name in static]
    if failure:
        raise failure
    return []


@subcommand("nodes")
@click.option("--engine", default="", metavar="NAME", help="List only this engine's nodes.")
@as_json
def nodes_command(context: CliContext, engine: str, as_json: bool) -> int:
    """List the free and total CPUs, memory and GPUs of each node, and the users who hold the rest.

    Also shows the limits that it enforces, and why it gets no jobs: down, drained, in quarantine or failing. Connects to the nodes.
    """
    from ...inventory.names import fold

    offers, listed, workspaces, inventory = _fetch_nodes(context, engine)
    down = {name for name, offer in offers.items() if offer.closure is Closure.DOWN}
    now = time.time()
    with open_queue(context, inventory=inventory) as queue:
        restrictions = queue.node_restrictions()
        running = [
            placed
            for placed in queue.placed()
            if placed.attempt.ended is None and placed.attempt.node and not placed.is_in_backlog
        ]
        specs = {number: queue.spec(number) for number in {placed.attempt.key.id.number for placed in running}}
        holder = queue.dispatcher_info()
    ours: dict[str, list[tuple[PlacedAttempt, Needs]]] = {}
    for placed in running:
        ours.setdefault(placed.attempt.node, []).append((placed, specs[placed.attempt.key.id.number].needs))
    session_bound = holder.fleeting if holder is not None else {}
    rows = []
    nodes = [*map(summarise_offer, offers.values()), *listed]
    if not engine:
        unlisted = {*restrictions, *ours, *session_bound} - {node.name for node in nodes}
        nodes += [EngineNode("", name, "") for name in unlisted]
    for node in sorted(nodes, key=lambda node: node.name):
        name = node.name
        restriction = restrictions.get(node.name)
        offer = offers[name] if name in offers and offers[name].engine == node.engine else None
        jobs = [job for job in ours.get(name, ()) if not node.engine or job[0].attempt.engine in ("", node.engine)]
        rows.append(
            {
                "node": name,
                "jobs": len(jobs),
                "frozen": sum(placed.state is JobState.FROZEN for placed, _ in jobs),
                "cpus": sum((needs.cpus for _, needs in jobs), 0.0),
                "drained": restriction.drained if restriction else False,
                "quarantined_until": restriction.quarantined if restriction and restriction.quarantined > now else None,
                "failures": restriction.failures if restriction else 0,
                "wrong_results": restriction.wrong_results if restriction else 0,
                "why": (restriction.why if restriction else "") or None,
                "fleeting": session_bound.get(name),
                "session_bound": session_bound.get(name),
                "degraded": (offer.degraded if offer else "") or None,
                **formats.limit_fields(offer.limits if offer else None),
                **_node_fields(node),
                "workspace_bytes": workspaces.get(name),
                "cards": _list_cards(jobs, offer),
                "held": _usage_by_user(jobs, offer),
            }
        )
    dispatcher = None if holder is None else {"pid": holder.pid, "host": holder.host, "since": holder.since}
    if as_json:
        output.document({"schema": 1, "time": now, "nodes": rows, "dispatcher": dispatcher}, ascii_only=True)
        return exits.OK
    if rows:
        _print_table(rows, down, now, with_resources=bool(offers or listed))
    else:
        output.note("no node has jobs, and none is drained or in quarantine")
    for row in rows:
        if row["cards"]:
            output.data(clean(f"GPUs of {row['node']}: " + ", ".join(map(" ".join, row["cards"].items())), 2000))
    unlimited: dict[str, list[str]] = {}
    for offer in offers.values():
        if offer.limits and not offer.limits.is_complete:
            unlimited.setdefault(str(offer.limits), []).append(offer.node)
    for text, names in unlimited.items():
        output.note(clean(f"{fold(names)}: {text}", 1000))
    for line in session_bound_warnings(session_bound, fold):
        output.warning(line)
    output.note(
        "no dispatcher is running"
        if holder is None
        else clean(f"process {holder.pid} on {holder.host} has been dispatching for {duration(now - holder.since)}")
    )
    return exits.OK


def _fetch_nodes(
    context: CliContext, engine: str
) -> tuple[dict[str, NodeOffer], Sequence[EngineNode], dict[str, int], str]:
    """Return the current offers, the nodes of schedulers, the bytes of workspaces and the inventory's id; none if it is unreadable."""
    import asyncio

    from ...jobs.placement.explanations import UNSEEN_IF_READ_ONLY
    from ...jobs.workspaces.sender import measure_workspaces

    try:
        fleet = context.prompting_fleet()
    except InventoryError as problem:
        output.warning(output.format_error(problem))  # the queue's data is still shown
        return {}, (), {}, ""

    async def ask() -> tuple[Sequence[NodeOffer], Sequence[EngineNode]]:
        if not engine:
            return await asyncio.gather(jobs.offers(), _list_engine_nodes(fleet))
        if is_scheduler(engine):
            return (), await jobs.engine_nodes(engine)
        return await jobs.offers(), ()

    async def ask_and_measure() -> tuple[dict[str, NodeOffer], Sequence[EngineNode], dict[str, int]]:
        async with fleet.access.hold_connections() as pool:
            offers, listed = await ask()
            by_node = {offer.node: offer for offer in offers}
            reachable = [offer.node for offer in offers if offer.levels]
            if offers and fleet.settings.guard.read_only:
                output.note(UNSEEN_IF_READ_ONLY)
                reachable = [offer.node for offer in offers if offer.closure is Closure.NOT_CONTACTED]
                by_node |= {name: replace(by_node[name], closed="", closure=None) for name in reachable}
            logins = [fleet.nodes[name].for_jobs() for name in reachable]
            return by_node, listed, await measure_workspaces(pool, logins)

    with contextlib.closing(fleet.jobs) as jobs:
        return *run(ask_and_measure()), jobs.queue_id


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


def _list_cards(jobs: Sequence[tuple[PlacedAttempt, Needs]], offer: NodeOffer | None) -> dict[str, str]:
    """Return what holds each GPU: jobs of this queue, or users."""
    from ...jobs.placement.rules import gpu_fits

    cards = {}
    for gpu in offer.gpus if offer else ():
        name = name_gpu(gpu.index) if gpu.index >= 0 else "?"
        holders = [f"job {placed.attempt.key.id}" for placed, _ in jobs if name in placed.attempt.gpus]
        holders += (
            [reservation.user for reservation in offer.reserved if gpu.index in reservation.gpus] if offer else ()
        )
        state = "integrated" if gpu.integrated else "free" if gpu_fits(Needs(), gpu) else "busy"
        cards[name] = "broken" if gpu.problem else "+".join(dict.fromkeys([*holders, *gpu.users])) or state
    return cards


def _usage_by_user(jobs: Sequence[tuple[PlacedAttempt, Needs]], offer: NodeOffer | None) -> list[dict[str, Any]]:
    """Sum the reserved resources per user, over all queues."""
    held: dict[str, list[float]] = {}
    parts = [(placed.user, needs.cpus, needs.memory, needs.gpus) for placed, needs in jobs]
    parts += [
        (reservation.user, reservation.cpus, reservation.memory, len(reservation.gpus))
        for reservation in (offer.reserved if offer else ())
    ]
    for user, *amounts in parts:
        held[user] = [sum(pair) for pair in zip(held.get(user, (0, 0, 0)), amounts, strict=True)]
    return [{"user": user, "cpus": cpus, "memory": memory, "gpus": gpus} for user, (cpus, memory, gpus) in held.items()]


def _print_table(rows: Sequence[dict[str, Any]], down: Container[str], now: float, *, with_resources: bool) -> None:
    head = ["NODE", "JOBS", "CPUS"]
    lines = [[row["node"], str(row["jobs"]), f"{row['cpus']:g}"] for row in rows]
    if with_resources:
        head += ["FREE CPUS", "FREE MEMORY", "FREE GPUS", "HELD BY"]
        for row, line in zip(rows, lines, strict=True):
            line += [
                format_free(row["cpus_free"], row["cpus_total"], lambda cpus: f"{cpus:.{3 if cpus < 999 else 6}g}"),
                format_free(row["memory_free"], row["memory_total"], size),
                format_free(row["gpus_free"], row["gpus_total"], str),
                clean(", ".join(f"{holder['user']} {holder['cpus']:g}" for holder in row["held"])),
            ]
    for row, line in zip(rows, lines, strict=True):
        line += [
            size(row["workspace_bytes"]) if row["workspace_bytes"] else "",
            "" if row["limits"] is None else ",".join(row["limits"]) or "none",
            row["engine"] or "",
            _format_state(row, row["node"] in down, now),
            clean(row["why"] or (row["closed"] or row["degraded"] or "").removeprefix("down: ")),
        ]
    formats.print_table(
        [*head, "WORKSPACES", "LIMITS", "ENGINE", "STATE", "WHY"], lines, range(1, 6) if with_resources else (1, 2)
    )


def _format_state(row: dict[str, Any], is_down: bool, now: float) -> str:
    if row["drained"]:
        return "drained"
    if row["wrong_results"]:
        return "quarantine" if row["wrong_results"] >= MAX_WRONG_RESULTS else "suspect"
    until = row["quarantined_until"]
    if isinstance(until, float):
        return f"quarantine, {duration(until - now)} left"
    if row["frozen"]:
        return f"{row['frozen']} frozen"
    if row["engine_state"]:
        return str(row["engine_state"])
    if row["closed"]:
        return "down" if is_down else "closed"
    return "failing" if row["failures"] else "session-bound" if row["session_bound"] else ""


@subcommand("usage")
@click.option("--since", type=Duration(), default="24h", metavar="TIME", help="Start this long ago.  [default: 24h]")
@click.option("--step", type=Duration(), metavar="TIME", help="Set the time per row.  [default: 24 rows]")
@as_json
def usage_command(context: CliContext, since: float, step: float | None, as_json: bool) -> int:
    """Show the average number of CPUs reserved by jobs over time, and the GPU hours of each user and owner of nodes."""
    back = since
    width = step or since / 24
    if back / width > _MAX_STEPS:
        raise UsageError(f"cannot show {duration(back)} in steps of {width:g} s: more than {_MAX_STEPS:,} steps")
    until = time.time()
    with open_queue(context) as queue:
        averages = queue.usage.reserved_cpus(until - back, until, width)
        hours = queue.usage.gpu_hours(until - back, until)
    by_user, by_owner = _sum_gpu_hours(context, hours)
    if as_json:
        output.document(
            {
                "schema": 1,
                "since": until - back,
                "until": until,
                "step": width,
                "cpus": averages,
                "gpu_hours_by_user": by_user,
                "gpu_hours_by_owner": by_owner,
            }
        )
        return exits.OK
    peak = max(averages, default=0.0)
    clock = "%H:%M:%S" if width < 60 else "%H:%M" if back <= 86400 else "%m-%d %H:%M"
    rows = []
    for at, cpus in enumerate(averages):
        begin = time.strftime(clock, time.localtime(until - back + at * width))
        rows.append((begin, f"{cpus:.2f}", "█" * round(_BAR_WIDTH * cpus / peak) if peak else ""))
    output.table(("FROM", "CPUS", ""), rows, (1,))
    for title, totals in (("USER", by_user), ("OWNER", by_owner)):
        if any(totals):
            output.data("")
            output.table(
                (title, "GPU HOURS"), [(name or "(none)", f"{total:.2f}") for name, total in totals.items()], (1,)
            )
    return exits.OK


def _sum_gpu_hours(
    context: CliContext, hours: Sequence[tuple[str, str, float]]
) -> tuple[dict[str, float], dict[str, float]]:
    """Sum by user and by the owner of the node, the largest first."""
    users = defaultdict[str, float](float)
    owners = defaultdict[str, float](float)
    nodes: Mapping[str, Node] = {}
    try:
        nodes = context.fleet().nodes if hours else {}
    except InventoryError as problem:
        output.warning(output.format_error(problem))
    for user, node, amount in hours:
        users[user] += amount
        owners[nodes[node].owner if node in nodes else ""] += amount
    by_user, by_owner = (dict(sorted(totals.items(), key=lambda item: -item[1])) for totals in (users, owners))
    return by_user, by_owner
