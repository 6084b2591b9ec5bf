"""Encode ICMP echo requests, and decode replies and ICMP errors (RFC 792, RFC 4443).

Between the requests of a socket, only the sequence number and the checksum change. Updating the checksum (RFC 1624) is
twenty times faster than summing the packet.

Our sequence number has 32 bits, so a late reply is not mistaken for a new one after the 16 bits in the header wrap
around. The `low` half is in the header, and the `high` half at the start of the payload. The payload also has a random
`token`, because the id (`ident`) in the header may be the same for two processes.
"""

from __future__ import annotations

import socket
import struct
from dataclasses import dataclass
from typing import Final, NamedTuple

PAYLOAD: Final = 56
"""Bytes of payload, as ping(8) sends."""

ICMP_HEADER_BYTES: Final = 8
_IPV4_HEADER_BYTES: Final = 20
"""The size without IP options."""
_IPV6_HEADER_BYTES: Final = 40

_HEAD = struct.Struct("!BBHHHH")
"""The ICMP header (type, code, checksum, id, low half of the sequence), and the high half from the payload."""

# The ICMP types, by address family.
_ECHO_REQUEST: Final[dict[int, int]] = {socket.AF_INET: 8, socket.AF_INET6: 128}
ECHO_REPLY: Final[dict[int, int]] = {socket.AF_INET: 0, socket.AF_INET6: 129}
ERROR_TYPES: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (3, 11), socket.AF_INET6: (1, 3)}
"""Destination unreachable and time exceeded: the only types that rule out a reply."""

_MAPPED: Final = bytes(10) + b"\xff\xff"
"""The prefix of IPv4-mapped IPv6 addresses (RFC 4291, 2.5.5.2)."""


@dataclass(frozen=True, slots=True)
class PingTarget:
    """A parsed IP address. `host` is its canonical text without a scope, as recvmsg(2) reports it."""

    family: int
    host: str
    sockaddr: tuple[str, int] | tuple[str, int, int, int]
    """The socket address with port 0. For IPv6, the flow label and the scope follow the port."""

    def with_port(self, port: int) -> tuple[str | int, ...]:
        """Return the socket address of a port on this host."""
        return (self.host, port, *self.sockaddr[2:])


def parse_target(host: str) -> PingTarget:
    """Parse an IP address, including `fe80::1%eth0`. Raises ValueError for an invalid address or unknown interface."""
    try:
        return _build_ipv4_target(socket.inet_pton(socket.AF_INET, host))
    except OSError, ValueError:
        pass  # not IPv4, so try IPv6

    address, _, interface = host.partition("%")
    try:
        packed = socket.inet_pton(socket.AF_INET6, address)
    except OSError, ValueError:
        raise ValueError(f"invalid IP address {host!r}") from None
    if packed.startswith(_MAPPED):  # such as ::ffff:192.0.2.4
        return _build_ipv4_target(packed.removeprefix(_MAPPED))

    scope = 0  # the number of the interface, which a link-local address needs
    if interface:
        try:
            scope = int(interface) if interface.isdecimal() else socket.if_nametoindex(interface)
        except OSError:
            raise ValueError(f"{host!r}: unknown interface {interface!r}") from None
    text = socket.inet_ntop(socket.AF_INET6, packed)
    return PingTarget(socket.AF_INET6, text, (text, 0, 0, scope))


def _build_ipv4_target(packed: bytes) -> PingTarget:
    text = socket.inet_ntop(socket.AF_INET, packed)
    return PingTarget(socket.AF_INET, text, (text, 0))


class EchoFailure(NamedTuple):
    """An ICMP error about one of our requests."""

    low: int
    """The low half of the sequence."""
    host: str
    """The destination of the request."""
    reason: str


