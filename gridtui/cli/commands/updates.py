"""`gridtui updates` and `gridtui reboot`."""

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

    --apply upgrades one node first, then the others in batches, and stops if a node gains a problem. It keeps edited configuration files,
    removes nothing but the modules of a replaced NVIDIA driver, and goes on by itself on a node that loses the connection.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    if options["apply"]:
        return _install_updates(context, options)
    given = [name for name in ("reboot", "batch", "dry_run", "yes") if options[name]]
    if given:
        raise UsageError(f"--{given[0].replace('_', '-')} needs --apply")
    return _list_updates(context, options)


def _list_updates(context: CliContext, options: Mapping[str, Any]) -> int:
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
    return ending.choose_status(is_ok=not any(report.cause or report.broken for report in reports.values()))


def _install_updates(context: CliContext, options: Mapping[str, Any]) -> int:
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
    """Reboot nodes one at a time: drain, mute, reboot and check each. `gridtui reboot reboot=1` takes those that need it.

    Nodes that are in use are skipped and named. Gateways go last. The first node that fails, or gains a problem, stops the rest.

    Exit status: 0 all rebooted, 1 a node was skipped or failed, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...ops.reboots import Reboot, RebootResult

    if not options["where"]:
        raise UsageError("select the nodes to reboot", hint="`reboot=1` selects those that need it, and `@*` all")
    if when_free and force:
        raise UsageError("cannot combine --when-free and --force")
    operation = Reboot(when_free=when_free, force=force)
    fleet = open_fleet(context, options)
    return run_with_plan(fleet, operation, options, lambda outcome: asdict(RebootResult.from_outcome(outcome)))


def _encode_updates(report: NodeUpdates, security: bool = False) -> dict[str, object]:
    pending = report.pending
    counts = pending.count() if pending else {}
    return {
        "node": report.node,
        "status": report.status,
        "error": report.error or (pending.warning if pending else ""),
        "manager": pending and pending.system.manager,
        "updates": int(counts["updates"]) if "updates" in counts else None,
        "security": int(counts["updates.security"]) if "updates.security" in counts else None,
        "lists_age": pending and pending.system.age,
        "lists_old": pending and pending.system.has_old_lists,
        "needs_reboot": pending and bool(report.reboot),
        "broken": list(report.broken),
        "packages": [asdict(package) for package in report.packages if package.security or not security],
        "last_upgrade": report.last and asdict(report.last),
    }


def _encode_upgrade(outcome: UpgradeOutcome) -> dict[str, object]:
    from ...ops.updates import NodeUpdates
    from ...ops.upgrade_results import UpgradeResult

    result = UpgradeResult.from_outcome(outcome)
    plan = result.plan
    before = plan.before if plan else NodeUpdates(result.node, outcome.status)
    return _encode_updates(result.after or before) | {
        "status": result.status,
        "error": result.error,
        "needs_reboot": plan and result.needs_reboot,
        "plan": [*map(asdict, plan.install if plan else ())],
        "not_upgraded": [*map(asdict, plan.left if plan else ())],
        "changes": [*map(asdict, result.outcome.changes)],
        "kept_files": list(result.outcome.kept_files),
        "reboot": result.reboot and asdict(result.reboot),
    }


def _print_updates(context: CliContext, fleet: FleetCore, reports: Mapping[str, NodeUpdates], security: bool) -> None:
    from ...ops.upgrade_results import group_packages

    packages = [
        (package.name, package.old, package.new, "security" * package.security, package.state, fleet.fold(nodes))
        for package, nodes in group_packages(reports.values())
        if package.security or not security
    ]
    if packages:
        output.table(("PACKAGE", "INSTALLED", "AVAILABLE", "KIND", "STATE", "NODES"), packages)
        output.data("")
    rows = [
        (
            name,
            report.format_count("updates"),
            report.format_count("updates.security"),
            *(str(report.count(state) or "-") * bool(report.pending) for state in ("held", "kept-back")),
            ("needed" if report.reboot else "-") * bool(report.pending),
            report.format_age(),
            report.describe(),
        )
        for name, report in reports.items()
    ]
    output.table(("NODE", "UPDATES", "SECURITY", "HELD", "KEPT BACK", "REBOOT", "LISTS", "NOTE"), rows, (1, 2, 3, 4, 6))
    for name, report in reports.items():
        last = report.last
        if last and last.state != "running":
            age = time.time() - last.time
            if age < RECENT or last.state != "ok" or last.failed_units:
                kept = "".join(f"; kept your {path.rpartition('.')[0]}" for path in last.kept_files)
                output.data(clean(f"{name}: last upgrade, {duration(age)} ago: {last.describe()}{kept}"))
    output.flush()
    old = [
        name
        for name, report in reports.items()
        if report.pending and report.pending.system.has_old_lists and not report.error
    ]
    broken = [name for name, report in reports.items() if report.broken]
    for names, option in ((old, "--refresh"), (broken, "--apply")):
        if names:
            output.note(clean(f"fix: {format_command(context, 'updates', fleet.fold(names), option)}"))
