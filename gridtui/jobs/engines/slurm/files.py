"""Find, read and remove attempt directories.

A directory has the same path everywhere. With a shared file system the login node sees it; otherwise only the compute node does.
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

from ...._base.cancellation import time_limit
from ....errors import ConnectError, EngineError, OutputError, SshError
from ....model import Node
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
_SCAN = r"""
cd "$1" 2>/dev/null || exit 0
: ./* # listing a directory refreshes the NFS client's cache
while read -r key; do
    : "$key"/*
    read -r node <"$key/node" || continue
    read -r report <"$key/report" || report=
    printf '%s|%.255s|%s|%.1000s\n' "$key" "$node" "$(head -c 4096 "$key/log" | base64 -w 0)" "$report"
done 2>/dev/null
"""
_SCANNED = re.compile(
    rb"^([0-9a-f.-]+)\|([\w.-]*)\|((?:[A-Za-z0-9+/]{2}(?:[A-Za-z0-9+/][A-Za-z0-9+/=]|==))*)\|(.*)$", re.M
)
_REMOVE = """cd "$1" && xargs sh -c 'rm -rf "$@" 2>/dev/null || { chmod -R u+rwx "$@"; rm -rf "$@"; }' sh"""


@dataclass(frozen=True, slots=True)
class AttemptDirectory:
    host: str
    """A machine that sees the directory."""
    node: str
    """Slurm's name of the node that created it."""
    log: bytes
    """The first 4 kB."""
    report: bytes


class AttemptFiles:
    """Methods raise SshError or EngineError."""

    def __init__(self, nodes: NodeSource, login: LoginHost) -> None:
        self._nodes = nodes
        self._login = login
        self._hosts: dict[AttemptKey, str] = {}
        self._likely: dict[str, str] = {}
        """The host that last had the files of each compute node."""
        self.current_login = ""
        self.unreachable_since: dict[AttemptKey, float] = {}

    def is_reachable(self, name: str, user: str) -> bool:
        """Whether the inventory has a login for the node that can read this user's files."""
        return name in self._nodes.nodes and self._nodes.nodes[name].for_jobs().user in (None, user)

    def list_reachable(self, cluster: SlurmCluster) -> list[str]:
        return [
            name for name in map(cluster.names.to_inventory, cluster.nodes) if self.is_reachable(name, cluster.user)
        ]

    async def connect(self, host: str) -> Node:
        """Return the job login of an inventory node or a login host, without waiting for a long back-off."""
        node = (self._nodes.nodes.get(host) or await self._login.find()).for_jobs()
        try:
            async with time_limit(CONNECT_TIMEOUT):
                await self._login.connect(node)
        except TimeoutError:
            raise ConnectError(f"{host}: no answer within {CONNECT_TIMEOUT:g} s") from None
        return node

    async def run(self, host: str, script: str, *arguments: str, tasks: Sequence[SlurmTask] = ()) -> bytes:
        """Run a script that gets the keys of `tasks` as lines of input."""
        keys = "".join(f"{task.key}\n" for task in tasks).encode()
        done = await self._login.run(script, *arguments, input=keys, node=await self.connect(host))
        if done.exit_status:
            raise EngineError(f"{host}: {last_line(done.stderr) or 'cannot access the job directory'}")
        return done.stdout

    async def locate(
        self, tasks: Sequence[SlurmTask], others: Sequence[str] = ()
    ) -> tuple[dict[AttemptKey, AttemptDirectory], SshError | EngineError | None]:
        """Find the directories of tasks with the same array and node. Without an error, the remaining ones do not exist."""
        array = tasks[0].array
        node = tasks[0].node
        keys = {str(task.key).encode(): task.key for task in tasks}
        directories: dict[AttemptKey, AttemptDirectory] = {}
        errors: dict[str, SshError | EngineError] = {}

        async def scan(host: str) -> None:
            try:
                output = await self.run(host, _SCAN, array.root, tasks=tasks)
            except (SshError, EngineError) as error:
                errors[host] = error
                return
            for name, origin, log, report in _SCANNED.findall(output):
                # A requeued job leaves a directory without a report on its earlier node.
                key = keys.get(name)
                if key and (report or key not in directories or host == node):
                    directories[key] = AttemptDirectory(
                        host, parse_node_name(origin.decode()), base64.b64decode(log), report
                    )
                    self._hosts[key] = self._likely[node] = host

        def is_complete() -> bool:
            return sum(
                bool(directory.report) or node in (directory.host, directory.node) for directory in directories.values()
            ) == len(keys)

        own = node if self.is_reachable(node, array.user) else ""
        hosts = (self._likely.get(node), self.current_login, array.login, own, *others)
        first, *rest = dict.fromkeys(filter(None, hosts))
        pending = {asyncio.create_task(scan(first))}
        try:
            await asyncio.wait(pending, timeout=HEAD_START)
            if not is_complete():
                pending |= {asyncio.create_task(scan(host)) for host in rest}
            while pending and not is_complete():
                _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for other in pending:
                other.cancel()
            await asyncio.gather(*pending, return_exceptions=True)
        return directories, errors.get(own) if own else next(iter(errors.values()), None)

    @contextlib.asynccontextmanager
    async def _visit(self, task: SlurmTask) -> AsyncIterator[str]:
        """Yield a host that sees the directory; "" if there is none."""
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
        async with self._visit(task) as host:
            script = 'tail -c "+$2" "$1/log" 2>/dev/null | head -c "$3"'
            return await self.run(host, script, task.directory, str(offset + 1), str(limit)) if host else b""

    async def list_files(self, task: SlurmTask) -> UnfetchedFiles:
        counter = await asyncio.to_thread((Path(__file__).parents[2] / "runner" / "files.sh").read_text)
        async with self._visit(task) as host:
            # A killed wrapper leaves no report.
            script = f'{counter}\ncd "$1" 2>/dev/null || exit 0\nhead -c 4096 report || LC_ALL=C count_files'
            output = await self.run(host, script, task.directory) if host else b""
        return wrapper.parse_files(output) if output else UnfetchedFiles()

    async def fetch(self, task: SlurmTask, patterns: Sequence[str], into: Path, log: Path, limit: int) -> Sequence[str]:
        """Implement `Engine.fetch`."""
        async with self._visit(task) as host:
            if not host:
                if patterns and task.node:
                    raise EngineError(f"the files of job {task.key.id} are no longer on {task.node}")
                return ()
            node = await self.connect(host)
            part = log.with_name(f"{log.name}.part")
            try:
                with part.open("wb") as stream:
                    size = str(limit + LOG_MARGIN)
                    await self._login.transfer('head -c "$2" "$1/log"', task.directory, size, target=stream, node=node)
                part.replace(log)
                if not patterns:
                    return ()
                with tempfile.TemporaryFile(dir=log.parent) as archive:  # /tmp may be in memory
                    script = f'cd "$1/work" && {archives.build_pack_script(patterns)}'
                    await self._login.transfer(script, task.directory, target=archive, node=node)
                    return await asyncio.to_thread(archives.unpack_outputs, archive, patterns, into)
            except OSError as error:
                raise OutputError(f"cannot write {log}: {error.strerror}") from error

    async def remove(self, tasks: Sequence[SlurmTask]) -> None:
        """Remove the directories of tasks with the same array and node."""
        unknown = [task for task in tasks if task.key not in self._hosts]
        if unknown:
            directories, error = await self.locate(unknown)
            if error and len(directories) < len(unknown):
                raise error
        by_host: dict[str, list[SlurmTask]] = defaultdict(list)
        for task in tasks:
            by_host[self.drop(task.key)].append(task)
        for host in filter(None, by_host):
            await self.run(host, _REMOVE, tasks[0].array.root, tasks=by_host[host])

    def drop(self, key: AttemptKey) -> str:
        """Forget an attempt's host, and return it."""
        self.unreachable_since.pop(key, None)
        return self._hosts.pop(key, "")
