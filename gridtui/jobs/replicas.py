"""Copy the queue to the nodes of `jobs.replicas`, and adopt it from there on another machine.

The *controller* is the machine that dispatches a queue's jobs, and the *replicas* are the nodes that keep a *copy* of
it. The *bundle* is the local directory from which a copy is sent. The queue's *change number* counts its transactions,
and its *epoch* rises with each *adoption*, in which another machine becomes the controller. replicas.sh does the work
on the nodes. `Queue.controllers` reads and writes these facts; its `read()` returns the epoch and who has adopted the
queue in it. An *attempt* is one run of a job, and a *snapshot* is the stored form of a submission's input files.

A copy precedes the messages that depend on it: an attempt is in a copy before its node gets the request, and its result
before the node deletes it.

An adoption first downloads a copy and compares it with the nodes, which changes nothing. Then it raises the queue's
epoch and stores that on the nodes, which refuse lower ones from then on. It looks at the copies again afterwards, and a
controller checks the epoch after it has written one, so no change is missed by both. The local queue is replaced last.

A copy has the jobs of one inventory, and is named by that inventory's id. Those of other inventories must not reach its
nodes.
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
from .._base.scripts import read_stripped_script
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
from .queue.dispatching import DAY
from .queue.inventories import StoredInventory
from .spec.arrays import format_ids
from .staging.sessions import StagingSessions, run_script

if TYPE_CHECKING:
    from ..ssh import Pool
    from .view import JobView

INTERVAL = 1.0
"""Seconds between looks for changes of the queue."""
CHECK_INTERVAL = 10.0
"""Seconds between checks whether another machine has adopted the queue, while nothing changes."""
RETRY_AFTER = 60.0
"""Seconds before a replica that has failed is tried again."""
_VANISHED = 24
"""The exit status of rsync if a file was deleted meanwhile."""
_NUMBER_GAP = 1000
"""Job numbers to skip after a doubtful copy.

The previous controller may have used some that no reachable node knows.
"""
_MAX_FILTERED_SUBMISSIONS = 1000
"""If more submissions have changed, rsync compares all logs instead of getting a rule for each."""
_SCRIPT = Path(__file__).with_name("replicas.sh")
_SCRIPT_TIMEOUT = 30
_MAX_REPLY_BYTES = 1 << 24
_FIRST_MTIME = 10**9
"""An arbitrary time in the past, from which the modification times in a bundle are counted."""
_DIGEST_COLUMN = 2
"""A snapshot lists each file as [name, mode, digest, size]."""


def _find_replicas(fleet: JobView) -> list[Node]:
    """Return the nodes that `jobs.replicas` selects, each with the user that runs jobs there.

    Nodes that are only pinged are left out. Raises UsageError or SelectionError.
    """
    where = fleet.settings.jobs.replicas.strip()
    if not where:
        raise UsageError("the setting jobs.replicas is empty", hint="set it as on the previous controller")
    selected = [fleet.nodes[name] for name in find_candidates(fleet, where)]
    nodes = [node.for_jobs() for node in selected if not node.ping_only]
    if not nodes:
        raise UsageError(f"jobs.replicas selects no node: {clean(where, 100)}")
    return nodes


# ---- writing copies ----


class _WrittenCopy(NamedTuple):
    """What this process has last sent to a replica."""

    change: int
    """The change number of the copy; 0 before the first."""
    home: str
    """The node's directory for jobs; empty if the node refuses this controller."""


