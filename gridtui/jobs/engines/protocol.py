"""The engine protocol, and how to write an engine.

An *attempt* is one run of a job, and its *key* names it. An engine starts, monitors, terminates and removes attempts.
The queue, the order of jobs and retries stay with gridtui.

Register a callable that takes a `NodeSource` and a queue id (empty for read-only use) and returns an `Engine`. Then
select it with `--engine` or `jobs.engine`:

    [project.entry-points."gridtui.engines"]
    pbs = "my_package:PbsEngine"

The value types are in `gridtui.jobs.model`. Every engine must pass `tests/jobs/engines/contract.py`. The rules:

- Start a key only once. Any call may be repeated, concurrently or after a crash of either side. With an external
  scheduler, put the key in the job's name and look it up before submitting.
- If a node does not respond, return no report instead of raising an exception. `UNKNOWN` means that the attempt does
  not exist: gridtui then sends an unconfirmed request again, and considers a confirmed attempt lost. If `start`
  raised EngineError, an attempt that gridtui placed counts as refused.
- Store an ended attempt's report, log and outputs until `remove`.
- `capabilities` returns tested capabilities. gridtui places no jobs on a node without them.
- `changes` may lose reports; `poll` repeats them.
- Raise SshError or EngineError. Other exceptions are reported once per node, and the call is retried.
- Data from nodes is untrusted: sanitise text and parse numbers strictly.

A self-placing engine (`self_placing`) hands attempts to a scheduler, which chooses their nodes:

- It reports `WAITING` or `HELD` with the scheduler's reason until a node is chosen. It does not retry by itself. If
  the scheduler requeues an attempt anyway, it reports the new phase and node.
- `poll("", keys)` covers all attempts of the queue. In other calls, `node` is the last reported one, or empty. If the
  engine has `list_nodes`, calls with several keys cover all nodes at once.
- It reports `UNKNOWN` only from the scheduler that got the attempt. If the settings now lead to another scheduler, it
  treats that as an outage.
- While the scheduler is unavailable, `poll` returns nothing and `last_error("")` says why. gridtui never considers an
  attempt lost because reports are missing, so the engine must report `LOST`. Cancelled attempts are given up after
  `jobs.lost_after`; `remove` is called then, and whenever they are reported again.
- One `start` gets up to 1,000 elements of one submission, with equal `spec`, `allowed` and `excluded`. Submit them as
  one array. After a crash or a failed `start`, the same keys are sent again, possibly in other groupings.
- It ends an attempt that it can never run with `Cause.INVALID`, and one that it cannot take now with `Cause.REFUSED`.

These members are optional:

- those of `ClusterEngine`, `ReservingEngine`, `DisconnectingEngine` and `FileStoringEngine`
- `progress`, which has a message for the key of each starting attempt
- `last_error(node)`, which says why no job can start

The table `[jobs.NAME]` of a plug-in is in `settings.jobs.engines[NAME]`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from ..._base.compat import install_aliases, renamed_engine_members, renamed_keywords, renamed_members
from ...model import Node, duration, size
from ...settings import Settings
from ...ssh import Pool
from ..model import AttemptKey, AttemptReport, EngineNode, JobLimits, SandboxLevel, Spec, StartRequest, UnfetchedFiles


@renamed_members(holding="hold_connections")
class NodeSource(Protocol):
    """The part of `Fleet` that an engine may use."""

    @property
    def settings(self) -> Settings: ...

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name."""

    def hold_connections(self) -> AbstractAsyncContextManager[Pool]:
        """Keep the shared connection pool open for the duration of the context."""


@dataclass(frozen=True, slots=True)
class Reservation:
    """Resources that a queue has reserved on a node."""

    queue: str
    user: str
    """The queue's owner, as claimed by its controller."""
    cpus: float = 0.0
    memory: int = 0
    gpus: tuple[int, ...] = ()
    ahead: bool = False
    """Reserved for waiting jobs, which get the resources as running jobs end."""


@dataclass(frozen=True, slots=True)
class OwnerPolicy:
    """What a node's owner allows the job login. 0 means no limit."""

    cpus: float = 0.0
    memory: int = 0
    """Bytes. This and `cpus` apply to all jobs together."""
    wall: float = 0.0
    """Seconds that one job may run."""
    hours: str = "always"
    sandbox: bool = False
    """Jobs may not run at the level `plain`."""

    def __str__(self) -> str:
        limits = []
        if self.cpus:
            limits.append(f"{self.cpus:g} cpus")
        if self.memory:
            limits.append(size(self.memory))
        if self.wall:
            limits.append(duration(self.wall) + " per job")
        if self.sandbox:
            limits.append("only in a sandbox")
        limits.append(f"hours {self.hours}")
        return ", ".join(limits)


