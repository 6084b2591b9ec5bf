"""The alerts screen, mutes, the alert count, the bell and the title."""

from __future__ import annotations

from typing import Any

import pytest
from textual.widgets import Input

from gridtui.errors import StateError
from gridtui.model import Layer, MuteKind, Node, Reason, State, Verdict
from gridtui.monitor.health import CONTROLLER
from gridtui.settings import DashboardSettings, GuardSettings, Settings
from gridtui.tui.alerts.events_screen import EventsScreen
from gridtui.tui.alerts.mute_dialog import MuteScreen
from gridtui.tui.alerts.notifier import AlertNotifier
from gridtui.tui.alerts.screen import AlertLines, AlertsScreen
from gridtui.tui.app import Dashboard
from gridtui.tui.kit.base_app import supports_title_stack
from gridtui.tui.node.screen import NodeScreen

from ..fakes.fleet import FakeFleet
from ..screens import WIDE, make_dashboard, notices, screen_text, table, until, wait_for_start

GATE = Node("gate", "198.18.9.1")
BEHIND = tuple(Node(f"rack{number}", f"198.18.9.{number}", parent="gate") for number in range(2, 6))


def broken(settings: Settings | None = None) -> FakeFleet:
    """An unreachable gateway with four nodes behind it, a full disk and a hot node; the rest is healthy."""
    fleet = FakeFleet(8, extra=(GATE, *BEHIND), settings=settings)
    fleet.advance(3)
    names = list(fleet.nodes)[5:]
    fleet.violate(names[0], ("disk", State.CRITICAL, "/var is 97 % full", 97.0))
    fleet.now += 60
    fleet.violate(names[1], ("temp", State.WARNING, "86 °C at [b]k10temp[/] Tctl", 86.0))
    fleet.now += 60
    for node in (GATE, *BEHIND):
        fleet.fail(node.name, Layer.TCP, "no answer")
    fleet.now += 90
    return fleet


def summary(app: Dashboard) -> str:
    """The first lines."""
    return "\n".join(screen_text(app).splitlines()[:2])


def lines(app: Dashboard) -> AlertLines:
    return app.screen.query_one(AlertLines)


def shown(app: Dashboard) -> list[str]:
    return lines(app).names


async def opened(app: Dashboard, pilot: Any) -> None:
    await wait_for_start(app, pilot)
    await pilot.press("a")
    await until(pilot, lambda: isinstance(app.screen, AlertsScreen) and lines(app).count)
    await until(pilot, lambda: app.context.feed.status(next(iter(app.context.fleet.nodes))).verdict.known)


async def asked(app: Dashboard, pilot: Any, key: str) -> None:
    await pilot.press(key)
    await until(pilot, lambda: isinstance(app.screen, MuteScreen) and app.screen.query_one("#typed", Input).has_focus)


# ---- display ----


async def test_the_controllers_alert_is_not_a_node() -> None:
    fleet = broken()
    reason = Reason("reach", State.CRITICAL, "it has no route to 800 nodes", fleet.now)
    fleet.controller = Verdict(CONTROLLER, State.CRITICAL, fleet.now, reasons=(reason,))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await until(pilot, lambda: "4 alerts" in summary(app))
        assert "no route to 800 nodes" in screen_text(app)
        await pilot.press("home")
        assert lines(app).row is not None and lines(app).node is None
        await pilot.press("enter", "space", "asterisk")
        assert isinstance(app.screen, AlertsScreen)
        assert len(app.context.marks) == 3 and CONTROLLER not in app.context.marks
        await pilot.press("escape")
        await until(pilot, lambda: "this machine: it has no route" in screen_text(app))


async def test_alerts_are_sorted_by_severity_and_grouped_by_gateway() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        names = list(fleet.nodes)
        await until(pilot, lambda: "3 alerts" in screen_text(app))
        assert shown(app) == ["gate", names[5], names[6]]
        page = screen_text(app)
        assert "↳ 4 cut off" in page
        assert "✖ down: tcp" in page and "4 nodes behind it" in page
        assert "(rule reach)" in page and "/var is 97 % full" in page
        assert "[b]k10temp[/]" in page, "markup is text"
        assert lines(app).node == "gate"


