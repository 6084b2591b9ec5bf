"""The controller's side of automatic rollback: confirm, roll back and query guarded changes.

The "guard" is a script on the node (`playbooks/roles/guard`, docs/reference/playbooks.md). A playbook that could lock
us out "arms" it before it makes a change. Unless that change is confirmed within the "window", the guard rolls it back
without the controller. To "settle" a change is to see it through to either end. Each change has an id, which parameters
call `run` or `change`.

Every call here opens a new connection, because only a new login proves that the node is still reachable.

The `verb` is the guard's command, `confirm` or `rollback`. A "layer" is the step at which a connection has failed, such
as `tcp` or `login`.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path

from .._base.causes import get_default_cause, parse_cause
from .._base.compat import renamed_members
from .._base.scripts import read_stripped_script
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
_MIN_DELAY_AFTER_REFUSAL = 5.0
"""Seconds before a refused login is tried again, at least."""
_MAX_REPLY_BYTES = 256 << 10

# Exit statuses of the guard.
_ALREADY_DECIDED = 3
"""The change has already been decided the other way."""
_UNKNOWN_CHANGE = 4
_BUSY = 75
"""Another change holds the guard's lock."""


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


_SETTLED = (GuardVerdict.CONFIRMED, GuardVerdict.UNCHANGED)
"""The verdicts after which a run goes on."""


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
    """The kind of failure, or None if the node is in the wanted state.

    `ROLLED_BACK` has a cause only if the change was to be confirmed.
    """
    backup: str = field(default="", kw_only=True)
    """The directory on the node in which a rollback has saved edited files, or ""."""

    def __post_init__(self) -> None:
        if self.cause is None and self.status is not GuardVerdict.ROLLED_BACK:
            object.__setattr__(self, "cause", get_default_cause(self.status))


