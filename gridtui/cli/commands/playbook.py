"""`gridtui playbook`: list, run, confirm and roll back Ansible playbooks.

A shipped playbook comes with gridtui. A change that may cut the link to a node is guarded: the node rolls it back by
itself unless a new login confirms it in time. `values` are the options of a command, by their names in click.

A plan says which playbooks run, and how. Its `check` is Ansible's word for a dry run. A board shows the progress of a
run. A stored run is the record of an earlier run on this machine.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from ..._base import inputs
from ...errors import Cause, UsageError
from .. import ansible_options, exits, output, passwords
from ..base import CliContext, Duration, as_json, combine_options, run, selection_options, subcommand
from ..interrupts import InterruptHandler
from ..targets import announce_nodes, confirm_losses, confirm_nodes, require_selected

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...playbooks import Playbook, PlaybookPlan, PlaybookResult
    from ...playbooks.artefacts import StoredRun
    from ...playbooks.guard import GuardResult
    from ..playbook_output import PlaybookBoard


@click.group("playbook", invoke_without_command=True)
@click.pass_context
def command(ctx: click.Context) -> None:
    """Run the shipped Ansible playbooks, or your own, on many nodes."""
    if ctx.invoked_subcommand is None:
        output.note(ctx.get_help())
        ctx.exit(exits.USAGE)


@subcommand("list", short_help="List playbooks.")
@as_json
def list_playbooks(context: CliContext, as_json: bool) -> int:
    """List the shipped playbooks and your own (setting `playbooks.paths`)."""
    from ... import playbooks

    catalogue = playbooks.read(context.settings().playbooks.paths)
    if as_json:
        documents = [_encode_playbook(playbook) for playbook in catalogue.playbooks.values()]
        output.document({"schema": 1, "playbooks": documents, "warnings": list(catalogue.warnings)})
        return exits.OK

    for text in catalogue.warnings:
        output.warning(text)
    rows = [_format_playbook(playbook) for playbook in catalogue.playbooks.values()]
    output.table(("PLAYBOOK", "FROM", "MARKS", "TITLE"), rows)
    return exits.OK


def _format_playbook(playbook: Playbook) -> tuple[str, ...]:
    """Return a playbook's row in the list: its name, origin, marks and title."""
    from ...playbooks.catalogue import CUTS, REBOOTS, UNDOABLE

    marks = []
    if playbook.cuts:  # it may cut the link to a node
        marks.append(CUTS)
    if playbook.reboots:
        marks.append(REBOOTS)
    if playbook.undoable:
        marks.append(UNDOABLE)
    origin = "shipped" if playbook.shipped else "own"
    return playbook.name, origin, ", ".join(marks), playbook.title


@subcommand("show", short_help="Show a playbook's description and source.")
@click.argument("name")
@as_json
def show(context: CliContext, name: str, as_json: bool) -> int:
    """Show a playbook's description and source. NAME is a name from `gridtui playbook list`, or a path."""
    from ... import playbooks
    from ...model import clean

    playbook = playbooks.read(context.settings().playbooks.paths).find(name)
    if as_json:
        output.document({"schema": 1, **_encode_playbook(playbook), "description": playbook.description})
        return exits.OK

    output.data(output.styled(f"{playbook.name}: {playbook.title}", "bold"))
    output.data(f"{playbook.path} (shipped)" if playbook.shipped else str(playbook.path))
    if playbook.cuts:
        output.data("May cut the link to a node: runs in batches, and unconfirmed changes roll back automatically.")
    if playbook.reboots:
        output.data("Reboots nodes: waits for their jobs first.")
    if playbook.undoable:
        output.data("Can be undone with --undo.")
    if playbook.description:
        output.data(f"\n{playbook.description}")

    try:
        text = inputs.read_file(playbook.path).decode("utf-8", "replace")
    except OSError as error:
        reason = (error.strerror or "").lower()
        raise UsageError(f"cannot read {playbook.path}: {reason}") from None
    lines = [clean(line, limit=1000) for line in text.splitlines()]
    output.data("\n" + "\n".join(lines))
    return exits.OK


def _encode_playbook(playbook: Playbook) -> dict[str, object]:
    return {
        "name": playbook.name,
        "path": str(playbook.path),
        "title": playbook.title,
        "shipped": playbook.shipped,
        "cuts_the_link": playbook.cuts,
        "reboots_nodes": playbook.reboots,
        "can_be_undone": playbook.undoable,
    }


