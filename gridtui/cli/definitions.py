"""Command definitions that let Icinga 2 and Nagios run `gridtui check`: build them, and verify installed ones."""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from ..settings import config_folder
from . import invocation
from .base import CliContext

MARK = "# Written by `gridtui generate`. Keep hosts and services in other files."
FOLDERS = {
    "icinga": ("/etc/icinga2",),
    "nagios": ("/etc/nagios4", "/etc/nagios", "/etc/nagios-plugins/config", "/usr/local/nagios/etc"),
}
_ICINGA_STRING = r'"(?:[^"\\]|\\.)*"'
_ICINGA_ARGUMENTS = """\
  arguments = {
    "--where" = "$gridtui_where$"
    "--except" = "$gridtui_except$"
    "--warn" = "$gridtui_warn$"
    "--crit" = "$gridtui_crit$"
  }
"""


def build(context: CliContext, kind: str, where: str, exclude: str) -> str:
    """Return the definitions for `icinga` or `nagios`. Raises SelectionError for an invalid selection."""
    from ..inventory import select

    fleet = context.fleet()
    for selection in filter(None, (where, exclude)):
        select(selection, fleet.inventory)
    # The monitoring system's user has another home, and keeps its state there.
    if not context.config and (default := config_folder() / "config.toml").exists():
        context = replace(context, config=default)
    argv = [*invocation.build_argv(context, fleet), "check", "--format", "nagios"]
    for word in (*argv, where, exclude):
        invocation.require_printable(word, "a command definition")
    return (_build_icinga if kind == "icinga" else _build_nagios)(argv, where, exclude)


def _build_icinga(argv: list[str], where: str, exclude: str) -> str:
    def quote(word: str) -> str:
        return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("$", "$$") + '"'

    defaults = (("where", where), ("except", exclude))
    return (
        f'{MARK}\n# In a service: check_command = "gridtui", and optionally vars.gridtui_where = "@web".\n'
        f'object CheckCommand "gridtui" {{\n  command = [ {", ".join(map(quote, argv))} ]\n{_ICINGA_ARGUMENTS}'
        + "".join(f"  vars.gridtui_{name} = {quote(value)}\n" for name, value in defaults if value)
        + "}"
    )


def _build_nagios(argv: list[str], where: str, exclude: str) -> str:
    def quote(words: list[str]) -> str:
        return shlex.join(words).replace("$", "$$").replace(";", r"\;")

    argv = [*argv, "--except", exclude] if exclude else argv
    commands = {
        "check_gridtui": quote([*argv, "--where", where] if where else argv),
        "check_gridtui_nodes": f"{quote(argv)} --where '$ARG1$'",
    }
    return f"{MARK}\n# In a service: check_command check_gridtui, or check_gridtui_nodes!@web\n" + "\n".join(
        f"define command {{\n    command_name {name}\n    command_line {line}\n}}\n" for name, line in commands.items()
    )


def diagnose_definitions(folders: Mapping[str, Sequence[str]] = FOLDERS) -> Iterator[tuple[str, bool, str, str]]:
    """Yield (kind, ok, text, fix) for each readable file that defines a call of gridtui.

    The calls are not run: the monitoring system's user can often edit these files.
    """
    for kind, roots in folders.items():
        pattern = "*.conf" if kind == "icinga" else "*.cfg"
        for path in sorted(path for root in roots for path in Path(root).rglob(pattern) if os.path.isfile(path)):
            try:
                text = os.fsdecode(path.read_bytes())
            except OSError:
                continue
            calls = [argv for argv in _parse_commands(kind, text) if invocation.locate_program(argv) is not None]
            if not calls:
                continue
            file = shlex.quote(str(path))
            fault = next(filter(None, map(_find_fault, calls)), "")
            if fault:
                rewrite = f"gridtui generate {kind} | sudo tee {file}"
                edit = f"sudoedit {file}, with the definition printed by: gridtui generate {kind}"
                yield kind, False, f"{path}: {fault}", rewrite if text.startswith(MARK) else edit
            elif denied := next(filter(None, map(_find_denied, calls)), None):
                user, name = denied
                fix = f"move it, or grant access to it and its directories; see: namei -l {shlex.quote(name)}"
                yield kind, False, f"{path}: the user {user} cannot read {name}", fix
            else:
                yield kind, True, f"{path} calls this gridtui", ""


def _parse_commands(kind: str, text: str) -> Iterator[list[str]]:
    """Yield the command lines of a configuration file, except those that depend on constants or macros for the program."""
    if kind == "icinga":
        for array in re.findall(rf"^\s*command\s*=\s*\[((?:[\s,]|{_ICINGA_STRING})*)\]", text, re.MULTILINE):
            words = re.findall(_ICINGA_STRING, array)
            yield [re.sub(r"\\(.)", r"\1", word[1:-1]).replace("$$", "$") for word in words]
        return
    for line in re.findall(r"^\s*command_line\s+([^$\s].*)", text, re.MULTILINE):
        with contextlib.suppress(ValueError):
            yield shlex.split(re.split(r"(?<!\\);", line)[0].replace(r"\;", ";").replace("$$", "$"))


def _find_fault(argv: list[str]) -> str:
    program = invocation.extract_program(argv)[0]
    this = invocation.find_program()[0]
    path = shutil.which(program)
    if not path:
        return f"cannot find the program {program}"
    beside_python = Path(sys.executable).parent in (Path(path).parent, Path(path).resolve().parent)
    if not beside_python and not os.path.samefile(path, this):
        return f"it calls {program}, and this gridtui is {this}"
    missing = (name for name in invocation.list_files(argv) if os.path.isabs(name) and not os.path.exists(name))
    return next((f"{name} does not exist" for name in missing), "")


def _find_denied(argv: list[str]) -> tuple[str, str] | None:
    """Return the monitoring system's user and a file that it cannot read. Only root can test that."""
    if os.geteuid() or argv[0] != invocation.extract_program(argv)[0]:  # a wrapper such as sudo can change the user
        return None
    for user in ("nagios", "icinga"):
        with contextlib.suppress(KeyError, OSError):
            account = pwd.getpwnam(user)
            groups = os.getgrouplist(user, account.pw_gid)
            for name in filter(os.path.isabs, [argv[0], *invocation.list_files(argv)]):
                test = ["test", "-r", name]
                if subprocess.run(test, user=user, group=account.pw_gid, extra_groups=groups, check=False).returncode:
                    return user, name
    return None
