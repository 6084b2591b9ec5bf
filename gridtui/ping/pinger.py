"""Choose a ping method and schedule the echoes for many nodes."""

from __future__ import annotations

import asyncio
import math
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from .._base.compat import renamed_keywords, renamed_members
from ..errors import PingError
from ..model import PingMethod
from . import icmp
from .handshake import TcpTransport
from .icmp import SUSPENDED, EchoCallback, IcmpTransport, run_callback
from .packets import PingTarget, parse_target
from .wheel import TICK, TimerWheel

_GOLDEN: Final = 0.6180339887498949
"""Golden-ratio steps spread start times evenly without knowing their number in advance."""

_BATCH_RATE: Final = 25.0
"""Echoes per second above which replies are read once per tick: waking the loop costs ten times more than reading."""

_BATCH_SLOT: Final = 0.1
"""Above `_BATCH_RATE`, echoes are sent at multiples of this many seconds, so that the loop wakes less often."""

_SMALL_SLOT: Final = 0.25
"""The same at lower rates, where a burst is still only a few packets."""

_MAX_DELAY: Final = 0.25
"""Echoes that are more seconds late are skipped, to avoid a burst after the loop was blocked."""

CLOSED: Final = "the pinger was closed"


@dataclass(slots=True)
class _PingWatch:
    key: str
    target: PingTarget
    interval: float
    timeout: float
    on_echo: Callable[[str, float | None], None]
    port: int
    next: float = 0.0
    live: bool = True
    reason: str = ""


