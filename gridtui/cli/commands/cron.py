"""`gridtui cron`: print, install and verify the crontab line for `gridtui check --changed`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ... import __version__, amounts
from ...errors import GridtuiError, SshError, UsageError
from ...model import clean
from .. import exits, output
from ..base import CliContext, run, verb

if TYPE_CHECKING:
    from ...fleet import Fleet

MARK = "# gridtui cron"
"""Shell comment that identifies the managed line."""
PATH = "/usr/bin:/bin"
"""Cron's default, see crontab(5)."""
TIMEOUT = 10.0
SCHEDULES = {
    "1m": "* * * * *",
    **{f"{minutes}m": f"*/{minutes} * * * *" for minutes in (2, 5, 10, 15, 30)},
    "1h": "0 * * * *",
    "1d": "0 7 * * *",
}


class _CronInterval(click.ParamType):  # type: ignore[type-arg]  # as in `cli.amounts`
    """A duration that equals one of `SCHEDULES`, such as `5 min` or `60m`."""

    name = "duration"
    choices = tuple(SCHEDULES)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        try:
            seconds = amounts.parse_duration(value)
        except UsageError as error:
            self.fail(str(error), param, ctx)
        found = [one for one in SCHEDULES if amounts.parse_duration(one) == seconds]
        if not found:
            self.fail(f"unsupported interval `{value}`; choose from {', '.join(SCHEDULES)}", param, ctx)
        return found[0]


@verb("cron")
@click.option(
    "--every",
    type=_CronInterval(),
    default="1m",
    show_default=True,
    metavar="TIME",
    help=f"Set the check interval: {', '.join(SCHEDULES)}.",
)
@click.option("--install", is_flag=True, help="Add the line to your crontab, or replace the one added before.")
@click.option("--remove", is_flag=True, help="Remove the line from your crontab.")
def command(context: CliContext, every: str, install: bool, remove: bool) -> int:
    """Print the crontab line that runs `gridtui check --changed` with the current inventory, settings and state directory.

    Cron mails the output: nodes whose state changed. Other lines of the crontab are never changed.
    """
    if install and remove:
        raise UsageError("cannot combine --install and --remove")
    if remove:
        _update_crontab("")
        return exits.OK
    fleet = context.fleet()
    line = f"{SCHEDULES[every]} {_build_command(context, fleet)} {MARK}"
    if install:
        _update_crontab(line)
        for other, _ in check_lines(read_crontab()):
            if not is_managed(other):
                output.warning(f"your crontab also calls gridtui in `{other}`; fix: crontab -e")
    output.data(line)
    for text in run(_collect_warnings(fleet)):
        output.note(f"note: {text}")
    return exits.OK


def _build_command(context: CliContext, fleet: Fleet) -> str:
    """Build a check command that does not depend on the current directory or environment."""
    argv = _find_program()
    for source in fleet.inventory.sources:
        argv += ["-i", os.path.abspath(source)]
    if context.config:
        argv += ["-c", os.path.abspath(context.config)]
    if context.host_keys:
        argv += ["--host-keys", context.host_keys]
    if context.monitor_source:
        argv += ["--source", f"prometheus={fleet.prometheus.url}" if fleet.prometheus else "ssh"]
    variables = [
        f"{name}={quote(os.environ[name])}" for name in ("XDG_STATE_HOME", "XDG_CONFIG_HOME") if os.environ.get(name)
    ]
    return " ".join([*variables, *map(quote, argv), "check", "--changed"])


def _find_program() -> list[str]:
    """Return the invoked script, else the one beside the running Python, else `python -m gridtui`."""
    for script in (Path(sys.argv[0]), Path(sys.executable).with_name("gridtui")):
        if script.name == "gridtui" and os.access(script, os.X_OK):
            return [os.path.abspath(script)]
    return [sys.executable, "-P", "-m", "gridtui"]


def quote(word: str) -> str:
    """Quote a shell word for a crontab, where an unescaped `%` is a newline (crontab(5)).

    The `%` is placed outside the quotes, so the command also works when pasted into a shell.
    """
    if any(ord(char) < 32 for char in word):
        raise UsageError(f"cannot put `{clean(word, 100)}` in a crontab: it contains control characters")
    return r"\%".join(shlex.quote(part) if part else "" for part in word.split("%"))


