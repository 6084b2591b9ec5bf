"""The tools that only read.

The agent reads the docstrings of tools and of pydantic models, which is why the models have none. To "fold" entries is
to join those that are identical for several nodes. A "soft" problem is one that is not confirmed yet.

`access` says what the agent may see, and `access.hidden` is a selection of the nodes to exclude. A node's "verdict" is
its health state, with a "reason" for each problem. Its "posture" is the result of a security scan.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import aclosing
from functools import partial
from typing import TYPE_CHECKING, Literal, NamedTuple

from pydantic import Field

from ...errors import UsageError
from ...events import Event, MessageLogged, NodeRebooted, VerdictChanged
from ...fleet.gpus import Card, drop_arguments, format_holder, read_board
from ...model import State, Verdict, amounts, size
from ...model.metrics import METRICS
from ...monitor.health import CheckReport, NodeReport
from ...monitor.recorder import RECORDED, Recording
from ...monitor.recorder.excerpt import HistoryRequest
from ...monitor.team.history import LAST_TIME
from ...monitor.team.protocol import WatcherError
from ...ops.logs import LogNotice, LogQuery
from ...playbooks import PlaybookPlan
from ...playbooks.model import PlaybookEvent, TaskResult, TaskState
from .access import AgentAccess
from .tools import (
    Arguments,
    Findings,
    NodeEntry,
    RequiredWhere,
    Selected,
    Tool,
    count_statuses,
    fold_entries,
    format_time,
)

if TYPE_CHECKING:
    from ...monitor.oneshot import Examination
    from ...monitor.posture import PostureReport
    from ...ops.logs import LogLine

MAX_RUNTIME = 50.0
"""Seconds that a tool waits for nodes. Many clients give up after 60."""
MAX_LOG_LINES = 20_000
"""The most log lines to read, from all nodes together."""
_HISTORY_STEPS = 500
"""Into how many steps the time is divided to summarise a metric."""
_WORST_FIRST = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK)
_ERROR_SEVERITY = 0
"""Sorts the errors of security scans after all findings, whose severities are from 1 to 3."""


# What the inventory and the user's options say about a node.
class NodeSettings(NodeEntry):
    groups: tuple[str, ...] = ()
    labels: tuple[str, ...] = ()
    allowed: tuple[str, ...] = Field(
        default=(), description="The kinds of changes that the user allows on these nodes."
    )


async def list_nodes(access: AgentAccess, arguments: Selected) -> Findings[NodeSettings]:
    """List nodes with their groups and labels, and the changes that are allowed on them."""

    def describe(name: str) -> NodeSettings:
        node = access.inventory.nodes[name]
        labels = {} if "labels" in node.encrypted else node.labels  # those from an Ansible vault stay secret
        allowed = [kind for kind, granted in access.grants.items() if name in granted]
        return NodeSettings(
            groups=node.groups,
            labels=tuple(f"{key}={value}" for key, value in labels.items()),
            allowed=tuple(allowed),
        )

    names = await access.choose(arguments.where)
    entries = fold_entries((name, describe(name)) for name in names)
    summary = count_statuses(dict.fromkeys(names, "nodes"))  # such as `nodes: 2 (web[1-2])`
    return Findings(summary, entries)


# The outcome of a check for a node.
class Health(NodeEntry):
    state: str
    problems: tuple[str, ...] = ()
    muted: str = Field(default="", description="Why this raises no alert.")


async def check(access: AgentAccess, arguments: Selected) -> Findings[Health]:
    """Check the health of nodes now: reachability, load, memory, disks, failed services and more. Worst first."""
    report = await _check(access, arguments.where)
    counts = ", ".join(f"{count} {kind}" for kind, count in report.counts.items() if count)
    ordered = sorted(report.all, key=lambda node: _WORST_FIRST.index(node.verdict.state))
    return Findings(f"{report.state.name}: {counts}", fold_entries((node.name, _describe(node)) for node in ordered))


async def _check(access: AgentAccess, where: str) -> CheckReport:
    """Check the selected visible nodes. Raises SelectionError, or UsageError if there are none."""
    access.validate(where)
    # A change of state is reported only once. So do not keep this check's outcome, or the next check from cron would
    # miss the change.
    report = await access.fleet.queries.check(where, access.hidden, max_runtime=MAX_RUNTIME, keep=False)
    if not report.all:
        raise UsageError(f"no node matches `{where}`")
    return report


def _describe(node: NodeReport) -> Health:
    verdict = node.verdict
    # Without the node's name, equal problems fold.
    problems = tuple(text.removeprefix(f"{node.name}: ") for text in _list_problems(verdict))
    if not problems and node.unknown:
        problems = ("not checked in time",)
    return Health(state=verdict.state.name, problems=problems, muted=_explain_mute(verdict))


def _explain_mute(verdict: Verdict) -> str:
    """Return why a node's problems raise no alert, or "" if nothing mutes them."""
    if verdict.blamed:  # the node, such as a gateway, whose failure makes this one unreachable
        return f"caused by {verdict.blamed}"
    if verdict.maintenance:
        return "maintenance"
    if verdict.mute:
        return verdict.mute.kind.value
    return ""


