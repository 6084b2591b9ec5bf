"""gridtui's part of the warm connection: takes commands from Ansible's plugin, and passes them to workers on the nodes.

A "worker" (worker.py) is a Python process that stays loaded on a node, and runs Ansible's modules without a new start
of Python. The relay "declines" a command that it does not recognise. The plugin (plugin/ssh.py) then sends that command
through ssh as usual.

Ansible sends a module as a Python script on standard input. That script contains the module's "archive": a ZIP file in
base64, with the module and all that it imports.

A `request` from the plugin has the `command`, sudo's `password`, and Ansible's options for the login, such as `host`,
`port` and `ssh_args`. A `link` is the relay's state for one node: its connection and its workers.
"""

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
"""The exit status, the output and the error output. A word in place of the exit status reports another result."""
_DECLINED = (b"declined", b"", b"")
_WRONG_PASSWORD = (b"password", b"", b"")
_CLOSE_TIMEOUT = 2
"""Seconds for all workers to end."""
_PROMPT = "gridtui-password:"
"""What sudo prints when it wants the password."""
_FORWARDING = ("forwardagent", "forwardx11", "localforward", "remoteforward", "dynamicforward", "requesttty")
"""Options of ssh that tasks may rely on, and that only OpenSSH provides."""
_ARCHIVE = re.compile(rb"\n *(?:zip_data=|ZIPDATA = )'(UEsDB[A-Za-z0-9+/=]+)'")
"""The archive in a module's script. `UEsDB` is the start of a ZIP file in base64."""
_SUDO = re.compile(r'sudo -H -S +(?:-n|-p "[^"]*") +-u (?P<user>[\w.@-]+) +(?P<command>/bin/sh -c .*)', re.S)
"""How Ansible runs a command through sudo: `sudo -H -S -n -u root /bin/sh -c '...'`."""
_AFTER_SUDO = re.compile(r"echo BECOME-SUCCESS-\w+ ; (?P<text>.+)", re.S)
"""The shell text within that command. Ansible prints the mark to see that sudo has let it in."""
_PYTHON = re.compile(r"[\w./+-]*python[\d.]*")
"""A command that is only the path of a Python, such as `/usr/bin/python3.12`."""
_SOURCE = Path(__file__).with_name("worker.py").read_bytes()
# The program for `python -c`, which reads worker.py from standard input and runs it.
# It first drops the working directory from sys.path: root must not import files that a user put there.
_BOOT = (
    "import sys; sys.path[:] = filter(None, sys.path); print('gridtui-worker', flush=True);"
    f" exec(sys.stdin.buffer.read({len(_SOURCE)}))"
)


def parse_command(command: str) -> tuple[str, str] | None:
    """Split one of Ansible's commands into the user for sudo ("" without sudo) and the shell text to run.

    Return None if the command has an unknown form.

    `/bin/sh -c '/usr/bin/python3 && sleep 0'` gives `("", "/usr/bin/python3")`. Ansible itself appends the `sleep 0`.
    """
    text = _unwrap(command).removesuffix(" && sleep 0")
    if not text:
        return None
    if "BECOME-SUCCESS-" not in text:  # Ansible has this mark in each command that changes the user
        return "", text

    sudo = _SUDO.fullmatch(text)
    if not sudo:  # another program, such as su, or sudo with other options
        return None
    inner = _AFTER_SUDO.fullmatch(_unwrap(sudo["command"]))
    if not inner:
        return None
    return sudo["user"], inner["text"]


def _unwrap(command: str) -> str:
    """Return the TEXT of `/bin/sh -c TEXT`, or "" for any other command."""
    with contextlib.suppress(ValueError, IndexError):
        text = shlex.split(command)[2]
        # Building the command again proves that it has exactly this form.
        if command == quote("/bin/sh", "-c", text):
            return text
    return ""


def _encode_message(parts: Sequence[bytes]) -> bytes:
    """Return a line with the sizes of the parts, followed by the parts."""
    sizes = b" ".join(b"%d" % len(part) for part in parts)
    return sizes + b"\n" + b"".join(parts)


