"""Parse the output of squeue, sacct and sinfo, and interpret the states of jobs.

We ask these programs for fields that are separated by `|`, because their JSON changes with every release.
An *attempt* is one run of a gridtui job. The *wrapper* is the script that runs it on the node, and writes its report.

A report's `cause` says why an attempt has ended. EXIT is the job's own end. BROKEN blames the node, and INVALID means
that the job can never run.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from ....errors import EngineError
from ....model import clean
from ...model import AttemptReport, Cause, EngineNode, Phase

QUEUE_FORMAT = "Name:|,ArrayJobID:|,ArrayTaskID:|,State:|,BatchHost:|,exit_code:|,TimeUsed:|,Reason:"
HISTORY_FORMAT = "JobName,JobID,State,NodeList,ExitCode,Elapsed"
NODE_FORMAT = (
    "NodeList:|,NodeHost:|,NodeAddr:|,Partition:|,StateComplete:|,CPUsState:|,Memory:|,AllocMem:|,Gres:|,GresUsed:|,"
    "Disk:|,Features:|,Reason:"
)
EXIT_UNWRITABLE = 73
"""The exit status of `batch.sh` if it cannot create the attempt's directory or inputs."""
EXIT_UNSHARED = 78
"""The exit status of `batch.sh` on a node whose files gridtui could not reach."""

_SIGNAL_STATUS = 128
"""A shell's exit status after a signal is this plus the signal's number."""
_EXIT_KILLED = _SIGNAL_STATUS + 9
_EXIT_LAUNCH_FAILED = _SIGNAL_STATUS + 53
"""Slurm records `0:53` if it cannot start the batch script."""
_MIB = 2**20
_NODE_NAME = re.compile(r"\w[\w.-]{0,254}", re.ASCII)
_DURATION = re.compile(r"(?:([0-9]{1,5})-)?(?:([0-9]{1,2}):)?([0-9]{1,2}):([0-9]{2})")
"""`DAYS-HOURS:MINUTES:SECONDS`, where the days and hours may be missing."""
_JOB_RECORD = re.compile(r".*\.gridtui-[0-9a-f]{8}-| *[0-9]+(_\S+)? .*[0-9]:[0-9]{2} +[0-9]+ ")
"""Matches a line that may be about a job of ours: it has such a name, or is in the default format of squeue.

Other lines may be about the user's own jobs, whose names can contain anything, or be a notice of the site.
"""
_NODE_RECORD = re.compile(r"[^\s|]+ *\|[^|]*\|")
"""Matches a line of sinfo. These follow the lines of Slurm's configuration."""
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
"""A word in the state of a node that takes no jobs. A star means that it does not respond."""


@dataclass(frozen=True, slots=True)
class SlurmJob:
    """Slurm's record of a job, or of one element of an array."""

    name: str
    array: int
    """The job id of the whole array, or of a single job."""
    task: int | None
    """The index in the array, or None for a single job."""
    state: str
    node: str = ""
    exit: int = 0
    """As `$?` in a shell."""
    elapsed: float | None = None
    reason: str = ""

    @property
    def phase(self) -> Phase:
        """The job's state in gridtui's terms."""
        if self.state in _PHASES:
            return _PHASES[self.state]
        # A held job is PENDING, with a reason such as JobHeldUser.
        return Phase.HELD if "held" in self.reason.lower() else Phase.WAITING

    @property
    def active(self) -> bool:
        """Whether the job has not ended."""
        return self.phase not in (Phase.ENDED, Phase.LOST)

    @property
    def on_node(self) -> bool:
        """Whether the job has started, and not ended."""
        return self.phase in (Phase.RUNNING, Phase.FROZEN)


@dataclass(frozen=True, slots=True)
class SlurmNode:
    """A compute node, as sinfo describes it."""

    summary: EngineNode
    """Its state and resources, under Slurm's name for it."""
    aliases: tuple[str, ...]
    """Its host name and its address."""
    partitions: tuple[str, ...]
    """The partitions that have the node. If the default partition is among them, this includes "" too."""
    disk: int
    """Bytes of temporary disk space."""


