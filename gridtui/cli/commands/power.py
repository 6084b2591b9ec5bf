"""`gridtui wake` and `gridtui sleep`."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import Node
from .. import exits, output, passwords
from ..base import CliContext, Duration, as_json, combine_options, run, selection_options, subcommand
from ..targets import choose_nodes, confirm_nodes

if TYPE_CHECKING:
    from ...ops.network.power import PowerResult, PowerSwitch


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


@subcommand("wake")
@_power_options
def wake_command(context: CliContext, **options: Any) -> int:
    """Wake nodes and wait until they accept a login.

    Wake-on-LAN is sent from this machine or from a running node on the same network, unless the node has a gridtui_wake_command.

    Exits with 0 if all nodes are awake, 1 if some are not, 3 if nothing is selected.
    """
    return _switch(context, lambda switch, node, _: switch.wake(node), **options)


@subcommand("sleep")
@_power_options
@click.option("--off", is_flag=True, help="Power off instead of suspending.")
@click.option("--force", is_flag=True, help="Also if a node is in use, or could not be woken again.")
@passwords.sudo_options
@click.option("--yes", is_flag=True, help="Skip the confirmation for large selections.")
def sleep_command(context: CliContext, off: bool, force: bool, yes: bool, **options: Any) -> int:
    """Suspend nodes, or run their gridtui_sleep_command. They are then asleep, which raises no alert.

    A node stays up if it has a user, a job or load, or if gridtui could not wake it again.

    Exits with 0 if all nodes are asleep, 1 if some are not, 3 if nothing is selected.
    """
    if not options["where"]:
        raise UsageError("select the nodes that are to sleep", hint="gridtui sleep '@*' selects all")

    def sleep(switch: PowerSwitch, node: Node, names: Sequence[str]) -> Awaitable[PowerResult]:
        return switch.sleep(node, off=off, force=force, others=names)

    return _switch(context, sleep, question="" if yes else "Put to sleep", **options)


def _switch(
    context: CliContext,
    act: Callable[[PowerSwitch, Node, Sequence[str]], Awaitable[PowerResult]],
    where: str,
    exclude: str,
    timeout: float,
    dry_run: bool,
    as_json: bool,
    question: str = "",
    ask_become_pass: bool = False,
    become_password_fd: int | None = None,
) -> int:
    import asyncio

    from ...ops.network.power import PowerSwitch

    fleet = context.prompting_fleet()
    if not dry_run:
        fleet.access.require_writable()
    passwords.offer_prompt(fleet, ask_become_pass, become_password_fd)

    async def switch_all() -> int:
        names = await choose_nodes(fleet, where, exclude)
        if question and not confirm_nodes(fleet, names, question, is_selected=True, yes=dry_run):
            return exits.INTERRUPTED
        await asyncio.to_thread(fleet.alerts.store.refresh)
        async with fleet.access.run_scripts() as runner:
            switch, results = PowerSwitch(fleet.access, fleet.alerts, fleet.audit, runner.pool, timeout, dry_run), {}
            switch.runner = runner if fleet.access.ask_sudo else None
            output.progress(f"waiting for {fleet.fold(names)}")
            for done in asyncio.as_completed([act(switch, fleet.nodes[name], names) for name in names]):
                result = await done
                results[result.node] = result
                output.progress("")
                if not as_json:
                    output.data(f"{result.node}: {result.text}")
                    output.flush()
                if waiting := [name for name in names if name not in results]:
                    output.progress(f"waiting for {fleet.fold(waiting)}")
        if as_json:
            output.document({"schema": 1, "time": time.time(), "nodes": [asdict(results[name]) for name in names]})
        return exits.OK if all(result.ok for result in results.values()) else exits.FAILED

    return run(switch_all())
