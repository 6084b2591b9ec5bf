"""Find out at which "layer" a host fails before the login: name resolution, ICMP, TCP or the SSH banner.

The "banner" is the identification line that an SSH server sends first. A server's output is untrusted, so it is limited
and sanitised. A "half-open" handshake is one that we never complete, so sshd does not see it (see `handshake`).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import os
import socket
from collections.abc import Callable
from typing import NamedTuple

from .._base import lookup, platform
from .._base.lookup import NO_REPLY, TcpError, classify_errno, get_tcp_failure
from ..errors import BannerError, ConnectError, NameServerError, ResolveError, SshError
from ..model import Layer, PingMethod, TcpFailure, clean
from .handshake import set_half_open
from .packets import PingTarget, parse_target
from .pinger import Pinger

LINE = 255
"""Maximum bytes in the identification line, including CR LF (RFC 4253, 4.2)."""

PREAMBLE = 16 << 10
"""Maximum bytes before that line. The RFC sets no limit; OpenSSH sends at most one line."""

_LOOKUP_TIMEOUT = 10.0
_RACE_TIMEOUT = 1.5
"""Seconds to find out which of a host's addresses accepts a connection."""
_MAX_NAME_LENGTH = 255
_DISCARD_PORT = 9
_CLOSED_HINT = "sshd may be throttling connections (MaxStartups, PerSourcePenalties), or another service listens there"


async def resolve_address(host: str, timeout: float = _LOOKUP_TIMEOUT, port: int = 0) -> tuple[str, int]:
    """Return a host's IP address and its family. Also accepts addresses, even in brackets. Raises ResolveError.

    Of several addresses, it is the first at which `port` accepts a connection, or else the one that `ssh` would try
    first.
    """
    name = host
    if host.startswith("[") and host.endswith("]"):
        name = host[1:-1]
    try:
        is_ipv4 = ipaddress.ip_address(name).version == 4
        return name, socket.AF_INET if is_ipv4 else socket.AF_INET6
    except ValueError:
        pass  # it is a name, and not an address

    shown = clean(host, _MAX_NAME_LENGTH)
    addresses = await _look_up(name, port, timeout, shown)
    # Try all addresses, and keep the first that accepts. If none does in time, keep their order.
    if port and len(addresses) > 1:
        with contextlib.suppress(OSError):  # this includes TimeoutError
            async with asyncio.timeout(_RACE_TIMEOUT):
                sock, winner = await lookup.connect_first(addresses, prepare=set_half_open)
            sock.close()
            addresses = [winner]

    for family, sockaddr in addresses:
        if family in (socket.AF_INET, socket.AF_INET6):
            return str(sockaddr[0]), family
    raise ResolveError(f"{shown}: the name has no IP address")


async def _look_up(name: str, port: int, timeout: float, shown: str) -> list[lookup.ResolvedAddress]:
    """Return the family and socket address for each of a name's addresses.

    Raises ResolveError. Its message calls the host `shown`, which is the name made safe to print.
    """
    if not name or len(name) > _MAX_NAME_LENGTH or "\0" in name:
        raise ResolveError(f"invalid host name {shown!r}")
    try:
        async with asyncio.timeout(timeout):
            return await lookup.resolve_host(name, port)
    except TimeoutError:
        raise NameServerError(f"{shown}: no name server answered within {timeout:g} s") from None
    except socket.gaierror as error:
        if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
            raise ResolveError(f"{shown}: no such host name", hint="check the name, or set ansible_host") from error
        # EAI_AGAIN is a temporary failure of the name server, so the name itself may be right.
        error_class = NameServerError if error.errno == socket.EAI_AGAIN else ResolveError
        raise error_class(f"{shown}: {error.strerror}") from error
    except (OSError, UnicodeError) as error:
        raise ResolveError(f"invalid host name {shown!r}: {clean(str(error), 200)}") from error