class _NodeRow(NamedTuple):
    """The fields of `NODE_FORMAT`. Sizes are in MiB."""

    name: str
    host: str
    address: str
    partition: str
    state: str
    cpus: str
    """`ALLOCATED/IDLE/OTHER/TOTAL`."""
    memory: str
    used_memory: str
    resources: str
    used_resources: str
    disk: str
    features: str
    reason: str


def parse_queue(output: bytes) -> list[SlurmJob]:
    """Parse `squeue --array --Format=QUEUE_FORMAT`.

    Raises EngineError for an invalid line that may be about a job of ours, which would otherwise count as lost.
    """
    jobs = []
    for line in _decode_lines(output):
        if job := _parse_queued_job(line):
            jobs.append(job)
        elif _JOB_RECORD.match(line):
            raise _build_error("squeue", line)
    return jobs


def _parse_queued_job(line: str) -> SlurmJob | None:
    """Parse a line in QUEUE_FORMAT. Return None for any other."""
    fields = _split_fields(line, count=8)
    if not fields:
        return None
    name, array, task, state, node, status, elapsed, reason = fields
    array_id = _parse_number(array)
    index = _parse_number(task)
    is_task_valid = index is not None or task == "N/A"  # a single job has no index
    if not array_id or not is_task_valid:
        return None
    return SlurmJob(
        name=name,
        array=array_id,
        task=index,
        state=state,
        node=parse_node_name(node),
        exit=_parse_status(status),
        elapsed=_parse_time(elapsed),
        reason=_drop_placeholder(reason),
    )


def parse_history(output: bytes) -> list[SlurmJob]:
    """Parse `sacct --parsable2 --format=HISTORY_FORMAT`, without jobs that have not ended.

    Invalid lines are skipped: the history only adds detail to the wrapper's report, and many clusters have none.
    """
    jobs = []
    for line in _decode_lines(output):
        fields = _split_fields(line, count=6)
        if not fields:
            continue
        name, job_id, state, node, status, elapsed = fields
        array, _, task = job_id.partition("_")  # `41_2` is an element of an array
        state_name, _, _ = state.partition(" ")  # as in `CANCELLED by 1000`
        job = SlurmJob(
            name=name,
            array=_parse_number(array) or 0,
            task=_parse_number(task),
            state=state_name,
            node=parse_node_name(node),
            exit=_parse_status(status),
            elapsed=_parse_time(elapsed),
        )
        if not job.active:
            jobs.append(job)
    return jobs


def parse_nodes(output: bytes) -> dict[str, SlurmNode]:
    """Parse `sinfo --Node --Format=NODE_FORMAT`, which has a line per node and partition.

    Raises EngineError for an invalid line, because jobs cannot be kept off a node that is not known.
    """
    nodes: dict[str, SlurmNode] = {}
    for line in filter(_NODE_RECORD.match, _decode_lines(output)):
        row = _parse_node_row(line)
        # The default partition ends with a star. `main*` becomes ("main", ""), where "" stands for the default.
        partitions = tuple(row.partition.split("*"))
        if row.name in nodes:
            partitions = nodes[row.name].partitions + partitions
        summary = _summarise_node(row, partitions)
        nodes[row.name] = SlurmNode(summary, (row.host, row.address), partitions, _parse_size(row.disk))
    return nodes


def _parse_node_row(line: str) -> _NodeRow:
    """Parse a line in NODE_FORMAT. Raises EngineError."""
    if fields := _split_fields(line, count=len(_NodeRow._fields)):
        row = _NodeRow(*fields)
        has_four_cpu_counts = row.cpus.count("/") == 3
        if parse_node_name(row.name) and has_four_cpu_counts:
            return row
    raise _build_error("sinfo", line)


