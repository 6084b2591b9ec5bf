"""Parse what HTCondor says about jobs and machines.

An *ad* (ClassAd) has the attributes of a job or a slot. A *slot* is a part of a machine that can run jobs. A job's
*user log* lists its events. An *attempt* is one run of a gridtui job, and its *result* is the report of the script
that has run it.

The codes are from "Job Event Log Codes" and "Job ClassAd Attributes" in HTCondor's manual.
"""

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
"""The attributes of an ad, with their names in lower case."""

JOB_ATTRIBUTES = "GridtuiKey,ClusterId,ProcId,JobStatus,HoldReason,HoldReasonCode,HoldReasonSubCode"
SLOT_ATTRIBUTES = (
    "Machine,MyAddress,State,Activity,Cpus,Memory,GPUs,TotalSlotCpus,TotalSlotMemory,TotalSlotGPUs,"
    "NumDynamicSlots,Draining,DrainReason,Arch,GridtuiClosed,GridtuiOwnerIdle"
)
# Pairs of ClassAd expressions: a test, and the reason that applies if it is the first that is true.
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

# Values of a job's attribute JobStatus.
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

# Codes of events in the user log.
_EXECUTE = 1
_TERMINATED = 5
_ABORTED = 9
_SUSPEND = 10
_DISCONNECTED = 22
_REQUEUES = {4: "eviction", 7: "an error", 24: "a lost connection"}
"""The events after which a job waits again, and how we describe them."""

_EVENT_HEADER = re.compile(r"(\d{3}) \((\d{1,10})\.(\d{1,10})\.", re.ASCII)
"""The start of an event, with its code, cluster and process: `005 (041.002.000)`."""
_EXECUTING_MACHINE = re.compile(r"(?:alias=|SlotName: .*@)([\w.-]+)", re.ASCII)
"""The machine in the event "executing": `alias=node1` in its first line, or `SlotName: slot1@node1` in its second."""
_TERMINATION = re.compile(r"\((signal|return value) ([1-9][0-9]{0,2})\)")
"""How a job has failed, in the event "terminated": `(signal 9)` or `(return value 3)`."""
_SLOT_ADDRESS = re.compile(r"^<\[?([0-9a-f.:]+?)\]?:\d+[?>]")
"""The IP address in `<192.0.2.1:9618?sock=startd>` or `<[2001:db8::1]:9618>`."""
_SIGNAL_STATUS = 128
"""A shell's exit status after a signal is this plus the signal's number."""
_MAX_NUMBER = 2**53
_MIB = 2**20


@dataclass(slots=True)
class _UserLog:
    """What the files of one attempt on the access point say: its user log, and its result."""

    id: str = ""
    """HTCondor's id of the job, such as `41.2`."""
    machine: str = ""
    event: int = 0
    """The code of the last event that changed the job's state."""
    detail: str = ""
    """The second line of that event, if it has one."""
    result: bytes = b""

    def add(self, line: str) -> None:
        """Take the next line of the user log into account.

        An event begins with a header such as `005 (041.002.000) ...`, and its further lines have details. Once the job
        has ended, later events no longer change `event`.
        """
        if match := _EVENT_HEADER.match(line):
            event, cluster, process = map(int, match.groups())
            self.id = f"{cluster}.{process}"
            has_ended = self.event in (_TERMINATED, _ABORTED)
            if not has_ended:
                self.event = event
                self.detail = ""
        elif not self.detail:
            self.detail = clean(line.strip(), 200)

        if self.event != _EXECUTE:
            return
        if match := _EXECUTING_MACHINE.search(line):
            self.machine = match[1]


def parse_ads(text: bytes) -> list[ClassAd]:
    """Parse the output of a tool with the option `-json`, which is empty if nothing matches. Raises EngineError."""
    try:
        document = text.decode("utf-8", "replace").strip()
        ads = json.loads(document or "[]", strict=False)
    except ValueError, RecursionError:
        ads = None
    if not isinstance(ads, list) or not all(isinstance(ad, dict) for ad in ads):
        raise EngineError("unexpected reply from htcondor: " + clean(text, 100))
    return [_lower_names(ad) for ad in ads]


def _lower_names(ad: ClassAd) -> ClassAd:
    """Return an ad with the names of its attributes in lower case, because HTCondor ignores their case."""
    return {name.lower(): value for name, value in ad.items()}


def _get_text(ad: ClassAd, name: str) -> str:
    """Return an attribute as sanitised text, or "" if it is missing or is no text."""
    value = ad.get(name.lower())
    return clean(value, 300) if isinstance(value, str) else ""


