"""The action menu and the clipboard, for the selected row of any page.

A page's targets are the nodes that an action applies to: the marked ones, otherwise those of the selected row. Its
scope names its set of actions, such as "fleet". `Lines` is the base class of all lists and tables. `fleet.fold` writes
node names in short form, such as `web[01-20]`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from .actions import BY_NAME, TIME_NAMES, Action, Handlers, actions_for
from .context import DashboardContext
from .hints import Extent
from .kit import clipboard, text
from .kit.forms import MenuEntry, MenuScreen
from .kit.key_bar import PINNED_ACTIONS, sort_actions
from .kit.lines import Lines
from .page import Page

_VIEW_ACTIONS = frozenset(
    {
        *PINNED_ACTIONS,
        *TIME_NAMES,
        *("undo_inventory", "edit_inventory", "reload"),
        *("filter", "filter_lines", "clear", "search", "next_match", "previous_match", "next_tab", "previous_tab"),
        *("column_left", "column_right", "reverse", "problems", "group", "fold_all", "columns", "views"),
        *("show_table", "show_map", "show_board", "next_layout", "next_metric", "next_node", "previous_node"),
        *("mark_range", "mark_all", "invert_marks"),
        *("alerts", "events", "jobs", "nodes", "network", "check_posture"),
        *("acknowledge", "silence", "maintenance", "unmute"),  # these are in the menu of `mute`
    }
)
"""The actions that are not in the menu, because they do not concern the selected row."""
_FIRST_ACTIONS = (
    *("open", "exec", "shell", "logs", "mute", "du", "files", "services", "processes", "gpus", "updates"),
    *("install_security", "mark", "add_node"),
)
"""The order of the fleet screen's menu. In a terminal of 24 lines, these are visible without scrolling."""
_LISTS_OF_NODES = ("services", "processes", "updates", "users")
"""With their keys, these actions of the fleet screen show all listed nodes. From the menu, they show the targets."""
_MAX_NUMBER_KEY = 9

_CopyValue = str | Callable[[], str]
"""A text for the clipboard, or a function that builds a long one on demand."""


def _identify_selection(page: Page) -> object:
    """Return a value that changes if a page gets other targets, or another row comes under its cursor."""
    lines = page.focused
    line_key = None  # identifies the row under the cursor, wherever that row moves
    # On the fleet screen, only the targets count, because a line of its heat map is not one node.
    if page.scope != "fleet" and isinstance(lines, Lines) and lines.count:
        line_key = lines.line_key(lines.cursor)
    return set(page.targets), line_key


def _list_actions(page: Page) -> list[Action]:
    """Return the actions that belong in a page's menu, the most important first."""
    actions = sort_actions(page.scope, actions_for(page.scope))
    if page.scope == "fleet":
        actions = [*(BY_NAME[name] for name in _FIRST_ACTIONS), *actions]
    if page.selected_nodes:
        actions += actions_for("selected")
    actions += [BY_NAME["copy_row"], BY_NAME["copy"]]
    # An action that is not in the command palette, such as moving the cursor, is only meant for its key.
    return [action for action in actions if action.palette and action.name not in _VIEW_ACTIONS]


def _preview(value: _CopyValue) -> str:
    """Return the start of a text on one line. A text that is built on demand has no preview."""
    if callable(value):
        return ""
    return " ".join(value[:200].split())


