"""Wake nodes and put them to sleep.

A sleeping node has a mute of the kind ASLEEP, which silences its alerts and ends when it is up again. It is woken by
the user's own command, or by Wake-on-LAN: a "magic packet" to its network card. That packet is a broadcast, so it must
come from the node's own network: from this machine, or from another node there, which is called a relay.

`Wake` and `Sleep` are operations. For each node, `inspect` is called first, and returns a plan as the value of a
PLANNED outcome. Unless this is a dry run, `apply` then carries out that plan.

A `NodeHandle` gives access to one node. Its `entry` is the node as the inventory has it, and `reach(other)` returns a
handle on another node or login. `entry.for_jobs()` is the same node with the login that runs jobs. A `Machine` is what
we have last observed about a node, such as its network interfaces. The `MachineStore` keeps that on disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from ... import ping
from ..._base.scripts import read_stripped_script
from ...errors import Cause, GridtuiError, LoginError, SshError
from ...exec.model import ExecResult, ExecStatus
from ...exec.scripts import is_sudo_failure
from ...model import MuteKind, Node, clean, duration
from ...monitor.network import Interface, Machine, MachineStore, read_listing, split_interfaces
from ...ssh import portable
from ..handles import NodeBatch, NodeHandle
from ..operation import Operation
from ..outcome import Outcome, ScriptError, SkipError, Status

if TYPE_CHECKING:
    from ...playbooks.uses import NodeUse
    from ...ssh.connection import Completed, Connection

TIMEOUT = 300.0
"""Seconds for a node to wake or to go down."""
RESEND_AFTER = 10.0
"""Seconds between magic packets."""
_WAKE_PORT = 9
_SCRIPT = Path(__file__).with_suffix(".sh")
_MAX_CARDS = 32
_MAX_ASKED = 32
"""The most nodes that are asked whether they can be a relay."""
_MAX_RELAYS = 3
_MAX_REASONS = 5
_GUEST_NETWORK = re.compile("docker|br-[0-9a-f]{12}|virbr|podman|cni|lxc|lxd|incus|veth")
"""The start of the name of an interface for containers or virtual machines."""


@dataclass(frozen=True, slots=True)
class PowerResult:
    """The outcome on one node, as `wake --json` and `sleep --json` print it."""

    node: str
    ok: bool
    text: str
    changed: bool = False

    @classmethod
    def from_outcome[Value](cls, outcome: Outcome[Value], operation: Operation[Value]) -> PowerResult:
        return cls(outcome.node, outcome.ok, operation.describe(outcome), outcome.status is Status.CHANGED)


@dataclass(frozen=True, slots=True)
class WakePlan:
    """How a node is woken. Without `senders`, that is done by its `gridtui_wake_command`."""

    method: str
    """The way in words, for messages: `gridtui_wake_command`, or `Wake-on-LAN from web1`."""
    cards: Sequence[Interface] = ()
    senders: Sequence[Node | None] = ()
    """The machines that send Wake-on-LAN. None is this one."""


class Wake(Operation[WakePlan]):
    """Wakes nodes and waits for their logins, for `gridtui wake`.

    A node that does not wake then counts as down, and no longer as asleep.
    """

    name = "wake"
    changes = True
    is_interruptible = True
    is_witnessed = False

    def __init__(self, timeout: float = TIMEOUT) -> None:
        self._timeout = timeout
        self._machines = MachineStore()
        self._started = time.monotonic()

    async def inspect(self, node: NodeHandle) -> Outcome[WakePlan]:
        """Plan how the node is woken, unless it answers already.

        If it cannot be woken, raise GridtuiError. Except in a dry run, it then no longer counts as asleep.
        """
        try:
            if await node.answers():
                return Outcome(node.name, Status.OK, message="already awake")
            plan = await self._choose_method(node)
        except GridtuiError:
            if not node.is_dry_run:
                await _clear_asleep(node)
            raise
        return Outcome(node.name, Status.PLANNED, message=f"would use {plan.method}", value=plan)

    async def _choose_method(self, node: NodeHandle) -> WakePlan:
        """Prefer the user's own command to Wake-on-LAN. Raises GridtuiError if neither is possible."""
        if node.entry.wake_command:
            return WakePlan("gridtui_wake_command")
        cards = _list_cards(self._machines.refresh().get(node.entry))
        senders = await _find_senders(node, cards, self._machines)
        names = ", ".join(_name_sender(sender) for sender in senders)
        return WakePlan(f"Wake-on-LAN from {names}", cards, senders)

    async def apply(self, node: NodeHandle, plan: Outcome[WakePlan]) -> Outcome[WakePlan]:
        """Wake the node. If that fails, end its mute, so that it counts as down, and raise GridtuiError."""
        try:
            await self._wake(node, plan.require_value())
        except GridtuiError:
            await _clear_asleep(node)
            raise
        # The login for jobs may have failed while the node slept. Let it try again at once.
        node.reach(node.entry.for_jobs()).reconnect()
        elapsed = time.monotonic() - self._started
        return Outcome(node.name, Status.CHANGED, message=f"awake after {duration(elapsed)}")

    async def _wake(self, node: NodeHandle, plan: WakePlan) -> None:
        """Run the user's command or send magic packets, and wait for a login. Raises GridtuiError."""
        try:
            async with asyncio.timeout(self._timeout):
                if node.entry.wake_command:
                    await _run_command(node.entry, plan.method, node.entry.wake_command)
                await _wait_for_login(node, plan)  # this sends the magic packets, if the plan has senders
        except TimeoutError:
            message = f"no login within {duration(self._timeout)} after {plan.method}"
            raise GridtuiError(message, cause=Cause.TIMEOUT) from None

    def describe_change(self, plan: Outcome[WakePlan]) -> str:
        return plan.require_value().method

    def describe(self, outcome: Outcome[WakePlan]) -> str:
        return outcome.message if outcome.ok else f"cannot wake: {outcome.message}"


