"""Thresholds, and the rules that apply to a node. docs/reference/monitoring.md describes the syntax.

Rules are merged in rising precedence from the defaults, `[thresholds]` in the settings, `gridtui_thresholds` in the inventory, and the
command line.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from types import MappingProxyType
from typing import Any

from ...errors import SettingsError, UsageError
from ...model import CustomCheck, Node, clean, split_key
from ...model.amounts import format_number, parse_bool, parse_quantity
from ...model.metrics import CHECK, MAX_LISTS_AGE, METRICS, UPDATE_COUNTS
from ...settings import Settings
from .objects import OBJECT_RULES

_EXAMPLES = "try `10`, `10:`, `~:10`, `10:20`, `@10:20`"


@dataclass(frozen=True, slots=True)
class Range:
    """A threshold as in the monitoring-plugins guidelines ("Threshold and Ranges"): `[@]start:end`.

    `start:` may be omitted if it is 0, `~` is minus infinity, and an empty end is infinity. Values outside the closed range alert. `str()`
    gives this notation without exponents, and `parse` reads it back exactly.
    """

    start: float = 0.0
    end: float = math.inf
    inside: bool = False
    """`@`: alert inside the range instead."""

    def __post_init__(self) -> None:
        if not self.start <= self.end or self.start == math.inf or self.end == -math.inf:
            raise ValueError(f"the start {self.start:g} of a range is above its end {self.end:g}")

    @classmethod
    def parse(cls, text: str, unit: str = "") -> Range:
        """Parse `10`, `10:`, `~:10`, `10:20` or `@10:20`. Numbers may have a suffix that fits `unit`. Raises ValueError."""
        body = text.strip()
        inside = body.startswith("@")
        body = body.removeprefix("@")
        if not body:
            raise _range_error(text, f"it is empty; {_EXAMPLES}")
        head, colon, tail = body.partition(":")
        if ":" in tail:
            raise _range_error(text, "more than one colon")
        if not colon:
            if head == "~":
                raise _range_error(text, "write ~: and the upper limit, as in ~:10")
            end = _parse_number(head, unit, text)
            if end < 0:
                raise _range_error(text, f"it means 0:{head}, whose end is below 0; write ~:{head}")
            return cls(0.0, end, inside)
        if not head:
            # The guidelines allow omitting `start:`, but not only `start`.
            raise _range_error(text, f"missing start; write 0:{tail} or ~:{tail}")
        start = -math.inf if head == "~" else _parse_number(head, unit, text)
        if tail == "~":
            raise _range_error(text, "`~` is minus infinity; leave the end empty for infinity")
        end = _parse_number(tail, unit, text) if tail else math.inf
        if start > end:
            raise _range_error(text, f"its start {head} is above its end {tail}")
        return cls(start, end, inside)

    def alerts(self, value: float) -> bool:
        """Whether `value` violates the threshold. NaN never does."""
        if math.isnan(value):
            return False
        return (self.start <= value <= self.end) == self.inside

    def clears(self, value: float, margin: float | None = None) -> bool:
        """Whether `value` is acceptable by at least `margin`, in the metric's unit (default: 5 % of the edge).

        An edge at 0 has no margin, because `0:90` only means "up to 90". The margin is limited to a quarter of the range, so some value
        always clears it.
        """
        if math.isnan(value) or self.alerts(value):
            return False
        low, high = (_edge_margin(edge, margin) for edge in (self.start, self.end))
        if self.inside:
            return value < self.start - low or value > self.end + high
        quarter = (self.end - self.start) / 4
        return self.start + min(low, quarter) <= value <= self.end - min(high, quarter)

    def __str__(self) -> str:
        head = "~:" if self.start == -math.inf else "" if self.start == 0 else f"{format_number(self.start)}:"
        tail = format_number(self.end) if self.end < math.inf else "" if head else "0:"
        return f"{'@' if self.inside else ''}{head}{tail}"


def _edge_margin(edge: float, margin: float | None) -> float:
    if edge == 0 or math.isinf(edge):
        return 0.0
    return abs(edge) * 0.05 if margin is None else margin


def _parse_number(text: str, unit: str, whole: str) -> float:
    try:
        return parse_quantity(text, unit) + 0.0  # avoids -0.0
    except UsageError as error:
        if text == whole.strip():
            raise ValueError(str(error)) from None
        raise _range_error(whole, f"{error.message}; {error.hint}") from None


def _range_error(text: str, why: str) -> ValueError:
    return ValueError(f"invalid range `{clean(text, 60)}`: {why}")


REACH = "reach"
"""CRITICAL if the node cannot run a shell. Cannot be disabled."""
FLAPPING = "flapping"
"""WARNING while the state changes too often."""
PROBE = "probe"
"""UNKNOWN if a reachable node sends no samples. Not configurable."""


@dataclass(frozen=True, slots=True)
class Rule:
    """Thresholds for one metric, in the metric's unit."""

    metric: str
    """A key of `metrics.METRICS`, or `reach`. Also the rule's name."""
    warn: Range | None = None
    crit: Range | None = None
    clear: float | None = None
    """Margin by which a value must recover; None means 5 % of the threshold."""
    raise_after: int = 2
    """Consecutive bad samples that raise a state."""
    clear_after: int = 2
    """Consecutive good samples that clear it."""