class RowMenus:
    """The global actions that open the action menu, and that copy from the selected row."""

    def __init__(self, context: DashboardContext, selection_keys: Handlers) -> None:
        """`selection_keys` has the actions that open a list, such as that of services, for the target nodes."""
        self._context = context
        self._selection_keys = selection_keys
        self._app = context.app

    def action_menu(self) -> None:
        """Open a menu of the actions that apply to the selected row."""
        page = self._app.screen
        if not isinstance(page, Page):
            return
        if isinstance(page.focused, Lines):
            page.focused.pin_cursor()  # the cursor follows its row if the list changes behind the menu
        entries = self._list_entries(page)
        title = self._context.fleet.fold(page.targets) or page.breadcrumb
        self._app.push_screen(MenuScreen(title, entries))

    def _list_entries(self, page: Page) -> list[MenuEntry]:
        """Return the entries of a page's menu: the next steps, other actions, copying, and the custom commands."""
        selection = _identify_selection(page)
        labels = {step.action: step.label for step in page.hints.list_steps()}
        for action in _list_actions(page):
            labels.setdefault(action.name, action.text)

        entries = []
        for name, label in labels.items():
            if page.offers(BY_NAME[name]):
                run = partial(self._run, page, selection, name)
                key, *other_keys = page.hints.list_working_keys(name) or [""]
                extent = Extent.TARGETS if name in _LISTS_OF_NODES else page.get_extent(name)
                nodes = page.hints.describe_extent(extent)
                entries.append(MenuEntry(label, run, BY_NAME[name].help, key, other_keys, nodes))

        # The user's custom commands are offered wherever the action that lists them is.
        if "custom" in labels and page.offers(BY_NAME["custom"]):
            targets = page.hints.describe_extent(Extent.TARGETS)
            for command in self._context.custom.all():
                run = partial(self._run, page, selection, command.action)
                entries.append(MenuEntry(command.name, run, command.summary, command.key, nodes=targets))
        return entries

    async def _run(self, page: Page, selection: object, action: str) -> None:
        """Run the chosen action, unless the page's selection has changed since the menu opened.

        `selection` is what `_identify_selection` returned at that time.
        """
        if _identify_selection(page) != selection:  # the page is also updated behind the menu
            self._app.warn("the selected row has changed; nothing was done")
        elif page.scope == "fleet" and action in _LISTS_OF_NODES:
            if not self._context.refuses(action):  # this also shows the reason
                self._selection_keys.actions[action]()
        else:
            await self._app.run_action(action, page)

    def _list_choices(self) -> list[tuple[str, _CopyValue]]:
        """Return (label, text) for all that can be copied. If the page has nothing, also notify the user.

        The order is: the whole selected row, the page's own choices, each cell of the row, and the names of the targets
        unless another choice has the same text. Empty and unknown values are left out.
        """
        page = self._app.screen
        if not isinstance(page, Page):
            return []
        lines = page.focused
        # Each cell is the title of its column and its value.
        cells = lines.cells(lines.cursor) if isinstance(lines, Lines) and lines.count else []

        whole_row = "\t".join(value for _, value in cells)
        choices: list[tuple[str, _CopyValue]] = [("row", whole_row), *page.copy_choices()]
        if len(cells) > 1:
            choices += [(title.lower() or "cell", value) for title, value in cells]
        nodes = self._context.fleet.fold(page.targets)
        if all(value != nodes for _, value in choices):
            choices.append(("nodes", nodes))

        choices = [(label, value) for label, value in choices if value and value != text.UNKNOWN]
        if not choices:
            self._app.notify("nothing to copy", timeout=2)
        return choices

    def action_copy_row(self) -> None:
        choices = self._list_choices()
        if choices:
            label, value = choices[0]  # the selected row, if the page has one
            self._copy(label, value)

    def action_copy(self) -> None:
        """Open a menu of the texts that can be copied. The first nine have a digit as their key."""
        entries = []
        for number, (label, value) in enumerate(self._list_choices(), 1):
            key = str(number) if number <= _MAX_NUMBER_KEY else ""
            entries.append(MenuEntry(label, run=partial(self._copy, label, value), detail=_preview(value), key=key))
        if entries:
            self._app.push_screen(MenuScreen("Copy", entries))

    def _copy(self, label: str, value: _CopyValue) -> None:
        content = value() if callable(value) else value
        self._app.run_worker(clipboard.copy(self._app, label, content), group="clipboard")
