"""`gridtui cron`: print, install and verify the crontab line for `gridtui check --changed`, or a systemd timer.

The managed line is the one line of the user's crontab that this command writes. It looks like this:

    * * * * * GRIDTUI_SERVICE=cron /usr/bin/gridtui -i /home/ann/hosts.yaml check --changed # gridtui cron

A service is anything that runs gridtui without the user: that line, or a systemd unit. Services have no SSH agent, so
they may share a dedicated key, which gridtui creates and puts on the nodes.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ...errors import GridtuiError, UsageError
from ...model import amounts, clean
from ...settings import SERVICE_VARIABLE, get_service_key
from .. import exits, invocation, output
from ..base import CliContext, subcommand
from ..service.installed import InstalledCommand, choose_value, open_service_fleet

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ..service.trial import Service

MARK = "# gridtui cron"
"""Shell comment that identifies the managed line."""
SCHEDULES = {
    "1m": "* * * * *",
    **{f"{minutes}m": f"*/{minutes} * * * *" for minutes in (2, 5, 10, 15, 30)},
    "1h": "0 * * * *",
    "1d": "0 7 * * *",
}
"""The crontab's time fields for each value of --every."""
NO_DAEMON = "no cron daemon was found running"
NO_DAEMON_FIX = "sudo service cron start"
_CHECK = "check --changed"
_SCHEDULE = r"\s*(?:@\w+|[^\s#]\S*(?:\s+\S+){4})\s+"
"""Matches the start of a crontab line: a word such as `@daily`, or five time fields such as `*/5 * * * *`."""
_VARIABLE_LINE = r"\s*(?P<name>\w+)\s*=\s*(?P<value>.*?)\s*$"
"""Matches a crontab line that sets a variable, such as `MAILTO = "ann"`."""


class _CronInterval(click.ParamType):  # type: ignore[type-arg]  # as in `cli.base`
    """A duration that equals one of `SCHEDULES`, such as `5 min` or `60m`."""

    name = "duration"
    choices = tuple(SCHEDULES)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            seconds = amounts.parse_duration(value)
        except UsageError as error:
            self.fail(str(error), param, ctx)
        matching = [schedule for schedule in SCHEDULES if amounts.parse_duration(schedule) == seconds]
        if not matching:
            self.fail(f"unsupported interval `{value}`; choose from {', '.join(SCHEDULES)}", param, ctx)
        return matching[0]


@subcommand("cron")
@click.option(
    "--every",
    type=_CronInterval(),
    default="1m",
    show_default=True,
    metavar="TIME",
    help=f"Set the check interval: {', '.join(SCHEDULES)}.",
)
@click.option("--systemd", is_flag=True, help="Use a systemd service and timer instead of the crontab.")
@click.option("--install", is_flag=True, help="Put the line into your crontab, and test its logins and alerts.")
@invocation.notify_option
@click.option("--remove", is_flag=True, help="Remove the line from your crontab, and its key from the nodes.")
def command(context: CliContext, every: str, systemd: bool, install: bool, url: str | None, remove: bool) -> int:
    """Print the crontab line that runs `gridtui check --changed` with the current inventory, settings and state
    directory.

    At a terminal, --install asks where alerts go, and offers a dedicated key if cron cannot log in.
    Other lines of the crontab are never changed.

    With --systemd, the output goes to the journal. Installing and removing the units needs root or sudo.
    """
    if install and remove:
        raise UsageError("cannot combine --install and --remove")
    url = invocation.parse_notify_option(url, install)
    is_default = click.get_current_context().get_parameter_source("every") is click.core.ParameterSource.DEFAULT
    given_every = None if is_default else every

    if remove:
        return _remove_service(context, systemd)
    if systemd:
        from ..units import manage_check_units

        return manage_check_units(context, "install" if install else "print", given_every, url)
    return _print_or_install_line(context, given_every, install, url)


