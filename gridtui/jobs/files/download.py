"""Download the logs of a job or an array, and the files that it left on nodes. Local files are never replaced."""

from __future__ import annotations

import asyncio
import filecmp
import itertools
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
    """What has arrived."""

    logs: int = 0
    files: int = 0
    renamed: int = 0
    """Logs and files that got another name because theirs was taken."""
    directories: set[str] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)
    errors: dict[str, str] = field(default_factory=dict)
    """The last error of each node."""


async def download(jobs: DownloadSource, id: JobId, into: str, files: bool, attempt: int | None = None) -> JobDownload:
    """Save each log as `job-ID.log` in `into`, which may have placeholders, and with `files` call `Jobs.fetch`. Raises GridtuiError."""
    result = JobDownload()
    slots = asyncio.Semaphore(MAX_OPEN_LOGS)

    async def save_logs(node: str, node_jobs: Sequence[Job]) -> None:
        result.nodes.add(node)
        for job in sorted(node_jobs, key=lambda job: job.state in PLACED):  # stored logs need no node
            path = expand_placeholders(into, job.id, job.name) / f"job-{job.id}.log"
            try:
                async with slots:
                    saved = await _save_log(jobs.logs(job.id, attempt), path)
            except GridtuiError as error:
                result.errors[node] = str(error)
                if isinstance(error, SshError):
                    return
            else:
                result.logs += 1
                result.renamed += saved != path
                result.directories.add(str(path.parent))

    await asyncio.gather(*itertools.starmap(save_logs, (await _group_by_node(jobs, id)).items()))
    for leftover_result in await jobs.fetch([id], into=into) if files else ():
        result.nodes.add(leftover_result.node)
        if leftover_result.error or leftover_result.remaining:
            result.errors[leftover_result.node] = str(
                leftover_result.error or f"some files of job {leftover_result.key.id} remain on the node"
            )
        if leftover_result.fetched:
            result.files += len(leftover_result.fetched.names)
            result.renamed += len(leftover_result.fetched.renamed)
            result.directories.add(leftover_result.into)
    return result


async def _group_by_node(jobs: DownloadSource, id: JobId) -> dict[str, list[Job]]:
    """The jobs that have had an attempt."""
    elements = [] if id.index is None else [jobs.show(id).job]
    while id.index is None and (page := jobs.list(numbers=[id.number], limit=PAGE_SIZE, skip=len(elements))):
        elements += page
        await asyncio.sleep(0)
    groups: dict[str, list[Job]] = {}
    for job in elements:
        if job.attempt:
            groups.setdefault(job.node, []).append(job)
    return groups


async def _save_log(chunks: AsyncIterator[bytes], path: Path) -> Path:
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
        raise UsageError(f"cannot write {clean(str(path), 200)}: {(error.strerror or '').lower()}") from None


def _move_to_free_name(part: Path, wanted: Path) -> Path:
    path = wanted
    number = 1
    while not (path.is_file() and filecmp.cmp(part, path, shallow=False)):
        try:
            path.touch(exist_ok=False)
        except FileExistsError:
            number += 1
            path = wanted.with_stem(f"{wanted.stem}-{number}")
        else:
            os.replace(part, path)
            break
    return path
