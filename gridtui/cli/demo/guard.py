"""Keep the demo from changing a real node by surprise. `this-machine` is real, and so is any node that the user adds.

There are two rules. A change of simulated and real nodes together leaves the real ones out. A change of only real nodes
needs the user's yes. The gate asks for that, so a route that forgets the first rule still cannot skip the question.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from ...errors import Cause, UsageError
from ...inventory import fold
from ...model import Node, find_nodes
from ...nodes.access import NodeAccess, SecretPrompt
from ...ops.gate import ChangeGate, Permit
from ...sim.population import USER

if TYPE_CHECKING:
    from ...ssh.masters import ControlMasters

THIS_MACHINE = "this-machine"
LEFT_OUT = "real node, left out; to change it, select it alone"
"""The result of a real node in a change of simulated ones."""
NEVER_IN_DEMO = "real node, left out; the demo never upgrades or reboots it"


class Targets(NamedTuple):
    """The names of some nodes, split by their kind."""

    simulated: list[str]
    real: list[str]


def is_simulated(node: Node) -> bool:
    """Whether the simulator serves a node. One that the user has given another address or login is real."""
    return not node.local and node.user == USER and node.address.startswith("127.") and "simulated" in node.groups


def split_targets(access: NodeAccess, names: Iterable[str]) -> Targets:
    """Split the names into those of simulated and of real nodes. Raises UnknownNodeError."""
    nodes = find_nodes(access.nodes, names)
    simulated = [node.name for node in nodes if is_simulated(node)]
    real = [node.name for node in nodes if not is_simulated(node)]
    return Targets(simulated, real)


async def require_consent(access: NodeAccess, names: Sequence[str], change: str) -> None:
    """Ask whether to make a change on these real nodes. Raises UsageError after a no, or if nobody can be asked."""
    node_set = fold(names)
    verb = "is" if len(names) == 1 else "are"
    lines = [(change, "strong"), (f"{node_set} {verb} real, not simulated: changes outlast the demo.", "warning")]
    if not access.confirm or not await access.confirm(f"Do this on the real {node_set}?", lines):
        raise UsageError(f"nothing was done, because {node_set} {verb} real", cause=Cause.DECLINED)


@dataclass(frozen=True, slots=True)
class DemoGate(ChangeGate):
    """A gate that asks before each change of a real node."""

    def admit(self, *, is_change: bool = True, ask: SecretPrompt | None = None) -> Permit:
        permit = ChangeGate.admit(self, is_change=is_change, ask=ask)
        return _DemoPermit(self, permit.is_change, permit.ask_sudo)

    async def admit_local(self, command: str) -> None:
        await require_consent(self.access, [THIS_MACHINE], command)


@dataclass(frozen=True, slots=True)
class _DemoPermit(Permit):
    """A permit that asks when the change is about to enter the audit log, which every change does before it starts."""

    @asynccontextmanager
    async def record(
        self,
        kind: str,
        what: str,
        nodes: Sequence[Node],
        *,
        witness: bool = True,
        masters: ControlMasters | None = None,
    ) -> AsyncIterator[dict[str, object]]:
        real_names = [node.name for node in nodes if not is_simulated(node)]
        if self.is_change and real_names:
            await require_consent(self._gate.access, real_names, f"{kind}: {what}")
        async with Permit.record(self, kind, what, nodes, witness=witness, masters=masters) as statuses:
            yield statuses
