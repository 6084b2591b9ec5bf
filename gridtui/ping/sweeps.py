"""Ping many hosts a fixed number of times, at a limited rate. This is called a "sweep".

An "echo" is one ping, and `rtt` is its round-trip time in seconds. The "pace" is the number of echoes per second. A
`key` is the caller's name for a host.
"""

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
"""The most echoes that are sent without a pause."""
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

    `pace` limits the echoes per second and is halved when a buffer overflows. `ports` (default 22) are for TCP pings.
    The result includes unreachable and unresolvable hosts. `on_echo(key, rtt)` is called per echo. Without a `pinger`,
    a temporary one is used.
    """
    # The caller's pinger stays open. A temporary one is closed at the end.
    with nullcontext(pinger) if pinger else Pinger.open() as active:
        run = _Sweep(active, count, timeout, ports or {}, on_echo)
        await run.resolve(targets)
        default_pace = TCP_PACE if active.method is PingMethod.TCP else PACE
        # In this block, the pinger reads replies without delay. If it is closed meanwhile, it calls `run.end`.
        with active.read_promptly(end=run.end):
            await run.send(interval, pace or default_pace)
            await run.finished
    return {key: run.result(key, host) for key, host in targets.items()}


class _RateLimiter:
    """Spaces out the echoes of a sweep to `pace` per second, which is halved when a socket's buffer overflows."""

    def __init__(self, pinger: Pinger, pace: float) -> None:
        self._pinger = pinger
        self._pace = pace
        self._loop = asyncio.get_running_loop()
        self._seen_overflows = pinger.overflows
        self._credit = 0.0
        """How many echoes may be sent now."""
        self._credited_at = 0.0
        """The loop time up to which the credit is calculated."""

    def begin_round(self) -> None:
        """Allow one echo at once. The pause between two rounds earns no credit."""
        self._credit = 1.0
        self._credited_at = self._loop.time()

    async def wait_for_turn(self) -> None:
        """Wait until one more echo may be sent."""
        while self._credit < 1.0:
            await asyncio.sleep(_BURST_INTERVAL)
            now = self._loop.time()
            earned = (now - self._credited_at) * self._pace
            # Do not catch up after a stall: the replies would overflow the receive buffer.
            self._credit = min(_BURST, self._credit + earned)
            self._credited_at = now

            if self._pinger.overflows > self._seen_overflows:
                self._seen_overflows = self._pinger.overflows
                self._pace = max(_MIN_PACE, self._pace / 2)
        self._credit -= 1.0


class _Sweep:
    """The state of one call of `sweep`, which describes the arguments."""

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
        """The results so far for each host."""
        self._reasons: dict[str, str] = {}
        """Why each host's latest echo was lost."""
        self._unfinished = 0
        """The number of unfinished echoes."""
        self.finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def resolve(self, targets: Mapping[str, str]) -> None:
        """Find the IP address of each target. The sweep ends at once if there is nothing to send."""
        names: dict[str, str] = {}
        for key, host in targets.items():
            self._rings[key] = RoundTripRing(size=self._count)
            try:
                self._targets[key] = parse_target(host)
            except ValueError:  # a host name, and not an IP address
                names[key] = host

        if names:
            # Resolve concurrently, so that timeouts do not add up.
            await asyncio.gather(*(self._resolve(key, name) for key, name in names.items()))
            # Restore the caller's order.
            self._targets = {key: self._targets[key] for key in targets if key in self._targets}

        self._unfinished = self._count * len(self._targets)
        if not self._unfinished:
            self.end()

    async def _resolve(self, key: str, name: str) -> None:
        """Look up one host name. If that fails, all its echoes count as lost."""
        try:
            address, _family = await resolve_address(name)
            self._targets[key] = parse_target(address)
        except (ResolveError, ValueError) as error:
            self._reasons[key] = str(error)
            for _ in range(self._count):
                self._rings[key].add(rtt=None)
                if self._on_echo is not None:
                    self._on_echo(key, None)

    async def send(self, interval: float, pace: float) -> None:
        """Send all echoes, in rounds that begin `interval` seconds apart. Each round has one echo for each host."""
        loop = asyncio.get_running_loop()
        start = loop.time()
        limiter = _RateLimiter(self._pinger, pace)
        for round_number in range(self._count):
            await asyncio.sleep(start + round_number * interval - loop.time())
            limiter.begin_round()
            for key, destination in self._targets.items():
                await limiter.wait_for_turn()
                if self.finished.done():  # the pinger was closed
                    return
                self._launch(key, destination)

    def _launch(self, key: str, destination: PingTarget) -> None:
        port = self._ports.get(key, 22)
        self._pinger.launch(destination, self._timeout, port, key, self._on_result)

    def _on_result(self, key: Any, rtt: float | None, why: str) -> None:
        """Record the result of one echo. An echo that was pending while this machine was suspended is sent again."""
        if self.finished.done():
            return
        if why is SUSPENDED:
            self._launch(key, self._targets[key])
            return

        self._rings[key].add(rtt)
        # A plain timeout (`UNANSWERED`) does not replace an earlier reason, such as "host unreachable". Routers send
        # only a few such errors (RFC 1812, 4.3.2.8), so later echoes may time out for the same cause.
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
        """Return the result for one target. `host` is its name or address as the caller gave it."""
        ring = self._rings[key]
        destination = self._targets.get(key)
        default_reason = "" if len(ring) else CLOSED  # only closing the pinger leaves a host without any result
        return SweepResult(
            key=key,
            host=str(destination.sockaddr[0]) if destination else host,
            trips=ring.trips(self._pinger.method),
            values=tuple(ring.values()),
            why=self._reasons.get(key, default_reason),
        )
