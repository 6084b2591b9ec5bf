"""Immutable values that describe jobs, their requirements and their results.

A *submission* has a number and one specification, and is a single job (id `12`) or an array (`12.7` is its element 7).
Each start of a job is an *attempt*, counted from 1.

Units are seconds and bytes. Times are the controller's `time.time()`; nodes report only durations, so their clocks do
not matter.

An *engine* runs the attempts. A *self-placing* engine is a scheduler, such as Slurm, that chooses the nodes itself.
"""

from __future__ import annotations

import os
import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, StrEnum, auto
from types import MappingProxyType
from typing import Any, NamedTuple

from .._base.compat import install_aliases, renamed_keywords, renamed_members
from ..errors import UsageError
from ..model import NOTHING, clean
from ..model.amounts import is_within_hours

NO_FAILURES: Mapping[int | None, frozenset[str]] = MappingProxyType({})
LIMITS = ("cpu", "memory", "tasks")
FUNCTION_OUTPUTS = (".gridtui-results/",)
"""The outputs of a job that calls a function (`functions/on_node.py`)."""
PROJECT_INPUT = "."
"""The input name of a project's folder."""
PROJECT_OUTPUTS = ("*", ".*")
"""The output patterns for all files of a project."""
STDIN_INPUT = ".gridtui-stdin"
"""The input that becomes a project's standard input."""
PROJECT_OUTPUT_LIMIT = 1 << 30
FIRST_VERSION = 1
"""The version of a job's input files as they were submitted. `job retry --update` adds further ones."""
HANGUP_STATUS = 129
"""The exit status of a job whose terminal has gone away, as after SIGHUP."""
MAX_NODES = 1000
_MAX_VERIFICATION_RUNS = 50
VARIABLE_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,127}", re.ASCII)
"""A valid environment variable name (POSIX.1, 8.1)."""

# Most commands do not need these patterns, so they are compiled only when they are used.
_LOGIN_NAME = r"\w[\w.@$-]{0,63}"
_JOB_ID = r"(?P<number>[1-9][0-9]{0,8})(?:\.(?P<index>[0-9]{1,9}))?"
"""Such as `12` or `12.7`."""
_ATTEMPT_KEY = r"""(?x)
    (?P<queue>[0-9a-f]{8})
    \.(?P<number>[1-9][0-9]{0,8})
    \.(?P<index>-|[0-9]{1,9})
    \.(?P<attempt>[1-9][0-9]{0,5})
    (?:-(?P<rank>[1-9][0-9]{0,2}))?
"""
"""Such as `0123abcd.12.-.1` for a single job, or `0123abcd.12.7.1-3` for the rank 3 of an array element."""


class JobState(StrEnum):
    """The state of a job. The values are shown and stored, and never change."""

    QUEUED = "queued"
    """Waiting for a node, a dependency or a retry."""
    HELD = "held"
    """Waiting to be released."""
    STARTING = "starting"
    """Placed on a node, which is receiving the inputs or has not confirmed the start."""
    RUNNING = "running"
    FROZEN = "frozen"
    """Suspended in memory, because the node's owner is active or the job is held."""
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    """Failed, with no retries left."""
    CANCELLED = "cancelled"
    LOST = "lost"
    """Lost with its node (reboot, no contact) too many times."""


PLACED = frozenset({JobState.STARTING, JobState.RUNNING, JobState.FROZEN})
"""States in which a job is on a node."""
ENDED = frozenset({JobState.SUCCEEDED, JobState.FAILED, JobState.CANCELLED, JobState.LOST})
"""States that only a retry changes."""


class SubmissionStage(StrEnum):
    """The overall state of a submission."""

    RUNNING = "running"
    """At least one job is on a node."""
    WAITING = "waiting"
    """No job is on a node, and some are queued or held."""
    ENDED = "ended"


class SandboxLevel(IntEnum):
    """How strongly a job is isolated from its node, weakest first."""

    PLAIN = 0
    """Only a separate session and limits. The job has all permissions of the login."""
    BWRAP = 1
    """bubblewrap: only the job's directory is writable; no network; no root needed."""
    SYSTEMD = 2
    """A systemd service: separate user, read-only system, system call filter, no network, cgroup limits."""
    CONTAINER = 3
    """podman or docker, with the job's image."""

    @property
    def word(self) -> str:
        return self.name.lower()


