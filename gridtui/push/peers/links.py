"""Measure, open and close the links from feeders to receivers.

For a link between nodes, the receiver adds a grant: a line in authorized_keys for one key, one address, one command and one minute. The
feeder logs in with the controller's agent, and the grant is removed. All parts then use that login.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path

from ..._base.cancellation import time_limit
from ...errors import SshError
from ...model import clean
from ...ssh import children, preamble, system
from ...ssh.masters import ControlMasters, MasterConnection
from .. import command
from .member import RelayMember
from .payload import ArchivePacker, ArchivePart, RelayError
from .swarm import CONTROLLER, Attach, Detach, Drop, Instruction, Latencies, Swarm

_FEED_SLOTS = 2
"""Parts sent concurrently, so that the link stays busy while one is being finished."""

OnPartSent = Callable[[str, int, str], None]
"""Receiver, part, and rsync's error (empty on success)."""


class ControllerFeed:
    """Sends parts in order from the controller to one node, with rsync over one login."""

    def __init__(
        self, masters: ControlMasters, member: RelayMember, parts: Path, first: int, skip: frozenset[int]
    ) -> None:
        assert member.ready
        self._masters = masters
        self._node = member.node
        self._directory = member.ready.directory
        self._parts = parts
        self._prints = member.prints
        self._first = first
        self._skip = skip
        self._queue: asyncio.Queue[int] = asyncio.Queue()
        self._task: asyncio.Task[None] | None = None

    def offer(self, part: int) -> None:
        """Queue a part, unless the node already has it."""
        if part >= self._first and part not in self._skip:
            self._queue.put_nowait(part)

    def start(self, on_link: Callable[[str], None], on_sent: OnPartSent) -> None:
        """Start sending. `on_link` receives the login error, or an empty string on success."""
        self._task = asyncio.create_task(self._run(on_link, on_sent), name=f"feed {self._node.name}")

    async def stop(self) -> None:
        """Stop sending and terminate the processes."""
        if self._task:
            self._task.cancel()
            await asyncio.wait([self._task])

    async def _run(self, on_link: Callable[[str], None], on_sent: OnPartSent) -> None:
        try:
            link = await self._masters.open(self._node)
        except SshError as error:
            on_link(str(error))
            return
        on_link("")
        async with asyncio.TaskGroup() as group:
            for _ in range(_FEED_SLOTS):
                group.create_task(self._work(link, on_sent))

    async def _work(self, link: MasterConnection, on_sent: OnPartSent) -> None:
        while True:
            part = await self._queue.get()
            if not (self._parts / str(part)).exists():
                continue  # all nodes have this part by now
            on_sent(self._node.name, part, await self._send(link, part))

    async def _send(self, link: MasterConnection, part: int) -> str:
        ssh = link.argv
        begin = ""
        more = []
        if self._prints:
            ssh = preamble.wrap_with_filter(ssh)
            begin = f"{preamble.BEGIN};"
            more = [preamble.BLOCKING]
        argv = [
            "rsync",
            "-W",
            "--timeout=30",
            f"--rsh={system.rsh(ssh)}",
            # `take` runs rsync and then notifies the node's script.
            f"--rsync-path={begin} cd {self._directory} && /bin/sh ./take",
            *more,
            "--",
            f"{self._parts}/{part}",
            system.rsync_path(self._node, f"{self._directory}/in/"),
        ]
        try:
            process = await children.start(argv, command.build_environment())
        except OSError as error:
            return f"cannot run rsync on this machine: {error.strerror}"
        try:
            out, stderr = await process.communicate()
            if process.returncode == 0:
                return ""
            text = clean(b" ".join((out + stderr).split()[-60:]), 300)
            return text or f"rsync exited with status {process.returncode}"
        finally:
            await children.terminate(process, 0)


_GRANT_TIMEOUT = 10.0
"""Seconds for a receiver to add a grant."""
_LOGIN_TIMEOUT = 20.0
"""Seconds for a feeder to log in."""

