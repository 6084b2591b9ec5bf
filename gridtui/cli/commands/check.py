"""`gridtui check`: run one health check, for cron and monitoring systems."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..._base import platform
from ...errors import SettingsError, StateError
from ...model import State, clean
from .. import output
from ..base import CliContext, Duration, format_options, run, selection_options, subcommand
from ..fixes import complete_hint, format_command

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.health import CheckReport, NodeReport
    from ...monitor.notify import Outbox

FORMATS = ("text", "json", "nagios", "prometheus")
MAX_RUNTIME = 50.0
"""Seconds; ends before cron starts the next check."""
OWN_FILES_TIMEOUT = 20.0
MIN_RUNTIME = 0.5
"""Seconds that nodes get even if startup used up the time limit."""
RESERVE_FACTOR = 2.0
"""Time reserved for evaluation and output, as a multiple of the CPU time for reading the inventory."""


@dataclass(frozen=True, slots=True)
class CheckOptions:
    where: str
    exclude: str
    form: str
    as_json: bool
    file: Path | None
    warn: tuple[str, ...]
    crit: tuple[str, ...]
    quiet: bool
    changed: bool
    max_runtime: float
    notify: bool
    direct: bool
    warnings: list[str] = field(default_factory=list)
    """Printed once, like those of the inventory."""

    @property
    def format(self) -> str:
        return "json" if self.as_json else self.form

    @property
    def damped(self) -> bool:
        return self.changed or self.notify


@subcommand("check")
@selection_options
@format_options(*FORMATS)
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
@click.option(
    "--notify", is_flag=True, help="Send notifications and heartbeats, as --changed does if they are configured."
)
@click.option("--direct", is_flag=True, help="Contact the nodes even if the background monitor is running.")
def command(context: CliContext, **values: Any) -> int:
    """Check the selected nodes once and report their state.

    Exit status: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN (also for invalid usage, an invalid inventory, or when the same check is already
    running).

    In cron, `* * * * * gridtui check --changed` mails changes, including recoveries. With --changed or --notify, a state changes only when two runs in
    a row agree, so one lost packet sends no mail.
    """
    options = CheckOptions(**values)
    _require_own_files(min(options.max_runtime, OWN_FILES_TIMEOUT))
    outbox = None
    try:
        outbox = open_outbox(context, options)
        if outbox:
            start_heartbeat(outbox, output.warning)
        fleet, report = _check(context, options)
    except Exception as failure:
        if options.damped:
            from ..service.startup import StartupAlert

            StartupAlert(context, output.warning).announce("check", failure)
        for error in outbox.ping("failure") if outbox else ():
            output.warning(error)
        raise
    is_written = False
    try:
        _write_report(report, options, context, fleet)
        is_written = True
    finally:
        if outbox:  # also if the report's disk is full, or its reader has gone
            from ..service.startup import StartupAlert

            StartupAlert(context, output.warning).resolve(outbox.settings)
            notify_report(outbox, fleet, report, options, output.warning, has_failed=not is_written)
    return int(report.state)


def _write_report(report: CheckReport, options: CheckOptions, context: CliContext, fleet: FleetCore) -> None:
    named = fleet.inventory.sources if context.sources or os.environ.get("GRIDTUI_INVENTORY") else ()
    text = render_report(report, options, context, fleet, named, output.coloured())
    if options.file:
        from ..._base import store

        store.write(options.file, text.encode(), mode=0o644)
    elif text:
        output.data(text)
        output.flush()


def _require_own_files(timeout: float) -> None:
    """Raise StateError if the settings or the state are on a network mount that hangs. Else each run from cron would stay."""
    from ...settings import config_folder, state_folder

    folders = [config_folder(), state_folder()]

    def touch() -> None:
        while folders:
            with contextlib.suppress(OSError):
                os.statvfs(folders[-1])  # unlike stat, it is never answered from a cache
            folders.pop()

    thread = threading.Thread(target=touch, daemon=True)
    thread.start()
    thread.join(timeout)
    for folder in folders[-1:]:
        raise StateError(f"{folder} hangs: no reply within {timeout:g} s", hint="check its file server")


def _check(context: CliContext, options: CheckOptions) -> tuple[FleetCore, CheckReport]:
    from ...monitor import health
    from ...ssh.startup import import_asyncssh
    from ..prompts import passphrase_prompt

    started = time.process_time()
    timeout = max(MIN_RUNTIME, options.max_runtime - _get_process_age() - 1)  # a second for the report
    fleet = context.fleet(ask=passphrase_prompt(), warn=False, need_nodes=False, timeout=timeout)
    fleet.access.warnings = (*fleet.access.warnings, *options.warnings)
    has_inventory = fleet.inventory.sources or fleet.prometheus
    if options.damped and not has_inventory and not output.live():  # a terminal has got a note
        fleet.access.warnings += ("no inventory found: only this machine is checked; fix: name one with -i FILE",)
    reserve = RESERVE_FACTOR * (time.process_time() - started)
    done = 0

    def on_result(_: object) -> None:
        nonlocal done
        done += 1
        output.progress(f"{done} nodes checked")

    def on_notice(node: str, text: str) -> None:
        output.progress("")
        output.note(clean(f"{node}: {text}" if node else text))

    def on_error(error: StateError) -> None:
        output.warning(f"{error}; continuing without stored state")

    fleet.access.note = on_notice
    if not fleet.prometheus:
        import_asyncssh()
    report = run(
        fleet.queries.check(
            options.where,
            options.exclude,
            warn=health.parse_thresholds(options.warn, "--warn"),
            crit=health.parse_thresholds(options.crit, "--crit"),
            max_runtime=max(MIN_RUNTIME, options.max_runtime - _get_process_age() - reserve),
            on_result=on_result,
            on_error=on_error,
            on_warning=output.warning,
            damp=options.damped,
        )
    )
    output.progress("")
    return fleet, report


def render_report(
    report: CheckReport,
    options: CheckOptions,
    context: CliContext,
    fleet: FleetCore,
    named: Sequence[Path],
    colour: bool,
) -> str:
    """`named` are the inventory's sources, if the user gave them."""
    from ..formats import render, text

    if options.format == "json" and (context.sources or context.config):
        report = replace(report, nodes=tuple(_complete_fixes(context, node) for node in report.nodes))
    return render(
        options.format,
        report,
        fold=fleet.fold,
        paint=output.paint if colour and not options.file else text.no_colour,
        quiet=options.quiet,
        changed=options.changed,
        accept=_build_accept_command(context, fleet, named, options),
    )


