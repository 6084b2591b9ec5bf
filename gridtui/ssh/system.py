"""Build command lines for the system's `ssh`, for rsync and interactive shells.

They behave like the connections of gridtui's own pool, which uses asyncssh: both use the same ssh_config, agent and
known_hosts. The inventory and the settings override these on the command line, where the first value wins (ssh(1)).

A "master" is an ssh process that has logged in, and lets other ssh processes use its connection through a socket
(ControlMaster). `control` is the path of that socket. `config` is a node's effective ssh_config, by
lower-case keyword; options that have OpenSSH's default value are left out. `shared.find_for` returns the socket of a
master that all gridtui processes share, or None if the node has none.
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
"""How many keepalives may stay unanswered.

That makes 30 s, which is longer than in the pool: keepalives queue behind the data, and a full buffer takes seconds to
drain at 1 Mbit/s.
"""

_NO_LOCAL_COMMAND = [("PermitLocalCommand", "no")]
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
"""Replaces ssh for a local node: it drops the host argument, and runs the others as a command in the home directory."""
_LOCAL_SHELL = 'cd; exec "${SHELL:-/bin/sh}"'
"""Replaces an interactive login for a local node."""


def base_argv(
    node: Node, settings: SshSettings, control: Path | None = None, config: Options | None = None
) -> list[str]:
    """Return the arguments before the host, for use without prompts, forwarding or a terminal. Raises ResolveError.

    `control` is the socket of a running master. `config` is the node's effective ssh_config, if already known.
    """
    if node.local:
        return ["/bin/sh", "-c", _LOCAL, "sh"]  # the last word becomes $0

    control = control or shared.find_for(node, settings)
    if control:
        socket_options = [("ControlPath", quote_path(control)), ("LogLevel", "ERROR")]
    else:
        socket_options = [("ControlPath", "none")]
    return _batch_argv(node, settings, [("ControlMaster", "no"), *socket_options, *_NO_LOCAL_COMMAND], config)


def master_argv(
    node: Node, settings: SshSettings, control: Path, config: Options | None = None, agent: str = "", aes: bool = False
) -> list[str]:
    """Return the argv for a master that logs in, listens on `control`, prints a line and keeps running.

    `agent` is the socket of an SSH agent to use instead of the configured one. With `aes`, the master prefers AES-GCM,
    which overrides ssh_config. Raises ResolveError.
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
    if aes:
        # Name all ciphers, with AES-GCM first, because the short form `^NAME` needs OpenSSH 8.1.
        ciphers = sorted(list_default_ciphers(), key=lambda name: name != AES_GCM)
        options.append(("Ciphers", ",".join(ciphers)))
    return [*_batch_argv(node, settings, options, config), "-N", host(node)]  # -N: run no command on the node


def shared_master_argv(node: Node, settings: SshSettings, control: Path, options: list[tuple[str, str]]) -> list[str]:
    """Return the argv that logs in and leaves a master in the background (-f), without a command (-N).

    `options` are pairs of ssh_config keyword and value. They come first, and so override all others. Raises
    ResolveError.
    """
    options = [
        *options,
        ("ControlMaster", "yes"),
        ("ControlPath", quote_path(control)),
        ("LogLevel", "INFO"),
        *_NO_LOCAL_COMMAND,
    ]
    return [*_batch_argv(node, settings, options, config=None), "-fN", host(node)]


def manual_argv(node: Node, settings: SshSettings, control: Path) -> list[str]:
    """Return a short command with which the user can open a master at `control` by hand."""
    return ["ssh", "-fNM", "-S", _escape_tokens(str(control)), *_manual_options(node, settings), host(node)]


def copy_id_argv(node: Node, settings: SshSettings, offered: Sequence[str]) -> list[str]:
    """Return the ssh-copy-id command that installs a key on the node.

    `offered` are the names of the keys that were tried, such as `/home/me/.ssh/id_rsa (agent)`. The command installs
    the first one that has a `.pub` file, or else the keys of the agent.
    """
    key_args = []
    for name in offered:
        public_file = name.removesuffix(" (agent)") + ".pub"
        if os.path.isfile(public_file):
            key_args = ["-i", public_file]
            break

    # ssh-copy-id has no -l, so the user goes into the destination.
    options = _manual_options(replace(node, user=None), settings)
    destination = f"{node.user}@{host(node)}" if node.user else host(node)
    return ["ssh-copy-id", *key_args, *options, destination]