async def _read_message(stream: asyncio.StreamReader, count: int) -> list[bytes]:
    """Read a message of `count` parts, as written by `_encode_message`. Raises EOFError, ValueError."""
    header = await stream.readline()
    sizes = [int(size) for size in header.split()]
    if len(sizes) != count:
        raise ValueError("invalid message")
    return [await stream.readexactly(size) for size in sizes]


class WarmWorker:
    """A worker.py that runs on a node. The SSH channel calls `received`, `received_stderr` and `closed`."""

    def __init__(self, password: str) -> None:
        """Prepare a worker. `password` is for sudo, and empty if there is none."""
        self.busy = True
        """Whether it is starting, or running a command."""
        self.wrong_password = False
        self.ended = asyncio.Event()
        self._password = password
        self._has_sent_password = False
        self._channel: Channel | None = None
        self._output = asyncio.StreamReader()
        self._bytes_received = 0
        self._stderr = b""
        self._error: SshError | None = None
        self._sent_archives: set[bytes] = set()
        """The names of the archives that the worker has. A command without an archive adds the empty name."""

    async def start(self, connection: Connection, user: str, python: str, mark: str) -> bool:
        """Start the worker, and return whether that worked. If not, ssh gets the command and Ansible reports why.

        It runs through sudo unless `user` is empty. `mark` is a `NAME=VALUE` for its environment.
        """
        start_python = quote(python, "-c", _BOOT)
        arguments = ["/bin/sh", "-c", f"{mark} exec {start_python}"]
        if user:
            # With a password, sudo prints our prompt and reads the answer from its input (-S). Without, it fails (-n).
            prompt_options = ["-p", _PROMPT] if self._password else ["-n"]
            arguments = ["sudo", "-H", "-S", *prompt_options, "-u", user, *arguments]
        # `portable` lets any login shell run an sh script. Each `exec` replaces one of these two shells.
        command = "exec " + portable("exec " + quote(*arguments))

        try:
            async with asyncio.timeout(START_TIMEOUT):
                self._channel = await connection.open(command, self)
                # sudo's prompt may have arrived before we had the channel to answer on. So look at it again.
                self.received_stderr(b"")
                # `_BOOT` prints the first line when it is ready for worker.py, and that prints the second when it runs.
                await self._output.readuntil(b"gridtui-worker\n")
                self._channel.write(_SOURCE)
                await self._output.readuntil(b"gridtui-ready\n")
        except SshError, TimeoutError, EOFError, asyncio.LimitOverrunError:
            self.close()
            return False
        return True

    async def run(self, command: str, data: bytes, archive: bytes) -> Reply:
        """Run a command with `data` as its input. `archive` is the archive within `data`, or empty. Raises SshError."""
        assert self._channel
        # Each archive crosses the network only once. In the input, its digest stands in for it.
        archive_name = hashlib.sha256(archive).hexdigest().encode() if archive else b""
        short_input = data.replace(archive, archive_name, 1)  # changes nothing if both are empty
        new_archive = b"" if archive_name in self._sent_archives else archive
        request = [os.fsencode(command), short_input, archive_name, new_archive]
        self._sent_archives.add(archive_name)

        self.busy = True
        self._bytes_received = 0
        self._channel.write(_encode_message(request))
        try:
            return await _read_message(self._output, count=3)
        except EOFError, ValueError:
            self.close()
            raise self._error or ConnectionLost("Python on the node ended or sent an invalid reply") from None
        finally:
            self.busy = False

    def close(self) -> None:
        """End the worker by ending its input. Closing the channel would also signal a module that still runs."""
        if self._channel:
            self._channel.write_eof()

    def received(self, data: bytes) -> None:
        """Pass the worker's output on to the waiting reader. Too much output counts as a lost connection."""
        self._bytes_received += len(data)
        if self._bytes_received > MAX_OUTPUT:
            self.closed(ConnectionLost("a module's output is larger than 1 GiB"))
        elif not self.ended.is_set():
            self._output.feed_data(data)

    def received_stderr(self, data: bytes) -> None:
        """Answer sudo's prompt for the password, once. A second prompt means that the password was wrong."""
        self._stderr = self._stderr[-100:] + data  # the prompt may arrive in pieces
        has_run_commands = bool(self._sent_archives)  # then the error output is not sudo's
        if not self._channel or has_run_commands or _PROMPT.encode() not in self._stderr:
            return

        self._stderr = b""
        if self._has_sent_password:
            self.wrong_password = True
            self.close()
        else:
            self._has_sent_password = True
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
    """The workers that did not start, each as sudo's user and the path of Python."""
    cold: bool = False
    """Whether all further commands are declined, and so left to ssh."""


