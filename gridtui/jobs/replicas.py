"""Copy the queue to the nodes of `jobs.replicas`, and adopt it from there on another machine.

A copy precedes the messages that depend on it: an attempt is in a copy before its node gets the request, and its result before the node
deletes it. An adoption first downloads a copy and compares it with the nodes, which changes nothing. Then it raises the queue's epoch
and stores that on the nodes, which refuse lower ones from then on. It looks at the copies again afterwards, and a controller checks the
epoch after it has written one, so no change is missed by both. The local queue is replaced last.

A copy has the jobs of one inventory, and is named by that inventory's id. Those of other inventories must not reach its nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import json
import math
import os
import re
import shutil
import socket
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base import store
from .._base.store import files
from ..errors import GridtuiError, LockedError, SshError, StagingError, StateError, UsageError
from ..model import Node, clean
from ..model.engines import SSH_ENGINE, features_of, may_use_runner
from ..push import Direction, TransferOptions, TransferPlan
from ..push.command import install_hint, pull_directory
from ..push.rsync import Rsync, RsyncMissingError
from ..ssh import portable
from .dispatch.routing import accepts_engine, find_candidates
from .engines.guarded import WarningCallback
from .files.logs import JobLogStore
from .files.replacement import is_same_file
from .model import AttemptKey, JobId, JobState
from .queue import Queue
from .queue.inventories import StoredInventory
from .spec.arrays import format_ids
from .staging.sessions import StagingSessions, run_script

if TYPE_CHECKING:
    from .view import JobView

INTERVAL, CHECK_INTERVAL, RETRY_AFTER = 1.0, 10.0, 60.0
"""Seconds between looks for changes, between checks of the epoch, and before a failed replica is tried again."""
_VANISHED = 24
"""The exit status of rsync if a file was deleted meanwhile."""
_NUMBER_GAP = 1000
"""Job numbers to skip after a doubtful copy. The previous controller may have used some that no reachable node knows."""
_SCRIPT = Path(__file__).with_name("replicas.sh").read_text("utf-8")


def _find_replicas(fleet: JobView) -> list[Node]:
    """Raises UsageError or SelectionError."""
    where = fleet.settings.jobs.replicas.strip()
    if not where:
        raise UsageError("the setting jobs.replicas is empty", hint="set it as on the previous controller")
    nodes = [fleet.nodes[name].for_jobs() for name in find_candidates(fleet, where) if not fleet.nodes[name].ping_only]
    if not nodes:
        raise UsageError(f"jobs.replicas selects no node: {clean(where, 100)}")
    return nodes


class Replicas:
    """Writes the copies of one queue. Call `aclose` at the end."""

    def __init__(self, fleet: JobView, queue: Queue, on_warning: WarningCallback) -> None:
        """Raises UsageError or SelectionError for an invalid `jobs.replicas`."""
        self._fleet = fleet
        self._queue = queue
        self._on_warning = on_warning
        _find_replicas(fleet)
        self._sessions = StagingSessions(fleet.settings.ssh, ask=fleet.ask)
        self._copied: dict[str, tuple[int, str]] = {}
        """By node: the change number of its copy, and its directory."""
        self._failed_at: dict[str, float] = {}
        self._lock = asyncio.Lock()
        self._rounds = 0
        self._checked_at = -math.inf
        self._linked: Mapping[str, bool] | None = None
        """The snapshots for which `_link_inputs` has last worked."""

    async def run(self) -> None:
        while True:
            await self.copy()
            await asyncio.sleep(INTERVAL)

    async def copy(self) -> None:
        """Return once the reachable replicas have all earlier changes. Raises StateError if the queue is deleted or adopted."""
        wanted = self._rounds + 1
        async with self._lock:
            if self._rounds < wanted:  # otherwise a round has begun and ended since this call
                self._rounds += 1
                try:
                    await self._copy()
                except BaseException:
                    self._rounds -= 1
                    raise

    async def _copy(self) -> None:
        clock = asyncio.get_running_loop().time()
        controllers = self._queue.controllers
        controllers.require_current()
        nodes = _find_replicas(self._fleet)
        due = [node for node in nodes if clock - self._failed_at.get(node.name, -math.inf) >= RETRY_AFTER]
        change = controllers.read_change()
        if not change:
            return  # an empty queue would only be in the way of `adopt`
        stale = [node for node in due if self._copied.get(node.name, (0,))[0] != change]
        if not stale and clock - self._checked_at < CHECK_INTERVAL:
            return
        self._checked_at = clock
        async with _lock_bundle(self._queue.id) as bundle:
            if stale:
                writing = asyncio.ensure_future(asyncio.to_thread(self._write_bundle, bundle))
                try:
                    change = await asyncio.shield(writing)
                finally:
                    # A cancellation does not stop the thread, so keep the lock until it has ended.
                    await asyncio.gather(writing, return_exceptions=True)
                    controllers.require_current()  # if it was deleted meanwhile, the bundle is that of a new, empty queue
            await asyncio.gather(*(self._update(node, bundle if node in stale else None, change) for node in due))
        controllers.require_current()

    def _write_bundle(self, bundle: Path) -> int:
        state = bundle.parent.parent
        with self._queue.reopen() as queue, files.translate_errors(bundle, "hold a copy of the queue"):
            shutil.rmtree(bundle, ignore_errors=True)
            bundle.mkdir(mode=0o700, parents=True)
            change = queue.controllers.write_copy(bundle / "queue.db")
            inputs = bundle.parent / "inputs"
            inputs.mkdir(mode=0o700, exist_ok=True)
            if len(queue.inventories.list_ids()) > 1:
                with Queue.open(bundle, queue.id) as copy:
                    copy.controllers.remove_others()
                inputs = self._link_inputs(inputs, queue.specs.list_snapshots(queue.id))
            about = QueueCopy(queue.id, queue.controllers.read()[0], change, time.time(), str(Path.home()), str(state))
            (bundle / "about.json").write_text(json.dumps(about._asdict() | {"schema": 1}))
            for name in ("queue.db", "about.json"):  # rsync compares whole seconds
                os.utime(bundle / name, (10**9 + change,) * 2)
            (bundle.parent / queue.id).mkdir(mode=0o700, exist_ok=True)
            (bundle / "logs").symlink_to(bundle.parent / queue.id)
            (bundle / "inputs").symlink_to(inputs)
        return change

    def _link_inputs(self, inputs: Path, snapshots: Mapping[str, bool]) -> Path:
        """Return a directory like `inputs` that has only the files of these snapshots, as links."""
        links = inputs.with_name(f"outgoing-inputs-{self._queue.id}")
        if snapshots != self._linked:
            shutil.rmtree(links, ignore_errors=True)
            for name in ("snapshots", "objects"):
                (links / name).mkdir(mode=0o700, parents=True)
            for name in _list_snapshot_files(inputs, snapshots):
                (links / name).symlink_to(inputs / name)
            self._linked = snapshots
        return links

    async def _update(self, node: Node, bundle: Path | None, change: int) -> None:
        epoch = self._queue.controllers.read()[0]

        async def check(*first_change: str) -> str:
            lines = await _run(self._sessions, node, "check", self._queue.id, str(epoch), *first_change)
            aside = _select(lines, "aside")
            if aside:
                self._on_warning(node.name, f"had a newer copy than this queue; it is now {clean(aside[0], 300)}")
            adopter = _select(lines, "adopted")
            if adopter:
                self._queue.controllers.record_adopter(clean(adopter[0], 100))
            return "".join(_select(lines, "home")[:1])

        try:
            before, home = self._copied.get(node.name) or (0, await check(str(change)))
            if bundle and home:
                changed = self._queue.controllers.list_changed(before) if before else None
                # Prune only once. A state directory that is being deleted must not take its copy along.
                options = TransferOptions(
                    delete=not before, filters=_build_filters(changed), more=("--copy-unsafe-links", "--delay-updates")
                )
                destination = f"{home}/replicas/{self._queue.id}/{epoch}"
                await _transfer(self._sessions, node, TransferPlan((f"{bundle}/",), destination, options=options))
                self._copied[node.name] = change, home
            await check()
        except (SshError, StagingError) as error:
            self._copied.pop(node.name, None)
            if node.name not in self._failed_at:
                self._on_warning(node.name, f"cannot copy the queue there; jobs continue without: {error}")
            self._failed_at[node.name] = asyncio.get_running_loop().time()
        else:
            if self._failed_at.pop(node.name, None) is not None:
                self._on_warning(node.name, "has a current copy of the queue again")

    async def aclose(self) -> None:
        await self._sessions.close()


def _list_snapshot_files(inputs: Path, snapshots: Mapping[str, bool]) -> set[str]:
    """Return the files below `inputs` that snapshots consist of. Contents count only where a job can still start with them."""
    names: set[str] = set()
    pending = sorted(snapshots.items(), key=lambda pair: pair[1])
    while pending:
        snapshot, can_start = pending.pop()
        name = f"snapshots/{snapshot}"
        if name in names or not (inputs / name).exists():
            continue
        names.add(name)
        with contextlib.suppress(ValueError):  # a job reports its damaged snapshot
            document = json.loads((inputs / name).read_bytes())
            further = (*document.get("parts", ()), *document.get("notes", {}).get("data", {}).values())
            pending += [(other, can_start) for other in further]
            names.update(f"objects/{row[2]}" for row in document.get("files", ()) if can_start)
    return {name for name in names if (inputs / name).exists()}


def _build_filters(changed: Sequence[int] | None) -> tuple[str, ...]:
    """Checkpoints are large, and still on the nodes of running jobs."""
    patterns = ["/inputs/new-*", "/inputs/lock", "/logs/*/*.checkpoint/", "/logs/*/*.part"]
    excluded = tuple(f"--exclude={pattern}" for pattern in patterns)
    if changed is None or len(changed) > 1000:
        return excluded
    return (*excluded, *(f"--include=/logs/{number}/" for number in changed), "--exclude=/logs/*/")


@contextlib.asynccontextmanager
async def _lock_bundle(inventory: str) -> AsyncIterator[Path]:
    """Yield the directory for one inventory's copy. `job submit` copies too, and an older copy must not overtake a newer one."""
    with contextlib.ExitStack() as stack:
        while True:
            with contextlib.suppress(LockedError):
                stack.enter_context(store.lock(f"replicas-{inventory}"))
                break
            await asyncio.sleep(0.05)
        yield store.ensure_state_dir() / "jobs" / f"outgoing-{inventory}"


