"""Send a node what a project's job needs, and build the script that updates the workspace from it.

A workspace is the project's lasting directory on the node. The script consists of calls to functions of the runner
(runner/workspace.sh). A data set is a read-only tree on the node that workspaces share, such as a path given to
`--data`. A snapshot is the stored state of a project or a data set (staging/snapshots.py), and a digest is the SHA-256
of a content. Optional files are large results of earlier jobs, without which a job may start.

`request.level` is how strongly the job is isolated; it is 0 without a sandbox. A snapshot's `notes` have the project's
size (`bytes`), the snapshots of its data sets by path (`data`), the names of the `optional` and `excluded` files
(scan.py), and a `generation`. That increases with each `--fresh`, and a node empties a workspace of an older one.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import stat
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from ..._base.causes import parse_cause
from ...errors import Cause, GridtuiError, InputError, SshError, StagingError
from ...model import Node, clean, login_key
from ...ssh import Connection, Pool, portable, quote
from ..model import Mount, Spec, StartRequest, get_checkout
from ..runner.installer import WORKSPACES, build_runner_command
from ..staging import Stage, scanner, snapshots
from ..staging.index import build_manifest, read_layout_script
from ..staging.model import InputDirectory, InputEntry, InputFile, Manifest
from ..staging.node_cache import SPACE_HINT, InputChangedError, NoSpaceError, ProgressCallback
from ..staging.secret_files import resolve_folders
from . import uv
from .index import build_index, limit_times, locate_data, locate_root
from .record import ProjectRecord, hash_path, list_used_nodes, name_project
from .scan import ProjectSource
from .stream import ContentStream, Verdicts, send_stream
from .transfer import ContentTransfer, Survey, find_missing, measure_copies

TIMEOUT = 300.0
_MAX_REPLY_BYTES = 64 << 20
_MAX_HARD_LINKS = 20_000
"""A larger data set is a symbolic link, because each job creates and removes them."""
_MEASURE = portable(f'du -sk "{WORKSPACES}"')
_MEASURE_TIMEOUT = 20.0
_REUSE_SECONDS = 60
"""For this long, the jobs of an array share what was sent for the first."""
_SURVEY_SECONDS = 2
"""For this long, the survey of a head start is used."""
_START_SECONDS = 5
"""Within this time after its transfer, a job has usually put the files into its workspace."""
_MAX_CMAKE_FOLDERS = 20
_PROJECT_SPACE_HINT = f"{SPACE_HINT}; --fresh empties the old workspace"
_CACHED_SPACE_HINT = f"this job needs the project's size twice, unlike a single one that starts at once; {SPACE_HINT}"
_DATA_SPACE_HINT = "free space there, as with `gridtui clean NODE`, or pass less to --data"
_WORKSPACE_WEIGHT = 32 << 20
"""What a workspace is worth to placement besides its files, in bytes: it may have an environment."""


@dataclass(frozen=True, slots=True)
class StagedProject:
    """What a job needs to start in its workspace, after its files were sent."""

    script: str = ""
    """The shell text that updates the workspace."""
    mounts: tuple[Mount, ...] = ()
    """What a sandbox has to show."""


class WorkspaceSender:
    """Sends projects to nodes for the jobs of one queue, and remembers which node has which workspace."""

    def __init__(
        self, queue: str, stage: Callable[[], Stage], connect: Callable[[Node], Awaitable[Connection]]
    ) -> None:
        self._queue = queue
        self._stage = stage
        self._connect = connect
        self._locks: dict[tuple[object, str], asyncio.Lock] = defaultdict(asyncio.Lock)
        """By login and project. It is held while the project is sent."""
        self._sent_at: dict[object, float] = {}
        """By login: when a project last arrived."""
        self._staged: dict[object, tuple[object, float, StagedProject]] = {}
        """By login and project: the last submission, when it was sent, and the result. An array's jobs share that."""
        self._nodes: dict[str, Sequence[str]] = {}
        """By project: the nodes that have a workspace of it, the most recently used first."""
        self.holdings: dict[str, frozenset[str]] = {}
        """By node: the keys of `weigh` that it has."""

    async def weigh(self, spec: Spec) -> Mapping[str, int]:
        """Return what it is worth, in bytes, to run a job on a node that already has its workspace.

        The result has two keys: one for any workspace of the project, and one for the newest. A node earns the values
        of the keys that it has in `holdings`, which this also updates. Raises GridtuiError.
        """
        root = get_checkout(spec).root
        nodes = await asyncio.to_thread(ProjectRecord(root).list_nodes)
        self._note_nodes(root, nodes)

        notes = await asyncio.to_thread(snapshots.read_notes, spec.snapshot) if spec.snapshot else {}
        weight = _WORKSPACE_WEIGHT + notes.get("bytes", 0)
        # The node with the newest workspace has both keys, so it earns 4 times the weight, and the others 3 times.
        return {f"workspace {root}": 3 * weight, f"newest {root}": weight}

    def find_preferred(self, spec: Spec) -> Sequence[str]:
        """Return a list with the node that has the project's newest workspace, or an empty one."""
        return self._nodes.get(get_checkout(spec).root, ())[:1]

    def _note_nodes(self, root: str, nodes: Sequence[str]) -> None:
        """Note which nodes have a workspace of the project `root`. The first of them has the newest."""
        any_key = f"workspace {root}"
        newest_key = f"newest {root}"
        for node in {*self._nodes.get(root, ()), *nodes}:
            keys = self.holdings.get(node, frozenset()) - {any_key, newest_key}
            if node in nodes:
                keys |= {any_key}
            if node in nodes[:1]:
                keys |= {newest_key}
            self.holdings[node] = keys
        self._nodes[root] = nodes

    def invalidate(self) -> None:
        """Ask the nodes again, after a content turned out to be missing."""
        self._staged.clear()

    async def send(
        self, node: Node, request: StartRequest, is_alone: bool, on_progress: ProgressCallback, earlier: Survey | None
    ) -> StagedProject:
        """Send a node what it lacks of a job's project. Raises SshError, StagingError or InputError.

        A node may have several workspaces of a project. `is_alone` means that no other job competes for the one that is
        free now, so the files in that need not be sent. The jobs of an array reuse the result of the first for a while.
        `earlier` is a survey that has just been made for this job.
        """
        root = get_checkout(request.spec).root
        place = (login_key(node), root)
        submission = request.key.id.number, request.spec.snapshot, request.level
        is_in_array = request.key.id.index is not None

        async with self._locks[place]:
            if is_in_array and place in self._staged:
                last_submission, sent_at, staged = self._staged[place]
                if last_submission == submission and time.monotonic() - sent_at < _REUSE_SECONDS:
                    return staged
            staged = await self._send_with_retries(node, request, is_alone, on_progress, earlier)
            self._sent_at[login_key(node)] = time.monotonic()
            if not request.spec.late_inputs:  # otherwise each job must get the files as they are at its start
                self._staged[place] = submission, time.monotonic(), staged

        # Of a job on several nodes, only the first node counts.
        if not request.key.rank:
            nodes = await asyncio.to_thread(ProjectRecord(root).note_node, node.name)
            self._note_nodes(root, nodes)
        return staged

    async def _send_with_retries(
        self, node: Node, request: StartRequest, is_alone: bool, on_progress: ProgressCallback, earlier: Survey | None
    ) -> StagedProject:
        """Call `_send`, and try again if a file has changed meanwhile, or the snapshot's copy of it is damaged.

        Also try once more after a lack of space, because the node may have made room.
        """
        spec = request.spec
        attempts_left = scanner.READ_ATTEMPTS
        has_lacked_space = False
        while True:
            try:
                return await self._send(node, request, is_alone, on_progress, earlier)
            except NoSpaceError:
                if has_lacked_space:
                    raise
                has_lacked_space = True
                earlier = None
            except InputChangedError as error:
                earlier = None
                attempts_left -= 1
                if not attempts_left:
                    error_class = snapshots.SnapshotError if spec.snapshot else InputError
                    raise error_class(error.message, hint=snapshots.RESUBMIT_HINT) from None
                if spec.snapshot:
                    await asyncio.to_thread(snapshots.repair, spec.snapshot, spec.inputs, get_checkout(spec).root)

    async def send_tools(self, node: Node, request: StartRequest, on_progress: ProgressCallback) -> StagedProject:
        """Like `send`, for a job that needs no workspace: it gets only uv, if it wants that."""
        if not await asyncio.to_thread(uv.is_wanted, request.spec):
            return StagedProject()
        survey = await self.survey(node, name="", generation=0)
        set_names, script = await self._send_uv(node, survey, on_progress)
        if set_names:
            script += _format_call("use_data", *set_names)  # the node keeps uv as a data set
        return StagedProject(script)

    async def _send(
        self, node: Node, request: StartRequest, is_alone: bool, on_progress: ProgressCallback, earlier: Survey | None
    ) -> StagedProject:
        """Send a job's data sets, uv and the project's files, and build its script. The arguments are as in `send`."""
        spec = request.spec
        root = locate_root(spec, request.level)
        workspace = self._name_workspace(request)
        async with contextlib.AsyncExitStack() as stack:
            snapshot = spec.snapshot
            if not snapshot:  # with --late-inputs, the project is read only now
                source = ProjectSource.of(spec)
                taken = await stack.enter_async_context(snapshots.take_snapshots([source]))
                snapshot = taken[source]
            notes = await asyncio.to_thread(snapshots.read_notes, snapshot)
            survey, (entries, sources) = await asyncio.gather(
                self._renew_survey(node, workspace, notes["generation"], earlier),
                asyncio.to_thread(snapshots.load, snapshot),
            )
            sets_by_path = {}
            for path, data_snapshot in notes["data"].items():
                sets_by_path[path] = await self._send_data(node, survey, path, data_snapshot, on_progress)

        set_names = list(sets_by_path.values())
        script = ""
        # A job in a container image gets no uv from us.
        if not spec.sandbox.image and await asyncio.to_thread(uv.is_wanted, spec):
            uv_sets, script = await self._send_uv(node, survey, on_progress, is_sandboxed=bool(request.level))
            set_names += uv_sets
        sets_directory = f"{survey.directory}/data/sets"
        links, link_script = await _plan_data_links(request, entries, sets_by_path, notes["data"], sets_directory)

        # The index lists what the workspace must contain. Its parts and the targets of links are texts that are in no
        # local file, and the node needs them in its cache too.
        index = await asyncio.to_thread(build_index, entries, root, survey.clock, notes["optional"], links)
        needed, optional = await asyncio.to_thread(find_missing, entries, survey, notes, is_alone)
        missing_texts = {digest: text for digest, text in index.contents.items() if not survey.has_cached(digest)}
        project = name_project(self._queue, get_checkout(spec).root)
        transfer = ContentTransfer(partial(self.run, node), self._stage(), node, project, survey, is_alone, on_progress)
        hint = _PROJECT_SPACE_HINT if is_alone else _CACHED_SPACE_HINT
        try:
            async with self._making_room_if_full(node, hint, project, survey.generation):
                if not is_alone:
                    # The node would notice only at the start. By then, a handed-over job has been promised to run.
                    await transfer.require_space(await asyncio.to_thread(measure_copies, entries, needed, survey))
                await transfer.send(spec, needed, optional, sources, missing_texts)
        except NoSpaceError as error:
            error.message += await asyncio.to_thread(_describe_bulk, entries, needed.keys() | optional.keys())
            raise

        # On the node: record which data sets the job uses, make a workspace equal to the index, and adjust it.
        if set_names:
            script += _format_call("use_data", *set_names)
        start_folder = f"{root}/{get_checkout(spec).folder}".rstrip("/")
        script += _format_call("enter_workspace", workspace, str(notes["generation"]), start_folder, *index.parts)
        script += _format_cmake_reset(root, entries) + link_script
        if notes.get("excluded"):
            script += _format_call("warn_of_absent", root, "excluded")
        elif notes["optional"]:
            script += _format_call("warn_of_absent", root)  # says in the job's log which of them it lacks
        return StagedProject(script, tuple(Mount(f"{sets_directory}/{name}") for name in set_names))

    def _name_workspace(self, request: StartRequest) -> str:
        """Return how the names of a job's workspaces begin: `QUEUE.PROJECT/`, or `QUEUE.PROJECT/bwrap-` in a sandbox.

        The node appends a number. Each sandbox level has workspaces of its own.
        """
        project = name_project(self._queue, get_checkout(request.spec).root)
        level = f"{request.level.word}-" if request.level else ""
        return f"{project}/{level}"

    async def _renew_survey(self, node: Node, name: str, generation: int, earlier: Survey | None) -> Survey:
        """Like `survey`, unless the `earlier` one is of a moment ago. The node verifies all when the job starts."""
        if earlier and earlier.generation == generation and time.monotonic() - earlier.asked_at < _SURVEY_SECONDS:
            return earlier
        return await self.survey(node, name, generation)

    async def survey(self, node: Node, name: str, generation: int) -> Survey:
        """Ask a node what it has, also in the workspace `name` if one is given. Raises SshError or StagingError."""
        asked_at = time.monotonic()
        output = await self.run(node, build_runner_command("survey", name, str(generation)), "list the workspace")
        survey = await asyncio.to_thread(Survey.parse, output)
        survey.generation = generation
        survey.asked_at = asked_at

        has_clock = re.fullmatch(r"[0-9]{1,12}(\.[0-9]{1,9})?", survey.get_value("clock"))
        has_directory = re.fullmatch(r"/[^\0]{1,1000}", survey.directory)
        if not has_clock or not has_directory:
            raise StagingError(f"{node.name}: cannot list the workspace: unexpected reply")
        if survey.get_value("aes"):
            self._stage().prefer_aes(node)
        return survey

    async def run(self, node: Node, command: str, action: str, content: bytes = b"", timeout: float = TIMEOUT) -> bytes:
        """Run a command on a node with `content` as its input, and return its output.

        Raises SshError, or a StagingError that says "cannot `action`".
        """
        connection = await self._connect(node)
        done = await connection.run(command, input=content, timeout=timeout, limit=_MAX_REPLY_BYTES)
        if done.truncated:
            raise StagingError(f"{node.name}: cannot {action}: the reply is too long")
        if done.exit_status:
            # The Rust coreutils print their usage after an error. The last line of tar only says that there were some.
            report, _, _usage = done.stderr.partition(b"\nUsage:")
            errors = [line for line in report.splitlines() if line and not line.startswith(b"tar: Exiting with")]
            last_error = errors[-1] if errors else b""
            reason = clean(last_error, 300) or f"exit status {done.exit_status}"
            raise StagingError(f"{node.name}: cannot {action}: {reason}", cause=parse_cause(reason))
        return done.stdout

    async def stream_to_inbox(
        self, node: Node, project: str, needed_bytes: int, write: Callable[[ContentStream], None]
    ) -> Verdicts:
        """Call `send_stream` with our stage."""
        return await send_stream(self._stage(), node, project, needed_bytes, to_inbox=True, write=write)

    async def _send_data(
        self, node: Node, survey: Survey, path: str, snapshot: str, on_progress: ProgressCallback
    ) -> str:
        """Make sure that a node has an unchanged data set with this snapshot of `path`. Returns the set's name."""
        name = f"{hash_path(path)}-{snapshot[:16]}"
        if survey.has_data_set(name):
            # If a job has changed the set, this removes it, and prints something.
            is_changed = await self.run(node, build_runner_command("check", name), "check the data")
            if not is_changed:
                return name

        entries, sources = await asyncio.to_thread(snapshots.load, snapshot)
        await self._create_set(node, survey, name, entries, sources, on_progress)
        return name

    async def _create_set(
        self,
        node: Node,
        survey: Survey,
        name: str,
        entries: Sequence[InputEntry],
        sources: Mapping[str, str],
        on_progress: ProgressCallback,
    ) -> None:
        """Send the files of a data set, and lay them out on the node. `sources` has a local path for each digest."""
        manifest = await asyncio.to_thread(_build_data_manifest, name, entries, sources, survey.clock)
        # First remove the sets that jobs have changed, because the new one may reuse their files. "" means all sets.
        await self.run(node, build_runner_command("check", ""), "check the data")

        # data.sh builds the set from the files just sent. It gets the name as $1, and the digest of the index as $2.
        script = f"cd {quote(survey.directory)}/data || exit\n"
        script += f"set -- {quote(name, manifest.id)}\n"
        script += read_layout_script("data.sh")
        async with self._making_room_if_full(node, _DATA_SPACE_HINT, data_set=name):
            await self._stage().send_data(node, manifest, on_progress)
            await self.run(node, "exec /bin/sh", "store the data", os.fsencode(script))

    @contextlib.asynccontextmanager
    async def _making_room_if_full(
        self, node: Node, hint: str, project: str = "none", generation: int = 0, data_set: str = ""
    ) -> AsyncIterator[None]:
        """If a transfer lacks space, let the node remove all sent contents, so that the next try may succeed.

        The error gets this `hint`. The workspaces of `project` go too, if they are of an older `generation`. So do the
        other versions of `data_set`.
        """
        try:
            yield
        except InputError:
            raise
        except StagingError as error:
            if error.cause is Cause.DISK_FULL:
                error.hint = hint
                if not isinstance(error, NoSpaceError):  # the disk is full now
                    await self._make_room(node, project, generation, data_set, missing_bytes=0)
                elif not self._is_other_job_starting(node):
                    await self._make_room(node, project, generation, data_set, error.missing_bytes)
            raise

    async def _make_room(self, node: Node, project: str, generation: int, data_set: str, missing_bytes: int) -> None:
        command = build_runner_command("make-room", project, str(generation), str(missing_bytes), data_set)
        with contextlib.suppress(SshError, StagingError):
            await self.run(node, command, "free space")
        self._stage().invalidate_cache(node.name)
        self.invalidate()

    def _is_other_job_starting(self, node: Node) -> bool:
        """Whether a job besides the caller's is about to use what was sent to this login."""
        login = login_key(node)
        senders = sum(lock.locked() for (its_login, _), lock in self._locks.items() if its_login == login)
        has_just_sent = login in self._sent_at and time.monotonic() - self._sent_at[login] < _START_SECONDS
        return senders > 1 or has_just_sent

    async def _send_uv(
        self, node: Node, survey: Survey, on_progress: ProgressCallback, is_sandboxed: bool = False
    ) -> tuple[list[str], str]:
        """Make uv available to a job. Returns the names of the data sets that it needs, and a script for its start.

        A job outside a sandbox uses the node's own uv, if it has one. If the download fails, the script only warns.
        """
        # `add_tools` appends a directory to the PATH of the job.
        own_uv = survey.get_value("uv")
        if own_uv and not is_sandboxed:
            return [], _format_call("add_tools", os.path.dirname(own_uv))

        machine = survey.get_value("machine")
        name = f"uv.{hash_path(machine)}-{uv.VERSION}"
        if not survey.has_data_set(name):
            on_progress(f"downloading uv {uv.VERSION}")
            try:
                directory = await asyncio.to_thread(uv.prepare_directory, machine)
            except GridtuiError as error:  # the login's profile may still provide one
                return [], _format_call("log_warning", clean(str(error), 500))
            entries, sources = await asyncio.to_thread(uv.scan_directory, directory)
            await self._create_set(node, survey, name, entries, sources, on_progress)
        return [name], f"add_tools {quote(survey.directory)}/data/sets/{name}/data\n"


