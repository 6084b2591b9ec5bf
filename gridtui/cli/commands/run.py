"""`gridtui run`: submit the current folder as a project, and behave like the command itself until it ends."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import stat
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import EngineError, SshError, UsageError
from ...jobs.model import (
    ENDED,
    Attempt,
    Job,
    JobId,
    JobState,
    SandboxLevel,
    Spec,
    get_checkout,
    uses_terminal,
    uses_workspace,
    with_absolute_paths,
    with_checkout,
    with_terminal,
)
from ...jobs.spec import arrays, headers, parsers, script
from ...jobs.spec.submission import Submission
from ...model import clean
from ...model.engines import features_of, is_scheduler, may_use_runner
from .. import exits, output
from ..base import CliContext, run, subcommand
from ..interrupts import pause_dispatcher_on_suspend
from ..jobs import projects, shell, submit, visits, wait
from ..jobs.live import LivePrinter, follow_job

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_SYNC_INTERVAL = 5.0
"""Seconds between the fetches of --sync."""
_COMMAND = submit.COMMAND_MARKER


@subcommand(
    "run",
    kind=submit.SubmitCommand,
    brief="-w --cpus --memory --gpus --wall --data --env --array --grid -d --attach -t",
    changes=True,
)
@click.option("--port", "ports", metavar="[LOCAL:]PORT", multiple=True, help="Forward a port while the job runs.")
@click.option("-d", "--detach", is_flag=True, help="Hand the job over to the nodes; print its number.")
@click.option("--attach", metavar="ID", help="Follow a job that was submitted earlier.")
@click.option("--raw", is_flag=True, help="Do not sanitise output for a pipe.")
@click.option(
    "--sync", metavar="GLOB", multiple=True, help="Fetch matching files every few seconds while the job runs."
)
@click.option("-t", "--tty", is_flag=True, help="Give the command this terminal.")
@click.option("--stdin", is_flag=True, help="Send standard input to the job.")
@submit.add_job_options
@click.argument("args", nargs=-1, type=click.UNPROCESSED, metavar="-- COMMAND... | SCRIPT [ARGUMENTS...]")
def command(
    context: CliContext,
    ports: Sequence[str],
    detach: bool,
    attach: str | None,
    raw: bool,
    sync: Sequence[str],
    tty: bool,
    stdin: bool,
    args: Sequence[str],
    **values: Any,
) -> int:
    """Run a command in the current folder on the best free node, as if it ran here.

    The git repository, or else the folder, goes to a workspace on the node, without what git ignores or .gridtuiignore names. The command gets
    the environment of your login shell there. New and changed files come back, and the next run finds them. A single word is shell text: `gridtui run -- 'make && ./test'`.

    Ctrl-C interrupts the job, and a second one terminates it. If the connection is lost or the terminal is closed, it continues: see --attach.

    Exit status: that of the command; 130 if interrupted; 141 if cancelled by a closed pipe; 4 if the node became unreachable.
    """
    from ...ssh.startup import import_asyncssh
    from ..targets import reject_misplaced

    if attach is not None and (args or detach or tty or stdin):
        raise UsageError("cannot combine --attach with a command, --detach, --tty or --stdin")
    if raw and sys.stdout.isatty():
        raise UsageError("cannot use --raw on a terminal: output could control it", hint="redirect to a file or pipe")
    submission = _build_submission(args, values) if attach is None else None
    is_single = not detach and not (submission and submission.count > 1)
    for port in ports:
        _check_port(port)
    if ports and not is_single:
        raise UsageError("--port needs a single job that is followed", hint="gridtui run --attach ID --port N")
    sync = [parsers.parse_pattern(text) for text in sync]
    if sync and detach:
        raise UsageError("--sync needs a job that is followed", hint="gridtui run --attach ID --sync GLOB")
    if tty and (stdin or not is_single or values["sandbox"] or values["image"] or values["retries"]):
        raise UsageError("cannot combine --tty with --detach, --stdin, an array, a sandbox or retries")
    if tty and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise UsageError("--tty needs a terminal", hint="for a pipe, use --stdin")
    fleet = context.prompting_fleet()
    import_asyncssh()
    if submission is None:
        with contextlib.closing(fleet.jobs):
            return run(_follow(fleet, arrays.parse_ids([attach or ""]), ports, sync, raw))
    if _COMMAND not in args and not values["where"]:
        reject_misplaced(context, fleet, args, is_script=os.path.isfile(args[0]))
    spec = submission.spec
    if sync:
        _check_sync(fleet.jobs.engine_for(spec), spec, hint="use --engine ssh")
    if stdin:
        spec = replace(
            spec, inputs=(*spec.inputs, projects.store_stdin(fleet.settings.jobs.keep, fleet.job_system.queues.own))
        )
    elif tty:
        spec = replace(with_terminal(spec), sandbox=replace(spec.sandbox, most=SandboxLevel.PLAIN))
    else:
        projects.warn_of_stdin()
    submissions = submit.resolve_sbatch_options(fleet, [replace(submission, spec=spec)])
    context.warn_of_network_state()
    projects.describe_folder(spec)

    async def submit_and_follow() -> int:
        fleet.jobs.on_warning = output.warning
        await visits.collect_project(fleet, get_checkout(spec).root or with_absolute_paths(spec).project)
        (number,) = await fleet.job_system.submitter.submit_all(
            await submit.install_requirements(fleet, submissions), detach=detach
        )
        stored = fleet.job_system.queues.own.spec(number)
        projects.report_withheld(stored)
        projects.warn_of_git(stored)
        shows_warning_in_log = uses_workspace(stored) and not (detach or tty or submission.array or submission.each)
        if not shows_warning_in_log:
            projects.warn_of_paths(stored, submission.each)
        if not detach:
            return await _follow(fleet, [JobId(number)], ports, sync, raw, is_own=True)
        output.data(str(number))
        output.flush()
        await visits.detach(fleet, [number])
        await fleet.close()
        return exits.OK

    try:
        with contextlib.closing(fleet.jobs):
            return run(submit_and_follow())
    except KeyboardInterrupt:
        output.note("interrupted")
        return exits.INTERRUPTED


command.allow_interspersed_args = False


def _check_sync(engine: str, spec: Spec, hint: str) -> None:
    """Raise UsageError if a job's files cannot be fetched while it runs."""
    if not features_of(engine).fetches_unfinished:
        raise UsageError(f"cannot use --sync with the engine {engine}", hint=hint)
    if spec.verify:
        raise UsageError("cannot use --sync with a job whose results are verified first")