def _list_problems(verdict: Verdict) -> list[str]:
    """Return the texts of the confirmed problems."""
    return [reason.text for reason in verdict.reasons if not reason.soft]


class OneNode(Arguments):
    node: str


# A node's health, with the details that `explain` adds.
class Explanation(Health):
    address: str
    failed_layer: str = Field(default="", description="The first of icmp, tcp, banner, login and shell that failed.")
    violated: dict[str, str] = Field(default={}, description="WARNING/CRITICAL thresholds of the violated rules.")
    metrics: dict[str, str]


async def explain(access: AgentAccess, arguments: OneNode) -> Findings[Explanation]:
    """Explain why one node has its state: the layer that failed, violated thresholds, and all current metrics."""
    if arguments.node not in access.inventory.nodes:
        raise UsageError(f"unknown node `{arguments.node}`", hint="see list_nodes")
    report = await _check(access, arguments.node)
    node = report.all[-1]  # the controller may come before it
    limits = node.rules.limits if node.rules else {}  # the thresholds of each rule
    violated = {reason.rule: limits[reason.rule] for reason in node.verdict.reasons if reason.rule in limits}
    metrics = {name: _format_metric(name, value) for name, value in node.metrics.items() if math.isfinite(value)}
    # The inherited field `nodes` names the nodes of a folded entry. This entry is not folded.
    health_fields = _describe(node).model_dump(exclude={"nodes"})
    entry = Explanation(
        **health_fields,
        address=access.inventory.nodes[arguments.node].public("address"),  # `<vault>` if it is encrypted
        failed_layer=node.layer or "",
        violated=violated,
        metrics=metrics,
    )
    return Findings(f"{arguments.node} is {entry.state}", [entry])


def _format_metric(name: str, value: float) -> str:
    """Return a metric's value, rounded and with its unit."""
    unit = METRICS[name].unit if name in METRICS else ""
    if unit in ("B", "B/s"):
        return size(value) + unit.removeprefix("B")  # `size` writes the unit of bytes, so add at most `/s`
    decimals = 4 if value < 1 else 1
    rounded = round(value, decimals)
    number = f"{rounded:.12g}"  # `3` instead of `3.0`, and no exponent for numbers of up to 12 digits
    return f"{number} {unit}".strip()


# A node's system and hardware. If they could not be read, only `error` is set.
class NodeFacts(NodeEntry):
    os: str = ""
    kernel: str = ""
    arch: str = ""
    virtualisation: str = ""
    cpu: str = ""
    cpus: int = 0
    memory: str = ""
    gpus: tuple[str, ...] = ()
    capabilities: tuple[str, ...] = ()
    error: str = ""


