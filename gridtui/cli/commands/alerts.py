"""`gridtui alerts`, `ack`, `silence` and `maintenance`: list and mute alerts."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from ...errors import GridtuiError, StateError, UsageError
from ...model import Mute, MuteKind, Reason, State, clean, duration
from .. import exits, output
from ..base import CliContext, Duration, as_json, combine_options, run, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.health.report import Alert, AlertGroups


@subcommand("alerts")
@selection_options
@as_json
@click.option(
    "--max-runtime", type=Duration(1, 86400), default="55s", show_default=True, metavar="TIME", help="Stop after TIME."
)
def command(context: CliContext, where: str, exclude: str, as_json: bool, max_runtime: float) -> int:
    """Check the selected nodes and list active alerts, then muted ones.

    The exit status is that of `gridtui check`. The output of the next `check --changed` is not affected.
    """
    from ...monitor.health.report import group_alerts
    from ..formats.document import encode_policies
    from ..prompts import passphrase_prompt

    started = time.monotonic()
    fleet = context.fleet(ask=passphrase_prompt(), need_nodes=False, timeout=max_runtime)
    max_runtime = max(1.0, max_runtime - (time.monotonic() - started))

    def on_error(error: StateError) -> None:
        output.warning(f"{error}; continuing without stored state")

    report = run(fleet.queries.check(where, exclude, max_runtime=max_runtime, on_error=on_error, keep=False))
    grouped = group_alerts(node.verdict for node in report.all)
    names = {node.name for node in report.nodes}
    mutes = [mute for mute in fleet.alerts.mutes() if mute.node in names]
    if as_json:
        body = {
            "schema": 1,
            "state": report.state.name,
            "time": report.time,
            "alerts": [_encode_alert(alert) for alert in grouped.active],
            **dict.fromkeys(("muted", "quiet"), tuple(map(_encode_alert, grouped.muted))),
            **_encode_mutes(mutes),
            "policies": encode_policies(report),
        }
        output.document(body, ascii_only=True)
    else:
        _print_table(fleet, grouped, mutes, report.time)
        for policy in report.policies:
            if policy.matching:
                output.note(f"policy {policy.policy.name}: {policy.state.name}; {policy.text}")
    return int(report.state)


def _encode_alert(alert: Alert) -> dict[str, Any]:
    from ..formats import document

    verdict = alert.verdict
    return {
        "name": alert.node,
        "state": verdict.state.name,
        "layer": verdict.layer.value if verdict.layer else None,
        "since": alert.since,
        "reasons": [document.encode_reason(reason) for reason in alert.reasons],
        "acknowledged": sorted(verdict.acknowledged),
        "behind": list(alert.behind),
        "mute": document.encode_mute(verdict.mute),
    }


def _encode_mutes(mutes: Sequence[Mute]) -> dict[str, Any]:
    from ..formats import document

    entries = [{"name": mute.node, **(document.encode_mute(mute) or {})} for mute in mutes]
    return {"mutes": entries, "said": entries}


def _print_table(fleet: FleetCore, grouped: AlertGroups, mutes: list[Mute], now: float) -> None:
    from ...monitor.health import describe_mute

    rows = []
    for alert in (*grouped.active, *grouped.muted):
        verdict = alert.verdict
        for reason in alert.reasons or [Reason("", verdict.state, "no data", alert.since)]:
            label = reason.state.name if verdict.alert else "maintenance"
            text = clean(reason.text)
            count = len(alert.behind)
            if count:
                text += f"; {count} node{'' if count == 1 else 's'} behind it: {fleet.fold(alert.behind)}"
            mute = verdict.mute
            if mute:
                label = mute.kind.value
                text = f"{describe_mute(mute)}; {text}"
            elif reason.key in verdict.acknowledged:
                label = MuteKind.ACKNOWLEDGED.value
            rows.append((label, alert.node, duration(now - reason.since), reason.key, text))
    unhealthy = {row[1] for row in rows}
    rows += [
        (mute.kind.value, mute.node, duration(now - mute.since), "", f"healthy; {describe_mute(mute)}")
        for mute in mutes
        if mute.node not in unhealthy and mute.kind is not MuteKind.ASLEEP
    ]
    if rows:
        output.table(("STATE", "NODE", "FOR", "RULE", "REASON"), rows)
    muted = f", {len(grouped.muted)} acknowledged, silenced or in maintenance" if grouped.muted else ""
    output.note(f"{len(grouped.active)} alert{'' if len(grouped.active) == 1 else 's'}{muted}")


class _MuteDuration(Duration):
    """A bare number is seconds, as everywhere. But nobody who types `--for 2` wants two seconds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        seconds = super().convert(value, param, ctx)
        text = str(value).strip()
        if text.replace(".", "").isdigit():
            if seconds < 60:
                self.fail(f"`{text}` needs a unit: {text}m, {text}h or {text}d", param, ctx)
            output.note(f"--for {text} means {duration(seconds)}")
        return seconds


