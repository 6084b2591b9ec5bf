"""Submit function calls as jobs, one per call or bundle, and resolve one future per call.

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
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from ..._base.fanout import Stop
from ..._base.store import ensure_state_dir
from ...errors import GridtuiError, LockedError, UsageError
from ...model import clean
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
from ..workspaces.ignored import describe_ignored_now
from . import environments, payload, results
from .environments import Environment, RunOnNodes
from .on_node import EXIT_RAISED, PAYLOAD_DIR, RESULTS, SEPARATE, TIMED, VERSION
from .options import resolve_paths
from .pickling import send_own_code, take_warnings
from .results import CallFailure, JobError
from .variables import find_embedded_secrets, select_own

if TYPE_CHECKING:
    from ..jobs import Jobs

R = TypeVar("R")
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
MAX_WARNINGS = 10
"""Of a kind that each job may cause anew."""
CLOCK_TOLERANCE = 1.0
"""Seconds by which a file system's times may lag behind this machine's clock."""
BATCH = 500
"""Submissions per query."""
TIMED_CALLS, BUNDLE_SECONDS = 4, 2.0
"""How many calls are measured, and how long a bundle should run. Starting a job takes about a tenth of that."""
_ITEMS, _BUNDLE = "GRIDTUI_ITEMS", "GRIDTUI_BUNDLE"
"""Job variables that store the total number of calls and the calls per job, for `find`."""

NUMBERS_FILE = "numbers"
"""The file in a payload directory that lists its submissions."""

_log = logging.getLogger("gridtui")


class JobFuture(asyncio.Future[R]):
    """The result of one call. Awaiting it raises the function's exception, or JobError."""

    def __init__(self, id: JobId, on_cancel: Callable[[JobFuture[Any]], None]) -> None:
        super().__init__()
        self.id = id
        """The job id, shared by the calls of a bundle."""
        self._on_cancel = on_cancel

    def cancel(self, msg: Any | None = None) -> bool:
        """Cancel the call. The job is cancelled once all its calls are."""
        done = super().cancel(msg)
        if done:
            self._on_cancel(self)
        return done


@dataclass(slots=True, eq=False)
class _PendingCalls:
    """Futures of one submission."""

    number: int
    spec: Spec
    trust: bool
    futures: dict[JobId, list[JobFuture[Any]]]
    """Only for jobs that have not ended."""
    ended: int = 0
    """Number of ended jobs at the last poll."""
    began: float = field(default_factory=time.monotonic)

    def list_futures(self) -> list[JobFuture[Any]]:
        return [future for bundled in self.futures.values() for future in bundled]


