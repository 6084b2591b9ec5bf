"""Perform one public-key login with asyncssh. The module `pool` handles sharing and retries.

A login has three stages: the TCP connection, the server's "banner" (its SSH version line), and the authentication. A
`Route` has the parameters from ssh_config, and a `KeyOffer` the keys to try. `throttle` limits how many connection
attempts and logins run at once; each holds a "slot". A "service" is gridtui when it runs from cron or systemd.

`gate` is the throttle that hands out the slots, and `trust` checks the server's host key. `route.where` names the login
in messages, as `user@host`. `patches` uses private parts of asyncssh, but only on a tested version (`patches.APPLY`).
"""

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

from ..errors import Evidence, LoginError, ResolveError, SshError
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
"""The preferred cipher (`^` puts it first). It needs less CPU per packet than asyncssh's default, ChaCha20."""

KEX = "^" + ",".join(
    name
    for name in ("mlkem768x25519-sha256", "curve25519-sha256", "curve25519-sha256@libssh.org")
    if name.encode() in get_kex_algs()
)
"""Preferred key exchanges. The first resists quantum computers; it needs OpenSSH 9.9, and a recent `cryptography`."""

_MAX_MESSAGE_LENGTH = 4096
"""How many characters of the server's messages during the authentication are kept."""

BANNER_WAIT = 1.0
"""Seconds to wait for the server's banner before sending ours: port multiplexers wait for the client."""

MIN_TIMEOUT = 2.0
"""Minimum seconds a server must get before the overall deadline may report it as timed out."""
MAX_LOOP_LAG = 0.1
"""If the event loop lags by more seconds than this, the timeout is extended once by the lag."""

_FIXED_OPTIONS: dict[str, Any] = {
    "config": None,
    "proxy_command": None,
    "canonicalize_hostname": False,
    "utf8_decode_errors": "replace",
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
    "send_env": None,
    "command": None,
    # `_LoginTimer` replaces these.
    "connect_timeout": None,
    "login_timeout": 0,
}
"""The asyncssh options that are the same for every login."""


class KeysInsufficient(LoginDenied):
    """A denied login that the system's ssh may be able to make."""

    offered: Sequence[str] = ()
    """The names of the keys that we have offered."""
    has_fix = False
    """Whether the hint has a command that makes a key usable."""
    has_service_hint = False
    """Whether the hint is for a service, which nobody can log in by hand."""
    key_accepted = False
    """Whether the server has accepted a key, and wants a second factor."""
    has_token = False
    """Whether we have skipped a hardware key, which the system's ssh may be able to use."""


