"""Coordinate the nodes of a broadcast: start them, handle their messages, and collect the results.

The members are the nodes that take part. Each runs onnode.sh, and gets the numbered parts of an archive from its
feeder: another node, or the controller (this machine), whose name is "". `swarm` chooses the feeders, and `links`
connects them. The swarm demotes a slow node to the end of its chain. A node that cannot take part falls back: it gets
a direct transfer afterwards.

`fanout` collects the final result of each node. The precheck looks at a node's destination before the transfer.
onnode.sh sends these messages, each as one line of fields. A STATUS is an exit status, so 0 means success.

    ready DETAILS...                        the script has started; the details become the member's `ready`
    unfit REASON...                         the node cannot take part
    have PART, bad PART                     a part has arrived, and matches its hash or does not
    sent RECEIVER PART STATUS ERRORS...     the node has tried to forward a part
    unpacked STATUS ERRORS...               it has unpacked the archive
    placed STATUS ERRORS...                 it has moved the files to the destination, after our command `put`

A member adds the message `lost REASON...` itself when the node's channel ends.
"""

from __future__ import annotations

import asyncio
import math
import stat
import time
from collections.abc import Callable
from dataclasses import replace

from ..._base.causes import parse_cause
from ..._base.fanout import FanOut
from ...errors import SshError
from ...model import Node, clean
from ...settings import SshSettings
from ...ssh import Pool
from ...ssh.masters import ControlMasters
from .. import precheck
from ..existing import ROOT_MODE_MASK, Destination
from ..model import TransferPlan, TransferProgress, TransferResult, TransferStage, TransferStatus
from ..rsync import OnTransferProgress, RateMeter
from ..run import TransferRun
from ..sources import PushSources
from .install import build_install_command
from .latency import measure_latencies
from .links import RelayLinks
from .member import RelayMember, is_small_number, parse_ready
from .payload import (
    MIN_PART_SIZE,
    ArchiveManifest,
    ArchivePacker,
    ArchivePart,
    RelayError,
    build_manifest,
    part_size,
)
from .swarm import Instruction, Latencies, Swarm, build_chains

_READY_TIMEOUT = 30.0
"""Seconds for a node to report that it is ready."""
_HEARTBEAT_INTERVAL = 10.0
"""Seconds between the pings that keep the nodes' scripts alive."""
_DEMOTED_GRACE = 10.0
"""Minimum seconds that demoted nodes get after the others have finished."""
_STALL_TIMEOUT = 90.0
"""Seconds without a part arriving anywhere, after which the remaining nodes fall back."""
_MAX_PART_FAILURES = 3
"""Failed parts after which a link is given up."""
_DELTA_FRACTION = 0.1
"""A node that lacks at most this fraction of the data gets a direct rsync delta."""
_SPACE_FACTOR = 2.1
"""A node needs this multiple of the data's size as free space, because it may hold all parts and all files at once."""
_MESSAGE_WAIT = 0.5
"""Seconds to wait for a message before doing the other work of the main loop."""
_TICK_INTERVAL = 1.0
"""Seconds between the checks for slow nodes."""


