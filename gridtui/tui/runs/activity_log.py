"""Collect the entries of the activity screen from several sources.

The audit logs list all changes on nodes, as records. Three sources have more detail, and replace the records that they
cover: the operations of this dashboard (its commands, pushes and playbook runs), the joblog (the stored results of
`exec`), and the stored playbook runs. The job queue and the activity file add what changes no node.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections import Counter
from collections.abc import Container, Hashable, Iterable, Mapping, Sequence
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
    """Records what this dashboard does, and merges it with the other sources. Each dashboard has one."""

    def __init__(self, feed: StatusFeed, shells: Shells, storage: DashboardStorage) -> None:
        self._feed = feed
        self._shells = shells
        self._storage = storage
        self._operations: list[Operation] = []
        self._changes: list[Activity] = []
        self._logged_runs: Sequence[joblog.LoggedRun] = ()
        self._submissions: Sequence[SubmissionProgress] = ()
        self._logged_entries: Sequence[tuple[Path, Activity]] = ()
        """The entries from the joblog and from stored playbook runs, with their paths."""
        self._stored_entries: Sequence[Activity] = ()
        """The entries from the activity file, including this dashboard's."""
        self._audited: Sequence[Activity] = ()
        """The entries from the audit logs, oldest first."""
        self._unsaved: list[Activity] = []
        self._save_task: asyncio.Task[None] | None = None
        self._files_version: tuple[object, ...] = ()
        self._next_poll = 0.0
        self._reading = False
        self.error = ""
        """The error of the last poll."""

    # ---- this dashboard ----

    def add(self, operation: Operation) -> None:
        """Register an operation that starts or restarts."""
        if operation in self._operations:
            self._operations.remove(operation)
        self._operations.append(operation)

        # Beyond the limit, only operations that still run are kept.
        older = self._operations[:-MAX_ENTRIES]
        newest = self._operations[-MAX_ENTRIES:]
        self._operations = [old for old in older if old.running] + newest
        self._trim_output()

    def _trim_output(self) -> None:
        """Discard the output of the oldest commands to bound memory use."""
        space = MAX_OUTPUT_BYTES
        for operation in reversed(self._operations):
            if not isinstance(operation, ExecOperation) or operation.running or operation.output_missing:
                continue
            space -= operation.results.size
            is_newest = operation is self._operations[-1]
            if space < 0 and not is_newest:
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
            counts = count_statuses([status] * max(1, len(names)))  # a change without nodes counts once
        else:
            names = tuple(dict.fromkeys((*names, *error)))
            failed = tuple(error)
            distinct_reasons = list(dict.fromkeys(error.values()))
            note = "; ".join(distinct_reasons[:3])
            counts = count_statuses("failed" if name in error else "done" for name in names)

        now = self._feed.now()
        entry = Activity(
            id=object(),  # differs from every other id
            kind=kind,
            description=description,
            started=now,
            names=names,
            count=len(names),
            status_counts=counts,
            failed=failed,
            note=note,
        )
        self._changes.append(entry)
        del self._changes[:-MAX_ENTRIES]

        if not audited:
            self._unsaved.append(entry)
        is_saving = self._save_task is not None and not self._save_task.done()
        if self._unsaved and not is_saving:
            self._save_task = asyncio.create_task(self._save())

    async def close(self) -> None:
        """Wait until the recorded changes are stored."""
        if self._save_task is not None:
            await self._save_task

    async def _save(self) -> None:
        """Write the unsaved changes to the activity file, including those that arrive in the meantime."""
        while self._unsaved:
            entries = self._unsaved
            self._unsaved = []
            try:
                await asyncio.to_thread(activity.store_entries, entries)
            except GridtuiError as error:
                self._storage.report_error("deeds", error)  # the activity file is `deeds.json`

    # ---- other sources ----

    async def poll(self) -> bool:
        """Read the other sources if a poll is due, and return whether they changed. Files are read in a thread."""
        if self._reading or time.monotonic() < self._next_poll:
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
            self._next_poll = now + max(POLL_INTERVAL, POLL_BACKOFF * (now - started))
        return changed

    async def _read(self) -> bool:
        """Read the job queue, and the files if they have changed. Return whether anything is new."""
        queue = self._feed.source.jobs
        submissions: list[SubmissionProgress] = []  # a submission is one job, or an array of jobs
        for stage in SubmissionStage:
            submissions += queue.progress(group=stage, limit=MAX_SUBMISSIONS)
        files_version = await asyncio.to_thread(self._read_files_version)

        submissions_changed = submissions != self._submissions
        files_changed = files_version != self._files_version
        self._submissions = submissions
        if files_changed:
            self._files_version = files_version  # set first, so that a damaged file is reported once
            self._logged_runs, self._logged_entries, self._stored_entries = await asyncio.to_thread(self._read_files)
            self._audited = await asyncio.to_thread(_read_audit_entries, self._feed.source.audit.written)
        return submissions_changed or files_changed

    def _read_files(self) -> tuple[Sequence[joblog.LoggedRun], Sequence[tuple[Path, Activity]], Sequence[Activity]]:
        """Return the new values of `_logged_runs`, `_logged_entries` and `_stored_entries`. Blocks."""
        logged_runs = joblog.read_all()
        playbook_runs = self._feed.source.queries.playbook_runs()
        logged_entries = [(run.path, _log_entry(run)) for run in logged_runs]
        logged_entries += [(run.folder, stored_run_entry(run)) for run in playbook_runs]
        return logged_runs, logged_entries, activity.load_entries()

    def _read_files_version(self) -> tuple[object, ...]:
        """A value that changes whenever there is something new to read.

        It covers the joblog, the stored playbook runs, the activity file and the audit logs. Blocks.
        """
        state: list[object] = []
        for folder in (joblog.log_directory(), joblog.log_directory().parent / "playbooks"):
            try:
                with os.scandir(folder) as entries:
                    names = sorted(entry.name for entry in entries)
            except OSError:
                continue
            state.append(tuple(names))
            # A playbook run writes this file when it ends.
            state += [(folder / name / "outcomes.json").exists() for name in names if (folder / name).is_dir()]
        with contextlib.suppress(FileNotFoundError):
            state.append(activity.storage_path().stat().st_mtime_ns)
        with contextlib.suppress(FileNotFoundError):
            state += [path.stat().st_size for path in audit_log.list_logs()]
        return tuple(state)

    # ---- entries ----

    def entries(self) -> list[Activity]:
        """All entries, unordered."""
        own = self._own_entries()
        logged = self._logged_elsewhere()
        audited = _without_details(self._audited, logged)
        stored = self._stored_only(own)
        submissions = [_submission_entry(submission) for submission in self._submissions]
        return own + logged + audited + stored + submissions

    def _logged_elsewhere(self) -> list[Activity]:
        """The entries from the joblog and from stored playbook runs, without those of this dashboard's operations."""
        # A command's `log` and a playbook run's `folder` are the paths at which their results are stored.
        own_paths = {operation.log for operation in self._operations if isinstance(operation, ExecOperation)}
        own_paths |= {operation.folder for operation in self._operations if isinstance(operation, PlaybookOperation)}
        return [
            entry for path, entry in self._logged_entries if path not in own_paths and not self._is_running_here(entry)
        ]

    def _stored_only(self, own: Iterable[Activity]) -> list[Activity]:
        """The entries of the activity file that are neither among `own` nor in the audit log."""
        own_keys = {activity.entry_key(entry) for entry in own}
        audit_start = min((entry.started for entry in self._audited if _is_by_this_user(entry)), default=math.inf)

        entries = []
        for entry in self._stored_entries:
            # Earlier releases also stored their pushes and shells. The audit log has those since `audit_start`.
            ended = entry.started + (entry.seconds or 0)
            is_audited = entry.kind in (ActivityKind.PUSH, ActivityKind.SHELL) and ended >= audit_start
            if not is_audited and activity.entry_key(entry) not in own_keys:
                entries.append(entry)
        return entries

    def _own_entries(self) -> list[Activity]:
        """The entries of this dashboard's operations, shells and changes."""
        entries = [operation.to_activity() for operation in self._operations]
        entries += map(_shell_entry, self._shells.opened[-MAX_ENTRIES:])
        return entries + self._changes

    def _is_running_here(self, entry: Activity) -> bool:
        """Whether an entry is a stored playbook run that this dashboard is still running.

        The operation learns its directory only at its end, so until then the run is recognised by its nodes.
        """
        has_ended = bool(entry.status_counts)
        if entry.kind is not ActivityKind.PLAYBOOK or has_ended:
            return False
        return any(
            isinstance(operation, PlaybookOperation) and operation.running and set(entry.names) == set(operation.names)
            for operation in self._operations
        )

    def nodes_by_status(self, entry: Activity) -> Mapping[str, Sequence[str]]:
        """Map each status of an entry to its nodes. Empty if no status is known per node."""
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
        elif dict(entry.status_counts).keys() == {"done", "failed"}:  # a change that failed on some of its nodes
            statuses = dict.fromkeys(entry.names, "done") | dict.fromkeys(entry.failed, "failed")
        nodes: dict[str, list[str]] = {}
        for name, status in statuses.items():
            nodes.setdefault(status, []).append(name)
        return nodes

    # ---- history ----

    def commands(self) -> list[str]:
        """Earlier commands without duplicates, most recently used last."""
        commands = [run.command for run in self._logged_runs]
        commands += [
            operation.task.command
            for operation in self._operations
            if isinstance(operation, ExecOperation) and not isinstance(operation.task, CustomTask)
        ]
        newest_first = dict.fromkeys(reversed(commands))
        return list(reversed(newest_first))

    def find_operation(self, run: StoredRun) -> PlaybookOperation | None:
        """The operation that produced a stored run, if this dashboard started it."""
        for operation in self._operations:
            if isinstance(operation, PlaybookOperation) and operation.folder == run.folder:
                return operation
        return None

    async def load_operation(self, run: StoredRun) -> PlaybookOperation:
        """Rebuild an operation from a stored run. Raises StateError."""
        from ...playbooks import artefacts

        # Replay the events, with a clock that shows the time of the current event.
        now = run.time
        is_dry_run = run.check
        run_state = PlaybookRunState(run.nodes, lambda: now, is_dry_run)
        async for event_time, event in artefacts.read_events(run):
            now = event_time
            run_state.on_progress(event)
        run_state.finish(PlaybookResult(run.run, run.folder, artefacts.read_outcomes(run)))

        plan = PlaybookPlan(tuple(Playbook(name, Path(name)) for name in run.playbooks), check=is_dry_run)
        has_guards = bool(run.changes)  # the ids of the changes that the nodes can roll back
        operation = PlaybookOperation(
            plan, run_state, run_state.names, started=run.time, stored=True, guarded=has_guards
        )
        operation.duration = max((outcome.seconds for outcome in run_state.outcomes.values()), default=0.0)
        return operation


