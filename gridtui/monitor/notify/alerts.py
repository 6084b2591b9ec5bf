"""Decide what to announce, by tracking problems from one observation to the next. No I/O.

An observation is a check, or one look of a running monitor. Its result is `Findings`. `known` holds the problems of one
inventory that are being tracked. Each stays there from its first observation until its end has been announced.
A problem's subject is a node, a policy (a rule about a group of nodes), or the controller, which is this machine.
A problem is muted if it is acknowledged or silenced, or if its node is in maintenance.
A verdict is a node's state, with a reason for each problem. The rule `REACH` fails if a node is down. Such a node is
blamed on the gateway or controller whose failure explains that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from ...inventory import fold
from ...model import Reason, ReasonPhase, State, Verdict, clean, join_key, split_key
from ..health import CONTROLLER
from ..health.causes import is_observed
from ..health.messages import is_recovering
from ..health.policies import PolicyResult, find_covered
from ..health.relapses import must_delay_recovery
from ..health.rules import NO_LONGER_MEASURED, REACH, Rules, explain_unrepaired_end
from ..reboots import Reboot

# The rules of gridtui's own problems.
STORAGE = "state directory"
INVENTORY = "inventory file"

Key = tuple[str, str]
"""Identifies a problem: its subject, and a `Reason.key`, which is a rule and perhaps an object, like `disk:/home`."""


@dataclass(slots=True)
class Problem:
    """One rule that one subject violates, and what has been announced about that. Times of 0 mean "never"."""

    subject: str
    rule: str
    state: State
    text: str
    since: float
    muted: bool = False
    behind: int = 0
    """The number of nodes that are unreachable as a result."""
    pending: bool = True
    """Whether the current state still has to be announced."""
    announced: float = 0.0
    """When the current state was announced, or an earlier one if it is pending."""
    escalated: bool = False
    """Whether it was also sent to the escalation services."""
    resolved: float = 0.0
    """When it ended. It is forgotten once that has been announced."""
    object: str = ""
    """The part of the node that it concerns, such as a mount point; or ''."""
    known_critical: bool = False
    """Whether the last message called it CRITICAL."""
    earlier: int = 0
    """How often it ended and returned since the last message."""
    earlier_seconds: float = 0.0
    """How long those earlier occurrences lasted in total."""
    closed: str = ""
    """If its end is not a recovery, the reason: `no longer measured`, for example. Otherwise ''."""

    @property
    def key(self) -> Key:
        return self.subject, join_key(self.rule, self.object)


@dataclass(frozen=True, slots=True)
class Findings:
    """The result of one observation: the problems at that moment."""

    problems: Mapping[Key, Problem]
    is_fine: Callable[[Key], bool]
    """Tells whether a rule was seen to hold. A problem that is missing from `problems` has ended only then."""
    explained: frozenset[str] = frozenset()
    """The nodes whose failure is blamed on another node."""
    doubtful: frozenset[Key] = frozenset()
    """Problems that the latest observation did not show. They continue, but cause no message."""
    reboots: Sequence[Reboot] = ()
    rules: Mapping[str, Rules] = field(default_factory=dict)
    """The rules of each node."""
    damaged: frozenset[Key] = frozenset()
    """The problems that have a `Reason.incident`. Further damage takes them out of their acknowledgement."""
    changed_outages: frozenset[str] = frozenset()
    """The nodes that are down in another way than was acknowledged, as when one has died after its sshd."""
    dismissed: frozenset[Key] = frozenset()
    """Acknowledged problems that were dropped because they are no longer measured. Their end is no recovery."""

    def may_have_changed(self, problem: Problem) -> bool:
        """Whether a problem whose mute has ended may be another one than was announced before that."""
        if problem.rule == REACH:
            return problem.subject in self.changed_outages
        return problem.key in self.damaged


class Line(NamedTuple):
    """One line of a message."""

    state: State
    title: str
    """The title of the message, if this is its first line."""
    text: str


@dataclass(slots=True)
class Message:
    """A notification, from when it is composed until all its services have accepted it."""

    title: str
    body: str
    state: State
    time: float
    tag: str = ""
    """The tag of the services that get it."""
    id: int = 0
    delivered: list[str] = field(default_factory=list)
    """The ids of the services that have accepted it."""


def is_node(subject: str) -> bool:
    """Whether a problem's subject is a node. The names of all other subjects contain a space."""
    return " " not in subject


def fold_names(names: Iterable[str]) -> str:
    """Write node names in short form, such as `web[1-3]`, and cut them to a length that suits a message."""
    return clean(fold(names), 400)


# ---- one observation ----


