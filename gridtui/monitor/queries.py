"""On-demand queries: pings, processes, journals and containers.

`probes` is imported lazily, so that `gridtui ping` starts fast.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from ..errors import SshError
from ..model import Node, PingMethod, RoundTrips
from ..ping import sweep
from ..settings import Settings
from ..ssh.route import RouteCache

if TYPE_CHECKING:
    from ..ssh import Connection
    from .probes import Containers, Journal, Process

TOP_TIMEOUT = 30.0
QUERY_TIMEOUT = 25.0
"""Seconds; the program on the node is limited to 10 s."""


async def ping_nodes(
    nodes: Sequence[Node], settings: Settings, count: int, interval: float, timeout: float
) -> dict[str, tuple[RoundTrips, str]]:
    """Ping each node `count` times. Raises PingError.

    Returns each node's statistics, and the reason if it could not be pinged ('' otherwise). A node's address is that of
    its SSH route, so ssh_config applies. `interval` and `timeout` are in seconds.
    """
    routes = RouteCache(settings.ssh)
    remote = [node for node in nodes if not node.local]
    resolved = await asyncio.gather(*map(routes.find, remote), return_exceptions=True)

    targets = {node.name: "127.0.0.1" for node in nodes if node.local}
    ports: dict[str, int] = {}  # the SSH ports, in case `sweep` has to ping with TCP
    # A node that cannot be pinged gets empty statistics, which name only a method, and the reason.
    skipped: dict[str, tuple[RoundTrips, str]] = {}
    for node, route in zip(remote, resolved, strict=True):
        if isinstance(route, SshError):  # `gather` has returned the error in place of the route
            skipped[node.name] = RoundTrips(PingMethod.ICMP), str(route)
        elif isinstance(route, BaseException):
            raise route
        elif route.endpoint.jump:  # ProxyJump or ProxyCommand
            skipped[node.name] = RoundTrips(PingMethod.SSH), "cannot ping a node behind a gateway"
        else:
            targets[node.name] = route.endpoint.host
            ports[node.name] = route.endpoint.port

    results = await sweep(targets, count=count, interval=interval, timeout=timeout, ports=ports)
    return skipped | {name: (result.trips, result.why) for name, result in results.items()}


async def list_processes(connection: Connection, count: int) -> tuple[Process, ...]:
    """Return the top `count` processes of a node. Raises SshError or ProbeError."""
    from . import probes

    result = await connection.run(probes.top_command(), timeout=TOP_TIMEOUT, limit=probes.TOP_LIMIT)
    # Parsing thousands of processes would block the event loop.
    return await asyncio.to_thread(probes.parse_top, result.stdout, count)


async def read_journal(connection: Connection, unit: str, lines: int, allow_sudo: bool) -> Journal:
    """Return the last lines of a unit's journal. If the login may not read them, try sudo where that is allowed."""
    from . import probes

    async def read(sudo: bool) -> Journal:
        command = probes.journal_command(unit, lines, sudo=sudo)
        result = await connection.run(command, timeout=QUERY_TIMEOUT, limit=probes.JOURNAL_LIMIT)
        return probes.parse_journal(unit, result.exit_status, result.stdout, result.stderr)

    journal = await read(sudo=False)
    was_denied = journal.barred
    if was_denied and allow_sudo:
        journal_as_root = await read(sudo=True)
        if journal_as_root.lines:
            return journal_as_root
    return journal


async def list_containers(connection: Connection, allow_sudo: bool) -> Containers:
    """Return a node's containers. With `allow_sudo`, also those that only root can list."""
    from . import probes

    # A random word marks the script's own lines in the output, so that a container's name cannot imitate them.
    nonce = probes.new_nonce()[:16]
    command = probes.containers_command(nonce, sudo=allow_sudo)
    result = await connection.run(command, timeout=2 * QUERY_TIMEOUT, limit=probes.CONTAINERS_LIMIT)
    return probes.parse_containers(nonce, result.stdout)
