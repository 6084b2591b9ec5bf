"""Fetch the log and outputs of ended attempts, with retries.

An *attempt* is one run of a job; on several nodes, it has one *rank* on each. The outputs of a *project* are merged
into the project's folder, and its *workspace* is the copy of that folder on a node. The *guard* keeps outputs from
replacing local files that the job has not seen. *Early* files are those that were fetched while the job still ran.

A result is published only when everything has arrived. If the dispatcher dies before that, the next one fetches again.
Files that match no output pattern stay on the node.

A *checkpoint* is a set of files that is saved while a job runs, and with which its next attempt starts. A job with
`spec.verify` runs several times, and its outputs are delivered only when enough results agree. A report's `files` is
the number of files that the job has created or changed, or None if that is unknown. Its `tail` is the whole log, if
that is short.

An *engine* runs the jobs. The dispatcher has it inside a wrapper, and `engine.unguarded` is the engine itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ..._base.causes import mentions_cause
from ...errors import Cause as ErrorCause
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
from ..queue.transitions import UNWRITABLE, is_success
from ..sandbox.hints import explain_failure, explain_throttling
from ..staging import snapshots
from ..staging.model import INCOMPLETE_SUFFIX, PARENT, is_within
from ..staging.outputs import ConflictCheck, is_shared_path
from ..staging.patterns import MAX_PATTERNS, find_unmatched
from ..workspaces.changes import Changes
from ..workspaces.hints import explain_lost_terminal, explain_missing_environment, suggest_command, suggest_terminal
from .context import AttemptOutputs, DispatchContext, TrackedAttempt
from .verify import VerifyStep

MAX_FAILURES = 3
"""Failed fetches allowed per attempt while its node is reachable."""
RETRY_DELAY = 2.0
"""Seconds between retries."""
MAX_RETRY_DELAY = 60.0
"""Limit in seconds of the doubling delay after local write errors."""


@dataclass(slots=True)
class _FetchedFiles:
    """The outputs of one attempt that have arrived."""

    names: Sequence[str] = ()
    """Directories end with a slash."""
    counted: int = 0
    """How many of them count towards `AttemptReport.files`."""
    delivered: Sequence[str] = ()
    """The final names of those that the job has written, and that have gone to a directory of the user."""
    notes: list[str] = field(default_factory=list)
    """Remarks for the user, such as about files that got other names."""


@dataclass(slots=True)
class _FetchProgress:
    """What the tries to fetch one attempt have achieved so far."""

    write_delay: float
    """Seconds to wait after the next local write error."""
    failures: int = 0
    files: _FetchedFiles = field(default_factory=_FetchedFiles)
    needs_transfer: bool = True
    problem: str = ""
    """Why the outputs were given up; empty unless they were."""
    guard: ReplacementGuard | None = None

    def give_up_files(self, problem: str) -> None:
        """Leave the files on the node. The next try only lists them."""
        self.files.names = ()
        self.needs_transfer = False
        self.problem = problem


class _Delivery(NamedTuple):
    """The result of a try that has succeeded."""

    into: Path
    guard: ReplacementGuard
    unmatched: Sequence[str]
    """The output patterns that match no fetched file."""
    remaining: UnfetchedFiles | None
    """The files that are still on the node."""


class FetchStep:
    """Fetches outputs in the background and puts the results in the inbox."""

    def __init__(
        self, context: DispatchContext, logs: JobLogStore, is_available: Callable[[], Awaitable[bool]] | None = None
    ) -> None:
        """`is_available` is given if the engine is `self_placing`, which means that a scheduler chooses the nodes.

        It tells whether that scheduler answers. A fetch that fails while the scheduler is down does not count.
        """
        self._is_available = is_available
        self._context = context
        self._engine = context.engine
        self._inbox = context.inbox
        self._logs = logs
        self.verify_step = VerifyStep(context, logs)
        self._slots = asyncio.Semaphore(context.settings.fetches)
        self._active: set[AttemptKey] = set()
        """The attempts that are being fetched. Removing one ends its retries."""
        self._unwritable: set[AttemptKey] = set()
        """Attempts whose outputs cannot be written locally. One warning covers all of them."""
        self._merge_lock = asyncio.Lock()
        self._checkpoint_tasks: dict[AttemptKey, asyncio.Task[None]] = {}
        self._new_checkpoints: set[AttemptKey] = set()
        """Attempts with a checkpoint on their node that no fetch has begun for."""

    def save_checkpoint(self, attempt: TrackedAttempt) -> None:
        """Fetch a running attempt's newest checkpoint in the background."""
        key = attempt.key
        self._new_checkpoints.add(key)
        if key not in self._checkpoint_tasks:
            self._checkpoint_tasks[key] = self._context.spawn(self._fetch_checkpoints(attempt.node, key))

    def postpone_loss(self, attempt: TrackedAttempt, report: AttemptReport) -> bool:
        """Hold back the report of a crash until the node's newest checkpoint is here. Returns whether it is held back.

        The report then returns to the inbox by itself.
        """
        if not attempt.request.spec.checkpoints:
            return False
        has_crashed = report.phase is Phase.LOST or report.cause is Cause.BROKEN
        if not has_crashed:
            return False
        if attempt.last_checkpoint_task is None:
            self.save_checkpoint(attempt)
            attempt.last_checkpoint_task = self._checkpoint_tasks[report.key]
            attempt.last_checkpoint_task.add_done_callback(lambda _: self._inbox.add_reports([report]))
        return not attempt.last_checkpoint_task.done()

    async def _fetch_checkpoints(self, node: str, key: AttemptKey) -> None:
        """Fetch an attempt's checkpoint, and again if a newer one has been announced meanwhile."""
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
        """Fetch no further checkpoints of an attempt, and wait for the one that is on its way."""
        self._new_checkpoints.discard(key)
        task = self._checkpoint_tasks.get(key)
        if task:
            await asyncio.wait([task])

    def start(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        """Start fetching, or finish at once if the report already contains everything."""
        key = attempt.key
        if key in self._active:
            return
        if report.cause is Cause.EXIT and report.exit is None and report.elapsed is None:
            self._inbox.add_outputs(AttemptOutputs(key))  # the attempt never started
            return
        if self._is_complete(attempt, report):
            with contextlib.suppress(StateError):  # on error, fall back to a fetch, which retries
                if report.tail:
                    self._logs.write(key, report.tail)
                hint = _explain(attempt.request.spec, report, report.tail)
                self._inbox.add_outputs(AttemptOutputs(key, note=hint))
                return
        self._active.add(key)
        attempt.fetch_task = self._context.spawn(self._fetch_and_clean_up(attempt, report))

    def _is_complete(self, attempt: TrackedAttempt, report: AttemptReport) -> bool:
        """Whether the report contains the whole log, and there is nothing else to fetch."""
        spec = attempt.request.spec
        if spec.project and report.files == 0:
            # It has written nothing, but may have deleted files, or may have had some fetched early.
            may_have_outputs = report.has_changes or self._logs.early(attempt.key).exists()
        elif spec.outputs == FUNCTION_OUTPUTS:
            # A function's short result is part of the log. If the node has counted the files, the test below decides.
            may_have_outputs = report.files is None
        else:
            may_have_outputs = bool(spec.outputs)
        if may_have_outputs or report.files:  # files that are no outputs must at least be listed
            return False
        # A fetch also merges a group of ranks, copies the log to `spec.log`, verifies, and handles checkpoints.
        if attempt.group or spec.log or spec.verify or spec.checkpoints:
            return False
        if report.output:  # the number of bytes printed
            return len(report.tail) == report.output
        return report.no_output  # `output` is also 0 if the number is unknown

    def is_unwritable(self, key: AttemptKey) -> bool:
        """Whether an attempt's outputs wait until the user makes their local folder writable, or frees space."""
        return key in self._unwritable

    def abandon(self, key: AttemptKey) -> None:
        """Stop retrying the fetch of an attempt."""
        self._active.discard(key)
        self._new_checkpoints.discard(key)
        task = self._checkpoint_tasks.get(key)
        if task:
            task.cancel()
        self._unwritable.discard(key)

    async def _fetch_and_clean_up(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        """Fetch an attempt. Once that is finished or abandoned, remove the directory in which its files arrived."""
        key = attempt.key
        spec = attempt.request.spec
        try:
            await self._fetch_with_retries(attempt, report)
        finally:
            # If the attempt is still active, this dispatcher is stopping, and the next one resumes with these files.
            if key not in self._active and (spec.into or spec.project):
                with contextlib.suppress(UsageError):  # invalid output directory
                    arrived = results.incoming_directory(self._logs.outputs(key, spec), key)
                    await asyncio.to_thread(shutil.rmtree, arrived, ignore_errors=True)

    async def _fetch_with_retries(self, attempt: TrackedAttempt, report: AttemptReport) -> None:
        """Try to fetch until the result is in the inbox, or the attempt is abandoned."""
        progress = _FetchProgress(write_delay=RETRY_DELAY)
        while attempt.key in self._active:
            try:
                delivery = await self._try_to_fetch(attempt, report, progress)
            except SshError as error:
                await self._handle_unreachable_node(attempt, report, progress, error)
            except (StateError, OutputError) as error:
                await self._handle_write_error(attempt, progress, error)
            except GridtuiError as error:
                await self._handle_other_error(attempt, report, progress, error)
            else:
                if delivery is None:  # verification has finished the fetch
                    return
                self._finish(await self._conclude(attempt, report, progress, delivery))

    async def _try_to_fetch(
        self, attempt: TrackedAttempt, report: AttemptReport, progress: _FetchProgress
    ) -> _Delivery | None:
        """Fetch the files unless an earlier try has, and find out what is missing or remains on the node.

        Returns None for a result that went to verification, which finishes the fetch.
        """
        key = attempt.key
        spec = attempt.request.spec
        into = self._logs.unverified(key) if spec.verify else self._logs.outputs(key, spec)
        log = self._logs.prepare(key)
        early = self._logs.early(key)  # the list of early files; it exists only if there are some
        if progress.guard is None:
            progress.guard = ReplacementGuard(into, key, CheckpointStore(self._logs.checkpoints(key)), early)

        async with self._slots:
            # Without a scheduler, the engine knows a node's capabilities only while that node responds.
            is_disconnected = not self._engine.self_placing and self._engine.capabilities(attempt.node) is None
            if is_disconnected:
                raise ConnectError(f"{attempt.node} is unreachable")  # do not hold a slot meanwhile
            if progress.needs_transfer:
                # `job fetch` may be delivering early files in another process.
                lock = lock_delivery(self._logs, key) if early.exists() else contextlib.nullcontext()
                async with lock:
                    progress.files = await self._fetch(attempt, report, into, log, progress.guard)
                    progress.needs_transfer = False
                # The final version of a database makes its early copies obsolete.
                if early.exists() and progress.files.names:
                    await asyncio.to_thread(remove_database_copies, into, key, progress.files.names)

            files = progress.files
            unmatched: Sequence[str] = ()
            if not progress.problem and _must_match_patterns(spec, report):
                unmatched = await asyncio.to_thread(find_unmatched, spec.outputs, files.names)
            is_incomplete = bool(unmatched or progress.problem)
            remaining = await self._list_remaining(attempt, report, files, wanted=is_incomplete)
            if spec.verify and is_success(report.exit, report.cause) and not is_incomplete:
                # `_verify` may move some files and then raise an error. The next try must then fetch them again.
                progress.needs_transfer = True
                self._finish(await self._verify(attempt, files.names, remaining))
                return None
        return _Delivery(into, progress.guard, unmatched, remaining)

    async def _conclude(
        self, attempt: TrackedAttempt, report: AttemptReport, progress: _FetchProgress, delivery: _Delivery
    ) -> AttemptOutputs:
        """Copy the log to its destination, delete checkpoints that are no longer needed, and return the result."""
        key = attempt.key
        spec = attempt.request.spec
        problem = progress.problem
        # Missing outputs only count for a job that has ended well. A failed job has a better reason.
        lacks_outputs = bool(delivery.unmatched) and report.exit == 0 and report.cause in (None, Cause.EXIT)
        if lacks_outputs:
            problem = _describe_missing(delivery.unmatched, delivery.remaining, attempt)

        log_tail = self._logs.read_tail(key) if report.exit else b""
        hint = _explain(spec, report, log_tail)
        log_problem = await asyncio.to_thread(self._logs.copy, key, spec)
        notes = [
            _describe_cut_off(progress.files.delivered) if delivery.guard.may_be_cut_off else "",
            delivery.guard.describe(spec.project),  # what the guard has done to protect local files
            hint,
            problem or _join_notes(progress.files.notes),
            _describe_kept(attempt),
            log_problem,
        ]
        if spec.checkpoints and is_success(report.exit, report.cause) and not problem:
            await asyncio.to_thread(CheckpointStore(self._logs.checkpoints(key)).remove)
        return AttemptOutputs(
            key,
            directory=str(delivery.into) if progress.files.names else "",
            ok=not problem,
            note=_join_notes(notes),
            remaining=delivery.remaining,
            final=lacks_outputs,  # a retry of the job would not help
        )

    async def _handle_unreachable_node(
        self, attempt: TrackedAttempt, report: AttemptReport, progress: _FetchProgress, error: SshError
    ) -> None:
        """Pause before the next try. The tries go on until the node responds or counts as lost.

        Two kinds of jobs finish without their files instead: a cancelled job whose scheduler answers, and, after
        `MAX_FAILURES` tries, a job that the node has evicted.
        """
        if self._is_available and await self._is_available():  # the scheduler answers; only the node is unreachable
            await self._context.show_note([attempt.key], f"cannot fetch the outputs yet: {error}")
            if attempt.cancel_sent_at is not None:  # a cancelled job does not wait for its outputs
                self._finish_without_files(attempt, report, str(error))
        elif report.cause is Cause.EVICTED:
            # The node is probably shutting down, and the job should continue elsewhere.
            progress.failures += 1
            if progress.failures >= MAX_FAILURES:
                self._finish_without_files(attempt, report, str(error))
        await asyncio.sleep(RETRY_DELAY)

    async def _handle_write_error(self, attempt: TrackedAttempt, progress: _FetchProgress, error: GridtuiError) -> None:
        """Warn that outputs cannot be written here, and pause for twice as long as the last time."""
        if not self._unwritable:
            problem = "cannot write job outputs, leaving them on their nodes until this is fixed"
            self._context.on_warning(None, f"{problem}: {error}")
        self._unwritable.add(attempt.key)
        with contextlib.suppress(StateError):  # the queue may be on the same disk
            await self._context.show_note([attempt.key], f"{UNWRITABLE}: {error}")
        # Sleep in short steps, to notice a cancel in time.
        short_pauses = max(1, round(progress.write_delay / RETRY_DELAY))
        for _ in range(short_pauses):
            await asyncio.sleep(RETRY_DELAY)
            if attempt.cancel_sent_at is not None:  # a cancelled job does not wait for its outputs
                self._unwritable.discard(attempt.key)
                progress.give_up_files(str(error))
                break
        progress.write_delay = min(2 * progress.write_delay, MAX_RETRY_DELAY)

    async def _handle_other_error(
        self, attempt: TrackedAttempt, report: AttemptReport, progress: _FetchProgress, error: GridtuiError
    ) -> None:
        """Count a failed try, and give up the files after too many. An outage of the scheduler does not count."""
        if self._is_available and not await self._is_available():
            return  # that call has waited for a poll, so no pause is needed
        progress.failures += 1
        if progress.failures < MAX_FAILURES:
            await asyncio.sleep(RETRY_DELAY)
        elif progress.failures == MAX_FAILURES:
            progress.give_up_files(str(error))
        else:  # listing them has failed too
            self._finish_without_files(attempt, report, progress.problem)

    async def _fetch(
        self, attempt: TrackedAttempt, report: AttemptReport, into: Path, log: Path, guard: ReplacementGuard
    ) -> _FetchedFiles:
        """Fetch the log and the outputs of all ranks, and put the outputs in the directory `into`."""
        key = attempt.key
        spec = attempt.request.spec
        if spec.checkpoints:
            await self._stop_checkpoints(key)
            if not is_success(report.exit, report.cause):  # a further attempt will need the last checkpoint
                await self._engine.fetch_checkpoint(attempt.node, key)

        # If `into` is a directory of the user, the files first arrive in a separate one.
        is_users_directory = (spec.project or spec.into) and not spec.verify
        target = results.incoming_directory(into, key) if is_users_directory else into
        goes_into_project = bool(spec.project) and not spec.into
        is_project_gone = goes_into_project and not await asyncio.to_thread(os.path.isdir, spec.project)

        names, changes = await self._fetch_files(attempt, report, target, log, guard)
        files = _FetchedFiles(names)
        if names:
            files.counted = await asyncio.to_thread(results.count_outputs, names, spec, target, report.files or 0)
        emptied_ranks = []  # the ranks whose files have all been fetched, so that their nodes need not keep them
        for rank in attempt.ranks[1:]:
            files.names, is_emptied = await self._add_rank(rank, target, files.names, guard)
            if is_emptied:
                emptied_ranks.append(rank)
        files.notes = _list_transfer_notes(attempt, files.names, changes, guard, is_project_gone)
        if is_users_directory:
            log_tail = await asyncio.to_thread(self._logs.read_tail, key)
            guard.may_be_cut_off = _may_have_lacked_space([report, *(rank.report for rank in attempt.ranks)], log_tail)

        if goes_into_project:
            has_merged_all = await self._merge_into_project(attempt, report, files, changes, into, guard)
            if not has_merged_all:
                emptied_ranks = []  # they may have the only copy of a file
        elif target != into and files.names:
            await self._move_into_place(attempt, files, into, guard)

        # The node may have continued the job by itself, with a next attempt that resumes from this checkpoint. Record
        # that, so that the outputs of the next attempt may overwrite our copies of the checkpoint's files.
        if spec.checkpoints and report.is_continued and isinstance(self._engine.unguarded, SshEngine):
            await self._engine.unguarded.record_resumed(key)
        for rank in emptied_ranks:
            rank.keeps_files = False
        return files

    async def _merge_into_project(
        self,
        attempt: TrackedAttempt,
        report: AttemptReport,
        files: _FetchedFiles,
        changes: Changes | None,
        into: Path,
        guard: ReplacementGuard,
    ) -> bool:
        """Merge the arrived files into the project, and update `files`. Returns False if some were withheld."""
        key = attempt.key
        checkpoint = None  # after a failure, the newest one takes part in the merge
        if not is_success(report.exit, report.cause):
            checkpoint = CheckpointStore(self._logs.checkpoints(key)).find_newest()
        merge = ProjectMerge(into, key, self._logs.delivered(key), guard)
        if files.names or checkpoint or changes:
            async with self._merge_lock:
                await asyncio.to_thread(merge.run, files.names, checkpoint, attempt.request.spec, changes)

        files.notes += merge.notes
        files.delivered = merge.arrived
        # The merge has created the links from the list of changes, so they count as fetched.
        files.names = [*files.names, *merge.links]
        files.counted += len(merge.links)
        if merge.withheld:  # these files were not merged, and must stay on the node
            files.names = [name for name in files.names if name not in merge.withheld]
            files.counted -= _count_files(merge.withheld)
        return not merge.withheld

    async def _move_into_place(
        self, attempt: TrackedAttempt, files: _FetchedFiles, into: Path, guard: ReplacementGuard
    ) -> None:
        """Move the arrived files to the job's output directory, and add to `files.notes`.

        Array elements that share a directory never overwrite each other's files.
        """
        patterns = attempt.request.spec.outputs
        check = _choose_conflict_check(attempt)
        async with self._merge_lock:
            moved = await asyncio.to_thread(
                results.move_into_place, into, attempt.key, files.names, patterns, check, guard
            )
        files.notes.append(moved.note)
        files.delivered = moved.names
        # What the job has written above its own folder arrives in the directory `PARENT`.
        if any(name.startswith(f"{PARENT}/") for name in files.names):
            files.notes.append(f"the files written to ../ are in {into / PARENT}/")

    async def _fetch_files(
        self, attempt: TrackedAttempt, report: AttemptReport, target: Path, log: Path, guard: ReplacementGuard
    ) -> tuple[Sequence[str], Changes | None]:
        """Fetch the log and outputs of the first rank.

        Returns the names of the outputs, and what the job has changed in its workspace, or None if that is unknown.
        """
        key = attempt.key
        spec = attempt.request.spec
        engine = self._engine.unguarded
        patterns = _extend_outputs(spec)
        snapshot_notes = await asyncio.to_thread(_read_notes, spec)
        if not (report.has_changes and isinstance(engine, SshEngine)):
            # The node has no list of what the job has changed, so fetch all that matches the patterns.
            await asyncio.to_thread(_forget_optional, guard, snapshot_notes)
            is_unchanged = uses_workspace(spec) and report.files == 0
            if is_unchanged:
                patterns = ()  # only the log
            fetched = await self._engine.fetch(attempt.node, key, patterns, target, log, spec.output_limit)
            changes = Changes() if is_unchanged else None
            return fetched, changes

        # Fetch only what the node has listed as changed. `guard.sent` has the job's inputs, and its first use reads
        # them from disk. That can happen during the transfers.
        fetch_changed = engine.fetch_changes(attempt.node, key, patterns, target)
        fetch_log = self._engine.fetch(attempt.node, key, patterns=(), into=target, log=log, limit=spec.output_limit)
        load_inputs = asyncio.to_thread(lambda: guard.sent)
        (listing, fetched), _, _ = await asyncio.gather(fetch_changed, fetch_log, load_inputs)

        changes = await asyncio.to_thread(Changes.parse, listing, spec, report.level)
        scanned_at = snapshot_notes.get("time", time.time_ns())  # when the job's inputs were read from the project
        # Set the modes and times of the fetched files.
        await asyncio.to_thread(changes.apply_status, target, Path(spec.project), guard.sent, scanned_at)
        for name in changes.absent:  # optional inputs that the job did not get
            guard.sent.pop(name, None)
        if attempt.group:  # the list says nothing about what the further ranks got
            await asyncio.to_thread(_forget_optional, guard, snapshot_notes)
        return fetched, changes

    async def _add_rank(
        self, rank: TrackedAttempt, into: Path, known: Sequence[str], guard: ReplacementGuard
    ) -> tuple[Sequence[str], bool]:
        """Fetch the outputs of a further rank, and add them to the `known` ones.

        Returns the names of all outputs, and whether the rank has no other files left on its node.
        """
        key = rank.key
        spec = rank.request.spec
        files_on_node = rank.report.files
        has_run = rank.report.elapsed is not None
        if files_on_node == 0 or not has_run:
            return known, True

        arrived = results.incoming_directory(into, key)
        rank.keeps_files = True  # `_fetch` clears this when all of the rank's files are in place
        log = self._logs.prepare(key)
        fetched = await self._engine.fetch(rank.node, key, spec.outputs, arrived, log, spec.output_limit)
        is_emptied = files_on_node is not None and files_on_node <= _count_files(fetched)
        names = await asyncio.to_thread(results.merge_rank, arrived, into, key.rank, fetched, known)
        renamed = set(names).difference(known, fetched)  # because another rank has a different file of that name
        guard.invented.update(renamed)  # the names that gridtui has chosen
        return names, is_emptied

    async def _verify(
        self, attempt: TrackedAttempt, fetched: Sequence[str], remaining: UnfetchedFiles | None
    ) -> AttemptOutputs:
        """Compare a result with those of the job's other runs, and deliver it if it is accepted.

        `fetched` has the names of its outputs, and `remaining` the files that are still on the node. A result that is
        not accepted stays in the directory for unverified results.
        """
        key = attempt.key
        spec = attempt.request.spec
        verification = await self.verify_step.verify(attempt)
        source = self._logs.unverified(key)
        if verification.verdict in (ResultVerdict.PENDING, ResultVerdict.UNDECIDED):
            directory = str(source) if fetched else ""
            return AttemptOutputs(key, directory, verification=verification)

        into = self._logs.outputs(key, spec)
        notes = [verification.note]
        if fetched:
            guard = ReplacementGuard(into, key)
            check = _choose_conflict_check(attempt)
            async with self._merge_lock:
                moved = await asyncio.to_thread(results.deliver, source, into, key, fetched, spec.outputs, check, guard)
                notes += [moved.note, guard.describe()]
        log_problem = await asyncio.to_thread(self._logs.copy, key, spec)
        notes.append(log_problem)
        directory = str(into) if fetched else ""
        return AttemptOutputs(key, directory, note=_join_notes(notes), remaining=remaining, verification=verification)

    async def _list_remaining(
        self, attempt: TrackedAttempt, report: AttemptReport, fetched: _FetchedFiles, wanted: bool
    ) -> UnfetchedFiles | None:
        """Return the files that remain on the node, or None if it is not worth asking.

        The node is asked if it has reported more files than were fetched. If it has reported no number, it is asked
        only if the files are `wanted` for a message.
        """
        should_ask = wanted if report.files is None else report.files > fetched.counted
        if not should_ask:
            return None
        try:
            on_node = await self._engine.files(attempt.node, attempt.key)
        except EngineError:  # without the names, the reported number has to do
            on_node = UnfetchedFiles(files=report.files or 0)
        return results.subtract_fetched(on_node, fetched.names, fetched.counted)

    def _finish_without_files(self, attempt: TrackedAttempt, report: AttemptReport, problem: str) -> None:
        """End a fetch as failed. All files stay on the node."""
        remaining = UnfetchedFiles(files=report.files or 0)
        self._finish(AttemptOutputs(attempt.key, ok=False, note=problem, remaining=remaining))

    def _finish(self, outputs: AttemptOutputs) -> None:
        """End a fetch and put its result in the inbox, unless the attempt has been abandoned."""
        if outputs.key in self._active:
            if self._unwritable == {outputs.key}:
                self._context.on_warning(None, "job outputs can be written again")
            self.abandon(outputs.key)
            self._inbox.add_outputs(outputs)


def _join_notes(notes: Iterable[str]) -> str:
    return "; ".join(note for note in notes if note)


def _count_files(names: Iterable[str]) -> int:
    """Count the names that are not directories."""
    return sum(not name.endswith("/") for name in names)


def _must_match_patterns(spec: Spec, report: AttemptReport) -> bool:
    """Whether it is an error if one of the job's output patterns matches no file.

    It is none for a project that has the default patterns, or whose job has reported no files.
    """
    if not spec.outputs:
        return False
    if spec.project:
        return spec.outputs != PROJECT_OUTPUTS and bool(report.files)
    return True


def _list_transfer_notes(
    attempt: TrackedAttempt,
    fetched: Sequence[str],
    changes: Changes | None,
    guard: ReplacementGuard,
    is_project_gone: bool,
) -> list[str]:
    """Return remarks for the user about files that are incomplete, were not fetched, or are in unexpected places."""
    notes = [_describe_incomplete(fetched)]
    if changes:
        notes += changes.warnings + describe_unfetched(changes, attempt.node)
    if is_project_gone and fetched:
        project = attempt.request.spec.project
        notes.append(f"the folder was moved or deleted, so these and all later results are in a new {project}")
    if guard.invented:
        renamed = format_names(sorted(guard.invented))
        notes.append(f"ranks wrote different files of one name: see {renamed}")
    return notes


def _read_notes(spec: Spec) -> Mapping[str, Any]:
    """Return the notes in the *snapshot* of a project: the copy of its files that was taken for the job.

    `time` is when the files were read, and `optional` lists large build products. The result is empty if the job has no
    workspace, or the snapshot cannot be read.
    """
    with contextlib.suppress(InputError):
        if uses_workspace(spec) and spec.snapshot:
            return snapshots.read_notes(spec.snapshot)
    return {}


def _forget_optional(guard: ReplacementGuard, snapshot_notes: Mapping[str, Any]) -> None:
    """Make the guard treat the project's optional files, which are large build products, as not sent.

    It is unknown whether the job has got them, so its outputs must not overwrite them.
    """
    tops = frozenset(snapshot_notes.get("optional", ()))
    if not tops:
        return
    # Like those names, `entry.name` begins at the project's root. The key `name` begins at the job's folder.
    optional = [name for name, entry in guard.sent.items() if is_within(entry.name, tops)]
    for name in optional:
        del guard.sent[name]


def _explain(spec: Spec, report: AttemptReport, tail: bytes) -> str:
    """Return a hint on why a job has failed or was slowed down, or "". `tail` is the end of its log."""
    has_failed = report.exit and report.cause is Cause.EXIT
    if has_failed:
        hint = (
            explain_lost_terminal(spec, report)
            or suggest_terminal(spec, tail)
            or suggest_command(spec, tail)
            or explain_missing_environment(spec, report, tail)
            or explain_failure(spec, report.level, tail)
        )
        if hint:
            return hint
    return explain_throttling(spec, report)


def _describe_kept(attempt: TrackedAttempt) -> str:
    """Return a note on the ranks that keep files on their nodes, or "" if none does."""
    nodes = ", ".join(rank.node for rank in attempt.ranks if rank.keeps_files)
    if not nodes:
        return ""
    return f"files that were not fetched stay on {nodes} in ~/.local/state/gridtui/jobs/kept/{attempt.key}-RANK"


def _extend_outputs(spec: Spec) -> Sequence[str]:
    """Return the job's output patterns, and further ones for files that belong to those outputs.

    These are checkpoint files that the node has renamed as incomplete, and the journals of SQLite databases.
    """
    patterns = list(spec.outputs)
    # A pattern that ends with `*` matches those files already.
    with_fixed_end = [pattern for pattern in spec.outputs if not pattern.endswith("*")]
    if spec.checkpoints:
        patterns += [f"{pattern}{INCOMPLETE_SUFFIX}*" for pattern in with_fixed_end]
    if spec.project or spec.into:
        for pattern in with_fixed_end:
            if Path(pattern).suffix:  # it may name a database, such as `runs.db`
                patterns += [f"{pattern}-wal", f"{pattern}-journal"]
    return tuple(patterns[:MAX_PATTERNS])


def _describe_incomplete(fetched: Sequence[str]) -> str:
    """Return a note on the files that the node has marked as incomplete, or "" if there are none."""
    names = format_names([name.removesuffix(INCOMPLETE_SUFFIX) for name in fetched if name.endswith(INCOMPLETE_SUFFIX)])
    if not names:
        return ""
    return f"{names} may be cut short: delivered with the suffix {INCOMPLETE_SUFFIX}, and not used to resume"


def _may_have_lacked_space(reports: Iterable[AttemptReport], log_tail: bytes) -> bool:
    """Whether a job may have met a full disk. If space was freed before its end, only its log can show that."""
    if any(report.was_disk_full for report in reports):
        return True
    return mentions_cause(log_tail.decode(errors="replace"), ErrorCause.DISK_FULL)


def _describe_cut_off(delivered: Sequence[str]) -> str:
    """Return a warning about the files of a job that may have met a full disk, or "" if it has written none.

    The checkpoint files that the node has marked as incomplete have a note of their own.
    """
    marked = {name.removesuffix(INCOMPLETE_SUFFIX) for name in delivered if name.endswith(INCOMPLETE_SUFFIX)}
    names = [name for name in delivered if not name.endswith(("/", INCOMPLETE_SUFFIX)) and name not in marked]
    if not names:
        return ""
    return f"the node seems to have run out of disk space, so {format_names(sorted(names))} may be cut short"


def _choose_conflict_check(attempt: TrackedAttempt) -> ConflictCheck:
    """Return the function that finds the outputs whose names other elements of the array have taken.

    Names can only conflict if all elements use the same output directory.
    """
    is_array_element = attempt.key.id.index is not None
    if is_array_element and is_shared_path(attempt.request.spec.into):
        return partial(_claim_names, attempt.key.id)
    return lambda _: []


def _claim_names(id: JobId, places: Mapping[bytes, bytes]) -> list[bytes]:
    """Claim the destinations of a job's outputs, and return the files whose destinations other elements hold.

    `places` has the destination of each file. This runs in a thread, so it opens the queue itself.
    """
    with Queue.open() as queue:
        taken = queue.results.claim_outputs(id, list(places.values()))
    return [name for name, place in places.items() if place in taken]


def _describe_missing(patterns: Sequence[str], remaining: UnfetchedFiles | None, attempt: TrackedAttempt) -> str:
    """Describe the missing outputs, and the files that the job created instead.

    `patterns` are those that no fetched file matches. If one matches a file that is still on the node, that file is of
    a kind that cannot be fetched.
    """
    created = remaining.names if remaining else ()
    absent = find_unmatched(patterns, created)
    if absent:
        shown = clean(", ".join(absent), 150)
        text = f"no file matches {shown}"
    else:
        shown = clean(", ".join(patterns), 150)
        text = f"{shown} matches only special files or links outside the job's directory"
    if remaining is None:
        return text
    return f"{text}; the job left {results.format_files(remaining)} on {attempt.node}"
