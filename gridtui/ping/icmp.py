"""Open ICMP sockets, send echo requests, and match and time the replies.

A reply must match a pending request in id, token, sequence and source address. The round trip is the kernel's arrival timestamp minus the
wall clock just before sendto(2), so event loop delays do not affect it. If the wall clock is stepped, the monotonic clock is used.

Sources: icmp(7), raw(7), socket(7), ip(7), and the kernel's Documentation/networking/filter.rst.
"""

from __future__ import annotations

import array
import asyncio
import contextlib
import errno
import os
import socket
import struct
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Protocol

from .._base import platform
from ..errors import PingError
from ..model import PingMethod
from .packets import EchoCodec, PingTarget, describe_icmp_error
from .wheel import TimerWheel

BUFFER: Final = 8 << 20
"""Requested receive buffer in bytes. A reply takes about 770, so the usual 208 kB hold only 270 replies."""

FIX: Final = 'sudo sysctl -w net.ipv4.ping_group_range="0 2147483647"'
"""The command that permits unprivileged ICMP sockets (IPv6 as well) to all groups."""

# <asm-generic/socket.h>; Python has no names for these
_SO_TIMESTAMPNS_OLD: Final = 35
_SO_TIMESTAMPNS_NEW: Final = 64
_SO_RCVBUFFORCE: Final = 33
_SO_ATTACH_FILTER: Final = 26
_SO_MEMINFO: Final = 55
_SOL_RAW: Final = 255
_ICMP_FILTER: Final = 1  # <linux/icmp.h>
_ICMP6_FILTER: Final = 1  # <linux/icmpv6.h>
IP_RECVERR: Final = 11  # <linux/in.h>
IPV6_RECVERR: Final = 25  # <linux/in6.h>

_DROPS: Final = 8
"""Index of SK_MEMINFO_DROPS in SO_MEMINFO (<linux/sock_diag.h>)."""


@dataclass(frozen=True, slots=True)
class MethodChoice:
    """A ping method; for a fallback, also the reason and the command that enables the best method."""

    method: PingMethod
    reason: str = ""
    fix: str = ""


def choose_method() -> MethodChoice:
    """Return the first permitted method: unprivileged ICMP, raw ICMP, TCP."""
    if _permitted(PingMethod.ICMP):
        return MethodChoice(PingMethod.ICMP)
    off = f"unprivileged ICMP sockets are not permitted for this group ({_group_range()})"
    if _permitted(PingMethod.RAW):
        return MethodChoice(PingMethod.RAW, f"{off}, so raw sockets are used; fix: {FIX}", FIX)
    return MethodChoice(
        PingMethod.TCP,
        f"{off} and raw sockets need root or CAP_NET_RAW, so TCP to the SSH port is timed instead; fix: {FIX}",
        FIX,
    )


def _permitted(method: PingMethod) -> bool:
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(PingError):
            open_socket(family, method, setup=False).close()
            return True
    return False


def _group_range() -> str:
    try:
        low, high = Path("/proc/sys/net/ipv4/ping_group_range").read_text().split()
    except (OSError, ValueError):
        return "net.ipv4.ping_group_range is not available"
    return f"net.ipv4.ping_group_range is {low} {high}, the group is {os.getegid()}"


def open_socket(family: int, method: PingMethod, setup: bool = True) -> Any:
    """An icmplib socket (`.sock` is the real one), bound and non-blocking. Raises PingError when it is not permitted."""
    from icmplib import ICMPv4Socket, ICMPv6Socket  # takes 5 ms to import
    from icmplib.exceptions import ICMPSocketError, SocketPermissionError

    kind = ICMPv4Socket if family == socket.AF_INET else ICMPv6Socket
    name = f"{'IPv4' if family == socket.AF_INET else 'IPv6'} {'raw' if method is PingMethod.RAW else 'unprivileged'}"
    try:
        owner = kind(privileged=method is PingMethod.RAW)
    except SocketPermissionError:
        hint = "run as root, or grant CAP_NET_RAW" if method is PingMethod.RAW else f"fix: {FIX}"
        raise PingError(f"{name} ICMP sockets are not permitted here", hint=hint) from None
    except ICMPSocketError as error:
        raise PingError(f"cannot open an {name} ICMP socket: {error}") from None
    if setup:
        try:
            _set_up(owner.sock, family, method)
        except OSError as error:
            owner.close()
            raise PingError(f"cannot configure the {name} ICMP socket: {error.strerror}") from None
    return owner


