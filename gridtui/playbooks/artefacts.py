"""Stored playbook runs: one directory per run in the state directory.

    plan.json      playbooks, nodes and command; written before Ansible starts, or at the end if it never does
    events.jsonl   one progress event per line
    stdout         Ansible's output, sanitised
    outcomes.json  the outcome of each node; missing if the run is active or was killed

The files hold no secrets: variables are stored by name only, and `no_log` results are omitted. If Ansible can decrypt a
vault, all output, messages and diffs are omitted too, because a template can change a secret beyond recognition.

A file may be truncated (full disk, killed controller) or edited, so readers skip invalid entries.

A "guarded change" is one that the node rolls back by itself unless it is confirmed in time (see guard.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import secrets
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self

from .._base.store import files
from ..errors import StateError, UsageError
from ..model import clean
from .model import (
    BatchStarted,
    GuardChanged,
    GuardState,
    PlaybookEvent,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookPlan,
    PlaybookStatus,
    TaskResult,
    TaskStarted,
    TaskState,
)

FOLDER = "playbooks"
RUN_ID = re.compile(r"[0-9]{8}T[0-9]{6}-[0-9a-f]{4}", re.ASCII)
"""The start time and a random suffix, such as `20260131T154500-9f3a`."""
_STORED_NAMES = {
    TaskStarted: "TaskStarted",
    TaskResult: "TaskResult",
    BatchStarted: "BatchStarted",
    PlaybookNotice: "Said",
    GuardChanged: "Guarded",
}
"""The `event` field of events.jsonl. It is part of the file format, and independent of the class names."""
_WITHHELD = "(not stored: it may contain values from the vault)"
_NEEDED_BYTES = 1 << 20
"""Free space for a usual run."""
_MAX_BYTES = 64 << 20
"""Size limit of `events.jsonl` and of `stdout`."""
_MAX_LINE_LENGTH = 10_000
"""Characters in one line of `stdout`."""
_RUNS_HINT = "list runs with `gridtui playbook runs`"


@dataclass(frozen=True, slots=True)
class StoredRun:
    """The summary of one run, as read from its directory."""

    run: str
    """The run's id."""
    folder: Path
    time: float
    playbooks: tuple[str, ...]
    nodes: tuple[str, ...]
    check: bool
    """Whether it was a dry run."""
    changes: tuple[str, ...]
    """Ids of the guarded changes."""
    outcomes: Mapping[str, str] | None
    """Status by node; None if the run is active or was killed."""
    undo: bool = False
    has_started: bool = True
    """Whether Ansible was started. It is not if all nodes already match, or if the run is declined."""


def new_id() -> str:
    """Return a unique run id that sorts by time."""
    return f"{time.strftime('%Y%m%dT%H%M%S')}-{secrets.token_hex(2)}"


class RunWriter:
    """Writes the files of one run. A context manager."""

    def __init__(self, run: str, keep: int, *, has_vault: bool = False) -> None:
        """Create the directory of the run with the id `run`, and remove all but the last `keep` runs.

        With `has_vault`, no text is stored that could contain a decrypted value. Raises StateError.
        """
        self.run = run
        self.has_vault = has_vault
        self.has_plan = False
        base = _runs_directory()
        self.folder = base / run
        try:
            self.folder.mkdir(mode=0o700)
            self._events = _create_private_file(self.folder / "events.jsonl")
            self._stdout = _create_private_file(self.folder / "stdout")
        except OSError as error:
            raise StateError(f"cannot create {self.folder}: {error.strerror}") from error

        self._bytes_left = {self._events: _MAX_BYTES, self._stdout: _MAX_BYTES}
        """How much may still be written, by file descriptor."""
        if has_vault:
            self._append(self._stdout, _WITHHELD)
        prune(base, keep)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        for handle in (self._events, self._stdout):
            os.close(handle)

    def write_plan(
        self,
        plan: PlaybookPlan,
        nodes: Sequence[str],
        sources: Sequence[str],
        changes: Sequence[str],
        command: Sequence[str],
        env: Mapping[str, str],
    ) -> None:
        """Write plan.json.

        `sources` are the inventory files, and `changes` the ids of the guarded changes. `command` and `env` are those
        of ansible-playbook, and are empty if it never started.
        """
        document = {
            "schema": 1,
            "run": self.run,
            "time": time.time(),
            "playbooks": [{"name": playbook.name, "path": str(playbook.path)} for playbook in plan.playbooks],
            "nodes": list(nodes),
            "inventory": list(sources),
            "check": plan.check,
            "diff": plan.diff,
            "undo": plan.undo,
            "tags": list(plan.tags),
            "variables": sorted(plan.extra),
            "changes": list(changes),
            "command": list(command),
            "environment": dict(env),
        }
        files.write_json(self.folder / "plan.json", document)
        self.has_plan = True

    def write_event(self, progress: PlaybookEvent) -> None:
        """Append one event to events.jsonl. With a vault, a task's message and diff are replaced by a notice."""
        if self.has_vault and isinstance(progress, TaskResult):
            text = _WITHHELD if progress.text else ""
            diff = _WITHHELD if progress.diff else ""
            progress = replace(progress, text=text, diff=diff)

        entry = {"time": round(time.time(), 3), "event": _STORED_NAMES[type(progress)], **asdict(progress)}
        self._append(self._events, json.dumps(entry, ensure_ascii=False, default=str))

    def write_output(self, text: str) -> None:
        """Append Ansible's output to the file `stdout`, unless it could contain values from the vault."""
        if self.has_vault:
            return
        for line in text.splitlines():
            self._append(self._stdout, clean(line, _MAX_LINE_LENGTH))

    def write_outcomes(self, outcomes: Iterable[PlaybookOutcome], error: str) -> None:
        """Write outcomes.json. `error` says why the whole run ended early, and is empty if it did not."""
        if self.has_vault:
            outcomes = [_withhold_messages(outcome) for outcome in outcomes]
        document = {
            "schema": 1,
            "run": self.run,
            "time": time.time(),
            "error": error or None,
            "outcomes": [_encode_outcome(outcome) for outcome in outcomes],
        }
        files.write_json(self.folder / "outcomes.json", document)

    def _append(self, handle: int, line: str) -> None:
        """Append a line to an open file. The line is dropped if the file has reached its size limit."""
        data = f"{line}\n".encode("utf-8", "replace")
        self._bytes_left[handle] -= len(data)
        if self._bytes_left[handle] > 0:
            # A full disk must not abort a run that is changing nodes.
            with contextlib.suppress(OSError):
                os.write(handle, data)


