"""Apply one observation to the triggers of a node's rules.

An *object* is one of the things that a rule watches: a file system, sensor, unit and so on. Its name is '' if the rule
is about the whole node. A *level* (`RuleState`) is the state of one rule for one object, and is stored under a key such
as `mem` or `disk:/boot`. A level without a problem is the shared value `INACTIVE`.

A level has a warning and a critical *trigger*. A trigger turns on after `raise_after` samples in a row beyond its
threshold, which *confirms* the problem. It turns off after `clear_after` samples in a row that clear the threshold by a
margin. Its `count` is the number of samples in a row that contradict it so far. The first sample counts immediately.

A *blind spot* is something that a rule should watch but cannot see, for example because a tool fails.

A *reading* is the value of one object in one sample. `parts` are the detailed results of a sample, by name. A level's
`missing` counts the latest samples in a row that had no value for it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from types import MappingProxyType

from ...model import LOGIN_LAYERS, NETWORK_LAYERS, Layer, Reading, ReasonPhase, State, join_key, split_key
from ...model.metrics import CHECK
from .messages import NOT_MEASURED, describe_outage, describe_recovery, describe_violation, get_clock_error
from .objects import is_fine_when_absent, read_objects
from .pools import list_covered
from .relapses import FAULT_RULES
from .rules import LIVE_COUNT, PROBE, Range, Rule, Rules
from .state import INACTIVE, Observation, Onset, RuleState, Trigger

SATURATED = 1000
"""A count that satisfies any rule. After a long pause between observations, a trigger that is on gets this count."""
_INTERMITTENT = ("loss", "rtt", "jitter", "users.idle", "posture.")
"""Prefixes of the metrics that healthy nodes lack at times. Only their alerts end when they disappear."""
_DAMAGE_RULES = ("fs.errors", "pool.state", "raid.state", "smart.state")
"""The rules about damaged storage. Unmounting or losing it repairs nothing, so one sighting before that is enough."""


def _update_trigger(trigger: Trigger | None, is_bad: bool, rule: Rule, now: float) -> Trigger:
    """Return a trigger after one more good or bad sample. `trigger` is None if this is the first sample."""
    if trigger is None:
        return Trigger(on=is_bad, count=0, since=now)
    if is_bad == trigger.on:
        # The sample agrees with the trigger, which ends any row of samples that contradict it.
        return replace(trigger, count=0) if trigger.count else trigger

    count = trigger.count + 1
    if is_bad:
        since = now if count == 1 else trigger.since  # the time of the first bad sample
        if count >= rule.raise_after:
            return Trigger(on=True, count=0, since=since)
        return Trigger(on=False, count=count, since=since)

    if count >= rule.clear_after:
        return Trigger(on=False, count=0, since=now)
    return replace(trigger, count=count)


def update_reach(
    old: RuleState, observation: Observation, rule: Rule, now: float, is_first: bool, last_up: float
) -> RuleState:
    """Return the next level of the rule `reach`. Its critical trigger is on while the node counts as down.

    `is_first` says that this is the node's first observation, which counts at once. `last_up` is the time of the
    previous observation if that found the node up, and otherwise 0.
    """
    reach = observation.reach
    has_failed = reach.failed is not None
    if old.setup:  # the last failure was one that the user must fix, such as a rejected login
        rule = replace(rule, clear_after=1)  # one success shows that it is fixed

    crit = _update_trigger(None if is_first else old.crit, has_failed, rule, now)
    if not (crit.on or crit.count):
        return INACTIVE
    if reach.failed:
        has_answered_in_between = old.crit.on and 0 < old.crit.count < SATURATED  # a pause saturates the count
        was_running = old.onset is not None and old.onset.layer in LOGIN_LAYERS
        has_stopped_running = was_running and reach.failed in NETWORK_LAYERS
        if has_answered_in_between or has_stopped_running:  # the alert goes on, but for another outage
            crit = replace(crit, since=now)
        onset = _update_onset(old.onset, reach.failed, last_up, observation.last_reply, now)
        return RuleState(crit=crit, text=describe_outage(reach), setup=observation.setup, onset=onset)
    return replace(old, crit=crit)  # it answers again, but that is not confirmed yet


def _update_onset(old: Onset | None, layer: Layer, last_up: float, last_reply: float, now: float) -> Onset:
    """Return the onset of an outage after one more failure."""
    onset = old or Onset(last_up, now, layer)
    if onset.layer is not layer:  # a gateway may lose its sshd long before it stops forwarding
        onset = replace(onset, first_down=now, layer=layer)
    is_silent = layer is Layer.ICMP
    last_answer = max(onset.last_answer, last_reply) if is_silent else now
    return replace(onset, last_answer=min(last_answer, now))  # `min` is for a clock that was set back


def update_probe(old: RuleState, problem: str, rules: Rules, now: float) -> RuleState:
    """Return the next level of the rule `probe`, after an observation without a sample. `problem` describes that.

    Even the first such observation does not count at once, because the first sample may still be on its way.
    """
    rule = Rule(PROBE, raise_after=rules.silent_after)
    warn = _update_trigger(old.warn, is_bad=True, rule=rule, now=now)
    return RuleState(warn=warn, text=problem)


def update_metrics(
    old_levels: Mapping[str, RuleState],
    observation: Observation,
    metrics: Mapping[str, float],
    rules: Rules,
    now: float,
) -> Mapping[str, RuleState]:
    """Return the levels of all metrics after one more sample.

    Each metric that was ever measured keeps an entry, so that a value that returns, or a new object, does not count as
    a first sample. An object has an entry only while it has a problem.
    """
    problems: dict[str, dict[str, RuleState]] = {}  # by metric and object
    for key, level in old_levels.items():
        if level is not INACTIVE:
            metric, name = split_key(key)
            problems.setdefault(metric, {})[name] = level

    levels: dict[str, RuleState] = {}
    for metric, (low, high) in rules.zones.items():  # a zone is the interval in which no threshold alerts
        value = metrics.get(metric)
        if value is not None and low <= value <= high and metric not in problems:
            levels[metric] = INACTIVE  # the usual case: it was fine, and still is
            continue

        if value is not None and not _is_usable(metric, value):
            value = None
        was_measured = metric in old_levels
        if value is not None or was_measured:
            levels[metric] = INACTIVE  # the metric's own entry; a problem of the whole node overwrites it below
            old_problems = problems.get(metric, {})
            levels |= _update_objects(metric, value, old_problems, was_measured, observation, rules, now)
    return MappingProxyType(levels)


def list_ending_metrics(levels: Mapping[str, RuleState], rules: Rules) -> list[str]:
    """Return the metrics of the problems that one more good sample would end, or would make less severe."""
    metrics = []
    for key, level in levels.items():
        if level.phase is not ReasonPhase.RECOVERING:
            continue
        metric, name = split_key(key)
        rule = rules.find(metric, name)
        counts = [trigger.count for trigger in (level.warn, level.crit) if trigger.on]
        good_samples = max(counts, default=0)
        if rule is not None and good_samples + 1 >= rule.clear_after:
            metrics.append(metric)
    return metrics


def _is_usable(metric: str, value: float) -> bool:
    """Whether a value says anything about the node's health."""
    if metric == "loss" and value >= 100:
        return False  # on a reachable node, this means that ICMP is filtered
    return math.isfinite(value)


