"""The entries of the activity log: their model, formatting and storage.

An entry describes one thing that was done to nodes, such as a command, a push or a job. A "role" is the name of a style
in the theme, such as "critical".

Changes that the audit log lacks, such as cancelling a job, are stored in `deeds.json` in the state directory, which
all dashboards share. The storage functions block and belong in a thread. Damaged entries are skipped.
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
_FAILURE_STYLE = ("✖", "critical")
"""For a status that `STATUS_STYLES` lacks."""

_TIME_WIDTH = 9
_AGE_WIDTH = 5
_KIND_WIDTH = 9
_COUNT_WIDTH = 10
_DURATION_WIDTH = 7
_MIN_WIDTH_FOR_TIME = 90
"""A narrower list shows the age of an entry instead of its time."""
_MIN_WIDTH_FOR_COUNT = 60
"""A narrower list omits the columns for the nodes and the duration."""

MAX_STORED = 200
MAX_FILE_BYTES = 1 << 20
"""With pushes to thousands of nodes, this limit is reached before `MAX_STORED`."""
MAX_TEXT_LENGTH = 500
_MAX_STATUS_LENGTH = 40
_MAX_NAME_LENGTH = 255
LOCK_TIMEOUT = 2.0
"""Seconds to wait while another dashboard writes."""


class ActivityKind(StrEnum):
    """The kinds of entries. Each kind has a tab on the activity screen."""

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
    """Each status with its count, in the order in which they are shown."""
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
        """Whether no failure is known. The failures are the statuses that `STATUS_STYLES` shows as critical."""
        for status, _count in self.status_counts:
            _glyph, role = STATUS_STYLES.get(status, ("", ""))
            if role == "critical":
                return False
        return True


TABS = ("all", "running", *map(str, ActivityKind))


def select_entries(entries: Iterable[Activity], tab: str) -> list[Activity]:
    """The entries of a tab: running, waiting, then ended ones, each newest first."""
    if tab == "all":
        shown = list(entries)
    elif tab == "running":
        shown = [entry for entry in entries if entry.running]
    else:
        shown = [entry for entry in entries if entry.kind == tab]
    return sorted(shown, key=lambda entry: (not entry.running, not entry.waiting, -entry.started))


def count_statuses(statuses: Iterable[str]) -> tuple[tuple[str, int], ...]:
    """Each status with its count: failures first, and then the most frequent first."""
    counts = Counter(statuses)
    ordered = sorted(counts, key=lambda status: (status in OK_STATUSES, -counts[status], status))
    return tuple((status, counts[status]) for status in ordered)


# ---- list ----


def format_titles(width: int) -> StyledText:
    """The titles of the columns that fit."""
    time_width, description_width, result_width = _column_widths(width)
    time_title = "TIME" if time_width == _TIME_WIDTH else "AGE"

    content = "  " + text.fit(time_title, time_width) + " "
    content += text.fit("KIND", _KIND_WIDTH) + text.fit("WHAT", description_width) + " "
    if width >= _MIN_WIDTH_FOR_COUNT:
        content += text.fit("ON", _COUNT_WIDTH) + text.fit("TOOK", _DURATION_WIDTH, right=True) + "  "
    content += text.fit("RESULT", result_width)
    return ((content, "header"),)


def _column_widths(width: int) -> tuple[int, int, int]:
    """The widths of the time, description and result columns."""
    time_width = _TIME_WIDTH if width >= _MIN_WIDTH_FOR_TIME else _AGE_WIDTH
    glyph_width = 2
    gaps = 2  # one after the time, and one after the description
    space = width - glyph_width - time_width - _KIND_WIDTH - gaps
    if width >= _MIN_WIDTH_FOR_COUNT:
        space -= _COUNT_WIDTH + _DURATION_WIDTH + 2  # two blanks follow the duration

    description_width = max(4, min(64, space // 2))
    result_width = max(0, space - description_width)
    return time_width, description_width, result_width


def format_entry(entry: Activity, now: float, width: int) -> StyledText:
    """An entry's row in the list."""
    time_width, description_width, result_width = _column_widths(width)
    glyph, role = entry_glyph(entry)
    parts: list[Span] = [
        (f"{glyph} ", role),
        (text.fit(_format_start(entry, now, time_width), time_width) + " ", "dim"),
        (text.fit(entry.kind, _KIND_WIDTH), "accent" if entry.running else "text"),
        (text.fit(text.plain(entry.description), description_width) + " ", "strong"),
    ]
    if width >= _MIN_WIDTH_FOR_COUNT:
        parts.append((text.fit(_format_targets(entry), _COUNT_WIDTH), "text"))
        parts.append((text.fit(_format_duration(entry, now), _DURATION_WIDTH, right=True) + "  ", "dim"))
    parts += _truncate_spans(_format_result(entry), result_width)
    return tuple(parts)


