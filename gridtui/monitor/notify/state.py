"""The content of `notifications.json`: the tracked problems, and the messages that a service has not accepted yet.

`outbox` reads and writes the file. A scope is a key under which problems are tracked together. It stands for an
inventory, and for a check's own thresholds if it has any.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from ..._base.clocks import ClockMark
from ...model import State
from ..health.objects import find_stored_objects
from ..health.old_wording import derive_title
from . import alerts
from .alerts import Key, Line, Message, Problem

FIRST_RETRY = 2.0
"""Seconds until a failed service is tried again. The pause doubles with each failure, up to `LAST_RETRY`."""
LAST_RETRY = 300.0
MAX_NUMBER = 1e11
"""No valid time or count is larger."""


@dataclass(slots=True)
class ServiceFailure:
    """How often in a row sending to a service has failed, and the time and error of the last attempt."""

    attempts: int = 0
    time: float = 0.0
    error: str = ""

    def is_due(self, now: float) -> bool:
        """Whether it is time for the next attempt. That is also the case if the clock was set back."""
        doublings = min(self.attempts - 1, 10)
        pause = min(LAST_RETRY, FIRST_RETRY * 2**doublings)
        is_pausing = 0 <= now - self.time < pause
        return not is_pausing


@dataclass(slots=True)
class NotifyState:
    """Everything that the processes of one user share about notifications."""

    problems: dict[str, dict[Key, Problem]] = field(default_factory=dict)
    """The tracked problems, by scope."""
    events: list[Line] = field(default_factory=list)
    """The lines for the next message that are not about problems, but about reboots or ended jobs, for example."""
    jobs: dict[str, float] = field(default_factory=dict)
    """The end time of each submission that is in `events` or was announced."""
    sent: list[tuple[float, bool]] = field(default_factory=list)
    """When each of the latest messages was composed, and whether it was critical. The rate limit counts them."""
    count: int = 0
    """The serial number of the latest message."""
    messages: list[Message] = field(default_factory=list)
    """The messages that some service has not accepted yet."""
    failures: dict[str, ServiceFailure] = field(default_factory=dict)
    """The services that fail, by their id."""
    reboots: dict[str, float] = field(default_factory=dict)
    """The reboots that are in `events` or were announced, each with the time when it was added."""
    clock: ClockMark = field(default_factory=ClockMark.take)
    """The setting of the clock to which all times refer."""

    def to_json(self) -> dict[str, Any]:
        """Return the document for the file. It has a key for each field, and `titles` for those of the events."""
        problems = {}
        for scope, known in self.problems.items():
            if known:
                problems[scope] = [asdict(problem) for problem in known.values()]
        return {
            "schema": 2,
            "problems": problems,
            # Earlier releases read these pairs, and ignore the titles.
            "events": [(line.state, line.text) for line in self.events],
            "jobs": self.jobs,
            "sent": self.sent,
            "count": self.count,
            "messages": [asdict(message) for message in self.messages],
            "failures": {service_id: asdict(failure) for service_id, failure in self.failures.items()},
            "reboots": self.reboots,
            "clock": self.clock,
            "titles": {line.text: line.title for line in self.events},
        }

    @classmethod
    def from_json(cls, document: Any) -> NotifyState:
        """Undo `to_json`. Raises LookupError, TypeError, ValueError or AttributeError for invalid content."""
        _require_plain_values(document)
        return cls(
            problems={scope: _read_problems(entries) for scope, entries in document["problems"].items()},
            events=_read_events(document),
            jobs=dict(document["jobs"]),
            sent=[(float(sent_at), critical) for sent_at, critical in document["sent"]],
            count=int(document["count"]),
            messages=[_build(Message, entry) for entry in document["messages"]],
            failures={service_id: _build(ServiceFailure, entry) for service_id, entry in document["failures"].items()},
            reboots={key: float(added_at) for key, added_at in document.get("reboots", {}).items()},
            clock=ClockMark.from_json(document.get("clock")),
        )

    def correct_times(self, now: float) -> None:
        """If the system clock was set, shift all times by as much, so that everything keeps its age.

        The jump cannot always be measured. So times after `now` also become `now`.
        """
        jump = self.clock.measure_jump()  # in seconds; negative if the clock was set back, and 0 after a reboot
        current = ClockMark.take()
        has_rebooted = current.boot != self.clock.boot
        if jump or has_rebooted:
            self.clock = current

        def correct(when: float) -> float:
            # 0 means "never". It stays, and no other time may become 0.
            if not when:
                return when
            return max(1.0, min(when + jump, now))

        for known in self.problems.values():
            for problem in known.values():
                problem.since = correct(problem.since)
                problem.announced = correct(problem.announced)
                problem.resolved = correct(problem.resolved)
        self.reboots = {key: correct(added_at) for key, added_at in self.reboots.items()}

        # These times only delay messages, and the code that reads them ignores times in the future.
        self.sent = [(sent_at + jump, critical) for sent_at, critical in self.sent]
        for failure in self.failures.values():
            failure.time += jump

    def merge(self, other: NotifyState) -> None:
        """Add a state that has developed separately. If both have the same problem, the version in `other` wins."""
        for scope in self.problems.keys() | other.problems.keys():
            ours = self.problems.get(scope, {})
            theirs = other.problems.get(scope, {})
            merged = ours | theirs
            # This marks the problems that the two states disagree about, so that the next message has them again.
            alerts.repeat(problem for key, problem in merged.items() if ours.get(key) != theirs.get(key))
            self.problems[scope] = merged

        our_bodies = {message.body for message in self.messages}
        self.messages += [message for message in other.messages if message.body not in our_bodies]
        our_events = {(line.state, line.text) for line in self.events}
        self.events += [line for line in other.events if (line.state, line.text) not in our_events]
        self.jobs |= other.jobs
        self.reboots |= other.reboots
        self.count = max(self.count, other.count)


def _read_problems(entries: Any) -> dict[Key, Problem]:
    problems = [_build(Problem, entry) for entry in entries]
    return {problem.key: problem for problem in problems}


def _read_events(document: Any) -> list[Line]:
    """Read the stored events. Earlier releases stored no titles, so a missing one is derived from the text."""
    titles = document.get("titles", {})
    lines = []
    for state, text in document["events"]:
        title = titles.get(text) or derive_title(str(text))
        lines.append(Line(State(state), str(title), str(text)))
    return lines


_FIELD_TYPES: dict[object, type | tuple[type, ...]] = {
    "str": str,
    "int": int,
    "bool": bool,
    "float": (int, float),
    "State": State,
    "list[str]": list,
}
"""The types that a stored value may have, by the text of its field's annotation."""


