"""Turn a node's effective ssh_config into a `Route`: the parameters that `login` needs.

A "hop" is one jump host of ProxyJump. A "token" is a placeholder such as `%h` in a value (ssh_config(5), TOKENS). A
"service" is gridtui when it runs from cron or systemd, where it has no SSH agent.

`Options` is the effective ssh_config as `ssh -G` prints it, such as `{"port": ("22",), "identityfile": ("a", "b")}`.
Apart from `hostname`, `user` and `port`, it lacks the options that have OpenSSH's default value. A "query" has all that
is needed to run `ssh -G` for one node.
"""

from __future__ import annotations

import asyncio
import fnmatch
import hashlib
import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache, partial
from pathlib import Path

from ..errors import ResolveError
from ..model import Node, clean
from ..settings import SERVICE_VARIABLE, SshSettings, get_service_key
from . import config as ssh_config
from .config import PORT, Options, home, local_user

_GLOBAL_KNOWN_HOSTS = ("/etc/ssh/ssh_known_hosts", "/etc/ssh/ssh_known_hosts2")
USER_KNOWN_HOSTS = ("~/.ssh/known_hosts", "~/.ssh/known_hosts2")
AES_GCM = "aes128-gcm@openssh.com"
DEFAULT_KEYS = ("id_rsa", "id_ecdsa", "id_ecdsa_sk", "id_ed25519", "id_ed25519_sk", "id_dsa")
"""Tried when no IdentityFile is named, in ssh's order: a server ends a login after a few keys (MaxAuthTries)."""
_FAMILIES = {"inet": socket.AF_INET, "inet6": socket.AF_INET6}
_TOKEN = re.compile(r"%(?P<token>.?)|\$\{(?P<variable>[^}]*)\}", re.DOTALL)
"""A token such as `%h`, or a variable such as `${HOME}`."""
_ALGORITHM_KEYWORDS = ("ciphers", "kexalgorithms", "macs", "hostkeyalgorithms", "pubkeyacceptedalgorithms")
_INHERITED_BY_HOPS = ("config", "userknownhostsfile", "globalknownhostsfile", "stricthostkeychecking", "identityagent")
"""The inventory's SSH options for a node that also apply to its jump hosts. `config` is -F, which ssh passes on too."""
_KEEPALIVE_COUNT = 3
"""How many keepalives may stay unanswered, unless ssh_config says otherwise."""
_MAX_PORT = 65535


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The address and user of a connection."""

    host: str
    """The name or IP address after applying HostName."""
    port: int = PORT
    user: str = ""
    jump: bool = False
    """Whether the node is behind ProxyJump or ProxyCommand, and so cannot be pinged."""


@dataclass(frozen=True, slots=True)
class Route:
    """The login parameters for one node, without secrets."""

    name: str
    endpoint: Endpoint
    jump: tuple[str, ...] = ()
    """ProxyJump's hops, first to last, as `[user@]host[:port]`."""
    proxy_command: str = ""
    """A shell command with its tokens expanded."""
    known_as: str = ""
    """HostKeyAlias, or the host."""
    known_port: int = PORT
    """The port to look up in known_hosts. As in ssh, it is 22 with HostKeyAlias."""
    known_hosts: tuple[Path, ...] = ()
    pins: Path | None = None
    """The file to which new host keys are added: the user's first known_hosts. None with `UserKnownHostsFile none`."""
    accept_new: bool = False
    always_strict: bool = False
    """Whether ssh_config forbids `accept-new`."""
    hash_names: bool = False
    identities: tuple[Path, ...] | None = None
    """The IdentityFile values in order, or None to try the defaults."""
    certificates: tuple[Path, ...] = ()
    identities_only: bool = False
    agent: str | None = None
    """The agent's socket, or None."""
    connect_timeout: float = 5.0
    keepalive: float = 2.0
    keepalive_count: int = _KEEPALIVE_COUNT
    family: int = socket.AF_UNSPEC
    bind_address: str = ""
    bind_interface: str = ""
    algorithms: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Non-default `ciphers`, `kexalgorithms`, `macs`, `hostkeyalgorithms` and `pubkeyacceptedalgorithms`, in order."""
    compression: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)
    """SetEnv."""
    rekey: tuple[int, int] = (0, 0)
    """RekeyLimit in bytes and seconds; 0 for the default."""
    notes: tuple[str, ...] = ()
    """Warnings about ignored options."""
    other_methods: frozenset[str] = frozenset()
    """The ways to log in that ssh_config allows and only the system's ssh has: names of RFC 4252, and `pkcs11`."""
    batch_mode: bool = False
    key_hint: str = ""
    """How to install a key for this login, if there is a better way than by hand."""

    @property
    def where(self) -> str:
        """The name of this login in messages: `user@host` or `user@host:port`."""
        endpoint = self.endpoint
        if endpoint.port == PORT:
            return f"{endpoint.user}@{endpoint.host}"
        return f"{endpoint.user}@{endpoint.host}:{endpoint.port}"


