"""Word the notifications: turn changed problems and events into the title and the lines of a message. No I/O.

An event is something that happens once, like a reboot or the end of a job. `alerts` describes problems.

A problem's `subject` is a node, a policy or this machine. `resolved` is the time of its end, or 0. If that end was no
recovery, `closed` says why. `earlier` counts how often it ended and came back since the last message, and
`earlier_seconds` is how long those earlier occurrences lasted. The rule `REACH` fails if a node is down.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterable, Sequence

from ...model import State, clean, duration, join_key, worst
from ..health.causes import CONTROLLER, generalise_error
from ..health.rules import NO_LONGER_MEASURED, REACH
from ..reboots import Reboot, describe_reboot, group_reboots
from .alerts import Line, Message, Problem, fold_names, is_node

MAX_LINES = 40
_WORST_FIRST = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK)
_MENTION = re.compile(r"(?<=<)[@!]|@(?=everyone|here|channel|all\b|room)")
"""The `@` or `!` of a mention like `@everyone` or `<!channel>`. With one, a node could notify everybody in a chat."""
_ZERO_WIDTH_SPACE = "\u200b"


def compose(
    problems: Iterable[Problem],
    events: Sequence[Line],
    now: float,
    prefix: str = "",
    note: str = "",
    lasting: Sequence[Problem] = (),
) -> Message:
    """Build one message, with one line for each cause and each event, worst first.

    The title is `prefix` and the topic of the first line. The body ends with `note` and the time. `lasting` are the
    problems that continue. A recovery names those of its nodes, so that nobody takes these for healthy.
    """
    lines = [_describe_group(group, lasting) for group in _group_by_cause(problems)]
    lines += events
    lines.sort(key=lambda line: _WORST_FIRST.index(line.state))

    title = _sanitise(prefix + lines[0].title, 120)
    further_lines = len(lines) - 1
    if further_lines:
        title += f" (+{further_lines} more)"

    texts = [_sanitise(line.text, 1500) for line in lines[:MAX_LINES]]
    left_out = len(lines) - MAX_LINES
    if left_out > 0:
        texts.append(f"and {left_out} more; see `gridtui alerts` and `gridtui job list`")

    timestamp = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(now))
    footer = f"{note} {timestamp}" if note else timestamp
    body = "\n".join([*texts, "", footer])
    return Message(title, body, state=worst(*(line.state for line in lines)), time=now)


def _group_by_cause(problems: Iterable[Problem]) -> list[list[Problem]]:
    """Group the problems that one line can describe, because they are alike except for their node."""
    groups: dict[tuple[object, ...], list[Problem]] = {}
    for problem in problems:
        if not is_node(problem.subject):
            cause = problem.subject  # such a problem gets its own line
        elif problem.rule == REACH:
            cause = generalise_error(problem.text, problem.subject)  # the error without names, numbers and addresses
        else:
            cause = ""  # the same rule and object are enough, even if the values differ
        how_it_ended = problem.closed if problem.resolved else None
        _, reason_key = problem.key  # such as `disk:/home`
        group_key = (how_it_ended, problem.state, reason_key, cause, problem.earlier)
        groups.setdefault(group_key, []).append(problem)
    return list(groups.values())


def _describe_group(group: Sequence[Problem], lasting: Sequence[Problem]) -> Line:
    """Write the line for a group of alike problems, such as `CRITICAL 3 nodes are down ...; nodes: web[1-3]`."""
    first = group[0]
    count = len(group)
    subject = first.subject if count == 1 else f"{count} nodes"
    if subject.startswith(CONTROLLER):  # the message is read elsewhere, and several machines may send
        subject += f" ({os.uname().nodename})"
    if not first.resolved:
        heading = f"{first.state.name} {subject}"
    elif first.closed:
        heading = f"CLOSED {subject}"
    else:
        heading = f"RESOLVED {subject}"

    is_node_down = first.rule == REACH and is_node(first.subject)
    topic = "down" if is_node_down else f"{first.rule} {first.object}".strip()
    title = f"{heading} ({topic})" if topic else heading

    details = _describe_details(group)
    if first.resolved:
        ending = _describe_ending(group)
        remainder = _describe_remainder(group, lasting)
        state = State.UNKNOWN if first.closed == NO_LONGER_MEASURED else State.OK  # losing sight is no good news
        return Line(state, title, f"{heading}, {ending}; was: {details}{remainder}")

    details += _describe_extent(group)
    if is_node_down:
        # The text of such a problem begins with `down: `, so the verb makes it a sentence.
        verb = "is" if count == 1 else "are"
        return Line(first.state, title, f"{heading} {verb} {details}")
    return Line(first.state, title, f"{heading}: {details}")


def _describe_details(group: Sequence[Problem]) -> str:
    """Return the text of a group's first problem, followed by the names of the nodes if there are several."""
    first = group[0]
    text = clean(first.text, 800)
    if any(problem.text != first.text for problem in group):
        text += " (and similar)"
    if len(group) > 1:
        nodes = fold_names(problem.subject for problem in group)
        text += f"; nodes: {nodes}"
    return text


