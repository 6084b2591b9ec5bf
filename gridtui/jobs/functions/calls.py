"""Submit function calls as jobs, one per call or bundle, and resolve one future per call.

A bundle is several calls that one job makes, one after the other. A submission is one job or an array of jobs, and has
a number. The payload is the set of files that its jobs get (payload.py). The dispatcher is the loop that starts the
queue's jobs and collects their results; only one process at a time runs it.

A job's `spec` is its specification, and `spec.where` selects its nodes. Its project is a local folder that is copied to
the node, so that the job runs in it. A scheduler is a system such as Slurm, which chooses the nodes by itself.

Jobs continue if the caller dies. `find` recovers their results from the queue.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import logging
import math
import os
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from ..._base.fanout import Stop
from ..._base.store import ensure_state_dir
from ...errors import GridtuiError, LockedError, UsageError
from ..dispatch.routing import SCHEDULERS
from ..files.logs import JobLogStore
from ..jobs import get_system
from ..model import (
    ENDED,
    FUNCTION_OUTPUTS,
    PLACED,
    PROJECT_OUTPUTS,
    AttemptKey,
    Input,
    Job,
    JobId,
    JobState,
    Spec,
    SubmissionStage,
)
from ..secrets import read_quietly
from ..spec import Submission
from ..spec.arrays import format_ids
from ..spec.form import parse_keywords
from ..spec.parsers import suggest_name
from ..staging.ignore import is_sent
from ..staging.secret_files import SecretFiles, describe_withheld
from ..summaries import describe_unconfirmed_cancel
from . import environments, payload, results
from .call_warnings import CallWarnings
from .environments import Environment, RunOnNodes
from .on_node import PAYLOAD_DIR, SEPARATE, TIMED
from .options import resolve_paths
from .pickling import send_own_code, take_warnings
from .results import CallFailure, JobError
from .variables import find_embedded_secrets

if TYPE_CHECKING:
    from ..jobs import Jobs

POLL_INTERVAL = 0.05
"""Minimum seconds between polls of the queue."""
CANCEL_TIMEOUT = 5.0
"""Seconds to wait for cancelled jobs to end."""
ENVIRONMENT_TTL = 600.0
"""Seconds before an environment is checked again on the nodes."""
PRUNE_INTERVAL = 10.0
"""Minimum seconds between scans for old payloads; each separately submitted call has a directory."""
QUIET_WAIT = 5.0
"""Seconds before the reason for waiting is logged. At first, the facts of the nodes may be unknown."""
BATCH = 500
"""Submissions per query."""
TIMED_CALLS = 4
"""How many calls are measured to choose the size of bundles."""
BUNDLE_SECONDS = 2.0
"""How long a bundle should run. Starting a job takes about a tenth of that."""
_UNSUBMITTED_PAYLOAD_SECONDS = 30 * 86400
"""How long a payload without submissions is kept. Another process may still be writing it."""
_ITEMS = "GRIDTUI_ITEMS"
"""The job variable that stores the total number of calls, for `find`."""
_BUNDLE = "GRIDTUI_BUNDLE"
"""The job variable that stores the number of calls per job, for `find`."""

_MAX_JOBS_PER_CPU = 8

NUMBERS_FILE = "numbers"
"""The file in a payload directory that lists its submissions."""

_log = logging.getLogger("gridtui")


class JobFuture[R](asyncio.Future[R]):
    """The result of one call. Awaiting it raises the function's exception, or JobError."""

    def __init__(self, id: JobId, on_cancel: Callable[[JobFuture[Any]], None]) -> None:
        super().__init__()
        self.id = id
        """The job id, shared by the calls of a bundle."""
        self._on_cancel = on_cancel

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the call. The job is cancelled once all its calls are."""
        is_cancelled = super().cancel(msg)
        if is_cancelled:
            self._on_cancel(self)
        return is_cancelled


class _Part(NamedTuple):
    """One of the submissions over which calls are split if their arguments are large. Usually there is only one."""

    submission: Submission
    call_counts: list[int]
    """The number of calls in each of its jobs."""


@dataclass(slots=True, eq=False)
class _PendingCalls:
    """The calls of one submission whose results are still awaited."""

    number: int
    spec: Spec
    trust: bool
    """Whether results may contain any class, and so could run code on this machine."""
    futures: dict[JobId, list[JobFuture[Any]]]
    """The futures of the calls of each job that has not ended."""
    ended: int = 0
    """Number of ended jobs at the last poll."""
    began: float = field(default_factory=time.monotonic)

    def list_futures(self) -> list[JobFuture[Any]]:
        """Return the futures of all jobs, in the order of the calls."""
        futures: list[JobFuture[Any]] = []
        for bundle in self.futures.values():
            futures += bundle
        return futures


class FunctionCalls:
    """Runs the function calls of one fleet as jobs, and resolves their futures in a background task."""

    def __init__(self, jobs: Jobs, run: RunOnNodes, probed: bool = True) -> None:
        """`probed` means that the fleet knows which nodes have Python."""
        self._jobs = jobs
        self._run = run
        self._probed = probed
        self._pending: set[_PendingCalls] = set()
        self._to_cancel: set[JobId] = set()
        self._cancelling: asyncio.Task[None] | None = None
        self._environments: dict[tuple[str, str], tuple[float, Environment]] = {}
        """(time of the last check, environment) by requirements and selection."""
        self._pruned_at = -math.inf
        self._held = 0
        """The number of open `holding` contexts."""
        self._why = ""
        """The last logged reason for waiting."""
        self._warnings = CallWarnings(jobs)
        self._wake = asyncio.Event()
        """Ends the pause between two polls of the queue."""
        self._following: asyncio.Task[None] | None = None

    async def submit(
        self, function: Any, wanted: Sequence[payload.Call], *, bundle: int = 1, trust: bool = False, **options: Any
    ) -> list[JobFuture[Any]]:
        """Submit `bundle` calls per job and return a future for each call. Raises like `Jobs.submit`.

        `wanted` has the arguments of each call. With `trust`, results may contain any class, and so could run code on
        this machine. `options` are the fields of a job file.
        """
        if bundle < 1:
            raise UsageError(f"invalid bundle {bundle}: must be at least 1")
        if not wanted:
            return []

        def pack_bundles() -> Iterable[payload.PackedCalls]:
            for start in range(0, len(wanted), bundle):
                yield payload.pack_calls(wanted[start : start + bundle], first=start + 1)

        return await self.submit_calls(function, pack_bundles, trust=trust, **options)

    async def submit_bundled(
        self, function: Any, wanted: Sequence[payload.Call], **options: Any
    ) -> AsyncIterator[list[JobFuture[Any]]]:
        """Like `submit`, but choose the size of the bundles, so that each runs for about `BUNDLE_SECONDS`.

        The first calls run alone and are timed. Their futures are yielded first, and then those of all other calls.
        A few calls are not worth this, and are yielded as one list.
        """
        # Pickle the function only once, so that all calls see the same values.
        function = await asyncio.to_thread(payload.pack_function, function)
        # These options apply to a whole job, but the user means them for each call. `wall` is the time limit.
        has_option_per_call = any(name in options for name in ("wall", "outputs", "log"))
        if len(wanted) <= 2 * TIMED_CALLS or has_option_per_call:
            yield await self.submit(function, wanted, bundle=1, **options)
            return

        at_once = int(options.get("at_once") or 0)  # the most jobs that may run together; 0 for no limit
        # SEPARATE makes the node give each call of a bundle its own copy of the arguments. The timed calls get this
        # variable too, so that their time includes the copying.
        env = options.get("env") or {}
        options["env"] = {**env, SEPARATE: "1"}

        # Run the first calls alone, and measure them. TIMED makes the node log their duration.
        timed_options: dict[str, Any] = {**options, "env": {**options["env"], TIMED: "1"}}
        timed_count = min(TIMED_CALLS, at_once) if at_once else TIMED_CALLS
        timed = await self.submit(function, wanted[:timed_count], bundle=1, **timed_options)
        yield timed
        if at_once:  # the limit applies to each submission by itself, so the two must not overlap
            await asyncio.wait(timed)
        seconds_per_call = await self._measure(timed)

        rest = wanted[len(timed) :]
        bundle = int(BUNDLE_SECONDS / max(seconds_per_call, 1e-6))
        if bundle > 1:
            slots = at_once or await self.count_slots(options)
            # A slot is room for one running job. Keep the bundles so small that each slot gets about two.
            calls_per_slot = len(rest) / slots
            bundle = min(bundle, math.ceil(calls_per_slot / 2))
        yield await self.submit(function, rest, bundle=max(1, bundle), **options)

    async def _measure(self, futures: Sequence[JobFuture[Any]]) -> float:
        """Wait until one of these timed calls has ended, and return the seconds that the slowest ended call took.

        The result is infinite if a call runs too long for bundles, or if no log tells a time.
        """
        number = futures[0].id.number
        while not any(future.done() for future in futures):
            for job in self._jobs.list(numbers=[number], states=[JobState.RUNNING]):
                if job.started and time.time() - job.started > 2 * BUNDLE_SECONDS:
                    return math.inf
            await asyncio.wait(futures, timeout=POLL_INTERVAL, return_when=asyncio.FIRST_COMPLETED)

        logs = JobLogStore(self._jobs.queue_id)
        durations = []
        for job in self._jobs.list(numbers=[number], states=ENDED):
            key = AttemptKey(self._jobs.queue_id, job.id, job.attempt)
            seconds = results.read_seconds(logs.log(key))
            if seconds is not None:
                durations.append(seconds)
        return max(durations, default=math.inf)

    async def count_slots(self, options: Mapping[str, Any]) -> int:
        """Return how many jobs with these options the nodes could run at once."""
        # `trust` and `requirements` are handled by `submit_calls`, and do not affect how many jobs fit.
        job_options = {key: value for key, value in options.items() if key not in ("trust", "requirements")}
        spec = _parse_options(job_options, name="", jobs=self._jobs, probed=self._probed).spec
        engine = self._jobs.engine_for(spec)
        if engine in SCHEDULERS:
            node_cpus = [node.cpus or 0 for node in await self._jobs.engine_nodes(engine)]
        else:
            own_nodes = await self._jobs.offers(contact=False)  # those on which gridtui itself places jobs
            node_cpus = [node.cpus for node in own_nodes]
        min_cpus_per_job = 1 / _MAX_JOBS_PER_CPU  # tiny requests would give a huge number of slots
        cpus_per_job = max(spec.needs.cpus, min_cpus_per_job)
        slots = sum(int(cpus / cpus_per_job) for cpus in node_cpus)
        return max(1, slots)

    async def submit_calls(
        self,
        function: Any,
        jobs: Callable[[], Iterable[payload.PackedCalls]],
        *,
        trust: bool,
        **options: Any,
    ) -> list[JobFuture[Any]]:
        """Write the payload, submit its jobs, and return a future for each call. Warn of what the jobs will not get.

        `jobs` is called in a thread, and returns the pickled calls of each job. If `function` is None, each call
        includes its own function. `trust` and `options` are as in `submit`.
        """
        options = resolve_paths(options)  # before the first await, after which the working directory may differ
        requirements = options.pop("requirements", ())
        function = await asyncio.to_thread(payload.pack_function, function)
        submission = _parse_options(options, function.name, self._jobs, self._probed)
        if requirements:
            submission = await self._add_environment(submission, requirements)
        await self._warn_of_project(submission.spec)
        self._prune_payloads()

        directory = Path(tempfile.mkdtemp(dir=_make_payload_root()))
        try:
            parts, withheld_variables = await asyncio.to_thread(_write_payload, directory, function, jobs, submission)
            secrets = await asyncio.to_thread(_find_sent_secrets, directory)
            self._warnings.warn_of_secrets(secrets)
            numbers = await self._jobs.submit_all([part.submission for part in parts])
        except BaseException:
            shutil.rmtree(directory)
            raise
        # `_prune_payloads` reads this file to find the jobs that need the payload.
        (directory / NUMBERS_FILE).write_text(" ".join(map(str, numbers)))

        self._warnings.warn_of_variables(withheld_variables, submission.spec)
        for warning in take_warnings():  # those that were noted during pickling
            self._warnings.warn_once(topic=warning, message=warning)

        futures = []
        for number, part in zip(numbers, parts, strict=True):
            array_ids = [JobId(number, index) for index in part.submission.array]
            ids = array_ids or [JobId(number)]  # a single job has no index
            calls_per_job = dict(zip(ids, part.call_counts, strict=True))
            futures += self._track(number, part.submission.spec, trust, calls_per_job, self._schedule_cancel)
        return futures

    async def _warn_of_project(self, spec: Spec) -> None:
        """Warn of the local files that the jobs do not get, or find under other relative paths."""
        warning = await asyncio.to_thread(describe_withheld, spec)
        if warning:
            self._warnings.warn_once(topic="secret files", message=warning)
        await self._warnings.warn_of_ignored_files(spec)
        self._warnings.warn_of_subfolder(spec)

    async def environment(self, requirements: str | Path | Sequence[str], where: str) -> Environment:
        """Create a Python environment on the nodes `where`, unless that was done recently. See `Fleet.environment`."""
        text = environments.read_requirements(requirements)
        key = (text, where)
        checked_at, cached = self._environments.get(key, (-math.inf, None))
        if cached is None or time.monotonic() - checked_at > ENVIRONMENT_TTL:
            cached = await environments.create_environment(self._run, text, where, self._jobs.queue_id)
            self._environments[key] = time.monotonic(), cached
        return cached

    async def prepare(self, submission: Submission) -> Submission:
        """Create the Python environment that an ordinary job requires, and return the job so that it uses that."""
        environment = await self.environment(submission.requirements.splitlines(), submission.spec.where)
        return replace(submission, spec=environment.equip(submission.spec), requirements="")

    async def _add_environment(self, submission: Submission, requirements: str | Path | Sequence[str]) -> Submission:
        """Create a Python environment, and return the submission so changed that its calls run in it."""
        spec = submission.spec
        environment = await self.environment(requirements, spec.where)
        sandbox = replace(spec.sandbox, mounts=(*spec.sandbox.mounts, environment.mount))
        where = f"({spec.where}) & ({environment.where})" if spec.where else environment.where
        command = payload.COMMAND.format(environment.python)
        return replace(submission, spec=replace(spec, command=command, where=where, sandbox=sandbox))

    def _prune_payloads(self) -> None:
        """Remove payloads whose jobs have all succeeded or were pruned. Other jobs can still be retried."""
        if time.monotonic() - self._pruned_at < PRUNE_INTERVAL:
            return
        self._pruned_at = time.monotonic()
        for directory in _make_payload_root().iterdir():
            with contextlib.suppress(OSError):
                if not self._is_payload_needed(directory):
                    shutil.rmtree(directory)

    def _is_payload_needed(self, directory: Path) -> bool:
        """Whether a job may still run with the payload in this directory. Raises OSError."""
        numbers_file = directory / NUMBERS_FILE
        if not numbers_file.exists():
            return time.time() - directory.stat().st_mtime < _UNSUBMITTED_PAYLOAD_SECONDS
        numbers = [int(number) for number in numbers_file.read_text().split()]
        submissions = self._jobs.progress(numbers=numbers)
        return any(submission.counts.get(JobState.SUCCEEDED, 0) < submission.jobs for submission in submissions)

    def find(self, number: int, *, trust: bool = False) -> list[JobFuture[Any]]:
        """Return futures for the calls of an earlier submission by any process. Raises UsageError.

        Cancelling these futures does not cancel jobs.
        """
        jobs = self._jobs.list(numbers=[number])
        first_id = jobs[0].id if jobs else JobId(number)  # without jobs, `show` raises the error for an unknown job
        spec = self._jobs.show(first_id).spec
        if _ITEMS not in spec.env:
            raise UsageError(f"job {number} is not a function call")
        calls_left = int(spec.env[_ITEMS])
        bundle = int(spec.env[_BUNDLE])
        counts = {}
        for job in jobs:
            counts[job.id] = min(bundle, calls_left)
            calls_left -= bundle
        return self._track(number, spec, trust, counts, on_cancel=lambda future: None)

    def _track(
        self,
        number: int,
        spec: Spec,
        trust: bool,
        counts: Mapping[JobId, int],
        on_cancel: Callable[[JobFuture[Any]], None],
    ) -> list[JobFuture[Any]]:
        """Return a future for each call of a submission, and make sure that a task resolves them.

        `counts` has the number of calls in each job. `on_cancel` is called with each future that is cancelled.
        """
        futures = {}
        for id, count in counts.items():
            futures[id] = [JobFuture[Any](id, on_cancel) for _ in range(count)]
        pending = _PendingCalls(number, spec, trust, futures)
        self._pending.add(pending)
        self._wake.set()
        if self._following is None or self._following.done():
            self._following = asyncio.create_task(self._follow(), name="follow calls")
        return pending.list_futures()

    @asynccontextmanager
    async def holding(self) -> AsyncIterator[None]:
        """Keep dispatching between calls, so that the next one begins at once."""
        self._held += 1
        try:
            yield
        finally:
            self._held -= 1
            self._wake.set()

    # ---- results ----

    async def _follow(self) -> None:
        """Resolve futures until none is pending, and dispatch unless another process does."""
        while self._pending:  # new calls may arrive while the dispatcher stops
            stop = Stop()
            dispatching = asyncio.create_task(self._dispatch(stop), name="dispatch calls")
            try:
                await self._poll_until_idle(dispatching)
            except Exception as error:  # usually a queue error; jobs on nodes continue
                self._fail_pending(error)
            finally:
                stop.ask()
                await asyncio.gather(dispatching, return_exceptions=True)

    async def _poll_until_idle(self, dispatching: asyncio.Task[None]) -> None:
        """Poll the queue while calls are pending or `holding` is open. Raises the error of `dispatching`, if any."""
        while self._pending or self._held:
            self._wake.clear()
            began = time.monotonic()
            await self._poll()
            if dispatching.done():
                dispatching.result()  # raises

            if self._held and not self._pending:
                pause = None  # nothing can change until the next call
            else:
                poll_seconds = time.monotonic() - began
                pause = max(POLL_INTERVAL, 5 * poll_seconds)  # so that polling takes only a part of the time
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), pause)

    async def _dispatch(self, stop: Stop) -> None:
        """Run the dispatcher until `stop` is requested. While another process runs it, keep trying to take over."""
        while not stop.count:  # the number of requests to stop
            try:
                await self._jobs.dispatch(stop)
            except LockedError:
                await asyncio.sleep(POLL_INTERVAL)

    async def _poll(self) -> None:
        """Resolve the futures of jobs that ended since the last poll, and log why submissions still wait."""
        # A number can have several entries, because `find` may follow a submission that is followed already.
        pending: dict[int, list[_PendingCalls]] = defaultdict(list)
        for submission in self._pending:
            pending[submission.number].append(submission)
        numbers = list(pending)
        for start in range(0, len(numbers), BATCH):
            changed = []
            # A `progress` is the queue's summary of one submission. `counts` has its number of jobs in each state.
            for progress in self._jobs.progress(numbers=numbers[start : start + BATCH]):
                entries = pending[progress.number]
                ended_count = sum(progress.counts.get(state, 0) for state in ENDED)
                for submission in entries:
                    if ended_count != submission.ended:
                        submission.ended = ended_count
                        changed.append(submission)

                has_not_begun = progress.group is SubmissionStage.WAITING and ended_count == 0
                if has_not_begun:
                    self._log_waiting(entries[0], reason=progress.why, pending_numbers=numbers)
            if changed:
                await self._collect_results(changed)

    def _log_waiting(self, submission: _PendingCalls, reason: str, pending_numbers: Sequence[int]) -> None:
        """Log why a submission has waited for long, unless that was just logged, or other pending calls have a node."""
        if not reason or reason == self._why:
            return
        if time.monotonic() - submission.began <= QUIET_WAIT:
            return
        jobs_on_nodes = self._jobs.list(numbers=pending_numbers[:BATCH], states=PLACED, limit=1)
        if jobs_on_nodes:
            return
        self._why = reason
        _log.warning("job %s is waiting: %s", submission.number, reason)

    async def _collect_results(self, changed: Sequence[_PendingCalls]) -> None:
        """Read the results of the ended jobs of these submissions, log their warnings, and resolve their futures."""
        numbers = list({submission.number for submission in changed})
        jobs = {job.id: job for job in self._jobs.list(numbers=numbers, states=ENDED)}
        for submission in changed:
            ended = [jobs[id] for id in submission.futures if id in jobs]
            # Results can be large, so do not block the event loop.
            outcomes = await asyncio.to_thread(_read_outcomes, self._jobs.queue_id, ended, submission)

            self._warnings.warn_of_unfetched_files(ended, submission.spec)
            self._warnings.warn_of_delivery(ended, submission.spec)
            # A warning about the jobs that were interrupted, and so may have run twice.
            repeats = get_system(self._jobs).waiter.describe_repeats(ended)
            if repeats:
                self._warnings.warn_sparingly(kind="repeated calls", message=repeats)

            for job, (job_outcomes, differences) in zip(ended, outcomes, strict=True):
                self._warnings.warn_of_differences(job, submission.spec, differences)
                futures = submission.futures.pop(job.id)
                for future, outcome in zip(futures, job_outcomes, strict=True):
                    _resolve(future, outcome)
            if not submission.futures:
                self._pending.discard(submission)

    def _fail_pending(self, error: Exception) -> None:
        """Make all unresolved futures raise this error, and stop following their jobs."""
        for submission in self._pending:
            for future in submission.list_futures():
                if not future.done():
                    future.set_exception(error)
                    future.exception()  # otherwise asyncio logs each future that is never awaited
        self._pending.clear()

    async def close(self) -> None:
        """Stop waiting for results. Jobs continue unless they were cancelled."""
        if not self._following:
            return
        await self._wait_for_cancelled_jobs()
        numbers = sorted({submission.number for submission in self._pending})
        listed = ", ".join(map(str, numbers))
        hint = f"get their results with results({listed})"
        self._fail_pending(JobError("the fleet was closed before its jobs had ended", hint=hint))
        self._wake.set()
        with contextlib.suppress(asyncio.CancelledError):
            await self._following

    # ---- cancellation ----

    async def gather(self, futures: Sequence[JobFuture[Any]], return_exceptions: bool) -> list[Any]:
        """Return the results in order. An exception cancels the remaining calls."""
        try:
            return list(await asyncio.gather(*futures, return_exceptions=return_exceptions))
        except BaseException:
            for future in futures:
                future.cancel()
            await self._wait_for_cancelled_jobs()
            raise

    async def _wait_for_cancelled_jobs(self) -> None:
        """Wait up to `CANCEL_TIMEOUT` seconds for cancelled jobs to end, and warn of those that have not."""
        until = time.monotonic() + CANCEL_TIMEOUT
        while ids := self._list_cancelled():
            if time.monotonic() > until:
                warning = describe_unconfirmed_cancel(format_ids(ids, width=200))
                self._warnings.warn_once(topic=warning, message=warning)
                return
            await asyncio.sleep(POLL_INTERVAL)

    def _list_cancelled(self) -> list[JobId]:
        """Return the jobs that have not ended, and that have a cancelled call."""
        ids = []
        for submission in self._pending:
            for id, futures in submission.futures.items():
                if any(future.cancelled() for future in futures):
                    ids.append(id)
        return sorted(ids)

    def _schedule_cancel(self, future: JobFuture[Any]) -> None:
        """Note that a future was cancelled, and make sure that a task will cancel its job."""
        if self._cancelling is None or self._cancelling.done():
            # The task starts only after our caller has yielded to the event loop. So it finds all the futures that were
            # cancelled together, which may be thousands, and cancels their jobs in one transaction.
            self._cancelling = asyncio.create_task(self._cancel_when_unlocked())
        self._to_cancel.add(future.id)

    async def _cancel_when_unlocked(self) -> None:
        """Cancel the noted jobs as soon as no other process has locked the queue. A failure is only logged."""
        try:
            await self._jobs.when_unlocked(self._cancel)
        except GridtuiError as error:
            _log.warning("cannot cancel %d jobs: %s", len(self._to_cancel), error)
        self._to_cancel = set()

    def _cancel(self) -> None:
        """Cancel jobs whose futures are all cancelled."""
        still_wanted = set()
        for submission in self._pending:
            for id in self._to_cancel & submission.futures.keys():
                if not all(future.cancelled() for future in submission.futures[id]):
                    still_wanted.add(id)
        self._jobs.cancel(list(self._to_cancel - still_wanted))


def _make_payload_root() -> Path:
    """Return the directory with one subdirectory per `submit_calls`."""
    path = ensure_state_dir() / "functions"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def _parse_options(options: Mapping[str, Any], name: str, jobs: Jobs, probed: bool) -> Submission:
    """Build the submission for calls of the function `name`, still without its payload. Raises UsageError.

    `options` are the fields of a job file. `probed` means that the fleet knows which nodes have Python.
    """
    for option in ("run", "script", "jobs", "defaults", "array", "each"):
        if option in options:
            raise UsageError(f"unknown option {option}: each call is a job")
    default_name = suggest_name(name.strip("<>")) or "function"  # the brackets are those of `<lambda>`
    command = payload.COMMAND.format("")  # the placeholder is for the Python of an environment, and there is none yet
    submission = parse_keywords(command, defaults={"name": default_name}, keywords=options)
    spec = submission.spec

    where = spec.where
    # A scheduler's nodes need not be in the inventory, and its jobs may get Python from an image.
    if probed and jobs.engine_for(spec) not in SCHEDULERS:
        nodes_with_python = payload.WHERE
        where = f"({where}) & {nodes_with_python}" if where else nodes_with_python

    # Late inputs are read when a job starts, and not saved at submission. The payload never changes, so it needs no
    # saving. But the flag applies to all inputs, so the user's choice stands if the user has inputs too.
    late_inputs = spec.late_inputs or not spec.inputs

    outputs = (*spec.outputs, *FUNCTION_OUTPUTS)  # adds the folder of the results
    fetches_whole_project = spec.project and not spec.outputs
    # A function may not run on several nodes or under MPI (`has_ranks`). The later check for that recognises a function
    # by `FUNCTION_OUTPUTS`, so such a job must keep them.
    if fetches_whole_project and not spec.has_ranks:
        outputs = PROJECT_OUTPUTS  # all files, including the results
    return replace(submission, spec=replace(spec, where=where, outputs=outputs, late_inputs=late_inputs))


def _find_sent_secrets(directory: Path) -> set[str]:
    """Return the names of the secret variables whose values are in the payload in `directory`. Blocks."""
    paths = [directory / "function", *directory.glob("arguments-*")]
    secret_files = SecretFiles()  # the files that were given to earlier jobs with --secret-file
    in_files: list[tuple[str, str]] = []  # the name and value of each variable in them
    for path in secret_files:
        in_files += read_quietly(path).items()
    return find_embedded_secrets(paths, secret_files.list_variables(), in_files)


def _write_payload(
    directory: Path,
    function: payload.PackedFunction,
    jobs: Callable[[], Iterable[payload.PackedCalls]],
    submission: Submission,
) -> tuple[list[_Part], set[str]]:
    """Write the payload files into `directory`. If the arguments are large, they are split over several submissions.

    Returns these submissions, and the names of the environment variables that the function reads but will not get.
    """
    # `at_once` limits the running jobs of one submission. After a split, each part could run that many.
    max_file_bytes = math.inf if submission.spec.at_once else payload.BLOCK
    (directory / "run").write_bytes(payload.build_program())
    sent = dict(function.variables.sent)
    withheld = set(function.variables.withheld)

    def note_variables(calls: payload.PackedCalls) -> payload.PackedCalls:
        """Add the environment variables of one job's calls to `sent` and `withheld`, and pass the calls on."""
        for name, value in calls.variables.sent:
            sent.setdefault(name, value)
        withheld.update(calls.variables.withheld)
        return calls

    parts = []
    # The context finds the modules of the calling program. That is slow, so it is entered once for all jobs.
    with send_own_code():
        # The calls are pickled only as the loop asks for the next block, so `sent` grows during the loop.
        blocks = payload.pack_arguments(map(note_variables, jobs()), max_file_bytes)
        for number, (call_counts, data) in enumerate(blocks):
            arguments_file = directory / f"arguments-{number}"
            arguments_file.write_bytes(data)
            with_payload = _attach_payload(submission, arguments_file, call_counts, sent)
            parts.append(_Part(with_payload, call_counts))
        function_file = payload.build_function_file(function, _list_project_paths(submission.spec))
        (directory / "function").write_bytes(function_file)
    return parts, withheld


