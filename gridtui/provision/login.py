"""One paramiko login, from TCP through jump hosts to authentication.

Every stage has a timeout, and the whole login a size limit. The password is sent once, and only to the node itself.

A "route" is how ssh_config says to reach a node. The "wire" is the stream that paramiko reads through. It cuts the
connection once the server has used up a "budget" of bytes. To "pin" a host key is to add it to known_hosts.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Sequence

import asyncssh
import paramiko

from ..errors import BannerError, Evidence, LoginError, LoginTimeout, ResolveError, SshError, UsageError
from ..model import Node, clean
from ..settings import SshSettings
from ..ssh import failures, hostkeys, shared
from ..ssh.failures import LoginStage
from ..ssh.route import Route, RouteCache, build_jump_node
from . import keys
from .connection import LoginConnection, close_transport
from .model import PresentedHostKey
from .password import Password, PasswordUnavailable
from .transport import (
    EXPIRED,
    LOGIN_BUDGET,
    LimitedStream,
    LoginTransport,
    PromptResponder,
    UnexpectedPrompt,
    open_proxy_command,
    open_tcp,
)

MAX_JUMPS = 8
_PASSWORD_METHODS = ("password", "keyboard-interactive")
"""The authentication methods that take a password, beginning with the preferred one."""
_UNLIMITED_BUDGET = 1 << 62
_POLL_INTERVAL = 0.02
"""Seconds between checks of the handshake's progress."""

_LOG = "gridtui.provision.paramiko"
# paramiko logs text from servers, which Python prints to standard error unless logging is configured.
logging.getLogger(_LOG).addHandler(logging.NullHandler())
logging.getLogger(_LOG).propagate = False


class JumpHosts:
    """Shared connections to jump hosts. Close it after the connections that use it."""

    def __init__(self) -> None:
        self._open: dict[str, LoginConnection] = {}
        self._failed: dict[str, SshError] = {}
        self._locks: dict[str, threading.Lock] = {}
        """One for each jump host, so that only one thread logs in to it."""
        self._lock = threading.Lock()
        """Protects `_locks`."""

    def to(self, via: Node, settings: SshSettings, chain: tuple[str, ...]) -> LoginConnection:
        """Return the connection to the jump host `via`, and log in if there is none. Raises SshError.

        The login uses a key: a jump host never receives the node's password. A login that has failed is not tried
        again. `chain` names the hosts that are being reached through this one, to detect a loop.
        """
        # The same host with other options, such as other jump hosts before it, needs its own connection.
        name = f"{via.name} {sorted(via.ssh_options.items())}"
        with self._lock:
            lock = self._locks.setdefault(name, threading.Lock())
        with lock:
            connection = self._open.get(name)
            if connection and connection.is_open:
                return connection
            error = self._failed.get(name)
            if error:
                raise error.with_traceback(None)  # otherwise the traceback would grow with each node

            try:
                route = RouteCache(settings).route(via)
                attempt = FirstLoginAttempt(via, route, settings, jumps=self, chain=chain)
                self._open[name] = attempt.login(key=None, secret=Password())  # the default key, and no password
            except SshError as error:
                self._failed[name] = error
                raise
            return self._open[name]

    def opened(self) -> list[LoginConnection]:
        """Return the open connections, nearest to the node first."""
        return list(reversed(self._open.values()))

    def close(self) -> None:
        for connection in self.opened():
            connection.close()
        self._open.clear()


