"""The words for a change of a node that has several problems."""

from dataclasses import replace

import pytest

from gridtui.events import VerdictChanged
from gridtui.model import Mute, MuteKind, Reason, State, Verdict
from gridtui.monitor.event_text import explain_event, is_alarm
from gridtui.monitor.recorder import Recording, serialiser


def with_failed_units(units):
    reasons = tuple(Reason("units.failed", State.WARNING, f"{unit} has failed", 1.0, object=unit) for unit in units)
    return Verdict("web", State.WARNING if units else State.OK, 1.0, reasons=reasons)


@pytest.mark.parametrize(("after", "is_unmuted"), [("a", True), ("ab", False), ("b", False)])
def test_another_problem_is_not_the_end_of_an_acknowledgement(after, is_unmuted):
    before = replace(with_failed_units("a"), mute=Mute(MuteKind.ACKNOWLEDGED, "web", 1.0))
    event = VerdictChanged(2.0, "web", before, with_failed_units(after))
    assert ("unmuted" in explain_event(event, now=2.0)) is is_unmuted


@pytest.mark.parametrize(
    ("before", "after", "text", "alarm"),
    [
        ("ab", "a", "ended: units.failed:b; now: a has failed", False),
        ("ab", "ac", "ended: units.failed:b; now: a has failed; c has failed", True),
        ("a", "ab", "a has failed; b has failed", True),
        ("a", "", "", False),
    ],
)
def test_the_end_of_one_problem_is_no_new_failure_of_another(before, after, text, alarm):
    event = VerdictChanged(2.0, "web", with_failed_units(before), with_failed_units(after))
    assert explain_event(event, now=2.0) == text
    assert is_alarm(event) is alarm

    with Recording.empty({}) as recording:  # plots and the line after an absence find their alarms with SQL
        when, _, kind, body = serialiser.encode_event(event, reach=None)
        recording.database.rows("INSERT INTO happened VALUES (1, ?, 1, ?, 1, ?)", (when, int(kind), body))
        assert recording.alarms() == ([2.0] if alarm else [])