async def test_z_unfolds_one_gateway_and_Z_all() -> None:  # noqa: N802 - the keys
    app = make_dashboard(broken())
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("z")
        assert shown(app)[:5] == ["gate", *(node.name for node in BEHIND)]
        await pilot.press("down", "down")
        assert lines(app).node == "rack3"
        assert "behind gate: no separate alert" in screen_text(app)
        await pilot.press("z")
        assert lines(app).node == "gate"
        assert "rack3" not in shown(app)
        await pilot.press("Z")
        assert "rack5" in shown(app)
        await pilot.press("Z")
        assert "rack5" not in shown(app)


async def test_an_unchecked_node_has_no_alert() -> None:
    app = make_dashboard(FakeFleet(4))
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert "alert" not in summary(app)
        await pilot.press("a")
        await until(pilot, lambda: isinstance(app.screen, AlertsScreen) and "no alert" in screen_text(app))
        assert "no active, muted or recently ended alerts" in screen_text(app)
        # Without a selected node, these keys do nothing.
        await pilot.press("enter", "a", "S", "m", "T", "z", "Z", "space", "asterisk", "U", "R", "j", "G")
        assert isinstance(app.screen, AlertsScreen)


@pytest.mark.quick
async def test_resolved_alerts_are_listed_and_fold() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        hot = list(fleet.nodes)[6]
        fleet.heal(hot)
        await until(pilot, lambda: "● resolved" in screen_text(app))
        assert "2 alerts" in screen_text(app)
        assert "was warning for" in screen_text(app)
        await pilot.press("G", "k")
        assert "recently ended" in screen_text(app)
        await pilot.press("enter")
        await until(pilot, lambda: "● resolved" not in screen_text(app))
        assert hot not in shown(app)
        await pilot.press("z")
        await until(pilot, lambda: hot in shown(app))


@pytest.mark.parametrize("size", [(80, 24), (120, 40), (200, 60), (40, 10), (20, 5)])
async def test_it_fits_every_terminal(size: tuple[int, int]) -> None:
    """Textual crops whatever is too wide, so the screen's width proves nothing.

    A row that fits has a shortened reason, and still has its end.
    """
    fleet = broken()
    fleet.fail("gate", Layer.TCP, "no answer" + " and again no answer" * 12)
    app = make_dashboard(fleet)
    async with app.run_test(size=size) as pilot:
        await opened(app, pilot)
        await until(pilot, lambda: "3 alerts" in screen_text(app))
        row = screen_text(app).splitlines()[lines(app).region.y + AlertLines.HEADER_LINES]
        assert "gate" in row and "…" in row
        assert size[0] < 80 or row.rstrip().endswith("4 nodes behind it")
        assert app.screen.region.contains_region(lines(app).region)


# ---- navigation ----


async def test_enter_opens_the_node_and_escape_comes_back() -> None:
    app = make_dashboard(broken())
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        await pilot.press("a")
        await until(pilot, lambda: isinstance(app.screen, AlertsScreen))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, AlertsScreen))
        await pilot.press("e")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen))


async def test_only_keys_that_apply_are_offered() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await until(pilot, lambda: "i ack/silence" in screen_text(app) and "z fold" in screen_text(app))
        assert "unmute" not in screen_text(app)
        await pilot.press("down")
        await fleet.mute(["db01"], MuteKind.ACKNOWLEDGED)
        await until(pilot, lambda: "i unmute" in screen_text(app) and "ack/silence" not in screen_text(app))
        assert "z fold" not in screen_text(app)
        why = dict(lines(app).cells(lines(app).cursor))["why"]
        assert why == "/var is 97 % full (rule disk); acknowledged by ada"


async def test_click_and_retry() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("R")
        assert fleet.retried == ["gate"]
        await pilot.click(AlertLines, offset=(10, 1))
        await until(pilot, lambda: isinstance(app.screen, NodeScreen))


# ---- mutes ----


