"""Options, output and the source of history that `history`, `events` and `replay` share.

The *watcher* is the team's monitor on another machine. An *excerpt* is the part of its recording that a request gets.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import click

from ..errors import StateError
from ..model import Node, Reason, Status, Verdict, amounts, duration
from . import output
from .base import CliContext, combine_options, format_timestamp

if TYPE_CHECKING:
    import asyncio

    from ..fleet.core import FleetCore
    from ..monitor.recorder import Recording
    from ..monitor.recorder.coverage import Coverage
    from ..monitor.recorder.excerpt import Excerpt, HistoryRequest
    from ..monitor.team.protocol import WatcherError
    from ..nodes.team_history import TeamHistory

_LOOK_BACK = 300.0
"""Seconds of history that are fetched to test a condition. The recording may end a minute before the wanted time."""
_NO_RECORDING = "no recording for this inventory yet"
_HINT = "`check`, `watch` and the dashboard record, unless history.on is false in the settings"


source_option = click.option(
    "--from", "source", type=click.Path(path_type=Path), metavar="FILE", help="Read an exported recording."
)


def period_options[Body: Callable[..., Any]](since: str) -> Callable[[Body], Body]:
    """Add `--since`, whose default is `since`, and `--until` and `--from`."""
    since_help = "Start at TIME: `2h` ago, `14:30`, `2026-11-22T14:30`."
    return combine_options(
        click.option("--since", default=since, metavar="TIME", show_default=True, help=since_help),
        click.option("--until", default="now", metavar="TIME", help="End at TIME.  [default: now]"),
        source_option,
    )


def find_recording(fleet: FleetCore) -> Path:
    """Return the path of this machine's recording of the inventory. Raises StateError if there is none."""
    path = fleet.live.recording
    if path is None:
        raise StateError(_NO_RECORDING, hint=_HINT)
    return path


