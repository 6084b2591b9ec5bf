"""Run the generated job commands in real shells."""

from __future__ import annotations

import os
import subprocess
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.jobs.model import Needs
from gridtui.jobs.runner.command import MAX_EXTRA_BYTES, build_scripts

from .builders import build_request

names = st.from_regex(r"[A-Za-z_][A-Za-z0-9_]{0,8}", fullmatch=True).filter(
    lambda name: (
        not name.startswith("GRIDTUI_")
        and name not in {"PATH", "_", "IFS", "PWD", "OLDPWD", "PPID", "ENV", "LINENO", "OPTIND", "PS1", "PS2", "PS4"}
        and not name.startswith("LC_")
    )
)
values = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=40)


@pytest.mark.slow
@given(st.dictionaries(names, values, max_size=4), values, st.integers(0, 10**9))
def test_the_environment_arrives_as_it_was_given(env: dict[str, str], item: str, index: int) -> None:
    wanted = build_request('printf "%s\\0" "$GRIDTUI_ITEM" "$GRIDTUI_INDEX"; env -0', env=env, item=item, index=index)
    made = build_scripts(wanted)
    assert b"\n" not in made.extra and len(made.extra) <= MAX_EXTRA_BYTES + 7
    done = subprocess.run(
        ["dash"],
        input=made.extra + b"\n" + made.command,
        capture_output=True,
        check=True,
        env={"PATH": os.environ["PATH"]},
    )
    fields = done.stdout.decode().split("\0")
    assert fields[:2] == [item, str(index)] and not done.stderr
    found = dict(one.split("=", 1) for one in fields[2:] if "=" in one)
    assert {name: found.get(name) for name in env} == env


def test_elements_of_an_array_share_their_text() -> None:
    one, two = (
        build_scripts(build_request("work", index=index, item=f"item {index}", env={"A": "b"})) for index in (1, 2)
    )
    assert one.command == two.command and one.extra != two.extra


@pytest.mark.parametrize(
    ("first", "words"),
    [
        ("#!/bin/sh", "/bin/sh"),
        ("#! /usr/bin/env  python3 -u ", "/usr/bin/env 'python3 -u'"),
        ("#!/bin/awk\t-f\r", "/bin/awk -f"),
        ("#!", "/bin/sh"),
        ("#!/opt/it's;here x", "'/opt/it'\"'\"'s;here' x"),
    ],
)
def test_scripts_are_started_as_the_kernel_would(first: str, words: str) -> None:
    made = build_scripts(build_request(f"{first}\nrest"))
    assert made.script == f"{first}\nrest\n".encode()
    assert made.command.decode().endswith(f'exec {words} "${{0%/*}}/script"\n')


def read_environment(text: str, **more: Any) -> dict[str, str]:
    """The environment of a script, and its arguments."""
    made = build_scripts(build_request(f"#!/bin/sh\n{text}\n", **more))
    show = b"""sh -c 'echo "args=$*"; env' x"""
    command = made.command.replace(b"exec /bin/sh", show).replace(b"${0%/*}/script", b"x")
    done = subprocess.run(
        ["dash"], input=made.extra + b"\n" + command, capture_output=True, check=True, env={"PATH": os.environ["PATH"]}
    )
    return dict(line.split("=", 1) for line in done.stdout.decode().splitlines())


def test_parameters_and_arguments() -> None:
    arguments = "--lr \"${lr}\" 'a  b'"
    found = read_environment("", arguments=arguments, index=3, item="lr=0.1 name='x y'", grid=("lr", "name"))
    assert (found["lr"], found["name"], found["args"]) == ("0.1", "x y", "x --lr 0.1 a  b")
    assert "SLURM_JOB_ID" not in found
    assert "lr" not in read_environment("", index=3, item="lr=0.1")


def test_scripts_for_other_schedulers_have_their_variables() -> None:
    found = read_environment("#SBATCH -n 2", index=3, needs=Needs(cpus=4, memory=1 << 30))
    number = int(found["GRIDTUI_NUMBER"])
    assert found["SLURM_ARRAY_JOB_ID"] == str(number) and found["SLURM_ARRAY_TASK_ID"] == "3"
    assert int(found["SLURM_JOB_ID"]) == number * 10**6 + 3
    assert (found["SLURM_NTASKS"], found["SLURM_CPUS_PER_TASK"], found["SLURM_MEM_PER_NODE"]) == ("2", "2", "1024")
    assert found["SLURM_SUBMIT_DIR"] == os.getcwd() and "PBS_JOBID" not in found
    assert "SLURM_NTASKS" not in read_environment("#SBATCH -c 2", index=None)
    found = read_environment("#PBS -N x", index=None)
    assert found["PBS_JOBID"] == found["GRIDTUI_JOB"] and found["PBS_O_WORKDIR"] == os.getcwd()
    assert not {"PBS_ARRAYID", "SLURM_JOB_ID"} & found.keys()
