"""Wake nodes and put them to sleep. A sleeping node has a mute of the kind ASLEEP, which ends when it is up again."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import socket
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cache
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING

from ... import ping
from ..._base.cancellation import time_limit
from ...errors import GridtuiError, LoginError, SshError
from ...model import MuteKind, Node, clean, duration
from ...monitor.network import Interface, Machine, MachineStore, read_listing, split_interfaces
from ...nodes.access import NodeAccess
from ...ssh import Pool, portable
from ..audit import AuditRecord, AuditTrail

if TYPE_CHECKING:
    from ...exec.scripts import ScriptRunner
    from ...monitor.mutes import FleetAlerts
    from ...ssh.connection import Completed

TIMEOUT = 300.0
"""Seconds for a node to wake or to go down."""
RESEND_AFTER = 10.0
_MAX_ASKED, _MAX_RELAYS, _MAX_REASONS = 32, 3, 5
_GUEST_NETWORK = re.compile("docker|br-[0-9a-f]{12}|virbr|podman|cni|lxc|lxd|incus|veth")


@dataclass(frozen=True, slots=True)
class PowerResult:
    node: str
    ok: bool
    text: str
    changed: bool = False


class PowerSwitch:
    """Use it within `hold_connections`. A failure is a result."""

    def __init__(
        self,
        access: NodeAccess,
        alerts: FleetAlerts,
        audit: AuditTrail,
        pool: Pool,
        timeout: float = TIMEOUT,
        dry_run: bool = False,
    ) -> None:
        self._access, self._alerts, self._audit = access, alerts, audit
        self._pool, self._timeout, self._dry_run = pool, timeout, dry_run
        self.machines = MachineStore()
        self.runner: ScriptRunner | None = None
        """Set where sudo may ask for a password."""

    async def wake(self, node: Node) -> PowerResult:
        """Wake a node and wait for its login. If that fails, it is down and no longer asleep."""
        began = asyncio.get_running_loop().time()
        try:
            if await self._answers(node):
                return PowerResult(node.name, True, "already awake")
            cards = [] if node.wake_command else _list_cards(self.machines.refresh().get(node))
            senders = [] if node.wake_command else await self._find_senders(node, cards, ())
            names = ", ".join(sender.name if sender else "this machine" for sender in senders)
            how = f"Wake-on-LAN from {names}" if senders else "gridtui_wake_command"
            if self._dry_run:
                return PowerResult(node.name, True, f"would use {how}")
            await self._record("wake", how, node)
            try:
                async with time_limit(self._timeout):
                    await self._wait_for_login(node, cards, senders)
            except TimeoutError:
                raise GridtuiError(f"no login within {duration(self._timeout)} after {how}") from None
        except GridtuiError as error:
            if not self._dry_run:
                await self._clear_asleep(node)
            return PowerResult(node.name, False, f"cannot wake: {error}")
        return PowerResult(node.name, True, f"awake after {duration(asyncio.get_running_loop().time() - began)}", True)

    async def _wait_for_login(self, node: Node, cards: Sequence[Interface], senders: Sequence[Node | None]) -> None:
        if node.wake_command:
            await _run_command(node, "gridtui_wake_command", node.wake_command)
        clock, resend_at = asyncio.get_running_loop().time, 0.0
        while True:
            if senders and clock() >= resend_at:
                errors = await asyncio.gather(*(self._send(sender, cards) for sender in senders))
                if all(errors):
                    raise GridtuiError(errors[0])
                resend_at = clock() + RESEND_AFTER
            await asyncio.sleep(1)
            if await self._answers(node):
                self._pool.wake(node.for_jobs())
                return

    async def sleep(
        self, node: Node, *, off: bool = False, force: bool = False, others: Collection[str] = ()
    ) -> PowerResult:
        """Put a node to sleep, unless it is in use or could not be woken without the `others`, which may sleep too."""
        try:
            if node.local:
                raise GridtuiError("it is this machine")
            try:
                state = (await self._run(node, "inspect")).stdout.splitlines()
            except SshError:
                await asyncio.to_thread(self._alerts.store.refresh)
                if any(mute.kind is MuteKind.ASLEEP and mute.node == node.name for mute in self._alerts.mutes()):
                    return PowerResult(node.name, True, "already asleep")
                raise
            machine = await self._learn(node)
            note = ""
            if not force:
                note = await self._require_unused(node, state)
                await self._require_wakeable(node, state, machine, others)
            verb = "poweroff" if off or b"suspends" not in state else "suspend"
            how = "gridtui_sleep_command" if node.sleep_command else f"systemctl {verb}"
            if self._dry_run:
                return PowerResult(node.name, True, f"would run {how}{note}")
            await self._record("sleep", how, node)
            await self._switch_off(node, verb, how)
        except GridtuiError as error:
            return PowerResult(node.name, False, f"cannot sleep: {error}")
        if node.sleep_command:
            return PowerResult(node.name, True, f"asleep{note}", True)
        text = "suspended" if verb == "suspend" else "powered off" if off else "powered off, because it cannot suspend"
        return PowerResult(node.name, True, text + note, True)

    async def _require_unused(self, node: Node, state: Sequence[bytes]) -> str:
        """Return a note about what could not be seen, to append to the result."""
        from ...playbooks.uses import build_script, parse_uses, read_uses

        if (output := await self._run_as_root(node, build_script())) is not None:
            uses = parse_uses(output)
        else:
            uses = await read_uses(await self._pool.connect(node), sudo=True)
        note = "".join(f"; {use}" for use in uses if use.kind == "unseen")
        if note and node.job_user:
            uses += await read_uses(await self._pool.connect(node.for_jobs()))
        reasons = list(dict.fromkeys(str(use) for use in uses if use.kind != "unseen"))
        reasons += [clean(line.removeprefix(b"busy "), 200) for line in state if line.startswith(b"busy ")]
        if reasons:
            if len(reasons) > _MAX_REASONS:
                reasons[_MAX_REASONS:] = [f"and {len(reasons) - _MAX_REASONS} more"]
            raise GridtuiError("; ".join(reasons))
        return note

    async def _require_wakeable(
        self, node: Node, state: Sequence[bytes], machine: Machine, others: Collection[str]
    ) -> None:
        if not node.wake_command:
            cards = _list_cards(machine)
            if cards and all(f"deaf {card.name}".encode() in state for card in cards):
                hint = (
                    f"fix: enable it in the firmware, and run `sudo ethtool -s {cards[0].name} wol g`; to keep it after a boot, "
                    "set ethernet.wake-on-lan to magic in NetworkManager, or WakeOnLan=magic in the card's systemd.link file"
                )
                raise GridtuiError("Wake-on-LAN is off", hint=hint)
            await self._find_senders(node, cards, others)

    async def _switch_off(self, node: Node, verb: str, how: str) -> None:
        await self._alerts.mute([node.name], MuteKind.ASLEEP)  # first, so that no monitor raises an alert
        try:
            async with time_limit(self._timeout):
                if node.sleep_command:
                    await _run_command(node, how, node.sleep_command)
                elif await self._run_as_root(node, _read_script(), "sleep", verb) is None:
                    with contextlib.suppress(SshError):  # it may go down before it replies
                        if (done := await self._run(node, "sleep", verb, timeout=10)).exit_status > 0 and done.stderr:
                            hint = "allow it in sudoers, or set gridtui_sleep_command"
                            raise GridtuiError(f"{how}: {clean(done.stderr.strip(), 200)}", hint=hint)
                with contextlib.suppress(LoginError):
                    while await self._answers(node):  # noqa: ASYNC110
                        await asyncio.sleep(1)
        except (GridtuiError, TimeoutError) as error:
            await self._clear_asleep(node)
            if isinstance(error, TimeoutError):
                raise GridtuiError(f"it still answers {duration(self._timeout)} after {how}") from None
            raise

    async def read_period(self, node: Node) -> str:
        """Return a text that changes with each boot and each suspend, and ends with the number of suspends or `unknown`. Raises SshError."""
        return clean((await self._run(node, "period")).stdout.strip(), 100)

    async def _answers(self, node: Node) -> bool:
        """Raises LoginError if the node is up, but rejects the login."""
        self._pool.wake(node)
        try:
            connection = await self._pool.connect(node)
        except SshError as error:
            if error.retry:
                return False
            raise
        try:
            await connection.run("true", timeout=5)
        except SshError:
            await connection.close()
            return False
        return True

    async def _find_senders(self, node: Node, cards: Sequence[Interface], others: Collection[str]) -> list[Node | None]:
        """Return machines on the node's network; None is this one. Two sites may use the same addresses, so several send."""
        if not cards:
            hint = f"run `gridtui facts {node.name}` while it is on, or set gridtui_wake_command"
            raise GridtuiError("its hardware address is unknown", hint=hint)
        networks = {card.address.network for card in cards}
        sources = ((card, ping.find_source_address(card.ip)) for card in cards)
        is_near = any(source and ip_address(source) in card.address.network for card, source in sources)

        def is_neighbour(machine: Machine) -> bool:
            return any(card.address.network in networks for card in _list_cards(machine))

        async def ask(other: Node) -> bool:
            with contextlib.suppress(SshError):
                return is_neighbour(await self._learn(other))
            return False

        asleep = {mute.node for mute in self._alerts.mutes() if mute.kind is MuteKind.ASLEEP}
        known = {other.name: self.machines.get(other) for other in self._access.nodes.values()}
        asked = [
            other
            for other in self._access.nodes.values()
            if other.name != node.name and other.name not in others and not (other.ping_only or other.local)
            if is_neighbour(known[other.name]) or not (known[other.name].interfaces or is_near)
        ]
        asked.sort(key=lambda other: (other.name in asleep, not known[other.name].interfaces))
        asked = [other for other in asked if other.name not in asleep][:1] if is_near else asked[:_MAX_ASKED]
        answers = await asyncio.gather(*map(ask, asked))
        relays = [other for other, answer in zip(asked, answers, strict=True) if answer][:_MAX_RELAYS]
        if not (is_near or relays):
            hint = "keep one node there running, or set gridtui_wake_command"
            raise GridtuiError(f"no machine on {cards[0].address.network} could wake it", hint=hint)
        return [None, *relays] if is_near else [*relays]

    async def _send(self, sender: Node | None, cards: Sequence[Interface]) -> str:
        """Send magic packets to UDP port 9, and return an error message or ""."""
        packets = [(card.mac.replace(":", ""), str(card.address.network.broadcast_address)) for card in cards]
        try:
            if sender:
                done = await self._run(sender, "send", *(word for packet in packets for word in packet))
                return f"{sender.name} cannot send: {clean(done.stderr.strip(), 200)}" if done.exit_status else ""
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as end:
                end.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                for card, (mac, broadcast) in zip(cards, packets, strict=True):
                    if (source := ping.find_source_address(card.ip)) and ip_address(source) in card.address.network:
                        end.sendto(bytes.fromhex("ff" * 6 + mac * 16), (broadcast, 9))
        except (SshError, OSError) as error:
            return f"{sender.name if sender else 'this machine'} cannot send: {error}"
        return ""

    async def _learn(self, node: Node) -> Machine:
        listing = await read_listing(await self._pool.connect(node))
        return await asyncio.to_thread(self.machines.remember_interfaces, node, listing)

    async def _run(self, node: Node, *arguments: str, timeout: float = 40) -> Completed:
        connection = await self._pool.connect(node)
        return await connection.run(portable(_read_script(), *arguments), timeout=timeout)

    async def _run_as_root(self, node: Node, script: str, *arguments: str) -> str | None:
        """Return the output, or None if the login must try by itself. Raises GridtuiError for a wrong password."""
        done = await self.runner.run(node, script, *arguments, root=True, timeout=50) if self.runner else None
        if done and "password was refused" in done.error:
            raise GridtuiError(done.error)
        return done.stdout.decode(errors="replace") if done and done.status != "failed" else None

    async def _clear_asleep(self, node: Node) -> None:
        with contextlib.suppress(GridtuiError):
            await self._alerts.unmute([node.name], MuteKind.ASLEEP)

    async def _record(self, kind: str, how: str, node: Node) -> None:
        await self._audit.add([AuditRecord(kind, how, {"requested": [node.name]})], [])


