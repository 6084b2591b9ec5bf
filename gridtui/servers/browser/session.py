"""The dashboard process of one browser tab."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from asyncio.subprocess import PIPE, Process
from collections.abc import Sequence

from aiohttp import web
from textual_serve.app_service import AppService
from textual_serve.download_manager import DownloadManager

from ...model import clean

EXIT_TIMEOUT = 30.0
"""Seconds for closing connections and writing the recording, before the process is killed."""
MAX_CELLS = 1000
"""Limits width and height, and so the memory of a dashboard."""
_SERVER_TERMINAL = ("TMUX", "STY", "LINES")
"""Variables that describe the terminal of the server, not the browser's."""


class BrowserSession(AppService):
    """Connects a websocket to a dashboard. Unlike its base class, it uses no shell and prints nothing."""

    def __init__(self, argv: Sequence[str], socket: web.WebSocketResponse, downloads: DownloadManager) -> None:
        # The base class gets an empty shell command, because `_open_app_process` runs `argv` instead.
        super().__init__(
            "", write_bytes=self._send, write_str=socket.send_str, close=self._keep_open, download_manager=downloads
        )
        self._argv = argv
        self._socket = socket
        self._stopping = False
        self.error = ""
        """Why the dashboard failed."""

    async def _send(self, data: bytes) -> None:
        with contextlib.suppress(ConnectionError):  # keep reading, or the dashboard would block while it exits
            await self._socket.send_bytes(data)

    async def _keep_open(self) -> None:
        """Ignore the base class's request to close the websocket, because `run` may still have an error to show."""

    async def _open_app_process(self, width: int = 80, height: int = 24) -> Process:
        """Start the dashboard with this size, and return its process."""
        inherited = self._build_environment(_clamp(width), _clamp(height)) | {"TERM": "xterm-256color"}
        environment = {name: value for name, value in inherited.items() if name not in _SERVER_TERMINAL}
        # In a session of its own, it can neither prompt on the server's terminal nor get its Ctrl-C.
        process = await asyncio.create_subprocess_exec(
            *self._argv, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=environment, start_new_session=True
        )
        self._process = process  # the base class uses these two attributes
        self._stdin = process.stdin

        # The base class would copy standard error to standard output, so it gets an empty stream instead.
        assert process.stderr is not None
        self._stderr = process.stderr
        process.stderr = asyncio.StreamReader()
        return process

    async def set_terminal_size(self, width: int, height: int) -> None:
        await super().set_terminal_size(_clamp(width), _clamp(height))

    async def run(self) -> None:
        """Relay the output until the dashboard exits, then close the websocket.

        If the dashboard has failed by itself, the reason is shown in the tab and kept in `error`.
        """
        assert self._process is not None
        _, stderr, status = await asyncio.gather(super().run(), self._stderr.read(), self._process.wait())
        if status and not self._stopping:
            last_line = b""
            if 0 < status < 128:  # other statuses mean that a signal ended it
                _, _, last_line = stderr.strip().rpartition(b"\n")
            self.error = clean(last_line) or f"the dashboard exited with status {status}"
            await self._send(format_notice(self.error))
        await self._socket.close()

    async def stop(self) -> None:
        """Ask the dashboard to end, and wait for it. After `EXIT_TIMEOUT`, kill it."""
        # The base class's `start` sets `_task`, which executes `run`.
        if self._process is None or self._task is None:
            return
        self._stopping = True
        self.stdin.close()  # like a terminal that hangs up
        finished, _ = await asyncio.wait([self._task], timeout=EXIT_TIMEOUT)
        if not finished:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)


def format_notice(text: str) -> bytes:
    """Return the terminal output that clears the screen and shows `text`, which must already be sanitised."""
    return f"\x1bc{text}\r\n".encode()


def _clamp(cells: int) -> int:
    return min(max(cells, 1), MAX_CELLS)
