"""Send many contents to a node in one stream, which the node verifies while it arrives (runner/store_contents.py).

The stream has a login of its own, through the system's ssh. On a slow link, it would otherwise hold up the samples and
the runner's requests. A digest is the SHA-256 of a content. workspace.sh explains the cache and the inbox.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import select
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

from ..._base import platform
from ...errors import SshError, StagingError
from ...model import Node
from ...ssh.masters import MasterConnection
from ..runner.installer import CALL_RUNNER
from ..staging import Stage, sessions
from ..staging.node_cache import STALL_TIMEOUT

_PIPE_BYTES = 1 << 20
_SPACE_FACTOR = 5
"""Streams do not know of each other, so each leaves room for more. With less space, rsync sends, and reserves it."""
_POLL_MILLISECONDS = 100
_MAX_REPLY_BYTES = 64 << 20
_FINISH_TIMEOUT = 300.0
"""Seconds for the data that ssh still has when the stream ends, which are a few megabytes."""
_VERDICT_LINE = re.compile(rb"^(ok|wrong) ([0-9a-f]{64})$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Verdicts:
    """What a node says about the contents that it has got, by their digests."""

    stored: frozenset[str] = frozenset()
    wrong: frozenset[str] = frozenset()
    """Those whose bytes had another digest."""

    @classmethod
    def parse(cls, output: bytes) -> Verdicts:
        digests: dict[bytes, set[str]] = {b"ok": set(), b"wrong": set()}
        for verdict, digest in _VERDICT_LINE.findall(output):
            digests[verdict].add(digest.decode())
        return cls(stored=frozenset(digests[b"ok"]), wrong=frozenset(digests[b"wrong"]))


class ContentStream:
    """The sending end of a stream. One thread writes to it."""

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._poll = select.poll()
        self._poll.register(pipe, select.POLLOUT)
        self.is_open = True
        """False once the stream is cut off. Any thread may set that."""
        self.sent_bytes = 0
        self.waited_seconds = 0.0
        """For how long the link has made the writer wait."""
        self.on_wait: Callable[[], None] = lambda: None
        """Called in the writer's thread, repeatedly while it waits."""
        self.verdicts = Verdicts()
        """Known after the stream's end. Without an answer of the node, nothing counts as stored."""

    def add(self, digest: str, content: bytes) -> None:
        """Send a content. Does nothing if the stream is cut off. Blocks."""
        self._write(f"{digest} {len(content)}\n".encode())
        self._write(content)

    def _write(self, data: bytes) -> None:
        rest = memoryview(data)
        while rest and self.is_open:
            try:
                count = os.write(self._pipe, rest)
            except BlockingIOError:
                self._wait_for_room()
            except BrokenPipeError:
                self.is_open = False
            else:
                rest = rest[count:]
                self.sent_bytes += count

    def _wait_for_room(self) -> None:
        stalled_at = time.monotonic() + STALL_TIMEOUT
        has_room = False
        while self.is_open and not has_room:
            began = time.monotonic()
            has_room = bool(self._poll.poll(_POLL_MILLISECONDS))
            self.waited_seconds += time.monotonic() - began
            self.on_wait()
            if began > stalled_at:
                self.is_open = False


async def send_stream(
    stage: Stage, node: Node, project: str, needed_bytes: int, *, to_inbox: bool, write: Callable[[ContentStream], None]
) -> Verdicts:
    """Call `write` in a thread with a stream to the node, and return what the node has stored.

    `project` is `QUEUE.PROJECT`. The node takes nothing unless it has several times `needed_bytes` free.
    Raises only what `write` raises: the caller sends another way what is not stored.
    """
    async with contextlib.AsyncExitStack() as stack:
        try:
            link = await stack.enter_async_context(stage.open_link(node))
        except SshError, StagingError:
            return Verdicts()
        place = "inbox" if to_inbox else "cache"
        arguments = "store", "receive", project, place, str(needed_bytes * _SPACE_FACTOR)
        stream = await stack.enter_async_context(_open_stream(link, arguments))
        writing = asyncio.ensure_future(asyncio.to_thread(write, stream))
        try:
            await asyncio.shield(writing)
        except asyncio.CancelledError:
            stream.is_open = False
            await asyncio.gather(writing, return_exceptions=True)  # the pipe must not be closed under the thread
            raise
    return stream.verdicts


@contextlib.asynccontextmanager
async def _open_stream(link: MasterConnection, arguments: Sequence[str]) -> AsyncIterator[ContentStream]:
    """Start the node's runner with these arguments, and yield a stream to it. Afterwards, wait for its verdicts."""
    read_end, write_end = os.pipe()
    os.set_blocking(write_end, False)
    if platform.LINUX:
        with contextlib.suppress(OSError):
            fcntl.fcntl(write_end, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
    stream = ContentStream(write_end)

    async def receive() -> None:
        try:
            with contextlib.suppress(SshError, StagingError, OSError):
                reply = await sessions.run_script(
                    link, CALL_RUNNER, *arguments, limit=_MAX_REPLY_BYTES, timeout=None, stdin=read_end
                )
                stream.verdicts = Verdicts.parse(reply.output)
        finally:
            stream.is_open = False

    receiving = asyncio.create_task(receive())
    try:
        try:
            yield stream
        finally:
            os.close(write_end)
        await asyncio.wait([receiving], timeout=_FINISH_TIMEOUT)
    finally:
        receiving.cancel()
        await asyncio.gather(receiving, return_exceptions=True)
        os.close(read_end)
