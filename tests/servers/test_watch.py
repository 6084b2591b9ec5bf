"""The background monitor and notifications: the real program, SSH nodes on loopback, and a real HTTP receiver."""

import asyncio
import contextlib
import os
import re
import signal
import socket
import sys
import threading
import urllib.request

import asyncssh
import pytest

from gridtui import Fleet, sim
from gridtui.events import MessageLogged
from gridtui.jobs import JobId, JobState, Spec
from gridtui.jobs.dispatch.dispatcher import Dispatcher
from gridtui.jobs.jobs import get_system
from gridtui.model import State
from gridtui.servers import exporter
from gridtui.servers.watch import checks, server
from gridtui.sim.server import SimConnection
from tests.receivers import HttpReceiver
from tests.waiting import async_until, until

from ..cli.terminal import Terminal
from ..program import Program

METRICS = {"cpu", "cpu.core", "mem", "disk", "load", "net.rx", "gpu.temp", "clock", "rtt", "loss"}

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


class Site:
    """Simulated nodes in a thread of this process, so that a test can count their connections and switch them off."""

    def __init__(self, program, http, stack):
        self.program = program
        self.http = http
        self._stack = stack
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._loop.run_forever)
        thread.start()
        stack.callback(self._loop.close)
        stack.callback(thread.join)
        stack.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        self.settings = program.settings("")
        self.services = self.settings.with_name("notify.conf")

    def _call(self, work):
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def start_nodes(self, count, calm=True):
        self.inventory = self.program.folder / "sim" / "inventory.yaml"
        context = sim.serve(count, self.inventory.parent, calm=calm, cycle=(9999, 1))
        self.hosts = {host.endpoint.profile.name: host for host in self._call(context.__aenter__()).hosts}
        self.names = list(self.hosts)
        self._stack.callback(lambda: self._call(context.__aexit__(None, None, None)))
        self.program.env["GRIDTUI_INVENTORY"] = str(self.inventory)

    def switch(self, names, on):
        async def switch():
            for name in names:
                await self.hosts[name].up() if on else self.hosts[name].down()

        self._call(switch())

    def count_connections(self):
        return sum(len(host.connections) for host in self.hosts.values())

    def watch(self):
        running = self.program.start("watch")
        until(lambda: b"monitoring" in running.so_far(), timeout=60)
        return running

    def check(self, *words, **options):
        """Return the result, and whether the monitor answered: only then is click never imported."""
        done = self.program.run("check", *words, fresh=True, env={"PYTHONPROFILEIMPORTTIME": "1"} | options)
        return done, " click\n" not in done.stderr

    def ask(self, *words):
        def attempt():
            done, answered = self.check(*words)
            return answered and done

        return until(attempt, timeout=60)


@pytest.fixture
def site(tmp_path):
    # The programs end first. A connection that arrived while the nodes stop would never be closed.
    with contextlib.ExitStack() as stack, HttpReceiver() as http, Program(tmp_path) as program:
        yield Site(program, http, stack)


def outline(done):
    nodes = [
        {key: node[key] for key in ("name", "state", "layer", "up", "alert", "maintenance", "caused_by")}
        | {
            "reasons": [(one["rule"], one["state"]) for one in node["reasons"]],
            "metrics": node["metrics"].keys() & METRICS,
        }
        for node in done.json["nodes"]
    ]
    return done.status, done.json["state"], done.json["counts"], done.json["policies"], nodes


