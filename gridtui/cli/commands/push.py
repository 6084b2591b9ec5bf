"""`gridtui push`, and the code that it shares with `gridtui pull`.

`values` are the options of the command, by their names in click. A `TransferPlan` says what is copied where.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

import math
import shlex
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from .. import exits, output, passwords
from ..base import CliContext, Duration, Rate, as_json, combine_options, run, selection_options, subcommand
from ..interrupts import InterruptHandler
from ..targets import choose_nodes, confirm_nodes

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...push import TransferOptions, TransferPlan, TransferResult


transfer_options = combine_options(
    click.option("--dry-run", "-n", is_flag=True, help="Show what would change, without changing it."),
    click.option("--bwlimit", type=Rate(), metavar="RATE", help="Limit the rate per node: `500k`, `1.5M/s`."),
    click.option("--bwlimit-all", type=Rate(), metavar="RATE", help="Limit the total rate of all nodes."),
    click.option("--filter", "filters", multiple=True, metavar="RULE", help="Add an rsync filter rule."),
    click.option("--include", multiple=True, metavar="PATTERN", help="Include matches despite --exclude."),
    click.option("--exclude", "patterns", multiple=True, metavar="PATTERN", help="Exclude matching files."),
    click.option("--sudo", is_flag=True, help="Run rsync as root on the nodes."),
    passwords.sudo_options,
    click.option("--chmod", default="", metavar="MODES", help="Set permissions, such as `D755,F644`."),
    click.option("--chown", default="", metavar="USER:GROUP", help="Set the owner and group."),
    click.option("--sparse", "-S", is_flag=True, help="Create sparse files."),
    click.option("--hard-links", "-H", is_flag=True, help="Keep hard links."),
    click.option("--checksum", "-c", is_flag=True, help="Compare contents, not sizes and times."),
    click.option("--compress", "-z", is_flag=True, help="Compress data in transit."),
    click.option("--whole-file", "-W", is_flag=True, help="Send whole files instead of deltas."),
    click.option(
        "-t",
        "--timeout",
        type=Duration(1, 86400),
        metavar="TIME",
        help="Abort a transfer after TIME without data.  [default: 60s]",
    ),
    click.option(
        "--timeout-all",
        type=Duration(0.01, math.inf),
        metavar="TIME",
        help="Stop the whole run after TIME.",
    ),
    click.option(
        "--wait",
        type=Duration(0, math.inf),
        metavar="TIME",
        help="Wait up to TIME for another transfer to the same destination.  [default: 90s]",
    ),
    click.option(
        "--fanout", type=click.IntRange(1), metavar="N", help="Run on at most N nodes at a time.  [default: 16]"
    ),
    click.option(
        "--sftp",
        type=click.Choice(("auto", "never", "only")),
        default="auto",
        help="Use SFTP instead of rsync.  [default: auto, on nodes without rsync]",
    ),
    click.option("--yes", is_flag=True, help="Skip the confirmation for large selections."),
    as_json,
)
"""The options that push and pull share."""


def parse_options(values: dict[str, Any]) -> TransferOptions:
    """Return the options that apply to the transfer of each node. `run_transfer` reads those of the whole run."""
    from ...push import TIMEOUT, WAIT, TransferOptions

    # Reject an option for the sudo password if --sudo is missing.
    passwords.require_sudo(values["sudo"], values["ask_become_pass"], values["become_password_fd"])

    rules = [f"--filter={rule}" for rule in values["filters"]]
    rules += [f"--include={pattern}" for pattern in values["include"]]
    # The values of --exclude are named `patterns`, because `exclude` has the nodes that -x leaves out.
    rules += [f"--exclude={pattern}" for pattern in values["patterns"]]
    return TransferOptions(
        delete=values["delete"],
        dry_run=values["dry_run"],
        rate=values["bwlimit"],
        filters=tuple(rules),
        sudo=values["sudo"],
        chmod=values["chmod"],
        chown=values["chown"],
        sparse=values["sparse"],
        hard_links=values["hard_links"],
        checksum=values["checksum"],
        compress=values["compress"],
        whole_file=values["whole_file"],
        timeout=math.ceil(values["timeout"] or TIMEOUT),
        wait=WAIT if values["wait"] is None else values["wait"],
    )


@subcommand(
    "push",
    short_help="Copy files to many nodes.",
    brief="-i -w -x --dry-run --exclude --delete --sudo --chmod --chown --bwlimit",
    changes=True,
)
@selection_options
@click.option("--delete", is_flag=True, help="Delete remote files that are not in the sources.")
@click.option("--yes-delete", is_flag=True, help="Confirm a dangerous --delete.")
@click.option("--allow-lockout", is_flag=True, help="Copy files that make a login fail, as when revoking a key.")
@click.option(
    "--via",
    type=click.Choice(("star", "peers")),
    default="star",
    help="Send directly to each node (star), or let nodes relay the data (peers).  [default: star]",
)
@transfer_options
@click.argument("paths", nargs=-1, required=True, type=click.UNPROCESSED, metavar="SRC... DEST")
def command(
    context: CliContext, yes_delete: bool, allow_lockout: bool, via: str, paths: Sequence[str], **values: Any
) -> int:
    """Copy files and directories to DEST on the selected nodes with rsync.

    As with rsync, `push site /srv` creates /srv/site, and `push site/ /srv` copies the contents of site into /srv. A
    relative DEST starts at the home directory. If DEST exists, it keeps its owner and mode, as do homes and system
    directories. Repeat an interrupted push to resume it.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...push import TransferPlan, guard

    *sources, destination = paths
    if not sources:
        raise UsageError("push needs at least one SRC and a DEST")
    options = replace(parse_options(values), allow_lockout=allow_lockout)
    via_peers = via == "peers"
    if via_peers and (values["fanout"] or values["bwlimit_all"] or values["sftp"] == "only"):
        raise UsageError("cannot combine --via peers with --fanout, --bwlimit-all or --sftp only")
    plan = TransferPlan(tuple(sources), destination, options=options)

    fleet = context.prompting_fleet()
    _reject_node_in_destination(context, fleet, paths, is_selected=bool(values["where"]))
    guard.check_sources(plan)

    # Dangers are the reasons why this --delete needs a confirmation.
    dangers = [] if yes_delete else guard.find_dangers(plan)
    dangers_to_report: Sequence[str] = []
    if options.dry_run:
        dangers_to_report = dangers
    elif dangers:
        _confirm_delete(plan, dangers)

    # With `careful`, each node refuses to delete files that logins or the system depend on. Switch that off if the user
    # has confirmed the deletion, or if a dry run is to show a dangerous one.
    if yes_delete or dangers:
        plan = replace(plan, options=replace(plan.options, careful=False))

    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])
    return run(run_transfer(context, fleet, plan, values, via_peers=via_peers, dangers=dangers_to_report))


