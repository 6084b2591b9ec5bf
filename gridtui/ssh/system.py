"""Build command lines for the system's `ssh` that behave like the pool's connections, for rsync and interactive shells.

Both use the same ssh_config, agent and known_hosts. The inventory and the settings override these on the command line, where the first
value wins (ssh(1)).
"""

from __future__ import annotations

import math
import shlex
from collections.abc import Sequence
from pathlib import Path

from ..errors import ResolveError, UsageError
from ..model import Node
from ..settings import SshSettings
from . import config as ssh_config
from .config import Options, quote_path
from .route import RouteCache, build_jump_node

ALIVE = 5
"""Keepalive interval in seconds."""
ALIVE_COUNT = 6
"""30 s in total, longer than in the pool: keepalives queue behind the data, and a full buffer takes seconds to drain at 1 Mbit/s."""

_QUIET = [("PermitLocalCommand", "no")]
_COMMON = [
    ("ClearAllForwardings", "yes"),
    ("RemoteCommand", "none"),
    ("ServerAliveInterval", str(ALIVE)),
    ("ServerAliveCountMax", str(ALIVE_COUNT)),
]
_FIXED = [("BatchMode", "yes"), ("PreferredAuthentications", "publickey"), ("RequestTTY", "no"), *_COMMON]
"""Options that always override ssh_config."""
_AT_TERMINAL = [("RequestTTY", "force"), *_COMMON]
"""Overrides for interactive use. As with `ssh NODE`, prompts and configured agent forwarding are allowed."""

_LOCAL = 'shift; cd && exec /bin/sh -c "$*"'
"""Replaces ssh for a local node: drops the host argument and starts in the home directory."""
_LOCAL_SHELL = 'cd; exec "${SHELL:-/bin/sh}"'


def base_argv(
    node: Node, settings: SshSettings, control: Path | None = None, config: Options | None = None
) -> list[str]:
    """Return the arguments before the host, for use without prompts, forwarding or a terminal. Raises ResolveError.

    `control` is the socket of a running master. `config` is the node's effective ssh_config, if already known.
    """
    if node.local:
        return ["/bin/sh", "-c", _LOCAL, "sh"]
    shared = [("ControlPath", quote_path(control)), ("LogLevel", "ERROR")] if control else [("ControlPath", "none")]
    return _batch_argv(node, settings, [("ControlMaster", "no"), *shared, *_QUIET], config)


def master_argv(node: Node, settings: SshSettings, control: Path, config: Options | None = None) -> list[str]:
    """Return the argv for a master that logs in, listens on `control`, prints a line and keeps running. Raises ResolveError."""
    options = [
        ("ControlMaster", "yes"),
        ("ControlPath", quote_path(control)),
        ("ControlPersist", "no"),
        # ssh(1) runs this after the login, when the socket exists.
        ("PermitLocalCommand", "yes"),
        ("LocalCommand", "echo ready"),
        ("LogLevel", "INFO"),
    ]
    return [*_batch_argv(node, settings, options, config), "-N", host(node)]


def session_argv(node: Node, settings: SshSettings, command: str) -> list[str]:
    """The arguments for a shell or `command` in the user's terminal. Raises ResolveError or UsageError."""
    if node.problem:
        raise ResolveError(node.problem)
    if node.is_login_encrypted:
        raise UsageError(
            f"{node.name}: its address or user is encrypted, and the arguments of ssh would show it",
            hint="log in with ssh and a host in ~/.ssh/config",
        )
    if command and node.local:
        return command_argv(node, settings, command)
    return [*shell_argv(node, settings), *([command] if command else [])]


def shell_argv(node: Node, settings: SshSettings) -> list[str]:
    """Return the argv for an interactive login with the pool's route, identity and host keys. Raises ResolveError."""
    if node.local:
        return ["/bin/sh", "-c", _LOCAL_SHELL]
    options = [("ControlMaster", "no"), ("ControlPath", "none"), *_QUIET, *_AT_TERMINAL]
    return [*_add_overrides(node, settings, ["ssh"], options), host(node)]


def _batch_argv(node: Node, settings: SshSettings, options: list[tuple[str, str]], config: Options | None) -> list[str]:
    return _add_overrides(node, settings, ["ssh", "-T", "-a", "-x"], [*options, *_FIXED], config)


def _add_overrides(
    node: Node,
    settings: SshSettings,
    argv: list[str],
    options: list[tuple[str, str]],
    config: Options | None = None,
    chain: tuple[str, ...] = (),
) -> list[str]:
    """Append `options`, then the overrides from the inventory and the settings."""
    config = config or ssh_config.options(node, settings)
    options = [*options, *_jump_options(node, settings, chain), *_host_key_options(settings, config)]
    argv += [
        *ssh_config.config_file_args(node, settings),
        *(part for name, value in options for part in ("-o", f"{name}={value}")),
    ]
    argv += ssh_config.inventory_args(node)
    if "connecttimeout" not in config:
        argv += ["-o", f"ConnectTimeout={math.ceil(settings.connect_timeout)}"]
    return argv


def _jump_options(node: Node, settings: SshSettings, chain: tuple[str, ...]) -> list[tuple[str, str]]:
    """Replace ProxyJump with a ProxyCommand if host key options are set, because ssh does not pass `-o` on to jump hosts."""
    if not settings.known_hosts and settings.host_keys != "accept-new" and "userknownhostsfile" not in node.ssh_options:
        return []
    hops = RouteCache(settings).route(node).jump
    if not hops:
        return []
    via = build_jump_node(hops[-1], hops[:-1], node)
    if via.name in chain:
        raise ResolveError(f"{node.name}: ProxyJump forms a loop: {' → '.join([*chain, via.name])}")
    words = shlex.join([*_add_overrides(via, settings, ["ssh"], [], chain=(*chain, via.name)), host(via)]).replace(
        "%", "%%"
    )
    return [("ProxyCommand", f"{words} -W '[%h]:%p'")]


def host(node: Node) -> str:
    """The host argument: the inventory's address, which ssh matches against `Host` lines."""
    return "localhost" if node.local else node.address


def command_argv(node: Node, settings: SshSettings, text: str, control: Path | None = None) -> list[str]:
    """Return the argv that runs a shell command on the node."""
    return [*base_argv(node, settings, control), host(node), text]


def rsync_path(node: Node, path: str) -> str:
    """Format a remote path for rsync: `host:path`."""
    name = host(node)
    return f"[{name}]:{path}" if ":" in name else f"{name}:{path}"


def rsh(arguments: Sequence[str]) -> str:
    """Quote an argument list for rsync's `-e` or RSYNC_RSH: single quotes are doubled, backslashes are literal (rsync(1), `--rsh`)."""
    return " ".join("'" + word.replace("'", "''") + "'" for word in arguments)


def _host_key_options(settings: SshSettings, config: Options) -> list[tuple[str, str]]:
    """Apply the pool's policy: never `no`, and `accept-new` only if the settings allow it and ssh_config is not stricter."""
    accept = settings.host_keys == "accept-new" and config.get("stricthostkeychecking") not in (("yes",), ("true",))
    options = [("StrictHostKeyChecking", "accept-new" if accept else "yes"), ("UpdateHostKeys", "no")]
    if settings.known_hosts:
        options.append(("UserKnownHostsFile", quote_path(Path(settings.known_hosts).expanduser())))
    return options
