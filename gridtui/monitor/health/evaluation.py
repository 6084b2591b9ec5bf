"""Turn observations into verdicts, with debouncing, hysteresis and flap detection.

For each of its objects, a rule has a warning and a critical trigger. A trigger turns on after `raise_after` consecutive samples beyond its threshold, and off
after `clear_after` consecutive samples that clear it by the margin. A node's state is that of its worst trigger. The first observation
counts immediately.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from types import MappingProxyType
from typing import Any

from ...model import (
    NOTHING,
    Layer,
    Reach,
    Reading,
    Reason,
    ReasonPhase,
    State,
    Verdict,
    clean,
    join_key,
    split_key,
    worst,
)
from ...model.metrics import CHECK, MEASURED_BY_MONITOR
from .messages import NOT_MEASURED, describe_outage, describe_recovery, describe_violation, get_clock_error
from .objects import is_fine_when_absent, read_objects
from .relapses import FAULT_RULES, list_relapse_reasons, track_relapses
from .rules import FLAPPING, LIVE_COUNT, PROBE, REACH, Range, Rule, Rules
from .state import FLAP_WINDOW, INACTIVE, HealthState, RuleState, Trigger

FLAP_START = 30.0
"""Percent; about six changes. Icinga 2 uses 30 and 25; a wider gap is more stable."""
FLAP_END = 15.0


def _compute_flap_rate(history: Sequence[int]) -> float:
    """Return the weighted percentage of state changes in the last 21 observations.

    Weights run from 0.8 (oldest) to 1.2 (newest), as in "Detection and Handling of State Flapping" in the Nagios Core manual.
    """
    places = FLAP_WINDOW - 1
    recent = history[-FLAP_WINDOW:]
    first = places - (len(recent) - 1)
    total = 0.0
    for index, (before, after) in enumerate(pairwise(recent)):
        if before != after:
            total += 0.8 + 0.4 * (first + index) / (places - 1)
    return 100.0 * total / places


def _count_changes(history: Sequence[int]) -> int:
    return sum(before != after for before, after in pairwise(history))


def is_flapping(history: Sequence[int], before: bool) -> bool:
    """`before` is the previous result."""
    if len(set(history)) < 2:
        return False
    share = _compute_flap_rate(history)
    return share >= FLAP_END if before else share > FLAP_START


_MIN_GAP = 300.0
"""Seconds; a shorter pause is never a gap."""
_GAP_FACTOR = 5.0
"""A pause of this many usual intervals is a gap."""
_SATURATED = 1000
"""A count that satisfies any rule."""
_INTERMITTENT = ("loss", "rtt", "jitter", "users.idle", "posture.")
"""Prefixes of the metrics that healthy nodes lack at times. Only their alerts end when they disappear."""


@dataclass(frozen=True, slots=True)
class Observation:
    """A node's reachability and metrics at one moment."""

    reach: Reach
    metrics: Mapping[str, float] | None = None
    """None if only `reach` changed. If there is no probe metric, the node failed to deliver a sample."""
    parts: Mapping[str, Any] = field(default_factory=lambda: NOTHING)
    """`Sample.parts`, used to name the file system, sensor or unit."""
    time: float = 0.0
    """Seconds since the epoch; 0 means `reach.time`."""
    setup: bool = False
    """Whether `reach` failed with a setup error (host key, login, name). One success clears such an error."""
    rechecked: Container[str] = ()
    """Metrics that were measured again after an action on the node. One good value clears their rules; margins still apply."""
    is_partial: bool = False
    """Whether some measurements are still on their way. Their problems stay as they are."""
    boot_clock: float = 0.0
    """Seconds on the controller's clock that nobody can set; 0 if unknown. It tells a jump of `time` from a pause."""


def evaluate(health: HealthState, observation: Observation, rules: Rules) -> HealthState:
    """Return the node's next health state, which includes its verdict."""
    return _evaluate_healthy(health, observation, rules) or _evaluate_fully(health, observation, rules)


