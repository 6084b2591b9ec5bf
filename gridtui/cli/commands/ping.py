"""`gridtui ping`: measure packet loss and round-trip times."""

from __future__ import annotations

import time
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from .. import exits, output
from ..base import CliContext, Duration, as_json, run, selection_options, subcommand
from ..targets import choose_nodes, require_selected

if TYPE_CHECKING:
    from ...fleet import NodePing
    from ...fleet.core import FleetCore


@subcommand("ping", short_help="Measure packet loss and round-trip times.")
@selection_options
@click.option(
    "-c",
    "--count",
    type=click.IntRange(1, 100_000),
    default=3,
    show_default=True,
    help="Send this many pings to each node.",
)
@click.option(
    "--interval",
    type=Duration(0.01, 3600),
    default="1s",
    show_default=True,
    metavar="TIME",
    help="Wait this long between pings.",
)
@click.option(
    "--timeout",
    type=Duration(0.01, 60),
    default="1s",
    show_default=True,
    metavar="TIME",
    help="Count a ping as lost after this time.",
)
@click.option("--between", is_flag=True, help="Ping from node to node; with many nodes, a sample of the pairs.")
@click.option("--bandwidth", is_flag=True, help="With --between, also send data for 1.5 s between pairs of nodes.")
@as_json
def command(
    context: CliContext, where: str, exclude: str, between: bool, bandwidth: bool, as_json: bool, **pings: Any
) -> int:
    """Ping the selected nodes and show packet loss and min/avg/max/jitter of the round-trip times.

    Exits with 0 if all nodes answer, 1 if some do not, 3 if nothing is selected.
    """
    if bandwidth and not between:
        raise UsageError("--bandwidth needs --between", hint="gridtui ping --between --bandwidth")
    if between:
        fleet = context.prompting_fleet()
        return run(_ping_between(fleet, where, exclude, bandwidth, as_json, **pings))
    fleet = context.fleet()
    results = run(fleet.queries.ping(where, exclude, **pings))
    require_selected(results)
    if as_json:
        output.document({"schema": 1, "time": time.time(), "nodes": [_json(result) for result in results.values()]})
    else:
        output.table(
            ("NODE", "ADDRESS", "SENT", "LOSS", "MIN", "AVG", "MAX", "JITTER", "BY"),
            [_row(result) for result in results.values()],
            range(2, 8),
        )
    for result in results.values():
        if result.error:
            output.warning(f"{result.node.name}: {result.error}")
    unanswered = [name for name, result in results.items() if not result.trips.received]
    if unanswered and not as_json:
        output.note(f"{len(unanswered)} of {len(results)} do not answer: {fleet.fold(unanswered)}")
    return exits.FAILED if unanswered else exits.OK


async def _ping_between(
    fleet: FleetCore, where: str, exclude: str, bandwidth: bool, as_json: bool, **pings: Any
) -> int:
    """`pings` are their count, interval and timeout."""
    from ...ops.network.links import MAX_MATRIX, build_table, measure_links

    nodes = [fleet.nodes[name].for_jobs() for name in await choose_nodes(fleet, where, exclude)]
    if len(nodes) < 2:
        output.warning("--between needs two nodes, but only one is selected")
        return exits.NOTHING
    output.progress(f"measuring between {len(nodes)} nodes")
    async with fleet.access.hold_connections() as pool:
        links = await measure_links(pool, nodes, bandwidth=bandwidth, **pings)
    output.progress("")
    for link in links:
        link.address = "<vault>" if "address" in fleet.nodes[link.target].encrypted else link.address
    if as_json:
        entries = [asdict(link) | {"loss": link.loss, "error": link.error or None} for link in links]
        output.document({"schema": 1, "time": time.time(), "nodes": [], "links": entries})
    else:
        for shows_bandwidth in (False, True) if bandwidth else (False,):
            head, rows = build_table(links, shows_bandwidth)
            if shows_bandwidth:
                output.data("")
            output.table(head, rows, range(1 + (len(nodes) > MAX_MATRIX), len(head)))
        if len(nodes) > MAX_MATRIX:
            output.note(f"a sample of {len(links):,} of {len(nodes) * (len(nodes) - 1):,} pairs")
    for error in dict.fromkeys(link.error for link in links if link.error):
        output.warning(error)
    return exits.OK if all(link.received and not link.error for link in links) else exits.FAILED


def _row(result: NodePing) -> tuple[str, ...]:
    trips = result.trips
    loss = f"{trips.loss:.0f}%" if trips.sent else ""
    times = map(_milliseconds, (trips.min, trips.avg, trips.max, trips.jitter))
    return (result.node.name, result.node.public("address"), str(trips.sent or ""), loss, *times, trips.method)


def _milliseconds(seconds: float | None) -> str:
    if seconds is None:
        return ""
    return f"{seconds * 1000:.3f} ms" if seconds < 0.1 else f"{seconds * 1000:.0f} ms"


def _json(result: NodePing) -> dict[str, Any]:
    trips = result.trips
    return {
        "name": result.node.name,
        "address": result.node.public("address"),
        "method": trips.method,
        "sent": trips.sent,
        "received": trips.received,
        "loss": trips.loss,
        "min": trips.min,
        "avg": trips.avg,
        "max": trips.max,
        "jitter": trips.jitter,
        "error": result.error or None,
    }
