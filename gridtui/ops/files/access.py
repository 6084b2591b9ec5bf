"""Browse, read, compare and write files on nodes. Each operation is one command on the pooled connection.

A large file is read in parts of `model.PART_SIZE` bytes, which are numbered from 0. The fields in a script's reply each
end with a NUL. The first argument of a FileError is a code, such as `missing`, which may stand in for the message.
"""

from __future__ import annotations

import asyncio
import re
import secrets
from collections import deque
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from ..._base.scripts import read_stripped_script
from ...errors import Cause
from ...exec import ExecResult, Task
from ...exec.scripts import SudoSession, is_sudo_failure
from ...model import Layer, clean, size
from ...nodes.access import NodeAccess
from ...nodes.live import LiveState
from ...ssh import portable
from ..executor import OperationExecutor
from ..handles import NodeHandle
from ..operation import Operation
from ..outcome import Outcome, Status, choose_status
from . import model
from .model import DirectoryListing, FileContent, FileError, FileVersion, hash_content

TIMEOUT = 90.0
MAX_REPLY = 64 << 20
SHORT_REPLY = 1 << 16
MAX_PATH = 4096
MAX_UNDO = 50


class SavedEdit(NamedTuple):
    """What an undo needs: the earlier file, and the short hash of the content that replaced it."""

    before: FileContent
    base: str


def load_script(name: str) -> str:
    """Return the script `read` or `write`. It is stripped, because it travels on the command line."""
    return read_stripped_script(Path(__file__).with_name(f"{name}.sh"))


class ReadFile(Operation[DirectoryListing | FileContent | FileError]):
    """Lists a directory, or reads a part of a file. After a failure, the value is a FileError.

    The verb `stat` omits the data, and `hash` replaces it with its SHA-256.
    """

    name = "file"
    changes = False

    def __init__(self, path: str, *, sudo: bool = False, part: int = 0, verb: str = "open") -> None:
        _require_valid(path)
        self.needs_root = sudo
        self._path = path
        self._part = part
        self._verb = verb

    async def inspect(self, node: NodeHandle) -> Outcome[DirectoryListing | FileContent | FileError]:
        """Run read.sh on the node, and parse its reply."""
        # In a listing, the script prints this word after each symbolic link. It is random, so that no name contains it.
        separator = secrets.token_hex(6)
        length = model.MAX_HASHED if self._verb == "hash" else model.PART_SIZE
        offset = self._part * length
        max_entries = model.MAX_ENTRIES + 1  # one more shows that the listing is incomplete
        command = _build_command("read", self._verb, self._path, str(offset), str(length), str(max_entries), separator)
        limit = MAX_REPLY if self._verb == "open" else SHORT_REPLY
        done = await node.execute(Task(command, stdin=b"", sudo=self.needs_root, timeout=TIMEOUT, limit=limit))

        try:
            model.raise_reported_error(done.stdout)
            if done.truncated or not done.ok:
                raise _explain_failure(done)
            content = await asyncio.to_thread(model.parse_reply, node.name, done.stdout, self._part, separator)
        except FileError as error:
            return Outcome(node.name, choose_status(error.cause), error.cause, error.message, error)
        return Outcome(node.name, Status.OK, value=content)


class WriteFile(Operation[bool | FileError]):
    """Replaces a file's content, unless it has changed since `before`. The value is true if that was atomic."""

    name = "file"
    changes = True

    def __init__(self, before: FileContent, data: bytes, *, sudo: bool = False) -> None:
        """Raises FileError if the file cannot be edited."""
        before.require_editable()
        _require_valid(before.path)
        if len(data) > model.PART_SIZE:
            raise FileError("large", f"larger than {size(model.PART_SIZE)}")
        self.needs_root = sudo
        self._before = before
        self._data = data

    def describe_change(self, plan: Outcome[bool | FileError]) -> str:
        text = f"write {self._before.path}"
        return f"sudo {text}" if self.needs_root else text

    async def apply(self, node: NodeHandle, plan: Outcome[bool | FileError]) -> Outcome[bool | FileError]:
        """Run write.sh on the node. If it does not reply, the status is RUNNING: the file may have been saved."""
        before = self._before
        entry = before.entry
        # The script writes only if the file still has these attributes and this hash.
        old_attributes = f"{entry.mode:x}/{entry.links}/{entry.owner}/{entry.group}"
        old_hash = hash_content(before.data)
        new_hash = hash_content(self._data)
        verb = "write"  # like read.sh, the script takes a verb as its first argument
        command = _build_command("write", verb, before.path, old_hash, old_attributes, new_hash)
        task = Task(command, stdin=self._data, sudo=self.needs_root, timeout=TIMEOUT, limit=SHORT_REPLY)
        done = await node.execute(task)

        if done.stdout.startswith(b"saved\0"):
            was_atomic = done.stdout == b"saved\0atomic\0"
            return Outcome(node.name, Status.CHANGED, value=was_atomic)
        try:
            model.raise_reported_error(done.stdout)
        except FileError as refusal:
            return Outcome(node.name, Status.FAILED, refusal.cause, refusal.message, refusal)

        # The script has not replied. The file is certainly unchanged only if the script has never started.
        error = _explain_failure(done)
        may_still_run = done.left
        has_not_started = is_sudo_failure(done) or (error.cause.is_connection and not may_still_run)
        if has_not_started:
            return Outcome(node.name, choose_status(error.cause), error.cause, error.message, error)
        doubt = FileError("unconfirmed", f"no confirmation, so the file may or may not be saved: {error.message}")
        return Outcome(node.name, Status.RUNNING, error.cause, doubt.message, doubt)


def _require_valid(path: str) -> None:
    if "\0" in path or len(path) > MAX_PATH:
        raise FileError("failed", f"invalid path: more than {MAX_PATH} characters, or a NUL character")