async def test_an_alert_is_acknowledged_with_a_reason() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await asked(app, pilot, "a")
        assert "Acknowledge 1 node" in screen_text(app) and "gate" in screen_text(app)
        await pilot.press(*"power")
        await until(pilot, lambda: "acknowledged: power" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: "2 alerts" in screen_text(app))
        (mute,) = fleet.mutes()
        assert (mute.node, mute.hush, mute.why) == ("gate", MuteKind.ACKNOWLEDGED, "power")
        page = screen_text(app)
        assert "✓ 1 acknowledged" in page and "✓ acknowledged" in page and "acknowledged by ada: power" in page
        assert fleet.status("gate").verdict.state is State.CRITICAL
        await pilot.press("escape")
        await until(pilot, lambda: app.screen is app.fleet_screen)
        assert "✖ down: tcp" in screen_text(app), "the state is unchanged"


async def test_a_silence_takes_a_suggested_or_typed_duration() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("down")
        await asked(app, pilot, "S")
        box = app.screen.query_one("#typed", Input)
        assert box.value == "1h "
        await pilot.press("down")
        assert box.value == "8h "
        await pilot.press("up", "up")
        assert box.value == "15m "
        await pilot.press("ctrl+u", "enter")
        assert isinstance(app.screen, MuteScreen), "a silence needs an end"
        assert "needs a duration" in screen_text(app)
        await pilot.press(*"2h new disk", "enter")
        await until(pilot, lambda: fleet.mutes())
        (mute,) = fleet.mutes()
        assert mute.until == fleet.now + 7200 and mute.why == "new disk" and mute.hush is MuteKind.SILENCED
        await until(pilot, lambda: "~ silenced" in screen_text(app))
        fleet.now += 7201
        fleet.advance(1)
        await until(pilot, lambda: "3 alerts" in screen_text(app))


async def test_maintenance_lasts_until_unmuted() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await asked(app, pilot, "m")
        await until(pilot, lambda: "until unmuted" in screen_text(app))
        await pilot.press("enter")
        await until(pilot, lambda: fleet.mutes())
        assert fleet.status("gate").verdict.maintenance
        await until(pilot, lambda: "‖ maintenance" in screen_text(app))
        fleet.heal("gate")
        await until(pilot, lambda: "healthy; in maintenance by ada" in screen_text(app))
        lines(app).seek("gate")
        await pilot.press("T")
        await until(pilot, lambda: not fleet.mutes() and not fleet.status("gate").verdict.maintenance)


async def test_mutes_apply_to_marked_nodes() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("down", "space", "space")
        names = list(fleet.nodes)
        assert app.context.marks.names == names[5:7]
        assert "2 marked" in screen_text(app)
        await asked(app, pilot, "a")
        assert "Acknowledge 2 nodes" in screen_text(app)
        await pilot.press("enter")
        await until(pilot, lambda: len(fleet.mutes()) == 2)
        await pilot.press("T")
        await until(pilot, lambda: not fleet.mutes())
        await pilot.press("U")
        assert not len(app.context.marks)
        await pilot.press("asterisk")
        assert app.context.marks.names == ["gate", *names[5:7]]


async def test_escape_cancels_the_dialog() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        for key in ("a", "S", "m"):
            await asked(app, pilot, key)
            await pilot.press("escape")
            await until(pilot, lambda: isinstance(app.screen, AlertsScreen))
        assert not fleet.mutes()