def _update_objects(
    metric: str,
    value: float | None,
    old_problems: Mapping[str, RuleState],
    was_measured: bool,
    observation: Observation,
    rules: Rules,
    now: float,
) -> dict[str, RuleState]:
    """Return the levels, by key, of those objects of one metric that have a problem after this sample.

    `value` is None if the sample lacks the metric. `old_problems` has the previous levels by object, without the
    inactive ones. `was_measured` says whether any earlier sample had the metric.
    """
    readings: Mapping[str, Reading] = {}
    if value is not None:
        # systemd stops listing a failed unit while it runs again. `read_objects` reports it if it is in `failing`.
        # `failing` has all old problems except the recovering ones, which were measured and have a `last_bad_text`.
        failing = {name for name, level in old_problems.items() if level.missing or not level.last_bad_text}
        readings = read_objects(
            metric, value, observation.parts, is_watched=partial(rules.find, metric), failing=failing
        )
        # Another alert speaks for a covered object, so it gets no new one. One that it already has runs its course.
        covered = set(list_covered(metric, observation.parts, rules)).difference(old_problems)
        readings = {name: reading for name, reading in readings.items() if name not in covered}

    levels = {}
    for name in {**old_problems, **readings}:  # each name once
        rule = rules.find(metric, name)
        if rule is None:
            continue  # the object has no thresholds
        # One good value is enough if it was measured after an action on the node, or if a removed object is back.
        was_removed = old_problems.get(name, INACTIVE).phase is ReasonPhase.REMOVED
        # But a unit that runs just after its restart may crash again in a moment.
        shows_repair = metric in observation.rechecked and metric != "units.failed"
        if shows_repair or was_removed:
            rule = replace(rule, clear_after=1)

        reading = readings.get(name)
        if reading is None and value is not None and _is_absent_and_fine(metric, name, observation):
            reading = Reading(0.0)  # counts as a good sample

        if reading is None or math.isnan(reading.value):
            level = _update_unmeasured(old_problems.get(name, INACTIVE), metric, name, observation, rules)
        else:
            old = old_problems.get(name, INACTIVE if was_measured else None)
            if old and metric == "units.restarts":
                reading = _keep_crash_loop(old, reading)
            level = _update_measured(old, rule, reading, observation, now)
        if level is not INACTIVE:
            levels[join_key(metric, name)] = level

    had_problem = any(level.state is not State.OK for level in old_problems.values())
    has_problem = any(level.state is not State.OK for level in levels.values())
    if had_problem and not has_problem:
        return {key: _confirm_successor(key, level, rules) for key, level in levels.items()}
    return levels


