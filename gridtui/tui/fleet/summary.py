"""The text of the summary lines above the nodes and of the detail line below them.

Most functions return a list of chunks, which a line shows with gaps between them. A chunk is a tuple of (text, role)
pairs, and the theme turns a role into a colour. A verdict is the monitor's judgement of a node's health.
`text.plain` sanitises text that comes from a node or the inventory.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence

from ...model import PingMethod, State, Status, Verdict
from ...monitor.health import CONTROLLER
from ..kit import text
from ..kit.states import GLYPHS, ROLES, STATE_LABELS, STATE_ROLES, StateKind, display_state
from ..kit.text import StyledText, plural
from . import rounding
from .columns import format_bar
from .order import GroupHeader
from .reasons import describe_scheduled_reboot, drop_key_details, find_scheduled_reboot, format_cause, list_causes

_MAX_NAME_WIDTH = 64
"""The most cells of a node's name in the detail line, so that its end shows in 80 columns."""
METHODS = {
    PingMethod.ICMP: ("icmp", "unprivileged socket"),
    PingMethod.RAW: ("icmp raw", "as root or with CAP_NET_RAW"),
    PingMethod.TCP: ("tcp connect", "ICMP is not permitted"),
    PingMethod.SSH: ("over ssh", "behind a jump host"),
    PingMethod.LOCAL: ("none", "only this machine"),
    PingMethod.NONE: ("none", "metrics come from Prometheus"),
}
"""The label of each ping method, and the reason for using it."""


