"""Run attempts in an HTCondor pool. See `protocol.py` for the meaning of the engine's methods.

An *attempt* is one run of a gridtui job. The *access point* is the machine with HTCondor's queue. All state is there,
so any dispatcher can take over. Requests to it are functions of access.sh. A *machine* is a node under HTCondor's name
for it. A *cluster* is what one call of condor_submit has submitted. HTCondor calls a waiting job *idle*.

A report's `cause` says why an attempt has ended. EXIT is a failure of the job itself, INVALID means that the job can
never run, and REFUSED that it cannot be taken now.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import secrets
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

from ...._base.compat import renamed_engine_members
from ...._base.scripts import read_stripped_script
from ...._base.store import write
from ....errors import EngineError, InputError, OutputError, SshError, UsageError
from ....model import clean
from ....settings import state_folder
from ...model import AttemptKey, AttemptReport, Cause, EngineNode, Phase, Spec, StartRequest, UnfetchedFiles
from .. import archives
from ..login import LoginHost, NodeNames
from ..protocol import NodeSource
from ..wrapper import group_requests, parse_files
from . import status
from .submit import pack_batch, to_host_name

MIN_INTERVAL = 1.0
"""Seconds between queries after a change."""
MAX_INTERVAL = 15.0
"""Seconds between queries when nothing changes."""
EXPLAIN_INTERVAL = 10.0
"""Seconds between analyses of why jobs are idle."""
MAX_EXPLAINED = 5
"""The most clusters in one analysis."""
NAMES_LIFETIME = 60.0
"""Seconds before the names of the machines are read again."""
LOG_MARGIN = 4096
"""Bytes by which a log may exceed its limit, for the line that reports the truncation."""

_EXIT_INVALID = 65
"""The exit status of access.sh for an invalid submit file."""
_EXIT_REJECTED = 66
"""The exit status of access.sh if HTCondor has not accepted a request."""
_READING_REQUESTS = ("list_machines", "read_log", "read_result")
"""The functions of access.sh that write nothing."""
_PERMANENT_REJECTION = re.compile(r"Failed to commit job submission into the queue\. \S")
"""The message if a job violates the pool's SUBMIT_REQUIREMENTS: the commit fails, and a second sentence says why.

Temporary limits such as MAX_JOBS_PER_OWNER fail before the commit.
"""
_NOISE = re.compile(
    rb"(?s)Extra Info:.*"  # general advice, up to the end
    rb"|Dry-Run job\(s\)\.*|\d+ job\(s\) dry-run[^\n]*"  # progress
    rb"|ERROR:|Error:|WARNING:"
    rb"|<[^ <>]*sock=[^ >]*>"  # the address of a daemon
)
"""The parts of an HTCondor tool's message that do not help the user."""


class _CondorRejectionError(EngineError):
    """HTCondor responded, and did not accept a request."""