@dataclass(frozen=True, slots=True)
class NodeCapabilities:
    """Capabilities that an engine has tested on a node, in addition to the probes' data."""

    levels: frozenset[SandboxLevel]
    """Sandbox levels that work."""
    disk: int | None = None
    """Free bytes for job directories."""
    closed: str = ""
    """Why the node accepts no jobs: its owner has opted out."""
    idle_closed: str = ""
    """Why the node accepts no idle jobs."""
    holds: frozenset[str] = frozenset()
    """Digests of the cached inputs."""
    fleeting: str = ""
    """Why jobs end when the controller disconnects; empty if they survive."""
    reserved: tuple[Reservation, ...] = ()
    """Reservations of other queues. An engine without a queue reports the running jobs of all queues."""
    degraded: str = ""
    """Why jobs get a weaker sandbox than the node has installed, if they do."""
    policy: OwnerPolicy | None = None
    limits: JobLimits | None = None
    is_outside_hours: bool = field(default=False, kw_only=True, repr=False)
    """Whether the node is `closed` only until the hours begin that its owner allows."""


@renamed_engine_members
class Engine(Protocol):
    """Runs attempts.

    The argument `node` is where they were placed. It is empty until a self-placing engine has reported a node.
    """

    @property
    def name(self) -> str:
        """The value of the setting `jobs.engine`."""

    @property
    def self_placing(self) -> bool:
        """Whether a scheduler chooses the nodes, rather than gridtui."""

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        """Return the size in bytes of each input by its digest, or nothing if the sizes are unknown.

        gridtui prefers nodes that already have these digests in `NodeCapabilities.holds`.
        """

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        """Transfer inputs and start attempts. May be cancelled.

        Return a report for each attempt that runs or was rejected (`Cause.REFUSED`, `Cause.BROKEN`). Omit attempts on
        unresponsive nodes; `poll` finds them later.
        """

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        """Report all attempts on the node, and `Phase.UNKNOWN` for missing `keys`.

        Return nothing if the node does not respond.
        """

    def capabilities(self, node: str) -> NodeCapabilities | None:
        """Return the node's capabilities without waiting.

        Return None before the first successful `poll`, and while the node does not respond.
        """

    def changes(self) -> AsyncIterator[AttemptReport]:
        """Yield unsolicited reports (an attempt ended or was frozen) until `close`. There is one reader."""

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        """Send SIGTERM, then SIGKILL after `grace` seconds. A final report follows. Ignore unknown keys."""

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        """Freeze running attempts and hold waiting ones, or undo that.

        Raises EngineError with the reason if the engine refuses.
        """

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        """Read raw output; empty at the end or if there is none. Raises SshError or EngineError."""

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        """Fetch matching outputs to the directory `into` and the log to the file `log`, each file atomically.

        Return the output names; an empty directory ends with a slash. Without patterns, leave `into` untouched.
        `limit` is the job's `output_limit`: truncate a log that is much longer.

        Raises SshError or EngineError. Raises OutputError if a local write fails, in which case the outputs stay on
        the node and the call is repeated.
        """

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Remove attempts and their files. Kill running ones first, without a grace period."""

    async def close(self) -> None:
        """Release connections. Attempts keep running."""


class ClusterEngine(Protocol):
    """Further members of a self-placing engine. It may have any of them, or none.

    Methods raise SshError or EngineError if the scheduler is unavailable.
    """

    @property
    def can_hold(self) -> bool:
        """Whether `freeze` works; true if missing. Readable without a connection."""

    async def validate(self, order: StartRequest) -> None:
        """Raise UsageError if the job can never run. Called at submission with a placeholder key; submits nothing."""

    async def list_nodes(self) -> Sequence[EngineNode]:
        """Return the scheduler's nodes."""

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        """Close a node for new jobs of all users, or open it.

        Raises EngineError if this login is not permitted to.
        """


class ReservingEngine(Protocol):
    """An optional method of engines that report other queues in `NodeCapabilities.reserved`."""

    @renamed_keywords(room="reservation")
    async def reserve(self, node: str, reservation: Reservation) -> None:
        """Reserve resources for waiting jobs for a few seconds.

        This replaces the previous reservation, and an empty one cancels it. It also refreshes the reservations that
        `capabilities` returns.
        """


class DisconnectingEngine(Protocol):
    """Optional methods of engines whose `poll` installs or starts something on the node."""

    async def has_attempts(self, node: str) -> bool:
        """Whether `poll` would report attempts of this queue. Leaves nothing on the node. Raises SshError."""

    async def disconnect(self, node: str) -> None:
        """End what `poll` has started on a node that is no longer needed. `capabilities` then returns None."""


class FileStoringEngine(Protocol):
    """Optional methods of engines that can leave the files of ended attempts on nodes."""

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        """List the files in the attempt's directory, except unchanged inputs. Raises SshError or EngineError."""

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        """Stop reporting these attempts, but keep their files.

        The files stay available to `files` and `fetch` until `remove`, or until space runs out.
        """


install_aliases(__name__)
