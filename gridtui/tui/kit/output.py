"""Display and search the output of commands, playbooks and jobs.

Output is untrusted: it may contain control characters, markup, wide characters and megabyte-long lines. Lines are
sanitised on display. A role is the meaning of a text, such as "warning", and decides its colour.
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
"""The role of a line in a run with the role "diff", by the line's first character."""
SHIFT_CELLS = 16
"""Cells per step of horizontal scrolling."""
MAX_TAIL_LINES = 20_000
MAX_LINE_BYTES = 64 << 10
MAX_TAIL_BYTES = 8 << 20


class OutputText:
    """Lines of output, stored as runs. A run is a role and the consecutive lines that have it."""

    def __init__(self, runs: Sequence[tuple[str, Sequence[Line]]]) -> None:
        self._runs = [(role, lines) for role, lines in runs if lines]
        self._starts: list[int] = []
        """The index of the first line of each run."""
        self.count = 0
        for _, lines in self._runs:
            self._starts.append(self.count)
            self.count += len(lines)

    def _at(self, index: int) -> tuple[str, Line]:
        """Return the role and the raw content of a line."""
        run = bisect_right(self._starts, index) - 1
        role, lines = self._runs[run]
        return role, lines[index - self._starts[run]]

    def line(self, index: int) -> str:
        """A whole line, sanitised, with its tabs."""
        _, line = self._at(index)
        data = line if isinstance(line, bytes) else line.encode(errors="replace")
        return sanitise_line(data)

    def to_text(self) -> str:
        return "\n".join(map(self.line, range(self.count)))

    def heading(self, start: int, step: int) -> int | None:
        """Return the nearest heading after (`step` 1) or before (-1) the line `start`, or None if there is none.

        A heading is the first line of a run that is neither indented nor a diff.
        """
        headings = []
        for index, (role, lines) in zip(self._starts, self._runs, strict=True):
            is_indented = lines[0][:1].isspace()
            if role != "diff" and not is_indented:
                headings.append(index)

        if step > 0:
            return min((index for index in headings if index > start), default=None)
        return max((index for index in headings if index < start), default=None)

    def parts(self, index: int, start: int, width: int, needle: str = "") -> StyledText:
        """Return `width` cells of a line, from the cell `start` on, with the matches of `needle` highlighted."""
        role, line = self._at(index)
        if role == "diff":
            first_character = str(line[:1])  # the lines of a diff are never bytes
            role = _DIFF_ROLES.get(first_character, "text")
        # A line can be huge, so sanitise only what is visible, and one more cell to see whether the line goes on.
        content = _sanitise(line, limit=(start + width + 1) * _MAX_BYTES_PER_CELL)
        shown = text.window(content, start, width)
        goes_on = text.width(content.rstrip()) > start + width
        if goes_on:
            shown = text.window(content, start, width - 1) + "…"
        if not needle or not shown:
            return ((shown, role),)
        return tuple(_highlight(shown, needle, role))

    def find(self, needle: str, start: int, step: int, including: bool = False) -> int | None:
        """Return the next line below (`step` 1) or above (-1) `start` that contains `needle`, or None.

        `including` also searches the line `start`. Case is ignored unless `needle` has a capital letter. The search
        does not wrap around.
        """
        has_letters = any(map(str.isalpha, needle))
        ignores_case = needle.islower() or not has_letters  # `islower` is false for a text such as "404"
        index = start if including else start + step
        while 0 <= index < self.count:
            _, line = self._at(index)
            content = line.decode("utf-8", "replace") if isinstance(line, bytes) else line
            if ignores_case:
                content = content.lower()
            if needle in content:
                return index
            index += step
        return None


def _sanitise(line: Line, limit: int) -> str:
    """Return the first `limit` bytes or characters of a line, without control characters and tabs."""
    content = sanitise_line(line[:limit]) if isinstance(line, bytes) else text.plain(line[:limit])
    return content.expandtabs(TAB)


def _highlight(shown: str, needle: str, role: str) -> Iterable[Span]:
    """Split a text into spans. The matches of `needle` get the role "match", and the rest gets `role`.

    Case is ignored if `needle` is in lower case.
    """
    searched = shown.lower() if needle.islower() else shown
    if len(searched) != len(shown):
        searched = shown  # lower-casing changed the offsets

    done = 0  # the text before this index has been yielded
    start = searched.find(needle)
    while start >= 0:
        if start > done:
            yield shown[done:start], role
        done = start + len(needle)
        yield shown[start:done], "match"
        start = searched.find(needle, done)
    if done < len(shown):
        yield shown[done:], role


def _split_lines(output: bytes) -> list[bytes]:
    """Split output at its newlines. A final newline does not start another line."""
    lines = output.split(b"\n")
    if not lines[-1]:
        lines.pop()
    return lines


def from_result(outcome: ExecResult) -> OutputText:
    """The standard output, standard error and warnings of a command."""
    runs: list[tuple[str, Sequence[Line]]] = [("text", _split_lines(outcome.stdout))]
    if outcome.stderr:
        runs += [("dim", ["── standard error ──"]), ("warning", _split_lines(outcome.stderr))]
    notes = [summary.describe_failure(outcome)] if outcome.error else []
    if outcome.truncated:
        notes.append("output truncated")
    if outcome.left:  # gridtui could not make sure that the command has ended
        notes.append("processes may still be running on the node")
    runs.append(("critical", notes))
    if not any(lines for _, lines in runs):
        runs = [("faint", ["no output"])]
    return OutputText(runs)


