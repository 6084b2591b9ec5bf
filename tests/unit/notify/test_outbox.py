"""What is sent when, with a controlled clock, and delivery to real HTTP and SMTP servers."""

import os
import random
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from gridtui import inventory, store
from gridtui.errors import SettingsError
from gridtui.health import CONTROLLER, CheckReport, NodeReport
from gridtui.health.policies import evaluate_policies, parse_policy
from gridtui.model import Layer, Mute, MuteKind, Reason, State, Verdict
from gridtui.notify import Outbox, diagnose
from gridtui.notify.alerts import find_problems
from gridtui.notify.live import add_report
from gridtui.notify.services import read_services
from gridtui.settings import NotifySettings, Settings, state_folder
from gridtui.watch_socket import identify
from tests.receivers import HttpReceiver, SmtpReceiver

NOON = time.mktime((2026, 6, 1, 12, 0, 0, 0, 0, -1))
NAMES = [f"n{number:03}" for number in range(1, 401)]


def down(name, text="down at tcp: connection refused", **more):
    return Verdict(name, State.CRITICAL, NOON, Layer.TCP, (Reason("reach", State.CRITICAL, text, NOON),), **more)


def disk(name, state=State.WARNING, text="/ is 91 % full", soft=False):
    return Verdict(name, State.OK if soft else state, NOON, reasons=(Reason("disk", state, text, NOON, soft=soft),))


def acknowledged(verdict):
    return replace(verdict, mute=Mute(MuteKind.ACKNOWLEDGED, verdict.node, NOON))


class Site:
    def __init__(self, folder, urls="json://127.0.0.1:1\nescalation=json://127.0.0.1:1/boss", **settings):
        self.now, self.file, self.policies = NOON, folder / "notify.conf", {}
        self.file.write_text(urls)
        self.settings = NotifySettings(str(self.file), **settings)

    @property
    def outbox(self):
        """A new one each time, as in separate processes."""
        return Outbox(self.settings, lambda: self.now)

    def observe(self, *unhealthy, after=0, names=NAMES, sees=lambda rule: True):
        self.now += after
        verdicts = {name: Verdict(name, State.OK, NOON) for name in (CONTROLLER, *names)}
        verdicts |= {one.node: one for one in unhealthy}
        findings = find_problems(verdicts, evaluate_policies(self.policies, verdicts), "", sees)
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
    failed = [down(name, f"down at tcp: 10.0.0.{at} refused") for at, name in enumerate(NAMES[:300])]
    assert site.lines(*failed) == ["CRITICAL 300 nodes: down at tcp: 10.0.0.0 refused (and similar); nodes: n[001-300]"]
    assert site.lines(*failed, after=60) == []
    assert site.lines(after=60) == [
        "RESOLVED 300 nodes, after 2 min; was: down at tcp: 10.0.0.0 refused (and similar); nodes: n[001-300]"
    ]
    assert site.lines() == []


def test_different_causes_stay_apart_and_blamed_nodes_join_their_gateway(site):
    assert site.lines(
        disk("n009"),
        down("n001", "down at login: the host key has CHANGED"),
        down("n002", "down at login: the host key is unknown"),
        down("n003"),
        down("n004", blamed="n003"),
        down("n005", blamed="n003"),
    ) == [
        "CRITICAL n001: down at login: the host key has CHANGED",
        "CRITICAL n002: down at login: the host key is unknown",
        "CRITICAL n003: down at tcp: connection refused; 2 more unreachable as a result",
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


def test_a_worse_state_and_the_end_of_a_mute_alert_again(site):
    assert site.lines(disk("n001", soft=True), acknowledged(disk("n002"))) == []
    site.observe(disk("n001"))
    worse = disk("n001", State.CRITICAL, "/ is 99 % full")
    assert site.lines(worse) == ["CRITICAL n001: / is 99 % full"]
    site.observe(acknowledged(worse))
    assert site.lines(worse) == ["CRITICAL n001: / is 99 % full"]


def test_changes_beyond_the_limit_become_a_digest(tmp_path):
    site, first = Site(tmp_path, limit=1), down("n001")
    site.observe(first)
    assert site.lines(first, down("n002"), after=10) == []
    assert site.lines(down("n003"), after=10) == []
    assert site.lines(first, down("n003"), after=280) == [
        "CRITICAL n003: down at tcp: connection refused",
        "RESOLVED n002, after 20 s; was: down at tcp: connection refused",
    ]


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
    assert message.title == "Not acknowledged for 30 min: CRITICAL n001: down at tcp: connection refused"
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
    site, chance, believed = Site(tmp_path, limit=1), random.Random(seed), set()
    for step in range(41):
        if step < 40:
            failed = {name for name in "abc" if chance.random() < 0.4}
        verdicts = [down(f"n00{ord(name) - 96}", f"cause {name * 2}x") for name in failed]
        for line in site.lines(*verdicts, after=chance.choice((1, 100)) if step < 40 else 300, names=NAMES[:3]):
            if line.startswith("CRITICAL"):
                assert line[-2] not in believed
                believed.add(line[-2])
            else:
                believed.discard(line[-2])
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
    assert mail["Subject"].startswith("WARNING n001: /é··Bcc")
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
    site, http.reject = Site(tmp_path, http.url), "n001"
    site.observe(down("n001"))
    site.observe(down("n001"), disk("n002"))
    for _ in range(6):
        assert http.titles == []
        site.outbox.deliver(now=True)
    assert http.titles == ["WARNING n002: / is 91 % full"]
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
