"""Group and list a command's results by identical output, and format the statuses that exec and push share.

Each group holds one copy of its output, however many nodes it has.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from ...exec import ExecResult, ExecStatus, OutputGroup, sanitise_line, summary
from ..kit.lines import NodeLines
from ..kit.text import StyledText, fit, plain, width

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
        return sample.status not in (ExecStatus.UNREACHABLE, ExecStatus.SKIPPED) or bool(sample.stdout or sample.stderr)

    def preview(self, common: ExecResultGroup) -> str:
        """The first line that the `common` group lacks, otherwise the first one. After a failure, the error comes first."""
        sample = self.sample
        error = sample.stderr or (summary.describe_failure(sample) if sample.error else "").encode(errors="replace")
        output = (sample.stdout or error) if sample.ok else (error or sample.stdout)
        lines = output[:PREVIEW_BYTES].strip().split(b"\n")
        usual = set(common.sample.stdout[:PREVIEW_BYTES].strip().split(b"\n"))
        return sanitise_line(next((line for line in lines if line not in usual), lines[0])).expandtabs()

    @property
    def comparable(self) -> OutputGroup:
        """The group in the form that the diff functions take."""
        return OutputGroup(tuple(self.names), self.sample)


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
        """Record a finished node."""
        name = outcome.node
        self._remove(name)
        self.running.pop(name, None)
        self.outcomes[name] = replace(outcome, stdout=b"", stderr=b"")
        reason = summary.describe_failure(outcome)
        key = outcome.status, outcome.exit, reason, outcome.truncated, outcome.stdout, outcome.stderr
        group = self._groups.get(key)
        if group is None:
            # The key shares the sample's output instead of copying it.
            group = self._groups[key] = ExecResultGroup(key, outcome)
        group.names.add(name)
        group.version += 1
        self._node_keys[name] = group.key

    def _remove(self, name: str) -> None:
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
        outcomes = list(self.outcomes.values())
        self._groups.clear()
        self._node_keys.clear()
        for outcome in outcomes:
            self.add(outcome)

    def groups(self) -> list[ExecResultGroup]:
        """The groups that ran, then the others; largest first, with ties in order of arrival."""
        return sorted(self._groups.values(), key=lambda group: (not group.ran, -len(group.names)))

    def most_common(self) -> ExecResultGroup | None:
        """The largest successful group, otherwise the largest that ran."""
        ran = [group for group in self.groups() if group.ran]
        return next((group for group in ran if group.sample.ok), ran[0] if ran else None)

    def outliers(self) -> list[str]:
        """The nodes that differ from the most common outcome, or failed."""
        common = self.most_common()
        return [
            name
            for name, outcome in self.outcomes.items()
            if not outcome.ok or common is None or self._node_keys[name] != common.key
        ]


def status_label(outcome: ExecResult) -> str:
    """`exit 3`, `timeout`, `unreachable: tcp`; empty on success."""
    if outcome.ok:
        return ""
    if outcome.status is ExecStatus.FAILED and outcome.exit is not None:
        return f"exit {outcome.exit}"
    return f"{outcome.status}: {outcome.layer}" if outcome.layer else str(outcome.status)


def format_counts(statuses: Iterable[str], running: int) -> list[StyledText]:
    """`▸ 12 running  ● 40 ok  ✖ 2 failed`, as chunks."""
    counts = dict.fromkeys(map(str, ExecStatus), 0)
    for status in statuses:
        counts[str(status)] += 1
    chunks: list[StyledText] = [((f"{RUNNING} {running} running", "accent"),)] if running else []
    return chunks + [((f"{GLYPHS[value]} {count} {value}", ROLES[value]),) for value, count in counts.items() if count]


class ResultGroupLines(NodeLines):
    """`fold` turns names into a node set."""

    def __init__(self, fold: Callable[[Iterable[str]], str], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._fold = fold
        self._folded: dict[GroupKey, tuple[int, str]] = {}
        self._open: set[GroupKey] = set()
        self._groups: Mapping[GroupKey, ExecResultGroup] = {}
        self._unfinished: Sequence[str] = ()
        self._rows: list[tuple[GroupKey, str | None]] = []
        self._name_width = 0

    def set_groups(self, groups: Sequence[ExecResultGroup], running: Iterable[str]) -> None:
        before = self._groups
        self._groups = {group.key: group for group in groups}
        self._unfinished = tuple(running)
        self._folded = {key: cached for key, cached in self._folded.items() if before[key] is self._groups.get(key)}
        self._open &= {*self._groups, RUNNING_KEY}
        self._name_width = max((width(self._set(group)) for group in groups[:MEASURED_GROUPS]), default=0)
        self._rebuild_rows()

    def _rebuild_rows(self) -> None:
        keys = [*([RUNNING_KEY] if self._unfinished else []), *self._groups]
        self._rows = []
        for key in keys:
            self._rows.append((key, None))
            if key in self._open:
                names = self._unfinished if key == RUNNING_KEY else self._groups[key].names
                self._rows += [(key, name) for name in sorted(names)]
        self.reload_lines(len(self._rows))

    def line_key(self, index: int) -> Hashable:
        return self._rows[index]

    @property
    def key(self) -> GroupKey | None:
        """The key of the group under the cursor."""
        return self._rows[self.cursor][0] if self.cursor < len(self._rows) else None

    @property
    def group(self) -> ExecResultGroup | None:
        """The group under the cursor; None for the running nodes."""
        return self._groups.get(self.key) if self.key is not None else None

    def nodes(self, index: int) -> Collection[str]:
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
        self._open ^= {key}
        if key not in self._open:
            self.move_cursor(next(at for at, row in enumerate(self._rows) if row[0] == key))
        self._rebuild_rows()

    def seek(self, key: GroupKey) -> None:
        """Put the cursor on a group."""
        for at, row in enumerate(self._rows):
            if row[0] == key:
                self.move_cursor(at)
                return

    def parts(self, index: int) -> StyledText:
        key, name = self._rows[index]
        cells = max(1, self.scrollable_content_region.width - 2)
        group = self._groups.get(key)
        if name is not None:
            return self._node(name, cells)
        fold = "▾" if key in self._open else " "
        if group is None:
            head = f"{RUNNING}{fold}{len(self._unfinished):>4} "
            return ((head, "accent"), (fit("running", cells - width(head)), "accent"))
        role = ROLES[group.sample.status]
        head = f"{GLYPHS[group.sample.status]}{fold}{len(group.names):>4} "
        label = status_label(group.sample)
        names = fit(self._set(group), min(max(12, self._name_width), cells * 2 // 5))
        return (
            (head, role),
            (f"{names}  ", "strong"),
            (f"{label}  " if label else "", role),
            (plain(self._preview(group)), "dim"),
        )

    def cells(self, index: int) -> list[tuple[str, str]]:
        nodes = ("nodes", self._fold(self.nodes(index)))
        group = self._groups.get(self._rows[index][0])
        if group is None:
            return [nodes, ("status", "running")]
        return [nodes, ("status", status_label(group.sample) or "ok"), ("line", self._preview(group))]

    def _preview(self, group: ExecResultGroup) -> str:
        return group.preview(next(iter(self._groups.values())))

    def _node(self, name: str, width: int) -> StyledText:
        return ((fit(f"        {plain(name)}", width), "dim"),)

    def _set(self, group: ExecResultGroup) -> str:
        cached = self._folded.get(group.key)
        if cached is None or cached[0] != group.version:
            cached = self._folded[group.key] = group.version, self._fold(group.names)
        return cached[1]

    def node_set(self) -> str:
        """The group under the cursor as a sanitised node set."""
        group = self.group
        return plain(self._set(group) if group is not None else self._fold(self._unfinished))
