"""Translate the errors of asyncssh and of sockets into gridtui's errors, which have one line and a hint.

The class of an error names the "layer" that has failed: name resolution, TCP, SSH banner or login. The "banner" is the
version line that an SSH server sends first. Text from nodes is untrusted, and is sanitised with `clean`.

In this module, `where` names the login in messages, as `user@host:port`. `evidence` holds the raw details.

LoginTimeout stands for every failed login that another attempt may fix, even if no time ran out. gridtui repeats such
logins by itself, but not those with a plain LoginError.
"""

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
    """Translate the error that ended a login. Unknown errors are translated too, so one node cannot abort the others.

    `seconds` is the timeout that applied. `detail` has all of the server's messages, and `verdict` those that it sent
    after a key was offered. `port` is the port that `where` names, if any. `node` is the node's name.
    """
    if isinstance(error, SshError):
        return error

    evidence = Evidence(node=node, stderr=clean(detail or str(error)))
    if isinstance(error, TimeoutError) and not error.errno:  # our own timeout; that of the kernel has an errno
        return _timeout_error(stage, where, evidence, seconds)
    if isinstance(error, socket.gaierror):
        reason = clean(error.strerror or str(error), 100)
        return ResolveError(
            f"{where}: cannot resolve the host name ({reason})",
            hint="check ansible_host, /etc/hosts and DNS",
            evidence=evidence,
        )
    if isinstance(error, asyncssh.PermissionDenied):
        return LoginDenied(f"{where}: permission denied", evidence=evidence)
    if isinstance(error, asyncssh.KeyExchangeFailed):
        return LoginError(
            f"{where}: no algorithm in common: {_describe_reason(error)}",
            hint="see Ciphers, KexAlgorithms and HostKeyAlgorithms in ssh_config",
            evidence=evidence,
        )
    if isinstance(error, asyncssh.ChannelOpenError):  # only a jump host opens channels during a login
        return _jump_error(error, where, evidence)

    if is_abrupt_close(error):
        if stage is LoginStage.CONNECT:
            return _connect_error(error, where, port, evidence)
        if stage is LoginStage.BANNER:
            return _closed_before_banner_error(where, detail, evidence)
        return refusals.login_error(where, detail, evidence, verdict)  # the server's messages may tell why
    if isinstance(error, asyncssh.DisconnectError):
        return _disconnect_error(error, stage, where, evidence)
    if isinstance(error, OSError):
        return _connect_error(error, where, port, evidence)
    return _unknown_error(error, stage, where, evidence)


def translate_disconnect(error: BaseException | None, where: str, node: str) -> ConnectionLost:
    """Translate the error that ended an open connection."""
    text = _describe_reason(error) if error else "closed by the node"
    if "keepalive" in text:  # asyncssh's `Server not responding to keepalive`
        text = "the node stopped responding (keepalive)"
    return ConnectionLost(f"{where}: connection lost: {text}", evidence=Evidence(node=node, stderr=text))


def _timeout_error(stage: LoginStage, where: str, evidence: Evidence, seconds: float) -> SshError:
    """Return the error for a login that got no further than `stage` within `seconds`."""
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


def _closed_before_banner_error(where: str, detail: str, evidence: Evidence) -> BannerError:
    suffix = f" ({clean(detail, 120)})" if detail else ""
    return BannerError(
        f"{where}: closed the connection before the SSH banner{suffix}",
        hint="check the port, the firewall, and sshd's MaxStartups and PerSourcePenalties",
        evidence=evidence,
    )


def _unknown_error(error: BaseException, stage: LoginStage, where: str, evidence: Evidence) -> SshError:
    """Return the error for an unexpected exception. Without a banner so far, the peer is taken for another service."""
    text = f"{type(error).__name__}: {clean(str(error), 200)}"
    if stage is LoginStage.LOGIN:
        return LoginTimeout(f"{where}: login aborted: {text}", evidence=evidence)
    return BannerError(f"{where}: not an SSH server: {text}", evidence=evidence)


_ERRNO_HINTS = {
    errno.ECONNREFUSED: "is sshd running there, on this port?",
    errno.EHOSTUNREACH: "the node is off, or there is no route to its network",
    errno.ENETUNREACH: "there is no route to its network",
    errno.EACCES: "blocked by a local firewall",
    errno.EPERM: "blocked by a local firewall",
    errno.EMFILE: "raise this user's limit of open files (ulimit -n)",
}