async def _wait_for_login(node: NodeHandle, plan: WakePlan) -> None:
    """Wait until the node answers, and repeat the plan's magic packets. Raises GridtuiError if nobody can send them."""
    resend_at = 0.0
    while True:
        if plan.senders and time.monotonic() >= resend_at:
            errors = await asyncio.gather(*(_send_packets(node, sender, plan.cards) for sender in plan.senders))
            if all(errors):
                raise GridtuiError(errors[0])
            resend_at = time.monotonic() + RESEND_AFTER
        await asyncio.sleep(1)
        if await node.answers():
            return


async def _send_packets(node: NodeHandle, sender: Node | None, cards: Sequence[Interface]) -> str:
    """Let `sender`, or else this machine, send a magic packet to each card. Return an error message, or ""."""
    try:
        if sender is None:
            _send_from_here(cards)
            return ""
        arguments: list[str] = []
        for card in cards:
            arguments += _find_packet_target(card)
        connection = await node.reach(sender).connect()
        done = await _run_as_login(connection, "send", *arguments)
    except (SshError, OSError) as error:
        return f"{_name_sender(sender)} cannot send: {error}"
    if done.exit_status:
        return f"{sender.name} cannot send: {clean(done.stderr.strip(), 200)}"
    return ""


def _send_from_here(cards: Sequence[Interface]) -> None:
    """Send a magic packet to each card on this machine's network: 6 bytes 0xff, and 16 times the card's MAC."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        for card in cards:
            if _is_on_our_network(card):
                mac, broadcast = _find_packet_target(card)
                sender.sendto(bytes.fromhex("ff" * 6 + mac * 16), (broadcast, _WAKE_PORT))


def _find_packet_target(card: Interface) -> tuple[str, str]:
    """Return a card's MAC without colons, and the broadcast address of its network."""
    return card.mac.replace(":", ""), str(card.address.network.broadcast_address)


def _name_sender(sender: Node | None) -> str:
    return sender.name if sender else "this machine"


@dataclass(frozen=True, slots=True)
class SleepPlan:
    """How a node is put to sleep."""

    verb: str
    """For systemctl: `suspend` or `poweroff`."""
    method: str
    """The way in words, for messages: `gridtui_sleep_command`, or `systemctl suspend`."""
    note: str = ""
    """Which uses of the node could not be seen. It begins with `; `, to be appended to a message."""


