"""The client of one node's runner: a channel with requests, replies and events.

It does not reconnect. The node is untrusted: memory use is bounded, and only attempts started or polled on this channel are reported.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import contextlib
import getpass
import hashlib
import os
import re
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from secrets import token_hex

from ..._base.cancellation import time_limit
from ..._base.compat import renamed_keywords
from ...errors import Evidence, ShellError, SshError
from ...model import clean
from ...ops.audit.masking import mask_secrets
from ...ssh import Channel, Connection, quote
from ..engines.protocol import Reservation
from ..model import AttemptKey, AttemptReport, Cause, Phase, StartRequest, UnfetchedFiles
from ..summaries import summarise_command
from . import wire
from .command import build_scripts
from .installer import SHELL, build_install_command, build_script, build_serve_command
from .wire import BacklogEntry, Greeting, ReplyLine

GREETING_TIMEOUT = 60.0
"""Seconds. The first greeting after a boot probes each sandbox."""
REPLY_TIMEOUT = 30.0
"""Seconds."""
HEARTBEAT_INTERVAL = 10.0
"""Seconds. Keepers send events only to channels that made a request in the last 45 s."""
MAX_CACHED_SCRIPTS = 128
"""Number of scripts that the node's shell caches in memory."""
MAX_INLINE_OUTPUT = 4096
"""Output up to this size is included in the report."""
MAX_READ_BYTES = 256 << 10

MAX_REPLY_BYTES = 16 << 20
"""Enough for about 100,000 attempts."""

PROBING = "the node is still testing its sandboxes, which it does once per boot"

_HOME = re.compile(r"/[^\x00-\x1f\x7f]{1,1000}")


class ProbingError(ShellError):
    """The runner has not answered in time, because it is still testing the sandboxes."""


class _RunnerRequest:
    """A pending request. It remains if the caller is cancelled, so that the reply is not mistaken for noise."""

    def __init__(self) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.reply: list[bytes] = []
        self.data: list[bytes] | None = None
        """The data lines of a `read`."""
        self.size = 0
        """Bytes received."""


def _is_turned_away(report: AttemptReport) -> bool:
    """Not after a shutdown, when the node would no longer answer."""
    return report.cause is Cause.REFUSED or (report.cause is Cause.EVICTED and report.is_by_owner)