def _truncate_spans(spans: Sequence[Span], space: int) -> list[Span]:
    """Cut spans off after `space` cells. An ellipsis shows that something is missing."""
    kept: list[Span] = []
    for number, (content, role) in enumerate(spans, 1):
        if text.width(content) >= space:
            # `fit` ends a text with an ellipsis only if the text is too long.
            if number < len(spans):
                content += "…"  # further spans are dropped, so show an ellipsis even if this one fits exactly
            else:
                content = content.rstrip()  # blanks at the very end deserve no ellipsis
            kept.append((text.fit(content, space), role))
            break
        kept.append((content, role))
        space -= text.width(content)
    return kept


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
    """The glyph and style role of an entry.

    If it is neither running nor waiting, they are those of its first status that is not OK, or else of its first one.
    """
    if entry.running:
        return RUNNING, "accent"
    if entry.waiting:
        return playbook_text.WAITING, "dim"
    for status, _ in entry.status_counts:
        if status not in OK_STATUSES:
            return STATUS_STYLES.get(status, _FAILURE_STYLE)
    if not entry.status_counts:
        return "·", "dim"
    first_status, _ = entry.status_counts[0]
    return STATUS_STYLES.get(first_status, ("●", "ok"))


def _format_start(entry: Activity, now: float, width: int) -> str:
    """When an entry started: the time if it was today, otherwise the date. A narrow column shows the age."""
    if width < _TIME_WIDTH:
        age = text.age(max(0.0, now - entry.started))
        return age.split()[0]  # only the largest unit
    start = time.localtime(entry.started)
    today = time.localtime(now)
    is_today = (start.tm_year, start.tm_yday) == (today.tm_year, today.tm_yday)
    return time.strftime("%H:%M:%S" if is_today else "%b %d", start)


def _format_targets(entry: Activity) -> str:
    """The name of the only node, or a count such as `12 nodes` or `3 jobs`."""
    if len(entry.names) == 1:
        return text.plain(entry.names[0])
    if not entry.count:
        return ""
    noun = "job" if entry.kind is ActivityKind.JOB else "node"
    if entry.count != 1:
        noun += "s"
    return f"{entry.count:,} {noun}"


def _format_duration(entry: Activity, now: float) -> str:
    seconds = max(0.0, now - entry.started) if entry.running else entry.seconds
    if seconds is None:
        return ""
    return f"{seconds:.1f}s" if seconds < 60 else text.age(seconds)


def format_counts(entry: Activity) -> list[Span]:
    """One span per status, such as `✖ 2 failed`. An entry for a single node or job has no numbers."""
    parts: list[Span] = []
    for status, count in entry.status_counts:
        glyph, role = STATUS_STYLES.get(status, _FAILURE_STYLE)
        label = f"{count:,} {status}" if entry.count > 1 else status
        parts.append((f"{glyph} {label}  ", role))
    return parts


def _format_result(entry: Activity) -> list[Span]:
    """The result column: a progress bar while the entry runs, the counts, and the note."""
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
    """The lines with the description, time, user and results of an entry.

    `fold` turns names into a node set, such as `web[01-03]`. `groups` maps each status to its nodes. It is empty if the
    status of each node is unknown. Then one line has the counts, and the last line has all nodes.
    """
    description = text.wrap(text.plain(entry.description), width)
    lines: list[StyledText] = [((line, "strong"),) for line in description[:4]]

    origin = _describe_origin(entry)
    origin_width = min(width, text.width(origin))  # with the full width, `fit` would pad the line
    lines.append(((text.fit(origin, origin_width), "dim"),))

    if not groups and entry.status_counts:
        lines.append(tuple(format_counts(entry)))
    if entry.note:
        note_role = "dim" if entry.ok else "warning"
        lines += [((line, note_role),) for line in text.wrap(text.plain(entry.note), width)]

    failures_first = sorted(groups, key=lambda status: (status in OK_STATUSES, -len(groups[status])))
    for status in failures_first:
        names = groups[status]
        lines += _format_status_group(status, len(names), fold(names), width)
    if not groups and entry.names:
        node_set = text.fit(text.plain(fold(entry.names)), width - len("on "))
        lines.append((("on ", "dim"), (node_set, "accent")))
    return lines