@dataclass(frozen=True, slots=True)
class Mount:
    """A node directory that is visible to the job, at `inside` or else at the same path."""

    path: str
    inside: str = ""
    writable: bool = False


@dataclass(frozen=True, slots=True)
class Sandbox:
    """The isolation that a job requires."""

    least: SandboxLevel = SandboxLevel.PLAIN
    """The minimum level. The job gets the strongest level that its node offers."""
    most: SandboxLevel = SandboxLevel.CONTAINER
    """The maximum level, as set by `--sandbox plain`."""
    network: bool = False
    image: str = ""
    """For CONTAINER only. The node must have the image or be able to pull it."""
    mounts: tuple[Mount, ...] = ()
    weakest: bool = False
    """Take the weakest level that the node allows instead."""


@dataclass(frozen=True, slots=True)
class Needs:
    """The resources reserved for a job. Enforcement depends on the sandbox level."""

    cpus: float = 1.0
    memory: int = 0
    """Bytes; 0 reserves and limits nothing."""
    gpus: int = 0
    gpu_memory: int = 0
    """Bytes that must be free on each GPU."""
    disk: int = 0
    """Bytes that must be free for the job's directory."""
    wall: float | None = None
    """Time limit in seconds."""
    gpu_share: float = 0.0
    """The part of one card's memory, which other such jobs share; 0 for whole cards. `gpus=0.25` sets it too."""
    gpu_id: str = ""
    """Take only these cards, as `gridtui gpus` names them: `0,2`."""

    def __post_init__(self) -> None:
        """Make `gpus` a whole number of cards.

        `gpus=0.25` and `gpu_share=0.25` both become one card with that share, and `gpu_id="0,2"` becomes two cards.
        """
        # The class is frozen, so a plain assignment would fail.
        if 0 < self.gpus < 1:
            object.__setattr__(self, "gpu_share", self.gpus)
            object.__setattr__(self, "gpus", 1)
        elif not self.gpus and self.gpu_share:
            object.__setattr__(self, "gpus", 1)
        elif not self.gpus and self.gpu_id:
            named_cards = self.gpu_id.split(",")
            object.__setattr__(self, "gpus", len(named_cards))

    @property
    def gpu_amount(self) -> float:
        """How much GPU the job reserves: a share of one card, or a number of whole cards."""
        return self.gpu_share or self.gpus


@dataclass(frozen=True, slots=True)
class JobLimits:
    """The limits that a node's kernel enforces for a job as a whole."""

    enforced: tuple[str, ...] = ()
    """Those of `cpu`, `memory` and `tasks`."""
    why: str = ""
    """Why the others are missing, and the fix."""
    has_docker: bool = False
    """Docker's daemon limits containers by itself."""

    def __str__(self) -> str:
        """Return `cpu, memory, tasks` if all are enforced, or else a text such as `no cpu or memory limit: REASON`."""
        missing = [name for name in LIMITS if name not in self.enforced]
        if not missing:
            return ", ".join(self.enforced)

        *others, last = missing
        names = last
        if others:
            names = ", ".join(others) + " or " + last
        text = f"no {names} limit"
        return f"{text}: {self.why}" if self.why else text

    def for_sandbox(self, sandbox: Sandbox) -> JobLimits | None:
        """Return these limits, or None if they do not apply because Docker runs a job with this sandbox."""
        return None if sandbox.image and self.has_docker else self

    @property
    def is_complete(self) -> bool:
        return len(self.enforced) == len(LIMITS)


@dataclass(frozen=True, slots=True)
class Hours:
    """A daily period in minutes after midnight, controller's local time. It may cross midnight (22:00-06:00)."""

    begin: int
    end: int

    def holds(self, minute: int) -> bool:
        """Whether the period contains a minute of the day. Equal `begin` and `end` mean the whole day."""
        return is_within_hours(minute, self.begin, self.end)


