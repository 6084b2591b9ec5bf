"""Find the first failing layer before login: name resolution, ICMP, TCP or SSH banner. Server output is bounded and sanitised."""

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
from .._base.cancellation import time_limit
from .._base.lookup import NO_REPLY, TcpError, classify_errno, get_tcp_failure
from ..errors import BannerError, ConnectError, NameServerError, ResolveError, SshError
from ..model import Layer, PingMethod, TcpFailure, clean
from .handshake import set_half_open
from .packets import parse_target
from .pinger import Pinger

LINE = 255
"""Maximum bytes in the identification line, including CR LF (RFC 4253, 4.2)."""

PREAMBLE = 16 << 10
"""Maximum bytes before that line. The RFC sets no limit; OpenSSH sends at most one line."""

_LOOKUP_TIMEOUT = 10.0
_RACE_TIMEOUT = 1.5


async def resolve_address(host: str, timeout: float = _LOOKUP_TIMEOUT, port: int = 0) -> tuple[str, int]:
    """Return a host's IP address and its family. Also accepts addresses, even in brackets. Raises ResolveError.

    Of several addresses, it is the first at which `port` accepts a connection, or else the one that `ssh` would try first.
    """
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    try:
        version = ipaddress.ip_address(bare).version
        return bare, socket.AF_INET if version == 4 else socket.AF_INET6
    except ValueError:
        pass
    shown = clean(host, 255)
    if not bare or len(bare) > 255 or "\0" in bare:
        raise ResolveError(f"invalid host name {shown!r}")
    try:
        async with time_limit(timeout):
            addresses = await lookup.resolve_host(bare, port)
    except TimeoutError:
        raise NameServerError(f"{shown}: no name server answered within {timeout:g} s") from None
    except socket.gaierror as error:
        if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
            raise ResolveError(f"{shown}: no such host name", hint="check the name, or set ansible_host") from error
        kind = NameServerError if error.errno == socket.EAI_AGAIN else ResolveError
        raise kind(f"{shown}: {error.strerror}") from error
    except (OSError, UnicodeError) as error:
        raise ResolveError(f"invalid host name {shown!r}: {clean(str(error), 200)}") from error
    if port and len(addresses) > 1:
        with contextlib.suppress(OSError):
            async with time_limit(_RACE_TIMEOUT):
                sock, winner = await lookup.connect_first(addresses, set_half_open)
            sock.close()
            addresses = [winner]
    for family, place in addresses:
        if family in (socket.AF_INET, socket.AF_INET6):
            return str(place[0]), family
    raise ResolveError(f"{shown}: the name has no IP address")