class ChangeState(StrEnum):
    """The state of a change, as the guard on the node reports it."""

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

    Call it at the end of the run that made the change. `window` is the longest time until the rollback, in seconds. A
    node that is unreachable for `window + margin` is `LOCKED_OUT`. Never raises for a single node.
    """
    return await _run_on_nodes(nodes, "confirm", run, window + margin, access, on_progress, repeat_rollback=True)


async def confirm(
    nodes: Sequence[Node],
    run: str,
    access: GuardAccess,
    *,
    on_progress: PlaybookCallback | None = None,
    margin: float = MARGIN,
) -> dict[str, GuardResult]:
    """Confirm a change that is still armed, when the remaining window is unknown.

    An unreachable node is retried for `margin` seconds, and is then `LOCKED_OUT`.
    """
    return await _run_on_nodes(nodes, "confirm", run, margin, access, on_progress, repeat_rollback=False)


async def rollback(
    nodes: Sequence[Node],
    run: str,
    access: GuardAccess,
    *,
    on_progress: PlaybookCallback | None = None,
    margin: float = MARGIN,
) -> dict[str, GuardResult]:
    """Roll back an armed or confirmed change, and test that a new login still works.

    A node's result is `FAILED` if the node has changed too much since. It is `LOCKED_OUT` if the node is unreachable
    for `margin` seconds, or if the new login fails.
    """
    results = await _run_on_nodes(nodes, "rollback", run, margin, access, on_progress, repeat_rollback=False)

    restored = [node for node in nodes if results[node.name].status is GuardVerdict.ROLLED_BACK]
    for failure in await _find_failed_logins(restored, access):
        locked_out = GuardResult(
            failure.node,
            GuardVerdict.LOCKED_OUT,
            error=f"rolled back, but a new login fails: {failure.error}",
            layer=failure.layer,
            cause=failure.cause,
            backup=results[failure.node].backup,
        )
        _report(locked_out, "rollback", on_progress)
        results[failure.node] = locked_out
    return results


async def _find_failed_logins(nodes: Sequence[Node], access: GuardAccess) -> list[GuardStatus]:
    """Try a new login to each node, twice if needed. Return the replies of the nodes that stay unreachable."""

    async def try_login(node: Node, pool: Pool) -> GuardStatus:
        reply = await _read_status(node, pool, access)
        if not reply.layer:  # only a failed connection has a layer
            return reply
        await asyncio.sleep(_RETRY_DELAYS[-1])  # sshd may still be restarting
        pool.forget(node)  # or the pool would remember the failure, and not try at once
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
    """Create a separate pool, because the shared one may hold connections from before the change.

    It accepts no new host keys. With `fresh`, it does not use an existing SSH master connection either.
    """
    return Pool(replace(access.ssh, host_keys="strict"), access.ask, fresh=fresh)


async def _run_on_nodes(
    nodes: Sequence[Node],
    verb: str,
    run: str,
    seconds: float,
    access: GuardAccess,
    on_progress: PlaybookCallback | None,
    *,
    repeat_rollback: bool,
) -> dict[str, GuardResult]:
    """Run `guard confirm` or `guard rollback` (`verb`) on all nodes at once, and return the results by node.

    Each node is retried for up to `seconds`.

    With `repeat_rollback`, a node that has already rolled back does so once more. That is right at the end of a run,
    which may have written files after the rollback. At any later time, it would take back people's edits.
    """
    # A confirmation must prove that a new login works. A rollback may use any connection that is still open.
    async with _create_pool(access, fresh=verb == "confirm") as pool:
        results = await asyncio.gather(
            *(
                _run_with_retries(node, verb, run, seconds, pool, access, on_progress, repeat_rollback=repeat_rollback)
                for node in nodes
            )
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
    repeat_rollback: bool,
) -> GuardResult:
    """Confirm or roll back on one node, and report the result. The parameters are those of `_run_on_nodes`.

    While the node is unreachable or its guard is busy, retry for up to `seconds`.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + seconds
    retries = 0
    while True:
        # After a failed attempt, `result` is what we report if no later attempt does better.
        error: SshError | None = None
        try:
            reply = await _confirm_or_roll_back_once(node, verb, run, pool, access, repeat_rollback=repeat_rollback)
        except SshError as failure:
            error = failure
            result = GuardResult(node.name, GuardVerdict.LOCKED_OUT, str(error), error.layer, cause=error.cause)
        else:
            if reply.exit_status != _BUSY:
                result = _parse_reply(node.name, reply, verb)
                break
            result = GuardResult(node.name, GuardVerdict.FAILED, _last_error(reply))

        seconds_left = deadline - clock()
        if seconds_left <= 0:
            break
        if error and retries == 0 and on_progress:  # tell the user only once
            on_progress(PlaybookNotice(f"cannot open a new login: {error}", node.name, alarm=True))
        await asyncio.sleep(_choose_retry_delay(retries, error, seconds_left))
        retries += 1
        pool.forget(node)  # or the pool would remember the failure, and not try at once

    _report(result, verb, on_progress)
    return result


async def _confirm_or_roll_back_once(
    node: Node, verb: str, run: str, pool: Pool, access: GuardAccess, *, repeat_rollback: bool
) -> Completed:
    """Run `guard VERB RUN` and return its reply. Raises SshError.

    With `repeat_rollback`, a node that has already rolled back does so once more: `guard rollback RUN again`.
    """
    if repeat_rollback and verb == "rollback":
        # One call is enough: with `again`, the guard rolls back whether or not it has done so before.
        return await _run_guard(node, ("rollback", run, "again"), pool, access)

    reply = await _run_guard(node, (verb, run), pool, access)
    if repeat_rollback and reply.exit_status == _ALREADY_DECIDED:  # too late to confirm: the node has rolled back
        await _run_guard(node, ("rollback", run, "again"), pool, access)
    return reply  # the reply to `verb`, and never that to the repeated rollback