@cache
def _read_script() -> str:
    return Path(__file__).with_name("power.sh").read_text("utf-8")


def _list_cards(machine: Machine) -> list[Interface]:
    """Return the cards that may receive a magic packet, each with the address of the bridge, bond or VLAN above it, if any."""
    stacked = re.findall(r"(\S+),(\S+),(\S+)", machine.cards)
    cards = []
    for interface in split_interfaces(machine.interfaces):
        if interface.mac and interface.address.version == 4 and interface.address.network.prefixlen < 31:
            below = [Interface(card, mac, interface.address) for upper, card, mac in stacked if upper == interface.name]
            cards += below if below or _GUEST_NETWORK.match(interface.name) else [interface]
    return cards[:32]


async def _run_command(node: Node, variable: str, command: str) -> None:
    """Run the user's command on this machine. It goes to standard input, because it may contain a password."""
    process = await asyncio.create_subprocess_exec(
        *("/bin/sh", "-s", "--", node.name),
        env={**os.environ, "GRIDTUI_NODE": node.name, "GRIDTUI_ADDRESS": node.address},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    try:
        _, stderr = await process.communicate(os.fsencode(f"{{\n{command}\n}} </dev/null\n"))
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    if process.returncode:
        reason = clean(stderr.strip().rpartition(b"\n")[2], 200)
        raise GridtuiError(f"{variable} failed with exit status {process.returncode}{reason and f': {reason}'}")
