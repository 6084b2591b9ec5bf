"""Parse job ads, user logs and slot ads. Codes: "Job Event Log Codes" and "Job ClassAd Attributes" in HTCondor's manual."""

from __future__ import annotations

import json
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from ....errors import EngineError
from ....model import clean
from ...model import AttemptKey, AttemptReport, Cause, EngineNode, Phase
from ..wrapper import parse_report

ClassAd = Mapping[str, object]

JOB_ATTRIBUTES = "GridtuiKey,ClusterId,ProcId,JobStatus,HoldReason,HoldReasonCode,HoldReasonSubCode"
SLOT_ATTRIBUTES = (
    "Machine,MyAddress,State,Activity,Cpus,Memory,GPUs,TotalSlotCpus,TotalSlotMemory,TotalSlotGPUs,"
    "NumDynamicSlots,Draining,DrainReason,Arch,GridtuiClosed,GridtuiOwnerIdle"
)
_OBSTACLES = (
    ("isString(TARGET.GridtuiAllowed) && !stringListIMember(Machine, TARGET.GridtuiAllowed)", '""'),
    ("TARGET.RequestCpus > TotalSlotCpus", '"too few CPUs"'),
    ("TARGET.RequestMemory > TotalSlotMemory", '"too little memory"'),
    ("TARGET.RequestDisk > TotalSlotDisk", '"too little disk space"'),
    ("TARGET.RequestGPUs > (TotalSlotGPUs ?: 0)", '"too few GPUs"'),
    ("TARGET.WantDocker && HasDocker =!= true", '"no Docker"'),
    ("TARGET.WantContainer && HasContainer =!= true", '"no container runtime"'),
    ("TARGET.GridtuiRequirements =!= true", '"requirements not met"'),
    ("Draining", '"drained"'),
    ("stringListIMember(Machine, TARGET.GridtuiExcluded)", '"excluded"'),
    ('GridtuiBan != ""', "GridtuiBan"),
    ('GridtuiDisturbance != ""', "GridtuiDisturbance"),
    ("START =!= true", '"refused by the START policy"'),
    ('State != "Unclaimed" || TARGET.RequestCpus > Cpus || TARGET.RequestMemory > Memory', '"busy"'),
    ("TARGET.RequestGPUs > GPUs || TARGET.RequestDisk > Disk", '"busy"'),
    ("TARGET.Requirements =!= true", '"requirements not met"'),
)
OBSTACLE = "".join(f"({test}) =?= true ? {reason} : " for test, reason in _OBSTACLES) + '"waiting for a match"'
"""An expression for a slot: why the job TARGET does not run there. HTCondor itself gives no reason."""

_IDLE = 1
_REMOVED = 3
_COMPLETED = 4
_HELD = 5
_LIMITS = {
    (21, 102): Cause.MEMORY,
    (21, 104): Cause.DISK,
    (34, 0): Cause.MEMORY,
    (34, 102): Cause.MEMORY,
    (34, 104): Cause.DISK,
    (46, 0): Cause.WALL,
    (47, 0): Cause.WALL,
}
"""Holds that end an attempt, by code and subcode."""
_EXECUTE = 1
_TERMINATED = 5
_ABORTED = 9
_SUSPEND = 10
_DISCONNECTED = 22
_REQUEUES = {4: "eviction", 7: "an error", 24: "a lost connection"}


@dataclass(slots=True)
class _UserLog:
    id: str = ""
    machine: str = ""
    event: int = 0
    """The last one that changed the job's state."""
    detail: str = ""
    result: bytes = b""

    def add(self, line: str) -> None:
        if header := re.match(r"(\d{3}) \((\d{1,10})\.(\d{1,10})\.", line, re.ASCII):
            self.id = f"{int(header[2])}.{int(header[3])}"
            if self.event not in (_TERMINATED, _ABORTED):
                self.event = int(header[1])
                self.detail = ""
        else:
            self.detail = self.detail or clean(line.strip(), 200)
        if self.event == _EXECUTE and (host := re.search(r"(?:alias=|SlotName: .*@)([\w.-]+)", line, re.ASCII)):
            self.machine = host[1]


def parse_ads(text: bytes) -> list[ClassAd]:
    """Parse the output of `-json`, which is empty if nothing matches. Raises EngineError."""
    try:
        ads = json.loads(text.decode("utf-8", "replace").strip() or "[]", strict=False)
    except (ValueError, RecursionError):
        ads = None
    if not isinstance(ads, list) or not all(isinstance(ad, dict) for ad in ads):
        raise EngineError(f"unexpected reply from htcondor: {clean(text, 100)}")
    return [{name.lower(): value for name, value in ad.items()} for ad in ads]


def _text(ad: ClassAd, name: str) -> str:
    value = ad.get(name.lower())
    return clean(value, 300) if isinstance(value, str) else ""


def _number(ad: ClassAd, name: str) -> int:
    value = ad.get(name.lower())
    return int(value) if isinstance(value, int | float) and 0 <= value < 2**53 else 0


