"""Feed the outbox from checks and from a running monitor.

Several observers (checks, dashboards, the background monitor) may watch the same inventory. They confirm problems at
different speeds, and would contradict each other. So each inventory has a lock, and only its holder tracks problems.
The scope is the key of an inventory, both in the name of that lock and in the outbox.

`Findings` are the problems of one observation, each under a key `(subject, rule)`. The subject is usually a node.
A problem that is absent has ended only if `Findings.is_fine` says so. A `doubtful` one continues without a message.
The outbox turns findings into messages. A policy is an alert rule about a group of nodes.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from ..._base.store import spare
from ..._base.store.files import identify_file, is_holder_stopped
from ..._base.ticks import wait_for_tick
from ..._base.watch_socket import identify
from ...errors import GridtuiError, LockedError, SettingsError
from ...events import MessageLogged
from ...inventory import Inventory
from ...inventory.identity import find_origin, list_node_names
from ...model import MuteKind, State, Verdict, clean
from ...model.metrics import CHECK, FROM_COMMANDS
from ...settings import NotifySettings, Settings, state_folder
from ..health import CONTROLLER, CheckReport
from ..health.policies import Policy, PolicyResult, bind_policies, evaluate_policies
from ..health.rules import REACH
from ..mutes import MuteStore
from ..reboots import list_reboots
from .alerts import INVENTORY, STORAGE, Findings, Key, Message, Problem, find_problems
from .outbox import Outbox, describe_self

if TYPE_CHECKING:
    from .. import Monitor
    from ..precedence import Precedence

POLL_INTERVAL = 1.0
IDLE_POLLS = 4
"""Without services and policies, the notifier waits this many intervals."""
SETTLE_TIME = 3.0
"""Seconds without a change after which a message is composed. So a failing rack causes only one message."""
MAX_DELAY = 30.0
"""Seconds after which a message is composed even if the changes go on."""
IDLE_INTERVAL = 5.0
"""Seconds between looks for retries, escalations and digests."""
WARM_UP = 15.0
"""Seconds until a monitor has all metrics. Before that, a missing problem is not a recovery."""
HEARTBEAT_INTERVAL = 60.0
ABANDONED_AFTER = 30.0
"""Seconds after which an untouched lock counts as abandoned. A monitor touches its lock at every poll."""


def _get_scope(inventory: Inventory) -> str:
    return identify(find_origin(inventory))


def _get_lock_path(scope: str) -> Path:
    return state_folder() / f"notify-{scope}.lock"


def _list_nodes(inventory: Inventory) -> Container[str] | None:
    """Return the names of all nodes, or None if a part of the inventory could not be read."""
    return None if inventory.left_out else list_node_names(inventory)


def _is_abandoned(scope: str) -> bool:
    """Whether the holder of the lock is stopped, like a dashboard after Ctrl-Z."""
    try:
        lock = _get_lock_path(scope)
        holder_pid = lock.read_bytes()
        age = time.time() - lock.stat().st_mtime  # negative if the clock was set back
    except OSError:
        return True  # nothing shows that the holder is alive
    if holder_pid == b"%d\n" % os.getpid():
        # This process holds the lock itself. If the file is old, this process was stopped, and its verdicts are old.
        # So it must not announce them as if it had taken over from another holder.
        return False
    return abs(age) > ABANDONED_AFTER


def _add_own_problems(findings: Findings, outbox: Outbox, inventory_error: str = "") -> Findings:
    """Return the findings together with what is wrong with gridtui itself. Blocks.

    That is a state directory that fails, and `inventory_error`, which says why the inventory cannot be loaded again.
    """
    subject = describe_self()
    texts = {}
    storage_fault = "" if outbox.dry_run else outbox.find_storage_fault()
    if storage_fault:
        texts[STORAGE] = f"cannot store its state: {storage_fault}"
    if inventory_error:
        texts[INVENTORY] = f"still monitors the previous nodes: {inventory_error}"

    problems = dict(findings.problems)
    for rule, text in texts.items():
        problem = Problem(subject, rule, State.WARNING, clean(text), time.time())
        problems[problem.key] = problem

    def is_fine(key: Key) -> bool:
        # These two rules were checked above. So if their problem is absent, it has really ended.
        _, rule = key
        return rule in (STORAGE, INVENTORY) or findings.is_fine(key)

    return replace(findings, problems=problems, is_fine=is_fine)


def add_report(
    outbox: Outbox, inventory: Inventory, report: CheckReport, selection: str = "", thresholds: Sequence[str] = ()
) -> list[Message]:
    """Track the result of a check, and return the messages that it has queued.

    `selection` is the text by which the check has selected its nodes, or '' for all.
    A check with `thresholds` of its own (`METRIC=RANGE`) has its own set of problems. While another observer holds the
    inventory's lock, the check tracks only the rules of these thresholds.
    """
    # A report usually omits this machine while it is healthy. It then gets an OK, so that its earlier problems end.
    verdicts = {CONTROLLER: Verdict(CONTROLLER, State.OK, report.time)}
    verdicts |= {node.name: node.verdict for node in report.all}
    scope = _get_scope(inventory)
    own_rules = {re.split("[:=]", threshold)[0].strip() for threshold in thresholds}  # `disk` for `disk:/home=80`

    with ExitStack() as stack:
        # The observer that is "in charge" tracks all rules. `spare.lock` works even if the state directory fails.
        try:
            stack.enter_context(spare.lock(f"notify-{scope}", timeout=0.2))
            is_in_charge = True
        except LockedError:
            is_in_charge = outbox.dry_run or _is_abandoned(scope)

        # `sees` says whether this check may start and end the problems of a rule.
        findings = find_problems(
            verdicts, report.policies, selection, sees=lambda rule: is_in_charge or rule in own_rules
        )
        # With each node's rules, the outbox can tell a recovery from a rule that was turned off.
        findings = replace(findings, rules={node.name: node.rules for node in report.nodes if node.rules})
        depends_on_mutes = any(node.parts.get("reboots") or node.verdict.layer for node in report.nodes)
        if is_in_charge and depends_on_mutes:
            mutes = MuteStore(inventory.nodes)
            mutes.refresh()
            recent_reboots = ((node.verdict, node.parts.get("reboots", ())) for node in report.nodes)
            findings = replace(
                findings,
                reboots=list_reboots(recent_reboots, mutes),
                changed_outages=mutes.find_changed_outages(verdicts.values()),
            )
        if is_in_charge or thresholds:
            findings = _add_own_problems(findings, outbox)
        scope_with_thresholds = " ".join([scope, *thresholds])  # each scope has its own set of problems
        return outbox.add_findings(scope_with_thresholds, findings, _list_nodes(inventory))


class LiveNotifier:
    """Sends notifications about a running monitor's alerts, and logs when a policy changes its state.

    The file with the services may be created or corrected while it runs.
    """

    def __init__(
        self,
        settings: Settings,
        inventory: Callable[[], Inventory],
        monitor: Monitor,
        precedence: Precedence,
        inventory_error: Callable[[], str] = str,  # `str()` returns ""
    ) -> None:
        """`inventory` returns the current inventory. `inventory_error` returns why it could not be loaded again, or ''.

        Through `precedence`, the background monitor takes the lock over from a dashboard.
        """
        self._inventory_error = inventory_error
        self._settings = settings
        self._inventory = inventory
        self._monitor = monitor
        self._precedence = precedence
        self._policy_members: tuple[Inventory, Mapping[Policy, list[str]]] | None = None
        """A cache: an inventory, and the nodes of each policy in it."""
        self._policy_states: dict[str, State] = {}
        self._lock = ExitStack()
        self._locked_file: tuple[int, int] | None = None
        """The identity of the lock that this process holds in the state directory."""
        self._warm_at = time.monotonic() + WARM_UP
        self._last_summary: object = None
        """What the previous poll found. `_is_due` compares it to notice changes."""
        self._changed_at = 0.0
        self._unsent_since = 0.0
        """The time of the oldest change that the outbox has not got yet, or 0."""
        self._passed_on_at = 0.0
        """When the findings were last due for the outbox."""
        self._delivery: asyncio.Task[None] | None = None
        self._reported: set[str] = set()
        """The texts that `_report_once` has logged."""
        self._has_work = True
        """Whether the last poll found a file of services, or policies."""
        self.is_failing = False
        """Whether messages do not get out: a service does not accept them, or the file of services is invalid."""

    async def run(self) -> None:
        """Poll the monitor until this task is cancelled."""
        with self._lock:  # releases the inventory's lock at the end, if `_claim` has taken it
            while True:
                interval = POLL_INTERVAL if self._has_work else POLL_INTERVAL * IDLE_POLLS
                await wait_for_tick(interval)
                try:
                    await self._poll()
                except Exception as error:  # whatever the cause, later alerts must be tried
                    self.is_failing = True
                    self._report_once(f"cannot notify: {error}")

    def _log(self, text: str, alarm: bool = True) -> None:
        self._monitor.emit(MessageLogged(time.time(), node=None, text=text, alarm=alarm))

    def _report_once(self, text: str) -> None:
        if text not in self._reported:
            self._reported.add(text)
            self._log(text)

    async def _poll(self) -> None:
        """Evaluate the policies. If this process is the one that notifies, pass the problems on when they are due."""
        settings = self._settings.notify
        monitor = self._monitor
        # Notifications are set up if the user has named a file of services, or if the default file exists.
        is_configured = bool(settings.file) or await asyncio.to_thread(settings.path.exists)
        if not is_configured:
            self.is_failing = False
        self._has_work = is_configured or bool(self._settings.policies)
        if not self._has_work:
            return

        inventory = self._inventory()
        verdicts = {name: monitor.stand_in_verdicts.get(name) or monitor.verdict(name) for name in monitor.nodes}
        for name in verdicts.keys() & monitor.failed_logins.keys():
            verdicts[name] = _add_failed_login(verdicts[name], monitor.failed_logins[name])
        verdicts[CONTROLLER] = monitor.controller
        policies = self._evaluate_policies(inventory, verdicts)
        if not is_configured:
            return

        scope = _get_scope(inventory)
        # A monitor is "catching up" just after a suspend. Its verdicts are old then, and must not be announced.
        if monitor.is_catching_up or not await asyncio.to_thread(self._claim, scope):
            return
        findings = self._collect_findings(verdicts, policies)
        if not self._is_due(_summarise(findings, policies)):
            return

        outbox = await asyncio.to_thread(Outbox, settings)
        if not outbox.services:
            self.is_failing = False
        if not outbox.services or monitor.is_catching_up:  # it may have been suspended during the waits above
            return
        findings = await asyncio.to_thread(_add_own_problems, findings, outbox, self._inventory_error())
        await asyncio.to_thread(lambda: outbox.add_findings(scope, findings, _list_nodes(inventory)))
        if self._delivery is None or self._delivery.done():
            self._delivery = asyncio.create_task(self._deliver(outbox))

    def _collect_findings(self, verdicts: Mapping[str, Verdict], policies: Sequence[PolicyResult]) -> Findings:
        """Return the monitor's current problems. Nothing counts as recovered before it has been measured."""
        monitor = self._monitor
        findings = find_problems(verdicts, policies, selection="", sees=lambda rule: True)
        is_warm = time.monotonic() >= self._warm_at
        # A node is incomplete until each of its commands, such as custom checks and SMART queries, has run once.
        incomplete_nodes = {name for name in monitor.nodes if not monitor.watch(name).is_complete}

        def is_fine(key: Key) -> bool:
            subject, _ = key
            return is_warm and subject not in incomplete_nodes and findings.is_fine(key)

        # Until a node's commands have run, the problems that they measure are only remembered from earlier.
        command_rule_prefixes = (*FROM_COMMANDS, CHECK)  # such as `smart.`, `mounts.` and `check`
        remembered = {
            (subject, rule)
            for subject, rule in findings.problems
            if subject in incomplete_nodes and rule.startswith(command_rule_prefixes)
        }
        recent_reboots = ((verdicts[name], monitor.watch(name).reboots) for name in monitor.nodes)
        return replace(
            findings,
            is_fine=is_fine,
            rules={name: monitor.watch(name).rules for name in monitor.nodes},
            doubtful=findings.doubtful | remembered,
            changed_outages=monitor.mutes.find_changed_outages(verdicts.values()),
            dismissed=frozenset(monitor.dismissed),
            reboots=list_reboots(recent_reboots, monitor.mutes),
        )

    def _claim(self, scope: str) -> bool:
        """Take or keep the inventory's lock, and return whether this process is the one that notifies.

        A dashboard gives the lock up when the background monitor asks for it. If the lock's holder is stopped, this
        process notifies without the lock.
        """
        if self._precedence.must_yield():
            self._release_lock()
            return False

        path = _get_lock_path(scope)
        # Compare the file's device and inode, because it may have been deleted, or the inventory may be another one.
        is_held = self._locked_file is not None and self._locked_file == identify_file(path)
        if not is_held:
            self._release_lock()
            try:
                # If the state directory fails, `spare.lock` locks a file elsewhere and gives None.
                is_in_state_folder = self._lock.enter_context(spare.lock(path.stem)) is not None
                if is_in_state_folder:
                    self._locked_file = identify_file(path)
            except LockedError:
                self._precedence.request()
                # The background monitor will get the lock anyway, so it need not wait until that counts as abandoned.
                return _is_abandoned(scope) or (self._precedence.is_background and is_holder_stopped(path))

        with suppress(OSError):
            os.utime(path)  # shows that the lock is not abandoned
        return True

    def _release_lock(self) -> None:
        self._lock.close()
        self._locked_file = None

    def _evaluate_policies(self, inventory: Inventory, verdicts: Mapping[str, Verdict]) -> list[PolicyResult]:
        """Return the result of each policy, and log those whose state has changed."""
        results = evaluate_policies(self._find_policy_members(inventory), verdicts)
        for result in results:
            name = result.policy.name
            if result.state is not self._policy_states.get(name, State.OK):
                self._policy_states[name] = result.state
                self._log(f"policy {name}: {result.state.name}; {result.text}", alarm=result.state is not State.OK)
        return results

    def _find_policy_members(self, inventory: Inventory) -> Mapping[Policy, list[str]]:
        """Return the nodes of each policy. They are looked up again only when the inventory has been reloaded."""
        if self._policy_members is not None:
            cached_inventory, cached_members = self._policy_members
            if cached_inventory is inventory:
                return cached_members

        try:
            members, warnings = bind_policies(self._settings, inventory)
        except SettingsError as error:
            members = {}
            warnings = [f"policies are ignored: {error}"]
        self._policy_members = (inventory, members)
        for warning in warnings:
            self._report_once(warning)
        return members

    def _is_due(self, summary: object) -> bool:
        """Whether it is time to pass the findings to the outbox. `summary` differs whenever they have changed.

        After a change, that is once they have settled. Without changes, it is every `IDLE_INTERVAL`.
        """
        now = time.monotonic()
        if summary != self._last_summary:
            self._last_summary = summary
            self._changed_at = now
            if not self._unsent_since:
                self._unsent_since = now

        if self._unsent_since:
            has_settled = now - self._changed_at >= SETTLE_TIME
            is_due = has_settled or now - self._unsent_since >= MAX_DELAY
        else:
            is_due = now - self._passed_on_at >= IDLE_INTERVAL
        if is_due:
            self._unsent_since = 0.0
            self._passed_on_at = now
        return is_due

    async def _deliver(self, outbox: Outbox) -> None:
        """Send the queued messages in a thread, and log what fails."""
        try:
            for failure in await asyncio.to_thread(outbox.deliver):
                self._log(failure)
            self.is_failing = await asyncio.to_thread(outbox.has_failing_service)
        except GridtuiError as error:
            self.is_failing = True
            self._report_once(f"cannot notify: {error}")


