"""`gridtui check`: run one health check, for cron and monitoring systems.

The outbox sends notifications, and keeps those that it could not send yet. It also sends heartbeats: requests to an
outside service, which raises an alarm when they stop or report a failure. The background monitor (`watch.py`) uses
the public functions of this module to answer a check in the same way.
"""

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
from ...model import State, clean, duration
from .. import output
from ..base import CliContext, Duration, format_options, run, selection_options, subcommand
from ..fixes import complete_hint, format_command

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.health import CheckReport, NodeReport
    from ...monitor.notify import Outbox

FORMATS = ("text", "json", "nagios", "prometheus")
MAX_RUNTIME = 50.0
"""The default time limit, in seconds. The check then ends before cron starts the next one."""
OWN_FILES_TIMEOUT = 20.0
"""Seconds to wait for the file systems that hold the settings and the state."""
MIN_RUNTIME = 0.5
"""Seconds that nodes get even if startup used up the time limit."""
NOTABLE_CHECK_AGE = 5.0
"""Seconds from which a person is told that the result of a custom check is not a new one."""
RESERVE_FACTOR = 2.0
"""Time reserved for evaluation and output, as a multiple of the CPU time for reading the inventory."""
_STARTTIME_FIELD = 19
"""The position of `starttime` in /proc/PID/stat, among the fields after the program's name. See proc(5)."""


