"""Text output of `check`: a summary, then one line per distinct problem. The Nagios format shares its phrases."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace

from ...model import MuteKind, Reason, State, Verdict, clean, duration, worst
from ...monitor.health import CONTROLLER, CheckReport, NodeReport, describe_mute
from ...monitor.health.causes import generalise_error
from ...monitor.health.messages import is_recovering
from ...monitor.health.rules import REACH
from ...monitor.reboots import describe_reboot, group_reboots
from ...ssh.errors import HostKeyMissing
from ..output import display_width

Fold = Callable[[Iterable[str]], str]
"""Folds node names into a node set such as `node[01-20]`."""


def summarise(report: CheckReport) -> str:
    """Return a summary such as `1 of 3 nodes down, 2 warning` or `3 nodes up`."""
    counts = report.counts
    total = counts["total"]
    if report.controller and report.controller.verdict.state is State.UNKNOWN:
        return "no data from Prometheus"
    if not total:
        return "no node was selected"
    parts = []
    if counts["down"]:
        parts.append(f"{counts['down']} of {_format_count(total)} down")
    parts += [f"{counts[kind]} {kind}" for kind in ("critical", "warning", "unknown") if counts[kind]]
    if parts and not counts["down"]:
        parts[0] = parts[0].replace(" ", f" of {_format_count(total)} ", 1)
    if not parts:
        up = counts["up"]
        parts.append(f"{_format_count(up)} up" if up == total else f"{up} of {_format_count(total)} up")
    if counts["blamed"]:
        by_controller = sum(node.verdict.blamed == CONTROLLER for node in report.nodes)
        if by_controller:
            parts.append(f"{by_controller} cut off from this machine")
        if counts["blamed"] > by_controller:
            parts.append(f"{counts['blamed'] - by_controller} behind an unreachable parent")
    if counts["maintenance"]:
        parts.append(f"{counts['maintenance']} in maintenance")
    parts += [f"{counts[kind]} {kind}" for kind in ("silenced", "acknowledged", "asleep", "rebooting") if counts[kind]]
    parts += [
        f"policy {policy.policy.name} {policy.state.name}" for policy in report.policies if policy.state is not State.OK
    ]
    if report.state is State.OK and any(policy.matching for policy in report.policies):
        parts.append("tolerated by policy")
    spots = sum(len(node.blind_spots) for node in report.nodes)
    if spots:
        parts.append(f"{spots} blind spot{'s' * (spots > 1)}")
    if report.left_out:
        more = f" and {len(report.left_out) - 1} more" if len(report.left_out) > 1 else ""
        parts.append(f"inventory incomplete: cannot read {clean(report.left_out[0], 150)}{more}")
    return ", ".join(parts)


def distinct_reasons(verdict: Verdict) -> list[Reason]:
    """Return one reason per problem; a confirmed reason hides a soft one."""
    counted = {reason.key for reason in verdict.reasons if not reason.soft}
    return [reason for reason in verdict.reasons if not reason.soft or reason.key not in counted]


def describe_problem(node: NodeReport, now: float = 0.0) -> str:
    """Describe a node's problems in one line, without setup hints; '' if it has none. With `now`, each has its age."""
    if (node.ended or node.verdict.state is State.OK) and not node.verdict.reasons:
        return "; ".join(node.ended)
    reasons = distinct_reasons(node.verdict)
    hint = f"; {clean(node.setup_error.hint)}" if node.setup_error else ""
    texts = [
        clean(reason.text).removesuffix(hint)
        + (" (unconfirmed)" if reason.soft else _format_age(now - reason.since))
        + " (acknowledged)" * (reason.key in node.verdict.acknowledged)
        for reason in reasons
    ]
    if node.verdict.state is not State.OK and all(reason.soft for reason in reasons):
        error = clean(node.reach.error if node.reach else "") or "not checked in time"
        texts.insert(0, error + _format_age(now - node.verdict.since))
    return "; ".join([*texts, *node.ended])


def _format_age(seconds: float) -> str:
    return f", for {duration(seconds)}" if seconds >= 1 else ""


def group_by_problem(nodes: Iterable[NodeReport], now: float = 0.0) -> list[tuple[list[NodeReport], str]]:
    """Group nodes by problem, worst first, keeping their order within each group. With `now`, the text has the longest ages."""
    groups: dict[tuple[object, ...], list[NodeReport]] = {}
    for node in sorted(nodes, key=severity_key):
        verdict = node.verdict
        text = describe_problem(node)
        is_back = node.ended_keys == (REACH,) and not verdict.reasons
        if node.down or is_back:
            text = generalise_error(text, node.name)
        key = (severity_key(node), verdict.state, verdict.blamed, verdict.maintenance, _describe_mute(verdict), text)
        groups.setdefault(key, []).append(node)
    return [
        (
            group,
            describe_problem(min(group, key=lambda node: node.verdict.problem_since) if now else group[0], now)
            + (" (and similar)" if len({describe_problem(node) for node in group}) > 1 else ""),
        )
        for group in groups.values()
    ]


def describe_reboots(report: CheckReport, fold: Fold) -> list[tuple[str, str]]:
    """Return the nodes and the text of each line."""
    return [
        (clean(fold([reboot.node for reboot in group])), describe_reboot(group[0].booted, group[0].clean))
        for group in group_reboots(report.reboots)
    ]


