"""The sandbox probe, with programs that hang or fail."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from gridtui.jobs import sandbox


@pytest.mark.slow
@pytest.mark.timeout(90)
def test_a_daemon_that_hangs_leaves_the_other_levels(tmp_path: Path) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, text in {
        "docker": "exec sleep 600",
        "bwrap": "echo no namespaces; exit 1",
        "systemd-run": "echo no namespaces; exit 1",
        "podman": "exit 1",
        "timeout": 'shift; exec /usr/bin/timeout 1 "$@"',
    }.items():
        (programs / name).write_text(f"#!/bin/sh\n{text}\n")
        (programs / name).chmod(0o755)
    env = {**os.environ, "PATH": f"{programs}:{os.environ['PATH']}", "XDG_STATE_HOME": str(tmp_path / "state")}
    done = subprocess.run(["/bin/sh", "-c", sandbox.PROBE], env=env, capture_output=True, text=True, timeout=60)
    words = done.stdout.splitlines()
    assert "plain" in words and "container" not in words, done
    assert "jobs get plain: no namespaces" in sandbox.parse_capabilities(done.stdout).degraded


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="only root has the level systemd")
@pytest.mark.parametrize("enforce", ["0", "1"])
def test_systemd_gets_no_pipe_if_selinux_enforces(tmp_path: Path, enforce: str) -> None:
    calls = tmp_path / "calls"
    calls.touch()
    for name in ("systemd-run", "bwrap", "podman", "docker"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "$@" >>{calls}; exit 1\n')
        (tmp_path / name).chmod(0o755)
    prepare = (
        "mount -t tmpfs none /run && mount -t tmpfs none /sys/fs && mkdir -p /run/systemd/system /sys/fs/selinux"
        f' && printf {enforce} >/sys/fs/selinux/enforce && exec sh -c "$0"'
    )
    env = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}", "XDG_STATE_HOME": str(tmp_path / "state")}
    argv = ["unshare", "--mount", "sh", "-c", prepare, sandbox.PROBE]
    done = subprocess.run(argv, env=env, capture_output=True, text=True, check=True)
    assert ("--pipe" in calls.read_text()) == (enforce == "0")
    assert ("SELinux denies" in sandbox.parse_capabilities(done.stdout).degraded) == (enforce == "1")


def test_a_failed_level_matters_only_without_a_stronger_one() -> None:
    assert not sandbox.parse_capabilities("plain\nfailed bwrap why\nsystemd\n").degraded
    found = sandbox.parse_capabilities("plain\nbwrap\nfailed systemd why \ncontainer\n")
    assert found.degraded == "cannot start the sandbox systemd, jobs get bwrap: why"
