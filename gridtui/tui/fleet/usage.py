"""Who works on each node, and which node is free.

The monitor's samples show only terminals, desktops and GPU programs. All other uses of a node need the test that
`gridtui sleep` and `gridtui reboot` run, so the survey asks the nodes separately.

A use is one thing that keeps a node busy. It has a `kind` and a `user`, which is empty if it has no particular owner.
Two kinds of use are special. `unknown` means that running work may be hidden from our login. `unseen` means that there
are job files which only root can read, and does not keep a node from being free.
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
from ...model import NOTHING, PingMethod, Sample, Status
from ...settings import state_folder
from ..feed import StatusFeed
from ..kit.states import StateKind, display_state
from ..kit.text import StyledText, plain
from .reasons import find_scheduled_reboot

if TYPE_CHECKING:
    from ...playbooks.uses import NodeUse

INTERVAL = 120.0
"""Seconds between two questions to a node while the column USERS is shown."""
SEARCH_INTERVAL = 5.0
"""Seconds between two questions to a node while the user searches for users or free nodes."""
MAX_AGE = 270.0
"""Seconds for which an answer counts."""
MAX_NODES_WITHOUT_SEARCH = 100
"""The largest fleet that is surveyed only because the column is shown."""
CONCURRENCY = 16
_NODES_CHECKED_PER_SECOND = 500
"""On average, `UsageSurvey.update` checks at most so many nodes per second for whether a question is due."""
BUSY_CPU = 25.0
"""The CPU percentage from which a node without users is not free."""
BUSY_LOAD = 0.5
"""The load per CPU from which a node without users is not free."""


class Usage(NamedTuple):
    """Who works on a node, or else whether it is free."""

    users: Sequence[str] = ()
    word: str = ""
    """Without users: `free`, `busy`, or empty if that is not known."""

    def __str__(self) -> str:
        return ", ".join(self.users) or self.word


def format_usage(usage: Usage) -> StyledText:
    """Return `used by ann, bo`, `free` or `busy`. The text is empty if none of these is certain."""
    if usage.users:
        return ("used by ", "dim"), (plain(str(usage)), "accent")
    if usage.word:
        return ((usage.word, "ok" if usage.word == "free" else "dim"),)
    return ()


def is_loaded(status: Status) -> bool:
    """Return whether a node's CPU or load is too high for it to count as free."""
    metrics = status.sample.metrics if status.sample and status.reach.up else NOTHING
    return bool(metrics.get("cpu", 0) >= BUSY_CPU or metrics.get("load.cpu", 0) >= BUSY_LOAD)


def judge_usage(status: Status, uses: Sequence[NodeUse] | None) -> Usage:
    """Decide who works on a node, from its last sample and from the `uses` that it reported when it was asked.

    The result has the users' names. Without any, it is "busy", "free", or empty if neither is certain. `uses` is None
    if the node was not asked. Such a node is never free, and nor is one that has scheduled a reboot.
    """
    state = display_state(status)
    sample = status.sample
    if state.no_data or sample is None:
        return Usage()

    users = _collect_users(sample, uses)
    names = sorted(users - {""})  # "" stands for a use without a particular owner
    if names:
        return Usage(names)

    # A use without an owner makes the node busy. The exception is `unknown`, which only says that work may be hidden:
    # with no other use, the node is neither busy nor free.
    has_nameless_use = "" in users
    has_only_unknown_uses = uses and all(use.kind == "unknown" for use in uses)
    has_nameless_work = has_nameless_use and not has_only_unknown_uses
    if has_nameless_work or is_loaded(status):
        return Usage(word="busy")

    will_reboot = find_scheduled_reboot(status) is not None
    is_usable = state.kind in (StateKind.UP, StateKind.WARNING) and status.reach.up and not will_reboot
    is_known = uses is not None and sample.metrics.get("cpu") is not None
    if is_usable and is_known and not has_nameless_use:
        return Usage(word="free")
    return Usage()


def _collect_users(sample: Sample, uses: Sequence[NodeUse] | None) -> set[str]:
    """Return the users of logins, GPU programs and other uses. "" stands for a use by nobody in particular."""
    users: set[str] = set()

    # A part of a sample is a tuple only if it was measured.
    logins = sample.parts.get("users")
    if isinstance(logins, tuple):
        users.update(login.user for login in logins)
    if uses is not None:
        # A sample may know a user only as `uid 1000`. The node's answer has the name.
        users = {user for user in users if not user.startswith("uid ")}
        users.update(use.user for use in uses if use.kind != "unseen")

    gpus = sample.parts.get("gpus")
    if isinstance(gpus, tuple):
        for gpu in gpus:
            users.update(process.user for process in gpu.processes)
    return users


def _read_queue_time() -> float:
    """Return when the job queue last changed, or 0 if that is not known."""
    with suppress(OSError):
        # The queue is an SQLite database, which writes every change to this log file first.
        return (state_folder() / "queue.db-wal").stat().st_mtime
    return 0.0


