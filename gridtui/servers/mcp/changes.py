"""The tools `exec` and `push`. They never use sudo themselves, and have no password for it.

Each tool only prepares a `Change`, whose `apply` is called after the user has confirmed it. The agent reads the
docstrings of tools and of pydantic models, which is why the models have none. To "fold" names is to write them as a
node set, such as `web[01-20]`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, Field

from ...errors import UsageError
from ...exec import ExecResult, Task
from ...model import Node, clean, size
from ...push import TransferResult
from .access import AgentAccess, fold
from .tools import (
    MAX_EXCERPT,
    MAX_RESULT,
    Change,
    ChangeArguments,
    Findings,
    NodeEntry,
    RequiredWhere,
    Tool,
    count_statuses,
    excerpt,
    fold_entries,
    group_names,
)

MAX_OUTPUT = 64 << 20
"""Bytes per stream that all nodes together may put into memory."""
_MAX_NODE_OUTPUT = 1 << 20
"""The same for a single node."""
_MIN_EXCERPT = 500
"""Characters that each stream may have in a result, however many different outputs there are."""


def _require_visible(text: str) -> str:
    """Return the text, or raise ValueError if it has invisible characters: the user must see all that is confirmed."""
    plain = text.replace("\t", " ").replace("\n", " ")
    if clean(plain) != plain:
        raise ValueError("it contains control or invisible characters")
    return text


# The audit log stores 2,000 characters.
Command = Annotated[str, Field(min_length=1, max_length=1900), AfterValidator(_require_visible)]
FilePath = Annotated[str, Field(min_length=1, max_length=500, pattern=r"^[^\n]*$"), AfterValidator(_require_visible)]


def describe_targets(nodes: Iterable[Node]) -> str:
    """Return `web[1-2] as deploy; db as root`."""
    logins = [(node.name, _describe_login(node)) for node in nodes]
    return "; ".join(f"{fold(names)} as {login}" for login, names in group_names(logins).items())


def _describe_login(node: Node) -> str:
    if node.local:
        return "you, on this machine"
    shown_user = node.public("user")  # `<vault>` if the inventory encrypts it
    return shown_user or "the login of your ssh_config"


def quote_command(command: str) -> str:
    """Mark each line, so that a command cannot pass for the text around it."""
    return "".join(f"\n| {line}" for line in command.split("\n"))


class ExecArguments(ChangeArguments):
    where: RequiredWhere
    command: Command = Field(description="For the login shell. It has no input and no terminal.")
    timeout: int = Field(default=45, ge=1, le=3600, description="Seconds per node.")


# The result of a command, on the nodes where it was the same.
class CommandOutput(NodeEntry):
    status: str
    exit: int | None = None
    stdout: str = ""
    stderr: str = ""
    error: str = ""


async def exec(access: AgentAccess, arguments: ExecArguments) -> Change[CommandOutput]:
    """Run a shell command on nodes, after confirmation. Identical output is folded; failures come first."""
    names = await access.choose_granted("exec", arguments.where)
    # Creating a `Task` raises UsageError for an invalid command, before the user is asked.
    command = Task(arguments.command).command

    async def apply() -> Findings[CommandOutput]:
        limit = min(_MAX_NODE_OUTPUT, MAX_OUTPUT // len(names))
        results = await access.grid.on(names).run(command, timeout=arguments.timeout, max_output=limit)
        exec_results: dict[str, ExecResult] = {name: result.details for name, result in results.items()}
        return await asyncio.to_thread(_report_output, exec_results)

    targets = describe_targets(access.fleet.nodes[name] for name in names)
    return Change(f"Run on {targets}, for at most {arguments.timeout} s:{quote_command(command)}", apply)


def _report_output(results: Mapping[str, ExecResult]) -> Findings[CommandOutput]:
    """Return one entry for each group of nodes with the same result, failures first."""
    comparable = []
    for name in sorted(results, key=lambda name: results[name].ok):
        # Without the node's name and time, equal results fall into one group.
        error = results[name].error.removeprefix(f"{name}: ")
        comparable.append((name, replace(results[name], node="", seconds=0.0, error=error)))
    names_by_result = group_names(comparable)

    room_per_stream = MAX_RESULT // 2 // len(names_by_result)  # each entry has stdout and stderr
    limit = min(MAX_EXCERPT, max(_MIN_EXCERPT, room_per_stream))
    entries = []
    for result, names in names_by_result.items():
        error = result.error
        if result.left:  # the node has not confirmed that the command was terminated
            error += "; the command may still be running"
        entry = CommandOutput(
            nodes=fold(names),
            status=result.status,
            exit=result.exit,
            stdout=_shorten_output(result.stdout, result.truncated, limit),
            stderr=_shorten_output(result.stderr, result.truncated, limit),
            error=error,
        )
        entries.append(entry)

    summary = count_statuses({name: result.status for name, result in results.items()})
    return Findings(summary, entries)


def _shorten_output(output: bytes, is_truncated: bool, limit: int) -> str:
    """Return the beginning and end of a command's output, in about `limit` characters."""
    if is_truncated:  # drop the incomplete last line, because half of a secret is not recognised
        output, _, _ = output.rpartition(b"\n")
    return excerpt(output.decode("utf-8", "replace"), limit)


