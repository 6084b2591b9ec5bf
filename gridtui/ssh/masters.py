"""Run one OpenSSH master per node, for programs such as rsync that need the system's ssh.

A "master" is an ssh process that has logged in, and lets other ssh processes use its connection through a socket
(ControlMaster). Ours are child processes, not daemons, so they end with gridtui even if it is killed. The module
`system` builds their command lines.

A login that needs a person, for a password or a second factor, uses a "shared" master instead. That runs in the
background, and serves all gridtui processes of the user (see `shared`).

A `link` is a `MasterConnection`. A node's `login_key` is a tuple of all that its connection depends on, such as its
name, address and user. The `Pool` has gridtui's own connections, which use asyncssh; here it helps with failed logins.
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
"""Maximum bytes in the socket directory's path. The rest is for a slash and the number that names a socket."""
_TRIES = 5
"""Attempts for a server that drops connections before its banner (MaxStartups)."""
_LOST = re.compile(
    r"Timeout, server |Connection |client_loop: |Read from remote host |Received disconnect "
    r"|Disconnected |Write failed|ssh_|packet_|Corrupted |Bad packet",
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
    """The last lines of the master's standard error."""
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
        """Return the error if the master has exited, or None while it runs."""
        if self.shared and not shared.is_listening(self.shared):
            return ConnectionLost(f"{self.node.name}: connection lost: the ssh master has ended")
        if self.process is None or self.process.returncode is None:
            return None

        # Match ssh's own messages: the log may also contain the login banner.
        messages = [line for line in self.log if _LOST.match(line)]
        reason = messages[-1] if messages else "closed by the node"
        return ConnectionLost(
            f"{self.node.name}: connection lost: {reason}", evidence=build_evidence(self.node, self.log)
        )

    async def run(
        self, command: str, input: bytes = b"", *, timeout: float, limit: int = _HEAD
    ) -> tuple[int, bytes, bytes]:
        """Run a command on the node. Return its exit status, and the first `limit` bytes of its stdout and stderr.

        Raises OSError or TimeoutError.
        """
        process = await children.start([*self.argv, self.host, command], stdin=asyncio.subprocess.PIPE)
        try:
            assert process.stdin
            process.stdin.write(input)
            process.stdin.close()
            async with asyncio.timeout(timeout):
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
            # This command only prints a marker. If that arrives, the account works.
            status, stdout, stderr = await self.run(preamble.add_marker(""), timeout=_CHECK_TIMEOUT)
        except OSError:
            return None

        if preamble.MARK.encode() in stdout or self.lost():
            return None
        if status == _FAILED and not refusals.find(stderr):
            # ssh itself has failed, and the server has sent no known reason, such as an expired password. So the
            # connection was just lost; the master may exit a little later.
            return None
        return refusals.session_error(stdout, stderr, node=self.node.name, where=self.node.name, status=status)


class ControlMasters:
    """Starts one master for each node when it is needed, and ends them all.

    Use it within one event loop, as a context manager or with `close`. `ask` prompts for a passphrase, password or
    code, and returns None to skip the question.

    With `aes`, masters prefer AES-GCM unless the user has chosen ciphers. With AES instructions at both ends, it needs
    a third of the CPU of ssh's default. Without them it is slower, so the caller must ask each node, and call
    `avoid_aes`.
    """

    def __init__(self, settings: SshSettings, ask: PassphrasePrompt | None = None, *, aes: bool = False) -> None:
        self._settings = settings
        self._ask = ask
        self._aes = aes and platform.has_aes()
        self._with_aes: set[object] = set()
        """The `login_key` of each node for which `prefer_aes` was called."""
        self._without_aes: set[object] = set()
        """The `login_key` of each node for which `avoid_aes` was called."""
        self._pool: Pool | None = None
        """For logins that need a person."""
        self._throttle = LoginThrottle(settings.logins, settings.logins_per_host)
        self._folder: Path | None = None
        """The directory of the sockets, which is created for the first master."""
        self._logins: dict[object, asyncio.Task[MasterConnection]] = {}
        """The running or finished login for each `login_key`."""
        self._log_readers: set[asyncio.Task[None]] = set()
        self._processes: set[children.ChildProcess] = set()
        self._socket_count = 0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.close()

    async def open(self, node: Node) -> MasterConnection:
        """Return the node's live master connection, logging in if necessary. Raises SshError."""
        task = self._logins.get(login_key(node))
        if task is None or (task.done() and not self.find(node)):  # the last login has failed, or its master has ended
            task = asyncio.create_task(self._login(node), name=f"master {node.name}")
            self._logins[login_key(node)] = task
        return await asyncio.shield(task)  # other callers may be waiting for the same login

    def find(self, node: Node) -> MasterConnection | None:
        """Return the node's live master connection, without logging in."""
        task = self._logins.get(login_key(node))
        link = _get_result(task) if task else None
        if link is None or link.lost():
            return None
        return link

    def prefer_aes(self, node: Node) -> None:
        """Let the next login to this node prefer AES-GCM, because the node is known to have AES instructions."""
        self._with_aes.add(login_key(node))

    def avoid_aes(self, link: MasterConnection) -> None:
        """Let the next `open` for this node log in with ssh's own cipher.

        The old master stays until `close`, because another name of the node may be using it.
        """
        key = login_key(link.node)
        if link.prefers_aes and key not in self._without_aes:
            self._without_aes.add(key)
            self._logins.pop(key, None)

    async def drop(self, node: Node) -> None:
        """Terminate the node's master and its sessions, if any. The next `open` logs in again."""
        task = self._logins.pop(login_key(node), None)
        if task is None:
            return
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)

        link = _get_result(task)
        if link and link.process:
            await self._terminate(link.process)

    async def close(self) -> None:
        """Terminate all masters and remove their sockets. Idempotent."""
        tasks = list(self._logins.values())
        self._logins = {}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.gather(*(children.terminate(process) for process in tuple(self._processes)))
        await asyncio.gather(*self._log_readers, return_exceptions=True)

        pool = self._pool
        if pool:
            self._pool = None
            await pool.close()
        if self._folder:
            shutil.rmtree(self._folder, ignore_errors=True)
            self._folder = None

    async def _login(self, node: Node) -> MasterConnection:
        """Use the node's shared master, or start one of our own. If that is denied, get help from the user."""
        if node.local:
            return MasterConnection(node, system.base_argv(node, self._settings))

        query = ssh_config.build_query(node, self._settings)
        config = ssh_config.find_cached(query) or await ssh_config.run_query_async(query)
        link = await self._use_shared(node)
        if link:
            return link

        if "proxyjump" in config:
            # A jump host may ask for a password or code. An unattended ssh would send it empty answers, once for each
            # node. So first open shared masters for the jump hosts that need a person.
            await self._get_pool().open_jump_masters(node)
        try:
            return await self._login_unattended(node, config)
        except HostKeyError:
            await self._get_pool().connect(node)  # raises a better error, with the key and the command that adds it
            raise
        except LoginError as error:
            is_temporary = error.retry  # such as a timeout, where the user cannot help
            if is_temporary or not await self._resolve_denial(node, error):
                raise
        # Now there is a shared master, or a key has been unlocked.
        return await self._use_shared(node) or await self._login_unattended(node, config)

    async def _resolve_denial(self, node: Node, error: LoginError) -> bool:
        """Find another way in after a login was denied. Returns whether to try again. Raises SshError."""
        # The user may have opened a master by hand, which then becomes a shared one.
        users_master = await asyncio.to_thread(shared.adopt, node, self._settings)
        if users_master:
            return True

        server_methods = error.methods if isinstance(error, LoginDenied) else ()
        wants_typed_answer = any(method in TYPED_METHODS for method in server_methods)  # a password or a code
        if not self._ask and not wants_typed_answer:
            return False
        # The pool asks the user, and then opens a shared master or unlocks a key. If the server wants a typed answer
        # and nobody can be asked, we still call it, because its error says what to do.
        await self._get_pool().connect(node)
        return True

    def _get_pool(self) -> Pool:
        from .pool import Pool  # loads asyncssh

        self._pool = self._pool or Pool(self._settings, self._ask)
        return self._pool

    async def _use_shared(self, node: Node) -> MasterConnection | None:
        """Return a connection through the node's shared master, or None if none runs."""
        control = await asyncio.to_thread(shared.find_for, node, self._settings)
        if not control:
            return None
        # With these arguments, ssh fails if the master is gone, instead of trying a login that cannot succeed.
        *argv, _host = shared.client_argv(control)
        return MasterConnection(node, argv, shared=control)

    async def _login_unattended(self, node: Node, config: Options) -> MasterConnection:
        """Start a master of our own without asking the user anything. Try again if an overloaded sshd drops it."""
        if self._folder is None:
            self._folder = _make_socket_directory()
        address = (node.address, node.port or ssh_config.PORT)

        for attempt in range(1, _TRIES + 1):
            try:
                # Wait for our turn, first among the logins to this address and then among all. During the login,
                # run an SSH agent that offers the keys which the user has unlocked.
                async with (
                    self._throttle.for_address(address).acquire(),
                    self._throttle.login_slot(),
                    agent.serve(self._ask, os.environ.get("SSH_AUTH_SOCK")) as agent_socket,
                ):
                    return await self._start_master(node, self._folder, config, agent_socket)
            except BannerError:  # sshd has not sent its version line, as when it is overloaded
                if attempt == _TRIES:
                    raise
            await asyncio.sleep(attempt * random.uniform(0.1, 0.4))  # noqa: S311 - spreading load, not a secret
        raise AssertionError(node.name)

    async def _start_master(self, node: Node, folder: Path, config: Options, agent_socket: str) -> MasterConnection:
        """Start a master with its socket in `folder`, and wait until it has logged in. Raises SshError.

        `agent_socket` is that of our agent with the keys that the user has unlocked, or "".
        """
        self._socket_count += 1
        control = folder / str(self._socket_count)

        # The arguments are built in a thread, because jump hosts need further `ssh -G` calls.
        client_argv = await asyncio.to_thread(system.base_argv, node, self._settings, control, config)
        wants_aes = self._aes or (login_key(node) in self._with_aes and platform.has_aes())
        prefers_aes = wants_aes and "ciphers" not in config and login_key(node) not in self._without_aes
        master_argv = await asyncio.to_thread(
            system.master_argv, node, self._settings, control, config, agent=agent_socket, aes=prefers_aes
        )
        try:
            process = await children.start(master_argv)
        except OSError as error:
            raise ConnectError(
                f"{node.name}: cannot run ssh: {error.strerror}", hint="install the package openssh-client"
            ) from None
        self._processes.add(process)

        link = MasterConnection(node, client_argv, process=process, prefers_aes=prefers_aes)
        await self._wait_for_login(link, process)
        return link

    async def _wait_for_login(self, link: MasterConnection, process: children.ChildProcess) -> None:
        """Wait for the line that a new master prints after its login, and start copying its stderr to `link.log`.

        If the master exits or the time runs out first, this ends the master and raises SshError.
        """
        node = link.node
        log_reader = asyncio.create_task(_read_log(process, link.log), name=f"stderr {node.name}")
        self._log_readers.add(log_reader)
        log_reader.add_done_callback(self._log_readers.discard)

        timeout = self._settings.connect_timeout + self._settings.login_timeout
        assert process.stdout
        try:
            async with asyncio.timeout(timeout):
                if await process.stdout.readline():
                    return
                # ssh has given up. Its messages say why.
                await process.wait()
                await log_reader
        except TimeoutError:
            await self._terminate(process)
            raise LoginTimeout(
                f"{node.name}: login timed out after {timeout:g} s",
                hint="the node is overloaded, or its PAM, DNS or directory service hangs",
                evidence=build_evidence(node, link.log),
            ) from None
        except BaseException:
            await self._terminate(process)
            raise

        await self._terminate(process)
        raise translate_ssh_error(node, link.log)

    async def _terminate(self, process: children.ChildProcess) -> None:
        await children.terminate(process)
        self._processes.discard(process)


