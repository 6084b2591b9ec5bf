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

if TYPE_CHECKING:
    from ..fleet.core import FleetCore

INTERVAL = 2.0
_LIVE = ("theme", "columns", "views", "shell")
"""The settings of `[dashboard]` that apply at once."""


async def follow_settings(context: DashboardContext, home: FleetScreen, load: Callable[[], Settings]) -> None:
    """Poll, because editors replace the file. It is small, and parsing it tells what has changed."""
    seen: Settings | str = await asyncio.to_thread(_try, load)
    applied = seen if isinstance(seen, Settings) else context.feed.fleet.settings
    while True:
        await wait_for_tick(INTERVAL)
        loaded = await asyncio.to_thread(_try, load)
        if loaded == seen:
            continue
        seen = loaded
        try:
            if isinstance(loaded, str):
                raise GridtuiError(loaded)
            waiting = _apply(context, home, applied, loaded)
            applied = loaded
        except GridtuiError as error:
            context.app.notify(plain(str(error)), title="Settings not reloaded", severity="error", timeout=10)
        else:
            context.app.notify(
                f"restart to apply {', '.join(waiting)}" if waiting else "applied", title="Settings reloaded"
            )


def _try(load: Callable[[], Settings]) -> Settings | str:
    try:
        return load()
    except GridtuiError as error:
        return str(error)


def _apply(context: DashboardContext, home: FleetScreen, old: Settings, new: Settings) -> list[str]:
    """Return the changed settings that need a restart. Raises GridtuiError before anything changes."""
    app = context.app
    fleet = cast("FleetCore", context.feed.fleet)
    wanted = new.dashboard
    validate_columns(wanted.columns)
    if wanted.theme not in app.available_themes:
        raise GridtuiError(
            f"dashboard.theme: unknown theme `{wanted.theme}`", hint=suggest(wanted.theme, app.available_themes)
        )
    views = ViewStore(wanted.views, context.storage)
    live = ["dashboard"]
    if new.thresholds != old.thresholds and fleet.live.set_thresholds(new.thresholds):
        live.append("thresholds")
    own = replace(fleet.settings.dashboard, **{name: getattr(wanted, name) for name in _LIVE})
    fleet.access.settings = replace(fleet.settings, dashboard=own)
    context.views = views
    if wanted.theme != old.dashboard.theme:
        app.theme = wanted.theme
    if wanted.columns != old.dashboard.columns:
        home.views.show_columns(wanted.columns)
    return _list_changes(old, new, live) + [f"dashboard.{name}" for name in _list_changes(old.dashboard, wanted, _LIVE)]


def _list_changes(old: Any, new: Any, ignored: Container[str]) -> list[str]:
    return [
        field.name
        for field in fields(old)
        if field.name not in ignored and getattr(old, field.name) != getattr(new, field.name)
    ]