@subcommand(
    "run",
    short_help="Run playbooks on many nodes.",
    brief="-i -w -x --dry-run --diff --undo -e --tags -K --batch --yes",
    changes=True,
)
@selection_options
@click.option("-C", "--check", is_flag=True, help="Report what would change, without changing it.")
@click.option("-D", "--diff", is_flag=True, help="Show changed lines, grouping nodes with identical diffs.")
@click.option("--undo", is_flag=True, help="Undo the playbook's changes.")
@click.option(
    "-e",
    "--extra",
    "--extra-vars",
    "extra",
    multiple=True,
    metavar="K=V",
    help="Set variables with the highest precedence: `K=V …`, JSON or @FILE. Secrets belong in an encrypted file.",
)
@ansible_options.add_options
@click.option(
    "--confirm-within",
    type=Duration(5, 3600),
    metavar="TIME",
    help="Roll back a change that is unconfirmed after this time.  [default: 60s]",
)
@click.option("--no-confirm", is_flag=True, help="Leave the confirmation to `gridtui playbook confirm`.")
@click.option(
    "--batch",
    metavar="SIZES",
    help="Run in batches, e.g. `1,10%,100%`; the last size repeats.  [default: growing batches for guarded changes]",
)
@click.option("-f", "--forks", type=click.IntRange(1), metavar="N", help="Run on N nodes in parallel.")
@click.option("--strategy", metavar="NAME", help="Use this Ansible strategy plugin.")
@click.option(
    "--skip-matching/--no-skip-matching",
    default=None,
    help="Skip a playbook on nodes where nothing changed since its last run.  [default: shipped playbooks only]",
)
@passwords.sudo_options
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@as_json
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
def run_playbooks(context: CliContext, names: Sequence[str], **values: Any) -> int:
    """Run playbooks on the selected nodes. NAME is a name from `gridtui playbook list`, or a path.

    Before `ssh`, `firewall` or `updates` changes anything, it prints what each node will lose, and asks on a terminal.

    A change that may cut the link is rolled back by the node unless a new login confirms it. Press Ctrl-C once to stop
    gracefully, twice to stop immediately.

    Exit status: 0 success, 1 failed on a node, 2 usage error, 3 no nodes selected, 4 unreachable node, 130 interrupted.
    """
    from ...inventory import ansible_cli

    plan = _build_plan(context, names, values)
    if plan.undo:
        _require_undoable(plan.playbooks)

    fleet = context.prompting_fleet()
    limit = None  # the hosts that Ansible's --limit allows
    if values["limit"]:
        limit = set(ansible_cli.list_hosts(fleet.inventory.sources, values["limit"]))
    # Ansible knows a `localhost` even if the inventory has none. If --limit allows that host, its plays run too.
    with_localhost = limit is not None and "localhost" in limit and "localhost" not in fleet.nodes
    plan = replace(plan, with_localhost=with_localhost)

    # If one of these options is given, read the sudo password now. Otherwise, ask when a node needs it.
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])
    return run(_run(fleet, plan, limit, values, context.verbosity))


def _build_plan(context: CliContext, names: Sequence[str], values: dict[str, Any]) -> PlaybookPlan:
    """Find the playbooks with these names, and combine them with the options of `playbook run`."""
    from ... import playbooks
    from ...playbooks import variables

    settings = context.settings()
    # This may ask for vault passwords. It puts the paths of the password files into the environment, for Ansible.
    ansible_options.apply_vault_options(values)
    # gridtui reads the merged variables of all -e options. Ansible gets their sources: a file or mapping per option.
    extra, extra_sources = variables.parse_extra(values["extra"])
    catalogue = playbooks.read(settings.playbooks.paths)
    has_sudo_password = values["ask_become_pass"] or values["become_password_fd"] is not None
    return playbooks.PlaybookPlan(
        tuple(catalogue.find(name) for name in names),
        check=values["check"],
        diff=values["diff"],
        undo=values["undo"],
        batches=playbooks.batches.parse(values["batch"]) if values["batch"] else (),
        window=values["confirm_within"] or playbooks.WINDOW,  # seconds until an unconfirmed change rolls back
        confirm=not values["no_confirm"],
        skip_matching=values["skip_matching"],
        extra=extra,
        extra_sources=extra_sources,
        **ansible_options.build_plan_fields(values),
        forks=values["forks"] or 0,  # with 0, gridtui chooses the number
        strategy=values["strategy"] or "",
        become_password=has_sudo_password,
    )


