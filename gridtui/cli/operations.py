"""Run an operation, such as a reboot, from the command line.

This handles the selection, Ctrl-C, the plan and its confirmation, the progress and the exit status. A plan says what
the operation would do on one node. A node is "due" if its plan has something to do.

`options` are the values of the command's options by name; `where` is -w, and `exclude` is -x. `output.progress("")`
clears the progress line, and `fleet.fold` writes names as `web[1-3]`.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import click

from ..errors import UsageError
from ..model import clean, duration
from . import exits, output, passwords
from .base import CliContext, as_json, combine_options, run_and_close
from .targets import choose_nodes

if TYPE_CHECKING:
    from .._base.fanout import Stop
    from ..fleet.core import FleetCore
    from ..ops.operation import Operation
    from ..ops.outcome import Outcome


plan_options = combine_options(
    click.option("--dry-run", "-n", is_flag=True, help="Only show the plan."),
    click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
    passwords.sudo_options,
    as_json,
)
"""The options that `run_with_plan` reads, besides the selection."""


@dataclass(frozen=True, slots=True)
class Ending[Value]:
    """How a run has ended."""

    outcomes: Mapping[str, Outcome[Value]]
    signal_status: int | None
    """The exit status, if a signal has stopped the run."""

    def choose_status(self, *, is_ok: bool | None = None) -> int:
        """Return the exit status. By default, it is 0 if all outcomes are ok."""
        if self.signal_status:
            return self.signal_status
        outcomes = self.outcomes.values()
        if is_ok is None:
            is_ok = all(outcome.ok for outcome in outcomes)
        return exits.choose_status({outcome.status for outcome in outcomes}, is_ok=is_ok)


def open_fleet(context: CliContext, options: Mapping[str, Any]) -> FleetCore:
    """Open the fleet, with the sudo password of `passwords.sudo_options` if the command has them."""
    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet, options.get("ask_become_pass", False), options.get("become_password_fd"))
    return fleet


def run_operation[Value](
    fleet: FleetCore,
    operation: Operation[Value],
    options: Mapping[str, Any],
    *,
    on_selected: Callable[[Sequence[str]], object] | None = None,
    stop: Stop | None = None,
    **hooks: Any,
) -> Ending[Value]:
    """Run an operation on the nodes that `options` select, and then close the fleet.

    `on_selected` gets the names before the operation starts, and may end the command by raising. `stop` gets a request
    at each Ctrl-C. `hooks` are the callbacks of `OperationExecutor.run`, such as `confirm` and `on_result`.
    """
    from .interrupts import InterruptHandler

    async def work() -> Ending[Value]:
        names = await choose_nodes(fleet, options["where"], options["exclude"])
        if on_selected:
            on_selected(names)
        # A closed terminal must not end the process at once, or a node would stay drained.
        interrupts = InterruptHandler("no further node is started", hangup=True, stop=stop)
        dry_run = options.get("dry_run", False)
        try:
            outcomes = await fleet.operations.run(operation, names, dry_run=dry_run, stop=interrupts.stop, **hooks)
        finally:
            output.progress("")
        signal_status = interrupts.status if interrupts.stop.count else None  # None if no stop was requested
        return Ending(outcomes, signal_status)

    return run_and_close(fleet, work())


def run_with_plan[Value](
    fleet: FleetCore,
    operation: Operation[Value],
    options: Mapping[str, Any],
    encode: Callable[[Outcome[Value]], object],
    *,
    dry_run_note: str = output.DRY_RUN_NOTE,
) -> int:
    """Show the plan of a change, ask, and report each node. `encode` gives a node's JSON. Return the exit status."""
    dialogue = _Dialogue(fleet, operation, options)
    ending = run_operation(
        fleet,
        operation,
        options,
        on_selected=lambda names: output.progress(f"asking {fleet.fold(names)}"),
        stop=dialogue.stop,
        confirm=dialogue.confirm,
        on_step=dialogue.show_step,
        on_result=dialogue.show_result,
    )
    if not dialogue.is_confirmed:
        output.note("nothing was started")
        return ending.signal_status or exits.INTERRUPTED
    outcomes = list(ending.outcomes.values())
    if options["as_json"]:
        print_document([encode(outcome) for outcome in outcomes], dry_run=options["dry_run"])
    dialogue.show_totals(outcomes)
    if options["dry_run"]:
        output.note_dry_run(dry_run_note)
    return ending.choose_status()


