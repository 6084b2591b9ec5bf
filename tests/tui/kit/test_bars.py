"""The order of the key bar, and the keys that it always shows."""

from __future__ import annotations

import pytest

from gridtui.tui.actions import BY_NAME, TITLES, actions_for
from gridtui.tui.kit import bars as rules
from gridtui.tui.kit.key_bar import PINNED_ACTIONS, fit_actions, key_bar_actions
from gridtui.tui.kit.keys import format_key

SCREENS = [scope for scope in TITLES if any(action.name in ("back", "background") for action in actions_for(scope))]


def named(scope: str, cells: int) -> list[str]:
    needs = [(one, len(format_key(one.key.split(",")[0])) + 3 + len(one.text)) for one in key_bar_actions(scope)]  # type: ignore[arg-type]
    return [action.name for action in fit_actions(needs, cells, scope)]


@pytest.mark.parametrize("scope", ["fleet", *SCREENS])
@pytest.mark.parametrize("cells", [40, 80, 120, 200])
def test_help_and_the_way_back_are_named_at_every_width(scope: str, cells: int) -> None:
    names = named(scope, cells)
    assert names[-1] == "help"
    assert scope == "fleet" or names[-2] in ("back", "background")
    assert len(names) >= 3, "and what the screen is for"


@pytest.mark.slow
def test_a_wider_bar_shows_no_fewer_keys() -> None:
    for scope in SCREENS:
        for cells in range(20, 200):
            assert len(named(scope, cells)) <= len(named(scope, cells + 40))


def test_the_order_names_actions_that_are_there_and_shown() -> None:
    for scope, first in rules._KEY_ORDER.items():
        for name in first:
            assert scope in BY_NAME[name].scopes, (scope, name)
            assert BY_NAME[name].footer, (scope, name)
            assert name not in PINNED_ACTIONS


def test_the_main_fleet_keys_fit_80_columns() -> None:
    assert named("fleet", 80) == ["open", "filter", "exec", "history", "command_line", "menu", "quit", "help"]


@pytest.mark.parametrize("key", ["x", "P", "b", "s", "J", "e", "R", "slash", "space", "o", "A", "t", "H"])
def test_keys_are_consistent_across_screens(key: str) -> None:
    """Each key has one label, with a few listed exceptions."""
    words = {action.text for action in BY_NAME.values() if key in action.key.split(",")}
    assert words <= _MEANT[key], words


_MEANT = {
    "x": {"exec", "command"},  # on its own screen: another command
    "P": {"push", "paths"},
    "b": {"playbooks", "batches"},
    "s": {"shell", "save"},
    "J": {"jobs", "right"},
    "e": {"events", "edit", "enable", "problems"},
    "R": {"retry", "recheck", "refresh"},
    "slash": {"filter", "search"},
    "space": {"mark", "show", "pause", "tick"},
    "o": {"posture", "node", "go to"},
    "A": {"activity"},
    "t": {"theme"},
    "H": {"history"},
}
