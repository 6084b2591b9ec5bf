"""Run attempts in an HTCondor pool. All state is on the access point, so any dispatcher can take over."""

from __future__ import annotations

import asyncio
import contextlib
import math
import re
import secrets
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar

from ...._base.cancellation import time_limit
from ...._base.compat import renamed_engine_members
from ...._base.store import write
from ....errors import EngineError, InputError, OutputError, SshError, UsageError
from ....model import clean
from ....settings import state_folder
from ...model import AttemptKey, AttemptReport, Cause, EngineNode, Phase, Spec, StartRequest, UnfetchedFiles
from .. import archives
from ..login import LoginHost, NodeNames
from ..protocol import NodeSource
from ..wrapper import parse_files
from . import status
from .submit import pack_batch, read_script, to_host_name

MIN_INTERVAL, MAX_INTERVAL = 1.0, 15.0
"""Seconds between queries after a change, and when nothing changes."""
EXPLAIN_INTERVAL, MAX_EXPLAINED = 10.0, 5
"""Seconds between analyses of idle jobs, and clusters per analysis."""
NAMES_LIFETIME = 60.0
LOG_MARGIN = 4096
_INVALID, _REJECTED = 65, 66
"""Exit statuses of access.sh."""

_HAS_QUEUE = "command -v condor_submit && condor_config_val DAEMON_LIST | grep -qi schedd"
# Another access point would not know the attempts, and they would run twice.
_ONE_QUEUE = """[ "$(timeout 5 condor_status -schedd -af Name 2>/dev/null | wc -l)" -le 1 ] ||
{ echo the pool has several access points >&2; exit 1; }"""
_READING_REQUESTS = ("machines", "log", "result")
"""The functions of access.sh that write nothing."""
_DROP_ROOT = """[ "$(id -u)" = 0 ] || exec sh -c "$@"
user=$(condor_config_val GRIDTUI_ROOT_USER 2>/dev/null) ||
{ echo 'root cannot submit jobs; set gridtui_job_user, or jobs.htcondor.login to USER@HOST' >&2; exit 1; }
cd / && exec setpriv --reuid "$user" --regid "$(id -g "$user")" --init-groups --reset-env sh -c "$@" """


class _CondorRejectionError(EngineError):
    """HTCondor responded, and did not accept a request."""


