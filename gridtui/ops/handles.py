"""What an operation gets from the executor: a handle on one node, or a batch of them.

An operation reaches nodes only through these. It sees neither the pool of connections, nor the settings, nor the
terminal.

A run is stopped when the user asks for that, as with Ctrl-C. It has halted when no further node may start: after a
stop, or after a node's failure. Nodes that must change one at a time, as in a reboot, each wait for the run's turn.

A mute suppresses a node's alerts. The pool of connections pauses after a failed login, until its `wake` is called.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from .._base.fanout import STOPPED, Stop, until_stopped
from ..errors import Cause, GridtuiError, SshError
from ..model import MuteKind, Node
from .outcome import Outcome, ScriptError, SkipError, Status

if TYPE_CHECKING:
    from ..exec import ExecResult, OnLines, Task
    from ..exec.scripts import ScriptRunner
    from ..monitor import Examination
    from ..nodes.access import NodeAccess
    from ..nodes.live import LiveState
    from ..playbooks import PlaybookLoss, PlaybookPlan, PlaybookResult
    from ..playbooks.model import ConfirmLosses
    from ..ssh import Connection
    from .team import Team

OnStep = Callable[[str, str], None]
"""Gets a node's name, and what happens there now."""


class Upkeep(Protocol):
    """The services of higher layers that operations need. `fleet/upkeep.py` has them."""

    async def list_problems(self, name: str, *, only_unaccepted: bool, remember: bool) -> dict[str, str]: ...

    async def list_unhealthy(self, names: Sequence[str]) -> list[str]: ...

    async def list_watchers_problems(self, name: str, since: float) -> dict[str, str] | None: ...

    async def examine(self, names: Sequence[str]) -> Mapping[str, Examination | None]: ...

    async def find_dependents(self, nodes: Sequence[Node]) -> dict[str, set[str]]: ...

    def close_to_jobs(
        self, name: str, why: str, on_step: Callable[[str], None], stop: Stop
    ) -> AbstractAsyncContextManager[None]: ...

    def drain(
        self, name: str, on_step: Callable[[str], None], stop: Stop, patience: float | None
    ) -> AbstractAsyncContextManager[None]: ...

    async def run_playbook(self, plan: PlaybookPlan, names: Sequence[str], **options: Any) -> PlaybookResult: ...


@dataclass(slots=True)
class RunState:
    """What the handles of one run share."""

    access: NodeAccess
    live: LiveState
    upkeep: Upkeep
    runner: ScriptRunner
    names: Sequence[str]
    stop: Stop
    on_step: OnStep
    is_dry_run: bool
    needs_root: bool
    halt_message: str = ""
    """Set once a node's failure has ended the run."""
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)

    def find_halt(self) -> SkipError | None:
        """Return why no further node may start, if there is a reason."""
        if self.halt_message:
            return SkipError(self.halt_message, cause=Cause.OTHER_NODE_FAILED)
        if self.stop.count:
            return SkipError(STOPPED, cause=Cause.STOPPED)
        return None


