"""Bring to a node what a project's job needs and the node lacks, and build the script that updates the workspace from it.

Contents go to the input cache, so a job that waits in a backlog needs no controller. A few small ones take the open connection,
because rsync needs a login of its own.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import os
import re
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from ...errors import GridtuiError, InputError, SshError, StagingError
from ...model import Node, clean, login_key
from ...ssh import Connection, Pool, portable, quote
from ..model import Mount, Spec, StartRequest, get_checkout
from ..runner.installer import HOME, build_runner_command
from ..staging import Stage, scanner, snapshots
from ..staging.index import build_manifest, read_script
from ..staging.model import InputDirectory, InputEntry, InputFile, Manifest
from ..staging.node_cache import InputChangedError, ProgressCallback
from . import uv
from .index import build_index, limit_times, locate_root
from .record import ProjectRecord, hash_path, list_used_nodes
from .scan import MAX_PRODUCT_BYTES, ProjectSource

MAX_INLINE_BYTES, MAX_INLINE_FILES = 4 << 20, 500
"""Up to these, files take the open connection."""
TIMEOUT = 300.0
_MAX_REPLY_BYTES = 64 << 20
_MAX_HARD_LINKS = 20_000
"""A larger data set is a symbolic link, because each job creates and removes them."""
_MEASURE = portable(f'du -sk "{HOME.removesuffix("/jobs")}/workspaces"')
_MEASURE_TIMEOUT = 20.0
_PREFIX = 16
"""Digits of a digest that the node lists."""
_WORKSPACE_WEIGHT = 32 << 20
"""What a workspace is worth to placement besides its files, in bytes: it may have an environment."""


@dataclass(frozen=True, slots=True)
class StagedProject:
    script: str = ""
    mounts: tuple[Mount, ...] = ()
    """What a sandbox has to show."""


@dataclass(slots=True)
class _Survey:
    """What a node has (runner/workspace.sh)."""

    values: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    cached: frozenset[str] = frozenset()
    in_workspace: frozenset[str] = frozenset()

    @classmethod
    def parse(cls, output: bytes) -> _Survey:
        head, _, workspace = os.fsdecode(output).partition("\nworkspace\n")
        lines = head.split("\n")
        survey = cls(cached=frozenset(lines), in_workspace=frozenset(workspace.split("\n")))
        for line in lines[:10_000]:
            name, _, value = line.partition(" ")
            if value:
                survey.values[name].append(value)
        return survey

    @property
    def clock(self) -> int:
        seconds, _, fraction = self.values["clock"][0].partition(".")
        return int(seconds) * 10**9 + int(fraction.ljust(9, "0"))


class WorkspaceSender:
    def __init__(
        self, queue: str, stage: Callable[[], Stage], connect: Callable[[Node], Awaitable[Connection]]
    ) -> None:
        self._queue = queue
        self._stage = stage
        self._connect = connect
        self._locks: dict[object, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._staged: dict[object, tuple[object, float, StagedProject]] = {}
        """The last submission by login and project, and when it was sent. The jobs of an array share that."""
        self._nodes: dict[str, Sequence[str]] = {}
        """By project, as of `ProjectRecord.list_nodes`."""
        self.holdings: dict[str, frozenset[str]] = {}
        """By node: the keys of `weigh` that it has."""

    async def weigh(self, spec: Spec) -> Mapping[str, int]:
        """Return what a node saves by having a workspace of the project, and the newest one. Raises GridtuiError."""
        nodes = await asyncio.to_thread(ProjectRecord(get_checkout(spec).root).list_nodes)
        self._note_nodes(get_checkout(spec).root, nodes)
        notes = await asyncio.to_thread(snapshots.read_notes, spec.snapshot) if spec.snapshot else {}
        weight = _WORKSPACE_WEIGHT + notes.get("bytes", 0)
        return {f"workspace {get_checkout(spec).root}": 3 * weight, f"newest {get_checkout(spec).root}": weight}

    def find_preferred(self, spec: Spec) -> Sequence[str]:
        return self._nodes.get(get_checkout(spec).root, ())[:1]

    def _note_nodes(self, root: str, nodes: Sequence[str]) -> None:
        for node in {*self._nodes.get(root, ()), *nodes}:
            keys = [f"workspace {root}", f"newest {root}"]
            own = keys[: (node in nodes) + (node in nodes[:1])]
            self.holdings[node] = self.holdings.get(node, frozenset()).difference(keys).union(own)
        self._nodes[root] = nodes

    def invalidate(self) -> None:
        """Ask the nodes again, after a content turned out to be missing."""
        self._staged.clear()

    async def send(
        self, node: Node, request: StartRequest, is_alone: bool, on_progress: ProgressCallback
    ) -> StagedProject:
        """`is_alone` means that the job gets the workspace that is free now. Raises SshError, StagingError or InputError."""
        spec = request.spec
        place = (login_key(node), get_checkout(request.spec).root)
        submission = request.key.id.number, request.level
        async with self._locks[place]:
            last, sent_at, staged = self._staged.get(place, (None, 0.0, StagedProject()))
            if last == submission and time.monotonic() - sent_at < 60 and request.key.id.index is not None:
                return staged
            for attempt in range(scanner.READ_ATTEMPTS, 0, -1):
                try:
                    staged = await self._send(node, request, is_alone, on_progress)
                    break
                except InputChangedError as error:
                    if attempt == 1:
                        raise InputError(error.message, hint=snapshots.RESUBMIT_HINT) from None
                    if spec.snapshot:
                        await asyncio.to_thread(snapshots.repair, spec.snapshot, spec.inputs, get_checkout(spec).root)
            if not spec.late_inputs:
                self._staged[place] = submission, time.monotonic(), staged
        if not request.key.rank:
            self._note_nodes(
                get_checkout(spec).root, await asyncio.to_thread(_record_node, get_checkout(spec).root, node.name)
            )
        return staged

    async def send_tools(self, node: Node, request: StartRequest, on_progress: ProgressCallback) -> StagedProject:
        """Like `send`, for a job that needs no workspace."""
        if not await asyncio.to_thread(uv.is_wanted, request.spec):
            return StagedProject()
        names, script = await self._send_uv(node, await self._survey(node, "", 0), on_progress)
        return StagedProject(script + f"use_data {quote(*names)}\n" * bool(names))

    async def _send(
        self, node: Node, request: StartRequest, is_alone: bool, on_progress: ProgressCallback
    ) -> StagedProject:
        spec = request.spec
        root = locate_root(request.spec, request.level)
        async with contextlib.AsyncExitStack() as stack:
            snapshot = spec.snapshot
            if not snapshot:
                source = ProjectSource.of(spec)
                snapshot = (await stack.enter_async_context(snapshots.take_snapshots([source])))[source]
            notes = await asyncio.to_thread(snapshots.read_notes, snapshot)
            name = f"{self._queue}.{hash_path(get_checkout(spec).root)}/{f'{request.level.word}-' if request.level else ''}"
            survey, (entries, sources) = await asyncio.gather(
                self._survey(node, name, notes["generation"]), asyncio.to_thread(snapshots.load, snapshot)
            )
            sets = {
                path: await self._send_data(node, survey, path, data, on_progress)
                for path, data in notes["data"].items()
            }
        directory = f"{survey.values['directory'][0]}/data/sets"
        names = [*sets.values()]
        script = ""
        if not spec.sandbox.image and await asyncio.to_thread(uv.is_wanted, spec):
            tools, script = await self._send_uv(node, survey, on_progress, bool(request.level))
            names += tools
        links = dict[str, str]()
        hard_links = ""
        for path, own in sets.items():
            first, *others = _place_data(spec, root, path, entries)
            # A sandbox would take over hard links.
            is_small = (
                not request.level
                and (await asyncio.to_thread(snapshots.read_notes, notes["data"][path]))["count"] <= _MAX_HARD_LINKS
            )
            hard_links += f"link_data {quote(own, first)}\n" * is_small
            links |= dict.fromkeys((first, *others), f"{directory}/{own}/data") | ({first: ""} if is_small else {})
        index = await asyncio.to_thread(build_index, entries, root, survey.clock, notes["optional"], links)
        needed, optional = await asyncio.to_thread(_find_missing, entries, survey, notes["optional"], is_alone)
        contents = {
            digest: content for digest, content in index.contents.items() if digest[:_PREFIX] not in survey.cached
        }
        await self._send_files(node, needed, optional, sources, contents, on_progress)
        script += f"use_data {quote(*names)}\n" * bool(names)
        script += f"enter_workspace {quote(name, str(notes['generation']), f'{root}/{get_checkout(spec).folder}'.rstrip('/'), *index.parts)}\n"
        caches = [os.path.dirname(f"{root}/{entry.name}") for entry in entries if entry.name.endswith("CMakeCache.txt")]
        if caches:
            script += f"unconfigure_cmake {quote(*caches[:20])}\n"
        script += hard_links + f"warn_of_absent {quote(root)}\n" * bool(notes["optional"])
        return StagedProject(script, tuple(Mount(f"{directory}/{name}") for name in names))

    async def _survey(self, node: Node, name: str, generation: int) -> _Survey:
        output = await self.run(node, build_runner_command("survey", name, str(generation)), "list the workspace")
        survey = await asyncio.to_thread(_Survey.parse, output)
        clock, directory = ("".join(survey.values[name][:1]) for name in ("clock", "directory"))
        if not re.fullmatch(r"[0-9]{1,12}(\.[0-9]{1,9})?", clock) or not re.fullmatch(r"/[^\0]{1,1000}", directory):
            raise StagingError(f"{node.name}: cannot list the workspace: unexpected reply")
        return survey

    async def run(self, node: Node, command: str, action: str, content: bytes = b"") -> bytes:
        """Return the output of a command. Raises SshError or StagingError."""
        done = await (await self._connect(node)).run(command, input=content, timeout=TIMEOUT, limit=_MAX_REPLY_BYTES)
        if done.exit_status or done.truncated:
            # The last line of tar only says that there were errors.
            errors = [line for line in done.stderr.splitlines() if not line.startswith(b"tar: Exiting with")]
            reason = clean(b"".join(errors[-1:]), 300) or f"exit status {done.exit_status}"
            raise StagingError(f"{node.name}: cannot {action}: {'the reply is too long' if done.truncated else reason}")
        return done.stdout

    async def _send_files(
        self,
        node: Node,
        needed: Mapping[str, int],
        optional: Mapping[str, int],
        sources: Mapping[str, str],
        contents: Mapping[str, bytes],
        on_progress: ProgressCallback,
    ) -> None:
        """`needed` and `optional` have the sizes by digest."""
        with tempfile.TemporaryDirectory(prefix="gridtui-") as folder:
            paths = await self._stage().recover(needed, sources, Path(folder))
            if sum(optional.values()) <= MAX_PRODUCT_BYTES:
                paths |= await self._stage().recover(optional, sources, Path(folder), is_optional=True)
            sizes = {digest: needed.get(digest, optional.get(digest, 0)) for digest in paths}
            if len(sizes) > MAX_INLINE_FILES or sum(sizes.values()) > MAX_INLINE_BYTES or (sizes and node.bwlimit):
                self._stage().invalidate_cache(node.name)
                manifest = Manifest(sources=paths, digests=sizes, id="-")
                await self._stage().send(node, manifest, on_progress=on_progress)
                paths = {}
            if paths or contents:
                archive = await asyncio.to_thread(_pack_objects, paths, sizes, contents)
                await self.run(node, build_runner_command("receive"), "store the inputs", archive)

    async def _send_data(
        self, node: Node, survey: _Survey, path: str, snapshot: str, on_progress: ProgressCallback
    ) -> str:
        """Return the name of the set."""
        name = f"{hash_path(path)}-{snapshot[:16]}"
        check = build_runner_command("check", name)
        if f"{name}.used" not in survey.values["data"] or await self.run(node, check, "check the data"):
            entries, sources = await asyncio.to_thread(snapshots.load, snapshot)
            await self._create_set(node, survey, name, entries, sources, on_progress)
        return name

    async def _create_set(
        self,
        node: Node,
        survey: _Survey,
        name: str,
        entries: Sequence[InputEntry],
        sources: Mapping[str, str],
        on_progress: ProgressCallback,
    ) -> None:
        manifest = await asyncio.to_thread(_build_data_manifest, entries, sources, survey.clock)
        await self.run(node, build_runner_command("check", ""), "check the data")  # it may reuse their files
        await self._stage().send_data(node, manifest, on_progress)
        text = f"cd {quote(survey.values['directory'][0])}/data || exit\nset -- {quote(name, manifest.id)}\n"
        await self.run(
            node, "exec /bin/sh", "store the data", os.fsencode(text + read_script("times") + read_script("data"))
        )

    async def _send_uv(
        self, node: Node, survey: _Survey, on_progress: ProgressCallback, is_sandboxed: bool = False
    ) -> tuple[list[str], str]:
        """Return the name of uv's data set, unless the node has its own, and a script that tells the job where it is."""
        own = survey.values["uv"]
        if own and not is_sandboxed:
            return [], f"add_tools {quote(os.path.dirname(own[0]))}\n"
        machine = "".join(survey.values["machine"][:1])
        name = f"uv.{hash_path(machine)}-{uv.VERSION}"
        if f"{name}.used" not in survey.values["data"]:
            on_progress(f"downloading uv {uv.VERSION}")
            try:
                directory = await asyncio.to_thread(uv.prepare_directory, machine)
            except GridtuiError as error:  # the login's profile may still provide one
                return [], f"log_warning {quote(clean(str(error), 500))}\n"
            entries, sources = await asyncio.to_thread(uv.scan_directory, directory)
            await self._create_set(node, survey, name, entries, sources, on_progress)
        return [name], f"add_tools {quote(survey.values['directory'][0])}/data/sets/{name}/data\n"