async def _run(sessions: StagingSessions, node: Node, *arguments: str) -> list[str]:
    async with sessions.enter(node) as link:
        reply = await run_script(link, _SCRIPT, *arguments, limit=1 << 24, timeout=30)
    if reply.code:
        raise StagingError(reply.error or f"exit status {reply.code}")
    return os.fsdecode(reply.output).splitlines()


def _select(lines: Iterable[str], word: str) -> list[str]:
    return [line[len(word) + 1 :] for line in lines if line.startswith(f"{word} ")]


async def _transfer(sessions: StagingSessions, node: Node, plan: TransferPlan) -> None:
    async with sessions.enter(node) as link:
        try:
            result = await Rsync(plan, link).finish()
        except RsyncMissingError as missing:
            raise StagingError("rsync is not installed", hint=install_hint(missing.distribution)) from None
    if not result.ok and result.exit != _VANISHED:
        raise StagingError(result.error)


class QueueCopy(NamedTuple):
    """The file `about.json` of a copy."""

    queue: str
    epoch: int
    change: int
    time: float
    home: str
    state: str
    """Like `home`, a directory of the controller that wrote it."""


@dataclass(slots=True)
class Adoption:
    queue: str
    replica: str
    copied: float
    """When the copy was written."""
    previous: str = ""
    """The file to which this machine's own queue was moved."""
    warnings: list[str] = field(default_factory=list)


