"""Copy the queue to the nodes of `jobs.replicas`, and adopt it from there on another machine.

A copy precedes the messages that depend on it: an attempt is in a copy before its node gets the order, and its result before the node
deletes it. An adoption raises the queue's epoch and stores that on the nodes, which then refuse lower ones. It does so before it reads the
copy, and a controller checks the epoch after it has written one, so no change is missed by both.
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
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base import store
from .._base.store import files
from ..errors import GridtuiError, LockedError, SshError, StagingError, StateError, UsageError
from ..model import Node, clean
from ..push import Direction, TransferOptions, TransferPlan
from ..push.command import install_hint, pull_directory
from ..push.rsync import Rsync, RsyncMissingError
from ..ssh import portable
from .dispatch.routing import accepts_engine, find_candidates
from .engines.guarded import WarningCallback
from .model import ENDED, AttemptKey
from .queue import Queue, lease
from .staging.sessions import StagingSessions, run_script

if TYPE_CHECKING:
    from .dispatch.context import MonitoredFleet

INTERVAL, CHECK_INTERVAL, RETRY_AFTER = 1.0, 10.0, 60.0
"""Seconds between looks for changes, between checks of the epoch, and before a failed replica is tried again."""
_VANISHED = 24
"""The exit status of rsync if a file was deleted meanwhile."""
_SCRIPT = Path(__file__).with_name("replicas.sh").read_text("utf-8")


def _find_replicas(fleet: MonitoredFleet) -> list[Node]:
    """Raises UsageError or SelectionError."""
    if not (where := fleet.settings.jobs.replicas.strip()):
        raise UsageError("the setting jobs.replicas is empty", hint="set it as on the previous controller")
    nodes = [fleet.nodes[name].for_jobs() for name in find_candidates(fleet, where) if not fleet.nodes[name].ping_only]
    if not nodes:
        raise UsageError(f"jobs.replicas selects no node: {clean(where, 100)}")
    return nodes


class Replicas:
    """Writes the copies of one queue. Call `aclose` at the end."""

    def __init__(self, fleet: MonitoredFleet, queue: Queue, on_warning: WarningCallback) -> None:
        """Raises UsageError or SelectionError for an invalid `jobs.replicas`."""
        self._fleet, self._queue, self._on_warning = fleet, queue, on_warning
        _find_replicas(fleet)
        self._sessions = StagingSessions(fleet.settings.ssh, ask=getattr(fleet, "ask", None))
        self._copied: dict[str, tuple[int, str]] = {}
        """By node: the change number of its copy, and its directory."""
        self._failed_at: dict[str, float] = {}
        self._lock = asyncio.Lock()
        self._rounds = 0
        self._checked_at = -math.inf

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
        clock, controllers = asyncio.get_running_loop().time(), self._queue.controllers
        controllers.require_current()
        nodes = _find_replicas(self._fleet)
        due = [node for node in nodes if clock - self._failed_at.get(node.name, -math.inf) >= RETRY_AFTER]
        if not (change := controllers.read_change()):
            return  # an empty queue would only be in the way of `adopt`
        stale = [node for node in due if self._copied.get(node.name, (0,))[0] != change]
        if not stale and clock - self._checked_at < CHECK_INTERVAL:
            return
        self._checked_at = clock
        async with _lock_bundle() as bundle:
            if stale:
                try:
                    change = await asyncio.to_thread(self._write_bundle, bundle)
                finally:
                    controllers.require_current()  # if it was deleted meanwhile, the bundle is that of a new, empty queue
            await asyncio.gather(*(self._update(node, bundle if node in stale else None, change) for node in due))
        controllers.require_current()

    def _write_bundle(self, bundle: Path) -> int:
        state = bundle.parent.parent
        with self._queue.reopen() as queue, files.translate_errors(bundle, "hold a copy of the queue"):
            shutil.rmtree(bundle, ignore_errors=True)
            bundle.mkdir(mode=0o700, parents=True)
            change = queue.controllers.write_copy(bundle / "queue.db")
            about = QueueCopy(queue.id, queue.controllers.read()[0], change, time.time(), str(Path.home()), str(state))
            (bundle / "about.json").write_text(json.dumps(about._asdict() | {"schema": 1}))
            for name in ("queue.db", "about.json"):  # rsync compares whole seconds
                os.utime(bundle / name, (10**9 + change,) * 2)
            for name, target in (("inputs", "inputs"), ("logs", queue.id)):
                (bundle.parent / target).mkdir(mode=0o700, exist_ok=True)
                (bundle / name).symlink_to(bundle.parent / target)
        return change

    async def _update(self, node: Node, bundle: Path | None, change: int) -> None:
        epoch = self._queue.controllers.read()[0]

        async def check() -> str:
            lines = await _run(self._sessions, node, "check", self._queue.id, str(epoch))
            if adopter := _select(lines, "adopted"):
                self._queue.controllers.record_adopter(clean(adopter[0], 100))
            return "".join(_select(lines, "home")[:1])

        try:
            before, home = self._copied.get(node.name) or (0, await check())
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


def _build_filters(changed: Sequence[int] | None) -> tuple[str, ...]:
    """Checkpoints are large, and still on the nodes of running jobs."""
    patterns = ["/inputs/new-*", "/inputs/lock", "/logs/*/*.checkpoint/", "/logs/*/*.part"]
    excluded = tuple(f"--exclude={pattern}" for pattern in patterns)
    if changed is None or len(changed) > 1000:
        return excluded
    return (*excluded, *(f"--include=/logs/{number}/" for number in changed), "--exclude=/logs/*/")


@contextlib.asynccontextmanager
async def _lock_bundle() -> AsyncIterator[Path]:
    """`job submit` copies too, and an older copy must not overtake a newer one."""
    with contextlib.ExitStack() as stack:
        while True:
            with contextlib.suppress(LockedError):
                stack.enter_context(store.lock("replicas"))
                break
            await asyncio.sleep(0.05)
        yield store.ensure_state_dir() / "jobs" / "outgoing"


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


async def adopt(fleet: MonitoredFleet, wanted: str = "") -> Adoption:
    """Replace this machine's queue with the newest copy. Raises GridtuiError."""
    replicas, state = _find_replicas(fleet), store.ensure_state_dir()
    sessions = StagingSessions(fleet.settings.ssh, ask=getattr(fleet, "ask", None))
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(sessions.close)
        with lease.hold_lease(state), Queue.open() as own, tempfile.TemporaryDirectory(dir=state) as folder:
            copies, epochs, errors = await _list_copies(sessions, replicas)
            id = _choose_queue({copy.queue for copy, _, _ in copies}, wanted, own, errors)
            epoch = max(int(time.time()), 1 + max([*epochs, *(copy.epoch for copy, _, _ in copies)]))
            name = re.sub(r"[^\w.@-]", "_", f"{getpass.getuser()}@{socket.gethostname()}", flags=re.ASCII)[:80]
            attempts, unreached = await _claim(fleet, replicas, id, epoch, name)
            copies, _, errors = await _list_copies(sessions, [node for node in replicas if node.name not in unreached])
            if not (copies := [entry for entry in copies if entry[0].queue == id]):
                raise StateError(f"cannot read the copy: {'; '.join([*unreached.values(), *errors])}")
            copy, node, home = max(copies, key=lambda entry: (entry[0].epoch, entry[0].change))
            options = TransferOptions(more=("--safe-links", "--no-D", "--no-owner", "--no-group"))
            source = f"{home}/replicas/{id}/{copy.epoch}/"
            await _transfer(sessions, node, plan := TransferPlan((source,), folder, Direction.PULL, options))
            result = Adoption(id, node.name, copy.time, warnings=errors)
            result.warnings += [
                f"{other} {'may have a newer copy' if any(other == each.name for each in replicas) else 'was not told'}: {error}"
                for other, error in unreached.items()
            ]
            if own.counts():
                result.previous = str(aside := state / f"queue-{own.id}-{epoch}.db")
                own.controllers.write_copy(aside)
            await asyncio.to_thread(
                _install, Path(pull_directory(plan, node.name)), state, copy, epoch, name, attempts, result
            )
    return result