class RouteCache:
    """Resolves and caches the routes of nodes."""

    def __init__(self, settings: SshSettings, sends_environment: bool = False) -> None:
        """`sends_environment` applies SendEnv, which usually gives commands the controller's locale."""
        self._settings = settings
        self._sends_environment = sends_environment
        self._routes: dict[str, tuple[Node, Route]] = {}
        self._running: dict[str, asyncio.Future[Options]] = {}
        """Running `ssh -G` calls, shared by the nodes that need the same result."""
        self._stale = True
        """Whether the next query must check the files of ssh_config for changes."""

    def forget(self, name: str) -> None:
        """Discard a cached route, so that ssh_config is read again."""
        self._routes.pop(name, None)
        self._stale = True

    def route(self, node: Node) -> Route:
        """Return the route, blocking while `ssh -G` runs. Raises ResolveError with the file and line of an error."""
        cached = self.known(node)
        if cached:
            return cached
        query = self._build_query(node)
        return self._add(node, ssh_config.find_cached(query) or ssh_config.run_query(query))

    async def find(self, node: Node) -> Route:
        """Like `route`, without blocking the event loop."""
        route = self.known(node)
        if route:
            return route

        query = self._build_query(node)
        config = ssh_config.find_cached(query)
        can_share_result = not query.host_config.host_specific
        if config is None and can_share_result:
            await self._run_shared_query(query)
            config = ssh_config.find_cached(query)
        if not config:  # no shared result fits this node, so it needs an `ssh -G` of its own
            config = await ssh_config.run_query_async(query)
        return self._add(node, config)

    async def _run_shared_query(self, query: ssh_config.ConfigQuery) -> None:
        """Fill the cache with one `ssh -G` for all nodes that have the same configuration. Raises ResolveError."""
        key = query.shared_key
        running = self._running.get(key)
        if not running:
            running = asyncio.get_running_loop().run_in_executor(None, ssh_config.run_query, query)
            self._running[key] = running
            running.add_done_callback(lambda _: self._running.pop(key))

        # With a plain `await running`, cancelling one node would cancel the query for all nodes.
        await asyncio.wait([running])
        error = running.exception()
        # Each node raises its own copy of the error. After any other exception, `find` runs `ssh -G` again.
        if isinstance(error, ResolveError):
            raise ResolveError(error.message, hint=error.hint, evidence=error.evidence)

    def known(self, node: Node) -> Route | None:
        """Return the cached route, or None if there is none or the node has changed since.

        Raises ResolveError if the node has an inventory error.
        """
        if node.problem:
            raise ResolveError(node.problem)
        cached = self._routes.get(node.name)
        if not cached:
            return None
        cached_node, route = cached
        is_unchanged = cached_node is node or cached_node == node
        return route if is_unchanged else None

    def _build_query(self, node: Node) -> ssh_config.ConfigQuery:
        """Build a node's query. The first one, and the first after `forget`, checks ssh_config for changes."""
        fresh = self._stale
        self._stale = False
        return ssh_config.build_query(node, self._settings, fresh=fresh)

    def _add(self, node: Node, config: Options) -> Route:
        """Build the node's route from its effective ssh_config, and cache it."""
        route = _build_route(node, self._settings, config)
        if self._sends_environment:
            environment = {}
            for pattern in config.get("sendenv", ()):  # such as `LC_*`
                for name in fnmatch.filter(os.environ, pattern):
                    environment[name] = os.environ[name]
            environment.update(route.environment)  # SetEnv overrides SendEnv
            route = replace(route, environment=environment)
        self._routes[node.name] = (node, route)
        return route


