"""The dedicated SSH key of the services, which have no agent, and the record of the logins that accept it."""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

import asyncssh

from ..._base import store
from ...errors import GridtuiError, SshError
from ...fleet.core import FleetCore
from ...inventory import fold, localhost
from ...model import Node, clean
from ...ops import service_key
from ...settings import SERVICE_VARIABLE, get_service_key
from ...ssh import portable
from ...ssh.errors import HostKeyMissing
from .. import output, prompts
from ..base import CliContext, run
from .trial import JUMP_HOST, TIMEOUT, list_logins

_RISK = """\
A dedicated key would let it log in to {logins}.
  Change: one line in ~/.ssh/authorized_keys there, and on new nodes when you repeat --install. --remove undoes it.
  Risk: the key has no passphrase. Whoever can read it can run commands as you there, also sudo if that needs no password.
  It is stored in {path}."""
_STORED_OPTIONS = ("config", "proxyjump", "userknownhostsfile", "hostkeyalias", "identitiesonly", "identityagent")
"""Others, such as ProxyCommand, may contain secrets."""


def offer_key(
    fleet: FleetCore,
    logins: Mapping[str, Node],
    interactive: bool,
    on_untrusted: Callable[[Node], None] = lambda node: None,
) -> dict[str, str]:
    """Add the key to these logins, if the user agrees or has agreed for this inventory's nodes. Return each one's error, or ''.

    `on_untrusted` gets each login whose host key is unknown.
    """
    if fleet.settings.guard.read_only:
        output.note("no dedicated key is offered in read-only mode")
        return {}
    path = get_service_key()
    sources = [os.path.realpath(source) for source in fleet.inventory.sources]
    with store.lock(path.name):
        record = service_key.read_record()
        if sources not in record["inventories"] or any(name.startswith(JUMP_HOST) for name in logins):
            if not interactive:
                return {}
            output.note("The service has no SSH agent, and no other key that works.")
            output.note(_RISK.format(logins=fold(logins), path=path))
            if not prompts.confirm("Add the key?"):
                return {}
            record["inventories"].append(sources)
        is_new = not path.exists()
        if is_new:
            store.write(path, asyncssh.generate_private_key("ssh-ed25519").export_private_key())

        def on_connected(nodes: Sequence[Node]) -> None:  # before the change, so that no interruption hides a copy
            record["logins"] += [entry for entry in map(_describe_login, nodes) if entry not in record["logins"]]
            store.write_json(path.with_suffix(".json"), record)

        errors = run(_change_logins(fleet, list(logins.values()), True, on_connected, on_untrusted))
        if is_new and not record["logins"]:  # the service would offer a key that no node accepts
            path.unlink()
            path.with_suffix(".json").unlink(missing_ok=True)
    return dict(zip(logins, errors, strict=True))


def remove_key(context: CliContext) -> None:
    """Take the key off all nodes, also those that have left the inventory, then delete it. Raises GridtuiError if one still has it."""
    path = get_service_key()
    settings = context.settings()
    settings.guard.allow_changes()
    os.environ[SERVICE_VARIABLE] = "remove"  # the key can remove itself where the user's agent is not at hand
    with store.lock(path.name):
        record = service_key.read_record()
        known = dict[str, Node]()
        for sources in [*record["inventories"], context.sources]:
            with suppress(GridtuiError):
                logins = list_logins(FleetCore.open(sources, settings), jobs=True)
                known |= {repr(_describe_login(node)): node for node in logins.values()}
        nodes = [known.get(repr(entry)) or Node(**entry) for entry in record["logins"]]
        errors = run(_change_logins(FleetCore(localhost(), settings), nodes, False))
        record["logins"] = [entry for entry, error in zip(record["logins"], errors, strict=True) if error]
        if record["logins"]:
            store.write_json(path.with_suffix(".json"), record)
            raise GridtuiError(
                f"the dedicated key is still on {fold({entry['name'] for entry in record['logins']})}",
                hint=f"repeat this command later, or make the key useless: rm {shlex.quote(str(path))}",
            )
        path.unlink()
        path.with_suffix(".json").unlink(missing_ok=True)


def _describe_login(node: Node) -> dict[str, Any]:
    options = {} if node.is_login_encrypted else node.ssh_options
    return {name: node.public(name) for name in ("name", "address", "port", "user", "identity")} | {
        "ssh_options": {name: options[name] for name in _STORED_OPTIONS if name in options}
    }


async def _change_logins(
    fleet: FleetCore,
    nodes: Sequence[Node],
    add: bool,
    on_connected: Callable[[Sequence[Node]], None] = lambda nodes: None,
    on_untrusted: Callable[[Node], None] = lambda node: None,
) -> list[str]:
    """Add or remove the key, print the result, and return each login's error, or ''."""
    public_key = service_key.read_public_key()
    script = service_key.SCRIPT.read_text()

    async def connect(node: Node) -> str:
        if "<vault>" in (node.address, str(node.port), node.user):
            return "its login is encrypted; name its inventory with -i"
        try:
            await pool.connect(node)
        except SshError as error:
            if isinstance(error, HostKeyMissing):
                on_untrusted(node)
            return error.message
        return ""

    async def change(node: Node, connect_error: str) -> str:
        if connect_error:
            return connect_error
        # No command=, because probes, custom checks and jobs are shell code. No from=, because a laptop's address changes.
        options = "restrict" if node.name in fleet.nodes else "restrict,port-forwarding"
        try:
            connection = await pool.connect(node)
            done = await connection.run(portable(script, public_key, options * add), timeout=TIMEOUT)
        except SshError as error:
            return error.message
        return "" if done.exit_status == 0 else clean(done.stderr.strip(), 200) or "cannot edit authorized_keys"

    verb, place = ("add", "to") if add else ("remove", "from")
    fleet.access.ask = prompts.passphrase_prompt()
    recording = fleet.gate.admit().record("exec", f"{verb} the dedicated key", nodes, witness=False)
    async with fleet.access.hold_connections() as pool, recording as statuses:
        # All logins come first, because nodes that share a home lose the key together.
        errors = await asyncio.gather(*map(connect, nodes))
        on_connected([node for node, error in zip(nodes, errors, strict=True) if not error])
        errors = await asyncio.gather(*map(change, nodes, errors))
        failed = {node.name: error for node, error in zip(nodes, errors, strict=True) if error}
        statuses.update({name: "failed" if name in failed else "ok" for name in statuses})
    for name, reason in failed.items():
        output.warning(f"cannot {verb} the key {place} {name}: {reason}")
    done = (node for node, error in zip(nodes, errors, strict=True) if not error)
    changed = {f"{node.public('user')}@" * (node.user == (node.job_user or "")) + node.name for node in done}
    if changed:
        output.note(f"{'added' if add else 'removed'} the key {place} {fold(changed)}")
    return errors
