"""Zooming, panning and pointing at plots, and the line after an absence."""

import random
from contextlib import asynccontextmanager

import pytest

from gridtui.events import NodeRebooted
from gridtui.model import Layer
from gridtui.monitor.history import Presence
from gridtui.monitor.recorder.timeline import read_timeline
from gridtui.monitor.timeline import Mark, MarkKind, NodeTimeline, Period, Timeline, Window
from gridtui.tui.history.absence import KEEP_RECORDING, describe_absence
from gridtui.tui.history.time_view import RANGE_LABELS, RANGES, TimeView
from gridtui.tui.history.watcher import MissedTime
from gridtui.tui.kit.plot import Plot
from gridtui.tui.kit.text import total_width

from ..fakes.fleet import START, FakeFleet
from ..fakes.recording import OUTAGE, recording
from ..gallery import SCENES, gallery_fleet
from ..screens import make_dashboard, screen_text, until, wait_for_start


@pytest.mark.parametrize("seed", range(10))
def test_the_cursor_stays_in_view_and_out_of_the_future(seed):
    rng = random.Random(seed)
    view = TimeView()
    now = START
    for _ in range(200):
        now += rng.choice((0, 2, 4000))
        match rng.randrange(4):
            case 0:
                view.zoom(rng.choice(list(RANGES.values())), now)
            case 1:
                view.pan(rng.choice((-1, 1)), now)
            case 2:
                view.point_at((view.cursor or now) + rng.uniform(-1, 1) * view.seconds, now)
            case 3 if rng.random() < 0.2:
                view.resume()
        if view.follows_data:
            view.fit_to_data(now - 10, now)
        assert view.until is None or view.until <= now
        assert view.cursor is None or view.until - view.shown_seconds <= view.cursor <= view.until


@asynccontextmanager
async def show_recorded(tmp_path, fleet=None):
    fleet = fleet or FakeFleet(3)
    fleet.advance(5)
    fleet.recording = recording(tmp_path / "a.db", fleet.nodes)
    app = make_dashboard(fleet)
    async with app.run_test(size=(160, 40)) as pilot:
        await wait_for_start(app, pilot)
        yield app, pilot


def read_bar(app):
    return app.screen.plots.bar.render_line(0).text if app.screen.plots.bar.display else ""


@pytest.mark.parametrize("scene", ["fleet", "node", "board", "compare", "gpus"])
async def test_one_key_zooms_all_plots_of_a_screen(scene, tmp_path):
    async with show_recorded(tmp_path, gallery_fleet()) as (app, pilot):
        await SCENES[scene](app, pilot)
        for seconds, label in list(RANGE_LABELS.items())[1:]:
            await pilot.press("minus")
            await until(pilot, lambda label=label: label in read_bar(app))
            window = app.screen.plots.timeline.window
            assert window.until - window.since == pytest.approx(seconds)
            windows = {plot._axis.window for plot in app.screen.query(Plot) if plot.region}
            assert windows == (set() if scene == "board" else {window})
        await pilot.press("plus", "left_curly_bracket")
        await until(pilot, lambda: "7 days  until Fri Sep 18" in read_bar(app))
        await pilot.press("right_curly_bracket")
        await until(pilot, lambda: "until" not in read_bar(app))


async def test_the_cursor_reads_values_and_opens_the_logs_and_the_replay(tmp_path):
    async with show_recorded(tmp_path) as (app, pilot):
        app.navigator.open_node("db01")
        await pilot.press("colon", *"zoom 1h", "enter")
        await until(pilot, lambda: "up 89.9%  watched 83%  × down  · nobody watched" in read_bar(app))
        assert "nobody watched: run gridtui watch --install  ! alert" in read_bar(app)
        await pilot.press("left_parenthesis")
        await until(pilot, lambda: "13:23:20  down  ! db01: tcp: connection refused" in read_bar(app))
        await pilot.press("L")
        await until(pilot, lambda: app.context.fleet.logs.calls)
        ((query, names),) = app.context.fleet.logs.calls
        assert (query.until, query.follow, names) == (OUTAGE + 30, False, ["db01"])
        await pilot.press("escape")
        await pilot.click("#plot-cpu", offset=(9, 2))
        await until(pilot, lambda: "CPU 51% " in screen_text(app))  # it rose from 0 to 100 in two hours
        cursor = app.context.time_view.cursor
        assert cursor == pytest.approx(START - 3600, abs=180)
        await pilot.press("H")
        await until(pilot, lambda: app.history.replay and app.history.replay.time == cursor)
        await pilot.press("comma")  # now the replay's key
        await until(pilot, lambda: app.history.replay.time < cursor)
        assert app.context.time_view.cursor is None


