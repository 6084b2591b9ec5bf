"""Warn the caller when a function may behave differently on nodes than it would on this machine.

For example, a node may lack a file or a variable that the function reads, or keep a file that the function writes. The
`project` of a job is the local folder of which it gets a copy, and whose changed files come back.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ...model import clean
from ..model import FUNCTION_OUTPUTS, Job, JobState, Spec
from ..workspaces.ignored import describe_ignored_now
from .on_node import EXIT_RAISED, RESULTS, VERSION
from .results import Differences
from .variables import select_own

if TYPE_CHECKING:
    from ..jobs import Jobs

MAX_WARNINGS = 10
"""How many warnings are shown of a kind that each job may cause anew."""
CLOCK_TOLERANCE = 1.0
"""Seconds by which a file system's times may lag behind this machine's clock."""

_log = logging.getLogger("gridtui")


class CallWarnings:
    """Logs the warnings about the function calls of one fleet, and avoids repeating them."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        self._warned_topics: set[str] = set()
        self._walked_projects: set[str] = set()
        """The projects that were already searched for ignored files."""
        self._counts: Counter[str] = Counter()

    def warn_once(self, topic: str, message: str) -> None:
        """Log a warning, unless there has been one about this topic."""
        if topic not in self._warned_topics:
            self._warned_topics.add(topic)
            _log_warning(message)

    def warn_sparingly(self, kind: str, message: str) -> None:
        """Log a warning, unless there have been `MAX_WARNINGS` of this kind.

        `kind` is a plural such as `missing paths`. It appears in the one notice that further warnings are not shown.
        """
        self._counts[kind] += 1
        if self._counts[kind] <= MAX_WARNINGS:
            _log_warning(message)
        else:
            self.warn_once(kind, f"further {kind} are not shown; see gridtui job show ID and gridtui job logs ID")

    # ---- at submission ----

    def warn_of_secrets(self, names: set[str]) -> None:
        """Warn that the values of these secret variables are in the pickles that are sent."""
        for name in sorted(names):
            self.warn_once(
                f"secret {name}",
                f"the value of {name} is in the data that the function takes along, and is stored on the nodes; "
                f'fix: keep it out of global objects, read os.environ["{name}"] in the function, '
                f'and pass secrets=["{name}"]',
            )

    async def warn_of_ignored_files(self, spec: Spec) -> None:
        """Warn of the project's files that are ignored, and so are not sent. This searches each project only once.

        A function that lists a folder would miss them without any error.
        """
        if not spec.project or spec.project in self._walked_projects:
            return
        self._walked_projects.add(spec.project)
        warning = await asyncio.to_thread(describe_ignored_now, spec)
        if warning:
            _log_warning(warning)

    def warn_of_subfolder(self, spec: Spec) -> None:
        """Warn if the caller works in a subfolder of the project, so that relative paths mean other files on nodes."""
        if not spec.project:
            return
        try:
            folder = Path.cwd().relative_to(os.path.realpath(spec.project))
        except OSError, ValueError:  # the working directory is gone, or outside the project
            return
        is_top_of_project = not folder.parts
        if not is_top_of_project:
            self.warn_once(
                f"folder {folder}",
                f"the function runs at the top of the project, not in your working directory {folder}; "
                "fix: use paths that are absolute, or relative to the project",
            )

    def warn_of_variables(self, names: set[str], spec: Spec) -> None:
        """Warn of each of these environment variables, which the function reads, that the job does not get."""
        for name in sorted(names - {*spec.env, *spec.secrets}):
            self.warn_once(
                f"variable {name}",
                f"the function reads the variable {name}, which jobs do not get from this machine; "
                f'fix: pass env={{"{name}": os.environ["{name}"]}}, or secrets=["{name}"] for a secret',
            )

    # ---- after jobs have ended ----

    def warn_of_differences(self, job: Job, spec: Spec, differences: Differences) -> None:
        """Warn of what a job has reported about its surroundings on the node."""
        # A variable that the job has missed matters only if it is set here, and does not describe a machine.
        missed_variables = select_own(differences.unset_variables)
        self.warn_of_variables(missed_variables, spec)
        for place in differences.lost_settings:  # the file and line of a statement that configures a package
            self.warn_once(
                f"setting {place}",
                f"{place} may change an installed package, but has not run on {job.node}; "
                "fix: move it into the function, or into the Executor's initializer",
            )
        self._warn_of_missing_paths(job, spec, differences.missing_paths)
        written = _find_unshared(differences.written_paths, job)
        if written:
            self.warn_once(
                "written paths",
                f"the function has written {written} on {job.node}, which does not come back; "
                'fix: pass project=".", and write to a path within it',
            )
        for error in differences.copy_errors:
            self.warn_once(
                "shared arguments",
                f"cannot copy the arguments for each call ({error}), "
                "so later calls may see what a call changes in them; fix: pass chunksize=1",
            )
        for name in differences.imported_modules:
            self.warn_once(
                f"module {name}",
                f"job {job.id} has imported the module {name} again, so it may lack this program's changes to it; "
                "fix: import it by a statement, open files and connections within the function, "
                f"and give nodes Python {VERSION}",
            )

    def _warn_of_missing_paths(self, job: Job, spec: Spec, missing_paths: Sequence[str]) -> None:
        """Warn if a job has not found a path that exists here. The path `.` means that it has listed its directory."""
        if "." in missing_paths and not spec.project:
            self.warn_once(
                "listing",
                f"the function has listed its working directory on {job.node}, which has none of your files; "
                'fix: pass project="." to send your folder',
            )

        other_paths = [path for path in missing_paths if path != "."]
        path = _find_unsent(other_paths, job, spec)
        if not path:
            return
        # `warn_sparingly` limits the number of these warnings, but would repeat one for the same path.
        topic = f"path {path}"
        if topic in self._warned_topics:
            return
        self._warned_topics.add(topic)

        if spec.project:
            fix = "keep it in the project, and send it with data=[...] or inputs=[...] if it is ignored"
        else:
            fix = 'pass project="." to send your folder'
        self.warn_sparingly(
            "missing paths",
            f"the function has looked for {path}, which exists here, but not for job {job.id} on {job.node}; "
            f"fix: {fix}",
        )

    def warn_of_delivery(self, jobs: Sequence[Job], spec: Spec) -> None:
        """Pass on the notes of these ended jobs about files that were renamed, set aside or left on the node."""
        fetches_only_results = spec.outputs == FUNCTION_OUTPUTS
        if fetches_only_results or not jobs:
            return

        notes = {}
        for job in jobs:
            if job.exit == EXIT_RAISED:  # the function has raised an exception
                # `why` of a failed job has the form `exit status N; NOTE`.
                _, _, note = job.why.partition("; ")
                notes[job.id] = note
        succeeded = [job.id for job in jobs if job.state is JobState.SUCCEEDED]
        # A job that has succeeded has no `why`. Its note is in the `why` of its attempt, which is one run of the job.
        # `leftovers` returns the attempts that have a note, or files on nodes.
        for attempt in self._jobs.leftovers(succeeded):
            if attempt.exit == 0:  # not an earlier attempt that has failed
                notes[attempt.key.id] = attempt.why

        for id, note in notes.items():
            if note:
                self.warn_sparingly("notes on files", f"job {id}: {clean(note, 1000)}")

    def warn_of_unfetched_files(self, jobs: Sequence[Job], spec: Spec) -> None:
        """Warn once if one of these ended jobs has written a file, although only the calls' results are fetched."""
        fetches_only_results = spec.outputs == FUNCTION_OUTPUTS
        if not fetches_only_results or not jobs or "files" in self._warned_topics:
            return
        for attempt in self._jobs.leftovers([job.id for job in jobs]):
            if not attempt.kept:  # it has no files on its node
                continue
            # `RESULTS` is the folder with the calls' return values, which the function has not written itself.
            names = [name for name in attempt.kept.names if not name.startswith(RESULTS)]
            if names:
                self.warn_once(
                    "files",
                    f"the function has written {clean(names[0], 200)}, which stays on {attempt.node}; "
                    f'fix: pass project="." to get such files, or run gridtui job fetch {attempt.key.id.number}',
                )


