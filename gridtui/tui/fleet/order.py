"""Sort and group nodes, and compute group totals. The generators are run by `kit.slices`."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field

from ...model import Node, State, Status
from ...monitor.health import CONTROLLER
from ..kit.slices import Work, batches
from ..kit.states import STATE_LABELS, StateKind, display_state
from ..kit.text import plural
from .columns import BY_NAME, COLUMNS, INDENT, MIN_RTT_RANGE, format_kernel, format_system

_TOTALS = [column.total for column in COLUMNS if column.total is not None and column.name not in ("rtt", "loss")]
_MEANS = tuple(total.metric for total in _TOTALS if not total.summed)
_SUMS = (*(total.metric for total in _TOTALS if total.summed), "mem.used", "mem.total")  # the summary line needs memory
_ALL = tuple({*_MEANS, *_SUMS})
GroupPath = tuple[tuple[int, str], ...]
"""A node's groups as (sort rank, title), outermost first."""
_MAX_REASONS = 1000


@dataclass(frozen=True, slots=True)
class GroupHeader:
    """A group header with its totals. Means cover only nodes with a known value."""

    title: str
    counts: Mapping[StateKind, int]
    means: Mapping[str, float] = field(default_factory=dict)
    sums: Mapping[str, float] = field(default_factory=dict)
    worst: str | None = None
    """The first node in the worst state; None if all are up."""
    key: str = ""
    """Stable across updates."""
    members: Sequence[str] = ()
    """The sorted nodes, including those of subgroups."""
    depth: int = 0
    folded: bool = False
    gateway: str = ""
    """Set if the group holds the nodes behind this failed gateway."""
    since: float = 0.0
    """When they were cut off."""
    unsteady: bool = False
    """Whether a node's round trips vary enough for a sparkline."""

    @property
    def label(self) -> str:
        return f"{INDENT * self.depth}{'▸' if self.folded else '▾'} {self.title}"


Line = str | GroupHeader
"""A line of the table: a node's name, or a group's header."""


def count_states(names: Sequence[str], status: Callable[[str], Status]) -> Work[Mapping[StateKind, int]]:
    counts: Counter[StateKind] = Counter()
    for batch in batches(names):
        counts.update([display_state(status(name)).kind for name in batch])
        yield
    return counts


class _GroupTotals:
    """Accumulates nodes and other totals, so that nested groups visit each node only once."""

    def __init__(self) -> None:
        self._counts: defaultdict[StateKind, int] = defaultdict(int)
        self._totals: defaultdict[str, float] = defaultdict(float)
        self._known: defaultdict[str, int] = defaultdict(int)
        self._worst: tuple[StateKind, str] | None = None
        self._unsteady = False

    def add(self, status: Status) -> None:
        totals, known = self._totals, self._known  # 2 µs per node
        state = display_state(status)
        self._counts[state.kind] += 1
        if state.kind is not StateKind.UP and (self._worst is None or state.kind < self._worst[0]):
            self._worst = (state.kind, status.node.name)
        trips = status.trips
        if trips.last is not None:
            totals["rtt"] += trips.last
            known["rtt"] += 1
            if trips.jitter and trips.jitter > MIN_RTT_RANGE / 5:
                self._unsteady = True
        if trips.sent and not state.no_data:
            totals["loss"] += trips.loss
            known["loss"] += 1
        if status.sample is None or state.no_data:
            return
        known_value = status.sample.metrics.get
        for name in _ALL:
            value = known_value(name)
            if value is not None and value == value:
                totals[name] += value
                known[name] += 1

    def join(self, other: _GroupTotals) -> None:
        for kind, number in other._counts.items():
            self._counts[kind] += number
        for name, total in other._totals.items():
            self._totals[name] += total
            self._known[name] += other._known[name]
        if other._worst is not None and (self._worst is None or other._worst[0] < self._worst[0]):
            self._worst = other._worst

    def group(
        self, title: str, key: str = "", members: Sequence[str] = (), depth: int = 0, folded: bool = False
    ) -> GroupHeader:
        totals = self._totals
        known = self._known
        means = {name: totals[name] / known[name] for name in ("rtt", "loss", *_MEANS) if known[name]}
        sums = {name: totals[name] for name in _SUMS if known[name]}
        worst = self._worst[1] if self._worst is not None else None
        return GroupHeader(
            title, dict(self._counts), means, sums, worst, key, members, depth, folded, unsteady=self._unsteady
        )


