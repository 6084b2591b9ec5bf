"""The live progress display, and other output that commands for many nodes share."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from ..model import clean
from . import output

if TYPE_CHECKING:
    from rich.live import Live

_INTERVAL = 0.2
"""Seconds between redraws."""
_MAX_ROWS = 16
_BAR_WIDTH = 20
_STATUS_STYLES = {"matching": "dim", "skipped": "yellow", "cancelled": "yellow"}
_DIFF_STYLES = {"+": "green", "-": "red", "@": "cyan"}


class ProgressRow(NamedTuple):
    """One line of a board. Labels are aligned. Label and text are sanitised and never parsed as markup."""

    label: str
    text: str
    style: str = ""


class ProgressBoard(ABC):
    """Rows that are redrawn in place on standard error. Without a terminal, nothing is drawn and rich is not loaded."""

    # Shared by all boards, because the process has one terminal.
    _live: Live | None = None
    _prompts = 0
    """How many prompts are open. No board is drawn meanwhile."""

    def __init__(self, *, quiet: bool = False) -> None:
        self.enabled = output.live() and not quiet
        """Whether the rows are drawn. That needs a terminal on standard error."""
        self._quiet = quiet
        self._timer: asyncio.TimerHandle | None = None

    @abstractmethod
    def build_rows(self) -> list[ProgressRow]:
        """Return the rows, the most important first. Rows that do not fit are only counted."""

    def build_footer(self) -> ProgressRow | None:
        """Return the line below the rows."""
        return None

    def update(self) -> None:
        """Schedule a redraw. A burst of calls causes only one."""
        if self.enabled and not self._timer:
            self._timer = asyncio.get_running_loop().call_later(_INTERVAL, self._draw)

    async def tick(self) -> None:
        """Redraw until cancelled, for rows that show elapsed time."""
        try:
            while self.enabled:
                self.update()
                await asyncio.sleep(_INTERVAL)
        finally:
            self.clear()

    def note(self, text: str, style: str = "") -> None:
        """Print a permanent line above the board. `text` must already be sanitised."""
        if not self._quiet:
            self._erase()
            output.note(output.styled(text, style, sys.stderr) if style else text)

    def clear(self) -> None:
        """Remove the board until the next update."""
        if self._timer:
            self._timer.cancel()
            self._timer = None
        self._erase()

    @staticmethod
    @contextlib.contextmanager
    def paused() -> Iterator[None]:
        """Hide any board while a prompt is shown."""
        ProgressBoard._erase()
        ProgressBoard._prompts += 1
        try:
            yield
        finally:
            ProgressBoard._prompts -= 1

    @staticmethod
    def _erase() -> None:
        """Remove the rows from the terminal, and end the live display if there is one."""
        live = ProgressBoard._live
        ProgressBoard._live = None
        if live and output.live():  # the terminal may have hung up
            live.update("")
            live.stop()

    def _draw(self) -> None:
        """Draw the rows and the footer, in place of the previous ones."""
        from rich.console import Group
        from rich.text import Text

        self._timer = None
        rows = self.build_rows()
        if not rows or ProgressBoard._prompts or not output.live():
            self._erase()
            return
        live = ProgressBoard._live or self._start_display()

        # Leave room for the line `and N more`, the footer and the cursor.
        limit = max(1, min(_MAX_ROWS, live.console.height - 3))
        if len(rows) > limit:
            rows[limit:] = [ProgressRow("", f"and {len(rows) - limit} more", "dim")]
        footer = self.build_footer()
        if footer:
            rows.append(footer)

        # Each line begins as its label. The labels are padded to one width, and then the texts are appended.
        lines = [Text(clean(row.label), row.style, no_wrap=True, overflow="crop") for row in rows]
        label_width = max(line.cell_len for line in lines)
        for line, row in zip(lines, rows, strict=True):
            text_column = label_width + 2 if row.label else 0  # a text without a label starts at the left edge
            line.align("left", text_column)
            line.append(clean(row.text))
        # The cursor rests on an empty line, where an echoed ^C cannot wrap.
        live.update(Group(*lines, Text()), refresh=True)

    @staticmethod
    def _start_display() -> Live:
        """Start the area of the terminal that rich redraws in place."""
        from rich.console import Console
        from rich.live import Live

        console = Console(stderr=True, force_terminal=True, force_interactive=True)
        live = Live(console=console, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False)
        ProgressBoard._live = live
        live.start()
        console.show_cursor()  # it would stay hidden after Ctrl-Z or a kill
        return live


def format_bar(fraction: float) -> str:
    """Return a progress bar for a fraction from 0 to 1."""
    return ("━" * int(_BAR_WIDTH * fraction)).ljust(_BAR_WIDTH, "╌")


def print_totals(headline: str, failures: Iterable[tuple[str, str]]) -> None:
    """Print a run's headline and its (status, text) failure lines to standard error."""
    output.note(headline)
    for status, text in failures:
        output.note(output.styled(text, _STATUS_STYLES.get(status, "red"), sys.stderr))


def print_diff(title: str, lines: Iterable[str]) -> None:
    """Print a coloured unified diff."""
    output.data(output.styled(title, "bold"))
    styled_lines = []
    for line in lines:
        style = _DIFF_STYLES.get(line[:1])
        styled_lines.append(output.styled(line, style) if style else line)
    output.data("\n".join(styled_lines))
