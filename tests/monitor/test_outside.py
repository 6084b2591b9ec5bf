"""URL and port checks against real servers on loopback. tests/lab/test_outside.py has jump hosts and outages."""

import errno
import json
import socket
import threading
from dataclasses import replace
from types import SimpleNamespace
from urllib.parse import quote

import pytest

from gridtui._base import lookup
from gridtui.cli.commands.check import describe_old_checks
from gridtui.fleet import Fleet
from gridtui.model import CheckTarget, CustomCheck, MuteKind, Node, State
from gridtui.monitor import Monitor
from gridtui.monitor.commands import NodeCommands
from gridtui.monitor.health.rules import rules_for
from gridtui.monitor.outside import dialer
from gridtui.monitor.outside.checks import run_outside_check
from gridtui.monitor.prometheus.live import PrometheusSource
from gridtui.ping import Pinger
from gridtui.settings import MonitorSettings, Settings, SshSettings
from gridtui.ssh import Pool

from ..certificates import Certificate
from ..program import Program
from ..thresholds import CALM, disable_rules
from ..waiting import async_until, until
from ..website import Website
from .fleets import inventory_of, quick, watching

LOCAL = Node("here", "here", local=True)
HOST = Node("wiki", "127.0.0.1", ping_only=True)
ROOT = Certificate("root", is_ca=True, end=3650)
OLD_CA = Certificate("old", ROOT, is_ca=True, end=5)


@pytest.fixture
def site():
    with Website() as site:
        yield site


def define(name="web", timeout=20.0, **target):
    return CustomCheck(name, "", timeout=timeout, target=CheckTarget(**target))


async def run(node=LOCAL, **settings):
    """Return the state, the text and the whole result of one check."""
    async with Pool(SshSettings()) as pool:
        result = await run_outside_check(define(**settings), node, pool)
    reading = result.readings["web"]
    return State(int(reading.value)), reading.text, result


@pytest.mark.parametrize(
    ("path", "settings", "state", "text"),
    [
        ("", {}, State.OK, "HTTP 200 OK in "),
        ("status/503", {}, State.CRITICAL, "HTTP 503 Service Unavailable"),
        ("status/302", {}, State.CRITICAL, "HTTP 302 Found"),
        ("status/401", {"statuses": (401,)}, State.OK, "HTTP 401"),
        ("", {"statuses": (401, 403)}, State.CRITICAL, "HTTP 200 OK, expected 401 or 403"),
        ("to/%2F", {"contains": "Welcome"}, State.OK, "HTTP 200"),
        ("loop", {}, State.CRITICAL, "more than 10 redirects"),
        ("loop", {"statuses": (302,)}, State.OK, "HTTP 302"),
        ("to/file:%2F%2F%2Fnothing", {}, State.CRITICAL, "a redirect leads to an invalid URL"),
        ("", {"contains": "welcome"}, State.CRITICAL, "the page does not contain `welcome`"),
        ("gzip", {"contains": "Welcome"}, State.OK, ""),
        ("damaged", {"contains": "Welcome"}, State.CRITICAL, "the compressed page is damaged"),
        ("brotli", {"contains": "Welcome"}, State.UNKNOWN, "a format other than gzip"),
        ("latin", {"contains": "Grüße"}, State.OK, ""),
        ("header", {"contains": "Привет"}, State.OK, ""),
        ("meta", {"contains": "こんにちは"}, State.OK, ""),
        ("wide", {"contains": "Welcome"}, State.OK, ""),
        ("nonsense", {"contains": "Welcome"}, State.OK, ""),
        ("bomb", {"contains": "a"}, State.CRITICAL, "the first 1 MiB of the page does not contain"),
        ("endless", {"contains": "a"}, State.CRITICAL, "the first 1 MiB of the page does not contain"),
        ("endless", {}, State.OK, ""),
        ("hints", {}, State.CRITICAL, "the reply does not end"),
        ("drip", {"contains": "x", "timeout": 0.3}, State.CRITICAL, " within "),
        ("cut", {}, State.CRITICAL, "incomplete"),
        ("cut", {"contains": "Welcome"}, State.CRITICAL, "incomplete"),
        ("stall", {"timeout": 0.3}, State.CRITICAL, " within "),
        ("brotli", {}, State.OK, ""),
        ("endless", {"contains": "x"}, State.OK, ""),
        ("drip", {"contains": "a", "timeout": 0.3}, State.CRITICAL, " within "),
        ("hang", {"timeout": 0.1}, State.CRITICAL, "no answer within"),
        ("echo", {}, State.CRITICAL, "the reply is missing, incomplete or not HTTP"),
    ],
)
async def test_a_page_is_judged_and_no_secret_is_shown(site, path, settings, state, text):
    url = f"http://ada:secret@127.0.0.1:{site.port}/{path}?token=secret"
    found_state, found_text, result = await run(url=url, **settings)
    assert (found_state, text in found_text) == (state, True), found_text
    assert "secret" not in repr(result) + repr(define(url=url))
    assert ("check.web.time" in result.values) == (state is State.OK)


