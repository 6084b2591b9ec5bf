"""Translate asyncssh and socket errors into one-line gridtui errors with a layer and a hint. Text from nodes is sanitised."""

from __future__ import annotations

import errno
import os
import re
import socket
from dataclasses import replace
from enum import IntEnum

import asyncssh

from .._base.lookup import NO_REPLY, TcpError, classify_errno
from ..errors import (
    BannerError,
    ConnectError,
    ConnectionLost,
    Evidence,
    LoginError,
    LoginTimeout,
    ResolveError,
    SshError,
)
from ..model import Node, clean
from . import refusals
from .errors import ForwardingRefused, HostKeyMissing, LoginDenied


class LoginStage(IntEnum):
    """The progress of a login."""

    CONNECT = 0
    """No TCP connection yet."""
    BANNER = 1
    """Connected; no SSH version line yet."""
    LOGIN = 2
    """The SSH version line has arrived."""


def translate_login_error(
    error: BaseException,
    stage: LoginStage,
    where: str,
    node: str,
    *,
    seconds: float = 0.0,
    detail: str = "",
    verdict: str = "",
    port: int | None = None,
) -> SshError:
    """Translate a login error. Unknown errors are translated too, so that one node cannot abort the others.

    `where` is `user@host:port`, `seconds` the timeout, `detail` the server's messages, `verdict` those sent after a key was offered.
    `port` is the one that `where` names, if any.
    """
    if isinstance(error, SshError):
        return error
    evidence = Evidence(node=node, stderr=clean(detail or str(error)))
    if isinstance(error, TimeoutError) and not error.errno:
        return _timeout_error(stage, where, evidence, seconds)
    if isinstance(error, socket.gaierror):
        return ResolveError(
            f"{where}: cannot resolve the host name ({clean(error.strerror or str(error), 100)})",
            hint="check ansible_host, /etc/hosts and DNS",
            evidence=evidence,
        )
    if isinstance(error, asyncssh.PermissionDenied):
        return LoginDenied(f"{where}: permission denied", evidence=evidence)
    if isinstance(error, asyncssh.KeyExchangeFailed):
        return LoginError(
            f"{where}: no algorithm in common: {_reason(error)}",
            hint="see Ciphers, KexAlgorithms and HostKeyAlgorithms in ssh_config",
            evidence=evidence,
        )
    if isinstance(error, asyncssh.ChannelOpenError):  # only a jump host opens channels during a login
        return _jump_error(error, where, evidence)
    if is_abrupt_close(error):
        if stage is LoginStage.CONNECT:
            return _connect_error(error, where, port, evidence)
        if stage is LoginStage.BANNER:
            suffix = f" ({clean(detail, 120)})" if detail else ""
            return BannerError(
                f"{where}: closed the connection before the SSH banner{suffix}",
                hint="check the port, the firewall, and sshd's MaxStartups and PerSourcePenalties",
                evidence=evidence,
            )
        return refusals.login_error(where, detail, evidence, verdict)
    if isinstance(error, asyncssh.DisconnectError):
        return _disconnect_error(error, stage, where, evidence)
    if isinstance(error, OSError):
        return _connect_error(error, where, port, evidence)
    text = f"{type(error).__name__}: {clean(str(error), 200)}"
    if stage is LoginStage.LOGIN:
        return LoginTimeout(f"{where}: login aborted: {text}", evidence=evidence)
    return BannerError(f"{where}: not an SSH server: {text}", evidence=evidence)


def translate_disconnect(error: BaseException | None, where: str, node: str) -> ConnectionLost:
    """Translate the error that ended an open connection."""
    text = _reason(error) if error else "closed by the node"
    if "keepalive" in text:
        text = "the node stopped responding (keepalive)"
    return ConnectionLost(f"{where}: connection lost: {text}", evidence=Evidence(node=node, stderr=text))


def _timeout_error(stage: LoginStage, where: str, evidence: Evidence, seconds: float) -> SshError:
    if stage is LoginStage.CONNECT:
        return TcpError(
            f"{where}: no TCP connection within {seconds:g} s",
            hint="the node is off, or a firewall drops packets to this port",
            evidence=evidence,
            failure=NO_REPLY,
        )
    if stage is LoginStage.BANNER:
        return BannerError(
            f"{where}: connected, but received no SSH banner within {seconds:g} s",
            hint="sshd hangs or is overloaded, or this is not an SSH port",
            evidence=evidence,
        )
    return LoginTimeout(
        f"{where}: login timed out after {seconds:g} s",
        hint="the node is overloaded, or its PAM, DNS or directory service hangs",
        evidence=evidence,
    )


