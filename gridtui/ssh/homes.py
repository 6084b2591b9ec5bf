"""Remember which logins have their home directory on a network file system, and which of them hang.

While the file server is away, each login leaves a process in sshd that no timeout ends. Ten of them fill MaxStartups,
and sshd begins to drop everybody's connections. So a login that has hung is repeated only when the file server answers
again, or after a growing pause.

The records are in `homes.json` in the state directory. `where` names a login, as `user@host`. A file server is "silent"
if it does not answer an NFS request from this machine.
"""

from __future__ import annotations

import asyncio
import ipaddress
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import Any

from .._base.store import spare
from ..errors import LockedError, LoginTimeout, StateError
from ..model import clean

NAME = "homes"
FIRST_PAUSE = 300.0
"""Seconds of the first pause. Each further hang doubles it, up to `MAX_PAUSE`."""
MAX_PAUSE = 6 * 3600.0
_MAX_DOUBLINGS = 20
"""More doublings would change nothing, and could overflow."""
DOUBTFUL_HANGS = 5
"""If the file server answers or cannot be asked, pauses begin only with this hang: the node may just be overloaded."""
ASK_AFTER = 3.0
"""The file server is asked when a login has taken this many seconds."""
ASK_TIMEOUT = 3.0
"""Seconds to wait for its answer."""
NFS_PORT = 2049
_NULL_CALL = struct.pack(
    ">11I",
    0x80000000 | 40,  # the last fragment of the record, with 40 bytes
    1,  # the id of the call
    0,  # this is a call, not a reply
    2,  # the version of RPC
    100003,  # the program: NFS
    4,  # its version
    0,  # the procedure: NULL
    *(0, 0, 0, 0),  # no credentials and no verifier
)
"""A call of the NFS procedure that does nothing (RFC 5531). A server without version 4 replies too."""


@dataclass(frozen=True, slots=True)
class _Record:
    """What we know about one login whose home directory is on the network."""

    source: str
    """What is mounted there, such as `files:/home`."""
    address: str
    """The IP address of the NFS server, if it is known."""
    hangs: int = 0
    """How many logins in a row have hung."""
    time: float = 0.0
    """When the last login hung, in seconds since the epoch."""
    is_silent: bool = False
    """Whether the file server did not answer then."""

    @property
    def next_login(self) -> float:
        """When the pause ends, in seconds since the epoch; 0 if there is no pause."""
        hangs_for_first_pause = 1 if self.is_silent else DOUBTFUL_HANGS
        if self.hangs < hangs_for_first_pause:
            return 0.0
        doublings = min(self.hangs - hangs_for_first_pause, _MAX_DOUBLINGS)
        return self.time + min(MAX_PAUSE, FIRST_PAUSE * 2.0**doublings)

    def describe(self) -> str:
        if self.is_silent:
            return f"the home directory is on {self.source}, and that NFS server does not answer"
        return f"the home directory on {self.source} hangs, or the node is overloaded"


