"""`gridtui job shell`: an interactive shell with reserved resources, or in a running job.

A placeholder job holds the reservation. The system's ssh provides the terminal, and its remote end joins that job.
A session is one such run of ssh. It owns the job if the job exists only for it, and is otherwise a visitor.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
import signal
import sys
import termios
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import SshError, UsageError
from ...jobs.model import ENDED, AttemptKey, Job, JobId, JobState, SandboxLevel, StartRequest, uses_terminal
from ...jobs.spec.fields import FIELDS
from ...jobs.spec.submission import Submission, build_submission
from ...model import Node, clean
from ...model.engines import features_of
from .. import exits, output
from ..base import CliContext, run, run_and_close, subcommand
from . import formats
from .submit import SubmitCommand, add_field_options, resolve_sbatch_options
from .wait import JobWaitBoard

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.queue import SubmissionProgress
    from ...ssh import Pool

_OPTIONS = ("name", "where", "cpus", "memory", "gpus", "gpu-id", "gpu-memory", "disk", "wall", "priority", "engine")
"""The options of `job submit` that this command also has."""
_OWN_SHELLS = {
    "slurm": "`srun --pty bash` on a login node",
    "htcondor": "`condor_submit -interactive` on a submit node",
    "kubernetes": "`kubectl run shell -it --rm --image=IMAGE`",
}
"""How to get a shell from each scheduler without gridtui."""
_JOB_ID = r"[0-9]+(\.[0-9]+)?"
"""Matches `12` and `12.7`."""
_HEARTBEAT_INTERVAL = 5.0
"""Seconds. The job ends after 30 to 60 seconds without a heartbeat."""
_EXIT_TIMEOUT = 3.0
"""Seconds to wait for the job to end after its shell, or the reverse."""


class JobShellCommand(SubmitCommand):
    """A command that accepts Slurm and PBS options like `submit`, but no script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        translated = self.translate_options(ctx, args)
        return click.Command.parse_args(self, ctx, translated)  # skips `SubmitCommand`, which would look for a script


@subcommand(
    "shell", short_help="Open a shell with reserved resources, or in a running job.", kind=JobShellCommand, changes=True
)
@add_field_options({key: FIELDS[key] for key in _OPTIONS})
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="[ID] [-- COMMAND...]")
def shell_command(context: CliContext, words: Sequence[str], **values: Any) -> int:
    """Open a shell on a node, or run COMMAND there in this terminal. Waits until a node has the requested resources.

    This is your login shell, in your home directory. CPUs, memory and GPUs stay reserved until it exits, and all its
    processes are terminated then.

    With ID, enter that running job instead: its folder, variables and GPUs. The job goes on when the shell exits.

    Exit status: that of the shell, or 130 if interrupted while waiting.
    """
    from ..targets import reject_misplaced, warn_of_split_script

    has_id = bool(words and re.fullmatch(_JOB_ID, words[0]))
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        hint = "" if has_id else "use gridtui job submit --wait -- COMMAND"
        raise UsageError("a shell needs a terminal", hint=hint)
    fleet = context.prompting_fleet()

    if has_id:
        if any(values.values()):
            raise UsageError("cannot combine options with a job's ID: the shell shares that job's resources")
        id_text, *command_words = words
        if command_words and command_words[0] == "--":
            del command_words[0]
        warn_of_split_script(command_words)
        return run_and_close(fleet, _visit_job(fleet, JobId.parse(id_text), " ".join(command_words)))

    # This raises UsageError for `job shell top -w web1`, in which `-w web1` would be passed to `top`.
    reject_misplaced(context, fleet, words)
    warn_of_split_script(words)
    placeholder = _build_placeholder(fleet, values)
    return run(_run_session(fleet, placeholder, " ".join(words)))


shell_command.allow_interspersed_args = False
"""Options after the first word of COMMAND belong to COMMAND."""


def _build_placeholder(fleet: FleetCore, values: dict[str, Any]) -> Submission:
    """Build the job that reserves the resources in `values`. Raises UsageError if its engine has no terminals."""
    from ...jobs.runner.installer import SHELL_JOB

    no_sandbox = (SandboxLevel.PLAIN, SandboxLevel.PLAIN)  # the weakest and the strongest level
    values = values | {"name": values["name"] or "shell", "sandbox": no_sandbox}
    unresolved = build_submission(command=SHELL_JOB, values=values, folder=Path.cwd())
    (submission,) = resolve_sbatch_options(fleet, [unresolved])  # applies any options that were given in Slurm's style

    engine = fleet.jobs.engine_for(submission.spec)
    if not features_of(engine).has_terminals:
        hint = f"use --engine ssh on nodes outside {engine}"
        if engine in _OWN_SHELLS:
            hint = f"run {_OWN_SHELLS[engine]}, or {hint}"
        raise UsageError(f"shells need the engine `ssh`, not {engine}", hint=hint)

    spec = replace(submission.spec, engine=engine)  # name it, because the dispatcher may have another default
    return replace(submission, spec=spec)


