"""Run a check on the samples of a started fleet. It continues from the monitor's health states, and reports like a direct check."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from ... import inventory as inventories
from ... import ping
from ..._base import store
from ...errors import HostKeyError, LockedError, LoginError, StateError
from ...fleet.check import conclude_check, plan_posture
from ...fleet.check_state import CheckState
from ...fleet.core import FleetCore
from ...model import Node, Sample, Status, duration, split_key
from ...monitor import health
from ...monitor.monitor import MAX_SAMPLE_AGE
from ...monitor.oneshot import PING_COUNT, Examination
from ...monitor.rejections import PAUSES, LoginBackoff
from ...monitor.state import MonitoredNode, get_eager_metrics

if TYPE_CHECKING:
    from ...monitor import Monitor

MAX_DIRECT = 50
"""Nodes without a current observation that a check may examine itself. With more, it is declined."""
MAX_STATES = 16
SAVE_DELAY = 5.0
"""Seconds. Writing the state of 1,000 nodes takes longer than a check, so it must not delay the next one."""
RECHECK_TIMEOUT = 2.0
"""Seconds that a check waits for nodes with an alert to be measured again."""
RECHECK_POLL = 0.02
NOTABLE_AGE = 5.0
"""Seconds from which a person is told how old the values are."""
Thresholds = Mapping[str, health.Range | None]


class CheckDeclined(Exception):
    """The client has to run the check itself. `check -v` shows the reason, if there is one."""


@dataclass(frozen=True, slots=True)
class _Observed(Examination):
    via: str | None = None

    @property
    def route(self) -> str | None:
        return self.via


@dataclass(slots=True)
class _CachedState:
    state: CheckState
    stamp: int
    save: asyncio.Task[None] | None = None


class LiveChecks:
    def __init__(self, fleet: FleetCore, monitor: Monitor, on_error: Callable[[StateError], None]) -> None:
        self._fleet = fleet
        self._monitor = monitor
        self._on_error = on_error
        self._states: dict[str, _CachedState] = {}
        self._closing = asyncio.Event()
        self._posture = self._get_state("", "").state.posture
        """Shared by all states."""
        self._rejections: dict[str, tuple[float, int]] = {}
        """When the monitor last tried each rejected login, and how often."""

    def retry_logins(self, by_hand: bool = False) -> None:
        """Repeat the rejected logins whose pause is over. `by_hand` allows the second attempt at once, and then the shortest pause."""
        now = time.monotonic()
        before = self._rejections
        self._rejections = {}
        if self._fleet.access.ask or self._fleet.prometheus:  # nobody may be there to answer a prompt
            return
        for name in self._fleet.nodes:
            watch = self._monitor.watch(name)
            if watch.reach.failed and watch.setup_error and not watch.setup_error.retry:
                last, count = before.get(name, (now, 1))
                pauses = PAUSES[:2] if by_hand else PAUSES[1:]
                if now - last >= pauses[min(count, len(pauses)) - 1]:
                    last = now
                    count = count + 1
                    self._fleet.live.retry(name)
                self._rejections[name] = last, count

    def has_other_keys(self, names: Iterable[str], agent: str) -> bool:
        """Whether a client with this SSH agent, or with a prompt for passphrases, may log in where the monitor cannot."""
        errors = [watch.setup_error if watch.reach.failed else None for watch in map(self._monitor.watch, names)]
        rejected = [error for error in errors if isinstance(error, LoginError) and not isinstance(error, HostKeyError)]
        return bool(rejected) and (len(rejected) == len(errors) or agent not in ("", os.environ.get("SSH_AUTH_SOCK")))

    async def check(
        self,
        where: str,
        exclude: str,
        warn: Thresholds,
        crit: Thresholds,
        *,
        damp: bool,
        is_unattended: bool,
        max_runtime: float,
        all_metrics: bool,
        agent: str,
        warnings: Sequence[str],
        on_warning: Callable[[str], None],
    ) -> health.CheckReport:
        """Like `Queries.check`. Without `all_metrics`, the costly ones are left out unless they have a rule. Raises CheckDeclined."""
        fleet = self._fleet
        inventory = self._fleet.inventory
        started = time.time()
        chosen = inventories.combine_selections(where, exclude, inventory)
        names = fleet.selector.candidates(chosen)
        own = {split_key(key)[0] for key in (*warn, *crit)}
        watches = list(map(self._monitor.watch, names))
        rules = {watch.node.name: watch.rules for watch in watches}
        if own:
            rules = health.rules_by_node((inventory.nodes[name] for name in names), fleet.settings, warn, crit)
        facts = inventories.RequiredData.FACTS in chosen.needs
        if not damp:
            await _measure_again([watch for watch in watches if watch.published.alert and watch.reach.up])
            if fleet.inventory is not inventory:
                raise CheckDeclined
        direct = [watch.node.name for watch in watches if not _is_current(watch, facts)]
        if len(direct) > MAX_DIRECT:
            raise CheckDeclined(f"it has no current samples of {len(direct):,} nodes")
        if direct and self.has_other_keys(names, agent):
            self.retry_logins(by_hand=not is_unattended)
            raise CheckDeclined("it cannot log in everywhere, and you may have other keys")
        all_metrics |= "cpu.core" in chosen.fields
        exams: dict[str, Examination | None] = {
            name: _observe(watch, inventory.nodes[name], all_metrics or "cpu.core" in rules[name].metrics)
            for name, watch in zip(names, watches, strict=True)
        }
        states = {watch.node.name: state for watch in watches if (state := watch.last_state)}
        if direct:
            backoff = LoginBackoff(fleet.settings.ssh, is_unattended, self._on_error)
            paused = await asyncio.to_thread(backoff.list_paused, [inventory.nodes[name] for name in direct])
            counters = {name: {"commands": self._monitor.watch(name).describe_commands()} for name in direct}
            exams |= await fleet.selector.examine(
                names=direct, facts=facts, counters=counters, max_runtime=max_runtime, rules=rules, _rejected=paused
            )
            await asyncio.to_thread(backoff.record, [exams[name] for name in direct])
            if fleet.inventory is not inventory:
                raise CheckDeclined
            for name in direct:
                exam = exams[name]
                if exam and exam.reach.up and self._monitor.watch(name).reach.failed:
                    fleet.live.retry(name)
        if chosen.needs:
            statuses: dict[str, Status] = {name: fleet.live.build_status(name, exam) for name, exam in exams.items()}
            exams = {name: exams[name] for name in chosen.resolve(inventory, statuses.get) if name in exams}
        cached = self._get_state(where, exclude)
        stored = cached.state
        stored.begin_run()
        stored.posture = self._posture
        for text in filter(stored.is_new, warnings):
            on_warning(text)
        report = conclude_check(
            fleet.access,
            fleet.alerts.store,
            started,
            exams,
            rules,
            stored,
            states,
            own,
            damp,
            True,
            self._on_error,
            on_warning,
        )
        if report.reboots or any(node.changed for node in report.all):  # the next check may be a direct one
            await self._write(cached)
        else:
            cached.save = cached.save or asyncio.create_task(self._save(cached))
        return report

    def _get_state(self, where: str, exclude: str) -> _CachedState:
        """Return the state of a selection, reading it only if a direct check has replaced the file."""
        path = CheckState.locate(self._fleet.access.identify_check(where, exclude))
        cached = self._states.pop(path.name, None)
        if cached is None or cached.stamp != _read_stamp(path):
            cached = _CachedState(CheckState(path), _read_stamp(path))
            try:
                cached.state.read()
            except StateError as error:
                self._on_error(error)
            cached.state.warnings = set(cached.state.previous_warnings)
        self._states = dict([*self._states.items()][1 - MAX_STATES :]) | {path.name: cached}
        return cached

    async def _save(self, cached: _CachedState) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._closing.wait(), SAVE_DELAY)
        cached.save = None
        await self._write(cached)

    async def _write(self, cached: _CachedState) -> None:
        state = cached.state
        path = cached.state.path
        assert path
        document = state.to_json()

        def write() -> None:
            with suppress(LockedError), store.lock(path.stem, timeout=0.5):
                if cached.stamp == _read_stamp(path):
                    store.write_json(path, document)
                    cached.stamp = _read_stamp(path)

        try:
            await asyncio.to_thread(write)
        except StateError as error:
            self._on_error(error)

    async def scan_posture(self) -> None:
        """Run the posture queries that are due. Checks do not wait for them."""
        fleet = self._fleet
        started = time.time()
        names = [name for name in fleet.nodes if fleet.live.status(name).reach.up]
        state = replace(self._get_state("", "").state, posture=self._posture)
        posture = await asyncio.to_thread(plan_posture, fleet.access, state, names, None, self._on_error)
        if posture:
            queries = posture.build_queries()
            exams = await fleet.selector.examine(
                names=[name for name in queries if name in fleet.nodes], sample=False, also=queries
            )
            replies = {name: exam.also for name, exam in exams.items() if exam}
            await posture.store_replies(replies, self._posture, started, fleet.settings.posture.every)

    async def close(self) -> None:
        self._closing.set()
        await asyncio.gather(*(state.save for state in self._states.values() if state.save))


def _read_stamp(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


async def _measure_again(watches: Sequence[MonitoredNode]) -> None:
    """Repeat the slow probes, because whoever has just repaired a node expects the next check to see that."""

    def read_times(watch: MonitoredNode) -> object:
        return watch.sample.parts.get("taken") if watch.sample else None

    if len(watches) > MAX_DIRECT:
        return
    waiting = [(watch, read_times(watch)) for watch in watches if watch.sample]
    for watch, _ in waiting:
        watch.refresh()
    deadline = time.monotonic() + RECHECK_TIMEOUT
    while time.monotonic() < deadline and any(read_times(watch) == old for watch, old in waiting):  # noqa: ASYNC110
        await asyncio.sleep(RECHECK_POLL)


def describe_age(report: health.CheckReport) -> str:
    """Say how old the oldest values are that a direct check would have measured itself; '' if all are recent."""
    times = [report.time]
    for node in report.nodes:
        times += [*node.parts.get("taken", {}).values(), node.parts.get("queried_at") or report.time]
    age = report.time - min(times)
    if age < NOTABLE_AGE:
        return ""
    return f"the background monitor's values are up to {duration(age)} old; `check --direct` measures now"


def _is_current(watch: MonitoredNode, facts: bool) -> bool:
    """The monitor rarely repeats a rejected login or host key, so it would be late to notice that the user has fixed it."""
    if watch.reach.failed:
        return watch.setup_error is None or watch.setup_error.retry
    if watch.node.ping_only or not watch.is_complete:
        return watch.is_complete and watch.reach.up
    if watch.reach.pending or watch.sample is None or watch.history.count < 2 or (facts and watch.facts is None):
        return False
    return watch.sample_age <= MAX_SAMPLE_AGE * watch.sample_interval + 5


def _observe(watch: MonitoredNode, node: Node, all_metrics: bool) -> Examination:
    sample = watch.sample
    if sample and watch.reach.up:
        if not all_metrics:
            sample = Sample(sample.node, sample.time, sample.boot_id, sample.parts, get_eager_metrics(sample))
        return _Observed(node, watch.reach, watch.trips(), sample, watch.facts, via=watch.route)
    recent = ping.RoundTripRing(PING_COUNT)
    for rtt in watch.ring.newest(PING_COUNT):
        if not math.isnan(rtt):
            recent.add(None if rtt == math.inf else rtt)
    return _Observed(node, watch.reach, recent.trips(watch.method), setup_error=watch.setup_error, via=watch.route)
