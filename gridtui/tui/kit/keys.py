"""Validate the user's key bindings, and convert between Textual's key names and their display form.

A scope is the screen, dialog or kind of widget in which an action works. An action can have several keys, which are
written with commas between them. `REGISTRY` lists all actions, and an action's `key` holds its default keys.

An update of gridtui must not make valid settings invalid. So an "added" action, which came after the first release,
does without a default key that the user has bound to something else.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Collection, Mapping
from itertools import product
from typing import get_args

from textual.keys import Keys

from ...errors import SettingsError
from ..actions import ADDED_SCOPES, BY_NAME, REGISTRY, RENAMED, TIME_NAMES, Action, Added, Scope
from .completion import suggest

_NO_KEY = "none"
"""Textual ignores an empty key in a keymap."""
_DISPLAY_NAMES = {
    _NO_KEY: "·",
    "up": "↑",
    "down": "↓",
    "left": "←",
    "right": "→",
    "pageup": "PgUp",
    "pagedown": "PgDn",
    "escape": "Esc",
    "backspace": "Bksp",
    "delete": "Del",
}
_MODIFIERS = ("ctrl", "shift", "alt", "super", "hyper", "meta")
_NAMED = frozenset(key.value for key in Keys if re.fullmatch(r"[a-z]+|f\d+", key.value))
"""The keys that have a name, such as `enter` and `f5`."""
_CHARACTERS = {
    re.sub(r"[^a-z0-9]+", "_", unicodedata.name(chr(code)).lower()): chr(code)
    for code in range(0x21, 0x7F)
    if not chr(code).isalnum()
}
"""The ASCII punctuation by its Unicode name, such as `question_mark`."""
# Textual's names for these are shorter than Unicode's.
_CHARACTERS |= {"slash": "/", "minus": "-", "plus": "+", "underscore": "_", "at": "@", "backslash": "\\"}
_TEXTUAL = {
    "solidus": "slash",
    "hyphen_minus": "minus",
    "plus_sign": "plus",
    "low_line": "underscore",
    "commercial_at": "at",
    "reverse_solidus": "backslash",
}
"""Textual's name for each Unicode name that it shortens."""
_DOCS_HINT = "see docs/REFERENCE.md"
_SCREENS = frozenset(get_args(Scope)) - {
    "app",
    "selected",
    "list",
    "map",
    "replay",
    "prompt",
    "line",
    "muting",
    "secret",
    "confirm",
    "form",
    "menu",
    "checklist",
}
"""The screens on which the global keys and the keys of lists are active."""


def build_keymap(keys: Mapping[str, str], custom: Collection[object] = ()) -> dict[str, str]:
    """Convert the setting `dashboard.keys` for `App.set_keymap`. `custom` has the keys of custom commands.

    The result has the keys of each action that does not use its default keys. Raises SettingsError for unknown
    actions, invalid keys and conflicts.
    """
    user_keys = _parse_user_keys(keys)
    custom_keys = {_name_key(key) for key in custom if isinstance(key, str)}

    keymap = dict(user_keys)
    owners: dict[tuple[Scope, str], str] = {}  # the action that has each key on each screen
    # The user's bindings claim their keys first, so that the added actions see which keys are taken.
    user_bound_first = sorted(REGISTRY, key=lambda action: action.name not in user_keys)
    for action in user_bound_first:
        screens = sorted(_active_screens(action))
        wanted = user_keys.get(action.name, action.key).split(",")

        if action.name not in user_keys:
            taken = {key for key in wanted if _is_bound_by_user(key, screens, owners, user_keys)}
            free = [key for key in wanted if not _must_yield(action, key, taken, custom_keys)]
            if free != wanted:
                keymap[action.name] = ",".join(free) or _NO_KEY
                wanted = free

        for key, scope in product(wanted, screens):
            # The first action that wants a key on a screen becomes its owner.
            owner = owners.setdefault((scope, key), action.name)
            if not _may_share_key(owner, action.name, scope, user_keys):
                # The user's bindings came first, so the owner is the one whose setting has caused the conflict.
                raise SettingsError(
                    f"dashboard.keys.{owner}: the key {format_key(key)} is already bound to `{action.name}`",
                    hint=f"bind `{action.name}` to another key",
                )
    return keymap


def _parse_user_keys(keys: Mapping[str, str]) -> dict[str, str]:
    """Return `dashboard.keys` with the current names of actions and Textual's names of keys. Raises SettingsError."""
    parsed = {}
    for name, value in keys.items():
        where = f"dashboard.keys.{name}"
        if name not in BY_NAME:
            hint = suggest(name, BY_NAME.keys() - RENAMED, _DOCS_HINT)
            raise SettingsError(f"{where}: unknown action `{name}`", hint=hint)
        parts = ["comma"] if value == "," else value.split(",")
        current_name = RENAMED.get(name, name)
        parsed[current_name] = ",".join(_parse_key(part.strip(), where) for part in parts)
    return parsed


def _must_yield(action: Action, key: str, bound_keys: Collection[str], custom_keys: Collection[str]) -> bool:
    """Whether an action gives up a default key, because the user may have taken that key before the action had it.

    The user has bound `bound_keys` to other actions, and `custom_keys` to custom commands.
    """
    is_added_key = key == action.added_key
    if key in bound_keys:
        return is_added_key or action.is_added
    is_newer_than_custom_commands = is_added_key or action.added is Added.AFTER_CUSTOM
    return is_newer_than_custom_commands and key in custom_keys


