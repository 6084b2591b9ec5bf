"""A node's provisioning state: its progress during a run, and the record that is stored between runs.

A record holds no secrets, and losing it only makes the playbooks run again. It is valid for one machine-id(5), so a reinstalled node starts
over.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from itertools import dropwhile
from pathlib import Path
from typing import Any

from .._base.fanout import STOPPED
from .._base.store import ensure_state_dir, read_json, write_json
from ..errors import Cause, GridtuiError, NewerFormatError, SshError, StateError
from ..model import Node, clean
from ..playbooks import PlaybookLoss
from . import keys
from .model import ProvisionOutcome, ProvisionStatus, ProvisionStep, StepCallback, StepState
from .profile import ProvisionProfile
from .steps import BootstrapSession, StepError

_SAFE = re.compile(r"[^A-Za-z0-9_.-]")


@dataclass(slots=True)
class ProvisionRecord:
    """The stored login and applied playbooks of one node."""

    path: Path
    machine: str = ""
    user: str = ""
    method: str = ""
    """How the user became root: ``, `sudo` or `su`."""
    done: dict[str, str] = field(default_factory=dict)
    """Digest by applied playbook."""

    def is_applied(self, playbook: str, digest: str, machine: str) -> bool:
        return bool(machine) and machine == self.machine and self.done.get(playbook) == digest

    def store_login(self, machine: str, user: str, method: str) -> None:
        """Store the login and how it became root. Raises StateError."""
        before = (self.machine, self.user, self.method)
        if machine != self.machine:
            self.machine = machine
            self.done = {}
        self.user = user
        self.method = method
        if before != (machine, user, method):
            self._write()

    def mark_applied(self, playbook: str, digest: str) -> None:
        """Raises StateError."""
        self.done[playbook] = digest
        self._write()

    def drop(self, playbooks: Iterable[str]) -> None:
        """Make these playbooks run again next time. Raises StateError."""
        for name in playbooks:
            self.done.pop(name, None)
        self._write()

    def _write(self) -> None:
        document = {
            "schema": 1,
            "machine": self.machine,
            "user": self.user,
            "method": self.method,
            "done": self.done,
            "time": round(time.time()),
        }
        with contextlib.suppress(NewerFormatError):
            write_json(self.path, document)


def load_record(name: str, where: str) -> ProvisionRecord:
    """Load a node's record. `where` (`host:port`) distinguishes nodes with the same name. Raises StateError."""
    place = ensure_state_dir() / "provision"
    try:
        place.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise StateError(f"cannot create {place}: {error.strerror}") from None
    digest = hashlib.sha256(f"{name}\n{where}".encode()).hexdigest()[:12]
    return _read_record(place / f"{_SAFE.sub('_', name)[:60]}-{digest}.json")


def forget_playbooks(names: Iterable[str], playbooks: Iterable[str]) -> None:
    """Make playbooks that are taken back run again on these nodes, and all that ran after them. Raises StateError."""
    stems = {Path(name).stem for name in playbooks}
    prefixes = {_SAFE.sub("_", name)[:60] for name in names}
    for path in (ensure_state_dir() / "provision").glob("*.json"):
        if path.name.rpartition("-")[0] in prefixes:
            record = _read_record(path)
            undone = list(dropwhile(lambda name: Path(name).stem not in stems, record.done))
            if undone:
                record.drop(undone)


def _read_record(path: Path) -> ProvisionRecord:
    try:
        data = read_json(path)
    except StateError:
        data = None  # damaged, or written by a newer release: start over
    record = ProvisionRecord(path)
    if isinstance(data, dict) and data.get("schema") == 1:
        record.machine, record.user = _text(data.get("machine")), _text(data.get("user"))
        record.method = _text(data.get("method"))
        done = data.get("done")
        if isinstance(done, dict):
            record.done = {str(key): value for key, value in done.items() if isinstance(value, str)}
    return record


def digest_playbook(playbook: Path, variables: Mapping[str, Any], more: Iterable[str] = ()) -> str:
    """Hash a playbook, the roles beside it and its variables."""
    hasher = hashlib.sha256()
    roles = playbook.parent / "roles"
    files = sorted(path for path in roles.rglob("*") if path.is_file()) if roles.is_dir() else []
    for path in (playbook, *files):
        try:
            content = path.read_bytes()
        except OSError:
            continue
        hasher.update(
            f"{path.relative_to(playbook.parent)}\0{len(content)}\0".encode("utf-8", "surrogateescape") + content
        )
    for text in (*(f"{key}={variables[key]!r}" for key in sorted(variables)), *more):
        hasher.update(text.encode("utf-8", "surrogateescape") + b"\0")
    return hasher.hexdigest()[:32]


def _text(value: object) -> str:
    return value if isinstance(value, str) else ""


