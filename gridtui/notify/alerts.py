"""Decide what to announce: track problems between observations, and group the changes into messages. No I/O."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from ..health import CONTROLLER, is_down
from ..health.causes import generalise_error
from ..health.policies import PolicyResult, find_covered
from ..health.rules import REACH
from ..inventory import fold
from ..model import State, Verdict, clean, duration, worst

MAX_LINES = 40
_MENTION = re.compile(r"(?<=<)[@!]|@(?=everyone|here|channel|all\b|room)")
"""Chat services would notify everybody on behalf of a node."""

Key = tuple[str, str]
"""A subject (a node, a policy or the controller) and a rule. Only the names of nodes have no spaces."""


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


@dataclass(frozen=True, slots=True)
class Findings:
    """The problems at one moment."""

    problems: Mapping[Key, Problem]
    is_fine: Callable[[Key], bool]
    """Whether a rule was seen to hold. Otherwise, the absence of its problem means nothing."""
    explained: frozenset[str] = frozenset()
    """Nodes that are blamed on another one."""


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
    covered, behind = find_covered(policies, verdicts), dict[str, int]()
    for verdict in verdicts.values():
        if verdict.blamed:
            behind[verdict.blamed] = behind.get(verdict.blamed, 0) + 1
    problems, fine = [], set[Key]()
    for name, verdict in verdicts.items():
        subject, muted = name + suffix * (name == CONTROLLER), verdict.maintenance or verdict.mute is not None
        problems += [
            Problem(subject, one.rule, one.state, one.text, one.since, muted, behind.get(name, 0) * (one.rule == REACH))
            for one in verdict.reasons
            if not (one.soft or verdict.blamed or (name, one.rule) in covered)
        ]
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
        subject, rule = key
        if " " in subject:
            return sees(rule) and (key in fine or subject == CONTROLLER + suffix)
        verdict = verdicts.get(subject)
        if not sees(rule) or verdict is None or is_down(verdict) or not verdict.known:
            return False
        return all(reason.rule != rule and reason.state is not State.UNKNOWN for reason in verdict.reasons)

    return Findings(
        {(one.subject, one.rule): one for one in problems if sees(one.rule)},
        is_fine,
        frozenset(name for name, verdict in verdicts.items() if verdict.blamed),
    )


def track(known: dict[Key, Problem], findings: Findings, now: float) -> None:
    """Update `known`. A problem that returns before its recovery was announced continues."""
    for key, found in findings.problems.items():
        old = known.get(key)
        if found.muted:
            if old and old.announced:
                old.muted, old.pending, old.resolved = True, False, 0.0
            else:
                known.pop(key, None)
        elif old is None:
            known[key] = replace(found)
        elif old.pending or old.muted or old.state is not found.state:
            known[key] = replace(found, announced=old.announced, escalated=old.escalated, since=old.since)
        else:
            old.resolved = 0.0
    for key, old in tuple(known.items()):
        if key in findings.problems or old.resolved:
            continue
        if findings.is_fine(key):
            old.resolved = now
        elif old.subject in findings.explained and not old.announced:
            del known[key]


def list_news(known: Mapping[Key, Problem]) -> list[Problem]:
    return [one for one in known.values() if one.pending or one.resolved]


def mark_announced(known: dict[Key, Problem], now: float) -> None:
    for one in list_news(known):
        if one.resolved:
            del known[one.subject, one.rule]
        else:
            one.pending, one.announced = False, now


def list_overdue(known: Mapping[Key, Problem], findings: Findings, before: float) -> list[Problem]:
    """Return the critical problems that were announced `before` a time, still exist, and are not acknowledged or escalated."""
    return [
        one
        for key, one in known.items()
        if one.state is State.CRITICAL and 0 < one.announced <= before and key in findings.problems
        if not (one.pending or one.muted or one.escalated)
    ]


def compose(problems: Iterable[Problem], events: Sequence[tuple[State, str]], now: float, prefix: str = "") -> Message:
    """Build one message, with one line per cause and per event, worst first."""
    groups: dict[tuple[object, ...], list[Problem]] = {}
    for one in problems:
        cause = (
            one.subject if " " in one.subject else generalise_error(one.text, one.subject) if one.rule == REACH else ""
        )
        groups.setdefault((bool(one.resolved), one.state, one.rule, cause), []).append(one)
    lines = [*map(_describe, groups.values()), *events]
    lines.sort(key=lambda line: (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK).index(line[0]))
    texts, title = [_as_text(text, 1500) for _, text in lines], _as_text(prefix + lines[0][1], 120)
    more = f" (+{len(texts) - 1} more)" if len(texts) > 1 else ""
    if len(texts) > MAX_LINES:
        texts[MAX_LINES:] = [f"and {len(texts) - MAX_LINES} more; see `gridtui alerts` and `gridtui job list`"]
    stamp = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(now))
    return Message(title + more, "\n".join([*texts, "", stamp]), worst(*(state for state, _ in lines)), now)


def _describe(group: Sequence[Problem]) -> tuple[State, str]:
    first = group[0]
    subject = first.subject if len(group) == 1 else f"{len(group)} nodes"
    text = clean(first.text, 800) + " (and similar)" * any(one.text != first.text for one in group)
    if len(group) > 1:
        text += f"; nodes: {_fold(one.subject for one in group)}"
    if first.resolved:
        lasted = duration(max(one.resolved - one.since for one in group))
        return State.OK, f"RESOLVED {subject}, after {lasted}; was: {text}"
    if behind := sum(one.behind for one in group):
        text += f"; {behind} more unreachable as a result"
    return first.state, f"{first.state.name} {subject}: {text}"


def _as_text(text: str, limit: int) -> str:
    return _MENTION.sub("\\g<0>\u200b", clean(text, limit))


def _fold(names: Iterable[str]) -> str:
    return clean(fold(names), 400)