def resolve(node: Node, settings: SshSettings) -> Endpoint:
    """Return a node's endpoint, `localhost` for a local one. Blocks while `ssh -G` runs. Raises ResolveError."""
    if node.local:
        return Endpoint("localhost", port=0, user=local_user())
    return RouteCache(settings).route(node).endpoint


def build_jump_node(spec: str, before: tuple[str, ...], after: Node) -> Node:
    """Build a node for one ProxyJump hop, which `spec` names as `[user@]host[:port]`. Raises ResolveError.

    `before` are the preceding hops, and `after` is the destination. A hop has its own ssh_config, but inherits the host
    key options that the inventory sets for the destination.
    """
    user, host, port = _parse_hop(spec)
    options = {key: value for key, value in after.ssh_options.items() if key in _INHERITED_BY_HOPS}
    if before:
        options["proxyjump"] = ",".join(before)

    # If the destination's SSH options come from Ansible Vault, the hop may be a secret. Its name must not show it then.
    is_encrypted = "ssh_options" in after.encrypted
    return Node(
        name="jump host" if is_encrypted else f"jump host {spec}",
        address=host,
        port=port,
        user=user,
        ssh_options=options,
        encrypted=frozenset(["address", "port", "user", "ssh_options"]) if is_encrypted else frozenset(),
    )


def _parse_hop(spec: str) -> tuple[str | None, str, int | None]:
    """Return the user, host and port of `[ssh://][user@]host[:port]`. Raises ResolveError."""
    user, _, address = spec.removeprefix("ssh://").rpartition("@")
    host = address
    port = ""
    if address.startswith("["):  # such as `[::1]:22`
        host, _, port = address[1:].partition("]")
        port = port.removeprefix(":")
    elif address.count(":") == 1:  # with more colons, it is an IPv6 address
        host, _, port = address.partition(":")

    # ssh would take a host that begins with `-` for an option.
    if not host or host.startswith("-") or (port and not _is_port(port)):
        raise ResolveError(f"ProxyJump {clean(spec)!r} is not [user@]host[:port]")
    return user or None, host, int(port) if port else None


def _is_port(text: str) -> bool:
    return text.isascii() and text.isdigit() and 0 < int(text) <= _MAX_PORT


def list_service_keys(options: Options) -> list[Path]:
    """Return the key files to add if gridtui runs as a service that has its own key, or else an empty list.

    Naming any key turns ssh's default keys off. So those are returned too, unless ssh_config already names a key.
    """
    if not os.environ.get(SERVICE_VARIABLE):
        return []
    service_key = get_service_key()
    if not os.path.exists(service_key):
        return []
    if "identityfile" in options:
        return [service_key]

    default_names = tuple(f"~/.ssh/{name}" for name in DEFAULT_KEYS)
    default_keys = [path for path in _split_paths(values=None, default=default_names) if os.path.exists(path)]
    return [*default_keys, service_key]


def _build_route(node: Node, settings: SshSettings, options: Options) -> Route:
    """Combine the settings and a node's options from `ssh -G` into its route. Raises ResolveError."""
    get = partial(_get_value, options)
    host = get("hostname", node.address)
    port = int(get("port", str(PORT)))
    user = get("user") or local_user()
    host_key_alias = get("hostkeyalias").lower()
    proxy_jump = get("proxyjump")
    proxy_command = get("proxycommand")
    endpoint = Endpoint(host, port, user, jump=bool(proxy_jump or proxy_command))
    tokens = _build_tokens(node, endpoint, host_key_alias, proxy_jump)

    user_known_hosts = _list_user_known_hosts(settings, options)
    always_strict = get("stricthostkeychecking").lower() in ("yes", "true")
    identities = _list_identities(options, tokens)
    keepalive, keepalive_count = _choose_keepalive(settings, options)
    rekey_bytes, rekey_seconds = get("rekeylimit", "0 0").split()[:2]

    return Route(
        name=node.name,
        endpoint=endpoint,
        jump=_split_hops(proxy_jump, tokens),
        proxy_command="" if proxy_jump else _expand(proxy_command, tokens),
        known_as=host_key_alias or host,
        known_port=PORT if host_key_alias else port,
        known_hosts=user_known_hosts + _split_paths(options.get("globalknownhostsfile"), _GLOBAL_KNOWN_HOSTS),
        pins=user_known_hosts[0] if user_known_hosts else None,
        accept_new=settings.host_keys == "accept-new" and not always_strict,
        always_strict=always_strict,
        hash_names=get("hashknownhosts") == "yes",
        identities=identities,
        certificates=_list_paths(options, "certificatefile", tokens),
        identities_only=get("identitiesonly") == "yes",
        agent=_find_agent(options, tokens),
        connect_timeout=float(get("connecttimeout", "0")) or settings.connect_timeout,
        keepalive=keepalive,
        keepalive_count=keepalive_count,
        family=_FAMILIES.get(get("addressfamily"), socket.AF_UNSPEC),
        bind_address=get("bindaddress"),
        bind_interface=get("bindinterface"),
        algorithms={name: tuple(options[name][0].split(",")) for name in _ALGORITHM_KEYWORDS if name in options},
        compression=get("compression") == "yes",
        environment=dict(assignment.split("=", 1) for assignment in options.get("setenv", ())),
        rekey=(int(rekey_bytes), int(rekey_seconds)),
        notes=_list_ignored_options(options),
        other_methods=_list_other_methods(options),
        batch_mode=get("batchmode") == "yes",
    )