def _choose_retry_delay(retries: int, error: SshError | None, seconds_left: float) -> float:
    """Return the seconds until the next attempt. `error` is why the last login failed, or None if it worked."""
    index = min(retries, len(_RETRY_DELAYS) - 1)
    delay = _RETRY_DELAYS[index]
    is_login_refused = isinstance(error, LoginError) and not error.retry
    if is_login_refused:
        # A refused login stays refused until the rollback, and sshd penalises retries (PerSourcePenalties).
        until_rollback = seconds_left - MARGIN  # the attempts end `MARGIN` after the rollback is due
        delay = max(delay, until_rollback, _MIN_DELAY_AFTER_REFUSAL)
    return min(delay, seconds_left)


async def _run_guard(node: Node, arguments: Sequence[str], pool: Pool, access: GuardAccess) -> Completed:
    """Run the guard as root with these arguments. Raises SshError.

    The connection is closed afterwards, so that the next call has to log in again.
    """
    connection = await pool.connect(node)
    password = choose_password(node, access.password)
    try:
        return await connection.run(
            _build_command(arguments, has_password=password is not None),
            input=b"" if password is None else password.encode() + b"\n",
            timeout=COMMAND_TIMEOUT,
            limit=_MAX_REPLY_BYTES,
        )
    finally:
        with contextlib.suppress(SshError):
            await connection.close()


def _build_command(arguments: Sequence[str], *, has_password: bool) -> str:
    """Return the command that runs the guard as root, through guard.sh. It works in any login shell.

    `has_password` tells that script that the sudo password follows on standard input.
    """
    variables = f"guard_path={GUARD}\nhas_password={int(has_password)}\n"
    script = variables + read_stripped_script(Path(__file__).with_suffix(".sh"))
    # csh rejects a line break in quotes, so join the lines. A semicolon separates commands, but must not follow `then`.
    lines = [line if line.endswith(" then") else line + ";" for line in script.splitlines()]
    one_line = " ".join(lines)
    script_name = "guard"  # `sh -c` takes the word after the script as $0, and only the following ones as arguments
    return quote("/bin/sh", "-c", one_line, script_name, *arguments)


_MISSING = re.compile(rb"(?:not found|No such file)", re.IGNORECASE)


def _is_guard_missing(reply: Completed) -> bool:
    """Whether the guard is not installed, which means that nothing was ever armed."""
    if reply.exit_status not in (1, 127):  # what sudo and the shell return for a missing program
        return False
    return GUARD.encode() in reply.stderr and bool(_MISSING.search(reply.stderr))


def _parse_reply(node: str, reply: Completed, verb: str) -> GuardResult:
    """Convert the reply of `guard confirm` or `guard rollback` (`verb`) to a result."""
    if reply.exit_status == 0:
        verdict = GuardVerdict.CONFIRMED if verb == "confirm" else GuardVerdict.ROLLED_BACK
        # A rollback prints `saved DIRECTORY` if it has backed up files that someone had edited.
        saved = re.search(rb"^saved (.+)", reply.stdout, re.MULTILINE)
        backup = clean(saved[1], 300) if saved else ""
        return GuardResult(node, verdict, backup=backup)
    if reply.exit_status == _ALREADY_DECIDED:
        # The node has rolled back already. That is a failure only if we wanted to confirm.
        cause = Cause.FAILED if verb == "confirm" else None
        return GuardResult(node, GuardVerdict.ROLLED_BACK, _last_error(reply), cause=cause)
    if reply.exit_status == _UNKNOWN_CHANGE or _is_guard_missing(reply):
        return GuardResult(node, GuardVerdict.UNCHANGED)
    return GuardResult(node, GuardVerdict.FAILED, _last_error(reply), cause=_parse_cause(reply))


def _parse_cause(reply: Completed) -> Cause:
    return parse_cause(reply.stderr.decode("utf-8", "replace")) or Cause.FAILED


