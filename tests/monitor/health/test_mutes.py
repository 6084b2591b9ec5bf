"""The effect of mutes on verdicts."""

from __future__ import annotations

import json
import time
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.cli.formats.text import describe_problem
from gridtui.model import Layer, Mute, MuteKind, Node, Reach, Reason, ReasonPhase, State, TcpFailure, Verdict, clean
from gridtui.monitor.health import HealthState, Observation, describe_mute, evaluate, has_changed, mutes, rules_for
from gridtui.monitor.health.report import NodeReport, group_alerts
from gridtui.settings import Settings

NOW = 1_790_000_000.0
NODE = Node("web01", "198.18.0.1")


def reason(rule: str, state: State = State.WARNING, since: float = NOW - 100, soft: bool = False) -> Reason:
    return Reason(rule, state, f"{rule} is bad", since, 97.0, soft)


def unhealthy(*reasons: Reason, name: str = "web01", since: float = NOW - 100, **more: Any) -> Verdict:
    counted = [one.state for one in reasons if not one.soft]
    state = State.CRITICAL if State.CRITICAL in counted else State.WARNING if counted else State.OK
    return Verdict(name, state, since, reasons=tuple(reasons), **more)


def down(name: str = "web01", **more: Any) -> Verdict:
    reach = reason("reach", State.CRITICAL)
    return Verdict(name, State.CRITICAL, NOW - 100, Layer.TCP, (reach,), **more)


def ack(verdict: Verdict, now: float = NOW, known: tuple[Mute, ...] = ()) -> Mute:
    found = mutes.create_acknowledgement(NODE, verdict, now, "ada", "fan", known)
    assert found is not None
    return found


def covers(mute, verdict, now):
    return not mutes.apply_mutes(verdict, [mute], now).alert


def end(mute, when):
    (ended,) = mutes.mark_ended(mute, {key: when for key, _ in mute.rules})
    return ended


DISK = reason("disk")
DISK_CRITICAL = reason("disk", State.CRITICAL)
TEMP = reason("temp")
ROOT = replace(DISK, object="/")
DATA = replace(DISK, object="/data")


@pytest.mark.parametrize(
    ("then", "now", "covered"),
    [
        (unhealthy(DISK), unhealthy(DISK), True),
        (unhealthy(DISK), unhealthy(DISK_CRITICAL), False),
        (unhealthy(DISK_CRITICAL), unhealthy(DISK), True),
        (unhealthy(DISK), unhealthy(DISK, TEMP), False),
        (unhealthy(DISK), unhealthy(DISK, replace(TEMP, soft=True)), True),
        (unhealthy(DISK, TEMP), unhealthy(TEMP), True),
        (unhealthy(ROOT), unhealthy(ROOT, DATA), False),
        (unhealthy(DISK), unhealthy(ROOT, DATA), True),  # as released versions stored it
        (unhealthy(DISK), down(), False),
        (down(), down(), True),
        (down(), unhealthy(DISK), False),
        (Verdict("web01", State.UNKNOWN, NOW), Verdict("web01", State.UNKNOWN, NOW), True),
        (Verdict("web01", State.UNKNOWN, NOW), down(), False),
    ],
)
def test_an_acknowledgement_covers_only_the_current_problems(then: Verdict, now: Verdict, covered: bool) -> None:
    verdict = mutes.apply_mutes(now, [ack(then)], NOW + 5)
    assert verdict.alert is not covered
    assert (verdict.mute is not None) is covered
    assert verdict.state is now.state
    assert verdict.reasons == now.reasons


def test_an_acknowledgement_ends_for_each_object_alone():
    given = ack(unhealthy(ROOT, DATA))
    assert mutes.find_resolved(given, unhealthy(ROOT)) == {"disk:/data"}
    parts = mutes.mark_ended(given, {"disk:/data": NOW + 60})
    again = mutes.apply_mutes(unhealthy(ROOT, replace(DATA, since=NOW + 99)), parts, NOW + 100)
    assert (again.alert, again.acknowledged) == (True, {"disk:/"})


def test_healthy_and_blamed_nodes_cannot_be_acknowledged() -> None:
    for verdict in (Verdict("web01", State.OK, NOW), down(blamed="gw")):
        assert mutes.create_acknowledgement(NODE, verdict, NOW, "ada", "") is None


def test_a_second_acknowledgement_extends_the_first() -> None:
    first = ack(unhealthy(DISK))
    second = ack(down(), known=(first,))
    assert covers(second, unhealthy(DISK), NOW)
    assert covers(second, down(), NOW)
    ended = end(first, NOW + 10)
    assert not covers(ack(down(), known=(ended,)), unhealthy(reason("disk", since=NOW + 20)), NOW + 30)


