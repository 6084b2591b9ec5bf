"""Verify host keys against known_hosts, and "pin" new ones on request, which means adding them to that file.

The format is in sshd(8), "SSH_KNOWN_HOSTS FILE FORMAT". An "authority" is a key that signs host certificates, from a
line with `@cert-authority`. Two rules are stricter than in ssh:

- If a host has a known key, a key of another type is never treated as new.
- If an authority covers a host, an unknown key is never pinned.
"""

from __future__ import annotations

import base64
import binascii
import errno
import fcntl
import fnmatch
import hashlib
import hmac
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

import asyncssh
from asyncssh.public_key import (
    CERT_TYPE_HOST,
    SSHOpenSSHCertificate,
    decode_ssh_certificate,
    get_certificate_algs,
    get_default_public_key_algs,
    get_public_key_algs,
)

from ..errors import HostKeyChanged, HostKeyError, HostKeyUnknown
from ..model import clean
from . import patches
from .errors import HostKeyMissing

PORT = 22

_OPENSSH_SUFFIX = "@openssh.com"
_CERTIFICATE_SUFFIX = f"-cert-v01{_OPENSSH_SUFFIX}"
_SALT_BYTES = 20


def _with_certificate(name: str) -> str:
    """Return the certificate form of an algorithm: `ssh-ed25519-cert-v01@openssh.com` for `ssh-ed25519`."""
    return name.removesuffix(_OPENSSH_SUFFIX) + _CERTIFICATE_SUFFIX


def _without_certificate(name: str) -> str:
    """Return the plain form of an algorithm: `ssh-ed25519` for `ssh-ed25519-cert-v01@openssh.com`."""
    if not _is_certificate(name):
        return name
    plain = name.removesuffix(_CERTIFICATE_SUFFIX)
    if plain.startswith("sk-"):  # a hardware key, whose plain name is like `sk-ssh-ed25519@openssh.com`
        return plain + _OPENSSH_SUFFIX
    return plain


def _is_certificate(algorithm: str) -> bool:
    return algorithm.endswith(_CERTIFICATE_SUFFIX)


_PLAIN_ALGORITHMS = (
    "ssh-ed25519",
    "ecdsa-sha2-nistp256",
    "ecdsa-sha2-nistp384",
    "ecdsa-sha2-nistp521",
    "sk-ssh-ed25519@openssh.com",
    "sk-ecdsa-sha2-nistp256@openssh.com",
    "rsa-sha2-512",
    "rsa-sha2-256",
)
DEFAULT = (*map(_with_certificate, _PLAIN_ALGORITHMS), *_PLAIN_ALGORITHMS)
"""The default HostKeyAlgorithms of ssh, in its order, so that a server presents the same key to both programs."""

Marker = Literal["", "cert-authority", "revoked"]


@dataclass(slots=True)
class KnownHostEntry:
    """One line of a known_hosts file."""

    marker: Marker
    names: str
    """Host names or patterns, separated by commas, or one hashed name."""
    text: str
    """The key type, the key in base64, and a comment. It is decoded only when a host needs it."""
    file: Path
    line: int
    _key: asyncssh.SSHKey | None = None
    _is_invalid: bool = False

    @property
    def key(self) -> asyncssh.SSHKey | None:
        """The key, or None if it is invalid; ssh skips such lines too."""
        if self._key is None and not self._is_invalid:
            try:
                self._key = asyncssh.import_public_key(self.text)
            except asyncssh.KeyImportError, ValueError:
                self._is_invalid = True
        return self._key

    @property
    def place(self) -> str:
        return f"{self.file}:{self.line}"


@dataclass(slots=True)
class _HashedEntry:
    """A line whose host name is hidden, as HashKnownHosts writes it."""

    salt: bytes
    digest: bytes
    entry: KnownHostEntry