@pytest.mark.invariant
@pytest.mark.parametrize("key", ["a", "S", "m", "T"])
async def test_read_only_mode_refuses_mutes(key: str) -> None:
    fleet = broken(Settings(guard=GuardSettings(read_only=True)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press(key)
        await until(pilot, lambda: "read-only" in notices(app))
        assert isinstance(app.screen, AlertsScreen)
        assert not fleet.mutes()


async def test_a_storage_error_is_shown() -> None:
    fleet = broken()
    fleet.refusal = StateError("alerts.json cannot be written; it holds here alone until the program ends")
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await asked(app, pilot, "a")
        await pilot.press("enter")
        await until(pilot, lambda: "holds here alone" in notices(app))


@pytest.mark.parametrize("does_last", [True, False])
async def test_an_acknowledgement_covers_only_what_its_dialog_has_listed(does_last):
    fleet = FakeFleet(3)
    fleet.advance(3)
    name = next(iter(fleet.nodes))
    disk = ("disk", State.CRITICAL, "/var is 97 % full", 97.0)
    fleet.violate(name, disk)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await asked(app, pilot, "a")
        assert "/var is 97 % full" in str(app.screen._description(80))
        fleet.violate(name, ("temp", State.WARNING, "86 °C", 86.0), *([disk] if does_last else []))
        await pilot.press("enter")
        await until(pilot, lambda: "acknowledged" in notices(app))
        assert [dict(mute.rules) for mute in fleet.mutes()] == ([{"disk": State.CRITICAL}] if does_last else [])


async def test_a_fault_can_be_acknowledged_before_it_is_confirmed() -> None:
    fleet = FakeFleet(1)
    fleet.advance(1)
    fleet.fakes["db01"].reasons = (Reason("units.failed", State.WARNING, "web has failed", fleet.now, soft=True),)
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("i", "A")
        await until(pilot, lambda: isinstance(app.screen, MuteScreen))
        await pilot.press("enter")
        await until(pilot, fleet.mutes)
        assert dict(fleet.mutes()[0].rules) == {"units.failed": State.WARNING}


async def test_a_dependent_node_has_no_alert_to_acknowledge() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("z", "down")
        assert lines(app).node == "rack2"
        await asked(app, pilot, "a")
        await pilot.press("enter")
        await until(pilot, lambda: "no alert to acknowledge" in notices(app))
        assert not fleet.mutes()


# ---- the corner, the bell, the title ----


async def test_every_screen_counts_unmuted_alerts() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: "3 alerts" in summary(app))
        await fleet.mute(["gate"], MuteKind.SILENCED, seconds=60)
        await until(pilot, lambda: "2 alerts" in summary(app))
        await pilot.press("e")
        await until(pilot, lambda: isinstance(app.screen, EventsScreen))
        assert "2 alerts" in summary(app)


async def test_the_bell_rings_for_a_new_alert_if_enabled(monkeypatch: pytest.MonkeyPatch) -> None:
    rang: list[bool] = []
    monkeypatch.setattr(Dashboard, "bell", lambda self: rang.append(True))
    fleet = broken(Settings(dashboard=DashboardSettings(bell=True)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: app.context.notifier.count == 3)
        assert not rang, "existing alerts do not ring"
        fleet.violate(list(fleet.nodes)[9], ("mem", State.WARNING, "memory is 96 % in use", 96.0))
        await until(pilot, lambda: app.context.notifier.count == 4)
        assert rang == [True]


def test_the_bell_is_throttled_and_ignores_recoveries() -> None:
    fleet = broken()
    rang: list[float] = []
    titles: list[str] = []
    now = [100.0]
    alarm = AlertNotifier(lambda: rang.append(now[0]), titles.append)
    names = list(fleet.nodes)

    def look() -> None:
        alarm.update(map(fleet.status, names), lambda: now[0])

    look()
    assert (alarm.count, rang, titles) == (3, [], ["gridtui: 3 alerts"])
    fleet.violate(names[8], ("mem", State.WARNING, "full", 96.0))
    look()
    fleet.violate(names[9], ("mem", State.WARNING, "full", 96.0))
    now[0] += 1
    look()
    assert rang == [100.0]
    now[0] += 10
    fleet.heal(names[8])
    look()
    assert rang == [100.0]
    fleet.violate(names[8], ("mem", State.WARNING, "full", 96.0))
    look()
    assert rang == [100.0, 111.0]
    for name in names:
        fleet.heal(name)
    look()
    assert alarm.count == 0
    assert titles == ["gridtui: 3 alerts", *(f"gridtui: {n} alerts" for n in (4, 5, 4, 5)), "gridtui"]


def test_the_title_contains_no_node_name() -> None:
    evil = Node("evil\x1b]0;pwned\x07", "198.18.0.1")
    fleet = FakeFleet(0, extra=(evil,))
    fleet.advance(1)
    titles: list[str] = []
    alarm = AlertNotifier(None, titles.append)
    fleet.fail(evil.name, Layer.TCP, "\x1b]0;pwned\x07")
    alarm.update(map(fleet.status, fleet.nodes))
    assert titles == ["gridtui: 1 alert"]


@pytest.mark.parametrize(
    ("env", "able"),
    [
        ({"TERM": "xterm-256color"}, True),
        ({"TERM": "tmux-256color"}, True),
        ({"TERM": "screen", "TMUX": "/tmp/x,1,0"}, True),
        ({"TERM": "screen"}, False),
        ({"TERM": "linux"}, False),
        ({"TERM": "dumb"}, False),
        ({}, False),
    ],
)
def test_the_title_is_set_only_if_it_can_be_restored(
    env: dict[str, str], able: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("TERM", "TMUX"):
        monkeypatch.delenv(name, raising=False)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    assert supports_title_stack() is able


async def test_a_thousand_alerts() -> None:
    fleet = FakeFleet(1000)
    fleet.advance(1, full=False)
    for name in fleet.nodes:
        fleet.fail(name, Layer.TCP, "no answer")
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await until(pilot, lambda: len(shown(app)) == 1000)
        await pilot.press("G")
        assert lines(app).cursor == 999
        await pilot.press("g")
        assert lines(app).cursor == 0


# ---- commands and other screens ----


async def test_mute_commands_apply_to_selected_or_marked_nodes() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: table(app).node == "gate")
        await pilot.press("colon", *"ack power", "enter")
        await until(pilot, lambda: [mute.why for mute in fleet.mutes()] == ["power"])
        await pilot.press("down", "down", "space", "space")
        marked = app.context.marks.names
        await pilot.press("colon", *"silence 2h fans", "enter")
        await until(pilot, lambda: len(fleet.mutes()) == 3)
        assert {mute.node for mute in fleet.mutes() if mute.hush is MuteKind.SILENCED} == set(marked)
        await pilot.press("colon", *"silence soon", "enter")
        await until(pilot, lambda: "needs a duration" in screen_text(app))
        assert len(fleet.mutes()) == 3
        await pilot.press("escape", "colon", *"unmute", "enter")
        await until(pilot, lambda: len(fleet.mutes()) == 1)
        await pilot.press("U", "colon", *"maintenance", "enter")
        await until(pilot, lambda: isinstance(app.screen, MuteScreen))


async def test_an_acknowledgement_shows_in_the_table_and_node_screen() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        disk = list(fleet.nodes)[5]
        await fleet.mute([disk], MuteKind.ACKNOWLEDGED, comment="ticket 4711")
        await until(pilot, lambda: "✓ /var is" in screen_text(app))
        table(app).seek(disk)
        await until(pilot, lambda: "by ada: ticket 4711" in screen_text(app))
        assert "◆ critical" in screen_text(app)
        await pilot.press("enter")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and "by ada: ticket 4711" in screen_text(app))


async def test_node_actions_apply_to_marked_or_selected_nodes() -> None:
    fleet = broken()
    app = make_dashboard(fleet)
    opened_for: list[list[str]] = []
    app.context.shells.open = lambda names: opened_for.append(list(names))  # type: ignore[method-assign]
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        await pilot.press("s")
        await pilot.press("down", "space", "s")
        assert opened_for == [["gate"], [list(fleet.nodes)[5]]]
        await pilot.press("x")
        await until(pilot, lambda: app.screen is app.navigator.run_screen("exec"))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, AlertsScreen))
        await pilot.press("P")
        await until(pilot, lambda: app.screen is app.navigator.run_screen("push"))
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, AlertsScreen))
        await pilot.press("b")
        await until(pilot, lambda: app.screen is app.navigator.playbooks_screen)


async def test_exec_uses_the_selected_node_and_mutes_are_logged() -> None:
    fleet = broken(Settings(guard=GuardSettings(confirm_above=1000)))
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await opened(app, pilot)
        lines(app).seek(list(fleet.nodes)[5])
        app.commands.run(app.commands.parse("exec uptime"))
        await until(pilot, lambda: fleet.ran)
        assert fleet.ran[-1][0].command == "uptime" and list(fleet.ran[-1][1]) == [list(fleet.nodes)[5]]
        await pilot.press("escape")
        await until(pilot, lambda: isinstance(app.screen, AlertsScreen))
        await fleet.mute(["gate"], MuteKind.SILENCED, seconds=3600)
        app.context.marks.set(["gate"])
        app.mutes.action_unmute()
        await until(pilot, lambda: any("unmuted" in entry.description for entry in app.context.activity.entries()))
        (entry,) = (entry for entry in app.context.activity.entries() if entry.description.startswith("unmuted"))
        assert entry.description == "unmuted (was silenced)" and entry.names == ("gate",)
        app.mutes.command_maintenance("")
        await until(pilot, lambda: any("maintenance" in entry.description for entry in app.context.activity.entries()))
