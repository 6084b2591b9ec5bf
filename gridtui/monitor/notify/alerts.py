"""Decide what to announce: track problems between observations, and group the changes into messages. No I/O."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from ...inventory import fold
from ...model import ReasonPhase, State, Verdict, clean, duration, join_key, split_key, worst
from ..health import CONTROLLER
from ..health.causes import generalise_error, is_unobserved
from ..health.messages import is_recovering
from ..health.policies import PolicyResult, find_covered
from ..health.rules import REACH, Rules
from ..reboots import Reboot, describe_reboot, group_reboots

MAX_LINES = 40
# The rules of gridtui's own problems.
STORAGE = "state directory"
INVENTORY = "inventory file"
_MENTION = re.compile(r"(?<=<)[@!]|@(?=everyone|here|channel|all\b|room)")
"""Chat services would notify everybody on behalf of a node."""

Key = tuple[str, str]
"""A subject (a node, a policy or the controller) and a `Reason.key`. Only the names of nodes have no spaces."""


@dataclass(slots=True)
class Problem:
    subject: str
    rule: str
    state: State
    text: str
    since: float
    muted: bool = False
    behind: int = 0
    """Nodes that are unreachable as a result."""
    pending: bool = True
    """Whether the current state still has to be announced."""
    announced: float = 0.0
    """When the current state was announced, or an earlier one if it is pending."""
    escalated: bool = False
    resolved: float = 0.0
    object: str = ""
    known_critical: bool = False
    """Whether the last message called it CRITICAL."""
    earlier: int = 0
    """How often it ended and returned since the last message."""
    earlier_seconds: float = 0.0
    closed: str = ""
    """Why its end would not be a recovery."""

    @property
    def key(self) -> Key:
        return self.subject, join_key(self.rule, self.object)


@dataclass(frozen=True, slots=True)
class Findings:
    """The problems at one moment."""

    problems: Mapping[Key, Problem]
    is_fine: Callable[[Key], bool]
    """Whether a rule was seen to hold. Otherwise, the absence of its problem means nothing."""
    explained: frozenset[str] = frozenset()
    """Nodes that are blamed on another one."""
    doubtful: frozenset[Key] = frozenset()
    """Problems that the latest observation did not show. They continue, but are no news."""
    reboots: Sequence[Reboot] = ()
    rules: Mapping[str, Rules] = field(default_factory=dict)


class Line(NamedTuple):
    """One line of a message."""

    state: State
    title: str
    """The title of the message, if this is its first line."""
    text: str


@dataclass(slots=True)
class Message:
    title: str
    body: str
    state: State
    time: float
    tag: str = ""
    """The tag of the services that get it."""
    id: int = 0
    delivered: list[str] = field(default_factory=list)


def find_problems(
    verdicts: Mapping[str, Verdict], policies: Sequence[PolicyResult], selection: str, sees: Callable[[str], bool]
) -> Findings:
    """`verdicts` include the controller. `sees` tells which rules the observer measures.

    Policies and the controller depend on which nodes are looked at, so each `selection` has its own.
    """
    suffix = f" ({clean(selection, 100)})" if selection else ""
    covered = find_covered(policies, verdicts)
    behind = Counter(verdict.blamed for verdict in verdicts.values() if verdict.blamed)
    problems = []
    fine = set[Key]()
    doubtful = set[Key]()
    for name, verdict in verdicts.items():
        subject = name + suffix if name == CONTROLLER else name
        muted = verdict.maintenance or verdict.mute is not None
        for reason in verdict.reasons:
            if not (reason.soft or verdict.blamed or (name, reason.key) in covered):
                problem = Problem(subject, reason.rule, reason.state, reason.text, reason.since, object=reason.object)
                problem.muted = muted or reason.key in verdict.acknowledged
                problem.behind = behind[name] if reason.rule == REACH else 0
                problem.closed = "no longer measured" if reason.phase is ReasonPhase.UNMEASURED else ""
                problems.append(problem)
                if is_recovering(reason):
                    doubtful.add(problem.key)
    for result in policies:
        subject = f"policy {result.policy.name}{suffix}"
        if result.state is not State.OK:
            since = max(verdicts[name].since for name in result.matching)
            problems.append(Problem(subject, "", result.state, f"{result.text}: {_fold(result.matching)}", since))
        elif result.muted:  # acknowledging the nodes is not a recovery
            problems.append(Problem(subject, "", State.OK, "", 0.0, muted=True))
        elif not result.unknown:
            fine.add((subject, ""))

    def is_fine(key: Key) -> bool:
        subject = key[0]
        rule = split_key(key[1])[0]
        if " " in subject:
            return sees(rule) and (key in fine or subject == CONTROLLER + suffix)
        verdict = verdicts.get(subject)
        if not sees(rule) or verdict is None or is_unobserved(verdict):
            return False
        return all(reason.key != key[1] for reason in verdict.reasons)

    return Findings(
        {problem.key: problem for problem in problems if sees(problem.rule)},
        is_fine,
        frozenset(name for name, verdict in verdicts.items() if verdict.blamed),
        frozenset(doubtful),
    )


def track(known: dict[Key, Problem], findings: Findings, now: float) -> None:
    """Update `known`. If a problem returns before its recovery was announced, its occurrences are counted."""
    if any(problem.rule == STORAGE and key not in known for key, problem in findings.problems.items()):
        # Nothing tells for how long storing has failed, and which of these were called resolved meanwhile.
        repeat(known.values())
    for key, problem in findings.problems.items():
        old = known.get(key)
        if old is None:
            if not (problem.muted or key in findings.doubtful):
                known[key] = replace(problem)
            continue
        old.closed = problem.closed
        old.muted = problem.muted
        if problem.muted:
            old.resolved = 0.0
            if not old.announced:
                del known[key]
        if problem.muted or key in findings.doubtful:
            continue
        if old.resolved:
            old.earlier, old.earlier_seconds = old.earlier + 1, old.earlier_seconds + old.resolved - old.since
            old.since = max(problem.since, old.resolved)
            old.resolved = 0.0
            old.pending = True
        if old.pending or old.state is not problem.state:
            old.state = problem.state
            old.text = problem.text
            old.behind = problem.behind
            old.pending = True
    for key, old in tuple(known.items()):
        if key in findings.problems or old.resolved:
            continue
        if findings.is_fine(key):
            old.resolved = now
            rules = findings.rules.get(old.subject)
            if rules and rules._is_off(key[1]):
                old.closed = "no longer measured"
        elif old.subject in findings.explained and not old.announced:
            del known[key]


def repeat(problems: Iterable[Problem]) -> None:
    """Announce these problems again, as if they were new."""
    for problem in problems:
        problem.pending = True
        problem.known_critical = False


def list_unsent_changes(known: Mapping[Key, Problem]) -> list[Problem]:
    return [problem for problem in known.values() if (problem.pending and not problem.muted) or problem.resolved]


def close_removed(known: Mapping[Key, Problem], nodes: Container[str], now: float) -> None:
    for problem in known.values():
        if " " not in problem.subject and problem.subject not in nodes and not problem.resolved:
            problem.resolved = now
            problem.closed = "removed from the inventory"


def list_urgent(known: Mapping[Key, Problem]) -> list[Problem]:
    """Return the news that no rate limit may hold: the first CRITICAL of a node, and that it is down."""
    alarmed = {problem.subject for problem in known.values() if problem.known_critical}
    return [
        problem
        for problem in list_unsent_changes(known)
        if problem.state is State.CRITICAL and not (problem.resolved or problem.known_critical)
        if problem.rule == REACH or problem.subject not in alarmed
    ]


def mark_announced(known: dict[Key, Problem], unsent_changes: Iterable[Problem], now: float) -> None:
    for problem in unsent_changes:
        if problem.resolved:
            del known[problem.key]
        else:
            problem.pending, problem.announced, problem.known_critical = False, now, problem.state is State.CRITICAL
            problem.earlier = 0
            problem.earlier_seconds = 0.0


def list_overdue(known: Mapping[Key, Problem], findings: Findings, before: float) -> list[Problem]:
    """Return the critical problems that were announced `before` a time, still exist, and are not acknowledged or escalated."""
    return [
        problem
        for key, problem in known.items()
        if problem.state is State.CRITICAL and 0 < problem.announced <= before and key in findings.problems
        if not (problem.pending or problem.muted or problem.escalated or key in findings.doubtful)
    ]


def compose(
    problems: Iterable[Problem], events: Sequence[Line], now: float, prefix: str = "", note: str = ""
) -> Message:
    """Build one message, with one line per cause and per event, worst first. The title only says what it is about."""
    groups: dict[tuple[object, ...], list[Problem]] = {}
    for problem in problems:
        if " " in problem.subject:
            cause = problem.subject
        else:
            cause = generalise_error(problem.text, problem.subject) if problem.rule == REACH else ""
        ending = problem.resolved and (problem.closed or True)
        groups.setdefault((ending, problem.state, problem.key[1], cause, problem.earlier), []).append(problem)
    lines = [*map(_describe, groups.values()), *events]
    lines.sort(key=lambda line: (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK).index(line.state))
    texts = [_as_text(text, 1500) for *_, text in lines]
    title = _as_text(prefix + lines[0].title, 120)
    more = f" (+{len(texts) - 1} more)" if len(texts) > 1 else ""
    if len(texts) > MAX_LINES:
        texts[MAX_LINES:] = [f"and {len(texts) - MAX_LINES} more; see `gridtui alerts` and `gridtui job list`"]
    when = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(now))
    footer = f"{note} {when}" if note else when
    return Message(title + more, "\n".join([*texts, "", footer]), worst(*(line.state for line in lines)), now)


def shorten(body: str, fits: Callable[[str], bool]) -> str:
    """Return the body of a queued message, or else as many of its first lines as fit, a count of the others, and its number."""
    if fits(body):
        return body
    text, _, footer = body.rpartition("\n\n")
    lines = text.split("\n")
    total = len(lines)
    if total > MAX_LINES:  # the last one is the count from `compose`
        total = MAX_LINES + int(lines.pop().split()[1])
    number = footer.rpartition(", ")[2]

    def join(shown: Sequence[str]) -> str:
        left_out = total - len(shown)
        return "\n".join([*shown, f"and {left_out} more; {number}" if left_out else number])

    for count in range(len(lines), 0, -1):
        shortened = join(lines[:count])
        if fits(shortened):
            return shortened
    worst_line = lines[0]
    for length in range(len(worst_line), 0, -1):
        shortened = join([f"{worst_line[:length]}..."])
        if fits(shortened):
            return shortened
    return body


def _describe(group: Sequence[Problem]) -> Line:
    first = group[0]
    subject = first.subject if len(group) == 1 else f"{len(group)} nodes"
    ending = "CLOSED" if first.closed else "RESOLVED"
    word = ending if first.resolved else first.state.name
    is_node_down = first.rule == REACH and " " not in first.subject
    topic = "down" if is_node_down else f"{first.rule} {first.object}".strip()
    title = f"{word} {subject} ({topic})" if topic else f"{word} {subject}"
    text = clean(first.text, 800)
    if any(problem.text != first.text for problem in group):
        text += " (and similar)"
    if len(group) > 1:
        text += f"; nodes: {_fold(problem.subject for problem in group)}"
    if first.resolved:
        lasted = duration(max(problem.earlier_seconds + problem.resolved - problem.since for problem in group))
        how = f"{first.earlier + 1} times, {lasted} in total" if first.earlier else f"after {lasted}"
        return Line(State.OK, title, f"{word} {subject}, {first.closed or how}; was: {text}")
    behind = sum(problem.behind for problem in group)
    if behind:
        text += f"; {behind} more unreachable as a result"
    if first.earlier:
        lasted = duration(max(problem.earlier_seconds for problem in group))
        text += f"; it ended and came back {'once' if first.earlier == 1 else f'{first.earlier} times'}, after {lasted} in total"
    verb = " is" if len(group) == 1 else " are"
    link = verb if is_node_down else ":"
    return Line(first.state, title, f"{word} {subject}{link} {text}")


def describe_reboots(reboots: Iterable[Reboot]) -> list[Line]:
    lines = []
    for group in group_reboots(reboots):
        first = group[0]
        state = State.OK if first.clean else State.WARNING
        title = f"REBOOTED {_fold(reboot.node for reboot in group)}"
        lines.append(Line(state, title, f"{title}: {describe_reboot(first.booted, first.clean)}"))
    return lines


def _as_text(text: str, limit: int) -> str:
    return _MENTION.sub("\\g<0>\u200b", clean(text, limit))


def _fold(names: Iterable[str]) -> str:
    return clean(fold(names), 400)