def _attach_payload(
    submission: Submission, arguments_file: Path, call_counts: Sequence[int], variables: Mapping[str, str]
) -> Submission:
    """Return the submission whose jobs make the calls in one file of arguments.

    `call_counts` has the number of calls in each job. `variables` are the caller's environment variables to send.
    """
    spec = submission.spec
    directory = arguments_file.parent
    inputs = (
        *spec.inputs,
        Input(str(directory / "run"), f"{PAYLOAD_DIR}/run"),
        Input(str(directory / "function"), f"{PAYLOAD_DIR}/function"),
        Input(str(arguments_file), f"{PAYLOAD_DIR}/arguments"),
    )
    env = {name: value for name, value in variables.items() if name not in spec.secrets}
    env.update(spec.env)
    env[_ITEMS] = str(sum(call_counts))
    env[_BUNDLE] = str(call_counts[0])

    job_count = len(call_counts)
    array = range(1, job_count + 1) if job_count > 1 else ()
    return replace(submission, spec=replace(spec, inputs=inputs, env=env), array=array)


def _list_project_paths(spec: Spec) -> list[str]:
    """Return the project's real path and its path as given, so that nodes can translate both to their copy.

    The list is empty if there is no copy.
    """
    if not spec.project or not is_sent(spec.project):  # the home directory and its parents are never sent
        return []
    return [os.path.realpath(spec.project), spec.project]