def _evaluate_healthy(health: HealthState, observation: Observation, rules: Rules) -> HealthState | None:
    """A short path for a node that was and remains healthy; None for any other. It reuses the verdict object."""
    verdict = health.verdict
    levels = health.levels
    metrics = observation.metrics
    history = health.history
    pause = _measure_pause(health, observation.time, observation.boot_clock)
    if (
        health.source_rules is not rules.metrics  # also excludes stored states
        or verdict.state is not State.OK
        or verdict.reasons  # without any, all triggers are off and none is counting
        or verdict.mute
        or verdict.blamed
        or verdict.maintenance != rules.maintenance
        or any(history)
        or health.relapses
        or not (health.time and 0 <= pause <= _MIN_GAP and observation.reach.up)
        or metrics is None
        or len(metrics) <= len(MEASURED_BY_MONITOR)
    ):
        return None
    get = metrics.get
    for name, (low, high) in rules.zones.items():
        value = get(name)
        if value is not None and not (low <= value <= high and name in levels):
            return None
    if len(history) < FLAP_WINDOW:
        history = (*history, int(State.OK))
    pace = max(0.9 * health.pace, pause)
    return HealthState(
        verdict,
        observation.time,
        pace,
        seen=True,
        levels=levels,
        history=history,
        limits=health.limits,
        source_rules=rules.metrics,
        boot_clock=observation.boot_clock,
    )


def _evaluate_fully(health: HealthState, observation: Observation, rules: Rules) -> HealthState:
    now = observation.time or observation.reach.time
    pause = max(0.0, _measure_pause(health, now, observation.boot_clock))
    health = _advance_time(_reset_changed_rules(health, rules), now, observation.boot_clock)
    reach = observation.reach
    metrics = observation.metrics
    if reach.pending and reach.error:
        before = health.verdict
        since = before.since if before.state is State.UNKNOWN else now
        reason = Reason(PROBE, State.UNKNOWN, clean(reach.error), since)
        verdict = Verdict(before.node, State.UNKNOWN, since, reasons=(reason,), maintenance=rules.maintenance)
        return replace(health, verdict=verdict)
    if reach.pending and not health.seen:
        return replace(health, verdict=replace(health.verdict, maintenance=rules.maintenance, mute=None))
    at_reach = health.reach
    levels = health.levels
    probe = health.probe
    relapses = health.relapses
    if not reach.pending:
        at_reach = _update_reach(at_reach, observation, rules.reach, now, fresh=not health.seen)
    down = at_reach.crit.on
    if reach.pending:
        probe = _update_probe(probe, "not checked in time", rules, now)
    elif reach.up and not down and metrics is not None:
        levels = _update_metrics(levels, observation, metrics, rules, now)
        relapses = track_relapses(relapses, health.levels, levels, rules, now, pause)
        silent = len(metrics) <= len(MEASURED_BY_MONITOR) and metrics.keys() <= MEASURED_BY_MONITOR
        silent &= not rules.ping_only
        probe = _update_probe(probe, "reachable, but sends no samples" if silent else "", rules, now)
    # Flapping uses raw reachability. Debounced, a node that answers every second time would stay healthy.
    raw = (
        State.CRITICAL if reach.failed else worst(*(level.state for level in levels.values() if level is not INACTIVE))
    )
    before = health.verdict
    is_rejected = observation.setup and reach.failed is Layer.LOGIN  # cron and the user may have different keys
    history = health.history if reach.pending or is_rejected else (*health.history, int(raw))[-FLAP_WINDOW:]
    flaps = rules.flapping and is_flapping(history, before.flapping)
    layer = (reach.failed or before.layer) if down else None
    reasons = _reach_reasons(at_reach, reach, rules.reach)
    if probe is not INACTIVE and (not down or reach.pending):
        reasons += _probe_reasons(probe)
    if not down:
        for key, level in levels.items():
            if level is not INACTIVE:
                reasons += _metric_reasons(key, level)
        reasons += list_relapse_reasons(relapses)
    if flaps:
        started = next((reason.since for reason in before.reasons if reason.key == FLAPPING), now)
        text = f"flapping: {_count_changes(history)} changes in {len(history)} observations"
        reasons.append(Reason(FLAPPING, State.WARNING, text, started, float(_count_changes(history))))
    reasons.sort(key=_reason_key)
    state = worst(*(reason.state for reason in reasons if not reason.soft))
    since = before.since if health.seen and state is before.state else now
    verdict = Verdict(before.node, state, since, layer, tuple(reasons), flaps, rules.maintenance)
    return replace(
        health,
        verdict=verdict,
        seen=True,
        reach=at_reach,
        probe=probe,
        levels=levels,
        history=history,
        relapses=relapses,
    )


