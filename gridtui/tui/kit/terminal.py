"""Run a program in the dashboard's terminal, and restore the terminal however it exits.

The program gets its own foreground process group (termios(3), tcsetpgrp(3)). Ctrl-C and Ctrl-Z reach only the program,
and the event loop keeps running.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import termios
from collections.abc import Sequence
from typing import Any

from ...errors import UsageError

GRACE = 1.0
"""Seconds between SIGHUP and SIGKILL."""

RESET = (
    "\x1b[!p"  # soft reset (DECSTR): cursor, cursor keys, margins, colours
    "\x1b7\x1b[r\x1b8"  # reset margins where DECSTR is unsupported (tmux), preserving the cursor
    "\x1b[?1l\x1b>\x1b[?7h\x1b[?25h\x1b[0m"
    "\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1005l\x1b[?1006l\x1b[?1015l\x1b[?1004l\x1b[?2004l"
)
"""Disables modes that a program may leave on: application keys, mouse, focus events, bracketed paste."""
HARD_RESET = "\x1b[<u\x1b[?1047l"
"""Also resets the keyboard protocol and the alternate screen, after an abnormal exit.

It uses mode 1047, because 1049 moves the cursor.
"""
SSH_FAILED = 255
"""The exit status of ssh(1) after a failed or lost connection."""


class ForegroundProgram:
    """A program that runs in the foreground of the terminal, and that can be suspended and resumed."""

    def __init__(self, argv: Sequence[str], keys: int = 0, screen: int = 2) -> None:
        """`keys` and `screen` are the terminal's input and output descriptors."""
        self._argv = argv
        self._keys = keys
        self._screen = screen
        self._process: subprocess.Popen[bytes] | None = None
        self._modes: list[Any] | None = None
        """The terminal's modes as the program left them, for resuming it."""
        self.orphaned = False
        """Whether the terminal disconnected. Only the program, in the foreground, received that SIGHUP."""

    async def run(self) -> int | None:
        """Start or resume the program. Return its exit status, -n after signal n, or None if it was suspended.

        Cancellation terminates the program. Raises UsageError if it cannot start.
        """
        try:
            own_modes = termios.tcgetattr(self._keys)
            own_group = os.tcgetpgrp(self._keys)
        except OSError, termios.error:
            raise UsageError(f"cannot run {self._argv[0]}: not on the controlling terminal") from None

        # If the program does not start, or we are cancelled, `_reclaim_terminal` gets this abnormal status.
        status: int | None = -signal.SIGHUP
        try:
            process = self._start()
            _set_foreground(self._keys, process.pid)
            # This resumes a suspended program. A new one may need it too: the kernel stops a program that uses the
            # terminal before it is in the foreground.
            _signal(process.pid, signal.SIGCONT)
            waiting = asyncio.get_running_loop().run_in_executor(None, _wait, process)
            try:
                # The shield keeps `waiting` alive after a cancellation, so that the exit can still be awaited.
                status = await asyncio.shield(waiting)
            except asyncio.CancelledError:
                self.hang_up()
                await asyncio.wait([waiting], timeout=GRACE)
                self.hang_up(signal.SIGKILL)
                raise
        finally:
            try:
                self._reclaim_terminal(own_group, own_modes, status)
            except OSError, termios.error:
                self.orphaned = True  # the terminal is gone
        return status

    def _reclaim_terminal(self, own_group: int, own_modes: list[Any], status: int | None) -> None:
        """Put our process group into the foreground again, and undo what the program has done to the terminal.

        `own_group` and `own_modes` are from before the program ran. `status` is the result of `run`.
        """
        _set_foreground(self._keys, own_group)
        self._modes = termios.tcgetattr(self._keys)
        termios.tcsetattr(self._keys, termios.TCSANOW, own_modes)

        reset = RESET
        ended_abnormally = status is not None and (status < 0 or status == SSH_FAILED)
        if ended_abnormally:
            termios.tcflush(self._keys, termios.TCIFLUSH)  # discard input meant for the program
            reset += HARD_RESET
        os.write(self._screen, reset.encode())

    def _start(self) -> subprocess.Popen[bytes]:
        """Start the process. If it exists already, it was suspended: give it its terminal modes back instead."""
        if self._process is None:
            try:
                self._process = subprocess.Popen(
                    [os.fsencode(word) for word in self._argv],
                    stdin=self._keys,
                    stdout=self._screen,
                    stderr=self._screen,
                    process_group=0,
                )
            except OSError as error:
                raise UsageError(f"cannot run {self._argv[0]}: {os.strerror(error.errno or 0)}") from None
        elif self._modes is not None:
            termios.tcsetattr(self._keys, termios.TCSANOW, self._modes)
        return self._process

    def hang_up(self, number: signal.Signals = signal.SIGHUP) -> None:
        """Signal the program, even if it is suspended, and reclaim the terminal."""
        process = self._process
        if process is not None and process.returncode is None:
            _signal(process.pid, number)
            _signal(process.pid, signal.SIGCONT)
        with contextlib.suppress(OSError):
            _set_foreground(self._keys, os.getpgrp())

    async def reap(self) -> None:
        """Wait for the program after `hang_up`, and kill it if it does not exit."""
        process = self._process
        if process is not None and process.returncode is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.wait, GRACE)
            self.hang_up(signal.SIGKILL)
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.wait, GRACE)


def _wait(process: subprocess.Popen[bytes]) -> int | None:
    """Block until the process exits or is suspended. Return its exit status, or None if it is suspended."""
    try:
        _, status = os.waitpid(process.pid, os.WUNTRACED)
    except ChildProcessError:  # `reap` was faster
        return process.wait()
    is_suspended = os.WIFSTOPPED(status)
    if not is_suspended:
        # We have bypassed `process.wait`, which does not report a suspension. So `process` has to be told.
        process.returncode = os.waitstatus_to_exitcode(status)
    return process.returncode


def _signal(group: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


def _set_foreground(terminal: int, group: int) -> None:
    """Make a process group the foreground group of a terminal. Raises OSError."""
    # SIGTTOU would stop a background process (tcsetpgrp(3)).
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    try:
        os.tcsetpgrp(terminal, group)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
