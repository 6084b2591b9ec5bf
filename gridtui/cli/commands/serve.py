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
        context.settings().guard.allow_changes()  # raises UsageError in read-only mode
    context.fleet()  # report an invalid inventory now, not in the browser
    mode = "changes allowed" if allow_changes else "read-only"
    run(_serve(_build_argv(context, allow_changes), port, mode))
    return exits.OK


def _build_argv(context: CliContext, allow_changes: bool) -> list[str]:
    """Return the command line that starts the dashboard for one tab of the browser."""
    argv = [sys.executable, "-P", "-m", "gridtui"]  # -P keeps the current directory out of the module path
    argv += [f"--inventory={source}" for source in context.sources]
    if context.config:
        argv.append(f"--config={context.config}")
    if context.host_keys:
        argv.append(f"--host-keys={context.host_keys}")
    if context.monitor_source:
        argv.append(f"--source={context.monitor_source}")
    if not allow_changes:
        argv.append("--read-only")
    return argv


async def _serve(argv: list[str], port: int, mode: str) -> None:
    """Print the URL, and serve until the process is stopped. `mode` is only shown to the user."""
    import asyncio

    try:
        from ...servers.browser.server import BrowserServer
    except ImportError:  # the server needs an optional package
        from ..._base.extras import describe_missing

        raise GridtuiError(describe_missing("serve")) from None
    async with BrowserServer(argv, output.warning).listen(port) as url:
        output.note(f"serving the dashboard ({mode}) until Ctrl-C; keep this URL secret:")
        output.data(url)
        output.flush()
        await asyncio.Event().wait()
