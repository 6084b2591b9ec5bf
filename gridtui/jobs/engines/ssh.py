"""The built-in engine, which needs only sshd on the nodes. It combines the runner, sandboxes and staging.

`protocol.py` explains the methods that every engine has. The terms:

- An *attempt* is one run of a job. A *rank* is one node's attempt of a job on several nodes.
- The *runner* is the shell program that runs attempts on a node. Its *greeting* says what the node offers.
- A *login* is a `Node` with one particular user. A node's *job login* is the one that gets new jobs.
- *Staging* sends a job's inputs to a cache on the node, and fetches its outputs. The *input script* then runs on the
  node, and puts the inputs into the attempt's directory. The *launcher* is the script that starts the sandbox.
- A job that is started in a *project* directory runs in a *workspace*, a lasting copy of the project on the node. It
  runs *in place* if the node sees the project's own directory.
- A node's *backlog* has attempts that were *handed over*: the node starts them by itself when it has room.
- A *submission* is one job, or an *array* of similar jobs. In an attempt's key, `id.number` is the submission, and
  `id.index` is the position in the array, or None for a single job. `rank` is 0 for the first or only node.
- A *checkpoint* is a set of files from which the job's next attempt can resume.
- The *dispatcher* is the process that works through the queue, and calls this engine.

Each login has one channel to its runner, opened on first use and closed by `disconnect`. An unresponsive node yields no
report, and the next request opens a new channel.

Even an idle channel writes on its node: it installs the runner, tests the sandboxes and removes old files.
So read-only mode opens none. There, only `read` works, and the other requests raise UsageError.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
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
from typing import ClassVar, NamedTuple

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
    STDIN_INPUT,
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
    get_keep,
    get_streamed_stdin,
    uses_workspace,
)
from ..placement.offers import configured_slots
from ..runner import Greeting, RunnerClient
from ..runner.installer import build_runner_command
from ..runner.wire import BacklogEntry
from ..secrets import SecretStore
from ..staging import Stage
from ..staging.model import Manifest
from ..staging.node_cache import MIN_CHECKED_BYTES, NoSpaceError, estimate_space
from ..workspaces import paths
from ..workspaces.record import ProjectRecord, name_project
from ..workspaces.sender import StagedProject, WorkspaceSender
from ..workspaces.transfer import MAX_INLINE_BYTES, MAX_INLINE_FILES, EarlySurveys, Survey
from .channels import JobLogins, RunnerChannel, connect, read_log, sees_directory
from .protocol import NodeCapabilities, NodeSource, Reservation
from .ranks import RankStarter

CHUNK_SIZE = 256 << 10
"""Bytes of log per request."""
TRANSFER_TRIES = 3
"""How often the inputs are sent to a reachable node before the attempt counts as refused."""
LOG_MARGIN = 4096
"""Bytes by which a log may exceed its limit, for the line that reports the truncation."""
_REQUIRE_SECRETS = '[ "${text_secrets-}" ] || { echo "its secret was lost" >&2; exit 1; }\n'
"""A line for the input script. It fails unless the runner has received the job's secrets."""
_REQUIRE_MULTIPLEXER = (
    'command -v tmux || command -v screen || { echo "--keep needs tmux or screen on the node" >&2; exit 1; }\n'
)
"""Another one, for a kept shell. The node may not have answered when the job was submitted."""

_LoginKey = tuple[object, ...]
"""What `login_key` returns. Its first item is the node's name."""


class _ProjectTest(NamedTuple):
    """Whether a node could write to the project directory of one submission."""

    submission: int
    is_visible: bool


class _Holdings(NamedTuple):
    """The inputs that a node already has."""

    digests: frozenset[str]
    workspaces: frozenset[str]
    union: frozenset[str]


