"""Find out which contents of a project a node lacks, and bring them there.

Contents go to the node's input cache, so a job that waits on the node can start without this machine. Much data for a
single job that starts at once goes to the project's inbox instead, and needs no second copy (runner/workspace.sh).
There are four ways, of which the first that fits is taken:

    1. A few small contents take the open connection, as a tar archive.
    2. The node copies what another workspace of the project has.
    3. Files of up to 64 MiB go in one stream (stream.py).
    4. rsync sends the rest. It can resume within a file, obeys `bwlimit`, and needs no Python on the node.

A digest is the SHA-256 of a content. Optional files are large results of earlier jobs, without which a job may start.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
lazy import tarfile

from ...errors import InputError, StagingError
from ...model import Node, clean
from ..model import Spec, get_checkout
from ..runner.installer import build_runner_command
from ..staging import Stage, scanner, snapshots
from ..staging.model import CACHE, InputEntry, InputFile, Manifest, describe_progress, is_within
from ..staging.node_cache import DiskSpace, InputChangedError, NoSpaceError, ProgressCallback, record_rate
from .scan import MAX_PRODUCT_BYTES
from .stream import ContentStream, Verdicts, send_stream

MAX_INLINE_BYTES = 4 << 20
MAX_INLINE_FILES = 500
"""Up to these, files take the open connection."""
_MAX_SURVEY_LINES = 10_000
_LISTED_DIGITS = 16
"""Digits of a digest that the node lists."""
_RESTOCK_TIMEOUT = 86400.0
"""Seconds. Copying may take hours on a network home. The node gives up by itself if it makes no progress."""
_MIN_RATE_BYTES = 32 << 20
"""A smaller stream says too little about the link's rate."""


@dataclass(slots=True)
class Survey:
    """A node's report of what it has: its settings, its cached contents, and those in the workspace."""

    values: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """The values of the lines `NAME VALUE`: `clock`, `directory`, `machine`, `uv`, `python`, `aes`, `data`."""
    cached: frozenset[str] = frozenset()
    """The first `_LISTED_DIGITS` digits of each digest in the input cache."""
    in_workspace: frozenset[str] = frozenset()
    """The same for the files in the workspace, and in the project's inbox."""
    generation: int = 0
    """The generation for which the workspace was asked."""
    asked_at: float = 0.0
    """On the monotonic clock."""

    @classmethod
    def parse(cls, output: bytes) -> Survey:
        """Parse the output of the runner's command `survey` (runner/workspace.sh)."""
        # First come the lines `NAME VALUE` and the digests in the cache. After the line `workspace` come its digests.
        # `cached` gets the lines `NAME VALUE` too, which is harmless, because they equal no digest.
        head, _, workspace = os.fsdecode(output).partition("\nworkspace\n")
        lines = head.split("\n")
        survey = cls(cached=frozenset(lines), in_workspace=frozenset(workspace.split("\n")))
        for line in lines[:_MAX_SURVEY_LINES]:
            name, _, value = line.partition(" ")
            if value:
                survey.values[name].append(value)
        return survey

    @property
    def clock(self) -> int:
        """The node's time, in nanoseconds since 1970."""
        seconds, _, fraction = self.get_value("clock").partition(".")
        return int(seconds) * 10**9 + int(fraction.ljust(9, "0"))

    @property
    def directory(self) -> str:
        """The absolute path of the node's directory for workspaces and data sets."""
        return self.get_value("directory")

    def get_value(self, name: str) -> str:
        """Return the value of the first line with this name, or ""."""
        values = self.values[name]
        return values[0] if values else ""

    @property
    def has_python(self) -> bool:
        return bool(self.get_value("python"))

    def has(self, digest: str) -> bool:
        """Whether a job that gets the surveyed workspace need not be sent this content."""
        listed = digest[:_LISTED_DIGITS]
        return bool(digest) and (listed in self.in_workspace or listed in self.cached)

    def has_cached(self, digest: str) -> bool:
        return digest[:_LISTED_DIGITS] in self.cached

    def has_data_set(self, name: str) -> bool:
        # The node lists the marker file that each set has beside it.
        return f"{name}.used" in self.values["data"]


EarlySurveys = dict[tuple[int, object], Survey]
"""Surveys of workspaces without a sandbox, by the submission's number and the `login_key`. Each is used once.

Their nodes do not see the project's own directory.
"""


