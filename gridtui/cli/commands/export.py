"""`gridtui export`: metrics, scrape targets and a dashboard for Prometheus."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from ...servers.exporter import ADDRESS, require_extra
from .. import exits, output
from ..base import CliContext, run, selection_options, subcommand
from ..targets import choose_nodes, require_selected

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_HOST_AND_PORT = r"(?:\[(?P<ipv6>[^\]]+)\]|(?P<host>[^:\[\]]+)):(?P<port>[0-9]{1,5})"
"""Matches `[::1]:9722`, `127.0.0.1:9722` and `localhost:9722`."""


def _parse_address(_: click.Context, __: click.Parameter, value: str) -> tuple[str, int]:
    """Split the value of --listen into host and port. Raises UsageError."""
    match = re.fullmatch(_HOST_AND_PORT, value)
    if not match or int(match["port"]) > 65535:
        raise UsageError(f"invalid --listen `{value}`", hint="try `127.0.0.1:9722`, `[::1]:9722` or `0.0.0.0:9722`")
    return match["ipv6"] or match["host"], int(match["port"])


@subcommand("export")
@selection_options
@click.option(
    "--listen",
    default="{}:{}".format(*ADDRESS),
    show_default=True,
    metavar="HOST:PORT",
    callback=_parse_address,
    help="Serve on this address; port 0 picks a free port.",
)
@click.option(
    "--file-sd",
    type=click.Path(allow_dash=True),
    metavar="FILE",
    help="Write the nodes as scrape targets to FILE (`-` prints them), and exit.",
)
@click.option(
    "--target-port",
    type=click.IntRange(1, 65535),
    default=9100,
    show_default=True,
    metavar="PORT",
    help="Use this port for the targets of --file-sd.",
)
@click.option("--grafana", is_flag=True, help="Print a Grafana dashboard, and exit.")
def command(
    context: CliContext,
    where: str,
    exclude: str,
    listen: tuple[str, int],
    file_sd: str | None,
    target_port: int,
    grafana: bool,
) -> int:
    """Monitor the nodes and serve their metrics to Prometheus until stopped. Prints the URL, which needs no
    authentication.

    The metrics have the names and labels of `check --format prometheus`. Exits with 3 if nothing is selected.
    """
    if grafana and (file_sd is not None or where or exclude):
        raise UsageError("--grafana cannot be combined with --file-sd, -w or -x")
    if grafana:
        from ...servers.exporter.grafana import build_dashboard

        output.document(build_dashboard())
        return exits.OK

    fleet = context.prompting_fleet()  # its logins may ask for passphrases on the terminal
    if file_sd is not None:  # "sd" is short for Prometheus's service discovery
        return _write_targets(fleet, where, exclude, file_sd, target_port)
    host, port = listen
    return run(_serve(fleet, where, exclude, host, port))


def _write_targets(fleet: FleetCore, where: str, exclude: str, file: str, port: int) -> int:
    """Write the selected nodes as targets for Prometheus's file-based discovery. Return the exit status."""
    from ..._base import store
    from ...servers.exporter.file_sd import list_targets

    names = run(choose_nodes(fleet, where, exclude))
    nodes = [fleet.nodes[name] for name in names]
    targets = list(list_targets(nodes, port, fleet.settings.ssh, warn=output.warning))
    if not targets:
        output.warning("no node has a usable address")
        return exits.FAILED
    if file == "-":
        output.document(targets)
    else:
        store.write(Path(file), json.dumps(targets, indent=2) + "\n", mode=0o644)
    return exits.OK


async def _serve(fleet: FleetCore, where: str, exclude: str, host: str, port: int) -> int:
    """Monitor the selected nodes and serve their metrics until the process is stopped."""
    from ...inventory import combine_selections

    require_extra()  # the next import needs the optional package that this looks for
    from ...servers.exporter.server import FleetExporter

    selection = combine_selections(where, exclude, fleet.inventory)
    # A selection may depend on live values, such as the load. So exit only if no node could ever match it.
    require_selected(fleet.selector.candidates(selection))
    exporter = FleetExporter(fleet, selection, output.warning)
    async with exporter.listen(host, port) as url, fleet:  # entering the fleet starts its monitor
        output.data(url)
        output.flush()
        await exporter.run()
    return exits.OK
