"""Turn observations into verdicts, with debouncing, hysteresis and flap detection.

An *observation* is what was seen of a node at one moment. The *verdict* is the node's state, such as WARNING, with a
*reason* for each problem. A `HealthState` carries the verdict and all counts from one observation to the next.

- A *level* (`RuleState`) is the state of one rule for one *object*, such as the rule `disk` for /boot. It has a warning
  and a critical *trigger*, each of which is on or off. A level without a problem is the shared value `INACTIVE`.
- A trigger switches only after several samples in a row (see `triggers.py`). Until then its reason is *soft*: it is
  shown, but does not affect the state. The first observation counts immediately.
- A node's state is that of its worst trigger. The node *flaps* if that state changes too often.
- A *gap* is a pause between two observations that is so long that the earlier counts no longer mean anything.
- Two levels are about the whole node. `reach` has its critical trigger on while the node is down. `probe` has its
  warning trigger on while a node that is not down delivers no samples.
- A trigger's `count` is the number of samples in a row that contradict it so far.
- A *relapse* is a short failure that ended before it was confirmed (see `relapses.py`).
- The *boot clock* counts the seconds since this machine has booted, and cannot be set. It is 0 if it is unknown.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import pairwise
from types import MappingProxyType

from ...model import NOTHING, Layer, Reach, Reason, ReasonPhase, State, Verdict, clean, join_key, split_key, worst
from ...model.metrics import CHECK, MEASURED_BY_MONITOR, SETTLE_AFTER_BOOT
from .causes import is_answering
from .relapses import list_relapse_reasons, track_relapses
from .rules import FLAPPING, LIVE_COUNT, PROBE, REACH, RUNNING, Rule, Rules
from .state import FLAP_WINDOW, INACTIVE, HealthState, Observation, RuleState, Trigger
from .triggers import SATURATED, update_metrics, update_probe, update_reach

FLAP_START = 30.0
"""The flap rate in percent above which flapping starts: about six changes."""
FLAP_END = 15.0
"""The flap rate below which flapping ends. Icinga 2 uses 30 and 25, but a wider distance is more stable."""
_MIN_GAP = 300.0
"""Seconds; a shorter pause is never a gap."""
_GAP_FACTOR = 5.0
"""A pause of this many usual intervals is a gap."""
_PACE_DECAY = 0.9
"""The factor by which the usual interval (`HealthState.pace`) may shrink with each observation."""
_WORST_FIRST = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK)


def evaluate(health: HealthState, observation: Observation, rules: Rules) -> HealthState:
    """Return the node's next health state, which includes its verdict."""
    return _evaluate_healthy(health, observation, rules) or _evaluate_fully(health, observation, rules)


