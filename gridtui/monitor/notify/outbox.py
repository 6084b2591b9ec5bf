"""`notifications.json`: the tracked problems, and the messages that a service has not accepted yet. All methods block.

Nothing here fails because the file does: `store.spare` keeps the state elsewhere, and in doubt a message is repeated.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields
from typing import Any, TypeVar

from ..._base.clocks import ClockMark
from ..._base.store import files, spare
from ...errors import LockedError, SettingsError, StateError, UsageError
from ...model import State, amounts, clean, duration
from ...settings import NotifySettings, Settings, state_folder
from ..health.objects import find_stored_objects
from ..health.old_wording import derive_title
from ..reboots import take_unreported
from . import alerts, services
from .alerts import Findings, Key, Line, Message, Problem
from .services import ESCALATION, HEARTBEATS, Service

NAME = "notifications"
DELIVERY_LOCK = f"{NAME}-delivery"
LOCK_TIMEOUT = 10.0
FIRST_RETRY, LAST_RETRY = 2.0, 300.0
"""Seconds; the pause doubles."""
SKIP_AFTER = 5
"""Failures after which a service is offered the next message too, because it may reject only this one."""
MAX_MESSAGES = 1000
MAX_NUMBER = 1e11
"""No valid time or count is larger."""

Record = TypeVar("Record")


@dataclass(slots=True)
class ServiceFailure:
    attempts: int = 0
    time: float = 0.0
    error: str = ""

    def is_due(self, now: float) -> bool:
        return not 0 <= now - self.time < min(LAST_RETRY, FIRST_RETRY * 2 ** min(self.attempts - 1, 10))


@dataclass(slots=True)
class NotifyState:
    problems: dict[str, dict[Key, Problem]] = field(default_factory=dict)
    """By inventory."""
    events: list[Line] = field(default_factory=list)
    """Lines for the next message."""
    jobs: dict[str, float] = field(default_factory=dict)
    """The end time of each submission that is in `events` or was announced."""
    sent: list[tuple[float, bool]] = field(default_factory=list)
    """When the latest messages were composed, and whether they were critical."""
    count: int = 0
    messages: list[Message] = field(default_factory=list)
    failures: dict[str, ServiceFailure] = field(default_factory=dict)
    """By service id."""
    reboots: dict[str, float] = field(default_factory=dict)
    """Those that are in `events` or were announced."""
    clock: ClockMark = field(default_factory=ClockMark.take)
    """The setting of the clock to which all times refer."""

    def to_json(self) -> dict[str, Any]:
        return {
            "schema": 2,
            **{item.name: getattr(self, item.name) for item in fields(self)},
            "problems": {scope: list(map(asdict, known.values())) for scope, known in self.problems.items() if known},
            # Earlier releases read these pairs, and ignore the titles.
            "events": [(line.state, line.text) for line in self.events],
            "titles": {line.text: line.title for line in self.events},
            "messages": list(map(asdict, self.messages)),
            "failures": {id: asdict(failure) for id, failure in self.failures.items()},
        }

    @classmethod
    def from_json(cls, document: Any) -> NotifyState:
        """Raises LookupError, TypeError, ValueError or AttributeError for invalid content."""
        _require_plain_values(document)
        return cls(
            {
                scope: {problem.key: problem for problem in (_build(Problem, entry) for entry in known)}
                for scope, known in document["problems"].items()
            },
            _read_events(document),
            dict(document["jobs"]),
            [(float(at), critical) for at, critical in document["sent"]],
            int(document["count"]),
            [_build(Message, entry) for entry in document["messages"]],
            {id: _build(ServiceFailure, entry) for id, entry in document["failures"].items()},
            {key: float(when) for key, when in document.get("reboots", {}).items()},
            ClockMark.from_json(document.get("clock")),
        )

    def correct_times(self, now: float) -> None:
        """Keep the age of everything if the clock was set. Where that cannot be measured, nothing has happened after `now`."""
        jump = self.clock.measure_jump()
        current = ClockMark.take()
        if jump or current.boot != self.clock.boot:
            self.clock = current

        def correct(when: float) -> float:
            if not when:
                return when
            return max(1.0, min(when + jump, now))  # 0 means never

        for known in self.problems.values():
            for problem in known.values():
                problem.since = correct(problem.since)
                problem.announced = correct(problem.announced)
                problem.resolved = correct(problem.resolved)
        self.reboots = {key: correct(when) for key, when in self.reboots.items()}
        # These only delay messages, so their users ignore times from the future.
        self.sent = [(at + jump, critical) for at, critical in self.sent]
        for failure in self.failures.values():
            failure.time += jump

    def merge(self, other: NotifyState) -> None:
        """Add a state that has developed separately. Where the two disagree about a problem, it is announced again."""
        for scope in self.problems.keys() | other.problems.keys():
            ours = self.problems.get(scope, {})
            theirs = other.problems.get(scope, {})
            merged = ours | theirs
            alerts.repeat(problem for key, problem in merged.items() if ours.get(key) != theirs.get(key))
            self.problems[scope] = merged
        waiting = {message.body for message in self.messages}
        self.messages += [message for message in other.messages if message.body not in waiting]
        known = {(line.state, line.text) for line in self.events}
        self.events += [line for line in other.events if (line.state, line.text) not in known]
        self.jobs |= other.jobs
        self.reboots |= other.reboots
        self.count = max(self.count, other.count)


def _read_events(document: Any) -> list[Line]:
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


def _build(kind: type[Record], values: dict[str, Any]) -> Record:
    """Create a dataclass from stored values. One of a wrong type would fail later, and at every attempt to notify."""
    if "state" in values:
        values = values | {"state": State(values["state"])}
    record: Any = kind(**values)
    for item in fields(record):
        if not isinstance(getattr(record, item.name), _FIELD_TYPES[item.type]):
            raise TypeError(item.name)
    return record  # type: ignore[no-any-return]


def _require_plain_values(value: Any) -> None:
    """Raise ValueError for numbers and texts that JSON can hold, but that cannot be stored again or shown as a time."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list):
        for item in value:
            _require_plain_values(item)
    elif isinstance(value, str):
        value.encode()
    elif isinstance(value, int | float) and not abs(value) < MAX_NUMBER:
        raise ValueError(value)