def _describe_origin(entry: Activity) -> str:
    """For example `exec, at 2026-11-22 14:30:05, by ada`."""
    stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.started))
    preposition = "since" if entry.running or entry.waiting else "at"
    origin = f"{entry.kind}, {preposition} {stamp}"
    if entry.user:
        origin += f", by {text.plain(entry.user)}"
    return origin


def _format_status_group(status: str, count: int, node_set: str, width: int) -> list[StyledText]:
    """For example `✖ 2 failed web[01-02]`. A long node set continues on up to three more lines."""
    glyph, role = STATUS_STYLES.get(status, _FAILURE_STYLE)
    head = f"{glyph} {count} {status} "
    indent = text.width(head)
    first, *rest = text.wrap(text.plain(node_set), max(8, width - indent)) or [""]

    lines: list[StyledText] = [((head, role), (first, "accent"))]
    lines += [((" " * indent, "text"), (line, "accent")) for line in rest[:3]]
    return lines


# ---- storage ----

STORED_KINDS = frozenset({ActivityKind.PUSH, ActivityKind.SHELL, ActivityKind.CHANGE, ActivityKind.CUSTOM})


def storage_path() -> Path:
    """The file of stored entries. Creates the state directory, or raises StateError."""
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
    if not isinstance(stored, list):
        return []
    entries = [_from_json(item) for item in stored]
    return [entry for entry in entries if entry is not None]


def store_entries(entries: Sequence[Activity]) -> None:
    """Add entries to the file and drop the oldest. Raises StateError or LockedError."""
    with lock("deeds", timeout=LOCK_TIMEOUT):
        before = list[Activity]()
        try:
            before = load_entries()
        except NewerFormatError:
            raise  # a file of a newer gridtui must not be overwritten
        except StateError:
            pass  # a damaged file must not block new entries
        unique = {entry_key(entry): entry for entry in (*before, *entries)}
        oldest_first = sorted(unique.values(), key=lambda entry: entry.started)
        files.write(storage_path(), _format_file(oldest_first))


def _format_file(entries: Sequence[Activity]) -> str:
    """The JSON text with the newest entries that fit the limits. `entries` are sorted oldest first."""
    newest_first = list[str]()
    space = MAX_FILE_BYTES
    for entry in reversed(entries[-MAX_STORED:]):
        item = json.dumps(_to_json(entry), ensure_ascii=False, separators=(",", ":"))
        space -= len(item.encode())
        if space < 0:
            break
        newest_first.append(item)

    items = ",".join(reversed(newest_first))
    return '{"schema":1,"deeds":[' + items + "]}\n"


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
    """Convert an item of the file to an entry. Return None if the item is damaged."""
    try:
        kind = ActivityKind(item["kind"])
        started = float(item["began"])
        seconds = None if item["seconds"] is None else float(item["seconds"])
        names = _clean_names(item["names"])
        status_counts = tuple((clean(str(status), _MAX_STATUS_LENGTH), int(count)) for status, count in item["ended"])
        description = clean(str(item["what"]), MAX_TEXT_LENGTH)
        note = clean(str(item["note"]), MAX_TEXT_LENGTH)
        failed = _clean_names(item["failed"])
    except KeyError, TypeError, ValueError, OverflowError:
        return None
    if kind not in STORED_KINDS or not math.isfinite(started) or not math.isfinite(seconds or 0.0):
        return None

    entry = Activity(
        id="",  # set below, because it is made from the other fields
        kind=kind,
        description=description,
        started=started,
        names=names,
        count=len(names),
        seconds=seconds,
        status_counts=status_counts,
        failed=failed,
        note=note,
    )
    # The file does not say who made an entry. But this dashboard lists its own entries from memory, so an entry that is
    # shown from the file was made by another one.
    return replace(entry, id=("stored", *entry_key(entry)), user="another dashboard")


def _clean_names(items: Any) -> tuple[str, ...]:
    return tuple(clean(str(name), _MAX_NAME_LENGTH) for name in items)