async def test_a_check_with_a_value_from_the_vault_shows_no_part_of_it(site):
    _, text, _ = await run(replace(LOCAL, encrypted=frozenset({"checks"})), url=site.url, contains="secret")
    assert text == "check web: the page does not contain the text"


async def test_a_login_follows_redirects_only_on_its_own_server(site):
    with Website() as other:
        second_step = "/to/" + quote(other.url, safe="")
        state, _, _ = await run(url=f"http://ada:a%2Fb@127.0.0.1:{site.port}/to/{quote(second_step, safe='')}")
    assert (state, site.logins, other.logins) == (State.OK, ["Basic YWRhOmEvYg=="] * 2, [None])


async def test_a_remote_server_cannot_redirect_to_this_machine(site, monkeypatch):
    monkeypatch.setattr(dialer, "is_local_address", lambda address: address != "127.0.0.1")
    with Website(host="127.0.0.2") as private:
        _, text, _ = await run(url=f"{site.url}/to/{quote(private.url, safe='')}")
    assert text.endswith("a redirect to a local address is not followed")
    assert not private.logins


async def test_proxies_in_the_environment_are_ignored(site, monkeypatch):
    with Website() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url)
        state, _, _ = await run(url=site.url)
    assert (state, proxy.logins) == (State.OK, [])


async def test_ipv6():
    try:
        site = Website(host="::1")
    except OSError:
        pytest.skip("this machine has no IPv6")
    with site:
        _, text, _ = await run(url=f"{site.url}/status/404")
    assert text == f"check web: [::1]:{site.port}: HTTP 404 Not Found"


@pytest.mark.parametrize(
    ("certificate", "trusted", "text", "expiry"),
    [
        (Certificate("127.0.0.1", ROOT), ROOT, "HTTP 200", "the certificate expires in 90 days"),
        (Certificate("127.0.0.1", OLD_CA), ROOT, "HTTP 200", "the certificate of the CA `old` expires in 5 days"),
        (OWN := Certificate("127.0.0.1"), OWN, "HTTP 200", "expires in 90 days"),
        (OWN, ROOT, "is self-signed", None),
        (Certificate("127.0.0.1", ROOT), OWN, "is from an unknown CA", None),
        (Certificate("127.0.0.1", ROOT, end=-1), ROOT, "has expired", None),
        (Certificate("127.0.0.1", ROOT, start=9), ROOT, "is not valid yet", None),
        (Certificate("wiki", ROOT), ROOT, "is not for this IP address", None),
    ],
)
async def test_certificates(tmp_path, certificate, trusted, text, expiry):
    (tmp_path / "server.pem").write_text(certificate.for_server)
    (tmp_path / "ca.pem").write_text(trusted.pem)
    with Website(tmp_path / "server.pem") as site:
        state, found, result = await run(url=site.url, ca=str(tmp_path / "ca.pem"), contains="Welcome")
    assert text in found
    assert state is (State.OK if expiry else State.CRITICAL)
    if expiry:
        assert expiry in result.readings["web.cert_days"].text


