"""Open and close the links over which the parts of a broadcast travel.

A part is a numbered piece of the archive. A link leads from a feeder, which is the controller (this machine) or a node,
to a receiver. Members are the nodes that take part; each runs onnode.sh, which takes the commands that are sent here.
In these commands, a node is known by its `number`. A member's `ready` holds what its script has reported at the start,
such as its address and its private directory. The swarm is the object that chooses each node's feeder.

For a link between nodes, the receiver adds a grant: a line in authorized_keys for one key, one address, one command and
one minute. The feeder logs in with the controller's agent, and the grant is removed. All parts then use that login.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Mapping
from pathlib import Path

from ...errors import SshError
from ...model import clean
from ...ssh import children, preamble, system
from ...ssh.masters import ControlMasters, MasterConnection
from .. import command
from .member import RelayMember, is_digits
from .payload import ArchivePacker, ArchivePart, RelayError
from .swarm import CONTROLLER, Attach, Detach, Drop, Instruction, Swarm

_FEED_SLOTS = 2
"""Parts sent concurrently, so that the link stays busy while one is being finished."""

OnPartSent = Callable[[str, int, str], None]
"""Receiver, part, and rsync's error (empty on success)."""


class ControllerFeed:
    """Sends parts in order from the controller to one node, with rsync over one login.

    `parts` is the local directory with the parts. The node needs those from `first` on, except the ones in `skip`.
    """

    def __init__(
        self, masters: ControlMasters, member: RelayMember, parts: Path, first: int, skip: frozenset[int]
    ) -> None:
        assert member.ready
        self._masters = masters
        self._node = member.node
        self._directory = member.ready.directory
        self._parts = parts
        self._shell_prints_text = member.prints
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
        """Log in, tell `on_link` the outcome, and send queued parts until the task is cancelled."""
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
        """Send one queued part after another, and tell `on_sent` the outcome of each."""
        while True:
            part = await self._queue.get()
            if not (self._parts / str(part)).exists():
                continue  # all nodes have this part by now
            error = await self._send(link, part)
            on_sent(self._node.name, part, error)

    async def _send(self, link: MasterConnection, part: int) -> str:
        """Send one part with rsync. Return the error, or "" on success."""
        argv = self._build_argv(link, part)
        try:
            process = await children.start(argv, command.build_environment())
        except OSError as error:
            return f"cannot run rsync on this machine: {error.strerror}"

        try:
            stdout, stderr = await process.communicate()
            if process.returncode == 0:
                return ""
            last_words = (stdout + stderr).split()[-60:]
            return clean(b" ".join(last_words), 300) or f"rsync exited with status {process.returncode}"
        finally:
            await children.terminate(process, grace=0)

    def _build_argv(self, link: MasterConnection, part: int) -> list[str]:
        """Return the rsync command that delivers one part."""
        ssh = link.argv
        print_marker = ""
        more_options = []
        if self._shell_prints_text:
            # The node's login shell prints text. So the node prints a marker, and a filter drops all text up to it.
            ssh = preamble.wrap_with_filter(ssh)
            print_marker = f"{preamble.BEGIN};"
            more_options = [preamble.BLOCKING]  # `--blocking-io`, which the filter needs
        return [
            "rsync",
            "-W",  # send whole files, without the delta algorithm
            "--timeout=30",
            f"--rsh={system.rsh(ssh)}",
            # `take` is a script that onnode.sh has written. It runs rsync, and then reports the delivery to onnode.sh.
            f"--rsync-path={print_marker} cd {self._directory} && /bin/sh ./take",
            *more_options,
            "--",
            f"{self._parts}/{part}",
            system.rsync_path(self._node, f"{self._directory}/in/"),
        ]


_GRANT_TIMEOUT = 10.0
"""Seconds for a receiver to add a grant."""
_LOGIN_TIMEOUT = 20.0
"""Seconds for a feeder to log in."""