def _require_undoable(playbooks: Sequence[Playbook]) -> None:
    """Raise UsageError if any of the playbooks cannot be undone."""
    unsupported = [playbook.name for playbook in playbooks if not playbook.undoable]
    if unsupported:
        names = ", ".join(unsupported)
        raise UsageError(
            f"cannot undo {names}: not marked as undoable",
            hint="handle `gridtui_undo` in the playbook and add `# gridtui: can be undone`",
        )


async def _run(
    fleet: FleetCore, plan: PlaybookPlan, limit: set[str] | None, values: dict[str, Any], verbosity: int
) -> int:
    """Select the nodes, run the plan on them, print the results, and return the exit status.

    `limit` has the hosts that Ansible's --limit allows, or is None without that option.
    """
    from .. import playbook_output, prompts

    names = await fleet.selector.choose(values["where"], values["exclude"])
    if limit is not None:
        names = [name for name in names if name in limit]
    require_selected(names)
    is_selected = bool(values["where"] or values["exclude"] or limit)
    if not _confirm_run(fleet, plan, names, is_selected=is_selected, yes=values["yes"]):
        output.note("nothing was run")
        return exits.INTERRUPTED

    are_all_shipped = all(playbook.shipped for playbook in plan.playbooks)
    is_brief = plan.check and are_all_shipped and not verbosity  # hides the tasks that change nothing and say nothing
    board = playbook_output.PlaybookBoard(
        names, fleet.fold, quiet=values["as_json"], is_brief=is_brief, dry_run=plan.check
    )
    interrupts = InterruptHandler("no new tasks will start, and running tasks are interrupted", board.clear)
    stop = interrupts.stop  # each Ctrl-C makes a request to this object, which the run watches
    began = time.time()
    began_monotonic = time.monotonic()
    redrawing = asyncio.create_task(board.tick())
    # Losses are what a hardening playbook takes away from the nodes. They are printed even if nobody is asked.
    asks_about_losses = not (values["yes"] or plan.check)

    async def confirm_pause(prompt: str) -> bool:
        """Ask whether to go on, when a playbook pauses with a prompt."""
        board.flush()
        return await prompts.confirm_in_run(f"{prompt}\nContinue?", stop)

    try:
        result = await fleet.changes.playbook(
            plan,
            names=names,
            on_progress=board.on_progress,
            on_result=board.on_result,
            stop=stop,
            confirm_losses=partial(confirm_losses, fleet=fleet, stop=stop, ask=asks_about_losses),
            confirm_pause=confirm_pause if prompts.has_terminal() else None,
        )
    finally:
        redrawing.cancel()
    seconds = time.monotonic() - began_monotonic
    board.clear()

    _print_result(fleet, plan, result, board, began, seconds, as_json=values["as_json"], verbosity=verbosity)
    if result.declined or stop.count:  # the user has answered no, or has interrupted the run
        return interrupts.status
    return _choose_status(result)


def _confirm_run(fleet: FleetCore, plan: PlaybookPlan, names: Sequence[str], *, is_selected: bool, yes: bool) -> bool:
    """Ask the user if the nodes are many, unless this is a dry run. Return whether to go on."""
    if plan.check:
        return True
    playbook_names = ", ".join(playbook.name for playbook in plan.playbooks)
    action = f"Run undo {playbook_names} on" if plan.undo else f"Run {playbook_names} on"
    return confirm_nodes(fleet, names, action, is_selected=is_selected, yes=yes)