class LoginClient(asyncssh.SSHClient):
    """The asyncssh callbacks and state of one connection. `algorithms` is PubkeyAcceptedAlgorithms, if it is set."""

    def __init__(self, trust: HostKeyVerifier, offer: KeyOffer, algorithms: Sequence[str] | None) -> None:
        self.trust = trust
        self._offer = offer
        self._pairs = iter(offer.pairs)
        self._algorithms = algorithms
        self.connection: asyncssh.SSHClientConnection | None = None
        self._host_proof: AgentBinding | None = None
        """The server's signature from the first key exchange. It proves to an agent which host this is."""
        self._agent: asyncssh.SSHAgentClient | None = None
        """A connection to the agent that is bound to this login, for keys that are restricted to certain hosts."""
        self._allowed_keys: set[bytes] = set()
        """The keys that the agent has for this host."""
        self.methods: list[str] = []
        """The authentication methods that the server lists after rejecting all keys."""
        self.last_pair: asyncssh.SSHKeyPair | None = None
        """The key that was offered last."""
        self.banner = ""
        """All text that the server has sent during the authentication."""
        self.verdict = ""
        """The part of that text that came after a key was offered, and so is about this login."""
        self.began = 0.0
        """Loop time at which the current timeout started."""
        self.ended: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        """Resolves to the cause when the connection ends."""

    @property
    def stage(self) -> LoginStage:
        """The stage that the login has reached, and so the one that has failed if it ends now."""
        if self.connection is None:
            return LoginStage.CONNECT
        if not self.connection.get_extra_info("server_version"):
            return LoginStage.BANNER
        return LoginStage.LOGIN

    def connection_made(self, conn: asyncssh.SSHClientConnection) -> None:
        self.connection = conn
        patches.defer_keepalive_timer(conn)
        patches.intercept_host_key(conn, unwrap=self.trust.unwrap_certificate, on_signature=self._on_host_signature)

    def _on_host_signature(self, host_key: bytes, identifier: bytes, signature: bytes) -> None:
        """Keep the data of the first key exchange, with which we can prove to an agent where this login goes."""
        self._host_proof = self._host_proof or AgentBinding(host_key, identifier, signature)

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
        """Keep a text that the server sends during the authentication. Despite the name, it is not the version line."""
        self.banner = (self.banner + msg)[:_MAX_MESSAGE_LENGTH]
        # Each login starts with the method `none`, and asyncssh lists only that until the server has refused it. Text
        # that comes so early is the server's general message for everybody.
        has_offered_key = self.connection and list(self.connection.get_server_auth_methods()) != ["none"]
        if has_offered_key:
            self.verdict = (self.verdict + msg)[:_MAX_MESSAGE_LENGTH]

    async def public_key_auth_requested(self) -> asyncssh.SSHKeyPair | None:
        """Return the next key to offer. After the last one, record the server's other authentication methods."""
        if self.connection is None:
            return None

        server_algorithms = patches.list_signature_algorithms(self.connection)
        version = str(self.connection.get_extra_info("server_version"))
        for pair in self._pairs:  # an iterator, so each call goes on after the previous key
            can_sign = negotiate_signature(pair, self._algorithms, server_algorithms, version)
            if can_sign and await self._may_use(pair):
                self.last_pair = pair
                return pair

        # No key has worked. The files in `unread` were not tried, because even their public keys are encrypted.
        # Adding them to `locked` makes `login` ask for a passphrase and try again.
        self._offer.locked += self._offer.unread
        self.methods = list(self.connection.get_server_auth_methods())
        return None

    def kbdint_auth_requested(self) -> None:
        """Only record what the server offers: starting the dialogue could ring a telephone."""
        if self.connection and not self.methods:  # else all keys were rejected
            self.methods = list(self.connection.get_server_auth_methods())

    password_auth_requested = kbdint_auth_requested

    async def _may_use(self, pair: asyncssh.SSHKeyPair) -> bool:
        """Whether the agent lets us use this key for this host. Only a key from `ssh-add -h` can be refused.

        Such a key is restricted to certain hosts. It works only on an agent connection that is "bound" to this login,
        which means that we have proved to the agent which host this is. So we open one, and let `pair` sign through it.
        """
        restricted_keys = self._offer.limited
        if pair.key_public_data not in restricted_keys:
            return True
        if self._agent is None and self._host_proof:
            try:
                self._agent = await bind_agent(self._offer.agent, self._host_proof)
                self._allowed_keys = {key.public_data for key in await self._agent.get_keys()}
            except OSError, ValueError:
                return False
        # asyncssh has no public way to change the agent connection through which a key signs.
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
    """Log in. If the server accepts an encrypted key, ask for its passphrase and try again.

    `gate` limits concurrent logins; this one holds a slot from the server's first reply. `tunnel` is the jump host's
    connection, and `until` is a deadline in loop time. `last` gives this login the lowest priority. Raises the SshError
    of the step that has failed.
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
            if pair:  # the key that was offered last is the one that has worked
                key_or_certificate = pair.public_data  # what the server was shown
                keys.accepted[pair.key_public_data] = key_or_certificate
            return result
        except LoginError:
            if not offer.locked:
                raise
        # `locked` has the encrypted key files that may get us in. Ask for one passphrase, and try again.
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
    """Make one attempt with the keys in `offer`. The other arguments are those of `login`. Raises SshError."""
    trust = HostKeyVerifier(
        route.known_as,  # the host name to look up in known_hosts
        route.known_port,
        route.known_hosts,
        pins=route.pins,  # the file to which a new host key is added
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
    except Exception as error:
        detail = clean(client.banner)
        if proxy:
            detail = proxy.last_error() or detail
            await proxy.close()
        raise _build_error(error, client, route, offer, login_timeout, detail) from error
    except BaseException:  # such as a cancellation, which is not translated
        if proxy:
            await proxy.close()
        raise

    patches.release_login_data(connection)  # saves memory: asyncssh would keep the arguments of the login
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
    """Connect and authenticate, with a timeout per stage. The time spent waiting for a slot does not count.

    `proxy` is the running ProxyCommand, if any. For `gate`, `tunnel`, `until` and `last`, see `login`. Raises
    TimeoutError, OSError, and the errors of asyncssh.
    """
    # `limit` starts without a deadline. The timer gives it one.
    async with AsyncExitStack() as slots, asyncio.timeout(None) as limit:
        connect_slot = await slots.enter_async_context(gate.connect_slot(last))
        timer = _LoginTimer(client, limit, route.connect_timeout, login_timeout, until)
        timer.start()

        async def on_server_reply() -> None:
            """Exchange the slot for connecting for one for logging in, and start the timeouts anew."""
            timer.stop()
            connect_slot.release()
            await slots.enter_async_context(gate.login_slot())
            timer.start()

        endpoint = route.endpoint
        banner_wait = min(BANNER_WAIT, route.connect_timeout / 4)
        # The dialer opens the stream, and awaits `begin` when the server has replied.
        dialer = Dialer(route, tunnel, proxy, banner_wait, begin=on_server_reply)
        try:
            await dialer.open(endpoint.host, endpoint.port)
            options = _build_options(route, client)
            options["tunnel"] = dialer  # so asyncssh uses the dialer's stream instead of connecting by itself
            return await asyncssh.connect(endpoint.host, endpoint.port, options=_base_options(), **options)
        finally:
            timer.stop()
            dialer.close()  # this leaves the socket open if asyncssh has taken it over


class _LoginTimer:
    """Ends a login that takes too long, by making `limit` expire. asyncssh has no timeout per stage.

    From `start`, the server has `connect_timeout` seconds to send its banner. If it does, it has `login_timeout`
    seconds in total. `until` is an overall deadline in loop time.
    """

    def __init__(
        self, client: LoginClient, limit: asyncio.Timeout, connect_timeout: float, login_timeout: float, until: float
    ) -> None:
        self._client = client
        self._limit = limit
        self._connect_timeout = min(connect_timeout, login_timeout)
        self._login_timeout = login_timeout
        self._until = until
        self._loop = asyncio.get_running_loop()
        self._handle: asyncio.TimerHandle
        self._was_extended = False

    def start(self) -> None:
        self._client.began = self._loop.time()
        self._handle = self._loop.call_at(self._compute_deadline(self._connect_timeout), self._on_connect_timeout)

    def stop(self) -> None:
        self._handle.cancel()

    def _compute_deadline(self, seconds: float) -> float:
        """Return the loop time that is `seconds` after the start, or the overall deadline if that is earlier."""
        began = self._client.began
        if self._until - began < MIN_TIMEOUT:  # the overall deadline would not give the server a fair chance
            return began + seconds
        return min(began + seconds, self._until)

    def _on_connect_timeout(self) -> None:
        """End the login now, unless the server has sent its banner. In that case, the login timeout applies.

        If our own event loop was too busy to call this in time, the server first gets that much more time, once.
        """
        lag = self._loop.time() - self._handle.when()
        if lag > MAX_LOOP_LAG and not self._was_extended:  # the server's reply may be waiting to be read
            self._was_extended = True
            self._handle = self._loop.call_later(lag, self._on_connect_timeout)
        elif self._client.stage is LoginStage.LOGIN:
            self._limit.reschedule(self._compute_deadline(self._login_timeout))
        else:
            self._limit.reschedule(0)  # a time in the past


@cache
def _base_options() -> asyncssh.SSHClientConnectionOptions:
    """Empty base options that stop asyncssh from reading its default files."""
    return asyncssh.SSHClientConnectionOptions(config=None, client_keys=None, agent_path=None, known_hosts=None)


def _build_options(route: Route, client: LoginClient) -> dict[str, Any]:
    """Build the asyncssh options for a route, without reading any file. To asyncssh, `()` means its default."""
    rekey_bytes, rekey_seconds = route.rekey
    return {
        **_FIXED_OPTIONS,
        "username": route.endpoint.user,
        "client_factory": lambda: client,
        "kex_algs": _filter_algorithms(route, "kexalgorithms", get_kex_algs()) or KEX,
        "encryption_algs": _filter_algorithms(route, "ciphers", get_encryption_algs()) or CIPHERS,
        "mac_algs": _filter_algorithms(route, "macs", get_mac_algs()),
        "compression_algs": "zlib@openssh.com,zlib,none" if route.compression else (),
        "rekey_bytes": rekey_bytes or (),
        "rekey_seconds": rekey_seconds or (),
        "server_host_key_algs": client.trust.algorithms(route.algorithms.get("hostkeyalgorithms")),
        "known_hosts": _build_known_hosts(client.trust),
        "host_key_alias": route.known_as,
        "env": dict(route.environment),
        "keepalive_interval": route.keepalive,
        "keepalive_count_max": route.keepalive_count,
    }


def _build_known_hosts(trust: HostKeyVerifier) -> tuple[list[asyncssh.SSHKey], ...]:
    """Return asyncssh's `known_hosts` option: trusted keys, authorities, revoked keys, and four lists for X.509.

    No key is listed as trusted, so asyncssh asks `HostKeyVerifier`, which gives better errors. That class also checks
    host certificates, but needs a patch for it. Without the patch, asyncssh gets the lists to check them itself.
    """
    authorities: list[asyncssh.SSHKey] = []
    revoked: list[asyncssh.SSHKey] = []
    if not patches.APPLY:
        authorities, revoked = trust.list_certificate_keys()
    return [], authorities, revoked, [], [], [], []


def _filter_algorithms(route: Route, keyword: str, possible: list[bytes]) -> tuple[str, ...]:
    """Return the algorithms of an ssh_config option that are among the `possible` ones of asyncssh.

    The result is empty if the option is not set. Raises ResolveError if it is set, but none is possible.
    """
    named = route.algorithms.get(keyword, ())
    supported = tuple(name for name in named if name.encode() in possible)
    if named and not supported:
        names = clean(",".join(named), 200)
        raise ResolveError(f"{route.where}: none of the {keyword} that ssh_config allows is supported: {names}")
    return supported


def _build_error(
    error: Exception, client: LoginClient, route: Route, offer: KeyOffer, login_timeout: float, detail: str
) -> SshError:
    """Translate the exception that ended a login. `detail` has the messages of the server or of the ProxyCommand."""
    if isinstance(error, asyncssh.HostKeyNotVerifiable):
        return client.trust.rejection_error(error.reason)
    algorithm_error = _check_host_key_algorithms(client, route)
    if algorithm_error:
        return algorithm_error

    stage = client.stage
    timeout = login_timeout if stage is LoginStage.LOGIN else min(route.connect_timeout, login_timeout)
    elapsed = round(asyncio.get_running_loop().time() - client.began, 1)
    failure = failures.translate_login_error(
        error,
        stage,
        route.where,
        route.name,
        seconds=min(timeout, elapsed),  # the overall deadline may have ended the login before its timeout
        detail=detail,
        verdict=client.verdict,
        port=None if route.endpoint.port == PORT else route.endpoint.port,  # as in `route.where`
    )

    if isinstance(error, asyncssh.PermissionDenied):
        return _build_denial(client, route, offer, failure.evidence)
    if route.proxy_command and stage is LoginStage.BANNER and failures.is_abrupt_close(error):
        failure.hint = "check ProxyCommand in ssh_config: it exited, or the server disconnected"
    return failure


def _check_host_key_algorithms(client: LoginClient, route: Route) -> LoginError | None:
    """Return an error if the server offers none of the host key algorithms that we have proposed.

    asyncssh does not report this. It goes on, and the server disconnects.
    """
    offered = patches.list_host_key_algorithms(client.connection)
    proposed = client.trust.proposed
    if not offered or not proposed or set(offered) & set(proposed):
        return None

    names = clean(", ".join(offered), 200)
    first_name = clean(offered[0], 60)
    return LoginError(
        f"{route.where}: no host key algorithm in common: the server offers {names}",
        hint=f"allow it with `HostKeyAlgorithms +{first_name}` in ssh_config",
    )


def _build_denial(client: LoginClient, route: Route, offer: KeyOffer, evidence: Evidence) -> LoginDenied:
    """Return the error for `permission denied`. It is a KeysInsufficient if the system's ssh may still get in."""
    is_service = bool(os.environ.get(SERVICE_VARIABLE))
    refusal = refusals.find(client.verdict)  # `verdict` is the server's text after we offered a key
    if refusal:  # the server has said why, such as an expired account
        message = _describe_denial(route, offer, with_skipped=True)
        return LoginDenied(clean(f"{message}: {refusal.text}", 600), hint=refusal.hint, evidence=evidence)

    methods_besides_keys = [clean(method, 40) for method in client.methods if method != "publickey"]
    if is_service:  # the fix is always to install the service again, whichever keys were skipped
        message = clean(_describe_denial(route, offer, with_skipped=False), 600)
        hint = refusals.SERVICE_HINT
    else:
        message = clean(_describe_denial(route, offer, with_skipped=True), 600)
        hint = _suggest_fix(route, offer, methods_besides_keys)

    server_takes_only_keys = bool(client.methods) and not methods_besides_keys
    # Unlike us, the system's ssh may be able to use a hardware key, or a smart card that ssh_config names (PKCS#11).
    ssh_may_have_more_keys = offer.lacks_token_support or "pkcs11" in route.other_methods
    if server_takes_only_keys and not ssh_may_have_more_keys:
        return LoginDenied(message, hint=hint, evidence=evidence)

    # `methods` is what the server still wanted at the end. If that has no key, ours may have been the first factor.
    server_wants_key = "publickey" in client.methods
    denial = KeysInsufficient(message, hint=hint, evidence=evidence)
    denial.methods = client.methods
    denial.offered = offer.names
    denial.has_token = offer.lacks_token_support
    denial.has_service_hint = is_service
    denial.has_fix = bool(offer.fixes) and server_wants_key
    denial.key_accepted = bool(client.last_pair) and not server_wants_key
    return denial


