"""Ping many hosts a fixed number of times, at a limited rate."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any, Final

from ..errors import ResolveError
from ..model import PingMethod, RoundTrips
from .icmp import SUSPENDED, UNANSWERED
from .layers import resolve_address
from .packets import PingTarget, parse_target
from .pinger import CLOSED, Pinger
from .ring import RoundTripRing

PACE: Final = 5000.0
"""ICMP echoes per second, about 3.5 Mbit/s."""

TCP_PACE: Final = 1000.0
"""TCP handshakes per second."""

_MIN_PACE: Final = 250.0
_BURST: Final = 32
_BURST_INTERVAL: Final = 0.004
"""Seconds between bursts."""


@dataclass(frozen=True, slots=True)
class SweepResult:
    """The result of a sweep for one host."""

    key: str
    host: str
    """The IP address, or the name if it cannot be resolved."""
    trips: RoundTrips
    values: tuple[float, ...]
    """Round trips in seconds in order of completion; NaN where lost."""
    why: str = ""
    """The reason for the latest loss, or ''."""


async def sweep(
    targets: Mapping[str, str],
    *,
    count: int = 1,
    interval: float = 1.0,
    timeout: float = 1.0,
    pace: float | None = None,
    ports: Mapping[str, int] | None = None,
    pinger: Pinger | None = None,
    on_echo: Callable[[str, float | None], None] | None = None,
) -> dict[str, SweepResult]:
    """Send `count` echoes to each of `targets` (key to IP address or name), `interval` seconds apart.

    `pace` limits the echoes per second and is halved when a buffer overflows. `ports` (default 22) are for TCP pings. The result includes
    unreachable and unresolvable hosts. `on_echo(key, rtt)` is called per echo. Without a `pinger`, a temporary one is used.
    """
    with nullcontext(pinger) if pinger else Pinger.open() as active:
        work = _Sweep(active, count, timeout, ports or {}, on_echo)
        await work.resolve(targets)
        with active.read_promptly(work.end):
            await work.send(interval, pace or (TCP_PACE if active.method is PingMethod.TCP else PACE))
            await work.finished
    return {key: work.result(key, host) for key, host in targets.items()}


class _Sweep:
    def __init__(
        self,
        pinger: Pinger,
        count: int,
        timeout: float,
        ports: Mapping[str, int],
        on_echo: Callable[[str, float | None], None] | None,
    ) -> None:
        self._pinger = pinger
        self._count = count
        self._timeout = timeout
        self._ports = ports
        self._on_echo = on_echo
        self._targets: dict[str, PingTarget] = {}
        self._rings: dict[str, RoundTripRing] = {}
        self._reasons: dict[str, str] = {}
        self._unfinished = 0
        """The number of unfinished echoes."""
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def resolve(self, targets: Mapping[str, str]) -> None:
        names: dict[str, str] = {}
        for key, host in targets.items():
            self._rings[key] = RoundTripRing(self._count)
            try:
                self._targets[key] = parse_target(host)
            except ValueError:
                names[key] = host
        if names:
            # Resolve concurrently, so that timeouts do not add up.
            await asyncio.gather(*(self._resolve(key, name) for key, name in names.items()))
            self._targets = {key: self._targets[key] for key in targets if key in self._targets}
        self._unfinished = self._count * len(self._targets)
        if not self._unfinished:
            self.end()

    async def _resolve(self, key: str, name: str) -> None:
        try:
            self._targets[key] = parse_target((await resolve_address(name))[0])
        except (ResolveError, ValueError) as error:
            self._reasons[key] = str(error)
            for _ in range(self._count):
                self._rings[key].add(None)
                if self._on_echo is not None:
                    self._on_echo(key, None)

    async def send(self, interval: float, pace: float) -> None:
        loop = asyncio.get_running_loop()
        start = loop.time()
        overflows = self._pinger.overflows
        for turn in range(self._count):
            await asyncio.sleep(start + turn * interval - loop.time())
            credit = 1.0
            before = loop.time()
            for key, destination in self._targets.items():
                while credit < 1.0:
                    await asyncio.sleep(_BURST_INTERVAL)
                    now = loop.time()
                    # Do not catch up after a stall: the replies would overflow the receive buffer.
                    credit = min(_BURST, credit + (now - before) * pace)
                    before = now
                    if self._pinger.overflows > overflows:
                        overflows = self._pinger.overflows
                        pace = max(_MIN_PACE, pace / 2)
                if self.finished.done():
                    return
                credit -= 1.0
                self._launch(key, destination)

    def _launch(self, key: str, destination: PingTarget) -> None:
        self._pinger.launch(destination, self._timeout, self._ports.get(key, 22), key, self._on_result)

    def _on_result(self, key: Any, rtt: float | None, why: str) -> None:
        if self.finished.done():
            return
        if why is SUSPENDED:
            self._launch(key, self._targets[key])
            return
        self._rings[key].add(rtt)
        # Routers rate-limit ICMP errors (RFC 1812, 4.3.2.8): a later timeout must not replace one.
        if rtt is None and (why is not UNANSWERED or key not in self._reasons):
            self._reasons[key] = why
        self._unfinished -= 1
        if not self._unfinished:
            self.end()
        if self._on_echo is not None:
            self._on_echo(key, rtt)

    def end(self) -> None:
        """Called when all echoes have finished or the pinger is closed."""
        if not self.finished.done():
            self.finished.set_result(None)

    def result(self, key: str, host: str) -> SweepResult:
        ring = self._rings[key]
        destination = self._targets.get(key)
        unsent = "" if len(ring) else CLOSED
        return SweepResult(
            key,
            str(destination.sockaddr[0]) if destination else host,
            ring.trips(self._pinger.method),
            tuple(ring.values()),
            self._reasons.get(key, unsent),
        )