def _keep_crash_loop(old: RuleState, reading: Reading) -> Reading:
    """Return a service's reading with its earlier count of restarts, if a restart by hand has reset that.

    The problem then lasts as long as the probe lists the service, which is until it has run for some minutes.
    """
    is_listed = bool(reading.text)
    if is_listed and old.value is not None and reading.value < old.value:
        return replace(reading, value=old.value)
    return reading


def _confirm_successor(key: str, level: RuleState, rules: Rules) -> RuleState:
    """Confirm the problem of an object that is failing when the last other object of its metric recovers.

    Otherwise the node would recover for a few samples, as when one failed unit has replaced another during a pause.
    """
    rule = rules.find(*split_key(key))
    if rule is None or rule.raise_after > LIVE_COUNT:  # its user wants to ignore peaks
        return level
    return replace(level, warn=_confirm_trigger(level.warn), crit=_confirm_trigger(level.crit))


def _is_absent_and_fine(metric: str, name: str, observation: Observation) -> bool:
    """Whether an object without a reading has no problem, like a unit that has left the list of failed units."""
    if not name:
        return True  # the metric was measured, and has no reading for the whole node because it reports single objects
    if not is_fine_when_absent(metric, name):
        return False

    # The object may be absent only because it cannot be seen. A spot for `disk` also hides it from `disk.inodes`.
    spots = observation.parts.get("blind_spots", ())
    is_hidden = any(spot.object == name and metric.startswith(spot.rule) for spot in spots)
    return not is_hidden


# ---- an object without a value ----


def _update_unmeasured(old: RuleState, metric: str, name: str, observation: Observation, rules: Rules) -> RuleState:
    """Return the next level of an object for which the sample has no value.

    A confirmed problem stays, because the fault may be the reason why it cannot be measured. An unconfirmed one, or one
    of an `_INTERMITTENT` metric, ends after `rules.quiet_after` such samples. Damage and hidden faults are confirmed.
    """
    if old is INACTIVE or observation.is_partial:  # in a partial sample, the value may still be on its way
        return old
    if old.phase is ReasonPhase.RECOVERING and metric.startswith(f"{CHECK}."):
        return INACTIVE  # such as a renewed certificate; if the service has failed since, its check alerts
    if metric in _DAMAGE_RULES or _is_in_blind_spot(metric, name, observation):
        # No sample can refute the problem now, so it counts.
        old = replace(old, warn=_confirm_trigger(old.warn), crit=_confirm_trigger(old.crit))

    missing = old.missing + 1
    # The state is OK as long as no trigger is on, which means that the problem is unconfirmed.
    may_end = old.state is State.OK or metric.startswith(_INTERMITTENT)
    if may_end and missing >= rules.quiet_after:
        return INACTIVE

    last_bad_text = old.last_bad_text or old.text
    text = old.text
    if old.phase is not ReasonPhase.UNMEASURED:
        remark = ", but fine the last time" if old.phase is ReasonPhase.RECOVERING else ""
        text = f"{NOT_MEASURED}{remark} (was: {last_bad_text})"
    return replace(
        old, missing=min(missing, SATURATED), last_bad_text=last_bad_text, text=text, phase=ReasonPhase.UNMEASURED
    )


def _is_in_blind_spot(metric: str, name: str, observation: Observation) -> bool:
    """Whether a fault of this object cannot be seen, because the tool that shows it fails."""
    if metric not in FAULT_RULES:
        return False  # a peak of a temperature, for example, is no fault
    spots = observation.parts.get("blind_spots", ())
    return any(spot.rule == metric and spot.object in ("", name) for spot in spots)  # '' may be any object


