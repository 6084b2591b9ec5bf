"""Output of `gridtui provision`: progress, host keys, the summary and JSON.

`clean(text, N)` removes control characters, and cuts the text to N characters.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from .._base.fanout import Fold
from ..model import Node, clean
from ..provision import summary
from ..provision.model import ProvisionOutcome, ProvisionStep, StepState
from . import output
from .progress import ProgressBoard, ProgressRow, print_totals

if TYPE_CHECKING:
    from ..provision import PresentedHostKey


_LABELS = {
    StepState.OK: "ok",
    StepState.CHANGED: "changed",
    StepState.WOULD: "would",
    StepState.FAILED: "FAILED",
    StepState.UNREACHABLE: "UNREACHABLE",
    StepState.SKIPPED: "skipped",
}
_STYLES = {StepState.CHANGED: "yellow", StepState.FAILED: "red", StepState.UNREACHABLE: "red"}


class ProvisionBoard(ProgressBoard):
    """Shows each node's current step on a terminal, and otherwise prints one line per finished step."""

    def __init__(self, names: Sequence[str]) -> None:
        super().__init__()
        self._rows: dict[str, ProgressRow] = {}
        self._done: set[str] = set()
        self._total = len(names)
        self._width = max((len(clean(name)) for name in names), default=0)

    def on_progress(self, step: ProvisionStep) -> None:
        """Show the step in its node's row. If no board is drawn, print a line once the step has ended."""
        label = _LABELS.get(step.state, "...")  # only a running step has no label
        text = f"{clean(step.name):10}  {label:8}  {clean(step.text, 300)}".rstrip()
        self._rows[step.node] = ProgressRow(step.node, text, _STYLES.get(step.state, ""))
        if not self.enabled and step.state is not StepState.RUNNING:
            self.note(f"{clean(step.node):{self._width}}  {text}")
        self.update()

    def on_result(self, outcome: ProvisionOutcome) -> None:
        self._done.add(outcome.node)
        self.update()

    def build_rows(self) -> list[ProgressRow]:
        return sorted(self._rows.values(), key=lambda row: row.label in self._done)  # finished nodes come last

    def build_footer(self) -> ProgressRow:
        return ProgressRow("", f"{len(self._done)} of {self._total} nodes")


def print_host_keys(keys: Sequence[PresentedHostKey]) -> None:
    """Print the fingerprints of unknown host keys for the user to verify."""
    output.note("unknown host keys; compare them with the fingerprints on each node's console")
    output.note("(`ssh-keygen -lf /etc/ssh/ssh_host_ed25519_key.pub`):")
    node_width = max(len(clean(key.node)) for key in keys)
    address_width = max(len(clean(key.where)) for key in keys)
    for key in sorted(keys, key=lambda key: key.node):
        node = clean(key.node).ljust(node_width)
        address = clean(key.where).ljust(address_width)
        output.note(f"  {node}  {address}  {key.kind:8}  {key.fingerprint}")


def print_dry_run(outcomes: Mapping[str, ProvisionOutcome]) -> None:
    """Print the steps of a dry run."""
    rows = []
    for outcome in outcomes.values():
        for step in outcome.steps:
            label = _LABELS.get(step.state, str(step.state))
            rows.append((outcome.node, step.name, label, step.text))
    output.table(("NODE", "STEP", "STATE", "DETAILS"), rows)


def print_summary(
    outcomes: Mapping[str, ProvisionOutcome],
    nodes: Mapping[str, Node],
    key: str,
    seconds: float,
    fold: Fold,
    verbosity: int,
) -> None:
    """Print the playbooks' messages, the totals, the failures and suggestions for the inventory, to standard error.

    `key` is the path from `--key`, or "". `fold` writes names as `web[1-3]`. With `verbosity` (-v), the details of each
    failure are printed too.
    """
    results = list(outcomes.values())
    for text in summary.group_messages(results, fold):
        output.note(clean(text, 2000))
    failures = [(status, clean(text, 2000)) for status, text in summary.describe_failures(results, fold)]
    print_totals(summary.headline(results, seconds), failures)
    if verbosity:
        for outcome in results:
            if outcome.evidence:
                output.note(f"  {clean(outcome.node)}: {clean(outcome.evidence)}")
    for text in summary.suggest_inventory_changes(results, nodes, key, fold):
        output.note(clean(text, 1000))


def print_json(outcomes: Mapping[str, ProvisionOutcome], started: float, seconds: float, *, dry_run: bool) -> None:
    """Print the result of `provision --json`."""
    # A loss is something that has worked on a node, and that a playbook takes away.
    losses = []
    for outcome in outcomes.values():
        losses += [asdict(loss) for loss in outcome.losses]
    document = {
        "schema": 1,
        "dry_run": dry_run,
        "time": started,
        "seconds": round(seconds, 6),
        "results": [_encode_outcome(outcome) for outcome in outcomes.values()],
        "losses": losses,
    }
    output.document(document, ascii_only=True)


def _encode_outcome(outcome: ProvisionOutcome) -> dict[str, object]:
    """Return a node's entry in `provision --json`."""
    return {
        "node": outcome.node,
        "status": outcome.status,
        "seconds": round(outcome.seconds, 6),
        "layer": outcome.layer,
        "error": outcome.error or None,
        "evidence": outcome.evidence or None,
        "user": outcome.user or None,
        "admin_user": outcome.admin_user or None,
        "fingerprint": outcome.fingerprint or None,
        "steps": [_encode_step(step) for step in outcome.steps],
    }


def _encode_step(step: ProvisionStep) -> dict[str, object]:
    return {
        "name": step.name,
        "state": step.state,
        "text": step.text,
        "seconds": round(step.seconds, 6),
        "messages": list(step.messages),
    }
