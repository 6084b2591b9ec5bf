"""The status lines at the top of a screen and the key bar at the bottom.

A chunk is a piece of styled text that is shown whole or not at all. A scope is the screen or dialog in which an action
works. A surface is the name of a background colour. A span is a text with its role, which names a style.

An `Action` is something that a key does. Its `text` is its label, and `footer` says whether it belongs in the key bar.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rich.segment import Segment
from rich.style import Style
from textual.geometry import Region
from textual.strip import Strip
from textual.widget import Widget

from ..actions import Action, Scope, actions_for
from .keys import format_key
from .text import Span, StyledText, fit, total_width, width
from .themes import palette, strip

PINNED_ACTIONS = ("menu", "back", "background", "help")
"""These are shown last in the key bar, and dropped last: with "back" and "help", a user can find every other key."""
_NOT_PINNED = 0
"""The rank of all other actions. Those of the pinned ones count from 1."""
_PINNED = {name: rank for rank, name in enumerate(PINNED_ACTIONS, 1)}
_PINNED_AT_HOME = {name: rank for rank, name in enumerate(("history", "command_line", "menu", "quit", "help"), 1)}
"""The pinned actions of the fleet screen."""

_KEY_ORDER: dict[Scope, tuple[str, ...]] = {
    "fleet": (
        "open",
        "filter",
        "exec",
        "mark",
        "shell",
        "zoom_out",
        "nodes",
        "logs",
        "services",
        "files",
        "jobs",
        "alerts",
        "gpus",
        "next_layout",
        "group",
        "column_right",
    ),
    "services": ("open_unit", "filter_lines", "restart_unit", "start_unit", "stop_unit", "logs"),
    "unit": ("undo_change", "restart_unit", "start_unit", "stop_unit", "mark", "journal"),
    "processes": ("filter_lines", "signal", "column_right", "open"),
    "node": (
        "expand",
        "filter_lines",
        "signal",
        "process_tree",
        "column_right",
        "shell",
        "processes",
        "services",
        "logs",
        "containers",
        "next_node",
        "alerts",
        "events",
        "jobs",
    ),
    "files": ("open_file", "edit_file", "undo_edit", "open_path", "filter_lines", "sudo"),
    "file": ("search", "edit_file", "undo_edit", "next_file_part", "previous_file_part", "compare_file"),
    "file_review": ("save_file", "edit_file", "discard_edit"),
    "file_versions": ("open_file", "diff_file"),
    "alerts": ("open", "mark", "acknowledge", "silence", "maintenance", "unmute", "shell"),
    "custom": ("run_custom", "new_command", "edit_command", "delete_command"),
    "exec": (
        "sudo",
        "timeout",
        "close",
        "command",
        "unfold",
        "search",
        "diff",
        "rerun",
        "save_command",
        "mark_failed",
        "show_node",
        "shell",
    ),
    "push": (
        "preview_push",
        "close",
        "apply",
        "edit_paths",
        "rerun",
        "mark_failed",
        "show_node",
        "shell",
        "mark",
        "via",
    ),
    "playbook": (
        "close",
        "inspect",
        "apply",
        "rerun",
        "failures",
        "changes",
        "show_log",
        "mark_failed",
        "roll_back",
        "show_node",
    ),
    "playbooks": ("dry_run", "run_now", "mark_playbook", "variables", "batches", "undo", "runs"),
    "jobs": (
        "open_job",
        "submit",
        "nodes",
        "filter_lines",
        "release",
        "retry_job",
        "cancel",
        "download_job",
        "next_tab",
    ),
    "job": ("search", "follow", "release", "cancel", "retry_job", "download_job", "older_attempt", "why"),
    "activity": ("open_entry", "repeat", "rerun", "mark_failed", "next_tab", "show_node", "shell"),
    "logs": ("filter_lines", "pause_log", "log_source", "wrap_lines", "highlight_words", "save_log"),
    "posture": ("fix", "recheck", "next_node"),
}
"""The most important actions of each scope, in the order of the key bar."""
GAP = 2
"""Cells between chunks."""
_GAP_SPAN: Span = (" " * GAP, "text")
_MIN_CUT_WIDTH = 9
"""A truncated chunk is shown only if it gets at least this many cells."""


def key_bar_actions(scope: Scope, among: Sequence[Action] | None = None) -> list[Action]:
    """Return the actions for a screen's key bar, most important first.

    `among` limits them to those that currently apply. By default, all actions of the scope and of the app count.
    """
    if among is None:
        among = [*actions_for(scope), *actions_for("app")]
    return sort_actions(scope, [action for action in among if action.footer])


def sort_actions(scope: Scope, among: Sequence[Action] | None = None) -> list[Action]:
    """Return the actions of a scope, or those in `among`, most important first. The pinned ones come at the end."""
    if among is None:
        among = actions_for(scope)
    pinned = _get_pinned(scope)
    positions = {name: position for position, name in enumerate(_KEY_ORDER.get(scope, ()))}
    unlisted = len(positions)

    def rank(action: Action) -> tuple[int, int]:
        return pinned.get(action.name, _NOT_PINNED), positions.get(action.name, unlisted)

    return sorted(among, key=rank)


def _get_pinned(scope: str) -> Mapping[str, int]:
    """Return the names of a scope's pinned actions, each with its rank from 1. The highest rank is dropped last."""
    return _PINNED_AT_HOME if scope == "fleet" else _PINNED


