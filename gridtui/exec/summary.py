"""Summarise a run: count results, group identical output, and show differences."""

from __future__ import annotations

import difflib
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from .._base import fanout
from .lines import sanitise_output
from .model import ExecResult, ExecStatus


def format_headline(outcomes: Sequence[ExecResult], seconds: float) -> str:
    """Return `50 nodes in 1.2 s: 47 ok, 2 failed, 1 unreachable`."""
    return fanout.format_headline(outcomes, seconds)


def format_failures(outcomes: Iterable[ExecResult], fold: fanout.Fold) -> list[tuple[ExecStatus, str]]:
    """Return one line per distinct failure, the worst last: `failed: web[01-02]: exit 1`."""
    return fanout.format_failures((replace(result, error=describe_failure(result)) for result in outcomes), fold)


def find_left_running(outcomes: Iterable[ExecResult]) -> list[str]:
    """Return the nodes where the command may still be running."""
    return [outcome.node for outcome in outcomes if outcome.left]


def describe_failure(outcome: ExecResult) -> str:
    """Return the failure reason without the node's name or address, so that equal reasons can be grouped."""
    if outcome.status is ExecStatus.FAILED and outcome.exit is not None and not outcome.error:
        return f"exit {outcome.exit}"
    first, colon, rest = outcome.error.partition(": ")
    # Connection errors start with `user@host:port: `.
    return rest if colon and " " not in first and ("@" in first or first == outcome.node) else outcome.error


_MAX_DIFF_COST = 4_000_000
"""Maximum product of the line counts of two outputs. A larger diff would take seconds."""

_Opcode = tuple[str, int, int, int, int]


@dataclass(frozen=True, slots=True)
class OutputGroup:
    """Nodes with identical results."""

    nodes: tuple[str, ...]
    sample: ExecResult
    """The result of the first node."""


def gather(outcomes: Iterable[ExecResult]) -> list[OutputGroup]:
    """Group the nodes that ran by output, status and exit status. The largest group comes first, with ties in node order."""
    by_output: dict[tuple[object, ...], list[ExecResult]] = {}
    for outcome in outcomes:
        if outcome.status in (ExecStatus.UNREACHABLE, ExecStatus.SKIPPED) and not (outcome.stdout or outcome.stderr):
            continue
        key = (outcome.stdout, outcome.stderr, outcome.status, outcome.exit, outcome.truncated)
        by_output.setdefault(key, []).append(outcome)
    groups = [OutputGroup(tuple(result.node for result in members), members[0]) for members in by_output.values()]
    return sorted(groups, key=lambda group: -len(group.nodes))


def compare(common: OutputGroup, other: OutputGroup, context: int = 3) -> Iterator[str]:
    """Yield a sanitised unified diff of standard output, then of standard error, without a header."""
    for stream in ("stdout", "stderr"):
        before = sanitise_output(getattr(common.sample, stream)).split("\n")
        after = sanitise_output(getattr(other.sample, stream)).split("\n")
        if before == after:
            continue
        if stream == "stderr":
            yield "(standard error)"
        yield from _unified_diff(before, after, context)


def _unified_diff(before: list[str], after: list[str], context: int) -> Iterator[str]:
    """Yield hunks in the POSIX unified format of diff(1)."""
    start = _count_common_prefix(before, after)
    end = _count_common_prefix(before[start:][::-1], after[start:][::-1])
    # difflib takes quadratic time, so remove the common prefix and suffix first.
    core_before = before[start : len(before) - end]
    core_after = after[start : len(after) - end]
    if len(core_before) * len(core_after) > _MAX_DIFF_COST:
        yield f"(too long to compare line by line: {len(before)} and {len(after)} lines)"
        return
    matcher = difflib.SequenceMatcher(None, core_before, core_after)
    steps: list[_Opcode] = [
        (tag, a + start, b + start, c + start, d + start) for tag, a, b, c, d in matcher.get_opcodes()
    ]
    for hunk in _group_hunks(steps, start, end, len(before), len(after), context):
        first = hunk[0]
        last = hunk[-1]
        yield f"@@ -{_format_range(first[1], last[2])} +{_format_range(first[3], last[4])} @@"
        for tag, a, b, c, d in hunk:
            if tag == "equal":
                yield from (f" {line}" for line in before[a:b])
            else:
                yield from (f"-{line}" for line in before[a:b])
                yield from (f"+{line}" for line in after[c:d])


def _group_hunks(
    steps: list[_Opcode], start: int, end: int, before: int, after: int, context: int
) -> Iterator[list[_Opcode]]:
    """Group difflib opcodes into hunks with `context` equal lines around them."""
    lead = min(context, start)
    tail = min(context, end)
    steps = [
        ("equal", start - lead, start, start - lead, start),
        *steps,
        ("equal", before - end, before - end + tail, after - end, after - end + tail),
    ]
    hunk: list[_Opcode] = []
    for index, (tag, a, b, c, d) in enumerate(steps):
        inside = 1 < index < len(steps) - 2  # the common prefix and suffix are already trimmed
        if tag == "equal" and inside and b - a > 2 * context:
            yield [*hunk, (tag, a, a + context, c, c + context)]
            hunk = [(tag, b - context, b, d - context, d)]
        elif b > a or d > c:
            hunk.append((tag, a, b, c, d))
    if hunk:
        yield hunk


def _count_common_prefix(first: list[str], second: list[str]) -> int:
    for index, (left, right) in enumerate(zip(first, second, strict=False)):
        if left != right:
            return index
    return min(len(first), len(second))


def _format_range(first: int, last: int) -> str:
    """Format the zero-based, half-open line range for a hunk header."""
    if last - first == 1:
        return str(first + 1)
    return f"{first + 1 if last > first else first},{last - first}"
