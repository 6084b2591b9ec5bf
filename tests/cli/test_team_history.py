"""`history`, `events` and the MCP tool `history` on a laptop, with a real watcher behind a real sshd."""

import os
import random
import signal
import time
from contextlib import closing
from typing import NamedTuple
from unittest.mock import patch

import pytest

from gridtui import Fleet
from gridtui._base.store.database import Database
from gridtui.events import NodeRebooted, VerdictChanged
from gridtui.model import Reach
from gridtui.monitor.health import CheckReport, NodeReport
from gridtui.monitor.recorder import path_for
from gridtui.monitor.recorder.checks import record_check
from gridtui.monitor.recorder.excerpt import HistoryRequest
from gridtui.monitor.recorder.schema import MIGRATIONS
from gridtui.monitor.recorder.serialiser import RowKind
from gridtui.settings import HistorySettings

from ..monitor.team.histories import FakeLink, build_blind_verdict, build_verdict, open_history, record
from ..program import Program, Running
from ..servers.test_mcp import connect
from ..ssh.openssh import Sshd
from ..waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd")]
HOUR = 3600


class Team(NamedTuple):
    laptop: Program
    watcher: Program
    monitor: Running
    inventory: object


def locate_recording(program, inventory):
    with patch.dict(os.environ, program.env):
        return path_for([inventory.resolve()], ())


@pytest.fixture
def team(tmp_path):
    """The watcher has recorded web1 from three to two hours ago, and saw it go down. The laptop was off.

    Near the end of that hour, the watcher was cut off for five minutes.
    """
    name = f"mon{os.getpid()}"
    # On 127.0.0.1, the laptop would notice that the watcher runs on its own machine, and use no SSH.
    with (
        Sshd(tmp_path / "sshd", address="127.0.0.2") as sshd,
        Program(tmp_path / "laptop") as laptop,
        Program(tmp_path / "watcher") as watcher,
    ):
        hosts = sshd.inventory_line(name) + sshd.inventory_line("web1")
        inventory = laptop.inventory(f"{hosts}[all:vars]\ngridtui_watcher={name}\n", "hosts.ini")
        since = time.time() - 3 * HOUR
        change = VerdictChanged(since + 60, "web1", build_verdict("web1", 1, False), build_verdict("web1", 2, True))
        cut_at = since + HOUR - 360
        blind = [(cut_at, build_blind_verdict("web1", cut_at)), (cut_at + 300, change.after)]
        path = locate_recording(watcher, inventory)
        record(path, since, since + HOUR, ["web1"], cpu=90, events=[change], snapshots=blind)
        monitor = watcher.start("-i", inventory, "watch")
        until(lambda: "has recorded" in laptop.run("-i", inventory, "history", "about").stderr)
        yield Team(laptop, watcher, monitor, inventory)


def test_commands_print_the_watchers_record_and_name_it_when_it_is_gone(team, tmp_path):
    laptop, watcher, monitor, inventory = team
    start = time.strftime("%Y-%m-%dT%H:%M", time.localtime(time.time() - 4 * HOUR))
    end = time.strftime("%Y-%m-%dT%H:%M", time.localtime(time.time() - 130 * 60))
    past = ("--since", start, "--until", end)
    for words in (["events"], ["history"], ["history", "-m", "cpu,rtt"], ["history", "--plot"]):
        here, there = (
            program.run("-i", inventory, *words, *past, "-w", "web1 & state=critical") for program in (laptop, watcher)
        )
        assert here.stdout == there.stdout and "web1" in here.stdout and not here.stderr, (here, there)
    assert laptop.run("-i", inventory, "events", "--json").json["watcher"]["error"] is None
    assert laptop.run("-i", inventory, "history", "export", "--plain", tmp_path / "a.rec").status == 0
    exported = laptop.run("events", "--from", tmp_path / "a.rec")
    assert "refused" in exported.stdout and "nobody has recorded" in exported.stderr

    monitor.send(signal.SIGTERM)
    monitor.wait()
    record(locate_recording(laptop, inventory), time.time() - 600, time.time(), ["web1"], cpu=25)
    done = laptop.run("-i", inventory, "history", "-m", "cpu", "--json")
    assert done.status == 0 and done.stderr.count("cannot use the watcher mon") == 1
    assert "no monitor there" in done.json["watcher"]["error"]
    assert 25 in done.json["nodes"][0]["series"]["cpu"]["values"]


@pytest.mark.parametrize("words", [["events"], ["history", "-m", "cpu", "--json"], ["history", "--plot"]])
def test_commands_name_the_time_in_which_the_watcher_was_cut_off(team, words):
    for program, observer in [(team.laptop, "the watcher"), (team.watcher, "this machine")]:
        done = program.run("-i", team.inventory, *words, "-w", "web1", "--since", "4h")
        assert f"{observer} could not reach web1 for 5 min of this period" in done.stderr