async def test_after_a_redirect_the_server_of_an_expiring_certificate_is_named(site, tmp_path):
    (tmp_path / "server.pem").write_text(Certificate("127.0.0.1", ROOT, end=9).for_server)
    (tmp_path / "ca.pem").write_text(ROOT.pem)
    with Website(tmp_path / "server.pem") as final:
        _, _, result = await run(url=f"{site.url}/to/{final.url}", ca=str(tmp_path / "ca.pem"))
    assert f"127.0.0.1:{final.port}: the certificate expires in 9 days" in result.readings["web.cert_days"].text


@pytest.mark.parametrize(
    ("path", "has_days"), [("status/500", False), ("to/https://127.0.0.1:{closed_port}/", False), ("", True)]
)
async def test_a_failed_check_has_certificate_days_only_if_it_has_seen_all_servers(tmp_path, path, has_days):
    (tmp_path / "server.pem").write_text(Certificate("127.0.0.1", ROOT).for_server)
    (tmp_path / "ca.pem").write_text(ROOT.pem)
    with Website(tmp_path / "server.pem") as site, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"{site.url}/{path.format(closed_port=closed.getsockname()[1])}"
        state, _, result = await run(url=url, ca=str(tmp_path / "ca.pem"), contains="missing")
    assert (state, "check.web.cert_days" in result.values) == (State.CRITICAL, has_days)


@pytest.mark.parametrize(
    ("ca", "state", "text"),
    [
        ("", State.CRITICAL, "the server does not speak TLS"),
        ("/no/such.pem", State.UNKNOWN, "cannot read the file `ca`: no such file"),
        (__file__, State.UNKNOWN, "has no certificate"),
    ],
)
async def test_tls_that_cannot_begin(site, ca, state, text):
    found_state, found_text, _ = await run(url=site.url.replace("http", "https"), ca=ca)
    assert (found_state, text in found_text) == (state, True), found_text


async def test_a_port_that_accepts_or_refuses_shows_that_the_node_is_up():
    with Website() as site:
        accepted, _, first = await run(HOST, port=site.port)
        _, _, by_alias = await run(HOST, url=f"http://wiki:{site.port}")
        _, _, elsewhere = await run(replace(HOST, address="127.0.0.2"), url=site.url)
    _, refused, second = await run(HOST, port=site.port)
    assert (accepted, refused) == (State.OK, f"check web: port {site.port}: connection refused")
    assert [result.has_reached_node for result in (first, second, by_alias, elsewhere)] == [True, True, True, False]


@pytest.mark.parametrize(
    ("error", "state", "text"),
    [
        (socket.EAI_NONAME, State.CRITICAL, "unknown host name"),
        (socket.EAI_AGAIN, State.UNKNOWN, "no name server answers this machine"),
        (None, State.UNKNOWN, "no name server answers this machine within"),
    ],
)
async def test_names_that_do_not_resolve(monkeypatch, error, state, text):
    released = threading.Event()

    def resolve(host, port, family, flags=0):
        if error is None and not flags:
            released.wait(60)
        raise socket.gaierror(error, "")

    monkeypatch.setattr(lookup, "_getaddrinfo", resolve)
    found_state, found_text, _ = await run(url="http://wiki.invalid/", timeout=20 if error else 0.2)
    released.set()
    assert (found_state, text in found_text) == (state, True), found_text


async def test_a_jump_host_that_hangs_is_no_fault_of_the_service():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        node = replace(HOST, ssh_options={"proxyjump": f"127.0.0.1:{silent.getsockname()[1]}"})
        state, text, _ = await run(node, port=80, timeout=0.5)
    assert (state, "no login to its jump host" in text) == (State.UNKNOWN, True), text


