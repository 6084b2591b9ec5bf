"""`gridtui alerts`, `ack`, `silence` and `maintenance`: list and mute alerts.

A mute stops the alerts of one node. Its kind says why: the alerts are acknowledged or silenced, or the node is in
maintenance or asleep. A verdict is the health of one node: its state, and the reasons for it.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence, Set
from typing import TYPE_CHECKING, Any

import click

from ...errors import GridtuiError, StateError, UsageError
from ...model import Mute, MuteKind, Reason, State, Verdict, clean, duration
from .. import exits, output
from ..base import CliContext, Duration, as_json, combine_options, run, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...monitor.health import CheckReport
    from ...monitor.health.report import Alert, AlertGroups

_PRIVATE = (
    "this holds only for this login on this machine; "
    "to share it, add `gridtui_watcher: NODE` to the inventory, and run `gridtui watch --share GROUP` there"
)


@subcommand("alerts")
@selection_options
@as_json
@click.option(
    "--max-runtime", type=Duration(1, 86400), default="55s", show_default=True, metavar="TIME", help="Stop after TIME."
)
def command(context: CliContext, where: str, exclude: str, as_json: bool, max_runtime: float) -> int:
    """Check the selected nodes and list active alerts, then muted ones.

    The exit status is that of `gridtui check`. The output of the next `check --changed` is not affected.
    If the inventory names a watcher, the alerts are that monitor's.
    """
    from ...fleet.team_alerts import survey_alerts
    from ...monitor.health.report import group_alerts
    from ..prompts import passphrase_prompt

    started = time.monotonic()
    # Without an inventory, the nodes may come from Prometheus. Waiting for it counts towards --max-runtime.
    # With `need_nodes=False`, we continue even if it cannot list them.
    fleet = context.fleet(ask=passphrase_prompt(), need_nodes=False, timeout=max_runtime)
    seconds_left = max(1.0, max_runtime - (time.monotonic() - started))

    def on_error(error: StateError) -> None:
        output.warning(f"{error}; continuing without stored state")

    surveying = survey_alerts(
        fleet, where, exclude, max_runtime=seconds_left, on_error=on_error, on_warning=output.warning
    )
    report, from_watcher = run(surveying)
    grouped = group_alerts(node.verdict for node in report.all)  # `all` includes this machine if it has a problem
    names = {node.name for node in report.nodes}
    mutes = [mute for mute in fleet.alerts.mutes() if mute.node in names]

    if as_json:
        _print_json(report, grouped, mutes, watcher=fleet.inventory.watcher if from_watcher else None)
    else:
        _print_table(fleet, grouped, mutes, report.time)
        watched = [node.verdict for node in report.nodes if node.name in from_watcher]
        for text in describe_unconfirmed(watched, grouped):
            output.note(f"not confirmed yet: {text}")
        _print_sources(fleet, from_watcher, checked=names - from_watcher)
        # A policy raises one alert when too many nodes have a problem. `matching` are the nodes that have it.
        for result in report.policies:
            if result.matching:
                output.note(f"policy {result.policy.name}: {result.state.name}; {result.text}")
    return int(report.state)  # 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN


def describe_unconfirmed(verdicts: Iterable[Verdict], grouped: AlertGroups) -> list[str]:
    """Name the problems that the watcher sees, but has no alert for yet. "0 alerts" would read as "all is well"."""
    explained = {name for alert in (*grouped.active, *grouped.muted) for name in alert.behind}
    lines = []
    for verdict in verdicts:
        texts = [clean(reason.text) for reason in verdict.reasons if reason.soft]
        if verdict.blamed and verdict.node not in explained:  # it gets some seconds to come back
            texts.append(f"still down after the outage of {clean(verdict.blamed)}")
        if texts:
            lines.append(f"{verdict.node}: {'; '.join(texts)}")
    return lines


def _print_sources(fleet: FleetCore, from_watcher: Set[str], checked: Set[str]) -> None:
    """Say which nodes a team's watcher has judged, and which were `checked` from here. Its failure is known already."""
    watcher = fleet.live.watcher
    if watcher is None or watcher.error:
        return
    if from_watcher:
        output.note(f"from the watcher {watcher.name}")
    if checked:
        nodes = fleet.fold(checked)
        output.note(f"the watcher {watcher.name} has no current state of {nodes}, so this machine has checked that")


