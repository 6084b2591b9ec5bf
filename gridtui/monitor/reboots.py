"""The recent reboots of a node, and who still has to hear of them. No I/O.

They stay in the node's memory for a day, so that each report includes them once, whichever process noticed them.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from .._base.clocks import ClockMark
from ..events import NodeRebooted
from ..model import Mute, MuteKind, Sample, Verdict

if TYPE_CHECKING:
    from .mutes import MuteStore

RETENTION = 26 * 3600.0
"""Seconds; enough for a daily check."""
MAX_REBOOTS = 10
"""Per node."""


@dataclass(frozen=True, slots=True)
class Reboot:
    node: str
    boot: str
    """See `identify_boot`."""
    booted: float
    noticed: float
    clean: bool | None = None
    """Whether the shutdown before it was clean; None if the node does not tell."""
    is_muted: bool = False


def identify_boot(sample: Sample) -> str:
    """Return the boot id, followed by the start time if the node is a container, which has the id of its host."""
    started = sample.parts.get("container_start")
    return f"{sample.boot_id} {started:.2f}" if started and sample.boot_id else sample.boot_id


def restore_reboots(commands: Any) -> tuple[Reboot, ...]:
    """Return the reboots in `NodeCommands.to_json`; none if they are damaged."""
    try:
        return tuple(
            Reboot(str(item["node"]), str(item["boot"]), float(item["booted"]), float(item["noticed"]), item["clean"])
            for item in commands["reboots"]
        )
    except (LookupError, TypeError, ValueError, OverflowError):
        return ()


def list_reboot_events(before: Iterable[Reboot], after: Iterable[Reboot]) -> list[NodeRebooted]:
    known = {reboot.boot for reboot in before}
    return [NodeRebooted(new.noticed, new.node, new.clean, new.booted) for new in after if new.boot not in known]


def list_reboots(nodes: Iterable[tuple[Verdict, Sequence[Reboot]]], mutes: MuteStore | None) -> list[Reboot]:
    """Apply the mutes. While a node counts as down, its reboots wait, to share a message with its recovery."""
    selected = []
    for verdict, reboots in nodes:
        for reboot in () if verdict.layer else reboots:
            is_covered = mutes is not None and any(_covers(mute, reboot) for mute in mutes.get(verdict.node))
            selected.append(replace(reboot, is_muted=verdict.maintenance or is_covered))
    return selected


def _covers(mute: Mute, reboot: Reboot) -> bool:
    is_plan = mute.kind in (MuteKind.REBOOTING, MuteKind.ASLEEP)
    if mute.kind is MuteKind.ACKNOWLEDGED or (is_plan and reboot.clean is False):
        return False
    booted = reboot.booted + ClockMark(*mute.clock).measure_setback()
    return mute.since <= booted <= (mute.ended or mute.until or booted)


def take_unreported(reported: dict[str, float], reboots: Iterable[Reboot], now: float) -> list[Reboot]:
    """Add the reboots to `reported`, and return those that are new there and not muted."""
    for key in [key for key, when in reported.items() if now - when > 2 * RETENTION]:
        del reported[key]
    new = {key: reboot for reboot in reboots if (key := f"{reboot.node} {reboot.boot}") not in reported}
    reported |= dict.fromkeys(new, now)
    return [reboot for reboot in new.values() if not reboot.is_muted]


def group_reboots(reboots: Iterable[Reboot]) -> list[list[Reboot]]:
    """Group the nodes that booted in the same minute and way, as after a power cut."""
    groups: dict[tuple[float, bool | None], list[Reboot]] = {}
    for reboot in reboots:
        groups.setdefault((reboot.booted // 60, reboot.clean), []).append(reboot)
    return list(groups.values())


def describe_reboot(booted: float, clean: bool | None) -> str:
    when = time.strftime("booted on %b %d at %H:%M", time.localtime(booted))
    if clean is None:
        return f"{when}; cannot tell whether the shutdown was clean"
    if clean:
        return f"{when}, after a clean shutdown"
    return f"{when}, after an unclean shutdown (crash or power loss); see `gridtui logs --boot -1`"
