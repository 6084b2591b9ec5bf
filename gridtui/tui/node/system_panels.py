"""Node panels for facts, inventory, containers, events, units, users and problems."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...model import Reason, State, Status, Unsupported
from ...model import size as in_bytes
from ...model.metrics import METRICS
from ...monitor.health import Range, describe_mute, format_metric
from ..alerts import event_text
from ..kit import text
from ..kit.states import MUTE_GLYPHS, STATE_ROLES
from ..kit.text import StyledText, plural
from .panel_text import LazyRows, PanelData, PanelRow, format_missing, format_pair, probe_value, wrap_pair

if TYPE_CHECKING:
    from ...events import Event
    from ...monitor.probes import Journal

_PROBE_TITLES = {
    "cpu": "CPU",
    "memory": "memory",
    "pressure": "pressure",
    "disks": "disks",
    "filesystems": "file systems",
    "network": "network",
    "temperatures": "sensors",
    "gpus": "GPUs",
    "units": "units",
    "users": "users",
}
"""The probes that have a panel, with their titles."""

_STATE_GLYPHS = {State.CRITICAL: "◆", State.WARNING: "▲", State.UNKNOWN: "?", State.OK: "●"}
_LEVELS = {State.CRITICAL: "critical", State.WARNING: "warning", State.UNKNOWN: "unknown", State.OK: "ok"}


def format_facts(status: Status, width: int) -> list[StyledText]:
    known = status.facts
    if known is None:
        return [(("not known yet", "faint"),)]
    machine = " ".join(word for word in (known.vendor, known.product) if word)
    rows = (
        ("hostname", known.hostname),
        ("system", known.os_name or " ".join(word for word in (known.os, known.os_version) if word)),
        ("kernel", " ".join(word for word in (known.kernel, known.arch) if word)),
        (
            "machine",
            " on ".join(word for word in (machine, known.virt if known.virt != "none" else "bare metal") if word),
        ),
        ("CPU", f"{known.cpus} × {known.cpu_model}" if known.cpu_model else str(known.cpus or "")),
        ("memory", in_bytes(known.memory) if known.memory else ""),
        ("shell", known.shell),
    )
    lines = [line for name, value in rows if value for line in wrap_pair(name, value.split(), width)]
    lines += [format_pair("GPU", text.plain(name)) for name in known.gpus[:4]]
    if known.capabilities:
        lines += wrap_pair("supports", sorted(known.capabilities), width)
    return lines


def format_inventory(status: Status, width: int) -> list[StyledText]:
    node = status.node
    rows = (
        ("address", node.public("address") + (f":{node.public('port')}" if node.port else "")),
        ("user", node.public("user") or ""),
        ("parent", node.parent or ""),
    )
    lines = [format_pair(name, text.plain(value)) for name, value in rows if value]
    if node.groups:
        lines += wrap_pair("groups", node.groups, width)
    if node.labels and "labels" not in node.encrypted:
        lines += wrap_pair("labels", [f"{name}={value}" for name, value in node.labels.items()], width)
    return lines


def format_unsupported(status: Status, width: int) -> list[StyledText]:
    """The probes that the node does not support, with the reasons."""
    lines: list[StyledText] = []
    for name, title in _PROBE_TITLES.items():
        value = probe_value(status, name)
        if isinstance(value, Unsupported):
            lines += wrap_pair(title, (value.why or "not on this node").split(), width, label=14)
    return lines


def format_blind_spots(status: Status, width: int) -> list[StyledText]:
    """What the rules cannot see, grouped by its fix."""
    groups: dict[str, list[tuple[str, str]]] = {}
    for spot in probe_value(status, "blind_spots") or ():
        groups.setdefault(spot.fix, []).append((spot.text, "text"))
    return [
        ((line, role),)
        for fix, rows in groups.items()
        for words, role in (*rows, (f"fix: {fix}", "dim"))
        for line in text.wrap(text.plain(words), max(20, width))
    ]


def is_measured(status: Status, name: str) -> bool:
    return not isinstance(probe_value(status, name), Unsupported | None)


def containers_rows(data: PanelData, width: int) -> list[PanelRow]:
    """One row per container, running ones first, or the reason why there are none."""
    result = data.containers
    if result is None:
        return []
    if result.message:
        return [PanelRow(((result.message, result.role),))]
    value = result.value
    rows: list[PanelRow] = []
    name = min(width // 3, max((text.width(container.name) + 1 for container in value.found), default=0))
    image = min(width // 3, max((text.width(container.image) + 1 for container in value.found), default=0))
    for container in value.found:
        glyph, role = ("●", "ok") if container.running else ("○", "dim")
        parts = [(f"{glyph} ", role), (text.fit(container.name, name) + " ", "strong" if container.running else "dim")]
        if width >= 60:
            parts.append((text.fit(container.image, image) + " ", "text"))
        parts.append((text.plain(container.status), "text" if container.running else "dim"))
        if width >= 60:
            parts.append((f"  {text.plain(container.ports)}" if container.ports else "", "faint"))
            parts.append((f"  {container.engine}" if len(value.engines) > 1 else "", "faint"))
        rows.append(PanelRow(tuple(parts), container.id, container))
    rows += [PanelRow(((text.plain(error), "warning"),)) for error in value.errors]
    if value.is_partial and not value.errors:
        rows.append(PanelRow((("only root can list root's containers", "warning"),)))
    if not rows:
        words = (
            f"{' and '.join(value.engines)}: no containers"
            if value.engines
            else "neither docker nor podman is installed"
        )
        rows.append(PanelRow(((words, "dim"),)))
    return rows


def events_rows(data: PanelData, cells: int) -> Sequence[PanelRow]:
    """Events, newest first and without the node's name."""
    return LazyRows(
        data.events[::-1],
        lambda event: event_text.format_event(event, 0, data.now),
        lambda event: _event_search_text(event, data.now),
        lambda event: repr(id(event)),
    )


