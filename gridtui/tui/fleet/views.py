"""Named views of the fleet, from the settings (`[dashboard.views.NAME]`) or saved in the dashboard.

A view from the settings is called "configured". In this module, `where` is the path of a setting for error messages,
such as `dashboard.views.web.sort`. `suggest` builds a hint such as "did you mean `cpu`?".
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields
from typing import Any, Literal, get_args

from ...errors import SettingsError, UsageError
from ..kit import text
from ..kit.completion import suggest
from ..kit.storage import DashboardStorage
from . import metrics
from .columns import BY_NAME, SORTS

DOCUMENT = "views"
"""The name under which the dashboard's storage keeps the saved views."""
LayoutName = Literal["table", "map", "board"]
LAYOUTS: tuple[LayoutName, ...] = get_args(LayoutName)
_NAME = re.compile(r"[^\s\x00-\x1f\x7f]{1,40}")
"""A valid name of a view: up to 40 characters, without blanks and control characters."""


@dataclass(frozen=True, slots=True)
class SavedView:
    """A filter, order, grouping, choice of columns and layout for the fleet screen.

    The field names are the keys in settings and stored files.
    """

    filter: str = ""
    """Words or a selection."""
    sort: str = "problems"
    """A column, `problems` or `inventory`."""
    descending: bool = False
    group: str = ""
    """`group`, `state`, `system` or `label:NAME`."""
    folded: tuple[str, ...] = ()
    """The folded groups: `group/web`, `label:site/site=oslo`."""
    columns: tuple[str, ...] = ()
    """Empty means all columns that fit."""
    look: LayoutName = "table"
    """The layout: `table`, `map` or `board`."""
    metric: str = ""
    """The metric of the map or the board."""


def parse_view(document: object, where: str) -> SavedView:
    """Build a view from a table of settings. Raises SettingsError, whose message names the location `where`."""
    if not isinstance(document, dict):
        raise SettingsError(f"{where} must be a table")

    defaults = {field.name: field.default for field in fields(SavedView)}
    values: dict[str, Any] = {}
    for name, value in document.items():
        if name not in defaults:
            raise SettingsError(f"{where}.{name}: unknown setting", hint=suggest(str(name), defaults))
        values[name] = _parse_value(value, defaults[name], f"{where}.{name}")
    view = SavedView(**values)

    _check_choice(view.sort, SORTS, f"{where}.sort")
    column_names = tuple(BY_NAME)
    for column in view.columns:
        _check_choice(column, column_names, f"{where}.columns")
    _check_choice(view.look, LAYOUTS, f"{where}.look")
    if view.metric:
        _check_choice(view.metric, tuple(metrics.BY_NAME), f"{where}.metric")
    return view


def _parse_value(value: object, default: object, where: str) -> object:
    """Return a setting's value, with a list as a tuple. Raises SettingsError unless it has the type of `default`."""
    if isinstance(default, tuple):
        if not isinstance(value, list | tuple) or not all(isinstance(entry, str) for entry in value):
            raise SettingsError(f"{where} must be a list of strings")
        return tuple(value)
    if type(value) is not type(default):
        expected = "true or false" if isinstance(default, bool) else "a string"
        raise SettingsError(f"{where} must be {expected}")
    return value


def _check_choice(value: str, choices: Sequence[str], where: str) -> None:
    if value not in choices:
        raise SettingsError(f"{where}: unknown value `{text.plain(value)}`", hint=suggest(value, choices))


def dump_view(view: SavedView) -> dict[str, Any]:
    """Return the fields of a view that differ from their defaults, for storing."""
    defaults = asdict(SavedView())
    return {name: value for name, value in asdict(view).items() if value != defaults[name]}


def describe_view(view: SavedView) -> str:
    """Summarise a view in one line, such as `/@web  cpu ▼  by site  map`."""
    parts = []
    if view.filter:
        parts.append(f"/{view.filter}")
    parts.append(f"{view.sort} ▼" if view.descending else view.sort)
    if view.group:
        parts.append("by " + view.group.removeprefix("label:"))
    if view.folded:
        parts.append(f"{len(view.folded)} folded")
    if view.columns:
        parts.append(f"{len(view.columns)} columns")
    if view.look != "table":
        parts.append(view.look)
    if view.metric:
        parts.append(view.metric)
    return text.plain("  ".join(parts))


class ViewStore:
    """All views. A saved view overrides a configured one of the same name."""

    def __init__(self, settings: Mapping[str, Any], storage: DashboardStorage) -> None:
        """Raises SettingsError for an invalid view in the settings."""
        self._configured = {
            name: parse_view(document, f"dashboard.views.{name}") for name, document in settings.items()
        }
        for name in self._configured:
            if not _NAME.fullmatch(name):
                raise SettingsError(
                    f"dashboard.views: invalid view name `{text.plain(name)}`",
                    hint="use one word of at most 40 characters",
                )
        self._storage = storage

    def all(self) -> dict[str, SavedView]:
        """All views by name. Invalid saved views are skipped but not deleted."""
        stored: dict[str, SavedView] = {}
        for name, document in self._storage.get(DOCUMENT).items():
            try:
                if _NAME.fullmatch(name):
                    stored[name] = parse_view(document, where=name)
            except SettingsError:
                continue
        views = self._configured | stored
        return dict(sorted(views.items()))

    def is_configured(self, name: str) -> bool:
        """Whether a view comes from the settings file, and so cannot be deleted here."""
        return name in self._configured and name not in self._storage.get(DOCUMENT)

    def find(self, name: str) -> SavedView:
        """Return the view with this name. Raises UsageError if there is none."""
        views = self.all()
        if name not in views:
            hint = suggest(name, views) if views else "create one with `:save NAME`"
            raise UsageError(f"unknown view `{text.plain(name)}`", hint=hint)
        return views[name]

    def save(self, name: str, view: SavedView) -> None:
        """Save or replace a view. Raises UsageError if the name is invalid."""
        if not _NAME.fullmatch(name):
            raise UsageError(f"invalid view name `{text.plain(name)}`", hint="use one word of at most 40 characters")
        self._storage.put(DOCUMENT, {**self._storage.get(DOCUMENT), name: dump_view(view)})

    def delete(self, name: str) -> None:
        """Delete a saved view. Raises UsageError if it is unknown or comes from the settings file."""
        stored = self._storage.get(DOCUMENT)
        if name not in stored:
            self.find(name)  # raises if the view is not in the settings either
            raise UsageError(f"cannot delete view `{text.plain(name)}` here", hint="remove it from the settings file")
        del stored[name]
        self._storage.put(DOCUMENT, stored)
