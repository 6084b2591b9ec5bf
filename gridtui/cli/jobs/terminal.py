"""Give the user's terminal to a command inside a running job. `job shell` and `run --tty` use this.

The system's ssh provides the terminal, and its remote end joins the job. A session is one such run of ssh. It owns the
job if the job exists only for it, and is otherwise a visitor. `kept.py` has the shells that outlive their sessions.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import sys
import termios
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from ...errors import GridtuiError, SshError, UsageError
from ...jobs.model import AttemptKey, JobId, JobState, StartRequest, get_keep, uses_terminal
from ...jobs.shells import HEARTBEAT_INTERVAL, ShellRecord
from ...model import Node, clean
from ...model.engines import features_of
from .. import exits, output

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...ssh import Pool

EXIT_TIMEOUT = 3.0
"""Seconds to wait for the job to end after its shell, or the reverse."""
SSH_FAILED = 255
"""The exit status of ssh if it has lost its connection, or has not got one."""


def find_request(fleet: FleetCore, id: JobId, verb: str = "shell") -> StartRequest | None:
    """Return the request with which a job's current attempt was started. It has the node, folder and variables.

    Returns None if the job is on no node. Raises UsageError if the fleet lacks that node; the hint then names
    `gridtui job VERB`.
    """
    job = fleet.jobs.show(id).job
    # The job may belong to another inventory. This finds its queue.
    queue = fleet.job_system.ownership.require_reach(id.number, verb=verb, nodes=[job.node])
    requests = queue.dispatch.start_requests([AttemptKey(queue.id, id, job.attempt)])
    return requests[0] if requests else None


def find_running_request(fleet: FleetCore, id: JobId, verb: str) -> StartRequest:
    """Like `find_request`, for a job that the user wants to visit. Raises UsageError if that is not possible."""
    job = fleet.jobs.show(id).job
    if job.state is JobState.FROZEN:
        raise UsageError(f"cannot enter job {id}: it is frozen", hint=_format_release_hint(id))
    hint = "gridtui run --tty -- bash"
    if job.state is not JobState.RUNNING:
        raise UsageError(f"cannot enter job {id}: it is {job.state}", hint=hint)
    if not features_of(job.engine).has_terminals:
        raise UsageError(f"cannot enter job {id}: its engine is {job.engine}", hint=hint)
    request = find_request(fleet, id, verb)
    if request is None:
        raise UsageError(f"cannot enter job {id}: it has ended")
    return request


def describe_frozen(id: JobId) -> str:
    """Say why a terminal or an editor gets no answer from a job, and what to do."""
    return f"job {id} is frozen; {_format_release_hint(id)}"


def _format_release_hint(id: JobId) -> str:
    # A job with --idle is also frozen while the node's owner is back.
    return f"if you have held it, run `gridtui job release {id}`"


async def enter_job(fleet: FleetCore, request: StartRequest, command: str, job_end: asyncio.Task[Any] | None) -> int:
    """Run a command in a running job, or a shell if `command` is empty, and return its exit status.

    `job_end` is a task that waits for the job. If it is given, the session owns the job, and each ends with the other.
    """
    from ...ssh import system

    is_owner = job_end is not None
    async with fleet.access.hold_connections() as pool:
        login, remote_command = await _prepare_session(fleet, pool, request, command, is_owner)
        argv = await asyncio.to_thread(system.session_argv, login, fleet.settings.ssh, remote_command)
        await asyncio.to_thread(fleet.audit.add_shell, login.name, "inside a job")  # writes the audit log

        for number in (signal.SIGINT, signal.SIGQUIT):
            asyncio.get_running_loop().add_signal_handler(number, lambda: None)  # these signals are meant for ssh
        with postpone_messages(fleet):
            shell = asyncio.create_task(run_in_foreground(argv))
            heartbeats = None
            # Without heartbeats, a job ends that the session owns, and a kept shell counts as detached.
            if is_owner or get_keep(request.spec):
                heartbeats = asyncio.create_task(send_heartbeats(pool, login, request))
            await _await_session(shell, job_end, heartbeats)

    status = exits.FAILED if shell.cancelled() else shell.result()
    if is_owner and status == SSH_FAILED:
        output.note(f"if the connection was lost, job {request.key.id} ends now; with --keep 8h, a shell outlives it")
    return status


async def _await_session(
    shell: asyncio.Task[int], job_end: asyncio.Task[Any] | None, heartbeats: asyncio.Task[None] | None
) -> None:
    """Wait until the shell exits, and stop the heartbeats. If the job ends first, end the shell after a moment."""
    endings = {shell, job_end} if job_end else {shell}
    try:
        await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait({shell}, timeout=EXIT_TIMEOUT)
    finally:
        if heartbeats:
            heartbeats.cancel()
        shell.cancel()
        await asyncio.wait({shell})


@contextlib.contextmanager
def postpone_messages(fleet: FleetCore) -> Iterator[None]:
    """Keep the screen free for the shell: print the jobs' warnings only after the block, and drop other notes."""
    messages: list[str] = []
    on_warning = fleet.jobs.on_warning
    note = fleet.access.note
    fleet.jobs.on_warning = messages.append
    fleet.access.note = None
    try:
        yield
    finally:
        fleet.jobs.on_warning = on_warning
        fleet.access.note = note
        for text in messages:
            output.note(clean(text))


