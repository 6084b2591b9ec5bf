"""Load the user's keys from files, certificates and ssh-agent, and choose those that a login offers to the server.

Each file is read and unlocked once, and then stays in memory (see `agent`). A "blob" is a public key or a certificate
in SSH's binary format. A "pair" is asyncssh's object for a key that can sign. A "token" is a hardware key.

A key that was added with `ssh-add -h` is "restricted" to certain hosts. The agent uses it only on a connection that is
"bound" to the login (OpenSSH's PROTOCOL.agent, session-bind@openssh.com). Binding takes 2 ms, so all other logins share
one agent connection.

`clean(text, limit)` turns untrusted text into one printable line. `patches.APPLY` is false for a version of asyncssh
that we have not tested; we then avoid its private parts.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import copy
import os
import re
import shlex
import socket
import struct
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import asyncssh
from asyncssh.packet import Boolean, SSHPacket, String
from asyncssh.sk import sk_available

from ..model import clean
from . import patches
from .agent import PassphrasePrompt as PassphrasePrompt
from .agent import get_unlocked
from .route import DEFAULT_KEYS

# Types of messages to an agent (draft-ietf-sshm-ssh-agent).
_SIGN_REQUEST = 13
_EXTENSION = 27

_HUMAN_DELAY = 0.4
"""Nobody confirms a dialog or touches a token in fewer seconds than this."""
_PEER_CREDENTIALS = struct.Struct("3i")
"""The process id, user id and group id that SO_PEERCRED returns."""
_CHILD_FAULTS_FIELD = 8
"""The index of `cminflt` among the fields of /proc/PID/stat that follow the program's name."""

RESTRICTION_TTL = 5.0
"""Seconds to cache which keys are restricted: `ssh-add` can restrict an existing key."""


class SharedAgent(asyncssh.SSHAgentClient):
    """An agent connection shared by all logins. Survives agent restarts and cancelled requests."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self._path = path
        self._request_lock = asyncio.Lock()
        self._check_lock = asyncio.Lock()
        # The last check for restricted keys: when it was, the keys that the agent had then, and the result.
        self._checked_at = 0.0
        self._checked_keys: frozenset[bytes] = frozenset()
        self._restricted_keys: frozenset[bytes] = frozenset()
        self.unconfirmed: set[bytes] = set()
        """The public keys that have signed without asking the user."""

    async def _make_request(self, msgtype: int, *args: bytes) -> tuple[int, SSHPacket]:
        """Send one request, and return the type and content of the reply. All requests of asyncssh come through here.

        If an old connection fails, for example because the agent was restarted, the request is repeated on a new one.
        """
        if not patches.APPLY:
            return await super()._make_request(msgtype, *args)

        async with self._request_lock:
            while True:
                is_new_connection = self._writer is None
                try:
                    return await self._request_and_observe(msgtype, *args)
                except BaseException as error:
                    # Reconnect, or the unread reply would be taken for the reply to the next request.
                    self.close()
                    self._reader = None
                    self._writer = None
                    if is_new_connection or not isinstance(error, OSError | ValueError):
                        raise

    async def _request_and_observe(self, msgtype: int, *args: bytes) -> tuple[int, SSHPacket]:
        """Send one request. If it is for a signature, record whether the agent has signed without asking the user.

        The protocol does not tell which keys need a confirmation (`ssh-add -c`). But a question shows as a delay, or as
        a dialog process that the agent has started.
        """
        if msgtype != _SIGN_REQUEST:
            return await super()._make_request(msgtype, *args)

        began = time.monotonic()
        faults_before = self._read_child_faults()
        reply = await super()._make_request(msgtype, *args)

        was_quick = time.monotonic() - began < _HUMAN_DELAY
        if was_quick and self._read_child_faults() == faults_before:
            key_field = args[0]  # a request for a signature has the key, the data and the flags
            public_key = SSHPacket(key_field).get_string()
            self.unconfirmed.add(public_key)
        return reply

    def _read_child_faults(self) -> list[bytes]:
        """Return the page faults of the agent's ended child processes (`cminflt` in proc(5)), as raw text.

        If two calls give different results, the agent has run a program in between, such as a confirmation dialog.

        The list has one counter for each process that may be the agent: the process in SSH_AGENT_PID, and the one
        that the socket names. If the agent has become a daemon, the socket names its parent, so we need both.
        """
        pids = [os.environ.get("SSH_AGENT_PID", "")]
        # AttributeError means that we are not connected yet, or that this system has no SO_PEERCRED.
        with contextlib.suppress(AttributeError, OSError):
            sock = self._writer.get_extra_info("socket")  # type: ignore[union-attr]
            credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
            peer_pid, _uid, _gid = _PEER_CREDENTIALS.unpack(credentials)
            pids.append(str(peer_pid))

        faults = []
        for pid in filter(str.isdecimal, pids):
            with contextlib.suppress(OSError):
                # The line looks like `4711 (ssh-agent) S 1 …`.
                _, _, after_name = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")
                faults.append(after_name.split()[_CHILD_FAULTS_FIELD])
        return faults

    async def limited(self, agent_keys: frozenset[bytes]) -> frozenset[bytes]:
        """Return those of the blobs in `agent_keys` that are restricted to certain hosts.

        Concurrent logins share the result. We check again after `RESTRICTION_TTL`, or if the agent has other keys.
        """
        async with self._check_lock:
            has_expired = time.monotonic() > self._checked_at + RESTRICTION_TTL
            if patches.APPLY and (has_expired or agent_keys != self._checked_keys):
                self._restricted_keys = await _find_restricted(self._path, agent_keys)
                self._checked_at = time.monotonic()
                self._checked_keys = agent_keys
            return self._restricted_keys


@dataclass(frozen=True, slots=True)
class AgentBinding:
    """Proves the destination of a login to an agent."""

    host_key: bytes
    """The host key or certificate, as the server sent it."""
    identifier: bytes
    """The first exchange hash (RFC 4253, 7.2)."""
    signature: bytes
    """The host key's signature of the identifier."""


