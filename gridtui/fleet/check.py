"""One health check: examine nodes, evaluate the results, and store state for the next run.

Two kinds of state outlive a run. `CheckState` belongs to one inventory and selection, and says what its checks have
reported. The memory (`FleetMemory`) has the last known health of each node, and all checks and monitors of an inventory
share it.

To damp means that a state changes only when consecutive runs agree. A posture query is a scan of a node's security,
which a check adds from time to time. The controller is the machine on which gridtui runs.

An examination is what was measured on one node, or None if the node was not reached in time. A verdict is a node's
health state with its reasons. Counters are a node's raw readings, from which the next run computes rates. A problem is
"announced" once a damped check has reported it. A mute, such as an acknowledgement, holds back alerts.

`stored.is_new(text)` notes a warning for the next run, and says whether neither this run nor the previous one had it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from ..errors import LockedError, StateError
from ..inventory.identity import find_origin, list_node_names
from ..model import Node, PingMethod, Reach, State, Verdict, clean, split_key
from ..monitor import health, posture_schedule
from ..monitor.custom_checks import NO_CHECKS
from ..monitor.health.policies import bind_policies, evaluate_policies
from ..monitor.memory import FleetMemory, NodeMemory, describe_controller
from ..monitor.mutes import MuteStore
from ..monitor.oneshot import Examination
from ..monitor.prometheus import PrometheusError, require_fields
from ..monitor.rejections import LoginBackoff
from ..nodes.access import NodeAccess
from ..nodes.live import LiveState
from ..nodes.selector import NodeSelector
from .check_report import build_report
from .check_state import CheckState

if TYPE_CHECKING:
    from ..monitor.posture_scans import PostureRound

_POSTURE_MARGIN = 5.0
"""Posture queries end this many seconds before the time limit, so they cannot make a responsive node UNKNOWN."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckOptions:
    """The arguments of `Queries.check`, which explains them."""

    where: str
    exclude: str
    warn: Mapping[str, health.Range | None]
    crit: Mapping[str, health.Range | None]
    max_runtime: float | None
    on_result: Callable[[Examination], None] | None
    on_error: Callable[[StateError], None] | None
    on_warning: Callable[[str], None] | None
    keep: bool
    """Whether to store the state for the next run."""
    damp: bool
    remember: bool = False
    """Whether to update the memory even without `keep`."""