OnLink = Callable[[str, str, str], None]
"""Feeder, receiver, and error (empty if the link is open)."""
OnPartFailed = Callable[[str, str, int, str], None]
"""Feeder, receiver, part, error."""


class RelayLinks:
    """All links of one broadcast. The swarm decides which links exist, and this class carries that out."""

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
        """The links that begin at the controller, by the receiver's name."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._waiting: dict[tuple[str, int, int], asyncio.Future[str]] = {}
        """The replies that `_wait_for_reply` is waiting for, by its first three arguments."""
        self._parts: dict[int, ArchivePart] = {}
        """The parts that some node still needs, by number."""
        self._grants = 0
        """The number of the latest grant."""

    def apply(self, instructions: list[Instruction]) -> None:
        """Carry out the swarm's instructions in the background."""
        for instruction in instructions:
            match instruction:
                case Attach(feeder=feeder, receiver=receiver):
                    self._attach(feeder, receiver)
                case Detach(feeder=feeder, receiver=receiver):
                    self._detach(feeder, receiver)
                case Drop(part=number):
                    self._drop_part(number)

    def add_part(self, part: ArchivePart) -> None:
        """Offer a new part to the nodes that the controller feeds."""
        self._parts[part.number] = part
        for feed in self._feeds.values():
            feed.offer(part.number)

    def resend(self, feeder: str, receiver: str, part: int) -> None:
        """Make a feeder send a part once more."""
        if feeder == CONTROLLER:
            feed = self._feeds.get(receiver)
            if feed:
                feed.offer(part)
        else:
            self._instruct_feeder(feeder, "again", receiver, str(part))

    def handle_reply(self, member: RelayMember, fields: list[str]) -> bool:
        """Pass a message to `_wait_for_reply` if it is a reply about a grant or a link. Return whether it is one.

        A receiver answers `allowed GRANT` or `notallowed GRANT`. A feeder answers `linked RECEIVER` or
        `nolink RECEIVER REASON...`.
        """
        match fields:
            case ["allowed" | "notallowed" as verb, grant] if is_digits(grant):
                key = ("grant", member.number, int(grant))
                error = "" if verb == "allowed" else "cannot write authorized_keys"
            case ["linked", receiver, *_] if is_digits(receiver):
                key = ("link", member.number, int(receiver))
                error = ""
            case ["nolink", receiver, *reason] if is_digits(receiver):
                key = ("link", member.number, int(receiver))
                error = " ".join(reason) or "cannot connect"
            case _:
                return False
        future = self._waiting.get(key)
        if future and not future.done():
            future.set_result(error)
        return True

    async def close(self) -> None:
        """Cancel all pending work."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, *(feed.stop() for feed in self._feeds.values()), return_exceptions=True)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        """Run a coroutine in the background, until it ends or `close` cancels it."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _attach(self, feeder: str, receiver: str) -> None:
        """Open a link in the background."""
        if feeder == CONTROLLER:
            self._start(self._link_controller(receiver))
        else:
            self._start(self._link_nodes(feeder, receiver))

    def _detach(self, feeder: str, receiver: str) -> None:
        """Close a link, without waiting for that."""
        if feeder == CONTROLLER:
            feed = self._feeds.pop(receiver, None)
            if feed:
                self._start(feed.stop())
        else:
            self._instruct_feeder(feeder, "stop", receiver)

    def _drop_part(self, number: int) -> None:
        """Delete a part that all nodes have, here and on the nodes."""
        self._parts.pop(number, None)
        self._packer.drop(number)
        for member in self._members.values():
            member.send("drop", str(number))

    def _instruct_feeder(self, feeder: str, verb: str, receiver: str, *arguments: str) -> None:
        """Send a feeding node a command about its receiver, unless one of the two has left the broadcast."""
        source = self._members.get(feeder)
        target = self._members.get(receiver)
        if source and target:
            source.send(verb, str(target.number), *arguments)

    async def _link_controller(self, receiver: str) -> None:
        """Start sending parts from this machine to a node, unless the node has got another feeder meanwhile."""
        member = self._members[receiver]
        assert member.ready
        attach = self._swarm.build_attach(receiver)  # the node's present feeder, and the parts that it needs
        if attach.feeder != CONTROLLER:
            return
        feed = ControllerFeed(self._masters, member, self._packer.directory, attach.first, frozenset(attach.skip))
        self._feeds[receiver] = feed
        for number in sorted(self._parts):
            feed.offer(number)

        def on_link(error: str) -> None:
            self._on_link(CONTROLLER, receiver, error)

        def on_sent(name: str, part: int, error: str) -> None:
            if error:
                self._on_part_failed(CONTROLLER, name, part, error)

        feed.start(on_link, on_sent)

    async def _link_nodes(self, feeder: str, receiver: str) -> None:
        """Make one node log in to another and feed it, and tell `on_link` the outcome. The grant is always removed."""
        source = self._members[feeder]
        target = self._members[receiver]
        assert source.ready
        assert target.ready
        self._grants += 1
        grant = self._grants
        try:
            # The source logs in with a key in our agent, which signs only for the hosts that it is told about.
            await source.forward_agent()
            algorithms, known_hosts_text, host_key = target.host_key()
            source.agent.hosts.add(host_key)
            await self._request_grant(source, target, grant)

            attach = self._swarm.build_attach(receiver)
            if attach.feeder != feeder:  # the swarm has chosen another feeder meanwhile
                return
            source.send("key", str(target.number), known_hosts_text)  # so that it can verify the target
            await self._request_login(source, target, algorithms, attach)
            self._on_link(feeder, receiver, "")  # no error
        except (RelayError, KeyError) as error:  # KeyError: the swarm has removed the receiver
            source.send("stop", str(target.number))  # it may have begun to feed the target
            self._on_link(feeder, receiver, str(error) or "the node was lost")
        finally:
            target.send("forbid", str(grant))  # removes the grant

    async def _request_grant(self, source: RelayMember, target: RelayMember, grant: int) -> None:
        """Make the target add the grant with this number, so that the source can log in. Raises RelayError."""
        assert source.ready
        # If the target's login shell prints text, a marker shows the source where that text ends.
        print_marker = f"{preamble.BEGIN};" if target.prints else ""
        public_key = source.agent.public
        allowed_command = source.ready.server_command  # rsync's server, which receives the parts
        target.send("allow", str(grant), source.ready.address, public_key, print_marker, allowed_command)
        error = await self._wait_for_reply("grant", target.number, grant, _GRANT_TIMEOUT)
        if error:
            raise RelayError(error)

    async def _request_login(self, source: RelayMember, target: RelayMember, algorithms: str, attach: Attach) -> None:
        """Make the source log in to the target, and start sending the parts in `attach`. Raises RelayError.

        These are the parts from `attach.first` on, except those in `attach.skip`. `algorithms` are those of the
        target's host key.
        """
        assert target.ready
        if target.prints:  # its login shell prints text, which the source must filter out
            source.send("prints", str(target.number))
        login = (target.ready.user, target.ready.address, str(target.ready.port))
        skipped_parts = ",".join(map(str, attach.skip)) or "-"  # a field must not be empty
        source.send("feed", str(target.number), *login, algorithms, str(attach.first), skipped_parts)
        error = await self._wait_for_reply("link", source.number, target.number, _LOGIN_TIMEOUT)
        if error:
            raise RelayError(error)

    async def _wait_for_reply(self, kind: str, member_number: int, subject: int, seconds: float) -> str:
        """Wait until `handle_reply` gets a member's reply. Return its error, or "" on success.

        `kind` is "grant" or "link", and `subject` is the number of the grant or of the receiver.
        """
        key = (kind, member_number, subject)
        future: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._waiting[key] = future
        try:
            async with asyncio.timeout(seconds):
                return await future
        except TimeoutError:
            return f"no answer within {seconds:g} s"
        finally:
            if self._waiting.get(key) is future:  # a newer attempt may have taken the key
                del self._waiting[key]
