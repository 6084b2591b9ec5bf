"""Node panels for facts, inventory, containers, events, units and users.

Each function returns the lines of a panel that is `width` cells wide. A line is a tuple of (text, role) pairs, and the
theme turns a role into a colour. `probe_value` returns one part of the node's last sample. If that part has no value,
`format_missing` returns a line that says why. `format_pair(name, value)` returns a line with a name and a value, and
`wrap_pair(name, words, width)` wraps a long value into several such lines.

Some panels show the result of a query instead. Such a result has a `value`, or a `message` to show in its place.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ...model import State, Status, Unsupported
from ...model import size as in_bytes
from ...model.metrics import CERTIFICATE_DAYS, CHECK
from ..alerts import event_text
from ..kit import text
from ..kit.states import STATE_ROLES
from ..kit.text import StyledText
from .panel_text import LazyRows, PanelData, PanelRow, format_missing, format_pair, probe_value, wrap_pair

if TYPE_CHECKING:
    from ...events import Event
    from ...monitor.probes import Journal
    from ...monitor.probes.containers import Containers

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

_USE_ROLES = {"unseen": "faint", "unknown": "warning"}
"""The colours of the kinds of use that stand for something that our login cannot see."""


def format_facts(status: Status, width: int) -> list[StyledText]:
    """Return what a node reports about its system and hardware."""
    facts = status.facts
    if facts is None:
        return [(("not known yet", "faint"),)]

    model = _join_known(" ", facts.vendor, facts.product)
    platform = "bare metal" if facts.virt == "none" else facts.virt
    cpu = f"{facts.cpus} × {facts.cpu_model}" if facts.cpu_model else str(facts.cpus or "")
    values = {
        "hostname": facts.hostname,
        "system": facts.os_name or _join_known(" ", facts.os, facts.os_version),
        "kernel": _join_known(" ", facts.kernel, facts.arch),
        "machine": _join_known(" on ", model, platform),
        "CPU": cpu,
        "memory": in_bytes(facts.memory) if facts.memory else "",
        "shell": facts.shell,
    }

    lines: list[StyledText] = []
    for name, value in values.items():
        if value:
            lines += wrap_pair(name, value.split(), width)
    lines += [format_pair("GPU", text.plain(name)) for name in facts.gpus[:4]]
    if facts.capabilities:
        lines += wrap_pair("supports", sorted(facts.capabilities), width)
    return lines


def _join_known(separator: str, *parts: str) -> str:
    """Join the parts that are not empty."""
    return separator.join(part for part in parts if part)


def format_inventory(status: Status, width: int) -> list[StyledText]:
    """Return what the inventory says about a node, without the values that are encrypted there."""
    node = status.node
    # `public` returns a field's value, or `<vault>` if it is encrypted.
    address = node.public("address")
    if node.port:
        port = node.public("port")
        address += f":{port}"
    values = {"address": address, "user": node.public("user"), "parent": node.parent}

    lines = [format_pair(name, text.plain(value)) for name, value in values.items() if value]
    if node.groups:
        lines += wrap_pair("groups", node.groups, width)
    if node.labels and "labels" not in node.encrypted:
        lines += wrap_pair("labels", [f"{name}={value}" for name, value in node.labels.items()], width)
    return lines


def list_unsupported(status: Status) -> dict[str, str]:
    """Return the titles of the probes that the node does not support, each with the reason."""
    values = {title: probe_value(status, name) for name, title in _PROBE_TITLES.items()}
    return {title: value.why for title, value in values.items() if isinstance(value, Unsupported)}


def format_unsupported(status: Status, width: int) -> list[StyledText]:
    lines: list[StyledText] = []
    for title, reason in list_unsupported(status).items():
        lines += wrap_pair(title, (reason or "not on this node").split(), width, label=14)
    return lines


def format_blind_spots(status: Status, width: int) -> list[StyledText]:
    """Return what the health rules cannot see on a node. Blind spots with the same fix are listed above that fix."""
    spots_by_fix: dict[str, list[str]] = {}
    for spot in probe_value(status, "blind_spots") or ():
        spots_by_fix.setdefault(spot.fix, []).append(spot.text)

    lines: list[StyledText] = []
    for fix, spots in spots_by_fix.items():
        for spot in spots:
            lines += _wrap_paragraph(spot, "text", width)
        lines += _wrap_paragraph(f"fix: {fix}", "dim", width)
    return lines


def format_checks(status: Status, width: int) -> list[StyledText]:
    """Return the latest result of each custom check, the failed ones first."""
    readings = probe_value(status, "readings") or {}
    checks = readings.get(CHECK, {})
    label = min(20, max(map(len, checks), default=0) + 2)

    lines: list[StyledText] = []
    for name, reading in sorted(checks.items(), key=lambda item: item[1].value == State.OK):
        if math.isnan(reading.value):
            lines.append(format_pair(name, "not run yet", "faint", label))
            continue
        prefix = f"check {name}"
        result = reading.text.removeprefix(prefix).lstrip(": ")
        if certificate := readings.get(f"{CHECK}.{name}.{CERTIFICATE_DAYS}"):
            result += ";" + certificate[""].text.removeprefix(f"{prefix}:")
        role = "text" if reading.value == State.OK else STATE_ROLES[State(int(reading.value))]
        first_line, *other_lines = text.wrap(text.plain(result), max(20, width - label)) or [""]
        lines.append(format_pair(name, first_line, role, label))
        lines += [format_pair("", line, role, label) for line in other_lines]
    return lines


def _wrap_paragraph(paragraph: str, role: str, width: int) -> list[StyledText]:
    """Sanitise a text and wrap it into lines of one role."""
    return [((line, role),) for line in text.wrap(text.plain(paragraph), max(20, width))]


def is_measured(status: Status, name: str) -> bool:
    """Return whether the probe `name` has a value in the node's last sample."""
    return not isinstance(probe_value(status, name), Unsupported | None)