@dataclass(frozen=True, slots=True)
class Idle:
    """When an idle job may run, and how it yields when the node's owner returns."""

    after: float = 900.0
    """Required seconds without keyboard or mouse input."""
    load: float = 0.3
    """Maximum load per CPU from other programs."""
    hours: Hours | None = None
    battery: bool = False
    """Whether the job may run on battery power."""
    freeze: float = 0.0
    """Seconds at the lowest CPU weight between the owner's return and freezing."""
    evict: float = 600.0
    """Seconds frozen before the job is terminated and queued again."""
    grace: float = 10.0
    """Seconds between SIGTERM and SIGKILL on eviction."""


@dataclass(frozen=True, slots=True)
class Verification:
    """How a job's result is confirmed by running it on nodes of different owners."""

    quorum: int = 2
    """Results that must agree."""
    runs: int = 0
    """The most runs; 0 for twice the quorum plus one."""
    compare: str = ""
    """A local shell command that gets two results as arguments and exits with 0 if they agree.

    Empty: they must be identical.
    """
    directory: str = ""
    """Where that command runs."""
    sample: float = 1.0
    """The share of a reliable node's results that is checked."""

    def __post_init__(self) -> None:
        is_valid = 2 <= self.quorum <= self.limit <= _MAX_VERIFICATION_RUNS and 0 < self.sample <= 1
        if not is_valid:
            rule = f"{self.quorum}/{self.runs}" if self.runs else str(self.quorum)
            hint = "try `2`, or `2/3` for two equal results in at most three runs"
            raise UsageError(f"invalid verification {rule}", hint=hint)

    @property
    def limit(self) -> int:
        """The highest number of runs."""
        return self.runs or 2 * self.quorum + 1


class ResultVerdict(StrEnum):
    """What verification has found out about an attempt's result."""

    PENDING = "pending"
    CONFIRMED = "confirmed"
    WRONG = "wrong"
    UNCHECKED = "unchecked"
    """Accepted from a reliable node."""
    UNDECIDED = "undecided"
    """Too few results agreed."""


@dataclass(frozen=True, slots=True)
class Input:
    """A local file or directory that appears as `name` in the job's directory."""

    path: str
    """Made absolute by `Jobs.submit`."""
    name: str
    """Relative, without `..`."""


