"""Converts ansible-runner's events into progress events with bounded, sanitised text and diffs.

Events are untrusted, because their content comes from nodes. Results are counted here so that an interrupted run still has outcomes.
"""

from __future__ import annotations

import difflib
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..model import clean
from .model import PlaybookEvent, PlaybookNotice, TaskResult, TaskStarted, TaskState

MAX_DIFF_LINES = 400
_MAX_DIFF_COST = 4_000_000
"""Limit of old lines times new lines; above it difflib takes seconds."""
_DIFF_WIDTH = 1000


def format_diff(payload: Mapping[str, Any]) -> str:
    """Return the unified diff of a result and its loop items; empty for `no_log`."""
    lines: list[str] = []
    for line in _iter_diff_lines(payload):
        if len(lines) >= MAX_DIFF_LINES:
            lines.append("… (truncated)")
            break
        lines.append(line)
    return "\n".join(lines)


def _iter_diff_lines(payload: Mapping[str, Any]) -> Iterator[str]:
    if "censored" in payload:
        return
    results = payload.get("results")
    for item in [payload, *(results if isinstance(results, list) else [])]:
        if not isinstance(item, dict) or "censored" in item or item.get("_ansible_no_log") is True:
            continue
        diffs = item.get("diff")
        for entry in diffs if isinstance(diffs, list) else [diffs]:
            if isinstance(entry, dict):
                yield from _format_one_diff(entry, str(item.get("dest") or item.get("path") or ""))


def _format_one_diff(diff: Mapping[str, Any], path: str) -> Iterator[str]:
    prepared = diff.get("prepared")
    if isinstance(prepared, str):
        yield from _clean_diff_lines(prepared)
        return
    before = diff.get("before")
    after = diff.get("after")
    if "before" not in diff or "after" not in diff or before == after:
        return
    old = _clean_diff_lines(_diff_text(before))
    new = _clean_diff_lines(_diff_text(after))
    if old == new:
        return
    yield f"--- {_diff_header(diff.get('before_header'), path, 'before')}"
    yield f"+++ {_diff_header(diff.get('after_header'), path, 'after')}"
    if len(old) * len(new) > _MAX_DIFF_COST:
        yield f"(too long to compare line by line: {len(old)} and {len(new)} lines)"
        return
    yield from list(difflib.unified_diff(old, new, lineterm="", n=3))[2:]


def _diff_header(header: Any, path: str, default: str) -> str:
    """Name one side of a diff. Ansible names a rendered template after its temporary file, which differs per node."""
    name = str(header or "")
    if "/ansible-local-" in name:
        name = path or name.rpartition("/")[2]
    return clean(name or default, 300)


def _diff_text(value: Any) -> str:
    """Show structured values as JSON, like Ansible's default callback."""
    if isinstance(value, str):
        return value
    if value is None:
        return ""
    return json.dumps(value, indent=4, sort_keys=True, default=str)


def _clean_diff_lines(text: str) -> list[str]:
    return (
        [clean(line[:_DIFF_WIDTH].expandtabs(8), _DIFF_WIDTH) for line in text.removesuffix("\n").split("\n")]
        if text
        else []
    )


_MAX_LINES, _MAX_WIDTH = 40, 2000
"""Limits of a result's text: lines, and characters per line."""

_ORIGIN = re.compile(r"^Origin: (\S.{0,300})", re.M)
_ESCAPE = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
_STATES = {
    "runner_on_ok": TaskState.OK,
    "runner_on_failed": TaskState.FAILED,
    "runner_on_unreachable": TaskState.UNREACHABLE,
    "runner_on_skipped": TaskState.SKIPPED,
}
_NOISE = re.compile(r"(Origin: |\s*\^|\d+ |<<<|$)")


@dataclass(slots=True)
class TaskCounts:
    """Task results of one node so far."""

    ok: int = 0
    changed: int = 0
    failed: int = 0
    skipped: int = 0
    unreachable: bool = False
    seconds: float = 0.0
    first_failure: TaskResult | None = None
    origin: str = ""
    """Position of the first failure: file:line:column."""

    @property
    def touched(self) -> bool:
        """Whether any task targeted the node."""
        return bool(self.ok or self.failed or self.skipped or self.unreachable)


@dataclass(slots=True)
class AnsibleStats:
    """Ansible's final counts by node. `dark` is its word for unreachable."""

    failures: Mapping[str, int] = field(default_factory=dict)
    dark: Mapping[str, int] = field(default_factory=dict)


