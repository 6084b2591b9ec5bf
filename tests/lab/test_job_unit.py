"""The systemd user unit that dispatches, under a real user manager: a node is the controller and its own only node."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from shlex import quote
from typing import Any

import pytest

from tests.waiting import until

from .controller import INSTALLATION, SAME_PYTHON, copy
from .lab import Lab

pytestmark = [SAME_PYTHON, pytest.mark.timeout(300)]

NODE = "node1"
USE_OUR_PYTHON = f"export PATH={quote(sys.prefix)}/bin:$PATH; "
ENV = USE_OUR_PYTHON + "cd /root && export XDG_RUNTIME_DIR=/run/usermgr XDG_STATE_HOME=/root/unit-state && "


@pytest.fixture
def controller(lab: Lab) -> Iterator[Callable[..., str]]:
    """Yield a shell on a node with gridtui and a user manager for root, and remove both afterwards."""
    copy(lab.node(NODE).container, *INSTALLATION)
    # Without PAM's module there is no user@0.service in a minimal image: the same manager, started by hand.
    words = ["systemd-run", "-q", "-u", "usermgr", "-p", "Delegate=yes", "-p", "RuntimeDirectory=usermgr"]
    lab.run(
        NODE, [*words, "--setenv=XDG_RUNTIME_DIR=/run/usermgr", "--setenv=HOME=/root", "/lib/systemd/systemd", "--user"]
    )

    def shell(text: str, *, check: bool = True) -> str:
        return lab.run(NODE, ["sh", "-c", ENV + text], check=check).stdout

    try:
        until(
            lambda: "running" in shell("systemctl --user is-system-running", check=False), "no user manager", timeout=60
        )
        shell("printf 'all: {hosts: {me: {ansible_connection: local, gridtui_slots: 4}}}\\n' > unit.yaml")
        yield shell
    finally:
        shell("python3 -m gridtui job cancel --all; systemctl stop usermgr; systemctl stop 'gridtui-*'", check=False)
        shell("rm -rf unit.yaml unit-state gate .config/systemd")


def test_the_unit_dispatches_restarts_and_is_removed(controller: Callable[..., str]) -> None:
    def job(words: str) -> Any:
        return json.loads(controller(f"python3 -m gridtui -i unit.yaml job {words} --json"))

    def state(number: int) -> str:
        return str(job(f"list {number}")["jobs"][0]["state"])

    def main_pid() -> int:
        return int(controller("systemctl --user show -p MainPID --value gridtui-jobs"))

    controller("python3 -m gridtui -i unit.yaml job dispatch --install-unit")
    assert controller("systemctl --user is-enabled gridtui-jobs") == "enabled\n"
    first = main_pid()
    until(lambda: bool(job("nodes")["dispatcher"]), "the unit does not dispatch", timeout=60)
    assert job("nodes")["dispatcher"]["pid"] == first
    controller(
        "python3 -m gridtui -i unit.yaml job submit --sandbox plain -- 'while [ ! -e /root/gate ]; do sleep 0.1; "
        "done; echo went on'"
    )
    until(lambda: state(1) == "running", "the job does not run", timeout=60)

    # Killed: systemd starts it again, and the job has not noticed.
    controller(f"kill -9 {first}")
    controller("touch gate")
    until(lambda: main_pid() not in (0, first), "systemd does not start it again", timeout=60)
    until(lambda: state(1) == "succeeded", "the job's end is not taken in", timeout=60)
    assert [one["attempt"] for one in job("show 1")["attempts"]] == [1]
    assert controller("python3 -m gridtui -i unit.yaml job logs 1") == "went on\n"

    # Stopped: local jobs continue.
    controller(
        "rm gate; python3 -m gridtui -i unit.yaml job submit --sandbox plain "
        "-- 'while [ ! -e /root/gate ]; do sleep 0.1; done; echo on'"
    )
    until(lambda: state(2) == "running", "the second job does not run", timeout=60)
    controller("python3 -m gridtui job dispatch --remove-unit")
    assert "gridtui-jobs" not in controller("systemctl --user list-unit-files --no-pager; ls .config/systemd/user")
    assert job("nodes")["dispatcher"] is None and state(2) == "running"
    controller("touch gate")
    assert job("wait 2")["jobs"][0]["state"] == "succeeded"
    assert [one["attempt"] for one in job("show 2")["attempts"]] == [1]
