"""Options and output shared by `history`, `events` and `replay`."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ..errors import StateError
from ..model import Reason, Verdict, amounts
from . import output
from .base import Body, CliContext, combine_options

if TYPE_CHECKING:
    from ..monitor.recorder import Recording

_NO_RECORDING = "no recording for this inventory yet"
_HINT = "`check`, `watch` and the dashboard record, unless history.on is false in the settings"


source_option = click.option(
    "--from", "source", type=click.Path(path_type=Path), metavar="FILE", help="Read an exported recording."
)


def period_options(since: str) -> Callable[[Body], Body]:
    """Add `--since`, whose default is `since`, and `--until` and `--from`."""
    since_help = "Start at TIME: `2h` ago, `14:30`, `2026-11-22T14:30`."
    return combine_options(
        click.option("--since", default=since, metavar="TIME", show_default=True, help=since_help),
        click.option("--until", default="now", metavar="TIME", help="End at TIME.  [default: now]"),
        source_option,
    )


def find_recording(context: CliContext) -> Path:
    """Return the path of the inventory's recording. Raises StateError if there is none."""
    path = context.fleet(need_nodes=False).live.recording
    if path is None:
        raise StateError(_NO_RECORDING, hint=_HINT)
    return path


def open_recording(context: CliContext, source: Path | None) -> Recording:
    """Open `source`, or the inventory's recording. Raises StateError."""
    from ..monitor.recorder import Recording

    path = find_recording(context) if source is None else source
    return Recording.open(path)


def open_or_empty(context: CliContext, source: Path | None) -> Recording:
    """Like `open_recording`, but print a note and return an empty recording if the inventory has none."""
    from ..monitor.recorder import Recording

    if source is None:
        # `live.recording` is the path of the recording, if one exists.
        fleet = context.fleet(need_nodes=False)
        if fleet.live.recording is None:
            output.note(f"{_NO_RECORDING}; {_HINT}")
            return Recording.empty(fleet.nodes)
    return open_recording(context, source)


def parse_period(recording: Recording, since: str, until: str, exported: bool) -> tuple[float, float]:
    """Return the values of `--since` and `--until` as seconds since the epoch. Raises click.BadParameter.

    `2h` means two hours ago or, if the recording is an `exported` file, two hours before its end.
    """
    now = recording.until if exported else time.time()
    begin = amounts.parse_time(since, now)
    end = amounts.parse_time(until, now)
    if begin >= end:
        raise click.BadParameter(f"--since {since} is not before --until {until}")
    return begin, end


def select_nodes(recording: Recording, where: str, exclude: str, when: float) -> list[str]:
    """Return the recorded nodes that `where` (-w) and `exclude` (-x) select. Raises SelectionError.

    A condition such as `load>2` is tested with the values that were recorded at the time `when`.
    """
    from .. import inventory as inventories
    from ..monitor.recorder import STEP

    inventory = inventories.from_nodes(recording.nodes.values())
    selection = inventories.combine_selections(where, exclude, inventory)
    if not selection.needs:  # it depends on no measured values
        return list(selection.resolve(inventory))

    when = min(when, recording.until)
    # A segment is a period that was recorded without a break, by a monitor or by runs of `gridtui check`.
    # `segment.checked` has the nodes that those runs have checked. It is None for a monitor.
    segments_at_that_time = recording.list_segments(since=when, until=when, now=when)
    was_recorded_by_monitor = any(not segment.checked for segment in segments_at_that_time)
    if was_recorded_by_monitor:
        when -= STEP  # a monitor records in slots of time, so use its last complete one
    statuses = recording.at(when)
    return list(selection.resolve(inventory, lambda name: statuses[name]))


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
