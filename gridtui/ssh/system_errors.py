"""Translate the messages of the system's `ssh` into gridtui's errors.

The class of an error names the "layer" that has failed: name resolution, TCP, SSH banner, host key or login.
"""

from __future__ import annotations

import re
from collections import deque

from ..errors import (
    BannerError,
    ConnectError,
    Evidence,
    HostKeyChanged,
    LoginError,
    LoginTimeout,
    ResolveError,
    SshError,
)
from ..model import Node
from . import refusals
from .errors import HostKeyMissing, LoginDenied

_ENDED = re.compile(r"^(?:Connection (?:to \S+ )?(?:closed|reset)|Disconnected from|client_loop: send disconnect)")
"""ssh's messages for a connection closed by the server."""
_FINGERPRINT = re.compile(r"SHA256:[A-Za-z0-9+/=]+")
_UNRESOLVED = re.compile(r"Could not resolve hostname [^\n]*?: (?P<reason>[^\n]+)")
_NOT_CONNECTED = re.compile(r"(?m)^(?:ssh: )?connect to (?:host|address) [^\n]*: (?P<reason>[^:\n]+)$")
"""For example `ssh: connect to host web1 port 22: Connection refused`."""
_DENIED = re.compile(r"(?m)^(?:\S+: )?(?P<reason>Permission denied \([^\n]*|Permission denied)$")
"""For example `me@web1: Permission denied (publickey,password).`"""
_METHODS = re.compile(r"\((?P<methods>[^)]*)")
"""The list in parentheses in that message."""
_TOO_MANY_FAILURES = re.compile(
    r"(?m)^(?:Received disconnect from [^\n]*: |Disconnected[^\n]*: )?Too many authentication failures"
)
_BAD_CONFIG = re.compile(r"(?i)bad configuration option|configuration file|line \d+: ")

_EVIDENCE_LINES = 5


def translate_ssh_error(node: Node, log: deque[str]) -> SshError:
    """Return the error for a failed ssh(1). `log` has its last messages, which are English in every locale."""
    lines = list(log)
    text = "\n".join(lines)
    evidence = build_evidence(node, log)
    return (
        _find_host_key_error(node, text, evidence)
        or _find_connection_error(node, text, evidence)
        or _find_denial(node, text, evidence)
        or _explain_aborted_login(node, lines, evidence)
    )


def build_evidence(node: Node, log: deque[str]) -> Evidence:
    """Return the details for an error: the last lines of ssh's messages."""
    last_lines = list(log)[-_EVIDENCE_LINES:]
    return Evidence(node=node.name, command="ssh", stderr=" ⏎ ".join(last_lines))


def _find_host_key_error(node: Node, text: str, evidence: Evidence) -> SshError | None:
    """Return the error if ssh's messages say that the host key has changed or is unknown."""
    if "REMOTE HOST IDENTIFICATION HAS CHANGED" in text or "host key has just changed" in text:
        match = _FINGERPRINT.search(text)
        return HostKeyChanged(
            f"{node.name}: its host key has changed",
            fingerprint=match[0] if match else "",
            hint="if this is expected, remove the old key with ssh-keygen -R",
            evidence=evidence,
        )
    if "Host key verification failed" in text or "host key is known for" in text:
        missing = HostKeyMissing(
            f"{node.name}: its host key is not known",
            hint="log in once with ssh and compare the fingerprint, or use --host-keys accept-new",
            evidence=evidence,
        )
        missing.can_accept = True  # `--host-keys accept-new` would add it
        return missing
    return None


def _find_connection_error(node: Node, text: str, evidence: Evidence) -> SshError | None:
    """Return the error if ssh's messages say that it did not get as far as the server's SSH banner."""
    if match := _UNRESOLVED.search(text):
        reason = match["reason"]
        return ResolveError(f"{node.name}: cannot resolve the host name ({reason})", evidence=evidence)
    if match := _NOT_CONNECTED.search(text):
        reason = _lower_first(match["reason"])
        return ConnectError(f"{node.name}: {reason}", evidence=evidence)
    if "timed out during banner" in text:
        return BannerError(f"{node.name}: connected, but received no SSH banner", evidence=evidence)
    # Depending on its version, ssh prints `ssh_exchange_identification: …` or `kex_exchange_identification: …`.
    if "_exchange_identification" in text or "banner exchange" in text:
        return BannerError(f"{node.name}: closed the connection before the SSH banner", evidence=evidence)
    return None


def _find_denial(node: Node, text: str, evidence: Evidence) -> SshError | None:
    """Return the error if ssh's messages say that the server has accepted none of our keys.

    `text` may also contain the server's banner and PAM messages. So the patterns match only at the start of a line.
    """
    hint = f"keys with a passphrase must be in the agent: ssh-add; {refusals.LOG_HINT}"
    if match := _DENIED.search(text):
        reason = match["reason"]
        message = _lower_first(reason).rstrip(".")
        denial = LoginDenied(f"{node.name}: {message}", hint=hint, evidence=evidence)
        if match := _METHODS.search(reason):
            denial.methods = match["methods"].split(",")
        return denial
    if _TOO_MANY_FAILURES.search(text):
        return LoginError(f"{node.name}: too many authentication failures", hint=hint, evidence=evidence)
    return None


def _explain_aborted_login(node: Node, lines: list[str], evidence: Evidence) -> SshError:
    """Return the error for any other end of ssh: a disconnect by the server, a bad ssh_config, or something unknown."""
    last_line = lines[-1] if lines else "ssh exited without a message"
    if _ENDED.search(last_line):
        # The server has closed the connection. Its earlier messages may say why, and `login_error` interprets them.
        server_lines = [line for line in lines if not _ENDED.search(line)]
        return refusals.login_error(node.name, "\n".join(server_lines), evidence)
    if _BAD_CONFIG.search("\n".join(lines)):
        # This counts as the first layer, because ssh reads its configuration before it resolves the name.
        return ResolveError(f"{node.name}: ssh_config: {last_line}", evidence=evidence)
    # This is no timeout, but LoginTimeout is the kind of LoginError after which we try again.
    return LoginTimeout(f"{node.name}: login aborted: {last_line}", evidence=evidence)


def _lower_first(text: str) -> str:
    return text[:1].lower() + text[1:]
