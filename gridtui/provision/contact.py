"""The blocking API for a first login with a key or password. It needs no event loop or inventory.

    from gridtui.provision import connect

    with connect("admin@198.51.100.7", password=getpass.getpass()) as node:
        print(node.run("uname -a").stdout.decode())

A changed host key is refused. An unknown one is "pinned", which means added to known_hosts, only on request.

A "route" is how ssh_config says to reach a node. Its `known_as` and `known_port` are what to look up in known_hosts.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import asyncssh

from .._base.causes import parse_cause
from ..errors import Cause, Evidence, HostKeyUnknown, ShellError, UsageError
from ..model import Node, clean
from ..settings import Settings, SshSettings, apply_read_only_variable
from ..ssh import hostkeys, portable
from ..ssh.route import Route, RouteCache, build_jump_node
from . import keys, scripts
from .connection import LoginConnection
from .keys import ControllerKey
from .login import FirstLoginAttempt, JumpHosts
from .model import PresentedHostKey
from .password import Password


def connect(
    target: Node | str,
    *,
    user: str | None = None,
    password: Password | str | None = None,
    key: keys.ControllerKey | Path | str | None = None,
    settings: SshSettings | None = None,
    accept_new: bool = False,
    jumps: JumpHosts | None = None,
) -> LoginConnection:
    """Log in to a node or to `[user@]host[:port]`, following ssh_config.

    Tries the key, then the password once: with the `password` method if the server offers it, else
    `keyboard-interactive`. `accept_new` pins an unknown host key. `jumps` shares jump host connections between calls.
    `key` may be the path of a private or public key. Without it, the node's default key is tried.

    Raises the SshError subclass of the layer that failed.
    """
    settings = settings or SshSettings()
    if accept_new:
        settings = replace(settings, host_keys="accept-new")
    node = _parse_target(target, user)
    route = RouteCache(settings).route(node)
    secret = password if isinstance(password, Password) else Password(password)
    if isinstance(key, str | Path):
        key = keys.find_key(route, Path(key))
    return FirstLoginAttempt(node, route, settings, jumps).login(key, secret)


def fetch_host_key(
    target: Node | str, *, user: str | None = None, settings: SshSettings | None = None, jumps: JumpHosts | None = None
) -> PresentedHostKey:
    """Fetch a server's host key without logging in. Raises SshError."""
    settings = settings or SshSettings()
    node = _parse_target(target, user)
    route = RouteCache(settings).route(node)
    return FirstLoginAttempt(node, route, settings, jumps).fetch_host_key()


def is_host_known(target: Node | str, *, settings: SshSettings | None = None) -> bool:
    """Whether known_hosts has a key for the target. Raises SshError."""
    route = _find_route(target, settings)
    name_with_port = hostkeys.known_hosts_name(route.known_as, route.known_port)
    files = [hostkeys.read(path) for path in route.known_hosts]
    for file in files:
        if not file:  # it does not exist
            continue
        # As in ssh, an entry without the port also counts for a server on another port.
        for name in {name_with_port, route.known_as}:
            # An entry with a marker, @revoked or @cert-authority, is not the host's own key.
            if any(entry.key and not entry.marker for entry in file.find(name)):
                return True
    return False


def pin_host_key(shown: PresentedHostKey, target: Node | str, *, settings: SshSettings | None = None) -> Path:
    """Add the host key that the target has `shown` to known_hosts, and return the file's path. Verify the key first.

    Raises HostKeyChanged if a different key is known, or HostKeyUnknown if the file cannot be written.
    """
    route = _find_route(target, settings)
    known_hosts_file = route.pins
    if known_hosts_file is None:
        raise HostKeyUnknown(
            f"{shown.where}: cannot pin the host key: no known_hosts file", hint="set UserKnownHostsFile"
        )
    try:
        hostkeys.pin(known_hosts_file, shown.name, asyncssh.import_public_key(shown.key), hash_names=route.hash_names)
    except OSError as error:
        raise HostKeyUnknown(
            f"cannot pin the host key of {shown.name} in {known_hosts_file}: {error.strerror}",
            fingerprint=shown.fingerprint,
        ) from None
    return known_hosts_file


def _find_route(target: Node | str, settings: SshSettings | None) -> Route:
    """Return how to reach a target according to ssh_config. Raises SshError."""
    return RouteCache(settings or SshSettings()).route(_parse_target(target, user=None))


def _parse_target(target: Node | str, user: str | None) -> Node:
    """Convert a node or `[user@]host[:port]` to a node. If `user` is given, it replaces the target's own."""
    if isinstance(target, Node):
        return replace(target, user=user) if user else target
    # A jump host in ProxyJump has the same syntax, so use its parser. The parser takes the hops `before` the jump host,
    # and the destination `after` it, whose host key options it copies. Here, there are no such hops or options.
    node_without_options = Node(name=target, address=target)
    node = build_jump_node(target, before=(), after=node_without_options)
    host_and_port = target.rpartition("@")[2]
    return replace(node, name=host_and_port, user=user or node.user)


def authorize(contact: LoginConnection, key: ControllerKey | None = None) -> bool:
    """Add `key` (default: the controller's) to the user's authorized_keys. Return False if it was already there.

    Creates ~/.ssh if needed, and sets the permissions that sshd requires. Raises UsageError (no key, or
    `$GRIDTUI_READ_ONLY`), ShellError, ConnectionLost.
    """
    # This API reads no settings file, so only `$GRIDTUI_READ_ONLY` can turn read-only mode on.
    settings = apply_read_only_variable(Settings())
    settings.guard.allow_changes()  # raises in read-only mode
    key = key or contact.key
    if key is None:
        raise UsageError("no SSH key to install", hint="create one with `ssh-keygen -t ed25519`")

    command = "exec " + portable(scripts.AUTHORIZE_SCRIPT)  # quoted for any login shell
    done = contact.run(command, input=key.public.encode() + b"\n", timeout=30.0, limit=scripts.MAX_REPLY_BYTES)
    if done.exit_status:
        reason = scripts.last_line(done.stderr) or f"exit status {done.exit_status}"
        stderr_tail = clean(done.stderr[-2000:])
        raise ShellError(
            f"{contact.where}: cannot add the key to ~/.ssh/authorized_keys: {reason}",
            evidence=Evidence(exit_status=done.exit_status, stderr=stderr_tail),
            cause=parse_cause(stderr_tail) or Cause.FAILED,
        )
    return done.stdout.strip().endswith(b"added")  # the script prints `added` or `present`
