"""The built-in engine, which needs only sshd on the nodes. Combines the runner, sandboxes and staging.

Each node has one channel, opened on first use and closed by `disconnect`. An unresponsive node yields no report, and the next request opens a new channel.

Even an idle channel writes on its node: it installs the runner, tests the sandboxes and removes old files.
So read-only mode opens none. There, only `read` works, and the other requests raise UsageError.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import re
import shutil
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from functools import partial
from operator import countOf
from pathlib import Path
from typing import ClassVar

from ..._base.compat import renamed_engine_members, renamed_keywords
from ...errors import ConnectError, EngineError, GridtuiError, InputError, OutputError, SshError, StagingError
from ...model import Node, clean, login_key
from ...model.engines import SSH_ENGINE
from ...monitor.network import MachineStore
from ...ssh import Connection, Pool, quote
from .. import sandbox
from ..files.checkpoints import CheckpointStore, format_globs
from ..files.logs import JobLogStore
from ..model import (
    PROJECT_INPUT,
    PROJECT_OUTPUTS,
    AttemptKey,
    AttemptReport,
    Cause,
    Input,
    Phase,
    SandboxLevel,
    Spec,
    StartRequest,
    UnfetchedFiles,
    get_checkout,
    uses_workspace,
)
from ..placement.offers import configured_slots
from ..runner import RunnerClient
from ..runner.installer import build_runner_command
from ..runner.wire import BacklogEntry
from ..secrets import SecretStore
from ..staging import Stage
from ..staging.model import Manifest
from ..workspaces import paths
from ..workspaces.sender import MAX_INLINE_BYTES, MAX_INLINE_FILES, StagedProject, WorkspaceSender
from .channels import JobLogins, RunnerChannel, connect, read_log, sees_directory
from .protocol import NodeCapabilities, NodeSource, Reservation
from .ranks import RankStarter

CHUNK_SIZE = 256 << 10
"""Bytes of log per request."""
TRANSFER_TRIES = 3
LOG_MARGIN = 4096
"""Bytes by which a log may exceed its limit, for the line that reports the truncation."""


@renamed_engine_members
class SshEngine:
    """Runs attempts on inventory nodes. Use it within one event loop, and call `close` at the end."""

    name: ClassVar[str] = SSH_ENGINE
    self_placing: ClassVar[bool] = False

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        self._nodes = nodes
        self._queue = queue
        self._channels: dict[tuple[object, ...], RunnerChannel] = {}
        """By `login_key`."""
        self._inventory: Mapping[str, Node] = {}
        self._known: dict[str, Node] = {}
        """Includes nodes that a reload removed, so that their attempts can finish."""
        self._last_logins: dict[AttemptKey, Node] = {}
        self._replaced: dict[str, set[tuple[object, ...]]] = {}
        """The logins that each node had before reloads."""
        self._logins = JobLogins(self._open_pool, nodes.settings.ssh)
        if queue:
            self._logins.remember(nodes.nodes.values())
        self._reports: asyncio.Queue[AttemptReport] = asyncio.Queue()
        self._stack = AsyncExitStack()
        self._pool_lock = asyncio.Lock()
        self._pool: Pool | None = None
        self._stage: Stage | None = None
        self._shared: dict[str, tuple[int, bool]] = {}
        """By node: the last submission with a project, and whether the node sees its directory."""
        self._shared_locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.progress: dict[AttemptKey, str] = {}
        """Progress messages of input transfers."""
        self.controller = ""
        """For `build_serve_command`."""
        self.find_entry: Callable[[StartRequest], BacklogEntry | None] = lambda request: None
        """For attempts that are handed over."""
        self.machines = MachineStore()
        self._failed_transfers: dict[AttemptKey, int] = defaultdict(int)
        self.secrets = SecretStore()
        self.workspaces = WorkspaceSender(queue, self._current_stage, self.connect)
        self._workspace_users: dict[AttemptKey, tuple[str, str]] = {}
        """The node and project of each attempt that has or awaits a workspace."""
        self._holdings: dict[str, tuple[frozenset[str], frozenset[str], frozenset[str]]] = {}

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        if uses_workspace(spec):
            with contextlib.suppress(GridtuiError):
                return await self.workspaces.weigh(spec)
            return {}
        if spec.project and spec.late_inputs:
            return {}  # it probably runs in place, and may be huge
        try:
            return (await self._current_stage().manifest(spec.inputs, spec.snapshot)).digests
        except GridtuiError:
            return {}  # `start` reports the error

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        return [report for reports in await asyncio.gather(*map(self._start, orders)) for report in reports]

    async def _start(self, request: StartRequest) -> Sequence[AttemptReport]:
        if request.spec.has_ranks:
            return await RankStarter(self, request).start()
        self._node(request.node)  # raises if it has left the inventory
        try:
            return [await self.launch(request, *await self.prepare(request))]
        except SshError:
            return ()
        except StagingError as error:
            # If the input is missing on the controller, another node would not help.
            cause = Cause.EXIT if isinstance(error, InputError) else Cause.REFUSED
            return [AttemptReport(request.key, Phase.ENDED, request.node, cause=cause, why=clean(str(error)))]

    async def prepare(self, request: StartRequest) -> tuple[str, str]:
        """Send an attempt's files, and return the scripts for `launch`. Raises SshError or StagingError."""
        self.assign_login(request)
        return await self.send_files(request)

    def assign_login(self, request: StartRequest) -> None:
        self._last_logins[request.key] = node = self._choose_login(request)
        self._logins.started[request.key] = node.user
        if request.spec.user:
            self._logins.remember_other(node)

    def _choose_login(self, request: StartRequest) -> Node:
        node = self._node(request.node)
        return replace(node, job_user=request.spec.user).for_jobs() if request.spec.user else node.for_jobs()

    async def has_current_login(self, name: str, key: AttemptKey) -> bool:
        return login_key(await self._find_login(self._node(name), key)) == login_key(self.find_login(name))

    async def send_files(self, request: StartRequest) -> tuple[str, str]:
        """Like `prepare`, for an attempt that may still wait on another node."""
        self._nodes.settings.guard.allow_changes()  # staging has its own connections
        staged = await self._stage_or_explain(self._choose_login(request), request)
        if staged.mounts and request.level:
            box = replace(request.spec.sandbox, mounts=(*request.spec.sandbox.mounts, *staged.mounts))
            request = replace(request, spec=replace(request.spec, sandbox=box))
        text = staged.script
        launcher = sandbox.build_launcher(request, request.level)
        if request.spec.secrets or request.spec.secret_files:  # a dispatcher may repeat the start of another
            text = f'[ "${{text_secrets-}}" ] || {{ echo "its secret was lost" >&2; exit 1; }}\n{text}'
        if request.spec.checkpoints and not request.key.rank:
            launcher += f"checkpoints={quote(format_globs(request.spec.checkpoints))}\n"
        return launcher, text

    async def launch(self, request: StartRequest, launcher: str, inputs: str) -> AttemptReport:
        node = self._last_logins.get(request.key) or self.find_login(request.node)
        async with self._channel(node).runner() as runner:
            entry = self.find_entry(request)
            secrets = self.secrets.values.get(request.key.id.number)
            return await runner.start(request, launcher, inputs, configured_slots(node), entry, secrets)

    async def store(self, request: StartRequest, launcher: str, inputs: str) -> list[AttemptReport]:
        """Like `launch`, but the attempt waits in the node's backlog."""
        node = self.find_login(request.node)
        entry = self.find_entry(request) or BacklogEntry()
        async with self._channel(node).runner() as runner:
            return await runner.store(
                request, launcher, inputs, configured_slots(node), entry._replace(is_stored=False)
            )

    async def recall(self, node: str, keys: Sequence[AttemptKey]) -> list[AttemptReport]:
        """See `RunnerClient.recall`. A node that does not answer yields no reports."""
        reports: list[AttemptReport] = []

        async def ask(runner: RunnerClient, own: Sequence[AttemptKey]) -> None:
            reports.extend(await runner.recall(own))

        await self._by_login(node, keys, ask)
        return reports

    async def control_jobs(self, node: str, requests: Mapping[AttemptKey, str], grace: float) -> bool:
        """Send `cancel`, `hold`, `release` or `recall` for each attempt. Returns whether the node has confirmed all."""
        confirmed: set[AttemptKey] = set()

        async def ask(runner: RunnerClient, own: Sequence[AttemptKey]) -> None:
            await runner.terminate([key for key in own if requests[key] == "cancel"], grace)
            await runner.freeze([key for key in own if requests[key] == "hold"], True)
            await runner.freeze([key for key in own if requests[key] == "release"], False)
            await runner.recall([key for key in own if requests[key] == "recall"])
            # A rank that waits for the others has an elapsed time.
            confirmed.update(
                report.key
                for report in await runner.poll(own)
                if report.phase is not Phase.WAITING or report.elapsed is not None or requests[report.key] == "release"
            )

        await self._by_login(node, list(requests), ask)
        return confirmed == requests.keys()

    def forgets_at_boot(self, node: str) -> bool:
        """Whether it is known that the node's backlog waits for a dispatcher after a reboot."""
        channel = self._current_channel(node)
        return bool(channel and channel.greeting and not channel.greeting.is_lasting)

    def find_login(self, name: str) -> Node:
        """Return a node with its job login. Raises SshError."""
        return self._node(name).for_jobs()

    def open_runner(self, name: str) -> AbstractAsyncContextManager[RunnerClient]:
        return self._channel(self.find_login(name)).runner()

    async def connect(self, node: Node) -> Connection:
        return await connect(await self._open_pool_for_changes(), node)

    async def _stage_or_explain(self, node: Node, request: StartRequest) -> StagedProject:
        """A failed transfer is repeated, and its error is shown meanwhile. If the node is reachable, that ends after a few tries."""
        try:
            try:
                staged = await self._stage_files(node, request)
            finally:
                self.progress.pop(request.key, None)
        except SshError as error:
            reason = self.progress[request.key] = f"cannot send the input: {clean(str(error), 500)}"
            is_reachable = self.capabilities(node.name) is not None and not self.last_error(node.name)
            self._failed_transfers[request.key] += is_reachable
            if is_reachable and (not error.retry or self._failed_transfers[request.key] >= TRANSFER_TRIES):
                del self._failed_transfers[request.key], self.progress[request.key]
                raise StagingError(reason) from error
            raise
        self._failed_transfers.pop(request.key, None)
        return staged

    async def _stage_files(self, node: Node, request: StartRequest) -> StagedProject:
        """Send inputs and checkpoint, and return the script that puts them in place. Staging logs in separately from the channel."""
        spec = request.spec
        staged = StagedProject()
        on_progress = partial(self.progress.__setitem__, request.key)
        is_in_place = await self._runs_in_place(node, request)
        has_workspace = uses_workspace(spec) and not is_in_place
        if spec.project:
            async with self._channel(node).runner():  # installs it
                pass
        if has_workspace:
            place = self._workspace_users[request.key] = node.name, get_checkout(spec).root
            is_alone = request.key.id.index is None and self.find_entry(request) is None
            is_alone = is_alone and countOf(self._workspace_users.values(), place) == 1
            staged = await self.workspaces.send(node, request, is_alone, on_progress)
            staged = replace(staged, script=staged.script + await self._check_paths(node, request))
        elif spec.project and not request.level:
            staged = await self.workspaces.send_tools(node, request, on_progress)
        text = staged.script
        if is_in_place:
            return StagedProject(f"{text}printf %s {quote(spec.project)} >folder")

        async def send(inputs: Sequence[Input], snapshot: str = "") -> Manifest:
            return await self._current_stage().send_inputs(node, inputs, snapshot, on_progress=on_progress)

        if not has_workspace:
            text += (await send(spec.inputs, spec.snapshot)).text if spec.inputs else ""
            if spec.project or spec.checkpoints or request.key.rank:
                text = f"({text or ':'}\n) || exit\n"
                text += "list_work >sent\n" if spec.project and not request.key.rank else ""
        if spec.checkpoints:
            store = _open_checkpoints(request.key)
            try:
                files, dating = await asyncio.to_thread(store.prepare_restore)
            except OSError as error:
                raise InputError(f"cannot read the checkpoint: {error}") from None
            restore = ""
            if files:
                manifest = await send(files)
                await asyncio.to_thread(store.record_restored, manifest.entries)
                restore = f"({manifest.text}\n) || exit\n{dating}"
            text += f"restore_checkpoint || {{\n{restore}:\n}}\n"
        if request.key.rank:  # only rank 0 returns the checkpoint
            text += "accept_workspace || exit\n" * bool(spec.checkpoints) if has_workspace else "list_work >sent\n"
        if spec.project and not has_workspace and request.level is SandboxLevel.PLAIN:
            text += f"nest_work {quote(spec.project)} || exit\n"  # a sandbox does not let a job write to `..`
        return replace(staged, script=text and f"{text}:\n")

    async def _runs_in_place(self, node: Node, request: StartRequest) -> bool:
        """Whether the job needs nothing but its project, and the node can write to that very directory."""
        spec = request.spec
        has_other_files = (
            spec.into or spec.checkpoints or any(job_input.name != PROJECT_INPUT for job_input in spec.inputs)
        )
        if not spec.project or request.level is not SandboxLevel.PLAIN or has_other_files:
            return False
        for path in spec.data:
            if not Path(await asyncio.to_thread(os.path.realpath, os.path.dirname(path))).is_relative_to(
                get_checkout(spec).root
            ):
                return False
        return await self._sees_project(node, request)

    async def _check_paths(self, node: Node, request: StartRequest) -> str:
        """Return the script that tells the user of absolute paths, which lead out of a job's workspace."""
        spec = request.spec
        script = ""
        is_shared = not request.level and await self._sees_project(node, request)
        is_single = request.key.id.index is None and not request.key.rank  # an array gets one warning at submission
        if is_single and not is_shared and (warning := await asyncio.to_thread(paths.describe_project_paths, spec)):
            script += f"log_warning {quote(warning)}\n"
        if request.level:
            return script  # a sandbox lets the job write only where the user has said so
        watched = (await asyncio.to_thread(paths.find_paths, spec))[: paths.MAX_PATHS]
        if not is_shared:
            watched.append(f"{get_checkout(spec).root}/")  # a script or a file of settings may have this path too
        return f"{script}watch_paths {quote(*watched)}\n" if watched else script

    async def _sees_project(self, node: Node, request: StartRequest) -> bool:
        """Whether the node can write to the project's own directory, under the same path."""
        async with self._shared_locks[node.name]:
            if self._shared.get(node.name, (0, False))[0] != request.key.id.number:
                is_visible = await sees_directory(await self._open_pool(), node, request.spec.project)
                self._shared[node.name] = request.key.id.number, is_visible
            return self._shared[node.name][1]

    async def record_resumed(self, key: AttemptKey) -> None:
        """Note that the node has given the next attempt this one's checkpoint, so that it may overwrite these files."""
        store = _open_checkpoints(key)
        with contextlib.suppress(OSError, GridtuiError):  # they are then set aside
            files = (await asyncio.to_thread(store.prepare_restore))[0]
            if files:
                await asyncio.to_thread(store.record_restored, (await self._current_stage().manifest(files)).entries)

    async def fetch_checkpoint(self, node: str, key: AttemptKey) -> None:
        """Store the attempt's newest checkpoint for the next attempt. Raises like `fetch`."""
        login = await self._find_login(self._node(node), key)
        store = _open_checkpoints(key)
        async with self._channel(login).runner() as runner:
            generation = await runner.find_checkpoint(key)
            directory = f"{runner.folder(key)}/checkpoint.{generation}"
        try:
            if generation and not await asyncio.to_thread(store.has, key, generation):
                await asyncio.to_thread(shutil.rmtree, store.incoming, ignore_errors=True)
                fetched = await self._current_stage().fetch(login, directory, PROJECT_OUTPUTS, store.incoming)
                if fetched.troubles or not fetched.names:
                    raise EngineError(f"cannot fetch the checkpoint: {'; '.join(fetched.troubles[:3])}")
                await asyncio.to_thread(store.commit, key, generation)
        except OSError as error:
            raise OutputError(f"cannot store the checkpoint: {error}") from error

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        if not keys and node not in self._nodes.nodes:
            await asyncio.gather(*(self._channels.pop(key).close() for key in list(self._channels) if key[0] == node))
            return ()
        reports: list[AttemptReport] = []

        async def ask(runner: RunnerClient, own: Sequence[AttemptKey]) -> None:
            attempt_reports = await runner.poll()
            known = {report.key for report in attempt_reports}
            missing = [key for key in own if key not in known]
            reports.extend([*attempt_reports, *(await runner.poll(missing) if missing else ())])

        await self._by_login(node, keys, ask)
        await self._release(node, ())
        return reports

    async def has_attempts(self, node: str) -> bool:
        return await self._logins.has_attempts(self._node(node).for_jobs(), self._queue)

    async def disconnect(self, node: str) -> None:
        idle = [channel for key, channel in self._channels.items() if key[0] == node and not channel.requests]
        await asyncio.gather(*(channel.close() for channel in idle))

    def capabilities(self, node: str) -> NodeCapabilities | None:
        channel = self._current_channel(node)
        if channel is None or channel.greeting is None:
            return None
        greeting = channel.greeting
        return NodeCapabilities(
            channel.offered.levels - ({SandboxLevel.PLAIN} if greeting.policy and greeting.policy.sandbox else set()),
            greeting.free,
            greeting.closed,
            greeting.idle_closed,
            self._list_holdings(node),
            greeting.session_bound,
            tuple(
                reservation
                for reservation in greeting.reserved
                if reservation.queue != self._queue and (self._queue or not reservation.ahead)
            ),
            channel.offered.degraded,
            greeting.policy,
            channel.offered.job_limits,
            is_outside_hours=greeting.is_outside_hours,
        )

    def _list_holdings(self, node: str) -> frozenset[str]:
        """Return the keys of `inputs` that a node has. Each round asks, and the cache may have 100,000."""
        digests = self._stage.get_cached_digests(node) if self._stage else frozenset()
        workspaces = self.workspaces.holdings.get(node)
        if not workspaces:
            return digests
        if self._holdings.get(node, ())[:2] != (digests, workspaces):
            self._holdings[node] = digests, workspaces, digests | workspaces
        return self._holdings[node][2]

    def last_error(self, node: str) -> str:
        """Return why the last connection to the node's runner failed, if it did."""
        channel = self._current_channel(node)
        return channel.error if channel else ""

    def is_probing(self, node: str) -> bool:
        """Whether `last_error` only says that the node is still testing its sandboxes."""
        channel = self._current_channel(node)
        return channel is not None and channel.is_probing

    async def changes(self) -> AsyncIterator[AttemptReport]:
        while True:
            report = await self._reports.get()
            if report.cause is Cause.REFUSED and self._stage:
                self._stage.invalidate_cache(report.node)  # a cached input may be missing or damaged
            if report.cause is Cause.REFUSED:
                self.workspaces.invalidate()
            if report.phase is Phase.ENDED:
                self._workspace_users.pop(report.key, None)
            yield report

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        await self._by_login(node, keys, lambda runner, own: runner.terminate(own, grace))

    async def interrupt(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        await self._by_login(node, keys, lambda runner, own: runner.interrupt(own, grace))

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        await self._by_login(node, keys, lambda runner, own: runner.freeze(own, frozen))

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        login = await self._find_login(self._node(node), key)
        if self._nodes.settings.guard.read_only:
            return await read_log(await self._open_pool(), login, key, offset, limit)
        async with self._channel(login).runner() as runner:
            return await runner.read(key, offset, limit)

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        part = log.with_name(f"{log.name}.part")
        offset = 0
        max_size = limit + LOG_MARGIN
        try:
            with part.open("wb") as stream:
                while offset < max_size and (data := await self.read(node, key, offset, CHUNK_SIZE)):
                    stream.write(data[: max_size - offset])
                    offset += len(data)
            if offset or not log.exists():  # noqa: ASYNC240 - a completed attempt's log exists only locally
                part.replace(log)
            else:
                part.unlink()
        except OSError as error:
            raise OutputError(f"cannot write {log}: {error.strerror}") from error
        if not patterns:
            return ()
        login = await self._find_login(self._node(node), key)
        async with self._channel(login).runner() as runner:
            directory, _ = await runner.list_files(key)
        if not directory:
            raise EngineError(f"the files of job {key.id} are no longer on {node}")
        fetched = await self._current_stage().fetch(login, directory, patterns, into)
        if not fetched.ok:
            raise EngineError("; ".join(fetched.troubles[:3]))
        return fetched.names

    async def fetch_changes(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path
    ) -> tuple[bytes, Sequence[str]]:
        """Return the list of what an attempt has changed in its workspace, and fetch the files. Raises like `fetch`."""
        login = await self._find_login(self._node(node), key)
        async with self._channel(login).runner() as runner:
            directory, written = await runner.list_files(key)
        is_inline = written.files <= MAX_INLINE_FILES and written.bytes <= MAX_INLINE_BYTES and not login.bwlimit
        command = build_runner_command("results", str(key), "all" * is_inline)
        size, _, output = (await self.workspaces.run(login, command, "list the results")).partition(b"\n")
        if not re.fullmatch(rb" *[0-9]{1,9}", size):
            raise EngineError(f"cannot list the results on {node}: unexpected reply")
        if is_inline:
            from .archives import unpack_outputs

            return output[: int(size)], await asyncio.to_thread(
                unpack_outputs, io.BytesIO(output[int(size) :]), patterns, into
            )
        fetched = await self._current_stage().fetch(login, directory, patterns, into)
        if not fetched.ok:
            raise EngineError("; ".join(fetched.troubles[:3]))
        return output, fetched.names

    async def list_written(self, node: str, key: AttemptKey) -> bytes:
        """Return the output of `list_written` in runner/changes.sh. Raises SshError or StagingError."""
        login = await self._find_login(self._node(node), key)
        async with self._channel(login).runner():
            pass
        return await self.workspaces.run(login, build_runner_command("written", str(key)), "list the job's files")

    async def pin_written(self, node: str, key: AttemptKey, names: Sequence[str]) -> bytes:
        """Return the output of `pin_files` in runner/pins.sh. No names remove the links. Raises SshError or StagingError."""
        login = await self._find_login(self._node(node), key)
        lines = b"".join(os.fsencode(name) + b"\n" for name in names)
        return await self.workspaces.run(login, build_runner_command("pin", str(key)), "read the job's files", lines)

    async def fetch_written(
        self, node: str, key: AttemptKey, folder: str, names: Sequence[str], into: Path, basis: Path | None
    ) -> Sequence[str]:
        """Fetch files of a running attempt, which may delete some meanwhile. Raises SshError or StagingError."""
        login = await self._find_login(self._node(node), key)
        fetched = await self._current_stage().fetch_names(login, folder, names, into, basis)
        if not fetched.ok and not fetched.names:
            raise StagingError(f"{node}: {'; '.join(fetched.troubles[:3])}")
        return [name for name in fetched.names if not name.endswith("/")]

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        async with self._channel(await self._find_login(self._node(node), key)).runner() as runner:
            return (await runner.list_files(key))[1]

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._by_login(node, keys, lambda runner, own: runner.keep(own))
        await self._release(node, keys)

    @renamed_keywords(room="reservation")
    async def reserve(self, node: str, reservation: Reservation) -> None:
        with contextlib.suppress(SshError):
            async with self.open_runner(node) as runner:
                await runner.reserve(reservation)

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._by_login(node, keys, lambda runner, own: runner.remove(own))
        await self._release(node, keys)

    async def close(self) -> None:
        channels = list(self._channels.values())
        self._channels = {}
        await asyncio.gather(*(channel.close() for channel in channels))
        if self._stage:
            await self._stage.close()
            self._stage = None
        await self._stack.aclose()
        self._pool = None

    def _node(self, name: str) -> Node:
        if self._inventory is not self._nodes.nodes:
            self._inventory = self._nodes.nodes
            for node in self._inventory.values():
                old = self._known.get(node.name)
                if old and old != node:
                    self._replaced.setdefault(node.name, set()).add(login_key(old.for_jobs()))
            self._known.update(self._inventory)
            if self._queue:
                self._logins.remember(self._inventory.values())
        if name not in self._known:
            raise ConnectError(f"{name or 'the node'} is no longer in the inventory")
        return self._known[name]

    async def _find_login(self, node: Node, key: AttemptKey) -> Node:
        """A new address may be another machine, so an attempt keeps its old one while that stays connected. Raises SshError."""
        login = self._last_logins.get(key)
        if login is None or login.address == node.address or self._channel(login).greeting is None:
            login = self._last_logins[key] = await self._logins.find(node, key)
        return login

    async def _release(self, name: str, keys: Sequence[AttemptKey]) -> None:
        """Drop finished attempts. Close the channels of replaced logins only after the last, because jobs may end with their session."""
        for key in keys:
            self._logins.started.pop(key, None)
            self._last_logins.pop(key, None)
            self._failed_transfers.pop(key, None)
            self._workspace_users.pop(key, None)
            self.progress.pop(key, None)
        if name in self._replaced and all(node.name != name for node in self._last_logins.values()):
            current = login_key(self._node(name).for_jobs())
            unused = self._replaced.pop(name) - {current}
            await asyncio.gather(*(self._channels[login].close() for login in unused if login in self._channels))

    async def _by_login(
        self,
        name: str,
        keys: Sequence[AttemptKey],
        request: Callable[[RunnerClient, Sequence[AttemptKey]], Awaitable[None]],
    ) -> None:
        """Send a request to the job login, and to each earlier login that has some of the attempts. Skip logins that do not answer."""
        groups: dict[RunnerChannel, list[AttemptKey]] = {}
        with contextlib.suppress(SshError):
            node = self._node(name)
            groups[self._channel(node.for_jobs())] = []
            for key in sorted(keys, key=lambda key: key not in self._logins.started):  # first those that need no lookup
                groups.setdefault(self._channel(await self._find_login(node, key)), []).append(key)
        for channel, own in groups.items():
            with contextlib.suppress(SshError):
                async with channel.runner() as runner:
                    await request(runner, own)

    def _current_channel(self, name: str) -> RunnerChannel | None:
        node = self._nodes.nodes.get(name) or self._known.get(name)
        return self._channels.get(login_key(node.for_jobs())) if node else None

    def _channel(self, node: Node) -> RunnerChannel:
        if login_key(node) not in self._channels:
            self._channels[login_key(node)] = RunnerChannel(
                node, self._queue, self._open_pool_for_changes, self._reports, self.controller
            )
        return self._channels[login_key(node)]

    async def _open_pool_for_changes(self) -> Pool:
        """Return the pool for everything that calls the runner. Raises UsageError in read-only mode."""
        self._nodes.settings.guard.allow_changes()
        return await self._open_pool()

    async def _open_pool(self) -> Pool:
        async with self._pool_lock:
            if self._pool is None:
                self._pool = await self._stack.enter_async_context(self._nodes.hold_connections())
            return self._pool

    def _current_stage(self) -> Stage:
        if self._stage is None:
            self._stage = Stage(self._nodes.settings.ssh, ask=getattr(self._nodes, "ask", None))
        return self._stage


def _open_checkpoints(key: AttemptKey) -> CheckpointStore:
    return CheckpointStore(JobLogStore(key.queue).checkpoints(key.of_rank(0)))