async def bind_agent(path: str, session: AgentBinding) -> asyncssh.SSHAgentClient:
    """Open an agent connection that is bound to one login. Raises ValueError or OSError.

    `path` is the agent's socket. The reply is not checked, so an agent that cannot bind gives an ordinary connection.
    """
    agent = asyncssh.SSHAgentClient(path)
    strings = (b"session-bind@openssh.com", session.host_key, session.identifier, session.signature)
    is_forwarding = Boolean(False)
    try:
        # asyncssh has no public API for this.
        await agent._make_request(_EXTENSION, *map(String, strings), is_forwarding)
    except BaseException:
        agent.close()
        raise
    return agent


async def _find_restricted(path: str, agent_keys: frozenset[bytes]) -> frozenset[bytes]:
    """Return those of the agent's keys that are restricted to certain hosts; none if the agent fails.

    The agent does not tell which these are. But it hides them on a connection that is bound to an invented host.
    """
    host_key = asyncssh.generate_private_key("ssh-ed25519")
    identifier = os.urandom(32)
    try:
        signature = host_key.sign(identifier, host_key.algorithm)
        agent = await bind_agent(path, AgentBinding(host_key.public_data, identifier, signature))
        try:
            visible_keys = {pair.public_data for pair in await agent.get_keys()}
        finally:
            agent.close()
    except OSError, ValueError:
        return frozenset()
    return agent_keys - visible_keys


DEFAULTS = ("id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk")
"""The standard key file names, preferred type first."""

_CERTIFICATE_SUFFIX = "-cert-v01@openssh.com"
_RSA_ALGORITHMS = ("rsa-sha2-512", "rsa-sha2-256", "ssh-rsa")
_OLD_OPENSSH = re.compile(r"OpenSSH_([1-6]|7\.[0-7])(?!\d)")
"""Matches the banner of OpenSSH before 7.8.

It accepts RSA certificates only as `ssh-rsa-cert-v01@openssh.com`, regardless of the signature algorithm.
"""

AGENT_TIMEOUT = 20.0
"""Seconds allowed for listing keys: a forwarded agent with a dead connection never replies."""

PASSPHRASE_ATTEMPTS = 3
_MAX_KEY_BYTES = 1 << 20

_HARDWARE_KEY_PROBLEM = "a hardware key: add it to an agent with ssh-add"