def containers_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return one row per container, running ones first, or the reason why there are none."""
    result = data.containers
    if result is None:
        return []
    if result.message:
        return [PanelRow(((result.message, result.role),))]

    listing = result.value
    rows = _build_container_table(listing, width)
    rows += [PanelRow(((text.plain(error), "warning"),)) for error in listing.errors]
    if listing.is_partial and not listing.errors:
        rows.append(PanelRow((("only root can list root's containers", "warning"),)))
    if rows:
        return rows

    if listing.engines:
        message = " and ".join(listing.engines) + ": no containers"
    else:
        message = "neither docker nor podman is installed"
    return [PanelRow(((message, "dim"),))]


def _build_container_table(listing: Containers, width: int) -> list[PanelRow]:
    """Return a row with the name and status of each container. A wide panel also has its image, ports and engine."""
    is_wide = width >= 60
    name_width = max((text.width(container.name) + 1 for container in listing.found), default=0)
    name_width = min(name_width, width // 3)
    image_width = max((text.width(container.image) + 1 for container in listing.found), default=0)
    image_width = min(image_width, width // 3)

    rows = []
    for container in listing.found:
        glyph = ("● ", "ok") if container.running else ("○ ", "dim")
        name = (text.fit(container.name, name_width) + " ", "strong" if container.running else "dim")
        status = (text.plain(container.status), "text" if container.running else "dim")
        line: StyledText = (glyph, name, status)
        if is_wide:
            image = text.fit(container.image, image_width) + " "
            ports = "  " + text.plain(container.ports) if container.ports else ""
            engine = f"  {container.engine}" if len(listing.engines) > 1 else ""
            line = (glyph, name, (image, "text"), status, (ports, "faint"), (engine, "faint"))
        rows.append(PanelRow(line, key=container.id, item=container))
    return rows


def events_rows(data: PanelData, width: int) -> Sequence[PanelRow]:
    """Events, newest first and without the node's name."""
    return LazyRows(
        data.events[::-1],
        format_item=lambda event: _format_event(event, data.now),
        search_text=lambda event: _event_search_text(event, data.now),
        key=lambda event: repr(id(event)),  # a text that identifies the row, so that the cursor can follow it
    )


def _format_event(event: Event, now: float) -> StyledText:
    node_name_width = 0
    return event_text.format_event(event, node_name_width, now)


def _event_search_text(event: Event, now: float) -> str:
    return "".join(words for words, _ in _format_event(event, now))


