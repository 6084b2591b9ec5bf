"""Work on nodes outside Ansible: checking reachability and the sudo password, and cleaning up after a stopped run.

The sudo password is never stored or logged.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import re
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from .._base.causes import parse_cause
from .._base.scripts import read_stripped_script
from ..errors import Cause, SshError
from ..inventory import become
from ..model import Node, clean
from ..ssh.connection import Completed, Connection
from ..ssh.quote import portable, quote
from .analysis import SSH_CONNECTIONS
from .invocation import RUN_MARKER
from .model import PlaybookOutcome, PlaybookStatus
from .summary import find_hint

if TYPE_CHECKING:
    from ..ssh import Pool

_POLL_INTERVAL = 0.02
"""Seconds between checks for a reader of the password pipe."""
_SUDO_TIMEOUT = 20.0
_TERMINATE_TIMEOUT = 15.0
"""Seconds that terminate_tasks.sh may take after the grace period."""
_TERMINATE_POLLS_PER_SECOND = 5
"""terminate_tasks.sh counts time in steps of 0.2 s."""
_FOLDER = Path(__file__).parent


@asynccontextmanager
async def password_pipe(folder: Path, secret: str | None) -> AsyncIterator[Path | None]:
    """Yield a named pipe in the private `folder` that gives the password to one reader; None without a password.

    This keeps the password off the disk and out of arguments and the environment.
    """
    if secret is None:
        yield None
        return
    path = folder / "password"
    os.mkfifo(path, 0o600)
    feeder = asyncio.create_task(_feed_pipe(path, f"{secret}\n".encode()))
    try:
        yield path
    finally:
        feeder.cancel()
        await asyncio.gather(feeder, return_exceptions=True)
        path.unlink(missing_ok=True)


async def _feed_pipe(path: Path, content: bytes) -> None:
    """Wait until a reader has opened the named pipe, and write `content` to it once. Give up on any error."""
    while True:
        try:
            handle = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            if error.errno != errno.ENXIO:  # ENXIO: no reader yet
                return
            await asyncio.sleep(_POLL_INTERVAL)
            continue
        with contextlib.suppress(OSError):
            os.write(handle, content)  # atomic: far below PIPE_BUF
        os.close(handle)
        return


async def verify_password(
    nodes: Sequence[Node], pool: Pool, ask: become.Ask | None
) -> tuple[str | None, dict[str, str]]:
    """Test sudo on the nodes, and ask for the password once if any of them needs it.

    Return two things: the typed password if a node has accepted it, or else None; and the error of each node that
    has refused its password, beginning with the node that refused first.
    """
    asked_password = become.SudoPassword(ask)
    accepted = None
    refusals = {}

    async def verify(node: Node) -> None:
        nonlocal accepted

        async def run(command: str, input: bytes) -> bytes:
            connection = await pool.connect(node)
            done = await connection.run(command, input=input, timeout=_SUDO_TIMEOUT)
            return done.stdout

        try:
            # The result is the password that sudo has taken, or None if it needs none. The test uses a shell, because
            # a rule in sudoers may allow a plain `true` without a password.
            secret = await asked_password.verify(node, run, program="/bin/sh -c true")
        except become.WrongPasswordError as error:
            refusals[node.name] = str(error)
            return
        except SshError, become.NoPasswordError:
            return  # Ansible reports these, and a missing password only where a task needs it
        if not secret:
            return
        # `for_node` returns another object if the inventory has a password for this node.
        is_typed = asked_password.for_node(node) is asked_password
        if is_typed:
            accepted = secret

    await asyncio.gather(*(verify(node) for node in nodes if _uses_sudo(node)))
    return accepted, refusals


def _uses_sudo(node: Node) -> bool:
    return str(node.vars.get("ansible_become_method", "sudo")).endswith("sudo")


def choose_password(node: Node, asked: str | None) -> str | None:
    """Return the sudo password for a node. As in Ansible, one from the inventory wins over the typed one."""
    return become.find_password(node) or asked


async def run_as_root(
    node: Node, connection: Connection, secret: str | None, script: str, *arguments: str, timeout: float = 60.0
) -> Completed:
    """Run a shell script as root, with the password that Ansible would give to sudo. Raises SshError.

    `secret` is the password that the user has typed. The script sees `$SSH_CONNECTION`, and has no standard input.
    """
    # If the node uses su, the password is root's, and sudo would count it as a failed login.
    password = choose_password(node, secret) if _uses_sudo(node) else None
    if password is None:
        sudo_command = "sudo -n"  # fail instead of asking
        password_line = b""
    else:
        sudo_command = "sudo -S -p :"  # read the password from standard input, after the prompt `:`
        password_line = f"{password}\n".encode()

    # The launcher runs `$sudo_command /bin/sh -c SCRIPT NAME ARGUMENTS…`. The name becomes the script's $0.
    launcher = f"sudo_command={quote(sudo_command)}\n" + read_stripped_script(_FOLDER / "run_as_root.sh")
    # If sudo does not ask for the password, that is still in the input. The script must not read it.
    script_without_input = f"exec </dev/null\n{script}"
    command = portable(launcher, script_without_input, "gridtui", *arguments)
    return await connection.run(command, input=password_line, timeout=timeout)


async def find_unreachable(nodes: Sequence[Node], pool: Pool) -> list[PlaybookOutcome]:
    """Return outcomes for the unreachable nodes. Ansible would wait for each of them in every playbook and batch.

    Login and host key errors are left for Ansible to report.
    """

    async def probe(node: Node) -> PlaybookOutcome | None:
        if node.vars.get("ansible_connection") not in SSH_CONNECTIONS:  # these include None, for the default
            return None
        try:
            await pool.connect(node)
        except SshError as error:
            if error.retry:  # false for a refused login or host key
                return PlaybookOutcome(
                    node.name, PlaybookStatus.UNREACHABLE, error=error.message, layer=error.layer, cause=error.cause
                )
        return None

    outcomes = await asyncio.gather(*map(probe, nodes))
    return [outcome for outcome in outcomes if outcome]


class Diagnosis(NamedTuple):
    """What a test on the node adds to a failure. The default adds nothing."""

    hint: str = ""
    cause: Cause | None = None


async def diagnose(node: Node, pool: Pool, secret: str | None, evidence: str) -> Diagnosis:
    """Look for the cause of a failure on the node, if Ansible's output (`evidence`) points to the home or to sudo.

    Ansible may hide the node's own message, or show it in another language. These tests give it in English. `secret` is
    the sudo password that the user has typed.
    """
    if re.search(r"\.ansible/tmp|\.ansible_async", evidence):
        return await _diagnose_home(node, pool)
    if re.search(r"^sudo(-rs)?\b", evidence, re.M):
        return await _diagnose_sudo(node, pool, secret)
    return Diagnosis()


async def _diagnose_home(node: Node, pool: Pool) -> Diagnosis:
    """Test whether Ansible can keep its temporary files in the login's home."""
    # The script prints what is wrong, or nothing.
    problem = await _run_test(node, pool, read_stripped_script(_FOLDER / "check_home.sh"))
    if not problem:
        return Diagnosis()
    return Diagnosis(f"{problem}; fix that, or set ansible_remote_tmp and ansible_async_dir", parse_cause(problem))


