"""Stored playbook runs: one directory per run in the state directory.

    plan.json      playbooks, nodes and command; written before Ansible starts, or at the end if it never does
    events.jsonl   one progress event per line
    stdout         Ansible's output, sanitised
    outcomes.json  the outcome of each node; missing if the run is active or was killed

They hold no secrets: variables are stored by name only, and `no_log` results are omitted. If Ansible can decrypt a vault, so are
all output, messages and diffs, because a template can change a secret beyond recognition. A file may be truncated (full disk, killed
controller) or edited, so readers skip invalid entries.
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
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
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


@dataclass(frozen=True, slots=True)
class StoredRun:
    run: str
    folder: Path
    time: float
    playbooks: tuple[str, ...]
    nodes: tuple[str, ...]
    check: bool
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
        """Raises StateError."""
        self.run = run
        self.has_vault = has_vault
        self.has_plan = False
        base = _runs_directory()
        self.folder = base / run
        try:
            self.folder.mkdir(mode=0o700)
            self._events = _open(self.folder / "events.jsonl")
            self._stdout = _open(self.folder / "stdout")
        except OSError as error:
            raise StateError(f"cannot create {self.folder}: {error.strerror}") from error
        self._remaining = {self._events: _MAX_BYTES, self._stdout: _MAX_BYTES}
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
        """Write plan.json. `changes` are the ids of the guarded changes."""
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
        if self.has_vault and isinstance(progress, TaskResult):
            progress = replace(progress, text=progress.text and _WITHHELD, diff=progress.diff and _WITHHELD)
        line = {"time": round(time.time(), 3), "event": _STORED_NAMES[type(progress)], **asdict(progress)}
        self._append(self._events, json.dumps(line, ensure_ascii=False, default=str))

    def write_output(self, text: str) -> None:
        for line in () if self.has_vault else text.splitlines():
            self._append(self._stdout, clean(line, 10_000))

    def write_outcomes(self, outcomes: Iterable[PlaybookOutcome], error: str) -> None:
        if self.has_vault:
            outcomes = [
                replace(outcome, error=_WITHHELD, evidence="") if outcome.failed else outcome for outcome in outcomes
            ]
        document = {
            "schema": 1,
            "run": self.run,
            "time": time.time(),
            "error": error or None,
            "outcomes": [_encode_outcome(outcome) for outcome in outcomes],
        }
        files.write_json(self.folder / "outcomes.json", document)

    def _append(self, handle: int, line: str) -> None:
        data = f"{line}\n".encode("utf-8", "replace")
        self._remaining[handle] -= len(data)
        if self._remaining[handle] > 0:
            # A full disk must not abort a run that is changing nodes.
            with contextlib.suppress(OSError):
                os.write(handle, data)


def _encode_outcome(outcome: PlaybookOutcome) -> dict[str, Any]:
    entry = asdict(outcome)
    del entry["cause"]  # not part of the format, which `playbook runs --json` prints as it is
    return entry


def _open(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC, 0o600)


def _runs_directory() -> Path:
    base = files.ensure_state_dir() / FOLDER
    with files.translate_errors(base, "be created"):
        base.mkdir(mode=0o700, exist_ok=True)
    return base


def require_space() -> None:
    """Raise StateError unless a run can be stored. Confirming or rolling back its changes needs these files. Blocks."""
    folder = files.ensure_state_dir()
    with files.translate_errors(folder, "be written"), tempfile.TemporaryFile(dir=folder) as file:
        file.write(os.urandom(_NEEDED_BYTES))  # zeros would take no space where files are compressed
        file.flush()


def prune(base: Path, keep: int) -> None:
    """Remove all but the last `keep` runs."""
    paths = sorted(path for path in base.iterdir() if RUN_ID.fullmatch(path.name))
    for path in paths[:-keep] if keep else paths:
        shutil.rmtree(path, ignore_errors=True)


def runs() -> list[StoredRun]:
    """List the stored runs, oldest first. Raises StateError."""
    return [
        stored
        for path in sorted(_runs_directory().iterdir())
        if RUN_ID.fullmatch(path.name) and (stored := _read_run(path))
    ]


def find(run: str = "") -> StoredRun:
    """Find a run by its id or a prefix of it; by default the latest. Raises UsageError, StateError."""
    stored_runs = [stored for stored in runs() if stored.run.startswith(run)]
    if not stored_runs:
        raise UsageError(
            f"unknown run {run}" if run else "no stored runs", hint="list runs with `gridtui playbook runs`"
        )
    if run and len(stored_runs) > 1:
        raise UsageError(
            f"ambiguous run id {run}: it matches {len(stored_runs)} runs", hint="list runs with `gridtui playbook runs`"
        )
    return stored_runs[-1]


def find_guarded(run: str = "") -> StoredRun:
    """Like `find`, for runs with guarded changes. Raises UsageError, StateError."""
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
    outcomes = document.get("outcomes") if isinstance(document, dict) else None
    return [entry for entry in outcomes if isinstance(entry, dict)] if isinstance(outcomes, list) else []


def _read_run(folder: Path) -> StoredRun | None:
    try:
        plan = files.read_json(folder / "plan.json")
        ended = files.read_json(folder / "outcomes.json")
    except StateError:
        return None
    if not isinstance(plan, dict):
        return None
    try:
        outcomes = None if ended is None else {entry["node"]: str(entry["status"]) for entry in ended["outcomes"]}
        return StoredRun(
            folder.name,
            folder,
            float(plan["time"]),
            tuple(entry["name"] for entry in plan["playbooks"]),
            tuple(plan["nodes"]),
            plan["check"] is True,
            tuple(plan["changes"]),
            outcomes,
            plan.get("undo") is True,
            plan.get("command") != [],
        )
    except (KeyError, TypeError, ValueError):
        return None


_YIELD_EVERY = 500
"""Lines between yields to the event loop; 500 take about 5 ms."""


async def read_events(stored: StoredRun) -> AsyncIterator[tuple[float, PlaybookEvent]]:
    """Yield (Unix time, event) in order; nothing if the file is missing."""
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
                yield float(document["time"]), _DECODERS[document["event"]](document)
            except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
                continue


def read_outcomes(stored: StoredRun) -> dict[str, PlaybookOutcome]:
    """Return the outcomes by node; empty if the run is active or was killed. Raises StateError."""
    outcomes: dict[str, PlaybookOutcome] = {}
    for entry in read_raw_outcomes(stored):
        try:
            outcome = PlaybookOutcome(
                clean(str(entry["node"])),
                PlaybookStatus(entry["status"]),
                int(entry["ok"]),
                int(entry["changed"]),
                int(entry["failed"]),
                int(entry["skipped"]),
                float(entry["seconds"]),
                clean(str(entry["error"])),
                _clean_text(entry["evidence"]),
                None if entry.get("layer") is None else clean(str(entry["layer"])),
            )
        except (ValueError, TypeError, KeyError, OverflowError):
            continue
        outcomes[outcome.node] = outcome
    return outcomes


def _clean_text(value: Any) -> str:
    return "\n".join(clean(line) for line in str(value or "").split("\n"))


def _clean_line(value: Any) -> str:
    return clean(str(value or ""))


_DECODERS: Mapping[str, Callable[[Mapping[str, Any]], PlaybookEvent]] = {
    "TaskStarted": lambda entry: TaskStarted(
        int(entry["number"]), _clean_line(entry["task"]), _clean_line(entry["role"]), _clean_line(entry["play"])
    ),
    "TaskResult": lambda entry: TaskResult(
        _clean_line(entry["node"]),
        int(entry["number"]),
        _clean_line(entry["task"]),
        TaskState(entry["state"]),
        _clean_line(entry["role"]),
        float(entry["seconds"]),
        _clean_text(entry["text"]),
        _clean_text(entry["diff"]),
    ),
    "BatchStarted": lambda entry: BatchStarted(
        int(entry["number"]), int(entry["of"]), tuple(_clean_line(name) for name in entry["nodes"])
    ),
    "Said": lambda entry: PlaybookNotice(
        _clean_line(entry["text"]), _clean_line(entry["node"]), entry["alarm"] is True
    ),
    "Guarded": lambda entry: GuardChanged(_clean_line(entry["node"]), GuardState(entry["state"]), float(entry["left"])),
}