@renamed_engine_members
class SshEngine:
    """Runs attempts on inventory nodes. Use it within one event loop, and call `close` at the end."""

    name: ClassVar[str] = SSH_ENGINE
    self_placing: ClassVar[bool] = False

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        self._nodes = nodes
        self._queue = queue
        self._stack = AsyncExitStack()
        self._pool_lock = asyncio.Lock()
        self._pool: Pool | None = None
        self._channels: dict[_LoginKey, RunnerChannel] = {}
        self._reports: asyncio.Queue[AttemptReport] = asyncio.Queue()
        """The reports that runners have sent by themselves, until `changes` yields them."""
        self.controller = ""
        """How this controller introduces itself to runners; see `build_serve_command`."""
        self.find_entry: Callable[[StartRequest], BacklogEntry | None] = lambda request: None
        """Returns the backlog entry of an attempt that is handed over, and None for others. The dispatcher sets it."""

        self._inventory: Mapping[str, Node] = {}
        """The inventory as `_get_node` has last seen it."""
        self._known_nodes: dict[str, Node] = {}
        """All nodes by name, including those that a reload has removed, so that their attempts can finish."""
        self._last_logins: dict[AttemptKey, Node] = {}
        """The login through which each attempt was last reached."""
        self._replaced_logins: dict[str, set[_LoginKey]] = {}
        """The logins that each node had before reloads."""
        self._logins = JobLogins(self._open_pool, nodes.settings.ssh)
        """Finds the login that has an attempt. `remember` adds logins to a file, so that later engines search them."""
        if queue:
            self._logins.remember(nodes.nodes.values())

        self._stage: Stage | None = None
        self.progress: dict[AttemptKey, str] = {}
        """Progress messages of input transfers."""
        self._failed_transfers: dict[AttemptKey, int] = defaultdict(int)
        self._project_tests: dict[str, _ProjectTest] = {}
        """The last result of `_sees_project` for each node."""
        self._project_test_locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self.machines = MachineStore()
        self.secrets = SecretStore()
        self.workspaces = WorkspaceSender(queue, self._open_stage, self.connect)
        self.early_surveys: EarlySurveys = {}
        self._workspace_users: dict[AttemptKey, tuple[str, str]] = {}
        """The node and project of each attempt that has or awaits a workspace."""
        self._holdings: dict[str, _Holdings] = {}

    # Starting attempts

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        """Return the size in bytes of each input by its digest, or nothing if the sizes are unknown.

        For a job with a workspace, the keys stand for that workspace, and the values for the bytes that a node saves by
        having it already.
        """
        if uses_workspace(spec):
            with contextlib.suppress(GridtuiError):
                return await self.workspaces.weigh(spec)
            return {}
        if spec.project and spec.late_inputs:
            # Its files are read only when the job starts. It probably runs in place, and may be huge.
            return {}
        try:
            manifest = await self._open_stage().manifest(spec.inputs, spec.snapshot)
            return manifest.digests
        except GridtuiError:
            return {}  # `start` reports the error

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        reports: list[AttemptReport] = []
        for job_reports in await asyncio.gather(*(self._start_job(request) for request in orders)):
            reports += job_reports
        return reports

    async def _start_job(self, request: StartRequest) -> Sequence[AttemptReport]:
        """Start one job. Return its report, one for each of its ranks, or none if its node does not answer."""
        if request.spec.has_ranks:
            return await RankStarter(self, request).start()
        self._get_node(request.node)  # raises if it has left the inventory
        try:
            launcher, input_script = await self.prepare(request)
            return [await self.launch(request, launcher, input_script)]
        except SshError:
            return ()
        except StagingError as error:
            # REFUSED blames the node, and EXIT the job. If the input is missing here, another node would not help.
            cause = Cause.EXIT if isinstance(error, InputError) else Cause.REFUSED
            return [AttemptReport(request.key, Phase.ENDED, request.node, cause=cause, why=clean(str(error)))]

    async def prepare(self, request: StartRequest) -> tuple[str, str]:
        """Send an attempt's files, and return its launcher and input script. Raises SshError or StagingError."""
        self.assign_login(request)
        is_single_job = request.key.id.index is None and not request.spec.has_ranks
        if is_single_job and request.spec.project and not _is_sandboxed(request):  # its launcher needs no staging
            async with self._get_channel(self._last_logins[request.key]).runner() as runner:
                runner.preload(request, _build_launcher(request))
        return await self.send_files(request)

    def assign_login(self, request: StartRequest) -> None:
        """Choose the login for an attempt, and remember it for later requests about that attempt."""
        login = self._choose_login(request)
        self._last_logins[request.key] = login
        self._logins.started[request.key] = login.user  # so `_logins.find` need not search for this attempt
        if request.spec.user:
            # The inventory may not name the login from --user. Store it, so that a later dispatcher searches it too.
            self._logins.remember_other(login)

    def _choose_login(self, request: StartRequest) -> Node:
        """Return the request's node with the user that the job asks for, or else with its job login."""
        node = self._get_node(request.node)
        if request.spec.user:
            node = replace(node, job_user=request.spec.user)
        return node.for_jobs()

    async def has_current_login(self, name: str, key: AttemptKey) -> bool:
        """Whether an attempt belongs to the job login that the inventory now has for the node `name`."""
        attempt_login = await self._find_attempt_login(self._get_node(name), key)
        return login_key(attempt_login) == login_key(self.find_login(name))

    async def send_files(self, request: StartRequest) -> tuple[str, str]:
        """Send an attempt's files, and return its launcher and input script. Raises SshError or StagingError.

        Unlike `prepare`, this does not tie the attempt to a login. So the attempt may still wait on another node.
        """
        # This raises in read-only mode. Staging has its own connections, so the check of the pool does not cover it.
        self._nodes.settings.guard.allow_changes()
        staged = await self._stage_or_explain(self._choose_login(request), request)
        if staged.mounts and _is_sandboxed(request):
            request = _add_mounts(request, staged)
        spec = request.spec

        input_script = staged.script
        if spec.secrets or spec.secret_files:
            # Secrets are never stored. So a dispatcher that repeats a start of an earlier dispatcher may lack them.
            input_script = _REQUIRE_SECRETS + input_script
        if get_keep(spec):
            input_script = _REQUIRE_MULTIPLEXER + input_script
        return _build_launcher(request), input_script

    async def launch(self, request: StartRequest, launcher: str, inputs: str) -> AttemptReport:
        """Start an attempt with the two scripts from `prepare`, and return its first report. Raises SshError."""
        login = self._last_logins.get(request.key) or self.find_login(request.node)
        async with self._get_channel(login).runner() as runner:
            entry = self.find_entry(request)
            secrets = self.secrets.values.get(request.key.id.number)
            slots = configured_slots(login)  # overrides the node's number of CPUs, if the inventory sets it
            return await runner.start(request, launcher, inputs, slots, entry, secrets)

    # Backlogs

    async def store(self, request: StartRequest, launcher: str, inputs: str) -> list[AttemptReport]:
        """Put an attempt into the node's backlog, with the two scripts that `launch` takes. Return its reports."""
        login = self.find_login(request.node)
        entry = self.find_entry(request) or BacklogEntry()
        # `is_stored` would tell the node that the attempt waits there already.
        entry = entry._replace(is_stored=False)
        async with self._get_channel(login).runner() as runner:
            return await runner.store(request, launcher, inputs, configured_slots(login), entry)

    async def recall(self, node: str, keys: Sequence[AttemptKey]) -> list[AttemptReport]:
        """Take attempts out of a node's backlog, and return their reports. A node that does not answer yields none."""
        reports: list[AttemptReport] = []

        async def ask(runner: RunnerClient, own_keys: Sequence[AttemptKey]) -> None:
            reports.extend(await runner.recall(own_keys))

        await self._ask_logins(node, keys, ask)
        return reports

    async def control_jobs(self, node: str, requests: Mapping[AttemptKey, str], grace: float) -> bool:
        """Send `cancel`, `hold`, `release` or `recall` for each attempt that was handed over to a node.

        `grace` is the seconds between SIGTERM and SIGKILL for `cancel`. Returns whether the node has confirmed all
        requests. An attempt that still waits in the backlog confirms only a `release`.
        """
        confirmed: set[AttemptKey] = set()

        async def ask(runner: RunnerClient, own_keys: Sequence[AttemptKey]) -> None:
            await runner.terminate([key for key in own_keys if requests[key] == "cancel"], grace)
            await runner.freeze([key for key in own_keys if requests[key] == "hold"], frozen=True)
            await runner.freeze([key for key in own_keys if requests[key] == "release"], frozen=False)
            await runner.recall([key for key in own_keys if requests[key] == "recall"])

            for report in await runner.poll(own_keys):
                # A rank that waits for the others is WAITING too, but it has an elapsed time.
                is_in_backlog = report.phase is Phase.WAITING and report.elapsed is None
                if not is_in_backlog or requests[report.key] == "release":
                    confirmed.add(report.key)

        await self._ask_logins(node, list(requests), ask)
        return confirmed == requests.keys()

    def forgets_at_boot(self, node: str) -> bool:
        """Whether the node is known not to continue its backlog after a reboot, until a dispatcher connects."""
        channel = self._find_current_channel(node)
        if channel is None or channel.greeting is None:
            return False
        return not channel.greeting.is_lasting

    # Sending inputs

    async def _stage_or_explain(self, node: Node, request: StartRequest) -> StagedProject:
        """Call `_stage_files`. If the transfer fails, show the error as the attempt's progress, and raise.

        After SshError, the dispatcher repeats the start. That would never end if the node is reachable and only the
        transfer fails. So in that case, this raises StagingError after a few tries.
        """
        key = request.key
        try:
            try:
                staged = await self._stage_files(node, request)
            finally:
                self.progress.pop(key, None)
        except SshError as error:
            reason = "cannot send the input: " + clean(str(error), 500)
            self.progress[key] = reason
            is_reachable = self.capabilities(node.name) is not None and not self.last_error(node.name)
            if not is_reachable:
                raise
            self._failed_transfers[key] += 1
            may_be_temporary = error.retry
            if may_be_temporary and self._failed_transfers[key] < TRANSFER_TRIES:
                raise
            del self._failed_transfers[key]
            del self.progress[key]
            raise StagingError(reason) from error
        self._failed_transfers.pop(key, None)
        return staged

    async def _stage_files(self, node: Node, request: StartRequest) -> StagedProject:
        """Send an attempt's project, inputs and checkpoint. The result has the input script that puts them in place.

        That script calls functions of the runner. Staging logs in separately from the channel.
        """
        spec = request.spec
        is_in_place = await self._runs_in_place(node, request)
        has_workspace = uses_workspace(spec) and not is_in_place
        if spec.project:
            await self._install_runner(node)  # `self.workspaces` calls the runner to ask what the node already has

        if has_workspace:
            staged = await self._send_workspace(node, request)
        elif spec.project and not _is_sandboxed(request):
            # The job gets only uv, the Python package manager, and only if it needs that.
            staged = await self.workspaces.send_tools(node, request, self._track_progress(request))
        else:
            staged = StagedProject()

        script = await self._prepare_stdin(node, request) + staged.script
        if is_in_place:
            # Write the project's path to the attempt's file `folder`. The runner starts the job in that directory.
            project_path = quote(spec.project)
            return StagedProject(f"{script}printf %s {project_path} >folder")

        if not has_workspace:
            script = await self._add_inputs(node, request, script)
        if spec.checkpoints:
            script += await self._send_checkpoint(node, request)
        script += _build_last_steps(request, has_workspace)
        if script:
            script += ":\n"  # this command always succeeds, so the status of the last step does not count
        return replace(staged, script=script)

    async def survey_for_stream(self, login: Node, spec: Spec, queue: str) -> Survey | None:
        """Ask what a node has of a project that this queue is about to get. Raises SshError or StagingError.

        Returns None if the node cannot take a stream, or may need nothing because it sees the project itself.
        """
        await self._install_runner(login)
        root = get_checkout(spec).root
        state = await asyncio.to_thread(ProjectRecord(root).read)
        # With --fresh, the old workspace still counts, because the node can take its files from there.
        generation = 0 if spec.fresh else state.get("generation", 0)
        sees_project, survey = await asyncio.gather(
            sees_directory(await self._open_pool(), login, spec.project),
            self.workspaces.survey(login, name_project(queue, root) + "/", generation),
        )
        return survey if survey.has_python and not (sees_project or login.bwlimit) else None

    async def _send_workspace(self, node: Node, request: StartRequest) -> StagedProject:
        """Send what the node needs to bring a workspace of the job's project up to date."""
        node_and_project = (node.name, get_checkout(request.spec).root)
        self._workspace_users[request.key] = node_and_project
        # Only a single job that starts now, with no competitor, certainly gets the workspace that is free now.
        entry = self.find_entry(request)
        is_in_backlog = entry is not None and entry.is_stored
        has_competitor = countOf(self._workspace_users.values(), node_and_project) > 1
        gets_free_workspace = request.key.id.index is None and not is_in_backlog and not has_competitor
        # With an entry, the node may repeat the job by itself. For that, it should have the files in its cache.
        is_alone = gets_free_workspace and entry is None

        survey = self.early_surveys.pop((request.key.id.number, login_key(node)), None)
        earlier = survey if is_alone and not _is_sandboxed(request) else None
        on_progress = self._track_progress(request)
        try:
            staged = await self.workspaces.send(node, request, is_alone, on_progress, earlier)
        except NoSpaceError:
            if is_alone or not gets_free_workspace:
                raise
            staged = await self.workspaces.send(node, request, is_alone=True, on_progress=on_progress, earlier=None)
        path_checks = await self._build_path_checks(node, request)
        return replace(staged, script=staged.script + path_checks)

    async def _prepare_stdin(self, node: Node, request: StartRequest) -> str:
        """Return the script that puts a streamed standard input into the attempt's tmp/, or "" if the job has none.

        If the whole input is saved by now, it is sent as a file, and the job does not depend on this machine.
        Otherwise the script makes the FIFO of feed_stdin.sh. The job cannot replace that under its first name.
        Raises InputError if the input will never be complete.
        """
        path = get_streamed_stdin(request.spec)
        if not path:
            return ""
        if await asyncio.to_thread(_is_abandoned, path):
            raise InputError("its standard input was cut off, because `gridtui run --stdin` has ended")
        if not await asyncio.to_thread(os.path.exists, path):
            return f"mkfifo enter.stdin && ln enter.stdin tmp/{STDIN_INPUT} || exit\n"
        manifest = await self._send_inputs(node, request, [Input(path, STDIN_INPUT)])
        return _run_in_subshell(manifest.text) + f"mv work/{STDIN_INPUT} tmp/ || exit\n"

    async def _add_inputs(self, node: Node, request: StartRequest, script: str) -> str:
        """Send the inputs of a job without a workspace. Return `script`, extended by the steps that place them."""
        spec = request.spec
        if spec.inputs:
            manifest = await self._send_inputs(node, request, spec.inputs, spec.snapshot)
            script += manifest.text

        has_further_steps = spec.project or spec.checkpoints or request.key.rank
        if has_further_steps:
            steps_so_far = script or ":"  # a subshell must not be empty, and `:` is the command that does nothing
            script = _run_in_subshell(steps_so_far)  # so that they cannot affect the further steps
        if spec.project and not request.key.rank:
            # The runner's `list_work` lists the files, to find out later what the job has changed. This is rank 0.
            # For the other ranks, `_build_last_steps` adds the same step.
            script += "list_work >sent\n"
        return script

    async def _send_checkpoint(self, node: Node, request: StartRequest) -> str:
        """Send the checkpoint of an earlier attempt, if there is one. Return the script that restores it."""
        store = _open_checkpoints(request.key)
        try:
            files, restore_times_script = await asyncio.to_thread(store.prepare_restore)
        except OSError as error:
            raise InputError(f"cannot read the checkpoint: {error}") from None

        restore_sent_files = ""
        if files:
            manifest = await self._send_inputs(node, request, files)
            # The record allows the job's results to replace these files later.
            await asyncio.to_thread(store.record_restored, manifest.entries)
            restore_sent_files = _run_in_subshell(manifest.text) + restore_times_script
        # The runner's restore_checkpoint comes first. It succeeds if the previous attempt has left one on this node.
        return "restore_checkpoint || {\n" + restore_sent_files + ":\n}\n"

    async def _send_inputs(
        self, node: Node, request: StartRequest, inputs: Sequence[Input], snapshot: str = ""
    ) -> Manifest:
        """Send files to the node's cache, and show the progress for this attempt.

        The result's script copies them from there. It checks the space first, unless they are small.
        """
        on_progress = self._track_progress(request)
        manifest = await self._open_stage().send_inputs(node, inputs, snapshot, on_progress=on_progress)
        if sum(manifest.digests.values()) < MIN_CHECKED_BYTES:
            return manifest
        needed_bytes = await asyncio.to_thread(estimate_space, manifest.sources, manifest.digests)
        check = f"await_turn_to_copy {needed_bytes}\nrequire_space_to_copy {needed_bytes}\n"
        return replace(manifest, text=_run_in_subshell(check + manifest.text))  # the turn ends with the subshell

    def _track_progress(self, request: StartRequest) -> Callable[[str], None]:
        """Return a callback that stores a message as the attempt's progress."""
        return partial(self.progress.__setitem__, request.key)

    async def _runs_in_place(self, node: Node, request: StartRequest) -> bool:
        """Whether the job needs nothing but its project, and the node can write to that very directory."""
        spec = request.spec
        if not spec.project or request.level is not SandboxLevel.PLAIN:
            return False
        has_other_inputs = any(job_input.name != PROJECT_INPUT for job_input in spec.inputs)
        # `into` is a separate directory for the outputs.
        if spec.into or spec.checkpoints or has_other_inputs or get_streamed_stdin(spec):
            return False
        # The data sets (--data) must be inside the directory that a workspace would mirror.
        for path in spec.data:
            parent = await asyncio.to_thread(os.path.realpath, os.path.dirname(path))
            if not Path(parent).is_relative_to(get_checkout(spec).root):
                return False
        return await self._sees_project(node, request)

    async def _build_path_checks(self, node: Node, request: StartRequest) -> str:
        """Return the script that warns the user about absolute paths, because they lead out of a job's workspace.

        The script has up to two steps. One warns at once if the job names the project's own path, which this node does
        not share. The other lets the runner watch the paths, so that the user learns of changes to them.
        """
        spec = request.spec
        is_sandboxed = _is_sandboxed(request)
        is_shared = not is_sandboxed and await self._sees_project(node, request)

        script = ""
        # An array gets one warning, when it is submitted.
        is_single_job = request.key.id.index is None and not request.key.rank
        if is_single_job and not is_shared:
            warning = await asyncio.to_thread(paths.describe_project_paths, spec)
            if warning:
                script += f"log_warning {quote(warning)}\n"
        if is_sandboxed:
            return script  # a sandbox lets the job write only where the user has said so

        named_paths = await asyncio.to_thread(paths.find_paths, spec)
        watched_paths = named_paths[: paths.MAX_PATHS]
        if not is_shared:
            # Watch the project's own path even if the job does not name it, because a script or its settings may.
            project_root = get_checkout(spec).root
            watched_paths.append(f"{project_root}/")
        if watched_paths:
            script += f"watch_paths {quote(*watched_paths)}\n"
        return script

    async def _sees_project(self, node: Node, request: StartRequest) -> bool:
        """Whether the node can write to the project's own directory, under the same path. Tested once a submission."""
        submission = request.key.id.number
        async with self._project_test_locks[node.name]:
            if (submission, login_key(node)) in self.early_surveys:
                self._project_tests[node.name] = _ProjectTest(submission, is_visible=False)
            untested = _ProjectTest(submission=0, is_visible=False)  # submissions are numbered from 1
            test = self._project_tests.get(node.name, untested)
            if test.submission != submission:
                pool = await self._open_pool()
                is_visible = await sees_directory(pool, node, request.spec.project)
                test = _ProjectTest(submission, is_visible)
                self._project_tests[node.name] = test
            return test.is_visible

    # Checkpoints

    async def record_resumed(self, key: AttemptKey) -> None:
        """Record that the node itself has given this attempt's checkpoint to the next attempt.

        That allows the next attempt's results to overwrite the local copies of these files. Errors are ignored, because
        without the record, those copies are only moved to a backup folder first.
        """
        store = _open_checkpoints(key)
        with contextlib.suppress(OSError, GridtuiError):
            files, _ = await asyncio.to_thread(store.prepare_restore)
            if files:
                manifest = await self._open_stage().manifest(files)
                await asyncio.to_thread(store.record_restored, manifest.entries)

    async def fetch_checkpoint(self, node: str, key: AttemptKey) -> None:
        """Store the attempt's newest checkpoint for the next attempt. Raises SshError, EngineError or OutputError."""
        login = await self._find_attempt_login(self._get_node(node), key)
        store = _open_checkpoints(key)
        async with self._get_channel(login).runner() as runner:
            generation = await runner.find_checkpoint(key)  # the number of its newest checkpoint, or 0 for none
            attempt_folder = runner.folder(key)
        if not generation:
            return

        directory = f"{attempt_folder}/checkpoint.{generation}"
        try:
            if await asyncio.to_thread(store.has, key, generation):
                return
            # Fetch into the emptied directory `incoming`. Only `commit` replaces the stored checkpoint with it.
            await asyncio.to_thread(shutil.rmtree, store.incoming, ignore_errors=True)
            match_all = PROJECT_OUTPUTS  # the patterns `*` and `.*`
            fetched = await self._open_stage().fetch(login, directory, match_all, store.incoming)
            if fetched.troubles or not fetched.names:
                raise EngineError("cannot fetch the checkpoint: " + _summarise_errors(fetched.troubles))
            await asyncio.to_thread(store.commit, key, generation)
        except OSError as error:
            raise OutputError(f"cannot store the checkpoint: {error}") from error

    # Watching and controlling attempts

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        """Report all attempts on the node, and UNKNOWN for missing `keys`. A login that does not answer yields none."""
        if not keys and node not in self._nodes.nodes:
            # The node has left the inventory, and no attempt needs it any longer.
            channels = [self._channels.pop(login) for login in self._list_channel_keys(node)]
            await _close_channels(channels)
            return ()
        reports: list[AttemptReport] = []

        async def ask(runner: RunnerClient, own_keys: Sequence[AttemptKey]) -> None:
            login_reports = list(await runner.poll())  # all attempts that this login has
            reported_keys = {report.key for report in login_reports}
            missing_keys = [key for key in own_keys if key not in reported_keys]
            if missing_keys:
                # The runner also answers for a key that it does not have, with UNKNOWN.
                login_reports += await runner.poll(missing_keys)
            reports.extend(login_reports)

        await self._ask_logins(node, keys, ask)
        await self._close_replaced_channels(node)
        return reports

    async def has_attempts(self, node: str) -> bool:
        return await self._logins.has_attempts(self.find_login(node), self._queue)

    async def disconnect(self, node: str) -> None:
        """Close those of the node's channels that have no request in progress."""
        channels = [self._channels[login] for login in self._list_channel_keys(node)]
        await _close_channels([channel for channel in channels if not channel.requests])

    def capabilities(self, node: str) -> NodeCapabilities | None:
        """Return what the node's runner has offered in its greeting, or None if its channel is not open."""
        channel = self._find_current_channel(node)
        if channel is None or channel.greeting is None:
            return None
        greeting = channel.greeting

        levels = channel.offered.levels
        if greeting.policy and greeting.policy.sandbox:  # the node's owner demands a sandbox
            levels = levels - {SandboxLevel.PLAIN}
        return NodeCapabilities(
            levels=levels,
            disk=greeting.free,
            closed=greeting.closed,
            idle_closed=greeting.idle_closed,
            holds=self._list_holdings(node),
            fleeting=greeting.session_bound,
            reserved=self._select_reservations(greeting),
            degraded=channel.offered.degraded,
            policy=greeting.policy,
            limits=channel.offered.job_limits,
            is_outside_hours=greeting.is_outside_hours,
        )

    def _select_reservations(self, greeting: Greeting) -> tuple[Reservation, ...]:
        """Return the reservations of other queues. An engine without a queue gets only those of running jobs."""
        reservations = [reservation for reservation in greeting.reserved if reservation.queue != self._queue]
        if not self._queue:
            # A reservation that is `ahead` is for jobs that still wait.
            reservations = [reservation for reservation in reservations if not reservation.ahead]
        return tuple(reservations)

    def _list_holdings(self, node: str) -> frozenset[str]:
        """Return the cached inputs and the workspaces that a node has, under the names that `inputs` uses."""
        digests = self._stage.get_cached_digests(node) if self._stage else frozenset()
        workspaces = self.workspaces.holdings.get(node)
        if not workspaces:
            return digests

        # Each round of the dispatcher asks, and there may be 100,000 digests. So keep the union while it is valid.
        # Comparing tuples is fast, because it skips the items that are the same object.
        holdings = self._holdings.get(node)
        if holdings is None or (holdings.digests, holdings.workspaces) != (digests, workspaces):
            holdings = _Holdings(digests, workspaces, union=digests | workspaces)
            self._holdings[node] = holdings
        return holdings.union

    def last_error(self, node: str) -> str:
        """Return why the last connection to the node's runner failed, or "" if it did not."""
        channel = self._find_current_channel(node)
        return channel.error if channel else ""

    def is_probing(self, node: str) -> bool:
        """Whether `last_error` only says that the node is still testing its sandboxes."""
        channel = self._find_current_channel(node)
        return channel is not None and channel.is_probing

    async def changes(self) -> AsyncIterator[AttemptReport]:
        """Yield the reports that runners send by themselves. Also drop what a report makes out of date here."""
        while True:
            report = await self._reports.get()
            if report.cause is Cause.REFUSED:
                # The reason may be that a cached input is missing or damaged.
                if self._stage:
                    self._stage.invalidate_cache(report.node)
                self.workspaces.invalidate()
            if report.phase is Phase.ENDED:
                self._workspace_users.pop(report.key, None)
            yield report

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        await self._ask_logins(node, keys, lambda runner, own_keys: runner.terminate(own_keys, grace))

    async def interrupt(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        await self._ask_logins(node, keys, lambda runner, own_keys: runner.interrupt(own_keys, grace))

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        await self._ask_logins(node, keys, lambda runner, own_keys: runner.freeze(own_keys, frozen))

    @renamed_keywords(room="reservation")
    async def reserve(self, node: str, reservation: Reservation) -> None:
        with contextlib.suppress(SshError):
            async with self.open_runner(node) as runner:
                await runner.reserve(reservation)

    # Fetching results

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        """Return at most `limit` bytes of an attempt's log, from `offset`. Read-only mode bypasses the runner."""
        login = await self._find_attempt_login(self._get_node(node), key)
        if self._nodes.settings.guard.read_only:
            pool = await self._open_pool()
            return await read_log(pool, login, key, offset, limit)
        async with self._get_channel(login).runner() as runner:
            return await runner.read(key, offset, limit)

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        """Fetch the log to the file `log`, and the matching outputs to the directory `into`. Returns their names.

        `limit` is the size in bytes to which the job's log is limited.
        """
        await self._fetch_log(node, key, log, max_size=limit + LOG_MARGIN)
        if not patterns:
            return ()

        login = await self._find_attempt_login(self._get_node(node), key)
        async with self._get_channel(login).runner() as runner:
            directory, _ = await runner.list_files(key)
        if not directory:
            raise EngineError(f"the files of job {key.id} are no longer on {node}")
        return await self._fetch_outputs(login, directory, patterns, into)

    async def _fetch_log(self, node: str, key: AttemptKey, log: Path, max_size: int) -> None:
        """Write the first `max_size` bytes of an attempt's output to the file `log`, atomically."""
        part = log.with_name(f"{log.name}.part")
        offset = 0
        try:
            with part.open("wb") as stream:
                while offset < max_size:
                    chunk = await self.read(node, key, offset, CHUNK_SIZE)
                    if not chunk:
                        break
                    stream.write(chunk[: max_size - offset])
                    offset += len(chunk)
            # A completed attempt's log exists only on this machine, so do not replace it with an empty one.
            if offset or not log.exists():  # noqa: ASYNC240 - one quick local call
                part.replace(log)
            else:
                part.unlink()
        except OSError as error:
            raise OutputError(f"cannot write {log}: {error.strerror}") from error

    async def _fetch_outputs(self, login: Node, directory: str, patterns: Sequence[str], into: Path) -> Sequence[str]:
        """Fetch the matching files of a directory on a node, and return their names. Raises EngineError if any fail."""
        fetched = await self._open_stage().fetch(login, directory, patterns, into)
        if not fetched.ok:
            raise EngineError(_summarise_errors(fetched.troubles))
        return fetched.names

    async def fetch_changes(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path
    ) -> tuple[bytes, Sequence[str]]:
        """Fetch the files that an attempt has changed in its workspace. Raises SshError, EngineError or OutputError.

        Returns the runner's list of the changes, and the names of the fetched files.
        """
        login = await self._find_attempt_login(self._get_node(node), key)
        async with self._get_channel(login).runner() as runner:
            directory, written = await runner.list_files(key)

        # A few small files come "inline": in the same reply as the list. But that would ignore a bandwidth limit.
        is_small = written.files <= MAX_INLINE_FILES and written.bytes <= MAX_INLINE_BYTES
        is_inline = is_small and not login.bwlimit
        command = build_runner_command("results", str(key), "all" if is_inline else "")
        reply = await self.workspaces.run(login, command, action="list the results")

        # The reply has a line with the size of the list, then the list, and then the inline files as tar files.
        size_line, _, body = reply.partition(b"\n")
        if not re.fullmatch(rb" *[0-9]{1,9}", size_line):
            raise EngineError(f"cannot list the results on {node}: unexpected reply")
        if not is_inline:
            return body, await self._fetch_outputs(login, directory, patterns, into)

        from .archives import unpack_outputs

        list_size = int(size_line)
        archive = io.BytesIO(body[list_size:])
        names = await asyncio.to_thread(unpack_outputs, archive, patterns, into)
        return body[:list_size], names

    async def list_written(self, node: str, key: AttemptKey) -> bytes:
        """List the files that a running attempt has written so far. Raises SshError or StagingError.

        Returns the output of `list_written` in runner/changes.sh.
        """
        login = await self._find_attempt_login(self._get_node(node), key)
        await self._install_runner(login)
        command = build_runner_command("written", str(key))
        return await self.workspaces.run(login, command, action="list the job's files")

    async def pin_written(self, node: str, key: AttemptKey, names: Sequence[str]) -> bytes:
        """Make links to files of a running attempt, so that they can be fetched. Raises SshError or StagingError.

        Without names, this removes the links. Returns the output of `pin_files` in runner/pins.sh.
        """
        login = await self._find_attempt_login(self._get_node(node), key)
        lines = b"".join(os.fsencode(name) + b"\n" for name in names)
        command = build_runner_command("pin", str(key))
        return await self.workspaces.run(login, command, action="read the job's files", content=lines)

    async def fetch_written(
        self, node: str, key: AttemptKey, folder: str, names: Sequence[str], into: Path, basis: Path | None
    ) -> Sequence[str]:
        """Fetch files of a running attempt, and return the names of those that have arrived.

        They go from the node's `folder` to the local directory `into`. Of a file that the local directory `basis` has
        too, only the difference is transferred. The result has no directories.

        The job may delete some meanwhile, so this raises StagingError only if none arrive. Also raises SshError.
        """
        login = await self._find_attempt_login(self._get_node(node), key)
        fetched = await self._open_stage().fetch_names(login, folder, names, into, basis)
        if not fetched.ok and not fetched.names:
            raise StagingError(f"{node}: " + _summarise_errors(fetched.troubles))
        return [name for name in fetched.names if not name.endswith("/")]  # a directory ends with a slash

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        login = await self._find_attempt_login(self._get_node(node), key)
        async with self._get_channel(login).runner() as runner:
            _, files = await runner.list_files(key)
            return files

    # Cleaning up

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._ask_logins(node, keys, lambda runner, own_keys: runner.keep(own_keys))
        self._drop_attempts(keys)
        await self._close_replaced_channels(node)

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._ask_logins(node, keys, lambda runner, own_keys: runner.remove(own_keys))
        self._drop_attempts(keys)
        await self._close_replaced_channels(node)

    async def close(self) -> None:
        channels = list(self._channels.values())
        self._channels = {}
        await _close_channels(channels)
        if self._stage:
            await self._stage.close()
            self._stage = None
        await self._stack.aclose()
        self._pool = None

    def _drop_attempts(self, keys: Sequence[AttemptKey]) -> None:
        """Drop what this engine remembers about finished attempts."""
        for key in keys:
            self._logins.started.pop(key, None)
            self._last_logins.pop(key, None)
            self._failed_transfers.pop(key, None)
            self._workspace_users.pop(key, None)
            self.progress.pop(key, None)

    async def _close_replaced_channels(self, name: str) -> None:
        """Close the channels of the logins that a node had before a reload of the inventory.

        This does nothing while the node has attempts, because jobs may end with their session.
        """
        if name not in self._replaced_logins:
            return
        if any(login.name == name for login in self._last_logins.values()):
            return
        current_login = login_key(self.find_login(name))
        unused_logins = self._replaced_logins.pop(name) - {current_login}
        await _close_channels([self._channels[login] for login in unused_logins if login in self._channels])

    # Nodes, logins and channels

    def find_login(self, name: str) -> Node:
        """Return a node with its job login. Raises SshError."""
        return self._get_node(name).for_jobs()

    def open_runner(self, name: str) -> AbstractAsyncContextManager[RunnerClient]:
        """Return a context that yields the runner of a node's job login. Raises SshError."""
        return self._get_channel(self.find_login(name)).runner()

    async def connect(self, node: Node) -> Connection:
        """Return the connection of a login. Raises SshError, and UsageError in read-only mode."""
        pool = await self._open_pool_for_changes()
        return await connect(pool, node)

    async def _install_runner(self, login: Node) -> None:
        """Make sure that a login has the runner, so that commands can call it. Opening the channel installs it."""
        async with self._get_channel(login).runner():
            pass

    def _get_node(self, name: str) -> Node:
        """Return a node that is or was in the inventory. Raises ConnectError if this engine has never seen it."""
        if self._inventory is not self._nodes.nodes:
            self._adopt_inventory()
        if name not in self._known_nodes:
            shown_name = name or "the node"
            raise ConnectError(f"{shown_name} is no longer in the inventory")
        return self._known_nodes[name]

    def _adopt_inventory(self) -> None:
        """Take over a new or reloaded inventory, and remember the logins that it replaces."""
        self._inventory = self._nodes.nodes
        for node in self._inventory.values():
            old_node = self._known_nodes.get(node.name)
            if old_node and old_node != node:
                replaced_logins = self._replaced_logins.setdefault(node.name, set())
                replaced_logins.add(login_key(old_node.for_jobs()))
        self._known_nodes.update(self._inventory)
        if self._queue:
            # Store the job logins in a file. If they change, a later dispatcher can still find their attempts.
            self._logins.remember(self._inventory.values())

    async def _find_attempt_login(self, node: Node, key: AttemptKey) -> Node:
        """Return the login on this node that has the attempt. Raises SshError."""
        last_login = self._last_logins.get(key)
        if last_login is not None and last_login.address != node.address:
            # The node's new address may be another machine. So keep the old one while that stays connected.
            is_connected = self._get_channel(last_login).greeting is not None
            if is_connected:
                return last_login
        login = await self._logins.find(node, key)
        self._last_logins[key] = login
        return login

    async def _ask_logins(
        self,
        name: str,
        keys: Sequence[AttemptKey],
        ask: Callable[[RunnerClient, Sequence[AttemptKey]], Awaitable[None]],
    ) -> None:
        """Call `ask` for the node's job login, and for each other login that has some of the attempts.

        It gets that login's runner and its share of `keys`. Logins that do not answer are skipped.
        """
        keys_by_channel: dict[RunnerChannel, list[AttemptKey]] = {}
        with contextlib.suppress(SshError):
            node = self._get_node(name)
            keys_by_channel[self._get_channel(node.for_jobs())] = []
            # A failed search for a login ends this loop. So begin with the attempts that need no search, because this
            # engine has started them.
            for key in sorted(keys, key=lambda key: key not in self._logins.started):
                login = await self._find_attempt_login(node, key)
                keys_by_channel.setdefault(self._get_channel(login), []).append(key)

        for channel, own_keys in keys_by_channel.items():
            with contextlib.suppress(SshError):
                async with channel.runner() as runner:
                    await ask(runner, own_keys)

    def _find_current_channel(self, name: str) -> RunnerChannel | None:
        """Return the channel of a node's job login, or None if nothing has used it yet."""
        node = self._nodes.nodes.get(name) or self._known_nodes.get(name)
        if node is None:
            return None
        return self._channels.get(login_key(node.for_jobs()))

    def _get_channel(self, login: Node) -> RunnerChannel:
        """Return the channel of a login, and create it if there is none. It connects when it is first used."""
        key = login_key(login)
        if key not in self._channels:
            self._channels[key] = RunnerChannel(
                login, self._queue, self._open_pool_for_changes, self._reports, self.controller
            )
        return self._channels[key]

    def _list_channel_keys(self, name: str) -> list[_LoginKey]:
        """Return the keys in `_channels` of all logins on one node."""
        return [key for key in self._channels if key[0] == name]

    async def _open_pool_for_changes(self) -> Pool:
        """Return the pool for everything that calls the runner. Raises UsageError in read-only mode."""
        self._nodes.settings.guard.allow_changes()
        return await self._open_pool()

    async def _open_pool(self) -> Pool:
        """Return the pool of connections. From the first call on, it stays open until `close`."""
        async with self._pool_lock:
            if self._pool is None:
                self._pool = await self._stack.enter_async_context(self._nodes.hold_connections())
            return self._pool

    def _open_stage(self) -> Stage:
        """Return the object that does the staging. It is created on first use."""
        if self._stage is None:
            # `ask` is not part of `NodeSource`, so only some sources have it.
            self._stage = Stage(self._nodes.settings.ssh, ask=getattr(self._nodes, "ask", None))
        return self._stage


def _is_sandboxed(request: StartRequest) -> bool:
    return request.level != SandboxLevel.PLAIN


def _build_launcher(request: StartRequest) -> str:
    launcher = sandbox.build_launcher(request, request.level)
    # Only rank 0 saves checkpoints. The runner finds their patterns in this shell variable.
    if request.spec.checkpoints and not request.key.rank:
        globs = quote(format_globs(request.spec.checkpoints))
        launcher += f"checkpoints={globs}\n"
    return launcher


def _add_mounts(request: StartRequest, staged: StagedProject) -> StartRequest:
    """Return the request with the mounts that its staged project needs in the sandbox."""
    spec = request.spec
    mounts = (*spec.sandbox.mounts, *staged.mounts)
    spec = replace(spec, sandbox=replace(spec.sandbox, mounts=mounts))
    return replace(request, spec=spec)


def _is_abandoned(stdin_path: str) -> bool:
    """Whether a streamed input is incomplete, and its `gridtui run` has ended, which locks the part that it has."""
    try:
        with open(f"{stdin_path}.part", "rb") as part:
            fcntl.flock(part, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    return not os.path.exists(stdin_path)  # it may have been completed just now


def _run_in_subshell(script: str) -> str:
    """Return a step of an input script that runs `script` in a subshell, and ends the whole script if it fails."""
    return f"({script}\n) || exit\n"


def _build_last_steps(request: StartRequest, has_workspace: bool) -> str:
    """Return the end of an input script, which runs when all files are in place. It calls functions of the runner."""
    spec = request.spec
    steps = ""
    if request.key.rank:
        # Only rank 0 returns the checkpoint. So on the other ranks, the files that are there now must not count as
        # results. Both steps below record these files as the state before the job.
        if not has_workspace:
            steps += "list_work >sent\n"
        elif spec.checkpoints:
            steps += "accept_workspace || exit\n"
    if spec.project and not has_workspace and request.level is SandboxLevel.PLAIN:
        # Without a sandbox, the job may write to `..`, which must not be the attempt's directory. So move the working
        # directory down: for the project /home/ann/p, from `work` to `root/home/ann/p`.
        steps += f"nest_work {quote(spec.project)} || exit\n"
    return steps


def _summarise_errors(errors: Sequence[str]) -> str:
    """Return the first three errors of a transfer as one line."""
    return "; ".join(errors[:3])


async def _close_channels(channels: Sequence[RunnerChannel]) -> None:
    await asyncio.gather(*(channel.close() for channel in channels))


def _open_checkpoints(key: AttemptKey) -> CheckpointStore:
    """Return the store on this machine for the checkpoints of an attempt's job. All its ranks share it."""
    directory = JobLogStore(key.queue).checkpoints(key.of_rank(0))
    return CheckpointStore(directory)
