"""Interpret Jobs, pods and nodes. No I/O."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime

from ....model import clean
from ...model import AttemptKey, AttemptReport, Cause, EngineNode, Phase, SandboxLevel
from ..wrapper import parse_report
from .api import Json
from .manifests import BATCH, INDEX, KEYS

CANCELLED, FORGOTTEN = "gridtui/cancelled-", "gridtui/forgotten-"
"""Prefixes of the Job's annotations that mark a completion index."""
_UNITS = {"": 1, "n": 1e-9, "u": 1e-6, "m": 1e-3}
_UNITS |= {unit: 1000**power for power, unit in enumerate("kMGTPE", 1)}
_UNITS |= {f"{unit}i": 1024**power for power, unit in enumerate("KMGTPE", 1)}


@dataclass(frozen=True, slots=True)
class JobBatch:
    """A Job. A position is a completion index."""

    id: str
    name: str
    uid: str
    number: int
    sequence: int
    keys: Mapping[int, AttemptKey]
    """By position, without forgotten attempts."""
    cancelled: frozenset[int]
    succeeded: frozenset[int]
    finished: frozenset[int]
    """Positions that get no further pod."""
    suspended: bool


@dataclass(frozen=True, slots=True)
class PodState:
    batch: str
    position: int
    name: str
    uid: str
    node: str
    status: Json
    deadline: datetime | None
    """When a pod that is being deleted is killed."""
    gone: bool = False

    def get_state(self, container: str, state: str) -> Json | None:
        """Return the details if the container is `waiting`, `running` or `terminated`, as asked."""
        for status in (*self.status.get("initContainerStatuses", ()), *self.status.get("containerStatuses", ())):
            if status["name"] == container:
                details: Json | None = status.get("state", {}).get(state)
                return details
        return None

    @property
    def started(self) -> bool:
        return bool(self.get_state("job", "running") or self.get_state("job", "terminated"))


def parse_job(job: Json) -> JobBatch | None:
    """Return None for a Job that gridtui did not create."""
    metadata = job["metadata"]
    status = job.get("status", {})
    notes = metadata.get("annotations", {})
    batch = metadata["labels"].get(BATCH, "")
    keys = [AttemptKey.parse(text) for text in notes.get(KEYS, "").split()]
    name = re.fullmatch(r"gridtui-[0-9a-f]{8}-([0-9]+)-([0-9]+)", metadata["name"])
    if not name or not keys or not all(keys) or not re.fullmatch(r"[0-9a-f]{16}", batch):
        return None

    def parse_ranges(field: str) -> frozenset[int]:
        ranges = re.findall(r"(\d+)(?:-(\d+))?", status.get(field, ""))
        return frozenset(at for low, high in ranges for at in range(int(low), min(int(high or low) + 1, len(keys))))

    positions = frozenset(range(len(keys)))
    succeeded = parse_ranges("completedIndexes")
    return JobBatch(
        batch,
        name[0],
        metadata["uid"],
        int(name[1]),
        int(name[2]),
        {at: key for at, key in enumerate(keys) if key and f"{FORGOTTEN}{at}" not in notes},
        frozenset(at for at in positions if f"{CANCELLED}{at}" in notes),
        succeeded,
        positions if _find_condition(status, "Failed") else succeeded | parse_ranges("failedIndexes"),
        bool(job["spec"].get("suspend")),
    )


def parse_pod(pod: Json, *, gone: bool = False) -> PodState:
    metadata = pod["metadata"]
    position = metadata["labels"].get(INDEX, "")
    deadline = metadata.get("deletionTimestamp")
    return PodState(
        metadata["labels"].get(BATCH, ""),
        int(position) if position.isdecimal() else -1,
        clean(metadata["name"]),
        metadata["uid"],
        clean(pod["spec"].get("nodeName", "")),
        pod.get("status", {}),
        datetime.fromisoformat(deadline) if deadline else None,
        gone,
    )


def _find_condition(status: Json, kind: str, value: str = "True") -> Json:
    return next(
        (
            condition
            for condition in status.get("conditions", ())
            if (condition["type"], condition["status"]) == (kind, value)
        ),
        {},
    )


def describe(details: Json) -> str:
    """Format a condition, state or event."""
    text = ": ".join(filter(None, (details.get("reason"), details.get("message"))))
    text = re.sub(
        r'Error creating: pods "[^"]*" is forbidden: | (no new claims to deallocate, )?preemption: .*', "", text
    )
    return clean(text.strip(), 300)


