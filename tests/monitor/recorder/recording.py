"""A fake sample source with a manual clock."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from gridtui.events import Event
from gridtui.model import Node, PingMethod, Reach, RoundTrips, State, Status, Verdict
from gridtui.monitor.recorder import RECORDED, Recorder
from gridtui.settings import HistorySettings

START = 1_790_000_000.0 // 86400 * 86400 + 6 * 3600
"""Six in the morning (UTC) of a day."""


def nodes(*names: str) -> dict[str, Node]:
    return {name: Node(name, f"198.18.0.{number}", groups=("all-of-it",)) for number, name in enumerate(names, 1)}


class FakeSource:
    """Nodes whose CPU usage is a function of time."""

    def __init__(self, cpu: Callable[[str, float], float] = lambda name, now: 50.0) -> None:
        self.now = START
        self.steady = 0.0
        self.cpu = cpu
        self.lost: Callable[[str, float], bool] = lambda name, now: False
        """Whether the pings of the last slot were lost."""
        self.state = State.OK
        self.notices: list[tuple[str, bool]] = []
        self._woken = asyncio.Event()
        self._asleep = asyncio.Event()
        self._until = 0.0

    def read_values(self, name: str) -> Sequence[float]:
        lost = self.lost(name, self.now)
        values = {"cpu": self.cpu(name, self.now), "rtt": math.nan if lost else 0.001, "loss": 100.0 * lost}
        values["net.rx"] = 1000.0
        return [values.get(metric, math.nan) for metric in RECORDED]

    def status(self, name: str) -> Status:
        reach = Reach(self.now)
        return Status(nodes(name)[name], reach, RoundTrips(PingMethod.ICMP), Verdict(name, self.state, self.now))

    def recorder(self, path: Path, *names: str, settings: HistorySettings | None = None, precedence=None) -> Recorder:
        return Recorder(
            lambda: path,
            settings or HistorySettings(),
            nodes(*(names or ("web01", "web02"))),
            self,
            lambda text, alarm: self.notices.append((text, alarm)),
            clock=lambda: self.now,
            pause=self.pause,
            precedence=precedence,
        )

    async def pause(self, seconds: float) -> None:
        self._until = seconds
        self._asleep.set()
        await self._woken.wait()
        self._woken.clear()

    async def slot(self, count: int = 1) -> None:
        """Advance by `count` slots."""
        for _ in range(count):
            await self._asleep.wait()
            self._asleep.clear()
            self.now += self._until
            self._woken.set()
        await self._asleep.wait()


async def recorded(path: Path, field: FakeSource, slots: int, *names: str, events: Sequence[Event] = ()) -> None:
    """Write a complete recording."""
    recorder = field.recorder(path, *names)
    await recorder.start()
    for event in events:
        recorder.add_event(event)
    await field.slot(slots)
    await recorder.close()
