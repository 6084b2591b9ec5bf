"""Parse the delimited output of squeue, sacct and sinfo, and interpret job states. Their JSON changes with every release."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

from ....model import clean
from ...model import AttemptReport, Cause, EngineNode, Phase

QUEUE_FORMAT = "Name:|,ArrayJobID:|,ArrayTaskID:|,State:|,BatchHost:|,exit_code:|,TimeUsed:|,Reason:"
HISTORY_FORMAT = "JobName,JobID,State,NodeList,ExitCode,Elapsed"
NODE_FORMAT = (
    "NodeList:|,NodeHost:|,NodeAddr:|,Partition:|,StateComplete:|,CPUsState:|,Memory:|,AllocMem:|,Gres:|,GresUsed:|,"
    "Disk:|,Features:|,Reason:"
)
EXIT_UNWRITABLE, EXIT_UNSHARED = 73, 78
"""Exit statuses of `batch.sh` before the attempt has a directory."""

_EXIT_LAUNCH_FAILED = 128 + 53
"""Slurm records `0:53` if it cannot start the batch script."""
_NODE_NAME = re.compile(r"\w[\w.-]{0,254}", re.ASCII)
_CAUSES = {
    "COMPLETED": Cause.EXIT,
    "FAILED": Cause.EXIT,
    "CANCELLED": Cause.CANCELLED,
    "TIMEOUT": Cause.WALL,
    "DEADLINE": Cause.WALL,
    "OUT_OF_MEMORY": Cause.MEMORY,
    "PREEMPTED": Cause.EVICTED,
}
_LOST = ("NODE_FAIL", "BOOT_FAIL")
_PHASES = {
    **dict.fromkeys(_CAUSES, Phase.ENDED),
    **dict.fromkeys(_LOST, Phase.LOST),
    **dict.fromkeys(("RUNNING", "COMPLETING", "SIGNALING", "RESIZING", "STAGE_OUT"), Phase.RUNNING),
    **dict.fromkeys(("SUSPENDED", "STOPPED"), Phase.FROZEN),
    **dict.fromkeys(("REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT"), Phase.HELD),
}
_CLOSED = re.compile(r"\bdown|drain|fail|maint|respond|inval|future|unk|\*")


@dataclass(frozen=True, slots=True)
class SlurmJob:
    """A job or an array element."""

    name: str
    array: int
    """The job id of the whole array, or of a single job."""
    task: int | None
    state: str
    node: str = ""
    exit: int = 0
    """As `$?` in a shell."""
    elapsed: float | None = None
    reason: str = ""

    @property
    def phase(self) -> Phase:
        return _PHASES.get(self.state, Phase.HELD if "held" in self.reason.lower() else Phase.WAITING)

    @property
    def active(self) -> bool:
        return self.phase not in (Phase.ENDED, Phase.LOST)

    @property
    def on_node(self) -> bool:
        return self.phase in (Phase.RUNNING, Phase.FROZEN)


@dataclass(frozen=True, slots=True)
class SlurmNode:
    summary: EngineNode
    """With Slurm's name."""
    aliases: tuple[str, ...]
    partitions: tuple[str, ...]
    """Includes "" for the default partition."""
    disk: int


def parse_queue(output: bytes) -> list[SlurmJob]:
    """Parse `squeue --array --Format=QUEUE_FORMAT`."""
    jobs = []
    for name, array, task, state, node, code, elapsed, reason in _split_lines(output, 8):
        number = _parse_number(array)
        if number:
            details = (parse_node_name(node), _parse_status(code), _parse_time(elapsed))
            jobs.append(SlurmJob(name, number, _parse_number(task), state, *details, _drop_placeholder(reason)))
    return jobs


def parse_history(output: bytes) -> list[SlurmJob]:
    """Parse `sacct --parsable2 --format=HISTORY_FORMAT`, without jobs that have not ended."""
    jobs = []
    for name, id, state, node, code, elapsed in _split_lines(output, 6):
        array, task = map(_parse_number, id.partition("_")[::2])
        details = (parse_node_name(node), _parse_status(code), _parse_time(elapsed))
        jobs.append(SlurmJob(name, array or 0, task, state.partition(" ")[0], *details))
    return [job for job in jobs if not job.active]