def _manual_options(node: Node, settings: SshSettings) -> list[str]:
    """Return the options for an ssh command that we show to the user: only those that select the same login."""
    known_hosts_args = ["-o", f"UserKnownHostsFile={quote_path(settings.known_hosts)}"] if settings.known_hosts else []
    return [*ssh_config.config_file_args(node, settings), *known_hosts_args, *ssh_config.inventory_args(node)]


def agent_options(agent: str) -> list[tuple[str, str]]:
    """Return the option that selects the SSH agent at this socket, or none if `agent` is empty."""
    return [("IdentityAgent", quote_path(agent))] if agent else []


def session_argv(node: Node, settings: SshSettings, command: str) -> list[str]:
    """Return the argv that runs `command` on the node in the user's terminal, or a shell if `command` is empty.

    Raises ResolveError or UsageError.
    """
    _check_login(node)
    if command and node.local:  # the local replacement for an interactive login would ignore the command
        return command_argv(node, settings, command)

    argv = shell_argv(node, settings)
    if command:
        argv.append(command)
    return argv


def proxy_argv(node: Node, settings: SshSettings, command: str) -> list[str]:
    """Return the argv for a ProxyCommand that runs `command` on the node. Raises ResolveError or UsageError.

    It uses no terminal. But ssh may ask for a passphrase, as it does for a jump host.
    """
    _check_login(node)
    if node.local:
        return command_argv(node, settings, command)
    options = [*_use_shared_master(node, settings), ("RequestTTY", "no"), *_COMMON]
    return [*_add_overrides(node, settings, ["ssh", "-T", "-a", "-x"], options), host(node), command]


def shell_argv(node: Node, settings: SshSettings) -> list[str]:
    """Return the argv for an interactive login with the pool's route, identity and host keys. Raises ResolveError."""
    if node.local:
        return ["/bin/sh", "-c", _LOCAL_SHELL]
    options = [*_use_shared_master(node, settings), *_AT_TERMINAL]
    return [*_add_overrides(node, settings, ["ssh"], options), host(node)]


def _check_login(node: Node) -> None:
    """Raise ResolveError or UsageError if ssh cannot be given the node's login as arguments."""
    if node.problem:  # an error in its inventory entry
        raise ResolveError(node.problem)
    if node.is_login_encrypted:
        raise UsageError(
            f"{node.name}: its address or user is encrypted, and the arguments of ssh would show it",
            hint="log in with ssh and a host in ~/.ssh/config",
        )


def _use_shared_master(node: Node, settings: SshSettings) -> list[tuple[str, str]]:
    """Return the options with which ssh uses the node's shared master if it has one, and no other."""
    control = shared.find_for(node, settings)
    return [("ControlMaster", "no"), ("ControlPath", quote_path(control) if control else "none"), *_NO_LOCAL_COMMAND]


def _batch_argv(node: Node, settings: SshSettings, options: list[tuple[str, str]], config: Options | None) -> list[str]:
    """Return ssh and its options for use without prompts, a terminal (-T), or forwarding of the agent and X11."""
    return _add_overrides(node, settings, ["ssh", "-T", "-a", "-x"], [*options, *_FIXED], config)


def _add_overrides(
    node: Node,
    settings: SshSettings,
    argv: list[str],
    options: list[tuple[str, str]],
    config: Options | None = None,
    chain: tuple[str, ...] = (),
) -> list[str]:
    """Append `options` to `argv`, then the overrides from the inventory and the settings. Returns `argv`.

    This function and `_jump_options` call each other for each jump host. `chain` names the jump hosts that they have
    passed so far, so that a loop is noticed.
    """
    config = config or ssh_config.options(node, settings)
    jump_options = _jump_options(node, settings, chain) if "proxyjump" in config else []

    argv += ssh_config.config_file_args(node, settings)
    argv += _format_options([*options, *jump_options, *_host_key_options(settings, config)])
    argv += ssh_config.inventory_args(node)
    argv += _format_options(list_home_options(config))
    for path in list_service_keys(config):  # only under cron or systemd, where gridtui may have a key of its own
        argv += ["-o", f"IdentityFile={quote_path(path)}"]
    if "connecttimeout" not in config:
        argv += ["-o", f"ConnectTimeout={math.ceil(settings.connect_timeout)}"]
    return argv