def operation_from_log(logged: joblog.LoggedRun) -> ExecOperation:
    """Rebuild an operation from the joblog, which has no output."""
    task = Task(logged.command, sudo=logged.sudo, timeout=logged.timeout)
    operation = ExecOperation(task, [outcome.node for outcome in logged.outcomes], logged.time)
    for outcome in logged.outcomes:
        operation.results.add(outcome)
    operation.duration = _longest_duration(logged)
    operation.output_missing = True
    operation.log = logged.path
    return operation


def _read_audit_entries(written: Container[int]) -> list[Activity]:
    """Read the newest entries of all users' audit logs.

    Each user has a log, in which the records are numbered. Three kinds of records are left out:

    - Records without any node.
    - This user's jobs, because the queue lists them.
    - This dashboard's records, because it lists its own changes. `written` has their numbers.
    """
    own_log = audit_log.own_path().stem
    records = []
    for record in audit_log.read_records(AUDIT_BYTES):
        is_listed_already = record.log == own_log and (record.kind == "job" or record.number in written)
        if record.results and not is_listed_already:
            records.append(record)
    return [_audit_entry(record, is_own=record.log == own_log) for record in records[-MAX_ENTRIES:]]


def _audit_entry(record: AuditRecord, is_own: bool) -> Activity:
    """The entry for an audit record. `is_own` says whether the record is from this user's log."""
    # The user's own pushes and shells have tabs of their own. All other records go to the tab "audit".
    if is_own and record.kind in (ActivityKind.PUSH, ActivityKind.SHELL):
        kind = ActivityKind(record.kind)
        description = record.what
    else:
        kind = ActivityKind.AUDIT
        description = f"{record.kind} {record.what}"

    statuses: list[str] = []
    for status, names in record.results.items():
        statuses += [status] * len(names)

    # A change may get one record when it starts, and another when it ends. Both must give the same id.
    # In the second record, `start` is the number of the first one. Otherwise it is 0.
    first_number = record.start or record.number
    return Activity(
        id=("audit", record.log, first_number),
        kind=kind,
        description=description,
        started=record.time,
        names=tuple(record.nodes),
        count=len(record.nodes),
        seconds=record.seconds,
        status_counts=count_statuses(statuses),
        failed=tuple(record.failed),
        user=record.user,
        note="" if is_own else f"by {record.user}",
        source=record,
    )


