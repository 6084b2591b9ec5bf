"""Encode and decode the line protocol between a controller and the runner, the shell script that runs jobs on a node.

The controller sends:

    NUMBER VERB WORDS...    a request. With the number 0, it gets no reply
    =TEXT or -TEXT          after the request `text`: a whole line of a script, or a piece of one

These lines precede the requests `start` and `store`:

    x TEXT                  the exports of the attempt's own variables
    n WORDS...              the resources that it needs
    d TEXT                  a description for the log of the node's owner
    e NAME HOURS [stored]   its entry in the backlog

The node sends:

    @NONCE NUMBER WORDS...             any number of lines in reply to a request
    @NONCE NUMBER .                    the end of that reply
    @NONCE ! KEY STATE NAME=VALUE...   an event
    ...                                base64, between the line `data` and the end of the reply to `read`

An attempt is one run of a job, and a keeper is the process that supervises it. The backlog has the attempts that a node
starts by itself. An idle job runs only while the node's owner does not use the node.

The nonce tells replies from other output. It is sent over the channel, because other users can read command lines.
Requests have at most 4,096 bytes (PIPE_BUF, pipe(7)), so they never mix with the lines that keepers write to the same
pipe.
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
    Idle,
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
"""So many keys of attempts fit in one request."""
MAX_NOISE_BYTES = 64 << 10
"""Close the channel after this many consecutive bytes that are not a reply."""

_CAUSES = {cause.value: cause for cause in Cause if cause is not Cause.INVALID}
_LEVELS = {level.word: level for level in SandboxLevel}
_PHASES = {phase.value: phase for phase in Phase}
_NUMBER = re.compile(r"[0-9]{1,18}", re.ASCII)
_SECONDS = re.compile(r"[0-9]{1,12}(?:\.[0-9]{1,9})?", re.ASCII)
_MINUTES_AND_SECONDS = r"([0-9]{1,9})m([0-9]{1,2}(?:\.[0-9]{1,6})?)s"
_TIMES = re.compile(f"{_MINUTES_AND_SECONDS},{_MINUTES_AND_SECONDS}", re.ASCII)
"""User and system time, as in `1m2.5s,0m0.25s`."""
_REPLY = re.compile(rb"(?P<number>[0-9]{1,18}|!) (?P<rest>.*)", re.DOTALL)
"""What follows the nonce."""
_RESERVATION = re.compile(
    r"(?P<queue>[0-9a-f]{8}) (?P<user>\S{1,100}) (?P<millicores>[0-9]{1,12}) (?P<bytes>[0-9]{1,18}) "
    r"(?P<gpus>-|[0-9]{1,4}(?:\+[0-9]{1,4})*)(?P<ahead> ahead)?",
    re.ASCII,
)
"""For example, `0123abcd ann 2000 1073741824 0+2 ahead`."""
_POLICY = re.compile(
    r"(?P<millicores>[0-9]{1,18}) (?P<bytes>[0-9]{1,18}) (?P<seconds>[0-9]{1,18}) (?P<hours>.+)", re.ASCII
)

_DAY_MINUTES = 1440
_DEFAULT_GRACE = 10
"""Seconds from SIGTERM to SIGKILL when the node itself stops a job, unless that is an idle job."""

# The runners of all releases send these facts only as words, which are therefore part of the protocol.
BY_OWNER = "its owner"
"""Begins the reason of a refusal or an eviction that the owner's rules have caused."""
OUTSIDE_HOURS = "its owner allows no jobs at this time"
"""The reason of a node that opens again by itself."""


@dataclass(frozen=True, slots=True)
class Greeting:
    """The node's status, which it sends when the channel opens, and after each heartbeat. Text is sanitised."""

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
    """The limits that the owner has set for this login, if it is a guest."""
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
    """The number of retries that are left."""
    is_stored: bool = False
    """The attempt waits on this node already. If it has been withdrawn, it must not start."""


@dataclass(frozen=True, slots=True)
class ReplyLine:
    """A line from the runner. `number` identifies the request, or is 0 for an event."""

    number: int
    rest: bytes


