"""Explain why a job waits: one sentence, and a table of nodes and reasons."""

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
"""In display order."""
MAX_CLAUSES = 2
"""The sentence has this many parts of the dispatcher's reason."""
_VERBS = {AfterCondition.OK: "succeed", AfterCondition.ANY: "end", AfterCondition.FAILED: "fail"}


@dataclass(frozen=True, slots=True)
class PlacementRow:
    """Nodes that have the same answer and reason."""

    answer: str
    reason: str
    nodes: Sequence[str]
    folded: str


COLUMNS: Sequence[TableColumn[PlacementRow]] = (
    TableColumn("NODES", lambda row: (row.folded, "strong"), min_width=10),
    TableColumn("COUNT", lambda row: (str(len(row.nodes)), "dim"), right=True, optional=True),
    TableColumn("FITS", lambda row: ANSWERS[row.answer], optional=True),
    TableColumn("REASON", lambda row: (row.reason, "dim" if row.answer == "excluded" else "text"), min_width=40),
)


def group_nodes(
    explanations: Iterable[NodeExplanation], where: str, fold: Callable[[Iterable[str]], str]
) -> list[PlacementRow]:
    """Eligible nodes by score, then the most common obstacles. Nodes outside `where` form the last row, whatever else they lack."""
    mismatch = f"does not match `{where}`"
    groups: dict[tuple[str, str], list[str]] = {}
    for explanation in sorted(explanations, key=lambda node_explanation: -node_explanation.score):
        key = (explanation.answer, explanation.reason) if explanation._is_selected else ("excluded", mismatch)
        groups.setdefault(key, []).append(explanation.node)
    rows = [PlacementRow(answer, reason, nodes, fold(nodes)) for (answer, reason), nodes in groups.items()]
    return sorted(rows, key=lambda row: (list(ANSWERS).index(row.answer), -len(row.nodes) * (row.answer == "no")))


def list_eligible(rows: Iterable[PlacementRow]) -> list[str]:
    return [node for row in rows if row.answer in ("chosen", "could") for node in row.nodes]


def describe_wait(shown: JobDetails, dispatched: bool, release_key: str) -> str:
    """The first obstacle of a job that has not ended. `release_key` is empty in read-only mode."""
    job = shown.job
    in_engine = notable_engine(job.engine) and shown.attempts and shown.attempts[-1].ended is None
    if in_engine and job.state in (JobState.QUEUED, JobState.HELD):
        reason = f": {job.why}" if job.why else ""
        outdated = "" if dispatched else " This may be outdated: no dispatcher is running."
        return f"{'Held in' if job.state is JobState.HELD else 'Waiting for'} {job.engine}{reason}.{outdated}"
    if job.state is JobState.HELD:
        return "Held until it is released" + (f": press {release_key}." if release_key else ".")
    if job.state is not JobState.QUEUED:
        return f"Placed on {job.node}; the table shows where it would fit now."
    if not dispatched and shown.attempts and shown.attempts[-1].ended is None:
        return f"Handed over to {job.node}, which starts it when there is room."
    if not dispatched:
        return "Waiting for a dispatcher: start one with `gridtui job dispatch`."
    pending = [dependency.after for dependency in shown.after if dependency.met is None]
    if pending:
        more = f", and for {text.plural(len(pending) - 1, 'other job')}" if pending[1:] else ""
        return f"Waiting for job {pending[0].id} to {_VERBS[pending[0].how]}{more}."
    if job.why:
        return f"Waiting: {'; '.join(job.why.split('; ')[:MAX_CLAUSES])}."
    return "Waiting for the dispatcher to choose a node."