class Sleep(Operation[SleepPlan]):
    """Puts nodes to sleep, for `gridtui sleep`. It refuses a node that is in use, or could not be woken again."""

    name = "sleep"
    changes = True
    is_interruptible = True
    is_witnessed = False

    def __init__(
        self,
        timeout: float = TIMEOUT,
        *,
        off: bool = False,
        force: bool = False,
        others: Collection[str] = (),
        unattended: bool = False,
    ) -> None:
        """Prepare one run. With `off`, nodes are powered off instead of suspended.

        With `force`, a node sleeps even if it is in use or could not be woken. `others` are nodes that may fall asleep
        too, so they cannot be relays. If the run is `unattended`, sudo gets no password.
        """
        self.needs_root = not unattended  # the executor provides sudo passwords only if this is set
        self._timeout = timeout
        self._off = off
        self._force = force
        self._sleepers = set(others)
        self._machines = MachineStore()

    async def inspect_all(self, batch: NodeBatch[SleepPlan]) -> Sequence[Outcome[SleepPlan]]:
        """Inspect all selected nodes. They are about to sleep, so none of them can be a relay for another."""
        self._sleepers.update(node.name for node in batch.nodes)
        return await batch.inspect(self.inspect)

    async def inspect(self, node: NodeHandle) -> Outcome[SleepPlan]:
        """Plan how the node goes to sleep. Raises SkipError if it is in use, and GridtuiError if it cannot wake."""
        if node.entry.local:
            raise SkipError("it is this machine", cause=Cause.NOT_APPLICABLE)
        try:
            done = await _run_as_login(await node.connect(), "inspect")
        except SshError:
            if node.name in await node.list_muted(MuteKind.ASLEEP):
                return Outcome(node.name, Status.OK, message="already asleep")
            raise

        # The lines are `busy REASON` if the CPU is in use, `deaf CARD` for each card with Wake-on-LAN off, and
        # `suspends` if the node can suspend to memory.
        state = done.stdout.splitlines()
        machine = await _learn_cards(node, self._machines)
        note = ""
        if not self._force:
            note = await _require_unused(node, state)
            await self._require_wakeable(node, state, machine)

        can_suspend = b"suspends" in state
        verb = "suspend" if can_suspend and not self._off else "poweroff"
        method = "gridtui_sleep_command" if node.entry.sleep_command else f"systemctl {verb}"
        plan = SleepPlan(verb, method, note)
        return Outcome(node.name, Status.PLANNED, message=f"would run {method}{note}", value=plan)

    async def _require_wakeable(self, node: NodeHandle, state: Sequence[bytes], machine: Machine) -> None:
        """Raise GridtuiError if nothing could wake the node again. `state` has the lines of `inspect` in power.sh."""
        if node.entry.wake_command:
            return
        cards = _list_cards(machine)
        # A card is deaf if Wake-on-LAN is off for it.
        if cards and all(f"deaf {card.name}".encode() in state for card in cards):
            hint = (
                f"fix: enable it in the firmware, and run `sudo ethtool -s {cards[0].name} wol g`; "
                "to keep it after a boot, set ethernet.wake-on-lan to magic in NetworkManager, "
                "or WakeOnLan=magic in the card's systemd.link file"
            )
            raise GridtuiError("Wake-on-LAN is off", hint=hint)
        # This raises GridtuiError if no machine that stays awake could send the magic packet.
        await _find_senders(node, cards, self._machines, self._sleepers)

    async def apply(self, node: NodeHandle, plan: Outcome[SleepPlan]) -> Outcome[SleepPlan]:
        """Mute the node as asleep, and put it to sleep. If that fails, end the mute again, and raise GridtuiError."""
        details = plan.require_value()
        if not self._force:
            # Check again: someone may have logged in while we waited for the plans of slower nodes.
            await _require_unused(node, state=())  # without `state`, the CPU is not checked
        await node.mute(MuteKind.ASLEEP)  # first, so that no monitor raises an alert
        try:
            await self._switch_off(node, details)
        except GridtuiError:
            await _clear_asleep(node)
            raise
        return Outcome(node.name, Status.CHANGED, message=self._describe_state(node, details) + details.note)

    async def _switch_off(self, node: NodeHandle, plan: SleepPlan) -> None:
        """Put the node to sleep, and wait until it no longer answers. Raises GridtuiError."""
        try:
            async with asyncio.timeout(self._timeout):
                if node.entry.sleep_command:
                    await _run_command(node.entry, plan.method, node.entry.sleep_command)
                else:
                    await _call_systemctl(node, plan)
                with contextlib.suppress(LoginError):  # stop waiting if the node begins to reject our login
                    while await node.answers():  # noqa: ASYNC110 - only asking shows that it is down
                        await asyncio.sleep(1)
        except TimeoutError:
            message = f"it still answers {duration(self._timeout)} after {plan.method}"
            raise GridtuiError(message, cause=Cause.TIMEOUT) from None

    def _describe_state(self, node: NodeHandle, plan: SleepPlan) -> str:
        if node.entry.sleep_command:
            return "asleep"
        if plan.verb == "suspend":
            return "suspended"
        return "powered off" if self._off else "powered off, because it cannot suspend"

    def describe_change(self, plan: Outcome[SleepPlan]) -> str:
        return plan.require_value().method

    def describe(self, outcome: Outcome[SleepPlan]) -> str:
        return outcome.message if outcome.ok else f"cannot sleep: {outcome.message}"


