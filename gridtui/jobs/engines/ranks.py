"""Start the ranks of a job on several nodes, all or none.

A *rank* is the part of such a job that runs on one node. Each rank is an attempt of its own on its node, and waits
there with its resources reserved until all are ready. Then they are *released*, and the job's command begins.

All controllers reserve in the order of the addresses, and give everything back after a refusal. So two of them never
wait for each other.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import time
from collections.abc import Awaitable, Iterable, Sequence
from pathlib import Path
from typing import Protocol

from ..._base.scripts import read_stripped_script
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
"""The ports on which ranks may find each other. They are below those that Linux assigns by itself."""
_MAX_PARTNERS = 16
"""The most nodes to which one node tests its connection."""
_REACH_SCRIPT = Path(__file__).with_name("reach.sh")
_LOCAL_PORT = re.compile(rb"^ *\d+: \w+:([0-9A-F]{4}) ", re.MULTILINE)
"""The hexadecimal port in a line of /proc/net/tcp, which begins like `  3: 0100007F:1F90 `."""
_MAX_SOCKET_TABLE_BYTES = 16 << 20
_LOG_CHUNK_BYTES = 64 << 10
_MAX_LOG_BYTES = 4 << 20
"""How much of the first rank's log is searched for the requests of mpirun."""
_MAX_POLL_DELAY = 1.0


class _RankEngine(Protocol):
    """The part of `SshEngine` that `RankStarter` uses."""

    machines: MachineStore
    """What is known about the nodes, such as which others they cannot reach."""
    progress: dict[AttemptKey, str]
    """A message for the user about each attempt that is starting."""

    def find_login(self, name: str) -> Node: ...
    def open_runner(self, name: str) -> contextlib.AbstractAsyncContextManager[RunnerClient]: ...
    async def connect(self, node: Node) -> Connection: ...
    async def prepare(self, request: StartRequest) -> tuple[str, str]: ...
    async def launch(self, request: StartRequest, launcher: str, inputs: str) -> AttemptReport: ...
    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes: ...


class _StartAbortedError(Exception):
    """One rank cannot start, so none may. `report` names that rank and the reason."""

    def __init__(self, report: AttemptReport) -> None:
        self.report = report


