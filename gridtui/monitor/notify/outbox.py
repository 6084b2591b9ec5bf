"""`notifications.json`: the tracked problems, and the messages that a service has not accepted yet. All methods block."""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, fields
from typing import Any

from ..._base import store
from ...errors import LockedError, SettingsError, StateError, UsageError
from ...model import State, amounts, duration
from ...settings import NotifySettings, Settings, state_folder
from ..health.objects import find_stored_objects
from ..reboots import take_unreported
from . import alerts, services
from .alerts import Findings, Key, Message, Problem
from .services import ESCALATION, HEARTBEATS, Service

NAME = "notifications"
LOCK_TIMEOUT = 10.0
FIRST_RETRY, LAST_RETRY = 2.0, 300.0
"""Seconds; the pause doubles."""
SKIP_AFTER = 5
"""Failures after which a service is offered the next message too, because it may reject only this one."""
MAX_MESSAGES = 1000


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
    events: list[tuple[State, str]] = field(default_factory=list)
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

    def to_json(self) -> dict[str, Any]:
        return {
            "schema": 2,
            **{item.name: getattr(self, item.name) for item in fields(self)},
            "problems": {scope: list(map(asdict, known.values())) for scope, known in self.problems.items() if known},
            "messages": list(map(asdict, self.messages)),
            "failures": {id: asdict(failure) for id, failure in self.failures.items()},
        }

    @classmethod
    def from_json(cls, document: Any) -> NotifyState:
        def build(kind: type[Any], values: dict[str, Any]) -> Any:
            return kind(**values | {"state": State(values["state"])})

        return cls(
            {
                scope: {problem.key: problem for problem in (build(Problem, entry) for entry in known)}
                for scope, known in document["problems"].items()
            },
            [(State(state), text) for state, text in document["events"]],
            dict(document["jobs"]),
            [(float(at), critical) for at, critical in document["sent"]],
            int(document["count"]),
            [build(Message, entry) for entry in document["messages"]],
            {id: ServiceFailure(**entry) for id, entry in document["failures"].items()},
            {key: float(when) for key, when in document.get("reboots", {}).items()},
        )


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
    """Raises SettingsError for invalid settings. Methods raise StateError, or LockedError if the state stays locked."""

    def __init__(self, settings: NotifySettings, clock: Callable[[], float] = time.time, dry_run: bool = False) -> None:
        """A dry run stores nothing."""
        self.settings, self._clock, self.dry_run = settings, clock, dry_run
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
        path = state_folder() / f"{NAME}.json"
        document = store.read_json(path, [_add_objects])
        try:
            return NotifyState() if document is None else NotifyState.from_json(document)
        except (KeyError, TypeError, ValueError, AttributeError):
            raise StateError(f"{path} has invalid content", hint="move it away") from None

    @contextmanager
    def _edit(self) -> Iterator[NotifyState]:
        with store.lock(NAME, timeout=LOCK_TIMEOUT):
            state = self.read()
            before = repr(state)
            yield state
            if repr(state) != before and not self.dry_run:
                store.write_json(state_folder() / f"{NAME}.json", state.to_json())

    # ---- composing ----

    def add_findings(self, scope: str, findings: Findings, nodes: Container[str] | None) -> list[Message]:
        """Track an inventory's problems, and queue and return the messages that are due. `nodes` is the whole inventory,
        or None if a part of it cannot be read.
        """
        with self._edit() as state:
            now, known = self._clock(), state.problems.setdefault(scope, {})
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

    def add_jobs(self, ended: Mapping[str, tuple[float, State, str]], complete: bool, send_now: bool) -> None:
        """Announce submissions, given by key with their end time, unless that was done before.

        If `ended` is `complete`, others are forgotten. `send_now` ignores the rate limit, for a process that ends.
        """
        with self._edit() as state:
            state.events += [(other, text) for key, (at, other, text) in ended.items() if state.jobs.get(key) != at]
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
        events, limit = state.events, self.settings.limit
        if len(counted) >= limit and not send_now:
            unsent_changes, events = alerts.list_urgent(known), []
        if self._is_quiet(now, critical) or not (unsent_changes or events):
            return []
        state.sent.append((now, critical))
        note = ""
        if len(state.sent) >= limit and known and not send_now:
            until = time.strftime("%H:%M", time.localtime(state.sent[-limit][0] + self.settings.period + 59))
            note = f"Further changes are held until {until}, except the first CRITICAL of a node."
        messages = [self._queue(state, alerts.compose(unsent_changes, events, now, note=note))]
        if ended := [problem for problem in unsent_changes if problem.resolved and problem.escalated]:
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
        offered = 0
        # A process that found the lock taken relies on its holder, who therefore looks again.
        while self.services and (state := self.read()).messages and state.count > offered:
            offered = state.count
            try:
                with store.lock(f"{NAME}-delivery"), ThreadPoolExecutor(len(self.services)) as pool:
                    errors += filter(None, pool.map(lambda service: self._deliver_to(service, now), self.services))
            except LockedError:
                break
        return errors

    def _deliver_to(self, service: Service, now: bool) -> str:
        state, deadline = self.read(), time.monotonic() + self.settings.timeout
        failure = state.failures.get(service.id, ServiceFailure())
        if failure.attempts and not (now or failure.is_due(self._clock())):
            return ""
        error, allowed = "", 1 + (failure.attempts >= SKIP_AFTER)
        for message in [message for message in state.messages if service in self.list_receivers(message)]:
            if failed := services.send(service, message.title, message.body, message.state, self.settings.timeout):
                error, allowed = failed, allowed - 1
            else:
                self._mark_delivered(service, message.id)
            if not allowed or time.monotonic() > deadline:
                break
        with self._edit() as state:
            state.failures.pop(service.id, None)
            if error:
                state.failures[service.id] = ServiceFailure(failure.attempts + 1, self._clock(), error)
        return f"cannot notify {service.label}: {error}; will retry" if error and error != failure.error else ""

    def _mark_delivered(self, service: Service, id: int) -> None:
        with self._edit() as state:
            for message in state.messages:
                if message.id == id:
                    message.delivered.append(service.id)
            state.messages = [message for message in state.messages if self.list_receivers(message)]

    def is_failing(self) -> bool:
        ids = {service.id for service in self.services}
        return bool(ids) and not ids.isdisjoint(self.read().failures)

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
