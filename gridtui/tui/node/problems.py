"""The panel that comes first on a node's page: each problem in words, with its evidence and the next step.

A reason is a problem that a health rule has found. It is soft, or pending, until enough samples have confirmed it. A
line is a tuple of (text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from ...model import Reason, State, Status
from ...model import size as in_bytes
from ...model.metrics import METRICS
from ...monitor.health import Range, describe_mute, format_metric
from .. import steps
from ..kit import text
from ..kit.dialogs import format_buttons
from ..kit.states import MUTE_GLYPHS, STATE_ROLES
from ..kit.text import StyledText, plural
from .panel_text import PanelData, PanelRow, list_items

if TYPE_CHECKING:
    from ...monitor.health import ReasonDetail

_STATE_GLYPHS = {State.CRITICAL: "◆", State.WARNING: "▲", State.UNKNOWN: "?", State.OK: "●"}
_INDENT = "  "
_MIN_WIDTH = 20


def problem_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return the node's mute, if it has one, and then its problems, the worst first.

    Unlike the page's summary line, this never truncates: the fingerprint of a host key is useful only in full.
    """
    status = data.status
    rows: list[PanelRow] = []
    mute = status.verdict.mute
    if mute is not None:
        description = text.plain(describe_mute(mute, data.now))
        label = f"{MUTE_GLYPHS[mute.hush]} {description}"  # `hush` is the kind of the mute, such as silenced
        rows += [PanelRow(((line, "accent"),)) for line in text.wrap(label, max(_MIN_WIDTH, width))]

    offered: list[steps.Step] = []
    for reason in status.verdict.reasons:
        lines = _format_reason(reason, width)
        explanation = _explain_reason(reason, data)
        lines += [((_INDENT + line, "dim"),) for line in _wrap_indented(explanation, width)]

        own_steps = [*steps.list_problem_steps(reason, status), *steps.list_mute_steps(status)]
        new_steps = [step for step in own_steps if step not in offered]
        offered += new_steps
        lines += _format_steps(new_steps, data.keys)
        rows += [PanelRow(line, key=reason.rule) for line in lines]
    return rows


def _wrap_indented(paragraph: str, width: int) -> list[str]:
    if not paragraph:
        return []
    return text.wrap(text.plain(paragraph), max(_MIN_WIDTH, width - len(_INDENT)))


def _format_reason(reason: Reason, width: int) -> list[StyledText]:
    """Wrap the text of a reason into indented lines, with the glyph of its state before the first."""
    role = STATE_ROLES[reason.state]
    prefix = f"{_STATE_GLYPHS[reason.state]} "
    lines: list[StyledText] = []
    for line in _wrap_indented(reason.text, width):
        lines.append(((prefix + line, role),))
        prefix = _INDENT
    return lines


def _format_steps(next_steps: Sequence[steps.Step], keys: Mapping[str, str]) -> list[StyledText]:
    """Return a line with a button for each step that has one of `keys`, or no line."""
    buttons = [(keys[step.action], step.label) for step in next_steps if step.action in keys]
    if not buttons:
        return []
    return [((_INDENT, "text"), *format_buttons(*buttons))]


def _explain_reason(reason: Reason, data: PanelData) -> str:
    """Return a text such as `66 GB free of 1.8 TB; critical above 95 %; for 2h 5m`.

    The expanded panel also names the rule, for users who want to change its threshold.
    """
    detail = _find_detail(reason, data.explanations)
    parts = [_find_evidence(reason, data.status)]
    if detail and detail.range:
        parts.append(_describe_threshold(reason, detail.range))
    if reason.since:
        parts.append("for " + text.age(data.now - reason.since))
    parts.append(_describe_progress(reason, detail, data.expanded))
    if data.expanded:
        parts.append(f"rule {reason.key}")
    return "; ".join(part for part in parts if part)


def _find_detail(reason: Reason, details: Sequence[ReasonDetail]) -> ReasonDetail | None:
    """Return the threshold and the sample counts of a reason.

    The details may come from a newer verdict, with other reason objects. They are then matched by key and state.
    """
    for detail in details:
        if detail.reason is reason:
            return detail
    for detail in details:
        if (detail.reason.key, detail.reason.state) == (reason.key, reason.state):
            return detail
    return None


def _find_evidence(reason: Reason, status: Status) -> str:
    """Return what the last sample adds to the text of a problem, or ""."""
    metrics = status.sample.metrics if status.sample else {}
    match reason.rule:
        case "disk":
            for filesystem in list_items(status, "filesystems"):
                if filesystem.mount == reason.object:
                    return f"{in_bytes(filesystem.free)} free of {in_bytes(filesystem.size)}"
        case "units.failed":
            for unit in list_items(status, "units"):
                if unit.name == reason.object:
                    return str(unit.text)  # its description
        case "mem" | "psi.mem.full" if "mem.free" in metrics and "mem.total" in metrics:
            return f"{in_bytes(metrics['mem.free'])} free of {in_bytes(metrics['mem.total'])}"
        case "load.cpu" if "load" in metrics and status.facts and status.facts.cpus:
            cpus = plural(status.facts.cpus, "CPU")
            return f"load {text.number(metrics['load'])} on {cpus}"
    return ""


def _describe_threshold(reason: Reason, limit: Range) -> str:
    """Say which values are a problem, as in `critical above 95 %`. A rule that only tests for a fault gives "".

    Usually the values in the range are the healthy ones. With `limit.inside`, they are the unhealthy ones.
    """
    has_unit = reason.rule in METRICS and bool(METRICS[reason.rule].unit)
    tests_for_fault = not has_unit and limit.start == 0 and limit.end in (0, 1) and not limit.inside
    if tests_for_fault:
        return ""

    level = reason.state.name.lower()
    start = format_metric(reason.rule, limit.start)
    end = format_metric(reason.rule, limit.end)
    has_start = math.isfinite(limit.start)
    has_end = math.isfinite(limit.end)
    if limit.inside:
        bounds = [f"from {start}" if has_start else "", f"up to {end}" if has_end else ""]
        return " ".join(part for part in (level, *bounds) if part)

    sides = []
    if has_start and limit.start != 0:  # a healthy range starts at 0 by default, which goes without saying
        sides.append(f"below {start}")
    if has_end:
        sides.append(f"above {end} per CPU" if reason.rule == "load.cpu" else f"above {end}")
    return f"{level} " + " or ".join(sides or [f"below {start}"])


def _describe_progress(reason: Reason, detail: ReasonDetail | None, is_expanded: bool) -> str:
    """Say how many samples in a row have been seen to confirm a problem, or to resolve it."""
    if not detail or not detail.needed:
        return "pending" if reason.soft else ""
    if reason.soft:
        return f"pending: {detail.count} of {detail.needed} samples in a row"
    if detail.count:
        return f"{detail.count} of {detail.needed} samples in a row are healthy"
    if is_expanded:
        return f"resolves after {plural(detail.needed, 'healthy sample')} in a row"
    return ""
