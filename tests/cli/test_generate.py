"""`gridtui generate`, with the real bash, zsh, fish, man, Icinga and Nagios."""

from __future__ import annotations

import contextlib
import grp
import json
import os
import pty
import pwd
import select
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from gridtui.cli import completion, definitions
from gridtui.cli.main import cli
from tests.programs import need
from tests.waiting import until

from ..program import Program

INVENTORY = """\
all:
  children:
    render:
      hosts:
        web1: {ansible_connection: local, gridtui_labels: {note: "a;$b'c"}}
        db1: {ansible_connection: local}
"""
ODD = "50% $HOME$ 'it' \"x\";\\ #1.yaml"
USER = pwd.getpwuid(os.geteuid()).pw_name
GROUP = grp.getgrgid(os.getegid()).gr_name
COMPLETED = {
    "gridtui doc": "doctor",
    "gridtui job subm": "submit",
    "gridtui check --chan": "--changed",
    "gridtui check --format nag": "nagios",
    "gridtui check --format=nag": "--format=nagios",
    "gridtui -i hosts.y": "hosts.yaml",
    "gridtui --inventory=hosts.y": "--inventory=hosts.yaml",
    "gridtui -i hosts.yaml exec -w @ren": "@render",
    "gridtui check -i hosts.yaml -x db1,we": "db1,web1",
    "gridtui -i hosts.yaml check -w '@render & we": "@render & web1",
    "gridtui -i missing.yaml check -w we": "we",
    "gridtui unknown x": "x",
}
"""A line, and its last word after Tab."""


def generate(program: Program, path: Path, *words: str | Path) -> Path:
    done = program.run(*words)
    assert (done.status, done.stderr) == (0, ""), done
    path.write_bytes(done.out)
    return path


@contextlib.contextmanager
def running(program: Program, argv: list[str], **options: int) -> Iterator[None]:
    process = subprocess.Popen(argv, env=program.env, cwd=program.folder, start_new_session=True, **options)  # type: ignore[call-overload]
    try:
        yield
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.parametrize(
    ("kind", "flags", "setup"),
    [
        ("bash", "--norc", "source ./_gridtui; PS1=READY$((1+1))"),
        ("zsh", "-f", "fpath=($PWD $fpath); autoload compinit; compinit -u -D; bindkey -e; PS1=READY$((1+1))"),
    ],
    ids=["bash", "zsh"],
)
def test_tab_completes(program: Program, kind: str, flags: str, setup: str) -> None:
    program.inventory(INVENTORY, "hosts.yaml")
    generate(program, program.folder / "_gridtui", "generate", kind)
    master, slave = pty.openpty()
    screen = bytearray()

    def type_until(keys: str, expected: bytes) -> None:
        def arrived() -> bool:
            while select.select([master], [], [], 0)[0]:
                screen.extend(os.read(master, 65536))
            return expected in screen

        screen.clear()
        os.write(master, keys.encode())
        until(arrived, lambda: screen)

    try:
        with running(program, [need(kind), flags, "-i"], stdin=slave, stdout=slave, stderr=slave):
            type_until(f"""last() {{ printf 'LAST%s<%s>' 1 "${{@: -1}}"; }}; {setup}\n""", b"READY2")
            for line, word in COMPLETED.items():
                type_until(f"{line}\t\x01last \n", b"LAST1<")
                assert f"LAST1<{word}>" in screen.decode(), line
                assert b"rror" not in screen
    finally:
        os.close(master)
        os.close(slave)


def test_fish_completes(program: Program) -> None:
    program.inventory(INVENTORY, "hosts.yaml")
    generate(program, program.folder / "gridtui.fish", "generate", "fish")
    script = "source gridtui.fish; for line in $argv; complete -C $line | string join ' '; or echo -n; echo END; end"
    argv = [need("fish"), "--no-config", "-c", script, *COMPLETED]
    done = subprocess.run(argv, env=program.env, cwd=program.folder, capture_output=True, text=True, check=True)
    answers = [answer.strip().partition("\t")[0] for answer in done.stdout.split("END\n")[:-1]]
    assert (answers, done.stderr) == ([*list(COMPLETED.values())[:-2], "", ""], "")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("gridtui history -w w", ["web1"]),
        ("gridtui ack d", ["db1"]),
        ("gridtui job submit --where @r", ["@render"]),
        ("gridtui check -w @e", []),
        ("gridtui exec -- ls --he", []),
        ("gridtui generate --co", []),
        ("gridtui generate man ", []),
        ("gridtui -c check --host-keys a", ["accept-new"]),
        ("gridtui push a ", [completion.FILES]),
        ("gridtui check \\", []),
    ],
)
def test_candidates(program: Program, line: str, expected: list[str]) -> None:
    program.inventory(INVENTORY + '    "e$(id)": {}\n')
    done = program.run("generate", "bash", "--complete", line)
    assert (done.status, done.stdout.splitlines(), done.stderr) == (0, expected, "")


