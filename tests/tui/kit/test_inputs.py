"""Every `/` prompt behaves the same: history, completion, Esc, and a colon as text."""

from __future__ import annotations

import pytest
from textual import events
from textual.pilot import Pilot

from gridtui.tui.app import Dashboard
from gridtui.tui.jobs.job_list import complete_filter, filter_suggestions
from gridtui.tui.jobs.screen import JobsScreen
from gridtui.tui.kit.inputs import Candidates, CompletingInput

from ..gallery import gallery_app, gallery_fleet, open_scene
from ..screens import until

BOXES = ["fleet", "jobs", "exec-diff", "job", "help", "node-processes"]
"""Scenes with a `/` prompt."""


def box(app: Dashboard) -> CompletingInput:
    assert isinstance(app.focused, CompletingInput)
    return app.focused


async def slash(app: Dashboard, pilot: Pilot[int]) -> None:
    await pilot.press("slash")
    await until(pilot, lambda: isinstance(app.focused, CompletingInput))


@pytest.mark.parametrize("scene", BOXES)
async def test_input_history(scene: str) -> None:
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        screen = app.screen
        for words in ("web", "gpu"):
            await slash(app, pilot)
            box(app).value = ""
            await pilot.press(*words, "enter")
            await until(pilot, lambda: not isinstance(app.focused, CompletingInput))
        await slash(app, pilot)
        for key in "ctrl+u", "up":
            await pilot.press(key)
        await until(pilot, lambda: box(app).value == "gpu")
        await pilot.press("up")
        await until(pilot, lambda: box(app).value == "web")
        await pilot.press("down", "down", "colon", "question_mark")
        await until(pilot, lambda: box(app).value == ":?")
        await pilot.press("escape")
        await until(pilot, lambda: not isinstance(app.focused, CompletingInput))
        assert app.screen is screen


async def test_output_searches_are_not_stored() -> None:
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, "exec-diff")
        await slash(app, pilot)
        await pilot.press(*"hunter2", "enter")
        await until(pilot, lambda: app.context.storage.history("search").lines == ["hunter2"])
        assert "hunter2" not in str(app.context.storage.get("typed"))


async def test_jobs_words_are_completed() -> None:
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, "jobs")
        await slash(app, pilot)
        await pilot.press(*"fai")
        await until(pilot, lambda: [one.word for one in app.screen.query_one(Candidates).completions] == ["failed"])
        await pilot.press("tab", "space", *"ad", "tab", "enter")
        await until(pilot, lambda: isinstance(app.screen, JobsScreen) and app.screen.subview == "failed ada")


@pytest.mark.slow
def test_job_completions_can_be_typed() -> None:
    fleet = gallery_fleet()
    words = dict(filter_suggestions(fleet.jobs))
    assert {"running", "failed", "ada", "render"} <= set(words)
    assert all(" " not in word and word.isprintable() for word in words)


@pytest.mark.parametrize(
    ("line", "texts"),
    [
        ("", ["ada", "lost", "adam"]),
        ("ad", ["ada", "adam"]),
        ("lost a", ["lost ada", "lost adam"]),
        ("ada ad", ["ada adam"]),
        ("nothing ", ["nothing ada", "nothing lost", "nothing adam"]),
        ("zz", []),
    ],
)
def test_the_last_word_is_completed(line: str, texts: list[str]) -> None:
    words = [("ada", ""), ("lost", ""), ("adam", "")]
    assert [offer.text for offer in complete_filter(line, words)] == texts


@pytest.mark.parametrize("scene", BOXES)
async def test_a_burst_of_keys_reaches_the_prompt(scene: str) -> None:
    """A slow link delivers all keys at once."""
    app = gallery_app(gallery_fleet())
    async with app.run_test(size=(120, 40)) as pilot:
        await open_scene(app, pilot, scene)
        screen = app.screen
        for key in ["slash", *"web", "enter", "slash", *"q", "escape", "down"]:
            app.post_message(events.Key(key, {"slash": "/"}.get(key, key if len(key) == 1 else None)))
        kind = {"fleet": "filter", "jobs": "jobs", "help": "help", "node-processes": "narrow"}.get(scene, "search")
        await until(
            pilot,
            lambda: app.context.storage.history(kind).lines == ["web"] and not isinstance(app.focused, CompletingInput),
        )
        await pilot.pause()
        assert app.screen is screen and app.failure is None
