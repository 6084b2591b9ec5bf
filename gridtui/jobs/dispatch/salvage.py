"""Keep the work of attempts that end without a fetch: their node crashed, or was unreachable for too long.

This applies to projects and jobs with checkpoints, whose next attempt may not write the same files again. The files stay on the node for
`job fetch`. They do not enter the project, because any of them may be cut short or out of date.
"""

from __future__ import annotations

import contextlib

from ...errors import GridtuiError, UsageError
from ...model.engines import features_of
from ..model import AttemptReport, Phase
from .context import FINAL_PHASES, DispatchContext


def is_worth_keeping(context: DispatchContext, node: str, report: AttemptReport) -> bool:
    """Whether an attempt that no longer counts may have the only copy of something. Raises StateError."""
    has_run = report.files or report.phase in (Phase.LOST, Phase.RUNNING, Phase.FROZEN)
    with contextlib.suppress(UsageError):  # the job has expired
        spec = context.queue.spec(report.key.id.number)
        if has_run and features_of(context.engine.name).fetches_unfinished and (spec.project or spec.checkpoints):
            attempts = context.queue.attempts(report.key.id)
            return any((attempt.key, attempt.node, attempt.fetched) == (report.key, node, "") for attempt in attempts)
    return False


async def keep_files(context: DispatchContext, node: str, report: AttemptReport) -> None:
    """After an error, or if the attempt has to be stopped first, the node reports it again."""
    engine = context.engine
    key = report.key
    with contextlib.suppress(GridtuiError):
        if report.phase not in FINAL_PHASES:
            await engine.terminate(node, [key], grace=0)
            return
        await engine.keep(node, [key])
        files = await engine.files(node, key)
        await context.retry_locked(lambda: context.queue.results.set_remaining_files(key, files))