class CheckRun:
    """One run of a health check."""

    def __init__(self, access: NodeAccess, live: LiveState, selector: NodeSelector, options: CheckOptions) -> None:
        """Select the nodes and find their rules. Invalid options and settings fail here, before any connection."""
        self._access = access
        self._live = live
        self._selector = selector
        self._options = options
        self._on_error = _StorageErrors(options.on_error or _ignore)

        inventory = access.inventory
        # If Prometheus is to list the nodes but is unavailable, there are none to select. `finish` reports that.
        self._discovery_error = access.prometheus.discovery_error if access.prometheus else None
        self._names: Sequence[str] = []
        if not self._discovery_error:
            selection = inventories.combine_selections(options.where, options.exclude, inventory)
            self._names = selector.candidates(selection)
        self._nodes = [inventory.nodes[name] for name in self._names]
        self._rules = health.rules_by_node(self._nodes, access.settings, options.warn, options.crit)

        bind_policies(access.settings, inventory)  # raises for an invalid policy
        if access.prometheus:  # raise for a threshold on a metric that Prometheus does not have
            thresholds = [*options.warn.items(), *options.crit.items()]
            require_fields(name for name, limit in thresholds if limit is not None)

        # A threshold's key is a metric such as `disk`, or one with an object, such as `disk:/boot`.
        self._own_metrics = {split_key(key)[0] for key in (*options.warn, *options.crit)}
        """The metrics for which this check has thresholds of its own."""
        self._started = time.time()

    async def finish(self) -> health.CheckReport:
        """Run the check and return its report. Raises LockedError if the same check is already running."""
        options = self._options
        identity = self._access.identify_check(options.where, options.exclude)
        with CheckState.open(identity, self._on_error, options.keep) as stored:
            if options.damp:
                self._on_error.is_new = stored.is_new  # otherwise cron would mail the same error every minute
            return await self._check_nodes(stored)

    async def _check_nodes(self, stored: CheckState) -> health.CheckReport:
        """Load the memory, examine the nodes, build the report, and update the memory."""
        access = self._access
        options = self._options
        memory = self._load_memory(stored)
        known_states = _recall_nodes(memory, self._nodes, stored)
        can_ask_user = access.ask is not None
        is_unattended = options.keep and options.damp and not can_ask_user  # as under cron
        # If a node has rejected a login, an unattended check does not try it again for a while.
        backoff = LoginBackoff(access.settings.ssh, is_unattended, self._on_error)
        _report_new_warnings(access.warnings, stored, options.on_warning)

        if self._discovery_error:
            # Pass the old warnings on to the next run. Otherwise they would count as new after the outage.
            stored.warnings |= stored.previous_warnings
            return _report_outage(self._started, self._discovery_error, self._names, stored, options.damp)

        posture = self._plan_posture(stored)
        try:
            async with self._syncing_mutes(stored, backoff):
                exams = await self._examine(stored, posture, backoff)
        except PrometheusError as error:
            return _report_outage(self._started, error, self._names, stored, options.damp)
        if posture:
            await self._store_posture(posture, exams, stored)

        previous_controller = stored.states.get(health.CONTROLLER)  # `_conclude` replaces it
        report = self._conclude(exams, stored, known_states)
        if options.keep or options.remember:
            state = stored
            findings = report
            if self._own_metrics:  # other checks share the memory and the history, so these thresholds must stay out
                state, findings = self._evaluate_with_usual_rules(exams, stored, known_states)
            backoff.record(exams.values())  # stores which logins were rejected
            await asyncio.to_thread(_remember, access, memory, state, findings, previous_controller, self._on_error)
        return report

    @asynccontextmanager
    async def _syncing_mutes(self, stored: CheckState, backoff: LoginBackoff) -> AsyncIterator[None]:
        """Exchange mutes with the team's watcher while the block examines the nodes."""
        watcher = self._live.watcher
        if watcher is None or watcher.is_followed or watcher.has_just_failed:
            yield
            return
        from ..monitor.team.protocol import WatcherError
        from ..nodes.watcher_client import PATIENCE

        patience = min(PATIENCE, self._options.max_runtime or PATIENCE)
        if backoff.list_paused([self._access.nodes[watcher.name]]):
            hint = "fix: see `gridtui doctor`"
            watcher.error = WatcherError(watcher.name, "it has rejected the login, which is paused now", hint=hint)
            yield
        elif self._access.ask:  # two logins at once would both ask for the passphrase
            yield
            await watcher.sync(patience)
        else:
            sync = asyncio.create_task(watcher.sync(patience))
            try:
                yield
                await sync
            finally:
                sync.cancel()
                await asyncio.wait([sync])

        is_unattended = self._options.damp  # cron would mail it every minute
        on_warning = self._options.on_warning
        if watcher.warning and on_warning and (stored.is_new(watcher.warning) or not is_unattended):
            on_warning(watcher.warning)

    def _load_memory(self, stored: CheckState) -> FleetMemory:
        """Load the memory of the inventory.

        If a damped check cannot write it back, for example on a full disk, it reports all that it sees at once.
        """
        inventory_identity = self._access.identify_check()  # without a selection, this names the whole inventory
        memory = FleetMemory(inventory_identity, self._on_error)
        memory.load()
        if self._options.damp and self._options.keep and not memory.can_be_kept():
            # No later run can confirm a problem, so one bad sample must be enough.
            self._rules = {name: rules.undamped() for name, rules in self._rules.items()}
            # An announced or acknowledged problem may end and return unnoticed, so it must be reported again.
            stored.announced.clear()
            self._live.alerts.store.ignore_acknowledgements()
        return memory

    def _plan_posture(self, stored: CheckState) -> PostureRound | None:
        """Return the posture queries that are due. They need SSH, and a check that stores its state."""
        if self._access.prometheus:
            return None
        # Without names, no query is due. `plan_posture` then only updates the summaries of earlier scans.
        names = self._names if self._options.keep else ()
        return plan_posture(self._access, stored, names, self._options.max_runtime, self._on_error)

    async def _examine(
        self, stored: CheckState, posture: PostureRound | None, backoff: LoginBackoff
    ) -> Mapping[str, Examination | None]:
        """Examine the nodes, and then print the new notices about their connections. Raises PrometheusError."""
        options = self._options
        # The notices are held back, because cron must not mail those that are old or already in the report.
        notices: list[tuple[str, str]] = []

        def hold_notice(node: str, text: str) -> None:
            notices.append((node, text))

        on_notice = None if self._live.monitor else hold_notice  # a running monitor puts them into its own log
        exams = await self._selector.examine(
            options.where,
            options.exclude,
            counters=stored.counters,
            max_runtime=options.max_runtime,
            on_result=options.on_result,
            also=posture.build_queries() if posture else {},  # extra queries, by node
            last=stored.list_hung(),  # these log in after all others
            rules=self._rules,
            on_notice=on_notice,
            _rejected=backoff.list_paused(self._nodes),
        )

        errors_in_report = {exam.reach.error for exam in exams.values() if exam}
        for node, text in notices:
            print_notice = self._access.note
            if print_notice and text not in errors_in_report and stored.is_new(text):
                print_notice(node, text)
        return exams

    async def _store_posture(
        self, posture: PostureRound, exams: Mapping[str, Examination | None], stored: CheckState
    ) -> None:
        """Store the nodes' replies to the posture queries. A failure does not end the check."""
        replies = {name: exam.also for name, exam in exams.items() if exam}  # `also` is the reply to the extra query
        try:
            await posture.store_replies(replies, stored.posture, self._started, self._access.settings.posture.every)
        except (StateError, LockedError) as error:
            self._on_error(StateError(str(error)))

    def _conclude(
        self,
        exams: Mapping[str, Examination | None],
        stored: CheckState,
        known_states: Mapping[str, health.HealthState],
    ) -> health.CheckReport:
        """Build the report and update `stored`. `known_states` is the health of the nodes according to the memory."""
        return conclude_check(
            self._access,
            mutes=self._live.alerts.store,
            started=self._started,
            exams=exams,
            rules=self._rules,
            stored=stored,
            states=known_states,
            own_metrics=self._own_metrics,
            damp=self._options.damp,
            keep=self._options.keep,
            on_error=self._on_error,
            on_warning=self._options.on_warning,
        )

    def _evaluate_with_usual_rules(
        self,
        exams: Mapping[str, Examination | None],
        stored: CheckState,
        known_states: Mapping[str, health.HealthState],
    ) -> tuple[CheckState, health.CheckReport]:
        """Return the state and the report that this run would have had without its own thresholds."""
        state = CheckState(path=None, counters=stored.counters, posture=stored.posture)
        usual_rules = health.rules_by_node(self._nodes, self._access.settings)
        parents = _list_parents(self._access)
        mutes = self._live.alerts.store
        damp = self._options.damp
        report = build_report(self._started, exams, usual_rules, parents, state, mutes, damp, known_states)
        return state, report


