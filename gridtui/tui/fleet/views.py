"""Named views of the fleet, from the settings (`[dashboard.views.NAME]`) or saved in the dashboard."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Literal, get_args

from ...errors import SettingsError, UsageError
from ..kit import text
from ..kit.completion import suggest
from ..kit.storage import DashboardStorage
from . import metrics
from .columns import BY_NAME, SORTS

DOCUMENT = "views"
LayoutName = Literal["table", "map", "board"]
LAYOUTS: tuple[LayoutName, ...] = get_args(LayoutName)
_NAME = re.compile(r"[^\s\x00-\x1f\x7f]{1,40}")


@dataclass(frozen=True, slots=True)
class SavedView:
    """Filter, order, grouping, columns and layout. The field names are the keys in settings and stored files."""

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
    """Raises SettingsError, with `where` as the location."""
    if not isinstance(document, dict):
        raise SettingsError(f"{where} must be a table")
    known = {field.name: field.default for field in fields(SavedView)}
    values: dict[str, Any] = {}
    for name, value in document.items():
        if name not in known:
            raise SettingsError(f"{where}.{name}: unknown setting", hint=suggest(str(name), known))
        default = known[name]
        if isinstance(default, tuple):
            if not isinstance(value, list | tuple) or not all(isinstance(entry, str) for entry in value):
                raise SettingsError(f"{where}.{name} must be a list of strings")
            value = tuple(value)
        elif type(value) is not type(default):
            raise SettingsError(
                f"{where}.{name} must be {'true or false' if isinstance(default, bool) else 'a string'}"
            )
        values[name] = value
    view = SavedView(**values)
    for what, given, valid in (
        ("sort", (view.sort,), SORTS),
        ("columns", view.columns, tuple(BY_NAME)),
        ("look", (view.look,), LAYOUTS),
        ("metric", (view.metric,) if view.metric else (), tuple(metrics.BY_NAME)),
    ):
        for item in given:
            if item not in valid:
                raise SettingsError(f"{where}.{what}: unknown value `{text.plain(item)}`", hint=suggest(item, valid))
    return view


def dump_view(view: SavedView) -> dict[str, Any]:
    """The fields that differ from their defaults."""
    return {name: value for name, value in asdict(view).items() if value != getattr(SavedView(), name)}


def describe_view(view: SavedView) -> str:
    parts = [
        view.filter and f"/{view.filter}",
        f"{view.sort}{' ▼' if view.descending else ''}",
        view.group and f"by {view.group.removeprefix('label:')}",
        view.folded and f"{len(view.folded)} folded",
        view.columns and f"{len(view.columns)} columns",
        view.look if view.look != "table" else "",
        view.metric,
    ]
    return text.plain("  ".join(part for part in parts if part))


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
                    stored[name] = parse_view(document, name)
            except SettingsError:
                continue
        return dict(sorted({**self._configured, **stored}.items()))

    def is_configured(self, name: str) -> bool:
        """Whether a view comes from the settings file, and so cannot be deleted here."""
        return name in self._configured and name not in self._storage.get(DOCUMENT)

    def find(self, name: str) -> SavedView:
        """Raises UsageError."""
        views = self.all()
        if name not in views:
            hint = suggest(name, views) if views else "create one with `:save NAME`"
            raise UsageError(f"unknown view `{text.plain(name)}`", hint=hint)
        return views[name]

    def save(self, name: str, view: SavedView) -> None:
        """Save or replace a view. Raises UsageError."""
        if not _NAME.fullmatch(name):
            raise UsageError(f"invalid view name `{text.plain(name)}`", hint="use one word of at most 40 characters")
        self._storage.put(DOCUMENT, {**self._storage.get(DOCUMENT), name: dump_view(view)})

    def delete(self, name: str) -> None:
        """Raises UsageError."""
        stored = self._storage.get(DOCUMENT)
        if name not in stored:
            self.find(name)
            raise UsageError(f"cannot delete view `{text.plain(name)}` here", hint="remove it from the settings file")
        del stored[name]
        self._storage.put(DOCUMENT, stored)
