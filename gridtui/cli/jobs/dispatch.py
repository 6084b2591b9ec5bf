"""`gridtui job dispatch`: run the dispatcher in the foreground, or install it as a systemd user unit."""

from __future__ import annotations

import asyncio
import getpass
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..._base.store import files
from ...errors import LockedError, UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, run, verb
from ..interrupts import InterruptHandler
from . import formats

if TYPE_CHECKING:
    from ..._base.fanout import Stop
    from ...fleet.core import Fleet

UNIT_NAME = "gridtui-jobs.service"
_TEMPLATE = Path(__file__).with_name(UNIT_NAME)
_INHERITED_VARIABLES = ("XDG_STATE_HOME", "XDG_CONFIG_HOME", "GRIDTUI_CONFIG", "GRIDTUI_HOST_KEYS")
"""Environment variables that select the queue and the settings."""
_ENGINE_VARIABLES = ("KUBECONFIG", "SLURM_CONF", "CONDOR_CONFIG")
"""Without these, the unit could send jobs to another cluster than this shell does."""
_SYSTEMCTL_TIMEOUT = 30.0


def _build_unit(context: CliContext) -> str:
    """Build the unit file with the inventory and settings of this invocation."""
    from ... import inventory

    args = [sys.executable, "-P", "-m", "gridtui"]
    for source in inventory.find(context.sources):
        args += ["-i", str(source.absolute())]
    if context.config:
        args += ["-c", str(context.config.absolute())]
    if context.host_keys:
        args += ["--host-keys", context.host_keys]
    if context.monitor_source:
        if context.monitor_source != "ssh":
            from ...monitor.prometheus.client import parse_source

            parse_source(context.monitor_source, secure=True)  # a password must not reach the file
        args += ["--source", context.monitor_source]
    args += ["job", "dispatch", "--standby"]
    names = [*_INHERITED_VARIABLES, *_ENGINE_VARIABLES]
    if any(map(shutil.which, ("sbatch", "condor_submit"))) or os.environ.get("KUBECONFIG"):
        names.append("PATH")  # schedulers and credential plug-ins are often outside systemd's
    lines = [f"Environment={_quote(f'{name}={os.environ[name]}')}" for name in names if os.environ.get(name)]
    found = _TEMPLATE.read_text().replace("@COMMAND@", " ".join(_quote(word, dollar=True) for word in args))
    return found.replace("@ENVIRONMENT@\n", "".join(f"{line}\n" for line in lines))


def _quote(word: str, *, dollar: bool = False) -> str:
    """Quote a word per systemd.syntax(7), escaping specifiers and, with `dollar`, variables (systemd.service(5))."""
    if any(ord(char) < 32 or ord(char) == 127 for char in word):
        raise UsageError(f"cannot use `{clean(word, 100)}` in a systemd unit: it contains control characters")
    escaped = word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped.replace("$", "$$") if dollar else escaped}"'


def _unit_path() -> Path:
    """Return the path of the user unit, per systemd.unit(5)."""
    base = os.environ.get("XDG_CONFIG_HOME", "")
    return (Path(base) if base.startswith("/") else Path.home() / ".config") / "systemd" / "user" / UNIT_NAME


def _install_unit(context: CliContext) -> int:
    """Write, enable and start the unit, and return the exit status. Idempotent."""
    context.settings().guard.allow_changes()
    path = _unit_path()
    path.parent.mkdir(parents=True, exist_ok=True)
    files.write(path, _build_unit(context), 0o644)
    output.note(f"wrote {path}")
    for args in (["daemon-reload"], ["enable", UNIT_NAME], ["restart", UNIT_NAME]):
        if reason := _systemctl(args):
            output.warning(f"cannot start the unit: {reason}")
            output.note(f"fix: systemctl --user daemon-reload && systemctl --user enable --now {UNIT_NAME}")
            return exits.FAILED
    output.note(f"enabled and started: systemctl --user status {UNIT_NAME}; journalctl --user -u {UNIT_NAME}")
    if not _lingers():
        output.note("the unit stops when you log out; `loginctl enable-linger` keeps it running")
    output.note("the unit has no SSH agent and cannot prompt, so it needs a key without a passphrase")
    return exits.OK


def _remove_unit() -> int:
    """Stop and remove the unit, and return the exit status."""
    path = _unit_path()
    if not path.exists():
        output.note(f"{path} does not exist")
        return exits.OK
    reason = _systemctl(["disable", "--now", UNIT_NAME])
    path.unlink(missing_ok=True)
    if reason or (reason := _systemctl(["daemon-reload"])):
        output.warning(f"cannot stop the unit: {reason}; its dispatcher may still be running")
        return exits.FAILED
    output.note(f"removed {path}")
    return exits.OK


