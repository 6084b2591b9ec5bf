"""Turn a node's effective ssh_config into a `Route`: the parameters that `login` needs."""

from __future__ import annotations

import asyncio
import fnmatch
import hashlib
import os
import re
import socket
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, lru_cache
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
_TOKEN = re.compile(r"%(.?)|\$\{([^}]*)\}", re.DOTALL)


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
    """Where `accept-new` writes: the first user file; None when there is none (`UserKnownHostsFile none`)."""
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
    keepalive_count: int = 3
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
        """For messages: `user@host` or `user@host:port`."""
        end = self.endpoint
        return f"{end.user}@{end.host}" + (f":{end.port}" if end.port != PORT else "")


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
        if config is None and not query.host_config.host_specific:
            shared = query.shared_key
            running = self._running.get(shared)
            if not running:
                running = self._running[shared] = asyncio.get_running_loop().run_in_executor(
                    None, ssh_config.run_query, query
                )
                running.add_done_callback(lambda _: self._running.pop(shared))
            await asyncio.wait([running])
            error = running.exception()
            if isinstance(error, ResolveError):
                raise ResolveError(error.message, hint=error.hint, evidence=error.evidence)
            config = ssh_config.find_cached(query)
        return self._add(node, config or await ssh_config.run_query_async(query))

    def known(self, node: Node) -> Route | None:
        """Return the cached route, if any. Raises ResolveError if the node has an inventory error."""
        if node.problem:
            raise ResolveError(node.problem)
        known = self._routes.get(node.name)
        return known[1] if known and (known[0] is node or known[0] == node) else None

    def _build_query(self, node: Node) -> ssh_config.ConfigQuery:
        fresh = self._stale
        self._stale = False
        return ssh_config.build_query(node, self._settings, fresh=fresh)

    def _add(self, node: Node, config: Options) -> Route:
        route = _build_route(node, self._settings, config)
        if self._sends_environment:
            names = (name for pattern in config.get("sendenv", ()) for name in fnmatch.filter(os.environ, pattern))
            route = replace(route, environment={name: os.environ[name] for name in names} | dict(route.environment))
        self._routes[node.name] = (node, route)
        return route


def resolve(node: Node, settings: SshSettings) -> Endpoint:
    """Return a node's endpoint, `localhost` for a local one. Blocks while `ssh -G` runs. Raises ResolveError."""
    return Endpoint("localhost", 0, local_user()) if node.local else RouteCache(settings).route(node).endpoint


def build_jump_node(spec: str, before: tuple[str, ...], after: Node) -> Node:
    """Build a node for one ProxyJump hop; `before` are the preceding hops. Raises ResolveError.

    A hop has its own ssh_config, but inherits the host key options that the inventory sets for the destination.
    """
    user, _, place = spec.removeprefix("ssh://").rpartition("@")
    host = place
    port = ""
    if place.startswith("["):
        host, _, port = place[1:].partition("]")
        port = port.removeprefix(":")
    elif place.count(":") == 1:
        host, _, port = place.partition(":")
    if not host or host.startswith("-") or (port and not (port.isascii() and port.isdigit() and 0 < int(port) < 65536)):
        raise ResolveError(f"ProxyJump {clean(spec)!r} is not [user@]host[:port]")
    # ssh also passes -F on to the hop.
    keep = ("config", "userknownhostsfile", "globalknownhostsfile", "stricthostkeychecking", "identityagent")
    options = {key: value for key, value in after.ssh_options.items() if key in keep}
    if before:
        options["proxyjump"] = ",".join(before)
    hidden = "ssh_options" in after.encrypted
    return Node(
        name="jump host" if hidden else f"jump host {spec}",
        address=host,
        port=int(port) if port else None,
        user=user or None,
        ssh_options=options,
        encrypted=frozenset(["address", "port", "user", "ssh_options"]) if hidden else frozenset(),
    )


def list_service_keys(options: Options) -> list[Path]:
    """Return the keys to add in a service that has a dedicated one. Naming it turns the default keys off, so they are named too."""
    if not os.environ.get(SERVICE_VARIABLE) or not os.path.exists(key := get_service_key()):
        return []
    defaults = () if "identityfile" in options else tuple(f"~/.ssh/{name}" for name in DEFAULT_KEYS)
    return [*filter(os.path.exists, _split_paths(None, defaults)), key]


