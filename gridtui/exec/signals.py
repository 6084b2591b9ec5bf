"""Send a signal to a process on a node, safe against PID reuse.

Immediately before sending, the node checks the boot ID and the start time, which together with the PID identify the process.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum

from .._base.compat import renamed_members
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

_BOOT = re.compile(r"[0-9a-f-]{36}|")

# The name in /proc/PID/stat (proc(5)) may contain spaces, brackets and newlines, so fields are counted from the last bracket. The start
# time is the 22nd field, the 20th after the name.
_SCRIPT = """set -f; exec 2>&1
if [ "$3" ]; then read -r b </proc/sys/kernel/random/boot_id && [ "$b" = "$3" ] || { echo rebooted; exit 0; }; fi
l=$(cat "/proc/$2/stat" 2>/dev/null) && [ "$l" ] || { echo gone; exit 0; }
p=$2 t=$4 g=$1
set -- ${l##*) }
[ "${20}" = "$t" ] || { echo other; exit 0; }
[ "$1" != Z ] || { echo gone; exit 0; }
o=$(kill -s "$g" "$p") && { echo sent; exit 0; }
[ -d "/proc/$p" ] || { echo gone; exit 0; }
echo denied"""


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
    """Return shell text for any login shell. Raises UsageError for an unsupported signal or an invalid process."""
    if signal not in SIGNALS:
        raise UsageError(f"unsupported signal {clean(signal, 20)}", hint=f"use one of {', '.join(SIGNALS)}")
    if not 1 < pid < 1 << 31 or started < 0 or not _BOOT.fullmatch(boot):
        raise UsageError(f"cannot signal process {pid}: invalid or protected process")
    return f"exec {portable(_SCRIPT, signal, str(pid), boot, str(started))}"


_REPLIES = {
    "sent": (SignalStatus.SENT, "sent"),
    "gone": (SignalStatus.GONE, "not sent: the process has exited"),
    "other": (SignalStatus.GONE, "not sent: the process has exited, and its PID was reused"),
    "rebooted": (SignalStatus.GONE, "not sent: the node has rebooted since the last sample"),
    "denied": (SignalStatus.DENIED, "not sent: permission denied"),
    "simulated": (SignalStatus.DENIED, "not sent: simulated nodes accept no signals"),
}


def parse_result(outcome: ExecResult) -> SignalResult:
    """Interpret the result of the command from `build_command`."""
    last = outcome.stdout[-100:].strip().rpartition(b"\n")[2].decode("ascii", "replace")
    if outcome.status is ExecStatus.OK and last in _REPLIES:
        return SignalResult(*_REPLIES[last])
    reason = outcome.error or clean(outcome.stderr, 200) or "the node did not answer"
    return SignalResult(SignalStatus.FAILED, f"{'result unknown' if outcome.left else 'not sent'}: {reason}")
