"""Text output of `check`: a summary, then one line per distinct problem. The Nagios format shares its phrases.

- A verdict is a node's health state with its reasons. A "soft" reason is not yet confirmed by further runs.
- A node is "blamed" if it is down only because its parent is, or because of the controller, which is this machine.
- A mute, such as a silence or an acknowledgement, holds back a node's alerts.
- A blind spot is something that gridtui cannot measure on a node.
- A policy judges a group of nodes as a whole. Its `matching` nodes are those that have the problem.
- A node's `ended` has the texts of problems that an earlier run has reported, and that are over now.
- A node's `setup_error` is an error that the user must fix, such as an unknown host key. Its hint says how.
- `report.all` is the controller, if it has something to report, followed by the nodes.
- `now` is the time from which the ages of problems are computed. With 0, no ages are shown.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from ...model import MuteKind, Reason, State, Verdict, clean, duration, worst
from ...monitor.health import CONTROLLER, CheckReport, NodeReport, describe_mute
from ...monitor.health.causes import generalise_error
from ...monitor.health.messages import is_recovering
from ...monitor.health.relapses import has_unconfirmed_fault
from ...monitor.health.report import RUNNING_UPGRADE, find_unplanned_state
from ...monitor.health.rules import REACH
from ...monitor.reboots import count_later_boots, describe_reboot, group_reboots
from ...ssh.errors import HostKeyMissing
from ..output import display_width

Fold = Callable[[Iterable[str]], str]
"""Folds node names into a node set such as `node[01-20]`."""

_RANKS = {State.CRITICAL: 1, State.WARNING: 2, State.UNKNOWN: 3, State.OK: 4}
"""The order of the states in the output."""


def summarise(report: CheckReport) -> str:
    """Return a summary such as `1 of 3 nodes down, 2 warning` or `3 nodes up`."""
    if _is_source_down(report):
        return "no data from Prometheus"
    if not report.counts["total"]:
        return "no node was selected"

    parts = _count_problems(report) + _count_excused(report)
    parts += [
        f"policy {policy.policy.name} {policy.state.name}" for policy in report.policies if policy.state is not State.OK
    ]
    if report.state is State.OK and any(policy.matching for policy in report.policies):
        parts.append("tolerated by policy")

    if upgrading := _list_upgrading(report):
        parts.append(f"{len(upgrading)} upgrading")
    spots = _count_blind_spots(report)
    if spots:
        parts.append("1 blind spot" if spots == 1 else f"{spots} blind spots")
    if report.left_out:  # the inventory files that could not be read
        first_file, *other_files = report.left_out
        more = f" and {len(other_files)} more" if other_files else ""
        parts.append(f"inventory incomplete: cannot read {clean(first_file, limit=150)}{more}")
    return ", ".join(parts)


def _list_upgrading(report: CheckReport) -> list[str]:
    return [node.name for node in report.nodes if RUNNING_UPGRADE in node.blind_spots]


def _count_blind_spots(report: CheckReport) -> int:
    """Count the blind spots that last until somebody fixes them."""
    return sum(spot != RUNNING_UPGRADE for node in report.nodes for spot in node.blind_spots)


def _is_source_down(report: CheckReport) -> bool:
    """Whether Prometheus is the source of the samples and cannot be asked, which makes the controller UNKNOWN."""
    return report.controller is not None and report.controller.verdict.state is State.UNKNOWN


def _count_problems(report: CheckReport) -> list[str]:
    """Return phrases such as `1 of 3 nodes down` and `2 warning`. Without problems, say how many nodes are up."""
    counts = report.counts
    all_nodes = _format_count(counts["total"])
    kinds = [kind for kind in ("down", "critical", "warning", "unknown") if counts[kind]]
    if kinds:
        first, *others = kinds
        return [f"{counts[first]} of {all_nodes} {first}", *(f"{counts[kind]} {kind}" for kind in others)]
    if counts["up"] == counts["total"]:
        return [f"{all_nodes} up"]
    return [f"{counts['up']} of {all_nodes} up"]


def _count_excused(report: CheckReport) -> list[str]:
    """Return phrases for the nodes that raise no alert because they are blamed or muted, such as `2 silenced`."""
    counts = report.counts
    parts = []
    if counts["blamed"]:
        behind_controller = sum(node.verdict.blamed == CONTROLLER for node in report.nodes)
        behind_parent = counts["blamed"] - behind_controller
        if behind_controller:
            parts.append(f"{behind_controller} cut off from this machine")
        if behind_parent > 0:
            parts.append(f"{behind_parent} behind an unreachable parent")
    if counts["maintenance"]:
        parts.append(f"{counts['maintenance']} in maintenance")
    parts += [f"{counts[kind]} {kind}" for kind in ("silenced", "acknowledged", "asleep", "rebooting") if counts[kind]]
    return parts


def distinct_reasons(verdict: Verdict) -> list[Reason]:
    """Return one reason per problem. If a confirmed and a soft reason have the same key, such as `mem`, drop the soft
    one.
    """
    confirmed_keys = {reason.key for reason in verdict.reasons if not reason.soft}
    return [reason for reason in verdict.reasons if not reason.soft or reason.key not in confirmed_keys]


def describe_problem(node: NodeReport, now: float = 0.0, *, is_oldest: bool = False) -> str:
    """Describe a node's problems, and those that have just ended, in one line. Return "" if there are none.

    With `now`, each problem has its age. `is_oldest` means that the line also stands for nodes with younger problems.
    """
    verdict = node.verdict
    if not verdict.reasons and node.ended:
        return "; ".join(node.ended)
    if not verdict.reasons and verdict.state is State.OK:
        return ""

    reasons = distinct_reasons(verdict)
    # The text of a setup error ends with its hint. Remove that hint, because `list_fixes` shows it.
    hint_suffix = f"; {clean(node.setup_error.hint)}" if node.setup_error else ""
    texts = []
    for reason in reasons:
        text = clean(reason.text).removesuffix(hint_suffix)
        text += " (unconfirmed)" if reason.soft else _format_age(now - reason.since, is_oldest)
        if reason.key in verdict.rebooting:
            text += " (muted by a planned reboot)"
        elif reason.key in verdict.acknowledged:
            text += " (acknowledged)"
        texts.append(text)

    has_confirmed_reason = any(not reason.soft for reason in reasons)
    if verdict.state is not State.OK and not has_confirmed_reason:  # nothing so far explains the state
        error = clean(node.reach.error) if node.reach else ""
        explanation = error or "not checked in time"
        texts.insert(0, explanation + _format_age(now - verdict.since, is_oldest))
    return "; ".join([*texts, *node.ended])


def _format_age(seconds: float, is_oldest: bool) -> str:
    """Return a suffix such as `, for 5 min`. It is "" below one second, and so also if `now` was 0."""
    if seconds < 1:
        return ""
    return f", for up to {duration(seconds)}" if is_oldest else f", for {duration(seconds)}"


def group_by_problem(nodes: Iterable[NodeReport], now: float = 0.0) -> list[tuple[list[NodeReport], str]]:
    """Group the nodes by problem, worst first. Return each group with the text of its problem.

    The nodes keep their order within a group. With `now`, the text has the longest ages.
    """
    groups: dict[tuple[object, ...], list[NodeReport]] = {}
    for node in sorted(nodes, key=severity_key):
        verdict = node.verdict
        text = describe_problem(node)
        # `REACH` is the key of the problem "the node is unreachable".
        only_outage_has_ended = node.ended_keys == (REACH,)
        is_up_again = only_outage_has_ended and not verdict.reasons
        if node.down or is_up_again:
            # These texts contain details such as the node's address. Mask them, so that equal errors form one group.
            text = generalise_error(text, node.name)
        key = (severity_key(node), verdict.state, verdict.blamed, verdict.maintenance, _describe_mute(verdict), text)
        groups.setdefault(key, []).append(node)
    return [(group, _describe_group(group, now)) for group in groups.values()]


def _describe_group(nodes: list[NodeReport], now: float) -> str:
    """Describe the problem that these nodes share. With `now`, use the text of the node that has had it longest."""
    example = min(nodes, key=lambda node: node.verdict.problem_since) if now else nodes[0]
    ages = {_format_age(now - node.verdict.problem_since, is_oldest=False) for node in nodes}
    text = describe_problem(example, now, is_oldest=len(ages) > 1)
    distinct_texts = {describe_problem(node) for node in nodes}
    return f"{text} (and similar)" if len(distinct_texts) > 1 else text


def describe_reboots(report: CheckReport, fold: Fold) -> list[tuple[str, str]]:
    """Return the folded names and a description for each group of nodes that have rebooted together."""
    histories = {node.name: node.parts.get("reboots", ()) for node in report.nodes}
    lines: list[tuple[str, str]] = []
    for group in group_reboots(report.reboots):
        first = group[0]
        names_by_text: dict[str, list[str]] = {}
        for reboot in group:
            later_boots = count_later_boots(reboot, histories.get(reboot.node, ()))
            text = describe_reboot(first.booted, first.clean, first.boots, later_boots=later_boots)
            names_by_text.setdefault(text, []).append(reboot.node)
        lines += [(clean(fold(names)), text) for text, names in names_by_text.items()]
    return lines


def _keep_confirmed(node: NodeReport) -> NodeReport:
    """Return a node's report as --changed shows it: with only its settled problems, and the state that follows from
    them.

    A problem that is not yet confirmed, or that is about to end, is left to a later run. If some problems have ended
    and the node raises no alert, only those endings are shown.
    """
    verdict = node.verdict
    reasons = tuple(reason for reason in verdict.reasons if not (reason.soft or is_recovering(reason)))
    state = worst(*(reason.state for reason in reasons)) if reasons else verdict.state
    shows_only_endings = node.ended and not verdict.alert
    shown_reasons = () if shows_only_endings else reasons
    return replace(node, verdict=replace(verdict, state=state, reasons=shown_reasons))


def list_fixes(nodes: Iterable[NodeReport], fold: Fold, accept: str = "") -> list[str]:
    """Return a line such as `fix for web[1-2]: HINT` for each distinct hint of the nodes' setup errors.

    `accept` is a command that accepts all unknown host keys. If it is given, it replaces the hints about those.
    """
    # Group the hints that differ only in their commands, which are between backticks.
    groups: dict[tuple[str, ...], list[tuple[str, str]]] = {}  # pairs of node and hint, by the text around commands
    for node in nodes:
        error = node.setup_error
        if error is None or not error.hint:
            continue
        hint = clean(error.hint)
        if accept and isinstance(error, HostKeyMissing) and error.can_accept:
            hint = f"if you trust this network, accept these host keys with `{accept}`"
        prose = tuple(hint.split("`")[::2])  # every other piece is a command
        groups.setdefault(prose, []).append((node.name, hint))

    lines = []
    for group in groups.values():
        names = clean(fold([name for name, _ in group]))
        merged_hint = _merge_hints([hint for _, hint in group])
        lines.append(f"fix for {names}: {merged_hint}")
    return lines


def _merge_hints(hints: list[str]) -> str:
    """Merge hints that differ only in their commands: "run `a`" and "run `b`" become "run `a; b`"."""
    split_hints = [hint.split("`") for hint in hints]
    merged_pieces = []
    # `variants` is the same piece of every hint. Text is equal in all of them, so only commands are really joined.
    for variants in zip(*split_hints, strict=True):
        distinct_variants = dict.fromkeys(variants)
        merged_pieces.append("; ".join(distinct_variants))
    return "`".join(merged_pieces)


def _describe_mute(verdict: Verdict) -> str:
    return describe_mute(verdict.mute) if verdict.mute is not None else ""


def severity_key(node: NodeReport) -> int:
    """Return a node's place in the output; lower comes first.

    Nodes that are down come first, then the other alerts by severity, and then the problems that raise no alert.
    """
    verdict = node.verdict
    rank = _RANKS[verdict.state]
    if verdict.maintenance or verdict.blamed is not None or verdict.mute is not None:
        return rank + len(_RANKS)  # after all nodes that raise an alert
    if verdict.state is State.CRITICAL and node.down:
        return 0
    return rank


def _format_count(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"


Paint = Callable[[str, str], str]
"""Takes a text and a colour name; returns the coloured text."""

_COLOURS = {State.OK: "green", State.WARNING: "yellow", State.CRITICAL: "red", State.UNKNOWN: "cyan"}
_MAX_NAME_WIDTH = 40
"""Longer names break the alignment."""


class _Row(NamedTuple):
    """One line below the summary, such as `WARNING  web[1-2]  disk 91 %`."""

    label: str
    colour: str
    """That of the label."""
    names: str
    text: str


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
    """Return the text of the report. It is "" if `quiet` is set and the state is OK.

    With `changed`, list only the changes since the previous run, including recoveries. Without any, return "".
    `accept` is a command that accepts all unknown host keys, to be offered as their fix.
    """
    if quiet and report.state is State.OK:
        return ""
    if changed:
        shown = [_keep_confirmed(node) for node in report.all if node.changed]
    else:
        shown = [node for node in report.all if describe_problem(node)]
    if _is_source_down(report):
        # Without samples, nothing is known about the nodes. Keep only the first entry, which is the controller.
        shown = shown[:1]
    if changed and not (shown or report.reboots):
        return ""

    state = paint(report.state.name, _COLOURS[report.state])
    headline = f"{state}: {summarise(report)} ({report.seconds:.1f} s)"
    rows = [
        _Row(policy.state.name, _COLOURS[policy.state], f"policy {policy.policy.name}", policy.text)
        for policy in report.policies
        if policy.matching
    ]
    rows += [_build_row(nodes, text, fold) for nodes, text in group_by_problem(shown, report.time)]
    rows += [_Row("rebooted", "yellow", names, text) for names, text in describe_reboots(report, fold)]
    if upgrading := _list_upgrading(report):
        rows.append(_Row("upgrading", "yellow", clean(fold(upgrading)), RUNNING_UPGRADE.text))

    lines = [headline, *_align_rows(rows, paint)]
    if changed:
        lines += _list_unconfirmed(report, fold)
    if not changed and _count_blind_spots(report):
        lines.append("`gridtui doctor` lists the blind spots and their fixes")
    lines += list_fixes(shown, fold, accept)
    return "\n".join(lines) + "\n"


def _list_unconfirmed(report: CheckReport, fold: Fold) -> list[str]:
    """Name the nodes that the headline still counts by their earlier state."""
    failing = [node.name for node in report.nodes if has_unconfirmed_fault(node.verdict)]
    alerting = [node for node in report.nodes if node.verdict.alert]
    recovering = [node.name for node in alerting if any(map(is_recovering, node.verdict.reasons))]
    lines = []
    if failing:
        lines.append(f"not confirmed yet: a problem of {clean(fold(failing))}")
    if recovering:
        lines.append(f"not confirmed yet: the recovery of {clean(fold(recovering))}")
    return lines


def _align_rows(rows: list[_Row], paint: Paint) -> list[str]:
    """Format the rows as lines whose columns are aligned."""
    label_width = max((len(row.label) for row in rows), default=0)
    widest_names = max((display_width(row.names) for row in rows), default=0)
    names_width = min(_MAX_NAME_WIDTH, widest_names)

    lines = []
    for row in rows:
        label = paint(row.label, row.colour) + " " * (label_width - len(row.label))
        names = row.names + " " * max(0, names_width - display_width(row.names))
        lines.append(f"{label}  {names}  {row.text}".rstrip())
    return lines


def _build_row(nodes: list[NodeReport], text: str, fold: Fold) -> _Row:
    """Return the row for nodes that share the problem `text`. It also says why they raise no alert, if they do not."""
    example = nodes[0]
    verdict = example.verdict
    label, colour = _choose_label(verdict)

    text = text or "resolved"  # with --changed, a node may be listed because it has no problem any more
    if verdict.blamed == CONTROLLER:
        text = f"because of this machine; {text}"
    elif verdict.blamed is not None:
        text = f"behind {clean(verdict.blamed)}, which is down; {text}"

    mute_text = _describe_mute(verdict) if verdict.state is not State.OK else ""
    if mute_text:
        shows_only_endings = example.ended and not verdict.reasons
        if label == MuteKind.ACKNOWLEDGED.value and shows_only_endings:
            # The text lists problems that are over. The user has acknowledged different ones, which still exist.
            text += f"; other problems {mute_text}"
        else:
            text += f"; {mute_text}"
    return _Row(label, colour, clean(fold([node.name for node in nodes])), text)


def _choose_label(verdict: Verdict) -> tuple[str, str]:
    """Return the first word of a row and its colour: the state, or the reason why it raises no alert."""
    has_problem = verdict.state is not State.OK
    if has_problem and verdict.maintenance:
        return "maintenance", "dim"
    if verdict.blamed is not None:
        return "blamed", "dim"
    if has_problem and verdict.mute is not None:
        return verdict.mute.kind.value, "dim"
    state = find_unplanned_state(verdict)
    return state.name, _COLOURS[state]
