"""Sort and group nodes, and compute group totals.

A function that returns `Work[X]` is a generator with the result X. Each bare `yield` is a place where `kit.slices` may
pause it, so that a large fleet does not delay keys. The argument `status` returns the status of a node by its name.

A grouping says what the nodes are grouped by: `group` (the inventory's groups), `state`, `system` or `label:NAME`. A
gateway is a node through which others are reached. When it fails, the nodes behind it are shown as one bundle.

A node's `trips` are the statistics of its pings. It has `no_data` while it has no current values, as when it is
unreachable. Its verdict is the monitor's judgement of its health, with one reason for each problem. `StateKind` is
ordered worst first.
"""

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

# Round trips and loss come from pings, all other totals from samples.
_TOTALS = [column.total for column in COLUMNS if column.total is not None and column.name not in ("rtt", "loss")]
_MEANS = tuple(total.metric for total in _TOTALS if not total.summed)
_SUMS = (*(total.metric for total in _TOTALS if total.summed), "mem.used", "mem.total")  # the summary line needs memory
_SAMPLED_METRICS = tuple({*_MEANS, *_SUMS})
GroupPath = tuple[tuple[int, str], ...]
"""A node's groups as (sort rank, title), outermost first."""
_MAX_REASONS = 1000
"""The distance between the ranks of two states, which no number of reasons can bridge."""


@dataclass(frozen=True, slots=True)
class GroupHeader:
    """A group header with its totals. Means cover only nodes with a known value."""

    title: str
    counts: Mapping[StateKind, int]
    """The number of nodes in each state."""
    means: Mapping[str, float] = field(default_factory=dict)
    sums: Mapping[str, float] = field(default_factory=dict)
    worst: str | None = None
    """The first node in the worst state; None if all are up."""
    key: str = ""
    """Identifies the group across updates, such as `group/web`."""
    members: Sequence[str] = ()
    """The sorted nodes, including those of subgroups."""
    depth: int = 0
    """The number of groups around this one."""
    folded: bool = False
    gateway: str = ""
    """Set if the group holds the nodes behind this failed gateway."""
    since: float = 0.0
    """When the nodes behind the gateway were cut off."""
    unsteady: bool = False
    """Whether a node's round trips vary enough for a sparkline."""

    @property
    def label(self) -> str:
        """The indented title, after an arrow that shows whether the group is folded."""
        indent = INDENT * self.depth
        arrow = "▸" if self.folded else "▾"
        return f"{indent}{arrow} {self.title}"


Line = str | GroupHeader
"""A line of the table: a node's name, or a group's header."""


def count_states(names: Sequence[str], status: Callable[[str], Status]) -> Work[Mapping[StateKind, int]]:
    """Return how many of these nodes are in each state."""
    counts: Counter[StateKind] = Counter()
    for batch in batches(names):
        counts.update([display_state(status(name)).kind for name in batch])
        yield
    return counts


