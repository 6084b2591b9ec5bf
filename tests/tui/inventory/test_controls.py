"""Reloading and editing the inventory in the dashboard."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from gridtui.inventory import reload
from gridtui.tui.inventory.dialogs import PatchScreen
from gridtui.tui.kit.forms import FormScreen

from ..fakes.inventory import fleet_from_file
from ..screens import make_dashboard, notices, screen_text, table, until, wait_for_start

HOSTS = "[web]\na  # first\nr[1:2]\n"


async def test_add_edit_remove_and_undo(tmp_path: Path) -> None:
    app = make_dashboard(fleet_from_file(path := tmp_path / "hosts", HOSTS))
    async with app.run_test(size=(80, 24)) as pilot:

        async def step(keys: Sequence[str], expected: str) -> None:
            await pilot.press(*keys)
            await until(pilot, lambda: expected in screen_text(app) + notices(app))

        await wait_for_start(app, pilot)
        await step("E", "Edit a")
        await step(["down", "x", "enter"], "+ a ansible_host=x  # first")
        await step("n", "Jump host")
        assert isinstance(app.screen, FormScreen) and app.screen.values["Address"] == "x" and path.read_text() == HOSTS
        await step(["enter"], "Edit a?")
        await step("y", "changed a")
        edited = path.read_text()
        await step(["delete"], "Remove a?")
        await step("y", "removed a")
        await step(["ctrl+u"], "Undo: remove a?")
        await step("y", "added a")
        assert path.read_text() == edited
        await step("n", "Add a node")
        await step("a", "a is already in the inventory")
        await step(["b", "enter"], "Add ab?")
        assert isinstance(app.screen, PatchScreen)
        await step("y", "added ab")
        assert "ab" in table(app).names
        await step("A", "inventory: add ab")


@pytest.mark.quick
async def test_files_are_followed_and_errors_lead_to_the_editor(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reload, "POLL_INTERVAL", 0.02)
    monkeypatch.setenv("VISUAL", "vim")
    app = make_dashboard(fleet_from_file(path := tmp_path / "hosts", HOSTS))
    opened = []

    async def edit(argv: Sequence[str]) -> int:
        opened.append(argv[-2:])
        path.write_text("r[1:3]\n")
        return 0

    monkeypatch.setattr(app.context.shells, "run_foreground", edit)
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        app.context.marks.set(["a", "r1"])
        with path.open("a") as file:
            file.write("b c\n")
        await until(pilot, lambda: "invalid hosts:4" in screen_text(app))
        assert "`c` is not `name=value`" in notices(app) and "a" in table(app).names
        await pilot.press("ctrl+e")
        await until(pilot, lambda: not app.inventory._editing and "invalid" not in screen_text(app))
        assert list(table(app).names) == ["r1", "r2", "r3"] and len(app.context.marks) == 1
        await pilot.press("delete")
        await until(pilot, lambda: "r1 is part of the range r[1:3]" in screen_text(app))
        await pilot.press("y")
        await until(pilot, lambda: opened == [["+4", str(path)], ["+1", str(path)]])
