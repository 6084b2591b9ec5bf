"""Collect the entries of the activity screen.

The audit logs list the changes on nodes. This dashboard's own entries, the joblog and stored playbook runs take the place of the records
for which they have more detail. The job queue and the activity file add what changes no node.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections import Counter
from collections.abc import Container, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from ...errors import GridtuiError
from ...exec import Task
from ...exec import log as joblog
from ...jobs.model import ENDED, PLACED, SubmissionStage
from ...model import clean
from ...ops.audit import AuditRecord
from ...ops.audit import log as audit_log
from ...ops.audit.entries import STARTED
from ...ops.audit.masking import MAX_TEXT, mask_secrets
from ...playbooks.model import Playbook, PlaybookPlan, PlaybookResult
from ..feed import StatusFeed
from ..jobs import text
from ..kit.storage import DashboardStorage
from ..shells import Shells, ShellSession
from . import activity
from .activity import OK_STATUSES, Activity, ActivityKind, count_statuses
from .operations import CustomTask, ExecOperation, Operation, PlaybookOperation
from .playbook_state import PlaybookRunState
from .playbook_text import status_label

if TYPE_CHECKING:
    from ...jobs.queue import SubmissionProgress
    from ...playbooks.artefacts import StoredRun

MAX_ENTRIES = 100
"""The limit for each of operations, shells and changes in memory."""
MAX_OUTPUT_BYTES = 64 << 20
"""The limit for all command output in memory. The newest command always keeps its output."""
MAX_SUBMISSIONS = 50
"""Per group: running, waiting, ended."""
AUDIT_BYTES = 256 << 10
"""Read from the end of each audit log."""
POLL_INTERVAL = 2.0
"""Minimum seconds between two polls."""
POLL_BACKOFF = 20
"""Wait at least this many times a poll's duration before the next one."""


