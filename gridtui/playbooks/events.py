"""Converts ansible-runner's events into progress events with bounded, sanitised text and diffs.

Events are untrusted, because their content comes from nodes. Results are counted here so that an interrupted run still
has outcomes.

A "payload" is the dictionary that a task returns for one node. Ansible replaces its content by the key `censored` if
the task has `no_log`.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ..model import clean
from .diffs import format_diff
from .model import PlaybookEvent, PlaybookNotice, TaskResult, TaskStarted, TaskState
from .redaction import restore_fields

_MAX_LINES = 40
"""Lines in a result's text."""
_MAX_WIDTH = 2000
"""Characters in a line of a result's text."""
_MAX_OUTPUT_LINES = 200
"""Once this much of Ansible's own output is collected, the rest is dropped."""

_ORIGIN = re.compile(r"^Origin: (\S.{0,300})", re.M)
"""Ansible's line with the position of an error: `Origin: /srv/site.yml:12:7`."""
_ESCAPE = re.compile(r"\x1b\[[0-9;]*[A-Za-z]")
"""A terminal's escape sequence, such as a colour."""
_FAILED_STATES = (TaskState.FAILED, TaskState.UNREACHABLE)
_STATES = {
    "runner_on_ok": TaskState.OK,
    "runner_on_failed": TaskState.FAILED,
    "runner_on_unreachable": TaskState.UNREACHABLE,
    "runner_on_skipped": TaskState.SKIPPED,
}
_NOISE = re.compile(r"(Origin: |\s*\^|\d+ |<<<|$)")
"""The lines around an error: its position, the quoted source with its `^`, `<<< caused by >>>`, and empty lines."""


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
        self._part = 0
        """Which group of playbooks the current process runs."""
        self._numbers: dict[tuple[int, str, int], int] = {}
        """The number of each task, by (`_part`, the task's `FILE:LINE`, 1 for its first start in a process, 2...)."""
        self._starts: dict[str, int] = {}
        """How often the current process has started each task, by its `FILE:LINE`."""
        self._tasks: dict[str, tuple[int, str, str]] = {}
        """The number, name and role of each task of the current process, by Ansible's UUID."""
        self._other_failures: dict[str, str] = {}
        """The last error of each host that is not a node of the run."""
        self._playing: set[str] = set()
        """The nodes that have a result in the current play."""
        self.abandoned: set[str] = set()
        """The nodes of a play that ended early, as with `max_fail_percentage`. Ansible counts no failure for them."""
        self.counts: dict[str, TaskCounts] = {name: TaskCounts() for name in self._nodes}
        self.stats: AnsibleStats | None = None
        self.started = False
        """Whether a play has started. Until then, no node has been touched."""
        self.output: list[str] = []
        """Ansible's output outside tasks, mainly its own errors."""

    def begin(self, part: int) -> None:
        """Prepare for the next Ansible process.

        A run's playbooks are split into groups, each with its own process. `part` is the number of that group.
        """
        self._part = part
        self._tasks = {}
        self._starts = {}
        self.stats = None
        self.started = False
        self.output = []

    def feed(self, event: Mapping[str, Any]) -> Iterator[PlaybookEvent]:
        """Read one event of ansible-runner: update the counts, and yield the progress events that it stands for."""
        kind = event.get("event")
        data = event.get("event_data")
        if not isinstance(data, dict):
            data = {}

        if kind in ("playbook_on_task_start", "playbook_on_handler_task_start"):
            yield self._read_task(data)
        elif kind == "playbook_on_play_start":
            self.started = True
            self._playing = set()
        elif kind == "playbook_on_no_hosts_remaining":  # Ansible has ended the play early
            self.abandoned |= self._playing
        elif kind in _STATES:  # the result of a task on one host
            result = self._read_result(_STATES[str(kind)], data)
            if result.node in self._nodes:
                self._playing.add(result.node)
                self._count(result, _strip_escapes(event.get("stdout")))
                yield result
            else:
                yield from self._read_other_host(result)
        elif kind == "playbook_on_stats":  # the final counts, after the last play
            self.stats = AnsibleStats(_parse_counts(data.get("failures")), _parse_counts(data.get("dark")))
        elif kind in ("warning", "error", "system_warning", "verbose", "deprecated"):
            yield from self._read_messages(str(kind), _strip_escapes(event.get("stdout")))

    def _read_task(self, data: Mapping[str, Any]) -> TaskStarted:
        """Give a starting task its number, and remember it for the results that follow."""
        raw_name = _strip_escapes(data.get("task")) or _strip_escapes(data.get("name")) or "task"
        name = clean(raw_name, 300)
        role = clean(_strip_escapes(data.get("role")), 100)
        play = clean(_strip_escapes(data.get("play")), 300)

        # A task that starts again in the same process, as in a role that is included twice, gets a new number.
        position = _strip_escapes(data.get("task_path")) or f"{role}:{name}"
        self._starts[position] = self._starts.get(position, 0) + 1
        key = (self._part, position, self._starts[position])
        if key not in self._numbers:
            self._numbers[key] = len(self._numbers) + 1
        number = self._numbers[key]

        uuid = _strip_escapes(data.get("task_uuid"))
        self._tasks[uuid] = (number, name, role)
        return TaskStarted(number, name, role, play)

    def _read_other_host(self, result: TaskResult) -> Iterator[PlaybookNotice]:
        """Report a result of a host that is not a node of the run: `localhost`, or a host from `add_host`."""
        message = " ".join(result.text.splitlines())
        text = ": ".join(part for part in (result.task, result.state, message) if part)
        has_failed = result.state in _FAILED_STATES
        if has_failed:
            self._other_failures[result.node] = text

        is_worth_showing = result.text or result.state not in (TaskState.OK, TaskState.SKIPPED)
        if result.node and is_worth_showing:
            yield PlaybookNotice(clean(text, _MAX_WIDTH), result.node, alarm=has_failed)

    def find_other_failure(self) -> str:
        """Return the error of a host outside the run that has failed, or "".

        Only Ansible's final counts decide, because a playbook may have rescued the failure.
        """
        if not self.stats:
            return ""
        failure_counts = {**self.stats.failures, **self.stats.dark}
        for host, text in self._other_failures.items():
            if failure_counts.get(host):
                return clean(f"{host}: {text}", 400)
        return ""

    def _read_result(self, state: TaskState, data: Mapping[str, Any]) -> TaskResult:
        """Convert the data of a result event. `state` follows from the event's kind, and is refined here."""
        node = data.get("host")
        # The names of our own nodes stay exactly as they are. Any other name is untrusted.
        if not isinstance(node, str) or node not in self._nodes:
            node = clean(_strip_escapes(node), 100)

        payload = data.get("res")
        payload = restore_fields(payload) if isinstance(payload, dict) else {}
        if state is TaskState.OK and payload.get("changed") is True:
            state = TaskState.CHANGED
        if state is TaskState.FAILED and data.get("ignore_errors") is True:
            state = TaskState.IGNORED

        duration = data.get("duration")
        has_duration = isinstance(duration, int | float) and math.isfinite(duration)
        seconds = float(data["duration"]) if has_duration else 0.0

        number, name, role = self._identify_task(data)
        message = extract_message(payload, state)
        return TaskResult(node, number, name, state, role, seconds, message, format_diff(payload))

    def _identify_task(self, data: Mapping[str, Any]) -> tuple[int, str, str]:
        """Return the number, name and role of a result's task. The number is 0 if its start was not reported."""
        uuid = _strip_escapes(data.get("task_uuid"))
        if uuid in self._tasks:
            return self._tasks[uuid]
        name = clean(_strip_escapes(data.get("task")), 300)
        role = clean(_strip_escapes(data.get("role")), 100)
        return 0, name, role

    def _count(self, result: TaskResult, stdout: str) -> None:
        """Add a result to its node's counts. `stdout` is what Ansible has printed for it."""
        count = self.counts[result.node]
        count.seconds += result.seconds
        if count.unreachable:
            # The node was unreachable in an earlier task, and yet Ansible has gone on with it. So that task had
            # `ignore_unreachable`, and we take its failure back.
            count.unreachable = False
            if not count.failed:
                count.first_failure = None
                count.origin = ""

        match result.state:
            case TaskState.OK | TaskState.IGNORED:
                count.ok += 1
            case TaskState.CHANGED:  # as in Ansible's own counts, `ok` includes these
                count.ok += 1
                count.changed += 1
            case TaskState.SKIPPED:
                count.skipped += 1
            case TaskState.FAILED:
                count.failed += 1
            case TaskState.UNREACHABLE:
                count.unreachable = True

        if result.state in _FAILED_STATES and count.first_failure is None:
            count.first_failure = result
            if match := _ORIGIN.search(stdout):
                count.origin = clean(match[1].strip(), 300)

    def _read_messages(self, kind: str, stdout: str) -> Iterator[PlaybookNotice]:
        """Yield the warnings and errors in the `stdout` of an event of this `kind`.

        The lines are also added to `output`, where they can explain why Ansible has failed to start.
        """
        lines = [clean(line.rstrip(), _MAX_WIDTH) for line in stdout.splitlines() if line.strip()]
        if len(self.output) < _MAX_OUTPUT_LINES:
            self.output += lines

        for line in lines:
            if line.startswith("[WARNING]: Not waiting for response to prompt"):
                continue  # gridtui asks the question itself
            if line.startswith("[WARNING]: "):
                yield PlaybookNotice(line.removeprefix("[WARNING]: "))
            elif kind == "error" and line.startswith("[ERROR]: "):
                yield PlaybookNotice(line.removeprefix("[ERROR]: "), alarm=True)


