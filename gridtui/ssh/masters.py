"""Run one OpenSSH ControlMaster per node, for programs such as rsync that need the system's ssh.

Masters are child processes, not daemons, so they end with gridtui even if it is killed. `system` builds their command lines.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import re
import shutil
import tempfile
from collections import deque
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Self

from .._base import platform
from .._base.cancellation import time_limit
from ..errors import (
    BannerError,
    ConnectError,
    ConnectionLost,
    HostKeyError,
    LoginError,
    LoginTimeout,
    ShellError,
    SshError,
)
from ..model import Node, clean, login_key
from ..settings import SshSettings, state_folder
from . import agent, children, preamble, refusals, shared, system
from . import config as ssh_config
from .agent import PassphrasePrompt
from .config import Options
from .errors import TYPED_METHODS, LoginDenied
from .system_errors import build_evidence, translate_ssh_error
from .throttle import LoginThrottle

if TYPE_CHECKING:
    from .pool import Pool

_MAX_PATH = platform.MAX_CONTROL_PATH - 7
"""Maximum bytes in the socket directory's path."""
_TRIES = 5
"""Attempts for a server that drops connections before its banner (MaxStartups)."""
_LOST = re.compile(
    r"Timeout, server |Connection |client_loop: |Read from remote host |Received disconnect |Disconnected |Write failed|ssh_|packet_|Corrupted |Bad packet",
    re.I,
)
"""ssh's messages for a lost connection."""
_CHECK_TIMEOUT = 10.0
"""Seconds allowed for checking whether an account can run commands."""
_HEAD = 1 << 16
"""Bytes of that check's output to store."""
_FAILED = 255
"""ssh's exit status for its own errors."""
_LOG_LINES = 20


@dataclass(slots=True, eq=False)
class MasterConnection:
    """An authenticated master connection to a node."""

    node: Node
    argv: list[str]
    """ssh's argument list up to the host."""
    log: deque[str] = field(default_factory=lambda: deque(maxlen=_LOG_LINES))
    process: children.ChildProcess | None = None
    """None for a local node or a shared master."""
    shared: Path | None = None
    """The socket of a master that is not ours."""
    has_preamble: bool = False
    """Whether the login shell prints text before commands (see `preamble`)."""
    at_session_limit: bool = False
    """Whether the server refused another session (MaxSessions), so that ssh logged in separately."""
    prefers_aes: bool = False
    """Whether we have changed ssh's order of ciphers."""

    @property
    def host(self) -> str:
        return system.host(self.node)

    def lost(self) -> SshError | None:
        """Return the error if the master has exited."""
        if self.shared and not shared.is_listening(self.shared):
            return ConnectionLost(f"{self.node.name}: connection lost: the ssh master has ended")
        if self.process is None or self.process.returncode is None:
            return None
        # Match ssh's own messages: the log may also contain the login banner.
        reason = next((line for line in reversed(self.log) if _LOST.match(line)), "closed by the node")
        return ConnectionLost(
            f"{self.node.name}: connection lost: {reason}", evidence=build_evidence(self.node, self.log)
        )

    async def run(
        self, command: str, input: bytes = b"", *, timeout: float, limit: int = _HEAD
    ) -> tuple[int, bytes, bytes]:
        """Return a command's exit status and the first `limit` bytes of each output. Raises OSError or TimeoutError."""
        process = await children.start([*self.argv, self.host, command], stdin=asyncio.subprocess.PIPE)
        try:
            assert process.stdin
            process.stdin.write(input)
            process.stdin.close()
            async with time_limit(timeout):
                stdout, stderr = await asyncio.gather(
                    _read_head(process.stdout, limit), _read_head(process.stderr, limit)
                )
                return await process.wait(), stdout, stderr
        finally:
            await children.terminate(process, grace=0.5)

    async def check_refusal(self) -> ShellError | None:
        """Return an error if the account cannot run commands. Use it to diagnose an unexplained failure."""
        if self.node.local or self.lost():
            return None
        try:
            status, stdout, stderr = await self.run(preamble.add_marker(""), timeout=_CHECK_TIMEOUT)
        except OSError:
            return None
        if preamble.MARK.encode() in stdout or self.lost():
            return None
        if status == _FAILED and not refusals.find(stderr):
            return None  # the connection was just lost; the master may exit a little later
        return refusals.session_error(stdout, stderr, self.node.name, self.node.name, status)