def _reject_node_in_destination(
    context: CliContext, fleet: FleetCore, paths: Sequence[str], *, is_selected: bool
) -> None:
    """Raise UsageError for `push file web1:/srv` and `push file /srv web1`, with the corrected command line.

    Both would create a file with the node's name on every node. `paths` are the sources and then the destination.
    `is_selected` says that -w was given; the second form is then accepted.
    """
    from ...exec.misplaced import names_nodes

    destination = paths[-1]
    host, colon, path = destination.partition(":")
    may_be_trailing_node = len(paths) > 2 and not is_selected
    if not (colon or may_be_trailing_node):
        return
    if host.startswith("@"):  # a group
        nodes = host
    else:
        _user, _, nodes = host.rpartition("@")
    if not names_nodes(nodes, fleet.inventory, conditions=False):  # a condition such as `load>1` does not count
        return

    # In the command line, replace `web1:/srv` by `/srv -w web1`, and `web1` by `-w web1`.
    replacement = ["-w", nodes]
    if colon:
        replacement.insert(0, path or "~")
    words = context.arguments
    last_position = max(index for index, word in enumerate(words) if word == destination)
    corrected = [*words[:last_position], *replacement, *words[last_position + 1 :]]
    raise UsageError(
        f"DEST `{destination}` would be a file name and select no nodes (if you mean that, write ./{destination})",
        hint=f"fix: gridtui {shlex.join(corrected)}",
    )


