"""What `job adopt` refuses, and what it keeps.

The node `a` is this machine, and moving queue.db away makes a new controller.
"""

import json
import shutil
import socket

import pytest

from .. import leftovers
from ..program import Program
from ..waiting import until

pytestmark = [pytest.mark.invariant, pytest.mark.needs("rsync")]
HOSTS = {"a": {"ansible_connection": "local", "gridtui_slots": 64}}


class Controller(Program):
    def __init__(self, folder):
        super().__init__(folder)
        self.jobs, self.queue = self.state / "gridtui/jobs", self.state / "gridtui/queue.db"
        self.configure("a")

    def configure(self, replicas, **hosts):
        self.env["GRIDTUI_INVENTORY"] = str(self.inventory(json.dumps({"all": {"hosts": HOSTS | hosts}})))
        self.settings(f'[jobs]\nreplicas = "{replicas}"')

    def job(self, *words):
        done = self.run("job", *words, timeout=40)
        assert done.status == 0, done
        return done

    def submit(self, command, *options):
        return self.job("submit", "--sandbox", "plain", "--cpus", "0.1", *options, "--", command)

    def move(self):
        self.configure("a")
        self.queue.rename(self.folder / "old.db")

    def assert_refused(self, reason):
        def read_state():
            paths = [*self.jobs.glob("controllers/*"), *self.jobs.glob("replicas/*/*/queue.db")]
            return {path: path.read_bytes() for path in paths}, len(self.job("list", "--json").json["jobs"])

        before = read_state()
        done = self.run("job", "adopt")
        assert done.status != 0, done
        assert read_state() == before
        assert reason in done.stderr


@pytest.fixture
def program(tmp_path):
    with Controller(tmp_path) as program:
        program.submit("echo first", "--wait")
        yield program
    leftovers.kill(tmp_path)


def test_an_unreachable_replica_is_refused(program):
    program.move()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        program.configure("a,b", b={"ansible_host": "127.0.0.1", "ansible_port": closed.getsockname()[1]})
        program.assert_refused("b may have a newer copy")


def test_a_damaged_copy_locks_nobody_out(program):
    program.move()
    next(program.jobs.glob("replicas/*/0/queue.db")).write_bytes(b"")
    program.assert_refused("damaged")


def test_a_failed_download_locks_nobody_out(program, tmp_path):
    (tmp_path / "rsync").write_text("#!/bin/sh\necho 'rsync: no space' >&2; exit 11")
    (tmp_path / "rsync").chmod(0o755)
    program.env["PATH"] = f"{tmp_path}:{program.env['PATH']}"
    program.assert_refused("no space")


def test_a_copy_from_before_another_adoption_is_refused(program):
    (program.jobs / "controllers").mkdir()
    (program.jobs / "controllers" / next(program.jobs.glob("replicas/*")).name).write_text("7 ada@desk\n")
    program.assert_refused("ada@desk")


def test_a_copy_that_has_missed_the_end_of_a_job_is_refused(program, tmp_path):
    program.submit(f"until [ -e {tmp_path}/stop ]; do sleep 0.1; done")
    for _ in range(2):  # the second one records the start
        program.job("handover")
        until(lambda: list(program.jobs.glob("spool/*.2.-.1/pid")))
    program.configure("")
    (tmp_path / "stop").touch()
    program.job("wait")
    program.submit("true", "--wait")
    until(lambda: not list(program.jobs.glob("spool/*.2.-.1")))
    program.move()
    program.assert_refused("no longer have job 2")


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_newer_local_queue_is_refused(program, tmp_path, is_adopted):
    program.configure("")
    program.submit("true")
    program.move()
    if is_adopted:
        program.job("adopt")
        program.submit("echo another job 2")
    (tmp_path / "old.db").rename(program.queue)
    program.assert_refused("this machine's queue")


def test_superseded_copies_and_logs_are_kept(program):
    next(program.jobs.glob("*/1/*.log")).write_text("only here")
    program.job("adopt")
    assert len(list(program.jobs.glob("replicas/*/*/queue.db"))) == 2
    assert [path.read_text() for path in program.queue.parent.glob("queue-*/**/*.log")] == ["only here"]
    assert program.job("logs", "1").stdout == "first\n"


def test_a_restored_backup_does_not_overwrite_a_newer_copy(program, tmp_path):
    shutil.copy(program.queue, tmp_path / "backup")
    program.submit("true")
    newer = next(program.jobs.glob("replicas/*/0/queue.db")).read_bytes()
    (tmp_path / "backup").rename(program.queue)
    done = program.submit("false")
    assert newer in [path.read_bytes() for path in program.jobs.glob("replicas/*/*/queue.db")]
    assert "had a newer copy" in done.stderr


def test_an_interrupted_adoption_can_be_repeated(program):
    program.move()
    shutil.rmtree(logs := next(program.jobs.glob("*/1")))
    logs.touch()
    assert "repeat `gridtui job adopt`" in program.run("job", "adopt").stderr
    logs.unlink()
    assert "1 succeeded" in program.job("adopt").stdout


def test_jobs_that_the_copy_lacks_survive_a_forced_adoption(program, tmp_path):
    command = f"[ $GRIDTUI_ATTEMPT = 2 ] || until [ -e {tmp_path}/stop ]; do sleep 0.1; done; echo x >result"
    program.submit(command)
    program.configure("")
    program.submit(command)
    program.job("handover")
    until(lambda: len(list(program.jobs.glob("spool/*.[23].-.1/pid"))) == 2)
    program.move()
    program.assert_refused("job 2 on a, job 3 on a")
    assert "job 2 on a, job 3 on a" in program.job("adopt", "--force").stderr
    assert "job 3" in program.job("wait").stderr
    (tmp_path / "stop").touch()
    until(lambda: len(list(program.jobs.glob("spool/*.1/ended"))) == 2)
    assert program.submit("true", "--wait").stdout.split()[0] == "1004"
    assert len(list(program.jobs.glob("spool/*.1/work/result"))) == 2
    assert "attempt" in program.job("show", "2").stdout.lower()
    assert "warning" not in program.job("adopt").stderr


def test_a_change_during_the_inspection_is_adopted(program, tmp_path):
    (copy,) = program.jobs.glob("replicas/*/0")
    shutil.copytree(copy, tmp_path / "older")
    program.submit("true")
    copy.rename(tmp_path / "newer")
    (tmp_path / "older").rename(copy)
    program.move()
    (tmp_path / "rsync").write_text(f'#!/bin/sh\n{shutil.which("rsync")} "$@" && cp -a {tmp_path}/newer/. {copy}')
    (tmp_path / "rsync").chmod(0o755)
    program.env["PATH"] = f"{tmp_path}:{program.env['PATH']}"
    assert "1 queued" in program.job("adopt").stdout
