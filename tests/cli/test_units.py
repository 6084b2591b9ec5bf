"""The text of the systemd units, judged by systemd-analyze. `tests/lab/test_units.py` runs them."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from gridtui.cli import invocation, units
from gridtui.cli.base import CliContext
from gridtui.cli.commands.cron import SCHEDULES
from gridtui.cli.units import CALENDARS

from ..program import Program

pytestmark = pytest.mark.needs("systemd-analyze")

REMOTE = "all:\n  hosts:\n    web1: {}\n"


def analyze(*words: str | Path) -> str:
    done = subprocess.run(["systemd-analyze", *words], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
    assert "gridtui" not in done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize("uid", [0, 65534])
def test_units_are_valid_and_hardened(
    tmp_path: Path, uid: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    inventory = tmp_path / '5%h $HOME "a"\\.yaml'
    inventory.write_text(REMOTE)
    context = CliContext(sources=(inventory,))
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(units, "_name_user", lambda: "grid" if uid else "root")
    units.manage_watch_unit(context, "print")
    units.manage_check_units(context, "print", "5m")
    files = []
    for text, name in re.findall(r"(?s)(.+?)# End of \S+/(\S+)\n", capsys.readouterr().out):
        files.append(tmp_path / name)
        files[-1].write_text(text)
    user = "-grid" if uid else ""
    names = [f"gridtui-watch{user}.service", f"gridtui-check{user}.service", f"gridtui-check{user}.timer"]
    assert [file.name for file in files] == names
    analyze("verify", *files)
    for service in files[:2]:
        assert r'/5%%h $$HOME \"a\"\\.yaml" ' in service.read_text()
        analyze("security", "--offline=true", "--threshold=29", service)


@pytest.mark.parametrize("has_selinux", [False, True])
def test_under_selinux_env_starts_the_program(
    tmp_path: Path, has_selinux: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    inventory = tmp_path / "inventory.yaml"
    inventory.write_text(REMOTE)
    program = "/home/ann/$5/gridtui"
    monkeypatch.setattr(invocation, "find_program", lambda: [program])
    monkeypatch.setattr(units, "_SELINUX", inventory if has_selinux else tmp_path / "missing")
    units.manage_watch_unit(CliContext(sources=(inventory,)), "print")
    text = capsys.readouterr().out
    start = '"/usr/bin/env" "/home/ann/$$5/gridtui"' if has_selinux else f'"{program}"'
    assert f"\nExecStart={start} " in text

    # `doctor` and the next installation read the same command in both cases.
    monkeypatch.setattr(units, "_query", lambda *_: text)
    assert units._read_service("any", user_unit=False).argv == [program, "-i", str(inventory), "watch"]


def test_every_interval_has_a_calendar() -> None:
    assert CALENDARS.keys() == SCHEDULES.keys()
    assert "Normalized form: *-*-* *:00/5:00" in analyze("calendar", *CALENDARS.values())


def test_known_hosts_is_writable_only_with_accept_new(program: Program) -> None:
    program.inventory(REMOTE)
    program.settings(f'[ssh]\nknown_hosts = "{program.home}/keys"\n')
    state = f'\nReadWritePaths="-{program.state}/gridtui"'
    assert f"{state}\n" in program.run("cron", "--systemd").stdout
    assert f'{state} "-{program.home}/keys"\n' in program.run("--host-keys", "accept-new", "cron", "--systemd").stdout
    assert not (program.home / "keys").exists()


def test_a_newline_cannot_add_a_directive(program: Program) -> None:
    done = program.run("-i", program.inventory(REMOTE, "a\nUser=root\n.yaml"), "cron", "--systemd")
    assert (done.status, done.stdout) == (2, "")
    assert "control characters" in done.stderr


@pytest.mark.skipif(os.path.isdir("/run/systemd/system"), reason="systemd is running")
def test_install_without_systemd(program: Program) -> None:
    done = program.run("cron", "--systemd", "--install")
    assert (done.status, done.stdout) == (1, "")
    assert "systemd is not running; use cron: gridtui cron --install" in done.stderr