def _summarise_node(row: _NodeRow, partitions: tuple[str, ...]) -> EngineNode:
    """Return a node's state, resources and labels, in the form that all engines use."""
    _, idle_cpus, _, total_cpus = row.cpus.split("/")
    memory = _parse_size(row.memory)
    gpus = _count_gpus(row.resources)

    closed = ""  # why the node takes no jobs
    if _CLOSED.search(row.state):
        closed = _drop_placeholder(row.reason) or row.state
    labels = {
        "partition": ",".join(name for name in partitions if name),
        "features": _drop_placeholder(row.features),
    }
    return EngineNode(
        engine="slurm",
        name=row.name,
        state=row.state,
        closed=closed,
        cpus=_parse_number(total_cpus),
        free_cpus=_parse_number(idle_cpus),
        memory=memory,
        free_memory=max(0, memory - _parse_size(row.used_memory)),
        gpus=gpus,
        free_gpus=max(0, gpus - _count_gpus(row.used_resources)),
        labels={label: value for label, value in labels.items() if value},
    )


def explain_end(report: AttemptReport, job: SlurmJob | None, *, began: bool, cancelled: bool) -> AttemptReport:
    """Return the final report of an attempt, from the wrapper's report and Slurm's record.

    `report` has the phase UNKNOWN if the wrapper has left none. `job` is None if Slurm has forgotten the job.
    `began` says whether the attempt's directory exists, and `cancelled` whether the job was cancelled.
    """
    cause = None
    if cancelled:
        cause = Cause.CANCELLED
    elif job:
        cause = _CAUSES.get(job.state)

    if report.phase is Phase.ENDED:
        return _complete_report(report, job, cause)
    if cause is None:  # the node has failed, or Slurm does not say how the job has ended
        return _report_lost(report, job)

    # The wrapper has left no report, so use Slurm's record. A job that never began has neither output nor files.
    file_count = None if began else 0  # None means unknown
    report = replace(report, phase=Phase.ENDED, cause=cause, no_output=not began, files=file_count, why="")
    if job and began:
        report = replace(report, elapsed=job.elapsed)
    if job is None or cause is not Cause.EXIT:
        return report
    if began:
        return _explain_missing_report(report, job)
    return _explain_missing_directory(report, job)


def _complete_report(report: AttemptReport, job: SlurmJob | None, cause: Cause | None) -> AttemptReport:
    """Correct the wrapper's report with what only Slurm knows: why a signal has ended the job.

    `cause` is the reason according to Slurm, or CANCELLED if the job is known to be cancelled, or None if unknown.
    """
    # The wrapper says CANCELLED after any SIGTERM, because it cannot know why that was sent.
    wrapper_got_sigterm = report.cause is Cause.CANCELLED
    if not wrapper_got_sigterm:
        # Slurm signals all processes. The job may die before the wrapper gets the signal, which looks like a failure.
        looks_failed = report.cause is Cause.EXIT and report.exit
        if cause and looks_failed:
            return replace(report, cause=cause)
        return report

    is_signal_explained = cause not in (None, Cause.EXIT)  # for example by the time limit
    if is_signal_explained:
        return replace(report, cause=cause)
    if job and job.state in _LOST:
        return _report_lost(report, job)
    exit_status = report.exit or None  # 0 would look like a success, so it becomes unknown
    return replace(report, cause=Cause.EXIT, exit=exit_status, why="terminated by Slurm or on the node")


def _report_lost(report: AttemptReport, job: SlurmJob | None) -> AttemptReport:
    why = f"Slurm reports {job.state}" if job else "Slurm has no record of the job"
    return replace(report, phase=Phase.LOST, why=why)