async def test_escape_returns_to_the_present_before_it_leaves(tmp_path):
    async with show_recorded(tmp_path) as (app, pilot):
        await pilot.press("enter", "comma", "comma")
        page = app.screen
        view = app.context.time_view
        assert view.cursor
        await pilot.press("escape")
        assert (app.screen, view.until) == (page, None)
        await pilot.press("escape", "comma", "enter", "escape")  # the fleet's cursor survives a visit to a node
        assert app.screen is app.fleet_screen and view.cursor


async def test_a_damaged_recording_is_named_and_leaves_the_recent_values(tmp_path):
    async with show_recorded(tmp_path) as (app, pilot):
        (tmp_path / "a.db").write_text("not a database")
        await pilot.press("minus")
        await until(pilot, lambda: "1 hour" in read_bar(app))
        assert "a.db" in read_bar(app) and app.screen.plots.timeline.track("db01", "cpu").means


async def test_the_plots_follow_a_node_that_moves_under_the_cursor(tmp_path):
    async with show_recorded(tmp_path, fleet := FakeFleet(3)) as (app, pilot):
        app.screen.plots.command_zoom("1h")  # after a key, the cursor would follow its node
        await until(pilot, lambda: "db01 up" in read_bar(app))
        app.screen.plots.update = lambda changed=False: None  # no load is due
        fleet.fail("web03", Layer.TCP, "refused")
        await until(pilot, lambda: app.screen.nodes.node == "web03" and "web03 up" in read_bar(app))


async def test_the_screen_goes_on_behind_a_dialog():
    app = make_dashboard(fleet := FakeFleet(3))
    fleet.advance(5)
    async with app.run_test(size=(160, 40)) as pilot:
        await wait_for_start(app, pilot)
        await SCENES["secret"](app, pilot)
        fleet.fail("web03", Layer.TCP, "connection refused")
        await until(pilot, lambda: "down: tcp" in screen_text(app) and "Passphrase" in screen_text(app))


async def test_the_second_start_says_what_happened_meanwhile(tmp_path):
    (earlier := FakeFleet(3)).now = OUTAGE - 1800
    async with show_recorded(tmp_path, earlier) as (app, pilot):
        assert "since" not in screen_text(app)
    await app.context.close()
    (tmp_path / "a.db").unlink()
    async with show_recorded(tmp_path) as (app, pilot):
        line = "since Mon 12:53: db01 down for 5 min; 1 alert on db01; nobody watched for 10 min"
        await until(pilot, lambda: f"{line}: run gridtui watch --install" in screen_text(app))
        await pilot.resize_terminal(80, 24)
        await until(pilot, lambda: "\n nobody watched for 10 min: run gridtui watch --install" in screen_text(app))
        await pilot.press("escape")
        await until(pilot, lambda: "since" not in screen_text(app))


def read_report(report, cells=200):
    """Return the lines of a report about an absence, without its heading."""
    lines = report.format_lines(cells) if report else []
    assert all(total_width(line) <= cells for line in lines)
    return ["".join(part for part, _ in line).removeprefix(report.heading) for line in lines]


@pytest.mark.parametrize(
    ("seconds", "periods", "marks", "jobs", "line"),
    [
        (300, [], [], (0, 0), ""),
        (300, [], [MarkKind.REBOOT], (0, 0), "a rebooted; nobody watched"),
        (7200, [], [], (0, 0), "nobody watched"),
        (7200, [(0, 7200, Presence.UP)], [], (0, 0), "no outage, reboot or alert"),
        (7200, [(0, 7200, Presence.OFF)], [], (3, 1), "1 job failed; 3 jobs succeeded"),
    ],
)
def test_the_line_after_an_absence(seconds, periods, marks, jobs, line):
    node = NodeTimeline({}, [Period(START + since, START + until, presence) for since, until, presence in periods])
    timeline = Timeline(Window(1, 1, START), {"a": node}, [Mark(START + 1, kind, "a", "") for kind in marks])
    assert read_report(describe_absence(timeline, START + seconds, jobs)) == ([line] if line else [])


@pytest.mark.parametrize("seconds", [200, 7 * 86400])
def test_any_stop_of_the_watcher_is_named(seconds):
    nodes = {"a": NodeTimeline({}, [Period(START, START + seconds - 20, Presence.UP)])}
    timeline = Timeline(Window(1, 1, START), nodes, [])
    report = describe_absence(timeline, START + seconds, (0, 0), missed=MissedTime(unrecorded=20))
    assert read_report(report) == ["nobody watched for 20 s"]


