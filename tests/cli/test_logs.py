"""`gridtui logs`: output, filters and exit statuses."""

from __future__ import annotations

import json
import signal
import socket
import subprocess
import sys
import time

import pytest

from ..program import Program

LOCAL = "a ansible_connection=local\nb ansible_connection=local\n"


@pytest.fixture
def logs(program: Program) -> list[str]:
    path = program.folder / "app.log"
    path.write_text("2024-01-01T00:00:01Z GET /\x1b[2J\n2024-01-01T00:00:02Z GET /health\n2024-01-01T00:00:03Z PUT\n")
    return ["-i", str(program.inventory(LOCAL, "hosts.ini")), "--read-only", "logs", "--file", str(path)]


def test_filters_and_local_time(program: Program, logs: list[str]) -> None:
    done = program.run(*logs, "-g", "get|post", "-e", "health", "-w", "a", env={"TZ": "JST-9"})
    assert (done.status, done.stderr) == (0, "")
    assert done.stdout == f"2024-01-01 09:00:01.000 a {logs[-1]}: 2024-01-01T00:00:01Z GET /·[2J\n"


def test_json_is_merged_and_names_problems(program: Program, logs: list[str]) -> None:
    done = program.run(*logs, "--file", "/no/file", "--json")
    assert (done.status, done.json["schema"]) == (1, 1)
    assert [line["time"] % 60 for line in done.json["lines"]] == [1, 1, 2, 2, 3, 3]
    assert {"node": "a", "source": "files", "kind": "failed", "text": "no such file: /no/file"} in done.json["problems"]


@pytest.mark.quick
def test_an_unreachable_node(program: Program, logs: list[str]) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        program.inventory(f"{LOCAL}c ansible_host=127.0.0.1 ansible_port={closed.getsockname()[1]}\n", "hosts.ini")
        done = program.run(*logs)
    assert (done.status, len(done.stdout.splitlines())) == (4, 6)
    assert "c: unreachable: " in done.stderr


@pytest.mark.parametrize(("words", "status"), [("-g (", 2), ("--since soon", 2), ("-p err", 2), ("-x a,b", 3)])
def test_errors_are_one_line(program: Program, logs: list[str], words: str, status: int) -> None:
    done = program.run(*logs, *words.split())
    assert (done.status, done.stdout, done.stderr.count("\n")) == (status, "", 1)


@pytest.mark.quick
def test_ctrl_c_ends_following(program: Program, logs: list[str]) -> None:
    running = program.start(*logs, "-f", "--json", "-n", "1")
    while running.so_far().count(b"\n") < 2:
        time.sleep(0.02)
    running.send(signal.SIGINT)
    done = running.wait()
    assert (done.status, done.stderr.strip()) == (130, "")
    assert {json.loads(line)["node"] for line in done.stdout.splitlines()} == {"a", "b"}


def test_head_ends_following_a_quiet_log(program: Program, logs: list[str]) -> None:
    words = ["bash", "-o", "pipefail", "-c", '"$@" | head -n 1', "bash", sys.executable, "-m", "gridtui", *logs, "-f"]
    done = subprocess.run(words, env=program.env, capture_output=True, check=True)
    assert (done.stdout.count(b"\n"), done.stderr) == (1, b"")
