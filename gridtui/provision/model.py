"""Data types of provisioning: the plan, steps and outcomes.

The steps are `contact`, `key`, `root`, `python`, one per playbook of the node's profile, and `ready`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path

from .._base.causes import get_default_cause
from ..errors import Cause
from ..playbooks import PlaybookLoss
from .password import Password

CONTACT = "contact"
KEY = "key"
ROOT = "root"
PYTHON = "python"
READY = "ready"
PRECHECK = "precheck"
"""The search for what the playbooks would take away or refuse. It is reported as a step only if it fails."""

FANOUT = 16
"""Nodes in parallel during the steps before the playbooks, one thread each."""

GRID_USER = "grid"
"""The user that runs jobs, unless `gridtui_grid_user` or `base_user` is set."""


class StepState(StrEnum):
    """The state of a step on a node."""

    RUNNING = "running"
    OK = "ok"
    """Nothing had to change."""
    CHANGED = "changed"
    FAILED = "failed"
    UNREACHABLE = "unreachable"
    WOULD = "would"
    """In a dry run: the step would make the change that `text` describes."""
    SKIPPED = "skipped"
    """Not started: the run was stopped, or an earlier batch failed."""


class ProvisionStatus(StrEnum):
    """How provisioning ended on a node."""

    OK = "ok"
    """Ready without changes."""
    CHANGED = "changed"
    """Ready after changes."""
    FAILED = "failed"
    UNREACHABLE = "unreachable"
    CANCELLED = "cancelled"
    SKIPPED = "skipped"
    PLANNED = "planned"
    """With --dry-run."""


@dataclass(frozen=True, slots=True)
class ProvisionStep:
    """The start, progress or result of one step on one node."""

    node: str
    name: str
    state: StepState
    text: str = ""
    """One sanitised line."""
    seconds: float = 0.0
    messages: tuple[str, ...] = ()
    """Sanitised output of the playbook's `debug` tasks."""


@dataclass(frozen=True, slots=True)
class PresentedHostKey:
    """A host key that a server presented. It is not yet trusted."""

    node: str
    where: str
    """The login and its address, for messages."""
    name: str
    """The name in known_hosts: `host` or `[host]:port`."""
    kind: str
    """`ED25519`, `RSA`, `ECDSA`."""
    fingerprint: str
    """`SHA256:...`, as `ssh-keygen -l` shows it on the node."""
    key: str
    """Key type and base64 data, as in known_hosts."""


StepCallback = Callable[[ProvisionStep], None]
"""Called on the event loop, in order for each node."""

ConfirmHostKeys = Callable[[Sequence[PresentedHostKey]], Awaitable[bool]]
"""Asks the user to confirm a list of host keys."""


@dataclass(frozen=True, slots=True)
class ProvisionPlan:
    """The options and credentials of a provisioning run."""

    user: str | None = None
    """The initial login; None uses the inventory or ssh_config."""
    key: Path | None = None
    """The private or public key to install; None uses the default key."""
    password: Password = field(default_factory=Password)
    become: Password | None = None
    """The sudo or su password; None uses the login password."""
    become_method: str = "auto"
    """`sudo`, `su`, or `auto`: sudo where it is installed."""
    fingerprints: Path | None = None
    """A file of expected host keys."""
    profile: Path | None = None
    dry_run: bool = False
    again: bool = False
    """Also run playbooks that were already applied."""
    fanout: int = FANOUT

    @property
    def identity(self) -> str:
        """The absolute path of the private `key`, for ssh's IdentityFile; '' without a key.

        If only an agent has the private key, ssh reads the `.pub` file beside this path.
        """
        if not self.key:
            return ""
        return str(self.key.expanduser().absolute()).removesuffix(".pub")


@dataclass(frozen=True, slots=True)
class ProvisionOutcome:
    """The result for one node."""

    node: str
    status: ProvisionStatus
    steps: tuple[ProvisionStep, ...] = ()
    """Finished steps, in order."""
    error: str = ""
    """One line: the step, the reason and the fix."""
    evidence: str = ""
    layer: str | None = None
    """The layer that failed, if the node is unreachable."""
    seconds: float = 0.0
    user: str = ""
    """The login for jobs: the grid user."""
    fingerprint: str = ""
    """The host key's fingerprint, if this run pinned it."""
    admin_user: str = ""
    """The login that provisioned the node; empty where ssh_config names it."""
    become_prompt: str = ""
    """`sudo` or `su`, where that login needed a password to become root."""
    losses: tuple[PlaybookLoss, ...] = ()
    cause: Cause | None = field(default=None, kw_only=True, compare=False)
    """The kind of failure, or None if the outcome is ok. By default it follows from the status."""

    def __post_init__(self) -> None:
        if self.cause is None:
            # The class is frozen, so a plain assignment would fail.
            object.__setattr__(self, "cause", get_default_cause(self.status))

    @property
    def ok(self) -> bool:
        return self.status in (ProvisionStatus.OK, ProvisionStatus.CHANGED, ProvisionStatus.PLANNED)
