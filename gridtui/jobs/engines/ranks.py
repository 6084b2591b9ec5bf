"""Start the ranks of a job on several nodes, all or none.

Each rank is an attempt of its own on its node, and waits there with its resources reserved until all are ready. All controllers reserve
in the order of the addresses and give everything back after a refusal, so two of them never wait for each other.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import time
from collections.abc import Awaitable, Iterable, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from ...errors import InputError, SshError, StagingError
from ...model import Node, clean
from ...monitor.network import (
    FIREWALL_HINT,
    Interface,
    MachineStore,
    choose_addresses,
    read_interfaces,
    split_interfaces,
)
from ...ssh import Connection, portable, quote
from ..files.streams import MPI_DAEMON
from ..model import AttemptKey, AttemptReport, Cause, Phase, StartRequest
from ..runner import RunnerClient

PORTS = range(20000, 32000)
"""Below the ports that Linux assigns by itself."""
_MAX_PARTNERS = 16
_Result = TypeVar("_Result")


class _RankEngine(Protocol):
    machines: MachineStore
    progress: dict[AttemptKey, str]

    def find_login(self, name: str) -> Node: ...
    def open_runner(self, name: str) -> contextlib.AbstractAsyncContextManager[RunnerClient]: ...
    async def connect(self, node: Node) -> Connection: ...
    async def prepare(self, request: StartRequest) -> tuple[str, str]: ...
    async def launch(self, request: StartRequest, launcher: str, inputs: str) -> AttemptReport: ...
    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes: ...


class _StartAbortedError(Exception):
    def __init__(self, report: AttemptReport) -> None:
        self.report = report


class RankStarter:
    def __init__(self, engine: _RankEngine, request: StartRequest) -> None:
        self._engine = engine
        self._ranks = request.split_ranks()
        self._nodes = [engine.find_login(rank.node) for rank in self._ranks]

    async def start(self) -> list[AttemptReport]:
        """Return a report for each rank. After a failure, the caller must remove all of them from their nodes."""
        try:
            await self._start()
        except _StartAbortedError as aborted:
            return [aborted.report if rank.key == aborted.report.key else _cancel(rank) for rank in self._ranks]
        finally:
            self._engine.progress.pop(self._ranks[0].key, None)
        return [AttemptReport(rank.key, Phase.RUNNING, rank.node, level=rank.level, elapsed=0) for rank in self._ranks]

    async def _start(self) -> None:
        ranks = self._ranks
        engine = self._engine
        interfaces = await self._for_all(self._read_interfaces(at) for at in range(len(ranks)))
        addresses = choose_addresses(self._nodes, interfaces)
        port = await self._guard(ranks[0], self._find_port())
        await self._for_all(self._test_network(at, addresses, port) for at in range(len(ranks)))
        scripts = await self._for_all(engine.prepare(rank) for rank in ranks)
        engine.progress[ranks[0].key] = "reserving the nodes"
        for at in sorted(range(len(ranks)), key=lambda at: addresses[at].ip):
            await self._guard(ranks[at], self._reserve(ranks[at], *scripts[at]))
        await self._for_all(self._wait(rank, Phase.WAITING) for rank in ranks)
        variables = [_build_variables(rank, addresses, port) for rank in ranks]
        if ranks[0].spec.mpi:
            await self._guard(ranks[0], self._release(ranks[0], variables[0]))
            daemons = await self._guard(ranks[0], self._read_daemons([address.ip for address in addresses[1:]]))
            for at, command in enumerate(daemons, 1):
                variables[at] += f"export {quote(f'GRIDTUI_DAEMON={command}')}\n"
        await self._for_all(self._release(rank, text) for rank, text in zip(ranks, variables, strict=True))

    async def _for_all(self, steps: Iterable[Awaitable[_Result]]) -> list[_Result]:
        """Run one step for each rank, until the first fails."""
        tasks = [asyncio.ensure_future(self._guard(rank, step)) for rank, step in zip(self._ranks, steps, strict=True)]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _guard(self, rank: StartRequest, step: Awaitable[_Result]) -> _Result:
        try:
            return await step
        except (SshError, StagingError) as error:
            cause = Cause.INVALID if isinstance(error, InputError) else Cause.REFUSED
            raise _refuse(rank, str(error), cause) from error

    async def _read_interfaces(self, at: int) -> Sequence[Interface]:
        interfaces = split_interfaces(await read_interfaces(await self._engine.connect(self._nodes[at])))
        if not interfaces:
            raise _refuse(self._ranks[at], "cannot find its network address; fix: install iproute2")
        return interfaces

    async def _find_port(self) -> int:
        connection = await self._engine.connect(self._nodes[0])
        done = await connection.run(portable("cat /proc/net/tcp /proc/net/tcp6"), timeout=20, limit=16 << 20)
        used = {int(port, 16) for port in re.findall(rb"^ *\d+: \w+:([0-9A-F]{4}) ", done.stdout, re.MULTILINE)}
        return random.choice([port for port in PORTS if port not in used] or PORTS)  # noqa: S311

    async def _test_network(self, at: int, addresses: Sequence[Interface], port: int) -> None:
        count = len(addresses)
        node = self._nodes[at]
        partners = {0, *((at + step) % count for step in range(1, _MAX_PARTNERS))} - {at}
        script = Path(__file__).with_name("reach.sh").read_text("utf-8")
        command = portable(script, str(port), *(addresses[other].ip for other in partners))
        done = await (await self._engine.connect(node)).run(command, timeout=30)
        blocked = sorted(other for other in partners if addresses[other].ip.encode() in done.stdout.split())
        if blocked:
            machines = self._engine.machines
            names = [self._nodes[other].name for other in blocked]
            # Placement avoids such pairs, so a second failure means that there are no other nodes.
            is_repeated = any(map(machines.refresh().get(node).cannot_reach, names))
            await asyncio.to_thread(machines.update, [(node, {"blocked": dict.fromkeys(names, time.time())})])
            address = "" if "address" in self._nodes[blocked[0]].encrypted else f" at {addresses[blocked[0]].ip}"
            reason = f"cannot reach {names[0]}{address} port {port}; {FIREWALL_HINT}"
            raise _refuse(self._ranks[at], reason, Cause.INVALID if is_repeated else Cause.REFUSED)

    async def _reserve(self, rank: StartRequest, launcher: str, inputs: str) -> None:
        report = await self._engine.launch(rank, launcher, inputs)
        if report.phase is Phase.ENDED:
            raise _StartAbortedError(report)
        await self._wait(rank, Phase.HELD, Phase.WAITING)

    async def _wait(self, rank: StartRequest, *phases: Phase) -> None:
        """The keeper reports HELD once it has the resources, and WAITING once it has the inputs too."""
        delay = 0.02
        while await self._poll(rank) not in phases:  # noqa: ASYNC110 - the node sends no event
            await asyncio.sleep(delay := min(1.0, delay * 1.5))

    async def _poll(self, rank: StartRequest) -> Phase:
        async with self._engine.open_runner(rank.node) as runner:
            reports = await runner.poll([rank.key])
        if not reports or reports[0].phase is Phase.UNKNOWN:
            raise _refuse(rank, "the node has no record of the attempt")
        if reports[0].phase in (Phase.ENDED, Phase.LOST):
            raise _StartAbortedError(reports[0])
        return reports[0].phase

    async def _release(self, rank: StartRequest, variables: str) -> None:
        async with self._engine.open_runner(rank.node) as runner:
            await runner.release(rank.key, variables)

    async def _read_daemons(self, addresses: Sequence[str]) -> list[str]:
        """Wait until mpirun has asked for a daemon on each of these nodes (see runner/mpi.sh)."""
        first = self._ranks[0]
        log = b""
        delay = 0.05
        self._engine.progress[first.key] = "waiting for mpirun"
        while True:
            commands = {host.decode(errors="replace"): text for host, text in MPI_DAEMON.findall(log)}
            with contextlib.suppress(KeyError):
                return [commands[address].decode(errors="replace").replace("\0", "") for address in addresses]
            await asyncio.sleep(delay := min(1.0, delay * 1.3))
            await self._poll(first)
            log += await self._engine.read(first.node, first.key, len(log), 1 << 16) if len(log) < 1 << 22 else b""


def _cancel(rank: StartRequest) -> AttemptReport:
    return AttemptReport(rank.key, Phase.ENDED, rank.node, cause=Cause.CANCELLED, no_output=True)


def _refuse(rank: StartRequest, reason: str, cause: Cause = Cause.REFUSED) -> _StartAbortedError:
    return _StartAbortedError(AttemptReport(rank.key, Phase.ENDED, rank.node, cause=cause, why=clean(reason, 400)))


def _build_variables(rank: StartRequest, addresses: Sequence[Interface], port: int) -> str:
    """Return what runner/ranks.sh needs."""
    names = {address.name for address in addresses}
    networks = {str(address.address.network) for address in addresses}
    values = {
        "GRIDTUI_RANK": rank.key.rank,
        "GRIDTUI_HOSTS": " ".join(address.ip for address in addresses),
        "GRIDTUI_INTERFACE": addresses[rank.key.rank].name,
        "GRIDTUI_NETWORK": min(names) if len(names) == 1 else min(networks) if len(networks) == 1 else "",
        "MASTER_PORT": port,
    }
    return f"export {quote(*(f'{name}={value}' for name, value in values.items()))}\n"