@dataclass(slots=True)
class KnownHosts:
    """An index of one file. Indexing 5,000 lines takes about 15 ms; keys are decoded on demand."""

    file: Path
    exact: dict[str, list[KnownHostEntry]] = field(default_factory=dict)
    """The lines that simply list hosts, by each host."""
    patterns: list[KnownHostEntry] = field(default_factory=list)
    """The lines with wildcards or `!`."""
    hashed: list[_HashedEntry] = field(default_factory=list)
    """The hashed lines that have not matched any name so far."""
    tested_names: set[str] = field(default_factory=set)
    """The names that were already compared with the hashed lines."""
    lacks_newline: bool = False
    """Whether the last line of the file has no newline at its end."""

    def add(self, entry: KnownHostEntry) -> None:
        """Put a line into the index that suits its names. A line with an invalid hash is dropped."""
        names = entry.names
        if names.startswith("|"):  # a hashed name: `|1|SALT|DIGEST`
            salt_and_digest = _parse_hashed_name(names)
            if salt_and_digest:
                self.hashed.append(_HashedEntry(*salt_and_digest, entry))
        elif "*" in names or "?" in names or "!" in names:
            self.patterns.append(entry)
        else:
            for name in set(names.split(",")):
                self.exact.setdefault(name, []).append(entry)

    def find(self, name: str) -> list[KnownHostEntry]:
        """Return the entries for a name in lower case, `host` or `[host]:port`, in the order of the file."""
        if self.hashed and name not in self.tested_names:
            self._index_hashed_lines(name)
        by_pattern = [entry for entry in self.patterns if _matches(entry.names, name)]
        entries = self.exact.get(name, []) + by_pattern
        return sorted(entries, key=lambda entry: entry.line)

    def _index_hashed_lines(self, name: str) -> None:
        """Move the hashed lines of this name to `exact`. A hashed line has only one name, so no other needs them."""
        self.tested_names.add(name)
        data = name.encode("utf-8", "surrogateescape")
        unmatched = []
        for hashed in self.hashed:
            if hmac.digest(hashed.salt, data, "sha1") == hashed.digest:
                self.exact.setdefault(name, []).append(hashed.entry)
            else:
                unmatched.append(hashed)
        self.hashed = unmatched


def parse(text: str, file: Path) -> KnownHosts:
    """Index the text of a known_hosts file, skipping invalid lines as ssh does."""
    known = KnownHosts(file, lacks_newline=bool(text) and not text.endswith("\n"))
    for number, line in enumerate(text.split("\n"), 1):
        entry = _parse_line(line.strip(), file, number)
        if entry:
            known.add(entry)
    return known


def _parse_line(line: str, file: Path, number: int) -> KnownHostEntry | None:
    """Parse `[@MARKER] NAMES KEY`. Returns None for an empty line, a comment, or an unknown marker."""
    if not line or line[0] == "#":
        return None

    marker: Marker = ""
    if line[0] == "@":
        # The marker ends at the first space or tab.
        first_word, _, rest = line.replace("\t", " ", 1).partition(" ")
        line = rest.strip()
        if first_word == "@cert-authority":
            marker = "cert-authority"
        elif first_word == "@revoked":
            marker = "revoked"
        else:
            return None

    # The names end at the first space or tab.
    names, _, key = line.partition(" ")
    if "\t" in names:
        names, _, key = line.partition("\t")
    if not names.startswith("|"):  # a hashed name is base64, whose case matters
        names = names.lower()
    return KnownHostEntry(marker, names, key.strip(), file, number)


def _parse_hashed_name(name: str) -> tuple[bytes, bytes] | None:
    """Return the salt and the digest of `|1|SALT|DIGEST`, or None if it is invalid."""
    parts = name.split("|")
    if len(parts) != 4:
        return None
    _, version, salt, digest = parts
    if version != "1":
        return None
    try:
        return base64.b64decode(salt, validate=True), base64.b64decode(digest, validate=True)
    except binascii.Error, ValueError:
        return None


def _matches(patterns: str, name: str) -> bool:
    """Whether any of the comma-separated patterns matches, and no `!` pattern does (ssh_config(5), PATTERNS)."""
    is_match = False
    for pattern in patterns.split(","):
        # Only * and ? are special in these patterns, so escape the `[` of `[host]:port` for fnmatch.
        wildcard = pattern.removeprefix("!").replace("[", "[[]")
        if fnmatch.fnmatchcase(name, wildcard):
            if pattern.startswith("!"):
                return False
            is_match = True
    return is_match


