"""Transfer files directly between the controller (this machine) and many nodes (`--via star`).

For each node, a master (an ssh process) logs in and stays connected. That connection is called the link. The precheck
then looks at the node, and may refuse the transfer. Last, rsync runs once or several times. Each run is called a pass.

A node holds a login slot from before its login, and a transfer slot while it transfers. So the next nodes log in while
the earlier ones transfer, but not all of them at once.

`_fanout` collects the results. It halts the run at a stop request or the deadline. Then a block inside its
`interruptible` is cancelled with HaltedError, which makes the node a skipped one unless it is caught here.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING

from .._base.causes import find_cause
from .._base.compat import renamed_keywords
from .._base.fanout import FanOut, HaltedError, Stop
from ..errors import Cause, InputError, SshError, UsageError
from ..inventory.become import Ask, NoPasswordError, RunCommand, SudoPassword
from ..model import Node, clean
from ..settings import SshSettings
from ..ssh.agent import PassphrasePrompt
from ..ssh.masters import ControlMasters, MasterConnection
from ..ssh.throttle import HeldSlot, SlotLimiter
from . import command, guard, precheck, preview
from .command import install_hint
from .existing import MAY_BE_INCOMPLETE, RsyncPass, plan_passes
from .model import (
    FANOUT,
    PARTIAL_DIRECTORY,
    Direction,
    TransferPlan,
    TransferProgress,
    TransferResult,
    TransferStage,
    TransferStatus,
)
from .rsync import LOCK_RETRY, OnTransferProgress, Rsync, RsyncMissingError
from .sources import PushSources

if TYPE_CHECKING:
    from ..ssh import Pool


_EXTRA_LOGINS = 64
"""Logins opened in addition to the running transfers. Each is a process."""
_SLOW_LOGIN = 1.0
"""Seconds after which a pending login no longer counts towards that limit."""
_EXIT_NOT_FOUND = 127
"""The exit status for a program that does not exist."""
_PARTIAL_FILE_HINT = f"to free the space of a half-copied file, remove the folder {PARTIAL_DIRECTORY} next to it"


class SftpMode(StrEnum):
    """When to use SFTP instead of rsync."""

    AUTO = "auto"
    """On nodes without rsync."""
    NEVER = "never"
    ONLY = "only"


def create_masters(plan: TransferPlan, settings: SshSettings, ask: PassphrasePrompt | None) -> ControlMasters:
    """Return the object that opens the SSH logins of a transfer.

    Only a push prefers the AES cipher, because only its precheck asks whether the node has AES instructions.
    """
    return ControlMasters(settings, ask, aes=plan.direction is Direction.PUSH)


@renamed_keywords(told="on_progress", ended="on_result")
class TransferRun:
    """One plan on many nodes. Call `finish` once.

    `on_progress` receives progress several times a second, and `on_result` receives each result. `pool` is used only
    for SFTP and may be a factory, because asyncssh takes 0.4 s to load. `rate` is in bytes per second and is divided
    among the concurrent transfers, of which there are at most `fanout`. `timeout` limits the whole run, in seconds.
    `ask` prompts for a key's passphrase, and `ask_sudo` for sudo's password. `_masters` are logins that the caller
    owns and closes.
    """

    def __init__(
        self,
        plan: TransferPlan,
        nodes: Sequence[Node],
        settings: SshSettings,
        *,
        pool: Pool | Callable[[], Awaitable[Pool]] | None = None,
        fanout: int = FANOUT,
        timeout: float | None = None,
        rate: int | None = None,
        sftp: SftpMode = SftpMode.AUTO,
        on_progress: OnTransferProgress | None = None,
        on_result: Callable[[TransferResult], None] | None = None,
        stop: Stop | None = None,
        ask: PassphrasePrompt | None = None,
        ask_sudo: Ask | None = None,
        _masters: ControlMasters | None = None,
    ) -> None:
        self._sudo = SudoPassword(ask_sudo)
        self._passwords: dict[str, str | None] = {}
        """The verified sudo password of each node. None if its sudo needs none."""
        self._first_pulls: set[str] = set()
        """Nodes whose local directory is new. It has no mode to keep, and gets that of the source."""
        self._plan = plan
        self._nodes = nodes
        self._pool = pool
        self._sftp = sftp
        self._masters = _masters or create_masters(plan, settings, ask)
        self._own_masters = contextlib.nullcontext() if _masters else self._masters
        """Closes the logins at the end, unless they belong to the caller."""
        self._sources = PushSources(plan)
        self._width = max(1, min(fanout, len(nodes)))
        """The number of concurrent transfers."""
        self._login_slots = SlotLimiter(self._width + _EXTRA_LOGINS)
        self._transfer_slots = asyncio.Semaphore(self._width)
        self._timeout = timeout
        self._rate = max(1, rate // self._width) if rate else None
        self._on_progress = on_progress
        self._fanout = FanOut(nodes, _skipped, on_result=on_result, stop=stop)

    async def finish(self) -> dict[str, TransferResult]:
        """Run the transfers and return the results in node order. Raises UsageError if a source is missing."""
        guard.check_sources(self._plan)
        if self._plan.direction is Direction.PULL and not self._plan.options.dry_run:
            self._create_pull_destination()
        with self._fanout.deadline(self._timeout):
            async with self._own_masters:
                await self._fanout.run(self._nodes, self._run_node, serial=self._width == 1)
        return self._fanout.finish()

    def _create_pull_destination(self) -> None:
        """Create the local directory that gets a folder for each node. Raises UsageError if a file is in the way."""
        try:
            os.makedirs(command.local_path(self._plan.destination), exist_ok=True)
        except FileExistsError, NotADirectoryError:
            problem = f"{clean(self._plan.destination)} is not a directory"
            raise UsageError(problem, hint="name a directory; each node gets a folder in it") from None

    async def _run_node(self, node: Node) -> TransferResult:
        """Wait for a login slot, run the transfer of one node, and add the time that it took."""
        async with self._login_slots.acquire(longest=_SLOW_LOGIN) as login_slot:
            self._fanout.raise_if_halted()
            started = time.monotonic()
            self._report(TransferProgress(node.name, TransferStage.CONNECTING))
            # The script on the node locks the destination of a push. A dry run writes nothing, and needs no lock.
            if self._plan.direction is Direction.PUSH or self._plan.options.dry_run:
                result = await self._transfer(node, login_slot)
            else:
                result = await self._pull_with_lock(node, login_slot)
            return replace(result, seconds=time.monotonic() - started)

    async def _pull_with_lock(self, node: Node, login_slot: HeldSlot) -> TransferResult:
        """Create the node's local directory, lock it against other pulls, and run the transfer."""
        directory = command.pull_directory(self._plan, node.name)
        try:
            if not os.path.lexists(directory):  # noqa: ASYNC240
                self._first_pulls.add(node.name)
            os.makedirs(directory, mode=0o755, exist_ok=True)
            handle = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError as error:
            reason = (error.strerror or "").lower()
            return _failed(node, f"{clean(directory)}: {reason}", cause=find_cause(error))

        try:
            async with self._fanout.interruptible():
                if not await _lock_directory(handle, self._plan.options.wait):
                    return _failed(node, f"another transfer to {clean(directory)} is running")
            return await self._transfer(node, login_slot)
        finally:
            os.close(handle)
            with contextlib.suppress(OSError):
                os.rmdir(directory)  # only if empty, as after a failed login

    async def _transfer(self, node: Node, login_slot: HeldSlot) -> TransferResult:
        """Choose between SFTP and rsync, wait for a transfer slot, and run the transfer."""
        if node.problem:  # its entry in the inventory is unusable, so it fails at the first layer of a connection
            return TransferResult(node.name, TransferStatus.UNREACHABLE, layer="icmp", error=node.problem)

        # rsync's ssh would show an encrypted address or user among its arguments.
        needs_sftp = self._sftp is SftpMode.ONLY or node.is_login_encrypted
        if needs_sftp and not node.local:  # a local node is this machine, which needs no ssh
            async with self._transfer_slots:
                return await self._run_sftp(node)

        local_rsync_problem = command.find_rsync_problem()
        can_fall_back = self._sftp is SftpMode.AUTO and self._pool is not None and not node.local
        if local_rsync_problem and can_fall_back:
            async with self._transfer_slots:
                result = await self._run_sftp(node)
            return result if result.ok else replace(result, error=f"{result.error}; {local_rsync_problem}")

        try:
            await self._login(node)
            # A timer would free the slot after `_SLOW_LOGIN`, which is meant only for pending logins. Stop that timer.
            login_slot.keep()
            async with self._transfer_slots:
                link = await self._login(node)  # reconnects if the connection was lost while waiting for a slot
                return await self._run_rsync(node, link)
        except SshError as error:
            return TransferResult.from_ssh_error(node.name, error)

    async def _login(self, node: Node) -> MasterConnection:
        async with self._fanout.interruptible():
            return await self._masters.open(node)

    async def _run_rsync(self, node: Node, link: MasterConnection) -> TransferResult:
        """Transfer with rsync, and turn timeouts and refusals into results. Raises SshError."""
        try:
            if self._plan.direction is Direction.PUSH:
                return await self._push(node, link)
            return await self._pull(node, link)
        except TimeoutError:
            message = f"no data received for {self._plan.options.timeout} s"
            return TransferResult(node.name, TransferStatus.TIMEOUT, error=message)
        except (precheck.RefusedError, NoPasswordError, InputError, OSError) as error:
            return _failed(node, str(error), cause=find_cause(error))
        except RsyncMissingError as missing:
            return await self._run_without_rsync(node, missing.distribution)

    async def _push(self, node: Node, link: MasterConnection) -> TransferResult:
        """Inspect the destination, and run the passes that it needs. After a dry run, also check the permissions."""
        run_command = partial(self._run_command, link)
        # The master prefers the AES cipher, which is slow if the node's processor has no instructions for it.
        avoid_aes = partial(self._masters.avoid_aes, link)
        async with self._fanout.interruptible():
            password = await self._verify_sudo(node, run_command)
            destination = await precheck.inspect_destination(
                self._sources, run_command, password=password, on_no_aes=avoid_aes
            )
            link = await self._masters.open(node)  # after `avoid_aes`, this is a new login with another cipher
            passes = await plan_passes(self._sources, destination)

        result = await self._run_passes(passes, link)
        result = replace(result, warning=destination.warning)
        if result.ok and self._plan.options.dry_run:
            run_command = partial(self._run_command, link)  # `link` may be the new login by now
            async with self._fanout.interruptible():
                return await preview.check_write_access(self._plan, destination, result, run_command)
        return result

    async def _pull(self, node: Node, link: MasterConnection) -> TransferResult:
        """Check the sources on the node, and run rsync once."""
        run_command = partial(self._run_command, link)
        async with self._fanout.interruptible():
            password = await self._verify_sudo(node, run_command)
            warning = await precheck.check_pull(self._plan, node.name, run_command, password)

        result = await self._run_pass(RsyncPass(self._plan), link)
        return replace(result, warning=warning)

    async def _run_command(self, link: MasterConnection, text: str, input: bytes) -> bytes:
        """Run a command on the node, and return its standard output."""
        _, stdout, _ = await link.run(text, input, timeout=self._plan.options.timeout, limit=precheck.MAX_OUTPUT)
        return stdout

    async def _verify_sudo(self, node: Node, run_command: RunCommand) -> str | None:
        """Return and remember the password that the node's sudo accepts. None means that the transfer needs none."""
        if self._plan.options.sudo:
            self._passwords[node.name] = await self._sudo.verify(node, run_command, program="rsync --version")
        return self._passwords.get(node.name)

    async def _run_without_rsync(self, node: Node, distribution: str) -> TransferResult:
        """Use SFTP for a node that has no rsync, if that is allowed. A failure says how to install rsync."""
        hint = install_hint(distribution)
        script = command.get_install_script(distribution)  # what root could run to install rsync, or ""
        if self._sftp is SftpMode.NEVER or node.local or self._pool is None:
            return replace(_failed(node, f"rsync is not installed: {hint}", exit=_EXIT_NOT_FOUND), fix_script=script)
        result = await self._run_sftp(node)
        if result.ok:
            return result
        return replace(result, error=f"rsync is not installed ({hint}): {result.error}", fix_script=script)

    async def _run_passes(self, passes: Sequence[RsyncPass], link: MasterConnection) -> TransferResult:
        """Run rsync for each pass until one fails, and add up the results."""
        first, *others = passes
        total = await self._run_pass(first, link)
        for rsync_pass in others:
            if not total.ok:
                break
            try:
                result = await self._run_pass(rsync_pass, link)
            except HaltedError as halt:  # earlier passes have run, so the node must not count as skipped
                return replace(total, status=TransferStatus(halt.status), error=halt.reason, cause=halt.cause)
            if self._plan.options.dry_run and self._plan.options.filters:
                # Where a file replaces a directory, this pass lists all of the directory's contents as deleted, even
                # those that the filters protect. The real run would not delete these.
                result = preview.drop_forced_deletions(total, result)
            total = _add_results(total, result)
        return total

    async def _run_pass(self, rsync_pass: RsyncPass, link: MasterConnection) -> TransferResult:
        """Run rsync once. If the pass has a list of files, rsync gets it in a temporary file."""
        if rsync_pass.names is None:
            return await self._supervise(rsync_pass.plan, link)
        try:
            with tempfile.NamedTemporaryFile(prefix="gridtui-push-") as file:
                file.write(rsync_pass.names)
                file.flush()
                return await self._supervise(rsync_pass.plan, link, file.name)
        except OSError as error:
            return _failed(link.node, f"cannot write the file list: {error.strerror}", cause=find_cause(error))

    async def _supervise(self, plan: TransferPlan, link: MasterConnection, file_list: str = "") -> TransferResult:
        """Run rsync so that a stop request or the deadline reaches it. `file_list` is a path for `--files-from`.

        A pull gets further options first. If a write in place fails, the error says that the file may be incomplete.
        """
        password = self._passwords.get(link.node.name)
        umask = None
        has_extra_rsync_options = bool(plan.options.more)  # `_adapt_pull` would replace them
        if plan.direction is Direction.PULL and not has_extra_rsync_options:
            plan, umask = await self._adapt_pull(plan, link.node)

        rsync = Rsync(
            plan,
            link,
            rate=self._rate,
            on_progress=self._on_progress,
            file_list=file_list,
            password=password,
            umask=umask,
        )
        with self._fanout.running(rsync):
            result = await rsync.finish()

        writes_in_place = command.IN_PLACE in plan.options.more and not plan.options.dry_run
        if writes_in_place and not result.ok:
            return replace(result, error=f"{result.error}; {MAY_BE_INCOMPLETE}")
        if result.cause is Cause.DISK_FULL:
            return replace(result, error=f"{result.error}; {_PARTIAL_FILE_HINT}")
        return result

    async def _adapt_pull(self, plan: TransferPlan, node: Node) -> tuple[TransferPlan, int | None]:
        """Add options so that local files keep their modes, and times are compared exactly where that is possible.

        Return the new plan, and the umask for rsync. None leaves the umask as it is.
        """
        more: list[str] = []
        umask = None
        if not plan.options.chmod and node.name not in self._first_pulls:
            more += command.KEEP_MODES
            # With `KEEP_MODES`, rsync applies the umask to new files. A umask of 0 gives them the node's mode.
            umask = 0

        directory = command.pull_directory(plan, node.name)
        if await asyncio.to_thread(_stores_nanoseconds, directory):
            more.append(command.COMPARE_NANOSECONDS)
        options = replace(plan.options, more=tuple(more))
        return replace(plan, options=options), umask

    async def _run_sftp(self, node: Node) -> TransferResult:
        """Transfer over SFTP, on a connection of the pool. A stop request or the deadline becomes a result."""
        from .sftp import transfer_files  # loads asyncssh

        if self._pool is None:
            return TransferResult(node.name, TransferStatus.FAILED, error="SFTP needs a connection pool", via="sftp")
        pool = await self._pool() if callable(self._pool) else self._pool
        self._fanout.raise_if_halted()
        try:
            async with self._fanout.interruptible():
                return await transfer_files(self._sources, node, pool, self._report)
        except HaltedError as halt:
            return TransferResult(
                node.name, TransferStatus(halt.status), error=halt.reason, via="sftp", cause=halt.cause
            )

    def _report(self, progress: TransferProgress) -> None:
        if self._on_progress:
            self._on_progress(progress)


