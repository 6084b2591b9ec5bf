"""Format the transfers of a push: a row per node, the total, and the changes of a dry run.

A "feeder" is a node that passes the files on to another node. Widths are in cells of the terminal.
`done` is the result of a node that has finished, and `dry` means a dry run.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` is a tuple of spans.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

from ...model import size
from ...push import TransferProgress, TransferResult, TransferStage
from ..kit import text
from ..kit.lines import SingleNodeLines
from ..kit.output import OutputText
from ..kit.text import Span, StyledText
from . import results
from .activity import STATUS_STYLES
from .operations import transfer_percent, transfer_status


class _Column(NamedTuple):
    """A column of the table. `right` aligns its text to the right."""

    title: str
    width: int
    right: bool = False


_STATE_COLUMN = _Column("STATE", 14)
_NODE_COLUMN = _Column("NODE", 16)
_MAX_NODE_GROWTH = 8
_BAR_COLUMN = _Column("", 13)
_PROGRESS_COLUMNS = (_Column("DONE", 6, right=True), _BAR_COLUMN, _Column("BYTES", 7, right=True))
_OPTIONAL_COLUMNS = (
    _Column("RATE", 8, right=True),
    _Column("FILES", 7, right=True),
    _Column("TIME", 11, right=True),
    _Column("FROM", 16),
)
_STAGES = {TransferStage.LOCKED: "waiting", TransferStage.SENDING: "sending"}
"""The labels of the stages. `LOCKED` means that another transfer to the same destination is running."""

_ATTRIBUTES = {"s": "size", "t": "time", "p": "permissions", "o": "owner", "g": "group"}
"""The meaning of rsync's flags."""
_ITEMISED_CHANGE = re.compile(r"(?P<update>[<>ch.])[fdLDS](?P<flags>\S{9}) (?P<name>.*)")
"""Matches `<f.st...... index.html`. The second character is the type of the file."""


def _fit_columns(cells: int) -> list[_Column]:
    """The columns for a row of this width. The first two are always the state and the node.

    Optional columns are added while they fit, each with a gap of one cell. What is left widens the node's column.
    """
    figures = list(_PROGRESS_COLUMNS)
    space = cells - sum(column.width + 1 for column in (_STATE_COLUMN, _NODE_COLUMN, *figures))
    for column in _OPTIONAL_COLUMNS:
        if column.width <= space:
            figures.append(column)
            space -= column.width + 1

    node_width = _NODE_COLUMN.width + max(0, min(_MAX_NODE_GROWTH, space))
    return [_STATE_COLUMN, _Column(_NODE_COLUMN.title, node_width), *figures]


def format_titles(cells: int, dry: bool = False) -> StyledText:
    """The titles of the columns that fit."""
    columns = _fit_columns(cells)
    if dry:
        state_column, node_column, *_figures = columns
        columns = [state_column, node_column, _Column("WOULD SEND", 10)]
    return tuple((text.fit(name, width, right) + " ", "header") for name, width, right in columns)


def format_row(
    name: str, progress: TransferProgress | None, done: TransferResult | None, cells: int, dry: bool = False
) -> StyledText:
    """A node's row, in `cells` cells. `progress` is None until the node reports some, and `done` until it finishes."""
    failed = done is not None and not done.ok
    if dry or failed:
        return _format_row_with_text(name, done, cells, dry)

    percent: float | None
    if done is not None:
        values = _finished_values(done)
        state_role = "ok"
        percent = 100.0
    else:
        values = _running_values(progress)
        is_waiting = progress is None or progress.stage is TransferStage.WAITING
        state_role = "dim" if is_waiting else "accent"
        percent = transfer_percent(progress)
    values["NODE"] = text.plain(name)
    roles = {"STATE": state_role, "NODE": "strong"}

    parts: list[Span] = []
    for column in _fit_columns(cells):
        if column is _BAR_COLUMN:
            filled, rest = text.bar(percent, column.width)
            parts += [(filled, "bar"), (rest + " ", "track")]
        else:
            content = text.fit(values.get(column.title, ""), column.width, column.right)
            parts.append((content + " ", roles.get(column.title, "text")))
    return tuple(parts)


def _format_row_with_text(name: str, done: TransferResult | None, cells: int, dry: bool) -> StyledText:
    """A row in which the error, or what a dry run would send, replaces the figures."""
    state_column, node_column, *_figures = _fit_columns(cells)
    status = transfer_status(done, dry) if done else "running"
    glyph, role = STATUS_STYLES[status]
    space = cells - (state_column.width + 1) - (node_column.width + 1)
    return (
        (text.fit(f"{glyph} {status}", state_column.width) + " ", role),
        (text.fit_name(name, node_column.width) + " ", "strong"),
        (text.fit(describe_result(done), space), "text" if done and done.ok else role),
    )


