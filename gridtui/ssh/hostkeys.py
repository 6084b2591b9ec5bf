"""Verify host keys against known_hosts, and pin new ones on request.

Format: sshd(8), "SSH_KNOWN_HOSTS FILE FORMAT". Two rules are stricter than in ssh: a key of another type is never treated as new if the
host has a known key, and an unknown key is never pinned if a certificate authority covers the host.
"""

from __future__ import annotations

import base64
import binascii
import fcntl
import fnmatch
import hashlib
import hmac
import os
import re
import shlex
from collections.abc import Iterable, Sequence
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
_CERTIFICATE = f"-cert-v01{_OPENSSH_SUFFIX}"


def _with_certificate(name: str) -> str:
    """`ssh-ed25519-cert-v01@openssh.com` for `ssh-ed25519`."""
    return name.removesuffix(_OPENSSH_SUFFIX) + _CERTIFICATE


def _plain(name: str) -> str:
    """`ssh-ed25519` for `ssh-ed25519-cert-v01@openssh.com`; other names as they are."""
    plain = name.removesuffix(_CERTIFICATE)
    return plain + _OPENSSH_SUFFIX if plain != name and plain.startswith("sk-") else plain


_KINDS = (
    "ssh-ed25519",
    "ecdsa-sha2-nistp256",
    "ecdsa-sha2-nistp384",
    "ecdsa-sha2-nistp521",
    "sk-ssh-ed25519@openssh.com",
    "sk-ecdsa-sha2-nistp256@openssh.com",
    "rsa-sha2-512",
    "rsa-sha2-256",
)
DEFAULT = (*map(_with_certificate, _KINDS), *_KINDS)
"""The default HostKeyAlgorithms of ssh, in its order, so that a server presents the same key to both programs."""

Marker = Literal["", "cert-authority", "revoked"]


@dataclass(slots=True)
class KnownHostEntry:
    """One line of a known_hosts file."""

    marker: Marker
    names: str
    text: str
    """Key type, base64 key, comment: decoded only when a host needs it."""
    file: Path
    line: int
    _key: asyncssh.SSHKey | None = None
    _bad: bool = False

    @property
    def key(self) -> asyncssh.SSHKey | None:
        """The key, or None if it is invalid; ssh skips such lines too."""
        if self._key is None and not self._bad:
            try:
                self._key = asyncssh.import_public_key(self.text)
            except (asyncssh.KeyImportError, ValueError):
                self._bad = True
        return self._key

    @property
    def place(self) -> str:
        return f"{self.file}:{self.line}"


@dataclass(slots=True)
class _HashedEntry:
    salt: bytes
    digest: bytes
    entry: KnownHostEntry


@dataclass(slots=True)
class KnownHosts:
    """An index of one file. Indexing 5,000 lines takes about 15 ms; keys are decoded on demand."""

    file: Path
    exact: dict[str, list[KnownHostEntry]] = field(default_factory=dict)
    patterns: list[KnownHostEntry] = field(default_factory=list)
    hashed: list[_HashedEntry] = field(default_factory=list)
    asked: set[str] = field(default_factory=set)
    lacks_newline: bool = False

    def find(self, name: str) -> list[KnownHostEntry]:
        """Entries for `host` or `[host]:port`, in lower case."""
        if self.hashed and name not in self.asked:
            # A hashed line has only one name, so a match can move to the exact index.
            self.asked.add(name)
            data = name.encode("utf-8", "surrogateescape")
            rest = []
            for item in self.hashed:
                if hmac.digest(item.salt, data, "sha1") == item.digest:
                    self.exact.setdefault(name, []).append(item.entry)
                else:
                    rest.append(item)
            self.hashed = rest
        entries = [*self.exact.get(name, ()), *(entry for entry in self.patterns if _matches(entry.names, name))]
        return sorted(entries, key=lambda entry: entry.line)


