"""Queue notifications in `notifications.json`, and deliver them to the services. All methods block.

`state` describes what the file holds: the tracked problems, and the messages that a service has not accepted yet.
Nothing here fails because the file does. `store.spare` then keeps a spare copy of the state elsewhere, and in doubt a
message is repeated.

A service is a URL that gets messages. Its *tag* is '' for an ordinary service, and `ESCALATION` for one that gets only
the critical problems which nobody has acknowledged in time. A *heartbeat* URL gets no messages, but is requested
regularly. `known` has the tracked problems of one inventory. An *event* happens only once, like a reboot.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from ..._base.store import files, spare
from ...errors import LockedError, SettingsError, StateError, UsageError
from ...model import State, amounts, clean, duration
from ...settings import NotifySettings, Settings, state_folder
from ..reboots import take_unreported
from . import alerts, services
from .alerts import Findings, Key, Line, Message, Problem
from .messages import compose, describe_reboots
from .services import ESCALATION, HEARTBEATS, Service
from .state import NotifyState, ServiceFailure, migrate_version_1

__all__ = ["NotifyState", "Outbox", "ServiceFailure", "describe_self", "diagnose"]

NAME = "notifications"
DELIVERY_LOCK = f"{NAME}-delivery"
LOCK_TIMEOUT = 10.0
SKIP_AFTER = 5
"""After this many failures a service is offered the next message too, because it may reject only the first one."""
MAX_MESSAGES = 1000


def _repeat_if_outdated(state: NotifyState) -> None:
    """Announce all problems again if `state` is from a file that cannot be written.

    Such a file may be outdated. For example, an earlier process has announced that a problem is resolved. It could
    store that only in a spare copy, which was lost when the process ended. So the file still lists the problem as
    announced, and nobody would be told that it is back.
    """
    file = spare.VitalFile(NAME)
    if file.has_copy():
        return  # the spare copy has what the file lacks
    try:
        file.write(state.to_json())  # tests whether it can be written
    except StateError:
        for known in state.problems.values():
            alerts.repeat(known.values())


def describe_self() -> str:
    """Return the subject of gridtui's own problems."""
    hostname = os.uname().nodename
    return f"gridtui on {hostname}"


