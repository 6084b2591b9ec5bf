"""Apply a changed settings file to the running dashboard."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container
from dataclasses import fields, replace
from typing import TYPE_CHECKING, Any, cast

from .._base.ticks import wait_for_tick
from ..errors import GridtuiError
from ..settings import Settings
from .context import DashboardContext
from .fleet.columns import validate_columns
from .fleet.screen import FleetScreen
from .fleet.views import ViewStore
from .kit.completion import suggest
from .kit.text import plain
from .kit.themes import expand_name

if TYPE_CHECKING:
    from ..fleet.core import FleetCore

INTERVAL = 2.0
"""Seconds between reads of the settings file."""
_LIVE = ("theme", "columns", "views", "shell")
"""The settings of `[dashboard]` that apply at once."""


async def follow_settings(context: DashboardContext, home: FleetScreen, load: Callable[[], Settings]) -> None:
    """Apply each change of the settings file, and tell the user. This runs until it is cancelled.

    `load` reads the file, and `home` is the screen with the table of nodes. A file with an error is reported once, and
    the previous settings stay in use.

    The file is polled, because editors replace it. It is small, and parsing it tells what has changed.
    """
    # `last_loaded` is the result of the last read, which may be an error message. `applied` is always valid settings.
    last_loaded = await asyncio.to_thread(_load_or_explain, load)
    applied = last_loaded if isinstance(last_loaded, Settings) else context.feed.fleet.settings
    while True:
        await wait_for_tick(INTERVAL)
        loaded = await asyncio.to_thread(_load_or_explain, load)
        if loaded == last_loaded:
            continue
        last_loaded = loaded

        try:
            if isinstance(loaded, str):  # report this error message in the same way as an error of `_apply`
                raise GridtuiError(loaded)
            needing_restart = _apply(context, home, applied, loaded)
        except GridtuiError as error:
            context.app.notify(plain(str(error)), title="Settings not reloaded", severity="error", timeout=10)
            continue
        applied = loaded
        message = "restart to apply " + ", ".join(needing_restart) if needing_restart else "applied"
        context.app.notify(message, title="Settings reloaded")


def _load_or_explain(load: Callable[[], Settings]) -> Settings | str:
    """Return the settings, or the error message if they cannot be loaded."""
    try:
        return load()
    except GridtuiError as error:
        return str(error)


def _apply(context: DashboardContext, home: FleetScreen, old: Settings, new: Settings) -> list[str]:
    """Apply the new settings as far as possible. Return the names of the changed settings that need a restart.

    If the new settings are invalid, raise GridtuiError before anything changes.
    """
    app = context.app
    fleet = cast("FleetCore", context.feed.fleet)
    wanted = new.dashboard
    validate_columns(wanted.columns)
    theme = expand_name(wanted.theme)
    if theme not in app.available_themes:
        raise GridtuiError(
            f"dashboard.theme: unknown theme `{wanted.theme}`", hint=suggest(wanted.theme, app.available_themes)
        )
    views = ViewStore(wanted.views, context.storage)  # raises for an invalid view

    handled_sections = ["dashboard"]
    # `set_thresholds` returns False if no monitor runs in this process. The change then needs a restart.
    if new.thresholds != old.thresholds and fleet.live.set_thresholds(new.thresholds):
        handled_sections.append("thresholds")

    live_values = {name: getattr(wanted, name) for name in _LIVE}
    dashboard = replace(fleet.settings.dashboard, **live_values)
    fleet.access.settings = replace(fleet.settings, dashboard=dashboard)  # `fleet.settings` is a read-only view of it
    context.views = views
    if wanted.theme != old.dashboard.theme:
        app.theme = theme
    if wanted.columns != old.dashboard.columns:
        home.views.show_columns(wanted.columns)

    needing_restart = _list_changes(old, new, ignored=handled_sections)
    needing_restart += [f"dashboard.{name}" for name in _list_changes(old.dashboard, wanted, ignored=_LIVE)]
    return needing_restart


def _list_changes(old: Any, new: Any, ignored: Container[str]) -> list[str]:
    """Return the names of the fields in which two dataclass objects differ."""
    names = [field.name for field in fields(old) if field.name not in ignored]
    return [name for name in names if getattr(old, name) != getattr(new, name)]
