"""`gridtui history`: show and export recorded states and metrics."""

from __future__ import annotations

import csv
import io
import math
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...model import clean, duration, size
from ...model.metrics import METRICS
from ...monitor.event_text import format_reasons, label_verdict
from .. import exits, output, recordings
from ..base import CliContext, Duration, format_options, format_timestamp, selection_options, subcommand
from ..targets import require_selected

if TYPE_CHECKING:
    from ...monitor.recorder import Recording, Series
    from ...monitor.recorder.serialiser import StateSnapshot

DEFAULT_ROWS = 60
"""Maximum rows per node without --step."""
STEPS = (10, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 14400, 43200, 86400)
NOT_RECORDED = "not recorded"
MAX_VALUES = 2_000_000
"""A request for more values is probably a typo."""


def _parse_metrics(_: click.Context, __: click.Parameter, value: str | None) -> tuple[str, ...]:
    from ...monitor.history import OBJECT_METRICS
    from ...monitor.recorder import RECORDED

    names = tuple(filter(None, (part.strip() for part in (value or "").split(","))))
    for name in names:
        metric, part = name.partition(":")[::2]
        if name not in RECORDED and not (part and metric in OBJECT_METRICS):
            raise click.BadParameter(
                f"metric {name!r} is not recorded; choose from {', '.join(RECORDED)}, disk:MOUNT, gpu:NUMBER"
            )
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
    with recordings.open_or_empty(context, source) as recording:
        begin, end = recordings.parse_period(recording, since, until, source is not None)
        names = recordings.select_nodes(recording, where, exclude, end)
        require_selected(names)
        resolution = step or _choose_step(end - begin)
        if metrics and not plot and len(names) * len(metrics) * (end - begin) / resolution > MAX_VALUES:
            raise click.UsageError(
                f"more than {MAX_VALUES:,} values; use a larger --step, fewer nodes or a shorter period"
            )
        form = "json" if as_json else form
        if plot:
            from ..history_plots import show_plots

            # A monitor has not yet written its last minute.
            end = recording.until if begin < recording.until and 0 < end - recording.until < 70 else end
            path = recording.path if recording.spans else None
            show_plots(path, names, metrics or ("cpu", "mem"), begin, end, has_jobs=source is None)
        elif metrics:
            # Text distinguishes a lost ping from a missing value. In CSV and JSON, `loss` does.
            keys = {metric: "echoes" if metric == "rtt" and form == "text" else metric for metric in metrics}
            series_by_node = {
                name: {metric: recording.series(name, key, begin, end, resolution) for metric, key in keys.items()}
                for name in names
            }
            _show_values(series_by_node, metrics, begin, end, form)
        else:
            _show_states(recording, names, begin, end, form)
        interval = max((segment.interval for segment in recording.list_segments(begin, end, end)), default=0)
        if interval and form == "text":
            output.note(f"checks ran up to {duration(interval)} apart; shorter problems and peaks may be missing")
    return exits.OK


def _choose_step(span: float) -> float:
    return next((step for step in STEPS if span / step <= DEFAULT_ROWS), STEPS[-1])


def _iter_rows(series_by_node: dict[str, dict[str, Series]]) -> Iterator[tuple[float, str, list[float]]]:
    """Yield time, node and values, skipping times without any value."""
    for name, by_metric in series_by_node.items():
        first = next(iter(by_metric.values()))
        for index in range(len(first.values)):
            values = [series.values[index] if index < len(series.values) else math.nan for series in by_metric.values()]
            if not all(map(math.isnan, values)):
                yield first.start + index * first.step, name, values


def _show_values(
    series_by_node: dict[str, dict[str, Series]], metrics: Sequence[str], since: float, until: float, form: str
) -> None:
    if form == "json":
        nodes = [
            {
                "name": name,
                "series": {
                    metric: {
                        "start": series.start,
                        "step": series.step,
                        "values": [None if math.isnan(value) else round(value, 6) for value in series.values],
                    }
                    for metric, series in by_metric.items()
                },
            }
            for name, by_metric in series_by_node.items()
        ]
        output.document({"schema": 1, "since": since, "until": until, "nodes": nodes})
    elif form == "csv":
        _print_csv(
            ("time", "node", *metrics),
            (
                (f"{when:.0f}", name, *("" if math.isnan(value) else f"{value:.6g}" for value in values))
                for when, name, values in _iter_rows(series_by_node)
            ),
        )
    else:
        rows = [
            (
                format_timestamp(when),
                name,
                *(_format_value(metric, value) for metric, value in zip(metrics, values, strict=True)),
            )
            for when, name, values in _iter_rows(series_by_node)
        ]
        if rows:
            titles = (clean(metric) if ":" in metric else metric.upper() for metric in metrics)
            output.table(("TIME", "NODE", *titles), rows, range(2, 2 + len(metrics)))
        else:
            output.note("no data recorded in this period")


def _format_value(metric: str, value: float) -> str:
    if math.isnan(value):
        return "·"
    if value == math.inf:
        return "lost"
    unit = METRICS[metric.partition(":")[0]].unit
    if unit == "s":
        return f"{value * 1000:.3g} ms" if value < 1 else f"{value:.3g} s"
    if unit in ("B", "B/s"):
        return size(value) + unit[1:]
    return f"{value:.1f}{unit}" if unit in ("%", "") else f"{value:.1f} {unit}"