def _withhold_messages(outcome: PlaybookOutcome) -> PlaybookOutcome:
    """Remove what a failed task has printed, because it may contain values from the vault."""
    if outcome.failed:  # the number of failed tasks
        return replace(outcome, error=_WITHHELD, evidence="")
    return outcome


def _encode_outcome(outcome: PlaybookOutcome) -> dict[str, Any]:
    entry = asdict(outcome)
    del entry["cause"]  # not part of the format, which `playbook runs --json` prints as it is
    return entry


def _create_private_file(path: Path) -> int:
    """Create a file that only its owner can read, and return a descriptor that appends to it."""
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600)


def _runs_directory() -> Path:
    """Return the directory of all runs, and create it if it is missing. Raises StateError."""
    base = files.ensure_state_dir() / FOLDER
    with files.translate_errors(base, "be created"):
        base.mkdir(mode=0o700, exist_ok=True)
    return base


def require_space() -> None:
    """Raise StateError unless there is enough disk space to store a run. Blocks.

    Without the run's files, its changes could not be confirmed or rolled back later.
    """
    folder = files.ensure_state_dir()
    with files.translate_errors(folder, "be written"), tempfile.TemporaryFile(dir=folder) as file:
        file.write(os.urandom(_NEEDED_BYTES))  # zeros would take no space where files are compressed
        file.flush()


def prune(base: Path, keep: int) -> None:
    """Remove all but the last `keep` runs."""
    paths = sorted(path for path in base.iterdir() if RUN_ID.fullmatch(path.name))
    old_paths = paths[:-keep] if keep else paths
    for path in old_paths:
        shutil.rmtree(path, ignore_errors=True)


def runs() -> list[StoredRun]:
    """List the stored runs, oldest first. Raises StateError."""
    stored_runs = []
    for path in sorted(_runs_directory().iterdir()):
        if not RUN_ID.fullmatch(path.name):
            continue
        stored = _read_run(path)
        if stored:
            stored_runs.append(stored)
    return stored_runs


def find(run: str = "") -> StoredRun:
    """Find a run by its id or a prefix of it; by default the latest. Raises UsageError, StateError."""
    matches = [stored for stored in runs() if stored.run.startswith(run)]
    if not matches:
        message = f"unknown run {run}" if run else "no stored runs"
        raise UsageError(message, hint=_RUNS_HINT)
    if run and len(matches) > 1:
        raise UsageError(f"ambiguous run id {run}: it matches {len(matches)} runs", hint=_RUNS_HINT)
    return matches[-1]


def find_guarded(run: str = "") -> StoredRun:
    """Find a run that has guarded changes, by its id or a prefix of it; by default the latest such run.

    Raises UsageError, StateError.
    """
    if run:
        stored = find(run)
        if not stored.changes:
            raise UsageError(
                f"run {stored.run} has no guarded changes", hint="only playbooks marked `cuts the link` are guarded"
            )
        return stored
    stored_runs = [stored for stored in runs() if stored.changes]
    if not stored_runs:
        raise UsageError("no stored run has guarded changes")
    return stored_runs[-1]