class ControlMasters:
    """Masters by node. Use it within one event loop, as a context manager or with `close`. `ask` is as for `Pool`.

    With `aes`, masters prefer AES-GCM unless the user has chosen ciphers. With AES instructions at both ends, it needs a third of the CPU of
    ssh's default. Without them it is slower, so the caller must ask each node, and call `avoid_aes`.
    """

    def __init__(self, settings: SshSettings, ask: PassphrasePrompt | None = None, *, aes: bool = False) -> None:
        self._settings = settings
        self._ask = ask
        self._aes = aes and platform.has_aes()
        self._without_aes: set[object] = set()
        self._pool: Pool | None = None
        """For logins that need a person."""
        self._gate = LoginThrottle(settings.logins, settings.logins_per_host)
        self._folder: Path | None = None
        self._links: dict[object, asyncio.Task[MasterConnection]] = {}
        self._readers: set[asyncio.Task[None]] = set()
        self._processes: set[children.ChildProcess] = set()
        self._count = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def open(self, node: Node) -> MasterConnection:
        """Return the node's live master connection, logging in if necessary. Raises SshError."""
        task = self._links.get(login_key(node))
        if task is None or (task.done() and not self.find(node)):
            task = asyncio.create_task(self._login(node), name=f"master {node.name}")
            self._links[login_key(node)] = task
        return await asyncio.shield(task)

    def find(self, node: Node) -> MasterConnection | None:
        """Return the node's live master connection, without logging in."""
        task = self._links.get(login_key(node))
        if task and task.done() and not (task.cancelled() or task.exception() or task.result().lost()):
            return task.result()
        return None

    def avoid_aes(self, link: MasterConnection) -> None:
        """Let the next `open` log in with ssh's own cipher. The old master stays until `close`: another name of the node may be using it."""
        if link.prefers_aes and (key := login_key(link.node)) not in self._without_aes:
            self._without_aes.add(key)
            self._links.pop(key, None)

    async def drop(self, node: Node) -> None:
        """Terminate the node's master and its sessions, if any. The next `open` logs in again."""
        task = self._links.pop(login_key(node), None)
        if task is None:
            return
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        if not task.cancelled() and not task.exception() and (process := task.result().process):
            await self._drop(process)

    async def close(self) -> None:
        """Terminate all masters and remove their sockets. Idempotent."""
        tasks = list(self._links.values())
        self._links = {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(children.terminate(process) for process in tuple(self._processes)))
        await asyncio.gather(*self._readers, return_exceptions=True)
        pool = self._pool
        if pool:
            self._pool = None
            await pool.close()
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)
            self._folder = None

    async def _login(self, node: Node) -> MasterConnection:
        if node.local:
            return MasterConnection(node, system.base_argv(node, self._settings))
        query = ssh_config.build_query(node, self._settings)
        config = ssh_config.find_cached(query) or await ssh_config.run_query_async(query)
        link = await self._use_shared(node)
        if link:
            return link
        if "proxyjump" in config:  # ssh would answer its questions with nothing, once for each node
            await self._get_pool().open_jump_masters(node)
        try:
            return await self._login_unattended(node, config)
        except LoginError as error:
            if isinstance(error, HostKeyError):
                await self._get_pool().connect(node)  # its error has the key and the command that adds it
                raise
            if error.retry:
                raise
            if not await asyncio.to_thread(shared.adopt, node, self._settings):
                methods = error.methods if isinstance(error, LoginDenied) else ()
                wants_typed_answer = any(method in TYPED_METHODS for method in methods)
                if not self._ask and not wants_typed_answer:
                    raise
                await self._get_pool().connect(node)  # opens a master, unlocks a key, or says what to do
        return await self._use_shared(node) or await self._login_unattended(node, config)

    def _get_pool(self) -> Pool:
        from .pool import Pool  # loads asyncssh

        self._pool = self._pool or Pool(self._settings, self._ask)
        return self._pool

    async def _use_shared(self, node: Node) -> MasterConnection | None:
        control = await asyncio.to_thread(shared.find_for, node, self._settings)
        if not control:
            return None
        # Without the master, ssh must not try a login that cannot succeed.
        return MasterConnection(node, shared.client_argv(control)[:-1], shared=control)

    async def _login_unattended(self, node: Node, config: Options) -> MasterConnection:
        if self._folder is None:
            self._folder = _make_socket_directory()
        address = (node.address, node.port or 22)
        for attempt in range(_TRIES):
            try:
                async with (
                    self._gate.for_address(address).acquire(),
                    self._gate.login_slot(),
                    agent.serve(self._ask, os.environ.get("SSH_AUTH_SOCK")) as unlocked,
                ):
                    return await self._start_master(node, self._folder, config, unlocked)
            except BannerError:
                if attempt == _TRIES - 1:
                    raise
            await asyncio.sleep((attempt + 1) * random.uniform(0.1, 0.4))  # noqa: S311 - spreading load, not a secret
        raise AssertionError(node.name)

    async def _start_master(self, node: Node, folder: Path, config: Options, unlocked: str) -> MasterConnection:
        self._count += 1
        control = folder / str(self._count)
        # In a thread, because jump hosts need further `ssh -G` calls.
        link = MasterConnection(node, await asyncio.to_thread(system.base_argv, node, self._settings, control, config))
        aes = link.prefers_aes = self._aes and "ciphers" not in config and login_key(node) not in self._without_aes
        words = await asyncio.to_thread(system.master_argv, node, self._settings, control, config, unlocked, aes)
        try:
            link.process = process = await children.start(words)
        except OSError as error:
            raise ConnectError(
                f"{node.name}: cannot run ssh: {error.strerror}", hint="install the package openssh-client"
            ) from None
        self._processes.add(process)
        reader = asyncio.create_task(_read_log(process, link.log), name=f"stderr {node.name}")
        self._readers.add(reader)
        reader.add_done_callback(self._readers.discard)
        assert process.stdout
        try:
            async with time_limit(self._settings.connect_timeout + self._settings.login_timeout):
                ready = await process.stdout.readline()
                if ready:
                    return link
                await process.wait()
                await reader
        except TimeoutError:
            await self._drop(process)
            raise LoginTimeout(
                f"{node.name}: login timed out after {self._settings.connect_timeout + self._settings.login_timeout:g} s",
                hint="the node is overloaded, or its PAM, DNS or directory service hangs",
                evidence=build_evidence(node, link.log),
            ) from None
        except BaseException:
            await self._drop(process)
            raise
        await self._drop(process)
        raise translate_ssh_error(node, link.log)

    async def _drop(self, process: children.ChildProcess) -> None:
        await children.terminate(process)
        self._processes.discard(process)