@dataclass(frozen=True, slots=True)
class Spec:
    """A submission's specification. Array elements differ only in `$GRIDTUI_INDEX` and `$GRIDTUI_ITEM`."""

    command: str
    """A shell command, or a whole script if it begins with `#!`."""
    name: str = ""
    labels: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    where: str = ""
    """A node selection, which may use facts and live metrics; empty for all nodes."""
    needs: Needs = Needs()
    sandbox: Sandbox = Sandbox()
    env: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    inputs: tuple[Input, ...] = ()
    outputs: tuple[str, ...] = ()
    """Glob patterns in the job's directory, fetched whether the job succeeds or fails."""
    into: str = ""
    """The local directory for outputs, made absolute by `Jobs.submit`.

    May contain `{id}`, `{number}`, `{index}` and `{name}`.
    """
    retries: int = 0
    """Additional attempts after a failure. Lost and evicted attempts do not count."""
    priority: int = 0
    """Higher goes first among one user's jobs; -1000 to 1000."""
    idle: Idle | None = None
    """None for a job that does not yield to the node's owner."""
    pack: bool = False
    """Fill one node before the next; False spreads."""
    output_limit: int = 16 << 20
    """Bytes of output stored per attempt: the beginning, plus a sixteenth from the end."""
    late_inputs: bool = False
    """Read the inputs when each job starts, not when the jobs are submitted."""
    snapshot: str = ""
    """Digest of the inputs at submission (see `staging.snapshots`). Set by `Jobs.submit`."""
    log: str = ""
    """A local file that receives a copy of the log; placeholders as in `into`."""
    at_once: int = 0
    """Maximum number of running array elements; 0 for no limit."""
    licences: Mapping[str, int] = field(default_factory=lambda: NOTHING)
    """Units of named resources that all jobs share, such as licences of a program."""
    grid: tuple[str, ...] = ()
    """Names of the parameters in each item (`lr=0.1 seed=3`), which become environment variables."""
    arguments: str = ""
    """The script's arguments, in shell syntax."""
    engine: str = ""
    """Empty: the `gridtui_engine` of the selected nodes, else the setting `jobs.engine`."""
    engine_options: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    """Options in the engine's own terms, such as Slurm's `partition`. They override its settings."""
    verify: Verification | None = None
    notify: bool = False
    """Send a notification when all jobs of the submission have ended."""
    project: str = ""
    """A local directory to run in, as `gridtui run` does.

    It is copied to the node, the login shell runs the command there, and changed files come back.
    """
    checkpoints: tuple[str, ...] = ()
    """Glob patterns of files that are saved while the job runs. The next attempt starts with them."""
    nodes: int = 1
    """Run the command on this many nodes at once. Each is a *rank*, and gets `needs`."""
    mpi: bool = False
    """Run the command under Open MPI's `mpirun`."""
    data: tuple[str, ...] = ()
    """Local files or directories that a project's jobs share on each node, read-only."""
    fresh: bool = False
    """Empty the project's workspaces first, and forget its products."""
    delete: bool = False
    """Set aside the project's sources that the job deletes."""
    secrets: tuple[str, ...] = ()
    """Names of local variables that the job gets, but that are never stored."""
    secret_files: tuple[str, ...] = ()
    """Local files with more of them, as lines `NAME=VALUE`."""
    user: str = ""
    """The login on the node; empty for its job login."""

    # gridtui fills in the following fields, and programs may not rely on them. The functions below this class explain
    # them, and other modules go through these. The names are keys in `queue.db`.
    _root: str = ""
    _folder: str = ""
    _commit: str = ""
    _is_dirty: bool = False
    _has_terminal: bool = False
    _keep: float = 0.0
    _stdin: str = ""

    @property
    def has_ranks(self) -> bool:
        """Whether the job runs as a group of ranks: on several nodes, or under MPI."""
        return self.nodes > 1 or self.mpi

    def __post_init__(self) -> None:
        """Raise UsageError if a field is invalid."""
        if not 1 <= self.nodes <= MAX_NODES:
            raise UsageError(f"invalid number of nodes {self.nodes}: must be 1 to {MAX_NODES:,}")
        if not self.command.strip():
            raise UsageError("a job needs a command")
        if "\0" in self.command or any("\0" in name or "\0" in value for name, value in self.env.items()):
            raise UsageError("a job's command and environment cannot contain a NUL character")
        if self.user and not re.fullmatch(_LOGIN_NAME, self.user, re.ASCII):
            raise UsageError(f"invalid login {clean(self.user, 60)!r}")

        if not all(map(VARIABLE_NAME.fullmatch, self.secrets)):
            raise UsageError("invalid secret: give only the name of a variable")
        for name in self.env:
            if not VARIABLE_NAME.fullmatch(name):
                raise UsageError(f"invalid environment variable name {name!r}")

        for job_input in self.inputs:
            is_project_folder = self.project and job_input.name == PROJECT_INPUT  # the only input that may be "."
            if not is_project_folder and not _is_valid_input_name(job_input.name):
                hint = "names are relative to the job's directory"
                raise UsageError(f"invalid input name {job_input.name!r}", hint=hint)
        if self.sandbox.image.startswith("-"):
            raise UsageError(f"invalid image name {self.sandbox.image!r}")  # docker would read it as an option


def _is_valid_input_name(name: str) -> bool:
    """Whether a name is a printable path that stays inside the job's directory."""
    if not name.isprintable() or name.startswith("~"):
        return False
    return all(part not in ("", ".", "..") for part in name.split("/"))


class Checkout(NamedTuple):
    """The local files from which a project's job was submitted. A *workspace* is their copy on a node."""

    root: str = ""
    """The real path of the directory that the workspace mirrors: the project or a parent. Empty without a workspace."""
    folder: str = ""
    """Where the command starts, relative to `root`."""
    commit: str = ""
    """The git commit at submission. Empty outside a repository."""
    is_dirty: bool = False
    """Whether tracked files differed from the commit."""


