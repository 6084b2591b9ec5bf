"""Find, read and remove the directories of attempts.

An *attempt* is one run of a job, and a *task* is our record of its Slurm job. A directory has the same path everywhere.
With a shared file system the login node sees it; otherwise only the compute node does. A *host* is either of them, by
its name in the inventory. The shell functions that run there are in files.sh.

An *array* is what one call of sbatch has submitted, and its `root` is the directory that contains those of its
attempts. A task's `node` is where it has last run, or "". The *report* is a file that says how the job has ended.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import re
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO

from ...._base.scripts import read_stripped_script
from ....errors import ConnectError, EngineError, OutputError, SshError
from ....model import Node, clean
from ...model import AttemptKey, UnfetchedFiles
from .. import archives, wrapper
from ..login import LoginHost, last_line
from ..protocol import NodeSource
from .commands import SlurmCluster
from .journal import SlurmTask
from .replies import parse_node_name

CONNECT_TIMEOUT = 20.0
HEAD_START = 2.0
"""Seconds for the most likely host to answer before the others are asked."""
LOG_MARGIN = 4096
"""Bytes by which a log may exceed its limit, for the line that reports the truncation."""
_SCRIPT = Path(__file__).with_name("files.sh")
_SCANNED_LINE = re.compile(
    rb"[0-9a-f.-]+\|"  # the key
    rb"([\w.-]*)\|"  # the node
    rb"((?:[A-Za-z0-9+/]{2}(?:[A-Za-z0-9+/][A-Za-z0-9+/=]|==))*)\|"  # the log, in valid base64
    rb"(.*)"  # the report
)
"""A line that `scan_attempts` prints."""


@dataclass(frozen=True, slots=True)
class AttemptDirectory:
    """The directory of an attempt, as one host has seen it."""

    host: str
    """A machine that sees the directory."""
    node: str
    """Slurm's name of the node that created it."""
    log: bytes
    """The first 4 kB of the job's output."""
    report: bytes
    """The first line of the wrapper's report. It is empty if there is no report."""


