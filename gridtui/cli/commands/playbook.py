"""`gridtui playbook`: list, run, confirm and roll back Ansible playbooks."""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import compress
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
    from ...playbooks.catalogue import CUTS, REBOOTS, UNDOABLE

    catalogue = playbooks.read(context.settings().playbooks.paths)
    if as_json:
        documents = [_document(playbook) for playbook in catalogue.playbooks.values()]
        output.document({"schema": 1, "playbooks": documents, "warnings": list(catalogue.warnings)})
        return exits.OK
    for text in catalogue.warnings:
        output.warning(text)
    rows = [
        (
            playbook.name,
            "shipped" if playbook.shipped else "own",
            ", ".join(compress((CUTS, REBOOTS, UNDOABLE), (playbook.cuts, playbook.reboots, playbook.undoable))),
            playbook.title,
        )
        for playbook in catalogue.playbooks.values()
    ]
    output.table(("PLAYBOOK", "FROM", "MARKS", "TITLE"), rows)
    return exits.OK


@subcommand("show", short_help="Show a playbook's description and source.")
@click.argument("name")
@as_json
def show(context: CliContext, name: str, as_json: bool) -> int:
    """Show a playbook's description and source. NAME is a name from `gridtui playbook list`, or a path."""
    from ... import playbooks
    from ...model import clean

    playbook = playbooks.read(context.settings().playbooks.paths).find(name)
    if as_json:
        output.document({"schema": 1, **_document(playbook), "description": playbook.description})
        return exits.OK
    output.data(output.styled(f"{playbook.name}: {playbook.title}", "bold"))
    output.data(f"{playbook.path}{' (shipped)' if playbook.shipped else ''}")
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
        raise UsageError(f"cannot read {playbook.path}: {(error.strerror or '').lower()}") from None
    output.data("\n" + "\n".join(clean(line, 1000) for line in text.splitlines()))
    return exits.OK


