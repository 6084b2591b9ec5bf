"""Answer `gridtui check` from the samples that the background monitor already has.

Such a check continues from the monitor's health states, and reports like a direct check, which is one that connects to
the nodes itself. Terms:

- A "watch" (`MonitoredNode`) is what the monitor knows about one node.
- An "exam" (`Examination`) is what a check has found out about one node.
- The "state" of a check (`CheckState`) is what it keeps for the next check of the same selection, in a file.
- A "rejected login" has failed in a way that a retry will not fix, such as a wrong key.
- A node's `reach` says how far connecting to it has got: it is `up`, still `pending`, or has `failed`. Its
  `setup_error` is a failure that the user must fix.
- A check is "unattended" if no person is watching it, as under cron.
- `where` and `exclude` select nodes, as `-w` and `-x` do. Both are empty for all nodes.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ... import inventory as inventories
from ... import ping
from ..._base import store
from ...errors import HostKeyError, LockedError, LoginError, StateError
from ...fleet.check import conclude_check, plan_posture
from ...fleet.check_state import CheckState
from ...fleet.core import FleetCore
from ...model import CustomCheck, Node, ReasonPhase, Sample, Status, duration, split_key
from ...monitor import health
from ...monitor.commands import INTERVAL
from ...monitor.health.causes import is_unobserved
from ...monitor.monitor import MAX_SAMPLE_AGE
from ...monitor.oneshot import PING_COUNT, Examination
from ...monitor.rejections import PAUSES, LoginBackoff
from ...monitor.state import MonitoredNode, get_eager_metrics

if TYPE_CHECKING:
    from ...monitor import Monitor

MAX_DIRECT = 50
"""Nodes without a current observation that a check may examine itself. With more, it is declined."""
MAX_STATES = 16
"""For how many selections the state is kept in memory."""
SAVE_DELAY = 5.0
"""Seconds until a state is saved. For 1,000 nodes that takes longer than a check, so it must not delay the next one."""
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
    """An examination that is made from the monitor's data. `via` is the route that the monitor has used."""

    via: str | None = None
    since: float = 0.0

    @property
    def watched_since(self) -> float:
        return self.since

    @property
    def route(self) -> str | None:
        return self.via


@dataclass(slots=True)
class _CachedState:
    """The state of one selection's checks, kept in memory."""

    state: CheckState
    stamp: int
    """The modification time of its file when we last read or wrote it. Another time means that a direct check ran."""
    save: asyncio.Task[None] | None = None
    """The task that will soon write the file."""
    observed: set[str] = field(default_factory=set)
    """The nodes whose latest result came from the monitor's data, and not from an examination of their own."""


