"""gridtui's part of the warm connection: takes commands from the plugin, and passes those that it recognises to workers."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import os
import re
import shlex
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from ..._base.cancellation import time_limit
from ...errors import ConnectionLost, SshError
from ...inventory import nodes
from ...model import Node
from ...settings import SshSettings
from ...ssh import Pool
from ...ssh import config as ssh_config
from ...ssh.connection import Channel, Connection
from ...ssh.keys import PassphrasePrompt
from ...ssh.quote import portable, quote
from .. import invocation

MAX_WORKERS = 3
"""On each node: for the login, for root, and for one more user. Each holds a session of sshd."""
START_TIMEOUT = 30.0
"""Seconds for a worker to start."""
MAX_OUTPUT = 1 << 30
"""Bytes of a module's output."""

Reply = Sequence[bytes]
_DECLINED = (b"declined", b"", b"")
_PROMPT = "gridtui-password:"
_FORWARDING = ("forwardagent", "forwardx11", "localforward", "remoteforward", "dynamicforward", "requesttty")
"""Options of ssh that tasks may rely on, and that only OpenSSH provides."""
_ARCHIVE = re.compile(rb"\n *(?:zip_data=|ZIPDATA = )'(UEsDB[A-Za-z0-9+/=]+)'")
_SUDO = re.compile(r'sudo -H -S +(?:-n|-p "[^"]*") +-u ([\w.@-]+) +(/bin/sh -c .*)', re.S)
_SOURCE = Path(__file__).with_name("worker.py").read_bytes()
# Drop the working directory from sys.path: root must not import files that a user put there.
_BOOT = (
    "import sys; sys.path[:] = filter(None, sys.path); print('gridtui-worker', flush=True);"
    f" exec(sys.stdin.buffer.read({len(_SOURCE)}))"
)


def parse_command(command: str) -> tuple[str, str] | None:
    """The user that sudo is to become (or '') and the shell text of one of Ansible's commands. None for an unknown form."""
    text = _unwrap(command).removesuffix(" && sleep 0")
    if "BECOME-SUCCESS-" not in text:
        return ("", text) if text else None
    sudo = _SUDO.fullmatch(text)
    inner = sudo and re.fullmatch(r"echo BECOME-SUCCESS-\w+ ; (.+)", _unwrap(sudo[2]), re.S)
    return (sudo[1], inner[1]) if sudo and inner else None


def _unwrap(command: str) -> str:
    """TEXT of `/bin/sh -c TEXT`; empty for any other command."""
    with contextlib.suppress(ValueError, IndexError):
        text = shlex.split(command)[2]
        if command == quote("/bin/sh", "-c", text):
            return text
    return ""


def _frame(parts: Sequence[bytes]) -> bytes:
    return b" ".join(b"%d" % len(part) for part in parts) + b"\n" + b"".join(parts)


async def _read(stream: asyncio.StreamReader, count: int) -> list[bytes]:
    """A message of `count` parts. Raises EOFError, ValueError."""
    sizes = [int(size) for size in (await stream.readline()).split()]
    if len(sizes) != count:
        raise ValueError("invalid message")
    return [await stream.readexactly(size) for size in sizes]