def has_changed(before: Verdict | None, after: Verdict) -> bool:
    """Whether the state, layer, confirmed reasons, blame or muting changed.

    State changes are ignored while a node flaps. A first verdict is a change unless it is OK.
    """
    if before is None:
        return after.state is not State.OK
    if before is after:
        return False
    if before.flapping and after.flapping:
        return _is_muted(before) != _is_muted(after) or (before.blamed is None) != (after.blamed is None)
    return _change_key(before) != _change_key(after)


def _change_key(verdict: Verdict) -> tuple[object, ...]:
    counted = frozenset((reason.key, reason.state) for reason in verdict.reasons if not reason.soft)
    return (verdict.state, verdict.layer, counted, verdict.flapping, _is_muted(verdict), verdict.blamed)


def _is_muted(verdict: Verdict) -> bool:
    # Muting a healthy node is not a change.
    return (verdict.maintenance or verdict.mute is not None) and verdict.state is not State.OK


def _reason_key(reason: Reason) -> tuple[bool, int, float]:
    # Confirmed before soft, then worst first, then oldest first.
    rank = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK).index(reason.state)
    return (reason.soft, rank, reason.since)


def _reset_changed_rules(health: HealthState, rules: Rules) -> HealthState:
    """Drop the state of rules whose thresholds changed, so that new thresholds apply immediately."""
    if health.source_rules is rules.metrics:
        return health
    limits = rules.limits
    levels = {
        key: level
        for key, level in health.levels.items()
        if (name := split_key(key)[0]) in limits and health.limits.get(name, limits[name]) == limits[name]
    }
    return replace(health, levels=MappingProxyType(levels), limits=limits, source_rules=rules.metrics)


def _measure_pause(health: HealthState, now: float, boot_clock: float) -> float:
    """Return the seconds since the last observation, without a forward jump of the clock. Negative if the clock was set back."""
    pause = now - health.time
    if 0 < health.boot_clock <= boot_clock:  # else it is unknown, or the controller has rebooted
        return min(pause, boot_clock - health.boot_clock)
    return pause


def _advance_time(health: HealthState, now: float, boot_clock: float) -> HealthState:
    """Advance to `now`, handling clock jumps and long pauses."""
    pause = _measure_pause(health, now, boot_clock)
    health = replace(health, boot_clock=boot_clock)
    if not health.time:
        return replace(health, time=now, verdict=replace(health.verdict, since=now))
    if pause < 0:
        # The clock was set back; no start time may lie in the future.
        return _clamp_times(replace(health, time=now), now)
    gap = pause > max(_GAP_FACTOR * health.pace, _MIN_GAP)
    # After a gap, the same pause counts as usual. A check that moves from every minute to daily thus resets its counts only once.
    pace = max(0.9 * health.pace, pause / 4 if gap else pause)
    health = replace(health, time=now, pace=pace)
    return _reset_after_gap(health) if gap else health


def _clamp_times(health: HealthState, now: float) -> HealthState:
    def level(old: RuleState) -> RuleState:
        if old is INACTIVE:
            return INACTIVE
        return replace(
            old,
            warn=replace(old.warn, since=min(old.warn.since, now)),
            crit=replace(old.crit, since=min(old.crit.since, now)),
        )

    verdict = health.verdict
    return replace(
        health,
        verdict=replace(
            verdict,
            since=min(verdict.since, now),
            reasons=tuple(replace(reason, since=min(reason.since, now)) for reason in verdict.reasons),
        ),
        reach=level(health.reach),
        probe=level(health.probe),
        levels=MappingProxyType({name: level(old) for name, old in health.levels.items()}),
        relapses={key: replace(old, since=min(old.since, now)) for key, old in health.relapses.items()},
    )


def _reset_after_gap(health: HealthState) -> HealthState:
    """After a gap, restart all counts. Earlier problems persist only if the next sample confirms them."""

    def trigger(old: Trigger) -> Trigger:
        return replace(old, count=_SATURATED if old.on else 0)

    def level(old: RuleState) -> RuleState:
        if old.state is State.OK:
            return INACTIVE
        return replace(old, warn=trigger(old.warn), crit=trigger(old.crit), missing=_SATURATED)

    return replace(
        health,
        history=(),
        relapses=NOTHING,
        reach=level(health.reach),
        probe=level(health.probe),
        levels=MappingProxyType({name: level(old) for name, old in health.levels.items()}),
    )


