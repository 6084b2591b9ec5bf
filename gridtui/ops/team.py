"""What a reboot must know about the other members of a team, and must tell them. Their watcher passes it on.

A colleague has a *claim* on a node by a maintenance, or while rebooting or upgrading it. A reboot is *unverified* from
its start until someone has seen the node healthy. It is shared like a mute, whose `rules` are the problems that the
node had before. Once its run has ended or was killed, an unverified reboot has *failed*.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

from ..errors import StateError
from ..model import Mute, MuteKind, Node, State, clean, list_ancestors
from ..monitor.health.messages import describe_mute
from ..monitor.health.mutes import get_team_key, is_active, is_changing_node
from ..monitor.mutes import MuteStore
from ..nodes.watcher_link import WatcherLink

MAX_UNVERIFIED_AGE = 86400.0
"""Seconds after which a node's problems are no longer blamed on an unverified reboot."""


@dataclass(frozen=True, slots=True)
class Team:
    """The claims and reboots of a team. If the watcher fails, the methods warn, and go by what it has said last."""

    watcher: WatcherLink
    mutes: MuteStore
    on_warning: Callable[[str], None]

    async def list_claims(self, name: str) -> tuple[str, ...]:
        """Return a text for each claim on a node, and on the nodes behind it, which its outage would cut off."""
        await self.watcher.refresh()
        now = time.time()
        texts = []
        for mute in self.watcher.list_colleagues_mutes():
            claim = _describe_claim(mute, now)
            if claim and mute.node == name:
                texts.append(claim)
            elif claim and name in list_ancestors(self.mutes.nodes, mute.node):
                texts.append(f"{mute.node} behind it: {claim}")
        return tuple(dict.fromkeys(texts))

    async def list_running_reboots(self) -> list[Mute]:
        return [reboot for reboot in await self._list_unverified_reboots() if self._is_running(reboot)]

    async def list_failed_reboots(self) -> list[Mute]:
        return [reboot for reboot in await self._list_unverified_reboots() if not self._is_running(reboot)]

    async def _list_unverified_reboots(self) -> list[Mute]:
        """Return those of all members, oldest first."""
        await self.watcher.refresh()
        now = time.time()
        reboots = [reboot for reboot in self.mutes.unverified_reboots if is_active(reboot, now)]
        return sorted(reboots, key=lambda reboot: reboot.since)

    def _is_running(self, reboot: Mute) -> bool:
        """Whether a reboot's run still keeps the node drained. A later drain is that of another run."""
        now = time.time()
        drains = [drain for drain in self.mutes.drains if drain.node == reboot.node and is_changing_node(drain, now)]
        return any(drain.since <= reboot.since for drain in drains)

    async def has_begun(self, reboot: Mute) -> bool:
        """Whether the playbook of an announced reboot has come as far as to mute the node, just before it goes down."""
        await asyncio.to_thread(self.mutes.refresh)
        mutes = self.mutes.get(reboot.node)
        return any(mute.kind is MuteKind.REBOOTING and mute.since >= reboot.since for mute in mutes)

    async def announce_reboot(self, node: Node, earlier_problems: Iterable[str]) -> Mute:
        """Tell the team of a reboot that begins now. It stays unverified until `forget_reboots`."""
        (reboot,) = self.mutes.build_mutes([node], MuteKind.UNVERIFIED, MAX_UNVERIFIED_AGE, comment="")
        reboot = replace(reboot, rules=tuple((key, State.CRITICAL) for key in sorted(earlier_problems)))
        await self._share(lambda: self.mutes.add([reboot]))
        return reboot

    async def forget_reboots(self, reboots: Iterable[Mute]) -> None:
        keys = {get_team_key(reboot) for reboot in reboots}
        if keys:
            await self._share(lambda: self.mutes.remove_if(lambda mute: get_team_key(mute) in keys))

    async def _share(self, change: Callable[[], object]) -> None:
        """Make a change of the stored mutes, and deliver it now if the watcher works."""
        try:
            await asyncio.to_thread(change)
        except StateError as error:
            self.on_warning(str(error))
        if not self.watcher.error:
            await self.watcher.sync_promptly()


def _describe_claim(mute: Mute, now: float) -> str:
    """Say what a colleague does with a node; '' if this mute of theirs is no claim."""
    if mute.kind is MuteKind.MAINTENANCE and is_active(mute, now):
        return describe_mute(mute)
    if is_changing_node(mute, now):
        return clean(f"{mute.why} (by {mute.who})")
    return ""
