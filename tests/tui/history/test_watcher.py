"""The dashboard of a laptop whose team has a watcher."""

import pytest

from gridtui.events import VerdictChanged
from gridtui.monitor.recorder.schema import DAY
from gridtui.tui.history.time_view import RANGES

from ...monitor.team.histories import FakeLink, build_verdict, connect, record
from ..fakes.fleet import START, FakeFleet
from ..screens import make_dashboard, screen_text, until, wait_for_start
from .test_time import read_bar


@pytest.fixture
def link(tmp_path):
    """A watcher that has seen db01 down for half of the last two hours."""
    change = VerdictChanged(START - 3600, "db01", build_verdict("db01", 1, False), build_verdict("db01", 2, True))
    record(tmp_path / "a.db", START - 7200, START, list(FakeFleet(3).nodes), cpu=10, events=[change])
    return FakeLink(tmp_path / "a.db")


def make_laptop(link):
    fleet = FakeFleet(3)
    fleet.team_history = connect(link, fleet.nodes)
    return make_dashboard(fleet)


async def test_a_page_paints_before_the_answer_and_does_not_ask_again(link):
    link.may_answer.clear()
    app = make_laptop(link)
    async with app.run_test(size=(160, 40)) as pilot:
        await wait_for_start(app, pilot)
        app.context.time_view.seconds = RANGES["24h"]
        app.navigator.open_node("db01")
        await until(pilot, lambda: "Cores" in screen_text(app) and "loading from mon1" in read_bar(app))
        link.may_answer.set()
        await until(pilot, lambda: "24 hours  up 50" in read_bar(app))

        plots = app.screen.plots
        timeline = plots.timeline
        plots._refresh_at = 0.0
        plots.update()
        await until(pilot, lambda: plots.timeline is not timeline)
        assert [request["nodes"] for request in link.requests].count(["db01"]) == 1


async def test_a_watcher_that_is_down_is_named(link):
    link.is_down = True
    app = make_laptop(link)
    async with app.run_test(size=(160, 40)) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("minus")
        await until(pilot, lambda: "1 hour  no history from mon1: it does not answer in time" in read_bar(app))


@pytest.mark.parametrize(
    ("is_down", "line"),
    [
        (False, "db01 seen down for 1 h; 1 alert on db01; nobody watched for 22 h"),
        (True, "this machine did not watch; no history from mon1"),
    ],
)
async def test_the_line_about_an_absence(link, is_down, line):
    link.is_down = is_down
    app = make_laptop(link)
    async with app.run_test(size=(160, 40)) as pilot:
        await wait_for_start(app, pilot)
        app.context.storage.put("seen", {app.context.absence._key: START - DAY})
        app.run_worker(app.context.absence.follow(), group="absence", exclusive=True)
        await until(pilot, lambda: line in screen_text(app))
        app.context.absence.save()
        is_told_again = app.context.storage.get("seen")[app.context.absence._key] == START - DAY
        assert is_told_again is is_down
