"""What a page's key bar and menu say about each action: its key, its label, and to which nodes it applies.

A scope names a page's own set of actions and keys. The actions of the scope "selected" work on other pages too.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from functools import cache
from typing import Protocol

from . import steps
from .actions import BY_NAME, SELECTED_NAMES, Action, Scope, actions_for
from .context import DashboardContext
from .kit.key_bar import KeyHint
from .kit.keys import format_key, list_keys
from .kit.text import fit_name

_MAX_NAME_WIDTH = 16


class Extent(Enum):
    """The nodes to which an action applies."""

    ONE = auto()
    """The node under the cursor, even if others are marked. In a row that stands for several nodes, the first."""
    SELECTED = auto()
    """All nodes under the cursor, even if others are marked."""
    TARGETS = auto()
    """The marked nodes, or else those under the cursor."""
    LISTED = auto()
    """All nodes that the page lists."""
    ALL = auto()
    """The whole fleet."""


_ACTIONS: Mapping[Extent, str] = {
    Extent.ONE: "du files posture fix_unit why_failed edit_node show_node",
    Extent.SELECTED: "open mark retry journal open_packages",
    Extent.TARGETS: "exec push playbooks shell panes custom forwards logs services processes updates users reboot "
    "uninstall delete_node install_security mute acknowledge silence maintenance unmute "
    "restart_unit start_unit stop_unit reload_unit enable_unit disable_unit reset_failed",
    Extent.LISTED: "apply_updates apply_security apply_and_reboot download_lists reboot_when_free",
    Extent.ALL: "alerts events gpus",
}
USUAL_EXTENTS = {action: extent for extent, actions in _ACTIONS.items() for action in actions.split()}
"""The extent of each action that concerns nodes. A page can differ, in `Page.get_extent`."""


class DescribedPage(Protocol):
    """What the hints need to know about a page. Implemented by `page.Page`, which explains each member."""

    names_targets: bool
    shows_steps: bool

    @property
    def selected_nodes(self) -> Sequence[str]: ...
    @property
    def targets(self) -> Sequence[str]: ...
    @property
    def listed_nodes(self) -> Sequence[str]: ...
    def offers(self, action: Action) -> bool: ...
    def get_extent(self, action: str) -> Extent | None: ...


class PageHints:
    """Describes the actions of one page."""

    def __init__(self, page: DescribedPage, scope: Scope, context: DashboardContext) -> None:
        self._page = page
        self._scope = scope
        self._context = context
        own_actions = (*actions_for("list"), *actions_for(scope))
        self._own_keys = {key for action in own_actions for key in list_keys(action.name, self._context.keys)}

    def list_for_key_bar(self, actions: Sequence[Action]) -> list[KeyHint]:
        """Return the hints for those of `actions` that work now. The next steps follow the first one."""
        page = self._page
        first_action, *other_actions = actions
        labels = {first_action.name: first_action.text}
        if page.shows_steps:
            labels |= {step.action: step.label for step in self.list_steps()}
        for action in other_actions:
            labels.setdefault(action.name, action.text)

        describe_extent = cache(self.describe_extent)
        hints = []
        for name, label in labels.items():
            keys = self.list_working_keys(name)
            if keys and page.offers(BY_NAME[name]):
                extent = page.get_extent(name) if page.names_targets else None
                is_for_targets = extent in (Extent.ONE, Extent.SELECTED, Extent.TARGETS)
                hints.append(KeyHint(name, format_key(keys[0]), label, describe_extent(extent), is_for_targets))
        return hints

    def list_steps(self) -> list[steps.Step]:
        """Return the next steps for the selected node. There are none if the row stands for several nodes."""
        selected = self._page.selected_nodes
        if len(selected) != 1 or selected[0] not in self._context.fleet.nodes:
            return []
        node_steps = steps.list_steps(self._context.feed.status(selected[0]))
        return [step for step in node_steps if step.action in SELECTED_NAMES or self._is_own(step.action)]

    def list_working_keys(self, action: str) -> list[str]:
        """Return an action's keys, except those that the page uses for something else."""
        keys = list_keys(action, self._context.keys)
        return keys if self._is_own(action) else [key for key in keys if key not in self._own_keys]

    def _is_own(self, action: str) -> bool:
        return self._scope in BY_NAME[action].scopes

    def describe_extent(self, extent: Extent | None) -> str:
        """Say in a few words which nodes an action applies to: `web07`, `3 marked`, `12 nodes` or `all 25`."""
        if extent is None:
            return ""
        names = self._list_nodes(extent)
        if len(names) <= 1:
            only_name = next(iter(names), "")
            return fit_name(only_name, _MAX_NAME_WIDTH).rstrip()
        if extent is Extent.TARGETS and self._context.marks.all(names):
            return f"{len(names)} marked"
        return f"all {len(names)}" if len(names) == len(self._context.fleet.nodes) else f"{len(names)} nodes"

    def _list_nodes(self, extent: Extent) -> Collection[str]:
        match extent:
            case Extent.ONE:
                return self._page.selected_nodes[:1]
            case Extent.SELECTED:
                return self._page.selected_nodes
            case Extent.TARGETS:
                return self._page.targets
            case Extent.LISTED:
                return self._page.listed_nodes
            case Extent.ALL:
                return self._context.fleet.nodes