def find_source_address(address: str) -> str | None:
    """Return the local address that routes to `address`, without sending anything: '' without a route, None for loopback."""
    destination = parse_target(address)
    with socket.socket(destination.family, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect((destination.host, 9, *destination.sockaddr[2:]))
        except OSError:
            return ""
        source = str(sock.getsockname()[0])
        return None if ipaddress.ip_address(source.partition("%")[0]).is_loopback else source


async def check_tcp(host: str, port: int, timeout: float) -> None:
    """Check with a half-open handshake that a TCP port accepts connections. Raises ConnectError.

    If its `__cause__` is a ConnectionRefusedError, the node is up but the service is not.
    """
    sock = await _connect(host, port, timeout, quietly=True)
    sock.close()


async def read_banner(host: str, port: int, timeout: float) -> str:
    """Return a server's sanitised identification line (`SSH-2.0-OpenSSH_9.2p1`) within `timeout`. Raises ConnectError, BannerError."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout
    where = f"{clean(host, 80)} port {port}"
    sock = await _connect(host, port, timeout)
    try:
        async with time_limit(deadline - asyncio.get_running_loop().time()):
            return await _receive_banner(sock, where)
    except TimeoutError:
        raise BannerError(
            f"{where}: connected, but received no SSH banner within {timeout:g} s",
            hint="sshd hangs or is overloaded, or another service listens there",
        ) from None
    finally:
        sock.close()


async def _receive_banner(sock: socket.socket, where: str) -> str:
    loop = asyncio.get_running_loop()
    buffer = b""
    skipped = 0
    first = b""
    while True:
        line, newline, rest = buffer.partition(b"\n")
        if newline and not line.startswith(b"SSH-"):
            skipped += len(line) + 1
            first = first or line.strip()
            buffer = rest
            if skipped > PREAMBLE:
                raise BannerError(f"{where}: no SSH banner in the first {PREAMBLE} bytes; received {_quoted(first)}")
            continue
        if newline or (line.startswith(b"SSH-") and len(line) >= LINE):
            return _identification(line, bool(newline), where)
        if len(buffer) + skipped > PREAMBLE:
            raise BannerError(
                f"{where}: no SSH banner in the first {PREAMBLE} bytes; received {_quoted(first or line)}"
            )
        try:
            data = await loop.sock_recv(sock, 4096)
        except OSError as error:
            raise BannerError(f"{where}: {_describe_error(error)} before the SSH banner", hint=_CLOSED_HINT) from error
        if not data:
            received = first or line.strip()
            what = f"sent {_quoted(received)} and closed" if received else "closed the connection"
            raise BannerError(f"{where}: {what} before the SSH banner", hint=_CLOSED_HINT)
        buffer += data


_CLOSED_HINT = "sshd may be throttling connections (MaxStartups, PerSourcePenalties), or another service listens there"


def _identification(line: bytes, ended: bool, where: str) -> str:
    if not ended or len(line) + 1 > LINE:
        raise BannerError(f"{where}: the SSH banner is longer than {LINE} bytes")
    if not line.startswith((b"SSH-2.0-", b"SSH-1.99-")):  # 1.99 supports both versions (RFC 4253, 5.1)
        raise BannerError(f"{where}: unsupported protocol {_quoted(line)}, not SSH 2.0")
    return clean(line.rstrip(b"\r"), LINE)


def _quoted(line: bytes) -> str:
    return f"'{clean(line.rstrip(), 80)}'"


class Diagnosis(NamedTuple):
    """The first layer that fails, and why. Without a `layer`, the host is fine."""

    layer: Layer | None = None
    reason: str = ""
    tcp_failure: TcpFailure | None = None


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

    `icmp` is whether the host answers pings; if unknown, `pinger` sends one. Many networks filter ICMP, so it counts as failed only if TCP
    gets no reply either. A refused connection is a reply.
    """
    echo = None
    if icmp is None and pinger is not None and pinger.method is not PingMethod.TCP:
        echo = asyncio.ensure_future(pinger.echo_with_reason(host, timeout, port))
    try:
        await read_banner(host, port, timeout)
    except ConnectError as error:
        reason = ""
        if echo is not None and not _is_refused(error):
            rtt, reason = await echo
            icmp = rtt is not None
        return _classify_failure(error, icmp, reason)
    except SshError as error:
        return Diagnosis(Layer(error.layer), str(error))
    finally:
        if echo is not None:
            echo.cancel()
    return Diagnosis()


async def examine_tcp(host: str, port: int, timeout: float, icmp: Callable[[], bool]) -> Diagnosis:
    """Like `examine_banner`, but stops at TCP, unseen by sshd. `icmp` is called last, to get the latest ping result."""
    try:
        await check_tcp(host, port, timeout)
    except ConnectError as error:
        return _classify_failure(error, icmp())
    return Diagnosis()


def _classify_failure(error: ConnectError, icmp: bool | None, reason: str = "") -> Diagnosis:
    """Attribute a failed connection to TCP if the host replied in any way, otherwise to ICMP."""
    if icmp or _is_refused(error):
        return Diagnosis(Layer.TCP, str(error), get_tcp_failure(error))
    if reason:
        return Diagnosis(Layer.ICMP, reason)
    return Diagnosis(Layer.ICMP, error.message, get_tcp_failure(error))


def _is_refused(error: ConnectError) -> bool:
    return isinstance(error.__cause__, ConnectionRefusedError)


async def _connect(host: str, port: int, timeout: float, quietly: bool = False) -> socket.socket:
    where = f"{clean(host, 80)} port {port}"
    try:
        destination = parse_target(host)
    except ValueError as error:
        raise ConnectError(f"{where}: {clean(str(error), 200)}") from error
    loop = asyncio.get_running_loop()
    try:
        sock = platform.open_socket(destination.family)
    except OSError as error:
        raise ConnectError(f"{where}: {_describe_error(error)}, reported by this machine") from error
    if quietly:
        set_half_open(sock)
    try:
        async with time_limit(timeout):
            await loop.sock_connect(sock, (destination.host, port, *destination.sockaddr[2:]))
    except BaseException as error:
        sock.close()
        if isinstance(error, TimeoutError) and not getattr(error, "errno", None):
            raise TcpError(
                f"{where}: no answer within {round(timeout, 1) or timeout:g} s",
                hint="the node is down, or a firewall drops the packets",
                failure=NO_REPLY,
            ) from None
        if isinstance(error, ConnectionRefusedError):
            raise TcpError(
                f"{where}: connection refused",
                hint="is sshd running there, on this port?",
                failure=TcpFailure(is_refused=True, port=port),
            ) from error
        if isinstance(error, OSError):
            raise TcpError(f"{where}: {_describe_error(error)}", failure=classify_errno(error.errno, port)) from error
        if isinstance(error, OverflowError):
            raise ConnectError(f"{where}: ports are 0 to 65535") from error
        raise
    return sock


def _describe_error(error: OSError) -> str:
    if error.errno in (errno.ECONNRESET, errno.EPIPE):
        return "connection reset"
    text = os.strerror(error.errno) if error.errno else str(error)
    return text[0].lower() + text[1:]