def get_checkout(spec: Spec) -> Checkout:
    """Return the checkout of a project's job. For any other job, all its fields are empty."""
    return Checkout(spec._root, spec._folder, spec._commit, spec._is_dirty)


def with_checkout(spec: Spec, **changes: Any) -> Spec:
    """Return a copy of `spec` with other values for some fields of its `Checkout`."""
    new = get_checkout(spec)._replace(**changes)
    return replace(spec, _root=new.root, _folder=new.folder, _commit=new.commit, _is_dirty=new.is_dirty)


def uses_workspace(spec: Spec) -> bool:
    """Whether the job runs in a copy of its project that stays on the node between runs."""
    return bool(spec._root)


def uses_terminal(spec: Spec) -> bool:
    """Whether the job's command runs on the user's terminal, as with `run --tty`."""
    return spec._has_terminal


def get_keep(spec: Spec) -> float:
    """Return the seconds for which the job's shell outlives its connection. It is 0 unless this is a *kept* shell."""
    return spec._keep


def with_terminal(spec: Spec, keep: float = 0.0) -> Spec:
    """Return a copy of `spec` for which `uses_terminal` is true, and `get_keep` returns `keep`."""
    return replace(spec, _has_terminal=True, _keep=keep)


def get_streamed_stdin(spec: Spec) -> str:
    """Return "" unless the job's standard input is streamed from `run --stdin`.

    Otherwise return a local path. If the whole input was read and saved, it is in that file.
    """
    return spec._stdin


def with_streamed_stdin(spec: Spec, path: str) -> Spec:
    """Return a copy of `spec` for which `get_streamed_stdin` returns `path`."""
    return replace(spec, _stdin=path)


@dataclass(frozen=True, slots=True, order=True)
class JobId:
    """A submission's number, and the element's index in an array; None for a single job."""

    number: int
    index: int | None = None

    def __str__(self) -> str:
        return str(self.number) if self.index is None else f"{self.number}.{self.index}"

    @classmethod
    def parse(cls, text: str) -> JobId:
        """Parse `12` or `12.7`. Raises UsageError."""
        match = re.fullmatch(_JOB_ID, text, re.ASCII)
        if not match:
            raise UsageError(f"invalid job id {text!r}", hint="try `12`, or `12.7` for an array element")
        index = int(match["index"]) if match["index"] else None
        return cls(int(match["number"]), index)


def is_among(job: JobId, ids: Container[JobId]) -> bool:
    """Whether `ids` has this job or its whole submission."""
    return job in ids or JobId(job.number) in ids


@dataclass(frozen=True, slots=True)
class AttemptKey:
    """The name of an attempt, unique across all queues, nodes and engines."""

    queue: str
    """Eight hexadecimal digits, generated with the queue."""
    id: JobId
    attempt: int
    rank: int = 0
    """Which of a job's nodes the key is for.

    Each has its own, because nodes may share a home. The queue has only rank 0.
    """

    def __str__(self) -> str:
        index = "-" if self.id.index is None else self.id.index
        text = f"{self.queue}.{self.id.number}.{index}.{self.attempt}"
        return f"{text}-{self.rank}" if self.rank else text

    def of_rank(self, rank: int) -> AttemptKey:
        """Return the key of the same attempt for one of the job's nodes. Rank 0 is the first."""
        return self if rank == self.rank else replace(self, rank=rank)

    @classmethod
    def parse(cls, text: str) -> AttemptKey | None:
        """Parse a key. Returns None for other text, such as an unrelated directory name."""
        match = re.fullmatch(_ATTEMPT_KEY, text, re.ASCII)
        if not match:
            return None
        queue, number, index, attempt, rank = match.groups()
        is_single_job = index == "-"
        job = JobId(int(number), None if is_single_job else int(index))
        return cls(queue, job, int(attempt), int(rank or 0))


class AfterCondition(StrEnum):
    """How a job must end for its dependants to start."""

    OK = "ok"
    """Succeeded. Otherwise the dependants are cancelled."""
    ANY = "any"
    FAILED = "failed"
    """Failed or lost."""