class Outbox:
    """The problems and messages that all processes of a user share. Raises SettingsError for invalid settings."""

    def __init__(self, settings: NotifySettings, clock: Callable[[], float] = time.time, dry_run: bool = False) -> None:
        """Read the list of services. A dry run stores nothing."""
        self.settings = settings
        self._clock = clock
        self.dry_run = dry_run
        listed = services.read_services(settings)
        self.services = [service for service in listed if service.tag not in HEARTBEATS]
        self.heartbeats = [service for service in listed if service.tag in HEARTBEATS]
        has_ordinary_service = any(not service.tag for service in self.services)
        if self.services and not has_ordinary_service:
            raise SettingsError(f"{settings.path} has only escalation services", hint="add a URL without a tag")
        try:
            self._quiet_hours = amounts.parse_hours(settings.quiet_hours) if settings.quiet_hours else None
        except UsageError as error:
            raise SettingsError(f"notify.quiet_hours: {error.message}", hint=error.hint) from None

    def require_services(self) -> None:
        """Raise SettingsError unless messages can be sent."""
        if not self.services:
            raise SettingsError(
                "no notification service is configured", hint=f"add an Apprise URL to {self.settings.path}"
            )

    def read(self) -> NotifyState:
        """Return the stored state. Raises StateError, and moves the file aside if it is damaged."""
        file = spare.VitalFile(NAME)
        state = self._parse(file.read(migrations=[migrate_version_1]))
        if state is None:
            raise file.set_aside("it has invalid content")
        return state

    def _parse(self, document: Any) -> NotifyState | None:
        """Return the state in a document, or None if it is invalid. No document gives an empty state."""
        if document is None:
            return NotifyState()
        try:
            return NotifyState.from_json(document)
        except LookupError, TypeError, ValueError, AttributeError, RecursionError:
            return None

    def _load(self) -> NotifyState:
        """Like `read`, but return an empty state if none can be read."""
        for _ in range(2):  # once a damaged file is out of the way, a spare copy may take its place
            with suppress(StateError):
                return self.read()
        return NotifyState()

    @contextmanager
    def _edit(self) -> Iterator[NotifyState]:
        """Lock and load the state, let the caller change it, and store it if it has changed.

        Before the caller gets it, the state is corrected for a clock that was set, merged with a spare copy that has
        diverged, and given a warning for each damaged state file. A dry run only reads it.
        """
        if self.dry_run:
            yield self.read()
            return

        file = spare.VitalFile(NAME)
        with ExitStack() as stack:
            with suppress(LockedError):  # go on without the lock if its holder hangs, or was suspended
                stack.enter_context(spare.lock(NAME, LOCK_TIMEOUT))
            state = self._load()
            as_loaded = repr(state)  # the state changes in place, so keep a text to compare it with later
            state.correct_times(self._clock())

            # A spare copy is "overtaken" if the file has changed since the copy was made. Then both may have news.
            overtaken_copy = file.read_overtaken_copy()
            other_state = self._parse(overtaken_copy) if overtaken_copy else None
            if other_state:
                other_state.correct_times(self._clock())
                state.merge(other_state)

            for report in spare.take_damage_reports():
                subject = describe_self()
                title = clean(f"WARNING {subject}")
                state.events.append(Line(State.WARNING, title, clean(f"{title}: {report}")))

            yield state

            # Writing also removes the overtaken copy, so write after a merge even if nothing has changed.
            if repr(state) != as_loaded or overtaken_copy:
                with suppress(StateError):  # a spare copy has the state then, and `find_storage_fault` reports it
                    file.write(state.to_json())

    def find_storage_fault(self) -> str:
        """Move the spare copies back into the state directory. Return why the directory fails, or '' if it works."""
        if spare.VitalFile(NAME).read_overtaken_copy():
            with self._edit():
                pass  # `_edit` merges the overtaken copy, which `find_fault` would drop
        return spare.find_fault()

    # ---- composing ----

    def add_findings(self, scope: str, findings: Findings, nodes: Container[str] | None) -> list[Message]:
        """Track the problems of one observation, and queue and return the messages that are due.

        `scope` identifies the inventory. `nodes` has the names of all its nodes, or is None if a part of it cannot be
        read. The problems of other nodes are closed.
        """
        with self._edit() as state:
            now = self._clock()
            known = state.problems.setdefault(scope, {})
            # A problem with the rule `STORAGE` means that the state directory fails.
            if any(problem.rule == alerts.STORAGE for problem in findings.problems.values()):
                _repeat_if_outdated(state)
            if nodes is not None:
                alerts.close_removed(known, nodes, now)
            alerts.track(known, findings, now)
            new_reboots = take_unreported(state.reboots, findings.reboots, now)  # also adds them to `state.reboots`
            state.events += describe_reboots(new_reboots)

            messages = self._announce(state, known, now)
            overdue = alerts.list_overdue(known, findings, before=now - self.settings.escalate_after)
            return messages + self._escalate(state, overdue, now)

    def _escalate(self, state: NotifyState, overdue: list[Problem], now: float) -> list[Message]:
        """Queue a message about unacknowledged problems for the escalation services. Return it, or an empty list."""
        can_escalate = any(service.tag == ESCALATION for service in self.services)
        if not overdue or not can_escalate or self._is_quiet(now, critical=True):
            return []

        waited = duration(self.settings.escalate_after)
        message = compose(overdue, events=(), now=now, prefix=f"Not acknowledged for {waited}: ")
        self._queue(state, message, ESCALATION)
        for problem in overdue:
            problem.escalated = True
        return [message]

    def add_jobs(self, ended: Mapping[str, tuple[float, State, str, str]], complete: bool, send_now: bool) -> None:
        """Announce that submissions of jobs have ended, unless that was done before.

        `ended` has the end time, state, title and text of each, by a key for the submission. The stored end times tell
        what was announced before. If `complete` is true, `ended` lists all submissions that must be remembered, and
        the others are forgotten. `send_now` ignores the rate limit; it is for a process that is about to exit.
        """
        with self._edit() as state:
            end_times = {}
            for key, (ended_at, outcome, title, text) in ended.items():
                end_times[key] = ended_at
                if state.jobs.get(key) != ended_at:
                    state.events.append(Line(outcome, title, text))
            if complete:
                state.jobs = end_times
            else:
                state.jobs |= end_times
            self._announce(state, known={}, now=self._clock(), send_now=send_now)

    def _announce(
        self, state: NotifyState, known: dict[Key, Problem], now: float, send_now: bool = False
    ) -> list[Message]:
        """Queue and return the messages about the waiting events, and about the changes of the `known` problems.

        Quiet hours hold them back. So does the rate limit, except for urgent changes, or with `send_now`.
        """
        changes = alerts.list_unsent_changes(known)
        events = state.events
        if not changes and not events:
            return []

        # The rate limit counts only the messages of the last period.
        state.sent = [(at, was_critical) for at, was_critical in state.sent if 0 <= now - at < self.settings.period]
        critical = any(problem.state is State.CRITICAL and not problem.resolved for problem in changes)
        if not send_now and self._is_limit_reached(state, critical):
            changes = alerts.list_urgent(known)
            events = []  # they stay in `state.events` for a later message
        if self._is_quiet(now, critical) or not (changes or events):
            return []

        state.sent.append((now, critical))
        # The note is about problems, so a message about jobs, for which `known` is empty, gets none.
        note = self._warn_of_limit(state) if known and not send_now else ""
        message = compose(changes, events, now, note=note, lasting=alerts.list_lasting(known))
        messages = [self._queue(state, message)]
        # Those who got an escalation also learn of its end.
        ended_escalations = [problem for problem in changes if problem.resolved and problem.escalated]
        if ended_escalations:
            messages.append(self._queue(state, compose(ended_escalations, events=(), now=now), tag=ESCALATION))

        alerts.mark_announced(known, changes, now)
        if events:  # `events` is empty if the rate limit has held them back, and then they must stay
            state.events = []
        return messages

    def _is_limit_reached(self, state: NotifyState, critical: bool) -> bool:
        """Whether the rate limit holds back the next message, which may be `critical`."""
        counted = state.sent
        if critical:
            # Warnings must not delay a critical alert.
            counted = [(at, was_critical) for at, was_critical in state.sent if was_critical]
        return len(counted) >= self.settings.limit

    def _warn_of_limit(self, state: NotifyState) -> str:
        """Return a note that says until when the rate limit holds back further messages, or '' if it does not."""
        limit = self.settings.limit
        if len(state.sent) < limit:
            return ""
        # `sent` is in the order of time. There is room again when the oldest of the last `limit` messages has expired.
        oldest_counted_at, _ = state.sent[-limit]
        free_at = oldest_counted_at + self.settings.period
        until = time.strftime("%H:%M", time.localtime(free_at + 59))  # rounded up to a whole minute
        return f"Further changes are held until {until}, except the first CRITICAL of a node."

    def _is_quiet(self, now: float, critical: bool) -> bool:
        """Whether the quiet hours hold back a message. With the setting `wake`, a critical one is sent anyway."""
        if self._quiet_hours is None or (critical and self.settings.wake):
            return False
        local = time.localtime(now)
        minute_of_day = 60 * local.tm_hour + local.tm_min
        return amounts.is_within_hours(minute_of_day, *self._quiet_hours)

    def _queue(self, state: NotifyState, message: Message, tag: str = "") -> Message:
        """Give a message its serial number, queue it for the services with this tag, and return it."""
        state.count += 1
        message.id = state.count
        message.tag = tag
        message.body += f", gridtui message {message.id}"
        state.messages = [*state.messages, message][-MAX_MESSAGES:]
        return message

    # ---- delivering ----

    def list_receivers(self, message: Message) -> list[Service]:
        """Return the services that still have to get a message. A corrected URL counts as a new service."""
        return [
            service for service in self.services if service.tag == message.tag and service.id not in message.delivered
        ]

    def deliver(self, now: bool = False) -> list[str]:
        """Send the queued messages, and return the new errors. Does nothing while another process delivers.

        A service that has failed gets a pause before the next attempt, unless `now` is true.
        """
        if not self.services:
            return []

        errors: list[str] = []
        last_offered_number = None
        # Repeat while messages are added. A process that finds the lock taken relies on its holder to send them.
        while True:
            state = self._load()
            if not state.messages or state.count == last_offered_number:  # `count` is the newest serial number
                return errors
            last_offered_number = state.count

            with ExitStack() as stack:
                try:
                    stack.enter_context(spare.lock(DELIVERY_LOCK))
                except LockedError:
                    # A holder that was stopped, as by Ctrl-Z, sends nothing. In that case, go on without the lock.
                    if not files.is_holder_stopped(state_folder() / f"{DELIVERY_LOCK}.lock"):
                        return errors
                pool = stack.enter_context(ThreadPoolExecutor(len(self.services)))
                results = pool.map(lambda service: self._deliver_to(service, ignore_pause=now), self.services)
                errors += [error for error in results if error]

    def _deliver_to(self, service: Service, ignore_pause: bool) -> str:
        """Send a service the messages that wait for it. Return a text for the log if a new error occurs, or ''.

        A service that has failed is left alone until its next attempt is due, unless `ignore_pause` is true. Sending
        stops at a failure or after the timeout. The outcome is stored for the next attempt.
        """
        state = self._load()
        deadline = time.monotonic() + self.settings.timeout
        previous = state.failures.get(service.id, ServiceFailure())
        if previous.attempts and not ignore_pause and not previous.is_due(self._clock()):
            return ""

        waiting = [message for message in state.messages if service in self.list_receivers(message)]
        # After many failures, try a second message too, because the service may reject only the first one.
        failures_left = 2 if previous.attempts >= SKIP_AFTER else 1
        last_error = ""
        for message in waiting:
            error = services.send(service, message.title, message.body, message.state, self.settings.timeout)
            if error:
                last_error = error
                failures_left -= 1
            else:
                self._mark_delivered(service, message)
            if failures_left == 0 or time.monotonic() > deadline:
                break

        with self._edit() as state:
            state.failures.pop(service.id, None)
            if last_error:
                state.failures[service.id] = ServiceFailure(previous.attempts + 1, self._clock(), last_error)
        if last_error and last_error != previous.error:
            return f"cannot notify {service.label}: {last_error}; will retry"
        return ""

    def _mark_delivered(self, service: Service, sent: Message) -> None:
        """Store that a service has accepted a message, and drop the messages that all their services have."""
        with self._edit() as state:
            for message in state.messages:
                # The id is not enough, because merged states may share ids.
                if message.id == sent.id and message.body == sent.body:
                    message.delivered.append(service.id)
            state.messages = [message for message in state.messages if self.list_receivers(message)]

    def is_failing(self) -> bool:
        """Whether the heartbeat must report a failure: a service accepts no messages, or the state cannot be stored."""
        return bool(self.find_storage_fault()) or self.has_failing_service()

    def has_failing_service(self) -> bool:
        """Whether the latest attempt to send to one of the services has failed."""
        failures = self._load().failures
        return any(service.id in failures for service in self.services)

    def ping(self, tag: str) -> list[str]:
        """Request the heartbeat URLs of one tag, and return the errors."""
        errors = []
        for heartbeat in self.heartbeats:
            if heartbeat.tag != tag:
                continue
            error = services.ping(heartbeat)
            if error:
                errors.append(f"cannot request the heartbeat URL {heartbeat.label}: {error}")
        return errors


def diagnose(settings: Settings) -> Sequence[tuple[bool, str, str]]:
    """Check the setup without sending anything. Return for each part whether it is fine, a description and a fix."""
    from shlex import quote

    path = settings.notify.path
    try:
        outbox = Outbox(settings.notify)
        failures = outbox.read().failures
    except (SettingsError, StateError) as error:
        return [(False, error.message, error.hint)]

    results = []
    has_urls = bool(outbox.services or outbox.heartbeats)
    if has_urls and path.stat().st_mode & stat.S_IRWXO:
        quoted_path = quote(str(path))
        results.append((False, f"other users can read {path}", f"chmod 600 {quoted_path}"))

    for service in outbox.services:
        try:
            services.load_plugin(service)  # only to see whether the library Apprise accepts the URL
        except SettingsError as error:
            results.append((False, f"{service.label}: {error.message}", error.hint))
            continue
        last_error = failures[service.id].error if service.id in failures else ""
        description = last_error or "valid URL"
        results.append((not last_error, f"{service.label}: {description}", "gridtui notify --test"))
    return results
