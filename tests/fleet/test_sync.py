"""`SyncFleet` and the examples that use it, against a real sshd."""

from __future__ import annotations

import inspect
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gridtui import Fleet, SyncFleet
from gridtui.errors import InventoryError, SelectionError, UsageError
from gridtui.fleet.sync import SyncAlerts, SyncJobs
from gridtui.jobs import JobId, JobState
from gridtui.jobs.jobs import Jobs
from gridtui.model import MuteKind
from gridtui.monitor.mutes import FleetAlerts
from gridtui.ops.logs import LogQuery

from .. import leftovers
from ..program import Program
from ..ssh.fixtures import MakeSshd
from ..ssh.openssh import Sshd

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("ssh_user")]

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"


@pytest.fixture
def sshd(make_sshd: MakeSshd, tmp_path: Path) -> Iterator[Sshd]:
    """The server of the nodes `web1` and `web2` in `inventory.ini`."""
    sshd = make_sshd()
    hosts = sshd.inventory_line("web1") + sshd.inventory_line("web2")
    (tmp_path / "inventory.ini").write_text(
        f"[web]\n{hosts}[web:vars]\ngridtui_slots=64\n"
    )  # jobs start under load too
    yield sshd
    sshd.stop()
    assert leftovers.end(tmp_path) == []


@pytest.fixture
def fleet(sshd: Sshd, tmp_path: Path) -> Iterator[SyncFleet]:
    with SyncFleet.open([tmp_path / "inventory.ini"]) as fleet:
        yield fleet
    assert "gridtui" not in [thread.name for thread in threading.enumerate()]


def start_python(folder: Path, *words: str | Path) -> subprocess.Popen[str]:
    env = Program(folder).env | {"GRIDTUI_INVENTORY": str(folder / "inventory.ini")}
    pipe = subprocess.PIPE
    return subprocess.Popen([sys.executable, *words], cwd=folder, env=env, text=True, stdout=pipe, stderr=pipe)


def run_example(folder: Path, name: str, *words: str | Path) -> tuple[int, list[str]]:
    process = start_python(folder, EXAMPLES / f"{name}.py", *words)
    out, err = process.communicate()
    assert err == ""
    return process.returncode, out.splitlines()


@pytest.mark.parametrize(("original", "twin"), [(Fleet, SyncFleet), (Jobs, SyncJobs), (FleetAlerts, SyncAlerts)])
def test_every_coroutine_and_iterator_has_a_blocking_form(original: type, twin: type) -> None:
    names = {
        name
        for name, method in inspect.getmembers(original)
        if not name.startswith("_")
        and (inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method))
        and name == method.__name__  # not an old name
    }
    names.discard("when_unlocked")  # the blocking changes wait by themselves
    names.discard("read_streams")  # for the command line
    assert names
    assert names - set(vars(twin)) == set(), "add these to gridtui/fleet/sync.py"
    for name in names - {"close", "submit_map", "submit_function"}:
        blocking = getattr(twin, name)
        method = getattr(original, name)
        assert inspect.unwrap(blocking) is inspect.unwrap(method)
        assert inspect.isgeneratorfunction(blocking) == inspect.isasyncgenfunction(method), name


async def test_calls_inside_a_running_loop_share_one_login(fleet: SyncFleet, sshd: Sshd) -> None:
    assert list(fleet.nodes) == ["web1", "web2"]
    assert sshd.logins() == 0
    assert [fleet.exec(f"echo {word}", "web1")["web1"].stdout for word in "ab"] == [b"a\n", b"b\n"]
    assert sshd.logins() == 1
    assert fleet.status("web2").reach.pending


def test_errors_are_unchanged(fleet: SyncFleet, tmp_path: Path) -> None:
    with pytest.raises(SelectionError):
        fleet.exec("true", "@web &")
    with pytest.raises(UsageError, match="99"):
        next(fleet.jobs.logs(JobId(99)))
    with pytest.raises(InventoryError):
        SyncFleet.open([tmp_path / "missing.yaml"])


def test_databases_work_from_any_thread(fleet: SyncFleet) -> None:
    number = fleet.submit("true", held=True)
    fleet.alerts.mute(["web1"], MuteKind.SILENCED, seconds=60)
    with ThreadPoolExecutor(2) as pool:
        assert pool.submit(fleet.jobs.cancel, [JobId(number)]).result() == [JobId(number)]
        assert len(pool.submit(fleet.alerts.mutes).result()) == 1
    assert [job.state for job in fleet.jobs.list()] == [JobState.CANCELLED]


