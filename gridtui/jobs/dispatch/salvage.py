"""Keep the work of attempts that end without a fetch: their node crashed, or was unreachable for too long.

This applies to projects and jobs with checkpoints, whose next attempt may not write the same files again. The files
stay on the node for `job fetch`. They do not enter the project, because any of them may be cut short or out of date.
"""

from __future__ import annotations

import contextlib

from ...errors import GridtuiError, UsageError
from ...model.engines import features_of
from ..model import AttemptReport, Phase
from .context import FINAL_PHASES, DispatchContext


def is_worth_keeping(context: DispatchContext, node: str, report: AttemptReport) -> bool:
    """Whether an attempt that no longer counts may have the only copy of something. Raises StateError.

    An *attempt* is one run of a job, and `report` is what `node` says about it. Its files are worth keeping if it has
    run, belongs to a project or has checkpoints, and was never fetched from that node.
    """
    may_have_files = report.files or report.phase in (Phase.LOST, Phase.RUNNING, Phase.FROZEN)
    with contextlib.suppress(UsageError):  # the job has expired
        spec = context.queue.spec(report.key.id.number)
        has_lasting_files = spec.project or spec.checkpoints
        # Not every engine can fetch the files of an attempt that was lost, or that still runs.
        if may_have_files and has_lasting_files and features_of(context.engine.name).fetches_unfinished:
            # `fetched` is the local directory of an attempt's outputs, once they are here.
            unfetched = [attempt for attempt in context.queue.attempts(report.key.id) if attempt.fetched == ""]
            return any(attempt.key == report.key and attempt.node == node for attempt in unfetched)
    return False


async def keep_files(context: DispatchContext, node: str, report: AttemptReport) -> None:
    """Tell the node to keep an attempt's files, and list them in the queue.

    If the attempt still runs, this only stops it. Errors are ignored. In both cases, the node will report the attempt
    again.
    """
    engine = context.engine
    key = report.key
    with contextlib.suppress(GridtuiError):
        if report.phase not in FINAL_PHASES:
            await engine.terminate(node, [key], grace=0)
            return
        await engine.keep(node, [key])
        files = await engine.files(node, key)
        # The queue is a database that another process may have locked. Retry until it is free.
        await context.retry_locked(lambda: context.queue.results.set_remaining_files(key, files))
