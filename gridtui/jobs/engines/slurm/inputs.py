"""Deliver inputs before submission, so that jobs start without a dispatcher.

Small inputs travel in the batch script. Larger ones are uploaded once per file system, and removed after the submission's last attempt.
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
from typing import IO

from ...._base.store import ensure_state_dir
from ....errors import EngineError, SshError, StagingError
from ....ssh import quote
from ...model import StartRequest
from .. import archives
from ..login import LoginHost
from .files import AttemptFiles
from .journal import SlurmJournal

MAX_EMBEDDED = 256 << 10
"""Bytes. Slurm's controller stores each script and sends it with every element."""
STRAGGLER_WAIT = 5.0
"""Seconds to wait for further nodes after the last answer."""
PREPARE_ROOT = 'umask 077; mkdir -p "$1" || exit; [ -O "$1" ] || { echo "$1 belongs to another user" >&2; exit 1; }\n'
# The first host on a file system leaves its name there.
_IDENTIFY = """mkdir -p "$2" && cd "$2" || exit
ln -s -- "$3" first 2>/dev/null
readlink first && { [ -e "$4" ] || echo missing; }"""
_RECEIVE = (
    'umask 077; cat >"$1.$$" && [ "$(wc -c <"$1.$$")" -eq "$2" ] && mv "$1.$$" "$1" || { rm -f "$1.$$"; exit 1; }'
)


class InputUploader:
    def __init__(self, login: LoginHost, files: AttemptFiles, journal: SlurmJournal) -> None:
        self._login = login
        self._files = files
        self._journal = journal
        self.locks: dict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """By submission. Hold it from `deliver` until the tasks are in the journal."""
        self._large: set[str] = set()
        """Snapshots that need no packing to know their size."""

    async def deliver(
        self, request: StartRequest, root: str, login: str, nodes: Sequence[str]
    ) -> tuple[str, set[str] | None]:
        """Return a command that creates `inputs.tar`, and those of `nodes` on which it works; None for all nodes.

        Raises InputError, StagingError, SshError.
        """
        if not request.spec.inputs:
            return ":", None
        name = f"{request.spec.snapshot or secrets.token_hex(8)}.tar"
        folder = f"{root}/inputs.{request.key.id.number}"
        try:
            with tempfile.TemporaryFile(dir=ensure_state_dir()) as archive:
                if name not in self._large:
                    await asyncio.to_thread(archives.pack_inputs, request.spec, archive)
                    if archive.tell() <= MAX_EMBEDDED:
                        return await asyncio.to_thread(_embed, archive), None
                    self._large.add(name)
                await self._journal.add_uploads(request.key, (login, *nodes), folder)
                own = await self._files.run(login, PREPARE_ROOT + _IDENTIFY, root, folder, login, name)
                answers = {login: own} | await self._ask([node for node in nodes if node != login], root, folder, name)
                systems: dict[bytes, list[str]] = defaultdict(list)
                for host, answer in answers.items():
                    systems[answer.partition(b"\n")[0]].append(host)
                supplied: set[str] = set()
                for hosts in systems.values():
                    try:
                        if answers[hosts[0]].endswith(b"\nmissing\n"):
                            await self._upload(request, archive, hosts[0], f"{folder}/{name}")
                        supplied.update(hosts)
                    except (SshError, EngineError):
                        if login in hosts:
                            raise
        except (OSError, EngineError) as error:
            raise StagingError(f"cannot deliver the inputs: {error}") from error
        # Nodes that deny SSH usually share the login node's files. If the login node computes too, only an answer proves that.
        shared = len(systems) == 1 and (len(answers) > 1 or login not in nodes)
        path = quote(f"{folder}/{name}")
        return f"ls {quote(root, folder)} && [ -r {path} ] && ln -sf {path} inputs.tar", None if shared else supplied

    async def _ask(self, hosts: Sequence[str], root: str, folder: str, name: str) -> dict[str, bytes]:
        async def ask(host: str) -> None:
            with contextlib.suppress(SshError, EngineError):
                answers[host] = await self._files.run(host, PREPARE_ROOT + _IDENTIFY, root, folder, host, name)

        answers: dict[str, bytes] = {}
        done = pending = {asyncio.create_task(ask(host)) for host in hosts}
        try:
            while done and pending:
                timeout = STRAGGLER_WAIT if answers else None
                done, pending = await asyncio.wait(pending, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
        return answers

    async def _upload(self, request: StartRequest, archive: IO[bytes], host: str, path: str) -> None:
        if not archive.seek(0, os.SEEK_END):
            await asyncio.to_thread(archives.pack_inputs, request.spec, archive)
        size = archive.tell()
        archive.seek(0)
        await self._login.transfer(_RECEIVE, path, str(size), source=archive, node=await self._files.connect(host))

    async def remove_unused(self, queue: str, number: int, host: str, path: str) -> None:
        """Remove an upload, unless a new array has begun to use it. Raises SshError or EngineError."""
        await self._files.connect(host)  # a dead node must not hold the lock
        async with self.locks[number]:
            if (number, host, path) in await self._journal.list_unused_uploads(queue):
                await self._files.run(host, 'rm -rf "$1"', path)
                await self._journal.remove_upload(host, path)


def _embed(archive: IO[bytes]) -> str:
    archive.seek(0)
    return f"echo {base64.b64encode(gzip.compress(archive.read())).decode()} | base64 -d | gzip -d >inputs.tar"