def _event_search_text(event: Event, now: float) -> str:
    return "".join(words for words, _ in event_text.format_event(event, 0, now))


def units_rows(data: PanelData, cells: int) -> list[PanelRow]:
    """Failed units, and whether a reboot is required."""
    status = data.status
    value = probe_value(status, "units")
    rows = [PanelRow(parts) for parts in format_missing(status, value, "systemd")]
    if not rows:
        rows = [
            PanelRow(
                (("✖ ", "warning"), (text.plain(unit.name), "warning"), (f"  {text.plain(unit.text)}", "dim")),
                unit.name,
            )
            for unit in value
        ]
    due = probe_value(status, "reboot")
    if getattr(due, "required", False):
        reasons = ", ".join(due.reasons[:4])
        rows.append(
            PanelRow((("a reboot is required", "warning"), (f": {text.plain(reasons)}" if reasons else "", "dim")))
        )
    return rows


def journal_rows(result: Journal, width: int) -> list[PanelRow]:
    """A unit's state, then its journal, oldest first. Long lines are wrapped."""
    rows = [PanelRow(parts) for parts in _format_unit_state(result)]
    if result.error:
        rows.append(PanelRow(((text.plain(result.error), "warning"),)))
    for line in result.lines:
        first, *rest = text.wrap(line, max(20, width))
        stamp, blank, words = first.partition(" ")
        rows.append(PanelRow(((stamp + blank, "faint"), (words, "text")) if words else ((first, "text"),)))
        rows += [PanelRow(((f"  {more}", "text"),)) for more in rest]
    return rows


def _format_unit_state(result: Journal) -> Sequence[StyledText]:
    state = result.state
    if not state:
        return []
    words = [state.get("ActiveState", ""), state.get("Result", "")]
    if state.get("ExecMainStatus", "0") not in ("", "0"):
        words.append(f"status {state['ExecMainStatus']}")
    if state.get("NRestarts", "0") not in ("", "0"):
        words.append(f"{state['NRestarts']} restarts")
    if state.get("StateChangeTimestamp"):
        words.append(f"since {state['StateChangeTimestamp']}")
    summary = ", ".join(text.plain(word) for word in words if word)
    return [((summary, "strong"),), ()] if summary else []


