"""Display and search the output of commands, playbooks and jobs.

Output is untrusted: it may contain control characters, markup, wide characters and megabyte-long lines. Lines are sanitised on display.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence

from ...exec import ExecResult, OutputGroup, compare, sanitise_line, summary
from . import text
from .lines import Lines
from .text import Span, StyledText

Line = bytes | str
TAB = 8
_MAX_BYTES_PER_CELL = 4
"""In UTF-8. Lines with many combining characters are cut short."""
_DIFF_ROLES = {"+": "ok", "-": "critical", "@": "accent", "~": "warning"}
SHIFT_CELLS = 16
"""Cells per step of horizontal scrolling."""
MAX_TAIL_LINES = 20_000
MAX_LINE_BYTES = 64 << 10
MAX_TAIL_BYTES = 8 << 20


class OutputText:
    """Lines of output, stored as runs that share a role."""

    def __init__(self, runs: Sequence[tuple[str, Sequence[Line]]]) -> None:
        self._runs = [(role, lines) for role, lines in runs if lines]
        self._starts: list[int] = []
        self.count = 0
        for _, lines in self._runs:
            self._starts.append(self.count)
            self.count += len(lines)

    def _at(self, index: int) -> tuple[str, Line]:
        run = bisect_right(self._starts, index) - 1
        role, lines = self._runs[run]
        return role, lines[index - self._starts[run]]

    def line(self, index: int) -> str:
        """A whole line, sanitised, with its tabs."""
        line = self._at(index)[1]
        return sanitise_line(line if isinstance(line, bytes) else line.encode(errors="replace"))

    def to_text(self) -> str:
        return "\n".join(map(self.line, range(self.count)))

    def heading(self, start: int, step: int) -> int | None:
        """The next section start in direction `step`: the first line of a run that is neither indented nor a diff."""
        places = [
            place
            for place, (role, lines) in zip(self._starts, self._runs, strict=True)
            if role != "diff" and not lines[0][:1].isspace()
        ]
        found = [place for place in places if (place - start) * step > 0]
        return (found[0] if step > 0 else found[-1]) if found else None

    def parts(self, index: int, start: int, width: int, needle: str = "") -> StyledText:
        """The cells from `start` to `start + cells` of a line, with search matches highlighted."""
        role, line = self._at(index)
        if role == "diff":
            role = _DIFF_ROLES.get(str(line[:1]), "text")
        content = _sanitise(line, (start + width + 1) * _MAX_BYTES_PER_CELL)
        shown = text.window(content, start, width)
        if text.width(content.rstrip()) > start + width:
            shown = text.window(content, start, width - 1) + "…"
        if not needle or not shown:
            return ((shown, role),)
        return tuple(_highlight(shown, needle, role))

    def find(self, needle: str, start: int, step: int, including: bool = False) -> int | None:
        """The next line in direction `step` that contains `needle`. Does not wrap around."""
        fold = needle.islower() or not any(map(str.isalpha, needle))
        index = start if including else start + step
        while 0 <= index < self.count:
            _, line = self._at(index)
            content = line.decode("utf-8", "replace") if isinstance(line, bytes) else line
            if needle in (content.lower() if fold else content):
                return index
            index += step
        return None


def _sanitise(line: Line, limit: int) -> str:
    content = sanitise_line(line[:limit]) if isinstance(line, bytes) else text.plain(line[:limit])
    return content.expandtabs(TAB)


def _highlight(shown: str, needle: str, role: str) -> Iterable[Span]:
    searched = shown.lower() if needle.islower() else shown
    if len(searched) != len(shown):
        searched = shown  # lower-casing changed the offsets
    at = 0
    while (start := searched.find(needle, at)) >= 0:
        if start > at:
            yield shown[at:start], role
        at = start + len(needle)
        yield shown[start:at], "match"
    if at < len(shown):
        yield shown[at:], role


def _split(output: bytes) -> list[bytes]:
    lines = output.split(b"\n")
    if not lines[-1]:
        lines.pop()
    return lines


def from_result(outcome: ExecResult) -> OutputText:
    """The standard output, standard error and warnings of a command."""
    runs: list[tuple[str, Sequence[Line]]] = [("text", _split(outcome.stdout))]
    if outcome.stderr:
        runs += [("dim", ["── standard error ──"]), ("warning", _split(outcome.stderr))]
    notes = [summary.describe_failure(outcome)] if outcome.error else []
    if outcome.truncated:
        notes.append("output truncated")
    if outcome.left:
        notes.append("processes may still be running on the node")
    runs.append(("critical", notes))
    if not any(lines for _, lines in runs):
        runs = [("faint", ["no output"])]
    return OutputText(runs)


def from_diff(common: OutputGroup, other: OutputGroup) -> OutputText:
    """A diff of one group's output against the most common output."""
    lines = list(compare(common, other))
    return OutputText([("diff", lines) if lines else ("faint", ["the output is the same; only the status differs"])])


