"""The log of past runs: command, nodes and results, but no input, output or password.

Each run has its own file in the state directory, `exec/<UTC time>-<random>.json` (mode 0600), so concurrent runs need
no lock. Until that is written, an empty file `exec/<UTC time>.started` shows that the run has begun.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, get_args

from .._base import store
from ..errors import GridtuiError, LayerName, StateError, UsageError
from ..model import clean
from .model import FANOUT, ExecPlan, ExecResult, ExecStatus, Task, parse_node_count

MAX_RUNS = 100
"""Number of runs stored. Older ones are removed."""
SCHEMA = 1
_DEFAULT_PLAN = ExecPlan()


@dataclass(frozen=True, slots=True)
class LoggedRun:
    """A past run."""

    path: Path
    time: float
    """Start time in seconds since the epoch."""
    command: str
    sudo: bool
    timeout: float | None
    stdin: bool
    """Whether the run had standard input."""
    outcomes: tuple[ExecResult, ...]
    """In node order, without output."""
    inventory_sources: tuple[str, ...] = ()
    """The absolute paths of the inventory's files."""
    plan: ExecPlan = _DEFAULT_PLAN
    """How many nodes ran at a time, and how many were allowed to fail. The time limit of the plan is not stored."""
    pending: tuple[str, ...] = ()
    """If the run was a retry: the nodes that had failed before, and that it has left out."""

    @property
    def failed(self) -> tuple[str, ...]:
        """The nodes that did not succeed, in order."""
        return tuple(result.node for result in self.outcomes if result.status is not ExecStatus.OK)

    @property
    def to_retry(self) -> tuple[str, ...]:
        """The nodes on which the command has yet to succeed."""
        return (*self.failed, *self.pending)


@contextlib.contextmanager
def mark_started(began: float) -> Iterator[None]:
    """Note that a run begins. If `write` is never called for it, as after a kill, `is_last_unfinished` tells so.

    A GridtuiError in the block means that the run was refused, and so removes the mark.
    """
    mark = None
    with contextlib.suppress(OSError, StateError):  # `write` will report that the directory is unusable
        mark = log_directory() / f"{_format_stamp(began)}.started"
        mark.touch(mode=0o600)
    try:
        yield
    except GridtuiError:
        if mark:
            _remove(mark)
        raise


def is_last_unfinished() -> bool:
    """Whether the run that began last has stored no results. Raises StateError."""
    directory = log_directory()
    newest_mark = max((path.stem for path in directory.glob("*.started")), default="")
    newest_run = max((path.stem for path in directory.glob("*.json")), default="")
    return newest_mark > newest_run  # the names begin with the time


def write(
    task: Task,
    outcomes: Iterable[ExecResult],
    began: float,
    sources: Sequence[Path] = (),
    plan: ExecPlan = _DEFAULT_PLAN,
    pending: Sequence[str] = (),
) -> Path:
    """Store a run, remove the oldest runs beyond `MAX_RUNS`, and return the path of the new file. Raises StateError.

    `began` is in seconds since the epoch. `sources` are the inventory's files.
    """
    directory = log_directory()
    stamp = _format_stamp(began)
    random_suffix = os.urandom(3).hex()
    path = directory / f"{stamp}-{random_suffix}.json"

    document = {
        "schema": SCHEMA,
        "time": began,
        "command": task.command,
        "sudo": task.sudo,
        "timeout": task.timeout,
        "stdin": bool(task.stdin),
        "inventory": [str(source.absolute()) for source in sources],
        "fanout": plan.fanout,
        "batches": [str(size) for size in plan.batches],
        "max_failures": None if plan.max_failures is None else str(plan.max_failures),
        "pending": list(pending),
        "results": [_encode_result(result) for result in outcomes],
    }
    store.write(path, json.dumps(document) + "\n")  # escaped to ASCII: a command may contain non-UTF-8 bytes

    oldest_first = sorted(directory.glob("*.json"))  # the names begin with the time
    for old in oldest_first[:-MAX_RUNS]:
        _remove(old)
    for mark in directory.glob("*.started"):
        if mark.stem <= stamp:  # that of this run, or of an earlier one
            _remove(mark)
    return path


