"""Format the transfers of a push: a row per node, the total, and the changes of a dry run."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache

from ...model import size
from ...push import TransferProgress, TransferResult, TransferStage
from ..kit import text
from ..kit.lines import SingleNodeLines
from ..kit.output import OutputText
from ..kit.text import Span, StyledText
from . import results
from .activity import STATUS_STYLES
from .operations import transfer_percent, transfer_status

_COLUMNS = (("STATE", 14, False), ("NODE", 16, False), ("DONE", 6, True), ("", 13, False), ("BYTES", 7, True))
_OPTIONAL_COLUMNS = (("RATE", 8, True), ("FILES", 7, True), ("TIME", 11, True), ("FROM", 16, False))
_STAGES = {TransferStage.LOCKED: "waiting", TransferStage.SENDING: "sending"}

_ATTRIBUTES = {"s": "size", "t": "time", "p": "permissions", "o": "owner", "g": "group"}


def _layout(cells: int) -> tuple[tuple[str, int, bool], ...]:
    columns = list(_COLUMNS)
    for column in _OPTIONAL_COLUMNS:
        if sum(width + 1 for _, width, _ in columns) + column[1] <= cells:
            columns.append(column)
    space = cells - sum(width + 1 for _, width, _ in columns)
    name, width, right = columns[1]
    columns[1] = name, width + max(0, min(8, space)), right
    return tuple(columns)


def format_titles(cells: int, dry: bool = False) -> StyledText:
    """The titles of the columns that fit."""
    columns = (*_layout(cells)[:2], ("WOULD SEND", 10, False)) if dry else _layout(cells)
    return tuple((text.fit(name, width, right) + " ", "header") for name, width, right in columns)


def format_row(
    name: str, progress: TransferProgress | None, done: TransferResult | None, cells: int, dry: bool = False
) -> StyledText:
    """A node's row. After a failure, the error replaces the figures."""
    columns = _layout(cells)
    if dry or (done is not None and not done.ok):
        status = transfer_status(done, dry) if done else "running"
        glyph, role = STATUS_STYLES[status]
        space = cells - columns[0][1] - columns[1][1] - 2
        return (
            (text.fit(f"{glyph} {status}", columns[0][1]) + " ", role),
            (text.fit(name, columns[1][1]) + " ", "strong"),
            (text.fit(describe_result(done), space), "text" if done and done.ok else role),
        )
    values = _finished_values(done) if done is not None else _running_values(progress)
    values["NODE"] = text.plain(name)
    role = (
        "ok" if done is not None else "dim" if progress is None or progress.stage is TransferStage.WAITING else "accent"
    )
    parts: list[Span] = []
    for title, width, right in columns:
        if title:
            content = text.fit(values.get(title, ""), width, right)
            parts.append((content + " ", role if title == "STATE" else "strong" if title == "NODE" else "text"))
        else:
            share = 100.0 if done is not None else transfer_percent(progress)
            filled, rest = text.bar(share, width)
            parts += [(filled, "bar"), (rest + " ", "track")]
    return tuple(parts)


def describe_result(done: TransferResult | None) -> str:
    if done is None:
        return ""
    return done.error or (f"{text.plural(done.files, 'file')}, {size(done.size)}" if done.files else "")


def explain_change(line: str) -> str:
    """Translate one of rsync's itemised changes, `YXcstpoguax NAME` (rsync(1), --itemize-changes)."""
    match = re.fullmatch(r"([<>ch.])[fdLDS](\S{9}) (.*)", line)
    if match is None:
        return line
    update, flags, name = match.groups()
    if "+" in flags:
        return f"+ new         {name}"
    details = ", ".join(word for flag, word in _ATTRIBUTES.items() if flag in flags)
    return f"~ {'attributes' if update == '.' else 'replace':<12}{name}{f'  ({details})' if details else ''}"


@lru_cache(2)
def _explain_all(changes: tuple[str, ...]) -> list[str]:
    """Cached, because most nodes have the same changes, and there may be 50,000."""
    return list(map(explain_change, changes))


def changes_page(done: TransferResult) -> OutputText:
    """The result of a dry run on one node."""
    if done.ok and not done.changes:
        return OutputText([("dim", ["nothing would change"])])
    errors = [] if done.ok else [done.error, *done.stderr]
    return OutputText([("critical", errors), ("diff", _explain_all(done.changes))])


def _finished_values(done: TransferResult) -> dict[str, str]:
    rate = f"{text.amount(done.size / done.seconds)}/s" if done.seconds > 0 else ""
    return {
        "STATE": f"{results.GLYPHS[done.status]} {done.status}",
        "DONE": "100%",
        "BYTES": text.amount(done.size),
        "RATE": rate,
        "FILES": str(done.files),
        "TIME": f"{done.seconds:.1f}s",
        "FROM": text.plain(done.feeder or ("sftp" if done.via == "sftp" else "here")),
    }


def _running_values(progress: TransferProgress | None) -> dict[str, str]:
    if progress is None:
        return {"STATE": f"○ {TransferStage.WAITING}"}
    moving = progress.stage in (TransferStage.SENDING, TransferStage.VERIFYING, TransferStage.DONE)
    return {
        "STATE": f"{results.RUNNING} {_STAGES.get(progress.stage, str(progress.stage))}",
        "DONE": text.percent(transfer_percent(progress)) if moving else "",
        "BYTES": text.amount(progress.bytes) if moving else "",
        "RATE": f"{text.amount(progress.rate)}/s" if moving else "",
        "FILES": str(progress.files) if moving else "",
        "TIME": f"{text.age(progress.remaining)} left" if moving and progress.remaining is not None else "",
        "FROM": text.plain(progress.feeder or "here") if moving else "",
    }


def format_total(total: TransferProgress) -> StyledText:
    """The progress of all nodes together: percentage, bytes, rate and time left."""
    filled, rest = text.bar(transfer_percent(total), 10)
    return (
        (filled, "bar"),
        (rest, "track"),
        (f" {text.percent(transfer_percent(total))}", "strong"),
        (f"  {text.amount(total.bytes)}", "text"),
        (f"  {text.amount(total.rate)}/s", "text"),
        (f"  {text.age(total.remaining)} left" if total.remaining is not None else "", "dim"),
    )


class TransferLines(SingleNodeLines):
    """Progress and outcomes are looked up for visible nodes only."""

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
        width = max(1, self.scrollable_content_region.width - 2)
        return format_row(name, self._progress.get(name), self._done.get(name), width, self.dry)

    def cells(self, index: int) -> list[tuple[str, str]]:
        done = self._done.get(name := self._names[index])
        return [
            ("node", name),
            ("state", transfer_status(done, self.dry) if done else "running"),
            ("result", describe_result(done)),
        ]
