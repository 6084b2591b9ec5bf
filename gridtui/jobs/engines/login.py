"""Run a scheduler's commands on this machine or on a login node, and map its node names to the inventory.

The *login host* is the machine from which jobs are submitted to the scheduler. A node's *job login* is the node with
the user that runs jobs on it; `Node.for_jobs` returns that.
"""

from __future__ import annotations

import asyncio
import shutil
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from typing import IO

from ...errors import EngineError, OutputError, ShellError, SshError
from ...model import Node, clean
from ...ssh import Pool, portable
from ...ssh.connection import Completed, Connection, OutputCollector
from .protocol import NodeSource

LOCALHOST = Node("localhost", "localhost", local=True)
TIMEOUT = 60.0
"""Seconds for a command, or for a transfer without progress."""
SEARCH_WIDTH = 8
"""Nodes that are tried at once in search of a login node."""
_MARK = "gridtui-output"
"""Separates a script's output from that of the login shell's start-up files."""
_MARK_LINE = f"{_MARK}\n".encode()
_CHUNK_BYTES = 256 << 10
_MAX_OUTPUT_BYTES = 64 << 20
_MAX_MESSAGE_BYTES = 64 << 10
"""How much a transfer keeps of its messages, and of what the start-up files print."""


class LoginHost:
    """The machine that submits to one engine. Methods raise SshError or EngineError.

    `names` is the setting `login`, which lists the candidates. If it is empty, the candidates are this machine, if
    `program` is installed here, and the inventory's nodes. The script `test` must succeed on the chosen one.
    With `failover`, a login node that stops responding is replaced. Use that only if nothing is stored there.
    """

    def __init__(
        self, nodes: NodeSource, engine: str, names: str, program: str, test: str = "", *, failover: bool = False
    ) -> None:
        self._nodes = nodes
        self._engine = engine
        self._program = program
        self._failover = failover
        self._names = names.replace(",", " ").split()
        self._test = test or f"command -v {program}"
        self._chosen: Node | None = None
        self._stack = AsyncExitStack()
        self._pool: Pool | None = None
        self._pool_lock = asyncio.Lock()
        self._search_lock = asyncio.Lock()

    async def find(self) -> Node:
        """Return the login host: the first candidate that works. Scripts run as its job login."""
        async with self._search_lock:
            if self._chosen is None:
                self._chosen = await self._search()
            return self._chosen

    def _list_candidates(self) -> Sequence[Node]:
        """Return the machines that might be the login host, the preferred one first.

        These are the machines in the setting `login`. Without it, they are this machine if it has the program, and then
        the nodes that are assigned to this engine, or all nodes if none is.
        """
        inventory = self._nodes.nodes
        if self._names:
            # A name outside the inventory is left to ssh_config.
            return [inventory.get(name) or _parse_login(name) for name in self._names]

        candidates = [node for node in inventory.values() if node.vars.get("gridtui_engine") == self._engine]
        if not candidates:
            candidates = list(inventory.values())
        if shutil.which(self._program):
            candidates.insert(0, LOCALHOST)
        return candidates

    async def _search(self) -> Node:
        """Test several candidates at once, and return the first in their order that works. Raises EngineError."""
        slots = asyncio.Semaphore(SEARCH_WIDTH)
        candidates = self._list_candidates()
        tests = [asyncio.create_task(self._find_problem(node, slots)) for node in candidates]
        try:
            for node, test in zip(candidates, tests, strict=True):
                problem = await test
                if not problem:
                    return node
        finally:
            for test in tests:
                test.cancel()
            await asyncio.gather(*tests, return_exceptions=True)

        message = f"no login node for {self._engine}"
        if tests:
            first_problem = tests[0].result()
            message += f" ({first_problem})"
        raise EngineError(
            message, hint=f"check the setting jobs.{self._engine}.login, or: gridtui playbook run {self._engine}"
        )

    async def _find_problem(self, node: Node, slots: asyncio.Semaphore) -> str:
        """Run the test on a candidate. Return why it cannot be the login host, or "" if it can."""
        async with slots:
            try:
                result = await self.run(self._test, node=node.for_jobs())
            except SshError as error:
                return error.message
        if not result.exit_status:
            return ""
        reason = last_line(result.stderr) or f"cannot run {self._program}"
        return f"{node.name}: {reason}"

    async def connect(self, node: Node | None) -> Connection:
        """Return the connection to `node`, or to the login host if that is None."""
        async with self._pool_lock:
            if not self._pool:
                self._pool = await self._stack.enter_async_context(self._nodes.hold_connections())
            pool = self._pool

        if node is not None:
            return await pool.connect(node)
        try:
            login_host = await self.find()
            return await pool.connect(login_host.for_jobs())
        except SshError:
            if self._failover:
                self._chosen = None  # the next call searches again
            raise

    async def run(
        self,
        script: str,
        *arguments: str,
        input: bytes = b"",
        node: Node | None = None,
        timeout: float = TIMEOUT,
        limit: int = _MAX_OUTPUT_BYTES,
    ) -> Completed:
        """Run a POSIX script on the login host, or on `node` with that node's user.

        The result's `stdout` lacks what the login shell's start-up files print. More than `limit` bytes of output are
        an error. The script and its arguments are visible in `ps`, and limited to 100 kB.
        """
        connection = await self.connect(node)
        result = await connection.run(_build_command(script, arguments), input=input, timeout=timeout, limit=limit)
        _, mark, stdout = result.stdout.partition(_MARK_LINE)
        if result.truncated or not mark:
            reason = "too long" if result.truncated else last_line(result.stderr)
            raise ShellError(f"unexpected reply from {self._engine}: {reason}")
        return Completed(result.exit_status, stdout, result.stderr)

    async def transfer(
        self,
        script: str,
        *arguments: str,
        source: IO[bytes] | None = None,
        target: IO[bytes] | None = None,
        node: Node | None = None,
    ) -> None:
        """Run a script like `run`, with files of any size as its standard input and output.

        Also raises OutputError if `target` cannot be written, and EngineError if the script fails.
        An interrupted input looks complete to the script, so let it check the size.
        """
        receiver = _FileReceiver(target)
        connection = await self.connect(node)
        channel = await connection.open(_build_command(script, arguments), receiver)
        receiver.stop = channel.close  # the receiver calls it after a write error or a flood of messages
        try:
            while source and not receiver.ended.done():
                chunk = await asyncio.to_thread(source.read, _CHUNK_BYTES)
                if not chunk:
                    break
                channel.write(chunk)
                await asyncio.wait_for(channel.drain(), TIMEOUT)
            channel.write_eof()
            await receiver.wait_for_end()
        except TimeoutError:
            raise ShellError(f"the transfer for {self._engine} stalled for {TIMEOUT:g} s") from None
        finally:
            receiver.target = None  # late output must not reach the caller's file
            channel.close()

        error = receiver.error or receiver.ended.result()  # a local write error, or that of the connection
        if error:
            raise error
        if channel.exit_status != 0:
            reason = last_line(bytes(receiver.stderr)) or f"exit status {channel.exit_status}"
            raise EngineError(f"cannot transfer files: {reason}")

    async def close(self) -> None:
        await self._stack.aclose()
        self._pool = None