async def _list_copies(
    sessions: StagingSessions, nodes: Sequence[Node]
) -> tuple[list[tuple[QueueCopy, Node, str]], list[int], list[str]]:
    """Return each copy with its node and that node's directory, the epochs that nodes know, and errors."""
    copies, epochs, errors = list[tuple[QueueCopy, Node, str]](), list[int](), list[str]()

    async def ask(node: Node) -> None:
        try:
            lines = await _run(sessions, node, "list")
        except (SshError, StagingError) as error:
            errors.append(f"{node.name}: {error}")
            return
        epochs.extend(int(found[0]) for text in _select(lines, "epoch") if (found := re.match(r"[0-9]{1,15}", text)))
        for text in _select(lines, "copy"):
            with contextlib.suppress(ValueError, TypeError, KeyError, IndexError, OverflowError):
                about = json.loads(text)
                kinds = (str, int, int, float, str, str)
                copy = QueueCopy._make(kind(about[key]) for kind, key in zip(kinds, QueueCopy._fields, strict=True))
                if re.fullmatch(r"[0-9a-f]{8}", copy.queue) and 0 <= copy.epoch < 10**15:
                    copies.append((copy, node, _select(lines, "home")[0]))

    await asyncio.gather(*map(ask, nodes))
    return copies, epochs, errors


