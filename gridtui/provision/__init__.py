"""Sets up new machines as grid nodes: a first login with a password or key, playbooks, and a readiness check.

Names that need paramiko load on first use, because it takes 0.4 s to import.

Private, except for the names that docs/reference/python.md documents.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._base.compat import install_aliases
from .._base.fanout import Stop
from .._base.lazy import export_lazily
from .model import (
    FANOUT,
    ConfirmHostKeys,
    PresentedHostKey,
    ProvisionOutcome,
    ProvisionPlan,
    ProvisionStatus,
    ProvisionStep,
    StepCallback,
    StepState,
)
from .password import Password

if TYPE_CHECKING:
    from .connection import LoginConnection
    from .contact import authorize, connect, fetch_host_key, is_host_known, pin_host_key
    from .login import JumpHosts
    from .run import ProvisionRun

__all__ = [
    "FANOUT",
    "ConfirmHostKeys",
    "JumpHosts",
    "LoginConnection",
    "Password",
    "PresentedHostKey",
    "ProvisionOutcome",
    "ProvisionPlan",
    "ProvisionRun",
    "ProvisionStatus",
    "ProvisionStep",
    "StepCallback",
    "StepState",
    "Stop",
    "authorize",
    "connect",
    "fetch_host_key",
    "is_host_known",
    "pin_host_key",
]


export_lazily(
    __name__,
    connection="LoginConnection",
    login="JumpHosts",
    run="ProvisionRun",
    contact="authorize connect fetch_host_key is_host_known pin_host_key",
)


install_aliases(__name__)
