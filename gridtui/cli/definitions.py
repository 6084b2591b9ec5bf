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
"""A string in double quotes, in which a backslash escapes the next character."""
_ICINGA_COMMAND = rf"^\s*command\s*=\s*\[((?:[\s,]|{_ICINGA_STRING})*)\]"
"""Matches `command = [ "/usr/bin/gridtui", "check" ]`, if the array has only strings. The group is its content."""
_NAGIOS_COMMAND = r"^\s*command_line\s+([^$\s].*)"
"""Matches `command_line /usr/bin/gridtui check`, unless the command begins with a macro such as `$USER1$`."""
_ICINGA_ARGUMENTS = """\
  arguments = {
    "--where" = "$gridtui_where$"
    "--except" = "$gridtui_except$"
    "--warn" = "$gridtui_warn$"
    "--crit" = "$gridtui_crit$"
  }
"""


def build(context: CliContext, kind: str, where: str, exclude: str) -> str:
    """Return the text of the definitions for the `kind` of system: `icinga` or `nagios`.

    They check the nodes that `where` (-w) and `exclude` (-x) select. Raises SelectionError for an invalid selection.
    """
    from ..inventory import select

    fleet = context.fleet()
    for selection in (where, exclude):
        if selection:
            select(selection, fleet.inventory)  # raises if it is invalid

    # Icinga and Nagios run as a user with another home directory, who would not find our settings file.
    # So name that file in the command. We name no state directory: that user has its own.
    if not context.config:
        default_config = config_folder() / "config.toml"
        if default_config.exists():
            context = replace(context, config=default_config)
    program_and_global_options = invocation.build_argv(context, fleet)
    argv = [*program_and_global_options, "check", "--format", "nagios"]
    for word in (*argv, where, exclude):
        invocation.require_printable(word, "a command definition")

    if kind == "icinga":
        return _build_icinga(argv, where, exclude)
    return _build_nagios(argv, where, exclude)


def _build_icinga(argv: list[str], where: str, exclude: str) -> str:
    """Return a CheckCommand that runs `argv`. `where` and `exclude` become defaults, which a service can override."""

    def quote(word: str) -> str:
        # Icinga would take a single `$` for the start of a macro.
        return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("$", "$$") + '"'

    command = ", ".join(map(quote, argv))
    text = (
        f"{MARK}\n"
        '# In a service: check_command = "gridtui", and optionally vars.gridtui_where = "@web".\n'
        'object CheckCommand "gridtui" {\n'
        f"  command = [ {command} ]\n"
        f"{_ICINGA_ARGUMENTS}"
    )
    if where:
        text += f"  vars.gridtui_where = {quote(where)}\n"
    if exclude:
        text += f"  vars.gridtui_except = {quote(exclude)}\n"
    return text + "}"


def _build_nagios(argv: list[str], where: str, exclude: str) -> str:
    """Return two commands that run `argv`: one for the selection `where`, and one that takes it as an argument."""

    def quote(words: list[str]) -> str:
        # For Nagios, a single `$` begins a macro, and a plain `;` a comment.
        return shlex.join(words).replace("$", "$$").replace(";", r"\;")

    def define(name: str, line: str) -> str:
        return f"define command {{\n    command_name {name}\n    command_line {line}\n}}\n"

    if exclude:
        argv = [*argv, "--except", exclude]
    argv_with_selection = [*argv, "--where", where] if where else argv
    definitions = [
        define("check_gridtui", quote(argv_with_selection)),
        define("check_gridtui_nodes", f"{quote(argv)} --where '$ARG1$'"),
    ]
    heading = f"{MARK}\n# In a service: check_command check_gridtui, or check_gridtui_nodes!@web\n"
    return heading + "\n".join(definitions)


def diagnose_definitions(folders: Mapping[str, Sequence[str]] = FOLDERS) -> Iterator[tuple[str, bool, str, str]]:
    """Yield (kind, ok, text, fix) for each readable file that defines a call of gridtui.

    `folders` has the configuration directories of each kind of system: `icinga` and `nagios`. `ok` says whether the
    calls can work, `text` describes that, and `fix` is empty if they can.

    The calls are not run: the monitoring system's user can often edit these files.
    """
    for kind, roots in folders.items():
        for path in _list_config_files(kind, roots):
            try:
                content = os.fsdecode(path.read_bytes())
            except OSError:
                continue
            commands = _parse_icinga_commands(content) if kind == "icinga" else _parse_nagios_commands(content)
            # `locate_program` returns None for a command line that does not call gridtui.
            calls = [argv for argv in commands if invocation.locate_program(argv) is not None]
            if calls:
                ok, text, fix = _diagnose_file(kind, path, calls, is_generated=content.startswith(MARK))
                yield kind, ok, text, fix


