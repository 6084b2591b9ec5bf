"""Questions to nodes, which change nothing.

A node's posture is the result of a scan of its security settings. The setting `posture.sudo` also says whether other
queries may use sudo. `access.ask_sudo` is the prompt for the sudo password, or None if nobody can be asked.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import TYPE_CHECKING

from ..errors import SshError, StateError
from ..inventory.identity import find_origin
from ..model import NOTHING, Node, RoundTrips
from ..nodes.access import NodeAccess, SecretPrompt
from ..nodes.live import LiveState
from ..nodes.selector import NodeSelector

if TYPE_CHECKING:
    from ..monitor import Examination
    from ..monitor.attestation import Attestation
    from ..monitor.health import CheckReport, Range
    from ..monitor.posture import PostureReport
    from ..monitor.probes import Containers, Journal, Process
    from ..ops.logs import LogLine, LogNotice, LogQuery
    from ..playbooks import Catalogue
    from ..playbooks.artefacts import StoredRun
    from ..playbooks.uses import NodeUse
    from ..ssh import Pool


@dataclass(frozen=True, slots=True)
class NodePing:
    """The ping statistics of one node. `error` explains why no ping could be sent."""

    node: Node
    trips: RoundTrips
    error: str = ""


class Queries:
    """The questions that can be put to the nodes of one inventory, such as a health check or a ping.

    `where` selects nodes, and `exclude` leaves some out. `names` overrides both. Questions to a single node need a
    running monitor.
    """

    def __init__(self, access: NodeAccess, live: LiveState, selector: NodeSelector) -> None:
        self._access = access
        self._live = live
        self._selector = selector

    async def check(
        self,
        where: str = "",
        exclude: str = "",
        *,
        warn: Mapping[str, Range | None] = NOTHING,
        crit: Mapping[str, Range | None] = NOTHING,
        max_runtime: float | None = None,
        on_result: Callable[[Examination], None] | None = None,
        on_error: Callable[[StateError], None] | None = None,
        on_warning: Callable[[str], None] | None = None,
        keep: bool = True,
        damp: bool = False,
        remember: bool = False,
        _alone: bool = False,
    ) -> CheckReport:
        """Run one health check. Raises SelectionError, SettingsError, or LockedError if the same check is running.

        `warn` and `crit` override the thresholds of the settings, by metric. Nodes not reached within `max_runtime`
        seconds are UNKNOWN. With `damp`, a state changes only when consecutive runs agree. Without `keep`, the check
        takes no lock, scans no posture and stores nothing, except that `remember` stores what it has seen on the nodes.

        `on_result` gets each node's result, `on_error` the storage errors that do not end the check, and `on_warning`
        the warnings that are new since the previous run.

        The report includes the problems that only the team's watcher can see, unless the check works `_alone`.
        """
        from .check import CheckOptions, CheckRun

        options = CheckOptions(
            where=where,
            exclude=exclude,
            warn=warn,
            crit=crit,
            max_runtime=max_runtime,
            on_result=on_result,
            on_error=on_error,
            on_warning=on_warning,
            keep=keep,
            damp=damp,
            remember=remember,
        )
        report = await CheckRun(self._access, self._live, self._selector, options).finish()
        return report if _alone else await self.add_watched_problems(report, damp=damp, max_runtime=max_runtime)

    async def add_watched_problems(self, report: CheckReport, *, damp: bool, max_runtime: float | None) -> CheckReport:
        """Return the report of a check that has just ended, with the problems that only the team's watcher can see."""
        watcher = self._live.watcher
        if watcher is None:
            return report
        from .check_watcher import add_watched_problems

        mutes = self._live.alerts.store
        return await add_watched_problems(report, self._access, watcher, mutes, damp=damp, max_runtime=max_runtime)

    async def facts(
        self,
        where: str = "",
        exclude: str = "",
        *,
        max_runtime: float | None = None,
        on_result: Callable[[Examination], None] | None = None,
    ) -> dict[str, Examination | None]:
        """Collect the facts of the selected nodes, such as their operating system. Raises SelectionError.

        Each node's examination has its `facts`, or else says why the connection has failed. It is None if the node was
        not reached within `max_runtime` seconds. Some facts are also stored, for use while a node is unreachable.
        """
        from ..monitor.network import MachineStore

        exams = await self._selector.examine(
            where, exclude, sample=False, facts=True, max_runtime=max_runtime, on_result=on_result
        )
        observed = [(exam.node, exam.facts) for exam in exams.values() if exam]
        await asyncio.to_thread(MachineStore().remember, observed)
        # Nodes that are only pinged, such as switches, have no facts, because gridtui never logs in to them.
        return {name: exam for name, exam in exams.items() if not self._access.nodes[name].ping_only}

    async def posture(
        self,
        where: str = "",
        exclude: str = "",
        *,
        names: Iterable[str] | None = None,
        every: float = 0.0,
        sudo: bool | None = None,
        password: str | None = None,
        on_result: Callable[[PostureReport], None] | None = None,
        on_error: Callable[[StateError], None] | None = None,
    ) -> dict[str, PostureReport]:
        """Return and store a posture report for each selected node. Raises SelectionError.

        Reports younger than `every` seconds are reused. `sudo` defaults to the setting. With `password`, non-root
        logins use sudo, and a rejection is that node's `error`. Callbacks: `on_result` gets each new report, `on_error`
        non-fatal storage errors.
        """
        from ..exec.posture import SudoPosture
        from ..monitor import posture_scans

        nodes = await self._selector.resolve_nodes(names, where, exclude)
        store = posture_scans.open_store(self._access.nodes, find_origin(self._access.inventory), on_error)
        settings = self._access.settings.posture
        if sudo is not None:
            settings = replace(settings, sudo=sudo)

        # With `every`, the stored reports may be enough, so do not ask for a password.
        may_ask_for_password = self._access.ask_sudo and settings.sudo and not every
        if may_ask_for_password and not password:
            password = await self._access.find_sudo_password(nodes)  # asks only if a node wants one

        gate = asyncio.Semaphore(posture_scans.MAX_CONCURRENT)  # one limit for the scans with and without sudo
        scan_as_root = None
        # A password is used even if the setting forbids sudo. Only the argument `sudo=False` prevents that.
        if password and sudo is not False:
            scan_as_root = SudoPosture(password, gate).ask
        return await posture_scans.collect_reports(
            nodes,
            answers=store,
            max_age=every,
            settings=settings,
            hold_pool=self._access.hold_connections,
            gate=gate,
            as_root=scan_as_root,
            on_result=on_result,
            on_error=on_error,
        )

    async def attest(
        self, where: str = "", exclude: str = "", *, names: Iterable[str] | None = None, enrol: bool = False
    ) -> dict[str, Attestation]:
        """Verify what each selected node has booted, by a fresh quote: a statement that its TPM chip signs.

        It logs in as the user that runs jobs. With `enrol`, the quote becomes the baseline with which later ones are
        compared. Raises SelectionError.
        """
        from ..monitor.attestation import Attestation, AttestationStatus, attest_node

        async def connect_and_attest(node: Node, pool: Pool) -> Attestation:
            try:
                connection = await pool.connect(node.for_jobs())
                return await attest_node(node.name, connection, enrol=enrol)
            except SshError as error:
                return Attestation(node.name, AttestationStatus.UNREACHABLE, str(error))

        nodes = await self._selector.resolve_nodes(names, where, exclude)
        async with self._access.hold_connections() as pool:
            results = await asyncio.gather(*[connect_and_attest(node, pool) for node in nodes])
            return {result.node: result for result in results}

    async def stored_posture(
        self, on_error: Callable[[StateError], None] | None = None
    ) -> AsyncIterator[PostureReport]:
        """Yield the stored reports of security scans, without contacting any node."""
        async for report in self.newer_posture({}, on_error):
            yield report

    async def newer_posture(
        self, known_times: Mapping[str, float], on_error: Callable[[StateError], None] | None
    ) -> AsyncIterator[PostureReport]:
        """Like `stored_posture`, but skip a node unless its scan is later than its entry in `known_times`.

        A report takes a few milliseconds to build, so other tasks get a turn in between.
        """
        from ..monitor import posture_scans

        store = posture_scans.open_store(self._access.nodes, find_origin(self._access.inventory), on_error)
        for name in self._access.nodes:
            if name in known_times and store.get_stored_time(name) <= known_times[name]:
                continue
            last_scan = store.answer(name)
            if last_scan:
                yield store.build_report(name)
                await asyncio.sleep(0)

    def read_posture_stamp(self) -> int:
        """Return a number that changes whenever any process stores a security scan, or 0 if there is none. Blocks."""
        from ..monitor.posture_schedule import get_store_path

        try:
            return get_store_path(find_origin(self._access.inventory)).stat().st_mtime_ns
        except OSError, StateError:  # `stored_posture` reports such errors
            return 0

    async def ping(
        self, where: str = "", exclude: str = "", *, count: int = 3, interval: float = 1.0, timeout: float = 1.0
    ) -> dict[str, NodePing]:
        """Ping the selected nodes. Raises SelectionError or PingError."""
        from ..monitor import queries

        nodes = [self._access.nodes[name] for name in await self._selector.select_once(where, exclude)]
        results = await queries.ping_nodes(nodes, self._access.settings, count, interval, timeout)
        return {node.name: NodePing(node, *results[node.name]) for node in nodes}

    async def logs(
        self,
        query: LogQuery,
        where: str = "",
        exclude: str = "",
        *,
        names: Iterable[str] | None = None,
        on_notice: Callable[[LogNotice], None] | None = None,
        ask: SecretPrompt | None = None,
    ) -> AsyncGenerator[Sequence[LogLine]]:
        """Yield batches of log lines, merged by time. Uses sudo like `journal`. Raises SelectionError or UsageError.

        Failing nodes are reported only to `on_notice`. Close the generator (`contextlib.aclosing`) to stop following.
        """
        from ..inventory.become import RunCommand, SudoPassword
        from ..ops.logs.stream import LogStream

        nodes = await self._selector.resolve_nodes(names, where, exclude)
        password = SudoPassword(ask or self._access.ask_sudo)
        node_names = [node.name for node in nodes]

        @cache
        def start_unlocking() -> asyncio.Future[Sequence[Node]]:
            """Decrypt the nodes' sudo passwords, once. It is not done in advance, because it may prompt the user."""
            return asyncio.ensure_future(self._access.unlock_sudo_passwords(nodes))

        async def verify(node: Node, run: RunCommand) -> str | None:
            """Return the password that sudo accepts on a node, or None if it needs none. `run` runs commands there."""
            # All nodes wait for the same task. The shield keeps it running if the wait of one node is cancelled.
            unlocked_nodes = await asyncio.shield(start_unlocking())
            unlocked_node = unlocked_nodes[node_names.index(node.name)]
            return await password.verify(unlocked_node, run)

        async with self._access.hold_connections() as pool:
            may_use_sudo = self._access.settings.posture.sudo
            stream = LogStream(
                query,
                node_names,
                nodes=lambda: self._access.nodes,  # a function, because the inventory may be reloaded
                pool=pool,
                sudo=may_use_sudo,
                on_notice=on_notice,
                verify_password=verify,
            )
            async with aclosing(stream.batches()) as batches:
                async for batch in batches:
                    yield batch

    async def top(self, name: str, count: int = 20) -> tuple[Process, ...]:
        """Return the `count` busiest processes of a node. Raises SshError or ProbeError."""
        from ..monitor import queries

        return await queries.list_processes(await self._live.connect_admin(name), count)

    async def list_uses(self, name: str) -> Sequence[NodeUse]:
        """Return who or what uses a node, as far as the login can see. Raises SshError."""
        from ..playbooks.uses import read_uses

        return await read_uses(await self._live.connect_admin(name))

    async def journal(self, name: str, unit: str, lines: int = 300) -> Journal:
        """Return a unit's result and latest journal lines, with sudo if needed and allowed by `posture.sudo`.

        Raises like `top`.
        """
        from ..monitor import probes, queries

        connection = await self._live.connect_admin(name)
        journal = await queries.read_journal(connection, unit, lines, self._access.settings.posture.sudo)
        was_denied = journal.barred
        if not (was_denied and self._can_ask_for_sudo()):
            return journal

        # The first try could use only a sudo without a password. This one may ask for it.
        node = self._access.nodes[name]
        async with self._access.run_scripts([node]) as runner:
            result = await runner.run(node, probes.journal_command(unit, lines), root=True)
        if result.ok:
            return probes.parse_journal(unit, status=0, stdout=result.stdout, stderr=result.stderr)
        return replace(journal, error=f"{journal.error}; {result.error}")

    async def containers(self, name: str) -> Containers:
        """Return a node's Docker and Podman containers, with sudo if needed and allowed by `posture.sudo`.

        Raises SshError.
        """
        from ..exec.containers import add_root_containers
        from ..monitor import queries

        connection = await self._live.connect_admin(name)
        containers = await queries.list_containers(connection, self._access.settings.posture.sudo)
        root_may_see_more = containers.is_partial
        if root_may_see_more and self._can_ask_for_sudo():
            node = self._access.nodes[name]
            async with self._access.run_scripts([node]) as runner:
                return await add_root_containers(containers, partial(runner.run, node))
        return containers

    def _can_ask_for_sudo(self) -> bool:
        """Whether the settings allow sudo for queries, and someone can supply its password."""
        return bool(self._access.ask_sudo and self._access.settings.posture.sudo)

    def playbooks(self) -> Catalogue:
        """Return the bundled playbooks and those in `playbooks.paths`."""
        from ..playbooks import read

        return read(self._access.settings.playbooks.paths)

    def playbook_runs(self) -> Sequence[StoredRun]:
        """Return the stored playbook runs, oldest first. Raises StateError."""
        from ..playbooks import artefacts

        return artefacts.runs()
