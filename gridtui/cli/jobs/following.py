"""Follow the jobs of `gridtui run`, so that it behaves like a local command: output, Ctrl-C and the exit status.

A job may need several attempts, each on one node or on a node and its peers. An array is one submission with many
jobs, which are its elements. A job's spec says what it runs and what it needs. The engine is what runs it: gridtui's
own runner over SSH, or a scheduler such as Slurm.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO

from ...errors import EngineError, SshError, StateError, UsageError
from ...jobs.model import (
    ENDED,
    PLACED,
    Attempt,
    Job,
    JobId,
    JobState,
    SandboxLevel,
    Spec,
    StartRequest,
    get_keep,
    get_streamed_stdin,
    is_among,
    uses_terminal,
)
from ...jobs.queue.transitions import has_unwritable_outputs
from ...jobs.spec.arrays import format_ids
from ...model import clean, duration
from ...model.engines import features_of, is_scheduler, may_use_runner
from .. import exits, output
from ..interrupts import pause_dispatcher_on_suspend
from . import projects, visits, wait
from .detached import forget_ended
from .kept import DetachedError, attach_shell
from .live import LivePrinter, follow_job, format_title
from .ports import JobForwards
from .stdin import StdinStream
from .terminal import enter_job, find_request

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from ...jobs.workspaces.head_start import HeadStart

_SYNC_INTERVAL = 5.0
"""Seconds between the fetches of --sync."""
_UNWRITABLE_POLL_INTERVAL = 0.5
_SIGNAL_STATUS = 128
"""As in shells, a command that a signal has ended exits with this plus the signal's number."""


async def follow_jobs(
    fleet: FleetCore,
    ids: Sequence[JobId],
    ports: Sequence[str] = (),
    sync: Sequence[str] = (),
    raw: bool = False,
    *,
    is_own: bool = False,
    head_start: HeadStart | None = None,
) -> int:
    """Print the output of each job in turn, close the fleet, and return the exit status of the first failure.

    `ports`, `sync` and `raw` are the values of --port, --sync and --raw. `is_own` says that this process has submitted
    the jobs; it is False for --attach. `head_start` is the one with which it has done so, if any.
    """
    return await _JobFollower(fleet, ids, ports, sync, raw, is_own, head_start).run()


def check_sync(engine: str, spec: Spec, hint: str) -> None:
    """Raise UsageError if a job's files cannot be fetched while it runs."""
    if not features_of(engine).fetches_unfinished:
        raise UsageError(f"cannot use --sync with the engine {engine}", hint=hint)
    if spec.verify:
        raise UsageError("cannot use --sync with a job whose results are verified first")


