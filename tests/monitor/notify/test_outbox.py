"""What is sent when, with a controlled clock, and delivery to real HTTP and SMTP servers."""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from gridtui import inventory
from gridtui._base import store
from gridtui._base.watch_socket import identify
from gridtui.errors import SettingsError
from gridtui.model import Layer, Mute, MuteKind, Reason, ReasonPhase, State, Verdict
from gridtui.monitor.health import CONTROLLER, CheckReport, NodeReport
from gridtui.monitor.health.policies import evaluate_policies, parse_policy
from gridtui.monitor.notify import Outbox, diagnose, live
from gridtui.monitor.notify.alerts import find_problems
from gridtui.monitor.notify.live import add_report
from gridtui.monitor.notify.services import read_services
from gridtui.settings import NotifySettings, Settings, state_folder
from tests.receivers import HttpReceiver, SmtpReceiver

NOON = time.mktime((2026, 6, 1, 12, 0, 0, 0, 0, -1))
NAMES = [f"n{number:03}" for number in range(1, 401)]


def down(name, text="down: connection refused", **more):
    return Verdict(name, State.CRITICAL, NOON, Layer.TCP, (Reason("reach", State.CRITICAL, text, NOON),), **more)


def disk(name, state=State.WARNING, text="/ is 91 % full", soft=False):
    return Verdict(name, State.OK if soft else state, NOON, reasons=(Reason("disk", state, text, NOON, soft=soft),))


def acknowledged(verdict):
    return replace(verdict, mute=Mute(MuteKind.ACKNOWLEDGED, verdict.node, NOON))


class Site:
    def __init__(self, folder, urls="json://127.0.0.1:1\nescalation=json://127.0.0.1:1/boss", **settings):
        self.now = NOON
        self.file = folder / "notify.conf"
        self.policies = {}
        self.file.write_text(urls)
        self.settings = NotifySettings(str(self.file), **settings)

    @property
    def outbox(self):
        """A new one each time, as in separate processes."""
        return Outbox(self.settings, lambda: self.now)

    def observe(self, *unhealthy, after=0, names=NAMES, sees=lambda rule: True, changed_outages=()):
        self.now += after
        verdicts = {name: Verdict(name, State.OK, NOON) for name in (CONTROLLER, *names)}
        verdicts |= {one.node: one for one in unhealthy}
        findings = find_problems(verdicts, evaluate_policies(self.policies, verdicts), "", sees)
        findings = replace(findings, changed_outages=frozenset(changed_outages))
        return self.outbox.add_findings("scope", findings, NAMES)

    def lines(self, *unhealthy, **options):
        messages = self.observe(*unhealthy, **options)
        return [f"{one.tag and '! '}{line}" for one in messages for line in one.body.splitlines()[:-2]]


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path, limit=100)


@pytest.fixture
def http():
    with HttpReceiver() as receiver:
        yield receiver


def test_300_nodes_are_one_line_and_so_is_their_recovery(site):
    failed = [down(name, f"down: 10.0.0.{at} refused") for at, name in enumerate(NAMES[:300])]
    assert site.lines(*failed) == ["CRITICAL 300 nodes are down: 10.0.0.0 refused (and similar); nodes: n[001-300]"]
    assert site.lines(*failed, after=60) == []
    assert site.lines(after=60) == [
        "RESOLVED 300 nodes, after 2 min; was: down: 10.0.0.0 refused (and similar); nodes: n[001-300]"
    ]
    assert site.lines() == []


def test_a_node_that_comes_back_with_a_fault_is_not_just_resolved(site):
    site.lines(down("n001"))
    assert site.lines(disk("n001", soft=True), after=60) == []
    assert [line.split()[0] for line in site.lines(disk("n001"), after=60)] == ["WARNING", "RESOLVED"]


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_a_recovery_waits_for_a_check_that_may_soon_alert(site, is_confirmed):
    site.lines(down("n001"))
    check = Reason("check", State.CRITICAL, "refused", NOON, object="web")
    full = disk("n001")
    if is_confirmed:
        waiting = replace(full, reasons=(check,), mute=Mute(MuteKind.REBOOTING, "n001", NOON))
    else:
        waiting = replace(full, reasons=(*full.reasons, replace(check, soft=True)))
    assert not [line for line in site.lines(waiting, after=60) if line.startswith("RESOLVED")]
    lines = site.lines(replace(full, state=State.CRITICAL, reasons=(check,)), after=60)
    assert (lines[0], lines[-1].split()[0]) == ("CRITICAL n001: refused", "RESOLVED")