def _document(playbook: Playbook) -> dict[str, object]:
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

    A change that may cut the link is rolled back by the node unless a new login confirms it. Press Ctrl-C once to stop gracefully, twice to
    stop immediately.

    Exit status: 0 success, 1 failed on a node, 2 usage error, 3 no nodes selected, 4 unreachable node, 130 interrupted.
    """
    from ... import playbooks
    from ...inventory import ansible_cli
    from ...playbooks import variables

    settings = context.settings()
    ansible_options.apply_vault_options(values)
    extra, extra_sources = variables.parse_extra(values["extra"])
    catalogue = playbooks.read(settings.playbooks.paths)
    plan = playbooks.PlaybookPlan(
        tuple(catalogue.find(name) for name in names),
        check=values["check"],
        diff=values["diff"],
        undo=values["undo"],
        batches=playbooks.batches.parse(values["batch"]) if values["batch"] else (),
        window=values["confirm_within"] or playbooks.WINDOW,
        confirm=not values["no_confirm"],
        skip_matching=values["skip_matching"],
        extra=extra,
        extra_sources=extra_sources,
        **ansible_options.build_plan_fields(values),
        forks=values["forks"] or 0,
        strategy=values["strategy"] or "",
        become_password=values["ask_become_pass"] or values["become_password_fd"] is not None,
    )
    if plan.undo and (unsupported := [playbook.name for playbook in plan.playbooks if not playbook.undoable]):
        raise UsageError(
            f"cannot undo {', '.join(unsupported)}: not marked as undoable",
            hint="handle `gridtui_undo` in the playbook and add `# gridtui: can be undone`",
        )
    fleet = context.prompting_fleet()
    limit = set(ansible_cli.list_hosts(fleet.inventory.sources, values["limit"])) if values["limit"] else None
    plan = replace(plan, with_localhost=bool(limit and "localhost" in limit - fleet.nodes.keys()))
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])
    return run(_run(fleet, plan, limit, values, context.verbosity))


async def _run(
    fleet: FleetCore, plan: PlaybookPlan, limit: set[str] | None, values: dict[str, Any], verbosity: int
) -> int:
    from .. import playbook_output, prompts

    where = values["where"]
    exclude = values["exclude"]
    names = [name for name in await fleet.selector.choose(where, exclude) if limit is None or name in limit]
    require_selected(names)
    action = f"Run {'undo ' * plan.undo}{', '.join(playbook.name for playbook in plan.playbooks)} on"
    if not plan.check and not confirm_nodes(
        fleet, names, action, is_selected=bool(where or exclude or limit), yes=values["yes"]
    ):
        output.note("nothing was run")
        return exits.INTERRUPTED
    is_brief = plan.check and not verbosity and all(playbook.shipped for playbook in plan.playbooks)
    board = playbook_output.PlaybookBoard(
        names, fleet.fold, quiet=values["as_json"], is_brief=is_brief, dry_run=plan.check
    )
    interrupts = InterruptHandler("no new tasks will start, and running tasks are interrupted", board.clear)
    stop = interrupts.stop
    began = time.time()
    start = time.monotonic()
    ticking = asyncio.create_task(board.tick())

    async def confirm_pause(prompt: str) -> bool:
        board.flush()
        return await prompts.confirm_in_run(f"{prompt}\nContinue?", stop)

    try:
        result = await fleet.changes.playbook(
            plan,
            names=names,
            on_progress=board.on_progress,
            on_result=board.on_result,
            stop=stop,
            confirm_losses=partial(confirm_losses, fleet=fleet, stop=stop, ask=not (values["yes"] or plan.check)),
            confirm_pause=confirm_pause if prompts.has_terminal() else None,
        )
    finally:
        ticking.cancel()
    seconds = time.monotonic() - start
    board.clear()
    if values["as_json"]:
        playbook_output.print_json(plan, result, board.results, began, seconds)
    elif plan.diff:
        playbook_output.print_diffs(board.results, fleet.fold)
    if result.declined:
        output.note(result.error)
        return interrupts.status
    if result.error:
        output.note(f"{output.styled('error', 'red', sys.stderr)}: {result.error}")
    if not values["as_json"] or not result.error:
        playbook_output.print_summary(result, seconds, fleet.fold, verbosity, dry_run=plan.check)
    if result.forced_task:
        output.note_dry_run("dry run: only tasks with `check_mode: false` can have changed something")
    elif plan.check:
        output.note_dry_run()
    if stop.count:
        return interrupts.status
    return _exit_status(result)


def _exit_status(result: PlaybookResult) -> int:
    from ...playbooks.model import PlaybookStatus

    statuses = [outcome.status for outcome in result.outcomes.values()]
    if any(status in (PlaybookStatus.UNREACHABLE, PlaybookStatus.LOCKED_OUT) for status in statuses):
        return exits.UNREACHABLE
    if result.error:
        return exits.FAILED
    succeeded = all(outcome.cause in (None, Cause.NOT_APPLICABLE) for outcome in result.outcomes.values())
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
    from ...playbooks import artefacts
    from ...playbooks.guard import GuardVerdict

    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet)
    stored = artefacts.find_guarded(run_id)
    if not run_id:
        undo = "the undo of " if stored.undo else ""
        output.note(f"the latest guarded run is {stored.run}: {undo}{', '.join(stored.playbooks)}")
    if verb == "rollback" and len(stored.playbooks) > len(stored.changes):
        output.note("only the guarded playbooks of that run are rolled back; for the others, use --undo")
    names = [name for name in stored.nodes if name in fleet.nodes]
    announce_nodes(fleet, names, is_selected=bool(where or exclude))
    action = fleet.changes.confirm_playbook if verb == "confirm" else fleet.changes.rollback_playbook
    results: Mapping[str, GuardResult] = await action(run_id, where, exclude, password=password)
    if verb == "rollback" and stored.undo and {"firewall", "mesh"}.intersection(stored.playbooks):
        output.note("an undo of firewall or mesh cannot be rolled back; run that playbook again")
    for result in results.values():
        if result.backup:
            output.note(f"{result.node}: the files that had changed since are saved in {result.backup}")
    if as_json:
        entries = [
            {
                "node": result.node,
                "status": result.status,
                "fate": result.status,
                "error": result.error or None,
                "layer": result.layer,
            }
            for result in results.values()
        ]
        output.document({"schema": 1, "results": entries}, ascii_only=True)
    else:
        groups: dict[tuple[str, str], list[str]] = {}
        for result in results.values():
            groups.setdefault((result.status, result.error), []).append(result.node)
        for (status, error), nodes in groups.items():
            text = f"{status}: {fleet.fold(nodes)}"
            output.data(f"{text}: {error}" if error else text)
    if any(result.status is GuardVerdict.LOCKED_OUT for result in results.values()):
        return exits.UNREACHABLE
    wanted = (GuardVerdict.CONFIRMED if verb == "confirm" else GuardVerdict.ROLLED_BACK, GuardVerdict.UNCHANGED)
    return exits.OK if all(result.status in wanted for result in results.values()) else exits.FAILED


@subcommand("runs", short_help="List stored runs, or show one.")
@click.argument("run_id", required=False, default="", metavar="[RUN]")
@as_json
def runs(context: CliContext, run_id: str, as_json: bool) -> int:
    """List stored runs, oldest first. With RUN, show its directory and each node's outcome."""
    from ...inventory import fold
    from ...playbooks import artefacts

    if run_id:
        stored = artefacts.find(run_id)
        outcomes = artefacts.read_raw_outcomes(stored)
        if as_json:
            output.document({"schema": 1, **_run_document(stored), "results": outcomes}, ascii_only=True)
            return exits.OK
        output.note(f"{stored.run}: {', '.join(stored.playbooks)} on {fold(stored.nodes)}; stored in {stored.folder}")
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
        return exits.OK
    stored_runs = artefacts.runs()
    if as_json:
        output.document({"schema": 1, "runs": [_run_document(stored) for stored in stored_runs]}, ascii_only=True)
        return exits.OK
    listed = [
        (
            stored.run,
            time.strftime("%Y-%m-%d %H:%M", time.localtime(stored.time)),
            ",".join(stored.playbooks) + (" (undo)" if stored.undo else "") + (" (check)" if stored.check else ""),
            fold(stored.nodes),
            _format_statuses(stored.outcomes),
        )
        for stored in stored_runs
    ]
    output.table(("RUN", "TIME", "PLAYBOOKS", "NODES", "ENDED"), listed)
    return exits.OK


def _run_document(stored: StoredRun) -> dict[str, object]:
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
    if outcomes is None:
        return "running or killed"
    counts = Counter(outcomes.values())
    return ", ".join(f"{count} {status}" for status, count in sorted(counts.items())) or "nothing"


for part in (list_playbooks, show, run_playbooks, confirm, rollback, runs):
    command.add_command(part)