def _explain_missing_report(report: AttemptReport, job: SlurmJob) -> AttemptReport:
    """Add the likely reason why a job has exited with a directory, but without the wrapper's report."""
    # Without cgroups, Slurm does not name the memory limit as the reason.
    is_killed = job.exit == _EXIT_KILLED
    detail = "killed; check its memory limit" if is_killed else "no report; check the node's disk space"
    return replace(report, exit=job.exit or None, why=f"Slurm reports {job.state}: {detail}")


def _explain_missing_directory(report: AttemptReport, job: SlurmJob) -> AttemptReport:
    """Add the reason why a job has exited without a directory."""
    if job.exit == EXIT_UNSHARED:
        why = (
            f"{report.node} does not share the login node's files; set jobs.slurm.directory to a shared directory,"
            " or add the node to the inventory with the same user"
        )
        return replace(report, cause=Cause.INVALID, why=why)
    if job.exit == EXIT_UNWRITABLE:
        why = "cannot create the job directory or read the inputs; check jobs.slurm.directory"
        return replace(report, cause=Cause.BROKEN, why=why)

    why = f"Slurm reports {job.state} {job.reason}"
    if job.reason == "JobLaunchFailure" or job.exit == _EXIT_LAUNCH_FAILED:
        return replace(report, cause=Cause.BROKEN, why=why)
    return replace(report, why=why.strip() + ", but the job's directory is missing")


def parse_node_name(text: str) -> str:
    """Return the text if it is the name of a node, and "" for anything else, such as `n/a` and `None assigned`."""
    return text if _NODE_NAME.fullmatch(text) else ""


def _decode_lines(output: bytes) -> Iterator[str]:
    return (clean(line, 4000) for line in output.splitlines())


def _split_fields(line: str, count: int) -> list[str] | None:
    """Return the fields of a line, or None if it has too few. The last field may contain `|`."""
    fields = line.split("|", count - 1)
    return [field.strip() for field in fields] if len(fields) == count else None


def _build_error(program: str, line: str) -> EngineError:
    return EngineError(f"unexpected reply from {program}: {clean(line.strip(), 100)}")


def _parse_number(text: str) -> int | None:
    return int(text) if re.fullmatch(r"[0-9]{1,15}", text) else None


def _parse_size(text: str) -> int:
    """Return the bytes in a number of MiB, or 0 if the text is no number."""
    mebibytes = _parse_number(text) or 0
    return mebibytes * _MIB


def _parse_status(text: str) -> int:
    """Return a job's exit status as a shell would show it.

    The text is `STATUS:SIGNAL`, or else the raw status of wait(2), which squeue 22.05 prints.
    """
    if ":" in text:
        status_text, _, signal_text = text.partition(":")
        status = _parse_number(status_text) or 0
        signal = _parse_number(signal_text) or 0
    else:
        # The second byte has the status, and the lowest seven bits have the signal.
        raw_status = _parse_number(text) or 0
        status = raw_status >> 8
        signal = raw_status & 0x7F
    if signal:
        return _SIGNAL_STATUS + signal
    return status & 0xFF


def _parse_time(text: str) -> float | None:
    """Return the seconds in a duration such as `1-02:03:04` or `3:04`, or None if the text is something else."""
    match = _DURATION.fullmatch(text)
    if not match:
        return None
    days, hours, minutes, seconds = map(int, match.groups(default="0"))
    return days * 86400 + hours * 3600 + minutes * 60 + seconds


def _drop_placeholder(text: str) -> str:
    """Return "" for the words with which Slurm shows an empty field, and any other text as it is."""
    return "" if text.lower() in ("none", "(null)") else text


def _count_gpus(gres: str) -> int:
    """Return the number of GPUs in a list of generic resources. For `gpu:a100:2(S:0,1),gpu:1`, that is 3."""
    without_brackets = re.sub(r"\([^)]*\)", "", gres)
    count = 0
    for resource in without_brackets.split(","):
        fields = resource.split(":")
        if fields[0] == "gpu":
            count += _parse_number(fields[-1]) or 0
    return count
