"""Summarise a run: count results, group identical output, and show differences."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from .._base import fanout
from .lines import sanitise_output
from .model import ExecResult, ExecStatus


def format_headline(outcomes: Sequence[ExecResult], seconds: float) -> str:
    """Return a summary such as `50 nodes in 1.2 s: 47 ok, 2 failed, 1 unreachable`."""
    return fanout.format_headline(outcomes, seconds)


def format_failures(outcomes: Iterable[ExecResult], fold: fanout.Fold) -> list[tuple[ExecStatus, str]]:
    """Return the status and a line for each distinct failure, the worst last: `failed: web[01-02]: exit 1`.

    `fold` shortens a list of node names to a text such as `web[01-02]`.
    """
    described = (replace(result, error=describe_failure(result)) for result in outcomes)
    return fanout.format_failures(described, fold)


def find_left_running(outcomes: Iterable[ExecResult]) -> list[str]:
    """Return the nodes where the command may still be running."""
    return [outcome.node for outcome in outcomes if outcome.left]


def describe_failure(outcome: ExecResult) -> str:
    """Return the failure reason without the node's name or address, so that equal reasons can be grouped."""
    if outcome.status is ExecStatus.FAILED and outcome.exit is not None and not outcome.error:
        return f"exit {outcome.exit}"

    # Connection errors start with `user@host:port: `, or with the node's name.
    prefix, colon, rest = outcome.error.partition(": ")
    names_node = "@" in prefix or prefix == outcome.node
    if colon and names_node and " " not in prefix:
        return rest
    return outcome.error


_MAX_DIFF_COST = 4_000_000
"""Maximum product of the line counts of two outputs. A larger diff would take seconds."""


class _DiffStep(NamedTuple):
    """Says that the old lines `[old_start:old_end]` become the new lines `[new_start:new_end]`."""

    tag: str
    """As in difflib: "equal", "replace", "delete" or "insert"."""
    old_start: int
    old_end: int
    new_start: int
    new_end: int

    @classmethod
    def equal(cls, old_start: int, new_start: int, count: int) -> _DiffStep:
        """Return a step of `count` unchanged lines."""
        return cls("equal", old_start, old_start + count, new_start, new_start + count)


@dataclass(frozen=True, slots=True)
class OutputGroup:
    """Nodes with identical results."""

    nodes: tuple[str, ...]
    sample: ExecResult
    """The result of the first node."""


def gather(outcomes: Iterable[ExecResult]) -> list[OutputGroup]:
    """Group the nodes that ran by output, status and exit status.

    The largest group comes first. Groups of equal size are in node order.
    """
    by_output: dict[tuple[object, ...], list[ExecResult]] = {}
    for outcome in outcomes:
        has_output = outcome.stdout or outcome.stderr
        if outcome.status in (ExecStatus.UNREACHABLE, ExecStatus.SKIPPED) and not has_output:
            continue
        key = (outcome.stdout, outcome.stderr, outcome.status, outcome.exit, outcome.truncated)
        by_output.setdefault(key, []).append(outcome)

    groups = []
    for results in by_output.values():
        nodes = tuple(result.node for result in results)
        groups.append(OutputGroup(nodes, sample=results[0]))
    return sorted(groups, key=lambda group: -len(group.nodes))


def compare(common: OutputGroup, other: OutputGroup, context: int = 3) -> Iterator[str]:
    """Yield a unified diff from the output of `common` to that of `other`: standard output, then standard error.

    The lines are safe to print, and have no file header. `context` unchanged lines surround each change.
    """
    for stream in ("stdout", "stderr"):
        before = sanitise_output(getattr(common.sample, stream)).split("\n")
        after = sanitise_output(getattr(other.sample, stream)).split("\n")
        if before == after:
            continue
        if stream == "stderr":
            yield "(standard error)"
        yield from _unified_diff(before, after, context)


def _unified_diff(old: list[str], new: list[str], context: int) -> Iterator[str]:
    """Yield the lines of a diff in the unified format of diff(1), with `context` unchanged lines around each change."""
    # difflib takes quadratic time, so it gets only the middle, without the common prefix and suffix.
    prefix_length = _count_common_prefix(old, new)
    suffix_length = _count_common_prefix(old[prefix_length:][::-1], new[prefix_length:][::-1])
    old_end = len(old) - suffix_length
    new_end = len(new) - suffix_length
    old_middle = old[prefix_length:old_end]
    new_middle = new[prefix_length:new_end]
    if len(old_middle) * len(new_middle) > _MAX_DIFF_COST:
        yield f"(too long to compare line by line: {len(old)} and {len(new)} lines)"
        return

    changes = []
    for tag, *positions in difflib.SequenceMatcher(None, old_middle, new_middle).get_opcodes():
        positions_in_whole = [prefix_length + position for position in positions]
        changes.append(_DiffStep(tag, *positions_in_whole))

    lines_before = min(context, prefix_length)
    context_start = prefix_length - lines_before
    context_before = _DiffStep.equal(context_start, context_start, lines_before)
    context_after = _DiffStep.equal(old_end, new_end, min(context, suffix_length))
    for hunk in _group_hunks([context_before, *changes, context_after], context):
        yield from _format_hunk(hunk, old, new)


def _group_hunks(steps: list[_DiffStep], context: int) -> Iterator[list[_DiffStep]]:
    """Split the steps into hunks, wherever more unchanged lines lie between two changes than their contexts show.

    The first and the last step are the context around the whole diff.
    """
    hunk: list[_DiffStep] = []
    for index, step in enumerate(steps):
        old_count = step.old_end - step.old_start
        new_count = step.new_end - step.new_start
        # The first two steps are the leading context and the first change. The last two mirror them.
        is_between_changes = 1 < index < len(steps) - 2
        if step.tag == "equal" and is_between_changes and old_count > 2 * context:
            # End this hunk with the first unchanged lines, and begin the next one with the last.
            hunk.append(_DiffStep.equal(step.old_start, step.new_start, context))
            yield hunk
            hunk = [_DiffStep.equal(step.old_end - context, step.new_end - context, context)]
        elif old_count > 0 or new_count > 0:  # the leading or trailing context may be empty
            hunk.append(step)
    if hunk:
        yield hunk


def _format_hunk(hunk: list[_DiffStep], old: list[str], new: list[str]) -> Iterator[str]:
    """Yield a header such as `@@ -1,3 +1,4 @@`, and then the hunk's lines."""
    old_range = _format_range(hunk[0].old_start, hunk[-1].old_end)
    new_range = _format_range(hunk[0].new_start, hunk[-1].new_end)
    yield f"@@ -{old_range} +{new_range} @@"

    for step in hunk:
        old_lines = old[step.old_start : step.old_end]
        new_lines = new[step.new_start : step.new_end]
        if step.tag == "equal":
            yield from (f" {line}" for line in old_lines)
        else:
            yield from (f"-{line}" for line in old_lines)
            yield from (f"+{line}" for line in new_lines)


def _count_common_prefix(first: list[str], second: list[str]) -> int:
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def _format_range(start: int, end: int) -> str:
    """Format the lines `[start:end]` for a hunk header, as `FIRST,COUNT`. There, lines are counted from 1."""
    count = end - start
    if count == 1:
        return str(start + 1)
    if count > 0:
        return f"{start + 1},{count}"
    return f"{start},{count}"  # an empty range names the line before it