def extract_message(payload: Mapping[str, Any], state: TaskState) -> str:
    """Return a failed task's error, or the output of a module such as `debug`, in a limited number of lines.

    For any other task, and for one with `no_log`, the result is empty.
    """
    if "censored" in payload:
        return ""
    if state in (TaskState.FAILED, TaskState.UNREACHABLE, TaskState.IGNORED):
        lines = _extract_error(payload)
    elif payload.get("_ansible_verbose_always") is True:  # set by modules such as `debug`
        lines = _extract_debug_output(payload)
    else:
        return ""

    if len(lines) > _MAX_LINES:
        shown = lines[: _MAX_LINES - 1]
        hidden_count = len(lines) - len(shown)
        lines = [*shown, f"… and {hidden_count} more lines"]
    return "\n".join(lines)


def _extract_error(payload: Mapping[str, Any]) -> list[str]:
    """Return the lines of a failure's message, followed by the last lines that the task has printed."""
    # A loop's own message is only "One or more items failed".
    lines = _extract_loop_errors(payload) or _clean_lines(payload.get("msg"))
    for stream in ("stderr", "module_stderr", "stdout", "module_stdout"):
        tail = _clean_lines(payload.get(stream))[-10:]
        lines += [line for line in tail if line not in lines]
    return lines