def _get_value(options: Options, keyword: str, default: str = "") -> str:
    """Return the first value of an option, or `default` if the option is not set or is `none`."""
    value = options.get(keyword, (default,))[0]
    return default if value.lower() == "none" else value


def _build_tokens(node: Node, endpoint: Endpoint, host_key_alias: str, proxy_jump: str) -> dict[str, str]:
    """Return the value of each token for this login, by its letter: "h" for `%h`. ssh_config(5) defines the letters."""
    tokens = {
        "n": node.address,
        "h": endpoint.host,
        "p": str(endpoint.port),
        "r": endpoint.user,
        "k": host_key_alias or node.address,
        "j": proxy_jump,
        **_get_local_tokens(),
    }
    # %C is a hash of the local host name, and the remote host, port and user.
    connection = tokens["l"] + tokens["h"] + tokens["p"] + tokens["r"]
    tokens["C"] = hashlib.sha1(connection.encode()).hexdigest()  # noqa: S324 - as OpenSSH defines it
    return tokens


def _split_hops(proxy_jump: str, tokens: Mapping[str, str]) -> tuple[str, ...]:
    hops = (hop.strip() for hop in proxy_jump.split(","))
    return tuple(_expand(hop, tokens) for hop in hops if hop)


def _list_user_known_hosts(settings: SshSettings, options: Options) -> tuple[Path, ...]:
    """Return the user's known_hosts files. The one in gridtui's settings replaces those in ssh_config."""
    files = _split_paths(options.get("userknownhostsfile"), USER_KNOWN_HOSTS)
    if settings.known_hosts:
        files = (Path(settings.known_hosts).expanduser(),)
    return files


def _list_identities(options: Options, tokens: Mapping[str, str]) -> tuple[Path, ...] | None:
    """Return the key files to try, or None for the default ones. With `IdentityFile none`, the tuple is empty."""
    identities = (*_list_paths(options, "identityfile", tokens), *list_service_keys(options))
    if identities or "identityfile" in options:
        return identities
    return None


def _list_paths(options: Options, keyword: str, tokens: Mapping[str, str]) -> tuple[Path, ...]:
    """Return the expanded paths of an option that may be repeated, such as IdentityFile."""
    return tuple(_expand_path(value, tokens) for value in options.get(keyword, ()) if value.lower() != "none")


def _choose_keepalive(settings: SshSettings, options: Options) -> tuple[float, int]:
    """Return the seconds between keepalives, and how many of them may stay unanswered."""
    configured_interval = int(_get_value(options, "serveraliveinterval", "0"))
    if not configured_interval:
        return settings.keepalive, _KEEPALIVE_COUNT

    # Use the shorter interval: a long one meant for a firewall's idle timer must not delay failure detection.
    interval = min(settings.keepalive, float(configured_interval))
    count = int(_get_value(options, "serveralivecountmax", "0"))
    return interval, count or _KEEPALIVE_COUNT


