"""The dedicated SSH key of the services, which have no SSH agent.

A service is gridtui's cron job or systemd unit. A login is an account on a node or on a jump host. A file beside the
key, the record, lists the logins that accept it, and the inventories for which the user has agreed to it.

A node may have a second login, `job_user`, that runs jobs. `node.public(FIELD)` returns a field of a node, or `<vault>`
if the inventory has that field encrypted.
"""

from __future__ import annotations

import asyncio
import os
import shlex
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import asyncssh

from ..._base import store
from ...errors import GridtuiError, SshError
from ...fleet.core import FleetCore
from ...inventory import fold, localhost
from ...model import Node, clean
from ...ops import service_key
from ...settings import SERVICE_VARIABLE, Settings, get_service_key
from ...ssh import portable
from ...ssh.errors import HostKeyMissing
from .. import output, prompts
from ..base import CliContext, run
from .trial import JUMP_HOST, TIMEOUT, list_logins

if TYPE_CHECKING:
    from ...ssh import Pool

_RISK = """\
A dedicated key would let it log in to {logins}.
  Change: one line in ~/.ssh/authorized_keys there, and on new nodes when you repeat --install. --remove undoes it.
  Risk: the key has no passphrase. Whoever can read it can run commands as you there, \
also sudo if that needs no password.
  It is stored in {path}."""
_STORED_OPTIONS = ("config", "proxyjump", "userknownhostsfile", "hostkeyalias", "identitiesonly", "identityagent")
"""The SSH options of a login that the record keeps. Others, such as ProxyCommand, may contain secrets."""


def offer_key(
    fleet: FleetCore,
    logins: Mapping[str, Node],
    interactive: bool,
    on_untrusted: Callable[[Node], None] = lambda node: None,
) -> dict[str, str]:
    """Add the key to these logins, if the user agrees or has agreed for this inventory's nodes. Create it if needed.

    Return each login's error by its name, or "" where the key was added. The result is empty if nothing was tried.

    The user is asked only if `interactive`. `on_untrusted` gets each login whose host key is unknown.
    """
    if fleet.settings.guard.read_only:
        output.note("no dedicated key is offered in read-only mode")
        return {}
    path = get_service_key()
    sources = [os.path.realpath(source) for source in fleet.inventory.sources]
    with store.lock(path.name):
        record = service_key.read_record()
        has_agreed_before = sources in record["inventories"]
        has_jump_hosts = any(name.startswith(JUMP_HOST) for name in logins)  # the agreement covered only nodes
        if not has_agreed_before or has_jump_hosts:
            if not interactive or not _ask_for_consent(logins):
                return {}
            record["inventories"].append(sources)

        is_new = not path.exists()
        if is_new:
            store.write(path, asyncssh.generate_private_key("ssh-ed25519").export_private_key())

        def on_connected(nodes: Sequence[Node]) -> None:
            """Record the logins before the change, so that no interruption can hide a copy of the key."""
            entries = [_describe_login(node) for node in nodes]
            record["logins"] += [entry for entry in entries if entry not in record["logins"]]
            store.write_json(path.with_suffix(".json"), record)

        nodes = list(logins.values())
        errors = run(_change_logins(fleet, nodes, add=True, on_connected=on_connected, on_untrusted=on_untrusted))
        if is_new and not record["logins"]:  # the service would offer a key that no node accepts
            _delete_key(path)
    return dict(zip(logins, errors, strict=True))


def _ask_for_consent(logins: Mapping[str, Node]) -> bool:
    output.note("The service has no SSH agent, and no other key that works.")
    output.note(_RISK.format(logins=fold(logins), path=get_service_key()))
    return prompts.confirm("Add the key?")


def _delete_key(path: Path) -> None:
    """Delete the private key, and the record of its logins."""
    path.unlink()
    path.with_suffix(".json").unlink(missing_ok=True)


def remove_key(context: CliContext) -> None:
    """Take the key off all nodes, also those that have left the inventory, and then delete it.

    Raises GridtuiError if a node still has it.
    """
    path = get_service_key()
    settings = context.settings()
    settings.guard.allow_changes()
    # Log in as a service does, so that the key can remove itself where the user's agent is not at hand.
    os.environ[SERVICE_VARIABLE] = "remove"  # any name will do
    with store.lock(path.name):
        record = service_key.read_record()
        nodes = _restore_logins(record["logins"], [*record["inventories"], context.sources], settings)
        fleet = FleetCore(localhost(), settings)  # only for its connections and audit log, so any inventory will do
        errors = run(_change_logins(fleet, nodes, add=False))

        record["logins"] = [entry for entry, error in zip(record["logins"], errors, strict=True) if error]
        if record["logins"]:
            store.write_json(path.with_suffix(".json"), record)
            names = fold({entry["name"] for entry in record["logins"]})
            raise GridtuiError(
                f"the dedicated key is still on {names}",
                hint=f"repeat this command later, or make the key useless: rm {shlex.quote(str(path))}",
            )
        _delete_key(path)


