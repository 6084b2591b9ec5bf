"""JSON shapes, colours and closed pipes."""

from __future__ import annotations

import os
import pty
import subprocess
import sys
from pathlib import Path

import pytest

from ..program import Program

LOCAL = "web:\n  hosts:\n    web[1:3]:\n  vars:\n    ansible_connection: local\n    secret_password: hunter2\n"


@pytest.fixture
def inventory(program: Program) -> Path:
    return program.inventory(LOCAL)


def test_the_shape_of_check(program: Program, inventory: Path) -> None:
    done = program.run("-i", inventory, "check", "--json")
    document = done.json
    assert document["schema"] == 1
    assert document["state"] == "OK"
    assert isinstance(document["time"], float)
    assert [node["name"] for node in document["nodes"]] == ["web1", "web2", "web3"]
    for node in document["nodes"]:
        assert node.keys() >= {"name", "state", "layer", "since", "reasons"}
        assert node["state"] in ("OK", "WARNING", "CRITICAL", "UNKNOWN")
    assert program.run("-i", inventory, "check", "--format", "json").json.keys() == document.keys()


def test_the_shape_of_the_others(program: Program, inventory: Path) -> None:
    for words, wanted in (
        (["inventory", "list"], {"name", "address", "port", "user", "groups", "vars"}),
        (["inventory", "show", "@web"], {"name", "address", "port", "user", "groups", "vars"}),
        (["facts"], {"name", "layer", "error", "os", "kernel", "cpus", "memory", "capabilities"}),
        (["ping", "-c", "1"], {"name", "address", "sent", "received", "loss", "min", "avg", "max", "jitter"}),
    ):
        done = program.run("-i", inventory, *words, "--json")
        assert done.status == 0, done
        assert done.json["schema"] == 1
        assert len(done.json["nodes"]) == 3
        for node in done.json["nodes"]:
            assert node.keys() >= wanted, words
    doctor = program.run("-i", inventory, "doctor", "--json").json
    assert doctor["schema"] == 1
    assert all(finding.keys() >= {"name", "ok", "text", "mend", "needed"} for finding in doctor["findings"])


def test_each_line_comes_when_it_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """With PYTHONUNBUFFERED, as is common in containers."""
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    code = (
        "import sys; from gridtui.cli import output; output.open_streams();"
        " print('a'); sys.stderr.write('b'); import os; os._exit(0)"
    )
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", code], capture_output=True, check=True)
    assert (done.stdout, done.stderr) == (b"a\n", b"b")


@pytest.mark.parametrize(
    ("words", "status", "says"),
    [
        (["check"], 0, b"OK: 3 nodes up"),
        (["check", "--json"], 0, b'"schema": 1'),
        (["exec", "echo $((6 * 7))"], 1, b"web2: 42\n"),
    ],
)
def test_output_falls_back_to_stderr_on_a_full_disk(
    program: Program, inventory: Path, words: list[str], status: int, says: bytes
) -> None:
    """The command fails, except for `check`, whose exit status reports node health."""
    with Path("/dev/full").open("wb") as full:
        done = program.run("-i", inventory, *words, fresh=True, stdout=full)
        assert done.status == status, done
        assert done.err.startswith(b"warning: cannot write to standard output: No space left on device")
        assert says in done.err
        assert done.err.count(b"warning:") == 1
        assert program.run("-i", inventory, *words, fresh=True, stdout=full, stderr=full).status == status


@pytest.mark.quick
def test_secrets_are_masked(program: Program, inventory: Path) -> None:
    assert b"hunter2" not in program.run("-i", inventory, "inventory", "show", "web1").out


def test_doctor_reports_a_settings_error_once(program: Program, inventory: Path) -> None:
    program.settings("[pnig]\n")
    findings = {
        finding["name"]: finding for finding in program.run("-i", inventory, "doctor", "--json").json["findings"]
    }
    assert not findings["settings"]["ok"]
    assert findings["inventory"]["ok"]


