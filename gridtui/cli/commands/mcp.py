"""`gridtui mcp`: serve tools to an AI agent."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from ...errors import UsageError
from .. import exits, output
from ..base import CliContext, run, selection_options, subcommand


@subcommand("mcp")
@selection_options
@click.option(
    "--allow",
    metavar="KIND[=SEL]",
    multiple=True,
    allow_from_autoenv=False,  # click splits variables at spaces, which would turn `exec =@lab` into all nodes
    help="Allow `exec`, `push` or `jobs` on these nodes (default: all visible ones). Repeatable.",
)
@click.option("--allow-local", is_flag=True, help="Let --allow include this machine, which holds your keys.")
@click.option("--push-from", type=click.Path(path_type=Path), metavar="DIR", help="Let `push` copy files from DIR.")
@click.option(
    "--log-file",
    "log_files",
    metavar="PATH",
    multiple=True,
    help="Allow reading this file or pattern on nodes. Repeatable.",
)
@click.option(
    "--playbook", "playbooks", metavar="NAME", multiple=True, help="Allow dry runs of this playbook. Repeatable."
)
def command(context: CliContext, **options: Any) -> int:
    """Serve tools to an AI agent: the Model Context Protocol on standard input and output.

    The agent sees only the nodes that -w and -x select, and changes nothing without --allow. Each change is shown
    first, confirmed, and recorded in the audit log.
    """
    from ...servers.mcp.access import AccessOptions, AgentAccess
    from ...servers.mcp.redaction import Redactor, find_secrets

    fleet = context.fleet()
    access = AgentAccess(fleet, AccessOptions(**options), output.warning)
    try:
        from ...servers.mcp.server import AgentServer
    except ImportError as error:  # the server needs an optional package
        from ..._base.extras import describe_missing

        raise UsageError(describe_missing("mcp")) from error

    # The secrets of the inventory are masked in what the agent gets.
    secrets = find_secrets(fleet.inventory, output.warning)
    server = AgentServer(access, Redactor(secrets))
    run(server.serve())
    return exits.OK
