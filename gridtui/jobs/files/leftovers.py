"""Fetch or discard the files that ended jobs left on their nodes. Works while another process dispatches.

The queue records the files of each attempt (one try to run a job) as `Attempt.kept`. A fetch removes them from the node
only after all have arrived. An attempt is "stranded" if its node was lost, and no dispatcher has reached that node
since. An engine is the way in which a job runs: over SSH, or through a scheduler such as Slurm.
"""

from __future__ import annotations

import asyncio
import glob
import shutil
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

from ..._base.compat import install_aliases, renamed_members
from ...errors import GridtuiError, SshError, StagingError
from ...model import clean
from ...model.engines import SSH_ENGINE, features_of
from ..dispatch.engine_set import EngineSet
from ..engines.ssh import SshEngine
from ..model import ENDED, Attempt, AttemptKey, JobId, Phase, UnfetchedFiles, is_among, with_absolute_paths
from ..queue import Queue
from ..staging import check_placeholders, expand_placeholders, parse_patterns
from .logs import JobLogStore
from .replacement import ReplacementGuard
from .results import (
    MovedFiles,
    count_outputs,
    find_leftovers,
    format_files,
    incoming_directory,
    move_into_place,
    subtract_fetched,
)
from .running import DEFAULT_DIRECTORY, find_taken
from .running import fetch_running as fetch_running_attempt

_ALL_FILES = ("**/*", "**/.*")


@renamed_members(brought="fetched", left="remaining")
@dataclass(frozen=True, slots=True)
class LeftoverResult:
    """The result of fetching or discarding one attempt's files."""

    key: AttemptKey
    node: str
    into: str = ""
    """The local directory."""
    fetched: MovedFiles | None = None
    remaining: UnfetchedFiles | None = None
    """Files that remain on the node."""
    error: GridtuiError | None = None
    """An SshError if the node is unreachable."""
    note: str = ""
    is_exhausted: bool = False
    """Whether `remaining` was asked for and refused, so that another fetch would not help."""