def _extract_loop_errors(payload: Mapping[str, Any]) -> list[str]:
    """Return the messages of a loop's failed items, each line with the item's label; empty if there is no loop."""
    items = payload.get("results")
    if not isinstance(items, list):
        return []

    lines = []
    for item in items:
        if not isinstance(item, dict) or "censored" in item:
            continue
        has_failed = True in (item.get("failed"), item.get("unreachable"))  # either flag is set
        if has_failed:
            label = _format_label(item)
            message = _clean_lines(item.get("msg"))
            stderr_tail = _clean_lines(item.get("stderr"))[-5:]
            lines += [label + line for line in message + stderr_tail]
    return lines


def _extract_debug_output(payload: Mapping[str, Any]) -> list[str]:
    """Return the lines of `debug: msg=...`, or those of `debug: var=...` in the form `NAME: VALUE`."""
    lines = _clean_lines(payload.get("msg"))
    if lines:
        return lines
    for name, value in payload.items():
        is_from_ansible = str(name).startswith("_") or name in ("changed", "invocation", "failed")
        if not is_from_ansible:
            label = clean(str(name), 100)
            lines += [f"{label}: {line}" for line in _clean_lines(value)]
    return lines


def _format_label(item: Mapping[str, Any]) -> str:
    """Return the prefix `LABEL: ` for an item of a loop, or "" if its label is not text or a number."""
    label = item.get("_ansible_item_label", item.get("item"))
    if not isinstance(label, str | int):
        return ""
    return clean(str(label), 60) + ": "


def _clean_lines(value: Any) -> list[str]:
    """Convert a value to bounded, sanitised lines."""
    if value is None or value == "":
        return []
    if isinstance(value, list | dict):
        value = json.dumps(value, ensure_ascii=False, default=str)
    text = str(value)[: _MAX_WIDTH * _MAX_LINES]
    return [clean(line, _MAX_WIDTH) for line in text.splitlines() if line.strip()]


def _parse_counts(value: Any) -> dict[str, int]:
    """Return the valid entries of what should be a mapping from host names to counts."""
    if not isinstance(value, dict):
        return {}
    return {name: count for name, count in value.items() if isinstance(name, str) and isinstance(count, int)}


def _strip_escapes(value: Any) -> str:
    """Return text without the terminal's escape sequences, or "" if the value is not text."""
    return _ESCAPE.sub("", value) if isinstance(value, str) else ""


def find_startup_error(output: Iterable[str]) -> str:
    """Return Ansible's first error as one line, prefixed with file:line:column if known.

    If no line is marked as an error, return the last line that is not a warning, or "".
    """
    error, origin = _find_first_error(output)
    if not error:
        lines = [line for line in output if not line.startswith("[WARNING]")]
        error = lines[-1] if lines else ""

    is_in_file = origin and not origin.startswith("<")  # Ansible puts other origins in angle brackets
    if is_in_file:
        return f"{origin}: {_uncapitalise(error)}"
    return error


def _find_first_error(output: Iterable[str]) -> tuple[str, str]:
    """Return the text and the position of the first error in Ansible's output. Each is "" if there is none.

    Such an error looks like this. If its first line ends with a colon, the text continues on a later line.

        [ERROR]: conflicting action statements: debug, copy
        Origin: /srv/site.yml:12:7
    """
    error = ""
    origin = ""
    for line in output:
        if not error:  # skip all lines up to the first error
            if line.startswith(("[ERROR]: ", "ERROR! ")):
                error = line.removeprefix("[ERROR]: ").removeprefix("ERROR! ")
            continue

        if line.startswith("Could not find or access"):
            error = line.strip()  # this line names the missing file, so it replaces the text so far
        elif not origin:  # the text ends at the first `Origin:`
            if line.startswith("Origin: "):
                origin = line.removeprefix("Origin: ").strip()
            elif error.endswith(":") and not _NOISE.match(line):
                error += " " + line.strip()
    return error, origin


def _uncapitalise(text: str) -> str:
    """Put the first letter in lower case, unless it begins a word in capitals such as `YAML`."""
    second_letter = text[1:2]
    if second_letter.islower():
        return text[0].lower() + text[1:]
    return text
