"""An operation: something that gridtui does on many nodes, written as one class.

The class says what happens on a node. The executor adds read-only mode, the dry run, the sudo password, the question,
the audit log, batches and Ctrl-C. docs/DEVELOPMENT.md has an example.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import ClassVar, NamedTuple

from .._base.fanout import Fold
from .handles import NodeBatch, NodeHandle
from .outcome import Outcome, Status


class LineKind(Enum):
    """The role of a line in a plan."""

    NODES = auto()
    """It names some nodes, and the following lines belong to them."""
    ITEM = auto()
    NOTE = auto()
    CAUTION = auto()
    """What these nodes will lose or interrupt. Unlike a warning, it makes sense only below their names."""
    WARNING = auto()


class PlanLine(NamedTuple):
    """One line of the plan that the user reads before confirming a change."""

    kind: LineKind
    text: str


class Operation[Value]:
    """The base class of everything that the executor runs on many nodes. Use each instance for only one run.

    An operation that only reads overrides `inspect`. One that changes nodes also overrides `apply`. The outcome of
    `inspect` is then called the node's plan, and a node is due if its plan has work.
    """

    name: ClassVar[str]
    """Its kind in the audit log, usually the name of its command."""
    changes: ClassVar[bool]
    """Whether it can change a node. It is then refused in read-only mode, and written to the audit log."""
    needs_root = False
    """Whether its scripts may run as root."""
    batches: Sequence[str] = ()
    """The sizes of the batches in which the nodes are changed, such as `1` and `25%`. The last size repeats.

    A failure stops the later batches. Without sizes, all nodes are changed at once.
    """
    is_interruptible = False
    """Whether the first stop request cancels `apply`. Otherwise the running nodes finish, until a second request."""
    is_witnessed = True
    """Whether some of the changed nodes store the audit log's new head."""
    halt_message = "stopped after {node}"
    """The message of the nodes that are skipped because `{node}` has failed."""

    # What happens on a node

    async def inspect(self, node: NodeHandle) -> Outcome[Value]:
        """Look at a node, and change nothing. Return the status PLANNED if `apply` has work there."""
        return Outcome(node.name, Status.PLANNED)

    async def apply(self, node: NodeHandle, plan: Outcome[Value]) -> Outcome[Value]:
        """Make the change that `inspect` has planned."""
        raise NotImplementedError

    # For operations whose nodes depend on each other

    async def inspect_all(self, batch: NodeBatch[Value]) -> Sequence[Outcome[Value]]:
        """Return the plans of all nodes, in the order of the results. A GridtuiError refuses the whole run."""
        return await batch.inspect(self.inspect)

    def sort_plans(self, plans: Sequence[Outcome[Value]]) -> Sequence[Outcome[Value]]:
        """Return the plans in the order in which the user reads them, and in which their nodes start."""
        return plans

    def list_due(self, plans: Sequence[Outcome[Value]]) -> list[Outcome[Value]]:
        """Return the plans that have work."""
        return [plan for plan in plans if plan.status is Status.PLANNED]

    async def apply_all(self, batch: NodeBatch[Value]) -> None:
        """Change the nodes of one batch."""
        await batch.apply(self.apply)

    def halts_run(self, outcome: Outcome[Value]) -> bool:
        """Return whether no further node may start after this outcome."""
        return bool(self.batches) and outcome.has_failed

    # What people read

    def describe_change(self, plan: Outcome[Value]) -> str:
        """Return the text for the audit log."""
        return self.name

    def describe(self, outcome: Outcome[Value]) -> str:
        """Return one line about a node."""
        if outcome.ok:
            return outcome.message or outcome.status
        return f"{outcome.status}: {outcome.message}"

    def summarize(self, outcome: Outcome[Value]) -> str:
        """Return the words under which the node is counted, as in `3 nodes: 2 changed, 1 failed`."""
        return outcome.status

    def describe_plans(self, plans: Sequence[Outcome[Value]], fold: Fold) -> list[PlanLine]:
        """Return what the user reads before the question. Nodes with the same plan share their lines.

        `fold` shortens a list of names, as in `web[1-3]`.
        """
        groups: dict[tuple[str, tuple[PlanLine, ...]], list[str]] = {}
        for plan in plans:
            details = tuple(self.list_details(plan))
            headline = self.describe(plan)
            groups.setdefault((headline, details), []).append(plan.node)

        lines = []
        for (headline, details), names in groups.items():
            lines.append(PlanLine(LineKind.NODES, f"{fold(names)}: {headline}"))
            lines += details
        return lines

    def list_details(self, plan: Outcome[Value]) -> list[PlanLine]:
        """Return the lines below a node's line in the plan."""
        return []

    def describe_action(self, plans: Sequence[Outcome[Value]]) -> str:
        """Return the beginning of the question, such as `Reboot`."""
        return self.name.capitalize()
