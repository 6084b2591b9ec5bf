"""Send inputs to nodes and fetch outputs.

    async with Stage(settings.ssh) as stage:
        manifest = await stage.send_inputs(node, spec.inputs, spec.snapshot)
        ...  # the keeper runs manifest.text in the attempt directory
        fetched = await stage.fetch(node, directory, spec.outputs, into)

A job without inputs and outputs starts no process, locally or on the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Self

from ..._base.compat import renamed_members
from ...errors import InputError, StagingError
from ...model import Node, clean, login_key
from ...settings import SshSettings
from ...ssh.agent import PassphrasePrompt
from ..model import Input
from . import download, patterns, scanner, snapshots
from .index import EMPTY_MANIFEST, build_manifest
from .model import DATA_CACHE, FetchedOutputs, Manifest
from .node_cache import InputChangedError, NodeCache, ProgressCallback
from .scanner import DigestCache
from .sessions import StagingSessions

CACHE_BYTES = 20 << 30
"""Size of each node's input cache."""
_MAX_CACHED_ENTRIES = 100_000
"""Across all cached manifests. Packing 10,000 names takes half a second."""
_SEND_ATTEMPTS = 4
"""Attempts for inputs that change during the transfer."""

InputSource = tuple[Input, ...] | str
"""Live inputs, or a snapshot id."""


