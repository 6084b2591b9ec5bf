"""Open ICMP sockets, send echo requests, and match and time the replies.

A reply must match a pending request in id, token, sequence and source address. The round-trip time (`rtt`) is the
kernel's arrival timestamp minus the wall clock just before sendto(2), so event loop delays do not affect it. If the
wall clock is stepped, the monotonic clock is used.

An "echo" is one ping. Its sequence number has 32 bits, of which only the `low` 16 are in the ICMP header (see
`packets`). A socket is either "unprivileged" (a datagram socket, `PingMethod.ICMP`) or "raw", which needs root.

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
from typing import Any, Final, NamedTuple, Protocol

from .._base import platform
from ..errors import PingError
from ..model import PingMethod
from .packets import ECHO_REPLY, ERROR_TYPES, ICMP_HEADER_BYTES, EchoCodec, PingTarget, describe_icmp_error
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

_RECVERR_OPTIONS: Final = ((socket.IPPROTO_IP, IP_RECVERR), (socket.IPPROTO_IPV6, IPV6_RECVERR))
"""The level and type of the ancillary data that describes an error."""
_EXTENDED_ERROR_BYTES: Final = 16
"""The size of struct sock_extended_err (<linux/errqueue.h>), with which that data begins."""
_REMOTE_ORIGINS: Final = (2, 3)
"""SO_EE_ORIGIN_ICMP and SO_EE_ORIGIN_ICMP6: the error was sent by a router or by the host."""

_DROPS_OFFSET: Final = 8 * 4
"""Where SK_MEMINFO_DROPS is in the result of SO_MEMINFO: after eight numbers of four bytes (<linux/sock_diag.h>)."""

_TIMESTAMP_FORMATS: Final = {_SO_TIMESTAMPNS_NEW: struct.Struct("@qq"), _SO_TIMESTAMPNS_OLD: struct.Struct("@ll")}
"""The seconds and nanoseconds in each kind of timestamp."""

# Operations of classic BPF, which has an accumulator A and an index register X (<linux/bpf_common.h>).
_BPF_SET_X: Final = 0x01
_BPF_SET_X_TO_IP_HEADER_LENGTH: Final = 0xB1
_BPF_LOAD_BYTE: Final = 0x50  # A = the byte at X + operand
_BPF_LOAD_TWO_BYTES: Final = 0x48
_BPF_JUMP_IF_EQUAL: Final = 0x15  # compares A with the operand
_BPF_RETURN: Final = 0x06  # the operand is how many bytes of the packet to keep


class _BpfInstruction(NamedTuple):
    """One instruction of a socket filter, in the order of struct sock_filter."""

    operation: int
    skip_if_true: int = 0
    skip_if_false: int = 0
    operand: int = 0


@dataclass(frozen=True, slots=True)
class MethodChoice:
    """A ping method; for a fallback, also the reason and the command that enables the best method."""

    method: PingMethod
    reason: str = ""
    fix: str = ""


def choose_method() -> MethodChoice:
    """Return the first permitted method: unprivileged ICMP, raw ICMP, TCP."""
    if _is_permitted(PingMethod.ICMP):
        return MethodChoice(PingMethod.ICMP)

    problem = f"unprivileged ICMP sockets are not permitted for this group ({_describe_group_range()})"
    if _is_permitted(PingMethod.RAW):
        return MethodChoice(PingMethod.RAW, f"{problem}, so raw sockets are used; fix: {FIX}", FIX)
    return MethodChoice(
        PingMethod.TCP,
        f"{problem} and raw sockets need root or CAP_NET_RAW, so TCP to the SSH port is timed instead; fix: {FIX}",
        FIX,
    )


def _is_permitted(method: PingMethod) -> bool:
    """Whether we may open a socket of this kind, for IPv4 or for IPv6."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(PingError):
            open_socket(family, method, setup=False).close()
            return True
    return False


