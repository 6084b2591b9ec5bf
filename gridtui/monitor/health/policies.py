"""Alert policies: judge a group by how many of its nodes have a problem, instead of node by node."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...errors import SelectionError, SettingsError, UsageError
from ...model import Reason, State, Verdict, amounts, clean, join_key, split_key
from ...model.metrics import CHECK, METRICS
from .causes import CONTROLLER
from .rules import FLAPPING, PROBE, REACH

if TYPE_CHECKING:
    from ...inventory import Inventory
    from ...settings import Settings

ANY = "any"
_FIELDS = ("nodes", "problem", "warn", "crit")


@dataclass(frozen=True, slots=True)
class Policy:
    name: str
    nodes: str
    """A selection that needs no live values."""
    rule: str
    """The rule whose alerts are counted, `RULE:OBJECT`, or `ANY`."""
    limits: tuple[tuple[State, int, bool], ...]
    """The state above a number, and whether that is a percentage. Worst first."""

    def covers(self, reason: Reason) -> bool:
        return not reason.soft and self.rule in (ANY, reason.rule, reason.key)

    def evaluate(self, count: int, total: int) -> State:
        for state, limit, percent in self.limits:
            if 100 * count > limit * total if percent else count > limit:
                return state
        return State.OK


@dataclass(frozen=True, slots=True)
class PolicyResult:
    """The state of one policy. It replaces the covered alerts of `matching`."""

    policy: Policy
    state: State
    matching: tuple[str, ...]
    total: int
    muted: bool = False
    """Whether the state would be worse with the nodes that are muted or cut off by the controller."""
    unknown: bool = False
    """Whether a node has not been checked yet."""

    @property
    def text(self) -> str:
        rule = self.policy.rule
        problem = "down" if rule == REACH else "unhealthy" if rule == ANY else f"with a {rule} alert"
        share = 100 * len(self.matching) / self.total
        return f"{len(self.matching)} of {self.total} nodes {problem} ({share:.3g} %)"


def parse_policy(name: str, table: object) -> Policy:
    """Parse a table of the setting `policies`. Raises SettingsError."""
    where = f"policies.{clean(name, 60)}"
    if not isinstance(table, dict) or not table.keys() & {"warn", "crit"}:
        raise SettingsError(f"invalid {where}: it needs `warn` or `crit`", hint='write nodes = "@render", crit = "10%"')
    unknown = table.keys() - _FIELDS
    if unknown:
        raise SettingsError(f"unknown setting {where}.{clean(min(unknown), 60)}", hint=f"use {', '.join(_FIELDS)}")
    problem = str(table.get("problem", "down")).strip()
    rule, subject = split_key(problem)
    rule = rule.lower()
    problem = join_key(rule, subject)
    if rule not in METRICS and rule not in ("down", ANY, CHECK, FLAPPING, PROBE):
        raise SettingsError(f"invalid {where}.problem `{clean(problem, 60)}`", hint="use `down`, `any` or a metric")
    limits = []
    for key, state in (("crit", State.CRITICAL), ("warn", State.WARNING)):
        if key in table:
            try:
                limits.append((state, *amounts.parse_share(str(table[key]))))
            except UsageError as error:
                raise SettingsError(f"{where}.{key}: {error.message}", hint=error.hint) from None
    return Policy(
        clean(name, 60), str(table.get("nodes", "@*")), REACH if problem == "down" else problem, tuple(limits)
    )


def evaluate_policies(members: Mapping[Policy, Iterable[str]], verdicts: Mapping[str, Verdict]) -> list[PolicyResult]:
    """Evaluate each policy on those of its members that have a verdict, if there are any."""

    def counts(verdict: Verdict) -> bool:
        # A node behind a failed gateway is lost to the group, and is muted with that gateway.
        if verdict.maintenance or verdict.mute or verdict.blamed == CONTROLLER:
            return False
        cause = verdicts.get(verdict.blamed or "")
        return cause is None or cause.alert

    results = []
    for policy, names in members.items():
        checked = [verdicts[name] for name in names if name in verdicts]
        if checked:
            affected = [verdict for verdict in checked if verdict.reasons and any(map(policy.covers, verdict.reasons))]
            matching = tuple(verdict.node for verdict in affected if counts(verdict))
            state = policy.evaluate(len(matching), len(checked))
            hidden = state is not policy.evaluate(len(affected), len(checked))
            unknown = not all(verdict.known for verdict in checked)
            results.append(PolicyResult(policy, state, matching, len(checked), hidden, unknown))
    return results


def find_covered(results: Iterable[PolicyResult], verdicts: Mapping[str, Verdict]) -> set[tuple[str, str]]:
    """Return the node and key of each reason that a policy judges instead."""
    return {
        (name, reason.key)
        for result in results
        for name in result.matching
        for reason in verdicts[name].reasons
        if result.policy.covers(reason)
    }


def bind_policies(settings: Settings, inventory: Inventory) -> tuple[dict[Policy, list[str]], list[str]]:
    """Return the members of each policy, and warnings. Raises SettingsError.

    The settings serve all inventories, so an unknown group only disables its policy; the nodes' own alerts then count.
    """
    from ...inventory import select

    members = {}
    warnings = []
    for name, table in settings.policies.items():
        policy = parse_policy(name, table)
        try:
            chosen = select(policy.nodes)
        except SelectionError as error:
            raise SettingsError(f"policies.{policy.name}.nodes: {error.message}", hint=error.hint) from None
        if chosen.needs or "state" in chosen.fields:
            raise SettingsError(
                f"policies.{policy.name}.nodes cannot depend on live values", hint="use names, groups and labels"
            )
        try:
            members[policy] = chosen.resolve(inventory)
        except SelectionError as error:
            warnings.append(f"policy {policy.name} is ignored: {error}")
    return members, warnings