class ReplySplitter:
    """Splits the runner's output into lines, in bounded memory.

    Raises ShellError on a line that is too long, and on too much noise, which is output without the nonce. It does not
    recover from that.
    """

    def __init__(self, nonce: str) -> None:
        self._prefix = f"@{nonce} ".encode()
        self._buffer = bytearray()
        self._noise_bytes = 0

    def feed(self, data: bytes) -> Iterator[ReplyLine | bytes]:
        """Yield the lines that `data` completes: those with the nonce as `ReplyLine`, and others unchanged."""
        self._buffer += data
        while True:
            end = self._buffer.find(b"\n")
            if end < 0:
                break
            line = bytes(self._buffer[:end])
            del self._buffer[: end + 1]

            if line.startswith(self._prefix) and len(line) <= MAX_LINE_BYTES:
                yield self._parse_reply(line)
            else:
                yield line  # if the caller has expected this line, it calls `reset_noise`
                self._count_noise(line)

        if len(self._buffer) > MAX_LINE_BYTES:
            raise ShellError("invalid reply from the runner: line too long")

    def reset_noise(self) -> None:
        """Forget the noise so far, because the last line was expected data, although it has no nonce."""
        self._noise_bytes = 0

    def _parse_reply(self, line: bytes) -> ReplyLine:
        match = _REPLY.fullmatch(line[len(self._prefix) :])
        if not match:
            raise ShellError("invalid reply from the runner")
        self._noise_bytes = 0
        number = 0 if match["number"] == b"!" else int(match["number"])
        return ReplyLine(number, match["rest"])

    def _count_noise(self, line: bytes) -> None:
        self._noise_bytes += len(line) + 1
        if self._noise_bytes > MAX_NOISE_BYTES:
            raise ShellError("too much unexpected output from the node")


def parse_report(rest: bytes, node: str) -> AttemptReport | None:
    """Parse a line from `node` about an attempt. `rest` is `KEY STATE NAME=VALUE... why=REASON`, without the nonce.

    Returns None if the key or the state is invalid. Invalid values are dropped.
    """
    key_text, _, after_key = rest.decode("utf-8", "replace").partition(" ")
    state, _, details = after_key.partition(" ")
    key = AttemptKey.parse(key_text)
    phase = _PHASES.get(state)
    if key is None or phase is None:
        return None

    if phase in (Phase.LOST, Phase.UNKNOWN):
        # In these two phases, the details are `[continued=1] REASON`. `continued=1` says that the node has put the
        # job's next attempt into its backlog.
        is_continued = details.startswith("continued=1 ")
        reason = details.removeprefix("continued=1 ")
        return AttemptReport(key, phase, node, why=clean(reason, 300), is_continued=is_continued)
    return _parse_details(key, phase, node, details)


def _parse_details(key: AttemptKey, phase: Phase, node: str, details: str) -> AttemptReport:
    """Build a report from `NAME=VALUE... why=REASON`. An end without a valid cause counts as a lost attempt.

    An example is `exit=0 cause=exit level=bwrap took=150 wrote=12 why=`: the job ran for 1.5 s in the sandbox bwrap,
    printed 12 bytes, and exited by itself. `AttemptReport` describes all fields.
    """
    pairs, _, reason = details.partition("why=")
    values = _parse_pairs(pairs.split(" "))

    cause = None
    status = None
    if phase is Phase.ENDED:
        cause = _CAUSES.get(values.get("cause", ""))
        status = _parse_number(values.get("exit"))
        if cause is None or (cause is Cause.EXIT and status is None):
            return AttemptReport(key, Phase.LOST, node, why="cannot read the exit report")
        if status is not None and status > 255:
            status = None

    return AttemptReport(
        key,
        phase,
        node,
        exit=status,
        cause=cause,
        why=clean(reason, 300).strip(),
        level=_LEVELS.get(values.get("level", "")),
        elapsed=_parse_centiseconds(values.get("took")),
        cpu=_parse_cpu(values.get("cpu", "")),
        memory=_parse_number(values.get("memory")),
        output=_parse_number(values.get("wrote")) or 0,
        files=_parse_number(values.get("files")),
        no_output=values.get("wrote") == "0",
        age=_parse_centiseconds(values.get("age")),
        is_continued="continued" in values,
        has_changes="changes" in values,
        was_disk_full="full" in values or cause is Cause.DISK,
        throttled=_parse_number(values.get("throttled")) or 0,
        is_by_owner=reason.startswith(BY_OWNER),
        survivors=describe_survivors(node, _parse_pids(values.get("survivors", ""))),
    )


def parse_files(lines: Sequence[bytes]) -> UnfetchedFiles:
    """Parse the lines of a report into the files that a job has left.

    The first line has their number and size, as in `... files=2 bytes=4096 why=`. Each further line has a name. Reports
    of older runners have none of this.
    """
    first_line = lines[0] if lines else b""
    pairs = first_line.decode("utf-8", "replace").partition(" why=")[0]
    values = _parse_pairs(pairs.split())
    count = _parse_number(values.get("files")) or 0
    size = _parse_number(values.get("bytes")) or 0

    name_lines = lines[1 : 1 + count]
    names = tuple(clean(line.decode("utf-8", "replace")) for line in name_lines)
    return UnfetchedFiles(names, count, size)


