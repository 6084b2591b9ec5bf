"""CPU time used by the probe loop and its children. Format: proc(5), /proc/PID/stat.

The resolution is 10 ms, but the total does not drift, so the mean over many samples is much more precise.

If there is nothing to measure, `parse` returns `Unsupported` with the reason. `malformed` builds one for invalid text.
"""

from __future__ import annotations

import re

from ...model import Unsupported
from .frame import Tier
from .probe import Probe, malformed

# pid (comm) state ppid pgrp session tty tpgid flags minflt cminflt majflt cmajflt utime stime cutime cstime
_STAT = re.compile(
    rb"\d+ \([^\n]{0,64}\) [A-Za-z](?: -?[0-9]{1,20}+){10}"
    rb" ([0-9]{1,15}+) ([0-9]{1,15}+) ([0-9]{1,15}+) ([0-9]{1,15}+) "
)
_TICK = 0.01  # USER_HZ is 100 on every architecture but alpha and ia64


def parse(text: bytes) -> float | Unsupported:
    """Parse /proc/PID/stat into the CPU seconds of the process and of its children that have ended."""
    match = _STAT.match(text)
    if match is None:
        return malformed(text) if text else Unsupported("no /proc/PID/stat")
    return sum(map(int, match.groups())) * _TICK


PROBE = Probe("overhead", Tier.FAST, parse, files=("/proc/self/stat",))