def parse(text: str, file: Path) -> KnownHosts:
    """Index the text of a known_hosts file, skipping invalid lines as ssh does."""
    known = KnownHosts(file, lacks_newline=text[-1:] not in ("", "\n"))
    for number, raw in enumerate(text.split("\n"), 1):
        line = raw.strip()
        if not line or line[0] == "#":
            continue
        marker: Marker = ""
        if line[0] == "@":
            word, _, line = line.replace("\t", " ", 1).partition(" ")
            if word == "@cert-authority":
                marker = "cert-authority"
            elif word == "@revoked":
                marker = "revoked"
            else:
                continue
        names, _, key = line.strip().partition(" ")
        if "\t" in names:
            names, _, key = line.strip().partition("\t")
        entry = KnownHostEntry(marker, names.lower() if names[:1] != "|" else names, key.strip(), file, number)
        if names[:1] == "|":
            parts = _hash_parts(names)
            if parts:
                known.hashed.append(_HashedEntry(*parts, entry))
        elif any(char in names for char in "*?!"):
            known.patterns.append(entry)
        else:
            for name in set(entry.names.split(",")):
                known.exact.setdefault(name, []).append(entry)
    return known


def _hash_parts(names: str) -> tuple[bytes, bytes] | None:
    parts = names.split("|")
    if len(parts) != 4 or parts[1] != "1":
        return None
    try:
        return base64.b64decode(parts[2], validate=True), base64.b64decode(parts[3], validate=True)
    except (binascii.Error, ValueError):
        return None


def _matches(names: str, name: str) -> bool:
    """A comma-separated pattern list: any match, unless a `!` pattern matches (ssh_config(5), PATTERNS)."""
    is_match = False
    for pattern in names.split(","):
        negated = pattern[:1] == "!"
        # only * and ? are special there: [ must not open a character class
        if fnmatch.fnmatchcase(name, pattern[negated:].replace("[", "[[]")):
            if negated:
                return False
            is_match = True
    return is_match


_cache: dict[Path, tuple[tuple[int, int, int], KnownHosts]] = {}


def read(file: Path) -> KnownHosts | None:
    """Return the index of a file, cached until the file changes; None if it is missing. Raises HostKeyUnknown if it is unreadable."""
    try:
        seen = file.stat()
        stamp = (seen.st_mtime_ns, seen.st_size, seen.st_ino)
        cached = _cache.get(file)
        if cached and cached[0] == stamp:
            return cached[1]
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
    """`name` as HashKnownHosts writes it."""
    salt = salt or os.urandom(20)
    digest = hmac.digest(salt, name.encode(), hashlib.sha1)
    return f"|1|{base64.b64encode(salt).decode()}|{base64.b64encode(digest).decode()}"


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
        """Blocks. Raises HostKeyError, also if the host has got another key meanwhile."""
        try:
            pin(self.file, self.host, asyncssh.import_public_key(self.text), hash_names=self.hash_names)
        except OSError as error:
            raise HostKeyUnknown(f"cannot add the host key of {self.host} to {self.file}: {error.strerror}") from None