def _describe_group_range() -> str:
    """Say which groups may use unprivileged ICMP sockets, and which group we have."""
    try:
        low, high = Path("/proc/sys/net/ipv4/ping_group_range").read_text().split()
    except OSError, ValueError:
        return "net.ipv4.ping_group_range is not available"
    return f"net.ipv4.ping_group_range is {low} {high}, the group is {os.getegid()}"


def open_socket(family: int, method: PingMethod, setup: bool = True) -> Any:
    """Open an ICMP socket, and return icmplib's wrapper, whose `.sock` is the real one.

    With `setup`, it is bound and made non-blocking. Raises PingError if the socket is not permitted.
    """
    from icmplib import ICMPv4Socket, ICMPv6Socket  # takes 5 ms to import
    from icmplib.exceptions import ICMPSocketError, SocketPermissionError

    is_raw = method is PingMethod.RAW
    socket_class = ICMPv4Socket if family == socket.AF_INET else ICMPv6Socket
    version = "IPv4" if family == socket.AF_INET else "IPv6"
    name = f"{version} raw" if is_raw else f"{version} unprivileged"
    try:
        owner = socket_class(privileged=is_raw)
    except SocketPermissionError:
        hint = "run as root, or grant CAP_NET_RAW" if is_raw else f"fix: {FIX}"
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
    """Make a socket non-blocking, enlarge its buffer, and bind it if it is unprivileged. Raises OSError."""
    sock.setblocking(False)
    if platform.LINUX:
        _set_up_on_linux(sock, family, method)
        return

    # Other systems get only a larger buffer. The numbers of Linux's options would mean something else there.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
    if method is PingMethod.ICMP and sys.platform != "darwin":
        sock.bind(("", 0))  # the port that the kernel picks is the id of our echoes; macOS keeps our own id instead


def _set_up_on_linux(sock: socket.socket, family: int, method: PingMethod) -> None:
    """Enlarge a socket's buffer, and ask for arrival times. An unprivileged socket also gets errors and an id."""
    try:
        # With CAP_NET_ADMIN, this option may exceed net.core.rmem_max.
        sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER)
    except OSError:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)

    for timestamp_option in (_SO_TIMESTAMPNS_NEW, _SO_TIMESTAMPNS_OLD):  # use the first one that the kernel knows
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, timestamp_option, 1)
            break

    if method is PingMethod.ICMP:
        # A datagram socket reports unreachable hosts only through its error queue, which RECVERR turns on.
        # Binding to port 0 lets the kernel pick a free port, which it uses as the id of our echoes.
        if family == socket.AF_INET:
            sock.setsockopt(socket.IPPROTO_IP, IP_RECVERR, 1)
            sock.bind(("0.0.0.0", 0))  # noqa: S104 - it only receives the replies to our echoes
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_RECVERR, 1)
            sock.bind(("::", 0))


def read_timestamp(ancillary: list[tuple[int, int, bytes]]) -> int | None:
    """Extract the kernel's arrival time (ns since the epoch) from recvmsg's ancillary data, if present."""
    for level, kind, data in ancillary:
        layout = _TIMESTAMP_FORMATS.get(kind)
        if level == socket.SOL_SOCKET and layout and len(data) >= layout.size:
            seconds, nanoseconds = layout.unpack_from(data)
            return int(seconds * 1_000_000_000 + nanoseconds)
    return None


def count_dropped(sock: socket.socket) -> int:
    """Return how many packets overflowed the receive buffer, or 0 if the kernel does not report it."""
    if not platform.LINUX:
        return 0
    try:
        memory_info = sock.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO, 64)
        (dropped,) = struct.unpack_from("@I", memory_info, _DROPS_OFFSET)
    except OSError, struct.error:
        return 0
    return int(dropped)


def filter_raw(sock: socket.socket, family: int, ident: int) -> None:
    """Let the kernel drop the packets for other programs, which every raw socket would receive.

    `ident` is the id of our echoes. This only saves CPU, so errors are ignored.
    """
    with contextlib.suppress(OSError):
        _filter_types(sock, family)
    with contextlib.suppress(OSError):
        _attach_filter(sock, _build_filter_program(family, ident))