class History:
    """The history that a command reads: an exported file, this machine's recording, or that and the watcher's.

    It is a context manager. If the watcher cannot be used, it warns once and continues without it.
    """

    def __init__(self, context: CliContext, source: Path | None, *, may_be_empty: bool) -> None:
        """`source` is the value of --from. Without `may_be_empty`, having no recording at all raises StateError."""
        from ..monitor.recorder import Recording

        self.may_be_empty = may_be_empty
        self._stack = ExitStack()
        self._loop: asyncio.Runner | None = None
        self._file: Recording | None = None
        """The exported file, or this machine's recording if it has one."""
        self.fleet: FleetCore | None = None
        self.team: TeamHistory | None = None
        self.error: WatcherError | None = None
        """Why the latest request to the watcher has failed."""
        self._warning = ""
        """What the user was told about the latest answer."""

        path = source
        if source is None:
            self.fleet = context.fleet(need_nodes=False)
            self.team = self.fleet.live.team_history
            if self.team:
                from .prompts import passphrase_prompt

                self.fleet.access.ask = passphrase_prompt()
            path = self.fleet.live.recording
        if path:
            self._file = self._stack.enter_context(Recording.open(path))

        self.nodes: dict[str, Node] = dict(self._file.nodes) if self._file else {}
        """The nodes that can be selected."""
        if self.fleet and (self.team or not self._file):
            self.nodes |= self.fleet.nodes

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def parse_period(self, since: str, until: str) -> tuple[float, float]:
        """Return the values of `--since` and `--until` as seconds since the epoch. Raises click.BadParameter.

        `2h` means two hours ago or, in an exported file, two hours before its end.
        """
        is_exported = self.fleet is None
        now = self._file.until if self._file and is_exported else time.time()
        begin = amounts.parse_time(since, now)
        end = amounts.parse_time(until, now)
        if begin >= end:
            times = f"they mean {format_timestamp(begin)} and {format_timestamp(end)}"
            raise click.BadParameter(f"--since {since} is not before --until {until}: {times}")
        return begin, end

    def select_nodes(self, where: str, exclude: str, when: float) -> tuple[str, ...]:
        """Return the nodes that `where` (-w) and `exclude` (-x) select. Raises SelectionError.

        A condition such as `load>2` is tested with the values that were recorded at the time `when`.
        """
        from .. import inventory as inventories

        inventory = inventories.from_nodes(self.nodes.values())
        selection = inventories.combine_selections(where, exclude, inventory)
        if not selection.needs:  # it depends on no measured values
            return tuple(selection.resolve(inventory))
        statuses = self._read_statuses(when)
        return tuple(selection.resolve(inventory, lambda name: statuses[name]))

    def _read_statuses(self, when: float) -> Mapping[str, Status]:
        """Get the history around a time, and return what `read_statuses` finds in it."""
        from ..monitor.recorder import STEP
        from ..monitor.recorder.excerpt import HistoryRequest

        names = tuple(self.nodes)
        request = HistoryRequest(when - _LOOK_BACK, when + STEP, names, series=None, step=STEP)
        recording = self.open(request)
        if self.team and recording.until < when - _LOOK_BACK / 2:
            recording = self.open(replace(request, since=recording.until - _LOOK_BACK, until=recording.until + STEP))
        return read_statuses(recording, when)

    def open(self, request: HistoryRequest) -> Recording:
        """Return a recording that has at least what the request asks for. Raises StateError."""
        excerpt = None if self.error else self.fetch(request)
        return self.combine(excerpt, request)

    def combine(self, excerpt: Excerpt | None, request: HistoryRequest) -> Recording:
        """Like `open`, with what `fetch` has returned."""
        from ..monitor.recorder import Recording

        if self.team and excerpt:
            return self._stack.enter_context(self.team.open(excerpt, request, self.nodes))
        if self._file is None:
            if not self.may_be_empty:
                raise StateError(_NO_RECORDING, hint=_HINT)
            output.note(f"{_NO_RECORDING}; {_HINT}")
            self._file = self._stack.enter_context(Recording.empty(self.nodes))
        for name, node in self.nodes.items():  # those that only the watcher has recorded can be selected too
            self._file.nodes.setdefault(name, node)
        return self._file

    def fetch(self, request: HistoryRequest) -> Excerpt | None:
        """Ask the watcher. Return None if there is none, if it writes this machine's recording, or if it fails."""
        if self.team is None or self.fleet is None:
            return None
        from ..monitor.team.protocol import WatcherError

        try:
            excerpt = self._start_loop(self.fleet).run(self.team.fetch(request))
        except WatcherError as error:
            if self.error is None:
                output.warning(str(error))
                output.note("showing only what this machine has recorded")
            self.error = error
            return None
        if self.error:
            output.note(f"the watcher {self.team.link.name} answers again")
        self.error = None
        if self.team.warning and self.team.warning != self._warning:
            output.warning(self.team.warning)
        self._warning = self.team.warning
        return excerpt

    def wait(self, seconds: float) -> None:
        """Sleep, and keep the connection to the watcher alive meanwhile."""
        if self._loop:
            import asyncio

            self._loop.run(asyncio.sleep(seconds))
        else:
            time.sleep(seconds)

    def _start_loop(self, fleet: FleetCore) -> asyncio.Runner:
        """Return the event loop on which all requests of this command share one login."""
        import asyncio

        if self._loop is None:
            loop = self._stack.enter_context(asyncio.Runner())
            connections = AsyncExitStack()
            self._stack.callback(lambda: loop.run(connections.aclose()))
            connections.push_async_callback(fleet.close)
            loop.run(connections.enter_async_context(fleet.access.hold_connections()))
            self._loop = loop
        return self._loop

    def note_missing_time(self, recording: Recording, names: Sequence[str], since: float, until: float) -> None:
        """Say when nobody has seen some of these nodes, because a lack of events or values then means nothing."""
        is_exported = self.fleet is None
        if is_exported or (self.team and not self.error):  # a laptop's own recording is expected to have gaps
            note_gaps(recording, names, since, until)
            note_pending(recording, names, since, until)
            note_checked_only(recording, names, since, until)
        note_blindness(recording, names, since, until)

    def encode_watcher(self) -> dict[str, Any]:
        """Return the field `watcher` of a JSON document; no field if the inventory names none."""
        if self.team is None:
            return {}
        error = str(self.error or self._warning) or None
        return {"watcher": {"name": self.team.link.name, "error": error}}