async def _run_session(fleet: FleetCore, submission: Submission, command: str) -> int:
    """Submit the placeholder job, run the command or a shell in it, and end it. Return the command's exit status."""
    jobs = fleet.jobs
    board = JobWaitBoard()
    is_running = asyncio.Event()

    def on_progress(submissions: Sequence[SubmissionProgress]) -> None:
        board.on_progress(submissions)
        if submissions[0].counts.get(JobState.RUNNING):
            is_running.set()

    # The terminal may be closed while the job is queued. Treat that like SIGTERM, so that the job is cancelled.
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, signal.raise_signal, signal.SIGTERM)
    numbers = await jobs.submit_all([submission])
    id = JobId(numbers[0])

    # Wait until the job starts or ends. Meanwhile, `board` shows the progress.
    job_end = asyncio.create_task(jobs.wait([id], on_progress))
    drawing = asyncio.create_task(board.tick())
    job_start = asyncio.create_task(is_running.wait())

    status = exits.FAILED
    try:
        await asyncio.wait({job_end, job_start}, return_when=asyncio.FIRST_COMPLETED)
        drawing.cancel()
        board.clear()
        if job_start.done():
            status = await enter_job(fleet, id, command, job_end)
            await asyncio.wait({job_end}, timeout=_EXIT_TIMEOUT)  # the job should end by itself after its shell
        else:  # the job has ended without running, or the waiting has failed
            await job_end  # raises the error of the wait, if it had one
    finally:
        drawing.cancel()  # it still runs if the first wait was interrupted
        board.clear()
        job = await _end_placeholder(fleet, id, job_end)
        await fleet.close()

    if job.state not in ENDED:
        output.note(clean(f"job {id} will end within a minute, when {job.node} detects that the shell has exited"))
    elif job.state is not JobState.SUCCEEDED:
        reason = formats.format_reason(job) or job.state
        output.note(clean(f"job {id}: {reason}"))
    return status


async def _end_placeholder(fleet: FleetCore, id: JobId, job_end: asyncio.Task[Any]) -> Job:
    """Cancel the job unless it has ended, wait a moment for that, and return it. `job_end` waits for its end."""
    jobs = fleet.jobs
    if jobs.show(id).job.state not in ENDED:
        await jobs.when_unlocked(lambda: jobs.cancel([id]))  # waits if another process has locked the queue
        await asyncio.wait({job_end}, timeout=_EXIT_TIMEOUT)
    job = jobs.show(id).job
    job_end.cancel()
    return job


async def _visit_job(fleet: FleetCore, id: JobId, command: str) -> int:
    """Run a command or a shell in a job that goes on afterwards. Return its exit status. Raises UsageError."""
    job = fleet.jobs.show(id).job
    hint = "gridtui run --tty -- bash"
    if job.state is not JobState.RUNNING:
        raise UsageError(f"cannot enter job {id}: it is {job.state}", hint=hint)
    if not features_of(job.engine).has_terminals:
        raise UsageError(f"cannot enter job {id}: its engine is {job.engine}", hint=hint)
    return await enter_job(fleet, id, command, job_end=None)


async def enter_job(fleet: FleetCore, id: JobId, command: str, job_end: asyncio.Task[Any] | None) -> int:
    """Run a command in a running job, or a shell if `command` is empty, and return its exit status.

    `job_end` is a task that waits for the job. If it is given, the session owns the job, and each ends with the other.
    """
    from ...jobs.runner import installer
    from ...ssh import system

    job = fleet.jobs.show(id).job
    # The job may belong to another inventory. This finds its queue, or raises UsageError if our fleet lacks its node.
    queue = fleet.job_system.ownership.require_reach(id.number, verb="shell", nodes=[job.node])
    # The request with which the job's current run (its attempt) was started has its node, folder and variables.
    attempt_key = AttemptKey(queue.id, id, job.attempt)
    (request,) = queue.dispatch.start_requests([attempt_key])

    async with fleet.access.hold_connections() as pool:
        login, remote_command = await _prepare_session(fleet, pool, request, command, is_owner=job_end is not None)
        argv = await asyncio.to_thread(system.session_argv, login, fleet.settings.ssh, remote_command)
        await asyncio.to_thread(fleet.audit.add_shell, login.name, "inside a job")  # writes the audit log

        with _postpone_messages(fleet) as messages:
            shell = asyncio.create_task(_run_in_foreground(argv))
            heartbeats = None
            if job_end:  # a job that the session owns ends when the heartbeats stop
                heartbeat_command = installer.build_heartbeat_command(request.key)
                heartbeats = asyncio.create_task(_send_heartbeats(pool, login, heartbeat_command))
            await _await_session(shell, job_end, heartbeats)

    for text in messages:
        output.note(clean(text))
    return exits.FAILED if shell.cancelled() else shell.result()