async def measure_workspaces(pool: Pool, logins: Sequence[Node]) -> dict[str, int]:
    """Return the bytes of the workspaces and data sets on each node that has got a project and answers in time."""
    used = await asyncio.to_thread(list_used_nodes)
    sizes = {}

    async def measure(login: Node) -> None:
        with contextlib.suppress(SshError):
            done = await (await pool.connect(login)).run(_MEASURE, timeout=_MEASURE_TIMEOUT)
            if match := re.match(rb"([0-9]{1,15})\s", done.stdout):
                sizes[login.name] = int(match[1]) << 10

    await asyncio.gather(*(measure(login) for login in logins if login.name in used))
    return sizes


def _record_node(root: str, node: str) -> list[str]:
    record = ProjectRecord(root)
    with contextlib.suppress(GridtuiError):  # it only guides placement
        with record.edit() as state:
            state.setdefault("nodes", {})[node] = time.time()
        return record.list_nodes()
    return [node]


def _place_data(spec: Spec, root: str, path: str, entries: Iterable[InputEntry]) -> list[str]:
    """Return where a data set appears: at its own place, and if that is outside the project, also in the job's folder."""
    path = os.path.join(os.path.realpath(os.path.dirname(path)), os.path.basename(path))
    is_inside = path.startswith(f"{get_checkout(spec).root}/")
    name = (
        path.removeprefix(f"{get_checkout(spec).root}/")
        if is_inside
        else os.path.join(get_checkout(spec).folder, os.path.basename(path))
    )
    if any(entry.name == name for entry in entries):
        raise InputError(f"cannot place the data {clean(path, 200)}: the name {clean(name, 200)} is in use")
    return [f"{root}/{name}", *[path] * (not is_inside and root == get_checkout(spec).root)]


