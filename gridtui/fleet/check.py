"""One health check: examine nodes, evaluate the results, and store state for the next run."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .. import inventory as inventories
from .._base import store, watch_socket
from ..errors import LockedError, NewerFormatError, StateError
from ..model import Layer, PingMethod, Reach, State, Verdict
from ..monitor import health, posture_schedule, shortage
from ..monitor.commands import NodeCommands
from ..monitor.health.evaluation import drop_unmeasured
from ..monitor.health.mutes import is_planned_outage
from ..monitor.health.policies import bind_policies, evaluate_policies
from ..monitor.mutes import MuteStore
from ..monitor.oneshot import Examination
from ..monitor.posture_schedule import PostureDigest, PostureSchedule
from ..monitor.prometheus import PrometheusError, require_fields
from ..monitor.state import copy_metrics, trip_metrics
from .core import FleetCore
from .selection import examine

if TYPE_CHECKING:
    from ..monitor.posture_scans import PostureRound

SCHEMA = 1
_HUNG_LAYERS = (Layer.BANNER, Layer.LOGIN, Layer.SHELL)
_POSTURE_MARGIN = 5.0
"""Posture queries end this many seconds before the time limit, so they cannot make a responsive node UNKNOWN."""


@dataclass(slots=True)
class CheckState:
    """Health states and rate counters carried between runs, as JSON in the state directory."""

    path: Path | None
    states: dict[str, health.HealthState] = field(default_factory=dict)
    counters: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    posture: PostureSchedule = field(default_factory=PostureSchedule)
    ended: dict[tuple[str, str], float] = field(default_factory=dict)
    """When each node's acknowledged problems were resolved, if this run and the previous one agree."""
    previous_warnings: frozenset[str] = frozenset()
    warnings: set[str] = field(default_factory=set)

    @classmethod
    @contextmanager
    def open(
        cls, identity: Sequence[str], on_error: Callable[[StateError], None] | None = None, keep: bool = True
    ) -> Iterator[CheckState]:
        """Lock and load the state, and save it on a clean exit. Raises LockedError.

        `identity` is the inventory and selection. Storage errors go to `on_error` and the check continues. Without `keep`, the state is
        only read and not locked.
        """
        on_error = on_error or _ignore
        with ExitStack() as stack:
            try:
                stored = cls(path := cls.locate(identity))
                if keep:
                    stack.enter_context(store.lock(path.stem))
            except LockedError:
                raise
            except StateError as error:
                on_error(error)
                yield cls(None)
                return
            try:
                stored.read()
            except NewerFormatError as error:
                on_error(error)
                keep = False
            except StateError as error:
                on_error(error)
            yield stored
            if not keep:
                return
            try:
                stored.write()
            except StateError as error:
                on_error(error)

    @staticmethod
    def locate(identity: Sequence[str]) -> Path:
        """Raises StateError."""
        digest = hashlib.sha256("\0".join(identity).encode("utf-8", "surrogateescape")).hexdigest()
        return store.ensure_state_dir() / f"check-{digest[:16]}.json"

    def begin_run(self) -> None:
        """Prepare a state that stays in memory for its next run."""
        self.previous_warnings, self.warnings, self.ended = frozenset(self.warnings), set(), {}

    def list_hung(self) -> Collection[str]:
        """Return the nodes that last failed after the TCP handshake; they may be slow again."""
        return {name for name, previous in self.states.items() if previous.verdict.layer in _HUNG_LAYERS}

    def is_new(self, warning: str) -> bool:
        """Record a warning, and return whether it is new since the previous run."""
        new = warning not in self.previous_warnings | self.warnings
        self.warnings.add(warning)
        return new

    def read(self) -> None:
        assert self.path is not None
        document = store.read_json(self.path)
        if not isinstance(document, dict) or document.get("schema") != SCHEMA:
            return
        nodes = document.get("nodes")
        warned = document.get("warnings")
        self.previous_warnings = frozenset(map(str, warned)) if isinstance(warned, list) else frozenset()
        stamp = document.get("posture")
        self.posture.stamp = stamp if isinstance(stamp, int) else 0
        self.posture.read(nodes if isinstance(nodes, dict) else {})
        for name, entry in nodes.items() if isinstance(nodes, dict) else ():
            if isinstance(entry, dict):
                self.states[name] = health.HealthState.from_json(name, entry.get("memory"))
                if isinstance(entry.get("counters"), dict):
                    self.counters[name] = entry["counters"]

    def write(self) -> None:
        assert self.path is not None
        nodes = {
            name: {"memory": previous.to_json(), "counters": self.counters.get(name)}
            for name, previous in self.states.items()
        }
        for name, summary in self.posture.summaries.items():
            if name in nodes:
                nodes[name]["posture"] = summary.to_json()
        document = {
            "schema": SCHEMA,
            "time": time.time(),
            "posture": self.posture.stamp,
            "warnings": sorted(self.warnings),
            "nodes": nodes,
        }
        store.write_json(self.path, document)