async def _read_head(stream: asyncio.StreamReader | None, limit: int) -> bytes:
    """The beginning of an output; the rest is read and dropped, so that neither end blocks."""
    assert stream
    head = bytearray()
    while data := await stream.read(1 << 16):
        head += data[: limit - len(head)]
    return bytes(head)


async def _read_log(process: children.ChildProcess, log: deque[str]) -> None:
    assert process.stderr
    rest = b""
    while data := await process.stderr.read(1 << 14):
        *lines, rest = (rest + data).split(b"\n")
        rest = rest[-4096:]
        log += [text for line in lines if (text := clean(line.strip(b"\r"), 400).strip())]
    if rest:
        log.append(clean(rest, 400))
    await process.wait()


def _make_socket_directory() -> Path:
    """Create a private socket directory in the first usable of XDG_RUNTIME_DIR, the state directory, TMPDIR and /tmp."""
    for base in (os.environ.get("XDG_RUNTIME_DIR", ""), str(state_folder())):
        if not _fits(base):
            continue
        with contextlib.suppress(OSError):
            Path(base).mkdir(mode=0o700, parents=True, exist_ok=True)
            info = os.stat(base)
            if info.st_uid == os.geteuid() and not info.st_mode & 0o022:
                _remove_stale(Path(base))
                return Path(tempfile.mkdtemp(prefix=f"ssh-gridtui-{os.getpid()}-", dir=base))
    return Path(tempfile.mkdtemp(prefix="gridtui-", dir=None if _fits(tempfile.gettempdir()) else "/tmp"))  # noqa: S108 - private, with a random name


def _fits(base: str) -> bool:
    """Whether socket paths below `base` are short enough."""
    return base.startswith("/") and len(os.fsencode(base)) + len("/ssh-gridtui-1234567-abcdefgh") <= _MAX_PATH


def _remove_stale(base: Path) -> None:
    """Remove the socket directories of killed gridtui processes."""
    for path in base.glob("ssh-gridtui-*-*"):
        pid = path.name.split("-")[2]
        if pid.isdigit() and not platform.is_running(int(pid)):
            shutil.rmtree(path, ignore_errors=True)