class _StoredCopy(NamedTuple):
    about: QueueCopy
    node: Node
    home: str


@dataclass(slots=True)
class _NodeReplies:
    """What the nodes know about one queue."""

    attempts: dict[AttemptKey, str] = field(default_factory=dict)
    """With their nodes."""
    adopters: dict[int, str] = field(default_factory=dict)
    """By epoch."""
    reached: set[str] = field(default_factory=set)
    errors: dict[str, str] = field(default_factory=dict)


async def adopt(fleet: JobView, wanted: str = "", force: bool = False) -> Adoption:
    """Replace this machine's queue with the newest copy; with `force`, even if that may be outdated. Raises GridtuiError."""
    replicas = _find_replicas(fleet)
    state = store.ensure_state_dir()
    sessions = StagingSessions(fleet.settings.ssh, ask=fleet.ask)
    name = re.sub(r"[^\w.@-]", "_", f"{getpass.getuser()}@{socket.gethostname()}", flags=re.ASCII)[:80]
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(sessions.close)
        loaded = StoredInventory.describe(fleet.access.inventory.sources, fleet.nodes, fleet.settings.ssh)
        own_id = _hold_leases(stack, loaded)
        copies, errors = await _list_copies(sessions, replicas)
        id = _choose_queue({copy.about.queue for copy in copies}, wanted, own_id, errors)
        with Queue.open(state, id) as own, tempfile.TemporaryDirectory(dir=state) as scratch:
            copy, replies = _choose_newest(copies, id), await _ask_nodes(fleet, replicas, "inspect", id)
            folder = await _download(sessions, copy, scratch)
            with Queue.open(folder, id) as queue:
                _require_room(queue, own)
                is_settled = queue.controllers.read_change() == copy.about.change
                doubts = _compare_local(queue, own, fleet.settings.jobs.keep)
                doubts += _compare_nodes(queue, replies, name, is_settled)
                reasons = [*_describe_unread(errors), *doubts, *_describe_missed(_find_missed(queue, replies.attempts))]
            if reasons and not force:
                raise StateError(
                    f"cannot adopt the copy on {copy.node.name}: {'; '.join(reasons)}",
                    hint=f"nothing was changed; if the newer state is lost for good: gridtui job adopt --force {id}",
                )
            epoch = max(int(time.time()), 1 + max(copy.about.epoch, own.controllers.read()[0], *replies.adopters))
            try:
                claimed = await _ask_nodes(fleet, replicas, "claim", id, str(epoch), name)
                if copy.node.name in claimed.errors:
                    raise StateError(f"{copy.node.name}: {claimed.errors[copy.node.name]}")
                copies, errors = await _list_copies(
                    sessions, [node for node in replicas if node.name in claimed.reached]
                )
                errors |= {node.name: claimed.errors[node.name] for node in replicas if node.name in claimed.errors}
                newest = _choose_newest([copy, *copies], id)
                if newest is not copy or not is_settled:
                    copy, folder = newest, await _download(sessions, newest, scratch)
                result = Adoption(id, copy.node.name, copy.about.time, warnings=[*_describe_unread(errors), *doubts])
                attempts = replies.attempts | claimed.attempts
                await asyncio.to_thread(_install, folder, state, copy.about, epoch, name, attempts, result)
                _bind_adopted(id, loaded)
            except GridtuiError as error:
                hint = "nodes may already refuse the previous controller; fix: repeat `gridtui job adopt`"
                raise StateError(f"cannot finish the adoption: {error}", hint=hint) from error
    claim_errors = [f"{node} was not told: {error}" for node, error in claimed.errors.items() if node not in errors]
    if claim_errors:
        result.warnings.append(
            _join_first(claim_errors) + "; jobs that wait only in a backlog there are dropped" * bool(reasons)
        )
    return result


