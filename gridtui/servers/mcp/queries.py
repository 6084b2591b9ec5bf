"""The tools that only read. Their docstrings are written for the agent."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable, Iterator
from contextlib import aclosing
from pathlib import Path
from typing import Literal

from pydantic import Field

from ...errors import UsageError
from ...events import Event, MessageLogged, NodeRebooted, VerdictChanged
from ...fleet.gpus import drop_arguments, format_holder, read_board
from ...model import State, Verdict, amounts, size
from ...model.metrics import METRICS
from ...monitor.health import CheckReport, NodeReport
from ...monitor.recorder import RECORDED, Recording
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

MAX_RUNTIME = 50.0
"""Seconds. Many clients give up after 60."""
MAX_LOG_LINES = 20_000
"""Of all nodes together."""
_WORST_FIRST = (State.CRITICAL, State.WARNING, State.UNKNOWN, State.OK)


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
        labels = {} if "labels" in node.encrypted else node.labels
        return NodeSettings(
            groups=node.groups,
            labels=tuple(f"{key}={value}" for key, value in labels.items()),
            allowed=tuple(kind for kind, names in access.grants.items() if name in names),
        )

    names = await access.choose(arguments.where)
    entries = fold_entries((name, describe(name)) for name in names)
    return Findings(count_statuses(dict.fromkeys(names, "nodes")), entries)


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
    access.validate(where)
    # Without `keep`, an agent's check does not use up the state change that the next check from cron reports.
    report = await access.fleet.queries.check(where, access.hidden, max_runtime=MAX_RUNTIME, keep=False)
    if not report.all:
        raise UsageError(f"no node matches `{where}`")
    return report


def _describe(node: NodeReport) -> Health:
    verdict = node.verdict
    # Without the node's name, equal problems fold.
    problems = tuple(text.removeprefix(f"{node.name}: ") for text in _list_problems(verdict))
    muted = "maintenance" if verdict.maintenance else verdict.mute.kind.value if verdict.mute else ""
    return Health(
        state=verdict.state.name,
        problems=problems or (("not checked in time",) if node.unknown else ()),
        muted=f"caused by {verdict.blamed}" if verdict.blamed else muted,
    )


def _list_problems(verdict: Verdict) -> list[str]:
    return [reason.text for reason in verdict.reasons if not reason.soft]


class OneNode(Arguments):
    node: str


class Explanation(Health):
    address: str
    failed_layer: str = Field(default="", description="The first of icmp, tcp, banner, login and shell that failed.")
    violated: dict[str, str] = Field(default={}, description="WARNING/CRITICAL thresholds of the violated rules.")
    metrics: dict[str, str]


async def explain(access: AgentAccess, arguments: OneNode) -> Findings[Explanation]:
    """Explain why one node has its state: the layer that failed, violated thresholds, and all current metrics."""
    if arguments.node not in access.inventory.nodes:
        raise UsageError(f"unknown node `{arguments.node}`", hint="see list_nodes")
    node = (await _check(access, arguments.node)).all[-1]
    limits = node.rules.limits if node.rules else {}
    entry = Explanation(
        **_describe(node).model_dump(exclude={"nodes"}),
        address=access.inventory.nodes[arguments.node].public("address"),
        failed_layer=node.layer or "",
        violated={reason.rule: limits[reason.rule] for reason in node.verdict.reasons if reason.rule in limits},
        metrics={name: _format_metric(name, value) for name, value in node.metrics.items() if math.isfinite(value)},
    )
    return Findings(f"{arguments.node} is {entry.state}", [entry])


def _format_metric(name: str, value: float) -> str:
    unit = METRICS[name].unit if name in METRICS else ""
    if unit in ("B", "B/s"):
        return size(value) + unit.removeprefix("B")
    return f"{round(value, 4 if value < 1 else 1):.12g} {unit}".strip()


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
    entries = {}
    exams = await access.fleet.queries.facts(arguments.where, access.hidden, max_runtime=MAX_RUNTIME)
    for name, exam in exams.items():
        if exam is None or (machine := exam.facts) is None:
            error = exam.reach.error.removeprefix(f"{name}: ") if exam else "not reached in time"
            entries[name] = NodeFacts(error=error or "no facts")
            continue
        entries[name] = NodeFacts(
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
    summary = count_statuses({name: "failed" if entry.error else "ok" for name, entry in entries.items()})
    return Findings(summary or "no node matches", fold_entries(entries.items()))


class GpuArguments(Selected):
    free: bool = Field(default=False, description="List only free cards.")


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
    for card in map(drop_arguments, board.cards):
        if card.state == "free" or not arguments.free:
            load, memory, temperature = card.format_values()
            entry = GpuEntry(
                gpu=card.label,
                model=card.gpu.name,
                state=card.format_state(),
                load=load,
                memory=memory,
                temperature=temperature,
                processes=tuple(", ".join(cell or "-" for cell in format_holder(process)) for process in card.holders),
                problem=card.describe(),
            )
            entries.append((card.node, entry))
    return Findings(board.summarise(), fold_entries(entries))


class PostureArguments(Selected):
    fresh: bool = Field(default=False, description="Scan again even if a recent scan is stored.")


class PostureFinding(NodeEntry):
    severity: Literal["error", "high", "medium", "low"]
    title: str
    evidence: str = Field(default="", description="From the first of the nodes.")
    fix: str = ""


async def posture(access: AgentAccess, arguments: PostureArguments) -> Findings[PostureFinding]:
    """Audit the security of nodes: a grade from A to F, and each finding with its fix. Worst first."""
    every = 0.0 if arguments.fresh else access.fleet.settings.posture.every
    reports = await access.fleet.queries.posture(names=await access.choose(arguments.where), every=every)
    rows: list[tuple[int, str, PostureFinding]] = []
    first: dict[str, PostureFinding] = {}
    grades = {}
    for name, report in reports.items():
        scan = report.posture
        grades[name] = f"grade {scan.grade}" if scan and scan.grade else "not graded"
        if report.error:
            rows.append((0, name, PostureFinding(severity="error", title=report.error.removeprefix(f"{name}: "))))
        for finding in scan.counted if scan else ():
            fix = f"playbook {finding.playbook}" if finding.playbook else finding.advice
            values = {"severity": finding.severity.word, "title": finding.title, "evidence": finding.seen, "fix": fix}
            rows.append((-finding.severity, name, first.setdefault(finding.id, PostureFinding.model_validate(values))))
    rows.sort(key=lambda row: row[0])
    summary = count_statuses(grades)
    scans = [report.posture for report in reports.values() if report.posture]
    if scans:
        summary += f"; oldest scan: {format_time(min(scan.time for scan in scans))}"
        summary += f"; at least {min(scan.confidence for scan in scans)} % of the checks could run"
    return Findings(summary, fold_entries(row[1:] for row in rows))


class LogArguments(Arguments):
    where: RequiredWhere
    units: tuple[str, ...] = Field(default=(), description="systemd units. Without any source: the whole journal.")
    containers: tuple[str, ...] = ()
    files: tuple[str, ...] = Field(default=(), description="Only those that the server's instructions list.")
    priority: Literal["", "crit", "err", "warning", "notice", "info"] = Field(default="", description="This or worse.")
    since: str = Field(default="", description="`15m`, `2h` or an ISO time.")
    lines: int = Field(default=50, ge=1, le=1000, description="The last lines per node and source.")


class LogEntry(NodeEntry):
    source: str
    text: str
    time: str = Field(default="", description="Of the last occurrence.")
    count: int = 1


async def logs(access: AgentAccess, arguments: LogArguments) -> Findings[LogEntry]:
    """Read the last lines of the journal, containers or allowed files. Newest first; identical lines are counted."""
    # There is no filter by text: it would reveal a masked secret one character at a time.
    denied = [file for file in arguments.files if file not in access.log_files]
    if denied:
        fix = "only the user can allow it, with `gridtui mcp --log-file PATH`"
        raise UsageError(f"cannot read {denied[0]}: not allowed", hint=fix)
    names = await access.choose(arguments.where)
    since = amounts.parse_time(arguments.since, time.time()) if arguments.since else None
    count = min(arguments.lines, max(1, MAX_LOG_LINES // len(names)))
    query = LogQuery(arguments.units, arguments.files, arguments.containers, arguments.priority, since, count)
    notices: list[LogNotice] = []
    async with aclosing(access.fleet.queries.logs(query, names=names, on_notice=notices.append)) as batches:
        lines = [line async for batch in batches for line in batch]
    same: dict[tuple[str, str], list[tuple[float, str]]] = {}
    for line in reversed(lines):
        same.setdefault((line.source, line.text), []).append((line.time, line.node))
    notices = [notice for notice in notices if notice.kind != "ready"]
    pairs: list[tuple[str, LogEntry]] = []
    for (source, text), seen in same.items():
        entry = LogEntry(source=source, text=text, time=format_time(max(seen)[0]), count=len(seen))
        pairs += [(name, entry) for _, name in seen]
    # Last, so that many unreachable nodes do not displace the lines. The summary names them.
    pairs += [
        (notice.node, LogEntry(source=f"{notice.source} ({notice.kind})", text=notice.text)) for notice in notices
    ]
    statuses = dict.fromkeys(names, "read") | {notice.node: notice.kind for notice in notices if notice.kind != "info"}
    summary = f"{len(lines)} lines, at most {count} per node and source; {count_statuses(statuses)}"
    return Findings(summary, await asyncio.to_thread(fold_entries, pairs))


class HistoryArguments(Selected):
    since: str = Field(default="1d", description="`2h`, `7d` or an ISO time.")
    metric: str = Field(default="", description=f"Instead of events, summarise one of {', '.join(RECORDED)}.")


class HistoryEntry(NodeEntry):
    time: str = Field(description="Of the event, to the minute, or of the metric's maximum.")
    text: str


async def history(access: AgentAccess, arguments: HistoryArguments) -> Findings[HistoryEntry]:
    """List recorded state changes and reboots, newest first, or the range of a metric per node, highest first."""
    if arguments.metric not in ("", *RECORDED):
        raise UsageError(f"unknown metric `{arguments.metric}`", hint=f"use one of {', '.join(RECORDED)}")
    since = amounts.parse_time(arguments.since, time.time())
    names = await access.choose(arguments.where)
    path = access.fleet.live.recording
    if path is None:
        raise UsageError("no recording for this inventory yet", hint="`check`, `watch` and the dashboard record")
    return await asyncio.to_thread(_read_history, path, names, since, arguments.metric)


def _read_history(path: Path, names: list[str], since: float, metric: str) -> Findings[HistoryEntry]:
    with Recording.open(path) as recording:
        since = max(since, recording.since)
        until = time.time()
        missing = sum(end - begin for begin, end in recording.gaps(since, until))
        if metric:
            rows = list(_summarise_metric(recording, names, metric, since, until))
        else:
            rows = list(_describe_events(recording.events(since, until, names)))
    rows.sort(key=lambda row: -row[0])
    summary = f"{len(rows)} {'nodes with values' if metric else 'events'} since {format_time(since)}"
    return Findings(f"{summary}; not recorded: {missing:.0f} s", fold_entries(row[1:] for row in rows))


def _summarise_metric(
    recording: Recording, names: list[str], metric: str, since: float, until: float
) -> Iterator[tuple[float, str, HistoryEntry]]:
    for name in filter(recording.nodes.__contains__, names):
        series = recording.series(name, metric, since, until, (until - since) / 500)
        values = [value for value in series.values if math.isfinite(value)]
        if values:
            peak = max(values)
            parts = {"min": min(values), "mean": sum(values) / len(values), "max": peak, "last": values[-1]}
            text = ", ".join(f"{key} {_format_metric(metric, value)}" for key, value in parts.items())
            when = format_time(series.start + series.values.index(peak) * series.step)
            yield peak, name, HistoryEntry(time=when, text=text)


def _describe_events(events: Iterable[Event]) -> Iterator[tuple[float, str, HistoryEntry]]:
    for event in events:
        if isinstance(event, VerdictChanged):
            text = "; ".join([f"{event.before.state.name} → {event.after.state.name}", *_list_problems(event.after)])
        elif isinstance(event, MessageLogged | NodeRebooted):
            text = event.text if isinstance(event, MessageLogged) else "rebooted"
        else:
            continue
        yield event.time, event.node or "", HistoryEntry(time=format_time(event.time // 60 * 60), text=text)


class PlaybookArguments(Arguments):
    # No variables or tags: Ansible evaluates templates in variables on the controller, even in a dry run.
    playbook: str = Field(description="One of those that the server's instructions list.")
    where: RequiredWhere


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
    changed: dict[str, list[str]] = {name: [] for name in await access.choose(arguments.where)}

    def collect(event: PlaybookEvent) -> None:
        if isinstance(event, TaskResult) and event.state is TaskState.CHANGED and event.node in changed:
            changed[event.node].append(event.task)

    plan = PlaybookPlan((access.playbooks[arguments.playbook],), check=True)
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