class NodeHandle:
    """An operation's access to one node, during one run."""

    def __init__(self, entry: Node, state: RunState) -> None:
        self.entry = entry
        """The node as the inventory has it."""
        self.name = entry.name
        self.is_dry_run = state.is_dry_run
        self._state = state
        self._has_turn = False
        self._last_step = ""

    def report(self, step: str) -> None:
        """Tell the user what happens on this node now, unless that has not changed."""
        if step != self._last_step:
            self._last_step = step
            self._state.on_step(self.name, step)

    # Scripts and connections

    async def run(
        self,
        script: str,
        *arguments: str,
        root: bool = False,
        check: bool = True,
        timeout: float | None = 120,
        limit: int = 8 << 20,
        on_lines: OnLines | None = None,
    ) -> ExecResult:
        """Run a POSIX sh script, as root if `root` is set. With `check`, a failure raises ScriptError.

        `timeout` is in seconds, and `limit` in bytes of output. `on_lines` gets the lines of output as they arrive.
        """
        self._require_declared(root)
        done = await self._state.runner.run(
            self.entry, script, *arguments, root=root, timeout=timeout, limit=limit, on_lines=on_lines
        )
        if check and not done.ok:
            raise ScriptError(done)
        return done

    async def execute(self, task: Task) -> ExecResult:
        """Run a command that has input of its own, or that sudo should log. A failure is in the result."""
        self._require_declared(task.sudo)
        return await self._state.runner.execute(self.entry, task)

    def _require_declared(self, root: bool) -> None:
        """Check that the operation has declared `needs_root`, if it now runs something as root."""
        assert self._state.needs_root or not root, "the operation must declare `needs_root`"

    @property
    def has_sudo_password(self) -> bool:
        """Whether sudo can get a password: the inventory has one, or the user can be asked."""
        return self._state.needs_root and self._state.runner.sudo.can_answer(self.entry)

    async def connect(self) -> Connection:
        """Return the login's connection. Raises SshError."""
        return await self._state.runner.pool.connect(self.entry)

    def reconnect(self) -> None:
        """Let the next script try a new login at once, although the last one has failed."""
        self._state.runner.pool.wake(self.entry)

    async def disconnect(self) -> None:
        """End this login's connection, also if others share it."""
        await self._state.runner.pool.disconnect(self.entry)

    async def answers(self) -> bool:
        """Return whether the node runs a command now. Raises LoginError if it is up, but rejects the login."""
        self.reconnect()  # only ends the pool's pause after a failed login; `connect` does the login
        try:
            connection = await self.connect()
        except SshError as error:
            if error.retry:  # false for a rejected login or host key
                return False
            raise
        try:
            await connection.run("true", timeout=5)
        except SshError:
            await connection.close()  # it is of no use, so let the next call log in again
            return False
        return True

    # Other logins and nodes

    @property
    def inventory(self) -> Mapping[str, Node]:
        """All nodes, also those that are not selected."""
        return self._state.access.nodes

    def reach(self, other: Node) -> NodeHandle:
        """Return a handle on another node, or on another login of this one."""
        return NodeHandle(other, self._state)

    # Health, alerts and jobs

    async def list_problems(self, *, only_unaccepted: bool = False, remember: bool = False) -> dict[str, str]:
        """Check the node's health over a new login, and return the text of each problem by its key, `RULE:OBJECT`.

        With `remember`, the result is stored. Later checks then notice what has gone since, such as a file system.
        """
        return await self._state.upkeep.list_problems(self.name, only_unaccepted=only_unaccepted, remember=remember)

    async def list_unhealthy(self, names: Sequence[str]) -> list[str]:
        """Check other nodes, and return those that have a problem, even a muted one. Later checks know since when."""
        return await self._state.upkeep.list_unhealthy(names) if names else []

    async def list_watchers_problems(self, since: float) -> dict[str, str] | None:
        """Return the unaccepted problems that the team's watcher has seen begin `since`; None if it cannot say."""
        return await self._state.upkeep.list_watchers_problems(self.name, since)

    async def mute(self, kind: MuteKind) -> None:
        await self._state.live.alerts.mute([self.name], kind)

    async def unmute(self, kind: MuteKind) -> None:
        await self._state.live.alerts.unmute([self.name], kind)

    async def list_muted(self, kind: MuteKind) -> set[str]:
        """Return the names of all nodes that have a mute of this kind."""
        alerts = self._state.live.alerts
        await asyncio.to_thread(alerts.store.refresh)
        return {mute.node for mute in alerts.mutes() if mute.kind is kind}

    @property
    def team(self) -> Team | None:
        """The people who share a watcher with us; None without one."""
        live = self._state.live
        if live.watcher is None:
            return None
        from .team import Team

        return Team(live.watcher, live.alerts.store, self._state.access.warn)

    async def list_claims(self) -> tuple[str, ...]:
        """Return a text for each colleague who maintains, reboots or upgrades this node, or one behind it."""
        team = self.team
        return await team.list_claims(self.name) if team else ()

    def drained(self, patience: float | None = None) -> AbstractAsyncContextManager[None]:
        """Keep new jobs off the node during the block.

        The block begins when the running jobs have ended, or after `patience` seconds. None means the setting
        `jobs.drain`.
        """
        return self._state.upkeep.drain(self.name, self.report, self._state.stop, patience)

    def closed_to_jobs(self, why: str) -> AbstractAsyncContextManager[None]:
        """Keep new jobs off the node during the block, which begins at once. Waiting jobs show `why`."""
        return self._state.upkeep.close_to_jobs(self.name, why, self.report, self._state.stop)

    async def run_playbook(self, plan: PlaybookPlan, confirm_losses: ConfirmLosses, stop: Stop) -> PlaybookResult:
        """Run a playbook on this node, with the run's sudo password. Raises LockedError while another one runs.

        `confirm_losses` gets what works on the node now and would be taken away, and returns whether to go on. `stop`
        comes from `create_stop`.
        """
        return await _run_playbook(self._state, plan, [self.name], confirm_losses, stop)

    # Stopping, and taking turns

    @property
    def is_stopped(self) -> bool:
        """Whether the user has asked the run to stop."""
        return self._state.stop.count > 0

    @property
    def is_halted(self) -> bool:
        """Whether no further change may start, after a stop request or another node's failure."""
        return self._state.find_halt() is not None

    def create_stop(self) -> Stop:
        """Return a handle that stops one step. It gets the requests to stop the whole run too."""
        stop = Stop()
        stop.count = self._state.stop.count
        self._state.stop.listen(stop.ask)
        return stop

    def raise_if_stopped(self) -> None:
        if self.is_stopped:
            raise SkipError(STOPPED, cause=Cause.STOPPED)

    async def until_stopped[Result](self, work: Awaitable[Result]) -> Result | None:
        """Return the result of `work`, or None after a stop request."""
        return await until_stopped(work, self._state.stop)

    async def pause(self, seconds: float) -> None:
        """Wait, but not beyond a stop request."""
        await self.until_stopped(asyncio.sleep(seconds))

    async def take_turn(self) -> None:
        """Wait until no other node has the turn. Raises SkipError if the run has halted.

        The turn lasts until the step's outcome is known, so that the next node cannot start after a failure.
        """
        acquired = await self.until_stopped(self._state.turn.acquire())  # None after a stop request
        self._has_turn = bool(acquired)
        halt = self._state.find_halt()
        if halt:
            raise halt

    def end_turn(self) -> None:
        """Let the next node take its turn, if this one has it."""
        if self._has_turn:
            self._has_turn = False
            self._state.turn.release()


