"""The tools that look inside nodes, without changing them. Their docstrings are written for the agent."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Literal, TypeVar

from pydantic import Field

from ..._base.cancellation import time_limit
from ...errors import ProbeError, SshError
from ...model import duration, size
from ...monitor.probes import services
from ...monitor.probes.filesystems import FileSystem
from ...monitor.probes.top import MAX_PROCESSES
from ...monitor.queries import QUERY_TIMEOUT, list_processes
from ...ssh import portable
from .access import AgentAccess
from .queries import MAX_RUNTIME
from .tools import Arguments, Findings, NodeEntry, RequiredWhere, Selected, Tool, count_statuses, fold_entries

if TYPE_CHECKING:
    from ...ssh import Connection


class QueryEntry(NodeEntry):
    error: str = ""


E = TypeVar("E", bound=QueryEntry)


async def _query(
    access: AgentAccess, where: str, kind: type[E], read: Callable[[Connection], Awaitable[Iterable[E]]]
) -> Findings[E]:
    async def ask(name: str) -> Sequence[E]:
        try:
            async with time_limit(MAX_RUNTIME):
                return list(await read(await pool.connect(access.inventory.nodes[name])))
        except (SshError, ProbeError, TimeoutError) as error:
            return [kind(error=str(error) or "no reply in time")]

    names = await access.choose(where)
    async with access.fleet.access.hold_connections() as pool:
        return _summarise(dict(zip(names, await asyncio.gather(*map(ask, names)), strict=True)))


def _summarise(entries: dict[str, Sequence[E]]) -> Findings[E]:
    statuses = {name: "failed" if any(entry.error for entry in entries[name]) else "read" for name in entries}
    pairs = ((name, entry) for name in entries for entry in entries[name])
    return Findings(count_statuses(statuses), fold_entries(pairs))


class ProcessArguments(Arguments):
    where: RequiredWhere
    sort: Literal["cpu", "memory"] = "cpu"
    count: int = Field(default=10, ge=1, le=100, description="Per node.")


class ProcessEntry(QueryEntry):
    pid: int = 0
    name: str = ""
    user: str = ""
    state: str = Field(default="", description="R running, S sleeping, D waiting for I/O, Z zombie.")
    cpu: str = Field(default="", description="Of one CPU.")
    memory: str = ""


async def processes(access: AgentAccess, arguments: ProcessArguments) -> Findings[ProcessEntry]:
    """List the processes that use the most CPU or memory. Their arguments are left out: they may hold secrets."""

    async def read(connection: Connection) -> Iterable[ProcessEntry]:
        running = await list_processes(connection, MAX_PROCESSES)
        return (
            ProcessEntry(
                pid=process.pid,
                name=process.name,
                user=process.user,
                state=process.state,
                cpu=f"{process.cpu:.0f} %",
                memory=size(process.memory),
            )
            for process in sorted(running, key=lambda process: -getattr(process, arguments.sort))[: arguments.count]
        )

    return await _query(access, arguments.where, ProcessEntry, read)


class UnitArguments(Arguments):
    where: RequiredWhere
    unit: str = Field(default="", description="Such as `nginx` or `fstrim.timer`. Without it: all failed units.")


class UnitEntry(QueryEntry):
    unit: str = ""
    state: str = ""
    detail: str = Field(default="", description="Such as `running`, or the cause of a failure.")
    at_boot: str = ""
    since: str = ""
    restarts: int = 0
    memory: str = ""


async def unit_status(access: AgentAccess, arguments: UnitArguments) -> Findings[UnitEntry]:
    """Read the status of a systemd unit, or list the failed ones. The tool `logs` has their messages."""
    words = ("show", services.unit_name(arguments.unit)) if arguments.unit else ("list",)

    async def read(connection: Connection) -> Iterable[UnitEntry]:
        reply = await connection.run(
            f"exec {portable(services.SCRIPT, *words)}", timeout=QUERY_TIMEOUT, limit=services.LIMIT
        )
        units = [services.parse_show(reply.stdout)] if arguments.unit else services.parse_list(reply.stdout)
        return (
            UnitEntry(
                unit=service.name,
                state=service.state,
                detail=service.detail,
                at_boot=service.boot,
                since="" if service.age is None else f"{duration(service.age)} ago",
                restarts=service.restarts or 0,
                memory=size(service.memory) if service.memory else "",
            )
            for service in units
            if arguments.unit or service.state == "failed"
        )

    return await _query(access, arguments.where, UnitEntry, read)


class DiskEntry(QueryEntry):
    mount: str = ""
    type: str = ""
    size: str = ""
    free: str = ""
    used: str = ""
    inodes_used: str = ""
    read_only: bool = False


async def disk_usage(access: AgentAccess, arguments: Selected) -> Findings[DiskEntry]:
    """Read the size and use of local file systems, fullest first."""
    entries: dict[str, Sequence[DiskEntry]] = {}
    exams = await access.fleet.selector.examine(names=await access.choose(arguments.where), max_runtime=MAX_RUNTIME)
    for name, exam in exams.items():
        disks = exam.sample.parts.get("filesystems") if exam and exam.sample else None
        if isinstance(disks, tuple):
            entries[name] = [_describe_disk(disk) for disk in sorted(disks, key=lambda disk: -disk.percent)]
        else:
            entries[name] = [DiskEntry(error=disks.why if disks else (exam and exam.reach.error) or "no reply in time")]
    return _summarise(entries)


def _describe_disk(disk: FileSystem) -> DiskEntry:
    return DiskEntry(
        mount=disk.mount,
        type=disk.type,
        size=size(disk.size),
        free=size(disk.free),
        used=f"{disk.percent:.0f} %",
        inodes_used="" if disk.inodes_percent is None else f"{disk.inodes_percent:.0f} %",
        read_only=disk.read_only,
    )


TOOLS = (Tool(processes), Tool(unit_status), Tool(disk_usage))
