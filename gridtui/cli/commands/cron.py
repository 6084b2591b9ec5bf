"""`gridtui cron`: print, install and verify the crontab line for `gridtui check --changed`, or a systemd timer."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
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
    from ..service.trial import Service

MARK = "# gridtui cron"
"""Shell comment that identifies the managed line."""
SCHEDULES = {
    "1m": "* * * * *",
    **{f"{minutes}m": f"*/{minutes} * * * *" for minutes in (2, 5, 10, 15, 30)},
    "1h": "0 * * * *",
    "1d": "0 7 * * *",
}
NO_DAEMON = "no cron daemon was found running", "sudo service cron start"
_CHECK = "check --changed"
_SCHEDULE = r"\s*(?:@\w+|[^\s#]\S*(?:\s+\S+){4})\s+"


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
    """Print the crontab line that runs `gridtui check --changed` with the current inventory, settings and state directory.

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
        require_removable_key(context)
    if systemd:
        from ..units import manage_check_units

        if remove:
            manage_check_units(context, "remove", None)
            return release_key(context)
        return manage_check_units(context, "install" if install else "print", given_every, url)
    if remove:
        _update_crontab("")
        return release_key(context)
    before = _read_managed_line(read_crontab() if install else "")
    schedule = _choose_schedule(given_every, before.schedule)
    choose_value("", None, before.arguments)
    fleet = open_service_fleet(context, before.command)
    variables = {SERVICE_VARIABLE: "cron"} | invocation.inherited_variables()
    assignments = [f"{name}={quote(value)}" for name, value in variables.items()]
    program = map(quote, invocation.build_argv(context, fleet))
    line = " ".join(filter(None, [schedule, *assignments, *program, _CHECK, before.arguments, MARK]))
    if not install:
        output.data(line)
        invocation.note_locked_keys(fleet, "cron")
        output.note("to add this line, and test its logins and alerts, use --install")
        return exits.OK
    from ..service.setup import prepare_service

    service = find_service(replace_line(read_crontab(), line))
    assert service
    status = prepare_service(fleet, service, url)
    _update_crontab(line)
    for other, _ in check_lines(read_crontab()):
        if not is_managed(other):
            output.warning(f"your crontab also calls gridtui in `{other}`; fix: crontab -e")
    if is_daemon_missing():
        output.warning("; fix: ".join(NO_DAEMON))
    output.data(line)
    return status


class _ManagedLine(NamedTuple):
    """The parts of the line that `--install` has written, and that the user may have edited. The defaults stand for no line."""

    schedule: str = ""
    command: InstalledCommand = InstalledCommand()
    arguments: str = ""
    """What follows `check --changed`."""


def _read_managed_line(crontab: str) -> _ManagedLine:
    line = next(filter(is_managed, crontab.split("\n")), "")
    match = re.match(rf"({_SCHEDULE})(.+) {_CHECK}(.*){MARK}", line)
    service = find_service(line)
    if match is None or service is None:
        return _ManagedLine()
    assignments = takewhile(lambda word: re.match(r"\w+=", word), service.argv)
    variables = dict(word.split("=", 1) for word in assignments)
    return _ManagedLine(match[1].strip(), InstalledCommand(service.argv, variables), match[3].strip())


def _choose_schedule(every: str | None, installed: str) -> str:
    """Return the schedule for `--every`, or else the installed one."""
    intervals = {schedule: name for name, schedule in SCHEDULES.items()}
    if installed and installed not in intervals:  # edited by hand
        return choose_value("schedule ", SCHEDULES[every] if every else None, installed) or installed
    return SCHEDULES[choose_value("--every ", every, intervals.get(installed)) or "1m"]


