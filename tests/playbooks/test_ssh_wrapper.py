"""The `ssh` wrapper for Ansible, with a fake ssh that runs commands locally."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from gridtui.playbooks import invocation


@pytest.fixture
def program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Install the wrapper and a fake `ssh` that logs its command and prints $NOISE first."""
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("ANSIBLE_CONFIG", str(tmp_path / "none.cfg"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "bin").mkdir()
    fake = tmp_path / "bin" / "ssh"
    fake.write_text('#!/bin/sh\nfor last; do :; done; echo "$last" >>log; printf "$NOISE"; eval "$last"\n')
    fake.chmod(0o755)
    return invocation.install_ssh_wrapper(tmp_path, {})[invocation.SSH_EXECUTABLE]


def call(program: str, noise: str, *words: str) -> tuple[bytes, int]:
    done = subprocess.run([program, *words], input=b"in", env={**os.environ, "NOISE": noise}, capture_output=True)
    return done.stdout, done.returncode


def test_login_shell_output_is_stripped(program: str, tmp_path: Path) -> None:
    words = ("-o", f'ControlPath="{tmp_path}/way"', "host", "cat; printf ' a  b'; exit 3")
    for _ in range(2):
        assert call(program, "Welcome\\nload: ", *words) == (b"in a  b", 3)


def test_a_silent_shell_bypasses_the_filter(program: str, tmp_path: Path) -> None:
    words = ("-o", f'ControlPath="{tmp_path}/way"', "host", "cat; exit 3")
    assert [call(program, "", *words) for _ in range(2)] == [(b"in", 3)] * 2
    assert (tmp_path / "log").read_text().splitlines()[1:] == ["cat; exit 3"] * 2


@pytest.mark.parametrize("output", ["This account is not available.\n", "Two\nlines"])
def test_a_disabled_account_shows_its_message(program: str, tmp_path: Path, output: str) -> None:
    (tmp_path / "bin" / "ssh").write_text('#!/bin/sh\nprintf "$NOISE"; exit 1\n')
    stdout, status = call(program, output, "host", "true")
    assert (stdout.decode().rstrip(), status) == (output.rstrip(), 1)


def test_control_commands_are_passed_unchanged(program: str, tmp_path: Path) -> None:
    call(program, "", "-O", "stop", "true")
    assert (tmp_path / "log").read_text() == "true\n"


def test_a_command_of_several_words_is_passed_unchanged(program: str, tmp_path: Path) -> None:
    """Mitogen's last word is an argument of its Python."""
    call(program, "", "-l", "user", "-C", "host", "python3", "-c", "code", "true")
    assert (tmp_path / "log").read_text() == "true\n"


def test_the_users_own_program_stays(tmp_path: Path) -> None:
    assert invocation.install_ssh_wrapper(tmp_path, {invocation.SSH_EXECUTABLE: "/opt/ssh"}) == {}