class _GroupTotals:
    """The running totals of a group of nodes.

    The totals of a subgroup can be added as a whole, so that nested groups visit each node only once.
    """

    def __init__(self) -> None:
        self._counts: defaultdict[StateKind, int] = defaultdict(int)
        self._sums: defaultdict[str, float] = defaultdict(float)
        self._value_counts: defaultdict[str, int] = defaultdict(int)
        """For each metric, the number of nodes whose value is in `_sums`."""
        self._worst_kind = StateKind.UP
        self._worst_node: str | None = None
        self._unsteady = False

    def add(self, status: Status) -> None:
        """Add one node. This takes about 2 µs, and runs for every node of the fleet."""
        sums = self._sums
        value_counts = self._value_counts

        state = display_state(status)
        self._counts[state.kind] += 1
        if state.kind < self._worst_kind:  # worse states have lower numbers
            self._worst_kind = state.kind
            self._worst_node = status.node.name

        trips = status.trips
        if trips.last is not None:
            sums["rtt"] += trips.last
            value_counts["rtt"] += 1
            if trips.jitter and trips.jitter > MIN_RTT_RANGE / 5:  # enough to show in a sparkline
                self._unsteady = True
        if trips.sent and not state.no_data:
            sums["loss"] += trips.loss
            value_counts["loss"] += 1

        if status.sample is None or state.no_data:
            return
        read_metric = status.sample.metrics.get
        for name in _SAMPLED_METRICS:
            value = read_metric(name)
            if value is not None and value == value:  # only NaN differs from itself
                sums[name] += value
                value_counts[name] += 1

    def join(self, other: _GroupTotals) -> None:
        """Add the totals of a subgroup."""
        for kind, count in other._counts.items():
            self._counts[kind] += count
        for name, total in other._sums.items():
            self._sums[name] += total
            self._value_counts[name] += other._value_counts[name]
        if other._worst_kind < self._worst_kind:
            self._worst_kind = other._worst_kind
            self._worst_node = other._worst_node

    def build_header(
        self, title: str, key: str = "", members: Sequence[str] = (), depth: int = 0, folded: bool = False
    ) -> GroupHeader:
        """Return a group header with these totals. The arguments become the `GroupHeader` fields of the same names."""
        value_counts = self._value_counts
        means = {name: self._sums[name] / value_counts[name] for name in ("rtt", "loss", *_MEANS) if value_counts[name]}
        sums = {name: self._sums[name] for name in _SUMS if value_counts[name]}
        return GroupHeader(
            title,
            counts=dict(self._counts),
            means=means,
            sums=sums,
            worst=self._worst_node,
            key=key,
            members=members,
            depth=depth,
            folded=folded,
            unsteady=self._unsteady,
        )


def total_nodes(names: Sequence[str], status: Callable[[str], Status]) -> Work[GroupHeader]:
    """Return the totals of these nodes, as a header without a title."""
    total = _GroupTotals()
    for batch in batches(names):
        for name in batch:
            total.add(status(name))
        yield
    return total.build_header(title="")


def group_keys(nodes: Iterable[Node]) -> tuple[str, ...]:
    """Return the groupings that these nodes allow, in cycling order. The first is "", for no grouping."""
    labels: set[str] = set()
    has_groups = False
    for node in nodes:
        labels.update(node.labels)
        if node.groups:
            has_groups = True

    groupings = [""]
    if has_groups:
        groupings.append("group")
    groupings.append("state")
    groupings += [f"label:{name}" for name in sorted(labels)]
    groupings.append("system")
    return tuple(groupings)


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
    """Return the lines of the table: the sorted nodes, each below the header of its group.

    Ties keep the order of `names`, and unknown values come last in both directions. `group` is the grouping, such as
    `state`. `paths` has the nested inventory groups of each node, for the grouping `group`. `score` returns a node's
    posture score. The groups whose keys are in `folded` show only their header.
    """
    ordered = yield from _sort_nodes(names, status, sort, descending, score)
    if not group:
        return list(ordered)

    read_value = _grouping_key(status, group, paths or {})
    nodes_by_value: dict[Hashable, list[str]] = {}
    for batch in batches(ordered):
        for name in batch:
            nodes_by_value.setdefault(read_value(name), []).append(name)
        yield
    # Each value becomes a `GroupPath`. Doing that only now builds one path per group, instead of one per node.
    direct_members = {_build_group_path(value, group): nodes for value, nodes in nodes_by_value.items()}
    all_members, totals = yield from _total_groups(direct_members, status)

    lines: list[Line] = []
    last_folded: GroupPath | None = None
    for path in sorted(all_members):  # subgroups sort directly after their parent
        is_inside_folded = last_folded is not None and path[: len(last_folded)] == last_folded
        if is_inside_folded:
            continue
        _rank, title = path[-1]
        key = f"{group}/{title}"
        is_folded = key in folded
        lines.append(totals[path].build_header(title, key, all_members[path], depth=len(path) - 1, folded=is_folded))
        if is_folded:
            last_folded = path
        else:
            lines += direct_members.get(path, ())
    return lines


@dataclass(slots=True)
class _Section:
    """A header and the nodes up to the next header. The nodes before the first header have none."""

    header: GroupHeader | None
    names: list[str] = field(default_factory=list)
    behind: dict[str, list[str]] = field(default_factory=dict)
    """Those of the nodes that are cut off, by their failed gateway."""