_cache: dict[Path, tuple[tuple[int, int, int], KnownHosts]] = {}
"""For each file, its modification time, size and inode when it was read, and its index."""


def read(file: Path) -> KnownHosts | None:
    """Return the index of a file, which is cached until the file changes.

    Returns None if the file is missing. Raises HostKeyUnknown if it cannot be read.
    """
    try:
        info = file.stat()
        stamp = (info.st_mtime_ns, info.st_size, info.st_ino)
        if file in _cache:
            cached_stamp, known = _cache[file]
            if cached_stamp == stamp:
                return known
        known = parse(file.read_bytes().decode("utf-8", "surrogateescape"), file)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise HostKeyUnknown(f"{file}: cannot be read: {error.strerror}") from None
    _cache[file] = (stamp, known)
    return known


def known_hosts_name(host: str, port: int) -> str:
    """The name used in known_hosts: `host`, or `[host]:port` for ports other than 22."""
    return host.lower() if port == PORT else f"[{host.lower()}]:{port}"


def hash_name(name: str, salt: bytes | None = None) -> str:
    """Return `name` as HashKnownHosts writes it: `|1|SALT|DIGEST`."""
    salt = salt or os.urandom(_SALT_BYTES)
    digest = hmac.digest(salt, name.encode(), hashlib.sha1)
    salt_text = base64.b64encode(salt).decode()
    digest_text = base64.b64encode(digest).decode()
    return f"|1|{salt_text}|{digest_text}"


@dataclass(frozen=True, slots=True)
class NewHostKey:
    """The key of a host that has none in known_hosts, as the host has presented it."""

    host: str
    kind: str
    fingerprint: str
    text: bytes
    file: Path
    hash_names: bool

    def trust(self) -> None:
        """Add the key to known_hosts. Blocks. Raises HostKeyError, also if the host has got another key meanwhile."""
        try:
            pin(self.file, self.host, asyncssh.import_public_key(self.text), hash_names=self.hash_names)
        except OSError as error:
            raise HostKeyUnknown(f"cannot add the host key of {self.host} to {self.file}: {error.strerror}") from None