async def measure_workspaces(pool: Pool, logins: Sequence[Node]) -> dict[str, int]:
    """Return the bytes of the workspaces and data sets on each node that has got a project and answers in time."""
    used = await asyncio.to_thread(list_used_nodes)
    sizes = {}

    async def measure(login: Node) -> None:
        with contextlib.suppress(SshError):
            connection = await pool.connect(login)
            done = await connection.run(_MEASURE, timeout=_MEASURE_TIMEOUT)
            if match := re.match(rb"([0-9]{1,15})\s", done.stdout):
                sizes[login.name] = int(match[1]) * 1024

    await asyncio.gather(*(measure(login) for login in logins if login.name in used))
    return sizes


def _describe_bulk(entries: Iterable[InputEntry], digests: Container[str]) -> str:
    """Name the deepest file or folder that has most of the bytes of these contents, as in `, mostly for out/`, or "".

    It is often a result of an earlier job, which the user does not expect to be sent.
    """
    sizes: Counter[str] = Counter()
    total_bytes = 0
    for entry in entries:
        if isinstance(entry, InputFile) and entry.digest in digests:
            total_bytes += entry.size
            sizes[entry.name] += entry.size
            folder = entry.name
            while folder := os.path.dirname(folder):
                sizes[f"{folder}/"] += entry.size

    # Two separate paths cannot both have more than half. So the longest of these names is inside all the others.
    names = [name for name, size in sizes.items() if size > total_bytes / 2]
    return f", mostly for {clean(max(names, key=len), 100)}" if names else ""


