"""Thresholds, and the rules that apply to a node. docs/reference/monitoring.md describes the syntax.

Rules are merged in rising precedence from the defaults, `[thresholds]` in the settings, `gridtui_thresholds` in the
inventory, and the command line.

A rule is named by its *key*: a metric such as `disk`, or a metric and an *object* such as `disk:/boot`. An object is
one of the things that a metric covers: a file system, sensor, unit and so on. In the parsers, `where` names the
setting for error messages.
"""

from __future__ import annotations

import difflib
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from types import MappingProxyType
from typing import Any, NamedTuple

from ...errors import SettingsError, UsageError
from ...model import CustomCheck, Node, clean, join_key, split_key
from ...model.amounts import format_number, parse_bool, parse_quantity
from ...model.metrics import CERTIFICATE_DAYS, CHECK, DRIFT, MAX_LISTS_AGE, METRICS, UPDATE_COUNTS
from ...settings import Settings
from .objects import OBJECT_RULES

_EXAMPLES = "try `10`, `10:`, `~:10`, `10:20`, `@10:20`"
_DEFAULT_MARGIN = 0.05
"""The fraction of a threshold by which a value must recover, unless its rule has a margin of its own."""


@dataclass(frozen=True, slots=True)
class Range:
    """A threshold as in the monitoring-plugins guidelines ("Threshold and Ranges"): `[@]start:end`.

    `start:` may be omitted if it is 0, `~` is minus infinity, and an empty end is infinity. Values outside the closed
    range alert. `str()` gives this notation without exponents, and `parse` reads it back exactly.
    """

    start: float = 0.0
    end: float = math.inf
    inside: bool = False
    """`@`: alert inside the range instead."""

    def __post_init__(self) -> None:
        is_ordered = self.start <= self.end  # false for NaN
        if not is_ordered or self.start == math.inf or self.end == -math.inf:
            raise ValueError(f"the start {self.start:g} of a range is above its end {self.end:g}")

    @classmethod
    def parse(cls, text: str, unit: str = "") -> Range:
        """Parse `10`, `10:`, `~:10`, `10:20` or `@10:20`. Raises ValueError.

        Numbers may have a suffix that fits `unit`, such as `8G` for bytes.
        """
        body = text.strip()
        inside = body.startswith("@")
        body = body.removeprefix("@")
        if not body:
            raise _range_error(text, f"it is empty; {_EXAMPLES}")

        if ":" not in body:  # only the end is given
            if body == "~":
                raise _range_error(text, "write ~: and the upper limit, as in ~:10")
            end = _parse_number(body, unit, text)
            if end < 0:
                raise _range_error(text, f"it means 0:{body}, whose end is below 0; write ~:{body}")
            return cls(0.0, end, inside)

        start_text, _, end_text = body.partition(":")
        if ":" in end_text:
            raise _range_error(text, "more than one colon")
        if not start_text:
            # The guidelines allow omitting `start:`, but not only `start`.
            raise _range_error(text, f"missing start; write 0:{end_text} or ~:{end_text}")
        start = -math.inf if start_text == "~" else _parse_number(start_text, unit, text)
        if end_text == "~":
            raise _range_error(text, "`~` is minus infinity; leave the end empty for infinity")
        end = _parse_number(end_text, unit, text) if end_text else math.inf
        if start > end:
            raise _range_error(text, f"its start {start_text} is above its end {end_text}")
        return cls(start, end, inside)

    def alerts(self, value: float) -> bool:
        """Whether `value` violates the threshold. NaN never does."""
        if math.isnan(value):
            return False
        is_within = self.start <= value <= self.end
        return is_within if self.inside else not is_within

    def clears(self, value: float, margin: float | None = None) -> bool:
        """Whether `value` is acceptable by at least `margin`, in the metric's unit (default: 5 % of the edge).

        An alert ends only then, so that a value near the threshold does not raise it again and again.
        An edge at 0 has no margin, because `0:90` only means "up to 90". The margin is limited to a quarter of the
        range, so some value always clears it.
        """
        if math.isnan(value) or self.alerts(value):
            return False
        start_margin = _compute_margin(self.start, margin)
        end_margin = _compute_margin(self.end, margin)
        if self.inside:
            return value < self.start - start_margin or value > self.end + end_margin

        max_margin = (self.end - self.start) / 4
        lowest = self.start + min(start_margin, max_margin)
        highest = self.end - min(end_margin, max_margin)
        return lowest <= value <= highest

    def __str__(self) -> str:
        prefix = "@" if self.inside else ""
        end = format_number(self.end) if self.end < math.inf else ""
        if self.start == 0 and end:
            return f"{prefix}{end}"
        if self.start == 0:
            return f"{prefix}0:"
        start = "~" if self.start == -math.inf else format_number(self.start)
        return f"{prefix}{start}:{end}"