def _add_results(earlier: TransferResult, last: TransferResult) -> TransferResult:
    """Return the result of the last pass, with the counts and changes of the earlier passes added."""
    return replace(
        last,
        bytes=earlier.bytes + last.bytes,
        size=earlier.size + last.size,
        literal=earlier.literal + last.literal,
        files=earlier.files + last.files,
        deleted=earlier.deleted + last.deleted,
        changes=earlier.changes + last.changes,
    )


def _failed(node: Node, reason: str, exit: int | None = None, cause: Cause = Cause.FAILED) -> TransferResult:
    return TransferResult(node.name, TransferStatus.FAILED, exit, error=reason, cause=cause)


def _skipped(node: str, reason: str, cause: Cause) -> TransferResult:
    """Return the result of a node on which the transfer never started."""
    return TransferResult(node, TransferStatus.SKIPPED, error=reason, cause=cause)


def _stores_nanoseconds(directory: str) -> bool:
    """Whether files in a local directory keep their exact times. On exFAT or NTFS, they would always seem changed."""
    exact = 1_600_000_000_123_456_789  # any time in nanoseconds that uses all digits
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            os.utime(file.fileno(), ns=(exact, exact))
            return os.fstat(file.fileno()).st_mtime_ns == exact
    except OSError:
        return False


async def _lock_directory(handle: int, wait: float) -> bool:
    """Lock an open directory against other pulls. Return False if it is still locked after `wait` seconds.

    A lock of flock(2) ends with the process, so a crash leaves none behind.
    """
    deadline = time.monotonic() + wait
    while True:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() >= deadline:
                return False
            await asyncio.sleep(LOCK_RETRY)
        else:
            return True
