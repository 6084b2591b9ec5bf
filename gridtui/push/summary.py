"""Summarise the transfers to many nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from .._base import fanout
from ..model import size
from .model import TransferProgress, TransferResult, TransferStage, TransferStatus


def format_headline(outcomes: Sequence[TransferResult], seconds: float) -> str:
    """Return `3 nodes in 1.2 s: 2 ok, 1 failed; 40 files, 1.2 MB, 1.1 MB over the wire; 1 partial transfer not counted`.

    rsync counts files that it could not write, and nothing after a signal, so only complete transfers are added up.
    """
    parts = [fanout.format_headline(outcomes, seconds)]
    complete = [outcome for outcome in outcomes if outcome.ok]
    if complete:
        files = sum(outcome.files for outcome in complete)
        content = sum(outcome.size for outcome in complete)
        wire = sum(outcome.bytes for outcome in complete)
        parts.append(f"{files} file{'s' * (files != 1)}, {size(content)}, {size(wire)} over the wire")
        deleted = sum(outcome.deleted for outcome in complete)
        if deleted:
            parts.append("1 deletion" if deleted == 1 else f"{deleted} deletions")
    partial = sum(not outcome.ok and bool(outcome.exit or outcome.bytes) for outcome in outcomes)
    if partial:
        parts.append(f"{partial} partial transfer{'s' * (partial != 1)} not counted")
    return "; ".join(parts)


def format_dry_run_headline(outcomes: Sequence[TransferResult], seconds: float) -> str:
    """Return `3 nodes in 1.2 s: 2 would change, 1 ok; would copy 40 files, 1.2 MB; would delete 2`."""
    changing = [outcome for outcome in outcomes if outcome.ok and outcome.changes]
    parts = [fanout.format_dry_run_headline(outcomes, seconds, {outcome.node for outcome in changing})]
    files = sum(outcome.files for outcome in changing)
    if files:
        content = size(sum(outcome.size for outcome in changing))
        parts.append(f"would copy 1 file, {content}" if files == 1 else f"would copy {files} files, {content}")
    deleted = sum(outcome.deleted for outcome in changing)
    if deleted:
        parts.append(f"would delete {deleted}")
    return "; ".join(parts)


def format_failures(outcomes: Iterable[TransferResult], fold: fanout.Fold) -> list[tuple[TransferStatus, str]]:
    """Return one line per distinct failure: `failed: web[01-02]: no space left on device: /srv/a`."""
    return fanout.format_failures(outcomes, fold)


def format_warnings(outcomes: Iterable[TransferResult], fold: fanout.Fold) -> list[str]:
    """Return one line per distinct warning of the complete transfers, with its nodes."""
    nodes_by_warning: dict[str, list[str]] = {}
    for outcome in outcomes:
        if outcome.ok and outcome.warning:
            nodes_by_warning.setdefault(outcome.warning, []).append(outcome.node)
    return [f"{fold(nodes)}: {warning}" for warning, nodes in nodes_by_warning.items()]


def group_changes(outcomes: Iterable[TransferResult]) -> list[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Return (nodes, itemised changes) for each distinct list of changes, the largest group first."""
    nodes_by_changes: dict[tuple[str, ...], list[str]] = {}
    for outcome in outcomes:
        if outcome.ok or outcome.changes:
            nodes_by_changes.setdefault(outcome.changes, []).append(outcome.node)
    return sorted(((tuple(nodes), lines) for lines, nodes in nodes_by_changes.items()), key=lambda pair: -len(pair[0]))


def sum_progress(progress: Mapping[str, TransferProgress], nodes: int) -> TransferProgress:
    """Sum the progress of all nodes. A node whose size is still unknown counts as the average."""
    known = [transfer_progress.total for transfer_progress in progress.values() if transfer_progress.total is not None]
    expected = sum(known) * nodes // len(known) if known else None
    count = sum(transfer_progress.bytes for transfer_progress in progress.values())
    return TransferProgress(
        "",
        TransferStage.SENDING,
        count,
        None if expected is None else max(expected, count),
        sum(transfer_progress.rate for transfer_progress in progress.values()),
        sum(transfer_progress.files for transfer_progress in progress.values()),
    )