def _check_port(text: str) -> None:
    """Raise UsageError for an invalid forward or a local port that is in use, before a job starts that nobody could reach."""
    from ...ops.forwards import LOOPBACK, parse_forward

    local, _, port = parse_forward(text)
    if not local:
        return
    try:
        socket.create_server((LOOPBACK, local)).close()
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        raise UsageError(f"cannot listen on port {local}: {reason}", hint=f"--port {port} takes a free one") from None


def _build_submission(args: Sequence[str], values: dict[str, Any]) -> Submission:
    root = "" if values["project"] else projects.find_root(str(Path.cwd()))
    submission = _read_arguments(args, values)
    return replace(submission, spec=with_checkout(submission.spec, root=root))


def _read_arguments(args: Sequence[str], values: dict[str, Any]) -> Submission:
    words = [word for word in args if word != _COMMAND]
    if not words:
        raise UsageError("a job needs a command or a script", hint="gridtui run -- python train.py")
    values["project"] = values["project"] or str(Path.cwd())
    if args[0] != _COMMAND and os.path.isfile(words[0]):
        # A program runs where it is, so that it finds its neighbours. A batch script is copied, as by sbatch.
        is_inside = Path(words[0]).resolve().is_relative_to(values["project"]) and os.access(words[0], os.X_OK)
        if not is_inside or headers.find_schedulers(script.read_script(Path(words[0]))):
            return submit.build_from_options(args, values)
        words[0] = f"./{os.path.relpath(words[0], values['project'])}"
    elif len(words) == 1:
        return submit.build_from_options([_COMMAND, *words], values)
    names = [arrays.parse_grid_parameter(text)[0] for text in values["parameters"]]
    return submit.build_from_options([_COMMAND, *(parsers.quote_argument(word, names) for word in words)], values)


