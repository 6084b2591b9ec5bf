"""`gridtui check` for a new user: following the printed fix makes the next check OK."""

from __future__ import annotations

import asyncio
import json
import os
import re
from pathlib import Path

import pytest

from gridtui.sim import start_process

from ..program import Program


@pytest.mark.invariant
@pytest.mark.parametrize("changed", [False, True])
async def test_the_command_that_is_shown_fixes_all_host_keys(program: Program, tmp_path: Path, changed: bool) -> None:
    async with start_process(3, tmp_path / "sim", calm=True) as running:
        inventory = program.inventory(
            running.inventory.read_text().replace(f"{tmp_path}/sim/known_hosts", f"{tmp_path}/known"), "my hosts.yaml"
        )
        settings = program.settings((program.folder / "config/gridtui/config.toml").read_text())
        args = ["-i", str(inventory), "-c", str(settings), "check", *["--changed"] * changed]
        first = await asyncio.to_thread(program.run, *args)
        assert first.status == 2, first
        assert first.stdout.count("known_hosts") == 1, first
        (fix,) = [line for line in first.stdout.splitlines() if line.startswith("fix ")]
        match = re.fullmatch(r"fix for db01,gpu01,web01: .* `(gridtui .*)`", fix)
        assert match, fix
        shell = await asyncio.create_subprocess_exec("sh", "-c", match[1], env=program.env, cwd=program.folder)
        assert await shell.wait() == 0
        done = await asyncio.to_thread(program.run, *args)
        assert (done.status, done.err) == (0, b""), done


def test_a_recovered_node_is_ok_immediately(program: Program) -> None:
    hosts = "all: {{hosts: {{n1: {{ansible_connection: {}, ansible_host: 127.0.0.1, ansible_port: 9}}}}}}"
    program.inventory(hosts.format("ssh"))
    assert program.run("check").status == 2
    program.inventory(hosts.format("local"))
    assert program.run("check").stdout.startswith("OK: 1 node up")


@pytest.mark.parametrize("changed", [False, True])
def test_a_warning_of_the_inventory_is_printed_once(program: Program, changed: bool) -> None:
    hosts = "here ansible_connection=local\nswitch ansible_host=192.0.2.9 ansible_connection={}\n"
    inventory = str(program.inventory(hosts.format("network_cli"), "hosts"))
    args = ["-i", inventory, "check", "-w", "here", *["--changed"] * changed]
    assert program.run(*args).stderr.count("network_cli") == 1
    done = program.run(*args)
    assert (done.status, done.err) == (0, b""), done
    assert not (changed and done.out)
    program.inventory(hosts.format("netconf"), "hosts")
    assert program.run(*args).stderr.count("netconf") == 1
    assert "netconf" in program.run("-i", inventory, "inventory", "validate").stderr


def test_a_check_without_a_part_of_the_inventory_is_not_ok(program: Program) -> None:
    folder = program.folder / "hosts.d"
    folder.mkdir()
    (folder / "a").write_text("here ansible_connection=local\n")
    (folder / "b").write_text("web1 ansible_connection=local\nweb2 ansible_connection local\n")
    args = ["-i", str(folder), "check", "--warn", "load.cpu=off", "--crit", "load.cpu=off"]
    for options in ([], ["--format", "nagios"], ["--quiet"]):  # the warning on standard error comes once
        done = program.run(*args, *options)
        assert done.status == 3, done
        assert f"UNKNOWN: 1 node up, inventory incomplete: cannot read {folder}/b" in done.stdout
    done = program.run(*args, "--changed")
    assert (done.status, done.out) == (3, b""), done  # cron mails nothing again
    assert json.loads(program.run(*args, "--format", "json").stdout)["left_out"] == [f"{folder}/b"]
    (folder / "b").write_text("web1 ansible_connection=local\n")
    assert program.run(*args).stdout.startswith("OK: 2 nodes up")


def test_an_inventory_whose_path_is_not_utf8(program: Program) -> None:
    folder = program.folder / os.fsdecode(b"b\xfcro")
    folder.mkdir()
    (folder / "hosts").write_text("here ansible_connection=local\n")
    args = ["-i", str(folder / "hosts")]
    assert "1 node up" in program.run(*args, "check", "--warn", "load.cpu=off", "--crit", "load.cpu=off").stdout
    assert "internal error" not in program.run(*args, "posture", "--known").stderr