# ---- in a fleet ----


def open_fleet(*nodes):
    return Fleet(inventory_of(*nodes), Settings(thresholds=CALM))


def ignore_pings(monkeypatch):
    """Make the pinger lose all pings, and return a list. While that has an item, they are answered again."""
    answering = []
    watch = Pinger.watch

    async def echo(*_):
        return None

    def watch_filtered(self, name, address, interval, timeout, on_ping, *args, **options):
        def on_filtered(name, rtt):
            on_ping(name, 0.001 if answering else None)

        watch(self, name, address, interval, timeout, on_filtered, *args, **options)

    monkeypatch.setattr(Pinger, "echo", echo)
    monkeypatch.setattr(Pinger, "watch", watch_filtered)
    return answering


@pytest.mark.slow
@pytest.mark.parametrize(("node", "count"), [(LOCAL, 1), (HOST, 1), (HOST, 20)])
async def test_a_hundred_checks_run_at_once_so_that_timeouts_do_not_add_up(site, node, count):
    checks = tuple(define(f"c{number}", timeout=30, url=f"{site.url}/together") for number in range(100 // count))
    nodes = [replace(node, name=f"n{number}", checks=checks) for number in range(count)]
    report = await open_fleet(*nodes).queries.check()
    assert [node.metrics["check"] for node in report.nodes] == [0] * count
    assert len(site.logins) == 100


@pytest.mark.slow
async def test_check_applies_thresholds_on_a_ping_only_host(tmp_path):
    (tmp_path / "server.pem").write_text(Certificate("127.0.0.1", ROOT, end=10).for_server)
    (tmp_path / "ca.pem").write_text(ROOT.pem)
    with Website(tmp_path / "server.pem") as site:
        web = replace(define(url=site.url, ca=str(tmp_path / "ca.pem")), interval=3600)
        node = replace(HOST, checks=(web, CustomCheck("disk", "true")))
        (first,) = (await open_fleet(node).queries.check()).nodes
        thresholds = {"check.web.cert_days": {"warn": 5}, "check.web.time": {"crit": 0}, "check:disk": False}
        (second,) = (await open_fleet(replace(node, thresholds=thresholds)).queries.check()).nodes

    states = {reason.key: reason.state for reason in first.verdict.reasons}
    assert states == {"check.web.cert_days": State.WARNING, "check:disk": State.UNKNOWN}
    (slow,) = second.verdict.reasons
    assert slow.text.startswith("check web: the answer takes ")


@pytest.mark.slow
@pytest.mark.parametrize("host", [HOST, LOCAL])
async def test_each_check_asks_whatever_the_interval(site, host):
    node = replace(host, checks=(replace(define(url=site.url), interval=3600),))
    for requests, damp in enumerate([True, True, False], start=1):
        await open_fleet(node).queries.check(damp=damp)
        assert len(site.logins) == requests


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("host", [{"ansible_connection": "local"}, {"gridtui_ping_only": True}])
def test_a_monitors_old_answer_hides_no_failure(site, tmp_path, host):
    host = host | {"ansible_host": "127.0.0.1", "gridtui_checks": {"web": {"url": site.url, "interval": "6h"}}}
    with Program(tmp_path) as program:
        program.settings("[posture]\ncheck = false\n" + disable_rules(CALM))
        program.inventory(json.dumps({"all": {"hosts": {"wiki": host}}}))
        program.start("watch")
        until(lambda: site.logins and program.run("check", "--changed").status == 0, timeout=60)

        site.status = 500
        until(lambda: "HTTP 500" in program.run("check", "--direct", "--changed").stdout, timeout=60)
        done = program.run("check", "--changed", fresh=True)
        assert (done.status, done.stdout) == (2, ""), done
        until(lambda: "HTTP 500" in program.run("events").stdout, timeout=60)

        site.status = 200  # only the monitor sees this recovery
        until(lambda: program.run("events").stdout.splitlines()[-1].split()[3] == "up", timeout=60)
        site.status = 500
        assert program.run("check", "--direct", "--changed").stdout == ""
        assert program.run("check", "--changed", fresh=True).stdout == ""
        until(lambda: "HTTP 500" in program.run("events").stdout.splitlines()[-1], timeout=60)
        site.status = 200
        until(lambda: "resolved" in program.run("check", "--changed", fresh=True).stdout, timeout=60)

        until(lambda: program.run("events").stdout.splitlines()[-1].split()[3] == "up", timeout=60)
        site.status = 503  # one direct check is enough for the monitor to ask again
        assert program.run("check", "--direct", "wiki").status == 2
        until(lambda: "HTTP 503" in program.run("events").stdout, timeout=60)
        site.status = 200
        until(lambda: program.run("events").stdout.splitlines()[-1].split()[3] == "up", timeout=60)

        site.status = 500  # a plain check asks, although nobody else has
        until(lambda: program.run("check", fresh=True).status == 2, timeout=60)


@pytest.mark.slow
async def test_a_failing_check_that_is_removed_is_not_fine_again(site):
    good, bad = define("good", url=site.url), define("bad", url=f"{site.url}/status/500")
    for checks, keys in [((good, bad), ["check:bad"]), ((good,), [])]:
        (node,) = (await open_fleet(replace(HOST, checks=checks)).queries.check(damp=True)).nodes
        assert [reason.key for reason in node.verdict.reasons] == keys


@pytest.mark.slow
async def test_a_person_learns_which_results_are_not_new():
    checks = (CustomCheck("backup", "true", interval=3600), CustomCheck("disk", "true"))
    fleet = open_fleet(replace(LOCAL, checks=checks))
    assert describe_old_checks(await fleet.queries.check()) == ""
    report = await fleet.queries.check()
    later = replace(report, time=report.time + 1200)
    assert describe_old_checks(later) == "checks with an `interval` have results that are up to 20 min old: backup"


@pytest.mark.slow
async def test_check_counts_a_host_that_ignores_pings_as_up_only_if_it_answers_itself(site, monkeypatch):
    ignore_pings(monkeypatch)
    checks = (define(url=site.url),)
    nodes = replace(HOST, checks=checks), replace(HOST, name="other", address="127.0.0.2", checks=checks)
    wiki, other = (await open_fleet(*nodes).queries.check()).nodes
    assert (wiki.verdict.state, other.reach.up) == (State.OK, False)


@pytest.mark.slow
async def test_a_host_that_ignores_pings_and_is_down_names_its_check(monkeypatch):
    ignore_pings(monkeypatch)

    async def time_out(*_, **__):
        raise OSError(errno.ETIMEDOUT, "")

    monkeypatch.setattr(dialer, "connect_first", time_out)
    (wiki,) = (await open_fleet(replace(HOST, checks=(define(port=80),))).queries.check()).nodes
    assert wiki.reach.error.endswith("; check web: port 80: connection timed out")


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
async def test_the_monitor_follows_checks(site, workers):
    checks = (replace(define(url=site.url), interval=0.3),)
    nodes = replace(HOST, checks=checks), replace(LOCAL, checks=checks)
    settings = replace(quick(SshSettings()), monitor=MonitorSettings(workers=workers))
    async with watching(Fleet(inventory_of(*nodes), settings)) as watched:

        def all_have(state):
            statuses = [watched.fleet.status(node.name) for node in nodes]
            return all(
                status.verdict.state is state and status.sample and status.sample.metrics.get("check.web") == state
                for status in statuses
            )

        for site.status, state in ((200, State.OK), (500, State.CRITICAL), (200, State.OK)):
            await watched.until(lambda state=state: all_have(state), 60, state.name)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
async def test_short_failures_in_a_parents_planned_reboot_are_no_flapping(site, workers):
    checks = (replace(define(url=site.url), interval=0.1),)
    guest = replace(HOST, name="guest", checks=checks, parent=LOCAL.name, ping_interval=0.5)
    other = replace(guest, name="other", parent=None)
    settings = replace(quick(SshSettings()), monitor=MonitorSettings(workers=workers))
    async with watching(Fleet(inventory_of(LOCAL, guest, other), settings)) as watched:

        def list_keys(node):
            return [reason.key for reason in watched.fleet.status(node.name).verdict.reasons]

        await watched.until(lambda: site.logins and not list_keys(guest) + list_keys(other), 60, "fine")
        await watched.fleet.alerts.mute([LOCAL.name], MuteKind.REBOOTING, seconds=600)
        while "flapping:check:web" not in list_keys(other):
            site.status = 500
            await watched.until(lambda: all("check:web" in list_keys(node) for node in (guest, other)), 60, "failing")
            site.status = 200
            await watched.until(lambda: "check:web" not in list_keys(guest) + list_keys(other), 60, "fine again")
        assert list_keys(guest) == []


@pytest.mark.slow
async def test_a_failure_during_an_outage_raises_no_alert_afterwards(site, monkeypatch):
    answering = ignore_pings(monkeypatch)
    site.status = 500
    node = replace(HOST, address="127.0.0.2", checks=(define(url=site.url),))
    async with watching(Fleet(inventory_of(node), quick(SshSettings()))) as watched:
        await watched.until(lambda: watched.fleet.status("wiki").verdict.reasons and site.logins, 30, "silent")
        site.status = 200
        answering.append(True)
        await watched.until(lambda: len(site.logins) == 2, 30, "checked again")
        await watched.until(lambda: watched.fleet.status("wiki").verdict.state is State.OK, 30, "fine")
    assert not [reason for event in watched.changes("wiki") for reason in event.after.reasons if reason.rule == "check"]


@pytest.mark.slow
async def test_a_host_that_stops_answering_pings_is_asked_by_its_checks(site, monkeypatch):
    answering = ignore_pings(monkeypatch)
    answering.append(True)
    node = replace(HOST, checks=(replace(define(url=site.url), interval=21600),))
    async with watching(Fleet(inventory_of(node), quick(SshSettings()))) as watched:
        await watched.until(lambda: site.logins and watched.fleet.status("wiki").verdict.state is State.OK, 30, "fine")
        answering.clear()
        await watched.until(lambda: len(site.logins) == 2, 30, "asked again")
        await watched.until(lambda: watched.fleet.status("wiki").trips.sent > 30, 30, "silent for long")
        assert watched.fleet.status("wiki").reach.up
    assert len(site.logins) == 2


def test_checks_that_cannot_be_evaluated_leave_the_node_usable(tmp_path):
    host = {"ansible_connection": "local", "gridtui_checks": {"wiki": {"url": "http://{{ nope }}/"}}}
    with Program(tmp_path) as program:
        program.settings(disable_rules(CALM))
        program.inventory(json.dumps({"all": {"hosts": {"app": host}}}))
        done = program.run("check")
        assert (done.status, "gridtui_checks of app cannot be evaluated" in done.stdout) == (3, True), done
        assert program.run("exec", "--", "true").status == 0
        assert program.run("inventory", "validate").status != 0


@pytest.mark.parametrize(("direct", "seconds"), [(False, [0, 4, 8, 24, 40, 56]), (True, list(range(0, 70, 2)))])
@pytest.mark.parametrize(("status", "thresholds"), [(500, {}), (200, {"check.web.time": {"warn": 0}})])
async def test_a_failure_is_confirmed_by_further_requests(site, direct, seconds, status, thresholds):
    site.status = status
    node = replace(HOST, checks=(replace(define(url=site.url), interval=60),), thresholds=thresholds)
    rules = rules_for(node, Settings())
    commands = NodeCommands()
    asked_at = []
    async with Pool(SshSettings()) as pool:
        for now in range(0, 70, 2):
            sample = commands.build_sample(node.name, rules, now)
            for command in commands.take_due(sample, rules, direct):
                await commands.run_without_login(command, node, pool, sample)
                asked_at.append(now)
    assert asked_at == seconds


@pytest.mark.parametrize(
    ("good_times", "restart_at", "seconds"),
    [
        (range(30, 200), None, [0, 4, 8, 24, 40, 44, 48, 56, 72, 104, 164]),
        (range(30, 42), None, [0, 4, 8, 24, 40, 44, 48, 52, *range(68, 200, 16)]),
        (range(30, 200), 30, [0, 4, 8, 24, 30, 34, 38, 46, 62, 94, 154]),
        (range(200), 30, [0, 30, 90, 150]),
    ],
)
async def test_a_recovery_is_confirmed_by_further_requests(site, good_times, restart_at, seconds):
    node = replace(HOST, checks=(replace(define(url=site.url), interval=60),))
    rules = rules_for(node, Settings())
    commands = NodeCommands()
    asked_at = []
    async with Pool(SshSettings()) as pool:
        for now in range(0, 200, 2):
            if now == restart_at:
                commands = NodeCommands(commands.to_json())
                commands.expire()
            site.status = 200 if now in good_times else 500
            sample = commands.build_sample(node.name, rules, now)
            for command in commands.take_due(sample, rules):
                await commands.run_without_login(command, node, pool, sample)
                asked_at.append(now)
    assert asked_at == seconds


async def test_an_answer_counts_from_the_moment_of_its_request(site):
    node = replace(HOST, checks=(define(url=site.url),))
    rules = rules_for(node, Settings())
    commands = NodeCommands()
    sample = commands.build_sample(node.name, rules, now=100)
    (command,) = commands.take_due(sample, rules)
    async with Pool(SshSettings()) as pool:
        await commands.run_without_login(command, node, pool, sample)
    assert (commands.has_reached_node(since=100), commands.has_reached_node(since=101)) == (True, False)


@pytest.mark.parametrize("limit", [30, "30", "30:", "@~:29.9"])
def test_days_for_a_certificate_are_a_lower_limit(limit):
    node = replace(HOST, checks=(define(url="https://wiki/"),), thresholds={"check.web.cert_days": {"warn": limit}})
    warn = rules_for(node, Settings()).metrics["check.web.cert_days"].warn
    assert (warn.alerts(9), warn.alerts(90)) == (True, False)


def test_response_times_are_recorded_and_their_names_redacted(site, tmp_path):
    host = {"ansible_host": "127.0.0.1", "gridtui_ping_only": True, "gridtui_checks": {"payroll": {"url": site.url}}}
    with Program(tmp_path) as program:
        program.inventory(json.dumps({"all": {"hosts": {"app": host}}}))
        seconds = program.run("check", "--json").json["nodes"][0]["metrics"]["check.payroll.time"]
        program.run("history", "export", "x.rec")
        for words in (["-m", "check.payroll.time"], ["--from", "x.rec", "-m", "check.check1.time"]):
            last_row = program.run("history", "--since", "1m", "--format", "csv", *words).stdout.split()[-1]
            assert float(last_row.split(",")[-1]) == pytest.approx(seconds, rel=0.04)
    assert b"payroll" not in (tmp_path / "x.rec").read_bytes()


async def test_a_monitor_that_reads_prometheus_says_that_checks_do_not_run():
    source = PrometheusSource(SimpleNamespace(interval=60))  # each of its polls fails
    monitor = Monitor({"wiki": replace(HOST, checks=(define(port=80),))}, Settings(), pool=None, source=source)
    logged = []
    monitor.emit = logged.append
    await monitor.start()
    source.start(monitor)
    await async_until(lambda: logged, lambda: "nothing was logged", 30)
    await monitor.close()
    assert logged[0].text == "gridtui_checks do not run with Prometheus as the source"
