"""`gridtui job shell`: an interactive shell with reserved resources, or in a running job.

A placeholder job holds the reservation. The system's ssh provides the terminal, and its remote end joins that job.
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
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import SshError, UsageError
from ...jobs.model import ENDED, AttemptKey, JobId, JobState, SandboxLevel, StartRequest, uses_terminal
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
_OWN_SHELLS = {
    "slurm": "`srun --pty bash` on a login node",
    "htcondor": "`condor_submit -interactive` on a submit node",
    "kubernetes": "`kubectl run shell -it --rm --image=IMAGE`",
}
_HEARTBEAT_INTERVAL = 5.0
"""Seconds. The job ends after 30 to 60 seconds without a heartbeat."""
_EXIT_TIMEOUT = 3.0
"""Seconds to wait for the job to end after its shell, or the reverse."""


class JobShellCommand(SubmitCommand):
    """Accept Slurm and PBS options like `submit`, but no script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return click.Command.parse_args(self, ctx, self.translate_options(ctx, args))


@subcommand(
    "shell", short_help="Open a shell with reserved resources, or in a running job.", kind=JobShellCommand, changes=True
)
@add_field_options({key: FIELDS[key] for key in _OPTIONS})
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="[ID] [-- COMMAND...]")
def shell_command(context: CliContext, words: Sequence[str], **values: Any) -> int:
    """Open a shell on a node, or run COMMAND there in this terminal. Waits until a node has the requested resources.

    This is your login shell, in your home directory. CPUs, memory and GPUs stay reserved until it exits, and all its processes are
    terminated then.

    With ID, enter that running job instead: its folder, variables and GPUs. The job goes on when the shell exits.

    Exit status: that of the shell, or 130 if interrupted while waiting.
    """
    from ...jobs.runner.installer import SHELL_JOB
    from ..targets import reject_misplaced

    has_id = bool(words and re.fullmatch(r"[0-9]+(\.[0-9]+)?", words[0]))
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError("a shell needs a terminal", hint="" if has_id else "use gridtui job submit --wait -- COMMAND")
    fleet = context.prompting_fleet()
    if has_id:
        if any(values.values()):
            raise UsageError("cannot combine options with a job's ID: the shell shares that job's resources")
        command = " ".join(words[2:] if words[1:2] == ("--",) else words[1:])
        return run_and_close(fleet, _visit_job(fleet, JobId.parse(words[0]), command))
    reject_misplaced(context, fleet, words)
    values |= {"name": values["name"] or "shell", "sandbox": (SandboxLevel.PLAIN, SandboxLevel.PLAIN)}
    (submission,) = resolve_sbatch_options(fleet, [build_submission(SHELL_JOB, values, Path.cwd())])
    engine = fleet.jobs.engine_for(submission.spec)
    if not features_of(engine).has_terminals:
        own = f"run {_OWN_SHELLS[engine]}, or " if engine in _OWN_SHELLS else ""
        raise UsageError(
            f"shells need the engine `ssh`, not {engine}", hint=f"{own}use --engine ssh on nodes outside {engine}"
        )
    spec = replace(submission.spec, engine=engine)  # whatever the dispatcher's default is
    return run(_run_session(fleet, replace(submission, spec=spec), " ".join(words)))


shell_command.allow_interspersed_args = False


async def _run_session(fleet: FleetCore, submission: Submission, command: str) -> int:
    jobs = fleet.jobs
    board = JobWaitBoard()
    running = asyncio.Event()

    def on_progress(submissions: Sequence[SubmissionProgress]) -> None:
        board.on_progress(submissions)
        if submissions[0].counts.get(JobState.RUNNING):
            running.set()

    # The terminal may be closed while the job is queued.
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, signal.raise_signal, signal.SIGTERM)
    id = JobId((await jobs.submit_all([submission]))[0])
    waiting = asyncio.create_task(jobs.wait([id], on_progress))
    drawing = asyncio.create_task(board.tick())
    began = asyncio.create_task(running.wait())
    status = exits.FAILED
    try:
        await asyncio.wait({waiting, began}, return_when=asyncio.FIRST_COMPLETED)
        drawing.cancel()
        board.clear()
        if began.done():
            status = await enter_job(fleet, id, command, waiting)
            await asyncio.wait({waiting}, timeout=_EXIT_TIMEOUT)
        else:
            await waiting
    finally:
        drawing.cancel()
        board.clear()
        if jobs.show(id).job.state not in ENDED:
            await jobs.when_unlocked(lambda: jobs.cancel([id]))
            await asyncio.wait({waiting}, timeout=_EXIT_TIMEOUT)
        job = jobs.show(id).job
        waiting.cancel()
        await fleet.close()
    if job.state not in ENDED:
        output.note(clean(f"job {id} will end within a minute, when {job.node} detects that the shell has exited"))
    elif job.state is not JobState.SUCCEEDED:
        output.note(clean(f"job {id}: {formats.format_reason(job) or job.state}"))
    return status


