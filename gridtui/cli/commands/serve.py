"""`gridtui serve`: the dashboard in a browser."""

from __future__ import annotations

import sys

import click

from ...errors import GridtuiError
from .. import exits, output
from ..base import CliContext, run, subcommand


@subcommand("serve")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=8022, show_default=True, help="Listen here; 0 takes a free port."
)
@click.option("--allow-changes", is_flag=True, help="Let the browser run commands, change nodes and read files.")
def command(context: CliContext, port: int, allow_changes: bool) -> int:
    """Show the dashboard in a browser.

    Listens on 127.0.0.1 and prints a URL with a secret token. From another machine, forward the port with `ssh -L`.
    """
    if allow_changes:
        context.settings().guard.allow_changes()
    context.fleet()  # report an invalid inventory now, not in the browser
    run(_serve(_build_argv(context, allow_changes), port, "changes allowed" if allow_changes else "read-only"))
    return exits.OK


def _build_argv(context: CliContext, allow_changes: bool) -> list[str]:
    """The command line of one tab's dashboard. `-P` keeps the current directory out of the module path."""
    options = {"config": context.config, "host-keys": context.host_keys, "source": context.monitor_source}
    return [
        *(sys.executable, "-P", "-m", "gridtui"),
        *(f"--inventory={source}" for source in context.sources),
        *(f"--{name}={value}" for name, value in options.items() if value),
        *([] if allow_changes else ["--read-only"]),
    ]


async def _serve(argv: list[str], port: int, mode: str) -> None:
    import asyncio

    try:
        from ...servers.browser.server import BrowserServer
    except ImportError:
        from ..._base.extras import describe_missing

        raise GridtuiError(describe_missing("serve")) from None
    async with BrowserServer(argv, output.warning).listen(port) as url:
        output.note(f"serving the dashboard ({mode}) until Ctrl-C; keep this URL secret:")
        output.data(url)
        output.flush()
        await asyncio.Event().wait()
