"""Deliver a job's inputs before it is submitted, so that it can start while gridtui is not running.

Small inputs travel in the batch script. Larger ones are uploaded once per file system, and removed after the
submission's last attempt. A *host* is the login host or a compute node, by its name in the inventory.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import gzip
import os
import secrets
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from typing import IO, NamedTuple

from ...._base.store import ensure_state_dir
from ....errors import EngineError, SshError, StagingError
from ....ssh import quote
from ...model import StartRequest
from .. import archives
from .files import AttemptFiles
from .journal import SlurmJournal

MAX_EMBEDDED = 256 << 10
"""The most bytes of inputs in a batch script. Slurm's controller stores each script and sends it with every element."""
STRAGGLER_WAIT = 5.0
"""Seconds to wait for further nodes after the last answer."""


class _Destination(NamedTuple):
    """Where the archive with a submission's inputs goes. The paths are the same on all hosts."""

    root: str
    """The directory of the queue."""
    folder: str
    """The path of the submission's folder in `root`."""
    name: str
    """The archive's name in that folder."""

    @property
    def path(self) -> str:
        return f"{self.folder}/{self.name}"


class _HostAnswer(NamedTuple):
    """What a host has found at a destination."""

    file_system: bytes
    """A name that is the same for all hosts that share the folder."""
    lacks_archive: bool


class InputUploader:
    """Brings the inputs of submissions to the hosts that need them, and removes them afterwards."""

    def __init__(self, files: AttemptFiles, journal: SlurmJournal) -> None:
        self._files = files
        self._journal = journal
        self.locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """A lock for each submission. Hold it from `deliver` until the submitted jobs are in the journal."""
        self._large_archives: set[str] = set()
        """The names of archives that are too large to embed. They need not be packed again to find that out."""

    async def deliver(
        self, request: StartRequest, root: str, login: str, nodes: Sequence[str]
    ) -> tuple[str, set[str] | None]:
        """Make a job's inputs available on the host `login` and on `nodes`. Raises InputError, StagingError, SshError.

        `root` is the queue's directory on those hosts. Returns a shell command that creates `inputs.tar`, and the hosts
        on which that command works. None in place of the hosts means all nodes.
        """
        if not request.spec.inputs:
            return ":", None  # the shell command that does nothing
        # `snapshot` is a digest of the inputs at submission. Without one, they may differ each time.
        archive_id = request.spec.snapshot or secrets.token_hex(8)
        destination = _Destination(root, f"{root}/inputs.{request.key.id.number}", f"{archive_id}.tar")

        try:
            with tempfile.TemporaryFile(dir=ensure_state_dir()) as archive:
                # An archive that is known to be large stays empty here. `_upload` packs it if some host lacks it.
                if destination.name not in self._large_archives:
                    await asyncio.to_thread(archives.pack_inputs, request.spec, archive)
                    if archive.tell() <= MAX_EMBEDDED:
                        return await asyncio.to_thread(_embed, archive), None
                    self._large_archives.add(destination.name)

                # Record the hosts first, so that even a failed upload is removed later.
                await self._journal.add_uploads(request.key, (login, *nodes), destination.folder)
                # The login host must answer. Compute nodes that fail are only left out.
                answers = {login: await self._ask(login, destination)}
                answers |= await self._ask_all([node for node in nodes if node != login], destination)
                supplied = await self._supply(request, archive, destination, answers, login)
        except (OSError, EngineError) as error:
            raise StagingError(f"cannot deliver the inputs: {error}") from error

        command = _build_link_command(destination)
        if _is_shared_by_all(answers, login, nodes):
            return command, None
        return command, supplied

    async def _ask(self, host: str, destination: _Destination) -> _HostAnswer:
        """Create the destination's folder on a host, and find out what is there."""
        output = await self._files.call(
            host, "identify_file_system", destination.root, destination.folder, host, destination.name
        )
        # The first line names the file system. A line `missing` follows if the folder lacks the archive.
        file_system, _, _ = output.partition(b"\n")
        return _HostAnswer(file_system, lacks_archive=output.endswith(b"\nmissing\n"))

    async def _ask_all(self, hosts: Sequence[str], destination: _Destination) -> dict[str, _HostAnswer]:
        """Ask several hosts at once. Leave out those that fail, or take much longer than the others."""
        answers: dict[str, _HostAnswer] = {}

        async def ask(host: str) -> None:
            with contextlib.suppress(SshError, EngineError):
                answers[host] = await self._ask(host, destination)

        pending = {asyncio.create_task(ask(host)) for host in hosts}
        try:
            while pending:
                timeout = STRAGGLER_WAIT if answers else None  # wait without a limit for the first answer
                done, pending = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
                if not done:
                    break
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
        return answers

    async def _supply(
        self,
        request: StartRequest,
        archive: IO[bytes],
        destination: _Destination,
        answers: dict[str, _HostAnswer],
        login: str,
    ) -> set[str]:
        """Upload the archive to each file system that lacks it, and return the hosts that have it then.

        `answers` has the hosts to supply. A failed upload raises an error only for the file system of the host `login`.
        """
        hosts_by_file_system: dict[bytes, list[str]] = defaultdict(list)
        for host, answer in answers.items():
            hosts_by_file_system[answer.file_system].append(host)

        supplied: set[str] = set()
        for hosts in hosts_by_file_system.values():
            first_host = hosts[0]
            try:
                if answers[first_host].lacks_archive:
                    await self._upload(request, archive, first_host, destination.path)
                supplied.update(hosts)
            except SshError, EngineError:
                if login in hosts:
                    raise
        return supplied

    async def _upload(self, request: StartRequest, archive: IO[bytes], host: str, path: str) -> None:
        """Send `archive` to a path on a host. If it is still empty, first pack the request's inputs into it."""
        size = archive.seek(0, os.SEEK_END)
        if not size:
            await asyncio.to_thread(archives.pack_inputs, request.spec, archive)
            size = archive.tell()
        archive.seek(0)
        await self._files.upload(host, archive, size, path)

    async def remove_unused(self, queue: str, number: int, host: str, path: str) -> None:
        """Remove an upload of the submission `number`, unless a new array has begun to use it.

        Raises SshError or EngineError.
        """
        await self._files.connect(host)  # a dead node must not hold the lock
        async with self.locks[number]:
            if (number, host, path) in await self._journal.list_unused_uploads(queue):
                await self._files.run(host, 'rm -rf "$1"', path)
                await self._journal.remove_upload(host, path)