class WarmRelay:
    """Answers the plugin's requests for one batch of nodes."""

    def __init__(self, nodes: Sequence[Node], pool: Pool, settings: SshSettings, run: str, folder: Path) -> None:
        """Prepare a relay. `run` is the id of the playbook run, and `folder` its private directory."""
        self._pool = pool
        self._settings = settings
        self._mark = f"{invocation.RUN_MARKER}={run}"
        """The environment variable by which the processes of a stopped run are found on a node."""
        self._ssh_programs = ("ssh", str(folder / "ssh"))
        """ssh and gridtui's wrapper for it. The relay cannot stand in for any other program."""
        self._links: dict[str, list[_NodeWorkers]] = {}
        """The nodes by address. Several nodes can have the same address."""
        self._requests: set[asyncio.Task[None]] = set()
        for node in nodes:
            if not node.local:
                self._links.setdefault(node.address, []).append(_NodeWorkers(node))

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve a new connection from the plugin in the background."""
        task = asyncio.create_task(self._serve(reader, writer))
        self._requests.add(task)
        task.add_done_callback(self._requests.discard)

    async def close(self) -> None:
        """End all workers."""
        for task in self._requests:
            task.cancel()
        await asyncio.gather(*self._requests, return_exceptions=True)

        workers: list[WarmWorker] = []
        for links in self._links.values():
            for link in links:
                workers += link.workers.values()
        for worker in workers:
            worker.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT):
                for worker in workers:
                    await worker.ended.wait()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Read one request from the plugin, and send the reply."""
        with contextlib.closing(writer), contextlib.suppress(EOFError, ValueError, OSError):  # Ansible was stopped
            header, data = await _read_message(reader, count=2)
            reply = await self._answer(json.loads(header), data)
            writer.write(_encode_message(reply))
            await writer.drain()

    async def _answer(self, request: Mapping[str, str], data: bytes) -> Reply:
        """Run a request's command with `data` as its input, or decline it."""
        if not request["command"]:
            # Ansible resets the connection, as for reset_connection, reboot and wait_for_connection. The playbook wants
            # new logins, so leave this host to ssh from now on.
            for workers in self._links.get(request["host"], ()):
                workers.cold = True
            return _DECLINED

        link = self._find_link(request)
        parsed = parse_command(request["command"])
        if not link or not parsed:
            return _DECLINED
        if not await self._connect(link):
            return _DECLINED

        sudo_user, command = parsed
        password = request.get("password", "") if sudo_user else ""
        try:
            return await self._run(link, sudo_user, password, command, data)
        except SshError as error:
            # The command may have run, so it must not be declined and sent again. The plugin reports a lost connection.
            link.cold = True
            return b"lost", b"", error.message.encode()

    def _find_link(self, request: Mapping[str, str]) -> _NodeWorkers | None:
        """Return the node that has exactly the request's login, or None.

        The address is not enough, because a play can change the user, the port, the key and the jump host.
        """
        # gridtui's own options end with this one (see `invocation.build_ssh_args`). The user's follow.
        _, _, user_args = request["ssh_args"].rpartition(f"SendEnv={invocation.RUN_MARKER}")
        all_args = " ".join([user_args, request["ssh_common_args"], request["ssh_extra_args"]])
        try:
            options, unknown_args = nodes.parse_ssh_args(all_args)
        except ValueError:
            return None
        if unknown_args or request["ssh_executable"] not in self._ssh_programs:
            return None

        wanted_login = (request["port"], request["remote_user"], _absolute_path(request["private_key_file"]), options)
        for link in self._links.get(request["host"], ()):
            node = link.node
            node_login = (str(node.port or ""), node.user or "", _absolute_path(node.identity), dict(node.ssh_options))
            if node_login == wanted_login:
                return link
        return None

    async def _connect(self, link: _NodeWorkers) -> bool:
        """Log in to the node if that has not been tried yet. Return whether it has a usable connection.

        A node stays cold, and is left to ssh, if the login fails, or if its ssh options ask for forwarding.
        """
        if not link.connection and not link.cold:
            link.cold = True  # until the login has succeeded, so that there is no second one
            with contextlib.suppress(SshError):
                options = await asyncio.to_thread(ssh_config.options, link.node, self._settings)
                if options.keys().isdisjoint(_FORWARDING):
                    link.connection = await self._pool.connect(link.node)
                    link.cold = False

        if link.cold or not link.connection:
            return False
        return link.connection.is_open

    async def _run(self, link: _NodeWorkers, user: str, password: str, command: str, data: bytes) -> Reply:
        """Run a command in the worker for sudo's `user`, and start that worker if needed. Raises SshError.

        `user` is empty without sudo, and `data` is the command's input. The command is declined if the worker is busy,
        or cannot be started.
        """
        assert link.connection
        python, archive = _find_module(command, data)
        key = (user, password)

        worker = link.workers.get(key)
        if worker and not worker.ended.is_set():
            if worker.busy:  # tasks of several nodes that are delegated to this one
                return _DECLINED
            reply = await worker.run(command, data, archive)
            status = reply[0]
            if status != b"restart":
                return reply
            # The worker has ended without running the command, and asks us to start a new worker for it.

        has_too_many_workers = not worker and len(link.workers) >= MAX_WORKERS
        if (user, python) in link.failed or has_too_many_workers:
            return _DECLINED

        worker = WarmWorker(password)
        link.workers[key] = worker
        if await worker.start(link.connection, user, python, self._mark):
            return await worker.run(command, data, archive)

        if link.workers.get(key) is worker:  # another request may have replaced it meanwhile
            del link.workers[key]
        if worker.wrong_password:
            return _WRONG_PASSWORD  # if we declined, ssh would try it once more, and pam_faillock counts each try
        link.failed.add((user, python))
        return _DECLINED


