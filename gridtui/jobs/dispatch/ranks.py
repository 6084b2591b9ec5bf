"""Combine the reports of a job's ranks into one, and stop all ranks when one fails.

A job on several nodes has one *rank* on each, and together they are a *group*. With `--mpi`, rank 0 runs mpirun and the
other ranks run its daemons.

The tracker has each rank as an attempt on its own node. The queue knows only the job's attempt, whose key is that of
rank 0.

A rank is `in_flight` while its start request is being sent, and `started` once its node has confirmed it. A report has
the phase UNKNOWN if the node does not have the rank.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from enum import IntEnum, auto

from ...errors import GridtuiError
from ..files.logs import JobLogStore
from ..model import AttemptReport, Cause, Phase
from ..queue.transitions import REASONS, is_success, join_reasons
from .context import FINAL_PHASES, QUEUED_PHASES, DispatchContext, RankGroup, RankState, TrackedAttempt, loop_time

MPI_TIMEOUT = 10.0
"""Seconds for mpirun to report the failure of a daemon by itself."""
STOP_TIMEOUT = 20.0
"""Seconds after the grace period in which an unreachable rank may still confirm that it has stopped."""
_BEFORE_EXIT = (Cause.INVALID, Cause.REFUSED, Cause.BROKEN, Cause.EVICTED)
"""Causes that end a rank before its command has exited."""


class _Ending(IntEnum):
    """How a rank has ended. The lowest value among a job's ranks decides its result."""

    MPIRUN_SUCCEEDED = auto()
    """Its daemons may then end in any way."""
    ABORTED = auto()
    """The rank was lost, or ended before its command. The others fail as a consequence."""
    FAILED = auto()
    DAEMON_FAILED = auto()
    CANCELLED = auto()
    SUCCEEDED = auto()


class RankStep:
    """Follows the jobs that have ranks, from their start to their combined result."""

    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        self._context = context
        self._engine = context.engine
        self._logs = logs
        self.concluded: list[AttemptReport] = []
        """The final reports of jobs, for the queue."""

    def combine(self, group: RankGroup, rank: TrackedAttempt, report: AttemptReport) -> AttemptReport | None:
        """Record a rank's report. Returns a report on the whole job if that is running, and otherwise None.

        The job's final report goes to `concluded` instead.
        """
        # While the start request is under way, only an end is news.
        if rank.in_flight and report.phase not in FINAL_PHASES:
            return None
        if report.phase is Phase.UNKNOWN and rank.started:
            report = replace(report, phase=Phase.LOST, why="the node has no record of the attempt")
        elif report.phase in QUEUED_PHASES and rank.started and rank.send_task:
            # This process has sent the start request, and the node has confirmed it. So this report is out of date.
            return None
        elif report.phase in (Phase.UNKNOWN, *QUEUED_PHASES):
            # No request is under way, and the rank does not run. The whole job has to start again.
            report = replace(report, phase=Phase.ENDED, cause=Cause.REFUSED, why="the start was interrupted")

        if rank.report.phase not in FINAL_PHASES:  # the first final report counts
            rank.report = replace(report, node=rank.node)
        if report.phase in FINAL_PHASES:
            self._advance(group)
            return None
        if group.state is RankState.ENDED or not all(other.started for other in group.ranks):
            return None

        phase = Phase.FROZEN if any(other.frozen for other in group.ranks) else Phase.RUNNING
        survivors = _combine_survivors(group.ranks)
        first = group.ranks[0]
        return AttemptReport(report.key.of_rank(0), phase, first.node, elapsed=report.elapsed, survivors=survivors)

    def lose(self, group: RankGroup, rank: TrackedAttempt, reason: str) -> None:
        """Give up a rank whose node is silent."""
        if rank.report.phase is Phase.LOST:
            return
        rank.report = AttemptReport(rank.key, Phase.LOST, rank.node, why=reason)
        if rank.send_task:
            rank.send_task.cancel()
        if group.state is RankState.ENDED:
            # The job already had a result. But this rank's files cannot be fetched any more, so compute a new result.
            self.concluded.append(_combine_results(group.ranks))
        self._advance(group)

    def tick(self) -> None:
        """Advance each group, because its timeouts may have passed."""
        for attempt in self._context.tracker:
            if attempt.group and attempt.key.rank == 0:
                self._advance(attempt.group)

    def _advance(self, group: RankGroup) -> None:
        """Move the group to the state that its reports and the clock imply, and act on that state.

        The first failure, or the end of mpirun, turns RUNNING into FAILING. That becomes STOPPING at once, or after
        `MPI_TIMEOUT` if mpirun may still report the failure. When no rank runs any more, the group is ENDED, and its
        result is collected in the background.
        """
        first = group.ranks[0]
        now = loop_time()
        is_starting = first.in_flight
        if is_starting or group.state is RankState.ENDED:
            return
        running = [rank for rank in group.ranks if rank.report.phase not in FINAL_PHASES]
        if not running:
            group.state = RankState.ENDED
            for rank in group.ranks[1:]:  # their files stay on the nodes until they are delivered
                rank.keeps_files = bool(rank.report.files)
            # The dispatcher cancels an attempt's `fetch_task` if it discards the attempt.
            first.fetch_task = self._context.spawn(self._conclude(group.ranks))
            return

        final_reports = [rank.report for rank in group.ranks if rank not in running]
        failures = [report for report in final_reports if not is_success(report.exit, report.cause)]
        is_mpi = first.request.spec.mpi
        has_mpirun_ended = is_mpi and first not in running
        if group.state is RankState.RUNNING and (failures or has_mpirun_ended):
            group.state = RankState.FAILING
            group.failed_at = now

        stop_at = group.failed_at  # infinite until the group is FAILING
        if is_mpi and not has_mpirun_ended and all(report.cause is Cause.EXIT for report in failures):
            stop_at += MPI_TIMEOUT  # mpirun should notice the failed daemons by itself
        if group.state is RankState.FAILING and now >= stop_at:
            group.state = RankState.STOPPING
        if group.state is RankState.STOPPING:
            self._stop_ranks(group, running, stop_at, now)

    def _stop_ranks(self, group: RankGroup, running: Sequence[TrackedAttempt], since: float, now: float) -> None:
        """Tell the running ranks to stop, and give up the unreachable ones. The group is stopping `since` that time.

        The request is repeated every `STOP_TIMEOUT` seconds. None is sent after an interrupt by the user, which has
        reached all ranks already.
        """
        grace = self._context.settings.grace
        is_interrupted_by_user = group.ranks[0].is_interrupted
        if not is_interrupted_by_user and now > group.stop_sent_at + STOP_TIMEOUT:
            group.stop_sent_at = now
            for rank in running:
                self._context.spawn(self._engine.terminate(rank.node, [rank.key], grace=grace))
        if now > since + grace + STOP_TIMEOUT:
            for rank in running:
                is_connected = self._engine.capabilities(rank.node) is not None
                if not is_connected:
                    self.lose(group, rank, "no contact")

    async def _conclude(self, ranks: Sequence[TrackedAttempt]) -> None:
        """Save the logs of the further ranks, and then pass the job's result on to the queue.

        If the job is lost, rank 0 is saved too, because the queue asks for no files of a lost attempt.
        """
        result = _combine_results(ranks)
        # A rank without a run time has never started, and so has no log.
        ran = [rank for rank in ranks if rank.report.phase is Phase.ENDED and rank.report.elapsed is not None]
        to_save = [rank for rank in ran if rank.key.rank > 0 or result.phase is Phase.LOST]
        await asyncio.gather(*(self._save(rank) for rank in to_save))
        self.concluded.append(result)
        self._context.inbox.has_work.set()

    async def _save(self, rank: TrackedAttempt) -> None:
        """Fetch a rank's log, and for rank 0 also the checkpoint. A failure only causes a warning."""
        key = rank.key
        spec = rank.request.spec
        try:
            if not rank.report.no_output:
                log = self._logs.prepare(key)
                await self._engine.fetch(rank.node, key, patterns=(), into=log.parent, log=log, limit=spec.output_limit)
            if spec.checkpoints and key.rank == 0:
                await self._engine.fetch_checkpoint(rank.node, key)
        except GridtuiError as error:
            self._context.on_warning(rank.node, f"cannot fetch rank {key.rank} of job {key.id}: {error}")