class LiveChecks:
    """Answers checks from a running monitor. `on_error` gets the failures of the state directory."""

    def __init__(self, fleet: FleetCore, monitor: Monitor, on_error: Callable[[StateError], None]) -> None:
        self._fleet = fleet
        self._monitor = monitor
        self._on_error = on_error
        self._states: dict[str, _CachedState] = {}
        self._closing = asyncio.Event()
        self._posture = self._get_state(where="", exclude="").state.posture
        """The results of the security scans, which all states share."""
        self._rejections: dict[str, tuple[float, int]] = {}
        """When the monitor last tried each rejected login, and how often."""

    def retry_logins(self, by_hand: bool = False) -> None:
        """Repeat the rejected logins whose pause is over.

        `by_hand` means that a person asks. That allows the second attempt at once, and then uses the shortest pause.
        """
        now = time.monotonic()
        earlier_rejections = self._rejections
        self._rejections = {}
        # A login that can prompt (`ask`) might wait for a user who is away. Samples from Prometheus need no login.
        if self._fleet.access.ask or self._fleet.prometheus:
            return

        # `PAUSES` has rising numbers of seconds, and begins with 0. Without a person, even the first retry has to wait.
        pauses = PAUSES[:2] if by_hand else PAUSES[1:]
        for name in self._fleet.nodes:
            watch = self._monitor.watch(name)
            is_rejected = watch.reach.failed and watch.setup_error and not watch.setup_error.retry
            if not is_rejected:
                continue
            last_attempt, attempts = earlier_rejections.get(name, (now, 1))
            pause = pauses[attempts - 1] if attempts <= len(pauses) else pauses[-1]
            if now - last_attempt >= pause:
                last_attempt = now
                attempts += 1
                self._fleet.live.retry(name)
            self._rejections[name] = (last_attempt, attempts)

    def has_other_keys(self, names: Iterable[str], agent: str) -> bool:
        """Whether a client may be able to log in to some of these nodes, although the monitor cannot.

        `agent` is the socket of the client's SSH agent, or "". If all logins fail, the client may do better even
        without an agent, because it can ask for a passphrase.
        """
        watches = [self._monitor.watch(name) for name in names]
        rejected = [watch for watch in watches if _is_login_refused(watch)]
        if not rejected:
            return False
        has_other_agent = agent not in ("", os.environ.get("SSH_AUTH_SOCK"))
        return has_other_agent or len(rejected) == len(watches)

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
        """Check the selected nodes, like `Queries.check`. Raises CheckDeclined if the client has to do it itself.

        `warn` and `crit` are thresholds that override the configured ones. With `damp`, a state changes only when
        consecutive checks agree. Without it, nodes with an alert are measured again first. The costly metric `cpu.core`
        may be left out, unless `all_metrics`, the selection or a rule asks for it. `agent` is the socket of the
        client's SSH agent. `on_warning` gets those of `warnings` that the previous check did not have.
        """
        fleet = self._fleet
        inventory = fleet.inventory
        started = time.time()
        chosen = inventories.combine_selections(where, exclude, inventory)
        names = fleet.selector.candidates(chosen)
        watches = [self._monitor.watch(name) for name in names]
        needs_facts = inventories.RequiredData.FACTS in chosen.needs
        all_metrics = all_metrics or "cpu.core" in chosen.fields

        # A threshold's key has the name of a rule, and perhaps an object such as a mount point.
        overridden_rules = {split_key(key)[0] for key in (*warn, *crit)}
        if overridden_rules:
            rules = health.rules_by_node((inventory.nodes[name] for name in names), fleet.settings, warn, crit)
        else:
            rules = {watch.node.name: watch.rules for watch in watches}

        if not damp:
            await measure_again([watch for watch in watches if watch.published.alert and watch.reach.up])
            self._decline_if_reloaded(inventory)

        previous_run = self._get_state(where, exclude)
        previous_states = previous_run.state.states
        overtaken = {watch.node.name for watch in watches if _is_overtaken(watch, previous_run)}
        doubtful = overtaken | {watch.node.name for watch in watches if not damp and _has_old_request(watch)}
        self._monitor.refresh(doubtful)
        outdated = [
            watch.node.name for watch in watches if watch.node.name in doubtful or not _is_current(watch, needs_facts)
        ]
        if outdated:
            self._decline_if_client_is_better(names, outdated, agent, is_unattended)

        # Take the monitor's data of all nodes now, because it changes during an `await`. Then examine the outdated
        # nodes, and replace their exams.
        exams: dict[str, Examination | None] = {}
        for name, watch in zip(names, watches, strict=True):
            needs_all_metrics = all_metrics or "cpu.core" in rules[name].metrics
            watched_since = self._monitor.get_watched_since(name)
            exams[name] = _observe(watch, inventory.nodes[name], needs_all_metrics, watched_since)
        health_states = _collect_health_states(watches) | {name: previous_states[name] for name in overtaken}
        if outdated:
            exams |= await self._examine(outdated, rules, needs_facts, is_unattended, max_runtime)

        if chosen.needs:  # a condition such as `disk>90` can be decided only now
            statuses: dict[str, Status] = {name: fleet.live.build_status(name, exam) for name, exam in exams.items()}
            exams = {name: exams[name] for name in chosen.resolve(inventory, statuses.get) if name in exams}

        cached = self._begin_run(where, exclude, warnings, on_warning)
        cached.observed = exams.keys() - outdated
        report = conclude_check(
            fleet.access,
            mutes=fleet.alerts.store,
            started=started,
            exams=exams,
            rules=rules,
            stored=cached.state,
            states=health_states,
            own_metrics=overridden_rules,
            damp=damp,
            keep=True,  # the next check continues from this one
            on_error=self._on_error,
            on_warning=on_warning,
        )
        await self._store_state(cached, report)
        return report

    def _decline_if_reloaded(self, inventory: inventories.Inventory) -> None:
        """Raise CheckDeclined if the fleet has replaced this inventory while the check was waiting."""
        if self._fleet.inventory is not inventory:
            raise CheckDeclined

    def _decline_if_client_is_better(
        self, names: Iterable[str], outdated: Sequence[str], agent: str, is_unattended: bool
    ) -> None:
        """Raise CheckDeclined if too many of the nodes are outdated, or if the client may have better keys.

        In the second case, the monitor also repeats those of its own rejected logins that are due.
        """
        if len(outdated) > MAX_DIRECT:
            raise CheckDeclined(f"it has no current samples of {len(outdated):,} nodes")
        if self.has_other_keys(names, agent):
            self.retry_logins(by_hand=not is_unattended)
            raise CheckDeclined("it cannot log in everywhere, and you may have other keys")

    async def _examine(
        self,
        names: list[str],
        rules: Mapping[str, health.Rules],
        needs_facts: bool,
        is_unattended: bool,
        max_runtime: float,
    ) -> Mapping[str, Examination | None]:
        """Examine nodes as a direct check does. Raises CheckDeclined if the inventory is reloaded in the meantime."""
        fleet = self._fleet
        inventory = fleet.inventory
        # Unattended checks pause after a rejected login, so that the node does not ban this machine.
        backoff = LoginBackoff(fleet.settings.ssh, is_unattended, self._on_error)
        paused = await asyncio.to_thread(backoff.list_paused, [inventory.nodes[name] for name in names])
        # `counters` is what an examination takes over from the previous one. Here that is only the monitor's results of
        # the node's custom checks and queries, as JSON.
        counters = {name: {"commands": self._monitor.watch(name).describe_commands()} for name in names}
        exams = await fleet.selector.examine(
            names=names, facts=needs_facts, counters=counters, max_runtime=max_runtime, rules=rules, _rejected=paused
        )
        await asyncio.to_thread(backoff.record, [exams[name] for name in names])
        self._decline_if_reloaded(inventory)

        # Let the monitor connect again to the nodes that have turned out to work.
        for name in names:
            exam = exams[name]
            if exam and exam.reach.up and self._monitor.watch(name).reach.failed:
                fleet.live.retry(name)
        return exams

    def _begin_run(
        self, where: str, exclude: str, warnings: Sequence[str], on_warning: Callable[[str], None]
    ) -> _CachedState:
        """Return the state of a selection, ready for another check, and report the warnings that are new to it."""
        cached = self._get_state(where, exclude)
        cached.state.begin_run()
        cached.state.posture = self._posture
        for text in warnings:
            if cached.state.is_new(text):
                on_warning(text)
        return cached

    async def _store_state(self, cached: _CachedState, report: health.CheckReport) -> None:
        """Write the state soon. If the report has news, write it at once, since the next check may be a direct one."""
        if report.reboots or any(node.changed for node in report.all):
            await self._write(cached)
        elif not cached.save:
            cached.save = asyncio.create_task(self._write_later(cached))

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
            # `read` has put the stored warnings into `previous_warnings`. `begin_run` will overwrite that field with
            # `warnings`, so they must be there too.
            cached.state.warnings = set(cached.state.previous_warnings)

        # The states are in the order of their last use. Forget the oldest one if there are too many.
        self._states[path.name] = cached
        if len(self._states) > MAX_STATES:
            oldest = next(iter(self._states))
            del self._states[oldest]
        return cached

    async def _write_later(self, cached: _CachedState) -> None:
        """Write the state after `SAVE_DELAY`, or as soon as the monitor closes."""
        with suppress(TimeoutError):
            await asyncio.wait_for(self._closing.wait(), SAVE_DELAY)
        cached.save = None
        await self._write(cached)

    async def _write(self, cached: _CachedState) -> None:
        """Write the state to its file, unless a direct check has the file's lock or has replaced it."""
        path = cached.state.path
        assert path
        document = cached.state.to_json()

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
        """Run the security ("posture") scans that are due. Checks do not wait for them."""
        fleet = self._fleet
        started = time.time()
        names = [name for name in fleet.nodes if fleet.live.status(name).reach.up]
        # `plan_posture` finds the due scans in a state's `posture`. A state that was just read has its own, so give it
        # the shared one.
        state = replace(self._get_state(where="", exclude="").state, posture=self._posture)
        scans = await asyncio.to_thread(
            plan_posture, fleet.access, state, names, max_runtime=None, on_error=self._on_error
        )
        if not scans:
            return

        # Each scan runs as the extra query (`also`) of an examination that takes no sample.
        queries = scans.build_queries()
        due = [name for name in queries if name in fleet.nodes]  # the inventory may have been reloaded meanwhile
        exams = await fleet.selector.examine(names=due, sample=False, also=queries)
        replies = {name: exam.also for name, exam in exams.items() if exam}
        await scans.store_replies(replies, schedule=self._posture, now=started, every=fleet.settings.posture.every)

    async def close(self) -> None:
        """Write the states that are waiting to be saved."""
        self._closing.set()
        await asyncio.gather(*(state.save for state in self._states.values() if state.save))


