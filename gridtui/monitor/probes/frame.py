"""Framing of the probe protocol: ticks from the controller, blocks from the node.

The node replies to each tick with one block, in order. The probes parse the sections.

    controller  <script>\\n                      once, see `loop.script`
                <number> <tier>\\n               one tick
    node        @<nonce> begin <number> <tier> <clock>\\n
                ...the fast files...
                @<nonce> <section>\\n            any number of further sections
                ...text...
                @<nonce> end <number>\\n

A unit separator (0x1f) in an answer stands for a newline. The nonce is 32 hexadecimal digits, chosen by the controller for each channel, so that no banner, profile noise or look-alike text
on the node can be taken for a frame. `clock` is the node's wall clock (`date +%s.%N`, or `%s`), `-` where it was not read.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType

from ...errors import ProbeError

LIMIT = 256 * 1024
"""Maximum bytes in one block, and of stray output between two blocks."""

COMMAND = "exec /bin/sh -c 'IFS= read -r s; eval \"$s\"'"
"""Works in sh, csh, tcsh, zsh and fish. The loop itself is sent as the first line of input."""

FAST_SECTION = "fast"
"""Key in `Block.sections` of the text between the header and the first named section."""

NEWLINE_SUBSTITUTE = b"\x1f"
"""Replaces newlines when bash sends a whole block as one line."""

_HEADER = re.compile(rb"(\d{1,18}) ([a-z]{1,8}) (-|\d{1,11}(?:\.\d{1,9})?)\Z")
_NUMBER = re.compile(rb"\d{1,18}\Z")
_SECTION = re.compile(rb"[a-z][a-z0-9.]{0,31}\Z")
_LINE = 160  # a marker line after its nonce: number, tier and clock take at most 52 bytes
_SECTIONS = 64

NVIDIA_TIMEOUT = 30
"""Seconds. Without persistence mode, nvidia-smi needs up to 3 s to start each card."""


class Tier(StrEnum):
    """The probes that a tick requests. Values are sent on the wire. Every tier includes FAST."""

    FAST = "fast"
    """cpu, load, memory, pressure, disk I/O, network I/O, uptime: one process on the node."""
    GPU = "gpu"
    """FAST and the GPUs."""
    SLOW = "slow"
    """Everything: file systems, temperatures, users, units, reboot, GPUs, clock."""


@dataclass(frozen=True, slots=True)
class Block:
    """The unparsed reply to one tick."""

    number: int
    tier: Tier
    sections: Mapping[str, bytes] = field(repr=False)
    """Section name to its text, without the last newline."""
    clock: float | None = None
    """The node's wall clock at the start of the reply."""
    clock_step: float = 0.0
    """Resolution of `clock` in seconds: 1 if the node's `date` has no fractions."""
    began: float = 0.0
    """The controller's wall clock when the header arrived."""
    ended: float = 0.0
    """The controller's wall clock when the trailer arrived."""
    size: int = 0
    """Bytes, markers included."""


def new_nonce() -> str:
    """A fresh nonce: 128 random bits as hexadecimal digits."""
    return secrets.token_hex(16)


def tick(tier: Tier, number: int) -> bytes:
    """Encode the request for a block."""
    return b"%d %s\n" % (number, tier.encode())


_TIERS = {tier.value.encode(): tier for tier in Tier}