class EchoCodec:
    """Builds the requests for one socket, and recognises the replies and errors that belong to them."""

    __slots__ = ("_fixed_sum", "_is_raw_ipv4", "_reply_type", "_request_type", "_tail", "family", "ident", "raw")

    def __init__(self, family: int, raw: bool, ident: int, token: bytes) -> None:
        """Prepare the parts that all requests share. `raw` says whether the socket is a raw one.

        `ident` is the id in the header of our requests, and `token` the random bytes in their payload.
        """
        self.family = family
        self.raw = raw
        self.ident = ident
        self._request_type = _ECHO_REQUEST[family]
        self._reply_type = ECHO_REPLY[family]
        self._is_raw_ipv4 = raw and family == socket.AF_INET
        """Such a socket also delivers the IP header, and packets with a wrong checksum.

        For all other sockets, the kernel verifies the checksum. For ICMPv6, it also computes it.
        """

        # The payload has the sequence's high half (2 bytes), the token, and filler bytes, each equal to its own offset.
        filler_start = 2 + len(token)
        self._tail = token + bytes(range(filler_start, PAYLOAD))
        """The part of the payload that is the same in every request."""
        word_count = len(self._tail) // 2
        self._fixed_sum = ident + sum(struct.unpack(f"!{word_count}H", self._tail))
        """The sum of the 16-bit words that never change: all but the type, code, checksum and sequence."""

    def request(self, sequence: int) -> bytes:
        """Return the echo request with this sequence number of 32 bits."""
        high = (sequence >> 16) & 0xFFFF
        low = sequence & 0xFFFF
        # The checksum makes the sum of all 16-bit words a multiple of 0xFFFF. The type is the first word's upper byte.
        total = (self._request_type << 8) + self._fixed_sum + low + high
        checksum = -total % 0xFFFF
        return _HEAD.pack(self._request_type, 0, checksum, self.ident, low, high) + self._tail

    def parse_reply(self, data: bytes) -> int | None:
        """Return the sequence number of an echo reply to one of our requests, or None for any other packet."""
        start = 0  # where the ICMP header begins
        if self._is_raw_ipv4:
            if len(data) < _IPV4_HEADER_BYTES:
                return None
            start = _measure_ipv4_header(data)
        tail_start = start + _HEAD.size
        if len(data) < tail_start:
            return None

        kind, code, checksum, ident, low, high = _HEAD.unpack_from(data, start)
        if kind != self._reply_type or code != 0 or ident != self.ident:
            return None
        if data[tail_start:] != self._tail:  # a reply repeats the payload, with our token
            return None
        # With a correct checksum, the sum of all words is a multiple of 0xFFFF. The type and the code are 0 here.
        if self._is_raw_ipv4 and (checksum + self._fixed_sum + low + high) % 0xFFFF != 0:
            return None
        return int((high << 16) | low)

    def parse_error(self, data: bytes, source: str) -> EchoFailure | None:
        """Decode an ICMP error that a raw socket has received from `source`. None unless it is about our request.

        After its ICMP header, an error quotes the start of the IP packet that has caused it.
        """
        if self._is_raw_ipv4:
            if len(data) < _IPV4_HEADER_BYTES:
                return None
            data = data[_measure_ipv4_header(data) :]
        if len(data) < ICMP_HEADER_BYTES:
            return None
        kind, code = data[:2]
        if kind not in ERROR_TYPES[self.family]:
            return None

        quoted_packet = data[ICMP_HEADER_BYTES:]
        unpacked = _unpack_ipv4(quoted_packet) if self.family == socket.AF_INET else _unpack_ipv6(quoted_packet)
        if unpacked is None:
            return None
        host, request = unpacked
        return self.parse_quoted(request, host, kind, code, source)

    def parse_quoted(self, request: bytes, host: str, kind: int, code: int, source: str) -> EchoFailure | None:
        """Return the failure for a `request` to `host` that an ICMP error has quoted. None if the request is not ours.

        `kind` and `code` are those of the error, and `source` is the address that has sent it.
        """
        if len(request) < ICMP_HEADER_BYTES:
            return None
        request_type, _code, _checksum, ident, low = struct.unpack_from("!BBHHH", request)
        if request_type != self._request_type or ident != self.ident:
            return None

        reason = describe_icmp_error(self.family, kind, code, ident, low, source)
        if not reason:
            return None
        if source and source != host:
            reason += f", reported by {source}"
        return EchoFailure(low, host, reason)


def _measure_ipv4_header(packet: bytes) -> int:
    """Return the bytes in a packet's IPv4 header, with its options. The low four bits count words of four bytes."""
    return (packet[0] & 0x0F) * 4


def _unpack_ipv4(packet: bytes) -> tuple[str, bytes] | None:
    """Return the destination and the ICMP message of an IPv4 packet (RFC 791), or None if it has no such message."""
    if len(packet) < _IPV4_HEADER_BYTES:
        return None
    protocol = packet[9]
    if protocol != socket.IPPROTO_ICMP:
        return None
    destination = socket.inet_ntop(socket.AF_INET, packet[16:20])
    return destination, packet[_measure_ipv4_header(packet) :]


def _unpack_ipv6(packet: bytes) -> tuple[str, bytes] | None:
    """Return the destination and the ICMP message of an IPv6 packet (RFC 8200), or None if it has no such message."""
    if len(packet) < _IPV6_HEADER_BYTES:
        return None
    next_header = packet[6]
    if next_header != socket.IPPROTO_ICMPV6:
        return None
    destination = socket.inet_ntop(socket.AF_INET6, packet[24:40])
    return destination, packet[_IPV6_HEADER_BYTES:]


def describe_icmp_error(family: int, kind: int, code: int, ident: int = 0, low: int = 0, source: str = "") -> str:
    """Return icmplib's description of an ICMP error, or '' for types that do not rule out a reply.

    `kind` and `code` are the error's ICMP type and code. `ident` and `low` identify the request that has caused it, and
    `source` is the address that has sent the error.
    """
    from icmplib import ICMPReply  # takes 5 ms to import
    from icmplib.exceptions import ICMPError

    if kind not in ERROR_TYPES[family]:
        return ""

    # icmplib has its descriptions only in the exceptions that a reply raises.
    version = 4 if family == socket.AF_INET else 6
    reply = ICMPReply(source, version, ident, low, kind, code, bytes_received=0, time=0.0)
    try:
        reply.raise_for_status()
    except ICMPError as error:
        text = str(error)
        return text[0].lower() + text[1:]
    return ""