def test_different_causes_stay_apart_and_blamed_nodes_join_their_gateway(site):
    assert site.lines(
        disk("n009"),
        down("n001", "down: the host key has CHANGED"),
        down("n002", "down: the host key is unknown"),
        down("n003"),
        down("n004", blamed="n003"),
        down("n005", blamed="n003"),
    ) == [
        "CRITICAL n001 is down: the host key has CHANGED",
        "CRITICAL n002 is down: the host key is unknown",
        "CRITICAL n003 is down: connection refused; 2 more unreachable as a result",
        "WARNING n009: / is 91 % full",
    ]


@pytest.mark.parametrize(
    ("verdicts", "options"),
    [
        ([], {"names": NAMES[1:]}),
        ([], {"sees": lambda rule: rule != "disk"}),
        ([Verdict("n001", State.UNKNOWN, NOON)], {}),
        ([down("n001", blamed="n002")], {}),
        ([acknowledged(disk("n001"))], {}),
        ([disk("n001", soft=True)], {}),
    ],
)
def test_no_recovery_is_announced_unless_it_was_observed(site, verdicts, options):
    site.observe(disk("n001"))
    assert site.lines(*verdicts, **options) == []
    assert site.lines() == ["RESOLVED n001, after 0 s; was: / is 91 % full"]


def test_a_worse_state_alerts_again_and_the_end_of_a_mute_does_not(site):
    assert site.lines(disk("n001", soft=True), acknowledged(disk("n002"))) == []
    site.observe(disk("n001"))
    worse = disk("n001", State.CRITICAL, "/ is 99 % full")
    assert site.lines(worse) == ["CRITICAL n001: / is 99 % full"]
    site.observe(acknowledged(worse))
    assert site.lines(worse) == []
    assert site.lines(replace(disk("n001"), maintenance=True)) == []
    assert site.lines(disk("n001")) == ["WARNING n001: / is 91 % full"]


def test_after_its_mute_an_outage_is_repeated_only_if_it_has_changed(site):
    site.observe(down("n001"))
    site.observe(acknowledged(down("n001")))
    assert site.lines(down("n001", "down: port 22 is closed")) == []
    site.observe(acknowledged(down("n001")))
    dead = down("n001", "down: no reply to ping")
    assert site.lines(dead, changed_outages={"n001"}) == ["CRITICAL n001 is down: no reply to ping"]
    assert site.lines(dead, changed_outages={"n001"}) == []


def test_a_recovery_names_the_problems_that_remain(site):
    site.observe(disk("n001"), disk("n003"))
    site.observe(down("n001"), down("n002"), disk("n003"))
    [line] = site.lines(disk("n001"), disk("n003"))
    assert line.endswith("nodes: n[001-002]; not resolved: other problems of n001")
    site.observe(disk("n001"), down("n003"))
    [line] = site.lines(disk("n001"), disk("n003"))
    assert line == "RESOLVED n003, after 0 s; was: down: connection refused; not resolved: disk"


def test_an_acknowledged_problem_that_is_no_longer_measured_is_not_resolved(site):
    site.observe(disk("n001"))
    findings = find_problems({"n001": Verdict("n001", State.OK, NOON)}, [], "", lambda rule: True)
    [message] = site.outbox.add_findings("scope", replace(findings, dismissed=frozenset({("n001", "disk")})), NAMES)
    assert message.body.startswith("CLOSED n001") and "no longer measured" in message.body
    assert message.state is State.UNKNOWN


async def test_a_monitor_that_dies_right_after_its_start_reports_no_success(tmp_path, http, monkeypatch):
    settings = Site(tmp_path, http.heartbeats).settings
    monkeypatch.setattr(live.asyncio, "sleep", AsyncMock(side_effect=[None, RuntimeError, RuntimeError]))
    for pings in (["/start", "/success"], ["/start"]):
        http.pings.clear()
        with pytest.raises(RuntimeError):
            await live.send_heartbeats(settings, log=pytest.fail)
        assert http.pings == pings


