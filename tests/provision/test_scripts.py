"""The provisioning scripts: parsing of untrusted output, and readiness checks."""

from __future__ import annotations

import subprocess

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui.provision import scripts


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (b"", scripts.NodeInfo()),
        (
            b"Welcome!\nuid=0\nuser=root\nhas=apt-get\nhas=flock\npython=3.11\n"
            b"machine=0123456789abcdef0123456789abcdef\nos=debian\n",
            scripts.NodeInfo(
                0, "root", frozenset({"apt-get", "flock"}), (3, 11), "0123456789abcdef0123456789abcdef", "debian"
            ),
        ),
        (
            b"uid=-1\nuid=0x0\nuid=99999999999\npython=3\npython=a.b\nmachine=../../etc\nos=\x1b[31m\n",
            scripts.NodeInfo(),
        ),
        (b"uid=\xd9\xa0\n", scripts.NodeInfo()),
        (b"user={{ lookup('pipe','id') }}\nuser=a b\nuser=-o\nuser=$(id)\n", scripts.NodeInfo()),
        (b"user=DOM\\\\some.one\n", scripts.NodeInfo(user="DOM\\\\some.one")),
        (b"has=../sh\nhas=SU\nhas=su\n", scripts.NodeInfo(has=frozenset({"su"}))),
    ],
)
def test_parse_node_info(output: bytes, expected: scripts.NodeInfo) -> None:
    assert scripts.parse_node_info(output) == expected


@given(st.binary(max_size=2000))
def test_any_output_is_parsed(output: bytes) -> None:
    found = scripts.parse_node_info(output)
    assert found.uid >= -1
    assert all(character.isprintable() for character in found.user + found.os)
    assert len(scripts.parse_failed_checks(scripts.GRID_CHECKS, output)) <= len(scripts.GRID_CHECKS)
    assert "\n" not in scripts.last_line(output)


@pytest.mark.parametrize(
    ("python", "usable"), [(None, False), ((2, 7), False), ((3, 6), False), ((3, 12), True), ((3, 14), True)]
)
def test_usable_python_versions(python: tuple[int, int] | None, usable: bool) -> None:
    assert scripts.NodeInfo(python=python).usable_python is usable


CHECKS = [
    scripts.ReadinessCheck("one", "base", "true", "one is wrong"),
    scripts.ReadinessCheck("two", "ssh", "echo why not >&2; false", "two is wrong"),
    scripts.ReadinessCheck("three", "base", "exit 3", "three is wrong"),
    scripts.ReadinessCheck("four", "base", "printf 'a\\033[31m\\nok=one\\n'; false", "four is wrong"),
]


@pytest.mark.parametrize("shell", ["dash", "bash"])
def test_checks_run_in_one_command(shell: str) -> None:
    done = subprocess.run(
        [shell, "-c", scripts.build_check_command(CHECKS)], capture_output=True, check=True, timeout=10
    )
    failed = {check.name: why for check, why in scripts.parse_failed_checks(CHECKS, done.stdout)}
    assert failed == {"two": "two is wrong: why not", "three": "three is wrong", "four": "four is wrong: ok=one"}


def test_a_missing_result_is_a_failure() -> None:
    assert [check.name for check, _ in scripts.parse_failed_checks(CHECKS, b"ok=one\nok=two extra\n")] == [
        "three",
        "four",
    ]


def test_checks_follow_the_profile() -> None:
    assert {check.name for check in scripts.select_checks(scripts.ROOT_CHECKS, ["base"])} == {"sudo"}
    assert scripts.select_checks(scripts.GRID_CHECKS, []) == []