def _format_stamp(began: float) -> str:
    """Return a time as the start of a file's name, such as `20231114T221320.500000Z`."""
    seconds = time.strftime("%Y%m%dT%H%M%S", time.gmtime(began))
    microseconds = int(began % 1 * 1e6)
    return f"{seconds}.{microseconds:06}Z"


def _remove(path: Path) -> None:
    with contextlib.suppress(OSError):
        path.unlink()


def _encode_result(result: ExecResult) -> dict[str, object]:
    """Return one node's JSON. `layer` is where its connection has failed; `left` means the command may still run."""
    return {
        "node": result.node,
        "status": result.status,
        "exit": result.exit,
        "seconds": round(result.seconds, 6),
        "layer": result.layer,
        "error": result.error or None,
        "left": result.left,
    }


def read_last() -> LoggedRun | None:
    """Return the newest run, or None. Raises StateError."""
    paths = sorted(log_directory().glob("*.json"))
    return read(paths[-1]) if paths else None


def read_all() -> list[LoggedRun]:
    """Return all readable runs, the newest last. Raises StateError if the directory is unusable."""
    runs = []
    for path in sorted(log_directory().glob("*.json")):
        with contextlib.suppress(StateError):  # skip damaged files
            run = read(path)
            if run is not None:
                runs.append(run)
    return runs


def read(path: Path) -> LoggedRun | None:
    """Read one run, or return None if the file does not exist. Raises StateError."""
    document = store.read_json(path)
    if document is None:
        return None
    try:
        return _parse_run(path, document)
    except KeyError, TypeError, ValueError, UsageError:
        raise StateError(f"invalid exec log {path}", hint="remove the file") from None


def _parse_run(path: Path, document: Any) -> LoggedRun:
    """Build a run from the JSON of its file. Raises KeyError, TypeError, ValueError or UsageError."""
    if document["schema"] != SCHEMA:  # the store has already rejected newer schemas
        raise ValueError(document["schema"])
    timeout = document["timeout"]
    return LoggedRun(
        path=path,
        time=float(document["time"]),
        command=str(document["command"]),
        sudo=bool(document["sudo"]),
        timeout=None if timeout is None else float(timeout),
        stdin=bool(document["stdin"]),
        outcomes=tuple(map(_parse_result, document["results"])),
        inventory_sources=tuple(map(str, document.get("inventory", ()))),
        plan=_parse_plan(document),
        pending=tuple(map(str, document.get("pending", ()))),
    )


def _parse_plan(document: Any) -> ExecPlan:
    """Build the plan from the JSON of a run. Fields that are missing get their defaults."""
    max_failures = document.get("max_failures")
    return ExecPlan(
        fanout=int(document.get("fanout") or FANOUT),
        batches=tuple(parse_node_count(str(size)) for size in document.get("batches", ())),
        max_failures=None if max_failures is None else parse_node_count(str(max_failures)),
    )


def _parse_result(entry: Any) -> ExecResult:
    """Build one node's result from its JSON. Optional fields that are missing get their defaults."""
    layer = entry.get("layer")
    return ExecResult(
        str(entry["node"]),
        ExecStatus(entry["status"]),
        exit=entry["exit"] if isinstance(entry.get("exit"), int) else None,
        seconds=float(entry.get("seconds") or 0.0),
        layer=layer if layer in get_args(LayerName) else None,
        error=clean(str(entry.get("error") or "")),
        left=bool(entry.get("left")),
    )


def log_directory() -> Path:
    """Create and return the log directory. Raises StateError."""
    path = store.ensure_state_dir() / "exec"
    try:
        path.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(f"cannot create {path}: {error.strerror}") from error
    return path