def find_source_address(address: str) -> str | None:
    """Return the local address from which this machine reaches `address`, without sending anything.

    Returns "" if there is no route, and None if the route is over loopback, as it is to this machine's own addresses.
    """
    destination = parse_target(address)
    with socket.socket(destination.family, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect(destination.with_port(_DISCARD_PORT))  # for UDP, this only chooses a route
        except OSError:
            return ""
        source = str(sock.getsockname()[0])
        is_own_address = source == sock.getpeername()[0]

    without_interface, _, _ = source.partition("%")
    return None if is_own_address or ipaddress.ip_address(without_interface).is_loopback else source


async def check_tcp(host: str, port: int, timeout: float) -> None:
    """Check with a half-open handshake that a TCP port accepts connections. Raises ConnectError.

    If its `__cause__` is a ConnectionRefusedError, the node is up but the service is not.
    """
    sock = await _connect(host, port, timeout, quietly=True)
    sock.close()


async def read_banner(host: str, port: int, timeout: float) -> str:
    """Connect to an SSH server, and return its sanitised identification line, such as `SSH-2.0-OpenSSH_9.2p1`.

    `timeout` is for both steps together. Raises ConnectError or BannerError.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    where = f"{clean(host, 80)} port {port}"
    sock = await _connect(host, port, timeout)
    try:
        async with asyncio.timeout(deadline - loop.time()):
            return await _receive_banner(sock, where)
    except TimeoutError:
        raise BannerError(
            f"{where}: connected, but received no SSH banner within {timeout:g} s",
            hint="sshd hangs or is overloaded, or another service listens there",
        ) from None
    finally:
        sock.close()


async def _receive_banner(sock: socket.socket, where: str) -> str:
    """Read up to the line that begins with `SSH-`, and return it.

    Raises BannerError. Its message begins with `where`, such as `192.0.2.4 port 22`.
    """
    buffer = b""
    skipped_bytes = 0
    first_skipped_line = b""  # an error shows it, because it may tell which other service this is
    while True:
        line, newline, rest = buffer.partition(b"\n")
        is_complete = bool(newline)
        if line.startswith(b"SSH-") and (is_complete or len(line) >= LINE):
            return _parse_banner(line, is_complete, where)

        if is_complete:  # a server may send other lines first
            skipped_bytes += len(line) + 1
            first_skipped_line = first_skipped_line or line.strip()
            buffer = rest
            if skipped_bytes > PREAMBLE:
                raise _no_banner_error(where, first_skipped_line)
            continue

        if skipped_bytes + len(buffer) > PREAMBLE:
            raise _no_banner_error(where, first_skipped_line or line)
        buffer += await _receive_more(sock, where, received=first_skipped_line or line.strip())


async def _receive_more(sock: socket.socket, where: str, received: bytes) -> bytes:
    """Return the next bytes from the server that messages call `where`.

    Raises BannerError if it has closed the connection. The message quotes `received`, a line that it has sent before.
    """
    try:
        data = await asyncio.get_running_loop().sock_recv(sock, 4096)
    except OSError as error:
        raise BannerError(f"{where}: {_describe_error(error)} before the SSH banner", hint=_CLOSED_HINT) from error
    if not data:
        event = f"sent {_quote(received)} and closed" if received else "closed the connection"
        raise BannerError(f"{where}: {event} before the SSH banner", hint=_CLOSED_HINT)
    return data


def _no_banner_error(where: str, received: bytes) -> BannerError:
    return BannerError(f"{where}: no SSH banner in the first {PREAMBLE} bytes; received {_quote(received)}")


def _parse_banner(line: bytes, is_complete: bool, where: str) -> str:
    """Check an identification line, and return it sanitised. `is_complete` says that its newline has arrived."""
    if not is_complete or len(line) + len(b"\n") > LINE:
        raise BannerError(f"{where}: the SSH banner is longer than {LINE} bytes")
    if not line.startswith((b"SSH-2.0-", b"SSH-1.99-")):  # 1.99 supports both versions (RFC 4253, 5.1)
        raise BannerError(f"{where}: unsupported protocol {_quote(line)}, not SSH 2.0")
    return clean(line.rstrip(b"\r"), LINE)


def _quote(line: bytes) -> str:
    return f"'{clean(line.rstrip(), 80)}'"


class Diagnosis(NamedTuple):
    """The first layer that fails, and why. Without a `layer`, the host is fine."""

    layer: Layer | None = None
    reason: str = ""
    tcp_failure: TcpFailure | None = None
    """Set if `reason` describes a connection that was refused or got no reply."""

    @property
    def is_refused(self) -> bool:
        return self.tcp_failure is not None and self.tcp_failure.is_refused


async def diagnose(
    host: str, port: int, timeout: float, icmp: bool | None = None, pinger: Pinger | None = None
) -> tuple[Layer | None, str]:
    """Return the layer and the reason of `examine_banner`."""
    diagnosis = await examine_banner(host, port, timeout, icmp, pinger)
    return diagnosis.layer, diagnosis.reason


async def diagnose_tcp(host: str, port: int, timeout: float, icmp: Callable[[], bool]) -> tuple[Layer | None, str]:
    """Return the layer and the reason of `examine_tcp`."""
    diagnosis = await examine_tcp(host, port, timeout, icmp)
    return diagnosis.layer, diagnosis.reason


async def examine_banner(
    host: str, port: int, timeout: float, icmp: bool | None = None, pinger: Pinger | None = None
) -> Diagnosis:
    """Find the first layer that fails up to the SSH banner. Each layer has `timeout` seconds.

    `icmp` is whether the host answers pings; if that is unknown, `pinger` sends one. Many networks filter ICMP, so it
    counts as failed only if TCP gets no reply either. A refused connection is a reply.
    """
    # The ping runs while we connect. A pinger that uses TCP could not tell us anything about ICMP.
    echo = None
    if icmp is None and pinger is not None and pinger.method is not PingMethod.TCP:
        echo = asyncio.ensure_future(pinger.echo_with_reason(host, timeout, port))
    try:
        await read_banner(host, port, timeout)
    except ConnectError as error:
        if echo is None or _is_refused(error):  # after a refusal we know that the host is up, and need no ping
            return _classify_failure(error, answers_pings=icmp)
        round_trip, ping_error = await echo
        return _classify_failure(error, answers_pings=round_trip is not None, ping_error=ping_error)
    except SshError as error:  # connected, but there is no valid banner
        return Diagnosis(Layer(error.layer), str(error))
    finally:
        if echo is not None:
            echo.cancel()
    return Diagnosis()


async def examine_tcp(host: str, port: int, timeout: float, icmp: Callable[[], bool]) -> Diagnosis:
    """Like `examine_banner`, but stop at TCP, so that sshd notices nothing.

    `icmp` returns whether the host answers pings. It is called last, to get the latest result.
    """
    try:
        await check_tcp(host, port, timeout)
    except ConnectError as error:
        return _classify_failure(error, answers_pings=icmp())
    return Diagnosis()


def _classify_failure(error: ConnectError, answers_pings: bool | None, ping_error: str = "") -> Diagnosis:
    """Attribute a failed connection to TCP if the host has replied in any way, and otherwise to ICMP.

    `ping_error` says why a ping was lost, if we know.
    """
    if answers_pings or _is_refused(error):
        message_with_hint = str(error)
        return Diagnosis(Layer.TCP, message_with_hint, tcp_failure=get_tcp_failure(error))
    if ping_error:
        return Diagnosis(Layer.ICMP, ping_error)
    return Diagnosis(Layer.ICMP, error.message, tcp_failure=get_tcp_failure(error))


def _is_refused(error: ConnectError) -> bool:
    return isinstance(error.__cause__, ConnectionRefusedError)


async def _connect(host: str, port: int, timeout: float, quietly: bool = False) -> socket.socket:
    """Open a TCP connection to an IP address. With `quietly`, it stays half open. Raises ConnectError."""
    where = f"{clean(host, 80)} port {port}"
    try:
        destination = parse_target(host)
    except ValueError as error:
        raise ConnectError(f"{where}: {clean(str(error), 200)}") from error

    try:
        sock = platform.open_socket(destination.family)
    except OSError as error:
        raise ConnectError(f"{where}: {_describe_error(error)}, reported by this machine") from error
    if quietly:
        set_half_open(sock)

    try:
        await _connect_socket(sock, destination, port, timeout, where)
    except BaseException:
        sock.close()
        raise
    return sock


async def _connect_socket(sock: socket.socket, destination: PingTarget, port: int, timeout: float, where: str) -> None:
    """Connect a socket within `timeout` seconds, or raise a ConnectError that says why not."""
    try:
        async with asyncio.timeout(timeout):
            await asyncio.get_running_loop().sock_connect(sock, destination.with_port(port))
    except ConnectionRefusedError as error:
        raise TcpError(
            f"{where}: connection refused",
            hint="is sshd running there, on this port?",
            failure=TcpFailure(is_refused=True, port=port),
        ) from error
    except OSError as error:
        if isinstance(error, TimeoutError) and not error.errno:  # our own timeout; that of the kernel has an errno
            seconds = round(timeout, 1) or timeout  # a very short timeout is not rounded to 0
            raise TcpError(
                f"{where}: no answer within {seconds:g} s",
                hint="the node is down, or a firewall drops the packets",
                failure=NO_REPLY,
            ) from None
        raise TcpError(f"{where}: {_describe_error(error)}", failure=classify_errno(error.errno, port)) from error
    except OverflowError as error:
        raise ConnectError(f"{where}: ports are 0 to 65535") from error


def _describe_error(error: OSError) -> str:
    if error.errno in (errno.ECONNRESET, errno.EPIPE):
        return "connection reset"
    text = os.strerror(error.errno) if error.errno else str(error)
    return text[0].lower() + text[1:]