def _keep_confirmed(node: NodeReport) -> NodeReport:
    """Leave out the problems that are muted, or only beginning or ending. They get a mail of their own."""
    verdict = node.verdict
    reasons = tuple(reason for reason in verdict.reasons if not (reason.soft or is_recovering(reason)))
    state = worst(*(reason.state for reason in reasons)) if reasons else verdict.state
    is_muted = node.ended and not verdict.alert
    return replace(node, verdict=replace(verdict, state=state, reasons=() if is_muted else reasons))


def list_fixes(nodes: Iterable[NodeReport], fold: Fold, accept: str = "") -> list[str]:
    """Return one line per distinct setup fix. `accept` is the command that accepts all unknown host keys."""
    groups: dict[tuple[str, ...], list[tuple[str, list[str]]]] = {}
    for node in nodes:
        error = node.setup_error
        if error is None or not error.hint:
            continue
        hint = clean(error.hint)
        if accept and isinstance(error, HostKeyMissing) and error.can_accept:
            hint = f"if you trust this network, accept these host keys with `{accept}`"
        parts = hint.split("`")
        groups.setdefault(tuple(parts[::2]), []).append((node.name, parts))
    lines = []
    for group in groups.values():
        # Merge hints that differ only in their commands, which are between backticks.
        columns = zip(*(parts for _, parts in group), strict=True)
        hint = "`".join("; ".join(dict.fromkeys(column)) for column in columns)
        lines.append(f"fix for {clean(fold([name for name, _ in group]))}: {hint}")
    return lines


def _describe_mute(verdict: Verdict) -> str:
    return describe_mute(verdict.mute) if verdict.mute is not None else ""


def severity_key(node: NodeReport) -> int:
    """Sort alerts by severity, then problems that raise no alert."""
    verdict = node.verdict
    rank = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK).index(verdict.state)
    if verdict.maintenance or verdict.blamed is not None or verdict.mute is not None:
        return 10 + rank
    if verdict.state is State.CRITICAL and not node.down:
        return 1
    return rank + (rank > 0)


def _format_count(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"


Paint = Callable[[str, str], str]
"""Takes a text and a colour name; returns the coloured text."""

_COLOURS = {State.OK: "green", State.WARNING: "yellow", State.CRITICAL: "red", State.UNKNOWN: "cyan"}
_MAX_NAME_WIDTH = 40
"""Longer names break the alignment."""


def join_names(names: Iterable[str]) -> str:
    return ",".join(names)


def no_colour(word: str, _colour: str) -> str:
    return word


def render(
    report: CheckReport,
    *,
    fold: Fold = join_names,
    paint: Paint = no_colour,
    quiet: bool = False,
    changed: bool = False,
    accept: str = "",
) -> str:
    """Return '' if `quiet` and the state is OK. With `changed`, list only changes since the previous run, including recoveries."""
    if quiet and report.state is State.OK:
        return ""
    if changed:
        shown = [_keep_confirmed(node) for node in report.all if node.changed]
    else:
        shown = [node for node in report.all if describe_problem(node)]
    if report.controller and report.controller.verdict.state is State.UNKNOWN:
        shown = shown[:1]  # the source is unavailable, which says nothing about any node
    if changed and not (shown or report.reboots):
        return ""
    state = report.state
    head = f"{paint(state.name, _COLOURS[state])}: {summarise(report)} ({report.seconds:.1f} s)"
    rows = [
        (policy.state.name, _COLOURS[policy.state], f"policy {policy.policy.name}", policy.text)
        for policy in report.policies
        if policy.matching
    ]
    rows += [_build_row(nodes, text, fold) for nodes, text in group_by_problem(shown, report.time)]
    rows += [("rebooted", "yellow", names, text) for names, text in describe_reboots(report, fold)]
    label_width = max((len(label) for label, *_ in rows), default=0)
    name_width = min(_MAX_NAME_WIDTH, max((display_width(names) for _, _, names, _ in rows), default=0))
    lines = [head]
    for label, colour, names, text in rows:
        pad = " " * max(0, name_width - display_width(names))
        lines.append(f"{paint(label, colour)}{' ' * (label_width - len(label))}  {names}{pad}  {text}".rstrip())
    if not changed and any(node.blind_spots for node in report.nodes):
        lines.append("`gridtui doctor` lists the blind spots and their fixes")
    return "\n".join([*lines, *list_fixes(shown, fold, accept)]) + "\n"


def _build_row(nodes: list[NodeReport], text: str, fold: Fold) -> tuple[str, str, str, str]:
    verdict = nodes[0].verdict
    label = verdict.state.name
    colour = _COLOURS[verdict.state]
    is_acknowledged = False
    if verdict.state is not State.OK and verdict.maintenance:
        label = "maintenance"
        colour = "dim"
    elif verdict.blamed is not None:
        label = "blamed"
        colour = "dim"
    elif verdict.state is not State.OK and verdict.mute is not None:
        label = verdict.mute.kind.value
        colour = "dim"
        is_acknowledged = verdict.mute.kind is MuteKind.ACKNOWLEDGED
    text = text or "resolved"
    if verdict.blamed is not None:
        behind = f"behind {clean(verdict.blamed)}, which is down"
        text = f"{behind if verdict.blamed != CONTROLLER else 'because of this machine'}; {text}"
    if verdict.state is not State.OK and (note := _describe_mute(verdict)):
        is_of_others = is_acknowledged and nodes[0].ended and not verdict.reasons
        text += f"; other problems {note}" if is_of_others else f"; {note}"
    return label, colour, clean(fold([node.name for node in nodes])), text
