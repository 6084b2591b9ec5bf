"""Send inputs to nodes and fetch outputs.

    async with Stage(settings.ssh) as stage:
        manifest = await stage.send_inputs(node, spec.inputs, spec.snapshot)
        ...  # on the node, the script manifest.text lays out the inputs, and the job runs
        fetched = await stage.fetch(node, directory, spec.outputs, into)

A job without inputs and outputs starts no process, locally or on the node.

A digest is the SHA-256 of a file's content. Each node has a cache of contents by digest. A manifest lists a job's files
with their digests. A snapshot is a copy of the inputs that was taken when the job was submitted (snapshots.py).

In a manifest, `sources` has a local path for each digest, and `digests` has the size of each. Its `id` is the digest of
its index, the archive that lays out the files on the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager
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
from ...ssh.masters import MasterConnection
from ..model import Input
from . import download, patterns, scanner, snapshots
from .index import EMPTY_MANIFEST, build_manifest
from .model import CACHE, DATA_CACHE, FetchedOutputs, Manifest
from .node_cache import InputChangedError, NodeCache, ProgressCallback, Reservations
from .scanner import DigestCache
from .sessions import StagingSessions

CACHE_BYTES = 20 << 30
"""Size of each node's input cache."""
_MAX_CACHED_ENTRIES = 100_000
"""Across all cached manifests. Packing 10,000 names takes half a second."""
_UNLIMITED_BYTES = 1 << 60
_SEND_ATTEMPTS = 4
"""Attempts for inputs that change during the transfer."""

InputSource = tuple[Input, ...] | str
"""Live inputs, or a snapshot id."""