def _compute_margin(edge: float, margin: float | None) -> float:
    """Return the distance that a value must keep from one edge of a range, given the rule's own `margin` or None."""
    if edge == 0 or math.isinf(edge):
        return 0.0
    return abs(edge) * _DEFAULT_MARGIN if margin is None else margin


def _parse_number(text: str, unit: str, range_text: str) -> float:
    """Parse `text`, one number of the range `range_text`.

    Raises ValueError. Its message also quotes the range, unless that consists of this number only.
    """
    try:
        return parse_quantity(text, unit) + 0.0  # avoids -0.0
    except UsageError as error:
        if text == range_text.strip():
            raise ValueError(str(error)) from None
        raise _range_error(range_text, f"{error.message}; {error.hint}") from None


def _range_error(text: str, why: str) -> ValueError:
    return ValueError(f"invalid range `{clean(text, 60)}`: {why}")


REACH = "reach"
"""CRITICAL if the node cannot run a shell. Cannot be disabled."""
FLAPPING = "flapping"
"""WARNING while the state changes too often."""
PROBE = "probe"
"""UNKNOWN if a reachable node sends no samples. Not configurable."""
RUNNING = "running"
"""The `Reason.incident` of a node that is down although it has booted, as with a stopped sshd."""
NO_LONGER_MEASURED = "no longer measured"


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
    """`Node.ping_only`: the node is not expected to send samples."""
    counts_updates: bool = False
    """Whether the node's pending updates are counted."""
    zones: Mapping[str, tuple[float, float]] = field(init=False, default_factory=dict)
    """The acceptable interval of each metric, so that most values need only one comparison."""
    limits: Mapping[str, str] = field(init=False, default_factory=dict)
    """The thresholds of each metric as text."""

    def undamped(self) -> Rules:
        """Return the same thresholds without debouncing or margins."""

        def undamp(rule: Rule) -> Rule:
            return replace(rule, clear=0.0, raise_after=1, clear_after=1)

        return replace(
            self,
            metrics={name: undamp(rule) for name, rule in self.metrics.items()},
            objects={key: undamp(rule) for key, rule in self.objects.items()},
            reach=replace(self.reach, raise_after=1, clear_after=1),
            quiet_after=1,
            silent_after=1,
        )

    def find(self, metric: str, name: str) -> Rule | None:
        """Return the rule for the object `name` of a metric; None if it has no thresholds.

        The last object rule whose pattern matches wins, and otherwise the metric's own rule. A pattern may have
        wildcards, and may omit the `.service` of a unit.
        """
        rule = self.metrics.get(metric)
        for key, object_rule in self.objects.items():
            if object_rule.metric != metric:
                continue
            _, pattern = split_key(key)
            if name in (pattern, f"{pattern}.service") or fnmatchcase(name, pattern):
                rule = object_rule

        if rule and (rule.warn or rule.crit):
            return rule
        return None

    def find_check(self, key: str) -> CustomCheck | None:
        """Return the custom check that has a problem such as `check:wiki` or `check.wiki.time`; None for others."""
        for check in self.checks:
            if key == join_key(CHECK, check.name) or key.startswith(f"{CHECK}.{check.name}."):
                return check
        return None

    def is_off(self, key: str) -> bool:
        """Whether the rule or custom check for the problem `key` is switched off or removed.

        Such a problem disappears from the results, although nobody has repaired it.
        """
        metric, name = split_key(key)
        if metric in ("", REACH, PROBE, FLAPPING):
            return False  # these need no threshold; '' is the key of a bad state without a reason
        if metric == CHECK and all(check.name != name for check in self.checks):
            return True  # the custom check was removed
        return self.find(metric, name) is None

    def __post_init__(self) -> None:
        """Compute `zones` and `limits` from the rules of each metric and of its objects."""
        zones = {}
        limits = {}
        for metric, rule in self.metrics.items():
            metric_rules = [rule]
            texts = [_format_limits(rule)]
            for key, object_rule in self.objects.items():
                if object_rule.metric == metric:
                    metric_rules.append(object_rule)
                    texts.append(f"{key} {_format_limits(object_rule)}")
            zones[metric] = _find_acceptable_zone(metric_rules)
            limits[metric] = ", ".join(texts)

        # The class is frozen, so plain assignments would fail.
        object.__setattr__(self, "zones", zones)
        object.__setattr__(self, "limits", limits)