class ActivityLog:
    """One per dashboard."""

    def __init__(self, feed: StatusFeed, shells: Shells, storage: DashboardStorage) -> None:
        self._feed = feed
        self._shells = shells
        self._storage = storage
        self._operations: list[Operation] = []
        self._changes: list[Activity] = []
        self._logged: Sequence[joblog.LoggedRun] = ()
        self._jobs: Sequence[SubmissionProgress] = ()
        self._logged_entries: Sequence[tuple[Path, Activity]] = ()
        """The entries from the joblog and from stored playbook runs, with their paths."""
        self._stored_entries: Sequence[Activity] = ()
        """The entries from the activity file, including this dashboard's."""
        self._audited: Sequence[Activity] = ()
        self._unsaved: list[Activity] = []
        self._save_task: asyncio.Task[None] | None = None
        self._state: tuple[object, ...] = ()
        self._next = 0.0
        self._reading = False
        self.error = ""
        """The error of the last poll."""

    # ---- this dashboard ----

    def add(self, operation: Operation) -> None:
        """Register an operation that starts or restarts."""
        if operation in self._operations:
            self._operations.remove(operation)
        self._operations.append(operation)
        running = [operation for operation in self._operations[:-MAX_ENTRIES] if operation.running]
        self._operations = [*running, *self._operations[-MAX_ENTRIES:]]
        self._trim_output()

    def _trim_output(self) -> None:
        """Discard the output of the oldest commands to bound memory use."""
        space = MAX_OUTPUT_BYTES
        for operation in reversed(self._operations):
            if isinstance(operation, ExecOperation) and not operation.running and not operation.output_missing:
                space -= operation.results.size
                if space < 0 and operation is not self._operations[-1]:
                    operation.results.discard_output()
                    operation.output_missing = True

    def record_change(
        self,
        description: str,
        names: Iterable[str] = (),
        error: str | Mapping[str, str] = "",
        *,
        kind: ActivityKind = ActivityKind.CHANGE,
        audited: bool = False,
    ) -> None:
        """Record a change on the nodes `names`, such as "restart nginx". The description is stored: no secrets.

        `error` is the reason why the whole change failed, or maps each node on which it failed to the reason.
        An `audited` change is not stored, because the audit log has it.
        """
        names = tuple(names)
        if isinstance(error, str):
            failed = names if error else ()
            note = error
            status = "refused" if error else "done"
            counts = count_statuses([status] * max(1, len(names)))
        else:
            names = tuple(dict.fromkeys((*names, *error)))
            failed = tuple(error)
            note = "; ".join(list(dict.fromkeys(error.values()))[:3])
            counts = count_statuses("failed" if name in error else "done" for name in names)
        entry = Activity(object(), kind, description, self._feed.now(), names, len(names))
        self._changes.append(replace(entry, status_counts=counts, failed=failed, note=note))
        del self._changes[:-MAX_ENTRIES]
        if not audited:
            self._unsaved.append(self._changes[-1])
        if self._unsaved and (self._save_task is None or self._save_task.done()):
            self._save_task = asyncio.create_task(self._save())

    async def close(self) -> None:
        """Finish writing."""
        if self._save_task is not None:
            await self._save_task

    async def _save(self) -> None:
        while self._unsaved:
            entries = self._unsaved
            self._unsaved = []
            try:
                await asyncio.to_thread(activity.store_entries, entries)
            except GridtuiError as error:
                self._storage.report_error("deeds", error)

    # ---- other sources ----

    async def poll(self) -> bool:
        """Read the other sources if a poll is due, and return whether they changed. Files are read in a thread."""
        if self._reading or time.monotonic() < self._next:
            return False
        self._reading = True
        self.error = ""
        started = time.monotonic()
        try:
            changed = await self._read()
        except GridtuiError as error:
            self.error = str(error)
            changed = True
        finally:
            self._reading = False
            now = time.monotonic()
            self._next = now + max(POLL_INTERVAL, POLL_BACKOFF * (now - started))
        return changed

    async def _read(self) -> bool:
        queue = self._feed.source.jobs
        jobs = [row for group in SubmissionStage for row in queue.progress(group=group, limit=MAX_SUBMISSIONS)]
        state = await asyncio.to_thread(self._file_state)
        changed = jobs != self._jobs or state != self._state
        self._jobs = jobs
        if state != self._state:
            self._state = state  # set first, so that a damaged file is reported once
            self._logged, self._logged_entries, self._stored_entries = await asyncio.to_thread(self._read_files)
            self._audited = await asyncio.to_thread(_read_audit_entries, self._feed.source.audit.written)
        return changed

    def _read_files(self) -> tuple[Sequence[joblog.LoggedRun], Sequence[tuple[Path, Activity]], Sequence[Activity]]:
        logged = joblog.read_all()
        runs = self._feed.source.queries.playbook_runs()
        old = [
            *((logged_run.path, _log_entry(logged_run)) for logged_run in logged),
            *((run.folder, stored_run_entry(run)) for run in runs),
        ]
        return logged, old, activity.load_entries()

    def _file_state(self) -> tuple[object, ...]:
        """A value that changes whenever there is something new to read."""
        state: list[object] = []
        for folder in (joblog.log_directory(), joblog.log_directory().parent / "playbooks"):
            try:
                with os.scandir(folder) as entries:
                    names = sorted(entry.name for entry in entries)
            except OSError:
                continue
            state.append(tuple(names))
            state += [(folder / name / "outcomes.json").exists() for name in names if (folder / name).is_dir()]
        with contextlib.suppress(FileNotFoundError):
            state.append(activity.storage_path().stat().st_mtime_ns)
        with contextlib.suppress(FileNotFoundError):
            state += [path.stat().st_size for path in audit_log.list_logs()]
        return tuple(state)

    # ---- entries ----

    def entries(self) -> list[Activity]:
        """All entries, unordered."""
        entries = self._own_entries()
        own = {operation.log for operation in self._operations if isinstance(operation, ExecOperation)}
        own |= {operation.folder for operation in self._operations if isinstance(operation, PlaybookOperation)}
        known = set(map(activity.entry_key, entries))
        details = [
            entry for place, entry in self._logged_entries if place not in own and not self._is_running_here(entry)
        ]
        entries += details + _without_details(self._audited, details)
        # Earlier releases also stored their pushes and shells.
        since = min((entry.started for entry in self._audited if not entry.note), default=math.inf)
        entries += [
            entry
            for entry in self._stored_entries
            if activity.entry_key(entry) not in known
            and (
                entry.kind not in (ActivityKind.PUSH, ActivityKind.SHELL)
                or entry.started + (entry.seconds or 0) < since
            )
        ]
        return entries + [_submission_entry(submission) for submission in self._jobs]

    def _own_entries(self) -> list[Activity]:
        entries = [operation.to_activity() for operation in self._operations]
        entries += map(_shell_entry, self._shells.opened[-MAX_ENTRIES:])
        return entries + self._changes

    def _is_running_here(self, entry: Activity) -> bool:
        """Whether a stored run is the one in progress here, whose directory is unknown until it ends."""
        return (
            entry.kind is ActivityKind.PLAYBOOK
            and not entry.status_counts
            and any(
                isinstance(live, PlaybookOperation) and live.running and set(entry.names) == set(live.names)
                for live in self._operations
            )
        )

    def nodes_by_status(self, entry: Activity) -> Mapping[str, Sequence[str]]:
        source = entry.source
        statuses: Mapping[str, str] = {}
        if isinstance(source, Operation):
            statuses = source.statuses()
        elif isinstance(source, joblog.LoggedRun):
            statuses = {outcome.node: str(outcome.status) for outcome in source.outcomes}
        elif isinstance(source, AuditRecord):
            return source.results
        elif entry.kind is ActivityKind.PLAYBOOK:
            statuses = _stored_statuses(cast("StoredRun", source))
        elif dict(entry.status_counts).keys() == {"done", "failed"}:
            statuses = dict.fromkeys(entry.names, "done") | dict.fromkeys(entry.failed, "failed")
        nodes: dict[str, list[str]] = {}
        for name, status in statuses.items():
            nodes.setdefault(status, []).append(name)
        return nodes

    # ---- history ----

    def commands(self) -> list[str]:
        """Earlier commands without duplicates, most recently used last."""
        commands = [run.command for run in self._logged]
        commands += [
            operation.task.command
            for operation in self._operations
            if isinstance(operation, ExecOperation) and not isinstance(operation.task, CustomTask)
        ]
        return list(dict.fromkeys(reversed(commands)))[::-1]

    def find_operation(self, run: StoredRun) -> PlaybookOperation | None:
        """The operation that produced a stored run, if this dashboard started it."""
        return next(
            (live for live in self._operations if isinstance(live, PlaybookOperation) and live.folder == run.folder),
            None,
        )

    async def load_operation(self, run: StoredRun) -> PlaybookOperation:
        """Rebuild an operation from a stored run. Raises StateError."""
        from ...playbooks import artefacts

        now = [run.time]
        run_state = PlaybookRunState(run.nodes, lambda: now[0], run.check)
        async for when, event in artefacts.read_events(run):
            now[0] = when
            run_state.on_progress(event)
        run_state.finish(PlaybookResult(run.run, run.folder, artefacts.read_outcomes(run)))
        plan = PlaybookPlan(tuple(Playbook(name, Path(name)) for name in run.playbooks), check=run.check)
        operation = PlaybookOperation(
            plan, run_state, run_state.names, run.time, stored=True, guarded=bool(run.changes)
        )
        operation.duration = max((outcome.seconds for outcome in run_state.outcomes.values()), default=0.0)
        return operation