def fit_actions(needs: Sequence[tuple[Action, int]], space: int, scope: str = "") -> list[Action]:
    """Return the actions that fit into `space` cells, in the given order.

    `needs` has each action with its width. Pinned actions get space first.
    """
    pinned = _get_pinned(scope)

    def get_rank(pair: tuple[Action, int]) -> int:
        action, _need = pair
        return pinned.get(action.name, _NOT_PINNED)

    # The sort is stable, so the actions that are not pinned keep their order.
    by_priority = sorted(needs, key=get_rank, reverse=True)

    chosen: set[str] = set()
    for action, need in by_priority:
        if need <= space:
            chosen.add(action.name)
            space -= need
    return [action for action, _ in needs if action.name in chosen]


class TextLine(Widget):
    """Lines with left-aligned and right-aligned chunks of text.

    If space is short, all right chunks but the first are dropped, and then left chunks from the end. With `cut`, the
    first left chunk that does not fit is truncated instead.
    """

    ALLOW_SELECT = False

    def __init__(self, surface: str = "base", *, cut: bool = False, id: str | None = None) -> None:
        super().__init__(id=id)
        self._surface = surface
        self._cut = cut
        self._rows: tuple[tuple[Sequence[StyledText], Sequence[StyledText]], ...] = ()

    def show(self, *rows: tuple[Sequence[StyledText], Sequence[StyledText]]) -> None:
        """Set each line as (left chunks, right chunks), and repaint the lines that have changed."""
        if rows == self._rows:
            return
        before = self._rows
        self._rows = rows
        if len(before) != len(rows):
            self.refresh()
            return
        for y, (old, new) in enumerate(zip(before, rows, strict=True)):
            if old != new:
                self.refresh(Region(0, y, self.size.width, 1))

    def render_line(self, y: int) -> Strip:
        colours = palette(self.app)
        width = self.size.width
        if y >= len(self._rows):
            return strip((), colours, width, self._surface)
        left, right = self._rows[y]
        return strip(_pack(left, right, width, self._cut), colours, width, self._surface)


def _pack(left: Sequence[StyledText], right: Sequence[StyledText], width: int, cut: bool) -> StyledText:
    """Lay out one line of `width` cells: the left chunks that fit, padding, and the right chunks that fit."""
    inner_width = width - 2  # each end has one blank cell
    wanted_by_left = sum(total_width(chunk) + GAP for chunk in left)
    right_spans = fit_right(right, inner_width, wanted_by_left)
    right_width = total_width(right_spans)

    left_space = inner_width - right_width
    needs_gap_between_sides = bool(right) and left_space > 0
    if needs_gap_between_sides:
        left_space -= GAP
    left_spans = _fit_left(left, left_space, cut)

    padding = " " * max(0, inner_width - total_width(left_spans) - right_width)
    return ((" ", "text"), *left_spans, (padding, "text"), *right_spans, (" ", "text"))