def explain_unrepaired_end(key: str, rules: Rules | None) -> str:
    """Return why the problem `key` has ended although nobody may have repaired it, or "" if its end is a recovery.

    `rules` are those of its node, or None if they are not known.
    """
    if rules and rules.is_off(key):
        return NO_LONGER_MEASURED
    metric, _ = split_key(key)
    if metric == DRIFT:
        return "no longer new"
    return ""


def _format_limits(rule: Rule) -> str:
    """Return a rule's thresholds as `WARN/CRIT`, such as `90/95` or `/0`."""
    warn = rule.warn or ""
    crit = rule.crit or ""
    return f"{warn}/{crit}"


def _find_acceptable_zone(rules: Iterable[Rule]) -> tuple[float, float]:
    """Return the lowest and the highest value at which no threshold of these rules alerts.

    If a threshold is inverted with `@`, no single interval describes that. The result then contains no value.
    """
    lowest = -math.inf
    highest = math.inf
    for rule in rules:
        for limit in (rule.warn, rule.crit):
            if limit is None:
                continue
            if limit.inside:
                return math.inf, -math.inf
            lowest = max(lowest, limit.start)
            highest = min(highest, limit.end)
    return lowest, highest


def _default(metric: str, warn: str = "", crit: str = "", clear: float | None = None) -> Rule:
    """Build one of `DEFAULT_RULES`. An empty text means that the rule lacks that threshold. `clear` is its margin."""
    warn_range = Range.parse(warn) if warn else None
    crit_range = Range.parse(crit) if crit else None
    return Rule(metric, warn_range, crit_range, clear)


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
            _default("pool", "90", "95", 1.0),
            # A pool that runs out of room for metadata may need a repair, so this warns earlier.
            _default("pool.meta", "80", "90", 1.0),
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
            _default("fs.errors", "0"),
            _default("containers.failed", "0"),
            _default("oom.kills", "0"),
            _default("power.undervoltage", "0"),
            # These values are states: 0 is OK, 1 is WARNING, and 2 is CRITICAL.
            _default("raid.state", "0", "1", 0.0),
            _default("pool.state", "0", "1", 0.0),
            _default("smart.state", "0", "1", 0.0),
            _default("mounts.state", "0", "1", 0.0),
            _default("gpu.state", "0", "1", 0.0),
            _default(CHECK, "0", "1", 0.0),
            # The `ids` playbook admits only nodes and controllers, so any ban comes from inside. Bans expire.
            _default("ids.bans", "0"),
            # One failure every three minutes for an hour is more than typing mistakes.
            _default("ids.failed_logins", "20", "200"),
            # Upgrades also change files; review them and renew the baseline.
            _default("ids.changed", "0"),
            # The status is written every two minutes and files are compared daily. Older data means that detection
            # has stopped.
            _default("ids.age", "1800"),
            _default("ids.changed.age", "259200"),
            # Lasts until the next posture report. The score has no rule, because it is low on any fresh machine.
            _default(DRIFT, "0"),
        )
    }
)
"""docs/reference/monitoring.md lists the metrics that deliberately have no rule."""

_CERTIFICATE_WARNING = Range(start=14.0)
"""Days. Automatic renewals come earlier, when a third of a lifetime of 45 or 90 days is left."""
_CERTIFICATE_CRITICAL = Range(start=3.0)
"""Days. This raises a new alert for a warning that somebody has acknowledged, and then forgotten."""