def _update_trigger(trigger: Trigger | None, bad: bool, rule: Rule, now: float) -> Trigger:
    """Apply one sample to a trigger; None means that it is the first."""
    if trigger is None:
        return Trigger(bad, 0, now)
    if bad == trigger.on:
        # `since` is meaningless while the trigger is off.
        return trigger if not trigger.count else replace(trigger, count=0)
    count = trigger.count + 1
    since = now if trigger.count == 0 and bad else trigger.since
    if count >= (rule.raise_after if bad else rule.clear_after):
        return Trigger(bad, 0, since if bad else now)
    return replace(trigger, count=count, since=since)


def _update_reach(old: RuleState, observation: Observation, rule: Rule, now: float, fresh: bool) -> RuleState:
    reach = observation.reach
    if old.setup:
        rule = replace(rule, clear_after=1)
    crit = _update_trigger(None if fresh else old.crit, reach.failed is not None, rule, now)
    if not (crit.on or crit.count):
        return INACTIVE
    if reach.failed is None:
        return replace(old, crit=crit)
    return RuleState(crit=crit, text=describe_outage(reach), setup=observation.setup)


def _update_probe(old: RuleState, silent: str, rules: Rules, now: float) -> RuleState:
    # Always debounced, because the first sample may still be on its way.
    if not silent:
        return INACTIVE
    return RuleState(
        warn=_update_trigger(old.warn, True, Rule(PROBE, raise_after=rules.silent_after), now), text=silent
    )


def _update_metrics(
    known: Mapping[str, RuleState], observation: Observation, metrics: Mapping[str, float], rules: Rules, now: float
) -> Mapping[str, RuleState]:
    levels: dict[str, RuleState] = {}
    troubled: dict[str, dict[str, RuleState]] = {}
    for key, level in known.items():
        if level is not INACTIVE:
            metric, name = split_key(key)
            troubled.setdefault(metric, {})[name] = level
    for metric, (low, high) in rules.zones.items():
        value = metrics.get(metric)
        if value is not None and low <= value <= high and metric not in troubled:
            levels[metric] = INACTIVE
            continue
        # 100 % loss on a reachable node means that ICMP is filtered.
        if value is not None and (not math.isfinite(value) or (metric == "loss" and value >= 100)):
            value = None
        if value is not None or metric in known:
            levels[metric] = INACTIVE  # so a returning metric or a new object is debounced
            start = INACTIVE if metric in known else None
            levels |= _update_objects(metric, value, troubled.get(metric, {}), start, observation, rules, now)
    return MappingProxyType(levels)


def _update_objects(
    metric: str,
    value: float | None,
    troubled: Mapping[str, RuleState],
    start: RuleState | None,
    observation: Observation,
    rules: Rules,
    now: float,
) -> dict[str, RuleState]:
    """Return the states of those objects of a metric that have a problem. `start` is the previous state of the others."""
    find_rule = partial(rules.find, metric)
    levels = {}
    failing = {name for name, level in troubled.items() if level.missing or not level.last_bad_text}
    readings = {} if value is None else read_objects(metric, value, observation.parts, find_rule, failing)
    for name in {**troubled, **readings}:
        rule = find_rule(name)
        if rule is None:
            continue
        if metric in observation.rechecked:
            rule = replace(rule, clear_after=1)
        reading = readings.get(name)
        if reading is None and value is not None and (not name or is_fine_when_absent(metric, name)):
            spots = observation.parts.get("blind_spots", ()) if name else ()
            is_hidden = any(spot.object == name and metric.startswith(spot.rule) for spot in spots)
            reading = None if is_hidden else Reading(0.0)
        if reading is not None and not math.isnan(reading.value):
            level = _update_metric(troubled.get(name, start), rule, reading, observation, now)
        elif observation.is_partial:
            level = troubled.get(name, INACTIVE)
        else:
            level = troubled.get(name, INACTIVE)
            if level is not INACTIVE and _is_in_blind_spot(metric, name, observation):
                level = _confirm(level)  # nothing can refute it now
            level = _update_missing(level, metric, rules.quiet_after)
        if level is not INACTIVE:
            levels[join_key(metric, name)] = level
    return levels