def parse_status(text: bytes, rename: Callable[[str], str]) -> dict[AttemptKey, AttemptReport]:
    """Parse the reply to `status`. `rename` turns machines into nodes. Raises EngineError."""
    queue, _, files = text.partition(b"\0")
    ads = {_text(ad, "GridtuiKey"): ad for ad in parse_ads(queue)}
    logs: dict[str, _UserLog] = defaultdict(_UserLog)
    for line in files.split(b"\n"):
        path, _, rest = line.partition(b" ")
        name, _, file = path.decode("ascii", "replace").partition("/")
        if file == "result":
            logs[name].result = rest
        else:
            logs[name].add(rest.decode("utf-8", "replace"))
    reports = {}
    for name in {**ads, **logs}:
        key = AttemptKey.parse(name)
        if key:
            ad = ads.get(name)
            log = logs[name]
            id = f"{_number(ad, 'ClusterId')}.{_number(ad, 'ProcId')}" if ad else log.id
            node = rename(log.machine)
            queued = ad and _number(ad, "JobStatus") != _COMPLETED and log.event != _ABORTED
            report = _report_queued(key, node, ad, log) if ad and queued else _report_ended(key, node, log)
            reports[key] = replace(report, engine_id=id)
    return reports


def _report_queued(key: AttemptKey, node: str, ad: ClassAd, log: _UserLog) -> AttemptReport:
    status = _number(ad, "JobStatus")
    if status == _HELD:
        reason = _text(ad, "HoldReason")
        cause = _LIMITS.get((_number(ad, "HoldReasonCode"), _number(ad, "HoldReasonSubCode")))
        if cause:
            return AttemptReport(key, Phase.ENDED, node, cause=cause, why=reason)
        return AttemptReport(key, Phase.HELD, why=f"Held: {reason}")
    if status == _IDLE:
        after = f" after {_REQUEUES[log.event]} on {node or 'a node'}" if log.event in _REQUEUES else ""
        detail = f" ({log.detail})" if after and log.detail else ""
        return AttemptReport(key, Phase.WAITING, why=f"Idle{after}{detail}", awaits_match=True)
    if not node or log.event in _REQUEUES:
        return AttemptReport(key, Phase.WAITING, why="Removed" if status == _REMOVED else "Starting")
    if log.event == _SUSPEND:
        return AttemptReport(key, Phase.FROZEN, node, why="Suspended")
    return AttemptReport(key, Phase.RUNNING, node, why="Disconnected" if log.event == _DISCONNECTED else "")


def _report_ended(key: AttemptKey, node: str, log: _UserLog) -> AttemptReport:
    if log.event == _ABORTED:
        return AttemptReport(key, Phase.ENDED, node, cause=Cause.CANCELLED, why=f"Removed: {log.detail}")
    if log.result:
        report = parse_report(key, node, log.result)
        # HTCondor did not send the SIGTERM, or it would not have transferred the result.
        return replace(report, cause=Cause.EXIT) if report.cause is Cause.CANCELLED else report
    if log.event == _TERMINATED and (end := re.search(r"\((signal|return value) ([1-9][0-9]{0,2})\)", log.detail)):
        status = int(end[2]) + 128 * (end[1] == "signal")
        return AttemptReport(key, Phase.ENDED, node, status, Cause.EXIT, "the job left no report")
    return AttemptReport(key, Phase.LOST, node, why="the job left HTCondor's queue without a result")


def parse_obstacles(text: bytes) -> dict[str, str]:
    """Summarise the reply to `explain` by cluster."""
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    for line in text.decode("utf-8", "replace").splitlines():
        id, _, reason = line.partition(" ")
        counts[id.partition(".")[0]].update([clean(reason, 150)] if reason.strip() else [])
    return {
        cluster: ", ".join(f"{reason} on {count} node{'s' * (count > 1)}" for reason, count in reasons.most_common(3))
        or "no selected node is in the pool"
        for cluster, reasons in counts.items()
    }


def group_slots(text: bytes) -> dict[str, list[ClassAd]]:
    """Return the static and partitionable slots by machine. Raises EngineError."""
    machines = defaultdict(list)
    for ad in parse_ads(text):
        machines[_text(ad, "Machine")].append(ad)
    return dict(sorted(machines.items()))


def find_addresses(slot: ClassAd) -> list[str]:
    return re.findall(r"^<\[?([0-9a-f.:]+?)\]?:\d+[?>]", _text(slot, "MyAddress"))


def describe_machine(name: str, slots: Sequence[ClassAd]) -> EngineNode:
    def add(attribute: str, chosen: Sequence[ClassAd]) -> int:
        return sum(_number(slot, attribute) for slot in chosen)

    free = [slot for slot in slots if _text(slot, "State") in ("Unclaimed", "Drained", "Owner")]
    first = next((slot for slot in slots if slot not in free), slots[0])
    state = f"{_text(first, 'State')}/{_text(first, 'Activity')}"
    closed = _text(first, "GridtuiClosed")
    if _number(first, "Draining"):
        closed = f"drained: {_text(first, 'DrainReason')}".removesuffix(": ")
    elif add("NumDynamicSlots", slots):
        state = "Claimed"
    elif all(_text(slot, "State") == "Owner" for slot in slots):
        closed = closed or "in use by its owner"
    return EngineNode(
        "htcondor",
        name,
        state,
        closed,
        cpus=add("TotalSlotCpus", slots),
        free_cpus=add("Cpus", free),
        memory=add("TotalSlotMemory", slots) << 20,
        free_memory=add("Memory", free) << 20,
        gpus=add("TotalSlotGPUs", slots),
        free_gpus=add("GPUs", free),
        labels={"arch": _text(first, "Arch")},
    )
