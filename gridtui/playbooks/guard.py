"""The controller's side of automatic rollback: confirm, roll back and query guarded changes.

The guard is a script on the node (`playbooks/roles/guard`, docs/reference/playbooks.md) that rolls back without the controller. Every call here opens
a new connection, because only a new login proves that the node is still reachable.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum

from .._base.causes import get_default_cause, parse_cause
from .._base.compat import renamed_members
from ..errors import Cause, LoginError, SshError
from ..model import Node, clean
from ..settings import SshSettings
from ..ssh import Completed, Pool, quote
from .model import (
    GuardChanged,
    GuardState,
    PlaybookCallback,
    PlaybookEvent,
    PlaybookNotice,
    PlaybookOutcome,
    PlaybookStatus,
    TaskResult,
    TaskState,
)
from .remote import choose_password

GUARD = "/var/lib/gridtui/guard"
MARGIN = 30.0
"""Seconds after the window in which a node must become reachable: the rollback and sshd's restart take time."""
COMMAND_TIMEOUT = 90.0
"""Seconds for one guard command, which may wait 60 s for the guard's lock."""
_RETRY_DELAYS = (0.5, 1.0, 2.0, 3.0)
"""Seconds between attempts to reach a node; the last value repeats."""

_ALREADY_DECIDED, _UNKNOWN, _BUSY = 3, 4, 75
"""Exit statuses of the guard: already decided the other way, unknown change, locked by another change."""


@dataclass(frozen=True, slots=True)
class GuardAccess:
    """Settings and credentials for new logins."""

    ssh: SshSettings
    password: str | None = field(default=None, repr=False)
    """The sudo password. It is sent only to sudo's standard input."""
    ask: Callable[[str], Awaitable[str | None]] | None = None
    """Asks for a key's passphrase."""


class GuardVerdict(StrEnum):
    """The final state of a change on a node."""

    CONFIRMED = "confirmed"
    ROLLED_BACK = "rolled-back"
    """The previous state is restored and the node is reachable."""
    LOCKED_OUT = "locked-out"
    """Still unreachable after the rollback was due."""
    UNCHANGED = "unchanged"
    """The run armed no change on this node."""
    FAILED = "failed"
    """The node is reachable, but the guard command failed. An armed change still rolls back."""


@renamed_members(fate="status")
@dataclass(frozen=True, slots=True)
class GuardResult:
    """The result of confirming or rolling back on one node."""

    node: str
    status: GuardVerdict
    error: str = ""
    """One sanitised line."""
    layer: str | None = None
    """The layer that failed, if the node is unreachable."""
    cause: Cause | None = field(default=None, kw_only=True, compare=False)
    """None if the node is in the wanted state. `ROLLED_BACK` has a cause only where the change was to be confirmed."""
    backup: str = field(default="", kw_only=True)
    """The directory on the node in which a rollback has saved edited files, or ""."""

    def __post_init__(self) -> None:
        if self.cause is None and self.status is not GuardVerdict.ROLLED_BACK:
            object.__setattr__(self, "cause", get_default_cause(self.status))


class ChangeState(StrEnum):
    ARMED = "armed"
    CONFIRMED = "confirmed"
    ROLLING_BACK = "rolling-back"
    """The rollback is running or waiting for a retry."""
    ROLLED_BACK = "rolled-back"


@dataclass(frozen=True, slots=True)
class GuardedChange:
    """One line of `guard status`."""

    run: str
    playbook: str
    state: ChangeState
    time: float
    """When it was armed, by the node's clock: seconds since the epoch."""
    left: float | None = None
    """Seconds until the rollback; None unless armed."""


@dataclass(frozen=True, slots=True)
class GuardStatus:
    """The changes on one node, oldest first, or the error that prevented reading them."""

    node: str
    changes: tuple[GuardedChange, ...] = ()
    error: str = ""
    layer: str | None = None
    cause: Cause | None = field(default=None, kw_only=True, compare=False)


async def settle(
    nodes: Sequence[Node],
    run: str,
    window: float,
    access: GuardAccess,
    *,
    on_progress: PlaybookCallback | None = None,
    margin: float = MARGIN,
) -> dict[str, GuardResult]:
    """Confirm a change over a new login to each node, and wait for unreachable nodes to roll back.

    `window` is the longest time until the rollback, in seconds. A node that is unreachable for `window + margin` is `LOCKED_OUT`. Never
    raises for a single node.
    """
    return await _run_on_nodes(nodes, "confirm", run, window + margin, access, on_progress, again=True)