def _is_in_blind_spot(metric: str, name: str, observation: Observation) -> bool:
    """Whether a fault cannot be seen because its tool fails. A peak of a temperature is no fault."""
    spots = observation.parts.get("blind_spots", ())
    return metric in FAULT_RULES and any(spot.rule == metric and spot.object in ("", name) for spot in spots)


def _confirm(level: RuleState) -> RuleState:
    def switch_on(trigger: Trigger) -> Trigger:
        return Trigger(True, 0, trigger.since) if trigger.count and not trigger.on else trigger

    return replace(level, warn=switch_on(level.warn), crit=switch_on(level.crit))


def _update_missing(old: RuleState, metric: str, quiet_after: int) -> RuleState:
    """A confirmed problem stays, because the fault may be the reason why it cannot be measured."""
    may_end = old.state is State.OK or metric.startswith(_INTERMITTENT)
    if old is INACTIVE or (may_end and old.missing + 1 >= quiet_after):
        return INACTIVE
    last_bad_text = old.last_bad_text or old.text
    text = f"{NOT_MEASURED} (was: {last_bad_text})"
    missing = min(old.missing + 1, _SATURATED)
    return replace(old, missing=missing, last_bad_text=last_bad_text, text=text, phase=ReasonPhase.UNMEASURED)


def resume(health: HealthState, rules: Rules, now: float, boot_clock: float = 0.0) -> HealthState:
    """Prepare a remembered state for a monitor that starts: the first value of each metric counts at once.

    Rules with longer counts keep them, or each start would confirm the peaks that their user wants to ignore.
    """

    def prime(trigger: Trigger) -> Trigger:
        return replace(trigger, count=max(trigger.count, LIVE_COUNT - 1)) if trigger.on or trigger.count else trigger

    health = _advance_time(_reset_changed_rules(health, rules), now, boot_clock)
    kept = {split_key(key)[0] for key, level in health.levels.items() if level is not INACTIVE}
    kept |= {
        rule.metric for rule in (*rules.metrics.values(), *rules.objects.values()) if rule.raise_after > LIVE_COUNT
    }
    levels = {
        key: level if level is INACTIVE else replace(level, warn=prime(level.warn), crit=prime(level.crit))
        for key, level in health.levels.items()
        if split_key(key)[0] in kept
    }
    return replace(health, levels=MappingProxyType(levels))


def drop_unmeasured(health: HealthState, keys: Container[str]) -> HealthState:
    """End those of these problems that are no longer measured. The verdict follows at the next observation."""
    levels = {key: level for key, level in health.levels.items() if not (level.missing and key in keys)}
    return health if len(levels) == len(health.levels) else replace(health, levels=MappingProxyType(levels))


def _update_metric(
    old: RuleState | None, rule: Rule, reading: Reading, observation: Observation, now: float
) -> RuleState:
    value = effective = reading.value
    unknown = rule.metric == CHECK and value == State.UNKNOWN
    if unknown:
        effective = State.WARNING
    if rule.metric == "clock":
        # Only the offset beyond the measurement error counts.
        error = get_clock_error(observation.parts)
        effective = math.copysign(max(0.0, abs(value) - error), value)

    acceptable = not any(limit.alerts(effective) for limit in (rule.warn, rule.crit) if limit)
    if acceptable and (old is None or old is INACTIVE):
        return INACTIVE

    def step(trigger: Trigger | None, limit: Range | None) -> Trigger:
        if limit is None:
            return Trigger()
        on = trigger is not None and trigger.on and trigger.count < _SATURATED
        bad = not limit.clears(effective, rule.clear) if on else limit.alerts(effective)
        return _update_trigger(trigger, bad, rule, now)

    warn = step(old.warn if old else None, rule.warn)
    crit = step(old.crit if old else None, rule.crit)
    if not (warn.on or warn.count or crit.on or crit.count):
        return INACTIVE
    if old and crit.count and not crit.on:  # a check that turns from UNKNOWN to CRITICAL is no WARNING meanwhile
        unknown = old.unknown
    text = reading.text or describe_violation(rule.metric, value, parts=observation.parts)
    active, limit = (crit, rule.crit) if crit.on else (warn, rule.warn)
    is_fault = rule.metric == "units.failed" or rule.metric in observation.parts.get("readings", ())
    if old is None or not active.on or (limit and limit.alerts(effective)) or (is_fault and not acceptable):
        phase = ReasonPhase.REMOVED if reading.is_removed else ReasonPhase.PRESENT
        return RuleState(warn, crit, 0, value, text, unknown=unknown, phase=phase)
    last_bad_text = old.last_bad_text or old.text
    text = describe_recovery(rule.metric, None if is_fault else value, last_bad_text, active.count, rule.clear_after)
    phase = ReasonPhase.RECOVERING if active.count else ReasonPhase.PRESENT  # the latter is within the margin
    return RuleState(warn, crit, 0, value, text, last_bad_text, unknown=old.unknown, phase=phase)


