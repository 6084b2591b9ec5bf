"""The format of saved views, and their dialog."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import SettingsError, UsageError
from gridtui.settings import DashboardSettings, Settings, load
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.columns import BY_NAME, SORTS
from gridtui.tui.fleet.dialogs import ViewLines, ViewsScreen
from gridtui.tui.fleet.metrics import BY_NAME as METRICS
from gridtui.tui.fleet.views import LAYOUTS, SavedView, ViewStore, dump_view, parse_view
from gridtui.tui.kit.storage import DashboardStorage

from ..fakes.fleet import FakeFleet, mixed_fleet
from ..screens import WIDE, make_dashboard, notifications, screen_text, table, until, wait_for_start

VIEWS = st.builds(
    SavedView,
    filter=st.text(max_size=20),
    sort=st.sampled_from(SORTS),
    descending=st.booleans(),
    group=st.sampled_from(("", "group", "state", "label:site")),
    folded=st.lists(st.text(max_size=10), max_size=3).map(tuple),
    columns=st.lists(st.sampled_from(list(BY_NAME)), max_size=4, unique=True).map(tuple),
    look=st.sampled_from(LAYOUTS),
    metric=st.sampled_from(("", *METRICS)),
)


@given(VIEWS)
def test_views_round_trip(view: SavedView) -> None:
    assert parse_view(dump_view(view), "x") == view


@pytest.mark.slow
@given(
    st.recursive(st.none() | st.booleans() | st.integers() | st.text(max_size=5), lambda one: st.lists(one, max_size=3))
    | st.dictionaries(
        st.sampled_from(("filter", "sort", "columns", "folded", "look", "x")),
        st.none() | st.integers() | st.text(max_size=5) | st.lists(st.text(max_size=5), max_size=2),
    )
)
def test_anything_else_is_a_settings_error(document: object) -> None:
    try:
        view = parse_view(document, "x")
    except SettingsError:
        return
    assert dump_view(view) == {key: (tuple(v) if isinstance(v, list) else v) for key, v in dump_view(view).items()}


@pytest.mark.parametrize(
    ("document", "words"),
    [
        ({"sort": "cpuu"}, "dashboard.views.x.sort: unknown value `cpuu`; did you mean `cpu`?"),
        ({"sorted": "cpu"}, "dashboard.views.x.sorted: unknown setting; did you mean `sort`?"),
        ({"columns": "cpu"}, "dashboard.views.x.columns must be a list of strings"),
        ({"descending": "yes"}, "dashboard.views.x.descending must be true or false"),
        ({"look": "heat"}, "dashboard.views.x.look: unknown value `heat`; use one of table, map, board"),
        ("cpu", "dashboard.views.x must be a table"),
    ],
)
def test_bad_views_in_the_settings(document: object, words: str) -> None:
    with pytest.raises(SettingsError) as caught:
        Dashboard(FakeFleet(1, settings=Settings(dashboard=DashboardSettings(views={"x": document}))))
    assert str(caught.value) == words


def test_a_view_in_the_settings_file(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_text('[dashboard.views.hot]\nfilter = "load>4"\nsort = "cpu"\ndescending = true\nlook = "map"\n')
    views = ViewStore(load(path).dashboard.views, DashboardStorage())
    assert views.find("hot") == SavedView(filter="load>4", sort="cpu", descending=True, look="map")
    assert views.is_configured("hot")
    with pytest.raises(UsageError, match="did you mean `hot`"):
        views.find("hott")


async def test_saved_views_override_settings_and_invalid_ones_are_skipped() -> None:
    storage = DashboardStorage()
    documents: dict[str, Any] = {"hot": {"sort": "mem"}, "broken": {"sort": 1}, "a b": {}, "": {}, "worse": "x"}
    storage.put("views", documents)
    views = ViewStore({"hot": {"sort": "cpu"}, "cold": {}}, storage)
    assert views.all() == {"cold": SavedView(), "hot": SavedView(sort="mem")}
    views.delete("hot")
    assert views.find("hot").sort == "cpu"
    for name, match in (("hot", "from the settings file"), ("none", "unknown view")):
        with pytest.raises(UsageError, match=match):
            views.delete(name)
    assert set(storage.get("views")) == {"broken", "a b", "", "worse"}  # it may be another version's
    await storage.close()


@pytest.mark.parametrize("name", ["", "a b", "x" * 41, "a\x1bb", "tab\t"])
def test_a_name_is_one_word(name: str) -> None:
    with pytest.raises(UsageError, match="invalid view name"):
        ViewStore({}, DashboardStorage()).save(name, SavedView())


def lines(app: Dashboard) -> ViewLines:
    return app.screen.query_one(ViewLines)


async def opened(app: Dashboard, pilot: Any) -> None:
    await pilot.press("V")
    await until(pilot, lambda: isinstance(app.screen, ViewsScreen) and "Views" in screen_text(app))


@pytest.mark.quick
async def test_a_saved_view_opens_in_the_next_session() -> None:
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await opened(app, pilot)
        assert "no saved views" in screen_text(app)
        await pilot.press("enter", "d", "escape")
        screen = app.fleet_screen
        screen.filter.command_filter("@web")
        screen.nodes.command_sort("cpu")
        screen.nodes.command_group("state")
        screen.views.command_columns("state,name,cpu")
        table(app).seek_group("state/up")
        await pilot.press("z", "2", "m")
        wanted = screen.views.view
        await opened(app, pilot)
        await pilot.press("s", *"mine", "enter")
        assert lines(app).selected == "mine"
        await until(pilot, lambda: "saved mine" in screen_text(app))
        await pilot.press("escape")
        screen.views.command_save("other")
        await until(pilot, lambda: "saved view other" in notifications(app))
    app = make_dashboard()
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.reset_columns()
        await opened(app, pilot)
        await pilot.press("enter")
        assert app.screen is app.fleet_screen
        assert app.fleet_screen.views.view == wanted
        assert app.fleet_screen.nodes.layout == "map"
        assert 0 < len(app.fleet_screen.nodes.shown) < len(app.context.fleet.nodes)
        assert app.focused is app.fleet_screen.nodes.body
        app.fleet_screen.views.show_view(SavedView())
        assert app.fleet_screen.views.view == SavedView()
        app.fleet_screen.views.command_view("other")
        assert app.fleet_screen.views.view == wanted
        with pytest.raises(UsageError):
            app.fleet_screen.views.command_view("none")


@pytest.mark.quick
async def test_deleting_needs_two_presses() -> None:
    settings = Settings(dashboard=DashboardSettings(views={"zz": {"sort": "cpu"}}))
    app = make_dashboard(FakeFleet(4, settings=settings))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.command_save("aa")
        await opened(app, pilot)
        assert "(settings)" in screen_text(app)
        await pilot.press("d")
        await until(pilot, lambda: "Del again to delete aa" in screen_text(app))
        await pilot.press("down", "up", "d")
        assert set(app.context.views.all()) == {"aa", "zz"}  # moving the cursor reset the confirmation
        await pilot.press("d")
        assert set(app.context.views.all()) == {"zz"}
        await pilot.press("d", "delete")
        await until(pilot, lambda: "remove it from the settings file" in screen_text(app))


async def test_invalid_names_are_reported() -> None:
    app = make_dashboard()
    async with app.run_test(size=(80, 24)) as pilot:
        await wait_for_start(app, pilot)
        await opened(app, pilot)
        await pilot.press("s", *"a b", "enter")
        await until(pilot, lambda: "invalid view name" in screen_text(app))
        await pilot.press("escape")
        await pilot.pause()
        assert "ViewsScreen" in repr(app.screen)
        assert app.context.views.all() == {}
        await pilot.press("escape")
        assert app.screen is app.fleet_screen


async def test_missing_groups_are_skipped_with_a_warning() -> None:
    app = make_dashboard(mixed_fleet(9, ticks=1))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.show_view(
            SavedView(filter="@gone", group="label:gone", folded=("group/gone",), sort="name")
        )
        assert len(app.fleet_screen.nodes.shown) == len(app.context.fleet.nodes)
        assert app.fleet_screen.nodes.grouping == ""
        await until(pilot, lambda: len(notifications(app)) == 2)
        assert [words.split(":")[0] for words in notifications(app)] == [
            "cannot apply the view's filter",
            "cannot apply the view's grouping",
        ]


@pytest.mark.parametrize("size", [(20, 5), (40, 10), (200, 60)])
async def test_at_any_size(size: tuple[int, int]) -> None:
    app = make_dashboard()
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        app.fleet_screen.views.command_save("mine")
        await pilot.press("V")
        await until(pilot, lambda: "mine" in screen_text(app))
        await pilot.press("s", *"2", "enter", "enter")
        assert app.screen is app.fleet_screen
