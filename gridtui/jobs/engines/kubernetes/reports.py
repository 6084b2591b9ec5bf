"""Interpret the Jobs, pods and nodes that the API server has sent. This module does no I/O.

An *attempt* is one run of a gridtui job. A *batch* is an indexed Job with a pod for each of its attempts, and a
*position* is an attempt's index in it. In a pod, the container `job` runs the job. The helper `inputs` comes before it
and waits for large inputs, and the helper `files` stays until the results are fetched; see pod.sh.

A report's `cause` says why an attempt has ended. EXIT is the job's own end. INVALID means that the job can never run,
BROKEN that its container has failed to start, and REFUSED that the node has rejected it.
"""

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

CANCELLED = "gridtui/cancelled-"
"""The prefix of a Job's annotation that marks a position as cancelled. The position follows it."""
FORGOTTEN = "gridtui/forgotten-"
"""The same for a position whose attempt was removed."""

_EXIT_UNFIT_IMAGE = 125
"""The exit status of pod.sh if the image lacks a program. The termination message names it."""
_EXIT_TERMINATED = 143
_RELEASED = "released "
"""The token before a report with which pod.sh says that the helper container is ending too."""

_JOB_NAME = re.compile(r"gridtui-[0-9a-f]{8}-([0-9]+)-([0-9]+)")
"""`gridtui-QUEUE-NUMBER-SEQUENCE`."""
_BATCH_ID = re.compile(r"[0-9a-f]{16}")
_NOISE = re.compile(r'Error creating: pods "[^"]*" is forbidden: | (no new claims to deallocate, )?preemption: .*')
"""The parts of Kubernetes' messages that do not help the user."""
_DISK_LIMIT = re.compile(r"exceeds the (total )?limit|exceeded its local ephemeral")
"""The reason for the eviction of a pod that has written too much."""
_QUANTITY = re.compile(r"(\d{1,30}(?:\.\d+)?(?:[eE][-+]?\d{1,2})?)(\w*)")
"""A number and its unit."""
_UNITS = {"": 1, "n": 1e-9, "u": 1e-6, "m": 1e-3}
_UNITS |= {unit: 1000**power for power, unit in enumerate("kMGTPE", 1)}
_UNITS |= {f"{unit}i": 1024**power for power, unit in enumerate("KMGTPE", 1)}


@dataclass(frozen=True, slots=True)
class JobBatch:
    """A Kubernetes Job that gridtui has created, and the state of its positions."""

    id: str
    name: str
    uid: str
    number: int
    """The number of the gridtui submission."""
    sequence: int
    """Which of that submission's Jobs this is, counted from 1."""
    keys: Mapping[int, AttemptKey]
    """The attempt at each position, without the forgotten ones."""
    cancelled: frozenset[int]
    succeeded: frozenset[int]
    finished: frozenset[int]
    """Positions that get no further pod."""
    suspended: bool


@dataclass(frozen=True, slots=True)
class PodState:
    """What we know about one pod."""

    batch: str
    """The id of its batch."""
    position: int
    name: str
    uid: str
    node: str
    status: Json
    deadline: datetime | None
    """When a pod that is being deleted is killed. It is None for any other pod."""
    gone: bool = False
    """Whether the pod no longer exists. The other fields are its last known state."""

    def get_state(self, container: str, state: str) -> Json | None:
        """Return the details of a container's state, or None if the container is not in this state.

        `state` is `waiting`, `running` or `terminated`.
        """
        for status in (*self.status.get("initContainerStatuses", ()), *self.status.get("containerStatuses", ())):
            if status["name"] == container:
                details: Json | None = status.get("state", {}).get(state)
                return details
        return None

    @property
    def started(self) -> bool:
        """Whether the job's container runs, or has run."""
        return bool(self.get_state("job", "running") or self.get_state("job", "terminated"))


