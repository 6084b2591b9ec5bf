"""Python environments on nodes, created once per node and list of requirements.

The login user creates them before submission, because jobs have no network and can write only their own directory. Jobs mount them
read-only.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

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
_NEEDS_UV, _OTHER_OWNER = 69, 73
"""Exit statuses of the script."""
_STORE_UV = (
    'd=/var/tmp/gridtui-python-uv-$(id -u); mkdir -m 700 "$d" 2>/dev/null; [ -O "$d" ] && [ ! -L "$d" ] && cd "$d" && '
    'cat >"uv.$$" && [ "$(wc -c <"uv.$$")" -eq "$1" ] && chmod 700 "uv.$$" && mv "uv.$$" uv'
)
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
        first, _, rest = (text if text.startswith("#!") else f"#!/bin/sh\n{text}").partition("\n")
        return replace(
            spec,
            command=f"#!{self.mount.path}/run {first[2:].strip()}\n{rest}",
            where=f"({spec.where}) & ({self.where})" if spec.where else self.where,
            sandbox=replace(spec.sandbox, mounts=(*spec.sandbox.mounts, self.mount)),
        )


async def create_environment(run: RunOnNodes, text: str, where: str, queue: str) -> Environment:
    """Install the requirements `text` on the selected nodes. Nodes that fail are logged and skipped.

    Raises SelectionError, or UsageError if all nodes fail.
    """
    # Include the queue id, so that different users get different directories.
    name = hashlib.sha256(f"{queue}\n{VERSION}\n{text}".encode()).hexdigest()[:24]
    script = Path(__file__).with_name("environment.sh").read_text(encoding="utf-8")
    for suffix in ("", "-2", "-3", "-4"):  # jobs of a previous job login may still use its directory
        mount = Mount(f"/var/tmp/gridtui-python-{name}{suffix}")  # noqa: S108 # the script checks the owner
        command = f"exec {portable(script, mount.path, f'python{VERSION}')}"
        task = Task(command, stdin=text.encode(), timeout=INSTALL_TIMEOUT)
        outcomes = dict(await run(task, where))
        supplied = await _supply_uv(run, outcomes)
        if supplied:
            outcomes |= await run(task, fold(supplied))
        if all(outcome.exit != _OTHER_OWNER for outcome in outcomes.values()):
            break
    failures: dict[str, list[str]] = {}
    for node, outcome in outcomes.items():
        if not outcome.ok:
            lines = outcome.stderr.strip().splitlines() or [b""]
            lines += [line for line in lines if line.startswith(b"ERROR: ")]  # pip may print more after the error
            failures.setdefault(outcome.error or clean(lines[-1], 300) or "installation failed", []).append(node)
    messages = [f"{fold(nodes)}: {reason}" for reason, nodes in failures.items()]
    ready = [node for node, outcome in outcomes.items() if outcome.ok]
    if not ready:
        raise UsageError(f"cannot create the Python environment: {'; '.join(messages[:3]) or 'no node is selected'}")
    for line in messages:
        _log.warning("skipping nodes without the Python environment: %s", line)
    return Environment(mount, fold(ready))


async def _supply_uv(run: RunOnNodes, outcomes: Mapping[str, ExecResult]) -> list[str]:
    """Send uv to the nodes that can create no environment, and return those that have got it."""
    from ..workspaces import uv

    by_machine = dict[str, list[str]]()
    supplied = list[str]()
    for node, outcome in outcomes.items():
        if outcome.exit == _NEEDS_UV:
            by_machine.setdefault(clean(outcome.stdout.strip(), 30), []).append(node)
    for machine, nodes in by_machine.items():
        try:
            program = await asyncio.to_thread(uv.read_program, machine)
        except GridtuiError as error:
            _log.warning("%s", error)
            continue
        stored = await run(
            Task(f"exec {portable(_STORE_UV, str(len(program)))}", stdin=program, timeout=INSTALL_TIMEOUT), fold(nodes)
        )
        supplied += (node for node, outcome in stored.items() if outcome.ok)
    return supplied


def read_requirements(requirements: str | Path | Sequence[str]) -> str:
    """Return requirements as text, from a file or a list of lines. Raises UsageError."""
    if not isinstance(requirements, str | Path):
        return "\n".join(requirements) + "\n"
    return parsers.read_requirements(str(requirements), Path.cwd())