def format_users(status: Status, cells: int) -> list[StyledText]:
    value = probe_value(status, "users")
    lines = format_missing(status, value, "login records")
    if lines:
        return lines
    if not value:
        return [(("no users logged in", "dim"),)]
    longest = min(12, max(text.width(login.user) for login in value))
    lines = []
    for login in value:
        where = " ".join(word for word in (login.terminal, f"from {login.host}" if login.host else "") if word)
        idle = "" if login.idle is None else f" idle {text.age(login.idle)}"
        lines.append(((text.fit(login.user, longest), "text"), (f" {text.plain(where)}{idle}", "dim")))
    return lines


def users_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Who or what uses the node. Samples add where terminal logins come from, and how long they have been idle."""
    logins = probe_value(data.status, "users")
    result = data.uses
    listed = {login.user for login in logins}
    uses = [use for use in (result and result.value) or () if use.kind != "terminal" or use.user not in listed]
    lines = format_users(data.status, width) if logins or all(use.kind == "unseen" for use in uses) else []
    for use in uses:
        role = {"unseen": "faint", "unknown": "warning"}.get(use.kind, "text")
        lines += [((line, role),) for line in text.wrap(text.plain(str(use)), max(20, width))]
    if result and result.message:
        lines.append(((result.message, result.role),))
    return [PanelRow(line) for line in lines]


def _format_reason(reason: Reason, width: int) -> list[StyledText]:
    role = STATE_ROLES[reason.state]
    lines = wrap_pair("", reason.text.split(), width, label=2)
    glyph = f"{_STATE_GLYPHS[reason.state]} "
    return [((glyph if not index else "  ", role), (parts[-1][0], role)) for index, parts in enumerate(lines)]


def problem_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Each problem with its rule and threshold. Unlike the summary, this never truncates: a host key fingerprint is useful only in full."""
    details = {id(detail.reason): detail for detail in data.explanations}
    by_rule = {(detail.reason.key, detail.reason.state): detail for detail in data.explanations}
    mute = data.status.verdict.mute
    rows: list[PanelRow] = []
    if mute is not None:
        label = f"{MUTE_GLYPHS[mute.hush]} {text.plain(describe_mute(mute, data.now))}"
        rows += [PanelRow(((line, "accent"),)) for line in text.wrap(label, max(20, width))]
    for reason in data.status.verdict.reasons:
        rows += [PanelRow(parts, reason.rule) for parts in _format_reason(reason, width)]
        detail = details.get(id(reason)) or by_rule.get((reason.key, reason.state))
        words = [f"rule {text.plain(reason.key)}, {_LEVELS[reason.state]}"]
        if detail is not None and detail.range is not None:
            words.append(_format_threshold(reason.rule, detail.range))
        if reason.value is not None and reason.rule in METRICS:
            words.append(f"now {format_metric(reason.rule, reason.value)}")
        if reason.since:
            words.append(f"for {text.age(data.now - reason.since)}")
        if detail is not None and detail.needed:
            words.append(_format_sample_count(reason, detail.count, detail.needed))
        elif reason.soft:
            words.append("pending")
        folded = text.wrap(", ".join(words), max(20, width - 2))
        rows += [PanelRow(((f"  {line}", "dim"),), reason.rule) for line in folded]
    return rows


def _format_threshold(rule: str, limit: Range) -> str:
    low = format_metric(rule, limit.start) if limit.start > 0 or (math.isfinite(limit.start) and limit.inside) else ""
    if math.isfinite(limit.start) and limit.start < 0:
        low = format_metric(rule, limit.start)
    high = format_metric(rule, limit.end) if math.isfinite(limit.end) else ""
    span = f"from {low} to {high}" if low and high else f"up to {high}" if high else f"from {low or 0} on"
    return f"{'unhealthy' if limit.inside else 'healthy'} {span}"


def _format_sample_count(reason: Reason, count: int, needed: int) -> str:
    if reason.soft:
        return f"pending: {count} of {needed} samples in a row"
    if count:
        return f"{count} of {needed} samples in a row are healthy"
    return f"resolves after {plural(needed, 'healthy sample')} in a row"
