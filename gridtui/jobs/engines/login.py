"""Run a scheduler's commands on this machine or on a login node, and map its node names to the inventory."""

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
_CHUNK = 1 << 18


class LoginHost:
    """The machine that submits to one engine. Methods raise SshError or EngineError.

    `names` is the setting `login`. `program` must be installed on this machine for it to be a candidate, and the script `test` must succeed
    on the chosen one. With `failover`, a login node that stops responding is replaced; use it only if nothing is stored there.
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
        """Return the first candidate that works. Scripts run as its `for_jobs()`."""
        async with self._search_lock:
            if self._chosen is None:
                self._chosen = await self._search()
            return self._chosen

    def _list_candidates(self) -> Sequence[Node]:
        known = self._nodes.nodes
        if self._names:  # a name outside the inventory is left to ssh_config
            return [known.get(name) or _parse_login(name) for name in self._names]
        tagged = [node for node in known.values() if node.vars.get("gridtui_engine") == self._engine]
        return [*([LOCALHOST] if shutil.which(self._program) else []), *(tagged or known.values())]

    async def _search(self) -> Node:
        async def find_problem(node: Node) -> str:
            async with slots:
                try:
                    done = await self.run(self._test, node=node.for_jobs())
                except SshError as error:
                    return error.message
            return f"{node.name}: {last_line(done.stderr) or f'cannot run {self._program}'}" if done.exit_status else ""

        slots = asyncio.Semaphore(SEARCH_WIDTH)
        candidates = self._list_candidates()
        tasks = [asyncio.create_task(find_problem(node)) for node in candidates]
        try:
            for node, task in zip(candidates, tasks, strict=True):
                if not await task:
                    return node
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        raise EngineError(
            f"no login node for {self._engine}" + (f" ({tasks[0].result()})" if tasks else ""),
            hint=f"check the setting jobs.{self._engine}.login, or: gridtui playbook run {self._engine}",
        )

    async def connect(self, node: Node | None) -> Connection:
        async with self._pool_lock:
            self._pool = pool = self._pool or await self._stack.enter_async_context(self._nodes.hold_connections())
        try:
            return await pool.connect(node or (await self.find()).for_jobs())
        except SshError:
            if node is None and self._failover:
                self._chosen = None
            raise

    async def run(
        self,
        script: str,
        *arguments: str,
        input: bytes = b"",
        node: Node | None = None,
        timeout: float = TIMEOUT,
        limit: int = 1 << 26,
    ) -> Completed:
        """Run a POSIX script on the login host, or as the login `node`. Script and arguments are visible in `ps` and limited to 100 kB."""
        connection = await self.connect(node)
        done = await connection.run(_build_command(script, arguments), input=input, timeout=timeout, limit=limit)
        _, mark, stdout = done.stdout.partition(f"{_MARK}\n".encode())
        if done.truncated or not mark:
            raise ShellError(
                f"unexpected reply from {self._engine}: {'too long' if done.truncated else last_line(done.stderr)}"
            )
        return Completed(done.exit_status, stdout, done.stderr)

    async def transfer(
        self,
        script: str,
        *arguments: str,
        source: IO[bytes] | None = None,
        target: IO[bytes] | None = None,
        node: Node | None = None,
    ) -> None:
        """Like `run`, with files of any size as standard input and output. Also raises OutputError, and EngineError if the script fails.

        An interrupted input looks complete to the script, so let it check the size.
        """
        receiver = _FileReceiver(target)
        channel = await (await self.connect(node)).open(_build_command(script, arguments), receiver)
        receiver.stop = channel.close
        try:
            while source and not receiver.ended.done() and (data := await asyncio.to_thread(source.read, _CHUNK)):
                channel.write(data)
                await asyncio.wait_for(channel.drain(), TIMEOUT)
            channel.write_eof()
            before = -1
            while not receiver.ended.done():
                if before == (before := receiver.size):
                    raise TimeoutError
                await asyncio.wait([receiver.ended], timeout=TIMEOUT)
        except TimeoutError:
            raise ShellError(f"the transfer for {self._engine} stalled for {TIMEOUT:g} s") from None
        finally:
            receiver.target = None
            channel.close()
        error = receiver.error or receiver.ended.result()
        if error:
            raise error
        if channel.exit_status != 0:
            raise EngineError(
                f"cannot transfer files: {last_line(bytes(receiver.stderr)) or f'exit status {channel.exit_status}'}"
            )

    async def close(self) -> None:
        await self._stack.aclose()
        self._pool = None


def _parse_login(text: str) -> Node:
    user, _, host = text.rpartition("@")
    return LOCALHOST if text == "localhost" else Node(host, host, user=user or None)


def _build_command(script: str, arguments: Sequence[str]) -> str:
    return portable(f"echo {_MARK}\n{script}", *arguments)


def last_line(output: bytes) -> str:
    """Return the sanitised last line of a command's output."""
    return clean(output.strip().rpartition(b"\n")[2], 300)


class _FileReceiver(OutputCollector):
    def __init__(self, target: IO[bytes] | None) -> None:
        super().__init__(1 << 16)
        self.target = target
        self.size = 0
        self.error: OutputError | None = None
        self._begun = False

    def received(self, data: bytes) -> None:
        if not self._begun:
            _, mark, rest = (bytes(self.stdout) + data).partition(f"{_MARK}\n".encode())
            super().received(data)
            data = rest
            self._begun = bool(mark)
        self.size += len(data)
        try:
            if self.target:
                self.target.write(data)
        except OSError as error:
            self.error = OutputError(f"cannot store a download: {error.strerror}")
            self.stop()


class NodeNames:
    """Matches a scheduler's nodes with the inventory by name, address or first label. Ambiguous and unknown names stay as they are."""

    def __init__(self, inventory: Mapping[str, Node], scheduler: Mapping[str, Sequence[str]]) -> None:
        """`scheduler` has the other host names and addresses of each of its nodes."""
        index: dict[str, set[str]] = defaultdict(set)
        for node in inventory.values():
            for text in (node.name.lower(), node.address.lower()):
                index[text].add(node.name)
                index[f"{_shorten(text)}."].add(node.name)
        claims: dict[str, list[str]] = defaultdict(list)
        for name in scheduler.keys() - inventory.keys():
            texts = [text.lower() for text in (name, *scheduler[name])]
            # Two names in different domains are different machines.
            short = [_shorten(text) if "." in text else f"{text}." for text in texts]
            matches = next((index[text] for text in (*texts, *short) if text in index), set())
            if len(matches) == 1 and (ours := min(matches)) not in scheduler:
                claims[ours].append(name)
        self._theirs = {ours: names[0] for ours, names in claims.items() if len(names) == 1}
        self._ours = {theirs: ours for ours, theirs in self._theirs.items()}

    def to_inventory(self, name: str) -> str:
        return self._ours.get(name, name)

    def to_scheduler(self, name: str) -> str:
        return self._theirs.get(name, name)


def _shorten(host: str) -> str:
    return host if host.replace(".", "").isdigit() else host.partition(".")[0]
