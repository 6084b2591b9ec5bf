"""What a user can type on a simulated node. No network is involved."""

from __future__ import annotations

import re
import time
from pathlib import Path

import pytest

from gridtui.exec.sudo import SudoHandshake
from gridtui.monitor import posture
from gridtui.sim import chores, probe_loop, proc
from gridtui.sim.commands import create_handler
from gridtui.sim.custom import parse_sudo
from gridtui.sim.file_tree import answer_request, get_tree
from gridtui.sim.machine import Machine
from gridtui.sim.population import find_profile, generate_population
from gridtui.sim.terminal import find_start_directory
from gridtui.ssh import portable
from gridtui.tui.custom.model import parse_command
from gridtui.tui.custom.tasks import build_task
from gridtui.tui.runs.exec_screen import EXAMPLES
from tests.tui.fakes.fleet import FakeFleet

ROOT = Path(__file__).parents[2]
PROFILES = {profile.name: profile for profile in generate_population(12)}


def create(name: str) -> Machine:
    return Machine(PROFILES[name], 0, time.time())


def run(machine: Machine, command: str) -> tuple[int | None, str, str]:
    handler = create_handler(command, machine)
    output = handler.feed(b"") + handler.end_input()
    return handler.status, output.decode(), handler.stderr.decode()


def list_suggested_commands() -> list[str]:
    """The examples of the exec screen, the hint for a custom command, and the commands in the dashboard's manual."""
    form = (ROOT / "gridtui/tui/custom/screen.py").read_text()
    manual = (ROOT / "docs/reference/dashboard.md").read_text()
    hints = re.findall(r'FormField\("command".*hint="([^"]+)"', form)
    documented = re.findall(r'^command = "([^"]+)"', manual, re.M) + re.findall(r"^:exec (\S+)", manual, re.M)
    assert hints
    assert documented
    return [*EXAMPLES, *(command.format(unit="nginx", level="err") for command in hints + documented)]


@pytest.mark.parametrize("sudo", ["", "sudo "])
@pytest.mark.parametrize("command", [*list_suggested_commands(), "df -h", "free -h", "ps", "help"])
def test_suggested_commands_work_on_every_node(command: str, sudo: str) -> None:
    for name in PROFILES:
        status, output, errors = run(create(name), sudo + command)
        assert (status, errors) == (0, ""), name
        assert output


@pytest.mark.parametrize(
    ("command", "status", "output"),
    [
        ("echo a; echo 'b; c'", 0, "a\nb; c\n"),
        ("false && echo a | wc -l || echo b", 0, "b\n"),
        ("cd /etc && ls host*", 0, "hostname\nhosts\n"),
        ("echo a > /tmp/f; echo b >> /tmp/f; cat /tmp/f | sort -r | head -1", 0, "b\n"),
        ("mkdir -p a/b; touch a/b/c; rm -r a; ls", 0, "README\n"),
        ("cat missing 2>/dev/null", 1, ""),
        ("grep -c -w web01 /etc/hosts", 0, "1\n"),
        ("systemctl stop nginx; ps aux | grep nginx", 1, ""),
        ("systemctl is-active nginx backup", 3, "active\ninactive\n"),
        ("sudo whoami; whoami", 0, "root\nsim\n"),
    ],
)
def test_lines(command: str, status: int, output: str) -> None:
    assert run(create("web01"), command) == (status, output, "")


@pytest.mark.parametrize("command", ["vim x", "df --total", "echo $HOME", "true &", "systemctl mask a", "grep a.*b"])
def test_what_is_not_simulated_says_so_in_one_line(command: str) -> None:
    status, output, errors = run(create("web01"), command)
    assert (status, output) == (127, "")
    assert re.fullmatch(r"the demo does not simulate `.+`; try df -h.*\n", errors)


def test_only_nodes_with_a_gpu_have_nvidia_smi() -> None:
    assert "train (research)" in run(create("gpu01"), "nvidia-smi")[1]
    assert "has no GPU" in run(create("web01"), "nvidia-smi")[2]