@dataclass(slots=True)
class KeyOffer:
    """The keys that one login offers, in order."""

    pairs: list[asyncssh.SSHKeyPair] = field(default_factory=list)
    names: list[str] = field(default_factory=list)
    """Display names: `~/.ssh/id_ed25519`, `agent: work laptop`."""
    skipped: list[str] = field(default_factory=list)
    """Skipped keys, with reasons."""
    fixes: list[str] = field(default_factory=list)
    """Commands that make skipped keys usable."""
    locked: list[Path] = field(default_factory=list)
    """Encrypted files whose key the server accepts, and which therefore justify a passphrase prompt."""
    unread: list[Path] = field(default_factory=list)
    """Encrypted files whose public key is unknown without the passphrase."""
    can_unlock: bool = False
    """Whether this login may ask for a passphrase."""
    lacks_token_support: bool = False
    """Whether a hardware key was skipped, which the system's ssh may be able to use."""

    agent: str = ""
    """The socket of the agent, if it has answered."""
    limited: frozenset[bytes] = frozenset()
    """The agent's keys that are restricted to certain hosts (`ssh-add -h`)."""

    def add(self, name: str, pair: asyncssh.SSHKeyPair) -> None:
        """Add a key pair unless it is a duplicate: servers count every attempt."""
        if all(pair.public_data != other.public_data for other in self.pairs):
            self.pairs.append(pair)
            if name not in self.names:
                self.names.append(name)


@dataclass(slots=True)
class _IdentityFile:
    """What we have read from one key file, and from the `.pub` and `-cert.pub` files beside it."""

    stamp: tuple[int, int, int]
    """The modification time, size and mode of the key file when it was read."""
    public: asyncssh.SSHKey | None = None
    private: asyncssh.SSHKey | None = None
    encrypted: bytes | None = None
    """The content of the file, for as long as it makes sense to ask for its passphrase."""
    certificates: list[asyncssh.SSHCertificate] = field(default_factory=list)
    problem: str = ""
    """Why the private key cannot be used."""
    is_missing: bool = False
    is_exposed: bool = False
    """Whether other users can read the private key."""
    needs_token: bool = False
    """Whether it is a hardware key that asyncssh cannot use."""

    @property
    def blob(self) -> bytes | None:
        """The public key in wire format."""
        key = self.private or self.public
        return key.public_data if key else None

    def give_up(self, problem: str) -> None:
        """Stop asking for the passphrase, and record why."""
        self.encrypted = None
        self.problem = problem


class _LockedKey(asyncssh.SSHKeyPair):
    """The public part of an encrypted key. As in ssh, we ask for the passphrase only after the server accepts it.

    asyncssh calls `sign` only for a key that the server accepts, so that is how we find out.
    """

    def __init__(self, path: Path, key: asyncssh.SSHKey, cert: asyncssh.SSHCertificate | None, offer: KeyOffer) -> None:
        super().__init__(
            algorithm=key.algorithm,
            sig_algorithm=key.algorithm,
            sig_algorithms=key.sig_algorithms,
            host_key_algorithms=key.sig_algorithms,
            public_data=key.public_data,
            comment=None,
            cert=cert,
        )
        self.path = path
        self._offer = offer

    def sign(self, data: bytes) -> bytes:
        """Record that the server accepts the key. ValueError makes asyncssh try the next one."""
        if self.path not in self._offer.locked:
            self._offer.locked.append(self.path)
        raise ValueError(f"{self.path} is encrypted")