def test_a_watched_node_does_not_vouch_for_the_others():
    hours = {"mon": 2, "web1": 1, "web2": 1}
    nodes = {
        name: NodeTimeline({}, [Period(START, START + 3600 * count, Presence.UP)]) for name, count in hours.items()
    }
    report = describe_absence(Timeline(Window(1, 1, START), nodes, []), START + 7200, (0, 0))
    assert read_report(report) == ["web[1-2] not seen for 1 h"]


def test_a_narrow_report_drops_minor_news_and_never_the_gap():
    nodes = {"web1": NodeTimeline({}, [Period(START, START + 720, Presence.DOWN)])}
    marks = [Mark(START + 1, kind, "web1", "") for kind in (MarkKind.REBOOT, MarkKind.ALERT)]
    timeline = Timeline(Window(1, 1, START), nodes, marks)
    report = describe_absence(timeline, START + 720 + 9 * 3600, (40, 2), advice=KEEP_RECORDING)
    assert read_report(report, cells=78) == [
        "web1 down for 12 min; 2 jobs failed; web1 rebooted; 2 more",
        "nobody watched for 9 h: run gridtui watch --install",
    ]


def test_a_crash_is_not_called_a_reboot():
    shutdowns = [("a", True), ("a", False), ("b", True), ("c", None)]
    log = [NodeRebooted(START + 1 + index, name, clean) for index, (name, clean) in enumerate(shutdowns)]
    timeline = read_timeline(None, Window(1, 1, START), "abc", frozenset(), START + 60, log=log, each_node=True)
    assert read_report(describe_absence(timeline, START + 60, (0, 0))) == ["a crashed or lost power; b,c rebooted"]


def test_the_period_grows_with_the_data_in_a_few_steps():
    view = TimeView()
    labels = []
    for seconds in range(400):
        if view.follows_data:
            view.fit_to_data(START, START + seconds)
        assert view.shown_seconds >= min(seconds, 300)
        labels.append(view.label)
    assert list(dict.fromkeys(labels)) == ["30 seconds", "1 minute", "2 minutes", "3 minutes", "5 minutes"]


@asynccontextmanager
async def show_first_start(fleet, size=(120, 35)):
    fleet.advance(5)
    app = make_dashboard(fleet)
    async with app.run_test(size=size) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: "30 seconds" in read_bar(app))
        yield app, pilot


@pytest.mark.parametrize("keys", [[], ["enter"], ["equals_sign"]], ids=["fleet", "node", "compare"])
async def test_the_plots_of_a_first_start_span_the_time_that_has_data(keys):
    async with show_first_start(fleet := FakeFleet(3)) as (app, pilot):

        async def wait_for_period(label, seconds):
            await until(pilot, lambda: read_bar(app).startswith(f" {label}  "))
            window = app.screen.plots.timeline.window
            assert window.until - window.since == pytest.approx(seconds)

        await pilot.press(*keys)
        await wait_for_period("30 seconds", 30)
        view = app.context.time_view
        await pilot.press("left_curly_bracket")
        assert view.until == fleet.now - 15
        await pilot.press("comma", "comma", "comma")
        assert view.until - 4 < view.cursor < view.until
        await pilot.press("escape", "minus")
        await wait_for_period("1 hour", 3600)
        fleet.advance(15)
        await pilot.press("plus")
        await wait_for_period("1 minute", 60)
        await pilot.press("colon", *"zoom 5m", "enter")
        await wait_for_period("5 minutes", 300)


@pytest.mark.parametrize("is_attached", [False, True])
async def test_the_bar_says_how_to_keep_recording(is_attached):
    (fleet := FakeFleet(1)).attached = is_attached
    async with show_first_start(fleet, size=(80, 24)) as (app, _):
        assert ("nobody watched: run gridtui watch --install" in read_bar(app)) != is_attached
        assert ("gridtui" in read_bar(app)) != is_attached


async def test_the_logs_at_a_mark_are_those_of_its_node(tmp_path):
    async with show_recorded(tmp_path) as (app, pilot):
        await pilot.press("down", "minus")
        await until(pilot, lambda: "! alert" in read_bar(app))
        selected = app.screen.nodes.node
        assert selected != "db01"
        await pilot.press("left_parenthesis", "L", "escape", "comma", "comma", "L")
        calls = app.context.fleet.logs.calls
        await until(pilot, lambda: len(calls) == 2)
        assert [list(names) for _, names in calls] == [["db01"], [selected]]
