"""The stored log of runs."""

from __future__ import annotations

import json
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from gridtui.errors import StateError
from gridtui.exec import ExecResult, ExecStatus, Task, log


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "gridtui" / "exec"


RESULTS = [
    ExecResult("a", ExecStatus.OK, 0, b"SECRET-OUT"),
    ExecResult("b", ExecStatus.TIMEOUT, error="late"),
    ExecResult("c", ExecStatus.SKIPPED),
]


def test_a_run_can_be_read_back() -> None:
    command = "cat; echo 'ü\udcff\n'"  # a non-UTF-8 byte, as in sys.argv
    path = log.write(Task(command, b"SECRET-IN", True, 5.0), RESULTS, 1_700_000_000.5)
    logged = log.read_last()
    assert logged == log.LoggedRun(
        path,
        1_700_000_000.5,
        command,
        True,
        5.0,
        True,
        (replace(RESULTS[0], stdout=b""), *RESULTS[1:]),
    )
    assert logged.failed == ("b", "c")


def test_a_refused_run_leaves_the_last_one_to_retry() -> None:
    log.write(Task("false"), RESULTS, 1.0)
    with pytest.raises(StateError), log.mark_started(2.0):
        raise StateError("the audit log cannot be written")
    assert not log.is_last_unfinished()
    with log.mark_started(3.0):
        assert log.is_last_unfinished()


def test_the_log_is_private_and_has_no_input_or_output(state: Path) -> None:
    path = log.write(Task("cat", b"SECRET-IN"), RESULTS, 1.0)
    assert "SECRET" not in path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(state.stat().st_mode) == 0o700
    assert json.loads(path.read_text())["results"][1] == {
        "node": "b", "status": "timeout", "exit": None, "seconds": 0.0, "layer": None, "error": "late", "left": False
    }  # fmt: skip


def test_old_runs_are_removed(state: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "MAX_RUNS", 3)
    for number in range(5):
        log.write(Task(f"echo {number}"), RESULTS, 1_700_000_000 + number)
    assert len(list(state.iterdir())) == 3
    logged = log.read_last()
    assert logged is not None
    assert logged.command == "echo 4"


def test_no_run_yet() -> None:
    assert log.read_last() is None


@pytest.mark.parametrize(
    ("content", "expected_reason"),
    [
        ("[]", "invalid exec log"),
        ("{}", "invalid exec log"),
        ('{"schema":1,"time":1,"command":"x","results":[{}]}', "invalid exec log"),
        ('{"schema": 2}', "was written by a newer gridtui"),
    ],
)
def test_invalid_log(state: Path, content: str, expected_reason: str) -> None:
    log.write(Task("x"), [], 1.0).write_text(content)
    with pytest.raises(StateError, match=expected_reason):
        log.read_last()