class Keyring:
    """The user's keys, for the logins of one connection pool.

    `ask` prompts for a passphrase, and returns None to skip the key. A worker process cannot prompt, so it has `fetch`
    instead, which calls `export` in the main process and returns its result.
    """

    def __init__(
        self, ask: PassphrasePrompt | None = None, fetch: Callable[[Path], Awaitable[tuple[bytes, str]]] | None = None
    ) -> None:
        self.ask = ask
        self._fetch = fetch
        self.is_asking = False
        self._unlocked = get_unlocked(ask)
        """The decrypted keys, by the content of their encrypted file. All keyrings with the same `ask` share them."""
        self.can_unlock = bool(ask or fetch)
        self._files: dict[Path, _IdentityFile] = {}
        self._locks: dict[Path, asyncio.Lock] = {}
        """A file's lock is held while we ask for its passphrase."""
        self._agents: dict[str, SharedAgent] = {}
        self.accepted: dict[bytes, bytes] = {}
        """The public keys that have logged in, and the form in which each did: itself or a certificate."""

    def list_login_keys(self) -> dict[str, bool]:
        """Return the keys that have logged in, as `TYPE BASE64`.

        The value for each is True if we have seen the user's agent sign with it without asking for a confirmation.
        """
        agent = self._agents.get(os.environ.get("SSH_AUTH_SOCK", ""))
        unconfirmed = agent.unconfirmed if agent is not None else set()

        login_keys = {}
        for blob, accepted_form in self.accepted.items():
            key_type = SSHPacket(blob).get_string().decode()
            encoded = base64.b64encode(blob).decode()
            login_keys[f"{key_type} {encoded}"] = blob in unconfirmed or accepted_form in unconfirmed
        return login_keys

    async def offer(
        self,
        identities: Sequence[Path] | None,
        *,
        certificates: Sequence[Path] = (),
        only: bool = False,
        agent: str | None = None,
        batch_mode: bool = False,
    ) -> KeyOffer:
        """Collect the keys that one login offers to the server.

        The arguments come from ssh_config:

        - `identities`: the key files (IdentityFile), or None for the default files.
        - `certificates`: the certificate files (CertificateFile).
        - `only`: leave out the agent's keys that belong to none of the key files (IdentitiesOnly).
        - `agent`: the agent's socket (IdentityAgent), or None to use no agent.
        - `batch_mode`: skip encrypted files instead of asking for a passphrase (BatchMode).

        The order is that of ssh (sshconnect2.c, pubkey_prepare): CertificateFile, the agent's keys that are also named
        as files, its other keys, and then the files.
        """
        offer = KeyOffer(can_unlock=self.can_unlock and not batch_mode)
        agent_keys = await self._list_agent_keys(agent, offer)
        paths = _list_default_files() if identities is None else identities
        # `IdentityFile none` names no file.
        files = {path: await self._read_after_prompt(path) for path in paths if str(path).lower() != "none"}

        collector = _KeyCollector(offer, agent_keys, files, certificate_files=certificates)
        collector.add_certificate_files()
        collector.add_agent_keys(only_named=only)
        collector.add_key_files(are_named=identities is not None)

        # These files need a passphrase. There are none in batch mode, which skips such files.
        locked_files = {pair.path for pair in offer.pairs if isinstance(pair, _LockedKey)}
        locked_files.update(offer.unread)
        has_usable_key = any(not isinstance(pair, _LockedKey) for pair in offer.pairs)
        if len(locked_files) == 1 and not has_usable_key:
            # This is the only key. So prompt at once, without a login that tests whether the server accepts it.
            # Then collect the keys again, because this one is now either usable or skipped.
            await self.unlock(locked_files.pop())
            return await self.offer(identities, certificates=certificates, only=only, agent=agent)
        return offer

    async def unlock(self, path: Path) -> None:
        """Prompt for a file's passphrase, once for all waiting logins. The key is then either loaded or skipped."""
        async with self._locks.setdefault(path, asyncio.Lock()):
            file = self._read(path)
            if file.encrypted and self._fetch:  # in a worker process
                exported_key, file.problem = await self._fetch(path)
                file.private = asyncssh.import_private_key(exported_key) if exported_key else None
                file.encrypted = None
            if file.encrypted and file.encrypted in self._unlocked:  # another pool has already asked
                file.private = self._unlocked[file.encrypted]
                file.encrypted = None
            await self._ask_and_decrypt(path, file)

    async def _ask_and_decrypt(self, path: Path, file: _IdentityFile) -> None:
        """If a file is still encrypted, ask for its passphrase up to `PASSPHRASE_ATTEMPTS` times.

        On success this sets `file.private`, and otherwise `file.problem`.
        """
        question = f"Passphrase for {path}: "
        for _ in range(PASSPHRASE_ATTEMPTS):
            if self.ask is None or file.encrypted is None:
                return

            self.is_asking = True
            try:
                passphrase = await self.ask(question)
            finally:
                self.is_asking = False
            if passphrase is None:
                file.give_up("encrypted, and no passphrase was given")
                return

            try:
                # Key derivation takes up to a second and must not block the event loop.
                file.private = await asyncio.to_thread(asyncssh.import_private_key, file.encrypted, passphrase)
                self._unlocked[file.encrypted] = file.private
                file.encrypted = None
                return
            except (asyncssh.KeyImportError, asyncssh.KeyEncryptionError) as error:
                # asyncssh needs this optional package to decrypt OpenSSH's format, so no passphrase would work.
                if "bcrypt" in str(error):
                    file.give_up("encrypted: use an agent, or install the Python package bcrypt")
                    return
                question = f"Incorrect passphrase. Passphrase for {path}: "

        if file.private is None:
            file.give_up(f"encrypted, and {PASSPHRASE_ATTEMPTS} passphrases were wrong")

    async def export(self, path: Path) -> tuple[bytes, str]:
        """Unlock a file for a worker process. Return its unencrypted key and a problem.

        If the key cannot be used, it is b"", and the problem says why.
        """
        try:
            await self.unlock(path)
        except Exception as error:  # raised by `ask`; the worker must get an answer
            return b"", f"cannot ask for the passphrase: {clean(str(error), 100)}"
        file = self._read(path)
        exported_key = file.private.export_private_key() if file.private else b""
        return exported_key, file.problem

    async def close(self) -> None:
        """Discard all keys and disconnect from the agents."""
        self._files.clear()
        agents = self._agents
        self._agents = {}
        for agent in agents.values():
            agent.close()
            with contextlib.suppress(OSError):
                await agent.wait_closed()

    async def _list_agent_keys(self, path: str | None, offer: KeyOffer) -> dict[bytes, asyncssh.SSHKeyPair]:
        """Return the keys of the agent at this socket, by their blob.

        It records in `offer` the agent and its restricted keys, or why the agent cannot be used.
        """
        if not path:
            return {}
        agent = self._agents.setdefault(path, SharedAgent(path))
        try:
            async with asyncio.timeout(AGENT_TIMEOUT):
                pairs = await agent.get_keys()
                offer.limited = await agent.limited(frozenset(pair.public_data for pair in pairs))
        except (OSError, ValueError, asyncssh.Error) as error:
            reason = clean(str(error), 80) or "no answer"
            offer.skipped.append(f"the agent at {path} ({reason})")
            return {}
        offer.agent = path
        return {pair.public_data: pair for pair in pairs}

    async def _read_after_prompt(self, path: Path) -> _IdentityFile:
        """Read a key file, after any open prompt for its passphrase has finished."""
        lock = self._locks.get(path)
        if lock and lock.locked():
            async with lock:
                pass  # only wait until `unlock` has released it
        return self._read(path)

    def _read(self, path: Path) -> _IdentityFile:
        """Return what a key file contains. It is read again only after it has changed."""
        try:
            info = path.stat()
            stamp = (info.st_mtime_ns, info.st_size, info.st_mode)
            # The same test as sshkey_perm_ok in OpenSSH's authfile.c.
            is_open_to_others = info.st_uid == os.getuid() and bool(info.st_mode & 0o077)
        except OSError:
            stamp = (0, 0, 0)  # `_read_private_key` records why the file cannot be read
            is_open_to_others = False

        file = self._files.get(path)
        if file and file.stamp == stamp:
            return file

        file = _IdentityFile(stamp)
        self._files[path] = file
        file.public = _read_public_key(path.with_name(path.name + ".pub")) or _read_public_key(path)
        file.certificates = _read_certificates(path.with_name(path.name + "-cert.pub"), offer=None)
        self._read_private_key(path, file, is_open_to_others)
        return file

    def _read_private_key(self, path: Path, file: _IdentityFile, is_open_to_others: bool) -> None:
        """Load the private key into `file`, or record there why it cannot be used."""
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            file.is_missing = True
            file.problem = "no such file"
            return
        except OSError as error:
            file.problem = error.strerror or "cannot be read"
            return

        _, size, _ = file.stamp
        if size > _MAX_KEY_BYTES:
            file.problem = "too large for a key"
            return

        looks_private = b"PRIVATE KEY" in data
        if not looks_private and file.public is not None:
            return  # the file is only a public key, which IdentityFile may name too
        if looks_private and is_open_to_others:
            file.is_exposed = True
            file.problem = "ignored because other users can read it"
        else:
            self._decode_private_key(data, file)

    def _decode_private_key(self, data: bytes, file: _IdentityFile) -> None:
        """Decode the content of a key file without a passphrase. Store the key in `file`, or why that has failed."""
        try:
            key = asyncssh.import_private_key(data)
        except asyncssh.KeyImportError as error:
            if file.public and _is_unsupported_hardware_key(file.public):
                file.needs_token = True
                file.problem = _HARDWARE_KEY_PROBLEM
            elif data in self._unlocked:
                file.private = self._unlocked[data]
            # asyncssh has no error code for `Passphrase must be specified to import encrypted private keys`.
            elif str(error).startswith("Passphrase"):
                file.encrypted = data
                file.problem = "encrypted: add it to an agent with ssh-add"
            else:
                file.problem = clean(str(error), 100)
            return

        if _is_unsupported_hardware_key(key):
            file.needs_token = True
            file.problem = _HARDWARE_KEY_PROBLEM
        else:
            file.private = key