def parse_nodes(output: bytes) -> dict[str, SlurmNode]:
    """Parse `sinfo --Node --Format=NODE_FORMAT`, which has a line per node and partition."""
    nodes: dict[str, SlurmNode] = {}
    for name, host, address, partition, state, cpus, *amounts, features, reason in _split_lines(output, 13):
        if not parse_node_name(name) or cpus.count("/") != 3:
            continue
        memory, used_memory, _, _, disk = ((_parse_number(text) or 0) << 20 for text in amounts)
        gpus, used_gpus = map(_count_gpus, amounts[2:4])
        _, idle, _, total = map(_parse_number, cpus.split("/"))
        partitions = (*(nodes[name].partitions if name in nodes else ()), *partition.split("*"))
        labels = {"partition": ",".join(filter(None, partitions)), "features": _drop_placeholder(features)}
        summary = EngineNode(
            "slurm",
            name,
            state,
            closed=(_drop_placeholder(reason) or state) if _CLOSED.search(state) else "",
            cpus=total,
            free_cpus=idle,
            memory=memory,
            free_memory=max(0, memory - used_memory),
            gpus=gpus,
            free_gpus=max(0, gpus - used_gpus),
            labels={label: value for label, value in labels.items() if value},
        )
        nodes[name] = SlurmNode(summary, (host, address), partitions, disk)
    return nodes


def explain_end(report: AttemptReport, job: SlurmJob | None, *, began: bool, cancelled: bool) -> AttemptReport:
    """Combine the wrapper's report (UNKNOWN if there is none) with Slurm's record (None if Slurm has forgotten the job).

    `began`: the attempt's directory exists. `cancelled`: by gridtui.
    """
    cause = Cause.CANCELLED if cancelled else _CAUSES.get(job.state) if job else None
    lost = replace(
        report, phase=Phase.LOST, why=f"Slurm reports {job.state}" if job else "Slurm has no record of the job"
    )
    if report.phase is Phase.ENDED:
        if report.cause is not Cause.CANCELLED:
            # Slurm signals all processes, so the job may end before the wrapper notices.
            return replace(report, cause=cause) if cause and report.exit and report.cause is Cause.EXIT else report
        if cause not in (None, Cause.EXIT):
            return replace(report, cause=cause)
        if job and job.state in _LOST:
            return lost
        return replace(report, cause=Cause.EXIT, exit=report.exit or None, why="terminated by Slurm or on the node")
    if cause is None:
        return lost
    report = replace(report, phase=Phase.ENDED, cause=cause, no_output=not began, files=None if began else 0, why="")
    if job and began:
        report = replace(report, elapsed=job.elapsed)
    if job is None or cause is not Cause.EXIT:
        return report
    if began:  # without cgroups, Slurm does not name the memory limit as the reason
        detail = "killed; check its memory limit" if job.exit == 137 else "no report; check the node's disk space"
        return replace(report, exit=job.exit or None, why=f"{lost.why}: {detail}")
    if job.exit == EXIT_UNSHARED:
        return replace(
            report,
            cause=Cause.INVALID,
            why=f"{report.node} does not share the login node's files; set jobs.slurm.directory to a shared directory,"
            " or add the node to the inventory with the same user",
        )
    if job.exit == EXIT_UNWRITABLE:
        return replace(
            report,
            cause=Cause.BROKEN,
            why="cannot create the job directory or read the inputs; check jobs.slurm.directory",
        )
    if job.reason == "JobLaunchFailure" or job.exit == _EXIT_LAUNCH_FAILED:
        return replace(report, cause=Cause.BROKEN, why=f"{lost.why} {job.reason}")
    return replace(report, why=f"{lost.why} {job.reason}".strip() + ", but the job's directory is missing")


def parse_node_name(text: str) -> str:
    """Return "" for anything else, such as `n/a` and `None assigned`."""
    return text if _NODE_NAME.fullmatch(text) else ""


def _split_lines(output: bytes, count: int) -> Iterator[list[str]]:
    for line in output.splitlines():
        fields = clean(line, 4000).split("|", count - 1)
        if len(fields) == count:
            yield [field.strip() for field in fields]


def _parse_number(text: str) -> int | None:
    return int(text) if re.fullmatch(r"[0-9]{1,15}", text) else None


def _parse_status(text: str) -> int:
    """Parse `STATUS:SIGNAL`, or the wait(2) status that squeue 22.05 prints."""
    status, signal = (_parse_number(part) or 0 for part in text.partition(":")[::2])
    if ":" not in text:
        status, signal = status >> 8, status & 127
    return 128 + signal if signal else status & 255


def _parse_time(text: str) -> float | None:
    match = re.fullmatch(r"(?:([0-9]{1,5})-)?(?:([0-9]{1,2}):)?([0-9]{1,2}):([0-9]{2})", text)
    units = (86400, 3600, 60, 1)
    return sum(int(part) * unit for part, unit in zip(match.groups("0"), units, strict=True)) if match else None


def _drop_placeholder(text: str) -> str:
    return "" if text.lower() in ("none", "(null)") else text


def _count_gpus(gres: str) -> int:
    """Parse `gpu:a100:2(S:0,1),gpu:1`."""
    parts = [part.split(":") for part in re.sub(r"\([^)]*\)", "", gres).split(",")]
    return sum(_parse_number(part[-1]) or 0 for part in parts if part[0] == "gpu")
