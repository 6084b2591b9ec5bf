"""The client of one node's runner, the shell script that runs jobs there. wire.py describes their protocol.

The client has one channel to the runner, over which it sends requests and gets replies and events. It does not
reconnect. The node is untrusted: the client's memory use is bounded, and it reports only attempts that were started or
polled on this channel.

An attempt is one run of a job, and a keeper is the process that supervises it on the node. The backlog has the attempts
that a node starts by itself. A job on several nodes has one rank on each. Survivors are processes of a job that refuse
the keeper's signals. The spool is the node's directory with one folder for each attempt. The greeting is the node's
status, and a node's owner may set rules for the jobs on it, or opt out of them.

A request is a line `NUMBER VERB WORDS...`. Each line of its reply begins with a nonce, a random word that only this
channel knows, and the same number. A request with the number 0 gets no reply. Output without the nonce is noise.
"""

from __future__ import annotations

import asyncio
import base64
import binascii
import contextlib
import getpass
import hashlib
import itertools
import os
import re
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from secrets import token_hex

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
"""The most that one request reads of a job's log."""
MAX_REPLY_BYTES = 16 << 20
"""Enough for about 100,000 attempts."""

PROBING = "the node is still testing its sandboxes, which it does once per boot"

_MAX_DATA_BYTES = 4 * MAX_READ_BYTES
"""The limit for the encoded form of one read. The hexadecimal output of od takes three characters per byte."""
_LINE_OVERHEAD_BYTES = 64
"""What a line of a reply counts in addition to its length, so that short lines cannot fill the memory."""
_MAX_GREETING_LINES = 200
_MAX_LEVEL_LINES = 64
_HOME = re.compile(r"/[^\x00-\x1f\x7f]{1,1000}")
"""An absolute path without control characters."""
_ACTIVE_PHASES = (Phase.RUNNING, Phase.FROZEN)


class ProbingError(ShellError):
    """The runner has not answered in time, because it is still testing the sandboxes."""


class _RunnerRequest:
    """A pending request. It remains if the caller is cancelled, so that the reply is not mistaken for noise."""

    def __init__(self) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.reply: list[bytes] = []
        """The lines of the reply so far, without their nonce and number."""
        self.data: list[bytes] | None = None
        """The encoded lines of a log, once the reply to `read` has announced them."""
        self.size = 0
        """Bytes received."""


def _is_turned_away(report: AttemptReport) -> bool:
    """Return whether the node has refused the attempt, or its owner's rules have evicted it.

    An eviction by a shutdown does not count, because the node would no longer answer a question about its state.
    """
    return report.cause is Cause.REFUSED or (report.cause is Cause.EVICTED and report.is_by_owner)


def _has_short_output(report: AttemptReport) -> bool:
    """Whether the attempt has printed something, but so few bytes that its report should include them."""
    return 0 < report.output <= MAX_INLINE_OUTPUT