def _get_number(ad: ClassAd, name: str) -> int:
    """Return an attribute as a whole number, or 0 if it is missing, negative, huge or no number."""
    value = ad.get(name.lower())
    if isinstance(value, int | float) and 0 <= value < _MAX_NUMBER:
        return int(value)
    return 0


def parse_status(text: bytes, rename: Callable[[str], str]) -> dict[AttemptKey, AttemptReport]:
    """Return a report for each attempt in the output of `print_status` in access.sh. Raises EngineError.

    `rename` returns the inventory's name for a machine.
    """
    # The JSON of the queued jobs comes first. After a zero byte follow the lines of the attempts' files.
    queue_text, _, files_text = text.partition(b"\0")
    ads = {_get_text(ad, "GridtuiKey"): ad for ad in parse_ads(queue_text)}
    logs = _parse_logs(files_text)

    reports = {}
    for key_text in dict.fromkeys([*ads, *logs]):  # each key once, in order
        key = AttemptKey.parse(key_text)
        if key:
            log = logs.get(key_text) or _UserLog()
            reports[key] = _build_report(key, rename(log.machine), ads.get(key_text), log)
    return reports


def _parse_logs(text: bytes) -> dict[str, _UserLog]:
    """Parse lines `KEY/events LINE` and `KEY/result LINE`, and return what they say about each key."""
    logs: dict[str, _UserLog] = defaultdict(_UserLog)
    for line in text.split(b"\n"):
        path, _, content = line.partition(b" ")
        key_text, _, file_name = path.decode("ascii", "replace").partition("/")
        if file_name == "result":
            logs[key_text].result = content
        else:
            logs[key_text].add(content.decode("utf-8", "replace"))
    return logs


def _build_report(key: AttemptKey, node: str, ad: ClassAd | None, log: _UserLog) -> AttemptReport:
    """Report one attempt. `ad` is None if its job has left HTCondor's queue."""
    if not ad:
        return replace(_report_ended(key, node, log), engine_id=log.id)

    has_ended = _get_number(ad, "JobStatus") == _COMPLETED or log.event == _ABORTED
    report = _report_ended(key, node, log) if has_ended else _report_queued(key, node, ad, log)
    cluster = _get_number(ad, "ClusterId")
    process = _get_number(ad, "ProcId")
    return replace(report, engine_id=f"{cluster}.{process}")


def _report_queued(key: AttemptKey, node: str, ad: ClassAd, log: _UserLog) -> AttemptReport:
    """Report an attempt whose job is still in HTCondor's queue. `node` is where it last started, or ""."""
    status = _get_number(ad, "JobStatus")
    if status == _HELD:
        return _report_held(key, node, ad)
    if status == _IDLE:
        return AttemptReport(key, Phase.WAITING, why=_describe_idle(node, log), awaits_match=True)
    if not node or log.event in _REQUEUES:  # the user log does not show a current run
        why = "Removed" if status == _REMOVED else "Starting"
        return AttemptReport(key, Phase.WAITING, why=why)
    if log.event == _SUSPEND:
        return AttemptReport(key, Phase.FROZEN, node, why="Suspended")
    why = "Disconnected" if log.event == _DISCONNECTED else ""
    return AttemptReport(key, Phase.RUNNING, node, why=why)


def _report_held(key: AttemptKey, node: str, ad: ClassAd) -> AttemptReport:
    """Report a held job. HTCondor also holds a job that has exceeded a limit, and that ends the attempt."""
    reason = _get_text(ad, "HoldReason")
    code = _get_number(ad, "HoldReasonCode")
    subcode = _get_number(ad, "HoldReasonSubCode")
    cause = _LIMITS.get((code, subcode))
    if cause:
        return AttemptReport(key, Phase.ENDED, node, cause=cause, why=reason)
    return AttemptReport(key, Phase.HELD, why=f"Held: {reason}")


def _describe_idle(node: str, log: _UserLog) -> str:
    """Return `Idle`, or a text such as `Idle after eviction on node1` for a job that has run before."""
    if log.event not in _REQUEUES:
        return "Idle"
    place = node or "a node"
    text = f"Idle after {_REQUEUES[log.event]} on {place}"
    if log.detail:
        text += f" ({log.detail})"
    return text


