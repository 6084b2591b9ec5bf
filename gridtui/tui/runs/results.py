"""Group and list a command's results by identical output, and format the statuses that exec and push share.

Each group holds one copy of its output, however many nodes it has. A "node set" is the short form of a list of names,
such as `web[01-03]`. An "outcome" is the `ExecResult` of one node.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from ...exec import ExecResult, ExecStatus, OutputGroup, sanitise_line, summary
from ..kit.lines import NodeLines
from ..kit.text import StyledText, fit, fit_name, plain, width

GroupKey = tuple[object, ...]
RUNNING_KEY: GroupKey = ("running",)
"""The key of the group of unfinished nodes."""

PREVIEW_BYTES = 4096
MEASURED_GROUPS = 30
"""The number of groups that determine the width of the node column."""

RUNNING = "▸"
GLYPHS: Mapping[str, str] = {
    ExecStatus.OK: "●",
    ExecStatus.FAILED: "✖",
    ExecStatus.TIMEOUT: "◆",
    ExecStatus.UNREACHABLE: "▲",
    ExecStatus.CANCELLED: "‖",
    ExecStatus.SKIPPED: "○",
}
ROLES: Mapping[str, str] = {
    ExecStatus.OK: "ok",
    ExecStatus.FAILED: "critical",
    ExecStatus.TIMEOUT: "critical",
    ExecStatus.UNREACHABLE: "critical",
    ExecStatus.CANCELLED: "dim",
    ExecStatus.SKIPPED: "dim",
}
"""Keyed by status value, so that it serves both exec and push."""


@dataclass(slots=True)
class ExecResultGroup:
    """Nodes with identical results."""

    key: GroupKey
    sample: ExecResult
    """The first node's result, including its output."""
    names: set[str] = field(default_factory=set)
    version: int = 0
    """Increases when nodes are added or removed."""

    @property
    def ran(self) -> bool:
        """Whether there is output to compare: the command started or printed something."""
        sample = self.sample
        started = sample.status not in (ExecStatus.UNREACHABLE, ExecStatus.SKIPPED)
        return started or bool(sample.stdout or sample.stderr)

    def preview(self, common: ExecResultGroup) -> str:
        """One line of output that stands for this group.

        It is the first line that the standard output of the `common` group lacks, otherwise the first line.
        """
        lines = _split_preview(_choose_output(self.sample))
        common_lines = set(_split_preview(common.sample.stdout))
        chosen = next((line for line in lines if line not in common_lines), lines[0])
        return sanitise_line(chosen).expandtabs()

    @property
    def comparable(self) -> OutputGroup:
        """The group in the form that the diff functions take."""
        return OutputGroup(tuple(self.names), self.sample)


def _choose_output(outcome: ExecResult) -> bytes:
    """The text to preview: the error text of a command that has failed, otherwise its standard output.

    If the preferred text is empty, the other one is used.
    """
    error_text = outcome.stderr
    if not error_text and outcome.error:  # `error` is gridtui's own message, not the command's
        error_text = summary.describe_failure(outcome).encode(errors="replace")
    if outcome.ok:
        return outcome.stdout or error_text
    return error_text or outcome.stdout


def _split_preview(output: bytes) -> list[bytes]:
    """The lines at the start of an output. There is always at least one."""
    return output[:PREVIEW_BYTES].strip().split(b"\n")