async def confirm(
    nodes: Sequence[Node],
    run: str,
    access: GuardAccess,
    *,
    on_progress: PlaybookCallback | None = None,
    margin: float = MARGIN,
) -> dict[str, GuardResult]:
    """Confirm a change that is still armed, when the remaining window is unknown."""
    return await _run_on_nodes(nodes, "confirm", run, margin, access, on_progress, again=False)


async def rollback(
    nodes: Sequence[Node],
    run: str,
    access: GuardAccess,
    *,
    on_progress: PlaybookCallback | None = None,
    margin: float = MARGIN,
) -> dict[str, GuardResult]:
    """Roll back an armed or confirmed change, and try a new login. Gives `FAILED` if the node has changed too much since."""
    results = await _run_on_nodes(nodes, "rollback", run, margin, access, on_progress, again=False)
    restored = [node for node in nodes if results[node.name].status is GuardVerdict.ROLLED_BACK]
    for failure in await _find_failed_logins(restored, access):
        error = f"rolled back, but a new login fails: {failure.error}"
        backup = results[failure.node].backup
        result = GuardResult(
            failure.node, GuardVerdict.LOCKED_OUT, error, failure.layer, cause=failure.cause, backup=backup
        )
        results[failure.node] = _report(result, "rollback", on_progress)
    return results


async def _find_failed_logins(nodes: Sequence[Node], access: GuardAccess) -> list[GuardStatus]:
    async def try_login(node: Node, pool: Pool) -> GuardStatus:
        reply = await _read_status(node, pool, access)
        if not reply.layer:
            return reply
        await asyncio.sleep(_RETRY_DELAYS[-1])  # sshd may still be restarting
        pool.forget(node)
        return await _read_status(node, pool, access)

    async with _create_pool(access, fresh=True) as pool:
        replies = await asyncio.gather(*(try_login(node, pool) for node in nodes))
    return [reply for reply in replies if reply.layer]


async def status(nodes: Sequence[Node], access: GuardAccess) -> dict[str, GuardStatus]:
    """List each node's changes. A node without a guard has none."""
    async with _create_pool(access) as pool:
        statuses = await asyncio.gather(*(_read_status(node, pool, access) for node in nodes))
    return {status.node: status for status in statuses}


def _create_pool(access: GuardAccess, fresh: bool = False) -> Pool:
    """Create a pool that accepts no new host keys. The shared pool may hold connections from before the change."""
    return Pool(replace(access.ssh, host_keys="strict"), access.ask, fresh=fresh)


async def _run_on_nodes(
    nodes: Sequence[Node],
    verb: str,
    run: str,
    seconds: float,
    access: GuardAccess,
    on_progress: PlaybookCallback | None,
    *,
    again: bool,
) -> dict[str, GuardResult]:
    """With `again`, a finished rollback is repeated. That is for the end of a run, which may have written files after it.

    At any later time, it would take back people's edits.
    """
    async with _create_pool(access, fresh=verb == "confirm") as pool:
        results = await asyncio.gather(
            *(_run_with_retries(node, verb, run, seconds, pool, access, on_progress, again=again) for node in nodes)
        )
    return {result.node: result for result in results}


async def _run_with_retries(
    node: Node,
    verb: str,
    run: str,
    seconds: float,
    pool: Pool,
    access: GuardAccess,
    on_progress: PlaybookCallback | None,
    *,
    again: bool,
) -> GuardResult:
    """Run a guard command on one node, retrying for up to `seconds`."""
    on_success = GuardVerdict.CONFIRMED if verb == "confirm" else GuardVerdict.ROLLED_BACK
    arguments = (verb, run, "again") if verb == "rollback" and again else (verb, run)
    clock = asyncio.get_running_loop().time
    end = clock() + seconds
    tries = 0
    while True:
        error: SshError | None = None
        busy = ""
        try:
            reply = await _run_guard(node, arguments, pool, access)
            if again and verb == "confirm" and reply.exit_status == _ALREADY_DECIDED:
                await _run_guard(node, ("rollback", run, "again"), pool, access)
        except SshError as failure:
            error = failure
        else:
            if reply.exit_status != _BUSY:
                return _report(_parse_reply(node.name, reply, on_success), verb, on_progress)
            busy = _last_error(reply)
        left = end - clock()
        if left <= 0:
            if error is None:
                return _report(GuardResult(node.name, GuardVerdict.FAILED, busy), verb, on_progress)
            locked_out = GuardResult(node.name, GuardVerdict.LOCKED_OUT, str(error), error.layer, cause=error.cause)
            return _report(locked_out, verb, on_progress)
        if tries == 0 and on_progress and error:
            on_progress(PlaybookNotice(f"cannot open a new login: {error}", node.name, alarm=True))
        pause = _RETRY_DELAYS[min(tries, len(_RETRY_DELAYS) - 1)]
        if isinstance(error, LoginError) and not error.retry:
            # A refused login stays refused until the rollback, and sshd penalises retries (PerSourcePenalties).
            pause = max(pause, left - MARGIN, 5.0)
        tries += 1
        await asyncio.sleep(min(pause, left))
        pool.forget(node)


