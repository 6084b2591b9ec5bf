"""Verifies unknown host keys against a fingerprint file or by asking the user. A changed key is always refused.

Each line of the file starts with a node's name, address or `[host]:port`. It continues with `SHA256:...` fingerprints, or with a key as in
a .pub file or known_hosts. Other words are ignored, and a node may have several lines.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import itertools
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from .._base import inputs
from ..errors import HostKeyUnknown, SshError, UsageError
from ..model import clean
from ..settings import SshSettings
from .contact import fetch_host_key, is_host_known, pin_host_key
from .login import JumpHosts
from .model import CONTACT, ConfirmHostKeys, PresentedHostKey
from .state import NodeProvisioning

_FINGERPRINT = re.compile(r"SHA256:[A-Za-z0-9+/]{43}=?")
_KIND = re.compile(r"(ssh|ecdsa|sk)-[A-Za-z0-9@.-]+")

Fingerprints = Mapping[str, frozenset[str]]
"""Expected fingerprints by lower-case name or address."""


def load(path: Path) -> Fingerprints:
    """Read a fingerprint file. Raises UsageError with file, line and column."""
    try:
        text = inputs.read_file(path.expanduser()).decode()
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"cannot read {path}: {getattr(error, 'strerror', '') or 'invalid UTF-8'}") from None
    return parse(text, str(path))


def parse(text: str, source: str) -> Fingerprints:
    """Parse a fingerprint file. Raises UsageError."""
    by_name: dict[str, set[str]] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        prints = {word.rstrip("=") for word in words[1:] if _FINGERPRINT.fullmatch(word)}
        for kind, blob in itertools.pairwise(words):
            if _KIND.fullmatch(kind):
                prints.add(_fingerprint_of(blob, f"{source}:{number}:{line.index(blob) + 1}"))
        if not prints:
            column = line.index(words[0]) + len(words[0]) + 1
            raise UsageError(
                f"{source}:{number}:{column}: expected a fingerprint (SHA256:...) or a key after {clean(words[0], 80)!r}"
            )
        for name in words[0].lower().split(","):
            by_name.setdefault(name, set()).update(prints)
    return {name: frozenset(prints) for name, prints in by_name.items()}


def find_expected(presented: PresentedHostKey, expected: Fingerprints, address: str) -> frozenset[str]:
    """Return the fingerprints listed for the node, if any."""
    names = (presented.node, presented.name, address)
    return frozenset().union(*(expected.get(name.lower(), frozenset()) for name in names))


def _fingerprint_of(blob: str, where: str) -> str:
    try:
        data = base64.b64decode(blob, validate=True)
    except (binascii.Error, ValueError):
        raise UsageError(f"{where}: invalid key: not base64") from None
    return "SHA256:" + base64.b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")


ForEachNode = Callable[[Sequence[NodeProvisioning], Callable[[NodeProvisioning], None]], Awaitable[None]]
"""Runs a function for each node in threads."""


async def verify_host_keys(
    node_runs: Sequence[NodeProvisioning],
    ssh: SshSettings,
    jumps: JumpHosts,
    expected: Fingerprints,
    confirm: ConfirmHostKeys | None,
    for_each: ForEachNode,
) -> None:
    """Pin unknown keys that the file or the user confirms, and fail the nodes with wrong or rejected keys.

    Without a file or a prompt, the login applies `ssh.host_keys`.
    """
    accept = ssh.host_keys == "accept-new"
    if not expected and (accept or not confirm):
        return
    presented: dict[str, PresentedHostKey] = {}

    def fetch(node_run: NodeProvisioning) -> None:
        if not is_host_known(node_run.node, settings=ssh):
            presented[node_run.node.name] = fetch_host_key(node_run.node, settings=ssh, jumps=jumps)

    await for_each(node_runs, fetch)
    by_name = {node_run.node.name: node_run for node_run in node_runs}
    unlisted: list[PresentedHostKey] = []
    for name, host_key in presented.items():
        node_run = by_name[name]
        listed = find_expected(host_key, expected, node_run.node.address)
        if not listed:
            unlisted.append(host_key)
        elif host_key.fingerprint.rstrip("=") in listed:
            _pin(node_run, host_key, ssh)
        else:
            node_run.fail(CONTACT, _mismatch_error(host_key, listed))
    if not unlisted or accept or not confirm:
        return
    confirmed = await confirm(unlisted)
    for host_key in unlisted:
        if confirmed:
            _pin(by_name[host_key.node], host_key, ssh)
        else:
            text = f"{host_key.where}: the {host_key.kind} host key {host_key.fingerprint} was not confirmed"
            by_name[host_key.node].fail(CONTACT, HostKeyUnknown(text, fingerprint=host_key.fingerprint))


def _pin(node_run: NodeProvisioning, host_key: PresentedHostKey, ssh: SshSettings) -> None:
    try:
        pin_host_key(host_key, node_run.node, settings=ssh)
        node_run.fingerprint = host_key.fingerprint
    except SshError as error:
        node_run.fail(CONTACT, error)


def _mismatch_error(host_key: PresentedHostKey, listed: frozenset[str]) -> HostKeyUnknown:
    return HostKeyUnknown(
        f"ALARM: {host_key.where} presented the {host_key.kind} host key {host_key.fingerprint}, but the fingerprint file has {', '.join(sorted(listed))}",
        fingerprint=host_key.fingerprint,
        hint="check that this is the right machine and that the file lists this key type",
    )
