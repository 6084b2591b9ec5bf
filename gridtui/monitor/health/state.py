"""An observation of a node, the health state that is kept between observations, and that state's JSON form.

A *level* (`RuleState`) is the state of one rule for one object, such as the rule `disk` for /boot. Its *key* is
`disk:/boot`, or just the rule's name if there is no object. `clean` sanitises a text for display.

Stored state may be old or damaged. Unreadable parts are dropped, because a fresh evaluation is better than a failed
check. So the `_read_…` functions take any JSON value, and return None or an empty value if it is invalid.
"""

from __future__ import annotations

import math
from collections.abc import Container, Mapping
from dataclasses import astuple, dataclass, field, replace
from types import MappingProxyType
from typing import Any, SupportsIndex

from ...model import (
    NOTHING,
    Layer,
    Mute,
    MuteKind,
    Reach,
    Reason,
    ReasonPhase,
    State,
    Verdict,
    clean,
    join_key,
    split_key,
)
from .objects import find_stored_objects
from .old_wording import read_phase

SCHEMA = 1
"""Documents with any other version are ignored."""

FLAP_WINDOW = 21
"""Observations used for flap detection."""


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
    """The metrics that were measured again after an action on the node.

    One good value is enough to clear their rules, except for `units.failed`. Margins still apply.
    """
    is_partial: bool = False
    """Whether some measurements are still on their way. Their problems stay as they are."""
    boot_clock: float = 0.0
    """Seconds on the controller's clock that nobody can set; 0 if unknown. It tells a jump of `time` from a pause."""
    last_reply: float = 0.0
    """When a monitor has last got a reply to a ping; 0 if that is unknown."""
    is_rebooting: bool = field(default=False, kw_only=True)
    """Whether a planned reboot of the node, or of a parent, explains failures. They then do not count as flapping."""
    has_only_outside_checks: bool = field(default=False, kw_only=True)
    """Whether the node runs but has not let us in, so that `metrics` and `parts` are those of its URLs and ports."""
    keeps_problems: bool = field(default=False, kw_only=True)
    """Whether only a reboot that is still to come keeps us out. The node's confirmed problems then stay in view."""


@dataclass(frozen=True, slots=True)
class Trigger:
    """One threshold's on/off state, and the number of consecutive samples that contradict it."""

    on: bool = False
    count: int = 0
    since: float = 0.0
    """Time of the first sample of the run that switched it, or is about to."""


@dataclass(frozen=True, slots=True)
class Onset:
    """The two observations between which a node went down."""

    last_up: float
    """When it was last seen up; 0 if that is unknown."""
    first_down: float
    """When it was first seen to fail at `layer`."""
    layer: Layer
    last_answer: float = 0.0
    """When it last showed any sign of life, such as a reply to a ping or a refused login; 0 if that is unknown."""