def _print_json(report: CheckReport, grouped: AlertGroups, mutes: Sequence[Mute], watcher: str | None) -> None:
    from ..formats.document import encode_policies

    muted = [_encode_alert(alert) for alert in grouped.muted]
    body = {
        "schema": 1,
        "state": report.state.name,
        "time": report.time,
        "alerts": [_encode_alert(alert) for alert in grouped.active],
        "muted": muted,
        "quiet": muted,  # the name of `muted` in earlier releases
        **_encode_mutes(mutes),
        "policies": encode_policies(report),
        "watcher": watcher,
    }
    output.document(body, ascii_only=True)


def _encode_alert(alert: Alert) -> dict[str, Any]:
    from ..formats import document

    verdict = alert.verdict
    return {
        "name": alert.node,
        "state": verdict.state.name,
        "layer": verdict.layer.value if verdict.layer else None,  # the first step that failed, such as `tcp`
        "since": alert.since,
        "reasons": [document.encode_reason(reason) for reason in alert.reasons],
        "acknowledged": sorted(verdict.acknowledged),
        "behind": list(alert.behind),  # the nodes that cannot be reached because this one is down
        "mute": document.encode_mute(verdict.mute),
    }


def _encode_mutes(mutes: Sequence[Mute]) -> dict[str, Any]:
    """Return the JSON fields that list the mutes. `said` is the name of `mutes` in earlier releases."""
    from ..formats import document

    entries = []
    for mute in mutes:
        fields = document.encode_mute(mute) or {}
        entries.append({"name": mute.node, **fields})
    return {"mutes": entries, "said": entries}


def _print_table(fleet: FleetCore, grouped: AlertGroups, mutes: list[Mute], now: float) -> None:
    """Print the active alerts, the muted ones, and the healthy nodes that are muted. Then print the totals."""
    from ...monitor.health import describe_mute

    alerts = [*grouped.active, *grouped.muted]
    rows = []
    for alert in alerts:
        reasons = alert.reasons or [Reason(rule="", state=alert.verdict.state, text="no data", since=alert.since)]
        rows += [_format_reason_row(fleet, alert, reason, now) for reason in reasons]

    # Add the mutes of nodes that have no alert, unless they sleep. A node's alert names only one mute, so add the other
    # maintenances and silences too, which may be colleagues'.
    named = {alert.node: alert.verdict.mute for alert in alerts}
    scheduled_reboots = {mute.node: mute for mute in mutes if mute.is_scheduled}  # several machines may notice one
    for mute in mutes:
        if mute.is_scheduled and mute is not scheduled_reboots[mute.node]:
            continue
        age = duration(now - mute.since)
        if mute.node not in named and mute.kind is not MuteKind.ASLEEP:
            state = _describe_node_without_alert(mute, alerts)
            rows.append((mute.kind.value, mute.node, age, "", f"{state}; {describe_mute(mute)}"))
        elif mute.kind in (MuteKind.MAINTENANCE, MuteKind.SILENCED) and mute != named[mute.node]:
            rows.append((mute.kind.value, mute.node, age, "", f"also {describe_mute(mute)}"))
    if rows:
        output.table(("STATE", "NODE", "FOR", "RULE", "REASON"), rows)

    totals = "1 alert" if len(grouped.active) == 1 else f"{len(grouped.active)} alerts"
    problems = [
        reason for alert in grouped.active for reason in alert.reasons if reason.key not in alert.verdict.acknowledged
    ]
    if len(problems) > len(grouped.active):  # a node has one alert for all its problems
        totals += f" with {len(problems)} problems"
    mute_kinds = [alert.verdict.mute.kind for alert in grouped.muted if alert.verdict.mute]
    rebooting = mute_kinds.count(MuteKind.REBOOTING)
    if rebooting:
        totals += f", {rebooting} rebooting"
    if len(grouped.muted) > rebooting:
        totals += f", {len(grouped.muted) - rebooting} acknowledged, silenced or in maintenance"
    output.note(totals)


