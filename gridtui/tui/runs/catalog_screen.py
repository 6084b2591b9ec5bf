"""The screen that selects playbooks and their options. `playbook_screen` shows the run.

A playbook is "shipped" if it comes with gridtui. One that `cuts` may cut SSH access to a node. The node then rolls the
change back by itself, unless gridtui confirms it within some seconds, the "window". The user can
"mark" several playbooks, which then run in that order. A "plan" is the playbooks of a run with its options.

A span is a text with its role, such as `dim`, which the theme turns into a colour. A `StyledText` or "chunk" is a tuple
of spans.

A message replaces the detail line at the bottom. `set_message` only stores it for the next redraw, and `show_message`
also redraws the whole screen.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from typing import ClassVar

from textual import on
from textual.app import ComposeResult
from textual.binding import BindingType
from textual.containers import Horizontal, VerticalScroll
from textual.widgets import Input

from ...errors import GridtuiError, UsageError
from ...playbooks import batches
from ...playbooks.model import BATCHES, Playbook, PlaybookPlan
from ...playbooks.variables import parse_value
from ..actions import BY_NAME, bindings
from ..kit import text
from ..kit.bars import TextLine
from ..kit.inputs import Prompt
from ..kit.key_bar import KeyBar, key_bar_actions
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.text import Span, StyledText, width
from ..page import DetailPage
from .pane import TitledPane

ROLLBACK_WINDOWS = (60.0, 120.0, 300.0, 600.0, 30.0)
"""The rollback windows in seconds that the key cycles through."""

_POSITION_WIDTH = 2
_KEY_WIDTH = 4
_OPTION_NAME_WIDTH = 11
_OPTION_INDENT = _KEY_WIDTH + _OPTION_NAME_WIDTH + 1


def format_playbook(playbook: Playbook, position: int, longest: int, width: int) -> StyledText:
    """A list row: position among the marked playbooks, name, flags and title.

    `position` is 0 if the playbook is not marked. `longest` is the width of the longest name in the list.
    """
    max_name_width = width // 3 if width < 60 else 24
    name_width = max(8, min(longest, max_name_width))
    mark = f"{position} " if position else "  "
    cut_flag = "▲" if playbook.cuts else " "
    undo_flag = "↶" if playbook.undoable else " "
    flags = f"{cut_flag}{undo_flag} "
    parts: list[Span] = [
        (text.fit(mark, _POSITION_WIDTH), "accent"),
        (text.fit(playbook.name, name_width) + " ", "strong"),
        (flags, "warning" if playbook.cuts else "dim"),
    ]

    space = width - _POSITION_WIDTH - (name_width + 1) - len(flags)
    if space > 0:
        origin = "" if playbook.shipped else "own: "
        parts.append((text.fit(origin + playbook.title, space), "text"))
    return tuple(parts)


def describe_playbook(playbook: Playbook, width: int) -> list[StyledText]:
    """The lines of the "About" panel: name, title, flags, description and path."""
    empty_line: StyledText = ()
    origin = "" if playbook.shipped else "  your own"
    lines: list[StyledText] = [((text.plain(playbook.name), "strong"), (origin, "accent"))]
    lines += [((line, "text"),) for line in text.wrap(text.plain(playbook.title), width) if line]

    if playbook.cuts:
        warning = "▲ may cut SSH access: runs in batches, with automatic rollback unless confirmed"
        lines += _wrap_styled(warning, "warning", width)
    if playbook.undoable:
        lines.append((("↶ can be undone", "ok"),))

    paragraphs = [line for line in playbook.description.splitlines() if line != playbook.title]
    if any(paragraphs):
        lines.append(empty_line)
        for paragraph in paragraphs:
            lines += _wrap_styled(text.plain(paragraph), "dim", width)

    lines.append(empty_line)
    lines += _wrap_styled(text.plain(str(playbook.path)), "faint", width)
    lines.append(empty_line)
    return lines


def _wrap_styled(content: str, role: str, width: int) -> list[StyledText]:
    return [((line, role),) for line in text.wrap(content, width)]


def format_options(plan: PlaybookPlan, key: Callable[[str], str], width: int) -> list[StyledText]:
    """The lines of the "Options" panel: each option with its key and its value. `key` returns an action's key."""
    cuts = any(playbook.cuts for playbook in plan.playbooks)
    default_batches = "a canary first (may cut SSH access)" if cuts else "all nodes at once"
    # The action, the option's name, its value (empty if it is not set), and the text to show if it is not set.
    options = (
        ("undo", "undo", "revert the changes" if plan.undo else "", "no"),
        ("variables", "variables", format_variables(plan.extra), "none"),
        ("batches", "batches", ", ".join(plan.batches), default_batches),
        ("window", "window", f"{plan.window:g} s until automatic rollback" if cuts else "", "not needed"),
        ("password", "sudo", "asks for the password once" if plan.become_password else "", "without a password"),
        ("diffs", "diffs", "" if plan.diff else "none in the real run", "shown"),
        ("skip_matching", "matching", _describe_skipping(plan.skip_matching), "skips shipped playbooks"),
    )

    lines: list[StyledText] = []
    for action, name, value, default in options:
        content = text.plain(value) if value else default
        role = "accent" if value else "dim"
        first, *rest = text.wrap(content, max(8, width - _OPTION_INDENT)) or [""]
        key_span = (text.fit(key(action), _KEY_WIDTH), "key")
        name_span = (text.fit(name, _OPTION_NAME_WIDTH) + " ", "text")
        lines.append((key_span, name_span, (first, role)))
        lines += [((" " * _OPTION_INDENT, "text"), (line, role)) for line in rest]
    return lines