class PushArguments(ChangeArguments):
    where: RequiredWhere
    source: FilePath = Field(description="Relative to the allowed directory. With a final `/`: its contents.")
    destination: FilePath = Field(description="On the nodes; a relative path starts at the home directory.")


# The result of a copy, or of its dry run.
class Transfer(NodeEntry):
    status: str
    files: int = Field(description="Files that were copied or, in a preview, would be.")
    changes: str = Field(default="", description="As by `rsync --itemize-changes`.")
    error: str = ""


async def push(access: AgentAccess, arguments: PushArguments) -> Change[Transfer]:
    """Copy a file or directory to nodes with rsync, after a dry run and confirmation. Overwrites, but never deletes."""
    names = await access.choose_granted("push", arguments.where)
    assert access.push_root  # the directory of `--push-from`, without which `push` cannot be allowed
    root = access.push_root
    source, versions = await asyncio.to_thread(_scan_source, root, arguments.source)

    async def copy(dry_run: bool) -> dict[str, TransferResult]:
        results = await access.grid.on(names).push(source, arguments.destination, dry_run=dry_run)
        return {name: result.details for name, result in results.items()}

    dry_results = await copy(dry_run=True)

    async def apply() -> Findings[Transfer]:
        current = await asyncio.to_thread(_scan_source, root, arguments.source)
        if current != (source, versions):
            raise UsageError(
                f"cannot push {arguments.source}: it has changed since the preview", hint="call push again"
            )
        return _report_transfers(await copy(dry_run=False))

    targets = describe_targets(access.fleet.nodes[name] for name in names)
    preview = _report_transfers(dry_results)
    most_bytes = max(result.size for result in dry_results.values())
    most_files = max(result.files for result in dry_results.values())
    effect = f"up to {most_files} files and {size(most_bytes)} per node; {preview.summary}"
    description = f"Copy to {targets}:\nfrom: {clean(source)}\nto: {arguments.destination}\ndry run: {effect}"
    return Change(description, apply, preview.entries)


def _scan_source(root: Path, source: str) -> tuple[str, dict[str, tuple[int, int, int]]]:
    """Return the absolute path of a source below `root`, and the inode, size and ctime of everything in it.

    A second scan thus shows whether anything has changed. Links inside a directory are allowed, because they are copied
    as links. Raises UsageError if the source itself is outside `root`, or cannot be read.
    """
    path = Path(os.path.normpath(root / source))
    if not path.is_relative_to(root) or os.path.realpath(path) != str(path):
        raise UsageError(f"cannot push {source}: it is outside {root}, or behind a symbolic link")

    names = [str(path)]
    for parent, folders, files in os.walk(path):
        names += [os.path.join(parent, name) for name in (*folders, *files)]
    try:
        stats = {name: os.lstat(name) for name in names}
    except OSError as error:
        raise UsageError(f"cannot push {source}: {error.strerror}") from None
    versions = {name: (stat.st_ino, stat.st_size, stat.st_ctime_ns) for name, stat in stats.items()}

    # With a final slash, rsync copies the contents of a directory instead of the directory itself.
    if source.endswith(("/", "/.")) or source == ".":
        return f"{path}/", versions
    return str(path), versions


def _report_transfers(results: Mapping[str, TransferResult]) -> Findings[Transfer]:
    """Return one entry for each group of nodes with the same result, failures first."""
    entries = {}
    for name in sorted(results, key=lambda name: results[name].ok):
        result = results[name]
        changes = excerpt("\n".join(result.changes))
        entries[name] = Transfer(status=result.status, files=result.files, changes=changes, error=result.error)
    summary = count_statuses({name: result.status for name, result in results.items()})
    return Findings(summary, fold_entries(entries.items()))


TOOLS = (Tool(exec, "exec"), Tool(push, "push"))