def _build_route(node: Node, settings: SshSettings, options: Options) -> Route:
    def one(keyword: str, default: str = "") -> str:
        value = options.get(keyword, (default,))[0]
        return default if value.lower() == "none" else value

    host = one("hostname", node.address)
    port = int(one("port", str(PORT)))
    user = one("user") or local_user()
    alias = one("hostkeyalias").lower()
    jumps = one("proxyjump")
    command = one("proxycommand")
    tokens = {
        "n": node.address,
        "h": host,
        "p": str(port),
        "r": user,
        "k": alias or node.address,
        "j": jumps,
        **_local_tokens(),
    }
    tokens["C"] = hashlib.sha1("".join(tokens[name] for name in "lhpr").encode()).hexdigest()  # noqa: S324 - OpenSSH's

    def paths(keyword: str) -> list[Path]:
        return [_path(value, tokens) for value in options.get(keyword, ()) if value.lower() != "none"]

    notes = []
    checking = one("stricthostkeychecking").lower()
    if checking in ("no", "off", "false"):
        notes.append("StrictHostKeyChecking no in ssh_config is ignored: host keys are always checked")
    if one("revokedhostkeys"):
        notes.append("RevokedHostKeys in ssh_config is ignored: use @revoked lines in known_hosts")
    if one("knownhostscommand"):
        notes.append("KnownHostsCommand in ssh_config is ignored: add the keys to known_hosts")
    user_files = _split_paths(options.get("userknownhostsfile"), USER_KNOWN_HOSTS)
    if settings.known_hosts:
        user_files = (Path(settings.known_hosts).expanduser(),)
    timeout = int(one("connecttimeout", "0"))
    alive = int(one("serveraliveinterval", "0"))
    rekey = one("rekeylimit", "0 0").split()
    identities = (*paths("identityfile"), *list_service_keys(options))
    return Route(
        name=node.name,
        endpoint=Endpoint(host, port, user, jump=bool(jumps or command)),
        jump=tuple(_expand(part.strip(), tokens) for part in jumps.split(",") if part.strip()),
        proxy_command="" if jumps else _expand(command, tokens),
        known_as=alias or host,
        known_port=PORT if alias else port,
        known_hosts=user_files + _split_paths(options.get("globalknownhostsfile"), _GLOBAL_KNOWN_HOSTS),
        pins=user_files[0] if user_files else None,
        accept_new=settings.host_keys == "accept-new" and checking not in ("yes", "true"),
        always_strict=checking in ("yes", "true"),
        hash_names=one("hashknownhosts") == "yes",
        identities=identities if identities or "identityfile" in options else None,
        certificates=tuple(paths("certificatefile")),
        identities_only=one("identitiesonly") == "yes",
        agent=_agent(options.get("identityagent", ("SSH_AUTH_SOCK",))[0], tokens),
        connect_timeout=float(timeout) or settings.connect_timeout,
        # Use the shorter interval: a long one meant for a firewall's idle timer must not delay failure detection.
        keepalive=min(settings.keepalive, float(alive)) if alive else settings.keepalive,
        keepalive_count=int(one("serveralivecountmax", "3")) or 3 if alive else 3,
        family=_FAMILIES.get(one("addressfamily"), socket.AF_UNSPEC),
        bind_address=one("bindaddress"),
        bind_interface=one("bindinterface"),
        algorithms={
            name: tuple(options[name][0].split(","))
            for name in ("ciphers", "kexalgorithms", "macs", "hostkeyalgorithms", "pubkeyacceptedalgorithms")
            if name in options
        },
        compression=one("compression") == "yes",
        environment=dict(text.split("=", 1) for text in options.get("setenv", ())),
        rekey=(int(rekey[0]), int(rekey[1])),
        notes=tuple(notes),
        other_methods=_list_other_methods(one),
        batch_mode=one("batchmode") == "yes",
    )


def _list_other_methods(get: Callable[[str], str]) -> frozenset[str]:
    asks = get("batchmode") != "yes"
    allowed = {
        "keyboard-interactive": asks and get("kbdinteractiveauthentication") != "no",
        "password": asks and get("passwordauthentication") != "no",
        "gssapi-with-mic": get("gssapiauthentication") == "yes",
    }
    preferred = get("preferredauthentications")
    names = [name for name in allowed if allowed[name] and (not preferred or name in preferred.split(","))]
    return frozenset([*names, *["pkcs11"] * bool(get("pkcs11provider"))])


@cache
def _local_tokens() -> dict[str, str]:
    """Tokens about this machine and its user."""
    name = socket.gethostname()
    return {"l": name, "L": name.split(".")[0], "u": local_user(), "i": str(os.getuid()), "d": home()}


def _expand(text: str, tokens: Mapping[str, str], *, variables: bool = False) -> str:
    """Expand the TOKENS of ssh_config(5), and optionally `${NAME}`. Raises ResolveError."""

    def fill(match: re.Match[str]) -> str:
        if match[1] is None:
            if not variables:
                return match[0]
            value = os.environ.get(match[2])
            if value is None:
                raise ResolveError(f"ssh_config: `{clean(text, 200)}`: the variable {clean(match[2], 80)} is not set")
            return value
        value = "%" if match[1] == "%" else tokens.get(match[1])
        if value is None:
            raise ResolveError(f"ssh_config: `{clean(text, 200)}`: unknown token {clean(match[0])}")
        return value

    return _TOKEN.sub(fill, text)


def _path(text: str, tokens: Mapping[str, str]) -> Path:
    return Path(_expand(os.path.expanduser(text), tokens, variables=True))


def _split_paths(value: tuple[str, ...] | None, default: tuple[str, ...]) -> tuple[Path, ...]:
    """Split a list of paths from `ssh -G`, which does not quote spaces inside a path."""
    return _expand_paths(
        os.path.expanduser("~"), default if value is None else tuple(re.split(r" +(?=[/~])", value[0]))
    )


@lru_cache(1000)
def _expand_paths(home: str, names: tuple[str, ...]) -> tuple[Path, ...]:
    """Cached, because thousands of nodes share the same paths."""
    return tuple(Path(name).expanduser() for name in names if name.lower() != "none")


def _agent(text: str, tokens: Mapping[str, str]) -> str | None:
    """IdentityAgent: a socket, `SSH_AUTH_SOCK`, `$VARIABLE`, or none."""
    if text.lower() == "none":
        return None
    if text == "SSH_AUTH_SOCK":
        return os.environ.get(text) or None
    if text.startswith("$") and not text.startswith("${"):
        return os.environ.get(text[1:]) or None
    return str(_path(text, tokens))