def find_problems(
    verdicts: Mapping[str, Verdict], policies: Sequence[PolicyResult], selection: str, sees: Callable[[str], bool]
) -> Findings:
    """Collect the problems of one observation from its verdicts and policies. `verdicts` include the controller's.

    `sees(rule)` tells whether this observation may start and end the problems of a rule.
    `selection` is the text by which the nodes were selected, or '' for all. The results of policies and of the
    controller depend on that, so it becomes a part of their subjects: `this machine (@web)`.
    """
    suffix = ""
    if selection:
        shown_selection = clean(selection, 100)
        suffix = f" ({shown_selection})"
    controller = CONTROLLER + suffix

    verdict_problems, doubtful = _list_verdict_problems(verdicts, policies, controller)
    policy_problems, fine_policies = _list_policy_problems(policies, verdicts, suffix)
    problems = {problem.key: problem for problem in verdict_problems + policy_problems if sees(problem.rule)}

    def is_fine(key: Key) -> bool:
        """Whether this observation shows that the problem is absent. That it was not looked for is not enough."""
        subject, reason_key = key
        rule, _ = split_key(reason_key)
        if not sees(rule):
            return False
        if not is_node(subject):
            # The controller is always observed, so a problem that it no longer has is really over.
            return key in fine_policies or subject == controller
        verdict = verdicts.get(subject)
        if verdict is None or not is_observed(verdict, reason_key):
            return False
        if must_delay_recovery(verdict):
            return False
        return all(reason.key != reason_key for reason in verdict.reasons)

    explained = frozenset(name for name, verdict in verdicts.items() if verdict.blamed)
    damaged = frozenset(
        (name, reason.key) for name, verdict in verdicts.items() for reason in verdict.reasons if reason.incident
    )
    return Findings(problems, is_fine, explained=explained, doubtful=frozenset(doubtful), damaged=damaged)


def _list_verdict_problems(
    verdicts: Mapping[str, Verdict], policies: Sequence[PolicyResult], controller: str
) -> tuple[list[Problem], set[Key]]:
    """Return the problems of the nodes and of the controller, and the keys of those that seem to be ending.

    `controller` is the subject for the controller's problems. A reason is left out if it is not confirmed yet (`soft`),
    if another node is blamed for it, or if a policy alerts in its place.
    """
    covered_by_policy = find_covered(policies, verdicts)
    nodes_behind = Counter(verdict.blamed for verdict in verdicts.values() if verdict.blamed)
    problems = []
    doubtful = set[Key]()
    for name, verdict in verdicts.items():
        subject = controller if name == CONTROLLER else name
        for reason in verdict.reasons:
            if reason.soft or verdict.blamed or (name, reason.key) in covered_by_policy:
                continue
            problem = _make_problem(subject, verdict, reason)
            if reason.rule == REACH and name != CONTROLLER:  # the controller's text has that number
                problem.behind = nodes_behind[name]
            problems.append(problem)
            if is_recovering(reason):
                doubtful.add(problem.key)
    return problems, doubtful


def _make_problem(subject: str, verdict: Verdict, reason: Reason) -> Problem:
    """Create the problem for one reason of a verdict."""
    problem = Problem(subject, reason.rule, reason.state, reason.text, reason.since, object=reason.object)
    problem.muted = verdict.maintenance or verdict.mute is not None or reason.key in verdict.acknowledged
    if reason.phase is ReasonPhase.UNMEASURED:
        # The problem continues for now. If it ends while it is still unmeasured, that is not announced as a recovery.
        problem.closed = NO_LONGER_MEASURED
    return problem


def _list_policy_problems(
    policies: Sequence[PolicyResult], verdicts: Mapping[str, Verdict], suffix: str
) -> tuple[list[Problem], set[Key]]:
    """Return the problems of the policies, and the keys of the policies that hold. `suffix` ends each subject."""
    problems = []
    fine = set[Key]()
    for result in policies:
        subject = f"policy {result.policy.name}{suffix}"
        if result.state is not State.OK:
            since = max(verdicts[name].since for name in result.matching)  # `matching` are the nodes with the problem
            nodes = fold_names(result.matching)
            problems.append(Problem(subject, rule="", state=result.state, text=f"{result.text}: {nodes}", since=since))
        elif result.muted:
            # The policy holds only because muted nodes do not count. That is no recovery, so the problem stays, muted.
            problems.append(Problem(subject, rule="", state=State.OK, text="", since=0.0, muted=True))
        elif not result.unknown:  # all its nodes have been checked
            fine.add((subject, ""))
    return problems, fine


# ---- tracking ----