def _complete_fixes(context: CliContext, node: NodeReport) -> NodeReport:
    spots = [spot._replace(fix=complete_hint(context, spot.fix)) for spot in node.blind_spots]
    return replace(node, parts={"blind_spots": spots}) if spots else node  # JSON needs no other part


def open_outbox(context: CliContext, options: CheckOptions) -> Outbox | None:
    """Return the outbox if this check notifies. Only with --notify is an invalid setup an error."""
    if not options.damped:
        return None
    settings = context.settings().notify
    if not (options.notify or settings.file or settings.path.exists()):
        return None
    from ...monitor.notify import Outbox

    try:
        outbox = Outbox(settings)
        if outbox.services or (options.notify and not outbox.heartbeats):
            outbox.require_services()
    except SettingsError as error:
        if options.notify:
            raise
        options.warnings.append(f"notifications are off: {error}")
        return None
    return outbox


def start_heartbeat(outbox: Outbox, on_warning: Callable[[str], None]) -> None:
    for error in outbox.ping("start"):
        on_warning(error)


def notify_report(
    outbox: Outbox,
    fleet: FleetCore,
    report: CheckReport,
    options: CheckOptions,
    on_warning: Callable[[str], None],
    has_failed: bool = False,
) -> None:
    """Send what is due, then the heartbeat: `failure` if the check `has_failed` or is UNKNOWN, or if sending or storing fails."""
    from ...monitor.notify.live import add_report

    errors = []
    if outbox.services:
        selection = " ! ".join(filter(None, (options.where, options.exclude)))
        add_report(outbox, fleet.inventory, report, selection, options.warn + options.crit)
        errors = outbox.deliver()
    has_failed = has_failed or report.state is State.UNKNOWN or outbox.is_failing()
    for text in errors + outbox.ping("failure" if has_failed else "success"):
        on_warning(text)


def _get_process_age() -> float:
    """Return the seconds since this process started (starttime in proc(5)); Python's startup counts towards the time limit."""
    if not platform.LINUX:
        return 0.0
    try:
        started = int(Path("/proc/self/stat").read_text().rpartition(")")[2].split()[19]) / os.sysconf("SC_CLK_TCK")
    except (OSError, ValueError, IndexError):
        return 0.0
    return max(0.0, platform.read_boot_clock() - started)


def _build_accept_command(context: CliContext, fleet: FleetCore, named: Sequence[Path], options: CheckOptions) -> str:
    """Return the command that accepts all unknown host keys of this check, or '' if they are already accepted."""
    if fleet.settings.ssh.host_keys == "accept-new":
        return ""
    words = ["--host-keys", "accept-new", "check"]
    if options.where:
        words += ["-w", options.where]
    if options.exclude:
        words += ["-x", options.exclude]
    return format_command(replace(context, sources=tuple(named)), *words)