def _list_config_files(kind: str, roots: Sequence[str]) -> list[Path]:
    pattern = "*.conf" if kind == "icinga" else "*.cfg"
    paths = []
    for root in roots:
        paths += [path for path in Path(root).rglob(pattern) if os.path.isfile(path)]
    return sorted(paths)


def _diagnose_file(kind: str, path: Path, calls: Sequence[list[str]], is_generated: bool) -> tuple[bool, str, str]:
    """Return whether a file's calls of gridtui can work, a description, and the fix.

    `is_generated` says that `gridtui generate` has written the whole file, so that the fix may replace it.
    """
    for argv in calls:
        fault = _find_fault(argv)
        if fault:
            file = shlex.quote(str(path))
            rewrite = f"gridtui generate {kind} | sudo tee {file}"
            edit = f"sudoedit {file}, with the definition printed by: gridtui generate {kind}"
            return False, f"{path}: {fault}", rewrite if is_generated else edit

    for argv in calls:
        denied = _find_denied(argv)
        if denied:
            user, name = denied
            fix = f"move it, or grant access to it and its directories; see: namei -l {shlex.quote(name)}"
            return False, f"{path}: the user {user} cannot read {name}", fix
    return True, f"{path} calls this gridtui", ""


def _parse_icinga_commands(text: str) -> Iterator[list[str]]:
    """Yield the command lines in a configuration file of Icinga, except those that use constants."""

    def unquote(string: str) -> str:
        without_backslashes = re.sub(r"\\(.)", r"\1", string[1:-1])
        return without_backslashes.replace("$$", "$")

    for array in re.findall(_ICINGA_COMMAND, text, re.MULTILINE):
        yield [unquote(string) for string in re.findall(_ICINGA_STRING, array)]


def _parse_nagios_commands(text: str) -> Iterator[list[str]]:
    """Yield the command lines in a configuration file of Nagios, except those that begin with a macro."""
    for line in re.findall(_NAGIOS_COMMAND, text, re.MULTILINE):
        command = re.split(r"(?<!\\);", line)[0]  # a `;` begins a comment, unless it has a backslash
        with contextlib.suppress(ValueError):  # skip a line with an unclosed quote
            yield shlex.split(command.replace(r"\;", ";").replace("$$", "$"))


def _find_fault(argv: list[str]) -> str:
    """Return why a command line would not run this gridtui with existing files, or "" if it would."""
    # A "program" is either gridtui's script, or the Python of `python -m gridtui`.
    program = invocation.extract_program(argv)[0]  # the one that the command line calls
    this_program = invocation.find_program()[0]  # the one of the gridtui that is running now
    path = shutil.which(program)
    if not path:
        return f"cannot find the program {program}"
    # A program in the directory of our Python belongs to the same installation, even if it is another file.
    is_beside_our_python = Path(sys.executable).parent in (Path(path).parent, Path(path).resolve().parent)
    if not is_beside_our_python and not os.path.samefile(path, this_program):
        return f"it calls {program}, and this gridtui is {this_program}"

    for name in invocation.list_files(argv):
        if os.path.isabs(name) and not os.path.exists(name):
            return f"{name} does not exist"
    return ""


def _find_denied(argv: list[str]) -> tuple[str, str] | None:
    """Return the monitoring system's user, and a file of the command line that this user cannot read.

    Return None if there is no such file, or if we cannot tell. Only root can test it.
    """
    if os.geteuid() != 0:
        return None
    has_wrapper = argv[0] != invocation.extract_program(argv)[0]
    if has_wrapper:  # such as sudo, which can change the user
        return None

    paths = [name for name in (argv[0], *invocation.list_files(argv)) if os.path.isabs(name)]
    for user in ("nagios", "icinga"):
        with contextlib.suppress(KeyError, OSError):  # the user may not exist
            unreadable = _find_unreadable(user, paths)
            if unreadable:
                return user, unreadable
    return None


def _find_unreadable(user: str, paths: Sequence[str]) -> str | None:
    """Return the first of the paths that the user cannot read, or None."""
    account = pwd.getpwnam(user)
    groups = os.getgrouplist(user, account.pw_gid)
    for path in paths:
        argv = ["test", "-r", path]
        done = subprocess.run(argv, user=user, group=account.pw_gid, extra_groups=groups, check=False)
        if done.returncode != 0:
            return path
    return None
