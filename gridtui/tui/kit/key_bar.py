"""The bar of clickable keys at the bottom of a screen.

An `Action` is something that a key does. Its `text` is its label, and `footer` says whether it belongs in the key bar.
A scope is the screen or dialog in which an action works. A span is a text with its role, which names a style.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from textual.strip import Strip
from textual.widget import Widget

from ..actions import BY_NAME, Action, Scope, actions_for
from .keys import format_key, list_keys
from .text import Span, total_width
from .themes import palette, strip

PINNED_ACTIONS = ("menu", "back", "background", "help")
"""These are shown last in the key bar, and dropped last: with "back" and "help", a user can find every other key."""
_PINNED_AT_HOME = ("menu", "quit", "help")
"""The pinned actions of the fleet screen."""

_KEY_ORDER: dict[Scope, tuple[str, ...]] = {
    "fleet": (
        "open",
        "exec",
        "mark",
        "shell",
        "logs",
        "files",
        "filter",
        "alerts",
        "gpus",
        "command_line",
        "updates",
        "services",
        "history",
        "nodes",
        "jobs",
        "zoom_out",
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
    "files": ("open_file", "edit_file", "undo_edit", "open_path", "filter_lines", "sudo", "shell"),
    "file": ("search", "edit_file", "undo_edit", "next_file_part", "previous_file_part", "compare_file"),
    "file_review": ("save_file", "edit_file", "discard_edit"),
    "file_versions": ("open_file", "diff_file"),
    "alerts": ("open", "mute", "mark", "shell"),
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
    "updates": ("install_security", "apply_updates", "apply_security", "open_packages", "apply_and_reboot"),
    "space": ("open_directory", "parent_directory", "files", "shell", "switch_view", "sudo"),
    "nodes": ("open", "drain"),
    "posture": ("fix", "recheck", "next_node"),
}
"""The most important actions of each scope, in the order of the key bar. They are shown even without `footer`."""
_GAP: Span = ("  ", "dim")
_DIVIDER: Span = (" │ ", "track")


class KeyHint(NamedTuple):
    """One entry of the key bar."""

    action: str
    key: str
    """As the user sees it, such as `Enter`."""
    label: str
    nodes: str = ""
    """To which nodes the action applies, such as `web1`, `3 marked` or `all 25`. Empty if the bar does not say it."""
    is_for_targets: bool = False
    """Whether it applies to the selected or the marked nodes. In a bar of two lines, these hints get the first."""


def key_bar_actions(scope: Scope, among: Sequence[Action] | None = None) -> list[Action]:
    """Return the actions for a screen's key bar, most important first.

    `among` limits them to those that currently apply. By default, all actions of the scope and of the app count.
    """
    if among is None:
        among = [*actions_for(scope), *actions_for("app")]
    names = [*_KEY_ORDER.get(scope, ()), *(action.name for action in among if action.footer)]
    return sort_actions(scope, [BY_NAME[name] for name in dict.fromkeys(names)])


def sort_actions(scope: Scope, actions: Sequence[Action]) -> list[Action]:
    """Sort actions by their importance in a scope. The pinned ones come at the end."""
    pinned_ranks = {name: rank for rank, name in enumerate(_get_pinned(scope), 1)}
    positions = {name: position for position, name in enumerate(_KEY_ORDER.get(scope, ()))}
    unlisted = len(positions)

    def rank(action: Action) -> tuple[int, int]:
        return pinned_ranks.get(action.name, 0), positions.get(action.name, unlisted)

    return sorted(actions, key=rank)


def _get_pinned(scope: str) -> Sequence[str]:
    """Return the names of a scope's pinned actions. The last one is dropped last."""
    return _PINNED_AT_HOME if scope == "fleet" else PINNED_ACTIONS


def fit_hints(hints: Sequence[KeyHint], cells: int, scope: str = "") -> list[Span]:
    """Return a line with as many hints as fit into `cells` cells. Pinned ones get room first, then the earlier ones."""
    hints_by_action = {hint.action: hint for hint in hints}
    pinned = [hints_by_action[name] for name in reversed(_get_pinned(scope)) if name in hints_by_action]

    chosen: set[KeyHint] = set()
    line: list[Span] = []
    for candidate in (*pinned, *hints):
        longer_line = _join_hints([hint for hint in hints if hint in chosen or hint == candidate])
        if total_width(longer_line) <= cells:
            chosen.add(candidate)
            line = longer_line
    return line


def _join_hints(hints: Sequence[KeyHint]) -> list[Span]:
    """Join hints into a line such as `web1: x exec  s shell │ all 25: 4 GPUs │ ? help`."""
    groups: dict[str, list[KeyHint]] = {}
    for hint in sorted(hints, key=lambda hint: not hint.nodes):
        groups.setdefault(hint.nodes, []).append(hint)

    spans: list[Span] = []
    for nodes, group in groups.items():
        if spans:
            spans.append(_DIVIDER)
        if nodes:
            spans.append((f"{nodes}: ", "strong"))
        for hint in group:
            spans += [(hint.key, "key"), (f" {hint.label}", "dim"), _GAP]
        spans.pop()  # the last gap
    return spans


class KeyBar(Widget):
    """The keys at the bottom of a screen. On a page, it shows only the keys that currently work."""

    ALLOW_SELECT = False

    def __init__(self, actions: Sequence[Action], keys: Mapping[str, str], *, id: str | None = None) -> None:
        super().__init__(id=id)
        self._keys = keys
        """The keys that the user has set, by the name of the action. Several keys are separated by commas."""
        self._actions = actions
        self._shown: list[KeyHint] = []

    def set_actions(self, actions: Sequence[Action]) -> None:
        self._actions = actions
        self.refresh()

    def _list_hints(self) -> list[KeyHint]:
        """Return the hints for the actions that work now. Only a page can tell; on a dialog, all of them count."""
        if page_hints := getattr(self.screen, "hints", None):
            return list(page_hints.list_for_key_bar(self._actions))

        hints = []
        for action in self._actions:
            first_key, *_ = list_keys(action.name, self._keys)
            hints.append(KeyHint(action.name, format_key(first_key), action.text))
        return hints

    def update_keys(self) -> None:
        """Repaint the bar if its hints differ from those of the last repaint."""
        if self._list_hints() != self._shown:
            self.refresh()

    def render_line(self, y: int) -> Strip:
        """Draw one line. If there are two, the first has the keys for the selected or the marked nodes."""
        self._shown = self._list_hints()
        hints = self._shown
        if self.size.height > 1:
            is_first_line = y == 0
            hints = [hint for hint in hints if hint.is_for_targets == is_first_line]

        scope = getattr(self.screen, "scope", "")  # a dialog has none
        margins = 2
        spans = fit_hints(hints, self.size.width - margins, scope)
        return strip(((" ", "dim"), *spans), palette(self.app), self.size.width, surface="raised")