def _choose_queue(found: set[str], wanted: str, own: Queue, errors: Sequence[str]) -> str:
    if not found:
        raise StateError(f"cannot find a copy of a queue on jobs.replicas{''.join(f'; {text}' for text in errors[:3])}")
    if wanted and wanted not in found:
        raise UsageError(f"unknown queue {clean(wanted, 40)}", hint=f"the replicas have {', '.join(sorted(found))}")
    if not wanted and len(found) > 1:
        raise UsageError(
            f"the replicas have several queues: {', '.join(sorted(found))}",
            hint=f"name one; this machine's is {own.id}" if own.id in found else "name one: gridtui job adopt QUEUE",
        )
    id = wanted or min(found)
    if id != own.id and any(state not in ENDED for state in own.counts()):
        raise UsageError(
            "cannot adopt: this machine has unfinished jobs in a queue of its own",
            hint="fix: gridtui job wait, or gridtui job cancel --all",
        )
    return id


async def _claim(
    fleet: MonitoredFleet, replicas: Sequence[Node], queue: str, epoch: int, name: str
) -> tuple[list[AttemptKey], dict[str, str]]:
    """Tell all nodes who controls the queue. Return their attempts, and why others were not reached."""
    nodes = {node.name: node.for_jobs() for node in fleet.nodes.values() if accepts_engine(node, "ssh")}
    attempts, unreached = list[AttemptKey](), dict[str, str]()

    async def claim(node: Node) -> None:
        try:
            command = portable(_SCRIPT, "claim", queue, str(epoch), name)
            done = await (await pool.connect(node)).run(command, timeout=30, limit=1 << 24)
            lines = done.stdout.decode(errors="replace").splitlines()
            if done.exit_status or _select(lines, "adopted"):
                raise GridtuiError(clean(done.stderr.strip(), 200) or "another machine is adopting the queue too")
            attempts.extend(filter(None, map(AttemptKey.parse, _select(lines, "attempt"))))
        except GridtuiError as error:
            unreached[node.name] = str(error)

    async with fleet.hold_connections() as pool:
        await asyncio.gather(*map(claim, (nodes | {node.name: node for node in replicas}).values()))
    return attempts, unreached


def _install(
    folder: Path, state: Path, copy: QueueCopy, epoch: int, name: str, attempts: Sequence[AttemptKey], result: Adoption
) -> None:
    with Queue.open(folder) as queue:
        if queue.id != copy.queue:
            raise StateError(f"the copy on {result.replica} is damaged: it is another queue")
        moved = {copy.state: str(state), copy.home: str(Path.home())}
        if unknown := queue.controllers.take_over(epoch, name, moved, attempts):
            result.warnings.append(
                f"the copy is outdated: {unknown:,} attempts on nodes are not in it, and are discarded"
            )
        if engines := sorted(set(queue.engines.active()) - {"", "ssh"}):
            result.warnings.append(f"jobs that {' and '.join(engines)} already had may be submitted again")
        with files.translate_errors(state / "jobs", "hold the adopted files"):
            for part, target in (("inputs", "inputs"), ("logs", queue.id)):
                if (folder / part).is_dir():
                    shutil.copytree(folder / part, state / "jobs" / target, True, None, os.replace, dirs_exist_ok=True)
        queue.controllers.write_copy(state / "queue.db")