def parse_job(job: Json) -> JobBatch | None:
    """Return the batch that a Job stands for, or None if gridtui did not create that Job."""
    metadata = job["metadata"]
    status = job.get("status", {})
    annotations = metadata.get("annotations", {})
    batch_id = metadata["labels"].get(BATCH, "")
    keys = [AttemptKey.parse(text) for text in annotations.get(KEYS, "").split()]
    name_match = _JOB_NAME.fullmatch(metadata["name"])
    has_valid_keys = keys and all(keys)  # an invalid key is parsed as None
    if not name_match or not has_valid_keys or not _BATCH_ID.fullmatch(batch_id):
        return None

    positions = range(len(keys))
    cancelled = frozenset(position for position in positions if f"{CANCELLED}{position}" in annotations)
    remaining_keys = {}
    for position, key in enumerate(keys):
        is_forgotten = f"{FORGOTTEN}{position}" in annotations
        if key and not is_forgotten:  # no key is None here, but the type checker cannot tell
            remaining_keys[position] = key

    succeeded = _parse_ranges(status.get("completedIndexes", ""), len(keys))
    if _find_condition(status, "Failed"):  # the whole Job has failed
        finished = frozenset(positions)
    else:
        finished = succeeded | _parse_ranges(status.get("failedIndexes", ""), len(keys))

    number, sequence = name_match.groups()
    return JobBatch(
        id=batch_id,
        name=metadata["name"],
        uid=metadata["uid"],
        number=int(number),
        sequence=int(sequence),
        keys=remaining_keys,
        cancelled=cancelled,
        succeeded=succeeded,
        finished=finished,
        suspended=bool(job["spec"].get("suspend")),
    )


def _parse_ranges(text: str, count: int) -> frozenset[int]:
    """Return the numbers in a text such as `1,3-5`, as far as they are below `count`."""
    numbers: set[int] = set()
    for first, last in re.findall(r"(\d+)(?:-(\d+))?", text):  # `last` is "" for a single number
        end = int(last or first) + 1
        numbers.update(range(int(first), min(end, count)))
    return frozenset(numbers)


def parse_pod(pod: Json, *, gone: bool = False) -> PodState:
    """Return the state of a pod from the server. Its position is -1 if it has no valid one."""
    metadata = pod["metadata"]
    position = metadata["labels"].get(INDEX, "")
    deadline = metadata.get("deletionTimestamp")
    return PodState(
        batch=metadata["labels"].get(BATCH, ""),
        position=int(position) if position.isdecimal() else -1,
        name=clean(metadata["name"]),
        uid=metadata["uid"],
        node=clean(pod["spec"].get("nodeName", "")),
        status=pod.get("status", {}),
        deadline=datetime.fromisoformat(deadline) if deadline else None,
        gone=gone,
    )


def _find_condition(status: Json, kind: str, value: str = "True") -> Json:
    """Return the condition of this kind in an object's status, if it has this value. Otherwise return {}."""
    conditions: Sequence[Json] = status.get("conditions", ())
    for condition in conditions:
        if condition["type"] == kind and condition["status"] == value:
            return condition
    return {}


def describe(details: Json) -> str:
    """Return `REASON: MESSAGE` for a condition, a container's state or an event. A missing part is left out."""
    parts = [details.get("reason"), details.get("message")]
    text = ": ".join(part for part in parts if part)
    return clean(_NOISE.sub("", text).strip(), 300)