class Replicas:
    """Writes the copies of one queue. Call `aclose` at the end."""

    def __init__(self, fleet: JobView, queue: Queue, on_warning: WarningCallback) -> None:
        """Raises UsageError or SelectionError for an invalid `jobs.replicas`."""
        self._fleet = fleet
        self._queue = queue
        self._on_warning = on_warning
        _find_replicas(fleet)  # only to validate the setting
        self._sessions = StagingSessions(fleet.settings.ssh, ask=fleet.ask)
        self._copied: dict[str, _WrittenCopy] = {}
        """By node name."""
        self._failed_at: dict[str, float] = {}
        """When each replica that does not work has last failed, in event loop time."""
        self._lock = asyncio.Lock()
        self._rounds = 0
        """How many rounds of copying have begun and not failed."""
        self._checked_at = -math.inf
        self._linked: Mapping[str, bool] | None = None
        """The snapshots for which `_link_inputs` has last worked."""

    async def run(self) -> None:
        """Keep the copies up to date until this task is cancelled."""
        while True:
            await self.copy()
            await asyncio.sleep(INTERVAL)

    async def copy(self) -> None:
        """Return once the reachable replicas have all earlier changes.

        Callers that wait at the same time share one round of copying. A round that is already running is not enough,
        because it may lack the caller's changes. Raises StateError if the queue is deleted or adopted.
        """
        rounds_before = self._rounds
        async with self._lock:
            if self._rounds > rounds_before:
                return  # another caller's round has begun and ended since this call
            self._rounds += 1
            try:
                await self._copy()
            except BaseException:
                self._rounds -= 1  # the waiting callers cannot rely on this round, so one of them starts another
                raise

    async def _copy(self) -> None:
        """Send the queue to the replicas whose copy is outdated, and ask all of them whether it has been adopted.

        A replica that has failed is skipped for `RETRY_AFTER` seconds. Raises StateError if the queue is deleted or
        adopted.
        """
        now = asyncio.get_running_loop().time()
        controllers = self._queue.controllers
        controllers.require_current()  # raises if the queue is deleted or adopted
        nodes = _find_replicas(self._fleet)
        due = [node for node in nodes if now - self._failed_at.get(node.name, -math.inf) >= RETRY_AFTER]

        change = controllers.read_change()
        if not change:
            return  # the queue is empty, and its copy would only be one more for `adopt` to choose from
        stale = [node for node in due if not self._has_copy(node, change)]
        if not stale and now - self._checked_at < CHECK_INTERVAL:
            return

        self._checked_at = now
        async with _lock_bundle(self._queue.id) as bundle:
            if stale:
                # The bundle may be newer than the change number that was read above.
                change = await self._write_bundle_in_thread(bundle)
            updates = [self._update(node, bundle if node in stale else None, change) for node in due]
            await asyncio.gather(*updates)
        controllers.require_current()  # a replica may just have reported an adoption

    def _has_copy(self, node: Node, change: int) -> bool:
        copied = self._copied.get(node.name)
        return copied is not None and copied.change == change

    async def _write_bundle_in_thread(self, bundle: Path) -> int:
        """Call `_write_bundle` without blocking the event loop, and return its change number."""
        writing = asyncio.ensure_future(asyncio.to_thread(self._write_bundle, bundle))
        try:
            return await asyncio.shield(writing)
        finally:
            # A cancellation does not stop the thread, so the caller must keep its lock until that has ended.
            await asyncio.gather(writing, return_exceptions=True)
            # If the queue was deleted meanwhile, the bundle is that of a new, empty one.
            self._queue.controllers.require_current()

    def _write_bundle(self, bundle: Path) -> int:
        """Fill the directory `bundle` with a copy of the queue, and links to its logs and inputs.

        Return its change number.
        """
        jobs_folder = bundle.parent
        state_folder = jobs_folder.parent
        with self._queue.reopen() as queue, files.translate_errors(bundle, "hold a copy of the queue"):
            shutil.rmtree(bundle, ignore_errors=True)
            bundle.mkdir(mode=0o700, parents=True)
            change = queue.controllers.write_copy(bundle / "queue.db")

            inputs = jobs_folder / "inputs"
            inputs.mkdir(mode=0o700, exist_ok=True)
            if len(queue.inventories.list_ids()) > 1:  # leave out the jobs and inputs of the other inventories
                with Queue.open(bundle, queue.id) as copy:
                    copy.controllers.remove_others()
                inputs = self._link_inputs(inputs, queue.specs.list_snapshots(queue.id))

            epoch, _ = queue.controllers.read()
            about = QueueCopy(queue.id, epoch, change, time.time(), home=str(Path.home()), state=str(state_folder))
            (bundle / "about.json").write_text(json.dumps(about._asdict() | {"schema": 1}))
            # rsync compares modification times in whole seconds. So give each change a second of its own.
            modified = _FIRST_MTIME + change
            for name in ("queue.db", "about.json"):
                os.utime(bundle / name, (modified, modified))

            logs = jobs_folder / queue.id
            logs.mkdir(mode=0o700, exist_ok=True)
            (bundle / "logs").symlink_to(logs)
            (bundle / "inputs").symlink_to(inputs)
        return change

    def _link_inputs(self, inputs: Path, snapshots: Mapping[str, bool]) -> Path:
        """Return a directory like `inputs` that has only the files of these snapshots, as links.

        `snapshots` is as for `_list_snapshot_files`. The directory is rebuilt only if they have changed.
        """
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
        """Send the bundle, if there is one, to a replica, and check that the queue is not adopted.

        `change` is the change number of the bundle, or of the queue if there is none. A failure is only a warning,
        which is given once until the replica works again.
        """
        epoch, _ = self._queue.controllers.read()
        try:
            previous = self._copied.get(node.name)
            if previous is None:  # the first contact, or the first since a failure
                home = await self._check_replica(node, epoch, change)
                previous = _WrittenCopy(change=0, home=home)
            accepts_us = bool(previous.home)  # a replica that knows of an adoption does not name its directory
            if bundle and accepts_us:
                await self._send_bundle(node, bundle, epoch, previous)
                self._copied[node.name] = _WrittenCopy(change, previous.home)
            await self._check_replica(node, epoch)  # after the copy, so that an adoption during it is noticed
        except (SshError, StagingError) as error:
            self._copied.pop(node.name, None)
            if node.name not in self._failed_at:
                self._on_warning(node.name, f"cannot copy the queue there; jobs continue without: {error}")
            self._failed_at[node.name] = asyncio.get_running_loop().time()
        else:
            if node.name in self._failed_at:
                del self._failed_at[node.name]
                self._on_warning(node.name, "has a current copy of the queue again")

    async def _check_replica(self, node: Node, epoch: int, change: int | None = None) -> str:
        """Have a replica prepare for a copy, and return its directory for jobs.

        If another machine has adopted the queue, this records that and returns "". With `change`, the node sets its
        copy aside if that has a higher change number.
        """
        arguments = [self._queue.id, str(epoch)]
        if change is not None:
            arguments.append(str(change))
        lines = await _run(self._sessions, node, "check", *arguments)

        set_aside = _select(lines, "aside")
        if set_aside:
            self._on_warning(node.name, f"had a newer copy than this queue; it is now {clean(set_aside[0], 300)}")
        adopters = _select(lines, "adopted")
        if adopters:
            self._queue.controllers.record_adopter(clean(adopters[0], 100))
        return _select_first(lines, "home")

    async def _send_bundle(self, node: Node, bundle: Path, epoch: int, previous: _WrittenCopy) -> None:
        """Bring a replica's copy up to date with rsync. After the first time, only changed submissions are compared."""
        is_first = not previous.change
        changed = None if is_first else self._queue.controllers.list_changed(previous.change)
        options = TransferOptions(
            # Only the first transfer deletes files on the replica. Otherwise, a user who deletes the state directory
            # here would lose the copy too.
            delete=is_first,
            filters=_build_filters(changed),
            # Send what the bundle's links point to, and put all files in place together at the end.
            more=("--copy-unsafe-links", "--delay-updates"),
        )
        destination = f"{previous.home}/replicas/{self._queue.id}/{epoch}"
        await _transfer(self._sessions, node, TransferPlan((f"{bundle}/",), destination, options=options))

    async def aclose(self) -> None:
        await self._sessions.close()