def _format_options(options: list[tuple[str, str]]) -> list[str]:
    """Turn each option into the arguments `-o NAME=VALUE`."""
    argv = []
    for name, value in options:
        argv += ["-o", f"{name}={value}"]
    return argv


def _escape_tokens(text: str) -> str:
    """Double each `%`, which ssh would take for the start of a token such as `%h`."""
    return text.replace("%", "%%")


def _jump_options(node: Node, settings: SshSettings, chain: tuple[str, ...]) -> list[tuple[str, str]]:
    """Return a ProxyCommand that replaces the node's ProxyJump, or no option if ProxyJump will do.

    ssh does not pass `-o` on to a jump host. So if a jump host needs our options, we build its command ourselves.
    `chain` is as in `_add_overrides`.
    """
    hops = RouteCache(settings).route(node).jump  # each is `[user@]host[:port]`
    if not hops or not _jump_hosts_need_options(node, settings):
        return []

    # Only the last hop connects to the node. The earlier hops become the ProxyJump of the last one.
    last_hop = build_jump_node(hops[-1], before=hops[:-1], after=node)
    longer_chain = (*chain, last_hop.name)
    if last_hop.name in chain:
        loop = " → ".join(longer_chain)
        raise ResolveError(f"{node.name}: ProxyJump forms a loop: {loop}")

    control = shared.find_for(last_hop, settings)
    if control:
        argv = shared.client_argv(control)  # an ssh that only uses this master
    else:
        argv = [*_add_overrides(last_hop, settings, ["ssh"], options=[], chain=longer_chain), host(last_hop)]
    command = _escape_tokens(shlex.join(argv))
    # -W connects this ssh's input and output to the node, whose host and port the outer ssh puts in for %h and %p.
    return [("ProxyCommand", f"{command} -W '[%h]:%p'")]


def _jump_hosts_need_options(node: Node, settings: SshSettings) -> bool:
    """Whether a plain ProxyJump would reach the node's jump hosts with other host keys, keys or masters than we use."""
    if settings.known_hosts or settings.host_keys == "accept-new" or "userknownhostsfile" in node.ssh_options:
        return True
    has_service_key = bool(list_service_keys(options={}))  # gridtui's own key, under cron or systemd
    if has_service_key or ssh_config.has_other_home():  # ssh ignores HOME, see `list_home_options`
        return True
    running_masters = shared.list_for([node], settings)  # those of the node and of its jump hosts
    return bool(running_masters)


def list_home_options(config: Options) -> list[tuple[str, str]]:
    """Return options that name the keys and known_hosts in HOME, if ssh would look in another home directory.

    ssh ignores HOME, but gridtui's own connections use it. These options are only defaults. Put them after the other
    options, because ssh takes the first value.
    """
    if not ssh_config.has_other_home():
        return []
    key_files = config.get("identityfile") or [f"~/.ssh/{name}" for name in DEFAULT_KEYS]
    keys = [Path(name).expanduser() for name in key_files if name.startswith("~/")]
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
    """Quote an argument list for rsync's `-e` or RSYNC_RSH.

    There, a single quote is doubled, and a backslash has no special meaning (rsync(1), `--rsh`).
    """
    return " ".join("'" + word.replace("'", "''") + "'" for word in arguments)


def _host_key_options(settings: SshSettings, config: Options) -> list[tuple[str, str]]:
    """Return the options that make ssh check host keys as the pool does.

    Checking is never off. New keys are accepted only if the settings allow it, and ssh_config is not stricter.
    """
    configured_values = config.get("stricthostkeychecking")  # a tuple, because some keywords have several values
    is_strict = configured_values in (("yes",), ("true",))
    accept = settings.host_keys == "accept-new" and not is_strict
    options = [("StrictHostKeyChecking", "accept-new" if accept else "yes"), ("UpdateHostKeys", "no")]
    if settings.known_hosts:
        options.append(("UserKnownHostsFile", quote_path(Path(settings.known_hosts).expanduser())))
    return options
