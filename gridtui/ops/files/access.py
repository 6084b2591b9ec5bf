"""Browse, read, compare and write files on nodes. Each operation is one command on the pooled connection."""

from __future__ import annotations

import asyncio
import re
import secrets
from collections import deque
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ...errors import SshError
from ...exec import ExecResult, ExecStatus, Task
from ...exec.execution import Execution, OutputBudget
from ...exec.sudo import Ask, SudoPassword
from ...model import Layer, Node, clean, size
from ...nodes.access import NodeAccess
from ...nodes.live import LiveState
from ...ssh import portable
from . import model
from .model import DirectoryListing, FileContent, FileError, FileVersion, hash_content

if TYPE_CHECKING:
    from ..audit import AuditTrail

TIMEOUT = 90.0
MAX_REPLY = 64 << 20
MAX_PATH = 4096
MAX_UNDO = 50


class SavedEdit(NamedTuple):
    """What an undo needs: the earlier file, and the short hash of the content that replaced it."""

    before: FileContent
    base: str


class SudoSession:
    """Runs operations as root. An accepted password stays in memory for as long as this object."""

    def __init__(self, ask: Ask | None) -> None:
        self._ask = ask
        self.reset()

    def reset(self) -> None:
        self.password = SudoPassword(self._ask)


@cache
def load_script(name: str) -> str:
    lines = Path(__file__).with_name(f"{name}.sh").read_text(encoding="utf-8").splitlines()
    return "\n".join(line for line in map(str.strip, lines) if line and not line.startswith("#"))


class NodeFiles:
    """The files of a fleet's nodes. Operations on one node raise FileError. Relative paths start at the home directory."""

    def __init__(self, access: NodeAccess, live: LiveState, audit: AuditTrail) -> None:
        self._access, self._live, self._audit = access, live, audit
        self.edits: deque[SavedEdit] = deque(maxlen=MAX_UNDO)
        """Oldest first. In memory only, because files may contain secrets."""

    async def open(
        self, node: str, path: str, sudo: SudoSession | None = None, part: int = 0, verb: str = "open"
    ) -> DirectoryListing | FileContent:
        """List a directory, or read a part of a file. The verb `stat` omits the data, and `hash` replaces it with its SHA-256."""
        separator = secrets.token_hex(6)
        limit = model.MAX_HASHED if verb == "hash" else model.PART_SIZE
        numbers = map(str, (part * limit, limit, model.MAX_ENTRIES + 1))
        reply = await self._request(node, [verb, path, *numbers, separator], b"", sudo)
        return await asyncio.to_thread(model.parse_reply, node, reply, part, separator)

    async def read(
        self, node: str, path: str, sudo: SudoSession | None = None, part: int = 0, verb: str = "open"
    ) -> FileContent:
        """Like `open`, for files only."""
        content = await self.open(node, path, sudo, part, verb)
        if isinstance(content, DirectoryListing):
            raise FileError("directory")
        return content

    async def write(self, before: FileContent, data: bytes, sudo: SudoSession | None = None) -> bool:
        """Replace a file's content unless it has changed since `before`. Return whether that was atomic, rather than in place.

        Raises UsageError in read-only mode.
        """
        self._access.require_writable()
        before.require_editable()
        if len(data) > model.PART_SIZE:
            raise FileError("large", f"larger than {size(model.PART_SIZE)}")
        entry, edit = before.entry, SavedEdit(before, model.short_hash(data))
        attributes = f"{entry.mode:x}/{entry.links}/{entry.owner}/{entry.group}"
        arguments = ["write", before.path, hash_content(before.data), attributes, hash_content(data)]
        nodes = [self._access.nodes[before.node]] if before.node in self._access.nodes else []
        async with self._audit.record("file", f"{'sudo ' if sudo else ''}write {before.path}", nodes) as statuses:
            try:
                reply = await self._request(before.node, arguments, data, sudo)
            except FileError as error:
                if error.code == "unconfirmed":
                    self.edits.append(edit)
                else:
                    statuses[before.node] = "failed"
                raise
            statuses[before.node] = "ok"
            self.edits.append(edit)
        return reply == b"saved\0atomic\0"

    async def compare(
        self,
        nodes: Iterable[str],
        path: str,
        on_version: Callable[[FileVersion], None],
        sudo: SudoSession | None = None,
    ) -> None:
        """Hash a file on all nodes, and report each as it answers."""

        async def examine(node: str) -> None:
            try:
                content = await self.read(node, path, sudo, verb="hash")
                if not re.fullmatch(rb"[0-9a-f]{64}  -\n", content.data):
                    raise FileError("failed", "unexpected reply from the node")
                on_version(FileVersion(node, content.data[:64].decode(), content.entry))
            except FileError as error:
                state = error.code if error.code in ("missing", "unreachable") else "unreadable"
                on_version(FileVersion(node, state=state, reason=error.message))

        await asyncio.gather(*map(examine, nodes))

    async def _request(self, node: str, arguments: list[str], data: bytes, sudo: SudoSession | None) -> bytes:
        verb, path = arguments[:2]
        if "\0" in path or len(path) > MAX_PATH:
            raise FileError("failed", f"invalid path: more than {MAX_PATH} characters, or a NUL character")
        if node not in self._access.nodes:
            raise FileError("unreachable", f"{node} is no longer in the inventory")
        if (reach := self._live.status(node).reach).failed not in (None, Layer.EXPORTER):
            raise FileError("unreachable", reach.error or f"{node} is down")
        command = portable(load_script("write" if verb == "write" else "read"), "gridtui-files", *arguments)
        task = Task(f"exec {command}", data, sudo is not None, TIMEOUT, MAX_REPLY if verb == "open" else 1 << 16)
        # Taken before the first wait: concurrent requests share one password, so that a wrong one is tried only once.
        result = await self._execute(self._access.nodes[node], task, sudo.password if sudo else None)
        model.raise_reported_error(result.stdout)
        if result.stdout.startswith(b"saved\0") if verb == "write" else result.ok and not result.truncated:
            return result.stdout
        if sudo and result.error.startswith("sudo"):
            sudo.reset()
            raise FileError("sudo", result.error)
        last_line = clean(result.stderr.strip().rpartition(b"\n")[2])
        reason = result.error or last_line or "unexpected reply from the node"
        if verb == "write":
            raise FileError("unconfirmed", f"no confirmation, so the file may or may not be saved: {reason}")
        raise FileError("unreachable" if result.status is ExecStatus.UNREACHABLE else "failed", reason)

    async def _execute(self, node: Node, task: Task, password: SudoPassword | None) -> ExecResult:
        async with self._access.hold_connections() as pool:
            try:
                connection = await pool.connect(node)
            except SshError as error:
                raise FileError("unreachable", str(error)) from error
            password = password and password.for_node(node)
            return await Execution(node.name, task, connection, OutputBudget(task.limit), password=password).finish()