def _describe_node_without_alert(mute: Mute, alerts: Sequence[Alert]) -> str:
    """Say why the node of a mute has no row of its own among the alerts."""
    for alert in alerts:
        if mute.node in alert.behind:
            remark = "; the acknowledgement is for an earlier problem" if mute.kind is MuteKind.ACKNOWLEDGED else ""
            return f"unreachable behind {alert.node}{remark}"
    if mute.kind is MuteKind.ACKNOWLEDGED:
        return "no alert"  # a watcher may not have confirmed the problem that was just acknowledged
    return "healthy"


def _format_reason_row(fleet: FleetCore, alert: Alert, reason: Reason, now: float) -> tuple[str, ...]:
    """Return the table's row for one reason of an alert: state, node, age, rule and text."""
    from ...monitor.health import describe_mute
    from ...monitor.health.mutes import find_acknowledged

    verdict = alert.verdict
    text = clean(reason.text)
    if alert.behind:  # the nodes that cannot be reached because this one is down
        nodes = "1 node" if len(alert.behind) == 1 else f"{len(alert.behind)} nodes"
        text += f"; {nodes} behind it: {fleet.fold(alert.behind)}"

    if verdict.mute:
        label = verdict.mute.kind.value
        text = f"{describe_mute(verdict.mute)}; {text}"
    elif reason.key in verdict.rebooting:
        label = MuteKind.REBOOTING.value
        text = f"muted by a planned reboot; {text}"
    elif reason.key in verdict.acknowledged:
        label = MuteKind.ACKNOWLEDGED.value
        own_mutes = [mute for mute in fleet.alerts.mutes() if mute.node == alert.node]
        if mute := find_acknowledged(verdict, own_mutes).get(reason.key):
            text = f"{describe_mute(mute)}; {text}"
    elif verdict.alert:  # the alert is active
        label = reason.state.name
    else:  # the inventory has put the node in maintenance, which needs no mute
        label = "maintenance"
    return label, alert.node, duration(now - reason.since), reason.key, text


class _MuteDuration(Duration):
    """The duration of a mute, which needs a unit if it is a small number.

    A bare number is seconds, as everywhere. But nobody who types `--for 2` wants two seconds.
    """

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        seconds = super().convert(value, param, ctx)
        text = str(value).strip()
        is_bare_number = text.replace(".", "").isdigit()
        if is_bare_number:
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
    """Mute the selected nodes or, with `end`, unmute them. Return the exit status.

    The nodes come from the arguments (`selection`) or from -w (`where`), less those of -x (`exclude`). `why` is a
    comment, and `seconds` the duration; None means no limit. The status is a failure if no mute has changed.
    """
    if selection and where:
        raise UsageError("cannot combine SEL and -w", hint="use one of them")
    where = where or ",".join(selection)
    if not where.strip():  # muting the whole fleet must be explicit
        raise UsageError("the selection is empty", hint="give SEL or -w SEL; `@*` selects all nodes")

    fleet = context.prompting_fleet()
    if kind is MuteKind.ACKNOWLEDGED and not end:
        # An acknowledgement covers the problems that a node has now, so they must be found first.
        verdicts = _check_nodes(fleet, where, exclude)
        names = list(verdicts)
    else:
        verdicts = {}
        # `ping_only` also allows the hosts that are only pinged.
        names = run(fleet.selector.choose(where, exclude, ping_only=True))
    require_selected(names)

    mutes = _store_change(fleet, names, kind, end=end, seconds=seconds, why=why, verdicts=verdicts)
    _report_change(fleet, names, kind, mutes, end=end, as_json=as_json)
    _report_blamed(fleet, verdicts)
    if not mutes:
        return exits.FAILED
    if verdicts and not as_json:
        _report_acknowledged(mutes, verdicts)
        _warn_of_paused_checks(fleet, [mute.node for mute in mutes if verdicts[mute.node].layer])
    _report_scope(fleet, kind, mutes, end=end)

    if kind is MuteKind.MAINTENANCE:  # a node in maintenance gets no jobs
        from ...jobs.jobs import queue_exists
        from ..jobs.visits import deliver_change

        # Tell the nodes of the job queue that they accept jobs again (`opened`), or no longer (`closed`).
        if queue_exists():
            return deliver_change(context, opened=names) if end else deliver_change(context, closed=names)
    return exits.OK


