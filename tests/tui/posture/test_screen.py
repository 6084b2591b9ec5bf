"""Posture in the dashboard: the column, findings, drift and fixes."""

from __future__ import annotations

from dataclasses import replace

from gridtui.monitor.posture.model import Grade, Posture, PostureDrift, PostureReport, UnknownCheck
from gridtui.settings import GuardSettings, Settings
from gridtui.tui.posture import text
from gridtui.tui.posture.screen import PostureScreen
from gridtui.tui.runs.playbook_screen import PlaybookScreen

from ..fakes.fleet import START, FakeFleet
from ..fakes.playbooks import posture_report
from ..screens import WIDE, make_dashboard, notices, screen_text, table, until, wait_for_start

MANY = Settings(guard=GuardSettings(confirm_above=1000))


async def test_the_column_appears_once_a_score_is_known() -> None:
    fleet = FakeFleet(6, settings=MANY)
    fleet.advance()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        assert "POSTURE" not in screen_text(app)
        await pilot.press("O")
        await until(pilot, lambda: "66 C" in screen_text(app))
        assert fleet.posture_checks == list(fleet.nodes)
        await until(pilot, lambda: "6 with high findings" in notices(app))


async def test_stored_reports_are_shown_and_sortable() -> None:
    fleet = FakeFleet(6, settings=MANY)
    fleet.advance()
    last = list(fleet.nodes)[-1]
    fleet.known = {last: posture_report(last, START)}
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: "66 C" in screen_text(app))
        for _ in table(app).column_layout.columns:
            if app.fleet_screen.nodes.sort != "posture":
                await pilot.press("greater_than_sign")
        assert app.fleet_screen.nodes.sort == "posture"
        assert table(app).names[0] == last  # unknown scores come last


async def test_a_scan_by_another_process_replaces_the_score(monkeypatch):
    monkeypatch.setattr("gridtui.tui.posture.state.POLL_INTERVAL", 0.05)
    fleet = FakeFleet(6, settings=MANY)
    fleet.advance()
    name = next(iter(fleet.nodes))
    old = posture_report(name, START)
    fleet.known = {name: old}
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: "66 C" in screen_text(app))

        worse = replace(old.posture, time=old.posture.time + 1, score=14, grade=Grade.F)
        fleet.known = {name: replace(old, posture=worse)}
        await until(pilot, lambda: "14 F" in screen_text(app))


async def test_a_finding_opens_the_playbook_that_fixes_it() -> None:
    fleet = FakeFleet(6, settings=MANY)
    fleet.advance()
    app = make_dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("o")
        await until(pilot, lambda: isinstance(app.screen, PostureScreen) and "66 C" in screen_text(app))
        name = next(iter(fleet.nodes))
        assert fleet.posture_checks == [name]
        shown = screen_text(app)
        assert "password logins are allowed" in shown and "passwordauthentication yes" in shown
        assert "sshd.passwordauthentication: no → yes" in shown and "8080 (nc) opened" in shown
        assert "systemd-analyze security wants root" in shown and "accepted" in shown
        await pilot.press("enter")  # the fake fleet has no such playbook
        await until(pilot, lambda: "unknown playbook ssh" in screen_text(app))
        await pilot.press("down", "down", "enter")
        await until(pilot, lambda: "set it to 1" in screen_text(app))
        await pilot.press("up", "enter")
        await until(pilot, lambda: isinstance(app.screen, PlaybookScreen) and bool(fleet.played))
        plan, names = fleet.played[0]
        assert names == (name,) and plan.check and plan.playbooks[0].name == "firewall"
        assert plan.extra == {"firewall_allow": [22]}
        fleet.let_go()
        await until(pilot, lambda: not app.navigator.playbook_screen.running)
        await pilot.press("escape", "escape")
        await until(pilot, lambda: isinstance(app.screen, PostureScreen))
        await pilot.press("right_square_bracket")
        await until(pilot, lambda: fleet.posture_checks[-1] == list(fleet.nodes)[1])
        await pilot.press("R")
        await until(pilot, lambda: fleet.posture_checks.count(list(fleet.nodes)[1]) == 2)


def test_the_columns_of_findings() -> None:
    posture = posture_report("web01", START).posture
    assert posture is not None
    rows = [[column.cell(finding)[0] for column in text.COLUMNS] for finding in posture.findings]
    assert rows[0] == ["◆ high", "password logins are allowed", "-20", "ssh"]
    assert rows[-1] == ["✓ accepted", "IPv6 is routed", "", ""]


def test_drift_and_its_absence() -> None:
    first = PostureReport("a", Posture("a", START, None, None, 0, unknowns=(UnknownCheck("x", "title", "why [b]"),)))
    assert text.format_drift(PostureReport("a"), START, 80) == []
    assert "no earlier report" in text.format_drift(first, START, 80)[0][0][0]
    calm = PostureReport("a", first.posture, PostureDrift(START - 7200))
    assert text.format_drift(calm, START, 80) == [(("none; previous report 2h 0m ago", "dim"),)]
    assert any("no score" in words for chunk in text.format_summary(first, START) for words, _ in chunk)
    assert any(
        "refused" in words
        for chunk in text.format_summary(PostureReport("a", error="refused"), START)
        for words, _ in chunk
    )
