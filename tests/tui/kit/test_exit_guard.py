"""The program always exits and restores the terminal, even if the event loop or the terminal hangs."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import pytest

from ..programs.moments import MOMENTS
from ..pseudo_terminal import LIVE, PseudoTerminal, is_running

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

MODULE = (sys.executable, "-m", "tests.tui.programs.moments")
SOON = 20.0
"""Seconds allowed for a clean shutdown on a busy machine."""


@pytest.mark.parametrize(("name", "status"), [("SIGTERM", 143), ("SIGHUP", 129)])
@pytest.mark.parametrize("moment", MOMENTS)
def test_a_signal_at_any_moment(moment: str, name: str, status: int) -> None:
    with PseudoTerminal(*MODULE, moment, name) as terminal:
        if moment in ("unmount", "close"):
            terminal.wait_for("12 nodes")
            terminal.type("q")
        assert terminal.status(SOON) == status
        assert b"Traceback" not in terminal.output
        assert terminal.is_restored()


@pytest.mark.parametrize("fault", ["spin", "block"])
@pytest.mark.parametrize(("way", "status"), [("SIGTERM", 143), ("SIGHUP", 129), ("ctrl-c", 130), ("hang-up", 129)])
def test_an_unresponsive_event_loop(fault: str, way: str, status: int) -> None:
    with PseudoTerminal(*MODULE, "run", fault) as terminal:
        terminal.wait_for("at run")
        if way == "ctrl-c":
            terminal.type("\x03")
        elif way == "hang-up":
            terminal.hang_up()
        else:
            terminal.signal(signal.Signals[way])
        assert terminal.status(SOON) == status
        if way != "hang-up":
            terminal.wait_for("gridtui did not exit within")
            assert terminal.is_restored()


def test_a_shutdown_that_hangs() -> None:
    with PseudoTerminal(*MODULE, "close", "wait") as terminal:
        terminal.wait_for("12 nodes")
        terminal.type("q")
        assert terminal.status(SOON + 10) == 0
        terminal.wait_for("gridtui did not exit within")
        assert terminal.is_restored()


@pytest.mark.parametrize(("way", "status"), [("q", 0), ("SIGTERM", 143), ("SIGHUP", 129), ("hang-up", 129)])
def test_a_stalled_terminal(way: str, status: int) -> None:
    with PseudoTerminal(*LIVE) as terminal:
        terminal.wait_for("12 nodes", "connection refused")
        terminal.stop_reading()
        # The first frames fill what the kernel keeps for the terminal. (No Escape: with the q after it, it could be
        # read as Alt+Q.)
        for _ in range(30):
            terminal.type("21")
        terminal.wait_until(lambda: terminal.is_full, "the terminal's buffer did not fill")
        if way == "q":
            terminal.type("q")
        elif way == "hang-up":
            terminal.hang_up()
        else:
            terminal.signal(signal.Signals[way])
        assert terminal.status(SOON) == status
        if way != "hang-up":
            assert terminal.has_its_settings


def test_a_terminal_that_goes_away_without_a_signal() -> None:
    """A program that is not the session leader gets no SIGHUP."""
    with PseudoTerminal("setsid", "--wait", *LIVE) as terminal:
        terminal.wait_for("12 nodes", "connection refused")
        (child,) = Path(f"/proc/{terminal.process.pid}/task/{terminal.process.pid}/children").read_text().split()
        terminal.hang_up()
        try:
            terminal.wait_until(lambda: not is_running(int(child)), "still running without a terminal", SOON)
        finally:
            if is_running(int(child)):
                os.kill(int(child), signal.SIGKILL)