def _describe_ending(group: Sequence[Problem]) -> str:
    """Say how long a group of resolved problems has lasted at most, or why they were closed without a recovery."""
    first = group[0]
    if first.closed:
        return first.closed
    seconds = [problem.earlier_seconds + problem.resolved - problem.since for problem in group]
    lasted = duration(max(seconds))
    if duration(min(seconds)) != lasted:
        lasted = f"up to {lasted}"
    if first.earlier:
        occurrences = first.earlier + 1
        return f"{occurrences} times, {lasted} in total"
    return f"after {lasted}"


def _describe_remainder(group: Sequence[Problem], lasting: Sequence[Problem]) -> str:
    """Return the remark to append to a recovery if its nodes have other problems: `; not resolved: disk:/home`."""
    subjects = {problem.subject for problem in group}
    remaining = [problem for problem in lasting if problem.subject in subjects]
    if not remaining:
        return ""
    if len(group) > 1:
        nodes = fold_names({problem.subject for problem in remaining})
        return f"; not resolved: other problems of {nodes}"
    keys = sorted(join_key(problem.rule, problem.object) for problem in remaining)
    return f"; not resolved: {clean(', '.join(keys), 200)}"


def _describe_extent(group: Sequence[Problem]) -> str:
    """Return the remarks to append for ongoing problems: how many nodes they cut off, and how often they came back."""
    remarks = ""
    behind = sum(problem.behind for problem in group)
    if behind:
        remarks += f"; {behind} more unreachable as a result"

    returns = group[0].earlier
    if returns:
        how_often = "once" if returns == 1 else f"{returns} times"
        lasted = duration(max(problem.earlier_seconds for problem in group))
        remarks += f"; it ended and came back {how_often}, after {lasted} in total"
    return remarks


def describe_reboots(reboots: Iterable[Reboot]) -> list[Line]:
    """Write one line for each group of nodes that have rebooted together. It is a warning unless that was clean."""
    lines = []
    for group in group_reboots(reboots):
        first = group[0]
        state = State.OK if first.clean else State.WARNING  # `clean` is None if the kind of shutdown is unknown
        nodes = fold_names(reboot.node for reboot in group)
        title = f"REBOOTED {nodes}"
        details = describe_reboot(first.booted, first.clean, first.boots)
        lines.append(Line(state, title, f"{title}: {details}"))
    return lines


def _sanitise(text: str, limit: int) -> str:
    """Clean and cut a text, and break the mentions in it with an invisible character."""
    return _MENTION.sub(lambda mention: mention[0] + _ZERO_WIDTH_SPACE, clean(text, limit))


def shorten(body: str, fits: Callable[[str], bool]) -> str:
    """Shorten the body of a queued message until it `fits` a service. If nothing fits, return it unchanged.

    The short form has as many of the first lines as fit, a count of the others, and the message's serial number.
    """
    if fits(body):
        return body

    # `compose` has put an empty line between the lines and the footer.
    text, _, footer = body.rpartition("\n\n")
    # The outbox has appended the serial number to the footer, like `, gridtui message 12`.
    _, _, serial_number = footer.rpartition(", ")
    lines = text.split("\n")
    total = len(lines)
    if total > MAX_LINES:
        # `compose` has already left lines out, and has added one like `and 7 more; ...`. Remove it, and count the 7.
        last_words = lines.pop().split()
        total = MAX_LINES + int(last_words[1])

    def build_body(shown: Sequence[str]) -> str:
        left_out = total - len(shown)
        last_line = f"and {left_out} more; {serial_number}" if left_out else serial_number
        return "\n".join([*shown, last_line])

    for count in range(len(lines), 0, -1):
        shortened = build_body(lines[:count])
        if fits(shortened):
            return shortened

    # Not even one line fits, so cut the first one, which is the worst.
    for length in range(len(lines[0]), 0, -1):
        shortened = build_body([lines[0][:length] + "..."])
        if fits(shortened):
            return shortened
    return body
