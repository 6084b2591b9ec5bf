"""`gridtui watch`: run or install the background monitor, and answer the command lines that `watch_socket` forwards to it."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import GridtuiError, UsageError
from ...model import clean
from .. import exits, invocation, output
from ..base import CliContext, run, subcommand

if TYPE_CHECKING:
    import asyncio

    from ...fleet import SecretPrompt
    from ...fleet.core import FleetCore
    from ...servers.watch.server import Reply, WatchServer

SETTINGS_INTERVAL = 2.0
"""Seconds between reads of the settings."""
ANSWER_TIMEOUT = 120.0
"""Seconds, like sshd's LoginGraceTime. While a question is open, its node keeps its old state."""
_MAY_DIFFER = (
    "GRIDTUI_INVENTORY",
    "GRIDTUI_CONFIG",
    "GRIDTUI_READ_ONLY",
    "GRIDTUI_MOUNTINFO",
    "GRIDTUI_SERVICE",
    "ANSIBLE_LOCAL_TEMP",
)
"""Variables that are compared by their effect, have none on a check, or adapt the monitor to its systemd unit."""


@subcommand("watch")
@click.option("--jobs", is_flag=True, help="Also dispatch jobs, like `job dispatch`.")
@click.option("--export", is_flag=True, help="Also serve metrics for Prometheus, like `export`.")
@click.option("--install", is_flag=True, help="Install it as a systemd service, and test its logins and alerts.")
@invocation.notify_option
@click.option("--remove", is_flag=True, help="Stop and remove the service, and its key.")
@click.option("--print-unit", is_flag=True, help="Print the service instead of installing it.")
def command(
    context: CliContext, jobs: bool, export: bool, install: bool, url: str | None, remove: bool, print_unit: bool
) -> int:
    """Monitor all nodes until stopped: record their history and send notifications.

    While it runs, `check` and the dashboard use its connections. It follows changes to the inventory and settings. Without a terminal,
    SIGHUP reconnects, even after rejected logins.
    """
    actions = [name for name, chosen in (("install", install), ("remove", remove), ("print", print_unit)) if chosen]
    if len(actions) > 1:
        raise UsageError("cannot combine --install, --remove and --print-unit")
    url = invocation.parse_notify_option(url, install)
    if actions:
        from ..units import manage_watch_unit
        from .cron import release_key, require_removable_key

        if install:
            _require_roles(context, jobs, export)
        if remove:
            require_removable_key(context)
        status = manage_watch_unit(context, actions[0], ["--jobs"] * jobs + ["--export"] * export, url)
        return release_key(context) if remove else status
    from ..prompts import passphrase_prompt
    from ..service.startup import StartupAlert

    os.environ.pop("GRIDTUI_CONFIG", None)  # `context` has it, and it must not apply to clients
    alert = StartupAlert(context, _log)
    try:
        _require_roles(context, jobs, export)
        fleet = _open_fleet(context, passphrase_prompt(ANSWER_TIMEOUT))
    except Exception as error:
        alert.announce("watch", error)
        raise
    alert.resolve(fleet.settings.notify)
    context.warn_of_network_state()
    root = click.get_current_context().find_root().command
    assert isinstance(root, click.Group)
    try:
        run(_watch(context, fleet, root, jobs, export))
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    except SystemExit as stop:
        if stop.code != exits.TERMINATED:  # which systemd would count as a failure
            raise
    return exits.OK


def _require_roles(context: CliContext, jobs: bool, export: bool) -> None:
    if jobs:
        context.settings().guard.allow_changes()
    if export and not find_spec("prometheus_client"):
        from ..._base.extras import describe_missing

        raise GridtuiError(describe_missing("export"))


def _log(text: str) -> None:
    with suppress(OSError):  # monitoring matters more than its log
        output.note(clean(text))


async def _watch(context: CliContext, fleet: FleetCore, root: click.Group, jobs: bool, export: bool) -> None:
    import asyncio

    from ...servers.watch.server import WatchServer

    hangup = asyncio.Event()
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup
        # On a terminal, the signal means that its window was closed.
        on_hangup = partial(signal.raise_signal, signal.SIGTERM) if any(map(os.isatty, (0, 1, 2))) else hangup.set
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, on_hangup)
    while True:
        fleet.live.notifies = True
        successor = asyncio.create_task(_await_successor(context, fleet, hangup, jobs))
        try:
            await WatchServer(fleet, partial(_answer_check, root), _log, jobs=jobs, export=export).run(successor)
        finally:
            successor.cancel()
        fleet = successor.result()


def _open_fleet(context: CliContext, ask: SecretPrompt | None) -> FleetCore:
    """Raises GridtuiError for everything that would prevent monitoring."""
    from ...monitor import health
    from ...monitor.health.policies import bind_policies

    fleet = context.fleet(ask=ask)
    health.rules_by_node(fleet.nodes.values(), fleet.settings)
    bind_policies(fleet.settings, fleet.inventory)
    return fleet