async def _run_guard(node: Node, arguments: Sequence[str], pool: Pool, access: GuardAccess) -> Completed:
    """Run the guard over a new connection. Raises SshError."""
    connection = await pool.connect(node)
    password = choose_password(node, access.password)
    try:
        return await connection.run(
            _build_command(arguments, password is not None),
            input=b"" if password is None else password.encode() + b"\n",
            timeout=COMMAND_TIMEOUT,
            limit=1 << 18,
        )
    finally:
        with contextlib.suppress(SshError):
            await connection.close()


def _build_command(arguments: Sequence[str], password: bool) -> str:
    """Return a command for any login shell. sudo reads the password only if it needs one."""
    sudo = "-S -p ''" if password else "-n"
    script = (
        f'if [ "$(id -u)" = 0 ]; then exec {GUARD} "$@"; fi; LC_ALL=C; export LC_ALL; exec sudo {sudo} -- {GUARD} "$@"'
    )
    return quote("/bin/sh", "-c", script, "guard", *arguments)


_MISSING = re.compile(rb"(?:not found|No such file)", re.IGNORECASE)


def _is_guard_missing(reply: Completed) -> bool:
    """Whether the guard is not installed, which means that nothing was ever armed."""
    return reply.exit_status in (1, 127) and GUARD.encode() in reply.stderr and bool(_MISSING.search(reply.stderr))


def _parse_reply(node: str, reply: Completed, on_success: GuardVerdict) -> GuardResult:
    if reply.exit_status == 0:
        saved = re.search(rb"^saved (.+)", reply.stdout, re.MULTILINE)
        return GuardResult(node, on_success, backup=clean(saved[1], 300) if saved else "")
    if reply.exit_status == _ALREADY_DECIDED:
        cause = None if on_success is GuardVerdict.ROLLED_BACK else Cause.FAILED
        return GuardResult(node, GuardVerdict.ROLLED_BACK, _last_error(reply), cause=cause)
    if reply.exit_status == _UNKNOWN or _is_guard_missing(reply):
        return GuardResult(node, GuardVerdict.UNCHANGED)
    return GuardResult(node, GuardVerdict.FAILED, _last_error(reply), cause=_parse_cause(reply))


def _parse_cause(reply: Completed) -> Cause:
    return parse_cause(reply.stderr.decode("utf-8", "replace")) or Cause.FAILED


def _last_error(reply: Completed) -> str:
    lines = [line for line in reply.stderr.decode("utf-8", "replace").splitlines() if line.strip()]
    return clean(lines[-1], 300) if lines else f"the guard exited with status {reply.exit_status}"


def _report(result: GuardResult, verb: str, on_progress: PlaybookCallback | None) -> GuardResult:
    if on_progress and result.status is not GuardVerdict.UNCHANGED:
        text = {
            GuardVerdict.CONFIRMED: "confirmed the change over a new login",
            GuardVerdict.ROLLED_BACK: "rolled back the change" + (" automatically" if verb == "confirm" else ""),
            GuardVerdict.LOCKED_OUT: f"unreachable: {result.error}",
            GuardVerdict.FAILED: f"guard {verb} failed: {result.error}",
        }[result.status]
        unwanted = verb == "confirm" and result.status is GuardVerdict.ROLLED_BACK
        on_progress(
            PlaybookNotice(
                text, result.node, alarm=unwanted or result.status in (GuardVerdict.LOCKED_OUT, GuardVerdict.FAILED)
            )
        )
        if result.status is not GuardVerdict.FAILED:  # a failed command leaves the state unchanged
            on_progress(GuardChanged(result.node, GuardState(result.status.value)))
    return result