def _list_snapshot_files(inputs: Path, snapshots: Mapping[str, bool]) -> set[str]:
    """Return the existing files below `inputs` that snapshots consist of.

    A snapshot is a JSON file that lists a submission's input files, and may name further snapshots. The files' contents
    are in `objects`. `snapshots` says for each snapshot whether a job can still start with it. Only then are the
    contents included.
    """
    names: set[str] = set()
    # Two snapshots may name the same further one, which is read only once. It must keep its contents if either of them
    # can start. So sort the snapshots that can start to the end, from where `pop` takes them first.
    pending = sorted(snapshots.items(), key=lambda pair: pair[1])
    while pending:
        snapshot, can_start = pending.pop()
        name = f"snapshots/{snapshot}"
        if name in names or not (inputs / name).exists():
            continue
        names.add(name)

        with contextlib.suppress(ValueError):  # a job reports its damaged snapshot
            document = json.loads((inputs / name).read_bytes())
            parts = document.get("parts", ())
            shared_data = document.get("notes", {}).get("data", {})
            pending += [(other, can_start) for other in (*parts, *shared_data.values())]
            if can_start:
                names.update(f"objects/{entry[_DIGEST_COLUMN]}" for entry in document.get("files", ()))
    return {name for name in names if (inputs / name).exists()}


def _build_filters(changed: Sequence[int] | None) -> tuple[str, ...]:
    """Return rsync's filter options for a copy.

    Of the logs, it gets those of the `changed` submissions, or all if None.

    Temporary files are left out. So are checkpoints, which are large, and still on the nodes of running jobs.
    """
    patterns = ["/inputs/new-*", "/inputs/lock", "/logs/*/*.checkpoint/", "/logs/*/*.part"]
    filters = [f"--exclude={pattern}" for pattern in patterns]
    if changed is not None and len(changed) <= _MAX_FILTERED_SUBMISSIONS:
        filters += [f"--include=/logs/{number}/" for number in changed]
        filters.append("--exclude=/logs/*/")
    return tuple(filters)


@contextlib.asynccontextmanager
async def _lock_bundle(inventory: str) -> AsyncIterator[Path]:
    """Wait for the lock on one inventory's bundle, and yield the bundle's directory.

    `job submit` writes copies too, and an older copy must not overtake a newer one.
    """
    with contextlib.ExitStack() as stack:
        while True:
            with contextlib.suppress(LockedError):
                stack.enter_context(store.lock(f"replicas-{inventory}"))
                break
            await asyncio.sleep(0.05)
        yield store.ensure_state_dir() / "jobs" / f"outgoing-{inventory}"


# ---- talking to the nodes ----