@dataclass(frozen=True, slots=True)
class CheckOptions:
    """The options of `gridtui check`. `form` is the value of --format, and `file` that of --output."""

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
    """Warnings about this check's setup. They are printed once, like those of the inventory."""

    @property
    def format(self) -> str:
        return "json" if self.as_json else self.form

    @property
    def damped(self) -> bool:
        """Whether a state changes only when two runs in a row agree."""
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

    Exit status: 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN (also for invalid usage, an invalid inventory, or when the same
    check is already running).

    In cron, `* * * * * gridtui check --changed` mails changes, including recoveries. With --changed or --notify, a
    state changes only when two runs in a row agree, so one lost packet sends no mail.
    """
    options = CheckOptions(**values)
    _require_own_files(min(options.max_runtime, OWN_FILES_TIMEOUT))

    outbox = None
    try:
        outbox = open_outbox(context, options)
        if outbox:
            start_heartbeat(outbox, output.warning)
        fleet, own_report, report = _check(context, options)
    except Exception as failure:
        # With --changed or --notify, nobody may be watching. So send an alert that the check itself has failed.
        if options.changed or options.notify:
            from ..service.startup import StartupAlert

            StartupAlert(context, output.warning).announce("check", failure)
        if outbox:
            for error in outbox.ping("failure"):  # a heartbeat that reports the failure
                output.warning(error)
        raise

    is_written = False
    try:
        _write_report(report, options, context, fleet)
        is_written = True
    finally:
        if outbox:  # also if the report's disk is full, or its reader has gone
            from ..service.startup import StartupAlert

            # The check has run, so end the alert about an earlier failure, if there is one.
            StartupAlert(context, output.warning).resolve(outbox.settings)
            notify_report(outbox, fleet, own_report, options, output.warning, has_failed=not is_written)
    return int(report.state)  # the states have the numbers of the exit statuses


def _write_report(report: CheckReport, options: CheckOptions, context: CliContext, fleet: FleetCore) -> None:
    """Write the report to the file of --output, or else to standard output."""
    is_inventory_named = context.sources or os.environ.get("GRIDTUI_INVENTORY")
    named_sources = fleet.inventory.sources if is_inventory_named else ()
    text = render_report(report, options, context, fleet, named_sources, colour=output.coloured())
    if options.file:
        from ..._base import store

        store.write(options.file, text.encode(), mode=0o644)
    elif text:
        output.data(text)
        output.flush()


def _require_own_files(timeout: float) -> None:
    """Raise StateError if the settings or the state are on a network mount that hangs.

    Otherwise each run from cron would hang too, and the processes would pile up.
    """
    from ...settings import config_folder, state_folder

    unanswered = [config_folder(), state_folder()]

    def ask_file_systems() -> None:
        while unanswered:
            with contextlib.suppress(OSError):
                os.statvfs(unanswered[-1])  # unlike stat, it is never answered from a cache
            unanswered.pop()

    # A call that hangs cannot be interrupted, so it runs in a thread that we can leave behind.
    thread = threading.Thread(target=ask_file_systems, daemon=True)
    thread.start()
    thread.join(timeout)

    hanging = unanswered.copy()  # the thread may still change the list
    if hanging:
        raise StateError(f"{hanging[-1]} hangs: no reply within {timeout:g} s", hint="check its file server")


def _check(context: CliContext, options: CheckOptions) -> tuple[FleetCore, CheckReport, CheckReport]:
    """Open the fleet and check the selected nodes, within the time limit of the whole process.

    The first report has what this machine has found. The second also has what only the team's watcher can see.
    """
    from ...monitor import health
    from ...ssh.startup import import_asyncssh

    started = time.process_time()
    fleet = _open_fleet(context, options)
    # Seconds to keep for the report. Like reading the inventory, it takes longer with more nodes.
    reserve = RESERVE_FACTOR * (time.process_time() - started)
    checked = 0

    def on_result(_: object) -> None:
        nonlocal checked
        checked += 1
        output.progress(f"{checked} nodes checked")

    def on_notice(node: str, text: str) -> None:
        output.progress("")  # clears the progress line
        output.note(clean(f"{node}: {text}" if node else text))

    def on_error(error: StateError) -> None:
        output.warning(f"{error}; continuing without stored state")

    fleet.access.note = on_notice  # gets notices about connections, such as a newly stored host key
    if not fleet.prometheus:
        # This is faster than a normal import. It hides PATH for a moment, so call it before any thread runs programs.
        import_asyncssh()
    max_runtime = max(MIN_RUNTIME, options.max_runtime - _get_process_age() - reserve)

    async def check_nodes() -> tuple[CheckReport, CheckReport]:
        own = await fleet.queries.check(
            options.where,
            options.exclude,
            warn=health.parse_thresholds(options.warn, "--warn"),
            crit=health.parse_thresholds(options.crit, "--crit"),
            max_runtime=max_runtime,
            on_result=on_result,
            on_error=on_error,
            on_warning=output.warning,
            damp=options.damped,
            _alone=True,
        )
        return own, await fleet.queries.add_watched_problems(own, damp=options.damped, max_runtime=max_runtime)

    own_report, report = run(check_nodes())
    output.progress("")
    if not options.damped:  # under cron, the watcher has sent its own message
        _warn_of_unseen_alerts(fleet, report)
    old_checks = describe_old_checks(report) if output.live() else ""
    if old_checks:
        output.warning(old_checks)
    return fleet, own_report, report


def describe_old_checks(report: CheckReport) -> str:
    """Name the custom checks that have not run again because of their interval; '' if there are none."""
    ages: dict[str, float] = {}
    for node in report.nodes:
        for name, checked_at in node.parts.get("check_times", {}).items():
            ages[name] = max(report.time - checked_at, ages.get(name, 0.0))
    old_names = sorted(name for name, age in ages.items() if age >= NOTABLE_CHECK_AGE)
    if not old_names:
        return ""
    names = clean(", ".join(old_names), 200)
    return f"checks with an `interval` have results that are up to {duration(max(ages.values()))} old: {names}"


def _warn_of_unseen_alerts(fleet: FleetCore, report: CheckReport) -> None:
    """Say if the team's watcher has alerts that this check has not found."""
    watcher = fleet.live.watcher
    if watcher is None:
        return
    verdicts = {node.name: node.verdict for node in report.nodes}
    names = watcher.list_unseen_alerts(verdicts.get)
    if names:
        alert = f"the watcher {watcher.name} has an alert for {fleet.fold(names)}"
        output.warning(f"{alert} that this check has not found; see `gridtui alerts`")


def _open_fleet(context: CliContext, options: CheckOptions) -> FleetCore:
    """Open the fleet, and collect all warnings about the setup in `fleet.access.warnings`.

    They are not printed here, because the check prints only those that are new since its previous run.
    """
    from ..prompts import passphrase_prompt

    timeout = max(MIN_RUNTIME, options.max_runtime - _get_process_age() - 1)  # leave a second for the report
    fleet = context.fleet(ask=passphrase_prompt(), warn=False, need_nodes=False, timeout=timeout)
    fleet.access.warnings = (*fleet.access.warnings, *options.warnings)

    has_inventory = fleet.inventory.sources or fleet.prometheus
    # On a terminal, the user has already seen a note that there is no inventory.
    is_unattended = (options.changed or options.notify) and not output.live()
    if is_unattended and not has_inventory:
        fleet.access.warnings += ("no inventory found: only this machine is checked; fix: name one with -i FILE",)
    return fleet