def _systemctl(args: list[str]) -> str:
    """Run `systemctl --user` and return its error message, or "" on success."""
    try:
        done = subprocess.run(
            ["systemctl", "--user", *args],
            capture_output=True,
            timeout=_SYSTEMCTL_TIMEOUT,
            check=False,
            stdin=subprocess.DEVNULL,
        )
    except FileNotFoundError:
        return "systemctl not found"
    except subprocess.TimeoutExpired:
        return "systemctl timed out"
    if done.returncode == 0:
        return ""
    lines = done.stderr.decode("utf-8", "replace").strip().splitlines()
    return clean(lines[0] if lines else f"systemctl exited with {done.returncode}", 200)


def _lingers() -> bool:
    """Whether the user's units run without a login."""
    return (Path("/var/lib/systemd/linger") / getpass.getuser()).exists()


_INTERVAL = 1.0
"""Seconds between status updates, and between attempts to take the lease."""


@verb("dispatch")
@click.option("--until-done", is_flag=True, help="Exit when no runnable job is left.")
@click.option("--standby", is_flag=True, help="Wait for the running dispatcher to exit, then take over.")
@click.option("--install-unit", is_flag=True, help="Install and start a systemd user unit that dispatches.")
@click.option("--remove-unit", is_flag=True, help="Stop and remove the systemd unit.")
@click.option("--print-unit", is_flag=True, help="Print the systemd unit.")
def dispatch_command(
    context: CliContext, until_done: bool, standby: bool, install_unit: bool, remove_unit: bool, print_unit: bool
) -> int:
    """Start jobs, monitor them and fetch their outputs until stopped. One dispatcher runs at a time, and nothing is lost if it dies.

    The dashboard and `gridtui job wait` also dispatch while they run. Ctrl-C stops the dispatcher, not the jobs.
    """
    if install_unit + remove_unit + print_unit + (until_done or standby) > 1:
        raise UsageError("cannot combine --install, --remove or --print-unit with other options")
    if print_unit:
        output.data(_build_unit(context))
        return exits.OK
    if install_unit:
        return _install_unit(context)
    if remove_unit:
        return _remove_unit()
    from ..prompts import passphrase_prompt

    fleet = context.fleet(ask=passphrase_prompt())
    context.warn_of_network_state()
    fleet.require_writable()
    return run(_dispatch(fleet, until_done, standby))


async def _dispatch(fleet: Fleet, until_done: bool, standby: bool) -> int:
    from ..._base.fanout import Stop

    stop = Stop()
    signals = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    interrupts = InterruptHandler(stop, "running jobs continue", lambda: output.progress(""), signals)
    task = asyncio.create_task(_run_dispatcher(fleet, stop, until_done, standby))

    def cancel_on_repeat() -> None:
        if stop.count > 1:
            task.cancel()

    def on_warning(text: str) -> None:
        output.progress("")
        output.note(text)

    stop.listen(cancel_on_repeat)
    fleet.jobs.on_warning = on_warning
    reporters = [asyncio.create_task(part(fleet)) for part in (_show_counts, _warn_session_bound)]
    try:
        await task
    except asyncio.CancelledError:
        if not stop.count:
            raise
    finally:
        for part in reporters:
            part.cancel()
        output.progress("")
        await fleet.close()
    return interrupts.status if stop.count else exits.OK


async def _run_dispatcher(fleet: Fleet, stop: Stop, until_done: bool, standby: bool) -> None:
    """Run the dispatcher. With `standby`, wait for the lease first."""
    reported = False
    while not stop.count:
        try:
            await fleet.jobs.dispatch(stop, until_done=until_done)
            return
        except LockedError as error:
            if not standby:
                raise LockedError(
                    _describe_dispatcher(fleet) or str(error.message), hint="--standby waits until it ends"
                ) from None
        if not reported:
            reported = True
            output.note(f"standing by: {_describe_dispatcher(fleet) or 'another dispatcher is running'}")
        await asyncio.sleep(_INTERVAL)


def _describe_dispatcher(fleet: Fleet) -> str:
    holder = fleet.jobs.dispatcher_info()
    return "" if holder is None else clean(f"process {holder.pid} on {holder.host} is already dispatching")


async def _warn_session_bound(fleet: Fleet) -> None:
    """Warn once about each node whose jobs do not outlive this process."""
    reported: set[str] = set()
    while True:
        holder = fleet.jobs.dispatcher_info()
        ours = holder.fleeting if holder is not None and holder.pid == os.getpid() else {}
        if new := {name: reason for name, reason in ours.items() if name not in reported}:
            reported |= new.keys()
            output.progress("")
            for line in formats.session_bound_warnings(new, fleet.fold):
                output.warning(line)
        await asyncio.sleep(_INTERVAL)


async def _show_counts(fleet: Fleet) -> None:
    """Show job counts on a terminal."""
    while output.live():
        counts = fleet.jobs.counts()
        live = {state: count for state, count in counts.items() if state in formats.ACTIVE}
        ended = formats.count_ended(counts)
        output.progress(
            f"dispatching: {formats.format_counts(live) or 'nothing to do'}{f'; {ended:,} ended' if ended else ''}"
        )
        await asyncio.sleep(_INTERVAL)