async def _run(sessions: StagingSessions, node: Node, *arguments: str) -> list[str]:
    """Run replicas.sh on a node, and return the lines of its output. Raises SshError or StagingError."""
    script = read_stripped_script(_SCRIPT)
    async with sessions.enter(node) as link:
        reply = await run_script(link, script, *arguments, limit=_MAX_REPLY_BYTES, timeout=_SCRIPT_TIMEOUT)
    if reply.code:
        raise StagingError(reply.error or f"exit status {reply.code}")
    return os.fsdecode(reply.output).splitlines()


def _select(lines: Iterable[str], word: str) -> list[str]:
    """Return the rest of each line that begins with a word."""
    prefix = f"{word} "
    return [line.removeprefix(prefix) for line in lines if line.startswith(prefix)]


def _select_first(lines: Iterable[str], word: str) -> str:
    """Return the rest of the first line that begins with a word, or "" if there is none."""
    values = _select(lines, word)
    return values[0] if values else ""


async def _transfer(sessions: StagingSessions, node: Node, plan: TransferPlan) -> None:
    """Copy files to or from a node with rsync. Raises SshError or StagingError."""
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
    """The home directory of the controller that wrote it."""
    state: str
    """That controller's state directory."""


# ---- adopting a copy ----


@dataclass(slots=True)
class Adoption:
    """The result of `adopt`."""

    queue: str
    replica: str
    """The node whose copy was adopted."""
    copied: float
    """When the copy was written."""
    previous: str = ""
    """The file to which this machine's own queue was moved."""
    warnings: list[str] = field(default_factory=list)


class _StoredCopy(NamedTuple):
    """A copy that was found on a node."""

    about: QueueCopy
    node: Node
    home: str
    """The node's directory for jobs."""


@dataclass(slots=True)
class _NodeReplies:
    """What the nodes know about one queue."""

    attempts: dict[AttemptKey, str] = field(default_factory=dict)
    """The attempts that they have, each with its node."""
    adopters: dict[int, str] = field(default_factory=dict)
    """The machines that have adopted the queue, by epoch."""
    reached: set[str] = field(default_factory=set)
    errors: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Candidate:
    """A downloaded copy, and what the comparison with this machine and the nodes has shown."""

    copy: _StoredCopy
    folder: Path
    """Where it was downloaded."""
    replies: _NodeReplies
    is_settled: bool
    """False if the previous controller replaced the copy between the listing and the download."""
    doubts: list[str]
    """Signs that the copy is outdated."""
    missed: Mapping[AttemptKey, str]
    """The attempts on nodes that the copy lacks."""


async def adopt(fleet: JobView, wanted: str = "", force: bool = False) -> Adoption:
    """Replace this machine's queue with the newest copy on the replicas. Raises GridtuiError.

    `wanted` is the id of the queue, which is needed if there are several. With `force`, the copy is adopted even if it
    may be outdated.
    """
    replicas = _find_replicas(fleet)
    state = store.ensure_state_dir()
    sessions = StagingSessions(fleet.settings.ssh, ask=fleet.ask)
    name = _name_this_controller()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(sessions.close)
        # The inventory that this process has loaded, in the form in which the queue stores inventories.
        loaded = StoredInventory.describe(fleet.access.inventory.sources, fleet.nodes, fleet.settings.ssh)
        own_id = _hold_leases_and_find_id(stack, loaded)
        copies, errors = await _list_copies(sessions, replicas)
        id = _choose_queue({copy.about.queue for copy in copies}, wanted, own_id, errors)

        with Queue.open(state, id) as own, tempfile.TemporaryDirectory(dir=state) as scratch:
            adopter = _Adopter(fleet, sessions, replicas, own, name, state, scratch)
            candidate = await adopter.examine(_choose_newest(copies, id))
            objections = [*_describe_unread(errors), *candidate.doubts, *_describe_missed(candidate.missed)]
            if objections and not force:
                reasons = "; ".join(objections)
                raise StateError(
                    f"cannot adopt the copy on {candidate.copy.node.name}: {reasons}",
                    hint=f"nothing was changed; if the newer state is lost for good: gridtui job adopt --force {id}",
                )

            epoch = adopter.choose_epoch(candidate)
            try:
                result = await adopter.take_over(candidate, epoch, is_doubtful=bool(objections))
                _bind_adopted(id, loaded)
            except GridtuiError as error:
                hint = "nodes may already refuse the previous controller; fix: repeat `gridtui job adopt`"
                raise StateError(f"cannot finish the adoption: {error}", hint=hint) from error
    return result


def _name_this_controller() -> str:
    """Return `USER@HOST`, in a form that the nodes can store and print safely."""
    name = f"{getpass.getuser()}@{socket.gethostname()}"
    return re.sub(r"[^\w.@-]", "_", name, flags=re.ASCII)[:80]


