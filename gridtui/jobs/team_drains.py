"""Drains that hold for a whole team.

If the inventory names a watcher, a drain is not stored in the job queue, which is one person's. It is stored among the
mutes, and shared like them. The queue reads it from there as a *restriction* of the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Sequence, Set
from dataclasses import replace
from itertools import groupby
from typing import TYPE_CHECKING

from ..errors import StateError
from ..model import Mute, MuteKind
from .queue.model import NodeRestriction

if TYPE_CHECKING:
    from ..nodes.access import NodeAccess
    from ..nodes.live import LiveState

LEASE = 120.0
"""Seconds for which the drain of a reboot or an upgrade outlasts its process, if that is killed or cut off."""
RENEWAL_INTERVAL = 30.0
_NO_LOOP = (
    "no event loop is running, so the change holds only here until `gridtui alerts` delivers it to the team's watcher;"
    " fix: make it in a coroutine, or use `SyncFleet`"
)


class TeamDrains:
    """Begins, ends and lists the shared drains of the fleet's nodes."""

    def __init__(self, access: NodeAccess, live: LiveState) -> None:
        self._access = access
        self._live = live
        # These are the changes that `share` has not handled yet.
        self._begun: list[Mute] = []
        self._ended: list[Mute] = []
        self._to_end: set[str] = set()
        """The nodes whose drains are to end, also those that are not known here yet."""
        self._is_sharing_due = False
        self.last_ended: Sequence[Mute] = ()
        """The drains whose end `share` has handled last. Some may have been colleagues'."""

    def is_shared(self, name: str) -> bool:
        """Whether a drain of this node is for the team. One that only a scheduler knows is drained there."""
        return self._live.watcher is not None and name in self._access.nodes

    def list_restrictions(self) -> dict[str, NodeRestriction]:
        """Return the nodes that somebody has drained, that a member of the team reboots, or whose parent reboots."""
        from ..monitor.health.mutes import is_active

        live = self._live
        store = live.alerts.store
        if not live.monitor and not live.job_monitor:  # a monitor reads the file every second
            store.refresh()
        now = time.time()
        mutes = list(store.drains)
        for name in store.names:
            reboots = [mute for mute in store.get_applicable(name) if mute.kind is MuteKind.REBOOTING]
            mutes += [replace(reboot, node=name) for reboot in reboots if reboot.node != name]
            if live.watcher:  # a node that has scheduled its own reboot says so in its samples
                mutes += [reboot for reboot in reboots if reboot.node == name and not reboot.is_scheduled]

        active = [mute for mute in mutes if mute.ended is None and is_active(mute, now)]
        active.sort(key=lambda mute: mute.until is None)  # a person's drain comes last, and so prevails
        return {mute.node: _restrict(mute) for mute in active}

    def begin(self, name: str, why: str) -> None:
        """Drain a node until `end`. The watcher hears of it soon. Raises StateError."""
        store = self._live.alerts.store
        drains = store.build_mutes([self._access.nodes[name]], MuteKind.DRAINED, seconds=None, comment=why)
        store.add(drains)
        self._to_end.discard(name)
        self._begun += drains
        self._share_soon()

    def end(self, name: str) -> None:
        """End a node's drains: at once those that are known here, and soon everybody's. Raises StateError."""
        self._ended += self._remove({name})
        if self.is_shared(name):
            self._to_end.add(name)
            self._share_soon()

    def _remove(self, names: Set[str]) -> list[Mute]:
        """End the drains that people have set. One with a lease tells the team of a reboot or upgrade, and stays."""

        def is_chosen(mute: Mute) -> bool:
            return mute.kind is MuteKind.DRAINED and mute.node in names and mute.until is None

        store = self._live.alerts.store
        store.refresh()
        return store.remove_if(is_chosen) if any(map(is_chosen, store.drains)) else []

    def _share_soon(self) -> None:
        watcher = self._live.watcher
        if watcher is None or self._is_sharing_due:
            return
        self._is_sharing_due = watcher.run_soon(self.share)
        if not self._is_sharing_due and not watcher.is_followed:
            self._access.warn(_NO_LOOP)

    async def share(self) -> None:
        """Log and deliver the changes so far, and warn if the team will not know of them."""
        from ..monitor.mutes import describe_end, describe_start

        self._is_sharing_due = False
        live = self._live
        async with self._access.hold_connections():
            if self._to_end:
                await live.sync_mutes()  # fetches the colleagues' drains
                names, self._to_end = self._to_end, set()
                try:
                    self._ended += self._remove(names)
                except StateError as error:
                    self._access.warn(str(error))
            begun, self._begun = self._begun, []
            ended, self._ended = self._ended, []

            for why, drains in groupby(begun, key=lambda drain: drain.why):
                await live.alerts.record(describe_start(MuteKind.DRAINED, None, why), [drain.node for drain in drains])
            if ended:
                self.last_ended = ended
                await live.alerts.record(describe_end(MuteKind.DRAINED), sorted({drain.node for drain in ended}))
            await live.deliver_mutes(begun + ended)

    @contextlib.asynccontextmanager
    async def closed(self, names: Sequence[str], why: str) -> AsyncIterator[None]:
        """Keep the colleagues' new jobs off these nodes during the context. It does nothing without a watcher."""
        live = self._live
        nodes = [self._access.nodes[name] for name in names if self.is_shared(name)]
        if live.watcher is None or not nodes:
            yield
            return

        store = live.alerts.store
        drains = store.build_mutes(nodes, MuteKind.DRAINED, LEASE, comment=why)
        drains = [replace(drain, id=repr(drain.since)) for drain in drains]
        ids = {drain.id for drain in drains}
        async with live.watcher.following():
            await self._renew(drains)
            renewal = asyncio.create_task(self._keep_renewing(drains))
            try:
                await live.watcher.sync_promptly()
                yield
            finally:
                renewal.cancel()
                await asyncio.wait([renewal])
                with contextlib.suppress(StateError):  # the lease then ends it
                    await asyncio.to_thread(store.remove_if, lambda mute: mute.id in ids)

    async def _keep_renewing(self, drains: Sequence[Mute]) -> None:
        while True:
            await asyncio.sleep(RENEWAL_INTERVAL)
            await self._renew(drains)

    async def _renew(self, drains: Sequence[Mute]) -> None:
        renewed = [replace(drain, until=time.time() + LEASE) for drain in drains]
        try:
            await asyncio.to_thread(self._live.alerts.store.add, renewed)
        except StateError as error:
            self._access.warn(str(error))


def _restrict(mute: Mute) -> NodeRestriction:
    why = mute.why
    if mute.kind is MuteKind.REBOOTING:
        why = f"rebooting: {why}" if why else "rebooting"
    if mute.who:  # a reboot that a node has scheduled has no author
        why = f"{why} (by {mute.who})" if why else f"by {mute.who}"
    return NodeRestriction(mute.node, drained=True, why=why, is_temporary=mute.until is not None)
