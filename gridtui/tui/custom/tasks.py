"""Build the command lines of a custom command for its nodes, and run them in the terminal.

The "script" is the command line that runs. The "preview" is an equivalent one that is easier to read. A placeholder
such as `{address}` has a value per node, whereas `{nodes}` and the parameters are shared by all nodes.

A `local` command runs on this machine instead of on the nodes. `portable(script, *arguments)` builds a command line
that runs a script with sh, whatever the login shell is. `fleet.fold` writes names as a node set, such as `web[01-03]`.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ..._base.scripts import read_stripped_script
from ...errors import GridtuiError, UsageError
from ...model import Node
from ...settings import SshSettings
from ...ssh import portable
from ...ssh.route import RouteCache, resolve
from ..context import DashboardContext
from ..feed import FleetSource
from ..kit.text import plain
from ..runs.activity import ActivityKind
from ..runs.operations import CustomTask
from ..runs.run_screen import THIS_MACHINE
from .model import CustomCommand
from .template import LABEL, PlaceholderValues

MAX_SCRIPT_BYTES = 100_000
"""Linux limits one argument to 128 KiB (execve(2))."""
MAX_TOTAL_BYTES = 32_000_000
_CHOOSE_SHELL = Path(__file__).with_name("choose_shell.sh")
_RUN_IN_TERMINAL = Path(__file__).with_name("run_in_terminal.sh")
_ENDPOINT_FIELDS = {"address": "host", "user": "user", "port": "port"}
"""The placeholders that describe a node's SSH login, each with its attribute of the endpoint."""
_INTERRUPTED_STATUSES = (-signal.SIGINT, 128 + signal.SIGINT)
"""The status after Ctrl+C, as Python reports it and as a shell does."""


class _FilledCommand(NamedTuple):
    """A command with the values for one node."""

    script: str
    preview: str


def build_task(
    command: CustomCommand,
    parameters: Mapping[str, str],
    names: Sequence[str],
    fleet: FleetSource,
    limit: int | None = None,
) -> CustomTask:
    """Fill in a command for the nodes `names`. Blocks while it reads ssh_config. Raises GridtuiError.

    `parameters` are the values that the user has given. If the command differs between nodes, `limit` fills it in for
    only the first few, which is enough for a preview.
    """
    command.check_values(parameters)
    template = command.template
    routes = RouteCache(fleet.settings.ssh)
    nodes = _find_nodes(names, fleet)
    placeholders = template.names
    # Every placeholder that is not a parameter takes its value from the nodes.
    needs_nodes = not command.local or any(name not in parameters for name in placeholders)
    if needs_nodes and not nodes:
        raise UsageError("no node is selected")

    shared: PlaceholderValues = {"nodes": tuple(nodes), "nodeset": fleet.fold(nodes), **parameters}
    filled: dict[str, _FilledCommand] = {}
    if template.per_node:
        for node in list(nodes.values())[:limit]:
            node_values = {name: _read_value(name, node, routes) for name in placeholders if name not in shared}
            filled[node.name] = _fill_command(command, {**shared, **node_values}, parameters, script_count=len(nodes))
    else:
        targets = [THIS_MACHINE] if command.local else list(nodes)
        same_for_all = _fill_command(command, shared, parameters, script_count=1)
        filled = dict.fromkeys(targets, same_for_all)

    previews = {name: node_command.preview for name, node_command in filled.items()}
    return CustomTask(
        _label_task(command, parameters, previews),
        sudo=command.sudo,
        timeout=command.timeout,
        scripts={name: node_command.script for name, node_command in filled.items()},
        previews=previews,
        local=command.local,
        confirm=command.confirm,
    )


def _find_nodes(names: Sequence[str], fleet: FleetSource) -> dict[str, Node]:
    """The nodes with these names. Names that are not in the inventory are skipped."""
    nodes = {}
    for name in names:
        node = fleet.nodes.get(name)
        if node is not None:
            nodes[name] = node
    return nodes