def format_status(banner: str, now: float, width: int, alerts: int = 0, read_only: bool = False) -> list[StyledText]:
    """Return the top right corner: read-only notice, banner, number of unacknowledged alerts, and clock.

    The banner gets at most a third of the line's `width`.
    """
    chunks: list[StyledText] = []
    if read_only:
        chunks.append(((" read-only ", "banner"),))
    if banner:
        space = max(16, width // 3)
        if text.width(banner) > space:
            banner = text.fit(banner, space)
        chunks.append(((f" {banner} ", "banner"),))
    if alerts:
        chunks.append(((plural(alerts, "alert"), "critical"),))
    clock = time.strftime("%H:%M:%S", time.localtime(now))
    chunks.append(((clock, "dim"),))
    return chunks


def format_counts(total: Mapping[StateKind, int], nodes: int) -> list[StyledText]:
    """Return the number of nodes in each state, such as `40 nodes  ● 38 up  ✖ 1 down  ▲ 1 warning`."""
    chunks: list[StyledText] = [((plural(nodes, "node"), "strong"),)]
    other_kinds = [kind for kind in StateKind if kind is not StateKind.UP]
    for kind in (StateKind.UP, *other_kinds):
        count = total.get(kind, 0)
        if count:
            chunks.append(_format_state_count(kind, count))
    return chunks


def _format_state_count(kind: StateKind, count: int) -> StyledText:
    """Return a chunk such as `✖ 1 down`."""
    return ((f"{GLYPHS[kind]} {count} {STATE_LABELS[kind]}", ROLES[kind]),)


def format_totals(total: GroupHeader, wide: bool = True) -> list[StyledText]:
    """Return the fleet's CPU, memory and network traffic. Only a `wide` terminal gets bars and the size of memory.

    `total` has the means and sums of the nodes' metrics. The means "cpu" and "mem" are percentages.
    """

    def format_gauge(label: str, percent: float, suffix: str = "") -> StyledText:
        number = text.percent(percent).rjust(3)
        bar = ((" ", "text"), *format_bar(percent, width=10)) if wide else ()
        return ((f"{label} ", "dim"), (number, "text"), (suffix, "dim"), *bar)

    chunks: list[StyledText] = []
    if "cpu" in total.means:
        chunks.append(format_gauge("cpu", total.means["cpu"]))

    # Summed sizes give large nodes more weight. Without the sizes, the mean of the percentages has to do.
    memory = total.sums.get("mem.total")
    if memory:
        percent_used = 100 * total.sums.get("mem.used", 0.0) / memory
        size = " of " + text.amount(memory) if wide else ""
        chunks.append(format_gauge("mem", percent_used, size))
    elif "mem" in total.means:
        chunks.append(format_gauge("mem", total.means["mem"]))

    if "net.rx" in total.sums:
        received = rounding.traffic(total.sums["net.rx"])
        sent = rounding.traffic(total.sums.get("net.tx"))
        chunks.append((("net ", "dim"), (f"↓{received} ↑{sent}", "text"), ("/s", "dim")))
    return chunks


def format_ping(method: PingMethod, wide: bool = True) -> list[StyledText]:
    """The ping method, with its reason in wide terminals."""
    name, reason = METHODS[method]
    explanation = f" ({reason})" if wide else ""
    return [(("ping ", "dim"), (name, "text"), (explanation, "faint"))]


def format_order(sort: str, descending: bool, group: str) -> list[StyledText]:
    """Return the order and the grouping, such as `sort cpu ▼` and `by site`. Each is left out if it is the default.

    By default, nodes are sorted by "problems" and not grouped. A `group` of `label:site` is shown as `site`.
    """
    chunks: list[StyledText] = []
    if sort != "problems" or descending:
        arrow = "▼" if descending else "▲"
        chunks.append((("sort ", "dim"), (f"{sort} {arrow}", "text")))
    if group:
        chunks.append((("by ", "dim"), (text.plain(group.removeprefix("label:")), "text")))
    return chunks


def format_filter(content: str, shown: int, nodes: int) -> Sequence[StyledText]:
    """Return the active filter and its number of matches, or nothing without a filter."""
    if not content:
        return []
    matches = format_matches(shown, nodes)
    return [(("filter ", "dim"), (text.plain(content), "accent"), (f"  {matches}", "text"))]


def format_matches(shown: int, nodes: int) -> str:
    """Return a count such as `3 of 40 nodes`."""
    return f"{shown} of {plural(nodes, 'node')}"


def format_marked(number: int) -> list[StyledText]:
    return [((f"* {number} marked", "accent"),)] if number else []


def controller_warning(verdict: Verdict | None) -> list[StyledText]:
    """Return a warning about a problem that makes nodes appear unhealthy, but lies in this machine (the controller).

    `verdict` is None if there is no such problem.
    """
    if verdict is None:
        return []
    content = "; ".join(text.plain(reason.text) for reason in verdict.reasons)
    return [((f"{GLYPHS[StateKind.CRITICAL]} {CONTROLLER}: {content}", STATE_ROLES[verdict.state]),)]


def recording_warning(error: str) -> list[StyledText]:
    """A warning that recording has failed. The event log has the reason."""
    return [(("▲ not recording", "warning"),)] if error else []


def watcher_warning(notice: str) -> list[StyledText]:
    """A warning about the team's watcher, such as `no watcher`. `gridtui doctor` explains it."""
    return [((f"▲ {notice}", "warning"),)] if notice else []


def describe_node(status: Status, now: float) -> list[StyledText]:
    """Describe a node: its state with duration and reasons, or its hardware if it is healthy.

    The first chunk has the name and the state. If the node's alerts are muted, a chunk says so.
    """
    state = display_state(status)
    verdict = status.verdict
    name = text.fit_name(status.node.name, _MAX_NAME_WIDTH).rstrip()
    label = text.plain(state.label)
    chunks: list[StyledText] = [((f"{state.glyph} ", state.role), (name, "strong"), (f" {label}", state.role))]

    reboot_at = find_scheduled_reboot(status)
    if reboot_at is not None:
        countdown = f", in {text.age(reboot_at - now)}" if reboot_at > now else ""
        chunks.append(((describe_scheduled_reboot(status) + countdown, "accent"),))

    is_behind_failed_gateway = state.kind is StateKind.EXPLAINED
    if is_behind_failed_gateway:  # the label already names the gateway, so add only the node's own error
        chunks.append(((format_cause(status.reach.error), "text"),))
    else:
        causes = list_causes(status, state)
        if causes:
            without_fingerprints = drop_key_details("; ".join(causes))  # those of host keys would fill the line
            chunks.append(((without_fingerprints, "text"),))

    repeats_reboot = reboot_at is not None and verdict.mute is not None and verdict.mute.is_scheduled
    if verdict.mute is not None and not repeats_reboot:
        from ...monitor.health import describe_mute  # not needed for the first paint

        chunks.append(((text.plain(describe_mute(verdict.mute, now)), "accent"),))

    has_been_checked = verdict.known
    is_start_known = bool(verdict.since)
    if has_been_checked and verdict.state is not State.OK and is_start_known:
        # `since` is when the state began, and `problem_since` when its worst confirmed reason began.
        duration = text.age(now - verdict.problem_since)
        chunks.append(((f"for {duration}", "dim"),))

    facts = status.facts
    if facts is not None and not verdict.reasons:
        cpus = f"{facts.cpus} CPUs" if facts.cpus else ""
        about = (facts.os_name, facts.kernel, cpus, facts.cpu_model)
        chunks += [((text.plain(fact), "dim"),) for fact in about if fact]
    return chunks


def describe_group(header: GroupHeader, worst: Status | None, now: float) -> list[StyledText]:
    """Describe a group: its number of nodes in each state, and its `worst` node, if one is given.

    A header with a `gateway` stands for the nodes that are cut off behind that failed node. Those are listed instead.
    """
    if header.gateway:
        title = text.plain(f"{header.title} behind {header.gateway}")
        members = text.plain(", ".join(header.members))
        return [((title, "strong"),), ((members, "dim"),)]

    size = plural(sum(header.counts.values()), "node")
    chunks: list[StyledText] = [((text.plain(header.title), "title"), (f"  {size}", "text"))]
    # Sorting puts the worst state first.
    chunks += [_format_state_count(kind, header.counts[kind]) for kind in sorted(header.counts)]
    if worst is not None:
        name_and_state, *details = describe_node(worst, now)
        chunks.append((("worst: ", "dim"), *name_and_state))
        chunks += details
    return chunks


def describe_empty(query: str, key: str, awaited: Sequence[str] = ()) -> StyledText:
    """Return the text of a pane that has no nodes to show.

    `query` is the filter, and `key` the key that clears it. A filter can search for users. The `awaited` nodes have not
    yet said which users work on them, so they may still match.
    """
    if awaited:
        nodes = plural(len(awaited), "node") if len(awaited) > 1 else text.plain(awaited[0])
        return ((f"asking {nodes} who works there…", "dim"),)
    if not query:
        return (("the inventory has no nodes", "strong"),)
    return ((f'no node matches "{text.plain(query)}"', "strong"), (f"   {key} shows all nodes", "dim"))
