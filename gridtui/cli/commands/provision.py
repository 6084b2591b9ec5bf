"""`gridtui provision`: set up new machines as grid nodes."""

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
    from collections.abc import Sequence

    from ...fleet.core import FleetCore
    from ...provision import PresentedHostKey, ProvisionPlan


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
    """Set up new machines as grid nodes: log in, install your key and Python, run the profile's playbooks, and check the result.

    Before any change, it prints what each node will lose, and asks on a terminal. Completed steps are skipped, so the same command resumes after a failure or an interruption.

    Exit status: 0 all ready, 1 failed on a node, 2 usage error, 3 no nodes selected, 4 unreachable node, 130 interrupted.
    """
    fleet = context.prompting_fleet()
    if values["host_keys"]:
        ssh = replace(fleet.settings.ssh, host_keys=values["host_keys"])
        fleet.access.settings = replace(fleet.settings, ssh=ssh)
    return run(_provision(fleet, _build_plan(values), where, exclude, as_json, yes, context.verbosity))


async def _provision(
    fleet: FleetCore, plan: ProvisionPlan, where: str, exclude: str, as_json: bool, yes: bool, verbosity: int
) -> int:
    from ... import provision
    from .. import prompts, provision_output

    names = await choose_nodes(fleet, where, exclude)
    terminal = prompts.has_terminal()
    dry = plan.dry_run
    if not dry and not confirm_nodes(fleet, names, "Provision", is_selected=bool(where or exclude), yes=yes):
        output.note("nothing was done")
        return exits.INTERRUPTED

    board = provision_output.ProvisionBoard(names)
    interrupts = InterruptHandler("waiting for the current step to finish", board.clear)
    stop = interrupts.stop

    async def confirm_host_keys(host_keys: Sequence[PresentedHostKey]) -> bool:
        board.clear()
        provision_output.print_host_keys(host_keys)
        question = f"Trust all {len(host_keys)} host keys?" if len(host_keys) > 1 else "Trust this host key?"
        return await prompts.confirm_in_run(question, stop)

    began = time.time()
    start = time.monotonic()
    try:
        outcomes = await fleet.changes.provision(
            plan,
            names=names,
            on_progress=board.on_progress,
            on_result=board.on_result,
            confirm_host_keys=confirm_host_keys if terminal else None,
            stop=stop,
            confirm_losses=partial(confirm_losses, fleet=fleet, stop=stop, ask=not (yes or dry)),
        )
    finally:
        board.clear()
    seconds = time.monotonic() - start
    if as_json:
        provision_output.print_json(outcomes, began, seconds, dry_run=dry)
    elif dry:
        provision_output.print_dry_run(outcomes)
    provision_output.print_summary(outcomes, fleet.nodes, plan.identity, seconds, fleet.fold, verbosity)
    if dry:
        output.note_dry_run()
    if stop.count or any(outcome.cause is Cause.DECLINED for outcome in outcomes.values()):
        return interrupts.status
    results = outcomes.values()
    if any(outcome.status is provision.ProvisionStatus.UNREACHABLE for outcome in results):
        return exits.UNREACHABLE
    return exits.OK if all(outcome.ok for outcome in results) else exits.FAILED


def _build_plan(values: dict[str, Any]) -> ProvisionPlan:
    """Build the plan. Prompts for passwords now, so that the run needs no attention later."""
    from ... import provision

    login = "password of the first login"
    root = "sudo or su password"
    password = passwords.read_password(login, values["ask_password"], values["password_fd"], "--password-fd")
    become = passwords.read_password(
        root, values["ask_become_pass"], values["become_password_fd"], "--become-password-fd"
    )
    return provision.ProvisionPlan(
        user=values["user"],
        key=values["key"],
        password=provision.Password(password, f"the {login}") if password else provision.Password(),
        become=provision.Password(become, f"the {root}") if become else None,
        become_method=values["become_method"],
        fingerprints=values["fingerprints"],
        profile=values["profile"],
        dry_run=values["dry_run"],
        again=values["again"],
        fanout=values["fanout"] or provision.FANOUT,
    )
