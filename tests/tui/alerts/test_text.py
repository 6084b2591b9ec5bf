"""Alert formatting and the input of the mute dialog."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.errors import UsageError
from gridtui.events import Event, MessageLogged, VerdictChanged
from gridtui.model import (
    Layer,
    MuteKind,
    Node,
    PingMethod,
    Reach,
    Reason,
    ReasonPhase,
    RoundTrips,
    State,
    Status,
    Verdict,
    clean,
)
from gridtui.monitor.event_text import explain_event, is_alarm
from gridtui.monitor.health import mutes
from gridtui.monitor.health.report import Alert, group_alerts
from gridtui.tui.alerts import event_text
from gridtui.tui.alerts import text as alert_text
from gridtui.tui.fleet import summary
from gridtui.tui.kit import text
from gridtui.tui.kit.text import StyledText
from gridtui.tui.node.panel_text import PanelData
from gridtui.tui.node.problems import problem_rows as reasons

NOW = 1_790_000_000.0
NODE = Node("web01", "198.18.0.1")


def unhealthy(
    name: str = "web01", rule: str = "disk", state: State = State.WARNING, since: float = NOW - 90
) -> Verdict:
    return Verdict(name, state, since, reasons=(Reason(rule, state, f"{rule} is bad", since, 91.0),))


def plain(parts: StyledText) -> str:
    return "".join(part for part, _ in parts)


OK = Verdict("web01", State.OK, NOW)


@pytest.mark.parametrize(
    ("before", "after", "listed"),
    [
        (unhealthy(), OK, True),
        (OK, unhealthy(), False),
        (unhealthy(), unhealthy(state=State.CRITICAL), False),
        (Verdict("web01", State.UNKNOWN, NOW), OK, False),
        (Verdict("web01", State.CRITICAL, NOW, Layer.TCP, blamed="gw"), OK, False),
    ],
)
def test_resolved_alerts(before: Verdict, after: Verdict, listed: bool) -> None:
    events: list[Event] = [MessageLogged(NOW, "web01", "x"), VerdictChanged(NOW, "web01", before, after)]
    assert [one.verdict for one in alert_text.find_resolved(events)] == ([before] if listed else [])


def test_an_unmonitored_alert_resolves_when_the_node_is_found_healthy() -> None:
    unknown = Verdict("web01", State.UNKNOWN, NOW)
    events = [
        VerdictChanged(NOW, "web01", OK, unhealthy()),
        VerdictChanged(NOW + 60, "web02", unknown, OK),
        VerdictChanged(NOW + 60, "web01", unknown, OK),
        VerdictChanged(NOW + 70, "web01", unknown, OK),
    ]
    assert alert_text.find_resolved(events) == [alert_text.ResolvedAlert(unhealthy(), NOW + 60)]


def test_a_resolved_alert_says_what_was_wrong():
    recovering = replace(unhealthy(), reasons=(replace(unhealthy().reasons[0], text="fine again, 4 of 5 times"),))
    events = [VerdictChanged(NOW, "web01", OK, unhealthy()), VerdictChanged(NOW + 60, "web01", recovering, OK)]
    assert alert_text.find_resolved(events) == [alert_text.ResolvedAlert(unhealthy(), NOW + 60)]


def test_an_alert_that_is_no_longer_measured_is_closed_and_not_resolved():
    reason = replace(unhealthy().reasons[0], phase=ReasonPhase.UNMEASURED)
    end = VerdictChanged(NOW + 60, "web01", replace(unhealthy(), reasons=(reason,)), OK)
    (row,) = alert_text.find_resolved([VerdictChanged(NOW, "web01", OK, unhealthy()), end])
    cells = dict(alert_text.list_cells(row, NOW))
    assert cells["state"] == "closed"
    assert "no longer measured" in cells["why"]
    assert explain_event(end, NOW) == f"no longer measured: {reason.key}"


def test_resolved_alerts_are_newest_first_and_limited() -> None:
    events = [VerdictChanged(NOW + n, "web01", unhealthy(), OK) for n in range(alert_text.MAX_RESOLVED + 20)]
    found = alert_text.find_resolved(events)
    assert len(found) == alert_text.MAX_RESOLVED
    assert found[0].time == NOW + alert_text.MAX_RESOLVED + 19


@pytest.mark.parametrize(
    ("hush", "typed", "seconds", "why_"),
    [
        (MuteKind.ACKNOWLEDGED, "", None, ""),
        (MuteKind.ACKNOWLEDGED, " 2h is what it takes ", None, "2h is what it takes"),
        (MuteKind.SILENCED, "15m", 900, ""),
        (MuteKind.SILENCED, "1d new disk", 86400, "new disk"),
        (MuteKind.SILENCED, "1h30m  x ", 5400, "x"),
        (MuteKind.MAINTENANCE, "", None, ""),
        (MuteKind.MAINTENANCE, "2 disks", None, "2 disks"),
        (MuteKind.MAINTENANCE, "8h 2 disks", 28800, "2 disks"),
    ],
)
def test_mute_input_is_parsed(hush: MuteKind, typed: str, seconds: float | None, why_: str) -> None:
    assert alert_text.parse_mute(hush, typed) == (seconds, why_)


@pytest.mark.parametrize("typed", ["", "soon", "15", "0m", "1y", "99999d"])
def test_a_silence_needs_a_duration(typed: str) -> None:
    with pytest.raises(UsageError):
        alert_text.parse_mute(MuteKind.SILENCED, typed)
    assert alert_text.preview_mute(MuteKind.SILENCED, typed, NOW)[0][1] == "critical"


@pytest.mark.parametrize(
    ("hush", "typed", "step", "then"),
    [
        (MuteKind.SILENCED, "1h ", 1, "8h "),
        (MuteKind.SILENCED, "1h fans", -1, "15m fans"),
        (MuteKind.SILENCED, "15m", -1, "1d "),
        (MuteKind.SILENCED, "3h fans", 1, "15m fans"),
        (MuteKind.SILENCED, "fans", 1, "15m fans"),
        (MuteKind.MAINTENANCE, "", 1, "15m "),
        (MuteKind.MAINTENANCE, "1d fans", 1, "fans"),
        (MuteKind.ACKNOWLEDGED, "fans", 1, "fans"),
    ],
)
def test_durations_cycle(hush: MuteKind, typed: str, step: int, then: str) -> None:
    assert alert_text.cycle_duration(hush, typed, step) == then


def test_the_preview_describes_the_mute() -> None:
    assert (
        plain(alert_text.preview_mute(MuteKind.ACKNOWLEDGED, "", NOW))
        == "acknowledged, until it resolves or gets worse"
    )
    assert plain(alert_text.preview_mute(MuteKind.MAINTENANCE, "disks", NOW)) == "in maintenance: disks until unmuted"
    assert plain(alert_text.preview_mute(MuteKind.SILENCED, "1h \x1b[2J", NOW)).endswith(": ·[2J")


def test_the_summary_denies_no_alert_that_only_the_watcher_sees():
    summary = alert_text.format_summary(group_alerts([]), [], 0, "watcher alerts on n1")
    assert [plain(chunk) for chunk in summary] == [
        "▲ watcher alerts on n1; see `gridtui alerts`",
        "none seen from here",
    ]


def test_the_sections_fold() -> None:
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "")
    healthy = mutes.create_mute(Node("db", "x"), MuteKind.MAINTENANCE, NOW, None, "ada", "")
    down = Verdict("gw", State.CRITICAL, NOW, Layer.TCP, (Reason("reach", State.CRITICAL, "no answer", NOW),))
    behind = Verdict("n1", State.CRITICAL, NOW, Layer.TCP, down.reasons, blamed="gw")
    found = group_alerts([unhealthy("a"), mutes.apply_mutes(unhealthy(), [silence], NOW), down, behind])
    over = [alert_text.ResolvedAlert(unhealthy("old"), NOW)]
    quiet = alert_text.AlertSection(alert_text.MUTED_TITLE, 2)
    recent = alert_text.AlertSection(alert_text.RESOLVED_TITLE, 1)
    every = alert_text.build_rows(found, [silence, healthy], over, {"gw"}, set())
    assert [row if isinstance(row, alert_text.AlertSection) else row.node for row in every] == [
        *("gw", "n1", "a"), quiet, *("web01", "db"), recent, "old",
    ]  # fmt: skip
    folded = alert_text.build_rows(found, [silence, healthy], over, set(), {quiet.key, recent.key})
    assert [row if isinstance(row, alert_text.AlertSection) else row.node for row in folded] == [
        "gw",
        "a",
        quiet,
        recent,
    ]
    assert alert_text.build_rows(group_alerts([]), [], [], set(), set()) == []
    assert len({alert_text.row_key(row) for row in every}) == len(every)


names = st.text(min_size=1, max_size=30)
verdicts = st.builds(
    Verdict,
    node=names,
    state=st.sampled_from([State.WARNING, State.CRITICAL, State.UNKNOWN]),
    since=st.floats(0, 4e9),
    layer=st.none() | st.sampled_from(Layer),
    reasons=st.lists(
        st.builds(
            Reason,
            rule=st.sampled_from(["disk", "reach", "temp", "x\x1b[31m"]),
            state=st.sampled_from(State),
            text=st.text(max_size=60),
            since=st.floats(0, 4e9),
            value=st.none() | st.floats(allow_nan=False, allow_infinity=False, width=32),
            soft=st.booleans(),
        ),
        max_size=3,
    ).map(tuple),
    maintenance=st.booleans(),
    mute=st.none()
    | st.builds(
        mutes.create_mute,
        st.just(NODE),
        st.sampled_from([MuteKind.SILENCED, MuteKind.MAINTENANCE]),
        st.floats(0, 4e9),
        st.none() | st.floats(0, 4e9),
        st.text(max_size=10),
        st.text(max_size=10),
    ),
)


@pytest.mark.slow
@given(verdicts, st.lists(names, max_size=3), st.floats(0, 4e9), st.sampled_from([18, 38, 58, 78, 118, 198]))
def test_node_text_is_sanitised(verdict: Verdict, behind: list[str], now: float, cells: int) -> None:
    alert = Alert(verdict, tuple(behind))
    rows: list[alert_text.AlertRow] = [
        alert,
        alert_text.ResolvedAlert(verdict, now),
        *(alert_text.DependentNode(name, verdict.node) for name in behind),
    ]
    if verdict.mute is not None:
        rows.append(verdict.mute)
    for row in rows:
        content = plain(alert_text.format_row(row, 12, now, cells, True))
        assert content == clean(content, len(content))
        for _, value in alert_text.list_cells(row, now):
            assert value == clean(value, 10_000)
        # WHY starts below its title in every row.
        titles = alert_text.format_titles(12, cells)
        assert text.total_width(alert_text.format_row(row, 12, now, cells)[:4]) == text.total_width(titles[:4])


def test_a_mute_is_shown_with_its_node() -> None:
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "fans")
    verdict = mutes.apply_mutes(unhealthy(), [silence], NOW)
    status = Status(NODE, Reach(NOW), RoundTrips(PingMethod.ICMP), verdict)
    assert "by ada: fans" in "".join(map(plain, summary.describe_node(status, NOW)))
    assert "by ada: fans" in plain(reasons(PanelData(status, NOW), 80)[0].parts)


def test_the_log_shows_the_start_and_end_of_a_mute() -> None:
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "fans")
    quiet = mutes.apply_mutes(unhealthy(), [silence], NOW)
    assert "by ada: fans" in plain(event_text.format_event(VerdictChanged(NOW, "web01", unhealthy(), quiet), 8, NOW))
    assert not is_alarm(VerdictChanged(NOW, "web01", unhealthy(), quiet))
    again = VerdictChanged(NOW + 60, "web01", quiet, unhealthy())
    assert "unmuted" in plain(event_text.format_event(again, 8, NOW))
    assert is_alarm(again)
    healthy = VerdictChanged(NOW + 60, "web01", quiet, OK)
    assert "unmuted" not in plain(event_text.format_event(healthy, 8, NOW))
