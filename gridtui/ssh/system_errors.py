"""Translate the messages of the system's `ssh` into errors with a layer."""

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


def translate_ssh_error(node: Node, log: deque[str]) -> SshError:
    """Translate the last messages of ssh(1), which are English in every locale, into the error of the failing layer."""
    lines = list(log)
    text = "\n".join(lines)
    evidence = build_evidence(node, log)
    last = lines[-1] if lines else "ssh exited without a message"

    def extract(pattern: str) -> str | None:
        match = re.search(pattern, text)
        return match[1] if match else None

    if "REMOTE HOST IDENTIFICATION HAS CHANGED" in text or "host key has just changed" in text:
        shown = extract(r"(SHA256:[A-Za-z0-9+/=]+)") or ""
        return HostKeyChanged(
            f"{node.name}: its host key has changed",
            fingerprint=shown,
            hint="if this is expected, remove the old key with ssh-keygen -R",
            evidence=evidence,
        )
    if "Host key verification failed" in text or "host key is known for" in text:
        missing = HostKeyMissing(
            f"{node.name}: its host key is not known",
            hint="log in once with ssh and compare the fingerprint, or use --host-keys accept-new",
            evidence=evidence,
        )
        missing.can_accept = True
        return missing
    reason = extract(r"Could not resolve hostname [^\n]*?: ([^\n]+)")
    if reason:
        return ResolveError(f"{node.name}: cannot resolve the host name ({reason})", evidence=evidence)
    reason = extract(r"(?m)^(?:ssh: )?connect to (?:host|address) [^\n]*: ([^:\n]+)$")
    if reason:
        return ConnectError(f"{node.name}: {reason[:1].lower()}{reason[1:]}", evidence=evidence)
    if "timed out during banner" in text:
        return BannerError(f"{node.name}: connected, but received no SSH banner", evidence=evidence)
    if re.search(r"_exchange_identification|banner exchange", text):
        return BannerError(f"{node.name}: closed the connection before the SSH banner", evidence=evidence)
    # From this stage on, the log can also contain the server's banners and PAM messages.
    hint = f"keys with a passphrase must be in the agent: ssh-add; {refusals.LOG_HINT}"
    reason = extract(r"(?m)^(?:\S+: )?(Permission denied \([^\n]*|Permission denied)$")
    if reason:
        denial = LoginDenied(f"{node.name}: {reason[:1].lower()}{reason[1:].rstrip('.')}", hint=hint, evidence=evidence)
        if methods := re.search(r"\(([^)]*)", reason):
            denial.methods = methods[1].split(",")
        return denial
    if extract(r"(?m)^(?:Received disconnect from [^\n]*: |Disconnected[^\n]*: )?(Too many authentication failures)"):
        return LoginError(f"{node.name}: too many authentication failures", hint=hint, evidence=evidence)
    if _ENDED.search(last):
        server = [line for line in lines if not _ENDED.search(line)]
        return refusals.login_error(node.name, "\n".join(server), evidence)
    if re.search(r"(?i)bad configuration option|configuration file|line \d+: ", text):
        return ResolveError(f"{node.name}: ssh_config: {last}", evidence=evidence)
    return LoginTimeout(f"{node.name}: login aborted: {last}", evidence=evidence)


def build_evidence(node: Node, log: deque[str]) -> Evidence:
    return Evidence(node=node.name, command="ssh", stderr=" ⏎ ".join(list(log)[-5:]))
