"""The tools `exec` and `push`. They never use sudo themselves, and have no password for it."""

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


def _require_visible(text: str) -> str:
    """The user must be able to read all that is confirmed."""
    plain = text.replace("\t", " ").replace("\n", " ")
    if clean(plain) != plain:
        raise ValueError("it contains control or invisible characters")
    return text


# The audit log stores 2,000 characters.
Command = Annotated[str, Field(min_length=1, max_length=1900), AfterValidator(_require_visible)]
FilePath = Annotated[str, Field(min_length=1, max_length=500, pattern=r"^[^\n]*$"), AfterValidator(_require_visible)]


def describe_targets(nodes: Iterable[Node]) -> str:
    """Return `web[1-2] as deploy; db as root`."""
    logins = (
        (node.name, "you, on this machine" if node.local else node.public("user") or "the login of your ssh_config")
        for node in nodes
    )
    return "; ".join(f"{fold(names)} as {login}" for login, names in group_names(logins).items())


def quote_command(command: str) -> str:
    """Mark each line, so that a command cannot pass for the text around it."""
    return "".join(f"\n| {line}" for line in command.split("\n"))


class ExecArguments(ChangeArguments):
    where: RequiredWhere
    command: Command = Field(description="For the login shell. It has no input and no terminal.")
    timeout: int = Field(default=45, ge=1, le=3600, description="Seconds per node.")


class CommandOutput(NodeEntry):
    status: str
    exit: int | None = None
    stdout: str = ""
    stderr: str = ""
    error: str = ""


async def exec(access: AgentAccess, arguments: ExecArguments) -> Change[CommandOutput]:
    """Run a shell command on nodes, after confirmation. Identical output is folded; failures come first."""
    names = await access.choose_granted("exec", arguments.where)
    command = Task(arguments.command).command  # an invalid one is refused before the user is asked

    async def apply() -> Findings[CommandOutput]:
        limit = min(1 << 20, MAX_OUTPUT // len(names))
        results = await access.grid.on(names).run(command, timeout=arguments.timeout, max_output=limit)
        return await asyncio.to_thread(_report_output, {name: result.details for name, result in results.items()})

    targets = describe_targets(access.fleet.nodes[name] for name in names)
    return Change(f"Run on {targets}, for at most {arguments.timeout} s:{quote_command(command)}", apply)


def _report_output(results: Mapping[str, ExecResult]) -> Findings[CommandOutput]:
    groups = group_names(
        (name, replace(result, node="", seconds=0.0, error=result.error.removeprefix(f"{name}: ")))
        for name, result in sorted(results.items(), key=lambda pair: pair[1].ok)
    )
    limit = min(MAX_EXCERPT, max(500, MAX_RESULT // 2 // len(groups)))

    def shorten(output: bytes, truncated: bool) -> str:
        whole = output.rpartition(b"\n")[0] if truncated else output  # half of a secret is not recognised
        return excerpt(whole.decode("utf-8", "replace"), limit)

    entries = [
        CommandOutput(
            nodes=fold(names),
            status=result.status,
            exit=result.exit,
            stdout=shorten(result.stdout, result.truncated),
            stderr=shorten(result.stderr, result.truncated),
            error=result.error + ("; the command may still be running" if result.left else ""),
        )
        for result, names in groups.items()
    ]
    return Findings(count_statuses({name: result.status for name, result in results.items()}), entries)


class PushArguments(ChangeArguments):
    where: RequiredWhere
    source: FilePath = Field(description="Relative to the allowed directory. With a final `/`: its contents.")
    destination: FilePath = Field(description="On the nodes; a relative path starts at the home directory.")


class Transfer(NodeEntry):
    status: str
    files: int = Field(description="Files that were copied or, in a preview, would be.")
    changes: str = Field(default="", description="As by `rsync --itemize-changes`.")
    error: str = ""


async def push(access: AgentAccess, arguments: PushArguments) -> Change[Transfer]:
    """Copy a file or directory to nodes with rsync, after a dry run and confirmation. Overwrites, but never deletes."""
    names = await access.choose_granted("push", arguments.where)
    assert access.push_root
    root = access.push_root
    source, files = await asyncio.to_thread(_scan_source, root, arguments.source)

    async def copy(dry_run: bool) -> dict[str, TransferResult]:
        results = await access.grid.on(names).push(source, arguments.destination, dry_run=dry_run)
        return {name: result.details for name, result in results.items()}

    dry = await copy(dry_run=True)

    async def apply() -> Findings[Transfer]:
        if await asyncio.to_thread(_scan_source, root, arguments.source) != (source, files):
            raise UsageError(
                f"cannot push {arguments.source}: it has changed since the preview", hint="call push again"
            )
        return _report_transfers(await copy(dry_run=False))

    targets = describe_targets(access.fleet.nodes[name] for name in names)
    preview = _report_transfers(dry)
    most = max(result.size for result in dry.values())
    effect = f"up to {max(result.files for result in dry.values())} files and {size(most)} per node; {preview.summary}"
    description = f"Copy to {targets}:\nfrom: {clean(source)}\nto: {arguments.destination}\ndry run: {effect}"
    return Change(description, apply, preview.entries)


def _scan_source(root: Path, source: str) -> tuple[str, dict[str, tuple[int, int, int]]]:
    """Return the absolute path and the versions of its files. Links inside a directory are copied as links."""
    path = Path(os.path.normpath(root / source))
    if not path.is_relative_to(root) or os.path.realpath(path) != str(path):
        raise UsageError(f"cannot push {source}: it is outside {root}, or behind a symbolic link")
    below = (os.path.join(parent, name) for parent, folders, files in os.walk(path) for name in (*folders, *files))
    try:
        stats = {name: os.lstat(name) for name in (str(path), *below)}
    except OSError as error:
        raise UsageError(f"cannot push {source}: {error.strerror}") from None
    contents = source.endswith(("/", "/.")) or source == "."
    versions = {name: (stat.st_ino, stat.st_size, stat.st_ctime_ns) for name, stat in stats.items()}
    return f"{path}/" if contents else str(path), versions


def _report_transfers(results: Mapping[str, TransferResult]) -> Findings[Transfer]:
    entries = {}
    for name, result in sorted(results.items(), key=lambda pair: pair[1].ok):
        changes = excerpt("\n".join(result.changes))
        entries[name] = Transfer(status=result.status, files=result.files, changes=changes, error=result.error)
    summary = count_statuses({name: result.status for name, result in results.items()})
    return Findings(summary, fold_entries(entries.items()))


TOOLS = (Tool(exec, "exec"), Tool(push, "push"))