async def _prepare_session(
    fleet: FleetCore, pool: Pool, request: StartRequest, command: str, is_owner: bool
) -> tuple[Node, str]:
    """Return the login that runs a job, and the command with which ssh enters the job there. Raises GridtuiError.

    `request` describes the job's current run. `is_owner` says whether the session owns the job: either a placeholder,
    or a job of `gridtui run --tty` (`uses_terminal`). This connects to the node, so that a passphrase is asked for
    before the shell starts.
    """
    from ...jobs.runner import sessions
    from ...jobs.runner.command import INTERACTIVE_SHELL, build_session_script

    key = request.key
    login = await find_login(fleet, pool, request)
    connection = await pool.connect(login)
    is_placeholder = is_owner and not uses_terminal(request.spec)
    if is_placeholder:
        output.note(clean(f"job {key.id} on {request.node}: resources are reserved until the shell exits"))
        return login, sessions.build_enter_command(key, command)

    # In any other job, the session needs the job's folder and variables. Build a script that sets them up, and then
    # runs the command. Only the owner gets the job's secrets.
    session_script = build_session_script(request, command or INTERACTIVE_SHELL, has_secrets=is_owner)

    # `store_command` saves that script on the node now. ssh runs it later, with `enter_command`.
    session_name = secrets.token_hex(4)
    store_command, enter_command = sessions.build_session_commands(key, session_name, is_owner)
    storing = await connection.run(store_command, input=os.fsencode(session_script))
    if storing.exit_status == sessions.CANNOT_STORE:
        problem = clean(f"cannot enter job {key.id}: cannot write to its directory on {request.node}")
        raise GridtuiError(problem, hint="if that disk is full, free space with plain ssh or gridtui exec")
    if storing.exit_status:  # the job has ended
        if is_owner:
            return login, "exit 1"  # the session just fails; the caller then reports why the job has ended
        raise UsageError(f"cannot enter job {key.id}: it has ended")

    if not is_owner:
        output.note(clean(f"in {describe_place(request)}; it goes on when the shell exits"))
    return login, enter_command


def describe_place(request: StartRequest) -> str:
    """Say where a terminal or an editor lands that enters a running job, as in `job 12 on gpu1`."""
    sandbox = f", outside its sandbox {request.level.word}" if request.level else ""  # the level 0 is no sandbox
    return f"job {request.key.id} on {request.node}{sandbox}"


async def find_login(fleet: FleetCore, pool: Pool, request: StartRequest) -> Node:
    """Return the job's node, with the user that runs the job there. Raises UsageError."""
    from ...jobs.engines.channels import JobLogins

    async def get_pool() -> Pool:  # `JobLogins` takes a function that supplies the pool
        return pool

    if request.node not in fleet.nodes:
        raise UsageError(f"cannot enter job {request.key.id}: {clean(request.node)} is not in the inventory")
    return await JobLogins(get_pool, fleet.settings.ssh).find(fleet.nodes[request.node], request.key)


async def send_heartbeats(
    pool: Pool, login: Node, request: StartRequest, on_answer: Callable[[], None] = lambda: None
) -> None:
    """Tell the job again and again that its session is alive, until cancelled. `on_answer` follows each success."""
    from ...jobs.runner import sessions

    command = sessions.build_heartbeat_command(request.key)
    record = ShellRecord(request.key)
    with record.connect() if get_keep(request.spec) else contextlib.nullcontext():
        while True:
            with contextlib.suppress(SshError):
                connection = await pool.connect(login)
                await connection.run(command, timeout=HEARTBEAT_INTERVAL)
                record.touch()
                on_answer()
            await asyncio.sleep(HEARTBEAT_INTERVAL)


async def run_in_foreground(argv: Sequence[str]) -> int:
    """Give a program the terminal, restore the terminal afterwards, and return the status as in `$?`."""
    terminal = sys.stdin.fileno()
    modes = termios.tcgetattr(terminal)
    foreground_group = os.tcgetpgrp(terminal)
    process = await asyncio.create_subprocess_exec(*argv)
    try:
        status = await process.wait()
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
        _restore_terminal(terminal, modes, foreground_group)

    if status < 0:  # asyncio reports a signal as its negative number
        return 128 + abs(status)
    return status


def _restore_terminal(terminal: int, modes: list[Any], group: int) -> None:
    """Restore a terminal's modes and its foreground process group. A shell that was killed has restored neither."""
    # This process may be in the background now, where these calls would raise SIGTTOU (tcsetpgrp(3)).
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
    with contextlib.suppress(OSError, termios.error):  # the terminal may be closed
        os.tcsetpgrp(terminal, group)
        termios.tcsetattr(terminal, termios.TCSADRAIN, modes)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTTOU})
