"""Send one request to the team's watcher, through the user's own SSH login or directly on the same machine.

Each request runs `monitor.team.relay` on the watcher's machine.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import math
import os
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .._base import platform
from .._base.lookup import resolve_host
from .._base.scripts import read_script, read_stripped_script
from ..errors import Cause, SshError
from ..model import Node, clean
from ..monitor.team import notes, protocol, relay
from ..monitor.team.protocol import Answer, WatcherError
from ..ssh.quote import portable

if TYPE_CHECKING:
    from ..ssh import Connection, Pool
    from .access import NodeAccess

PATIENCE = 5.0
"""Seconds that a job, a check or the dashboard waits for the watcher, and that a command waits for its reply."""
JOB_LOGIN_TIME = 3600.0
"""Seconds for which the job login is tried first, after the watcher has rejected the usual login."""
_MAX_REPLY = 32 << 20
_RELAY_PROGRAM = Path(relay.__file__)
_RELAY_LAUNCHER = _RELAY_PROGRAM.with_suffix(".sh")
_THIS_MACHINE = Node("localhost", "localhost", local=True)


class WatcherClient:
    """Asks the watcher on the node `name`."""

    def __init__(self, name: str, access: NodeAccess) -> None:
        self.name = name
        self._access = access

    async def ask(
        self,
        kind: str,
        fields: Mapping[str, Any],
        *,
        timeout: float = PATIENCE,
        limit: int = _MAX_REPLY,
        patience: float = 0.0,
    ) -> Answer:
        """Send one request, and return its answer. Raises WatcherError.

        `timeout` is the seconds for the reply, and `limit` its most bytes. The login has the usual limits of the
        settings. If no watcher runs, this waits `patience` of those seconds for one to start.
        """
        request = protocol.encode_request(kind, fields)
        async with self._access.hold_connections() as pool:
            try:
                connection, python = await self._connect(pool)
                command = portable(read_stripped_script(_RELAY_LAUNCHER), python)
                arguments = (self.name, request, time.time(), patience, math.ceil(timeout) + 1)
                program = f"{read_script(_RELAY_PROGRAM)}\nrelay{arguments!a}\n"
                async with asyncio.timeout(timeout):
                    done = await connection.run(command, input=program.encode(), limit=limit)
            except TimeoutError:
                raise describe_silence(self.name) from None
            except SshError as error:
                raise WatcherError(self.name, error.message, hint=error.hint, is_lasting=not error.retry) from None

        if done.truncated:
            raise WatcherError(self.name, "its reply is too large")
        if not done.stdout:
            last_line = done.stderr.strip().rpartition(b"\n")[2]
            raise WatcherError(self.name, clean(last_line, 200) or f"exit status {done.exit_status}", is_lasting=True)
        answer = protocol.decode_answer(self.name, done.stdout)
        own_instance = await asyncio.to_thread(notes.read, notes.INSTANCES, self.name)
        return replace(answer, is_own=answer.instance == own_instance)

    async def _connect(self, pool: Pool) -> tuple[Connection, str]:
        """Return a connection to the watcher's machine, and the Python to run there. Raises SshError."""
        node = self._access.nodes.get(self.name)
        if node is None:
            raise WatcherError(self.name, "it has left the inventory")
        if node.local or await _is_served_here(pool, node):
            return await pool.connect(_THIS_MACHINE), sys.executable
        job_login = node.for_jobs()
        if job_login is node:
            return await pool.connect(node), "python3"

        # Some colleagues have only the job login. Each of their commands must not begin with a rejected login.
        rejected_at = await asyncio.to_thread(notes.read, notes.REJECTED_LOGINS, self.name)
        prefers_job_login = isinstance(rejected_at, float) and 0 <= time.time() - rejected_at < JOB_LOGIN_TIME
        first, second = (job_login, node) if prefers_job_login else (node, job_login)
        try:
            return await pool.connect(first), "python3"
        except SshError as error:
            if error.cause is not Cause.LOGIN_REJECTED:
                raise
            first_error = error
        try:
            connection = await pool.connect(second)
        except SshError as error:
            raise (error if prefers_job_login else first_error) from None  # the fix is for the usual login
        rejected_at = None if prefers_job_login else time.time()
        await asyncio.to_thread(notes.write, notes.REJECTED_LOGINS, self.name, rejected_at)
        return connection, "python3"

    def waits_for_user(self) -> bool:
        """Whether the login to the watcher waits for a passphrase or a code."""
        pool = self._access.pool
        node = self._access.nodes.get(self.name)
        return pool is not None and node is not None and pool.waits_for_user(node)


def describe_silence(watcher: str) -> WatcherError:
    return WatcherError(watcher, "it does not answer in time")


async def _is_served_here(pool: Pool, node: Node) -> bool:
    """Whether the watcher runs on this machine, although the inventory has an address for it. Raises SshError."""
    if not platform.LINUX or not _has_socket(node.name):
        return False
    # A laptop's own monitor has such a socket too.
    endpoint = await pool.locate(node)
    if endpoint.jump:
        return False
    try:
        addresses = await resolve_host(endpoint.host, 0)
    except OSError, UnicodeError:
        return False
    return any(_is_own_address(found.family, found.address, endpoint.port) for found in addresses)


def _has_socket(name: str) -> bool:
    """Whether a monitor on this machine listens as the watcher `name`."""
    for owner in (None, os.geteuid()):
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX) as end:
            end.setblocking(False)
            end.connect(relay.build_address(name, owner))
            return True
    return False


def _is_own_address(family: int, address: tuple[Any, ...], port: int) -> bool:
    host = address[0].partition("%")[0]
    if ipaddress.ip_address(host).is_loopback:
        return port == 22  # another port is usually forwarded to another machine
    with contextlib.suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as end:
        # This sends nothing. It makes the kernel choose a source address, which for our own address is the same.
        end.connect((address[0], port, *address[2:]))
        return bool(end.getsockname()[0] == address[0])
    return False