def _reach_reasons(level: RuleState, reach: Reach, rule: Rule) -> list[Reason]:
    trigger = level.crit
    if trigger.on and reach.up:
        text = f"reachable again, {trigger.count} of {rule.clear_after} times in a row (was: {level.text})"
        return [Reason(REACH, State.CRITICAL, text, trigger.since, phase=ReasonPhase.RECOVERING)]
    if trigger.on:
        return [Reason(REACH, State.CRITICAL, f"down: {level.text}", trigger.since)]
    if trigger.count:
        return [Reason(REACH, State.CRITICAL, level.text, trigger.since, soft=True)]
    return []


def _probe_reasons(level: RuleState) -> list[Reason]:
    if level.warn.on or level.warn.count:
        return [Reason(PROBE, State.UNKNOWN, level.text, level.warn.since, soft=not level.warn.on)]
    return []


def _metric_reasons(key: str, level: RuleState) -> list[Reason]:
    """Return the problem's confirmed reason, and a soft one if it is about to get worse."""
    metric, name = split_key(key)
    reasons: list[Reason] = []
    counted = level.crit if level.crit.on else level.warn
    build_reason = partial(Reason, metric, text=level.text, value=level.value, object=name, phase=level.phase)
    if level.state is not State.OK:
        reasons.append(build_reason(level.state, since=counted.since))
    for state, trigger in ((State.CRITICAL, level.crit), (level.warn_state, level.warn)):
        if not trigger.on and trigger.count and level.state is not State.CRITICAL:
            reasons.append(build_reason(state, since=trigger.since, soft=True))
            break
    return reasons


@dataclass(frozen=True, slots=True)
class ReasonDetail:
    """A reason with the threshold and sample counts behind it."""

    reason: Reason
    range: Range | None = None
    """The violated threshold; None if the rule has none (reach, flapping)."""
    clear: float | None = None
    """Margin for clearing; None means 5 % of the threshold."""
    count: int = 0
    """Consecutive bad samples for a soft reason; consecutive good samples for a confirmed one."""
    needed: int = 0
    """The `count` at which the state changes."""


def explain_verdict(verdict: Verdict, health: HealthState, rules: Rules) -> Sequence[ReasonDetail]:
    """Return the details of each reason, in order."""
    return tuple(_explain_reason(reason, health, rules) for reason in verdict.reasons)


def _explain_reason(reason: Reason, health: HealthState, rules: Rules) -> ReasonDetail:
    if reason.rule == REACH:
        rule = rules.reach
        return ReasonDetail(
            reason, None, None, health.reach.crit.count, rule.raise_after if reason.soft else rule.clear_after
        )
    if reason.rule == PROBE:
        return ReasonDetail(reason, None, None, health.probe.warn.count, rules.silent_after if reason.soft else 1)
    metric_rule = rules.find(reason.rule, reason.object)
    if metric_rule is None:
        return ReasonDetail(reason)
    level = health.levels.get(reason.key, RuleState())
    critical = reason.state is State.CRITICAL
    trigger = level.crit if critical else level.warn
    return ReasonDetail(
        reason,
        metric_rule.crit if critical else metric_rule.warn,
        metric_rule.clear,
        trigger.count,
        metric_rule.raise_after if reason.soft else metric_rule.clear_after,
    )
