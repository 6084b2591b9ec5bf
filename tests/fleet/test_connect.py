"""`gridtui.connect` and `connect_async` against a real sshd."""

import asyncio
import inspect
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

import gridtui
from gridtui.errors import ResultsError, SelectionError, StateError, UnknownNodeError, UsageError
from gridtui.settings import state_folder

from .. import leftovers
from ..waiting import async_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]
GUIDE = Path(__file__).parents[2].joinpath("docs/reference/python.md").read_text()


@pytest.fixture
def sshd(make_sshd, tmp_path):
    sshd = make_sshd()
    hosts = "".join(map(sshd.inventory_line, ("web1", "web2", "web3")))
    others = (
        "[other]\ndown ansible_host=127.0.0.1 ansible_port=1\nprinter ansible_host=127.0.0.1 gridtui_ping_only=true\n"
    )
    (tmp_path / "hosts").write_text(f"[web]\n{hosts}[web:vars]\ngridtui_slots=64\n{others}")
    yield sshd
    sshd.stop()
    assert leftovers.end(tmp_path) == []


@pytest.fixture
def fleet(sshd, tmp_path):
    with gridtui.connect(tmp_path / "hosts") as fleet:
        yield fleet


def test_it_connects_on_demand_and_once(fleet, sshd):
    web = fleet.on("@web", exclude="web3")
    assert (repr(fleet.on(["web1"])), repr(web), sshd.logins()) == ("<NodeGroup web1>", "<NodeGroup web[1-2]>", 0)
    assert web.run("true").ok and web.run("true").ok
    assert sshd.logins() == 2


def test_results(fleet):
    events = []
    results = fleet.run(r"cat; printf '\033[2Jb\n'; echo oops >&2", stdin="a\n", timeout="1min", on_event=events.append)
    assert (list(results), results.ok, list(results.failed)) == (["web1", "web2", "web3", "down"], False, ["down"])
    assert repr(results) == "<Results 3 ok, 1 unreachable>"
    assert results["web1"].stdout == b"a\n\033[2Jb\n" and "\033" not in results["web1"].text
    assert {nodes: result.status for nodes, result in results.grouped().items()} == {
        "web[1-3]": "ok",
        "down": "unreachable",
    }
    assert {"web1: a", "web1: oops", "web1: ok"} <= set(map(str, events))
    with pytest.raises(ResultsError, match=r"^1 of 4 failed: down: unreachable: ") as caught:
        results.raise_for_status()
    assert fleet.on(results.failed).names == caught.value.failed == ("down",)
    assert repr(fleet.on("web1").run("echo no; exit 3")["web1"]) == "<Result web1 failed: exit 3 'no'>"
    assert fleet.on("web1").run("sleep 60", timeout=0.2)["web1"].status == "timeout"
    assert [result.status for result in fleet.on("@web").run("false", batch=1).values()] == [
        "failed",
        "skipped",
        "skipped",
    ]


@pytest.mark.parametrize(
    ("nodes", "exclude", "error"),
    [
        ("web1", "@web", SelectionError),
        ("@nothing", "", SelectionError),
        ([], "", SelectionError),
        ("@web & cpu>1000", "", SelectionError),
        (["web9"], "", UnknownNodeError),
    ],
)
def test_an_empty_selection_raises(fleet, nodes, exclude, error):
    with pytest.raises(error):
        fleet.on(nodes, exclude=exclude)


def test_an_error_in_the_callback_stops_the_command(fleet):
    with pytest.raises(ZeroDivisionError):
        fleet.on("web1").run("echo begun; sleep 600", on_event=lambda event: 1 / 0)


@pytest.mark.needs("rsync")
def test_push_and_pull(fleet, tmp_path):
    (tmp_path / "site").mkdir()
    for name in ("index.html", "junk.o"):
        (tmp_path / "site" / name).write_text(name)
    node = fleet.on("web1")
    www = tmp_path / "www"
    assert "index.html" in node.push(f"{tmp_path}/site/", www, dry_run=True)["web1"].text and not www.exists()
    assert node.push(f"{tmp_path}/site/", www, exclude="*.o")["web1"].details.files == 1
    assert node.pull(www / "index.html", tmp_path / "back").ok
    assert (tmp_path / "back/web1/index.html").read_text() == "index.html"
    with pytest.raises(UsageError, match="--yes-delete"):
        fleet.on("down").push(f"{tmp_path}/site/", "/", delete=True)


