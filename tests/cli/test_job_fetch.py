"""What `job fetch` and `job discard` tell the user and the audit log."""

import json
import os
import shutil

import pytest

from ..program import Program
from ..waiting import until

pytestmark = [pytest.mark.needs("rsync"), pytest.mark.timeout(120)]


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        hosts = {"here": {"ansible_connection": "local", "gridtui_slots": 8}}
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(json.dumps({"all": {"hosts": hosts}})))
        yield program


def submit(program, command):
    assert program.run("job", "submit", "--wait", "--sandbox", "plain", "--", command).status == 0


def test_a_link_that_cannot_be_fetched_gets_other_advice(program, tmp_path):
    submit(program, f"touch file; ln -s {tmp_path} link")
    for _ in ("with the file", "alone"):
        advice = program.run("job", "fetch", "1", cwd=tmp_path).stderr
        assert "job fetch" not in advice
        assert "left on here: link" in advice
        assert "gridtui job discard 1" in advice


def test_discarding_is_audited(program):
    submit(program, "touch file")
    assert program.run("job", "discard", "1").status == 0
    assert program.run("job", "discard", "1").status == 3
    assert program.run("audit").stdout.count("discard 1") == 1


def test_a_partial_transfer_of_a_running_job_is_an_error(program, tmp_path):
    """The node's rsync skips one file, as if it could not read it."""
    sender = f"case $* in *--sender*) find {tmp_path} -name second -exec mv {{}} {{}}.away \\; ;; esac"
    restore = f"find {tmp_path} -name second.away -execdir mv second.away second \\;"
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/rsync").write_text(
        f'#!/bin/sh\n{sender}\n{shutil.which("rsync")} "$@"\ns=$?\n{restore}\nexit $s\n'
    )
    (tmp_path / "bin/rsync").chmod(0o755)
    program.env["PATH"] = f"{tmp_path}/bin:{os.environ['PATH']}"
    command = f"touch first second; echo ready; until [ -e {tmp_path}/go ]; do sleep 0.1; done"
    running = program.start("job", "submit", "--wait", "--sandbox", "plain", "--", command)
    until(lambda: "ready" in program.run("job", "logs", "1").stdout, timeout=60)
    fetched = program.run("job", "fetch", "1", cwd=tmp_path)
    (tmp_path / "go").touch()
    running.wait()
    assert (fetched.status, "cannot fetch second" in fetched.stderr) == (1, True), fetched
    assert os.listdir(tmp_path / "job-1") == ["first"]