def _evaluate_healthy(health: HealthState, observation: Observation, rules: Rules) -> HealthState | None:
    """Return the next state of a node that was healthy and still is. Return None if `_evaluate_fully` is needed.

    This is only a shortcut, and gives the same result. It runs for nearly every sample, so it calls few functions and
    reuses the verdict object.
    """
    # The rules must be the same as last time. `source_rules` is the `rules.metrics` of the last evaluation, or None if
    # the state was read from a file.
    verdict = health.verdict
    if health.source_rules is not rules.metrics or verdict.maintenance != rules.maintenance:
        return None

    # The node must have had no trouble lately. Without reasons, all triggers are off and none is counting.
    if verdict.state is not State.OK or verdict.reasons or verdict.mute or verdict.blamed:
        return None
    history = health.history
    if any(history) or health.relapses:  # OK is 0
        return None

    # There must be an earlier observation (otherwise `health.time` is 0), and this one must follow it closely.
    pause = _measure_pause(health, observation.time, observation.boot_clock)
    if not (health.time and 0 <= pause <= _MIN_GAP):
        return None

    # The node must have sent a sample. Then there are more metrics than the ping statistics, `MEASURED_BY_MONITOR`.
    metrics = observation.metrics
    if not observation.reach.up or metrics is None or len(metrics) <= len(MEASURED_BY_MONITOR):
        return None

    # Each value must lie in its zone, where no threshold alerts. Its metric must have a level from an earlier sample.
    levels = health.levels
    get_value = metrics.get
    for metric, (low, high) in rules.zones.items():
        value = get_value(metric)
        if value is not None and not (low <= value <= high and metric in levels):
            return None

    if len(history) < FLAP_WINDOW:
        history = (*history, int(State.OK))
    pace = max(_PACE_DECAY * health.pace, pause)  # the usual interval, as in `_advance_time`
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
    """Return the next state of any node: advance the time, update the triggers, and derive the verdict from them."""
    reach = observation.reach
    now = observation.time or reach.time
    # Measure the pause first, because `_advance_time` overwrites the time of the last observation.
    pause = max(0.0, _measure_pause(health, now, observation.boot_clock))
    was_up = health.seen and health.reach is INACTIVE and health.probe is INACTIVE
    last_up = min(health.time, now) if was_up else 0.0
    health = _reset_changed_rules(health, rules)
    health = _advance_time(health, now, observation.boot_clock)

    if reach.pending and reach.error:  # the node cannot be observed
        return replace(health, verdict=_build_unknown_verdict(health.verdict, reach.error, rules, now))
    if reach.pending and not health.seen:  # the first attempt has not finished
        # Keep the verdict, but without a mute, like every verdict from this module. The monitor adds mutes afterwards.
        return replace(health, verdict=replace(health.verdict, maintenance=rules.maintenance, mute=None))

    health = _apply_observation(health, observation, rules, now, pause, last_up)
    return replace(health, verdict=_build_verdict(health, observation, rules, now), seen=True)


def _apply_observation(
    health: HealthState, observation: Observation, rules: Rules, now: float, pause: float, last_up: float
) -> HealthState:
    """Return the state with updated triggers, relapses and history. Its verdict is still the old one.

    `pause` is the seconds since the previous observation. `last_up` is its time if the node was up, and otherwise 0.
    """
    reach = observation.reach
    # The attempt to reach the node has not finished. `update_probe` counts one more observation without a sample.
    if reach.pending:
        return replace(health, probe=update_probe(health.probe, "not checked in time", rules, now))

    reach_level = update_reach(health.reach, observation, rules.reach, now, is_first=not health.seen, last_up=last_up)
    is_down = reach_level.crit.on

    metrics = observation.metrics
    levels = health.levels
    probe = health.probe
    relapses = health.relapses
    # A node that answers again still counts as down until that is confirmed. Its metrics are ignored until then.
    if reach.up and not is_down and metrics is not None:
        levels = update_metrics(levels, observation, metrics, rules, now)
        counted_levels = NOTHING if observation.is_rebooting else health.levels  # whose end may be a relapse
        relapses = track_relapses(relapses, counted_levels, levels, rules, now, pause)
        # `MEASURED_BY_MONITOR` are the ping statistics. Comparing the lengths first is only faster.
        has_only_pings = len(metrics) <= len(MEASURED_BY_MONITOR) and metrics.keys() <= MEASURED_BY_MONITOR
        is_silent = has_only_pings and not rules.ping_only
        probe = update_probe(probe, "reachable, but sends no samples", rules, now) if is_silent else INACTIVE
    elif observation.has_only_outside_checks and metrics is not None:
        measured = update_metrics(levels, observation, metrics, rules, now)
        levels = _adopt_outside_levels(levels, measured, rules)

    history = _extend_history(health.history, observation, levels)
    return replace(health, reach=reach_level, probe=probe, levels=levels, history=history, relapses=relapses)


def _adopt_outside_levels(
    levels: Mapping[str, RuleState], measured: Mapping[str, RuleState], rules: Rules
) -> Mapping[str, RuleState]:
    """Return the `levels` with those of URL and port checks taken from `measured`."""
    others = {key: level for key, level in levels.items() if not _is_outside_check(key, rules)}
    outside = {key: level for key, level in measured.items() if _is_outside_check(key, rules)}
    return MappingProxyType(others | outside)