def _recall_nodes(memory: FleetMemory, nodes: Sequence[Node], stored: CheckState) -> dict[str, health.HealthState]:
    """Return the last known health of the nodes that the memory knows, and copy their counters into `stored`."""
    states = {}
    for node in nodes:
        recalled = memory.recall(node)
        if recalled:
            states[node.name] = recalled.health
            stored.counters[node.name] = recalled.counters
    return states


def _report_new_warnings(warnings: Sequence[str], stored: CheckState, on_warning: Callable[[str], None] | None) -> None:
    """Call `on_warning` with each warning that the previous run did not have."""
    for text in warnings:
        if on_warning and stored.is_new(text):
            on_warning(text)


class _StorageErrors:
    """A callback for storage errors that passes on only one error for each cause.

    A full disk, for example, fails every file of a check.
    """

    def __init__(self, on_error: Callable[[StateError], None]) -> None:
        self._on_error = on_error
        self._causes: set[str] = set()
        self.is_new: Callable[[str], bool] = lambda cause: True
        """Whether the previous run has not reported a cause."""

    def __call__(self, error: StateError) -> None:
        cause = clean(error.hint or error.message)  # errors with the same advice count as one
        if cause not in self._causes:
            self._causes.add(cause)
            if self.is_new(cause):
                self._on_error(error)


def _remember(
    access: NodeAccess,
    memory: FleetMemory,
    stored: CheckState,
    report: health.CheckReport,
    previous_controller: health.HealthState | None,
    on_error: Callable[[StateError], None],
) -> None:
    """Store the confirmed states in the memory. Store their changes and the metrics in the history, if that is on.

    `previous_controller` is the controller's state before this run, or None if it had no problem.
    """
    observed = _build_node_memories(access, memory, stored, report)
    events = memory.save(access.nodes, observed)  # the changes that nobody had stored yet; None if saving has failed
    if events is None or not access.settings.history.on:
        return
    from ..monitor.recorder import checks

    controller = stored.states.get(health.CONTROLLER)  # it is stored only while it has a problem
    verdict = controller.verdict if controller else Verdict(health.CONTROLLER, State.OK, report.time)
    previous_verdict = previous_controller.verdict if previous_controller else None
    if health.has_changed(previous_verdict, verdict):
        events.append(describe_controller(verdict, report.time))

    nodes = tuple(_choose_recorded(node, observed[node.name].health.verdict) for node in report.nodes)
    try:
        path = access.locate_recording()
        checks.record_check(path, access.settings.history, access.inventory, replace(report, nodes=nodes), events)
    except StateError as error:
        on_error(error)