def build_report(batch: JobBatch, position: int, pod: PodState | None, warnings: Mapping[str, str]) -> AttemptReport:
    """Report the attempt at a position of a batch. `warnings` has the latest warning of pods and Jobs by their uid."""
    report = AttemptReport(batch.keys[position], Phase.WAITING)
    is_cancelled = position in batch.cancelled
    is_deleted = pod is None or pod.gone or pod.deadline is not None
    has_pod_succeeded = pod is not None and pod.status.get("phase") == "Succeeded"
    is_cancelled_before_start = is_cancelled and not (pod and pod.started)

    if is_deleted and (position in batch.succeeded or has_pod_succeeded):
        # Only the log is lost. If the job had left files, the helper `files` would have kept the pod from succeeding.
        report = replace(_end(report, Cause.EXIT, "the pod was deleted before its log was fetched"), exit=0)
    elif is_cancelled_before_start:
        report = replace(_end(report, Cause.CANCELLED), no_output=True)
    elif pod:  # the usual case
        report = _report_pod(report, pod, is_cancelled, warnings.get(pod.uid, ""))
    elif position in batch.finished:
        report = replace(report, phase=Phase.LOST, why="the pod was deleted")
    elif batch.suspended:  # a suspended Job creates no pods
        report = replace(report, why="Suspended")
    else:
        report = replace(report, why=warnings.get(batch.uid, "Pending: no pod yet"))

    if pod is None:
        return report
    level = SandboxLevel.CONTAINER if pod.started else None
    return replace(report, node=pod.node, level=level, engine_id=pod.name)


def _end(report: AttemptReport, cause: Cause, why: str = "") -> AttemptReport:
    """Return the report as that of an attempt that has ended with this cause."""
    return replace(report, phase=Phase.ENDED, cause=cause, why=why)


def _report_pod(report: AttemptReport, pod: PodState, is_cancelled: bool, warning: str) -> AttemptReport:
    """Fill in an attempt's report, which says WAITING so far, from its pod. `warning` is the latest about the pod."""
    # Kubernetes sets this condition on a pod that it ends itself, for example to make room for another.
    disruption = _find_condition(pod.status, "DisruptionTarget")
    has_failed = pod.status.get("phase") == "Failed"
    is_ended_by_cluster = has_failed and (pod.status.get("reason") or disruption)
    running = pod.get_state("job", "running")

    if pod.gone or pod.deadline or is_ended_by_cluster:
        # A pod that is being deleted may keep running until its deadline.
        is_in_grace_period = pod.deadline is not None and datetime.now(UTC) < pod.deadline
        is_still_running = running and not pod.gone and not has_failed  # `running` alone may be out of date
        if is_still_running and is_in_grace_period:
            return replace(report, phase=Phase.RUNNING)
        if is_cancelled:
            return _end(report, Cause.CANCELLED)
        return _report_removal(report, pod, disruption)

    ended = pod.get_state("job", "terminated")
    if ended:
        return _report_exit(report, pod, ended, is_cancelled)
    if running:
        elapsed = datetime.now(UTC) - datetime.fromisoformat(running["startedAt"])
        return replace(report, phase=Phase.RUNNING, elapsed=max(0.0, elapsed.total_seconds()))
    if has_failed:
        reason = describe(pod.get_state("inputs", "terminated") or {})
        return _end(report, Cause.BROKEN, f"the pod failed before the job started: {reason}")
    return _report_waiting(report, pod, warning)


def _report_waiting(report: AttemptReport, pod: PodState, warning: str) -> AttemptReport:
    """Add to a report why the pod has not started the job. If it never can, the attempt ends."""
    if pod.get_state("inputs", "running"):
        return replace(report, why="Init: waiting for the dispatcher to send the inputs")
    waiting = pod.get_state("inputs", "waiting") or pod.get_state("job", "waiting") or {}
    if waiting.get("reason") in ("InvalidImageName", "ErrImageNeverPull"):
        return _end(report, Cause.INVALID, describe(waiting))

    details = waiting or _find_condition(pod.status, "PodScheduled", value="False")
    if details.get("message"):
        return replace(report, why=describe(details))
    # A warning says more than a bare reason such as ContainerCreating.
    return replace(report, why=warning or describe(details) or "Pending")