def render_report(
    report: CheckReport,
    options: CheckOptions,
    context: CliContext,
    fleet: FleetCore,
    named_sources: Sequence[Path],
    colour: bool,
) -> str:
    """Return the report as text, in the format that the options choose.

    `named_sources` are the inventory's files if the user named them. They appear in the command that the report
    suggests for unknown host keys.
    """
    from ..formats import render, text

    # Only JSON has the commands that fix blind spots. They must name the same inventory and settings as this check.
    if options.format == "json" and (context.sources or context.config):
        report = replace(report, nodes=tuple(_complete_fixes(context, node) for node in report.nodes))
    return render(
        options.format,
        report,
        fold=fleet.fold,
        paint=output.paint if colour and not options.file else text.no_colour,
        quiet=options.quiet,
        changed=options.changed,
        accept=_build_accept_command(context, fleet, named_sources, options),
    )


def _complete_fixes(context: CliContext, node: NodeReport) -> NodeReport:
    """Add the user's global options, such as -i, to the commands that fix a node's blind spots.

    A blind spot is something that the check could not see on the node.
    """
    spots = [spot._replace(fix=complete_hint(context, spot.fix)) for spot in node.blind_spots]
    if not spots:
        return node
    # `node.blind_spots` is read from the mapping `parts`. Of its other entries, JSON shows only the pools.
    return replace(node, parts={"blind_spots": spots, "pool_details": node.parts.get("pool_details", ())})


def open_outbox(context: CliContext, options: CheckOptions) -> Outbox | None:
    """Return the outbox, or None if this check sends no notifications.

    With --notify, an invalid setup raises SettingsError. With only --changed, it adds a warning to `options`.
    """
    if not (options.changed or options.notify):
        return None
    settings = context.settings().notify
    # Without --notify, send only if a file with URLs is named in the settings, or the default one exists.
    should_notify = options.notify or settings.file or settings.path.exists()
    if not should_notify:
        return None
    from ...monitor.notify import Outbox

    try:
        outbox = Outbox(settings)
        # Services receive the notifications. --notify needs at least one, unless there are heartbeats to send.
        if options.notify and not outbox.heartbeats:
            outbox.require_services()  # raises SettingsError if there is none
    except SettingsError as error:
        if options.notify:
            raise
        options.warnings.append(f"notifications are off: {error}")
        return None
    return outbox


def start_heartbeat(outbox: Outbox, on_warning: Callable[[str], None]) -> None:
    """Tell the heartbeat services that a check has started."""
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
    """Send the notifications that are due, and then the heartbeat.

    `report` must be without the watcher's problems, which would seem resolved whenever the watcher is down.

    The heartbeat reports a failure if the check `has_failed`, if its state is UNKNOWN, or if the outbox cannot send
    or store its messages.
    """
    from ...monitor.notify.live import add_report

    errors = []
    if outbox.services:
        selection = " ! ".join(part for part in (options.where, options.exclude) if part)  # `!` means "except"
        add_report(outbox, fleet.inventory, report, selection, thresholds=options.warn + options.crit)
        errors = outbox.deliver()

    has_failed = has_failed or report.state is State.UNKNOWN or outbox.is_failing()
    heartbeat_errors = outbox.ping("failure" if has_failed else "success")
    for text in errors + heartbeat_errors:
        on_warning(text)


def _get_process_age() -> float:
    """Return the seconds since this process started, or 0 if that is unknown.

    The time that Python needs to start counts towards the time limit.
    """
    if not platform.LINUX:
        return 0.0
    try:
        stat = Path("/proc/self/stat").read_text()
        _, _, after_name = stat.rpartition(")")  # the name is in parentheses, and may contain spaces
        ticks_since_boot = int(after_name.split()[_STARTTIME_FIELD])
        started = ticks_since_boot / os.sysconf("SC_CLK_TCK")
    except OSError, ValueError, IndexError:
        return 0.0
    return max(0.0, platform.read_boot_clock() - started)


def _build_accept_command(
    context: CliContext, fleet: FleetCore, named_sources: Sequence[Path], options: CheckOptions
) -> str:
    """Return the command that accepts all unknown host keys of this check, or '' if they are already accepted."""
    if fleet.settings.ssh.host_keys == "accept-new":
        return ""
    words = ["--host-keys", "accept-new", "check"]
    if options.where:
        words += ["-w", options.where]
    if options.exclude:
        words += ["-x", options.exclude]
    return format_command(replace(context, sources=tuple(named_sources)), *words)
