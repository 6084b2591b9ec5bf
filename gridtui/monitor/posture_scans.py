"""Query the posture of nodes and store their answers, in one JSON file per inventory.

A node's *posture* is how securely it is configured. Its *answer* (`Scan`) is the parsed output of the posture script,
which `gridtui.monitor.posture` turns into a *report*. *Drift* is the difference between a node's last two answers.
`every` is the seconds between a node's regular queries.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base import store
from ..errors import LockedError, ShellError, SshError, StateError
from ..model import Node, Unsupported
from ..settings import PostureSettings
from . import posture, posture_schedule
from .channel import SHELL_HINT
from .posture import PostureDrift, PostureReport, Scan, Services
from .posture.findings import keep_unverified_findings
from .posture.model import Posture

if TYPE_CHECKING:
    from ..ssh import Connection, Pool

SCHEMA = 1
MAX_CONCURRENT = 64
_MIN_QUERY_TIME = 5.0
"""Seconds needed to start a query; an aborted one loads the node for nothing."""
_LOCK_TIMEOUT = 10.0
"""Seconds."""


@dataclass(frozen=True, slots=True)
class PostureReply:
    """The answer or error of one query, with its cost."""

    answer: Scan | None = None
    error: str = ""
    layer: str | None = None
    seconds: float = 0.0
    bytes: int = 0


async def query_posture(
    node: Node, connection: Connection, known: Scan | None, *, sudo: bool, timeout: float = posture.TIMEOUT
) -> PostureReply:
    """Run the posture script on a node. Errors are part of the result.

    `known` is the node's last answer. Its list of services, which is slow to get, is reused if the node finds the same
    checksum. `sudo` lets the script try `sudo -n`.
    """
    known_services = None
    if known and isinstance(known.services, Services):
        known_services = known.services
    checksum = known_services.checksum if known_services else ""
    nonce = posture.new_nonce()  # a random text that marks the lines of the reply
    script = posture.script(nonce, sudo=sudo, services=checksum)

    started = time.monotonic()
    try:
        result = await connection.run(posture.COMMAND, input=script, timeout=timeout, limit=posture.LIMIT)
    except SshError as error:
        return PostureReply(error=str(error), layer=error.layer, seconds=time.monotonic() - started)

    answer = posture.parse(result.stdout, nonce, time.time(), known_services)
    seconds = time.monotonic() - started
    if answer is None:
        failure = ShellError("unexpected reply to the posture query", hint=SHELL_HINT)
        return PostureReply(error=str(failure), layer=failure.layer, seconds=seconds, bytes=len(result.stdout))
    return PostureReply(answer, seconds=seconds, bytes=len(result.stdout))


async def _connect_and_query(
    node: Node, pool: Pool, known: Scan | None, *, sudo: bool, gate: asyncio.Semaphore
) -> PostureReply:
    """Log in to a node and query its posture. Errors are part of the result.

    `gate` limits the queries that run at once. The login comes before it, so that an unreachable node holds no slot.
    """
    try:
        connection = await pool.connect(node)
    except SshError as error:
        return PostureReply(error=str(error), layer=error.layer)
    async with gate:
        return await query_posture(node, connection, known, sudo=sudo)


def get_accepted(node: Node) -> frozenset[str]:
    """Return the ids of the findings that the user accepts: `gridtui_posture_accept`, which is a list or a text."""
    value = node.vars.get("gridtui_posture_accept")
    if isinstance(value, str):
        return frozenset(value.replace(",", " ").split())
    if isinstance(value, list | tuple):
        return frozenset(item for item in value if isinstance(item, str))
    return frozenset()


@dataclass(slots=True)
class _Answers:
    """A node's last answer, and the earlier ones that drift needs."""

    answer: Scan
    before: Scan | None = None
    """The answer that `answer` is compared with."""
    last_as_root: Scan | None = None
    """The last answer of a scan as root. It is kept only while `answer` is from a scan without root."""

    def followed_by(self, new: Scan) -> _Answers:
        """Return the answers after a new scan.

        A scan as root is compared with the last one as root. Otherwise, a scan without root between the two would hide
        all changes that only root can see.
        """
        last_as_root = self.answer if self.answer.privileged else self.last_as_root
        if new.privileged:
            return _Answers(new, before=last_as_root or self.answer)
        return _Answers(new, before=self.answer, last_as_root=last_as_root)