async def facts(access: AgentAccess, arguments: Selected) -> Findings[NodeFacts]:
    """Read the operating system, hardware and capabilities of nodes."""
    access.validate(arguments.where)
    exams = await access.fleet.queries.facts(arguments.where, access.hidden, max_runtime=MAX_RUNTIME)
    entries = {name: _describe_facts(name, exam) for name, exam in exams.items()}
    summary = count_statuses({name: "failed" if entry.error else "ok" for name, entry in entries.items()})
    return Findings(summary or "no node matches", fold_entries(entries.items()))


def _describe_facts(name: str, exam: Examination | None) -> NodeFacts:
    """Return the facts that the examination of a node has found, or an entry that says why there are none."""
    if exam is None:
        return NodeFacts(error="not reached in time")
    machine = exam.facts
    if machine is None:
        error = exam.reach.error.removeprefix(f"{name}: ")
        return NodeFacts(error=error or "no facts")
    return NodeFacts(
        os=machine.os_name or machine.os,
        kernel=machine.kernel,
        arch=machine.arch,
        virtualisation=machine.virt,
        cpu=machine.cpu_model,
        cpus=machine.cpus,
        memory=size(machine.memory) if machine.memory else "",
        gpus=machine.gpus,
        capabilities=tuple(sorted(machine.capabilities)),
    )


class GpuArguments(Selected):
    free: bool = Field(default=False, description="List only free cards.")


# One GPU. For a node that was not reached, only `problem` is set.
class GpuEntry(NodeEntry):
    gpu: str = ""
    model: str = ""
    state: str = Field(
        default="", description="free, busy, idle (held without load, and for how long), broken or integrated."
    )
    load: str = ""
    memory: str = ""
    temperature: str = ""
    processes: tuple[str, ...] = Field(default=(), description="User, PID, memory, age, gridtui job and command.")
    problem: str = ""


async def gpus(access: AgentAccess, arguments: GpuArguments) -> Findings[GpuEntry]:
    """List each GPU with its load, memory and processes: who uses which card, and which is free or broken."""
    access.validate(arguments.where)
    board = await read_board(access.fleet.access, access.fleet.selector, arguments.where, access.hidden, MAX_RUNTIME)
    entries = [(name, GpuEntry(problem=f"not reached: {reason}")) for name, reason in board.unreachable.items()]
    cards = [drop_arguments(card) for card in board.cards]  # the arguments of processes may hold secrets
    if arguments.free:
        cards = [card for card in cards if card.state == "free"]
    entries += [(card.node, _describe_card(card)) for card in cards]
    return Findings(board.summarise(), fold_entries(entries))


def _describe_card(card: Card) -> GpuEntry:
    load, memory, temperature = card.format_values()
    processes = []
    for holder in card.holders:  # the processes that use the card
        cells = [cell or "-" for cell in format_holder(holder)]  # see `GpuEntry.processes`
        processes.append(", ".join(cells))
    return GpuEntry(
        gpu=card.label,
        model=card.gpu.name,
        state=card.format_state(),
        load=load,
        memory=memory,
        temperature=temperature,
        processes=tuple(processes),
        problem=card.describe(),
    )


class PostureArguments(Selected):
    fresh: bool = Field(default=False, description="Scan again even if a recent scan is stored.")


# A weakness that a security scan has found, or the error of a scan.
class PostureFinding(NodeEntry):
    severity: Literal["error", "high", "medium", "low"]
    title: str
    evidence: str = Field(default="", description="From the first of the nodes.")
    fix: str = ""


async def posture(access: AgentAccess, arguments: PostureArguments) -> Findings[PostureFinding]:
    """Audit the security of nodes: a grade from A to F, and each finding with its fix. Worst first."""
    # A stored scan is reused if it is younger than this many seconds.
    max_age = 0.0 if arguments.fresh else access.fleet.settings.posture.every
    names = await access.choose(arguments.where)
    reports = await access.fleet.queries.posture(names=names, every=max_age)
    return Findings(_summarise_posture(reports), _list_posture_findings(reports))