def _parse_pairs(words: list[str]) -> dict[str, str]:
    """Return the names and values of the words `NAME=VALUE`. Other words are ignored."""
    return dict(word.split("=", 1) for word in words if "=" in word)


def _parse_number(text: str | None) -> int | None:
    """Parse a whole number. Returns None if it is missing or invalid."""
    return int(text) if text and _NUMBER.fullmatch(text) else None


def _parse_centiseconds(text: str | None) -> float | None:
    """Parse centiseconds, and return seconds. Returns None if the number is missing or invalid."""
    centiseconds = _parse_number(text)
    return None if centiseconds is None else centiseconds / 100


def _parse_pids(text: str) -> list[int]:
    """Parse a list such as `12,34`. Invalid numbers are dropped."""
    numbers = map(_parse_number, text.split(","))
    return [number for number in numbers if number is not None]


def _parse_cpu(text: str) -> float | None:
    """Return the seconds of CPU time, or None if the text is invalid.

    The text has seconds, or the user and system time as the shell's `times` prints them (POSIX XCU).
    """
    if _SECONDS.fullmatch(text):
        return float(text)
    if match := _TIMES.fullmatch(text):
        user_minutes, user_seconds, system_minutes, system_seconds = match.groups()
        return int(user_minutes) * 60 + float(user_seconds) + int(system_minutes) * 60 + float(system_seconds)
    return None


def encode_limits(request: StartRequest, now: time.struct_time) -> str:
    """Return the last words of the request `start`: `WALL GRACE OUTPUT_LIMIT DISK LEVEL IDLE`.

    WALL is the time limit in centiseconds, or `-`. GRACE is in seconds, and the sizes are in bytes. IDLE is `-` unless
    this is an idle job.
    """
    spec = request.spec
    wall = "-"
    if spec.needs.wall is not None:
        centiseconds = _round_finite(spec.needs.wall * 100)
        wall = str(max(1, centiseconds))

    grace = _DEFAULT_GRACE
    idle_rules = "-"
    if spec.idle:
        grace = max(0, _round_finite(spec.idle.grace))
        idle_rules = _encode_idle_rules(spec.idle, now)
    return f"{wall} {grace} {spec.output_limit} {spec.needs.disk} {request.level.word} {idle_rules}"


def _encode_idle_rules(idle: Idle, now: time.struct_time) -> str:
    """Return `AFTER,LOAD,BATTERY,FREEZE,EVICT,UNTIL`.

    AFTER     the seconds without keyboard or mouse input that the job needs
    LOAD      the highest load per CPU from other programs, in thousandths
    BATTERY   1 if the job may run on battery power
    FREEZE    centiseconds from the owner's return until the job is frozen
    EVICT     centiseconds from then until it is terminated
    UNTIL     centiseconds that are left of the job's allowed hours, or `-` if it may run at any time
    """
    after = _round_finite(idle.after)
    load = _round_finite(idle.load * 1000)
    battery = int(idle.battery)
    freeze = _round_finite(idle.freeze * 100)
    evict = _round_finite(idle.evict * 100)
    until = "-"
    if idle.hours is not None:
        until = str(_count_seconds_left(idle.hours, now) * 100)
    return f"{after},{load},{battery},{freeze},{evict},{until}"


def _round_finite(value: float) -> int:
    """Round a value. Infinity, which stands for "never", becomes a number that a shell can compute with."""
    return round(min(value, 1e12))


def _to_millicores(cpus: float) -> int:
    """Convert CPUs to thousandths, rounding down. The small addition makes up for errors of floating point."""
    return int(cpus * 1000 + 1e-6)


def encode_needs(request: StartRequest, slots: float | None) -> str:
    """Return the resources that an attempt needs: `MILLICORES BYTES SLOTS [shared] [GPU...]`.

    `slots` is the number of CPUs that the node offers to jobs, or None for all. SLOTS has it in millicores, or is `-`.
    `shared` asks for only a part of a GPU.
    """
    needs = request.spec.needs
    # Needs are rounded down and slots up, so that rounding never rejects jobs that exactly fill a node.
    words = [str(_to_millicores(needs.cpus)), str(needs.memory)]
    words.append("-" if slots is None else str(math.ceil(slots * 1000)))
    if needs.gpu_share:
        words.append("shared")
    words.extend(map(str, request.gpus))
    return " ".join(words)


def encode_reservation(resources: Reservation) -> str:
    """Return the request `reserve MILLICORES BYTES GPUS`. GPUS is like `0+2`, or `-` for none."""
    millicores = _to_millicores(resources.cpus)
    gpus = "+".join(map(str, resources.gpus)) or "-"
    return f"reserve {millicores} {resources.memory} {gpus}"