def _read_outcomes(
    queue: str, jobs: Sequence[Job], pending: _PendingCalls
) -> list[tuple[list[Any], results.Differences]]:
    """For each of these ended jobs, read the outcome of each call, and how the node differed from this machine.

    An outcome is the returned value, or a `CallFailure`.
    """
    logs = JobLogStore(queue)
    outcomes_by_job = []
    for job in jobs:
        key = AttemptKey(queue, job.id, job.attempt)
        call_count = len(pending.futures[job.id])
        log = logs.log(key)
        try:
            outcomes = results.read(log, results.locate_file(logs, key, pending.spec), pending.trust)
        except (JobError, OSError) as error:
            outcomes = [CallFailure(error, all=True)]

        _add_hints(outcomes, pending.spec)
        outcomes = _fill_missing_outcomes(outcomes, call_count, job, log)
        outcomes_by_job.append((outcomes, results.read_differences(log)))
    return outcomes_by_job


def _add_hints(outcomes: Sequence[Any], spec: Spec) -> None:
    """Add a note with a fix to each exception that is about a missing module or file."""
    for outcome in outcomes:
        if isinstance(outcome, CallFailure):
            hint = _explain_absence(outcome.error, spec)
            if hint:
                outcome.error.add_note(hint)


def _fill_missing_outcomes(outcomes: list[Any], call_count: int, job: Job, log: Path) -> list[Any]:
    """Return exactly `call_count` outcomes. The calls for which the job has left none get a failure.

    If the last outcome is a failure of `all` calls, such as a function that cannot be loaded, they get that one.
    """
    failure = CallFailure(_explain_missing_result(job, log))
    last = outcomes[-1] if outcomes else None
    if isinstance(last, CallFailure) and last.all:
        failure = last
    missing_count = max(0, call_count - len(outcomes))
    return outcomes[:call_count] + [failure] * missing_count


