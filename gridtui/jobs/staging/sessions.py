"""SSH sessions for staging: one connection per node, shared by rsync and shell scripts.

Concurrency is limited because sshd allows ten sessions per connection (MaxSessions), and each rsync costs two local
processes. A preamble is what a login's profile prints before our command starts. A marker shows where it ends.
"""

from __future__ import annotations

import asyncio
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field

from ...errors import ConnectionLost, Evidence, ShellError, StagingError
from ...model import Node, clean, login_key
from ...settings import SshSettings
from ...ssh import children, portable, preamble, refusals
from ...ssh.agent import PassphrasePrompt
from ...ssh.masters import ControlMasters, MasterConnection

IDLE_TIMEOUT = 300.0
"""Seconds before an unused connection is closed. Each is a process of 1.4 MB."""
MAX_SESSIONS_PER_NODE = 4
MAX_SESSIONS = 16
"""Across all nodes. Large transfers, which can take hours, have a separate limit of the same size."""

_SESSION_REFUSED = b"Session open refused by peer"
"""What ssh prints if the server allows no further session on the shared connection. It then logs in again."""
_STDERR_TAIL_BYTES = 4096
_EXIT_SSH_ERROR = 255


@dataclass(slots=True)
class _NodeSessions:
    """The state of the sessions of one login on one node."""

    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(MAX_SESSIONS_PER_NODE))
    serial: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Makes transfers wait for each other, where `enter` needs that."""
    users: int = 0
    """How many callers have a session, or wait for one."""
    idle_timer: asyncio.TimerHandle | None = None


class StagingSessions:
    """Hands out sessions on nodes, and closes a node's connection after `idle` seconds without any.

    Use it within one event loop, and `close` it.
    """

    def __init__(self, settings: SshSettings, idle: float = IDLE_TIMEOUT, ask: PassphrasePrompt | None = None) -> None:
        self._masters = ControlMasters(settings, ask)
        self.prefer_aes = self._masters.prefer_aes
        self._idle = idle
        self._nodes: dict[object, _NodeSessions] = {}
        self._ordinary_slots = asyncio.Semaphore(MAX_SESSIONS)
        self._large_slots = asyncio.Semaphore(MAX_SESSIONS)
        self._closing: dict[object, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def enter(self, node: Node, large: bool = False) -> AsyncIterator[MasterConnection]:
        """Wait for a free session on a node, and yield its connection. Raises SshError.

        `large` is for a transfer that may take hours. Such transfers have slots of their own, so that they do not hold
        up short ones on other nodes. When the node's last session ends, the timer that closes its connection starts.
        """
        sessions = self._nodes.setdefault(login_key(node), _NodeSessions())
        sessions.users += 1
        if sessions.idle_timer:
            sessions.idle_timer.cancel()
            sessions.idle_timer = None
        try:
            # Take the node's slot first, so that waiting for a busy node does not occupy a global slot.
            async with sessions.slots:
                closing = self._closing.get(login_key(node))
                if closing:
                    await asyncio.shield(closing)
                link = await self._masters.open(node)
                # With a bandwidth limit (`gridtui_bwlimit`), all transfers take turns. Small ones also take turns if
                # the server has a low MaxSessions, because each extra session then costs a login.
                is_serial = node.bwlimit or (link.at_session_limit and not large)
                turn = sessions.serial if is_serial else nullcontext()
                global_slot = self._large_slots if large else self._ordinary_slots
                async with turn, global_slot:
                    yield link
        finally:
            sessions.users -= 1
            if not sessions.users:
                sessions.idle_timer = asyncio.get_running_loop().call_later(self._idle, self._disconnect, node)

    def _disconnect(self, node: Node) -> None:
        """Begin to close a node's idle connection. `enter` waits for that before it opens a new one."""
        del self._nodes[login_key(node)]
        task = asyncio.create_task(self._masters.drop(node), name=f"leave {node.name}")
        self._closing[login_key(node)] = task
        task.add_done_callback(lambda _: self._closing.pop(login_key(node), None))

    async def close(self) -> None:
        """Close all connections. Idempotent."""
        for sessions in self._nodes.values():
            if sessions.idle_timer:
                sessions.idle_timer.cancel()
        self._nodes.clear()
        await asyncio.gather(*self._closing.values(), return_exceptions=True)
        await self._masters.close()


@dataclass(frozen=True, slots=True)
class ScriptResult:
    """The result of a script on a node. `output` is raw and untrusted."""

    code: int
    output: bytes
    error: str
    """The last line of standard error, sanitised."""


async def run_script(
    link: MasterConnection, text: str, *arguments: str, limit: int, timeout: float | None, stdin: int = DEVNULL
) -> ScriptResult:
    """Run the POSIX sh script `text` on a node, whatever its login shell is. The result has no preamble.

    `limit` is in bytes, `timeout` in seconds, and `stdin` a file descriptor. If the server is at its limit of sessions,
    or the login prints a preamble, this notes that in `link` for later transfers.

    Raises SshError, or StagingError if the output exceeds `limit` or the node does not run commands.
    """
    command = preamble.add_marker(f"exec {portable(text, *arguments)}")
    node = link.node.name
    process = await children.start([*link.argv, link.host, command], stdin=stdin)
    assert process.stdout
    assert process.stderr

    # A filter's `feed` returns what follows the marker. The filter keeps the preamble in `before`.
    stdout_filter = preamble.PreambleFilter()
    stderr_filter = preamble.PreambleFilter()
    stderr_task = asyncio.create_task(_read_tail(process.stderr, stderr_filter))
    try:
        async with asyncio.timeout(timeout):
            stdout = bytearray()
            while data := await process.stdout.read(1 << 16):
                stdout += stdout_filter.feed(data)
                if len(stdout) > limit:
                    raise StagingError(f"{node}: the reply exceeds {limit} bytes")
            code = await process.wait()
            stderr = await stderr_task
    except TimeoutError:
        raise ShellError(f"{node}: no answer within {timeout:g} s") from None
    finally:
        if process.returncode is None:
            await children.terminate(process, grace=0.5)
        stderr_task.cancel()

    error = _get_last_line(stderr)
    if _SESSION_REFUSED in stderr_filter.before:
        link.at_session_limit = True
    connection_error = link.lost()  # None while the shared connection is alive
    if connection_error:
        raise connection_error
    if code == _EXIT_SSH_ERROR and not link.node.local:
        raise ConnectionLost(f"{node}: connection lost", evidence=Evidence(node=node, stderr=error))
    if not stdout_filter.has_marker:  # the script has not even started
        refusal = refusals.explain_session(stdout_filter.before, stderr, code)
        raise StagingError(f"{node}: {refusal.text}", hint=refusal.hint)
    if stdout_filter.before:
        link.has_preamble = True
    return ScriptResult(code, bytes(stdout), error)


def _get_last_line(stderr: bytes) -> str:
    """Return the last line that is not blank, sanitised, or ""."""
    for line in reversed(stderr.splitlines()):
        if line.strip():
            return clean(line, 400)
    return ""


async def _read_tail(stream: asyncio.StreamReader, preamble_filter: preamble.PreambleFilter) -> bytes:
    """Read a stream to its end, and return its last bytes, without the preamble."""
    tail = b""
    while data := await stream.read(1 << 14):
        tail = (tail + preamble_filter.feed(data))[-_STDERR_TAIL_BYTES:]
    return (tail + preamble_filter.end())[-_STDERR_TAIL_BYTES:]
