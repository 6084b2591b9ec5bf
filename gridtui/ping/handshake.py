"""Measure round trips with TCP handshakes where ICMP is not permitted.

The handshake stays half open: with TCP_QUICKACK off, Linux delays the last ACK, and closing with SO_LINGER 0 sends RST
instead. sshd never accepts the connection, so it is not logged or counted for MaxStartups and PerSourcePenalties. The
kernel measures the time (TCP_INFO). A refused connection counts as a reply, because the node is up.

Each result goes to a callback, as `deliver(key, rtt, reason)`. `key` is any value of the caller. `rtt` is the
round-trip time in seconds, or None for a loss, which then has a `reason`.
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

_TCP_INFO_BYTES: Final = 104
_RTT_OFFSET: Final = 68
"""Offset of tcpi_rtt (microseconds) in struct tcp_info, <linux/tcp.h>."""
_MAX_PENDING: Final = 4096
_ANSWERED: Final = (0, errno.ECONNREFUSED)
"""The results of connect(2) that show that the host has replied."""


class PendingHandshake(NamedTuple):
    """A handshake that has begun, and has no result yet."""

    sock: socket.socket
    sent: float
    """When it began, on the monotonic clock."""
    key: Any
    deliver: EchoCallback


class TcpTransport:
    """Sends TCP handshakes as pings. It has the same methods as `IcmpTransport`.

    It uses at most half of the limit for open files, and queues further handshakes.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, wheel: TimerWheel) -> None:
        self._loop = loop
        self._wheel = wheel
        self._pending: dict[int, PendingHandshake] = {}
        """By file descriptor."""
        self._waiting: deque[tuple[PingTarget, int, float, Any, EchoCallback]] = deque()
        """The arguments of the calls to `launch` that wait for a free file descriptor."""
        open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        if open_files <= 0:  # unlimited
            open_files = _MAX_PENDING
        self._limit = max(1, min(_MAX_PENDING, open_files // 2))
        self.queue_overflows = 0
        """How often the process was out of file descriptors."""
        self.dropped = 0
        """Always 0. For ICMP, it counts the replies that overflowed the receive buffer."""

    def launch(self, target: PingTarget, port: int, timeout: float, key: Any, deliver: EchoCallback) -> None:
        """Start a handshake as soon as a file descriptor is free. `deliver` is called later, never from this call."""
        if len(self._pending) >= self._limit:
            self._waiting.append((target, port, timeout, key, deliver))
            return

        try:
            sock = platform.open_socket(target.family)
        except OSError as error:
            is_out_of_descriptors = error.errno in (errno.EMFILE, errno.ENFILE)
            if is_out_of_descriptors and self._pending:  # a pending handshake will free one
                self.queue_overflows += 1
                self._waiting.append((target, port, timeout, key, deliver))
            else:
                self._deliver_soon(deliver, key, None, os.strerror(error.errno or 0))
            return

        set_half_open(sock)
        sent = time.monotonic()
        status = sock.connect_ex(target.with_port(port))
        if status == errno.EINPROGRESS:
            attempt = PendingHandshake(sock, sent, key, deliver)
            self._pending[sock.fileno()] = attempt
            self._loop.add_writer(sock, self._on_connected, attempt)
            deadline = sent + timeout
            self._wheel.add(deadline, self._expire, sock.fileno(), attempt)  # a timer, like `loop.call_at`
        elif status in _ANSWERED:  # the reply has come at once
            kernel_rtt = read_handshake_rtt(sock) if status == 0 else None
            sock.close()
            rtt = kernel_rtt or (time.monotonic() - sent)
            self._deliver_soon(deliver, key, rtt, reason="")
        else:
            sock.close()
            self._deliver_soon(deliver, key, None, os.strerror(status))

    def _deliver_soon(self, deliver: EchoCallback, key: Any, rtt: float | None, reason: str) -> None:
        self._loop.call_soon(run_callback, self._loop, deliver, key, rtt, reason)

    def _on_connected(self, attempt: PendingHandshake) -> None:
        """Deliver the result of a handshake that has succeeded or failed."""
        sock, sent, key, deliver = attempt
        elapsed = time.monotonic() - sent
        status = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        kernel_rtt = read_handshake_rtt(sock) if status == 0 else None
        self._close(attempt)

        if status in _ANSWERED:
            run_callback(self._loop, deliver, key, kernel_rtt or elapsed, "")
        else:
            run_callback(self._loop, deliver, key, None, os.strerror(status))
        self._launch_waiting()

    def _expire(self, fileno: int, attempt: PendingHandshake) -> None:
        """Report a handshake as lost when its time is up, unless it has finished before."""
        if self._pending.get(fileno) is attempt:
            self._close(attempt)
            run_callback(self._loop, attempt.deliver, attempt.key, None, UNANSWERED)
            self._launch_waiting()

    def _close(self, attempt: PendingHandshake) -> None:
        self._loop.remove_writer(attempt.sock)
        del self._pending[attempt.sock.fileno()]
        attempt.sock.close()

    def _launch_waiting(self) -> None:
        """Start as many queued handshakes as there is room for."""
        while self._waiting and len(self._pending) < self._limit:
            before = len(self._waiting)
            self.launch(*self._waiting.popleft())
            if len(self._waiting) >= before:
                return  # it was queued again, because the process is out of file descriptors

    def abandon(self) -> None:
        """End all pending and queued handshakes after this machine was suspended. Their reason is `SUSPENDED`."""
        for attempt in list(self._pending.values()):
            self._close(attempt)
            run_callback(self._loop, attempt.deliver, attempt.key, None, SUSPENDED)
        waiting = list(self._waiting)
        self._waiting.clear()
        for _target, _port, _timeout, key, deliver in waiting:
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
    linger_for_zero_seconds = struct.pack("@ii", 1, 0)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger_for_zero_seconds)


def read_handshake_rtt(sock: socket.socket) -> float | None:
    """Return the kernel's time from SYN to SYN-ACK in seconds. None if it has none, as after a retransmitted SYN."""
    if not platform.LINUX:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
        (microseconds,) = struct.unpack_from("@I", info, _RTT_OFFSET)
    except OSError, struct.error:
        return None
    return microseconds * 1e-6 if microseconds else None