def _set_up(sock: socket.socket, family: int, method: PingMethod) -> None:
    sock.setblocking(False)
    if not platform.LINUX:  # the numbers below mean other options there
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        if method is PingMethod.ICMP and sys.platform != "darwin":
            sock.bind(("", 0))
        return
    try:
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER)  # beyond net.core.rmem_max, for CAP_NET_ADMIN
    except OSError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
    for timestamp_option in (_SO_TIMESTAMPNS_NEW, _SO_TIMESTAMPNS_OLD):
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, timestamp_option, 1)
            break
    if method is PingMethod.ICMP:
        # A datagram socket reports unreachable hosts only through its error queue.
        if family == socket.AF_INET:
            sock.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
        sock.bind(("0.0.0.0" if family == socket.AF_INET else "::", 0))  # noqa: S104 - the kernel picks the id: the port


def read_timestamp(ancillary: list[tuple[int, int, bytes]]) -> int | None:
    """Extract the kernel's arrival time (ns since the epoch) from recvmsg's ancillary data, if present."""
    for level, kind, data in ancillary:
        if level == socket.SOL_SOCKET:
            if kind == _SO_TIMESTAMPNS_NEW and len(data) >= 16:
                seconds, nanoseconds = struct.unpack_from("@qq", data)
                return int(seconds * 1_000_000_000 + nanoseconds)
            if kind == _SO_TIMESTAMPNS_OLD and len(data) >= struct.calcsize("@ll"):
                seconds, nanoseconds = struct.unpack_from("@ll", data)
                return int(seconds * 1_000_000_000 + nanoseconds)
    return None


def count_dropped(sock: socket.socket) -> int:
    """Return how many packets overflowed the receive buffer, or 0 if the kernel does not report it."""
    if not platform.LINUX:
        return 0
    try:
        return int(struct.unpack_from("@I", sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 64), 4 * _DROPS)[0])
    except (OSError, struct.error):
        return 0


def filter_raw(sock: socket.socket, family: int, ident: int) -> None:
    """Filter out other programs' replies, which every raw socket receives. Only an optimisation, so errors are ignored."""
    with contextlib.suppress(OSError):
        if family == socket.AF_INET:
            # A set bit blocks a type. Allow echo reply, unreachable and time exceeded.
            sock.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("@I", ~(1 << 0 | 1 << 3 | 1 << 11) & 0xFFFFFFFF))
        else:
            blocked = [0xFFFFFFFF] * 8
            for kind in (1, 3, 129):
                blocked[kind >> 5] &= ~(1 << (kind & 31))
            sock.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("@8I", *blocked))
    with contextlib.suppress(OSError):
        _attach(sock, _program(family, ident))


def _program(family: int, ident: int) -> list[tuple[int, int, int, int]]:
    """A BPF program that accepts echo replies with our id, and all other types that passed the type filter."""
    load_byte = 0x50
    load_half = 0x48
    index = 0xB1
    jump_equal = 0x15
    ret = 0x06
    reply, start = (0, 1) if family == socket.AF_INET else (129, 0)
    head = [(index, 0, 0, 0)] if start else [(0x01, 0, 0, 0)]  # X: the length of the IP header, or 0
    return [
        *head,
        (load_byte, 0, 0, 0),  # [X + 0]: type
        (jump_equal, 0, 2, reply),
        (load_half, 0, 0, 4),  # [X + 4]: id
        (jump_equal, 0, 1, ident),
        (ret, 0, 0, 0x40000),
        (ret, 0, 0, 0),
    ]


def _attach(sock: socket.socket, program: list[tuple[int, int, int, int]]) -> None:
    code = array.array("B", b"".join(struct.pack("@HBBI", *instruction) for instruction in program))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("@HP", len(program), code.buffer_info()[0]))


SUSPENDED: Final = "the controller slept"
"""The reason for an echo that was pending while the controller was suspended. It counts as neither answered nor lost."""

UNANSWERED: Final = "no answer"

_STEP: Final = 0.001
"""Seconds of drift between the wall and monotonic clocks that indicate a clock step."""

_BURST: Final = 64
"""Requests sent in a row before the replies are read: a quarter of what the usual receive buffer holds."""

_QUEUE_FULL: Final = frozenset((errno.EAGAIN, errno.ENOBUFS, errno.ENOMEM))
"""Errors that mean a full send queue. Any other error concerns the target."""


class EchoCallback(Protocol):
    """Receives an echo's round trip in seconds, or None and a reason."""

    def __call__(self, key: Any, rtt: float | None, why: str, /) -> None: ...


