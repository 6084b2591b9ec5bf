"""Perform one public-key login with asyncssh, with a timeout per stage. `pool` handles sharing and retries."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import cache
from typing import Any

import asyncssh
from asyncssh.encryption import get_encryption_algs
from asyncssh.kex import get_kex_algs
from asyncssh.mac import get_mac_algs

from .._base.cancellation import time_limit
from ..errors import LoginError, ResolveError, SshError
from ..model import clean
from ..settings import SERVICE_VARIABLE
from . import failures, patches, refusals
from .errors import LoginDenied
from .failures import LoginStage
from .hostkeys import PORT, HostKeyVerifier
from .keys import AgentBinding, KeyOffer, Keyring, bind_agent, negotiate_signature
from .route import AES_GCM, Route
from .throttle import LoginThrottle
from .transport import Dialer, ProxyProcess

CIPHERS = f"^{AES_GCM}"
"""Preferred because it needs less CPU per packet than asyncssh's default, ChaCha20."""

KEX = "^" + ",".join(
    name
    for name in ("mlkem768x25519-sha256", "curve25519-sha256", "curve25519-sha256@libssh.org")
    if name.encode() in get_kex_algs()
)
"""Preferred key exchanges. The first resists quantum computers; it needs OpenSSH 9.9, and a recent `cryptography`."""

_BANNER = 4096

BANNER_WAIT = 1.0
"""Seconds to wait for the server's banner before sending ours: port multiplexers wait for the client."""

MIN_TIMEOUT = 2.0
"""Minimum seconds a server must get before the overall deadline may report it as timed out."""
MAX_LOOP_LAG = 0.1
"""If the event loop lags by more seconds than this, the timeout is extended once by the lag."""


class KeysInsufficient(LoginDenied):
    """A denied login that the system's ssh may be able to make."""

    offered: Sequence[str] = ()
    """The names of the keys."""
    has_fix = False
    """Whether the hint has a command that makes a key usable."""
    has_service_hint = False
    """Whether the hint is for a service, which nobody can log in by hand."""
    key_accepted = False
    has_token = False


class LoginClient(asyncssh.SSHClient):
    """The asyncssh callbacks and state of one connection."""

    def __init__(self, trust: HostKeyVerifier, offer: KeyOffer, algorithms: Sequence[str] | None) -> None:
        self.trust = trust
        self._offer = offer
        self._pairs = iter(offer.pairs)
        self._algorithms = algorithms
        self.connection: asyncssh.SSHClientConnection | None = None
        self._session: AgentBinding | None = None
        self._agent: asyncssh.SSHAgentClient | None = None
        self._allowed_keys: set[bytes] = set()
        """The keys that the agent has for this host."""
        self.methods: list[str] = []
        """The authentication methods that the server lists after rejecting all keys."""
        self.last_pair: asyncssh.SSHKeyPair | None = None
        self.banner = ""
        self.verdict = ""
        """Banner text received after a key was offered, which is specific to this login."""
        self.began = 0.0
        """Loop time at which the current timeout started."""
        self.ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        """Resolves to the cause when the connection ends."""

    @property
    def stage(self) -> LoginStage:
        if self.connection is None:
            return LoginStage.CONNECT
        return LoginStage.LOGIN if self.connection.get_extra_info("server_version") else LoginStage.BANNER

    def connection_made(self, conn: asyncssh.SSHClientConnection) -> None:
        self.connection = conn
        patches.defer_keepalive_timer(conn)
        patches.intercept_host_key(conn, self.trust.unwrap_certificate, self._on_host_signature)

    def _on_host_signature(self, host_key: bytes, identifier: bytes, signature: bytes) -> None:
        self._session = self._session or AgentBinding(host_key, identifier, signature)

    def auth_completed(self) -> None:
        self._close_agent()
        if self.connection:
            patches.disable_ignore_packets(self.connection)

    def connection_lost(self, exc: Exception | None) -> None:
        self._close_agent()
        if not self.ended.done():
            self.ended.set_result(exc)

    def validate_host_public_key(self, host: str, addr: str, port: int, key: asyncssh.SSHKey) -> bool:
        return self.trust.verify_key(key)

    def auth_banner_received(self, msg: str, lang: str) -> None:
        self.banner = (self.banner + msg)[:_BANNER]
        begun = self.connection and list(self.connection.get_server_auth_methods()) != ["none"]
        if begun:  # logins start with the method `none`, which gets the general banner
            self.verdict = (self.verdict + msg)[:_BANNER]

    async def public_key_auth_requested(self) -> asyncssh.SSHKeyPair | None:
        """Return the next key to offer. After the last one, record the server's other authentication methods."""
        if self.connection is None:
            return None
        theirs = patches.list_signature_algorithms(self.connection)
        version = str(self.connection.get_extra_info("server_version"))
        for pair in self._pairs:
            if negotiate_signature(pair, self._algorithms, theirs, version) and await self._may_use(pair):
                self.last_pair = pair
                return pair
        self._offer.locked += self._offer.unread
        self.methods = list(self.connection.get_server_auth_methods())
        return None

    def kbdint_auth_requested(self) -> None:
        """Only record what the server offers: starting the dialogue could ring a telephone."""
        if self.connection and not self.methods:  # else all keys were rejected
            self.methods = list(self.connection.get_server_auth_methods())

    password_auth_requested = kbdint_auth_requested

    async def _may_use(self, pair: asyncssh.SSHKeyPair) -> bool:
        """Whether the agent lets us use this key for this host."""
        if pair.key_public_data not in self._offer.limited:
            return True
        if self._agent is None and self._session:
            try:
                self._agent = await bind_agent(self._offer.agent, self._session)
                self._allowed_keys = {key.public_data for key in await self._agent.get_keys()}
            except (OSError, ValueError):
                return False
        pair._agent = self._agent  # type: ignore[attr-defined]
        return pair.key_public_data in self._allowed_keys

    def _close_agent(self) -> None:
        if self._agent:
            self._agent.close()
            self._agent = None


