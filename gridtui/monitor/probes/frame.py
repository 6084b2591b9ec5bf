"""The protocol of the probe loop: the controller sends requests ("ticks"), and the node answers each with a block.

This module splits the node's output into blocks, and a block into sections. The probes parse the sections.

    controller  <script>\\n                                  once, see `loop.script`
                <number> <tier>\\n                           one tick
    node        @<nonce> begin <number> <tier> <clock>\\n    the header
                ...the fast files...
                @<nonce> <section>\\n                        any number of further sections
                ...text...
                @<nonce> end <number>\\n                     the trailer

The nonce is 32 hexadecimal digits, which the controller chooses for each channel. So no banner, output of a profile or
similar text on the node can be mistaken for one of these lines. `clock` is the node's wall clock (`date +%s.%N`, or
`%s`), or `-` if it was not read. A unit separator (0x1f) in an answer stands for a newline.
"""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType
from typing import NamedTuple

from ...errors import ProbeError

LIMIT = 256 * 1024
"""Maximum bytes in one block, and of stray output between two blocks."""

COMMAND = "exec /bin/sh -c 'IFS= read -r s; eval \"$s\"'"
"""The command of a probe channel. It runs the first line of its input, and works in sh, csh, tcsh, zsh and fish.

Installed copies of playbooks/roles/reboot/files/judge.sh recognise it by its text.
"""

FAST_SECTION = "fast"
"""Key in `Block.sections` of the text between the header and the first named section."""

NEWLINE_SUBSTITUTE = b"\x1f"
"""Replaces newlines when bash sends a whole block as one line."""

# What follows `begin `: the number, the tier and the clock.
_HEADER = re.compile(rb"(?P<number>\d{1,18}) (?P<tier>[a-z]{1,8}) (?P<clock>-|\d{1,11}(?:\.\d{1,9})?)\Z")
_NUMBER = re.compile(rb"\d{1,18}\Z")
_SECTION = re.compile(rb"[a-z][a-z0-9.]{0,31}\Z")
_MAX_LINE = 160  # bytes of a header or trailer after its nonce; number, tier and clock take at most 52
_MAX_SECTIONS = 64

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
    """Return a fresh nonce: 128 random bits as hexadecimal digits."""
    return secrets.token_hex(16)


def tick(tier: Tier, number: int) -> bytes:
    """Encode the request for a block."""
    return b"%d %s\n" % (number, tier.encode())


_TIERS = {tier.value.encode(): tier for tier in Tier}


class _Header(NamedTuple):
    """The first line of a block. `size` is its bytes, and the other fields are those of `Block`."""

    number: int
    tier: Tier
    clock: float | None
    clock_step: float
    size: int


