"""`gridtui provision`: set up new machines as grid nodes.

`values` are the options of the command, by their names in click. The board shows the progress of each node.
"""

from __future__ import annotations

import time
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import Cause
from .. import exits, output, passwords
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..interrupts import InterruptHandler
from ..targets import choose_nodes, confirm_losses, confirm_nodes

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from ...fleet.core import FleetCore
    from ...provision import PresentedHostKey, ProvisionOutcome, ProvisionPlan


@subcommand("provision", brief="-i -w -u -k -K --key --profile --dry-run --yes", changes=True)
@selection_options
@click.option("-k", "--ask-password", is_flag=True, help="Ask for the password of the first login, once for all nodes.")
@click.option(
    "--password-fd", type=click.IntRange(0), metavar="N", help="Read that password from file descriptor N, one line."
)
@passwords.sudo_options
@click.option(
    "--become-method",
    type=click.Choice(("auto", "sudo", "su")),
    default="auto",
    show_default=True,
    help="Become root with this method; auto prefers sudo. For su, -K takes root's password.",
)
@click.option("-u", "--user", metavar="U", help="Log in as this user: root or an administrator.")
@click.option("--key", type=click.Path(path_type=Path), metavar="FILE", help="Install and use this SSH key.")
@click.option(
    "--host-keys",
    type=click.Choice(("strict", "accept-new")),
    help="Choose how to treat unknown host keys; `accept-new` pins them without asking.",
)
@click.option(
    "--fingerprints",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Verify host keys against this file, with one `NODE SHA256:...` per line.",
)
@click.option(
    "--profile",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Read each group's playbooks and variables from this file.",
)
@click.option(
    "--fanout",
    type=click.IntRange(1, 256),
    metavar="N",
    help="Prepare N nodes in parallel before the playbooks.  [default: 16]",
)
@click.option("--again", is_flag=True, help="Also run playbooks that were already applied.")
@click.option("--dry-run", is_flag=True, help="Report what would change, without changing it.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@as_json
def command(context: CliContext, where: str, exclude: str, as_json: bool, yes: bool, **values: Any) -> int:
    """Set up new machines as grid nodes: log in, install your key and Python, run the profile's playbooks, and check
    the result.

    Before any change, it prints what each node will lose, and asks on a terminal. Completed steps are skipped, so the
    same command resumes after a failure or an interruption.

    Exit status: 0 all ready, 1 failed on a node, 2 usage error, 3 no nodes selected, 4 unreachable node, 130
    interrupted.
    """
    fleet = context.prompting_fleet()
    if values["host_keys"]:  # the option overrides the setting
        ssh = replace(fleet.settings.ssh, host_keys=values["host_keys"])
        fleet.access.settings = replace(fleet.settings, ssh=ssh)
    plan = _build_plan(values)
    return run(_provision(fleet, plan, where, exclude, as_json, yes, context.verbosity))


async def _provision(
    fleet: FleetCore, plan: ProvisionPlan, where: str, exclude: str, as_json: bool, yes: bool, verbosity: int
) -> int:
    """Select the nodes, provision them, print the results, and return the exit status."""
    from .. import prompts, provision_output

    names = await choose_nodes(fleet, where, exclude)
    has_terminal = prompts.has_terminal()
    is_selected = bool(where or exclude)
    if not plan.dry_run and not confirm_nodes(fleet, names, "Provision", is_selected=is_selected, yes=yes):
        output.note("nothing was done")
        return exits.INTERRUPTED

    board = provision_output.ProvisionBoard(names)
    # From here on, Ctrl-C clears the board, prints this message, and asks the run to end through `stop`.
    interrupts = InterruptHandler("waiting for the current step to finish", clear=board.clear)
    stop = interrupts.stop

    async def confirm_host_keys(host_keys: Sequence[PresentedHostKey]) -> bool:
        board.clear()
        provision_output.print_host_keys(host_keys)
        question = f"Trust all {len(host_keys)} host keys?" if len(host_keys) > 1 else "Trust this host key?"
        return await prompts.confirm_in_run(question, stop)

    # Losses are what a hardening playbook takes away from the nodes. They are printed even if nobody is asked.
    asks_about_losses = not (yes or plan.dry_run)
    started_at = time.time()
    monotonic_start = time.monotonic()
    try:
        outcomes = await fleet.changes.provision(
            plan,
            names=names,
            on_progress=board.on_progress,
            on_result=board.on_result,
            confirm_host_keys=confirm_host_keys if has_terminal else None,
            stop=stop,
            confirm_losses=partial(confirm_losses, fleet=fleet, stop=stop, ask=asks_about_losses),
        )
    finally:
        board.clear()
    seconds = time.monotonic() - monotonic_start

    if as_json:
        provision_output.print_json(outcomes, started_at, seconds, dry_run=plan.dry_run)
    elif plan.dry_run:
        provision_output.print_dry_run(outcomes)
    key_path = plan.identity
    provision_output.print_summary(outcomes, fleet.nodes, key_path, seconds, fleet.fold, verbosity)
    if plan.dry_run:
        output.note_dry_run()
    return _choose_status(outcomes.values(), interrupts)


def _choose_status(outcomes: Collection[ProvisionOutcome], interrupts: InterruptHandler) -> int:
    """Return the exit status. A question that the user has answered with no counts like Ctrl-C."""
    from ...provision import ProvisionStatus

    if interrupts.stop.count or any(outcome.cause is Cause.DECLINED for outcome in outcomes):
        return interrupts.status
    if any(outcome.status is ProvisionStatus.UNREACHABLE for outcome in outcomes):
        return exits.UNREACHABLE
    return exits.OK if all(outcome.ok for outcome in outcomes) else exits.FAILED


def _build_plan(values: dict[str, Any]) -> ProvisionPlan:
    """Build the plan from the options. Prompts for passwords now, so that the run needs no attention later."""
    from ... import provision

    login_label = "password of the first login"
    root_label = "sudo or su password"
    login_password = passwords.read_password(
        login_label, ask=values["ask_password"], descriptor=values["password_fd"], option="--password-fd"
    )
    root_password = passwords.read_password(
        root_label,
        ask=values["ask_become_pass"],
        descriptor=values["become_password_fd"],
        option="--become-password-fd",
    )
    # An empty `Password()` means that there is none. If `become` is None, sudo or su gets the login password.
    login = provision.Password(login_password, what=f"the {login_label}") if login_password else provision.Password()
    become = provision.Password(root_password, what=f"the {root_label}") if root_password else None
    return provision.ProvisionPlan(
        user=values["user"],
        key=values["key"],
        password=login,
        become=become,
        become_method=values["become_method"],
        fingerprints=values["fingerprints"],
        profile=values["profile"],
        dry_run=values["dry_run"],
        again=values["again"],
        fanout=values["fanout"] or provision.FANOUT,
    )