def parse_reservation(text: str) -> Reservation | None:
    """Parse `QUEUE USER MILLICORES BYTES GPUS [ahead]`. Returns None if it is invalid.

    This says what a queue has reserved on the node. With `ahead`, that is for jobs that still wait.
    """
    match = _RESERVATION.fullmatch(text)
    if not match:
        return None

    gpus: tuple[int, ...] = ()
    if match["gpus"] != "-":
        numbers = map(int, match["gpus"].split("+"))
        gpus = tuple(dict.fromkeys(numbers))  # jobs that share a card each name it
    return Reservation(
        queue=match["queue"],
        user=clean(match["user"], 32),
        cpus=int(match["millicores"]) / 1000,
        memory=int(match["bytes"]),
        gpus=gpus,
        ahead=bool(match["ahead"]),
    )


def parse_policy(text: str) -> OwnerPolicy | None:
    """Parse the owner's limits: `MILLICORES BYTES SECONDS HOURS`. Returns None if they are invalid."""
    match = _POLICY.fullmatch(text)
    if not match:
        return None
    return OwnerPolicy(
        cpus=int(match["millicores"]) / 1000,
        memory=int(match["bytes"]),
        wall=int(match["seconds"]),
        hours=clean(match["hours"], 100),
    )


def encode_entry(request: StartRequest, entry: BacklogEntry, now: time.struct_time) -> str:
    """Return an attempt's entry for the backlog (backlog.sh): `POSITION,KIND,RETRIES,KEY HOURS [stored]`.

    The first word becomes the name of the entry's file. `now` is the controller's local time.
    """
    spec = request.spec
    key = request.key

    # The node starts entries in the order of their names: the highest priority first, then by job and element.
    inverted_priority = 1000 - entry.priority  # priorities go from -1000 to 1000
    index = key.id.index or 0
    position = f"{inverted_priority:04}{key.id.number:09}{index:09}"

    # Attempts of one kind have the same requirements. So if one does not fit on the node, none does.
    requirements = repr((spec.needs, spec.idle, request.level, request.gpus))
    kind = hashlib.sha256(requirements.encode()).hexdigest()[:8]

    hours = encode_hours(request, now)
    text = f"{position},{kind},{entry.retries},{key} {hours}"
    return f"{text} stored" if entry.is_stored else text


def encode_hours(request: StartRequest, now: time.struct_time) -> str:
    """Return an idle job's allowed hours for a backlog, as `SINCE,LENGTH`, or `-` if it may run at any time.

    SINCE is the number of seconds since they last began, by the controller's clock. LENGTH is in seconds too.
    """
    idle = request.spec.idle
    if not idle or not idle.hours:
        return "-"
    minutes_since = (_get_minute_of_day(now) - idle.hours.begin) % _DAY_MINUTES
    since = minutes_since * 60 + now.tm_sec
    length = _count_minutes(idle.hours.begin, idle.hours.end) * 60
    return f"{since},{length}"


def _count_seconds_left(hours: Hours, now: time.struct_time) -> int:
    """Return the seconds until the allowed hours end, or 0 outside them.

    This goes by the controller's clock, because the node's may be wrong.
    """
    minute = _get_minute_of_day(now)
    is_allowed_now = hours.holds(minute)
    if not is_allowed_now:
        return 0
    return _count_minutes(minute, hours.end) * 60 - now.tm_sec


def _get_minute_of_day(now: time.struct_time) -> int:
    return now.tm_hour * 60 + now.tm_min


def _count_minutes(begin: int, end: int) -> int:
    """Return the minutes from one minute of the day to another, also across midnight. Equal ones are a day apart."""
    return (end - begin) % _DAY_MINUTES or _DAY_MINUTES


def encode_text(text: bytes) -> list[bytes]:
    """Split a script into the lines that follow the request `text`.

    Each has a piece of the script after a sign: `=` if a line break follows that piece, and `-` if none does.
    """
    encoded: list[bytes] = []
    lines = text.split(b"\n")
    for number, line in enumerate(lines, start=1):
        while len(line) > CHUNK_BYTES:
            encoded.append(b"-" + line[:CHUNK_BYTES])
            line = line[CHUNK_BYTES:]

        has_line_break = number < len(lines)
        if has_line_break:
            encoded.append(b"=" + line)
        elif line:
            encoded.append(b"-" + line)
    return encoded


def batch_keys(keys: Sequence[AttemptKey]) -> Iterator[str]:
    """Join keys into batches that fit in one request."""
    for index in range(0, len(keys), KEYS_PER_REQUEST):
        yield " ".join(map(str, keys[index : index + KEYS_PER_REQUEST]))
