"""Build command lines for the system's `ssh` that behave like the pool's connections, for rsync and interactive shells.

Both use the same ssh_config, agent and known_hosts. The inventory and the settings override these on the command line, where the first
value wins (ssh(1)).
"""

from __future__ import annotations

import math
import os
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from ..errors import ResolveError, UsageError
from ..model import Node
from ..settings import SshSettings
from . import config as ssh_config
from . import shared
from .config import Options, quote_path
from .config.query import list_default_ciphers
from .route import AES_GCM, DEFAULT_KEYS, USER_KNOWN_HOSTS, RouteCache, build_jump_node, list_service_keys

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
UNATTENDED = "gssapi-keyex,gssapi-with-mic,publickey"
"""The ways to log in that ask nothing. ssh skips those that it lacks, or that ssh_config does not enable."""
_FIXED = [("BatchMode", "yes"), ("PreferredAuthentications", UNATTENDED), ("RequestTTY", "no"), *_COMMON]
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
    control = control or shared.find_for(node, settings)
    path = [("ControlPath", quote_path(control)), ("LogLevel", "ERROR")] if control else [("ControlPath", "none")]
    return _batch_argv(node, settings, [("ControlMaster", "no"), *path, *_QUIET], config)


def master_argv(
    node: Node, settings: SshSettings, control: Path, config: Options | None = None, agent: str = "", aes: bool = False
) -> list[str]:
    """Return the argv for a master that logs in, listens on `control`, prints a line and keeps running. Raises ResolveError.

    With `aes`, it prefers AES-GCM. That overrides ssh_config.
    """
    options = [
        *agent_options(agent),
        ("ControlMaster", "yes"),
        ("ControlPath", quote_path(control)),
        ("ControlPersist", "no"),
        # ssh(1) runs this after the login, when the socket exists.
        ("PermitLocalCommand", "yes"),
        ("LocalCommand", "echo ready"),
        ("LogLevel", "INFO"),
    ]
    if aes:  # the whole list, because `^` needs OpenSSH 8.1
        ciphers = sorted(list_default_ciphers(), key=lambda name: name != AES_GCM)
        options.append(("Ciphers", ",".join(ciphers)))
    return [*_batch_argv(node, settings, options, config), "-N", host(node)]


def shared_master_argv(node: Node, settings: SshSettings, control: Path, options: list[tuple[str, str]]) -> list[str]:
    """Return the argv that logs in and leaves a master in the background. Raises ResolveError."""
    options = [*options, ("ControlMaster", "yes"), ("ControlPath", quote_path(control)), ("LogLevel", "INFO"), *_QUIET]
    return [*_batch_argv(node, settings, options, None), "-fN", host(node)]


def manual_argv(node: Node, settings: SshSettings, control: Path) -> list[str]:
    """Return a short command with which the user can open that master."""
    return ["ssh", "-fNM", "-S", str(control).replace("%", "%%"), *_manual_options(node, settings), host(node)]


def copy_id_argv(node: Node, settings: SshSettings, offered: Sequence[str]) -> list[str]:
    """Return the command that installs the first of these keys that has a public file, or else those of the agent."""
    files = (f"{name.removesuffix(' (agent)')}.pub" for name in offered)
    key = next((["-i", file] for file in files if os.path.isfile(file)), [])
    options = _manual_options(replace(node, user=None), settings)  # it has no -l
    return ["ssh-copy-id", *key, *options, f"{node.user}@{host(node)}" if node.user else host(node)]


def _manual_options(node: Node, settings: SshSettings) -> list[str]:
    known = ["-o", f"UserKnownHostsFile={quote_path(settings.known_hosts)}"] if settings.known_hosts else []
    return [*ssh_config.config_file_args(node, settings), *known, *ssh_config.inventory_args(node)]


def agent_options(agent: str) -> list[tuple[str, str]]:
    return [("IdentityAgent", quote_path(agent))] if agent else []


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
    control = shared.find_for(node, settings)
    options = [
        ("ControlMaster", "no"),
        ("ControlPath", quote_path(control) if control else "none"),
        *_QUIET,
        *_AT_TERMINAL,
    ]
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
    jump = _jump_options(node, settings, chain) if "proxyjump" in config else []
    options = [*options, *jump, *_host_key_options(settings, config)]
    argv += [
        *ssh_config.config_file_args(node, settings),
        *(part for name, value in options for part in ("-o", f"{name}={value}")),
    ]
    argv += ssh_config.inventory_args(node)
    argv += [part for name, value in list_home_options(config) for part in ("-o", f"{name}={value}")]
    argv += [part for path in list_service_keys(config) for part in ("-o", f"IdentityFile={quote_path(path)}")]
    if "connecttimeout" not in config:
        argv += ["-o", f"ConnectTimeout={math.ceil(settings.connect_timeout)}"]
    return argv


def _jump_options(node: Node, settings: SshSettings, chain: tuple[str, ...]) -> list[tuple[str, str]]:
    """Replace ProxyJump with a ProxyCommand if a jump host needs options, because ssh does not pass `-o` on to it."""
    hops = RouteCache(settings).route(node).jump
    if not hops:
        return []
    has_own_trust = (
        settings.known_hosts or settings.host_keys == "accept-new" or "userknownhostsfile" in node.ssh_options
    )
    if not (has_own_trust or list_service_keys({}) or ssh_config.has_other_home() or shared.list_for([node], settings)):
        return []
    via = build_jump_node(hops[-1], hops[:-1], node)
    if via.name in chain:
        raise ResolveError(f"{node.name}: ProxyJump forms a loop: {' → '.join([*chain, via.name])}")
    control = shared.find_for(via, settings)
    if control:
        return [("ProxyCommand", shlex.join(shared.client_argv(control)).replace("%", "%%") + " -W '[%h]:%p'")]
    words = shlex.join([*_add_overrides(via, settings, ["ssh"], [], chain=(*chain, via.name)), host(via)]).replace(
        "%", "%%"
    )
    return [("ProxyCommand", f"{words} -W '[%h]:%p'")]


def list_home_options(config: Options) -> list[tuple[str, str]]:
    """Name the files in HOME that the pool uses, where ssh would look in another home directory. They must come last."""
    if not ssh_config.has_other_home():
        return []
    named = config.get("identityfile") or [f"~/.ssh/{name}" for name in DEFAULT_KEYS]
    keys = [Path(name).expanduser() for name in named if name.startswith("~/")]
    options = [("IdentityFile", quote_path(path)) for path in keys if path.exists()]
    if "userknownhostsfile" not in config:
        files = (quote_path(Path(name).expanduser()) for name in USER_KNOWN_HOSTS)
        options.append(("UserKnownHostsFile", " ".join(files)))
    return options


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