async def run_check(
    fleet: FleetCore,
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
    """Implement `Fleet.check`."""
    inventory, on_error = fleet.inventory, on_error or _ignore
    outage = fleet.prometheus.discovery_error if fleet.prometheus else None
    names = [] if outage else fleet.candidates(inventories.combine_selections(where, exclude, inventory))
    rules = health.rules_by_node((inventory.nodes[name] for name in names), fleet.settings, warn, crit)
    bind_policies(fleet.settings, inventory)  # fail before any node is contacted
    if fleet.prometheus:
        require_fields(name for name, limit in (*warn.items(), *crit.items()) if limit is not None)
    started = time.time()
    with CheckState.open(identify_check(fleet, where, exclude), on_error, keep) as stored:
        if not keep:
            await _adopt_history(fleet, stored, bool(where or exclude))
        for text in fleet.warnings:
            if on_warning and stored.is_new(text):
                on_warning(text)
        if outage:
            stored.warnings |= stored.previous_warnings
            return _report_outage(started, outage, names, stored)
        posture = plan_posture(fleet, stored, names, max_runtime, on_error) if keep and not fleet.prometheus else None
        also, last = posture.build_queries() if posture else {}, stored.list_hung()
        # Hold back connection notices: cron must not mail those that are old or already in the report.
        notes: list[tuple[str, str]] = []
        try:
            exams = await examine(
                fleet,
                where,
                exclude,
                counters=stored.counters,
                max_runtime=max_runtime,
                on_result=on_result,
                also=also,
                last=last,
                rules=rules,
                on_notice=None if fleet.monitor else lambda node, text: notes.append((node, text)),
            )
        except PrometheusError as error:
            return _report_outage(started, error, names, stored)
        reported = {exam.reach.error for exam in exams.values() if exam}
        for node, text in notes:
            if fleet.note and text not in reported and stored.is_new(text):
                fleet.note(node, text)
        if posture:
            replies = {name: exam.also for name, exam in exams.items() if exam}
            try:
                await posture.store_replies(replies, stored.posture, started, fleet.settings.posture.every)
            except (StateError, LockedError) as error:
                on_error(StateError(str(error)))
        end_acks = keep and not warn and not crit
        return conclude_check(fleet, started, exams, rules, stored, damp, end_acks, on_error, on_warning)


async def _adopt_history(fleet: FleetCore, stored: CheckState, is_partial: bool) -> None:
    """Let `alerts` and `ack` see the problems that only their history shows, as the check of all nodes or the monitor knows it."""
    if is_partial:
        with CheckState.open(identify_check(fleet, "", ""), keep=False) as whole:
            for name, state in whole.states.items():
                if name not in stored.states or stored.states[name].time < state.time:
                    stored.states[name], stored.counters[name] = state, whole.counters.get(name, {})

    def ask_monitor() -> Any:
        name = watch_socket.identify(map(str, fleet.inventory.sources))
        with suppress(OSError, ValueError, EOFError), closing(watch_socket.open_socket(name)) as end:
            end.sendall(watch_socket.encode(("history", watch_socket.get_build(), None)))
            return watch_socket.receive(end)

    if fleet.settings.monitor.attach and isinstance(reply := await asyncio.to_thread(ask_monitor), dict):
        for name, (document, commands) in reply.items():
            stored.states[name], stored.counters[name] = (
                health.HealthState.from_json(name, document),
                {"commands": commands},
            )


async def read_history(fleet: FleetCore) -> dict[str, Any]:
    """Return `NodeCommands.to_json` by node, from the monitor or else from the check of all nodes."""
    with CheckState.open(identify_check(fleet, "", ""), keep=False) as stored:
        await _adopt_history(fleet, stored, False)
        return {
            name: found
            for name, counter in stored.counters.items()
            if isinstance(found := counter.get("commands"), dict)
        }


def identify_check(fleet: FleetCore, where: str, exclude: str) -> list[str]:
    sources = [str(source.resolve()) for source in fleet.inventory.sources]
    return [*sources, where, exclude, *(fleet.prometheus.identity if fleet.prometheus else ())]


def conclude_check(
    fleet: FleetCore,
    started: float,
    exams: Mapping[str, Examination | None],
    rules: Mapping[str, health.Rules],
    stored: CheckState,
    damp: bool,
    end_acks: bool,
    on_error: Callable[[StateError], None],
    on_warning: Callable[[str], None] | None,
) -> health.CheckReport:
    """Build the report, with mutes and policies."""
    inventory, mutes = fleet.inventory, fleet.alerts.store
    mutes.refresh()
    parents = {name: node.parent for name, node in inventory.nodes.items()}
    report = build_report(started, exams, rules, parents, stored, mutes, damp)
    try:
        if stored.ended and end_acks:
            mutes.end(stored.ended)
        if reboots := mutes.find_reboots((exam.sample for exam in exams.values() if exam and exam.sample), started):
            mutes.add(reboots)
    except StateError as error:
        mutes.error = error
    if mutes.error:
        on_error(mutes.error)
    members, warnings = bind_policies(fleet.settings, inventory)
    unwatched: dict[str, list[str]] = {}
    for name, exam in exams.items():
        for text in exam.sample.parts.get("unwatched", ()) if exam and exam.sample else ():
            unwatched.setdefault(text, []).append(name)
    warnings += [f"{inventories.fold(names)}: {text}" for text, names in unwatched.items()]
    if fleet.prometheus and any(other.checks for other in rules.values()):
        warnings.append("gridtui_checks do not run with Prometheus as the source")
    for text in warnings:
        if on_warning and stored.is_new(text):
            on_warning(text)
    policies = evaluate_policies(members, {node.name: node.verdict for node in report.nodes}) if members else ()
    return replace(report, left_out=inventory.left_out, policies=tuple(policies))


def _report_outage(
    started: float, error: PrometheusError, names: Sequence[str], stored: CheckState
) -> health.CheckReport:
    """Raise one alert. The stored states of the nodes stay, so their alerts are not repeated afterwards."""
    before = previous.verdict if (previous := stored.states.get(health.CONTROLLER)) else None
    controller = health.evaluate_controller({}, 0, None, started, before, [str(error)])
    stored.states[health.CONTROLLER] = health.HealthState(controller, started)
    reach = Reach(started, None, "no data", PingMethod.NONE, pending=True)
    nodes = (Verdict(name, State.UNKNOWN, controller.since, blamed=health.CONTROLLER) for name in names)
    return health.CheckReport(
        started,
        time.time() - started,
        tuple(health.NodeReport(verdict, reach) for verdict in nodes),
        health.NodeReport(controller, changed=health.has_changed(before, controller)),
    )


def plan_posture(
    fleet: FleetCore,
    stored: CheckState,
    names: Sequence[str],
    max_runtime: float | None,
    on_error: Callable[[StateError], None],
) -> PostureRound | None:
    """Plan the posture queries of this check. Returns None if none is due, which costs one stat(2)."""
    settings, inventory, started = fleet.settings.posture, fleet.inventory, time.monotonic()
    if not settings.check:
        stored.posture.summaries.clear()
        return None
    if stored.path is None:
        return None
    try:
        stored.posture.refresh(posture_schedule.get_store_path(inventory.sources), settings.every)
    except StateError as error:
        on_error(error)
    names = [name for name in names if not inventory.nodes[name].ping_only]
    due_names = stored.posture.list_due(names, time.time(), settings.every)
    if not due_names:
        return None
    from ..monitor.posture_scans import PostureRound, open_store

    until = None if max_runtime is None else started + max_runtime - _POSTURE_MARGIN
    return PostureRound(open_store(inventory.nodes, inventory.sources, on_error), due_names, settings.sudo, until)


def build_report(
    started: float,
    exams: Mapping[str, Examination | None],
    rules: Mapping[str, health.Rules],
    parents: Mapping[str, str | None],
    stored: CheckState,
    mutes: MuteStore | None = None,
    damp: bool = True,
) -> health.CheckReport:
    """Evaluate all examinations and update `stored` for the next run.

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
        lost = lost or shortage.find_shortages(down, len(verdicts))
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
    for name, exam in exams.items():
        previous = stored.states.get(name)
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
        stored.states[name], verdicts[name] = after, after.verdict
        if (held or after.verdict.reasons) and not damp:  # without reasons, debouncing made no difference
            start = previous if previous and exam else health.HealthState.blank(name, started)
            immediate[name] = health.evaluate(start, observation, undamped[id(rules[name])]).verdict
        if exam and exam.counters:
            stored.counters[name] = exam.counters
    blamed = blame(verdicts)
    controller = blamed.pop(health.CONTROLLER)
    if controller.state is not State.OK:
        stored.states[health.CONTROLLER] = health.HealthState(controller, started)
    controller_changed = health.has_changed(controller_before, controller)
    if mutes is not None and mutes.names:
        for name in mutes.names & blamed.keys():
            if was := before[name]:
                for key in mutes.find_resolved(was) & mutes.find_resolved(blamed[name]):
                    stored.ended[name, key] = times[name]
            blamed[name] = mutes.apply(blamed[name], started)
    for name, verdict in blamed.items():
        # Store blame and mutes too: it is a change when a node stays down after its parent recovers.
        if stored.states[name].verdict is not verdict:
            stored.states[name] = replace(stored.states[name], verdict=verdict)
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
            health.has_changed(before[name], blamed[name]),
            exam.setup_error if exam else None,
            exam.sample.parts if exam and exam.sample else {},
        )
        for name, exam in exams.items()
    )
    controller_report = (
        health.NodeReport(controller, changed=controller_changed)
        if controller_changed or controller.state is not State.OK
        else None
    )
    return health.CheckReport(started, time.time() - started, nodes, controller_report)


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
        if (exam := exams[name]) and exam.sample:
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
    if exam is None:
        return health.Observation(reach=Reach(now, pending=True), time=now)
    parts = exam.sample.parts if exam.sample else {}
    if summary and summary.worse:
        parts = {**parts, "posture": summary.worse}
    return health.Observation(
        exam.reach, metrics if exam.reach.up else None, parts, now, setup=exam.setup_error is not None
    )


def _collect_metrics(exam: Examination | None, summary: PostureDigest | None) -> dict[str, float]:
    if exam is None:
        return {}
    found = (copy_metrics(exam.sample) if exam.sample else {}) | trip_metrics(exam.trips)
    # Old posture metrics must not hide that a node sends no samples.
    return {**found, **summary.metrics()} if summary and exam.sample and exam.sample.metrics else found


def _ignore(error: StateError) -> None:
    pass
