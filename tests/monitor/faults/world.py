"""A private network with simulated healthy nodes and nodes that hang at each layer.

`icmp` drops all packets; `tcp` answers pings but drops SYNs; `banner` accepts and sends nothing; `login` sends only
the banner; `shell` accepts any login and runs nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import asyncssh

from gridtui.sim.files import USER
from gridtui.sim.process import start_process

LAYERS = ("icmp", "tcp", "banner", "login", "shell")


@dataclass(frozen=True, slots=True)
class World:
    """The inventories of a running network."""

    healthy: Path
    hanging: Path
    layers: dict[str, str]
    """The failing layer of each hanging node."""


class _Mute(asyncssh.SSHServerSession[bytes]):
    def exec_requested(self, command: str) -> bool:
        return True


class _Server(asyncssh.SSHServer):
    def begin_auth(self, username: str) -> bool:
        return False

    def session_requested(self) -> _Mute:
        return _Mute()


async def _silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError, asyncio.CancelledError):
        while await reader.read(1 << 16):
            pass
    writer.close()


async def _greeting(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(b"SSH-2.0-OpenSSH_9.2\r\n")
    await _silent(reader, writer)


@contextlib.asynccontextmanager
async def world(folder: Path, healthy: int, hanging: int, layers: Sequence[str] = LAYERS) -> AsyncIterator[World]:
    """Serve the nodes. Needs a namespace whose router drops 198.18.0.0/16; all layers except `icmp` are on loopback."""
    async with contextlib.AsyncExitStack() as stack:
        simulated = await stack.enter_async_context(start_process(healthy, folder / "healthy", calm=True))
        key = asyncssh.generate_private_key("ssh-ed25519")
        full = stack.enter_context(socket.socket())
        full.bind(("0.0.0.0", 0))
        full.listen(0)
        while True:  # fill the backlog, so that the kernel drops further SYNs
            knock = stack.enter_context(socket.socket())
            knock.settimeout(0.2)
            try:
                knock.connect(("127.0.0.1", full.getsockname()[1]))
            except TimeoutError:
                break
        ports = {"icmp": 22, "tcp": full.getsockname()[1]}
        for layer, talk in (("banner", _silent), ("login", _greeting)):
            server = await asyncio.start_server(talk, "0.0.0.0", 0, backlog=1000)
            stack.push_async_callback(server.wait_closed)
            stack.callback(server.close)
            ports[layer] = server.sockets[0].getsockname()[1]
        listener = await asyncssh.listen(
            "0.0.0.0", 0, server_factory=_Server, server_host_keys=[key], backlog=1000, max_startups=None
        )
        stack.callback(listener.close)
        ports["shell"] = listener.get_port()
        found = {}
        lines = ["all:", "  children:", "    hanging:", "      hosts:"]
        trusted = key.export_public_key("openssh").decode()
        known = []
        for number in range(hanging):
            layer = layers[number % len(layers)]
            name = f"{layer}{number:04}"
            address = f"{'198.18.2' if layer == 'icmp' else '127.99'}.{number // 250}.{number % 250 + 1}"
            if layer == "icmp":
                address = f"198.18.{2 + number // 250}.{number % 250 + 1}"
            found[name] = layer
            lines.append(f"        {name}: {{ansible_host: {address}, ansible_port: {ports[layer]}}}")
            known.append(f"[{address}]:{ports[layer]} {trusted}")
        known_hosts = folder / "known_hosts"
        known_hosts.write_text("".join(known))
        options = f"-o UserKnownHostsFile={known_hosts}"
        lines += [
            "      vars:",
            f"        ansible_user: {USER}",
            f"        ansible_ssh_common_args: {json.dumps(options)}",
        ]
        inventory = folder / "hanging.yaml"
        inventory.write_text("\n".join(lines) + "\n")
        yield World(simulated.inventory, inventory, found)