@dataclass(frozen=True, slots=True)
class After:
    """A dependency on one job, or on all jobs of a submission if `id.index` is None."""

    id: JobId
    how: AfterCondition = AfterCondition.OK


class Phase(StrEnum):
    """The state of an attempt, as reported by its engine."""

    WAITING = "waiting"
    """In a self-placing engine's own queue."""
    HELD = "held"
    """In that queue, and not eligible until it is released."""
    RUNNING = "running"
    FROZEN = "frozen"
    ENDED = "ended"
    UNKNOWN = "unknown"
    """The node responded and has no such attempt."""
    LOST = "lost"
    """The attempt can never finish: the node rebooted, or the supervising process died."""


class Cause(StrEnum):
    """Why an attempt ended."""

    EXIT = "exit"
    WALL = "wall"
    """Time limit exceeded."""
    MEMORY = "memory"
    DISK = "disk"
    """No space for the job's directory or output."""
    CANCELLED = "cancelled"
    EVICTED = "evicted"
    """The node's owner returned or opted out."""
    REFUSED = "refused"
    """Rejected by the node: opted out, sandbox unavailable, or an input is missing."""
    BROKEN = "broken"
    """The sandbox failed to start. Counts against the node, not the job."""
    INVALID = "invalid"
    """The engine can never run the job as specified. It fails without retries."""


@renamed_members(silent="no_output")
@renamed_keywords(silent="no_output")
@dataclass(frozen=True, slots=True)
class AttemptReport:
    """An engine's report on one attempt. Text is sanitised."""

    key: AttemptKey
    phase: Phase
    node: str = ""
    exit: int | None = None
    """As `$?` in a shell: 128 + n after signal n."""
    cause: Cause | None = None
    why: str = ""
    """A one-line reason. For a waiting or held attempt, in the engine's words: `PENDING Resources`."""
    level: SandboxLevel | None = None
    """The sandbox level actually used."""
    elapsed: float | None = None
    """Run time in seconds."""
    cpu: float | None = None
    """CPU seconds of all processes."""
    memory: int | None = None
    """Peak bytes, if a cgroup measured them."""
    output: int = 0
    """Bytes printed, including truncated ones. 0 means unknown unless `no_output` is set."""
    tail: bytes = b""
    """The whole raw output of an ended attempt, if it is at most 4 kB."""
    files: int | None = None
    """Number of files in the job's directory, except unchanged inputs; None if unknown."""
    no_output: bool = False
    """The attempt certainly printed nothing, so there is no log to fetch."""
    engine_id: str = ""
    """The id that the engine's own commands use, such as Slurm's `41_7`."""
    age: float | None = field(default=None, compare=False)
    """Seconds since the start of an attempt that ended earlier, if known."""

    # Only gridtui's own engines set the following fields.
    is_continued: bool = field(default=False, compare=False, repr=False)
    """The node has put the job's next attempt into its backlog."""
    has_changes: bool = field(default=False, compare=False, repr=False)
    """The attempt has a list of what it has changed in its workspace."""
    throttled: int = field(default=0, compare=False, repr=False)
    """Seconds for which the CPU limit has held processes back, summed over the cores."""
    survivors: str = field(default="", repr=False)
    """A warning of the processes that the node could not freeze or end; see `describe_survivors`."""
    is_by_owner: bool = field(default=False, kw_only=True, compare=False, repr=False)
    """The node's owner has closed it to this job."""
    awaits_match: bool = field(default=False, kw_only=True, compare=False, repr=False)
    """The scheduler has not found a node for it yet."""
    was_disk_full: bool = field(default=False, kw_only=True, compare=False, repr=False)
    """The node's disk was full or nearly so when the attempt ended. So its files may be cut off."""


_MAX_SURVIVORS = 10


def describe_survivors(node: str, pids: Sequence[int]) -> str:
    """Return a warning about processes of a job that could not be stopped, or "" if `pids` is empty.

    That happens if they run as another user, for example through `sudo`. The text is stored, and a PID may be reused
    before somebody reads it. So it offers no command that kills.
    """
    if not pids:
        return ""
    named = " ".join(map(str, pids[:_MAX_SURVIVORS]))
    more = f" (the first {_MAX_SURVIVORS})" if len(pids) > _MAX_SURVIVORS else ""
    fix = f"end them with sudo if `ps -f {named}` still shows them"
    return f"could not stop processes of another user on {node}{more}; fix: {fix}"


