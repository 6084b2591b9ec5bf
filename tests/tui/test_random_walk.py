"""Random keys, clicks, sizes and failures, starting on each screen. Nothing may crash, hang or break the frame.
Text that is typed at a visible field must arrive there and change no node, even if a question comes up meanwhile.

For other and longer walks: WALK_SEED=7 WALK_STEPS=500 pytest tests/tui/test_random_walk.py
"""

import asyncio
import os
import random

import pytest
from textual import events
from textual.widgets import Input

from gridtui.model import Layer
from gridtui.tui.actions import REGISTRY
from gridtui.tui.page import Page
from gridtui.tui.shells import Shells

from .gallery import SCREEN_CLASSES, gallery_app, gallery_fleet, open_scene
from .hostile import lines
from .screens import list_idle_fields, screen_text, type_text, until
from .spy import record_changes

SEED = os.environ.get("WALK_SEED", "0")
STEPS = int(os.environ.get("WALK_STEPS", "40"))
KEYS = sorted({key for action in REGISTRY for key in action.key.split(",")} - {"ctrl+z"})
SIZES = ((80, 24), (120, 35), (200, 60), (60, 16), (40, 9), (20, 5), (1, 1))
TEXTS = ("exec systemctl", "yum -y update", "nvidia-smi", "ls -R /srv; exit", "rsync -ay a b", "yes", "By Ray")


@pytest.fixture
def _lasting():
    """Overrides the usual fixture: here, notifications are drawn and expire."""


def click(app, x, y, button):
    """Unlike the pilot's click, this takes the way of a terminal's and does not wait."""
    for kind in (events.MouseDown, events.MouseUp):
        app.post_message(kind(None, x, y, 0, 0, button, False, False, False, x, y))


async def type_at_field(rng, app, pilot, changes):
    """Type at the field that the user sees, or else at the command line. Half way through, a question comes up."""
    if isinstance(app.screen, Page) and not isinstance(app.focused, Input) and not list_idle_fields(app):
        await type_text(pilot, ":")
    if not isinstance(app.focused, Input) and not list_idle_fields(app):
        return "no field"
    text = rng.choice(TEXTS)
    cut = rng.randrange(1, len(text))
    changes.clear()
    await type_text(pilot, text[:cut])
    question = asyncio.ensure_future(app.context.prompter.confirm("Upgrade?", []))
    await pilot.pause()
    await type_text(pilot, text[cut:])
    is_answered = question.done()
    question.cancel()
    assert not is_answered
    assert not set(changes) - {"dispatch"}
    assert text in getattr(app.focused, "value", "")
    if rng.random() < 0.7:
        await pilot.press("escape")
    return text, cut


async def take_step(rng, app, pilot, fleet, changes):
    """Return what was done."""
    (kind,) = rng.choices(("own key", "any key", "click", "resize", "time", "text"), (10, 3, 4, 1, 2, 2))
    if kind == "text":
        step = await type_at_field(rng, app, pilot, changes)
    elif kind == "click":
        step = rng.randrange(app.size.width), rng.randrange(app.size.height), rng.choice((1, 1, 1, 3))
        for _ in range(rng.choice((1, 1, 2))):
            click(app, *step)
    elif kind == "resize":
        await pilot.resize_terminal(*(step := rng.choice(SIZES)))
    elif kind == "time":
        step = name, seconds = rng.choice(list(fleet.nodes)), rng.choice((2, 2, 90, 86400, -3600))
        fleet.now += seconds
        fleet.heal(name) if fleet.fakes[name].failed else fleet.fail(name, rng.choice(list(Layer)), "no answer")
        fleet.advance()
    else:
        own = sorted(app.screen.active_bindings.keys() & KEYS) if kind == "own key" else ()
        await pilot.press(step := rng.choice(own or KEYS))
    await pilot.pause()
    return step


@pytest.mark.parametrize("scene", [*SCREEN_CLASSES, "map", "board", "replay", "past", "node-past"])
async def test_walk(scene, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setattr(Shells, "_begin", lambda *_, **__: None)  # they need a terminal
    rng = random.Random(f"{SEED} {scene}")
    fleet = gallery_fleet()
    steps = []
    app = gallery_app(fleet)
    try:
        async with app.run_test(size=SIZES[1], notifications=True) as pilot:
            await open_scene(app, pilot, scene)
            changes = record_changes(fleet)
            with monkeypatch.context() as patch:
                patch.setattr(app, "exit", lambda *_, **__: None)
                while len(steps) < STEPS:
                    steps.append(await take_step(rng, app, pilot, fleet, changes))
                    assert app.failure is None
                await pilot.resize_terminal(100, 30)
                await until(pilot, lambda: len(screen_text(app).splitlines()) == 30)
                assert not lines([" " * 100, *screen_text(app).splitlines()])
    finally:
        print(steps)  # noqa: T201 - shown on a failure
    assert app.failure is None
