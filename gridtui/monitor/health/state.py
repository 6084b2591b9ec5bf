"""A node's health state between observations, and its JSON form.

Stored state may be old or damaged. Unreadable parts are dropped, because a fresh evaluation is better than a failed check.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import astuple, dataclass, field, replace
from types import MappingProxyType
from typing import Any, SupportsIndex

from ...model import NOTHING, Layer, Mute, MuteKind, Reason, ReasonPhase, State, Verdict, clean, join_key, split_key
from .objects import find_stored_objects
from .old_wording import read_phase

SCHEMA = 1
"""Documents with any other version are ignored."""

FLAP_WINDOW = 21
"""Observations used for flap detection."""


@dataclass(frozen=True, slots=True)
class Trigger:
    """One threshold's on/off state, and the number of consecutive samples that contradict it."""

    on: bool = False
    count: int = 0
    since: float = 0.0
    """Time of the first sample of the run that switched it, or is about to."""


@dataclass(frozen=True, slots=True)
class RuleState:
    warn: Trigger = Trigger()
    crit: Trigger = Trigger()
    missing: int = 0
    """Consecutive samples without the metric."""
    value: float | None = None
    text: str = ""
    last_bad_text: str = ""
    """Text of the last bad sample, while the state is held despite a good one."""
    setup: bool = False
    """For `reach`: the last failure was a setup error."""
    unknown: bool = False
    """For a custom check: `warn` stands for UNKNOWN."""
    phase: ReasonPhase = field(default=ReasonPhase.PRESENT, kw_only=True)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Keep the identity of `INACTIVE` between processes."""
        return "INACTIVE" if self is INACTIVE else object.__reduce_ex__(self, protocol)

    @property
    def is_inactive(self) -> bool:
        """Whether no trigger is on or counting."""
        return not (self.warn.on or self.warn.count or self.crit.on or self.crit.count)

    @property
    def state(self) -> State:
        return State.CRITICAL if self.crit.on else self.warn_state if self.warn.on else State.OK

    @property
    def warn_state(self) -> State:
        return State.UNKNOWN if self.unknown else State.WARNING


INACTIVE = RuleState()
"""The usual state of a rule; shared and compared by identity for speed."""


@dataclass(frozen=True, slots=True)
class Relapses:
    """The recent failures of one problem that ended before they were confirmed."""

    count: int
    since: float
    """When the first one ended."""
    text: str
    """Describes the last one."""
    calm_seconds: float = 0.0
    calm_samples: int = 0
    """Both are counted from the end of the last one."""


@dataclass(frozen=True, slots=True)
class HealthState:
    """One node's verdict and debouncing state. Start with `HealthState.blank(name)`."""

    verdict: Verdict
    time: float = 0.0
    """Time of the last observation; 0 before the first."""
    pace: float = 0.0
    """Estimate of the longest usual interval between observations, in seconds; 0 if unknown."""
    seen: bool = False
    """Whether anything but `Reach.pending` was ever observed."""
    reach: RuleState = INACTIVE
    probe: RuleState = INACTIVE
    levels: Mapping[str, RuleState] = field(default_factory=lambda: NOTHING)
    """By `Reason.key`. Each metric that was ever measured has an entry; an object only while it has a problem."""
    history: tuple[int, ...] = ()
    """`State` values of recent observations, oldest first, for flap detection."""
    limits: Mapping[str, str] = field(default_factory=dict)
    """The thresholds that `levels` was evaluated with, by metric."""
    source_rules: object = field(default=None, compare=False, repr=False)
    """The rules object that `limits` was built from, to avoid rebuilding it for each sample. Not stored."""
    relapses: Mapping[str, Relapses] = field(default_factory=lambda: NOTHING)
    """By `Reason.key`."""
    boot_clock: float = 0.0
    """`Observation.boot_clock` of the last observation."""

    @classmethod
    def blank(cls, node: str, time: float = 0.0) -> HealthState:
        return cls(Verdict(node, State.UNKNOWN, time))

    def to_json(self) -> dict[str, Any]:
        verdict = self.verdict
        return {
            "schema": SCHEMA,
            "node": verdict.node,
            "time": self.time,
            "pace": self.pace,
            "seen": self.seen,
            "state": verdict.state.name,
            "since": verdict.since,
            "layer": verdict.layer.value if verdict.layer else None,
            "flapping": verdict.flapping,
            "maintenance": verdict.maintenance,
            "blamed": verdict.blamed,
            "mute": verdict.mute.kind.value if verdict.mute else None,
            "reasons": [_write_reason(reason) for reason in verdict.reasons],
            "reach": _write_rule(self.reach),
            "probe": _write_rule(self.probe),
            "levels": {name: _write_rule(level) for name, level in self.levels.items()},
            "history": "".join(str(int(state)) for state in self.history),
            "limits": dict(self.limits),
            "relapses": {key: list(astuple(relapses)) for key, relapses in self.relapses.items()},
            "boot_clock": self.boot_clock,
        }

    @classmethod
    def from_json(cls, node: str, document: Any) -> HealthState:
        """Never raises. Damaged parts are dropped; an unusable document gives a blank state."""
        if not isinstance(document, dict) or document.get("schema") != SCHEMA or document.get("node") != node:
            return cls.blank(node)
        since = read_number(document.get("since"))
        time = read_number(document.get("time"))
        state = _read_state(document.get("state"))
        if state is None or since is None or time is None:
            return cls.blank(node)
        levels = _read_dict(document.get("levels"))
        limits = _read_dict(document.get("limits"))
        verdict = Verdict(
            node=node,
            state=state,
            since=since,
            layer=_read_layer(document.get("layer")),
            reasons=_read_reasons(document.get("reasons")),
            flapping=document.get("flapping") is True,
            maintenance=document.get("maintenance") is True,
            blamed=blamed if isinstance(blamed := document.get("blamed"), str) else None,
            mute=_read_mute(node, document.get("mute")),
        )
        return cls(
            verdict=verdict,
            time=time,
            pace=read_number(document.get("pace")) or 0.0,
            seen=document.get("seen") is True,
            # Older versions did not write `setup`.
            reach=_read_rule(document.get("reach"), setup=document.get("layer") == Layer.LOGIN) or INACTIVE,
            probe=_read_rule(document.get("probe")) or INACTIVE,
            levels=MappingProxyType(_read_levels(levels)),
            history=_read_history(document.get("history")),
            limits={str(name): text for name, text in limits.items() if isinstance(text, str)},
            relapses=_read_relapses(_read_dict(document.get("relapses"))),
            boot_clock=read_number(document.get("boot_clock")) or 0.0,
        )