def _extend_history(
    history: tuple[int, ...], observation: Observation, levels: Mapping[str, RuleState]
) -> tuple[int, ...]:
    """Return the recent states of a node, for flap detection, with the state of this observation at the end."""
    failed_layer = observation.reach.failed
    is_login_rejected = observation.setup and failed_layer is Layer.LOGIN  # `setup` is an error that the user must fix
    if is_login_rejected:
        # Cron may lack a key that the user has. Their checks then fail and succeed in turn, but the node does not flap.
        return history

    # One failure counts at once. With debouncing, a node that answers every second time would stay healthy.
    if failed_layer:
        state = State.CRITICAL
    else:
        state = worst(*(level.state for level in levels.values() if level is not INACTIVE))
    if observation.is_rebooting and state is not State.OK:
        return history
    history = (*history, int(state))
    return history[-FLAP_WINDOW:]


# ---- verdicts ----


def _build_unknown_verdict(before: Verdict, error: str, rules: Rules, now: float) -> Verdict:
    """Return the verdict for a node that cannot be observed because of `error`."""
    since = before.since if before.state is State.UNKNOWN else now
    reason = Reason(PROBE, State.UNKNOWN, clean(error), since)
    return Verdict(before.node, State.UNKNOWN, since, reasons=(reason,), maintenance=rules.maintenance)


def _build_verdict(health: HealthState, observation: Observation, rules: Rules, now: float) -> Verdict:
    """Derive a new verdict from the updated triggers of `health`, which still has the previous verdict.

    `reach` is what the latest observation has found, whereas `health.reach` is the debounced level.
    """
    reach = observation.reach
    before = health.verdict
    is_down = health.reach.crit.on
    flaps = rules.flapping and is_flapping(health.history, before.flapping)

    reasons = _list_reach_reasons(health.reach, reach, rules.reach, now)
    # A node that is down cannot send samples, so it gets no reason for missing samples. The exception is a check that
    # has not finished in time (`pending`).
    if health.probe is not INACTIVE and (not is_down or reach.pending):
        reasons += _list_probe_reasons(health.probe)
    for key, level in health.levels.items():
        if level is INACTIVE:
            continue
        # The other metrics of a node that is down are out of date.
        is_tested_anyway = observation.has_only_outside_checks and _is_outside_check(key, rules)
        if not is_down or is_tested_anyway:
            reasons += _list_metric_reasons(key, level)
        elif observation.keeps_problems:
            reasons += _list_earlier_reasons(key, level)
    if not is_down:
        reasons += list_relapse_reasons(health.relapses)
    if flaps:
        reasons.append(_build_flapping_reason(health.history, before, now))
    reasons.sort(key=rank_reason)

    state = worst(*(reason.state for reason in reasons if not reason.soft))
    since = before.since if health.seen and state is before.state else now
    failed_layer = None
    if is_down:
        failed_layer = reach.failed or before.layer  # a node that answers again counts as down until that is confirmed
    return Verdict(
        before.node,
        state,
        since,
        layer=failed_layer,
        reasons=tuple(reasons),
        flapping=flaps,
        maintenance=rules.maintenance,
        tested_keys=_list_tested_keys(observation, rules),
    )


def _list_tested_keys(observation: Observation, rules: Rules) -> frozenset[str]:
    """Return `Verdict.tested_keys`."""
    if not observation.has_only_outside_checks:
        return frozenset()
    check_keys = [join_key(CHECK, check.name) for check in rules.checks]
    return frozenset(key for key in (*check_keys, *(observation.metrics or ())) if _is_outside_check(key, rules))


def _list_reach_reasons(level: RuleState, reach: Reach, rule: Rule, now: float) -> list[Reason]:
    """Return the reason why a node is down, is coming back or may be down. The list is empty if it is up."""
    trigger = level.crit
    if trigger.on and reach.up:
        text = f"reachable again, {trigger.count} of {rule.clear_after} times in a row (was: {level.text})"
        return [Reason(REACH, State.CRITICAL, text, trigger.since, phase=ReasonPhase.RECOVERING)]
    if trigger.on:
        incident = RUNNING if _is_running(reach, now) else ""
        return [Reason(REACH, State.CRITICAL, f"down: {level.text}", trigger.since, incident=incident)]
    if trigger.count:  # it has failed, but too few times to count as down
        return [Reason(REACH, State.CRITICAL, level.text, trigger.since, soft=True)]
    return []