class HostKeyVerifier:
    """Verifies the host key for one login, against the known_hosts `files`.

    `pins` is the file for new keys, and `accept_new` adds them there without asking. `always_strict` says that
    ssh_config forbids this, so errors do not suggest it. `hash_names` is HashKnownHosts.
    """

    def __init__(
        self,
        host: str,
        port: int,
        files: Sequence[Path],
        *,
        pins: Path | None = None,
        accept_new: bool = False,
        always_strict: bool = False,
        hash_names: bool = False,
    ) -> None:
        self.name = known_hosts_name(host, port)
        self.pinned = ""
        """The fingerprint that was pinned in this login, or ''."""
        self.error: HostKeyError | None = None
        """Why the key was refused."""
        self.proposed: list[str] = []
        """The algorithms proposed to the server, if known."""
        self._host = host.lower()
        self._pins = None if pins == Path(os.devnull) else pins
        self._accept_new = accept_new
        self._hash_names = hash_names
        self._always_strict = always_strict
        self._certified: asyncssh.SSHKey | None = None
        """The key of a valid host certificate."""
        self._signer: asyncssh.SSHKey | None = None
        """The key that has signed the presented host certificate."""
        self._certificate_error: HostKeyError | None = None
        """Why the presented host certificate is invalid."""

        own_entries = _find_entries(files, self.name)
        portless_entries = _find_entries(files, host.lower()) if port != PORT else []
        all_entries = own_entries + portless_entries
        self.revoked = [entry for entry in all_entries if entry.marker == "revoked"]
        self._authorities = _select_valid(all_entries, marker="cert-authority")
        self._keys = _select_valid(own_entries, marker="")
        """The known keys of this host and port."""
        self._portless = [] if self._keys else _select_valid(portless_entries, marker="")
        """The known keys of this host without a port.

        As in ssh, they apply only if the port has no key of its own, and a mismatch is not a changed key.
        """

    def algorithms(self, allowed: Sequence[str] | None = None) -> list[str]:
        """Return the host key algorithms to propose. Those of known keys come first, so the server presents one.

        `allowed` is HostKeyAlgorithms from `ssh -G`. None means the defaults, with SHA-1 as a last resort. The result
        is also stored in `proposed`. Raises HostKeyError if none is supported.
        """
        usable = self._select_usable(_list_default_algorithms() if allowed is None else allowed)

        known: set[str] = set()
        for entry in self._keys + self._portless:
            known.update(_list_signature_algorithms(entry))

        # This follows order_hostkeyalgs in OpenSSH's sshconnect2.c. But ssh does not reorder a list from ssh_config,
        # and so may ask about a host that it already knows. We reorder that list too.
        preferred = []
        others = []
        for name in usable:
            may_be_certified = bool(self._authorities) and _is_certificate(name)
            if may_be_certified or _without_certificate(name) in known:
                preferred.append(name)
            else:
                others.append(name)
        self.proposed = preferred + others
        return self.proposed

    def _select_usable(self, allowed: Sequence[str]) -> list[str]:
        """Return the algorithms that asyncssh can use, without duplicates. Raises HostKeyError if none is left."""
        supported = {name.decode() for name in [*get_certificate_algs(), *get_public_key_algs()]}
        usable = [name for name in dict.fromkeys(allowed) if name in supported]
        # Only our patch lets asyncssh fall back to the plain key in a certificate. Without the patch, and without an
        # authority, it would reject every certificate.
        is_patched = patches.APPLY
        if not is_patched and not self._authorities:
            usable = [name for name in usable if not _is_certificate(name)]
        if not usable:
            names = clean(", ".join(allowed), 200)
            raise HostKeyError(
                f"{self.name}: HostKeyAlgorithms has no algorithm that gridtui supports: {names}",
                hint="add ssh-ed25519 or rsa-sha2-512 to HostKeyAlgorithms in ssh_config",
            )
        return usable

    def list_certificate_keys(self) -> tuple[list[asyncssh.SSHKey], list[asyncssh.SSHKey]]:
        """Return the authorities and the revoked keys, for when asyncssh checks certificates itself."""
        authorities = [entry.key for entry in self._authorities if entry.key]
        revoked = [entry.key for entry in self.revoked if entry.key]
        return authorities, revoked

    def unwrap_certificate(self, sent: bytes) -> bytes:
        """If the server has sent a host certificate, check it and return its plain key. Else return what it has sent.

        The outcome is kept for `verify_key`. As in ssh, known_hosts may still accept the key of an invalid certificate.
        """
        try:
            cert = decode_ssh_certificate(sent)
        except asyncssh.KeyImportError:
            return sent
        if not isinstance(cert, SSHOpenSSHCertificate):
            return sent

        self._certificate_error = self._check_certificate(cert)
        self._signer = cert.signing_key
        self._certified = None if self._certificate_error else cert.key
        return cert.key.public_data

    def verify_key(self, presented: asyncssh.SSHKey) -> bool:
        """Return whether a host key is trusted, pinning it if configured. On False, `error` has the reason."""
        fingerprint = presented.get_fingerprint()
        self.error = self._check_revocation(presented)
        if self.error:
            return False
        if presented == self._certified:
            return True
        if any(entry.key == presented for entry in self._keys + self._portless):
            return True

        if self._keys:
            self.error = self._mismatch_error(presented, fingerprint)
        elif self._authorities:
            self.error = self._certificate_error or self._uncertified_error(presented, fingerprint)
        elif self._accept_new and self._pins is not None:
            return self._pin(presented, fingerprint)
        else:
            self.error = self._missing_error(presented, fingerprint)
        return False

    def rejection_error(self, reason: str) -> HostKeyError:
        """Return the recorded rejection, or a general error with the given reason."""
        return self.error or HostKeyError(f"invalid host key for {self.name}: {clean(reason, 200)}")

    def _check_certificate(self, cert: SSHOpenSSHCertificate) -> HostKeyError | None:
        """Return why a host certificate is invalid, or None if it is valid (OpenSSH's sshconnect.c, check_host_key)."""
        fingerprint = cert.signing_key.get_fingerprint()
        if not any(entry.key == cert.signing_key for entry in self._authorities):
            places = ", ".join(entry.place for entry in self._authorities)
            return HostKeyChanged(
                f"ALARM: {self.name} presents a host certificate signed by {fingerprint}, "
                f"which is not the known authority ({places})",
                fingerprint=fingerprint,
            )

        # The "principals" are the host names that a certificate is for. As in OpenSSH 9, a certificate without any is
        # for every host. asyncssh would reject it.
        cert.principals = cert.principals or [self._host]
        reason = ""
        try:
            cert.validate(CERT_TYPE_HOST, principal=None)  # the host name is checked below, for a clearer message
        except ValueError as error:
            reason = str(error)
        if self._host not in cert.principals:
            reason = "it is for " + ", ".join(cert.principals)

        if not reason:
            return None
        return HostKeyError(
            f"invalid host certificate for {self.name}: {clean(reason, 200)}",
            fingerprint=fingerprint,
            hint="sign its host key again; `ssh-keygen -L` shows a certificate",
        )

    def _check_revocation(self, presented: asyncssh.SSHKey) -> HostKeyChanged | None:
        """Return an error if the key, or the key that has signed its certificate, is revoked."""
        for entry in self.revoked:
            if entry.key and entry.key in (presented, self._signer):
                fingerprint = entry.key.get_fingerprint()
                return HostKeyChanged(
                    f"ALARM: {self.name} presents a host key that was REVOKED ({entry.place}) {fingerprint}",
                    fingerprint=fingerprint,
                    hint="do not log in: an attacker may hold this key",
                )
        return None

    def _uncertified_error(self, presented: asyncssh.SSHKey, fingerprint: str) -> HostKeyUnknown:
        """Return the error for a plain key from a host that an authority covers."""
        return HostKeyUnknown(
            f"{self.name} presents a plain {_key_type(presented)} host key {fingerprint}, "
            f"but a certificate is expected ({self._authorities[0].place})",
            fingerprint=fingerprint,
            hint="sign its host key, or verify the key and add it to known_hosts",
        )

    def _missing_error(self, presented: asyncssh.SSHKey, fingerprint: str) -> HostKeyMissing:
        """Return the error for a host that has no key in known_hosts.

        If the user may add the key, and no other key of the host is known, the error's `new_key` can add it.
        """
        key_type = _key_type(presented)
        can_accept = self._pins is not None and not self._always_strict
        hint = self._explain_adding(presented)
        if can_accept:
            hint += ", or set ssh.host_keys to accept-new"

        error = HostKeyMissing(
            f"the {key_type} host key {fingerprint} of {self.name} is not in known_hosts",
            fingerprint=fingerprint,
            hint=hint,
        )
        error.can_accept = can_accept
        if self._portless:  # the key that is known for port 22 may have been accepted for this port until now
            error.message += f", and differs from that of port 22 ({self._portless[0].place})"
        elif self._pins and can_accept:
            text = presented.export_public_key("openssh")
            error.new_key = NewHostKey(self.name, key_type, fingerprint, text, self._pins, self._hash_names)
        return error

    def _mismatch_error(self, presented: asyncssh.SSHKey, fingerprint: str) -> HostKeyError:
        """Return the error for a key that differs from the host's known keys.

        If a known key has the same type, the key has changed, and the hint's command replaces the known keys. If the
        type is new, the command only adds the key. That is an alarm too, unless our own HostKeyAlgorithms has kept the
        server from presenting a known key.
        """
        received = _key_type(presented)
        same_type = [entry for entry in self._keys if entry.key and entry.key.algorithm == presented.algorithm]
        if same_type:
            expected = self._describe_known_key(same_type[0])
            how_to_trust = self._explain_adding(presented, replace=True)
            return HostKeyChanged(
                f"ALARM: the host key of {self.name} has CHANGED: "
                f"received {received} {fingerprint}, expected {expected}",
                fingerprint=fingerprint,
                hint="find out why first: a reinstalled node, or a man-in-the-middle attack; "
                f"to trust the key, {how_to_trust}",
            )

        expected = self._describe_known_key(self._keys[0])
        how_to_trust = self._explain_adding(presented)
        if self._are_known_keys_excluded():
            algorithm = _list_signature_algorithms(self._keys[0])[0]
            return HostKeyMissing(
                f"the {received} host key {fingerprint} of {self.name} is not in known_hosts; "
                f"the known key is {expected}, which HostKeyAlgorithms excludes",
                fingerprint=fingerprint,
                hint=f"add {algorithm} to HostKeyAlgorithms in ssh_config, or {how_to_trust}",
            )
        return HostKeyChanged(
            f"ALARM: {self.name} presents an unknown {received} host key {fingerprint}; expected {expected}",
            fingerprint=fingerprint,
            hint="find out why first: a new key type, a reinstalled node, or a man-in-the-middle attack; "
            f"to trust the key, {how_to_trust}",
        )

    def _describe_known_key(self, entry: KnownHostEntry) -> str:
        """Describe one of the known keys, as in `ED25519 SHA256:… (known_hosts:3 and 2 more)`."""
        assert entry.key is not None
        other_keys = len(self._keys) - 1
        place = f"{entry.place} and {other_keys} more" if other_keys else entry.place
        return f"{_key_type(entry.key)} {entry.key.get_fingerprint()} ({place})"

    def _are_known_keys_excluded(self) -> bool:
        """Whether we have proposed no algorithm of any known key, so that the server could not present one."""
        proposed = {_without_certificate(name) for name in self.proposed}
        if not proposed:  # we do not know what was proposed
            return False
        return all(proposed.isdisjoint(_list_signature_algorithms(entry)) for entry in self._keys)

    def _explain_adding(self, presented: asyncssh.SSHKey, replace: bool = False) -> str:
        """Return the hint that says how to verify a key and add it. With `replace`, it first removes the known keys.

        The hint does not use ssh-keyscan, which knows no jump hosts or aliases, and may get another key.
        """
        if self._pins is None:
            return "name a file for host keys with ssh.known_hosts in the settings: UserKnownHostsFile stores none"

        commands = self._list_removals() if replace else []
        commands += self._list_additions(presented, self._pins)
        script = "; ".join(commands)

        key_type = _key_type(presented).lower()
        show_key = f"ssh-keygen -lf /etc/ssh/ssh_host_{key_type}_key.pub"
        fingerprint = presented.get_fingerprint()
        # If several nodes have this error, `gridtui check` prints one message for all. Of each node's hint, it prints
        # only the parts between backticks. So the fingerprint must be between backticks too.
        return f"compare `{fingerprint}` with `{show_key}` on the node's console, then run `{script}`"

    def _list_additions(self, presented: asyncssh.SSHKey, file: Path) -> list[str]:
        """Return the shell commands that append a key to a known_hosts file."""
        commands = []
        quoted_file = shlex.quote(str(file))
        known = read(file)
        if known is None:  # the file is missing, and so may be its directory
            commands.append(shlex.join(["mkdir", "-p", "-m", "700", str(file.parent)]))
        elif known.lacks_newline:
            commands.append(f"echo >> {quoted_file}")

        name = self.name
        if self._hash_names:
            # Derive the salt from the key. With a random one, the hint would differ each time, and look like news.
            salt = hashlib.sha256(presented.public_data).digest()[:_SALT_BYTES]
            name = hash_name(name, salt)
        quoted_line = shlex.quote(_format_line(name, presented))
        commands.append(f"echo {quoted_line} >> {quoted_file}")
        return commands

    def _list_removals(self) -> list[str]:
        """Return the commands that remove the known keys, except from files where a pattern also covers other hosts."""
        with_patterns = {entry.file for entry in self._keys if re.search(r"[*?]", entry.names)}
        # Resolve links, because ssh-keygen replaces the file, which would break a link.
        files = [entry.file.resolve() for entry in self._keys if entry.file not in with_patterns]

        commands = []
        for file in dict.fromkeys(files):
            argv = ["ssh-keygen", "-f", str(file), "-R", self.name]
            if not os.access(file.parent, os.W_OK):
                argv.insert(0, "sudo")
            commands.append(shlex.join(argv))
        return commands

    def _pin(self, presented: asyncssh.SSHKey, fingerprint: str) -> bool:
        """Add a new key to known_hosts, and return whether it is trusted now. On False, `error` has the reason."""
        assert self._pins is not None
        try:
            added = pin(self._pins, self.name, presented, hash_names=self._hash_names)
        except OSError as error:
            self.error = HostKeyUnknown(
                f"the new host key {fingerprint} of {self.name} cannot be pinned in {self._pins}: {error.strerror}",
                fingerprint=fingerprint,
            )
            return False
        except HostKeyError as error:
            self.error = error
            return False
        if added:
            self.pinned = fingerprint
        return True