def find_missing(
    entries: Iterable[InputEntry], survey: Survey, notes: Mapping[str, Any], is_alone: bool
) -> tuple[dict[str, int], dict[str, int]]:
    """Return the sizes by digest of the needed contents that the node lacks, and those of the optional ones.

    The optional ones are left out unless they are small enough together.

    `notes` are the snapshot's. A needed content that only the surveyed workspace has counts as missing, because the job
    may get another workspace. But with `is_alone`, the job is sure to get the surveyed one.
    """
    needed_sizes = {}
    optional_sizes = {}
    optional = frozenset(notes["optional"])
    excluded = frozenset(notes.get("excluded", ()))  # an earlier release wrote none
    for entry in entries:
        if not isinstance(entry, InputFile) or entry.digest[:_LISTED_DIGITS] in survey.cached:
            continue
        if entry.name in excluded:
            continue
        is_in_workspace = entry.digest[:_LISTED_DIGITS] in survey.in_workspace
        is_optional = is_within(entry.name, optional)
        if is_in_workspace and (is_optional or is_alone):
            continue
        if is_optional:
            optional_sizes[entry.digest] = entry.size
        else:
            needed_sizes[entry.digest] = entry.size

    if sum(optional_sizes.values()) > MAX_PRODUCT_BYTES:
        return needed_sizes, {}
    return needed_sizes, optional_sizes


def measure_copies(entries: Iterable[InputEntry], needed: Mapping[str, int], survey: Survey) -> int:
    """Return the bytes of the `needed` contents in the cache, and of the copies from there to the workspace."""
    copied_bytes = 0
    for entry in entries:
        if isinstance(entry, InputFile) and entry.digest[:_LISTED_DIGITS] not in survey.in_workspace:
            is_available = entry.digest in needed or survey.has_cached(entry.digest)
            copied_bytes += entry.size if is_available else 0
    return sum(needed.values()) + copied_bytes


class ContentTransfer:
    """Brings the contents of one job to its node. `project` is `QUEUE.PROJECT`; for `is_alone`, see `find_missing`."""

    def __init__(
        self,
        run: Callable[..., Awaitable[bytes]],
        stage: Stage,
        node: Node,
        project: str,
        survey: Survey,
        is_alone: bool,
        on_progress: ProgressCallback,
    ) -> None:
        self._run = run
        """Runs a command on the node, like `WorkspaceSender.run`."""
        self._stage = stage
        self._node = node
        self._project = project
        self._has_python = survey.has_python
        self._uses_inbox = is_alone and survey.has_python
        self._on_progress = on_progress

    async def send(
        self,
        spec: Spec,
        needed: Mapping[str, int],
        optional: Mapping[str, int],
        sources: Mapping[str, str],
        texts: Mapping[str, bytes],
    ) -> None:
        """Send files and texts. Raises SshError, StagingError or InputError.

        All mappings are by digest. `needed` and `optional` have the sizes of the files, and `sources` their local
        paths. `texts` are in no file.
        """
        if self._has_python and not _fits_inline({**optional, **needed}):
            restocked = await self._restock({**optional, **needed})
            needed = _omit(needed, restocked)
            optional = _omit(optional, restocked)
        needed = await self._require_copies(spec, needed, sources)

        with tempfile.TemporaryDirectory(prefix="gridtui-") as folder:
            # `recover` returns a local path for each content. If a file has grown since the snapshot, it copies
            # the file's beginning to `folder`.
            paths = await self._stage.recover(needed, sources, Path(folder))
            paths |= await self._stage.recover(optional, sources, Path(folder), is_optional=True)
            sizes = {digest: needed.get(digest, optional.get(digest, 0)) for digest in paths}

            if not _fits_inline(sizes) or (sizes and self._node.bwlimit):
                streamed = await self._stream(sizes, paths)
                await self._run_rsync(_omit(sizes, streamed), paths)
                paths = {}  # only `texts` is left to send
            if paths or texts:
                archive = await asyncio.to_thread(_pack_objects, paths, sizes, texts)
                await self._run(build_runner_command("receive"), "store the inputs", archive)

    async def require_space(self, needed_bytes: int) -> None:
        """Raise NoSpaceError unless the node has space for so many bytes. It is not asked about a small amount."""
        if needed_bytes <= MAX_INLINE_BYTES:
            return
        reply = await self._run(build_runner_command("space", str(needed_bytes)), "measure the free space")
        space = DiskSpace.parse(reply)
        if space and needed_bytes > space.usable_bytes:
            raise NoSpaceError(self._node.name, needed_bytes, space)

    async def _restock(self, sizes: Mapping[str, int]) -> frozenset[str]:
        """Let the node copy contents from the project's workspaces. Returns the digests that it has found."""
        self._on_progress("looking for the inputs in other workspaces")
        place = "inbox" if self._uses_inbox else "cache"
        command = build_runner_command("store", "restock", self._project, place, str(sum(sizes.values())))
        with contextlib.suppress(StagingError):  # if the disk is full, rsync makes room or says so
            reply = await self._run(command, "copy the inputs", _join_lines(sizes), timeout=_RESTOCK_TIMEOUT)
            return Verdicts.parse(reply).stored
        return frozenset()

    async def _require_copies(
        self, spec: Spec, needed: Mapping[str, int], sources: Mapping[str, str]
    ) -> Mapping[str, int]:
        """Make those copies of the needed contents that the snapshot lacks. Returns the contents that must be sent.

        If the user has changed such a file, only the node can still have it. Otherwise this raises InputError.
        """
        if not spec.snapshot or await asyncio.to_thread(_all_exist, [sources[digest] for digest in needed]):
            return needed
        root = get_checkout(spec).root
        changed = await asyncio.to_thread(snapshots.add_copies, spec.snapshot, spec.inputs, root, needed)
        restocked: frozenset[str] = frozenset()
        if changed and self._has_python:
            restocked = await self._restock({digest: needed[digest] for digest in changed})
        lost = sorted(_omit(changed, restocked).values())
        if lost:
            problem = f"{clean(lost[0], 200)} has changed since the submission, and gridtui has no copy of it"
            raise InputError(problem, hint="submit the job again")
        return _omit(needed, restocked)

    async def _stream(self, sizes: Mapping[str, int], paths: Mapping[str, str]) -> frozenset[str]:
        """Send the files that suit a stream, and return the digests that have arrived. Raises InputChangedError."""
        small = {digest: size for digest, size in sizes.items() if size <= scanner.MAX_COPY_BYTES}
        if not small or not self._has_python or self._node.bwlimit:
            return frozenset()
        total_bytes = sum(sizes.values())
        began = time.monotonic()

        def write(stream: ContentStream) -> None:
            def report() -> None:
                seconds = time.monotonic() - began
                loop.call_soon_threadsafe(self._report, stream.sent_bytes, total_bytes, seconds)

            stream.on_wait = report
            for digest, size in small.items():
                if not stream.is_open:
                    return
                stream.add(digest, _read_file(paths[digest], size))

        loop = asyncio.get_running_loop()
        verdicts = await send_stream(
            self._stage, self._node, self._project, total_bytes, to_inbox=self._uses_inbox, write=write
        )
        for digest in verdicts.wrong & small.keys():
            raise InputChangedError(f"input {clean(paths[digest], 300)} has changed since it was read")

        sent_bytes = sum(small.values())
        if verdicts.stored.issuperset(small) and sent_bytes >= _MIN_RATE_BYTES:
            await asyncio.to_thread(record_rate, self._node, sent_bytes / (time.monotonic() - began))
        if not self._uses_inbox:
            await self._stage.trim_cache(self._node)
        return verdicts.stored

    def _report(self, done_bytes: int, total_bytes: int, seconds: float) -> None:
        self._on_progress(describe_progress("copying inputs", done_bytes, total_bytes, seconds))

    async def _run_rsync(self, sizes: Mapping[str, int], paths: Mapping[str, str]) -> None:
        if not sizes:
            return
        manifest = Manifest(sources=paths, digests=sizes, id="-")  # without an id, it would count as empty
        if self._uses_inbox:
            try:
                await self._stage.send_apart(self._node, manifest, f"{CACHE}/inbox/{self._project}", self._on_progress)
            except InputError, NoSpaceError:  # through the cache, the files would need twice the space
                raise
            except StagingError:
                pass  # the disk may be full, and only the cache can make room
            else:
                return
        # The node lacks these contents, so the stage must forget what it believes the node's cache to have.
        self._stage.invalidate_cache(self._node.name)
        await self._stage.send(self._node, manifest, on_progress=self._on_progress)