OnLink = Callable[[str, str, str], None]
"""Feeder, receiver, and error (empty if the link is open)."""
OnPartFailed = Callable[[str, str, int, str], None]
"""Feeder, receiver, part, error."""


class RelayLinks:
    """All links of one broadcast."""

    def __init__(
        self,
        swarm: Swarm,
        members: Mapping[str, RelayMember],
        masters: ControlMasters,
        packer: ArchivePacker,
        on_link: OnLink,
        on_part_failed: OnPartFailed,
    ) -> None:
        self._swarm = swarm
        self._members = members
        self._masters = masters
        self._packer = packer
        self._on_link = on_link
        self._on_part_failed = on_part_failed
        self._feeds: dict[str, ControllerFeed] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: dict[tuple[str, int, int], asyncio.Future[str]] = {}
        self._parts: dict[int, ArchivePart] = {}
        self._grants = 0

    def apply(self, instructions: list[Instruction]) -> None:
        """Carry out the swarm's instructions in the background."""
        for instruction in instructions:
            match instruction:
                case Attach(feeder=feeder, receiver=receiver):
                    self._start(
                        self._link_controller(receiver) if feeder == CONTROLLER else self._link_nodes(feeder, receiver)
                    )
                case Detach(feeder=feeder, receiver=receiver):
                    self._detach(feeder, receiver)
                case Drop(part=number):
                    self._parts.pop(number, None)
                    self._packer.drop(number)
                    for member in self._members.values():
                        member.send("drop", str(number))

    def add_part(self, part: ArchivePart) -> None:
        """Offer a new part to the nodes that the controller feeds."""
        self._parts[part.number] = part
        for feed in self._feeds.values():
            feed.offer(part.number)

    def resend(self, feeder: str, receiver: str, part: int) -> None:
        if feeder == CONTROLLER:
            feed = self._feeds.get(receiver)
            if feed:
                feed.offer(part)
        elif (member := self._members.get(feeder)) and (to := self._members.get(receiver)):
            member.send("again", str(to.number), str(part))

    def handle_reply(self, member: RelayMember, fields: list[str]) -> bool:
        """Handle a message if it is a reply about a grant or a link. Return whether it was."""
        match fields:
            case ["allowed" | "notallowed" as verb, grant] if grant.isascii() and grant.isdigit():
                key = ("grant", member.number, int(grant))
                answer = "" if verb == "allowed" else "cannot write authorized_keys"
            case ["linked" | "nolink" as verb, child, *reason] if child.isascii() and child.isdigit():
                key = ("link", member.number, int(child))
                answer = "" if verb == "linked" else " ".join(reason) or "cannot connect"
            case _:
                return False
        future = self._waiting.get(key)
        if future and not future.done():
            future.set_result(answer)
        return True

    async def close(self) -> None:
        """Cancel all pending work."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, *(feed.stop() for feed in self._feeds.values()), return_exceptions=True)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _detach(self, feeder: str, receiver: str) -> None:
        if feeder == CONTROLLER:
            feed = self._feeds.pop(receiver, None)
            if feed:
                self._start(feed.stop())
        elif (member := self._members.get(feeder)) and (to := self._members.get(receiver)):
            member.send("stop", str(to.number))

    async def _link_controller(self, receiver: str) -> None:
        member = self._members[receiver]
        assert member.ready
        attach = self._swarm.build_attach(receiver)
        if attach.feeder != CONTROLLER:
            return
        feed = ControllerFeed(self._masters, member, self._packer.directory, attach.first, frozenset(attach.skip))
        self._feeds[receiver] = feed
        for number in sorted(self._parts):
            feed.offer(number)
        feed.start(
            lambda reason: self._on_link(CONTROLLER, receiver, reason),
            lambda name, part, reason: self._on_part_failed(CONTROLLER, name, part, reason) if reason else None,
        )

    async def _link_nodes(self, feeder: str, receiver: str) -> None:
        source = self._members[feeder]
        target = self._members[receiver]
        assert source.ready
        assert target.ready
        self._grants += 1
        grant = self._grants
        try:
            await source.forward_agent()
            algorithms, known, blob = target.host_key()
            source.agent.hosts.add(blob)
            begin = f"{preamble.BEGIN};" if target.prints else ""
            target.send(
                "allow", str(grant), source.ready.address, source.agent.public, begin, source.ready.server_command
            )
            reason = await self._wait_for_reply("grant", target.number, grant, _GRANT_TIMEOUT)
            if reason:
                raise RelayError(reason)
            attach = self._swarm.build_attach(receiver)
            if attach.feeder != feeder:
                return
            source.send("key", str(target.number), known)
            if target.prints:
                source.send("prints", str(target.number))
            skip = ",".join(map(str, attach.skip)) or "-"
            at = (target.ready.user, target.ready.address, str(target.ready.port))
            source.send("feed", str(target.number), *at, algorithms, str(attach.first), skip)
            reason = await self._wait_for_reply("link", source.number, target.number, _LOGIN_TIMEOUT)
            if reason:
                raise RelayError(reason)
            self._on_link(feeder, receiver, "")
        except (RelayError, KeyError) as error:
            source.send("stop", str(target.number))
            self._on_link(feeder, receiver, str(error) or "the node was lost")
        finally:
            target.send("forbid", str(grant))

    async def _wait_for_reply(self, kind: str, number: int, which: int, seconds: float) -> str:
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._waiting[kind, number, which] = future
        try:
            async with time_limit(seconds):
                return await future
        except TimeoutError:
            return f"no answer within {seconds:g} s"
        finally:
            if self._waiting.get((kind, number, which)) is future:
                del self._waiting[kind, number, which]


_MEASURE_TIMEOUT = 4.0
"""Seconds for all latency measurements. Pairs without a result count as unmeasured."""
_NEIGHBOURS = 2
"""Neighbours measured on each side, in address order."""
_FULL_MESH = 4
"""Up to this many nodes, all pairs are measured. Each probe costs the server more than the client."""


async def measure_latencies(
    members: Sequence[RelayMember],
    events: asyncio.Queue[tuple[RelayMember, list[str]]],
    on_lost: Callable[[RelayMember, str], None],
) -> Latencies:
    """Measure the time that neighbours need to connect to each other's SSH port. `events` delivers the nodes' messages."""
    latencies: dict[tuple[str, str], float | None] = {}
    by_number = {str(member.number): member for member in members}
    pending = set()
    for member, other in _choose_pairs(sorted(members, key=_address_key)):
        assert other.ready
        member.send("reach", str(other.number), other.ready.address, str(other.ready.port))
        pending.add((member.name, other.name))
    with contextlib.suppress(TimeoutError):
        async with time_limit(_MEASURE_TIMEOUT):
            while pending:
                member, fields = await events.get()
                match fields:
                    case ["trip", number, microseconds] if to := by_number.get(number):
                        pair = (member.name, to.name)
                        if pair in pending:
                            pending.discard(pair)
                            if microseconds == "none":
                                latencies[pair] = None
                            elif microseconds.isascii() and microseconds.isdigit() and len(microseconds) < 10:
                                latencies[pair] = int(microseconds) / 1e6
                    case ["lost", *reason]:
                        pending = {pair for pair in pending if pair[0] != member.name}
                        on_lost(member, " ".join(reason))
    return latencies


def _choose_pairs(members: Sequence[RelayMember]) -> list[tuple[RelayMember, RelayMember]]:
    if len(members) <= _FULL_MESH:
        return [(member, other) for member in members for other in members if member is not other]
    steps = [step for step in range(-_NEIGHBOURS, _NEIGHBOURS + 1) if step]
    around = [
        (member, members[(index + step) % len(members)]) for index, member in enumerate(members) for step in steps
    ]
    return [(member, other) for member, other in dict.fromkeys(around) if member is not other]


def _address_key(member: RelayMember) -> tuple[int, bytes]:
    assert member.ready
    address = ipaddress.ip_address(member.ready.address)
    return address.version, address.packed