async def _visit_job(fleet: FleetCore, id: JobId, command: str) -> int:
    job = fleet.jobs.show(id).job
    if job.state is not JobState.RUNNING or not features_of(job.engine).has_terminals:
        reason = f"it is {job.state}" if job.state is not JobState.RUNNING else f"its engine is {job.engine}"
        raise UsageError(f"cannot enter job {id}: {reason}", hint="gridtui run --tty -- bash")
    return await enter_job(fleet, id, command, None)


async def enter_job(fleet: FleetCore, id: JobId, command: str, waiting: asyncio.Task[Any] | None) -> int:
    """Run a command or a shell in a running job, and return its exit status.

    With `waiting`, the job exists for this session, and each ends with the other.
    """
    from ...jobs.runner import installer
    from ...ssh import system

    jobs = fleet.jobs
    messages = list[str]()
    job = jobs.show(id).job
    queue = fleet.job_system.ownership.require_reach(id.number, "shell", [job.node])
    (request,) = queue.dispatch.start_requests([AttemptKey(queue.id, id, job.attempt)])
    async with fleet.access.hold_connections() as pool:
        login, remote = await _prepare_session(fleet, pool, request, command, waiting is not None)
        argv = await asyncio.to_thread(system.session_argv, login, fleet.settings.ssh, remote)
        await asyncio.to_thread(fleet.audit.add_shell, login.name, "inside a job")
        before = jobs.on_warning, fleet.access.note
        jobs.on_warning, fleet.access.note = messages.append, None  # postpone messages while the shell uses the screen
        shell = asyncio.create_task(_run_in_foreground(argv))
        beat = installer.build_heartbeat_command(request.key)
        heartbeats = asyncio.create_task(_send_heartbeats(pool, login, beat)) if waiting else shell
        try:
            await asyncio.wait({shell, waiting or shell}, return_when=asyncio.FIRST_COMPLETED)
            await asyncio.wait({shell}, timeout=_EXIT_TIMEOUT)
        finally:
            heartbeats.cancel()
            shell.cancel()
            await asyncio.wait({shell})
            jobs.on_warning, fleet.access.note = before
    for text in messages:
        output.note(clean(text))
    return exits.FAILED if shell.cancelled() else shell.result()


async def _prepare_session(
    fleet: FleetCore, pool: Pool, request: StartRequest, command: str, is_owner: bool
) -> tuple[Node, str]:
    """Return the job's login, and the command that enters it. Connects, so that a passphrase is asked for before the shell starts."""
    from ...jobs.engines.channels import JobLogins
    from ...jobs.runner import installer
    from ...jobs.runner.command import build_scripts

    async def get_pool() -> Pool:
        return pool

    key = request.key
    node = request.node
    if node not in fleet.nodes:
        raise UsageError(f"cannot enter job {key.id}: {clean(node)} is not in the inventory")
    login = await JobLogins(get_pool, fleet.settings.ssh).find(fleet.nodes[node], key)
    connection = await pool.connect(login)
    if is_owner and not uses_terminal(request.spec):
        output.note(clean(f"job {key.id} on {node}: resources are reserved until the shell exits"))
        return login, installer.build_enter_command(key, command)
    scripts = build_scripts(request, session=command or 'exec "${SHELL:-/bin/sh}"', has_secrets=is_owner)
    store, enter = installer.build_session_commands(key, secrets.token_hex(4), is_owner)
    content = scripts.extra + b"\n" + scripts.command
    if (await connection.run(store, input=content)).exit_status:
        if is_owner:
            return login, "exit 1"  # the job's state says why
        raise UsageError(f"cannot enter job {key.id}: it has ended")
    if not is_owner:
        sandbox = f", outside its sandbox {request.level.word}" * bool(request.level)
        output.note(clean(f"in job {key.id} on {node}{sandbox}; it goes on when the shell exits"))
    return login, enter


async def _send_heartbeats(pool: Pool, login: Node, command: str) -> None:
    while True:
        with contextlib.suppress(SshError):
            await (await pool.connect(login)).run(command, timeout=_HEARTBEAT_INTERVAL)
        await asyncio.sleep(_HEARTBEAT_INTERVAL)


async def _run_in_foreground(argv: Sequence[str]) -> int:
    """Give a program the terminal, restore the terminal afterwards, and return the status as in `$?`."""
    terminal = sys.stdin.fileno()
    modes = termios.tcgetattr(terminal)
    group = os.tcgetpgrp(terminal)
    for number in (signal.SIGINT, signal.SIGQUIT):
        asyncio.get_running_loop().add_signal_handler(number, lambda: None)  # these signals are meant for the child
    process = await asyncio.create_subprocess_exec(*argv)
    try:
        status = await process.wait()
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()
        # A killed shell restores neither the modes nor the foreground group. Doing so from the background raises SIGTTOU (tcsetpgrp(3)).
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
        with contextlib.suppress(OSError, termios.error):  # the terminal may be closed
            os.tcsetpgrp(terminal, group)
            termios.tcsetattr(terminal, termios.TCSADRAIN, modes)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTTOU})
    return status if status >= 0 else 128 - status