def _parse_login(text: str) -> Node:
    """Return a node for `HOST` or `USER@HOST`."""
    if text == "localhost":
        return LOCALHOST
    user, _, host = text.rpartition("@")
    return Node(host, host, user=user or None)


def _build_command(script: str, arguments: Sequence[str]) -> str:
    """Return a command for any login shell that prints the mark, and then runs the script."""
    return portable(f"echo {_MARK}\n{script}", *arguments)


def last_line(output: bytes) -> str:
    """Return the sanitised last line of a command's output."""
    _, _, line = output.strip().rpartition(b"\n")
    return clean(line, 300)


class _FileReceiver(OutputCollector):
    """Writes a script's standard output to the file `target`, without what the login shell has printed before it.

    The channel calls `received` with each piece of that output. The base class collects `stderr`, and completes the
    future `ended` when the channel closes.
    """

    def __init__(self, target: IO[bytes] | None) -> None:
        super().__init__(_MAX_MESSAGE_BYTES)
        self.target = target
        self.size = 0
        """The bytes that the script has printed so far."""
        self.error: OutputError | None = None
        self._has_seen_mark = False

    def received(self, data: bytes) -> None:
        if not self._has_seen_mark:
            # The mark may be split between two calls, so collect the output in `stdout` until it is complete.
            output_so_far = bytes(self.stdout) + data
            super().received(data)  # appends to `stdout`, up to a limit
            _, mark, after_mark = output_so_far.partition(_MARK_LINE)
            data = after_mark  # empty until the mark has arrived
            self._has_seen_mark = bool(mark)

        self.size += len(data)
        try:
            if self.target:
                self.target.write(data)
        except OSError as error:
            self.error = OutputError(f"cannot store a download: {error.strerror}")
            self.stop()

    async def wait_for_end(self) -> None:
        """Wait until the script has ended. Raises TimeoutError if it prints nothing for `TIMEOUT` seconds."""
        earlier_size = None
        while not self.ended.done():
            if self.size == earlier_size:
                raise TimeoutError
            earlier_size = self.size
            await asyncio.wait([self.ended], timeout=TIMEOUT)


