"""Schedule, request and decode one node's samples over an SSH channel.

The *probe loop* is a shell script on the node. It answers each request with a *block* of text, which is then parsed
into a sample. The request names a *tier*: FAST has the counters that change all the time, GPU adds the GPUs, and SLOW
has everything. To save CPU, the work for many nodes is done together, in short *slots* of time.

Times are those of the event loop's clock, unless they are called wall times.

A *refresh* is a full sample outside the schedule. A *watcher* holds what is known about one node, and gets its samples.
"""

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
FIRST_SKIP_DURATION = 60.0
"""Seconds for which a hung probe is skipped. Often the whole node has only stalled for a moment."""
SKIP_DURATION = 600.0
"""The same if it hangs again. Each attempt may leave a process on the node that cannot be killed."""
REFRESH_GAP = 0.5
"""Minimum seconds between a refresh and other samples. Rates over a shorter time are mostly noise."""
BATCH_SLOT = 0.1
"""Seconds. Requests are sent at multiples of this, because work in batches finds its code in the CPU's caches.

Requests that also measure the round trip are not batched.
"""
SHARED_SLOTS = (2.0, 1.0)
"""Seconds. In a fleet that is too small to fill those slots, all nodes are asked at once.

They are asked at multiples of the first of these values that divides their interval.
"""
MAX_BATCH = 64
"""Replies that are processed without a pause: about 10 ms."""
_MIN_SLOTS_PER_INTERVAL = 10
"""A node with a shorter interval than this many slots is not batched."""
_MAX_TIMER_DELAY = 1.0
"""Seconds. A timer that is later than this means that the process has stood still."""
_LONG_AGO = -1e9


class SampleListener(Protocol):
    """The watcher of one node, as its `ProbeChannel` sees it."""

    node: Node
    method: PingMethod

    @property
    def logins_pending(self) -> bool:
        """Whether other nodes are waiting to log in, which takes priority over fresh samples."""

    def on_sample(self, sample: Sample, rtt: float, rechecked: Container[str] = ()) -> None:
        """Handle a sample that arrived `rtt` seconds after its request.

        `rechecked` has the slow metrics that a refresh has just measured again; see `health.Observation`.
        """

    def list_ending_metrics(self) -> list[str]:
        """Return the metrics of the problems that the next sample may end."""

    def verify_reach(self) -> None:
        """Check whether a silent node is still reachable."""


class ProbeBatch:
    """Does each step for many channels in a row: parse, evaluate, request.

    Doing all steps for one node at a time costs twice the CPU.
    """

    def __init__(self) -> None:
        self.enabled = False
        """Whether the fleet is large enough to fill the slots."""
        self._loop = asyncio.get_running_loop()
        self._replied: list[ProbeChannel] = []
        """The channels whose replies wait to be processed."""
        self._slots: dict[int, tuple[asyncio.TimerHandle, list[Callable[[], None]]]] = {}
        """The timer and the callbacks of each slot. A slot's number is its time divided by `BATCH_SLOT`."""

    def find_slot(self, when: float) -> list[Callable[[], None]]:
        """Return the list of callbacks that run at the last multiple of `BATCH_SLOT` before `when`.

        The slot and its timer are created if needed. The caller may add to the list, and remove from it.
        """
        number = int(when / BATCH_SLOT)
        if number not in self._slots:
            timer = self._loop.call_at(number * BATCH_SLOT, self._run_slot, number)
            self._slots[number] = (timer, [])
        _, callbacks = self._slots[number]
        return callbacks

    def _run_slot(self, number: int) -> None:
        """Process the waiting replies, and then run the callbacks of one slot."""
        self.flush()
        _, callbacks = self._slots.pop(number)
        for callback in callbacks:
            run_callback(self._loop, callback)

    def add_reply(self, channel: ProbeChannel, is_shared: bool) -> None:
        """Process a channel's reply: with the next slot if more replies are likely to come, and otherwise now.

        `is_shared` says that other nodes were asked at the same time.
        """
        self._replied.append(channel)
        expects_more = self.enabled or is_shared
        if not expects_more or len(self._replied) >= MAX_BATCH:
            self.flush()
        elif len(self._replied) == 1:  # the first waiting reply makes sure that there is a next slot
            self.find_slot(self._loop.time() + BATCH_SLOT)  # even an empty slot calls `flush`

    def flush(self) -> None:
        """Parse all waiting replies, and then deliver all their samples."""
        channels = self._replied
        self._replied = []
        for step in (ProbeChannel.parse_reply, ProbeChannel.deliver_sample):
            for channel in channels:
                run_callback(self._loop, step, channel)

    def close(self) -> None:
        """Cancel all slots."""
        for timer, _ in self._slots.values():
            timer.cancel()
        self._slots.clear()