@dataclass(frozen=True, slots=True)
class Rules:
    """All rules for one node."""

    metrics: Mapping[str, Rule]
    reach: Rule = Rule(REACH)
    flapping: bool = True
    quiet_after: int = 5
    """Consecutive samples without a metric that end an unconfirmed problem. A confirmed one stays."""
    silent_after: int = 2
    """Consecutive empty samples that make a reachable node UNKNOWN."""
    maintenance: bool = False
    """`Node.maintenance`."""
    objects: Mapping[str, Rule] = field(default_factory=dict)
    """Rules for single objects, by `RULE:PATTERN`. The last match applies."""
    checks: tuple[CustomCheck, ...] = ()
    """`Node.checks`."""
    sudo: bool = False
    """Whether disks and containers may be queried with `sudo -n`."""
    ping_only: bool = False
    counts_updates: bool = False
    zones: Mapping[str, tuple[float, float]] = field(init=False, default_factory=dict)
    """The acceptable interval of each metric, so that most values need only one comparison."""
    limits: Mapping[str, str] = field(init=False, default_factory=dict)
    """The thresholds of each metric as text."""

    def undamped(self) -> Rules:
        """Return the same thresholds without debouncing or margins."""
        once: dict[str, Any] = {"raise_after": 1, "clear_after": 1}
        metrics, objects = (
            {name: replace(rule, clear=0.0, **once) for name, rule in rules.items()}
            for rules in (self.metrics, self.objects)
        )
        reach = replace(self.reach, **once)
        return replace(self, metrics=metrics, objects=objects, reach=reach, quiet_after=1, silent_after=1)

    def find(self, metric: str, name: str) -> Rule | None:
        """Return the rule for one object; None if it has no thresholds."""
        rule = self.metrics.get(metric)
        for key, own in self.objects.items():
            pattern = split_key(key)[1]
            if own.metric == metric and (name in (pattern, f"{pattern}.service") or fnmatchcase(name, pattern)):
                rule = own
        return rule if rule and (rule.warn or rule.crit) else None

    def _is_off(self, key: str) -> bool:
        """Whether nothing looks for this problem, so that its end is no repair."""
        metric, name = split_key(key)
        if metric == CHECK and all(check.name != name for check in self.checks):
            return True
        return metric not in ("", REACH, PROBE, FLAPPING) and self.find(metric, name) is None

    def __post_init__(self) -> None:
        zones = {}
        limits = {}
        for name, rule in self.metrics.items():
            own = {key: rule for key, rule in self.objects.items() if rule.metric == name}
            zones[name] = _zone(rule, *own.values())
            texts = [_format_limits(rule), *(f"{key} {_format_limits(rule)}" for key, rule in own.items())]
            limits[name] = ", ".join(texts)
        object.__setattr__(self, "zones", zones)
        object.__setattr__(self, "limits", limits)