def _build_command(script: str, *arguments: str) -> str:
    """Return the command that runs the script `read` or `write`, whatever the node's login shell is."""
    return "exec " + portable(load_script(script), "gridtui-files", *arguments)


def _explain_failure(done: ExecResult) -> FileError:
    """Return the error for a script that has ended without a proper reply."""
    last_line = clean(done.stderr.strip().rpartition(b"\n")[2])
    reason = done.error or last_line or "unexpected reply from the node"
    cause = done.cause or Cause.FAILED
    if cause.is_sudo:
        return FileError("sudo", reason, cause)
    return FileError("unreachable" if cause.is_connection else "failed", reason, cause)


class NodeFiles:
    """The dashboard's access to files on nodes.

    Methods for one node raise FileError. Relative paths start at the home directory. With `sudo`, they act as root.
    """

    def __init__(self, access: NodeAccess, live: LiveState, executor: OperationExecutor) -> None:
        self._access = access
        self._live = live
        self._executor = executor
        self.edits: deque[SavedEdit] = deque(maxlen=MAX_UNDO)
        """The saved edits, oldest first. They are kept only in memory, because files may contain secrets."""

    async def open(
        self, node: str, path: str, sudo: SudoSession | None = None, part: int = 0, verb: str = "open"
    ) -> DirectoryListing | FileContent:
        """List a directory, or read a part of a file. The `verb` is `open`, `stat` or `hash`; see `ReadFile`."""
        operation = ReadFile(path, sudo=sudo is not None, part=part, verb=verb)
        result = await self._run_on_node(operation, node, sudo)
        if isinstance(result, FileError):
            raise result
        return result

    async def read(
        self, node: str, path: str, sudo: SudoSession | None = None, part: int = 0, verb: str = "open"
    ) -> FileContent:
        """Like `open`, for files only."""
        content = await self.open(node, path, sudo, part, verb)
        if isinstance(content, DirectoryListing):
            raise FileError("directory")
        return content

    async def write(self, before: FileContent, data: bytes, sudo: SudoSession | None = None) -> bool:
        """Replace a file's content, unless it has changed since `before`. Raises UsageError in read-only mode.

        Return True if the file was replaced atomically, and False if it was written in place. The edit is added to
        `edits` for an undo, also if the node has not confirmed it.
        """
        operation = WriteFile(before, data, sudo=sudo is not None)
        result = await self._run_on_node(operation, before.node, sudo)
        may_be_saved = not isinstance(result, FileError) or result.code == "unconfirmed"
        if may_be_saved:
            self.edits.append(SavedEdit(before, model.short_hash(data)))
        if isinstance(result, FileError):
            raise result
        return result

    async def compare(
        self,
        nodes: Iterable[str],
        path: str,
        on_version: Callable[[FileVersion], None],
        sudo: SudoSession | None = None,
    ) -> None:
        """Hash a file on all nodes. `on_version` gets each node's hash, or its error, as soon as that is known."""
        reachable = []
        for node in nodes:
            obstacle = self._find_obstacle(node)
            if obstacle:
                on_version(_build_version(node, obstacle))
            else:
                reachable.append(node)
        outcomes = await self._executor.run(
            ReadFile(path, sudo=sudo is not None, verb="hash"),
            reachable,
            on_result=lambda outcome: on_version(_build_version(outcome.node, _get_value(outcome))),
            sudo=sudo,
        )
        _forget_refused_password(outcomes.values(), sudo)

    def _find_obstacle(self, node: str) -> FileError | None:
        """Return an error if the node is known to be down or gone, so that nobody has to wait for it."""
        if node not in self._access.nodes:
            return FileError("unreachable", f"{node} is no longer in the inventory")
        reach = self._live.status(node).reach
        # `failed` is the layer at which the node is down. EXPORTER means only that Prometheus cannot scrape it.
        if reach.failed not in (None, Layer.EXPORTER):
            return FileError("unreachable", reach.error or f"{node} is down")
        return None

    async def _run_on_node[Value](
        self, operation: Operation[Value], node: str, sudo: SudoSession | None
    ) -> Value | FileError:
        """Run an operation on one node, and return its value or its error."""
        obstacle = self._find_obstacle(node)
        if obstacle:
            return obstacle
        outcomes = await self._executor.run(operation, [node], sudo=sudo)
        _forget_refused_password(outcomes.values(), sudo)
        return _get_value(outcomes[node])


def _get_value[Value](outcome: Outcome[Value]) -> Value | FileError:
    """Return an outcome's value. If it has none, return its message as a FileError."""
    if outcome.value is None:
        return FileError("failed", outcome.message, outcome.cause)
    return outcome.value


def _forget_refused_password[Value](outcomes: Iterable[Outcome[Value]], sudo: SudoSession | None) -> None:
    """If sudo has failed on a node, forget its password, so that the user is asked again."""
    if sudo and any(outcome.cause and outcome.cause.is_sudo for outcome in outcomes):
        sudo.reset()


def _build_version(node: str, result: DirectoryListing | FileContent | FileError) -> FileVersion:
    """Turn a node's reply to the verb `hash` into its side of a comparison."""
    if isinstance(result, FileError):
        state = result.code if result.code in ("missing", "unreachable") else "unreadable"
        return FileVersion(node, state=state, reason=result.message)
    if isinstance(result, DirectoryListing):
        return _build_version(node, FileError("directory"))
    # sha256sum prints 64 digits, and `-` as the name of its standard input.
    if not re.fullmatch(rb"[0-9a-f]{64}  -\n", result.data):
        return _build_version(node, FileError("failed", "unexpected reply from the node"))
    return FileVersion(node, digest=result.data[:64].decode(), entry=result.entry)