def _hold_leases(stack: contextlib.AsyncExitStack, loaded: StoredInventory) -> str:
    """Keep all dispatchers away from the file that is to be replaced. Returns the id of the loaded inventory. Raises LockedError."""
    with Queue.open() as whole:
        for id in whole.inventories.list_ids():
            with Queue.open(inventory=id) as queue:
                stack.enter_context(queue.lease.hold())
        return whole.inventories.find(loaded)


def _require_room(copy: Queue, own: Queue) -> None:
    """Raise UsageError if the copy would displace unfinished jobs."""
    if set(own.inventories.list_active()) - {copy.id} and not copy.controllers.can_add_others(own.controllers):
        raise UsageError(
            "cannot adopt: this machine has unfinished jobs in a queue of its own",
            hint="fix: gridtui job wait, or gridtui job cancel --all",
        )


def _bind_adopted(id: str, loaded: StoredInventory) -> None:
    """Give the adopted jobs to the loaded inventory, whose files, addresses and logins may differ from the previous controller's.

    The jobs of a part of it stay on that part.
    """
    with Queue.open(inventory=id) as queue:
        nodes = queue.inventories.get(id).nodes
        is_part = nodes and nodes.items() < (loaded.nodes or {}).items()
        if not is_part:
            queue.inventories.replace(id, loaded)