class HostKeyVerifier:
    """Verifies the host key for one login."""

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
        self._certificate_error: HostKeyError | None = None
        """Why the presented host certificate is invalid."""
        own = _find(files, self.name)
        # As in ssh, an entry without a port applies only if the port has no entry, and a mismatch is not a changed key.
        portless = _find(files, host.lower()) if port != PORT else []
        self.revoked = [entry for entry in [*own, *portless] if entry.marker == "revoked"]
        self._keys = [entry for entry in own if not entry.marker and entry.key]
        self._portless = [entry for entry in portless if not entry.marker and entry.key] if not self._keys else []
        self._authorities = [entry for entry in [*own, *portless] if entry.marker == "cert-authority" and entry.key]

    def algorithms(self, allowed: Sequence[str] | None = None) -> list[str]:
        """Order the host key algorithms with those of known keys first, so that the server presents a known key.

        `allowed` is HostKeyAlgorithms from `ssh -G`. If None, SHA-1 is accepted as a last resort. Raises HostKeyError if none is supported.
        """
        supported = {name.decode() for name in [*get_certificate_algs(), *get_public_key_algs()]}
        if allowed is None:
            others = [name.decode() for name in get_default_public_key_algs() if name != b"ssh-rsa"]
            allowed = [*DEFAULT, *others, _with_certificate("ssh-rsa"), "ssh-rsa"]
        usable = [name for name in dict.fromkeys(allowed) if name in supported]
        if not patches.APPLY and not self._authorities:  # asyncssh would reject every certificate
            usable = [name for name in usable if _plain(name) == name]
        if not usable:
            raise HostKeyError(
                f"{self.name}: HostKeyAlgorithms has no algorithm that gridtui supports: {clean(', '.join(allowed), 200)}",
                hint="add ssh-ed25519 or rsa-sha2-512 to HostKeyAlgorithms in ssh_config",
            )
        known = {name for entry in [*self._keys, *self._portless] for name in _signature_algorithms(entry)}
        # sshconnect2.c, order_hostkeyalgs. ssh does not reorder an explicit list, and may then prompt for a known host.
        first = [name for name in usable if _plain(name) in known or (self._authorities and _plain(name) != name)]
        self.proposed = [*first, *(name for name in usable if name not in first)]
        return self.proposed

    def list_certificate_keys(self) -> tuple[list[asyncssh.SSHKey], list[asyncssh.SSHKey]]:
        """Return the authorities and the revoked keys, for when asyncssh checks certificates itself."""
        return [entry.key for entry in self._authorities if entry.key], [
            entry.key for entry in self.revoked if entry.key
        ]

    def unwrap_certificate(self, sent: bytes) -> bytes:
        """Check a host certificate and return its plain key. As in ssh, known_hosts may still accept the key of an invalid one."""
        try:
            cert = decode_ssh_certificate(sent)
        except asyncssh.KeyImportError:
            return sent
        if not isinstance(cert, SSHOpenSSHCertificate):
            return sent
        self._signer, self._certificate_error = cert.signing_key, self._check_certificate(cert)
        self._certified = None if self._certificate_error else cert.key
        return cert.key.public_data

    def verify_key(self, presented: asyncssh.SSHKey) -> bool:
        """Return whether a host key is trusted, pinning it if configured. On False, `error` has the reason."""
        fingerprint = presented.get_fingerprint()
        self.error = self._is_revoked(presented)
        if self.error:
            return False
        if presented == self._certified or any(entry.key == presented for entry in [*self._keys, *self._portless]):
            return True
        if self._keys:
            self.error = self._mismatch_error(presented, fingerprint)
        elif self._authorities:
            self.error = self._certificate_error or HostKeyUnknown(
                f"{self.name} presents a plain {_key_type(presented)} host key {fingerprint}, but a certificate is expected "
                f"({self._authorities[0].place})",
                fingerprint=fingerprint,
                hint="sign its host key, or verify the key and add it to known_hosts",
            )
        elif self._accept_new and self._pins is not None:
            return self._pin(presented, fingerprint)
        else:
            can_accept = self._pins is not None and not self._always_strict
            accept = ", or set ssh.host_keys to accept-new" if can_accept else ""
            self.error = HostKeyMissing(
                f"the {_key_type(presented)} host key {fingerprint} of {self.name} is not in known_hosts",
                fingerprint=fingerprint,
                hint=self._add_hint(presented) + accept,
            )
            self.error.can_accept = can_accept
            if self._portless:  # it may have been trusted by that entry until now
                self.error.message += f", and differs from that of port 22 ({self._portless[0].place})"
            elif self._pins and can_accept:
                text = presented.export_public_key("openssh")
                self.error.new_key = NewHostKey(
                    self.name, _key_type(presented), fingerprint, text, self._pins, self._hash_names
                )
        return False

    def rejection_error(self, reason: str) -> HostKeyError:
        """Return the recorded rejection, or a general error with the given reason."""
        return self.error or HostKeyError(f"invalid host key for {self.name}: {clean(reason, 200)}")

    def _check_certificate(self, cert: SSHOpenSSHCertificate) -> HostKeyError | None:
        """Validate a host certificate (sshconnect.c, check_host_key)."""
        fingerprint = cert.signing_key.get_fingerprint()
        text = f"{self.name} presents a host certificate signed by {fingerprint}"
        if not any(entry.key == cert.signing_key for entry in self._authorities):
            places = ", ".join(entry.place for entry in self._authorities)
            return HostKeyChanged(
                f"ALARM: {text}, which is not the known authority ({places})", fingerprint=fingerprint
            )
        reason = ""
        # As in OpenSSH 9, a certificate without principals is for any host. asyncssh would reject it.
        cert.principals = cert.principals or [self._host]
        try:
            cert.validate(CERT_TYPE_HOST, None)
        except ValueError as error:
            reason = str(error)
        if self._host not in cert.principals:
            reason = f"it is for {', '.join(cert.principals)}"
        if not reason:
            return None
        return HostKeyError(
            f"invalid host certificate for {self.name}: {clean(reason, 200)}",
            fingerprint=fingerprint,
            hint="sign its host key again; `ssh-keygen -L` shows a certificate",
        )

    def _is_revoked(self, presented: asyncssh.SSHKey) -> HostKeyChanged | None:
        for entry in self.revoked:
            if entry.key and entry.key in (presented, self._signer):
                return HostKeyChanged(
                    f"ALARM: {self.name} presents a host key that was REVOKED ({entry.place}) {entry.key.get_fingerprint()}",
                    fingerprint=entry.key.get_fingerprint(),
                    hint="do not log in: an attacker may hold this key",
                )
        return None

    def _mismatch_error(self, presented: asyncssh.SSHKey, fingerprint: str) -> HostKeyError:
        """The error for a key that differs from the known ones. Only a changed key makes the others suspect."""
        same = [entry for entry in self._keys if entry.key and entry.key.algorithm == presented.algorithm]
        entry = (same or self._keys)[0]
        assert entry.key is not None
        known = f"{_key_type(entry.key)} {entry.key.get_fingerprint()} ({entry.place}"
        more = len(self._keys) - 1
        known += f" and {more} more)" if more else ")"
        if same:
            return HostKeyChanged(
                f"ALARM: the host key of {self.name} has CHANGED: received {_key_type(presented)} {fingerprint}, expected {known}",
                fingerprint=fingerprint,
                hint=f"find out why first: a reinstalled node, or a man-in-the-middle attack; to trust the key, {self._add_hint(presented, replace=True)}",
            )
        asked = {_plain(name) for name in self.proposed}
        if asked and asked.isdisjoint(name for item in self._keys for name in _signature_algorithms(item)):
            return HostKeyMissing(
                f"the {_key_type(presented)} host key {fingerprint} of {self.name} is not in known_hosts; the known key is {known}, "
                "which HostKeyAlgorithms excludes",
                fingerprint=fingerprint,
                hint=f"add {_signature_algorithms(entry)[0]} to HostKeyAlgorithms in ssh_config, or {self._add_hint(presented)}",
            )
        return HostKeyChanged(
            f"ALARM: {self.name} presents an unknown {_key_type(presented)} host key {fingerprint}; expected {known}",
            fingerprint=fingerprint,
            hint=f"find out why first: a new key type, a reinstalled node, or a man-in-the-middle attack; to trust the key, {self._add_hint(presented)}",
        )

    def _add_hint(self, presented: asyncssh.SSHKey, replace: bool = False) -> str:
        """How to verify a key and add it. Not with ssh-keyscan, which knows no jump hosts or aliases, and may get another key."""
        if self._pins is None:
            return "name a file for host keys with ssh.known_hosts in the settings: UserKnownHostsFile stores none"
        commands = self._list_removals() if replace else []
        target = shlex.quote(str(self._pins))
        known = read(self._pins)
        if known is None:
            commands.append(shlex.join(["mkdir", "-p", "-m", "700", str(self._pins.parent)]))
        elif known.lacks_newline:
            commands.append(f"echo >> {target}")
        # With a random salt, every check would report a new text.
        salt = hashlib.sha256(presented.public_data).digest()[:20]
        line = _format_line(hash_name(self.name, salt) if self._hash_names else self.name, presented)
        commands.append(f"echo {shlex.quote(line)} >> {target}")
        show = f"ssh-keygen -lf /etc/ssh/ssh_host_{_key_type(presented).lower()}_key.pub"
        # For several nodes, `check` prints only one message, but all that their hints have between backticks.
        return f"compare `{presented.get_fingerprint()}` with `{show}` on the node's console, then run `{'; '.join(commands)}`"

    def _list_removals(self) -> list[str]:
        """The commands that remove the known keys, except from files where a pattern also covers other hosts."""
        shared = {entry.file for entry in self._keys if re.search(r"[*?]", entry.names)}
        # ssh-keygen replaces the file, so it would break a link.
        files = dict.fromkeys(entry.file.resolve() for entry in self._keys if entry.file not in shared)
        return [
            shlex.join(
                [*["sudo"] * (not os.access(file.parent, os.W_OK)), "ssh-keygen", "-f", str(file), "-R", self.name]
            )
            for file in files
        ]

    def _pin(self, presented: asyncssh.SSHKey, fingerprint: str) -> bool:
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


