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
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, TextIO

from ...errors import EngineError, SshError, UsageError
from ...jobs.model import ENDED, Attempt, Job, JobId, JobState, Spec, uses_terminal
from ...model import clean
from ...model.engines import features_of, is_scheduler, may_use_runner
from .. import exits, output
from ..interrupts import pause_dispatcher_on_suspend
from . import projects, shell, visits, wait
from .live import LivePrinter, follow_job

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_SYNC_INTERVAL = 5.0
"""Seconds between the fetches of --sync."""
_SIGNAL_STATUS = 128
"""As in shells, a command that a signal has ended exits with this plus the signal's number."""


async def follow_jobs(
    fleet: FleetCore,
    ids: Sequence[JobId],
    ports: Sequence[str],
    sync: Sequence[str],
    raw: bool,
    *,
    is_own: bool = False,
) -> int:
    """Print the output of each job in turn, close the fleet, and return the exit status of the first failure.

    `ports`, `sync` and `raw` are the values of --port, --sync and --raw. `is_own` says that this process has submitted
    the jobs; it is False for --attach.
    """
    return await _JobFollower(fleet, ids, ports, sync, raw, is_own).run()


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
        self, fleet: FleetCore, ids: Sequence[JobId], ports: Sequence[str], sync: Sequence[str], raw: bool, is_own: bool
    ) -> None:
        self._fleet = fleet
        self._jobs = fleet.jobs
        self._ids = ids
        self._ports = ports
        self._sync_patterns = sync
        self._is_own = is_own

        self._board = wait.JobWaitBoard()
        self._stdout = _make_printer(sys.stdout, raw)
        self._stderr = _make_printer(sys.stderr, raw)
        self._signals: list[int] = []
        """The signals that have arrived so far."""
        self._announced_nodes: set[str] = set()
        self._tasks: list[asyncio.Task[Any]] = []

        self._elements = self._list_elements()
        first_id = self._elements[0].id if self._elements else ids[0]
        self._spec = self._jobs.show(first_id).spec
        if sync and not is_own:  # for its own jobs, the command has checked this before submitting them
            engine = self._elements[0].engine if self._elements else ""
            engine = engine or self._jobs.engine_for(self._spec)
            check_sync(engine, self._spec, hint="omit it; the files arrive when the job ends")
        self._other_jobs = visits.UnattendedJobs(self._jobs, ids)

    def _list_elements(self) -> Sequence[Job]:
        """Return the array elements that the ids name. If they name none, return all jobs of their submissions."""
        named = [self._jobs.show(id).job for id in self._ids if id.index is not None]
        return named or self._jobs.list(numbers=[id.number for id in self._ids])

    async def run(self) -> int:
        """Follow the jobs to their end, close the fleet, and return the exit status."""
        printing = self._start_tasks()
        first_id = self._ids[0]
        try:
            try:
                ended, _ = await asyncio.gather(self._waiting, printing)
            except BrokenPipeError:
                ended = await self._cancel_for_closed_pipe()
                if not _list_failed(ended):
                    raise
                _discard_stdout()  # or the last flush would fail too
                return self._choose_status(ended)
            leftovers = self._jobs.leftovers(self._ids)
            self._spec = self._fleet.job_system.queues.own.spec(first_id.number)
        except asyncio.CancelledError:
            last_signal = self._signals[-1] if self._signals else signal.SIGTERM
            return _SIGNAL_STATUS + last_signal
        except (SshError, EngineError) as error:
            self._note(f"{output.format_error(error)}; job {first_id} continues: gridtui run --attach {first_id}")
            return exits.UNREACHABLE
        finally:
            await self._close()

        self._report_end(ended, leftovers)
        return self._choose_status(ended)

    def _start_tasks(self) -> asyncio.Task[None]:
        """Start waiting, printing, drawing the progress and syncing. Return the task that prints."""
        self._jobs.on_warning = self._note
        pause_dispatcher_on_suspend(self._fleet.job_system.dispatching)
        self._waiting = asyncio.create_task(self._jobs.wait(self._ids, self._board.on_progress))
        printing = asyncio.create_task(self._print_output())
        drawing = asyncio.create_task(self._board.tick())
        syncing = asyncio.create_task(self._sync_repeatedly())
        self._tasks += [self._waiting, printing, drawing, syncing]
        self._handle_signals()
        return printing

    async def _close(self) -> None:
        """Stop all tasks, tidy the terminal, and close the fleet."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

        if sys.stderr.isatty():
            self._stderr.end_line()
        self._board.clear()
        self._other_jobs.print_deliveries()
        await self._fleet.close()

    def _note(self, text: str) -> None:
        """Print a message of gridtui on standard error, on a line of its own."""
        with contextlib.suppress(BrokenPipeError):  # Ctrl-C also ends a `tee` behind this command
            self._stderr.end_line()
            self._board.note(text)

    async def _print_output(self) -> None:
        for job in self._elements:
            await follow_job(self._jobs, job.id, (self._stdout, self._stderr), self._note, self._on_start)

    async def _on_start(self, job: Job, attempt: Attempt) -> None:
        """Before an attempt's output is printed: say where it runs, forward the ports, and give it the terminal."""
        self._announce(job, attempt)
        if job.state in ENDED:
            return
        if self._ports:
            await self._forward_ports(attempt.node)
        if uses_terminal(self._spec) and self._is_own:
            await shell.enter_job(self._fleet, job.id, self._spec.command, self._waiting)
            self._handle_signals()  # the session has replaced the handler of SIGINT

    def _announce(self, job: Job, attempt: Attempt) -> None:
        """Say if the node imposes a sandbox, once for each node. For a single job, say where and as whom it runs."""
        wants_no_sandbox = self._spec.sandbox.weakest and not self._spec.sandbox.least
        if attempt.level and wants_no_sandbox and attempt.node not in self._announced_nodes:
            text = f"{attempt.node} requires a sandbox: with {attempt.level.word}, the job cannot see its home"
            self._note(clean(text))

        job_login, own_login = _find_logins(self._fleet, attempt, self._spec)
        if job.id.index is None and (sys.stderr.isatty() or own_login):
            nodes = ", ".join((attempt.node, *attempt.peers))
            text = f"job {job.id} on {nodes}"
            if job_login:
                text += f" as {job_login}"
            if own_login:
                text += f"; for your own home, add --user {own_login}"
            self._note(output.styled(clean(text), "dim", sys.stderr))
        self._announced_nodes.add(attempt.node)

    async def _forward_ports(self, node: str) -> None:
        """Forward the ports to a node, instead of the node of an earlier attempt."""
        await self._fleet.forwards.close()
        for port in self._ports:
            try:
                forward = await self._fleet.forwards.add(node, port)
                self._note(clean(f"forwarding http://{forward.address}/ to {node}:{forward.port}"))
            except UsageError as error:
                self._note(output.format_error(error))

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
        queue = system.queues.get_owner(self._ids[0].number)
        async with system.files.open_leftovers(queue) as files:
            results = await files.fetch_running(self._ids, self._sync_patterns, "")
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

        The first step is taken only for Ctrl-C. A closed terminal (SIGHUP) leaves at once, and the jobs go on.
        """
        self._signals.append(number)
        # Only a project's command gets SIGINT back from the shell that starts it in the background.
        can_interrupt = bool(self._spec.project) and may_use_runner(self._spec.engine)
        begins_gently = self._signals[0] == signal.SIGINT and can_interrupt
        steps_before_leaving = 2 if begins_gently else 1

        if number == signal.SIGHUP or len(self._signals) > steps_before_leaving:
            self._waiting.cancel()
        elif begins_gently and len(self._signals) == 1:
            self._note(f"interrupting job {self._ids[0]}; press Ctrl-C again to terminate it")
            self._change_in_background(lambda: self._fleet.job_system.submitter.interrupt(self._ids))
        else:
            again = " again" if number == signal.SIGINT else ""
            self._note(f"cancelling job {self._ids[0]}; press Ctrl-C{again} to leave without waiting")
            self._change_in_background(lambda: self._jobs.cancel(self._ids))

    def _change_in_background(self, change: Callable[[], object]) -> None:
        """Start a task that changes the queue as soon as no other process has locked it."""
        self._tasks.append(asyncio.create_task(self._jobs.when_unlocked(change)))

    async def _cancel_for_closed_pipe(self) -> Sequence[Job]:
        """Cancel the jobs because the reader of their output has exited, as a local command would end. Return them."""
        if not self._signals and not self._waiting.done():
            self._on_signal(signal.SIGPIPE)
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
            obvious_reasons = (f"exit status {job.exit}", "cancelled" if self._signals else "")
            if job.why not in obvious_reasons:
                reason = job.why.removeprefix("cancelled; ")
                self._note(clean(f"job {job.id} {job.state}: {reason}"))

        wait.print_leftovers(ended, leftovers)
        if failed and not self._signals:  # a file that was not sent may be the cause
            projects.report_withheld(self._spec, is_repeated=True)

    def _choose_status(self, ended: Sequence[Job]) -> int:
        """Return 0 if all jobs succeeded. Otherwise return the status of the first signal, or of the first failure."""
        failed = _list_failed(ended)
        if not failed:
            return exits.OK
        if self._signals:
            return _SIGNAL_STATUS + self._signals[0]
        return failed[0].exit or exits.FAILED


def _list_failed(ended: Sequence[Job]) -> list[Job]:
    """Return the jobs that have not succeeded, including cancelled and lost ones."""
    return [job for job in ended if job.state is not JobState.SUCCEEDED]


def _make_printer(stream: TextIO, raw: bool) -> LivePrinter:
    """Return a printer that sanitises the job's output, except for a file, and for a pipe with --raw.

    Output that goes to a file controls no terminal, and may be binary.
    """
    if raw and not stream.isatty():
        return LivePrinter(stream, is_raw=True)
    is_file = stat.S_ISREG(os.fstat(stream.fileno()).st_mode)
    return LivePrinter(stream, is_raw=is_file)


def _discard_stdout() -> None:
    """Send all further writes to standard output to /dev/null."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _find_logins(fleet: FleetCore, attempt: Attempt, spec: Spec) -> tuple[str, str]:
    """Return the login that runs a job, or "" if it is unknown, and the user's own login on that node.

    The second is "" unless the node runs jobs in a separate account and the user has not chosen a login.
    """
    node = fleet.nodes.get(attempt.node)
    if node is None or is_scheduler(attempt.engine):
        return "", ""
    if spec.user:
        return spec.user, ""

    job_login = node.for_jobs().public("user") or ""
    has_separate_account = node.job_user not in (None, node.user)
    if not has_separate_account:
        return job_login, ""
    return job_login, node.public("user") or "LOGIN"