@renamed_members(bring="send_inputs")
class Stage:
    """Transfers the inputs and outputs of jobs between this machine and nodes.

    Use it within one event loop, as a context manager or with `close`. `cache` is the size of each node's input cache
    in bytes. `limits` applies to the outputs of each attempt. `state` is the directory for stored digests, by default
    the state directory. `ask` prompts for the passphrase of an SSH key.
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
        """Called with a local path, it returns the file's digest and status. It hashes only files that have changed."""
        self._cache_bytes = cache
        self._limits = limits or download.OutputLimits()
        self._caches_by_login: dict[object, NodeCache] = {}
        """Each account on a node has its own input cache."""
        self._latest_caches: dict[str, NodeCache] = {}
        """By node name: the cache of the login that was used last."""
        self._reservations: dict[str, Reservations] = {}
        """By node name."""
        self._scan_lock = asyncio.Lock()
        self._scans: dict[InputSource, asyncio.Task[Manifest]] = {}
        """The scans that have not started yet."""
        self._manifests: dict[InputSource, Manifest] = {}
        """The latest manifest of each source, the oldest first."""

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
        await asyncio.gather(*(cache.close() for cache in self._caches_by_login.values()))
        await self._sessions.close()
        self._digests.close()

    async def manifest(self, inputs: Sequence[Input], snapshot: str = "") -> Manifest:
        """Return the manifest of a snapshot, or else of the current inputs.

        Unchanged files are not read again. Raises InputError.
        """
        source = snapshot or tuple(inputs)
        if not source:
            return EMPTY_MANIFEST
        if snapshot in self._manifests:  # a snapshot never changes
            return self._manifests[snapshot]

        # The jobs of an array ask concurrently. They can share a scan only until it starts, because a later caller may
        # expect a newer change.
        scan = self._scans.get(source)
        if scan is None:
            scan = asyncio.create_task(self._scan(source), name="scan inputs")
            self._scans[source] = scan
            scan.add_done_callback(_consume_exception)
        return await asyncio.shield(scan)

    async def _scan(self, source: InputSource) -> Manifest:
        """Wait for other scans, and return the current manifest. The previous one is reused if nothing has changed."""
        try:
            async with self._scan_lock:
                self._digests.load()  # other processes may have stored digests
                del self._scans[source]  # later callers get a scan of their own
                if isinstance(source, str):  # the id of a snapshot
                    entries, paths_by_digest = await asyncio.to_thread(snapshots.load, source)
                else:
                    entries, paths_by_digest = await asyncio.to_thread(scanner.scan_inputs, source, self._digests)

                manifest = self._manifests.get(source)
                if manifest is None or manifest.entries != entries:
                    manifest = await asyncio.to_thread(build_manifest, entries, paths_by_digest)
                    self._remember_manifest(source, manifest)
                self._digests.save()
                return manifest
        except BaseException:  # also a cancellation
            # If this task failed before its scan began, `_scans` still offers it to later callers.
            if self._scans.get(source) is asyncio.current_task():
                del self._scans[source]
            raise

    def _remember_manifest(self, source: InputSource, manifest: Manifest) -> None:
        """Keep a manifest as the newest, and forget the oldest ones while there are too many entries."""
        self._manifests.pop(source, None)
        self._manifests[source] = manifest

        entry_count = sum(len(kept.entries) for kept in self._manifests.values())
        while entry_count > _MAX_CACHED_ENTRIES and len(self._manifests) > 1:
            oldest = next(iter(self._manifests))
            entry_count -= len(self._manifests.pop(oldest).entries)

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
            except InputError:  # a stored copy may be damaged
                await asyncio.to_thread(snapshots.repair, snapshot, inputs)
                await self._send_snapshot(node, manifest, on_progress)
            return manifest

        for _ in range(_SEND_ATTEMPTS):
            manifest = await self.manifest(inputs)
            try:
                await self.send(node, manifest, on_progress=on_progress)
            except InputChangedError as error:
                last_error = error
            else:
                return manifest
        raise InputError(f"{last_error.message}, {_SEND_ATTEMPTS} times")

    async def _send_snapshot(self, node: Node, manifest: Manifest, on_progress: ProgressCallback | None) -> None:
        """Send the files of a snapshot to a node.

        A snapshot has no copy of large files. If one has changed since, this works only if the node has cached it.
        """
        cached = self._get_cache(node).digests
        large = {}  # the paths of the files that we have no copy of, and that the node is not known to have
        for digest, path in manifest.sources.items():
            has_copy = manifest.digests[digest] <= scanner.MAX_COPY_BYTES
            if not has_copy and digest not in cached:
                large[digest] = path
        changed: Mapping[str, str] = {}
        if large:
            async with self._scan_lock:
                changed = await asyncio.to_thread(self._find_changed, large)

        available = {digest: size for digest, size in manifest.digests.items() if digest not in changed}
        try:
            await self.send(node, replace(manifest, digests=available), on_progress=on_progress)
        except InputChangedError as error:
            raise snapshots.SnapshotError(error.message, hint=snapshots.RESUBMIT_HINT) from None

        # `send` has asked the node what it has cached, so now we know whether it has the old contents of `changed`.
        cached = self._get_cache(node).digests
        # We have just sent the index, so it is missing only if that answer was discarded, as by `invalidate_cache`.
        if changed and manifest.id not in cached:
            raise StagingError(f"{node.name}: the input cache has changed")
        for digest, path in changed.items():
            if digest not in cached:
                raise _make_changed_error(path)

    def _find_changed(self, files: Mapping[str, str]) -> dict[str, str]:
        """Return the entries of {digest: path} that changed or were deleted."""
        changed = {}
        for digest, path in files.items():
            try:
                current_digest, _ = self._digests(path)
            except OSError, InputError:
                current_digest = None
            if current_digest != digest:
                changed[digest] = path
        return changed

    async def recover(
        self, sizes: Mapping[str, int], sources: Mapping[str, str], folder: Path, *, is_optional: bool = False
    ) -> dict[str, str]:
        """Return, by digest, a local path from which each of these contents of a snapshot can still be read.

        `sizes` has the wanted contents, and `sources` the paths that the snapshot has for them, both by digest. If a
        file has grown since the snapshot, its start is copied to `folder`. Raises InputError for a content that is
        gone. With `is_optional`, such a content is left out instead.
        """

        def find_all() -> dict[str, str]:
            paths = {}
            for digest, size in sizes.items():
                # A changed file would make the whole transfer fail, so an optional one is verified beforehand.
                path = self._find_content(digest, size, sources[digest], folder, must_verify=is_optional)
                if path:
                    paths[digest] = path
                elif not is_optional:
                    raise _make_changed_error(sources[digest])
            return paths

        return await asyncio.to_thread(find_all)

    def _find_content(self, digest: str, size: int, path: str, folder: Path, must_verify: bool) -> str | None:
        """Return a path with the content that `path` once had, or None if that is gone. Blocks.

        A file that still has the right size is hashed only with `must_verify`. Otherwise the transfer notices a change.
        """
        if path.endswith(f"/objects/{digest}"):  # the snapshot's own copy
            return path

        with contextlib.suppress(OSError, InputError):
            if os.stat(path).st_size == size:
                if not must_verify:
                    return path
                current_digest, _ = self._digests(path)
                return path if current_digest == digest else None

            # The file may only have grown, as a log does. Then a copy of its start in `folder` has the old content.
            with scanner.open_nonblocking(path) as source, open(folder / digest, "w+b") as copy:
                copy.writelines(scanner.read_start(source, size))
                copied_pieces = scanner.read_start(copy, size)  # `read_start` rewinds the file first
                if self._digests.hash_pieces(copied_pieces) == digest:
                    return str(folder / digest)
        return None

    async def send_data(self, node: Node, manifest: Manifest, on_progress: ProgressCallback) -> None:
        """Like `send`, for a data set (`--data`). Nodes keep those in a separate cache without a size limit."""
        await self.send_apart(node, manifest, DATA_CACHE, on_progress)

    async def send_apart(self, node: Node, manifest: Manifest, path: str, on_progress: ProgressCallback) -> None:
        """Like `send`, but to a cache without a size limit. Its `path` is relative to the login's state directory."""
        cache = self._create_cache(node, _UNLIMITED_BYTES, path)
        try:
            await cache.send(manifest, on_progress)
        finally:
            await cache.close()

    def prefer_aes(self, node: Node) -> None:
        """Note that a node has AES instructions, with which transfers need a third of the CPU time."""
        self._sessions.prefer_aes(node)

    def open_link(self, node: Node) -> AbstractAsyncContextManager[MasterConnection]:
        """Return a context that yields a connection for a long transfer. Raises SshError."""
        return self._sessions.enter(node, large=True)

    async def trim_cache(self, node: Node) -> None:
        """Shrink a node's cache to its limit. Raises SshError or StagingError."""
        await self._get_cache(node).trim()

    def get_cached_digests(self, node: str) -> frozenset[str]:
        """Return the digests known to be in a node's cache."""
        cache = self._latest_caches.get(node)
        return cache.digests if cache else frozenset()

    def invalidate_cache(self, node: str) -> None:
        """Forget the known content of a node's cache, after an input turned out to be missing."""
        cache = self._latest_caches.get(node)
        if cache:
            cache.invalidate()

    async def fetch(self, node: Node, folder: str, outputs: Sequence[str], into: Path) -> FetchedOutputs:
        """Fetch the files that match the patterns `outputs` from the node's `folder` to `into`, which is created.

        The result lists skipped files. Raises SshError, StagingError or UsageError. After an SshError, the next call
        resumes the transfer.
        """
        chosen = patterns.parse_patterns(outputs)
        if not chosen:
            return FetchedOutputs()
        async with self._sessions.enter(node) as link:
            return await download.fetch(link, folder, chosen, into, self._limits)

    async def fetch_names(
        self, node: Node, folder: str, names: Sequence[str], into: Path, basis: Path | None
    ) -> FetchedOutputs:
        """Like `fetch`, for exact names instead of patterns.

        `basis` is a local directory with older versions. Of a file that it has too, only the difference is transferred.
        """
        async with self._sessions.enter(node) as link:
            return await download.fetch_names(link, folder, list(map(os.fsencode, names)), into, self._limits, basis)

    def _get_cache(self, node: Node) -> NodeCache:
        """Return the cache of the login with which we reach this node, and note it as the node's latest."""
        key = login_key(node)
        if key not in self._caches_by_login:
            self._caches_by_login[key] = self._create_cache(node, self._cache_bytes, CACHE)
        self._latest_caches[node.name] = self._caches_by_login[key]
        return self._caches_by_login[key]

    def _create_cache(self, node: Node, limit: int, path: str) -> NodeCache:
        reservations = self._reservations.setdefault(node.name, {})
        return NodeCache(partial(self._sessions.enter, node), limit, path, reservations)


def _make_changed_error(path: str) -> InputError:
    return snapshots.SnapshotError(
        f"input {clean(path, 300)} was changed after the job was submitted (files over 64 MiB are not copied)",
        hint=snapshots.RESUBMIT_HINT,
    )


def _consume_exception(scan: asyncio.Task[Manifest]) -> None:
    """Avoid asyncio's warning if all callers were cancelled before the scan failed."""
    if not scan.cancelled():
        scan.exception()