def test_check_gives_the_same_result_with_the_monitor(site):
    site.start_nodes(32, calm=False)
    site.settings.write_text('[policies.all]\nwarn = 1\ncrit = "50%"\n')
    site.switch(site.names[-1:], False)
    site.program.run("silence", site.names[1])
    site.watch()
    until(lambda: site.count_connections() == 29, timeout=60)
    for words in ((), ("-w", "@web", "--warn", "cpu.core=200:"), ("-w", "state=down"), ("-w", "os=debian")):
        direct, answered = site.check("--json", "--direct", *words)
        assert not answered
        assert outline(site.ask("--json", *words)) == outline(direct)
    for form in ("text", "nagios"):
        ours = site.ask("--format", form)
        direct = site.check("--format", form, "--direct")[0]
        assert ours.stdout.split(" (")[0] == direct.stdout.split(" (")[0]
        assert "3 of 32 nodes down (9.38 %)" in ours.stdout
        assert "--host-keys accept-new check" in ours.stdout
    assert site.ask("--format", "prometheus", "--output", "out.prom").stdout == ""
    assert "gridtui_check_state 2" in (site.program.folder / "out.prom").read_text()


def test_the_monitor_answers_only_for_its_own_inventory_and_settings(site):
    site.start_nodes(3)
    monitor = site.watch()
    assert site.ask().stdout.startswith("OK: 3 nodes up")
    second = site.program.run("watch")
    assert (second.status, f"already running for this inventory (process {monitor.pid})" in second.stderr) == (1, True)
    other = site.program.inventory("all: {hosts: {here: {ansible_connection: local}}}", "other.yaml")
    strict = site.program.inventory('[thresholds]\nmem = { crit = "100:" }', "strict.toml")
    for words, variables, text in (
        (("--json", "-i", other), {}, '"here"'),
        ((), {"GRIDTUI_CONFIG": str(strict)}, "CRITICAL: 3 of 3"),
        ((), {"GRIDTUI_CHECK_FORMAT": "nagios"}, "GRIDTUI OK"),
        (("-w", "nobody"), {}, "UNKNOWN: `nobody`"),
        (("--help",), {}, "Usage:"),
    ):
        done, answered = site.check(*words, **variables)
        assert (answered, text in done.stdout) == (False, True), done

    assert "monitor: it has other settings\n" in site.check("-v", GRIDTUI_CONFIG=str(strict))[0].stderr

    text = site.inventory.read_text()
    site.inventory.write_text(text + "\n[")
    assert site.check()[0].stdout.startswith("UNKNOWN: ")
    until(lambda: b"inventory not reloaded" in monitor.so_far(), timeout=60)
    assert site.check()[0].stdout.startswith("UNKNOWN: ")
    monitor.send(signal.SIGHUP)
    until(lambda: b"\nnot reloaded: " in monitor.so_far(), timeout=60)
    assert monitor.so_far().count(b"monitoring 3 nodes") == 1
    site.inventory.write_text(text.replace(f"{site.names[0]}:", "renamed:"))
    assert '"renamed"' in site.check("--json")[0].stdout
    assert '"renamed"' in site.ask("--json").stdout
    site.settings.write_text(strict.read_text())
    assert site.ask().status == 2

    monitor.send(signal.SIGSTOP)
    done, answered = site.check()
    assert (answered, done.status) == (False, 2)
    monitor.send(signal.SIGCONT)
    monitor.send(signal.SIGTERM)
    assert monitor.wait().is_clean()
    assert site.program.run("history", "--json").status == 0
    assert list(site.program.state.glob("gridtui/watch/*")) == []


@pytest.mark.invariant
def test_changes_are_printed_once_whoever_answers_and_a_fixed_host_key_counts_at_once(site):
    site.start_nodes(3)
    known_hosts = site.inventory.with_name("known_hosts")
    lines = known_hosts.read_text().splitlines(keepends=True)
    known_hosts.write_text("".join(lines[1:]))
    assert "not in known_hosts" in site.check("--changed")[0].stdout
    monitor = site.watch()
    assert site.ask("--changed").stdout == ""
    known_hosts.write_text("".join(lines))
    assert "resolved" in site.ask("--changed").stdout
    until(lambda: site.count_connections() == 3, timeout=60)
    monitor.send(signal.SIGTERM)
    assert monitor.wait().status == 0
    assert site.check("--changed")[0].stdout == ""