async def _require_unused(node: NodeHandle, state: Sequence[bytes]) -> str:
    """Raise SkipError if the node is in use. Otherwise return a note about the uses that could not be seen, or "".

    `state` has the lines of `inspect` in power.sh, which may report a busy CPU.
    """
    from ...playbooks.uses import read_uses

    uses = await _list_uses(node)
    # A use of the kind `unseen` only says that some job files could not be read. It does not keep the node awake.
    unseen = [use for use in uses if use.kind == "unseen"]
    note = "".join(f"; {use}" for use in unseen)
    if unseen and node.entry.job_user:
        # The login for jobs may see what our own cannot.
        uses += await read_uses(await node.reach(node.entry.for_jobs()).connect())

    reasons = list(dict.fromkeys(str(use) for use in uses if use.kind != "unseen"))
    reasons += [clean(line.removeprefix(b"busy "), 200) for line in state if line.startswith(b"busy ")]
    reasons += await node.list_claims()
    if len(reasons) > _MAX_REASONS:
        reasons[_MAX_REASONS:] = [f"and {len(reasons) - _MAX_REASONS} more"]
    if reasons:
        raise SkipError("; ".join(reasons), cause=Cause.IN_USE)
    return note


async def _list_uses(node: NodeHandle) -> list[NodeUse]:
    """Return who or what uses the node. Ask as root if possible, and otherwise as the login."""
    from ...playbooks.uses import build_script, parse_uses, read_uses

    done = await _try_as_root(node, build_script())
    if done is None or done.status is ExecStatus.FAILED:
        # With `sudo`, this still becomes root if that needs no password.
        return await read_uses(await node.connect(), sudo=True)
    return parse_uses(done.stdout.decode(errors="replace"))


async def _call_systemctl(node: NodeHandle, plan: SleepPlan) -> None:
    """Run the plan's verb of systemctl: as root if possible, and otherwise as the login. Raises GridtuiError."""
    as_root = await _try_as_root(node, read_stripped_script(_SCRIPT), "sleep", plan.verb)
    if as_root is not None:
        # Status 1 with a message is an error. Any other failure may mean that the node has gone down, as intended.
        if as_root.exit == 1 and as_root.stderr:
            raise GridtuiError(f"{plan.method}: {as_root.error}")
        return
    with contextlib.suppress(SshError):  # it may go down before it replies
        done = await _run_as_login(await node.connect(), "sleep", plan.verb, timeout=10)
        # An error has a status and a message. A node that has gone down reports no status, which gives -1.
        if done.exit_status > 0 and done.stderr:
            message = f"{plan.method}: {clean(done.stderr.strip(), 200)}"
            hint = "allow it in sudoers, or set gridtui_sleep_command"
            raise GridtuiError(message, hint=hint, cause=Cause.SUDO_REFUSED)


async def _try_as_root(node: NodeHandle, script: str, *arguments: str) -> ExecResult | None:
    """Run a script as root. Return None if the login cannot become root, so that the caller must do without.

    Raises ScriptError for a wrong sudo password.
    """
    if not node.has_sudo_password:
        return None
    done = await node.run(script, *arguments, root=True, check=False, timeout=50)  # a failure is not raised
    if done.cause is Cause.WRONG_SUDO_PASSWORD:
        raise ScriptError(done)
    return None if is_sudo_failure(done) else done


async def _clear_asleep(node: NodeHandle) -> None:
    with contextlib.suppress(GridtuiError):
        await node.unmute(MuteKind.ASLEEP)


async def read_period(connection: Connection) -> str:
    """Return a text that changes with each boot and each suspend. Raises SshError.

    It ends with the number of suspends, or with `unknown`.
    """
    done = await _run_as_login(connection, "period")
    return clean(done.stdout.strip(), 100)


async def _run_as_login(connection: Connection, *arguments: str, timeout: float = 40) -> Completed:
    """Run power.sh with these arguments, without becoming root first. Raises SshError."""
    return await connection.run(portable(read_stripped_script(_SCRIPT), *arguments), timeout=timeout)


async def _find_senders(
    node: NodeHandle, cards: Sequence[Interface], machines: MachineStore, sleepers: Collection[str] = ()
) -> list[Node | None]:
    """Return the machines that can send a magic packet to the node's `cards`. None stands for this machine.

    Two sites may use the same addresses, so several machines send. The `sleepers` are left out. Raises GridtuiError if
    there is no sender.
    """
    if not cards:
        hint = f"run `gridtui facts {node.name}` while it is on, or set gridtui_wake_command"
        raise GridtuiError("its hardware address is unknown", hint=hint)

    can_send_from_here = any(_is_on_our_network(card) for card in cards)
    relays = await _find_relays(node, cards, machines, sleepers, can_send_from_here)
    if can_send_from_here:
        return [None, *relays]
    if not relays:
        hint = "keep one node there running, or set gridtui_wake_command"
        raise GridtuiError(f"no machine on {cards[0].address.network} could wake it", hint=hint)
    return [*relays]