class AttemptFiles:
    """Reaches the files of attempts, on whichever host has them. Methods raise SshError or EngineError."""

    def __init__(self, nodes: NodeSource, login: LoginHost) -> None:
        self._nodes = nodes
        self._login = login
        self._hosts: dict[AttemptKey, str] = {}
        """The host on which each attempt's directory was found."""
        self._likely_hosts: dict[str, str] = {}
        """The host that last had the files of each compute node."""
        self.current_login = ""
        """The name of the login host that is in use now."""
        self.unreachable_since: dict[AttemptKey, float] = {}
        """Since when the host of an attempt has not answered, by `time.monotonic`."""

    def is_reachable(self, name: str, user: str) -> bool:
        """Whether the inventory has a login for the node that can read this user's files."""
        node = self._nodes.nodes.get(name)
        # A login without a user name is left to SSH's default, so assume that it is the right one.
        return node is not None and node.for_jobs().user in (None, user)

    def list_reachable(self, cluster: SlurmCluster) -> list[str]:
        """Return the inventory's names of the cluster's nodes on which gridtui can read the files of jobs."""
        names = [cluster.names.to_inventory(name) for name in cluster.nodes]
        return [name for name in names if self.is_reachable(name, cluster.user)]

    async def connect(self, host: str) -> Node:
        """Connect to a host, and return it with the user that runs jobs.

        A name outside the inventory means the login host. Raises ConnectError after `CONNECT_TIMEOUT`, so that we do
        not wait through a long pause between two tries to connect.
        """
        node = self._nodes.nodes.get(host) or await self._login.find()
        job_login = node.for_jobs()
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT):
                await self._login.connect(job_login)
        except TimeoutError:
            raise ConnectError(f"{host}: no answer within {CONNECT_TIMEOUT:g} s") from None
        return job_login

    async def run(self, host: str, script: str, *arguments: str, tasks: Sequence[SlurmTask] = ()) -> bytes:
        """Run a script on a host, and return its output. It gets the keys of `tasks` as lines of input."""
        keys = "".join(f"{task.key}\n" for task in tasks).encode()
        job_login = await self.connect(host)
        result = await self._login.run(script, *arguments, input=keys, node=job_login)
        if result.exit_status:
            reason = last_line(result.stderr) or "cannot access the job directory"
            raise EngineError(f"{host}: {reason}")
        return result.stdout

    async def call(self, host: str, function: str, *arguments: str, tasks: Sequence[SlurmTask] = ()) -> bytes:
        """Like `run`, for a function of files.sh."""
        return await self.run(host, _build_call(function), *arguments, tasks=tasks)

    async def upload(self, host: str, source: IO[bytes], size: int, path: str) -> None:
        """Copy `source`, which has `size` bytes, to a path on a host, atomically."""
        job_login = await self.connect(host)
        await self._login.transfer(_build_call("receive_file"), path, str(size), source=source, node=job_login)

    async def locate(
        self, tasks: Sequence[SlurmTask], others: Sequence[str] = ()
    ) -> tuple[dict[AttemptKey, AttemptDirectory], SshError | EngineError | None]:
        """Find the directories of tasks with the same array and node. `others` are further hosts to ask.

        Returns the directories that were found, and the error of a host that may have the remaining ones. If there is
        no error, the remaining ones do not exist.
        """
        array = tasks[0].array
        node = tasks[0].node
        is_node_reachable = bool(node) and self.is_reachable(node, array.user)
        # The most likely host comes first. `array.login` is the login host from which the array was submitted.
        hosts = [self._likely_hosts.get(node, ""), self.current_login, array.login]
        if is_node_reachable:
            hosts.append(node)
        hosts += others
        distinct_hosts = [host for host in dict.fromkeys(hosts) if host]

        search = _DirectorySearch(tasks)
        await self._scan_hosts(distinct_hosts, search)

        if is_node_reachable:
            # The node itself certainly sees the directories, so only its error matters.
            return search.directories, search.errors.get(node)
        first_error = next(iter(search.errors.values()), None)
        return search.directories, first_error

    async def _scan_hosts(self, hosts: Sequence[str], search: _DirectorySearch) -> None:
        """Ask hosts until the search is complete, or all have answered. The first one gets a head start."""
        first_host, *other_hosts = hosts
        pending = {asyncio.create_task(self._scan(first_host, search))}
        try:
            await asyncio.wait(pending, timeout=HEAD_START)
            if not search.is_complete():
                pending |= {asyncio.create_task(self._scan(host, search)) for host in other_hosts}
            while pending and not search.is_complete():
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for scan in pending:
                scan.cancel()
            await asyncio.gather(*pending, return_exceptions=True)

    async def _scan(self, host: str, search: _DirectorySearch) -> None:
        """Ask one host for the directories, and add its answer or its error to the search.

        This also remembers the host for each directory that it has, so that later calls go there directly.
        """
        try:
            output = await self.call(host, "scan_attempts", search.root, tasks=search.tasks)
        except (SshError, EngineError) as error:
            search.errors[host] = error
            return

        for line in output.split(b"\n"):
            key = search.keys_by_text.get(line.partition(b"|")[0])
            if key is None:
                continue
            match = _SCANNED_LINE.fullmatch(line)
            if not match:  # the directory exists, so the job must not count as one that has never begun
                search.errors[host] = EngineError(f"unexpected reply from {host}: {clean(line, 100)}")
                continue
            node_text, log, report = match.groups()
            # If Slurm has started a job again, its earlier node has a stale directory, without a report.
            # Such a directory must not replace one that was found before.
            is_from_last_run = bool(report) or host == search.node
            if is_from_last_run or key not in search.directories:
                node = parse_node_name(node_text.decode())
                search.directories[key] = AttemptDirectory(host, node, base64.b64decode(log), report)
                self._hosts[key] = host
                self._likely_hosts[search.node] = host

    @contextlib.asynccontextmanager
    async def _visit(self, task: SlurmTask) -> AsyncIterator[str]:
        """Yield the name of a host that sees the task's directory, or "" if a search finds none.

        If SSH fails, in the search or in the caller's block, the host is forgotten and `unreachable_since` is set. A
        block that succeeds clears that time.
        """
        try:
            if task.key not in self._hosts and task.node:
                directories, error = await self.locate([task])
                if error and not directories:
                    raise error
            yield self._hosts.get(task.key, "")
        except SshError:
            self._hosts.pop(task.key, None)
            self.unreachable_since.setdefault(task.key, time.monotonic())
            raise
        self.unreachable_since.pop(task.key, None)

    async def read(self, task: SlurmTask, offset: int, limit: int) -> bytes:
        """Return at most `limit` bytes of a task's output, after `offset` bytes."""
        async with self._visit(task) as host:
            if not host:
                return b""
            # tail counts the bytes from 1.
            script = 'tail -c "+$2" "$1/log" 2>/dev/null | head -c "$3"'
            return await self.run(host, script, task.directory, str(offset + 1), str(limit))

    async def list_files(self, task: SlurmTask) -> UnfetchedFiles:
        """Return the files that a task's job has written. Its report lists them."""
        # `print_report` needs a function from the job runner's script, to list the files if there is no report.
        runner_functions = await asyncio.to_thread(read_stripped_script, wrapper.RUNNER_FILES_SCRIPT)
        script = runner_functions + _build_call("print_report")
        report = b""
        async with self._visit(task) as host:
            if host:
                report = await self.run(host, script, task.directory)
        return wrapper.parse_files(report) if report else UnfetchedFiles()

    async def fetch(self, task: SlurmTask, patterns: Sequence[str], into: Path, log: Path, limit: int) -> Sequence[str]:
        """Fetch a task's log to the file `log`, and its matching outputs to the directory `into`.

        Returns the names of the outputs. `limit` is the job's `output_limit`. Also raises OutputError.
        """
        async with self._visit(task) as host:
            if not host:
                if patterns and task.node:  # a task without a node has never run, so nothing is missing
                    raise EngineError(f"the files of job {task.key.id} are no longer on {task.node}")
                return ()
            job_login = await self.connect(host)
            try:
                await self._fetch_log(task, job_login, log, max_size=limit + LOG_MARGIN)
                if not patterns:
                    return ()
                with tempfile.TemporaryFile(dir=log.parent) as archive:  # /tmp may be in memory
                    script = 'cd "$1/work" || exit\n' + archives.build_pack_script(patterns)
                    await self._login.transfer(script, task.directory, target=archive, node=job_login)
                    return await asyncio.to_thread(archives.unpack_outputs, archive, patterns, into)
            except OSError as error:
                raise OutputError(f"cannot write {log}: {error.strerror}") from error

    async def _fetch_log(self, task: SlurmTask, job_login: Node, log: Path, max_size: int) -> None:
        """Write the first `max_size` bytes of a task's output to the file `log`, atomically."""
        part = log.with_name(f"{log.name}.part")
        with part.open("wb") as stream:
            script = 'head -c "$2" "$1/log"'
            await self._login.transfer(script, task.directory, str(max_size), target=stream, node=job_login)
        part.replace(log)

    async def remove(self, tasks: Sequence[SlurmTask]) -> None:
        """Remove the directories of tasks with the same array and node."""
        unlocated = [task for task in tasks if task.key not in self._hosts]
        if unlocated:
            directories, error = await self.locate(unlocated)
            if error and len(directories) < len(unlocated):
                raise error

        tasks_by_host: dict[str, list[SlurmTask]] = defaultdict(list)
        for task in tasks:
            host = self.drop(task.key)
            if host:
                tasks_by_host[host].append(task)
        for host, own_tasks in tasks_by_host.items():
            await self.call(host, "remove_attempts", tasks[0].array.root, tasks=own_tasks)

    def drop(self, key: AttemptKey) -> str:
        """Forget on which host an attempt's directory is. Returns that host, or "" if it was not known."""
        self.unreachable_since.pop(key, None)
        return self._hosts.pop(key, "")


class _DirectorySearch:
    """The state of one search for the directories of tasks with the same array and node."""

    def __init__(self, tasks: Sequence[SlurmTask]) -> None:
        self.tasks = tasks
        self.root = tasks[0].array.root
        self.node = tasks[0].node
        self.keys_by_text = {str(task.key).encode(): task.key for task in tasks}
        self.directories: dict[AttemptKey, AttemptDirectory] = {}
        self.errors: dict[str, SshError | EngineError] = {}
        """Why hosts could not be asked."""

    def is_complete(self) -> bool:
        """Whether each task has a directory that is from its last run, so that further hosts cannot add anything."""
        if len(self.directories) < len(self.keys_by_text):
            return False
        for directory in self.directories.values():
            # The directory of an earlier run is on another node, and has no report.
            is_from_last_node = self.node in (directory.host, directory.node)
            if not directory.report and not is_from_last_node:
                return False
        return True


def _build_call(function: str) -> str:
    """Return a script that passes its arguments to a function of files.sh."""
    return read_stripped_script(_SCRIPT) + f'{function} "$@"'