class Decoder:
    """Splits a channel's output into blocks, with memory bounded by `limit` plus one `feed`.

    Output outside blocks is skipped. A malformed, unrequested or oversized block raises ProbeError, as do all later calls.
    """

    def __init__(self, nonce: str, limit: int = LIMIT) -> None:
        self._mark = b"@" + nonce.encode("ascii") + b" "
        self._begin = self._mark + b"begin "
        self._end = b"\n" + self._mark + b"end "
        self._limit = limit
        self._buffer = bytearray()
        self._scanned = 0
        self._stray = 0
        self._header: tuple[int, Tier, float | None, float, int] | None = None
        self._began = 0.0
        self._requested = 0
        self._answered = 0
        self._error: str | None = None
        self._gpu_wait: tuple[float, float | None] = 0.0, 0.0

    @property
    def waiting(self) -> int:
        """Number of unanswered ticks."""
        return self._requested - self._answered

    @property
    def section(self) -> str | None:
        """The section being received, which identifies a hung probe. None between blocks."""
        if self._header is None:
            return None
        _, mark, rest = bytes(self._buffer).rpartition(b"\n" + self._mark)
        name = rest.partition(b"\n")[0]
        return name.decode("ascii") if mark and _SECTION.match(name) else FAST_SECTION

    @property
    def gpu_wait(self) -> float:
        """Seconds that the latest request has waited for nvidia-smi, which has a limit of its own. Add them to a timeout."""
        began, ended = self._gpu_wait
        return min((time.monotonic() if ended is None else ended) - began, 2 * NVIDIA_TIMEOUT + 5)

    def tick(self, tier: Tier) -> bytes:
        """Encode the next request. Only requested blocks are accepted, once each and in order."""
        self._requested += 1
        self._gpu_wait = 0.0, 0.0
        return tick(tier, self._requested)

    def feed(self, data: bytes, now: float | None = None) -> list[Block]:
        """Add data received at wall-clock time `now` and return the completed blocks."""
        if self._error is not None:
            raise ProbeError(self._error)
        data = data.replace(NEWLINE_SUBSTITUTE, b"\n")
        now = time.time() if now is None else now
        try:
            return self._read_whole(data, now) or self._feed(data, now)
        except ProbeError as error:
            self._error = error.message
            self._buffer.clear()
            raise

    def _read_whole(self, data: bytes, now: float) -> list[Block] | None:
        """A short path for data that is exactly the expected FAST block; None for any other."""
        number = self._answered + 1
        if self._buffer or self._header or number > self._requested or len(data) > self._limit:
            return None
        head = b"%s%d fast -\n" % (self._begin, number)
        tail = b"%s%d\n" % (self._end, number)
        if not data.startswith(head) or not data.endswith(tail) or b"@" in (body := data[len(head) : -len(tail)]):
            return None
        self._answered = number
        self._stray = 0
        return [Block(number, Tier.FAST, MappingProxyType({FAST_SECTION: body}), None, 0.0, now, now, len(data))]

    def _feed(self, data: bytes, now: float) -> list[Block]:
        buffer = self._buffer
        buffer += data
        blocks: list[Block] = []
        while buffer:
            if self._header is None and not self._find_header(now):
                break
            block = self._find_end(now)
            if block is None:
                break
            blocks.append(block)
        if buffer.endswith(self._mark + b"gpus.nvidia\n") and not self._gpu_wait[0]:
            self._gpu_wait = time.monotonic(), None
        elif self._gpu_wait[1] is None:
            self._gpu_wait = self._gpu_wait[0], time.monotonic()
        return blocks

    def _find_header(self, now: float) -> bool:
        buffer = self._buffer
        begin = self._begin
        at = buffer.find(begin)
        if at < 0:
            spare = len(buffer) - len(begin) + 1
            if spare > 0:
                self._skip(spare)
            return False
        if at:
            self._skip(at)
        stop = buffer.find(b"\n", len(begin), len(begin) + _LINE)
        if stop < 0:
            if len(buffer) >= len(begin) + _LINE:
                raise ProbeError("malformed probe output: unterminated header")
            return False
        match = _HEADER.match(buffer, len(begin), stop)
        if match is None or match[2] not in _TIERS:
            raise ProbeError("malformed probe output: invalid header")
        number = int(match[1])
        if number != self._answered + 1 or number > self._requested:
            raise ProbeError("probe output is out of sequence")
        stamp = match[3]
        clock = None if stamp == b"-" else float(stamp)
        step = 0.0 if clock is None or b"." in stamp else 1.0
        self._header = (number, _TIERS[match[2]], clock, step, stop)
        self._began = now
        del buffer[:stop]  # the newline stays: it is part of every later marker
        self._scanned = 0
        self._stray = 0
        return True

    def _skip(self, count: int) -> None:
        self._stray += count
        if self._stray > self._limit:
            raise ProbeError(f"the node sent more than {self._limit} bytes of unexpected output")
        del self._buffer[:count]

    def _find_end(self, now: float) -> Block | None:
        assert self._header is not None
        buffer = self._buffer
        end = self._end
        at = buffer.find(end, self._scanned)
        size = at if at >= 0 else len(buffer)
        if size > self._limit:
            raise ProbeError(f"probe output is longer than {self._limit} bytes")
        if at < 0:
            self._scanned = max(0, size - len(end) + 1)
            return None
        start = at + len(end)
        stop = buffer.find(b"\n", start, start + _LINE)
        if stop < 0:
            if len(buffer) >= start + _LINE:
                raise ProbeError("malformed probe output: unterminated trailer")
            self._scanned = at
            return None
        number, tier, clock, step, header_size = self._header
        match = _NUMBER.match(buffer, start, stop)
        if match is None or int(match[0]) != number:
            raise ProbeError("malformed probe output: mismatched trailer")
        sections = self._split(bytes(buffer[1:at]))
        del buffer[: stop + 1]
        self._header = None
        self._answered = number
        self._scanned = 0
        return Block(number, tier, sections, clock, step, self._began, now, header_size + stop + 1)

    def _split(self, body: bytes) -> Mapping[str, bytes]:
        if self._mark not in body:
            return MappingProxyType({FAST_SECTION: body})
        fast, *rest = (b"\n" + body).split(b"\n" + self._mark)
        sections = {FAST_SECTION: fast[1:]}
        if len(rest) > _SECTIONS:
            raise ProbeError("malformed probe output: too many sections")
        for piece in rest:
            name, _, text = piece.partition(b"\n")
            if _SECTION.match(name) is None:
                raise ProbeError("malformed probe output: invalid section name")
            key = name.decode("ascii")
            if key in sections:
                raise ProbeError("malformed probe output: duplicate section")
            sections[key] = text
        return MappingProxyType(sections)
