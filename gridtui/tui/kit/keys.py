"""Validate the user's key bindings, and convert between Textual's key names and their display form."""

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
}
_MODIFIERS = ("ctrl", "shift", "alt", "super", "hyper", "meta")
_NAMED = frozenset(key.value for key in Keys if re.fullmatch(r"[a-z]+|f\d+", key.value))
_CHARACTERS = {
    re.sub(r"[^a-z0-9]+", "_", unicodedata.name(chr(code)).lower()): chr(code)
    for code in range(0x21, 0x7F)
    if not chr(code).isalnum()
}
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
_DOCS_HINT = "see docs/REFERENCE.md"
_SCREENS = frozenset(get_args(Scope)) - {
    "app",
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
    """Convert `dashboard.keys` for `App.set_keymap`. Raises SettingsError for unknown actions, invalid keys and conflicts.

    `custom` has the keys of custom commands.
    """
    checked: dict[str, str] = {}
    for name, key in keys.items():
        where = f"dashboard.keys.{name}"
        if name not in BY_NAME:
            raise SettingsError(
                f"{where}: unknown action `{name}`", hint=suggest(name, BY_NAME.keys() - RENAMED, _DOCS_HINT)
            )
        parts = [part.strip() for part in (key.split(",") if key != "," else ["comma"])]
        checked[RENAMED.get(name, name)] = ",".join(_parse_key(part, where) for part in parts)
    keymap = dict(checked)
    custom_keys = {_name_key(key) for key in custom if isinstance(key, str)}
    taken: dict[tuple[Scope, str], str] = {}
    for action in sorted(REGISTRY, key=lambda action: action.name not in checked):
        name = action.name
        screens = sorted(_active_screens(action))
        wanted = checked.get(name, action.key).split(",")
        if action.is_added and name not in checked:
            free = [key for key in wanted if not any(taken.get((scope, key)) in checked for scope in screens)]
            if action.added is Added.AFTER_CUSTOM:
                free = [key for key in free if key not in custom_keys]
            if free != wanted:
                keymap[name] = ",".join(free) or _NO_KEY
                wanted = free
        for key, scope in product(wanted, screens):
            first = taken.setdefault((scope, key), name)
            if (
                first != name
                and not _take_turns(first, name)
                and not (first in checked and _did_not_meet(first, name, scope))
            ):
                raise SettingsError(
                    f"dashboard.keys.{first}: the key {format_key(key)} is already bound to `{name}`",
                    hint=f"bind `{name}` to another key",
                )
    return keymap


def _take_turns(*names: str) -> bool:
    """Whether one action works only in a replay, and the other only outside."""
    return not TIME_NAMES.isdisjoint(names) and any("replay" in BY_NAME[name].scopes for name in names)


def _did_not_meet(first: str, second: str, scope: Scope) -> bool:
    """Whether a release had both actions, but not both on this screen. The user's key then hides the default there."""
    actions = (BY_NAME[first], BY_NAME[second])
    if any(action.is_added for action in actions):
        return False
    return scope in ADDED_SCOPES or any(action.added_to == scope for action in actions)


def parse_free_key(key: str, where: str, keys: Mapping[str, str], scopes: tuple[Scope, ...]) -> str:
    """Textual's name of a key that no action uses on these screens. Raises SettingsError."""
    key = _parse_key(key, where)
    for action in REGISTRY:
        if key in keys.get(action.name, action.key).split(",") and _active_screens(action).intersection(scopes):
            raise SettingsError(
                f"{where}: the key {format_key(key)} is already bound to `{action.name}`",
                hint=f"choose another key, or set dashboard.keys.{action.name}",
            )
    if key in ("tab", "shift+tab"):
        raise SettingsError(f"{where}: the key {format_key(key)} moves the focus", hint="choose another key")
    return key


def format_key(key: str) -> str:
    """`?`, `Enter`, `Ctrl+P`."""
    *modifiers, last = key.split("+") if key != "+" else [key]
    if last in _DISPLAY_NAMES:
        last = _DISPLAY_NAMES[last]
    elif len(last) > 1:
        last = _CHARACTERS.get(last) or last.capitalize()
    elif modifiers:
        last = last.upper()
    return "+".join([*(modifier.capitalize() for modifier in modifiers), last])


def _name_key(key: str) -> str:
    return next((_TEXTUAL.get(name, name) for name, char in _CHARACTERS.items() if char == key), key)


def _parse_key(key: str, where: str) -> str:
    """Textual's name of a key: `slash` for `/`. Raises SettingsError."""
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
    """The screens on which an action's key is active."""
    reach: set[Scope] = set()
    for scope in action.scopes:
        if scope in ("app", "list"):
            reach |= _SCREENS
        elif scope == "map":
            reach.add("fleet")
        elif scope == "replay":
            reach |= {"fleet", "node", "events", "alerts", "compare", "help"}
        else:
            reach.add(scope)
    return reach