@dataclass(frozen=True, slots=True)
class RuleState:
    """The state of one rule for one object: its two triggers, and what the latest sample showed."""

    warn: Trigger = Trigger()
    crit: Trigger = Trigger()
    missing: int = 0
    """Consecutive samples without the metric."""
    value: float | None = None
    text: str = ""
    """Describes the problem, such as `/ is 96 % full`."""
    last_bad_text: str = ""
    """Text of the last bad sample, while the state is held despite a good one."""
    setup: bool = False
    """For `reach`: the last failure was a setup error."""
    unknown: bool = False
    """For a custom check: `warn` stands for UNKNOWN."""
    phase: ReasonPhase = field(default=ReasonPhase.PRESENT, kw_only=True)
    incident: str = field(default="", kw_only=True)
    """See `Reading.incident`."""
    onset: Onset | None = field(default=None, kw_only=True)
    """For `reach`."""

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Tell pickle to send `INACTIVE` by its name, so that `is INACTIVE` also works in the receiving process."""
        if self is INACTIVE:
            return "INACTIVE"
        return object.__reduce_ex__(self, protocol)

    @property
    def is_inactive(self) -> bool:
        """Whether no trigger is on or counting."""
        return not (self.warn.on or self.warn.count or self.crit.on or self.crit.count)

    @property
    def state(self) -> State:
        """The state of the worst trigger that is on."""
        if self.crit.on:
            return State.CRITICAL
        if self.warn.on:
            return self.warn_state
        return State.OK

    @property
    def warn_state(self) -> State:
        """The state that the trigger `warn` stands for."""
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
    """The level of the rule that the node must be reachable."""
    probe: RuleState = INACTIVE
    """The level of the rule that a reachable node must deliver samples."""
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
        """Return the state of a node that was never observed."""
        return cls(Verdict(node, State.UNKNOWN, time))

    def to_json(self) -> dict[str, Any]:
        """Return the state as plain JSON values, which `from_json` reads."""
        verdict = self.verdict
        history_digits = "".join(str(int(state)) for state in self.history)
        document = {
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
            "history": history_digits,
            "limits": dict(self.limits),
            "relapses": {key: list(astuple(relapses)) for key, relapses in self.relapses.items()},
            "boot_clock": self.boot_clock,
        }
        if verdict.tested_keys:
            document["tested"] = sorted(verdict.tested_keys)
        return document

    @classmethod
    def from_json(cls, node: str, document: Any) -> HealthState:
        """Read the result of `to_json`. Never raises: damaged parts are dropped, or else the state is blank."""
        if not isinstance(document, dict) or document.get("schema") != SCHEMA or document.get("node") != node:
            return cls.blank(node)
        verdict = _read_verdict(node, document)
        time = read_number(document.get("time"))
        if verdict is None or time is None:
            return cls.blank(node)

        levels = _read_dict(document.get("levels"))
        limits = _read_dict(document.get("limits"))
        # Older versions did not write `RuleState.setup`. For them, a failed login counts as a setup error.
        login_has_failed = document.get("layer") == Layer.LOGIN
        return cls(
            verdict=verdict,
            time=time,
            pace=read_number(document.get("pace")) or 0.0,
            seen=document.get("seen") is True,
            reach=_read_rule(document.get("reach"), default_setup=login_has_failed) or INACTIVE,
            probe=_read_rule(document.get("probe")) or INACTIVE,
            levels=MappingProxyType(_read_levels(levels)),
            history=_read_history(document.get("history")),
            limits={str(name): text for name, text in limits.items() if isinstance(text, str)},
            relapses=_read_relapses(_read_dict(document.get("relapses"))),
            boot_clock=read_number(document.get("boot_clock")) or 0.0,
        )


def _read_verdict(node: str, document: dict[str, Any]) -> Verdict | None:
    """Read the verdict, whose fields are at the top of the document."""
    since = read_number(document.get("since"))
    state = _read_state(document.get("state"))
    if state is None or since is None:
        return None
    blamed = document.get("blamed")
    tested = document.get("tested")
    return Verdict(
        node=node,
        state=state,
        since=since,
        layer=_read_layer(document.get("layer")),
        reasons=_read_reasons(document.get("reasons")),
        flapping=document.get("flapping") is True,
        maintenance=document.get("maintenance") is True,
        blamed=blamed if isinstance(blamed, str) else None,
        mute=_read_mute(node, document.get("mute")),
        tested_keys=frozenset(map(str, tested)) if isinstance(tested, list) else frozenset(),
    )


def _write_trigger(trigger: Trigger) -> list[Any]:
    return [trigger.on, trigger.count, trigger.since]


def _read_trigger(item: Any) -> Trigger | None:
    """Read a list such as `[true, 0, 1700000000.0]`."""
    if not isinstance(item, list) or len(item) != 3:
        return None
    on, count, since = item
    since = read_number(since)
    is_valid_count = type(count) is int and count >= 0
    if not isinstance(on, bool) or not is_valid_count or since is None:
        return None
    return Trigger(on, count, since)


def _write_rule(level: RuleState) -> dict[str, Any]:
    """Return a level as JSON. An inactive one is empty."""
    # That keeps the file small: a check may read and write 5,000 nodes every minute.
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
        **_write_incident(level.incident),
        **_write_onset(level.onset),
    }


def _write_onset(onset: Onset | None) -> dict[str, Any]:
    if onset is None:
        return {}
    return {"onset": [onset.last_up, onset.first_down, onset.layer.value], "last_answer": onset.last_answer}


def _read_onset(level: Mapping[str, Any]) -> Onset | None:
    """Read what `_write_onset` has added to a level."""
    item = level.get("onset")
    if not isinstance(item, list) or len(item) != 3:
        return None
    last_up = read_number(item[0])
    first_down = read_number(item[1])
    layer = _read_layer(item[2])
    if last_up is None or first_down is None or layer is None:
        return None
    return Onset(last_up, first_down, layer, read_number(level.get("last_answer")) or 0.0)


def _write_incident(incident: str) -> dict[str, str]:
    """Return the field `incident`, or nothing for the many problems that have none."""
    return {"incident": incident} if incident else {}


def _read_rule(item: Any, default_setup: bool = False) -> RuleState | None:
    """Read a level that `_write_rule` has written. `default_setup` is used if it lacks the field `setup`."""
    if not isinstance(item, dict):
        return None
    if not item:
        return INACTIVE

    warn = _read_trigger(item.get("warn"))
    crit = _read_trigger(item.get("crit"))
    missing = item.get("missing")
    if warn is None or crit is None:
        return None
    if type(missing) is not int or missing < 0:
        return None

    text = _read_text(item.get("text"))
    level = RuleState(
        warn,
        crit,
        missing,
        value=read_number(item.get("value")),
        text=text,
        last_bad_text=_read_text(item.get("was")),
        setup=item.get("setup", default_setup) is True,
        unknown=item.get("unknown") is True,
        phase=read_phase(item.get("phase"), text),  # earlier releases stored none; it then follows from the text
        incident=_read_text(item.get("incident")),
        onset=_read_onset(item),
    )
    return INACTIVE if level.is_inactive else level


def _read_levels(entries: dict[str, Any]) -> dict[str, RuleState]:
    """Read the levels by key. Earlier releases stored one level for all objects of a rule; each object gets it."""
    levels: dict[str, RuleState] = {}
    for key, entry in entries.items():
        level = _read_rule(entry)
        if level is INACTIVE:
            levels[key] = INACTIVE
        elif level is not None:
            metric, _ = split_key(key)
            levels.setdefault(metric, INACTIVE)  # notes that the metric has been measured
            # An old level names its objects only in its text: `disk` with `/var is 96 % full` becomes `disk:/var`.
            # For any other level, the only name is '', and `join_key` returns the key unchanged.
            for name in find_stored_objects(key, level.text):
                levels[join_key(key, name)] = level
    return levels


def _read_relapses(entries: dict[str, Any]) -> dict[str, Relapses]:
    """Read the relapses by key. Each entry is a list with the fields of `Relapses`, in order."""
    relapses = {}
    for key, entry in entries.items():
        match entry:
            # The guard rejects a count of 0, a boolean, and an integer that is too large for a float.
            case [int(count), since, str(text), calm_seconds, int(calm_samples)] if read_number(count):
                relapses[clean(key)] = Relapses(
                    count=count,
                    since=read_number(since) or 0.0,
                    text=clean(text),
                    calm_seconds=read_number(calm_seconds) or 0.0,
                    calm_samples=calm_samples,
                )
    return relapses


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
        **_write_incident(reason.incident),
    }


def _read_reason(item: Any) -> Reason | None:
    """Read a reason that `_write_reason` has written."""
    if not isinstance(item, dict):
        return None
    state = _read_state(item.get("state"))
    since = read_number(item.get("since"))
    rule = item.get("rule")
    if state is None or since is None or not isinstance(rule, str):
        return None

    text = _read_text(item.get("text"))
    return Reason(
        clean(rule),
        state,
        text,
        since,
        value=read_number(item.get("value")),
        soft=item.get("soft") is True,
        object=_read_text(item.get("object")),
        phase=read_phase(item.get("phase"), text),  # earlier releases stored none; it then follows from the text
        incident=_read_text(item.get("incident")),
    )


def _read_reasons(items: Any) -> tuple[Reason, ...]:
    """Read a list of reasons. Earlier releases stored one reason for all objects of a rule; each object gets it."""
    if not isinstance(items, list):
        return ()
    reasons = []
    for item in items:
        reason = _read_reason(item)
        if reason is None:
            continue
        if reason.object:
            reasons.append(reason)
        else:
            # These are the objects that the text names, or [''] for a reason about the whole node.
            reasons += [replace(reason, object=name) for name in find_stored_objects(reason.rule, reason.text)]
    return tuple(reasons)


def _read_history(item: Any) -> tuple[int, ...]:
    """Read a text such as `00110`, in which each digit is a `State`."""
    if not isinstance(item, str) or not set(item) <= set("0123"):
        return ()
    return tuple(int(digit) for digit in item[-FLAP_WINDOW:])


def _read_state(item: Any) -> State | None:
    """Read the name of a state, such as `WARNING`."""
    return State.__members__.get(item) if isinstance(item, str) else None


def _read_layer(item: Any) -> Layer | None:
    for layer in Layer:
        if layer == item:
            return layer
    return None


def _read_mute(node: str, item: Any) -> Mute | None:
    """Read the kind of a mute, which is all that is needed to detect a change. The details are in alerts.json."""
    for kind in MuteKind:
        if kind == item:
            return Mute(kind, node, since=0.0)
    return None


def read_number(item: Any) -> float | None:
    """Return a JSON value as a finite float; None if it is anything else.

    Python's JSON parser also accepts NaN, infinities and huge integers.
    """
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