@renamed_engine_members
class HtcondorEngine:
    """Implements `Engine`, `ClusterEngine` and `FileStoringEngine`."""

    name: ClassVar[str] = "htcondor"
    self_placing: ClassVar[bool] = True

    def __init__(self, nodes: NodeSource, queue: str = "") -> None:
        self._nodes = nodes
        self._queue = queue
        login = nodes.settings.jobs.htcondor.login
        test = "" if login else _HAS_QUEUE if shutil.which("condor_submit") else f"{_ONE_QUEUE}\n{_HAS_QUEUE}"
        self._login = LoginHost(nodes, self.name, login, "condor_submit", test)
        self._names: dict[str, str] = {}
        """The inventory's name of each machine that was seen."""
        self._obstacles: dict[str, str] = {}
        """Why clusters are idle, the least recently analysed first."""
        self._named_at = self._explained_at = -math.inf
        self._reports: dict[AttemptKey, AttemptReport] = {}
        self._last_error = ""
        self._pinned = False
        self._query_lock = asyncio.Lock()
        self._changed = asyncio.Event()

    async def inputs(self, spec: Spec) -> Mapping[str, int]:
        return {}

    def capabilities(self, node: str) -> None:
        return None

    def last_error(self, node: str) -> str:
        return self._last_error

    async def validate(self, order: StartRequest) -> None:
        order = replace(order, spec=replace(order.spec, inputs=()))
        batch = _name_batch()
        await self._ask("check", batch, input=pack_batch(batch, [order], self._nodes.settings.jobs, {}), queue="check")
        machines = await self._list_machines() if order.spec.idle else {}
        if machines and not any("gridtuiowneridle" in slots[0] for slots in machines.values()):
            raise UsageError(
                "this HTCondor pool has no policy for --idle", hint="omit it; the pool's own policy applies"
            )

    async def start(self, orders: Sequence[StartRequest]) -> Sequence[AttemptReport]:
        groups: dict[object, dict[AttemptKey, StartRequest]] = defaultdict(dict)
        for request in orders:
            groups[request.key.id.number, request.allowed, request.excluded][request.key] = request
        reports: dict[AttemptKey, AttemptReport] = {}
        try:
            await self._pin_login(replace=False)
            for group in groups.values():
                rejection = await self._submit(list(group.values()))
                if rejection:
                    cause, why = rejection
                    reports |= {key: AttemptReport(key, Phase.ENDED, cause=cause, why=clean(why, 300)) for key in group}
            # A rejection counts only for keys that HTCondor does not have: condor_submit can fail after its commit.
            reports |= await self._query()
        except (SshError, EngineError) as error:
            self._last_error = str(error)
            return ()
        return [reports[request.key] for request in orders if request.key in reports]

    async def _submit(self, requests: Sequence[StartRequest]) -> tuple[Cause, str] | None:
        """Submit one cluster, or return why that is not possible."""
        batch = _name_batch()
        settings = self._nodes.settings.jobs
        await self._update_names()
        try:
            files = await asyncio.to_thread(pack_batch, batch, requests, settings, dict(self._names))
            if requests[0].spec.inputs:
                with tempfile.TemporaryFile() as stream:
                    await asyncio.to_thread(archives.pack_inputs, requests[0].spec, stream)
                    upload = _build_request(self._queue, "upload", batch, str(stream.tell()))
                    stream.seek(0)
                    await self._login.transfer(*upload, source=stream)
            await self._ask("submit", batch, input=files, timeout=450)
        except InputError as error:
            return Cause.EXIT, str(error)
        except UsageError as error:
            return Cause.INVALID, str(error)
        except EngineError as error:
            # The pool's SUBMIT_REQUIREMENTS fail the commit with a second message. Limits such as MAX_JOBS_PER_OWNER fail earlier.
            permanent = re.search(r"Failed to commit job submission into the queue\. \S", str(error))
            return Cause.INVALID if permanent else Cause.REFUSED, str(error)
        except OSError as error:
            return Cause.REFUSED, f"cannot pack the inputs: {error.strerror}"
        return None

    async def poll(self, node: str, keys: Sequence[AttemptKey]) -> Sequence[AttemptReport]:
        try:
            await self._pin_login(replace=not keys)
            reports = await self._query()
        except (SshError, EngineError) as error:
            self._last_error = str(error)
            return ()
        return [*reports.values(), *(AttemptReport(key, Phase.UNKNOWN) for key in keys if key not in reports)]

    async def _pin_login(self, *, replace: bool) -> None:
        """Refuse another user or access point while attempts exist: they would seem lost there, and run again."""
        if self._pinned or not self._queue:
            return
        path = state_folder() / "htcondor" / self._queue
        login = clean((await self._ask("identify")).strip(), 200)

        def compare() -> None:
            if replace or not path.exists():
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write(path, login)
            elif (pinned := path.read_text("utf-8")) != login:
                hint = f"switch back until they end, or delete {path}"
                raise EngineError(f"earlier HTCondor jobs belong to {pinned}, not {login}", hint=hint)

        await asyncio.to_thread(compare)
        self._pinned = True

    async def changes(self) -> AsyncIterator[AttemptReport]:
        sent: Mapping[AttemptKey, AttemptReport] = {}
        interval = MIN_INTERVAL
        while True:
            try:
                async with time_limit(interval):
                    await self._changed.wait()
            except TimeoutError:
                interval = min(interval * 1.3, MAX_INTERVAL)
                if any(report.phase not in (Phase.ENDED, Phase.LOST) for report in self._reports.values()):
                    await self.poll("", ())
                continue
            self._changed.clear()
            before = sent
            sent = self._reports
            interval = MIN_INTERVAL
            for key, report in sent.items():
                if before.get(key) != report:
                    yield report

    async def _query(self) -> dict[AttemptKey, AttemptReport]:
        async with self._query_lock:
            await self._update_names()
            reply = await self._ask("status", status.JOB_ATTRIBUTES)
            reports = await asyncio.to_thread(status.parse_status, reply, lambda name: self._names.get(name, name))
            reports |= await self._explain([report for report in reports.values() if report.awaits_match])
            if reports != self._reports:
                self._changed.set()
            self._reports = reports
            self._last_error = ""
            return reports

    async def _explain(self, idle: Sequence[AttemptReport]) -> dict[AttemptKey, AttemptReport]:
        """Add reasons to idle jobs, analysing one job per cluster."""
        ids = {_cluster_of(report): report.engine_id for report in idle}
        known = self._obstacles = {cluster: text for cluster, text in self._obstacles.items() if cluster in ids}
        # An analysis reads every machine's ad, so large pools get fewer.
        interval = (EXPLAIN_INTERVAL if len(known) == len(ids) else MIN_INTERVAL) + len(self._names) / 10
        if ids and time.monotonic() - self._explained_at > interval:
            self._explained_at = time.monotonic()
            due = [*(ids.keys() - known.keys()), *known][:MAX_EXPLAINED]
            try:
                obstacles = status.parse_obstacles(
                    await self._ask("explain", status.OBSTACLE, *(ids[due_key] for due_key in due))
                )
            except EngineError as error:
                obstacles = dict.fromkeys(due, str(error))
            for cluster in due:
                known.pop(cluster, None)
                known[cluster] = obstacles.get(cluster, "")
        return {
            report.key: replace(report, why=f"{report.why}: {text}")
            for report in idle
            if (text := known.get(_cluster_of(report)))
        }

    async def terminate(self, node: str, keys: Sequence[AttemptKey], *, grace: float) -> None:
        """The grace period was fixed at submission."""
        await self._control("cancel", keys)

    async def freeze(self, node: str, keys: Sequence[AttemptKey], frozen: bool) -> None:
        await self._control("hold" if frozen else "release", keys)

    async def keep(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._control("keep", keys)

    async def remove(self, node: str, keys: Sequence[AttemptKey]) -> None:
        await self._control("forget", keys)

    async def _control(self, verb: str, keys: Sequence[AttemptKey]) -> None:
        try:
            if keys:
                await self._ask(verb, input="\n".join(map(str, keys)).encode(), queue=keys[0].queue)
        except _CondorRejectionError:
            raise
        except (SshError, EngineError):
            return  # the dispatcher repeats a request that had no effect
        if verb not in ("keep", "forget"):
            self._changed.set()

    async def read(self, node: str, key: AttemptKey, offset: int, limit: int) -> bytes:
        return await self._ask("log", str(key), str(offset), str(limit), queue=key.queue)

    async def files(self, node: str, key: AttemptKey) -> UnfetchedFiles:
        return parse_files(await self._ask("result", str(key), queue=key.queue))

    async def fetch(
        self, node: str, key: AttemptKey, patterns: Sequence[str], into: Path, log: Path, limit: int
    ) -> Sequence[str]:
        part = log.with_name(f"{log.name}.part")
        try:
            with part.open("wb") as stream:
                request = _build_request(key.queue, "log", str(key), "0", str(limit + LOG_MARGIN))
                await self._login.transfer(*request, target=stream)
            if part.stat().st_size or not log.exists():  # noqa: ASYNC240 - a forgotten attempt's log exists only locally
                part.replace(log)
            if not patterns:
                return ()
            with tempfile.TemporaryFile(dir=log.parent) as archive:
                request = _build_request(key.queue, "outputs", str(key), archives.build_pack_script(patterns))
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
        await self._list_machines()
        machine = to_host_name(next((theirs for theirs, ours in self._names.items() if ours == node), node))
        # HTCondor forgets a drain when the node restarts, so this user's jobs remember it too.
        await self._ask("exclude", machine, machine if drained else "")
        arguments = machine, str(drained).lower(), clean(reason, 200) or "gridtui"
        done = await self._login.run(read_script("drain.sh"), *arguments, node=await self._login.find())
        if done.exit_status:
            raise EngineError(f"cannot {'drain' if drained else 'undrain'} {node}: {summarise_error(done.stderr)}")

    async def _list_machines(self) -> dict[str, list[status.ClassAd]]:
        reply = await self._ask("machines", "-json", "-attributes", status.SLOT_ATTRIBUTES)
        machines = await asyncio.to_thread(status.group_slots, reply)
        names = NodeNames(self._nodes.nodes, {name: status.find_addresses(ads[0]) for name, ads in machines.items()})
        self._names |= {machine: names.to_inventory(machine) for machine in machines}
        return machines

    async def _update_names(self) -> None:
        if time.monotonic() - self._named_at > NAMES_LIFETIME:
            await self._login.find()
            with contextlib.suppress(EngineError):  # the queue works without the collector
                await self._list_machines()
            self._named_at = time.monotonic()

    async def _ask(self, *words: str, input: bytes = b"", queue: str = "", timeout: float = 100) -> bytes:
        """Call a function of access.sh. Raises SshError, EngineError, or UsageError for an invalid submit file."""
        if words[0] not in _READING_REQUESTS:
            self._nodes.settings.guard.allow_changes()
        done = await self._login.run(*_build_request(queue or self._queue, *words), input=input, timeout=timeout)
        if done.exit_status == 0:
            return done.stdout
        kind = {_INVALID: UsageError, _REJECTED: _CondorRejectionError}.get(done.exit_status or 1, EngineError)
        raise kind(f"htcondor: {summarise_error(done.stderr)}")

    async def close(self) -> None:
        await self._login.close()


def summarise_error(text: bytes) -> str:
    """Join the lines of an HTCondor tool's message, without progress and general advice."""
    noise = (
        rb"(?s)Extra Info:.*|Dry-Run job\(s\)\.*|\d+ job\(s\) dry-run[^\n]*|ERROR:|Error:|WARNING:|<[^ <>]*sock=[^ >]*>"
    )
    return clean(b" ".join(re.sub(noise, b"", text[:10_000]).split()), 300) or "no response"


def _build_request(queue: str, *words: str) -> tuple[str, ...]:
    return _DROP_ROOT, read_script("access.sh"), "access", queue, *words


def _name_batch() -> str:
    return f"batch.{secrets.token_hex(8)}"


def _cluster_of(report: AttemptReport) -> str:
    return report.engine_id.partition(".")[0]