class NodeNames:
    """Translates between a scheduler's names for its nodes and the inventory's names for the same machines.

    Two nodes match by their name, their address, or the first label of these (`node1` in `node1.example.org`).
    Ambiguous and unknown names stay as they are.
    """

    def __init__(self, inventory: Mapping[str, Node], scheduler: Mapping[str, Sequence[str]]) -> None:
        """`scheduler` has the other host names and addresses of each of its nodes."""
        index = _index_hosts(inventory)

        # For each inventory node, the scheduler's nodes that seem to be this machine.
        candidates: dict[str, list[str]] = defaultdict(list)
        for scheduler_name in scheduler.keys() - inventory.keys():  # a name that both use needs no translation
            matches = _find_matches(index, [scheduler_name, *scheduler[scheduler_name]])
            if len(matches) != 1:
                continue
            [inventory_name] = matches
            if inventory_name not in scheduler:  # otherwise it is the name of another node there
                candidates[inventory_name].append(scheduler_name)

        self._scheduler_names: dict[str, str] = {}
        self._inventory_names: dict[str, str] = {}
        for inventory_name, scheduler_names in candidates.items():
            if len(scheduler_names) == 1:
                [scheduler_name] = scheduler_names
                self._scheduler_names[inventory_name] = scheduler_name
                self._inventory_names[scheduler_name] = inventory_name

    def to_inventory(self, name: str) -> str:
        return self._inventory_names.get(name, name)

    def to_scheduler(self, name: str) -> str:
        return self._scheduler_names.get(name, name)


def _index_hosts(inventory: Mapping[str, Node]) -> dict[str, set[str]]:
    """Return the names of the inventory's nodes by each of their host names and addresses.

    `node1.example.org` is also listed as `node1.`, which stands for `node1` in any domain.
    """
    index: dict[str, set[str]] = defaultdict(set)
    for node in inventory.values():
        for host in (node.name.lower(), node.address.lower()):
            index[host].add(node.name)
            index[_drop_domain(host) + "."].add(node.name)
    return index


def _find_matches(index: Mapping[str, set[str]], hosts: Sequence[str]) -> set[str]:
    """Return the inventory nodes that have one of these host names or addresses. `index` is from `_index_hosts`."""
    hosts = [host.lower() for host in hosts]
    for host in hosts:
        if host in index:
            return index[host]

    # Two names in different domains are different machines. So a name with a domain only matches one without.
    for host in hosts:
        # `node1.example.org` looks for a plain `node1`. A plain `node1` looks for `node1.`, which is in any domain.
        short_name = _drop_domain(host) if "." in host else f"{host}."
        if short_name in index:
            return index[short_name]
    return set()


def _drop_domain(host: str) -> str:
    """Return the first label of a host name. An IPv4 address stays whole."""
    is_address = host.replace(".", "").isdigit()
    if is_address:
        return host
    first_label, _, _ = host.partition(".")
    return first_label