def describe_result(done: TransferResult | None) -> str:
    """The error, or the number and size of the files. Empty if there is neither."""
    if done is None:
        return ""
    if done.error:
        return done.error
    if not done.files:
        return ""
    files = text.plural(done.files, "file")
    return f"{files}, {size(done.size)}"


def explain_change(line: str) -> str:
    """Translate one of rsync's itemised changes, `YXcstpoguax NAME` (rsync(1), --itemize-changes).

    For example, `<f.st...... index.html` becomes `~ replace     index.html  (size, time)`. Other lines stay the same.
    """
    match = _ITEMISED_CHANGE.fullmatch(line)
    if match is None:
        return line
    update, flags, name = match.groups()
    if "+" in flags:  # all flags of a new file are `+`
        return f"+ new         {name}"

    # The update `.` means that the content stays the same.
    change = "attributes" if update == "." else "replace"
    explanation = f"~ {change:<12}{name}"
    attributes = ", ".join(attribute for flag, attribute in _ATTRIBUTES.items() if flag in flags)
    return f"{explanation}  ({attributes})" if attributes else explanation


@lru_cache(maxsize=2)
def _explain_all(changes: tuple[str, ...]) -> list[str]:
    """Translate all changes of a node. Cached, because most nodes have the same, and there may be 50,000."""
    return list(map(explain_change, changes))


def changes_page(done: TransferResult) -> OutputText:
    """The result of a dry run on one node: its errors, and then its changes.

    `OutputText` takes pairs of a role and its lines. The role `diff` colours each line by its first character.
    """
    if done.ok and not done.changes:
        return OutputText([("dim", ["nothing would change"])])
    errors = [] if done.ok else [done.error, *done.stderr]
    return OutputText([("critical", errors), ("diff", _explain_all(done.changes))])


def _finished_values(done: TransferResult) -> dict[str, str]:
    """The text of each column, by title, for a node that has finished."""
    rate = f"{text.amount(done.size / done.seconds)}/s" if done.seconds > 0 else ""
    # Without a feeder, the files came from this machine. The column then shows whether SFTP was used instead of rsync.
    sender = "sftp" if done.via == "sftp" else "here"
    return {
        "STATE": f"{results.GLYPHS[done.status]} {done.status}",
        "DONE": "100%",
        "BYTES": text.amount(done.size),
        "RATE": rate,
        "FILES": str(done.files),
        "TIME": f"{done.seconds:.1f}s",
        "FROM": text.plain(done.feeder or sender),
    }


def _running_values(progress: TransferProgress | None) -> dict[str, str]:
    """The text of each column, by title, for a node that has not finished. Empty columns may be missing."""
    if progress is None:
        return {"STATE": f"○ {TransferStage.WAITING}"}

    stage = _STAGES.get(progress.stage, str(progress.stage))
    state = f"{results.RUNNING} {stage}"
    has_figures = progress.stage in (TransferStage.SENDING, TransferStage.VERIFYING, TransferStage.DONE)
    if not has_figures:
        return {"STATE": state}
    return {
        "STATE": state,
        "DONE": text.percent(transfer_percent(progress)),
        "BYTES": text.amount(progress.bytes),
        "RATE": f"{text.amount(progress.rate)}/s",
        "FILES": str(progress.files),
        "TIME": "" if progress.remaining is None else f"{text.age(progress.remaining)} left",
        "FROM": text.plain(progress.feeder or "here"),
    }


def format_total(total: TransferProgress) -> StyledText:
    """The progress of all nodes together: percentage, bytes, rate and time left."""
    percent = transfer_percent(total)
    filled, rest = text.bar(percent, width=10)
    return (
        (filled, "bar"),
        (rest, "track"),
        (f" {text.percent(percent)}", "strong"),
        (f"  {text.amount(total.bytes)}", "text"),
        (f"  {text.amount(total.rate)}/s", "text"),
        (f"  {text.age(total.remaining)} left" if total.remaining is not None else "", "dim"),
    )


class TransferLines(SingleNodeLines):
    """The list with one row per node of a push. Progress and outcomes are looked up for visible nodes only."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._progress: Mapping[str, TransferProgress] = {}
        self._done: Mapping[str, TransferResult] = {}
        self.dry = False

    def set_transfers(
        self, names: Sequence[str], progress: Mapping[str, TransferProgress], done: Mapping[str, TransferResult]
    ) -> None:
        """Show these nodes in this order."""
        self._names = names
        self._progress = progress
        self._done = done
        self.reload_lines(len(names))

    def parts(self, index: int) -> StyledText:
        name = self._names[index]
        width = max(1, self.scrollable_content_region.width - 2)  # without the cursor and the mark
        return format_row(name, self._progress.get(name), self._done.get(name), width, self.dry)

    def cells(self, index: int) -> list[tuple[str, str]]:
        """The untruncated row as (label, text), for the clipboard."""
        name = self._names[index]
        done = self._done.get(name)
        return [
            ("node", name),
            ("state", transfer_status(done, self.dry) if done else "running"),
            ("result", describe_result(done)),
        ]
