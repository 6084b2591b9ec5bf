"""The mouse on a widget that disappears. The screen's layout still contains it until the next frame."""

import pytest
from textual.events import MouseDown, MouseMove, MouseUp
from textual.widgets import Static

from ..host import Host
from ..screens import until

EVENTS = {"down": MouseDown, "move": MouseMove, "up": MouseUp}


class Prose(Host):
    def compose(self):
        yield Static("text that can be selected")


@pytest.mark.quick
@pytest.mark.parametrize("steps", ["down up down up", "expire down up", "down expire move up"])
async def test_the_mouse_on_a_toast_that_disappears(steps):
    app = Prose()
    async with app.run_test(notifications=True) as pilot:
        app.notify("copied to the clipboard")
        await until(pilot, lambda: any(toast.region for toast in app.query("Toast")))
        toast = app.query_one("Toast")
        x, y = toast.content_region.offset
        for step in steps.split():
            if step == "expire":
                await toast.parent.remove()
            else:
                x += step == "move"
                await app.on_event(EVENTS[step](None, x, y, 0, 0, 1, False, False, False))
        await until(pilot, lambda: not (app.query("Toast") or app._queued))
        await pilot.double_click(Static)
        assert app.screen.get_selected_text() == "text that can be selected"
