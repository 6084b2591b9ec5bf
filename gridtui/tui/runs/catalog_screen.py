"""The screen that selects playbooks and their options. `playbook_screen` shows the run."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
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
from ..kit.bars import KeyBar, TextLine, key_bar_actions
from ..kit.inputs import Prompt
from ..kit.lines import Lines
from ..kit.panel import Panel
from ..kit.text import Span, StyledText, width
from ..page import DetailPage
from .pane import TitledPane

ROLLBACK_WINDOWS = (60.0, 120.0, 300.0, 600.0, 30.0)
"""The rollback windows in seconds that the key cycles through."""


def format_playbook(playbook: Playbook, position: int, longest: int, width: int) -> StyledText:
    """A list row: position among the marked playbooks, name, flags and title."""
    name = max(8, min(longest, width // 3 if width < 60 else 24))
    mark = f"{position} " if position else "  "
    signs = (
        ("▲" if playbook.cuts else " ") + ("↶" if playbook.undoable else " ") + " ",
        "warning" if playbook.cuts else "dim",
    )
    origin = "" if playbook.shipped else "own: "
    space = width - 2 - name - 1 - 3
    parts: list[Span] = [(text.fit(mark, 2), "accent"), (text.fit(playbook.name, name) + " ", "strong"), signs]
    if space > 0:
        parts.append((text.fit(origin + playbook.title, space), "text"))
    return tuple(parts)


def describe_playbook(playbook: Playbook, width: int) -> list[StyledText]:
    lines: list[StyledText] = [
        ((text.plain(playbook.name), "strong"), ("" if playbook.shipped else "  your own", "accent"))
    ]
    lines += [((part, "text"),) for part in text.wrap(text.plain(playbook.title), width) if part]
    if playbook.cuts:
        content = "▲ may cut SSH access: runs in batches, with automatic rollback unless confirmed"
        lines += [((part, "warning"),) for part in text.wrap(content, width)]
    if playbook.undoable:
        lines.append((("↶ can be undone", "ok"),))
    paragraphs = [part for part in playbook.description.splitlines() if part != playbook.title]
    if any(paragraphs):
        lines.append(())
        for paragraph in paragraphs:
            lines += [((part, "dim"),) for part in text.wrap(text.plain(paragraph), width)]
    lines += [(), *(((part, "faint"),) for part in text.wrap(text.plain(str(playbook.path)), width)), ()]
    return lines


def format_options(plan: PlaybookPlan, key: Callable[[str], str], width: int) -> list[StyledText]:
    """Each option with its key and its value."""
    cuts = any(playbook.cuts for playbook in plan.playbooks)
    usual = "a canary first (may cut SSH access)" if cuts else "all nodes at once"
    rows = (
        ("undo", "undo", "revert the changes" if plan.undo else "", "no"),
        ("variables", "variables", format_variables(plan.extra), "none"),
        ("batches", "batches", ", ".join(plan.batches), usual),
        ("window", "window", f"{plan.window:g} s until automatic rollback" if cuts else "", "not needed"),
        ("password", "sudo", "asks for the password once" if plan.become_password else "", "without a password"),
        ("diffs", "diffs", "" if plan.diff else "none in the real run", "shown"),
        (
            "skip_matching",
            "matching",
            {None: "", True: "skips your own playbooks too", False: "skips nothing"}[plan.skip_matching],
            "skips shipped playbooks",
        ),
    )
    lines: list[StyledText] = []
    for action, name, value, otherwise in rows:
        content = text.plain(value) if value else otherwise
        first, *rest = text.wrap(content, max(8, width - 16)) or [""]
        role = "accent" if value else "dim"
        lines.append(((text.fit(key(action), 4), "key"), (text.fit(name, 11) + " ", "text"), (first, role)))
        lines += [((" " * 16, "text"), (part, role)) for part in rest]
    return lines


def parse_variable_line(content: str) -> dict[str, object]:
    """`name=value other="two words"`; values are as for `-e`. Raises UsageError."""
    try:
        parts = shlex.split(content)
    except ValueError as error:
        raise UsageError(f"invalid variables: {str(error).lower()}") from None
    invalid = [part for part in parts if "=" not in part]
    if invalid:
        raise UsageError(f"invalid variable {invalid[0]!r}", hint="use name=value")
    return {name: parse_value(name, text) for name, _, text in (part.partition("=") for part in parts)}


def format_variables(extra: Mapping[str, object]) -> str:
    """The inverse of `parse_variable_line`."""

    def format_value(name: str, value: object) -> str:
        with suppress(UsageError):
            if isinstance(value, str) and parse_value(name, value) == value:
                return value and shlex.quote(value)
        return shlex.quote(json.dumps(value, ensure_ascii=False, default=str))

    return " ".join(f"{name}={format_value(name, value)}" for name, value in extra.items())


def parse_batches(content: str) -> tuple[str, ...]:
    """Parse `1,10%,100%`; the input may be empty. Raises UsageError."""
    return batches.parse(content) if content.strip() else ()


class PlaybookLines(Lines):
    """Marked playbooks show their position in the run order."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._playbooks: Sequence[Playbook] = ()
        self._marked: Sequence[str] = ()
        self._longest = 8

    def set_playbooks(self, playbooks: Sequence[Playbook], marked: Sequence[str]) -> None:
        self._playbooks, self._marked = playbooks, tuple(marked)
        self._longest = max((width(playbook.name) for playbook in playbooks), default=8)
        self.reload_lines(len(playbooks))

    def line_key(self, index: int) -> Hashable:
        return self._playbooks[index].name

    def cells(self, index: int) -> list[tuple[str, str]]:
        playbook = self._playbooks[index]
        return [("name", playbook.name), ("title", playbook.title), ("path", str(playbook.path))]

    def parts(self, index: int) -> StyledText:
        playbook = self._playbooks[index]
        position = self._marked.index(playbook.name) + 1 if playbook.name in self._marked else 0
        return format_playbook(playbook, position, self._longest, max(1, self.scrollable_content_region.width - 2))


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
        self._typing = ""
        self._wanted = ""

    @property
    def breadcrumb(self) -> str:
        return "playbooks"

    def compose(self) -> ComposeResult:
        yield TextLine("raised", cut=True, id="summary")
        with Horizontal(id="body"):
            yield TitledPane(PlaybookLines(id="list"), id="catalogue")
            with TitledPane(id="chosen"), VerticalScroll(id="right"):
                yield Panel("Options", id="how")
                yield Panel("About", id="about")
        yield TextLine(cut=True, id="detail")
        yield Prompt("", id="typed")
        yield KeyBar(key_bar_actions("playbooks"), self.context.keys, id="keys")

    def on_mount(self) -> None:
        self.set_focus(self._list)

    def on_screen_resume(self) -> None:
        self._read()
        self.show()

    @property
    def _list(self) -> PlaybookLines:
        return self.query_one(PlaybookLines)

    def set_targets(self, names: Sequence[str]) -> None:
        """Set the target nodes. Different nodes reset the marks and options."""
        if tuple(names) != self.names:
            self._marked, self._plan = [], PlaybookPlan((), diff=True)
        self.names = tuple(names)
        self.set_message("")

    def seek(self, name: str) -> None:
        """Put the cursor on a playbook, as soon as the screen is shown."""
        self._wanted = name
        if self.is_mounted and self.is_active:
            self.show()

    def command_playbooks(self, name: str) -> None:
        self.seek(name)

    # ---- display ----

    def update_view(self, changed: bool) -> None:
        self._summarise()

    def _read(self) -> None:
        try:
            catalogue = self.context.fleet.queries.playbooks()
        except GridtuiError as error:
            self.set_message(str(error))
            return
        # The user's playbooks come first: they were written for this fleet.
        self._playbooks = sorted(catalogue.playbooks.values(), key=lambda playbook: (playbook.shipped, playbook.name))
        self._marked = [name for name in self._marked if any(playbook.name == name for playbook in self._playbooks)]
        if catalogue.warnings and not self._detail_message:
            self.set_message(catalogue.warnings[0], "warning")

    def show(self) -> None:
        self._list.set_playbooks(self._playbooks, self._marked)
        if self._wanted and self._playbooks:
            wanted = self._wanted
            self._wanted = ""
            self._list.move_cursor(
                next((at for at, playbook in enumerate(self._playbooks) if playbook.name == wanted), self._list.cursor)
            )
        self._summarise()
        chosen = self.selected_playbooks()
        self.query_one("#catalogue", TitledPane).set_title(
            "Playbooks", [((f"{len(self._playbooks)} available", "dim"),)]
        )
        self.query_one("#chosen", TitledPane).set_title(", ".join(playbook.name for playbook in chosen))
        about = self.query_one("#about", Panel)
        options = self.query_one("#how", Panel)
        about.show(lambda width: [line for playbook in chosen for line in describe_playbook(playbook, width)])
        key = self.context.key
        plan = replace(self._plan, playbooks=chosen)
        options.show(lambda width: format_options(plan, key, width) if chosen else [])

    def _summarise(self) -> None:
        context = self.context
        first: list[StyledText] = [((f"playbooks on {context.marks.describe(self.names)}", "title"),)]
        if len(self.names) > 1:
            first.append(((text.plain(context.fleet.fold(self.names)), "dim"),))
        self.query_one("#summary", TextLine).show((first, self.status_chunks()))
        self.show_detail()

    def default_detail(self) -> list[StyledText]:
        if not self._playbooks:
            return [(("no playbooks found: check the setting playbooks.paths", "text"),)]
        return [(("▲", "warning"), (" may cut SSH access", "dim")), (("↶ can be undone", "dim"),)]

    def applies(self, action: str) -> bool:
        chosen = self.selected_playbooks()
        if action == "undo":
            return self._plan.undo or (bool(chosen) and all(playbook.undoable for playbook in chosen))
        if action == "window":
            return any(playbook.cuts for playbook in chosen)
        return bool(chosen) or BY_NAME[action].scopes != ("playbooks",)

    def selected_playbooks(self) -> tuple[Playbook, ...]:
        """The marked playbooks in marking order, otherwise the one under the cursor."""
        if self._marked:
            by_name = {playbook.name: playbook for playbook in self._playbooks}
            return tuple(by_name[name] for name in self._marked)
        at = self._list.cursor
        return (self._playbooks[at],) if at < len(self._playbooks) else ()

    @on(Lines.Moved)
    def _moved(self) -> None:
        self.show_message("")

    @on(Lines.Chosen)
    def _clicked(self) -> None:
        self.action_dry_run()

    # ---- running ----

    def _run(self, dry: bool) -> None:
        chosen = self.selected_playbooks()
        if not chosen:
            return
        if self._plan.undo and (irreversible := [playbook.name for playbook in chosen if not playbook.undoable]):
            self.show_message(f"{', '.join(irreversible)} cannot be undone")
            return
        self.set_message("")
        self.context.navigator.open_playbook(replace(self._plan, playbooks=chosen), self.names, dry)

    def action_dry_run(self) -> None:
        self._run(dry=True)

    def action_run_now(self) -> None:
        self._run(dry=False)

    # ---- options ----

    def _change(self, plan: PlaybookPlan) -> None:
        self._plan = plan
        self.show_message("")

    def action_mark_playbook(self) -> None:
        at = self._list.cursor
        if at < len(self._playbooks):
            name = self._playbooks[at].name
            if name in self._marked:
                self._marked.remove(name)
            else:
                self._marked.append(name)
            self.show()

    def action_undo(self) -> None:
        self._change(replace(self._plan, undo=not self._plan.undo))

    def action_diffs(self) -> None:
        self._change(replace(self._plan, diff=not self._plan.diff))

    def action_password(self) -> None:
        self._change(replace(self._plan, become_password=not self._plan.become_password))

    def action_skip_matching(self) -> None:
        self._change(
            replace(self._plan, skip_matching={None: True, True: False, False: None}[self._plan.skip_matching])
        )

    def action_window(self) -> None:
        at = ROLLBACK_WINDOWS.index(self._plan.window) if self._plan.window in ROLLBACK_WINDOWS else -1
        self._change(replace(self._plan, window=ROLLBACK_WINDOWS[(at + 1) % len(ROLLBACK_WINDOWS)]))

    def action_variables(self) -> None:
        self._type("variables", format_variables(self._plan.extra), 'name=value  other="two words"   (empty: none)')

    def action_batches(self) -> None:
        self._type("batches", ",".join(self._plan.batches), f"{','.join(BATCHES)}   (empty: the playbook's default)")

    def _type(self, what: str, value: str, placeholder: str) -> None:
        self._typing = what
        box = self.query_one("#typed", Prompt)
        box.placeholder = f"{what}, e.g.  {placeholder}"
        box.value = value
        box.cursor_position = len(value)
        self.add_class("-typing")
        self.set_focus(box)

    @on(Input.Submitted, "#typed")
    def _typed(self, event: Input.Submitted) -> None:
        try:
            if self._typing == "variables":
                self._plan = replace(self._plan, extra=parse_variable_line(event.value))
            else:
                self._plan = replace(self._plan, batches=parse_batches(event.value))
        except UsageError as error:
            self.set_message(str(error))
            self._summarise()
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
        if self.has_class("-typing"):
            self.set_message("")
            self._close_box()
        elif self.is_active:  # the key may repeat before the screen closes
            self.app.pop_screen()
