"""`gridtui history`: show and export recorded states and metrics.

A recording is the file in which the monitor stores them. It consists of segments, in each of which a monitor was
running. A gap is a period in which nothing was recorded. A series holds the values of one metric, at equal steps of
time, with NaN where there is no value. `form` is the output format: `text`, `csv` or `json`.

A recorded state (a snapshot) is a pair: the verdict, which is the health of a node with its reasons, and the reach,
which is how far the connection got. `source` is the value of --from: an exported recording to read instead.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from ...model import clean, duration, size
from ...model.metrics import METRICS
from ...monitor.event_text import format_reasons, label_verdict
from .. import exits, output, recordings
from ..base import CliContext, Duration, format_options, format_timestamp, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
    from ...monitor.recorder import Recording, Series
    from ...monitor.recorder.excerpt import HistoryRequest
    from ...monitor.recorder.serialiser import StateSnapshot

DEFAULT_ROWS = 60
"""Maximum rows per node without --step."""
STEPS = (10, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 43200, 86400)
"""The seconds per row to choose from without --step."""
NOT_RECORDED = "not recorded"
MAX_VALUES = 2_000_000
"""A request for more values is probably a typo."""
_MAX_WRITE_DELAY = 70
"""Seconds by which the recording of a running monitor may lag: it has not yet written its last minute."""


def _parse_metrics(_: click.Context, __: click.Parameter, value: str | None) -> tuple[str, ...]:
    """Split the value of --metric at its commas, and reject the metrics that are not recorded."""
    from ...model.metrics import is_check_time
    from ...monitor.history import OBJECT_METRICS
    from ...monitor.recorder import RECORDED

    words = [word.strip() for word in (value or "").split(",")]
    names = tuple(word for word in words if word)
    for name in names:
        metric, _colon, device = name.partition(":")  # such as `disk:/home` or `gpu:0`
        is_of_one_device = device and metric in OBJECT_METRICS
        if name not in RECORDED and not is_of_one_device and not is_check_time(name):
            choices = ", ".join(RECORDED)
            of_devices = "disk:MOUNT, pool:NAME, pool.meta:NAME, gpu:NUMBER, check.NAME.time"
            raise click.BadParameter(f"metric {name!r} is not recorded; choose from {choices}, {of_devices}")
    return names


@subcommand("show", short_help="Show recorded states or metrics.")
@selection_options
@click.option(
    "-m",
    "--metric",
    "metrics",
    metavar="M,M",
    callback=_parse_metrics,
    help="Show these metrics instead of states: `cpu,rtt,disk:/home,gpu:0`.",
)
@recordings.period_options("1h")
@click.option(
    "--step",
    type=Duration(),
    metavar="TIME",
    help="Set the time between values: `1min`, `1h`.  [default: about 60 rows]",
)
@format_options("text", "csv", "json")
@click.option("--plot", is_flag=True, help="Draw the metrics, by default `cpu,mem`, with outages and events.")
def show(
    context: CliContext,
    where: str,
    exclude: str,
    metrics: tuple[str, ...],
    since: str,
    until: str,
    source: Path | None,
    step: float | None,
    form: str,
    as_json: bool,
    plot: bool,
) -> int:
    """Show the recorded states of nodes, or metrics averaged over each step.

    Exit status: 0, or 3 if nothing is selected.
    """
    if plot and (step or as_json or form != "text"):
        raise click.UsageError("cannot combine --plot with --step, --format or --json")
    if as_json:
        form = "json"

    from ...monitor.recorder.excerpt import HistoryRequest

    with recordings.History(context, source, may_be_empty=True) as history:
        begin, end = history.parse_period(since, until)
        names = history.select_nodes(where, exclude, when=end)
        require_selected(names)

        if plot:
            recording = _plot_metrics(history, names, metrics or ("cpu", "mem"), begin, end)
            recordings.note_blindness(recording, names, begin, end)
        elif metrics:
            step = step or _choose_step(end - begin)
            recording = history.open(_request_values(names, metrics, begin, end, step))
            series_by_node = _read_series(recording, names, metrics, begin, end, step, form)
            _show_values(series_by_node, metrics, begin, end, form, history.encode_watcher())
            history.note_missing_time(recording, names, begin, end)
        else:
            recording = history.open(HistoryRequest(begin, end, names))
            if form == "json":
                output.document(_encode_states(recording, names, begin, end) | history.encode_watcher())
            else:
                _show_states(recording, names, begin, end, form)
            if history.team:
                recordings.note_checked_only(recording, names, begin, end)

        # A segment has an interval if it was recorded by regular checks, as from cron. Otherwise that is 0.
        segments = recording.list_segments(begin, end, now=end)
        interval = max((segment.interval for segment in segments), default=0)
        if interval and form == "text":
            output.note(f"checks ran up to {duration(interval)} apart; shorter problems and peaks may be missing")
    return exits.OK


def _plot_metrics(
    history: recordings.History, names: tuple[str, ...], metrics: Sequence[str], since: float, until: float
) -> Recording:
    """Print one plot for each metric, and return the recording that they show."""
    from ...monitor.recorder.excerpt import HistoryRequest
    from ..history_plots import choose_series, choose_window, show_plots

    # The plots may end a little earlier, and then have other buckets of time. So ask for enough for both cases.
    window = choose_window(since, until)
    margin = 2 * window.step
    least_step = window.step * max(0.0, 1 - _MAX_WRITE_DELAY / (until - since))
    series = choose_series(names, metrics)
    recording = history.open(HistoryRequest(since - margin, until + margin, names, series, least_step))

    # The seconds that a running monitor has not written yet must not look like a gap.
    lags_behind = 0 < until - recording.until < _MAX_WRITE_DELAY
    if lags_behind and since < recording.until:
        until = recording.until
    # An exported recording has nothing to do with this machine's jobs, so its plots do not mark them.
    show_plots(recording, names, metrics, since, until, has_jobs=history.fleet is not None)
    return recording


def _request_values(
    names: tuple[str, ...], metrics: Sequence[str], since: float, until: float, step: float
) -> HistoryRequest:
    """Return what a table of values needs. Raises click.UsageError if it would have too many."""
    from ...monitor.recorder.excerpt import HistoryRequest

    value_count = len(names) * len(metrics) * (until - since) / step
    if value_count > MAX_VALUES:
        raise click.UsageError(f"more than {MAX_VALUES:,} values; use a larger --step, fewer nodes or a shorter period")
    series = frozenset([*metrics, "loss"] if "rtt" in metrics else metrics)
    margin = 2 * step  # the first and the last row reach beyond the period, and the step is rounded
    return HistoryRequest(since - margin, until + margin, names, series, step)


def _read_series(
    recording: Recording,
    names: Sequence[str],
    metrics: Sequence[str],
    since: float,
    until: float,
    step: float,
    form: str,
) -> dict[str, dict[str, Series]]:
    """Return the series of each node, by metric."""
    recorded_names = {metric: metric for metric in metrics}
    if "rtt" in metrics and form == "text":
        # Read the round-trip times from the series `echoes`, in which a lost ping differs from a missing value.
        # In CSV and JSON, the metric `loss` shows lost pings instead.
        recorded_names["rtt"] = "echoes"

    series_by_node = {}
    for name in names:
        series_by_node[name] = {
            metric: recording.series(name, recorded_name, since, until, step)
            for metric, recorded_name in recorded_names.items()
        }
    return series_by_node


def _choose_step(seconds: float) -> float:
    """Return the smallest of `STEPS` that divides `seconds` into at most `DEFAULT_ROWS` rows, or else the largest."""
    for step in STEPS:
        if seconds / step <= DEFAULT_ROWS:
            return step
    return STEPS[-1]


def _iter_rows(series_by_node: dict[str, dict[str, Series]]) -> Iterator[tuple[float, str, list[float]]]:
    """Yield a time, a node, and the value of each metric then. Times without any value are skipped."""
    for name, by_metric in series_by_node.items():
        all_series = list(by_metric.values())
        first = all_series[0]  # it gives the times
        for index in range(len(first.values)):
            values = [series.values[index] if index < len(series.values) else math.nan for series in all_series]
            if not all(map(math.isnan, values)):
                yield first.start + index * first.step, name, values


def _show_values(
    series_by_node: dict[str, dict[str, Series]],
    metrics: Sequence[str],
    since: float,
    until: float,
    form: str,
    more_fields: dict[str, Any],
) -> None:
    """Print the series of each node, in the chosen format. JSON also gets `more_fields`."""
    if form == "json":
        nodes = []
        for name, by_metric in series_by_node.items():
            encoded = {metric: _encode_series(series) for metric, series in by_metric.items()}
            nodes.append({"name": name, "series": encoded})
        output.document({"schema": 1, "since": since, "until": until, "nodes": nodes} | more_fields)
    elif form == "csv":
        output.csv(("time", "node", *metrics), _format_csv_values(series_by_node))
    else:
        _print_value_table(series_by_node, metrics)


def _encode_series(series: Series) -> dict[str, object]:
    values = [None if math.isnan(value) else round(value, 6) for value in series.values]
    return {"start": series.start, "step": series.step, "values": values}


def _format_csv_values(series_by_node: dict[str, dict[str, Series]]) -> Iterator[Sequence[str]]:
    for when, name, values in _iter_rows(series_by_node):
        cells = ["" if math.isnan(value) else f"{value:.6g}" for value in values]
        yield f"{when:.0f}", name, *cells


def _print_value_table(series_by_node: dict[str, dict[str, Series]], metrics: Sequence[str]) -> None:
    """Print a row for each time and node, with a column for each metric."""
    rows = []
    for when, name, values in _iter_rows(series_by_node):
        cells = [_format_value(metric, value) for metric, value in zip(metrics, values, strict=True)]
        rows.append((format_timestamp(when), name, *cells))
    if not rows:
        output.note("no data recorded in this period")
        return

    # A title such as `disk:/home` keeps its case.
    titles = [clean(metric) if ":" in metric else metric.upper() for metric in metrics]
    output.table(("TIME", "NODE", *titles), rows, right=range(2, 2 + len(metrics)))


def _format_value(metric: str, value: float) -> str:
    """Format a value with its metric's unit. NaN is a missing value, and infinity is a lost ping."""
    if math.isnan(value):
        return "·"
    if value == math.inf:
        return "lost"

    base_metric, _, _device = metric.partition(":")
    unit = METRICS[base_metric].unit
    if unit == "s":
        return f"{value * 1000:.3g} ms" if value < 1 else f"{value:.3g} s"
    if unit == "B":
        return size(value)
    if unit == "B/s":
        return f"{size(value)}/s"
    if unit in ("%", ""):
        return f"{value:.1f}{unit}"
    return f"{value:.1f} {unit}"