def _get_result(login: asyncio.Task[MasterConnection]) -> MasterConnection | None:
    """Return the connection of a login that has succeeded; None if it still runs, has failed or was cancelled."""
    if not login.done() or login.cancelled() or login.exception():
        return None
    return login.result()


async def _read_head(stream: asyncio.StreamReader | None, limit: int) -> bytes:
    """Return the first `limit` bytes of an output. The rest is read and dropped, so that neither end blocks."""
    assert stream
    head = bytearray()
    while data := await stream.read(1 << 16):
        head += data[: limit - len(head)]
    return bytes(head)


async def _read_log(process: children.ChildProcess, log: deque[str]) -> None:
    """Append each line of a process's standard error to `log`, sanitised, until the process has ended."""
    assert process.stderr
    unfinished_line = b""
    while data := await process.stderr.read(1 << 14):
        *lines, unfinished_line = (unfinished_line + data).split(b"\n")
        unfinished_line = unfinished_line[-4096:]  # a line that never ends must not fill the memory
        for line in lines:
            text = clean(line.strip(b"\r"), 400).strip()
            if text:
                log.append(text)

    if unfinished_line:
        log.append(clean(unfinished_line, 400))
    await process.wait()


def _make_socket_directory() -> Path:
    """Create a private directory for the sockets.

    It is in the first usable one of XDG_RUNTIME_DIR, the state directory, TMPDIR and /tmp. In the first two, its name
    has our process id, so that a later run can remove it if we are killed.
    """
    for base in (os.environ.get("XDG_RUNTIME_DIR", ""), str(state_folder())):
        if not _is_short_enough(base):
            continue
        with contextlib.suppress(OSError):
            Path(base).mkdir(mode=0o700, parents=True, exist_ok=True)
            info = os.stat(base)
            is_writable_by_others = info.st_mode & 0o022
            if info.st_uid == os.geteuid() and not is_writable_by_others:
                _remove_stale(Path(base))
                return Path(tempfile.mkdtemp(prefix=f"ssh-gridtui-{os.getpid()}-", dir=base))

    base = tempfile.gettempdir()
    if not _is_short_enough(base):
        base = "/tmp"  # noqa: S108 - our directory in it is private, with a random name
    return Path(tempfile.mkdtemp(prefix="gridtui-", dir=base))


def _is_short_enough(base: str) -> bool:
    """Whether `base` is an absolute path, and the paths of our sockets below it would be short enough."""
    return base.startswith("/") and len(os.fsencode(base)) + len("/ssh-gridtui-1234567-abcdefgh") <= _MAX_PATH


def _remove_stale(base: Path) -> None:
    """Remove the socket directories of killed gridtui processes."""
    for path in base.glob("ssh-gridtui-*-*"):
        pid = path.name.split("-")[2]  # the name is ssh-gridtui-PID-RANDOM
        if pid.isdigit() and not platform.is_running(int(pid)):
            shutil.rmtree(path, ignore_errors=True)
