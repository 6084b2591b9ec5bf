"""Turns the examinations of one health check into its report. check.py runs the check.

- An examination is what was measured on one node. It is None if the node was not reached in time.
- A verdict is a node's health state, with the reasons for it.
- A problem is confirmed when several runs in a row have seen it. This is called damping.
- The controller is the machine on which gridtui runs. It has a verdict too, named `health.CONTROLLER`.
- A node is blamed on its parent, or on the controller, if their failure explains why it is down.
- A mute is an acknowledgement, a silence, maintenance, or a planned sleep or reboot. It holds back alerts.
  `mutes.names` are the nodes that have any.
- Counters are what an examination keeps for the next run, such as raw readings from which rates are computed.
- `stored.posture` sums up the latest security scan of each node.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from .._base import platform
from ..model import LOGIN_LAYERS, NETWORK_LAYERS, NOTHING, MuteKind, Reach, ReasonPhase, State, Verdict
from ..monitor import health, shortage
from ..monitor.commands import NodeCommands
from ..monitor.health.causes import DownNode, has_own_cause, have_failed_together
from ..monitor.health.evaluation import drop_unmeasured, is_muted
from ..monitor.health.mutes import (
    OUTAGE_KEYS,
    apply_mutes,
    awaits_reboot,
    get_violations,
    is_planned_outage,
    mark_ended,
)
from ..monitor.mutes import MuteStore
from ..monitor.oneshot import Examination
from ..monitor.posture_schedule import PostureDigest
from ..monitor.reboots import list_reboots, take_unreported
from ..monitor.state import copy_metrics, trip_metrics
from .check_state import CheckState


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
    """Evaluate all examinations, and update `stored` for the next run.

    Each node continues from its entry in `states`, or else from the previous run. Without `damp`, the report shows what
    this run has seen, even if that is not confirmed. The stored state and the field `changed` are always damped.

    `parents` must name every node of the inventory. The state of other nodes is dropped, so that the file does not grow
    forever.
    """
    return _ReportBuilder(started, exams, rules, parents, stored, mutes, damp, states).build()


class _ReportBuilder:
    """The steps of one call of `build_report`, which explains the arguments."""

    def __init__(
        self,
        started: float,
        exams: Mapping[str, Examination | None],
        rules: Mapping[str, health.Rules],
        parents: Mapping[str, str | None],
        stored: CheckState,
        mutes: MuteStore | None,
        damp: bool,
        states: Mapping[str, health.HealthState],
    ) -> None:
        self._started = started
        self._exams, self._clock_skew = _correct_clocks(exams)
        self._rules = rules
        self._parents = parents
        self._stored = stored
        self._mutes = mutes
        self._team_outages = mutes.team_outages if mutes else frozenset()
        self._damp = damp
        self._known_states = states

        # Many nodes share one `Rules` object, so each object is converted only once.
        rules_by_id = {id(node_rules): node_rules for node_rules in rules.values()}
        self._undamped_rules_by_id = {key: node_rules.undamped() for key, node_rules in rules_by_id.items()}

        controller_state = stored.states.get(health.CONTROLLER)
        self._previous_controller = controller_state.verdict if controller_state else None

        # `_evaluate_node` fills these, by the node's name.
        self._previous_states: dict[str, health.HealthState] = {}
        self._metrics: dict[str, dict[str, float]] = {}
        self._damped_verdicts: dict[str, Verdict] = {}
        self._undamped_verdicts: dict[str, Verdict] = {}
        """Filled only without `damp`, and only for the nodes for which damping may make a difference."""
        self._locked_out: set[str] = set()
        """The nodes whose login is refused in the last minutes before a scheduled reboot."""
        self._ended_problems: dict[str, dict[str, float]] = {}
        """By node and key, when the acknowledged problems ended that this run finds resolved."""

    def build(self) -> health.CheckReport:
        """Evaluate each node, store the confirmed verdicts, find out what has changed, and return the report."""
        self._forget_removed_nodes()
        previous_verdicts: dict[str, Verdict | None] = {
            name: state.verdict for name, state in self._stored.states.items()
        }
        previous_verdicts[health.CONTROLLER] = self._previous_controller  # its stored state was dropped above

        for name, exam in self._exams.items():
            self._evaluate_node(name, exam)
        confirmed = self._confirm_verdicts()

        # A damped check reports what it has not announced yet. Any other reports what differs from the previous run.
        if self._damp:
            changes = self._announce_changes(confirmed)
        else:
            changes = {
                name: {"changed": health.has_changed(previous_verdicts.get(name), verdict)}
                for name, verdict in confirmed.items()
            }

        # `_undamped_verdicts` is empty in a damped check, and also if damping cannot matter for any node.
        shown = self._list_undamped_verdicts() if self._undamped_verdicts else confirmed
        return self._assemble_report(shown, changes)

    def _forget_removed_nodes(self) -> None:
        """Drop what is stored about nodes that are no longer in the inventory.

        This also drops the controller's state. `_confirm_verdicts` stores a new one if the controller has a problem.
        """
        stored = self._stored
        for name in stored.states.keys() - self._parents.keys():
            del stored.states[name]
            stored.counters.pop(name, None)
        for name in stored.posture.summaries.keys() - self._parents.keys():
            del stored.posture.summaries[name]

    def _evaluate_node(self, name: str, exam: Examination | None) -> None:
        """Compute a node's new health state from its previous state and its examination, and store it."""
        stored = self._stored
        rules = self._rules[name]
        previous = self._known_states.get(name) or stored.states.get(name)
        if previous:
            self._previous_states[name] = previous
            previous, exam = self._drop_dismissed_problems(previous, exam)

        posture = stored.posture.summaries.get(name)
        self._metrics[name] = _collect_metrics(exam, posture)
        observation = _build_observation(exam, self._started, posture, self._metrics[name])
        observation = self._add_planned_reboots(name, observation)

        is_inconclusive = exam is not None and _is_inconclusive(exam.counters or {}, stored.counters.get(name, {}))
        if is_inconclusive and previous:
            # Keep the old state, but not its mute, which may have ended. `_confirm_verdicts` applies the present mutes.
            same_verdict = replace(previous.verdict, maintenance=rules.maintenance, mute=None)
            state = replace(previous, verdict=same_verdict)
        else:
            state = health.evaluate(previous or health.HealthState.blank(name, self._started), observation, rules)
        stored.states[name] = state
        self._damped_verdicts[name] = state.verdict

        # Without `damp`, evaluate the node a second time, with rules that need no confirmation.
        damping_matters = is_inconclusive or bool(state.verdict.reasons)
        if damping_matters and not self._damp:
            # Without an examination, this run has seen nothing of the node, and so does not show its old problems.
            start = previous if previous and exam else health.HealthState.blank(name, self._started)
            undamped_rules = self._undamped_rules_by_id[id(rules)]
            self._undamped_verdicts[name] = health.evaluate(start, observation, undamped_rules).verdict

        if exam and exam.counters:
            stored.counters[name] = exam.counters

    def _add_planned_reboots(self, name: str, observation: health.Observation) -> health.Observation:
        """Return an observation that says what the planned reboots of a node, and of its parents, mean for it."""
        mutes = self._mutes
        if mutes is None or name not in mutes.names:
            return observation
        is_refused = observation.reach.failed in LOGIN_LAYERS
        if is_refused and awaits_reboot(mutes.get_applicable(name), self._started):
            self._locked_out.add(name)
            return replace(observation, is_rebooting=True, keeps_problems=True)
        return replace(observation, is_rebooting=mutes.is_rebooting(name, self._started))

    def _drop_dismissed_problems(
        self, state: health.HealthState, exam: Examination | None
    ) -> tuple[health.HealthState, Examination | None]:
        """Return both arguments without the acknowledged problems that are no longer measured, such as a removed GPU.

        Nothing else would end these problems.
        """
        if not self._mutes:
            return state, exam
        dismissed_keys = self._mutes.find_dismissed(state.verdict)
        if not dismissed_keys:
            return state, exam

        self._stored.dismiss(state.verdict.node, dismissed_keys)
        state = drop_unmeasured(state, dismissed_keys)
        # The counter `commands` remembers the GPUs and file systems that the node had, so remove them there too.
        if exam and exam.counters and "commands" in exam.counters:
            commands = NodeCommands(exam.counters["commands"])
            commands.forget_removed(dismissed_keys)
            exam = replace(exam, counters={**exam.counters, "commands": commands.to_json()})
        return state, exam

    def _confirm_verdicts(self) -> dict[str, Verdict]:
        """Add blame and mutes to the damped verdicts, and store them. Return them, with that of the controller."""
        states = self._stored.states
        verdicts, controller = self._assign_blame(self._damped_verdicts)
        if controller.state is not State.OK:  # a healthy controller has no stored state
            states[health.CONTROLLER] = health.HealthState(controller, self._started)

        mutes = self._mutes
        if mutes is not None and mutes.names:
            for name in mutes.names & verdicts.keys():
                self._record_resolved_problems(name, verdicts[name], mutes)
                verdicts[name] = self._add_mutes(verdicts[name], mutes)

        for name, verdict in verdicts.items():
            # Store blame and mutes too: it is a change when a node stays down after its parent recovers.
            if states[name].verdict is not verdict:
                states[name] = replace(states[name], verdict=verdict)
        return verdicts | {health.CONTROLLER: controller}

    def _add_mutes(self, verdict: Verdict, mutes: MuteStore) -> Verdict:
        exam = self._exams[verdict.node]
        # A slow attempt to connect has its time at the end, but says something about the time since the check's start.
        watched_since = min(self._started, exam.watched_since) if exam else 0.0
        ended = self._ended_problems.get(verdict.node, {})  # the store gets these only after the report
        known = [part for mute in mutes.get_applicable(verdict.node) for part in mark_ended(mute, ended)]
        return apply_mutes(verdict, known, self._started, watched_since, mutes.team_alerts.get(verdict.node, ()))

    def _record_resolved_problems(self, name: str, verdict: Verdict, mutes: MuteStore) -> None:
        """Note the end of the node's acknowledged problems that are over."""
        previous = self._previous_states.get(name)
        if not previous:
            return
        mutes.note_problems(previous.verdict)
        ended = dict.fromkeys(mutes.find_missed_recoveries(previous.verdict, verdict), self._started)
        # These have ended at the previous run. That time lies in the future if the clock has been set back.
        ended |= dict.fromkeys(self._find_twice_absent(previous, verdict, mutes), min(previous.time, self._started))
        self._ended_problems[name] = ended
        self._stored.ended |= {(name, key): when for key, when in ended.items()}

    def _find_twice_absent(self, previous: health.HealthState, verdict: Verdict, mutes: MuteStore) -> set[str]:
        """Return the keys of the acknowledged problems that neither this run nor the previous one has seen."""
        # The previous run says nothing about a problem that may have begun after it, and was then acknowledged.
        acknowledgements = [mute for mute in mutes.get(verdict.node) if mute.kind is MuteKind.ACKNOWLEDGED]
        if any(previous.time < mute.since <= self._started for mute in acknowledgements):
            return set()
        # A problem that was recovering was not seen either, although it was still in the verdict.
        seen_before = [reason for reason in previous.verdict.reasons if reason.phase is not ReasonPhase.RECOVERING]
        absent_before = mutes.find_resolved(replace(previous.verdict, reasons=tuple(seen_before)))
        absent = absent_before & mutes.find_resolved(verdict)

        # An unconfirmed problem may be a new one. But if the watcher still holds the acknowledgement, it is not.
        if not mutes.is_watcher_down and all(mute.is_shared for mute in acknowledgements):
            absent -= {reason.key for reason in verdict.reasons}
        return absent

    def _assign_blame(self, verdicts: Mapping[str, Verdict]) -> tuple[dict[str, Verdict], Verdict]:
        """Return the verdicts of the nodes, in which `blamed` is now set, and the verdict about the controller."""
        nodes_by_fault = self._find_controller_faults(verdicts)
        # The controller's clock is judged by the `clock` threshold of the first node.
        first_rules = next(iter(self._rules.values()), None)
        clock_rule = first_rules.metrics.get("clock") if first_rules is not None else None
        controller = health.evaluate_controller(
            nodes_by_fault, self._clock_skew, clock_rule, self._started, self._previous_controller
        )

        parents = dict(self._parents)
        find_down_node = partial(self._find_down_node, verdicts)
        for name, verdict in verdicts.items():
            if not parents.get(name):
                continue
            if self._has_kept_problem(verdict) or has_own_cause(name, find_down_node):
                parents[name] = None

        # For a node that the controller has cut off and that has no parent, the controller counts as the parent.
        for names in nodes_by_fault.values():
            for name in names:
                if name in parents and not parents[name]:
                    parents[name] = health.CONTROLLER

        with_blame = health.assign_blame({**verdicts, health.CONTROLLER: controller}, parents)
        controller = with_blame.pop(health.CONTROLLER)
        return with_blame, controller

    def _has_kept_problem(self, verdict: Verdict) -> bool:
        """Whether a node that is locked out before a reboot has another problem, which blame would hide."""
        if verdict.node not in self._locked_out:
            return False
        return any(key not in OUTAGE_KEYS for key in get_violations(verdict))

    def _find_down_node(self, verdicts: Mapping[str, Verdict], name: str) -> DownNode | None:
        exam = self._exams.get(name)
        if exam is None or not health.is_down(verdicts[name]):
            return None
        verdict = self._add_mutes(verdicts[name], self._mutes) if self._mutes else verdicts[name]
        onset = self._stored.states[name].reach.onset
        has_team_alert = name in self._team_outages
        return DownNode(exam.node, exam.reach, onset, is_muted(verdict), has_team_alert)

    def _find_controller_faults(self, verdicts: Mapping[str, Verdict]) -> dict[str, list[str]]:
        """Return the faults of this machine that explain why nodes are down, each with those nodes.

        A fault is a lost network route, or else a shortage, such as a full disk.
        """
        planned_outages = self._find_planned_outages(verdicts)

        def get_route(name: str) -> str | None:
            exam = self._exams[name]
            return exam.route if exam else None

        silent = frozenset(name for name, verdict in verdicts.items() if _is_silent(verdict, self._exams[name]))
        # A route is lost if all nodes that we reach over it are silent.
        lost_routes = health.find_lost_routes(silent - planned_outages, names=self._exams, route=get_route)
        lost_routes = {
            route: names for route, names in lost_routes.items() if self._suspects_controller(names, verdicts)
        }
        if lost_routes:
            return lost_routes

        down = [name for name, verdict in verdicts.items() if health.is_down(verdict) and name not in planned_outages]
        # A shortage counts only if it explains the failure of most nodes.
        return shortage.find_shortages(down, nodes=len(verdicts), get_layer=lambda name: verdicts[name].layer)

    def _suspects_controller(self, names: Iterable[str], verdicts: Mapping[str, Verdict]) -> bool:
        """Whether to blame this machine for the nodes of a lost route. Once it is blamed, mutes do not end that."""
        if self._previous_controller and health.is_down(self._previous_controller):
            return True
        mutes = self._mutes
        of_route = [verdicts[name] for name in names]
        return have_failed_together(self._add_mutes(verdict, mutes) if mutes else verdict for verdict in of_route)

    def _find_planned_outages(self, verdicts: Mapping[str, Verdict]) -> set[str]:
        """Return the names of the nodes whose mutes say that they are down on purpose."""
        mutes = self._mutes
        if not mutes:
            return set()
        muted = mutes.names & verdicts.keys()
        return {name for name in muted if is_planned_outage(self._add_mutes(verdicts[name], mutes))}

    def _announce_changes(self, confirmed: Mapping[str, Verdict]) -> dict[str, dict[str, Any]]:
        """Mark the problems as reported. Return, for each node, the fields of `NodeReport` that say what is new."""
        # For each node: whether it has a new problem, and the texts of the problems that have ended, by their keys.
        news = {
            name: self._stored.announce(verdict, self._rules.get(name), measured=self._metrics.get(name, ()))
            for name, verdict in confirmed.items()
        }

        changes = {}
        for name, verdict in confirmed.items():
            if verdict.blamed:  # it is reported together with its cause
                has_new_problem, _ = news[verdict.blamed]
                endings: dict[str, str] = {}
            else:
                has_new_problem, endings = news[name]
            changes[name] = {
                "changed": has_new_problem or bool(endings),
                "ended": tuple(endings.values()),
                "ended_keys": tuple(endings),
            }
        return changes

    def _list_undamped_verdicts(self) -> dict[str, Verdict]:
        """Return the verdicts of this run alone, with blame and mutes, and with that of the controller."""
        verdicts, controller = self._assign_blame(self._damped_verdicts | self._undamped_verdicts)
        if self._mutes:
            verdicts = {name: self._add_mutes(verdict, self._mutes) for name, verdict in verdicts.items()}
        return verdicts | {health.CONTROLLER: controller}

    def _assemble_report(
        self, verdicts: Mapping[str, Verdict], changes: Mapping[str, dict[str, Any]]
    ) -> health.CheckReport:
        """Return the report, and mark its reboots as reported. `changes` has more fields for each `NodeReport`."""
        nodes = tuple(self._build_node_report(name, verdicts[name], changes[name]) for name in self._exams)
        controller = health.NodeReport(verdicts[health.CONTROLLER], **changes[health.CONTROLLER])
        shows_controller = controller.changed or controller.verdict.state is not State.OK

        reboots_of_nodes = ((node.verdict, node.parts.get("reboots", ())) for node in nodes)
        recent_reboots = list_reboots(reboots_of_nodes, self._mutes)
        # `take_unreported` returns the reboots that a record lacks, and adds them to that record.
        not_yet_shown = take_unreported(self._stored.shown_reboots, recent_reboots, self._started)
        if self._damp:
            # Damped checks have a second record. So they announce a reboot even if an undamped check has shown it.
            reboots = take_unreported(self._stored.announced_reboots, recent_reboots, self._started)
        else:
            reboots = not_yet_shown

        return health.CheckReport(
            time=self._started,
            seconds=time.time() - self._started,
            nodes=nodes,
            controller=controller if shows_controller else None,
            reboots=tuple(reboots),
        )

    def _build_node_report(self, name: str, verdict: Verdict, change: Mapping[str, Any]) -> health.NodeReport:
        """Return one node's entry in the report. `change` has the fields that say what is new, such as `changed`."""
        exam = self._exams[name]
        return health.NodeReport(
            verdict,
            exam.reach if exam else None,
            self._metrics[name],
            self._rules[name],
            setup_error=exam.setup_error if exam else None,
            parts=exam.sample.parts if exam and exam.sample else {},
            **change,
        )


