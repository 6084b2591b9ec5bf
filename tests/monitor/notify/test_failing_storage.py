"""The outbox with a state directory that is full, unusable or damaged.

tests/servers has the same with real processes.
"""

import errno
import json
import os
import signal
import subprocess
import sys

import pytest

from gridtui import inventory
from gridtui._base import store
from gridtui._base.store import files, spare
from gridtui.model import State, Verdict
from gridtui.monitor.health import CheckReport, NodeReport
from gridtui.monitor.notify import outbox as outbox_module
from gridtui.monitor.notify.live import add_report
from gridtui.settings import state_folder
from tests.receivers import HttpReceiver
from tests.waiting import until

from .test_outbox import NOON, Site, down

DOWN = down("localhost")
UP = Verdict("localhost", State.OK, NOON)


class Checks:
    """Runs of `check --notify`, with a disk that can fill."""

    def __init__(self, folder, http, monkeypatch):
        self.site = Site(folder, http.url, limit=100)
        self.http = http
        self.is_full = False
        self.spare = folder / "spare"
        self.spare.mkdir()
        monkeypatch.setattr(spare, "PLACES", [self.spare])
        write = files.write

        def write_unless_full(path, *arguments):
            if self.is_full and path.parent == state_folder():
                with files.translate_errors(path, "be written"):
                    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            write(path, *arguments)

        monkeypatch.setattr(files, "write", write_unless_full)

    def run(self, verdict):
        """Return the first two words of each line that has arrived."""
        before = len(self.http.messages)
        for _ in range(2):  # only writing the outbox fails here, so the second run is the first that knows
            add_report(self.site.outbox, inventory.localhost(), CheckReport(NOON, 0, (NodeReport(verdict),)))
            self.site.outbox.deliver(now=True)
        lines = [line for sent in self.http.messages[before:] for line in sent["message"].splitlines()[:-2]]
        return {" ".join(line.split()[:2]).rstrip(",") for line in lines}


@pytest.fixture
def checks(tmp_path, monkeypatch):
    with HttpReceiver() as http:
        yield Checks(tmp_path, http, monkeypatch)


@pytest.mark.parametrize("has_spare_place", [True, False])
def test_a_full_disk_is_announced_and_hides_no_outage(checks, has_spare_place):
    if not has_spare_place:
        checks.spare.rmdir()
    assert checks.run(DOWN) == {"CRITICAL localhost"}
    checks.is_full = True
    assert checks.run(UP) == {"RESOLVED localhost", "WARNING gridtui"}
    assert "No space left on device" in checks.http.messages[-1]["message"]
    assert checks.site.outbox.is_failing()
    assert checks.run(DOWN) == {"CRITICAL localhost"}
    assert checks.run(DOWN) == set()
    checks.is_full = False
    assert checks.run(DOWN) == {"RESOLVED gridtui"}
    assert not checks.site.outbox.is_failing()
    assert list(checks.spare.glob("*")) == []


@pytest.mark.parametrize("has_another_process_written", [False, True])
def test_waiting_messages_survive_a_full_disk(checks, has_another_process_written):
    checks.http.status = 503
    checks.run(DOWN)
    checks.is_full = True
    checks.run(UP)
    checks.is_full = False
    if has_another_process_written:
        path = state_folder() / "notifications.json"
        store.write_json(path, json.loads(path.read_text()) | {"events": [[0, "job 1: succeeded"]]})
    checks.run(UP)
    assert list(checks.spare.glob("*")) == []
    checks.http.status = 200
    expected = {"CRITICAL localhost", "RESOLVED localhost", "WARNING gridtui", "RESOLVED gridtui"}
    assert checks.run(UP) == expected | ({"job 1:"} if has_another_process_written else set())


def test_a_stored_outage_is_repeated_if_what_followed_it_may_have_been_lost(checks):
    (store.ensure_state_dir() / "any.lock").mkdir()
    assert checks.run(DOWN) == {"CRITICAL localhost", "WARNING gridtui"}
    checks.is_full = True
    assert "RESOLVED localhost" in checks.run(UP)
    for copy in checks.spare.glob("*/*.json"):
        copy.unlink()
    assert "CRITICAL localhost" in checks.run(DOWN)
    assert checks.run(DOWN) == set()


def edit_problem(**values):
    def damage(text):
        document = json.loads(text)
        for (problem,) in document["problems"].values():
            problem |= values
        return json.dumps(document)

    return damage


DAMAGE = {
    "empty": lambda text: "",
    "cut": lambda text: text[:50],
    "zeros": lambda text: "\0" * len(text),
    "a list": lambda text: "[1]",
    "no keys": lambda text: '{"schema": 2}',
    "a text as a time": edit_problem(since="x"),
    "NaN": edit_problem(since=float("nan")),
    "a surrogate": edit_problem(text="\ud800"),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_outbox_is_announced_and_set_aside(checks, damage):
    checks.run(DOWN)
    path = state_folder() / "notifications.json"
    contents = []
    for _ in range(2):
        contents.append(DAMAGE[damage](path.read_text()))
        path.write_text(contents[-1])
        assert not checks.site.outbox.is_failing()  # whoever reads it first
        assert checks.run(DOWN) == {"CRITICAL localhost", "WARNING gridtui"}
        assert "notifications.json is damaged" in checks.http.messages[-1]["message"]
    assert [aside.read_text() for aside in sorted(state_folder().glob("*.damaged*"))] == contents


def test_a_damaged_outbox_that_cannot_be_moved_is_set_aside_later(checks, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    path = store.ensure_state_dir() / "notifications.json"
    path.write_text("{")
    with monkeypatch.context() as patch:
        patch.setattr(os, "rename", refuse)
        assert checks.run(DOWN) == {"CRITICAL localhost", "WARNING gridtui"}
        assert checks.run(DOWN) == set()
    assert checks.run(DOWN) == {"RESOLVED gridtui"}
    assert path.with_suffix(".json.damaged").read_text() == "{"


def test_an_outbox_of_a_newer_release_stays_as_it_is(checks):
    path = store.ensure_state_dir() / "notifications.json"
    path.write_text('{"schema": 99}')
    assert checks.run(DOWN) == {"CRITICAL localhost", "WARNING gridtui"}
    assert checks.run(DOWN) == set()
    assert path.read_text() == '{"schema": 99}'


@pytest.mark.parametrize("name", ["notifications.json", "notifications.lock", "notifications-delivery.lock"])
def test_a_directory_in_the_place_of_a_file(checks, name):
    (store.ensure_state_dir() / name).mkdir()
    assert checks.run(DOWN) == {"CRITICAL localhost", "WARNING gridtui"}
    assert checks.run(DOWN) == set()


def test_a_spare_directory_that_others_can_write_is_not_used(checks):
    checks.is_full = True
    checks.run(DOWN)
    (folder,) = checks.spare.iterdir()
    folder.chmod(0o777)
    assert "CRITICAL localhost" in checks.run(DOWN)


@pytest.mark.skipif(not os.path.exists("/proc/self/stat"), reason="needs proc(5)")
@pytest.mark.parametrize("name", ["notifications", "notifications-delivery"])
def test_a_suspended_process_that_holds_a_lock_stops_no_alert(checks, monkeypatch, name):
    monkeypatch.setattr(outbox_module, "LOCK_TIMEOUT", 0.01)
    with store.lock(name) as lock, subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as holder:
        try:
            holder.send_signal(signal.SIGSTOP)
            lock.write_text(f"{holder.pid}\n")
            until(lambda: files.is_holder_stopped(lock))
            assert checks.run(DOWN) == {"CRITICAL localhost"}
        finally:
            holder.kill()