class ProvisionStopped(Exception):
    """The run was stopped before this step."""


class StepFailed(Exception):
    """Carries a step's error out of its thread."""

    def __init__(self, step: str, error: GridtuiError, seconds: float = 0.0) -> None:
        super().__init__(str(error))
        self.step = step
        self.error = error
        self.seconds = seconds


@dataclass(slots=True)
class ProvisionCallbacks:
    """Delivers steps and outcomes to the caller's callbacks on the event loop."""

    on_step: StepCallback | None = None
    on_result: Callable[[ProvisionOutcome], None] | None = None
    loop: asyncio.AbstractEventLoop | None = None

    def step(self, step: ProvisionStep) -> None:
        """Report a step from any thread."""
        if self.on_step and self.loop:
            with contextlib.suppress(RuntimeError):  # a thread that outlived the loop
                self.loop.call_soon_threadsafe(self.on_step, step)


@dataclass(slots=True)
class NodeProvisioning:
    """The state of one node during a run."""

    node: Node
    """Its user is replaced by the initial login once that is known."""
    profile: ProvisionProfile
    grid_user: str
    callbacks: ProvisionCallbacks
    dry_run: bool = False
    record: ProvisionRecord | None = None
    key: keys.ControllerKey | None = None
    session: BootstrapSession | None = None
    pending: list[str] = field(default_factory=list)
    """Playbooks that have yet to run."""
    steps: list[ProvisionStep] = field(default_factory=list)
    outcome: ProvisionOutcome | None = None
    started: float = 0.0
    fingerprint: str = ""
    messages: list[str] = field(default_factory=list)
    """Debug output of the current step."""
    losses: list[PlaybookLoss] = field(default_factory=list)
    left_out: dict[str, str] = field(default_factory=dict)
    """Why playbooks of the profile do not run on this node."""

    @property
    def variables(self) -> dict[str, Any]:
        return {**self.node.vars, **self.profile.vars}

    @property
    def playbooks(self) -> list[str]:
        return [name for name in self.profile.playbooks if name not in self.left_out]

    def report_progress(self, step: str, text: str = "") -> None:
        self.callbacks.step(ProvisionStep(self.node.name, step, StepState.RUNNING, clean(text, 200)))

    def finish_step(self, step: str, step_state: StepState, text: str = "", seconds: float = 0.0) -> None:
        done = ProvisionStep(self.node.name, step, step_state, clean(text, 600), seconds, tuple(self.messages))
        self.messages.clear()
        self.steps.append(done)
        self.callbacks.step(done)

    def fail(self, step: str, error: GridtuiError, seconds: float = 0.0) -> None:
        """Finish the step and the node with an error."""
        if isinstance(error, SshError) and not isinstance(error, StepError):
            self.finish_step(step, StepState.UNREACHABLE, str(error), seconds)
            self.finish(
                ProvisionStatus.UNREACHABLE, f"{step}: {error}", error.evidence.stderr, error.layer, error.cause
            )
        else:
            self.finish_step(step, StepState.FAILED, str(error), seconds)
            self.finish(ProvisionStatus.FAILED, f"{step}: {error}", error.evidence.stderr, cause=error.cause)

    def cancel(self, cause: Cause | None = Cause.STOPPED) -> None:
        if self.steps:
            self.finish(ProvisionStatus.CANCELLED, "stopped; the next run resumes here", cause=cause)
        else:
            self.finish(ProvisionStatus.SKIPPED, STOPPED, cause=cause)

    def succeed(self) -> None:
        changed = any(step.state is StepState.CHANGED for step in self.steps)
        status = ProvisionStatus.CHANGED if changed else ProvisionStatus.OK
        self.finish(ProvisionStatus.PLANNED if self.dry_run else status)

    def finish(
        self,
        status: ProvisionStatus,
        error: str = "",
        evidence: str = "",
        layer: str | None = None,
        cause: Cause | None = None,
    ) -> None:
        """Set and report the outcome, unless the node already has one."""
        if self.outcome is not None:
            return
        admin = self.node.public("user") or ""
        root = self.session.root if self.session else None
        self.outcome = ProvisionOutcome(
            self.node.name,
            status,
            tuple(self.steps),
            clean(error, 1000),
            clean(evidence, 2000),
            layer,
            time.monotonic() - self.started if self.started else 0.0,
            self.grid_user if "base" in self.profile.playbooks else admin,
            self.fingerprint,
            admin,
            root.method if root and root.asked else "",
            tuple(self.losses),
            cause=cause,
        )
        if self.callbacks.on_result:
            self.callbacks.on_result(self.outcome)

    def forget(self, playbooks: list[str]) -> None:
        """Make these playbooks run again next time."""
        if self.record:
            self.record.drop(playbooks)
