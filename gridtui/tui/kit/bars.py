"""The status lines at the top of a screen and the key bar at the bottom."""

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
"""Shown last and dropped last: with "back" and "help", a user can find every other key."""
_PINNED = {name: rank for rank, name in enumerate(PINNED_ACTIONS, 1)}
_PINNED_AT_HOME = {name: rank for rank, name in enumerate(("history", "command_line", "menu", "quit", "help"), 1)}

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
GAP = 2
"""Cells between chunks."""


def key_bar_actions(scope: Scope, among: Sequence[Action] | None = None) -> list[Action]:
    """The actions for a screen's key bar, most important first. `among` limits them to those that currently apply."""
    known = [
        action for action in ([*actions_for(scope), *actions_for("app")] if among is None else among) if action.footer
    ]
    return sort_actions(scope, known)


def sort_actions(scope: Scope, among: Sequence[Action] | None = None) -> list[Action]:
    """A screen's actions, most important first."""
    first = {name: number for number, name in enumerate(_KEY_ORDER.get(scope, ()))}
    return sorted(
        actions_for(scope) if among is None else among,
        key=lambda action: (_get_pinned(scope).get(action.name, 0), first.get(action.name, len(first))),
    )


def _get_pinned(scope: str) -> Mapping[str, int]:
    return _PINNED_AT_HOME if scope == "fleet" else _PINNED


def fit_actions(needs: Sequence[tuple[Action, int]], space: int, scope: str = "") -> list[Action]:
    """The actions that fit, given the width of each. Pinned actions get space first."""
    chosen: dict[str, Action] = {}
    pinned = _get_pinned(scope)
    for action, need in sorted(needs, key=lambda item: -pinned.get(item[0].name, 0)):
        if action.name in pinned and need <= space:
            chosen[action.name] = action
            space -= need
    for action, need in needs:
        if action.name not in pinned and need <= space:
            chosen[action.name] = action
            space -= need
    return [action for action, _ in needs if action.name in chosen]


class TextLine(Widget):
    """Lines with left-aligned and right-aligned chunks of text.

    If space is short, all but the first right chunk are dropped, then left chunks from the end. `cut` truncates the last one instead.
    """

    ALLOW_SELECT = False

    def __init__(self, surface: str = "base", *, cut: bool = False, id: str | None = None) -> None:
        super().__init__(id=id)
        self._surface = surface
        self._cut = cut
        self._rows: tuple[tuple[Sequence[StyledText], Sequence[StyledText]], ...] = ()

    def show(self, *rows: tuple[Sequence[StyledText], Sequence[StyledText]]) -> None:
        """Set each line as (left chunks, right chunks)."""
        if rows != self._rows:
            before = self._rows
            self._rows = rows
            if len(before) != len(rows):
                self.refresh()
            else:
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
    space = width - 2
    end = fit_right(right, space, sum(total_width(chunk) + GAP for chunk in left))
    space -= total_width(end)
    if right and space > 0:
        space -= GAP
    out: list[Span] = [(" ", "text")]
    first = True
    for chunk in left:
        need = total_width(chunk) + (0 if first else GAP)
        if need > space:
            space -= 0 if first else GAP
            if cut and space > 8:
                out += [] if first else [(" " * GAP, "text")]
                out.append((fit("".join(text for text, _ in chunk), space), chunk[0][1]))
            break
        if not first:
            out.append((" " * GAP, "text"))
        out += chunk
        space -= need
        first = False
    used = total_width(out) + total_width(end) + 1
    return (*out, (" " * max(0, width - used), "text"), *end, (" ", "text"))


def fit_right(right: Sequence[StyledText], space: int, wanted: int) -> list[Span]:
    """The right-aligned chunks that fit. Only the first may use the `wanted` cells of the left side."""
    end: list[Span] = []
    for chunk in right:
        need = total_width(chunk) + (GAP if end else 0)
        if need <= space - (wanted if end else 0):
            end += [*([(" " * GAP, "text")] if end else []), *chunk]
            space -= need
    return end


class KeyBar(Widget):
    """The clickable keys of a screen. On a page, only those that currently work."""

    ALLOW_SELECT = False

    def __init__(self, actions: Sequence[Action], keys: Mapping[str, str], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._keys = keys
        self._actions = actions
        self._shown: list[Action] = []

    def set_actions(self, actions: Sequence[Action]) -> None:
        self._actions = actions
        self.refresh()

    def _list_offered(self) -> list[Action]:
        return list(filter(getattr(self.screen, "offers", None), self._actions))

    def update_keys(self) -> None:
        if self._list_offered() != self._shown:
            self.refresh()

    def render_line(self, y: int) -> Strip:
        colours = palette(self.app)
        cells = self.size.width
        segments = [Segment(" ", colours.style("dim", "raised"))]
        space = cells - 1
        actions = self._shown = self._list_offered()
        keys = {action.name: format_key(self._keys.get(action.name, action.key).split(",")[0]) for action in actions}
        needs = [(action, width(keys[action.name]) + 1 + width(action.text) + GAP) for action in actions]
        scope = getattr(self.screen, "scope", "")
        for action in fit_actions(needs, space + GAP - 1, scope):  # the last one needs only one trailing space
            key = keys[action.name]
            space -= width(key) + 1 + width(action.text) + GAP
            target = f"app.{action.name}" if "app" in action.scopes else f"screen.{action.name}"
            meta = Style.from_meta({"@click": target})
            segments.append(Segment(key, colours.style("key", "raised") + meta))
            segments.append(Segment(f" {action.text}", colours.style("dim", "raised") + meta))
            segments.append(Segment(" " * GAP, colours.style("dim", "raised")))
        segments.append(Segment(" " * max(0, space), colours.style("dim", "raised")))
        return Strip(segments).adjust_cell_length(cells, colours.style("dim", "raised"))