def _fit_left(left: Sequence[StyledText], space: int, cut: bool) -> list[Span]:
    """Join the first chunks that fit into `space` cells. With `cut`, the next one is truncated to fill the rest."""
    spans: list[Span] = []
    for index, chunk in enumerate(left):
        gap: StyledText = ()
        if index > 0:
            gap = (_GAP_SPAN,)
            space -= GAP

        need = total_width(chunk)
        if need > space:
            if cut and space >= _MIN_CUT_WIDTH:
                content = "".join(text for text, _ in chunk)
                _, first_role = chunk[0]
                spans += [*gap, (fit(content, space), first_role)]
            break
        spans += [*gap, *chunk]
        space -= need
    return spans


def fit_right(right: Sequence[StyledText], space: int, wanted: int) -> list[Span]:
    """Join the right-aligned chunks that fit into `space` cells.

    The text on the left of the same line needs `wanted` of these cells. The first chunk that fits is shown even if it
    takes some of those. Further chunks get only the cells that the left side does not need.
    """
    spans: list[Span] = []
    for chunk in right:
        need = total_width(chunk)
        if not spans:
            if need <= space:
                spans += chunk
                space -= need
        elif GAP + need <= space - wanted:
            spans += [_GAP_SPAN, *chunk]
            space -= GAP + need
    return spans


class KeyBar(Widget):
    """The line of clickable keys at the bottom of a screen. On a page, it shows only the keys that currently work."""

    ALLOW_SELECT = False

    def __init__(self, actions: Sequence[Action], keys: Mapping[str, str], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._keys = keys
        """The keys that the user has set, by the name of the action. Several keys are separated by commas."""
        self._actions = actions
        self._shown: list[Action] = []

    def set_actions(self, actions: Sequence[Action]) -> None:
        self._actions = actions
        self.refresh()

    def _list_offered(self) -> list[Action]:
        """Return the actions that work now. Only a page can tell; on a dialog, all of them count."""
        offers = getattr(self.screen, "offers", None)
        if offers is None:
            return list(self._actions)
        return [action for action in self._actions if offers(action)]

    def update_keys(self) -> None:
        """Repaint the bar if other actions are offered than at the last repaint."""
        if self._list_offered() != self._shown:
            self.refresh()

    def _format_first_key(self, action: Action) -> str:
        keys = self._keys.get(action.name, action.key).split(",")
        return format_key(keys[0])

    def render_line(self, y: int) -> Strip:
        """Draw the key and the label of each action that fits. A click on either runs the action."""
        colours = palette(self.app)
        dim = colours.style("dim", surface="raised")
        bar_width = self.size.width
        self._shown = self._list_offered()
        keys = {action.name: self._format_first_key(action) for action in self._shown}

        def measure(action: Action) -> int:
            """Return the cells for an action's key, a blank, its label, and the gap after it."""
            return width(keys[action.name]) + 1 + width(action.text) + GAP

        needs = [(action, measure(action)) for action in self._shown]
        space = bar_width - 1  # the line begins with a blank
        overhang = GAP - 1  # of the gap after the last action, only one cell must fit
        scope = getattr(self.screen, "scope", "")  # a dialog has none

        segments = [Segment(" ", dim)]
        for action in fit_actions(needs, space + overhang, scope):
            key = keys[action.name]
            space -= measure(action)
            # Textual runs the action that `@click` names, on the app or on the screen.
            namespace = "app" if "app" in action.scopes else "screen"
            on_click = Style.from_meta({"@click": f"{namespace}.{action.name}"})
            segments.append(Segment(key, colours.style("key", surface="raised") + on_click))
            segments.append(Segment(f" {action.text}", dim + on_click))
            segments.append(Segment(" " * GAP, dim))
        segments.append(Segment(" " * max(0, space), dim))
        return Strip(segments).adjust_cell_length(bar_width, dim)
