"""Explain why a job of `gridtui run` has failed where a local command would work, and name the fix.

`spec.project` is the local folder from which the job was submitted. A *lock file*, such as uv.lock, lists the packages
that a project needs.
"""

from __future__ import annotations

import os
import re
import shlex

from ...model import clean
from ..model import (
    HANGUP_STATUS,
    STDIN_INPUT,
    AttemptReport,
    Spec,
    get_checkout,
    get_keep,
    get_streamed_stdin,
    uses_terminal,
    uses_workspace,
)

_NO_MODULE = re.compile(rb"ModuleNotFoundError: |: No module named ")
"""Finds Python's message about a missing module."""
_NO_PACKAGE = re.compile(rb"Cannot find (?:module|package) '[^./]|ERR_MODULE_NOT_FOUND.*package")
"""Finds that of Node.js about a missing package, but not one about a path such as `./main.js`."""
_NO_COMMAND = re.compile(rb"([^\s:/]+): (?:command )?not found\s*$|command not found: (\S+)", re.MULTILINE)
"""Captures the program in `sh: 1: pytest: not found`, or in the second group that of zsh's message."""
_SHELL_SYNTAX = re.compile(r"[;&|<>()`$]|^\w+=")
"""Finds what makes a command more than a program with arguments."""
_LOCK_FILES = (("uv.lock", "uv run"), ("poetry.lock", "uvx poetry run"), ("Pipfile.lock", "uvx pipenv run"))
"""Python's lock files, each with the command that runs a program with its packages."""
_INSTALL_COMMANDS = {"poetry.lock": "uvx poetry install", "Pipfile.lock": "uvx pipenv sync"}
"""What has to run first, by lock file. `uv run` installs the packages by itself."""
_MAX_LOCK_BYTES = 16 << 20
_NO_ENVIRONMENT = re.compile(
    rb"(?:: |cannot open )(?P<name>[\w.][\w./-]*)/bin/(?:python[\d.]*|pip[\d.]*|activate): (?:No such file|not found)"
    rb"|no such file or directory: (?P<zsh_name>[\w.][\w./-]*)/bin/(?:python[\d.]*|pip[\d.]*|activate)\b"
)
"""Captures `.venv` in a shell's message such as `bash: .venv/bin/python: No such file or directory`."""
_NO_INPUT = re.compile(rb"EOFError: EOF when reading a line|termios\.error: \(25,")
"""Finds the failure of Python's `input()` or `getpass()`."""
_NO_DEBUGGER = re.compile(rb"BdbQuit|\(Pdb\) |ipdb> ")


def explain_lost_terminal(spec: Spec, report: AttemptReport) -> str:
    """Return the hint for a shell that has ended with its connection, or ""."""
    if uses_terminal(spec) and not get_keep(spec) and report.exit == HANGUP_STATUS:
        return "its terminal was closed or lost; with --keep 8h, a shell outlives its connection"
    return ""


def suggest_terminal(spec: Spec, tail: bytes) -> str:
    """Return the hint for a job that has waited for a person's input, or "". `tail` is the end of its log."""
    if not spec.project or uses_terminal(spec):
        return ""
    if _NO_DEBUGGER.search(tail):
        return "the debugger needs a terminal; fix: gridtui run --tty"
    has_input = get_streamed_stdin(spec) or any(job_input.name == STDIN_INPUT for job_input in spec.inputs)
    if _NO_INPUT.search(tail) and not has_input:
        return "it asked for input; fix: gridtui run --tty, or --stdin for a pipe"
    return ""


def explain_missing_environment(spec: Spec, report: AttemptReport, tail: bytes) -> str:
    """Return the hint for a job whose workspace lacks the environment that it has called, or ""."""
    match = _NO_ENVIRONMENT.search(tail)
    if not match or not uses_workspace(spec):
        return ""
    name = clean(match["name"] or match["zsh_name"], 100)
    if report.level and report.key.id.index is not None:
        return f"jobs in a sandbox do not share {name}; fix: create it in the job's command, or use `uv run`"
    fix = f"gridtui run -w {shlex.quote(report.node)} -- python3 -m venv {name}"
    return clean(f"the project has no {name} on {report.node}; fix: create it there, as in {fix}")


def suggest_command(spec: Spec, tail: bytes) -> str:
    """Return a hint with the command that runs a failed job with its project's packages, or "".

    `tail` is the end of the job's log. Blocks briefly.
    """
    command = spec.command.strip()
    if not spec.project or "\n" in command:  # a script of several lines does not fit into a hint
        return ""
    missing_programs = [from_sh or from_zsh for from_sh, from_zsh in _NO_COMMAND.findall(tail)]
    misses_module = bool(_NO_MODULE.search(tail))
    misses_package = bool(_NO_PACKAGE.search(tail))
    if not (missing_programs or misses_module or misses_package):
        return ""

    hint = _suggest_for_python(spec, command, missing_programs, misses_module)
    return hint or _suggest_for_npm(spec, command, missing_programs, misses_package)


def _suggest_for_python(spec: Spec, command: str, missing_programs: list[bytes], misses_module: bool) -> str:
    """Return the hint for a project with a Python lock file or requirements.txt, or "".

    `missing_programs` are those that the shell has not found. `misses_module` says that an import has failed.
    """
    is_python = misses_module or any(name.startswith(b"python") for name in missing_programs)
    is_simple = not _SHELL_SYNTAX.search(command)
    for name, runner in _LOCK_FILES:
        lock = _read(spec, name)
        if not lock or runner in command:
            continue  # the project has no such file, or the command uses it already
        if is_python or _mentions(lock, missing_programs):
            program = command if is_simple else f"sh -c {shlex.quote(command)}"
            fixed = f"{runner} {program}"
            if name in _INSTALL_COMMANDS:
                # Quote the whole line, or the user's shell would split it at `&&` and run the second part locally.
                fixed = shlex.quote(f"{_INSTALL_COMMANDS[name]} && {fixed}")
            return f"it ran without the packages of {name}; fix: gridtui run -- {fixed}"

    if is_python and os.path.exists(f"{spec.project}/requirements.txt"):
        fixed = command if is_simple else shlex.quote(command)
        fix = f"gridtui run --requirements requirements.txt -- {fixed}"
        return f"it ran without the packages of requirements.txt; fix: {fix}"
    return ""


def _suggest_for_npm(spec: Spec, command: str, missing_programs: list[bytes], misses_package: bool) -> str:
    """Return the hint for a project with package-lock.json, or ""."""
    lock = _read(spec, "package-lock.json")
    if not lock or "npm ci" in command:
        return ""
    if not (misses_package or _mentions(lock, missing_programs)):
        return ""

    if missing_programs and not command.startswith("npm "):
        command = f"npx -c {shlex.quote(command)}"  # this puts the packages' programs into the PATH
    fixed = shlex.quote(f"npm ci && {command}")
    return f"it ran without the packages of package-lock.json; fix: gridtui run -- {fixed}"


def _read(spec: Spec, name: str) -> bytes:
    """Return a file from the job's folder, or else from the project's root. Returns b"" if neither has it."""
    for folder in (spec.project, get_checkout(spec).root):
        path = os.path.join(folder, name)
        if folder and os.path.isfile(path) and os.access(path, os.R_OK):
            with open(path, "rb") as stream:
                return stream.read(_MAX_LOCK_BYTES)
    return b""


def _mentions(lock: bytes, programs: list[bytes]) -> bool:
    """Whether a lock file names one of these programs. Any other, such as gcc, would still be missing."""
    return any(b'"%s"' % name in lock for name in programs)
