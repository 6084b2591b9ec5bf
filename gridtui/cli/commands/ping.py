"""`gridtui ping`: measure packet loss and round-trip times.

A result's `trips` are the statistics of its pings, with times in seconds. `node.public("address")` is the address, or
`<vault>` if the inventory has it encrypted.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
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
    from ...ops.network.links import Link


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
    context: CliContext, where: str, exclude: str, between: bool, bandwidth: bool, as_json: bool, **ping_options: Any
) -> int:
    """Ping the selected nodes and show packet loss and min/avg/max/jitter of the round-trip times.

    Exits with 0 if all nodes answer, 1 if some do not, 3 if nothing is selected.
    """
    if bandwidth and not between:
        raise UsageError("--bandwidth needs --between", hint="gridtui ping --between --bandwidth")
    if between:
        fleet = context.prompting_fleet()
        return run(_ping_between(fleet, where, exclude, bandwidth, as_json, **ping_options))

    fleet = context.fleet()
    results = run(fleet.queries.ping(where, exclude, **ping_options))
    require_selected(results)
    if as_json:
        nodes = [_encode_result(result) for result in results.values()]
        output.document({"schema": 1, "time": time.time(), "nodes": nodes})
    else:
        head = ("NODE", "ADDRESS", "SENT", "LOSS", "MIN", "AVG", "MAX", "JITTER", "BY")
        output.table(head, [_format_row(result) for result in results.values()], right=range(2, 8))

    for result in results.values():
        if result.error:
            output.warning(f"{result.node.name}: {result.error}")
    unanswered = [name for name, result in results.items() if not result.trips.received]
    if unanswered and not as_json:
        output.note(f"{len(unanswered)} of {len(results)} do not answer: {fleet.fold(unanswered)}")
    return exits.FAILED if unanswered else exits.OK


async def _ping_between(
    fleet: FleetCore, where: str, exclude: str, bandwidth: bool, as_json: bool, **ping_options: Any
) -> int:
    """Let the selected nodes ping each other, print the results, and return the exit status.

    `ping_options` are the count, the interval and the timeout. A link is the way from one node to another.
    """
    from ...ops.network.links import measure_links

    names = await choose_nodes(fleet, where, exclude)
    nodes = [fleet.nodes[name].for_jobs() for name in names]  # each with the login that runs its jobs
    if len(nodes) < 2:
        output.warning("--between needs two nodes, but only one is selected")
        return exits.NOTHING

    output.progress(f"measuring between {len(nodes)} nodes")
    async with fleet.access.hold_connections() as pool:
        links = await measure_links(pool, nodes, bandwidth=bandwidth, **ping_options)
    output.progress("")

    for link in links:
        if "address" in fleet.nodes[link.target].encrypted:  # the inventory keeps it secret
            link.address = "<vault>"
    if as_json:
        entries = [asdict(link) | {"loss": link.loss, "error": link.error or None} for link in links]
        output.document({"schema": 1, "time": time.time(), "nodes": [], "links": entries})
    else:
        _print_links(links, len(nodes), bandwidth)

    distinct_errors = dict.fromkeys(link.error for link in links if link.error)
    for error in distinct_errors:
        output.warning(error)
    all_answer = all(link.received and not link.error for link in links)
    return exits.OK if all_answer else exits.FAILED


def _print_links(links: Sequence[Link], node_count: int, with_bandwidth: bool) -> None:
    """Print a table of latencies, and one of bandwidths if they were measured.

    For few nodes, each table is a matrix. For many, it has one row for each pair of a sample.
    """
    from ...ops.network.links import MAX_MATRIX, build_table

    is_sample = node_count > MAX_MATRIX
    name_columns = 2 if is_sample else 1  # the columns after the nodes' names are right-aligned

    head, rows = build_table(links)
    output.table(head, rows, right=range(name_columns, len(head)))
    if with_bandwidth:
        head, rows = build_table(links, bandwidth=True)
        output.data("")
        output.table(head, rows, right=range(name_columns, len(head)))

    if is_sample:
        all_pairs = node_count * (node_count - 1)
        output.note(f"a sample of {len(links):,} of {all_pairs:,} pairs")


def _format_row(result: NodePing) -> tuple[str, ...]:
    """Return a node's row: its name, address, pings sent, loss, four times, and the method of pinging."""
    trips = result.trips
    loss = f"{trips.loss:.0f}%" if trips.sent else ""
    times = [_format_milliseconds(seconds) for seconds in (trips.min, trips.avg, trips.max, trips.jitter)]
    return (result.node.name, result.node.public("address"), str(trips.sent or ""), loss, *times, trips.method)


def _format_milliseconds(seconds: float | None) -> str:
    if seconds is None:
        return ""
    milliseconds = seconds * 1000
    return f"{milliseconds:.3f} ms" if seconds < 0.1 else f"{milliseconds:.0f} ms"


def _encode_result(result: NodePing) -> dict[str, Any]:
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
