"""The text of the summary lines above the nodes and of the detail line below them."""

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
from .reasons import drop_key_details, format_cause, list_causes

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
    """The top right corner: read-only notice, banner (at most a third of the line), unacknowledged alerts and clock."""
    chunks: list[StyledText] = []
    if read_only:
        chunks.append(((" read-only ", "banner"),))
    if banner:
        space = max(16, width // 3)
        chunks.append(((f" {banner if text.width(banner) <= space else text.fit(banner, space)} ", "banner"),))
    if alerts:
        chunks.append(((plural(alerts, "alert"), "critical"),))
    return [*chunks, ((time.strftime("%H:%M:%S", time.localtime(now)), "dim"),)]


def format_counts(total: Mapping[StateKind, int], nodes: int) -> list[StyledText]:
    """`40 nodes  ● 38 up  ✖ 1 down  ▲ 1 warning`."""
    chunks: list[StyledText] = [((plural(nodes, "node"), "strong"),)]
    for kind in (StateKind.UP, *(kind for kind in StateKind if kind is not StateKind.UP)):
        number = total.get(kind, 0)
        if number:
            chunks += [((f"{GLYPHS[kind]} {number} {STATE_LABELS[kind]}", ROLES[kind]),)]
    return chunks


def format_totals(total: GroupHeader, wide: bool = True) -> list[StyledText]:
    """The fleet's means and sums."""

    def gauge(label: str, percent: float, more: str = "") -> StyledText:
        bar = ((" ", "text"), *format_bar(percent, 10)) if wide else ()
        return ((f"{label} ", "dim"), (text.percent(percent).rjust(3), "text"), (more, "dim"), *bar)

    chunks: list[StyledText] = []
    if "cpu" in total.means:
        chunks.append(gauge("cpu", total.means["cpu"]))
    if total.sums.get("mem.total"):
        share = 100 * total.sums.get("mem.used", 0.0) / total.sums["mem.total"]
        more = f" of {text.amount(total.sums['mem.total'])}" if wide else ""
        chunks.append(gauge("mem", share, more))
    elif "mem" in total.means:
        chunks.append(gauge("mem", total.means["mem"]))
    if "net.rx" in total.sums:
        received, sent = (rounding.traffic(total.sums.get(name)) for name in ("net.rx", "net.tx"))
        chunks.append((("net ", "dim"), (f"↓{received} ↑{sent}", "text"), ("/s", "dim")))
    return chunks


def format_ping(method: PingMethod, wide: bool = True) -> list[StyledText]:
    """The ping method, with its reason in wide terminals."""
    name, because = METHODS[method]
    return [(("ping ", "dim"), (name, "text"), (f" ({because})" if wide else "", "faint"))]


def format_order(sort: str, descending: bool, group: str) -> list[StyledText]:
    """The order and grouping, unless they are the default."""
    chunks: list[StyledText] = []
    if sort != "problems" or descending:
        chunks.append((("sort ", "dim"), (f"{sort} {'▼' if descending else '▲'}", "text")))
    if group:
        chunks.append((("by ", "dim"), (text.plain(group.removeprefix("label:")), "text")))
    return chunks


def format_filter(content: str, shown: int, nodes: int) -> Sequence[StyledText]:
    """The active filter and its number of matches."""
    return (
        [(("filter ", "dim"), (text.plain(content), "accent"), (f"  {format_matches(shown, nodes)}", "text"))]
        if content
        else []
    )


def format_matches(shown: int, nodes: int) -> str:
    """`3 of 40 nodes`."""
    return f"{shown} of {plural(nodes, 'node')}"


def format_marked(number: int) -> list[StyledText]:
    return [((f"* {number} marked", "accent"),)] if number else []


def controller_warning(verdict: Verdict | None) -> list[StyledText]:
    """A problem on this machine that makes nodes appear unhealthy."""
    if verdict is None:
        return []
    content = "; ".join(text.plain(reason.text) for reason in verdict.reasons)
    return [((f"{GLYPHS[StateKind.CRITICAL]} {CONTROLLER}: {content}", STATE_ROLES[verdict.state]),)]


def recording_warning(error: str) -> list[StyledText]:
    """A warning that recording has failed. The event log has the reason."""
    return [(("▲ not recording", "warning"),)] if error else []


def describe_node(status: Status, now: float) -> list[StyledText]:
    """A node's state with duration and reasons, or its hardware if it is healthy."""
    state = display_state(status)
    verdict = status.verdict
    chunks: list[StyledText] = [
        (
            (f"{state.glyph} ", state.role),
            (text.plain(status.node.name), "strong"),
            (f" {text.plain(state.label)}", state.role),
        )
    ]
    if state.kind is StateKind.EXPLAINED:
        chunks.append(((format_cause(status.reach.error), "text"),))
    elif causes := list_causes(status, state):
        chunks.append(((drop_key_details("; ".join(causes)), "text"),))
    if verdict.mute is not None:
        from ...monitor.health import describe_mute  # not needed for the first paint

        chunks.append(((text.plain(describe_mute(verdict.mute, now)), "accent"),))
    if verdict.known and verdict.state is not State.OK and verdict.since:
        chunks.append(((f"for {text.age(now - verdict.problem_since)}", "dim"),))
    if status.facts is not None and not verdict.reasons:
        facts = status.facts
        about = (facts.os_name, facts.kernel, f"{facts.cpus} CPUs" if facts.cpus else "", facts.cpu_model)
        chunks += [((text.plain(fact), "dim"),) for fact in about if fact]
    return chunks


def describe_group(header: GroupHeader, worst: Status | None, now: float) -> list[StyledText]:
    """A group's node counts by state, and its worst node."""
    if header.gateway:
        title = text.plain(f"{header.title} behind {header.gateway}")
        return [((title, "strong"),), ((text.plain(", ".join(header.members)), "dim"),)]
    number = sum(header.counts.values())
    chunks: list[StyledText] = [
        ((text.plain(header.title), "title"), (f"  {plural(number, 'node')}", "text")),
        *(
            ((f"{GLYPHS[kind]} {header.counts[kind]} {STATE_LABELS[kind]}", ROLES[kind]),)
            for kind in sorted(header.counts)
        ),
    ]
    if worst is not None:
        first, *rest = describe_node(worst, now)
        chunks += [(("worst: ", "dim"), *first), *rest]
    return chunks


def describe_empty(query: str, key: str, awaited: Sequence[str] = ()) -> StyledText:
    """The placeholder of a pane without nodes. `key` clears the filter `query`, which `awaited` nodes may yet match."""
    if awaited:
        nodes = plural(len(awaited), "node") if awaited[1:] else text.plain(awaited[0])
        return ((f"asking {nodes} who works there…", "dim"),)
    if not query:
        return (("the inventory has no nodes", "strong"),)
    return ((f'no node matches "{text.plain(query)}"', "strong"), (f"   {key} shows all nodes", "dim"))