def test_the_monitor_scans_posture_for_check(site):
    site.program.inventory("all: {hosts: {here: {ansible_connection: local}}}")
    site.settings.write_text("[posture]\nevery = 1\n")
    site.watch()
    until(lambda: all("posture.score" in node["metrics"] for node in site.ask("--json").json["nodes"]), timeout=60)


def test_300_nodes_failing_at_once_cause_one_message(site):
    site.start_nodes(320)
    site.services.write_text(site.http.url)
    site.watch()
    until(lambda: site.count_connections() == 320, timeout=120)
    assert site.ask().status == 0
    site.switch(site.names[:300], False)
    until(lambda: site.http.messages, timeout=60)
    assert site.ask("--changed").status in (0, 2)
    assert site.ask("--changed").status == 2
    (message,) = site.http.messages
    counts = re.match(r"CRITICAL (\d+) nodes are down: .*; (\d+) more unreachable as a result\n\n", message["message"])
    assert sum(map(int, counts.groups())) == 300  # some are behind gateways


def test_cron_notifies_and_sends_heartbeats(site):
    site.start_nodes(3)
    http = site.http
    run = site.program.run
    name = site.names[0]
    assert "UNKNOWN: no notification service is configured; add an Apprise URL to" in run("check", "--notify").stdout
    site.services.write_text(f"{http.url}\n{http.heartbeats}")
    site.switch([name], False)
    preview = run("notify", "--dry-run").stdout
    assert preview.startswith(f"To: json (line 1)\nTitle: CRITICAL {name} (down)")
    assert (run("check").status, http.messages, http.pings) == (2, [], [])

    http.status = 503
    assert "warning: cannot notify json (line 1): " in run("check", "--changed").stderr
    assert http.pings == ["/start", "/failure"]
    (pending,) = run("notify", "--json").json["pending"]
    assert (pending["attempts"], "503" in pending["error"]) == (1, True)
    http.status = 200
    assert run("notify", "--retry").status == 0
    site.switch([name], True)
    for _ in range(3):
        assert run("check", "--changed").stderr == ""
    assert [title.split()[0] for title in http.titles] == ["CRITICAL", "RESOLVED"]
    assert http.pings[2:] == ["/start", "/success"] * 3
    assert run("check", "--changed", "-i", "missing.yaml").status == 3
    assert http.pings[-2:] == ["/start", "/failure"]
    assert run("notify", "--test").stdout == "json (line 1): sent\n"

    site.services.write_text("no URL")
    assert "notifications are off: " in run("check", "--changed").stderr
    assert run("check", "--changed").stderr == ""


def test_jobs_notify_once(site):
    site.program.inventory("all: {hosts: {here: {ansible_connection: local, gridtui_slots: 4}}}")
    submit = ("job", "submit", "--wait", "--sandbox", "plain", "--cpus", "0.1")
    assert "no notification service is configured" in site.program.run(*submit, "--notify", "--", "true").stderr
    site.services.write_text(site.http.url)
    site.program.run(*submit, "--notify", "--name", "frames", "--array", "1-3", "--", "test $GRIDTUI_INDEX != 2")
    site.program.run(*submit, "--", "true")
    (title,) = site.http.titles
    assert title.startswith("job 1 (frames): 2 succeeded, 1 failed after ")


