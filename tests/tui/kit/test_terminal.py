"""The dashboard in tmux: painting, keys, and restoring the terminal on every kind of exit."""

from __future__ import annotations

import os
import pty
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import IO, cast

import pytest
from textual.drivers._writer_thread import MAX_QUEUED_WRITES, WriterThread

from gridtui.tui.kit.driver import TerminalOutput

from ..pseudo_terminal import is_running
from ..terminal import Terminal

pytestmark = [pytest.mark.slow, pytest.mark.needs("tmux"), pytest.mark.timeout(120)]


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    made = Terminal(tmp_path)
    made.start()
    yield made
    made.close()


def test_a_day_in_a_real_terminal(terminal: Terminal) -> None:
    terminal.run()
    shown = terminal.wait_for("12 nodes", "SIMULATED NODES", "● 11 up", "✖ down: tcp")
    assert "connection refused" in shown
    terminal.keys("j")
    terminal.keys("Enter")
    terminal.wait_for("CPU", "Memory", "p processes")
    terminal.keys("Escape")
    terminal.wait_for("12 nodes")
    terminal.keys("/", "g", "p", "u", "Enter")  # all at once, as fast as a terminal gives them
    terminal.wait_for("filter gpu", gone="web")
    terminal.keys("Escape")
    terminal.wait_for("web", gone="filter gpu")
    terminal.keys("Home")  # the cursor went with its node
    terminal.resize(20, 5)
    terminal.wait_for("web03      ✖", "SIMULATED NODES", gone="12 nodes")  # there is one line for both
    terminal.resize(80, 24)
    terminal.wait_for("12 nodes", "SIMULATED NODES", "● 11 up")
    terminal.keys("?")
    terminal.wait_for("Fleet", "Clear the filter")
    terminal.keys("Escape")
    terminal.wait_for(
        "12 nodes", gone="Clear the filter"
    )  # an escape and a letter in one piece would be Alt and the letter
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


def test_a_command_over_real_connections_is_folded(terminal: Terminal, tmp_path: Path) -> None:
    terminal.run("simulated", environment=f"XDG_STATE_HOME={tmp_path}/state")
    terminal.wait_for("6 nodes", "up")
    terminal.keys("*", "x")
    terminal.wait_for("on all 6 nodes")
    terminal.keys("e", "c", "h", "o", "Space", "h", "e", "l", "l", "o", "Enter")
    shown = terminal.wait_for("● 6 ok", "identical on all nodes")
    assert any(line.strip("│▌ ") == "hello" for line in shown.splitlines()[4:])
    terminal.keys("h", "o", "s", "t", "n", "a", "m", "e", "Enter")
    terminal.wait_for("6 different outcomes", "5 differ or failed")
    terminal.keys("C-c")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129), (signal.SIGINT, 130)])
def test_a_signal_gives_the_terminal_back(terminal: Terminal, number: signal.Signals, status: int) -> None:
    terminal.run()
    terminal.wait_for("12 nodes", "● 11 up")
    os.kill(terminal.pid, number)
    terminal.wait_for(f"status={status}")
    assert terminal.is_restored()


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_stopped_program_ends_too(terminal: Terminal, number: signal.Signals) -> None:
    """Like `kill %1` or an exiting shell: the signal, then SIGCONT in the background."""
    terminal.run()
    terminal.wait_for("12 nodes", "● 11 up")
    terminal.keys("C-z")
    terminal.wait_for("ready$", gone="12 nodes")
    os.kill(terminal.pid, number)
    os.kill(terminal.pid, signal.SIGCONT)
    terminal.wait_until(lambda: not is_running(terminal.pid))
    assert terminal.is_restored()


@pytest.mark.parametrize("how", ["fg", "kill -CONT %1; sleep 1; fg", None])
def test_a_program_that_was_continued_without_ctrl_z_can_quit(terminal: Terminal, how: str | None) -> None:
    terminal.run()
    terminal.wait_for("12 nodes", "● 11 up")
    os.kill(terminal.pid, signal.SIGSTOP if how else signal.SIGCONT)
    if how:
        terminal.wait_for("ready$")
        terminal.keys(f"{how}\n")
    terminal.wait_until(lambda: terminal.keys("q") or not is_running(terminal.pid))  # a restart discards keys
    terminal.keys("C-u")
    assert terminal.is_restored()


def test_a_terminal_that_goes_away() -> None:
    """Output is dropped, and shutdown does not block."""
    master, slave = pty.openpty()
    output = TerminalOutput(slave)
    writer = WriterThread(cast("IO[str]", output))
    writer.start()
    os.close(master)
    for number in range(3 * MAX_QUEUED_WRITES):
        writer.write(f"line {number}\n")
    writer.stop()
    output.finish()
    assert not writer.is_alive()
    os.close(slave)


def test_ctrl_c_asks_nothing(terminal: Terminal) -> None:
    terminal.run()
    terminal.wait_for("12 nodes")
    terminal.keys("C-c")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


def test_a_broken_program_gives_the_terminal_back_and_raises_its_error(terminal: Terminal) -> None:
    terminal.run("crash")
    terminal.wait_for("12 nodes", "● 11 up")
    terminal.keys("z")
    shown = terminal.wait_for("status=1", "RuntimeError: broken on purpose")
    assert "locals" not in shown
    assert terminal.is_restored()


@pytest.mark.parametrize("environment", ["NO_COLOR=1", "TERM=vt100", "TERM=xterm", "TERM=linux COLORTERM="])
def test_poor_terminals(terminal: Terminal, environment: str) -> None:
    terminal.run(environment=environment)
    terminal.wait_for("12 nodes", "up", "down: tcp")
    terminal.keys("q")
    terminal.wait_for("status=0")
    assert terminal.is_restored()


@pytest.mark.parametrize("end", ["q", "signal", "crash"])
def test_the_title_counts_alerts_and_is_given_back(terminal: Terminal, end: str) -> None:
    terminal.entitle("mine")
    terminal.run("crash" if end == "crash" else "")
    terminal.wait_for("1 alert")
    terminal.wait_for_title("gridtui: 1 alert")
    if end == "signal":
        os.kill(terminal.pid, signal.SIGTERM)
    else:
        terminal.keys("z" if end == "crash" else "q")
    terminal.wait_for("status=")
    terminal.wait_for_title("mine")
    assert terminal.is_restored()


def test_an_untested_textual_gets_its_own_driver(terminal: Terminal) -> None:
    terminal.run(module="tests.tui.programs.untested")
    terminal.wait_for("12 nodes", "● 11 up")
    terminal.keys("j", "Enter")
    terminal.wait_for("CPU", "Memory", "p processes")
    terminal.keys("C-c")
    terminal.wait_for("status=0")
