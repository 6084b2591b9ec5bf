"""Feed the outbox from checks and from a running monitor.

Observers debounce differently and would contradict each other, so only the holder of an inventory's lock tracks its problems. Posture is
the exception: only checks evaluate it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING

from .. import store
from ..errors import GridtuiError, LockedError, SettingsError
from ..events import MessageLogged
from ..health import CONTROLLER, CheckReport
from ..health.policies import Policy, PolicyResult, evaluate_policies
from ..inventory import Inventory
from ..model import State, Verdict
from ..monitor.check import bind_policies
from ..settings import Settings
from ..watch_socket import identify
from .alerts import Message, find_problems
from .outbox import Outbox

if TYPE_CHECKING:
    from ..monitor import Monitor

POLL_INTERVAL = 1.0
SETTLE_TIME, MAX_DELAY = 3.0, 30.0
"""Seconds without a change after which a message is composed, so that a failing rack causes one; and the longest wait for that."""
IDLE_INTERVAL = 5.0
"""Seconds between looks for retries, escalations and digests."""


def _is_posture(rule: str) -> bool:
    return rule.startswith("posture.")


def _scope(inventory: Inventory) -> str:
    return identify(map(str, inventory.sources))


def add_report(
    outbox: Outbox, inventory: Inventory, report: CheckReport, selection: str, variant: str
) -> list[Message]:
    """Track the result of a check. `variant` describes its own thresholds, which make it a separate observer."""
    verdicts = {CONTROLLER: Verdict(CONTROLLER, State.OK, report.time)} | {one.name: one.verdict for one in report.all}
    scope = _scope(inventory)
    with ExitStack() as stack:
        alone = bool(variant) or outbox.dry_run
        with suppress(LockedError):
            alone = alone or bool(stack.enter_context(store.lock(f"notify-{scope}", timeout=0.2)))
        findings = find_problems(verdicts, report.policies, selection, lambda rule: alone or _is_posture(rule))
        return outbox.add_findings(scope + variant, findings, inventory.nodes)


class LiveNotifier:
    """Notifies about a monitor's alerts, and logs changes of policies. The file with the services may be created or corrected later."""

    def __init__(self, settings: Settings, inventory: Callable[[], Inventory], monitor: Monitor) -> None:
        self._settings, self._inventory, self._monitor = settings, inventory, monitor
        self._bound: tuple[Inventory, Mapping[Policy, list[str]]] | None = None
        self._policy_states: dict[str, State] = {}
        self._lock, self._locked = ExitStack(), ""
        self._seen: object = None
        self._changed_at = self._unsent_since = self._looked_at = 0.0
        self._delivery: asyncio.Task[None] | None = None
        self._reported: set[str] = set()

    async def run(self) -> None:
        with self._lock:
            while True:
                await asyncio.sleep(POLL_INTERVAL)
                try:
                    await self._poll()
                except LockedError:
                    pass  # another process notifies
                except GridtuiError as error:
                    self._report_once(f"cannot notify: {error}")

    def _log(self, text: str, alarm: bool = True) -> None:
        self._monitor.emit(MessageLogged(time.time(), None, text, alarm))

    def _report_once(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            self._log(text)

    async def _poll(self) -> None:
        settings, monitor = self._settings.notify, self._monitor
        configured = bool(settings.file) or await asyncio.to_thread(settings.path.exists)
        if not (configured or self._settings.policies):
            return
        inventory = self._inventory()
        verdicts = {name: monitor.verdict(name) for name in monitor.nodes} | {CONTROLLER: monitor.controller}
        policies = self._evaluate_policies(inventory, verdicts)
        if not configured:
            return
        if self._locked != (scope := _scope(inventory)):
            self._lock.close()
            self._locked = ""
            self._lock.enter_context(store.lock(f"notify-{scope}"))
            self._locked = scope
        findings = find_problems(verdicts, policies, "", lambda rule: not _is_posture(rule))
        problems = {key: (one.state, one.muted) for key, one in findings.problems.items()}
        if not self._is_due((problems, [one.matching for one in policies], findings.explained)):
            return
        outbox = await asyncio.to_thread(Outbox, settings)
        if outbox.services:
            await asyncio.to_thread(outbox.add_findings, scope, findings, inventory.nodes)
            if self._delivery is None or self._delivery.done():
                self._delivery = asyncio.create_task(self._deliver(outbox))

    def _evaluate_policies(self, inventory: Inventory, verdicts: Mapping[str, Verdict]) -> list[PolicyResult]:
        if self._bound is None or self._bound[0] is not inventory:
            try:
                members, warnings = bind_policies(self._settings, inventory)
            except SettingsError as error:
                members, warnings = {}, [f"policies are ignored: {error}"]
            self._bound = inventory, members
            for text in warnings:
                self._report_once(text)
        results = evaluate_policies(self._bound[1], verdicts)
        for one in results:
            if one.state is not self._policy_states.get(one.policy.name, State.OK):
                self._policy_states[one.policy.name] = one.state
                self._log(f"policy {one.policy.name}: {one.state.name}; {one.text}", one.state is not State.OK)
        return results

    def _is_due(self, current: object) -> bool:
        now = time.monotonic()
        if current != self._seen:
            self._seen, self._changed_at, self._unsent_since = current, now, self._unsent_since or now
        if self._unsent_since:
            due = now - self._changed_at >= SETTLE_TIME or now - self._unsent_since >= MAX_DELAY
        else:
            due = now - self._looked_at >= IDLE_INTERVAL
        if due:
            self._unsent_since, self._looked_at = 0.0, now
        return due

    async def _deliver(self, outbox: Outbox) -> None:
        try:
            for text in await asyncio.to_thread(outbox.deliver):
                self._log(text)
        except GridtuiError as error:
            self._report_once(f"cannot notify: {error}")
