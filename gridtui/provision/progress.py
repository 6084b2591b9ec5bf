"""The progress of one node during a provisioning run: its steps so far, and its outcome.

Other modules call a `NodeProvisioning` a "node run". What is kept between runs is in state.py.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from .._base.fanout import STOPPED
from ..errors import Cause, GridtuiError, SshError
from ..model import Node, clean
from ..playbooks import PlaybookLoss
from . import keys
from .model import ProvisionOutcome, ProvisionStatus, ProvisionStep, StepCallback, StepState
from .profile import ProvisionProfile
from .state import ProvisionRecord
from .steps import BootstrapSession, StepError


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
    """The account that runs jobs."""
    callbacks: ProvisionCallbacks
    dry_run: bool = False
    record: ProvisionRecord | None = None
    """What earlier runs have stored about the node, such as the playbooks that they have applied."""
    key: keys.ControllerKey | None = None
    session: BootstrapSession | None = None
    """The SSH connection to the node, and the facts found through it."""
    pending: list[str] = field(default_factory=list)
    """Playbooks that have yet to run."""
    steps: list[ProvisionStep] = field(default_factory=list)
    outcome: ProvisionOutcome | None = None
    """None until the node is finished."""
    started: float = 0.0
    """When the work on this node began, by `time.monotonic`; 0 before that."""
    fingerprint: str = ""
    """The host key's fingerprint, if this run has added it to known_hosts."""
    messages: list[str] = field(default_factory=list)
    """Debug output of the current step."""
    losses: list[PlaybookLoss] = field(default_factory=list)
    """What works on the node now, and will no longer work after the playbooks."""
    left_out: dict[str, str] = field(default_factory=dict)
    """Why playbooks of the profile do not run on this node."""

    @property
    def variables(self) -> dict[str, Any]:
        """The node's variables from the inventory, overridden by those of its profile."""
        return {**self.node.vars, **self.profile.vars}

    @property
    def playbooks(self) -> list[str]:
        """The playbooks of the profile that apply to this node, in order."""
        return [name for name in self.profile.playbooks if name not in self.left_out]

    def report_progress(self, step: str, text: str = "") -> None:
        """Report that a step is running, and what it is doing."""
        self.callbacks.step(ProvisionStep(self.node.name, step, StepState.RUNNING, clean(text, 200)))

    def finish_step(self, step: str, step_state: StepState, text: str = "", seconds: float = 0.0) -> None:
        """Record and report the result of a step, with the messages that have been collected during it."""
        done = ProvisionStep(self.node.name, step, step_state, clean(text, 600), seconds, tuple(self.messages))
        self.messages.clear()
        self.steps.append(done)
        self.callbacks.step(done)

    def fail(self, step: str, error: GridtuiError, seconds: float = 0.0) -> None:
        """Finish the step and the node with an error."""
        # A StepError is an SshError too, but its node is reachable.
        if isinstance(error, SshError) and not isinstance(error, StepError):
            self.finish_step(step, StepState.UNREACHABLE, str(error), seconds)
            self.finish(
                ProvisionStatus.UNREACHABLE, f"{step}: {error}", error.evidence.stderr, error.layer, error.cause
            )
        else:
            self.finish_step(step, StepState.FAILED, str(error), seconds)
            self.finish(ProvisionStatus.FAILED, f"{step}: {error}", error.evidence.stderr, cause=error.cause)

    def cancel(self, cause: Cause | None = Cause.STOPPED) -> None:
        """Finish the node after a stop: as cancelled if it has finished a step, and otherwise as skipped."""
        if self.steps:
            self.finish(ProvisionStatus.CANCELLED, "stopped; the next run resumes here", cause=cause)
        else:
            self.finish(ProvisionStatus.SKIPPED, STOPPED, cause=cause)

    def succeed(self) -> None:
        """Finish the node after all its steps have gone well."""
        if self.dry_run:
            self.finish(ProvisionStatus.PLANNED)
        elif any(step.state is StepState.CHANGED for step in self.steps):
            self.finish(ProvisionStatus.CHANGED)
        else:
            self.finish(ProvisionStatus.OK)

    def finish(
        self,
        status: ProvisionStatus,
        error: str = "",
        evidence: str = "",
        layer: str | None = None,
        cause: Cause | None = None,
    ) -> None:
        """Set and report the outcome, unless the node already has one.

        `evidence` is the error output behind `error`. `layer` is for an unreachable node, and names the stage of the
        connection that failed, such as `tcp`. Without `cause`, it follows from the status.
        """
        if self.outcome is not None:
            return

        admin_user = self.node.public("user") or ""  # `public` hides a name that is encrypted in the inventory
        has_grid_user = "base" in self.profile.playbooks  # that playbook creates the account
        root_shell = self.session.root if self.session else None
        become_prompt = ""
        if root_shell and root_shell.asked:  # sudo or su has asked for a password
            become_prompt = root_shell.method  # `sudo` or `su`
        seconds = time.monotonic() - self.started if self.started else 0.0
        self.outcome = ProvisionOutcome(
            node=self.node.name,
            status=status,
            steps=tuple(self.steps),
            error=clean(error, 1000),
            evidence=clean(evidence, 2000),
            layer=layer,
            seconds=seconds,
            user=self.grid_user if has_grid_user else admin_user,
            fingerprint=self.fingerprint,
            admin_user=admin_user,
            become_prompt=become_prompt,
            losses=tuple(self.losses),
            cause=cause,
        )
        if self.callbacks.on_result:
            self.callbacks.on_result(self.outcome)

    def forget(self, playbooks: list[str]) -> None:
        """Make these playbooks run again next time."""
        if self.record:
            self.record.drop(playbooks)