def _remove_service(context: CliContext, systemd: bool) -> int:
    """Remove the systemd units or the managed line, and then the dedicated key. Return the exit status."""
    require_removable_key(context)
    if systemd:
        from ..units import manage_check_units

        manage_check_units(context, "remove", every=None)
    else:
        _update_crontab(line="")  # removes the managed line
    return release_key(context)


def _print_or_install_line(context: CliContext, every: str | None, install: bool, url: str | None) -> int:
    """Build the managed line, and print or install it. Return the exit status.

    An installation keeps the arguments of the previous line. It also keeps that line's schedule and inventory, unless
    the user gives new ones. `every` and `url` are the values of --every and --notify, if they were given.
    """
    previous = _read_managed_line(read_crontab() if install else "")
    schedule = _choose_schedule(every, previous.schedule)
    # `choose_value` tells the user that the previous line's arguments are kept, if it has any.
    choose_value(label="", given=None, installed=previous.arguments)
    fleet = open_service_fleet(context, installed=previous.command)
    line = _build_line(context, fleet, schedule, previous.arguments)
    if install:
        return _install_line(fleet, line, url)

    output.data(line)
    invocation.note_locked_keys(fleet, caller="cron")  # names the nodes whose keys need an SSH agent
    output.note("to add this line, and test its logins and alerts, use --install")
    return exits.OK


def _build_line(context: CliContext, fleet: FleetCore, schedule: str, arguments: str) -> str:
    """Return the managed line. `arguments` is shell text that follows `check --changed`, and may be empty."""
    variables = {SERVICE_VARIABLE: "cron"} | invocation.inherited_variables()
    assignments = [f"{name}={quote(value)}" for name, value in variables.items()]
    program = [quote(word) for word in invocation.build_argv(context, fleet)]
    words = [schedule, *assignments, *program, _CHECK, arguments, MARK]
    return " ".join(word for word in words if word)


def _install_line(fleet: FleetCore, line: str, notify_url: str | None) -> int:
    """Test the line's logins and alerts, and put it into the crontab. Return the exit status of the test."""
    from ..service.setup import prepare_service

    new_crontab = replace_line(read_crontab(), line)
    service = find_service(new_crontab)
    assert service  # we have just added the line
    # This stores the URL, runs the test, and offers the dedicated key if cron cannot log in.
    status = prepare_service(fleet, service, notify_url)
    _update_crontab(line)

    for other, _fault in check_lines(read_crontab()):  # all lines that call gridtui
        if not is_managed(other):
            output.warning(f"your crontab also calls gridtui in `{other}`; fix: crontab -e")
    if is_daemon_missing():
        output.warning(f"{NO_DAEMON}; fix: {NO_DAEMON_FIX}")
    output.data(line)
    return status


class _ManagedLine(NamedTuple):
    """The parts of the managed line, which the user may have edited. The defaults mean that there is no such line."""

    schedule: str = ""
    command: InstalledCommand = InstalledCommand()
    arguments: str = ""
    """What follows `check --changed`."""


def _read_managed_line(crontab: str) -> _ManagedLine:
    """Split the crontab's managed line into its parts. They are empty if it is missing, or cannot be understood."""
    managed = _list_managed_lines(crontab)
    line = managed[0] if managed else ""
    match = re.match(rf"(?P<schedule>{_SCHEDULE}).+ {_CHECK}(?P<arguments>.*){MARK}", line)
    service = find_service(line)
    if match is None or service is None:
        return _ManagedLine()

    variables = {}
    for word in service.argv:  # the command begins with words such as `NAME=value`
        if not re.match(r"\w+=", word):
            break
        name, value = word.split("=", 1)
        variables[name] = value
    installed = InstalledCommand(service.argv, variables)
    return _ManagedLine(match["schedule"].strip(), installed, match["arguments"].strip())