class _KeyCollector:
    """Fills the `KeyOffer` of one login from the keys of the agent and from the key files.

    `agent_keys` maps each blob to its pair. These pairs are copied, because a login modifies them.
    """

    def __init__(
        self,
        offer: KeyOffer,
        agent_keys: dict[bytes, asyncssh.SSHKeyPair],
        files: dict[Path, _IdentityFile],
        certificate_files: Sequence[Path],
    ) -> None:
        self._offer = offer
        self._agent_keys = agent_keys
        self._files = files
        self._certificate_files = certificate_files

    def add_certificate_files(self) -> None:
        """Offer the certificates that CertificateFile names."""
        for path in self._certificate_files:
            for cert in _read_certificates(path, self._offer):
                pair = self._pair_certificate(cert)
                if pair:
                    self._offer.add(str(path), pair)
                else:
                    self._offer.skipped.append(f"{path} (no private key for this certificate)")

    def add_agent_keys(self, only_named: bool) -> None:
        """Offer the agent's keys that belong to one of the files. Then offer its others, unless `only_named`."""
        paths_by_blob = {file.blob: path for path, file in self._files.items()}
        for path, file in self._files.items():
            for cert in self._list_adjacent_certificates(file):
                paths_by_blob[cert.public_data] = path

        for blob, pair in self._agent_keys.items():
            if blob in paths_by_blob:
                self._offer.add(f"{paths_by_blob[blob]} (agent)", copy.copy(pair))
        if only_named:
            return

        for blob, pair in self._agent_keys.items():
            if blob not in paths_by_blob:
                comment = clean(pair.get_comment_bytes() or b"", 80) or "a key"
                self._offer.add(f"agent: {comment}", copy.copy(pair))

    def add_key_files(self, are_named: bool) -> None:
        """Offer the key of each file that the agent does not hold, and the certificates beside the files.

        `are_named` says that the user has named the files, and so should hear about a missing one.
        """
        for path, file in self._files.items():
            if file.blob not in self._agent_keys:
                self._add_key_file(path, file, are_named)
            for cert in self._list_adjacent_certificates(file):
                pair = self._pair_certificate(cert)
                if pair:
                    self._offer.add(str(path), pair)

    def _list_adjacent_certificates(self, file: _IdentityFile) -> list[asyncssh.SSHCertificate]:
        """Return the certificates from the `-cert.pub` beside a key file. As in ssh, CertificateFile disables them."""
        return [] if self._certificate_files else file.certificates

    def _add_key_file(self, path: Path, file: _IdentityFile, is_named: bool) -> None:
        """Offer the key of one file, or record why not.

        `is_named` is false for a default file such as id_rsa. If that does not exist, it is not worth a mention.
        """
        offer = self._offer
        if file.private:
            offer.add(str(path), asyncssh.load_keypairs([file.private])[0])
        elif file.encrypted and offer.can_unlock:
            if file.public:
                offer.add(str(path), _LockedKey(path, file.public, cert=None, offer=offer))
            else:
                offer.unread.append(path)
        else:
            is_absent = file.is_missing and not file.public
            if is_named or not is_absent:
                self._skip_key_file(path, file)

    def _skip_key_file(self, path: Path, file: _IdentityFile) -> None:
        """Record why a key file is not offered, and the commands that would make it usable."""
        offer = self._offer
        if file.public and (file.is_missing or not file.problem):
            reason = "only the public key, and not in the agent"
        else:
            reason = file.problem or "no key in it"
        offer.skipped.append(f"{path} ({reason})")
        if file.needs_token:
            offer.lacks_token_support = True

        quoted_path = shlex.quote(str(path))
        if file.is_exposed:
            offer.fixes.append(f"chmod 600 {quoted_path}")
        elif file.encrypted:
            if not offer.agent:
                offer.fixes.append('eval "$(ssh-agent)"')
            offer.fixes.append(f"ssh-add {quoted_path}")

    def _pair_certificate(self, cert: asyncssh.SSHCertificate) -> asyncssh.SSHKeyPair | None:
        """Pair a certificate with its private key from the agent or from a file. Returns None if we lack that key."""
        if cert.public_data in self._agent_keys:
            return copy.copy(self._agent_keys[cert.public_data])

        blob = cert.key.public_data
        if blob in self._agent_keys:
            pair = copy.copy(self._agent_keys[blob])
            pair.set_certificate(cert)
            return pair

        for path, file in self._files.items():
            if file.blob != blob:
                continue
            if file.private:
                return asyncssh.load_keypairs([(file.private, cert)])[0]
            if file.encrypted and self._offer.can_unlock:
                return _LockedKey(path, cert.key, cert, self._offer)
        return None


