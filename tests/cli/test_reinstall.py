"""A repeated `--install` keeps what the service was installed with. A fake `systemctl` keeps the units in a folder."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from gridtui.cli import units
from gridtui.cli.base import CliContext

from ..program import Program
from .test_cron import LOCAL, crontab  # noqa: F401

Install = Callable[[CliContext], int]
INSTALLS: dict[str, Install] = {
    "watch": lambda context: units.manage_watch_unit(context, "install"),
    "timer": lambda context: units.manage_check_units(context, "install", None),
    "jobs": lambda context: units.manage_jobs_unit(context, "install"),
}


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where the units are written, without a trial."""
    folder = tmp_path / "units"
    folder.mkdir()
    (systemctl := folder / "systemctl").write_text(
        f'#!/bin/sh\n[ "$1" != --user ] || shift\n[ "$1" != cat ] || cat {folder}/"$2"\n'
    )
    systemctl.chmod(0o755)
    monkeypatch.setattr(os, "environ", {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}"})
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(units, "_get_folder", lambda user_unit: folder)
    monkeypatch.setattr(units, "list_installed", list)
    monkeypatch.setattr(units, "_systemctl", lambda user_unit: [str(systemctl)])
    monkeypatch.setattr(units, "_install", lambda context, fleet, texts, *rest: units._write_and_start(texts, True))
    return folder


def read_units(folder: Path) -> str:
    return "".join(path.read_text() for path in sorted(folder.glob("gridtui-*")))


@pytest.mark.parametrize("name", INSTALLS)
def test_a_unit_keeps_its_options_and_environment(
    name: str, folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (project := tmp_path / "project").mkdir()
    inventory = project / "5% $fleet.yaml"
    config = project / "own.conf"
    inventory.write_text(LOCAL)
    config.touch()
    (project / "ansible.cfg").touch()
    monkeypatch.chdir(project)
    os.environ.update(XDG_STATE_HOME=str(tmp_path / "state"), KUBECONFIG="/kube")
    INSTALLS[name](CliContext(sources=(inventory,), config=config, host_keys="accept-new"))
    first = read_units(folder)
    monkeypatch.chdir(tmp_path)
    del os.environ["XDG_STATE_HOME"], os.environ["KUBECONFIG"]
    capsys.readouterr()
    INSTALLS[name](CliContext())
    assert read_units(folder) == first
    assert f"the service keeps -c {config}" in capsys.readouterr().err
    INSTALLS[name](CliContext(host_keys="strict"))
    assert "replaces the service's --host-keys accept-new" in capsys.readouterr().err
    assert '"--host-keys" "strict"' in read_units(folder)


def test_a_timer_keeps_its_interval(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for every, calendar in (("5m", "*:0/5"), (None, "*:0/5"), ("1m", "*:0/1")):
        units.manage_check_units(CliContext(), "install", every)
        assert f"OnCalendar={calendar}\n" in read_units(folder)
    assert "the service keeps --every 5m" in capsys.readouterr().err


def test_cron_keeps_its_line(program: Program, crontab: Path) -> None:  # noqa: F811
    inventory = program.inventory(LOCAL, "fleet.yaml")
    config = program.folder / "50% own.toml"
    config.touch()
    variables = {"XDG_STATE_HOME": str(program.folder / "elsewhere")}
    line = program.run("-i", inventory, "-c", config, "cron", "--install", "--every", "5m", env=variables).stdout
    done = program.run("cron", "--install", env={"XDG_STATE_HOME": ""})
    assert done.stdout == crontab.read_text() == line
    assert "the service keeps --every 5m" in done.stderr

    edited = line.replace("*/5 * * * *", "*/7 8-18 * * *").replace("--changed", "--changed -w here")
    crontab.write_text(edited)
    assert program.run("cron", "--install", env=variables).stdout == edited
    assert program.run("cron", "--install", "--every", "1m").stdout.startswith("* * * * * ")

    config.unlink()
    before = crontab.read_text()
    done = program.run("cron", "--install")
    assert done.status != 0
    assert f"the service's settings file {config} does not exist" in done.stderr
    assert crontab.read_text() == before