def _restore_logins(
    entries: Sequence[dict[str, Any]], inventories: Sequence[Sequence[str | Path]], settings: Settings
) -> list[Node]:
    """Return a node for each recorded login.

    Each of `inventories` is a list of files. If one of them still has that login, use its node, because the record
    lacks secrets and some options.
    """
    nodes_by_entry = {}  # by the entry's repr, because a dict cannot be a key
    for sources in inventories:
        with suppress(GridtuiError):
            logins = list_logins(FleetCore.open(sources, settings), jobs=True)
            nodes_by_entry.update({repr(_describe_login(node)): node for node in logins.values()})
    return [nodes_by_entry.get(repr(entry)) or Node(**entry) for entry in entries]


def _describe_login(node: Node) -> dict[str, Any]:
    """Return the entry for a login in the record.

    It has no secrets, and no values that are encrypted in the inventory.
    """
    entry: dict[str, Any] = {name: node.public(name) for name in ("name", "address", "port", "user", "identity")}
    options = {} if node.is_login_encrypted else node.ssh_options
    entry["ssh_options"] = {name: options[name] for name in _STORED_OPTIONS if name in options}
    return entry


async def _change_logins(
    fleet: FleetCore,
    nodes: Sequence[Node],
    add: bool,
    on_connected: Callable[[Sequence[Node]], None] = lambda nodes: None,
    on_untrusted: Callable[[Node], None] = lambda node: None,
) -> list[str]:
    """Add or remove the key, print the result, and return each login's error, or "" where it has worked.

    Before any change, `on_connected` gets the logins that work. `on_untrusted` gets each whose host key is unknown.
    """
    public_key = service_key.read_public_key()
    script = service_key.SCRIPT.read_text()

    async def change(pool: Pool, node: Node, connect_error: str) -> str:
        if connect_error:
            return connect_error
        options = ""  # without options, the script removes the key
        if add:
            is_in_inventory = node.name in fleet.nodes
            options = _choose_key_options(is_jump_host=not is_in_inventory)
        return await _edit_authorized_keys(pool, node, script, public_key, options)

    verb = "add" if add else "remove"
    fleet.access.ask = prompts.passphrase_prompt()
    permit = fleet.gate.admit()  # raises in read-only mode
    # `audit_entry` yields `statuses`, a dictionary by node name, and writes it to the audit log after the block.
    # With `witness=True`, some nodes would also store the hash of that entry.
    audit_entry = permit.record(kind="exec", what=f"{verb} the dedicated key", nodes=nodes, witness=False)
    async with fleet.access.hold_connections() as pool, audit_entry as statuses:
        # Log in everywhere before any change. Removing the key from a shared home could lock us out of other nodes.
        connect_errors = await asyncio.gather(*(_connect(pool, node, on_untrusted) for node in nodes))
        attempts = list(zip(nodes, connect_errors, strict=True))
        on_connected([node for node, error in attempts if not error])

        errors = await asyncio.gather(*(change(pool, node, error) for node, error in attempts))
        results = list(zip(nodes, errors, strict=True))
        failed = {node.name: error for node, error in results if error}
        statuses.update({name: "failed" if name in failed else "ok" for name in statuses})

    _print_result([node for node, error in results if not error], failed, add)
    return errors


async def _connect(pool: Pool, node: Node, on_untrusted: Callable[[Node], None]) -> str:
    """Log in to a node. Return the error, or "" if it has worked."""
    if "<vault>" in (node.address, str(node.port), node.user):  # the record has this in place of an encrypted value
        return "its login is encrypted; name its inventory with -i"
    try:
        await pool.connect(node)
    except SshError as error:
        if isinstance(error, HostKeyMissing):
            on_untrusted(node)
        return error.message
    return ""


def _choose_key_options(is_jump_host: bool) -> str:
    """Return the options for the key's line in authorized_keys.

    `restrict` forbids terminals and all forwarding. A jump host must still forward ports.

    There is no `command=`, because probes, custom checks and jobs are shell code. There is no `from=`, because a
    laptop's address changes.
    """
    return "restrict,port-forwarding" if is_jump_host else "restrict"


async def _edit_authorized_keys(pool: Pool, node: Node, script: str, public_key: str, options: str) -> str:
    """Run the script that adds the key with `options`, or that removes it if they are "". Return the error, if any."""
    try:
        connection = await pool.connect(node)
        done = await connection.run(portable(script, public_key, options), timeout=TIMEOUT)
    except SshError as error:
        return error.message
    if done.exit_status == 0:
        return ""
    return clean(done.stderr.strip(), 200) or "cannot edit authorized_keys"


def _print_result(changed: Sequence[Node], failed: Mapping[str, str], add: bool) -> None:
    """Say where the key was added or removed. `failed` has the errors of the other logins, by name."""
    failure = "cannot add the key to" if add else "cannot remove the key from"
    for name, reason in failed.items():
        output.warning(f"{failure} {name}: {reason}")

    names = {_name_login(node) for node in changed}
    if names:
        success = "added the key to" if add else "removed the key from"
        output.note(f"{success} {fold(names)}")


def _name_login(node: Node) -> str:
    """Return the node's name, or `USER@NAME` if the login is the one that runs jobs."""
    is_job_login = node.user == (node.job_user or "")  # both may be None, which must not count as equal
    if is_job_login:
        user = node.public("user")
        return f"{user}@{node.name}"
    return node.name