@dataclass(slots=True)
class LoginResult:
    """A connection that is ready for channels."""

    connection: asyncssh.SSHClientConnection
    client: LoginClient
    seconds: float
    proxy: ProxyProcess | None = None


async def login(
    route: Route,
    keys: Keyring,
    login_timeout: float,
    gate: LoginThrottle,
    tunnel: asyncssh.SSHClientConnection | None = None,
    until: float = math.inf,
    last: bool = False,
) -> LoginResult:
    """Log in, holding a login slot from the server's first reply. Raises the SshError of the failing layer.

    `tunnel` is the jump host's connection, `until` a deadline in loop time. `last` gives this login the lowest priority.
    """
    while True:
        # Outside the login timeout, because typing a passphrase can take longer.
        offer = await keys.offer(
            route.identities,
            certificates=route.certificates,
            only=route.identities_only,
            agent=route.agent,
            batch_mode=route.batch_mode,
        )
        try:
            result = await _login(route, offer, login_timeout, gate, tunnel, until, last)
            pair = result.client.last_pair
            if pair:
                keys.accepted[pair.key_public_data] = pair.public_data
            return result
        except LoginError:
            if not offer.locked:
                raise
        await keys.unlock(offer.locked[0])


async def _login(
    route: Route,
    offer: KeyOffer,
    login_timeout: float,
    gate: LoginThrottle,
    tunnel: asyncssh.SSHClientConnection | None,
    until: float,
    last: bool,
) -> LoginResult:
    trust = HostKeyVerifier(
        route.known_as,
        route.known_port,
        route.known_hosts,
        pins=route.pins,
        accept_new=route.accept_new,
        always_strict=route.always_strict,
        hash_names=route.hash_names,
    )
    client = LoginClient(trust, offer, route.algorithms.get("pubkeyacceptedalgorithms"))
    proxy: ProxyProcess | None = None
    begun = time.monotonic()
    try:
        if route.proxy_command and tunnel is None:
            proxy = await ProxyProcess.start(route.proxy_command)
        connection = await _connect(client, route, login_timeout, gate, tunnel, proxy, until, last)
    except BaseException as error:
        detail = clean(client.banner)
        if proxy:
            if isinstance(error, Exception):
                detail = proxy.last_error() or detail
            await proxy.close()
        if not isinstance(error, Exception):
            raise
        raise _build_error(error, client, route, offer, login_timeout, detail) from error
    patches.release_login_data(connection)
    return LoginResult(connection, client, time.monotonic() - begun, proxy)


