"""Combine the reports of a job's ranks into one, and stop all ranks when one fails.

The tracker has each rank as an attempt on its own node. The queue knows only the job's attempt, whose key is that of rank 0.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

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


class RankStep:
    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        self._context = context
        self._engine = context.engine
        self._logs = logs
        self.concluded: list[AttemptReport] = []
        """The final reports of jobs, for the queue."""

    def combine(self, group: RankGroup, rank: TrackedAttempt, report: AttemptReport) -> AttemptReport | None:
        """Record a rank's report. Return the job's while it runs."""
        if rank.in_flight and report.phase not in FINAL_PHASES:
            return None
        if report.phase is Phase.UNKNOWN and rank.started:
            report = replace(report, phase=Phase.LOST, why="the node has no record of the attempt")
        elif report.phase in QUEUED_PHASES and rank.started and rank.send_task:
            return None  # older than the reply to the start
        elif report.phase in (Phase.UNKNOWN, *QUEUED_PHASES):
            report = replace(report, phase=Phase.ENDED, cause=Cause.REFUSED, why="the start was interrupted")
        if rank.report.phase not in FINAL_PHASES:
            rank.report = replace(report, node=rank.node)
        if report.phase in FINAL_PHASES:
            self._advance(group)
        elif group.state is not RankState.ENDED and all(other.started for other in group.ranks):
            phase = Phase.FROZEN if any(other.frozen for other in group.ranks) else Phase.RUNNING
            survivors = _combine_survivors(group.ranks)
            return AttemptReport(
                report.key.of_rank(0), phase, group.ranks[0].node, elapsed=report.elapsed, survivors=survivors
            )
        return None

    def lose(self, group: RankGroup, rank: TrackedAttempt, reason: str) -> None:
        """Give up a rank whose node is silent."""
        if rank.report.phase is Phase.LOST:
            return
        rank.report = AttemptReport(rank.key, Phase.LOST, rank.node, why=reason)
        if rank.send_task:
            rank.send_task.cancel()
        if group.state is RankState.ENDED:  # its files cannot be fetched
            self.concluded.append(_combine_results(group.ranks))
        self._advance(group)

    def tick(self) -> None:
        for attempt in self._context.tracker:
            if attempt.group and not attempt.key.rank:
                self._advance(attempt.group)

    def _advance(self, group: RankGroup) -> None:
        """Move the group to the state that its reports and the clock imply, and act on that state."""
        first = group.ranks[0]
        now = loop_time()
        grace = self._context.settings.grace
        if first.in_flight or group.state is RankState.ENDED:
            return
        running = [rank for rank in group.ranks if rank.report.phase not in FINAL_PHASES]
        ends = [rank.report for rank in group.ranks if rank not in running]
        failures = [report for report in ends if not is_success(report.exit, report.cause)]
        is_mpi = first.request.spec.mpi
        if not running:
            group.state = RankState.ENDED
            for rank in group.ranks[1:]:  # until they are delivered
                rank.keeps_files = bool(rank.report.files)
            first.fetch_task = self._context.spawn(self._conclude(group.ranks))
        if group.state is RankState.RUNNING and (failures or (is_mpi and first not in running)):
            group.state = RankState.FAILING
            group.failed_at = now
        awaits_mpirun = is_mpi and first in running and all(report.cause is Cause.EXIT for report in failures)
        stop_at = group.failed_at + (MPI_TIMEOUT if awaits_mpirun else 0.0)
        if group.state is RankState.FAILING and now >= stop_at:
            group.state = RankState.STOPPING
        if group.state is RankState.STOPPING:
            if not first.is_interrupted and now > group.stop_sent_at + STOP_TIMEOUT:
                group.stop_sent_at = now
                for rank in running:
                    self._context.spawn(self._engine.terminate(rank.node, [rank.key], grace=grace))
            for rank in running:
                if now > stop_at + grace + STOP_TIMEOUT and self._engine.capabilities(rank.node) is None:
                    self.lose(group, rank, "no contact")

    async def _conclude(self, ranks: Sequence[TrackedAttempt]) -> None:
        """Save the logs first, and after a loss the checkpoint: the queue asks for no files of a lost attempt."""
        result = _combine_results(ranks)

        async def save(rank: TrackedAttempt) -> None:
            key = rank.key
            spec = rank.request.spec
            try:
                if not rank.report.no_output:
                    log = self._logs.prepare(key)
                    await self._engine.fetch(rank.node, key, (), log.parent, log, spec.output_limit)
                if spec.checkpoints and not key.rank:
                    await self._engine.fetch_checkpoint(rank.node, key)
            except GridtuiError as error:
                self._context.on_warning(rank.node, f"cannot fetch rank {key.rank} of job {key.id}: {error}")

        ran = [rank for rank in ranks if rank.report.phase is Phase.ENDED and rank.report.elapsed is not None]
        await asyncio.gather(*(save(rank) for rank in ran if rank.key.rank or result.phase is Phase.LOST))
        self.concluded.append(result)
        self._context.inbox.has_work.set()


def _combine_results(ranks: Sequence[TrackedAttempt]) -> AttemptReport:
    """The job ends like the rank that caused its end. `node` is that rank's; output and files are those of rank 0."""
    reports = [rank.report for rank in ranks]
    first = ranks[0].report
    is_mpi = ranks[0].request.spec.mpi

    def weigh(report: AttemptReport) -> tuple[int, float]:
        if is_mpi and report is first and report.cause is Cause.EXIT and not report.exit:
            return 0, 0.0  # its daemons may end in any way
        if report.phase is Phase.LOST or report.cause in _BEFORE_EXIT:  # the others fail as a consequence
            return 1, 0.0
        if report.cause is Cause.CANCELLED or is_success(report.exit, report.cause):
            return 4 + (report.cause is not Cause.CANCELLED), 0.0
        return 2 + (is_mpi and report is not first), report.elapsed or 0.0

    decisive = min(reports, key=weigh)
    reason = decisive.why or (REASONS.get(decisive.cause, "") if decisive.cause else "")
    is_from_mpirun = is_mpi and decisive is first and decisive.cause is Cause.EXIT
    if weigh(decisive)[0] in (1, 2, 3) and len(ranks) > 1 and not is_from_mpirun:
        reason = f"rank {decisive.key.rank} on {decisive.node}: {reason or f'exit status {decisive.exit}'}"
    cpu = [report.cpu for report in reports if report.cpu is not None]
    return replace(
        first,
        phase=decisive.phase,
        node=decisive.node,
        exit=decisive.exit,
        cause=decisive.cause,
        why=reason,
        elapsed=max((report.elapsed for report in reports if report.elapsed is not None), default=None),
        cpu=sum(cpu) if len(cpu) == len(reports) else None,
        memory=max((report.memory for report in reports if report.memory is not None), default=None),
        survivors=_combine_survivors(ranks),
    )


def _combine_survivors(ranks: Sequence[TrackedAttempt]) -> str:
    return join_reasons(*(rank.report.survivors for rank in ranks))