def from_diff(common: OutputGroup, other: OutputGroup) -> OutputText:
    """A diff of the output of `other` against `common`, the most common one. A group is nodes with equal results."""
    lines = list(compare(common, other))
    if not lines:
        return OutputText([("faint", ["the output is the same; only the status differs"])])
    return OutputText([("diff", lines)])


def from_running(running: Mapping[str, bytes]) -> OutputText:
    """A line for each running node, with its name and the latest line of its output."""
    longest_name = max((text.width(text.plain(name)) for name in running), default=0)
    name_width = min(24, longest_name)
    lines = [text.fit_name(name, name_width) + "  " + sanitise_line(line[:1000]) for name, line in running.items()]
    return OutputText([("text", lines)])


class OutputLines(Lines):
    """A scrolling list that displays an `OutputText`."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self.page = OutputText([])
        self.needle = ""
        """The search text, whose matches are highlighted."""
        self._start = 0
        """The number of cells by which the lines are scrolled sideways."""

    def set_output(self, page: OutputText, rewind: bool) -> None:
        """Show other output. With `rewind`, go to its top left corner; otherwise keep the position."""
        self.page = page
        if rewind:
            self._start = 0
            self.scroll_to(y=0, animate=False)
        self.reload_lines(page.count, cursor=0 if rewind else None)

    def follow(self) -> None:
        """Scroll to the last line, even if the cursor is already there."""
        self.move_cursor(self.count - 1)
        self._show_cursor()

    def highlight(self, needle: str) -> None:
        self.needle = needle
        self._redraw()

    def parts(self, index: int) -> StyledText:
        width = max(1, self.scrollable_content_region.width - 2)  # without the cursor and the marker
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
    """The end of a job's growing output, limited in lines and bytes.

    `note` is a message from gridtui that is shown below the output, such as a read error.
    """

    def __init__(self) -> None:
        self._lines: list[bytes] = []
        self._partial = b""
        """The start of a line whose newline has not arrived yet."""
        self._size = 0
        """The number of bytes in `_lines`."""
        self._ended = False
        self.dropped = 0
        """The number of lines dropped from the start."""
        self.note = ""
        self.changes = 0
        """Incremented on every change."""

    def restart(self) -> None:
        """Forget the output, so that it can be read again from its start."""
        self._lines = []
        self._partial = b""
        self._size = 0
        self.dropped = 0
        self.changes += 1

    def set_note(self, note: str) -> None:
        self.note = note
        self.changes += 1

    def feed(self, data: bytes) -> None:
        """Append more output. It may begin and end in the middle of a line."""
        self.changes += 1
        self.note = ""

        *finished, rest = data.split(b"\n")
        if finished:
            finished[0] = self._partial + finished[0]
            new_lines = [_final_text(line) for line in finished]
            self._lines += new_lines
            self._size += sum(map(len, new_lines))
            self._partial = rest[:MAX_LINE_BYTES]
        else:
            room = max(0, MAX_LINE_BYTES - len(self._partial))
            self._partial += rest[:room]

        # A progress bar overwrites its line after a carriage return. One at the very end has overwritten nothing yet.
        last_return = self._partial.rfind(b"\r", 0, -1)
        if last_return >= 0:
            self._partial = self._partial[last_return + 1 :]

        # The limits may be exceeded by a tenth, so that not every call has to trim.
        has_too_many_lines = len(self._lines) > MAX_TAIL_LINES + MAX_TAIL_LINES // 10
        has_too_many_bytes = self._size > MAX_TAIL_BYTES + MAX_TAIL_BYTES // 10
        if has_too_many_lines or has_too_many_bytes:
            self._trim()

    def _trim(self) -> None:
        """Drop the oldest lines until both limits are kept."""
        drop = max(0, len(self._lines) - MAX_TAIL_LINES)
        size = self._size - sum(map(len, self._lines[:drop]))
        while drop < len(self._lines) and size > MAX_TAIL_BYTES:
            size -= len(self._lines[drop])
            drop += 1
        del self._lines[:drop]
        self._size = size
        self.dropped += drop

    def end(self) -> None:
        """Note that no more output will come."""
        self._ended = True
        self.changes += 1

    def page(self) -> OutputText:
        """Return the text to display: the number of dropped lines, the output, and the note."""
        before = [f"{self.dropped:,} earlier lines not shown"] if self.dropped else []
        lines = [*self._lines, _final_text(self._partial)] if self._partial else self._lines
        note = [self.note] if self.note else []
        if not lines and not note:
            return OutputText([("faint", ["no output" if self._ended else "no output yet"])])
        return OutputText([("faint", before), ("text", lines), ("warning", note)])


def _final_text(line: bytes) -> bytes:
    """Return what remains of a line that overwrites itself: the text after its last carriage return, up to a limit."""
    _, _, last_part = line.removesuffix(b"\r").rpartition(b"\r")
    return last_part[:MAX_LINE_BYTES]