@renamed_members(bring="send_inputs")
class Stage:
    """Use it within one event loop, as a context manager or with `close`.

    `cache` is the size of each node's input cache in bytes. `limits` applies to the outputs of each attempt. `state` is the directory for
    stored digests, by default the state directory.
    """

    def __init__(
        self,
        settings: SshSettings,
        *,
        cache: int = CACHE_BYTES,
        limits: download.OutputLimits | None = None,
        state: Path | None = None,
        ask: PassphrasePrompt | None = None,
    ) -> None:
        self._sessions = StagingSessions(settings, ask=ask)
        self._digests = DigestCache(state)
        self._cache_bytes = cache
        self._limits = limits or download.OutputLimits()
        self._by_login: dict[object, NodeCache] = {}
        self._caches: dict[str, NodeCache] = {}
        """The cache of each node's latest login."""
        self._scan_lock = asyncio.Lock()
        self._scans: dict[InputSource, asyncio.Task[Manifest]] = {}
        self._manifests: dict[InputSource, Manifest] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel transfers and close connections. Idempotent."""
        scans = list(self._scans.values())
        for scan in scans:
            scan.cancel()
        await asyncio.gather(*scans, return_exceptions=True)
        await asyncio.gather(*(cache.close() for cache in self._by_login.values()))
        await self._sessions.close()
        self._digests.close()

    async def manifest(self, inputs: Sequence[Input], snapshot: str = "") -> Manifest:
        """Return the manifest of a snapshot, or else of the current inputs. Unchanged files are not read again. Raises InputError."""
        source = snapshot or tuple(inputs)
        if not source:
            return EMPTY_MANIFEST
        if snapshot in self._manifests:
            return self._manifests[snapshot]
        # Array elements ask concurrently. They can share a scan only until it starts, because a later caller may expect a newer change.
        scan = self._scans.get(source)
        if scan is None:
            scan = self._scans[source] = asyncio.create_task(self._scan(source), name="scan inputs")
            scan.add_done_callback(_consume_exception)
        return await asyncio.shield(scan)

    async def _scan(self, source: InputSource) -> Manifest:
        try:
            async with self._scan_lock:
                self._digests.load()
                del self._scans[source]
                if isinstance(source, str):
                    entries, sources = await asyncio.to_thread(snapshots.load, source)
                else:
                    entries, sources = await asyncio.to_thread(scanner.scan_inputs, source, self._digests)
                last = self._manifests.get(source)
                if last is None or last.entries != entries:
                    last = await asyncio.to_thread(build_manifest, entries, sources)
                    self._manifests.pop(source, None)
                    self._manifests[source] = last
                    while (
                        len(self._manifests) > 1
                        and sum(len(manifest.entries) for manifest in self._manifests.values()) > _MAX_CACHED_ENTRIES
                    ):
                        del self._manifests[next(iter(self._manifests))]
                self._digests.save()
                return last
        except BaseException:
            self._scans.pop(source, None)
            raise

    async def send(self, node: Node, manifest: Manifest, *, on_progress: ProgressCallback | None = None) -> None:
        """Send whatever the node's cache lacks. Raises SshError, StagingError, InputError."""
        if manifest:
            await self._get_cache(node).send(manifest, on_progress)

    async def send_inputs(
        self, node: Node, inputs: Sequence[Input], snapshot: str = "", *, on_progress: ProgressCallback | None = None
    ) -> Manifest:
        """Send a snapshot, or else the current inputs, to the node's cache and return the manifest.

        Raises SshError, StagingError, InputError. Only InputError is the job's fault, so another node would not help.
        """
        if snapshot:
            manifest = await self.manifest(inputs, snapshot)
            try:
                await self._send_snapshot(node, manifest, on_progress)
            except InputError:
                await asyncio.to_thread(snapshots.repair, snapshot, inputs)
                await self._send_snapshot(node, manifest, on_progress)
            return manifest
        for _ in range(_SEND_ATTEMPTS):
            manifest = await self.manifest(inputs)
            try:
                await self.send(node, manifest, on_progress=on_progress)
            except InputChangedError as error:
                changed = error
            else:
                return manifest
        raise InputError(f"{changed.message}, {_SEND_ATTEMPTS} times")

    async def _send_snapshot(self, node: Node, manifest: Manifest, on_progress: ProgressCallback | None) -> None:
        """Send a snapshot. It has no copy of large files, so a changed one is available only if the node has cached it."""
        cached = self._get_cache(node).digests
        large = {
            digest: path
            for digest, path in manifest.sources.items()
            if manifest.digests[digest] > scanner.MAX_COPY_BYTES and digest not in cached
        }
        gone: Mapping[str, str] = {}
        if large:
            async with self._scan_lock:
                gone = await asyncio.to_thread(self._find_changed, large)
        try:
            left = {digest: size for digest, size in manifest.digests.items() if digest not in gone}
            await self.send(node, replace(manifest, digests=left), on_progress=on_progress)
        except InputChangedError as error:
            raise InputError(error.message, hint=snapshots.RESUBMIT_HINT) from None
        cached = self._get_cache(node).digests
        for digest, path in gone.items():
            if manifest.id not in cached:
                raise StagingError(f"{node.name}: the input cache has changed")  # its content is unknown now
            if digest not in cached:
                raise _make_changed_error(path)

    def _find_changed(self, files: Mapping[str, str]) -> dict[str, str]:
        """Return the entries of {digest: path} that changed or were deleted."""
        changed = {}
        for digest, path in files.items():
            with contextlib.suppress(OSError, InputError):
                if self._digests(path)[0] == digest:
                    continue
            changed[digest] = path
        return changed

    async def recover(
        self, sizes: Mapping[str, int], sources: Mapping[str, str], folder: Path, *, is_optional: bool = False
    ) -> dict[str, str]:
        """Return a path with each content of a snapshot. The start of a file that has grown since is copied to `folder`.

        Raises InputError for a content that is gone, unless it `is_optional`.
        """

        def find(digest: str, path: str) -> str:
            with contextlib.suppress(OSError, InputError):
                if path.endswith(f"/objects/{digest}"):
                    return path
                if os.stat(path).st_size == sizes[digest]:
                    return path if not is_optional or self._digests(path)[0] == digest else ""
                with scanner.open_nonblocking(path) as source, open(folder / digest, "w+b") as copy:
                    copy.writelines(scanner.read_start(source, sizes[digest]))
                    if self._digests.hash_pieces(scanner.read_start(copy, sizes[digest])) == digest:
                        return str(folder / digest)
            if not is_optional:
                raise _make_changed_error(path)
            return ""

        return await asyncio.to_thread(
            lambda: {digest: path for digest in sizes if (path := find(digest, sources[digest]))}
        )

    async def send_data(self, node: Node, manifest: Manifest, on_progress: ProgressCallback) -> None:
        """Like `send`, to the cache of data sets."""
        cache = NodeCache(partial(self._sessions.enter, node), 1 << 60, DATA_CACHE)
        try:
            await cache.send(manifest, on_progress)
        finally:
            await cache.close()

    def get_cached_digests(self, node: str) -> frozenset[str]:
        """Return the digests known to be in a node's cache."""
        cache = self._caches.get(node)
        return cache.digests if cache else frozenset()

    def invalidate_cache(self, node: str) -> None:
        """Forget the known content of a node's cache, after an input turned out to be missing."""
        cache = self._caches.get(node)
        if cache:
            cache.invalidate()

    async def fetch(self, node: Node, folder: str, outputs: Sequence[str], into: Path) -> FetchedOutputs:
        """Fetch matching files from a directory of the node, creating `into`. Raises SshError, StagingError, UsageError.

        The result lists skipped files. After an SshError, the next call resumes the transfer.
        """
        chosen = patterns.parse_patterns(outputs)
        if not chosen:
            return FetchedOutputs()
        async with self._sessions.enter(node) as link:
            return await download.fetch(link, folder, chosen, into, self._limits)

    async def fetch_names(
        self, node: Node, folder: str, names: Sequence[str], into: Path, basis: Path | None
    ) -> FetchedOutputs:
        """Like `fetch`. Of a file that `basis` has too, only the difference is transferred."""
        async with self._sessions.enter(node) as link:
            return await download.fetch_names(link, folder, list(map(os.fsencode, names)), into, self._limits, basis)

    def _get_cache(self, node: Node) -> NodeCache:
        new = NodeCache(partial(self._sessions.enter, node), self._cache_bytes)
        cache = self._caches[node.name] = self._by_login.setdefault(login_key(node), new)
        return cache


def _make_changed_error(path: str) -> InputError:
    return InputError(
        f"input {clean(path, 300)} was changed after the job was submitted (files over 64 MiB are not copied)",
        hint=snapshots.RESUBMIT_HINT,
    )


def _consume_exception(scan: asyncio.Task[Manifest]) -> None:
    """Avoid asyncio's warning if all callers were cancelled before the scan failed."""
    if not scan.cancelled():
        scan.exception()