@dataclass(frozen=True, slots=True)
class StartRequest:
    """Everything that an engine needs to start an attempt."""

    key: AttemptKey
    spec: Spec
    item: str = ""
    """The line of `--each` that belongs to this element."""
    node: str = ""
    """Empty for self-placing engines."""
    level: SandboxLevel = SandboxLevel.PLAIN
    gpus: tuple[int, ...] = ()
    """Indices of the assigned GPUs."""
    engine: str = ""
    allowed: tuple[str, ...] = ()
    """For a self-placing engine: the nodes that `where` selects. Empty allows all of the engine's nodes."""
    excluded: tuple[str, ...] = ()
    """For a self-placing engine: nodes that are drained, quarantined or in maintenance."""
    peers: tuple[Placement, ...] = ()
    """The ranks after the first."""

    def split_ranks(self) -> list[StartRequest]:
        """Return one request for each node of the job: this one for rank 0, and then one for each of its `peers`."""
        requests = [self]
        for rank, peer in enumerate(self.peers, start=1):
            key = self.key.of_rank(rank)
            requests.append(replace(self, key=key, node=peer.node, level=peer.level, gpus=peer.gpus, peers=()))
        return requests


@dataclass(frozen=True, slots=True)
class UnfetchedFiles:
    """Files of an attempt that are still on its node."""

    names: tuple[str, ...] = ()
    """The first few names, sanitised."""
    files: int = 0
    """The total number."""
    bytes: int = 0


@dataclass(frozen=True, slots=True)
class Attempt:
    """One start of a job, as stored in the queue."""

    key: AttemptKey
    node: str
    placed: float
    """When the attempt was assigned to the node."""
    started: float | None = None
    ended: float | None = None
    exit: int | None = None
    cause: Cause | None = None
    why: str = ""
    level: SandboxLevel | None = None
    cpu: float | None = None
    memory: int | None = None
    fetched: str = ""
    """The local directory of the outputs; empty until they are fetched."""
    kept: UnfetchedFiles | None = None
    """Files that remain on the node."""
    engine: str = ""
    engine_id: str = ""
    earlier_nodes: tuple[str, ...] = ()
    """Where the attempt ran before its engine requeued it."""
    verdict: ResultVerdict | None = None
    """Only for successful attempts of verified jobs."""
    limits: JobLimits | None = None
    """None if unknown, as with a scheduler or Docker."""
    gpus: tuple[str, ...] = ()
    """The assigned cards, as `gridtui gpus` names them. Schedulers do not report them."""
    peers: tuple[str, ...] = ()
    """The nodes of the ranks after the first. Schedulers do not report them."""
    version: int = field(default=FIRST_VERSION, kw_only=True)
    """Which version of the input files it got. `gridtui job retry --update` adds one."""


@dataclass(frozen=True, slots=True)
class Job:
    """The current state of one job."""

    id: JobId
    name: str
    user: str
    state: JobState
    submitted: float
    priority: int = 0
    node: str = ""
    """The node of the current or last attempt."""
    attempt: int = 0
    """The number of the current or last attempt; 0 before the first."""
    exit: int | None = None
    why: str = ""
    """Why the job is waiting, failed or was lost, in one line."""
    item: str = ""
    started: float | None = None
    ended: float | None = None
    cpus: float = 1.0
    labels: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    engine: str = ""
    """The engine of the current or last attempt."""
    engine_id: str = ""
    gpus: tuple[str, ...] = ()
    """The cards of the current or last attempt."""
    peers: tuple[str, ...] = ()
    """Its further nodes."""