def test_df_du_and_the_browser_agree_and_deleting_frees_the_disk() -> None:
    machine = create("db01")
    volume = machine.profile.hardware.volumes[-1]
    assert " 96% " in run(machine, f"df -h {volume.mount}")[1]
    report = chores.run_script("du", [volume.mount], machine)
    directories = re.findall(r"^directory .* \./(\S+)$", report, re.M)
    assert "hub" in directories
    for name in directories:
        reply = answer_request(get_tree(machine), ["open", f"{volume.mount}/{name}", "0", "9"], b"")
        assert reply.startswith(b"directory\0")

    assert run(machine, f"rm -r {volume.mount}/hub")[0] == 0
    assert proc.usage(machine, volume) == pytest.approx(0.73, abs=0.01)
    assert " 73% " in run(machine, f"df -h {volume.mount}")[1]
    assert "hub" not in chores.run_script("du", [volume.mount], machine)


def test_a_restart_repairs_the_failed_unit() -> None:
    machine = create("render02")
    assert "backup.service" in run(machine, "systemctl --failed")[1]
    assert "giving up" in run(machine, "systemctl status backup")[1]
    assert run(machine, "systemctl restart backup") == (0, "", "")
    assert "backup" not in probe_loop.units(machine)
    assert "Started backup.service" in run(machine, "journalctl -u backup -n 1")[1]


def test_the_posture_scan_is_complete_and_follows_the_node() -> None:
    machine = create("web01")

    def scan() -> posture.Scan:
        handler = create_handler(posture.COMMAND, machine)
        handler.feed(posture.script("abc123"))
        result = posture.parse(handler.end_input(), "abc123", time.time())
        assert result
        return result

    assert "Unsupported" not in repr(scan())
    assert scan().sshd.settings["passwordauthentication"] == "no"
    run(machine, "echo PasswordAuthentication yes > /etc/ssh/sshd_config; apt-get -y upgrade")
    assert scan().sshd.settings["passwordauthentication"] == "yes"
    assert scan().updates.security == ()


def test_sudo_and_custom_commands_are_unwrapped() -> None:
    text = "echo {node} 'a b' | grep db"
    for options in ({}, {"terminal": True}):
        task = build_task(parse_command("c", {"command": text, **options}), {}, ["db01"], FakeFleet(1))
        call = parse_sudo(SudoHandshake().command(task.command_for("db01")))
        assert call
        assert run(create("db01"), call.command) == (0, "db01 a b\n", "")


@pytest.mark.parametrize(
    "command",
    [
        "cd '/a b' && exec $SHELL -l",
        "cd -- '/a b'; exec \"${SHELL:-/bin/sh}\" -l",
        portable('cd "$1"; exec "${SHELL:-/bin/sh}" -l', "/a b"),
        "exec " + portable('cd -- "$1" && exec "$SHELL" -l', "/a b"),
    ],
)
def test_a_shell_starts_in_the_directory_of_its_command(command: str) -> None:
    assert find_start_directory(command) == "/a b"


def test_the_prompt_edits_and_runs_lines() -> None:
    terminal = create_handler("cd /etc && exec $SHELL -l", create("web01"), has_terminal=True)
    assert terminal.feed(b"").endswith(b"sim@web01:/etc$ ")
    assert b"\r\nweb01\r\n" in terminal.feed(b"wrong\x03cat hostnamx\x7fe\x1b[C\r")
    assert b"\r\nweb01\r\n" in terminal.feed(b"\x1b[A\r")
    assert terminal.status is None
    terminal.feed(b"exit\r")
    assert terminal.status == 0


def test_a_node_is_found_by_its_address() -> None:
    for profile in generate_population(600)[::23]:
        found = find_profile(profile.address)
        assert found
        assert (found.index, found.site) == (profile.index, profile.site)
    assert find_profile("192.0.2.1") is None