def _filter_types(sock: socket.socket, family: int) -> None:
    """Block all ICMP types but echo replies, and the errors that rule out a reply."""
    # The filter has one bit for each type, in words of 32 bits. A set bit blocks its type.
    words = [0xFFFFFFFF] * 8
    for icmp_type in (ECHO_REPLY[family], *ERROR_TYPES[family]):
        index, bit = divmod(icmp_type, 32)
        words[index] &= ~(1 << bit)

    if family == socket.AF_INET:  # its filter has only the first word
        sock.setsockopt(_SOL_RAW, _ICMP_FILTER, struct.pack("@I", words[0]))
    else:
        sock.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, struct.pack("@8I", *words))


def _build_filter_program(family: int, ident: int) -> list[_BpfInstruction]:
    """Return a BPF program that drops the echo replies whose id is not `ident`, and keeps all other packets."""
    # Let X point to the ICMP header. Only IPv4 sockets receive an IP header before it.
    if family == socket.AF_INET:
        find_header = _BpfInstruction(_BPF_SET_X_TO_IP_HEADER_LENGTH)
    else:
        find_header = _BpfInstruction(_BPF_SET_X, operand=0)

    return [
        find_header,
        _BpfInstruction(_BPF_LOAD_BYTE, operand=0),  # the type
        _BpfInstruction(_BPF_JUMP_IF_EQUAL, operand=ECHO_REPLY[family], skip_if_false=2),  # keep other types
        _BpfInstruction(_BPF_LOAD_TWO_BYTES, operand=4),  # the id
        _BpfInstruction(_BPF_JUMP_IF_EQUAL, operand=ident, skip_if_false=1),  # drop other ids
        _BpfInstruction(_BPF_RETURN, operand=0x40000),  # keep the whole packet
        _BpfInstruction(_BPF_RETURN, operand=0),  # drop it
    ]


def _attach_filter(sock: socket.socket, program: list[_BpfInstruction]) -> None:
    """Install a BPF program. The kernel takes a struct sock_fprog: the number of instructions and their address."""
    code = b"".join(struct.pack("@HBBI", *instruction) for instruction in program)
    buffer = array.array("B", code)  # unlike bytes, an array tells its address
    address, _ = buffer.buffer_info()
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("@HP", len(program), address))


SUSPENDED: Final = "the controller slept"
"""The reason for an echo that was pending while this machine was suspended. It counts as neither answered nor lost."""

UNANSWERED: Final = "no answer"

_CLOCK_STEP: Final = 0.001
"""Seconds of drift between the wall and monotonic clocks that indicate a clock step."""

_BURST: Final = 64
"""Requests sent in a row before the replies are read: a quarter of what the usual receive buffer holds."""

_QUEUE_FULL: Final = frozenset((errno.EAGAIN, errno.ENOBUFS, errno.ENOMEM))
"""Errors that mean a full send queue. Any other error concerns the target."""

_MAX_PENDING: Final = 0xFF00
"""Each pending echo needs its own low half of the sequence, so there must be fewer than 2 ** 16."""

_SEND_ATTEMPTS: Final = 3
_MAX_REPLIES_PER_READ: Final = 4096
_MAX_ERRORS_PER_READ: Final = 256
_PACKET_BYTES: Final = 2048
"""The buffer for one received packet."""
_TIMESTAMP_BUFFER_BYTES: Final = 128
"""The buffer for the ancillary data of a reply, which has its arrival time."""
_ERROR_BUFFER_BYTES: Final = 512
"""The buffer for the ancillary data of an entry in the error queue."""


class EchoCallback(Protocol):
    """Receives the result of one echo: the caller's key, and the round trip in seconds, or None and the reason."""

    def __call__(self, key: Any, rtt: float | None, why: str, /) -> None: ...


