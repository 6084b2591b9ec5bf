"""`gridtui run`: submit the current folder as a project, and behave like the command itself until it ends."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import shutil
import signal
import stat
import sys
import termios
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import EngineError, SshError, UsageError
from ...jobs.model import ENDED, Attempt, Job, JobId, JobState, Spec, with_absolute_paths
from ...jobs.spec import arrays, headers, parsers, script
from ...jobs.spec.submission import Submission
from ...model import clean, size
from .. import exits, output
from ..base import CliContext, run, subcommand
from ..interrupts import pause_dispatcher_on_suspend
from ..jobs import submit, visits, wait
from ..jobs.live import LivePrinter, follow_job

if TYPE_CHECKING:
    from ...fleet import Fleet

_LARGE_BYTES, _LARGE_FILES = 100 << 20, 10_000
"""Above either, the folder's size is stated."""
_COMMAND = submit.COMMAND_MARKER


@subcommand("run", kind=submit.SubmitCommand)
@click.option("--port", "ports", metavar="[LOCAL:]PORT", multiple=True, help="Forward a port while the job runs.")
@click.option("-d", "--detach", is_flag=True, help="Hand the job over to the nodes, and print its number.")
@click.option("--attach", metavar="ID", help="Follow a job that was submitted earlier.")
@click.option("--raw", is_flag=True, help="Do not sanitise output for a pipe.")
@submit.add_job_options
@click.argument("args", nargs=-1, type=click.UNPROCESSED, metavar="-- COMMAND... | SCRIPT [ARGUMENTS...]")
def command(
    context: CliContext,
    ports: Sequence[str],
    detach: bool,
    attach: str | None,
    raw: bool,
    args: Sequence[str],
    **values: Any,
) -> int:
    """Run a command in the current folder on the best free node, as if it ran here.

    The folder goes along, without what git ignores or .gridtuiignore names. The command gets the environment of your login shell on the node.
    New and changed files come back. A single word is shell text: `gridtui run -- 'make && ./test'`.

    Ctrl-C interrupts the job, and a second one terminates it. If the connection is lost or the terminal is closed, it continues: see --attach.

    Exit status: that of the command; 130 if interrupted; 4 if the node became unreachable.
    """
    from ..prompts import passphrase_prompt
    from ..targets import reject_misplaced

    if attach is not None and (args or detach):
        raise UsageError("cannot combine --attach with a command or --detach")
    if raw and sys.stdout.isatty():
        raise UsageError("cannot use --raw on a terminal: output could control it", hint="redirect to a file or pipe")
    submission = _build_submission(args, values) if attach is None else None
    if ports:
        from ...ops.forwards import parse_forward

        for port in ports:
            parse_forward(port)
        if detach or (submission and submission.count > 1):
            raise UsageError("--port needs a single job that is followed", hint="gridtui run --attach ID --port N")
    fleet = context.fleet(ask=passphrase_prompt())
    fleet.require_writable()
    if submission is None:
        return run(_follow(fleet, arrays.parse_ids([attach or ""]), ports, raw))
    if _COMMAND not in args and not values["where"]:
        reject_misplaced(context, fleet, args, is_script=os.path.isfile(args[0]))
    submissions = submit.resolve_sbatch_options(fleet, [submission])
    context.warn_of_network_state()
    _describe_folder(submission.spec)

    async def submit_and_follow() -> int:
        fleet.jobs.on_warning = output.warning
        await visits.collect_project(fleet, with_absolute_paths(submission.spec).project)
        (number,) = await fleet.jobs._submit_all(await submit.install_requirements(fleet, submissions), detach=detach)
        if not detach:
            return await _follow(fleet, [JobId(number)], ports, raw)
        output.data(str(number))
        output.flush()
        await visits.detach(fleet, [number])
        await fleet.close()
        return exits.OK

    try:
        return run(submit_and_follow())
    except KeyboardInterrupt:
        output.note("interrupted")
        return exits.INTERRUPTED


command.allow_interspersed_args = False


def _build_submission(args: Sequence[str], values: dict[str, Any]) -> Submission:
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