class AnsibleEventReader:
    """Reads the events of all Ansible processes of a run. A task has the same number in every batch."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self._nodes = frozenset(nodes)
        self._numbers: dict[tuple[int, str, int], int] = {}
        self._tasks: dict[str, tuple[int, str, str]] = {}
        self._seen: dict[tuple[int, str], int] = {}
        self._part = 0
        self._other_failures: dict[str, str] = {}
        self._playing: set[str] = set()
        self.abandoned: set[str] = set()
        """The nodes of a play that has ended early, as with `max_fail_percentage`. Ansible counts no failure for them."""
        self.counts: dict[str, TaskCounts] = {name: TaskCounts() for name in self._nodes}
        self.stats: AnsibleStats | None = None
        self.started = False
        """Whether a play has started. Until then, no node has been touched."""
        self.output: list[str] = []
        """Ansible's output outside tasks, mainly its own errors."""

    def begin(self, part: int) -> None:
        """Prepare for the next Ansible process. `part` identifies its group of playbooks."""
        self._part = part
        self._tasks = {}
        self._seen = {}
        self.stats = None
        self.started = False
        self.output = []

    def feed(self, event: Mapping[str, Any]) -> Iterator[PlaybookEvent]:
        kind = event.get("event")
        data = event.get("event_data")
        data = data if isinstance(data, dict) else {}
        if kind in ("playbook_on_task_start", "playbook_on_handler_task_start"):
            yield self._read_task(data)
        elif kind == "playbook_on_play_start":
            self.started = True
            self._playing = set()
        elif kind == "playbook_on_no_hosts_remaining":
            self.abandoned |= self._playing
        elif kind in _STATES:
            result = self._read_result(_STATES[str(kind)], data)
            if result.node in self._nodes:
                self._playing.add(result.node)
                self._count(result, _strip_escapes(event.get("stdout")))
                yield result
            else:
                yield from self._read_other_host(result)
        elif kind == "playbook_on_stats":
            self.stats = AnsibleStats(_parse_counts(data.get("failures")), _parse_counts(data.get("dark")))
        elif kind in ("warning", "error", "system_warning", "verbose", "deprecated"):
            yield from self._read_messages(str(kind), _strip_escapes(event.get("stdout")))

    def _read_task(self, data: Mapping[str, Any]) -> TaskStarted:
        name = clean(_strip_escapes(data.get("task")) or _strip_escapes(data.get("name")) or "task", 300)
        role = clean(_strip_escapes(data.get("role")), 100)
        position = _strip_escapes(data.get("task_path")) or f"{role}:{name}"
        occurrence = self._seen[(self._part, position)] = self._seen.get((self._part, position), 0) + 1
        number = self._numbers.setdefault((self._part, position, occurrence), len(self._numbers) + 1)
        self._tasks[_strip_escapes(data.get("task_uuid"))] = (number, name, role)
        return TaskStarted(number, name, role, clean(_strip_escapes(data.get("play")), 300))

    def _read_other_host(self, result: TaskResult) -> Iterator[PlaybookNotice]:
        """Report a result of `localhost`, or of a host from `add_host`."""
        has_failed = result.state in (TaskState.FAILED, TaskState.UNREACHABLE)
        text = ": ".join(filter(None, (result.task, result.state, " ".join(result.text.splitlines()))))
        if has_failed:
            self._other_failures[result.node] = text
        if result.node and (result.text or result.state not in (TaskState.OK, TaskState.SKIPPED)):
            yield PlaybookNotice(clean(text, _MAX_WIDTH), result.node, alarm=has_failed)

    def find_other_failure(self) -> str:
        """Return the error of a host outside the run that has failed, or ""."""
        failed = {**self.stats.failures, **self.stats.dark} if self.stats else {}
        return next(
            (clean(f"{host}: {text}", 400) for host, text in self._other_failures.items() if failed.get(host)), ""
        )

    def _read_result(self, state: TaskState, data: Mapping[str, Any]) -> TaskResult:
        node = data.get("host")
        node = node if isinstance(node, str) and node in self._nodes else clean(_strip_escapes(node), 100)
        payload = data.get("res")
        payload = payload if isinstance(payload, dict) else {}
        if state is TaskState.OK and payload.get("changed") is True:
            state = TaskState.CHANGED
        if state is TaskState.FAILED and data.get("ignore_errors") is True:
            state = TaskState.IGNORED
        number, name, role = self._tasks.get(
            _strip_escapes(data.get("task_uuid")),
            (0, clean(_strip_escapes(data.get("task")), 300), clean(_strip_escapes(data.get("role")), 100)),
        )
        seconds = data.get("duration")
        seconds = float(seconds) if isinstance(seconds, int | float) and math.isfinite(seconds) else 0.0
        return TaskResult(
            node, number, name, state, role, seconds, extract_message(payload, state), format_diff(payload)
        )

    def _count(self, result: TaskResult, stdout: str) -> None:
        count = self.counts[result.node]
        count.seconds += result.seconds
        if count.unreachable:  # the play continued, so the task had `ignore_unreachable`
            count.unreachable = False
            if not count.failed:
                count.first_failure = None
                count.origin = ""
        match result.state:
            case TaskState.OK | TaskState.IGNORED:
                count.ok += 1
            case TaskState.CHANGED:
                count.ok += 1
                count.changed += 1
            case TaskState.SKIPPED:
                count.skipped += 1
            case TaskState.FAILED:
                count.failed += 1
            case TaskState.UNREACHABLE:
                count.unreachable = True
        if result.state in (TaskState.FAILED, TaskState.UNREACHABLE) and count.first_failure is None:
            count.first_failure = result
            if match := _ORIGIN.search(stdout):
                count.origin = clean(match[1].strip(), 300)

    def _read_messages(self, kind: str, stdout: str) -> Iterator[PlaybookNotice]:
        """Yield warnings and errors, and collect the output in case nothing runs."""
        lines = [clean(line.rstrip(), _MAX_WIDTH) for line in stdout.splitlines() if line.strip()]
        if len(self.output) < 200:
            self.output += lines
        for line in lines:
            if line.startswith("[WARNING]: Not waiting for response to prompt"):
                continue  # gridtui asks
            if line.startswith("[WARNING]: "):
                yield PlaybookNotice(line.removeprefix("[WARNING]: "))
            elif kind == "error" and line.startswith("[ERROR]: "):
                yield PlaybookNotice(line.removeprefix("[ERROR]: "), alarm=True)


