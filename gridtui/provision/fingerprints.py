"""Verifies unknown host keys against a fingerprint file or by asking the user. A changed key is always refused.

A verified key is "pinned": it is added to known_hosts.

Each line of the file starts with a node's name, address or `[host]:port`. It continues with `SHA256:...` fingerprints,
or with a key as in a .pub file or known_hosts. Other words are ignored, and a node may have several lines.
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
from .progress import NodeProvisioning

_FINGERPRINT = re.compile(r"SHA256:[A-Za-z0-9+/]{43}=?")
_KEY_TYPE = re.compile(r"(ssh|ecdsa|sk)-[A-Za-z0-9@.-]+")
"""The word before a key's data, such as `ssh-ed25519`."""

Fingerprints = Mapping[str, frozenset[str]]
"""Expected fingerprints by lower-case name or address."""


def load(path: Path) -> Fingerprints:
    """Read a fingerprint file. Raises UsageError with file, line and column."""
    try:
        text = inputs.read_file(path.expanduser()).decode()
    except (OSError, UnicodeDecodeError) as error:
        reason = getattr(error, "strerror", "") or "invalid UTF-8"
        raise UsageError(f"cannot read {path}: {reason}") from None
    return parse(text, str(path))


def parse(text: str, source: str) -> Fingerprints:
    """Parse a fingerprint file, whose name in errors is `source`. Raises UsageError."""
    by_name: dict[str, set[str]] = {}
    for number, line in enumerate(text.splitlines(), 1):
        words = line.split()
        if not words or words[0].startswith("#"):
            continue
        fingerprints = _parse_line(line, f"{source}:{number}")
        for name in words[0].lower().split(","):
            by_name.setdefault(name, set()).update(fingerprints)
    return {name: frozenset(fingerprints) for name, fingerprints in by_name.items()}


def _parse_line(line: str, where: str) -> set[str]:
    """Return the fingerprints in a line, and those of its keys. `where` is `FILE:LINE`. Raises UsageError if none."""
    words = line.split()
    fingerprints = {word.rstrip("=") for word in words[1:] if _FINGERPRINT.fullmatch(word)}
    for key_type, key_data in itertools.pairwise(words):
        if _KEY_TYPE.fullmatch(key_type):
            column = line.index(key_data) + 1
            fingerprints.add(_fingerprint_of(key_data, f"{where}:{column}"))

    if not fingerprints:
        names = words[0]
        column = line.index(names) + len(names) + 1
        shown_names = clean(names, 80)
        raise UsageError(f"{where}:{column}: expected a fingerprint (SHA256:...) or a key after {shown_names!r}")
    return fingerprints


def find_expected(presented: PresentedHostKey, expected: Fingerprints, address: str) -> frozenset[str]:
    """Return the fingerprints that the file lists for the node that has presented this key.

    The file may use the node's name in the inventory, its name in known_hosts, or its `address`.
    """
    listed: set[str] = set()
    for name in (presented.node, presented.name, address):
        listed.update(expected.get(name.lower(), ()))
    return frozenset(listed)


def _fingerprint_of(key_data: str, where: str) -> str:
    """Return the fingerprint of a key in base64, as ssh-keygen shows it. Raises UsageError, prefixed with `where`."""
    try:
        key = base64.b64decode(key_data, validate=True)
    except binascii.Error, ValueError:
        raise UsageError(f"{where}: invalid key: not base64") from None
    digest = hashlib.sha256(key).digest()
    return "SHA256:" + base64.b64encode(digest).decode().rstrip("=")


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

    `node_runs` hold the state of each node. `expected` comes from the fingerprint file. `confirm` asks the user once,
    about all keys that the file does not list; None means that nobody is asked.

    A key that the file does not list and that the user is not asked about is left to the login, which applies
    `ssh.host_keys`.
    """
    if ssh.host_keys == "accept-new":
        confirm = None  # the login pins new keys without a question
    if not expected and not confirm:
        return

    unknown_keys = await _fetch_unknown_keys(node_runs, ssh, jumps, for_each)
    by_name = {node_run.node.name: node_run for node_run in node_runs}
    unlisted: list[PresentedHostKey] = []
    for name, host_key in unknown_keys.items():
        node_run = by_name[name]
        listed = find_expected(host_key, expected, node_run.node.address)
        if not listed:
            unlisted.append(host_key)
        elif host_key.fingerprint.rstrip("=") in listed:
            _pin(node_run, host_key, ssh)
        else:
            node_run.fail(step=CONTACT, error=_mismatch_error(host_key, listed))
    if not unlisted or not confirm:
        return

    is_confirmed = await confirm(unlisted)
    for host_key in unlisted:
        node_run = by_name[host_key.node]
        if is_confirmed:
            _pin(node_run, host_key, ssh)
        else:
            text = f"{host_key.where}: the {host_key.kind} host key {host_key.fingerprint} was not confirmed"
            node_run.fail(CONTACT, HostKeyUnknown(text, fingerprint=host_key.fingerprint))


async def _fetch_unknown_keys(
    node_runs: Sequence[NodeProvisioning], ssh: SshSettings, jumps: JumpHosts, for_each: ForEachNode
) -> dict[str, PresentedHostKey]:
    """Fetch the host key of each node that is not in known_hosts. Return the keys by the node's name."""
    host_keys: dict[str, PresentedHostKey] = {}

    def fetch(node_run: NodeProvisioning) -> None:
        if not is_host_known(node_run.node, settings=ssh):
            host_keys[node_run.node.name] = fetch_host_key(node_run.node, settings=ssh, jumps=jumps)

    await for_each(node_runs, fetch)
    return host_keys


def _pin(node_run: NodeProvisioning, host_key: PresentedHostKey, ssh: SshSettings) -> None:
    """Add a node's host key to known_hosts. The node fails if that is not possible."""
    try:
        pin_host_key(host_key, node_run.node, settings=ssh)
        node_run.fingerprint = host_key.fingerprint  # the node's outcome reports the new key
    except SshError as error:
        node_run.fail(step=CONTACT, error=error)


def _mismatch_error(host_key: PresentedHostKey, listed: frozenset[str]) -> HostKeyUnknown:
    expected = ", ".join(sorted(listed))
    return HostKeyUnknown(
        f"ALARM: {host_key.where} presented the {host_key.kind} host key {host_key.fingerprint}, "
        f"but the fingerprint file has {expected}",
        fingerprint=host_key.fingerprint,
        hint="check that this is the right machine and that the file lists this key type",
    )