def _last_error(reply: Completed) -> str:
    """Return the last line of a reply's error output, or its exit status if there is none."""
    lines = [line for line in reply.stderr.decode("utf-8", "replace").splitlines() if line.strip()]
    return clean(lines[-1], 300) if lines else f"the guard exited with status {reply.exit_status}"


def _report(result: GuardResult, verb: str, on_progress: PlaybookCallback | None) -> None:
    """Tell `on_progress` the result of `confirm` or `rollback` (`verb`): a notice, and the guard's new state."""
    if not on_progress or result.status is GuardVerdict.UNCHANGED:
        return
    on_progress(_build_notice(result, verb))
    if result.status is not GuardVerdict.FAILED:  # a failed command leaves the state unchanged
        on_progress(GuardChanged(result.node, GuardState(result.status.value)))


def _build_notice(result: GuardResult, verb: str) -> PlaybookNotice:
    """Describe a result. It is an alarm unless it is what `verb` has asked for."""
    match result.status:
        case GuardVerdict.CONFIRMED:
            return PlaybookNotice("confirmed the change over a new login", result.node)
        case GuardVerdict.ROLLED_BACK if verb == "confirm":
            return PlaybookNotice("rolled back the change automatically", result.node, alarm=True)
        case GuardVerdict.ROLLED_BACK:
            return PlaybookNotice("rolled back the change", result.node)
        case GuardVerdict.LOCKED_OUT:
            return PlaybookNotice(f"unreachable: {result.error}", result.node, alarm=True)
        case _:  # FAILED
            return PlaybookNotice(f"guard {verb} failed: {result.error}", result.node, alarm=True)


async def _read_status(node: Node, pool: Pool, access: GuardAccess) -> GuardStatus:
    """Run `guard status` on one node. An error is returned in the status, not raised."""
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
"""A line of `guard status`, such as `20260131T154500-9f3a firewall armed 1769874300 42`. Only `armed` has time left."""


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
    """Return the results that must stop the next batch: all but the confirmed and the unchanged ones."""
    return tuple(result for result in results.values() if result.status not in _SETTLED)


# The names of tasks in `playbooks/roles/guard/tasks`.
_ARM_TASK = "Arm the guard"
_ROLLBACK_TASKS = ("Roll back the change", "Take the change back now")
"""Users' copies of the role may have the second, older name."""
_POLL_INTERVAL = 2.0
"""Seconds between checks for a manual confirmation."""