@pytest.mark.quick
def test_completion_runs_no_inventory_script(program: Program) -> None:
    script = program.inventory(f"#!/bin/sh\ntouch {program.folder}/ran\n", "dynamic")
    script.chmod(0o755)
    done = program.run("generate", "bash", "--complete", "gridtui -i dynamic check -w ")
    assert (done.status, done.stdout, done.stderr) == (0, "", "")
    assert not (program.folder / "ran").exists()


def list_usage(group: click.Group, prefix: str) -> Iterator[str]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command
        yield f"{prefix} {name}"
        yield from (
            flag
            for option in command.params
            if isinstance(option, click.Option) and not option.hidden
            for flag in option.opts
        )
        if isinstance(command, click.Group):
            yield from list_usage(command, f"{prefix} {name}")


def test_man_shows_every_command_and_option(program: Program) -> None:
    page = generate(program, program.folder / "gridtui.1", "generate", "man")
    env = {**program.env, "MANWIDTH": "80"}
    done = subprocess.run(
        [need("man"), "--warnings=w", "-l", page], env=env, capture_output=True, text=True, check=True
    )
    assert done.stderr == ""
    assert [text for text in list_usage(cli, "gridtui") if text not in done.stdout] == []
    for text in ("EXIT STATUS", "ENVIRONMENT", "~/.config/gridtui/config.toml", "* * * * * gridtui"):
        assert text in done.stdout


SELECTION = 'note="a;$b\'c"'


def test_nagios_validates_and_runs_the_commands(program: Program) -> None:
    nagios = need("nagios4", "nagios")
    folder = program.folder
    generate(
        program, folder / "gridtui.cfg", "-i", program.inventory(INVENTORY, ODD), "generate", "nagios", "-w", SELECTION
    )
    service = "define service {{\nhost_name h\nservice_description {0}\ncheck_command {1}\nmax_check_attempts 1\n}}\n"
    (folder / "objects.cfg").write_text(
        "define contact {\ncontact_name c\nhost_notification_commands true\nservice_notification_commands true\n}\n"
        "define command {\ncommand_name true\ncommand_line /bin/true\n}\n"
        "define host {\nhost_name h\nmax_check_attempts 1\n}\n"
        + service.format("default", "check_gridtui")
        + service.format("argument", "check_gridtui_nodes!@render")
    )
    files = ("log_file", "lock_file", "status_file", "object_cache_file", "temp_file", "query_socket")
    (folder / "main.cfg").write_text(
        "".join(f"{name}={folder}/{name[:5]}\n" for name in files)
        + f"cfg_file=gridtui.cfg\ncfg_file=objects.cfg\nnagios_user={USER}\nnagios_group={GROUP}\ntemp_path={folder}\n"
        f"check_result_path={program.home}\nuse_syslog=0\nretain_state_information=0\ncheck_external_commands=0\n"
        "check_for_updates=0\ncheck_workers=1\nstatus_update_interval=2\nservice_inter_check_delay_method=n\n"
    )
    done = subprocess.run([nagios, "-v", folder / "main.cfg"], capture_output=True, text=True, check=False)
    assert (done.returncode, "Checked 3 commands" in done.stdout) == (0, True), done.stdout

    def outputs() -> list[str]:
        lines = (folder / "statu").read_text().splitlines() if (folder / "statu").exists() else []
        return sorted(text for line in lines if line.startswith("\tplugin_output=") and (text := line.split("=", 1)[1]))

    with running(program, [nagios, str(folder / "main.cfg")], stdout=subprocess.DEVNULL):
        until(lambda: len([text for text in outputs() if "node" in text or "UNK" in text]) == 2, outputs)
    assert [text for text in outputs() if "node" in text] == ["GRIDTUI OK: 1 node up", "GRIDTUI OK: 2 nodes up"], (
        outputs()
    )