async def _diagnose_sudo(node: Node, pool: Pool, secret: str | None) -> Diagnosis:
    """Run sudo without a password, to see why it fails."""
    script = "LC_ALL=C sudo -n true 2>&1"
    if choose_password(node, secret):
        # Ansible had a password, so sudo's complaint that this test has none is not the cause.
        script += " | grep -v -e password -e authentication"
    output = await _run_test(node, pool, script)
    # For sudo's own messages we give a known fix. Any other output is shown as it is.
    hint = find_hint(output) if output.startswith("sudo") else output
    return Diagnosis(hint, parse_cause(output))


async def _run_test(node: Node, pool: Pool, script: str) -> str:
    """Run a script as the login, and return its output as one line; "" if the node cannot be reached."""
    try:
        connection = await pool.connect(node)
        done = await connection.run(portable(script), timeout=_SUDO_TIMEOUT)
    except SshError:
        return ""
    return clean(done.stdout.strip(), 200)


async def terminate_tasks(
    nodes: Sequence[Node], pool: Pool, run: str, grace: float, password: str | None = None
) -> list[tuple[str, str]]:
    """Terminate the processes that a stopped run has left on the nodes. They survive their connection.

    They are found by the run's id, `run`, in their variable `RUN_MARKER`. They get `grace` seconds to end, and then
    SIGINT, SIGTERM and SIGKILL. `password` is the typed sudo password. Returns (node, reason) for each failure.
    """
    reasons = await asyncio.gather(*(_terminate_on_node(node, pool, run, grace, password) for node in nodes))
    return [(node.name, reason) for node, reason in zip(nodes, reasons, strict=True) if reason]


async def _terminate_on_node(node: Node, pool: Pool, run: str, grace: float, password: str | None) -> str:
    """Run terminate_tasks.sh as root, or as the login if sudo fails. Return why a process may be left, or ""."""
    script = read_stripped_script(_FOLDER / "terminate_tasks.sh")
    grace_polls = round(grace * _TERMINATE_POLLS_PER_SECOND)
    arguments = (f"{RUN_MARKER}={run}", str(grace_polls))
    timeout = grace + _TERMINATE_TIMEOUT
    try:
        connection = await pool.connect(node)
        done = await run_as_root(node, connection, password, script, *arguments, timeout=timeout)
        ran_as_root = done.exit_status == 0
        if not ran_as_root:
            # `portable` builds a command that runs the script from any login shell, and `exec` replaces that shell.
            done = await connection.run("exec " + portable(script, *arguments), timeout=timeout)
    except SshError as error:
        return f"cannot terminate the run's processes: {error.message}"

    # The script prints `left COUNT`, the number of processes that have survived all signals.
    survivors = re.search(rb"left ([0-9]+)", done.stdout)
    if not survivors or survivors[1] != b"0":
        return "a process of the stopped run is still running"
    if not ran_as_root:
        return "cannot use sudo: a task that runs as another user may still be running"
    return ""
