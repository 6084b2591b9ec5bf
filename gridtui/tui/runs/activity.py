"""Activity entries: their model, formatting and storage.

Changes that the audit log lacks, such as a mute or a drain, are stored in `deeds.json` in the state directory, which all dashboards share.
The storage functions block and belong in a thread. Damaged entries are skipped.
"""

from __future__ import annotations

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

from ..._base.store import files, lock
from ...errors import NewerFormatError, StateError
from ...model import clean
from ..jobs import text as job_text
from ..kit import text
from ..kit.text import Span, StyledText
from . import playbook_text, results

RUNNING = results.RUNNING

STATUS_STYLES: Mapping[str, tuple[str, str]] = {
    **{str(state): (job_text.GLYPHS[state], job_text.ROLES[state]) for state in job_text.GLYPHS},
    **{str(status): (playbook_text.GLYPHS[status], playbook_text.ROLES[status]) for status in playbook_text.GLYPHS},
    **{str(glyph): (results.GLYPHS[glyph], results.ROLES[glyph]) for glyph in results.GLYPHS},
    playbook_text.WOULD_CHANGE: ("■", "warning"),
    "open": (RUNNING, "accent"),
    "stopped": ("‖", "warning"),
    "closed": ("●", "ok"),
    "lost": ("▲", "critical"),
    "done": ("●", "ok"),
    **dict.fromkeys(("confirmed", "unchanged", "opened"), ("●", "ok")),
    **dict.fromkeys(("started", "unknown"), ("·", "dim")),
    "refused": ("✖", "critical"),
}
"""The glyph and style role for the statuses of all activity kinds."""
OK_STATUSES = frozenset(
    {"ok", "changed", playbook_text.WOULD_CHANGE, "matching", "succeeded", "closed", "done", "open", "stopped"}
    | {"confirmed", "unchanged", "opened"}
)
"""Statuses that need no retry."""
_TIME_WIDTH = 9
_KIND_WIDTH = 9
_COUNT_WIDTH = 10
_DURATION_WIDTH = 7
MAX_STORED = 200
MAX_FILE_BYTES = 1 << 20
"""With pushes to thousands of nodes, this limit is reached before `MAX_STORED`."""
MAX_TEXT_LENGTH = 500
LOCK_TIMEOUT = 2.0
"""Seconds to wait while another dashboard writes."""


class ActivityKind(StrEnum):
    EXEC = "exec"
    PUSH = "push"
    PLAYBOOK = "playbook"
    JOB = "job"
    SHELL = "shell"
    CUSTOM = "custom"
    CHANGE = "change"
    """A manual change, such as a signal, a drain or a cancelled job."""
    AUDIT = "audit"
    """A change that only an audit log has: from the command line, a script or another user."""


@dataclass(frozen=True, slots=True)
class Activity:
    """An entry of the activity log, running or finished."""

    id: Hashable
    """Stable across updates of the entry."""
    kind: ActivityKind
    description: str
    started: float
    names: tuple[str, ...] = ()
    """The nodes; empty if unknown."""
    count: int = 0
    """The number of nodes or jobs."""
    seconds: float | None = None
    """The duration; None if it was not recorded."""
    running: bool = False
    percent: float | None = None
    """The progress while running."""
    status_counts: tuple[tuple[str, int], ...] = ()
    """Each status with its count."""
    failed: tuple[str, ...] = ()
    """The failed nodes."""
    user: str = ""
    note: str = ""
    """An error or other detail about the result."""
    source: object = field(default=None, compare=False, repr=False)
    """The object that the entry was built from, used to open or repeat it."""
    waiting: bool = False
    """Jobs are queued or held, and none is running."""

    @property
    def ok(self) -> bool:
        """Whether no failure is known."""
        return not any(STATUS_STYLES.get(status, ("", ""))[1] == "critical" for status, _ in self.status_counts)


TABS = ("all", "running", *map(str, ActivityKind))


def select_entries(entries: Iterable[Activity], tab: str) -> list[Activity]:
    """The entries of a tab: running, waiting, then ended ones, each newest first."""
    shown = [entry for entry in entries if tab == "all" or (entry.running if tab == "running" else entry.kind == tab)]
    return sorted(shown, key=lambda entry: (not entry.running, not entry.waiting, -entry.started))


def count_statuses(statuses: Iterable[str]) -> tuple[tuple[str, int], ...]:
    """Each status with its count, failures first."""
    counts = Counter(statuses)
    return tuple(sorted(counts.items(), key=lambda pair: (pair[0] in OK_STATUSES, -pair[1], pair[0])))


# ---- list ----