class StateChange(NamedTuple):
    """The state that a node has from a certain time on."""

    time: float
    label: str
    """Such as `up`, `warning` or `down: tcp`."""
    reasons: str
    rules: tuple[str, ...]
    """The violated rules. Unlike `reasons`, they contain no measured values."""


def _show_states(recording: Recording, names: Sequence[str], since: float, until: float, form: str) -> None:
    """Print how the state of each node has changed, as text or CSV."""
    intervals = []
    for name, states in recording.states(names, since, until).items():
        # A state that began before the period is shown from the start of the period.
        changes = [_describe_state(max(since, when), snapshot) for when, snapshot in states]
        # The time before the recording began is no gap.
        gaps = recording.gaps(max(since, recording.since), until, name)
        unwatched = recording.list_unwatched(max(since, recording.since), until, name)
        merged = _merge_intervals(changes, gaps, until)
        intervals += [(name, *interval) for interval in _mark_checked_only(merged, unwatched)]

    if form == "csv":
        csv_rows = (
            (name, f"{start:.3f}", f"{end - start:.3f}", label, reasons)
            for name, start, end, label, reasons in intervals
        )
        output.csv(("node", "time", "seconds", "state", "why"), csv_rows)
    elif intervals:
        rows = [
            (name, format_timestamp(start), duration(end - start), label, reasons)
            for name, start, end, label, reasons in intervals
        ]
        output.table(("NODE", "FROM", "FOR", "STATE", "REASON"), rows, right=(2,))
    else:
        output.note("no data recorded in this period")


