"""Attach the user's terminal to a kept shell: a job with `--keep`, whose command runs in tmux or screen on its node.

The system's ssh provides the terminal. If it loses its connection, it is started again when the node answers.
`jobs/shells.py` has what this machine knows about the shell, and runner/keep.sh is the node's side.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import sys
import termios
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import click

from ..._base.store import files
from ...errors import StateError, UsageError
from ...jobs.model import JobId, JobState, StartRequest
from ...jobs.shells import ShellRecord
from ...jobs.spec.parsers import MAX_SECONDS
from ...model import amounts, clean
from .. import exits, output
from .terminal import (
    EXIT_TIMEOUT,
    SSH_FAILED,
    describe_frozen,
    find_login,
    postpone_messages,
    run_in_foreground,
    send_heartbeats,
)

if TYPE_CHECKING:
    from ...fleet.core import FleetCore
    from .ports import JobForwards

_TAKEOVER_TIMEOUT = 3.0
"""Seconds to wait until an earlier terminal has given up the job's ports."""
_TAKEOVER_INTERVAL = 0.3
_STATE_INTERVAL = 0.5
"""Seconds between two looks at whether the job is frozen."""
_MAX_QUICK_FAILURES = 3
"""How often ssh may fail in a row, each time within `_QUICK` seconds, although the node answers."""
_QUICK = 10.0
_RESET_TERMINAL = (
    b"\x1b7\x1b[r\x1b8"  # scroll the whole screen, and leave the cursor where it is
    b"\x1b[?1049l"  # leave the alternate screen
    b"\x1b[?25h\x1b[0m"  # show the cursor, without colours
    b"\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1004l\x1b[?1006l"  # report neither the mouse nor the focus
    b"\x1b[?2004l\x1b[?1l\x1b>"  # no bracketed paste, and the normal cursor keys and keypad
)
"""What tmux and screen would have sent when they detach (xterm's ctlseqs)."""


def _parse_keep(_context: click.Context, _parameter: click.Parameter, text: str | None) -> float:
    """Return the seconds of --keep, or 0 without that option."""
    if text is None:
        return 0.0
    try:
        return amounts.parse_positive_duration(text, most=MAX_SECONDS)
    except UsageError as error:
        raise click.BadParameter(str(error)) from None


keep_option = click.option(
    "--keep", metavar="TIME", callback=_parse_keep, help="Let the shell outlive its connection for this time: `8h`."
)


class DetachedError(Exception):
    """The terminal has left a kept shell that goes on. `status` is the exit status for gridtui."""

    def __init__(self, reason: str, status: int = exits.OK) -> None:
        super().__init__(reason)
        self.reason = reason
        self.status = status


async def attach_shell(fleet: FleetCore, request: StartRequest, ports: JobForwards, job_end: asyncio.Task[Any]) -> None:
    """Forward the job's ports, and attach the terminal until the shell ends. Raises DetachedError or SshError.

    `job_end` is a task that waits for the job.
    """
    from ...jobs.runner.sessions import build_attach_command
    from ...ssh import system

    async with fleet.access.hold_connections() as pool:
        login = await find_login(fleet, pool, request)
        await pool.connect(login)  # so that a passphrase is asked for before ssh has the terminal

        async with _take_over(ShellRecord(request.key), ports) as replacement:
            addresses = await ports.open(request.node)
            command = build_attach_command(request.key, _format_status_line(request, addresses))
            argv = await asyncio.to_thread(system.session_argv, login, fleet.settings.ssh, command)
            await asyncio.to_thread(fleet.audit.add_shell, login.name, "inside a job")  # writes the audit log

            has_answered = asyncio.Event()
            heartbeats = asyncio.create_task(send_heartbeats(pool, login, request, has_answered.set))
            attach = partial(_stay_attached, argv, request.node, has_answered)
            shell = asyncio.create_task(_attach_unless_frozen(fleet, request.key.id, attach))
            try:
                with postpone_messages(fleet):
                    await _await_shell(shell, replacement, job_end)
            finally:
                heartbeats.cancel()
                shell.cancel()
                await asyncio.wait({heartbeats, shell})