def _fits_inline(sizes: Mapping[str, int]) -> bool:
    return len(sizes) <= MAX_INLINE_FILES and sum(sizes.values()) <= MAX_INLINE_BYTES


def _omit[Value](by_digest: Mapping[str, Value], digests: frozenset[str]) -> dict[str, Value]:
    return {digest: value for digest, value in by_digest.items() if digest not in digests}


def _join_lines(digests: Iterable[str]) -> bytes:
    return "".join(f"{digest}\n" for digest in digests).encode()


def _all_exist(paths: Iterable[str]) -> bool:
    return all(map(os.path.exists, paths))


def _read_file(path: str, size: int) -> bytes:
    """Return the first `size` bytes of a file. Raises InputChangedError if it cannot be read."""
    try:
        with scanner.open_nonblocking(path) as source:
            return b"".join(scanner.read_start(source, size))
    except OSError:
        raise InputChangedError(f"input {clean(path, 300)} has changed since it was read") from None


def _pack_objects(paths: Mapping[str, str], sizes: Mapping[str, int], contents: Mapping[str, bytes]) -> bytes:
    """Return a tar archive with the files at `paths` and with `contents`, each named by its digest.

    All mappings are by digest. Raises InputChangedError if a file is gone or has another content.
    """
    contents = dict(contents)
    for digest, path in paths.items():
        contents[digest] = _read_file(path, sizes[digest])
        if hashlib.sha256(contents[digest]).hexdigest() != digest:
            raise InputChangedError(f"input {clean(path, 300)} has changed since it was read")

    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for digest, content in contents.items():
            member = tarfile.TarInfo(digest)
            member.size = len(content)
            member.mode = 0o400
            archive.addfile(member, io.BytesIO(content))
    return stream.getvalue()