_mute_options = combine_options(
    click.argument("selection", nargs=-1, metavar="[SEL]..."),
    selection_options,
    click.option("--why", default="", metavar="TEXT", help="Add a comment."),
    click.option("--end", is_flag=True, help="Unmute the nodes instead."),
    as_json,
)


@subcommand("ack", changes=True)
@_mute_options
def ack_command(context: CliContext, **options: Any) -> int:
    """Check nodes and acknowledge their current alerts. A new or worse problem raises an alert again.

    Select nodes with SEL or -w. The exit status is 1 if there is nothing to acknowledge.
    """
    return _change_mutes(context, MuteKind.ACKNOWLEDGED, **options)


@subcommand("silence", changes=True)
@click.option(
    "--for",
    "seconds",
    type=_MuteDuration(),
    default="1h",
    show_default=True,
    metavar="TIME",
    help="End after TIME: `15m`, `2h`.",
)
@_mute_options
def silence_command(context: CliContext, **options: Any) -> int:
    """Silence all alerts of some nodes for a limited time. The nodes are still monitored.

    Select nodes with SEL or -w.
    """
    return _change_mutes(context, MuteKind.SILENCED, **options)


@subcommand("maintenance", changes=True)
@click.option("--for", "seconds", type=_MuteDuration(), metavar="TIME", help="End after TIME.  [default: until --end]")
@_mute_options
def maintenance_command(context: CliContext, **options: Any) -> int:
    """Put nodes in maintenance: they are monitored, but raise no alerts and get no jobs.

    Select nodes with SEL or -w. `gridtui_maintenance` in the inventory has the same effect.
    """
    return _change_mutes(context, MuteKind.MAINTENANCE, **options)


def _change_mutes(
    context: CliContext,
    kind: MuteKind,
    selection: Sequence[str],
    where: str,
    exclude: str,
    why: str,
    end: bool,
    as_json: bool,
    seconds: float | None = None,
) -> int:
    from ...monitor.health import describe_mute
    from ...monitor.mutes import UnsharedChangeError

    if selection and where:
        raise UsageError("cannot combine SEL and -w", hint="use one of them")
    where = where or ",".join(selection)
    if not where.strip():  # muting the whole fleet must be explicit
        raise UsageError("the selection is empty", hint="give SEL or -w SEL; `@*` selects all nodes")
    fleet = context.fleet()
    if kind is MuteKind.ACKNOWLEDGED and not end:
        report = run(fleet.queries.check(where, exclude, keep=False))
        if report.controller and report.controller.verdict.state is State.UNKNOWN:
            raise GridtuiError(report.controller.verdict.reasons[0].text)
        verdicts = {node.name: node.verdict for node in report.nodes}
        names = list(verdicts)
    else:
        verdicts = {}
        names = run(fleet.selector.choose(where, exclude, ping_only=True))
    require_selected(names)
    label = "in maintenance" if kind is MuteKind.MAINTENANCE else kind.value
    fleet.alerts.store.refresh()
    muted = {mute.node for mute in fleet.alerts.mutes() if mute.kind is kind}.intersection(names)
    try:
        if end:
            mutes = run(fleet.alerts.unmute(names, kind))
        else:
            mutes = run(fleet.alerts.mute(names, kind, seconds=seconds, comment=why, verdicts=verdicts))
    except UnsharedChangeError as error:
        outcome = "nothing was changed"
        if end and muted:
            outcome = f"{fleet.fold(muted)} {'is' if len(muted) == 1 else 'are'} still {label}"
        raise StateError(f"{outcome}: {error.reason.message}", hint=error.hint) from error
    if mutes and (fault := fleet.alerts.store.write_error):
        output.warning(f"the change applies, but a reboot of this machine can undo it: {fault}")
    changed = {mute.node for mute in mutes}
    skipped = [name for name in names if name not in changed]
    fixed = {name for name in names if end and kind is MuteKind.MAINTENANCE and fleet.nodes[name].maintenance}
    if as_json:
        body = {"schema": 1, **_encode_mutes(mutes), "skipped": skipped, "left": [] if end else skipped}
        output.document(body, ascii_only=True)
    elif changed - fixed:
        output.note(f"{fleet.fold(changed - fixed)}: {f'no longer {label}' if end else describe_mute(mutes[0])}")
    unchanged = set(skipped) - fixed
    if unchanged:
        output.note(f"{fleet.fold(unchanged)}: {f'not {label}' if end else 'no alert to acknowledge'}")
    if fixed:
        output.note(f"{fleet.fold(fixed)}: still in maintenance; remove `gridtui_maintenance` from the inventory")
    if kind is MuteKind.MAINTENANCE and mutes:
        from ...jobs.jobs import queue_exists
        from ..jobs.visits import deliver_change

        if queue_exists():
            return deliver_change(context, opened=names) if end else deliver_change(context, closed=names)
    return exits.OK if mutes else exits.FAILED
