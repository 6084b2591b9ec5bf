"""The gate that every change of a node passes: read-only mode, the sudo password and the audit log.

It is below the command line, the dashboard, the servers and the Python API, so that none of them can forget it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ..model import Node
    from ..nodes.access import NodeAccess, SecretPrompt
    from ..ssh.masters import ControlMasters
    from .audit import AuditTrail


@dataclass(frozen=True, slots=True)
class ChangeGate:
    """Admits runs on nodes, and refuses those that would change something in read-only mode."""

    access: NodeAccess
    get_audit: Callable[[], AuditTrail]

    def admit(self, *, is_change: bool = True, ask: SecretPrompt | None = None) -> Permit:
        """Return the permit for one run. Raises UsageError for a change in read-only mode.

        A dry run is no change. `ask` replaces the front end's prompt for the sudo password.
        """
        if is_change:
            self.access.require_writable()
        return Permit(self, is_change, ask or self.access.ask_sudo)

    async def admit_local(self, command: str) -> None:
        """Return when a custom command may run on this machine. Only the demo's gate asks, and raises UsageError."""


@dataclass(frozen=True, slots=True)
class Permit:
    """What a run gets when it has passed the gate: access to the sudo passwords and to the audit log."""

    _gate: ChangeGate
    is_change: bool
    ask_sudo: SecretPrompt | None

    async def unlock(self, nodes: Sequence[Node]) -> list[Node]:
        """Return the nodes with their sudo passwords from the inventory. This may ask for the vault's password."""
        return await self._gate.access.unlock_sudo_passwords(nodes)

    def record(
        self,
        kind: str,
        what: str,
        nodes: Sequence[Node],
        *,
        witness: bool = True,
        masters: ControlMasters | None = None,
    ) -> AbstractAsyncContextManager[dict[str, object]]:
        """Write the audit log before and after the block, which stores each node's status in the yielded mapping.

        `kind` is the type of change, such as `reboot`, and `what` describes it. A run that changes nothing is not
        logged. With `witness`, some of the nodes store the hash of the log's last entry, so that a rewrite of the log
        can be detected. `masters` are the change's own ssh connections, if it does not use the shared ones.
        """
        changed_nodes = nodes if self.is_change else ()
        return self._gate.get_audit().record(kind, what, changed_nodes, witness=witness, _masters=masters)
