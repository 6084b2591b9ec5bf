"""`Fleet`: everything that the front ends can do with an inventory. Scripts have the smaller `gridtui.connect`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from .._base.compat import renamed_keywords, renamed_members
from ..model import (
    NOTHING,
    Mute,
    MuteKind,
    Verdict,
)
from . import changes, queries, selection
from .core import FleetCore

if TYPE_CHECKING:
    from ..exec.services import Services
    from ..jobs.functions import Environment, FunctionCalls, JobFuture
    from ..jobs.model import Spec
    from ..jobs.spec import Submission
    from ..ops.files.access import NodeFiles
    from ..ops.forwards import Forwards
    from ..ops.updates import NodeUpdates
    from ..playbooks import Catalogue
    from ..playbooks.artefacts import StoredRun
    from .reboots import RebootResult
    from .upgrades import UpgradeOptions, UpgradeResult

T = TypeVar("T")
R = TypeVar("R")


@renamed_members(
    recording_trouble="recording_error",
    here="controller",
    watching="monitoring",
    grounds="explain_verdict",
    known_posture="stored_posture",
    equip="prepare_environments",
    allow_changes="require_writable",
    holding="hold_connections",
)
class Fleet(FleetCore):
    """The nodes of one inventory. As an async context manager it monitors them; one-shot methods such as `check` need no start.

    `where` selects nodes and `exclude` leaves some out; `names` (one or several) overrides both, and an unknown one raises UnknownNodeError.
    Results are in inventory order, or that of `names`. `on_result` gets each node's result, and `stop` ends a run early.
    In read-only mode, methods that change nodes raise UsageError, except for dry runs.
    """

    _services: Services | None = None
    _calls: FunctionCalls | None = None
    _files: NodeFiles | None = None
    _forwards: Forwards | None = None

    choose = renamed_keywords(leave="exclude")(selection.choose)
    examine = renamed_keywords(leave="exclude", seen="on_result")(selection.examine)
    _find_sudo_password = selection.find_sudo_password
    check = renamed_keywords(leave="exclude", seen="on_result", problem="on_error", warning="on_warning")(queries.check)
    facts = renamed_keywords(leave="exclude", seen="on_result")(queries.read_facts)
    posture = renamed_keywords(leave="exclude", seen="on_result", problem="on_error")(queries.scan_posture)
    attest = renamed_keywords(leave="exclude")(queries.attest)
    stored_posture = renamed_keywords(problem="on_error")(queries.read_stored_posture)
    ping = renamed_keywords(leave="exclude")(queries.ping)
    logs = renamed_keywords(leave="exclude", told="on_notice")(queries.stream_logs)
    top = queries.list_processes
    _list_uses = queries.list_uses
    journal = queries.read_journal
    containers = queries.list_containers
    exec = renamed_keywords(leave="exclude", lines="on_lines", ended="on_result")(changes.run_task)
    signal = changes.send_signal
    push = renamed_keywords(leave="exclude", say="on_notice", told="on_progress", ended="on_result")(changes.transfer)
    shell = changes.build_shell_command
    playbook = renamed_keywords(leave="exclude", told="on_progress", ended="on_result")(changes.run_playbooks)
    confirm_playbook = renamed_keywords(leave="exclude", told="on_progress")(changes.confirm_playbook)
    rollback_playbook = renamed_keywords(leave="exclude", told="on_progress")(changes.rollback_playbook)
    provision = renamed_keywords(leave="exclude", told="on_progress", ended="on_result", vouch="confirm_host_keys")(
        changes.provision
    )

    async def close(self) -> None:
        """Stop dispatching and monitoring, and close all forwards and connections."""
        if self._forwards:
            await self._forwards.close()
        if self._calls:
            await self._calls.close()
            self._calls = None
        await super().close()

    @property
    def services(self) -> Services:
        """The systemd units of the nodes, while the fleet is started."""
        from ..exec.services import Services

        self._services = self._services or Services(self, self._connect_admin)
        return self._services

    async def _list_updates(self, names: Sequence[str], **options: Any) -> dict[str, NodeUpdates]:
        from .upgrades import list_updates

        return await list_updates(self, names, **options)

    async def _upgrade(
        self, names: Sequence[str], options: UpgradeOptions, **hooks: Any
    ) -> dict[str, UpgradeResult] | None:
        from .upgrades import UpgradeRun

        return await UpgradeRun(self, names, options, play=self.playbook, **hooks).finish()

    async def _reboot(self, names: Sequence[str], **options: Any) -> dict[str, RebootResult] | None:
        from .reboots import reboot_nodes

        return await reboot_nodes(self, names, play=self.playbook, **options)

    def mutes(self) -> Sequence[Mute]:
        """Alias of `alerts.mutes`."""
        return self.alerts.mutes()

    async def mute(
        self,
        names: Iterable[str],
        hush: MuteKind,
        *,
        seconds: float | None = None,
        why: str = "",
        verdicts: Mapping[str, Verdict] = NOTHING,
    ) -> Sequence[Mute]:
        """Alias of `alerts.mute`."""
        return await self.alerts.mute(names, hush, seconds=seconds, comment=why, verdicts=verdicts)

    async def unmute(self, names: Iterable[str], *hushes: MuteKind) -> Sequence[Mute]:
        """Alias of `alerts.unmute`."""
        return await self.alerts.unmute(names, *hushes)

    @property
    def files(self) -> NodeFiles:
        """The dashboard's access to files on nodes."""
        from ..ops.files.access import NodeFiles

        self._files = self._files or NodeFiles(self)
        return self._files

    @property
    def forwards(self) -> Forwards:
        """Local ports that are forwarded to nodes."""
        if self._forwards is None:
            from ..ops.forwards import Forwards

            self._forwards = Forwards(lambda: self.nodes, self.hold_connections, self.require_writable)
        return self._forwards

    def playbooks(self) -> Catalogue:
        """Return the bundled playbooks and those in `playbooks.paths`."""
        from ..playbooks import read

        return read(self.settings.playbooks.paths)

    def playbook_runs(self) -> Sequence[StoredRun]:
        """Return the stored playbook runs, oldest first. Raises StateError."""
        from ..playbooks import artefacts

        return artefacts.runs()

    async def submit(self, spec: Spec | str, **options: Any) -> int:
        """Queue a job specification or command, and return its number. Options and errors are those of `Jobs.submit`."""
        from ..jobs.model import Spec

        return await self.jobs.submit(Spec(spec) if isinstance(spec, str) else spec, **options)

    async def prepare_environments(self, submissions: Iterable[Submission]) -> Sequence[Submission]:
        """Create the Python environments that submissions require, before `Jobs.submit_all`. Raises like `environment`."""
        return [
            await self.calls.prepare(submission) if submission.requirements else submission
            for submission in submissions
        ]

    @property
    def calls(self) -> FunctionCalls:
        """This fleet's pending function calls."""
        from ..jobs.functions import FunctionCalls

        self._calls = self._calls or FunctionCalls(
            self.jobs, partial(changes.run_as_job_user, self), probed=not self.prometheus
        )
        return self._calls

    async def environment(self, requirements: str | Path | Sequence[str], where: str = "") -> Environment:
        """Create or reuse a Python environment on all reachable nodes, from a file or list. Raises UsageError if it fails everywhere."""
        return await self.calls.environment(requirements, where)

    async def map(
        self,
        function: Callable[[T], R],
        items: Iterable[T],
        *,
        bundle: int = 1,
        return_exceptions: bool = False,
        trust: bool = False,
        **options: Any,
    ) -> list[R]:
        """Call `function` for each item as jobs of `bundle` items, and return the results in order.

        The first exception is raised here and cancels the rest, unless `return_exceptions` is set. `options` are job options such as
        `cpus=2, where="@render"`. `trust` allows results of any type, which lets a node run code here. Raises JobError if a call has no
        result, and UsageError if it cannot be sent.
        """
        futures = await self.submit_map(function, items, bundle=bundle, trust=trust, **options)
        return await self.calls.gather(futures, return_exceptions)

    async def submit_map(
        self, function: Callable[[T], R], items: Iterable[T], *, bundle: int = 1, trust: bool = False, **options: Any
    ) -> list[JobFuture[R]]:
        """Like `map`, but return one future per item."""
        return await self.calls.submit(
            function, [((item,), {}) for item in items], bundle=bundle, trust=trust, **options
        )

    async def submit_function(
        self, function: Callable[..., R], /, *arguments: Any, trust: bool = False, **options: Any
    ) -> JobFuture[R]:
        """Submit one call and return its future. Use `functools.partial` for keyword arguments."""
        (future,) = await self.calls.submit(function, [(arguments, {})], trust=trust, **options)
        return future

    async def results(self, *numbers: int, return_exceptions: bool = False, trust: bool = False) -> list[Any]:
        """Wait for the results of calls that any process submitted, by submission number."""
        futures = [future for number in numbers for future in self.calls.find(number, trust=trust)]
        return list(await asyncio.gather(*futures, return_exceptions=return_exceptions))
