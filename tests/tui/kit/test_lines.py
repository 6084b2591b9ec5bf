"""Clicks, headers and incremental painting of lists."""

from __future__ import annotations

import pytest
from textual.app import ComposeResult

from gridtui.tui.kit.lines import Lines
from gridtui.tui.kit.text import StyledText
from gridtui.tui.runs.playbook_grid import TaskGrid
from gridtui.tui.runs.playbook_state import PlaybookRunState

from ..host import Host
from ..screens import screen_text, until

pytestmark = pytest.mark.quick


class Plain(Lines):
    HEADER_LINES = 1

    def parts(self, index: int) -> StyledText:
        return ((f"line {index}", "text"),)

    def heading(self, y: int) -> StyledText:
        return (("head", "header"),)


class Listing(Host):
    CSS = "Lines { height: 1fr; overflow-x: hidden; scrollbar-size-vertical: 1; }"

    def __init__(self, lines: Lines) -> None:
        super().__init__()
        self.lines = lines
        self.chosen = 0

    def compose(self) -> ComposeResult:
        yield self.lines

    def on_mount(self) -> None:
        self.lines.focus()
        if isinstance(self.lines, TaskGrid):
            names = [f"n{number}" for number in range(9)]
            self.lines.set_run(PlaybookRunState(names), names)
        else:
            self.lines.reload_lines(9)

    def on_lines_chosen(self, event: Lines.Chosen) -> None:
        self.chosen += 1


@pytest.mark.parametrize("kind", [Plain, TaskGrid])
async def test_a_click_goes_there_and_the_second_one_chooses(kind: type[Lines]) -> None:
    lines = kind()
    app = Listing(lines)
    async with app.run_test(size=(60, 12)) as pilot:
        await pilot.pause()
        await pilot.click(kind, offset=(4, 3 + lines.HEADER_LINES))
        assert (lines.cursor, app.chosen) == (3, 0)
        await pilot.click(kind, offset=(4, 3 + lines.HEADER_LINES))
        await pilot.pause()
        assert (lines.cursor, app.chosen) == (3, 1)


async def test_the_head_stays_while_lines_are_scrolled() -> None:
    app = Listing(Plain())
    async with app.run_test(size=(60, 5)) as pilot:
        await pilot.pause()
        await pilot.press("G")
        await pilot.pause()
        shown = [app.lines.render_line(y).text.strip() for y in range(5)]
        assert shown == ["head", "line 5", "line 6", "line 7", "▌ line 8"]
        await pilot.click(Plain, offset=(4, 0))
        assert app.lines.cursor == 8
        await pilot.press("pageup")
        assert app.lines.cursor == 5


async def test_background_updates_are_painted_over_several_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes that the user is waiting for are painted in one frame."""
    monkeypatch.setattr(Lines, "LINES_PER_FRAME", 4)
    lines = Plain()
    output = {"word": "line"}
    monkeypatch.setattr(lines, "parts", lambda index: ((f"{output['word']} {index}", "text"),))
    app = Listing(lines)

    def seen() -> int:
        return screen_text(app).count(output["word"])

    async with app.run_test(size=(60, 12)) as pilot:
        await until(pilot, lambda: seen() >= 9)
        output["word"] = "other"
        monkeypatch.setattr("gridtui.tui.kit.lines.FRAME_INTERVAL", 3600)  # the next frame does not come
        lines.update_lines()
        await until(pilot, lambda: seen() >= 4)
        assert seen() == 4
        output["word"] = "third"
        lines.reload_lines(9)
        await until(pilot, lambda: seen() >= 9)