class Relay:
    """The peer-to-peer phase of a broadcast. Call `run` once, then `close`."""

    def __init__(
        self,
        plan: TransferPlan,
        pool: Pool,
        settings: SshSettings,
        fanout: FanOut[TransferResult],
        on_progress: OnTransferProgress,
        on_note: Callable[[str], None],
    ) -> None:
        self._plan = plan
        self._pool = pool
        self._settings = settings
        self._fanout = fanout
        self._on_progress = on_progress
        self._on_note = on_note
        self._nodes = fanout.nodes
        self._sources = PushSources(plan)
        self._started = time.monotonic()
        self.fallbacks: dict[str, str] = {}
        """The nodes that need a direct transfer, with the reason."""
        self._members: dict[str, RelayMember] = {}
        self._warnings: dict[str, str] = {}
        """What the precheck has found on each node."""
        self._events: asyncio.Queue[tuple[RelayMember, list[str]]] = asyncio.Queue()
        """The messages that wait for the main loop, each with its sender."""
        self._ready: dict[str, asyncio.Future[None]] = {}
        """Completed when a node's script has reported that it is ready, or has failed."""
        self._latencies: Latencies = {}
        self._manifest = ArchiveManifest(entries=[], size=0, files=0)
        """The files to send. Empty until `run` has listed them."""
        self._swarm = Swarm(chains=[], latencies={})
        """Empty until `_distribute` has arranged the members."""
        self._links: RelayLinks | None = None
        self._parts: list[ArchivePart] = []
        """The parts that have been packed so far."""
        self._unpacked: set[str] = set()
        """The nodes that have unpacked the whole archive."""
        self._installing: set[str] = set()
        """The nodes that have been told to move their files to the destination."""
        self._failures: dict[tuple[str, str], int] = {}
        """The number of failed parts for each pair of feeder and receiver."""
        self._meters: dict[str, RateMeter] = {}
        self._reported_feeders: dict[str, str] = {}
        """The feeder of each node, as last told to the user."""
        self._only_demoted_since: float | None = None
        """When it was first seen that only demoted nodes still need parts."""
        self._closing: list[asyncio.Future[None]] = []
        """The members that are being closed in the background."""

    @property
    def elapsed(self) -> float:
        """Seconds since the broadcast started."""
        return time.monotonic() - self._started

    async def close(self) -> None:
        """Wait for all nodes to clean up."""
        await asyncio.gather(*(member.close() for member in self._members.values()), *self._closing)

    async def run(self) -> None:
        """Run until every node has a result or has fallen back. Raises RelayError if all must fall back."""
        self._manifest = await build_manifest(self._sources)
        if self._manifest.size < MIN_PART_SIZE:
            raise RelayError("less than 1 MB of data")
        if len(self._nodes) < 2:
            raise RelayError("only one node is selected")

        size = part_size(self._manifest.size, len(self._nodes))
        with ArchivePacker(self._plan, self._manifest, size) as packer:
            packing = asyncio.create_task(packer.run(self._on_packed))
            heartbeat = asyncio.create_task(self._send_heartbeats())
            try:
                await self._run_members(packer, packing)
            finally:
                packing.cancel()
                heartbeat.cancel()
                packer.stop()
                await asyncio.gather(packing, heartbeat, return_exceptions=True)

    async def _run_members(self, packer: ArchivePacker, packing: asyncio.Task[int]) -> None:
        """Start the nodes, and relay the data if at least two of them need it. `packing` runs the packer."""
        starts = [self._start_member(number, node) for number, node in enumerate(self._nodes)]
        await asyncio.gather(*starts)
        await self._exclude_up_to_date()
        if len(self._members) < 2:
            for name in list(self._members):
                await self._fall_back(name, "no other node can take part")
            return
        # The main loop does not run yet, so the measurement itself reads the nodes' replies from `_events`.
        self._latencies = await measure_latencies(list(self._members.values()), self._events, self._on_lost)
        await self._distribute(packer, packing)

    async def _send_heartbeats(self) -> None:
        """Keep the nodes' scripts alive during slow steps."""
        while True:
            await asyncio.sleep(_HEARTBEAT_INTERVAL)
            for member in self._members.values():
                member.send("ping")

    async def _distribute(self, packer: ArchivePacker, packing: asyncio.Task[int]) -> None:
        """Arrange the members in chains, open the links, and handle messages until no member is left to serve."""
        chains = build_chains(list(self._members), self._latencies)
        self._swarm = Swarm(chains, self._latencies, time.monotonic())
        self._swarm.produce(len(self._parts))  # tells it how many parts are packed already

        # These are the ssh logins over which the controller itself sends parts.
        async with ControlMasters(self._settings, ask=self._pool.keys.ask) as masters:
            self._links = RelayLinks(self._swarm, self._members, masters, packer, self._on_link, self._on_part_failed)
            try:
                for part in self._parts:
                    self._announce(part)
                self._apply(self._swarm.start())
                await self._process_events(packing)
            finally:
                await self._links.close()

    async def _start_member(self, number: int, node: Node) -> None:
        """Make a node a member. If that fails, the node falls back, or gets its final result."""
        self._on_progress(TransferProgress(node.name, TransferStage.CONNECTING))
        member = RelayMember(node, number, self._on_message)
        self._ready[node.name] = asyncio.get_running_loop().create_future()
        self._members[node.name] = member
        try:
            await self._start_script(member)
        except TimeoutError:
            await self._fall_back(node.name, "timed out waiting for the node's script")
        except RelayError as error:
            await self._fall_back(node.name, str(error))
        except precheck.RefusedError as error:
            await self._close_member(node.name)
            refused = TransferResult(node.name, TransferStatus.FAILED, error=str(error), via="peers", cause=error.cause)
            self._fanout.record(refused)
        except SshError as error:
            await self._close_member(node.name)
            unreachable = TransferResult.from_ssh_error(node.name, error)
            self._fanout.record(replace(unreachable, seconds=self.elapsed))

    async def _start_script(self, member: RelayMember) -> None:
        """Log in to a node, inspect its destination, start onnode.sh, and wait until that is ready.

        Raises RelayError if the node cannot take part. Also raises TimeoutError, RefusedError and SshError.
        """
        node = member.node
        if node.local:
            raise RelayError("the node is the controller")
        if node.is_login_encrypted:
            raise RelayError("the address or user is encrypted, and rsync's arguments would show it")
        connection = await self._pool.connect(node)

        async def run_command(text: str, input: bytes) -> bytes:
            done = await connection.run(text, input=input, timeout=_READY_TIMEOUT, limit=precheck.MAX_OUTPUT)
            return done.stdout

        destination = await precheck.inspect_destination(self._sources, run_command)
        await self._check_destination(destination)
        self._warnings[node.name] = destination.warning

        path, install_command = build_install_command(self._plan, self._manifest, destination)
        uses_gzip = self._manifest.uses_gzip(self._plan)
        await member.open(connection, path, install_command, uses_gzip, self._manifest.top_names)
        async with asyncio.timeout(_READY_TIMEOUT):
            await self._ready[node.name]

        assert member.ready
        if member.ready.free < _SPACE_FACTOR * self._manifest.size:
            raise RelayError("not enough disk space for both the parts and the files")

    async def _check_destination(self, destination: Destination) -> None:
        """Raise RelayError unless the relayed files can take the place of the existing ones as they are.

        A node installs all files in the same way. Only a direct transfer can treat some of them specially.
        """
        # `kept` names the directories that must keep their owner and mode. The install command can preserve only the
        # destination itself, whose name is "".
        if destination.kept - {""}:
            raise RelayError("the sources contain directories of the system or of a home")
        if destination.in_place:
            raise RelayError("existing files must keep their owners, ACLs or extended attributes")
        if destination.replaced_directories or destination.replaced_files:
            raise RelayError("a file replaces a directory, or a directory a file")
        if destination.heirs:
            raise RelayError("new files must get the group or the ACL of their directory")
        files_with_other_options = await asyncio.to_thread(destination.group_files, self._plan.options)
        if files_with_other_options:
            raise RelayError("existing files must keep their owners or modes")
        if destination.is_root and destination.existing and await self._would_root_change_modes(destination):
            raise RelayError("existing files must keep their owners or modes")

    async def _would_root_change_modes(self, destination: Destination) -> bool:
        """Whether an existing file has another mode than the new file that root would put in its place."""
        local = await self._sources.stat_all()
        for entry, info in local.items():
            file = destination.existing.get(entry.name)
            new_mode = info.st_mode & ROOT_MODE_MASK
            if file and stat.S_ISREG(file.mode) and stat.S_IMODE(file.mode) != new_mode:
                return True
        return False

    async def _exclude_up_to_date(self) -> None:
        """Use a dry run to exclude the nodes that already have all or most of the data."""
        # `has_data` says that some of the names to be sent exist at the node's destination.
        with_data = [member.node for member in self._members.values() if member.ready and member.ready.has_data]
        if not with_data:
            return
        dry_run = replace(self._plan, options=replace(self._plan.options, dry_run=True))
        outcomes = await TransferRun(
            dry_run, with_data, self._settings, pool=self._pool, stop=self._fanout.stop, ask=self._pool.keys.ask
        ).finish()

        for name, outcome in outcomes.items():
            if not outcome.ok:
                await self._fall_back(name, outcome.error)
            elif not outcome.changes:
                await self._close_member(name)
                done = TransferResult(name, TransferStatus.OK, exit=0, seconds=self.elapsed, warning=outcome.warning)
                self._fanout.record(done)
            elif outcome.size <= _DELTA_FRACTION * self._manifest.size:  # `outcome.size` is that of the changed files
                await self._fall_back(name, "most of the data is already present")

    async def _process_events(self, packing: asyncio.Task[int]) -> None:
        """Run the main loop, until every member has a result or has fallen back. `packing` runs the packer."""
        last_progress = time.monotonic()
        last_tick = last_progress
        while any(name not in self._fanout.results for name in self._members):
            has_progressed = await self._handle_next_message()
            if has_progressed:
                last_progress = time.monotonic()
            if packing.done() and self._swarm.total is None:  # the number of parts has not been announced yet
                self._announce_total(packing.result())
            self._install_unpacked()

            now = time.monotonic()
            if now - last_tick < _TICK_INTERVAL:
                continue
            last_tick = now
            self._apply(self._swarm.tick(now))  # reroutes around a slow node

            waiting = [name for name in self._swarm.nodes if not self._swarm.is_done(name)]
            if self._are_only_demoted_left(waiting):
                await self._limit_demoted(waiting, now)
            elif now - last_progress > _STALL_TIMEOUT:
                await self._remove_members(waiting, "the broadcast stalled")
                last_progress = now

    async def _handle_next_message(self) -> bool:
        """Wait a moment for a message from a node, and handle it. Return whether one came and shows progress."""
        try:
            async with asyncio.timeout(_MESSAGE_WAIT):
                member, fields = await self._events.get()
        except TimeoutError:
            return False
        return self._handle_message(member, fields)

    def _announce_total(self, count: int) -> None:
        """Tell the swarm and the nodes how many parts the complete archive has."""
        self._swarm.produce(count, last=True)
        for member in self._members.values():
            member.send("count", str(count))

    def _are_only_demoted_left(self, waiting: list[str]) -> bool:
        """Whether the archive is complete, and the nodes that are `waiting` for parts are all demoted ones."""
        if not waiting or self._swarm.total is None:
            return False
        return all(self._swarm.is_demoted(name) for name in waiting)

    async def _limit_demoted(self, names: list[str], now: float) -> None:
        """Give the last, demoted nodes half the time that the others have needed. After that, they fall back."""
        if not self._only_demoted_since:
            self._only_demoted_since = now
        time_of_others = self._only_demoted_since - self._started
        grace = max(_DEMOTED_GRACE, time_of_others / 2)
        if now - self._only_demoted_since > grace:
            await self._remove_members(names, "relaying was too slow")

    async def _remove_members(self, names: list[str], reason: str) -> None:
        """Take nodes out of their chains, and let them fall back."""
        for name in names:
            self._apply(self._swarm.remove(name, time.monotonic()))
            await self._fall_back(name, reason)

    def _install_unpacked(self) -> None:
        """Tell each node that has unpacked all parts to move the files to the destination, but only once."""
        for name in self._unpacked - self._installing:
            if name in self._members and self._swarm.is_done(name):
                self._installing.add(name)
                self._members[name].send("put")
                size = self._manifest.size
                feeder = self._feeder(name)
                self._on_progress(
                    TransferProgress(name, TransferStage.VERIFYING, bytes=size, total=size, feeder=feeder)
                )

    # messages from nodes

    def _on_message(self, member: RelayMember, fields: list[str]) -> None:
        """Queue a node's message for the main loop.

        While `_start_script` is waiting for the node, a message ends that wait instead, or is ignored.
        """
        ready = self._ready[member.name]
        if ready.done():
            self._events.put_nowait((member, fields))
            return

        match fields:
            case ["ready", *details]:
                try:
                    member.ready = parse_ready(details)
                    ready.set_result(None)
                except RelayError as error:
                    ready.set_exception(error)
            case ["unfit" | "lost", *words]:
                reason = " ".join(words)
                ready.set_exception(RelayError(reason[:300]))

    def _handle_message(self, member: RelayMember, fields: list[str]) -> bool:
        """Handle a message of onnode.sh, and return whether it shows progress. Invalid messages are ignored."""
        now = time.monotonic()
        name = member.name
        if self._members.get(name) is not member:  # it has left the broadcast
            return False
        # While a link is being opened, its two nodes send further kinds of messages, which `links` waits for.
        if self._links and self._links.handle_reply(member, fields):
            return True

        match fields:
            case ["have", part] if is_small_number(part) and int(part) < len(self._parts):
                self._apply(self._swarm.on_part(name, int(part), now))
                self._report_progress(name, now)
                return True
            case ["bad", part] if is_small_number(part):
                self._on_part_failed(self._feeder(name), name, int(part), "a part did not match its hash")
            case ["sent", number, part, code, *reason] if is_small_number(number) and is_small_number(part):
                # This node has tried to send a part to the node with that number.
                receiver = self._find_member(int(number))
                if code != "0" and receiver:
                    self._on_part_failed(name, receiver.name, int(part), " ".join(reason))
            case ["unpacked", "0", *_]:
                self._unpacked.add(name)
            case ["unpacked", _code, *reason]:
                self._on_lost(member, "cannot unpack the parts: " + " ".join(reason))
            case ["placed", code, *reason]:
                self._on_installed(member, code, " ".join(reason))
                return True
            case ["lost", *reason]:
                self._on_lost(member, " ".join(reason))
        return False

    def _on_installed(self, member: RelayMember, code: str, reason: str) -> None:
        """Record a node's result, after it has tried to move the files into place with the exit status `code`."""
        name = member.name
        seconds = self.elapsed
        if name not in self._installing or name in self._fanout.results:
            return

        feeder = self._feeder(name)
        if code == "0":
            size = self._manifest.size
            files = self._manifest.files
            result = TransferResult(name, TransferStatus.OK, exit=0, bytes=size, size=size, literal=size, files=files)
            progress = TransferProgress(name, TransferStage.DONE, bytes=size, total=size, files=files, feeder=feeder)
            self._on_progress(progress)
        else:
            result = TransferResult(
                name,
                TransferStatus.FAILED,
                exit=int(code) if is_small_number(code) else None,
                error=reason or f"the node's rsync exited with status {clean(code, 20)}",
                cause=parse_cause(reason),
            )
        warning = self._warnings.get(name, "")
        self._fanout.record(replace(result, seconds=seconds, via="peers", feeder=feeder, warning=warning))

    def _on_lost(self, member: RelayMember, reason: str) -> None:
        """Take a node whose script has failed out of its chain. It falls back, unless it already has a result."""
        name = member.name
        self._apply(self._swarm.remove(name, time.monotonic()))  # even a finished node may be feeding others
        if self._members.get(name) is member:
            self._drop_member(name, reason or "the node was lost")

    # events from links and the packer

    def _on_link(self, feeder: str, receiver: str, reason: str) -> None:
        """Record that a link is open, or find another feeder if there is a `reason` why it has failed."""
        now = time.monotonic()
        if not reason:
            self._swarm.on_linked(feeder, receiver, now)
            return

        self._on_note(f"{_describe_feeder(feeder)} cannot feed {receiver}: {clean(reason, 200)}")
        self._apply(self._swarm.on_link_failed(feeder, receiver, now, reason))
        for name, error in self._swarm.failed.items():  # the nodes for which no feeder is left
            self._drop_member(name, error or "no feeder can reach the node")

    def _on_part_failed(self, feeder: str, receiver: str, part: int, reason: str) -> None:
        """Have a part sent again, or give up the link if too many of its parts have failed."""
        is_current_link = self._swarm.feeders.get(receiver) == feeder
        if self._links is None or not is_current_link or self._swarm.has_part(receiver, part):
            return

        count = self._failures.get((feeder, receiver), 0) + 1
        self._failures[feeder, receiver] = count
        if count < _MAX_PART_FAILURES:
            self._links.resend(feeder, receiver, part)
        else:
            self._on_link(feeder, receiver, reason or "parts do not arrive")  # with a reason, the link counts as failed

    def _on_packed(self, part: ArchivePart) -> None:
        """Record a new part. Before the links exist, `_distribute` announces it later."""
        self._parts.append(part)
        if self._links:
            self._swarm.produce(len(self._parts))
            self._announce(part)

    def _announce(self, part: ArchivePart) -> None:
        """Tell all nodes a part's hash, and let the controller start sending the part."""
        for member in self._members.values():
            member.send("part", str(part.number), part.digest)
        assert self._links
        self._links.add_part(part)

    def _apply(self, instructions: list[Instruction]) -> None:
        """Carry out the swarm's instructions, and tell the user which feeders have changed."""
        if instructions and self._links:
            self._links.apply(instructions)
            self._report_feeders()

    def _report_feeders(self) -> None:
        """Tell the user about each node whose feeder has changed since the last call."""
        feeders = dict(self._swarm.feeders)
        for name, feeder in feeders.items():
            if self._reported_feeders.get(name) != feeder:
                self._on_note(f"{_describe_feeder(feeder)} feeds {name}")
        self._reported_feeders = feeders

    def _report_progress(self, name: str, now: float) -> None:
        """Report a node's progress in bytes, estimated from the share of the parts that it has."""
        size = self._manifest.size
        total_parts = self._swarm.total
        if not total_parts:  # the archive is not complete yet, so estimate it for a typical number of nodes
            total_parts = math.ceil(size / part_size(size, nodes=8))
        share = self._swarm.count_parts(name) / max(1, total_parts)
        received = min(size, int(share * size))

        meter = self._meters.setdefault(name, RateMeter())
        rate = meter.update(now, received)
        progress = TransferProgress(name, TransferStage.SENDING, received, size, rate, feeder=self._feeder(name))
        self._on_progress(progress)

    def _feeder(self, name: str) -> str:
        """Return the name of the node that feeds this one. "" means the controller, or that it is in no chain."""
        return self._swarm.feeders.get(name, "")

    def _find_member(self, number: int) -> RelayMember | None:
        """Return the member at this position among the nodes, or None if there is none."""
        name = self._nodes[number].name if number < len(self._nodes) else ""
        return self._members.get(name)

    def _drop_member(self, name: str, reason: str) -> None:
        """Let a node without a result fall back, and close it in the background."""
        if name in self._members and name not in self._fanout.results:
            self.fallbacks[name] = reason
            member = self._members.pop(name)
            self._closing.append(asyncio.ensure_future(member.close()))

    async def _fall_back(self, name: str, reason: str) -> None:
        """Leave a node to the direct transfer, and wait until its script has cleaned up."""
        self.fallbacks[name] = reason
        await self._close_member(name)

    async def _close_member(self, name: str) -> None:
        """Remove a node from the members, and wait until its script has cleaned up."""
        member = self._members.pop(name, None)
        if member:
            await member.close()


def _describe_feeder(feeder: str) -> str:
    return feeder or "the controller"