def _explain_absence(error: Exception, spec: Spec) -> str:
    """If an error is about a module or file that a node lacks, say how the node can get it. Otherwise return ""."""
    if isinstance(error, ModuleNotFoundError):
        for_own_module = "" if spec.project else ', or project="." for a module of your folder'
        return f"gridtui: the node lacks this module; fix: pass requirements=[...] for a package{for_own_module}"
    if not isinstance(error, OSError) or not isinstance(error.filename, str):
        return ""
    if error.errno not in (errno.ENOENT, errno.EACCES, errno.EROFS):
        return ""
    if not spec.project:
        return 'gridtui: the function ran on a node, without your files; fix: pass project=".", and use relative paths'
    if os.path.isabs(error.filename) and not Path(error.filename).is_relative_to(spec.project):
        return "gridtui: the function ran in a copy of the project; fix: use a path relative to it"
    return ""


def _explain_missing_result(job: Job, log: Path) -> JobError:
    """Explain why a job left no result."""
    where = f" on {job.node}" if job.node else ""
    last_line = results.read_last_line(log)
    if job.state is JobState.SUCCEEDED:
        parts = [f"job {job.id} ended{where}", "its process exited without a result", last_line]
    else:
        parts = [f"job {job.id} {job.state}{where}", job.why, last_line]
    return JobError(": ".join(part for part in parts if part))


def _resolve(future: JobFuture[Any], outcome: Any) -> None:
    """Give a future the outcome of its call, unless it is already done or cancelled."""
    if future.done():
        return
    if isinstance(outcome, CallFailure):
        future.set_exception(outcome.error)
    else:
        future.set_result(outcome)