def operation_from_log(logged: joblog.LoggedRun) -> ExecOperation:
    """Rebuild an operation from the joblog, which has no output."""
    task = Task(logged.command, sudo=logged.sudo, timeout=logged.timeout)
    operation = ExecOperation(task, [outcome.node for outcome in logged.outcomes], logged.time)
    for outcome in logged.outcomes:
        operation.results.add(outcome)
    operation.duration = _longest(logged)
    operation.output_missing = True
    operation.log = logged.path
    return operation


def _read_audit_entries(written: Container[int]) -> list[Activity]:
    """Omits this user's jobs, which the queue lists, and the entries that this dashboard has `written`."""
    own = audit_log.own_path().stem
    records = [
        record
        for record in audit_log.read_records(AUDIT_BYTES)
        if record.results and not (record.log == own and (record.kind == "job" or record.number in written))
    ]
    return [
        Activity(
            ("audit", record.log, record.start or record.number),
            *_describe_record(record, is_own=record.log == own),
            record.time,
            tuple(record.nodes),
            len(record.nodes),
            record.seconds,
            status_counts=count_statuses(status for status, names in record.results.items() for _ in names),
            failed=tuple(record.failed),
            user=record.user,
            note="" if record.log == own else f"by {record.user}",
            source=record,
        )
        for record in records[-MAX_ENTRIES:]
    ]