async def test_a_fleet_uses_the_monitor_and_continues_without_it(site, monkeypatch):

    site.start_nodes(4)
    monitor = site.watch()
    first = site.names[0]
    monkeypatch.setenv("XDG_STATE_HOME", str(site.program.state))
    monkeypatch.setenv("GRIDTUI_CONFIG", str(site.settings))
    await asyncio.to_thread(site.ask)
    async with Fleet.open([site.inventory]) as fleet:
        await async_until(
            lambda: all(fleet.status(name).facts and len(fleet.history(name, "cpu")) > 1 for name in site.names)
        )
        dispatcher = asyncio.create_task(fleet.jobs.dispatch())  # as in the dashboard
        samples = len(fleet.history(first, "cpu"))
        await async_until(lambda: len(fleet.history(first, "cpu")) > samples + 1)
        assert (fleet.attached, site.count_connections()) == (True, 4)
        notices = [event.text for event in fleet.log() if isinstance(event, MessageLogged)]
        assert notices == ["using the background monitor"], "its lock on the history is no news"
        (job,) = await fleet.jobs.wait([JobId(await fleet.submit("true"))])
        assert job.state == "succeeded"
        await fleet.jobs.stop_dispatcher()
        await dispatcher
        assert fleet.status(first).sample.parts["cpu"].cores
        assert fleet.status(first).trips.received
        site.switch([first], False)
        await async_until(lambda: fleet.status(first).verdict.state is State.CRITICAL)
        since = fleet.status(first).verdict.since
        monitor.send(signal.SIGKILL)
        await async_until(lambda: not fleet.attached and fleet.status(first).reach.failed)
        await async_until(lambda: all(fleet.status(name).reach.up for name in site.names[1:]))
        assert fleet.status(first).verdict.since == since
        assert len(fleet.history(site.names[1], "cpu")) > 2


@pytest.mark.needs("tmux")
def test_the_dashboard_notifies_and_closing_the_terminal_ends_a_monitor(site):
    site.start_nodes(3)
    site.services.write_text(site.http.url)
    with Terminal(site.program.folder, env=site.program.env) as terminal:
        terminal.run([sys.executable, "-m", "gridtui"])
        terminal.until(lambda: "3 up" in terminal.screen(), 60)
        site.switch(site.names[:1], False)
        until(lambda: site.http.messages, timeout=60)
        terminal.press("q")
        terminal.until(terminal.at_prompt, 60)
        terminal.run([sys.executable, "-m", "gridtui", "watch"])
        terminal.until(lambda: "CRITICAL" in terminal.screen() and "monitoring 3 nodes" in terminal.screen(), 60)
        site.switch(site.names[:1], True)
        until(lambda: len(site.http.messages) > 1, timeout=60)
    until(lambda: not site.count_connections(), timeout=60)
    assert [title.split()[0] for title in site.http.titles] == ["CRITICAL", "RESOLVED"]


