"""The order of the key bar, and the keys that it always shows."""

from __future__ import annotations

import pytest

from gridtui.tui.actions import BY_NAME, REGISTRY, TITLES, actions_for
from gridtui.tui.kit import key_bar
from gridtui.tui.kit.key_bar import PINNED_ACTIONS, KeyHint, fit_hints, key_bar_actions
from gridtui.tui.kit.keys import build_keymap, format_key

SCREENS = [scope for scope in TITLES if any(action.name in ("back", "background") for action in actions_for(scope))]


def show(hints, cells, scope=""):
    return "".join(text for text, _ in fit_hints(hints, cells, scope))


def named(scope, cells):
    """The actions whose keys fit into a bar."""
    actions = key_bar_actions(scope)
    hints = [KeyHint(action.name, format_key(action.key.split(",")[0]), action.text) for action in actions]
    entries = show(hints, cells, scope).split("  ")
    return [hint.action for hint in hints if f"{hint.key} {hint.label}" in entries]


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


def test_the_order_names_actions_that_work_there() -> None:
    for scope, first in key_bar._KEY_ORDER.items():
        for name in first:
            assert {scope, "selected", "app"}.intersection(BY_NAME[name].scopes), (scope, name)
            assert name not in PINNED_ACTIONS


@pytest.mark.parametrize(
    ("cells", "line"),
    [
        (80, "web1: x exec  s shell │ all 9: 4 GPUs │ / filter  ? help"),
        (36, "web1: x exec │ / filter  ? help"),
        (21, "web1: x exec │ ? help"),
        (6, "? help"),
        (5, ""),
    ],
)
def test_keys_are_grouped_by_their_nodes(cells, line):
    hints = [
        KeyHint("exec", "x", "exec", "web1"),
        KeyHint("filter", "/", "filter"),
        KeyHint("gpus", "4", "GPUs", "all 9"),
        KeyHint("shell", "s", "shell", "web1"),
        KeyHint("help", "?", "help"),
    ]
    assert show(hints, cells) == line


SAME_MEANING = {
    "command": "exec",  # on the screen of exec: another command
    "follow_file": "logs",
    "why": "why_failed",
}
IN_MUTE_MENU = ("acknowledge", "silence")
"""No key bar or menu shows their released keys."""


@pytest.mark.parametrize("common", actions_for("selected"), ids=lambda action: action.name)
def test_no_screen_shows_a_key_for_nodes_with_another_meaning(common):
    key = common.key.split(",")[0]
    shown = [action.name for action in REGISTRY if action.key.split(",")[0] == key and action.name not in IN_MUTE_MENU]
    assert {SAME_MEANING.get(name, name) for name in shown} == {common.name}


@pytest.mark.parametrize(
    ("keys", "custom", "expected"),
    [
        ({"search": "="}, (), {"search": "equals_sign", "diff": "d"}),
        ({"group": "7"}, (), {"group": "7", "posture": "o"}),
        ({}, ("7", "i"), {"posture": "o", "mute": "none"}),
        ({"filter": "f, /"}, (), {"filter": "f,slash", "fix_unit": "none"}),
    ],
)
def test_a_new_key_yields_to_the_settings_of_an_earlier_release(keys, custom, expected):
    assert build_keymap(keys, custom).items() >= expected.items()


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
    "e": {"events", "edit", "enable", "problems", "failures"},
    "R": {"retry", "recheck", "refresh"},
    "slash": {"filter", "search"},
    "space": {"mark", "show", "pause", "tick", "follow"},
    "o": {"posture", "node", "go to"},
    "A": {"activity"},
    "t": {"theme"},
    "H": {"history"},
}