LIVE_COUNT = 5
"""Samples in a row that change a state in a monitor, by default."""
_CHECK_COUNT = 2
"""The same for `gridtui check`."""
_COUNT_FIELDS = ("raise_after", "clear_after")
_FIELDS = ("warn", "crit", "clear", *_COUNT_FIELDS)
_MAX_COUNT = 1000
"""A higher count would in effect disable the rule."""


class _Override(NamedTuple):
    """One change of a default rule, as the user has written it."""

    key: str
    value: Any
    where: str


class _KeyProblem(NamedTuple):
    """Why the key of a rule is invalid."""

    message: str
    hint: str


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
    count = LIVE_COUNT if live else _CHECK_COUNT
    rules = {name: replace(rule, raise_after=count, clear_after=count) for name, rule in DEFAULT_RULES.items()}
    # The live monitor confirms by itself that a node is unreachable, so one observation is enough there.
    rules[REACH] = Rule(REACH, raise_after=1, clear_after=1) if live else Rule(REACH)
    rules["oom.kills"] = replace(rules["oom.kills"], raise_after=1)  # an event: a later sample may not show it
    # Further samples cannot confirm a security report, and the next check may already make a new one.
    rules[DRIFT] = replace(rules[DRIFT], raise_after=1, clear_after=1)
    url_checks = [check for check in node.checks if check.target and check.target.url]  # HTTP may redirect to HTTPS
    certificate_metrics = [f"{CHECK}.{check.name}.{CERTIFICATE_DAYS}" for check in url_checks]
    for metric in certificate_metrics:
        rules[metric] = Rule(metric, _CERTIFICATE_WARNING, _CERTIFICATE_CRITICAL, raise_after=count, clear_after=count)

    overrides, detects_flapping = _read_configured_overrides(node, settings)
    overrides += _list_option_overrides("warn", warn)
    overrides += _list_option_overrides("crit", crit)
    _apply_overrides(rules, overrides, count)
    for metric in certificate_metrics:
        rule = rules[metric]
        rules[metric] = replace(rule, warn=_as_lower_limit(rule.warn), crit=_as_lower_limit(rule.crit))

    reach = rules.pop(REACH)
    object_rules = {key: rule for key, rule in rules.items() if ":" in key}
    metric_rules = {key: rule for key, rule in rules.items() if ":" not in key}
    # A metric is watched if its own rule, or that of one of its objects, has a threshold.
    watched = {rule.metric for rule in rules.values() if rule.warn or rule.crit}
    if not node.checks:
        watched.discard(CHECK)  # the node has no custom checks to which this rule could apply

    has_update_threshold = not UPDATE_COUNTS.isdisjoint(watched)
    if has_update_threshold:
        # A limit on the number of updates is useless if the package lists are old, or if updates cannot be counted.
        # Warn in both cases, unless the user has set a rule for that case.
        for metric, limit in (("updates.age", MAX_LISTS_AGE), ("updates.unknown", 0)):
            if metric not in metric_rules:
                metric_rules[metric] = Rule(metric, warn=Range(0, limit), raise_after=count, clear_after=count)
                watched.add(metric)

    return Rules(
        metrics=MappingProxyType({metric: rule for metric, rule in metric_rules.items() if metric in watched}),
        reach=reach,
        flapping=detects_flapping,
        quiet_after=15 if live else 5,
        silent_after=15 if live else 2,
        maintenance=node.maintenance,
        objects=object_rules,
        checks=node.checks,
        sudo=settings.posture.sudo,
        ping_only=node.ping_only,
        counts_updates=live or has_update_threshold,  # counting takes seconds, so a check avoids it
    )


def _read_configured_overrides(node: Node, settings: Settings) -> tuple[list[_Override], bool]:
    """Return the overrides in the settings and the inventory, and whether flap detection is on.

    Raises SettingsError for an invalid key.
    """
    overrides = []
    detects_flapping = True
    other_suggestions = (REACH, FLAPPING)  # for a misspelt key, besides the metrics
    sources = (
        (settings.thresholds, "settings: thresholds"),
        (node.thresholds, f"node {node.name}: gridtui_thresholds"),
    )
    for thresholds, where in sources:
        for key, value in thresholds.items():
            if key == FLAPPING:
                detects_flapping = _parse_bool(value, f"{where}.{key}")
                continue
            # `reach` is a valid key, although it is not a metric.
            problem = None if key == REACH else _find_key_problem(key, *other_suggestions)
            if problem:
                raise SettingsError(f"{where}: {problem.message}", hint=problem.hint)
            overrides.append(_Override(key, value, f"{where}.{key}"))
    return overrides, detects_flapping