def _is_inconclusive(counters: Mapping[str, Any], previous_counters: Mapping[str, Any]) -> bool:
    """Whether Prometheus has no new data about a node, so that this run cannot confirm anything.

    The counter `scrape` identifies Prometheus's latest scrape of the node, and is 0 if there is none. Either the
    previous run saw the same scrape, or this is the first run without one, as after a restart of Prometheus.
    """
    previous_scrape = previous_counters.get("scrape")
    if not previous_scrape:
        return False
    return counters.get("scrape") in (0, previous_scrape)


def _correct_clocks(exams: Mapping[str, Examination | None]) -> tuple[Mapping[str, Examination | None], float]:
    """Make each node's metric `clock`, its offset in seconds, relative to the majority of the nodes.

    Return the corrected examinations, and the seconds by which the controller's clock is behind that majority.
    """
    clocks = {}
    for name, exam in exams.items():
        if exam and exam.sample and not exam.node.local and "clock" in exam.sample.metrics:
            clocks[name] = exam.sample.metrics["clock"]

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
        and verdict.layer in NETWORK_LAYERS
        and exam is not None
        and not exam.trips.received  # the number of replies to our pings
    )


def _build_observation(
    exam: Examination | None, now: float, posture: PostureDigest | None, metrics: Mapping[str, float]
) -> health.Observation:
    """Convert an examination to the input of `health.evaluate`. `posture` sums up the latest security scan."""
    boot_clock = platform.read_boot_clock()
    if exam is None:
        return health.Observation(reach=Reach(now, pending=True), time=now, boot_clock=boot_clock)
    sample = exam.sample or exam.outside_checks
    parts = sample.parts if sample else {}  # the details behind the metrics, such as each file system
    if posture and posture.worse:  # one line for each regression since the scan before
        parts = {**parts, "posture": posture.worse}
    return health.Observation(
        reach=exam.reach,
        metrics=metrics if exam.reach.up or exam.outside_checks else None,
        parts=parts,
        time=now,
        setup=exam.setup_error is not None,  # an error that the user must fix, such as a wrong host key
        boot_clock=boot_clock,
        has_only_outside_checks=exam.outside_checks is not None,
    )


def _collect_metrics(exam: Examination | None, posture: PostureDigest | None) -> dict[str, float]:
    """Return a node's metrics: those of its sample, of its pings, and of its latest security scan (`posture`)."""
    if exam is None:
        return {}
    sample = exam.sample or exam.outside_checks
    sampled_metrics = copy_metrics(sample) if sample else {}
    metrics = sampled_metrics | trip_metrics(exam.trips)

    # Old posture metrics must not hide that a node sends no samples.
    if posture and exam.sample and exam.sample.metrics:
        return {**metrics, **posture.metrics()}
    return metrics
