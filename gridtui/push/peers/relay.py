"""Coordinate the nodes of a broadcast: start them, handle their messages, and collect the results.

`swarm` chooses the feeders and `links` connects them. Nodes that cannot take part fall back to a direct transfer.
"""

from __future__ import annotations

import asyncio
import math
import stat
import time
from collections.abc import Callable
from dataclasses import replace

from ..._base.cancellation import time_limit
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
from .links import RelayLinks, measure_latencies
from .member import RelayMember, parse_ready
from .payload import (
    MIN_PART_SIZE,
    ArchiveManifest,
    ArchivePacker,
    ArchivePart,
    RelayError,
    build_install_command,
    build_manifest,
    part_size,
)
from .swarm import Instruction, Latencies, Swarm, build_chains

_READY_TIMEOUT = 30.0
"""Seconds for a node to report that it is ready."""
_HEARTBEAT_INTERVAL = 10.0
"""Seconds."""
_DEMOTED_GRACE = 10.0
"""Minimum seconds that demoted nodes get after the others have finished."""
_STALL_TIMEOUT = 90.0
"""Seconds without a part arriving anywhere, after which the remaining nodes fall back."""
_MAX_PART_FAILURES = 3
"""Failed parts after which a link is given up."""
_DELTA_FRACTION = 0.1
"""A node that lacks at most this fraction of the data gets a direct rsync delta."""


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
        self._ready: dict[str, asyncio.Future[None]] = {}
        self._latencies: Latencies = {}
        self._manifest = ArchiveManifest([], 0, 0)
        self._swarm = Swarm([], {})
        self._links: RelayLinks | None = None
        self._parts: list[ArchivePart] = []
        self._unpacked: set[str] = set()
        self._installing: set[str] = set()
        self._failures: dict[tuple[str, str], int] = {}
        self._meters: dict[str, RateMeter] = {}
        self._fed_by: dict[str, str] = {}
        self._closing: list[asyncio.Future[None]] = []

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
                await asyncio.gather(*(self._start_member(number, node) for number, node in enumerate(self._nodes)))
                await self._exclude_up_to_date()
                if len(self._members) < 2:
                    for name in list(self._members):
                        await self._fall_back(name, "no other node can take part")
                    return
                self._latencies = await measure_latencies(list(self._members.values()), self._events, self._on_lost)
                await self._distribute(packer, packing)
            finally:
                packing.cancel()
                heartbeat.cancel()
                packer.stop()
                await asyncio.gather(packing, heartbeat, return_exceptions=True)

    async def _send_heartbeats(self) -> None:
        """Keep the nodes' scripts alive during slow steps."""
        while True:
            await asyncio.sleep(_HEARTBEAT_INTERVAL)
            for member in self._members.values():
                member.send("ping")

    async def _distribute(self, packer: ArchivePacker, packing: asyncio.Task[int]) -> None:
        self._swarm = Swarm(build_chains(list(self._members), self._latencies), self._latencies, time.monotonic())
        self._swarm.produce(len(self._parts))
        async with ControlMasters(self._settings, self._pool.keys.ask) as masters:
            self._links = RelayLinks(self._swarm, self._members, masters, packer, self._on_link, self._on_part_failed)
            try:
                for part in self._parts:
                    self._announce(part)
                self._apply(self._swarm.start())
                await self._process_events(packing)
            finally:
                await self._links.close()

    async def _start_member(self, number: int, node: Node) -> None:
        """Log in to a node and start its script, or fall back."""
        self._on_progress(TransferProgress(node.name, TransferStage.CONNECTING))
        member = RelayMember(node, number, self._on_message)
        self._ready[node.name] = asyncio.get_running_loop().create_future()
        self._members[node.name] = member
        try:
            if node.local:
                raise RelayError("the node is the controller")
            if node.is_login_encrypted:
                raise RelayError("the address or user is encrypted, and rsync's arguments would show it")
            connection = await self._pool.connect(node)

            async def run_command(text: str, input: bytes) -> bytes:
                done = await connection.run(text, input=input, timeout=_READY_TIMEOUT, limit=precheck.MAX_OUTPUT)
                return done.stdout

            found = await precheck.inspect_destination(self._sources, run_command)
            await self._check_destination(found)
            self._warnings[node.name] = found.warning
            destination, text = build_install_command(self._plan, self._manifest, found)
            await member.open(
                connection, destination, text, self._manifest.uses_gzip(self._plan), self._manifest.top_names
            )
            async with time_limit(_READY_TIMEOUT):
                await self._ready[node.name]
            assert member.ready
            if member.ready.free < 2.1 * self._manifest.size:
                raise RelayError("not enough disk space for both the parts and the files")
        except TimeoutError:
            await self._fall_back(node.name, "timed out waiting for the node's script")
        except RelayError as error:
            await self._fall_back(node.name, str(error))
        except precheck.RefusedError as error:
            await self._fall_back(node.name, None)
            refused = TransferResult(node.name, TransferStatus.FAILED, error=str(error), via="peers", cause=error.cause)
            self._fanout.record(refused)
        except SshError as error:
            await self._fall_back(node.name, None)
            self._fanout.record(replace(TransferResult.from_ssh_error(node.name, error), seconds=self.elapsed))

    async def _check_destination(self, found: Destination) -> None:
        """Raise RelayError unless the relayed files can take the place of the existing ones as they are."""
        if found.kept - {""}:
            raise RelayError("the sources contain directories of the system or of a home")
        if found.in_place:
            raise RelayError("existing files must keep their owners, ACLs or extended attributes")
        if found.replaced_directories or found.replaced_files:
            raise RelayError("a file replaces a directory, or a directory a file")
        if found.heirs:
            raise RelayError("new files must get the group or the ACL of their directory")
        if await asyncio.to_thread(found.group_files, self._plan.options):
            raise RelayError("existing files must keep their owners or modes")
        if found.is_root and found.existing:
            for entry, info in (await self._sources.stat_all()).items():
                file = found.existing.get(entry.name)
                if file and stat.S_ISREG(file.mode) and stat.S_IMODE(file.mode) != info.st_mode & ROOT_MODE_MASK:
                    raise RelayError("existing files must keep their owners or modes")

    async def _exclude_up_to_date(self) -> None:
        """Use a dry run to exclude the nodes that already have most of the data."""
        seen = [member.node for member in self._members.values() if member.ready and member.ready.has_data]
        if not seen:
            return
        dry = replace(self._plan, options=replace(self._plan.options, dry_run=True))
        outcomes = await TransferRun(
            dry, seen, self._settings, pool=self._pool, stop=self._fanout.stop, ask=self._pool.keys.ask
        ).finish()
        for name, outcome in outcomes.items():
            if outcome.ok and not outcome.changes:
                await self._fall_back(name, None)
                done = TransferResult(name, TransferStatus.OK, exit=0, seconds=self.elapsed, warning=outcome.warning)
                self._fanout.record(done)
            elif not outcome.ok or outcome.size <= _DELTA_FRACTION * self._manifest.size:
                await self._fall_back(name, "most of the data is already present" if outcome.ok else outcome.error)

    async def _process_events(self, packing: asyncio.Task[int]) -> None:
        last_progress = last_tick = time.monotonic()
        late_since: float | None = None
        while any(name not in self._fanout.results for name in self._members):
            try:
                async with time_limit(0.5):
                    member, fields = await self._events.get()
            except TimeoutError:
                pass
            else:
                if self._handle_message(member, fields):
                    last_progress = time.monotonic()
            if packing.done() and self._swarm.total is None:
                self._swarm.produce(packing.result(), last=True)
                for member in self._members.values():
                    member.send("count", str(self._swarm.total))
            self._install_unpacked()
            now = time.monotonic()
            if now - last_tick >= 1:
                last_tick = now
                self._apply(self._swarm.tick(now))
                waiting = [name for name in self._swarm.nodes if not self._swarm.is_done(name)]
                if waiting and all(self._swarm.is_demoted(name) for name in waiting) and self._swarm.total is not None:
                    late_since = late_since or now
                    if now - late_since > max(_DEMOTED_GRACE, (late_since - self._started) / 2):
                        await self._remove_members(waiting, "relaying was too slow")
                elif now - last_progress > _STALL_TIMEOUT:
                    await self._remove_members(waiting, "the broadcast stalled")
                    last_progress = now

    async def _remove_members(self, names: list[str], reason: str) -> None:
        for name in names:
            self._apply(self._swarm.remove(name, time.monotonic()))
            await self._fall_back(name, reason)

    def _install_unpacked(self) -> None:
        for name in self._unpacked - self._installing:
            if name in self._members and self._swarm.is_done(name):
                self._installing.add(name)
                self._members[name].send("put")
                size = self._manifest.size
                feeder = self._feeder(name)
                self._on_progress(TransferProgress(name, TransferStage.VERIFYING, size, size, feeder=feeder))

    # messages from nodes

    def _on_message(self, member: RelayMember, fields: list[str]) -> None:
        waiting = self._ready[member.name]
        if not waiting.done():
            match fields:
                case ["ready", *rest]:
                    try:
                        member.ready = parse_ready(rest)
                        waiting.set_result(None)
                    except RelayError as error:
                        waiting.set_exception(error)
                case ["unfit" | "lost", *reason]:
                    waiting.set_exception(RelayError(" ".join(reason)[:300]))
            return
        self._events.put_nowait((member, fields))

    def _handle_message(self, member: RelayMember, fields: list[str]) -> bool:
        """Handle a message, and return whether it shows progress."""
        now = time.monotonic()
        name = member.name
        if self._members.get(name) is not member:
            return False
        if self._links and self._links.handle_reply(member, fields):
            return True
        match fields:
            case ["have", part] if _is_number(part) and int(part) < len(self._parts):
                self._apply(self._swarm.on_part(name, int(part), now))
                self._report_progress(name, now)
                return True
            case ["bad", part] if _is_number(part):
                self._on_part_failed(self._feeder(name), name, int(part), "a part did not match its hash")
            case ["sent", child, part, code, *reason] if _is_number(child) and _is_number(part):
                if code != "0" and (other := self._find_member(int(child))):
                    self._on_part_failed(name, other.name, int(part), " ".join(reason))
            case ["unpacked", code, *reason]:
                if code == "0":
                    self._unpacked.add(name)
                else:
                    self._on_lost(member, f"cannot unpack the parts: {' '.join(reason)}")
            case ["placed", code, *reason]:
                self._on_installed(member, code, " ".join(reason))
                return True
            case ["lost", *reason]:
                self._on_lost(member, " ".join(reason))
        return False

    def _on_installed(self, member: RelayMember, code: str, reason: str) -> None:
        name = member.name
        elapsed = self.elapsed
        if name not in self._installing or name in self._fanout.results:
            return
        size = self._manifest.size
        files = self._manifest.files
        feeder = self._feeder(name)
        if code == "0":
            done = TransferResult(
                name, TransferStatus.OK, 0, size, size, size, files, seconds=elapsed, via="peers", feeder=feeder
            )
            self._on_progress(TransferProgress(name, TransferStage.DONE, size, size, files=files, feeder=feeder))
        else:
            exit_ = int(code) if _is_number(code) else None
            error = reason or f"the node's rsync exited with status {clean(code, 20)}"
            done = TransferResult(
                name,
                TransferStatus.FAILED,
                exit_,
                error=error,
                seconds=elapsed,
                via="peers",
                feeder=feeder,
                cause=parse_cause(reason),
            )
        self._fanout.record(replace(done, warning=self._warnings.get(name, "")))

    def _on_lost(self, member: RelayMember, reason: str) -> None:
        name = member.name
        self._apply(self._swarm.remove(name, time.monotonic()))  # even a finished node may be feeding others
        if self._members.get(name) is member:
            self._drop_member(name, reason or "the node was lost")

    # events from links and the packer

    def _on_link(self, feeder: str, receiver: str, reason: str) -> None:
        now = time.monotonic()
        if not reason:
            self._swarm.on_linked(feeder, receiver, now)
            return
        self._on_note(f"{feeder or 'the controller'} cannot feed {receiver}: {clean(reason, 200)}")
        self._apply(self._swarm.on_link_failed(feeder, receiver, now, reason))
        for name, error in self._swarm.failed.items():
            self._drop_member(name, error or "no feeder can reach the node")

    def _on_part_failed(self, feeder: str, receiver: str, part: int, reason: str) -> None:
        if self._swarm.feeders.get(receiver) != feeder or self._links is None or self._swarm.has_part(receiver, part):
            return
        count = self._failures[feeder, receiver] = self._failures.get((feeder, receiver), 0) + 1
        if count < _MAX_PART_FAILURES:
            self._links.resend(feeder, receiver, part)
        else:
            self._on_link(feeder, receiver, reason or "parts do not arrive")

    def _on_packed(self, part: ArchivePart) -> None:
        self._parts.append(part)
        if self._links:
            self._swarm.produce(len(self._parts))
            self._announce(part)

    def _announce(self, part: ArchivePart) -> None:
        for member in self._members.values():
            member.send("part", str(part.number), part.digest)
        assert self._links
        self._links.add_part(part)

    def _apply(self, instructions: list[Instruction]) -> None:
        if instructions and self._links:
            self._links.apply(instructions)
            self._report_feeders()

    def _report_feeders(self) -> None:
        now = dict(self._swarm.feeders)
        for name, feeder in now.items():
            if self._fed_by.get(name) != feeder:
                self._on_note(f"{feeder or 'the controller'} feeds {name}")
        self._fed_by = now

    def _report_progress(self, name: str, now: float) -> None:
        size = self._manifest.size
        total = self._swarm.total or math.ceil(size / part_size(size, 8))
        share = self._swarm.count_parts(name) / max(1, total)
        received = min(size, int(share * size))
        rate = self._meters.setdefault(name, RateMeter()).update(now, received)
        progress = TransferProgress(name, TransferStage.SENDING, received, size, rate, feeder=self._feeder(name))
        self._on_progress(progress)

    def _feeder(self, name: str) -> str:
        return self._swarm.feeders.get(name, "")

    def _find_member(self, number: int) -> RelayMember | None:
        name = self._nodes[number].name if number < len(self._nodes) else ""
        return self._members.get(name)

    def _drop_member(self, name: str, reason: str) -> None:
        """Let a node without a result fall back, and close it in the background."""
        if name in self._members and name not in self._fanout.results:
            self.fallbacks[name] = reason
            self._closing.append(asyncio.ensure_future(self._members.pop(name).close()))

    async def _fall_back(self, name: str, reason: str | None) -> None:
        member = self._members.pop(name, None)
        if reason is not None:
            self.fallbacks[name] = reason
        if member:
            await member.close()


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 10
