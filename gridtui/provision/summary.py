"""The summary of a provisioning run: playbook messages and suggested inventory changes.

The argument `fold` shortens a list of node names to a text such as `web[01-20]`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from .._base.fanout import Fold, format_dry_run_headline, format_failures, format_headline
from ..model import Node
from .model import ProvisionOutcome, ProvisionStatus, StepState

_LABELS = {
    ProvisionStatus.OK: "ready, nothing changed",
    ProvisionStatus.CHANGED: "ready now",
    ProvisionStatus.PLANNED: "ok",
}
"""The wording for each status that is not a failure."""


def headline(outcomes: Sequence[ProvisionOutcome], seconds: float) -> str:
    """Return a run's summary in one line: `3 nodes in 41.2 s: 2 ready now, 1 failed`."""
    changing = {outcome.node for outcome in outcomes if _would_change(outcome)}
    if changing:
        return format_dry_run_headline(outcomes, seconds, changing, _LABELS)
    return format_headline(outcomes, seconds, _LABELS)


def _would_change(outcome: ProvisionOutcome) -> bool:
    return outcome.ok and any(step.state is StepState.WOULD for step in outcome.steps)


def describe_failures(outcomes: Iterable[ProvisionOutcome], fold: Fold) -> list[tuple[ProvisionStatus, str]]:
    """Return one line per status and error of the nodes that are not ready."""
    return format_failures(outcomes, fold, ok=tuple(_LABELS))


def group_messages(outcomes: Iterable[ProvisionOutcome], fold: Fold) -> list[str]:
    """Return the playbooks' debug messages, grouping nodes with identical text."""
    nodes_by_message: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for outcome in outcomes:
        for step in outcome.steps:
            if step.messages:
                nodes_by_message.setdefault((step.name, step.messages), []).append(outcome.node)

    lines = []
    for (name, texts), nodes in nodes_by_message.items():
        lines.append(f"{name} on {fold(nodes)}:")
        lines += [f"  {text}" for text in texts]
    return lines


def suggest_inventory_changes(
    outcomes: Iterable[ProvisionOutcome], nodes: Mapping[str, Node], key: str, fold: Fold
) -> list[str]:
    """Suggest inventory changes for the ready nodes. `key` is the path from `--key`, or ''."""
    nodes_by_change: dict[str, list[str]] = {}
    for outcome in outcomes:
        if outcome.status in (ProvisionStatus.OK, ProvisionStatus.CHANGED):
            for text in _advice(outcome, nodes[outcome.node], key):
                nodes_by_change.setdefault(text, []).append(outcome.node)
    return [f"{text} for {fold(names)}" for text, names in nodes_by_change.items()]


def _advice(outcome: ProvisionOutcome, node: Node, key: str) -> Iterator[str]:
    """Yield what the user has to do so that later commands can use the logins and the key of this run."""
    inventory_user = node.public("user")  # `node.user`, or `<vault>` if that is encrypted
    # `admin_user` is the login that has provisioned the node. It is empty if ssh_config names that login.
    if outcome.admin_user and outcome.admin_user != inventory_user:
        variable = "ansible_ssh_user" if "ansible_ssh_user" in node.vars else "ansible_user"
        yield f"to run playbooks, put `{variable}: {outcome.admin_user}` into the inventory"
    # `outcome.user` is the login for jobs.
    if outcome.user != outcome.admin_user and not node.job_user:
        yield f"to run jobs without root rights, put `gridtui_job_user: {outcome.user}` into the inventory"
    if key and node.identity != key:  # the inventory names another key file than `--key`, or none
        yield f"put `ansible_ssh_private_key_file: {key}` into the inventory"
    # `become_prompt` names the program that has asked for a password. Later commands ask for it with -K.
    if outcome.become_prompt == "sudo":
        yield "sudo needs a password: add -K to `gridtui playbook run` and `gridtui posture`"
    elif outcome.become_prompt == "su":
        yield "`gridtui playbook run` needs sudo: give the login sudo rights, or use `gridtui provision --again -K`"
