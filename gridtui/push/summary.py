"""Summarise the transfers to many nodes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from .._base import fanout
from ..model import size
from .model import TransferProgress, TransferResult, TransferStage, TransferStatus


def format_headline(outcomes: Sequence[TransferResult], seconds: float) -> str:
    """Return a summary such as `3 nodes in 1.2 s: 3 ok; 40 files, 1.2 MB, 1.1 MB over the wire`.

    Only complete transfers are added up, because rsync counts files that it could not write, and counts nothing after a
    signal. If there are others, the line ends like `; 1 partial transfer not counted`.
    """
    parts = [fanout.format_headline(outcomes, seconds)]

    complete = [outcome for outcome in outcomes if outcome.ok]
    if complete:
        files = _format_count(sum(outcome.files for outcome in complete), "file")
        content = sum(outcome.size for outcome in complete)
        wire = sum(outcome.bytes for outcome in complete)
        parts.append(f"{files}, {size(content)}, {size(wire)} over the wire")
        deleted = sum(outcome.deleted for outcome in complete)
        if deleted:
            parts.append(_format_count(deleted, "deletion"))

    partial = [outcome for outcome in outcomes if is_partial(outcome)]
    if partial:
        parts.append(_format_count(len(partial), "partial transfer") + " not counted")
    return "; ".join(parts)


def is_partial(outcome: TransferResult) -> bool:
    """Whether a transfer has begun but not succeeded. It has begun if rsync has an exit status, or data has moved."""
    return not outcome.ok and bool(outcome.exit or outcome.bytes)


def _format_count(count: int, noun: str) -> str:
    return f"1 {noun}" if count == 1 else f"{count} {noun}s"


def format_dry_run_headline(outcomes: Sequence[TransferResult], seconds: float) -> str:
    """Return a line like `3 nodes in 1.2 s: 2 would change, 1 ok; would copy 40 files, 1.2 MB; would delete 2`."""
    changing = [outcome for outcome in outcomes if outcome.ok and outcome.changes]
    changing_nodes = {outcome.node for outcome in changing}
    parts = [fanout.format_dry_run_headline(outcomes, seconds, changing_nodes)]

    files = sum(outcome.files for outcome in changing)
    if files:
        content = size(sum(outcome.size for outcome in changing))
        file_count = _format_count(files, "file")
        parts.append(f"would copy {file_count}, {content}")

    deleted = sum(outcome.deleted for outcome in changing)
    if deleted:
        parts.append(f"would delete {deleted}")
    return "; ".join(parts)


def format_failures(outcomes: Iterable[TransferResult], fold: fanout.Fold) -> list[tuple[TransferStatus, str]]:
    """Return the status and a line for each distinct failure: `failed: web[01-02]: no space left on device: /srv/a`.

    `fold` shortens a list of node names to a text such as `web[01-02]`.
    """
    return fanout.format_failures(outcomes, fold)


def format_warnings(outcomes: Iterable[TransferResult], fold: fanout.Fold) -> list[str]:
    """Return one line per distinct warning of the complete transfers, with its nodes."""
    nodes_by_warning: dict[str, list[str]] = {}
    for outcome in outcomes:
        if outcome.ok and outcome.warning:
            nodes_by_warning.setdefault(outcome.warning, []).append(outcome.node)
    return [f"{fold(nodes)}: {warning}" for warning, nodes in nodes_by_warning.items()]


def group_changes(outcomes: Iterable[TransferResult]) -> list[tuple[tuple[str, ...], tuple[str, ...]]]:
    """Group the nodes that have the same changes. Return (nodes, changes) for each group, the largest first.

    A change is a line of rsync's `--itemize-changes`. A node that has failed without any change is left out.
    """
    nodes_by_changes: dict[tuple[str, ...], list[str]] = {}
    for outcome in outcomes:
        if outcome.ok or outcome.changes:
            nodes_by_changes.setdefault(outcome.changes, []).append(outcome.node)
    largest_first = sorted(nodes_by_changes, key=lambda changes: len(nodes_by_changes[changes]), reverse=True)
    return [(tuple(nodes_by_changes[changes]), changes) for changes in largest_first]


def sum_progress(progress: Mapping[str, TransferProgress], nodes: int) -> TransferProgress:
    """Add up the progress of a run with `nodes` nodes. A node whose size is still unknown counts as the average."""
    transfers = progress.values()
    transferred = sum(transfer.bytes for transfer in transfers)

    total = None
    known_totals = [transfer.total for transfer in transfers if transfer.total is not None]
    if known_totals:
        estimate = sum(known_totals) * nodes // len(known_totals)
        total = max(estimate, transferred)

    return TransferProgress(
        node="",  # the sum belongs to no node
        stage=TransferStage.SENDING,
        bytes=transferred,
        total=total,
        rate=sum(transfer.rate for transfer in transfers),
        files=sum(transfer.files for transfer in transfers),
    )
