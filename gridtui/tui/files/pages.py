"""What the file screens share: requests to nodes, the sudo switch, and a page of searchable text.

Styled text is a tuple of spans. A span is a text with its role, such as "dim", which the theme turns into a colour. The
`needle` is the text that the user searches for.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType

from ...errors import GridtuiError
from ...exec.scripts import SudoSession
from ...ops.files.content import escape_text
from ...ops.files.model import FileError
from ..actions import bindings
from ..context import DashboardContext
from ..kit import text
from ..kit.bars import TextLine
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.output import OutputLines, OutputText
from ..kit.text import StyledText
from ..page import DetailPage, OutputSearch


class SudoSwitch:
    """Whether files are accessed with sudo. A browser shares one switch with the screens that it opens."""

    session: SudoSession | None = None
    _has_worked = False
    """Whether a request of the session has ended well. Further ones will probably need no password."""

    def toggle(self, context: DashboardContext) -> None:
        self.session = None if self.session else SudoSession(context.ask_sudo)
        self._has_worked = False

    @contextmanager
    def expect_prompt(self, context: DashboardContext) -> Iterator[None]:
        """A context for a request to a node, which may ask for the password."""
        is_first_with_sudo = self.session is not None and not self._has_worked
        with context.expect_sudo_prompt(needs_sudo=is_first_with_sudo):
            yield
        if is_first_with_sudo:
            self._has_worked = True

    def chunks(self) -> list[StyledText]:
        """The label for a summary line. Empty while sudo is off."""
        return [(("sudo", "warning"),)] if self.session else []


def format_name(name: str) -> str:
    """Make a name or path safe to show in the terminal."""
    return text.plain(escape_text(name))


def format_location(node: str, path: str, width: int) -> StyledText:
    """`node:/path` in about half of the width. A long path loses its start."""
    shown = format_name(path)
    space = max(12, width // 2)
    excess = text.width(shown) - space
    if excess > 0:
        shown = "…" + text.window(shown, start=excess + 1, width=space)  # one more cell goes, for the ellipsis
    prefix = f"{text.plain(node)}:" if node else ""
    return ((prefix, "accent"), (shown, "strong"))


def explain_error(context: DashboardContext, error: GridtuiError, sudo: SudoSwitch) -> str:
    """The message of an error. If access was denied without sudo, it also names the key for sudo."""
    message = text.strip_address(str(error))  # without `user@host:port: `, because the screen names the node
    is_denied = isinstance(error, FileError) and error.code == "denied"
    if is_denied and not sudo.session:
        key = context.key("sudo")
        message += f"; press {key} for sudo"
    return message


def start_request(page: DetailPage, sudo: SudoSwitch, verb: str, work: Callable[[], Awaitable[object]]) -> None:
    """Run `work` in the background, and cancel the page's previous request.

    The page's detail line shows the wait, and then any error as `cannot VERB: reason`. Where access to files is not
    allowed, as in a replay, only show why.
    """

    async def run() -> None:
        try:
            with sudo.expect_prompt(page.context):
                await work()
        except GridtuiError as error:
            page.show_message(f"cannot {verb}: {explain_error(page.context, error, sudo)}")
        else:
            page.show_message("")

    if page.context.refuses("files"):  # `refuses` also shows the reason to the user
        return
    page.show_message("waiting for the node…", "dim")
    page.run_worker(run, group="request", exclusive=True)  # type: ignore[arg-type]


class FileLines(OutputLines):
    """Text with optional line numbers. Comments are dimmed, so that the settings stand out."""

    numbered = False
    lines: Sequence[bytes | str] = ()

    def parts(self, index: int) -> StyledText:
        """Format a line, with its number if `numbered` is set. A comment, which starts with `#` or `;`, is dimmed."""
        spans = super().parts(index)
        line_start = self.lines[index][:80].lstrip()  # a line may be very long
        is_comment = line_start[:1] in (b"#", b";")  # only files come as bytes, so a diff is never dimmed
        if is_comment:
            spans = tuple((content, "dim" if role == "text" else role) for content, role in spans)
        if not self.numbered:
            return spans

        digits = len(str(self.count))
        number = str(index + 1).rjust(digits)
        return ((f"{number}  ", "faint"), *spans)

    def set_lines(self, lines: Sequence[bytes | str], role: str, empty: str, rewind: bool = True) -> None:
        """Show lines in the style `role`, or the text `empty` if there are none. `rewind` goes to the top."""
        self.lines = lines
        self.placeholder = ((text.plain(empty), "dim"),)
        self.set_output(OutputText([(role, lines)]), rewind)
        self.refresh()

    def show_match(self, index: int) -> None:
        """Go to a line, and scroll sideways to its first match."""
        # `page` is the `OutputText` that `set_lines` has set.
        line = self.page.line(index).expandtabs().lower()
        before_match, _, _ = line.partition(self.needle.lower())
        column = text.width(before_match)
        space = self.size.width - 12  # leaves room for the cursor, the line number and the scrollbar
        is_visible_unscrolled = column + len(self.needle) < space
        self._start = 0 if is_visible_unscrolled else column - space // 2  # the first visible column
        self.move_cursor(index)
        self.shift(step=0)  # a sideways scroll by 0 cells, which redraws the lines from `_start`


class TextPage(DetailPage):
    """A summary line, searchable text, a detail line and the key bar."""

    def __init__(self) -> None:
        super().__init__()
        self._search = OutputSearch(self, self._find)
        self.view = FileLines(id="list")

    def summary(self) -> list[StyledText]:
        raise NotImplementedError

    def controllers(self) -> Sequence[object]:
        return (*super().controllers(), self._search)

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        yield self.view
        yield self._search.build_box()
        yield TextLine(surface="raised", cut=True, id="detail")
        yield KeyBar(key_bar_actions(self.scope), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self.view)

    def set_lines(self, lines: Sequence[bytes | str], role: str, empty: str, rewind: bool = True) -> None:
        self.view.set_lines(lines, role, empty, rewind)
        self.show()

    def show(self) -> None:
        self.query_one("#summary", TextLine).show((self.summary(), self.status_chunks()))
        self.show_detail()
        self.show_keys()

    def applies(self, action: str) -> bool:
        return bool(self.view.needle) if action in ("next_match", "previous_match") else True

    def copy_choices(self) -> Sequence[tuple[str, Callable[[], str]]]:
        return [("text", self.view.page.to_text)]

    @on(Lines.Moved)
    def _clear_message(self) -> None:
        self.show_message("")

    def _find(self, step: int, including: bool) -> None:
        """Go to the next (`step` 1) or previous (-1) match, wrapping around at the end of the text.

        With `including`, the cursor's line may be the match.
        """
        view = self.view
        if not view.needle:
            return
        line = view.page.find(view.needle, view.cursor, step, including)
        if line is None:
            other_end = 0 if step > 0 else view.count - 1
            line = view.page.find(view.needle, other_end, step, including=True)

        if line is None:
            self.show_message(f"no match for `{view.needle}`", "warning")
        else:
            self.show_message("")  # clears an earlier "no match"
            view.show_match(line)

    def action_back(self) -> None:
        if self.is_active:
            self.dismiss(None)


class FileDiffScreen(TextPage):
    """The difference between two versions of a file. `common` and `other` name the nodes that have them."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("file_diff")]

    def __init__(self, path: str, common: str, other: str, diff: Sequence[str]) -> None:
        super().__init__()
        self._path = path
        self._common = common
        self._other = other
        self._diff = diff
        self._counts = count_changes(diff)

    @property
    def breadcrumb(self) -> str:
        return "diff"

    def on_mount(self) -> None:
        self.set_lines(self._diff, role="diff", empty="the files are identical now")

    def summary(self) -> list[StyledText]:
        return [format_location(node="", path=self._path, width=self.size.width), self._counts]

    def default_detail(self) -> list[StyledText]:
        return [((text.plain(f"+ {self._other}"), "ok"),), ((text.plain(f"- {self._common}"), "critical"),)]


def count_changes(diff: Sequence[str]) -> StyledText:
    """The numbers of added and removed lines, such as `+3 -1`. The diff must have no `+++` and `---` header."""
    signs = [line[0] for line in diff]
    added = signs.count("+")
    removed = signs.count("-")
    return ((f"+{added} ", "ok"), (f"-{removed}", "critical"))