def test_a_problem_that_is_already_ending_is_no_news(site):
    reason = Reason("disk", State.WARNING, "fine again", NOON, phase=ReasonPhase.RECOVERING)
    assert site.lines(replace(disk("n001"), reasons=(reason,))) == []
    assert site.lines() == []


def test_the_rate_limit_never_holds_the_first_critical_of_a_node(tmp_path):
    site = Site(tmp_path, limit=1)
    first = down("n001")
    full = disk("n002", State.CRITICAL)
    assert "Further changes are held until 12:05, except" in site.observe(first)[0].body
    assert site.lines(full, after=10) == ["CRITICAL n002: / is 91 % full"]
    worse = replace(full, reasons=(*full.reasons, Reason("mem", State.CRITICAL, "memory is full", NOON)))
    assert site.lines(worse, after=10) == []
    assert site.lines(worse, after=290) == [
        "CRITICAL n002: memory is full",
        "RESOLVED n001, after 10 s; was: down: connection refused",
    ]
    assert site.lines(worse, first) == ["CRITICAL n001 is down: connection refused"]


@pytest.mark.parametrize(
    ("last", "line"),
    [
        ([], "RESOLVED n001, 7 times, 2 min in total; was: down: connection refused"),
        (
            [down("n001")],
            "CRITICAL n001 is down: connection refused; it ended and came back 7 times, after 2 min in total",
        ),
    ],
)
def test_held_outages_are_counted(tmp_path, last, line):
    site = Site(tmp_path, limit=1)
    lines = []
    for _ in range(7):
        outage = replace(down("n001"), reasons=(replace(down("n001").reasons[0], since=site.now + 15),))
        lines += site.lines(outage, after=15) + site.lines(after=18)
    assert lines[1:] + site.lines(*last, after=300) == [line]


def test_each_object_is_announced_once_and_a_removed_node_is_closed(site):
    a, b = (Reason("units.failed", State.WARNING, f"{name} has failed", NOON, object=name) for name in "ab")
    site.observe(Verdict("n001", State.WARNING, NOON, reasons=(a,)))
    (message,) = site.observe(Verdict("n001", State.WARNING, NOON, reasons=(a, b), acknowledged=frozenset({a.key})))
    assert (message.title, message.body.split("\n\n")[0]) == (
        "WARNING n001 (units.failed b)",
        "WARNING n001: b has failed",
    )
    nothing = find_problems({}, [], "", lambda rule: True)
    assert site.outbox.add_findings("scope", nothing, None) == []
    assert (
        "CLOSED n001, removed from the inventory; was: b has" in site.outbox.add_findings("scope", nothing, ())[0].body
    )


def test_the_end_of_drift_is_no_recovery(site):
    drift = Reason("posture.drift", State.WARNING, "tcp 0.0.0.0:8081 opened", NOON)
    site.observe(Verdict("n001", State.WARNING, NOON, reasons=(drift,)))
    assert site.lines(after=600) == ["CLOSED n001, no longer new; was: tcp 0.0.0.0:8081 opened"]


def test_version_1_is_migrated_without_repeating_or_resolving_an_alert(site):
    problem = {"subject": "n001", "rule": "disk", "state": 1, "text": "/a b is 91 % full (also /c, /d)", "since": NOON}
    problem |= {"muted": False, "behind": 0, "pending": False, "announced": NOON, "escalated": False, "resolved": 0.0}
    document = {"events": [], "jobs": {}, "sent": [], "count": 1, "messages": [], "failures": {}}
    store.write_json(
        store.ensure_state_dir() / "notifications.json", document | {"schema": 1, "problems": {"scope": [problem]}}
    )
    reasons = tuple(Reason("disk", State.WARNING, name, NOON, object=name) for name in ("/a b", "/c", "/d", "/new"))
    assert site.lines(Verdict("n001", State.WARNING, NOON, reasons=reasons)) == ["WARNING n001: /new"]


def test_a_heartbeat_url_may_hold_a_password(tmp_path, http):
    assert Site(tmp_path, f"success=http://ada:p%40ss@{http.address}/up").outbox.ping("success") == []
    assert (http.pings, http.login) == (["/up"], "Basic YWRhOnBAc3M=")