@dataclass(frozen=True, slots=True)
class _Adopter:
    """The steps of `adopt`, with what they share."""

    fleet: JobView
    sessions: StagingSessions
    replicas: Sequence[Node]
    own: Queue
    """This machine's queue, opened with the id of the one to adopt."""
    name: str
    """The name of this machine as a controller."""
    state: Path
    """This machine's state directory."""
    scratch: str
    """A temporary directory for downloads."""

    async def examine(self, copy: _StoredCopy) -> _Candidate:
        """Download a copy, and compare it with this machine's queue and with the nodes. This changes nothing."""
        replies = await _ask_nodes(self.fleet, self.replicas, "inspect", self.own.id)
        folder = await _download(self.sessions, copy, self.scratch)
        with Queue.open(folder, self.own.id) as queue:
            _refuse_losing_jobs(queue, self.own)
            is_settled = queue.controllers.read_change() == copy.about.change
            doubts = _compare_local(queue, self.own, self.fleet.settings.jobs.keep)
            doubts += _compare_nodes(queue, replies, self.name, is_settled)
            missed = _find_missed(queue, replies.attempts)
        return _Candidate(copy, folder, replies, is_settled, doubts, missed)

    def choose_epoch(self, candidate: _Candidate) -> int:
        """Return an epoch above all known ones. It is the current time, if that is high enough."""
        own_epoch, _ = self.own.controllers.read()
        highest = max(candidate.copy.about.epoch, own_epoch, *candidate.replies.adopters)
        return max(int(time.time()), highest + 1)

    async def take_over(self, candidate: _Candidate, epoch: int, *, is_doubtful: bool) -> Adoption:
        """Store the new epoch on the nodes, and then make the newest copy this machine's queue.

        `is_doubtful` means that the copy may be outdated, and is adopted by force. Raises StateError if the node with
        the candidate cannot store the epoch. Failures of other nodes become warnings in the result.
        """
        id = self.own.id
        copy = candidate.copy
        folder = candidate.folder
        claimed = await _ask_nodes(self.fleet, self.replicas, "claim", id, str(epoch), self.name)
        if copy.node.name in claimed.errors:
            raise StateError(f"{copy.node.name}: {claimed.errors[copy.node.name]}")

        # Until the claim, the previous controller may have written newer copies.
        reached = [node for node in self.replicas if node.name in claimed.reached]
        copies, replica_errors = await _list_copies(self.sessions, reached)
        replica_errors |= {
            node.name: claimed.errors[node.name] for node in self.replicas if node.name in claimed.errors
        }
        newest = _choose_newest([copy, *copies], id)
        if newest is not copy or not candidate.is_settled:
            copy = newest
            folder = await _download(self.sessions, newest, self.scratch)

        warnings = [*_describe_unread(replica_errors), *candidate.doubts]
        result = Adoption(id, copy.node.name, copy.about.time, warnings=warnings)
        attempts = candidate.replies.attempts | claimed.attempts
        await asyncio.to_thread(_install, folder, self.state, copy.about, epoch, self.name, attempts, result)

        # The replicas that have failed have their warnings already. Add one for the other nodes that lack the epoch.
        other_errors = {node: error for node, error in claimed.errors.items() if node not in replica_errors}
        if other_errors:
            error_messages = [f"{node} was not told: {error}" for node, error in other_errors.items()]
            warning = _join_first(error_messages)
            if is_doubtful:
                # A node's backlog has the attempts that wait there to start. An outdated copy may not know them.
                warning += "; jobs that wait only in a backlog there are dropped"
            result.warnings.append(warning)
        return result


def _hold_leases_and_find_id(stack: contextlib.AsyncExitStack, loaded: StoredInventory) -> str:
    """Keep all dispatchers away from the queue's file until `stack` closes. Return the loaded inventory's id.

    One file has the jobs of all inventories. Each inventory has a *lease*, which is the lock that its dispatcher holds.
    Raises LockedError if a dispatcher is running.
    """
    with Queue.open() as whole:
        for id in whole.inventories.list_ids():
            with Queue.open(inventory=id) as queue:
                stack.enter_context(queue.lease.hold())
        return whole.inventories.find(loaded)


def _refuse_losing_jobs(copy: Queue, own: Queue) -> None:
    """Raise UsageError if replacing this machine's queue `own` with `copy` would lose unfinished jobs.

    These are the jobs of other inventories. They can be carried over only if the copy was made from `own`, and uses
    none of their numbers.
    """
    other_active_inventories = set(own.inventories.list_active()) - {copy.id}
    if other_active_inventories and not copy.controllers.can_add_others(own.controllers):
        raise UsageError(
            "cannot adopt: this machine has unfinished jobs in a queue of its own",
            hint="fix: gridtui job wait, or gridtui job cancel --all",
        )


