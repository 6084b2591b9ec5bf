"""What all pages share: action menu, clipboard, forms, tables, key bar and theme."""

import random

import pytest

from gridtui.errors import UsageError
from gridtui.settings import DashboardSettings, Settings
from gridtui.tui.kit import clipboard, themes
from gridtui.tui.kit.completion import complete_path
from gridtui.tui.kit.forms import FormField, FormScreen, MenuLines, MenuScreen
from gridtui.tui.kit.table import GAP, TableColumn, fit_columns
from gridtui.tui.services.screen import ServicesScreen

from .fakes.fleet import FakeFleet
from .gallery import open_scene
from .host import StyledHost
from .screens import make_dashboard, notices, screen_text, table, until, wait_for_start
from .spy import read_only


async def test_a_right_click_selects_a_row_and_lists_its_actions():
    app = make_dashboard(fleet := FakeFleet(5))
    async with app.run_test(size=(120, 40)) as pilot:
        await wait_for_start(app, pilot)
        name = table(app).names[2]
        for marked in ([name], []):  # the second click is on the selected row, and must not open it
            await pilot.click(table(app), (20, 2 + table(app).HEADER_LINES), button=3)
            await until(pilot, lambda: isinstance(app.screen, MenuScreen))
            labels = [entry.label for entry in app.screen.entries]
            assert ("exec" in labels) == bool(marked)
            await pilot.click(MenuLines, (12, labels.index("mark")))
            await until(pilot, lambda marked=marked: app.context.marks.targets(()) == marked)
            assert app.screen is app.fleet_screen
            read_only(fleet)
            table(app).move_cursor(2)


async def test_a_menu_acts_only_on_the_node_in_its_title():
    app = make_dashboard(fleet := FakeFleet(5))
    fleet.advance()
    async with app.run_test(size=(120, 40)) as pilot:
        await wait_for_start(app, pilot)
        name = table(app).node
        await pilot.press("X", "S")
        await until(pilot, lambda: isinstance(app.screen, ServicesScreen))
        assert app.screen.nodes == (name,)
        await pilot.press("escape", "X")
        table(app).move_cursor(3)  # as if the node had left the filter
        await pilot.press("x")
        await until(pilot, lambda: "the selected row has changed" in notices(app))
        assert app.screen is app.fleet_screen


async def test_rows_and_cells_are_copied_in_full():
    app = make_dashboard(fleet := FakeFleet(3))
    async with app.run_test(size=(40, 20)) as pilot:
        await open_scene(app, pilot, "forwards")
        await pilot.press("slash", *"refused", "enter", "y")
        await until(pilot, lambda: app.clipboard)
        forward = fleet.forwards[1]
        assert app.clipboard.split("\t")[1:] == [forward.address, forward.node, "[::1]:80", *"000", forward.error]
        await pilot.press("X", "Y", "2")
        await until(pilot, lambda: app.clipboard == "http://127.0.0.1:40123/")
        await clipboard.copy(app, "output", "a\tb\n\x1b[201~\r\u202ec")
        await clipboard.copy(app, "output", "é" * clipboard.MAX_BYTES)
        await until(pilot, lambda: "cannot copy the output: larger than 512 KiB" in notices(app))
        assert app.clipboard == "a\tb\n[201~c"


async def test_the_key_bar_lists_only_keys_that_work():
    app = make_dashboard(FakeFleet(3))

    def bar():
        return screen_text(app).splitlines()[-1]

    async with app.run_test() as pilot:
        await open_scene(app, pilot, "forwards")
        assert "Del stop" in bar()
        await pilot.press("slash")
        await until(pilot, lambda: bar().strip() == "Esc back")
        await pilot.press("escape", "d")
        await until(pilot, lambda: "This disconnects 2 clients" in screen_text(app))
        await pilot.press("y", "d")
        await until(pilot, lambda: "no forwards" in screen_text(app))
        assert "n add" in bar()
        assert "Del stop" not in bar()


@pytest.mark.quick
async def test_a_form_completes_and_keeps_its_text_after_an_error(tmp_path):
    (tmp_path / "some directory").mkdir()
    app = StyledHost()
    answers = []

    async def submit(values):
        if values["level"] == "low":
            raise UsageError("too [b]low")

    fields = (
        FormField("path", f"{tmp_path}/s", complete=complete_path),
        FormField("level", "low", choices=("low", "high")),
    )
    async with app.run_test() as pilot:
        await app.push_screen(FormScreen("Title", fields, submit), answers.append)
        await pilot.press("o", "tab", "tab", "enter")
        await until(pilot, lambda: "too [b]low" in screen_text(app))
        await pilot.press("x", "enter")
        await until(pilot, lambda: "invalid level `x`; use one of low, high" in screen_text(app))
        await pilot.press("right", "right", "enter")
        await until(pilot, lambda: answers)
    assert answers == [{"path": f"{tmp_path}/some directory/", "level": "high"}]


async def test_the_theme_is_remembered_until_the_setting_changes():
    for configured, expected in ((themes.DEFAULT, themes.DEFAULT), (themes.DEFAULT, themes.CYCLE[1]), ("nord", "nord")):
        app = make_dashboard(FakeFleet(1, settings=Settings(dashboard=DashboardSettings(theme=configured))))
        async with app.run_test() as pilot:
            assert app.theme == expected
            await pilot.press("t")
            await until(pilot, lambda app=app, expected=expected: app.theme != expected)


async def test_our_themes_have_short_names():
    app = make_dashboard(FakeFleet(1, settings=Settings(dashboard=DashboardSettings(theme="safe"))))
    async with app.run_test() as pilot:
        assert app.theme == "gridtui-safe"
        for name in ("light", "dark", "contrast", "safe", "mono"):
            await pilot.press("colon", *f"theme {name}", "enter")
            await until(pilot, lambda name=name: app.theme == f"gridtui-{name}")


@pytest.mark.parametrize(
    ("text", "shown"), [("abcd", "abcd"), ("abcde", "abc…"), ("abcd  ", "abcd"), ("日本語", "日 …")]
)
def test_truncated_lines_end_in_an_ellipsis(text, shown):
    assert themes.strip([(text, "text")], themes.Palette("test", {}), 4).text == shown


def test_columns_are_truncated_only_when_the_line_is_full():
    rng = random.Random(18)
    for _ in range(300):
        wanted, cells = [rng.randint(1, 80) for _ in range(rng.randint(1, 8))], rng.randint(16, 240)
        widths = fit_columns([TableColumn("", str, optional=at > 0) for at in range(len(wanted))], wanted, cells)
        used = sum(one + GAP for one in widths if one) - GAP
        assert widths[0] and used <= cells
        assert used == cells or all(one in (0, need) for one, need in zip(widths, wanted, strict=True))