@dataclass(frozen=True, slots=True)
class ReadyJobs:
    """A *lot*: the jobs of one submission that could start now. Placement chooses from these."""

    number: int
    user: str
    priority: int
    spec: Spec
    submitted: float
    ready: Sequence[int | None]
    """Indices in the order in which they should start; (None,) for a single job."""
    running: int = 0
    """Jobs of this submission that are on nodes."""
    avoid: Mapping[int | None, frozenset[str]] = field(default_factory=lambda: NO_FAILURES)
    """Nodes on which an earlier attempt of an element failed."""
    voters: Mapping[int | None, frozenset[str]] = field(default_factory=lambda: NO_FAILURES)
    """Owners that have computed a result of a verified element, and must not run it again."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The assignment of one job to a node."""

    id: JobId
    node: str
    level: SandboxLevel
    gpus: tuple[int, ...] = ()
    limits: JobLimits | None = None
    peers: tuple[Placement, ...] = ()
    """The ranks after the first."""


class Closure(Enum):
    """Why a node accepts no jobs. Decisions read this; the text beside it is for people."""

    UNCHECKED = auto()
    """It has no sample yet."""
    CPUS_UNKNOWN = auto()
    NOT_CONTACTED = auto()
    """It is up, but its runner has not been asked."""
    PROBING = auto()
    """Its runner is still testing the sandboxes."""
    DOWN = auto()
    ASLEEP = auto()
    MAINTENANCE = auto()
    DRAINED = auto()
    CHANGING = auto()
    """It is drained for a reboot or an upgrade, which ends that by itself."""
    QUARANTINE = auto()
    OUTSIDE_HOURS = auto()
    """Its owner allows jobs only at other times."""
    OTHER = auto()


@dataclass(frozen=True, slots=True)
class EngineNode:
    """A node as a self-placing engine reports it. It need not be in the inventory. None means unknown."""

    engine: str
    name: str
    """The inventory's name for the machine, if it has one."""
    state: str
    """In the engine's words: `idle`, `Claimed/Busy`, `Ready`."""
    closed: str = ""
    """Why the node accepts no jobs; empty if it does."""
    cpus: float | None = None
    free_cpus: float | None = None
    memory: int | None = None
    free_memory: int | None = None
    gpus: int | None = None
    free_gpus: int | None = None
    labels: Mapping[str, str] = field(default_factory=lambda: NOTHING)
    """Such as `partition`."""
    closure: Closure | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The kind of `closed`, for a node on which gridtui itself places jobs."""


def with_absolute_paths(spec: Spec) -> Spec:
    """Expand `~` and relative paths, because the dispatcher may run in another directory. Raises UsageError."""
    inputs = tuple(
        replace(job_input, path=_absolute_path(job_input.path, what=f"path of input {job_input.name}"))
        for job_input in spec.inputs
    )
    into = _absolute_path(spec.into, what="output directory") if spec.into else ""
    log = _absolute_path(spec.log, what="log file") if spec.log else ""
    project = _absolute_path(spec.project, what="project") if spec.project else ""

    # `replace` validates the whole specification again, so it is avoided if nothing changes.
    if spec.data or spec.secret_files:
        data = tuple(_absolute_path(path, what="data").rstrip("/") for path in spec.data)
        secret_files = tuple(_absolute_path(path, what="secrets") for path in spec.secret_files)
        spec = replace(spec, data=data, secret_files=secret_files)
    if (inputs, into, log, project) != (spec.inputs, spec.into, spec.log, spec.project):
        spec = replace(spec, inputs=inputs, into=into, log=log, project=project)
    return spec


def _absolute_path(path: str, what: str) -> str:
    """Expand `~`, and make a path absolute. Raises UsageError, whose message calls the path `what`."""
    if not path.strip() or "\0" in path:
        raise UsageError(f"invalid {clean(what, 200)}: empty or contains a NUL character")
    expanded = os.path.expanduser(path)
    if expanded.startswith("~"):
        raise UsageError(f"invalid {clean(what, 200)}: unknown home directory in {clean(path, 200)}")
    if os.path.isabs(expanded):
        return expanded

    try:
        current_directory = os.getcwd()
    except FileNotFoundError:
        message = f"invalid {clean(what, 200)}: the current directory no longer exists"
        raise UsageError(message, hint="use an absolute path") from None
    return os.path.join(current_directory, expanded)  # unlike `abspath`, this keeps `..`, which may follow a link


install_aliases(__name__)