def find_service(crontab: str) -> Service | None:
    """Describe the managed line, with the environment that crontab(5) gives it."""
    from ..service.trial import Service, start_process

    variables = {"PATH": invocation.PATH, "SHELL": "/bin/sh"}
    for line in crontab.split("\n"):
        if match := re.match(r"\s*(\w+)\s*=\s*(.*?)\s*$", line):
            variables[match[1]] = match[2].strip("\"'")
        elif is_managed(line) and (match := re.match(rf"{_SCHEDULE}(.+) {_CHECK}", line)):
            break
    else:
        return None
    program = match[1].replace(r"\%", "%")
    every = [f"--every={name}" for name, text in SCHEDULES.items() if line.startswith(text) and name != "1m"]
    try:
        argv = shlex.split(program)
    except ValueError:
        return None  # the user has wrapped the command in another one

    def start(args: list[str]) -> str:
        return start_process([variables["SHELL"], "-c", f"{program} {shlex.join(args)}"], variables, str(Path.home()))

    mails = variables.get("MAILTO") != "" and bool(shutil.which("sendmail", path="/usr/sbin:/usr/lib:/usr/bin"))
    return Service("cron", invocation.build_install_command(argv, "cron", *every), start, mails=mails, argv=argv)


def is_daemon_missing() -> bool:
    """Whether root's processes are visible and cron is not among them, as in WSL and containers."""
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if b"cron" in (path / "comm").read_bytes():
                return False
    return os.access("/proc/1/comm", os.R_OK)


def require_removable_key(context: CliContext) -> None:
    """Raise UsageError if read-only mode would leave the dedicated key on the nodes after its service is removed."""
    if get_service_key().exists():
        context.settings().guard.allow_changes()


def release_key(context: CliContext) -> int:
    """Remove the dedicated key, unless another service is installed."""
    if get_service_key().exists():
        from ..service.key import remove_key
        from ..units import list_installed

        users = [unit for unit, _ in list_installed()]
        if shutil.which("crontab") and any(
            map(is_managed, _run_crontab("-l").stdout.decode(errors="replace").split("\n"))
        ):
            users.append("cron")
        if users:
            output.note(f"the dedicated key stays, for {' and '.join(users)}")
        else:
            remove_key(context)
    return exits.OK


def quote(word: str) -> str:
    """Quote a shell word for a crontab, where an unescaped `%` is a newline (crontab(5)).

    The `%` is placed outside the quotes, so the command also works when pasted into a shell.
    """
    invocation.require_printable(word, "a crontab")
    return r"\%".join(shlex.quote(part) if part else "" for part in word.split("%"))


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
    for old in filter(is_managed, before.split("\n") if line else ()):
        output.note(clean(f"the previous line was: {old}"))


def replace_line(crontab: str, line: str) -> str:
    """Replace the managed line with `line`, or append it. An empty `line` removes the managed one."""
    lines = []
    for old in crontab.removesuffix("\n").split("\n") if crontab else ():
        if not is_managed(old):
            lines.append(old)
        elif line:
            lines.append(line)
            line = ""
    if line:
        lines.append(line)
    return "".join(f"{line}\n" for line in lines)


def is_managed(line: str) -> bool:
    """Whether `gridtui cron` created the line and it is not commented out."""
    return line.rstrip().endswith(MARK) and not line.lstrip().startswith("#")


def check_lines(crontab: str) -> Iterator[tuple[str, str]]:
    """Yield each line that calls gridtui, with the reason why it fails in cron, or ''."""
    path = invocation.PATH
    for line in crontab.splitlines():
        if match := re.match(r"\s*PATH\s*=\s*(.*?)\s*$", line):
            path = match[1].strip("\"'")
        elif match := re.match(f"{_SCHEDULE}(.+)", line):
            command = re.split(r"(?<!\\)%", match[1])[0].replace(r"\%", "%")
            lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
            lexer.whitespace_split = True
            try:
                argv = list(lexer)
            except ValueError:
                continue  # unclosed quote; sh reports it
            if invocation.locate_program(argv) is not None:
                yield line, invocation.diagnose(argv, "cron", path)


def _run_crontab(word: str, text: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(
            ["crontab", word],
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
    return clean(done.stderr.decode("utf-8", "replace").strip(), 300) or f"crontab exited with status {done.returncode}"