def _format_limits(rule: Rule) -> str:
    return f"{rule.warn or ''}/{rule.crit or ''}"


def _zone(*rules: Rule) -> tuple[float, float]:
    """Return the interval in which no threshold alerts; empty if one is inverted with `@`."""
    ranges = [limit for rule in rules for limit in (rule.warn, rule.crit) if limit]
    if any(limit.inside for limit in ranges):
        return math.inf, -math.inf
    return max((r.start for r in ranges), default=-math.inf), min((r.end for r in ranges), default=math.inf)


def _default(metric: str, warn: str = "", crit: str = "", clear: float | None = None) -> Rule:
    return Rule(metric, Range.parse(warn) if warn else None, Range.parse(crit) if crit else None, clear)


DEFAULT_RULES: Mapping[str, Rule] = MappingProxyType(
    {
        rule.metric: rule
        for rule in (
            _default("loss", "20", "60", 5.0),
            # Three tasks per CPU exceed normal work. Ten are typical of a hung network file system.
            _default("load.cpu", "3", "10"),
            # An overcommitted hypervisor is not urgent.
            _default("cpu.steal", "25", clear=5.0),
            _default("mem", "95", "98", 2.0),
            # The only reliable sign of thrashing. Full swap is not one, so `swap` has no rule.
            _default("psi.mem.full", "20", "60", 5.0),
            _default("disk", "90", "95", 1.0),
            _default("disk.inodes", "90", "95", 1.0),
            # Current desktop and server CPUs are specified for 95 degrees and throttle at 100 or above.
            _default("temp", "90", "100", 3.0),
            _default("gpu.temp", "88", "95", 3.0),
            _default("clock", "-1:1", "-10:10", 0.2),
            _default("units.failed", "0"),
            # One or two restarts are what `Restart=` is for.
            _default("units.restarts", "2", clear=0.0),
            # Their services may be stopped, and no further update is installed.
            _default("packages.broken", "0"),
            _default("fs.readonly", crit="0"),
            *(_default(name, "0") for name in ("fs.errors", "containers.failed", "oom.kills", "power.undervoltage")),
            *(
                _default(name, "0", "1", 0.0)
                for name in ("raid.state", "smart.state", "mounts.state", "gpu.state", CHECK)
            ),
            # The `ids` playbook admits only nodes and controllers, so any ban comes from inside. Bans expire.
            _default("ids.bans", "0"),
            # One failure every three minutes for an hour is more than typing mistakes.
            _default("ids.failed_logins", "20", "200"),
            # Upgrades also change files; review them and renew the baseline.
            _default("ids.changed", "0"),
            # The status is written every two minutes and files are compared daily; older data means that detection stopped.
            _default("ids.age", "1800"),
            _default("ids.changed.age", "259200"),
            # Lasts until the next posture report. The score has no rule, because it is low on any fresh machine.
            _default("posture.drift", "0"),
        )
    }
)
"""docs/reference/monitoring.md lists the metrics that deliberately have no rule."""

LIVE_COUNT = 5
"""Samples in a row that change a state in a monitor, by default."""
_FIELDS = ("warn", "crit", "clear", "raise_after", "clear_after")
_MAX_COUNT = 1000
"""A higher count would in effect disable the rule."""