class FirstLoginAttempt:
    """One attempt to reach one server, which is a node or a jump host.

    `jumps` holds connections to jump hosts that other attempts share. Without it, this attempt opens its own. `chain`
    is only for a jump host, and names the hosts that are being reached through it.
    """

    def __init__(
        self, node: Node, route: Route, settings: SshSettings, jumps: JumpHosts | None, chain: tuple[str, ...] = ()
    ) -> None:
        self._node = node
        self._route = route
        self._settings = settings
        self._jumps = jumps or JumpHosts()
        self._owns_jumps = jumps is None
        """Whether the connections to jump hosts are ours alone, and so must close together with this one."""
        self._chain = (*chain, node.name)
        """The final node, and all jump hosts on the way back from it to this server."""
        self._stage = LoginStage.CONNECT
        self._wire: LimitedStream | None = None
        self._transport: paramiko.Transport | None = None
        self._login_deadline = time.monotonic() + settings.login_timeout
        self._stage_timeout = route.connect_timeout
        """The current stage's limit in seconds, for error messages."""
        self._offered_methods: list[str] = []
        """The authentication methods that the server accepts now."""
        self._tried: list[str] = []
        """The credentials that have not been enough, for error messages."""

    def fetch_host_key(self) -> PresentedHostKey:
        """Connect just far enough to see the server's host key, and disconnect. Raises SshError."""
        try:
            configured_key_types = self._route.algorithms.get("hostkeyalgorithms", ())
            self._handshake(configured_key_types)
            return self._read_host_key()
        except Exception as error:
            raise self._translate_error(error) from error
        finally:
            self._close()

    def login(self, key: keys.ControllerKey | None, secret: Password) -> LoginConnection:
        """Connect, verify the host key, and authenticate. Without `key`, use the default one. Raises SshError."""
        try:
            return self._login(key, secret)
        except Exception as error:
            self._close()
            raise self._translate_error(error) from error
        except BaseException:
            self._close()
            raise

    def _login(self, key: keys.ControllerKey | None, secret: Password) -> LoginConnection:
        """Do the work of `login`, which cleans up and translates paramiko's errors."""
        route = self._route
        verifier = hostkeys.HostKeyVerifier(
            route.known_as,
            route.known_port,
            route.known_hosts,
            pins=route.pins,
            accept_new=route.accept_new,
            hash_names=route.hash_names,
        )
        # The verifier puts the types of the known keys first, so that the server presents a key that it can check.
        key_types = verifier.algorithms(allowed=route.algorithms.get("hostkeyalgorithms"))
        self._handshake(key_types)
        assert self._transport is not None
        assert self._wire is not None

        host_key = self._read_host_key()
        if not verifier.verify_key(asyncssh.import_public_key(host_key.key)):
            assert verifier.error is not None
            raise verifier.error

        key = key or _find_default_key(route)
        method = self._authenticate(key, secret)
        self._wire.budget = LOGIN_BUDGET  # refill what the login has used up

        own_jumps = self._jumps.opened() if self._owns_jumps else []
        connection = LoginConnection(self._transport, self._wire, route, host_key, method, own_jumps)
        connection.pinned = verifier.pinned  # the fingerprint if this login has pinned the key, else ""
        connection.key = key
        return connection

    def _close(self) -> None:
        """Close whatever the attempt has opened so far."""
        if self._transport and self._wire:
            close_transport(self._transport, self._wire)
        elif self._wire:
            self._wire.close()
        if self._owns_jumps:
            self._jumps.close()

    def _handshake(self, algorithms: Sequence[str]) -> None:
        """Connect, read the server's banner, and exchange keys. `algorithms` are the wanted types of host key."""
        route = self._route
        banner_deadline = time.monotonic() + max(route.connect_timeout, 0.1)
        self._wire = self._dial()
        self._stage = LoginStage.BANNER

        transport = LoginTransport(self._wire)
        self._transport = transport
        transport.set_log_channel(_LOG)
        transport.daemon = True  # the transport is a thread, and must not keep the program from ending
        transport.banner_timeout = route.connect_timeout
        security = transport.get_security_options()
        supported = [name for name in algorithms if name in security.key_types]
        if supported:
            security.key_types = tuple(supported)

        # paramiko does the handshake in its own thread, and sets `done` after a success or a failure.
        done = threading.Event()
        transport.start_client(event=done)
        while not done.wait(_POLL_INTERVAL):
            now = time.monotonic()
            has_banner = self._note_banner()
            deadline = self._login_deadline if has_banner else banner_deadline
            if now > deadline:
                raise TimeoutError
        self._note_banner()  # the banner may have arrived since the loop's last check
        if not transport.is_active():
            raise transport.get_exception() or EOFError()

    def _note_banner(self) -> bool:
        """Return whether the server's banner has arrived. If it has, move on to the stage of the login."""
        assert self._transport is not None
        if not self._transport.remote_version:  # paramiko's name for the banner, such as `SSH-2.0-OpenSSH_9.6`
            return False
        self._stage = LoginStage.LOGIN
        self._stage_timeout = self._settings.login_timeout
        return True

    def _dial(self) -> LimitedStream:
        """Open a stream to the server's SSH port: through a jump host, through a ProxyCommand, or directly."""
        route = self._route
        if route.jump:
            return self._dial_through_jump_host()
        if route.proxy_command:
            return open_proxy_command(route.proxy_command)
        return open_tcp(route.endpoint.host, route.endpoint.port, route.connect_timeout)

    def _dial_through_jump_host(self) -> LimitedStream:
        """Open a tunnel from the last jump host of the route. That host is reached through the earlier ones."""
        route = self._route
        host = route.endpoint.host
        port = route.endpoint.port
        if len(self._chain) > MAX_JUMPS:
            raise ResolveError(f"{route.where}: ProxyJump has a loop or more than {MAX_JUMPS} hosts")
        # Describe the last jump host as a node of its own, whose jump hosts are the earlier ones.
        via = build_jump_node(route.jump[-1], before=route.jump[:-1], after=self._node)

        # If OpenSSH has an open connection to the jump host, tunnel through that.
        control_socket = shared.find_for(via, self._settings)
        if control_socket:
            return open_proxy_command(shared.build_tunnel_command(control_socket, host, port))

        try:
            jump_host = self._jumps.to(via, self._settings, self._chain)
        except SshError as error:
            # The same error, with the jump host's name in front.
            raise type(error)(f"{via.name}: {error.message}", hint=error.hint, evidence=error.evidence) from error

        # `direct-tcpip` is SSH's kind of channel for a tunnel. It must name an origin, for which a placeholder does.
        stream = jump_host.transport.open_channel(
            "direct-tcpip", dest_addr=(host, port), src_addr=("127.0.0.1", 0), timeout=route.connect_timeout
        )
        # All tunnels pass through the jump host's wire. It needs no limit, because each tunnel has its own budget.
        jump_host.wire.budget = _UNLIMITED_BUDGET
        return LimitedStream(stream)

    def _read_host_key(self) -> PresentedHostKey:
        assert self._transport is not None
        host_key = self._transport.get_remote_server_key()
        route = self._route
        # `ssh-ed25519` becomes ED25519, and `ecdsa-sha2-nistp256` becomes ECDSA.
        key_type = clean(host_key.get_name(), 60).removeprefix("ssh-")
        kind = key_type.partition("-")[0].upper()
        return PresentedHostKey(
            node=route.name,
            where=route.where,
            name=hostkeys.known_hosts_name(route.known_as, route.known_port),
            kind=kind,
            fingerprint=host_key.fingerprint,
            key=f"{host_key.get_name()} {host_key.get_base64()}",
        )

    def _authenticate(self, key: keys.ControllerKey | None, secret: Password) -> str:
        """Try no credentials, then the key, then the password. Return the name of the method that has worked."""
        assert self._transport is not None
        self._update_auth_timeout()
        try:
            self._transport.auth_none(self._route.endpoint.user)
        except paramiko.BadAuthenticationType as refusal:
            self._offered_methods = list(refusal.allowed_types)
        else:
            return "none"

        if key and "publickey" in self._offered_methods and self._try_key(key):
            return "key"

        password_methods = [name for name in _PASSWORD_METHODS if name in self._offered_methods]
        if not password_methods or not secret.offered():  # `offered` means that the user has given a password
            raise self._denied_error()
        # Use one method only: a second attempt with the same password would count against the account.
        method = password_methods[0]
        self._authenticate_with_password(method, secret)
        return method

    def _update_auth_timeout(self) -> None:
        """Give paramiko the time that is left for the login, but at least a second."""
        assert self._transport is not None
        self._transport.auth_timeout = max(1.0, self._login_deadline - time.monotonic())

    def _try_key(self, key: keys.ControllerKey) -> bool:
        """Offer the key if it can sign without a prompt. Return whether that has completed the login."""
        assert self._transport is not None
        with key.signer() as signer:
            if not signer:
                return False
            try:
                further_methods = self._transport.auth_publickey(self._route.endpoint.user, signer)
            except paramiko.AuthenticationException as error:
                self._raise_if_disconnected(error)
                self._tried.append("key")
                return False

        if further_methods:  # the server has accepted the key, but wants a second factor
            self._offered_methods = list(further_methods)
            self._tried.append("key (partial success)")
            return False
        return True

    def _authenticate_with_password(self, method: str, secret: Password) -> None:
        """Send the password once. Raises LoginError unless that completes the login.

        Other nodes may be waiting to learn whether the password is right. So each way out tells `secret` the result:
        `accepted`, `refused`, or `abandon` if the server has not judged the password.
        """
        route = self._route
        password = self._take_password(secret)
        try:
            further_methods = self._send_password(method, password)
        except UnexpectedPrompt as error:
            secret.abandon(route.name)
            if error.expired:
                raise _expired_error(route) from None
            raise LoginError(f"{route.where}: {error}") from None
        except paramiko.AuthenticationException as error:
            is_method_refused = isinstance(error, paramiko.BadAuthenticationType)
            if is_method_refused or self._is_disconnect(error):
                secret.abandon(route.name)
                self._raise_if_disconnected(error)

            # The server has refused the password or the method. Both count as a refusal, even after `abandon`.
            secret.refused(route.name)
            if EXPIRED.search(self._banner()):  # the server's message says that the password has expired
                raise _expired_error(route) from None
            self._tried.append(method)
            raise self._denied_error() from None
        except BaseException:
            secret.abandon(route.name)
            raise

        secret.accepted(route.name)
        if further_methods:
            required = clean(", ".join(further_methods), 80)
            raise LoginError(
                f"{route.where}: the password was accepted, but the server also requires: {required}",
                hint="log in manually once, or allow single-factor logins during provisioning",
            )

    def _take_password(self, secret: Password) -> str:
        """Return the password for one attempt. Raises LoginError.

        This may wait for the user, or for another node to verify the password. That does not count towards the timeout.
        """
        wait_started = time.monotonic()
        try:
            password = secret.take(self._route.name)
        except PasswordUnavailable as error:
            raise LoginError(f"{self._route.where}: {error}") from None
        self._login_deadline += time.monotonic() - wait_started
        self._update_auth_timeout()
        return password

    def _send_password(self, method: str, password: str) -> list[str]:
        """Send the password. Return the methods of which the server wants one more; none after a complete login."""
        assert self._transport is not None
        user = self._route.endpoint.user
        if method == "password":
            # With its fallback, paramiko could send the password a second time, by keyboard-interactive.
            return self._transport.auth_password(user, password, fallback=False)
        return self._transport.auth_interactive(user, PromptResponder(password).answer)

    def _is_disconnect(self, error: paramiko.AuthenticationException) -> bool:
        """Whether the error means a lost connection instead of rejected credentials."""
        assert self._transport is not None
        return _is_timeout(error) or not self._transport.is_active()

    def _raise_if_disconnected(self, error: paramiko.AuthenticationException) -> None:
        """Raise TimeoutError or EOFError if the error means a lost connection instead of rejected credentials."""
        if _is_timeout(error):
            raise TimeoutError
        if self._is_disconnect(error):
            raise EOFError

    def _banner(self) -> str:
        """Return the message that the server has shown during authentication, sanitised, or ""."""
        # `get_banner` returns nothing after a disconnect, which is when the banner matters.
        handler = self._transport.auth_handler if self._transport else None
        return clean(getattr(handler, "banner", None) or b"", 1000)

    def _denied_error(self) -> LoginError:
        """Build the error for a refused login: what we have tried, what the server accepts, and what to do."""
        route = self._route
        attempts = "tried " + ", ".join(self._tried) if self._tried else "no credentials to try"

        offered = clean(", ".join(str(name) for name in self._offered_methods), 100) or "nothing"
        hint = f"the server accepts {offered}"
        if not any(method in self._offered_methods for method in _PASSWORD_METHODS):
            hint += "; passwords are disabled, so install a key another way"
        elif not any(method in self._tried for method in _PASSWORD_METHODS):
            hint += "; use --ask-password"

        evidence = Evidence(node=route.name, stderr=self._banner())
        return LoginError(f"permission denied for {route.where}: {attempts}", hint=hint, evidence=evidence)

    def _translate_error(self, error: Exception) -> SshError:
        """Convert paramiko's errors to SshError."""
        route = self._route
        stage = self._stage
        wire = self._wire
        if isinstance(error, SshError):
            return error
        if wire and wire.flooded:  # the server has used up its budget
            message = f"{route.where}: invalid SSH server: it sent more than {LOGIN_BUDGET // 1024} kB before the login"
            return BannerError(message) if stage is LoginStage.BANNER else LoginTimeout(message)
        if isinstance(error, paramiko.ssh_exception.IncompatiblePeer):
            reason = clean(str(error), 200)
            return LoginError(
                f"{route.where}: no algorithm in common: {reason}",
                hint="upgrade sshd on the node or paramiko on this machine",
            )
        if isinstance(error, paramiko.ChannelException):  # a jump host cannot reach the server
            return failures.translate_login_error(
                OSError(clean(error.text, 200)), LoginStage.CONNECT, route.where, route.name
            )
        if stage is LoginStage.BANNER and _is_banner_error(error):
            # paramiko reports EOF and an invalid banner alike; the byte count distinguishes them.
            has_received_data = wire and wire.received
            error = _NoBanner(str(error)) if has_received_data else EOFError()
        return failures.translate_login_error(
            error, stage, route.where, route.name, seconds=self._stage_timeout, detail=self._banner()
        )


class _NoBanner(Exception):
    """The server sent something other than an SSH banner."""


def _is_timeout(error: paramiko.AuthenticationException) -> bool:
    """Whether authentication has timed out. paramiko raises the same class for a rejection, so only the text tells."""
    return "timeout" in str(error).lower()


def _is_banner_error(error: Exception) -> bool:
    """Whether paramiko could not read the server's first line. It has no class for that, so only the text tells."""
    return isinstance(error, paramiko.SSHException) and "banner" in str(error)


def _expired_error(route: Route) -> LoginError:
    return LoginError(
        f"{route.where}: the password has expired",
        hint=f"log in manually (`ssh {route.endpoint.user}@...`) and change it",
    )


def _find_default_key(route: Route) -> keys.ControllerKey | None:
    try:
        return keys.find_key(route)
    except UsageError:
        return None
