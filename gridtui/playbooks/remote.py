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
from ..errors import Cause, SshError
from ..inventory import become
from ..model import Node, clean
from ..ssh.connection import Completed, Connection
from ..ssh.quote import portable
from .analysis import SSH_CONNECTIONS
from .invocation import RUN_MARKER
from .model import PlaybookOutcome, PlaybookStatus
from .summary import find_hint

if TYPE_CHECKING:
    from ..ssh import Pool

_POLL_INTERVAL = 0.02
_SUDO_TIMEOUT = 20.0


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
    """Ask once if a node's sudo wants a password. Return it if a node has accepted it, and the error of each node that has no right one.

    The node that refused first comes first. Without an answer, Ansible reports the missing password where a task needs it.
    """
    password = become.SudoPassword(ask)
    secret = None
    refusals = {}

    async def verify(node: Node) -> None:
        nonlocal secret

        async def run(command: str, input: bytes) -> bytes:
            return (await (await pool.connect(node)).run(command, input=input, timeout=_SUDO_TIMEOUT)).stdout

        try:
            taken = await password.verify(node, run, "/bin/sh -c true")  # a rule may exempt a plain `true`
            if taken and password.for_node(node) is password:
                secret = taken
        except SshError:
            pass
        except become.WrongPasswordError as error:
            refusals[node.name] = str(error)
        except become.NoPasswordError:
            pass

    await asyncio.gather(*(verify(node) for node in nodes if _uses_sudo(node)))
    return secret, refusals


def _uses_sudo(node: Node) -> bool:
    return str(node.vars.get("ansible_become_method", "sudo")).endswith("sudo")


def choose_password(node: Node, asked: str | None) -> str | None:
    """The password for sudo on a node: as in Ansible, the inventory's wins."""
    return become.find_password(node) or asked


async def run_as_root(
    node: Node, connection: Connection, secret: str | None, script: str, *arguments: str, timeout: float = 60.0
) -> Completed:
    """Run a shell script as root, with the password that Ansible gives to sudo. It sees `$SSH_CONNECTION`. Raises SshError."""
    secret = choose_password(node, secret) if _uses_sudo(node) else None  # su's password would count as a failed login
    sudo = "sudo -n" if secret is None else "sudo -S -p :"
    start = f'as=; [ "$(id -u)" = 0 ] || as="{sudo}"; exec $as env "SSH_CONNECTION=$SSH_CONNECTION" /bin/sh -c "$@"'
    command = portable(start, f"exec </dev/null\n{script}", "gridtui", *arguments)
    return await connection.run(command, input=b"" if secret is None else f"{secret}\n".encode(), timeout=timeout)


async def find_unreachable(nodes: Sequence[Node], pool: Pool) -> list[PlaybookOutcome]:
    """Return outcomes for the unreachable nodes. Ansible would wait for each of them in every playbook and batch.

    Login and host key errors are left for Ansible to report.
    """

    async def probe(node: Node) -> PlaybookOutcome | None:
        if node.vars.get("ansible_connection") not in SSH_CONNECTIONS:
            return None
        try:
            await pool.connect(node)
        except SshError as error:
            if error.retry:
                return PlaybookOutcome(
                    node.name, PlaybookStatus.UNREACHABLE, error=error.message, layer=error.layer, cause=error.cause
                )
        return None

    return [outcome for outcome in await asyncio.gather(*map(probe, nodes)) if outcome]


_CHECK_HOME = r"""
export LC_ALL=C
file=$HOME/.gridtui-test.$$
said=$({ touch "$file" && head -c 262144 /dev/zero >"$file"; } 2>&1) || echo "cannot write to $HOME: ${said##*: }"
rm -f "$file"
case ,$(findmnt -no OPTIONS -T "$HOME" | tail -n 1), in *,noexec,*) [ "$said" ] || echo "$HOME is mounted noexec" ;; esac
"""


class Diagnosis(NamedTuple):
    """What a test on the node adds to a failure. The default adds nothing."""

    hint: str = ""
    cause: Cause | None = None


async def diagnose(node: Node, pool: Pool, secret: str | None, evidence: str) -> Diagnosis:
    """If Ansible's output mentions the temporary directory or sudo, test that, with messages in English."""

    async def run_test(script: str) -> str:
        try:
            done = await (await pool.connect(node)).run(portable(script), timeout=_SUDO_TIMEOUT)
        except SshError:
            return ""
        return clean(done.stdout.strip(), 200)

    if re.search(r"\.ansible/tmp|\.ansible_async", evidence):
        output = await run_test(_CHECK_HOME)
        if output:
            return Diagnosis(
                f"{output}; fix that, or set ansible_remote_tmp and ansible_async_dir", parse_cause(output)
            )
    elif re.search(r"^sudo(-rs)?\b", evidence, re.M):
        script = "LC_ALL=C sudo -n true 2>&1"
        if choose_password(node, secret):  # then it is not the missing password
            script += " | grep -v -e password -e authentication"
        output = await run_test(script)
        hint = find_hint(output) if output.startswith("sudo") else output
        return Diagnosis(hint, parse_cause(output))
    return Diagnosis()


_TERMINATE_TIMEOUT = 15.0

_TERMINATE_SCRIPT = r"""
mark=$1; grace=$2
find() {
    list=
    for file in $(grep -l -s -a -e "$mark" /proc/[0-9]*/environ 2>/dev/null); do
        id=${file#/proc/}; id=${id%/environ}
        [ "$id" = $$ ] || [ ! -d "/proc/$id" ] || list="$list $id"
    done
}
wait_for() {
    count=$1
    while find; [ -n "$list" ] && [ "$count" -gt 0 ]; do sleep 0.2; count=$((count - 1)); done
}
wait_for "$grace"
for signal in INT TERM KILL; do
    [ -n "$list" ] || break
    kill -s "$signal" $list 2>/dev/null
    wait_for 10
done
set -- $list
echo "left $#"
"""


async def terminate_tasks(
    nodes: Sequence[Node], pool: Pool, run: str, grace: float, password: str | None = None
) -> list[tuple[str, str]]:
    """Terminate a stopped run's processes, which survive their connection. They are found by `RUN_MARKER`.

    Waits `grace` seconds, then sends SIGINT, SIGTERM and SIGKILL. Returns (node, reason) for each failure.
    """
    arguments = f"{RUN_MARKER}={run}", str(round(grace * 5))

    async def terminate(node: Node) -> str:
        try:
            connection = await pool.connect(node)
            done = await run_as_root(
                node, connection, password, _TERMINATE_SCRIPT, *arguments, timeout=grace + _TERMINATE_TIMEOUT
            )
            root = done.exit_status == 0
            if not root:
                done = await connection.run(
                    f"exec {portable(_TERMINATE_SCRIPT, *arguments)}", timeout=grace + _TERMINATE_TIMEOUT
                )
        except SshError as error:
            return f"cannot terminate the run's processes: {error.message}"
        match = re.search(rb"left ([0-9]+)", done.stdout)
        if not match or match[1] != b"0":
            return "a process of the stopped run is still running"
        return "" if root else "cannot use sudo: a task that runs as another user may still be running"

    reasons = await asyncio.gather(*(terminate(node) for node in nodes))
    return [(node.name, reason) for node, reason in zip(nodes, reasons, strict=True) if reason]