class NodeBatch[Value]:
    """Nodes that take their steps together. A GridtuiError in a step becomes the outcome of its node."""

    def __init__(
        self,
        nodes: Sequence[NodeHandle],
        state: RunState,
        outcomes: Mapping[str, Outcome[Value]],
        store: Callable[[Outcome[Value], bool], None],
        include: Callable[[Any], Awaitable[dict[str, Outcome[Any]]]],
    ) -> None:
        """`store` gets each new outcome, and whether its node has ended. It must put the outcome into `outcomes`."""
        self._remaining = {node.name: node for node in nodes}
        self.outcomes = outcomes
        """The latest outcome of each node."""
        self.is_dry_run = state.is_dry_run
        self.include = include
        """Runs another operation on all nodes of the run, with the same sudo password. It is never a dry run."""
        self._state = state
        self._store = store

    @property
    def nodes(self) -> list[NodeHandle]:
        """The nodes that have not ended yet."""
        return list(self._remaining.values())

    @property
    def unselected(self) -> set[str]:
        """The names of the inventory's nodes that are not in this run."""
        return self._state.access.nodes.keys() - self._state.names

    async def inspect(self, step: Callable[[NodeHandle], Awaitable[Outcome[Value]]]) -> list[Outcome[Value]]:
        """Look at all nodes at once, and return their outcomes in order."""
        nodes = self.nodes  # taken first, because the last step removes every node from the batch
        await self._run_step(step, is_last=True)
        return [self.outcomes[node.name] for node in nodes]

    async def apply(
        self, step: Callable[[NodeHandle, Outcome[Value]], Awaitable[Outcome[Value]]], *, is_last: bool = True
    ) -> None:
        """Change all nodes at once. `step` gets a node's plan, or the outcome of its previous step.

        Unless it `is_last`, the nodes on which it has worked stay in the batch, for another step.
        """
        await self._run_step(lambda node: step(node, self.outcomes[node.name]), is_last)

    def record(self, outcome: Outcome[Value], *, is_last: bool = True) -> None:
        """Store the outcome of a step. The node leaves the batch if the step `is_last`, or has not worked."""
        has_worked = outcome.status in (Status.OK, Status.PLANNED, Status.CHANGED)
        has_ended = is_last or not has_worked
        if has_ended:
            del self._remaining[outcome.node]
        self._store(outcome, has_ended)

    async def _run_step(self, step: Callable[[NodeHandle], Awaitable[Outcome[Value]]], is_last: bool) -> None:
        """Run a step on all remaining nodes at once, and record each outcome as soon as it is known."""

        async def run_node(node: NodeHandle) -> None:
            try:
                outcome = await step(node)
            except GridtuiError as error:
                earlier = self.outcomes.get(node.name)
                earlier_value = earlier.value if earlier else None
                outcome = Outcome.from_error(node.name, error, earlier_value)
            self.record(outcome, is_last=is_last)
            node.end_turn()

        try:
            async with asyncio.TaskGroup() as group:
                for node in self.nodes:
                    group.create_task(run_node(node))
        except ExceptionGroup as errors:
            # Unwrap the error, so that the front end recognises it. An example is the closed pipe of a callback.
            raise errors.exceptions[0]  # noqa: B904 - it keeps its own cause

    async def examine(self) -> Mapping[str, Examination | None]:
        """Take a sample of each node, as the monitor does."""
        return await self._state.upkeep.examine(list(self._remaining))

    async def find_dependents(self, names: Sequence[str]) -> dict[str, set[str]]:
        """For each of these nodes, return the others among them that are reached through it, as a gateway."""
        return await self._state.upkeep.find_dependents([self._state.access.nodes[name] for name in names])

    async def run_playbook(self, plan: PlaybookPlan, names: Sequence[str]) -> PlaybookResult:
        """Run a playbook on some nodes together, with the run's sudo password.

        It does not show what the nodes will lose: the operation's own plan must say that. Raises LockedError while
        another playbook runs.
        """

        async def accept(_: Sequence[PlaybookLoss]) -> bool:
            return True

        return await _run_playbook(self._state, plan, names, accept, self._state.stop)


async def _run_playbook(
    state: RunState, plan: PlaybookPlan, names: Sequence[str], confirm_losses: ConfirmLosses, stop: Stop
) -> PlaybookResult:
    """Run a playbook as a part of an operation's run, and report its notices as steps."""
    from ..playbooks import PlaybookNotice

    def on_progress(event: object) -> None:
        if isinstance(event, PlaybookNotice):
            # A step needs a node, so a notice that names none is shown for the first one.
            state.on_step(event.node or names[0], event.text)

    return await state.upkeep.run_playbook(
        plan, names, on_progress=on_progress, ask=state.runner.sudo.ask, stop=stop, confirm_losses=confirm_losses
    )