def _bind_adopted(id: str, loaded: StoredInventory) -> None:
    """Give the adopted jobs to the loaded inventory.

    Its files, addresses and logins may differ from the previous controller's. But jobs that were submitted for a part
    of the loaded inventory stay on that part.
    """
    with Queue.open(inventory=id) as queue:
        nodes = queue.inventories.get(id).nodes
        loaded_nodes = loaded.nodes or {}
        is_part = nodes and nodes.items() < loaded_nodes.items()  # a proper subset
        if not is_part:
            queue.inventories.replace(id, loaded)


def _choose_newest(copies: Iterable[_StoredCopy], id: str) -> _StoredCopy:
    """Return the copy of the queue `id` that has the highest epoch and change number; the first one of equals."""
    of_queue = [copy for copy in copies if copy.about.queue == id]
    return max(of_queue, key=lambda copy: (copy.about.epoch, copy.about.change))


async def _download(sessions: StagingSessions, copy: _StoredCopy, scratch: str) -> Path:
    """Fetch a copy into a directory below `scratch`, and return that. Raises StateError if the copy is damaged."""
    # The node is not trusted: accept no links out of the copy, no devices or special files, and no owners.
    options = TransferOptions(more=("--safe-links", "--no-D", "--no-owner", "--no-group"))
    source = f"{copy.home}/replicas/{copy.about.queue}/{copy.about.epoch}/"
    plan = TransferPlan((source,), scratch, Direction.PULL, options)
    await _transfer(sessions, copy.node, plan)

    folder = Path(pull_directory(plan, copy.node.name))
    with Queue.open(folder) as queue:
        if copy.about.queue not in queue.inventories.list_ids() or not queue.controllers.is_intact():
            hint = "fix: leave that node out of jobs.replicas to use another copy"
            raise StateError(f"the copy on {copy.node.name} is damaged", hint=hint)
    return folder


def _compare_local(queue: Queue, own: Queue, keep_days: float) -> list[str]:
    """Say what this machine's queue `own` knows that the copy `queue` does not. Return [] if there is nothing.

    `keep_days` is the setting `jobs.keep`: for how long a queue keeps ended submissions.
    """
    copied = queue.controllers
    local = own.controllers
    inventories = own.inventories.list_ids()
    if queue.id not in inventories:  # this machine has no jobs of the copy's inventory
        return []

    expired_before = time.time() - keep_days * DAY  # the copy may rightly have pruned older submissions
    extra = local.list_submissions(expired_before) - copied.list_submissions()
    if extra:
        jobs = _join_first(f"job {number}" for number, _ in sorted(extra))
        return [f"this machine's queue has {jobs}, which the copy lacks"]

    local_epoch, _ = local.read()
    copied_epoch, _ = copied.read()
    if local_epoch != copied_epoch:
        is_newer = local_epoch > copied_epoch
    elif len(inventories) > 1:  # the change number counts the changes of the other inventories too
        is_newer = bool(local.list_changed(copied.read_change()))
    else:
        is_newer = local.read_change() > copied.read_change()
    return ["this machine's queue is newer than the copy"] if is_newer else []


def _compare_nodes(queue: Queue, replies: _NodeReplies, name: str, is_settled: bool) -> list[str]:
    """Say what has happened since the copy `queue` was written, according to the nodes.

    `name` is this machine's. Unless `is_settled`, the copy is newer than the replies, which may then lack attempts.
    """
    doubts = []
    copied_epoch, _ = queue.controllers.read()
    # A later epoch with our own name is that of an interrupted adoption.
    adopters = [who for epoch, who in replies.adopters.items() if epoch > copied_epoch and who != name]
    if adopters:
        doubts.append(f"{_join_first(adopters)} has adopted the queue since the copy")

    # A node deletes an attempt once a controller has collected its result. So a missing one shows later work.
    collected = []
    for placed in queue.placed():
        attempt = placed.attempt
        has_started = placed.state in (JobState.RUNNING, JobState.FROZEN)
        should_be_listed = has_started and features_of(attempt.engine).uses_runner and attempt.node in replies.reached
        if should_be_listed and attempt.key not in replies.attempts:
            collected.append(f"job {attempt.key.id}")
    if collected and is_settled:
        doubts.append(f"the nodes no longer have {_join_first(collected)}, which the copy shows as running")
    return doubts


def _find_missed(queue: Queue, attempts: Mapping[AttemptKey, str]) -> dict[AttemptKey, str]:
    """Return those of the nodes' attempts that were made after the copy `queue`, each with its node."""
    return {key: node for key, node in attempts.items() if queue.controllers.has_missed(key)}


def _describe_missed(missed: Mapping[AttemptKey, str]) -> list[str]:
    """Return a list with one sentence on the attempts that a copy lacks, or [] if there are none."""
    if not missed:
        return []
    places = sorted((key.id.number, node) for key, node in missed.items())
    jobs = _join_first(f"job {number} on {node}" for number, node in places)
    return [f"the copy lacks attempts of {jobs}"]