def _write_trigger(trigger: Trigger) -> list[Any]:
    return [trigger.on, trigger.count, trigger.since]


def _read_trigger(item: Any) -> Trigger | None:
    if not isinstance(item, list) or len(item) != 3:
        return None
    on, count, since = item
    since = read_number(since)
    if not isinstance(on, bool) or type(count) is not int or count < 0 or since is None:
        return None
    return Trigger(on, count, since)


def _write_rule(level: RuleState) -> dict[str, Any]:
    # Keeps the file small: a check may read and write 5,000 nodes every minute.
    if level is INACTIVE:
        return {}
    return {
        "warn": _write_trigger(level.warn),
        "crit": _write_trigger(level.crit),
        "missing": level.missing,
        "value": level.value,
        "text": level.text,
        "was": level.last_bad_text,
        "setup": level.setup,
        "unknown": level.unknown,
        "phase": level.phase.value,
    }


def _read_rule(item: Any, setup: bool = False) -> RuleState | None:
    if not isinstance(item, dict):
        return None
    if not item:
        return INACTIVE
    warn = _read_trigger(item.get("warn"))
    crit = _read_trigger(item.get("crit"))
    missing = item.get("missing")
    if warn is None or crit is None or type(missing) is not int or missing < 0:
        return None
    texts = _read_text(item.get("text")), _read_text(item.get("was"))
    flags = item.get("setup", setup) is True, item.get("unknown") is True
    phase = read_phase(item.get("phase"), _read_text(item.get("text")))
    level = RuleState(warn, crit, missing, read_number(item.get("value")), *texts, *flags, phase=phase)
    return INACTIVE if level.is_inactive else level


def _read_levels(entries: dict[str, Any]) -> dict[str, RuleState]:
    levels: dict[str, RuleState] = {}
    for key, entry in entries.items():
        level = _read_rule(entry)
        if level is INACTIVE:
            levels[key] = INACTIVE
        elif level is not None:
            levels.setdefault(split_key(key)[0], INACTIVE)
            levels |= {join_key(key, name): level for name in find_stored_objects(key, level.text)}
    return levels


def _read_relapses(entries: dict[str, Any]) -> dict[str, Relapses]:
    tracked = {}
    for key, entry in entries.items():
        match entry:
            case [int(count), since, str(text), seconds, int(samples)] if read_number(count):
                tracked[clean(key)] = Relapses(
                    count, read_number(since) or 0.0, clean(text), read_number(seconds) or 0.0, samples
                )
    return tracked


def _write_reason(reason: Reason) -> dict[str, Any]:
    return {
        "rule": reason.rule,
        "state": reason.state.name,
        "text": reason.text,
        "since": reason.since,
        "value": reason.value,
        "soft": reason.soft,
        "object": reason.object,
        "phase": reason.phase.value,
    }


def _read_reason(item: Any) -> Reason | None:
    if not isinstance(item, dict):
        return None
    state = _read_state(item.get("state"))
    since = read_number(item.get("since"))
    rule = item.get("rule")
    if state is None or since is None or not isinstance(rule, str):
        return None
    value = read_number(item.get("value"))
    text = _read_text(item.get("text"))
    name = _read_text(item.get("object"))
    phase = read_phase(item.get("phase"), text)
    return Reason(clean(rule), state, text, since, value, item.get("soft") is True, name, phase=phase)


def _read_reasons(items: Any) -> tuple[Reason, ...]:
    return tuple(
        replace(reason, object=reason.object or name)
        for reason in filter(None, map(_read_reason, items if isinstance(items, list) else ()))
        for name in ([""] if reason.object else find_stored_objects(reason.rule, reason.text))
    )


def _read_history(item: Any) -> tuple[int, ...]:
    if not isinstance(item, str) or not set(item) <= set("0123"):
        return ()
    return tuple(int(digit) for digit in item[-FLAP_WINDOW:])


def _read_state(item: Any) -> State | None:
    return State.__members__.get(item) if isinstance(item, str) else None


def _read_layer(item: Any) -> Layer | None:
    return next((layer for layer in Layer if layer == item), None)


def _read_mute(node: str, item: Any) -> Mute | None:
    # Change detection only needs the kind. The details are in alerts.json.
    return next((Mute(kind, node, 0.0) for kind in MuteKind if kind == item), None)


def read_number(item: Any) -> float | None:
    """Return a JSON value as a finite float, or None. Python's parser also accepts NaN, infinities and huge integers."""
    if isinstance(item, bool) or not isinstance(item, int | float):
        return None
    try:
        number = float(item)
    except OverflowError:
        return None
    return number if math.isfinite(number) else None


def _read_dict(item: Any) -> dict[str, Any]:
    return item if isinstance(item, dict) else {}


def _read_text(item: Any) -> str:
    return clean(item) if isinstance(item, str) else ""
