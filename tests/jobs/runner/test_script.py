"""Install the runner script, and enter an interactive shell."""

from __future__ import annotations

import os
import re
import subprocess
import time
from pathlib import Path

import pytest

from gridtui.jobs.model import AttemptKey, JobId
from gridtui.jobs.runner import VERSION, build_script, installer, sessions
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
    done = subprocess.run(["sh", "-c", sessions.build_enter_command(KEY)], capture_output=True, text=True, timeout=10)
    assert (done.returncode, done.stderr) == (75, "the job ended before its shell began\n")


def list_assigned(code):
    names = re.findall(r"(?<![\w$-])(?<!-v )([a-z_]+)=", code) + re.findall(r"\bfor (\w+)", code)
    return {*names, *" ".join(re.findall(r"\bread -r ([a-z_ ]+)", code)).split()} - {"_", "bs", "conv", "count"}


def test_each_variable_is_local_or_belongs_to_one_part():
    owned = set()
    for part in installer.PARTS:
        text = Path(installer.__file__).with_name(f"{part}.sh").read_text()
        code = re.sub(r"""(?<!\S)#.*|'[^']*'|"(?:\\.|[^"\\])*\"""", "", text)
        top, *functions = re.split(r"(?m)^(?=\w+\(\) )", code)
        assert not owned & list_assigned(top), part
        owned |= list_assigned(top)
        for body in functions:
            local = re.findall(r"\w+", " ".join(re.findall(r"\blocal (.*)", body)))
            assert not list_assigned(body) - list_assigned(top) - set(local), body
            assert "state" not in list_assigned(body) or body.startswith("handle_event"), body


def test_the_manual_has_each_transition():
    code = build_script().decode().partition("case $state:$event in")[2].partition("esac")[0]
    manual = (Path(__file__).parents[3] / "docs/DEVELOPMENT.md").read_text()
    rows = [line.split("|")[1:4] for line in manual.splitlines() if line.count("|") == 5]
    branches = code.split(";;")
    assert len(branches) > 20
    for branch in branches:
        for state, event in re.findall(r"(\w+):(\w+)", branch):
            (row,) = (row for row in rows if f"`{state}`" in row[0] and f"`{event}`" in row[1])
            assert re.findall(r"`(\w+)`", row[2]) == re.findall(r"state=(\w+)", branch)
