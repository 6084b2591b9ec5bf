"""Build the command lines of a custom command for its nodes, and run them in the terminal."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Sequence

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
_RUN = 'case $SHELL in */bash) exec "$SHELL" --norc -c "$1";; esac; exec /bin/sh -c "$1"'
"""Prefer the user's bash, so that a typed command keeps its meaning when it gets a placeholder."""
_ANNOUNCE = 'printf "%s\\n" "$1"; shift; trap : INT; "$@"; status=$?; trap - INT; '
_PAUSE = 'printf "\\n[exit %s] press Enter to continue " $status; read -r line; '
_ENDPOINT_FIELDS = {"address": "host", "user": "user", "port": "port"}


def build_task(
    command: CustomCommand,
    parameters: Mapping[str, str],
    names: Sequence[str],
    fleet: FleetSource,
    limit: int | None = None,
) -> CustomTask:
    """Fill in a command for the first `limit` nodes. Blocks while it reads ssh_config. Raises GridtuiError."""
    command.check_values(parameters)
    template = command.template
    routes = RouteCache(fleet.settings.ssh)
    nodes = {name: node for name in names if (node := fleet.nodes.get(name)) is not None}
    if not nodes and (not command.local or set(template.names) - set(parameters)):
        raise UsageError("no node is selected")
    shared: PlaceholderValues = {"nodes": tuple(nodes), "nodeset": fleet.fold(nodes), **parameters}

    def fill(values: PlaceholderValues) -> tuple[str, str]:
        for name in template.names:
            value = values[name]
            words = [value] if isinstance(value, str) else value
            if name not in parameters and (option := next((word for word in words if word.startswith("-")), "")):
                raise UsageError(f"cannot use `{plain(option)}` as {{{name}}}: it looks like an option")
        script = template.script(values)
        script = portable(_RUN, script) if template.names or command.local or command.terminal else script
        if len(script) > min(MAX_SCRIPT_BYTES, MAX_TOTAL_BYTES // (len(nodes) if template.per_node else 1)):
            raise UsageError("the command is too long for these nodes", hint="use {nodeset}, or select fewer nodes")
        return script, template.preview(values)

    if template.per_node:
        wanted = [name for name in template.names if name not in shared]
        filled = {
            node.name: fill({**shared, **{name: _read_value(name, node, routes) for name in wanted}})
            for node in list(nodes.values())[:limit]
        }
    else:
        filled = dict.fromkeys([THIS_MACHINE] if command.local else nodes, fill(shared))
    previews = {name: preview for name, (_, preview) in filled.items()}
    distinct = set(previews.values())
    shown = distinct.pop() if len(distinct) == 1 else template.preview(parameters)
    return CustomTask(
        f"{command.name}: {' '.join(shown.strip().splitlines())}",
        sudo=command.sudo,
        timeout=command.timeout,
        scripts={name: script for name, (script, _) in filled.items()},
        previews=previews,
        local=command.local,
        confirm=command.confirm,
    )


def _read_value(name: str, node: Node, routes: RouteCache) -> str | tuple[str, ...]:
    where = f"cannot fill in {{{name}}} for {plain(node.name)}"
    if name == "node":
        return node.name
    if name in ("groups", "labels") and not getattr(node, name) and name not in node.encrypted:
        raise UsageError(f"{where}: the node has no {name}")  # `/srv/{groups}` must not become `/srv/`
    if name == "groups":
        return node.groups
    if node.is_login_encrypted if name in _ENDPOINT_FIELDS else "labels" in node.encrypted:
        raise UsageError(f"{where}: a command line would show an encrypted value")
    if name in _ENDPOINT_FIELDS:
        endpoint = resolve(node, SshSettings()) if node.local else routes.route(node).endpoint
        return str(getattr(endpoint, _ENDPOINT_FIELDS[name]))
    if name == "labels":
        return ",".join(f"{key}={value}" for key, value in node.labels.items())
    value = node.labels.get(name.removeprefix(LABEL))
    if not value:
        raise UsageError(f"{where}: the node has no such label")
    return value


async def run_in_terminal(context: DashboardContext, task: CustomTask, pause: bool) -> None:
    """Run a task for one node after the other. Ctrl+C skips the rest."""
    started: list[str] = []
    errors: dict[str, str] = {}
    wrapper = ["/bin/sh", "-c", f"{_ANNOUNCE}{_PAUSE * pause}exit $status", "gridtui"]
    for name, script in task.scripts.items():
        started.append(name)
        # The outer shell survives Ctrl+C to report it: ssh exits with 255 after any signal.
        line = "exec " + portable(f"trap : INT; {'sudo -- ' * task.sudo}{script}; exit $?")
        try:
            context.require_allowed("custom")  # the core does not see a command for this machine
            if not task.local and name not in context.fleet.nodes:
                raise UsageError("no longer in the inventory")
            argv = (
                ["/bin/sh", "-c", line]
                if task.local
                else await asyncio.to_thread(context.fleet.changes.shell, name, line)
            )
            banner = plain(f"{THIS_MACHINE if task.local else name} ❯ {task.previews[name]}")
            status = await context.shells.run_foreground([*wrapper, banner, *argv])
        except GridtuiError as error:
            errors[name] = str(error)
            continue
        if status in (-signal.SIGINT, 128 + signal.SIGINT):
            errors[name] = "interrupted"
            break
        if status:
            errors[name] = f"exit {status}"
    context.fleet.live.refresh(started)
    context.activity.record_change(task.command, started, errors, kind=ActivityKind.CUSTOM, audited=not task.local)
    if errors:
        context.app.warn(plain(f"{context.fleet.fold(errors)}: {'; '.join(dict.fromkeys(errors.values()))}"))
