"""The recent reboots of a node, and who still has to hear of them. No I/O.

gridtui stores them with each node's state for a day, so that each report includes them once, whichever process noticed
them. A *mute* is a period in which a node raises no alerts, such as a silence, maintenance or a planned reboot.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from .._base.clocks import ClockMark
from ..events import NodeRebooted
from ..model import Mute, MuteKind, Sample, Verdict
from ..model.metrics import SETTLE_AFTER_BOOT

if TYPE_CHECKING:
    from .mutes import MuteStore

RETENTION = 26 * 3600.0
"""Seconds for which a reboot is remembered; enough for a daily check."""
MAX_REBOOTS = 10
"""The reboots that are remembered per node."""


@dataclass(frozen=True, slots=True)
class Reboot:
    """One boot of a node that gridtui has noticed."""

    node: str
    boot: str
    """See `identify_boot`."""
    booted: float
    """When the node booted, in seconds since the epoch."""
    noticed: float
    """When a sample first showed it."""
    clean: bool | None = None
    """Whether the shutdowns before all `boots` were clean; None if the node does not tell."""
    is_muted: bool = False
    boots: int | None = None
    """How often the node has booted since it was last seen, including this time; None if it does not tell."""
    counted_since: float = 0.0
    """The time from which `boots` counts; 0 if it is unknown."""


def identify_boot(sample: Sample) -> str:
    """Return the boot id, followed by the start time if the node is a container, which has the id of its host."""
    started = sample.parts.get("container_start")
    if started and sample.boot_id:
        return f"{sample.boot_id} {started:.2f}"
    return sample.boot_id


def restore_reboots(commands: Any) -> tuple[Reboot, ...]:
    """Read the reboots from `commands`, the stored result of `NodeCommands.to_json`; none if they are damaged."""
    try:
        return tuple(
            Reboot(
                str(item["node"]),
                str(item["boot"]),
                float(item["booted"]),
                float(item["noticed"]),
                item["clean"],
                boots=int(item["boots"]) if item.get("boots") else None,
                counted_since=float(item.get("counted_since", 0.0)),
            )
            for item in commands["reboots"]
        )
    except LookupError, TypeError, ValueError, OverflowError:
        return ()


def list_reboot_events(before: Iterable[Reboot], after: Iterable[Reboot]) -> list[NodeRebooted]:
    """Return an event for each reboot that is in `after`, but not in `before`."""
    known = {reboot.boot for reboot in before}
    new_reboots = [reboot for reboot in after if reboot.boot not in known]
    return [
        NodeRebooted(new.noticed, new.node, new.clean, new.booted, new.boots, counted_since=new.counted_since)
        for new in new_reboots
    ]


def list_reboots(nodes: Iterable[tuple[Verdict, Sequence[Reboot]]], mutes: MuteStore | None) -> list[Reboot]:
    """Return the reboots that can be reported now, with `is_muted` set. `nodes` has each node's verdict and reboots."""
    selected = []
    for verdict, reboots in nodes:
        is_down = verdict.layer is not None
        if is_down:
            continue  # its reboots wait, to share a message with its recovery
        applicable = mutes.get_applicable(verdict.node) if mutes else ()
        # A maintenance in the inventory has no start. The verdict does not tell it from a mute, which has one.
        node = mutes.nodes.get(verdict.node) if mutes and verdict.mute else None
        is_always_muted = node.maintenance if node else verdict.maintenance
        for reboot in reboots:
            is_covered = any(_covers(mute, reboot) for mute in applicable)
            selected.append(replace(reboot, is_muted=is_always_muted or is_covered))
    return selected


def _covers(mute: Mute, reboot: Reboot) -> bool:
    """Whether a mute suppresses the report of a reboot, because the node booted while it was in effect."""
    if mute.kind is MuteKind.ACKNOWLEDGED:
        return False  # it covers only the problems that existed when it was given
    if mute.is_cancelled:
        return False
    if mute.kind in (MuteKind.REBOOTING, MuteKind.ASLEEP) and reboot.clean is False:
        return False  # a crash was not part of the plan

    # The mute's times are by the clock as it was then. The time of the boot is by the clock as it is now.
    clock_at_mute = ClockMark(*mute.clock)
    seconds_set_back = clock_at_mute.measure_setback()  # 0 unless the clock was set back since
    booted = reboot.booted + seconds_set_back
    end = mute.ended or mute.until or math.inf  # when a user ended it, or else when it expires, or else never
    if mute.ended and mute.node != reboot.node:  # a guest boots after its parent
        end += SETTLE_AFTER_BOOT
    return mute.since <= booted <= end


def take_unreported(reported: dict[str, float], reboots: Iterable[Reboot], now: float) -> list[Reboot]:
    """Return the reboots that are not in `reported` and not muted. All of them are then added to `reported`.

    `reported` has the time at which each reboot was added, under the key `NODE BOOT`. Muted reboots are added too, so
    they are never reported. Entries that have long outlived their reboot are removed.
    """
    expired_keys = [key for key, when in reported.items() if now - when > 2 * RETENTION]
    for key in expired_keys:
        del reported[key]

    new_reboots = {}
    for reboot in reboots:
        key = f"{reboot.node} {reboot.boot}"
        if key not in reported:
            new_reboots[key] = reboot
    reported.update(dict.fromkeys(new_reboots, now))
    return [reboot for reboot in new_reboots.values() if not reboot.is_muted]


def group_reboots(reboots: Iterable[Reboot]) -> list[list[Reboot]]:
    """Group the nodes that booted in the same minute and way, as after a power cut."""
    groups: dict[tuple[float, bool | None, int], list[Reboot]] = {}
    for reboot in reboots:
        minute = reboot.booted // 60
        groups.setdefault((minute, reboot.clean, reboot.boots or 1), []).append(reboot)
    return list(groups.values())


def count_later_boots(reboot: Reboot, history: Iterable[Reboot]) -> int:
    """Return how often a node has booted after `reboot`. `history` has its reboots, in the order of their notice."""
    later = list(dropwhile(lambda other: other.boot != reboot.boot, history))[1:]
    return sum(other.boots or 1 for other in later)


def describe_reboot(
    booted: float, clean: bool | None, boots: int | None, counted_since: float = 0.0, later_boots: int = 0
) -> str:
    """Say when a node booted, and how it went down. The arguments but the last are the fields of a `Reboot`."""
    when = time.strftime("on %b %d at %H:%M", time.localtime(booted))
    count = boots or 1
    if count > 1:
        since = time.strftime(" since %b %d at %H:%M", time.localtime(counted_since)) if counted_since else ""
        text = f"booted {count} times{since}, last {when}; {_describe_shutdowns(clean)}"
    else:
        text = f"booted {when}{_describe_shutdown(clean)}"
    if later_boots:
        text += "; it has booted again since"
    if clean is False:
        text += f"; see `gridtui logs --boot -{later_boots + 1}`"
        if count > 1:
            text += f" to `--boot -{later_boots + count}`"
    return text


def _describe_shutdown(is_clean: bool | None) -> str:
    if is_clean is None:
        return "; cannot tell whether the shutdown was clean"
    if is_clean:
        return ", after a clean shutdown"
    return ", after an unclean shutdown (crash or power loss)"


def _describe_shutdowns(are_clean: bool | None) -> str:
    if are_clean is None:
        return "cannot tell whether each shutdown was clean"
    if are_clean:
        return "each shutdown was clean"
    return "at least one shutdown was unclean (crash or power loss)"