def _collect_health_states(watches: Iterable[MonitoredNode]) -> dict[str, health.HealthState]:
    """Return the health of each node after its latest observation, for the nodes that have been observed."""
    states = {}
    for watch in watches:
        state = watch.last_state
        if state:
            states[watch.node.name] = state
    return states


def _is_login_refused(watch: MonitoredNode) -> bool:
    """Whether the monitor's login to a node has failed, for another reason than the node's host key."""
    if not watch.reach.failed:
        return False
    return isinstance(watch.setup_error, LoginError) and not isinstance(watch.setup_error, HostKeyError)


def _read_stamp(path: Path) -> int:
    """Return a file's modification time in nanoseconds, or 0 if it is missing."""
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


async def measure_again(watches: Sequence[MonitoredNode]) -> None:
    """Have the monitor repeat the slow probes of these nodes, and wait up to `RECHECK_TIMEOUT` for the results.

    Whoever has just repaired a node expects the next check to see that. With too many nodes, nothing is repeated.
    """
    if len(watches) > MAX_DIRECT:
        return
    waiting = [(watch, _get_probe_times(watch)) for watch in watches if watch.sample and not watch.node.ping_only]
    for watch, _ in waiting:
        watch.refresh()

    deadline = time.monotonic() + RECHECK_TIMEOUT
    while time.monotonic() < deadline:
        if all(_get_probe_times(watch) != old_times for watch, old_times in waiting):
            return
        await asyncio.sleep(RECHECK_POLL)