def _check_nodes(fleet: FleetCore, where: str, exclude: str) -> dict[str, Verdict]:
    """Check the selected nodes now, and return their verdicts. Raises GridtuiError if this machine cannot check."""
    from ...fleet.team_alerts import survey_alerts

    # If the watcher fails, the delivery of the acknowledgement says so.
    report, _ = run(survey_alerts(fleet, where, exclude, on_warning=lambda text: None, recheck_healthy=True))
    # The controller is this machine. Its first reason is the worst.
    if report.controller and report.controller.verdict.state is State.UNKNOWN:
        raise GridtuiError(report.controller.verdict.reasons[0].text)
    return {node.name: node.verdict for node in report.nodes}


def _store_change(
    fleet: FleetCore,
    names: Sequence[str],
    kind: MuteKind,
    *,
    end: bool,
    seconds: float | None,
    why: str,
    verdicts: dict[str, Verdict],
) -> Sequence[Mute]:
    """Mute the nodes or, with `end`, unmute them. Return the mutes that were added or removed. Raises StateError.

    `seconds` is the duration of the mutes, and `why` their comment. `verdicts` have the problems to acknowledge.
    """
    from ...monitor.mutes import UnsharedChangeError

    fleet.alerts.store.refresh()  # read what other processes have changed
    all_muted = {mute.node for mute in fleet.alerts.mutes() if mute.kind is kind}
    muted_before = all_muted.intersection(names)
    try:
        if end:
            mutes = run(fleet.alerts.unmute(names, kind))
        else:
            mutes = run(fleet.alerts.mute(names, kind, seconds=seconds, comment=why, verdicts=verdicts))
    except UnsharedChangeError as error:  # no other process would see the change, so it ends with this command
        outcome = "nothing was changed"
        if end and muted_before:
            verb = "is" if len(muted_before) == 1 else "are"
            outcome = f"{fleet.fold(muted_before)} {verb} still {_label_kind(kind)}"
        raise StateError(f"{outcome}: {error.reason.message}", hint=error.hint) from error

    # If the state directory could not be written, the change is only in a spare copy in /dev/shm or /tmp.
    write_error = fleet.alerts.store.write_error
    if mutes and write_error:
        output.warning(f"the change applies, but a reboot of this machine can undo it: {write_error}")
    return mutes