def _summarise_posture(reports: Mapping[str, PostureReport]) -> str:
    """Return the nodes of each grade, and how old and how complete their scans are."""
    grades = {}
    for name, report in reports.items():
        scan = report.posture
        grades[name] = f"grade {scan.grade}" if scan and scan.grade else "not graded"
    summary = count_statuses(grades)

    scans = [report.posture for report in reports.values() if report.posture]
    if scans:
        oldest = min(scan.time for scan in scans)
        confidence = min(scan.confidence for scan in scans)
        summary += f"; oldest scan: {format_time(oldest)}; at least {confidence} % of the checks could run"
    return summary


def _list_posture_findings(reports: Mapping[str, PostureReport]) -> list[PostureFinding]:
    """Return one entry for each kind of finding, the most severe first, and then one for each error."""
    rows: list[tuple[int, str, PostureFinding]] = []  # severity, node and entry
    entry_by_id: dict[str, PostureFinding] = {}
    for name, report in reports.items():
        if report.error:
            error_entry = PostureFinding(severity="error", title=report.error.removeprefix(f"{name}: "))
            rows.append((_ERROR_SEVERITY, name, error_entry))
        if not report.posture:
            continue
        for finding in report.posture.counted:  # without those that the user has accepted
            fix = f"playbook {finding.playbook}" if finding.playbook else finding.advice
            values = {"severity": finding.severity.word, "title": finding.title, "evidence": finding.seen, "fix": fix}
            # All nodes with this finding share the entry of the first one, so that they fold.
            entry = entry_by_id.setdefault(finding.id, PostureFinding.model_validate(values))
            rows.append((finding.severity, name, entry))

    rows.sort(key=lambda row: row[0], reverse=True)  # by severity
    return fold_entries((name, entry) for _, name, entry in rows)


class LogArguments(Arguments):
    # There is no filter by text: with it, the agent could guess a masked secret one character at a time.
    where: RequiredWhere
    units: tuple[str, ...] = Field(default=(), description="systemd units. Without any source: the whole journal.")
    containers: tuple[str, ...] = ()
    files: tuple[str, ...] = Field(default=(), description="Only those that the server's instructions list.")
    priority: Literal["", "crit", "err", "warning", "notice", "info"] = Field(default="", description="This or worse.")
    since: str = Field(default="", description="`15m`, `2h` or an ISO time.")
    lines: int = Field(default=50, ge=1, le=1000, description="The last lines per node and source.")


# A log line that has occurred `count` times, or a notice about its source.
class LogEntry(NodeEntry):
    source: str
    text: str
    time: str = Field(default="", description="Of the last occurrence.")
    count: int = 1


