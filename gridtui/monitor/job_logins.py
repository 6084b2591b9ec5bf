"""Sample nodes as their job logins, for the placement of jobs.

The *job login* is the account that runs jobs on a node. It may see other programs and devices than the login that
judges the node's health, and it sees fewer faults.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from ..model import NOTHING, Node
from ..model.metrics import POOL_METRICS
from ..settings import Settings
from ..ssh import Pool
from .health import Rules
from .monitor import HEARTBEAT, Monitor
from .mutes import MuteStore


class JobLoginMonitor(Monitor):
    """A monitor that logs in as each node's job login.

    It runs no custom checks, no queries and no sudo. Its verdicts say only whether a node is reachable, asleep or in
    maintenance.
    """

    def __init__(self, nodes: Mapping[str, Node], settings: Settings, pool: Pool, mutes: MuteStore) -> None:
        # Turn off the rules for disks, mounts, containers and pools, so that their slow queries do not run.
        thresholds = dict.fromkeys(("smart.state", "mounts.state", "containers.failed", *POOL_METRICS), "off")
        # Despite its name, `posture.sudo` is the setting that lets a monitor use sudo at all.
        settings = replace(settings, thresholds=thresholds, posture=replace(settings.posture, sudo=False))
        super().__init__(nodes, settings, pool, mutes)

    def set_nodes(self, nodes: Mapping[str, Node]) -> None:
        """Monitor these nodes as their job logins, without their own checks and thresholds."""
        job_logins = {name: replace(node.for_jobs(), checks=(), thresholds=NOTHING) for name, node in nodes.items()}
        super().set_nodes(job_logins)

    def _build_rules(self, nodes: Mapping[str, Node], settings: Settings) -> dict[str, Rules]:
        """Return rules that count no updates, which would take each node a second of CPU time."""
        rules_by_node = super()._build_rules(nodes, settings)
        return {name: replace(rules, counts_updates=False) for name, rules in rules_by_node.items()}

    async def _follow_mutes(self) -> None:
        """Apply the stored mutes until cancelled, but never change them.

        A problem that this login cannot see must keep its acknowledgement.
        """
        while True:
            await asyncio.to_thread(self.mutes.refresh)
            self.apply_mutes()
            await asyncio.sleep(HEARTBEAT)
