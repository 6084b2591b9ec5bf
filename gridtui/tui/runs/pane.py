"""A frame with a title, which shows where the focus is."""

from __future__ import annotations

from collections.abc import Iterable

from textual.containers import Vertical
from textual.content import Content
from textual.widget import Widget

from ..kit.text import StyledText, plain


class TitledPane(Vertical):
    """A frame around some widgets. Its border has a title, and is highlighted while it holds the focus."""

    def __init__(self, *children: Widget, title: str = "", id: str) -> None:
        super().__init__(*children, id=id)
        self._shown = ("", "")
        """The title and the text after it, so that the border is redrawn only when they change."""
        self.set_title(title)

    def set_title(self, title: str, chunks: Iterable[StyledText] = ()) -> None:
        """Show a title, followed by the text of `chunks`. Each is a tuple of (text, role); the roles are ignored."""
        more = ""
        for chunk in chunks:
            more += "  " + "".join(content for content, _role in chunk)
        if (title, more) != self._shown:
            self._shown = title, more
            self.border_title = Content.assemble((plain(title), "bold"), plain(more))

    def fit_height(self, lines: int) -> None:
        """Make room for this many lines inside the border, within the stylesheet's limits."""
        border_lines = 2
        self.styles.height = max(1, lines) + border_lines