def format_titles(width: int) -> StyledText:
    """The titles of the columns that fit."""
    started, what, ended = _layout(width)
    content = "  " + text.fit("TIME" if started == _TIME_WIDTH else "AGE", started) + " "
    content += text.fit("KIND", _KIND_WIDTH) + text.fit("WHAT", what) + " "
    if width >= 60:
        content += text.fit("ON", _COUNT_WIDTH) + text.fit("TOOK", _DURATION_WIDTH, True) + "  "
    return ((content + text.fit("RESULT", ended), "header"),)


def _layout(width: int) -> tuple[int, int, int]:
    """The widths of the time, description and result columns."""
    started = _TIME_WIDTH if width >= 90 else 5
    space = width - 2 - started - 1 - _KIND_WIDTH - 1 - (_COUNT_WIDTH + _DURATION_WIDTH + 2 if width >= 60 else 0)
    what = max(4, min(64, space // 2))
    return started, what, max(0, space - what)


def format_entry(entry: Activity, now: float, width: int) -> StyledText:
    started, what, space = _layout(width)
    glyph, role = entry_glyph(entry)
    parts: list[Span] = [
        (f"{glyph} ", role),
        (text.fit(_format_start(entry, now, started), started) + " ", "dim"),
        (text.fit(entry.kind, _KIND_WIDTH), "accent" if entry.running else "text"),
        (text.fit(text.plain(entry.description), what) + " ", "strong"),
    ]
    if width >= 60:
        parts.append((text.fit(_format_targets(entry), _COUNT_WIDTH), "text"))
        parts.append((text.fit(_format_duration(entry, now), _DURATION_WIDTH, True) + "  ", "dim"))
    result = _format_result(entry)
    for at, (content, part) in enumerate(result, 1):
        if text.width(content) >= space:
            parts.append((text.fit(content + "…" if at < len(result) else content.rstrip(), space), part))
            break
        parts.append((content, part))
        space -= text.width(content)
    return tuple(parts)


def entry_cells(entry: Activity) -> list[tuple[str, str]]:
    """The untruncated row, for the clipboard."""
    return [
        ("time", time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.started))),
        ("kind", entry.kind),
        ("what", entry.description),
        ("result", ", ".join(f"{count} {status}" for status, count in entry.status_counts)),
        ("note", entry.note),
    ]


def entry_glyph(entry: Activity) -> Span:
    """The glyph and style role of an entry: running, otherwise its worst status."""
    if entry.running:
        return RUNNING, "accent"
    if entry.waiting:
        return playbook_text.WAITING, "dim"
    for status, _ in entry.status_counts:
        if status not in OK_STATUSES:
            return STATUS_STYLES.get(status, ("✖", "critical"))
    return STATUS_STYLES.get(entry.status_counts[0][0], ("●", "ok")) if entry.status_counts else ("·", "dim")


def _format_start(entry: Activity, now: float, width: int) -> str:
    if width < _TIME_WIDTH:
        return text.age(max(0.0, now - entry.started)).split()[0]
    start = time.localtime(entry.started)
    return time.strftime("%H:%M:%S" if time.localtime(now)[:3] == start[:3] else "%b %d", start)


def _format_targets(entry: Activity) -> str:
    if len(entry.names) == 1:
        return text.plain(entry.names[0])
    if not entry.count:
        return ""
    noun = "job" if entry.kind is ActivityKind.JOB else "node"
    return f"{entry.count:,} {noun}{'' if entry.count == 1 else 's'}"


def _format_duration(entry: Activity, now: float) -> str:
    seconds = max(0.0, now - entry.started) if entry.running else entry.seconds
    if seconds is None:
        return ""
    return f"{seconds:.1f}s" if seconds < 60 else text.age(seconds)


def format_counts(entry: Activity) -> list[Span]:
    parts: list[Span] = []
    for status, count in entry.status_counts:
        glyph, role = STATUS_STYLES.get(status, ("✖", "critical"))
        parts.append((f"{glyph} {f'{count:,} ' if entry.count > 1 else ''}{status}  ", role))
    return parts


def _format_result(entry: Activity) -> list[Span]:
    parts: list[Span] = []
    if entry.running and entry.percent:
        filled, rest = text.bar(entry.percent, 8)
        parts += [(filled, "bar"), (rest, "track"), (f" {text.percent(entry.percent)}  ", "strong")]
    parts += format_counts(entry)
    if entry.note:
        parts.append((text.plain(entry.note), "dim" if entry.ok else "warning"))
    return parts


# ---- details ----


