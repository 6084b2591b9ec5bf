"""What a reboot must know about the other members of a team. The team's watcher says it.

A colleague has a *claim* on a node by a maintenance, or while rebooting or upgrading it.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from ..model import Mute, MuteKind, clean
from ..monitor.health.messages import describe_mute
from ..monitor.health.mutes import is_active, is_changing_node
from ..monitor.team.protocol import WatcherError
from ..monitor.team.verdicts import decode_verdicts
from ..nodes.watcher_link import WatcherLink, describe_failure


async def list_claims(watcher: WatcherLink, name: str) -> tuple[str, ...]:
    """Return a text for each claim on a node."""
    await watcher.refresh()
    now = time.time()
    mutes = [mute for mute in watcher.list_colleagues_mutes() if mute.node == name]
    texts = [describe_mute(mute) for mute in mutes if mute.kind is MuteKind.MAINTENANCE and is_active(mute, now)]
    texts += [clean(f"{mute.why} (by {mute.who})") for mute in mutes if is_changing_node(mute, now)]
    return tuple(dict.fromkeys(texts))


async def find_reboot_problems(watcher: WatcherLink, on_warning: Callable[[str], None]) -> dict[str, set[str]]:
    """Return by node the problems that began with a colleague's finished reboot. Each is named `RULE:OBJECT`.

    Such a reboot is known from its mute, which the watcher keeps for a day.
    """
    await watcher.refresh()
    now = time.time()
    mutes = watcher.list_colleagues_mutes()
    unfinished = {mute.node for mute in mutes if is_changing_node(mute, now)}
    reboots = [mute for mute in mutes if _is_requested_reboot(mute) and mute.node not in unfinished]
    if not reboots or watcher.error:  # `refresh` has warned of the error
        return {}
    try:
        answer = await watcher.ask("alerts", {})
    except WatcherError as error:
        on_warning(describe_failure(error, "it is unknown whether a colleague's reboot has left a problem"))
        return {}

    verdicts = decode_verdicts(answer, watcher.shared_nodes)
    problems: dict[str, set[str]] = {}
    for reboot in reboots:
        verdict = verdicts.get(reboot.node)
        for reason in verdict.reasons if verdict else ():
            if reboot.since <= reason.since <= (reboot.until or now):
                problems.setdefault(reboot.node, set()).add(f"{reason.rule}:{reason.object}")
    return problems


def _is_requested_reboot(mute: Mute) -> bool:
    return mute.kind is MuteKind.REBOOTING and not mute.is_scheduled
