"""`Fleet`: the API of the first releases, as an adapter for the objects of `FleetCore`.

It gets no new members. Those go to `gridtui.connect`.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Concatenate, TypeVar

from .._base.compat import renamed_keywords, renamed_members
from ..events import Event
from ..model import NOTHING, Mute, MuteKind, PingMethod, Verdict
from ..nodes.access import NodeAccess, SecretPrompt
from ..nodes.live import LiveState
from ..nodes.selector import NodeSelector
from ..settings import Settings
from .changes import Changes
from .core import FleetCore
from .queries import Queries

if TYPE_CHECKING:
    from ..inventory import Inventory
    from ..jobs.functions import Environment, JobFuture
    from ..jobs.model import Spec
    from .chores import Reboots, Updates


def _method[T, **P, R](
    part: str, method: Callable[Concatenate[T, P], R], **renamed: str
) -> Callable[Concatenate[Fleet, P], R]:
    """Return a method for `Fleet` that passes each call on to one part of the fleet.

    For example, with `start = _method("live", LiveState.start)`, `fleet.start()` calls `fleet.live.start()`. The new
    method has the signature and the docstring of `method`. It is `async` if `method` is.

    `renamed` maps the keywords of earlier releases to the present ones, as in `leave="exclude"`.
    """

    def call(self: Fleet, /, *arguments: P.args, **keywords: P.kwargs) -> R:
        return method(getattr(self, part), *arguments, **keywords)

    async def await_call(*arguments: Any, **keywords: Any) -> Any:
        return await call(*arguments, **keywords)  # type: ignore[misc]

    wrapper = await_call if inspect.iscoroutinefunction(method) else call
    adapter: Any = functools.wraps(method)(wrapper)
    if renamed:
        adapter = renamed_keywords(**renamed)(adapter)
    return adapter  # type: ignore[no-any-return]


def _attribute(part: str, name: str) -> Any:
    """Return a property that reads and writes `fleet.PART.NAME`."""

    def get_value(fleet: Fleet) -> Any:
        return getattr(getattr(fleet, part), name)

    def set_value(fleet: Fleet, value: Any) -> None:
        setattr(getattr(fleet, part), name, value)

    return property(get_value, set_value)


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
    """The nodes of one inventory.

    As an async context manager it monitors them; one-shot methods such as `check` need no start.

    `where` selects nodes and `exclude` leaves some out; `names` (one or several) overrides both, and an unknown one
    raises UnknownNodeError. Results are in inventory order, or that of `names`. `on_result` gets each node's result,
    and `stop` ends a run early. In read-only mode, methods that change nodes raise UsageError, except for dry runs.
    """

    inventory: Inventory = _attribute("access", "inventory")
    settings: Settings = _attribute("access", "settings")
    configured: Settings = _attribute("access", "configured")
    warnings: Sequence[str] = _attribute("access", "warnings")
    ask: SecretPrompt | None = _attribute("access", "ask")
    note: Callable[[str, str], None] | None = _attribute("access", "note")
    alarm = _method("access", NodeAccess.alarm)
    hold_connections = _method("access", NodeAccess.hold_connections)
    require_writable = _method("access", NodeAccess.require_writable)

    attached: bool = _attribute("live", "attached")
    notifies: bool = _attribute("live", "notifies")
    on_members_changed = _attribute("live", "on_members_changed")
    monitor = _attribute("live", "monitor")
    controller: Verdict | None = _attribute("live", "controller")
    ping_method: PingMethod = _attribute("live", "ping_method")
    recording: Path | None = _attribute("live", "recording")
    recording_error: str = _attribute("live", "recording_error")
    start = _method("live", LiveState.start)
    monitoring = _method("live", LiveState.monitoring)
    reload = _method("live", LiveState.reload)
    refresh = _method("live", LiveState.refresh)
    retry = _method("live", LiveState.retry)
    status = _method("live", LiveState.status)
    build_status = _method("live", LiveState.build_status)
    explain_verdict = _method("live", LiveState.explain_verdict)
    history = _method("live", LiveState.history)
    log = _method("live", LiveState.log)

    select = _method("selector", NodeSelector.select)
    candidates = _method("selector", NodeSelector.candidates)
    choose = _method("selector", NodeSelector.choose, leave="exclude")
    examine = _method("selector", NodeSelector.examine, leave="exclude", seen="on_result")

    check = _method(
        "queries", Queries.check, leave="exclude", seen="on_result", problem="on_error", warning="on_warning"
    )
    facts = _method("queries", Queries.facts, leave="exclude", seen="on_result")
    posture = _method("queries", Queries.posture, leave="exclude", seen="on_result", problem="on_error")
    stored_posture = _method("queries", Queries.stored_posture, problem="on_error")
    attest = _method("queries", Queries.attest, leave="exclude")
    ping = _method("queries", Queries.ping, leave="exclude")
    logs = _method("queries", Queries.logs, leave="exclude", told="on_notice")
    top = _method("queries", Queries.top)
    journal = _method("queries", Queries.journal)
    containers = _method("queries", Queries.containers)
    playbooks = _method("queries", Queries.playbooks)
    playbook_runs = _method("queries", Queries.playbook_runs)

    exec = _method("changes", Changes.exec, leave="exclude", lines="on_lines", ended="on_result")
    push = _method("changes", Changes.push, leave="exclude", say="on_notice", told="on_progress", ended="on_result")
    signal = _method("changes", Changes.signal)
    shell = _method("changes", Changes.shell)
    playbook = _method("changes", Changes.playbook, leave="exclude", told="on_progress", ended="on_result")
    confirm_playbook = _method("changes", Changes.confirm_playbook, leave="exclude", told="on_progress")
    rollback_playbook = _method("changes", Changes.rollback_playbook, leave="exclude", told="on_progress")
    provision = _method(
        "changes", Changes.provision, leave="exclude", told="on_progress", ended="on_result", vouch="confirm_host_keys"
    )

    @property
    def updates(self) -> Updates:
        from .chores import Updates

        return Updates(self.operations)

    @property
    def reboots(self) -> Reboots:
        from .chores import Reboots

        return Reboots(self.operations)

    async def events(self, *, statuses: bool = True) -> AsyncIterator[Event]:
        """Yield new events until `close`.

        Each caller has its own bounded queue. With `statuses`, the updates of the nodes' statuses are included; a
        caller that falls behind gets only the latest one of each node.
        """
        async for event in self.live.events(statuses=statuses):
            yield event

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
        """Hold back the alerts of these nodes, like `alerts.mute`. `hush` is the kind of mute, and `why` a comment."""
        return await self.alerts.mute(names, hush, seconds=seconds, comment=why, verdicts=verdicts)

    async def unmute(self, names: Iterable[str], *hushes: MuteKind) -> Sequence[Mute]:
        """Alias of `alerts.unmute`."""
        return await self.alerts.unmute(names, *hushes)

    async def submit(self, spec: Spec | str, **options: Any) -> int:
        """Queue a job specification or command, and return its number.

        Options and errors are those of `Jobs.submit`.
        """
        from ..jobs.model import Spec

        return await self.jobs.submit(Spec(spec) if isinstance(spec, str) else spec, **options)

    async def environment(self, requirements: str | Path | Sequence[str], where: str = "") -> Environment:
        """Create or reuse a Python environment on all reachable nodes, from a file or list.

        Raises UsageError if it fails everywhere.
        """
        return await self.calls.environment(requirements, where)

    async def map[T, R](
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

        The first exception is raised here and cancels the rest, unless `return_exceptions` is set. `options` are job
        options such as `cpus=2, where="@render"`. `trust` allows results of any type, which lets a node run code here.
        Raises JobError if a call has no result, and UsageError if it cannot be sent.
        """
        futures = await self.submit_map(function, items, bundle=bundle, trust=trust, **options)
        return await self.calls.gather(futures, return_exceptions)

    async def submit_map[T, R](
        self, function: Callable[[T], R], items: Iterable[T], *, bundle: int = 1, trust: bool = False, **options: Any
    ) -> list[JobFuture[R]]:
        """Like `map`, but return one future per item."""
        calls: list[tuple[tuple[T], dict[str, Any]]] = [((item,), {}) for item in items]  # arguments and keywords
        return await self.calls.submit(function, calls, bundle=bundle, trust=trust, **options)

    async def submit_function[R](
        self, function: Callable[..., R], /, *arguments: Any, trust: bool = False, **options: Any
    ) -> JobFuture[R]:
        """Submit one call and return its future. Use `functools.partial` for keyword arguments."""
        (future,) = await self.calls.submit(function, [(arguments, {})], trust=trust, **options)
        return future

    async def results(self, *numbers: int, return_exceptions: bool = False, trust: bool = False) -> list[Any]:
        """Wait for the results of calls that any process submitted, by submission number."""
        futures: list[JobFuture[Any]] = []
        for number in numbers:
            futures += self.calls.find(number, trust=trust)
        return list(await asyncio.gather(*futures, return_exceptions=return_exceptions))


# Releases offered these names.
T = TypeVar("T")
R = TypeVar("R")