def _log_warning(message: str) -> None:
    """Log that results may be wrong, whatever the level of the root logger is.

    Scripts raise that level to silence libraries. So only a level that is set on gridtui's own logger hides this.
    """
    if _log.level <= logging.WARNING:  # `level` is 0 unless it was set on this very logger
        # `_log.warning` would obey the root logger's level, so make the record by hand.
        record = _log.makeRecord(_log.name, logging.WARNING, __file__, lno=0, msg="%s", args=(message,), exc_info=None)
        _log.handle(record)


def _find_unsent(missing_paths: Sequence[str], job: Job, spec: Spec) -> str | None:
    """Return the first of the paths that a job has not found, although this machine has it.

    In a project, only a file counts that has not changed since the job was submitted. Returns None if there is none.
    """
    for path in missing_paths:
        with contextlib.suppress(OSError, ValueError):
            local_path = os.path.join(spec.project, path)  # `project` is "" if the job has none
            changed_at = os.stat(local_path).st_ctime  # raises if this machine lacks the path too
            may_be_output_of_a_job = spec.project and changed_at >= job.submitted
            if not may_be_output_of_a_job:
                return path
    return None


def _find_unshared(written_paths: Sequence[str], job: Job) -> str | None:
    """Return the first file that a job has written, and that this machine does not see on a shared file system.

    A file counts as shared if the same path here has changed since the job was submitted. Returns None if all are.
    """
    for path in written_paths:
        try:
            is_shared = os.stat(path).st_ctime >= job.submitted - CLOCK_TOLERANCE
        except OSError, ValueError:
            is_shared = False
        if not is_shared:
            return path
    return None