def record_healthy_check(path, inventory, when):
    node = NodeReport(build_verdict("web1", when, is_down=False), Reach(when), {"mem": 5})
    record_check(path, HistorySettings(), Fleet.open([inventory]).inventory, CheckReport(when, 1, (node,)), ())


def test_two_checks_do_not_pass_for_a_watcher(team):
    laptop, _, _, inventory = team
    first = time.time() - HOUR
    path = locate_recording(laptop, inventory)
    for when in (first, first + 70):
        record_healthy_check(path, inventory, when)

    since, end = (time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(first + seconds)) for seconds in (20, 50))
    period = ("-w", "web1", "--since", since, "--until", end)
    for command in ("events", "history"):
        assert "only runs of `check` have seen web1 for 30 s" in laptop.run("-i", inventory, command, *period).stderr
        document = laptop.run("-i", inventory, command, "--json", *period).json
        assert document["gaps"] == [[document["since"], document["until"]]]
    assert "up when checked" in laptop.run("-i", inventory, "history", *period).stdout


@pytest.mark.parametrize("seed", range(30))
async def test_no_series_of_checks_hides_a_pause_of_the_watcher(tmp_path, seed):
    chance = random.Random(seed)
    stopped = time.time() // 10 * 10 - 2 * HOUR
    started = stopped + chance.choice([20, 80, 150, 600])
    record(tmp_path / "watcher.db", stopped - 1000, stopped, ["web1"], cpu=1)
    record(tmp_path / "watcher.db", started, started + HOUR, ["web1"], cpu=1)
    (tmp_path / "hosts").write_text("web1\n")
    when = stopped - chance.uniform(0, 300)
    for _ in range(chance.randint(1, 7)):
        when += chance.choice([60, 60, 60, 25, 200])
        record_healthy_check(tmp_path / "own.db", tmp_path / "hosts", when)

    for since, end in [(stopped - 500, started + 900), (stopped + 5, started - 5), (stopped - 5, started + 5)]:
        request = HistoryRequest(since, end, ("web1",))
        with await open_history(FakeLink(tmp_path / "watcher.db"), request, tmp_path / "own.db") as recording:
            assert recording.list_unwatched(since, end, "web1") == [(max(since, stopped), min(end, started))]


@pytest.mark.parametrize(("is_clean", "listed"), [(True, [2]), (False, [1, 2])])
async def test_a_boot_that_the_watcher_has_counted_is_listed_only_after_a_crash(tmp_path, is_clean, listed):
    start = time.time() - HOUR
    first = NodeRebooted(start + 700, "web1", is_clean, start + 690, 1)
    both = NodeRebooted(start + 1010, "web1", is_clean, start + 900, 2, counted_since=start + 540)
    record(tmp_path / "watcher.db", start, start + 600, ["web1"], cpu=1)
    record(tmp_path / "own.db", start + 650, start + 750, ["web1"], cpu=1, events=[first])
    record(tmp_path / "watcher.db", start + 1000, start + 1200, ["web1"], cpu=1, events=[both])
    request = HistoryRequest(start, start + 1200, ("web1",))
    with await open_history(FakeLink(tmp_path / "watcher.db"), request, tmp_path / "own.db") as recording:
        assert [reboot.boots for reboot in recording.list_reboots(start)] == listed


def test_following_prints_each_event_once_and_outlives_the_watcher(team):
    laptop, watcher, monitor, inventory = team
    record(locate_recording(laptop, inventory), time.time() - 60, time.time(), ["web1"], cpu=25)
    follower = laptop.start("-i", inventory, "events", "--follow", "-w", "web1")
    until(lambda: b"refused" in follower.so_far())

    def add_reboot(program, clean):
        path = locate_recording(program, inventory)
        with closing(Database.open(path.stem, MIGRATIONS, path.parent)) as database, database.write() as cursor:
            row = (time.time(), RowKind.REBOOTED, f'{{"clean":{clean}}}')
            cursor.execute("INSERT INTO happened SELECT NULL, ?, id, ?, 1, ? FROM nodes WHERE name = 'web1'", row)

    add_reboot(laptop, "true")
    add_reboot(watcher, "true")
    until(lambda: b"reboot" in follower.so_far())
    monitor.send(signal.SIGTERM)
    monitor.wait()
    add_reboot(laptop, "false")
    until(lambda: follower.so_far().count(b"reboot") >= 2)
    follower.send(signal.SIGINT)
    done = follower.wait()
    assert done.stdout.count("refused") == 1 and done.stdout.count("reboot") == 2, done
    assert "cannot use the watcher" in done.stderr and "Traceback" not in done.stderr


async def test_an_agent_reads_the_watchers_record(team):
    async with connect(team.laptop, "-i", team.inventory, "mcp") as agent:
        result = await agent.call("history", where="web1")
    assert "with the recording of the watcher" in result["summary"]
    assert "the watcher could not reach 1 of the nodes for 300 s" in result["summary"]
    assert "refused" in result["untrusted_data"][-1]["text"]