_HINTS = {
    errno.ECONNREFUSED: "is sshd running there, on this port?",
    errno.EHOSTUNREACH: "the node is off, or there is no route to its network",
    errno.ENETUNREACH: "there is no route to its network",
    errno.EACCES: "blocked by a local firewall",
    errno.EPERM: "blocked by a local firewall",
    errno.EMFILE: "raise this user's limit of open files (ulimit -n)",
}


def _connect_error(error: BaseException, where: str, port: int | None, evidence: Evidence) -> SshError:
    number = getattr(error, "errno", None)
    if not isinstance(number, int) and (numbers := re.findall(r"\[Errno (\d+)\]", str(error))):
        number = int(numbers[-1])  # asyncio combines the errors of several addresses into one message
    failure = classify_errno(number, port)
    if number == errno.ETIMEDOUT:
        return TcpError(
            f"{where}: no TCP connection: timed out",
            hint=_HINTS[errno.EHOSTUNREACH],
            evidence=evidence,
            failure=failure,
        )
    reason = _strerror(number) if isinstance(number, int) else clean(str(error), 200)
    return TcpError(f"{where}: {reason}", hint=_HINTS.get(number or 0, ""), evidence=evidence, failure=failure)


def _strerror(number: int) -> str:
    text = os.strerror(number)
    return text[:1].lower() + text[1:]


def _jump_error(error: asyncssh.ChannelOpenError, where: str, evidence: Evidence) -> SshError:
    if error.code == asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED:
        return ForwardingRefused(
            f"{where}: the jump host does not forward: {_reason(error)}",
            hint="check AllowTcpForwarding in its sshd_config",
            evidence=evidence,
        )
    return ConnectError(f"{where}: the jump host cannot reach it: {_reason(error)}", evidence=evidence)


def _disconnect_error(error: asyncssh.DisconnectError, stage: LoginStage, where: str, evidence: Evidence) -> SshError:
    text = _reason(error)
    if "authentication failures" in text.lower():
        return LoginError(
            f"{where}: {text}",
            hint="too many keys were offered: name one with IdentityFile and set IdentitiesOnly",
            evidence=evidence,
        )
    if stage is LoginStage.LOGIN:
        return LoginTimeout(f"{where}: login aborted: {text}", evidence=evidence)
    return BannerError(
        f"{where}: not an SSH server: {text}", hint="is another service on this port?", evidence=evidence
    )


def is_abrupt_close(error: BaseException | None) -> bool:
    """Whether the peer closed the connection without an SSH disconnect message."""
    return isinstance(error, asyncssh.ConnectionLost | ConnectionResetError | BrokenPipeError | EOFError)


def _reason(error: BaseException) -> str:
    return clean(str(getattr(error, "reason", "") or error) or type(error).__name__, 200)


def mask_encrypted(error: SshError, node: Node) -> SshError:
    """Replace encrypted inventory values in `error` with `<vault>`."""
    values = [getattr(node, name) for name in ("address", "port", "user", "identity") if name in node.encrypted]
    values += node.ssh_options.values() if "ssh_options" in node.encrypted else ()
    words = [re.escape(str(value)) for value in values if value and value != node.name]
    if not words:
        return error
    words.append(r"\|1\|\S+")  # a hashed address is easy to guess
    pattern = re.compile(rf"(?<!\w)(?:{'|'.join(sorted(words, key=len, reverse=True))})(?!\w)", re.IGNORECASE)

    def hide(text: str) -> str:
        return pattern.sub("<vault>", text)

    seen = error.evidence
    error.message, error.hint = hide(error.message), hide(error.hint)
    error.evidence = replace(seen, command=hide(seen.command or "") or None, stderr=hide(seen.stderr))
    error.args = (error.message,)
    if isinstance(error, TcpError) and error.failure and "port" in node.encrypted:
        error.failure = replace(error.failure, port=None)
    if isinstance(error, HostKeyMissing):
        error.jump_host = hide(error.jump_host)
    return error