def test_an_acknowledgement_ends_with_its_alert() -> None:
    given = ack(unhealthy(DISK))
    assert mutes.find_resolved(given, Verdict("web01", State.OK, NOW + 60))
    assert mutes.find_resolved(given, unhealthy(TEMP))
    assert not mutes.find_resolved(given, unhealthy(DISK))
    # The disk is unknown while the node is down or unchecked.
    assert not mutes.find_resolved(given, down())
    assert not mutes.find_resolved(given, Verdict("web01", State.UNKNOWN, NOW + 60))
    over = end(given, NOW + 60)
    # A less frequent check still sees the old alert; a later problem is a new one.
    assert covers(over, unhealthy(DISK), NOW + 90)
    assert not covers(over, unhealthy(reason("disk", since=NOW + 61)), NOW + 90)
    assert end(over, NOW + 500) == over


@pytest.mark.parametrize(
    ("at", "covered"),
    [(0, True), (3599, True), (3600, False), (10_000, False), (-3599, True), (-3600, True), (-3601, False)],
)
def test_a_silence_ends_by_itself_and_no_clock_makes_it_last(at: float, covered: bool) -> None:
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 3600, "ada", "")
    assert mutes.apply_mutes(down(), [silence], NOW + at).alert is not covered


def test_maintenance_is_as_that_of_the_inventory() -> None:
    created = mutes.create_mute(NODE, MuteKind.MAINTENANCE, NOW, None, "ada", "disks")
    for verdict in (down(), Verdict("web01", State.OK, NOW)):
        muted = mutes.apply_mutes(verdict, [created], NOW + 1e8)
        assert muted.maintenance and muted.mute is created and not muted.alert
    inventory = mutes.apply_mutes(down(maintenance=True), [], NOW)
    assert inventory.maintenance and inventory.mute is None


def test_the_strongest_mute_wins() -> None:
    given = ack(down())
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "")
    upkeep = mutes.create_mute(NODE, MuteKind.MAINTENANCE, NOW, None, "ada", "")
    for known, kind in (
        ([given, silence, upkeep], MuteKind.MAINTENANCE),
        ([given, silence], MuteKind.SILENCED),
        ([given], MuteKind.ACKNOWLEDGED),
    ):
        found = mutes.apply_mutes(down(), known, NOW + 1).mute
        assert found is not None and found.hush is kind


@pytest.mark.parametrize("kind", [MuteKind.ACKNOWLEDGED, MuteKind.ASLEEP, MuteKind.REBOOTING])
@pytest.mark.parametrize(
    ("rule", "phase", "watched_since", "covered"),
    [
        ("reach", ReasonPhase.PRESENT, NOW + 61, False),
        ("reach", ReasonPhase.PRESENT, NOW + 59, True),
        ("reach", ReasonPhase.RECOVERING, NOW + 61, True),
        ("flapping", ReasonPhase.PRESENT, NOW + 61, True),
    ],
)
def test_a_problem_is_new_if_its_mute_has_ended_while_we_did_not_watch(kind, rule, phase, watched_since, covered):
    problem = unhealthy(replace(reason(rule), phase=phase))
    over = replace(ack(problem), hush=kind, ended=NOW + 60)
    assert mutes.apply_mutes(problem, [over], NOW + 70, watched_since).alert is not covered


def test_a_drain_mutes_nothing():
    drain = mutes.create_mute(NODE, MuteKind.DRAINED, NOW, None, "ada", "")
    assert mutes.apply_mutes(down(), [drain], NOW + 1) == down()


def test_muting_and_unmuting_an_alert_are_changes() -> None:
    verdict = down()
    muted = mutes.apply_mutes(verdict, [ack(verdict)], NOW)
    assert has_changed(verdict, muted)
    assert has_changed(muted, verdict)
    assert not has_changed(muted, muted)
    healthy = Verdict("web01", State.OK, NOW)
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "")
    assert not has_changed(healthy, mutes.apply_mutes(healthy, [silence], NOW))


def test_user_and_comment_are_sanitised_and_truncated() -> None:
    created = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "a\x1b[31mda", "\x07" + "x" * 1000)
    assert created.who == "a·[31mda"
    assert len(created.why) <= mutes.MAX_TEXT_LENGTH and created.why.startswith("·")