def _describe_skipping(skip_matching: bool | None) -> str:
    """Say which playbooks are skipped on nodes that have not changed since their last run. Empty for the default."""
    if skip_matching is None:
        return ""
    return "skips your own playbooks too" if skip_matching else "skips nothing"


def parse_variable_line(content: str) -> dict[str, object]:
    """Parse `name=value other="two words"`. Values are read like those of the option `-e`. Raises UsageError."""
    try:
        parts = shlex.split(content)
    except ValueError as error:
        raise UsageError(f"invalid variables: {str(error).lower()}") from None
    invalid = [part for part in parts if "=" not in part]
    if invalid:
        raise UsageError(f"invalid variable {invalid[0]!r}", hint="use name=value")

    variables: dict[str, object] = {}
    for part in parts:
        name, _, value = part.partition("=")
        variables[name] = parse_value(name, value)
    return variables


def format_variables(extra: Mapping[str, object]) -> str:
    """Write variables as a line that `parse_variable_line` reads back."""
    return " ".join(f"{name}={_format_value(name, value)}" for name, value in extra.items())


def _format_value(name: str, value: object) -> str:
    """Quote a variable's value as a shell word.

    A string is written as it is, if `parse_value` reads that back as the same string. Any other value becomes JSON.
    """
    if isinstance(value, str) and _is_parsed_unchanged(name, value):
        return shlex.quote(value) if value else ""  # write `name=`, and not `name=''`
    return shlex.quote(json.dumps(value, ensure_ascii=False, default=str))


def _is_parsed_unchanged(name: str, value: str) -> bool:
    """Whether `parse_value` keeps this string. It does not keep `true`, for example, which becomes a boolean."""
    try:
        return parse_value(name, value) == value
    except UsageError:
        return False


def parse_batches(content: str) -> tuple[str, ...]:
    """Parse `1,10%,100%`; the input may be empty. Raises UsageError."""
    return batches.parse(content) if content.strip() else ()