def _list_option_overrides(option: str, limits: Mapping[str, Range | None]) -> list[_Override]:
    """Express the values of the option `warn` or `crit` as the tables that the settings would have.

    `--warn disk=80` becomes `{"warn": "80"}` for the key `disk`. A limit of None switches that threshold off.
    """
    overrides = []
    for key, limit in limits.items():
        table = {option: str(limit) if limit else None}
        overrides.append(_Override(key, table, f"--{option} {key}"))
    return overrides


def _as_lower_limit(limit: Range | None) -> Range | None:
    """Turn the range `30` into `30:`. Whoever gives a number of days for a certificate wants an alert below it."""
    is_bare_number = limit and limit.start == 0 and limit.end < math.inf and not limit.inside
    return Range(start=limit.end) if limit and is_bare_number else limit


def _apply_overrides(rules: dict[str, Rule], overrides: Iterable[_Override], count: int) -> None:
    """Change `rules` in place. A new rule needs `count` samples in a row. Raises SettingsError."""
    # Keys with a colon sort last, because `disk:/boot` inherits from the final rule of `disk`.
    for key, value, where in sorted(overrides, key=lambda override: ":" in override.key):
        metric, _ = split_key(key)
        without_thresholds = Rule(metric, raise_after=count, clear_after=count)
        metric_rule = rules.setdefault(metric, without_thresholds)
        rule_so_far = rules.get(key, metric_rule)  # an object without a rule starts with that of its metric
        rules[key] = _parse_rule(rule_so_far, value, where) or without_thresholds  # None means `off`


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
        configuration = (str(node.thresholds), node.maintenance, node.checks, node.ping_only)
        if configuration not in shared:
            shared[configuration] = rules_for(node, settings, warn, crit, live)
        rules[node.name] = shared[configuration]
    return rules


def parse_thresholds(arguments: Iterable[str], option: str = "--warn") -> dict[str, Range | None]:
    """Parse arguments such as `disk=80`, `disk:/boot=99`, `mem.free=8G:` or `load.cpu=off`. Raises UsageError."""
    limits: dict[str, Range | None] = {}
    for argument in arguments:
        name, equals, text = argument.rpartition("=")
        name = name.strip()
        if not equals:
            raise UsageError(f"{option} {argument}: missing `=`", hint="write METRIC=RANGE, as in disk=80")
        problem = _find_key_problem(name)
        if problem:
            raise UsageError(f"{option} {argument}: {problem.message}", hint=problem.hint)
        try:
            limits[name] = None if _means_off(text) else Range.parse(text, _get_unit(name))
        except ValueError as error:
            raise UsageError(f"{option} {argument}: {error}") from None
    return limits


def _find_key_problem(key: str, *other_names: str) -> _KeyProblem | None:
    """Return None if `key` is a valid `METRIC` or `METRIC:OBJECT`, and otherwise what is wrong with it.

    For a misspelt metric, the hint may also suggest one of `other_names`.
    """
    metric = key
    name = ""
    if type(key) is str:  # YAML allows other keys, such as numbers
        metric, name = split_key(key)

    if metric not in METRICS and metric != CHECK:
        similar = difflib.get_close_matches(str(metric), [*METRICS, CHECK, *other_names], n=1)
        hint = f"did you mean {similar[0]}?" if similar else "`gridtui check --json` shows the names"
        return _KeyProblem(f"unknown metric {metric!r}", hint)
    if ":" not in key:
        return None

    if metric not in OBJECT_RULES:
        metrics_with_objects = ", ".join(sorted(OBJECT_RULES))
        return _KeyProblem(f"{metric} has no objects", f"these have: {metrics_with_objects}")
    lacks_mount_point = metric.startswith("disk") and not name.startswith(("/", "*"))
    if not name or name.startswith(" ") or lacks_mount_point:  # as in `disk:`, `disk: /boot` or `disk:boot`
        return _KeyProblem(f"invalid object in {key!r}", "write it as in disk:/boot or units.failed:backup.service")
    return None


