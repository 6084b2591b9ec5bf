"""Measure round trips with TCP handshakes where ICMP is not permitted.

The handshake stays half open: with TCP_QUICKACK off, Linux delays the last ACK, and closing with SO_LINGER 0 sends RST instead. sshd never
accepts the connection, so it is not logged or counted for MaxStartups and PerSourcePenalties. The kernel measures the time (TCP_INFO). A
refused connection counts as a reply, because the node is up.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import resource
import socket
import struct
import time
from collections import deque
from typing import Any, Final, NamedTuple

from .._base import platform
from .icmp import SUSPENDED, UNANSWERED, EchoCallback, run_callback
from .packets import PingTarget
from .wheel import TimerWheel

_RTT: Final = 68
"""Offset of tcpi_rtt (microseconds) in struct tcp_info, <linux/tcp.h>."""


class PendingHandshake(NamedTuple):
    sock: socket.socket
    sent: float
    key: Any
    deliver: EchoCallback


class TcpTransport:
    """The TCP counterpart of `IcmpTransport`. Uses at most half of the open-file limit, and queues further handshakes."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wheel: TimerWheel) -> None:
        self._loop = loop
        self._wheel = wheel
        self._pending: dict[int, PendingHandshake] = {}
        """By file descriptor."""
        self._waiting: deque[tuple[PingTarget, int, float, Any, EchoCallback]] = deque()
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        self._limit = max(1, min(4096, (soft if soft > 0 else 4096) // 2))
        self.queue_overflows = self.dropped = 0

    def launch(self, target: PingTarget, port: int, timeout: float, key: Any, deliver: EchoCallback) -> None:
        """Start a handshake as soon as a file descriptor is free."""
        if len(self._pending) >= self._limit:
            self._waiting.append((target, port, timeout, key, deliver))
            return
        try:
            sock = platform.open_socket(target.family)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE) and self._pending:
                self.queue_overflows += 1
                self._waiting.append((target, port, timeout, key, deliver))
            else:
                self._loop.call_soon(run_callback, self._loop, deliver, key, None, os.strerror(error.errno or 0))
            return
        set_half_open(sock)
        sent = time.monotonic()
        status = sock.connect_ex((target.host, port, *target.sockaddr[2:]))
        if status in (0, errno.ECONNREFUSED):
            rtt = read_handshake_rtt(sock) if status == 0 else None
            sock.close()
            self._loop.call_soon(run_callback, self._loop, deliver, key, rtt or time.monotonic() - sent, "")
        elif status == errno.EINPROGRESS:
            attempt = PendingHandshake(sock, sent, key, deliver)
            self._pending[sock.fileno()] = attempt
            self._loop.add_writer(sock, self._on_connected, attempt)
            self._wheel.add(sent + timeout, self._expire, sock.fileno(), attempt)
        else:
            sock.close()
            self._loop.call_soon(run_callback, self._loop, deliver, key, None, os.strerror(status))

    def _on_connected(self, attempt: PendingHandshake) -> None:
        sock, sent, key, deliver = attempt
        elapsed = time.monotonic() - sent
        status = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        rtt = read_handshake_rtt(sock) if status == 0 else None
        self._close(attempt)
        if status in (0, errno.ECONNREFUSED):
            run_callback(self._loop, deliver, key, rtt or elapsed, "")
        else:
            run_callback(self._loop, deliver, key, None, os.strerror(status))
        self._launch_waiting()

    def _expire(self, fileno: int, attempt: PendingHandshake) -> None:
        if self._pending.get(fileno) is attempt:
            self._close(attempt)
            run_callback(self._loop, attempt.deliver, attempt.key, None, UNANSWERED)
            self._launch_waiting()

    def _close(self, attempt: PendingHandshake) -> None:
        self._loop.remove_writer(attempt.sock)
        del self._pending[attempt.sock.fileno()]
        attempt.sock.close()

    def _launch_waiting(self) -> None:
        while self._waiting and len(self._pending) < self._limit:
            before = len(self._waiting)
            self.launch(*self._waiting.popleft())
            if len(self._waiting) >= before:
                return  # the process is out of file descriptors

    def abandon(self) -> None:
        """Finish all pending handshakes with `SUSPENDED`."""
        for attempt in list(self._pending.values()):
            self._close(attempt)
            run_callback(self._loop, attempt.deliver, attempt.key, None, SUSPENDED)
        waiting = list(self._waiting)
        self._waiting.clear()
        for *_, key, deliver in waiting:
            run_callback(self._loop, deliver, key, None, SUSPENDED)

    def drain(self) -> None:
        """Do nothing: the loop watches each socket."""

    def set_eager_read(self, on: bool) -> None:
        """Do nothing: the loop watches each socket."""

    def close(self) -> None:
        """Close all sockets without calling the pending callbacks."""
        self._waiting.clear()
        for attempt in list(self._pending.values()):
            self._close(attempt)


def set_half_open(sock: socket.socket) -> None:
    """Configure a socket so that connecting and closing it never completes the handshake. Only Linux can."""
    with contextlib.suppress(OSError):
        if platform.LINUX:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("@ii", 1, 0))


def read_handshake_rtt(sock: socket.socket) -> float | None:
    """Return the kernel's time from SYN to SYN-ACK in seconds, or None if the SYN was retransmitted."""
    if not platform.LINUX:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 104)
        (microseconds,) = struct.unpack_from("@I", info, _RTT)
    except (OSError, struct.error):
        return None
    return microseconds * 1e-6 if microseconds else None