def _build[Record](record_type: type[Record], values: dict[str, Any]) -> Record:
    """Create a dataclass from stored values. Raises TypeError if one has the wrong type.

    Such a value would otherwise fail later, and again at every attempt to notify.
    """
    if "state" in values:
        values = values | {"state": State(values["state"])}
    record: Any = record_type(**values)
    for item in fields(record):
        if not isinstance(getattr(record, item.name), _FIELD_TYPES[item.type]):
            raise TypeError(item.name)
    return record  # type: ignore[no-any-return]


def _require_plain_values(value: Any) -> None:
    """Check a whole JSON document for values that the parser accepts, but that would fail later.

    Raises ValueError for a text that cannot be written as UTF-8, and for a number that cannot be shown as a time.
    """
    if isinstance(value, dict):
        value = [*value.keys(), *value.values()]
    if isinstance(value, list):
        for item in value:
            _require_plain_values(item)
    elif isinstance(value, str):
        value.encode()  # raises for a lone surrogate
    elif isinstance(value, int | float):
        is_in_range = abs(value) < MAX_NUMBER  # false for NaN too
        if not is_in_range:
            raise ValueError(value)


def migrate_version_1(document: dict[str, Any]) -> dict[str, Any]:
    """Convert a file of version 1. It has one problem for each rule, and version 2 has one for each object too."""
    with suppress(KeyError, TypeError, AttributeError):  # `Outbox.read` reports invalid content
        document["problems"] = {scope: _split_by_object(entries) for scope, entries in document["problems"].items()}
    return document


def _split_by_object(old_entries: Any) -> list[dict[str, Any]]:
    """Turn each stored problem of version 1 into one for each object that its text names, such as a mount point."""
    entries = []
    for entry in old_entries:
        for name in find_stored_objects(entry["rule"], entry["text"]):
            # Version 1 lacks this field. A critical problem that is no longer pending was announced as critical.
            known_critical = entry["state"] == State.CRITICAL and not entry["pending"]
            entries.append(entry | {"object": name, "known_critical": known_critical})
    return entries