def rules_for(
    node: Node,
    settings: Settings,
    warn: Mapping[str, Range | None] = MappingProxyType({}),
    crit: Mapping[str, Range | None] = MappingProxyType({}),
    live: bool = False,
) -> Rules:
    """Return the rules for `node`. `warn` and `crit` come from the command line. Raises SettingsError.

    `live` is for samples every few seconds instead of every minute: metrics then need five bad samples by default.
    """
    count = LIVE_COUNT if live else 2
    rules = {name: replace(rule, raise_after=count, clear_after=count) for name, rule in DEFAULT_RULES.items()}
    # The live monitor already confirms in three ways that a node is unreachable.
    rules[REACH] = Rule(REACH, raise_after=1, clear_after=1) if live else Rule(REACH)
    rules["oom.kills"] = replace(rules["oom.kills"], raise_after=1)  # an event: a later sample may not show it
    flapping = True
    changes = list[tuple[str, Any, str]]()
    for thresholds, where in (
        (settings.thresholds, "settings: thresholds"),
        (node.thresholds, f"node {node.name}: gridtui_thresholds"),
    ):
        for key, value in thresholds.items():
            if key == FLAPPING:
                flapping = _parse_bool(value, f"{where}.{key}")
                continue
            if key != REACH and (error := _explain_key(key, REACH, FLAPPING)):
                raise SettingsError(f"{where}: {error[0]}", hint=error[1])
            changes.append((key, value, f"{where}.{key}"))
    for name, limits in (("warn", warn), ("crit", crit)):
        changes += [(key, {name: limit and str(limit)}, f"--{name} {key}") for key, limit in limits.items()]
    # Objects come last, because they inherit from their metric's final rule.
    for key, value, where in sorted(changes, key=lambda change: ":" in change[0]):
        metric = split_key(key)[0]
        blank = Rule(metric, raise_after=count, clear_after=count)
        general = rules.setdefault(metric, blank)
        rules[key] = _parse_rule(rules.get(key, general), value, where) or blank
    reach = rules.pop(REACH)
    objects = {key: rules.pop(key) for key in list(rules) if ":" in key}
    wanted = {rule.metric for rule in (*rules.values(), *objects.values()) if rule.warn or rule.crit}
    if wanted & UPDATE_COUNTS and "updates.age" not in rules:  # old lists would pass any limit
        rules["updates.age"] = Rule("updates.age", Range(0, MAX_LISTS_AGE), raise_after=count, clear_after=count)
        wanted.add("updates.age")
    if wanted & UPDATE_COUNTS and "updates.unknown" not in rules:  # so would a count that is missing
        rules["updates.unknown"] = Rule("updates.unknown", Range(0, 0), raise_after=count, clear_after=count)
        wanted.add("updates.unknown")
    if not node.checks:
        wanted.discard(CHECK)
    return Rules(
        metrics=MappingProxyType({name: rule for name, rule in rules.items() if name in wanted}),
        reach=reach,
        flapping=flapping,
        quiet_after=15 if live else 5,
        silent_after=15 if live else 2,
        maintenance=node.maintenance,
        objects=objects,
        checks=node.checks,
        sudo=settings.posture.sudo,
        ping_only=node.ping_only,
        counts_updates=live or not UPDATE_COUNTS.isdisjoint(wanted),
    )


def rules_by_node(
    nodes: Iterable[Node],
    settings: Settings,
    warn: Mapping[str, Range | None] = MappingProxyType({}),
    crit: Mapping[str, Range | None] = MappingProxyType({}),
    live: bool = False,
) -> dict[str, Rules]:
    """Return each node's rules by name. Nodes with equal configuration share one object. Raises SettingsError."""
    shared: dict[object, Rules] = {}
    rules = {}
    for node in nodes:
        key = str(node.thresholds), node.maintenance, node.checks, node.ping_only
        if key not in shared:
            shared[key] = rules_for(node, settings, warn, crit, live)
        rules[node.name] = shared[key]
    return rules


def parse_thresholds(arguments: Iterable[str], option: str = "--warn") -> dict[str, Range | None]:
    """Parse arguments such as `disk=80`, `disk:/boot=99`, `mem.free=8G:` or `load.cpu=off`. Raises UsageError."""
    limits: dict[str, Range | None] = {}
    for argument in arguments:
        name, equals, text = argument.rpartition("=")
        name = name.strip()
        if not equals:
            raise UsageError(f"{option} {argument}: missing `=`", hint="write METRIC=RANGE, as in disk=80")
        error = _explain_key(name)
        if error:
            raise UsageError(f"{option} {argument}: {error[0]}", hint=error[1])
        try:
            limits[name] = None if _is_off(text) else Range.parse(text, _get_unit(name))
        except ValueError as error:
            raise UsageError(f"{option} {argument}: {error}") from None
    return limits


