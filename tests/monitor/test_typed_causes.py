"""Typed fields decide, survive each file, and are derived from the texts of earlier releases."""

import errno
import json
from dataclasses import replace

import pytest

from gridtui._base.lookup import NO_REPLY, get_tcp_failure
from gridtui.model import Layer, MuteKind, Node, Reach, Reading, Reason, ReasonPhase, State, TcpFailure, Verdict
from gridtui.monitor.health import HealthState, Observation, evaluate, mutes, rules_for, triggers
from gridtui.monitor.health.messages import describe_outage
from gridtui.monitor.notify.alerts import Line
from gridtui.monitor.notify.outbox import NotifyState
from gridtui.monitor.recorder import serialiser
from gridtui.settings import Settings
from gridtui.ssh.failures import LoginStage, mask_encrypted, translate_login_error

NODE = Node("n", "n")
FULL = {"disk": 99.0}, {}
GONE = {"gpu.state": 2.0}, {"readings": {"gpu.state": {"0": Reading(2.0, "reworded", is_removed=True)}}}


def through_json(document):
    return json.loads(json.dumps(document))


@pytest.mark.parametrize(
    ("samples", "phase"),
    [
        ([FULL], ReasonPhase.PRESENT),
        ([FULL, ({"disk": 5.0}, {})], ReasonPhase.RECOVERING),
        ([FULL, ({}, {})], ReasonPhase.UNMEASURED),
        ([FULL, ({}, {}), FULL], ReasonPhase.PRESENT),
        ([GONE], ReasonPhase.REMOVED),
    ],
)
def test_the_phase_of_a_reason_does_not_depend_on_its_text(monkeypatch, samples, phase):
    monkeypatch.setattr(triggers, "NOT_MEASURED", "reworded")
    monkeypatch.setattr(triggers, "describe_recovery", lambda *_: "reworded")
    rules = rules_for(NODE, Settings())
    state = HealthState.blank("n")
    for metrics, parts in samples:
        state = evaluate(state, Observation(Reach(state.time + 60), {"uptime": 1, **metrics}, parts), rules)
    stored = HealthState.from_json("n", through_json(state.to_json()))
    recorded, _ = serialiser.read_state("n", 0, json.loads(serialiser.encode_state(state.verdict, Reach(0))))
    for verdict in (state.verdict, stored.verdict, recorded):
        assert [reason.phase for reason in verdict.reasons] == [phase]
    assert stored.levels == state.levels


@pytest.mark.parametrize(
    ("text", "phase"),
    [
        ("/ is 96 % full", ReasonPhase.PRESENT),
        ("back to 5 %, 1 of 2 times in a row (was: / is 96 % full)", ReasonPhase.RECOVERING),
        ("not measured now (was: / is 96 % full)", ReasonPhase.UNMEASURED),
        ("GPU 0 is gone; fix: reseat it, or accept its removal with `gridtui ack`", ReasonPhase.REMOVED),
    ],
)
def test_a_reason_of_an_earlier_release_gets_its_phase(text, phase):
    verdict = Verdict("n", State.CRITICAL, 1.0, reasons=(Reason("disk", State.CRITICAL, text, 1.0),))
    document = HealthState(verdict).to_json()
    del document["reasons"][0]["phase"]
    assert HealthState.from_json("n", document).verdict.reasons[0].phase is phase
    row = {"v": {"s": 2, "t": 1.0, "r": [["disk", 2, text, 1.0, None, 0]]}}
    assert serialiser.read_state("n", 0, row)[0].reasons[0].phase is phase


@pytest.mark.parametrize(
    ("error", "encrypted", "text"),
    [
        (TimeoutError(), (), "no reply to SSH"),
        (OSError(errno.EHOSTUNREACH, ""), (), "no reply to SSH"),
        (OSError(errno.ECONNREFUSED, ""), (), "connection refused; is sshd running on port 2222?"),
        (OSError(errno.ECONNREFUSED, ""), ("port",), "reworded"),
        (OSError(errno.EACCES, ""), (), "reworded"),
    ],
)
def test_an_outage_is_described_without_reading_its_error(error, encrypted, text):
    translated = translate_login_error(error, LoginStage.CONNECT, "ada@n:2222", "n", port=2222)
    mask_encrypted(translated, replace(NODE, port=2222, encrypted=frozenset(encrypted)))
    reach = Reach(1.0, Layer.TCP, "reworded", tcp_failure=get_tcp_failure(translated))
    assert describe_outage(reach) == text
    row = serialiser.encode_state(Verdict("n", State.OK, 1.0), reach)
    assert serialiser.read_state("n", 0, json.loads(row))[1] == reach


@pytest.mark.parametrize(
    ("error", "failure"),
    [
        ("192.0.2.4 port 22: no answer within 1.3 s", NO_REPLY),
        ("ada@web4:2222: connection refused; is sshd", TcpFailure(is_refused=True, port=2222)),
        ("web4: no such host name", None),
    ],
)
def test_an_outage_in_an_earlier_recording_gets_its_failure(error, failure):
    row = {"v": {"s": 2, "t": 1.0}, "c": {"t": 1.0, "m": "icmp", "l": "tcp", "e": error}}
    assert serialiser.read_state("n", 0, row)[1].tcp_failure == failure


def test_a_scheduled_reboot_is_stored_as_such():
    mute = mutes.create_mute(NODE, MuteKind.REBOOTING, 1.0, 2.0, "", "reworded")
    document = through_json(mutes.to_json([mute, replace(mute, is_scheduled=True)]))
    earlier = document["mutes"][0] | {"why": "scheduled on the node"}
    del earlier["scheduled"]
    document["mutes"].append(earlier)
    assert [mute.is_scheduled for mute in mutes.from_json(document)] == [False, True, True]


def test_waiting_lines_keep_their_titles_and_the_form_that_earlier_releases_read():
    text = "job 3: failed; 3 on n: exit status 1"
    state = NotifyState(events=[Line(State.WARNING, "reworded", text)])
    document = through_json(state.to_json())
    assert NotifyState.from_json(document).events == state.events
    assert document["events"] == [[State.WARNING, text]]
    del document["titles"]
    earlier = NotifyState.from_json(document)
    assert earlier.events == [Line(State.WARNING, "job 3: failed", text)]
    state.merge(earlier)
    assert len(state.events) == 1