def _report_change(
    fleet: FleetCore, names: Sequence[str], kind: MuteKind, mutes: Sequence[Mute], *, end: bool, as_json: bool
) -> None:
    """Say which of the nodes in `names` have changed. `mutes` were added or, with `end`, removed."""
    from ...monitor.health import describe_mute

    changed = {mute.node for mute in mutes}
    skipped = [name for name in names if name not in changed]
    # A node that the inventory puts in maintenance stays in it. It gets a message of its own.
    held_by_inventory = set()
    if end and kind is MuteKind.MAINTENANCE:
        held_by_inventory = {name for name in names if fleet.nodes[name].maintenance}
    affected = changed - held_by_inventory
    unaffected = set(skipped) - held_by_inventory

    if as_json:
        # `left` lists the nodes that were to be muted, but were not.
        body = {"schema": 1, **_encode_mutes(mutes), "skipped": skipped, "left": [] if end else skipped}
        body["shared"] = _list_shared(fleet, kind, mutes)
        output.document(body, ascii_only=True)
    elif affected:
        new_state = f"no longer {_label_kind(kind)}" if end else describe_mute(mutes[0])
        output.note(f"{fleet.fold(affected)}: {new_state}")

    if unaffected:
        reason = f"not {_label_kind(kind)}" if end else "no alert to acknowledge"
        watcher = fleet.live.watcher
        if end and watcher and watcher.error:
            reason += ", as far as this machine knows; repeat this when you can use the watcher"
        output.note(f"{fleet.fold(unaffected)}: {reason}")
    if held_by_inventory:
        nodes = fleet.fold(held_by_inventory)
        output.note(f"{nodes}: still in maintenance; remove `gridtui_maintenance` from the inventory")


def _report_blamed(fleet: FleetCore, verdicts: dict[str, Verdict]) -> None:
    """Say why nodes that are down have no alert to acknowledge."""
    blamed = [name for name, verdict in verdicts.items() if verdict.blamed]
    if blamed:
        output.note(f"{fleet.fold(blamed)}: unreachable because of another failure, which `gridtui alerts` names")


def _report_scope(fleet: FleetCore, kind: MuteKind, mutes: Sequence[Mute], *, end: bool) -> None:
    """Say for whom a change holds. Of one that a watcher has not taken, the user is already warned."""
    watcher = fleet.live.watcher
    if watcher is None:
        if not end and kind is not MuteKind.ACKNOWLEDGED:
            output.note(_PRIVATE)
        return

    if end:
        report_ended(fleet, mutes)
    shared = _list_shared(fleet, kind, mutes)
    if shared:
        output.note(watcher.describe_success(shared))


def report_ended(fleet: FleetCore, mutes: Sequence[Mute]) -> None:
    """Say whose mutes or drains a command has ended, because they may have been a colleague's."""
    from ...monitor.health import describe_mute

    nodes_by_text: dict[str, list[str]] = {}
    for mute in mutes:
        if mute.ended is None:
            nodes_by_text.setdefault(describe_mute(mute), []).append(mute.node)
    for text, names in nodes_by_text.items():
        output.note(f"  {fleet.fold(names)} was {text}")


def _list_shared(fleet: FleetCore, kind: MuteKind, mutes: Sequence[Mute]) -> list[str]:
    """Return the nodes of these mutes for which a watcher has confirmed the change."""
    watcher = fleet.live.watcher
    return watcher.list_confirmed([mute.node for mute in mutes], kind) if watcher else []


def _report_acknowledged(mutes: Sequence[Mute], verdicts: dict[str, Verdict]) -> None:
    """List the problems that these acknowledgements cover. Some may be so new that no alert has named them."""
    for mute in mutes:
        covered_keys = {key for key, _ in mute.rules}
        for reason in verdicts[mute.node].reasons:
            if reason.key in covered_keys and not reason.soft:
                output.note(f"  {reason.state.name}  {mute.node}  {reason.text}")


def _warn_of_paused_checks(fleet: FleetCore, down: Sequence[str]) -> None:
    """Say that the services of these nodes are not watched, although they may still be running."""
    names = [name for name in down if any(check.target for check in fleet.nodes[name].checks)]
    if names:
        output.warning(f"a monitor does not run the URL and port checks of {fleet.fold(names)} while that is down")


def _label_kind(kind: MuteKind) -> str:
    """Return the words that complete "the node is …"."""
    return "in maintenance" if kind is MuteKind.MAINTENANCE else kind.value