def print_document(nodes: Sequence[object], *, ascii_only: bool = False, **fields: object) -> None:
    """Print the JSON of an operation: one entry for each node."""
    output.document({"schema": 1, "time": time.time(), **fields, "nodes": nodes}, ascii_only=ascii_only)


class _Dialogue[Value]:
    """Shows a plan, asks, and reports the progress. With `--json`, all of that goes to standard error."""

    def __init__(self, fleet: FleetCore, operation: Operation[Value], options: Mapping[str, Any]) -> None:
        from .._base.fanout import Stop

        self._fleet = fleet
        self._operation = operation
        self._is_dry_run = options["dry_run"]
        self._must_ask = not options["yes"]
        self._as_json = options["as_json"]
        self._started: float | None = None
        """When the change began. It stays None if nothing is changed."""
        self.stop = Stop()
        self.is_confirmed = False

    async def confirm(self, plans: Sequence[Outcome[Value]]) -> bool:
        """Show the plans, and ask the user unless `--yes` was given or nothing is to be done.

        Return whether to go on.
        """
        if not (self._as_json and self._is_dry_run):  # the JSON of a dry run already contains the plans
            self._show_plans(plans)
        due = [plan.node for plan in self._operation.list_due(plans)]
        if due and not self._is_dry_run:
            if self._must_ask and not await self._ask(plans, due):
                return False
            self._started = time.monotonic()
        self.is_confirmed = True
        return True

    def _show_plans(self, plans: Sequence[Outcome[Value]]) -> None:
        from ..ops.operation import LineKind

        for kind, text in self._operation.describe_plans(plans, self._fleet.fold):
            self._print(text if kind is LineKind.NODES else f"  {text}")  # details are indented under their nodes

    async def _ask(self, plans: Sequence[Outcome[Value]], due: Sequence[str]) -> bool:
        """Ask whether to change the `due` nodes. Raises UsageError if there is no terminal."""
        from . import prompts

        if not prompts.has_terminal():
            raise UsageError("there is no terminal to confirm this; nothing was started", hint="add --yes")
        question = f"{self._operation.describe_action(plans)} {self._fleet.fold(due)}"
        if self._operation.batches and len(due) > 1:  # the nodes take turns
            question += f", starting with {due[0]}"
        return await prompts.confirm_in_run(f"{question}?", self.stop)

    def show_step(self, node: str, text: str) -> None:
        output.progress("")
        output.note(clean(f"{node}: {text}"))

    def show_result(self, outcome: Outcome[Value]) -> None:
        self._print(f"{outcome.node}: {self._operation.describe(outcome)}")

    def show_totals(self, outcomes: Sequence[Outcome[Value]]) -> None:
        """Print a line such as `3 nodes in 5 s: 2 rebooted, 1 failed`, if the change has started."""
        if self._started is None:
            return
        counts = Counter(map(self._operation.summarize, outcomes))
        parts = ", ".join(f"{count} {words}" for words, count in counts.items())
        nodes = "1 node" if len(outcomes) == 1 else f"{len(outcomes)} nodes"
        elapsed = duration(time.monotonic() - self._started)
        output.note(f"{nodes} in {elapsed}: {parts}")

    def _print(self, line: str) -> None:
        output.progress("")
        write = output.note if self._as_json else output.data
        write(clean(line))
        output.flush()
