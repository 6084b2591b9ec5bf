"""Name the command that installs what a failed job has missed, if the project's own files say how."""

from __future__ import annotations

import os
import re
import shlex

from ..model import Spec, get_checkout

_NO_MODULE = re.compile(rb"ModuleNotFoundError: |: No module named ")
_NO_PACKAGE = re.compile(rb"Cannot find (?:module|package) '[^./]|ERR_MODULE_NOT_FOUND.*package")
_NO_COMMAND = re.compile(rb"([^\s:/]+): (?:command )?not found\s*$|command not found: (\S+)", re.MULTILINE)
_LOCK_FILES = (("uv.lock", "uv run"), ("poetry.lock", "uvx poetry run"), ("Pipfile.lock", "uvx pipenv run"))
_INSTALL = {"poetry.lock": "uvx poetry install", "Pipfile.lock": "uvx pipenv sync"}
_MAX_LOCK_BYTES = 16 << 20


def suggest_command(spec: Spec, tail: bytes) -> str:
    """`tail` is the end of the job's log. Blocks briefly."""
    missing = [first or second for first, second in _NO_COMMAND.findall(tail)]
    command = spec.command.strip()
    if not spec.project or "\n" in command or not (missing or _NO_MODULE.search(tail) or _NO_PACKAGE.search(tail)):
        return ""
    is_python = _NO_MODULE.search(tail) or any(name.startswith(b"python") for name in missing)
    is_simple = not re.search(r"[;&|<>()`$]|^\w+=", command)
    for name, runner in _LOCK_FILES:
        lock = _read(spec, name)
        if lock and runner not in command and (is_python or _mentions(lock, missing)):
            wrapped = f"{runner} {command if is_simple else f'sh -c {shlex.quote(command)}'}"
            fixed = shlex.quote(f"{_INSTALL[name]} && {wrapped}") if name in _INSTALL else wrapped
            return f"it ran without the packages of {name}; fix: gridtui run -- {fixed}"
    if is_python and os.path.exists(f"{spec.project}/requirements.txt"):
        fixed = command if is_simple else shlex.quote(command)
        return f"it ran without the packages of requirements.txt; fix: gridtui run --requirements requirements.txt -- {fixed}"
    lock = _read(spec, "package-lock.json")
    if lock and "npm ci" not in command and (_NO_PACKAGE.search(tail) or _mentions(lock, missing)):
        wrapped = command if not missing or command.startswith("npm ") else f"npx -c {shlex.quote(command)}"
        return f"it ran without the packages of package-lock.json; fix: gridtui run -- {shlex.quote(f'npm ci && {wrapped}')}"
    return ""


def _read(spec: Spec, name: str) -> bytes:
    for folder in filter(None, (spec.project, get_checkout(spec).root)):
        if os.path.isfile(path := os.path.join(folder, name)) and os.access(path, os.R_OK):
            with open(path, "rb") as stream:
                return stream.read(_MAX_LOCK_BYTES)
    return b""


def _mentions(lock: bytes, programs: list[bytes]) -> bool:
    """A program that no lock file names, such as gcc, would still be missing."""
    return any(b'"%s"' % name in lock for name in programs)
