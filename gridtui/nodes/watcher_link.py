"""Keep this machine's mutes in step with those of the team's watcher.

To *sync* is to make one exchange of `monitor.team.sharing`. While something *follows* the watcher, one request always
waits there for the next change. If the watcher fails, `ask` and `fetch_verdicts` raise, and other methods set `error`.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from .._base import platform
from ..errors import GridtuiError, StateError
from ..inventory import fold
from ..model import Mute, MuteKind, Verdict, clean
from ..monitor.health.causes import is_unobserved
from ..monitor.health.mutes import TeamNotes, get_team_key, is_changing_node, is_planned_outage
from ..monitor.mutes import MuteStore, get_user
from ..monitor.team import protocol, sharing
from ..monitor.team.protocol import Answer, WatcherError
from ..monitor.team.sharing import Outbox
from ..monitor.team.verdicts import WatchedProblems, decode_verdicts
from .watcher_client import PATIENCE, WatcherClient, describe_silence

if TYPE_CHECKING:
    from .access import NodeAccess

PATIENCE_AFTER_SUSPEND = 30.0
"""Seconds that waiting jobs give the watcher then. The connections to the nodes may come back before the one to it."""
TICK = 0.5
"""Seconds between the looks for changes that other processes have stored."""
RETRY_PAUSE = 2.0
"""Seconds after a failure. One that needs a person is retried after `protocol.MAX_WAIT`."""
_STALE = "newer mutes, drains and reboots of the team are unknown here"
_DELAYED = "the change holds only here, and not for colleagues or their jobs, until `gridtui alerts` can deliver it"


class WatcherLink:
    """The way to the watcher of one inventory. `on_change` is called when the mutes may have changed."""

    def __init__(self, name: str, access: NodeAccess, mutes: MuteStore, on_change: Callable[[], None]) -> None:
        self.name = name
        self._client = WatcherClient(name, access)
        self.ask = self._client.ask
        self._error: WatcherError | None = None
        self.answer: Answer | None = None
        """The reply to the latest sync that has worked."""
        self.shared_nodes: frozenset[str] = frozenset()
        """The nodes that the watcher knew then."""
        self.own_instance = ""
        """Set if this process has a watcher's socket. It need not follow itself."""
        self.on_warning: Callable[[str], None] = lambda text: None
        """Also gets the warnings about a followed watcher, for a front end that shows no events."""
        self._reported = ""
        """The reason in the latest of those warnings; empty if the watcher has worked since."""
        self._access = access
        self._mutes = mutes
        self._on_change = on_change
        self._alerts: Mapping[str, Sequence[str]] = {}
        """`TeamMutes.alerts` at the latest sync."""
        self._watched = WatchedProblems()
        self._revision: tuple[str, int] | None = None
        """The watcher's instance and revision at the latest sync."""
        self._syncs: set[asyncio.Task[None]] = set()
        """The syncs, and the work of `run_soon`, that have not ended."""
        self._running_sync: asyncio.Task[None] | None = None
        self._next_sync: asyncio.Task[None] | None = None
        """The sync that has not looked at the outbox yet, so that any number of callers can share it."""
        self._synced_at = -math.inf
        self._sent = Outbox()
        self._is_store_new = False
        """Whether the latest reply came from another file of mutes than the one before it."""
        self._follower: asyncio.Task[None] | None = None
        self._followers = 0
        """How many `following` contexts are open."""
        self._ticked_at = math.inf
        """When the follower last ran, on the boot clock; infinite while none runs."""
        self._unsettled_until = 0.0
        """Until when the follower's first answer is waited for, on the boot clock."""
        self._has_resumed = False
        """Whether that is after a suspend. The first failure then says nothing, because the network is not back."""

    @property
    def error(self) -> WatcherError | None:
        """Why the latest sync has failed."""
        return self._error

    @error.setter
    def error(self, error: WatcherError | None) -> None:
        self._error = error
        self._mutes.is_watcher_down = error is not None

    # ---- mutes ----

    async def sync(self, patience: float | None = None) -> None:
        """Deliver this machine's changes of mutes, and store the team's.

        Returns after `patience` seconds at the latest. The exchange then goes on if something follows the watcher.
        """
        task = self.start_sync()
        try:
            await asyncio.wait([task], timeout=patience)
            if not task.done() or task.cancelled():
                self.error = self.error or describe_silence(self.name)
        finally:
            self._synced_at = platform.read_boot_clock()
            if not self._followers:
                await _cancel([task])

    def start_sync(self) -> asyncio.Task[None]:
        """Return the task of a sync that delivers all changes so far."""

        async def sync_after(earlier: asyncio.Task[None] | None) -> None:
            if earlier and not earlier.done():
                await asyncio.wait([earlier])
            self._running_sync = self._next_sync
            self._next_sync = None
            await self._exchange()
            if self._is_store_new:  # the watcher has lost our mutes, which are in the outbox again
                await self._exchange()

        if self._next_sync is None or self._next_sync.done():
            self._next_sync = self._start(sync_after(self._running_sync))
        return self._next_sync

    async def sync_promptly(self) -> None:
        """Like `sync`. A single command waits for its login, which may ask for a passphrase; a dashboard does not."""
        await self.sync(PATIENCE if self.is_followed else None)

    async def deliver(self, changed: Sequence[Mute]) -> None:
        """Sync because these mutes have begun or ended, and warn of each change that stays on this machine."""
        if changed and not self.has_just_failed:
            await self.sync_promptly()
        if not self.error and (unseen := self._list_private(changed)):
            await self.measure_again(unseen)  # it takes an acknowledgement only for a problem that it has seen too
        if self.error:
            self._access.warn(describe_failure(self.error, _DELAYED if changed else _STALE))
            return

        unknown = {mute.node for mute in changed} - self.shared_nodes
        if unknown:
            text = f"the watcher {self.name} does not know {fold(unknown)}, so the change holds only here"
            self._access.warn(f"{text}; fix: add that to the watcher's inventory")
        if private := self._list_private(changed):
            text = f"the watcher {self.name} does not see a problem of {fold(private)}, which is acknowledged only here"
            self._access.warn(f"{text} for now; fix: repeat this if the watcher alerts")
        self._warn_of_late_maintenance(changed)

    def _list_private(self, changed: Sequence[Mute]) -> list[str]:
        """Return the watcher's nodes for which it has not taken one of these changes."""
        keys = {get_team_key(mute) for mute in changed if mute.node in self.shared_nodes}
        return sorted({mute.node for mute in self.collect_outbox().mutes if get_team_key(mute) in keys})

    def _warn_of_late_maintenance(self, changed: Sequence[Mute]) -> None:
        """Warn if a colleague is changing a node whose maintenance has just begun, and may not notice that in time."""
        now = time.time()
        maintenances = {get_team_key(mute) for mute in changed if mute.kind is MuteKind.MAINTENANCE}
        nodes = {mute.node for mute in self._mutes.list_active(now) if get_team_key(mute) in maintenances}
        texts = []
        for mute in self.list_colleagues_mutes():
            if mute.node in nodes and is_changing_node(mute, now):
                cause = f"{mute.node} may go down in spite of your maintenance: {mute.why} (by {mute.who})"
                texts.append(clean(f"{cause}; fix: ask {mute.who} before you work on it"))
        for text in dict.fromkeys(texts):
            self._access.warn(text)

    def list_confirmed(self, names: Iterable[str], kind: MuteKind) -> list[str]:
        """Return those of the nodes whose mutes of this kind the latest sync has delivered."""
        if self.error:
            return []
        undelivered = {mute.node for mute in self.collect_outbox().mutes if mute.kind is kind}
        return [name for name in dict.fromkeys(names) if name in self.shared_nodes and name not in undelivered]

    async def fetch_verdicts(self) -> dict[str, Verdict]:
        """Return the watcher's current verdicts without mutes, by node. Call it after a sync. Raises WatcherError."""
        if self.error:
            raise self.error
        return decode_verdicts(await self.ask("alerts", {}), self.shared_nodes)

    async def refresh(self) -> None:
        """Bring the team's mutes up to date, or warn once that this fails. It is cheap while something follows."""
        if self.is_followed:
            await self.catch_up()
        elif not self.has_just_failed:
            # The first login may ask for a passphrase. After a failure, the pool's pauses must not hold up each call.
            await self.sync(PATIENCE if self.error else None)
            self._report()

    def list_colleagues_mutes(self) -> list[Mute]:
        """Return the mutes and drains of the team's other members, including expired ones, as of the latest sync."""
        login = self._mutes.notes.logins.get(self.name) or get_user()
        return [mute for mute in self._mutes.list_all() if mute.is_shared and mute.who != login]

    def describe_missing_checks(self) -> str:
        """Name the checks of our inventory that the watcher's lacks, as of the latest sync; '' if it has all."""
        watched = self.answer.fields.get("checks") if self.answer else None
        if not isinstance(watched, dict):
            return ""
        nodes_by_check: dict[str, list[str]] = {}
        for name, node in self._mutes.nodes.items():
            known = watched.get(name)
            for check in node.checks:
                if isinstance(known, list) and check.name not in known:
                    nodes_by_check.setdefault(check.name, []).append(name)
        missing = [f"{check} of {fold(names)}" for check, names in nodes_by_check.items()]
        return f"the watcher {self.name} does not run these checks: {'; '.join(missing)}" if missing else ""

    def list_unseen_alerts(self, find_verdict: Callable[[str], Verdict | None]) -> list[str]:
        """Return the nodes for which the watcher has an alert that this machine's verdict lacks, as of the latest sync.

        Some problems are known only to a machine that has watched before, such as a unit that failed before a reboot.
        """
        if self.error:
            return []
        names = []
        for name, keys in self._alerts.items():
            verdict = find_verdict(name) if name in self._mutes.nodes else None
            if verdict is None:
                continue
            # Before a scheduled reboot, a node refuses our login, but the watcher is still logged in.
            if is_unobserved(verdict) and not is_planned_outage(verdict):
                continue
            own_keys = [reason.key for reason in verdict.reasons]
            if any(key not in own_keys for key in keys):
                names.append(name)
        return names

    @property
    def verdicts(self) -> Mapping[str, Verdict]:
        """The watcher's verdicts on unhealthy nodes at the latest sync; none if that has failed, or we are it."""
        return self._watched.verdicts if self._foreign_answer else {}

    @property
    def nodes_with_visible_containers(self) -> set[str]:
        """The nodes on which the watcher can see all containers, if there are any. Empty like `verdicts`."""
        answer = self._foreign_answer
        names = answer.fields.get("sees_containers") if answer else None
        return {name for name in self.shared_nodes if name in names} if isinstance(names, list) else set()

    @property
    def _foreign_answer(self) -> Answer | None:
        """The reply to the latest sync; None if that has failed, or this process is the watcher."""
        if self.error or self.answer is None or self.answer.instance == self.own_instance:
            return None
        return self.answer

    async def measure_again(self, names: Sequence[str]) -> None:
        """Have the watcher measure these nodes again, and sync."""
        async with self._access.hold_connections():
            with contextlib.suppress(WatcherError):  # an earlier release does not know this request
                await self.ask("measure", {"nodes": names})
            await self.sync(PATIENCE)

    def add_watched_problems(self, own: Verdict) -> Verdict:
        """Return a verdict with the problems that only the watcher sees, as of the latest sync; or else itself."""
        if self.error:
            return own
        verdict = self._watched.add_to(own)
        return own if verdict is own else self._mutes.apply(verdict, time.time())

    def describe_success(self, names: Iterable[str]) -> str:
        return f"{fold(names)}: shared with the team through the watcher {self.name}"

    def run_soon(self, work: Callable[[], Coroutine[Any, Any, None]]) -> bool:
        """Start `work`, which syncs, for a caller that cannot wait. Return False if there is no event loop for it."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return False
        self._start(work())
        return True

    async def finish(self) -> None:
        """Wait for the work that `run_soon` has started."""
        await asyncio.gather(*self._syncs)

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a sync in the background. `close` waits for it."""
        task = asyncio.create_task(work)
        self._syncs.add(task)
        task.add_done_callback(self._syncs.discard)
        return task

    async def close(self) -> None:
        """Give the changes that are on their way a moment to arrive."""
        syncs = list(self._syncs)
        try:
            if syncs and not self.error:
                await asyncio.wait(syncs, timeout=PATIENCE)
        finally:
            await _cancel(syncs)

    def collect_outbox(self) -> Outbox:
        """Return the changes that the watcher has not confirmed, as of the last look at the stored mutes."""
        return sharing.collect_outbox(self._mutes.list_all(), self._mutes.notes, self._mutes.nodes, time.time())

    async def _exchange(self, wait: float = 0.0) -> None:
        """Sync once. With `wait`, the watcher may take that many seconds to start, or to have a change."""
        await asyncio.to_thread(self._mutes.refresh)
        outbox = self.collect_outbox()
        self._sent = outbox
        self._is_store_new = False
        known = self._mutes.notes.watchers.get(self.name)
        fields = sharing.encode_outbox(outbox)
        fields["local"] = sharing.list_local_nodes(self._mutes.nodes, self.name)
        if wait and self._revision and not self.error:
            fields |= {"after": self._revision, "wait": wait}

        try:
            answer = await self.ask("mutes", fields, timeout=wait + PATIENCE, patience=wait if self.error else 0.0)
            team = sharing.read_team_mutes(answer, self._mutes.nodes)
            if team is None:
                raise WatcherError(self.name, "its reply is invalid")
        except WatcherError as error:
            self.error = error
            return

        def merge(stored: Sequence[Mute], team_notes: TeamNotes) -> list[Mute]:
            team_notes.logins[self.name] = answer.login
            if answer.is_own:  # the file already has the team's mutes, and may be newer than the reply
                sharing.confirm_ends(team_notes, outbox)
                return list(stored)
            team_notes.outages[self.name] = team.outages
            return sharing.merge(stored, team_notes, self.name, outbox, team)

        try:
            await asyncio.to_thread(self._mutes.change, merge, must_share=False)
        except StateError as error:  # the team's mutes still apply in this process
            self._mutes.error = error
        self.error = None
        self.answer = answer
        self._is_store_new = known is not None and known.store != team.seen.store
        self.shared_nodes = frozenset(team.nodes)
        self._revision = (team.seen.instance, team.seen.revision)
        self._alerts = team.alerts
        self._watched.verdicts = decode_verdicts(answer, team.nodes)
        if not answer.is_own:  # the watcher's machine knows when its problems began
            self._mutes.team_alerts = team.alerts
        self._on_change()

    # ---- following ----

    @contextlib.asynccontextmanager
    async def following(self) -> AsyncIterator[None]:
        """Keep the mutes in step with the team's during the context, and warn while that fails. Waits for nothing."""
        async with self._access.hold_connections():
            self.start_following()
            try:
                yield
            finally:
                await self.stop_following()

    def start_following(self) -> None:
        """Like `following`, until `stop_following`. The caller must hold the connections."""
        self._followers += 1
        if self._follower is None:
            self._unsettle(has_resumed=False)
            self._follower = asyncio.create_task(self._follow())

    async def stop_following(self) -> None:
        self._followers -= 1
        if self._followers or self._follower is None:
            return
        follower = self._follower
        self._follower = None
        await _cancel([follower])
        await self._deliver_news()
        await self.close()

    @property
    def warning(self) -> str:
        """The line that tells the user of `error`, or ''."""
        return describe_failure(self.error, _STALE) if self.error else ""

    @property
    def has_just_failed(self) -> bool:
        """Whether a sync has failed a moment ago, so that the same command need not wait for another."""
        return self.error is not None and platform.read_boot_clock() - self._synced_at < RETRY_PAUSE

    @property
    def is_followed(self) -> bool:
        return self._followers > 0

    @property
    def is_catching_up(self) -> bool:
        """Whether the team's mutes are being fetched after a start or a suspend. That ends after some seconds."""
        now = platform.read_boot_clock()
        return now < self._unsettled_until or now - self._ticked_at > PATIENCE

    async def catch_up(self) -> None:
        """Wait until `is_catching_up` is over, and warn if the team's mutes have not come."""
        while self.is_catching_up:  # noqa: ASYNC110 - it also ends by time
            await asyncio.sleep(0.02)
        self._report()

    def _unsettle(self, *, has_resumed: bool) -> None:
        """Make jobs wait for the next answer."""
        self._has_resumed = has_resumed
        self._revision = None  # the next reply comes at once
        self._ticked_at = platform.read_boot_clock()
        self._unsettled_until = self._ticked_at + (PATIENCE_AFTER_SUSPEND if has_resumed else PATIENCE)

    async def _follow(self) -> None:
        """Sync again and again. Tell the user when the watcher fails, and when it is back."""
        try:
            while not self.own_instance or self.answer is None or self.answer.instance != self.own_instance:
                was_working = self._revision is not None and self.error is None
                started = time.monotonic()
                await self._poll()
                if self.error and was_working:
                    continue  # a watcher that reloads is back at once
                if not self.is_catching_up:
                    self._report()
                if self.error:
                    pause = protocol.MAX_WAIT if self.error.is_lasting else RETRY_PAUSE
                    await self._pause(pause - (time.monotonic() - started))
        finally:
            self._ticked_at = math.inf
            self._unsettled_until = 0.0

    async def _poll(self) -> None:
        """Wait for the team's next change. Meanwhile, deliver those that are made on this machine."""
        is_first = self._revision is None and self.error is None
        poll = asyncio.create_task(self._exchange(wait=0.0 if is_first else protocol.MAX_WAIT))
        try:
            while not poll.done():
                await asyncio.wait([poll], timeout=TICK)
                if self._notice_suspend():
                    return  # the request may be lost, or its reply old
                if is_first and self._client.waits_for_user():
                    self._unsettle(has_resumed=False)
                if is_first and not self.is_catching_up:
                    self._report()
                await self._deliver_news()
            poll.result()
            if not (self.error and self._has_resumed):
                self._unsettled_until = 0.0
        finally:
            await _cancel([poll])

    async def _pause(self, seconds: float) -> None:
        for _ in range(math.ceil(seconds / TICK)):
            await asyncio.sleep(TICK)
            if self._notice_suspend():
                return

    def _notice_suspend(self) -> bool:
        """Whether this process has stood still since the last call. If so, jobs wait for the next answer."""
        now = platform.read_boot_clock()
        has_stood_still = now - self._ticked_at > PATIENCE
        self._ticked_at = now
        if has_stood_still:
            self._unsettle(has_resumed=True)
        return has_stood_still

    async def _deliver_news(self) -> None:
        """Start a sync if the outbox has a change that was not sent yet."""
        await asyncio.to_thread(self._mutes.refresh)
        outbox = self.collect_outbox()
        if not self.error and not outbox.is_within(self._sent):
            self._sent = outbox
            self.start_sync()

    def _report(self) -> None:
        """Tell the user if the followed watcher has failed for a new reason, or is back."""
        if self._revision is None and self.error is None:
            self.error = describe_silence(self.name)
        reason = self.error.reason if self.error else ""
        if self.error and reason != self._reported:
            self._access.warn(self.warning)
            self.on_warning(self.warning)
        elif self._reported and not reason:
            self._access.inform(f"the watcher {self.name} answers again")
        self._reported = reason


def describe_failure(error: GridtuiError, consequence: str) -> str:
    """Return the line that says why the watcher cannot be used, what follows from that, and how to fix it."""
    return "; ".join(filter(None, (error.message, consequence, error.hint)))


async def _cancel(tasks: Sequence[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    if tasks:
        await asyncio.wait(tasks)