async def _connect(
    client: LoginClient,
    route: Route,
    login_timeout: float,
    gate: LoginThrottle,
    tunnel: asyncssh.SSHClientConnection | None,
    proxy: ProxyProcess | None,
    until: float,
    last: bool,
) -> asyncssh.SSHClientConnection:
    """Connect with a timeout per stage, unlike asyncssh. Waiting for a slot does not count. Raises TimeoutError."""
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as held, time_limit(None) as limit:
        attempt = await held.enter_async_context(gate.connect_slot(last))
        timer: asyncio.TimerHandle
        extended = False

        def end(seconds: float) -> float:
            after = client.began + seconds
            return min(after, until) if until - client.began >= MIN_TIMEOUT else after

        def start() -> asyncio.TimerHandle:
            client.began = loop.time()
            return loop.call_at(end(min(route.connect_timeout, login_timeout)), on_timeout)

        def on_timeout() -> None:
            nonlocal timer, extended
            late = loop.time() - timer.when()
            if late > MAX_LOOP_LAG and not extended:  # the server's reply may be waiting to be read
                extended, timer = True, loop.call_later(late, on_timeout)
            else:
                limit.reschedule(end(login_timeout) if client.stage is LoginStage.LOGIN else 0)

        timer = start()

        async def begin() -> None:
            nonlocal timer
            timer.cancel()
            attempt.release()
            await held.enter_async_context(gate.login_slot())
            timer = start()

        endpoint = route.endpoint
        transport = Dialer(route, tunnel, proxy, min(BANNER_WAIT, route.connect_timeout / 4), begin)
        try:
            await transport.open(endpoint.host, endpoint.port)
            options: dict[str, Any] = {**_build_options(route, client), "tunnel": transport}
            return await asyncssh.connect(endpoint.host, endpoint.port, options=_base_options(), **options)
        finally:
            timer.cancel()
            transport.close()


@cache
def _base_options() -> asyncssh.SSHClientConnectionOptions:
    """Empty base options that stop asyncssh from reading its default files."""
    return asyncssh.SSHClientConnectionOptions(config=None, client_keys=None, agent_path=None, known_hosts=None)


def _build_options(route: Route, client: LoginClient) -> dict[str, Any]:
    """Build the asyncssh options for a route without reading any file."""
    return {
        "config": None,
        "username": route.endpoint.user,
        "client_factory": lambda: client,
        "proxy_command": None,
        "canonicalize_hostname": False,
        "utf8_decode_errors": "replace",
        "kex_algs": _filter_algorithms(route, "kexalgorithms", get_kex_algs()) or KEX,
        "encryption_algs": _filter_algorithms(route, "ciphers", get_encryption_algs()) or CIPHERS,
        "mac_algs": _filter_algorithms(route, "macs", get_mac_algs()),
        "compression_algs": "zlib@openssh.com,zlib,none" if route.compression else (),
        "rekey_bytes": route.rekey[0] or (),
        "rekey_seconds": route.rekey[1] or (),
        "server_host_key_algs": client.trust.algorithms(route.algorithms.get("hostkeyalgorithms")),
        # `HostKeyVerifier` checks the key, and gives better errors.
        "known_hosts": ([], *(([], []) if patches.APPLY else client.trust.list_certificate_keys()), [], [], [], []),
        "host_key_alias": route.known_as,
        # `LoginClient` supplies the keys one by one; otherwise CASignatureAlgorithms would decide how they sign.
        "client_keys": None,
        "signature_algs": "default",
        "client_certs": [],
        "agent_path": None,
        "agent_identities": None,
        "pkcs11_provider": None,
        "x509_trusted_certs": None,
        "x509_trusted_cert_paths": [],
        "host_based_auth": False,
        "kbdint_auth": True,
        "password_auth": True,
        "gss_host": None,
        "gss_kex": False,
        "gss_auth": False,
        # Only the first is used. Listing the others reveals whether the server accepts them.
        "preferred_auth": "publickey,keyboard-interactive,password,gssapi-with-mic",
        "client_host_keysign": False,
        "agent_forwarding": False,
        "x11_forwarding": False,
        "request_pty": False,
        "env": dict(route.environment),
        "send_env": None,
        "command": None,
        "connect_timeout": None,
        "login_timeout": 0,
        "keepalive_interval": route.keepalive,
        "keepalive_count_max": route.keepalive_count,
    }