class WarmWorker:
    """A running worker.py, and the receiver of its channel."""

    def __init__(self, password: str) -> None:
        self.busy = True
        self.wrong_password = False
        self.ended = asyncio.Event()
        self._password = password
        self._asked = False
        self._channel: Channel | None = None
        self._output = asyncio.StreamReader()
        self._received = 0
        self._stderr = b""
        self._error: SshError | None = None
        self._archives: set[bytes] = set()

    async def start(self, connection: Connection, user: str, python: str, mark: str) -> bool:
        """Return whether the worker started. If not, ssh gets the command and Ansible reports the cause."""
        arguments = ["/bin/sh", "-c", f"{mark} exec {quote(python, '-c', _BOOT)}"]
        if user:
            arguments = ["sudo", "-H", "-S", *(["-p", _PROMPT] if self._password else ["-n"]), "-u", user, *arguments]
        try:
            async with time_limit(START_TIMEOUT):
                self._channel = await connection.open(f"exec {portable('exec ' + quote(*arguments))}", self)
                self.received_stderr(b"")  # sudo may have asked already
                await self._output.readuntil(b"gridtui-worker\n")
                self._channel.write(_SOURCE)
                await self._output.readuntil(b"gridtui-ready\n")
        except (SshError, TimeoutError, EOFError, asyncio.LimitOverrunError):
            self.close()
            return False
        return True

    async def run(self, command: str, data: bytes, archive: bytes) -> Reply:
        """Run a command. Each archive crosses the network once. Raises SshError."""
        assert self._channel
        name = hashlib.sha256(archive).hexdigest().encode() if archive else b""
        parts = os.fsencode(command), data.replace(archive, name, 1), name, b"" if name in self._archives else archive
        self._archives.add(name)
        self.busy = True
        self._received = 0
        self._channel.write(_frame(parts))
        try:
            return await _read(self._output, 3)
        except (EOFError, ValueError):
            self.close()
            raise self._error or ConnectionLost("Python on the node ended or sent an invalid reply") from None
        finally:
            self.busy = False

    def close(self) -> None:
        """End its input. Closing the channel would also signal a module that still runs."""
        if self._channel:
            self._channel.write_eof()

    def received(self, data: bytes) -> None:
        self._received += len(data)
        if self._received > MAX_OUTPUT:
            self.closed(ConnectionLost("a module's output is larger than 1 GiB"))
        elif not self.ended.is_set():
            self._output.feed_data(data)

    def received_stderr(self, data: bytes) -> None:
        self._stderr = self._stderr[-100:] + data
        if self._channel and not self._archives and _PROMPT.encode() in self._stderr:
            self._stderr, self.wrong_password, self._asked = b"", self._asked, True
            if self.wrong_password:
                self.close()
            else:
                self._channel.write(f"{self._password}\n".encode())

    def closed(self, error: SshError | None) -> None:
        self._error = self._error or error
        self.ended.set()
        self._output.feed_eof()


@dataclass(slots=True)
class _NodeWorkers:
    """The workers of one node."""

    node: Node
    connection: Connection | None = None
    workers: dict[tuple[str, str], WarmWorker] = field(default_factory=dict)
    """By sudo's user and password."""
    failed: set[tuple[str, str]] = field(default_factory=set)
    """sudo's user and the Python of workers that did not start."""
    cold: bool = False
    """All further commands are left to ssh."""