class LeftoverFiles:
    """Fetches or discards the files that jobs have on nodes. It implements `Jobs.fetch` and `Jobs.discard`."""

    def __init__(self, queue: Queue, engines: EngineSet, concurrency: int) -> None:
        self._queue = queue
        self._engines = engines
        self._logs = JobLogStore(queue.id)
        self._slots = asyncio.Semaphore(concurrency)
        self._rename_lock = asyncio.Lock()
        """Makes checking for a free file name and using it atomic."""
        self._unreachable: dict[tuple[str, str], SshError] = {}
        """An unreachable node is tried only once per engine."""

    async def fetch(self, ids: Sequence[JobId], outputs: Sequence[str], into: str) -> list[LeftoverResult]:
        """Fetch the files of running jobs, and then those of ended jobs. Return one result per attempt.

        `outputs` has patterns that select files, and `into` is the local directory. Both may be empty, for the default.
        """
        # Reject invalid arguments before contacting any node.
        parse_patterns(outputs)
        check_placeholders(into)

        of_running = await self.fetch_running(ids, outputs, into)
        of_ended = await self._for_each_attempt(
            ids, lambda attempt, on_node: self._fetch(attempt, on_node, outputs, into)
        )
        return of_running + of_ended

    async def fetch_running(self, ids: Sequence[JobId], outputs: Sequence[str], into: str) -> list[LeftoverResult]:
        """Fetch what running jobs have written so far.

        The arguments are those of `fetch`. This skips the jobs of schedulers, and results that must be verified first.
        """

        async def fetch(attempt: Attempt) -> LeftoverResult:
            # `get` returns a wrapper with the methods that all engines share. We need the SSH engine inside it.
            engine = cast("SshEngine", self._engines.get(SSH_ENGINE).unguarded)
            try:
                async with self._slots:
                    early = await fetch_running_attempt(self._queue, engine, attempt, outputs, into)
            except GridtuiError as error:
                return LeftoverResult(attempt.key, attempt.node, error=error)
            directory = str(early.directory)
            return LeftoverResult(
                attempt.key, attempt.node, into=directory, fetched=early.moved, error=early.error, note=early.note
            )

        # A placed job is one that is on a node now.
        attempts = [placed.attempt for placed in self._queue.placed() if is_among(placed.attempt.key.id, ids)]
        fetchable = [attempt for attempt in attempts if self._allows_early_fetch(attempt)]
        running = [attempt for attempt in fetchable if attempt.started and not attempt.ended]
        return await asyncio.gather(*(fetch(attempt) for attempt in running))

    def _allows_early_fetch(self, attempt: Attempt) -> bool:
        if not features_of(attempt.engine).fetches_unfinished:
            return False
        return not self._queue.spec(attempt.key.id.number).verify

    async def discard(self, ids: Sequence[JobId]) -> list[LeftoverResult]:
        """Delete the files that these ended jobs have on nodes."""

        async def discard(attempt: Attempt, on_node: UnfetchedFiles) -> LeftoverResult:
            await self._remove_from_node(attempt)
            return LeftoverResult(attempt.key, attempt.node)

        return await self._for_each_attempt(ids, discard)

    async def _for_each_attempt(
        self, ids: Sequence[JobId], work: Callable[[Attempt, UnfetchedFiles], Coroutine[Any, Any, LeftoverResult]]
    ) -> list[LeftoverResult]:
        """Call `work` for each ended attempt of these jobs that has files on its node. Errors become results.

        `work` gets the attempt, and the files that its node has now.
        """

        async def work_on(attempt: Attempt) -> LeftoverResult:
            async with self._slots:
                try:
                    earlier_error = self._unreachable.get((attempt.engine, attempt.node))
                    if earlier_error:
                        raise earlier_error
                    on_node = await self._engines.get(attempt.engine).files(attempt.node, attempt.key)
                    return await work(attempt, on_node)
                except GridtuiError as error:
                    if isinstance(error, SshError):
                        self._unreachable[attempt.engine, attempt.node] = error
                    return LeftoverResult(attempt.key, attempt.node, remaining=attempt.kept, error=error)

        # The queue does not know the files of stranded attempts yet. Record them first, so that they are found below.
        inquiries = []
        for key, node in self._queue.engines.list_stranded().items():
            if is_among(key.id, ids) and self._queue.job(key.id).state in ENDED:
                inquiries.append(self._ask_for_stranded(key, node))
        failures = [failure for failure in await asyncio.gather(*inquiries) if failure]

        with_files = [attempt for attempt in find_leftovers(self._queue, ids) if attempt.kept]
        results = await asyncio.gather(*(work_on(attempt) for attempt in with_files))
        return failures + results

    async def _ask_for_stranded(self, key: AttemptKey, node: str) -> LeftoverResult | None:
        """Ask a node for the files of a stranded attempt, and record them. Return the failure, or None on success."""
        engine = self._engines.get(SSH_ENGINE)
        try:
            reports = await engine.poll(node, [key])
            if any(report.key == key and report.phase in (Phase.RUNNING, Phase.FROZEN) for report in reports):
                raise StagingError(f"the lost attempt {key.attempt} still runs on {node}", hint="gridtui job dispatch")
            await engine.keep(node, [key])  # the node stops reporting the attempt, but keeps its files
            self._queue.results.set_remaining_files(key, await engine.files(node, key))
        except GridtuiError as error:
            return LeftoverResult(key, node, error=error)
        return None

    async def _remove_from_node(self, attempt: Attempt) -> None:
        """Delete an attempt and its files from its node, and record that no files remain."""
        await self._engines.get(attempt.engine).remove(attempt.node, [attempt.key])
        self._queue.results.set_remaining_files(attempt.key, None)

    async def _fetch(
        self, attempt: Attempt, on_node: UnfetchedFiles, outputs: Sequence[str], into: str
    ) -> LeftoverResult:
        """Fetch files of one ended attempt, and record which ones remain on its node.

        `on_node` is what the node has now, and `outputs` and `into` are as in `fetch`. Without `outputs`, this asks for
        the recorded files by name, or for all files if the record does not name them all.
        """
        key = attempt.key
        node = attempt.node
        kept = attempt.kept or on_node
        if not on_node.files:
            await self._remove_from_node(attempt)
            return LeftoverResult(key, node, error=StagingError(f"{node} no longer has the files of job {key.id}"))

        spec = self._queue.specs.get_for_attempt(key)
        destination = into or spec.into or DEFAULT_DIRECTORY  # it may have placeholders such as `{number}`
        absolute_destination = with_absolute_paths(replace(spec, into=destination)).into
        directory = expand_placeholders(absolute_destination, key.id, spec.name)

        takes_everything = not outputs and not _are_all_names_known(kept)
        if outputs:
            wanted = outputs
        elif takes_everything:
            wanted = _ALL_FILES
        else:
            wanted = [f"./{glob.escape(name)}" for name in kept.names]

        # The files first arrive in a temporary directory. The engine fetches the log with them.
        arrived = incoming_directory(directory, key)
        engine = self._engines.get(attempt.engine)
        log_path = self._logs.prepare(key)
        fetched = await engine.fetch(node, key, wanted, arrived, log_path, spec.output_limit)
        if not fetched:
            await asyncio.to_thread(shutil.rmtree, arrived, ignore_errors=True)
            return _report_nothing_fetched(attempt, kept, outputs)

        # The guard protects the user's files. Only those that were fetched while the job ran may be replaced.
        guard = ReplacementGuard(directory, key, early=self._logs.early(key))

        # A fetch of everything also brings the job's unchanged inputs. `on_node` does not count those. To see below
        # whether all of its files have arrived, count only the files that the job has written.
        output_count = 0
        if takes_everything:
            output_count = await asyncio.to_thread(count_outputs, fetched, spec, arrived, on_node.files)

        async with self._rename_lock:
            # This is a function that tells which names are in use. Those files get the job's id in their name.
            check_conflicts = find_taken(directory, key, guard)
            moved = await asyncio.to_thread(move_into_place, directory, key, fetched, wanted, check_conflicts, guard)

        remaining = subtract_fetched(on_node if takes_everything else kept, fetched, output_count)
        if remaining is None:
            await self._remove_from_node(attempt)
        else:
            self._queue.results.set_remaining_files(key, remaining)
        has_asked_by_name = not outputs and not takes_everything
        return LeftoverResult(
            key,
            node,
            into=str(directory),
            fetched=moved,
            remaining=remaining,
            is_exhausted=has_asked_by_name,
            note=guard.describe(spec.project),
        )


def _are_all_names_known(kept: UnfetchedFiles) -> bool:
    """Whether the files can be fetched by their names.

    `kept.files` counts all files, but `kept.names` has only the first few. These names were sanitised for display,
    which may have changed one that is not ASCII.
    """
    return len(kept.names) >= kept.files and all(name.isascii() for name in kept.names)


def _report_nothing_fetched(attempt: Attempt, kept: UnfetchedFiles, outputs: Sequence[str]) -> LeftoverResult:
    """Return the result of a fetch that has brought no file. Raises StagingError if the user gave patterns."""
    node = attempt.node
    if outputs:
        patterns = clean(", ".join(outputs), 150)
        raise StagingError(f"no file matches {patterns}; {node} has {format_files(kept)}")
    cause = "removed there, or only special files or links outside the job's directory"
    error = StagingError(f"cannot fetch {format_files(kept)} from {node}: {cause}")
    return LeftoverResult(attempt.key, node, remaining=kept, error=error, is_exhausted=True)


install_aliases(__name__)