def _find_entries(files: Iterable[Path], name: str) -> list[KnownHostEntry]:
    entries = []
    for file in files:
        known = read(file)
        if known:
            entries += known.find(name)
    return entries


def _select_valid(entries: list[KnownHostEntry], marker: Marker) -> list[KnownHostEntry]:
    """Return the entries that have this marker and a key that can be decoded."""
    return [entry for entry in entries if entry.marker == marker and entry.key]


def _list_default_algorithms() -> list[str]:
    """Return ssh's default host key algorithms, then the others of asyncssh, and last RSA with SHA-1."""
    others = [name.decode() for name in get_default_public_key_algs() if name != b"ssh-rsa"]
    return [*DEFAULT, *others, _with_certificate("ssh-rsa"), "ssh-rsa"]


def _key_type(key: asyncssh.SSHKey) -> str:
    """Return the key type as ssh prints it: `ED25519`, `RSA`, `ECDSA`, `DSA`."""
    algorithm = clean(key.algorithm, 60)  # such as `ssh-ed25519` or `ecdsa-sha2-nistp256`
    first_word = re.split("[-@]", algorithm.removeprefix("ssh-"))[0]
    return first_word.upper().replace("DSS", "DSA")


def _format_line(name: str, key: asyncssh.SSHKey) -> str:
    """Return the line for known_hosts, without the key's comment and without a newline."""
    algorithm, base64_key, *_comment = key.export_public_key("openssh").decode().split()
    return f"{name} {algorithm} {base64_key}"