async def _await_successor(context: CliContext, fleet: FleetCore, hangup: asyncio.Event, jobs: bool) -> FleetCore:
    """Return a new fleet after `hangup`, a change of the settings or a move of the inventory. An invalid one never ends the running one."""
    import asyncio

    from ...inventory.identity import find_move, find_origin
    from ...settings import describe_monitoring

    origin = find_origin(fleet.inventory)

    def reopen(forced: bool) -> FleetCore | None:
        if find_move(fleet.inventory.sources) or find_origin(fleet.inventory) != origin:
            context.sources = fleet.inventory.sources
            forced = True
        new = context.settings()
        old = fleet.access.configured
        changed = describe_monitoring(new) != describe_monitoring(old)
        changed |= jobs and (new.jobs, new.guard) != (old.jobs, old.guard)
        return _open_fleet(context, fleet.access.ask) if forced or changed else None

    reported = ""
    while True:
        with suppress(TimeoutError):
            await asyncio.wait_for(hangup.wait(), SETTINGS_INTERVAL)
        forced = hangup.is_set()
        hangup.clear()
        try:
            successor = await asyncio.to_thread(reopen, forced)
            if successor:
                _log("reloading")
                return successor
        except GridtuiError as error:
            if forced or str(error) != reported:
                _log(f"not reloaded: {(reported := str(error))}")


async def _answer_check(root: click.Group, server: WatchServer, request: Any, reply: Reply) -> None:
    import asyncio

    from ... import inventory
    from ...inventory.identity import is_same_inventory
    from ...monitor import health
    from ...servers.watch.checks import CheckDeclined, describe_age
    from ...settings import describe_monitoring
    from ..service.startup import StartupAlert
    from . import check

    args, directory, environ, terminal = request
    fleet = server.fleet
    cwd = Path(directory)
    if _describe_environment(environ, cwd) != _describe_environment(os.environ, Path()):
        raise CheckDeclined("it has other GRIDTUI_* or ANSIBLE_* variables, directories or ansible.cfg")
    context, options = _parse_check(root, args)
    sources = [cwd / source for source in inventory.find(context.sources, cwd, environ)]
    config = context.config or environ.get("GRIDTUI_CONFIG")
    context.config = cwd / config if config else None
    if options.direct or not await asyncio.to_thread(is_same_inventory, sources, fleet.inventory):
        raise CheckDeclined
    if describe_monitoring(context.settings()) != describe_monitoring(fleet.access.configured):
        raise CheckDeclined("it has other settings")
    warnings: list[str] = []
    outbox = check.open_outbox(context, options)
    report = await server.checks.check(
        options.where,
        options.exclude,
        health.parse_thresholds(options.warn, "--warn"),
        health.parse_thresholds(options.crit, "--crit"),
        damp=options.damped,
        is_unattended=options.damped and not terminal,
        max_runtime=options.max_runtime - check.MIN_RUNTIME,
        all_metrics=options.format in ("json", "prometheus"),
        agent=environ.get("SSH_AUTH_SOCK", ""),
        warnings=[*context.warnings, *fleet.inventory.warnings, *options.warnings],
        on_warning=warnings.append,
    )
    if terminal and (age := describe_age(report)):
        warnings.append(age)
    named = sources if context.sources or environ.get("GRIDTUI_INVENTORY") else ()
    text = check.render_report(report, options, context, fleet, named, terminal and output.allows_colour(environ))
    await reply((int(report.state), text, list(map(clean, warnings)), str(cwd / options.file) if options.file else ""))
    if outbox:
        await asyncio.to_thread(check.start_heartbeat, outbox, server.log)
        await asyncio.to_thread(StartupAlert(context, server.log, environ).resolve, outbox.settings)
        await asyncio.to_thread(check.notify_report, outbox, fleet, report, options, server.log)


def _describe_environment(environ: Mapping[str, str], cwd: Path) -> object:
    """Return what changes the meaning of a command line, other than the names of the inventory and settings."""
    variables = {
        name: value
        for name, value in environ.items()
        if name.startswith(("GRIDTUI_", "ANSIBLE_")) and name not in _MAY_DIFFER
    }
    home = environ.get("HOME", "")
    ansible = cwd / "ansible.cfg"
    return variables, home, environ.get("XDG_CONFIG_HOME") or f"{home}/.config", ansible.exists() and ansible.resolve()


def _parse_check(root: click.Group, args: list[str]) -> tuple[CliContext, Any]:
    from ...servers.watch.checks import CheckDeclined
    from .check import CheckOptions

    if not {"-h", "--help", "--version"}.isdisjoint(args):
        raise CheckDeclined
    context = CliContext(arguments=list(args))
    try:
        outer = root.make_context("gridtui", list(args), obj=context)
        name, *rest = root.make_parser(outer).parse_args(list(args))[1] or [""]
        if name != "check" or not (check := root.get_command(outer, name)):
            raise CheckDeclined
        options = CheckOptions(**check.make_context(name, rest, outer).params)
    except (click.ClickException, click.exceptions.Exit):
        raise CheckDeclined from None
    context.config, context.host_keys = outer.params["config"], outer.params["host_keys"]
    context.monitor_source = outer.params["source"]
    return context, options