def _describe_unread(errors: Mapping[str, str]) -> list[str]:
    return [f"{node} may have a newer copy: {error}" for node, error in errors.items()]


def _join_first(texts: Iterable[str], limit: int = 10) -> str:
    """Join the first different texts with commas, and count the rest: `a, b and 3 more`."""
    unique = list(dict.fromkeys(texts))
    joined = ", ".join(unique[:limit])
    omitted = len(unique) - limit
    return f"{joined} and {omitted:,} more" if omitted > 0 else joined


async def _list_copies(sessions: StagingSessions, nodes: Sequence[Node]) -> tuple[list[_StoredCopy], dict[str, str]]:
    """Return the copies of all queues on these nodes, and the errors by node."""
    copies: list[_StoredCopy] = []
    errors: dict[str, str] = {}

    async def ask(node: Node) -> None:
        try:
            lines = await _run(sessions, node, "list")
        except (SshError, StagingError) as error:
            errors[node.name] = str(error)
            return
        homes = _select(lines, "home")
        for text in _select(lines, "copy"):
            about = _parse_about(text)
            if about and homes:
                copies.append(_StoredCopy(about, node, homes[0]))

    await asyncio.gather(*map(ask, nodes))
    return copies, errors


def _parse_about(text: str) -> QueueCopy | None:
    """Parse the `about.json` of a copy. Return None if it is invalid: it comes from a node, and goes into paths."""
    try:
        document = json.loads(text)
        about = QueueCopy(
            queue=str(document["queue"]),
            epoch=int(document["epoch"]),
            change=int(document["change"]),
            time=float(document["time"]),
            home=str(document["home"]),
            state=str(document["state"]),
        )
    except ValueError, TypeError, KeyError, IndexError, OverflowError:
        return None
    is_valid = re.fullmatch(r"[0-9a-f]{8}", about.queue) and 0 <= about.epoch < 10**15
    return about if is_valid else None


def _choose_queue(queues: set[str], wanted: str, own_id: str, errors: Mapping[str, str]) -> str:
    """Return the id of the queue to adopt: `wanted`, or else the only one among `queues`.

    Raises StateError or UsageError. `own_id` and the replicas' `errors` are only for their messages.
    """
    if not queues:
        reasons = [f"; {node}: {error}" for node, error in errors.items()]
        raise StateError("cannot find a copy of a queue on jobs.replicas" + "".join(reasons[:3]))

    listed = ", ".join(sorted(queues))
    if wanted:
        if wanted not in queues:
            raise UsageError(f"unknown queue {clean(wanted, 40)}", hint=f"the replicas have {listed}")
        return wanted
    if len(queues) > 1:
        hint = f"name one; this machine's is {own_id}" if own_id in queues else "name one: gridtui job adopt QUEUE"
        raise UsageError(f"the replicas have several queues: {listed}", hint=hint)
    (only_queue,) = queues
    return only_queue


async def _ask_nodes(fleet: JobView, replicas: Sequence[Node], verb: str, id: str, *more: str) -> _NodeReplies:
    """Run `inspect` or `claim` of replicas.sh for the queue `id`, on the replicas and all nodes that may have jobs.

    `more` has further arguments of the `verb`. A node that fails, or refuses the claim, is listed in `errors`.
    """
    nodes = {node.name: node.for_jobs() for node in fleet.nodes.values() if accepts_engine(node, SSH_ENGINE)}
    nodes |= {node.name: node for node in replicas}
    script = read_stripped_script(_SCRIPT)
    replies = _NodeReplies()

    async def ask(node: Node, pool: Pool) -> None:
        try:
            connection = await pool.connect(node)
            command = portable(script, verb, id, *more)
            done = await connection.run(command, timeout=_SCRIPT_TIMEOUT, limit=_MAX_REPLY_BYTES)
            lines = done.stdout.decode(errors="replace").splitlines()
            is_claimed_by_other = bool(_select(lines, "adopted"))
            if done.exit_status or is_claimed_by_other:
                raise GridtuiError(clean(done.stderr.strip(), 200) or "another machine is adopting the queue too")
        except GridtuiError as error:
            replies.errors[node.name] = str(error)
        else:
            _add_reply(replies, node.name, lines, id)

    async with fleet.hold_connections() as pool:
        await asyncio.gather(*(ask(node, pool) for node in nodes.values()))
    return replies


def _add_reply(replies: _NodeReplies, node: str, lines: Sequence[str], id: str) -> None:
    """Add what a node has said about the queue `id`: lines `attempt KEY`, and a line `epoch EPOCH ADOPTER`."""
    replies.reached.add(node)
    for text in _select(lines, "attempt"):
        key = AttemptKey.parse(text)
        if key and key.queue == id:
            replies.attempts[key] = node
    if match := re.fullmatch(r"([0-9]{1,14}) (.*)", _select_first(lines, "epoch")):
        epoch, adopter = match.groups()
        replies.adopters[int(epoch)] = clean(adopter, 100)


