"""The tools that look inside nodes, without changing them.

The agent reads the docstrings of tools and of pydantic models, which is why the models have none.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Literal

from pydantic import Field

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
    from ...monitor.oneshot import Examination
    from ...ssh import Connection


# The base class of the entries here. For a node that cannot be read, only `error` is set.
class QueryEntry(NodeEntry):
    error: str = ""


async def _query[E: QueryEntry](
    access: AgentAccess, where: str, kind: type[E], read: Callable[[Connection], Awaitable[Iterable[E]]]
) -> Findings[E]:
    """Call `read` with a connection to each selected node. A node that fails gets one entry of `kind` with an error."""
    names = await access.choose(where)
    async with access.fleet.access.hold_connections() as pool:

        async def ask(name: str) -> Sequence[E]:
            try:
                async with asyncio.timeout(MAX_RUNTIME):
                    connection = await pool.connect(access.inventory.nodes[name])
                    return list(await read(connection))
            except (SshError, ProbeError, TimeoutError) as error:
                return [kind(error=str(error) or "no reply in time")]

        answers = await asyncio.gather(*map(ask, names))
        return _summarise(dict(zip(names, answers, strict=True)))


def _summarise[E: QueryEntry](entries_by_node: dict[str, Sequence[E]]) -> Findings[E]:
    """Count the nodes that were read and those that failed, and join their identical entries."""
    statuses = {}
    pairs: list[tuple[str, E]] = []
    for name, entries in entries_by_node.items():
        has_failed = any(entry.error for entry in entries)
        statuses[name] = "failed" if has_failed else "read"
        pairs += [(name, entry) for entry in entries]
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
        # `sort` is `cpu` or `memory`, which are also the names of a process's fields.
        busiest_first = sorted(running, key=lambda process: -getattr(process, arguments.sort))
        return (
            ProcessEntry(
                pid=process.pid,
                name=process.name,
                user=process.user,
                state=process.state,
                cpu=f"{process.cpu:.0f} %",
                memory=size(process.memory),
            )
            for process in busiest_first[: arguments.count]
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
    script_arguments = ("show", services.unit_name(arguments.unit)) if arguments.unit else ("list",)

    async def read(connection: Connection) -> Iterable[UnitEntry]:
        # `portable` builds a command that runs the sh script from any login shell.
        command = f"exec {portable(services.SCRIPT, *script_arguments)}"
        reply = await connection.run(command, timeout=QUERY_TIMEOUT, limit=services.LIMIT)
        if arguments.unit:
            units = [services.parse_show(reply.stdout)]
        else:
            units = [unit for unit in services.parse_list(reply.stdout) if unit.state == "failed"]
        return [_describe_unit(unit) for unit in units]

    return await _query(access, arguments.where, UnitEntry, read)


def _describe_unit(service: services.Service) -> UnitEntry:
    return UnitEntry(
        unit=service.name,
        state=service.state,
        detail=service.detail,
        at_boot=service.boot,
        since="" if service.age is None else f"{duration(service.age)} ago",
        restarts=service.restarts or 0,
        memory=size(service.memory) if service.memory else "",
    )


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
    names = await access.choose(arguments.where)
    exams = await access.fleet.selector.examine(names=names, max_runtime=MAX_RUNTIME)
    return _summarise({name: _list_disks(exam) for name, exam in exams.items()})


def _list_disks(exam: Examination | None) -> list[DiskEntry]:
    """Return a node's file systems, fullest first, or one entry that says why they are unknown.

    `exam` is what gridtui has just found out about the node, or None if the time ran out.
    """
    if not exam:
        return [DiskEntry(error="no reply in time")]
    # The `parts` of a sample are the results of the probes, by name.
    disks = exam.sample.parts.get("filesystems") if exam.sample else None
    if isinstance(disks, tuple):
        fullest_first = sorted(disks, key=lambda disk: -disk.percent)
        return [_describe_disk(disk) for disk in fullest_first]
    if disks:  # instead of its values, the probe has given a reason
        return [DiskEntry(error=disks.why)]
    connection_error = exam.reach.error
    return [DiskEntry(error=connection_error or "no reply in time")]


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
