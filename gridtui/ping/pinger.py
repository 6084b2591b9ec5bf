"""Choose a ping method, and schedule the pings for many nodes.

An "echo" is one ping, and `rtt` is its round-trip time in seconds. A "watch" pings one host at a fixed interval. A
"transport" sends the echoes, with ICMP or with TCP handshakes. The timers are in a `TimerWheel`, which wakes up in
"ticks" of 20 ms.
"""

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

_GOLDEN_RATIO: Final = 0.6180339887498949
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
    """One host that is pinged at a fixed interval. The first fields are the arguments of `Pinger.watch`."""

    key: str
    target: PingTarget
    interval: float
    timeout: float
    on_echo: Callable[[str, float | None], None]
    port: int
    due: float = 0.0
    """The loop time of the next echo."""
    is_active: bool = True
    """False after the watch was stopped. Its timers and echoes cannot be cancelled, so they check this."""
    reason: str = ""
    """Why the newest echo was lost, or an empty string."""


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
        """Called with the seconds for which this machine was suspended. Echoes from that time are not counted."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wheel: TimerWheel
        self._icmp_transports: dict[int, IcmpTransport | PingError] = {}
        """The transport for each address family, or the error if its socket cannot be opened."""
        self._tcp_transport: TcpTransport | None = None
        self._watches: dict[str, _PingWatch] = {}
        self._phase = 0.0
        """Where the newest watch has started within its interval, from 0 to 1."""
        self._rate = 0.0
        """Echoes per second over all watches."""
        self._eager = True
        """Whether each reply is read at once, instead of at the next tick."""
        self._on_close: dict[object, Callable[[], None]] = {}
        """One callback per caller that is waiting for a reply."""
        self._closed = False

    @classmethod
    def open(cls, method: PingMethod | None = None) -> Pinger:
        """Use `method`, or by default the best permitted one. Raises PingError if `method` is not permitted."""
        if method is None:
            return cls(icmp.choose_method())
        if method in (PingMethod.ICMP, PingMethod.RAW):
            # Opening a socket tests the permission.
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
            watch.is_active = False
        self._watches.clear()
        for transport in self._list_transports():
            transport.close()
        if self._loop is not None:  # the wheel exists only after `_start`
            self._wheel.close()
        for on_close in list(self._on_close.values()):
            on_close()

    def __enter__(self) -> Pinger:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    async def echo(self, host: str, timeout: float, port: int = 22) -> float | None:
        """Ping an IP address once, and return the round trip in seconds, or None if the echo is lost.

        `port` is for TCP pings. Raises ValueError for an invalid IP address.
        """
        rtt, _ = await self.echo_with_reason(host, timeout, port)
        return rtt

    async def echo_with_reason(self, host: str, timeout: float, port: int = 22) -> tuple[float | None, str]:
        """Like `echo`, but also return the reason for a loss."""
        target = parse_target(host)
        future: asyncio.Future[tuple[float | None, str]] = asyncio.get_running_loop().create_future()

        def deliver(_: Any, rtt: float | None, reason: str) -> None:
            if future.done():
                return
            if reason is SUSPENDED:  # that echo says nothing about the host, so send another
                self.launch(target, timeout, port, key=None, deliver=deliver)
            else:
                future.set_result((rtt, reason))

        with self.read_promptly(end=lambda: deliver(None, rtt=None, reason=CLOSED)):
            self.launch(target, timeout, port, key=None, deliver=deliver)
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

        `on_echo(key, rtt)` gets seconds, or None for a loss (see `reason`). Start times are spread over the interval.
        Echoes missed during a suspend do not count as lost. `port` is for TCP pings. With `_together`, the watches of a
        small fleet send in one burst per second. Raises ValueError for an invalid IP address or an interval under 40
        ms.
        """
        if interval < 2 * TICK:
            raise ValueError(f"an interval of {interval:g} s is too short")
        self.unwatch(key)
        loop = self._start()

        watch = _PingWatch(key, parse_target(host), interval, timeout, on_echo, port)
        self._watches[key] = watch
        watch.due = self._choose_start(loop.time(), interval, _together)
        self._wheel.add(watch.due, self._send_due, watch, None)  # will call `_send_due(watch, None)`
        self._rate += 1 / interval
        self._update_read_mode()

    def _choose_start(self, now: float, interval: float, together: bool) -> float:
        """Return the loop time for the first echo of a new watch.

        The starts are spread over the interval. Then they are rounded up to a common "slot" of time, so that the loop
        wakes less often. With `together`, the echoes of a small fleet are sent in one burst per second.
        """
        self._phase = (self._phase + _GOLDEN_RATIO) % 1.0
        start = now + self._phase * interval
        is_too_short_for_slots = interval < 10 * _BATCH_SLOT
        if is_too_short_for_slots or self.method is PingMethod.TCP:
            return start

        if self._rate > _BATCH_RATE:
            slot = _BATCH_SLOT
        elif together:
            slot = 1.0  # send at the full second, with the other work of that second
            # Rounding up adds up to one slot, so spread the starts only over `interval - slot`.
            start -= self._phase * slot
        else:
            slot = _SMALL_SLOT

        # Aim half a tick before the slot's end, because the wheel rounds up to the next tick.
        until_slot_end = slot - start % slot
        return start + (until_slot_end - TICK / 2)

    def unwatch(self, key: str) -> None:
        """Stop a watch, if it exists. Its `on_echo` is not called again."""
        watch = self._watches.pop(key, None)
        if watch is not None:
            watch.is_active = False
            self._rate -= 1 / watch.interval
            self._update_read_mode()

    def reason(self, key: str) -> str:
        """Why the newest echo of a watch was lost; empty when it was answered."""
        watch = self._watches.get(key)
        return watch.reason if watch else ""

    @contextmanager
    def read_promptly(self, end: Callable[[], None]) -> Iterator[None]:
        """Read replies without delay inside this block. `end` is called if the pinger is closed meanwhile."""
        token = object()  # a key that is unique to this block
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
        """Send one echo now, and later call `deliver(key, rtt, reason)`.

        For a loss, `rtt` is None and `reason` says why, which may be `SUSPENDED`. `port` is for TCP pings.
        """
        loop = self._start()
        if self.method is PingMethod.TCP:
            if self._tcp_transport is None:
                self._tcp_transport = TcpTransport(loop, self._wheel)
            self._tcp_transport.launch(target, port, timeout, key, deliver)
            return

        transport = self._icmp_transports.get(target.family)
        if transport is None:
            transport = self._open_icmp(target.family, loop)
            self._icmp_transports[target.family] = transport
        if isinstance(transport, PingError):
            # Without a socket, the echo is lost. `run_callback` calls `deliver(key, None, reason)`.
            reason = str(transport)
            loop.call_soon(run_callback, loop, deliver, key, None, reason)
        else:
            transport.launch(target, timeout, key, deliver)

    def _open_icmp(self, family: int, loop: asyncio.AbstractEventLoop) -> IcmpTransport | PingError:
        """Return a new transport for an address family, or the error if its socket cannot be opened."""
        try:
            transport = IcmpTransport(family, self.method, loop, self._wheel)
        except PingError as error:
            return error
        transport.set_eager_read(self._eager)
        return transport

    @property
    def overflows(self) -> int:
        """The number of send queue and receive buffer overflows so far."""
        return sum(transport.queue_overflows + transport.dropped for transport in self._list_transports())

    def _list_transports(self) -> list[IcmpTransport | TcpTransport]:
        """Return the transports that are open."""
        candidates = (*self._icmp_transports.values(), self._tcp_transport)
        return [transport for transport in candidates if isinstance(transport, IcmpTransport | TcpTransport)]

    def _start(self) -> asyncio.AbstractEventLoop:
        """Return our event loop, and bind to the running one at the first call. Raises PingError after `close`."""
        if self._closed:
            raise PingError(CLOSED)
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._wheel = TimerWheel(self._loop, before=self._drain, on_suspend=self._on_suspend)
        return self._loop

    def _update_read_mode(self) -> None:
        """Read each reply at once if a caller waits for one, or if there are few. Otherwise read once per tick."""
        eager = bool(self._on_close) or self._rate <= _BATCH_RATE
        if eager is not self._eager:
            self._eager = eager
            for transport in self._list_transports():
                transport.set_eager_read(eager)

    def _drain(self) -> None:
        # Read before expiring echoes: replies may be waiting because the loop was busy.
        for transport in self._list_transports():
            transport.drain()

    def _on_suspend(self, seconds: float) -> None:
        """After this machine has slept, end the pending echoes without counting them as lost, and call `on_sleep`."""
        for transport in self._list_transports():
            transport.abandon()
        if self.on_sleep is not None and self._loop is not None:
            run_callback(self._loop, self.on_sleep, seconds)

    def _send_due(self, watch: _PingWatch, _: None) -> None:
        """Send a watch's echo unless it is far too late, and schedule the next. The wheel passes two arguments."""
        if not watch.is_active:
            return

        interval = watch.interval
        lateness = self._wheel.now() - watch.due
        # Half an interval is allowed, but at least two ticks, and at most `_MAX_DELAY`.
        allowed_lateness = min(_MAX_DELAY, max(interval / 2, 2 * TICK))
        if lateness <= allowed_lateness:
            # The watch is the echo's key, so `_on_echo` gets it back with the result.
            self.launch(watch.target, watch.timeout, watch.port, watch, self._on_echo)

        # Skip the echoes whose time has passed too, and keep the rhythm.
        steps = max(1, math.ceil(lateness / interval))
        watch.due += interval * steps
        self._wheel.add(watch.due, self._send_due, watch, None)

    def _on_echo(self, watch: _PingWatch, rtt: float | None, reason: str) -> None:
        """Pass a result on to its watch, unless the watch has stopped, or this machine slept during the echo."""
        if watch.is_active and reason is not SUSPENDED:
            watch.reason = reason
            watch.on_echo(watch.key, rtt)
