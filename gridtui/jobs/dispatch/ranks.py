"""Combine the reports of a job's ranks into one, and stop all ranks when one fails.

The tracker has each rank as an attempt on its own node. The queue knows only the job's attempt, whose key is that of rank 0.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from dataclasses import replace

from ...errors import GridtuiError
from ..files.logs import JobLogStore
from ..model import AttemptKey, AttemptReport, Cause, Phase
from ..queue.transitions import REASONS, is_success
from .context import FINAL_PHASES, DispatchContext, TrackedAttempt, loop_time

MPI_PATIENCE = 10.0
"""Seconds for mpirun to report the failure of a daemon by itself."""
STOP_PATIENCE = 20.0
"""Seconds after the grace period in which an unreachable rank may still confirm that it has stopped."""
_BEFORE_EXIT = (Cause.INVALID, Cause.REFUSED, Cause.BROKEN, Cause.EVICTED)


class RankStep:
    def __init__(self, context: DispatchContext, logs: JobLogStore) -> None:
        self._context, self._engine, self._logs = context, context.engine, logs
        self._failed_at: dict[AttemptKey, float] = {}
        self._stopped_at: dict[AttemptKey, float] = {}
        self._concluding: set[AttemptKey] = set()
        self.concluded: list[AttemptReport] = []
        """The final reports of jobs, for the queue."""

    def combine(self, rank: TrackedAttempt, report: AttemptReport) -> AttemptReport | None:
        """Record a rank's report. Return the job's if all ranks run."""
        if report.phase in (Phase.UNKNOWN, Phase.WAITING, Phase.HELD):
            if rank.in_flight or (rank.send_task and rank.started and report.phase is not Phase.UNKNOWN):
                return None
            if rank.started and report.phase is Phase.UNKNOWN:
                report = replace(report, phase=Phase.LOST, why="the node has no record of the attempt")
            else:
                report = replace(report, phase=Phase.ENDED, cause=Cause.REFUSED, why="the start was interrupted")
        if report.phase in FINAL_PHASES:
            rank.final = rank.final or replace(report, node=rank.node)
            rank.started = True
            self._review(rank.ranks)
        elif not rank.in_flight:
            rank.started, rank.frozen = True, report.phase is Phase.FROZEN
        first = rank.ranks[0]
        if report.phase in FINAL_PHASES or first.order.key in self._concluding:
            return None
        if rank.in_flight or not all(other.started for other in rank.ranks):
            return None
        phase = Phase.FROZEN if any(other.frozen for other in rank.ranks) else Phase.RUNNING
        return AttemptReport(first.order.key, phase, first.node, elapsed=report.elapsed)

    def lose(self, rank: TrackedAttempt, reason: str) -> None:
        """Give up a rank whose node is silent."""
        if rank.final and rank.final.phase is Phase.LOST:
            return
        rank.final = AttemptReport(rank.order.key, Phase.LOST, rank.node, why=reason)
        if rank.send_task:
            rank.send_task.cancel()
        if rank.ranks[0].order.key in self._concluding:  # its files cannot be fetched
            self.concluded.append(_combine_results(rank.ranks))
        self._review(rank.ranks)

    def tick(self) -> None:
        for attempt in self._context.tracker:
            if attempt.ranks and attempt is attempt.ranks[0]:
                self._review(attempt.ranks)

    def forget(self, key: AttemptKey) -> None:
        self._failed_at.pop(key, None)
        self._stopped_at.pop(key, None)
        self._concluding.discard(key)

    def _review(self, ranks: Sequence[TrackedAttempt]) -> None:
        first, now, grace = ranks[0], loop_time(), self._context.settings.grace
        key, running = first.order.key, [rank for rank in ranks if rank.final is None]
        if first.in_flight or key in self._concluding:
            return
        if not running:
            self._concluding.add(key)
            for rank in ranks[1:]:  # until they are delivered
                rank.keeps_files = bool(rank.final and rank.final.files)
            first.fetch_task = self._context.spawn(self._conclude(ranks))
            return
        failed = [rank.final for rank in ranks if rank.final and not is_success(rank.final.exit, rank.final.cause)]
        is_mpi = first.order.spec.mpi
        if not failed and not (is_mpi and first.final):
            return
        patience = MPI_PATIENCE * (is_mpi and not first.final and all(report.cause is Cause.EXIT for report in failed))
        waited = now - self._failed_at.setdefault(key, now) - patience
        if waited >= 0 and not first.is_interrupted and now - self._stopped_at.get(key, -math.inf) > STOP_PATIENCE:
            self._stopped_at[key] = now
            for rank in running:
                self._context.spawn(self._engine.terminate(rank.node, [rank.order.key], grace=grace))
        for rank in running:
            if waited > grace + STOP_PATIENCE and self._engine.capabilities(rank.node) is None:
                self.lose(rank, "no contact")

    async def _conclude(self, ranks: Sequence[TrackedAttempt]) -> None:
        """Save the logs first, and after a loss the checkpoint: the queue asks for no files of a lost attempt."""
        result = _combine_results(ranks)

        async def save(rank: TrackedAttempt) -> None:
            key, spec = rank.order.key, rank.order.spec
            if not rank.final or rank.final.phase is Phase.LOST or rank.final.elapsed is None:
                return
            try:
                if not rank.final.no_output:
                    log = self._logs.prepare(key)
                    await self._engine.fetch(rank.node, key, (), log.parent, log, spec.output_limit)
                if spec.checkpoints and not key.rank:
                    await self._engine.fetch_checkpoint(rank.node, key)
            except GridtuiError as error:
                self._context.on_warning(rank.node, f"cannot fetch rank {key.rank} of job {key.id}: {error}")

        with contextlib.suppress(GridtuiError):
            await asyncio.gather(*map(save, ranks if result.phase is Phase.LOST else ranks[1:]))
        self.concluded.append(result)
        self._context.inbox.has_work.set()


def _combine_results(ranks: Sequence[TrackedAttempt]) -> AttemptReport:
    """The job ends like the rank that caused its end. `node` is that rank's; output and files are those of rank 0."""
    reports = [rank.final for rank in ranks if rank.final]
    first, is_mpi = reports[0], ranks[0].order.spec.mpi

    def weigh(report: AttemptReport) -> tuple[int, float]:
        if is_mpi and report is first and report.cause is Cause.EXIT and not report.exit:
            return 0, 0.0  # its daemons may end in any way
        if report.phase is Phase.LOST or report.cause in _BEFORE_EXIT:  # the others fail as a consequence
            return 1, 0.0
        if report.cause is Cause.CANCELLED or is_success(report.exit, report.cause):
            return 4 + (report.cause is not Cause.CANCELLED), 0.0
        return 2 + (is_mpi and report is not first), report.elapsed or 0.0

    cause = min(reports, key=weigh)
    reason = cause.why or (REASONS.get(cause.cause, "") if cause.cause else "")
    if (
        weigh(cause)[0] in (1, 2, 3)
        and len(ranks) > 1
        and not (is_mpi and cause is first and cause.cause is Cause.EXIT)
    ):
        reason = f"rank {cause.key.rank} on {cause.node}: {reason or f'exit status {cause.exit}'}"
    cpu = [report.cpu for report in reports if report.cpu is not None]
    return replace(
        first,
        phase=cause.phase,
        node=cause.node,
        exit=cause.exit,
        cause=cause.cause,
        why=reason,
        elapsed=max((report.elapsed for report in reports if report.elapsed is not None), default=None),
        cpu=sum(cpu) if len(cpu) == len(reports) else None,
        memory=max((report.memory for report in reports if report.memory is not None), default=None),
    )