class PostureStore:
    """The stored answers of one inventory. `add` new answers, then `save` them."""

    def __init__(self, nodes: Mapping[str, Node], file: Path | None) -> None:
        """Read `file`; with None, nothing is stored. Raises StateError."""
        self._nodes = nodes
        self._file = file
        self._added: dict[str, _Answers] = {}
        """The answers that are new in this process."""
        self._stored: dict[str, dict[str, Any]] = self._read(file) if file else {}
        """The JSON of each node in the file."""
        self._parsed: dict[str, _Answers | None] = {}
        """The stored answers. They are parsed on demand, because a check of thousands of nodes compares only a few."""

    @staticmethod
    def _read(file: Path) -> dict[str, dict[str, Any]]:
        """Return the JSON of each node in the file; nothing if it has another format. Raises StateError."""
        document = store.read_json(file)
        if not isinstance(document, dict) or document.get("schema") != SCHEMA:
            return {}
        nodes = document.get("nodes")
        if not isinstance(nodes, dict):
            return {}
        return {name: item for name, item in nodes.items() if isinstance(item, dict)}

    def _find_answers(self, name: str) -> _Answers | None:
        """Return a node's answers, whether they are new or stored; None if it has none."""
        if name in self._added:
            return self._added[name]
        if name not in self._parsed:
            item = self._stored.get(name, {})
            answer = posture.from_json(item.get("answer"))
            if answer:
                before = posture.from_json(item.get("before"))
                last_as_root = posture.from_json(item.get("last_as_root"))
                self._parsed[name] = _Answers(answer, before, last_as_root)
            else:
                self._parsed[name] = None
        return self._parsed[name]

    def answer(self, name: str) -> Scan | None:
        """Return a node's last answer; None if it has none."""
        entry = self._find_answers(name)
        return entry.answer if entry else None

    def has_answer_as_root(self, name: str) -> bool:
        """Whether any scan of a node has run as root, even if later ones have not."""
        entry = self._find_answers(name)
        return entry is not None and (entry.answer.privileged or entry.last_as_root is not None)

    def get_stored_time(self, name: str) -> float:
        """Return the time of a node's stored answer, or 0 if it has none. This is much faster than `answer`."""
        answer = self._stored.get(name, {}).get("answer")
        scanned_at = answer.get("time") if isinstance(answer, dict) else None
        return scanned_at if isinstance(scanned_at, int | float) else 0.0

    def is_newer_than(self, name: str, seconds: float) -> bool:
        """Whether the last answer is less than `seconds` old."""
        answer = self.answer(name)
        return answer is not None and 0 <= time.time() - answer.time < seconds

    def add(self, name: str, answer: Scan) -> None:
        """Make this a node's last answer. It is not stored until `save`."""
        earlier = self._find_answers(name)
        self._added[name] = earlier.followed_by(answer) if earlier else _Answers(answer)

    def build_report(self, name: str) -> PostureReport:
        """Return the report for the node's last answer, or one with an error if there is none."""
        entry = self._find_answers(name)
        if entry is None:
            return PostureReport(name, error="not checked yet")
        assessment = self._assess(name, entry)
        return PostureReport(name, assessment, self._find_drift(name, entry), fresh=name in self._added)

    def _assess(self, name: str, entry: _Answers) -> Posture:
        """Assess a node's last answer. A finding does not end merely because that scan had no root."""
        accepted = get_accepted(self._nodes[name])
        assessment = posture.assess(name, entry.answer, accepted)
        if entry.last_as_root is None:
            return assessment
        return keep_unverified_findings(assessment, posture.assess(name, entry.last_as_root, accepted))

    def _find_drift(self, name: str, entry: _Answers) -> PostureDrift | None:
        """Compare a node's last answer with an earlier one; None if it has only one."""
        if entry.before is None:
            return None
        return posture.drift(name, entry.before, entry.answer, get_accepted(self._nodes[name]))

    def summarise(self, name: str, every: float) -> posture_schedule.PostureDigest:
        """Return the short form of an answer that was just added, with the time of the next query.

        Checks and monitors read only this form. Raises KeyError if no answer was added for the node.
        """
        entry = self._added[name]
        assessment = self._assess(name, entry)
        drift = self._find_drift(name, entry)
        queried_at = entry.answer.time
        return posture_schedule.PostureDigest(
            due=posture_schedule.next_due_time(name, queried_at, every),
            time=queried_at,
            score=assessment.score,
            high=assessment.high,
            worse=drift.worse if drift else (),
            root=entry.answer.privileged,
        )

    async def save(self, every: float) -> int:
        """Merge new answers into the file, and return its mtime in ns, or 0 if nothing was written.

        Nodes that left the inventory are dropped. Raises StateError or LockedError.
        """
        if not self._added or self._file is None:
            return 0

        # Poll for the lock, because waiting for it would block the event loop.
        deadline = time.monotonic() + _LOCK_TIMEOUT
        while True:
            try:
                with store.lock(self._file.stem):
                    return self._write(self._file, every)
            except LockedError:
                if time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.1)

    def _write(self, file: Path, every: float) -> int:
        """Merge the new answers into the locked file, and return its mtime in ns."""
        try:
            merged = self._read(file)
        except StateError:
            merged = self._stored  # damaged and moved aside; use the copy in memory
        merged |= {name: self._serialise(name, entry, every) for name, entry in self._added.items()}
        self._stored = {name: merged[name] for name in self._nodes if name in merged}
        self._parsed.clear()
        store.write_json(file, {"schema": SCHEMA, "time": time.time(), "nodes": self._stored})
        return file.stat().st_mtime_ns

    def _serialise(self, name: str, entry: _Answers, every: float) -> dict[str, Any]:
        """Return a node's entry in the file: its answers, and the summary that checks read."""
        return {
            "answer": posture.to_json(entry.answer),
            "before": posture.to_json(_trim_services(entry.before)) if entry.before else None,
            "last_as_root": posture.to_json(_trim_services(entry.last_as_root)) if entry.last_as_root else None,
            "brief": self.summarise(name, every).to_json(),
        }