@pytest.mark.parametrize(
    ("mute", "later", "gone"),
    [
        (mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "", ""), 60 + 86400, False),
        (mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "", ""), 61 + 86400, True),
        (mutes.create_mute(NODE, MuteKind.MAINTENANCE, NOW, None, "", ""), 1e9, False),
        (ack(down()), 86400 * 200, False),
        (ack(down()), 86400 * 400, True),
        (end(ack(down()), NOW + 60), 61 + 86400, True),
    ],
)
def test_ended_mutes_are_pruned_after_a_day(mute: Mute, later: float, gone: bool) -> None:
    assert (mutes.prune([mute], NOW + later) == []) is gone


texts = st.text(max_size=20)
times = st.floats(0, 4e9)
known = st.builds(
    Mute,
    hush=st.sampled_from(MuteKind),
    node=texts,
    since=times,
    until=st.none(),
    who=texts.map(lambda text: clean(text)),
    why=texts.map(lambda text: clean(text)),
    rules=st.dictionaries(st.sampled_from(["disk", "reach", ""]), st.sampled_from(State), min_size=1).map(
        lambda found: tuple(sorted(found.items()))
    ),
    ended=st.none() | times,
    place=texts,
)


@pytest.mark.slow
@given(st.lists(known.filter(lambda mute: mute.hush is not MuteKind.SILENCED), max_size=5))
def test_json_round_trip(found: list[Mute]) -> None:
    text = json.dumps(mutes.to_json(found), allow_nan=False)
    assert mutes.from_json(json.loads(text)) == found


garbage = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | texts,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(texts, inner, max_size=3),
    max_leaves=8,
)
fields = ("hush", "node", "place", "since", "until", "who", "why", "rules", "ended")
entries = st.fixed_dictionaries(
    {"hush": st.sampled_from([*MuteKind, "x", None]), "node": texts, "place": texts, "since": st.floats() | garbage},
    optional=dict.fromkeys(fields[4:], garbage),
)


@pytest.mark.slow
@given(st.lists(entries | garbage, max_size=4), garbage)
def test_a_damaged_document_never_creates_a_permanent_silence(items: list[object], other: object) -> None:
    assert mutes.from_json(other) == [] or isinstance(other, dict)
    for mute in mutes.from_json({"schema": 1, "mutes": items}):
        assert mute.hush is not MuteKind.SILENCED or mute.until is not None
        assert mute.who == clean(mute.who) and mute.why == clean(mute.why)
        mutes.apply_mutes(down(), [mute], NOW)


@pytest.mark.slow
@given(st.lists(known, max_size=4), times)
def test_a_mute_never_changes_the_state_or_raises_an_alert(found: list[Mute], now: float) -> None:
    for verdict in (down(), unhealthy(DISK), Verdict("web01", State.OK, NOW)):
        muted = mutes.apply_mutes(verdict, found, now)
        assert replace(muted, mute=None, maintenance=False) == verdict
        assert verdict.alert or not muted.alert


def test_unknown_entries_are_preserved() -> None:
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "")
    strange = {"hush": "delegated", "node": "web01", "to": "bob"}
    before = {"schema": 1, "teams": ["a"], "mutes": [*mutes.to_json([silence])["mutes"], strange]}
    after = mutes.to_json([], before)
    assert after == {"schema": 1, "teams": ["a"], "mutes": [strange]}
    assert mutes.from_json(after) == []


# ---- as a list ----


def test_alerts_are_grouped_and_sorted() -> None:
    silence = mutes.create_mute(NODE, MuteKind.SILENCED, NOW, NOW + 60, "ada", "")
    listing = group_alerts(
        [
            unhealthy(reason("disk", since=NOW - 50), name="a"),
            unhealthy(reason("disk", since=NOW - 10), name="b"),
            down("gw"),
            down("n1", blamed="gw"),
            down("n2", blamed="gw"),
            unhealthy(DISK_CRITICAL, name="c", since=NOW),
            Verdict("well", State.OK, NOW),
            Verdict("new", State.UNKNOWN, NOW),
            Verdict("odd", State.UNKNOWN, NOW, reasons=(reason("probe", State.UNKNOWN),)),
            mutes.apply_mutes(unhealthy(DISK), [silence], NOW),
            unhealthy(DISK, name="m", maintenance=True),
        ]
    )
    assert [alert.node for alert in listing.active] == ["gw", "c", "b", "a", "odd"]
    assert listing.active[0].behind == ("n1", "n2")
    assert {alert.node for alert in listing.muted} == {"web01", "m"}
    assert listing.active[1].reasons == [DISK_CRITICAL]