def _fill_command(
    command: CustomCommand, values: PlaceholderValues, parameters: Mapping[str, str], script_count: int
) -> _FilledCommand:
    """Fill in a command's placeholders. Raises UsageError.

    `parameters` are those of the `values` that the user has given. `script_count` is the number of scripts that share
    `MAX_TOTAL_BYTES`.
    """
    template = command.template
    for name in template.names:
        if name not in parameters:
            _refuse_options(name, values[name])

    script = template.script(values)
    # A plain remote command goes to the node's login shell as it was written.
    is_plain_remote_command = not (template.names or command.local or command.terminal)
    if not is_plain_remote_command:
        # `choose_shell.sh` runs its argument in bash if that is the login shell, and otherwise in sh.
        choose_shell = "; ".join(read_stripped_script(_CHOOSE_SHELL).splitlines())
        script = portable(choose_shell, script)
    if len(script) > min(MAX_SCRIPT_BYTES, MAX_TOTAL_BYTES // script_count):
        raise UsageError("the command is too long for these nodes", hint="use {nodeset}, or select fewer nodes")
    return _FilledCommand(script, template.preview(values))


def _refuse_options(name: str, value: str | tuple[str, ...]) -> None:
    """Raise UsageError if a program would take the value of the placeholder `name` for an option."""
    words = [value] if isinstance(value, str) else value
    for word in words:
        if word.startswith("-"):
            raise UsageError(f"cannot use `{plain(word)}` as {{{name}}}: it looks like an option")


def _label_task(command: CustomCommand, parameters: Mapping[str, str], previews: Mapping[str, str]) -> str:
    """The command's name and text on one line. If the text differs between nodes, it keeps their placeholders."""
    distinct_previews = set(previews.values())
    is_same_everywhere = len(distinct_previews) == 1
    preview = distinct_previews.pop() if is_same_everywhere else command.template.preview(parameters)
    one_line = " ".join(preview.strip().splitlines())
    return f"{command.name}: {one_line}"


def _read_value(name: str, node: Node, routes: RouteCache) -> str | tuple[str, ...]:
    """Return the value of the placeholder `name` for a node. Raises UsageError if it is missing or encrypted.

    `name` is `node`, `groups`, `labels`, `address`, `user`, `port` or `label.KEY`. `node.encrypted` names the fields
    that are encrypted in the inventory.
    """
    if name == "node":
        return node.name

    problem = f"cannot fill in {{{name}}} for {plain(node.name)}"
    is_empty_collection = name in ("groups", "labels") and not getattr(node, name)
    if is_empty_collection and name not in node.encrypted:  # encrypted labels get their own message below
        raise UsageError(f"{problem}: the node has no {name}")  # `/srv/{groups}` must not become `/srv/`
    if name == "groups":
        return node.groups

    # What remains is either a part of the login, or comes from the labels.
    is_login = name in _ENDPOINT_FIELDS
    is_encrypted = node.is_login_encrypted if is_login else "labels" in node.encrypted
    if is_encrypted:
        raise UsageError(f"{problem}: a command line would show an encrypted value")
    if is_login:
        # The endpoint is the host, user and port that SSH would use. A `local` node is this machine, which has no
        # route, so its endpoint is resolved with the default settings.
        endpoint = resolve(node, SshSettings()) if node.local else routes.route(node).endpoint
        return str(getattr(endpoint, _ENDPOINT_FIELDS[name]))
    if name == "labels":
        return ",".join(f"{key}={value}" for key, value in node.labels.items())

    value = node.labels.get(name.removeprefix(LABEL))
    if not value:
        raise UsageError(f"{problem}: the node has no such label")
    return value


async def run_in_terminal(context: DashboardContext, task: CustomTask, pause: bool) -> None:
    """Run a task for one node after the other. Ctrl+C skips the rest. `pause` waits for Enter after each node."""
    started: list[str] = []
    errors: dict[str, str] = {}
    for name in task.scripts:
        started.append(name)
        try:
            status = await _run_for_node(context, task, name, pause)
        except GridtuiError as error:
            errors[name] = str(error)
            continue
        if status in _INTERRUPTED_STATUSES:
            errors[name] = "interrupted"
            break
        if status:
            errors[name] = f"exit {status}"

    context.fleet.live.refresh(started)  # takes new samples, because the command may have changed the nodes
    is_in_audit_log = not task.local  # the audit log has only the commands that run on nodes
    context.activity.record_change(task.command, started, errors, kind=ActivityKind.CUSTOM, audited=is_in_audit_log)
    if errors:
        node_set = context.fleet.fold(errors)
        distinct_reasons = "; ".join(dict.fromkeys(errors.values()))
        context.app.warn(plain(f"{node_set}: {distinct_reasons}"))


async def _run_for_node(context: DashboardContext, task: CustomTask, name: str, pause: bool) -> int:
    """Run one node's script in the terminal, and return its exit status. Raises GridtuiError."""
    sudo = "sudo -- " if task.sudo else ""
    # If a signal kills the remote shell, ssh exits with 255, and we cannot recognise Ctrl+C. With the trap, the shell
    # survives Ctrl+C, and exits with the status of the interrupted script.
    line = "exec " + portable(f"trap : INT; {sudo}{task.scripts[name]}; exit $?")

    # Check read-only mode and the like here: a local command passes no check of the fleet.
    context.require_allowed("custom")
    argv: Sequence[str]
    if task.local:
        await context.fleet.gate.admit_local(task.previews[name])
        argv = ["/bin/sh", "-c", line]
    elif name in context.fleet.nodes:
        argv = await asyncio.to_thread(context.fleet.changes.shell, name, line)  # logs in and runs the line
    else:
        raise UsageError("no longer in the inventory")

    where = THIS_MACHINE if task.local else name
    banner = plain(f"{where} ❯ {task.previews[name]}")
    # The wrapper prints the banner, runs `argv`, and waits for Enter if told to. `gridtui` is its `$0`.
    waits_for_enter = "yes" if pause else "no"
    wrapper = ["/bin/sh", "-c", read_stripped_script(_RUN_IN_TERMINAL), "gridtui", waits_for_enter, banner]
    return await context.shells.run_foreground([*wrapper, *argv])
