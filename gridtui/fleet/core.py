"""The objects that work on one inventory, and what each of them needs. Each loads on first use."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Self

from .. import inventory as inventories
from ..inventory.discovery import refresh_members
from ..model import Node, list_names
from ..nodes.access import NodeAccess, SecretPrompt
from ..nodes.live import LiveState, list_paths
from ..nodes.selector import NodeSelector
from ..ops.gate import ChangeGate
from ..settings import Settings, load

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..jobs.functions import FunctionCalls
    from ..jobs.jobs import Jobs
    from ..jobs.spec import Submission
    from ..jobs.system import JobSystem
    from ..jobs.view import JobView
    from ..monitor.mutes import FleetAlerts
    from ..monitor.prometheus.reader import PrometheusReader
    from ..ops.audit import AuditTrail
    from ..ops.executor import OperationExecutor
    from ..ops.files.access import NodeFiles
    from ..ops.forwards import Forwards
    from ..ops.services import Services
    from .changes import Changes
    from .queries import Queries


class FleetCore:
    """Creates and closes the objects that the front ends and `Grid` use.

    As an async context manager, it monitors the nodes.
    """

    def __init__(self, inventory: Inventory, settings: Settings, ask: SecretPrompt | None = None) -> None:
        access = NodeAccess(inventory, settings, ask)
        self.access = access
        self._jobs: Jobs | None = None
        self._calls: FunctionCalls | None = None
        self._forwards: Forwards | None = None
        if settings.monitor.source != "ssh":  # the samples come from Prometheus, and at its pace
            from ..monitor.prometheus import reader

            # The reader calls `reload` to make the monitor adopt a changed list of targets.
            access.prometheus = reader.PrometheusReader(settings, self.live.reload)
            intervals = replace(access.settings.intervals, fast=access.prometheus.interval)
            access.settings = replace(access.settings, intervals=intervals)

    @classmethod
    def open(
        cls,
        sources: str | Path | Sequence[str | Path] = (),
        settings: Settings | None = None,
        ask: SecretPrompt | None = None,
        *,
        timeout: float | None = None,
    ) -> Self:
        """Read the inventory from `sources` or the default locations, else use Prometheus's targets or this machine.

        `timeout` limits the seconds spent waiting for the targets. `ask` prompts for secrets, such as the passphrase of
        a key. Without `settings`, the usual file is loaded. Raises InventoryError.
        """
        paths = inventories.find(list_paths(sources))
        # A source may be a file with the members of a Serf cluster. Update such files before they are read. The
        # lambda loads the settings only if there is such a source.
        serf_warnings = refresh_members(paths, lambda: settings or load())
        inventory = inventories.load(paths) if paths else inventories.localhost()
        fleet = cls(inventory, settings or load(), ask)
        access = fleet.access
        access.warnings = (*serf_warnings, *access.warnings)
        if access.prometheus and not paths:
            # The targets replace the inventory of only this machine, and so their warnings replace its warnings.
            access.inventory = access.prometheus.discover(timeout)
            access.warnings = access.inventory.warnings
        return fleet

    async def close(self) -> None:
        """Stop forwarding and dispatching, then close the monitor and the connections. Close the queue last."""
        if self._forwards:
            await self._forwards.close()
        if self._calls:
            await self._calls.close()
            self._calls = None
        if self._jobs:
            await self._jobs.stop_dispatcher()
            await self.job_view.close()
        await self.live.close()
        if self._jobs:
            self._jobs.close()  # closes the queue
            self._jobs = None

    async def __aenter__(self) -> Self:
        await self.live.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name, in inventory order."""
        return self.access.inventory.nodes

    @property
    def inventory(self) -> Inventory:
        return self.access.inventory

    @property
    def settings(self) -> Settings:
        return self.access.settings

    @property
    def prometheus(self) -> PrometheusReader | None:
        return self.access.prometheus

    def fold(self, names: Iterable[str]) -> str:
        """Fold names into a node set such as `web[01-20]`."""
        return inventories.fold(list_names(names))

    async def prepare_environments(self, submissions: Iterable[Submission]) -> Sequence[Submission]:
        """Create the Python environments that submissions require, before `Jobs.submit_all`.

        Return the submissions, which now use those environments. Raises UsageError if one fails on all nodes.
        """
        prepared = []
        for submission in submissions:
            if submission.requirements:
                submission = await self.calls.prepare(submission)
            prepared.append(submission)
        return prepared

    @cached_property
    def live(self) -> LiveState:
        """The current state of the nodes, and the monitor that keeps it current."""
        live = LiveState(self.access)
        live.record_mute = self._record_mute
        return live

    async def _record_mute(self, what: str, names: Sequence[str]) -> None:
        from ..ops.audit import AuditRecord

        await self.audit.add([AuditRecord("mute", what, {"changed": names})])

    @cached_property
    def selector(self) -> NodeSelector:
        """Resolves selections such as `@web` to nodes."""
        return NodeSelector(self.access, self.live)

    @cached_property
    def queries(self) -> Queries:
        """The questions to nodes, which change nothing."""
        from .queries import Queries

        return Queries(self.access, self.live, self.selector)

    @cached_property
    def gate(self) -> ChangeGate:
        """Admits each change of a node: it refuses in read-only mode, and records the change in the audit log."""
        return ChangeGate(self.access, lambda: self.audit)

    @cached_property
    def changes(self) -> Changes:
        """Runs commands, transfers, playbooks and provisioning."""
        from .changes import Changes

        return Changes(
            self.access,
            self.live,
            self.selector,
            self.gate,
            get_jobs=lambda: self.jobs,
            get_executor=lambda: self.operations,
        )

    @cached_property
    def operations(self) -> OperationExecutor:
        """Runs an operation, such as a reboot, on many nodes."""
        from ..ops.executor import OperationExecutor
        from .upkeep import FleetUpkeep

        upkeep = FleetUpkeep(
            self.access,
            self.live,
            self.selector,
            get_queries=lambda: self.queries,
            get_changes=lambda: self.changes,
            get_jobs=lambda: self.jobs,
        )
        return OperationExecutor(self.access, self.live, self.gate, upkeep)

    @property
    def alerts(self) -> FleetAlerts:
        """Acknowledgements, silences and maintenance."""
        return self.live.alerts

    @cached_property
    def audit(self) -> AuditTrail:
        """The log of changes. `gridtui.ops.audit.read_records` lists them."""
        from ..ops.audit import AuditTrail

        access = self.access

        def list_login_keys() -> dict[str, bool]:
            """Return the SSH keys that have logged in so far. Without a pool of connections, there are none."""
            return access.pool.keys.list_login_keys() if access.pool else {}

        return AuditTrail(access, list_login_keys, on_warning=access.warn)

    @cached_property
    def services(self) -> Services:
        """The systemd units of the nodes, while the fleet is started."""
        from ..ops.services import Services

        return Services(self.access, self.live.connect_admin, self.operations)

    @cached_property
    def files(self) -> NodeFiles:
        """The dashboard's access to files on nodes."""
        from ..ops.files.access import NodeFiles

        return NodeFiles(self.access, self.live, self.operations)

    @property
    def forwards(self) -> Forwards:
        """Local ports that are forwarded to nodes."""
        if self._forwards is None:
            from ..ops.forwards import Forwards

            self._forwards = Forwards(lambda: self.nodes, self.access.hold_connections, self.access.require_writable)
        return self._forwards

    @cached_property
    def job_view(self) -> JobView:
        """What the job system sees of the nodes."""
        from ..jobs.view import JobView

        return JobView(self.access, self.live, self.selector, self.gate, lambda: self.operations)

    @property
    def jobs(self) -> Jobs:
        """The job queue and its dispatcher."""
        from ..jobs.jobs import Jobs

        self._jobs = self._jobs or Jobs(self.job_view)
        return self._jobs

    @property
    def job_system(self) -> JobSystem:
        """The objects behind `jobs`, for gridtui's own front ends."""
        from ..jobs.jobs import get_system

        return get_system(self.jobs)

    @property
    def calls(self) -> FunctionCalls:
        """Runs calls of Python functions as jobs."""
        from ..jobs.functions import FunctionCalls

        # `probed` says that we know which nodes have Python. Prometheus does not tell.
        self._calls = self._calls or FunctionCalls(self.jobs, self.changes.run_as_job_user, probed=not self.prometheus)
        return self._calls
