"""One paramiko login, from TCP through jump hosts to authentication.

Every stage has a timeout, and the whole login a size limit. The password is sent once, and only to the node itself.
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
        self._lock = threading.Lock()

    def to(self, via: Node, settings: SshSettings, chain: tuple[str, ...]) -> LoginConnection:
        """Connect to a jump host with a key. It never receives the node's password."""
        name = f"{via.name} {sorted(via.ssh_options.items())}"
        with self._lock:
            lock = self._locks.setdefault(name, threading.Lock())
        with lock:
            connection = self._open.get(name)
            if connection and connection.is_open:
                return connection
            error = self._failed.get(name)
            if error:
                raise error.with_traceback(None)
            try:
                route = RouteCache(settings).route(via)
                self._open[name] = FirstLoginAttempt(via, route, settings, self, chain).login(None, Password())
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
    """One attempt to reach one server."""

    def __init__(
        self, node: Node, route: Route, settings: SshSettings, jumps: JumpHosts | None, chain: tuple[str, ...] = ()
    ) -> None:
        self._node = node
        self._route = route
        self._settings = settings
        self._jumps = jumps or JumpHosts()
        self._owned = jumps is None
        self._chain = (*chain, node.name)
        self._stage = LoginStage.CONNECT
        self._wire: LimitedStream | None = None
        self._transport: paramiko.Transport | None = None
        self._until = time.monotonic() + settings.login_timeout
        self._seconds = route.connect_timeout

    def fetch_host_key(self) -> PresentedHostKey:
        try:
            self._handshake(self._route.algorithms.get("hostkeyalgorithms", ()))
            return self._read_host_key()
        except Exception as error:
            raise self._translate_error(error) from error
        finally:
            self._close()

    def login(self, key: keys.ControllerKey | None, secret: Password) -> LoginConnection:
        route = self._route
        try:
            trust = hostkeys.HostKeyVerifier(
                route.known_as,
                route.known_port,
                route.known_hosts,
                pins=route.pins,
                accept_new=route.accept_new,
                hash_names=route.hash_names,
            )
            self._handshake(trust.algorithms(route.algorithms.get("hostkeyalgorithms")))
            assert self._transport is not None
            assert self._wire is not None
            host_key = self._read_host_key()
            if not trust.verify_key(asyncssh.import_public_key(host_key.key)):
                assert trust.error is not None
                raise trust.error
            key = key or _find_default_key(route)
            method = self._authenticate(key, secret)
            self._wire.budget = LOGIN_BUDGET
            owned = self._jumps.opened() if self._owned else []
            contact = LoginConnection(self._transport, self._wire, route, host_key, method, owned)
            contact.pinned = trust.pinned
            contact.key = key
        except Exception as error:
            self._close()
            raise self._translate_error(error) from error
        except BaseException:
            self._close()
            raise
        return contact

    def _close(self) -> None:
        if self._transport and self._wire:
            close_transport(self._transport, self._wire)
        elif self._wire:
            self._wire.close()
        if self._owned:
            self._jumps.close()

    def _handshake(self, algorithms: Sequence[str]) -> None:
        """TCP, banner and key exchange."""
        route = self._route
        begun = time.monotonic()
        self._wire = wire = self._dial()
        self._stage = LoginStage.BANNER
        self._transport = transport = LoginTransport(wire)
        transport.set_log_channel(_LOG)
        transport.daemon = True
        transport.banner_timeout = route.connect_timeout
        supported = [name for name in algorithms if name in transport.get_security_options().key_types]
        if supported:
            transport.get_security_options().key_types = tuple(supported)
        done = threading.Event()
        transport.start_client(event=done)
        banner = begun + max(route.connect_timeout, 0.1)
        while not done.wait(0.02):
            now = time.monotonic()
            if transport.remote_version:
                self._stage, self._seconds = LoginStage.LOGIN, self._settings.login_timeout
            if now > (self._until if self._stage is LoginStage.LOGIN else banner):
                raise TimeoutError
        if transport.remote_version:
            self._stage, self._seconds = LoginStage.LOGIN, self._settings.login_timeout
        if not transport.is_active():
            raise transport.get_exception() or EOFError()

    def _dial(self) -> LimitedStream:
        route = self._route
        host = route.endpoint.host
        port = route.endpoint.port
        if route.jump:
            if len(self._chain) > MAX_JUMPS:
                raise ResolveError(f"{route.where}: ProxyJump has a loop or more than {MAX_JUMPS} hosts")
            via = build_jump_node(route.jump[-1], route.jump[:-1], self._node)
            control = shared.find_for(via, self._settings)
            if control:
                return open_proxy_command(shared.build_tunnel_command(control, host, port))
            try:
                jump_host = self._jumps.to(via, self._settings, self._chain)
            except SshError as error:
                raise type(error)(f"{via.name}: {error.message}", hint=error.hint, evidence=error.evidence) from error
            stream = jump_host.transport.open_channel(
                "direct-tcpip", (host, port), ("127.0.0.1", 0), timeout=route.connect_timeout
            )
            jump_host.wire.budget = 1 << 62  # each tunnelled connection has its own budget
            return LimitedStream(stream)
        if route.proxy_command:
            return open_proxy_command(route.proxy_command)
        return open_tcp(host, port, route.connect_timeout)

    def _read_host_key(self) -> PresentedHostKey:
        assert self._transport is not None
        host_key = self._transport.get_remote_server_key()
        route = self._route
        return PresentedHostKey(
            node=route.name,
            where=route.where,
            name=hostkeys.known_hosts_name(route.known_as, route.known_port),
            kind=clean(host_key.get_name(), 60).removeprefix("ssh-").split("-")[0].upper(),
            fingerprint=host_key.fingerprint,
            key=f"{host_key.get_name()} {host_key.get_base64()}",
        )

    def _authenticate(self, key: keys.ControllerKey | None, secret: Password) -> str:
        transport = self._transport
        user = self._route.endpoint.user
        assert transport is not None
        transport.auth_timeout = max(1.0, self._until - time.monotonic())
        try:
            transport.auth_none(user)
        except paramiko.BadAuthenticationType as refused:
            methods = list(refused.allowed_types)
        else:
            return "none"
        tried = []
        if "publickey" in methods and key:
            with key.signer() as signer:
                try:
                    more = transport.auth_publickey(user, signer) if signer else ["publickey"]
                except paramiko.AuthenticationException as error:
                    self._raise_if_disconnected(error)
                    tried.append("key")
                else:
                    if not more:
                        return "key"
                    if signer:
                        methods = list(more)
                        tried.append("key (partial success)")
        # Use one method only: a second attempt with the same password would count against the account.
        method = next((name for name in ("password", "keyboard-interactive") if name in methods), "")
        if not method or not secret.offered():
            raise self._denied_error(tried, methods)
        # Waiting for the prompt, or for another node to verify the password, does not count towards the timeout.
        waited = time.monotonic()
        try:
            text = secret.take(self._route.name)
        except PasswordUnavailable as error:
            raise LoginError(f"{self._route.where}: {error}") from None
        self._until += time.monotonic() - waited
        transport.auth_timeout = max(1.0, self._until - time.monotonic())
        try:
            if method == "password":
                more = transport.auth_password(user, text, fallback=False)
            else:
                more = transport.auth_interactive(user, PromptResponder(text).answer)
        except UnexpectedPrompt as error:
            secret.abandon(self._route.name)
            if error.expired:
                raise _expired_error(self._route) from None
            raise LoginError(f"{self._route.where}: {error}") from None
        except paramiko.AuthenticationException as error:
            if isinstance(error, paramiko.BadAuthenticationType) or self._is_disconnect(error):
                secret.abandon(self._route.name)
                self._raise_if_disconnected(error)
            secret.refused(self._route.name)
            if EXPIRED.search(self._banner()):
                raise _expired_error(self._route) from None
            raise self._denied_error([*tried, method], methods) from None
        except BaseException:
            secret.abandon(self._route.name)
            raise
        secret.accepted(self._route.name)
        if more:
            raise LoginError(
                f"{self._route.where}: the password was accepted, but the server also requires: {clean(', '.join(more), 80)}",
                hint="log in manually once, or allow single-factor logins during provisioning",
            )
        return method

    def _is_disconnect(self, error: paramiko.AuthenticationException) -> bool:
        """Whether the error means a lost connection instead of rejected credentials."""
        assert self._transport is not None
        return _is_timeout(error) or not self._transport.is_active()

    def _raise_if_disconnected(self, error: paramiko.AuthenticationException) -> None:
        if self._is_disconnect(error):
            raise TimeoutError if _is_timeout(error) else EOFError

    def _banner(self) -> str:
        # `get_banner` returns nothing after a disconnect, which is when the banner matters.
        handler = self._transport.auth_handler if self._transport else None
        return clean(getattr(handler, "banner", None) or b"", 1000)

    def _denied_error(self, tried: Sequence[str], methods: Sequence[str]) -> LoginError:
        route = self._route
        text = f"permission denied for {route.where}: "
        text += f"tried {', '.join(tried)}" if tried else "no credentials to try"
        accepted = clean(", ".join(str(name) for name in methods), 100) or "nothing"
        hint = f"the server accepts {accepted}"
        if any(name in methods for name in ("password", "keyboard-interactive")):
            if not {"password", "keyboard-interactive"}.intersection(tried):
                hint += "; use --ask-password"
        else:
            hint += "; passwords are disabled, so install a key another way"
        return LoginError(text, hint=hint, evidence=Evidence(node=route.name, stderr=self._banner()))

    def _translate_error(self, error: Exception) -> SshError:
        """Convert paramiko's errors to SshError."""
        route = self._route
        stage = self._stage
        wire = self._wire
        if isinstance(error, SshError):
            return error
        if wire and wire.flooded:
            kind = BannerError if stage is LoginStage.BANNER else LoginTimeout
            return kind(
                f"{route.where}: invalid SSH server: it sent more than {LOGIN_BUDGET >> 10} kB before the login"
            )
        if isinstance(error, paramiko.ssh_exception.IncompatiblePeer):
            return LoginError(
                f"{route.where}: no algorithm in common: {clean(str(error), 200)}",
                hint="upgrade sshd on the node or paramiko on this machine",
            )
        if isinstance(error, paramiko.ChannelException):
            return failures.translate_login_error(
                OSError(clean(error.text, 200)), LoginStage.CONNECT, route.where, route.name
            )
        if stage is LoginStage.BANNER and _is_banner_error(error):
            # paramiko reports EOF and an invalid banner alike; the byte count distinguishes them.
            error = EOFError() if not wire or not wire.received else _NoBanner(str(error))
        return failures.translate_login_error(
            error, stage, route.where, route.name, seconds=self._seconds, detail=self._banner()
        )


class _NoBanner(Exception):
    """The server sent something other than an SSH banner."""


def _is_timeout(error: paramiko.AuthenticationException) -> bool:
    """paramiko raises one class for a rejection and for a timeout. Only its text tells them apart."""
    return "timeout" in str(error).lower()


def _is_banner_error(error: Exception) -> bool:
    """paramiko has no class for this either."""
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