class ProbeChannel:
    """Runs the probe loop on one connection, requests samples on time, and detects overdue replies."""

    def __init__(
        self,
        watch: SampleListener,
        intervals: Intervals,
        skip: frozenset[str],
        batch: ProbeBatch,
        skip_duration: float = SKIP_DURATION,
    ) -> None:
        """`skip` names the probes to leave out for `skip_duration` seconds, because they have hung before."""
        self.hung_probes: frozenset[str] = frozenset()
        """After a ProbeError: the probes that hung."""
        self.answered_at = -1.0
        """When the last reply arrived; negative before the first."""
        self._watch = watch
        self._skip = skip
        self._skip_duration = skip_duration
        self._batch = batch
        self._intervals = intervals
        self._loop = asyncio.get_running_loop()
        self._nonce = probes.new_nonce()
        """A random text that marks the lines of the protocol."""
        self._decoder = probes.Decoder(self._nonce)
        self._sampler = probes.Sampler(watch.node.name)
        self._channel: Channel | None = None
        self._opened_at = self._loop.time()
        self._ended: asyncio.Future[None] = self._loop.create_future()

        # The schedule.
        self._due = _LONG_AGO
        """When the next regular request is due."""
        self._timer: asyncio.TimerHandle | None = None
        self._slot: list[Callable[[], None]] | None = None
        """Replaces `_timer` for batched requests."""
        self._slow_at = _LONG_AGO
        self._gpu_at = _LONG_AGO
        """When the slow probes and the GPUs were last requested."""
        self._has_gpus = False
        self._refresh_timer: asyncio.TimerHandle | None = None
        """Sends an extra request before the next regular one."""
        self._refresh_wanted = False

        # The latest request.
        self._requested_at: float | None = None
        """When it was sent; None if it has been answered."""
        self._request_wall_time = 0.0
        self._is_refresh = False
        self._is_shared = False
        """Whether other nodes were asked at the same time."""

        # The latest reply, on its way through the batch.
        self._reply: tuple[probes.Block, float] | None = None
        """A block that waits to be parsed, and the wall time of its request."""
        self._sample: Sample | None = None
        """A sample that waits to be delivered."""
        self._round_trip = 0.0
        self._is_first = True

    async def follow(self, connection: Connection) -> None:
        """Sample until the channel ends.

        Raises ShellError (no shell), ProbeError (invalid or overdue reply) or SshError. If probes are skipped, returns
        after `skip_duration` so that they are retried.
        """
        self._channel = await connection.open(probes.COMMAND, self)  # it calls our `received` and `closed`
        self._channel.write(probes.script(self._nonce, skip=self._skip))
        self._on_timer()
        await self._ended

    def close(self) -> None:
        """End the loop on the node by closing its input."""
        self._reply = None
        self._sample = None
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
        if self._requested_at is None:
            self._request(probes.Tier.FAST)

    def refresh(self) -> None:
        """Request a full sample within a second.

        A request that is already pending does not count: the node may have answered it already.
        """
        self._refresh_wanted = True
        self._request_soon()

    def _request_soon(self) -> None:
        """Plan an extra request, unless one is under way or the next regular one is about as early."""
        if not self._channel or self._requested_at is not None or self._refresh_timer:
            return
        earliest = max(self._loop.time(), self.answered_at + REFRESH_GAP)
        if earliest + REFRESH_GAP < self._due:
            self._refresh_timer = self._loop.call_at(earliest, self.request_now)

    def reschedule(self) -> None:
        """Apply a new sampling interval without waiting for the end of the old one."""
        if self._channel:
            self._cancel_timer()
            self._due = self._loop.time() + REFRESH_GAP
            self._timer = self._loop.call_at(self._due, self._on_timer)

    def reset_timeout(self) -> None:
        """Restart the timeout of the pending request, or request a sample."""
        if self._requested_at is not None:
            self._requested_at = self._loop.time()
        else:
            self._request(probes.Tier.FAST)

    # ---- ssh.Receiver ----

    def received(self, data: bytes) -> None:
        """Decode output of the probe loop, and handle each reply that is now complete."""
        try:
            blocks = self._decoder.feed(data)
        except ProbeError as error:
            self._end(error)
            return
        for block in blocks:
            self._on_reply(block)

    def closed(self, error: SshError | None) -> None:
        """Make `follow` raise an error that says why the channel has closed."""
        if error is None and self.answered_at < 0:  # it has never answered
            error = ShellError(NO_SHELL, hint=SHELL_HINT)
        self._end(error or ShellError("the probe's shell exited"))

    # ---- scheduling ----

    def _cancel_timer(self) -> None:
        """Cancel the next call of `_on_timer`, whether it has a timer or a place in a slot."""
        if self._timer:
            self._timer.cancel()
        if self._slot:
            self._slot.remove(self._on_timer)
        self._timer = None
        self._slot = None

    def _on_timer(self) -> None:
        """Do the work of one interval: plan the next one, and request a sample unless a reply is still missing."""
        now = self._loop.time()
        interval = self._watch.node.interval or self._intervals.fast
        was_batched = self._slot is not None  # this call comes from a slot
        self._discount_own_pause(now)
        self._schedule_next(now, interval)
        # Timers are not exact. Work that is due every 10 s may find that only 9.99 s have passed, and would then wait
        # for one more interval. So deadlines are compared with `soon`, which is slightly ahead of `now`.
        soon = now + min(BATCH_SLOT, interval / 2)

        if self._requested_at is not None:
            self._check_missing_reply(self._requested_at, now, soon)
            return
        has_recent_sample = now - self.answered_at < MAX_SAMPLE_DELAY
        if has_recent_sample and self._watch.logins_pending and not self._refresh_wanted:
            return  # the logins of other nodes come first
        if self._skip and now - self._opened_at > self._skip_duration and not self._ended.done():
            self._ended.set_result(None)  # `follow` returns, so that the skipped probes are tried again
            return

        slow_interval = self._watch.node.slow_interval or self._intervals.slow
        if soon - self._slow_at >= slow_interval:
            self._slow_at = now
            self._gpu_at = now
            self._request(probes.Tier.SLOW)
        elif self._has_gpus and soon - self._gpu_at >= self._intervals.gpu:
            self._gpu_at = now
            self._request(probes.Tier.GPU)
        else:
            self._request(probes.Tier.FAST)
        self._is_shared = was_batched  # after `_request`, which resets it

    def _discount_own_pause(self, now: float) -> None:
        """Give a pending request the time for which this process has stood still. Its reply may be waiting already.

        The monitor notices a suspend too, but this timer may run first.
        """
        pause = now - self._due
        if self._requested_at is not None and pause > _MAX_TIMER_DELAY:
            self._requested_at = min(now, self._requested_at + pause)

    def _schedule_next(self, now: float, interval: float) -> None:
        """Arrange the next call of `_on_timer`: in a slot of the batch if possible, or else with a timer of its own."""
        # Keep the pace despite late timers, but do not catch up on missed samples.
        is_on_time = abs(now - self._due) < interval / 2
        self._due = self._due + interval if is_on_time else now + interval
        self._timer = None
        self._slot = None

        # A large fleet uses all slots. The nodes of a small fleet share one slot every `shared_period` seconds.
        shared_period = None if self._batch.enabled else _find_shared_slot(interval)
        measures_round_trip = self._watch.method is PingMethod.SSH
        can_batch = interval >= _MIN_SLOTS_PER_INTERVAL * BATCH_SLOT and not measures_round_trip
        if can_batch and (self._batch.enabled or shared_period):
            if shared_period:
                # Move to the nearest shared slot. Aim at its middle, so that rounding errors cannot select a neighbour.
                self._due = round(self._due / shared_period) * shared_period + BATCH_SLOT / 2
            self._slot = self._batch.find_slot(self._due)
            self._slot.append(self._on_timer)
        else:
            self._timer = self._loop.call_at(self._due, self._on_timer)

    def _check_missing_reply(self, requested_at: float, now: float, soon: float) -> None:
        """Have a silent node verified, and end the channel if its reply is overdue.

        `soon` is slightly ahead of `now`, to allow for inexact timers.
        """
        waited = now - requested_at
        if waited > SILENCE_TIMEOUT:
            self._watch.verify_reach()
        # `gpu_wait` is the time that the node has waited for nvidia-smi, which has a time limit of its own.
        if soon - requested_at > self._intervals.overdue + self._decoder.gpu_wait:
            # The watcher tries again without `hung_probes`. That would not help with a probe that is skipped already.
            self.hung_probes = find_hung_probes(self._decoder) - self._skip
            self._end(ProbeError(f"no sample received for {duration(waited)}"))

    def _request(self, tier: probes.Tier) -> None:
        """Ask the node for a sample. It is a full one instead of `tier` if it is a refresh, or may end a problem.

        A fast sample only repeats the slow metrics. By them, a unit that has failed again would seem to be repaired.
        """
        if self._reply:
            self._batch.flush()  # the next reply would replace this one
        if self._refresh_timer:
            self._refresh_timer.cancel()
            self._refresh_timer = None
        if not self._channel:
            return

        self._is_refresh = self._refresh_wanted
        self._refresh_wanted = False
        self._is_shared = False
        may_end_problem = any(metric in self._sampler.slow_metrics for metric in self._watch.list_ending_metrics())
        if self._is_refresh or may_end_problem:
            tier = probes.Tier.SLOW
        self._requested_at = self._loop.time()
        self._request_wall_time = time.time()
        request_line = self._decoder.tick(tier)
        self._channel.write(request_line)

    def _on_reply(self, block: probes.Block) -> None:
        """Note when a reply has arrived, and hand it to the batch."""
        self.answered_at = self._loop.time()
        if self._requested_at is None:  # nobody has asked for it
            self._round_trip = 0.0
            self._reply = (block, block.ended)  # use the wall time of its arrival, as there is no request
        else:
            self._round_trip = self.answered_at - self._requested_at
            self._reply = (block, self._request_wall_time)
        self._requested_at = None

        self._batch.add_reply(self, self._is_shared)
        if self._refresh_wanted:  # it had to wait for this reply
            self.refresh()

    def parse_reply(self) -> None:
        """Turn the waiting reply into a sample, for `deliver_sample`."""
        if not self._reply:
            return
        block, request_wall_time = self._reply
        self._reply = None
        self._sample = self._sampler.sample(block, block.ended, request_wall_time)
        if block.tier is probes.Tier.SLOW:
            self._has_gpus = self._sample.metrics.get("gpu.count", 0) > 0

    def deliver_sample(self) -> None:
        """Pass the waiting sample to the node's watcher."""
        sample = self._sample
        if not sample:
            return
        self._sample = None
        lacks_rates = self._is_first and "cpu" not in sample.metrics
        if lacks_rates and not self._watch.logins_pending:
            self._request_soon()  # rates need a second sample, for which the user is waiting
        self._is_first = False

        rechecked = self._sampler.slow_metrics if self._is_refresh else ()
        self._watch.on_sample(sample, self._round_trip, rechecked)

    def _end(self, error: SshError | ProbeError) -> None:
        """Make `follow` raise `error`, after a waiting reply has been delivered."""
        if self._reply:
            self._batch.flush()
        if not self._ended.done():
            self._ended.set_exception(error)


def _find_shared_slot(interval: float) -> float | None:
    """Return the first of `SHARED_SLOTS` that divides a sampling interval; None if none does."""
    for seconds in SHARED_SLOTS:
        if interval % seconds == 0:
            return seconds
    return None


def find_hung_probes(decoder: probes.Decoder) -> frozenset[str]:
    """Return the probe at which an overdue reply stopped; empty if it cannot be skipped."""
    section = decoder.section  # the part of the block that was being received
    return frozenset(probe.name for probe in probes.PROBES if section in probe.sections)