def _list_ignored_options(options: Options) -> tuple[str, ...]:
    """Return a warning for each option about host keys that gridtui does not follow."""
    notes = []
    if _get_value(options, "stricthostkeychecking").lower() in ("no", "off", "false"):
        notes.append("StrictHostKeyChecking no in ssh_config is ignored: host keys are always checked")
    if _get_value(options, "revokedhostkeys"):
        notes.append("RevokedHostKeys in ssh_config is ignored: use @revoked lines in known_hosts")
    if _get_value(options, "knownhostscommand"):
        notes.append("KnownHostsCommand in ssh_config is ignored: add the keys to known_hosts")
    return tuple(notes)


def _list_other_methods(options: Options) -> frozenset[str]:
    """Return the ways to log in that ssh_config allows, and that only the system's ssh has."""
    get = partial(_get_value, options)
    may_ask = get("batchmode") != "yes"

    methods = set()
    if may_ask and get("kbdinteractiveauthentication") != "no":
        methods.add("keyboard-interactive")
    if may_ask and get("passwordauthentication") != "no":
        methods.add("password")
    if get("gssapiauthentication") == "yes":
        methods.add("gssapi-with-mic")

    preferred = get("preferredauthentications")
    if preferred:
        methods &= set(preferred.split(","))

    if get("pkcs11provider"):
        methods.add("pkcs11")
    return frozenset(methods)


@cache
def _get_local_tokens() -> dict[str, str]:
    """Tokens about this machine and its user."""
    name = socket.gethostname()
    return {"l": name, "L": name.split(".")[0], "u": local_user(), "i": str(os.getuid()), "d": home()}


def _expand(text: str, tokens: Mapping[str, str], *, variables: bool = False) -> str:
    """Replace the tokens in a value, and with `variables` also `${NAME}`. Raises ResolveError for an unknown one."""

    def expand_token(token: str) -> str:
        if token == "%":  # noqa: S105 - not a password
            return "%"
        if token not in tokens:
            shown = clean(f"%{token}")
            raise ResolveError(f"ssh_config: `{clean(text, 200)}`: unknown token {shown}")
        return tokens[token]

    def expand_variable(name: str) -> str:
        value = os.environ.get(name)
        if value is None:
            raise ResolveError(f"ssh_config: `{clean(text, 200)}`: the variable {clean(name, 80)} is not set")
        return value

    def expand_match(match: re.Match[str]) -> str:
        if match["token"] is not None:
            return expand_token(match["token"])
        return expand_variable(match["variable"]) if variables else match[0]

    return _TOKEN.sub(expand_match, text)


def _expand_path(text: str, tokens: Mapping[str, str]) -> Path:
    """Expand `~`, tokens and variables in a path. Raises ResolveError."""
    return Path(_expand(os.path.expanduser(text), tokens, variables=True))


def _split_paths(values: tuple[str, ...] | None, default: tuple[str, ...]) -> tuple[Path, ...]:
    """Return the paths in an option such as UserKnownHostsFile, or `default` if `values` is None.

    `ssh -G` prints all of them on one line, so there is only one value: `("~/.ssh/known_hosts /etc/my hosts",)`.
    """
    names = default
    if values is not None:
        # ssh does not quote spaces inside a path, so split only where the next path seems to begin.
        names = tuple(re.split(r" +(?=[/~])", values[0]))
    return _expand_paths(os.path.expanduser("~"), names)


@lru_cache(1000)
def _expand_paths(home: str, names: tuple[str, ...]) -> tuple[Path, ...]:
    """Expand `~` in each name, and drop `none`.

    It is cached, because thousands of nodes share the same paths. `home` only serves as a part of the cache key.
    """
    return tuple(Path(name).expanduser() for name in names if name.lower() != "none")


def _find_agent(options: Options, tokens: Mapping[str, str]) -> str | None:
    """Return the socket of the SSH agent to use, or None.

    IdentityAgent is a path, `SSH_AUTH_SOCK`, `$VARIABLE` or `none`.
    """
    text = options.get("identityagent", ("SSH_AUTH_SOCK",))[0]
    if text.lower() == "none":
        return None
    if text == "SSH_AUTH_SOCK":
        return os.environ.get(text) or None
    if text.startswith("$") and not text.startswith("${"):
        return os.environ.get(text[1:]) or None
    return str(_expand_path(text, tokens))