def track(known: dict[Key, Problem], findings: Findings, now: float) -> None:
    """Update `known` with an observation: add the new problems, update those that continue, and resolve the others."""
    has_storage_just_failed = any(
        problem.rule == STORAGE and key not in known for key, problem in findings.problems.items()
    )
    if has_storage_just_failed:
        # `known` may now be outdated: another process may have announced the end of a problem, and failed to store
        # that. So announce all known problems again.
        repeat(known.values())

    for key, observed in findings.problems.items():
        tracked = known.get(key)
        is_doubtful = key in findings.doubtful
        if tracked is None:
            if not observed.muted and not is_doubtful:
                known[key] = replace(observed)  # a copy
            continue

        has_left_its_mute = tracked.muted and not observed.muted
        if has_left_its_mute and findings.may_have_changed(observed):
            repeat([tracked])
        tracked.closed = observed.closed
        tracked.muted = observed.muted
        if observed.muted:
            tracked.resolved = 0.0  # it still exists, so an end that was not announced yet is withdrawn
            if not tracked.announced:
                del known[key]  # nobody has heard of it, so its end needs no message either
        elif not is_doubtful:
            _continue_problem(tracked, observed)

    _resolve_missing(known, findings, now)


def _continue_problem(tracked: Problem, observed: Problem) -> None:
    """Update a problem that was observed again. If it has returned before its end was announced, count that."""
    if tracked.resolved:
        tracked.earlier += 1
        tracked.earlier_seconds = tracked.earlier_seconds + tracked.resolved - tracked.since
        tracked.since = max(observed.since, tracked.resolved)  # it cannot have returned before it had ended
        tracked.resolved = 0.0
        tracked.pending = True
    # The next message gets the latest details. After an announcement, only another state is news.
    if tracked.pending or tracked.state is not observed.state:
        tracked.state = observed.state
        tracked.text = observed.text
        tracked.behind = observed.behind
        tracked.pending = True


def _resolve_missing(known: dict[Key, Problem], findings: Findings, now: float) -> None:
    """Resolve the known problems that the observation has shown to be over.

    If a node's failure is now blamed on a gateway or the controller, its unannounced problems are forgotten.
    """
    for key, problem in list(known.items()):
        if key in findings.problems or problem.resolved:
            continue
        if findings.is_fine(key):
            problem.resolved = now
            subject, reason_key = key
            unrepaired_end = explain_unrepaired_end(reason_key, findings.rules.get(subject))
            if key in findings.dismissed:
                unrepaired_end = NO_LONGER_MEASURED
            problem.closed = problem.closed or unrepaired_end
        elif problem.subject in findings.explained and not problem.announced:
            del known[key]


def repeat(problems: Iterable[Problem]) -> None:
    """Mark these problems to be announced again, as if they were new."""
    for problem in problems:
        problem.pending = True
        problem.known_critical = False


def list_unsent_changes(known: Mapping[Key, Problem]) -> list[Problem]:
    """Return the problems whose new state or whose end still has to be announced."""
    return [problem for problem in known.values() if (problem.pending and not problem.muted) or problem.resolved]


def list_lasting(known: Mapping[Key, Problem]) -> list[Problem]:
    """Return the problems that were announced, and have not ended."""
    return [problem for problem in known.values() if problem.announced and not problem.resolved]


def close_removed(known: Mapping[Key, Problem], nodes: Container[str], now: float) -> None:
    """End the problems of those nodes that are no longer among `nodes`."""
    for problem in known.values():
        is_removed = is_node(problem.subject) and problem.subject not in nodes
        if is_removed and not problem.resolved:
            problem.resolved = now
            problem.closed = "removed from the inventory"


def list_urgent(known: Mapping[Key, Problem]) -> list[Problem]:
    """Return the changes that no rate limit may hold back: the first CRITICAL of a node, and that a node is down."""
    # The subjects for which a message has already reported a CRITICAL problem.
    already_critical = {problem.subject for problem in known.values() if problem.known_critical}
    urgent = []
    for problem in list_unsent_changes(known):
        if problem.state is not State.CRITICAL or problem.resolved or problem.known_critical:
            continue
        if problem.rule == REACH or problem.subject not in already_critical:
            urgent.append(problem)
    return urgent


def mark_announced(known: dict[Key, Problem], unsent_changes: Iterable[Problem], now: float) -> None:
    """Note that a message has announced these changes. Problems that have ended are forgotten."""
    for problem in unsent_changes:
        if problem.resolved:
            del known[problem.key]
        else:
            problem.pending = False
            problem.announced = now
            problem.known_critical = problem.state is State.CRITICAL
            problem.earlier = 0
            problem.earlier_seconds = 0.0


def list_overdue(known: Mapping[Key, Problem], findings: Findings, before: float) -> list[Problem]:
    """Return the problems to escalate.

    Escalating sends a problem to further services, because nobody has acknowledged it. These problems are critical,
    were announced no later than the time `before`, still exist, and are neither muted nor escalated yet.
    """
    overdue = []
    for key, problem in known.items():
        if problem.state is not State.CRITICAL or problem.pending or problem.muted or problem.escalated:
            continue
        still_exists = key in findings.problems and key not in findings.doubtful
        if still_exists and 0 < problem.announced <= before:
            overdue.append(problem)
    return overdue