def _show_states(recording: Recording, names: Sequence[str], since: float, until: float, form: str) -> None:
    states_by_node = recording.states(names, since, until)
    list_gaps = partial(recording.gaps, max(since, recording.since), until)
    if form == "json":
        nodes: list[dict[str, Any]] = [
            {
                "name": name,
                "states": [
                    {"time": max(since, when), **recordings.encode_verdict(verdict)} for when, (verdict, _) in states
                ],
                "gaps": list_gaps(name),
            }
            for name, states in states_by_node.items()
        ]
        output.document({"schema": 1, "since": since, "until": until, "gaps": list_gaps(), "nodes": nodes})
        return
    rows = []
    for name, states in states_by_node.items():
        changes = [(max(since, when), *_describe_state(snapshot)) for when, snapshot in states]
        rows += [(name, *row) for row in _merge_intervals(changes, list_gaps(name), until)]
    if form == "csv":
        _print_csv(
            ("node", "time", "seconds", "state", "why"),
            ((name, f"{when:.3f}", f"{end - when:.3f}", label, reason) for name, when, end, label, reason in rows),
        )
    elif rows:
        output.table(
            ("NODE", "FROM", "FOR", "STATE", "REASON"),
            [
                (name, format_timestamp(when), duration(end - when), label, reason)
                for name, when, end, label, reason in rows
            ],
            (2,),
        )
    else:
        output.note("no data recorded in this period")


StateChange = tuple[float, str, str, tuple[str, ...]]
"""Start time, state label, reasons and violated rules."""


def _describe_state(snapshot: StateSnapshot) -> tuple[str, str, tuple[str, ...]]:
    verdict, reach = snapshot
    if reach.pending and not verdict.known:
        return "pending", "", ()
    rules = tuple(sorted(reason.key for reason in verdict.reasons if not reason.soft))
    return label_verdict(verdict), format_reasons(verdict), rules


def _merge_intervals(
    states: Sequence[StateChange], gaps: Sequence[tuple[float, float]], until: float
) -> Iterator[tuple[float, float, str, str]]:
    """Yield start, end, state and reasons. Merges neighbours with the same state and rules, and marks gaps."""
    cuts = [*states, *((begin, NOT_RECORDED, "", ()) for begin, _ in gaps)]
    for _, end in gaps:
        if end < until and (before := [state for state in states if state[0] <= end]):
            cuts.append((end, *before[-1][1:]))
    cuts = [cut for cut in sorted(cuts, key=lambda cut: cut[0]) if not any(begin < cut[0] < end for begin, end in gaps)]
    current: StateChange | None = None
    for cut in cuts:
        if current is not None and (cut[1], cut[3]) == (current[1], current[3]):
            continue
        if current is not None and cut[0] > current[0]:
            yield current[0], cut[0], current[1], current[2]
        current = cut
    if current is not None and until > current[0]:
        yield current[0], until, current[1], current[2]


def _print_csv(head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(head)
    writer.writerows(rows)
    output.data(text.getvalue())


@subcommand("about", short_help="Describe the recording.")
@recordings.source_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def about(context: CliContext, source: Path | None, as_json: bool) -> int:
    """Show the recording's path, size, number of nodes and period."""
    with recordings.open_recording(context, source) as recording:
        file_size = recording.path.stat().st_size
        if as_json:
            body = {
                "schema": 1,
                "file": str(recording.path),
                "bytes": file_size,
                "since": recording.since,
                "until": recording.until,
                "nodes": len(recording.nodes),
                **dict.fromkeys(("segments", "stretches"), len(recording.spans)),
                "exported": recording.about.get("exported"),
            }
            output.document(body)
        else:
            period = [format_timestamp(when) if when else "" for when in (recording.since, recording.until)]
            row = (str(recording.path), size(file_size), str(len(recording.nodes)), *period, str(len(recording.spans)))
            output.table(("FILE", "SIZE", "NODES", "SINCE", "UNTIL", "SEGMENTS"), [row], (1, 2, 5))
    return exits.OK


@subcommand("export", short_help="Export a recording to a file.")
@click.argument("path", metavar="FILE", type=click.Path(path_type=Path))
@selection_options
@recordings.period_options("1d")
@click.option("--plain", is_flag=True, help="Do not redact names, addresses, users, labels and texts.")
def export(
    context: CliContext, path: Path, where: str, exclude: str, since: str, until: str, source: Path | None, plain: bool
) -> int:
    """Export a period to FILE, for `gridtui replay FILE` and `--from FILE`.

    Names, addresses, labels and texts are replaced by consistent placeholders; numbers and times are unchanged. Exit status: 0, 1 if FILE
    cannot be written, 3 if nothing is selected.
    """
    from ...monitor.recorder import export_recording

    with recordings.open_recording(context, source) as recording:
        begin, end = recordings.parse_period(recording, since, until, source is not None)
        names = recordings.select_nodes(recording, where, exclude, end)
        require_selected(names)
        started = time.monotonic()
        file_size = export_recording(recording, path, begin, end, names, redacted=not plain)
    how = "not redacted" if plain else "redacted"
    output.note(f"{path}: {len(names)} nodes, {size(file_size)}, {how}, in {time.monotonic() - started:.1f} s")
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