class FunctionCalls:
    """The calls of one fleet."""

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
        self._why = ""
        """The last logged reason for waiting."""
        self._warned: set[str] = set()
        self._walked_projects: set[str] = set()
        self._warning_counts: Counter[str] = Counter()
        self._wake = asyncio.Event()
        self._following: asyncio.Task[None] | None = None

    async def submit(
        self, function: Any, wanted: Sequence[payload.Call], *, bundle: int = 1, trust: bool = False, **options: Any
    ) -> list[JobFuture[Any]]:
        """Submit `bundle` calls per job and return a future for each call. Raises like `Jobs.submit`."""
        if bundle < 1:
            raise UsageError(f"invalid bundle {bundle}: must be at least 1")
        if not wanted:
            return []

        def jobs() -> Iterable[payload.PackedCalls]:
            for at in range(0, len(wanted), bundle):
                yield payload.pack_calls(wanted[at : at + bundle], at + 1)

        return await self.submit_calls(function, jobs, trust=trust, **options)

    async def submit_bundled(
        self, function: Any, wanted: Sequence[payload.Call], **options: Any
    ) -> AsyncIterator[list[JobFuture[Any]]]:
        """Like `submit`, in bundles that suit the time that the first calls take. Yields the futures in order."""
        function = await asyncio.to_thread(
            payload.pack_function, function
        )  # once, so that all calls see the same values
        if len(wanted) <= 2 * TIMED_CALLS or not {"wall", "outputs", "log"}.isdisjoint(options):  # these mean one call
            yield await self.submit(function, wanted, bundle=1, **options)
            return
        at_once = int(options.get("at_once") or 0)
        options["env"] = {**(options.get("env") or {}), SEPARATE: "1"}  # the measured time includes the copies
        timed: dict[str, Any] = options | {"env": {**options["env"], TIMED: "1"}}
        first = await self.submit(function, wanted[: min(TIMED_CALLS, at_once or TIMED_CALLS)], bundle=1, **timed)
        yield first
        if at_once:  # it holds for each submission by itself
            await asyncio.wait(first)
        seconds = await self._measure(first)
        rest = wanted[len(first) :]
        bundle = int(BUNDLE_SECONDS / max(seconds, 1e-6))
        if bundle > 1:
            slots = at_once or await self.count_slots(options)
            bundle = min(bundle, math.ceil(len(rest) / slots / 2))
        yield await self.submit(function, rest, bundle=max(1, bundle), **options)

    async def _measure(self, futures: Sequence[JobFuture[Any]]) -> float:
        """Return the seconds per call, as soon as one has ended or has run too long for bundles."""
        while not any(future.done() for future in futures):
            running = self._jobs.list(numbers=[futures[0].id.number], states=[JobState.RUNNING])
            if any(time.time() - (job.started or math.inf) > 2 * BUNDLE_SECONDS for job in running):
                return math.inf
            await asyncio.wait(futures, timeout=POLL_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
        logs = JobLogStore(self._jobs.queue_id)
        ended = self._jobs.list(numbers=[futures[0].id.number], states=ENDED)
        paths = [logs.log(AttemptKey(self._jobs.queue_id, job.id, job.attempt)) for job in ended]
        return max((seconds for seconds in map(results.read_seconds, paths) if seconds is not None), default=math.inf)

    async def count_slots(self, options: Mapping[str, Any]) -> int:
        """Return how many jobs with these options the nodes could run at once."""
        options = {key: value for key, value in options.items() if key not in ("trust", "requirements")}
        spec = _parse_options(options, "", self._jobs, self._probed).spec
        engine = self._jobs.engine_for(spec)
        if engine in SCHEDULERS:
            cpus = [node.cpus or 0 for node in await self._jobs.engine_nodes(engine)]
        else:
            cpus = [offer.cpus for offer in await self._jobs.offers(contact=False)]
        return max(1, sum(int(count / max(spec.needs.cpus, 0.125)) for count in cpus))

    async def submit_calls(
        self,
        function: Any,
        jobs: Callable[[], Iterable[payload.PackedCalls]],
        *,
        trust: bool,
        **options: Any,
    ) -> list[JobFuture[Any]]:
        """Like `submit`, for pickled calls. If `function` is None, each call includes its own."""
        options = resolve_paths(options)  # before other tasks run
        requirements = options.pop("requirements", ())
        function = await asyncio.to_thread(payload.pack_function, function)
        submission = _parse_options(options, function.name, self._jobs, self._probed)
        if requirements:
            submission = await self._add_environment(submission, requirements)
        warning = await asyncio.to_thread(describe_withheld, submission.spec)
        if warning:
            self._warn_once("secret files", warning)
        await self._warn_of_ignored_files(submission.spec)
        self._warn_of_subfolder(submission.spec)
        self._prune_payloads()
        directory = Path(tempfile.mkdtemp(dir=_make_payload_root()))
        try:
            parts, withheld = await asyncio.to_thread(_write_payload, directory, function, jobs, submission)
            self._warn_of_secrets(await asyncio.to_thread(_find_sent_secrets, directory))
            numbers = await self._jobs.submit_all([part for part, _ in parts])
        except BaseException:
            shutil.rmtree(directory)
            raise
        (directory / NUMBERS_FILE).write_text(" ".join(map(str, numbers)))
        self._warn_of_variables(withheld, submission.spec)
        for warning in take_warnings():
            self._warn_once(warning, warning)
        futures = []
        for number, (part, counts) in zip(numbers, parts, strict=True):
            ids = [JobId(number, index) for index in part.array] or [JobId(number)]
            futures += self._track(number, part.spec, trust, dict(zip(ids, counts, strict=True)), self._schedule_cancel)
        return futures

    def _warn_once(self, topic: str, message: str) -> None:
        if topic not in self._warned:
            self._warned.add(topic)
            _warn_of_results(message)

    def _warn_sparingly(self, kind: str, message: str) -> None:
        self._warning_counts[kind] += 1
        if self._warning_counts[kind] <= MAX_WARNINGS:
            _warn_of_results(message)
        else:
            self._warn_once(kind, f"further {kind} are not shown; see gridtui job show ID and gridtui job logs ID")

    def _warn_of_secrets(self, names: set[str]) -> None:
        for name in sorted(names):
            self._warn_once(
                f"secret {name}",
                f"the value of {name} is in the data that the function takes along, and is stored on the nodes; "
                f'fix: keep it out of global objects, read os.environ["{name}"] in the function, and pass secrets=["{name}"]',
            )

    async def _warn_of_ignored_files(self, spec: Spec) -> None:
        """A function that lists a folder would otherwise silently miss them."""
        if not spec.project or spec.project in self._walked_projects:
            return
        self._walked_projects.add(spec.project)
        warning = await asyncio.to_thread(describe_ignored_now, spec)
        if warning:
            _warn_of_results(warning)

    def _warn_of_subfolder(self, spec: Spec) -> None:
        """Relative paths would mean other files than in a local pool."""
        if not spec.project:
            return
        try:
            folder = Path.cwd().relative_to(os.path.realpath(spec.project))
        except (OSError, ValueError):  # the working directory is gone, or outside the project
            return
        if folder.parts:
            self._warn_once(
                f"folder {folder}",
                f"the function runs at the top of the project, not in your working directory {folder}; "
                "fix: use paths that are absolute, or relative to the project",
            )

    def _warn_of_variables(self, withheld: set[str], spec: Spec) -> None:
        for name in sorted(withheld - {*spec.env, *spec.secrets}):
            self._warn_once(
                f"variable {name}",
                f"the function reads the variable {name}, which jobs do not get from this machine; "
                f'fix: pass env={{"{name}": os.environ["{name}"]}}, or secrets=["{name}"] for a secret',
            )

    def _warn_of_differences(self, job: Job, spec: Spec, differences: results.Differences) -> None:
        self._warn_of_variables(select_own(differences.unset_variables), spec)
        for place in differences.lost_settings:
            self._warn_once(
                f"setting {place}",
                f"{place} may change an installed package, but has not run on {job.node}; "
                "fix: move it into the function, or into the Executor's initializer",
            )
        if "." in differences.missing_paths and not spec.project:
            self._warn_once(
                "listing",
                f"the function has listed its working directory on {job.node}, which has none of your files; "
                'fix: pass project="." to send your folder',
            )
        path = _find_unsent([path for path in differences.missing_paths if path != "."], job, spec)
        if path and f"path {path}" not in self._warned:
            self._warned.add(f"path {path}")
            fix = 'pass project="." to send your folder'
            if spec.project:
                fix = "keep it in the project, and send it with data=[...] or inputs=[...] if it is ignored"
            self._warn_sparingly(
                "missing paths",
                f"the function has looked for {path}, which exists here, but not for job {job.id} on {job.node}; fix: {fix}",
            )
        written = _find_unshared(differences.written_paths, job)
        if written:
            self._warn_once(
                "written paths",
                f"the function has written {written} on {job.node}, which does not come back; "
                'fix: pass project=".", and write to a path within it',
            )
        for error in differences.copy_errors:
            self._warn_once(
                "shared arguments",
                f"cannot copy the arguments for each call ({error}), so later calls may see what a call changes in them; "
                "fix: pass chunksize=1",
            )
        for name in differences.imported_modules:
            self._warn_once(
                f"module {name}",
                f"job {job.id} has imported the module {name} again, so it may lack this program's changes to it; "
                f"fix: import it by a statement, open files and connections within the function, and give nodes Python {VERSION}",
            )

    def _warn_of_delivery(self, jobs: Sequence[Job], spec: Spec) -> None:
        """Pass on the notes about files that were renamed, set aside or left on the node."""
        if spec.outputs == FUNCTION_OUTPUTS or not jobs:
            return
        # The reason of a failed job begins with its exit status.
        notes = {job.id: job.why.partition("; ")[2] for job in jobs if job.exit == EXIT_RAISED}
        succeeded = [job.id for job in jobs if job.state is JobState.SUCCEEDED]
        notes |= {attempt.key.id: attempt.why for attempt in self._jobs.leftovers(succeeded) if attempt.exit == 0}
        for id, note in notes.items():
            if note:
                self._warn_sparingly("notes on files", f"job {id}: {clean(note, 1000)}")

    def _warn_of_files(self, jobs: Sequence[Job], spec: Spec) -> None:
        if spec.outputs != FUNCTION_OUTPUTS or not jobs or "files" in self._warned:
            return
        for attempt in self._jobs.leftovers([job.id for job in jobs]):
            names = [name for name in attempt.kept.names if not name.startswith(RESULTS)] if attempt.kept else []
            if names:
                self._warn_once(
                    "files",
                    f"the function has written {clean(names[0], 200)}, which stays on {attempt.node}; "
                    f'fix: pass project="." to get such files, or run gridtui job fetch {attempt.key.id.number}',
                )

    async def environment(self, requirements: str | Path | Sequence[str], where: str) -> Environment:
        """See `Fleet.environment`."""
        key = environments.read_requirements(requirements), where
        checked_at, cached = self._environments.get(key, (-math.inf, None))
        if cached is None or time.monotonic() - checked_at > ENVIRONMENT_TTL:
            cached = await environments.create_environment(self._run, *key, self._jobs.queue_id)
            self._environments[key] = time.monotonic(), cached
        return cached

    async def _add_environment(self, submission: Submission, requirements: str | Path | Sequence[str]) -> Submission:
        spec = submission.spec
        environment = await self.environment(requirements, spec.where)
        sandbox = replace(spec.sandbox, mounts=(*spec.sandbox.mounts, environment.mount))
        where = f"({spec.where}) & ({environment.where})" if spec.where else environment.where
        return replace(
            submission,
            spec=replace(spec, command=payload.COMMAND.format(environment.python), where=where, sandbox=sandbox),
        )

    def _prune_payloads(self) -> None:
        """Remove payloads whose jobs have all succeeded or were pruned. Other jobs can still be retried."""
        if time.monotonic() - self._pruned_at < PRUNE_INTERVAL:
            return
        self._pruned_at = time.monotonic()
        for directory in _make_payload_root().iterdir():
            with contextlib.suppress(OSError):
                if (directory / NUMBERS_FILE).exists():
                    numbers = [int(number) for number in (directory / NUMBERS_FILE).read_text().split()]
                    submissions = self._jobs.progress(numbers=numbers)
                    needed = any(
                        submission.counts.get(JobState.SUCCEEDED, 0) < submission.jobs for submission in submissions
                    )
                else:
                    needed = time.time() - directory.stat().st_mtime < 30 * 86400  # another process may be writing it
                if not needed:
                    shutil.rmtree(directory)

    def find(self, number: int, *, trust: bool = False) -> list[JobFuture[Any]]:
        """Return futures for an earlier submission by any process. Cancelling them does not cancel jobs. Raises UsageError."""
        jobs = self._jobs.list(numbers=[number])
        spec = self._jobs.show(jobs[0].id if jobs else JobId(number)).spec
        if _ITEMS not in spec.env:
            raise UsageError(f"job {number} is not a function call")
        left = int(spec.env[_ITEMS])
        bundle = int(spec.env[_BUNDLE])
        counts = {}
        for job in jobs:
            counts[job.id] = min(bundle, left)
            left -= bundle
        return self._track(number, spec, trust, counts, lambda future: None)

    def _track(
        self,
        number: int,
        spec: Spec,
        trust: bool,
        counts: Mapping[JobId, int],
        on_cancel: Callable[[JobFuture[Any]], None],
    ) -> list[JobFuture[Any]]:
        futures = {id: [JobFuture[Any](id, on_cancel) for _ in range(count)] for id, count in counts.items()}
        self._pending.add(_PendingCalls(number, spec, trust, futures))
        self._wake.set()
        if self._following is None or self._following.done():
            self._following = asyncio.create_task(self._follow(), name="follow calls")
        return [future for bundled in futures.values() for future in bundled]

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
                while self._pending or self._held:
                    self._wake.clear()
                    began = time.monotonic()
                    await self._poll()
                    if dispatching.done():
                        dispatching.result()  # raises
                    with contextlib.suppress(TimeoutError):
                        idle = self._held and not self._pending
                        pause = None if idle else max(POLL_INTERVAL, 5 * (time.monotonic() - began))
                        await asyncio.wait_for(self._wake.wait(), pause)
            except Exception as error:  # usually a queue error; jobs on nodes continue
                self._fail_pending(error)
            finally:
                stop.ask()
                await asyncio.gather(dispatching, return_exceptions=True)

    async def _dispatch(self, stop: Stop) -> None:
        while not stop.count:
            try:
                await self._jobs.dispatch(stop)
            except LockedError:
                await asyncio.sleep(POLL_INTERVAL)

    async def _poll(self) -> None:
        """Resolve the futures of jobs that ended since the last poll."""
        pending: dict[int, list[_PendingCalls]] = defaultdict(list)
        for submission in self._pending:
            pending[submission.number].append(submission)
        numbers = list(pending)
        for start in range(0, len(numbers), BATCH):
            changed = []
            for progress in self._jobs.progress(numbers=numbers[start : start + BATCH]):
                ended = sum(progress.counts.get(state, 0) for state in ENDED)
                for submission in pending[progress.number]:
                    if ended != submission.ended:
                        submission.ended = ended
                        changed.append(submission)
                is_new = progress.why not in ("", self._why) and progress.group is SubmissionStage.WAITING and not ended
                waited = time.monotonic() - pending[progress.number][0].began
                if (
                    is_new
                    and waited > QUIET_WAIT
                    and not self._jobs.list(numbers=numbers[:BATCH], states=PLACED, limit=1)
                ):
                    self._why = progress.why
                    _log.warning("job %s is waiting: %s", progress.number, progress.why)
            if changed:
                await self._collect_results(changed)

    async def _collect_results(self, changed: Sequence[_PendingCalls]) -> None:
        numbers = list({submission.number for submission in changed})
        jobs = {job.id: job for job in self._jobs.list(numbers=numbers, states=ENDED)}
        for submission in changed:
            ended = [jobs[id] for id in submission.futures if id in jobs]
            # Results can be large, so do not block the event loop.
            outcomes = await asyncio.to_thread(_read_outcomes, self._jobs.queue_id, ended, submission)
            self._warn_of_files(ended, submission.spec)
            self._warn_of_delivery(ended, submission.spec)
            repeats = get_system(self._jobs).waiter.describe_repeats(ended)
            if repeats:
                self._warn_sparingly("repeated calls", repeats)
            for job, (job_outcomes, differences) in zip(ended, outcomes, strict=True):
                self._warn_of_differences(job, submission.spec, differences)
                for future, outcome in zip(submission.futures.pop(job.id), job_outcomes, strict=True):
                    _resolve(future, outcome)
            if not submission.futures:
                self._pending.discard(submission)

    def _fail_pending(self, error: Exception) -> None:
        for submission in self._pending:
            for future in submission.list_futures():
                if not future.done():
                    future.set_exception(error)
                    future.exception()  # otherwise asyncio logs each future that is never awaited
        self._pending.clear()

    async def close(self) -> None:
        """Stop waiting for results. Jobs continue unless they were cancelled."""
        if self._following:
            await self.cancelled()
            numbers = ", ".join(map(str, sorted({submission.number for submission in self._pending})))
            self._fail_pending(
                JobError(
                    "the fleet was closed before its jobs had ended", hint=f"get their results with results({numbers})"
                )
            )
            self._wake.set()
            with contextlib.suppress(asyncio.CancelledError):
                await self._following

    # ---- cancellation ----

    async def prepare(self, submission: Submission) -> Submission:
        """Create the environment that a submission requires, and make it use that."""
        python = await self.environment(submission.requirements.splitlines(), submission.spec.where)
        return replace(submission, spec=python.equip(submission.spec), requirements="")

    async def gather(self, futures: Sequence[JobFuture[Any]], return_exceptions: bool) -> list[Any]:
        """Return the results in order. An exception cancels the remaining calls."""
        try:
            return list(await asyncio.gather(*futures, return_exceptions=return_exceptions))
        except BaseException:
            for future in futures:
                future.cancel()
            await self.cancelled()
            raise

    async def cancelled(self) -> None:
        """Wait up to `CANCEL_TIMEOUT` seconds for cancelled jobs to end on their nodes, and name those that have not."""
        until = time.monotonic() + CANCEL_TIMEOUT
        while ids := self._list_cancelled():
            if time.monotonic() > until:
                warning = describe_unconfirmed_cancel(format_ids(ids, 200))
                self._warn_once(warning, warning)
                return
            await asyncio.sleep(POLL_INTERVAL)

    def _list_cancelled(self) -> list[JobId]:
        """Return the jobs that have not ended, and that have a cancelled call."""
        bundles = (bundle for submission in self._pending for bundle in submission.futures.items())
        return sorted(id for id, futures in bundles if any(future.cancelled() for future in futures))

    def _schedule_cancel(self, future: JobFuture[Any]) -> None:
        if self._cancelling is None or self._cancelling.done():
            # Use one transaction: abandoning a map cancels thousands of futures.
            self._cancelling = asyncio.create_task(self._cancel_when_unlocked())
        self._to_cancel.add(future.id)

    async def _cancel_when_unlocked(self) -> None:
        try:
            await self._jobs.when_unlocked(self._cancel)
        except GridtuiError as error:
            _log.warning("cannot cancel %d jobs: %s", len(self._to_cancel), error)
        self._to_cancel = set()

    def _cancel(self) -> None:
        """Cancel jobs whose futures are all cancelled."""
        to_cancel = self._to_cancel
        wanted = {
            id
            for submission in self._pending
            for id in to_cancel & submission.futures.keys()
            if not all(future.cancelled() for future in submission.futures[id])
        }
        self._jobs.cancel(list(to_cancel - wanted))


def _make_payload_root() -> Path:
    """Return the directory with one subdirectory per `submit_calls`."""
    path = ensure_state_dir() / "functions"
    path.mkdir(mode=0o700, exist_ok=True)
    return path


def _parse_options(options: Mapping[str, Any], name: str, jobs: Jobs, probed: bool) -> Submission:
    """Parse job options, which are the fields of a job file. Raises UsageError."""
    for word in ("run", "script", "jobs", "defaults", "array", "each"):
        if word in options:
            raise UsageError(f"unknown option {word}: each call is a job")
    submission = parse_keywords(
        payload.COMMAND.format(""), {"name": suggest_name(name.strip("<>")) or "function"}, options
    )
    where = submission.spec.where
    # A scheduler's nodes need not be in the inventory, and its jobs may get Python from an image.
    if probed and jobs.engine_for(submission.spec) not in SCHEDULERS:
        where = f"({where}) & {payload.WHERE}" if where else payload.WHERE
    # The payload never changes, so it needs no snapshot.
    late = submission.spec.late_inputs or not submission.spec.inputs
    outputs = (*submission.spec.outputs, *FUNCTION_OUTPUTS)
    # With ranks, the submission is refused, and its outputs show that it is a function.
    if submission.spec.project and not submission.spec.outputs and not submission.spec.has_ranks:
        outputs = PROJECT_OUTPUTS  # they include the results
    return replace(submission, spec=replace(submission.spec, where=where, outputs=outputs, late_inputs=late))


def _find_sent_secrets(directory: Path) -> set[str]:
    paths = [directory / "function", *directory.glob("arguments-*")]
    known = SecretFiles()
    in_files = [pair for path in known for pair in read_quietly(path).items()]
    return find_embedded_secrets(paths, known.list_variables(), in_files)


def _write_payload(
    directory: Path,
    function: payload.PackedFunction,
    jobs: Callable[[], Iterable[payload.PackedCalls]],
    submission: Submission,
) -> tuple[list[tuple[Submission, list[int]]], set[str]]:
    """Write the payload files. Return submissions, each with the number of calls per job, and the withheld variables."""
    limit = math.inf if submission.spec.at_once else payload.BLOCK  # `at_once` applies per submission, so do not split
    (directory / "run").write_bytes(payload.build_program())
    sent = dict(function.variables.sent)
    withheld = set(function.variables.withheld)

    def note_variables(calls: payload.PackedCalls) -> payload.PackedCalls:
        for name, value in calls.variables.sent:
            sent.setdefault(name, value)
        withheld.update(calls.variables.withheld)
        return calls

    parts = []
    with send_own_code():  # once for all jobs
        for at, (counts, data) in enumerate(payload.pack_arguments(map(note_variables, jobs()), limit)):
            (directory / f"arguments-{at}").write_bytes(data)
            files = {"run": "run", "function": "function", "arguments": f"arguments-{at}"}
            inputs = tuple(Input(str(directory / path), f"{PAYLOAD_DIR}/{name}") for name, path in files.items())
            env = {name: value for name, value in sent.items() if name not in submission.spec.secrets}
            env |= {**submission.spec.env, _ITEMS: str(sum(counts)), _BUNDLE: str(counts[0])}
            spec = replace(submission.spec, inputs=(*submission.spec.inputs, *inputs), env=env)
            array = range(1, len(counts) + 1) if len(counts) > 1 else ()
            parts.append((replace(submission, spec=spec, array=array), counts))
        (directory / "function").write_bytes(
            payload.build_function_file(function, _list_project_paths(submission.spec))
        )
    return parts, withheld


def _list_project_paths(spec: Spec) -> list[str]:
    """Return the paths by which the caller may know the folder of which jobs get a copy."""
    if not spec.project or not is_sent(spec.project):
        return []
    return [os.path.realpath(spec.project), spec.project]


def _find_unsent(missing_paths: Sequence[str], job: Job, spec: Spec) -> str | None:
    """Return the first of the paths that a job has not found, although this machine has it."""
    for path in missing_paths:
        with contextlib.suppress(OSError, ValueError):
            changed = os.stat(os.path.join(spec.project, path)).st_ctime
            if not spec.project or changed < job.submitted:  # otherwise a job may have delivered it
                return path
    return None


def _warn_of_results(message: str) -> None:
    """Log that results may be wrong. Scripts raise the root logger's level against chatter, so only the level of ours hides this."""
    if _log.level <= logging.WARNING:
        _log.handle(_log.makeRecord(_log.name, logging.WARNING, __file__, 0, "%s", (message,), None))


def _find_unshared(written_paths: Sequence[str], job: Job) -> str | None:
    """Return the first of the files that a job has written, and that this machine does not see on a shared file system."""
    for path in written_paths:
        try:
            is_shared = os.stat(path).st_ctime >= job.submitted - CLOCK_TOLERANCE
        except (OSError, ValueError):
            is_shared = False
        if not is_shared:
            return path
    return None


def _read_outcomes(
    queue: str, jobs: Sequence[Job], pending: _PendingCalls
) -> list[tuple[list[Any], results.Differences]]:
    """For each of these ended jobs, read the outcome of each call, and how its surroundings differed."""
    logs = JobLogStore(queue)
    outcomes_by_job = []
    for job in jobs:
        key = AttemptKey(queue, job.id, job.attempt)
        count = len(pending.futures[job.id])
        log = logs.log(key)
        try:
            outcomes = results.read(log, results.locate_file(logs, key, pending.spec), pending.trust)
        except (JobError, OSError) as error:
            outcomes = [CallFailure(error, all=True)]
        for outcome in outcomes:
            if isinstance(outcome, CallFailure) and (hint := _explain_absence(outcome.error, pending.spec)):
                outcome.error.add_note(hint)
        missing = CallFailure(_explain_missing_result(job, log))
        if outcomes and isinstance(outcomes[-1], CallFailure) and outcomes[-1].all:
            missing = outcomes[-1]
        outcomes_by_job.append(([*outcomes, *[missing] * count][:count], results.read_differences(log)))
    return outcomes_by_job


def _explain_absence(error: Exception, spec: Spec) -> str:
    """Say how a node gets a module or file that only this machine has."""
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
    reason = "its process exited without a result" if job.state is JobState.SUCCEEDED else job.why
    state = "ended" if job.state is JobState.SUCCEEDED else job.state
    return JobError(": ".join(filter(None, (f"job {job.id} {state}{where}", reason, last_line))))


def _resolve(future: JobFuture[Any], outcome: Any) -> None:
    if future.done():
        return
    if isinstance(outcome, CallFailure):
        future.set_exception(outcome.error)
    else:
        future.set_result(outcome)