def _print_result(
    fleet: FleetCore,
    plan: PlaybookPlan,
    result: PlaybookResult,
    board: PlaybookBoard,
    began: float,
    seconds: float,
    *,
    as_json: bool,
    verbosity: int,
) -> None:
    """Print the end of a run: the JSON or the diffs, its error and its summary. `board` has collected the tasks.

    `began` is the start in seconds since the epoch, and `seconds` the duration.
    """
    from .. import playbook_output

    if as_json:
        playbook_output.print_json(plan, result, board.results, began, seconds)
    elif plan.diff:
        playbook_output.print_diffs(board.results, fleet.fold)
    if result.declined:  # the user has answered a question with no
        output.note(result.error)
        return

    if result.error:
        label = output.styled("error", "red", sys.stderr)
        output.note(f"{label}: {result.error}")
    skips_summary = as_json and bool(result.error)
    if not skips_summary:
        playbook_output.print_summary(result, seconds, fleet.fold, verbosity, dry_run=plan.check)
    if result.forced_task:  # a task has run for real in spite of the dry run
        output.note_dry_run("dry run: only tasks with `check_mode: false` can have changed something")
    elif plan.check:
        output.note_dry_run()


def _choose_status(result: PlaybookResult) -> int:
    """Return the exit status of a run. A node to which the playbooks do not apply is no failure."""
    from ...playbooks.model import PlaybookStatus

    outcomes = result.outcomes.values()
    if any(outcome.status in (PlaybookStatus.UNREACHABLE, PlaybookStatus.LOCKED_OUT) for outcome in outcomes):
        return exits.UNREACHABLE
    if result.error:
        return exits.FAILED
    # `cause` is the kind of a node's failure, or None after a success.
    succeeded = all(outcome.cause in (None, Cause.NOT_APPLICABLE) for outcome in outcomes)
    return exits.OK if succeeded else exits.FAILED


_guard_options = combine_options(
    selection_options,
    passwords.sudo_options,
    as_json,
    click.argument("run_id", required=False, default="", metavar="[RUN]"),
)


@subcommand("confirm", short_help="Confirm a run's guarded changes.", changes=True)
@_guard_options
def confirm(context: CliContext, ask_become_pass: bool, become_password_fd: int | None, **values: Any) -> int:
    """Confirm the guarded changes of RUN (default: the latest) over a new login, before they roll back.

    Exit status: as for `playbook run`.
    """
    password = passwords.read_sudo_password(ask_become_pass, become_password_fd)
    return run(_confirm_or_roll_back(context, "confirm", password=password, **values))


@subcommand("rollback", short_help="Roll back a run's guarded changes.", changes=True)
@_guard_options
def rollback(context: CliContext, ask_become_pass: bool, become_password_fd: int | None, **values: Any) -> int:
    """Roll back the guarded changes of RUN (default: the latest), even if they were confirmed.

    Exit status: as for `playbook run`.
    """
    password = passwords.read_sudo_password(ask_become_pass, become_password_fd)
    return run(_confirm_or_roll_back(context, "rollback", password=password, **values))


async def _confirm_or_roll_back(
    context: CliContext, verb: str, run_id: str, where: str, exclude: str, password: str | None, as_json: bool
) -> int:
    """Confirm or roll back the guarded changes of a stored run, and return the exit status.

    `verb` is `confirm` or `rollback`. An empty `run_id` stands for the latest guarded run.
    """
    from ...playbooks import artefacts
    from ...playbooks.guard import GuardVerdict

    is_rollback = verb == "rollback"
    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet)  # lets the fleet ask on the terminal if a node needs a sudo password
    stored = artefacts.find_guarded(run_id)
    if not run_id:
        undo = "the undo of " if stored.undo else ""
        playbook_names = ", ".join(stored.playbooks)
        output.note(f"the latest guarded run is {stored.run}: {undo}{playbook_names}")
    guarded_count = len(stored.changes)  # each guarded playbook makes one guarded change
    has_unguarded_playbooks = len(stored.playbooks) > guarded_count
    if is_rollback and has_unguarded_playbooks:
        output.note("only the guarded playbooks of that run are rolled back; for the others, use --undo")

    # Unless the user has selected nodes, print which ones are affected. The action below finds them by itself.
    nodes_of_run = [name for name in stored.nodes if name in fleet.nodes]
    announce_nodes(fleet, nodes_of_run, is_selected=bool(where or exclude))
    action = fleet.changes.rollback_playbook if is_rollback else fleet.changes.confirm_playbook
    results: Mapping[str, GuardResult] = await action(run_id, where, exclude, password=password)

    has_irreversible_undo = stored.undo and not {"firewall", "mesh"}.isdisjoint(stored.playbooks)
    if is_rollback and has_irreversible_undo:
        output.note("an undo of firewall or mesh cannot be rolled back; run that playbook again")
    _print_guard_results(fleet, results.values(), as_json)

    statuses = {result.status for result in results.values()}
    if GuardVerdict.LOCKED_OUT in statuses:
        return exits.UNREACHABLE
    wanted = GuardVerdict.ROLLED_BACK if is_rollback else GuardVerdict.CONFIRMED
    succeeded = statuses.issubset({wanted, GuardVerdict.UNCHANGED})
    return exits.OK if succeeded else exits.FAILED