def detect_guard_change(progress: PlaybookEvent, window: float) -> GuardChanged | None:
    """Return the state change that a task of the role `guard` implies, if any.

    A guard that has just been armed has the whole `window` left, in seconds.
    """
    if isinstance(progress, TaskResult) and progress.role == "guard":
        if progress.task == _ARM_TASK and progress.state in (TaskState.OK, TaskState.CHANGED):
            return GuardChanged(progress.node, GuardState.ARMED, left=window)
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

    `nodes` has all nodes by name. Returns the outcomes of the failed and the unconfirmed nodes. Never raises for a
    single node.
    """
    failed_nodes = [nodes[name] for name in failed]
    confirmations, rollbacks = await asyncio.gather(
        settle(succeeded, change, window, access, on_progress=on_progress),
        _run_on_nodes(failed_nodes, "rollback", change, window + MARGIN, access, on_progress, repeat_rollback=True),
    )

    outcomes = {result.node: _unconfirmed_outcome(result) for result in unsettled(confirmations)}
    for name, result in rollbacks.items():
        outcomes[name] = _add_rollback_result(failed[name], result)
    return outcomes


async def wait_for_confirmation(
    succeeded: Sequence[Node], change: str, window: float, access: GuardAccess, on_progress: PlaybookCallback
) -> dict[str, PlaybookOutcome]:
    """Wait until the user has confirmed the change on each node, or the node has rolled back.

    The user confirms with a separate command, so this polls the nodes. Return the outcomes of the unconfirmed ones.
    """
    clock = asyncio.get_running_loop().time
    deadline = clock() + window + MARGIN
    pending = {node.name: node for node in succeeded}
    outcomes: dict[str, PlaybookOutcome] = {}
    on_progress(PlaybookNotice(f"waiting up to {window:g} s for `gridtui playbook confirm {change}`"))

    while pending:
        replies = await status(list(pending.values()), access)
        for name, reply in replies.items():
            result = _judge_status(reply, change, is_overdue=clock() > deadline)
            if result is None:  # still undecided
                continue
            del pending[name]
            if result.status is not GuardVerdict.CONFIRMED:
                outcomes[name] = _unconfirmed_outcome(result)
        if pending:
            await asyncio.sleep(_POLL_INTERVAL)
    return outcomes


def _judge_status(reply: GuardStatus, change: str, *, is_overdue: bool) -> GuardResult | None:
    """Return how a change has ended according to a node's status, or None if we have to wait longer.

    `is_overdue` means that the node should have rolled back by now. A change that the node does not know needs no
    confirmation, and counts as confirmed.
    """
    if reply.error:
        if is_overdue:
            return GuardResult(reply.node, GuardVerdict.LOCKED_OUT, reply.error, reply.layer, cause=reply.cause)
        return None

    states = [entry.state for entry in reply.changes if entry.run == change]
    state = states[0] if states else None
    if state in (ChangeState.ROLLED_BACK, ChangeState.ROLLING_BACK):
        return GuardResult(reply.node, GuardVerdict.ROLLED_BACK, "no confirmation received")
    if state is not ChangeState.ARMED:
        return GuardResult(reply.node, GuardVerdict.CONFIRMED)
    if is_overdue:
        return GuardResult(reply.node, GuardVerdict.FAILED, "the rollback is overdue")
    return None


async def confirm_or_roll_back(
    verb: str, nodes: Sequence[Node], changes: Sequence[str], access: GuardAccess, on_progress: PlaybookCallback | None
) -> dict[str, GuardResult]:
    """Confirm or roll back all changes of a stored run, and return each node's worst result.

    `verb` is `confirm` or `rollback`. A rollback begins with the newest change. A node on which it fails keeps the
    earlier changes, because the later one may depend on them.
    """
    action = confirm if verb == "confirm" else rollback
    results: dict[str, GuardResult] = {}
    if verb == "rollback":
        changes = list(reversed(changes))

    for change in changes:
        new_results = await action(nodes, change, access, on_progress=on_progress)
        for name, result in new_results.items():
            results[name] = _combine(results[name], result) if name in results else result
        if verb == "rollback":
            # Go on only where nothing has failed so far. Only a failure has a cause.
            nodes = [node for node in nodes if results[node.name].cause is None]
    return results


_SEVERITY = (
    GuardVerdict.UNCHANGED,
    GuardVerdict.CONFIRMED,
    GuardVerdict.ROLLED_BACK,
    GuardVerdict.FAILED,
    GuardVerdict.LOCKED_OUT,
)
"""The verdicts, from the best to the worst."""


def _combine(first: GuardResult, second: GuardResult) -> GuardResult:
    """Return the worse of a node's results for two changes, with the backup directories of both.

    `first` is the result of the change that was handled first.
    """
    worse = max(first, second, key=lambda result: _SEVERITY.index(result.status))
    backups = ", ".join(result.backup for result in (first, second) if result.backup)
    if first.status is GuardVerdict.ROLLED_BACK and second.status is GuardVerdict.FAILED:
        worse = replace(worse, error=f"only a part of the run is rolled back: {worse.error}")
    return replace(worse, backup=backups)


def _unconfirmed_outcome(result: GuardResult) -> PlaybookOutcome:
    """Return the outcome of a node whose playbook succeeded, but whose change was not confirmed."""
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
        case _:  # FAILED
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
        case _:  # there was nothing to roll back
            return failed
