"""`gridtui job ssh-config`: a `Host` entry whose logins land inside a running job.

The entry's ProxyCommand is this command with the hidden option --connect. It logs in to the node as usual, and starts
an sshd inside the job (runner/sshd.sh). That sshd has a host key of its own, and admits one key, which never leaves
this machine. Both are made for the job's current attempt, and are removed after it (`jobs/shells.py`).
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import subprocess
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import click

from ..._base.store import files
from ...errors import GridtuiError, UsageError
from ...jobs.model import JobId, JobState, StartRequest
from ...jobs.shells import HEARTBEAT_INTERVAL, ShellRecord
from ...model import clean
from .. import exits, invocation, output
from ..base import CliContext, run_and_close, subcommand
from . import choose_fleet, visits
from .terminal import describe_frozen, describe_place, find_login, find_request, find_running_request

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_SETUP_TIMEOUT = 60.0
_SETUP_REPLY = re.compile(rb'(?P<user>[^"\\\x00-\x1f\x7f]{1,64})\n(?P<host_key>ssh-ed25519 [A-Za-z0-9+/]{68}) ?\n')
"""What sshd.sh prints. Nothing in it can break out of a quoted value in ssh_config."""


@subcommand("ssh-config", short_help="Print a Host entry with which ssh and editors log in to a job.", changes=True)
@click.option("--connect", is_flag=True, hidden=True)
@click.argument("word", metavar="ID")
def ssh_config_command(context: CliContext, connect: bool, word: str) -> int:
    """Print a Host entry for ~/.ssh/config. With it, ssh, scp, VS Code and PyCharm land inside a running job: in its
    folder, with its variables, GPUs and limits.

    The entry opens no port on the node, admits only you, and works until the job ends.
    """
    id = JobId.parse(word)
    if connect:
        return _connect(choose_fleet(context, [id]), id)

    visits.ask_nodes(context, [id])  # the node may have started or ended the job by itself
    fleet = choose_fleet(context, [id])
    request = find_running_request(fleet, id, verb="ssh-config")
    proxy = _build_proxy_command(context, fleet, id)
    user = run_and_close(fleet, _set_up(fleet, request))

    output.data(_format_entry(request, user, proxy))
    output.note(clean(f"with this entry, `ssh {_name_host(id)}` enters {describe_place(request)}"))
    # scp removes `~/` from a path, and takes the rest as relative to the folder in which the server starts.
    output.note(clean(f"for scp, ~/ is the job's folder too; the home directory is ~{user}/"))
    return exits.OK


def _name_host(id: JobId) -> str:
    return f"gridtui-{id}"


def _build_proxy_command(context: CliContext, fleet: FleetCore, id: JobId) -> str:
    """Return the value of ProxyCommand. An editor has neither the directory nor the variables of our shell."""
    variables = [f"{name}={value}" for name, value in invocation.inherited_variables().items()]
    words = [*invocation.build_argv(context, fleet), "job", "ssh-config", "--connect", str(id)]
    if variables:
        words = ["env", *variables, *words]
    for word in words:
        invocation.require_printable(word, "ssh_config")
    return shlex.join(words).replace("%", "%%")


async def _set_up(fleet: FleetCore, request: StartRequest) -> str:
    """Create the keys unless the attempt has them, and return the name of its login. Raises GridtuiError."""
    from ...jobs.runner.command import INTERACTIVE_SHELL, build_exports, build_session_script
    from ...jobs.runner.sessions import build_sshd_setup

    record = ShellRecord(request.key)
    record.create()
    with files.lock("keys", at=record.directory, timeout=_SETUP_TIMEOUT):
        shell = build_session_script(request, INTERACTIVE_SHELL, has_secrets=False)
        script = build_sshd_setup(request.key, _ensure_identity(record), build_exports(request), shell)
        async with fleet.access.hold_connections() as pool:
            login = await find_login(fleet, pool, request)
            connection = await pool.connect(login)
            done = await connection.run("exec /bin/sh", input=os.fsencode(script), timeout=_SETUP_TIMEOUT)

        reply = _SETUP_REPLY.fullmatch(done.stdout)
        if done.exit_status or not reply:
            reason = clean(done.stderr.strip().rpartition(b"\n")[2], 300) or "unexpected reply"
            raise GridtuiError(f"cannot prepare job {request.key.id} on {clean(request.node)} for ssh: {reason}")
        files.write(record.known_hosts, f"{_name_host(request.key.id)} {reply['host_key'].decode()}\n")
        files.write(record.login, login.user or "")
    return clean(reply["user"])


def _ensure_identity(record: ShellRecord) -> str:
    """Create our key for an attempt unless it exists, and return its public half."""
    import asyncssh

    with contextlib.suppress(OSError, asyncssh.KeyImportError):
        return asyncssh.read_private_key(record.identity).export_public_key().decode()
    key = asyncssh.generate_private_key("ssh-ed25519")
    files.write(record.identity, key.export_private_key())
    return key.export_public_key().decode()


def _format_entry(request: StartRequest, user: str, proxy: str) -> str:
    from ...ssh.config import quote_path

    record = ShellRecord(request.key)
    host = _name_host(request.key.id)
    settings = {
        "User": f'"{user}"' if " " in user else user,
        "ProxyCommand": proxy,
        "IdentityFile": quote_path(record.identity),
        "IdentitiesOnly": "yes",
        "HostKeyAlias": host,
        "UserKnownHostsFile": quote_path(record.known_hosts),
        "StrictHostKeyChecking": "yes",
        "ControlPath": "none",  # a master that stays would keep a detached shell alive for ever
    }
    lines = [f"    {keyword} {value}" for keyword, value in settings.items()]
    return "\n".join([f"Host {host}", *lines])


def _connect(fleet: FleetCore, id: JobId) -> int:
    """Be the entry's ProxyCommand: connect standard input and output to an sshd in the job."""
    from ...jobs.runner.sessions import build_sshd_command
    from ...ssh import system

    with contextlib.closing(fleet.jobs):
        request = find_request(fleet, id, verb="ssh-config")
        state = fleet.jobs.show(id).job.state
    if request is None:
        raise UsageError(f"cannot enter job {id}: it has ended")
    if state is JobState.FROZEN:
        output.note(describe_frozen(id))  # no error, because the queue may not know that the job has continued
    record = ShellRecord(request.key)
    try:
        user = record.login.read_text()
    except FileNotFoundError:
        hint = f"get a new entry with gridtui job ssh-config {id}"
        raise UsageError(f"cannot enter job {id}: it has started again", hint=hint) from None

    login = replace(fleet.nodes[request.node].for_jobs(), user=user or None)
    argv = system.proxy_argv(login, fleet.settings.ssh, build_sshd_command(request.key))
    fleet.audit.add_shell(login.name, "inside a job")  # writes the audit log
    return _run_connected(argv, record)


def _run_connected(argv: Sequence[str], record: ShellRecord) -> int:
    """Run ssh, and return its status. Meanwhile, the job counts as attached."""
    with record.connect(), subprocess.Popen(argv) as ssh:
        try:
            while True:
                record.touch()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    return ssh.wait(HEARTBEAT_INTERVAL)
        finally:
            ssh.terminate()
