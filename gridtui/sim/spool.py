"""The state of a simulated machine's jobs. An "attempt" is one run of a job, and the "spool" holds the attempts.

Outcomes are predicted from the command text: `sleep 3` takes three seconds, `exit 4` exits with 4, `echo` prints and
`true` is instant. Other commands take 2 to 20 seconds, fixed per attempt.
"""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

MAX_ATTEMPTS = 4096
"""The most attempts that one machine stores."""
MAX_SECONDS = 86400.0
_MAX_OUTPUT_BYTES = 65536

_SLEEP = re.compile(r"(?:^|[\s;&|(])sleep +([0-9]{1,6}(?:\.[0-9]{1,6})?)(?=$|[\s;&|)])")
"""Finds the seconds of a command such as `sleep 2.5`."""
_EXIT = re.compile(r"(?:^|[\s;&|(])(?:exit +([0-9]{1,3})|(false))(?=$|[\s;&|)])")
"""Finds `exit 4`, with the status in the first group, or `false`, in the second group."""
_NAME = re.compile(r"\$(?:\{(\w{1,64})\}|(\w{1,64}))")
"""Matches `${NAME}` and `$NAME`."""
_SPLIT = re.compile(r"[;\n]|&&|\|\|")
"""Matches what separates two commands."""
_QUICK = frozenset({"true", ":", "false", "echo", "sleep", "exit", "cd", "hostname", "set", "export"})
"""The programs that do no simulated work."""


@dataclass(frozen=True, slots=True)
class SimOutcome:
    """What a command does if nothing stops it: how long it takes, its exit status and its output."""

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
    """The time limit in seconds."""
    gpus: str = ""
    """The numbers of the reserved cards, written like `0+2`."""
    state: str = "running"
    """running, frozen, ended or lost."""
    cause: str = ""
    """Why it has ended: exit, wall (its time limit) or cancelled."""
    since: float = 0.0
    """Time of the last start or resume."""
    spent: float = 0.0
    """Seconds run before `since`."""
    ended: float = 0.0

    @property
    def due(self) -> float:
        """The expected end time."""
        duration = self.outcome.seconds
        if self.wall is not None:
            duration = min(duration, self.wall)
        return self.since + max(0.0, duration - self.spent)


def predict_outcome(key: str, text: str, names: Mapping[str, str]) -> SimOutcome:
    """Predict the outcome of the shell command `text`, for the attempt `key`. `names` holds its variables."""

    def expand(reference: re.Match[str]) -> str:
        name = reference[1] or reference[2]
        return names.get(name, reference[0])  # an unknown variable stays as it is

    expanded = _NAME.sub(expand, text)
    lines = [line.strip() for line in _SPLIT.split(expanded)]
    commands = [line for line in lines if line and not line.startswith(("export ", "#"))]
    does_work = any(command.split()[0] not in _QUICK for command in commands)

    seconds = sum(map(float, _SLEEP.findall(expanded)))
    if does_work and not seconds:
        seconds = _choose_duration(key, text)

    output = f"simulated: {commands[0][:200]}\n" if does_work else ""
    for command in commands:
        if command.startswith("echo"):
            output += _imitate_echo(command)
    data = output.encode("utf-8", "surrogateescape")[:_MAX_OUTPUT_BYTES]
    return SimOutcome(min(seconds, MAX_SECONDS), _predict_status(expanded), data)


def _choose_duration(key: str, text: str) -> float:
    """Return from 2 to 20 seconds, always the same for one attempt and command."""
    digest = hashlib.sha256(f"{key}\n{text}".encode()).digest()
    return 2.0 + 18.0 * int.from_bytes(digest[:4], "big") / 2**32


def _predict_status(text: str) -> int:
    """Return the status of the first `exit N` or `false` in a shell command, or 0 if it has none."""
    match = _EXIT.search(text)
    if not match:
        return 0
    exit_status, false = match.groups()
    return 1 if false else min(255, int(exit_status))


def _imitate_echo(command: str) -> str:
    """Return what an `echo` command prints. With unbalanced quotes, that is its text as it stands."""
    try:
        return " ".join(shlex.split(command)[1:]) + "\n"
    except ValueError:
        return command.removeprefix("echo").strip() + "\n"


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
        self.attempts[attempt.key] = attempt
        self.running[attempt.key] = attempt

    def has_unfinished(self) -> bool:
        """Whether some attempt has not ended. One that was lost in a reboot counts until it is forgotten."""
        return any(not attempt.ended for attempt in self.attempts.values())

    def settle(self, now: float) -> float:
        """End the attempts whose time has come, and return how many CPUs the running ones still use."""
        cpus = 0.0
        for attempt in list(self.running.values()):
            if attempt.state != "running":
                continue
            if attempt.due <= now:
                exceeds_limit = attempt.wall is not None and attempt.wall < attempt.outcome.seconds
                self._end(attempt, cause="wall" if exceeds_limit else "exit", when=attempt.due)
            else:
                cpus += attempt.cpus
        return cpus

    def next(self) -> float | None:
        """Return the time at which the next attempt ends, or None if none is running."""
        return min((attempt.due for attempt in self.running.values() if attempt.state == "running"), default=None)

    def cancel(self, key: str, now: float) -> None:
        """End an attempt now, if it is running or frozen."""
        attempt = self.running.get(key)
        if attempt:
            self._count_time_spent(attempt, now)
            self._end(attempt, "cancelled", now)

    def freeze(self, key: str, frozen: bool, now: float) -> None:
        """Suspend an attempt if `frozen` is true, and otherwise resume it."""
        attempt = self.running.get(key)
        if attempt is None:
            return
        was_frozen = attempt.state == "frozen"
        if was_frozen == frozen:
            return

        if frozen:
            self._count_time_spent(attempt, now)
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

    def _count_time_spent(self, attempt: SimAttempt, now: float) -> None:
        """Add the time since the attempt's last start or resume to the time that it has run."""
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
