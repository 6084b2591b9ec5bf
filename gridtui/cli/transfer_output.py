"""Output of `gridtui push` and `gridtui pull`: progress, dry-run changes, the summary and JSON."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from .._base.fanout import Fold
from ..model import clean, size
from ..push import TransferPlan, TransferProgress, TransferResult, TransferStage, summary
from . import fixes, output
from .base import CliContext
from .progress import ProgressBoard, ProgressRow, format_bar, print_totals

_MAX_ETA = 100 * 3600
"""Seconds. A longer estimate of the remaining time is not shown."""


class TransferBoard(ProgressBoard):
    """Shows a bar for each running transfer, and one for the total."""

    def __init__(self, nodes: int) -> None:
        super().__init__()
        self._nodes = nodes
        self._done = 0
        self._progress: dict[str, TransferProgress] = {}

    def on_progress(self, progress: TransferProgress) -> None:
        self._progress[progress.node] = progress
        self.update()

    def on_result(self, result: TransferResult) -> None:
        """Count a node as done, and keep its bytes in the total."""
        self._done += 1
        previous = self._progress.get(result.node)
        # The total must not fall below what the progress has already shown.
        total = max(result.size, previous.bytes if previous else 0)
        self.on_progress(
            TransferProgress(result.node, TransferStage.DONE, bytes=total, total=total, files=result.files)
        )

    def on_note(self, text: str) -> None:
        if self.enabled:
            self.note(clean(text))
            self.update()

    def build_rows(self) -> list[ProgressRow]:
        running = (progress for progress in self._progress.values() if progress.stage is not TransferStage.DONE)
        return [ProgressRow(progress.node, _format_progress(progress)) for progress in running]

    def build_footer(self) -> ProgressRow | None:
        if self._nodes <= 1:
            return None  # the total would only repeat the node's own row
        total = summary.sum_progress(self._progress, self._nodes)
        return ProgressRow(f"{self._done}/{self._nodes}", _format_progress(total))


def _format_progress(progress: TransferProgress) -> str:
    """Describe a transfer: what it waits for, or its bar, percentage, size, rate, remaining time and files."""
    if progress.stage is TransferStage.LOCKED:
        return "waiting for another transfer to the same destination"
    if progress.stage in (TransferStage.WAITING, TransferStage.CONNECTING):
        return progress.stage
    fraction = min(1.0, progress.bytes / progress.total) if progress.total else None
    percent = "  ?%" if fraction is None else f"{fraction:4.0%}"
    files = "1 file" if progress.files == 1 else f"{progress.files} files"
    parts = [
        format_bar(fraction or 0),
        percent,
        f"{size(progress.bytes):>8}",
        f"{size(progress.rate):>8}/s",
        _format_eta(progress.remaining),
        files,
    ]
    if progress.feeder:  # the node that passes the data on to this one
        parts.append(f"from {progress.feeder}")
    return "  ".join(parts)


def _format_eta(seconds: float | None) -> str:
    """Format the remaining time as `1:02:03` or ` 2:03`, and as ` -:--` if it is unknown."""
    if seconds is None or seconds > _MAX_ETA:
        return " -:--"
    minutes, rest = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes:2}:{rest:02}"


def print_changes(outcomes: Iterable[TransferResult], fold: Fold) -> None:
    """Print each distinct list of changes once, under its nodes."""
    for nodes, lines in summary.group_changes(outcomes):
        output.data(output.styled(f"--- {fold(nodes)} ({len(nodes)})", "bold"))
        output.data("\n".join(lines) if lines else "nothing would change")
    output.flush()


def print_summary(outcomes: Sequence[TransferResult], seconds: float, fold: Fold, *, dry_run: bool = False) -> None:
    """Print the summary to standard error."""
    format_headline = summary.format_dry_run_headline if dry_run else summary.format_headline
    print_totals(format_headline(outcomes, seconds), summary.format_failures(outcomes, fold))
    for warning in summary.format_warnings(outcomes, fold):
        output.warning(warning)
    over_sftp = [result.node for result in outcomes if result.ok and result.via == "sftp"]
    if over_sftp:
        output.note(f"over SFTP, without rsync: {fold(over_sftp)}")


def print_fixes(context: CliContext, outcomes: Iterable[TransferResult], fold: Fold) -> None:
    """Print one command for all nodes that need the same fix."""
    nodes_by_script: dict[str, list[str]] = {}
    for outcome in outcomes:
        if outcome.fix_script:  # what root can run on the node to remove the cause of the failure
            nodes_by_script.setdefault(outcome.fix_script, []).append(outcome.node)
    for script, nodes in nodes_by_script.items():
        command = fixes.format_command(context, "exec", "--sudo", "-w", fold(nodes), "--", script)
        output.note(clean(f"fix: {command}"))


def _encode_result(result: TransferResult) -> dict[str, object]:
    """Return a node's entry in the JSON document."""
    return {
        "node": result.node,
        "status": result.status,
        "exit": result.exit,
        "stdout": "",  # only so that the entry has the fields of `exec --json`
        "stderr": "".join(f"{line}\n" for line in result.stderr),
        "seconds": round(result.seconds, 6),
        "layer": result.layer,
        "error": result.error or None,
        "warning": result.warning or None,
        "bytes": result.bytes,
        "size": result.size,
        "literal": result.literal,  # the bytes of content that the receiver did not have yet
        "files": result.files,
        "deleted": result.deleted,
        "via": result.via,
        "feeder": result.feeder or None,  # the node that sent the data, if it was not this machine
        "changes": list(result.changes),
    }


def print_json(plan: TransferPlan, outcomes: Mapping[str, TransferResult], started: float, seconds: float) -> None:
    """Print the result of `--json`: the fields of `exec --json`, plus transfer statistics."""
    results = [_encode_result(result) for result in outcomes.values()]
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