def test_warnings_do_not_use_up_the_limit_of_critical_alerts(tmp_path):
    site = Site(tmp_path, limit=1)
    site.observe(disk("n001"))
    assert site.lines(disk("n001"), disk("n002")) == []
    assert len(site.lines(disk("n001"), disk("n002"), down("n003"))) == 2


def test_a_check_leaves_alerts_to_a_monitor_unless_that_is_stopped(site):
    nodes = inventory.localhost()
    report = CheckReport(NOON, 0, (NodeReport(disk("localhost")),))
    with store.lock(f"notify-{identify(())}") as lock:
        assert add_report(site.outbox, nodes, report) == []
        assert len(add_report(site.outbox, nodes, report, thresholds=["disk=80"])) == 1
        os.utime(lock, (0, time.time() - 31))
        assert add_report(site.outbox, nodes, report) == [], "the monitor itself, after it was continued"
        lock.write_text("1\n")
        os.utime(lock, (0, time.time() - 31))
        assert len(add_report(site.outbox, nodes, report)) == 1


@pytest.mark.parametrize("wake", [True, False])
def test_quiet_hours(tmp_path, wake):
    site = Site(tmp_path, quiet_hours="22:00-12:30", wake=wake)
    assert site.lines(disk("n001")) == []
    during = site.lines(disk("n001"), down("n002"))
    later = site.lines(disk("n001"), down("n002"), after=1799) + site.lines(
        disk("n001"), acknowledged(down("n002")), after=1
    )
    assert (len(during), later) == ((2, []) if wake else (0, ["WARNING n001: / is 91 % full"]))


def test_escalation_happens_once_unless_acknowledged(site):
    site.observe(down("n001"), down("n002"), disk("n003"))
    now = down("n001"), acknowledged(down("n002")), disk("n003")
    assert site.lines(*now, after=1799) == []
    (message,) = site.observe(*now, after=1)
    assert message.tag == "escalation"
    assert message.title == "Not acknowledged for 30 min: CRITICAL n001 (down)"
    assert site.lines(*now, after=9000) == []
    assert [line[:16] for line in site.lines(disk("n003"))] == ["RESOLVED 2 nodes", "! RESOLVED n001,"]


def test_a_policy_replaces_the_alerts_that_it_counts(site):
    site.policies = {parse_policy("render", {"crit": "10%"}): NAMES[:20]}
    assert site.lines(down("n001"), down("n002"), disk("n003")) == ["WARNING n003: / is 91 % full"]
    failed = list(map(down, NAMES[:3]))
    assert site.lines(*failed) == ["CRITICAL policy render: 3 of 20 nodes down (15 %): n[001-003]"]
    assert site.lines(*map(acknowledged, failed), after=9000) == []
    assert [line[:23] for line in site.lines(down("n001"), disk("n003"))] == ["RESOLVED policy render,"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_in_the_end_the_receiver_knows_exactly_the_current_problems(tmp_path, seed):
    site = Site(tmp_path, limit=1)
    chance = random.Random(seed)
    believed = set()
    for step in range(41):
        if step < 40:
            failed = {name for name in "abc" if chance.random() < 0.4}
        verdicts = [down(f"n00{ord(name) - 96}", f"cause {name * 2}x") for name in failed]
        for line in site.lines(*verdicts, after=chance.choice((1, 100)) if step < 40 else 300, names=NAMES[:3]):
            name = line.partition("cause ")[2][0]
            if line.startswith("CRITICAL"):
                assert name not in believed or "came back" in line
                believed.add(name)
            else:
                believed.discard(name)
    assert believed == failed


@pytest.mark.slow
def test_node_text_stays_text(tmp_path):
    smtp = SmtpReceiver()
    site = Site(tmp_path, f"{smtp.url}&format=html")
    site.observe(disk("n001", text="/é\r\nBcc: x@example.org <b>@everyone</b> <!channel> is full"))
    with smtp:
        assert site.outbox.deliver() == []
    (mail,) = smtp.mails
    assert mail["Bcc"] is None
    assert mail["Subject"] == "WARNING n001 (disk)"
    html = mail.get_body(("html",)).get_content()
    assert "&lt;b&gt;" in html
    assert "<b>" not in html
    assert "@everyone" not in html


@pytest.mark.slow
def test_a_service_that_is_down_or_rejects_gets_everything_later_and_others_nothing_twice(tmp_path, http):
    smtp = SmtpReceiver()
    site = Site(tmp_path, f"{http.url}\n{smtp.url}")
    site.observe(down("n001"))
    (error,) = site.outbox.deliver()
    assert error.startswith("cannot notify mailto (line 2): ")
    site.observe(after=60)
    with smtp:
        smtp.reply = "451 try later"
        site.outbox.deliver()
        assert site.outbox.is_failing()
        smtp.reply = "250 OK"
        site.outbox.deliver()
        assert smtp.mails == []  # the pause has not ended
        site.now += 300
        assert site.outbox.deliver() == site.outbox.deliver() == []
    assert [mail["Subject"] for mail in smtp.mails] == http.titles
    assert [title[:8] for title in http.titles] == ["CRITICAL", "RESOLVED"]
    assert site.outbox.read().messages == []
    assert not site.outbox.is_failing()


@pytest.mark.slow
def test_a_slow_service_gets_one_copy_although_several_processes_deliver(tmp_path, http):
    site, http.delay = Site(tmp_path, http.url), 4.5  # longer than Apprise's own timeout
    site.observe(down("n001"))
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda _: site.outbox.deliver(), range(3))) == [[], [], []]
    assert site.outbox.deliver(now=True) == []
    assert len(http.messages) == 1