async def _await_session(
    shell: asyncio.Task[int], job_end: asyncio.Task[Any] | None, heartbeats: asyncio.Task[None] | None
) -> None:
    """Wait until the shell exits, and stop the heartbeats. If the job ends first, end the shell after a moment."""
    endings = {shell, job_end} if job_end else {shell}
    try:
        await asyncio.wait(endings, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait({shell}, timeout=_EXIT_TIMEOUT)
    finally:
        if heartbeats:
            heartbeats.cancel()
        shell.cancel()
        await asyncio.wait({shell})


@contextlib.contextmanager
def _postpone_messages(fleet: FleetCore) -> Iterator[list[str]]:
    """Keep the screen free for the shell: collect the jobs' warnings in the yielded list, and drop other notes."""
    messages: list[str] = []
    on_warning = fleet.jobs.on_warning
    note = fleet.access.note
    fleet.jobs.on_warning = messages.append
    fleet.access.note = None
    try:
        yield messages
    finally:
        fleet.jobs.on_warning = on_warning
        fleet.access.note = note


async def _prepare_session(
    fleet: FleetCore, pool: Pool, request: StartRequest, command: str, is_owner: bool
) -> tuple[Node, str]:
    """Return the login that runs a job, and the command with which ssh enters the job there. Raises UsageError.

    `request` describes the job's current run. `is_owner` says whether the session owns the job: either a placeholder,
    or a job of `gridtui run --tty` (`uses_terminal`). This connects to the node, so that a passphrase is asked for
    before the shell starts.
    """
    from ...jobs.runner import installer
    from ...jobs.runner.command import build_scripts

    key = request.key
    login = await _find_login(fleet, pool, request)
    connection = await pool.connect(login)
    is_placeholder = is_owner and not uses_terminal(request.spec)
    if is_placeholder:
        output.note(clean(f"job {key.id} on {request.node}: resources are reserved until the shell exits"))
        return login, installer.build_enter_command(key, command)

    # In any other job, the session needs the job's folder and variables. Build a script that sets them up, and then
    # runs the command. Only the owner gets the job's secrets.
    command_or_shell = command or 'exec "${SHELL:-/bin/sh}"'
    scripts = build_scripts(request, session=command_or_shell, has_secrets=is_owner)
    export_line = scripts.extra
    session_script = export_line + b"\n" + scripts.command

    # `store_command` saves that script on the node now. ssh runs it later, with `enter_command`.
    session_name = secrets.token_hex(4)
    store_command, enter_command = installer.build_session_commands(key, session_name, is_owner)
    storing = await connection.run(store_command, input=session_script)
    if storing.exit_status:  # the job has ended
        if is_owner:
            return login, "exit 1"  # the session just fails; the caller then reports why the job has ended
        raise UsageError(f"cannot enter job {key.id}: it has ended")

    if not is_owner:
        sandbox = f", outside its sandbox {request.level.word}" if request.level else ""  # the level 0 is no sandbox
        output.note(clean(f"in job {key.id} on {request.node}{sandbox}; it goes on when the shell exits"))
    return login, enter_command


async def _find_login(fleet: FleetCore, pool: Pool, request: StartRequest) -> Node:
    """Return the job's node, with the user that runs the job there. Raises UsageError."""
    from ...jobs.engines.channels import JobLogins

    async def get_pool() -> Pool:  # `JobLogins` takes a function that supplies the pool
        return pool

    if request.node not in fleet.nodes:
        raise UsageError(f"cannot enter job {request.key.id}: {clean(request.node)} is not in the inventory")
    return await JobLogins(get_pool, fleet.settings.ssh).find(fleet.nodes[request.node], request.key)


async def _send_heartbeats(pool: Pool, login: Node, command: str) -> None:
    """Tell the job again and again that its session is alive, until cancelled."""
    while True:
        with contextlib.suppress(SshError):
            connection = await pool.connect(login)
            await connection.run(command, timeout=_HEARTBEAT_INTERVAL)
        await asyncio.sleep(_HEARTBEAT_INTERVAL)


async def _run_in_foreground(argv: Sequence[str]) -> int:
    """Give a program the terminal, restore the terminal afterwards, and return the status as in `$?`."""
    terminal = sys.stdin.fileno()
    modes = termios.tcgetattr(terminal)
    foreground_group = os.tcgetpgrp(terminal)
    for number in (signal.SIGINT, signal.SIGQUIT):
        asyncio.get_running_loop().add_signal_handler(number, lambda: None)  # these signals are meant for the child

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