def from_running(running: Mapping[str, bytes]) -> OutputText:
    """The latest line of each running node."""
    width = min(24, max(map(text.width, map(text.plain, running)), default=0))
    return OutputText(
        [("text", [f"{text.fit(name, width)}  {sanitise_line(line[:1000])}" for name, line in running.items()])]
    )


class OutputLines(Lines):
    """Displays an `OutputText`."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.page = OutputText([])
        self.needle = ""
        self._start = 0

    def set_output(self, page: OutputText, rewind: bool) -> None:
        """Show other output, optionally from its first line."""
        self.page = page
        if rewind:
            self._start = 0
            self.scroll_to(y=0, animate=False)
        self.reload_lines(page.count, 0 if rewind else None)

    def follow(self) -> None:
        """Scroll to the last line, even if the cursor is already there."""
        self.move_cursor(self.count - 1)
        self._show_cursor()

    def highlight(self, needle: str) -> None:
        self.needle = needle
        self._redraw()

    def parts(self, index: int) -> StyledText:
        width = max(1, self.scrollable_content_region.width - 2)
        return self.page.parts(index, self._start, width, self.needle)

    def cells(self, index: int) -> list[tuple[str, str]]:
        return [("line", self.page.line(index))]

    def shift(self, step: int) -> None:
        """Scroll horizontally."""
        self._start = max(0, self._start + step * SHIFT_CELLS)
        self._redraw()

    def _redraw(self) -> None:
        self.update_lines()
        self.refresh()  # in a single frame: the user is waiting


class OutputTail:
    """The bounded end of a job's growing output. `note` is a message from gridtui below it, such as a read error."""

    def __init__(self) -> None:
        self._lines: list[bytes] = []
        self._partial = b""
        self._size = 0
        self._ended = False
        self.dropped = 0
        """The number of lines dropped from the start."""
        self.note = ""
        self.changes = 0
        """Incremented on every change."""

    def restart(self) -> None:
        self._lines = []
        self._partial = b""
        self._size = 0
        self.dropped = 0
        self.changes += 1

    def set_note(self, note: str) -> None:
        self.note = note
        self.changes += 1

    def feed(self, data: bytes) -> None:
        self.changes += 1
        self.note = ""
        *whole, rest = data.split(b"\n")
        if whole:
            whole[0] = self._partial + whole[0]
            fresh = [_final_text(line) for line in whole]
            self._lines += fresh
            self._size += sum(map(len, fresh))
            self._partial = rest[:MAX_LINE_BYTES]
        else:
            self._partial += rest[: max(0, MAX_LINE_BYTES - len(self._partial))]
        if b"\r" in self._partial:
            self._partial = self._partial[
                self._partial.rfind(b"\r", 0, -1) + 1 :
            ]  # a progress bar that overwrites its line
        if (
            len(self._lines) > MAX_TAIL_LINES + MAX_TAIL_LINES // 10
            or self._size > MAX_TAIL_BYTES + MAX_TAIL_BYTES // 10
        ):
            self._trim()

    def _trim(self) -> None:
        drop = max(0, len(self._lines) - MAX_TAIL_LINES)
        size = self._size - sum(map(len, self._lines[:drop]))
        while drop < len(self._lines) and size > MAX_TAIL_BYTES:
            size -= len(self._lines[drop])
            drop += 1
        del self._lines[:drop]
        self._size = size
        self.dropped += drop

    def end(self) -> None:
        self._ended = True
        self.changes += 1

    def page(self) -> OutputText:
        before = [f"{self.dropped:,} earlier lines not shown"] if self.dropped else []
        lines = [*self._lines, _final_text(self._partial)] if self._partial else self._lines
        note = [self.note] if self.note else []
        if not lines and not note:
            return OutputText([("faint", ["no output" if self._ended else "no output yet"])])
        return OutputText([("faint", before), ("text", lines), ("warning", note)])


def _final_text(line: bytes) -> bytes:
    """The text after the last carriage return, limited in length."""
    line = line[:-1] if line.endswith(b"\r") else line
    return line[line.rfind(b"\r") + 1 :][:MAX_LINE_BYTES]