async def test_the_monitor_dispatches_and_exports_as_soon_as_it_can(site, monkeypatch):
    site.start_nodes(1)
    log = []

    async def expect(*texts):
        await async_until(lambda: all(text in "".join(log) for text in texts), timeout=60)

    @contextlib.asynccontextmanager
    async def watch():
        log.clear()
        stop = asyncio.Future()
        monitor = server.WatchServer(Fleet.open(site.inventory), None, log.append, jobs=True, export=True)
        running = asyncio.create_task(monitor.run(stop))
        try:
            yield
        finally:
            stop.set_result(None)
            await running

    def scrape():
        with urllib.request.urlopen("http://{}:{}/metrics".format(*exporter.ADDRESS)) as reply:
            return reply.read().decode()

    monkeypatch.setattr(server, "RESTART_INTERVAL", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as port, contextlib.closing(Fleet.open(site.inventory).jobs) as jobs:
        monkeypatch.setattr(exporter, "ADDRESS", port.getsockname())
        async with watch():
            with monkeypatch.context() as patch:
                patch.setattr(Dispatcher, "_restore", lambda self: 1 / 0)
                with get_system(jobs).queues.own.lease.hold():
                    await expect("standing by to dispatch jobs", "address already in use")
                await expect("cannot dispatch jobs: internal error", "ZeroDivisionError")
            port.close()
            await expect("dispatching jobs", "exporting metrics")
            await asyncio.to_thread(scrape)
            assert len(log) == len(set(log))
        async with watch():  # as after a reload
            await expect("dispatching jobs", "exporting metrics")
            (job,) = await jobs.wait([JobId(await jobs.submit(Spec("true")))])
            assert job.state is JobState.SUCCEEDED
            assert re.search(r"gridtui_up{.*} 1", await asyncio.to_thread(scrape))
            assert "cannot" not in "".join(log)
        site.settings.write_text("guard.read_only = true")
        monkeypatch.setenv("GRIDTUI_CONFIG", str(site.settings))
        async with watch():
            await expect("cannot dispatch jobs", "read-only", "exporting metrics")


def test_cron_takes_over_from_a_suspended_monitor_which_then_adds_nothing(site):
    site.start_nodes(2)
    site.settings.write_text("[notify]\nlimit = 100\n[thresholds]\nflapping = false\n")
    site.services.write_text(site.http.url)
    site.switch(site.names[:1], False)
    monitor = site.watch()
    until(lambda: site.http.titles)
    assert "down" in site.ask("--changed").stdout
    monitor.send(signal.SIGSTOP)
    site.switch(site.names[:1], True)
    until(lambda: site.check("--changed") and len(site.http.titles) == 2, timeout=90)
    assert re.search(rf"{site.names[0]} +up", site.program.run("events").stdout)
    monitor.send(signal.SIGCONT)
    site.ask()
    assert site.ask("--changed").stdout == ""
    assert [title.split()[0] for title in site.http.titles] == ["CRITICAL", "RESOLVED"]


async def test_a_monitor_repeats_a_rejected_login_after_a_pause(tmp_path, monkeypatch):
    attempts = []
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(server, "WATCHDOG_INTERVAL", 0.05)
    monkeypatch.setattr(SimConnection, "begin_auth", lambda self, _: attempts.append(1) or True)
    async with sim.serve(1, tmp_path / "sim", calm=True) as simulation:
        identity = simulation.folder.identity
        key = identity.read_bytes()
        identity.write_bytes(asyncssh.generate_private_key("ssh-ed25519").export_private_key())
        fleet = Fleet.open(simulation.folder.inventory)
        stop = asyncio.Future()
        watch = server.WatchServer(fleet, None, lambda text: None)
        running = asyncio.create_task(watch.run(stop))
        try:
            await async_until(lambda: fleet.status("web01").reach.failed)
            options = {"damp": False, "is_unattended": False, "max_runtime": 9, "all_metrics": False}
            for _ in range(3):
                with pytest.raises(checks.CheckDeclined):
                    await watch.checks.check("", "", {}, {}, agent="a", warnings=(), on_warning=print, **options)
                await async_until(lambda: len(attempts) > 1)
                await asyncio.sleep(0.3)
            assert len(attempts) == 2
            identity.write_bytes(key)
            monkeypatch.setattr(checks, "PAUSES", (0, 1, 1))
            await async_until(lambda: fleet.status("web01").reach.up, timeout=30)
        finally:
            stop.set_result(None)
            await running


async def test_a_monitor_takes_history_and_notifications_from_a_dashboard(site, monkeypatch):
    def list_holders():
        locks = *site.program.state.glob("gridtui/notify-*.lock"), *site.program.state.glob("gridtui/history/*.lock")
        return [path.read_text().strip() for path in locks if "check" not in path.name]

    site.start_nodes(2)
    site.services.write_text(site.http.url)
    monkeypatch.setenv("XDG_STATE_HOME", str(site.program.state))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(site.settings.parents[1]))
    monkeypatch.setattr("gridtui.monitor.precedence.REQUEST_LIFETIME", 15)
    fleet = Fleet.open([site.inventory])
    fleet.notifies = True
    async with fleet:
        await async_until(lambda: list_holders() == [str(os.getpid())] * 2)
        monitor = await asyncio.to_thread(site.watch)
        await async_until(lambda: list_holders() == [str(monitor.pid)] * 2, timeout=60)
        site.switch(site.names[:1], False)
        await async_until(lambda: site.http.messages, timeout=60)
        monitor.send(signal.SIGKILL)
        await async_until(lambda: list_holders() == [str(os.getpid())] * 2, timeout=60)
    assert len({sent["message"] for sent in site.http.messages}) == 1  # a kill during the delivery repeats it