def _filter_algorithms(route: Route, keyword: str, possible: list[bytes]) -> tuple[str, ...]:
    """Return the configured algorithms that asyncssh supports; empty if the option is not set. Raises ResolveError."""
    named = route.algorithms.get(keyword, ())
    supported = tuple(name for name in named if name.encode() in possible)
    if named and not supported:
        raise ResolveError(
            f"{route.where}: none of the {keyword} that ssh_config allows is supported: {clean(','.join(named), 200)}"
        )
    return supported


def _build_error(
    error: Exception,
    client: LoginClient,
    route: Route,
    offer: KeyOffer,
    timeout: float,
    detail: str,
) -> SshError:
    if isinstance(error, asyncssh.HostKeyNotVerifiable):
        return client.trust.rejection_error(error.reason)
    theirs = patches.list_host_key_algorithms(client.connection)
    if theirs and client.trust.proposed and not set(theirs) & set(client.trust.proposed):
        # asyncssh continues in this case, and the server disconnects.
        return LoginError(
            f"{route.where}: no host key algorithm in common: the server offers {clean(', '.join(theirs), 200)}",
            hint=f"allow it with `HostKeyAlgorithms +{clean(theirs[0], 60)}` in ssh_config",
        )
    stage = client.stage
    allowed = timeout if stage is LoginStage.LOGIN else min(route.connect_timeout, timeout)
    seconds = min(allowed, round(asyncio.get_running_loop().time() - client.began, 1))
    port = None if route.endpoint.port == PORT else route.endpoint.port  # as in `where`
    failure = failures.translate_login_error(
        error, stage, route.where, route.name, seconds=seconds, detail=detail, verdict=client.verdict, port=port
    )
    if not isinstance(error, asyncssh.PermissionDenied):
        if route.proxy_command and stage is LoginStage.BANNER and failures.is_abrupt_close(error):
            failure.hint = "check ProxyCommand in ssh_config: it exited, or the server disconnected"
        return failure
    offered = offer.names
    skipped = offer.skipped
    text = f"permission denied for {route.where}: "
    text += f"offered {', '.join(offered)}" if offered else "no key to offer"
    is_service = bool(os.environ.get(SERVICE_VARIABLE))
    refusal = refusals.find(client.verdict)
    if skipped and (refusal or not is_service):
        text += f"; skipped {', '.join(skipped)}"
    others = [clean(method, 40) for method in client.methods if method != "publickey"]
    if not offered:
        hint = "name your key with IdentityFile in ssh_config, load it with `ssh-add FILE`, or create one: `ssh-keygen -t ed25519`"
    elif route.key_hint:
        hint = route.key_hint
    else:
        hint = f"put a public key into ~{clean(route.endpoint.user, 60)}/.ssh/{refusals.KEY_PLACE}"
    if offer.fixes:
        hint = f"run `{'; '.join(dict.fromkeys(offer.fixes))}`" + f", or {hint}" * bool(offered)
    if others:
        hint += f" (the server also accepts {', '.join(others)})"
    if refusal:
        text = f"{text}: {refusal.text}"
        hint = refusal.hint
    elif is_service:
        hint = refusals.SERVICE_HINT
    elif offered:
        hint += f"; {refusals.LOG_HINT}"
    has_token = offer.lacks_token_support
    if refusal or not (others or has_token or not client.methods or "pkcs11" in route.other_methods):
        return LoginDenied(clean(text, 600), hint=hint, evidence=failure.evidence)
    denial = KeysInsufficient(clean(text, 600), hint=hint, evidence=failure.evidence)
    denial.methods = client.methods
    denial.offered = offered
    denial.has_token = has_token
    denial.has_service_hint = is_service
    denial.has_fix = bool(offer.fixes) and "publickey" in client.methods
    denial.key_accepted = bool(client.last_pair) and "publickey" not in client.methods
    return denial