PendingEcho = tuple[int, str, int, float, float, Any, EchoCallback]
"""Sequence, host, wall clock at sending (ns), monotonic clock, timeout, key, callback."""


class IcmpTransport:
    """The socket for one address family. Each `launch` calls its callback exactly once, never synchronously."""

    def __init__(self, family: int, method: PingMethod, loop: asyncio.AbstractEventLoop, wheel: TimerWheel) -> None:
        self._owner = open_socket(family, method)
        self._sock: socket.socket = self._owner.sock
        # A datagram socket of macOS behaves like a raw one: it keeps our id, and delivers IP headers and errors (its icmp(4)).
        self._raw = method is PingMethod.RAW or sys.platform == "darwin"
        self._loop = loop
        self._wheel = wheel
        ident = int.from_bytes(os.urandom(2)) if self._raw else self._sock.getsockname()[1]
        self._codec = EchoCodec(family, self._raw, ident, os.urandom(8))
        if self._raw and platform.LINUX:
            filter_raw(self._sock, family, ident)
        self._pending: dict[int, PendingEcho] = {}
        """By the low half of the sequence."""
        self._sequence = int.from_bytes(os.urandom(2), "big")
        self._unread = 0
        self._draining = False
        self._reading = False
        self.queue_overflows = 0
        """How often the send queue was full; sweeps use it to slow down."""

    @property
    def dropped(self) -> int:
        """Packets dropped because the receive buffer was full."""
        return count_dropped(self._sock)

    def set_eager_read(self, on: bool) -> None:
        """Choose whether replies wake the loop or wait for the next `drain`. Timestamps are unaffected."""
        if on and not self._reading:
            self._loop.add_reader(self._sock, self.drain)
        elif not on and self._reading:
            self._loop.remove_reader(self._sock)
        self._reading = on

    def close(self) -> None:
        """Close the socket without calling the pending callbacks."""
        self.set_eager_read(False)
        self._pending.clear()
        self._owner.close()

    def launch(self, target: PingTarget, timeout: float, key: Any, deliver: EchoCallback) -> None:
        """Send an echo request now."""
        self._launch(target, timeout, key, deliver, self._loop.time() + timeout)

    def _launch(self, target: PingTarget, timeout: float, key: Any, deliver: EchoCallback, deadline: float) -> None:
        if self._unread >= _BURST:
            self.drain()
        pending = self._pending
        if len(pending) > 0xFF00:
            self._retry((target, timeout, key, deliver, deadline), "too many echoes in flight")
            return
        sequence = self._sequence + 1
        while sequence & 0xFFFF in pending:
            sequence += 1
        self._sequence = sequence = sequence & 0xFFFFFFFF
        packet = self._codec.request(sequence)
        low = sequence & 0xFFFF
        error = 0
        for _ in range(3):
            sent = time.time_ns()
            clock = time.monotonic()
            try:
                self._sock.sendto(packet, target.sockaddr)
            except OSError as failure:
                error = failure.errno or errno.EIO
                # An unprivileged socket also reports errors of earlier echoes here. Handle those through the error queue, then retry.
                if self._raw or error in _QUEUE_FULL or not self._read_errors():
                    break
            else:
                echo = (sequence, target.host, sent, clock, timeout, key, deliver)
                self._unread += 1
                pending[low] = echo
                self._wheel.add(clock + timeout, self._expire, low, echo)
                return
        if error in _QUEUE_FULL:
            self.queue_overflows += 1
            self._retry((target, timeout, key, deliver, deadline), os.strerror(error))
        else:
            self._loop.call_soon(run_callback, self._loop, deliver, key, None, _describe_send_error(error))

    def _retry(self, waiting: tuple[PingTarget, float, Any, EchoCallback, float], why: str) -> None:
        _, _, key, deliver, deadline = waiting
        now = self._loop.time()
        if now >= deadline:
            self._loop.call_soon(run_callback, self._loop, deliver, key, None, why)
        else:
            self._wheel.add(now, self._relaunch, waiting, None)

    def _relaunch(self, waiting: tuple[PingTarget, float, Any, EchoCallback, float], _: None) -> None:
        self._launch(*waiting)

    def _expire(self, low: int, echo: PendingEcho) -> None:
        if self._pending.get(low) is echo:
            del self._pending[low]
            run_callback(self._loop, echo[6], echo[5], None, UNANSWERED)

    def abandon(self) -> None:
        """Finish all pending echoes with `SUSPENDED`."""
        pending = list(self._pending.values())
        self._pending.clear()
        for echo in pending:
            run_callback(self._loop, echo[6], echo[5], None, SUSPENDED)

    def drain(self) -> None:
        """Read a bounded number of replies, so that a flood cannot block the loop."""
        if self._draining:
            return
        self._draining = True
        try:
            self._drain(4096)
        finally:
            self._draining = False
            self._unread = 0

    def _drain(self, limit: int) -> None:
        receive = self._sock.recvmsg
        parse = self._codec.parse_reply
        pending = self._pending
        for _ in range(limit):
            try:
                data, ancillary, _, source = receive(2048, 128)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == errno.EBADF:
                    return  # closed by a callback
                if not self._raw:
                    self._read_errors()
                continue
            sequence = parse(data)
            if sequence is None:
                if self._raw and (icmp_error := self._codec.parse_error(data, source[0])):
                    self._fail_echo(*icmp_error)
                continue
            low = sequence & 0xFFFF
            echo = pending.get(low)
            if echo is None or echo[0] != sequence or echo[1] != source[0]:
                continue  # duplicate, late, or from the wrong host
            rtt = _compute_rtt(echo[2], echo[3], read_timestamp(ancillary))
            if rtt <= echo[4]:
                del pending[low]
                run_callback(self._loop, echo[6], echo[5], rtt, "")

    def _read_errors(self) -> bool:
        """Process an unprivileged socket's error queue (ip(7), IP_RECVERR). Returns False if it was empty."""
        has_errors = False
        for _ in range(256 if platform.LINUX else 0):
            try:
                data, ancillary, _, name = self._sock.recvmsg(2048, 512, socket.MSG_ERRQUEUE)
            except OSError:
                return has_errors
            has_errors = True
            for level, kind, extended in ancillary:
                ours = (socket.IPPROTO_IP, IP_RECVERR), (socket.IPPROTO_IPV6, IPV6_RECVERR)
                if (level, kind) not in ours or len(extended) < 16:
                    continue
                number, origin, icmp_type, icmp_code = struct.unpack_from("@IBBB", extended)
                if origin in (2, 3):  # SO_EE_ORIGIN_ICMP, _ICMP6: sent by a router or the host
                    icmp_error = self._codec.parse_quoted(data, name[0], icmp_type, icmp_code, _offender(extended[16:]))
                    if icmp_error:
                        self._fail_echo(*icmp_error)
                elif len(data) >= 8 and describe_icmp_error(self._codec.family, icmp_type, icmp_code) == "":
                    self._fail_echo(int.from_bytes(data[6:8], "big"), name[0], _describe_send_error(number))
        return has_errors

    def _fail_echo(self, low: int, host: str, why: str) -> None:
        echo = self._pending.get(low)
        if echo is not None and echo[1] == host:
            del self._pending[low]
            run_callback(self._loop, echo[6], echo[5], None, why)


