"""Python environments on nodes, created once per node and list of requirements.

The login user creates them before submission, because jobs have no network and can write only their own directory. Jobs
mount them read-only. `where` is always a selection of nodes, and `fold` turns a list of node names into such a
selection.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from ..._base.scripts import read_stripped_script
from ...errors import GridtuiError, UsageError
from ...exec import ExecResult, Task
from ...inventory import fold
from ...model import clean
from ...ssh import portable
from ..model import Mount, Spec
from ..spec import parsers, script
from .on_node import VERSION

INSTALL_TIMEOUT = 1800.0
"""Seconds."""
_NEEDS_UV = 69
"""The exit status of environment.sh if the node's Python cannot create an environment, but the program uv could."""
_OTHER_OWNER = 73
"""The exit status of environment.sh if another user owns the environment's directory."""
_CREATE_SCRIPT = Path(__file__).with_name("environment.sh")
_STORE_UV_SCRIPT = Path(__file__).with_name("store_uv.sh")
_log = logging.getLogger("gridtui")


RunOnNodes = Callable[[Task, str], Awaitable[Mapping[str, ExecResult]]]
"""Runs a command on the nodes of a selection."""


@dataclass(frozen=True, slots=True)
class Environment:
    """A Python environment that is installed on nodes."""

    mount: Mount
    where: str
    """The nodes that have it."""

    @property
    def python(self) -> str:
        """The path of the interpreter on the nodes."""
        return f"{self.mount.path}/env/bin/python"

    def equip(self, spec: Spec) -> Spec:
        """Return a job that runs only on these nodes, with the environment first in PATH."""
        text = script.normalise_text(spec.command)
        if not text.startswith("#!"):
            text = f"#!/bin/sh\n{text}"
        first_line, _, body = text.partition("\n")
        interpreter = first_line.removeprefix("#!").strip()
        # The environment has a script `run`, which sets PATH and then starts the job's own interpreter.
        return replace(
            spec,
            command=f"#!{self.mount.path}/run {interpreter}\n{body}",
            where=f"({spec.where}) & ({self.where})" if spec.where else self.where,
            sandbox=replace(spec.sandbox, mounts=(*spec.sandbox.mounts, self.mount)),
        )


async def create_environment(run: RunOnNodes, text: str, where: str, queue: str) -> Environment:
    """Install the requirements `text` on the selected nodes. Nodes that fail are logged and skipped.

    Raises SelectionError, or UsageError if all nodes fail.
    """
    # `queue` is the id of the job queue, so different users get different directories. `VERSION` is that of Python.
    name = hashlib.sha256(f"{queue}\n{VERSION}\n{text}".encode()).hexdigest()[:24]
    # If the login for jobs has changed, the previous login owns the directory, and its jobs may still use it.
    # So try other names, until no node reports another owner.
    for suffix in ("", "-2", "-3", "-4"):
        mount = Mount(f"/var/tmp/gridtui-python-{name}{suffix}")  # noqa: S108 # the script checks the owner
        outcomes = await _install(run, text, where, mount.path)
        if all(outcome.exit != _OTHER_OWNER for outcome in outcomes.values()):
            break

    messages = _describe_failures(outcomes)
    ready = [node for node, outcome in outcomes.items() if outcome.ok]
    if not ready:
        reason = "; ".join(messages[:3]) or "no node is selected"
        raise UsageError(f"cannot create the Python environment: {reason}")
    for line in messages:
        _log.warning("skipping nodes without the Python environment: %s", line)
    return Environment(mount, fold(ready))


async def _install(run: RunOnNodes, requirements: str, where: str, directory: str) -> dict[str, ExecResult]:
    """Run environment.sh on the nodes, and return the result of each. Those that ask for uv get it, and try again."""
    # `portable` builds a command that runs a script with these arguments from any login shell.
    command = portable(read_stripped_script(_CREATE_SCRIPT), directory, f"python{VERSION}")
    task = Task(f"exec {command}", stdin=requirements.encode(), timeout=INSTALL_TIMEOUT)
    outcomes = dict(await run(task, where))
    nodes_given_uv = await _supply_uv(run, outcomes)
    if nodes_given_uv:
        outcomes |= await run(task, fold(nodes_given_uv))
    return outcomes


def _describe_failures(outcomes: Mapping[str, ExecResult]) -> list[str]:
    """Return a line `NODES: REASON` for each reason why the installation has failed."""
    nodes_by_reason: dict[str, list[str]] = {}
    for node, outcome in outcomes.items():
        if outcome.ok:
            continue
        lines = outcome.stderr.strip().splitlines() or [b""]
        pip_errors = [line for line in lines if line.startswith(b"ERROR: ")]  # pip may print more after the error
        last_error = pip_errors[-1] if pip_errors else lines[-1]
        reason = outcome.error or clean(last_error, limit=300) or "installation failed"
        nodes_by_reason.setdefault(reason, []).append(node)
    return [f"{fold(nodes)}: {reason}" for reason, nodes in nodes_by_reason.items()]


async def _supply_uv(run: RunOnNodes, outcomes: Mapping[str, ExecResult]) -> list[str]:
    """Send uv to the nodes that can create no environment, and return those that have got it."""
    from ..workspaces import uv

    nodes_by_machine: dict[str, list[str]] = {}
    for node, outcome in outcomes.items():
        if outcome.exit == _NEEDS_UV:
            machine = clean(outcome.stdout.strip(), limit=30)  # the output of `uname -m`, such as x86_64
            nodes_by_machine.setdefault(machine, []).append(node)

    supplied: list[str] = []
    for machine, nodes in nodes_by_machine.items():
        try:
            program = await asyncio.to_thread(uv.read_program, machine)
        except GridtuiError as error:
            _log.warning("%s", error)
            continue
        expected_size = str(len(program))  # the script's only argument
        command = portable(read_stripped_script(_STORE_UV_SCRIPT), expected_size)
        task = Task(f"exec {command}", stdin=program, timeout=INSTALL_TIMEOUT)
        stored = await run(task, fold(nodes))
        supplied += (node for node, outcome in stored.items() if outcome.ok)
    return supplied


def read_requirements(requirements: str | Path | Sequence[str]) -> str:
    """Return requirements as text, from a file or a list of lines. Raises UsageError."""
    if not isinstance(requirements, str | Path):
        return "\n".join(requirements) + "\n"
    return parsers.read_requirements(str(requirements), Path.cwd())
