"""Textual's command palette, extended with nodes and commands."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

from textual import work
from textual.await_complete import AwaitComplete
from textual.command import Command, CommandList, CommandPalette, Hit, Hits, Provider
from textual.content import Content
from textual.css.query import NoMatches

from .commands import usage
from .context import get_context
from .kit.completion import best_matches, rank
from .kit.text import plain
from .page import Page

MAX_NODES = 12
_SCORES = (1.0, 0.9, 0.7, 0.5, 0.3)
"""The palette's score for each result of `rank`, which goes from 0 for an exact match to 4 for scattered letters."""
_PREFIX_BOOST = 1000
"""Puts nodes whose name begins with the query first. Textual scores scattered letters in an action well above 1."""
_MAX_ENTRY_WIDTH = 76
_FRAME_WIDTH = 8
"""The cells of the palette's width that are not available for an entry."""


class NodeAndCommandProvider(Provider):
    """Finds nodes, and commands that take arguments."""

    async def search(self, query: str) -> Hits:
        typed = query.strip()
        for hit in self._find_nodes(typed):
            yield hit
        for hit in self._find_commands(typed):
            yield hit

    def _find_nodes(self, typed: str) -> Iterator[Hit]:
        """Yield an entry for each of the best matching nodes, which opens the node's page."""
        context = get_context(self.app)
        # `public` hides an address that is encrypted in the inventory.
        nodes = ((name, node.public("address")) for name, node in context.fleet.nodes.items())
        for name, address in best_matches(typed, nodes, MAX_NODES):
            name_rank = rank(typed, name) or 0  # never None, because this name matches
            score = _SCORES[name_rank]
            if name.lower().startswith(typed.lower()):
                score *= _PREFIX_BOOST
            open_node = partial(context.navigator.open_node, name)
            yield Hit(score, Content(f"Node: {plain(name)}"), open_node, text=name, help=plain(address))

    def _find_commands(self, typed: str) -> Iterator[Hit]:
        """Yield an entry for each matching command that takes arguments, which opens the command line with its name."""
        page = self.screen
        if not isinstance(page, Page):
            return
        for command in get_context(self.app).commands.available(page).values():
            if not command.args:
                continue
            name_rank = rank(typed, command.name)
            if name_rank is not None:
                open_line = partial(page.open_command_line, f"{command.name} ")
                title = Content(f":{usage(command)}")
                yield Hit(_SCORES[name_rank], title, open_line, text=command.name, help=command.help)


class PaletteScreen(CommandPalette):
    """A compact palette. It also works around three crashes that fast typing causes in Textual 8.2."""

    DEFAULT_CSS = """
    PaletteScreen {
        & > Vertical { width: 84; max-width: 100%; margin-top: 2; }
        #--input, #--input.--list-visible { height: 3; border: round $primary; }
        SearchIcon { display: none; }
        CommandInput, CommandInput:focus { height: 1; border: none; padding: 0 1; }
        CommandList { border: none; max-height: 60vh; scrollbar-size-vertical: 1; }
        CommandList > .option-list--option { text-style: none; }
    }
    """

    def __init__(self) -> None:
        super().__init__(placeholder="search nodes, actions and themes")

    def _refresh_command_list(self, command_list: CommandList, commands: list[Command], clear_current: bool) -> None:
        """Put the hint of each entry beside it instead of below it."""
        entry_width = min(_MAX_ENTRY_WIDTH, self.size.width - _FRAME_WIDTH)
        compact = []
        for entry in commands:
            lines = cast("Content", entry.prompt).split("\n")  # the title, and the hint if there is one
            free_cells = entry_width - sum(line.cell_length for line in lines)
            gap = Content(" " * max(2, free_cells))
            compact.append(Command(gap.join(lines), entry.hit, entry.id))
        super()._refresh_command_list(command_list, compact, clear_current)

    @work(exclusive=True, group=CommandPalette._GATHER_COMMANDS_GROUP)
    async def _gather_commands(self, search_value: str) -> None:
        """Run Textual's search, but not in a palette that is closing.

        Keys typed while the palette closes start a search in widgets that are already removed.
        """
        search: Any = CommandPalette._gather_commands
        if self.is_current:
            with contextlib.suppress(NoMatches):
                await search.__wrapped__(self, search_value)  # without its `@work`: this method is the worker

    def _action_command_list(self, action: str) -> None:
        # Paging raises KeyError while the list is being rebuilt.
        with contextlib.suppress(KeyError):
            super()._action_command_list(action)

    def dismiss(self, result: object = None) -> AwaitComplete:
        # A second Enter before the palette has closed would dismiss the screen below.
        return super().dismiss(None) if self.is_current else AwaitComplete()