def _repeat_if_outdated(state: NotifyState) -> None:
    """Announce all problems again if `state` is from a file that cannot be written.

    A process that has ended may have called them resolved, and taken its spare copy with it.
    """
    file = spare.VitalFile(NAME)
    if file.has_copy():
        return
    try:
        file.write(state.to_json())
    except StateError:
        for known in state.problems.values():
            alerts.repeat(known.values())


def describe_self() -> str:
    """Return the subject of gridtui's own problems."""
    return f"gridtui on {os.uname().nodename}"


def _add_objects(document: dict[str, Any]) -> dict[str, Any]:
    """Migrate version 1, which has one problem per rule."""
    with suppress(KeyError, TypeError, AttributeError):  # reported by `read`
        document["problems"] = {
            scope: [
                entry | {"object": name, "known_critical": entry["state"] == State.CRITICAL and not entry["pending"]}
                for entry in known
                for name in find_stored_objects(entry["rule"], entry["text"])
            ]
            for scope, known in document["problems"].items()
        }
    return document


class Outbox:
    """The problems and messages that all processes of a user share. Raises SettingsError for invalid settings."""

    def __init__(self, settings: NotifySettings, clock: Callable[[], float] = time.time, dry_run: bool = False) -> None:
        """A dry run stores nothing."""
        self.settings = settings
        self._clock = clock
        self.dry_run = dry_run
        listed = services.read_services(settings)
        self.services = [service for service in listed if service.tag not in HEARTBEATS]
        self.heartbeats = [service for service in listed if service.tag in HEARTBEATS]
        if self.services and all(service.tag for service in self.services):
            raise SettingsError(f"{settings.path} has only escalation services", hint="add a URL without a tag")
        try:
            self._quiet = amounts.parse_hours(settings.quiet_hours) if settings.quiet_hours else None
        except UsageError as error:
            raise SettingsError(f"notify.quiet_hours: {error.message}", hint=error.hint) from None

    def require_services(self) -> None:
        """Raise SettingsError unless messages can be sent."""
        if not self.services:
            raise SettingsError(
                "no notification service is configured", hint=f"add an Apprise URL to {self.settings.path}"
            )

    def read(self) -> NotifyState:
        """Raises StateError. A damaged file is set aside."""
        file = spare.VitalFile(NAME)
        state = self._parse(file.read([_add_objects]))
        if state is None:
            raise file.set_aside("it has invalid content")
        return state

    def _parse(self, document: Any) -> NotifyState | None:
        if document is None:
            return NotifyState()
        try:
            return NotifyState.from_json(document)
        except (LookupError, TypeError, ValueError, AttributeError, RecursionError):
            return None

    def _load(self) -> NotifyState:
        """Return the best state that can be had."""
        for _ in range(2):  # a spare copy may take the place of a damaged file
            with suppress(StateError):
                return self.read()
        return NotifyState()

    @contextmanager
    def _edit(self) -> Iterator[NotifyState]:
        if self.dry_run:
            yield self.read()
            return
        file = spare.VitalFile(NAME)
        with ExitStack() as stack:
            with suppress(LockedError):  # its holder hangs, or was suspended
                stack.enter_context(spare.lock(NAME, LOCK_TIMEOUT))
            state = self._load()
            before = repr(state)
            state.correct_times(self._clock())
            overtaken = file.read_overtaken_copy()
            if overtaken and (other := self._parse(overtaken)):
                other.correct_times(self._clock())
                state.merge(other)
            for text in spare.take_damage_reports():
                title = clean(f"WARNING {describe_self()}")
                state.events.append(Line(State.WARNING, title, clean(f"{title}: {text}")))
            yield state
            if repr(state) != before or overtaken:
                with suppress(StateError):  # a spare copy has it, and `find_storage_fault` tells
                    file.write(state.to_json())

    def find_storage_fault(self) -> str:
        """Return why the state directory fails; '' if it works, and again has everything that was kept elsewhere."""
        if spare.VitalFile(NAME).read_overtaken_copy():
            with self._edit():
                pass  # merges the copy, which would otherwise be dropped
        return spare.find_fault()

    # ---- composing ----

    def add_findings(self, scope: str, findings: Findings, nodes: Container[str] | None) -> list[Message]:
        """Track an inventory's problems, and queue and return the messages that are due. `nodes` is the whole inventory,
        or None if a part of it cannot be read.
        """
        with self._edit() as state:
            now = self._clock()
            known = state.problems.setdefault(scope, {})
            if any(problem.rule == alerts.STORAGE for problem in findings.problems.values()):
                _repeat_if_outdated(state)
            if nodes is not None:
                alerts.close_removed(known, nodes, now)
            alerts.track(known, findings, now)
            state.events += alerts.describe_reboots(take_unreported(state.reboots, findings.reboots, now))
            messages = self._announce(state, known, now)
            overdue = alerts.list_overdue(known, findings, now - self.settings.escalate_after)
            can_escalate = any(service.tag == ESCALATION for service in self.services)
            if overdue and can_escalate and not self._is_quiet(now, True):
                prefix = f"Not acknowledged for {duration(self.settings.escalate_after)}: "
                messages.append(self._queue(state, alerts.compose(overdue, (), now, prefix), ESCALATION))
                for problem in overdue:
                    problem.escalated = True
            return messages

    def add_jobs(self, ended: Mapping[str, tuple[float, State, str, str]], complete: bool, send_now: bool) -> None:
        """Announce submissions, unless that was done before. `ended` has the end time, state, title and text of each.

        If `ended` is `complete`, others are forgotten. `send_now` ignores the rate limit, for a process that ends.
        """
        with self._edit() as state:
            for key, (at, outcome, title, text) in ended.items():
                if state.jobs.get(key) != at:
                    state.events.append(Line(outcome, title, text))
            state.jobs = ({} if complete else state.jobs) | {key: at for key, (at, *_) in ended.items()}
            self._announce(state, {}, self._clock(), send_now)

    def _announce(
        self, state: NotifyState, known: dict[Key, Problem], now: float, send_now: bool = False
    ) -> list[Message]:
        unsent_changes = alerts.list_unsent_changes(known)
        if not (unsent_changes or state.events):
            return []
        state.sent = [(at, urgent) for at, urgent in state.sent if 0 <= now - at < self.settings.period]
        critical = any(problem.state is State.CRITICAL and not problem.resolved for problem in unsent_changes)
        # Warnings must not delay a critical alert.
        counted = [at for at, urgent in state.sent if urgent or not critical]
        events = state.events
        limit = self.settings.limit
        if len(counted) >= limit and not send_now:
            unsent_changes = alerts.list_urgent(known)
            events = []
        if self._is_quiet(now, critical) or not (unsent_changes or events):
            return []
        state.sent.append((now, critical))
        note = ""
        if len(state.sent) >= limit and known and not send_now:
            until = time.strftime("%H:%M", time.localtime(state.sent[-limit][0] + self.settings.period + 59))
            note = f"Further changes are held until {until}, except the first CRITICAL of a node."
        messages = [self._queue(state, alerts.compose(unsent_changes, events, now, note=note))]
        ended = [problem for problem in unsent_changes if problem.resolved and problem.escalated]
        if ended:
            messages.append(self._queue(state, alerts.compose(ended, (), now), ESCALATION))
        alerts.mark_announced(known, unsent_changes, now)
        if events:
            state.events = []
        return messages

    def _is_quiet(self, now: float, critical: bool) -> bool:
        local = time.localtime(now)
        quiet = self._quiet is not None and amounts.is_within_hours(60 * local.tm_hour + local.tm_min, *self._quiet)
        return quiet and not (critical and self.settings.wake)

    def _queue(self, state: NotifyState, message: Message, tag: str = "") -> Message:
        message.id = state.count = state.count + 1
        message.tag, message.body = tag, f"{message.body}, gridtui message {message.id}"
        state.messages = [*state.messages[1 - MAX_MESSAGES :], message]
        return message

    # ---- delivering ----

    def list_receivers(self, message: Message) -> list[Service]:
        """Return the services that still have to get a message. A corrected URL counts as a new service."""
        return [
            service for service in self.services if service.tag == message.tag and service.id not in message.delivered
        ]

    def deliver(self, now: bool = False) -> list[str]:
        """Send what is due, or with `now` everything, and return the new errors. Does nothing while another process delivers."""
        errors: list[str] = []
        offered = None
        # A process that found the lock taken relies on its holder, who therefore looks again.
        while self.services and (state := self._load()).messages and state.count != offered:
            offered = state.count
            with ExitStack() as stack:
                try:
                    stack.enter_context(spare.lock(DELIVERY_LOCK))
                except LockedError:
                    if not files.is_holder_stopped(state_folder() / f"{DELIVERY_LOCK}.lock"):
                        break
                pool = stack.enter_context(ThreadPoolExecutor(len(self.services)))
                errors += filter(None, pool.map(lambda service: self._deliver_to(service, now), self.services))
        return errors

    def _deliver_to(self, service: Service, now: bool) -> str:
        state = self._load()
        deadline = time.monotonic() + self.settings.timeout
        failure = state.failures.get(service.id, ServiceFailure())
        if failure.attempts and not (now or failure.is_due(self._clock())):
            return ""
        error = ""
        allowed = 1 + (failure.attempts >= SKIP_AFTER)
        for message in [message for message in state.messages if service in self.list_receivers(message)]:
            failed = services.send(service, message.title, message.body, message.state, self.settings.timeout)
            if failed:
                error = failed
                allowed = allowed - 1
            else:
                self._mark_delivered(service, message)
            if not allowed or time.monotonic() > deadline:
                break
        with self._edit() as state:
            state.failures.pop(service.id, None)
            if error:
                state.failures[service.id] = ServiceFailure(failure.attempts + 1, self._clock(), error)
        return f"cannot notify {service.label}: {error}; will retry" if error and error != failure.error else ""

    def _mark_delivered(self, service: Service, sent: Message) -> None:
        with self._edit() as state:
            for message in state.messages:
                if (message.id, message.body) == (sent.id, sent.body):  # merged states may share ids
                    message.delivered.append(service.id)
            state.messages = [message for message in state.messages if self.list_receivers(message)]

    def is_failing(self) -> bool:
        """Whether the heartbeat must report failure: a service does not accept messages, or the state cannot be stored."""
        if self.find_storage_fault():
            return True
        failures = self._load().failures
        return any(service.id in failures for service in self.services)

    def ping(self, tag: str) -> list[str]:
        """Request the heartbeat URLs of one tag, and return the errors."""
        errors = ((service, services.ping(service)) for service in self.heartbeats if service.tag == tag)
        return [f"cannot request the heartbeat URL {service.label}: {error}" for service, error in errors if error]


def diagnose(settings: Settings) -> Sequence[tuple[bool, str, str]]:
    """Check the setup without sending anything: whether each part is fine, a description and a fix."""
    from shlex import quote

    path = settings.notify.path
    try:
        outbox = Outbox(settings.notify)
        failures = outbox.read().failures
    except (SettingsError, StateError) as error:
        return [(False, error.message, error.hint)]
    findings = []
    if (outbox.services or outbox.heartbeats) and path.stat().st_mode & 0o007:
        findings.append((False, f"other users can read {path}", f"chmod 600 {quote(str(path))}"))
    for service in outbox.services:
        try:
            services.load_plugin(service)
        except SettingsError as error:
            findings.append((False, f"{service.label}: {error.message}", error.hint))
        else:
            error_text = failures[service.id].error if service.id in failures else ""
            findings.append((not error_text, f"{service.label}: {error_text or 'valid URL'}", "gridtui notify --test"))
    return findings