def _choose_schedule(every: str | None, installed: str) -> str:
    """Return the time fields for `--every`, or else the `installed` ones, or else those for every minute.

    `choose_value` prefers the given value, and tells the user whether the installed one is kept or replaced.
    """
    intervals = {schedule: interval for interval, schedule in SCHEDULES.items()}
    is_edited_by_hand = installed and installed not in intervals
    if is_edited_by_hand:
        given = SCHEDULES[every] if every else None
        return choose_value(label="schedule ", given=given, installed=installed) or installed

    interval = choose_value(label="--every ", given=every, installed=intervals.get(installed))
    return SCHEDULES[interval or "1m"]


def find_service(crontab: str) -> Service | None:
    """Describe the managed line as a service that can be tested, in the environment that crontab(5) gives it.

    Return None if there is no such line, or if it cannot be understood.
    """
    from ..service.trial import Service, start_process

    # Start with cron's defaults. The variables that the crontab sets above the managed line apply to it.
    variables = {"PATH": invocation.PATH, "SHELL": "/bin/sh"}
    managed_line = ""
    program = None  # the shell text between the schedule and `check --changed`
    for line in crontab.split("\n"):
        if match := re.match(_VARIABLE_LINE, line):
            variables[match["name"]] = match["value"].strip("\"'")
        elif is_managed(line) and (match := re.match(rf"{_SCHEDULE}(?P<program>.+) {_CHECK}", line)):
            managed_line = line
            program = match["program"].replace(r"\%", "%")  # cron removes this backslash too
            break
    if program is None:
        return None
    try:
        argv = shlex.split(program)
    except ValueError:
        return None  # the user has wrapped the command in another one

    def start(args: list[str]) -> str:
        """Run the line's program as cron would, but with `args` in place of `check --changed`."""
        shell_command = f"{program} {shlex.join(args)}"
        return start_process([variables["SHELL"], "-c", shell_command], variables, str(Path.home()))

    wants_mail = variables.get("MAILTO") != ""  # only an empty MAILTO turns cron's mail off
    can_mail = wants_mail and bool(shutil.which("sendmail", path="/usr/sbin:/usr/lib:/usr/bin"))
    install_command = invocation.build_install_command(argv, "cron", *_find_every_option(managed_line))
    return Service("cron", install=install_command, start=start, mails=can_mail, argv=argv)


def _find_every_option(line: str) -> list[str]:
    """Return the option that gives a line's schedule, such as `["--every=5m"]`. The default needs none."""
    for interval, schedule in SCHEDULES.items():
        if line.startswith(schedule) and interval != "1m":
            return [f"--every={interval}"]
    return []


def is_daemon_missing() -> bool:
    """Whether root's processes are visible and cron is not among them, as in WSL and containers."""
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if b"cron" in (path / "comm").read_bytes():
                return False
    return os.access("/proc/1/comm", os.R_OK)  # if process 1 is hidden from us, a running cron would be too


def require_removable_key(context: CliContext) -> None:
    """Raise UsageError if read-only mode would leave the dedicated key on the nodes after its service is removed."""
    if get_service_key().exists():
        context.settings().guard.allow_changes()  # only a check: it raises in read-only mode


def release_key(context: CliContext) -> int:
    """Remove the dedicated key, unless another service is installed. Return the exit status."""
    if not get_service_key().exists():
        return exits.OK
    from ..service.key import remove_key
    from ..units import list_installed

    services = [unit for unit, _ in list_installed()]
    if shutil.which("crontab"):
        crontab = _run_crontab("-l").stdout.decode(errors="replace")
        if _list_managed_lines(crontab):
            services.append("cron")

    if services:
        names = " and ".join(services)
        output.note(f"the dedicated key stays, for {names}")
    else:
        remove_key(context)
    return exits.OK


def quote(word: str) -> str:
    """Quote a shell word for a crontab, where an unescaped `%` is a newline (crontab(5)).

    The `%` is placed outside the quotes, so the command also works when pasted into a shell.
    """
    invocation.require_printable(word, "a crontab")
    parts = [shlex.quote(part) if part else "" for part in word.split("%")]
    return r"\%".join(parts)