def _trim_services(answer: Scan) -> Scan:
    """Return an answer with only the services that listen on the network. Drift compares no others."""
    if not isinstance(answer.services, Services) or isinstance(answer.ports, Unsupported):
        return answer
    listening = {port.unit for port in answer.ports if port.public}
    units = tuple(service for service in answer.services.units if service.unit in listening)
    return replace(answer, services=replace(answer.services, units=units))


def open_store(
    nodes: Mapping[str, Node], sources: Iterable[Path], on_error: Callable[[StateError], None] | None
) -> PostureStore:
    """Open the store of the inventory with the files `sources`.

    On a storage error, call `on_error` and return an empty store. If the unreadable file is still there, the store
    keeps new answers only in memory, so that it does not overwrite the file.
    """
    file: Path | None = None
    try:
        file = posture_schedule.get_store_path(sources)
        return PostureStore(nodes, file)
    except StateError as error:
        if on_error:
            on_error(error)
    if file and not file.exists():  # a damaged file was moved aside, so a new one can be written
        return PostureStore(nodes, file)
    return PostureStore(nodes, None)


def _record_reply(answers: PostureStore, name: str, reply: PostureReply) -> PostureReport:
    """Add the reply's answer to the store and return its report."""
    if reply.answer is None:
        return PostureReport(name, error=reply.error, layer=reply.layer, seconds=reply.seconds, bytes=reply.bytes)
    answers.add(name, reply.answer)
    return replace(answers.build_report(name), seconds=reply.seconds, bytes=reply.bytes)