def _explain_key(key: str, *others: str) -> tuple[str, str] | None:
    """Return a message and a hint, unless `key` is `METRIC` or `METRIC:OBJECT`. `others` are suggested too."""
    metric, name = split_key(key) if type(key) is str else (key, "")
    if metric not in METRICS and metric != CHECK:
        near = difflib.get_close_matches(str(metric), [*METRICS, CHECK, *others], 1)
        hint = f"did you mean {near[0]}?" if near else "`gridtui check --json` shows the names"
        return f"unknown metric {metric!r}", hint
    if ":" in key and metric not in OBJECT_RULES:
        return f"{metric} has no objects", f"these have: {', '.join(sorted(OBJECT_RULES))}"
    if ":" in key and (not name or name[0] == " " or (metric.startswith("disk") and name[0] not in "/*")):
        return f"invalid object in {key!r}", "write it as in disk:/boot or units.failed:backup.service"
    return None


def _get_unit(key: str) -> str:
    metric = METRICS.get(split_key(key)[0])
    return metric.unit if metric else ""


def _parse_bool(value: Any, where: str) -> bool:
    try:
        return parse_bool(str(value))
    except UsageError as error:
        raise SettingsError(f"{where}: {error.message}", hint="try `on`, `off`") from None


def _is_off(value: Any) -> bool:
    # YAML 1.1 reads a bare `off` as False.
    return value is False or (isinstance(value, str) and value.strip().lower() == "off")


def _parse_rule(rule: Rule, value: Any, where: str) -> Rule | None:
    if _is_off(value):
        if rule.metric == REACH:
            raise SettingsError(f"{where}: cannot disable this rule", hint="use `gridtui_maintenance: true` instead")
        return None
    if isinstance(value, str) and rule.metric != REACH:
        warn, slash, crit = value.partition("/")
        if not slash:
            raise SettingsError(
                f"{where}: invalid rule {value!r}", hint="write `warn/crit` as in 80/90, a table, or off"
            )
        return replace(
            rule,
            warn=_parse_range(warn, rule.metric, where) if warn.strip() else None,
            crit=_parse_range(crit, rule.metric, where) if crit.strip() else None,
        )
    if not isinstance(value, Mapping):
        raise SettingsError(f"{where}: invalid rule {value!r}", hint=f"write a table of {', '.join(_FIELDS)}, or off")
    return _parse_table(rule, value, where)


def _parse_table(rule: Rule, value: Mapping[Any, Any], where: str) -> Rule:
    fields = _FIELDS[3:] if rule.metric == REACH else _FIELDS
    changes: dict[str, Any] = {}
    for key, item in value.items():
        at = f"{where}.{key}"
        if key not in fields:
            near = difflib.get_close_matches(str(key), fields, 1)
            raise SettingsError(
                f"{at}: unknown setting", hint=f"did you mean {near[0]}?" if near else f"known: {', '.join(fields)}"
            )
        if key in ("warn", "crit"):
            changes[key] = None if item is None or _is_off(item) else _parse_range(item, rule.metric, at)
        elif key == "clear":
            changes[key] = _parse_margin(item, rule.metric, at)
        elif isinstance(item, int) and not isinstance(item, bool) and 1 <= item <= _MAX_COUNT:
            changes[key] = item
        else:
            raise SettingsError(f"{at}: invalid sample count {item!r}; use an integer from 1 to {_MAX_COUNT}")
    return replace(rule, **changes)


def _parse_range(item: Any, metric: str, where: str) -> Range:
    if isinstance(item, int | float) and not isinstance(item, bool):
        item = format_number(item) if math.isfinite(item) else str(item)
    if not isinstance(item, str):
        raise SettingsError(f"{where}: invalid range {item!r}; try 10, 10:, ~:10, 10:20 or @10:20")
    try:
        return Range.parse(item, _get_unit(metric))
    except ValueError as error:
        raise SettingsError(f"{where}: {error}") from None


def _parse_margin(item: Any, metric: str, where: str) -> float:
    # A margin is written like the end of a range: `2`, `2%`, `512M`.
    limit = _parse_range(item, metric, where)
    if limit.start != 0 or limit.inside or math.isinf(limit.end):
        raise SettingsError(f"{where}: invalid margin {item!r}; use a number of 0 or more")
    return limit.end