async def _read_status(node: Node, pool: Pool, access: GuardAccess) -> GuardStatus:
    try:
        reply = await _run_guard(node, ("status",), pool, access)
    except SshError as error:
        return GuardStatus(node.name, error=str(error), layer=error.layer, cause=error.cause)
    if _is_guard_missing(reply):
        return GuardStatus(node.name)
    if reply.exit_status != 0:
        return GuardStatus(node.name, error=_last_error(reply), cause=_parse_cause(reply))
    try:
        return GuardStatus(node.name, parse(reply.stdout.decode("utf-8", "replace")))
    except ValueError as error:
        return GuardStatus(node.name, error=str(error), cause=Cause.FAILED)


_LINE = re.compile(
    r"(?P<run>[A-Za-z0-9][A-Za-z0-9._-]{0,79}) (?P<playbook>[A-Za-z0-9._-]{1,80}) (?P<state>[a-z-]{5,12}) "
    r"(?P<time>[0-9]{1,12}) (?P<left>-|[0-9]{1,6})",
    re.ASCII,
)


def parse(text: str) -> tuple[GuardedChange, ...]:
    """Parse the output of `guard status`. Raises ValueError."""
    changes = []
    for line in text.splitlines():
        match = _LINE.fullmatch(line)
        if match is None or match["state"] not in set(ChangeState):
            raise ValueError(f"unexpected reply from the guard: {clean(line, 120)}")
        left = None if match["left"] == "-" else float(match["left"])
        changes.append(
            GuardedChange(match["run"], match["playbook"], ChangeState(match["state"]), float(match["time"]), left)
        )
    return tuple(changes)


def unsettled(results: Mapping[str, GuardResult]) -> tuple[GuardResult, ...]:
    """Return the results that must stop the next batch."""
    return tuple(
        result for result in results.values() if result.status not in (GuardVerdict.CONFIRMED, GuardVerdict.UNCHANGED)
    )


_ARM_TASK, _ROLLBACK_TASKS = "Arm the guard", ("Roll back the change", "Take the change back now")
"""Task names in `playbooks/roles/guard/tasks`. Users' copies of the role may have the last, older name."""
_POLL_INTERVAL = 2.0
"""Seconds between checks for a manual confirmation."""


def detect_guard_change(progress: PlaybookEvent, window: float) -> GuardChanged | None:
    """Return the state change that a task of the role `guard` implies, if any."""
    if isinstance(progress, TaskResult) and progress.role == "guard":
        if progress.task == _ARM_TASK and progress.state in (TaskState.OK, TaskState.CHANGED):
            return GuardChanged(progress.node, GuardState.ARMED, window)
        if progress.task in _ROLLBACK_TASKS and progress.state is TaskState.CHANGED:
            return GuardChanged(progress.node, GuardState.ROLLED_BACK)
    return None


async def settle_batch(
    succeeded: Sequence[Node],
    failed: Mapping[str, PlaybookOutcome],
    nodes: Mapping[str, Node],
    change: str,
    window: float,
    access: GuardAccess,
    on_progress: PlaybookCallback,
) -> dict[str, PlaybookOutcome]:
    """Confirm on the nodes that succeeded and roll back on those that failed.

    Returns the outcomes of the failed and the unconfirmed nodes. Never raises for a single node.
    """
    broken = [nodes[name] for name in failed]
    confirmed, rolled_back = await asyncio.gather(
        settle(succeeded, change, window, access, on_progress=on_progress),
        _run_on_nodes(broken, "rollback", change, window + MARGIN, access, on_progress, again=True),
    )
    outcomes = {name: _unconfirmed_outcome(result) for name, result in confirmed.items() if unsettled({name: result})}
    return outcomes | {name: _add_rollback_result(failed[name], result) for name, result in rolled_back.items()}