class RankStarter:
    """Starts one job on several nodes. An `index` is the number of a rank, and its position in all lists here."""

    def __init__(self, engine: _RankEngine, request: StartRequest) -> None:
        self._engine = engine
        self._ranks = request.split_ranks()
        self._nodes = [engine.find_login(rank.node) for rank in self._ranks]

    async def start(self) -> list[AttemptReport]:
        """Return a report for each rank. After a failure, the caller must remove all of them from their nodes."""
        try:
            await self._start()
        except _StartAbortedError as aborted:
            failure = aborted.report
            return [_report_aborted(rank, failure) for rank in self._ranks]
        finally:
            self._engine.progress.pop(self._ranks[0].key, None)
        return [AttemptReport(rank.key, Phase.RUNNING, rank.node, level=rank.level, elapsed=0) for rank in self._ranks]

    async def _start(self) -> None:
        """Test the network, send the files, reserve the nodes and release the ranks. Raises _StartAbortedError."""
        ranks = self._ranks
        indices = range(len(ranks))

        interfaces = await self._run_steps(self._read_interfaces(index) for index in indices)
        addresses = choose_addresses(self._nodes, interfaces)
        port = await self._run_step(ranks[0], self._find_port())
        await self._run_steps(self._test_network(index, addresses, port) for index in indices)

        # `prepare` sends a rank's files, and returns two scripts: its launcher, and the one for its inputs.
        scripts = await self._run_steps(self._engine.prepare(rank) for rank in ranks)

        self._engine.progress[ranks[0].key] = "reserving the nodes"
        # One after the other, and in the same order on all controllers, so that two jobs cannot block each other.
        for index in sorted(indices, key=lambda index: addresses[index].ip):
            launcher, inputs = scripts[index]
            await self._run_step(ranks[index], self._reserve(ranks[index], launcher, inputs))
        # A rank is WAITING when it also has its inputs, and lacks only the release.
        await self._run_steps(self._wait_for_phase(rank, Phase.WAITING) for rank in ranks)

        await self._release_all(addresses, port)

    async def _release_all(self, addresses: Sequence[Interface], port: int) -> None:
        """Let all ranks begin, each with the variables that tell it how to reach the others."""
        ranks = self._ranks
        exports = [_build_export(rank, addresses, port) for rank in ranks]
        if ranks[0].spec.mpi:
            # The first rank begins early, and runs mpirun. That prints a command for each other node, which starts an
            # MPI daemon. The other ranks get their command in a variable, and run it.
            await self._run_step(ranks[0], self._release(ranks[0], exports[0]))
            other_ips = [address.ip for address in addresses[1:]]
            daemons = await self._run_step(ranks[0], self._read_daemons(other_ips))
            for index, command in enumerate(daemons, 1):
                assignment = quote(f"GRIDTUI_DAEMON={command}")
                exports[index] += f"export {assignment}\n"
        # Releasing a rank again does nothing.
        await self._run_steps(self._release(rank, export) for rank, export in zip(ranks, exports, strict=True))

    async def _run_steps[Result](self, steps: Iterable[Awaitable[Result]]) -> list[Result]:
        """Run one step for each rank, all at once, and return their results. The first failure cancels the others."""
        pairs = zip(self._ranks, steps, strict=True)
        tasks = [asyncio.ensure_future(self._run_step(rank, step)) for rank, step in pairs]
        try:
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _run_step[Result](self, rank: StartRequest, step: Awaitable[Result]) -> Result:
        """Return the result of a step. If it fails, abort the start, with this rank as the cause."""
        try:
            return await step
        except (SshError, StagingError) as error:
            # A bad input would fail on any nodes. After a refusal, other nodes may work.
            cause = Cause.INVALID if isinstance(error, InputError) else Cause.REFUSED
            raise _build_refusal(rank, str(error), cause) from error

    async def _read_interfaces(self, index: int) -> Sequence[Interface]:
        """Return the network interfaces of a rank's node. Aborts the start if it has none."""
        connection = await self._engine.connect(self._nodes[index])
        interfaces = split_interfaces(await read_interfaces(connection))
        if not interfaces:
            raise _build_refusal(self._ranks[index], "cannot find its network address; fix: install iproute2")
        return interfaces

    async def _find_port(self) -> int:
        """Return a random port that is free on the first rank's node, or any of `PORTS` if none is free."""
        connection = await self._engine.connect(self._nodes[0])
        command = portable("cat /proc/net/tcp /proc/net/tcp6")
        result = await connection.run(command, timeout=20, limit=_MAX_SOCKET_TABLE_BYTES)
        used_ports = {int(port, 16) for port in _LOCAL_PORT.findall(result.stdout)}
        free_ports = [port for port in PORTS if port not in used_ports]
        return random.choice(free_ports or PORTS)  # noqa: S311

    async def _test_network(self, index: int, addresses: Sequence[Interface], port: int) -> None:
        """Abort the start if a rank's node cannot reach the other nodes (see `_find_blocked`).

        The failed connections are stored, so that later jobs avoid these pairs of nodes.
        """
        blocked = await self._find_blocked(index, addresses, port)
        if not blocked:
            return

        node = self._nodes[index]
        machines = self._engine.machines
        blocked_names = [self._nodes[partner].name for partner in blocked]
        record = machines.refresh().get(node)  # `refresh` reads the stored records again, if they have changed
        is_repeated = any(record.cannot_reach(name) for name in blocked_names)
        change = {"blocked": dict.fromkeys(blocked_names, time.time())}  # when each connection has failed
        await asyncio.to_thread(machines.update, [(node, change)])

        first_blocked = blocked[0]
        target = self._nodes[first_blocked].name
        is_address_secret = "address" in self._nodes[first_blocked].encrypted  # with ansible-vault
        if not is_address_secret:
            target += f" at {addresses[first_blocked].ip}"
        reason = f"cannot reach {target} port {port}; {FIREWALL_HINT}"
        # A pair that has failed before is chosen again only if there are no other nodes. So the job then fails for good
        # (INVALID), instead of being placed again (REFUSED).
        cause = Cause.INVALID if is_repeated else Cause.REFUSED
        raise _build_refusal(self._ranks[index], reason, cause)

    async def _find_blocked(self, index: int, addresses: Sequence[Interface], port: int) -> list[int]:
        """Return the indices of the partners that a rank's node cannot reach.

        Its partners are rank 0 and the next few ranks after its own. The count wraps around after the last rank.
        """
        partners = {0}
        for distance in range(1, _MAX_PARTNERS):
            partners.add((index + distance) % len(addresses))
        partners.discard(index)

        partner_ips = [addresses[partner].ip for partner in partners]
        command = portable(read_stripped_script(_REACH_SCRIPT), str(port), *partner_ips)
        connection = await self._engine.connect(self._nodes[index])
        result = await connection.run(command, timeout=30)
        blocked_ips = result.stdout.split()  # the script prints the addresses that it cannot reach
        return sorted(partner for partner in partners if addresses[partner].ip.encode() in blocked_ips)

    async def _reserve(self, rank: StartRequest, launcher: str, inputs: str) -> None:
        """Launch a rank with the scripts from `prepare`, and wait until it has its resources."""
        report = await self._engine.launch(rank, launcher, inputs)
        if report.phase is Phase.ENDED:
            raise _StartAbortedError(report)
        await self._wait_for_phase(rank, Phase.HELD, Phase.WAITING)

    async def _wait_for_phase(self, rank: StartRequest, *phases: Phase) -> None:
        """Wait until a rank is in one of these phases. The node sends no event for them, so this polls.

        A rank is HELD once it has the resources, and WAITING once it has the inputs too.
        """
        delay = 0.02
        while await self._poll(rank) not in phases:
            delay = min(_MAX_POLL_DELAY, delay * 1.5)
            await asyncio.sleep(delay)

    async def _poll(self, rank: StartRequest) -> Phase:
        """Return a rank's phase. Aborts the start if the rank has ended or vanished."""
        async with self._engine.open_runner(rank.node) as runner:
            reports = await runner.poll([rank.key])
        if not reports or reports[0].phase is Phase.UNKNOWN:
            raise _build_refusal(rank, "the node has no record of the attempt")
        report = reports[0]
        if report.phase in (Phase.ENDED, Phase.LOST):
            raise _StartAbortedError(report)
        return report.phase

    async def _release(self, rank: StartRequest, export: str) -> None:
        """Let a rank begin, after the shell text `export`."""
        async with self._engine.open_runner(rank.node) as runner:
            await runner.release(rank.key, export)

    async def _read_daemons(self, addresses: Sequence[str]) -> list[str]:
        """Wait until mpirun has asked for a daemon at each of these addresses, and return the daemons' commands.

        The requests appear in the first rank's log; see runner/mpi.sh.
        """
        first = self._ranks[0]
        self._engine.progress[first.key] = "waiting for mpirun"
        log = b""
        delay = 0.05
        while True:
            commands = _parse_daemons(log)
            if all(address in commands for address in addresses):
                return [commands[address] for address in addresses]

            delay = min(_MAX_POLL_DELAY, delay * 1.3)
            await asyncio.sleep(delay)
            await self._poll(first)  # raises if mpirun has ended
            if len(log) < _MAX_LOG_BYTES:
                log += await self._engine.read(first.node, first.key, len(log), _LOG_CHUNK_BYTES)