def _choose_newest(copies: Iterable[_StoredCopy], id: str) -> _StoredCopy:
    return max(
        (copy for copy in copies if copy.about.queue == id), key=lambda copy: (copy.about.epoch, copy.about.change)
    )


async def _download(sessions: StagingSessions, copy: _StoredCopy, scratch: str) -> Path:
    options = TransferOptions(more=("--safe-links", "--no-D", "--no-owner", "--no-group"))
    source = f"{copy.home}/replicas/{copy.about.queue}/{copy.about.epoch}/"
    await _transfer(sessions, copy.node, plan := TransferPlan((source,), scratch, Direction.PULL, options))
    hint = "fix: leave that node out of jobs.replicas to use another copy"
    with Queue.open(folder := Path(pull_directory(plan, copy.node.name))) as queue:
        if copy.about.queue not in queue.inventories.list_ids() or not queue.controllers.is_intact():
            raise StateError(f"the copy on {copy.node.name} is damaged", hint=hint)
    return folder


def _compare_local(queue: Queue, own: Queue, keep_days: float) -> list[str]:
    """Say what this machine knows that the copy `queue` does not."""
    copied = queue.controllers
    local = own.controllers
    inventories = own.inventories.list_ids()
    if queue.id not in inventories:
        return []
    extra = local.list_submissions(time.time() - keep_days * 86400) - copied.list_submissions()
    if extra:
        jobs = _join_first(f"job {number}" for number, _ in sorted(extra))
        return [f"this machine's queue has {jobs}, which the copy lacks"]
    is_newer = (local.read()[0], local.read_change()) > (copied.read()[0], copied.read_change())
    has_same_epoch = local.read()[0] == copied.read()[0]
    if has_same_epoch and len(inventories) > 1:  # the changes of all inventories are counted together
        is_newer = bool(local.list_changed(copied.read_change()))
    return ["this machine's queue is newer than the copy"] * is_newer


def _compare_nodes(queue: Queue, replies: _NodeReplies, name: str, is_settled: bool) -> list[str]:
    """Say what has happened since the copy `queue`. Unless `is_settled`, the copy is newer than the replies."""
    doubts = []
    epoch = queue.controllers.read()[0]
    # Our own name is that of an interrupted adoption.
    adopters = [who for later, who in replies.adopters.items() if later > epoch and who != name]
    if adopters:
        doubts.append(f"{_join_first(adopters)} has adopted the queue since the copy")
    started = [placed.attempt for placed in queue.placed() if placed.state in (JobState.RUNNING, JobState.FROZEN)]
    collected = [
        f"job {attempt.key.id}"
        for attempt in started
        if features_of(attempt.engine).uses_runner
        and attempt.node in replies.reached
        and attempt.key not in replies.attempts
    ]
    if collected and is_settled:
        doubts.append(f"the nodes no longer have {_join_first(collected)}, which the copy shows as running")
    return doubts


