"""`SyncFleet`: the methods of `Fleet` as blocking calls, for scripts and notebooks.

with SyncFleet.open(["inventory.yaml"]) as fleet:
    print(fleet.check().state)
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, Self, TypeVar

from ..jobs.functions import JobFuture
from ..jobs.jobs import Jobs
from ..model import Node
from ..monitor.mutes import FleetAlerts
from ..nodes.access import SecretPrompt
from ..settings import Settings
from .executor import GridFuture
from .interface import Fleet
from .loop import LoopThread, Proxy, blocking, blocking_context, blocking_iterator, open_in_thread, plain


def _queue_change[**P, R](method: Callable[Concatenate[Jobs, P], R]) -> Callable[Concatenate[Proxy, P], R]:
    """Turn a method of `Jobs` that changes the queue into a method of `SyncJobs`.

    The new method runs in the fleet's thread, and waits while another process has the queue locked. In a `SyncJobs`,
    `_thread` is that thread, and `_target()` returns the fleet's `Jobs`.
    """

    @functools.wraps(method)
    def call(self: Proxy, /, *args: P.args, **kwargs: P.kwargs) -> R:
        def change() -> R:
            return method(self._target(), *args, **kwargs)

        if self._thread.is_current:  # the caller is a callback in the fleet's thread, which cannot wait for itself
            return change()
        result: R = self._thread.run(lambda: self._target().when_unlocked(change))
        return result

    return call


def _follow[R](job: JobFuture[R]) -> GridFuture[R]:
    """Return a future that any thread can wait for, and that gets the result of `job`."""
    future = GridFuture[R]()
    future.follow(job)
    return future


class SyncJobs(Proxy):
    """The job queue; see `Jobs`."""

    list = plain(Jobs.list)
    show = plain(Jobs.show)
    progress = plain(Jobs.progress)
    groups = plain(Jobs.groups)
    counts = plain(Jobs.counts)
    usage = plain(Jobs.usage)
    node_restrictions = plain(Jobs.node_restrictions)
    dispatcher_info = plain(Jobs.dispatcher_info)
    engine_for = plain(Jobs.engine_for)
    engine_names = plain(Jobs.engine_names)
    has_active_jobs = plain(Jobs.has_active_jobs)
    leftovers = plain(Jobs.leftovers)
    cancel = _queue_change(Jobs.cancel)
    retry = _queue_change(Jobs.retry)
    hold = _queue_change(Jobs.hold)
    release = _queue_change(Jobs.release)
    prioritise = _queue_change(Jobs.prioritise)
    drain = _queue_change(Jobs.drain)
    undrain = _queue_change(Jobs.undrain)
    submit = blocking(Jobs.submit)
    submit_all = blocking(Jobs.submit_all)
    wait = blocking(Jobs.wait)
    dispatch = blocking(Jobs.dispatch)
    stop_dispatcher = blocking(Jobs.stop_dispatcher)
    by_node = blocking(Jobs.by_node)
    offers = blocking(Jobs.offers)
    engine_nodes = blocking(Jobs.engine_nodes)
    explain = blocking(Jobs.explain)
    preview = blocking(Jobs.preview)
    forward_drain = blocking(Jobs.forward_drain)
    fetch = blocking(Jobs.fetch)
    discard = blocking(Jobs.discard)
    hand_over = blocking(Jobs.hand_over)
    adopt = blocking(Jobs.adopt)
    logs = blocking_iterator(Jobs.logs)
    drained = blocking_context(Jobs.drained)


class SyncAlerts(Proxy):
    """Acknowledgements, silences and maintenance; see `FleetAlerts`."""

    mutes = plain(FleetAlerts.mutes)
    mute = blocking(FleetAlerts.mute)
    unmute = blocking(FleetAlerts.unmute)


class SyncFleet(Proxy):
    """A `Fleet` whose methods block, with the same parameters, results and errors. Any thread may call them.

    It connects only to the nodes that a call needs, and reuses connections until `close`. `status` and `events` need
    `start` or `monitoring`. Callbacks run in the fleet's thread, where only plain methods such as `status` work.
    """

    def __init__(self, thread: LoopThread, fleet: Fleet) -> None:
        """Wrap a fleet that runs in `thread`. Programs use `open` instead."""
        super().__init__(thread, lambda: fleet)
        self._fleet = fleet
        self.jobs = SyncJobs(thread, lambda: fleet.jobs)
        self.alerts = SyncAlerts(thread, lambda: fleet.alerts)

    @classmethod
    def open(
        cls,
        sources: str | Path | Sequence[str | Path] = (),
        settings: Settings | None = None,
        ask: SecretPrompt | None = None,
        *,
        timeout: float | None = None,
    ) -> Self:
        """Read the inventory like `Fleet.open`. Raises InventoryError."""
        thread, fleet = open_in_thread(lambda: Fleet.open(sources, settings, ask, timeout=timeout))
        return cls(thread, fleet)

    def close(self) -> None:
        """Cancel running calls, stop monitoring and close all connections.

        Jobs keep running. Later calls raise UsageError.
        """
        self._thread.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def nodes(self) -> Mapping[str, Node]:
        """All nodes by name, in inventory order."""
        return self._fleet.nodes

    @property
    def warnings(self) -> Sequence[str]:
        """Warnings about the inventory and settings, one line each."""
        return self._fleet.warnings

    def run[R](self, work: Callable[[Fleet], Awaitable[R]]) -> R:
        """Wait for anything else that `Fleet` offers.

        For example: `fleet.run(lambda fleet: fleet.forwards.add("web1", "8080:80"))`.
        """
        return self._thread.run(lambda: work(self._fleet))

    def submit_map[T, R](self, function: Callable[[T], R], items: Iterable[T], **options: Any) -> list[GridFuture[R]]:
        """Like `Fleet.submit_map`, with futures of `concurrent.futures`."""

        async def submit(fleet: Fleet) -> list[GridFuture[R]]:
            return [_follow(job) for job in await fleet.submit_map(function, items, **options)]

        return self.run(submit)

    def submit_function[R](self, function: Callable[..., R], /, *arguments: Any, **options: Any) -> GridFuture[R]:
        """Like `Fleet.submit_function`, with a future of `concurrent.futures`."""

        async def submit(fleet: Fleet) -> GridFuture[R]:
            return _follow(await fleet.submit_function(function, *arguments, **options))

        return self.run(submit)

    status = plain(Fleet.status)
    select = plain(Fleet.select)
    fold = plain(Fleet.fold)
    history = plain(Fleet.history)
    log = plain(Fleet.log)
    refresh = plain(Fleet.refresh)
    retry = plain(Fleet.retry)
    explain_verdict = plain(Fleet.explain_verdict)
    mutes = plain(Fleet.mutes)
    shell = plain(Fleet.shell)
    playbooks = plain(Fleet.playbooks)
    playbook_runs = plain(Fleet.playbook_runs)
    start = blocking(Fleet.start)
    reload = blocking(Fleet.reload)
    choose = blocking(Fleet.choose)
    examine = blocking(Fleet.examine)
    check = blocking(Fleet.check)
    ping = blocking(Fleet.ping)
    facts = blocking(Fleet.facts)
    posture = blocking(Fleet.posture)
    attest = blocking(Fleet.attest)
    top = blocking(Fleet.top)
    journal = blocking(Fleet.journal)
    containers = blocking(Fleet.containers)
    mute = blocking(Fleet.mute)
    unmute = blocking(Fleet.unmute)
    exec = blocking(Fleet.exec)
    signal = blocking(Fleet.signal)
    push = blocking(Fleet.push)
    playbook = blocking(Fleet.playbook)
    confirm_playbook = blocking(Fleet.confirm_playbook)
    rollback_playbook = blocking(Fleet.rollback_playbook)
    provision = blocking(Fleet.provision)
    submit = blocking(Fleet.submit)  # type: ignore[arg-type]  # `**options` could contain `self`
    prepare_environments = blocking(Fleet.prepare_environments)
    environment = blocking(Fleet.environment)
    map = blocking(Fleet.map)  # type: ignore[arg-type]  # `**options` could contain `self`
    results = blocking(Fleet.results)
    events = blocking_iterator(Fleet.events)
    logs = blocking_iterator(Fleet.logs)
    stored_posture = blocking_iterator(Fleet.stored_posture)
    monitoring = blocking_context(Fleet.monitoring)


# Releases offered these names.
P = ParamSpec("P")
T = TypeVar("T")
R = TypeVar("R")