def _print_guard_results(fleet: FleetCore, results: Collection[GuardResult], as_json: bool) -> None:
    """Print what has become of the guarded changes on each node. In text, nodes with the same result share a line."""
    for result in results:
        if result.backup:  # a rollback has saved the files that someone had edited after the run
            output.note(f"{result.node}: the files that had changed since are saved in {result.backup}")

    if as_json:
        entries = [
            {
                "node": result.node,
                "status": result.status,
                "fate": result.status,  # the released name of `status`
                "error": result.error or None,
                "layer": result.layer,
            }
            for result in results
        ]
        output.document({"schema": 1, "results": entries}, ascii_only=True)
        return

    groups: dict[tuple[str, str], list[str]] = {}
    for result in results:
        groups.setdefault((result.status, result.error), []).append(result.node)
    for (status, error), nodes in groups.items():
        text = f"{status}: {fleet.fold(nodes)}"
        output.data(f"{text}: {error}" if error else text)


@subcommand("runs", short_help="List stored runs, or show one.")
@click.argument("run_id", required=False, default="", metavar="[RUN]")
@as_json
def runs(context: CliContext, run_id: str, as_json: bool) -> int:
    """List stored runs, oldest first. With RUN, show its directory and each node's outcome."""
    from ...playbooks import artefacts

    if run_id:
        _print_run(artefacts.find(run_id), as_json)
        return exits.OK

    stored_runs = artefacts.runs()
    if as_json:
        output.document({"schema": 1, "runs": [_encode_run(stored) for stored in stored_runs]}, ascii_only=True)
    else:
        rows = [_format_run(stored) for stored in stored_runs]
        output.table(("RUN", "TIME", "PLAYBOOKS", "NODES", "ENDED"), rows)
    return exits.OK


def _print_run(stored: StoredRun, as_json: bool) -> None:
    """Print one stored run, with the outcome on each node."""
    from ...inventory import fold
    from ...playbooks import artefacts

    outcomes = artefacts.read_raw_outcomes(stored)
    if as_json:
        output.document({"schema": 1, **_encode_run(stored), "results": outcomes}, ascii_only=True)
        return

    playbook_names = ", ".join(stored.playbooks)
    output.note(f"{stored.run}: {playbook_names} on {fold(stored.nodes)}; stored in {stored.folder}")
    rows = [
        (
            str(outcome.get("node")),
            str(outcome.get("status")),
            str(outcome.get("changed")),
            str(outcome.get("error") or ""),
        )
        for outcome in outcomes
    ]
    output.table(("NODE", "STATUS", "CHANGED", "ERROR"), rows, right=(2,))


def _format_run(stored: StoredRun) -> tuple[str, ...]:
    """Return a stored run's row in the list."""
    from ...inventory import fold

    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(stored.time))
    playbook_names = ",".join(stored.playbooks)
    if stored.undo:
        playbook_names += " (undo)"
    if stored.check:
        playbook_names += " (check)"
    return stored.run, when, playbook_names, fold(stored.nodes), _format_statuses(stored.outcomes)


def _encode_run(stored: StoredRun) -> dict[str, object]:
    return {
        "run": stored.run,
        "folder": str(stored.folder),
        "time": stored.time,
        "playbooks": list(stored.playbooks),
        "nodes": list(stored.nodes),
        "check": stored.check,
        "undo": stored.undo,
        "outcomes": None if stored.outcomes is None else dict(stored.outcomes),
    }


def _format_statuses(outcomes: Mapping[str, str] | None) -> str:
    """Count the nodes' statuses: `1 failed, 3 ok`. `outcomes` is None for a run that has stored no end."""
    if outcomes is None:
        return "running or killed"
    counts = Counter(outcomes.values())
    return ", ".join(f"{count} {status}" for status, count in sorted(counts.items())) or "nothing"


for part in (list_playbooks, show, run_playbooks, confirm, rollback, runs):
    command.add_command(part)