def _find(files: Iterable[Path], name: str) -> list[KnownHostEntry]:
    return [entry for file in files if (known := read(file)) for entry in known.find(name)]


def _key_type(key: asyncssh.SSHKey) -> str:
    """The key type as ssh prints it: `ED25519`, `RSA`, `ECDSA`, `DSA`."""
    name = re.sub(r"^(sk-)?(ssh-)?", r"\1", clean(key.algorithm, 60))
    return re.split("[-@]", name)[0].upper().replace("DSS", "DSA")


def _format_line(name: str, key: asyncssh.SSHKey) -> str:
    return " ".join([name, *key.export_public_key("openssh").decode().split()[:2]])


def _signature_algorithms(entry: KnownHostEntry) -> list[str]:
    return [name.decode() for name in entry.key.sig_algorithms] if entry.key else []


def pin(file: Path, name: str, key: asyncssh.SSHKey, *, hash_names: bool = False) -> bool:
    """Append the key of a new host. Returns False if another process has already added it.

    A single write(2) with O_APPEND under flock(2) is safe against concurrent gridtui and ssh processes. Raises HostKeyChanged if a
    different key was pinned meanwhile, and OSError on write errors.
    """
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    while True:
        handle = os.open(file, os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(handle, fcntl.LOCK_EX)
            mine = os.fstat(handle)
            try:
                there = file.stat()
            except FileNotFoundError:
                continue
            if (there.st_ino, there.st_dev) != (mine.st_ino, mine.st_dev):
                continue  # ssh-keygen -R renamed a new file over it while we waited
            with open(os.dup(handle), "rb") as stream:
                stream.seek(0)
                data = stream.read()
            known = [
                entry for entry in parse(data.decode("utf-8", "surrogateescape"), file).find(name) if not entry.marker
            ]
            if any(entry.key == key for entry in known):
                return False
            if any(entry.key for entry in known):
                raise HostKeyChanged(
                    f"ALARM: another host key of {name} was pinned meanwhile ({known[0].place})",
                    fingerprint=key.get_fingerprint(),
                )
            line = _format_line(hash_name(name) if hash_names else name, key) + "\n"
            if data and not data.endswith(b"\n"):
                line = "\n" + line
            payload = line.encode()
            wrote = os.write(handle, payload)
            if wrote != len(payload):
                # The disk is full. Remove the partial line, unless another process has appended after it.
                if os.fstat(handle).st_size == len(data) + wrote:
                    os.ftruncate(handle, len(data))
                raise OSError(28, "no space left")
            os.fsync(handle)
            return True
        finally:
            os.close(handle)