def _get_probe_times(watch: MonitoredNode) -> object:
    """Return when the slow probes of a node last ran, or None."""
    return watch.sample.parts.get("taken") if watch.sample else None


def _list_slow_times(parts: Mapping[str, Any]) -> list[float]:
    """Return when each slow probe of a sample ran, and the oldest of its commands without an interval of their own."""
    times = list(parts.get("taken", {}).values())
    if queried_at := parts.get("queried_at"):
        times.append(queried_at)
    return times


def describe_age(report: health.CheckReport) -> str:
    """Say how old the oldest values are that a direct check would have measured itself; '' if all are recent."""
    times = [report.time]
    for node in report.nodes:
        times += _list_slow_times(node.parts)
    age = report.time - min(times)
    if age < NOTABLE_AGE:
        return ""
    return f"the background monitor's values are up to {duration(age)} old; `check --direct` measures now"


def _is_current(watch: MonitoredNode, needs_facts: bool) -> bool:
    """Whether the monitor's data about a node is recent and complete enough for a check."""
    if watch.reach.failed:
        # After most failures, the monitor soon tries again, so its data is current. After a rejected login or host key
        # it rarely does, and the user may have fixed the problem since.
        is_rejected = watch.setup_error is not None and not watch.setup_error.retry
        return not is_rejected
    if not watch.is_complete:  # some command, such as a custom check, has not run yet
        return False
    if watch.node.ping_only:
        return watch.reach.up

    if watch.reach.pending or watch.sample is None:
        return False
    if watch.history.count < 2:  # rates, such as the use of the CPU, need two samples
        return False
    if needs_facts and watch.facts is None:
        return False
    max_age = MAX_SAMPLE_AGE * watch.sample_interval + 5  # in seconds; `MAX_SAMPLE_AGE` is a number of intervals
    return watch.sample_age <= max_age