class NetworkHomes:
    """The logins whose home is on the network, as all gridtui processes of this user know them.

    If the file cannot be read or written, logins are only tried more often.
    """

    def __init__(self) -> None:
        self._records: dict[str, _Record] = {}
        """The content of the file."""
        self._changes: dict[str, _Record | None] = {}
        """The records that are not saved yet. None removes a record."""
        self._stamp: object = None
        """Identifies the version of the file that `_records` is from."""
        self._saving: asyncio.Task[None] | None = None

    def note(self, where: str, source: str, address: str) -> None:
        """Record where a home is. `source` is empty for a local one, and `address` is that of an NFS server."""
        record = self._get(where)
        known = (record.source, record.address) if record else ("", "")
        if (source, address) != known:
            self._change(where, _Record(source, address) if source else None)

    async def check_pause(self, where: str) -> None:
        """Raise LoginTimeout if the login has hung recently, and its pause is not over.

        If the file server was silent then and answers now, the pause ends early.
        """
        record = await self._find(where)
        if not record:
            return
        is_paused = record.time <= time.time() < record.next_login  # false too if the clock was set back
        if not is_paused:
            return
        if record.is_silent and not await _is_silent(record.address):
            return  # the file server is back

        until = time.strftime("%H:%M", time.localtime(record.next_login))
        hint = f"next try at {until}"
        if record.is_silent:
            hint += ", or when it answers"
        raise LoginTimeout(f"{where}: logins hang: {record.describe()}", hint=hint)

    @asynccontextmanager
    async def explain(self, where: str, may_ask: bool) -> AsyncIterator[bool]:
        """Wrap one login. If it raises LoginTimeout, count that as a hang, and put the likely cause into the hint.

        Yields whether the home is on the network. If it is not, nothing is counted. `may_ask` allows us to test whether
        the file server answers.
        """

        async def is_server_silent(address: str) -> bool:
            await asyncio.sleep(ASK_AFTER)
            return may_ask and await _is_silent(address)

        record = await self._find(where)
        if not record:
            yield False
            return

        # Ask the file server while a slow login is still running, because no time may be left afterwards.
        asking = asyncio.create_task(is_server_silent(record.address))
        try:
            yield True
            if record.hangs:  # the login has worked, so forget the earlier hangs
                self._change(where, _Record(record.source, record.address))
        except LoginTimeout as error:
            is_silent = asking.done() and asking.result()  # an unfinished test proves nothing
            # The count starts again if the server has become silent since the last hang, or is no longer silent.
            hangs = record.hangs + 1 if is_silent == record.is_silent else 1
            record = replace(record, hangs=hangs, time=time.time(), is_silent=is_silent)
            self._change(where, record)
            error.hint = record.describe()
            raise
        finally:
            asking.cancel()

    async def close(self) -> None:
        """Wait until the changes are saved."""
        if self._saving:
            await asyncio.wait([self._saving])

    async def _find(self, where: str) -> _Record | None:
        """Return a login's record, after reading what other processes have saved."""
        await asyncio.to_thread(self._read)
        return self._get(where)

    def _get(self, where: str) -> _Record | None:
        return self._changes.get(where, self._records.get(where))

    def _change(self, where: str, record: _Record | None) -> None:
        """Replace a login's record, or remove it with None, and save that in the background."""
        self._changes[where] = record
        if not self._saving or self._saving.done():
            self._saving = asyncio.create_task(self._save())

    async def _save(self) -> None:
        """Write the changes to the file, until no new ones have arrived meanwhile."""
        # After a failure, the changes stay in memory. The store remembers the fault for `spare.find_fault`.
        with suppress(StateError, LockedError):
            while self._changes:
                saved = dict(self._changes)
                await asyncio.to_thread(self._write, saved)
                for where, record in saved.items():
                    if self._changes[where] == record:  # else it was changed again while we wrote
                        del self._changes[where]

    def _read(self) -> None:
        """Load the file if it has changed. If it is missing or damaged, the records stay as they are."""
        file = spare.VitalFile(NAME)
        with suppress(OSError, StateError, LookupError, TypeError, ValueError, AttributeError, OverflowError):
            stamp = file.read_stamp()
            if stamp != self._stamp:
                logins = file.read()["logins"]
                self._records = {where: _parse_record(fields) for where, fields in logins.items()}
                self._stamp = stamp

    def _write(self, changes: dict[str, _Record | None]) -> None:
        """Apply the changes to the file, and keep what other processes have written."""
        with spare.lock(NAME, timeout=5):
            self._read()
            merged = self._records | changes
            self._records = {where: record for where, record in merged.items() if record}
            logins = {where: asdict(record) for where, record in self._records.items()}
            spare.VitalFile(NAME).write({"schema": 1, "logins": logins})


def _parse_record(fields: dict[str, Any]) -> _Record:
    return _Record(
        source=clean(fields["source"], 200),
        address=str(fields["address"]),
        hangs=int(fields["hangs"]),
        time=float(fields["time"]),
        is_silent=fields["is_silent"] is True,
    )


async def _is_silent(address: str) -> bool:
    """Whether an NFS server gives this machine no answer. False if it cannot be asked."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return False
    if parsed.is_loopback or parsed.is_link_local or parsed.is_multicast or parsed.is_unspecified:
        return False  # the address comes from a node, and would mean another machine here

    with suppress(OSError, EOFError):  # TimeoutError is an OSError
        async with asyncio.timeout(ASK_TIMEOUT):
            reader, writer = await asyncio.open_connection(address, NFS_PORT)
            try:
                writer.write(_NULL_CALL)
                await reader.readexactly(4)  # the start of a reply is enough
            finally:
                writer.close()
            return False
    return True
