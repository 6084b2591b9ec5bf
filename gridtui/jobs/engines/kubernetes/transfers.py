"""Move inputs, logs and outputs through a pod's helper containers, `inputs` and `files`. See pod.sh for their side.

A pod reserves its resources while it holds files. So files that the job did not declare as outputs are *kept*: they
wait on this machine for `gridtui job fetch`. An *attempt* is one run of a job, and a *batch* is one Kubernetes Job.

`[*SCRIPT, FUNCTION, ARGUMENT...]` is the command that calls a function of pod.sh in a container.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import io
import os
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

from ...._base.store import ensure_state_dir
from ....errors import ConnectError, EngineError, OutputError
from ...model import AttemptKey, Spec, UnfetchedFiles
from ..archives import build_pack_script, pack_inputs, unpack_outputs
from ..wrapper import MAX_REPORT_BYTES, parse_files
from .api import ApiClient, translate_write_errors
from .manifests import SCRIPT
from .reports import PodState

KEEP_SECONDS = 7 * 86400
KEEP_BYTES = 10 << 30
"""The most bytes of kept files for one queue."""
MAX_OUTPUTS = 1 << 40
"""The most bytes of outputs for one attempt."""
_MAX_PRINTED_BYTES = 2 << 20
"""Enough for the longest log that a helper prints, in base64."""
_END_OF_LOG = ".\n"


@contextlib.contextmanager
def _create_atomically(path: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file, which becomes `path` if the block succeeds. Raises OutputError."""
    with translate_write_errors():
        descriptor, part = tempfile.mkstemp(suffix=".part", prefix=".", dir=path.parent)
        try:
            with open(descriptor, "w+b") as stream:
                yield stream
            os.replace(part, path)
        finally:
            Path(part).unlink(missing_ok=True)


class LocalFiles:
    """The directory of a queue on this machine. Its methods block.

    `NUMBER-BATCH.inputs` is an archive that the pods of a batch get. `KEY.tar` has the kept files of an attempt, and
    `KEY.report` lists them.
    """

    def __init__(self, queue: str) -> None:
        self._queue = queue

    def path(self, name: str = "") -> Path:
        """Return the path of a file in the directory, or of the directory itself. This creates the directory."""
        directory = ensure_state_dir() / "kubernetes" / self._queue
        with translate_write_errors():
            directory.mkdir(0o700, parents=True, exist_ok=True)
        return directory / name

    def remove(self, pattern: str) -> None:
        """Delete the files whose names match a glob pattern."""
        for path in self.path().glob(pattern):
            path.unlink(missing_ok=True)

    def discard(self, keys: Sequence[AttemptKey]) -> None:
        """Delete the kept files of these attempts."""
        directory = self.path()
        for key in keys:
            for suffix in ("report", "tar"):
                (directory / f"{key}.{suffix}").unlink(missing_ok=True)

    def pack(self, spec: Spec, number: int, batch: str, max_bytes: int) -> bytes | None:
        """Pack a job's inputs as a tar file, and return its content if that has at most `max_bytes`.

        Otherwise return None, and leave the archive in this directory for later uploads. It is named after the `number`
        of the submission and the id of the `batch`.
        """
        path = self.path(f"{number}-{batch}.inputs")
        with _create_atomically(path) as stream:
            pack_inputs(spec, stream)
        if path.stat().st_size > max_bytes:
            return None
        content = path.read_bytes()
        path.unlink()
        return content

    def make_room(self, size: int) -> bool:
        """Make room for `size` more bytes of kept files, and return True. Return False if so many cannot be kept.

        This deletes the expired files, and as many of the oldest as necessary.
        """
        half_of_free_space = shutil.disk_usage(self.path()).free // 2
        if size > min(KEEP_BYTES, half_of_free_space):
            return False

        with contextlib.suppress(FileNotFoundError):  # another transfer is doing the same
            # A `.part` is a transfer in progress. It needs room too, but is deleted only when it has expired.
            stats = {path: path.stat() for path in self.path().iterdir() if path.suffix in (".tar", ".part")}
            newest_first = sorted(stats, key=lambda path: -stats[path].st_mtime)
            total_size = size
            for path in newest_first:
                total_size += stats[path].st_size
                is_expired = time.time() - stats[path].st_mtime > KEEP_SECONDS
                is_over_limit = total_size > KEEP_BYTES and path.suffix == ".tar"
                if is_expired or is_over_limit:
                    path.with_suffix(".report").unlink(missing_ok=True)
                    path.unlink()
        return True

    def list_kept(self, key: AttemptKey) -> UnfetchedFiles | None:
        """Return the list of an attempt's kept files, or None if this machine does not have them."""
        with contextlib.suppress(FileNotFoundError):
            return parse_files(self.path(f"{key}.report").read_bytes())
        return None

    def unpack(self, key: AttemptKey, patterns: Sequence[str], into: Path) -> Sequence[str]:
        """Extract the matching ones of an attempt's kept files, and return their names. Raises EngineError."""
        try:
            with self.path(f"{key}.tar").open("rb") as stream:
                return unpack_outputs(stream, patterns, into)
        except FileNotFoundError:
            raise EngineError(f"the files of job {key.id} no longer exist") from None