async def wait_for_confirmation(
    succeeded: Sequence[Node], change: str, window: float, access: GuardAccess, on_progress: PlaybookCallback
) -> dict[str, PlaybookOutcome]:
    """Wait for a manual confirmation or the rollback. Return the outcomes of the unconfirmed nodes."""
    clock = asyncio.get_running_loop().time
    end = clock() + window + MARGIN
    pending = {node.name: node for node in succeeded}
    outcomes: dict[str, PlaybookOutcome] = {}
    on_progress(PlaybookNotice(f"waiting up to {window:g} s for `gridtui playbook confirm {change}`"))
    while pending:
        for name, history in (await status(list(pending.values()), access)).items():
            state = next((entry.state for entry in history.changes if entry.run == change), None)
            overdue = clock() > end
            if history.error and overdue:
                outcomes[name] = _unconfirmed_outcome(
                    GuardResult(name, GuardVerdict.LOCKED_OUT, history.error, history.layer, cause=history.cause)
                )
            elif state in (ChangeState.ROLLED_BACK, ChangeState.ROLLING_BACK):
                outcomes[name] = _unconfirmed_outcome(
                    GuardResult(name, GuardVerdict.ROLLED_BACK, "no confirmation received")
                )
            elif not history.error and state is not ChangeState.ARMED:
                del pending[name]
                continue
            elif overdue:
                outcomes[name] = _unconfirmed_outcome(GuardResult(name, GuardVerdict.FAILED, "the rollback is overdue"))
            if name in outcomes:
                del pending[name]
        if pending:
            await asyncio.sleep(_POLL_INTERVAL)
    return outcomes


async def confirm_or_roll_back(
    verb: str, nodes: Sequence[Node], changes: Sequence[str], access: GuardAccess, on_progress: PlaybookCallback | None
) -> dict[str, GuardResult]:
    """`confirm` or `rollback` (newest first) all changes of a stored run. Return each node's worst result.

    A node on which a rollback fails keeps the earlier changes, because the later one may depend on them.
    """
    action = confirm if verb == "confirm" else rollback
    results: dict[str, GuardResult] = {}
    for change in reversed(changes) if verb == "rollback" else changes:
        for name, result in (await action(nodes, change, access, on_progress=on_progress)).items():
            results[name] = _combine(results[name], result) if name in results else result
        if verb == "rollback":
            nodes = [node for node in nodes if results[node.name].cause is None]
    return results


_SEVERITY = (
    GuardVerdict.UNCHANGED,
    GuardVerdict.CONFIRMED,
    GuardVerdict.ROLLED_BACK,
    GuardVerdict.FAILED,
    GuardVerdict.LOCKED_OUT,
)


def _combine(first: GuardResult, second: GuardResult) -> GuardResult:
    """Return the worse of a node's results for two changes."""
    worse = max(first, second, key=lambda result: _SEVERITY.index(result.status))
    backups = ", ".join(result.backup for result in (first, second) if result.backup)
    if first.status is GuardVerdict.ROLLED_BACK and second.status is GuardVerdict.FAILED:
        worse = replace(worse, error=f"only a part of the run is rolled back: {worse.error}")
    return replace(worse, backup=backups)


def _unconfirmed_outcome(result: GuardResult) -> PlaybookOutcome:
    reason = f": {result.error}" if result.error else ""
    match result.status:
        case GuardVerdict.ROLLED_BACK:
            return PlaybookOutcome(
                result.node,
                PlaybookStatus.ROLLED_BACK,
                error=f"not confirmed in time, so the change was rolled back{reason}",
                cause=result.cause,
            )
        case GuardVerdict.LOCKED_OUT:
            text = f"unreachable since the change{reason}"
            return PlaybookOutcome(
                result.node, PlaybookStatus.LOCKED_OUT, error=text, layer=result.layer, cause=result.cause
            )
        case _:
            text = f"cannot confirm{reason}; the node will roll back automatically"
            return PlaybookOutcome(result.node, PlaybookStatus.FAILED, error=text, cause=result.cause)


def _add_rollback_result(failed: PlaybookOutcome, result: GuardResult) -> PlaybookOutcome:
    """Add the result of the rollback to the outcome of a failed node."""
    match result.status:
        case GuardVerdict.ROLLED_BACK:
            return replace(
                failed, status=PlaybookStatus.ROLLED_BACK, error=f"{failed.error}; the change was rolled back"
            )
        case GuardVerdict.LOCKED_OUT:
            return replace(
                failed,
                status=PlaybookStatus.LOCKED_OUT,
                error=f"unreachable since the change: {result.error}",
                layer=result.layer,
                cause=result.cause,
            )
        case GuardVerdict.FAILED:
            return replace(failed, error=f"{failed.error}; cannot roll back: {result.error}")
        case _:
            return failed
