"""Explain why a job waits: one sentence, and a table of nodes and reasons.

The dispatcher is the process that places queued jobs on nodes. A job's `where` is the selection of nodes that it may
use. An engine runs the jobs: gridtui itself over SSH, or a scheduler such as Slurm.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...jobs.model import AfterCondition, JobState
from ...jobs.summaries import notable_engine
from ..kit import text
from ..kit.table import TableColumn
from ..kit.text import Span

if TYPE_CHECKING:
    from ...jobs.jobs import JobDetails
    from ...jobs.placement import NodeExplanation

ANSWERS: Mapping[str, Span] = {
    "chosen": ("● best", "ok"),
    "could": ("○ yes", "ok"),
    "no": ("✖ no", "warning"),
    "excluded": ("· no", "dim"),
}
"""The label and style for each answer to the question whether a job fits on a node, in display order.

"chosen" is the node that would get the job, and "could" one that could run it too. "no" is a node with an obstacle, and
"excluded" one that is outside the job's `where`.
"""
MAX_CLAUSES = 2
"""The dispatcher's reason consists of clauses, separated by "; ". The sentence has at most this many of them."""
_VERBS = {AfterCondition.OK: "succeed", AfterCondition.ANY: "end", AfterCondition.FAILED: "fail"}


@dataclass(frozen=True, slots=True)
class PlacementRow:
    """Nodes that have the same answer and reason."""

    answer: str
    reason: str
    nodes: Sequence[str]
    folded: str
    """The nodes in short form, such as `web[1-3]`."""


COLUMNS: Sequence[TableColumn[PlacementRow]] = (
    TableColumn("NODES", lambda row: (row.folded, "strong"), min_width=10, has_names=True),
    TableColumn("COUNT", lambda row: (str(len(row.nodes)), "dim"), right=True, optional=True),
    TableColumn("FITS", lambda row: ANSWERS[row.answer], optional=True),
    TableColumn("REASON", lambda row: (row.reason, "dim" if row.answer == "excluded" else "text"), min_width=40),
)


def group_nodes(
    explanations: Iterable[NodeExplanation], where: str, fold: Callable[[Iterable[str]], str]
) -> list[PlacementRow]:
    """Build the table's rows, one for each group of nodes with the same answer and reason.

    The nodes that can run the job come first, the best score at the top. Then come the obstacles, the most common at
    the top. Nodes outside `where` form the last row, whatever else they lack. `fold` shortens a list of node names.
    """
    mismatch = f"does not match `{where}`"
    groups: dict[tuple[str, str], list[str]] = {}
    for explanation in sorted(explanations, key=lambda node_explanation: -node_explanation.score):
        if explanation.is_selected:  # the node matches `where`
            groups.setdefault((explanation.answer, explanation.reason), []).append(explanation.node)
        else:
            groups.setdefault(("excluded", mismatch), []).append(explanation.node)

    rows = [PlacementRow(answer, reason, nodes, fold(nodes)) for (answer, reason), nodes in groups.items()]
    return sorted(rows, key=_rank_row)  # rows of equal rank stay in the order of their scores


def _rank_row(row: PlacementRow) -> tuple[int, int]:
    """Return a key that sorts rows by their answer, and obstacles also by their number of nodes, largest first."""
    answer_rank = list(ANSWERS).index(row.answer)
    if row.answer == "no":
        return answer_rank, -len(row.nodes)
    return answer_rank, 0


def list_eligible(rows: Iterable[PlacementRow]) -> list[str]:
    """Return the nodes that can start the job now."""
    nodes: list[str] = []
    for row in rows:
        if row.answer in ("chosen", "could"):
            nodes += row.nodes
    return nodes


def describe_wait(details: JobDetails, dispatched: bool, release_key: str) -> str:
    """Return a sentence about the first obstacle of a job that has not ended.

    `dispatched` is not about the job: it says whether a dispatcher is running. `release_key` is the key that releases a
    held job, and is empty in read-only mode.
    """
    job = details.job
    # An attempt is one run of the job. It begins when the job is handed to a node or a scheduler, even if it has to
    # wait there.
    has_open_attempt = bool(details.attempts) and details.attempts[-1].ended is None
    scheduler = notable_engine(job.engine)  # empty if gridtui runs the job itself
    is_in_scheduler = scheduler and has_open_attempt
    if is_in_scheduler and job.state in (JobState.QUEUED, JobState.HELD):
        verb = "Held in" if job.state is JobState.HELD else "Waiting for"
        reason = f": {job.why}" if job.why else ""
        outdated = "" if dispatched else " This may be outdated: no dispatcher is running."
        return f"{verb} {job.engine}{reason}.{outdated}"

    if job.state is JobState.HELD:
        hint = f": press {release_key}" if release_key else ""
        return f"Held until it is released{hint}."
    if job.state is not JobState.QUEUED:
        return f"Placed on {job.node}; the table shows where it would fit now."
    if not dispatched:
        if has_open_attempt:
            return f"Handed over to {job.node}, which starts it when there is room."
        return "Waiting for a dispatcher: start one with `gridtui job dispatch`."

    # The job may depend on other jobs. Each `dependency.after` has such a job's `id`, and `how` that job must end.
    # `met` is None while that is still open.
    pending = [dependency.after for dependency in details.after if dependency.met is None]
    if pending:
        first, *others = pending
        sentence = f"Waiting for job {first.id} to {_VERBS[first.how]}"
        if others:
            sentence += ", and for " + text.plural(len(others), "other job")
        return f"{sentence}."
    if job.why:
        clauses = job.why.split("; ")
        reason = "; ".join(clauses[:MAX_CLAUSES])
        return f"Waiting: {reason}."
    return "Waiting for the dispatcher to choose a node."