def _has_old_request(watch: MonitoredNode) -> bool:
    """Whether the monitor has not tested one of a node's URLs or ports lately, because that has a long interval."""
    if not watch.sample or not watch.reach.up:
        return False
    check_times = watch.sample.parts.get("check_times", {})
    rare_checks = [check for check in watch.rules.checks if check.target and (check.interval or 0) > INTERVAL]
    return any(watch.sample.time - check_times.get(check.name, math.inf) > NOTABLE_AGE for check in rare_checks)


def _is_overtaken(watch: MonitoredNode, previous_run: _CachedState) -> bool:
    """Whether the previous check has found a problem that the monitor has not measured or confirmed since.

    The monitor's values would then look like a recovery.
    """
    previous = previous_run.state.states.get(watch.node.name)
    if previous is None or not watch.sample or not watch.reach.up or is_unobserved(previous.verdict):
        return False
    own_reasons = watch.state.verdict.reasons
    known_keys = {reason.key for reason in own_reasons}
    unconfirmed_keys = known_keys - {reason.key for reason in own_reasons if not reason.soft}
    if any(reason.key in unconfirmed_keys and not reason.soft for reason in previous.verdict.reasons):
        return True

    was_examined = watch.node.name not in previous_run.observed
    unknown_reasons = [reason for reason in previous.verdict.reasons if reason.key not in known_keys]
    for reason in unknown_reasons:
        # A problem may have ended and returned between two checks, so its start is not enough.
        seen_at = previous.time if was_examined and reason.phase is ReasonPhase.PRESENT else reason.since
        if _find_measurement_time(watch.sample, watch.rules.find_check(reason.key)) < seen_at:
            return True
    return False


def _find_measurement_time(sample: Sample, check: CustomCheck | None) -> float:
    """Return a time since which the values of a sample, and the result of a custom check, have all been measured."""
    times = [sample.time, *_list_slow_times(sample.parts)]
    check_times = sample.parts.get("check_times", {})
    if check and check.name in check_times:
        times.append(check_times[check.name])
    return min(times)


def _observe(watch: MonitoredNode, node: Node, all_metrics: bool, watched_since: float) -> Examination:
    """Return the examination that a direct check would make, built from the monitor's data about the node.

    Without `all_metrics`, the sample may lack `cpu.core`, which is costly to compute.
    """
    sample = watch.sample
    if sample and watch.reach.up:
        if not all_metrics:
            computed_metrics = get_eager_metrics(sample)  # leaves out what is computed only on demand
            sample = Sample(sample.node, sample.time, sample.boot_id, sample.parts, computed_metrics)
        return _Observed(node, watch.reach, watch.trips(), sample, watch.facts, via=watch.route, since=watched_since)

    # Without a sample, report only as many pings as a direct check sends. A ring holds the latest round-trip times, and
    # `trips` returns their statistics.
    recent = ping.RoundTripRing(PING_COUNT)
    for rtt in watch.ring.newest(PING_COUNT):
        if rtt == math.inf:  # a lost ping
            recent.add(None)
        elif not math.isnan(rtt):  # NaN is a gap in the measurements
            recent.add(rtt)
    trips = recent.trips(watch.method)
    return _Observed(node, watch.reach, trips, setup_error=watch.setup_error, via=watch.route, since=watched_since)
