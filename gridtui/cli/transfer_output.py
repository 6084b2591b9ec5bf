"""Output of `gridtui push` and `gridtui pull`: progress, dry-run changes, the summary and JSON."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from .. import push as pushes
from .._base.fanout import Fold
from ..model import clean, size
from . import output
from .progress import ProgressBoard, ProgressRow, format_bar, print_totals


class TransferBoard(ProgressBoard):
    """Shows a bar for each running transfer, and one for the total."""

    def __init__(self, nodes: int) -> None:
        super().__init__()
        self._nodes, self._done = nodes, 0
        self._progress: dict[str, pushes.TransferProgress] = {}

    def on_progress(self, progress: pushes.TransferProgress) -> None:
        self._progress[progress.node] = progress
        self.update()

    def on_result(self, result: pushes.TransferResult) -> None:
        self._done += 1
        previous = self._progress.get(result.node)
        total = max(result.size, previous.bytes if previous else 0)
        self.on_progress(
            pushes.TransferProgress(result.node, pushes.TransferStage.DONE, total, total, files=result.files)
        )

    def on_note(self, text: str) -> None:
        if self.enabled:
            self.note(clean(text))
            self.update()

    def build_rows(self) -> list[ProgressRow]:
        running = (one for one in self._progress.values() if one.stage is not pushes.TransferStage.DONE)
        return [ProgressRow(one.node, _format_progress(one)) for one in running]

    def build_footer(self) -> ProgressRow | None:
        total = pushes.summary.sum_progress(self._progress, self._nodes)
        return ProgressRow(f"{self._done}/{self._nodes}", _format_progress(total)) if self._nodes > 1 else None


def _format_progress(one: pushes.TransferProgress) -> str:
    if one.stage is pushes.TransferStage.LOCKED:
        return "waiting for another transfer to the same destination"
    if one.stage in (pushes.TransferStage.WAITING, pushes.TransferStage.CONNECTING):
        return one.stage
    fraction = min(1.0, one.bytes / one.total) if one.total else None
    parts = [
        format_bar(fraction or 0),
        "  ?%" if fraction is None else f"{fraction:4.0%}",
        f"{size(one.bytes):>8}",
        f"{size(one.rate):>8}/s",
        _format_eta(one.remaining),
        f"{one.files} file{'' if one.files == 1 else 's'}",
    ]
    return "  ".join(parts) + (f"  from {one.feeder}" if one.feeder else "")


def _format_eta(seconds: float | None) -> str:
    if seconds is None or seconds > 360_000:
        return " -:--"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes:2}:{rest:02}"


def print_changes(outcomes: Iterable[pushes.TransferResult], fold: Fold) -> None:
    """Print each distinct list of changes once, under its nodes."""
    for nodes, lines in pushes.summary.group_changes(outcomes):
        output.data(output.styled(f"--- {fold(nodes)} ({len(nodes)})", "bold"))
        output.data("\n".join(lines) if lines else "nothing would change")
    output.flush()


def print_summary(outcomes: Sequence[pushes.TransferResult], seconds: float, fold: Fold) -> None:
    """Print the summary to standard error."""
    print_totals(pushes.summary.format_headline(outcomes, seconds), pushes.summary.format_failures(outcomes, fold))
    if over_sftp := [one.node for one in outcomes if one.ok and one.via == "sftp"]:
        output.note(f"over SFTP, without rsync: {fold(over_sftp)}")


def print_json(
    plan: pushes.TransferPlan, outcomes: Mapping[str, pushes.TransferResult], started: float, seconds: float
) -> None:
    """Print the result of `--json`: the fields of `exec --json`, plus transfer statistics."""
    results = [
        {
            "node": one.node,
            "status": one.status,
            "exit": one.exit,
            "stdout": "",
            "stderr": "".join(f"{line}\n" for line in one.stderr),
            "seconds": round(one.seconds, 6),
            "layer": one.layer,
            "error": one.error or None,
            "bytes": one.bytes,
            "size": one.size,
            "literal": one.literal,
            "files": one.files,
            "deleted": one.deleted,
            "via": one.via,
            "feeder": one.feeder or None,
            "changes": list(one.changes),
        }
        for one in outcomes.values()
    ]
    output.document(
        {
            "schema": 1,
            "direction": plan.direction,
            "sources": list(plan.sources),
            "destination": plan.destination,
            "dry_run": plan.options.dry_run,
            "time": started,
            "seconds": round(seconds, 6),
            "results": results,
        },
        ascii_only=True,
    )
