"""The state of a simulated machine's jobs.

Outcomes are predicted from the command text: `sleep 3` takes three seconds, `exit 4` exits with 4, `echo` prints and `true` is instant.
Other commands take 2 to 20 seconds, fixed per attempt.
"""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

MAX_ATTEMPTS = 4096
"""Per machine."""
MAX_SECONDS = 86400.0

_SLEEP = re.compile(r"(?:^|[\s;&|(])sleep +([0-9]{1,6}(?:\.[0-9]{1,6})?)(?=$|[\s;&|)])")
_EXIT = re.compile(r"(?:^|[\s;&|(])(?:exit +([0-9]{1,3})|(false))(?=$|[\s;&|)])")
_NAME = re.compile(r"\$(?:\{(\w{1,64})\}|(\w{1,64}))")
_SPLIT = re.compile(r"[;\n]|&&|\|\|")
_QUICK = frozenset({"true", ":", "false", "echo", "sleep", "exit", "cd", "hostname", "set", "export"})


@dataclass(frozen=True, slots=True)
class SimOutcome:
    seconds: float
    exit: int
    output: bytes


@dataclass(slots=True, eq=False)
class SimAttempt:
    """One attempt on the machine. Times are the controller's clock, which the simulation shares."""

    key: str
    outcome: SimOutcome
    cpus: float
    level: str
    began: float
    wall: float | None = None
    gpus: str = ""
    """As in a claim: `0+2`."""
    state: str = "running"
    """running, frozen, ended or lost."""
    cause: str = ""
    since: float = 0.0
    """Time of the last start or resume."""
    spent: float = 0.0
    """Seconds run before `since`."""
    ended: float = 0.0

    @property
    def due(self) -> float:
        """The expected end time."""
        whole = self.outcome.seconds if self.wall is None else min(self.outcome.seconds, self.wall)
        return self.since + max(0.0, whole - self.spent)


def predict_outcome(key: str, text: str, names: Mapping[str, str]) -> SimOutcome:
    """Predict a command's outcome. `names` holds the array element's variables."""
    plain = _NAME.sub(lambda match: names.get(match[1] or match[2], match[0]), text)
    lines = [line.strip() for line in _SPLIT.split(plain)]
    commands = [line for line in lines if line and not line.startswith(("export ", "#"))]
    args = {command.split()[0] for command in commands}
    seconds = sum(map(float, _SLEEP.findall(plain)))
    if args - _QUICK and not seconds:
        digest = hashlib.sha256(f"{key}\n{text}".encode()).digest()
        seconds = 2.0 + 18.0 * int.from_bytes(digest[:4], "big") / 2**32
    status = 0
    if match := _EXIT.search(plain):
        status = 1 if match[2] else min(255, int(match[1]))
    replies = [_echoed(command) for command in commands if command.startswith("echo")]
    if args - _QUICK:
        replies.insert(0, f"simulated: {commands[0][:200]}\n")
    return SimOutcome(min(seconds, MAX_SECONDS), status, "".join(replies).encode("utf-8", "surrogateescape")[:65536])


def _echoed(command: str) -> str:
    try:
        return " ".join(shlex.split(command)[1:]) + "\n"
    except ValueError:
        return command[4:].strip() + "\n"


@dataclass(slots=True, eq=False)
class Spool:
    """The attempts of one machine."""

    attempts: dict[str, SimAttempt] = field(default_factory=dict)
    running: dict[str, SimAttempt] = field(default_factory=dict)
    """Running and frozen attempts."""
    listeners: set[Callable[[SimAttempt], None]] = field(default_factory=set)
    """Called when an attempt changes state."""

    def start(self, attempt: SimAttempt) -> None:
        attempt.since = attempt.began
        self.attempts[attempt.key] = self.running[attempt.key] = attempt

    def settle(self, now: float) -> float:
        """Finish due attempts and return the CPUs still in use."""
        cpus = 0.0
        for attempt in [*self.running.values()]:
            if attempt.state == "running" and attempt.due <= now:
                late = attempt.wall is not None and attempt.wall < attempt.outcome.seconds
                self._end(attempt, "wall" if late else "exit", attempt.due)
            elif attempt.state == "running":
                cpus += attempt.cpus
        return cpus

    def next(self) -> float | None:
        """Return the time at which the next attempt ends."""
        return min((attempt.due for attempt in self.running.values() if attempt.state == "running"), default=None)

    def cancel(self, key: str, now: float) -> None:
        attempt = self.running.get(key)
        if attempt:
            self._pause(attempt, now)
            self._end(attempt, "cancelled", now)

    def freeze(self, key: str, frozen: bool, now: float) -> None:
        """Suspend or resume an attempt."""
        attempt = self.running.get(key)
        if attempt is None or (attempt.state == "frozen") is frozen:
            return
        if frozen:
            self._pause(attempt, now)
        attempt.since = now
        attempt.state = "frozen" if frozen else "running"
        self._notify(attempt)

    def forget(self, key: str) -> None:
        """Remove an attempt without notifying listeners."""
        self.running.pop(key, None)
        self.attempts.pop(key, None)

    def reboot(self) -> None:
        """Mark all running attempts as lost."""
        for attempt in self.running.values():
            attempt.state = "lost"
        self.running.clear()

    def _pause(self, attempt: SimAttempt, now: float) -> None:
        if attempt.state == "running":
            attempt.spent += max(0.0, now - attempt.since)

    def _end(self, attempt: SimAttempt, cause: str, when: float) -> None:
        attempt.state = "ended"
        attempt.cause = cause
        attempt.ended = when
        del self.running[attempt.key]
        self._notify(attempt)

    def _notify(self, attempt: SimAttempt) -> None:
        for listener in [*self.listeners]:
            listener(attempt)