def run_callback(loop: asyncio.AbstractEventLoop, deliver: Callable[..., None], *arguments: Any) -> None:
    """Run a callback and pass exceptions to the loop's handler, so that other callbacks still run."""
    try:
        deliver(*arguments)
    except Exception as error:
        loop.call_exception_handler({"message": f"callback {deliver!r} raised", "exception": error})


def _compute_rtt(sent: int, clock: float, stamped: int | None) -> float:
    """Return the round trip in seconds, bounded by the monotonic time since `clock`. `sent` and `stamped` are wall clock ns."""
    now = time.time_ns()
    elapsed = time.monotonic() - clock
    if stamped is None or abs((now - sent) * 1e-9 - elapsed) > _STEP:
        return elapsed  # no timestamp, or the wall clock was stepped
    rtt = (stamped - sent) * 1e-9
    return rtt if 0 < rtt <= elapsed + _STEP else elapsed


def _describe_send_error(number: int) -> str:
    text = os.strerror(number)
    if number in (errno.EPERM, errno.EACCES):
        return f"{text}: blocked by a firewall or route on this machine"
    return text[0].lower() + text[1:] + ", reported by this machine"


def _offender(sockaddr: bytes) -> str:
    """Decode the sender of an ICMP error from the sockaddr after sock_extended_err (ip(7), SO_EE_OFFENDER)."""
    if len(sockaddr) >= 8 and sockaddr[:2] == struct.pack("@H", socket.AF_INET):
        return socket.inet_ntop(socket.AF_INET, sockaddr[4:8])
    if len(sockaddr) >= 24 and sockaddr[:2] == struct.pack("@H", socket.AF_INET6):
        return socket.inet_ntop(socket.AF_INET6, sockaddr[8:24])
    return ""
