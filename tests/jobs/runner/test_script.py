"""Install the runner script, and enter an interactive shell."""

from __future__ import annotations

import os
import subprocess
import time
from pathlib import Path

import pytest

from gridtui.jobs.model import AttemptKey, JobId
from gridtui.jobs.runner import VERSION, build_script, installer
from gridtui.jobs.runner.installer import build_install_command

DAY = 86400.0


def put(data: bytes, home: Path) -> int:
    return subprocess.run(
        ["sh", "-c", build_install_command()],
        input=data,
        env={"PATH": os.environ["PATH"], "HOME": str(home), "XDG_STATE_HOME": str(home)},
        timeout=30,
        check=False,
    ).returncode


def test_installation_is_atomic_and_removes_old_versions(shell: str, tmp_path: Path) -> None:
    folder = tmp_path / "gridtui" / "jobs"
    assert put(build_script()[:-1], tmp_path) != 0
    assert list(folder.iterdir()) == []

    # Another controller may still use a recent version. An old one is reinstalled on demand.
    ages = {"runner-yesterdays": 1.0, "runner-old": 9.0, "cache": 9.0, "spool": 9.0}
    for name, days in ages.items():
        (folder / name).write_text("#!/bin/sh\nread -r line\n") if "-" in name else (folder / name).mkdir()
        os.utime(folder / name, (time.time() - days * DAY,) * 2)
    old = folder / "runner-old"
    with subprocess.Popen(["sh", old], stdin=subprocess.PIPE) as keeper:
        try:
            assert put(build_script(), tmp_path) == 0
            assert sorted(path.name for path in folder.iterdir()) == sorted(
                {"cache", "spool", "runner-yesterdays", f"runner-{VERSION}"}
            )
            assert (folder / f"runner-{VERSION}").read_bytes() == build_script()
            assert keeper.poll() is None, "what runs goes on"
        finally:
            keeper.kill()
    assert put(build_script(), tmp_path) == 0


KEY = AttemptKey("0123abcd", JobId(1), 1)


@pytest.mark.parametrize("there", [True, False])
def test_no_terminal_waits_for_a_job_that_ended_before_it_began(home: Path, there: bool) -> None:
    """Another queue reserved the node first, so the job moves elsewhere."""
    if there:
        folder = home / "spool" / str(KEY)
        folder.mkdir(parents=True)
        (folder / "ended").touch()
    done = subprocess.run(["sh", "-c", installer.build_enter_command(KEY)], capture_output=True, text=True, timeout=10)
    assert (done.returncode, done.stderr) == (75, "the job ended before its shell began\n")