def _report_ended(key: AttemptKey, node: str, log: _UserLog) -> AttemptReport:
    """Report an attempt whose job has ended, from its result or else from its user log."""
    if log.event == _ABORTED:
        return AttemptReport(key, Phase.ENDED, node, cause=Cause.CANCELLED, why=f"Removed: {log.detail}")

    if log.result:
        report = parse_report(key, node, log.result)
        if report.cause is Cause.CANCELLED:
            # The result says "cancelled" after any SIGTERM. But when HTCondor stops a job, it transfers no result.
            # So the signal came from somewhere else, and the job has simply failed.
            return replace(report, cause=Cause.EXIT)
        return report

    match = _TERMINATION.search(log.detail)
    if log.event == _TERMINATED and match:
        kind, number = match.groups()
        status = _SIGNAL_STATUS + int(number) if kind == "signal" else int(number)
        return AttemptReport(key, Phase.ENDED, node, exit=status, cause=Cause.EXIT, why="the job left no report")
    return AttemptReport(key, Phase.LOST, node, why="the job left HTCondor's queue without a result")


def parse_obstacles(text: bytes) -> dict[str, str]:
    """Summarise for each cluster of jobs why it does not run, from the output of `explain_jobs` in access.sh.

    That has a line `JOB_ID REASON` for each machine. The reason is empty for a machine that the job has not selected.
    """
    reasons_by_cluster: dict[str, Counter[str]] = {}
    for line in text.decode("utf-8", "replace").splitlines():
        job_id, _, reason = line.partition(" ")
        cluster, _, _ = job_id.partition(".")
        reasons = reasons_by_cluster.setdefault(cluster, Counter())
        if reason.strip():
            reasons[clean(reason, 150)] += 1
    return {cluster: _summarise_reasons(reasons) for cluster, reasons in reasons_by_cluster.items()}


def _summarise_reasons(reasons: Counter[str]) -> str:
    """Return the three most common reasons, as in `busy on 2 nodes, too few GPUs on 1 node`."""
    if not reasons:
        return "no selected node is in the pool"
    parts = []
    for reason, count in reasons.most_common(3):
        noun = "nodes" if count > 1 else "node"
        parts.append(f"{reason} on {count} {noun}")
    return ", ".join(parts)


def group_slots(text: bytes) -> dict[str, list[ClassAd]]:
    """Parse the ads of slots, and return them by machine, sorted by its name. Raises EngineError."""
    machines = defaultdict(list)
    for ad in parse_ads(text):
        machines[_get_text(ad, "Machine")].append(ad)
    return dict(sorted(machines.items()))


def find_addresses(slot: ClassAd) -> list[str]:
    """Return a list with the IP address of a slot's machine. It is empty if the ad has none."""
    return _SLOT_ADDRESS.findall(_get_text(slot, "MyAddress"))


def describe_machine(name: str, slots: Sequence[ClassAd]) -> EngineNode:
    """Return a machine's state and resources, from the ads of its static and partitionable slots.

    A static slot runs one job. A partitionable slot splits off a dynamic slot for each job. Its `Cpus`, `Memory` and
    `GPUs` are what is left, and its `TotalSlot` attributes are the whole.
    """
    free_slots = [slot for slot in slots if _get_text(slot, "State") in ("Unclaimed", "Drained", "Owner")]
    busy_slots = [slot for slot in slots if slot not in free_slots]
    # One slot stands for the machine: a busy one, if there is any.
    main_slot = busy_slots[0] if busy_slots else slots[0]

    is_draining = bool(_get_number(main_slot, "Draining"))
    has_dynamic_slots = bool(_add_up(slots, "NumDynamicSlots"))

    if has_dynamic_slots and not is_draining:
        state = "Claimed"  # a partitionable slot itself stays unclaimed while its dynamic slots run jobs
    else:
        state = _get_text(main_slot, "State") + "/" + _get_text(main_slot, "Activity")

    # Why the machine takes no jobs, or "" if it takes some.
    closed = _get_text(main_slot, "GridtuiClosed")
    if is_draining:
        drain_reason = _get_text(main_slot, "DrainReason")
        closed = f"drained: {drain_reason}".removesuffix(": ")  # the reason may be empty
    elif not closed and not has_dynamic_slots and all(_get_text(slot, "State") == "Owner" for slot in slots):
        closed = "in use by its owner"

    return EngineNode(
        engine="htcondor",
        name=name,
        state=state,
        closed=closed,
        cpus=_add_up(slots, "TotalSlotCpus"),
        free_cpus=_add_up(free_slots, "Cpus"),
        memory=_add_up(slots, "TotalSlotMemory") * _MIB,
        free_memory=_add_up(free_slots, "Memory") * _MIB,
        gpus=_add_up(slots, "TotalSlotGPUs"),
        free_gpus=_add_up(free_slots, "GPUs"),
        labels={"arch": _get_text(main_slot, "Arch")},
    )


def _add_up(slots: Sequence[ClassAd], attribute: str) -> int:
    """Return the sum of one attribute over these slots."""
    return sum(_get_number(slot, attribute) for slot in slots)