def total_nodes(names: Sequence[str], status: Callable[[str], Status]) -> Work[GroupHeader]:
    total = _GroupTotals()
    for batch in batches(names):
        for name in batch:
            total.add(status(name))
        yield
    return total.group("")


def group_keys(nodes: Iterable[Node]) -> tuple[str, ...]:
    """The available groupings in cycling order, starting with '' for none."""
    labels: dict[str, None] = {}
    groups = False
    for node in nodes:
        groups = groups or bool(node.groups)
        labels.update(dict.fromkeys(node.labels))
    return ("", *(("group",) if groups else ()), "state", *(f"label:{name}" for name in sorted(labels)), "system")


def arrange_nodes(
    names: Sequence[str],
    status: Callable[[str], Status],
    sort: str = "problems",
    descending: bool = False,
    group: str = "",
    paths: Mapping[str, Sequence[str]] | None = None,
    score: Callable[[str], int | None] | None = None,
    folded: Set[str] = frozenset(),
) -> Work[list[Line]]:
    """The lines of the table. Ties keep the order of `names`, and unknown values come last in both directions.

    `score` returns a node's posture score, `paths` comes from `group_paths`, and groups in `folded` show only their header.
    """
    ordered = yield from _sorted(names, status, sort, descending, score)
    if not group:
        return list(ordered)
    group_key = _grouping_key(status, group, paths or {})
    grouped: dict[Hashable, list[str]] = {}
    for batch in batches(ordered):
        for name in batch:
            grouped.setdefault(group_key(name), []).append(name)
        yield
    # Build one path per group instead of one per node.
    own = {_path(what, group): names for what, names in grouped.items()}
    members, sums = yield from _total_groups(own, status)
    lines: list[Line] = []
    closed: GroupPath | None = None
    for path in sorted(members):  # subgroups sort directly after their parent
        if closed is not None and path[: len(closed)] == closed:
            continue
        title = path[-1][1]
        key = f"{group}/{title}"
        lines.append(sums[path].group(title, key, members[path], len(path) - 1, key in folded))
        if key in folded:
            closed = path
        else:
            lines += own.get(path, ())
    return lines


def bundle_dependents(lines: Sequence[Line], status: Callable[[str], Status], expanded: Set[str]) -> Work[list[Line]]:
    """Within each group, gather the nodes behind a failed gateway under one header, folded unless its key is in `expanded`.

    The header follows the gateway. If the gateway is not in that group, the header takes the place of the first node.
    """
    sections: list[tuple[GroupHeader | None, list[str], dict[str, list[str]]]] = [(None, [], {})]
    for batch in batches(lines):
        for line in batch:
            if isinstance(line, GroupHeader):
                sections.append((line, [], {}))
                continue
            sections[-1][1].append(line)
            verdict = status(line).verdict
            # In a chain of failed gateways, the monitor blames the topmost one.
            if verdict.blamed and verdict.blamed != CONTROLLER and verdict.layer and not verdict.maintenance:
                sections[-1][2].setdefault(verdict.blamed, []).append(line)
        yield
    result: list[Line] = []
    for parent, names, behind in sections:
        behind = {gateway: members for gateway, members in behind.items() if len(members) > 1}
        loose = set(names).difference(*behind.values())
        after: dict[str, list[Line]] = {}
        for gateway, members in behind.items():
            key = f"behind/{gateway}/{parent.key if parent else ''}"
            header = GroupHeader(
                plural(len(members), "node"),
                {StateKind.EXPLAINED: len(members)},
                key=key,
                members=members,
                depth=parent.depth + 1 if parent else 0,
                folded=key not in expanded,
                gateway=gateway,
                since=status(members[0]).verdict.problem_since,
            )
            after[gateway if gateway in loose else members[0]] = [header] if header.folded else [header, *members]
        result += [parent] if parent else []
        for name in names:
            if name in loose:
                result.append(name)
            result += after.get(name, ())
        yield
    return result


def find_parents(lines: Sequence[Line]) -> list[GroupHeader | None]:
    """The innermost header above each node, and None for headers."""
    parents: list[GroupHeader | None] = []
    group = bundle = None
    left = 0
    for line in lines:
        if isinstance(line, str):
            parents.append(bundle if left > 0 else group)
            left -= 1
            continue
        parents.append(None)
        if line.gateway:
            bundle = line
            left = 0 if line.folded else len(line.members)
        else:
            group = line
    return parents