def _report_removal(report: AttemptReport, pod: PodState, disruption: Json) -> AttemptReport:
    """Report a pod that the cluster or another client has ended. Its files are gone.

    `disruption` is the pod's condition DisruptionTarget, or {} if it has none.
    """
    # A reason in the pod's own status takes precedence over the condition.
    reason = pod.status.get("reason", "")
    why = describe(pod.status if reason else disruption)
    if reason == "Evicted" and _DISK_LIMIT.search(why):
        return _end(report, Cause.DISK, why)
    if reason == "DeadlineExceeded":
        return _end(report, Cause.WALL, why)

    is_node_lost = reason == "NodeLost" or disruption.get("reason") in ("DeletionByTaintManager", "DeletionByPodGC")
    if is_node_lost or not why:
        return replace(report, phase=Phase.LOST, why=why or "the pod was deleted")
    if disruption or reason == "Evicted":
        return _end(report, Cause.EVICTED, why)
    return _end(report, Cause.REFUSED, why)  # such as OutOfcpu, with which a node rejects a pod


def _report_exit(report: AttemptReport, pod: PodState, ended: Json, is_cancelled: bool) -> AttemptReport:
    """Report a pod whose container `job` has ended. `ended` is that container's state.

    If the job has run, the message in that state is the first line of the job's own report.
    """
    message = ended.get("message", "")
    exit_code = ended["exitCode"]
    if ended.get("reason") in ("StartError", "ContainerCannotRun"):
        if 'exec: "/bin/sh"' in message:
            return _end(report, Cause.INVALID, "the image has no /bin/sh")
        return _end(report, Cause.BROKEN, describe(ended))
    if ended.get("reason") == "ContainerStatusUnknown":
        return replace(report, phase=Phase.LOST, why=describe(ended))

    # Either the message is the job's report, or pod.sh says in it which program the image lacks.
    report_line = message.removeprefix(_RELEASED).encode(errors="replace")
    job_report = parse_report(report.key, node="", text=report_line)
    has_job_report = job_report.phase is Phase.ENDED  # any other text is parsed as LOST
    if exit_code == _EXIT_UNFIT_IMAGE and message and not has_job_report:
        return _end(report, Cause.INVALID, clean(message.strip(), 100))

    # An attempt ends only when its results can be fetched. A cancelled one does not wait for that.
    if not is_cancelled:
        is_released = message.startswith(_RELEASED)
        unavailable = _report_unavailable_results(report, pod, is_released, job_report.elapsed)
        if unavailable:
            return unavailable

    # Start from the job's own report, or else from the container's exit status. Then correct the cause if needed.
    result = job_report if has_job_report else replace(_end(report, Cause.EXIT), exit=exit_code)
    if ended.get("reason") == "OOMKilled" and exit_code:
        return _end(result, Cause.MEMORY)
    if result.cause is Cause.CANCELLED and not is_cancelled:
        # The job's report says CANCELLED after any SIGTERM. We have sent none, and the cluster would have ended the
        # helper too. So the signal has come from inside the pod.
        return replace(_end(result, Cause.EXIT, "terminated by SIGTERM"), exit=result.exit or _EXIT_TERMINATED)
    if is_cancelled and not has_job_report:
        return _end(result, Cause.CANCELLED)
    return result


def _report_unavailable_results(
    report: AttemptReport, pod: PodState, is_released: bool, elapsed: float | None
) -> AttemptReport | None:
    """Return None if the results of an ended job can be fetched now. Otherwise report it as RUNNING, or as LOST.

    If the job has left files, they can be fetched while the helper `files` runs. If it has left only a log, then
    `is_released` is true: the helper prints that log and exits with status 0, and only then can the log be fetched.
    `elapsed` is the job's run time in seconds.
    """
    helper_end = pod.get_state("files", "terminated")
    if helper_end:
        if not helper_end["exitCode"]:  # the helper has printed the log
            return None
        return replace(report, phase=Phase.LOST, why="the container with the results ended: " + describe(helper_end))

    if pod.get_state("files", "running") and not is_released:
        return None
    # The attempt counts as running until the helper is ready.
    why = describe(pod.get_state("files", "waiting") or {})
    return replace(report, phase=Phase.RUNNING, why=why, elapsed=elapsed)


