"""One health check: examine nodes, evaluate the results, and store state for the next run."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from .._base import platform
from ..errors import LockedError, StateError
from ..inventory.identity import find_origin, list_node_names
from ..model import NOTHING, Layer, PingMethod, Reach, State, Verdict, clean, split_key
from ..monitor import health, posture_schedule, shortage
from ..monitor.commands import NodeCommands
from ..monitor.health.evaluation import drop_unmeasured
from ..monitor.health.mutes import is_planned_outage
from ..monitor.health.policies import bind_policies, evaluate_policies
from ..monitor.memory import FleetMemory, NodeMemory, describe_controller
from ..monitor.mutes import MuteStore
from ..monitor.oneshot import Examination
from ..monitor.posture_schedule import PostureDigest
from ..monitor.prometheus import PrometheusError, require_fields
from ..monitor.reboots import list_reboots, take_unreported
from ..monitor.rejections import LoginBackoff
from ..monitor.state import copy_metrics, trip_metrics
from ..nodes.access import NodeAccess
from ..nodes.live import LiveState
from ..nodes.selector import NodeSelector
from .check_state import CheckState

if TYPE_CHECKING:
    from ..monitor.posture_scans import PostureRound

_POSTURE_MARGIN = 5.0
"""Posture queries end this many seconds before the time limit, so they cannot make a responsive node UNKNOWN."""


async def run_check(
    access: NodeAccess,
    live: LiveState,
    selector: NodeSelector,
    where: str,
    exclude: str,
    warn: Mapping[str, health.Range | None],
    crit: Mapping[str, health.Range | None],
    max_runtime: float | None,
    on_result: Callable[[Examination], None] | None,
    on_error: Callable[[StateError], None] | None,
    on_warning: Callable[[str], None] | None,
    keep: bool,
    damp: bool,
) -> health.CheckReport:
    """Implement `Queries.check`."""
    inventory = access.inventory
    storage_errors = _StorageErrors(on_error or _ignore)
    on_error = storage_errors
    outage = access.prometheus.discovery_error if access.prometheus else None
    names = [] if outage else selector.candidates(inventories.combine_selections(where, exclude, inventory))
    rules = health.rules_by_node((inventory.nodes[name] for name in names), access.settings, warn, crit)
    bind_policies(access.settings, inventory)  # fail before any node is contacted
    if access.prometheus:
        require_fields(name for name, limit in (*warn.items(), *crit.items()) if limit is not None)
    started = time.time()
    with CheckState.open(access.identify_check(where, exclude), on_error, keep) as stored:
        if damp:
            storage_errors.is_new = stored.is_new  # cron would mail them every minute
        nodes = [inventory.nodes[name] for name in names]
        memory = FleetMemory(access.identify_check(), on_error)
        memory.load()
        if damp and keep and not memory.can_be_kept():
            # No later run will confirm a problem, or know that an announced or acknowledged one had ended.
            rules = {name: of_node.undamped() for name, of_node in rules.items()}
            stored.announced.clear()
            live.alerts.store.ignore_acknowledgements()
        known = {node.name: recalled for node in nodes if (recalled := memory.recall(node))}
        stored.counters |= {name: recalled.counters for name, recalled in known.items()}
        backoff = LoginBackoff(access.settings.ssh, keep and damp and access.ask is None, on_error)
        for text in access.warnings:
            if on_warning and stored.is_new(text):
                on_warning(text)
        if outage:
            stored.warnings |= stored.previous_warnings
            return _report_outage(started, outage, names, stored, damp)
        posture = (
            None if access.prometheus else plan_posture(access, stored, names if keep else (), max_runtime, on_error)
        )
        also = posture.build_queries() if posture else {}
        last = stored.list_hung()
        # Hold back connection notices: cron must not mail those that are old or already in the report.
        notes: list[tuple[str, str]] = []
        try:
            exams = await selector.examine(
                where,
                exclude,
                counters=stored.counters,
                max_runtime=max_runtime,
                on_result=on_result,
                also=also,
                last=last,
                rules=rules,
                on_notice=None if live.monitor else lambda node, text: notes.append((node, text)),
                _rejected=backoff.list_paused(nodes),
            )
        except PrometheusError as error:
            return _report_outage(started, error, names, stored, damp)
        reported = {exam.reach.error for exam in exams.values() if exam}
        for node, text in notes:
            if access.note and text not in reported and stored.is_new(text):
                access.note(node, text)
        if posture:
            replies = {name: exam.also for name, exam in exams.items() if exam}
            try:
                await posture.store_replies(replies, stored.posture, started, access.settings.posture.every)
            except (StateError, LockedError) as error:
                on_error(StateError(str(error)))
        states = {name: recalled.health for name, recalled in known.items()}
        own = {split_key(key)[0] for key in (*warn, *crit)}
        controller = stored.states.get(health.CONTROLLER)
        mutes = live.alerts.store
        report = conclude_check(
            access, mutes, started, exams, rules, stored, states, own, damp, keep, on_error, on_warning
        )
        if keep:
            shared = stored
            if own:  # the memory gets the verdicts without these thresholds
                shared = CheckState(None, counters=stored.counters, posture=stored.posture)
                usual = health.rules_by_node(nodes, access.settings)
                build_report(started, exams, usual, _list_parents(access), shared, mutes, states=states)
            backoff.record(exams.values())
            await asyncio.to_thread(_remember, access, memory, shared, report, controller, on_error)
        return report


class _StorageErrors:
    """Passes on one error for each cause, because a full disk fails every file of a check."""

    def __init__(self, on_error: Callable[[StateError], None]) -> None:
        self._on_error = on_error
        self._causes: set[str] = set()
        self.is_new: Callable[[str], bool] = lambda cause: True
        """Whether the previous run has not reported a cause."""

    def __call__(self, error: StateError) -> None:
        cause = clean(error.hint or error.message)
        if cause not in self._causes:
            self._causes.add(cause)
            if self.is_new(cause):
                self._on_error(error)


def _remember(
    access: NodeAccess,
    memory: FleetMemory,
    stored: CheckState,
    report: health.CheckReport,
    controller: health.HealthState | None,
    on_error: Callable[[StateError], None],
) -> None:
    """Store the confirmed states in the memory, and their changes and the metrics in the history. `controller` is its previous state."""
    observed = {}
    is_partial = len(report.nodes) < len(access.nodes)
    for name in (node.name for node in report.nodes):
        state = stored.states[name]
        old = memory.recall(access.nodes[name])
        if is_partial and old and state.verdict.layer and not state.verdict.blamed:  # the cause may not be selected
            state = replace(state, verdict=replace(state.verdict, blamed=old.health.verdict.blamed))
        observed[name] = NodeMemory(state, stored.counters.get(name, {}))
    events = memory.save(access.nodes, observed)
    if events is None or not access.settings.history.on:
        return
    from ..monitor.recorder import checks

    after = stored.states.get(health.CONTROLLER) or health.HealthState(
        Verdict(health.CONTROLLER, State.OK, report.time)
    )
    if health.has_changed(controller.verdict if controller else None, after.verdict):
        events.append(describe_controller(after.verdict, report.time))
    confirmed = tuple(replace(node, verdict=observed[node.name].health.verdict) for node in report.nodes)
    try:
        path = access.locate_recording()
        checks.record_check(path, access.settings.history, access.inventory, replace(report, nodes=confirmed), events)
    except StateError as error:
        on_error(error)


async def read_history(access: NodeAccess) -> dict[str, Any]:
    """Return the remembered `NodeCommands.to_json` by node."""
    memory = FleetMemory(access.identify_check(), _ignore)
    await asyncio.to_thread(memory.load)
    return {
        name: commands
        for name, node in access.nodes.items()
        if (known := memory.recall(node)) and isinstance(commands := known.counters.get("commands"), dict)
    }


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
    """Build the report, with mutes and policies. `states` are the last known; `own_metrics` have thresholds of this check."""
    inventory = access.inventory
    mutes.refresh()
    stored.has_thresholds = bool(own_metrics)
    if own_metrics:
        states = {name: stored.apply_thresholds(state, own_metrics) for name, state in states.items()}
    absent = stored.announced.keys() - inventory.nodes.keys() - {health.CONTROLLER}
    if absent:
        for gone in absent - list_node_names(inventory):
            del stored.announced[gone]
    report = build_report(started, exams, rules, _list_parents(access), stored, mutes, damp, states)
    try:
        if stored.ended and keep and not own_metrics:
            mutes.end(stored.ended)
        reboots = mutes.find_reboots((exam.sample for exam in exams.values() if exam and exam.sample), started)
        if reboots:
            mutes.add(reboots)
    except StateError as error:
        mutes.error = error
    if mutes.error:
        on_error(mutes.error)
    members, warnings = bind_policies(access.settings, inventory)
    if access.prometheus and any(other.checks for other in rules.values()):
        warnings.append("gridtui_checks do not run with Prometheus as the source")
    for text in warnings:
        if on_warning and stored.is_new(text):
            on_warning(text)
    policies = evaluate_policies(members, {node.name: node.verdict for node in report.nodes}) if members else ()
    return replace(report, left_out=inventory.left_out, policies=tuple(policies))


def _report_outage(
    started: float, error: PrometheusError, names: Sequence[str], stored: CheckState, damp: bool
) -> health.CheckReport:
    """Raise one alert. The stored states of the nodes stay, so their alerts are not repeated afterwards."""
    previous = stored.states.get(health.CONTROLLER)
    before = previous.verdict if previous else None
    controller = health.evaluate_controller({}, 0, None, started, before, [str(error)])
    stored.states[health.CONTROLLER] = health.HealthState(controller, started)
    reach = Reach(started, None, "no data", PingMethod.NONE, pending=True)
    nodes = (Verdict(name, State.UNKNOWN, controller.since, blamed=health.CONTROLLER) for name in names)
    return health.CheckReport(
        started,
        time.time() - started,
        tuple(health.NodeReport(verdict, reach) for verdict in nodes),
        health.NodeReport(
            controller, changed=stored.announce(controller)[0] if damp else health.has_changed(before, controller)
        ),
    )


def plan_posture(
    access: NodeAccess,
    stored: CheckState,
    names: Sequence[str],
    max_runtime: float | None,
    on_error: Callable[[StateError], None],
) -> PostureRound | None:
    """Plan the posture queries of this check. Returns None if none is due, which costs one stat(2)."""
    settings = access.settings.posture
    inventory = access.inventory
    started = time.monotonic()
    if not settings.check:
        stored.posture.summaries.clear()
        return None
    if stored.path is None:
        return None
    try:
        stored.posture.refresh(posture_schedule.get_store_path(find_origin(inventory)), settings.every)
    except StateError as error:
        on_error(error)
    names = [name for name in names if not inventory.nodes[name].ping_only]
    due_names = stored.posture.list_due(names, time.time(), settings.every)
    if not due_names:
        return None
    from ..monitor.posture_scans import PostureRound, open_store

    until = None if max_runtime is None else started + max_runtime - _POSTURE_MARGIN
    return PostureRound(open_store(inventory.nodes, find_origin(inventory), on_error), due_names, settings.sudo, until)


def build_report(
    started: float,
    exams: Mapping[str, Examination | None],
    rules: Mapping[str, health.Rules],
    parents: Mapping[str, str | None],
    stored: CheckState,
    mutes: MuteStore | None = None,
    damp: bool = True,
    states: Mapping[str, health.HealthState] = NOTHING,
) -> health.CheckReport:
    """Evaluate all examinations and update `stored` for the next run. Nodes continue from `states`, else from the previous run.

    Without `damp` the report shows only this run; the stored state and `changed` are always debounced. `parents` must name every node of
    the inventory: the state of other nodes is dropped, so the file does not grow forever.
    """
    controller_state = stored.states.get(health.CONTROLLER)
    controller_before = controller_state.verdict if controller_state else None
    for gone in stored.states.keys() - parents.keys():
        del stored.states[gone]
        stored.counters.pop(gone, None)
    for gone in stored.posture.summaries.keys() - parents.keys():
        del stored.posture.summaries[gone]
    exams, skew = _correct_clocks(exams)

    def blame(verdicts: Mapping[str, Verdict]) -> dict[str, Verdict]:
        """Add the controller's verdict and assign root causes."""
        muted = mutes.names & verdicts.keys() if mutes else ()
        planned = {name for name in muted if mutes and is_planned_outage(mutes.apply(verdicts[name], started))}
        silent = frozenset(name for name, verdict in verdicts.items() if _is_silent(verdict, exams[name])) - planned
        lost = health.find_lost_routes(silent, exams, lambda name: exam.route if (exam := exams[name]) else None)
        down = [name for name, verdict in verdicts.items() if health.is_down(verdict) and name not in planned]
        lost = lost or shortage.find_shortages(down, len(verdicts), lambda name: verdicts[name].layer)
        clock = next((of_node.metrics.get("clock") for of_node in rules.values()), None)
        behind = {name: health.CONTROLLER for names in lost.values() for name in names}
        controller = health.evaluate_controller(lost, skew, clock, started, controller_before)
        above = {name: parent or behind.get(name) for name, parent in parents.items()}
        return health.assign_blame({**verdicts, health.CONTROLLER: controller}, above)

    undamped = {id(shared): shared.undamped() for shared in {id(other): other for other in rules.values()}.values()}
    verdicts: dict[str, Verdict] = {}
    immediate: dict[str, Verdict] = {}
    before: dict[str, Verdict | None] = {}
    times: dict[str, float] = {}
    metrics: dict[str, dict[str, float]] = {}
    last_run = {name: state.verdict for name, state in stored.states.items()} | {health.CONTROLLER: controller_before}
    for name, exam in exams.items():
        previous = states.get(name) or stored.states.get(name)
        before[name], times[name] = (previous.verdict, previous.time) if previous else (None, 0.0)
        if previous and mutes and (dismissed := mutes.find_dismissed(previous.verdict)):
            previous = drop_unmeasured(previous, dismissed)
            if exam and exam.counters and "commands" in exam.counters:
                commands = NodeCommands(exam.counters["commands"])
                commands.forget_gpus(dismissed)
                exam = replace(exam, counters={**exam.counters, "commands": commands.to_json()})
        summary = stored.posture.summaries.get(name)
        metrics[name] = _collect_metrics(exam, summary)
        observation = _build_observation(exam, started, summary, metrics[name])
        held = exam and _is_inconclusive(exam.counters or {}, stored.counters.get(name, {}))
        if held and previous:
            after = replace(previous, verdict=replace(previous.verdict, maintenance=rules[name].maintenance, mute=None))
        else:
            after = health.evaluate(previous or health.HealthState.blank(name, started), observation, rules[name])
        stored.states[name] = after
        verdicts[name] = after.verdict
        if (held or after.verdict.reasons) and not damp:  # without reasons, debouncing made no difference
            start = previous if previous and exam else health.HealthState.blank(name, started)
            immediate[name] = health.evaluate(start, observation, undamped[id(rules[name])]).verdict
        if exam and exam.counters:
            stored.counters[name] = exam.counters
    blamed = blame(verdicts)
    controller = blamed.pop(health.CONTROLLER)
    if controller.state is not State.OK:
        stored.states[health.CONTROLLER] = health.HealthState(controller, started)
    if mutes is not None and mutes.names:
        for name in mutes.names & blamed.keys():
            was = before[name]
            if was:
                for key in mutes.find_resolved(was) & mutes.find_resolved(blamed[name]):
                    stored.ended[name, key] = min(times[name], started)  # the clock may have been set back
            blamed[name] = mutes.apply(blamed[name], started)
    for name, verdict in blamed.items():
        # Store blame and mutes too: it is a change when a node stays down after its parent recovers.
        if stored.states[name].verdict is not verdict:
            stored.states[name] = replace(stored.states[name], verdict=verdict)
    confirmed = blamed | {health.CONTROLLER: controller}
    news = {name: stored.announce(verdict, rules.get(name)) for name, verdict in confirmed.items()} if damp else {}

    def describe_change(name: str) -> dict[str, Any]:
        if not damp:
            return {"changed": health.has_changed(last_run.get(name), confirmed[name])}
        has_news, ended = news[confirmed[name].blamed or name]
        ended = {} if confirmed[name].blamed else ended
        return {"changed": has_news or bool(ended), "ended": tuple(ended.values()), "ended_keys": tuple(ended)}

    if immediate:
        shown = blame(verdicts | immediate)
        controller = shown.pop(health.CONTROLLER)
        shown = {name: mutes.apply(verdict, started) if mutes else verdict for name, verdict in shown.items()}
    else:
        shown = blamed
    nodes = tuple(
        health.NodeReport(
            shown[name],
            exam.reach if exam else None,
            metrics[name],
            rules[name],
            setup_error=exam.setup_error if exam else None,
            parts=exam.sample.parts if exam and exam.sample else {},
            **describe_change(name),
        )
        for name, exam in exams.items()
    )
    here = health.NodeReport(controller, **describe_change(health.CONTROLLER))
    recent = list_reboots(((node.verdict, node.parts.get("reboots", ())) for node in nodes), mutes)
    reboots = take_unreported(stored.shown_reboots, recent, started)
    return health.CheckReport(
        started,
        time.time() - started,
        nodes,
        here if here.changed or controller.state is not State.OK else None,
        reboots=tuple(take_unreported(stored.announced_reboots, recent, started) if damp else reboots),
    )