def _describe_denial(route: Route, offer: KeyOffer, with_skipped: bool) -> str:
    """Return the message for a denied login, which names the keys that were offered, and optionally those skipped."""
    message = f"permission denied for {route.where}: "
    if offer.names:
        message += "offered " + ", ".join(offer.names)
    else:
        message += "no key to offer"
    if with_skipped and offer.skipped:
        message += "; skipped " + ", ".join(offer.skipped)
    return message


def _suggest_fix(route: Route, offer: KeyOffer, other_methods: list[str]) -> str:
    """Return the hint for a denied login. `other_methods` are those that the server accepts besides keys."""
    has_offered_keys = bool(offer.names)
    if not has_offered_keys:
        hint = (
            "name your key with IdentityFile in ssh_config, load it with `ssh-add FILE`, "
            "or create one: `ssh-keygen -t ed25519`"
        )
    elif route.key_hint:  # this account has its own way to install a key
        hint = route.key_hint
    else:
        user = clean(route.endpoint.user, 60)
        hint = f"put a public key into ~{user}/.ssh/{refusals.KEY_PLACE}"

    if offer.fixes:  # commands that make a skipped key usable, such as `ssh-add FILE`
        commands = "; ".join(dict.fromkeys(offer.fixes))
        hint = f"run `{commands}`, or {hint}" if has_offered_keys else f"run `{commands}`"
    if other_methods:
        methods = ", ".join(other_methods)
        hint += f" (the server also accepts {methods})"
    if has_offered_keys:
        hint += f"; {refusals.LOG_HINT}"  # where sshd logs why it has rejected them
    return hint
