"""Converts what each operation knows about one node into the `Result` of the Python API. grid.py calls these.

Each operation has its own type of outcome, which a `Result` keeps as `details`. The modules of the operations are
imported inside the functions, so that a script loads only those that it uses.
"""

from __future__ import annotations

import posixpath
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from ..errors import Cause
from ..exec import ExecResult
from ..exec.summary import describe_failure
from ..model import State, clean
from .results import Progress, Result

if TYPE_CHECKING:
    from ..monitor.health import NodeReport
    from ..ops.accounts import NodeAccounts
    from ..ops.outcome import Outcome
    from ..ops.reboots import RebootOutcome
    from ..ops.space import SpaceReport
    from ..ops.updates import NodeUpdates
    from ..ops.upgrade_results import UpgradeOutcome
    from ..playbooks import PlaybookOutcome
    from ..provision import ProvisionOutcome
    from ..push import TransferResult
    from .uninstall import Removal


def convert_command(result: ExecResult) -> Result:
    error = "" if result.ok else describe_failure(result)
    return Result(
        node=result.node,
        status=result.status.value,
        ok=result.ok,
        error=error,
        exit=result.exit,
        stdout=result.stdout,
        stderr=result.stderr,
        seconds=result.seconds,
        details=result,
        cause=result.cause,
    )


def convert_transfer(result: TransferResult) -> Result:
    """Convert the result of a push or pull. Its text lists the changed files."""
    listing = "\n".join(result.changes).encode()
    return Result(
        result.node,
        result.status.value,
        result.ok,
        result.error,
        result.exit,
        stdout=listing,
        seconds=result.seconds,
        details=result,
        cause=result.cause,
    )


def convert_health(node: NodeReport) -> Result:
    state = node.verdict.state
    error = "; ".join(reason.text for reason in node.verdict.reasons)
    return Result(node.name, status=state.name.lower(), ok=state is State.OK, error=error, details=node)


def convert_playbook(outcome: PlaybookOutcome) -> Result:
    """Convert the outcome of a playbook run. A node to which the playbook does not apply counts as ok."""
    ok = outcome.cause in (None, Cause.NOT_APPLICABLE)
    cause = None if ok else outcome.cause
    return Result(
        outcome.node, outcome.status.value, ok, outcome.error, seconds=outcome.seconds, details=outcome, cause=cause
    )


def add_run_error(outcome: PlaybookOutcome, error: str) -> PlaybookOutcome:
    """Return a node's outcome with the `error` of the whole playbook run, which may be "".

    Such an error, for example a failed play for localhost, also fails the nodes that were ok. A node that has an error
    of its own keeps it.
    """
    from ..playbooks import PlaybookStatus

    if error and convert_playbook(outcome).ok:
        return replace(outcome, status=PlaybookStatus.FAILED, error=error, cause=Cause.FAILED)
    return replace(outcome, error=outcome.error or error)


def convert_updates(outcome: Outcome[NodeUpdates], security: bool) -> Result:
    """Convert a node's pending updates. The text lists the packages; with `security`, only security updates."""
    from ..ops.updates import NodeUpdates

    updates = NodeUpdates.from_outcome(outcome)
    names = [package.name for package in updates.packages if package.security or not security]

    has_old_lists = updates.pending is not None and updates.pending.system.has_old_lists
    if updates.broken:  # an interrupted upgrade has left packages unconfigured
        status = "failed"
    elif has_old_lists and not updates.error:  # outdated package lists may hide updates
        status = "unknown"
    else:
        status = updates.status.value
    error = "" if status == "ok" else updates.describe()
    return _build_result(outcome, status, ok=status == "ok", error=error, lines=names, details=updates)


def convert_upgrade(outcome: UpgradeOutcome) -> Result:
    """Convert the outcome of an upgrade. The text lists the packages that were changed, or that are planned."""
    from ..ops.upgrade_results import UpgradeResult

    result = UpgradeResult.from_outcome(outcome)
    if result.plan and result.status == "planned":
        names = [package.name for package in result.plan.install]
    else:
        names = [package.name for package in result.outcome.changes]

    error = ""
    if not result.ok:
        error = result.error or result.describe()
    return _build_result(outcome, result.status, result.ok, error, lines=names, details=result)


def convert_reboot(outcome: RebootOutcome) -> Result:
    """Convert the outcome of a reboot. A node that is in use, and was not rebooted, is not ok."""
    from ..ops.reboots import RebootResult

    result = RebootResult.from_outcome(outcome)
    if result.ok:
        return _build_result(outcome, result.status, ok=True, error="", lines=(), details=result)

    # The outcome can be ok although `result` is not: the reboot is planned, but must wait until the node is free.
    # Such an outcome has no cause, and a failed `Result` needs one.
    if outcome.ok:
        outcome = replace(outcome, cause=Cause.IN_USE)
    error = result.error or "; ".join(result.uses)
    return _build_result(outcome, result.status, ok=False, error=error, lines=(), details=result)


def convert_accounts(outcome: Outcome[NodeAccounts]) -> Result:
    """Convert a node's list of accounts. The text has their names."""
    from ..ops.accounts import NodeAccounts

    report = NodeAccounts.from_outcome(outcome)
    names = [account.name for account in report.accounts]
    return _build_result(outcome, outcome.status.value, outcome.ok, report.error, lines=names, details=report)


def convert_space(outcome: Outcome[SpaceReport]) -> Result:
    """Convert the outcome of `du`. Each line of the text has bytes, a tab and a path."""
    from ..ops.outcome import Status

    report = outcome.value
    lines = []
    if report:
        for entry in report.top.list_entries():
            path = clean(posixpath.join(report.path, entry.name))
            lines.append(f"{entry.bytes}\t{path}")

    if report and report.unreadable_count and outcome.ok:
        message = report.describe_unreadable()
        outcome = replace(outcome, status=Status.PARTIAL, cause=Cause.PERMISSION_DENIED, message=message)
    return _build_result(outcome, outcome.status.value, outcome.ok, outcome.message, lines, details=report)


def convert_removal(outcome: Outcome[Removal]) -> Result:
    """Convert the outcome of an uninstall. The text lists what is left on the node."""
    from .uninstall import name_status

    error = "" if outcome.ok else outcome.message
    left = outcome.value.left if outcome.value else ()
    return _build_result(outcome, name_status(outcome), outcome.ok, error, lines=left, details=outcome.value)


def _build_result(
    outcome: Outcome[Any], status: str, ok: bool, error: str, lines: Iterable[str], details: object
) -> Result:
    """Return the `Result` of an operation's outcome, with `lines` as its text."""
    cause = None
    if not ok:
        cause = outcome.cause or Cause.FAILED
    stdout = "\n".join(lines).encode(errors="replace")
    return Result(outcome.node, status, ok, error, stdout=stdout, details=details, cause=cause)


def convert_provisioning(outcome: ProvisionOutcome) -> Result:
    return Result(
        outcome.node,
        outcome.status.value,
        outcome.ok,
        outcome.error,
        seconds=outcome.seconds,
        details=outcome,
        cause=outcome.cause,
    )


def convert_event(event: Any) -> Progress:
    """Convert an event of the monitor, such as a change of state or a reboot."""
    from ..monitor.event_text import explain_event, label_event

    parts = [label_event(event), explain_event(event, time.time())]
    text = ": ".join(part for part in parts if part)
    return Progress(node=event.node or "", kind="event", text=clean(text, 2000), details=event)
