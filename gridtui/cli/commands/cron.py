"""`gridtui cron`: print, install and verify the crontab line for `gridtui check --changed`, or a systemd timer."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from typing import Any

import click

from ...errors import GridtuiError, UsageError
from ...model import amounts, clean
from .. import exits, invocation, output
from ..base import CliContext, subcommand

MARK = "# gridtui cron"
"""Shell comment that identifies the managed line."""
SCHEDULES = {
    "1m": "* * * * *",
    **{f"{minutes}m": f"*/{minutes} * * * *" for minutes in (2, 5, 10, 15, 30)},
    "1h": "0 * * * *",
    "1d": "0 7 * * *",
}
CALENDARS = {
    **{f"{minutes}m": f"*:0/{minutes}" for minutes in (1, 2, 5, 10, 15, 30)},
    "1h": "hourly",
    "1d": "07:00",
}
"""The same schedules for systemd."""


class _CronInterval(click.ParamType):  # type: ignore[type-arg]  # as in `cli.amounts`
    """A duration that equals one of `SCHEDULES`, such as `5 min` or `60m`."""

    name = "duration"
    choices = tuple(SCHEDULES)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            seconds = amounts.parse_duration(value)
        except UsageError as error:
            self.fail(str(error), param, ctx)
        found = [schedule for schedule in SCHEDULES if amounts.parse_duration(schedule) == seconds]
        if not found:
            self.fail(f"unsupported interval `{value}`; choose from {', '.join(SCHEDULES)}", param, ctx)
        return found[0]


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
@click.option("--install", is_flag=True, help="Add the line to your crontab, or replace the one added before.")
@click.option("--remove", is_flag=True, help="Remove the line from your crontab.")
def command(context: CliContext, every: str, systemd: bool, install: bool, remove: bool) -> int:
    """Print the crontab line that runs `gridtui check --changed` with the current inventory, settings and state directory.

    Cron mails the output: nodes whose state changed. Other lines of the crontab are never changed.

    With --systemd, the output goes to the journal. Installing and removing the units needs root or sudo.
    """
    if install and remove:
        raise UsageError("cannot combine --install and --remove")
    if systemd:
        from ..units import manage_check_units

        return manage_check_units(context, "install" if install else "remove" if remove else "print", CALENDARS[every])
    if remove:
        _update_crontab("")
        return exits.OK
    fleet = context.fleet()
    variables = [f"{name}={quote(value)}" for name, value in invocation.inherited_variables().items()]
    argv = [*invocation.build_argv(context, fleet), "check", "--changed"]
    line = " ".join([SCHEDULES[every], *variables, *map(quote, argv), MARK])
    if install:
        _update_crontab(line)
        for other, _ in check_lines(read_crontab()):
            if not is_managed(other):
                output.warning(f"your crontab also calls gridtui in `{other}`; fix: crontab -e")
    output.data(line)
    if not shutil.which("sendmail", path="/usr/sbin:/usr/lib:/usr/bin"):
        output.note("note: no sendmail found: cron discards the output; fix: install a mail server, such as postfix")
    invocation.note_locked_keys(fleet, "cron")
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
        elif match := re.match(r"\s*(?:@\w+|[^\s#]\S*(?:\s+\S+){4})\s+(.+)", line):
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