def _is_shared_by_all(answers: dict[str, _HostAnswer], login: str, nodes: Sequence[str]) -> bool:
    """Whether we may assume that all nodes share the file system of the login host, even those without an answer.

    `login` is the login host, `nodes` are the compute nodes that were asked, and `answers` has all that replied.
    """
    file_systems = {answer.file_system for answer in answers.values()}
    if len(file_systems) != 1:
        return False
    # A pure login host usually shares its files with all nodes, including those that deny SSH and so did not answer.
    if login not in nodes:
        return True
    # The login host is a compute node too, and its files may be local. So a second host must have found the same ones.
    return len(answers) > 1


def _embed(archive: IO[bytes]) -> str:
    """Return a shell command that contains the archive, and writes it to `inputs.tar`."""
    archive.seek(0)
    encoded = base64.b64encode(gzip.compress(archive.read())).decode()
    return f"echo {encoded} | base64 -d | gzip -d >inputs.tar"


def _build_link_command(destination: _Destination) -> str:
    """Return a shell command that makes `inputs.tar` a link to an uploaded archive. It fails if that is missing."""
    # Listing the directories refreshes the NFS client's cache.
    directories = quote(destination.root, destination.folder)
    path = quote(destination.path)
    return f"ls {directories} && [ -r {path} ] && ln -sf {path} inputs.tar"