@renamed_engine_members
class HtcondorEngine:
    """Runs attempts as HTCondor jobs. It implements `Engine`, `ClusterEngine` and `FileStoringEngine`."""

    name: ClassVar[str] = "htcondor"
    self_placing: ClassVar[bool] = True

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        self._nodes = nodes
        self._queue = queue
        login = nodes.settings.jobs.htcondor.login
        # If the settings name the access point, the default test is enough: the machine must have condor_submit.
        test = "" if login else _build_queue_test()
        self._login = LoginHost(nodes, engine=self.name, names=login, program="condor_submit", test=test)
        """Finds the access point, and runs scripts on it."""
        self._is_login_pinned = False

        self._names: dict[str, str] = {}
        """The inventory's name of each machine that was seen."""
        self._named_at = -math.inf
        """When those names were last read, by `time.monotonic`."""
        self._obstacles: dict[str, str] = {}
        """Why clusters are idle, the least recently analysed first."""
        self._explained_at = -math.inf
        """When the last analysis began, by `time.monotonic`."""

        self._reports: dict[AttemptKey, AttemptReport] = {}
        """The result of the last query."""
        self._last_error = ""
        self._query_lock = asyncio.Lock()
        self._changed = asyncio.Event()

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {}

    def capabilities(self, node: str) -> None:
        return None

    def last_error(self, node: str) -> str:
        return self._last_error

    async def validate(self, order: StartRequest) -> None:
        """Raise UsageError if condor_submit rejects the job in a dry run, or if the pool cannot honour `--idle`."""
        # The dry run would look for the inputs, which are not there.
        order = replace(order, spec=replace(order.spec, inputs=()))
        batch = _name_batch()
        files = pack_batch(batch, [order], self._nodes.settings.jobs, names={})
        await self._ask("check_batch", batch, input=files, queue="check")  # a directory apart from the real queues
        if not order.spec.idle:
            return

        machines = await self._list_machines()
        # `--idle` runs a job only while the node's owner is away. The policy for that, which gridtui's playbook
        # installs, gives each slot this attribute.
        has_policy = any("gridtuiowneridle" in slots[0] for slots in machines.values())
        if machines and not has_policy:
            raise UsageError(
                "this HTCondor pool has no policy for --idle", hint="omit it; the pool's own policy applies"
            )

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        """Submit attempts, and return their first reports. Return nothing if the access point does not answer."""
        reports: dict[AttemptKey, AttemptReport] = {}
        try:
            await self._pin_login(may_change=False)  # raises if earlier jobs went to another user or access point
            for group in group_requests(orders):
                requests_by_key = {request.key: request for request in group}  # a key may come twice
                rejection = await self._submit(list(requests_by_key.values()))
                if not rejection:
                    continue
                cause, why = rejection
                for key in requests_by_key:
                    reports[key] = AttemptReport(key, Phase.ENDED, cause=cause, why=clean(why, 300))
            # A rejection counts only for keys that HTCondor does not have: condor_submit can fail after its commit.
            reports |= await self._query()
        except (SshError, EngineError) as error:
            self._last_error = str(error)
            return ()
        return [reports[request.key] for request in orders if request.key in reports]

    async def _submit(self, requests: Sequence[StartRequest]) -> tuple[Cause, str] | None:
        """Submit requests as one cluster. Return None if that has worked, and otherwise the cause and the reason."""
        batch = _name_batch()
        settings = self._nodes.settings.jobs
        await self._update_names()
        try:
            files = await asyncio.to_thread(pack_batch, batch, requests, settings, dict(self._names))
            if requests[0].spec.inputs:
                await self._upload_inputs(requests[0].spec, batch)
            await self._ask("submit_batch", batch, input=files, timeout=450)
        except InputError as error:
            return Cause.EXIT, str(error)
        except UsageError as error:
            return Cause.INVALID, str(error)
        except EngineError as error:
            cause = Cause.INVALID if _PERMANENT_REJECTION.search(str(error)) else Cause.REFUSED
            return cause, str(error)
        except OSError as error:
            return Cause.REFUSED, f"cannot pack the inputs: {error.strerror}"
        return None

    async def _upload_inputs(self, spec: Spec, batch: str) -> None:
        """Send a job's inputs to the directory `batch` on the access point."""
        with tempfile.TemporaryFile() as archive:
            await asyncio.to_thread(archives.pack_inputs, spec, archive)
            size = archive.tell()
            archive.seek(0)
            request = _build_request(self._queue, "receive_inputs", batch, str(size))
            await self._login.transfer(*request, source=archive)

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        """Report all attempts of the queue, and UNKNOWN for missing `keys`. Return nothing without an answer."""
        try:
            # While the caller has attempts, they must be looked for with the same user and access point as before.
            await self._pin_login(may_change=not keys)
            reports = await self._query()
        except (SshError, EngineError) as error:
            self._last_error = str(error)
            return ()
        unknown = [AttemptReport(key, Phase.UNKNOWN) for key in keys if key not in reports]
        return [*reports.values(), *unknown]

    async def _pin_login(self, *, may_change: bool) -> None:
        """Record the user and the access point of this queue in a local file, once.

        If the file has another user or access point, this raises EngineError, because the existing attempts would
        seem lost, and run again.
        With `may_change`, the caller knows that there are no attempts, so the file is overwritten.
        """
        if self._is_login_pinned or not self._queue:
            return
        path = state_folder() / "htcondor" / self._queue
        reply = await self._ask("print_login")
        login = clean(reply.strip(), 200)
        await asyncio.to_thread(_record_login, path, login, may_change)
        self._is_login_pinned = True

    async def changes(self) -> AsyncIterator[AttemptReport]:
        """Yield each report that has changed. This polls while attempts are active, less often if nothing changes."""
        sent: Mapping[AttemptKey, AttemptReport] = {}
        interval = MIN_INTERVAL
        while True:
            try:
                async with asyncio.timeout(interval):
                    await self._changed.wait()
            except TimeoutError:
                interval = min(interval * 1.3, MAX_INTERVAL)
                if any(report.phase not in (Phase.ENDED, Phase.LOST) for report in self._reports.values()):
                    await self.poll(node="", keys=())  # this sets `_changed` if it finds news
                continue

            self._changed.clear()
            interval = MIN_INTERVAL
            sent_before = sent
            sent = self._reports
            for key, report in sent.items():
                if sent_before.get(key) != report:
                    yield report

    async def _query(self) -> dict[AttemptKey, AttemptReport]:
        """Ask the access point about all attempts of the queue. If anything has changed, wake up `changes`."""
        async with self._query_lock:
            await self._update_names()
            reply = await self._ask("print_status", status.JOB_ATTRIBUTES)
            reports = await asyncio.to_thread(status.parse_status, reply, self._to_node)
            idle_reports = [report for report in reports.values() if report.awaits_match]
            reports |= await self._explain(idle_reports)
            if reports != self._reports:
                self._changed.set()
            self._reports = reports
            self._last_error = ""
            return reports

    async def _explain(self, idle: Sequence[AttemptReport]) -> dict[AttemptKey, AttemptReport]:
        """Return those reports of idle jobs for which we know why they wait, with that reason added.

        This also forgets the reasons of clusters that no longer wait, and asks for new ones if that is due.
        """
        # The jobs of a cluster are alike, so one of them stands for all.
        job_ids = {_get_cluster(report): report.engine_id for report in idle}
        self._obstacles = {cluster: text for cluster, text in self._obstacles.items() if cluster in job_ids}
        if job_ids and self._is_analysis_due(len(job_ids)):
            await self._analyse(job_ids)

        explained = {}
        for report in idle:
            obstacle = self._obstacles.get(_get_cluster(report))
            if obstacle:
                explained[report.key] = replace(report, why=f"{report.why}: {obstacle}")
        return explained

    def _is_analysis_due(self, idle_clusters: int) -> bool:
        """Whether the last analysis is old enough. The pause is shorter while some idle clusters have had none."""
        are_all_analysed = len(self._obstacles) == idle_clusters
        interval = EXPLAIN_INTERVAL if are_all_analysed else MIN_INTERVAL
        # An analysis reads the attributes of every machine, so wait one more second for every ten machines.
        interval += len(self._names) / 10
        return time.monotonic() - self._explained_at > interval

    async def _analyse(self, job_ids: Mapping[str, str]) -> None:
        """Find out for a few clusters why they are idle, and store that. `job_ids` has one job of each idle cluster."""
        self._explained_at = time.monotonic()
        # Begin with the clusters that were never analysed, and go on with those whose analysis is the oldest.
        new_clusters = job_ids.keys() - self._obstacles.keys()
        clusters = [*new_clusters, *self._obstacles][:MAX_EXPLAINED]
        try:
            # `status.OBSTACLE` is the expression with which each machine says why it does not run the job.
            reply = await self._ask("explain_jobs", status.OBSTACLE, *(job_ids[cluster] for cluster in clusters))
            obstacles = status.parse_obstacles(reply)
        except EngineError as error:
            obstacles = dict.fromkeys(clusters, str(error))
        for cluster in clusters:
            self._obstacles.pop(cluster, None)  # so that it moves to the end
            self._obstacles[cluster] = obstacles.get(cluster, "")

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        """Cancel attempts. This ignores `grace`, because their grace period was fixed when they were submitted."""
        if await self._control("cancel_jobs", keys):
            self._changed.set()

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        function = "hold_jobs" if frozen else "release_jobs"
        if await self._control(function, keys):
            self._changed.set()

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._control("keep_jobs", keys)

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._control("forget_jobs", keys)

    async def _control(self, function: str, keys: Sequence[AttemptKey]) -> bool:
        """Call a function of access.sh that reads keys from its input. Return whether the call has succeeded.

        Raises EngineError if HTCondor rejects the request. After any other failure this only returns False, because the
        dispatcher repeats a request that had no effect.
        """
        if not keys:
            return True
        lines = "\n".join(str(key) for key in keys)
        try:
            await self._ask(function, input=lines.encode(), queue=keys[0].queue)
        except _CondorRejectionError:
            raise
        except SshError, EngineError:
            return False
        return True

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        return await self._ask("read_log", str(key), str(offset), str(limit), queue=key.queue)

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        return parse_files(await self._ask("read_result", str(key), queue=key.queue))

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        """Fetch the log to the file `log`, and the matching outputs to the directory `into`. Returns their names."""
        part = log.with_name(f"{log.name}.part")
        try:
            with part.open("wb") as stream:
                offset = 0
                max_size = limit + LOG_MARGIN
                request = _build_request(key.queue, "read_log", str(key), str(offset), str(max_size))
                await self._login.transfer(*request, target=stream)
            # A removed attempt's log exists only on this machine, so do not replace it with an empty one.
            if part.stat().st_size or not log.exists():  # noqa: ASYNC240 - quick local calls
                part.replace(log)
            if not patterns:
                return ()

            with tempfile.TemporaryFile(dir=log.parent) as archive:
                request = _build_request(key.queue, "pack_outputs", str(key), archives.build_pack_script(patterns))
                await self._login.transfer(*request, target=archive)
                return await asyncio.to_thread(archives.unpack_outputs, archive, patterns, into)
        except OSError as error:
            raise OutputError(f"cannot write {log}: {error.strerror}") from error
        finally:
            part.unlink(missing_ok=True)

    async def list_nodes(self) -> Sequence[EngineNode]:
        machines = await self._list_machines()
        return [status.describe_machine(self._names[machine], slots) for machine, slots in machines.items()]

    async def drain(self, node: str, drained: bool, reason: str) -> None:
        """Close a node for new jobs, or open it again. Raises EngineError if HTCondor refuses."""
        await self._list_machines()  # updates the names
        machine = to_host_name(self._to_machine(node))

        # HTCondor forgets a drain when the node restarts, so this user's jobs also exclude the machine.
        # edit_exclusions takes its first argument out of the excluded machines, and then adds the second.
        newly_excluded = machine if drained else ""
        await self._ask("edit_exclusions", machine, newly_excluded)

        should_drain = "true" if drained else "false"
        reason = clean(reason, 200) or "gridtui"
        # Draining may need sudo. So we name the host explicitly: `run` then logs in as the inventory's user for that
        # host, and not as the user for jobs.
        access_point = await self._login.find()
        result = await self._login.run(_read_script("drain.sh"), machine, should_drain, reason, node=access_point)
        if result.exit_status:
            verb = "drain" if drained else "undrain"
            raise EngineError(f"cannot {verb} {node}: " + summarise_error(result.stderr))

    def _to_node(self, machine: str) -> str:
        """Return the inventory's name for a machine. An unknown name stays as it is."""
        return self._names.get(machine, machine)

    def _to_machine(self, node: str) -> str:
        """Return HTCondor's name for a node of the inventory. An unknown name stays as it is."""
        for machine, inventory_name in self._names.items():
            if inventory_name == node:
                return machine
        return node

    async def _list_machines(self) -> dict[str, list[status.ClassAd]]:
        """Return the slots of each machine in the pool, and learn the inventory's names for the machines."""
        reply = await self._ask("list_machines", "-json", "-attributes", status.SLOT_ATTRIBUTES)
        machines = await asyncio.to_thread(status.group_slots, reply)
        addresses = {machine: status.find_addresses(slots[0]) for machine, slots in machines.items()}
        names = NodeNames(self._nodes.nodes, addresses)
        self._names |= {machine: names.to_inventory(machine) for machine in machines}
        return machines

    async def _update_names(self) -> None:
        """Read the names of the machines again, if they are old. Raises EngineError if there is no access point."""
        if time.monotonic() - self._named_at > NAMES_LIFETIME:
            await self._login.find()
            with contextlib.suppress(EngineError):  # the queue works without the collector, which knows the machines
                await self._list_machines()
            self._named_at = time.monotonic()

    async def _ask(
        self, function: str, *arguments: str, input: bytes = b"", queue: str = "", timeout: float = 100
    ) -> bytes:
        """Call a function of access.sh for `queue`, or else for this engine's queue, and return its output.

        Raises SshError, EngineError, or UsageError for an invalid submit file.
        """
        if function not in _READING_REQUESTS:
            self._nodes.settings.guard.allow_changes()  # raises UsageError in read-only mode
        request = _build_request(queue or self._queue, function, *arguments)
        result = await self._login.run(*request, input=input, timeout=timeout)
        if result.exit_status == 0:
            return result.stdout

        message = "htcondor: " + summarise_error(result.stderr)
        if result.exit_status == _EXIT_INVALID:
            raise UsageError(message)
        if result.exit_status == _EXIT_REJECTED:
            raise _CondorRejectionError(message)
        raise EngineError(message)

    async def close(self) -> None:
        await self._login.close()