def _describe_folder(spec: Spec) -> None:
    """Say what goes along, if that may surprise."""
    from ..._base.store.filesystem import network_type
    from ...jobs.files.projects import is_sent
    from ...jobs.staging.ignore import find_repository, walk_project
    from ...jobs.staging.scanner import MAX_ENTRIES

    with contextlib.suppress(OSError, ValueError):
        given = os.fstat(0)
        # Read nothing: the input may belong to a loop around this command.
        is_pipe = stat.S_ISFIFO(given.st_mode) and any(fcntl.ioctl(0, termios.FIONREAD, bytes(4)))
        if is_pipe or (stat.S_ISREG(given.st_mode) and given.st_size):
            output.warning("the job gets no standard input; read a file: gridtui run -- 'COMMAND <FILE'")
    if not is_sent(spec.project):
        output.note(clean(f"not sending {spec.project}: change to a project's folder, or use --input"))
        return
    if not shutil.which("git") and find_repository(Path(spec.project)):
        output.warning("git is not installed, so its tracked files and its global ignore file are not considered")
    sizes, count = Counter[str](), 0
    with contextlib.suppress(OSError):  # the submission reports it
        for name, entry in () if network_type(Path(spec.project)) else walk_project(os.path.realpath(spec.project)):
            if (count := count + 1) > MAX_ENTRIES:
                raise UsageError(f"the folder has more than {MAX_ENTRIES:,} files", hint="list some in .gridtuiignore")
            sizes[name.partition("/")[0]] += entry.stat().st_size if entry.is_file() else 0
    if sizes.total() > _LARGE_BYTES or count > _LARGE_FILES:
        ((name, largest),) = sizes.most_common(1)
        output.note(
            f"sending up to {size(sizes.total())} in {count:,} files, of which {size(largest)} in {clean(name, 60)};"
            " .gridtuiignore excludes files"
        )


async def _follow(fleet: Fleet, ids: Sequence[JobId], ports: Sequence[str], raw: bool) -> int:
    """Print the output of each job in turn, and return the first failure's status."""
    jobs, board, signals = fleet.jobs, wait.JobWaitBoard(), list[int]()
    streams = [
        LivePrinter(stream, (raw and not stream.isatty()) or _is_file(stream)) for stream in (sys.stdout, sys.stderr)
    ]
    elements = [jobs.show(id).job for id in ids if id.index is not None] or jobs.list(numbers=[id.number for id in ids])
    spec = jobs.show(elements[0].id if elements else ids[0]).spec
    announced: set[str] = set()
    others = visits.UnattendedJobs(jobs, ids)

    def note(text: str) -> None:
        with contextlib.suppress(BrokenPipeError):  # Ctrl-C also ends a `tee` behind this command
            streams[1].end_line()
            board.note(text)

    async def on_start(job: Job, attempt: Attempt) -> None:
        if attempt.level and spec.sandbox.weakest and not spec.sandbox.least and attempt.node not in announced:
            note(clean(f"{attempt.node} requires a sandbox: with {attempt.level.word}, the job cannot see its home"))
        if sys.stderr.isatty() and job.id.index is None:
            note(
                output.styled(clean(f"job {job.id} on {', '.join((attempt.node, *attempt.peers))}"), "dim", sys.stderr)
            )
        announced.add(attempt.node)
        if ports and job.state not in ENDED:
            await fleet.forwards.close()
            for port in ports:
                try:
                    forward = await fleet.forwards.add(attempt.node, port)
                    note(clean(f"forwarding http://{forward.address}/ to {attempt.node}:{forward.port}"))
                except UsageError as error:
                    note(output.format_error(error))

    async def print_output() -> None:
        for job in elements:
            await follow_job(jobs, job.id, streams, note, on_start)

    def on_signal(number: int) -> None:
        signals.append(number)
        # Only a project's command gets SIGINT back from the shell that starts it in the background.
        begins_gently = signals[0] == signal.SIGINT and bool(spec.project) and spec.engine in ("", "ssh")
        if number == signal.SIGHUP or len(signals) > 1 + begins_gently:
            waiting.cancel()
        elif begins_gently and len(signals) == 1:
            note(f"interrupting job {ids[0]}; press Ctrl-C again to terminate it")
            tasks.append(asyncio.create_task(jobs.when_unlocked(lambda: jobs._interrupt(ids))))
        else:
            note(
                f"cancelling job {ids[0]}; press Ctrl-C{' again' * (number == signal.SIGINT)} to leave without waiting"
            )
            tasks.append(asyncio.create_task(jobs.when_unlocked(lambda: jobs.cancel(ids))))

    jobs.on_warning = note
    pause_dispatcher_on_suspend(jobs)
    waiting = asyncio.create_task(jobs.wait(ids, board.on_progress))
    printing = asyncio.create_task(print_output())
    tasks: list[asyncio.Task[Any]] = [waiting, printing, asyncio.create_task(board.tick())]
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    try:
        try:
            ended, _ = await asyncio.gather(waiting, printing)
        except BrokenPipeError:  # a local command would end too
            if not signals and not waiting.done():
                on_signal(signal.SIGPIPE)
            await waiting
            raise
        leftovers = jobs.leftovers(ids)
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
        wait.print_summary(ended, max(job.ended or 0.0 for job in ended) - ended[0].submitted)
    elif failed and failed[0].why not in (f"exit status {failed[0].exit}", "cancelled" if signals else ""):
        note(clean(f"job {failed[0].id} {failed[0].state}: {failed[0].why.removeprefix('cancelled; ')}"))
    wait.print_leftovers(ended, leftovers)
    if signals and failed:
        return 128 + signals[0]
    return (failed[0].exit or exits.FAILED) if failed else exits.OK


def _is_file(stream: Any) -> bool:
    """Output that goes to a file controls no terminal, and may be binary."""
    return stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