def test_icinga_validates_and_runs_the_command(program: Program) -> None:
    icinga = need("icinga2")
    folder = program.folder
    generate(
        program, folder / "gridtui.conf", "-i", program.inventory(INVENTORY, ODD), "generate", "icinga", "-w", SELECTION
    )
    (folder / "main.conf").write_text(
        f"""
        include "gridtui.conf"
        object CheckerComponent "checker" {{}}
        object PerfdataWriter "results" {{
          host_temp_path = "{folder}/results"; host_perfdata_path = "{folder}/rotated"; rotation_interval = 1s
          host_format_template = "$host.name$ $host.output$"
        }}
        template Host "often" {{ check_command = "gridtui"; check_interval = 2s; retry_interval = 2s }}
        object Host "default" {{ import "often" }}
        object Host "variable" {{ import "often"; vars.gridtui_where = "@render"; \
vars.gridtui_crit = ["uptime=1", "mem=100"] }}
        """
    )
    places = [f"-D{name}Dir={folder}" for name in ("Data", "Cache", "Log", "Spool", "InitRun", "Zones")]
    argv = [
        icinga,
        "daemon",
        "-c",
        f"{folder}/main.conf",
        *places,
        f"-DRunAsUser={USER}",
        f"-DRunAsGroup={GROUP}",
        "-DRLimitStack=0",
    ]
    done = subprocess.run([*argv, "-C"], cwd=folder, capture_output=True, text=True, check=False)
    assert (done.returncode, "Instantiated 1 CheckCommand" in done.stdout) == (0, True), done.stdout

    def outputs() -> dict[str, str]:
        lines = [line for path in folder.glob("rotated*") for line in path.read_text().splitlines()]
        return dict(line.split(" ", 1) for line in lines if line.startswith(("default ", "variable ")))

    with running(program, argv, stdout=subprocess.DEVNULL):
        until(lambda: len(outputs()) == 2, outputs)
    assert outputs()["default"].startswith("GRIDTUI OK: 1"), outputs()
    assert outputs()["variable"].startswith("GRIDTUI CRITICAL: "), outputs()


@pytest.mark.parametrize(("kind", "name"), [("icinga", "gridtui.conf"), ("nagios", "gridtui.cfg")])
def test_installed_definitions_are_verified(
    program: Program, kind: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def diagnose() -> tuple[bool, str, str]:
        [(_, ok, text, fix)] = definitions.diagnose_definitions({kind: [str(program.home), "/nonexistent"]})
        return ok, text.removeprefix(f"{path}: "), fix

    inventory = program.inventory(INVENTORY, ODD)
    path = generate(program, program.home / name, "-i", inventory, "generate", kind)
    assert str(program.folder / "config" / "gridtui" / "config.toml") in path.read_text()
    if os.geteuid() == 0 and "nagios" in [account.pw_name for account in pwd.getpwall()]:
        assert diagnose()[1].startswith("the user nagios cannot read ")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert diagnose() == (True, f"{path} calls this gridtui", "")
    inventory.unlink()
    assert diagnose() == (False, f"{inventory} does not exist", f"gridtui generate {kind} | sudo tee {path}")

    other = program.inventory(f"#!/bin/sh\ntouch {program.folder}/ran\n", "gridtui")
    other.chmod(0o755)
    argv = [str(other), "check"]
    path.write_text(f"command = {json.dumps(argv)}\ncommand_line {shlex.join(argv)} ; comment\n")
    ok, text, fix = diagnose()
    assert (ok, text.split(",")[0], fix.split()[0]) == (False, f"it calls {other}", "sudoedit")
    assert not (program.folder / "ran").exists()


@pytest.mark.quick
@pytest.mark.parametrize("words", [("man", "-w", "a"), ("icinga", "-w", "(("), ("nagios", "-x", "localhost\n")])
def test_invalid_selections(program: Program, words: tuple[str, ...]) -> None:
    done = program.run("generate", *words)
    assert (done.status, done.stdout, done.stderr.count("\n")) == (2, "", 1), done
