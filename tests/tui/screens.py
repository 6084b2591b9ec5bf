"""Shared code of Pilot tests: create the app, wait for conditions and read the screen."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from typing import Any

from rich.cells import cell_len
from textual import events
from textual.app import App
from textual.geometry import Offset
from textual.keys import _character_to_key
from textual.pilot import Pilot
from textual.widgets import Input

from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.table import FleetTable
from gridtui.tui.help_screen import HelpScreen
from tests.waiting import async_until

from .fakes.fleet import FakeFleet, mixed_fleet

WIDE = (160, 50)
ROUNDS = 20
"""The most pauses to wait for painting; a constantly changing screen never settles."""


def make_dashboard(fleet: FakeFleet | None = None, banner: str = "") -> Dashboard:
    """The dashboard over `fleet`, with the fleet's clock."""
    fleet = fleet or mixed_fleet(20, ticks=4)
    return Dashboard(fleet, banner, clock=lambda: fleet.now)


async def until(pilot: Pilot[Any] | None, what: Callable[[], object]) -> None:
    """Wait for a condition and the following repaint.

    On timeout, fail with the condition's source and the screen's text.
    """

    async def look() -> bool:
        if what():
            return True
        if pilot:
            await pilot.pause()
        return bool(what())

    def explain() -> str:
        return f"{inspect.getsource(what).strip()}\n{screen_text(pilot.app) if pilot else ''}"

    await async_until(look, explain)
    for _ in range(ROUNDS):
        if not pilot or not busy(pilot.app):
            return
        await pilot.pause()


def busy(app: App[Any]) -> bool:
    """Whether messages, layouts or repaints are pending."""
    if not app.is_running or not app.screen_stack:
        return False
    screen = app.screen
    pumps = (app, screen, *screen.walk_children())
    unpainted = screen._layout_required or screen._repaint_required or screen._dirty_widgets or not screen.size
    plots = getattr(screen, "plots", None)
    return bool(unpainted or (plots and plots.is_loading)) or any(pump.message_queue_size for pump in pumps)


async def type_text(pilot: Pilot[Any], text: str) -> None:
    """Send text in one piece, as a terminal does for a fast typist, and wait until it has taken effect."""
    app = pilot.app
    for character in text:
        key = events.Key("enter", "\r") if character == "\n" else events.Key(_character_to_key(character), character)
        key.set_sender(app)
        app.post_message(key)
    await pilot.pause()
    await until(pilot, lambda: not (app.message_queue_size or app._queued or app._settling))


def find_button(app: App[Any], label: str) -> tuple[str, tuple[int, int]] | None:
    """Return the key that the screen shows before a label, and the label's position. The lowest one counts."""
    pattern = re.compile(rf"(?:^|[ │▌])([^\s│▌]+) +({re.escape(label)})(?: |$)")
    for y, line in reversed(list(enumerate(screen_text(app).splitlines()))):
        if match := pattern.search(line):
            return match[1], (cell_len(line[: match.start(2)]), y)
    return None


async def use_button(pilot: Pilot[Any], label: str, *, with_mouse: bool = True) -> None:
    """Wait until the screen shows a key with this label. Then click the label, or press that key."""
    await until(pilot, lambda: find_button(pilot.app, label))
    key, position = find_button(pilot.app, label)
    if with_mouse:
        widget, region = pilot.app.get_widget_at(*position)
        await pilot.click(widget, Offset(*position) - region.offset)
    else:
        await pilot.press(key if len(key) == 1 else {"Esc": "escape"}.get(key, key.lower()))


def list_idle_fields(app: App[Any]) -> list[Input]:
    """The fields that invite typing although keys are shortcuts.

    The help keeps its search in view; it changes nothing.
    """
    if isinstance(app.focused, Input) or isinstance(app.screen, HelpScreen):
        return []
    return [widget for widget in app.screen._compositor.visible_widgets if isinstance(widget, Input)]


def table(app: Dashboard) -> FleetTable:
    """The fleet's table."""
    return app.fleet_screen.query_one(FleetTable)


def screen_text(app: App[Any]) -> str:
    lines = app.screen._compositor.render_strips()
    return "\n".join(strip.text for strip in lines)


async def wait_for_start(app: Dashboard, pilot: Pilot[int]) -> None:
    """Wait until the fleet has started and is shown."""
    await until(pilot, lambda: getattr(app.context.fleet, "started", True))
    await until(pilot, lambda: table(app).names)
    await pilot.pause()


def notifications(app: Dashboard) -> list[str]:
    """The notification texts, oldest first. Tests do not draw toasts."""
    return [one.message for one in app._notifications]


def notices(app: Dashboard) -> str:
    """The same as one text."""
    return "\n".join(notifications(app))