def _is_inconclusive(counters: Mapping[str, Any], before: Mapping[str, Any]) -> bool:
    """Whether the previous run saw the same scrape, or this is the first run without one, as after a restart of Prometheus."""
    return bool(before.get("scrape")) and counters.get("scrape") in (0, before["scrape"])


def _correct_clocks(exams: Mapping[str, Examination | None]) -> tuple[Mapping[str, Examination | None], float]:
    """Make clock offsets relative to the majority of nodes. Also returns how far the controller is behind them."""
    clocks = {
        name: exam.sample.metrics["clock"]
        for name, exam in exams.items()
        if exam and exam.sample and not exam.node.local and "clock" in exam.sample.metrics
    }
    skew = health.estimate_skew(clocks.values())
    if not skew:
        return exams, skew
    corrected = dict(exams)
    for name, clock in clocks.items():
        exam = exams[name]
        if exam and exam.sample:
            metrics = {**exam.sample.metrics, "clock": clock - skew}
            corrected[name] = replace(exam, sample=replace(exam.sample, metrics=metrics))
    return corrected, skew


def _is_silent(verdict: Verdict, exam: Examination | None) -> bool:
    """Whether the node is down and answered neither ping nor TCP."""
    return (
        health.is_down(verdict)
        and verdict.layer in (Layer.ICMP, Layer.TCP)
        and exam is not None
        and not exam.trips.received
    )


def _build_observation(
    exam: Examination | None, now: float, summary: PostureDigest | None, metrics: Mapping[str, float]
) -> health.Observation:
    boot_clock = platform.read_boot_clock()
    if exam is None:
        return health.Observation(reach=Reach(now, pending=True), time=now, boot_clock=boot_clock)
    parts = exam.sample.parts if exam.sample else {}
    if summary and summary.worse:
        parts = {**parts, "posture": summary.worse}
    return health.Observation(
        exam.reach,
        metrics if exam.reach.up else None,
        parts,
        now,
        setup=exam.setup_error is not None,
        boot_clock=boot_clock,
    )


def _collect_metrics(exam: Examination | None, summary: PostureDigest | None) -> dict[str, float]:
    if exam is None:
        return {}
    metrics = (copy_metrics(exam.sample) if exam.sample else {}) | trip_metrics(exam.trips)
    # Old posture metrics must not hide that a node sends no samples.
    return {**metrics, **summary.metrics()} if summary and exam.sample and exam.sample.metrics else metrics


def _ignore(error: StateError) -> None:
    pass