async def _follow(
    fleet: FleetCore,
    ids: Sequence[JobId],
    ports: Sequence[str],
    sync: Sequence[str],
    raw: bool,
    *,
    is_own: bool = False,
) -> int:
    """Print the output of each job in turn, and return the first failure's status. `is_own` is False for --attach."""
    jobs = fleet.jobs
    board = wait.JobWaitBoard()
    signals = list[int]()
    streams = [
        LivePrinter(stream, (raw and not stream.isatty()) or _is_file(stream)) for stream in (sys.stdout, sys.stderr)
    ]
    elements = [jobs.show(id).job for id in ids if id.index is not None] or jobs.list(numbers=[id.number for id in ids])
    spec = jobs.show(elements[0].id if elements else ids[0]).spec
    if sync and not is_own:
        engine = elements[0].engine if elements else ""
        _check_sync(engine or jobs.engine_for(spec), spec, hint="omit it; the files arrive when the job ends")
    announced: set[str] = set()
    others = visits.UnattendedJobs(jobs, ids)

    def note(text: str) -> None:
        with contextlib.suppress(BrokenPipeError):  # Ctrl-C also ends a `tee` behind this command
            streams[1].end_line()
            board.note(text)

    async def on_start(job: Job, attempt: Attempt) -> None:
        if attempt.level and spec.sandbox.weakest and not spec.sandbox.least and attempt.node not in announced:
            note(clean(f"{attempt.node} requires a sandbox: with {attempt.level.word}, the job cannot see its home"))
        user, own = _find_logins(fleet, attempt, spec)
        if job.id.index is None and (sys.stderr.isatty() or own):
            text = f"job {job.id} on {', '.join((attempt.node, *attempt.peers))}{user and f' as {user}'}"
            note(output.styled(clean(text + (own and f"; for your own home, add --user {own}")), "dim", sys.stderr))
        announced.add(attempt.node)
        if ports and job.state not in ENDED:
            await fleet.forwards.close()
            for port in ports:
                try:
                    forward = await fleet.forwards.add(attempt.node, port)
                    note(clean(f"forwarding http://{forward.address}/ to {attempt.node}:{forward.port}"))
                except UsageError as error:
                    note(output.format_error(error))
        if uses_terminal(spec) and is_own and job.state not in ENDED:
            await shell.enter_job(fleet, job.id, spec.command, waiting)
            handle_signals()

    async def fetch_repeatedly() -> None:
        reported = {""}
        while sync:
            await asyncio.sleep(_SYNC_INTERVAL)
            async with fleet.job_system.files.open_leftovers(fleet.job_system.queues.get_owner(ids[0].number)) as files:
                for result in await files.fetch_running(ids, sync, ""):
                    text = f"cannot sync: {output.format_error(result.error)}" if result.error else result.note
                    if text not in reported:
                        reported.add(text)
                        note(clean(text))

    async def print_output() -> None:
        for job in elements:
            await follow_job(jobs, job.id, streams, note, on_start)

    def on_signal(number: int) -> None:
        signals.append(number)
        # Only a project's command gets SIGINT back from the shell that starts it in the background.
        begins_gently = signals[0] == signal.SIGINT and bool(spec.project) and may_use_runner(spec.engine)
        if number == signal.SIGHUP or len(signals) > 1 + begins_gently:
            waiting.cancel()
        elif begins_gently and len(signals) == 1:
            note(f"interrupting job {ids[0]}; press Ctrl-C again to terminate it")
            tasks.append(asyncio.create_task(jobs.when_unlocked(lambda: fleet.job_system.submitter.interrupt(ids))))
        else:
            note(
                f"cancelling job {ids[0]}; press Ctrl-C{' again' * (number == signal.SIGINT)} to leave without waiting"
            )
            tasks.append(asyncio.create_task(jobs.when_unlocked(lambda: jobs.cancel(ids))))

    def handle_signals() -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, on_signal, number)

    jobs.on_warning = note
    pause_dispatcher_on_suspend(fleet.job_system.dispatching)
    waiting = asyncio.create_task(jobs.wait(ids, board.on_progress))
    printing = asyncio.create_task(print_output())
    tasks: list[asyncio.Task[Any]] = [waiting, printing, asyncio.create_task(board.tick())]
    tasks.append(asyncio.create_task(fetch_repeatedly()))
    handle_signals()
    try:
        try:
            ended, _ = await asyncio.gather(waiting, printing)
        except BrokenPipeError:  # a local command would end too
            if not signals and not waiting.done():
                on_signal(signal.SIGPIPE)
            ended = await waiting
            if all(job.state is JobState.SUCCEEDED for job in ended):
                raise
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the last flush would fail too
            return 128 + signals[0] if signals else _choose_status(ended)
        leftovers = jobs.leftovers(ids)
        spec = fleet.job_system.queues.own.spec(ids[0].number)
    except asyncio.CancelledError:
        return 128 + (signals[-1] if signals else signal.SIGTERM)
    except (SshError, EngineError) as error:
        note(f"{output.format_error(error)}; job {ids[0]} continues: gridtui run --attach {ids[0]}")
        return exits.UNREACHABLE
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if sys.stderr.isatty():
            streams[1].end_line()
        board.clear()
        others.print_deliveries()
        await fleet.close()
    if streams[0].has_replaced and not sys.stdout.isatty():
        output.warning("control characters in the output were replaced; --raw keeps them")
    failed = [job for job in ended if job.state is not JobState.SUCCEEDED]
    if len(ended) > 1 and failed:
        wait.print_summary(ended)
    elif failed and failed[0].why not in (f"exit status {failed[0].exit}", "cancelled" if signals else ""):
        note(clean(f"job {failed[0].id} {failed[0].state}: {failed[0].why.removeprefix('cancelled; ')}"))
    wait.print_leftovers(ended, leftovers)
    if failed and not signals:
        projects.report_withheld(spec, is_repeated=True)
    if signals and failed:
        return 128 + signals[0]
    return _choose_status(ended)


def _choose_status(ended: Sequence[Job]) -> int:
    """Return the status of the first job that has not succeeded."""
    failed = [job for job in ended if job.state is not JobState.SUCCEEDED]
    return (failed[0].exit or exits.FAILED) if failed else exits.OK


def _find_logins(fleet: FleetCore, attempt: Attempt, spec: Spec) -> tuple[str, str]:
    """Return the login that runs a job, and the user's own if that is another. Either may be unknown."""
    if is_scheduler(attempt.engine) or (node := fleet.nodes.get(attempt.node)) is None:
        return "", ""
    user = spec.user or node.for_jobs().public("user") or ""
    own = node.public("user") or "LOGIN"
    return user, own if not spec.user and node.job_user not in (None, node.user) else ""


def _is_file(stream: Any) -> bool:
    """Output that goes to a file controls no terminal, and may be binary."""
    return stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