def bundle_dependents(lines: Sequence[Line], status: Callable[[str], Status], expanded: Set[str]) -> Work[list[Line]]:
    """Within each group, gather the nodes behind a failed gateway under one header. Return the new lines.

    Such a header is folded unless its key is in `expanded`.
    """
    section = _Section(None)
    sections = [section]
    for batch in batches(lines):
        for line in batch:
            if isinstance(line, GroupHeader):
                section = _Section(line)
                sections.append(section)
                continue
            section.names.append(line)
            verdict = status(line).verdict
            # In a chain of failed gateways, the monitor blames the topmost one. It may also blame this machine.
            gateway = verdict.blamed
            if not gateway or gateway == CONTROLLER:
                continue
            is_down = bool(verdict.layer)  # `layer` is the step of the connection that has failed
            if is_down and not verdict.maintenance:
                section.behind.setdefault(gateway, []).append(line)
        yield

    new_lines: list[Line] = []
    for section in sections:
        new_lines += _bundle_section(section, status, expanded)
        yield
    return new_lines


def _bundle_section(section: _Section, status: Callable[[str], Status], expanded: Set[str]) -> list[Line]:
    """Return the lines of a section, with one bundle for each gateway that cuts off several of its nodes.

    A bundle follows its gateway. If the gateway is not in this section, the bundle takes the place of its first node.
    """
    parent = section.header
    parent_key = parent.key if parent else ""
    depth = parent.depth + 1 if parent else 0
    bundles = {gateway: members for gateway, members in section.behind.items() if len(members) > 1}
    unbundled = set(section.names).difference(*bundles.values())

    bundle_lines: dict[str, list[Line]] = {}  # by the node at whose place they are inserted
    for gateway, members in bundles.items():
        key = f"behind/{gateway}/{parent_key}"
        header = GroupHeader(
            title=plural(len(members), "node"),
            counts={StateKind.EXPLAINED: len(members)},  # the state of nodes behind a failed gateway
            key=key,
            members=members,
            depth=depth,
            folded=key not in expanded,
            gateway=gateway,
            since=status(members[0]).verdict.problem_since,
        )
        place = gateway if gateway in unbundled else members[0]
        bundle_lines[place] = [header] if header.folded else [header, *members]

    lines: list[Line] = [parent] if parent else []
    for name in section.names:
        if name in unbundled:
            lines.append(name)
        lines += bundle_lines.get(name, ())
    return lines


def find_parents(lines: Sequence[Line]) -> list[GroupHeader | None]:
    """Return the innermost header that each line belongs to. It is None for headers and for nodes outside groups."""
    parents: list[GroupHeader | None] = []
    group = None
    bundle = None
    # A group lasts until the next header. A bundle ends after its members, and its group then continues.
    left_in_bundle = 0
    for line in lines:
        if isinstance(line, str):
            parents.append(bundle if left_in_bundle > 0 else group)
            left_in_bundle -= 1
            continue

        parents.append(None)
        if line.gateway:
            bundle = line
            left_in_bundle = 0 if line.folded else len(line.members)
        else:
            group = line
    return parents


def _total_groups(
    direct_members: Mapping[GroupPath, Sequence[str]], status: Callable[[str], Status]
) -> Work[tuple[Mapping[GroupPath, Sequence[str]], Mapping[GroupPath, _GroupTotals]]]:
    """Return the members and the totals of every group. Both include the nodes of its subgroups.

    `direct_members` has each node only under its innermost group.
    """
    members: dict[GroupPath, list[str]] = {}
    totals: dict[GroupPath, _GroupTotals] = {}
    for path, names in direct_members.items():
        direct_totals = _GroupTotals()
        for batch in batches(names):
            for name in batch:
                direct_totals.add(status(name))
            yield
        # The nodes count in their own group and in every group around it.
        for depth in range(1, len(path) + 1):
            members.setdefault(path[:depth], []).extend(names)
            totals.setdefault(path[:depth], _GroupTotals()).join(direct_totals)
    return members, totals


def _grouping_key(
    status: Callable[[str], Status], grouping: str, paths: Mapping[str, Sequence[str]]
) -> Callable[[str], Hashable]:
    """Return a function that takes a node's name, and returns the value to group it by."""
    if grouping == "group":
        return lambda name: tuple(paths.get(name, ()))
    if grouping == "state":
        return lambda name: display_state(status(name)).kind
    if grouping == "system":
        return lambda name: (format_system(status(name)), format_kernel(status(name)))
    label = grouping.removeprefix("label:")
    return lambda name: status(name).node.labels.get(label)