def _choose_recorded(node: health.NodeReport, confirmed: Verdict) -> health.NodeReport:
    """Return a node's report for the history, which must show what the user was told, even if it is not confirmed.

    If both agree, the confirmed verdict is better: it may know a cause of the outage that this check has not selected.
    """
    is_unconfirmed = health.has_changed(replace(confirmed, blamed=node.verdict.blamed), node.verdict)
    return node if is_unconfirmed else replace(node, verdict=confirmed)


def _build_node_memories(
    access: NodeAccess, memory: FleetMemory, stored: CheckState, report: health.CheckReport
) -> dict[str, NodeMemory]:
    """Return the new entry in the memory for each node of the report."""
    is_partial_check = len(report.nodes) < len(access.nodes)
    entries = {}
    for node in report.nodes:
        state = stored.states[node.name]
        old_entry = memory.recall(access.nodes[node.name])
        # `layer` is where the connection has failed. `blamed` names the parent or controller whose failure explains it.
        is_down_without_cause = state.verdict.layer and not state.verdict.blamed
        if is_partial_check and old_entry and is_down_without_cause:
            # The parent that causes this may not be selected, so keep the cause that was known.
            verdict = replace(state.verdict, blamed=old_entry.health.verdict.blamed)
            state = replace(state, verdict=verdict)
        entries[node.name] = NodeMemory(state, stored.counters.get(node.name, {}))
    return entries


async def read_history(access: NodeAccess) -> dict[str, Any]:
    """Return what the memory has kept of each node's earlier samples, such as since when its GPUs are idle.

    That is the counter `commands`, in the format of `NodeCommands.to_json`. Nodes without it are left out.
    """
    memories = await _read_memories(access)
    history = {}
    for name, memory in memories.items():
        commands = memory.counters.get("commands")
        if isinstance(commands, dict):
            history[name] = commands
    return history


async def recall_verdicts(access: NodeAccess) -> dict[str, Verdict]:
    """Return this machine's last verdict on each node that it has observed."""
    memories = await _read_memories(access)
    return {name: memory.health.verdict for name, memory in memories.items()}


async def _read_memories(access: NodeAccess) -> dict[str, NodeMemory]:
    """Return what is stored about each node. Nodes that were never observed are left out."""
    memory = FleetMemory(access.identify_check(), _ignore)
    await asyncio.to_thread(memory.load)
    recalled = {name: memory.recall(node) for name, node in access.nodes.items()}
    return {name: entry for name, entry in recalled.items() if entry}


def _list_parents(access: NodeAccess) -> dict[str, str | None]:
    return {name: node.parent for name, node in access.nodes.items()}


def conclude_check(
    access: NodeAccess,
    mutes: MuteStore,
    started: float,
    exams: Mapping[str, Examination | None],
    rules: Mapping[str, health.Rules],
    stored: CheckState,
    states: Mapping[str, health.HealthState],
    own_metrics: Collection[str],
    damp: bool,
    keep: bool,
    on_error: Callable[[StateError], None],
    on_warning: Callable[[str], None] | None,
) -> health.CheckReport:
    """Build the report of a check from its examinations, with mutes and policies, and update `stored`.

    `states` has the last known health of the nodes. `own_metrics` are the metrics for which this check has thresholds
    of its own. Without `keep`, the end of acknowledged problems is not stored.
    """
    inventory = access.inventory
    mutes.refresh()  # other processes may have changed the file
    stored.has_thresholds = bool(own_metrics)
    if own_metrics:
        # The memory knows only the usual thresholds. For `own_metrics`, continue from this check's previous run.
        states = {name: stored.apply_thresholds(state, own_metrics) for name, state in states.items()}

    _forget_removed_nodes(stored, inventory)

    _update_reboots(mutes, exams, started)  # first, because one that was cancelled must not mute this report
    report = build_report(started, exams, rules, _list_parents(access), stored, mutes, damp, states)
    # A problem that this check does not see with its own thresholds may still exist for the others.
    ended_problems = stored.ended if keep and not own_metrics else {}
    verdicts = {node.name: node.verdict for node in report.nodes}
    _update_acknowledgements(mutes, ended_problems, verdicts if keep else {})
    if mutes.error:
        on_error(mutes.error)

    # A policy judges a group of nodes as a whole, such as "at most two may fail".
    members, warnings = bind_policies(access.settings, inventory)
    if access.prometheus and any(node_rules.checks for node_rules in rules.values()):
        warnings.append(NO_CHECKS)
    _report_new_warnings(warnings, stored, on_warning)

    policies = evaluate_policies(members, verdicts) if members else ()
    return replace(report, left_out=inventory.left_out, policies=tuple(policies))


