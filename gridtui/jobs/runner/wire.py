"""Encode and decode the runner's line protocol.

    controller  NUMBER VERB WORDS...\\n          a request; before a start, `x TEXT\\n` has the element's variables, `n WORDS...\\n` its resources,
                                                `d TEXT\\n` a description for the owner's log, and `e NAME HOURS [stored]\\n` its entry in the backlog
                =TEXT\\n or -TEXT\\n             after `text`: a whole line, or a piece of one
    node        @NONCE NUMBER WORDS...\\n        any number of replies to a request
                @NONCE NUMBER .\\n               its end
                @NONCE ! KEY STATE NAME=VALUE...\\n   an event
                ...                             base64 between `data` and the end of a `read`

The nonce is sent over the channel, because other users can read command lines. Requests are at most 4,096 bytes (PIPE_BUF, pipe(7)),
so they never interleave with lines that keepers write to the same pipe.
"""

from __future__ import annotations

import hashlib
import math
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from ...errors import ShellError
from ...model import clean
from ..engines.protocol import OwnerPolicy, Reservation
from ..model import (
    AttemptKey,
    AttemptReport,
    Cause,
    Hours,
    Phase,
    SandboxLevel,
    StartRequest,
    UnfetchedFiles,
    describe_survivors,
)

MAX_LINE_BYTES = 8192
CHUNK_BYTES = 2000
"""Bytes of a script per line."""
KEYS_PER_REQUEST = 60
MAX_NOISE_BYTES = 64 << 10
"""Close the channel after this many consecutive bytes that are not a reply."""

_CAUSES = {cause.value: cause for cause in Cause if cause is not Cause.INVALID}
_LEVELS = {level.word: level for level in SandboxLevel}
_PHASES = {phase.value: phase for phase in Phase}
_NUMBER = re.compile(r"[0-9]{1,18}", re.ASCII)
_TIMES = re.compile(
    r"([0-9]{1,9})m([0-9]{1,2}(?:\.[0-9]{1,6})?)s,([0-9]{1,9})m([0-9]{1,2}(?:\.[0-9]{1,6})?)s", re.ASCII
)
_SECONDS = re.compile(r"[0-9]{1,12}(?:\.[0-9]{1,9})?", re.ASCII)
_HEAD = re.compile(rb"([0-9]{1,18}|!) (.*)", re.DOTALL)

# The runners of all releases send these facts only as words, which are therefore part of the protocol.
BY_OWNER = "its owner"
"""Begins the reason of a refusal or an eviction that the owner's rules have caused."""
OUTSIDE_HOURS = "its owner allows no jobs at this time"
"""The reason of a node that opens again by itself."""


@dataclass(frozen=True, slots=True)
class Greeting:
    """The node's status, sent when the channel opens. Text is sanitised."""

    boot: str
    """The boot id."""
    home: str
    """The runner's absolute directory."""
    free: int | None = None
    """Free bytes in `home`."""
    levels: str = ""
    """Output of the sandbox probe."""
    closed: str = ""
    """The owner's reason for rejecting all jobs."""
    idle_closed: str = ""
    """The owner's reason for rejecting idle jobs."""
    session_bound: str = ""
    """Why jobs end with the connection; empty if they outlive it."""
    reserved: tuple[Reservation, ...] = ()
    """Reservations of all queues."""
    policy: OwnerPolicy | None = None
    is_lasting: bool = False
    """Whether a backlog resumes after a reboot."""

    @property
    def is_outside_hours(self) -> bool:
        """Whether the node is closed only at this time of day."""
        return self.closed == OUTSIDE_HOURS


class BacklogEntry(NamedTuple):
    """What a node needs, besides the request, to start and repeat an attempt by itself."""

    priority: int = 0
    retries: int = 0
    """Those that are left."""
    is_stored: bool = False
    """The attempt waits on this node already. If it has been withdrawn, it must not start."""


@dataclass(frozen=True, slots=True)
class ReplyLine:
    """A line from the runner. `number` identifies the request, or is 0 for an event."""

    number: int
    rest: bytes