class ExecResults:
    """The results of one command, across retries."""

    def __init__(self) -> None:
        self.running: dict[str, bytes] = {}
        """Nodes that have not ended, each with its newest line of output."""
        self.outcomes: dict[str, ExecResult] = {}
        """Each node's outcome, without its output."""
        self._groups: dict[GroupKey, ExecResultGroup] = {}
        self._node_keys: dict[str, GroupKey] = {}

    def start(self, names: Iterable[str]) -> None:
        """Mark nodes as running and discard their previous results."""
        for name in names:
            self._remove(name)
            self.outcomes.pop(name, None)
            self.running[name] = b""

    def on_output(self, name: str, lines: Sequence[bytes]) -> None:
        if lines and name in self.running:
            self.running[name] = lines[-1]

    def add(self, outcome: ExecResult) -> None:
        """Record a finished node, and put it into the group with the same status, reason and output."""
        name = outcome.node
        self._remove(name)
        self.running.pop(name, None)
        self.outcomes[name] = replace(outcome, stdout=b"", stderr=b"")

        reason = summary.describe_failure(outcome)
        key = outcome.status, outcome.exit, reason, outcome.truncated, outcome.stdout, outcome.stderr
        group = self._groups.get(key)
        if group is None:
            group = ExecResultGroup(key, outcome)
            self._groups[key] = group
        group.names.add(name)
        group.version += 1
        # `key` is equal to `group.key`, but storing it would keep this node's copy of the output in memory.
        self._node_keys[name] = group.key

    def _remove(self, name: str) -> None:
        """Take a node out of its group, and delete the group if it becomes empty."""
        key = self._node_keys.pop(name, None)
        if key is not None:
            group = self._groups[key]
            group.names.discard(name)
            group.version += 1
            if not group.names:
                del self._groups[key]

    @property
    def size(self) -> int:
        """Bytes of output in memory."""
        return sum(len(group.sample.stdout) + len(group.sample.stderr) for group in self._groups.values())

    def discard_output(self) -> None:
        """Discard all output. Groups that differed only in their output merge."""
        outcomes_without_output = list(self.outcomes.values())
        self._groups.clear()
        self._node_keys.clear()
        for outcome in outcomes_without_output:
            self.add(outcome)

    def groups(self) -> list[ExecResultGroup]:
        """All groups, the largest first, but those on which the command did not run go last.

        Groups of the same size are in the order of arrival.
        """
        return sorted(self._groups.values(), key=lambda group: (not group.ran, -len(group.names)))

    def most_common(self) -> ExecResultGroup | None:
        """The largest successful group, otherwise the largest that ran."""
        ran = [group for group in self.groups() if group.ran]
        for group in ran:
            if group.sample.ok:
                return group
        return ran[0] if ran else None

    def outliers(self) -> list[str]:
        """The nodes that differ from the most common outcome, or failed."""
        common = self.most_common()
        return [
            name
            for name, outcome in self.outcomes.items()
            if not outcome.ok or common is None or self._node_keys[name] != common.key
        ]


def status_label(outcome: ExecResult) -> str:
    """A short label for a failure, such as `exit 3`, `timeout` or `unreachable: tcp`. Empty on success."""
    if outcome.ok:
        return ""
    if outcome.status is ExecStatus.FAILED and outcome.exit is not None:
        return f"exit {outcome.exit}"
    # `layer` is the part of the connection that has failed, such as `tcp`.
    return f"{outcome.status}: {outcome.layer}" if outcome.layer else str(outcome.status)


def format_counts(statuses: Iterable[str], running: int) -> list[StyledText]:
    """The number of nodes in each status, such as `▸ 12 running  ● 40 ok  ✖ 2 failed`. Zeros are omitted."""
    counts = {str(status): 0 for status in ExecStatus}
    for status in statuses:
        counts[str(status)] += 1

    chunks: list[StyledText] = []
    if running:
        chunks.append(((f"{RUNNING} {running} running", "accent"),))
    for status, count in counts.items():
        if count:
            chunks.append(((f"{GLYPHS[status]} {count} {status}", ROLES[status]),))
    return chunks


class _Row(NamedTuple):
    """A row of the list: a group's heading if `node` is None, otherwise one node of an expanded group."""

    group_key: GroupKey
    node: str | None = None


class _FoldedNames(NamedTuple):
    """A group's node set, and the version of the group from which it was made."""

    version: int
    node_set: str