class PlaybookLines(Lines):
    """The list of playbooks. Marked playbooks show their position in the run order."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._playbooks: Sequence[Playbook] = ()
        self._marked: Sequence[str] = ()
        self._longest = 8

    def set_playbooks(self, playbooks: Sequence[Playbook], marked: Sequence[str]) -> None:
        self._playbooks = playbooks
        self._marked = tuple(marked)
        self._longest = max((width(playbook.name) for playbook in playbooks), default=8)
        self.reload_lines(len(playbooks))

    def line_key(self, index: int) -> Hashable:
        return self._playbooks[index].name

    def cells(self, index: int) -> list[tuple[str, str]]:
        """The untruncated row as (label, text), for the clipboard."""
        playbook = self._playbooks[index]
        return [("name", playbook.name), ("title", playbook.title), ("path", str(playbook.path))]

    def parts(self, index: int) -> StyledText:
        """The text of a row, fitted to the width of the list."""
        playbook = self._playbooks[index]
        position = self._marked.index(playbook.name) + 1 if playbook.name in self._marked else 0
        # The base class `Lines` uses the first two cells of each row, for its cursor and a marker.
        row_width = max(1, self.scrollable_content_region.width - 2)
        return format_playbook(playbook, position, self._longest, row_width)


class PlaybooksScreen(DetailPage):
    """The catalogue on the left; the selection's description and options on the right."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("playbooks")]
    HORIZONTAL_BREAKPOINTS = [(0, "-narrow"), (90, "-wide")]  # noqa: RUF012 - Textual's declaration

    def __init__(self) -> None:
        super().__init__()
        self.names: Sequence[str] = ()
        self._playbooks: list[Playbook] = []
        self._marked: list[str] = []
        self._plan = PlaybookPlan((), diff=True)
        self._edited_option = ""
        """The option that the prompt edits: "variables" or "batches"."""
        self._wanted = ""
        """The name of the playbook that the cursor goes to at the next `show`."""

    @property
    def breadcrumb(self) -> str:
        return "playbooks"

    def compose(self) -> ComposeResult:
        yield TextLine(surface="raised", cut=True, id="summary")
        with Horizontal(id="body"):
            yield TitledPane(PlaybookLines(id="list"), id="catalogue")
            with TitledPane(id="chosen"), VerticalScroll(id="right"):
                yield Panel("Options", id="how")
                yield Panel("About", id="about")
        yield TextLine(cut=True, id="detail")
        yield Prompt(placeholder="", id="typed")
        yield KeyBar(key_bar_actions("playbooks"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self._list)

    def on_screen_resume(self) -> None:
        self._read_catalogue()
        self.show()

    @property
    def _list(self) -> PlaybookLines:
        return self.query_one(PlaybookLines)

    def set_targets(self, names: Sequence[str]) -> None:
        """Set the target nodes. Different nodes reset the marks and options."""
        if tuple(names) != self.names:
            self._marked = []
            self._plan = PlaybookPlan((), diff=True)
        self.names = tuple(names)
        self.set_message("")

    def seek(self, name: str) -> None:
        """Put the cursor on a playbook, as soon as the screen is shown."""
        self._wanted = name
        if self.is_mounted and self.is_active:
            self.show()

    def command_playbooks(self, name: str) -> None:
        """Handle the typed command `:playbooks NAME`."""
        self.seek(name)

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        self._show_summary_and_detail()

    def _read_catalogue(self) -> None:
        """Load the playbooks, and drop the marks of those that are gone. An error or warning becomes the message."""
        try:
            catalogue = self.context.fleet.queries.playbooks()
        except GridtuiError as error:
            self.set_message(str(error))
            return
        # The user's playbooks come first: they were written for this fleet.
        self._playbooks = sorted(catalogue.playbooks.values(), key=lambda playbook: (playbook.shipped, playbook.name))
        available = {playbook.name for playbook in self._playbooks}
        self._marked = [name for name in self._marked if name in available]
        has_message = bool(self._detail_message)
        if catalogue.warnings and not has_message:
            self.set_message(catalogue.warnings[0], "warning")

    def show(self) -> None:
        """Redraw the list, and the description and options of the selected playbooks."""
        self._list.set_playbooks(self._playbooks, self._marked)
        if self._wanted and self._playbooks:
            self._move_to_wanted()
        self._show_summary_and_detail()

        chosen = self.selected_playbooks()
        available = ((f"{len(self._playbooks)} available", "dim"),)
        self.query_one("#catalogue", TitledPane).set_title("Playbooks", [available])
        self.query_one("#chosen", TitledPane).set_title(", ".join(playbook.name for playbook in chosen))

        def describe_chosen(width: int) -> list[StyledText]:
            lines = []
            for playbook in chosen:
                lines += describe_playbook(playbook, width)
            return lines

        self.query_one("#about", Panel).show(describe_chosen)
        key = self.context.key
        plan = replace(self._plan, playbooks=chosen)
        self.query_one("#how", Panel).show(lambda width: format_options(plan, key, width) if chosen else [])

    def _move_to_wanted(self) -> None:
        """Put the cursor on the playbook that `seek` has asked for, if it exists."""
        names = [playbook.name for playbook in self._playbooks]
        index = names.index(self._wanted) if self._wanted in names else self._list.cursor
        self._wanted = ""
        self._list.move_cursor(index)

    def _show_summary_and_detail(self) -> None:
        """Redraw the top line, which names the target nodes, and the detail line at the bottom."""
        context = self.context
        targets = context.marks.describe(self.names)  # such as `web07` or `12 nodes`
        left: list[StyledText] = [((f"playbooks on {targets}", "title"),)]
        if len(self.names) > 1:
            node_set = context.fleet.fold(self.names)  # such as `web[01-12]`
            left.append(((text.plain(node_set), "dim"),))
        right = self.status_chunks()  # the banner, alerts and clock, unless the breadcrumb line shows them
        self.query_one("#summary", TextLine).show((left, right))
        self.show_detail()

    def _clear_message_and_redraw(self) -> None:
        self.show_message("")

    def default_detail(self) -> list[StyledText]:
        if not self._playbooks:
            return [(("no playbooks found: check the setting playbooks.paths", "text"),)]
        return [(("▲", "warning"), (" may cut SSH access", "dim")), (("↶ can be undone", "dim"),)]

    def applies(self, action: str) -> bool:
        """Whether an action is available for the selected playbooks."""
        chosen = self.selected_playbooks()
        if action == "undo":
            can_be_undone = bool(chosen) and all(playbook.undoable for playbook in chosen)
            return self._plan.undo or can_be_undone  # the option can always be switched off
        if action == "window":
            return any(playbook.cuts for playbook in chosen)
        if chosen:
            return True
        # An action's scopes are the screens that have it. Those that exist only on this screen need a playbook.
        needs_playbook = BY_NAME[action].scopes == ("playbooks",)
        return not needs_playbook

    def selected_playbooks(self) -> tuple[Playbook, ...]:
        """The marked playbooks in marking order, otherwise the one under the cursor."""
        if self._marked:
            by_name = {playbook.name: playbook for playbook in self._playbooks}
            return tuple(by_name[name] for name in self._marked)
        index = self._list.cursor
        return (self._playbooks[index],) if index < len(self._playbooks) else ()

    @on(Lines.Moved)
    def _moved(self) -> None:
        self._clear_message_and_redraw()

    @on(Lines.Chosen)
    def _clicked(self) -> None:
        self.action_dry_run()

    # ---- running ----

    def _run(self, dry: bool) -> None:
        """Open the screen that runs the selected playbooks. Refuse an undo if one of them cannot be undone."""
        chosen = self.selected_playbooks()
        if not chosen:
            return
        irreversible = [playbook.name for playbook in chosen if not playbook.undoable]
        if self._plan.undo and irreversible:
            self.show_message(f"{', '.join(irreversible)} cannot be undone")
            return
        self.set_message("")
        self.context.navigator.open_playbook(replace(self._plan, playbooks=chosen), self.names, dry)

    def action_dry_run(self) -> None:
        self._run(dry=True)

    def action_run_now(self) -> None:
        self._run(dry=False)

    # ---- options ----

    def _set_plan(self, plan: PlaybookPlan) -> None:
        self._plan = plan
        self._clear_message_and_redraw()

    def action_mark_playbook(self) -> None:
        """Mark the playbook under the cursor as the last one to run, or remove its mark."""
        index = self._list.cursor
        if index < len(self._playbooks):
            name = self._playbooks[index].name
            if name in self._marked:
                self._marked.remove(name)
            else:
                self._marked.append(name)
            self.show()

    def action_undo(self) -> None:
        self._set_plan(replace(self._plan, undo=not self._plan.undo))

    def action_diffs(self) -> None:
        self._set_plan(replace(self._plan, diff=not self._plan.diff))

    def action_password(self) -> None:
        self._set_plan(replace(self._plan, become_password=not self._plan.become_password))

    def action_skip_matching(self) -> None:
        """Cycle through the default (None), True and False."""
        skip_matching: bool | None
        if self._plan.skip_matching is None:
            skip_matching = True
        elif self._plan.skip_matching:
            skip_matching = False
        else:
            skip_matching = None
        self._set_plan(replace(self._plan, skip_matching=skip_matching))

    def action_window(self) -> None:
        """Select the next rollback window."""
        next_index = 0
        if self._plan.window in ROLLBACK_WINDOWS:
            next_index = (ROLLBACK_WINDOWS.index(self._plan.window) + 1) % len(ROLLBACK_WINDOWS)
        self._set_plan(replace(self._plan, window=ROLLBACK_WINDOWS[next_index]))

    def action_variables(self) -> None:
        placeholder = 'name=value  other="two words"   (empty: none)'
        self._open_box("variables", format_variables(self._plan.extra), placeholder)

    def action_batches(self) -> None:
        example = ",".join(BATCHES)
        self._open_box("batches", ",".join(self._plan.batches), f"{example}   (empty: the playbook's default)")

    def _open_box(self, option: str, value: str, placeholder: str) -> None:
        """Open the prompt in which the user edits an option's value."""
        self._edited_option = option
        box = self.query_one("#typed", Prompt)
        box.placeholder = f"{option}, e.g.  {placeholder}"
        box.value = value
        box.cursor_position = len(value)
        self.add_class("-typing")  # the stylesheet shows the prompt only with this class
        self.set_focus(box)

    @on(Input.Submitted, "#typed")
    def _typed(self, event: Input.Submitted) -> None:
        """Set the edited option. If the text is invalid, show the error and keep the prompt open."""
        try:
            if self._edited_option == "variables":
                self._plan = replace(self._plan, extra=parse_variable_line(event.value))
            else:
                self._plan = replace(self._plan, batches=parse_batches(event.value))
        except UsageError as error:
            self.set_message(str(error))
            self._show_summary_and_detail()
            return
        self.set_message("")
        self._close_box()

    def on_descendant_focus(self) -> None:
        self.set_class(isinstance(self.focused, Prompt), "-typing")

    def _close_box(self) -> None:
        self.remove_class("-typing")
        self.set_focus(self._list)
        self.show()

    # ---- keys ----

    def action_runs(self) -> None:
        self.context.navigator.open_runs()

    def action_back(self) -> None:
        """Close the prompt if it is open, otherwise the screen."""
        if self.has_class("-typing"):
            self.set_message("")
            self._close_box()
        elif self.is_active:  # the key may repeat before the screen closes
            self.app.pop_screen()