def _parse_daemons(log: bytes) -> dict[str, str]:
    """Return the commands that mpirun has asked for in this log, by address."""
    commands = {}
    for address, command in MPI_DAEMON.findall(log):
        text = command.decode(errors="replace").replace("\0", "")  # it goes into a variable, which cannot hold NUL
        commands[address.decode(errors="replace")] = text
    return commands


def _report_aborted(rank: StartRequest, failure: AttemptReport) -> AttemptReport:
    """Return `failure` for the rank that has caused it. Any other rank is reported as cancelled."""
    if rank.key == failure.key:
        return failure
    return AttemptReport(rank.key, Phase.ENDED, rank.node, cause=Cause.CANCELLED, no_output=True)


def _build_refusal(rank: StartRequest, reason: str, cause: Cause = Cause.REFUSED) -> _StartAbortedError:
    report = AttemptReport(rank.key, Phase.ENDED, rank.node, cause=cause, why=clean(reason, 400))
    return _StartAbortedError(report)


def _build_export(rank: StartRequest, addresses: Sequence[Interface], port: int) -> str:
    """Return the shell command that tells a rank how to reach the others. runner/ranks.sh reads these variables."""
    variables = {
        "GRIDTUI_RANK": rank.key.rank,
        "GRIDTUI_HOSTS": " ".join(address.ip for address in addresses),
        "GRIDTUI_INTERFACE": addresses[rank.key.rank].name,
        "GRIDTUI_NETWORK": _name_network(addresses),
        "MASTER_PORT": port,
    }
    assignments = quote(*(f"{name}={value}" for name, value in variables.items()))
    return f"export {assignments}\n"


def _name_network(addresses: Sequence[Interface]) -> str:
    """Return the interface name that all addresses have in common, or else their common network, or else ""."""
    names = {address.name for address in addresses}
    if len(names) == 1:
        return names.pop()
    networks = {str(address.address.network) for address in addresses}
    if len(networks) == 1:
        return networks.pop()
    return ""