async def _collect_warnings(fleet: Fleet) -> list[str]:
    """Warn if cron cannot send mail, or if a node has no key that works without an agent."""
    notes = []
    if not shutil.which("sendmail", path="/usr/sbin:/usr/lib:/usr/bin"):
        notes.append("no sendmail found: cron discards the output; fix: install a mail server, such as postfix")
    remote = [node for node in fleet.nodes.values() if not node.local]
    if remote and not fleet.prometheus:
        from ...ssh.keys import Keyring
        from ...ssh.route import RouteCache

        os.environ.pop("SSH_AUTH_SOCK", None)  # as in cron
        keyring, routes = Keyring(), RouteCache(fleet.settings.ssh)
        locked = []
        for node in remote:
            try:
                route = routes.route(node)
            except SshError:
                continue  # the check reports it
            offer = await keyring.offer(
                route.identities, certificates=route.certificates, only=route.identities_only, agent=route.agent
            )
            if not offer.pairs:
                locked.append(node.name)
        await keyring.close()
        if locked:
            notes.append(
                f"cron has no SSH agent, and no key without a passphrase was found for {fleet.fold(locked)};"
                " fix: use such a key, or name an agent's socket with IdentityAgent in ~/.ssh/config"
            )
    return notes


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
    return "".join(f"{one}\n" for one in lines)


def is_managed(line: str) -> bool:
    """Whether `gridtui cron` created the line and it is not commented out."""
    return line.rstrip().endswith(MARK) and not line.lstrip().startswith("#")


def check_lines(crontab: str) -> Iterator[tuple[str, str]]:
    """Yield each line that calls gridtui, with the reason why it fails in cron, or ''."""
    path = PATH
    for line in crontab.splitlines():
        if found := re.match(r"\s*PATH\s*=\s*(.*?)\s*$", line):
            path = found[1].strip("\"'")
        elif found := re.match(r"\s*(?:@\w+|[^\s#]\S*(?:\s+\S+){4})\s+(.+)", line):
            command = re.split(r"(?<!\\)%", found[1])[0].replace(r"\%", "%")
            lexer = shlex.shlex(command, posix=True, punctuation_chars=True)
            lexer.whitespace_split = True
            try:
                argv = list(lexer)
            except ValueError:
                continue  # unclosed quote; sh reports it
            for at, (word, after) in enumerate(pairwise(argv)):
                if Path(word).name == "gridtui" and "=" not in word and after[:1] not in tuple("&|;<>()"):
                    yield line, _diagnose(argv, at, path)
                    break


def _diagnose(argv: list[str], at: int, path: str) -> str:
    """Return why cron cannot run the gridtui at `argv[at]`, or ''."""
    start = at
    if at and argv[at - 1] == "-m":
        start = max((index for index, word in enumerate(argv[:at]) if not word.startswith("-")), default=0)
    program, home = argv[start : at + 1], Path.home()
    try:
        done = subprocess.run(
            [*program, "--version"],
            env={"HOME": str(home), "PATH": path},
            cwd=home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            check=False,
            timeout=TIMEOUT,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"cron cannot start {program[0]}: {getattr(error, 'strerror', None) or 'timed out'}"
    version = done.stdout.decode("utf-8", "replace").strip()
    if version != f"gridtui {__version__}":
        return f"{program[0]} is {version or 'broken'}, and this is gridtui {__version__}"
    for option, value in pairwise(argv[at:]):
        if option in ("-i", "--inventory") and not (home / Path(value).expanduser()).exists():
            return f"inventory {value} does not exist"
    return ""


def _run_crontab(word: str, text: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(
            ["crontab", word],
            input=text,
            capture_output=True,
            check=False,
            timeout=TIMEOUT,
            env={**os.environ, "LC_ALL": "C"},
        )
    except FileNotFoundError:
        raise GridtuiError("cannot find the crontab program", hint="install the package cron or cronie") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise GridtuiError(f"cannot run crontab: {clean(str(error))}") from None


def _describe_failure(done: subprocess.CompletedProcess[bytes]) -> str:
    return clean(done.stderr.decode("utf-8", "replace").strip(), 300) or f"crontab exited with status {done.returncode}"