def _confirm_delete(plan: TransferPlan, dangers: Sequence[str]) -> None:
    """Ask for confirmation of a dangerous --delete. Raises UsageError if it is not given."""
    from .. import prompts

    is_confirmed = prompts.has_terminal() and prompts.confirm_by_typing("\n".join(dangers), word=plan.destination)
    if not is_confirmed:
        raise UsageError("; ".join(dangers), hint="add --yes-delete to confirm")


async def run_transfer(
    context: CliContext,
    fleet: FleetCore,
    plan: TransferPlan,
    values: dict[str, Any],
    *,
    via_peers: bool = False,
    dangers: Sequence[str] = (),
) -> int:
    """Run a plan, show progress and results, and return the exit status.

    With `via_peers`, nodes relay the data to each other. `dangers` are the reasons why a --delete would need a
    confirmation; they are given only in a dry run, which reports them.
    """
    from ...push import SftpMode, excludes
    from .. import transfer_output

    excludes.check_excludes(plan)
    if plan.options.delete:
        excludes.check_order(context.arguments)
    names = await choose_nodes(fleet, values["where"], values["exclude"])
    if not _confirm_transfer(fleet, plan, names, values):
        output.note("nothing was transferred")
        return exits.INTERRUPTED

    board = transfer_output.TransferBoard(len(names))
    interrupts = InterruptHandler("repeat the command to resume the transfer", board.clear, hangup=True)
    timestamp = time.time()
    start = time.monotonic()
    try:
        outcomes = await fleet.changes.push(
            plan,
            names=names,
            fanout=values["fanout"],
            timeout=values["timeout_all"],
            rate=values["bwlimit_all"],
            sftp=SftpMode(values["sftp"]),
            via_peers=via_peers,
            on_notice=board.on_note,
            on_progress=board.on_progress if board.enabled else None,
            on_result=board.on_result,
            stop=interrupts.stop,
        )
    finally:
        board.clear()
    seconds = time.monotonic() - start

    if values["as_json"]:
        transfer_output.print_json(plan, outcomes, timestamp, seconds)
    elif plan.options.dry_run:
        transfer_output.print_changes(outcomes.values(), fleet.fold)
    _print_summary(context, fleet, plan, list(outcomes.values()), seconds, dangers)

    if interrupts.stop.count:  # the run was interrupted
        return interrupts.status
    return exits.choose_status({result.status for result in outcomes.values()})


def _print_summary(
    context: CliContext,
    fleet: FleetCore,
    plan: TransferPlan,
    results: list[TransferResult],
    seconds: float,
    dangers: Sequence[str],
) -> None:
    """Print the totals, the fixes for failed nodes, and the remarks of a dry run."""
    from ...push import summary
    from .. import transfer_output

    transfer_output.print_summary(results, seconds, fleet.fold, dry_run=plan.options.dry_run)
    transfer_output.print_fixes(context, results, fleet.fold)
    if dangers:
        listed = "; ".join(dangers)
        output.warning(f"{listed}; the real run needs a confirmation, or --yes-delete")
    if plan.options.dry_run:
        output.note_dry_run()
    elif plan.options.delete:
        unfinished = [result.node for result in results if summary.is_partial(result)]
        if unfinished:
            output.warning(f"{fleet.fold(unfinished)}: the copy is incomplete, and old files may be deleted already")


def _confirm_transfer(fleet: FleetCore, plan: TransferPlan, names: Sequence[str], values: dict[str, Any]) -> bool:
    """Ask the user if the transfer changes many nodes. Return whether to go on."""
    from ...push import Direction

    if plan.direction is not Direction.PUSH or plan.options.dry_run:
        return True
    verb = "Push with --delete" if plan.options.delete else "Push"
    is_selected = bool(values["where"] or values["exclude"])
    action = f"{verb} to {plan.destination!r} on"
    return confirm_nodes(fleet, names, action, is_selected=is_selected, yes=values["yes"])