def _format_call(function: str, *arguments: str) -> str:
    """Return a line of shell that calls a function of the runner."""
    return f"{function} {quote(*arguments)}\n"


def _format_cmake_reset(root: str, entries: Iterable[InputEntry]) -> str:
    """Return the call of `unconfigure_cmake` for the project's CMake build folders, or "" if it has none.

    CMake stores absolute paths. The call resets the folders that were configured in another workspace.
    """
    folders = [os.path.dirname(f"{root}/{entry.name}") for entry in entries if entry.name.endswith("CMakeCache.txt")]
    if not folders:
        return ""
    return _format_call("unconfigure_cmake", *folders[:_MAX_CMAKE_FOLDERS])


async def _plan_data_links(
    request: StartRequest,
    entries: Sequence[InputEntry],
    sets_by_path: Mapping[str, str],
    snapshots_by_path: Mapping[str, str],
    sets_directory: str,
) -> tuple[dict[str, str], str]:
    """Decide how a job's data sets appear in its workspace: as symbolic links, or the small ones as hard links.

    `sets_by_path` has the name of each set on the node, and `snapshots_by_path` its snapshot, both by its local path.
    The node keeps the sets in `sets_directory`. `entries` are the project's files.

    Returns the targets of the symbolic links by their paths, and a script that lays out the hard links. Where that
    script puts a set, the target is empty, so that only the parent directories are created.
    """
    root = locate_root(request.spec, request.level)
    links = {}
    script = ""
    for path, set_name in sets_by_path.items():
        places = _place_data(request.spec, root, path, entries)
        for place in places:
            links[place] = f"{sets_directory}/{set_name}/data"
        if request.level:
            continue  # a sandbox may chown the workspace, which through hard links would change the shared set

        notes = await asyncio.to_thread(snapshots.read_notes, snapshots_by_path[path])
        entry_count = notes["count"]
        if entry_count <= _MAX_HARD_LINKS:
            place_in_project = places[0]
            links[place_in_project] = ""
            script += _format_call("link_data", set_name, place_in_project)
    return links, script


