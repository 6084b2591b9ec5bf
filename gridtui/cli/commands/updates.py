"""`gridtui updates` and `gridtui reboot`."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...model import clean, duration
from .. import exits, output, passwords, prompts
from ..base import CliContext, as_json, run, selection_options, subcommand
from ..fixes import format_command
from ..interrupts import InterruptHandler
from ..targets import choose_nodes

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...fleet.reboots import RebootResult
    from ...fleet.upgrades import UpgradeOptions, UpgradeResult
    from ...ops.updates import NodeUpdates

RECENT = 86400.0
"""Seconds for which the details of a successful upgrade are listed."""


@subcommand("updates")
@selection_options
@click.option("--refresh", is_flag=True, help="Download the package lists first. Needs root.")
@click.option("--security", is_flag=True, help="List or install only security updates.")
@click.option("--apply", is_flag=True, help="Refresh the lists, show the plan, ask, and install the updates.")
@click.option("--reboot", is_flag=True, help="Also upgrade GPU drivers, and reboot free nodes that need it.")
@click.option("--batch", metavar="SIZES", help="Upgrade in these batches; the last size repeats.  [default: 1,25%]")
@click.option("--dry-run", "-n", is_flag=True, help="Only show the plan.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@passwords.sudo_options
@as_json
def updates_command(context: CliContext, where: str, exclude: str, as_json: bool, **values: Any) -> int:
    """List pending updates by node and by package, or install them. Supports apt and dnf.

    --apply upgrades one node first, then the others in batches, and stops if a node gains a problem. It keeps edited configuration files,
    removes nothing but the modules of a replaced NVIDIA driver, and goes on by itself on a node that loses the connection.

    Exit status: 0 ok, 1 failed on a node, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    from ...fleet import upgrades
    from ...playbooks import batches

    if not values["apply"] and (given := [name for name in ("reboot", "batch", "dry_run", "yes") if values[name]]):
        raise UsageError(f"--{given[0].replace('_', '-')} needs --apply")
    sizes = batches.parse(values["batch"]) if values["batch"] is not None else upgrades.BATCHES
    options = upgrades.UpgradeOptions(values["security"], values["reboot"], sizes, values["dry_run"], values["refresh"])
    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])

    async def work() -> int:
        nodes = await choose_nodes(fleet, where, exclude)
        output.progress(f"asking {fleet.fold(nodes)}")
        if values["apply"]:
            return await _apply(fleet, nodes, options, _Dialogue(options.dry_run, values["yes"], as_json))
        reports = await fleet.updates.list(nodes, refresh=options.refresh)
        output.progress("")
        if as_json:
            _print_document([_encode_updates(report, options.security) for report in reports.values()])
        else:
            _print_updates(context, fleet, reports, options.security)
        is_ok = all(report.status == "ok" and not report.broken for report in reports.values())
        return exits.choose_status({report.status for report in reports.values()}, is_ok=is_ok)

    return run(work())