@renamed_members(ask="echo_with_reason", hurry="read_promptly", strained="overflows", why="fallback_reason", mend="fix")
class Pinger:
    """Pings any number of hosts over one socket per address family. Bound to the first event loop that uses it."""

    def __init__(self, choice: icmp.MethodChoice) -> None:
        self.method = choice.method
        self.fallback_reason = choice.reason
        """Why a fallback method is used, including the fix; empty for the best method."""
        self.fix = choice.fix
        """The command that enables the best method."""
        self.on_sleep: Callable[[float], None] | None = None
        """Called with the duration in seconds after the controller was suspended. Echoes from that time are not counted."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wheel: TimerWheel
        self._ports: dict[int, IcmpTransport | PingError] = {}
        """By family; a family that cannot be opened keeps its error."""
        self._tcp: TcpTransport | None = None
        self._watches: dict[str, _PingWatch] = {}
        self._phase = 0.0
        self._rate = 0.0
        """Echoes per second over all watches."""
        self._eager = True
        self._on_close: dict[object, Callable[[], None]] = {}
        """One callback per caller that is waiting for a reply."""
        self._closed = False

    @classmethod
    def open(cls, method: PingMethod | None = None) -> Pinger:
        """Use `method`, or by default the best permitted one. Raises PingError if `method` is not permitted."""
        if method is None:
            return cls(icmp.choose_method())
        if method in (PingMethod.ICMP, PingMethod.RAW):
            icmp.open_socket(socket.AF_INET, method, setup=False).close()
        elif method is not PingMethod.TCP:
            raise PingError(f"unsupported ping method {method.value}")
        return cls(icmp.MethodChoice(method))

    def close(self) -> None:
        """Close the sockets and stop all watches. Waiting callers get None."""
        if self._closed:
            return
        self._closed = True
        for watch in self._watches.values():
            watch.live = False
        self._watches.clear()
        for transport in self._transports():
            transport.close()
        if self._loop is not None:
            self._wheel.close()
        for end in list(self._on_close.values()):
            end()

    def __enter__(self) -> Pinger:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    async def echo(self, host: str, timeout: float, port: int = 22) -> float | None:
        """Return one round trip in seconds, or None on timeout. `port` is for TCP pings. Raises ValueError for an invalid IP address."""
        return (await self.echo_with_reason(host, timeout, port))[0]

    async def echo_with_reason(self, host: str, timeout: float, port: int = 22) -> tuple[float | None, str]:
        """Like `echo`, but also return the reason for a loss."""
        target = parse_target(host)
        future: asyncio.Future[tuple[float | None, str]] = asyncio.get_running_loop().create_future()

        def deliver(_: Any, rtt: float | None, reason: str) -> None:
            if future.done():
                return
            if reason is SUSPENDED:
                self.launch(target, timeout, port, None, deliver)
            else:
                future.set_result((rtt, reason))

        with self.read_promptly(lambda: deliver(None, None, CLOSED)):
            self.launch(target, timeout, port, None, deliver)
            return await future

    def watch(
        self,
        key: str,
        host: str,
        interval: float,
        timeout: float,
        on_echo: Callable[[str, float | None], None],
        port: int = 22,
        _together: bool = False,
    ) -> None:
        """Ping an IP address every `interval` seconds until `unwatch`. Replaces an earlier watch with this key.

        `on_echo(key, rtt)` gets seconds, or None for a loss (see `reason`). Start times are spread over the interval. Echoes missed during
        a suspend are not lost. Raises ValueError for an invalid IP address or an interval under 40 ms.
        """
        if interval < 2 * TICK:
            raise ValueError(f"an interval of {interval:g} s is too short")
        self.unwatch(key)
        loop = self._start()
        watch = _PingWatch(key, parse_target(host), interval, timeout, on_echo, port)
        self._watches[key] = watch
        self._phase = (self._phase + _GOLDEN) % 1.0
        watch.next = loop.time() + self._phase * interval
        if interval >= 10 * _BATCH_SLOT and self.method is not PingMethod.TCP:
            slot = _BATCH_SLOT if self._rate > _BATCH_RATE else _SMALL_SLOT
            if _together and self._rate <= _BATCH_RATE:  # one burst, with the other work of that second
                watch.next = watch.next - self._phase
                slot = 1.0
            watch.next += slot - watch.next % slot - TICK / 2
        self._wheel.add(watch.next, self._send_due, watch, None)
        self._rate += 1 / interval
        self._update_read_mode()

    def unwatch(self, key: str) -> None:
        """Stop a watch, if it exists. Its `on_echo` is not called again."""
        watch = self._watches.pop(key, None)
        if watch is not None:
            watch.live = False
            self._rate -= 1 / watch.interval
            self._update_read_mode()

    def reason(self, key: str) -> str:
        """Why the newest echo of a watch was lost; empty when it was answered."""
        watch = self._watches.get(key)
        return watch.reason if watch else ""

    @contextmanager
    def read_promptly(self, end: Callable[[], None]) -> Iterator[None]:
        """Read replies without delay inside this block. `end` is called if the pinger is closed meanwhile."""
        token = object()
        self._on_close[token] = end
        self._update_read_mode()
        try:
            yield
        finally:
            del self._on_close[token]
            if not self._closed:
                self._update_read_mode()

    @renamed_keywords(aim="target")
    def launch(self, target: PingTarget, timeout: float, port: int, key: Any, deliver: EchoCallback) -> None:
        """Send one echo now. The callback gets the key, the round trip and the reason for a loss, which may be `SUSPENDED`."""
        loop = self._start()
        if self.method is PingMethod.TCP:
            if self._tcp is None:
                self._tcp = TcpTransport(loop, self._wheel)
            self._tcp.launch(target, port, timeout, key, deliver)
            return
        opened = self._ports.get(target.family)
        if opened is None:
            try:
                opened = IcmpTransport(target.family, self.method, loop, self._wheel)
                opened.set_eager_read(self._eager)
            except PingError as error:
                opened = error
            self._ports[target.family] = opened
        if isinstance(opened, IcmpTransport):
            opened.launch(target, timeout, key, deliver)
        else:
            loop.call_soon(run_callback, loop, deliver, key, None, str(opened))

    @property
    def overflows(self) -> int:
        """The number of send queue and receive buffer overflows so far."""
        return sum(transport.queue_overflows + transport.dropped for transport in self._transports())

    def _transports(self) -> list[IcmpTransport | TcpTransport]:
        return [port for port in (*self._ports.values(), self._tcp) if isinstance(port, IcmpTransport | TcpTransport)]

    def _start(self) -> asyncio.AbstractEventLoop:
        if self._closed:
            raise PingError(CLOSED)
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._wheel = TimerWheel(self._loop, self._drain, self._on_suspend)
        return self._loop

    def _update_read_mode(self) -> None:
        eager = bool(self._on_close) or self._rate <= _BATCH_RATE
        if eager is not self._eager:
            self._eager = eager
            for transport in self._transports():
                transport.set_eager_read(eager)

    def _drain(self) -> None:
        # Read before expiring echoes: replies may be waiting because the loop was busy.
        for transport in self._transports():
            transport.drain()

    def _on_suspend(self, seconds: float) -> None:
        for transport in self._transports():
            transport.abandon()
        if self.on_sleep is not None and self._loop is not None:
            run_callback(self._loop, self.on_sleep, seconds)

    def _send_due(self, watch: _PingWatch, _: None) -> None:
        if not watch.live:
            return
        now = self._wheel.now()
        interval = watch.interval
        late = now - watch.next
        if late <= min(_MAX_DELAY, max(interval / 2, 2 * TICK)):
            self.launch(watch.target, watch.timeout, watch.port, watch, self._on_echo)
        watch.next += interval * max(1, math.ceil(late / interval))
        self._wheel.add(watch.next, self._send_due, watch, None)

    def _on_echo(self, watch: _PingWatch, rtt: float | None, reason: str) -> None:
        if watch.live and reason is not SUSPENDED:
            watch.reason = reason
            watch.on_echo(watch.key, rtt)