def _find_missed(queue: Queue, attempts: Mapping[AttemptKey, str]) -> dict[AttemptKey, str]:
    return {key: node for key, node in attempts.items() if queue.controllers.has_missed(key)}


def _describe_missed(missed: Mapping[AttemptKey, str]) -> list[str]:
    jobs = [f"job {number} on {node}" for number, node in sorted((key.id.number, node) for key, node in missed.items())]
    return [f"the copy lacks attempts of {_join_first(jobs)}"] if jobs else []


def _describe_unread(errors: Mapping[str, str]) -> list[str]:
    return [f"{node} may have a newer copy: {error}" for node, error in errors.items()]


def _join_first(texts: Iterable[str], limit: int = 10) -> str:
    unique = list(dict.fromkeys(texts))
    return ", ".join(unique[:limit]) + f" and {len(unique) - limit:,} more" * (len(unique) > limit)


async def _list_copies(sessions: StagingSessions, nodes: Sequence[Node]) -> tuple[list[_StoredCopy], dict[str, str]]:
    """Return the copies of all queues, and errors by node."""
    copies = list[_StoredCopy]()
    errors = dict[str, str]()

    async def ask(node: Node) -> None:
        try:
            lines = await _run(sessions, node, "list")
        except (SshError, StagingError) as error:
            errors[node.name] = str(error)
            return
        for text in _select(lines, "copy"):
            with contextlib.suppress(ValueError, TypeError, KeyError, IndexError, OverflowError):
                about = json.loads(text)
                kinds = (str, int, int, float, str, str)
                copy = QueueCopy._make(kind(about[key]) for kind, key in zip(kinds, QueueCopy._fields, strict=True))
                if re.fullmatch(r"[0-9a-f]{8}", copy.queue) and 0 <= copy.epoch < 10**15:
                    copies.append(_StoredCopy(copy, node, _select(lines, "home")[0]))

    await asyncio.gather(*map(ask, nodes))
    return copies, errors


def _choose_queue(queues: set[str], wanted: str, own_id: str, errors: Mapping[str, str]) -> str:
    if not queues:
        reasons = [f"; {node}: {error}" for node, error in errors.items()]
        raise StateError(f"cannot find a copy of a queue on jobs.replicas{''.join(reasons[:3])}")
    if wanted and wanted not in queues:
        raise UsageError(f"unknown queue {clean(wanted, 40)}", hint=f"the replicas have {', '.join(sorted(queues))}")
    if not wanted and len(queues) > 1:
        raise UsageError(
            f"the replicas have several queues: {', '.join(sorted(queues))}",
            hint=f"name one; this machine's is {own_id}" if own_id in queues else "name one: gridtui job adopt QUEUE",
        )
    return wanted or min(queues)


async def _ask_nodes(fleet: JobView, replicas: Sequence[Node], verb: str, id: str, *more: str) -> _NodeReplies:
    """Run `inspect` or `claim` on the replicas, and on all nodes that may have jobs."""
    nodes = {node.name: node.for_jobs() for node in fleet.nodes.values() if accepts_engine(node, SSH_ENGINE)}
    replies = _NodeReplies()

    async def ask(node: Node) -> None:
        try:
            done = await (await pool.connect(node)).run(portable(_SCRIPT, verb, id, *more), timeout=30, limit=1 << 24)
            lines = done.stdout.decode(errors="replace").splitlines()
            if done.exit_status or _select(lines, "adopted"):
                raise GridtuiError(clean(done.stderr.strip(), 200) or "another machine is adopting the queue too")
        except GridtuiError as error:
            replies.errors[node.name] = str(error)
            return
        replies.reached.add(node.name)
        keys = map(AttemptKey.parse, _select(lines, "attempt"))
        replies.attempts |= {key: node.name for key in keys if key and key.queue == id}
        if match := re.fullmatch(r"([0-9]{1,14}) (.*)", "".join(_select(lines, "epoch")[:1])):
            replies.adopters[int(match[1])] = clean(match[2], 100)

    async with fleet.hold_connections() as pool:
        await asyncio.gather(*map(ask, (nodes | {node.name: node for node in replicas}).values()))
    return replies