def read_raw_outcomes(stored: StoredRun) -> list[dict[str, Any]]:
    """Return the entries of outcomes.json without validating them. Raises StateError."""
    document = files.read_json(stored.folder / "outcomes.json")
    if not isinstance(document, dict):
        return []
    outcomes = document.get("outcomes")
    if not isinstance(outcomes, list):
        return []
    return [entry for entry in outcomes if isinstance(entry, dict)]


def _read_run(folder: Path) -> StoredRun | None:
    """Read a run's directory. Return None if its plan is missing, or if a file is damaged."""
    try:
        plan = files.read_json(folder / "plan.json")
        result = files.read_json(folder / "outcomes.json")
    except StateError:
        return None
    if not isinstance(plan, dict):
        return None

    try:
        statuses = None
        if result is not None:  # the file is missing while the run is active, and after it was killed
            statuses = {entry["node"]: str(entry["status"]) for entry in result["outcomes"]}
        return StoredRun(
            run=folder.name,
            folder=folder,
            time=float(plan["time"]),
            playbooks=tuple(entry["name"] for entry in plan["playbooks"]),
            nodes=tuple(plan["nodes"]),
            check=plan["check"] is True,
            changes=tuple(plan["changes"]),
            outcomes=statuses,
            undo=plan.get("undo") is True,
            has_started=plan.get("command") != [],  # `write_plan` stores an empty command if Ansible never ran
        )
    except KeyError, TypeError, ValueError:
        return None


_YIELD_EVERY = 500
"""Lines between yields to the event loop; 500 take about 5 ms."""


async def read_events(stored: StoredRun) -> AsyncIterator[tuple[float, PlaybookEvent]]:
    """Yield each stored event with its Unix time, in order. Skip damaged lines; yield nothing without the file."""
    try:
        file = (stored.folder / "events.jsonl").open(encoding="utf-8", errors="replace")
    except OSError:
        return
    with file:
        for number, line in enumerate(file, 1):
            if number % _YIELD_EVERY == 0:
                await asyncio.sleep(0)
            try:
                document = json.loads(line)
                yield float(document["time"]), _decode_event(document)
            except ValueError, TypeError, KeyError, OverflowError, RecursionError:
                continue


def read_outcomes(stored: StoredRun) -> dict[str, PlaybookOutcome]:
    """Return the outcomes by node; empty if the run is active or was killed. Raises StateError."""
    outcomes: dict[str, PlaybookOutcome] = {}
    for entry in read_raw_outcomes(stored):
        try:
            outcome = _decode_outcome(entry)
        except ValueError, TypeError, KeyError, OverflowError:
            continue
        outcomes[outcome.node] = outcome
    return outcomes


def _decode_outcome(entry: Mapping[str, Any]) -> PlaybookOutcome:
    """Convert an entry of outcomes.json to an outcome, with texts that are safe to show.

    A damaged entry raises KeyError, TypeError, ValueError or OverflowError.
    """
    layer = entry.get("layer")
    return PlaybookOutcome(
        node=clean(str(entry["node"])),
        status=PlaybookStatus(entry["status"]),
        ok=int(entry["ok"]),
        changed=int(entry["changed"]),
        failed=int(entry["failed"]),
        skipped=int(entry["skipped"]),
        seconds=float(entry["seconds"]),
        error=clean(str(entry["error"])),
        evidence=_clean_text(entry["evidence"]),
        layer=None if layer is None else clean(str(layer)),
    )


def _decode_event(entry: Mapping[str, Any]) -> PlaybookEvent:
    """Convert a parsed line of events.jsonl to an event. Raises ValueError if its kind is unknown."""
    match entry["event"]:
        case "TaskStarted":
            return TaskStarted(
                number=int(entry["number"]),
                task=_clean_line(entry["task"]),
                role=_clean_line(entry["role"]),
                play=_clean_line(entry["play"]),
            )
        case "TaskResult":
            return TaskResult(
                node=_clean_line(entry["node"]),
                number=int(entry["number"]),
                task=_clean_line(entry["task"]),
                state=TaskState(entry["state"]),
                role=_clean_line(entry["role"]),
                seconds=float(entry["seconds"]),
                text=_clean_text(entry["text"]),
                diff=_clean_text(entry["diff"]),
            )
        case "BatchStarted":
            nodes = tuple(_clean_line(name) for name in entry["nodes"])
            return BatchStarted(number=int(entry["number"]), of=int(entry["of"]), nodes=nodes)
        case "Said":
            return PlaybookNotice(_clean_line(entry["text"]), _clean_line(entry["node"]), alarm=entry["alarm"] is True)
        case "Guarded":
            return GuardChanged(_clean_line(entry["node"]), GuardState(entry["state"]), left=float(entry["left"]))
    raise ValueError("unknown event")


def _clean_text(value: Any) -> str:
    """Make a stored value safe to show, and keep its line breaks."""
    return "\n".join(clean(line) for line in str(value or "").split("\n"))


def _clean_line(value: Any) -> str:
    """Make a stored value safe to show, as one line."""
    return clean(str(value or ""))
