"""`gridtui check`: run one health check, for cron and monitoring systems."""

from __future__ import annotations

import os
import shlex
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ...errors import StateError
from .. import output
from ..base import CliContext, Duration, run, selection_options, verb

if TYPE_CHECKING:
    from ...fleet import Fleet

FORMATS = ("text", "json", "nagios", "prometheus")
MAX_RUNTIME = 50.0
"""Seconds; ends before cron starts the next check."""
MIN_RUNTIME = 0.5
"""Seconds that nodes get even if startup used up the time limit."""
RESERVE_FACTOR = 2.0
"""Time reserved for evaluation and output, as a multiple of the CPU time for reading the inventory."""


@verb("check")
@selection_options
@click.option(
    "--format", "form", type=click.Choice(FORMATS), default="text", show_default=True, help="Choose the output format."
)
@click.option("--json", "as_json", is_flag=True, help="Print JSON, like --format json.")
@click.option("--output", "file", type=click.Path(path_type=Path), help="Write the report to this file, atomically.")
@click.option(
    "--warn", multiple=True, metavar="M=RANGE", help="Warn when metric M leaves RANGE: `disk=80`, `mem.free=8G:`."
)
@click.option("--crit", multiple=True, metavar="M=RANGE", help="Report CRITICAL when metric M leaves RANGE.")
@click.option("--quiet", is_flag=True, help="Print nothing if the state is OK.")
@click.option("--changed", is_flag=True, help="Print only changes since the previous run, for cron mail.")
@click.option(
    "--max-runtime",
    type=Duration(1, 86400),
    default=f"{MAX_RUNTIME:g}s",
    show_default=True,
    metavar="TIME",
    help="Stop after TIME; unchecked nodes are UNKNOWN.",
)
def command(
    context: CliContext,
    where: str,
    leave: str,
    form: str,
    as_json: bool,
    file: Path | None,
    warn: tuple[str, ...],
    crit: tuple[str, ...],
    quiet: bool,
    changed: bool,
    max_runtime: float,
) -> int:
    """Check the selected nodes once and report their state.

    Exit status: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN (also for invalid usage, an invalid inventory, or when the same check is already
    running).

    In cron, `* * * * * gridtui check --changed` mails changes, including recoveries. With --changed, a state changes only when two runs in
    a row agree, so one lost packet sends no mail.
    """
    from ... import health
    from ..formats import render
    from ..prompts import passphrase_prompt

    started = time.process_time()
    timeout = max(MIN_RUNTIME, max_runtime - _get_process_age() - 1)  # a second for the report
    fleet = context.fleet(ask=passphrase_prompt(), warn=False, need_nodes=False, timeout=timeout)
    reserve = RESERVE_FACTOR * (time.process_time() - started)
    warning, critical = health.parse_thresholds(warn, "--warn"), health.parse_thresholds(crit, "--crit")
    done = 0

    def on_result(_: object) -> None:
        nonlocal done
        done += 1
        output.progress(f"{done} nodes checked")

    def on_error(error: StateError) -> None:
        output.warning(f"{error}; continuing without stored state")

    report = run(
        fleet.check(
            where,
            leave,
            warn=warning,
            crit=critical,
            max_runtime=max(MIN_RUNTIME, max_runtime - _get_process_age() - reserve),
            seen=on_result,
            problem=on_error,
            warning=output.warning,
            damp=changed,
        )
    )
    output.progress("")
    text = render(
        "json" if as_json else form,
        report,
        fold=fleet.fold,
        **({} if file else {"paint": output.styled}),
        quiet=quiet,
        changed=changed,
        accept=_build_accept_command(context, fleet, where, leave),
    )
    if file:
        from ... import store

        store.write(file, text.encode(), mode=0o644)
    elif text:
        output.data(text)
    return int(report.state)


def _get_process_age() -> float:
    """Return the seconds since this process started (starttime in proc(5)); Python's startup counts towards the time limit."""
    try:
        started = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError, IndexError):
        return 0.0
    return max(0.0, time.clock_gettime(time.CLOCK_BOOTTIME) - started)


def _build_accept_command(context: CliContext, fleet: Fleet, where: str, leave: str) -> str:
    """Return the command that accepts all unknown host keys of this check, or '' if they are already accepted."""
    if fleet.settings.ssh.host_keys == "accept-new":
        return ""
    argv = ["gridtui"]
    if context.sources or os.environ.get("GRIDTUI_INVENTORY"):
        for source in fleet.inventory.sources:
            argv += ["-i", str(source)]
    if context.config:
        argv += ["-c", str(context.config)]
    if context.monitor_source:
        argv += ["--source", context.monitor_source]
    argv += ["--host-keys", "accept-new", "check"]
    for option, selection in (("-w", where), ("-x", leave)):
        argv += [option, selection] if selection else []
    return shlex.join(argv)