def test_monitoring_and_events(fleet: SyncFleet) -> None:
    with fleet.monitoring():
        assert any(fleet.status("web1").reach.up for _ in fleet.events())
    assert list(fleet.events()) == []


def test_leaving_an_iterator_stops_its_command(fleet: SyncFleet, tmp_path: Path) -> None:
    (log := tmp_path / "logs" / "app.log").parent.mkdir()
    log.write_text("started\n")
    for batch in fleet.logs(LogQuery(files=[str(log)], follow=True), "web1"):
        assert [line.text for line in batch] == ["started"]
        break
    assert leftovers.end(log.parent) == []


def test_a_callback_cannot_deadlock(fleet: SyncFleet) -> None:
    seen = []

    def ended(result: object) -> None:
        with pytest.raises(UsageError, match="callbacks"):
            fleet.check()
        seen.append(fleet.select("@web"))

    fleet.exec("true", "web1", on_result=ended)
    assert seen == [["web1", "web2"]]


def test_close_ends_running_and_later_calls(fleet: SyncFleet) -> None:
    running = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(fleet.exec, "echo up; sleep 50", "web1", on_lines=lambda *_: running.set())
        running.wait()
        fleet.close()
        for late in (call.result, fleet.check, fleet.jobs.list, lambda: next(fleet.events())):
            with pytest.raises(UsageError, match="the fleet is closed"):
                late()


def test_functions_give_ordinary_futures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GRIDTUI_CLAIMS", str(tmp_path / "claims"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (inventory := tmp_path / "local.ini").write_text("here ansible_connection=local gridtui_slots=64\n")
    with SyncFleet.open([inventory]) as fleet:
        futures = [fleet.submit_function(pow, 2, 5), *fleet.submit_map(abs, [-1])]
        assert [future.result() for future in futures] == [32, 1]
    assert leftovers.end(tmp_path) == []


def test_ctrl_c_cancels_only_the_call_and_exit_closes_the_fleet(sshd: Sshd, tmp_path: Path) -> None:
    script = """
import signal
from gridtui import SyncFleet
signal.signal(signal.SIGINT, signal.default_int_handler)
fleet = SyncFleet.open()
try:
    fleet.exec("echo $$ > pid; echo up; exec sleep 50", "web1", lines=lambda *_: print("running", flush=True))
except KeyboardInterrupt:
    print(fleet.exec("kill -0 $(cat pid) || echo gone", "web1")["web1"].stdout)
fleet.start()
""".replace("pid", str(tmp_path / "pid"))
    with start_python(tmp_path, "-c", script) as process:
        assert process.stdout and process.stdout.readline() == "running\n"
        process.send_signal(signal.SIGINT)
        assert process.communicate() == ("b'gone\\n'\n", "")
    assert process.returncode == 0


@pytest.mark.parametrize("name", ["check", "exec", "push", "submit", "provision"])
def test_an_example_has_at_most_ten_lines_of_code(name: str) -> None:
    code = (EXAMPLES / f"{name}.py").read_text().split('"""')[2]
    assert len([line for line in code.splitlines() if line]) <= 10


def test_the_check_example(sshd: Sshd, tmp_path: Path) -> None:
    status, lines = run_example(tmp_path, "check")
    assert [line.split()[0] for line in lines] == ["web1:", "web2:"]
    assert sshd.logins() == 2
    assert status in (0, 1)  # the machine that runs the tests may be overloaded
    sshd.stop()
    status, lines = run_example(tmp_path, "check")
    assert (status, [line.split()[:2] for line in lines]) == (1, [["web1:", "critical:"], ["web2:", "critical:"]])


def test_the_exec_example(sshd: Sshd, tmp_path: Path) -> None:
    assert run_example(tmp_path, "exec") == (0, [f"web[1-2] {os.uname().release}"])


def test_the_push_example(sshd: Sshd, tmp_path: Path) -> None:
    (tmp_path / "inventory.ini").write_text("[web]\n" + sshd.inventory_line("web1"))
    (tmp_path / "site").mkdir()
    for name in ("index.html", "style.css"):
        (tmp_path / "site" / name).write_text(name)
    assert run_example(tmp_path, "push", "site/", tmp_path / "www") == (0, ["<Results 1 ok>"])
    assert (tmp_path / "www" / "index.html").read_text() == "index.html"


def test_the_submit_example(sshd: Sshd, tmp_path: Path) -> None:
    assert run_example(tmp_path, "submit") == (0, [f"frame {n}" for n in (1, 2, 3)])
