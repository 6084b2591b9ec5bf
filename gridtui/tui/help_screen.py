"""The searchable help: keys, commands, selections and symbols, starting with the keys of the current screen.

A scope is the screen, dialog or kind of widget in which an action works. Each scope has a section in the help. Widths
are in cells of the terminal.

A line (`StyledText`) is a tuple of (text, role) pairs, where the role, such as "dim", decides the colour. `fit` pads or
cuts a text to a width. `keys` maps the names of actions to the user's own keys, separated by commas.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, zip_longest
from typing import Any, ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical
from textual.screen import ModalScreen, Screen
from textual.widgets import Input

from . import commands
from .actions import BY_NAME, TITLES, Scope, actions_for, bindings
from .context import get_context
from .fleet.completion import COMPARISONS, OPERATORS
from .kit.completion import has_words, search_words
from .kit.inputs import CompletingInput
from .kit.key_bar import KeyBar
from .kit.keys import format_key
from .kit.lines import Lines
from .kit.states import GLYPHS, ROLES, STATE_LABELS, StateKind
from .kit.text import StyledText, fit, width, wrap

COLUMN_WIDTH = 56
"""The least width of a column, where a section has several."""
_MAX_COLUMN_WIDTH = 112
_NAME_WIDTH = 22
"""The cells for the name of an action."""
_MIN_WIDTH_FOR_NAMES = 70
_MAX_KEYS_PER_SECTION = 25
"""The keys of a scope that has more are divided by task."""
_STATE_HELP = {
    StateKind.UP: "reachable and healthy",
    StateKind.WARNING: "past a warning threshold, or only just unreachable",
    StateKind.CRITICAL: "past a critical threshold",
    StateKind.DOWN: "unreachable; shows the first failed layer: icmp, tcp, banner, login, shell",
    StateKind.UNKNOWN: "its health is unknown, or its login needs you",
    StateKind.PENDING: "no reply yet",
    StateKind.EXPLAINED: "behind a gateway that is down; no separate alert",
    StateKind.MAINTENANCE: "monitored, but raises no alerts",
}
_TASKS = {
    "look into": "processes containers services logs why_failed files du updates users posture check_posture alerts "
    "events jobs nodes gpus compare",
    "act": "exec push playbooks shell panes custom forwards signal drain retry mute fix_unit install_security reboot",
    "mark": "mark mark_range mark_all invert_marks clear_marks",
    "arrange": "column_left column_right reverse problems group fold fold_all show_table show_map show_board "
    "next_layout next_metric columns views process_tree shift_left shift_right",
    "plots": "zoom_out zoom_in pan_back pan_forward cursor_back cursor_forward previous_mark next_mark",
    "edit the inventory": "add_node edit_node delete_node undo_inventory edit_inventory reload",
}
"""The names of the actions that belong to each task."""
_SELECTIONS = (
    ("web0 timeout", "filter only: words in the name, address, groups, labels, reason, users, system or kernel"),
    ("free  who  reboot  kernel", "filter only: which is free, who works where, which needs a reboot, what they run"),
    ("node[01-20]", "nodes by name; also web* and db?"),
    ("@web", "the nodes of a group; @* is all nodes"),
    ("state=down", "a state: up, down, ok, warning, critical, maintenance"),
    ("load>4", "a metric: cpu, mem, disk.free, rtt, loss, ...; 90%, 8G, 20ms, 2d"),
    ("site=berlin", "a label, or a fact: os, kernel, arch, cpus, has=docker, gpu.name~A100"),
    *((f"a {sign} b", text) for sign, text in OPERATORS.items()),
    ("!a", "all nodes except a"),
    ("( a , b ) & c", "grouping; the default is left to right"),
    (" ".join(COMPARISONS), "comparisons; ~ matches a regular expression"),
)


@dataclass(frozen=True, slots=True)
class HelpRow:
    """One entry of the help: a key, command or symbol, the name of its action if it has one, and what it means."""

    key: str
    name: str
    help: str
    role: str = "emphasis"


@dataclass(frozen=True, slots=True)
class HelpSection:
    """A group of entries under a title."""

    title: str
    rows: tuple[HelpRow, ...]


def build_sections(
    current: Sequence[Scope], keys: Mapping[str, str], known: Iterable[commands.CommandSpec]
) -> list[HelpSection]:
    """Return all sections of the help, beginning with the keys of the `current` scopes.

    `keys` has the user's keys by action, and `known` has the commands to list.
    """
    current_keys: list[HelpSection] = []
    for scope in current:
        if scope in TITLES:
            current_keys += _key_sections(scope, keys)
    other_keys: list[HelpSection] = []
    for scope in TITLES:
        if scope not in current:
            other_keys += _key_sections(scope, keys)

    command_rows = tuple(HelpRow(f":{commands.usage(command)}", name="", help=command.help) for command in known)
    selection_rows = tuple(HelpRow(example, name="", help=text) for example, text in _SELECTIONS)
    return [
        *current_keys,
        HelpSection("Commands", command_rows),
        HelpSection("Selections in filters and commands", selection_rows),
        *other_keys,
        HelpSection("Symbols", _list_symbols()),
    ]


def _list_symbols() -> tuple[HelpRow, ...]:
    """Return a row for the symbol of each state of a node, in its colour, and rows for the other symbols."""
    rows = []
    for kind, meaning in _STATE_HELP.items():
        rows.append(HelpRow(f"{GLYPHS[kind]} {STATE_LABELS[kind]}", name="", help=meaning, role=ROLES[kind]))
    rows.append(HelpRow("·", name="", help="unknown value", role="faint"))
    rows.append(HelpRow("×", name="", help="lost ping", role="critical"))
    return tuple(rows)


def _key_sections(scope: Scope, keys: Mapping[str, str]) -> list[HelpSection]:
    """Return the keys of a scope as one section.

    If they are many, those of each task in `_TASKS` move to a section of their own, such as `Fleet: mark`.
    """
    title = TITLES[scope]
    rows = tuple(_key_rows(scope, keys))
    task_sections = []
    if len(rows) > _MAX_KEYS_PER_SECTION:
        for task, names in _TASKS.items():
            task_actions = names.split()
            task_rows = tuple(row for row in rows if row.name in task_actions)
            task_sections.append(HelpSection(f"{title}: {task}", task_rows))
            rows = tuple(row for row in rows if row.name not in task_actions)

    sections = [HelpSection(title, rows), *task_sections]
    return [section for section in sections if section.rows]


def _key_rows(scope: Scope, keys: Mapping[str, str]) -> Iterable[HelpRow]:
    for action in actions_for(scope):
        action_keys = keys.get(action.name, action.key).split(",")
        shown_keys = " ".join(format_key(key) for key in action_keys)
        yield HelpRow(shown_keys, action.name, action.help)


def search_sections(sections: Iterable[HelpSection], text: str) -> list[HelpSection]:
    """Reduce the sections to the rows that contain every word of `text`, and leave out those without a match."""
    wanted = search_words(text)
    matches: list[HelpSection] = []
    for section in sections:
        rows = tuple(row for row in section.rows if has_words(f"{row.key} {row.name} {row.help}", wanted))
        if rows:
            matches.append(HelpSection(section.title, rows))
    return matches


def _format_rows(rows: Sequence[HelpRow], key_width: int, cells: int, show_names: bool) -> list[StyledText]:
    """Format rows as lines of `cells` cells: the key, the wrapped help, and the action's name if there is room."""
    has_names = any(row.name for row in rows)
    name_width = _NAME_WIDTH if show_names and has_names and cells >= _MIN_WIDTH_FOR_NAMES else 0
    help_width = max(16, cells - key_width - name_width)
    indent = " " * key_width

    lines: list[StyledText] = []
    for row in rows:
        key = row.key
        if width(key) >= key_width:  # a long key gets a line of its own
            lines.append(((fit(key, cells), row.role),))
            key = ""
        first_line, *more_lines = wrap(row.help, help_width - 1)
        key_span = (fit(key, key_width), row.role)
        lines.append((key_span, (fit(first_line, help_width), "text"), (fit(row.name, name_width), "faint")))
        lines += [((fit(indent + line, cells), "text"),) for line in more_lines]
    return lines