def _is_bound_by_user(
    key: str, screens: Collection[Scope], owners: Mapping[tuple[Scope, str], str], user_keys: Mapping[str, str]
) -> bool:
    """Whether, on one of these screens, a key belongs to an action whose keys the user has set."""
    return any(owners.get((scope, key)) in user_keys for scope in screens)


def _may_share_key(owner: str, other: str, scope: Scope, user_keys: Mapping[str, str]) -> bool:
    """Whether the action `other` may have a key on a screen on which the action `owner` already has it."""
    if owner == other or _are_never_active_together(owner, other):
        return True
    return owner in user_keys and _came_together_later(owner, other, scope)


def _are_never_active_together(*names: str) -> bool:
    """Whether one of two actions works only while a recording is replayed, and the other only at other times."""
    has_time_action = any(name in TIME_NAMES for name in names)  # these move the plots, unless a replay runs
    has_replay_action = any("replay" in BY_NAME[name].scopes for name in names)
    return has_time_action and has_replay_action


def _came_together_later(first: str, second: str, scope: Scope) -> bool:
    """Whether two actions of the first release came to share the screen `scope` only in a later release.

    A user may have given both the same key while that was no conflict. Such settings stay valid, and on this screen
    the user's binding hides the default one.
    """
    actions = (BY_NAME[first], BY_NAME[second])
    if any(action.is_added for action in actions):
        return False
    is_new_screen = scope in ADDED_SCOPES
    return is_new_screen or any(action.added_to == scope for action in actions)


def parse_free_key(key: str, where: str, keys: Mapping[str, str], scopes: tuple[Scope, ...]) -> str:
    """Return Textual's name of a key. Raises SettingsError if it is invalid, or already used on one of these screens.

    `where` names the setting for the error message, and `keys` is the result of `build_keymap`.
    """
    key = _parse_key(key, where)
    for action in REGISTRY:
        action_keys = keys.get(action.name, action.key).split(",")
        if key in action_keys and _active_screens(action).intersection(scopes):
            raise SettingsError(
                f"{where}: the key {format_key(key)} is already bound to `{action.name}`",
                hint=f"choose another key, or set dashboard.keys.{action.name}",
            )
    if key in ("tab", "shift+tab"):
        raise SettingsError(f"{where}: the key {format_key(key)} moves the focus", hint="choose another key")
    return key


def format_key(key: str) -> str:
    """Convert Textual's name of a key to the form that users see, such as `?`, `Enter` or `Ctrl+P`."""
    if key == "+":  # the plus key itself, not a separator
        return key
    *modifiers, last = key.split("+")
    if last in _DISPLAY_NAMES:
        last = _DISPLAY_NAMES[last]
    elif len(last) > 1:  # a name, such as `question_mark` or `enter`
        last = _CHARACTERS.get(last) or last.capitalize()
    elif modifiers:  # `ctrl+p` becomes `Ctrl+P`, but a plain `p` must stay, because `P` is another key
        last = last.upper()
    shown_modifiers = [modifier.capitalize() for modifier in modifiers]
    return "+".join([*shown_modifiers, last])


def list_keys(name: str, keymap: Mapping[str, str]) -> list[str]:
    """Return the keys of an action, beginning with the one to show. `keymap` is the result of `build_keymap`."""
    return keymap.get(name, BY_NAME[name].key).split(",")


def _name_key(key: str) -> str:
    """Return Textual's name for a punctuation character, such as `slash` for `/`. Any other key stays as it is."""
    for name, char in _CHARACTERS.items():
        if char == key:
            return _TEXTUAL.get(name, name)
    return key


def _parse_key(key: str, where: str) -> str:
    """Check a key from the setting `where`, and return Textual's name for it. Raises SettingsError."""
    if len(key) == 1 and key.isprintable() and not key.isspace():
        return _name_key(key)
    *modifiers, last = key.split("+")
    for modifier in modifiers:
        if modifier not in _MODIFIERS:
            raise SettingsError(f"{where}: invalid key `{key}`", hint=suggest(modifier, _MODIFIERS, _DOCS_HINT))
    if len(last) == 1 or last in _NAMED or last in _CHARACTERS:
        return key
    raise SettingsError(
        f"{where}: invalid key `{key}`", hint=suggest(last, sorted(_NAMED | set(_CHARACTERS)), _DOCS_HINT)
    )


def _active_screens(action: Action) -> set[Scope]:
    """The screens on which an action's key is active.

    Most scopes are a screen or dialog themselves. The others span screens, or are part of one: "app" has the global
    keys, "list" the keys of all lists, "map" those of the fleet screen's map, and "replay" those that steer a replay.
    The keys of "selected" cannot clash beyond the fleet screen, because they yield to those of any other screen.
    """
    screens: set[Scope] = set()
    for scope in action.scopes:
        if scope in ("app", "list"):
            screens |= _SCREENS
        elif scope in ("map", "selected"):
            screens.add("fleet")
        elif scope == "replay":
            screens |= {"fleet", "node", "events", "alerts", "compare", "help"}
        else:
            screens.add(scope)
    return screens