def _encode_states(recording: Recording, names: Sequence[str], since: float, until: float) -> dict[str, Any]:
    """Return the JSON of each node's states and gaps, and the gaps in which no node at all was recorded."""
    states_by_node = recording.states(names, since, until)
    recorded_since = max(since, recording.since)
    nodes = []
    for name, states in states_by_node.items():
        entries = []
        for when, (verdict, _reach) in states:
            start = max(since, when)  # the first state may have begun before the period
            entries.append({"time": start, **recordings.encode_verdict(verdict)})
        nodes.append({"name": name, "states": entries, "gaps": recording.list_unwatched(recorded_since, until, name)})
    gaps = recording.list_unwatched(recorded_since, until)
    return {"schema": 1, "since": since, "until": until, "gaps": gaps, "nodes": nodes}


def _describe_state(when: float, snapshot: StateSnapshot) -> StateChange:
    """Put a recorded state into words. A node is `pending` until its first check has ended."""
    verdict, reach = snapshot
    if reach.pending and not verdict.known:
        return StateChange(when, label="pending", reasons="", rules=())
    confirmed_reasons = [reason for reason in verdict.reasons if not reason.soft]
    rules = tuple(sorted(reason.key for reason in confirmed_reasons))  # such as `mem` and `disk:/boot`
    return StateChange(when, label_verdict(verdict), format_reasons(verdict), rules)