def _list_signature_algorithms(entry: KnownHostEntry) -> list[str]:
    return [name.decode() for name in entry.key.sig_algorithms] if entry.key else []


def pin(file: Path, name: str, key: asyncssh.SSHKey, *, hash_names: bool = False) -> bool:
    """Append the key of a new host to a known_hosts file. Returns False if another process has already added it.

    A single write(2) with O_APPEND under flock(2) is safe against concurrent gridtui and ssh processes. Raises
    HostKeyChanged if a different key was pinned meanwhile, and OSError on write errors.
    """
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with _open_locked(file) as handle:
        # The stream closes its descriptor. Give it a copy, so that `handle` stays open and locked.
        with open(os.dup(handle), "rb") as stream:
            stream.seek(0)
            content = stream.read()

        known = parse(content.decode("utf-8", "surrogateescape"), file)
        entries = [entry for entry in known.find(name) if not entry.marker]
        if any(entry.key == key for entry in entries):
            return False
        if any(entry.key for entry in entries):  # a valid key, but not ours
            raise HostKeyChanged(
                f"ALARM: another host key of {name} was pinned meanwhile ({entries[0].place})",
                fingerprint=key.get_fingerprint(),
            )

        line = _format_line(hash_name(name) if hash_names else name, key) + "\n"
        if known.lacks_newline:
            line = "\n" + line
        _append(handle, line.encode(), old_size=len(content))
        return True


@contextmanager
def _open_locked(file: Path) -> Iterator[int]:
    """Open or create a file for reading and appending, wait for its lock, and yield its descriptor."""
    while True:
        handle = os.open(file, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)
            # While we waited, `ssh-keygen -R` may have renamed a new file over it. Then open that one.
            if _is_same_file(handle, file):
                yield handle
                return
        finally:
            os.close(handle)


def _is_same_file(handle: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(handle), path.stat())
    except FileNotFoundError:
        return False


def _append(handle: int, data: bytes, old_size: int) -> None:
    """Append all of `data` with one write to a file of `old_size` bytes, and flush it. Raises OSError."""
    written = os.write(handle, data)
    if written != len(data):
        # The disk is full. Remove the partial line, unless another process has appended after it.
        if os.fstat(handle).st_size == old_size + written:
            os.ftruncate(handle, old_size)
        raise OSError(errno.ENOSPC, "no space left")
    os.fsync(handle)
