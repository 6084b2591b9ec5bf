"""The owner's policy: its parser with each awk, and its effect on jobs."""

import getpass
import os
import subprocess
import time
from pathlib import Path

import pytest

import gridtui

from ..program import Program

pytestmark = pytest.mark.slow

PARSER = Path(gridtui.__file__).parent / "jobs/runner/policy.sh"
AWKS = ["mawk", "gawk", "busybox awk"]


@pytest.fixture(params=AWKS)
def awk(request):
    return request.param


@pytest.fixture
def read(awk, tmp_path):
    """Return (role, millicores, bytes, seconds, reason) for Bob, at a time in the form `%u %H %M`."""

    def read(text, now="3 12 00"):
        (tmp_path / "policy").write_bytes(text.encode())
        script = f""". {PARSER}; awk() {{ {awk} "$@"; }}; date() {{ echo {now}; }}; read_policy bob
            echo "$policy_role|$policy_cpus|$policy_memory|$policy_wall|$policy_closed" """
        env = {**os.environ, "GRIDTUI_POLICY": "policy"}
        return subprocess.run(
            ["sh", "-c", script], env=env, cwd=tmp_path, capture_output=True, text=True, check=True
        ).stdout.strip()

    return read


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "guest|0|0|0|"),
        ("guests = ann, bob\ncpus = 0.5\nmemory = 8G\nwall = 6h", "guest|500|8589934592|21600|"),
        ('\ufeff# mine\r\nCPUs: 2 # half\r\n  memory = "512 MiB"\r\nwall=90 min\r\n', "guest|2000|536870912|5400|"),
        ("guests = ann bob\ncpus = 4\nwall = 1d\n[ann]\ncpus = 1\n[bob]\nwall = none", "guest|4000|0|0|"),
        ("owners = bob\nguests = ann\nhours = never\ncpus = 1", "owner|0|0|0|"),
        ("guests = ann", "other|0|0|0|its owner allows no jobs of the login bob"),
        ("guests =", "other|0|0|0|its owner allows no jobs of the login bob"),
        ("banned = bob", "banned|0|0|0|its owner allows no jobs of the login bob"),
    ],
)
def test_valid_policies(read, text, expected):
    assert read(text) == expected


@pytest.mark.parametrize(
    ("hours", "open_at", "closed_at"),
    [
        ("18:00-08:00", ["3 18 00", "3 07 59", "3 00 00"], ["3 08 00", "3 17 59"]),
        ("9 - 17", ["1 09 00", "1 16 59"], ["1 08 59", "1 17 00"]),
        ("20-24", ["1 23 59"], ["1 00 00"]),
        ("Mon-Fri 18:00-08:00, sat-sun", ["1 02 00", "6 12 00", "7 09 09"], ["5 12 00"]),
        ("fri-mon", ["5 00 00", "7 12 00", "1 23 59"], ["2 00 00", "4 23 59"]),
        ("wed", ["3 12 00"], ["4 12 00"]),
    ],
)
def test_hours(read, hours, open_at, closed_at):
    assert {read(f"hours = {hours}", now) for now in open_at} == {"guest|0|0|0|"}
    assert {read(f"hours = {hours}", now) for now in closed_at} == {"guest|0|0|0|its owner allows no jobs at this time"}


@pytest.mark.parametrize(
    "line",
    [
        *(
            "cpu = 4",
            "cpus = many",
            "cpus = 0",
            "cpus = -1",
            "cpus =",
            "memory = 8",
            "wall = 5",
            "text",
            "[eve]",
            "guests = a|b",
        ),
        *(
            "hours = 25-26",
            "hours = 18:00",
            "hours = monday",
            "hours =",
            "hours = mon,",
            "hours = 1-2-3",
            "banned = bob",
            "x|y = $(id)",
        ),
    ],
)
def test_an_invalid_line_closes_the_node(read, line):
    assert read(f"guests = bob\n{line}\n").startswith("invalid|0|0|0|invalid policy, line 2: ")


@pytest.mark.timeout(180)
def test_the_node_limits_refuses_and_evicts(tmp_path):
    policy = tmp_path / "policy"
    policy.write_text(f"guests = {getpass.getuser()}\ncpus = 1\nmemory = 1G\nwall = 2s\n")
    with Program(tmp_path) as program:
        program.env["GRIDTUI_POLICY"] = str(policy)
        program.inventory("all: {hosts: {a: {ansible_connection: local, gridtui_slots: 8}}}")

        def submit(*words):
            return program.run("job", "submit", "--sandbox", "plain", *words)

        for number, (option, limit) in enumerate(
            [("--cpus=2", "1 cpus"), ("--memory=2G", "1.0 GB of memory"), ("--wall=1h", "2 s per job")], 1
        ):
            submit(option, "--", "true")
            (node,) = program.run("job", "explain", "--json", str(number)).json["nodes"]
            assert node["why"] == f"its owner allows only {limit}; policy: 1 cpus, 1.0 GB, 2 s per job, hours always"
        done = submit("--wait", "--json", "--array", "1-2", "--", "sleep 60")
        first, second = done.json["jobs"]
        assert first["why"] == second["why"] == "time limit exceeded" and second["started"] >= first["ended"] - 0.5
        assert {job["attempt"] for job in program.run("job", "list", "--json", "1", "2", "3").json["jobs"]} == {0}
        program.run("job", "cancel", "--all")

        policy.write_text("")
        submit("--", f"echo 'hours = never' >{policy}; sleep 60")
        program.start("job", "dispatch")
        while not (attempts := program.run("job", "show", "--json", "5").json["attempts"]) or not attempts[0]["ended"]:
            time.sleep(0.5)
        assert (attempts[0]["cause"], attempts[0]["why"]) == ("evicted", "its owner allows no jobs at this time")