def _merge_intervals(
    states: Sequence[StateChange], gaps: Sequence[tuple[float, float]], until: float
) -> Iterator[tuple[float, float, str, str]]:
    """Yield the start, end, label and reasons of each interval in which a node had one state.

    Neighbours with the same label and rules become one interval, with the reasons of the first. Gaps are intervals too.
    """
    current = None  # the change with which the open interval began
    for change in _insert_gaps(states, gaps, until):
        if current is not None:
            if change.label == current.label and change.rules == current.rules:
                continue
            if change.time > current.time:
                yield current.time, change.time, current.label, current.reasons
        current = change
    if current is not None and until > current.time:
        yield current.time, until, current.label, current.reasons


def _mark_checked_only(
    intervals: Iterable[tuple[float, float, str, str]], unwatched: Iterable[tuple[float, float]]
) -> list[tuple[float, float, str, str]]:
    """Split the intervals, so that those parts of a state that only runs of `check` have seen say so."""
    from ...monitor.recorder.coverage import Coverage

    periods = Coverage(unwatched)
    parts = []
    for start, end, label, reasons in intervals:
        checked_label = label if label == NOT_RECORDED else f"{label} when checked"
        parts += [(*period, checked_label, reasons) for period in periods.iter_covered(start, end)]
        parts += [(*period, label, reasons) for period in periods.iter_uncovered(start, end)]
    return sorted((start, end, label, reasons) for start, end, label, reasons in parts if start < end)


def _insert_gaps(states: Sequence[StateChange], gaps: Sequence[tuple[float, float]], until: float) -> list[StateChange]:
    """Return the changes sorted by time, with the state "not recorded" during each gap.

    `states` are in the order of time, and each gap is a start and an end. At the end of a gap, the node gets its latest
    state again, unless the period (`until`) ends there too.
    """
    changes = list(states)
    changes += [StateChange(begin, label=NOT_RECORDED, reasons="", rules=()) for begin, _ in gaps]
    for _, end in gaps:
        earlier = [state for state in states if state.time <= end]
        if earlier and end < until:
            changes.append(earlier[-1]._replace(time=end))
    changes.sort(key=lambda change: change.time)

    def is_inside_gap(change: StateChange) -> bool:
        return any(begin < change.time < end for begin, end in gaps)

    return [change for change in changes if not is_inside_gap(change)]