def _is_running(reach: Reach, now: float) -> bool:
    """Whether a node that is down has been turning us away for longer than a boot explains."""
    return is_answering(reach) and now - reach.time > SETTLE_AFTER_BOOT


def _list_probe_reasons(level: RuleState) -> list[Reason]:
    """Return the reason for a node that delivers no samples. The list is empty if it delivers them."""
    if level.warn.on or level.warn.count:
        return [Reason(PROBE, State.UNKNOWN, level.text, level.warn.since, soft=not level.warn.on)]
    return []


def _list_metric_reasons(key: str, level: RuleState) -> list[Reason]:
    """Return the confirmed reason of a problem, if it has one, and a soft reason if it is about to get worse.

    `key` names the problem, such as `disk:/boot`. `level.warn_state` is WARNING, or UNKNOWN for a custom check that
    reports that.
    """
    metric, name = split_key(key)
    build_reason = partial(
        Reason, metric, text=level.text, value=level.value, object=name, phase=level.phase, incident=level.incident
    )
    if level.crit.on:
        return [build_reason(State.CRITICAL, since=level.crit.since)]

    reasons = []
    if level.warn.on:
        reasons.append(build_reason(level.warn_state, since=level.warn.since))
    if level.crit.count:
        reasons.append(build_reason(State.CRITICAL, since=level.crit.since, soft=True))
    elif level.warn.count and not level.warn.on:
        reasons.append(build_reason(level.warn_state, since=level.warn.since, soft=True))
    return reasons


def _list_earlier_reasons(key: str, level: RuleState) -> list[Reason]:
    """Return the reason of a problem that the latest sample has confirmed, unless a gap has followed that."""
    if level.missing or level.phase is ReasonPhase.RECOVERING:
        return []
    reasons = _list_metric_reasons(key, level)
    return [replace(reason, text=f"{reason.text} (when last measured)") for reason in reasons if not reason.soft]


def rank_reason(reason: Reason) -> tuple[bool, int, bool, float]:
    """Return a sort key: confirmed before soft, worst first, measured before remembered, and then oldest first."""
    is_only_remembered = reason.phase is ReasonPhase.UNMEASURED
    return (reason.soft, _WORST_FIRST.index(reason.state), is_only_remembered, reason.since)


def has_changed(before: Verdict | None, after: Verdict) -> bool:
    """Whether the state, layer, confirmed reasons, blame or muting changed.

    A node is *blamed* on the gateway or controller whose failure makes it unreachable. While a node flaps, only the
    start or end of blame or muting counts. A first verdict (`before` is None) is a change unless it is OK.
    """
    if before is None:
        return after.state is not State.OK
    if before is after:
        return False
    if before.flapping and after.flapping:
        was_blamed = before.blamed is not None
        is_blamed = after.blamed is not None
        return is_muted(before) != is_muted(after) or was_blamed != is_blamed
    return _summarise_verdict(before) != _summarise_verdict(after)


def _summarise_verdict(verdict: Verdict) -> tuple[object, ...]:
    """Return those parts of a verdict in which a difference counts as a change."""
    confirmed = frozenset((reason.key, reason.state) for reason in verdict.reasons if not reason.soft)
    return (verdict.state, verdict.layer, confirmed, verdict.flapping, is_muted(verdict), verdict.blamed)


def is_muted(verdict: Verdict) -> bool:
    """Whether the node has an alert that is muted. A healthy node has none, so muting it is not a change."""
    has_mute = verdict.maintenance or verdict.mute is not None
    return has_mute and verdict.state is not State.OK


# ---- flapping ----


def is_flapping(history: Sequence[int], before: bool) -> bool:
    """Whether a node's state changes too often. `before` says whether it was flapping at the previous observation."""
    if len(set(history)) < 2:
        return False  # the state has never changed
    rate = _compute_flap_rate(history)
    return rate >= FLAP_END if before else rate > FLAP_START


