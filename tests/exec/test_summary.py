"""Summaries, output groups and diffs."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gridtui import inventory
from gridtui.exec import ExecResult, ExecStatus, compare, gather, summary


def test_the_headline() -> None:
    outcomes = [
        ExecResult("a", ExecStatus.OK, 0),
        ExecResult("b", ExecStatus.FAILED, 1),
        ExecResult("c", ExecStatus.OK, 0),
    ]
    assert summary.format_headline(outcomes, 1.234) == "3 nodes in 1.2 s: 2 ok, 1 failed"
    assert summary.format_headline(outcomes[:1], 3700) == "1 node in 1 h 1 min: 1 ok"
    assert summary.format_headline([], 0) == "0 nodes in 0.0 s: nothing to do"


def test_reasons_are_grouped_without_addresses() -> None:
    outcomes = [
        ExecResult(
            "web1", ExecStatus.UNREACHABLE, layer="tcp", error="me@10.0.0.1:22: connection refused; is sshd running?"
        ),
        ExecResult(
            "web2", ExecStatus.UNREACHABLE, layer="tcp", error="me@10.0.0.2:22: connection refused; is sshd running?"
        ),
        ExecResult("web3", ExecStatus.FAILED, 1),
        ExecResult("web4", ExecStatus.FAILED, 1),
        ExecResult("web5", ExecStatus.FAILED, 2),
        ExecResult("web6", ExecStatus.FAILED, 137, error="terminated by SIGKILL"),
        ExecResult("web7", ExecStatus.SKIPPED, error="stopped: 2 failures, 1 allowed"),
        ExecResult("web8", ExecStatus.FAILED, 1, error="sudo: the password was refused"),
        ExecResult("web9", ExecStatus.OK, 0),
    ]
    assert [text for _, text in summary.format_failures(outcomes, inventory.fold)] == [
        "skipped: web7: stopped: 2 failures, 1 allowed",
        "unreachable: web[1-2]: connection refused; is sshd running?",
        "failed: web[3-4]: exit 1",
        "failed: web5: exit 2",
        "failed: web6: terminated by SIGKILL",
        "failed: web8: sudo: the password was refused",
    ]


def test_nodes_that_may_still_be_running() -> None:
    outcomes = [ExecResult("a", ExecStatus.TIMEOUT, left=True), ExecResult("b", ExecStatus.TIMEOUT)]
    assert summary.find_left_running(outcomes) == ["a"]


def outcome(node: str, stdout: bytes = b"", stderr: bytes = b"", exit_status: int | None = 0) -> ExecResult:
    return ExecResult(node, ExecStatus.FAILED if exit_status else ExecStatus.OK, exit_status, stdout, stderr)


def test_the_largest_group_comes_first() -> None:
    found = gather([outcome("a", b"x"), outcome("b", b"y"), outcome("c", b"y"), outcome("d", b"z")])
    assert [group.nodes for group in found] == [("b", "c"), ("a",), ("d",)]


@pytest.mark.parametrize(
    "other",
    [outcome("b", b"y"), outcome("b", b"x", b"e"), outcome("b", b"x", exit_status=1), outcome("b", b"x\n")],
)
def test_different_results_form_separate_groups(other: ExecResult) -> None:
    assert len(gather([outcome("a", b"x"), other])) == 2


def test_nodes_that_never_ran_are_omitted() -> None:
    lost = ExecResult("b", ExecStatus.UNREACHABLE, error="gone")
    cut_off = ExecResult("c", ExecStatus.UNREACHABLE, stdout=b"half", error="gone")
    assert [group.nodes for group in gather([lost, cut_off, ExecResult("d", ExecStatus.SKIPPED)])] == [("c",)]


@pytest.mark.slow
@given(st.lists(st.sampled_from([b"", b"x", b"y", b"z"]), max_size=30))
def test_each_node_is_in_one_group(outputs: list[bytes]) -> None:
    outcomes = [outcome(f"n{index}", output) for index, output in enumerate(outputs)]
    found = gather(outcomes)
    assert sorted(node for group in found for node in group.nodes) == sorted(one.node for one in outcomes)
    sizes = [len(group.nodes) for group in found]
    assert sizes == sorted(sizes, reverse=True)


LINES = st.lists(st.sampled_from(["a", "b", "c", "d"]), max_size=25).map(lambda lines: "".join(f"{x}\n" for x in lines))


@pytest.mark.slow
@given(LINES, LINES)
def test_a_difference_applies(tmp_path_factory: pytest.TempPathFactory, one: str, other: str) -> None:
    """patch(1) verifies the line numbers and context."""
    groups = gather([outcome("a", one.encode()), outcome("b", one.encode()), outcome("c", other.encode())])
    if len(groups) == 1:
        return
    changes = list(compare(groups[0], groups[1]))
    assert changes
    folder: Path = tmp_path_factory.mktemp("patch")
    # The diff shows the final newline as an extra empty line on both sides.
    (folder / "file").write_text(one + "\n")
    patch = "--- file\n+++ file\n" + "\n".join(changes) + "\n"
    done = subprocess.run(
        ["patch", "-s", "--fuzz=0", "file"], input=patch, text=True, cwd=folder, capture_output=True, check=False
    )
    assert done.returncode == 0, done.stdout + patch
    assert (folder / "file").read_text() == other + "\n"


def test_standard_error_is_compared_and_sanitised() -> None:
    common, other = gather([outcome("a", b"x"), outcome("b", b"x"), outcome("c", b"x", b"\x1b[2Joh")])
    assert list(compare(common, other)) == ["(standard error)", "@@ -1 +1 @@", "-", "+·[2Joh"]


@pytest.mark.slow
def test_expensive_diffs_are_skipped() -> None:
    one = b"".join(b"%d\n" % number for number in range(100_000))
    other = b"".join(b"%d\n" % (number * 7) for number in range(100_000))
    common, odd = gather([outcome("a", one), outcome("b", one), outcome("c", other)])
    lines = list(compare(common, odd))
    assert len(lines) == 1
    assert "too long to compare" in lines[0]


def test_one_line_in_many_is_found_at_once() -> None:
    one = [b"%d" % number for number in range(50_000)]
    other = [*one[:30_000], b"odd", *one[30_001:]]
    common, odd = gather([outcome(node, b"\n".join(lines)) for node, lines in (("a", one), ("b", one), ("c", other))])
    assert next(compare(common, odd)) == "@@ -29998,7 +29998,7 @@"
