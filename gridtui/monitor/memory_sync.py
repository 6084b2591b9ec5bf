"""Keep a running monitor in step with the stored state of its inventory.

It saves what the monitor observes in the *memory* (see `memory.py`), and reads the *posture* reports, which are the
results of security scans. A monitor is *attached* if it only mirrors the background monitor, which then does the
saving.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from .._base.ticks import wait_for_tick
from ..errors import StateError
from ..events import MessageLogged
from ..model import LOGIN_LAYERS, Node, Verdict, duration
from .health import CONTROLLER
from .health.mutes import awaits_reboot, is_rebooting
from .memory import FleetMemory, NodeMemory
from .posture_schedule import PostureDigest, PostureSchedule

if TYPE_CHECKING:
    from .monitor import Monitor
    from .state import MonitoredNode

POLL_INTERVAL = 1.0
"""Seconds between polls, for each hundred nodes. News is saved at the next poll."""
IDLE_POLLS = 60
"""Polls after which the memory is saved without news."""
READ_POLLS = 4
"""Polls after which the memory and the posture reports are read without news."""
_NODES_PER_TURN = 50
"""Nodes that are prepared for saving before other tasks get a turn."""


class MemorySync:
    """Loads the stored state for one monitor, and saves it while that runs.

    `identify` returns the inventory's identity, which selects the stored memory and changes with the inventory's files.
    `locate_posture` returns the file with the posture reports. `is_background` is true for the background monitor.
    `record_events` writes the monitor's events so far to the history.
    """

    def __init__(
        self,
        identify: Callable[[], Sequence[str]],
        locate_posture: Callable[[], Path | None],
        is_background: bool,
        record_events: Callable[[], Awaitable[None]],
    ) -> None:
        self._record_events = record_events
        self._is_background = is_background
        self._identify = identify
        self._locate_posture = locate_posture
        self._memory: FleetMemory | None = None
        self._posture = PostureSchedule()
        self._stuck_since: dict[str, float] = {}
        """For each node whose login needs the user, when this monitor has first noticed that."""
        self._refused_as_planned: dict[str, float] = {}
        """For each node that refuses logins because of a planned reboot, the time of the last check that it refused."""
        self._followed_failures: dict[str, float] = {}
        """`FleetMemory.failed_checks` at the last look."""
        self._errors: dict[str, bool] = {}
        """The message of each storage error so far, and whether it has been logged."""

    def _on_error(self, error: StateError) -> None:
        """Note a storage error, which `run` logs once. This may be called in another thread."""
        self._errors.setdefault(f"{error}; continuing without stored state", False)

    def load(self) -> FleetMemory:
        """Return the stored memory. It and the posture reports are read if they have changed. Blocks."""
        identity = self._identify()
        if self._memory is None or self._memory.identity != identity:
            self._memory = FleetMemory(identity, self._on_error)
            self._posture = PostureSchedule()
            self._memory.load()
        else:
            self._memory.refresh()

        try:
            path = self._locate_posture()
            if path:
                self._posture.refresh(path, every=0.0)  # a monitor schedules no scans
        except StateError as error:
            self._on_error(error)
        return self._memory

    def recall(self, node: Node) -> tuple[NodeMemory | None, PostureDigest | None]:
        """Return the stored memory and the posture summary of a node. Each is None if there is none."""
        memory = self._memory.recall(node) if self._memory else None
        return memory, self._posture.summaries.get(node.name)

    def describe_absence(self, has_watcher: bool = False) -> str:
        """Return a message about the time before this start in which nobody watched here; '' if there is none."""
        if not self._memory:
            return ""
        saved_at = self._memory.saved_at
        is_time_valid = 0 < saved_at < time.time()  # it is 0 if nothing was ever saved
        if not is_time_valid:
            return ""
        if self._memory.has_monitor():  # a monitor has saved recently and is still running, so there was no gap
            return ""
        start = time.strftime("%b %d %H:%M", time.localtime(saved_at))
        length = duration(time.time() - saved_at)
        gap = "this machine did not watch" if has_watcher else "nobody watched"
        return f"monitoring started; {gap} for {length}, since {start}"

    async def run(self, monitor: Monitor, is_attached: Callable[[], bool]) -> None:
        """Save the monitor's news and give it new posture reports, until cancelled. Then save a last time."""

        def others_know_better() -> bool:
            """Whether we must not save: the background monitor does that, or our verdicts are from before a suspend."""
            return is_attached() or monitor.is_catching_up

        saved_version = None
        polls = 0
        try:
            while True:
                await wait_for_tick(POLL_INTERVAL * max(1, len(monitor.nodes) / 100))
                if others_know_better():
                    continue
                polls += 1

                # A node is complete once it has run all its custom checks and slow queries.
                complete_nodes = sum(monitor.watch(name).is_complete for name in monitor.nodes)
                event_count = monitor.bus.count
                idle_periods = polls // IDLE_POLLS
                stuck_nodes = sum(self._is_stuck(monitor.watch(name)) for name in monitor.nodes)
                deferred_nodes = sum(monitor.is_deferred(name) for name in monitor.nodes)
                # Save whenever one of these numbers has changed.
                version = (event_count, complete_nodes, stuck_nodes, deferred_nodes, idle_periods)
                must_save = version != saved_version
                must_read = polls % READ_POLLS == 0
                if not (must_save or must_read):
                    continue

                memory = await asyncio.to_thread(self.load)  # this also reads new posture reports
                self._apply_posture(monitor)
                await self._apply_failed_logins(memory, monitor)
                self._apply_checks_of_stuck_nodes(memory, monitor)
                self._follow_failed_checks(memory, monitor)
                if must_save:
                    saved_version = version
                    await self._save(memory, monitor, continues=True)
                self._log_new_errors(monitor)
        finally:
            if self._memory and not others_know_better():
                await self._save(self._memory, monitor, continues=False)

    def _apply_posture(self, monitor: Monitor) -> None:
        """Give each node its latest posture summary, if it does not have that one yet."""
        for name in monitor.nodes:
            watch = monitor.watch(name)
            digest = self._posture.summaries.get(watch.node.name)
            if digest is not watch.posture:
                watch.set_posture(digest)

    def _get_connection_time(self, watch: MonitoredNode) -> float:
        """Return since when a node is connected, if a check's failure to log in after that time counts. Otherwise 0.

        It does not count for the background monitor. That answers cron's checks itself, so no check might ever log in
        again and end the failure.
        """
        if self._is_background or watch.node.ping_only or not watch.reach.up:
            return 0.0
        return watch.reach.time

    async def _apply_failed_logins(self, memory: FleetMemory, monitor: Monitor) -> None:
        """Update `monitor.failed_logins` from the memory, and log each new one."""
        watchers = [monitor.watch(name) for name in monitor.nodes]
        failed_logins = {}
        refused_as_planned = {}
        for position, watch in enumerate(watchers, start=1):
            if position % _NODES_PER_TURN == 0:
                await asyncio.sleep(0)
            connected_at = self._get_connection_time(watch)
            stored = memory.recall(watch.node) if connected_at else None
            if stored is None or not stored.has_failed_login(after=connected_at):
                continue
            verdict = stored.health.verdict
            is_behind_failed_gateway = verdict.blamed not in (None, CONTROLLER)  # then the gateway gets the alert
            if verdict.layer and not is_behind_failed_gateway:
                failed_logins[verdict.node] = verdict
                if self._is_refused_as_planned(monitor, verdict, checked_at=stored.health.time):
                    refused_as_planned[verdict.node] = stored.health.time

        # A refusal that outlasts its reason, as when the reboot is cancelled, is logged again.
        no_longer_planned = self._refused_as_planned.keys() - refused_as_planned.keys()
        already_logged = monitor.failed_logins.keys() - no_longer_planned
        for name in failed_logins.keys() - already_logged:
            _log_failed_login(monitor, failed_logins[name], is_planned=name in refused_as_planned)
        monitor.failed_logins = failed_logins
        self._refused_as_planned = refused_as_planned

    def _is_refused_as_planned(self, monitor: Monitor, verdict: Verdict, checked_at: float) -> bool:
        """Whether a planned reboot explains that a node has refused the login of a check."""
        if self._refused_as_planned.get(verdict.node) == checked_at:
            return True  # it stays explained if the reboot is cancelled afterwards
        mutes = monitor.mutes.get_applicable(verdict.node)
        is_reboot_near = awaits_reboot(mutes, checked_at) or is_rebooting(mutes, checked_at)
        return verdict.layer in LOGIN_LAYERS and is_reboot_near

    def _is_stuck(self, watch: MonitoredNode) -> bool:
        """Whether this monitor cannot watch a node until the user acts, for example by typing a password.

        A check may well log in meanwhile. That is of no use to the background monitor, which answers the checks itself.
        """
        needs_user = watch.reach.needs_login or watch.setup_error is not None
        return needs_user and not watch.reach.up and not self._is_background

    def _apply_checks_of_stuck_nodes(self, memory: FleetMemory, monitor: Monitor) -> None:
        """Update `monitor.stand_in_verdicts` with what checks have stored about nodes since this monitor got stuck."""
        verdicts = {}
        for name in self._stuck_since.keys() & monitor.nodes.keys():
            watch = monitor.watch(name)
            stored = memory.recall(watch.node)
            if stored and stored.health.time > self._stuck_since[name] and self._is_stuck(watch):
                verdicts[name] = stored.health.verdict
        monitor.stand_in_verdicts = verdicts

    def _follow_failed_checks(self, memory: FleetMemory, monitor: Monitor) -> None:
        """Test a node's URLs and ports again after `gridtui check` has found a problem with one of its custom checks.

        Otherwise our older result would stand for the rest of its interval.
        """
        failures = dict(memory.failed_checks)
        monitor.refresh(name for name, found_at in failures.items() if found_at != self._followed_failures.get(name))
        self._followed_failures = failures

    def _log_new_errors(self, monitor: Monitor) -> None:
        """Add each storage error to the monitor's event log, but only once."""
        new_errors = [text for text, is_logged in self._errors.items() if not is_logged]
        for text in new_errors:
            self._errors[text] = True
            monitor.emit(MessageLogged(time.time(), node=None, text=text))

    async def _save(self, memory: FleetMemory, monitor: Monitor, continues: bool) -> None:
        """Store what the monitor has observed. `continues` says whether it goes on watching afterwards."""
        nodes = monitor.nodes
        watchers = [monitor.watch(name) for name in nodes]
        observed = {}
        for position, watch in enumerate(watchers, start=1):
            name = watch.node.name
            node_memory = watch.remember()  # None if this process has not observed the node
            # A stuck node is saved only once. After that, it would overwrite what checks have found.
            was_stuck = name in self._stuck_since
            is_stuck = self._is_stuck(watch)
            if is_stuck:
                self._stuck_since.setdefault(name, time.time())
            else:
                self._stuck_since.pop(name, None)
            is_logged = not monitor.is_deferred(name)  # otherwise the next monitor would never log the change
            if node_memory and is_logged and not (was_stuck and is_stuck):
                observed[name] = replace(node_memory, connected_at=self._get_connection_time(watch))
            if position % _NODES_PER_TURN == 0:
                await asyncio.sleep(0)
        if observed:
            # What the memory has is no news to the next monitor. So a kill must not find it saved, but not recorded.
            await self._record_events()
            # `save` gets all `nodes`, so that it can forget those that have left the inventory. With `is_monitor`, it
            # tells other processes that this one is still watching.
            await asyncio.to_thread(memory.save, nodes, observed, is_monitor=continues)


def _log_failed_login(monitor: Monitor, verdict: Verdict, is_planned: bool) -> None:
    """Log that a check cannot log in to a node. That is an alarm, unless a planned reboot explains it."""
    if is_planned:
        text = "refuses new logins because of its planned reboot"
    else:
        reasons = "; ".join(reason.text for reason in verdict.reasons)
        text = f"still connected, but `gridtui check` cannot log in ({reasons})"
    monitor.emit(MessageLogged(time.time(), verdict.node, text, alarm=not is_planned))