def _is_unsupported_hardware_key(key: asyncssh.SSHKey) -> bool:
    """Whether this is a FIDO key, and asyncssh lacks the optional library for those."""
    return key.get_algorithm().startswith("sk-") and not sk_available


def negotiate_signature(
    pair: asyncssh.SSHKeyPair, ours: Sequence[str] | None, theirs: Collection[str], version: str
) -> bool:
    """Choose the algorithm with which a key signs, as ssh does (sshconnect2.c, key_sig_algorithm).

    The choice is stored in `pair`. Returns False if no algorithm is allowed: offering the key would waste an attempt.

    `ours` is PubkeyAcceptedAlgorithms. If it is None, SHA-1 is allowed as a last resort. `theirs` is the server's
    `server-sig-algs`, which may be empty. `version` is the server's banner.
    """
    key_type = pair.algorithm.decode()
    if key_type.removesuffix(_CERTIFICATE_SUFFIX) == "ssh-rsa":
        return _negotiate_rsa_signature(pair, ours, theirs, version)

    # Other key types have only one algorithm, which has the name of the type.
    if ours is None:
        is_dsa = key_type.startswith("ssh-dss")  # obsolete, so it is used only if ssh_config asks for it
        return not is_dsa
    return key_type in ours


def _negotiate_rsa_signature(
    pair: asyncssh.SSHKeyPair, ours: Sequence[str] | None, theirs: Collection[str], version: str
) -> bool:
    """Set an RSA key or certificate to sign with the first of `ours` that is also in `theirs`, the server's list.

    Returns False if there is none. The arguments are those of `negotiate_signature`. For certificates, a name in `ours`
    looks like `rsa-sha2-512-cert-v01@openssh.com`, but `theirs` has only `rsa-sha2-512`.
    """
    is_certificate = pair.algorithm.decode().endswith(_CERTIFICATE_SUFFIX)
    suffix = _CERTIFICATE_SUFFIX if is_certificate else ""
    if ours is None:
        ours = [algorithm + suffix for algorithm in _RSA_ALGORITHMS]
    if not theirs:  # the server has announced nothing, so assume only the original algorithm, with SHA-1
        theirs = ("ssh-rsa",)
    elif "OpenSSH_7.4" in version and not is_certificate:  # supports SHA-2 without announcing it
        theirs = _RSA_ALGORITHMS

    for name in ours:
        algorithm = name.removesuffix(suffix)
        fits_key = name.endswith(suffix) and algorithm in _RSA_ALGORITHMS
        if fits_key and algorithm in theirs:
            pair.sig_algorithms = (algorithm.encode(),)
            pair.set_sig_algorithm(algorithm.encode())
            if is_certificate and not _OLD_OPENSSH.search(version):
                pair.algorithm = name.encode()  # else asyncssh offers the certificate twice, under two names
            return True
    return False


def _list_default_files() -> list[Path]:
    folder = Path("~/.ssh").expanduser()
    return [folder / name for name in DEFAULT_KEYS]


def _read_public_key(path: Path) -> asyncssh.SSHKey | None:
    """Read a public key, or the unencrypted public part of a private key. Returns None if there is none."""
    try:
        return asyncssh.read_public_key(path)
    except OSError, ValueError:
        return None


def _read_certificates(path: Path, offer: KeyOffer | None) -> list[asyncssh.SSHCertificate]:
    """Return the OpenSSH certificates in a file. If it cannot be read, the reason is recorded in `offer`, if given."""
    try:
        return [cert for cert in asyncssh.load_certificates(str(path)) if not cert.is_x509]
    except (OSError, ValueError) as error:
        if offer is not None:
            offer.skipped.append(f"{path} ({clean(str(error), 80)})")
        return []