def _find_missing(
    entries: Iterable[InputEntry], survey: _Survey, optional: Sequence[str], is_alone: bool
) -> tuple[dict[str, int], dict[str, int]]:
    """Return the sizes of the needed and of the optional contents that the node lacks."""
    missing: tuple[dict[str, int], dict[str, int]] = {}, {}
    prefixes = tuple(f"{name}/" for name in optional)
    for entry in entries:
        if isinstance(entry, InputFile) and entry.digest[:_PREFIX] not in survey.cached:
            is_optional = f"{entry.name}/".startswith(prefixes)
            if not (is_alone or is_optional) or entry.digest[:_PREFIX] not in survey.in_workspace:
                missing[is_optional][entry.digest] = entry.size
    return missing


def _pack_objects(paths: Mapping[str, str], sizes: Mapping[str, int], contents: Mapping[str, bytes]) -> bytes:
    """Raises InputChangedError."""
    contents = dict(contents)
    stream = io.BytesIO()
    for digest, path in paths.items():
        with contextlib.suppress(OSError), scanner.open_nonblocking(path) as source:
            contents[digest] = source.read(sizes[digest])
        if hashlib.sha256(contents.get(digest, b"-")).hexdigest() != digest:
            raise InputChangedError(f"input {clean(path, 300)} changed while it was sent")
    with tarfile.open(fileobj=stream, mode="w", format=tarfile.USTAR_FORMAT) as archive:
        for digest, content in contents.items():
            member = tarfile.TarInfo(digest)
            member.size = len(content)
            member.mode = 0o400
            archive.addfile(member, io.BytesIO(content))
    return stream.getvalue()


def _build_data_manifest(entries: Sequence[InputEntry], sources: Mapping[str, str], clock: int) -> Manifest:
    """Files of one content share their mode and time. All users may read them, for sandboxes; the parents are private."""
    files = [entry for entry in entries if isinstance(entry, InputFile)]
    times = limit_times((entry.mtime or 0 for entry in files), clock)
    programs = {entry.digest for entry in files if entry.mode & 0o100}

    def adjust(entry: InputEntry) -> InputEntry:
        if isinstance(entry, InputFile):
            mode = 0o555 if entry.digest in programs else 0o444
            return replace(entry, mode=mode, mtime=times.get(entry.mtime or 0, entry.mtime))
        return replace(entry, mode=0o755) if isinstance(entry, InputDirectory) else entry

    return build_manifest(map(adjust, entries), sources)