def _install(
    folder: Path,
    state: Path,
    about: QueueCopy,
    epoch: int,
    name: str,
    attempts: Mapping[AttemptKey, str],
    result: Adoption,
) -> None:
    """Make the copy in `folder` the queue of the state directory, with this machine, `name`, as its controller.

    `about` describes the copy. `attempts` are those that the nodes have. What the copy replaces is set aside. Adds
    warnings to `result`.
    """
    # `queue` is the copy. It is changed in its folder, and only the last line writes it over this machine's queue.
    with Queue.open(folder, about.queue) as queue, Queue.open(state, about.queue) as own:
        missed = _find_missed(queue, attempts)
        consequence = "those that have started stay in ~/.local/state/gridtui/jobs there, and the others are dropped"
        result.warnings += [f"{text}; {consequence}" for text in _describe_missed(missed)]
        last_number = _find_last_number(queue, own, missed)
        # Any warning so far means that the copy may be outdated.
        if result.warnings:
            last_number += _NUMBER_GAP
            result.warnings.append(f"jobs may run twice; new ones are numbered from {last_number + 1}")

        # Keep the jobs that this machine has for other inventories, because the copy replaces the whole file.
        if queue.controllers.can_add_others(own.controllers):
            queue.controllers.add_others(own.controllers)

        # `take_over` changes the paths that are below the previous controller's directories to this machine's.
        moved = {about.state: str(state), about.home: str(Path.home())}
        queue.controllers.take_over(epoch, name, moved, missed, last_number)
        result.warnings += _warn_of_repeated_work(queue, about)

        aside = state / f"queue-{own.inventories.first_id}-{epoch}"
        _install_files(folder, state, queue.id, aside)
        if aside.exists():
            result.warnings.append(f"this machine's logs and outputs that differ from the copy are now in {aside}")
        if own.counts():  # this machine's queue has jobs, so keep a backup
            result.previous = f"{aside}.db"
            own.controllers.write_copy(Path(result.previous))
        queue.controllers.write_copy(state / "queue.db")


def _find_last_number(queue: Queue, own: Queue, missed: Iterable[AttemptKey]) -> int:
    """Return the highest submission number that is known to be used, by the copy `queue` or since it."""
    numbers = [queue.controllers.read_last_number()]
    is_copy_of_own = own.inventories.first_id == queue.inventories.first_id  # this id names a queue's whole file
    if is_copy_of_own:
        numbers.append(own.controllers.read_last_number())
    numbers += [key.id.number for key in missed]
    return max(numbers)


def _warn_of_repeated_work(queue: Queue, copy: QueueCopy) -> list[str]:
    """Return warnings of jobs in the adopted `queue` that may be submitted twice, or would lose their progress."""
    warnings = []
    schedulers = sorted({engine for engine in queue.engines.active() if not may_use_runner(engine)})
    if schedulers:
        names = " and ".join(schedulers)
        warnings.append(f"jobs that {names} already had may be submitted again")

    ids = _list_without_checkpoint(queue)
    if ids:
        text = f"the copy has no checkpoints, so job {format_ids(ids, 200)} would start from the beginning"
        warnings.append(f"{text}; they are in {copy.state}/jobs/{queue.id} on the previous controller")
    return warnings


def _install_files(folder: Path, state: Path, id: str, aside: Path) -> None:
    """Move the inputs and logs of the copy in `folder` into the state directory. What they replace goes to `aside`."""
    jobs_folder = state / "jobs"
    targets = {"inputs": jobs_folder / "inputs", "logs": jobs_folder / id}
    with files.translate_errors(jobs_folder, "hold the adopted files"):
        for part, target in targets.items():
            if (folder / part).is_dir():
                _merge_files(folder / part, target, aside / part)


def _list_without_checkpoint(queue: Queue) -> list[JobId]:
    """Return the jobs that may run again, and whose checkpoint is neither on a node nor on this machine."""
    logs = JobLogStore(queue.id)
    states = (JobState.QUEUED, JobState.HELD, JobState.FAILED, JobState.LOST, JobState.CANCELLED)
    on_nodes = {placed.attempt.key.id for placed in queue.placed()}
    ids = []
    for job in queue.jobs(states=states):
        has_never_started = job.attempt == 0
        if has_never_started or job.id in on_nodes:
            continue
        number = job.id.number
        if queue.inventories.find_owner(number) != queue.id or not queue.spec(number).checkpoints:
            continue
        last_attempt = AttemptKey(queue.id, job.id, job.attempt)
        if not logs.checkpoints(last_attempt).exists():
            ids.append(job.id)
    return ids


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