def test_check(fleet):
    results = fleet.on("web1,@other").check()
    assert set(results) == {"web1", "down", "printer"} and "mem" in results["web1"].details.metrics
    assert (results["down"].status, results["down"].ok) == ("critical", False) and "refused" in results["down"].error


def test_mutes_are_shared_with_other_processes(fleet, tmp_path):
    with gridtui.connect(tmp_path / "hosts") as other:
        assert other.mutes() == []
        (mute,) = fleet.on("web1").mute("2h", why="new fans")
        assert (mute.node, mute.kind, mute.why, round(mute.until - mute.since)) == (
            "web1",
            "silenced",
            "new fans",
            7200,
        )
        fleet.on("web2").mute(kind="maintenance")
        assert other.on("web1").mutes() == [mute] and other.on("state=maintenance").names == ("web2",)
        assert [mute.node for mute in other.on("down").mute(kind="acknowledged")] == ["down"]
        assert other.unmute() == [mute], "a script that silences nodes does not end somebody's maintenance"
        assert [len(other.unmute(kind=kind)) for kind in ("maintenance", "acknowledged")] == [1, 1]
    for arguments in ({}, {"kind": "asleep"}, {"kind": "acknowledged", "duration": 60}):
        with pytest.raises(UsageError):
            fleet.mute(**arguments)
    assert fleet.mutes() == []


def test_damaged_mutes_are_reported_once(fleet):
    fleet.mute("1h")
    (state_folder() / "alerts.json").write_text("{")
    with pytest.raises(StateError):
        fleet.mutes()
    assert fleet.on("web1").mute("1h") == fleet.mutes()


def test_events_are_those_of_the_group(fleet):
    for event in fleet.on("down").events():
        if event.node:
            break
    assert (event.node, event.kind, event.details.after.layer) == ("down", "event", "tcp")
    assert str(event).startswith("down: down: tcp: ") and fleet._grid._fleet.live.monitor is None
    assert fleet.on("web1").run("true").ok


def test_a_mute_from_before_is_no_event(fleet):
    (web1 := fleet.on("web1")).mute("5min")
    assert [str(event) for event in web1.events(timeout=2) if event.text.startswith("unknown")] == []


def test_events_have_a_recovery_from_before_the_loop(fleet, sshd):
    web1 = fleet.on("web1")
    sshd.stop()
    assert next(event for event in web1.events(timeout=60) if event.node).text.startswith("down: ")
    sshd.start()
    assert next(event for event in web1.events(timeout=60) if event.node).details.before.layer == "tcp"


def test_logs_since(fleet, tmp_path):
    now = datetime.now(UTC)
    (path := tmp_path / "app.log").write_text(f"{(now - timedelta(hours=2)).isoformat()} old\n{now.isoformat()} new\n")
    for since in (3600, "1h", hour := timedelta(hours=1), now - hour, now.timestamp() - 3600):
        lines = [item.text for item in fleet.on("web1").logs(file=path, since=since) if item.kind == "log"]
        assert [line.split()[-1] for line in lines] == ["new"], since
    for since in (-60, float("nan")):
        with pytest.raises(UsageError):
            next(fleet.logs(since=since))