def parse_quantity(text: str) -> float:
    """Return the value of a quantity such as `250m`, `16Gi` or `1e3`, or 0 if it is invalid."""
    match = _QUANTITY.fullmatch(text)
    if not match:
        return 0.0
    number, unit = match.groups()
    return float(number) * _UNITS.get(unit, 0)


def _count_resources(amounts: Mapping[str, str]) -> Counter[str]:
    """Return the amount of each resource in thousandths. The GPUs of all vendors count together, as `gpu`."""
    counts: Counter[str] = Counter()
    for name, text in amounts.items():
        resource = "gpu" if name.endswith("/gpu") else name
        counts[resource] += round(parse_quantity(text) * 1000)
    return counts


def _count_requests(spec: Json) -> Counter[str]:
    """Return the resources that the scheduler reserves for a pod, in thousandths: the most that it needs at one time.

    Init containers run one after the other, before the others. Only sidecars among them keep running.
    """
    running = _count_resources(spec.get("overhead", {}))
    peak = Counter[str]()
    for group in ("initContainers", "containers"):
        for container in spec.get(group, ()):
            requests = _count_resources(container.get("resources", {}).get("requests", {}))
            peak |= running + requests  # `|` takes the maximum of each count
            keeps_running = group == "containers" or container.get("restartPolicy") == "Always"  # a sidecar
            if keeps_running:
                running += requests
    return peak


def build_nodes(nodes: Sequence[Json], pods: Sequence[Json] | None) -> list[EngineNode]:
    """Return the state and the resources of the cluster's nodes.

    `pods` are the active pods of all namespaces. If that is None, the free resources are unknown.
    """
    if pods is None:
        return [_build_node(node, used=None) for node in nodes]
    used_by_node: dict[str, Counter[str]] = defaultdict(Counter)
    for pod in pods:
        used_by_node[pod["spec"].get("nodeName", "")] += _count_requests(pod["spec"])
    return [_build_node(node, used_by_node[node["metadata"]["name"]]) for node in nodes]


def _build_node(node: Json, used: Counter[str] | None) -> EngineNode:
    """Describe one node. `used` has the resources that its pods reserve, in thousandths, or is None if unknown."""
    # A taint keeps pods off a node, unless they tolerate it. One that is only a preference does not count.
    all_taints = node.get("spec", {}).get("taints", ())
    taints = [clean(taint["key"]) for taint in all_taints if taint["effect"] != "PreferNoSchedule"]
    state, closed = _describe_node_state(node, taints)
    total = _count_resources(node.get("status", {}).get("allocatable", {}))
    engine_node = EngineNode(
        engine="kubernetes",
        name=clean(node["metadata"]["name"]),
        state=state,
        closed=closed,
        cpus=total["cpu"] / 1000,
        memory=total["memory"] // 1000,
        gpus=total["gpu"] // 1000,
        labels={"taints": ",".join(taints)} if taints else {},
    )
    if used is None:
        return engine_node
    free = total - used
    return replace(
        engine_node, free_cpus=free["cpu"] / 1000, free_memory=free["memory"] // 1000, free_gpus=free["gpu"] // 1000
    )


def _describe_node_state(node: Json, taints: Sequence[str]) -> tuple[str, str]:
    """Return a node's state as kubectl shows it, and why it takes no jobs. That reason is "" if it takes some.

    `taints` are the keys of the node's taints, such as `node.kubernetes.io/disk-pressure`.
    """
    is_ready = bool(_find_condition(node.get("status", {}), "Ready"))
    state = "Ready" if is_ready else "NotReady"
    if node.get("spec", {}).get("unschedulable"):
        drain_reason = node["metadata"].get("annotations", {}).get("gridtui/drained")
        return f"{state},SchedulingDisabled", describe({"reason": "cordoned", "message": drain_reason})
    if not is_ready:
        return state, "not ready"
    for taint in taints:
        if taint.endswith(("-pressure", "/control-plane")):  # a job can tolerate other taints
            return state, f"taint {taint}"
    return state, ""
