"""The portable ways, which `make test-portable` applies to all quick tests."""

import os
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from gridtui import __main__
from gridtui._base import platform
from gridtui.push import command

from ..program import Program


@pytest.fixture(params=[platform.LINUX, False], ids=["native", "portable"])
def either(request, monkeypatch):
    monkeypatch.setattr(platform, "LINUX", request.param)


def test_a_socket_may_have_a_long_path(either, tmp_path):
    (folder := tmp_path / ("x" * 150)).mkdir()
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        platform.call_with_socket_path(str(folder), "s", server.bind)
        server.listen()
        platform.call_with_socket_path(str(folder), "s", client.connect)
        assert platform.get_peer_user(client, f"{folder}/s") == os.geteuid()


def test_a_process_is_known_until_it_ends(either):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert platform.is_running(child.pid) and platform.read_start_time(child.pid) != -1
    assert not platform.is_running(child.pid) and platform.read_start_time(child.pid) == -1


@pytest.mark.parametrize(
    ("version", "is_usable"),
    [
        ("rsync  version 2.6.9  protocol version 29", False),
        ("openrsync: protocol version 29\nrsync version 2.6.9 compatible", False),
        ("rsync  version 3.4.1  protocol version 32", True),
    ],
)
def test_the_rsync_of_macos_is_named(tmp_path, monkeypatch, version, is_usable):
    (tmp_path / "rsync").write_text(f"#!/bin/sh\necho '{version}'\n")
    (tmp_path / "rsync").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(platform, "LINUX", False)
    assert ("brew install rsync" not in command.find_rsync_problem.__wrapped__()) == is_usable


def test_windows_is_sent_to_wsl(monkeypatch):
    monkeypatch.setattr(__main__, "sys", SimpleNamespace(argv=["gridtui"], platform="win32", exit=sys.exit))
    with pytest.raises(SystemExit, match="WSL"):
        __main__.main()


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="this machine is the node")
def test_commands_work_without_the_calls_of_linux(shared, tmp_path):
    with Program(tmp_path) as program:
        program.env["PYTHONPATH"] = str(Path(__file__).parents[1] / "portable")
        program.env["GRIDTUI_INVENTORY"] = str(
            program.inventory(shared.inventory_line("far gridtui_slots=64"), "hosts.ini")
        )
        (tmp_path / "play.yml").write_text("- hosts: all\n  gather_facts: false\n  tasks: [raw: 'true']\n")
        assert program.run("check", "--json", fresh=True).json["nodes"][0]["layer"] is None
        for line in (
            "ping",
            "exec -- true",
            f"push play.yml {tmp_path}/copy",
            "playbook run play.yml",
            "job submit --wait --input play.yml -- ls play.yml",
        ):
            done = program.run(*line.split(), fresh=True)
            assert done.status == 0, done