def _find_module(command: str, data: bytes) -> tuple[str, bytes]:
    """Return the Python and the archive of a command that runs a module; `python3` and no archive for any other.

    A task with `environment` does not count as a module. Its variables precede the interpreter in the command, and
    only a new Python process honours all of them.
    """
    if _PYTHON.fullmatch(command):
        archive = _ARCHIVE.search(data)
        if archive:
            return command, archive[1]
    return "python3", b""


def _absolute_path(text: str | None) -> str:
    return os.path.abspath(os.path.expanduser(text)) if text else ""


@contextlib.asynccontextmanager
async def serve(
    nodes: Sequence[Node], settings: SshSettings, ask: PassphrasePrompt | None, run: str, folder: Path
) -> AsyncIterator[None]:
    """Run a relay for these nodes during the block. It listens on a socket in the run's private directory, `folder`.

    `run` is the run's id, and `ask` prompts for a key's passphrase.

    The relay opens new connections. Those of the dashboard can be days old, and still have the groups and limits of
    that login.
    """
    async with Pool(settings, ask=ask, sends_environment=True) as pool:
        relay = WarmRelay(nodes, pool, settings, run, folder)
        server = await asyncio.start_unix_server(relay.accept, folder / invocation.SOCKET)
        try:
            yield
        finally:
            server.close()
            await relay.close()
