"""`clean` on nodes that share their state directory."""

import os

import pytest

from ..waiting import until
from . import lab as lab_module
from .test_handover import open_program

pytestmark = [pytest.mark.timeout(120), pytest.mark.invariant]


@pytest.fixture
def shared(lab, tmp_path, monkeypatch):
    (folder := tmp_path / "shared").mkdir()
    os.chown(folder, 1001, 1001)
    monkeypatch.setattr(lab_module, "RUN", (*lab_module.RUN, f"--volume={folder}:/home/lab/.local"))
    lab.remake()
    return folder


def test_clean_spares_the_jobs_of_another_node(lab, shared, tmp_path):
    def assert_refused(program, reason):
        done = program.run("clean", "--force", "-w", "node2")
        assert (done.status, reason in done.stdout) == (1, True), done

    jobs = shared / "state/gridtui/jobs"
    words = ("job", "submit", "--sandbox", "plain")
    command = "until [ -e ~/.local/stop ]; do sleep 0.2; done; echo x >result"
    with open_program(lab, tmp_path / "owner") as owner, open_program(lab, tmp_path / "other") as other:
        owner.run(*words, "-w", "node1", "--array", "1-3", "--", command)
        assert owner.run("job", "handover").status == 0
        until(lambda: list(jobs.glob("spool/*/pid")), timeout=90)
        lab.pause("node1")
        assert_refused(other, "node1, which shares this home")
        assert_refused(owner, "job 1 is active")
        assert other.run(*words, "-w", "node2", "--wait", "--", "true").status == 0
        assert not list(jobs.glob("spool/*/buried"))
        assert len(list(jobs.glob("backlog/*/*,*"))) >= 2
        lab.unpause("node1")
        (shared / "stop").touch()
        assert [job["attempt"] for job in owner.run("job", "wait", "--json").json["jobs"]] == [1] * 3
        assert_refused(owner, "not selected")
        assert len(list(jobs.glob("*/*/work/result"))) == 3
        done = owner.run("clean", "--force")
        assert done.status == 0, done
        assert not (jobs / "kept").exists()
