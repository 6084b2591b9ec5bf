"""Only the sampled process is signalled. Uses real shells and processes."""

from __future__ import annotations

import signal as signals
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gridtui.errors import UsageError
from gridtui.exec import ExecResult, ExecStatus
from gridtui.exec.signals import SIGNALS, SignalStatus, build_command, parse_result
from tests.programs import need

BOOT = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
SHELLS = [["sh"], ["bash"], ["busybox", "sh"]]


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    # Brackets in the name test the parsing of /proc/PID/stat.
    code = (
        "import ctypes, time; ctypes.CDLL(None).prctl(15, b'a) S 1 (b)', 0, 0, 0); print(flush=True); time.sleep(600)"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    assert process.stdout
    process.stdout.readline()
    yield process
    process.kill()
    process.wait()
    process.stdout.close()


def started(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[19])


def send(shell: list[str], pid: int, start: int, boot: str, name: str) -> SignalStatus:
    program = need(shell[0])
    done = subprocess.run(
        [program, *shell[1:], "-c", build_command(pid, start, boot, name)], capture_output=True, timeout=20
    )
    return parse_result(ExecResult("a", ExecStatus.OK, done.returncode, done.stdout, done.stderr)).status


@pytest.mark.parametrize("shell", SHELLS, ids=lambda words: words[0])
def test_only_the_same_process_of_the_same_boot_gets_it(shell: list[str], sleeper: subprocess.Popen[bytes]) -> None:
    pid = sleeper.pid
    start = started(sleeper.pid)
    assert send(shell, pid, start + 1, BOOT, "KILL") is SignalStatus.GONE
    assert send(shell, pid, start, BOOT[:-1] + ("0" if BOOT[-1] != "0" else "1"), "KILL") is SignalStatus.GONE
    assert sleeper.poll() is None
    assert send(shell, pid, start, BOOT, "STOP") is SignalStatus.SENT
    assert send(shell, pid, start, BOOT, "CONT") is SignalStatus.SENT
    assert sleeper.poll() is None
    assert send(shell, pid, start, "", "TERM") is SignalStatus.SENT
    assert sleeper.wait(20) == -signals.SIGTERM
    assert send(shell, pid, start, BOOT, "TERM") is SignalStatus.GONE


def test_a_zombie_is_not_signalled(sleeper: subprocess.Popen[bytes]) -> None:
    pid = sleeper.pid
    start = started(sleeper.pid)
    sleeper.send_signal(signals.SIGKILL)
    while Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z":
        pass
    assert send(["sh"], pid, start, BOOT, "TERM") is SignalStatus.GONE


@pytest.mark.parametrize("name", list(SIGNALS))
def test_every_signal_exists_and_has_a_description(name: str) -> None:
    assert signals.Signals[f"SIG{name}"]
    assert SIGNALS[name]


@pytest.mark.parametrize(
    ("pid", "start", "boot", "name"),
    [
        (1, 5, BOOT, "TERM"),
        (0, 5, BOOT, "TERM"),
        (-1, 5, BOOT, "TERM"),
        (7, -1, BOOT, "TERM"),
        (7, 5, "; reboot", "TERM"),
        (7, 5, BOOT, "USR1"),
        (7, 5, BOOT, "9; x"),
    ],
)
def test_invalid_requests(pid: int, start: int, boot: str, name: str) -> None:
    with pytest.raises(UsageError):
        build_command(pid, start, boot, name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outcome", "status", "words"),
    [
        (ExecResult("a", ExecStatus.OK, 0, b"sent\n"), SignalStatus.SENT, "sent"),
        (ExecResult("a", ExecStatus.OK, 0, b"welcome\nother\n"), SignalStatus.GONE, "its PID was reused"),
        (ExecResult("a", ExecStatus.OK, 0, b"denied\n"), SignalStatus.DENIED, "permission denied"),
        (ExecResult("a", ExecStatus.OK, 0, b"\x1b[2J"), SignalStatus.FAILED, "the node did not answer"),
        (
            ExecResult("a", ExecStatus.FAILED, 1, error="sudo: the password was refused"),
            SignalStatus.FAILED,
            "the password was refused",
        ),
        (ExecResult("a", ExecStatus.UNREACHABLE, error="gone"), SignalStatus.FAILED, "gone"),
        (ExecResult("a", ExecStatus.FAILED, 1, b"sent\n"), SignalStatus.FAILED, "the node did not answer"),
    ],
)
def test_replies_are_parsed(outcome: ExecResult, status: SignalStatus, words: str) -> None:
    found = parse_result(outcome)
    assert found.status is status
    assert words in found.text
    assert found.ok == (status is SignalStatus.SENT)
