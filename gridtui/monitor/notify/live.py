"""Feed the outbox from checks and from a running monitor.

Observers debounce differently and would contradict each other, so only the holder of an inventory's lock tracks its problems.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from ..._base.store import spare
from ..._base.store.files import identify_file
from ..._base.ticks import wait_for_tick
from ..._base.watch_socket import identify
from ...errors import GridtuiError, LockedError, SettingsError
from ...events import MessageLogged
from ...inventory import Inventory
from ...inventory.identity import find_origin, list_node_names
from ...model import State, Verdict, clean
from ...model.metrics import CHECK, FROM_COMMANDS
from ...settings import NotifySettings, Settings, state_folder
from ..health import CONTROLLER, CheckReport
from ..health.policies import Policy, PolicyResult, bind_policies, evaluate_policies
from ..mutes import MuteStore
from ..reboots import list_reboots
from .alerts import INVENTORY, STORAGE, Findings, Message, Problem, find_problems
from .outbox import Outbox, describe_self

if TYPE_CHECKING:
    from .. import Monitor
    from ..precedence import Precedence

POLL_INTERVAL = 1.0
IDLE_POLLS = 4
"""Without services and policies, the notifier waits this many intervals."""
SETTLE_TIME, MAX_DELAY = 3.0, 30.0
"""Seconds without a change after which a message is composed, so that a failing rack causes one; and the longest wait for that."""
IDLE_INTERVAL = 5.0
"""Seconds between looks for retries, escalations and digests."""
WARM_UP = 15.0
"""Seconds until a monitor has all metrics. Before that, a missing problem is not a recovery."""
HEARTBEAT_INTERVAL = 60.0
ABANDONED_AFTER = 30.0
"""Seconds. A monitor touches its lock at every poll."""


def _scope(inventory: Inventory) -> str:
    return identify(find_origin(inventory))


def _list_nodes(inventory: Inventory) -> Container[str] | None:
    return None if inventory.left_out else list_node_names(inventory)


def _is_abandoned(scope: str) -> bool:
    """Whether the holder of the lock is stopped, like a dashboard after Ctrl-Z."""
    try:
        lock = state_folder() / f"notify-{scope}.lock"
        is_own = lock.read_bytes() == b"%d\n" % os.getpid()  # it has just been continued, and its verdicts are old
        age = time.time() - lock.stat().st_mtime
        return not is_own and abs(age) > ABANDONED_AFTER  # negative if the clock was set back
    except OSError:
        return True


def _add_own_problems(findings: Findings, outbox: Outbox, inventory_error: str = "") -> Findings:
    """Add what is wrong with gridtui itself. Blocks."""
    subject = describe_self()
    texts = {}
    if not outbox.dry_run and (fault := outbox.find_storage_fault()):
        texts[STORAGE] = f"cannot store its state: {fault}"
    if inventory_error:
        texts[INVENTORY] = f"still monitors the previous nodes: {inventory_error}"
    own = [Problem(subject, rule, State.WARNING, clean(text), time.time()) for rule, text in texts.items()]

    def is_fine(key: tuple[str, str]) -> bool:
        return key[1] in (STORAGE, INVENTORY) or findings.is_fine(key)

    problems = {**findings.problems, **{problem.key: problem for problem in own}}
    return replace(findings, problems=problems, is_fine=is_fine)


def add_report(
    outbox: Outbox, inventory: Inventory, report: CheckReport, selection: str = "", thresholds: Sequence[str] = ()
) -> list[Message]:
    """Track the result of a check. With `thresholds` of its own (`METRIC=RANGE`), it has its own problems."""
    verdicts = {CONTROLLER: Verdict(CONTROLLER, State.OK, report.time)}
    verdicts |= {node.name: node.verdict for node in report.all}
    scope = _scope(inventory)
    own = {re.split("[:=]", text)[0].strip() for text in thresholds}
    with ExitStack() as stack:
        try:
            stack.enter_context(spare.lock(f"notify-{scope}", timeout=0.2))
            alone = True
        except LockedError:
            alone = outbox.dry_run or _is_abandoned(scope)
        findings = find_problems(verdicts, report.policies, selection, lambda rule: alone or rule in own)
        findings = replace(findings, rules={node.name: node.rules for node in report.nodes if node.rules})
        if alone and any(node.parts.get("reboots") for node in report.nodes):
            mutes = MuteStore(inventory.nodes)
            mutes.refresh()
            recent = ((node.verdict, node.parts.get("reboots", ())) for node in report.nodes)
            findings = replace(findings, reboots=list_reboots(recent, mutes))
        if alone or thresholds:
            findings = _add_own_problems(findings, outbox)
        return outbox.add_findings(" ".join([scope, *thresholds]), findings, _list_nodes(inventory))


class LiveNotifier:
    """Notifies about a monitor's alerts, and logs changes of policies. The file with the services may be created or corrected later."""

    def __init__(
        self,
        settings: Settings,
        inventory: Callable[[], Inventory],
        monitor: Monitor,
        precedence: Precedence,
        inventory_error: Callable[[], str] = str,
    ) -> None:
        """`inventory_error` returns why the inventory's files could not be loaded again, or ''."""
        self._inventory_error = inventory_error
        self._settings = settings
        self._inventory = inventory
        self._monitor = monitor
        self._precedence = precedence
        self._bound: tuple[Inventory, Mapping[Policy, list[str]]] | None = None
        self._policy_states: dict[str, State] = {}
        self._lock = ExitStack()
        self._locked_file: tuple[int, int] | None = None
        """The identity of the lock that this process holds in the state directory."""
        self._warm_at = time.monotonic() + WARM_UP
        self._seen: object = None
        self._changed_at = self._unsent_since = self._looked_at = 0.0
        self._delivery: asyncio.Task[None] | None = None
        self._reported: set[str] = set()
        self._has_work = True

    async def run(self) -> None:
        with self._lock:
            while True:
                await wait_for_tick(POLL_INTERVAL * (1 if self._has_work else IDLE_POLLS))
                try:
                    await self._poll()
                except Exception as error:  # whatever the cause, later alerts must be tried
                    self._report_once(f"cannot notify: {error}")

    def _log(self, text: str, alarm: bool = True) -> None:
        self._monitor.emit(MessageLogged(time.time(), None, text, alarm))

    def _report_once(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            self._log(text)

    async def _poll(self) -> None:
        settings = self._settings.notify
        monitor = self._monitor
        configured = bool(settings.file) or await asyncio.to_thread(settings.path.exists)
        self._has_work = configured or bool(self._settings.policies)
        if not self._has_work:
            return
        inventory = self._inventory()
        verdicts = {name: monitor.verdict(name) for name in monitor.nodes} | {CONTROLLER: monitor.controller}
        policies = self._evaluate_policies(inventory, verdicts)
        if not configured:
            return
        scope = _scope(inventory)
        if monitor.is_catching_up or not await asyncio.to_thread(self._claim, scope):
            return
        findings = find_problems(verdicts, policies, "", lambda _: True)
        is_warm = time.monotonic() >= self._warm_at
        is_fine = findings.is_fine
        waiting = {name for name in monitor.nodes if not monitor.watch(name).is_complete}
        remembered = {
            key for key in findings.problems if key[0] in waiting and key[1].startswith((*FROM_COMMANDS, CHECK))
        }
        findings = replace(
            findings,
            is_fine=lambda key: is_warm and key[0] not in waiting and is_fine(key),
            rules={name: monitor.watch(name).rules for name in monitor.nodes},
            doubtful=findings.doubtful | remembered,
            reboots=list_reboots(
                ((verdicts[name], monitor.watch(name).reboots) for name in monitor.nodes), monitor.mutes
            ),
        )
        problems = {key: (problem.state, problem.muted) for key, problem in findings.problems.items()}
        if not self._is_due((problems, [policy.matching for policy in policies], findings.explained, findings.reboots)):
            return
        outbox = await asyncio.to_thread(Outbox, settings)
        if outbox.services and not monitor.is_catching_up:
            findings = await asyncio.to_thread(_add_own_problems, findings, outbox, self._inventory_error())
            await asyncio.to_thread(lambda: outbox.add_findings(scope, findings, _list_nodes(inventory)))
            if self._delivery is None or self._delivery.done():
                self._delivery = asyncio.create_task(self._deliver(outbox))

    def _claim(self, scope: str) -> bool:
        """Return whether this process notifies."""
        must_yield = self._precedence.must_yield()
        path = state_folder() / f"notify-{scope}.lock"
        # The file may have been deleted, or the inventory may be another one.
        is_held = self._locked_file is not None and self._locked_file == identify_file(path)
        if must_yield or not is_held:
            self._lock.close()
            self._locked_file = None
            if must_yield:
                return False
            try:
                if self._lock.enter_context(spare.lock(path.stem)):
                    self._locked_file = identify_file(path)
            except LockedError:
                self._precedence.request()
                return _is_abandoned(scope)
        with suppress(OSError):
            os.utime(path)
        return True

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
        for result in results:
            if result.state is not self._policy_states.get(result.policy.name, State.OK):
                self._policy_states[result.policy.name] = result.state
                self._log(
                    f"policy {result.policy.name}: {result.state.name}; {result.text}", result.state is not State.OK
                )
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
            self._unsent_since = 0.0
            self._looked_at = now
        return due

    async def _deliver(self, outbox: Outbox) -> None:
        try:
            for text in await asyncio.to_thread(outbox.deliver):
                self._log(text)
        except GridtuiError as error:
            self._report_once(f"cannot notify: {error}")


async def send_heartbeats(settings: NotifySettings, log: Callable[[str], None]) -> None:
    """Serve the dead man's switch of the background monitor. A dashboard does not: it would hide that the monitor has died."""

    def beat(first: bool) -> list[str]:
        try:
            outbox = Outbox(settings)
            errors = outbox.ping("start") if first else []
            return errors + outbox.ping("failure" if outbox.is_failing() else "success")
        except GridtuiError as error:
            return [f"cannot request the heartbeat URLs: {error}"]

    reported = None
    while True:
        errors = await asyncio.to_thread(beat, reported is None)
        for text in set(errors).difference(reported or ()):
            log(text)
        reported = errors
        await asyncio.sleep(HEARTBEAT_INTERVAL)
