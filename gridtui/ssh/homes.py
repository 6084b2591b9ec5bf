"""`homes.json`: which logins have their home on a network file system, and which of them hang.

While the file server is away, each login leaves a process in sshd that no timeout ends. Ten of them fill MaxStartups, and sshd begins to
drop everybody's connections. So a login that has hung is repeated only when the server answers again, or after a growing pause.
"""

from __future__ import annotations

import asyncio
import ipaddress
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, replace

from .._base.cancellation import time_limit
from .._base.store import spare
from ..errors import LockedError, LoginTimeout, StateError
from ..model import clean

NAME = "homes"
FIRST_PAUSE, MAX_PAUSE = 300.0, 6 * 3600.0
"""Seconds."""
DOUBTFUL_HANGS = 5
"""Logins that may hang without a pause while the server answers or cannot be asked. The node may only be overloaded."""
ASK_AFTER = ASK_TIMEOUT = 3.0
"""Seconds of a login after which the server is asked, and seconds for its answer."""
NFS_PORT = 2049
_NULL_CALL = struct.pack(">11I", 0x80000000 | 40, 1, 0, 2, 100003, 4, 0, 0, 0, 0, 0)
"""The procedure of NFS that does nothing (RFC 5531). A server without version 4 replies too."""


@dataclass(frozen=True, slots=True)
class _Record:
    source: str
    address: str
    hangs: int = 0
    time: float = 0.0
    """Of the last hang."""
    is_silent: bool = False
    """Whether the server did not answer then."""

    @property
    def next_login(self) -> float:
        count = self.hangs - (1 if self.is_silent else DOUBTFUL_HANGS)
        return 0.0 if count < 0 else self.time + min(MAX_PAUSE, FIRST_PAUSE * 2.0 ** min(count, 20))

    def describe(self) -> str:
        if self.is_silent:
            return f"the home directory is on {self.source}, and that NFS server does not answer"
        return f"the home directory on {self.source} hangs, or the node is overloaded"


class NetworkHomes:
    """What all processes of this user know. A login is named by `Route.where`. Without the file, logins are only tried more often."""

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}
        self._changes: dict[str, _Record | None] = {}
        self._stamp: object = None
        self._saving: asyncio.Task[None] | None = None

    def note(self, where: str, source: str, address: str) -> None:
        """Record where a home is. `source` is empty for a local one, and `address` is that of an NFS server."""
        known = self._changes.get(where, self._records.get(where))
        if (source, address) != ((known.source, known.address) if known else ("", "")):
            self._change(where, _Record(source, address) if source else None)

    async def check_pause(self, where: str) -> None:
        """Raise LoginTimeout if the login would hang again."""
        record = await self._find(where)
        if record and record.time <= time.time() < record.next_login:
            if record.is_silent and not await _is_silent(record.address):
                return
            until = time.strftime("%H:%M", time.localtime(record.next_login))
            hint = f"next try at {until}{', or when it answers' * record.is_silent}"
            raise LoginTimeout(f"{where}: logins hang: {record.describe()}", hint=hint)

    @asynccontextmanager
    async def explain(self, where: str, may_ask: bool) -> AsyncIterator[bool]:
        """Record the outcome of a login, and add the cause to a LoginTimeout. Yields whether the home is on the network.

        The server is asked during the login, because no time may be left afterwards.
        """

        async def ask(address: str) -> bool:
            await asyncio.sleep(ASK_AFTER)
            return may_ask and await _is_silent(address)

        record = await self._find(where)
        if not record:
            yield False
            return
        asking = asyncio.create_task(ask(record.address))
        try:
            yield True
            if record.hangs:
                self._change(where, _Record(record.source, record.address))
        except LoginTimeout as error:
            is_silent = asking.done() and asking.result()
            hangs = record.hangs + 1 if is_silent == record.is_silent else 1
            self._change(where, record := replace(record, hangs=hangs, time=time.time(), is_silent=is_silent))
            error.hint = record.describe()
            raise
        finally:
            asking.cancel()

    async def close(self) -> None:
        if self._saving:
            await asyncio.wait([self._saving])

    async def _find(self, where: str) -> _Record | None:
        await asyncio.to_thread(self._read)
        return self._changes.get(where, self._records.get(where))

    def _change(self, where: str, record: _Record | None) -> None:
        self._changes[where] = record
        if not self._saving or self._saving.done():
            self._saving = asyncio.create_task(self._save())

    async def _save(self) -> None:
        with suppress(StateError, LockedError):  # the changes stay in memory, and `spare.find_fault` reports it
            while changes := dict(self._changes):
                await asyncio.to_thread(self._write, changes)
                self._changes = {where: new for where, new in self._changes.items() if changes.get(where, 0) != new}

    def _read(self) -> None:
        file = spare.VitalFile(NAME)
        with suppress(OSError, StateError, LookupError, TypeError, ValueError, AttributeError, OverflowError):
            stamp = file.read_stamp()
            if stamp != self._stamp:
                self._records = {
                    where: _Record(
                        clean(item["source"], 200),
                        str(item["address"]),
                        int(item["hangs"]),
                        float(item["time"]),
                        item["is_silent"] is True,
                    )
                    for where, item in file.read()["logins"].items()
                }
                self._stamp = stamp

    def _write(self, changes: dict[str, _Record | None]) -> None:
        with spare.lock(NAME, timeout=5):
            self._read()
            self._records = {where: record for where, record in (self._records | changes).items() if record}
            logins = {where: asdict(record) for where, record in self._records.items()}
            spare.VitalFile(NAME).write({"schema": 1, "logins": logins})


async def _is_silent(address: str) -> bool:
    """Whether an NFS server gives the controller no answer; False if it cannot be asked."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return False
    if parsed.is_loopback or parsed.is_link_local or parsed.is_multicast or parsed.is_unspecified:
        return False  # a node has named it, and here it would mean something else
    with suppress(OSError, EOFError):
        async with time_limit(ASK_TIMEOUT):
            reader, writer = await asyncio.open_connection(address, NFS_PORT)
            try:
                writer.write(_NULL_CALL)
                await reader.readexactly(4)
            finally:
                writer.close()
            return False
    return True