def _connect_error(error: BaseException, where: str, port: int | None, evidence: Evidence) -> SshError:
    """Return the error for a TCP connection that could not be made."""
    number = getattr(error, "errno", None)
    if not isinstance(number, int):
        # asyncio combines the errors of several addresses into one message.
        numbers = re.findall(r"\[Errno (\d+)\]", str(error))
        if numbers:
            number = int(numbers[-1])

    failure = classify_errno(number, port)  # whether the host has refused or not replied, as a value for programs
    if number == errno.ETIMEDOUT:
        return TcpError(
            f"{where}: no TCP connection: timed out",
            hint=_ERRNO_HINTS[errno.EHOSTUNREACH],  # a timeout has the same likely causes
            evidence=evidence,
            failure=failure,
        )
    reason = _strerror(number) if isinstance(number, int) else clean(str(error), 200)
    hint = _ERRNO_HINTS.get(number or 0, "")
    return TcpError(f"{where}: {reason}", hint=hint, evidence=evidence, failure=failure)


def _strerror(number: int) -> str:
    """Return the system's text for an errno, with its first letter in lower case."""
    text = os.strerror(number)
    return text[:1].lower() + text[1:]


def _jump_error(error: asyncssh.ChannelOpenError, where: str, evidence: Evidence) -> SshError:
    """Return the error for a jump host that did not connect us to the node."""
    if error.code == asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED:
        return ForwardingRefused(
            f"{where}: the jump host does not forward: {_describe_reason(error)}",
            hint=(
                "check AllowTcpForwarding in its sshd_config, and `restrict` in its authorized_keys; "
                "for the key of the background monitor, repeat `gridtui watch --install`"
            ),
            evidence=evidence,
        )
    return ConnectError(f"{where}: the jump host cannot reach it: {_describe_reason(error)}", evidence=evidence)


def _disconnect_error(error: asyncssh.DisconnectError, stage: LoginStage, where: str, evidence: Evidence) -> SshError:
    """Return the error for a login that either side has ended with an SSH disconnect message."""
    text = _describe_reason(error)
    if "authentication failures" in text.lower():  # sshd's `Too many authentication failures`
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


def _describe_reason(error: BaseException) -> str:
    """Return a sanitised text for an error: asyncssh's reason, or else its message, or else the name of its class."""
    text = str(getattr(error, "reason", "") or error)
    return clean(text or type(error).__name__, 200)


def mask_encrypted(error: SshError, node: Node) -> SshError:
    """Replace the values that are encrypted in the inventory with `<vault>`. Changes `error`, and returns it."""
    pattern = _compile_secrets_pattern(node)
    if pattern is None:
        return error

    def hide(text: str) -> str:
        return pattern.sub("<vault>", text)

    error.message = hide(error.message)
    error.hint = hide(error.hint)
    error.args = (error.message,)  # `repr` shows these

    command = hide(error.evidence.command or "")
    error.evidence = replace(error.evidence, command=command or None, stderr=hide(error.evidence.stderr))

    if isinstance(error, TcpError) and error.failure and "port" in node.encrypted:
        error.failure = replace(error.failure, port=None)
    if isinstance(error, HostKeyMissing):
        error.jump_host = hide(error.jump_host)
    return error


def _compile_secrets_pattern(node: Node) -> re.Pattern[str] | None:
    """Return a pattern that matches each encrypted value of the node as a whole word, or None if it has none."""
    values = [getattr(node, name) for name in ("address", "port", "user", "identity") if name in node.encrypted]
    if "ssh_options" in node.encrypted:
        values += node.ssh_options.values()
    # The node's name is shown anyway, even if it is also its address.
    patterns = [re.escape(str(value)) for value in values if value and value != node.name]
    if not patterns:
        return None

    # Also hide the hashed addresses of known_hosts, `|1|SALT|HASH`. Trying all likely addresses would reveal them.
    patterns.append(r"\|1\|\S+")
    # The first alternative that matches wins. If one value begins with another, the longer one must be hidden whole.
    longest_first = "|".join(sorted(patterns, key=len, reverse=True))
    return re.compile(rf"(?<!\w)(?:{longest_first})(?!\w)", re.IGNORECASE)