def _describe_record(record: AuditRecord, is_own: bool) -> tuple[ActivityKind, str]:
    if is_own and record.kind in (ActivityKind.PUSH, ActivityKind.SHELL):
        return ActivityKind(record.kind), record.what
    return ActivityKind.AUDIT, f"{record.kind} {record.what}"


def _without_details(audited: Sequence[Activity], details: Iterable[Activity]) -> list[Activity]:
    """Omit one of this user's audit records for each entry of `details` that describes the same change and results."""
    counts = Counter(_identify_change(entry.source) for entry in details)
    remaining = []
    for entry in reversed(audited):
        if not entry.note and counts[key := _identify_change(entry.source)]:
            counts[key] -= 1
        else:
            remaining.append(entry)
    return remaining[::-1]


def _identify_change(source: object) -> Hashable:
    """Return what the audit log and the other logs both know about a change."""
    if isinstance(source, AuditRecord):
        what = source.what.partition(" -")[0] if source.kind == "playbook" else source.what  # without the options
        return (
            source.kind,
            what,
            frozenset((name, status) for status, names in source.results.items() for name in names),
        )
    if isinstance(source, joblog.LoggedRun):
        what = clean(mask_secrets(f"{'sudo ' * source.sudo}{source.command}"), MAX_TEXT)
        return "exec", what, frozenset((result.node, str(result.status)) for result in source.outcomes)
    run = cast("StoredRun", source)
    statuses = dict.fromkeys(run.nodes, STARTED) if run.outcomes is None else run.outcomes
    return "dry run" if run.check else "playbook", " ".join(run.playbooks), frozenset(statuses.items())


def _longest(logged: joblog.LoggedRun) -> float:
    return max((outcome.seconds for outcome in logged.outcomes), default=0.0)


def _log_entry(logged: joblog.LoggedRun) -> Activity:
    return Activity(
        ("log", logged.path),
        ActivityKind.EXEC,
        f"{'sudo ' if logged.sudo else ''}{logged.command}",
        logged.time,
        tuple(outcome.node for outcome in logged.outcomes),
        len(logged.outcomes),
        _longest(logged),
        status_counts=count_statuses(str(outcome.status) for outcome in logged.outcomes),
        failed=logged.failed,
        source=logged,
    )


def _stored_statuses(run: StoredRun) -> dict[str, str]:
    return {name: status_label(status, run.check) for name, status in (run.outcomes or {}).items()}


def stored_run_entry(run: StoredRun) -> Activity:
    outcomes = _stored_statuses(run)
    return Activity(
        ("run", run.run),
        ActivityKind.PLAYBOOK,
        ", ".join(run.playbooks) + (" (dry run)" if run.check else ""),
        run.time,
        run.nodes,
        len(run.nodes),
        status_counts=count_statuses(outcomes.values()),
        failed=tuple(name for name, status in outcomes.items() if status not in OK_STATUSES),
        note="interrupted, or running elsewhere" if run.outcomes is None else "",
        source=run,
    )


def _shell_entry(shell: ShellSession) -> Activity:
    status = "stopped" if shell.stopped else "open" if shell.open else "lost" if shell.lost else "closed"
    return Activity(
        id(shell),
        ActivityKind.SHELL,
        f"shell on {shell.node}{' (tmux)' if shell.window is not None else ''}",
        shell.started,
        (shell.node,),
        1,
        None if shell.ended is None else shell.ended - shell.started,
        shell.open,
        status_counts=((status, 1),),
        failed=(shell.node,) if shell.lost else (),
        note=f"status {shell.status}" if shell.lost else "",
        source=shell,
    )


def _submission_entry(submission: SubmissionProgress) -> Activity:
    unfinished = any(state not in ENDED for state in submission.counts)
    running = any(state in PLACED for state in submission.counts)
    took = (
        submission.ended - submission.started
        if submission.ended is not None and submission.started is not None
        else None
    )
    states = list(text.GLYPHS)
    return Activity(
        ("job", submission.number),
        ActivityKind.JOB,
        f"{submission.number}{'[]' if submission.array else ''} {submission.name}".rstrip(),
        submission.submitted,
        (),
        submission.jobs,
        None if unfinished else took,
        running,
        text.percent_ended(submission.counts) if running else None,
        tuple((str(state), submission.counts[state]) for state in sorted(submission.counts, key=states.index)),
        (),
        submission.user,
        source=submission,
        waiting=unfinished and not running,
    )
