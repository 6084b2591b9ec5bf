"""`gridtui watch`: run or install the background monitor, and answer the checks of other gridtui processes.

While the monitor runs, `gridtui check` is its client: it sends its command line, directory and environment over a
socket (`_base/watch_socket.py`), and prints the answer. The monitor declines a check to which it might give another
answer than the client would get itself. The client then contacts the nodes on its own.

To reload, the monitor opens a new fleet, called the successor, and goes on with that.

A monitor's *roles* are what it does besides monitoring.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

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
    from .check import CheckOptions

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
"""Variables in which a client may differ from the monitor.

They are compared by their effect instead, or have no effect on a check, or adapt the monitor to its systemd unit.
"""


class _Roles(NamedTuple):
    """The values of the options of the same names."""

    jobs: bool
    export: bool
    share: str

    def list_flags(self) -> list[str]:
        flags = []
        if self.jobs:
            flags.append("--jobs")
        if self.export:
            flags.append("--export")
        if self.share:
            flags.append(f"--share={self.share}")
        return flags


@subcommand("watch")
@click.option("--jobs", is_flag=True, help="Also dispatch jobs, like `job dispatch`.")
@click.option("--export", is_flag=True, help="Also serve metrics for Prometheus, like `export`.")
@click.option("--share", default="", metavar="GROUP", help="Be the team's watcher for the logins in this Unix group.")
@click.option("--install", is_flag=True, help="Install it as a systemd service, and test its logins and alerts.")
@invocation.notify_option
@click.option("--remove", is_flag=True, help="Stop and remove the service, and its key.")
@click.option("--print-unit", is_flag=True, help="Print the service instead of installing it.")
def command(
    context: CliContext,
    jobs: bool,
    export: bool,
    install: bool,
    url: str | None,
    remove: bool,
    print_unit: bool,
    share: str = "",
) -> int:
    """Monitor all nodes until stopped: record their history and send notifications.

    While it runs, `check` and the dashboard use its connections. It follows changes to the inventory and settings.
    Without a terminal, SIGHUP reconnects, even after rejected logins.
    """
    actions = []
    if install:
        actions.append("install")
    if remove:
        actions.append("remove")
    if print_unit:
        actions.append("print")
    if len(actions) > 1:
        raise UsageError("cannot combine --install, --remove and --print-unit")
    url = invocation.parse_notify_option(url, install)

    roles = _Roles(jobs, export, share)
    if actions:
        return _manage_service(context, actions[0], roles, url)
    return _run_monitor(context, roles)


def _manage_service(context: CliContext, action: str, roles: _Roles, notify_url: str | None) -> int:
    """Carry out `install`, `remove` or `print` for the monitor's systemd service. Return the exit status.

    A service may log in with an SSH key of its own. `remove` also removes that key, unless another service is
    installed.
    """
    from ..units import manage_watch_unit
    from .cron import release_key, require_removable_key

    flags = roles.list_flags()
    if action == "remove":
        require_removable_key(context)
        manage_watch_unit(context, action, flags, notify_url)  # a failed removal raises an error
        return release_key(context)

    if action == "install":
        _require_roles(context, roles)
    return manage_watch_unit(context, action, flags, notify_url)


def _run_monitor(context: CliContext, roles: _Roles) -> int:
    """Monitor until a signal arrives, and return the exit status.

    If the monitor cannot start while nobody is watching, it sends an alert. The next successful start ends that alert.
    """
    from ..prompts import passphrase_prompt
    from ..service.startup import StartupAlert
    from ..units import require_watcher

    # Click has already read this variable into `context.config`. Remove it, or click would also apply it to the
    # command lines of clients, which this process parses.
    os.environ.pop("GRIDTUI_CONFIG", None)
    alert = StartupAlert(context, _log)
    try:
        _require_roles(context, roles)
        fleet = _open_fleet(context, passphrase_prompt(ANSWER_TIMEOUT))
        if roles.share:
            require_watcher(fleet)
    except Exception as error:
        alert.announce("watch", error)
        raise
    alert.resolve(fleet.settings.notify)
    context.warn_of_network_state()  # warns if the state directory is on a network file system

    root = click.get_current_context().find_root().command  # the command `gridtui` itself
    assert isinstance(root, click.Group)
    try:
        run(_watch(context, fleet, root, roles))
    except KeyboardInterrupt:
        return exits.INTERRUPTED
    except SystemExit as stop:
        if stop.code != exits.TERMINATED:  # after SIGTERM, exit with 0: systemd would count 143 as a failure
            raise
    return exits.OK


def _require_roles(context: CliContext, roles: _Roles) -> None:
    """Raise GridtuiError if the monitor cannot also do what its options ask for."""
    if roles.jobs:
        context.settings().guard.allow_changes()  # raises in read-only mode
    if roles.share:
        from ...servers.watch.team import require_group

        require_group(roles.share)
    if roles.export and not find_spec("prometheus_client"):
        from ..._base.extras import describe_missing

        raise GridtuiError(describe_missing("export"))


def _log(text: str) -> None:
    with suppress(OSError):  # monitoring matters more than its log
        output.note(clean(text))


async def _watch(context: CliContext, fleet: FleetCore, root: click.Group, roles: _Roles) -> None:
    """Run the monitor for ever. After each reload, start it again with the new fleet.

    `root` is click's `gridtui` command, which parses the command lines of clients.
    """
    import asyncio

    from ...servers.watch.server import WatchServer

    hangup = asyncio.Event()
    if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # under nohup, the signal stays ignored
        # On a terminal, the signal means that its window was closed. Otherwise it asks for a reload.
        has_terminal = os.isatty(0) or os.isatty(1) or os.isatty(2)
        on_hangup = partial(signal.raise_signal, signal.SIGTERM) if has_terminal else hangup.set
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, on_hangup)

    while True:
        fleet.live.notifies = True  # send notifications about alerts, if they are configured
        successor = asyncio.create_task(_await_successor(context, fleet, hangup, roles.jobs))
        try:
            on_check = partial(_answer_check, root)
            server = WatchServer(fleet, on_check, _log, jobs=roles.jobs, export=roles.export, share=roles.share)
            await server.run(successor)  # it returns when there is a successor
        finally:
            successor.cancel()
        fleet = successor.result()


def _open_fleet(context: CliContext, ask: SecretPrompt | None) -> FleetCore:
    """Open the fleet, and raise GridtuiError for everything that would prevent monitoring it."""
    from ...monitor import health
    from ...monitor.health.policies import bind_policies

    fleet = context.fleet(ask=ask)
    # These two are called only for their errors.
    health.rules_by_node(fleet.nodes.values(), fleet.settings)
    bind_policies(fleet.settings, fleet.inventory)
    return fleet


async def _await_successor(context: CliContext, fleet: FleetCore, hangup: asyncio.Event, jobs: bool) -> FleetCore:
    """Wait for a reason to reload, and return the new fleet.

    The reasons are `hangup`, a change of the settings, and a move of the inventory. If the new settings or inventory
    are invalid, that is logged, and the running fleet goes on.
    """
    import asyncio

    from ...inventory.identity import find_move, find_origin
    from ...settings import describe_monitoring

    # An inventory's origin is the paths under which gridtui stores its state.
    origin = find_origin(fleet.inventory)

    def reopen_if_needed(is_forced: bool) -> FleetCore | None:
        """Return a new fleet if there is a reason to reload, or else None. This blocks while it reads files."""
        has_moved = bool(find_move(fleet.inventory.sources)) or find_origin(fleet.inventory) != origin
        if has_moved:  # name the old paths, from which `context.fleet` finds out where the inventory is now
            context.sources = fleet.inventory.sources

        new = context.settings()
        old = fleet.access.configured  # the settings with which the running fleet was opened
        monitoring_changed = describe_monitoring(new) != describe_monitoring(old)
        dispatching_changed = jobs and (new.jobs != old.jobs or new.guard != old.guard)
        if is_forced or has_moved or monitoring_changed or dispatching_changed:
            return _open_fleet(context, fleet.access.ask)
        return None

    logged_error = ""
    while True:
        with suppress(TimeoutError):
            await asyncio.wait_for(hangup.wait(), SETTINGS_INTERVAL)
        is_forced = hangup.is_set()
        hangup.clear()
        try:
            successor = await asyncio.to_thread(reopen_if_needed, is_forced)
            if successor:
                _log("reloading")
                return successor
        except GridtuiError as error:
            if is_forced or str(error) != logged_error:  # do not repeat the same error every few seconds
                logged_error = str(error)
                _log(f"not reloaded: {logged_error}")


async def _answer_check(root: click.Group, server: WatchServer, request: Any, reply: Reply) -> None:
    """Do the work of a client's `gridtui check`: check the nodes, `reply` with the report, and then notify.

    The reply is the exit status, the text, the warnings, and the file into which the client writes the text, if any.
    Raises CheckDeclined if the client has to do the check itself.
    """
    import asyncio

    from ...monitor import health
    from ...servers.watch.checks import describe_age
    from ..service.startup import StartupAlert
    from . import check

    args, directory, environ, has_terminal = request
    fleet = server.fleet
    cwd = Path(directory)
    context, options, sources = await _accept_check(root, fleet, args, cwd, environ)

    new_warnings: list[str] = []
    outbox = check.open_outbox(context, options)  # None if this check sends no notifications
    all_warnings = [*context.warnings, *fleet.inventory.warnings, *options.warnings]
    if fleet.live.watcher_error:
        all_warnings.append(fleet.live.watcher_error)
    max_runtime = options.max_runtime - check.MIN_RUNTIME  # end half a second before the client's limit
    own_report = await server.checks.check(
        options.where,
        options.exclude,
        health.parse_thresholds(options.warn, "--warn"),
        health.parse_thresholds(options.crit, "--crit"),
        damp=options.damped,  # with damping, a node's state changes only when two runs in a row agree
        is_unattended=options.damped and not has_terminal,
        max_runtime=max_runtime,
        all_metrics=options.format in ("json", "prometheus"),
        agent=environ.get("SSH_AUTH_SOCK", ""),
        warnings=all_warnings,
        on_warning=new_warnings.append,  # called for each warning that the previous check did not have
    )
    report = await fleet.queries.add_watched_problems(own_report, damp=options.damped, max_runtime=max_runtime)
    if has_terminal:
        age_warnings = (describe_age(report), check.describe_old_checks(report))  # each is empty for recent values
        new_warnings += filter(None, age_warnings)

    # If the user has named the inventory, the commands that the report suggests must name it too.
    is_inventory_named = context.sources or environ.get("GRIDTUI_INVENTORY")
    named_sources = sources if is_inventory_named else ()
    is_coloured = has_terminal and output.allows_colour(environ)
    text = check.render_report(report, options, context, fleet, named_sources, is_coloured)
    output_file = str(cwd / options.file) if options.file else ""
    await reply((int(report.state), text, [clean(warning) for warning in new_warnings], output_file))

    if outbox:
        # As a direct check would: signal the heartbeat services, end any alert about a failed start, and notify.
        await asyncio.to_thread(check.start_heartbeat, outbox, server.log)
        await asyncio.to_thread(StartupAlert(context, server.log, environ).resolve, outbox.settings)
        await asyncio.to_thread(check.notify_report, outbox, fleet, own_report, options, server.log)


async def _accept_check(
    root: click.Group, fleet: FleetCore, args: list[str], cwd: Path, environ: Mapping[str, str]
) -> tuple[CliContext, CheckOptions, list[Path]]:
    """Return the global options of a client's check, its own options, and the files of its inventory.

    Raise CheckDeclined for --direct, and if the client's environment, inventory or settings are not the monitor's.
    """
    import asyncio

    from ... import inventory
    from ...inventory.identity import is_same_inventory
    from ...servers.watch.checks import CheckDeclined
    from ...settings import describe_monitoring

    clients_environment = _describe_environment(environ, cwd)
    own_environment = _describe_environment(os.environ, cwd=Path())
    if clients_environment != own_environment:
        raise CheckDeclined("it has other GRIDTUI_* or ANSIBLE_* variables, directories or ansible.cfg")

    context, options = _parse_check(root, args)
    # Paths are relative to the client's directory.
    sources = [cwd / source for source in inventory.find(context.sources, cwd, environ)]
    config = context.config or environ.get("GRIDTUI_CONFIG")
    context.config = cwd / config if config else None

    if options.direct or not await asyncio.to_thread(is_same_inventory, sources, fleet.inventory):
        raise CheckDeclined
    if describe_monitoring(context.settings()) != describe_monitoring(fleet.access.configured):
        raise CheckDeclined("it has other settings")
    return context, options, sources


def _describe_environment(environ: Mapping[str, str], cwd: Path) -> object:
    """Return a value that is equal for two processes if a command line means the same in both.

    The names of the inventory and of the settings file are not part of it.
    """
    variables = {
        name: value
        for name, value in environ.items()
        if name.startswith(("GRIDTUI_", "ANSIBLE_")) and name not in _MAY_DIFFER
    }
    home = environ.get("HOME", "")
    config_home = environ.get("XDG_CONFIG_HOME") or f"{home}/.config"
    ansible_config = cwd / "ansible.cfg"
    real_ansible_config = ansible_config.resolve() if ansible_config.exists() else None
    return variables, home, config_home, real_ansible_config


def _parse_check(root: click.Group, args: list[str]) -> tuple[CliContext, CheckOptions]:
    """Parse a client's command line without running it. Return the global options, and those of `check`.

    Raise CheckDeclined for another command, for help and for usage errors: the client prints those itself.
    """
    from ...servers.watch.checks import CheckDeclined
    from .check import CheckOptions

    if any(word in ("-h", "--help", "--version") for word in args):
        raise CheckDeclined
    context = CliContext(arguments=list(args))
    try:
        # Parse the global options. The callback of `-i` stores the inventories in `context.sources`.
        root_context = root.make_context("gridtui", list(args), obj=context)
        # Parse them again, to get the `words` that follow them: the subcommand and its arguments.
        _options, words, _order = root.make_parser(root_context).parse_args(list(args))
        if not words or words[0] != "check":
            raise CheckDeclined
        check_command = root.get_command(root_context, "check")
        if not check_command:
            raise CheckDeclined
        check_context = check_command.make_context("check", words[1:], parent=root_context)
        options = CheckOptions(**check_context.params)
    except click.ClickException, click.exceptions.Exit:
        raise CheckDeclined from None

    context.config = root_context.params["config"]
    context.host_keys = root_context.params["host_keys"]
    context.monitor_source = root_context.params["source"]
    return context, options