def _build_group_path(value: Hashable, grouping: str) -> GroupPath:
    """Return the path of the group whose nodes have this `value`, which comes from `_grouping_key`.

    Nodes without a value get the rank 1 instead of 0, so that their group comes last.
    """
    if grouping == "group":
        assert isinstance(value, tuple)  # the names of nested groups
        if not value:
            return ((1, "(no group)"),)
        return tuple((0, title) for title in value)

    if grouping == "state":
        assert isinstance(value, StateKind)
        return ((value, STATE_LABELS[value]),)  # the state is the rank, so the worst comes first

    if grouping == "system":
        assert isinstance(value, tuple)  # the distribution and the kernel
        if not all(value):
            return ((1, "(not known)"),)
        return ((0, ", ".join(value)),)

    label = grouping.removeprefix("label:")
    if value is None:
        return ((1, f"(no {label})"),)
    return ((0, f"{label}={value}"),)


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
    """Return the groups that each node is shown under, outermost first. Nodes without a group are left out.

    A node belongs to its smallest group. A group belongs to the smallest larger group that contains all its nodes.
    Groups that contain every node are omitted, unless there are no others.
    """
    members: defaultdict[str, set[str]] = defaultdict(set)
    for name, node in nodes.items():
        for group in node.groups:
            members[group].add(name)
    named_groups = set(members) - {"all", "ungrouped"}  # Ansible's implicit groups
    partial_groups = {group for group in named_groups if len(members[group]) < len(nodes)}
    shown_groups = partial_groups or named_groups

    def find_smallest(groups: Iterable[str]) -> str | None:
        candidates = shown_groups.intersection(groups)
        return min(candidates, key=lambda group: (len(members[group]), group), default=None)

    known_paths: dict[str, tuple[str, ...]] = {}

    def find_path(group: str) -> tuple[str, ...]:
        if group not in known_paths:
            # A superset of this group contains each of its nodes. So we need to search only the groups of one node.
            any_member = nodes[next(iter(members[group]))]
            supersets = [other for other in any_member.groups if members[other] > members[group]]
            parent = find_smallest(supersets)
            parent_path = () if parent is None else find_path(parent)
            known_paths[group] = (*parent_path, group)
        return known_paths[group]

    paths = {}
    for name, node in nodes.items():
        innermost = find_smallest(node.groups)
        if innermost is not None:
            paths[name] = find_path(innermost)
    return paths


def _sort_nodes(
    names: Sequence[str],
    status: Callable[[str], Status],
    sort: str,
    descending: bool,
    score: Callable[[str], int | None] | None,
) -> Work[Sequence[str]]:
    """Sort nodes by a column, by `problems` or as in the `inventory`. Nodes without a value come last.

    `score` returns a node's security score by its name, for the column `posture`.
    """
    if sort == "inventory":
        return list(reversed(names)) if descending else names

    read_key = _rank_severity if sort == "problems" else BY_NAME[sort].key
    assert read_key is not None
    # The posture score is not part of a status, so `read_key` cannot read it. `read_score` then takes its place.
    read_score = score if sort == "posture" else None

    keys: dict[str, float | str] = {}
    without_key: list[str] = []
    for batch in batches(names):
        for name in batch:
            key = read_key(status(name)) if read_score is None else read_score(name)
            if key is None:
                without_key.append(name)
            else:
                keys[name] = key
        yield
    # Python's sort is also stable in reverse, so ties keep the inventory order.
    return sorted(keys, key=keys.__getitem__, reverse=descending) + without_key


def _rank_severity(status: Status) -> int:
    """Return a sort key that puts the worst state first and, within a state, the most confirmed reasons."""
    kind = display_state(status).kind
    if kind is not StateKind.CRITICAL and kind is not StateKind.WARNING:
        return kind * _MAX_REASONS
    # A soft reason is not confirmed yet.
    reason_count = sum(not reason.soft and reason.state is not State.OK for reason in status.verdict.reasons)
    return kind * _MAX_REASONS - min(reason_count, _MAX_REASONS - 1)