def format_details(
    entry: Activity, fold: Callable[[Iterable[str]], str], groups: Mapping[str, Sequence[str]], width: int
) -> list[StyledText]:
    """The description, time, user and results of an entry. `groups` maps each status to its nodes."""
    lines: list[StyledText] = [((line, "strong"),) for line in text.wrap(text.plain(entry.description), width)[:4]]
    stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.started))
    when = f"{entry.kind}, {'since' if entry.running or entry.waiting else 'at'} {stamp}{f', by {text.plain(entry.user)}' if entry.user else ''}"
    lines.append(((text.fit(when, min(width, text.width(when))), "dim"),))
    if not groups and entry.status_counts:
        lines.append(tuple(format_counts(entry)))
    if entry.note:
        lines += [((line, "dim" if entry.ok else "warning"),) for line in text.wrap(text.plain(entry.note), width)]
    statuses = sorted(groups, key=lambda status: (status in OK_STATUSES, -len(groups[status])))
    for status in statuses:
        glyph, role = STATUS_STYLES.get(status, ("✖", "critical"))
        head = f"{glyph} {len(groups[status])} {status} "
        space = max(8, width - text.width(head))
        first, *rest = text.wrap(text.plain(fold(groups[status])), space) or [""]
        lines.append(((head, role), (first, "accent")))
        lines += [((" " * text.width(head), "text"), (line, "accent")) for line in rest[:3]]
    if not groups and entry.names:
        content = text.fit(text.plain(fold(entry.names)), width - 3)
        lines.append((("on ", "dim"), (content, "accent")))
    return lines


# ---- storage ----

STORED_KINDS = frozenset({ActivityKind.PUSH, ActivityKind.SHELL, ActivityKind.CHANGE, ActivityKind.CUSTOM})


def storage_path() -> Path:
    """Raises StateError."""
    return files.ensure_state_dir() / "deeds.json"


def entry_key(entry: Activity) -> tuple[object, ...]:
    """Identify an entry across dashboards and restarts."""
    return entry.kind, entry.started, clean(entry.description, MAX_TEXT_LENGTH)


def load_entries() -> list[Activity]:
    """The stored entries, oldest first. A damaged file is moved aside and raises StateError once."""
    path = storage_path()
    try:
        if path.stat().st_size > 2 * MAX_FILE_BYTES:
            raise StateError(f"cannot read {path}: file too large", hint="move or delete the file")
    except FileNotFoundError:
        return []
    document = files.read_json(path)
    stored = document.get("deeds") if isinstance(document, dict) else None
    return [entry for item in stored if (entry := _from_json(item)) is not None] if isinstance(stored, list) else []


def store_entries(entries: Sequence[Activity]) -> None:
    """Add entries to the file and drop the oldest. Raises StateError or LockedError."""
    with lock("deeds", timeout=LOCK_TIMEOUT):
        before = list[Activity]()
        try:
            before = load_entries()
        except NewerFormatError:
            raise
        except StateError:
            pass  # a damaged file must not block new entries
        known = {entry_key(entry): entry for entry in (*before, *entries)}
        files.write(storage_path(), _document(sorted(known.values(), key=lambda entry: entry.started)))


def _document(entries: Iterable[Activity]) -> str:
    items = list[str]()
    space = MAX_FILE_BYTES
    for entry in reversed(list(entries)[-MAX_STORED:]):
        item = json.dumps(_to_json(entry), ensure_ascii=False, separators=(",", ":"))
        space -= len(item.encode())
        if space < 0:
            break
        items.append(item)
    return f'{{"schema":1,"deeds":[{",".join(reversed(items))}]}}\n'


def _to_json(entry: Activity) -> dict[str, Any]:
    return {
        "kind": str(entry.kind),
        "what": clean(entry.description, MAX_TEXT_LENGTH),
        "began": entry.started,
        "seconds": entry.seconds,
        "names": entry.names,
        "ended": entry.status_counts,
        "failed": entry.failed,
        "note": clean(entry.note, MAX_TEXT_LENGTH),
    }


def _from_json(item: Any) -> Activity | None:
    try:
        kind = ActivityKind(item["kind"])
        started = float(item["began"])
        seconds = item["seconds"]
        names = _names(item["names"])
        seconds = None if seconds is None else float(seconds)
        ended = tuple((clean(str(status), 40), int(count)) for status, count in item["ended"])
        what = clean(str(item["what"]), MAX_TEXT_LENGTH)
        note = clean(str(item["note"]), MAX_TEXT_LENGTH)
        failed = _names(item["failed"])
    except (KeyError, TypeError, ValueError, OverflowError):
        return None
    if kind not in STORED_KINDS or not math.isfinite(started) or not math.isfinite(seconds or 0.0):
        return None
    entry = Activity("", kind, what, started, names, len(names), seconds, status_counts=ended, failed=failed, note=note)
    return replace(entry, id=("stored", *entry_key(entry)), user="another dashboard")


def _names(items: Any) -> tuple[str, ...]:
    return tuple(clean(str(name), 255) for name in items)
