"""Move inputs, logs and outputs through a pod's helper containers.

A pod reserves its resources while it holds files. So files that the job did not declare as outputs wait on this machine for `job fetch`.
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
from ..wrapper import parse_files
from .api import ApiClient, translate_write_errors
from .manifests import SCRIPT
from .reports import PodState

KEEP_SECONDS = 7 * 86400
KEEP_BYTES = 10 << 30
MAX_OUTPUTS = 1 << 40
REPORT_SIZE = 4096


@contextlib.contextmanager
def _create_atomically(path: Path) -> Iterator[IO[bytes]]:
    with translate_write_errors():
        descriptor, part = tempfile.mkstemp(".part", ".", path.parent)
        try:
            with open(descriptor, "w+b") as stream:
                yield stream
            os.replace(part, path)
        finally:
            Path(part).unlink(missing_ok=True)


class LocalFiles:
    """A queue's directory: `NUMBER-BATCH.inputs` to upload, `KEY.tar` and `KEY.report` of kept attempts. Methods block."""

    def __init__(self, queue: str) -> None:
        self._queue = queue

    def path(self, name: str = "") -> Path:
        directory = ensure_state_dir() / "kubernetes" / self._queue
        with translate_write_errors():
            directory.mkdir(0o700, parents=True, exist_ok=True)
        return directory / name

    def remove(self, pattern: str) -> None:
        for path in self.path().glob(pattern):
            path.unlink(missing_ok=True)

    def discard(self, keys: Sequence[AttemptKey]) -> None:
        directory = self.path()
        for key in keys:
            for suffix in ("report", "tar"):
                (directory / f"{key}.{suffix}").unlink(missing_ok=True)

    def pack(self, spec: Spec, number: int, batch: str, max_bytes: int) -> bytes | None:
        """Return the archive of the inputs if it fits into `max_bytes`; otherwise store it."""
        path = self.path(f"{number}-{batch}.inputs")
        with _create_atomically(path) as stream:
            pack_inputs(spec, stream)
        if path.stat().st_size > max_bytes:
            return None
        content = path.read_bytes()
        path.unlink()
        return content

    def make_room(self, size: int) -> bool:
        """Delete expired and, if necessary, the oldest kept files. Return whether `size` bytes fit."""
        if size > min(KEEP_BYTES, shutil.disk_usage(self.path()).free // 2):
            return False
        with contextlib.suppress(FileNotFoundError):  # another transfer is doing the same
            stats = {path: path.stat() for path in self.path().iterdir() if path.suffix in (".tar", ".part")}
            for path, status in sorted(stats.items(), key=lambda pair: -pair[1].st_mtime):
                size += status.st_size
                if time.time() - status.st_mtime > KEEP_SECONDS or (size > KEEP_BYTES and path.suffix == ".tar"):
                    path.with_suffix(".report").unlink(missing_ok=True)
                    path.unlink()
        return True

    def list_kept(self, key: AttemptKey) -> UnfetchedFiles | None:
        with contextlib.suppress(FileNotFoundError):
            return parse_files(self.path(f"{key}.report").read_bytes())
        return None

    def unpack(self, key: AttemptKey, patterns: Sequence[str], into: Path) -> Sequence[str]:
        try:
            with self.path(f"{key}.tar").open("rb") as stream:
                return unpack_outputs(stream, patterns, into)
        except FileNotFoundError:
            raise EngineError(f"the files of job {key.id} no longer exist") from None


class PodFiles:
    """The files of one pod."""

    def __init__(self, api: ApiClient, pod: PodState) -> None:
        self._api = api
        self._pod = pod
        self.available = bool(pod.get_state("files", "running"))
        self.released = (pod.get_state("files", "terminated") or {}).get("exitCode") == 0
        """The job left only a log, which the helper has printed."""

    async def upload(self, path: Path) -> None:
        """Raises OSError if the archive is missing."""
        with await asyncio.to_thread(lambda: path.open("rb")) as stream:
            command = [*SCRIPT, "receive_inputs", str(os.fstat(stream.fileno()).st_size)]
            await self._api.execute(self._pod.name, "inputs", command, stdin=stream)

    async def _copy(self, name: str, offset: int, limit: int, stream: IO[bytes]) -> None:
        command = [*SCRIPT, "read_file", name, str(offset), str(limit)]
        await self._api.execute(self._pod.name, "files", command, stdout=stream, limit=limit)

    async def _read_printed_log(self) -> bytes:
        reply = await self._api.call("GET", f"pods/{self._pod.name}/log", container="files", limitBytes=2 << 20)
        with contextlib.suppress(ValueError):
            if reply["text"].endswith(".\n"):
                return base64.b64decode(reply["text"][:-2].replace("\n", ""), validate=True)
        raise EngineError(f"the node no longer has the log of pod {self._pod.name}")

    async def read_log(self, offset: int, limit: int) -> bytes:
        if self.available:
            try:
                await self._copy("log", offset, limit, stream := io.BytesIO())
            except (ConnectError, EngineError):
                with contextlib.suppress(EngineError):  # the helper may just have ended
                    return (await self._read_printed_log())[offset : offset + limit]
                raise
            return stream.getvalue()
        return (await self._read_printed_log())[offset : offset + limit] if self.released else b""

    async def save_log(self, path: Path, limit: int) -> None:
        with _create_atomically(path) as stream:
            if self.available:
                await self._copy("log", 0, limit, stream)
            else:
                await asyncio.to_thread(stream.write, await self.read_log(0, limit))

    async def save_outputs(self, patterns: Sequence[str], into: Path) -> Sequence[str]:
        command = ["/bin/sh", "-c", f"cd work || exit 0; {build_pack_script(patterns)}"]
        # The destination's file system is the one that is known to have space.
        near = await asyncio.to_thread(lambda: next(path for path in (into, *into.parents) if os.path.isdir(path)))
        with translate_write_errors(), tempfile.TemporaryFile(dir=near) as stream:
            await self._api.execute(self._pod.name, "files", command, stdout=stream, limit=MAX_OUTPUTS)
            return await asyncio.to_thread(unpack_outputs, stream, patterns, into)

    async def save_written(self, local: LocalFiles, key: AttemptKey) -> UnfetchedFiles:
        """List the files that the job wrote, and copy them to this machine if they fit."""
        await self._copy("report", 0, REPORT_SIZE, report := io.BytesIO())
        kept = parse_files(report.getvalue())
        if kept.files and await asyncio.to_thread(local.make_room, kept.bytes):
            with contextlib.suppress(OutputError):  # they stay in the pod
                with _create_atomically(local.path(f"{key}.tar")) as stream:
                    command = [*SCRIPT, "pack_written"]
                    await self._api.execute(self._pod.name, "files", command, stdout=stream, limit=2 * KEEP_BYTES)
                with _create_atomically(local.path(f"{key}.report")) as stream:
                    stream.write(report.getvalue())
        return kept