class Decoder:
    """Encodes the requests of one channel, and splits its output into blocks.

    Output outside blocks is skipped. A malformed, unrequested or oversized block raises ProbeError, and so do all later
    calls of `feed`. The memory is bounded by `limit` plus the data of one `feed`.
    """

    def __init__(self, nonce: str, limit: int = LIMIT) -> None:
        self._mark = b"@" + nonce.encode("ascii") + b" "
        self._begin = self._mark + b"begin "
        self._end = b"\n" + self._mark + b"end "
        self._limit = limit
        self._buffer = bytearray()
        self._scanned = 0
        """The position in the buffer up to which there is no trailer."""
        self._stray = 0
        """Bytes that were skipped since the last block."""
        self._header: _Header | None = None
        """That of the block which is being received."""
        self._began = 0.0
        """The wall-clock time at which `_header` has arrived."""
        self._requested = 0
        """The number of the latest request. They count from 1."""
        self._answered = 0
        """The number of the latest complete block."""
        self._error: str | None = None
        """The message of the first ProbeError, which all later calls of `feed` repeat."""
        self._gpu_wait_began = 0.0
        """Monotonic time; 0 if the latest request has not waited for nvidia-smi."""
        self._gpu_wait_ended: float | None = 0.0
        """Monotonic time; None while it waits."""

    @property
    def waiting(self) -> int:
        """Number of unanswered ticks."""
        return self._requested - self._answered

    @property
    def section(self) -> str | None:
        """The section being received, which identifies a hung probe. None between blocks."""
        if self._header is None:
            return None
        _, mark, last_section = bytes(self._buffer).rpartition(b"\n" + self._mark)
        name, _, _ = last_section.partition(b"\n")
        if mark and _SECTION.match(name):
            return name.decode("ascii")
        return FAST_SECTION

    @property
    def gpu_wait(self) -> float:
        """Seconds that the latest request has waited for nvidia-smi.

        Add them to a timeout, because nvidia-smi has a time limit of its own.
        """
        ended = time.monotonic() if self._gpu_wait_ended is None else self._gpu_wait_ended
        # The limit leaves room for two calls of nvidia-smi. A longer wait is a hang, and must lead to a timeout.
        return min(ended - self._gpu_wait_began, 2 * NVIDIA_TIMEOUT + 5)

    def tick(self, tier: Tier) -> bytes:
        """Encode the next request. Only requested blocks are accepted, once each and in order."""
        self._requested += 1
        self._gpu_wait_began = 0.0
        self._gpu_wait_ended = 0.0
        return tick(tier, self._requested)

    def feed(self, data: bytes, now: float | None = None) -> list[Block]:
        """Add data received at wall-clock time `now` and return the completed blocks."""
        if self._error is not None:
            raise ProbeError(self._error)
        data = data.replace(NEWLINE_SUBSTITUTE, b"\n")
        now = time.time() if now is None else now
        try:
            return self._read_single_fast_block(data, now) or self._read_blocks(data, now)
        except ProbeError as error:
            self._error = error.message
            self._buffer.clear()
            raise

    def _read_single_fast_block(self, data: bytes, now: float) -> list[Block] | None:
        """Take a short cut if `data` is exactly the expected FAST block, as it usually is. Otherwise return None."""
        number = self._answered + 1
        has_unfinished_input = self._buffer or self._header
        if has_unfinished_input or number > self._requested or len(data) > self._limit:
            return None
        header = b"%s%d fast -\n" % (self._begin, number)
        trailer = b"%s%d\n" % (self._end, number)
        if not data.startswith(header) or not data.endswith(trailer):
            return None
        body = data[len(header) : -len(trailer)]
        if b"@" in body:  # it may have further sections
            return None

        self._answered = number
        self._stray = 0
        sections = MappingProxyType({FAST_SECTION: body})
        return [Block(number, Tier.FAST, sections, began=now, ended=now, size=len(data))]

    def _read_blocks(self, data: bytes, now: float) -> list[Block]:
        """Add data to the buffer, and take all complete blocks out of it."""
        self._buffer += data
        blocks: list[Block] = []
        while self._buffer:
            if self._header is None and not self._take_header(now):
                break
            block = self._take_block(now)
            if block is None:
                break
            blocks.append(block)
        self._track_gpu_wait()
        return blocks

    def _track_gpu_wait(self) -> None:
        """Update the times behind `gpu_wait`, after output has arrived.

        The node prints the marker of the section `gpus.nvidia`, and then runs nvidia-smi. So the wait begins when the
        output ends with that marker, and it ends with the next output.
        """
        if self._buffer.endswith(self._mark + b"gpus.nvidia\n") and not self._gpu_wait_began:
            self._gpu_wait_began = time.monotonic()
            self._gpu_wait_ended = None
        elif self._gpu_wait_ended is None:
            self._gpu_wait_ended = time.monotonic()

    def _take_header(self, now: float) -> bool:
        """Move the next header from the buffer to `_header`. Return False if it has not completely arrived."""
        if not self._skip_to_header():
            return False
        start = len(self._begin)
        line_end = self._find_line_end(start, "header")
        if line_end is None:
            return False

        self._header = self._parse_header(start, line_end)
        self._began = now
        del self._buffer[:line_end]  # the newline stays: it is part of every later marker
        self._scanned = 0
        self._stray = 0
        return True

    def _skip_to_header(self) -> bool:
        """Drop the output before the next header. Return whether the buffer now starts with one."""
        position = self._buffer.find(self._begin)
        if position >= 0:
            self._skip(position)
            return True
        # Keep the last bytes, which may be the start of a header.
        self._skip(max(0, len(self._buffer) - len(self._begin) + 1))
        return False

    def _skip(self, count: int) -> None:
        """Drop bytes that belong to no block from the start of the buffer."""
        self._stray += count
        if self._stray > self._limit:
            raise ProbeError(f"the node sent more than {self._limit} bytes of unexpected output")
        del self._buffer[:count]

    def _find_line_end(self, start: int, line_name: str) -> int | None:
        """Return the position of the first newline from `start` on, or None if it has not arrived yet.

        Raises ProbeError if the line is too long. `line_name` is `header` or `trailer`, for its message.
        """
        line_end = self._buffer.find(b"\n", start, start + _MAX_LINE)
        if line_end >= 0:
            return line_end
        if len(self._buffer) >= start + _MAX_LINE:
            raise ProbeError(f"malformed probe output: unterminated {line_name}")
        return None

    def _parse_header(self, start: int, line_end: int) -> _Header:
        """Parse `NUMBER TIER CLOCK` between these positions of the buffer, and check that this block is due."""
        match = _HEADER.match(self._buffer, start, line_end)
        if match is None or match["tier"] not in _TIERS:
            raise ProbeError("malformed probe output: invalid header")
        number = int(match["number"])
        if number != self._answered + 1 or number > self._requested:
            raise ProbeError("probe output is out of sequence")

        clock = None
        clock_step = 0.0
        if match["clock"] != b"-":
            clock = float(match["clock"])
            clock_step = 0.0 if b"." in match["clock"] else 1.0  # its resolution in seconds
        return _Header(number, _TIERS[match["tier"]], clock, clock_step, size=line_end)

    def _take_block(self, now: float) -> Block | None:
        """Take the rest of the block that `_header` has begun out of the buffer. None if its trailer is missing."""
        header = self._header
        assert header is not None
        body_end = self._find_trailer()
        if body_end is None:
            return None
        number_start = body_end + len(self._end)
        line_end = self._find_line_end(number_start, "trailer")
        if line_end is None:
            self._scanned = body_end  # the next search finds this trailer again at once
            return None
        number = _NUMBER.match(self._buffer, number_start, line_end)
        if number is None or int(number[0]) != header.number:
            raise ProbeError("malformed probe output: mismatched trailer")

        # The buffer begins with the newline of the header.
        sections = self._split_sections(bytes(self._buffer[1:body_end]))
        del self._buffer[: line_end + 1]
        self._header = None
        self._answered = header.number
        self._scanned = 0
        size = header.size + line_end + 1
        return Block(
            header.number,
            header.tier,
            sections,
            header.clock,
            header.clock_step,
            began=self._began,
            ended=now,
            size=size,
        )

    def _find_trailer(self) -> int | None:
        """Return the position in the buffer at which the trailer begins, or None if it has not arrived yet."""
        position = self._buffer.find(self._end, self._scanned)
        body_size = position if position >= 0 else len(self._buffer)
        if body_size > self._limit:
            raise ProbeError(f"probe output is longer than {self._limit} bytes")
        if position >= 0:
            return position
        # Next time, search the last bytes again, because they may be the start of the trailer.
        self._scanned = max(0, body_size - len(self._end) + 1)
        return None

    def _split_sections(self, body: bytes) -> Mapping[str, bytes]:
        """Split the text between a header and its trailer into `Block.sections`."""
        if self._mark not in body:
            return MappingProxyType({FAST_SECTION: body})
        # With a newline in front, a marker in the very first line is found too.
        fast_text, *named_pieces = (b"\n" + body).split(b"\n" + self._mark)
        if len(named_pieces) > _MAX_SECTIONS:
            raise ProbeError("malformed probe output: too many sections")

        sections = {FAST_SECTION: fast_text[1:]}
        for piece in named_pieces:
            name, _, text = piece.partition(b"\n")
            if _SECTION.match(name) is None:
                raise ProbeError("malformed probe output: invalid section name")
            key = name.decode("ascii")
            if key in sections:
                raise ProbeError("malformed probe output: duplicate section")
            sections[key] = text
        return MappingProxyType(sections)