@subcommand("reboot")
@selection_options
@click.option("--when-free", is_flag=True, help="Wait for nodes that are in use, instead of skipping them.")
@click.option("--force", is_flag=True, help="Also reboot nodes that are in use.")
@click.option("--dry-run", "-n", is_flag=True, help="Only show the plan.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@passwords.sudo_options
@as_json
def reboot_command(
    context: CliContext, where: str, exclude: str, when_free: bool, force: bool, as_json: bool, **values: Any
) -> int:
    """Reboot nodes one at a time: drain, mute, reboot and check each. `gridtui reboot reboot=1` takes those that need it.

    Nodes that are in use are skipped and named. Gateways go last. The first node that fails, or gains a problem, stops the rest.

    Exit status: 0 all rebooted, 1 a node was skipped or failed, 2 usage error, 3 nothing selected, 4 node unreachable, 130 interrupted.
    """
    if not where:
        raise UsageError("select the nodes to reboot", hint="`reboot=1` selects those that need it, and `@*` all")
    if when_free and force:
        raise UsageError("cannot combine --when-free and --force")
    fleet = context.prompting_fleet()
    passwords.offer_prompt(fleet, values["ask_become_pass"], values["become_password_fd"])

    async def work() -> int:
        nodes = await choose_nodes(fleet, where, exclude)
        dialogue = _Dialogue(values["dry_run"], values["yes"], as_json)

        async def confirm(plans: Sequence[RebootResult]) -> bool:
            due = [plan.node for plan in plans if plan.is_due(when_free)]
            lines = [f"{plan.node}: {plan.describe_plan(when_free)}" for plan in plans]
            return await dialogue.confirm(lines, f"Reboot {fleet.fold(due)}" if due else "")

        results = await fleet.reboots.run(
            nodes,
            when_free=when_free,
            force=force,
            dry_run=values["dry_run"],
            confirm=confirm,
            on_step=dialogue.on_step,
            on_result=dialogue.on_result,
            stop=dialogue.stop,
        )
        if results is not None and as_json:
            _print_document([*map(asdict, results.values())], dry_run=values["dry_run"])
        return dialogue.finish(results, lambda result: result.is_due(when_free and values["dry_run"]))

    return run(work())


class _Dialogue:
    """Shows a plan, asks, and reports the progress."""

    def __init__(self, dry_run: bool, yes: bool, as_json: bool) -> None:
        self._dry_run, self._yes, self.as_json = dry_run, yes, as_json
        self._interrupts = InterruptHandler("no further node is started", hangup=True)  # a node must not stay drained
        self.stop = self._interrupts.stop
        self._steps: dict[str, str] = {}
        self._started = 0.0

    def _print(self, line: str) -> None:
        output.progress("")
        (output.note if self.as_json else output.data)(clean(line))
        output.flush()

    async def confirm(self, lines: Iterable[str], question: str) -> bool:
        """Without a question, there is nothing to do."""
        for line in () if self.as_json and self._dry_run else lines:
            self._print(line)
        if question and not (self._dry_run or self._yes):
            if not prompts.has_terminal():
                raise UsageError("there is no terminal to confirm this; nothing was started", hint="add --yes")
            if not await prompts.confirm_in_run(f"{question}?", self.stop):
                return False
        self._started = time.monotonic() if question and not self._dry_run else 0.0
        return True

    def on_step(self, node: str, text: str) -> None:
        if self._steps.get(node) != text:
            self._steps[node] = text
            output.progress("")
            output.note(clean(f"{node}: {text}"))

    def on_result(self, result: RebootResult | UpgradeResult) -> None:
        self._print(f"{result.node}: {result.describe()}")

    def finish(
        self,
        results: Mapping[str, Any] | None,
        is_ok: Callable[[Any], bool] = lambda result: result.ok,
        summarize: Callable[[Any], str] = lambda result: result.status,
    ) -> int:
        output.progress("")
        if results is None:
            output.note("nothing was started")
            return self._interrupts.status
        if self._started:
            counts = Counter(map(summarize, results.values()))
            parts = ", ".join(f"{count} {status}" for status, count in counts.items())
            output.note(
                f"{len(results)} node{'s' * (len(results) > 1)} in {duration(time.monotonic() - self._started)}: {parts}"
            )
        if self.stop.count:
            return self._interrupts.status
        statuses = {result.status for result in results.values()}
        return exits.choose_status(statuses, is_ok=all(map(is_ok, results.values())))


async def _apply(fleet: FleetCore, nodes: Sequence[str], options: UpgradeOptions, dialogue: _Dialogue) -> int:
    from ...fleet.upgrades import describe_plans

    async def confirm(plans: Sequence[UpgradeResult]) -> bool:
        lines = [f"{'  ' * (kind != 'nodes')}{text}" for kind, text in describe_plans(plans, fleet.fold)]
        due = [plan.node for plan in plans if plan.is_due]
        first = f", starting with {due[0]}" if due[1:] else ""
        action = "Upgrade and reboot" if any(plan.may_reboot for plan in plans) else "Upgrade"
        return await dialogue.confirm(lines, f"{action} {fleet.fold(due)}{first}" if due else "")

    results = await fleet.updates.apply(
        nodes,
        options,
        confirm=confirm,
        on_step=dialogue.on_step,
        on_result=dialogue.on_result,
        stop=dialogue.stop,
    )
    if results is not None and dialogue.as_json:
        documents = [_encode_result(result) for result in results.values()]
        _print_document(documents, dry_run=options.dry_run)
    return dialogue.finish(results, summarize=lambda result: result.summarize())


def _print_document(nodes: Sequence[object], **fields: object) -> None:
    output.document({"schema": 1, "time": time.time(), **fields, "nodes": nodes})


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


def _encode_result(result: UpgradeResult) -> dict[str, object]:
    from ...ops.updates import NodeUpdates

    plan = result.plan
    return _encode_updates(result.after or (plan.before if plan else NodeUpdates(result.node, "failed"))) | {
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
    from ...fleet.upgrades import group_packages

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
        if (last := report.last) and last.state != "running":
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
