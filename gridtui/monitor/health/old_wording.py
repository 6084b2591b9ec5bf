"""Derive typed fields from the texts that earlier releases have stored without them.

The phrases here are frozen copies. Do not change them when a message is reworded, and use them only for loading.
"""

from __future__ import annotations

import re

from ...model import ReasonPhase, TcpFailure

_NO_REPLY = re.compile(
    r"(?:\S+ port \d+|\S+@\S+): (?:no (?:answer|TCP connection|route to host)|connection timed out|host is down)"
)
"""Matches errors such as `192.0.2.4 port 22: no answer` and `ada@web4:22: connection timed out`."""
_REFUSED = re.compile(r"(?:\S+ port |\S+@\S+:)(\d{1,5}): connection refused")
"""Matches `192.0.2.4 port 22: connection refused` and `ada@web4:22: connection refused`. The group is the port."""


def read_phase(stored: object, text: str) -> ReasonPhase:
    """Return the `stored` phase of a reason. Without a valid one, derive it from the reason's text."""
    for phase in ReasonPhase:
        if phase == stored:
            return phase
    if text.startswith("not measured now"):
        return ReasonPhase.UNMEASURED
    if " times in a row (was: " in text:
        return ReasonPhase.RECOVERING
    if text.endswith("is gone; fix: reseat it, or accept its removal with `gridtui ack`"):
        return ReasonPhase.REMOVED
    return ReasonPhase.PRESENT


def derive_tcp_failure(error: str) -> TcpFailure | None:
    """Return how the TCP connection failed, according to the text of an error; None if it is another error."""
    if _NO_REPLY.match(error):
        return TcpFailure(is_refused=False)
    if match := _REFUSED.match(error):
        return TcpFailure(is_refused=True, port=int(match[1]))
    return None


def is_scheduled_reboot(why: str) -> bool:
    """Whether a mute with this comment was created for a reboot that the node had scheduled."""
    return why == "scheduled on the node"


def derive_title(text: str) -> str:
    """Return the title for a notification that waits in the outbox: its text up to the first separator."""
    separator = "; " if text.startswith("job ") else ": "
    title, _, _ = text.partition(separator)
    return title