def _is_by_this_user(audit_entry: Activity) -> bool:
    """Whether an audit entry is from this user's log. Only the entries of other users have a note, `by USER`."""
    return not audit_entry.note


def _without_details(audited: Sequence[Activity], details: Iterable[Activity]) -> list[Activity]:
    """Return the audit entries, without those for which `details` has a better entry.

    Each entry of `details` replaces one of this user's audit entries: the newest with the same change and results.
    """
    unmatched = Counter(_identify_change(entry.source) for entry in details)
    remaining = []
    for entry in reversed(audited):
        if _is_by_this_user(entry):
            change = _identify_change(entry.source)
            if unmatched[change]:
                unmatched[change] -= 1
                continue
        remaining.append(entry)
    remaining.reverse()
    return remaining


def _identify_change(source: object) -> Hashable:
    """Return what the audit log and the other logs both know about a change, so that they can be compared.

    That is its kind, its description, and a set of (node, status). `source` is an audit record, a run from the joblog
    or a stored playbook run.
    """
    if isinstance(source, AuditRecord):
        description = source.what
        if source.kind == "playbook":
            description, _, _options = description.partition(" -")  # only the audit log has the options
        results: list[tuple[str, str]] = []
        for status, names in source.results.items():
            results += [(name, status) for name in names]
        return source.kind, description, frozenset(results)

    if isinstance(source, joblog.LoggedRun):
        # Mask and cut the command as the audit log does.
        description = clean(mask_secrets(_describe_command(source)), MAX_TEXT)
        return "exec", description, frozenset((result.node, str(result.status)) for result in source.outcomes)

    run = cast("StoredRun", source)
    kind = "dry run" if run.check else "playbook"
    # A run that has not ended has no outcomes. The audit log then has only the record of its start.
    statuses = dict.fromkeys(run.nodes, STARTED) if run.outcomes is None else run.outcomes
    return kind, " ".join(run.playbooks), frozenset(statuses.items())