@subcommand("about", short_help="Describe the recording.")
@recordings.source_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def about(context: CliContext, source: Path | None, as_json: bool) -> int:
    """Show the recording's path, size, number of nodes and period."""
    with recordings.History(context, source, may_be_empty=False) as history:
        recording = _open_file(history)
        file_size = recording.path.stat().st_size
        segment_count = len(recording.spans)
        if as_json:
            body = {
                "schema": 1,
                "file": str(recording.path),
                "bytes": file_size,
                "since": recording.since,
                "until": recording.until,
                "nodes": len(recording.nodes),
                "segments": segment_count,
                "stretches": segment_count,  # the released name of `segments`
                "exported": recording.about.get("exported"),  # None unless `history export` wrote the file
            }
            output.document(body | history.encode_watcher())
        else:
            row = (
                str(recording.path),
                size(file_size),
                str(len(recording.nodes)),
                format_timestamp(recording.since) if recording.since else "",
                format_timestamp(recording.until) if recording.until else "",
                str(segment_count),
            )
            output.table(("FILE", "SIZE", "NODES", "SINCE", "UNTIL", "SEGMENTS"), [row], right=(1, 2, 5))
    return exits.OK


def _open_file(history: recordings.History) -> Recording:
    """Return the exported file, or this machine's own recording. First say what the team's watcher has besides."""
    from ...monitor.recorder.excerpt import HistoryRequest

    no_nodes = HistoryRequest(since=0.0, until=0.0, nodes=())
    excerpt = history.fetch(no_nodes)
    if history.team and excerpt:
        name = history.team.link.name
        period = f"from {format_timestamp(excerpt.since)} to {format_timestamp(excerpt.until)}"
        output.note(f"the watcher {name} has recorded {period if excerpt.until else 'nothing yet'}")
        output.note("`history`, `events` and `history export` include that; the rest is about this machine's file")
    return history.combine(None, no_nodes)


@subcommand("export", short_help="Export a recording to a file.")
@click.argument("path", metavar="FILE", type=click.Path(path_type=Path))
@selection_options
@recordings.period_options("1d")
@click.option("--plain", is_flag=True, help="Do not redact names, addresses, users, labels and texts.")
def export(
    context: CliContext, path: Path, where: str, exclude: str, since: str, until: str, source: Path | None, plain: bool
) -> int:
    """Export a period to FILE, for `gridtui replay FILE` and `--from FILE`.

    Names, addresses, labels and texts are replaced by consistent placeholders; numbers and times are unchanged. Exit
    status: 0, 1 if FILE cannot be written, 3 if nothing is selected.
    """
    from ...monitor.recorder import export_recording
    from ...monitor.recorder.excerpt import HistoryRequest

    with recordings.History(context, source, may_be_empty=False) as history:
        begin, end = history.parse_period(since, until)
        names = history.select_nodes(where, exclude, when=end)
        require_selected(names)
        started = time.monotonic()
        recording = history.open(HistoryRequest(begin, end, names, series=None))
        names = tuple(name for name in names if recording.has_node(name))
        file_size = export_recording(recording, path, begin, end, names, redacted=not plain)

    seconds = time.monotonic() - started
    redaction = "not redacted" if plain else "redacted"
    output.note(f"{path}: {len(names)} nodes, {size(file_size)}, {redaction}, in {seconds:.1f} s")
    return exits.OK


class _HistoryGroup(click.Group):
    """A group whose default command is `show`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        first = args[0] if args else ""
        if first not in self.commands and first not in ("-h", "--help"):
            args = ["show", *args]
        return super().parse_args(ctx, args)


command = _HistoryGroup(
    "history",
    commands={"show": show, "about": about, "export": export},
    help="Show or export recorded states and metrics. The default command is `show`.",
)
