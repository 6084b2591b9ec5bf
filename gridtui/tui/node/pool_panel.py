"""The node panel for storage pools: ZFS pools, LVM thin pools and btrfs file systems.

A line is a tuple of (text, role) pairs, and the theme turns a role into a colour.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...model import Reason, Status, worst
from ...model import size as in_bytes
from ..kit import text
from ..kit.states import STATE_ROLES
from .panel_text import PanelData, PanelRow, format_gauge, probe_value

if TYPE_CHECKING:
    from ...monitor.probes.pools import Pool

_KINDS = {"zfs": "ZFS", "thin": "LVM thin", "btrfs": "btrfs"}
_HEALTH_RULES = ("pool.meta", "pool.state", "raid.state", "fs.errors")
"""The rules, apart from that for space, whose objects may be pools."""
_INDENT = "  "


def pool_rows(data: PanelData, width: int) -> list[PanelRow]:
    """Return the rows of each pool, the fullest first: a bar for its space, and below it a line about its health."""
    pools = sorted(probe_value(data.status, "pool_details"), key=lambda pool: -(pool.percent or 0))
    longest_name = max((text.width(pool.name) for pool in pools), default=0)
    name_width = max(8, min(longest_name + 1, width // 3))

    rows = []
    for pool in pools:
        gauge = format_gauge(
            text.plain(pool.name),
            pool.percent,
            width,
            more="not measured" if pool.free is None else f"{in_bytes(pool.free)} free",
            label=name_width,
            reserve=max(12, width // 3),
            role=_choose_role(_list_problems(data.status, pool, ("pool",))),
        )
        rows.append(PanelRow(gauge))

        problems = _list_problems(data.status, pool, _HEALTH_RULES)
        role = _choose_role(problems) or "dim"
        lines = text.wrap(_describe(pool, problems), max(10, width - len(_INDENT)))
        rows += [PanelRow(((_INDENT + line, role),)) for line in lines]
    return rows


def _list_problems(status: Status, pool: Pool, rules: tuple[str, ...]) -> list[Reason]:
    """Return the confirmed problems that a pool has under these rules."""
    confirmed = [reason for reason in status.verdict.reasons if not reason.soft]
    return [reason for reason in confirmed if reason.rule in rules and reason.object == pool.name]


def _choose_role(problems: list[Reason]) -> str:
    """Return the role of the worst problem, or '' if there is none."""
    return STATE_ROLES[worst(*(problem.state for problem in problems))] if problems else ""


def _describe(pool: Pool, problems: list[Reason]) -> str:
    """Return a text such as `LVM thin, metadata 4%`."""
    details = [_KINDS[pool.kind]]
    if pool.metadata_percent is not None:
        details.append(f"metadata {text.percent(pool.metadata_percent)}")
    violated_rules = {problem.rule for problem in problems}
    if pool.kind == "btrfs" and "raid.state" in violated_rules:
        details.append("degraded")
    if "fs.errors" in violated_rules:
        details.append("device errors")
    if pool.condition:
        details.append(text.plain(pool.condition))
    return ", ".join(details)