def _compute_flap_rate(history: Sequence[int]) -> float:
    """Return the weighted percentage of state changes in the last 21 observations.

    Weights run from 0.8 (oldest) to 1.2 (newest), as in "Detection and Handling of State Flapping" in the Nagios Core
    manual.
    """
    steps = FLAP_WINDOW - 1  # from one observation to the next
    recent = history[-FLAP_WINDOW:]
    first_step = FLAP_WINDOW - len(recent)  # a short history fills only the newest steps
    weighted_changes = 0.0
    for step, (before, after) in enumerate(pairwise(recent), start=first_step):
        if before != after:
            weighted_changes += 0.8 + 0.4 * step / (steps - 1)
    return 100.0 * weighted_changes / steps


def _build_flapping_reason(history: Sequence[int], before: Verdict, now: float) -> Reason:
    """Return the reason for a node that flaps. It keeps the start time that it had in the verdict `before`."""
    earlier_starts = [reason.since for reason in before.reasons if reason.key == FLAPPING]
    since = earlier_starts[0] if earlier_starts else now
    changes = sum(state != next_state for state, next_state in pairwise(history))
    text = f"flapping: {changes} changes in {len(history)} observations"
    return Reason(FLAPPING, State.WARNING, text, since, value=float(changes))


# ---- time ----


def _measure_pause(health: HealthState, now: float, boot_clock: float) -> float:
    """Return the seconds since the last observation.

    A forward jump of the wall clock (`now`) does not count, because the boot clock does not show it. The result is
    negative if the wall clock was set back.
    """
    pause = now - health.time
    is_boot_clock_usable = 0 < health.boot_clock <= boot_clock  # not if it is unknown, or this machine has rebooted
    if is_boot_clock_usable:
        return min(pause, boot_clock - health.boot_clock)
    return pause


def _advance_time(health: HealthState, now: float, boot_clock: float) -> HealthState:
    """Return the state with its time set to `now`, handling clock jumps and long pauses.

    This also updates `pace`, the usual interval between observations. It follows a longer interval at once, and a
    shorter one only slowly.
    """
    if not health.time:  # the first observation
        return replace(health, time=now, boot_clock=boot_clock, verdict=replace(health.verdict, since=now))

    pause = _measure_pause(health, now, boot_clock)
    if pause < 0:  # the clock was set back
        return _clamp_times(replace(health, time=now, boot_clock=boot_clock), now)

    is_gap = pause > max(_GAP_FACTOR * health.pace, _MIN_GAP)
    # After a gap, the usual interval becomes a quarter of it, so that the same pause is no gap the next time. A check
    # that moves from every minute to daily thus resets its counts only once.
    interval = pause / 4 if is_gap else pause
    pace = max(_PACE_DECAY * health.pace, interval)
    health = replace(health, time=now, boot_clock=boot_clock, pace=pace)
    return _reset_after_gap(health) if is_gap else health


def _clamp_times(health: HealthState, now: float) -> HealthState:
    """Return the state with every start time that lies in the future set to `now`."""

    def clamp_level(level: RuleState) -> RuleState:
        if level is INACTIVE:
            return INACTIVE
        return replace(
            level,
            warn=replace(level.warn, since=min(level.warn.since, now)),
            crit=replace(level.crit, since=min(level.crit.since, now)),
        )

    verdict = health.verdict
    reasons = tuple(replace(reason, since=min(reason.since, now)) for reason in verdict.reasons)
    return replace(
        health,
        verdict=replace(verdict, since=min(verdict.since, now), reasons=reasons),
        reach=clamp_level(health.reach),
        probe=clamp_level(health.probe),
        levels=MappingProxyType({key: clamp_level(level) for key, level in health.levels.items()}),
        relapses={key: replace(old, since=min(old.since, now)) for key, old in health.relapses.items()},
    )