async def _find_relays(
    node: NodeHandle,
    cards: Sequence[Interface],
    machines: MachineStore,
    sleepers: Collection[str],
    can_send_from_here: bool,
) -> list[Node]:
    """Return a few other nodes that answer now, and that are on the network of one of the `cards`.

    The `sleepers` are left out. With `can_send_from_here`, a relay is only a second chance, so we try just one node
    that is known to be on that network. Otherwise we also try nodes whose network is not known yet.
    """
    networks = {card.address.network for card in cards}

    def is_neighbour(machine: Machine) -> bool:
        return any(card.address.network in networks for card in _list_cards(machine))

    def is_worth_asking(other: Node) -> bool:
        # A `ping_only` device has no login, and a `local` node is this machine.
        if other.name == node.name or other.name in sleepers or other.ping_only or other.local:
            return False
        machine = machines.get(other)
        if machine.interfaces:
            return is_neighbour(machine)
        return not can_send_from_here

    async def answers_as_neighbour(other: Node) -> bool:
        with contextlib.suppress(SshError):
            return is_neighbour(await _learn_cards(node.reach(other), machines))
        return False

    asleep = await node.list_muted(MuteKind.ASLEEP)
    candidates = [other for other in node.inventory.values() if is_worth_asking(other)]
    # Nodes that are awake come first, and among them those whose network is known.
    candidates.sort(key=lambda other: (other.name in asleep, not machines.get(other).interfaces))
    if can_send_from_here:
        candidates = [other for other in candidates if other.name not in asleep][:1]
    candidates = candidates[:_MAX_ASKED]

    answers = await asyncio.gather(*(answers_as_neighbour(other) for other in candidates))
    relays = [other for other, is_relay in zip(candidates, answers, strict=True) if is_relay]
    return relays[:_MAX_RELAYS]


def _is_on_our_network(card: Interface) -> bool:
    """Return whether this machine would reach the card from an address in the card's own network."""
    source = ping.find_source_address(card.ip)
    if not source:  # there is no route, or only one over loopback
        return False
    return ip_address(source) in card.address.network


async def _learn_cards(node: NodeHandle, machines: MachineStore) -> Machine:
    """Read a node's network interfaces, and store them for the time when it sleeps. Raises SshError."""
    listing = await read_listing(await node.connect())
    return await asyncio.to_thread(machines.remember_interfaces, node.entry, listing)


def _list_cards(machine: Machine) -> list[Interface]:
    """Return the network cards of a machine that may receive a magic packet.

    A card below a bridge, a bond or a VLAN has no address itself, so it gets that of the interface above it.
    """
    # Each is `INTERFACE,CARD,MAC`, for a card that is below that interface.
    stacked_cards = re.findall(r"(\S+),(\S+),(\S+)", machine.cards)
    cards = []
    for interface in split_interfaces(machine.interfaces):
        address = interface.address
        # IPv6 has no broadcast, and neither have the IPv4 networks /31 and /32.
        has_broadcast = address.version == 4 and address.network.prefixlen < 31
        if not (interface.mac and has_broadcast):
            continue

        below = [Interface(card, mac, address) for upper, card, mac in stacked_cards if upper == interface.name]
        if below:
            cards += below
        elif not _GUEST_NETWORK.match(interface.name):
            cards.append(interface)
    return cards[:_MAX_CARDS]


async def _run_command(node: Node, variable: str, command: str) -> None:
    """Run the user's `command` from the inventory's `variable` on this machine. Raises GridtuiError if it fails.

    The shell reads it from standard input, because it may contain a password. It gets the node's name as `$1`.
    """
    process = await asyncio.create_subprocess_exec(
        "/bin/sh",
        "-s",
        "--",
        node.name,
        env={**os.environ, "GRIDTUI_NODE": node.name, "GRIDTUI_ADDRESS": node.address},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        # The braces make the shell read the whole command first. Its programs then get /dev/null as their input.
        _, stderr = await process.communicate(os.fsencode(f"{{\n{command}\n}} </dev/null\n"))
    finally:
        if process.returncode is None:  # we were cancelled
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if process.returncode:
        last_line = clean(stderr.strip().rpartition(b"\n")[2], 200)
        message = f"{variable} failed with exit status {process.returncode}"
        raise GridtuiError(f"{message}: {last_line}" if last_line else message)
