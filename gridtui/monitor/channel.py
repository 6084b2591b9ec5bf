"""Schedule, request and decode one node's samples over an SSH channel."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Container
from typing import TYPE_CHECKING, Protocol

from ..errors import ProbeError, ShellError, SshError
from ..model import Node, PingMethod, Sample, duration
from ..ping.icmp import run_callback
from . import probes

if TYPE_CHECKING:
    from ..settings import Intervals
    from ..ssh import Channel, Connection

NO_SHELL = "the login shell exited without a reply"
SHELL_HINT = "the account needs a login shell that runs commands"
SILENCE_TIMEOUT = 3.0
"""Seconds without a reply before reachability is verified; not every node answers pings."""
MAX_SAMPLE_DELAY = 30.0
"""Maximum seconds that sampling pauses while other nodes wait to log in."""
SKIP_DURATION = 600.0
"""Seconds for which a hung probe is skipped."""
REFRESH_GAP = 0.5
"""Minimum seconds between a refresh and other samples. Rates over a shorter time are mostly noise."""
BATCH_SLOT = 0.1
"""Seconds. Requests are sent at multiples of this, because work in batches finds its code in the CPU's caches.

Requests that also measure the round trip are not batched.
"""
SHARED_SLOTS = (2.0, 1.0)
"""Seconds. In a fleet that is too small to fill those slots, all nodes are asked at once: at the first of these that divides their interval."""
MAX_BATCH = 64
"""Replies that are processed without a pause: about 10 ms."""


class SampleListener(Protocol):
    node: Node
    method: PingMethod

    @property
    def logins_pending(self) -> bool:
        """Whether other nodes are waiting to log in, which takes priority over fresh samples."""

    def on_sample(self, sample: Sample, rtt: float, rechecked: Container[str] = ()) -> None:
        """Handle a sample that arrived `rtt` seconds after its request. `rechecked`: see `health.Observation`."""

    def verify_reach(self) -> None:
        """Check whether a silent node is still reachable."""


class ProbeBatch:
    """Does each step for many channels in a row: parse, evaluate, request. One node at a time costs twice the CPU."""

    def __init__(self) -> None:
        self.enabled = False
        """Whether the fleet is large enough to fill the slots."""
        self._loop = asyncio.get_running_loop()
        self._replied: list[ProbeChannel] = []
        self._slots: dict[int, tuple[asyncio.TimerHandle, list[Callable[[], None]]]] = {}

    def find_slot(self, when: float) -> list[Callable[[], None]]:
        """Return the list of callbacks that run at the last multiple of `BATCH_SLOT` before `when`."""
        number = int(when / BATCH_SLOT)
        if number not in self._slots:
            self._slots[number] = self._loop.call_at(number * BATCH_SLOT, self._run_slot, number), []
        return self._slots[number][1]

    def _run_slot(self, number: int) -> None:
        self.flush()
        for callback in self._slots.pop(number)[1]:
            run_callback(self._loop, callback)

    def add_reply(self, channel: ProbeChannel, is_shared: bool) -> None:
        """`is_shared`: other nodes were asked at the same time."""
        self._replied.append(channel)
        if not (self.enabled or is_shared) or len(self._replied) >= MAX_BATCH:
            self.flush()
        elif len(self._replied) == 1:
            self.find_slot(self._loop.time() + BATCH_SLOT)

    def flush(self) -> None:
        channels = self._replied
        self._replied = []
        for step in (ProbeChannel.parse_reply, ProbeChannel.deliver_sample):
            for channel in channels:
                run_callback(self._loop, step, channel)

    def close(self) -> None:
        while self._slots:
            self._slots.popitem()[1][0].cancel()


class ProbeChannel:
    """The probe loop on one connection. Detects overdue replies."""

    def __init__(self, watch: SampleListener, intervals: Intervals, skip: frozenset[str], batch: ProbeBatch) -> None:
        self.hung_probes: frozenset[str] = frozenset()
        """After a ProbeError: the probes that hung."""
        self.answered_at = -1.0
        self._watch = watch
        self._skip = skip
        self._batch = batch
        self._reply: tuple[probes.Block, float] | None = None
        """A block that waits in the batch, and the time of its request."""
        self._sample: Sample | None = None
        self._round_trip = 0.0
        self._intervals = intervals
        self._loop = asyncio.get_running_loop()
        self._nonce = probes.new_nonce()
        self._decoder = probes.Decoder(self._nonce)
        self._reading = probes.Sampler(watch.node.name)
        self._ended: asyncio.Future[None] = self._loop.create_future()
        self._channel: Channel | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._slot: list[Callable[[], None]] | None = None
        """Replaces `_timer` for batched requests."""
        self._pending: tuple[probes.Tier, float, float] | None = None
        self._slow_at = self._gpu_at = self._due = -1e9
        self._gpus = False
        self._is_first = True
        self._refresh_timer: asyncio.TimerHandle | None = None
        self._refresh_wanted = self._refresh_sent = self._is_shared = False
        self._opened_at = self._loop.time()

    async def follow(self, connection: Connection) -> None:
        """Sample until the channel ends. Raises ShellError (no shell), ProbeError (invalid or overdue reply) or SshError.

        If probes are skipped, returns after `SKIP_DURATION` so that they are retried.
        """
        self._channel = await connection.open(probes.COMMAND, self)
        self._channel.write(probes.script(self._nonce, skip=self._skip))
        self._on_timer()
        await self._ended

    def close(self) -> None:
        """End the loop on the node by closing its input."""
        self._reply = self._sample = None
        self._cancel_timer()
        if self._refresh_timer:
            self._refresh_timer.cancel()
        if self._channel:
            self._channel.close()
            self._channel = None
        if not self._ended.done():
            self._ended.cancel()

    def request_now(self) -> None:
        """Request a sample unless one is pending."""
        if self._pending is None:
            self._request(probes.Tier.FAST)

    def refresh(self) -> None:
        """Request a full sample within a second. A pending request does not count: the node may have answered it already."""
        self._refresh_wanted = True
        self._request_soon()

    def _request_soon(self) -> None:
        if self._channel and not self._pending and not self._refresh_timer:
            at = max(self._loop.time(), self.answered_at + REFRESH_GAP)
            if at + REFRESH_GAP < self._due:
                self._refresh_timer = self._loop.call_at(at, self.request_now)

    def reschedule(self) -> None:
        """Apply a new sampling interval without waiting for the end of the old one."""
        if self._channel:
            self._cancel_timer()
            self._due = self._loop.time() + REFRESH_GAP
            self._timer = self._loop.call_at(self._due, self._on_timer)

    def reset_timeout(self) -> None:
        """Restart the timeout of the pending request, or request a sample."""
        if self._pending:
            tier, _, wall = self._pending
            self._pending = tier, self._loop.time(), wall
        else:
            self._request(probes.Tier.FAST)

    # ---- ssh.Receiver ----

    def received(self, data: bytes) -> None:
        try:
            blocks = self._decoder.feed(data)
        except ProbeError as error:
            self._end(error)
            return
        for block in blocks:
            self._on_reply(block)

    def closed(self, error: SshError | None) -> None:
        if error is None and self.answered_at < 0:
            error = ShellError(NO_SHELL, hint=SHELL_HINT)
        self._end(error or ShellError("the probe's shell exited"))

    # ---- scheduling ----

    def _cancel_timer(self) -> None:
        if self._timer:
            self._timer.cancel()
        if self._slot:
            self._slot.remove(self._on_timer)
        self._timer = self._slot = None

    def _on_timer(self) -> None:
        watch = self._watch
        intervals = self._intervals
        now = self._loop.time()
        interval = watch.node.interval or intervals.fast
        # Keep the pace despite late timers, but do not catch up on missed samples.
        self._due = self._due + interval if abs(now - self._due) < interval / 2 else now + interval
        was_batched = self._slot is not None
        self._timer = None
        self._slot = None
        shared = next((slot for slot in SHARED_SLOTS if not interval % slot), None)
        if (self._batch.enabled or shared) and interval >= 10 * BATCH_SLOT and watch.method is not PingMethod.SSH:
            if shared and not self._batch.enabled:
                self._due = round(self._due / shared) * shared + BATCH_SLOT / 2
            self._slot = self._batch.find_slot(self._due)
            self._slot.append(self._on_timer)
        else:
            self._timer = self._loop.call_at(self._due, self._on_timer)
        soon = now + min(BATCH_SLOT, interval / 2)  # the previous timer may have been later than this one
        if self._pending:
            requested_at = self._pending[1]
            if now - requested_at > SILENCE_TIMEOUT:
                watch.verify_reach()
            if soon - requested_at > intervals.overdue + self._decoder.gpu_wait:
                self.hung_probes = find_hung_probes(self._decoder) - self._skip
                self._end(ProbeError(f"no sample received for {duration(now - requested_at)}"))
            return
        if now - self.answered_at < MAX_SAMPLE_DELAY and watch.logins_pending and not self._refresh_wanted:
            return
        if self._skip and now - self._opened_at > SKIP_DURATION and not self._ended.done():
            self._ended.set_result(None)
            return
        slow = watch.node.slow_interval or intervals.slow
        if soon - self._slow_at >= slow:
            self._slow_at = self._gpu_at = now
            self._request(probes.Tier.SLOW)
        elif self._gpus and soon - self._gpu_at >= intervals.gpu:
            self._gpu_at = now
            self._request(probes.Tier.GPU)
        else:
            self._request(probes.Tier.FAST)
        self._is_shared = was_batched

    def _request(self, tier: probes.Tier) -> None:
        if self._reply:
            self._batch.flush()
        if self._refresh_timer:
            self._refresh_timer.cancel()
            self._refresh_timer = None
        if self._channel:
            self._refresh_sent = self._refresh_wanted
            self._refresh_wanted = False
            self._is_shared = False
            if self._refresh_sent:
                tier = probes.Tier.SLOW
            self._pending = tier, self._loop.time(), time.time()
            self._channel.write(self._decoder.tick(tier))

    def _on_reply(self, block: probes.Block) -> None:
        self.answered_at = now = self._loop.time()
        pending = self._pending
        self._pending = None
        self._round_trip = now - pending[1] if pending else 0.0
        self._reply = block, pending[2] if pending else block.ended
        self._batch.add_reply(self, self._is_shared)
        if self._refresh_wanted:
            self.refresh()

    def parse_reply(self) -> None:
        if self._reply:
            block, sent = self._reply
            self._reply = None
            self._sample = self._reading.sample(block, block.ended, sent)
            if block.tier is probes.Tier.SLOW:
                self._gpus = self._sample.metrics.get("gpu.count", 0) > 0

    def deliver_sample(self) -> None:
        sample = self._sample
        if sample:
            self._sample = None
            if self._is_first and "cpu" not in sample.metrics and not self._watch.logins_pending:
                self._request_soon()  # rates need a second sample, for which the user is waiting
            self._is_first = False
            self._watch.on_sample(sample, self._round_trip, self._reading.slow_metrics if self._refresh_sent else ())

    def _end(self, error: SshError | ProbeError) -> None:
        if self._reply:
            self._batch.flush()
        if not self._ended.done():
            self._ended.set_exception(error)


def find_hung_probes(decoder: probes.Decoder) -> frozenset[str]:
    """Return the probe at which an overdue reply stopped; empty if it cannot be skipped."""
    section = decoder.section
    return frozenset(probe.name for probe in probes.PROBES if section in probe.sections)