def _add_failed_login(own: Verdict, of_check: Verdict) -> Verdict:
    """Return a monitor's verdict, with the problem that a check has found: new logins to the node fail."""
    if own.layer:  # the monitor has lost the node too
        return own
    failures = [reason for reason in of_check.reasons if reason.rule == REACH]
    is_muted = of_check.mute is not None or REACH in of_check.acknowledged
    acknowledged = own.acknowledged | {REACH} if is_muted else own.acknowledged
    # An acknowledgement of the monitor's own problems does not cover this one, but a silence does.
    is_acknowledged = own.mute is not None and own.mute.kind is MuteKind.ACKNOWLEDGED
    if is_acknowledged:
        acknowledged |= {reason.key for reason in own.reasons}
    return replace(
        own,
        state=State.CRITICAL,
        reasons=(*failures, *own.reasons),
        acknowledged=acknowledged,
        mute=None if is_acknowledged else own.mute,
    )


def _summarise(findings: Findings, policies: Sequence[PolicyResult]) -> object:
    """Return a value that changes when there is news. It leaves out the texts, whose numbers change all the time."""
    problem_states = {key: (problem.state, problem.muted) for key, problem in findings.problems.items()}
    nodes_counted_by_policies = [policy.matching for policy in policies]
    nodes_failed_due_to_others = findings.explained
    return problem_states, nodes_counted_by_policies, nodes_failed_due_to_others, findings.reboots


async def send_heartbeats(settings: NotifySettings, log: Callable[[str], None]) -> None:
    """Request the heartbeat URLs every minute, so that their server notices when the background monitor dies.

    A dashboard must not call this, because its requests would hide that. An error is logged only when it begins.
    """

    def send_heartbeat(is_first: bool) -> list[str]:
        """Request the URLs once, and return the errors. Blocks."""
        try:
            outbox = Outbox(settings)
            # Each heartbeat URL has one of the tags `start`, `success` and `failure`.
            if is_first:
                return outbox.ping("start")
            return outbox.ping("failure" if outbox.is_failing() else "success")
        except GridtuiError as error:
            return [f"cannot request the heartbeat URLs: {error}"]

    is_first = True
    previous_errors: set[str] = set()
    while True:
        errors = set(await asyncio.to_thread(send_heartbeat, is_first))
        for new_error in errors - previous_errors:
            log(new_error)
        # A monitor that is killed soon after each start sends no alerts, so it must not report success.
        await asyncio.sleep(WARM_UP if is_first else HEARTBEAT_INTERVAL)
        is_first = False
        previous_errors = errors