@contextlib.asynccontextmanager
async def _take_over(record: ShellRecord, ports: JobForwards) -> AsyncIterator[asyncio.Task[None]]:
    """Be the shell's only terminal on this machine, and so the one that has its ports.

    Yields a task that ends when a later terminal takes over in turn.
    """
    token = secrets.token_hex(8)
    has_token = await asyncio.to_thread(record.write_terminal, token)

    async def await_replacement() -> None:
        while not (has_token and record.has_other_terminal(token)):  # noqa: ASYNC110 (another process writes it)
            await asyncio.sleep(_TAKEOVER_INTERVAL)

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(StateError):  # the earlier terminal may be stopped; we then get other ports
            lock = files.lock("terminal", at=record.directory, timeout=_TAKEOVER_TIMEOUT)
            await asyncio.to_thread(stack.enter_context, lock)
        replacement = asyncio.create_task(await_replacement())
        try:
            yield replacement
        finally:
            replacement.cancel()
            await ports.close()


def _format_status_line(request: StartRequest, addresses: Sequence[str]) -> str:
    """Return the bottom line of the shell. It has no text from the inventory, because tmux would expand `#(…)`."""
    parts = [f"job {request.key.id}", *addresses, "Ctrl-B d detaches"]
    return " | ".join(parts)


async def _await_shell(shell: asyncio.Task[None], replacement: asyncio.Task[None], job_end: asyncio.Task[Any]) -> None:
    """Wait until the shell or its job has ended. Raises DetachedError if the shell goes on without this terminal."""
    await asyncio.wait({shell, replacement, job_end}, return_when=asyncio.FIRST_COMPLETED)
    if job_end.done():
        await asyncio.wait({shell}, timeout=EXIT_TIMEOUT)
    elif replacement.done():
        raise DetachedError("another terminal has attached")
    else:
        shell.result()


async def _attach_unless_frozen(fleet: FleetCore, id: JobId, attach: Callable[[], Coroutine[Any, Any, None]]) -> None:
    """Run `attach`, but take the terminal back while the job is frozen.

    A frozen shell cannot be left with its key, and a Ctrl-C would hit its program as soon as that goes on.
    """

    def is_frozen() -> bool:
        return fleet.jobs.show(id).job.state is JobState.FROZEN

    while True:
        if is_frozen():
            output.note(f"{describe_frozen(id)}. The shell then comes back, and Ctrl-C stops waiting")
            with _discard_typing():
                while is_frozen():  # noqa: ASYNC110 (the dispatcher may be another process)
                    await asyncio.sleep(_STATE_INTERVAL)

        shell = asyncio.create_task(attach())
        try:
            while not shell.done() and not is_frozen():
                await asyncio.wait({shell}, timeout=_STATE_INTERVAL)
            if shell.done():
                return shell.result()
        finally:
            shell.cancel()
            await asyncio.wait({shell})


async def _stay_attached(argv: Sequence[str], node: str, has_answered: asyncio.Event) -> None:
    """Run ssh until the shell has ended, and again after each lost connection. Raises DetachedError."""
    from ...jobs.runner.sessions import SHELL_ENDED

    quick_failures = 0
    while True:
        started = time.monotonic()
        status = await _run_ssh(argv)
        if status == SHELL_ENDED:
            return
        if status == 0:
            raise DetachedError("detached")

        quick_failures = quick_failures + 1 if time.monotonic() - started < _QUICK else 0
        if status != SSH_FAILED or quick_failures >= _MAX_QUICK_FAILURES:
            raise DetachedError(f"cannot attach: ssh has exited with {status}", exits.FAILED)
        output.note(clean(f"no connection to {node}; the shell comes back when it answers, and Ctrl-C stops waiting"))
        has_answered.clear()
        with _discard_typing():
            await has_answered.wait()


@contextlib.contextmanager
def _discard_typing() -> Iterator[None]:
    """Drop what the user types during the block. It is meant for the job, but this machine's shell might get it."""
    try:
        yield
    finally:
        with contextlib.suppress(OSError, termios.error):  # the terminal may be closed
            termios.tcflush(sys.stdin.fileno(), termios.TCIFLUSH)


async def _run_ssh(argv: Sequence[str]) -> int:
    """Give ssh the terminal, and return its status. If tmux or screen could not restore the terminal, do that."""
    from ...jobs.runner.sessions import SHELL_ENDED

    status = None
    try:
        status = await run_in_foreground(argv)
        return status
    finally:
        if status not in (0, SHELL_ENDED):
            with contextlib.suppress(OSError):  # the terminal may be closed
                output.raw(_RESET_TERMINAL, sys.stdout)