def _install(
    folder: Path,
    state: Path,
    copy: QueueCopy,
    epoch: int,
    name: str,
    attempts: Mapping[AttemptKey, str],
    result: Adoption,
) -> None:
    with Queue.open(folder, copy.queue) as queue, Queue.open(state, copy.queue) as own:
        missed = _find_missed(queue, attempts)
        consequence = "those that have started stay in ~/.local/state/gridtui/jobs there, and the others are dropped"
        result.warnings += [f"{text}; {consequence}" for text in _describe_missed(missed)]
        first_id = own.inventories.first_id
        numbers = [
            known.controllers.read_last_number()
            for known in (queue, own)
            if known.inventories.first_id == queue.inventories.first_id
        ]
        last_number = max(numbers + [key.id.number for key in missed])
        if result.warnings:
            last_number += _NUMBER_GAP
            result.warnings.append(f"jobs may run twice; new ones are numbered from {last_number + 1}")
        moved = {copy.state: str(state), copy.home: str(Path.home())}
        if queue.controllers.can_add_others(own.controllers):
            queue.controllers.add_others(own.controllers)
        queue.controllers.take_over(epoch, name, moved, missed, last_number)
        engines = sorted({engine for engine in queue.engines.active() if not may_use_runner(engine)})
        if engines:
            result.warnings.append(f"jobs that {' and '.join(engines)} already had may be submitted again")
        ids = _list_without_checkpoint(queue)
        if ids:
            text = f"the copy has no checkpoints, so job {format_ids(ids, 200)} would start from the beginning"
            result.warnings.append(f"{text}; they are in {copy.state}/jobs/{queue.id} on the previous controller")
        aside = state / f"queue-{first_id}-{epoch}"
        with files.translate_errors(state / "jobs", "hold the adopted files"):
            for part, target in (("inputs", "inputs"), ("logs", queue.id)):
                if (folder / part).is_dir():
                    _merge_files(folder / part, state / "jobs" / target, aside / part)
        if aside.exists():
            result.warnings.append(f"this machine's logs and outputs that differ from the copy are now in {aside}")
        if own.counts():
            result.previous = f"{aside}.db"
            own.controllers.write_copy(Path(result.previous))
        queue.controllers.write_copy(state / "queue.db")


def _list_without_checkpoint(queue: Queue) -> list[JobId]:
    """Return the jobs that may run again, and whose checkpoint is neither on a node nor on this machine."""
    logs = JobLogStore(queue.id)
    states = (JobState.QUEUED, JobState.HELD, JobState.FAILED, JobState.LOST, JobState.CANCELLED)
    on_nodes = {placed.attempt.key.id for placed in queue.placed()}
    return [
        job.id
        for job in queue.jobs(states=states)
        if job.attempt
        and job.id not in on_nodes
        and queue.inventories.find_owner(job.id.number) == queue.id
        and queue.spec(job.id.number).checkpoints
        and not logs.checkpoints(AttemptKey(queue.id, job.id, job.attempt)).exists()
    ]


def _merge_files(source: Path, target: Path, aside: Path) -> None:
    """Move a tree into another one. A file there with other content goes to `aside` first."""
    if source.is_dir() and not source.is_symlink():
        target.mkdir(0o700, parents=True, exist_ok=True)
        for name in os.listdir(source):
            _merge_files(source / name, target / name, aside / name)
        return
    if os.path.lexists(target) and not is_same_file(bytes(source), bytes(target)):
        aside.parent.mkdir(0o700, parents=True, exist_ok=True)
        target.rename(aside)
    source.replace(target)