@pytest.mark.parametrize(("down_after", "covered"), [(60, False), (680, False), (700, True), (730, True)])
def test_a_scheduled_reboot_covers_no_outage_that_begins_before_it(down_after, covered):
    due_at = NOW + 720
    mute = mutes.create_mute(NODE, MuteKind.REBOOTING, NOW, due_at + mutes.REBOOT_TIMEOUT, "", "")
    outage = replace(down(), reasons=(reason("reach", State.CRITICAL, since=NOW + down_after),))
    assert covers(replace(mute, is_scheduled=True), outage, due_at + 20) is covered


@pytest.mark.parametrize(
    ("steps", "covered"),
    [
        ([(300, Layer.LOGIN)], False),
        ([(430, Layer.LOGIN)], True),
        ([(430, Layer.LOGIN), (500, Layer.ICMP)], False),
        ([(430, Layer.LOGIN), (721, Layer.TCP), (725, Layer.ICMP)], True),
    ],
)
def test_a_scheduled_reboot_covers_the_refused_logins_of_its_last_five_minutes(steps, covered):
    due_at = NOW + 720
    mute = mutes.create_mute(NODE, MuteKind.REBOOTING, NOW, due_at + mutes.REBOOT_TIMEOUT, "", "")
    state = HealthState.blank(NODE.name, NOW)
    for seconds, layer in steps:
        observation = Observation(Reach(NOW + seconds, layer, "failed"), time=NOW + seconds)
        state = evaluate(state, observation, rules_for(NODE, Settings()))
    assert covers(replace(mute, is_scheduled=True), state.verdict, state.time) is covered


@pytest.mark.parametrize(
    ("rule", "began", "now", "covered"),
    [
        ("check", 35, 60, True),
        ("check.wiki.time", 35, 149, True),
        ("check", 35, 151, False),  # its service has had two minutes
        ("check", -10, 60, False),  # it is older than the reboot
        ("services.failed", 35, 60, False),
    ],
)
def test_checks_get_time_to_recover_after_a_planned_reboot(rule, began, now, covered):
    mute = replace(mutes.create_mute(NODE, MuteKind.REBOOTING, NOW, NOW + 600, "ada", ""), ended=NOW + 30)
    assert covers(mute, unhealthy(reason(rule, State.CRITICAL, since=NOW + began)), NOW + now) is covered
    end_time = time.strftime("%H:%M", time.localtime(NOW + 150))
    assert describe_mute(mute, NOW + 150) == f"just rebooted, muted until {end_time} by ada"


def test_a_check_that_a_reboot_mutes_is_not_called_acknowledged():
    reboot = replace(mutes.create_mute(NODE, MuteKind.REBOOTING, NOW, NOW + 600, "ada", ""), ended=NOW + 30)
    verdict = unhealthy(reason("check", since=NOW + 35), reason("disk"), reason("mem"))
    muted = mutes.apply_mutes(verdict, [reboot, ack(unhealthy(reason("mem")))], NOW + 60)
    assert describe_problem(NodeReport(muted), now=0).split("; ") == [
        "check is bad (muted by a planned reboot)",
        "disk is bad",
        "mem is bad (acknowledged)",
    ]


@pytest.mark.parametrize(("kind", "alert"), [(MuteKind.REBOOTING, True), (MuteKind.ASLEEP, False)])
def test_a_planned_reboot_does_not_cover_what_the_watcher_alerts_for(kind, alert):
    mute = mutes.create_mute(NODE, kind, NOW, NOW + 600, "ada", "")
    assert not mutes.apply_mutes(down(), [mute], NOW + 10).alert
    assert mutes.apply_mutes(down(), [mute], NOW + 10, team_alerts=["reach"]).alert is alert


@pytest.mark.parametrize(("ended", "is_replaced"), [(None, True), (NOW + 30, False)])
def test_a_finished_reboot_stays_planned_after_the_next_one(ended, is_replaced):
    first, second = (mutes.create_mute(NODE, MuteKind.REBOOTING, at, at + 600, "ada", "") for at in (NOW, NOW + 300))
    assert mutes.replaces(second, replace(first, ended=ended)) is is_replaced


@pytest.mark.parametrize(
    ("acknowledged", "refused_for", "covered"),
    [(Layer.ICMP, 20, True), (Layer.ICMP, 130, False), (Layer.TCP, 130, True)],
)
def test_a_dead_node_that_comes_back_without_sshd_is_news(acknowledged, refused_for, covered):
    reach = Reach(NOW, Layer.TCP, "refused", tcp_failure=TcpFailure(is_refused=True, port=22))
    observation = Observation(reach, time=NOW + refused_for)
    state = evaluate(HealthState.blank(NODE.name, NOW), observation, rules_for(NODE, Settings()))
    assert covers(ack(replace(down(), layer=acknowledged)), state.verdict, NOW + refused_for) is covered