def _place_data(spec: Spec, root: str, path: str, entries: Iterable[InputEntry]) -> list[str]:
    """Return the paths in the workspace at which the data set with the local `path` appears.

    `root` is the project's path in the workspace, and the first result is always below it. If the project has the same
    path as on this machine, which it has without a sandbox, a set outside of it also appears at its own path.

    Raises InputError if one of the project's entries is in the way.
    """
    checkout = get_checkout(spec)
    path = resolve_folders(path)  # follows symbolic links, except in the last name
    is_inside = path.startswith(f"{checkout.root}/")
    name = locate_data(spec, path)
    if any(entry.name == name for entry in entries):
        raise InputError(
            f"cannot place the data {clean(path, 200)}: the name {clean(name, 200)} is in use",
            hint="the project has that name, or --input or --checkpoint selects a file in it",
        )

    places = [f"{root}/{name}"]
    if not is_inside and root == checkout.root:
        places.append(path)
    return places


def _build_data_manifest(
    set_name: str, entries: Sequence[InputEntry], sources: Mapping[str, str], clock: int
) -> Manifest:
    """Return the manifest of a data set, with read-only files and no times after the node's `clock`.

    Each file becomes a hard link to its object. If equal files shared one, a job that changed one file would change
    all. So each has an object of its own, `DIGEST.SET-NUMBER`, which only other versions of this set may share.
    All users may read the files, for sandboxes; the parents are private.
    """
    files = [entry for entry in entries if isinstance(entry, InputFile)]
    # This maps each time that is after `clock` to an earlier one. Times that can stay are left out.
    new_times = limit_times((entry.mtime or 0 for entry in files), clock)
    set_hash = hash_path(set_name.rpartition("-")[0])  # the name without its version
    copies: Counter[str] = Counter()
    object_sources = {}
    adjusted: list[InputEntry] = []
    for entry in entries:
        if isinstance(entry, InputFile):
            copies[entry.digest] += 1
            object_name = f"{entry.digest}.{set_hash}-{copies[entry.digest]}"
            object_sources[object_name] = sources[entry.digest]
            mode = 0o555 if entry.mode & stat.S_IXUSR else 0o444
            mtime = new_times.get(entry.mtime or 0, entry.mtime)
            adjusted.append(replace(entry, digest=object_name, mode=mode, mtime=mtime))
        elif isinstance(entry, InputDirectory):
            adjusted.append(replace(entry, mode=0o755))
        else:
            adjusted.append(entry)
    return build_manifest(adjusted, object_sources)