@dataclass(slots=True)
class PendingEcho:
    """An echo request that was sent, and has no result yet."""

    sequence: int
    host: str
    wall_clock_ns: int
    """When it was sent, on the clock that the kernel's timestamps use."""
    monotonic_clock: float
    """The same moment on the monotonic clock."""
    timeout: float
    key: Any
    """Any value of the caller. `deliver` gets it back with the result."""
    deliver: EchoCallback


class _DelayedEcho(NamedTuple):
    """An echo request that could not be sent yet. Its fields are the arguments of `IcmpTransport._launch`."""

    target: PingTarget
    timeout: float
    key: Any
    deliver: EchoCallback
    deadline: float


class IcmpTransport:
    """Sends and receives the echoes for one address family, over one socket.

    Each `launch` calls its callback exactly once, and never before it returns. `wheel` is the timer for timeouts.
    """

    def __init__(self, family: int, method: PingMethod, loop: asyncio.AbstractEventLoop, wheel: TimerWheel) -> None:
        self._owner = open_socket(family, method)
        self._sock: socket.socket = self._owner.sock
        # A datagram socket of macOS behaves like a raw one: it keeps our id, and delivers IP headers and errors.
        # See icmp(4) there.
        self._raw = method is PingMethod.RAW or sys.platform == "darwin"
        self._loop = loop
        self._wheel = wheel

        # For an unprivileged socket, the kernel uses the port as the id.
        ident = int.from_bytes(os.urandom(2)) if self._raw else self._sock.getsockname()[1]
        self._codec = EchoCodec(family, self._raw, ident, token=os.urandom(8))
        if self._raw and platform.LINUX:
            filter_raw(self._sock, family, ident)

        self._pending: dict[int, PendingEcho] = {}
        """The echoes that wait for their reply, by the low half of their sequence."""
        self._sequence = int.from_bytes(os.urandom(2), "big")
        """The sequence number that was used last."""
        self._unread = 0
        """How many requests were sent since the replies were last read."""
        self._draining = False
        """Whether `drain` is running."""
        self._reading = False
        """Whether the event loop watches the socket."""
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
        """Send an echo request, and note it as pending until its reply or its timeout.

        If there is no room for it now, keep trying until the loop time `deadline`. Any other failure to send is passed
        to `deliver` as a lost echo.
        """
        if self._unread >= _BURST:  # make room, or the replies could overflow the receive buffer
            self.drain()
        if len(self._pending) > _MAX_PENDING:
            self._retry(_DelayedEcho(target, timeout, key, deliver, deadline), "too many echoes in flight")
            return

        sequence = self._choose_sequence()
        packet = self._codec.request(sequence)
        error = 0
        for _ in range(_SEND_ATTEMPTS):
            wall_clock_ns = time.time_ns()
            monotonic_clock = time.monotonic()
            try:
                self._sock.sendto(packet, target.sockaddr)
            except OSError as failure:
                error = failure.errno or errno.EIO
                if self._was_about_earlier_echo(error):
                    continue  # send this request again
                break

            # The request is sent. At its timeout, the wheel calls `self._expire(low, echo)`.
            echo = PendingEcho(sequence, target.host, wall_clock_ns, monotonic_clock, timeout, key, deliver)
            low = sequence & 0xFFFF
            self._unread += 1
            self._pending[low] = echo
            self._wheel.add(monotonic_clock + timeout, self._expire, low, echo)
            return

        # The request could not be sent.
        if error in _QUEUE_FULL:
            self.queue_overflows += 1
            self._retry(_DelayedEcho(target, timeout, key, deliver, deadline), os.strerror(error))
        else:
            # `launch` promises to return before `deliver` is called.
            self._loop.call_soon(run_callback, self._loop, deliver, key, None, _describe_send_error(error))

    def _choose_sequence(self) -> int:
        """Return the next sequence number of 32 bits whose low half no pending echo has."""
        sequence = self._sequence + 1
        while (sequence & 0xFFFF) in self._pending:
            sequence += 1
        self._sequence = sequence & 0xFFFFFFFF
        return self._sequence

    def _was_about_earlier_echo(self, error: int) -> bool:
        """Whether an errno from sendto may belong to an earlier echo, so that sending again is worthwhile.

        On an unprivileged socket, an ICMP error about one echo makes the next sendto fail. That error is also in the
        socket's error queue. This method reads the queue, and so reports those earlier echoes as lost.
        """
        if self._raw or error in _QUEUE_FULL:
            return False
        return self._read_errors()

    def _retry(self, echo: _DelayedEcho, why: str) -> None:
        """Try to send an echo again at the next tick. After its deadline, report it as lost for the reason `why`."""
        now = self._loop.time()
        if now >= echo.deadline:
            self._loop.call_soon(run_callback, self._loop, echo.deliver, echo.key, None, why)
        else:
            # The wheel calls `self._relaunch(echo, None)` at its first tick after `now`.
            self._wheel.add(now, self._relaunch, echo, None)

    def _relaunch(self, echo: _DelayedEcho, _: None) -> None:
        """Call `_launch` for the timer wheel, which always passes two arguments."""
        self._launch(*echo)

    def _expire(self, low: int, echo: PendingEcho) -> None:
        """Report an echo as lost when its time is up, unless it has finished before."""
        if self._pending.get(low) is echo:
            del self._pending[low]
            run_callback(self._loop, echo.deliver, echo.key, None, UNANSWERED)

    def abandon(self) -> None:
        """Finish all pending echoes with `SUSPENDED`."""
        pending = list(self._pending.values())
        self._pending.clear()
        for echo in pending:
            run_callback(self._loop, echo.deliver, echo.key, None, SUSPENDED)

    def drain(self) -> None:
        """Read the replies that have arrived, and call their callbacks."""
        # A callback may launch another echo, and `_launch` may then call this method while it is still running.
        if self._draining:
            return
        self._draining = True
        try:
            self._read_replies()
        finally:
            self._draining = False
            self._unread = 0
        if not self._pending:  # all echoes are answered, so none can expire
            self._wheel.drop_next_slots(self._expire)

    def _read_replies(self) -> None:
        """Read and handle the waiting packets. Their number is limited, so that a flood cannot block the loop."""
        for _ in range(_MAX_REPLIES_PER_READ):
            try:
                data, ancillary, _flags, address = self._sock.recvmsg(_PACKET_BYTES, _TIMESTAMP_BUFFER_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno == errno.EBADF:
                    return  # closed by a callback
                # An unprivileged socket raises an error here when an entry is waiting in its error queue.
                if not self._raw:
                    self._read_errors()
                continue

            source = address[0]
            sequence = self._codec.parse_reply(data)
            if sequence is not None:
                self._handle_reply(sequence, source, ancillary)
            elif self._raw:  # a raw socket receives ICMP errors as ordinary packets
                failure = self._codec.parse_error(data, source)
                if failure:
                    self._fail_echo(*failure)

    def _handle_reply(self, sequence: int, source: str, ancillary: list[tuple[int, int, bytes]]) -> None:
        """Finish the echo that a reply from `source` answers. `ancillary` has the reply's arrival time."""
        low = sequence & 0xFFFF
        echo = self._pending.get(low)
        if echo is None or echo.sequence != sequence or echo.host != source:
            return  # duplicate, late, or from the wrong host

        rtt = _compute_rtt(echo.wall_clock_ns, echo.monotonic_clock, read_timestamp(ancillary))
        if rtt <= echo.timeout:  # else `_expire` reports it as lost
            del self._pending[low]
            run_callback(self._loop, echo.deliver, echo.key, rtt, "")

    def _read_errors(self) -> bool:
        """Process an unprivileged socket's error queue (ip(7), IP_RECVERR). Returns False if it was empty."""
        if not platform.LINUX:
            return False

        has_errors = False
        for _ in range(_MAX_ERRORS_PER_READ):
            try:
                request, ancillary, _flags, destination = self._sock.recvmsg(
                    _PACKET_BYTES, _ERROR_BUFFER_BYTES, socket.MSG_ERRQUEUE
                )
            except OSError:
                break
            has_errors = True
            for level, kind, details in ancillary:
                if (level, kind) in _RECVERR_OPTIONS and len(details) >= _EXTENDED_ERROR_BYTES:
                    self._handle_queued_error(request, destination, details)
        return has_errors

    def _handle_queued_error(self, request: bytes, destination: tuple[Any, ...], details: bytes) -> None:
        """Fail the echo that an entry of the error queue is about.

        `request` is the packet that we have sent to the socket address `destination`. `details` is a struct
        sock_extended_err, followed by the address that has reported the error.
        """
        error_number, origin, icmp_type, icmp_code = struct.unpack_from("@IBBB", details)
        if origin in _REMOTE_ORIGINS:
            offender = _parse_offender(details[_EXTENDED_ERROR_BYTES:])
            failure = self._codec.parse_quoted(request, destination[0], icmp_type, icmp_code, offender)
            if failure:
                self._fail_echo(*failure)
            return

        # The error comes from this machine, so its errno is the reason.
        if len(request) < ICMP_HEADER_BYTES:
            return  # without the header, we cannot tell which echo has failed
        is_icmp_error = bool(describe_icmp_error(self._codec.family, icmp_type, icmp_code))
        if not is_icmp_error:
            low = int.from_bytes(request[6:8], "big")  # the last field of the header
            self._fail_echo(low, destination[0], _describe_send_error(error_number))

    def _fail_echo(self, low: int, host: str, why: str) -> None:
        """Report the pending echo with this low half of the sequence as lost, if it went to `host`."""
        echo = self._pending.get(low)
        if echo is not None and echo.host == host:
            del self._pending[low]
            run_callback(self._loop, echo.deliver, echo.key, None, why)


def run_callback(loop: asyncio.AbstractEventLoop, deliver: Callable[..., None], *arguments: Any) -> None:
    """Run a callback and pass exceptions to the loop's handler, so that other callbacks still run."""
    try:
        deliver(*arguments)
    except Exception as error:
        loop.call_exception_handler({"message": f"callback {deliver!r} raised", "exception": error})


def _compute_rtt(sent_ns: int, sent_monotonic: float, arrived_ns: int | None) -> float:
    """Return an echo's round trip in seconds.

    `sent_ns` and the kernel's `arrived_ns` are on the wall clock. If their difference cannot be trusted, this returns
    the time since `sent_monotonic` instead, which includes our delay in reading the reply.
    """
    now_ns = time.time_ns()
    elapsed = time.monotonic() - sent_monotonic
    if arrived_ns is None:
        return elapsed

    elapsed_on_wall_clock = (now_ns - sent_ns) * 1e-9
    if abs(elapsed_on_wall_clock - elapsed) > _CLOCK_STEP:
        return elapsed  # the wall clock was stepped

    rtt = (arrived_ns - sent_ns) * 1e-9
    # A round trip must be positive, and cannot be longer than the time since the request was sent.
    return rtt if 0 < rtt <= elapsed + _CLOCK_STEP else elapsed


def _describe_send_error(number: int) -> str:
    """Return the reason for an echo that this machine could not send, from its errno."""
    text = os.strerror(number)
    if number in (errno.EPERM, errno.EACCES):
        return f"{text}: blocked by a firewall or route on this machine"
    return text[0].lower() + text[1:] + ", reported by this machine"


def _parse_offender(sockaddr: bytes) -> str:
    """Return the IP address that has sent an ICMP error, or "" (ip(7), SO_EE_OFFENDER).

    `sockaddr` is a struct sockaddr_in or sockaddr_in6. Both begin with two bytes for the address family.
    """
    family = int.from_bytes(sockaddr[:2], sys.byteorder)
    if family == socket.AF_INET and len(sockaddr) >= 8:
        return socket.inet_ntop(socket.AF_INET, sockaddr[4:8])  # after the family and the port
    if family == socket.AF_INET6 and len(sockaddr) >= 24:
        return socket.inet_ntop(socket.AF_INET6, sockaddr[8:24])  # after the family, the port and the flow label
    return ""