def _get_unit(key: str) -> str:
    """Return the unit of a rule's metric, such as `%`; '' if it has none."""
    metric_name, _ = split_key(key)
    metric = METRICS.get(metric_name)
    return metric.unit if metric else ""


def _parse_bool(value: Any, where: str) -> bool:
    try:
        return parse_bool(str(value))
    except UsageError as error:
        raise SettingsError(f"{where}: {error.message}", hint="try `on`, `off`") from None


def _means_off(value: Any) -> bool:
    """Whether the user has written `off`. YAML 1.1 reads a bare `off` as False."""
    if isinstance(value, str):
        return value.strip().lower() == "off"
    return value is False


def _parse_rule(rule: Rule, value: Any, where: str) -> Rule | None:
    """Return `rule` with the changes in `value`: a text such as `80/90`, or a table. Return None for `off`.

    Raises SettingsError.
    """
    if _means_off(value):
        if rule.metric == REACH:
            raise SettingsError(f"{where}: cannot disable this rule", hint="use `gridtui_maintenance: true` instead")
        return None

    if isinstance(value, str) and rule.metric != REACH:  # `reach` has no thresholds, only counts
        warn, slash, crit = value.partition("/")
        if not slash:
            hint = "write `warn/crit` as in 80/90, a table, or off"
            raise SettingsError(f"{where}: invalid rule {value!r}", hint=hint)
        return replace(
            rule,
            warn=_parse_range(warn, rule.metric, where) if warn.strip() else None,
            crit=_parse_range(crit, rule.metric, where) if crit.strip() else None,
        )

    if not isinstance(value, Mapping):
        fields = ", ".join(_FIELDS)
        raise SettingsError(f"{where}: invalid rule {value!r}", hint=f"write a table of {fields}, or off")
    return _parse_table(rule, value, where)


def _parse_table(rule: Rule, table: Mapping[Any, Any], where: str) -> Rule:
    """Return `rule` with the changes in a table such as `{warn: 80, raise_after: 3}`. Raises SettingsError."""
    fields = _COUNT_FIELDS if rule.metric == REACH else _FIELDS
    changes: dict[str, Any] = {}
    for name, item in table.items():
        setting = f"{where}.{name}"
        if name not in fields:
            similar = difflib.get_close_matches(str(name), fields, n=1)
            known = ", ".join(fields)
            hint = f"did you mean {similar[0]}?" if similar else f"known: {known}"
            raise SettingsError(f"{setting}: unknown setting", hint=hint)

        if name in _COUNT_FIELDS:
            changes[name] = _parse_count(item, setting)
        elif name == "clear":
            changes[name] = _parse_margin(item, rule.metric, setting)
        elif item is None or _means_off(item):
            changes[name] = None
        else:
            changes[name] = _parse_range(item, rule.metric, setting)
    return replace(rule, **changes)


def _parse_count(item: Any, where: str) -> int:
    """Check a number of samples in a row, and return it. Raises SettingsError."""
    if isinstance(item, int) and not isinstance(item, bool) and 1 <= item <= _MAX_COUNT:
        return item
    raise SettingsError(f"{where}: invalid sample count {item!r}; use an integer from 1 to {_MAX_COUNT}")


def _parse_range(item: Any, metric: str, where: str) -> Range:
    """Parse a threshold that the settings give as a number or as a text. Raises SettingsError."""
    if isinstance(item, int | float) and not isinstance(item, bool):
        item = format_number(item) if math.isfinite(item) else str(item)
    if not isinstance(item, str):
        raise SettingsError(f"{where}: invalid range {item!r}; try 10, 10:, ~:10, 10:20 or @10:20")
    try:
        return Range.parse(item, _get_unit(metric))
    except ValueError as error:
        raise SettingsError(f"{where}: {error}") from None


def _parse_margin(item: Any, metric: str, where: str) -> float:
    """Parse a margin, which is written like the end of a range: `2`, `2%`, `512M`. Raises SettingsError."""
    limit = _parse_range(item, metric, where)
    if limit.start != 0 or limit.inside or math.isinf(limit.end):  # a plain number N gives the range `0:N`
        raise SettingsError(f"{where}: invalid margin {item!r}; use a number of 0 or more")
    return limit.end