class RunnerClient:
    """A channel to the runner on one node, through which attempts are started, controlled and watched.

    Create it with `open`. Attempts continue after `close`.
    """

    def __init__(self, connection: Connection, node: str, queue: str) -> None:
        self.node = node
        self.queue = queue
        self.greeting = Greeting("", "")
        """The node's latest status. Its `home` is empty until the runner has answered."""
        self._connection = connection
        self._channel: Channel | None = None
        self._nonce = token_hex(16)
        self._splitter = wire.ReplySplitter(self._nonce)
        self._requests: dict[int, _RunnerRequest] = {}
        """The pending requests, by their numbers."""
        self._number = 0
        """The number of the latest request."""
        self._cached_scripts: OrderedDict[str, None] = OrderedDict()
        """The names of the scripts that the node has, the least recently used first."""

        self._events: dict[AttemptKey, AttemptReport] = {}
        """Unread events. Only the latest per attempt is stored, to bound memory."""
        self._wake = asyncio.Event()
        """Set when there is a new event, or the channel has ended."""
        self._running: set[AttemptKey] = set()
        """Attempts whose end has not been reported yet."""
        self._killed: set[AttemptKey] = set()
        """Attempts that were removed while they ran. Only their survivors are of interest."""
        self._emitting_tasks: set[asyncio.Task[None]] = set()
        """Tasks that ask the node for more before they pass on an event."""

        self._is_absent = False
        """Whether the node has said that the runner is not installed."""
        self._is_probing = False
        """Whether the node has said that it tests its sandboxes first."""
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
        """Connect to the runner, and install its script first if needed. Raises SshError.

        `node` is the node's name, `queue` the id of our job queue, and `shell` the shell that runs the runner.
        `controller` is `EPOCH NAME` for a queue that was adopted from another controller. `on_probe` is called if the
        node first tests its sandboxes.
        """
        # If the first try finds no runner, install it and try once more.
        for has_installed in (False, True):
            runner = cls(connection, node, queue)
            runner._on_probe = on_probe
            try:
                async with asyncio.timeout(GREETING_TIMEOUT):
                    await runner._greet(build_serve_command(queue, shell, controller))
                return runner
            except TimeoutError:
                await runner.close()
                if runner._is_probing:
                    raise ProbingError(f"{node}: {PROBING}") from None
                raise ShellError(f"{node}: the runner did not start within {GREETING_TIMEOUT:g} s") from None
            except SshError:
                await runner.close()
                if has_installed or not runner._is_absent:
                    raise
            except BaseException:
                await runner.close()
                raise
            # Only the first try gets here, and only if the node has said that the runner is not installed.
            await runner._install()
        raise AssertionError("unreachable")

    async def _greet(self, command: str) -> None:
        """Open the channel with this command, get the node's greeting, and start the heartbeat."""
        self._channel = await self._connection.open(command, self)  # it will call our `received` and `closed`
        user = _get_user_name()
        reply = await self._ask(f"hello {self._nonce} {user}")
        self.greeting = _parse_greeting(reply, self.greeting)
        if not _HOME.fullmatch(self.greeting.home):
            raise ShellError(f"{self.node}: invalid greeting from the runner")
        self._heartbeat = asyncio.create_task(self._run_heartbeat())

    async def _install(self) -> None:
        """Send the runner's script to the node. Raises SshError."""
        command = build_install_command()
        done = await self._connection.run(command, input=build_script(), timeout=REPLY_TIMEOUT)
        if done.exit_status:
            reason = clean(done.stderr, 300) or f"exit status {done.exit_status}"
            evidence = Evidence(
                node=self.node, command=command, exit_status=done.exit_status, stderr=clean(done.stderr)
            )
            raise ShellError(f"{self.node}: cannot install the runner: {reason}", evidence=evidence)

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
        """Start an attempt, unless it was started before, and return its state. Raises SshError.

        `launcher` and `inputs` are the shell texts that set up its sandbox and place its inputs. `slots` overrides the
        node's number of CPUs. With an `entry`, the node may repeat the job by itself. `secrets` are variables for the
        job, by name.

        A new attempt is RUNNING, and its end arrives through `reports`. A rank waits for `release`. If the node refuses
        the attempt, it is ENDED with `Cause.REFUSED`, or stays WAITING if its `entry` is stored.
        """
        self._running.add(request.key)  # its end may arrive before the reply
        arguments, preceding_lines = self._prepare_start(request, launcher, inputs, slots, entry)
        if secrets is not None:
            preceding_lines = _encode_secrets(secrets) + preceding_lines
        if request.spec.has_ranks:
            arguments += " gated"  # the command does not begin before `release`

        reply = await self._ask(f"start {arguments}", preceding_lines)
        for report in self._parse_reports(reply):
            if report.key == request.key:
                return await self._complete_report(report)
        raise self._fail(ShellError(f"{self.node}: invalid reply from the runner"))

    def preload(self, request: StartRequest, launcher: str) -> None:
        """Send the long texts of an attempt before its `start`, because the node's shell needs a while to read them."""
        self._upload_script(launcher.encode("utf-8", "surrogateescape"))
        self._upload_script(build_scripts(request).command)

    async def release(self, key: AttemptKey, variables: str) -> None:
        """Let a rank begin, after the shell text `variables`. Does nothing if it has begun. Raises SshError."""
        name = self._upload_script(variables.encode())
        await self._ask(f"go {key} {name}")

    async def store(
        self, request: StartRequest, launcher: str, inputs: str, slots: float | None, entry: BacklogEntry
    ) -> list[AttemptReport]:
        """Add an attempt to the backlog, and return its state. The arguments are those of `start`. Raises SshError."""
        arguments, preceding_lines = self._prepare_start(request, launcher, inputs, slots, entry)
        reply = await self._ask(f"store {arguments}", preceding_lines)
        return [report for report in self._parse_reports(reply) if report.key == request.key]

    async def recall(self, keys: Sequence[AttemptKey]) -> list[AttemptReport]:
        """Take jobs out of the backlog, and return their states. Raises SshError.

        Running ones go on, but the node does not repeat them.
        """
        # The poll is sent right after the recall, without waiting for its reply.
        _, reports = await asyncio.gather(self._ask_in_batches("recall", keys), self.poll(keys))
        return reports

    def _prepare_start(
        self, request: StartRequest, launcher: str, inputs: str, slots: float | None, entry: BacklogEntry | None
    ) -> tuple[str, bytes]:
        """Upload an attempt's scripts, and return the two parts of a request `start` or `store`.

        These are its arguments, and the lines that must precede it. Each of those begins with a letter: `x` for the
        attempt's own variables, `n` for its needs, `d` for a description, and `e` for its entry in the backlog.
        """
        scripts = build_scripts(request)
        texts = (
            launcher.encode("utf-8", "surrogateescape"),
            scripts.command,
            scripts.script,
            inputs.encode("utf-8", "surrogateescape"),
        )
        names = " ".join(self._upload_script(text) for text in texts)
        limits = wire.encode_limits(request, time.localtime())

        needs = wire.encode_needs(request, slots)
        lines = f"n {needs}\n"
        if self.greeting.policy:  # then the node logs the job for its owner
            description = clean(mask_secrets(summarise_command(request.spec)), 300)
            lines += f"d {description}\n"
        if entry:
            encoded_entry = wire.encode_entry(request, entry, time.localtime())
            lines += f"e {encoded_entry}\n"
        arguments = f"{request.key} {names} {limits}"
        variables_line = b"x " + scripts.extra + b"\n"
        return arguments, variables_line + lines.encode()

    async def poll(self, keys: Sequence[AttemptKey] | None = None) -> list[AttemptReport]:
        """Return the state of these attempts, or of all that the node has. Raises SshError.

        Those that are running or frozen are watched from now on, so their ends arrive through `reports`.
        """
        if keys is None:
            return await self._poll_all()

        replies = await asyncio.gather(*(self._ask(f"poll {batch}") for batch in wire.batch_keys(keys)))
        asked = set(keys)
        reports = {report.key: report for report in self._parse_reports(*replies) if report.key in asked}
        self._running |= {key for key, report in reports.items() if report.phase in _ACTIVE_PHASES}
        return list(await asyncio.gather(*map(self._complete_report, reports.values())))

    async def _poll_all(self) -> list[AttemptReport]:
        """List the node's attempts, and poll those that are not waiting, because the list has no details."""
        reply = await self._ask("list")
        listed = {report.key: report for report in self._parse_reports(reply)}
        waiting = [report for report in listed.values() if report.phase is Phase.WAITING]
        started = [key for key, report in listed.items() if report.phase is not Phase.WAITING]
        return waiting + await self.poll(started)

    async def reports(self) -> AsyncIterator[AttemptReport]:
        """Yield events: each attempt's end, once, and its freezes and losses. There must be only one reader.

        Raises SshError if the channel fails, and stops after `close`. With many concurrent starts, an attempt's end can
        arrive before its `start` returns.
        """
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._events:
                oldest = next(iter(self._events))
                yield self._events.pop(oldest)
            if self._ended.is_set():
                if self._error is not None:
                    raise self._error
                return

    async def terminate(self, keys: Sequence[AttemptKey], grace: float) -> None:
        """Send SIGTERM, then SIGKILL after `grace` seconds. Raises SshError."""
        seconds = max(0, round(grace))
        await self._ask_in_batches(f"end {seconds}", keys)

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
        """Return the directory in which an ended attempt has run, and the files that remain there. Raises SshError.

        The directory is empty text if the attempt has been removed.
        """
        # The reply says where the attempt is: `at spool`, or `at kept` after `keep`. Then it has each line of the
        # attempt's report, after the word `left`.
        reply = await self._ask(f"files {key}")
        if b"at spool" in reply:
            folder = f"{self.greeting.home}/spool/{key}/work"
        elif b"at kept" in reply:
            folder = f"{self.greeting.home}/kept/{key}/work"
        else:
            folder = ""
        report_lines = [line.removeprefix(b"left ") for line in reply if line.startswith(b"left ")]
        return folder, wire.parse_files(report_lines)

    async def find_checkpoint(self, key: AttemptKey) -> int:
        """Return the serial number of the attempt's newest checkpoint, or 0 if it has none. Raises SshError.

        A checkpoint is a saved state of the job's files, from which a later attempt can continue.
        """
        reply = b"".join(await self._ask(f"checkpoint {key}"))
        return int(reply) if re.fullmatch(rb"[0-9]{1,9}", reply) else 0

    async def read(self, key: AttemptKey, offset: int, limit: int) -> bytes:
        """Read up to 256 KiB of the log. A negative `offset` counts from the end. Raises SshError."""
        size = min(limit, MAX_READ_BYTES)
        request = await self._request(f"read {key} {offset} {size}")
        return self._decode_data(request.data or [])

    async def beat(self) -> Greeting:
        """Refresh free space, opt-outs and reservations. Also runs automatically every 10 s. Raises SshError."""
        reply = await self._ask("beat")
        self.greeting = _parse_greeting(reply, self.greeting)
        return self.greeting

    async def reserve(self, reservation: Reservation) -> None:
        """Reserve resources for waiting jobs, for ten seconds. Raises SshError.

        This replaces the previous advance reservation, and an empty one cancels it. It also refreshes what `greeting`
        says about the reservations of others.
        """
        reply = await self._ask(wire.encode_reservation(reservation))
        # Read the greeting only after the await, because a heartbeat may have updated it.
        self.greeting = replace(self.greeting, reserved=_parse_reservations(reply))

    async def close(self) -> None:
        """Close the channel. It is harmless to do so twice."""
        tasks = list(self._emitting_tasks)
        if self._heartbeat:
            self._heartbeat.cancel()  # at once, so that it starts nothing while we wait for the others
            tasks.append(self._heartbeat)
        for task in tasks:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError, SshError):
                await task

        if self._channel:
            self._channel.write(b"bye\n")
            self._channel.write_eof()
            self._channel.close()
        self._end(error=None)

    # ---- protocol ----

    async def _ask_in_batches(self, verb: str, keys: Sequence[AttemptKey]) -> None:
        """Send a request about many attempts, split into several if needed, and wait for all replies."""
        await asyncio.gather(*(self._ask(f"{verb} {batch}") for batch in wire.batch_keys(keys)))

    async def _ask(self, words: str, preceding_lines: bytes = b"") -> list[bytes]:
        """Send a request, and return the lines of its reply."""
        request = await self._request(words, preceding_lines)
        return request.reply

    async def _request(self, words: str, preceding_lines: bytes = b"") -> _RunnerRequest:
        """Send a request, and return it once its reply is complete. A reply that is too late ends the channel."""
        if self._channel is None or self._ended.is_set():
            raise self._error or ShellError(f"{self.node}: the runner's channel is closed")
        self._number += 1
        request = _RunnerRequest()
        self._requests[self._number] = request
        self._channel.write(preceding_lines + f"{self._number} {words}\n".encode())

        # Before the heartbeat starts, this is the greeting, for which `open` has its own limit.
        timeout = REPLY_TIMEOUT if self._heartbeat else None
        try:
            async with asyncio.timeout(timeout):
                await request.done
        except TimeoutError:
            raise self._fail(ShellError(f"{self.node}: the runner does not answer")) from None
        return request

    def _upload_script(self, text: bytes) -> str:
        """Send a script unless the node has cached it, and return its name. The name of an empty one is `0`."""
        if not text:
            return "0"
        name = hashlib.sha256(text).hexdigest()[:16]
        if name in self._cached_scripts:
            self._cached_scripts.move_to_end(name)
            return name

        assert self._channel is not None
        self._channel.write(_encode_upload(name, text))
        self._cached_scripts[name] = None
        if len(self._cached_scripts) > MAX_CACHED_SCRIPTS:
            oldest, _ = self._cached_scripts.popitem(last=False)
            self._channel.write(f"0 drop {oldest}\n".encode())
        return name

    def _parse_reports(self, *replies: list[bytes]) -> list[AttemptReport]:
        """Return the reports in the lines of these replies. Invalid lines are dropped."""
        reports = [wire.parse_report(line, self.node) for line in itertools.chain(*replies)]
        return [report for report in reports if report]

    async def _complete_report(self, report: AttemptReport) -> AttemptReport:
        """Return the report. If the attempt has run to an end with a short output, read that and add it as `tail`.

        An attempt that is over is no longer watched.
        """
        if report.phase in (Phase.ENDED, Phase.LOST, Phase.UNKNOWN):
            self._running.discard(report.key)
        if report.phase is Phase.ENDED and _has_short_output(report) and report.cause is not Cause.REFUSED:
            output = await self.read(report.key, offset=0, limit=MAX_INLINE_OUTPUT)
            return replace(report, tail=output[:MAX_INLINE_OUTPUT])
        return report

    async def _run_heartbeat(self) -> None:
        """Refresh the greeting and poll the running attempts regularly, until the channel fails.

        The polls are needed because a killed keeper sends no event. The requests also mark the channel as alive.
        """
        try:
            while True:
                await asyncio.sleep(HEARTBEAT_INTERVAL)
                watched = frozenset(self._running)
                await self.beat()
                replies = [await self._ask(f"poll {batch}") for batch in wire.batch_keys(list(watched))]
                for report in self._parse_reports(*replies):
                    if report.key in watched and report.phase not in _ACTIVE_PHASES:
                        await self._emit_end(report)
        except SshError:
            return

    async def _emit_end(self, report: AttemptReport) -> None:
        """Complete the report of an attempt that no longer runs, and pass it to `reports`. Does so only once."""
        if report.key not in self._running:
            return
        self._running.discard(report.key)
        with contextlib.suppress(SshError):
            if _is_turned_away(report):
                await self.beat()  # refresh reservations and opt-outs before the job is placed again
            self._events[report.key] = await self._complete_report(report)
            self._wake.set()

    def _on_event(self, text: bytes) -> None:
        """Pass a keeper's event to `reports`, if it is about an attempt that we watch."""
        report = wire.parse_report(text, self.node)
        if report is None:
            return
        has_survived = report.key in self._killed and report.survivors
        if report.key not in self._running and not has_survived:
            return

        # `_emit_end` has to ask the node for the output or for its status. This callback cannot wait for that.
        needs_requests = _has_short_output(report) or _is_turned_away(report)
        if report.phase is Phase.ENDED and needs_requests:
            task = asyncio.create_task(self._emit_end(report))
            self._emitting_tasks.add(task)
            task.add_done_callback(self._emitting_tasks.discard)
            return

        if report.phase in (Phase.ENDED, Phase.LOST):
            self._running.discard(report.key)
        self._events[report.key] = report
        self._wake.set()

    # ---- channel callbacks ----

    def received(self, data: bytes) -> None:
        """Handle output of the runner. The channel calls this."""
        try:
            for line in self._splitter.feed(data):
                if isinstance(line, ReplyLine):
                    self._on_reply_line(line)
                else:
                    self._on_other_line(line)
        except SshError as error:
            self._fail(ShellError(f"{self.node}: {error.message}"))

    def closed(self, error: SshError | None) -> None:
        """Fail all pending requests. The channel calls this when it has closed."""
        self._end(error or self._error or ShellError(f"{self.node}: the runner ended"))

    def _on_reply_line(self, line: ReplyLine) -> None:
        """Handle a line with the nonce: an event, or a part of the reply to a request."""
        is_event = line.number == 0
        if is_event:
            self._on_event(line.rest)
            return
        request = self._requests.get(line.number)
        if request is None:
            return

        if line.rest == b".":  # the end of the reply
            del self._requests[line.number]
            if not request.done.done():
                request.done.set_result(None)
        elif line.rest == b"data":  # the lines of a log follow, without the nonce
            request.data = []
        elif request.size < MAX_REPLY_BYTES:
            request.size += len(line.rest) + _LINE_OVERHEAD_BYTES
            request.reply.append(line.rest)

    def _on_other_line(self, line: bytes) -> None:
        """Handle a line without the nonce: a part of a log, or a message from the runner's start. Ignores others."""
        for request in self._requests.values():
            if request.data is not None:  # this request is receiving a log
                self._add_data(request, line)
                return

        # At its start, the node may say `absent` (the runner is not installed), `probing` (it tests its sandboxes
        # first) or `unfit REASON` (it cannot run jobs).
        is_greeted = bool(self.greeting.home)
        if line == b"absent" and not is_greeted:
            self._is_absent = True
        elif line == b"probing" and not self._is_probing:
            self._is_probing = True
            if self._on_probe:
                self._on_probe()
        elif line.startswith(b"unfit ") and not is_greeted:
            reason = clean(line.removeprefix(b"unfit "), 300)
            self._fail(ShellError(f"{self.node}: cannot run jobs: {reason}"))

    def _add_data(self, request: _RunnerRequest, line: bytes) -> None:
        """Add a line of a log to the request that reads it. Beyond the limit, lines count as noise."""
        assert request.data is not None
        request.size += len(line)
        if request.size >= _MAX_DATA_BYTES:
            return
        if not request.done.done():  # otherwise, its caller was cancelled
            request.data.append(line)
        # The line has no nonce, so the splitter has counted it as noise. Too much noise would close the channel.
        self._splitter.reset_noise()

    def _decode_data(self, lines: list[bytes]) -> bytes:
        """Decode the lines of a log: base64, or the hexadecimal output of od, whose lines begin with a space."""
        try:
            if lines and lines[0].startswith(b" "):
                return bytes.fromhex(b"".join(lines).decode("ascii"))
            return base64.b64decode(b"".join(lines), validate=True)
        except ValueError, binascii.Error:
            raise ShellError(f"{self.node}: invalid log data from the runner") from None

    def _fail(self, error: SshError) -> SshError:
        """Close the channel because of this error, and return the error for the caller to raise."""
        self._end(error)
        if self._channel:
            self._channel.close()
        return error

    def _end(self, error: SshError | None) -> None:
        """Record that the channel has ended, fail the pending requests, and wake `reports`. None is a normal end."""
        if self._ended.is_set():
            return
        self._ended.set()
        self._error = error
        for request in self._requests.values():
            if not request.done.done():
                request.done.set_exception(error or ShellError(f"{self.node}: the runner's channel is closed"))
                request.done.exception()  # so that asyncio does not warn if nobody waits for it
        self._wake.set()


