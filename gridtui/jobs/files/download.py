"""Download the logs of a job or an array, and the files that it left on nodes. Local files are never replaced."""

from __future__ import annotations

import asyncio
import filecmp
import os
import secrets
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from ...errors import GridtuiError, SshError, UsageError
from ...model import clean
from ..model import PLACED, Job, JobId
from ..staging import expand_placeholders

if TYPE_CHECKING:
    from ..jobs import JobDetails
    from .leftovers import LeftoverResult

PAGE_SIZE = 500
"""Jobs per query: a few milliseconds."""
MAX_OPEN_LOGS = 64


class DownloadSource(Protocol):
    """The part of `Jobs` that a download uses."""

    def show(self, id: JobId) -> JobDetails: ...
    def list(self, *, numbers: Sequence[int], limit: int, skip: int) -> Sequence[Job]: ...
    def logs(self, id: JobId, attempt: int | None = None) -> AsyncIterator[bytes]: ...
    async def fetch(self, ids: Sequence[JobId], *, into: str) -> Sequence[LeftoverResult]: ...


@dataclass(slots=True)
class JobDownload:
    """A summary of a download: how many logs and files have arrived, where from, and where they are."""

    logs: int = 0
    files: int = 0
    renamed: int = 0
    """Logs and files that got another name because theirs was taken."""
    directories: set[str] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)
    errors: dict[str, str] = field(default_factory=dict)
    """The last error of each node."""

    def add_fetch(self, fetch: LeftoverResult) -> None:
        """Count the result of fetching the files of one attempt."""
        self.nodes.add(fetch.node)
        if fetch.error:
            self.errors[fetch.node] = str(fetch.error)
        elif fetch.remaining:
            self.errors[fetch.node] = f"some files of job {fetch.key.id} remain on the node"
        if fetch.fetched:
            self.files += len(fetch.fetched.names)
            self.renamed += len(fetch.fetched.renamed)
            self.directories.add(fetch.into)


async def download(jobs: DownloadSource, id: JobId, into: str, files: bool, attempt: int | None = None) -> JobDownload:
    """Save the log of a job, or of each job of an array, as `job-ID.log` in the directory `into`.

    `into` may have placeholders such as `{id}`. With `files`, also fetch the files that are still on nodes. `attempt`
    chooses one run of the job, and None means the latest. A failure to get one log or file goes into the result's
    `errors`, and other failures raise GridtuiError.
    """
    result = JobDownload()
    slots = asyncio.Semaphore(MAX_OPEN_LOGS)

    async def save_logs(node: str, node_jobs: Sequence[Job]) -> None:
        result.nodes.add(node)
        # The jobs that are still on the node (PLACED) come last. The logs of the others are stored on this machine, so
        # they are saved even if the node turns out to be unreachable.
        for job in sorted(node_jobs, key=lambda job: job.state in PLACED):
            path = expand_placeholders(into, job.id, job.name) / f"job-{job.id}.log"
            try:
                async with slots:
                    saved = await _save_log(jobs.logs(job.id, attempt), path)
            except GridtuiError as error:
                result.errors[node] = str(error)
                if isinstance(error, SshError):  # the node's other logs would fail too
                    return
            else:
                result.logs += 1
                if saved != path:
                    result.renamed += 1
                result.directories.add(str(path.parent))

    jobs_by_node = await _group_by_node(jobs, id)
    await asyncio.gather(*(save_logs(node, node_jobs) for node, node_jobs in jobs_by_node.items()))
    if files:
        for fetch in await jobs.fetch([id], into=into):
            result.add_fetch(fetch)
    return result


async def _group_by_node(jobs: DownloadSource, id: JobId) -> dict[str, list[Job]]:
    """Return the job `id`, or all jobs of the array `id`, by node. Jobs that have never started are left out."""
    elements: list[Job] = []
    if id.index is None:  # a whole array, or a single job
        while page := jobs.list(numbers=[id.number], limit=PAGE_SIZE, skip=len(elements)):
            elements += page
            await asyncio.sleep(0)  # let other tasks run
    else:
        elements.append(jobs.show(id).job)
    groups: dict[str, list[Job]] = {}
    for job in elements:
        if job.attempt:  # 0 until the job is started
            groups.setdefault(job.node, []).append(job)
    return groups


async def _save_log(chunks: AsyncIterator[bytes], path: Path) -> Path:
    """Write a log to `path`, or to a similar name if that is taken, and return the path used. Raises UsageError."""
    part = path.with_name(f".gridtui-{secrets.token_hex(8)}")
    try:
        await asyncio.to_thread(path.parent.mkdir, parents=True, exist_ok=True)
        try:
            with await asyncio.to_thread(lambda: part.open("xb")) as stream:
                async for chunk in chunks:
                    await asyncio.to_thread(stream.write, chunk)
            return await asyncio.to_thread(_move_to_free_name, part, path)
        finally:
            await asyncio.to_thread(part.unlink, missing_ok=True)
    except OSError as error:
        reason = (error.strerror or "").lower()
        raise UsageError(f"cannot write {clean(str(path), 200)}: {reason}") from None


def _move_to_free_name(part: Path, wanted: Path) -> Path:
    """Move the file `part` to `wanted`, or else to the first free name of `NAME-2.log`, `NAME-3.log` and so on.

    If one of these files already has the same content, nothing moves. Returns the path that has the content.
    """
    path = wanted
    number = 1
    while True:
        if path.is_file() and filecmp.cmp(part, path, shallow=False):
            return path
        try:
            path.touch(exist_ok=False)  # reserves the name
        except FileExistsError:
            number += 1
            path = wanted.with_stem(f"{wanted.stem}-{number}")
        else:
            os.replace(part, path)
            return path
