"""`gridtui wake` and `gridtui sleep`.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from .. import exits, output, passwords
from ..base import CliContext, Duration, as_json, combine_options, selection_options, subcommand
from ..operations import open_fleet, print_document, run_operation
from ..targets import confirm_nodes

if TYPE_CHECKING:
    from ...ops.operation import Operation
    from ...ops.outcome import Outcome


_power_options = combine_options(
    selection_options,
    click.option(
        "--timeout",
        type=Duration(1),
        default="5m",
        show_default=True,
        metavar="TIME",
        help="Wait this long for each node.",
    ),
    click.option("--dry-run", "-n", is_flag=True, help="Show what would be done, without doing it."),
    as_json,
)


@subcommand("wake", changes=True)
@_power_options
def wake_command(context: CliContext, timeout: float, **options: Any) -> int:
    """Wake nodes and wait until they accept a login.

    Wake-on-LAN is sent from this machine or from a running node on the same network, unless the node has a
    gridtui_wake_command.

    Exits with 0 if all nodes are awake, 1 if some are not, 3 if nothing is selected.
    """
    from ...ops.network.power import Wake

    return _switch_power(context, Wake(timeout), options)


@subcommand("sleep", changes=True)
@_power_options
@click.option("--off", is_flag=True, help="Power off instead of suspending.")
@click.option("--force", is_flag=True, help="Also if a node is in use, or could not be woken again.")
@passwords.sudo_options
@click.option("--yes", is_flag=True, help="Skip the confirmation for large selections.")
def sleep_command(context: CliContext, timeout: float, off: bool, force: bool, yes: bool, **options: Any) -> int:
    """Suspend nodes, or run their gridtui_sleep_command. They are then asleep, which raises no alert.

    A node stays up if it has a user, a job or load, or if gridtui could not wake it again.

    Exits with 0 if all nodes are asleep, 1 if some are not, 3 if nothing is selected.
    """
    from ...ops.network.power import Sleep

    if not options["where"]:
        raise UsageError("select the nodes that are to sleep", hint="gridtui sleep '@*' selects all")
    question = "" if yes else "Put to sleep"
    return _switch_power(context, Sleep(timeout, off=off, force=force), options, question=question)


def _switch_power(context: CliContext, operation: Operation[Any], options: dict[str, Any], question: str = "") -> int:
    """Wake the selected nodes or put them to sleep, and return the exit status.

    One line is printed for each node, as soon as its outcome is known. If the nodes are many, the user must first
    confirm a question that begins with `question`, unless that is empty.

    The operation first inspects each node. That gives its plan, which is an outcome with the status PLANNED if there is
    something to do. `options` are the command's options, by their names in click.
    """
    from ...ops.network.power import PowerResult
    from ...ops.outcome import Status

    fleet = open_fleet(context, options)
    is_dry_run = options["dry_run"]
    waiting: list[str] = []  # the nodes whose line has not been printed yet

    def on_selected(names: Sequence[str]) -> None:
        if question:
            # `yes` skips the question. `is_selected` says that the user chose the nodes, so they need not be announced.
            is_confirmed = confirm_nodes(fleet, names, question, is_selected=True, yes=is_dry_run)
            if not is_confirmed:
                raise click.exceptions.Exit(exits.INTERRUPTED)
        waiting.extend(names)
        output.progress(f"waiting for {fleet.fold(waiting)}")

    def show_outcome(outcome: Outcome[Any]) -> None:
        waiting.remove(outcome.node)
        output.progress("")  # clear the progress line
        if not options["as_json"]:
            output.data(f"{outcome.node}: {operation.describe(outcome)}")
            output.flush()
        if waiting:
            output.progress(f"waiting for {fleet.fold(waiting)}")

    async def show_plans(plans: Sequence[Outcome[Any]]) -> bool:
        """Print the nodes that will not be changed, because `on_result` is not called for them."""
        for plan in plans:
            will_change = plan.status is Status.PLANNED and not is_dry_run
            if not will_change:
                show_outcome(plan)
        return True  # the hook `confirm` could stop the run here, but `on_selected` has already asked

    ending = run_operation(
        fleet, operation, options, on_selected=on_selected, confirm=show_plans, on_result=show_outcome
    )
    outcomes = ending.outcomes.values()
    if options["as_json"]:
        results = [PowerResult.from_outcome(outcome, operation) for outcome in outcomes]
        print_document([asdict(result) for result in results])
    if is_dry_run:
        output.note_dry_run()

    if ending.signal_status:  # a signal has stopped the run
        return ending.signal_status
    return exits.OK if all(outcome.ok for outcome in outcomes) else exits.FAILED