class _Answer(NamedTuple):
    """What a node said about its uses."""

    asked_at: float
    uses: Sequence[NodeUse] | None
    """None if the question failed."""


class UsageSurvey:
    """Asks the nodes who works on them, but only while the fleet screen needs the answers."""

    def __init__(self, feed: StatusFeed) -> None:
        self._feed = feed
        self._answers: dict[str, _Answer] = {}
        self._waiting: dict[str, None] = {}
        """The nodes that wait for their question, as an ordered set."""
        self._expired: set[str] = set()
        """The nodes that are due before their pause is over."""
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """The questions that are under way, by node."""
        self._checked_at = 0.0
        """The monotonic time at which `update` last looked for nodes to ask."""

    def read(self, status: Status) -> Usage:
        """Return who works on a node, as far as that is known now."""
        name = status.node.name
        uses = self._answers[name].uses if self._is_current(name) else None
        return judge_usage(status, uses)

    def _is_current(self, name: str) -> bool:
        """Return whether a node has an answer that still counts. In a replay of the past, none does."""
        if self._feed.replay is not None:
            return False
        age = self._feed.wall_clock() - self._asked_at(name)
        return 0 <= age < MAX_AGE

    def _asked_at(self, name: str) -> float:
        return self._answers[name].asked_at if name in self._answers else -math.inf

    def expire(self, name: str) -> None:
        """Ask a node again at the next update, because there is a sign that its users have changed."""
        self._expired.add(name)

    def list_awaited(self) -> list[str]:
        """Return the nodes that are being asked, and have no earlier answer to show meanwhile."""
        return [name for name in (*self._tasks, *self._waiting) if not self._is_current(name)]

    def update(self, is_asked: bool, is_shown: bool) -> None:
        """Ask the nodes whose answers are due, if the screen needs the answers.

        `is_asked` means that the user has asked for the answers, by a search for users or free nodes. `is_shown` means
        that the column USERS is shown. The column alone is not enough if the fleet is large, or if the background
        monitor watches it.
        """
        fleet = self._feed.fleet
        if self._feed.replay is not None:
            return
        has_only_prometheus_data = fleet.live.ping_method is PingMethod.NONE
        if has_only_prometheus_data:
            return
        # The dashboard is `attached` if it gets its data from the background monitor.
        is_cheap = len(fleet.nodes) <= MAX_NODES_WITHOUT_SEARCH and not fleet.live.attached
        is_needed = is_asked or (is_shown and is_cheap)
        if not is_needed:
            return

        # The loop below looks at every node, so it runs less often in a larger fleet.
        next_check_at = self._checked_at + len(fleet.nodes) / _NODES_CHECKED_PER_SECOND
        monotonic_now = time.monotonic()
        if monotonic_now < next_check_at:
            return
        self._checked_at = monotonic_now

        now = self._feed.wall_clock()
        queue_changed_at = _read_queue_time()
        for name in fleet.nodes:
            if name not in self._tasks and self._is_due(name, is_asked, now, queue_changed_at):
                self._waiting[name] = None
        self._ask_waiting()

    def _is_due(self, name: str, is_searching: bool, now: float, queue_changed_at: float) -> bool:
        """Return whether a node is reachable and should be asked again.

        The pause between two questions is short while the user searches. It is also short for a free node after the
        job queue has changed.
        """
        status = self._feed.status(name)
        asked_at = self._asked_at(name)
        # A free node may have got a job if the queue has changed since its answer.
        may_have_job = asked_at < queue_changed_at <= now and self.read(status).word == "free"
        pause = INTERVAL
        if is_searching or may_have_job:
            pause = max(SEARCH_INTERVAL, len(self._feed.fleet.nodes) / 10)  # at most ten questions per second

        has_rested = name in self._expired or abs(now - asked_at) > pause  # the clock may have been set back
        return has_rested and bool(status.reach.up and status.sample) and not status.node.ping_only

    def _ask_waiting(self) -> None:
        """Start the questions to the waiting nodes, up to `CONCURRENCY` at a time.

        Each node has its own task, so that one that hangs does not delay the next questions to the others.
        """
        for name in list(islice(self._waiting, CONCURRENCY - len(self._tasks))):
            del self._waiting[name]
            self._tasks[name] = asyncio.create_task(self._ask(name))

    async def _ask(self, name: str) -> None:
        """Ask one node and store its answer. Have the screen redrawn if that is news, and go on to the next node."""
        asked_at = self._feed.wall_clock()
        self._expired.discard(name)
        uses = None
        with suppress(GridtuiError, KeyError):  # the node is down or removed, which the table shows
            uses = await self._feed.fleet.queries.list_uses(name)
        if not self._is_current(name) or uses != self._answers[name].uses:
            self._feed.invalidate()
        self._answers[name] = _Answer(asked_at, uses)
        del self._tasks[name]
        self._ask_waiting()

    async def close(self) -> None:
        """Cancel all questions, and wait for them to end."""
        self._waiting.clear()
        for task in self._tasks.values():
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks.values())