def summarise_error(text: bytes) -> str:
    """Return an HTCondor tool's message as one line, without progress and general advice."""
    words = _NOISE.sub(b"", text[:10_000]).split()
    return clean(b" ".join(words), 300) or "no response"


def _read_script(name: str) -> str:
    """Return a script that is in this module's directory."""
    return read_stripped_script(Path(__file__).with_name(name))


def _build_queue_test() -> str:
    """Return the script that tests whether a machine can be the access point, if the settings name none."""
    # Every search must find the same access point. If this machine has HTCondor, it is always tried first.
    # Otherwise, the result is certain only if the pool has a single queue.
    function = "has_queue" if shutil.which("condor_submit") else "has_only_queue"
    return _read_script("find_queue.sh") + function


def _build_request(queue: str, function: str, *arguments: str) -> tuple[str, ...]:
    """Return a script and its arguments that call a function of access.sh, as a user who may submit jobs."""
    # drop_root.sh runs the script in its first argument.
    script_name = "access"  # it becomes `$0`
    return _read_script("drop_root.sh"), _read_script("access.sh"), script_name, queue, function, *arguments


def _record_login(path: Path, login: str, may_change: bool) -> None:
    """Write `login` (the user and the access point) to a file, if that is missing or `may_change` is true.

    Otherwise, only compare the two, and raise EngineError if they differ.
    """
    if may_change or not path.exists():
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write(path, login)
        return
    recorded_login = path.read_text("utf-8")
    if recorded_login != login:
        raise EngineError(
            f"earlier HTCondor jobs belong to {recorded_login}, not {login}",
            hint=f"switch back until they end, or delete {path}",
        )


def _name_batch() -> str:
    """Return a new name for the directory with the files for one call of condor_submit."""
    return "batch." + secrets.token_hex(8)


def _get_cluster(report: AttemptReport) -> str:
    """Return the cluster of an attempt's job: `41` for the job `41.2`."""
    cluster, _, _ = report.engine_id.partition(".")
    return cluster