def build_report(batch: JobBatch, position: int, pod: PodState | None, warnings: Mapping[str, str]) -> AttemptReport:
    """Report one attempt. `warnings` has the latest event by uid."""
    report = AttemptReport(batch.keys[position], Phase.WAITING)
    cancelled = position in batch.cancelled
    absent = pod is None or pod.gone or pod.deadline is not None
    if absent and (position in batch.succeeded or (pod and pod.status.get("phase") == "Succeeded")):
        # The helper succeeds only if the job left no files.
        report = replace(_end(report, Cause.EXIT, "the pod was deleted before its log was fetched"), exit=0)
    elif pod and (pod.started or not cancelled):
        report = _report_pod(report, pod, cancelled, warnings.get(pod.uid, ""))
    elif cancelled:
        report = replace(_end(report, Cause.CANCELLED), no_output=True)
    elif position in batch.finished:
        report = replace(report, phase=Phase.LOST, why="the pod was deleted")
    else:
        report = replace(report, why="Suspended" if batch.suspended else warnings.get(batch.uid, "Pending: no pod yet"))
    level = SandboxLevel.CONTAINER if pod and pod.started else None
    return replace(report, node=pod.node if pod else "", level=level, engine_id=pod.name if pod else "")


def _end(report: AttemptReport, cause: Cause, why: str = "") -> AttemptReport:
    return replace(report, phase=Phase.ENDED, cause=cause, why=why)


def _report_pod(report: AttemptReport, pod: PodState, cancelled: bool, warning: str) -> AttemptReport:
    ended = pod.get_state("job", "terminated")
    status = pod.status
    disruption = _find_condition(status, "DisruptionTarget")
    stopped = pod.gone or status.get("phase") == "Failed"
    if pod.gone or pod.deadline or (stopped and (status.get("reason") or disruption)):
        if pod.get_state("job", "running") and not stopped and pod.deadline and datetime.now(UTC) < pod.deadline:
            return replace(report, phase=Phase.RUNNING)
        return _end(report, Cause.CANCELLED) if cancelled else _report_removal(report, pod, disruption)
    if ended:
        return _report_exit(report, pod, ended, cancelled)
    running = pod.get_state("job", "running")
    if running:
        elapsed = (datetime.now(UTC) - datetime.fromisoformat(running["startedAt"])).total_seconds()
        return replace(report, phase=Phase.RUNNING, elapsed=max(0.0, elapsed))
    if stopped:
        reason = describe(pod.get_state("inputs", "terminated") or {})
        return _end(report, Cause.BROKEN, f"the pod failed before the job started: {reason}")
    if pod.get_state("inputs", "running"):
        return replace(report, why="Init: waiting for the dispatcher to send the inputs")
    waiting = pod.get_state("inputs", "waiting") or pod.get_state("job", "waiting") or {}
    if waiting.get("reason") in ("InvalidImageName", "ErrImageNeverPull"):
        return _end(report, Cause.INVALID, describe(waiting))
    details = waiting or _find_condition(status, "PodScheduled", "False")
    return replace(
        report, why=describe(details) if details.get("message") else warning or describe(details) or "Pending"
    )


def _report_removal(report: AttemptReport, pod: PodState, disruption: Json) -> AttemptReport:
    """Report a pod that the cluster or another client has ended. Its files are gone."""
    reason = pod.status.get("reason", "")
    why = describe(pod.status if reason else disruption)
    if reason == "Evicted" and re.search(r"exceeds the (total )?limit|exceeded its local ephemeral", why):
        return _end(report, Cause.DISK, why)
    if reason == "DeadlineExceeded":
        return _end(report, Cause.WALL, why)
    if not why or reason == "NodeLost" or disruption.get("reason") in ("DeletionByTaintManager", "DeletionByPodGC"):
        return replace(report, phase=Phase.LOST, why=why or "the pod was deleted")
    return _end(report, Cause.EVICTED if disruption or reason == "Evicted" else Cause.REFUSED, why)


_EXIT_UNFIT_IMAGE = 125
"""The exit status of pod.sh if the image lacks a program. The termination message names it."""
_RELEASED = "released "
"""The token before a report with which pod.sh says that the helper container is ending too."""


