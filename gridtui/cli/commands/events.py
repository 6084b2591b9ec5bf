"""`gridtui events`: list recorded events.

A recording is the file in which the monitor stores the events. Each has a number, and later ones have higher numbers.
`source` is the value of --from: an exported recording to read instead. A verdict is a node's health state.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...events import Event, MessageLogged, NodeRebooted, VerdictChanged
from ...model import State, clean
from ...monitor.event_text import event_time, explain_event, is_alarm, label_before, label_event
from .. import exits, output, recordings
from ..base import CliContext, as_json, format_timestamp, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
    from ...monitor.recorder import Recording

POLL_INTERVAL = 1.0
"""Seconds between the looks for new events, with --follow."""
_FAR_FUTURE = 1e12
"""A time, in seconds since the epoch, that no event reaches."""


@subcommand("events")
@selection_options
@recordings.period_options("1d")
@click.option("-a", "--alarms", is_flag=True, help="List only unmuted alerts, reboots and alarms.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events, with a delay of a few seconds.")
@as_json
def command(
    context: CliContext,
    where: str,
    exclude: str,
    since: str,
    until: str,
    source: Path | None,
    alarms: bool,
    follow: bool,
    as_json: bool,
) -> int:
    """List recorded state changes, reboots, notes and alarms.

    With --follow and --json, each event is one line. Exit status: 0, or 3 if nothing is selected.
    """
    if follow and source is not None:
        raise click.UsageError("cannot combine --follow and --from: an exported recording gets no new events")
    from ...monitor.recorder.excerpt import HistoryRequest

    # With --follow, having no recording is an error, because an empty one would never get new events.
    with recordings.History(context, source, may_be_empty=not follow) as history:
        begin, end = history.parse_period(since, until)
        names = None  # no filter
        if where or exclude:
            # A condition such as `load>2` is tested with the values at the end of the period.
            names = history.select_nodes(where, exclude, when=end)
            require_selected(names)
        request = HistoryRequest(begin, end, names or tuple(history.nodes))
        follower = None
        if follow and history.team:
            from ..team_events import TeamFollower

            follower = TeamFollower(history, request, is_filtered=names is not None)
            recording = follower.start()
        else:
            recording = history.open(request)
        numbered = list(recording.numbered_events(begin, end, names))
        events = [event for _, event in numbered if not alarms or is_alarm(event)]
        expected_nodes = names or _list_current_nodes(history)
        history.note_missing_time(recording, expected_nodes, begin, end)
        unhealthy = _find_older_problems(recording, expected_nodes, begin, events)
        if unhealthy:
            from ...inventory import fold

            output.note(f"{fold(unhealthy)} already had a problem before this period; `gridtui history` shows it")
        _note_hidden_reboots(recording, events)
        if alarms:
            _note_muted_problems([event for _, event in numbered])

        if as_json and not follow:
            entries = [_encode_event(event) for event in events]
            gaps = _list_gaps(recording, expected_nodes, begin, end)
            document = {"schema": 1, "since": begin, "until": end, "gaps": gaps}
            document |= {"already_unhealthy": unhealthy, "events": entries}
            output.document(document | history.encode_watcher())
            return exits.OK

        node_width = max((len(event.node or "") for event in events), default=8)
        for event in events:
            _print_event(event, node_width, as_json)
        if follow:
            last_number = max((number for number, _ in numbered), default=0)
            for event in follower.follow() if follower else _watch_events(recording, names, begin, last_number):
                if not alarms or is_alarm(event):
                    _print_event(event, node_width, as_json)
        elif not events:
            late_start = f"; the recording begins at {format_timestamp(recording.since)}"
            missing = "alarms" if alarms else "events"
            output.note(f"no {missing} recorded in this period" + (late_start if begin < recording.since else ""))
    return exits.OK


def _note_hidden_reboots(recording: Recording, events: Sequence[Event]) -> None:
    """Warn that a reboot which nobody saw may not have been the only one, if its node did not count them."""
    from ...inventory import fold

    reboots = [event for event in events if isinstance(event, NodeRebooted) and event.boots is None]
    nodes = {reboot.node for reboot in reboots if _is_unseen(recording, reboot)}
    if nodes:
        output.note(
            f"{fold(nodes)} booted while nobody watched; earlier reboots or crashes in that time are not listed"
        )


def _is_unseen(recording: Recording, reboot: NodeRebooted) -> bool:
    """Whether a node was out of sight at some time between its boot and the moment at which that was noticed."""
    if not reboot.booted:
        return False
    return bool(_list_gaps(recording, [reboot.node], reboot.booted, reboot.time))


def _note_muted_problems(events: Sequence[Event]) -> None:
    """Name the nodes whose problems --alarms leaves out, because they were muted or explained by another failure."""
    from ...inventory import fold

    changes = [event for event in events if isinstance(event, VerdictChanged)]
    nodes = {change.node for change in changes if change.after.state is not State.OK and not change.after.alert}
    if nodes:
        output.note(f"{fold(nodes)} had problems that were muted or had another cause; omit --alarms to see them")


def _list_current_nodes(history: recordings.History) -> list[str]:
    """Return the nodes of which a reader expects news. The recording also has those that have left the inventory."""
    if history.fleet and history.fleet.nodes:
        return list(history.fleet.nodes)
    return list(history.nodes)


def _list_gaps(recording: Recording, names: Sequence[str], since: float, until: float) -> list[tuple[float, float]]:
    """Return the periods in which the events of at least one of these nodes are unknown.

    It was not recorded then, or had no verdict yet, or the recording machine was cut off.
    """
    from ...monitor.recorder.coverage import Coverage

    until = min(until, time.time())
    periods = [gap for name in names for gap in recording.list_unwatched(since, until, name)]
    periods += [pending for name in names for pending in recording.list_pending(name, since, until)]
    for blindness in recording.list_blindness(names, since, until):
        periods += blindness.periods
    return list(Coverage(periods))


def _find_older_problems(
    recording: Recording, names: Sequence[str], since: float, events: Sequence[Event]
) -> list[str]:
    """Return the nodes that have no change among the events, but had a problem when the period began."""
    changed_nodes = {event.node for event in events if isinstance(event, VerdictChanged)}
    quiet_nodes = [name for name in names if name not in changed_nodes]
    unhealthy = []
    for name, states in recording.states(quiet_nodes, since, since).items():
        if any(verdict.state in (State.WARNING, State.CRITICAL) for _, (verdict, _reach) in states):
            unhealthy.append(name)
    return unhealthy


def _watch_events(recording: Recording, names: Sequence[str] | None, since: float, last_number: int) -> Iterator[Event]:
    """Yield new events as they are recorded, for ever. Standard output is flushed before each pause.

    An event is new if its number is above `last_number`. `names` are the wanted nodes, or None for all.
    """
    while True:
        output.flush()
        time.sleep(POLL_INTERVAL)
        for number, event in recording.numbered_events(since, _FAR_FUTURE, names, after=last_number):
            last_number = max(last_number, number)
            yield event


def _print_event(event: Event, node_width: int, as_json: bool) -> None:
    """Print one event on one line."""
    if as_json:
        output.data(json.dumps(_encode_event(event), ensure_ascii=True, allow_nan=False))
        return

    details = []
    previous_state = label_before(event)
    if previous_state:
        details.append(f"was {previous_state}")
    explanation = explain_event(event, time.time())
    if explanation:
        details.append(explanation)

    when = format_timestamp(event_time(event))
    node = event.node or "gridtui"  # an event without a node is about gridtui itself
    label = label_event(event)
    text = "  ".join(details)
    line = f"{when}  {node:<{node_width}}  {label:<14}  {text}"
    output.data(clean(line).rstrip())


def _encode_event(event: Event) -> dict[str, Any]:
    """Return an event's JSON. Its kind is `changed` for a new state, `rebooted`, or `noted` for a message."""
    body: dict[str, Any] = {"time": event_time(event), "node": event.node, "alarm": is_alarm(event)}
    if isinstance(event, VerdictChanged):
        return body | {
            "kind": "changed",
            "before": recordings.encode_verdict(event.before),
            "after": recordings.encode_verdict(event.after),
        }
    if isinstance(event, NodeRebooted):
        return body | {"kind": "rebooted", "clean": event.clean, "booted": event.booted, "boots": event.boots}
    text = event.text if isinstance(event, MessageLogged) else ""
    return body | {"kind": "noted", "text": text}