def _describe_command(logged: joblog.LoggedRun) -> str:
    return f"sudo {logged.command}" if logged.sudo else logged.command


def _longest_duration(logged: joblog.LoggedRun) -> float:
    return max((outcome.seconds for outcome in logged.outcomes), default=0.0)


def _log_entry(logged: joblog.LoggedRun) -> Activity:
    """The entry for a command from the joblog."""
    return Activity(
        id=("log", logged.path),
        kind=ActivityKind.EXEC,
        description=_describe_command(logged),
        started=logged.time,
        names=tuple(outcome.node for outcome in logged.outcomes),
        count=len(logged.outcomes),
        seconds=_longest_duration(logged),
        status_counts=count_statuses(str(outcome.status) for outcome in logged.outcomes),
        failed=logged.failed,
        source=logged,
    )


def _stored_statuses(run: StoredRun) -> dict[str, str]:
    """The status of each node of a stored playbook run. Empty if the run has not ended."""
    outcomes = run.outcomes or {}
    return {name: status_label(status, run.check) for name, status in outcomes.items()}


def stored_run_entry(run: StoredRun) -> Activity:
    """The entry for a stored playbook run."""
    statuses = _stored_statuses(run)
    description = ", ".join(run.playbooks)
    if run.check:
        description += " (dry run)"

    return Activity(
        id=("run", run.run),
        kind=ActivityKind.PLAYBOOK,
        description=description,
        started=run.time,
        names=run.nodes,
        count=len(run.nodes),
        status_counts=count_statuses(statuses.values()),
        failed=tuple(name for name, status in statuses.items() if status not in OK_STATUSES),
        note="interrupted, or running elsewhere" if run.outcomes is None else "",
        source=run,
    )


def _shell_status(shell: ShellSession) -> str:
    """Return the status of a shell: suspended ("stopped"), open, killed or disconnected ("lost"), or closed."""
    if shell.stopped:
        return "stopped"
    if shell.open:
        return "open"
    return "lost" if shell.lost else "closed"


def _shell_entry(shell: ShellSession) -> Activity:
    """The entry for an interactive shell that this dashboard has opened."""
    description = f"shell on {shell.node}"
    if shell.window is not None:
        description += " (tmux)"

    return Activity(
        id=id(shell),
        kind=ActivityKind.SHELL,
        description=description,
        started=shell.started,
        names=(shell.node,),
        count=1,
        seconds=None if shell.ended is None else shell.ended - shell.started,
        running=shell.open,
        status_counts=((_shell_status(shell), 1),),
        failed=(shell.node,) if shell.lost else (),
        note=f"status {shell.status}" if shell.lost else "",
        source=shell,
    )


def _submission_entry(submission: SubmissionProgress) -> Activity:
    """The entry for a job, or for all jobs of an array."""
    # `counts` has the number of jobs in each state that occurs.
    unfinished = any(state not in ENDED for state in submission.counts)
    running = any(state in PLACED for state in submission.counts)  # a job is on a node
    seconds = None
    if not unfinished and submission.started is not None and submission.ended is not None:
        seconds = submission.ended - submission.started

    array_mark = "[]" if submission.array else ""
    display_order = list(text.GLYPHS)  # all states of a job
    states = sorted(submission.counts, key=display_order.index)
    return Activity(
        id=("job", submission.number),
        kind=ActivityKind.JOB,
        description=f"{submission.number}{array_mark} {submission.name}".rstrip(),
        started=submission.submitted,
        count=submission.jobs,
        seconds=seconds,
        running=running,
        percent=text.percent_ended(submission.counts) if running else None,
        status_counts=tuple((str(state), submission.counts[state]) for state in states),
        user=submission.user,
        source=submission,
        waiting=unfinished and not running,
    )
