"""`gridtui job shell`: an interactive shell with reserved resources, or in a running job.

A placeholder job holds the reservation, and `terminal.py` enters it. With --keep, the shell is a job like that of
`run --tty --keep`, but without a project.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...jobs.model import ENDED, Job, JobId, JobState, SandboxLevel, with_terminal
from ...jobs.spec.fields import FIELDS
from ...jobs.spec.submission import Submission, build_submission
from ...model import clean
from ...model.engines import features_of
from .. import exits, output
from ..base import CliContext, run, run_and_close, subcommand
from . import formats
from .candidates import narrow_nodes
from .following import follow_jobs
from .kept import keep_option
from .submit import SubmitCommand, add_field_options, resolve_sbatch_options
from .terminal import EXIT_TIMEOUT, SSH_FAILED, enter_job, find_request, find_running_request
from .wait import JobWaitBoard

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.queue import SubmissionProgress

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


class JobShellCommand(SubmitCommand):
    """A command that accepts Slurm and PBS options like `submit`, but no script."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        translated = self.translate_options(ctx, args)
        return click.Command.parse_args(self, ctx, translated)  # skips `SubmitCommand`, which would look for a script


@subcommand(
    "shell", short_help="Open a shell with reserved resources, or in a running job.", kind=JobShellCommand, changes=True
)
@add_field_options({key: FIELDS[key] for key in _OPTIONS})
@keep_option
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="[ID] [-- COMMAND...]")
def shell_command(context: CliContext, keep: float, words: Sequence[str], **values: Any) -> int:
    """Open a shell on a node, or run COMMAND there in this terminal. Waits until a node has the requested resources.

    This is your login shell, in your home directory. CPUs, memory and GPUs stay reserved until it exits, and all its
    processes are terminated then. With --keep, it outlives the connection, and `gridtui run --attach ID` returns to it.

    With ID, enter that running job instead: its folder, variables and GPUs. The job goes on when the shell exits.

    Exit status: that of the shell, or 130 if interrupted while waiting.
    """
    from ...jobs.runner.command import INTERACTIVE_SHELL
    from ...jobs.runner.sessions import SHELL_JOB
    from ..targets import reject_misplaced, warn_of_split_script

    has_id = bool(words and re.fullmatch(_JOB_ID, words[0]))
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        hint = "" if has_id else "use gridtui job submit --wait -- COMMAND"
        raise UsageError("a shell needs a terminal", hint=hint)
    fleet = context.prompting_fleet()

    if has_id:
        if keep or any(values.values()):
            raise UsageError("cannot combine options with a job's ID: the shell shares that job's resources")
        id_text, *command_words = words
        if command_words and command_words[0] == "--":
            del command_words[0]
        warn_of_split_script(command_words)
        request = find_running_request(fleet, JobId.parse(id_text), verb="shell")
        return run_and_close(fleet, enter_job(fleet, request, " ".join(command_words), job_end=None))

    # This raises UsageError for `job shell top -w web1`, in which `-w web1` would be passed to `top`.
    reject_misplaced(context, fleet, words)
    warn_of_split_script(words)
    command = " ".join(words)
    if keep:
        shell = _build_submission(fleet, values, command or INTERACTIVE_SHELL)
        with contextlib.closing(fleet.jobs):
            return run(_run_kept(fleet, replace(shell, spec=with_terminal(shell.spec, keep))))
    placeholder = _build_submission(fleet, values, SHELL_JOB)
    return run(_run_session(fleet, placeholder, command))


shell_command.allow_interspersed_args = False
"""Options after the first word of COMMAND belong to COMMAND."""


def _build_submission(fleet: FleetCore, values: dict[str, Any], command: str) -> Submission:
    """Build the job that reserves the resources in `values`. Raises UsageError if its engine has no terminals."""
    no_sandbox = (SandboxLevel.PLAIN, SandboxLevel.PLAIN)  # the weakest and the strongest level
    values = values | {"name": values["name"] or "shell", "sandbox": no_sandbox}
    unresolved = build_submission(command=command, values=values, folder=Path.cwd())
    (submission,) = resolve_sbatch_options(fleet, [unresolved])  # applies any options that were given in Slurm's style

    engine = fleet.jobs.engine_for(submission.spec)
    if not features_of(engine).has_terminals:
        hint = f"use --engine ssh on nodes outside {engine}"
        if engine in _OWN_SHELLS:
            hint = f"run {_OWN_SHELLS[engine]}, or {hint}"
        raise UsageError(f"shells need the engine `ssh`, not {engine}", hint=hint)

    spec = replace(submission.spec, engine=engine)  # name it, because the dispatcher may have another default
    return replace(submission, spec=spec)


async def _run_kept(fleet: FleetCore, submission: Submission) -> int:
    """Submit a kept shell, attach to it, and return the exit status."""
    async with fleet.access.hold_connections():  # so that all steps share their logins
        (number,) = await fleet.jobs.submit_all([await narrow_nodes(fleet, submission)])
        return await follow_jobs(fleet, [JobId(number)], is_own=True)


async def _run_session(fleet: FleetCore, submission: Submission, command: str) -> int:
    """Submit the placeholder job, run the command or a shell in it, and end it. Return the command's exit status."""
    jobs = fleet.jobs
    board = JobWaitBoard(jobs)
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
        request = find_request(fleet, id) if job_start.done() else None
        if request:
            status = await enter_job(fleet, request, command, job_end)
            # The job should end by itself after its shell, as soon as its other programs have exited.
            grace = 0 if status == SSH_FAILED else fleet.settings.jobs.grace
            await asyncio.wait({job_end}, timeout=EXIT_TIMEOUT + grace)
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
        await asyncio.wait({job_end}, timeout=EXIT_TIMEOUT)
    job = jobs.show(id).job
    job_end.cancel()
    return job