class WarmRelay:
    """Serves one batch of nodes."""

    def __init__(self, nodes: Sequence[Node], pool: Pool, settings: SshSettings, run: str, folder: Path) -> None:
        self._pool = pool
        self._settings = settings
        self._mark = f"{invocation.RUN_MARKER}={run}"
        self._programs = ("ssh", str(folder / "ssh"))
        self._links: dict[str, list[_NodeWorkers]] = {}
        self._requests: set[asyncio.Task[None]] = set()
        for node in nodes:
            if not node.local:
                self._links.setdefault(node.address, []).append(_NodeWorkers(node))

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.create_task(self._serve(reader, writer))
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)

    async def close(self) -> None:
        """End all workers."""
        for task in self._requests:
            task.cancel()
        await asyncio.gather(*self._requests, return_exceptions=True)
        workers = [worker for links in self._links.values() for link in links for worker in link.workers.values()]
        for worker in workers:
            worker.close()
        with contextlib.suppress(TimeoutError):
            async with time_limit(2):
                for worker in workers:
                    await worker.ended.wait()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(EOFError, ValueError, OSError):  # Ansible was stopped
            header, data = await _read(reader, 2)
            writer.write(_frame(await self._answer(json.loads(header), data)))
            await writer.drain()

    async def _answer(self, request: Mapping[str, str], data: bytes) -> Reply:
        if not request["command"]:  # reset_connection, reboot, wait_for_connection: the playbook wants new logins
            for workers in self._links.get(request["host"], ()):
                workers.cold = True
            return _DECLINED
        link = self._find(request)
        parsed = parse_command(request["command"])
        if not link or not parsed or not await self._connect(link):
            return _DECLINED
        user, command = parsed
        try:
            return await self._run(link, user, request.get("password", "") if user else "", command, data)
        except SshError as error:
            link.cold = True
            return b"lost", b"", error.message.encode()

    def _find(self, request: Mapping[str, str]) -> _NodeWorkers | None:
        """The node with exactly this login: a play can change user, port, key and jump host."""
        # Our own options end with the mark.
        user_args = request["ssh_args"].rpartition(f"SendEnv={invocation.RUN_MARKER}")[2]
        try:
            options, unknown = nodes.parse_ssh_args(
                f"{user_args} {request['ssh_common_args']} {request['ssh_extra_args']}"
            )
        except ValueError:
            return None
        if unknown or request["ssh_executable"] not in self._programs:
            return None
        login = request["port"], request["remote_user"], _path(request["private_key_file"]), options
        for link in self._links.get(request["host"], ()):
            node = link.node
            if login == (str(node.port or ""), node.user or "", _path(node.identity), dict(node.ssh_options)):
                return link
        return None

    async def _connect(self, link: _NodeWorkers) -> bool:
        """Whether the node has a usable connection. Logs in once at most."""
        if not link.connection and not link.cold:
            link.cold = True
            with contextlib.suppress(SshError):
                options = await asyncio.to_thread(ssh_config.options, link.node, self._settings)
                if options.keys().isdisjoint(_FORWARDING):
                    link.connection = await self._pool.connect(link.node)
                    link.cold = False
        return bool(not link.cold and link.connection and link.connection.is_open)

    async def _run(self, link: _NodeWorkers, user: str, password: str, command: str, data: bytes) -> Reply:
        assert link.connection
        # With `environment`, variables precede the interpreter, and only a new Python process honours all of them.
        module = _ARCHIVE.search(data) if re.fullmatch(r"[\w./+-]*python[\d.]*", command) else None
        python, archive = (command, module[1]) if module else ("python3", b"")
        key = user, password
        worker = link.workers.get(key)
        if worker and not worker.ended.is_set():
            if worker.busy:  # tasks of several nodes that are delegated to this one
                return _DECLINED
            reply = await worker.run(command, data, archive)
            if reply[0] != b"restart":
                return reply
        if (user, python) in link.failed or (not worker and len(link.workers) >= MAX_WORKERS):
            return _DECLINED
        worker = link.workers[key] = WarmWorker(password)
        if await worker.start(link.connection, user, python, self._mark):
            return await worker.run(command, data, archive)
        if link.workers.get(key) is worker:
            del link.workers[key]
        if worker.wrong_password:  # ssh would try it once more, and pam_faillock counts
            return b"password", b"", b""
        link.failed.add((user, python))
        return _DECLINED


def _path(text: str | None) -> str:
    return os.path.abspath(os.path.expanduser(text)) if text else ""


@contextlib.asynccontextmanager
async def serve(
    nodes: Sequence[Node], settings: SshSettings, ask: PassphrasePrompt | None, run: str, folder: Path
) -> AsyncIterator[None]:
    """Listen in the run's private scratch directory.

    Uses new connections: the dashboard's can be days old, with the groups and limits of that login.
    """
    async with Pool(settings, ask=ask, sends_environment=True) as pool:
        relay = WarmRelay(nodes, pool, settings, run, folder)
        server = await asyncio.start_unix_server(relay.accept, folder / invocation.SOCKET)
        try:
            yield
        finally:
            server.close()
            await relay.close()