def read_crontab() -> str:
    """Return the user's crontab, or '' if there is none. Raises GridtuiError."""
    done = _run_crontab("-l")
    if done.returncode == 0:
        return os.fsdecode(done.stdout)
    if b"no crontab for" in done.stderr:
        return ""
    raise GridtuiError(f"cannot read your crontab: {_describe_failure(done)}", hint="nothing was changed")


def _update_crontab(line: str) -> None:
    """Install `line`, or remove the managed line if it is empty. Raises GridtuiError."""
    before = read_crontab()
    after = replace_line(before, line)
    if after == before:
        output.note("your crontab is unchanged")
        return

    done = _run_crontab("-", os.fsencode(after))
    if done.returncode:
        raise GridtuiError(f"cannot write your crontab: {_describe_failure(done)}")
    output.note("your crontab is updated")
    if line:
        for old in _list_managed_lines(before):
            output.note(clean(f"the previous line was: {old}"))


def replace_line(crontab: str, line: str) -> str:
    """Replace the managed line with `line`, or append it. An empty `line` removes the managed one."""
    old_lines = crontab.removesuffix("\n").split("\n") if crontab else []
    new_lines = []
    must_add = bool(line)
    for old in old_lines:
        if not is_managed(old):
            new_lines.append(old)
        elif must_add:
            new_lines.append(line)
            must_add = False
    if must_add:
        new_lines.append(line)
    return "".join(f"{text}\n" for text in new_lines)


def _list_managed_lines(crontab: str) -> list[str]:
    return [line for line in crontab.split("\n") if is_managed(line)]


def is_managed(line: str) -> bool:
    """Whether `gridtui cron` created the line and it is not commented out."""
    return line.rstrip().endswith(MARK) and not line.lstrip().startswith("#")


def check_lines(crontab: str) -> Iterator[tuple[str, str]]:
    """Yield each line that calls gridtui, with the reason why it fails in cron, or ''.

    Each line is tested with the PATH that the lines above it have set.
    """
    path = invocation.PATH
    for line in crontab.splitlines():
        if match := re.match(r"\s*PATH\s*=\s*(?P<value>.*?)\s*$", line):
            path = match["value"].strip("\"'")
        elif match := re.match(f"{_SCHEDULE}(?P<command>.+)", line):
            try:
                argv = _split_command(match["command"])
            except ValueError:
                continue  # unclosed quote; sh reports it
            calls_gridtui = invocation.locate_program(argv) is not None
            if calls_gridtui:
                fault = invocation.diagnose(argv, "cron", path)
                yield line, fault


def _split_command(text: str) -> list[str]:
    """Split the command of a crontab line into words and shell operators. Raises ValueError for an unclosed quote."""
    # The command ends at the first `%` without a backslash before it. The rest is its standard input.
    command, *_ = re.split(r"(?<!\\)%", text)
    lexer = shlex.shlex(command.replace(r"\%", "%"), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    return list(lexer)


def _run_crontab(argument: str, text: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run crontab(1): `-l` prints the crontab, and `-` replaces it by `text`. Raises GridtuiError if it cannot run."""
    try:
        return subprocess.run(
            ["crontab", argument],
            input=text,
            capture_output=True,
            check=False,
            timeout=invocation.TIMEOUT,
            env={**os.environ, "LC_ALL": "C"},
        )
    except FileNotFoundError:
        raise GridtuiError("cannot find the crontab program", hint="install the package cron or cronie") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise GridtuiError(f"cannot run crontab: {clean(str(error))}") from None


def _describe_failure(done: subprocess.CompletedProcess[bytes]) -> str:
    message = clean(done.stderr.decode("utf-8", "replace").strip(), 300)
    return message or f"crontab exited with status {done.returncode}"