def units_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return a row for each failed systemd unit."""
    status = data.status
    failed_units = probe_value(status, "units")
    rows = [PanelRow(line) for line in format_missing(status, failed_units, "systemd")]
    if not rows:  # nothing is missing, so the probe has a value
        for unit in failed_units:
            line = (("✖ ", "warning"), (text.plain(unit.name), "warning"), ("  " + text.plain(unit.text), "dim"))
            rows.append(PanelRow(line, key=unit.name))
    return rows


def format_reboot(status: Status, width: int) -> list[StyledText]:
    """Return why a reboot is or may be required, or no lines. Call this only if the probe `reboot` has a value."""
    reboot = probe_value(status, "reboot")
    if reboot.required:
        reasons = ": " + "; ".join(reboot.reasons) if reboot.reasons else ""
        return _wrap_paragraph(f"required{reasons}", "warning", width)
    if reboot.doubt:
        return _wrap_paragraph(f"may be required: {reboot.doubt}", "dim", width)
    return []


def journal_rows(result: Journal, width: int) -> list[PanelRow]:
    """A unit's state, then its journal, oldest first. Long lines are wrapped."""
    rows = [PanelRow(parts) for parts in _format_unit_state(result)]
    if result.error:
        rows.append(PanelRow(((text.plain(result.error), "warning"),)))
    for line in result.lines:
        first, *rest = text.wrap(line, max(20, width))
        timestamp, _, message = first.partition(" ")
        if message:
            rows.append(PanelRow(((f"{timestamp} ", "faint"), (message, "text"))))
        else:
            rows.append(PanelRow(((first, "text"),)))
        rows += [PanelRow(((f"  {continuation}", "text"),)) for continuation in rest]
    return rows


def _format_unit_state(result: Journal) -> Sequence[StyledText]:
    """Summarise a unit's systemd properties in one line, followed by an empty one. Without any, return no lines."""
    properties = result.state
    if not properties:
        return []

    parts = [properties.get("ActiveState", ""), properties.get("Result", "")]
    exit_status = properties.get("ExecMainStatus", "0")
    if exit_status not in ("", "0"):
        parts.append(f"status {exit_status}")
    restarts = properties.get("NRestarts", "0")
    if restarts not in ("", "0"):
        parts.append(f"{restarts} restarts")
    changed_at = properties.get("StateChangeTimestamp")
    if changed_at:
        parts.append(f"since {changed_at}")

    summary = ", ".join(text.plain(part) for part in parts if part)
    if not summary:
        return []
    return [((summary, "strong"),), ()]


def format_users(status: Status, width: int) -> list[StyledText]:
    """Return a line for each login: its user, terminal, origin and idle time."""
    logins = probe_value(status, "users")
    missing = format_missing(status, logins, "login records")
    if missing:
        return missing
    if not logins:
        return [(("no users logged in", "dim"),)]

    user_width = min(12, max(text.width(login.user) for login in logins))
    lines: list[StyledText] = []
    for login in logins:
        origin = f"from {login.host}" if login.host else ""
        details = text.plain(_join_known(" ", login.terminal, origin))
        if login.idle is not None:
            details += " idle " + text.age(login.idle)
        lines.append(((text.fit(login.user, user_width), "text"), (f" {details}", "dim")))
    return lines


def users_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return who or what uses the node: the logins from its last sample, and the uses that it reported on request.

    A use is a sign that the node is busy, such as an open terminal. The terminals of a user who is among the logins
    are left out, because the login tells more: where it comes from and how long it has been idle.

    Call this only if the probe `users` has a value.
    """
    logins = probe_value(data.status, "users")
    logged_in = {login.user for login in logins}
    result = data.uses
    all_uses = result.value if result and result.value else ()
    uses = [use for use in all_uses if use.kind != "terminal" or use.user not in logged_in]

    # A use of the kind "unseen" is not a real one, but only a note that some job files could not be read.
    is_in_use = any(use.kind != "unseen" for use in uses)
    # Without logins, `format_users` says "no users logged in". That would mislead on a node that is in use.
    would_mislead = is_in_use and not logins
    lines = [] if would_mislead else format_users(data.status, width)
    for use in uses:
        lines += _wrap_paragraph(str(use), _USE_ROLES.get(use.kind, "text"), width)
    if result and result.message:
        lines.append(((result.message, result.role),))
    return [PanelRow(line) for line in lines]