def _combine_results(ranks: Sequence[TrackedAttempt]) -> AttemptReport:
    """Return the final report of a job, which ends like the rank that caused its end.

    The report's `node` is that rank's. The output and the files are those of rank 0.
    """
    reports = [rank.report for rank in ranks]
    first = reports[0]
    is_mpi = ranks[0].request.spec.mpi
    decisive = min(reports, key=lambda report: _weigh_ending(report, is_mpi, is_first=report is first))
    ending, _ = _weigh_ending(decisive, is_mpi, is_first=decisive is first)

    reason = decisive.why
    if not reason and decisive.cause:
        reason = REASONS.get(decisive.cause, "")
    # Name the rank that has failed. The exit status of mpirun belongs to no single rank.
    is_failure = ending in (_Ending.ABORTED, _Ending.FAILED, _Ending.DAEMON_FAILED)
    is_from_mpirun = is_mpi and decisive is first and decisive.cause is Cause.EXIT
    if is_failure and len(ranks) > 1 and not is_from_mpirun:
        detail = reason or f"exit status {decisive.exit}"
        reason = f"rank {decisive.key.rank} on {decisive.node}: {detail}"

    cpu_times = [report.cpu for report in reports if report.cpu is not None]
    return replace(
        first,
        phase=decisive.phase,
        node=decisive.node,
        exit=decisive.exit,
        cause=decisive.cause,
        why=reason,
        elapsed=max((report.elapsed for report in reports if report.elapsed is not None), default=None),
        cpu=sum(cpu_times) if len(cpu_times) == len(reports) else None,
        memory=max((report.memory for report in reports if report.memory is not None), default=None),
        survivors=_combine_survivors(ranks),
    )


def _weigh_ending(report: AttemptReport, is_mpi: bool, is_first: bool) -> tuple[_Ending, float]:
    """Return a key that sorts the rank which caused a job's end first. Among failed ranks, the earliest counts."""
    if is_mpi and is_first and report.cause is Cause.EXIT and not report.exit:
        return _Ending.MPIRUN_SUCCEEDED, 0.0
    if report.phase is Phase.LOST or report.cause in _BEFORE_EXIT:
        return _Ending.ABORTED, 0.0
    if report.cause is Cause.CANCELLED:
        return _Ending.CANCELLED, 0.0
    if is_success(report.exit, report.cause):
        return _Ending.SUCCEEDED, 0.0
    ending = _Ending.DAEMON_FAILED if is_mpi and not is_first else _Ending.FAILED
    return ending, report.elapsed or 0.0


def _combine_survivors(ranks: Sequence[TrackedAttempt]) -> str:
    """Join the ranks' warnings of processes that their nodes could not freeze or end."""
    return join_reasons(*(rank.report.survivors for rank in ranks))