class PodFiles:
    """Reads and writes the files of one pod."""

    def __init__(self, api: ApiClient, pod: PodState) -> None:
        self._api = api
        self._pod = pod
        self.available = bool(pod.get_state("files", "running"))
        """Whether the helper `files` runs, so that files can be read."""
        helper_end = pod.get_state("files", "terminated") or {}
        self.released = helper_end.get("exitCode") == 0
        """Whether that helper has ended normally. The job has then left only a log, which the helper has printed."""

    async def upload(self, path: Path) -> None:
        """Send the archive at `path` to the pod, as its inputs. Raises OSError if the archive is missing."""
        stream = await asyncio.to_thread(lambda: path.open("rb"))
        with stream:
            size = os.fstat(stream.fileno()).st_size
            command = [*SCRIPT, "receive_inputs", str(size)]
            await self._api.execute(self._pod.name, container="inputs", command=command, stdin=stream)

    async def _copy(self, name: str, offset: int, limit: int, stream: IO[bytes]) -> None:
        """Write at most `limit` bytes of a file in the pod to `stream`, after skipping `offset` bytes."""
        command = [*SCRIPT, "read_file", name, str(offset), str(limit)]
        await self._api.execute(self._pod.name, "files", command, stdout=stream, limit=limit)

    async def _read_printed_log(self, offset: int, limit: int) -> bytes:
        """Return at most `limit` bytes of the job's log, after `offset` bytes, when the helper `files` has ended.

        Before it ends, the helper prints the log in base64, and then a line with a dot. Kubernetes keeps that output.
        Raises EngineError if it is incomplete.
        """
        path = f"pods/{self._pod.name}/log"
        reply = await self._api.call("GET", path, container="files", limitBytes=_MAX_PRINTED_BYTES)
        text = reply["text"]
        if text.endswith(_END_OF_LOG):
            encoded = text.removesuffix(_END_OF_LOG).replace("\n", "")
            with contextlib.suppress(ValueError):
                log = base64.b64decode(encoded, validate=True)
                return log[offset : offset + limit]
        raise EngineError(f"the node no longer has the log of pod {self._pod.name}")

    async def read_log(self, offset: int, limit: int) -> bytes:
        """Return at most `limit` bytes of the job's output, after `offset` bytes. It is empty if the pod has none."""
        if not self.available:
            return await self._read_printed_log(offset, limit) if self.released else b""

        stream = io.BytesIO()
        try:
            await self._copy("log", offset, limit, stream)
        except ConnectError, EngineError:
            with contextlib.suppress(EngineError):  # the helper may just have ended
                return await self._read_printed_log(offset, limit)
            raise
        return stream.getvalue()

    async def save_log(self, path: Path, limit: int) -> None:
        """Write the first `limit` bytes of the job's output to a file, atomically."""
        with _create_atomically(path) as stream:
            if self.available:
                await self._copy("log", offset=0, limit=limit, stream=stream)
            else:
                log = await self.read_log(offset=0, limit=limit)
                await asyncio.to_thread(stream.write, log)

    async def save_outputs(self, patterns: Sequence[str], into: Path) -> Sequence[str]:
        """Fetch the job's matching files to the directory `into`, and return their names."""
        # The job has run in work/. Without that directory, there are no outputs.
        command = ["/bin/sh", "-c", "cd work || exit 0\n" + build_pack_script(patterns)]
        # The archive goes to the destination's file system, because that is the one that is known to have space.
        temporary_directory = await asyncio.to_thread(_find_existing_directory, into)
        with translate_write_errors(), tempfile.TemporaryFile(dir=temporary_directory) as stream:
            await self._api.execute(self._pod.name, "files", command, stdout=stream, limit=MAX_OUTPUTS)
            return await asyncio.to_thread(unpack_outputs, stream, patterns, into)

    async def save_written(self, local: LocalFiles, key: AttemptKey) -> UnfetchedFiles:
        """List the files that the job wrote, and copy them to this machine if they fit."""
        report = io.BytesIO()
        await self._copy("report", offset=0, limit=MAX_REPORT_BYTES, stream=report)
        written = parse_files(report.getvalue())
        if not written.files:
            return written
        has_room = await asyncio.to_thread(local.make_room, written.bytes)
        if not has_room:
            return written

        with contextlib.suppress(OutputError):  # if the copy cannot be stored, the files stay in the pod
            with _create_atomically(local.path(f"{key}.tar")) as stream:
                command = [*SCRIPT, "pack_written"]
                max_archive_bytes = 2 * KEEP_BYTES  # a tar file is larger than the files in it
                await self._api.execute(self._pod.name, "files", command, stdout=stream, limit=max_archive_bytes)
            # The report comes last, because it shows that the copy is complete.
            with _create_atomically(local.path(f"{key}.report")) as stream:
                stream.write(report.getvalue())
        return written


def _find_existing_directory(path: Path) -> Path:
    """Return `path` if it is a directory, and otherwise its nearest parent that is one."""
    return next(candidate for candidate in (path, *path.parents) if os.path.isdir(candidate))