class RunnerClient:
    """Create it with `open`. Attempts continue after `close`."""

    def __init__(self, connection: Connection, node: str, queue: str) -> None:
        self.node = node
        self.queue = queue
        self.greeting = Greeting("", "")
        self._connection = connection
        self._channel: Channel | None = None
        self._nonce = token_hex(16)
        self._lines = wire.ReplySplitter(self._nonce)
        self._requests: dict[int, _RunnerRequest] = {}
        self._number = 0
        self._texts: OrderedDict[str, None] = OrderedDict()
        self._events: dict[AttemptKey, AttemptReport] = {}
        """Unread events. Only the latest per attempt is stored, to bound memory."""
        self._wake = asyncio.Event()
        self._running: set[AttemptKey] = set()
        self._killed: set[AttemptKey] = set()
        """Attempts that were removed while they ran. Only their survivors are of interest."""
        self._tails: set[asyncio.Task[None]] = set()
        self._absent = self._probing = False
        self._on_probe: Callable[[], object] | None = None
        self._error: SshError | None = None
        self._ended = asyncio.Event()
        self._heartbeat: asyncio.Task[None] | None = None

    @classmethod
    async def open(
        cls,
        connection: Connection,
        node: str,
        *,
        queue: str = "",
        shell: str = SHELL,
        on_probe: Callable[[], object] | None = None,
        controller: str = "",
    ) -> RunnerClient:
        """Connect to the runner, installing its script if needed. `on_probe` is called if it first tests its sandboxes. Raises SshError."""
        for fresh in (False, True):
            runner = cls(connection, node, queue)
            runner._on_probe = on_probe
            try:
                async with time_limit(GREETING_TIMEOUT):
                    await runner._greet(build_serve_command(queue, shell, controller))
                return runner
            except TimeoutError:
                await runner.close()
                if runner._probing:
                    raise ProbingError(f"{node}: {PROBING}") from None
                raise ShellError(f"{node}: the runner did not start within {GREETING_TIMEOUT:g} s") from None
            except SshError:
                await runner.close()
                if fresh or not runner._absent:
                    raise
            except BaseException:
                await runner.close()
                raise
            await runner._install()
        raise AssertionError("unreachable")

    async def _greet(self, command: str) -> None:
        self._channel = await self._connection.open(command, self)
        reply = await self._ask(f"hello {self._nonce} {_get_user_name()}")
        self.greeting = self._parse_greeting(reply)
        if not _HOME.fullmatch(self.greeting.home):
            raise ShellError(f"{self.node}: invalid greeting from the runner")
        self._heartbeat = asyncio.create_task(self._run_heartbeat())

    async def _install(self) -> None:
        done = await self._connection.run(build_install_command(), input=build_script(), timeout=REPLY_TIMEOUT)
        if done.exit_status:
            raise ShellError(
                f"{self.node}: cannot install the runner: {clean(done.stderr, 300) or f'exit status {done.exit_status}'}",
                evidence=Evidence(self.node, build_install_command(), done.exit_status, clean(done.stderr)),
            )

    def _parse_greeting(self, reply: list[bytes]) -> Greeting:
        values: dict[str, list[str]] = {}
        for line in reply[:200]:
            name, _, value = line.decode("utf-8", "replace").partition(" ")
            values.setdefault(name, []).append(value)
        first = {name: texts[0] for name, texts in values.items()}
        free = first.get("free", "")
        known = self.greeting
        policy = wire.parse_policy(first.get("policy", ""))
        return Greeting(
            boot=clean(first.get("boot", known.boot), 100),
            home=first.get("home", known.home),
            free=int(free) if re.fullmatch("[0-9]{1,18}", free) else None,
            levels="".join(f"{clean(line, 300)}\n" for line in values.get("level", [])[:64]) or known.levels,
            closed=clean(first.get("closed", ""), 300),
            idle_closed=clean(first.get("idle_closed", ""), 300),
            session_bound=clean(first.get("fleeting", known.session_bound), 300),
            reserved=_parse_reservations(reply),
            policy=policy and replace(policy, sandbox="sandbox" in first),
            is_lasting=known.is_lasting or "lasting" in first,
        )

    @property
    def is_open(self) -> bool:
        return self._channel is not None and not self._ended.is_set()

    def folder(self, key: AttemptKey) -> str:
        """Return the absolute spool directory of an attempt, valid until `keep` or `remove`."""
        return f"{self.greeting.home}/spool/{key}"

    # ---- requests ----

    @renamed_keywords(order="request")
    async def start(
        self,
        request: StartRequest,
        launcher: str,
        inputs: str = "",
        slots: float | None = None,
        entry: BacklogEntry | None = None,
        secrets: Mapping[str, str] | None = None,
    ) -> AttemptReport:
        """Start an attempt. Idempotent. Raises SshError.

        `launcher` and `inputs` are the sandbox and staging scripts. `slots` overrides the node's number of CPUs. Returns RUNNING (the end
        arrives through `reports`), the current state if it was started before, or ENDED with `Cause.REFUSED`. A rank waits for `release`.
        With an `entry` that is stored, the attempt stays WAITING instead of being refused.
        """
        self._running.add(request.key)  # its end may arrive before the reply
        args, before = self._encode_start(request, launcher, inputs, slots, entry)
        if secrets is not None:  # the text lasts for this request
            exports = "".join(f"export {quote(f'{name}={value}')}\n" for name, value in secrets.items())
            before = _encode_upload("secrets", os.fsencode(f"{exports}:")) + before
        for report in self._parse_reports(await self._ask(f"start {args}{' gated' * request.spec.has_ranks}", before)):
            if report.key == request.key:
                return await self._attach_output(report)
        raise self._fail(ShellError(f"{self.node}: invalid reply from the runner"))

    async def release(self, key: AttemptKey, variables: str) -> None:
        """Let a rank begin, after the shell text `variables`. Does nothing if it has begun. Raises SshError."""
        await self._ask(f"go {key} {self._upload_script(variables.encode())}")

    async def store(
        self, request: StartRequest, launcher: str, inputs: str, slots: float | None, entry: BacklogEntry
    ) -> list[AttemptReport]:
        """Add an attempt to the backlog, and return its state. The arguments are those of `start`. Raises SshError."""
        args, before = self._encode_start(request, launcher, inputs, slots, entry)
        return [
            report
            for report in self._parse_reports(await self._ask(f"store {args}", before))
            if report.key == request.key
        ]

    async def recall(self, keys: Sequence[AttemptKey]) -> list[AttemptReport]:
        """Take jobs out of the backlog, and return their states. Running ones go on, but are not repeated. Raises SshError."""
        return (await asyncio.gather(self._ask_in_batches("recall", keys), self.poll(keys)))[1]

    def _encode_start(
        self, request: StartRequest, launcher: str, inputs: str, slots: float | None, entry: BacklogEntry | None
    ) -> tuple[str, bytes]:
        """Send the scripts, and return the request's arguments and the lines that precede it."""
        scripts = build_scripts(request)
        names = [
            self._upload_script(text)
            for text in (
                launcher.encode("utf-8", "surrogateescape"),
                scripts.command,
                scripts.script,
                inputs.encode("utf-8", "surrogateescape"),
            )
        ]
        about = f"d {clean(mask_secrets(summarise_command(request.spec)), 300)}\n" if self.greeting.policy else ""
        about += f"e {wire.encode_entry(request, entry, time.localtime())}\n" if entry else ""
        return (
            f"{request.key} {' '.join(names)} {wire.encode_limits(request, time.localtime())}",
            b"x " + scripts.extra + f"\nn {wire.encode_needs(request, slots)}\n{about}".encode(),
        )

    async def poll(self, keys: Sequence[AttemptKey] | None = None) -> list[AttemptReport]:
        """Return the state of these attempts, or of all. Raises SshError."""
        if keys is None:
            listed = {report.key: report for report in self._parse_reports(await self._ask("list"))}
            waiting = {key: report for key, report in listed.items() if report.phase is Phase.WAITING}
            return [*waiting.values(), *await self.poll([key for key in listed if key not in waiting])]
        answers = await asyncio.gather(*(self._ask(f"poll {args}") for args in wire.batch_keys(keys)))
        reports = [report for reply in answers for report in self._parse_reports(reply)]
        asked = set(keys)
        attempt_reports = {report.key: report for report in reports if report.key in asked}
        self._running |= {
            key for key, report in attempt_reports.items() if report.phase in (Phase.RUNNING, Phase.FROZEN)
        }
        return list(await asyncio.gather(*map(self._attach_output, attempt_reports.values())))

    async def reports(self) -> AsyncIterator[AttemptReport]:
        """Yield events to a single reader: ends (once each), freezes and losses. Raises SshError if the channel fails; stops after `close`.

        With many concurrent starts, an attempt's end can arrive before its `start` returns.
        """
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._events:
                yield self._events.pop(next(iter(self._events)))
            if self._ended.is_set():
                if self._error is not None:
                    raise self._error
                return

    async def terminate(self, keys: Sequence[AttemptKey], grace: float) -> None:
        """Send SIGTERM, then SIGKILL after `grace` seconds. Raises SshError."""
        await self._ask_in_batches(f"end {max(0, round(grace))}", keys)

    async def interrupt(self, keys: Sequence[AttemptKey], grace: float) -> None:
        """Send SIGINT, and terminate after `grace` seconds. Raises SshError."""
        await self._ask_in_batches("interrupt", keys)
        await self.terminate(keys, grace)

    async def freeze(self, keys: Sequence[AttemptKey], frozen: bool) -> None:
        """Freeze or resume attempts. Raises SshError."""
        await self._ask_in_batches("freeze" if frozen else "thaw", keys)

    async def remove(self, keys: Sequence[AttemptKey]) -> None:
        """Remove attempts, killing those that run. Raises SshError."""
        self._killed |= self._running.intersection(keys)
        self._running -= set(keys)
        await self._ask_in_batches("forget", keys)

    async def keep(self, keys: Sequence[AttemptKey]) -> None:
        """Remove ended attempts except for their files. `poll` no longer reports them. Raises SshError."""
        await self._ask_in_batches("keep", keys)

    async def list_files(self, key: AttemptKey) -> tuple[str, UnfetchedFiles]:
        """Return the job directory of an ended attempt (empty if removed) and its remaining files. Raises SshError."""
        reply = [line.split(b" ", 1) for line in await self._ask(f"files {key}") if b" " in line]
        places = [place for place in ("spool", "kept") if [b"at", place.encode()] in reply]
        folder = f"{self.greeting.home}/{places[0]}/{key}/work" if places else ""
        return folder, wire.parse_files([rest for word, rest in reply if word == b"left"])

    async def find_checkpoint(self, key: AttemptKey) -> int:
        """Return the generation of the attempt's newest checkpoint; 0 if it has none. Raises SshError."""
        reply = b"".join(await self._ask(f"checkpoint {key}"))
        return int(reply) if re.fullmatch(rb"[0-9]{1,9}", reply) else 0

    async def read(self, key: AttemptKey, offset: int, limit: int) -> bytes:
        """Read up to 256 KiB of the log. A negative `offset` counts from the end. Raises SshError."""
        request = await self._request(f"read {key} {offset} {min(limit, MAX_READ_BYTES)}")
        return self._decode_data(request.data or [])

    async def beat(self) -> Greeting:
        """Refresh free space, opt-outs and reservations. Also runs automatically every 10 s. Raises SshError."""
        self.greeting = self._parse_greeting(await self._ask("beat"))
        return self.greeting

    async def reserve(self, reservation: Reservation) -> None:
        """Reserve resources for waiting jobs for ten seconds, and refresh the reservations of others. Raises SshError.

        This replaces the previous advance reservation; an empty one cancels it.
        """
        reply = await self._ask(wire.encode_reservation(reservation))
        self.greeting = replace(
            self.greeting, reserved=_parse_reservations(reply)
        )  # read after the await: a heartbeat may have updated it

    async def close(self) -> None:
        """Close the channel. Idempotent."""
        if self._heartbeat:
            self._heartbeat.cancel()
        for task in [*self._tails, *([self._heartbeat] if self._heartbeat else [])]:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError, SshError):
                await task
        if self._channel:
            self._channel.write(b"bye\n")
            self._channel.write_eof()
            self._channel.close()
        self._end(None)

    # ---- protocol ----

    async def _ask_in_batches(self, verb: str, keys: Sequence[AttemptKey]) -> None:
        await asyncio.gather(*(self._ask(f"{verb} {args}") for args in wire.batch_keys(keys)))

    async def _ask(self, args: str, before: bytes = b"") -> list[bytes]:
        return (await self._request(args, before)).reply

    async def _request(self, args: str, before: bytes = b"") -> _RunnerRequest:
        if self._channel is None or self._ended.is_set():
            raise self._error or ShellError(f"{self.node}: the runner's channel is closed")
        self._number += 1
        number = self._number
        request = self._requests[number] = _RunnerRequest()
        self._channel.write(before + f"{number} {args}\n".encode())
        try:
            async with time_limit(REPLY_TIMEOUT if self._heartbeat else None):
                await request.done
        except TimeoutError:
            raise self._fail(ShellError(f"{self.node}: the runner does not answer")) from None
        return request

    def _upload_script(self, text: bytes) -> str:
        """Send a script unless the node has cached it, and return its name."""
        if not text:
            return "0"
        name = hashlib.sha256(text).hexdigest()[:16]
        if name in self._texts:
            self._texts.move_to_end(name)
            return name
        assert self._channel is not None
        self._channel.write(_encode_upload(name, text))
        self._texts[name] = None
        if len(self._texts) > MAX_CACHED_SCRIPTS:
            old, _ = self._texts.popitem(last=False)
            self._channel.write(f"0 drop {old}\n".encode())
        return name

    def _parse_reports(self, reply: list[bytes]) -> list[AttemptReport]:
        return [report for line in reply if (report := wire.parse_report(line, self.node))]

    async def _attach_output(self, report: AttemptReport) -> AttemptReport:
        """Attach the output if it is short."""
        if report.phase is Phase.ENDED:
            self._running.discard(report.key)
            if 0 < report.output <= MAX_INLINE_OUTPUT and report.cause is not Cause.REFUSED:
                return replace(report, tail=(await self.read(report.key, 0, MAX_INLINE_OUTPUT))[:MAX_INLINE_OUTPUT])
        elif report.phase in (Phase.LOST, Phase.UNKNOWN):
            self._running.discard(report.key)
        return report

    async def _run_heartbeat(self) -> None:
        """Poll running attempts, because killed keepers send no event. The requests also mark the channel as alive."""
        try:
            while True:
                await asyncio.sleep(HEARTBEAT_INTERVAL)
                before = frozenset(self._running)
                await self.beat()
                answers = [await self._ask(f"poll {args}") for args in wire.batch_keys(list(before))]
                for report in (report for reply in answers for report in self._parse_reports(reply)):
                    if report.key in before and report.phase not in (Phase.RUNNING, Phase.FROZEN):
                        await self._emit(report)
        except SshError:
            return

    async def _emit(self, report: AttemptReport) -> None:
        if report.key in self._running:
            self._running.discard(report.key)  # report it only once
            with contextlib.suppress(SshError):
                if _is_turned_away(report):
                    await self.beat()  # refresh reservations and opt-outs before the job is placed again
                self._events[report.key] = await self._attach_output(report)
                self._wake.set()

    def _on_event(self, rest: bytes) -> None:
        report = wire.parse_report(rest, self.node)
        if report is None:
            return
        has_survived = report.key in self._killed and report.survivors
        if report.key not in self._running and not has_survived:
            return
        if report.phase is Phase.ENDED and (0 < report.output <= MAX_INLINE_OUTPUT or _is_turned_away(report)):
            task = asyncio.create_task(self._emit(report))
            self._tails.add(task)
            task.add_done_callback(self._tails.discard)
            return
        if report.phase in (Phase.ENDED, Phase.LOST):
            self._running.discard(report.key)
        self._events[report.key] = report
        self._wake.set()

    # ---- channel callbacks ----

    def received(self, data: bytes) -> None:
        try:
            for line in self._lines.feed(data):
                self._on_line(line)
        except SshError as error:
            self._fail(ShellError(f"{self.node}: {error.message}"))

    def closed(self, error: SshError | None) -> None:
        self._end(error or self._error or ShellError(f"{self.node}: the runner ended"))

    def _on_line(self, line: ReplyLine | bytes) -> None:
        if isinstance(line, ReplyLine):
            if line.number == 0:
                self._on_event(line.rest)
            elif request := self._requests.get(line.number):
                if line.rest == b".":
                    del self._requests[line.number]
                    if not request.done.done():
                        request.done.set_result(None)
                elif line.rest == b"data":
                    request.data = []
                elif request.size < MAX_REPLY_BYTES:
                    request.size += len(line.rest) + 64
                    request.reply.append(line.rest)
        elif reading := next((request for request in self._requests.values() if request.data is not None), None):
            reading.size += len(line)
            if reading.data is not None and reading.size < 4 * MAX_READ_BYTES:
                if not reading.done.done():
                    reading.data.append(line)
                self._lines.reset_noise()
        elif line == b"absent" and not self.greeting.home:
            self._absent = True
        elif line == b"probing" and not self._probing:
            self._probing = True
            if self._on_probe:
                self._on_probe()
        elif line.startswith(b"unfit ") and not self.greeting.home:
            self._fail(ShellError(f"{self.node}: cannot run jobs: {clean(line[6:], 300)}"))

    def _decode_data(self, lines: list[bytes]) -> bytes:
        """Decode base64, or the hexadecimal output of od."""
        try:
            if lines and lines[0].startswith(b" "):
                return bytes.fromhex(b"".join(lines).decode("ascii"))
            return base64.b64decode(b"".join(lines), validate=True)
        except (ValueError, binascii.Error):
            raise ShellError(f"{self.node}: invalid log data from the runner") from None

    def _fail(self, error: SshError) -> SshError:
        self._end(error)
        if self._channel:
            self._channel.close()
        return error

    def _end(self, error: SshError | None) -> None:
        if self._ended.is_set():
            return
        self._ended.set()
        self._error = error
        for request in self._requests.values():
            if not request.done.done():
                request.done.set_exception(error or ShellError(f"{self.node}: the runner's channel is closed"))
                request.done.exception()
        self._wake.set()


def _encode_upload(name: str, text: bytes) -> bytes:
    lines = wire.encode_text(text)
    return f"0 text {name} {len(lines)}\n".encode() + b"".join(line + b"\n" for line in lines)


def _parse_reservations(reply: list[bytes]) -> tuple[Reservation, ...]:
    lines = (line[9:].decode("utf-8", "replace") for line in reply[:200] if line.startswith(b"reserved "))
    return tuple(filter(None, map(wire.parse_reservation, lines)))


def _get_user_name() -> str:
    """Return the local user name, which nodes show to other users."""
    try:
        return re.sub(r"[^A-Za-z0-9._-]", "_", getpass.getuser())[:32] or "-"
    except (KeyError, OSError):
        return "-"