class _JobFollower:
    """Waits for the jobs of one submission. Meanwhile it prints their output, and passes signals on to them."""

    _waiting: asyncio.Task[Sequence[Job]]
    """Dispatches until the jobs have ended, and returns them. Cancelling it leaves the jobs running."""

    def __init__(
        self,
        fleet: FleetCore,
        ids: Sequence[JobId],
        ports: Sequence[str],
        sync: Sequence[str],
        raw: bool,
        is_own: bool,
        head_start: HeadStart | None,
    ) -> None:
        self._head_start = head_start
        self._fleet = fleet
        self._jobs = fleet.jobs
        self._ids = ids
        self._sync_patterns = sync
        self._is_own = is_own

        self._board = wait.JobWaitBoard(fleet.jobs)
        """Shows the progress while the jobs wait."""
        self._stdout = _make_printer(sys.stdout, raw)
        self._stderr = _make_printer(sys.stderr, raw)
        self._signals: list[int] = []
        """The signals that have arrived so far."""
        self._announced_nodes: set[str] = set()
        self._tasks: list[asyncio.Task[Any]] = []

        self._elements = self._list_elements()
        # All jobs of a submission have the same spec, so any one will do.
        first_id = self._elements[0].id if self._elements else ids[0]
        self._spec = self._jobs.show(first_id).spec
        if sync and not is_own:  # for its own jobs, the command has checked this before submitting them
            engine = self._elements[0].engine if self._elements else ""
            if not engine:  # the queue names none, so ask which engine would run the job
                engine = self._jobs.engine_for(self._spec)
            check_sync(engine, self._spec, hint="omit it; the files arrive when the job ends")
        self._ports = JobForwards(fleet, first_id, ports, self._note)
        stdin_path = get_streamed_stdin(self._spec)
        self._stdin = StdinStream(stdin_path) if stdin_path and is_own else None
        self._finishing: asyncio.Task[None] | None = None
        """Completes the snapshot, after all else."""
        self._feeding: asyncio.Task[None] | None = None
        """Streams the input to the current attempt."""
        self._other_jobs = visits.UnattendedJobs(self._jobs, ids)
        """Other jobs that no dispatcher looks after. Waiting for ours may also fetch the results of those."""

    def _list_elements(self) -> Sequence[Job]:
        """Return the array elements that the ids name. If they name none, return all jobs of their submissions."""
        named = [self._jobs.show(id).job for id in self._ids if id.index is not None]
        return named or self._jobs.list(numbers=[id.number for id in self._ids])

    async def run(self) -> int:
        """Follow the jobs to their end, close the fleet, and return the exit status."""
        printing = self._start_tasks()
        first_id = self._ids[0]
        farewell = ""  # printed last, when a shell has given the screen back
        try:
            try:
                ended, _ = await asyncio.gather(self._waiting, printing)
            except BrokenPipeError:  # the reader of our output has exited, as in `gridtui run … | head`
                ended = await self._cancel_for_closed_pipe()
                self._note_as_reported()
                if not _list_failed(ended):  # the jobs had already succeeded, so the closed pipe is the only failure
                    raise
                _discard_stdout()  # or the last flush would fail too
                return self._choose_status(ended)
            # Read what the final report needs before the queue is closed. Leftovers are files that are still on nodes.
            leftovers = self._jobs.leftovers(self._ids)
            # Read the spec again, because it may have got its snapshot of the input files only when a job started.
            self._spec = self._fleet.job_system.queues.own.spec(first_id.number)
        except DetachedError as detached:
            farewell = f"{detached.reason}; {self._describe_detached()}"
            return detached.status
        except asyncio.CancelledError:  # as when `_on_signal` leaves without waiting
            farewell = self._describe_detached() if self._has_kept_shell() else self._describe_unwritable()
            last_signal = self._signals[-1] if self._signals else signal.SIGTERM
            return _SIGNAL_STATUS + last_signal
        except (SshError, EngineError) as error:
            farewell = f"{output.format_error(error)}; job {first_id} continues: gridtui run --attach {first_id}"
            return exits.UNREACHABLE
        finally:
            await self._close()
            if farewell:
                self._note(farewell)

        self._report_end(ended, leftovers)
        self._note_as_reported()
        return self._choose_status(ended)

    def _note_as_reported(self) -> None:
        """Keep later commands from reporting on the jobs again, unless the terminal has been closed."""
        if signal.SIGHUP not in self._signals:
            forget_ended(self._fleet, [id.number for id in self._ids if id.index is None])

    def _start_tasks(self) -> asyncio.Task[None]:
        """Start waiting, printing, drawing the progress and syncing. Return the task that prints."""
        self._jobs.on_warning = self._note
        pause_dispatcher_on_suspend(self._fleet.job_system.dispatching)  # after Ctrl-Z, others can still start jobs
        self._waiting = asyncio.create_task(self._jobs.wait(self._ids, self._board.on_progress))
        printing = asyncio.create_task(self._print_output())
        drawing = asyncio.create_task(self._board.tick())
        syncing = asyncio.create_task(self._sync_repeatedly())
        self._tasks += [self._waiting, printing, drawing, syncing]
        if self._head_start:
            self._tasks.append(asyncio.create_task(self._head_start.guard(self._ids[0])))
        if self._stdin:
            self._tasks.append(asyncio.create_task(self._stdin.read()))
        self._handle_signals()
        return printing

    async def _close(self) -> None:
        """Stop all tasks, tidy the terminal, and close the fleet."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._stdin:
            self._stdin.close()

        if sys.stderr.isatty():
            self._stderr.end_line()
        self._board.clear()
        self._other_jobs.print_deliveries()
        await self._finish_copies()
        await self._fleet.close()

    async def _finish_copies(self) -> None:
        """Let the head start complete the snapshot of a job that may run again. A further signal ends that."""
        if not self._head_start:
            return
        self._finishing = asyncio.create_task(self._head_start.finish(self._ids[0]))
        async with wait.HeadStartBoard(self._head_start).showing():
            await asyncio.wait([self._finishing])

    def _note(self, text: str) -> None:
        """Print a message of gridtui on standard error, on a line of its own."""
        with contextlib.suppress(OSError):  # Ctrl-C also ends a `tee` behind this command, or the terminal is closed
            self._stderr.end_line()
            self._board.note(text)

    async def _print_output(self) -> None:
        for job in self._elements:
            await follow_job(self._jobs, job.id, (self._stdout, self._stderr), note=self._note, on_start=self._on_start)

    async def _on_start(self, job: Job, attempt: Attempt) -> None:
        """Before an attempt's output is printed: say where it runs, forward the ports, and give it the terminal."""
        self._announce(job, attempt)
        if job.state in ENDED:
            return
        is_entered = self._stdin or uses_terminal(self._spec)
        request = find_request(self._fleet, job.id) if is_entered else None
        has_terminal = sys.stdin.isatty() and sys.stdout.isatty()
        if request and get_keep(self._spec) and has_terminal:
            await attach_shell(self._fleet, request, self._ports, job_end=self._waiting)
            return

        await self._ports.open(attempt.node)
        if request is None:
            return
        if self._stdin:
            self._start_feeding(self._stdin, request)
        elif get_keep(self._spec):
            self._note(f"without a terminal, the shell of job {job.id} stays detached; waiting for its end")
        elif self._is_own:
            # With --tty, the job only holds the resources. The command runs in an SSH session that enters it.
            await enter_job(self._fleet, request, self._spec.command, job_end=self._waiting)
            self._handle_signals()  # the session has replaced the handler of SIGINT
        else:
            self._note(f"cannot return to the shell of job {job.id}, which has no --keep; waiting for its end")

    def _start_feeding(self, stdin: StdinStream, request: StartRequest) -> None:
        """Stream the standard input to an attempt, and no longer to an earlier one."""
        if self._feeding:
            self._feeding.cancel()
        self._feeding = asyncio.create_task(stdin.feed(self._fleet, request, self._note))
        self._tasks.append(self._feeding)

    def _has_kept_shell(self) -> bool:
        """Whether the job is a shell with --keep that has not ended."""
        return bool(get_keep(self._spec)) and self._jobs.show(self._ids[0]).job.state not in ENDED

    def _describe_detached(self) -> str:
        id = self._ids[0]
        keep = duration(get_keep(self._spec))
        return f"job {id} goes on, and ends after {keep} without you; to return: gridtui run --attach {id}"

    def _announce(self, job: Job, attempt: Attempt) -> None:
        """Tell the user whose output follows, and what may surprise about the place where the attempt runs."""
        if job.item:
            self._note(output.styled(format_title(job), "bold", sys.stderr))
        if attempt.node not in self._announced_nodes:
            self._announce_sandbox(attempt)
        self._announce_place(job, attempt)
        self._announced_nodes.add(attempt.node)

    def _announce_sandbox(self, attempt: Attempt) -> None:
        """Say so if the node has put the attempt into a sandbox, although the job wanted none."""
        sandbox = self._spec.sandbox
        # The job has asked for the weakest level that the node allows, down to PLAIN, which is no sandbox.
        wants_no_sandbox = sandbox.weakest and sandbox.least == SandboxLevel.PLAIN
        level = attempt.level
        if wants_no_sandbox and level is not None and level != SandboxLevel.PLAIN:
            text = f"{attempt.node} requires a sandbox: with {level.word}, the job cannot see its home"
            self._note(clean(text))

    def _announce_place(self, job: Job, attempt: Attempt) -> None:
        """For a job that is not part of an array, say where and as whom it runs.

        Without a terminal, say it only if the job runs in another account than the user's own.
        """
        logins = _find_logins(self._fleet, attempt, self._spec)
        is_single_job = job.id.index is None
        if is_single_job and (sys.stderr.isatty() or logins.suggested):
            nodes = ", ".join((attempt.node, *attempt.peers))
            text = f"job {job.id} on {nodes}"
            if logins.running:
                text += f" as {logins.running}"
            if logins.suggested:
                text += f"; for your own home, add --user {logins.suggested}"
            self._note(output.styled(clean(text), "dim", sys.stderr))

    async def _sync_repeatedly(self) -> None:
        """With --sync, fetch the matching files at intervals, until cancelled. Each problem is reported once."""
        if not self._sync_patterns:
            return
        reported: set[str] = set()
        while True:
            await asyncio.sleep(_SYNC_INTERVAL)
            await self._sync_once(reported)

    async def _sync_once(self, reported: set[str]) -> None:
        """Fetch the files of --sync. Print the messages that are not in `reported` yet, and add them to it."""
        system = self._fleet.job_system
        # Each inventory has its own queue, and the jobs may have been submitted with another inventory.
        queue = system.queues.get_owner(self._ids[0].number)
        # `files` fetches what jobs have on their nodes, also while they are running.
        async with system.files.open_leftovers(queue) as files:
            results = await files.fetch_running(self._ids, outputs=self._sync_patterns, into="")  # "": the usual place
            for result in results:
                text = f"cannot sync: {output.format_error(result.error)}" if result.error else result.note
                if text and text not in reported:
                    reported.add(text)
                    self._note(clean(text))

    def _handle_signals(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
                asyncio.get_running_loop().add_signal_handler(number, self._on_signal, number)

    def _on_signal(self, number: int) -> None:
        """Take one more step with each signal: interrupt the jobs, then cancel them, then leave without waiting.

        The first step is taken only for Ctrl-C. A closed terminal (SIGHUP) leaves at once, and the jobs go on. So
        does any signal for a kept shell, unless we have just submitted it and it has not started.

        A job that has ended, but whose outputs cannot be written, is not stopped: a cancel would give them up.
        """
        self._signals.append(number)
        if self._finishing:
            self._finishing.cancel()
            return
        if self._stdin:
            self._stdin.interrupt()
        is_kept = get_keep(self._spec) and (self._announced_nodes or not self._is_own)
        # On the node, a shell starts the job in the background, and such a command ignores SIGINT. gridtui's runner
        # restores SIGINT only for a job that has a project (a directory that is sent along with it).
        can_interrupt = bool(self._spec.project) and may_use_runner(self._spec.engine)
        begins_gently = self._signals[0] == signal.SIGINT and can_interrupt
        steps_before_leaving = 2 if begins_gently else 1

        if number == signal.SIGHUP or is_kept or len(self._signals) > steps_before_leaving:
            self._waiting.cancel()
            return

        to_stop = self._ids
        if self._list_unwritable():
            to_stop = self._list_stoppable()
            self._tasks.append(asyncio.create_task(self._leave_when_stopped()))
        if not to_stop:
            return
        if begins_gently and len(self._signals) == 1:
            self._note(f"interrupting job {self._ids[0]}; press Ctrl-C again to terminate it")
            self._change_in_background(lambda: self._fleet.job_system.submitter.interrupt(to_stop))
        else:
            again = " again" if number == signal.SIGINT else ""
            self._note(f"cancelling job {self._ids[0]}; press Ctrl-C{again} to leave without waiting")
            self._change_in_background(lambda: self._jobs.cancel(to_stop))

    def _list_jobs(self, states: Iterable[JobState]) -> list[Job]:
        """Return those of the followed jobs that are in these states."""
        jobs = self._jobs.list(numbers=[id.number for id in self._ids], states=states)
        return [job for job in jobs if is_among(job.id, self._ids)]

    def _list_unwritable(self) -> list[JobId]:
        """Return the jobs that have ended, but whose outputs cannot be written."""
        with contextlib.suppress(StateError):  # the queue may be on the same disk
            return [job.id for job in self._list_jobs(PLACED) if has_unwritable_outputs(job)]
        return []

    def _list_stoppable(self) -> list[JobId]:
        """Return the jobs that wait or run."""
        return [job.id for job in self._list_jobs(set(JobState) - ENDED) if not has_unwritable_outputs(job)]

    async def _leave_when_stopped(self) -> None:
        """Leave as soon as only jobs with unwritable outputs remain. Those could keep us waiting for ever."""
        while self._list_stoppable():  # noqa: ASYNC110 - another process may be the dispatcher
            await asyncio.sleep(_UNWRITABLE_POLL_INTERVAL)
        if self._list_unwritable():
            self._waiting.cancel()

    def _describe_unwritable(self) -> str:
        """Say how to get the outputs that could not be written, or return "" if there are none."""
        ids = format_ids(self._list_unwritable())
        if not ids:
            return ""
        return f"the results of job {ids} stay on the node; once they can be written: gridtui job wait {ids}"

    def _change_in_background(self, change: Callable[[], object]) -> None:
        """Start a task that changes the queue as soon as no other process has locked it.

        If the queue cannot be written, as on a full disk, this leaves, because nothing would end the wait.
        """

        async def change_or_leave() -> None:
            try:
                await self._jobs.when_unlocked(change)
            except StateError as error:
                id = self._ids[0]
                self._note(f"cannot stop job {id}: {output.format_error(error)}; then: gridtui run --attach {id}")
                self._waiting.cancel()

        self._tasks.append(asyncio.create_task(change_or_leave()))

    async def _cancel_for_closed_pipe(self) -> Sequence[Job]:
        """Cancel the jobs because the reader of their output has exited, as a local command would end. Return them."""
        if not self._signals and not self._waiting.done():
            self._on_signal(signal.SIGPIPE)  # as the first signal, it cancels the jobs and decides the exit status
        return await self._waiting

    def _report_end(self, ended: Sequence[Job], leftovers: Sequence[Attempt]) -> None:
        """Say what the output and the exit status do not show: why jobs have failed, and which files are left."""
        if self._stdout.has_replaced and not sys.stdout.isatty():
            output.warning("control characters in the output were replaced; --raw keeps them")

        failed = _list_failed(ended)
        if failed and len(ended) > 1:
            wait.print_summary(ended)
        elif failed:
            job = failed[0]
            obvious_reasons = [f"exit status {job.exit}"]  # gridtui exits with that status itself
            if self._signals:
                obvious_reasons.append("cancelled")  # the user has just cancelled it
            else:
                obvious_reasons.append("")  # there is no reason to print
            if job.why not in obvious_reasons:
                reason = job.why.removeprefix("cancelled; ")
                details = "" if reason == job.state else f": {reason}"
                self._note(clean(f"job {job.id} {job.state}{details}"))

        wait.print_leftovers(ended, leftovers)
        if failed and not self._signals:
            # Name the files that were not sent to the node again, because one of them may be the cause.
            projects.report_withheld(self._spec, is_repeated=True)

    def _choose_status(self, ended: Sequence[Job]) -> int:
        """Return 0 if all jobs succeeded. Otherwise return the status of the first signal, or of the first failure."""
        failed = _list_failed(ended)
        if not failed:
            return exits.OK
        if self._signals:
            return _SIGNAL_STATUS + self._signals[0]
        return failed[0].exit or exits.FAILED  # a lost job, for example, has no exit status


def _list_failed(ended: Sequence[Job]) -> list[Job]:
    """Return the jobs that have not succeeded, including cancelled and lost ones."""
    return [job for job in ended if job.state is not JobState.SUCCEEDED]


def _make_printer(stream: TextIO, raw: bool) -> LivePrinter:
    """Return a printer for one stream of the jobs' output.

    It always replaces control characters for a terminal, and for a pipe unless `raw` is set. It never does for a
    regular file, which controls no terminal and may be meant to hold binary data.
    """
    if raw and not stream.isatty():
        return LivePrinter(stream, is_raw=True)
    is_file = stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    return LivePrinter(stream, is_raw=is_file)


def _discard_stdout() -> None:
    """Send all further writes to standard output to /dev/null."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


class _Logins(NamedTuple):
    """The user names that the announcement of a job mentions."""

    running: str = ""
    """The login that runs the job, or "" if it is unknown."""
    suggested: str = ""
    """The user's own login, to suggest for --user. It is "" unless the job runs in a separate account for jobs."""


def _find_logins(fleet: FleetCore, attempt: Attempt, spec: Spec) -> _Logins:
    """Look up the logins on an attempt's node. Nothing is suggested if the user has already chosen one with --user."""
    node = fleet.nodes.get(attempt.node)
    if node is None or is_scheduler(attempt.engine):
        return _Logins()
    if spec.user:
        return _Logins(running=spec.user)

    job_node = node.for_jobs()  # the same node, with the login for jobs as its `user`
    # `public` gives `<vault>` instead of a name that the inventory has encrypted.
    job_login = job_node.public("user") or ""
    has_separate_account = node.job_user not in (None, node.user)
    if not has_separate_account:
        return _Logins(running=job_login)
    own_login = node.public("user") or "LOGIN"  # a placeholder, if the inventory names no user
    return _Logins(running=job_login, suggested=own_login)