@pytest.mark.parametrize("call", ["on('web1').logs(file=os.path.abspath('hosts'), follow=True)", "events()"])
def test_an_unfinished_iterator_ends_quietly(sshd, tmp_path, call):
    script = f"import gridtui, os\nwith gridtui.connect('hosts') as fleet:\n    kept = fleet.{call}\n"
    script += "    next(item for item in kept if item.kind != 'notice')"
    done = subprocess.run([sys.executable, "-c", script], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_logs_tell_what_cannot_be_read(fleet, tmp_path):
    (path := tmp_path / "app.log").write_text("one\ntwo\n")
    items = list(fleet.on("web1,down").logs(file=str(path), lines=1))
    assert sorted((item.node, item.kind) for item in items) == [("down", "notice"), ("web1", "log")]
    assert [str(item) for item in items if item.kind == "log"] == ["web1: two"]

    assert next(fleet.on("down").logs(since=60, follow=True)).kind == "notice"
    following = (
        item.text for item in fleet.on("web1").logs(file=str(path), lines=1, follow=True) if item.kind == "log"
    )
    assert next(following) == "two"
    with path.open("a") as file:
        file.write("three\n")
    assert next(following) == "three"


def test_playbook(fleet, tmp_path):
    play = (
        "- hosts: all\n  gather_facts: false\n  tasks:\n"
        "    - name: write\n      copy: {content: hi, dest: '{{ file }}'}\n"
    )
    (tmp_path / "play.yml").write_text(play)
    node = fleet.on("web1")
    variables = {"file": str(tmp_path / "written")}
    events = []
    results = node.playbook(tmp_path / "play.yml", variables=variables, dry_run=True, on_event=events.append)
    assert (results.ok, results["web1"].status, (tmp_path / "written").exists()) == (True, "changed", False)
    assert "web1: changed: write" in map(str, events)
    assert "undefined" in node.playbook(tmp_path / "play.yml").failed["web1"].error


def test_jobs(fleet):
    job = fleet.on("web2").submit("echo frame $GRIDTUI_INDEX; exit $((GRIDTUI_INDEX == 2))", cpus=1, array=range(3))
    assert (repr(job), job.state, job.output()) == ("<Job 1: 3 queued>", "queued", "")
    results = job.wait()
    assert (list(results.failed), {result.node for result in results.values()}) == (["1.2"], {"web2"})
    assert (job.state, job[0].state, fleet.job("1.1").output()) == ("failed", "succeeded", "frame 1\n")
    assert job.output() == "frame 0\nframe 1\nframe 2\n"

    slow = fleet.submit("sleep 600", where="@web", wall="1h")
    with pytest.raises(TimeoutError):
        slow.wait(timeout=3)
    assert (slow.cancel(), slow.state, slow.cancel()) == (True, "cancelled", False)
    for call in (lambda: fleet.job(99), lambda: fleet.submit("true", cpu=1)):
        with pytest.raises(UsageError):
            call()


async def test_maintenance_is_refused_while_handed_over_jobs_wait(sshd, tmp_path):
    async with gridtui.connect_async(tmp_path / "hosts") as fleet:
        await fleet.on("web1").mute(kind="maintenance")
        job = await fleet.on("web1").submit("true", array=range(2))
        await fleet._fleet.jobs.hand_over()
        with pytest.raises(UsageError, match="gridtui maintenance --end 'web1'"):
            await fleet.unmute(kind="maintenance")
        await job.cancel()
        assert len(await fleet.unmute(kind="maintenance")) == 1

        job = await fleet.on("web2").submit("sleep 600", cpus=64, array=range(2))
        await fleet._fleet.jobs.hand_over()
        try:
            with pytest.raises(UsageError, match="gridtui maintenance 'web2'"):
                await fleet.on("web2").mute(kind="maintenance")
            assert await fleet.on("web3").mute(kind="maintenance")
        finally:
            await job.cancel()


async def test_cancelling_an_operation_ends_its_commands(sshd, tmp_path):
    async with gridtui.connect_async(tmp_path / "hosts") as fleet:
        assert (await fleet.on("web1 & cpu<1000")).names == ("web1",)
        lines = []
        task = asyncio.create_task(fleet.on("web1").run(f"echo begun; sleep 600; : {tmp_path}", on_event=lines.append))
        await async_until(lambda: lines)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled() and lines[-1].details.status == "cancelled"
        assert (await asyncio.to_thread(subprocess.run, ["pgrep", "-f", f"600; : {tmp_path}"])).returncode == 1


@pytest.mark.needs("rsync")
def test_the_first_example_of_the_guide(sshd, tmp_path, monkeypatch, capsys):
    (tmp_path / "site").mkdir()
    monkeypatch.chdir(tmp_path)
    code, output = re.findall(r"```\w*\n(.*?)```", GUIDE, re.S)[:2]
    exec(code.replace("inventory.yaml", "hosts").replace('"www"', repr(str(tmp_path / "www"))), {})
    assert re.sub(r"ok> .*", "", capsys.readouterr().out) == re.sub(r"ok> .*", "", output)


@pytest.mark.parametrize("name", ["Grid", "NodeGroup", "Job"])
def test_both_forms_have_the_same_members_and_the_guide_names_them(name):
    def list_members(kind):
        return {member for member, _ in inspect.getmembers(kind) if not member.startswith("_")}

    members = list_members(getattr(gridtui, f"Async{name}"))
    assert members - {"id", "warnings"} == list_members(getattr(gridtui, name)) - {"close"}
    assert [member for member in members if not re.search(rf"[`.]{member}\b", GUIDE)] == []