def test_doctor_names_the_keys_that_ssh_config_and_the_settings_name(program: Program, tmp_path: Path) -> None:
    key, known_hosts, config = (tmp_path / name for name in ("key", "hosts", "ssh_config"))
    key.touch(mode=0o600)
    known_hosts.touch()
    config.write_text(f"IdentityFile {key}\n")
    program.settings(f'[ssh]\nconfig = "{config}"\nknown_hosts = "{known_hosts}"\n')
    document = program.run("-i", program.inventory("all: {hosts: {web1: }}\n"), "doctor", "--json").json
    findings = {finding["name"]: finding["text"] for finding in document["findings"]}
    assert (findings["ssh keys"], findings["known_hosts"]) == (str(key), str(known_hosts))


def test_doctor_lines_up(program: Program, inventory: Path) -> None:
    done = program.run("-i", inventory, "doctor")
    for line in done.stdout.splitlines():
        if not line.lstrip().startswith("fix: "):
            word, name, *text = line.split()
            assert word in ("ok", "note", "MISSING")
            assert text, f"no space behind {name}"


def on_a_terminal(program: Program, *words: str | Path, env: dict[str, str] | None = None) -> bytes:
    """Capture a run's terminal output."""
    master, slave = pty.openpty()
    running = program.start(*words, env=env, fresh=True, stdin=slave, stdout=slave, stderr=slave)
    os.close(slave)
    seen = b""
    try:
        while True:
            seen += os.read(master, 65536)
    except OSError:  # EIO: the last writer is gone
        pass
    finally:
        os.close(master)
    running.wait()
    return seen


def test_colour_only_on_a_terminal(program: Program, inventory: Path) -> None:
    assert b"\x1b[32mOK\x1b[0m" in on_a_terminal(program, "-i", inventory, "check")
    assert b"\x1b[32m" not in on_a_terminal(program, "-i", inventory, "check", env={"NO_COLOR": "1"})
    assert b"\x1b" not in on_a_terminal(program, "-i", inventory, "check", env={"TERM": "dumb"})
    done = program.run("-i", inventory, "check")
    assert b"\x1b" not in done.out + done.err
    assert done.err == b""


@pytest.mark.parametrize(
    "words", [["inventory", "list"], ["check", "--json"], ["facts", "--json"], ["inventory", "list", "--json"]]
)
def test_a_closed_pipe(program: Program, words: list[str]) -> None:
    count = 3000 if words[0] == "inventory" else 2
    inventory = program.inventory(f"all:\n  hosts:\n    n[1:{count}]: {{ansible_connection: local}}\n", "many.yaml")
    reading, writing = os.pipe()
    running = program.start("-i", inventory, *words, fresh=True, stdout=writing)
    os.close(writing)
    assert os.read(reading, 1) if words[0] == "inventory" else True
    os.close(reading)
    done = running.wait()
    assert (done.status, done.err) == (3 if words[0] == "check" else 0, b""), done


def test_head_in_a_shell(program: Program) -> None:
    inventory = program.inventory("all:\n  hosts:\n    n[1:5000]: {}\n", "many.yaml")
    done = subprocess.run(
        ["sh", "-c", f"{sys.executable} -m gridtui -i {inventory} inventory list | head -n 2"],
        env=program.env, capture_output=True, timeout=30, check=True,
    )  # fmt: skip
    assert len(done.stdout.splitlines()) == 2
    assert done.stderr == b""


@pytest.mark.parametrize("closed", ["<&-", ">&-", "2>&-", "<&- >&- 2>&-"])
def test_without_standard_streams(program: Program, closed: str) -> None:
    done = subprocess.run(
        ["sh", "-c", f"exec {sys.executable} -m gridtui check {closed}"],
        env=program.env, cwd=program.folder, capture_output=True, timeout=30, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, b"")
    assert done.stdout.startswith(b"OK: ") == (">&-" not in closed.replace("2>&-", ""))