async def logs(access: AgentAccess, arguments: LogArguments) -> Findings[LogEntry]:
    """Read the last lines of the journal, containers or allowed files. Newest first; identical lines are counted."""
    denied = [file for file in arguments.files if file not in access.log_files]
    if denied:
        fix = "only the user can allow it, with `gridtui mcp --log-file PATH`"
        raise UsageError(f"cannot read {denied[0]}: not allowed", hint=fix)
    names = await access.choose(arguments.where)

    since = amounts.parse_time(arguments.since, time.time()) if arguments.since else None
    max_lines = min(arguments.lines, max(1, MAX_LOG_LINES // len(names)))
    query = LogQuery(arguments.units, arguments.files, arguments.containers, arguments.priority, since, lines=max_lines)
    notices: list[LogNotice] = []
    async with aclosing(access.fleet.queries.logs(query, names=names, on_notice=notices.append)) as batches:
        lines: list[LogLine] = []
        async for batch in batches:
            lines += batch

    pairs = _count_identical_lines(lines)
    statuses = dict.fromkeys(names, "read")
    # The notices come last, so that many unreachable nodes do not displace the lines. The summary names them.
    for notice in notices:
        if notice.kind == "ready":  # the source works
            continue
        pairs.append((notice.node, LogEntry(source=f"{notice.source} ({notice.kind})", text=notice.text)))
        if notice.kind != "info":  # `failed` or `unreachable`
            statuses[notice.node] = notice.kind
    summary = f"{len(lines)} lines, at most {max_lines} per node and source; {count_statuses(statuses)}"
    return Findings(summary, await asyncio.to_thread(fold_entries, pairs))


def _count_identical_lines(lines: list[LogLine]) -> list[tuple[str, LogEntry]]:
    """Return a node and an entry for each line, newest first. Lines with the same source and text share one entry."""
    identical: dict[tuple[str, str], list[LogLine]] = {}
    for line in reversed(lines):
        identical.setdefault((line.source, line.text), []).append(line)

    pairs: list[tuple[str, LogEntry]] = []
    for (source, text), occurrences in identical.items():
        last_time = max(line.time for line in occurrences)
        entry = LogEntry(source=source, text=text, time=format_time(last_time), count=len(occurrences))
        pairs += [(line.node, entry) for line in occurrences]
    return pairs


class HistoryArguments(Selected):
    since: str = Field(default="1d", description="`2h`, `7d` or an ISO time.")
    metric: str = Field(default="", description=f"Instead of events, summarise one of {', '.join(RECORDED)}.")


# A recorded event, or the summary of a metric.
class HistoryEntry(NodeEntry):
    time: str = Field(description="Of the event, to the minute, or of the metric's maximum.")
    text: str


async def history(access: AgentAccess, arguments: HistoryArguments) -> Findings[HistoryEntry]:
    """List recorded state changes and reboots, newest first, or the range of a metric per node, highest first."""
    if arguments.metric not in ("", *RECORDED):
        raise UsageError(f"unknown metric `{arguments.metric}`", hint=f"use one of {', '.join(RECORDED)}")
    since = amounts.parse_time(arguments.since, time.time())
    names = await access.choose(arguments.where)
    open_recording, source = await _find_history(access, names, since, arguments.metric)
    return await asyncio.to_thread(_read_history, open_recording, names, since, arguments.metric, source)


async def _find_history(
    access: AgentAccess, names: list[str], since: float, metric: str
) -> tuple[Callable[[], Recording], str]:
    """Return a function that opens the recording, and for a team a remark on whose recording that is."""
    live = access.fleet.live
    team = live.team_history
    source = ""
    if team:
        # The step is left open, because it depends on when the recording began.
        series = frozenset([metric] if metric else [])
        request = HistoryRequest(since, LAST_TIME, tuple(names), series)
        try:
            excerpt = await team.fetch(request)
        except WatcherError as error:
            source = f"only this machine's recording: {error.message}"
        else:
            if excerpt:
                remark = team.warning or f"with the recording of the watcher {team.link.name}"
                return partial(team.open, excerpt, request), remark

    path = live.recording
    if path is None:
        hint = source or "`check`, `watch` and the dashboard record"
        raise UsageError("no recording for this inventory yet", hint=hint)
    return partial(Recording.open, path), source


class _HistoryRow(NamedTuple):
    """One node's entry, before the entries are sorted and folded."""

    rank: float
    """The highest comes first. It is the time of an event, or the maximum of a metric."""
    node: str
    entry: HistoryEntry


def _read_history(
    open_recording: Callable[[], Recording], names: list[str], since: float, metric: str, source: str
) -> Findings[HistoryEntry]:
    """Read the range of `metric` or, if that is empty, the events. `source` ends the summary. Blocks."""
    with open_recording() as recording:
        since = max(since, recording.since)
        until = time.time()
        missing = _describe_gaps(recording, names, since, until)
        for observer, nodes, periods in recording.list_blindness(names, since, until):
            missing += f"; {observer} could not reach {len(nodes)} of the nodes for {round(periods.seconds)} s"
        if metric:
            rows = list(_summarise_metric(recording, names, metric, since, until))
        else:
            rows = list(_describe_events(recording.events(since, until, names)))

    rows.sort(key=lambda row: -row.rank)
    noun = "nodes with values" if metric else "events"
    summary = f"{len(rows)} {noun} since {format_time(since)}; not recorded: {missing}"
    if source:
        summary += f"; {source}"
    return Findings(summary, fold_entries((row.node, row.entry) for row in rows))


def _describe_gaps(recording: Recording, names: list[str], since: float, until: float) -> str:
    """Say how many seconds of a period are missing for the node that misses the most, such as `600 s`."""
    totals = {round(sum(end - begin for begin, end in recording.list_unwatched(since, until, name))) for name in names}
    longest = max(totals, default=0)
    return f"up to {longest} s, depending on the node" if len(totals) > 1 else f"{longest} s"


def _summarise_metric(
    recording: Recording, names: list[str], metric: str, since: float, until: float
) -> Iterator[_HistoryRow]:
    """Yield the minimum, mean, maximum and last value of a metric, for each node that has values."""
    step = (until - since) / _HISTORY_STEPS
    for name in names:
        if name not in recording.nodes:
            continue
        series = recording.series(name, metric, since, until, step)
        values = [value for value in series.values if math.isfinite(value)]  # skip the gaps
        if not values:
            continue

        peak = max(values)
        peak_time = series.start + series.values.index(peak) * series.step
        figures = {"min": min(values), "mean": sum(values) / len(values), "max": peak, "last": values[-1]}
        text = ", ".join(f"{key} {_format_metric(metric, value)}" for key, value in figures.items())
        yield _HistoryRow(peak, name, HistoryEntry(time=format_time(peak_time), text=text))


def _describe_events(events: Iterable[Event]) -> Iterator[_HistoryRow]:
    """Yield a row for each change of state, message and reboot."""
    for event in events:
        if isinstance(event, VerdictChanged):
            change = f"{event.before.state.name} → {event.after.state.name}"
            text = "; ".join([change, *_list_problems(event.after)])
        elif isinstance(event, MessageLogged):
            text = event.text
        elif isinstance(event, NodeRebooted):
            text = "rebooted"
        else:
            continue
        minute = event.time // 60 * 60  # so that the same event on several nodes folds
        yield _HistoryRow(event.time, event.node or "", HistoryEntry(time=format_time(minute), text=text))


class PlaybookArguments(Arguments):
    # No variables or tags: Ansible evaluates templates in variables on the controller, even in a dry run.
    playbook: str = Field(description="One of those that the server's instructions list.")
    where: RequiredWhere


# The outcome of a dry run for a node.
class PlaybookEntry(NodeEntry):
    status: str
    would_change: tuple[str, ...] = Field(
        default=(), description="Names of tasks. Diffs are left out: they may hold secrets."
    )
    error: str = ""


async def playbook_dry_run(access: AgentAccess, arguments: PlaybookArguments) -> Findings[PlaybookEntry]:
    """Run an allowed Ansible playbook in check mode, and list the tasks that would change each node."""
    if arguments.playbook not in access.playbooks:
        fix = "only the user can allow it, with `gridtui mcp --playbook NAME`"
        raise UsageError(f"cannot run playbook {arguments.playbook}: not allowed", hint=fix)
    names = await access.choose(arguments.where)
    changed: dict[str, list[str]] = {name: [] for name in names}  # the tasks that would change each node

    def collect(event: PlaybookEvent) -> None:
        if isinstance(event, TaskResult) and event.state is TaskState.CHANGED and event.node in changed:
            changed[event.node].append(event.task)

    plan = PlaybookPlan((access.playbooks[arguments.playbook],), check=True)  # Ansible's check mode changes nothing
    # `names` takes any collection of node names, so the keys of `changed` serve as that.
    result = await access.fleet.changes.playbook(plan, names=changed, on_progress=collect)
    if result.error:
        raise UsageError(f"cannot run playbook {arguments.playbook}: {result.error}")
    entries = {
        name: PlaybookEntry(status=outcome.status, would_change=tuple(changed.get(name, ())), error=outcome.error)
        for name, outcome in result.outcomes.items()
    }
    statuses = count_statuses({name: entry.status for name, entry in entries.items()})
    return Findings(f"dry run; {statuses}", fold_entries(entries.items()))


TOOLS = (
    Tool(list_nodes),
    Tool(check),
    Tool(explain),
    Tool(facts),
    Tool(gpus),
    Tool(posture),
    Tool(logs),
    Tool(history),
    Tool(playbook_dry_run),
)