def _encode_upload(name: str, text: bytes) -> bytes:
    """Return the request that stores a script on the node under this name. It gets no reply."""
    lines = wire.encode_text(text)
    return f"0 text {name} {len(lines)}\n".encode() + b"".join(line + b"\n" for line in lines)


def _encode_secrets(secrets: Mapping[str, str]) -> bytes:
    """Return the request that stores a script which exports these secrets. The node forgets it after the next start."""
    assignments = [quote(f"{name}={value}") for name, value in secrets.items()]
    exports = "".join(f"export {assignment}\n" for assignment in assignments)
    # The command `:` does nothing. With it, the script is never empty, which would mean that the job has no secrets.
    return _encode_upload("secrets", os.fsencode(f"{exports}:"))


def _parse_greeting(reply: list[bytes], previous: Greeting) -> Greeting:
    """Parse the lines `NAME VALUE` of the reply to `hello` or `beat`.

    The reply to `beat` lacks what never changes, so that comes from the previous greeting. The lines are:

        boot ID, home PATH, free BYTES     the boot id, the runner's directory, and the free space there
        level TEXT                         one line of the output of the sandbox probe
        closed WHY, idle_closed WHY        the owner rejects all jobs, or those for idle nodes
        policy LIMITS, sandbox required    the owner's limits, and that jobs must run in a sandbox
        fleeting WHY                       jobs end with the connection
        lasting                            a backlog resumes after a reboot
        reserved ...                       one queue's reservation
    """
    values: dict[str, str] = {}
    level_lines = []
    for line in reply[:_MAX_GREETING_LINES]:
        name, _, value = line.decode("utf-8", "replace").partition(" ")
        values.setdefault(name, value)
        if name == "level":
            level_lines.append(value)

    levels = "".join(clean(line, 300) + "\n" for line in level_lines[:_MAX_LEVEL_LINES])
    free = values.get("free", "")
    policy = wire.parse_policy(values.get("policy", ""))
    if policy:
        policy = replace(policy, sandbox="sandbox" in values)
    return Greeting(
        boot=clean(values.get("boot", previous.boot), 100),
        home=values.get("home", previous.home),
        free=int(free) if re.fullmatch("[0-9]{1,18}", free) else None,
        levels=levels or previous.levels,
        closed=clean(values.get("closed", ""), 300),
        idle_closed=clean(values.get("idle_closed", ""), 300),
        session_bound=clean(values.get("fleeting", previous.session_bound), 300),
        reserved=_parse_reservations(reply),
        policy=policy,
        is_lasting=previous.is_lasting or "lasting" in values,
    )


def _parse_reservations(reply: list[bytes]) -> tuple[Reservation, ...]:
    """Parse the lines `reserved ...` of a reply. Invalid ones are dropped."""
    reservations = []
    for line in reply[:_MAX_GREETING_LINES]:
        if not line.startswith(b"reserved "):
            continue
        text = line.removeprefix(b"reserved ").decode("utf-8", "replace")
        reservation = wire.parse_reservation(text)
        if reservation:
            reservations.append(reservation)
    return tuple(reservations)


def _get_user_name() -> str:
    """Return the local user name, which nodes show to other users, or `-` if it is unknown.

    It becomes part of file names there, so unusual characters are replaced.
    """
    try:
        return re.sub(r"[^A-Za-z0-9._-]", "_", getpass.getuser())[:32] or "-"
    except KeyError, OSError:
        return "-"
