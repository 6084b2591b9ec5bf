"""The searchable help: keys, commands, selections and symbols, starting with the keys of the current screen."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import Any, ClassVar

from textual import events, on
from textual.app import ComposeResult
from textual.binding import Binding, BindingType
from textual.containers import Vertical
from textual.screen import ModalScreen, Screen
from textual.widgets import Input

from . import commands
from .actions import TITLES, Scope, actions_for, bindings
from .context import get_context
from .fleet.completion import COMPARISONS, OPERATORS
from .kit.completion import has_words, search_words
from .kit.inputs import CompletingInput
from .kit.keys import format_key
from .kit.lines import Lines
from .kit.states import GLYPHS, ROLES, STATE_LABELS, StateKind
from .kit.text import StyledText, fit, width, wrap

COLUMN_WIDTH = 56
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
    "look into": "processes containers services logs files posture check_posture alerts events jobs nodes gpus compare",
    "act": "exec push playbooks shell panes custom forwards signal drain retry",
    "mark": "mark mark_range mark_all invert_marks clear_marks",
    "arrange": "column_left column_right reverse problems group fold fold_all show_table show_map show_board next_layout "
    "next_metric columns views process_tree shift_left shift_right",
    "plots": "zoom_out zoom_in pan_back pan_forward cursor_back cursor_forward previous_mark next_mark",
    "edit the inventory": "add_node edit_node delete_node undo_inventory edit_inventory reload",
}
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
    key: str
    name: str
    help: str
    role: str = "key"


@dataclass(frozen=True, slots=True)
class HelpSection:
    title: str
    rows: tuple[HelpRow, ...]


def build_sections(
    current: Sequence[Scope], keys: Mapping[str, str], known: Iterable[commands.CommandSpec]
) -> list[HelpSection]:
    """All sections, those of the current scopes first."""
    scopes = [*current, *(scope for scope in TITLES if scope not in current)]
    pressed = [_key_sections(scope, keys) for scope in scopes if scope in TITLES]
    typed = tuple(HelpRow(f":{commands.usage(command)}", "", command.help) for command in known)
    selections = tuple(HelpRow(example, "", text) for example, text in _SELECTIONS)
    signs = tuple(
        HelpRow(f"{GLYPHS[kind]} {STATE_LABELS[kind]}", "", text, ROLES[kind]) for kind, text in _STATE_HELP.items()
    )
    signs += (HelpRow("·", "", "unknown value", "faint"), HelpRow("×", "", "lost ping", "critical"))
    first = len([scope for scope in current if scope in TITLES])
    return [
        *chain(*pressed[:first]),
        HelpSection("Commands", typed),
        HelpSection("Selections in filters and commands", selections),
        *chain(*pressed[first:]),
        HelpSection("Symbols", signs),
    ]


def _key_sections(scope: Scope, keys: Mapping[str, str]) -> list[HelpSection]:
    """One section, or one per task for a screen with many keys."""
    rows = list(_key_rows(scope, keys))
    tasks = {name: f": {task}" for task, names in _TASKS.items() for name in names.split()} if len(rows) > 25 else {}
    groups = {task: tuple(row for row in rows if tasks.get(row.name, "") == task) for task in ("", *tasks.values())}
    return [HelpSection(TITLES[scope] + task, group) for task, group in groups.items() if group]


def _key_rows(scope: Scope, keys: Mapping[str, str]) -> Iterable[HelpRow]:
    for action in actions_for(scope):
        pressed = " ".join(format_key(key) for key in keys.get(action.name, action.key).split(","))
        yield HelpRow(pressed, action.name, action.help)


def search_sections(sections: Iterable[HelpSection], text: str) -> list[HelpSection]:
    """The rows that contain every search word."""
    wanted = search_words(text)
    matches: list[HelpSection] = []
    for section in sections:
        rows = tuple(row for row in section.rows if has_words(f"{row.key} {row.name} {row.help}", wanted))
        if rows:
            matches.append(HelpSection(section.title, rows))
    return matches


def _format_rows(rows: Sequence[HelpRow], keys: int, cells: int, names: bool) -> list[StyledText]:
    """Lines of `cells` cells, with `keys` cells for the keys."""
    name = 22 if names and cells >= 70 and any(row.name for row in rows) else 0
    space = max(16, cells - keys - name)
    out: list[StyledText] = []
    for row in rows:
        key = row.key
        if width(key) >= keys:
            out.append(((fit(key, cells), row.role),))
            key = ""
        first, *more = wrap(row.help, space - 1)
        out.append(((fit(key, keys), row.role), (fit(first, space), "text"), (fit(row.name, name), "faint")))
        out += [((fit(" " * keys + line, cells), "text"),) for line in more]
    return out


def format_sections(sections: Sequence[HelpSection], cells: int, names: bool = False) -> list[StyledText]:
    """Wrap the help to a width. Keys fill several columns, unless the `names` of their actions are shown."""
    out: list[StyledText] = []
    for section in sections:
        if out:
            out.append(())
        out.append(((section.title, "title"),))
        rows = section.rows
        count = 1 if names or not any(row.name for row in rows) else max(1, cells // COLUMN_WIDTH)
        keys = min(max([14 if names else 5, *(width(row.key) for row in rows)]) + 2, cells // 3)
        length = max(1, -(-len(rows) // count))
        each = min(cells // count, 112)
        columns = [_format_rows(rows[at : at + length], keys, each, names) for at in range(0, len(rows), length)]
        blank: StyledText = ((" " * each, "text"),)
        out += [sum(line, ()) for line in zip_longest(*columns, fillvalue=blank)]
    return out or [(("no matches", "dim"),)]


def screen_scopes(screen: Screen[Any]) -> list[Scope]:
    """The scopes of a screen: those whose actions are all bound there."""
    bound = {binding.id for binding in type(screen).BINDINGS if isinstance(binding, Binding)}
    scopes: list[Scope] = [
        scope for scope in TITLES if (names := {action.name for action in actions_for(scope)}) and names <= bound
    ]
    lists: list[Scope] = ["list"] if screen.query(Lines) else []
    return [*scopes, *lists, "app"]


class HelpLines(Lines):
    def __init__(self, *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._sections: Sequence[HelpSection] = ()
        self._names = False
        self._text: list[StyledText] = []

    def set_sections(self, sections: Sequence[HelpSection], names: bool = False) -> None:
        self._sections = sections
        self._names = names
        self._wrap()
        self.scroll_to(y=0, animate=False)

    def _wrap(self) -> None:
        self._text = format_sections(self._sections, max(20, self.size.width - 3), self._names)
        self.reload_lines(len(self._text), 0)

    def parts(self, index: int) -> StyledText:
        return self._text[index]

    def on_resize(self, event: events.Resize) -> None:
        super().on_resize(event)
        self._wrap()


class HelpScreen(ModalScreen[None]):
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
                lambda text: (),
                self._search_submitted,
                self.action_back,
                lambda: context.storage.history("help"),
                "search keys, names and descriptions",
                submits_when_left=False,
                id="search",
            )

    def on_mount(self) -> None:
        context = get_context(self)
        page = self.query_one("#page")
        page.border_title = "Help"
        page.border_subtitle = f"{context.key('search')} search and show action names  {context.key('back')} back"
        self._sections = build_sections(
            screen_scopes(self._below), context.keys, context.commands.available(self._below).values()
        )
        custom = tuple(
            HelpRow(format_key(command.key), "", f"{command.name}: {command.summary}")
            for command in context.custom.all()
        )
        if custom:
            self._sections.insert(1, HelpSection("Custom commands", custom))
        self._lines.set_sections(self._sections)
        self.set_focus(self._lines)

    @property
    def _lines(self) -> HelpLines:
        return self.query_one(HelpLines)

    @property
    def _box(self) -> CompletingInput:
        return self.query_one("#search", CompletingInput)

    def action_search(self) -> None:
        self._box.display = True
        self.set_focus(self._box)
        self._box.start(self._box.value)
        self._show_matches()

    @on(Input.Changed, "#search")
    def _show_matches(self) -> None:
        self._lines.set_sections(search_sections(self._sections, self._box.value), self._box.display)

    def _search_submitted(self, text: str) -> None:
        self._box.history.remember(text)
        self.set_focus(self._lines)

    def action_back(self) -> None:
        if self._box.display:
            self._box.value = ""
            self._box.display = False
            self._show_matches()
            self.set_focus(self._lines)
        elif self.is_active:  # the key may repeat before the screen closes
            self.dismiss(None)
