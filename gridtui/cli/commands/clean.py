"""`gridtui clean`: remove what jobs and the audit log have left on nodes."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from .. import exits, output
from ..base import CliContext, as_json, selection_options, subcommand
from ..operations import run_operation
from ..targets import confirm_nodes

if TYPE_CHECKING:
    from ...exec import ExecResult
    from ...ops.outcome import Outcome


@subcommand("clean", changes=True)
@selection_options
@click.option("--dry-run", "-n", is_flag=True, help="Show what would be removed, without removing it.")
@click.option("--force", is_flag=True, help="Also delete files of ended jobs that nobody has fetched.")
@click.option("--yes", is_flag=True, help="Skip the confirmation for large selections.")
@as_json
def command(context: CliContext, force: bool, yes: bool, as_json: bool, **options: Any) -> int:
    """Remove what jobs and the audit log have left on nodes: the runner, workspaces, cached inputs, Python environments
    and witnessed hashes.

    A node with an active job, or with files that nobody has fetched, stays as it is. So do the nodes that share its
    home. To take back the playbooks too, use `uninstall`.

    The exit status is the same as for `exec`.
    """
    from ...exec import Task, gather
    from ...jobs.cleaning import Clean
    from .. import exec_output

    fleet = context.prompting_fleet()
    timestamp = time.time()
    started = time.monotonic()

    def ask(names: Sequence[str]) -> None:
        """Have the user confirm the selected nodes, if necessary. End the command if the user declines."""
        nonlocal timestamp, started
        if not options["dry_run"]:
            is_selected = bool(options["where"] or options["exclude"])  # else all nodes are meant
            if not confirm_nodes(fleet, names, "Clean", is_selected=is_selected, yes=yes):
                output.note("nothing was removed")
                raise click.exceptions.Exit(exits.INTERRUPTED)
        # The time that the user took to answer does not count.
        timestamp = time.time()
        started = time.monotonic()

    # The job system is passed as a function, so that it is opened only when it is needed.
    operation = Clean(lambda: fleet.jobs, force=force)
    # This selects the nodes by `options`, and runs the operation. `ending` has the outcomes and the exit status.
    ending = run_operation(fleet, operation, options, on_selected=ask)
    seconds = time.monotonic() - started

    results = {name: _to_exec_result(outcome) for name, outcome in ending.outcomes.items()}
    if as_json:
        exec_output.print_json(Task("clean"), results, timestamp, seconds)
    else:
        # Nodes with the same output are printed together.
        groups = gather(_fill_output(result) for result in results.values())
        exec_output.print_groups(groups, fleet.fold)
        output.flush()
    exec_output.print_summary(list(results.values()), seconds, fleet.fold)
    if options["dry_run"]:
        output.note_dry_run()
    return ending.choose_status()


def _to_exec_result(outcome: Outcome[ExecResult]) -> ExecResult:
    """Return a node's outcome as the result of a command, so that it can be printed as `exec` does.

    The outcome already contains such a result, unless the run was stopped before the node had finished.
    """
    from ...exec import ExecResult, ExecStatus
    from ...ops.outcome import Status

    if outcome.value:
        return outcome.value
    if outcome.status is Status.RUNNING:  # `left` says that the command may still be running on the node
        return ExecResult(outcome.node, ExecStatus.CANCELLED, error=outcome.message, left=True)
    return ExecResult(outcome.node, ExecStatus.SKIPPED, error=outcome.message)


def _fill_output(result: ExecResult) -> ExecResult:
    """Give a result that succeeded without any output the text "nothing to remove"."""
    if result.ok and not result.stdout:
        return replace(result, stdout=b"nothing to remove\n")
    return result
