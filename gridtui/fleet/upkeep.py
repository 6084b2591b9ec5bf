"""What operations need from the fleet's other parts: health checks, the routes to nodes, drains and playbooks."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from .._base.fanout import Stop
from ..errors import SshError
from ..inventory import fold
from ..model import Mute, MuteKind, Node, Reason, ReasonPhase, list_ancestors
from ..nodes.access import NodeAccess
from ..nodes.live import LiveState
from ..nodes.selector import NodeSelector

if TYPE_CHECKING:
    from ..jobs.jobs import Jobs
    from ..monitor import Examination
    from ..playbooks import PlaybookPlan, PlaybookResult
    from ..ssh.route import RouteCache
    from .changes import Changes
    from .queries import Queries

_TRANSIENT_RULES = (
    *("load", "cpu", "psi.", "temp", "gpu.temp"),
    *("loss", "rtt", "jitter", "clock", "flapping"),
    *("uptime", "reboot", "updates", "ids.", "posture."),
)
"""Rules that an upgrade or a boot disturbs without harm."""
_CHECK_TIME = 30.0
"""Seconds for a check of the nodes behind a parent."""


@dataclass(frozen=True, slots=True)
class FleetUpkeep:
    """The services of the fleet that operations, such as a reboot, can use.

    Operations call these methods through their handles. The `get_…` fields load each part only when it is needed.
    """

    access: NodeAccess
    live: LiveState
    selector: NodeSelector
    get_queries: Callable[[], Queries]
    get_changes: Callable[[], Changes]
    get_jobs: Callable[[], Jobs]

    async def list_problems(self, name: str, *, only_unaccepted: bool, remember: bool = False) -> dict[str, str]:
        """Check a node's health, and return the text of each problem by `RULE:OBJECT`.

        Problems that an upgrade or a boot causes for a short time are left out. With `only_unaccepted`, so are those
        that a person has acknowledged. A key is, for example, `disk:/boot`. With `remember`, later checks compare with
        this one.
        """
        from ..monitor.health.mutes import find_acknowledged

        selection = fold([name])  # the name as a node set, which is the syntax of `-w`
        report = await self.get_queries().check(selection, keep=False, remember=remember, _alone=True)  # takes no lock
        acceptances = await self._list_acceptances(name) if only_unaccepted else []
        problems: dict[str, str] = {}
        for node in report.nodes:
            accepted = find_acknowledged(node.verdict, acceptances, watched_since=report.time)
            problems |= _name_problems(reason for reason in node.verdict.reasons if reason.key not in accepted)
        return problems

    async def list_unhealthy(self, names: Sequence[str]) -> list[str]:
        """Check the nodes, store the result, and return those that have a lasting problem or do not answer in time."""
        queries = self.get_queries()
        report = await queries.check(fold(names), max_runtime=_CHECK_TIME, keep=False, remember=True, _alone=True)
        return [node.name for node in report.nodes if not node.verdict.known or _name_problems(node.verdict.reasons)]

    async def list_watchers_problems(self, name: str, since: float) -> dict[str, str] | None:
        """Like `list_problems` with `only_unaccepted`, for the problems that the team's watcher has seen begin `since`.

        Warns and returns None if the watcher cannot say.
        """
        from ..monitor.health.mutes import drop_ended_acknowledgements, find_acknowledged
        from ..monitor.team.protocol import WatcherError
        from ..nodes.watcher_link import describe_failure

        watcher = self.live.watcher
        assert watcher is not None
        try:
            verdict = (await watcher.fetch_verdicts()).get(name)
            if verdict is None:
                raise WatcherError(watcher.name, f"it has no current state of {name}")
        except WatcherError as error:
            if not watcher.error:  # otherwise the user has been told
                self.access.warn(describe_failure(error, f"only this machine has checked {name} after its reboot"))
            return None

        acceptances = drop_ended_acknowledgements(await self._list_acceptances(name))
        accepted = find_acknowledged(verdict, acceptances)
        new = [reason for reason in verdict.reasons if reason.since >= since and reason.key not in accepted]
        # A problem that is recovering is no longer seen.
        present = [reason for reason in new if reason.phase is not ReasonPhase.RECOVERING]
        return _name_problems(present)

    async def _list_acceptances(self, name: str) -> list[Mute]:
        """Return the mutes by which a person has accepted problems of a node: acknowledgements, and sleep.

        A maintenance or a silence does not count. It is often set before a reboot, and says nothing about its outcome.
        """
        store = self.live.alerts.store
        await asyncio.to_thread(store.refresh)  # the background monitor may have answered the check
        return [mute for mute in store.get(name) if mute.kind in (MuteKind.ACKNOWLEDGED, MuteKind.ASLEEP)]

    async def examine(self, names: Sequence[str]) -> Mapping[str, Examination | None]:
        return await self.selector.examine(names=names)

    async def find_dependents(self, nodes: Sequence[Node]) -> dict[str, set[str]]:
        """Return, for each of the nodes, which of the others are reached through it.

        A node depends on its `gridtui_parent`, and on the hosts in its ProxyJump or ProxyCommand.
        """
        from ..ssh.route import RouteCache

        routes = RouteCache(self.access.settings.ssh)
        aliases: dict[str, set[str]] = {}  # the names under which each node is known
        hops: dict[str, set[str]] = {}  # the names of the hosts that are needed to reach each node
        for node in nodes:
            aliases[node.name] = {node.name, node.address}
            hops[node.name] = list_ancestors(self.access.nodes, node.name)
            with contextlib.suppress(SshError):
                route = await routes.find(node)
                aliases[node.name].add(route.endpoint.host)
                hops[node.name] |= await _list_hops(routes, node, aliases[node.name])

        def list_behind(gateway: str) -> set[str]:
            return {name for name in hops if name != gateway and hops[name] & aliases[gateway]}

        return {name: list_behind(name) for name in hops}

    @contextlib.asynccontextmanager
    async def drain(
        self, name: str, on_step: Callable[[str], None], stop: Stop, patience: float | None
    ) -> AsyncIterator[None]:
        """Keep new jobs off a node during the `async with` block. The block begins when its jobs have ended.

        `on_step` gets lines of progress. The wait ends at `stop`, or after `patience` seconds, which default to the
        setting `jobs.drain`. Without `patience`, a job queue and a team, the block begins at once.
        """
        from ..jobs.jobs import get_system, queue_exists

        async with contextlib.AsyncExitStack() as stack:
            if patience or queue_exists() or self.access.inventory.watcher:
                job_system = get_system(self.get_jobs())  # the internal objects behind the public class `Jobs`
                await stack.enter_async_context(job_system.drains.drained([name], on_step, stop, patience))
            yield

    @contextlib.asynccontextmanager
    async def close_to_jobs(
        self, name: str, why: str, on_step: Callable[[str], None], stop: Stop
    ) -> AsyncIterator[None]:
        """Like `drain`, but the block begins at once, while the node's jobs go on."""
        from ..jobs.jobs import get_system

        async with get_system(self.get_jobs()).drains.closed([name], why, on_step, stop):
            yield

    async def run_playbook(self, plan: PlaybookPlan, names: Sequence[str], **options: Any) -> PlaybookResult:
        return await self.get_changes().playbook(plan, names=names, **options)


def _name_problems(reasons: Iterable[Reason]) -> dict[str, str]:
    """Return the texts of these problems by `RULE:OBJECT`, without the transient ones."""
    lasting = [reason for reason in reasons if not reason.rule.startswith(_TRANSIENT_RULES)]
    return {f"{reason.rule}:{reason.object}": reason.text for reason in lasting}


async def _list_hops(routes: RouteCache, node: Node, own_names: set[str]) -> set[str]:
    """Return the words in a node's ProxyJump and ProxyCommand, any of which may be the name of a host on its way.

    A ProxyCommand usually names the node itself too, so without a ProxyJump its `own_names` are left out.
    """
    route = await routes.find(node)
    route_text = " ".join((*route.jump, route.proxy_command))
    words = set(re.findall(r"[\w.-]+", route_text))
    if not route.jump:
        return words - own_names

    # ssh_config may resolve a jump host's name to another name of the same machine.
    for hop in route.jump:  # [USER@]HOST[:PORT]
        host_and_port = hop.rpartition("@")[2]
        host = host_and_port.partition(":")[0]
        hop_route = await routes.find(Node(name=host, address=host))
        words.add(hop_route.endpoint.host)
    return words