def read_statuses(recording: Recording, when: float) -> Mapping[str, Status]:
    """Return the status of each node at a time, or at the end of the recording if that is earlier."""
    from ..monitor.recorder import STEP

    when = min(when, recording.until)
    # A segment is a period that was recorded without a break, by a monitor or by runs of `gridtui check`.
    # `segment.checked` has the nodes that those runs have checked. It is None for a monitor.
    segments_at_that_time = recording.list_segments(since=when, until=when, now=when)
    was_recorded_by_monitor = any(not segment.checked for segment in segments_at_that_time)
    if was_recorded_by_monitor:
        when -= STEP  # a monitor records in slots of time, so use its last complete one
    return recording.at(when)


def encode_verdict(verdict: Verdict) -> dict[str, Any]:
    """Return a node's recorded health state for JSON. Reasons that were not confirmed ("soft") are left out."""
    return {
        "state": verdict.state.name,
        "layer": verdict.layer,
        "since": verdict.since,
        "maintenance": verdict.maintenance,
        "caused_by": verdict.blamed,  # the machine whose failure makes this node unreachable
        "blamed": verdict.blamed,  # the older name
        "muted": str(verdict.mute.kind) if verdict.mute else None,
        "reasons": [_encode_reason(reason) for reason in verdict.reasons if not reason.soft],
    }


def _encode_reason(reason: Reason) -> dict[str, Any]:
    return {
        "rule": reason.rule,
        "object": reason.object,
        "state": reason.state.name,
        "text": reason.text,
        "since": reason.since,
        "value": reason.value,
    }


def note_blindness(recording: Recording, names: Sequence[str], since: float, until: float) -> None:
    """Say when the recording machine was cut off from some of these nodes."""
    from ..inventory import fold

    for observer, nodes, periods in recording.list_blindness(names, since, min(until, time.time())):
        begin, end = periods.last
        output.note(
            f"{observer} could not reach {fold(nodes)} for {duration(periods.seconds)} of this period,"
            f" last from {format_timestamp(begin)} to {format_timestamp(end)}; the fault may have been on either side"
        )


def note_pending(recording: Recording, names: Sequence[str], since: float, until: float) -> None:
    """Say when a monitor that had just started did not know the state of some of these nodes yet."""
    by_node = {name: recording.list_pending(name, since, min(until, time.time())) for name in names}
    _note_periods(by_node, "after a monitor's start or pause, the state of {nodes} was unknown {when}")


def note_checked_only(recording: Recording, names: Sequence[str], since: float, until: float) -> None:
    """Say when runs of `check` have stood in for a monitor."""
    by_node = {name: recording.list_checked_only(name, since, min(until, time.time())) for name in names}
    _note_periods(by_node, "only runs of `check` have seen {nodes} {when}; problems between them are missing")


def _note_periods(by_node: Mapping[str, Coverage], template: str) -> None:
    """Print a note about the nodes that have any periods. `template` has the fields `nodes` and `when`."""
    from ..inventory import fold
    from ..monitor.recorder.coverage import Coverage

    nodes = [name for name, periods in by_node.items() if periods.seconds >= 1]
    if not nodes:
        return
    periods = Coverage(period for name in nodes for period in by_node[name])
    begin, end = periods.last
    latest = f"{format_timestamp(begin)} to {format_timestamp(end)}"
    when = f"for {duration(periods.seconds)} of this period, last from {latest}"
    output.note(template.format(nodes=fold(nodes), when=when))


def note_gaps(recording: Recording, names: Sequence[str], since: float, until: float) -> None:
    """Say when nobody has recorded some of these nodes."""
    from ..inventory import fold

    if not recording.spans:
        return
    names_by_gaps: dict[tuple[tuple[float, float], ...], list[str]] = {}
    for name in names:
        gaps = tuple(recording.gaps(max(since, recording.since), min(until, time.time()), name))
        if gaps:
            names_by_gaps.setdefault(gaps, []).append(name)

    for gaps, affected in names_by_gaps.items():
        seconds = sum(end - begin for begin, end in gaps)
        nodes = "" if len(affected) == len(names) else f" for {fold(affected)}"
        begin, end = gaps[-1]
        latest = f"{format_timestamp(begin)} to {format_timestamp(end)}"
        output.note(f"nobody has recorded {duration(seconds)} of this period{nodes}; the latest gap is from {latest}")