class ResultGroupLines(NodeLines):
    """The list with one row per group of identical results. A group can be expanded to list its nodes.

    The nodes that still run form the first group. `fold` turns names into a node set.
    """

    def __init__(self, fold: Callable[[Iterable[str]], str], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._fold = fold
        self._folded: dict[GroupKey, _FoldedNames] = {}
        """The cached node set of each group."""
        self._expanded: set[GroupKey] = set()
        self._groups: Mapping[GroupKey, ExecResultGroup] = {}
        self._unfinished: Sequence[str] = ()
        self._rows: list[_Row] = []
        self._name_width = 0

    def set_groups(self, groups: Sequence[ExecResultGroup], running: Iterable[str]) -> None:
        """Show these groups, and the names of the nodes that still run."""
        before = self._groups
        self._groups = {group.key: group for group in groups}
        self._unfinished = tuple(running)

        # Forget the node sets of groups that are gone, or were replaced by a new group with the same key.
        self._folded = {key: cached for key, cached in self._folded.items() if before[key] is self._groups.get(key)}
        # Only groups that still exist stay expanded.
        self._expanded &= {*self._groups, RUNNING_KEY}

        node_sets = [self._cached_node_set(group) for group in groups[:MEASURED_GROUPS]]
        self._name_width = max(map(width, node_sets), default=0)
        self._rebuild_rows()

    def _rebuild_rows(self) -> None:
        """List the heading of each group, the running nodes first, and below it the nodes if it is expanded."""
        keys = list(self._groups)
        if self._unfinished:
            keys.insert(0, RUNNING_KEY)
        self._rows = []
        for key in keys:
            self._rows.append(_Row(key))
            if key in self._expanded:
                names = self._unfinished if key == RUNNING_KEY else self._groups[key].names
                self._rows += [_Row(key, name) for name in sorted(names)]
        self.reload_lines(len(self._rows))

    def line_key(self, index: int) -> Hashable:
        return self._rows[index]

    @property
    def key(self) -> GroupKey | None:
        """The key of the group under the cursor."""
        return self._rows[self.cursor].group_key if self.cursor < len(self._rows) else None

    @property
    def group(self) -> ExecResultGroup | None:
        """The group under the cursor; None for the running nodes."""
        return self._groups.get(self.key) if self.key is not None else None

    def nodes(self, index: int) -> Collection[str]:
        """The nodes that a row stands for: one node, or all nodes of its group if the row is a heading."""
        key, name = self._rows[index]
        if name is not None:
            return (name,)
        group = self._groups.get(key)
        return group.names if group is not None else self._unfinished

    def toggle_group(self) -> None:
        """Expand or collapse the group under the cursor."""
        key = self.key
        if key is None:
            return
        if key in self._expanded:
            self._expanded.remove(key)
            self.seek(key)  # the cursor may be on a node that disappears
        else:
            self._expanded.add(key)
        self._rebuild_rows()

    def seek(self, key: GroupKey) -> None:
        """Put the cursor on a group."""
        for index, row in enumerate(self._rows):
            if row.group_key == key:
                self.move_cursor(index)
                return

    def parts(self, index: int) -> StyledText:
        """Format a row: a node of an expanded group, the heading of the running nodes, or another heading."""
        key, name = self._rows[index]
        cells = max(1, self.scrollable_content_region.width - 2)  # without the cursor and the mark
        if name is not None:
            return ((" " * 8 + fit_name(name, cells - 8), "dim"),)

        arrow = "▾" if key in self._expanded else " "
        group = self._groups.get(key)
        if group is None:  # the running nodes
            head = f"{RUNNING}{arrow}{len(self._unfinished):>4} "
            return ((head, "accent"), (fit("running", cells - width(head)), "accent"))

        role = ROLES[group.sample.status]
        head = f"{GLYPHS[group.sample.status]}{arrow}{len(group.names):>4} "
        label = status_label(group.sample)
        max_name_width = cells * 2 // 5  # leaves most of the row for the line of output
        name_width = min(max(12, self._name_width), max_name_width)
        names = fit_name(self._cached_node_set(group), name_width)
        return (
            (head, role),
            (f"{names}  ", "strong"),
            (f"{label}  " if label else "", role),
            (plain(self._preview(group)), "dim"),
        )

    def cells(self, index: int) -> list[tuple[str, str]]:
        """The untruncated row as (label, text), for the clipboard."""
        nodes = ("nodes", self._fold(self.nodes(index)))
        group = self._groups.get(self._rows[index].group_key)
        if group is None:
            return [nodes, ("status", "running")]
        return [nodes, ("status", status_label(group.sample) or "ok"), ("line", self._preview(group))]

    def _preview(self, group: ExecResultGroup) -> str:
        largest_group = next(iter(self._groups.values()))  # they are in the order of `ExecResults.groups`
        return group.preview(largest_group)

    def _cached_node_set(self, group: ExecResultGroup) -> str:
        """A group's node set. It is folded again only if the group's nodes have changed."""
        cached = self._folded.get(group.key)
        if cached is None or cached.version != group.version:
            cached = _FoldedNames(group.version, self._fold(group.names))
            self._folded[group.key] = cached
        return cached.node_set

    def node_set(self) -> str:
        """The group under the cursor as a sanitised node set."""
        group = self.group
        if group is None:
            return plain(self._fold(self._unfinished))
        return plain(self._cached_node_set(group))
