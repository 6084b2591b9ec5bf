"""Encode echo requests, and decode replies and ICMP errors (RFC 792, RFC 4443).

Between the requests of a socket only the sequence and checksum change (RFC 1624), which is twenty times faster than
summing the packet. The sequence has 32 bits, the high half at the start of the payload, so a late reply is not mistaken for a new one after
the 16-bit header field wraps. The payload also has a random token, because the ids of two processes may collide.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass
from typing import Final, NamedTuple

PAYLOAD: Final = 56
"""Bytes of payload, as ping(8) sends."""

_HEAD = struct.Struct("!BBHHHH")
"""Type, code, checksum, id, low sequence, then the high sequence out of the payload."""

_ECHO: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (8, 0), socket.AF_INET6: (128, 129)}
_ERROR_TYPES: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (3, 11), socket.AF_INET6: (1, 3)}
"""Destination unreachable and time exceeded: the only types that rule out a reply."""


_MAPPED: Final = bytes(10) + b"\xff\xff"
"""The prefix of IPv4-mapped IPv6 addresses (RFC 4291, 2.5.5.2)."""


@dataclass(frozen=True, slots=True)
class PingTarget:
    """A parsed IP address. `host` is its canonical text without a scope, as recvmsg(2) reports it."""

    family: int
    host: str
    sockaddr: tuple[str, int] | tuple[str, int, int, int]


def parse_target(host: str) -> PingTarget:
    """Parse an IP address, including `fe80::1%eth0`. Raises ValueError for an invalid address or unknown interface."""
    try:
        text = socket.inet_ntop(socket.AF_INET, socket.inet_pton(socket.AF_INET, host))
        return PingTarget(socket.AF_INET, text, (text, 0))
    except (OSError, ValueError):
        pass
    bare, _, zone = host.partition("%")
    try:
        packed = socket.inet_pton(socket.AF_INET6, bare)
    except (OSError, ValueError):
        raise ValueError(f"invalid IP address {host!r}") from None
    if packed.startswith(_MAPPED):
        text = socket.inet_ntop(socket.AF_INET, packed[12:])
        return PingTarget(socket.AF_INET, text, (text, 0))
    scope = 0
    if zone:
        try:
            scope = int(zone) if zone.isdecimal() else socket.if_nametoindex(zone)
        except OSError:
            raise ValueError(f"{host!r}: unknown interface {zone!r}") from None
    text = socket.inet_ntop(socket.AF_INET6, packed)
    return PingTarget(socket.AF_INET6, text, (text, 0, 0, scope))


class EchoFailure(NamedTuple):
    """An ICMP error about one of our requests."""

    low: int
    """The low half of the sequence."""
    host: str
    """The destination of the request."""
    reason: str


class EchoCodec:
    """The packet format of one socket. Raw IPv4 sockets also deliver the IP header, and packets with a wrong checksum."""

    __slots__ = ("_request", "_start", "_sum", "_tail", "_verify", "family", "ident", "raw")

    def __init__(self, family: int, raw: bool, ident: int, token: bytes) -> None:
        self.family = family
        self.raw = raw
        self.ident = ident
        filler = bytes(range(PAYLOAD))
        self._request = _ECHO[family][0]
        self._tail = token + filler[2 + len(token) :]
        # The sum of all words that never change, without type, code, checksum and sequence.
        self._sum = ident + sum(struct.unpack(f"!{len(self._tail) // 2}H", self._tail))
        self._start = 20 if raw and family == socket.AF_INET else 0
        # For all other sockets the kernel verifies the checksum (and computes it for ICMPv6).
        self._verify = raw and family == socket.AF_INET

    def request(self, sequence: int) -> bytes:
        """The echo request with a sequence of 32 bits."""
        high = sequence >> 16 & 0xFFFF
        low = sequence & 0xFFFF
        checksum = -((self._request << 8) + self._sum + low + high) % 0xFFFF
        return _HEAD.pack(self._request, 0, checksum, self.ident, low, high) + self._tail

    def parse_reply(self, data: bytes) -> int | None:
        """The sequence of an echo reply to one of our requests; None for everything else, broken packets included."""
        start = self._start
        if start:
            if len(data) < 20:
                return None
            start = (data[0] & 15) * 4  # IP options make the header longer
        if len(data) < start + _HEAD.size:
            return None
        kind, code, checksum, ident, low, high = _HEAD.unpack_from(data, start)
        if kind != (0 if self.family == socket.AF_INET else 129) or code or ident != self.ident:
            return None
        if data[start + _HEAD.size :] != self._tail:
            return None
        if self._verify and (checksum + self._sum + low + high) % 0xFFFF:
            return None
        return int(high << 16 | low)

    def parse_error(self, data: bytes, source: str) -> EchoFailure | None:
        """An ICMP error, from `source`, that quotes one of our requests; None for everything else. For raw sockets."""
        start = self._start
        if start:
            if len(data) < 20:
                return None
            start = (data[0] & 15) * 4
        inner = start + 8
        size = 20 if self.family == socket.AF_INET else 40
        if len(data) < inner + size or data[start] not in _ERROR_TYPES[self.family]:
            return None
        if self.family == socket.AF_INET:
            if data[inner + 9] != socket.IPPROTO_ICMP:
                return None
            size = (data[inner] & 15) * 4
            destination = data[inner + 16 : inner + 20]
        else:
            if data[inner + 6] != socket.IPPROTO_ICMPV6:
                return None
            destination = data[inner + 24 : inner + 40]
        host = socket.inet_ntop(self.family, destination)
        return self.parse_quoted(data[inner + size :], host, data[start], data[start + 1], source)

    def parse_quoted(self, request: bytes, host: str, kind: int, code: int, source: str) -> EchoFailure | None:
        """Return the error for a `request` quoted in an ICMP error, if the request is ours."""
        if len(request) < 8:
            return None
        request_kind, _, _, ident, low = struct.unpack_from("!BBHHH", request)
        if request_kind != self._request or ident != self.ident:
            return None
        text = describe_icmp_error(self.family, kind, code, ident, low, source)
        if not text:
            return None
        return EchoFailure(low, host, f"{text}, reported by {source}" if source and source != host else text)


def describe_icmp_error(family: int, kind: int, code: int, ident: int = 0, low: int = 0, source: str = "") -> str:
    """Return icmplib's description of an ICMP error, or '' for types that do not rule out a reply."""
    from icmplib import ICMPReply  # takes 5 ms to import
    from icmplib.exceptions import ICMPError

    if kind not in _ERROR_TYPES[family]:
        return ""
    version = 4 if family == socket.AF_INET else 6
    try:
        ICMPReply(source, version, ident, low, kind, code, 0, 0.0).raise_for_status()
    except ICMPError as error:
        text = str(error)
        return text[0].lower() + text[1:]
    return ""
