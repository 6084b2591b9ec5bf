"""Who works on each node, and which node is free.

Samples show only terminals, desktops and GPU programs. The rest needs the test that `sleep` and `reboot` use, which is asked separately.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from ...errors import GridtuiError
from ...model import NOTHING, PingMethod, Status
from ...settings import state_folder
from ..feed import StatusFeed
from ..kit.states import StateKind, display_state

if TYPE_CHECKING:
    from ...playbooks.uses import NodeUse

INTERVAL, ASKED_INTERVAL = 120.0, 5.0
"""Seconds between two questions to a node: for the column, and while the user searches."""
MAX_AGE = 270.0
"""Seconds for which an answer counts."""
MAX_UNASKED_NODES = 100
CONCURRENCY = 16
BUSY_CPU, BUSY_LOAD = 25.0, 0.5
"""The percentage, and the load per CPU, from which a node without users is not free."""


class Usage(NamedTuple):
    users: Sequence[str] = ()
    word: str = ""
    """Without users: `free`, `busy`, or empty if that is not known."""

    def __str__(self) -> str:
        return ", ".join(self.users) or self.word


def is_loaded(status: Status) -> bool:
    metrics = status.sample.metrics if status.sample and status.reach.up else NOTHING
    return bool(metrics.get("cpu", 0) >= BUSY_CPU or metrics.get("load.cpu", 0) >= BUSY_LOAD)


def judge_usage(status: Status, uses: Sequence[NodeUse] | None) -> Usage:
    """`uses` is None if the node was not asked. It is then never free."""
    state = display_state(status)
    if state.no_data or (sample := status.sample) is None:
        return Usage()
    logins, gpus = (part if isinstance(part := sample.parts.get(name), tuple) else () for name in ("users", "gpus"))
    users = {login.user for login in logins if uses is None or not login.user.startswith("uid ")}
    users |= {use.user for use in uses or () if use.kind != "unseen"}
    users |= {process.user for gpu in gpus for process in gpu.processes}
    names = sorted(users - {""})
    if names:
        return Usage(names)
    cpu = sample.metrics.get("cpu")
    kinds = {use.kind for use in uses or ()}
    if (users and kinds != {"unknown"}) or is_loaded(status):
        return Usage(word="busy")
    is_usable = state.kind in (StateKind.UP, StateKind.WARNING) and status.reach.up
    return Usage(word="free" * (is_usable and cpu is not None and uses is not None and not users))


def _read_queue_time() -> float:
    """Return when the job queue last changed."""
    with suppress(OSError):
        return (state_folder() / "queue.db-wal").stat().st_mtime
    return 0.0


class UsageSurvey:
    """Asks the nodes only while the fleet screen needs the answers."""

    def __init__(self, feed: StatusFeed) -> None:
        self._feed = feed
        self._answers: dict[str, tuple[float, Sequence[NodeUse] | None]] = {}
        """When each node was asked, and its answer; None if the question failed."""
        self._waiting: dict[str, None] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._checked_at = 0.0

    def read(self, status: Status) -> Usage:
        name = status.node.name
        return judge_usage(status, self._answers[name][1] if self._is_current(name) else None)

    def _is_current(self, name: str) -> bool:
        return self._feed.replay is None and 0 <= self._feed.wall_clock() - self._asked_at(name) < MAX_AGE

    def _asked_at(self, name: str) -> float:
        return self._answers[name][0] if name in self._answers else -math.inf

    def list_awaited(self) -> list[str]:
        """Return the nodes that are being asked, and have no earlier answer to show meanwhile."""
        return [name for name in (*self._tasks, *self._waiting) if not self._is_current(name)]

    def update(self, is_asked: bool, is_shown: bool) -> None:
        """Unless the user has asked, a large fleet is left alone, and so is one that the background monitor watches."""
        fleet = self._feed.fleet
        now = time.monotonic()
        if self._feed.replay is not None or fleet.live.ping_method is PingMethod.NONE:
            return
        is_cheap = len(fleet.nodes) <= MAX_UNASKED_NODES and not fleet.live.attached
        if (is_asked or (is_shown and is_cheap)) and now >= self._checked_at + len(fleet.nodes) / 500:
            self._checked_at, now, queued_at = now, self._feed.wall_clock(), _read_queue_time()

            def is_due(name: str) -> bool:
                status = self._feed.status(name)
                asked_at = self._asked_at(name)
                may_have_job = asked_at < queued_at <= now and self.read(status).word == "free"
                pause = max(ASKED_INTERVAL, len(fleet.nodes) / 10) if is_asked or may_have_job else INTERVAL
                return abs(now - asked_at) > pause and bool(status.reach.up and status.sample)

            self._waiting |= dict.fromkeys(name for name in fleet.nodes if name not in self._tasks and is_due(name))
            self._ask_waiting()

    def _ask_waiting(self) -> None:
        """Each node has its own task, so that one that hangs does not delay the next questions to the others."""
        for name in list(islice(self._waiting, CONCURRENCY - len(self._tasks))):
            del self._waiting[name]
            self._tasks[name] = asyncio.create_task(self._ask(name))

    async def _ask(self, name: str) -> None:
        asked_at = self._feed.wall_clock()
        uses = None
        with suppress(GridtuiError, KeyError):  # the node is down or removed, which the table shows
            uses = await self._feed.fleet.queries.list_uses(name)
        if not self._is_current(name) or uses != self._answers[name][1]:
            self._feed.invalidate()
        self._answers[name] = asked_at, uses
        del self._tasks[name]
        self._ask_waiting()

    async def close(self) -> None:
        self._waiting.clear()
        for task in self._tasks.values():
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks.values())
