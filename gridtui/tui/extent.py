"""To which nodes each action applies. The key bar and the menu say it; a page may differ, in `Page.get_extent`."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto


class Extent(Enum):
    """The nodes to which an action applies."""

    SELECTED = auto()
    """The node under the cursor, even if others are marked."""
    TARGETS = auto()
    """The marked nodes, or else those under the cursor."""
    LISTED = auto()
    """All nodes that the page lists."""
    ALL = auto()
    """The whole fleet."""


_ACTIONS: Mapping[Extent, str] = {
    Extent.SELECTED: "open mark du files posture retry fix_unit why_failed edit_node show_node journal open_packages",
    Extent.TARGETS: "exec push playbooks shell panes custom forwards logs services processes updates users reboot "
    "uninstall delete_node install_security mute acknowledge silence maintenance unmute "
    "restart_unit start_unit stop_unit reload_unit enable_unit disable_unit reset_failed",
    Extent.LISTED: "apply_updates apply_security apply_and_reboot download_lists reboot_when_free",
    Extent.ALL: "alerts events gpus",
}
_EXTENTS = {action: extent for extent, actions in _ACTIONS.items() for action in actions.split()}


def get_extent(action: str) -> Extent | None:
    """Return to which nodes an action usually applies. None if it does not concern nodes."""
    return _EXTENTS.get(action)