def _reset_after_gap(health: HealthState) -> HealthState:
    """After a gap, restart all counts. Earlier problems persist only if the next sample confirms them."""

    def reset_trigger(trigger: Trigger) -> Trigger:
        # With a saturated count, one good sample switches the trigger off.
        return replace(trigger, count=SATURATED if trigger.on else 0)

    def reset_level(level: RuleState) -> RuleState:
        if level.state is State.OK:
            return INACTIVE  # the problem was not confirmed
        # `missing` counts the samples without this metric. Some problems end after enough of them; now one is enough.
        return replace(level, warn=reset_trigger(level.warn), crit=reset_trigger(level.crit), missing=SATURATED)

    return replace(
        health,
        history=(),
        relapses=NOTHING,
        reach=reset_level(health.reach),
        probe=reset_level(health.probe),
        levels=MappingProxyType({key: reset_level(level) for key, level in health.levels.items()}),
    )


# ---- changes between observations ----


def _reset_changed_rules(health: HealthState, rules: Rules) -> HealthState:
    """Drop the levels of rules that were removed or changed, so that new thresholds apply immediately."""
    if health.source_rules is rules.metrics:
        return health  # the state was evaluated with these very rules

    # `rules.limits` has the current thresholds of each metric as text, such as `90/95`, and `health.limits` has the old
    # ones. A level is kept if they are equal, or if the old ones are unknown.
    kept_levels = {}
    for key, level in health.levels.items():
        metric, name = split_key(key)
        if metric not in rules.limits:  # the rule was removed
            continue
        if metric == CHECK and name and rules.is_off(key):  # its absence would look like a recovery
            continue
        old_limits = health.limits.get(metric)
        if old_limits is None or old_limits == rules.limits[metric]:
            kept_levels[key] = level
    return replace(health, levels=MappingProxyType(kept_levels), limits=rules.limits, source_rules=rules.metrics)


def resume(health: HealthState, rules: Rules, now: float, boot_clock: float = 0.0) -> HealthState:
    """Prepare a remembered state for a monitor that starts: the first value of each metric counts at once.

    That does not apply to a rule that needs more bad samples in a row than the default, `LIVE_COUNT`. Otherwise, each
    start would confirm the peaks that its user wants to ignore. Nor does one good answer end the problem of a URL or
    port, whose service may crash again.
    """
    health = _reset_changed_rules(health, rules)
    health = _advance_time(health, now, boot_clock)

    # A metric without a level looks as if it was never measured, so its first value counts at once. Therefore only two
    # kinds of metrics keep their levels: metrics with a problem, and metrics whose rule needs more than `LIVE_COUNT`.
    kept_metrics = {split_key(key)[0] for key, level in health.levels.items() if level is not INACTIVE}
    for rule in (*rules.metrics.values(), *rules.objects.values()):
        if rule.raise_after > LIVE_COUNT:
            kept_metrics.add(rule.metric)

    # Raise the counts of the problems that are kept, so that the next sample can confirm or end them.
    levels = {}
    for key, level in health.levels.items():
        metric, _ = split_key(key)
        if metric not in kept_metrics:
            continue
        is_outside_problem = level.state is not State.OK and _is_outside_check(key, rules)
        if level is INACTIVE or is_outside_problem:
            levels[key] = level
        else:
            levels[key] = replace(level, warn=_prime_trigger(level.warn), crit=_prime_trigger(level.crit))
    return replace(health, levels=MappingProxyType(levels))


def _is_outside_check(key: str, rules: Rules) -> bool:
    """Whether a problem is that of a URL or port, such as `check:wiki` or `check.wiki.time`."""
    check = rules.find_check(key)
    return check is not None and check.target is not None


def _prime_trigger(trigger: Trigger) -> Trigger:
    """Raise the count of a trigger that is on or counting, so that by default one more sample can switch it."""
    if trigger.on or trigger.count:
        return replace(trigger, count=max(trigger.count, LIVE_COUNT - 1))
    return trigger


def drop_unmeasured(health: HealthState, keys: Container[str]) -> HealthState:
    """End the problems in `keys`, if they are no longer measured. The verdict follows at the next observation."""
    # `missing` counts the latest samples in a row that had no value for the level.
    levels = {key: level for key, level in health.levels.items() if not (level.missing and key in keys)}
    if len(levels) == len(health.levels):
        return health
    return replace(health, levels=MappingProxyType(levels))