class ReplySplitter:
    """Split a stream into lines in bounded memory. Raises ShellError, permanently, on an overlong line."""

    def __init__(self, nonce: str) -> None:
        self._mark = f"@{nonce} ".encode()
        self._buffer = bytearray()
        self._noise = 0

    def feed(self, data: bytes) -> Iterator[ReplyLine | bytes]:
        """Yield lines with the nonce as `ReplyLine`, and others unchanged."""
        self._buffer += data
        while (end := self._buffer.find(b"\n")) >= 0:
            line = bytes(self._buffer[:end])
            del self._buffer[: end + 1]
            if line.startswith(self._mark) and len(line) <= MAX_LINE_BYTES:
                if match := _HEAD.fullmatch(line[len(self._mark) :]):
                    self._noise = 0
                    yield ReplyLine(0 if match[1] == b"!" else int(match[1]), match[2])
                    continue
                raise ShellError("invalid reply from the runner")
            yield line
            self._noise += len(line) + 1
            self._check()
        if len(self._buffer) > MAX_LINE_BYTES:
            raise ShellError("invalid reply from the runner: line too long")

    def reset_noise(self) -> None:
        """Mark the last line as expected data, although it has no nonce."""
        self._noise = 0

    def _check(self) -> None:
        if self._noise > MAX_NOISE_BYTES:
            raise ShellError("too much unexpected output from the node")


def parse_report(rest: bytes, node: str) -> AttemptReport | None:
    """Parse `KEY STATE NAME=VALUE...`; None if invalid. Invalid values are dropped."""
    fields = rest.decode("utf-8", "replace").split(" ", 2)
    key = AttemptKey.parse(fields[0])
    phase = _PHASES.get(fields[1]) if len(fields) > 1 else None
    if key is None or phase is None:
        return None
    text = fields[2] if len(fields) > 2 else ""
    if phase in (Phase.LOST, Phase.UNKNOWN):
        reason = text.removeprefix("continued=1 ")
        return AttemptReport(key, phase, node, why=clean(reason, 300), is_continued=reason != text)
    head, _, reason = text.partition("why=")
    values = dict(word.split("=", 1) for word in head.split(" ") if "=" in word)
    took = _parse_number(values.get("took"))
    cause = _CAUSES.get(values.get("cause", "")) if phase is Phase.ENDED else None
    status = _parse_number(values.get("exit")) if phase is Phase.ENDED else None
    if phase is Phase.ENDED and (cause is None or (cause is Cause.EXIT and status is None)):
        return AttemptReport(key, Phase.LOST, node, why="cannot read the exit report")
    return AttemptReport(
        key,
        phase,
        node,
        exit=status if status is None or status < 256 else None,
        cause=cause,
        why=clean(reason, 300).strip(),
        level=_LEVELS.get(values.get("level", "")),
        elapsed=None if took is None else took / 100,
        cpu=_parse_cpu(values.get("cpu", "")),
        memory=_parse_number(values.get("memory")),
        output=_parse_number(values.get("wrote")) or 0,
        files=_parse_number(values.get("files")),
        no_output=values.get("wrote") == "0",
        age=None if (age := _parse_number(values.get("age"))) is None else age / 100,
        is_continued="continued" in values,
        has_changes="changes" in values,
        throttled=_parse_number(values.get("throttled")) or 0,
        is_by_owner=reason.startswith(BY_OWNER),
        survivors=describe_survivors(node, _parse_pids(values.get("survivors", ""))),
    )


def parse_files(lines: Sequence[bytes]) -> UnfetchedFiles:
    """Parse a report's totals and file names. Reports of older runners have none."""
    first, *names = lines or (b"",)
    values = dict(
        word.split("=", 1) for word in first.decode("utf-8", "replace").split(" why=")[0].split() if "=" in word
    )
    files = _parse_number(values.get("files")) or 0
    shown = tuple(clean(name.decode("utf-8", "replace")) for name in names[:files])
    return UnfetchedFiles(shown, files, _parse_number(values.get("bytes")) or 0)


def _parse_number(text: str | None) -> int | None:
    return int(text) if text and _NUMBER.fullmatch(text) else None


def _parse_pids(text: str) -> list[int]:
    numbers = map(_parse_number, text.split(","))
    return [number for number in numbers if number is not None]


def _parse_cpu(text: str) -> float | None:
    """Parse seconds, or the children's line of `times` (POSIX XCU)."""
    if _SECONDS.fullmatch(text):
        return float(text)
    if match := _TIMES.fullmatch(text):
        return int(match[1]) * 60 + float(match[2]) + int(match[3]) * 60 + float(match[4])
    return None


def encode_limits(request: StartRequest, now: time.struct_time) -> str:
    """Encode the limits and idle policy for `start`, in centiseconds, bytes and thousandths."""
    spec = request.spec
    wall = "-" if spec.needs.wall is None else str(max(1, _round_finite(spec.needs.wall * 100)))
    grace = 10
    idle_policy = "-"
    idle = spec.idle
    if idle:
        grace = max(0, _round_finite(idle.grace))
        until = "-" if idle.hours is None else str(_count_seconds_left(idle.hours, now) * 100)
        times = f"{_round_finite(idle.freeze * 100)},{_round_finite(idle.evict * 100)},{until}"
        idle_policy = f"{_round_finite(idle.after)},{_round_finite(idle.load * 1000)},{int(idle.battery)},{times}"
    return f"{wall} {grace} {spec.output_limit} {spec.needs.disk} {request.level.word} {idle_policy}"


