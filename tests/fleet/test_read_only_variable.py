"""`GRIDTUI_READ_ONLY` holds for scripts as it does for the command line."""

import asyncio

import click
import pytest

import gridtui
from gridtui import provision
from gridtui.errors import SettingsError, UsageError
from gridtui.inventory import load
from gridtui.settings import Settings

pytestmark = pytest.mark.invariant


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setenv("GRIDTUI_READ_ONLY", "1")
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "hosts").write_text("here ansible_connection=local\n")
    (tmp_path / "writable.toml").write_text("guard.read_only = false\n")
    return tmp_path / "hosts"


def run_with_connect(hosts, command):
    with gridtui.connect(hosts) as fleet:
        fleet.run(command)


def run_with_settings_file(hosts, command):
    with gridtui.connect(hosts, settings="writable.toml") as fleet:
        fleet.run(command)


def run_with_own_settings(hosts, command):
    asyncio.run(gridtui.Fleet(load([hosts]), Settings()).exec(command))


def run_with_sync_fleet(hosts, command):
    with gridtui.SyncFleet.open([hosts]) as fleet:
        fleet.exec(command)


def submit_job(hosts, command):
    with gridtui.connect(hosts) as fleet:
        fleet.submit(command)


def submit_function(hosts, command):
    with gridtui.Executor(hosts) as executor:
        executor.submit(print, command).result(timeout=20)


@pytest.mark.parametrize(
    "change",
    [run_with_connect, run_with_settings_file, run_with_own_settings, run_with_sync_fleet, submit_job, submit_function],
)
def test_a_script_cannot_change_a_node(hosts, change):
    trace = hosts.with_name("trace")
    with pytest.raises(UsageError, match="read-only"):
        change(hosts, f"touch {trace}")
    assert not trace.exists()


def test_a_first_contact_installs_no_key(hosts):
    with pytest.raises(UsageError, match="read-only"):
        provision.authorize(None)


@pytest.mark.parametrize("value", ["1", "true", "Yes", " on ", "t", "y", "0", "false", "No", "off", "f", "n", ""])
def test_the_spellings_are_those_of_the_command_line(hosts, monkeypatch, value):
    monkeypatch.setenv("GRIDTUI_READ_ONLY", value)
    assert gridtui.Fleet(load([hosts]), Settings()).settings.guard.read_only == click.BOOL.convert(value, None, None)


def test_another_spelling_is_an_error(hosts, monkeypatch):
    monkeypatch.setenv("GRIDTUI_READ_ONLY", "ja")
    with pytest.raises(SettingsError, match="invalid GRIDTUI_READ_ONLY"):
        gridtui.connect(hosts)


def test_a_dry_run_whose_tasks_run_for_real_is_a_change(hosts):
    (hosts.parent / "site.yml").write_text(
        "- hosts: all\n  tasks:\n    - command: touch made\n      check_mode: false\n"
    )
    with gridtui.connect(hosts) as fleet, pytest.raises(UsageError, match=r"read-only mode: \S*site.yml:4 has"):
        fleet.playbook("./site.yml", dry_run=True)