def test_a_rejected_message_does_not_block_later_ones_forever(tmp_path, http):
    site = Site(tmp_path, http.url)
    http.reject = "n001"
    site.observe(down("n001"))
    site.observe(down("n001"), disk("n002"))
    for _ in range(6):
        assert http.titles == []
        site.outbox.deliver(now=True)
    assert http.titles == ["WARNING n002 (disk)"]
    assert [message.id for message in site.outbox.read().messages] == [1]


def test_a_corrected_url_gets_the_waiting_messages_and_urls_are_not_stored(tmp_path, http):
    site = Site(tmp_path, "json://user:hunter22@127.0.0.1:1/s3cret-token")
    site.observe(down("n001"))
    shown = "".join(site.outbox.deliver()) + (state_folder() / "notifications.json").read_text()
    assert "Connection error" in shown
    assert "hunter22" not in shown
    assert "s3cret" not in shown
    site.file.write_text(http.url)
    assert site.outbox.deliver() == []
    assert len(http.messages) == 1


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_file_as_people_save_it(tmp_path, encoding):
    text = '# é\r\n\r\n json://a/b?x=1#y  # chat\r\nEscalation = "json://c"\r\njson://a/b?x=1#y\r\nstart=https://d\r\n'
    (tmp_path / "f").write_bytes(text.encode(encoding))
    assert [(one.url, one.tag) for one in read_services(NotifySettings(str(tmp_path / "f")))] == [
        ("json://a/b?x=1#y", ""),
        ("json://c", "escalation"),
        ("https://d", "start"),
    ]


@pytest.mark.parametrize(
    ("text", "settings", "message"),
    [
        ("\nhunter22", {}, "line 2: invalid URL"),
        ("escalate=json://hunter22", {}, "line 1: unknown tag"),
        ("start=file:///hunter22", {}, "line 1: invalid start URL"),
        ("escalation=json://hunter22", {}, "only escalation services"),
        ("json://a", {"quiet_hours": "night"}, "notify.quiet_hours: invalid hours"),
        ("#" * 100_001, {}, "larger than 100 kB"),
    ],
    ids=range(6),
)
def test_an_invalid_setup_names_the_cause_but_no_secret(tmp_path, text, settings, message):
    with pytest.raises(SettingsError, match=message) as error:
        Outbox(Site(tmp_path, text, **settings).settings)
    assert "hunter22" not in str(error.value)


def test_diagnosis(tmp_path):
    site = Site(tmp_path, "json://a\nnosuch://hunter22")
    site.file.chmod(0o644)
    assert [(ok, text[:28]) for ok, text, _ in diagnose(Settings(notify=site.settings))] == [
        (False, f"other users can read {site.file}"[:28]),
        (True, "json (line 1): valid URL"),
        (False, "nosuch (line 2): invalid URL"),
    ]
