"""`gridtui updates` and `gridtui reboot`.

A report (`NodeUpdates`) says which updates are pending on one node, and how its last upgrade went. Its field `pending`
is None if the node could not be asked. `options` are the options of a command, by their names in click.

`fleet.fold` shortens a list of node names, as in `web[1-3]`.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import clean, duration
from .. import output
from ..base import CliContext, selection_options, subcommand
from ..fixes import format_command
from ..operations import open_fleet, plan_options, print_document, run_operation, run_with_plan

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ops.updates import NodeUpdates
    from ...ops.upgrade_results import UpgradeOutcome

RECENT = 86400.0
"""Seconds for which the details of a successful upgrade are listed."""


@subcommand("updates")
@selection_options
@click.option("--refresh", is_flag=True, help="Download the package lists first. Needs root.")
@click.option("--security", is_flag=True, help="List or install only security updates.")
@click.option("--apply", is_flag=True, help="Refresh the lists, show the plan, ask, and install the updates.")
@click.option("--reboot", is_flag=True, help="Also upgrade GPU drivers, and reboot free nodes that need it.")
@click.option("--batch", metavar="SIZES", help="Upgrade in these batches; the last size repeats.  [default: 1,25%]")
@plan_options
def updates_command(context: CliContext, **options: Any) -> int:
    """List pending updates by node and by package, or install them. Supports apt and dnf.

    --apply upgrades one node first, then the others in batches, and stops if a node gains a problem. Its plan names
    what will be restarted or removed. It holds a package that would end a job, keeps edited configuration files, and
    goes on by itself on a node that loses the connection.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    if options["apply"]:
        return _install_updates(context, options)
    for name in ("reboot", "batch", "dry_run", "yes"):
        if options[name]:
            flag = "--" + name.replace("_", "-")
            raise UsageError(f"{flag} needs --apply")
    return _list_updates(context, options)


def _list_updates(context: CliContext, options: Mapping[str, Any]) -> int:
    """Ask the selected nodes for their updates, print them, and return the exit status."""
    from ...ops.updates import ListUpdates, NodeUpdates, RefreshUpdates

    fleet = open_fleet(context, options)
    operation = RefreshUpdates() if options["refresh"] else ListUpdates()
    ending = run_operation(
        fleet, operation, options, on_selected=lambda names: output.progress(f"asking {fleet.fold(names)}")
    )

    reports = {name: NodeUpdates.from_outcome(outcome) for name, outcome in ending.outcomes.items()}
    if options["as_json"]:
        print_document([_encode_updates(report, options["security"]) for report in reports.values()])
    else:
        _print_updates(context, fleet, reports, options["security"])
    # A report has a `cause` if something has failed, and `broken` packages if an upgrade was interrupted.
    has_problem = any(report.cause or report.broken for report in reports.values())
    return ending.choose_status(is_ok=not has_problem)


def _install_updates(context: CliContext, options: Mapping[str, Any]) -> int:
    """Show the plan, ask, install the updates, and return the exit status."""
    from ...ops.upgrades import BATCHES, InstallUpdates
    from ...playbooks import batches

    sizes = BATCHES if options["batch"] is None else batches.parse(options["batch"])
    operation = InstallUpdates(
        security=options["security"], reboot=options["reboot"], batches=sizes, refresh=options["refresh"]
    )
    note = "dry run: only the package lists were refreshed" if options["refresh"] else output.DRY_RUN_NOTE
    return run_with_plan(open_fleet(context, options), operation, options, _encode_upgrade, dry_run_note=note)


@subcommand("reboot", changes=True)
@selection_options
@click.option("--when-free", is_flag=True, help="Wait for nodes that are in use, instead of skipping them.")
@click.option("--force", is_flag=True, help="Also reboot nodes that are in use.")
@plan_options
def reboot_command(context: CliContext, when_free: bool, force: bool, **options: Any) -> int:
    """Reboot nodes one at a time: drain, mute, reboot and check each. `gridtui reboot reboot=1` takes those that need
    it.

    Nodes that are in use are skipped and named. Gateways go last. The first node that fails, or gains a problem, stops
    the rest.

    Exit status: 0 all rebooted, 1 a node was skipped or failed, 2 usage error, 3 nothing selected, 4 node unreachable,
    130 interrupted.
    """
    from ...ops.reboots import Reboot, RebootResult

    if not options["where"]:
        raise UsageError("select the nodes to reboot", hint="`reboot=1` selects those that need it, and `@*` all")
    if when_free and force:
        raise UsageError("cannot combine --when-free and --force")
    operation = Reboot(when_free=when_free, force=force)
    fleet = open_fleet(context, options)
    return run_with_plan(fleet, operation, options, lambda outcome: asdict(RebootResult.from_outcome(outcome)))


