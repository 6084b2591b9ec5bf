"""The action menu and the clipboard, for the selected row of any page."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from .actions import BY_NAME, TIME_NAMES
from .context import DashboardContext
from .kit import clipboard, text
from .kit.bars import PINNED_ACTIONS, sort_actions
from .kit.forms import MenuEntry, MenuScreen
from .kit.lines import Lines
from .page import Page

_VIEW_ACTIONS = frozenset(
    {
        *PINNED_ACTIONS,
        *TIME_NAMES,
        *("add_node", "undo_inventory", "edit_inventory", "reload"),
        *("filter", "filter_lines", "clear", "search", "next_match", "previous_match", "next_tab", "previous_tab"),
        *("column_left", "column_right", "reverse", "problems", "group", "fold_all", "columns", "views"),
        *("show_table", "show_map", "show_board", "next_layout", "next_metric", "next_node", "previous_node"),
        *(
            "mark_range",
            "mark_all",
            "invert_marks",
            "alerts",
            "events",
            "jobs",
            "nodes",
            "gpus",
            "network",
            "check_posture",
        ),
    }
)
"""Not in the menu, because they do not concern the selected row."""


def _identify_selection(page: Page) -> object:
    lines = page.focused if page.scope != "fleet" else None  # the lines of its map are not nodes
    return set(page.targets), lines.line_key(lines.cursor) if isinstance(lines, Lines) and lines.count else None


class RowMenus:
    def __init__(self, context: DashboardContext) -> None:
        self._context = context
        self._app = context.app

    def action_menu(self) -> None:
        page = self._app.screen
        if not isinstance(page, Page):
            return
        if isinstance(page.focused, Lines):
            page.focused.pin_cursor()
        selection = _identify_selection(page)
        actions = [action for action in sort_actions(page.scope) if action.palette and action.name not in _VIEW_ACTIONS]
        entries = [
            MenuEntry(
                action.text,
                partial(self._run, page, selection, action.name),
                action.help,
                self._app.keys.get(action.name, action.key).split(",")[0],
            )
            for action in (*actions, BY_NAME["copy_row"], BY_NAME["copy"])
            if page.offers(action)
        ]
        if BY_NAME["custom"] in actions and page.offers(BY_NAME["custom"]):
            entries += [
                MenuEntry(
                    command.name, partial(self._run, page, selection, command.action), command.summary, command.key
                )
                for command in self._context.custom.all()
            ]
        self._app.push_screen(MenuScreen(self._context.fleet.fold(page.targets) or page.breadcrumb, entries))

    async def _run(self, page: Page, selection: object, action: str) -> None:
        if _identify_selection(page) != selection:  # the page has gone on behind the menu
            self._app.warn("the selected row has changed; nothing was done")
        elif page.scope == "fleet" and action in ("services", "processes"):  # their keys mean all listed nodes
            navigator = self._context.navigator
            if not self._context.refuses(action):
                (navigator.open_services if action == "services" else navigator.open_processes)(page.targets)
        else:
            await self._app.run_action(action, page)

    def _list_choices(self) -> list[tuple[str, str | Callable[[], str]]]:
        """The texts that can be copied, each with its label, starting with the selected row."""
        page = self._app.screen
        if not isinstance(page, Page):
            return []
        lines = page.focused
        cells = lines.cells(lines.cursor) if isinstance(lines, Lines) and lines.count else []
        choices: list[tuple[str, str | Callable[[], str]]] = [
            ("row", "\t".join(value for _, value in cells)),
            *page.copy_choices(),
            *((title.lower() or "cell", value) for title, value in cells if len(cells) > 1),
        ]
        nodes = self._context.fleet.fold(page.targets)
        if nodes not in (value for _, value in choices):
            choices.append(("nodes", nodes))
        choices = [(label, value) for label, value in choices if value and value != text.UNKNOWN]
        if not choices:
            self._app.notify("nothing to copy", timeout=2)
        return choices

    def action_copy_row(self) -> None:
        choices = self._list_choices()
        if choices:
            self._copy(*choices[0])

    def action_copy(self) -> None:
        entries = [
            MenuEntry(
                label,
                partial(self._copy, label, value),
                "" if callable(value) else " ".join(value[:200].split()),
                str(number) if number <= 9 else "",
            )
            for number, (label, value) in enumerate(self._list_choices(), 1)
        ]
        if entries:
            self._app.push_screen(MenuScreen("Copy", entries))

    def _copy(self, label: str, value: str | Callable[[], str]) -> None:
        self._app.run_worker(clipboard.copy(self._app, label, value() if callable(value) else value), group="clipboard")