async def collect_reports(
    nodes: Sequence[Node],
    answers: PostureStore,
    max_age: float,
    settings: PostureSettings,
    hold_pool: Callable[[], AbstractAsyncContextManager[Pool]],
    gate: asyncio.Semaphore,
    as_root: Callable[[Node, Pool], Awaitable[tuple[Scan | None, Any]]] | None,
    on_result: Callable[[PostureReport], None] | None,
    on_error: Callable[[StateError], None] | None,
) -> dict[str, PostureReport]:
    """Return a report for each node, and query those whose last answer is older than `max_age` seconds.

    This implements `Queries.posture`. New answers are saved in `answers`. `hold_pool` provides the SSH connections, and
    `gate` limits the queries that run at once. `on_result` gets each new report at once, and `on_error` gets storage
    errors.

    `as_root`, if given, replaces the query: it goes through a sudo that needs a password. It returns the answer, and
    the result of the command that it has run on the node.
    """
    reports = {
        node.name: answers.build_report(node.name) for node in nodes if answers.is_newer_than(node.name, max_age)
    }

    async def collect(node: Node, pool: Pool) -> None:
        if as_root:
            answer, result = await as_root(node, pool)
            reply = PostureReply(answer, result.error, result.layer, result.seconds, bytes=len(result.stdout))
        else:
            reply = await _connect_and_query(node, pool, answers.answer(node.name), sudo=settings.sudo, gate=gate)
        reports[node.name] = _record_reply(answers, node.name, reply)
        if on_result:
            on_result(reports[node.name])

    outdated = [node for node in nodes if node.name not in reports]
    if outdated:
        async with hold_pool() as pool, asyncio.TaskGroup() as group:
            for node in outdated:
                group.create_task(collect(node, pool))
        try:
            await answers.save(settings.every)
        except (StateError, LockedError) as error:
            if on_error:
                on_error(StateError(str(error)))
    return {node.name: reports[node.name] for node in nodes}


class PostureRound:
    """The posture queries that one check runs with its examinations."""

    def __init__(self, answers: PostureStore, names: Iterable[str], sudo: bool, until: float | None) -> None:
        """`until` is a deadline in `time.monotonic()`. Nodes that miss it are queried by the next check."""
        self._answers = answers
        self._names = tuple(names)
        self._sudo = sudo
        self._until = until

    def build_queries(self) -> dict[str, Callable[[Node, Connection], Awaitable[PostureReply | None]]]:
        """Return the query of each node, for the argument `also` of `NodeSelector.examine`."""
        return dict.fromkeys(self._names, self._query)

    async def _query(self, node: Node, connection: Connection) -> PostureReply | None:
        """Query one node's posture; None if too little time is left."""
        timeout = posture.TIMEOUT
        if self._until is not None:
            timeout = min(timeout, self._until - time.monotonic())
        if timeout < _MIN_QUERY_TIME:
            return None

        known = self._answers.answer(node.name)
        # A rejected sudo is logged on the node and may send mail, so use it unattended only where it worked before.
        sudo = self._sudo and self._answers.has_answer_as_root(node.name)
        return await query_posture(node, connection, known, sudo=sudo, timeout=timeout)

    async def store_replies(
        self, replies: Mapping[str, Any], schedule: posture_schedule.PostureSchedule, now: float, every: float
    ) -> None:
        """Store the answers among the `replies`, which are by node, and update the schedule.

        Raises StateError or LockedError, but only after updating the schedule.
        """
        for name in self._names:
            reply = replies.get(name)
            if not isinstance(reply, PostureReply):
                continue  # unreachable, or out of time
            if reply.answer is None:
                schedule.postpone(name, now, every)
                continue
            self._answers.add(name, reply.answer)
            schedule.summaries[name] = self._answers.summarise(name, every)

        file_stamp = await self._answers.save(every)
        if file_stamp:
            schedule.stamp = file_stamp  # the schedule need not read what was just written