def _format_columns(rows: Sequence[HelpRow], cells: int, show_names: bool) -> list[StyledText]:
    """Format the rows of one section as lines of at most `cells` cells.

    A section of keys is set in several columns, like a newspaper, unless the names of the actions are shown. Every
    other section has one column.
    """
    lists_keys = any(row.name for row in rows)  # only the rows for keys have the name of an action
    column_count = max(1, cells // COLUMN_WIDTH) if lists_keys and not show_names else 1
    column_width = min(cells // column_count, _MAX_COLUMN_WIDTH)
    rows_per_column = max(1, math.ceil(len(rows) / column_count))

    least_key_width = 14 if show_names else 5
    longest_key = max((width(row.key) for row in rows), default=0)
    key_width = min(max(least_key_width, longest_key) + 2, cells // 3)

    columns = []
    for start in range(0, len(rows), rows_per_column):
        column_rows = rows[start : start + rows_per_column]
        columns.append(_format_rows(column_rows, key_width, column_width, show_names))

    # Join the first lines of all columns, then the second lines, and so on. Shorter columns are filled with blanks.
    blank: StyledText = ((" " * column_width, "text"),)
    return [tuple(chain(*side_by_side)) for side_by_side in zip_longest(*columns, fillvalue=blank)]


def format_sections(sections: Sequence[HelpSection], cells: int, names: bool = False) -> list[StyledText]:
    """Format the help as lines of at most `cells` cells. With `names`, each key also shows the name of its action."""
    if not sections:
        return [(("no matches", "dim"),)]
    lines: list[StyledText] = []
    for section in sections:
        if lines:
            lines.append(())  # an empty line between sections
        lines.append(((section.title, "title"),))
        lines += _format_columns(section.rows, cells, names)
    return lines


def screen_scopes(screen: Screen[Any]) -> list[Scope]:
    """Return the scopes whose keys work on a screen.

    These are the scopes whose actions are all bound there, then "list" if the screen has a list, and "app".
    """
    # The id of a binding is the name of its action. `TITLES` has all scopes.
    bound = {binding.id for binding in type(screen).BINDINGS if isinstance(binding, Binding)}
    scopes: list[Scope] = []
    for scope in TITLES:
        names = {action.name for action in actions_for(scope)}
        if names and names <= bound:
            scopes.append(scope)
    if getattr(screen, "selected_nodes", ()) and not {"fleet", "node"}.intersection(scopes):  # these list them all
        scopes.append("selected")
    if screen.query(Lines):
        scopes.append("list")
    scopes.append("app")
    return scopes


class HelpLines(Lines):
    """The scrolling text of the help. It is wrapped anew when its width changes."""

    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._sections: Sequence[HelpSection] = ()
        self._names = False
        self._text: list[StyledText] = []

    def set_sections(self, sections: Sequence[HelpSection], names: bool = False) -> None:
        """Show these sections from their beginning. With `names`, each key also shows the name of its action."""
        self._sections = sections
        self._names = names
        self._wrap()
        self.scroll_to(y=0, animate=False)

    def _wrap(self) -> None:
        cells = max(20, self.size.width - 3)  # without the cursor, the marker and the scrollbar
        self._text = format_sections(self._sections, cells, self._names)
        self.reload_lines(count=len(self._text), cursor=0)

    def parts(self, index: int) -> StyledText:
        return self._text[index]

    def on_resize(self, event: events.Resize) -> None:
        super().on_resize(event)
        self._wrap()


class HelpScreen(ModalScreen[None]):
    """The dialog with the help and its search. `below` is the screen whose keys come first."""

    BINDINGS: ClassVar[list[BindingType]] = [*bindings("help")]

    def __init__(self, below: Screen[Any]) -> None:
        super().__init__()
        self._below = below
        self._sections: list[HelpSection] = []

    def compose(self) -> ComposeResult:
        with Vertical(id="page"):
            yield HelpLines(id="lines")
            context = get_context(self)
            yield CompletingInput(
                complete=lambda text: (),
                on_submit=self._search_submitted,
                on_cancel=self.action_back,
                history=lambda: context.storage.history("help"),
                placeholder="search keys, names and descriptions",
                submits_when_left=False,
                id="search",
            )
            search = replace(BY_NAME["search"], text="search and show action names")
            yield KeyBar([search, BY_NAME["back"]], context.keys, id="keys")

    def on_mount(self) -> None:
        """Build the help for the screen below. The custom commands come right after its first section."""
        context = get_context(self)
        page = self.query_one("#page")
        page.border_title = "Help"

        scopes = screen_scopes(self._below)
        available_commands = context.commands.available(self._below)
        self._sections = build_sections(scopes, context.keys, available_commands.values())
        custom_rows = tuple(
            HelpRow(format_key(command.key), name="", help=f"{command.name}: {command.summary}")
            for command in context.custom.all()
        )
        if custom_rows:
            self._sections.insert(1, HelpSection("Custom commands", custom_rows))

        self._lines.set_sections(self._sections)
        self.set_focus(self._lines)

    @property
    def _lines(self) -> HelpLines:
        return self.query_one(HelpLines)

    @property
    def _box(self) -> CompletingInput:
        return self.query_one("#search", CompletingInput)

    def action_search(self) -> None:
        """Open the search box with its previous text. While it is open, the help shows the names of the actions."""
        self._box.display = True
        self.set_focus(self._box)
        self._box.start(self._box.value)
        self._show_matches()

    @on(Input.Changed, "#search")
    def _show_matches(self) -> None:
        matches = search_sections(self._sections, self._box.value)
        self._lines.set_sections(matches, names=self._box.display)

    def _search_submitted(self, text: str) -> None:
        self._box.history.remember(text)
        self.set_focus(self._lines)

    def action_back(self) -> None:
        """Close the search if it is open, otherwise the help."""
        if self._box.display:
            self._box.value = ""
            self._box.display = False
            self._show_matches()
            self.set_focus(self._lines)
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
