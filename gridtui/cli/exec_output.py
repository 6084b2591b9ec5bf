"""Output of `gridtui exec`: prefixed lines, groups of identical output, diffs, the summary and JSON."""

from __future__ import annotations

import asyncio
import sys
import zlib
from collections.abc import Callable, Mapping, Sequence

from .._base.fanout import Fold
from ..exec import ExecResult, OutputGroup, Stream, Task, compare, sanitise_lines, sanitise_output, summary
from . import output
from .progress import print_diff, print_totals

_COLOURS = ("32", "33", "34", "35", "36", "92", "93", "94", "95", "96")
"""ECMA-48 foreground colours, except black, white and red (reserved for errors)."""
_MAX_NAME_WIDTH = 32
"""Longer node names are not aligned."""
_MAX_HELD = 10_000
"""Chunks of output buffered during a prompt. Beyond that, printing resumes."""
_FLUSH_DELAY = 0.05
"""Seconds until standard output is flushed."""
_RULE = "-" * 15


class LinePrinter:
    """An `exec.OnLines` callback that prints each line with its node's name."""

    def __init__(self, names: Sequence[str], *, raw: bool = False, on_broken_pipe: Callable[[], None]) -> None:
        """Prepare the prefixes of the nodes in `names`.

        With `raw`, control characters are not removed. `on_broken_pipe` is called once if the reader closes the output.
        """
        width = min(_MAX_NAME_WIDTH, max(map(len, names), default=0))
        self._raw = raw
        self.exact = raw and len(names) == 1
        """Raw output of a single node gets no prefix and no added newline."""
        self._prefix = {
            "stdout": _build_prefixes(names, width, output.coloured(sys.stdout)),
            "stderr": _build_prefixes(names, width, output.coloured(sys.stderr)),
        }
        self._held: list[tuple[str, Stream, Sequence[bytes]]] | None = None
        """The output that waits while a prompt is shown. None if there is no prompt."""
        self._is_flush_scheduled = False
        self._on_broken_pipe = on_broken_pipe
        self.broken: BrokenPipeError | None = None

    def __call__(self, node: str, stream: Stream, lines: Sequence[bytes]) -> None:
        """Print a node's lines, or keep them for later while a prompt is shown. After a broken pipe, drop them."""
        if self._held is not None and len(self._held) < _MAX_HELD:
            self._held.append((node, stream, lines))
            return
        self.release()  # if too much is held, print it in spite of the prompt
        if not self.broken:
            self._try_write(self._show, node, stream, lines)

    def hold(self) -> None:
        """Buffer output while a prompt is shown."""
        if self._held is None:
            self._held = []

    def release(self) -> None:
        """Print the buffered output and resume."""
        if self._held is None:
            return
        held = self._held
        self._held = None
        for node, stream, lines in held:
            self(node, stream, lines)

    def _show(self, node: str, stream: Stream, lines: Sequence[bytes]) -> None:
        """Print lines of a node, each after the node's name. Standard output is flushed a moment later."""
        prefix = self._prefix[stream][node]
        if self._raw:
            raw_prefix = prefix.encode()
            chunks = lines if self.exact else [raw_prefix + line + b"\n" for line in lines]
            output.raw(b"".join(chunks), sys.stdout if stream == "stdout" else sys.stderr)
            return

        joined_lines = sanitise_lines(lines)  # one text, without a final newline
        text = prefix + joined_lines.replace("\n", "\n" + prefix)
        if stream == "stdout":
            output.data(text + "\n")
            if not self._is_flush_scheduled:
                self._is_flush_scheduled = True
                asyncio.get_running_loop().call_later(_FLUSH_DELAY, self._flush)
        else:
            output.note(text)  # prints to standard error, and adds the newline

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if not self.broken:
            self._try_write(output.flush)

    def _try_write(self, write: Callable[..., None], *arguments: object) -> None:
        """Call `write`. If the reader has closed the pipe, remember that in `broken` instead of raising."""
        try:
            write(*arguments)
        except BrokenPipeError as error:  # as with `| head`; an event loop callback must not raise
            self.broken = error
            self._on_broken_pipe()


def print_groups(groups: Sequence[OutputGroup], fold: Fold, *, raw: bool = False) -> None:
    """Print each distinct, non-empty output once under its nodes, like clubak(1).

    `fold` writes names as `web[1-3]`. With `raw`, control characters are not removed.
    """
    for group in groups:
        sample = group.sample  # the result of one node, which stands for the whole group
        if not sample.stdout and not sample.stderr:
            continue
        header = f"{_RULE}\n{_format_title(group, fold)}\n{_RULE}"
        output.data(output.styled(header, "bold" if sample.ok else "red"))
        for content in (sample.stdout, sample.stderr):
            if not content:
                continue
            if raw:
                output.raw(content)
            else:
                output.data(sanitise_output(content.removesuffix(b"\n")) + "\n")
        if sample.truncated:
            output.note(f"{fold(group.nodes)}: output truncated")


def print_diffs(groups: Sequence[OutputGroup], fold: Fold) -> bool:
    """Print unified diffs against the most common output. Return whether there were any."""
    if len(groups) < 2:
        return False
    common, *others = groups  # the largest group comes first
    shown = False
    for other in others:
        lines = list(compare(common, other))
        if not lines:
            continue
        shown = True
        print_diff(f"--- {_format_title(common, fold)}\n+++ {_format_title(other, fold)}", lines)
    return shown


def _encode_result(result: ExecResult) -> dict[str, object]:
    """Return a node's entry in the JSON document."""
    return {
        "node": result.node,
        "status": result.status,
        "exit": result.exit,
        "stdout": result.stdout.decode("utf-8", "replace"),
        "stderr": result.stderr.decode("utf-8", "replace"),
        "seconds": round(result.seconds, 6),
        "layer": result.layer,
        "error": result.error or None,
        "truncated": result.truncated,
        "left_running": result.left,
    }


def print_json(task: Task, outcomes: Mapping[str, ExecResult], started: float, seconds: float) -> None:
    """Print the result of `exec --json`, escaped to ASCII so that it is exact and safe for terminals."""
    results = [_encode_result(result) for result in outcomes.values()]
    output.document(
        {"schema": 1, "command": task.command, "time": started, "seconds": round(seconds, 6), "results": results},
        ascii_only=True,
    )


def print_summary(outcomes: Sequence[ExecResult], seconds: float, fold: Fold) -> None:
    """Print the summary to standard error."""
    print_totals(summary.format_headline(outcomes, seconds), summary.format_failures(outcomes, fold))
    names = summary.find_left_running(outcomes)
    if names:
        output.warning(f"the command may still be running on {fold(names)}: termination was not confirmed")


def _build_prefixes(names: Sequence[str], width: int, coloured: bool) -> dict[str, str]:
    return {name: _format_prefix(name, width, coloured) for name in names}


def _format_prefix(name: str, width: int, coloured: bool) -> str:
    label = f"{name}:".ljust(width + 1)
    if not coloured:
        return f"{label} "
    # Hash the name, so that a node has the same colour in every run.
    colour = _COLOURS[zlib.crc32(name.encode()) % len(_COLOURS)]
    return f"\x1b[{colour}m{label}\x1b[0m "


def _format_title(group: OutputGroup, fold: Fold) -> str:
    """Return the heading of a group of nodes with equal output, such as `web[1-3] (3) exit 1`."""
    sample = group.sample
    title = f"{fold(group.nodes)} ({len(group.nodes)})"
    if sample.ok:
        return title
    if sample.exit is not None:
        return f"{title} exit {sample.exit}"
    return f"{title} {sample.status}"