def _encode_updates(report: NodeUpdates, only_security: bool = False) -> dict[str, object]:
    """Return the JSON of one node's updates. What is unknown is None."""
    pending = report.pending
    # If the package lists are old or incomplete, a count of 0 may be wrong. `count` then leaves that key out.
    counts = pending.count() if pending else {}
    warning = pending.warning if pending else ""
    packages = [package for package in report.packages if package.security or not only_security]
    return {
        "node": report.node,
        "status": report.status,
        "error": report.error or warning,
        "manager": pending.system.manager if pending else None,
        "updates": int(counts["updates"]) if "updates" in counts else None,
        "security": int(counts["updates.security"]) if "updates.security" in counts else None,
        "lists_age": pending.system.age if pending else None,
        "lists_old": pending.system.has_old_lists if pending else None,
        "needs_reboot": bool(report.reboot) if pending else None,
        "broken": list(report.broken),
        "packages": [asdict(package) for package in packages],
        "last_upgrade": asdict(report.last) if report.last else None,
    }


def _encode_upgrade(outcome: UpgradeOutcome) -> dict[str, object]:
    """Return the JSON of one node's upgrade: the latest known state of its updates, the plan, and what was done."""
    from ...ops.updates import NodeUpdates
    from ...ops.upgrade_results import UpgradeResult

    result = UpgradeResult.from_outcome(outcome)
    plan = result.plan
    empty_report = NodeUpdates(result.node, outcome.status)
    report_before = plan.before if plan else empty_report
    latest_report = result.after or report_before
    recorded = result.outcome  # what the node itself has recorded of this upgrade
    planned = plan.install if plan else ()
    not_upgraded = plan.left if plan else ()  # held, kept back, or a driver
    return _encode_updates(latest_report) | {
        "status": result.status,
        "error": result.error,
        "needs_reboot": result.needs_reboot if plan else None,
        "plan": [asdict(package) for package in planned],
        "not_upgraded": [asdict(package) for package in not_upgraded],
        "interruptions": asdict(plan.interruptions) if plan else None,
        "changes": [asdict(change) for change in recorded.changes],
        "kept_files": list(recorded.kept_files),
        "reboot": asdict(result.reboot) if result.reboot else None,
    }


def _print_updates(
    context: CliContext, fleet: FleetCore, reports: Mapping[str, NodeUpdates], only_security: bool
) -> None:
    """Print a table of packages, a table of nodes, the notable last upgrades, and fixes."""
    _print_packages(fleet, reports, only_security)
    head = ("NODE", "UPDATES", "SECURITY", "HELD", "KEPT BACK", "REBOOT", "LISTS", "NOTE")
    output.table(head, [_format_node(name, report) for name, report in reports.items()], right=(1, 2, 3, 4, 6))
    for name, report in reports.items():
        _print_last_upgrade(name, report)
    output.flush()
    _print_fixes(context, fleet, reports)


def _print_packages(fleet: FleetCore, reports: Mapping[str, NodeUpdates], only_security: bool) -> None:
    """Print one row for each pending update, with all nodes that lack it."""
    from ...ops.upgrade_results import group_packages

    rows = []
    for package, nodes in group_packages(reports.values()):
        if package.security or not only_security:
            kind = "security" if package.security else ""
            rows.append((package.name, package.old, package.new, kind, package.state, fleet.fold(nodes)))
    if rows:
        output.table(("PACKAGE", "INSTALLED", "AVAILABLE", "KIND", "STATE", "NODES"), rows)
        output.data("")


def _format_node(name: str, report: NodeUpdates) -> tuple[str, ...]:
    """Return a node's row in the table of nodes.

    In the cells for held and kept-back packages and for the reboot, a dash means "none", and an empty cell "unknown".
    """
    held = ""
    kept_back = ""
    reboot = ""
    if report.pending:
        held = str(report.count("held") or "-")
        kept_back = str(report.count("kept-back") or "-")
        reboot = "needed" if report.reboot else "-"
    updates = report.format_count("updates")
    security = report.format_count("updates.security")
    return name, updates, security, held, kept_back, reboot, report.format_age(), report.describe()


def _print_last_upgrade(name: str, report: NodeUpdates) -> None:
    """Describe a node's last finished upgrade, if it is recent or has had a problem."""
    last = report.last
    if not last or last.state == "running":
        return
    age = time.time() - last.time
    went_well = last.state == "ok" and not last.failed_units
    if went_well and age >= RECENT:
        return

    text = f"{name}: last upgrade, {duration(age)} ago: {last.describe()}"
    # If the upgrade has kept an edited `/etc/app.conf`, the list has the package's version: `/etc/app.conf.dpkg-dist`.
    for path in last.kept_files:
        edited_file, _, _suffix = path.rpartition(".")
        text += f"; kept your {edited_file}"
    for restarts in last.interruptions.describe_real_restarts():
        text += f"; {restarts}"
    if last.interruptions.stopped_containers:
        text += f"; containers that did not come back: {', '.join(last.interruptions.stopped_containers)}"
    for ended in last.list_ended():
        text += f"; {ended}"
    output.data(clean(text))


def _print_fixes(context: CliContext, fleet: FleetCore, reports: Mapping[str, NodeUpdates]) -> None:
    """Suggest --refresh for the nodes with old package lists, and --apply for those with broken packages."""
    outdated = []
    broken = []
    for name, report in reports.items():
        if report.pending and report.pending.system.has_old_lists and not report.error:
            outdated.append(name)
        if report.broken:
            broken.append(name)

    for names, option in ((outdated, "--refresh"), (broken, "--apply")):
        if names:
            fix = format_command(context, "updates", fleet.fold(names), option)
            output.note(clean(f"fix: {fix}"))
