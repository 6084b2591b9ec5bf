"""Send a signal to a process on a node, without hitting another process that has reused its PID.

The PID, the node's boot ID and the start time together identify a process. signals.sh checks them on the node,
immediately before it sends the signal.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from .._base.compat import renamed_members
from .._base.scripts import read_stripped_script
from ..errors import UsageError
from ..model import clean
from ..ssh import portable
from .model import ExecResult, ExecStatus

SIGNALS: dict[str, str] = {
    "TERM": "terminate gracefully",
    "KILL": "kill immediately, without cleanup",
    "HUP": "reload many services; terminate other programs",
    "INT": "interrupt, like Ctrl-C",
    "STOP": "pause until CONT",
    "CONT": "resume after STOP",
}
"""The supported signals and their effects."""
TIMEOUT = 15.0
"""Seconds."""
TIMEOUT_SUDO = 120.0
"""Seconds, including the time to type a sudo password."""

_SCRIPT = Path(__file__).with_suffix(".sh")
_BOOT_ID = re.compile(r"[0-9a-f-]{36}|")
"""A UUID, or nothing if the boot ID is unknown."""
_PID_LIMIT = 1 << 31


class SignalStatus(StrEnum):
    """Whether a signal was delivered."""

    SENT = "sent"
    GONE = "gone"
    """The process has exited. A process that reused its PID was not signalled."""
    DENIED = "denied"
    FAILED = "failed"
    """No connection, no sudo, or no reply."""


@renamed_members(fate="status")
@dataclass(frozen=True, slots=True)
class SignalResult:
    """The result of sending a signal, with a one-line description."""

    status: SignalStatus
    text: str

    @property
    def ok(self) -> bool:
        return self.status is SignalStatus.SENT


def build_command(pid: int, started: int, boot: str, signal: str) -> str:
    """Return the command that sends the signal, for any login shell.

    `started` is the start time from /proc/PID/stat, and `boot` is the node's boot ID. Raises UsageError for an
    unsupported signal or an invalid process. Process 1 is protected.
    """
    if signal not in SIGNALS:
        supported = ", ".join(SIGNALS)
        raise UsageError(f"unsupported signal {clean(signal, 20)}", hint=f"use one of {supported}")
    if not 1 < pid < _PID_LIMIT or started < 0 or not _BOOT_ID.fullmatch(boot):
        raise UsageError(f"cannot signal process {pid}: invalid or protected process")

    # `portable` returns a command that runs the script with /bin/sh, and passes it these arguments.
    run_script = portable(read_stripped_script(_SCRIPT), signal, str(pid), boot, str(started))
    return f"exec {run_script}"


_REPLIES = {
    "sent": (SignalStatus.SENT, "sent"),
    "gone": (SignalStatus.GONE, "not sent: the process has exited"),
    "other": (SignalStatus.GONE, "not sent: the process has exited, and its PID was reused"),
    "rebooted": (SignalStatus.GONE, "not sent: the node has rebooted since the last sample"),
    "denied": (SignalStatus.DENIED, "not sent: permission denied"),
    "simulated": (SignalStatus.DENIED, "not sent: simulated nodes accept no signals"),
}
"""The status and the description for each word that the node may print."""


def parse_result(outcome: ExecResult) -> SignalResult:
    """Interpret the result of the command from `build_command`. Its last line of output is a key of `_REPLIES`."""
    end_of_output = outcome.stdout[-100:].strip()
    last_line = end_of_output.split(b"\n")[-1].decode("ascii", "replace")
    if outcome.status is ExecStatus.OK and last_line in _REPLIES:
        return SignalResult(*_REPLIES[last_line])

    reason = outcome.error or clean(outcome.stderr, 200) or "the node did not answer"
    if outcome.left:  # the command may still be running
        return SignalResult(SignalStatus.FAILED, f"result unknown: {reason}")
    return SignalResult(SignalStatus.FAILED, f"not sent: {reason}")
