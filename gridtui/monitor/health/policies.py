"""Alert policies: judge a group by how many of its nodes have a problem, instead of node by node.

With a policy, single failed nodes no longer raise alerts. There is one alert when too many have failed.

A *verdict* is a node's state, with a *reason* for each problem. A *soft* reason is not confirmed yet. A node that is
down is *blamed* on the gateway, or on the *controller* (this machine), whose failure explains that.
"""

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
"""In place of a rule: count the nodes that have any problem."""
_FIELDS = ("nodes", "problem", "warn", "crit")
_MAX_TEXT_LENGTH = 60
"""Characters of a name or value that is quoted from the settings."""


@dataclass(frozen=True, slots=True)
class Policy:
    """One policy from the settings: how many of some nodes may have a certain problem."""

    name: str
    nodes: str
    """A selection that needs no live values."""
    rule: str
    """The rule whose alerts are counted, `RULE:OBJECT`, or `ANY`."""
    limits: tuple[tuple[State, int, bool], ...]
    """Each limit is a state, the number of nodes above which it applies, and whether that is a percentage.

    The worst state comes first.
    """

    def covers(self, reason: Reason) -> bool:
        """Whether this reason is a confirmed problem of the kind that the policy counts."""
        return not reason.soft and self.rule in (ANY, reason.rule, reason.key)

    def evaluate(self, count: int, total: int) -> State:
        """Return the policy's state if `count` of its `total` nodes have the problem."""
        for state, limit, is_percentage in self.limits:
            is_exceeded = (100 * count > limit * total) if is_percentage else (count > limit)
            if is_exceeded:
                return state
        return State.OK


@dataclass(frozen=True, slots=True)
class PolicyResult:
    """The state of one policy. It replaces the alerts that it counts."""

    policy: Policy
    state: State
    matching: tuple[str, ...]
    """The nodes that have the problem, and are counted."""
    total: int
    muted: bool = False
    """Whether the state would be worse with the nodes that are muted or cut off by the controller."""
    unknown: bool = False
    """Whether a node has not been checked yet."""

    @property
    def text(self) -> str:
        """A summary such as `3 of 20 nodes down (15 %)`."""
        rule = self.policy.rule
        if rule == REACH:
            problem = "down"
        elif rule == ANY:
            problem = "unhealthy"
        else:
            problem = f"with a {rule} alert"
        count = len(self.matching)
        percent = 100 * count / self.total
        return f"{count} of {self.total} nodes {problem} ({percent:.3g} %)"


def parse_policy(name: str, table: object) -> Policy:
    """Parse a table of the setting `policies`, such as `{nodes = "@render", warn = 2, crit = "10%"}`.

    By default, a policy counts which of all nodes are down. Raises SettingsError.
    """
    name = clean(name, _MAX_TEXT_LENGTH)
    where = f"policies.{name}"
    if not isinstance(table, dict) or not ("warn" in table or "crit" in table):
        raise SettingsError(f"invalid {where}: it needs `warn` or `crit`", hint='write nodes = "@render", crit = "10%"')
    unknown_fields = table.keys() - _FIELDS
    if unknown_fields:
        first_unknown = clean(min(unknown_fields), _MAX_TEXT_LENGTH)
        raise SettingsError(f"unknown setting {where}.{first_unknown}", hint="use " + ", ".join(_FIELDS))

    rule = _parse_problem(str(table.get("problem", "down")), where)
    limits = []
    for key, state in (("crit", State.CRITICAL), ("warn", State.WARNING)):
        if key not in table:
            continue
        try:
            limit, is_percentage = amounts.parse_share(str(table[key]))
        except UsageError as error:
            raise SettingsError(f"{where}.{key}: {error.message}", hint=error.hint) from None
        limits.append((state, limit, is_percentage))

    nodes = str(table.get("nodes", "@*"))  # `@*` selects all nodes
    return Policy(name, nodes, rule, tuple(limits))


def _parse_problem(text: str, where: str) -> str:
    """Turn a policy's setting `problem`, such as `down` or `disk:/home`, into `Policy.rule`.

    `where` names the policy in errors. Raises SettingsError.
    """
    rule, object_name = split_key(text.strip())
    rule = rule.lower()
    problem = join_key(rule, object_name)
    if rule not in METRICS and rule not in ("down", ANY, CHECK, FLAPPING, PROBE):
        shown = clean(problem, _MAX_TEXT_LENGTH)
        raise SettingsError(f"invalid {where}.problem `{shown}`", hint="use `down`, `any` or a metric")
    return REACH if problem == "down" else problem


def evaluate_policies(members: Mapping[Policy, Iterable[str]], verdicts: Mapping[str, Verdict]) -> list[PolicyResult]:
    """Evaluate each policy on those of its members that have a verdict, if there are any."""
    results = []
    for policy, names in members.items():
        checked = [verdicts[name] for name in names if name in verdicts]
        if not checked:
            continue

        affected = [verdict for verdict in checked if verdict.reasons and any(map(policy.covers, verdict.reasons))]
        matching = tuple(verdict.node for verdict in affected if _is_counted(verdict, verdicts))
        total = len(checked)
        state = policy.evaluate(len(matching), total)
        state_without_mutes = policy.evaluate(len(affected), total)
        is_muted = state is not state_without_mutes
        is_unknown = not all(verdict.known for verdict in checked)
        results.append(PolicyResult(policy, state, matching, total, muted=is_muted, unknown=is_unknown))
    return results


def _is_counted(verdict: Verdict, verdicts: Mapping[str, Verdict]) -> bool:
    """Whether a node with a problem counts against its policy. Not if it is muted, or the controller is at fault."""
    if verdict.maintenance or verdict.mute or verdict.blamed == CONTROLLER:
        return False
    # A node behind a failed gateway is lost to the group, so it counts, unless that gateway is muted.
    gateway = verdicts.get(verdict.blamed or "")  # None if the node is blamed on nobody
    return gateway is None or gateway.alert  # `alert` is false for a muted node


def find_covered(results: Iterable[PolicyResult], verdicts: Mapping[str, Verdict]) -> set[tuple[str, str]]:
    """Return the node and the key of each reason that raises no alert of its own, because a policy counts it."""
    covered = set()
    for result in results:
        for name in result.matching:
            covered |= {(name, reason.key) for reason in verdicts[name].reasons if result.policy.covers(reason)}
    return covered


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
            selection = select(policy.nodes)
        except SelectionError as error:
            raise SettingsError(f"policies.{policy.name}.nodes: {error.message}", hint=error.hint) from None
        # `needs` is the live data for a condition such as `disk>90`. `fields` is what its conditions test.
        if selection.needs or "state" in selection.fields:
            raise SettingsError(
                f"policies.{policy.name}.nodes cannot depend on live values", hint="use names, groups and labels"
            )
        try:
            members[policy] = selection.resolve(inventory)
        except SelectionError as error:
            warnings.append(f"policy {policy.name} is ignored: {error}")
    return members, warnings