def _confirm_trigger(trigger: Trigger) -> Trigger:
    """Switch a trigger on if it is counting bad samples."""
    if trigger.count and not trigger.on:
        return Trigger(on=True, count=0, since=trigger.since)
    return trigger


# ---- an object with a value ----


def _update_measured(
    old: RuleState | None, rule: Rule, reading: Reading, observation: Observation, now: float
) -> RuleState:
    """Return the next level of an object that has a reading. `old` is None if this is the metric's first sample.

    The value updates both triggers. The level is then inactive, or is recovering, or describes the current violation.
    """
    value = reading.value
    # A custom check that reports UNKNOWN uses the warning trigger, and its level is marked as `unknown`.
    is_unknown = rule.metric == CHECK and value == State.UNKNOWN  # the value of a custom check is its exit status
    compared_value = value
    if is_unknown:
        compared_value = State.WARNING
    elif rule.metric == "clock":
        compared_value = _subtract_error(value, get_clock_error(observation.parts))

    violates_warn = rule.warn is not None and rule.warn.alerts(compared_value)
    violates_crit = rule.crit is not None and rule.crit.alerts(compared_value)
    is_acceptable = not (violates_warn or violates_crit)
    if is_acceptable and (old is None or old is INACTIVE):
        return INACTIVE

    warn = _apply_threshold(old.warn if old else None, rule.warn, compared_value, rule, now)
    crit = _apply_threshold(old.crit if old else None, rule.crit, compared_value, rule, now)
    if not (warn.on or warn.count or crit.on or crit.count):
        return INACTIVE

    # A fault is either present or not, and its value means nothing to the user. Examples are a failed unit and a broken
    # RAID. The part "readings" of a sample has an entry for each other rule of this kind, such as `raid.state`.
    has_readings = rule.metric in observation.parts.get("readings", ())
    is_fault = has_readings or rule.metric in ("units.failed", "packages.broken")
    if is_fault:
        is_recovering = (crit.on or warn.on) and is_acceptable
    elif crit.on:
        is_recovering = not violates_crit
    else:
        is_recovering = warn.on and not violates_warn
    if old and is_recovering:  # a trigger is still on, but this value no longer violates it
        return _build_recovering_level(old, warn, crit, rule, value, is_fault)

    if old and crit.count and not crit.on:
        # Suppose that a custom check goes from UNKNOWN to CRITICAL. Until CRITICAL is confirmed, only the warning
        # trigger is on. The check must then still show as UNKNOWN, and not as a WARNING.
        is_unknown = old.unknown
    text = reading.text or describe_violation(rule.metric, value, parts=observation.parts)
    phase = ReasonPhase.REMOVED if reading.is_removed else ReasonPhase.PRESENT
    return RuleState(warn, crit, value=value, text=text, unknown=is_unknown, phase=phase, incident=reading.incident)


def _subtract_error(offset: float, error: float) -> float:
    """Return the part of a clock's offset that exceeds the error of its measurement, with the same sign."""
    return math.copysign(max(0.0, abs(offset) - error), offset)


def _apply_threshold(trigger: Trigger | None, limit: Range | None, value: float, rule: Rule, now: float) -> Trigger:
    """Compare a value with one threshold of a rule, and return the next state of that threshold's trigger."""
    if limit is None:
        return Trigger()
    # A trigger that is on stays on until the value has recovered by a margin, except after a long pause.
    needs_margin = trigger is not None and trigger.on and trigger.count < SATURATED
    is_bad = not limit.clears(value, rule.clear) if needs_margin else limit.alerts(value)
    return _update_trigger(trigger, is_bad, rule, now)


def _build_recovering_level(
    old: RuleState, warn: Trigger, crit: Trigger, rule: Rule, value: float, is_fault: bool
) -> RuleState:
    """Return the level of a problem whose trigger is still on, although the value no longer violates its threshold.

    `warn` and `crit` are the updated triggers. With `is_fault`, the text omits the value, as for a failed unit.
    """
    good_samples = crit.count if crit.on else warn.count  # 0 while the value is within the margin
    last_bad_text = old.last_bad_text or old.text
    shown_value = None if is_fault else value
    return RuleState(
        warn,
        crit,
        value=value,
        text=describe_recovery(rule.metric, shown_value, last_bad_text, good_samples, rule.clear_after),
        last_bad_text=last_bad_text,
        unknown=old.unknown,
        phase=ReasonPhase.RECOVERING if good_samples else ReasonPhase.PRESENT,
    )
