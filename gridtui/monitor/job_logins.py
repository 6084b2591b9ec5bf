"""Sample nodes as their job logins, for the placement of jobs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from ..model import NOTHING, Node
from ..settings import Settings
from ..ssh import Pool
from .monitor import HEARTBEAT, Monitor
from .mutes import MuteStore


class JobLoginMonitor(Monitor):
    """Runs no custom checks, no queries and no sudo. Its verdicts say only whether a node is reachable, asleep or in maintenance."""

    def __init__(self, nodes: Mapping[str, Node], settings: Settings, pool: Pool, mutes: MuteStore) -> None:
        thresholds = dict.fromkeys(("smart.state", "mounts.state", "containers.failed"), "off")
        settings = replace(settings, thresholds=thresholds, posture=replace(settings.posture, sudo=False))
        super().__init__(nodes, settings, pool, mutes)

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        super().set_nodes(
            {name: replace(node.for_jobs(), checks=(), thresholds=NOTHING) for name, node in nodes.items()}
        )

    async def _follow_mutes(self) -> None:
        """Only read them: a problem that this login cannot see must keep its acknowledgement."""
        while True:
            await asyncio.to_thread(self.mutes.refresh)
            self.apply_mutes()
            await asyncio.sleep(HEARTBEAT)