def _forget_removed_nodes(stored: CheckState, inventory: inventories.Inventory) -> None:
    """Forget the announced problems of the nodes that are no longer in the inventory, nor in a copy of it."""
    absent = stored.announced.keys() - inventory.nodes.keys() - {health.CONTROLLER}
    if not absent:
        return
    still_needed = list_node_names(inventory)  # includes the nodes of the copies, which share the stored state
    for name in absent - still_needed:
        del stored.announced[name]


def _update_reboots(mutes: MuteStore, exams: Mapping[str, Examination | None], now: float) -> None:
    """Begin and end the mutes of planned reboots, as the samples say. A failure is left in `mutes.error`."""
    samples = (exam.sample for exam in exams.values() if exam and exam.sample)
    try:
        if reboot_mutes := mutes.find_reboots(samples, now):
            mutes.add(reboot_mutes)
    except StateError as error:
        mutes.error = error


def _update_acknowledgements(
    mutes: MuteStore, ended_problems: Mapping[tuple[str, str], float], verdicts: Mapping[str, Verdict]
) -> None:
    """Store which acknowledged problems have ended or changed.

    `ended_problems` has the time of each end, by node and problem. A failure is left in `mutes.error`.
    """
    try:
        if ended_problems:
            mutes.end(ended_problems)
        overtaken = mutes.find_newly_overtaken(verdicts.values())
        if overtaken:
            mutes.mark_overtaken(overtaken)
    except StateError as error:
        mutes.error = error


def _report_outage(
    started: float, error: PrometheusError, names: Sequence[str], stored: CheckState, damp: bool
) -> health.CheckReport:
    """Return the report of a check for which Prometheus is unavailable. Its only alert is that of the controller.

    The stored states of the nodes stay, so that their alerts are not repeated afterwards.
    """
    previous = stored.states.get(health.CONTROLLER)
    previous_verdict = previous.verdict if previous else None
    controller = health.evaluate_controller(
        lost={}, behind=0, clock=None, now=started, before=previous_verdict, outages=[str(error)]
    )
    stored.states[health.CONTROLLER] = health.HealthState(controller, started)

    if damp:
        has_changed, _ended_problems = stored.announce(controller)
    else:
        has_changed = health.has_changed(previous_verdict, controller)

    # Each node is shown as unknown. It is blamed on the controller, so that it raises no alert of its own.
    reach = Reach(started, failed=None, error="no data", method=PingMethod.NONE, pending=True)
    verdicts = [Verdict(name, State.UNKNOWN, controller.since, blamed=health.CONTROLLER) for name in names]
    return health.CheckReport(
        time=started,
        seconds=time.time() - started,
        nodes=tuple(health.NodeReport(verdict, reach) for verdict in verdicts),
        controller=health.NodeReport(controller, changed=has_changed),
    )


def plan_posture(
    access: NodeAccess,
    stored: CheckState,
    names: Sequence[str],
    max_runtime: float | None,
    on_error: Callable[[StateError], None],
) -> PostureRound | None:
    """Return the posture queries that are due on the nodes `names`, or None. Usually that costs only one stat(2).

    It also updates the summaries of earlier scans in `stored.posture`. `max_runtime` is the check's limit in seconds.
    """
    settings = access.settings.posture
    inventory = access.inventory
    started = time.monotonic()
    if not settings.check:  # the scans are switched off, so old results must not count either
        stored.posture.summaries.clear()
        return None
    if stored.path is None:  # the schedule could not be stored
        return None

    try:
        # Take over newer results of `gridtui posture` and of other checks.
        stored.posture.refresh(posture_schedule.get_store_path(find_origin(inventory)), settings.every)
    except StateError as error:
        on_error(error)
    names = [name for name in names if not inventory.nodes[name].ping_only]
    due_names = stored.posture.list_due(names, time.time(), settings.every)
    if not due_names:
        return None
    from ..monitor.posture_scans import PostureRound, open_store

    deadline = None if max_runtime is None else started + max_runtime - _POSTURE_MARGIN
    store = open_store(inventory.nodes, find_origin(inventory), on_error)
    return PostureRound(store, due_names, settings.sudo, deadline)


def _ignore(error: StateError) -> None:
    pass