def _report_exit(report: AttemptReport, pod: PodState, ended: Json, cancelled: bool) -> AttemptReport:
    message = ended.get("message", "")
    code = ended["exitCode"]
    if ended.get("reason") in ("StartError", "ContainerCannotRun"):
        if 'exec: "/bin/sh"' in message:
            return _end(report, Cause.INVALID, "the image has no /bin/sh")
        return _end(report, Cause.BROKEN, describe(ended))
    if ended.get("reason") == "ContainerStatusUnknown":
        return replace(report, phase=Phase.LOST, why=describe(ended))
    helper = pod.get_state("files", "terminated")
    is_released = message.startswith(_RELEASED)
    parsed = parse_report(report.key, "", message.removeprefix(_RELEASED).encode(errors="replace"))
    if code == _EXIT_UNFIT_IMAGE and message and parsed.phase is not Phase.ENDED:  # a job's own exit has a report
        return _end(report, Cause.INVALID, clean(message.strip(), 100))
    if not cancelled:
        if helper and helper["exitCode"]:
            return replace(report, phase=Phase.LOST, why=f"the container with the results ended: {describe(helper)}")
        if not helper and (is_released or not pod.get_state("files", "running")):
            why = describe(pod.get_state("files", "waiting") or {})
            return replace(report, phase=Phase.RUNNING, why=why, elapsed=parsed.elapsed)
    report = parsed if parsed.phase is Phase.ENDED else replace(_end(report, Cause.EXIT), exit=code)
    if ended.get("reason") == "OOMKilled" and code:
        return _end(report, Cause.MEMORY)
    if report.cause is Cause.CANCELLED and not cancelled:  # from inside the pod, since the helper still runs
        return replace(_end(report, Cause.EXIT, "terminated by SIGTERM"), exit=report.exit or 143)
    return _end(report, Cause.CANCELLED) if cancelled and parsed.phase is not Phase.ENDED else report


def parse_quantity(text: str) -> float:
    """Parse `250m`, `16Gi` or `1e3`; 0 if invalid."""
    match = re.fullmatch(r"(\d{1,30}(?:\.\d+)?(?:[eE][-+]?\d{1,2})?)(\w*)", text)
    return float(match[1]) * _UNITS.get(match[2], 0) if match else 0.0


def _count_resources(amounts: Mapping[str, str]) -> Counter[str]:
    """Count in thousandths, with the GPUs of all vendors as `gpu`."""
    counted: Counter[str] = Counter()
    for name, text in amounts.items():
        counted["gpu" if name.endswith("/gpu") else name] += round(parse_quantity(text) * 1000)
    return counted


def _count_requests(spec: Json) -> Counter[str]:
    """Add up a pod's requests as the scheduler does: init containers run one by one, except sidecars."""
    total = _count_resources(spec.get("overhead", {}))
    peak = Counter[str]()
    for group in ("initContainers", "containers"):
        for container in spec.get(group, ()):
            requests = _count_resources(container.get("resources", {}).get("requests", {}))
            peak |= total + requests
            if group == "containers" or container.get("restartPolicy") == "Always":
                total += requests
    return peak


def build_nodes(nodes: Sequence[Json], pods: Sequence[Json] | None) -> list[EngineNode]:
    """`pods` are the active pods of all namespaces. Without them, free resources are unknown."""
    used: dict[str, Counter[str]] = defaultdict(Counter)
    for pod in pods or ():
        used[pod["spec"].get("nodeName", "")] += _count_requests(pod["spec"])
    engine_nodes = []
    for node in nodes:
        metadata = node["metadata"]
        spec = node.get("spec", {})
        status = node.get("status", {})
        state, closed = ("Ready", "") if _find_condition(status, "Ready") else ("NotReady", "not ready")
        if spec.get("unschedulable"):
            state += ",SchedulingDisabled"
            closed = describe({"reason": "cordoned", "message": metadata.get("annotations", {}).get("gridtui/drained")})
        # A job can tolerate other taints.
        taints = [clean(taint["key"]) for taint in spec.get("taints", ()) if taint["effect"] != "PreferNoSchedule"]
        closed = closed or next((f"taint {key}" for key in taints if key.endswith(("-pressure", "/control-plane"))), "")
        total = _count_resources(status.get("allocatable", {}))
        free = total - used[metadata["name"]]
        engine_node = EngineNode(
            "kubernetes",
            clean(metadata["name"]),
            state,
            closed,
            cpus=total["cpu"] / 1000,
            memory=total["memory"] // 1000,
            gpus=total["gpu"] // 1000,
            labels={"taints": ",".join(taints)} if taints else {},
        )
        if pods is not None:
            engine_node = replace(
                engine_node,
                free_cpus=free["cpu"] / 1000,
                free_memory=free["memory"] // 1000,
                free_gpus=free["gpu"] // 1000,
            )
        engine_nodes.append(engine_node)
    return engine_nodes