def _round_finite(value: float) -> int:
    return round(min(value, 1e12))  # `inf` stands for "never"


def encode_needs(request: StartRequest, slots: float | None) -> str:
    """Encode millicores, bytes, the node's millicores (`-` for all), `shared` for a part of a GPU, and GPU numbers."""
    requested = request.spec.needs
    # Round down and up, so that rounding never rejects jobs that exactly fill a node.
    cpus = int(requested.cpus * 1000 + 1e-6)
    limit = "-" if slots is None else str(math.ceil(slots * 1000))
    return " ".join(map(str, (cpus, requested.memory, limit, *["shared"] * bool(requested.gpu_share), *request.gpus)))


def encode_reservation(resources: Reservation) -> str:
    """Encode millicores, bytes and GPU indices."""
    return f"reserve {int(resources.cpus * 1000 + 1e-6)} {resources.memory} {'+'.join(map(str, resources.gpus)) or '-'}"


def parse_reservation(text: str) -> Reservation | None:
    """Parse `QUEUE USER CPUS MEMORY GPUS [ahead]`; None if invalid."""
    match = re.fullmatch(
        r"([0-9a-f]{8}) (\S{1,100}) ([0-9]{1,12}) ([0-9]{1,18}) (-|[0-9]{1,4}(?:\+[0-9]{1,4})*)( ahead)?",
        text,
        re.ASCII,
    )
    if not match:
        return None
    gpus = () if match[5] == "-" else tuple(dict.fromkeys(map(int, match[5].split("+"))))
    return Reservation(match[1], clean(match[2], 32), int(match[3]) / 1000, int(match[4]), gpus, bool(match[6]))


def parse_policy(text: str) -> OwnerPolicy | None:
    """Parse `MILLICORES BYTES SECONDS HOURS`; None if invalid."""
    match = re.fullmatch(r"([0-9]{1,18}) ([0-9]{1,18}) ([0-9]{1,18}) (.+)", text, re.ASCII)
    return OwnerPolicy(int(match[1]) / 1000, int(match[2]), int(match[3]), clean(match[4], 100)) if match else None


def encode_entry(request: StartRequest, entry: BacklogEntry, now: time.struct_time) -> str:
    """Encode the name of an entry (see backlog.sh), which sorts in the order of starts, and its hours."""
    spec = request.spec
    key = request.key
    position = f"{1000 - entry.priority:04}{key.id.number:09}{key.id.index or 0:09}"
    kind = hashlib.sha256(repr((spec.needs, spec.idle, request.level, request.gpus)).encode()).hexdigest()[:8]
    return f"{position},{kind},{entry.retries},{key} {encode_hours(request, now)}{' stored' * entry.is_stored}"


def encode_hours(request: StartRequest, now: time.struct_time) -> str:
    """Encode an idle job's hours for a backlog: the seconds since they last began by the controller's clock, and their length."""
    hours = request.spec.idle and request.spec.idle.hours
    if not hours:
        return "-"
    since = (now.tm_hour * 60 + now.tm_min - hours.begin) % 1440 * 60 + now.tm_sec
    return f"{since},{((hours.end - hours.begin) % 1440 or 1440) * 60}"


def _count_seconds_left(hours: Hours, now: time.struct_time) -> int:
    """Return the seconds left in the period by the controller's clock, or 0 outside it. The node's clock may be wrong."""
    minute = now.tm_hour * 60 + now.tm_min
    if not hours.holds(minute):
        return 0
    return ((hours.end - minute) % 1440 or 1440) * 60 - now.tm_sec


def encode_text(text: bytes) -> list[bytes]:
    """Split a script into the lines that follow a `text` request."""
    lines: list[bytes] = []
    *whole, last = text.split(b"\n")
    for index, line in enumerate([*whole, last]):
        while len(line) > CHUNK_BYTES:
            lines.append(b"-" + line[:CHUNK_BYTES])
            line = line[CHUNK_BYTES:]
        if index < len(whole):
            lines.append(b"=" + line)
        elif line:
            lines.append(b"-" + line)
    return lines


def batch_keys(keys: Sequence[AttemptKey]) -> Iterator[str]:
    """Join keys into batches that fit in one request."""
    for index in range(0, len(keys), KEYS_PER_REQUEST):
        yield " ".join(map(str, keys[index : index + KEYS_PER_REQUEST]))