def extract_message(payload: Mapping[str, Any], state: TaskState) -> str:
    """Return a result's error or debug message; empty for `no_log`."""
    if "censored" in payload:
        return ""
    lines: list[str] = []
    failed = state in (TaskState.FAILED, TaskState.UNREACHABLE, TaskState.IGNORED)
    if failed or payload.get("_ansible_verbose_always") is True:
        lines += _clean_lines(payload.get("msg"))
    if failed:
        # A loop's own message is only "One or more items failed".
        lines = [
            f"{_label(item)}{line}"
            for item in _items(payload)
            if "censored" not in item and True in (item.get("failed"), item.get("unreachable"))
            for line in (*_clean_lines(item.get("msg")), *_clean_lines(item.get("stderr"))[-5:])
        ] or lines
        for stream in ("stderr", "module_stderr", "stdout", "module_stdout"):
            tail = _clean_lines(payload.get(stream))[-10:]
            lines += [line for line in tail if line not in lines]
    elif payload.get("_ansible_verbose_always") is True and not lines:
        lines = [
            f"{clean(str(name), 100)}: {line}"
            for name, value in payload.items()
            if not str(name).startswith("_") and name not in ("changed", "invocation", "failed")
            for line in _clean_lines(value)
        ]
    if len(lines) > _MAX_LINES:
        lines = [*lines[: _MAX_LINES - 1], f"… and {len(lines) - _MAX_LINES + 1} more lines"]
    return "\n".join(lines)


def _items(payload: Mapping[str, Any]) -> list[dict[str, Any]]:
    results = payload.get("results")
    return [item for item in results if isinstance(item, dict)] if isinstance(results, list) else []


def _label(item: Mapping[str, Any]) -> str:
    label = item.get("_ansible_item_label", item.get("item"))
    return f"{clean(str(label), 60)}: " if isinstance(label, str | int) else ""


def _clean_lines(value: Any) -> list[str]:
    """Convert a value to bounded, sanitised lines."""
    if value is None or value == "":
        return []
    if isinstance(value, list | dict):
        value = json.dumps(value, ensure_ascii=False, default=str)[: _MAX_WIDTH * _MAX_LINES]
    return [clean(line, _MAX_WIDTH) for line in str(value)[: _MAX_WIDTH * _MAX_LINES].splitlines() if line.strip()]


def _parse_counts(value: Any) -> dict[str, int]:
    if not isinstance(value, dict):
        return {}
    return {name: count for name, count in value.items() if isinstance(name, str) and isinstance(count, int)}


def _strip_escapes(value: Any) -> str:
    return _ESCAPE.sub("", value) if isinstance(value, str) else ""


def find_startup_error(output: Iterable[str]) -> str:
    """Return Ansible's first error as one line, prefixed with file:line:column if known."""
    error = ""
    origin = ""
    for line in output:
        if not error and line.startswith(("[ERROR]: ", "ERROR! ")):
            error = line.removeprefix("[ERROR]: ").removeprefix("ERROR! ")
        elif error and not origin and line.startswith("Origin: "):
            origin = line.removeprefix("Origin: ").strip()
        elif error and line.startswith("Could not find or access"):
            error = line.strip()
        elif error and not origin and not _NOISE.match(line) and error.endswith(":"):
            error = f"{error} {line.strip()}"
    if not error:
        lines = [line for line in output if not line.startswith("[WARNING]")]
        error = lines[-1] if lines else ""
    if origin and not origin.startswith("<"):
        return f"{origin}: {error[:1].lower() if error[1:2].islower() else error[:1]}{error[1:]}"
    return error
