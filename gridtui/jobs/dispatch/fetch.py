"""Fetch the log and outputs of ended attempts, with retries.

A result is published only when everything has arrived. If the dispatcher dies before that, the next one fetches again. Files that match no
output pattern stay on the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ...errors import ConnectError, EngineError, GridtuiError, InputError, OutputError, SshError, StateError, UsageError
from ...model import clean
from ..engines.ssh import SshEngine
from ..files import results
from ..files.checkpoints import CheckpointStore
from ..files.logs import JobLogStore
from ..files.projects import ProjectMerge, describe_unfetched
from ..files.replacement import ReplacementGuard, format_names
from ..files.running import lock_delivery, remove_database_copies
from ..model import (
    FUNCTION_OUTPUTS,
    PROJECT_OUTPUTS,
    AttemptKey,
    AttemptReport,
    Cause,
    JobId,
    Phase,
    ResultVerdict,
    Spec,
    UnfetchedFiles,
    uses_workspace,
)
from ..queue import Queue
from ..queue.transitions import is_success
from ..sandbox.hints import explain_failure, explain_throttling
from ..staging import snapshots
from ..staging.model import INCOMPLETE_SUFFIX, PARENT
from ..staging.outputs import ConflictCheck, is_shared_path
from ..staging.patterns import MAX_PATTERNS, find_unmatched
from ..workspaces.changes import Changes
from ..workspaces.hints import suggest_command
from .context import AttemptOutputs, DispatchContext, TrackedAttempt
from .verify import VerifyStep

MAX_FAILURES = 3
"""Failed fetches allowed per attempt while its node is reachable."""
RETRY_DELAY = 2.0
"""Seconds between retries."""
MAX_RETRY_DELAY = 60.0
"""Limit in seconds of the doubling delay after local write errors."""


class FetchStep:
    """Fetches outputs in the background and puts the results in the inbox."""

    def __init__(
        self, context: DispatchContext, logs: JobLogStore, is_available: Callable[[], Awaitable[bool]] | None = None
    ) -> None:
        """`is_available` checks a self-placing engine's scheduler. Errors during its outage do not count."""
        self._is_available = is_available
        self._context = context
        self._engine = context.engine
        self._inbox = context.inbox
        self._logs = logs
        self.verify_step = VerifyStep(context, logs)
        self._slots = asyncio.Semaphore(context.settings.fetches)
        self._active: set[AttemptKey] = set()
        self._unwritable: set[AttemptKey] = set()
        """Attempts whose outputs cannot be written locally. One warning covers all of them."""
        self._merge_lock = asyncio.Lock()
        self._checkpoint_tasks: dict[AttemptKey, asyncio.Task[None]] = {}
        self._new_checkpoints: set[AttemptKey] = set()

    def save_checkpoint(self, attempt: TrackedAttempt) -> None:
        """Fetch a running attempt's newest checkpoint in the background."""
        key = attempt.key
        self._new_checkpoints.add(key)
        if key not in self._checkpoint_tasks:
            self._checkpoint_tasks[key] = self._context.spawn(self._fetch_checkpoints(attempt.node, key))

    def postpone_loss(self, attempt: TrackedAttempt, report: AttemptReport) -> bool:
        """Whether the report of a crash must wait for the node's newest checkpoint. It then returns to the inbox."""
        if not attempt.request.spec.checkpoints or not (report.phase is Phase.LOST or report.cause is Cause.BROKEN):
            return False
        if attempt.last_checkpoint_task is None:
            self.save_checkpoint(attempt)
            attempt.last_checkpoint_task = self._checkpoint_tasks[report.key]
            attempt.last_checkpoint_task.add_done_callback(lambda _: self._inbox.add_reports([report]))
        return not attempt.last_checkpoint_task.done()

    async def _fetch_checkpoints(self, node: str, key: AttemptKey) -> None:
        try:
            while key in self._new_checkpoints:
                self._new_checkpoints.discard(key)
                try:
                    await self._engine.fetch_checkpoint(node, key)
                except SshError:
                    pass  # the node reports the attempt again when it is back
                except GridtuiError as error:
                    self._context.on_warning(node, f"job {key.id} keeps its previous checkpoint: {error}")
        finally:
            del self._checkpoint_tasks[key]

    async def _stop_checkpoints(self, key: AttemptKey) -> None:
        self._new_checkpoints.discard(key)
        task = self._checkpoint_tasks.get(key)
        if task:
            await asyncio.wait([task])

    def start(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        """Start fetching, or finish at once if the report already contains everything."""
        request = attempt.request
        key = attempt.key
        if key in self._active:
            return
        if report.cause is Cause.EXIT and report.exit is None and report.elapsed is None:
            self._inbox.add_outputs(AttemptOutputs(key))  # the attempt never started
            return
        # A short function result is part of the log.
        has_outputs = request.spec.outputs and (request.spec.outputs != FUNCTION_OUTPUTS or report.files is None)
        if request.spec.project and report.files == 0:
            has_outputs = report.has_changes or self._logs.early(key).exists()
        has_log = len(report.tail) == report.output if report.output else report.no_output
        if (
            has_log
            and not attempt.group
            and not (has_outputs or request.spec.log or report.files or request.spec.verify or request.spec.checkpoints)
        ):
            with contextlib.suppress(StateError):  # on error, fall back to a fetch, which retries
                if report.tail:
                    self._logs.write(key, report.tail)
                self._inbox.add_outputs(AttemptOutputs(key, note=_explain(request.spec, report, report.tail)))
                return
        self._active.add(key)
        attempt.fetch_task = self._context.spawn(self._fetch_and_clean_up(attempt, report))

    def abandon(self, key: AttemptKey) -> None:
        """Stop retrying the fetch of an attempt."""
        self._active.discard(key)
        self._new_checkpoints.discard(key)
        task = self._checkpoint_tasks.get(key)
        if task:
            task.cancel()
        self._unwritable.discard(key)

    async def _fetch_and_clean_up(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        """Fetch, then remove partial files of an abandoned attempt from its destination."""
        key = attempt.key
        spec = attempt.request.spec
        try:
            await self._fetch_with_retries(attempt, report)
        finally:
            if key not in self._active and (spec.into or spec.project):  # otherwise the next dispatcher resumes
                with contextlib.suppress(UsageError):  # invalid output directory
                    arrived = results.incoming_directory(self._logs.outputs(key, spec), key)
                    await asyncio.to_thread(shutil.rmtree, arrived, ignore_errors=True)

    async def _fetch_with_retries(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        key = attempt.key
        spec = attempt.request.spec
        failures = 0
        delay = RETRY_DELAY
        reason = ""
        note = ""
        counted = 0
        fetched: Sequence[str] | None = None
        guard: ReplacementGuard | None = None
        while key in self._active:
            try:
                into = self._logs.unverified(key) if spec.verify else self._logs.outputs(key, spec)
                log = self._logs.prepare(key)
                early = self._logs.early(key)
                guard = guard or ReplacementGuard(into, key.id, CheckpointStore(self._logs.checkpoints(key)), early)
                async with self._slots:
                    if not self._engine.self_placing and self._engine.capabilities(attempt.node) is None:
                        raise ConnectError(f"{attempt.node} is unreachable")  # do not hold a slot meanwhile
                    if fetched is None:
                        async with lock_delivery(self._logs, key) if early.exists() else contextlib.nullcontext():
                            fetched, counted, note = await self._fetch(attempt, report, into, log, guard)
                        if early.exists() and fetched:
                            await asyncio.to_thread(remove_database_copies, into, key, fetched)
                    missing = (
                        []
                        if reason
                        or not spec.outputs
                        or (spec.project and (spec.outputs == PROJECT_OUTPUTS or not report.files))
                        else await asyncio.to_thread(find_unmatched, spec.outputs, fetched)
                    )
                    remaining = await self._list_remaining(attempt, report, fetched, counted, bool(missing or reason))
                    if spec.verify and is_success(report.exit, report.cause) and not (missing or reason):
                        names, fetched = fetched, None  # after an error, some files may have moved
                        self._finish(await self._verify(attempt, names, remaining))
                        return
            except SshError as error:
                if self._is_available and await self._is_available():  # only the node is unreachable
                    await self._context.show_note([key], f"cannot fetch the outputs yet: {error}")
                    if attempt.cancel_sent_at is not None:
                        self._finish(
                            AttemptOutputs(key, "", False, str(error), UnfetchedFiles(files=report.files or 0))
                        )
                elif report.cause is Cause.EVICTED and (failures := failures + 1) >= MAX_FAILURES:
                    # The node is probably shutting down, and the job should continue elsewhere.
                    self._finish(AttemptOutputs(key, "", False, str(error), UnfetchedFiles(files=report.files or 0)))
                await asyncio.sleep(RETRY_DELAY)  # until the node responds or is considered lost
            except (StateError, OutputError) as error:
                if not self._unwritable:
                    self._context.on_warning(None, f"cannot write job outputs, leaving them on their nodes: {error}")
                self._unwritable.add(key)
                for _ in range(max(1, round(delay / RETRY_DELAY))):
                    await asyncio.sleep(RETRY_DELAY)
                    if attempt.cancel_sent_at is not None:  # a cancelled job does not wait for its outputs
                        self._unwritable.discard(key)
                        fetched, reason = (), str(error)
                        break
                delay = min(2 * delay, MAX_RETRY_DELAY)
            except GridtuiError as error:
                if self._is_available and not await self._is_available():
                    continue
                failures += 1
                if failures < MAX_FAILURES:
                    await asyncio.sleep(RETRY_DELAY)
                elif failures == MAX_FAILURES:
                    fetched, reason = (), str(error)  # the files stay on the node
                else:  # listing them failed too
                    self._finish(AttemptOutputs(key, "", False, reason, UnfetchedFiles(files=report.files or 0)))
            else:
                final = bool(missing) and report.exit == 0 and report.cause in (None, Cause.EXIT)
                if final:
                    reason = _describe_missing(missing, remaining, attempt)  # a failed job has a better reason
                hint = _explain(spec, report, self._logs.read_tail(key) if report.exit else b"")
                problem = await asyncio.to_thread(self._logs.copy, key, spec)
                notes = filter(
                    None, (guard.describe(spec.project), hint, reason or note, _describe_kept(attempt), problem)
                )
                if spec.checkpoints and is_success(report.exit, report.cause) and not reason:
                    await asyncio.to_thread(CheckpointStore(self._logs.checkpoints(key)).remove)
                self._finish(
                    AttemptOutputs(key, str(into) if fetched else "", not reason, "; ".join(notes), remaining, final)
                )

    async def _fetch(
        self, attempt: TrackedAttempt, report: AttemptReport, into: Path, log: Path, guard: ReplacementGuard
    ) -> tuple[Sequence[str], int, str]:
        """Return the fetched names, how many of them count towards `report.files`, and a note on files with other names.

        Array elements that share a directory never overwrite each other's files.
        """
        key = attempt.key
        spec = attempt.request.spec
        has_succeeded = is_success(report.exit, report.cause)
        if spec.checkpoints:
            await self._stop_checkpoints(key)
            if not has_succeeded:
                await self._engine.fetch_checkpoint(attempt.node, key)
        target = results.incoming_directory(into, key) if (spec.project or spec.into) and not spec.verify else into
        is_gone = bool(spec.project) and not spec.into and not await asyncio.to_thread(os.path.isdir, spec.project)
        fetched, changes = await self._fetch_files(attempt, report, target, log, guard)
        counted = (
            await asyncio.to_thread(results.count_outputs, fetched, spec, target, report.files or 0) if fetched else 0
        )
        emptied = []
        for rank in attempt.ranks[1:]:
            fetched, is_all = await self._add_rank(rank, target, fetched, guard)
            emptied += [rank] * is_all
        notes = [_describe_incomplete(fetched)]
        notes += describe_unfetched(changes, attempt.node) if changes else ()
        if is_gone and fetched:
            notes.append(f"the folder was moved or deleted, so these and all later results are in a new {spec.project}")
        if guard.invented:
            notes.append(f"ranks wrote different files of one name: see {format_names(sorted(guard.invented))}")
        if spec.project and not spec.into:
            checkpoint = None if has_succeeded else CheckpointStore(self._logs.checkpoints(key)).find_newest()
            merge = ProjectMerge(into, key, self._logs.delivered(key), guard)
            if fetched or checkpoint or changes:
                async with self._merge_lock:
                    await asyncio.to_thread(merge.run, fetched, checkpoint, spec, changes)
            notes += merge.notes
            fetched, counted = [*fetched, *merge.links], counted + len(merge.links)
            if merge.withheld:
                fetched = [name for name in fetched if name not in merge.withheld]
                emptied = []
                counted -= sum(not name.endswith("/") for name in merge.withheld)
        elif target != into and fetched:
            move = partial(results.move_into_place, into, key, fetched, spec.outputs, _check_conflicts(attempt), guard)
            async with self._merge_lock:
                notes.append((await asyncio.to_thread(move)).note)
            if any(name.startswith(f"{PARENT}/") for name in fetched):
                notes.append(f"the files written to ../ are in {into / PARENT}/")
        if spec.checkpoints and report.is_continued and isinstance(self._engine.unguarded, SshEngine):
            await self._engine.unguarded.record_resumed(key)
        for rank in emptied:
            rank.keeps_files = False
        return fetched, counted, "; ".join(filter(None, notes))

    async def _fetch_files(
        self, attempt: TrackedAttempt, report: AttemptReport, target: Path, log: Path, guard: ReplacementGuard
    ) -> tuple[Sequence[str], Changes | None]:
        key = attempt.key
        spec = attempt.request.spec
        engine = self._engine.unguarded
        patterns = _extend_outputs(spec)
        notes = await asyncio.to_thread(_read_notes, spec)
        if not (report.has_changes and isinstance(engine, SshEngine)):
            is_unchanged = uses_workspace(spec) and report.files == 0
            await asyncio.to_thread(_forget_optional, guard, notes)
            fetched = await self._engine.fetch(
                attempt.node, key, () if is_unchanged else patterns, target, log, spec.output_limit
            )
            return fetched, Changes() if is_unchanged else None
        (listing, fetched), _, _ = await asyncio.gather(
            engine.fetch_changes(attempt.node, key, patterns, target),
            self._engine.fetch(attempt.node, key, (), target, log, spec.output_limit),
            asyncio.to_thread(getattr, guard, "sent"),
        )
        changes = await asyncio.to_thread(Changes.parse, listing, spec, report.level)
        scanned = notes.get("time", time.time_ns())
        await asyncio.to_thread(changes.apply_status, target, Path(spec.project), guard.sent, scanned)
        for name in changes.absent:
            guard.sent.pop(name, None)
        if attempt.group:
            await asyncio.to_thread(_forget_optional, guard, notes)
        return fetched, changes

    async def _add_rank(
        self, rank: TrackedAttempt, into: Path, known: Sequence[str], guard: ReplacementGuard
    ) -> tuple[Sequence[str], bool]:
        """Add the outputs of a further rank to the `known` ones. Return all, and whether the rank has no other files."""
        key = rank.key
        spec = rank.request.spec
        count = rank.report.files
        if count == 0 or rank.report.elapsed is None:
            return known, True
        arrived = results.incoming_directory(into, key)
        rank.keeps_files = True
        fetched = await self._engine.fetch(
            rank.node, key, spec.outputs, arrived, self._logs.prepare(key), spec.output_limit
        )
        is_all = count is not None and count <= sum(not name.endswith("/") for name in fetched)
        names = await asyncio.to_thread(results.merge_rank, arrived, into, key.rank, fetched, known)
        guard.invented.update({*names} - {*known, *fetched})
        return names, is_all

    async def _verify(
        self, attempt: TrackedAttempt, fetched: Sequence[str], remaining: UnfetchedFiles | None
    ) -> AttemptOutputs:
        """Judge a result, and deliver it if it is accepted."""
        key = attempt.key
        spec = attempt.request.spec
        verification = await self.verify_step.verify(attempt)
        source = self._logs.unverified(key)
        if verification.verdict in (ResultVerdict.PENDING, ResultVerdict.UNDECIDED):
            return AttemptOutputs(key, str(source) if fetched else "", verification=verification)
        into = self._logs.outputs(key, spec)
        notes = [verification.note]
        if fetched:
            guard = ReplacementGuard(into, key.id)
            deliver = partial(
                results.deliver, source, into, key, fetched, spec.outputs, _check_conflicts(attempt), guard
            )
            async with self._merge_lock:
                notes += (await asyncio.to_thread(deliver)).note, guard.describe()
        notes.append(await asyncio.to_thread(self._logs.copy, key, spec))
        return AttemptOutputs(
            key,
            str(into) if fetched else "",
            True,
            "; ".join(filter(None, notes)),
            remaining,
            verification=verification,
        )

    async def _list_remaining(
        self, attempt: TrackedAttempt, report: AttemptReport, fetched: Sequence[str], counted: int, wanted: bool
    ) -> UnfetchedFiles | None:
        """Return the files that remain on the node. Asks only if some may remain, or if they are `wanted` for a message."""
        if not (wanted if report.files is None else report.files > counted):
            return None
        try:
            files = await self._engine.files(attempt.node, attempt.key)
        except EngineError:
            files = UnfetchedFiles(files=report.files or 0)
        return results.subtract_fetched(files, fetched, counted)

    def _finish(self, outputs: AttemptOutputs) -> None:
        if outputs.key in self._active:
            if self._unwritable == {outputs.key}:
                self._context.on_warning(None, "job outputs can be written again")
            self.abandon(outputs.key)
            self._inbox.add_outputs(outputs)


def _read_notes(spec: Spec) -> Mapping[str, Any]:
    with contextlib.suppress(InputError):
        return snapshots.read_notes(spec.snapshot) if uses_workspace(spec) and spec.snapshot else {}
    return {}


def _forget_optional(guard: ReplacementGuard, notes: Mapping[str, Any]) -> None:
    """It is unknown whether the job has got the large products, so it must not overwrite them."""
    prefixes = tuple(f"{name}/" for name in notes.get("optional", ()))
    if prefixes:
        for name in [name for name, entry in guard.sent.items() if f"{entry.name}/".startswith(prefixes)]:
            del guard.sent[name]


def _explain(spec: Spec, report: AttemptReport, tail: bytes) -> str:
    has_failed = report.exit and report.cause is Cause.EXIT
    hint = suggest_command(spec, tail) or explain_failure(spec, report.level, tail) if has_failed else ""
    return hint or explain_throttling(spec, report)


def _describe_kept(attempt: TrackedAttempt) -> str:
    nodes = ", ".join(rank.node for rank in attempt.ranks if rank.keeps_files)
    return (
        nodes and f"files that were not fetched stay on {nodes} in ~/.local/state/gridtui/jobs/kept/{attempt.key}-RANK"
    )


def _extend_outputs(spec: Spec) -> Sequence[str]:
    """Add patterns for the checkpoint files that the node has renamed, and for the journals of SQLite databases."""
    closed = [text for text in spec.outputs if not text.endswith("*")]
    marked = [f"{text}{INCOMPLETE_SUFFIX}*" for text in closed if spec.checkpoints]
    files = [text for text in closed if Path(text).suffix and (spec.project or spec.into)]
    return (*spec.outputs, *marked, *(text + end for text in files for end in ("-wal", "-journal")))[:MAX_PATTERNS]


def _describe_incomplete(fetched: Sequence[str]) -> str:
    names = format_names([name.removesuffix(INCOMPLETE_SUFFIX) for name in fetched if name.endswith(INCOMPLETE_SUFFIX)])
    return names and f"{names} may be cut short: delivered with the suffix {INCOMPLETE_SUFFIX}, and not used to resume"


def _check_conflicts(attempt: TrackedAttempt) -> ConflictCheck:
    """Names conflict only if all elements of an array use the same output directory."""
    is_shared = attempt.key.id.index is not None and is_shared_path(attempt.request.spec.into)
    return partial(_claim_names, attempt.key.id) if is_shared else lambda _: []


def _claim_names(id: JobId, places: Mapping[bytes, bytes]) -> list[bytes]:
    """Claim output names, and return the files whose names other elements hold. Runs in a thread, so it opens the queue itself."""
    with Queue.open() as queue:
        others = queue.results.claim_outputs(id, list(places.values()))
    return [name for name, place in places.items() if place in others]


def _describe_missing(patterns: Sequence[str], remaining: UnfetchedFiles | None, attempt: TrackedAttempt) -> str:
    """Describe the missing outputs, and the files that the job created instead."""
    created = remaining.names if remaining else ()
    absent = find_unmatched(patterns, created)
    if absent:
        text = f"no file matches {clean(', '.join(absent), 150)}"
    else:
        text = f"{clean(', '.join(patterns), 150)} matches only special files or links outside the job's directory"
    if remaining is None:
        return text
    return f"{text}; the job left {results.format_files(remaining)} on {attempt.node}"
