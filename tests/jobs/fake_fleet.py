"""A fleet without a network, whose nodes have samples and can become unreachable."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from types import MappingProxyType, SimpleNamespace
from typing import Any, cast

from gridtui.errors import SelectionError
from gridtui.events import Event, StatusUpdated
from gridtui.inventory import Selection
from gridtui.jobs.team_drains import TeamDrains
from gridtui.model import Facts, Layer, Node, PingMethod, Reach, RoundTrips, Sample, State, Status, Verdict
from gridtui.monitor.mutes import MuteStore
from gridtui.ops.gate import ChangeGate
from gridtui.settings import Settings
from gridtui.ssh import Pool

from ..ops.audit.offline import OfflineTrail


class FakeFleet:
    """Stands for a `JobView` and its objects."""

    attached = False
    ask = None
    inventory = SimpleNamespace(sources=())
    ask_sudo = None
    watcher = None
    watcher_warning = ""
    monitor = job_monitor = None

    def __init__(self, names: Sequence[str], settings: Settings | None = None, cpus: int = 4) -> None:
        self.access = self.live = self
        self.settings = settings or Settings()
        self.nodes: Mapping[str, Node] = {
            name: Node(name, name, vars=MappingProxyType({"gridtui_slots": cpus})) for name in names
        }
        self._failed: dict[str, Layer] = {}
        self._cpus = cpus
        self._readers: list[asyncio.Queue[Event]] = []
        self.watched = 0
        self.audit = OfflineTrail(self)
        self.gate = ChangeGate(cast(Any, self), lambda: self.audit)
        self.alerts = SimpleNamespace(store=MuteStore(self.nodes))
        self.team_drains = TeamDrains(cast(Any, self), cast(Any, self))
        self.alarms: list[tuple[str | None, str]] = []

    def status(self, name: str) -> Status:
        now = time.time()
        reach = Reach(now, self._failed.get(name), "no answer" if name in self._failed else "")
        reach = replace(reach, needs_login=reach.failed is Layer.LOGIN)
        sample = Sample(name, now, metrics={"load": 0.0, "mem.total": float(8 << 30), "mem.free": float(8 << 30)})
        verdict = Verdict(name, State.OK, now)
        facts = Facts(name, cpus=self._cpus)
        return Status(self.nodes[name], reach, RoundTrips(PingMethod.ICMP), verdict, sample, facts)

    def sample_for(self, selections: object) -> None:
        pass

    def select(self, text: str) -> list[str]:
        if text not in self.nodes:
            raise SelectionError(f"nothing is called {text}")
        return [text]

    def candidates(self, chosen: Selection) -> list[str]:
        return self.select(chosen.text)

    async def events(self) -> AsyncIterator[Event]:
        queue: asyncio.Queue[Event] = asyncio.Queue()
        self._readers.append(queue)
        while True:
            yield await queue.get()

    def away(self, name: str, gone: bool, layer: Layer = Layer.TCP) -> None:
        """Make the node unreachable, or reachable again."""
        if gone:
            self._failed[name] = layer
        else:
            self._failed.pop(name, None)
        for reader in self._readers:
            reader.put_nowait(StatusUpdated(name, self.status(name)))

    @asynccontextmanager
    async def hold_connections(self) -> AsyncIterator[Pool]:
        async with Pool(self.settings.ssh) as pool:
            yield pool

    @asynccontextmanager
    async def monitoring(self) -> AsyncIterator[None]:
        self.watched += 1
        yield
        self.watched -= 1

    def alarm(self, node: str | None, text: str) -> None:
        self.alarms.append((node, text))

    def require_writable(self) -> None:
        self.settings.guard.allow_changes()

    def with_jobs(self, **values: Any) -> FakeFleet:
        """Change job settings."""
        self.settings = replace(self.settings, jobs=replace(self.settings.jobs, **values))
        return self