def _total_groups(
    own: Mapping[GroupPath, Sequence[str]], status: Callable[[str], Status]
) -> Work[tuple[Mapping[GroupPath, Sequence[str]], Mapping[GroupPath, _GroupTotals]]]:
    """The members and totals of every group, including its subgroups."""
    members: dict[GroupPath, list[str]] = {}
    sums: dict[GroupPath, _GroupTotals] = {}
    for path, names in own.items():
        mine = _GroupTotals()
        for batch in batches(names):
            for name in batch:
                mine.add(status(name))
            yield
        for depth in range(1, len(path) + 1):
            members.setdefault(path[:depth], []).extend(names)
            sums.setdefault(path[:depth], _GroupTotals()).join(mine)
    return members, sums


def _grouping_key(
    status: Callable[[str], Status], group: str, paths: Mapping[str, Sequence[str]]
) -> Callable[[str], Hashable]:
    """A function that returns the value to group a node by."""
    if group == "group":
        return lambda name: tuple(paths.get(name, ()))
    if group == "state":
        return lambda name: display_state(status(name)).kind
    if group == "system":
        return lambda name: (format_system(status(name)), format_kernel(status(name)))
    label = group.removeprefix("label:")
    return lambda name: status(name).node.labels.get(label)


def _path(grouped: Hashable, group: str) -> GroupPath:
    if group == "group":
        assert isinstance(grouped, tuple)
        return tuple((0, title) for title in grouped) or ((1, "(no group)"),)
    if group == "state":
        assert isinstance(grouped, StateKind)
        return ((grouped, STATE_LABELS[grouped]),)
    if group == "system":
        assert isinstance(grouped, tuple)
        return ((0, ", ".join(grouped)) if all(grouped) else (1, "(not known)"),)
    label = group.removeprefix("label:")
    return ((1, f"(no {label})") if grouped is None else (0, f"{label}={grouped}"),)


def listed_nodes(lines: Iterable[Line]) -> list[str]:
    """The nodes of these lines, including those in folded groups."""
    names: list[str] = []
    for line in lines:
        if isinstance(line, str):
            names.append(line)
        elif line.folded:
            names += line.members
    return names


def group_paths(nodes: Mapping[str, Node]) -> dict[str, tuple[str, ...]]:
    """The groups that each node is shown under, outermost first.

    A node belongs to its smallest group, and a group to its smallest strict superset. Groups that contain every node are omitted.
    """
    holds: defaultdict[str, set[str]] = defaultdict(set)
    for name, node in nodes.items():
        for group in node.groups:
            holds[group].add(name)
    useful = {group for group, names in holds.items() if group not in ("all", "ungrouped") and len(names) < len(nodes)}
    if not useful:
        useful = set(holds) - {"all", "ungrouped"}

    def smallest(groups: Iterable[str]) -> str | None:
        return min(groups, key=lambda group: (len(holds[group]), group), default=None)

    above: dict[str, tuple[str, ...]] = {}

    def path(group: str) -> tuple[str, ...]:
        if group not in above:
            mine = holds[group]
            candidates = nodes[next(iter(mine))].groups
            parent = smallest(candidate for candidate in candidates if candidate in useful and holds[candidate] > mine)
            above[group] = (*path(parent), group) if parent is not None else (group,)
        return above[group]

    return {
        name: path(innermost)
        for name, node in nodes.items()
        if (innermost := smallest(group for group in node.groups if group in useful)) is not None
    }


def _sorted(
    names: Sequence[str],
    status: Callable[[str], Status],
    sort: str,
    descending: bool,
    score: Callable[[str], int | None] | None,
) -> Work[Sequence[str]]:
    if sort == "inventory":
        return list(reversed(names)) if descending else names
    key: Callable[[Status], float | str | None] | None = _severity if sort == "problems" else BY_NAME[sort].key
    assert key is not None
    known: dict[str, float | str] = {}
    unknown: list[str] = []
    for batch in batches(names):
        for name in batch:
            value = score(name) if score is not None and sort == "posture" else key(status(name))
            if value is None:
                unknown.append(name)
            else:
                known[name] = value
        yield
    # Python's sort is also stable in reverse, so ties keep the inventory order.
    return sorted(known, key=known.__getitem__, reverse=descending) + unknown


def _severity(status: Status) -> int:
    """Worst state first; within a state, most reasons first."""
    kind = display_state(status).kind
    if kind is not StateKind.CRITICAL and kind is not StateKind.WARNING:
        return kind * _MAX_REASONS
    counted = sum(not reason.soft and reason.state is not State.OK for reason in status.verdict.reasons)
    return kind * _MAX_REASONS - min(counted, _MAX_REASONS - 1)
