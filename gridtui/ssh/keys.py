"""User keys from files, certificates and ssh-agent. Each file is read and unlocked once, and stays in memory (see `agent`).

An agent uses a key restricted with `ssh-add -h` only on a connection bound to the login (OpenSSH's PROTOCOL.agent,
session-bind@openssh.com). Binding takes 2 ms, so all other logins share one agent connection.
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

from .._base.cancellation import time_limit
from ..model import clean
from . import patches
from .agent import PassphrasePrompt as PassphrasePrompt
from .agent import get_unlocked
from .route import DEFAULT_KEYS

_SIGN_REQUEST = 13
_EXTENSION = 27
_HUMAN_DELAY = 0.4
"""Seconds. Nobody confirms a dialog or touches a token sooner."""

RESTRICTION_TTL = 5.0
"""Seconds to cache which keys are restricted: `ssh-add` can restrict an existing key."""


class SharedAgent(asyncssh.SSHAgentClient):
    """An agent connection shared by all logins. Survives agent restarts and cancelled requests."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self._path = path
        self._request_lock = asyncio.Lock()
        self._check_lock = asyncio.Lock()
        self._known: tuple[float, frozenset[bytes], frozenset[bytes]] = (0, frozenset(), frozenset())
        """Time of the last restriction check, the keys checked, and the restricted ones."""
        self.unconfirmed: set[bytes] = set()
        """The public keys that have signed without asking the user."""

    async def _make_request(self, msgtype: int, *args: bytes) -> tuple[int, SSHPacket]:
        if not patches.APPLY:
            return await super()._make_request(msgtype, *args)
        async with self._request_lock:
            while True:
                fresh = self._writer is None
                try:
                    if msgtype != _SIGN_REQUEST:
                        return await super()._make_request(msgtype, *args)
                    # The protocol does not tell which keys need a confirmation (`ssh-add -c`). A delay or a dialog process does.
                    began, children = time.monotonic(), self._read_child_faults()
                    reply = await super()._make_request(msgtype, *args)
                    if time.monotonic() - began < _HUMAN_DELAY and children == self._read_child_faults():
                        self.unconfirmed.add(SSHPacket(args[0]).get_string())
                    return reply
                except BaseException as error:
                    # Reconnect, or the unread reply would be taken for the reply to the next request.
                    self.close()
                    self._reader = self._writer = None
                    if fresh or not isinstance(error, OSError | ValueError):
                        raise

    def _read_child_faults(self) -> list[bytes]:
        """Return `cminflt` (proc(5)) of the agent, which grows when a child has ended. A daemon's socket names its parent."""
        pids = [os.environ.get("SSH_AGENT_PID", "")]
        faults = []
        with contextlib.suppress(AttributeError, OSError):
            peer = self._writer.get_extra_info("socket")  # type: ignore[union-attr]
            pids.append(str(struct.unpack("3i", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]))
        for pid in filter(str.isdecimal, pids):
            with contextlib.suppress(OSError):
                faults.append(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[8])
        return faults

    async def limited(self, agent_keys: frozenset[bytes]) -> frozenset[bytes]:
        """Return the keys that are restricted to certain hosts. Concurrent logins share the result."""
        async with self._check_lock:
            checked_at, keys, restricted = self._known
            if patches.APPLY and (keys != agent_keys or time.monotonic() > checked_at + RESTRICTION_TTL):
                restricted = await _find_restricted(self._path, agent_keys)
                self._known = time.monotonic(), agent_keys, restricted
            return restricted


@dataclass(frozen=True, slots=True)
class AgentBinding:
    """Proves the destination of a login to an agent."""

    host_key: bytes
    """As the server sent it."""
    identifier: bytes
    """The first exchange hash (RFC 4253, 7.2)."""
    signature: bytes


async def bind_agent(path: str, session: AgentBinding) -> asyncssh.SSHAgentClient:
    """Open an agent connection bound to one login. Agents without the extension still work. Raises ValueError, OSError."""
    agent = asyncssh.SSHAgentClient(path)
    parts = (b"session-bind@openssh.com", session.host_key, session.identifier, session.signature)
    try:
        await agent._make_request(
            _EXTENSION, *map(String, parts), Boolean(False)
        )  # asyncssh has no public API for this
    except BaseException:
        agent.close()
        raise
    return agent


async def _find_restricted(path: str, agent_keys: frozenset[bytes]) -> frozenset[bytes]:
    """Return the keys that the agent hides when bound to a random host key."""
    key = asyncssh.generate_private_key("ssh-ed25519")
    identifier = os.urandom(32)
    try:
        agent = await bind_agent(path, AgentBinding(key.public_data, identifier, key.sign(identifier, key.algorithm)))
        try:
            return agent_keys - {pair.public_data for pair in await agent.get_keys()}
        finally:
            agent.close()
    except (OSError, ValueError):
        return frozenset()


DEFAULTS = ("id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk")
"""The standard key file names, preferred type first."""

_CERTIFICATE = "-cert-v01@openssh.com"
_RSA = ("rsa-sha2-512", "rsa-sha2-256", "ssh-rsa")
_OLD = re.compile(r"OpenSSH_([1-6]|7\.[0-7])(?!\d)")
"""Servers that accept RSA certificates only as `ssh-rsa-cert-v01@openssh.com`, regardless of the signature algorithm."""

AGENT_TIMEOUT = 20.0
"""Seconds allowed for listing keys: a forwarded agent with a dead connection never replies."""

PASSPHRASE_ATTEMPTS = 3

_HARDWARE_KEY = "a hardware key: add it to an agent with ssh-add"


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
    stamp: tuple[int, int, int]
    public: asyncssh.SSHKey | None = None
    private: asyncssh.SSHKey | None = None
    encrypted: bytes | None = None
    certificates: list[asyncssh.SSHCertificate] = field(default_factory=list)
    problem: str = ""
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


class _LockedKey(asyncssh.SSHKeyPair):
    """The public part of an encrypted key. As in ssh, the passphrase is requested only after the server accepts it."""

    def __init__(self, path: Path, key: asyncssh.SSHKey, cert: asyncssh.SSHCertificate | None, offer: KeyOffer) -> None:
        kinds = key.sig_algorithms
        super().__init__(key.algorithm, key.algorithm, kinds, kinds, key.public_data, None, cert)
        self.path = path
        self._offer = offer

    def sign(self, data: bytes) -> bytes:
        """Record that the server accepts the key. ValueError makes asyncssh try the next one."""
        if self.path not in self._offer.locked:
            self._offer.locked.append(self.path)
        raise ValueError(f"{self.path} is encrypted")


class Keyring:
    """The keys of one pool. `ask` prompts for a passphrase, and returns None to skip the key.

    A worker process has `fetch` instead, which calls `export` in the main process.
    """

    def __init__(
        self, ask: PassphrasePrompt | None = None, fetch: Callable[[Path], Awaitable[tuple[bytes, str]]] | None = None
    ) -> None:
        self.ask = ask
        self._fetch = fetch
        self.is_asking = False
        self._unlocked = get_unlocked(ask)
        self.can_unlock = bool(ask or fetch)
        self._files: dict[Path, _IdentityFile] = {}
        self._locks: dict[Path, asyncio.Lock] = {}
        self._agents: dict[str, SharedAgent] = {}
        self.accepted: dict[bytes, bytes] = {}
        """The public keys that have logged in, and the form in which each did: itself or a certificate."""

    def list_login_keys(self) -> dict[str, bool]:
        """Return `TYPE BASE64` of the keys that have logged in, and whether the user's agent signs with each without asking."""
        agent = self._agents.get(os.environ.get("SSH_AUTH_SOCK", ""))
        return {
            f"{SSHPacket(key).get_string().decode()} {base64.b64encode(key).decode()}": agent is not None
            and not agent.unconfirmed.isdisjoint((key, form))
            for key, form in self.accepted.items()
        }

    async def offer(
        self,
        identities: Sequence[Path] | None,
        *,
        certificates: Sequence[Path] = (),
        only: bool = False,
        agent: str | None = None,
        batch_mode: bool = False,
    ) -> KeyOffer:
        """Collect keys in ssh's order (sshconnect2.c, pubkey_prepare): CertificateFile, named agent keys, other agent keys, files.

        `only` (IdentitiesOnly) skips the other agent keys, and `batch_mode` (BatchMode) locked files. Key pairs are copied because a login modifies them.
        """
        offer = KeyOffer(can_unlock=self.can_unlock and not batch_mode)
        agent_keys = await self._agent_keys(agent, offer)
        paths = identities if identities is not None else _defaults()
        files = {path: await self._file(path) for path in paths if str(path).lower() != "none"}
        for place in certificates:
            for cert in _read_certificates(place, offer):
                pair = self._certified(cert, agent_keys, files, offer)
                if pair:
                    offer.add(str(place), pair)
                else:
                    offer.skipped.append(f"{place} (no private key for this certificate)")

        named = {file.blob: path for path, file in files.items()}
        if not certificates:  # as in ssh, CertificateFile disables the certificates next to the key files
            named |= {cert.public_data: path for path, file in files.items() for cert in file.certificates}
        for blob, pair in agent_keys.items():
            if blob in named:
                offer.add(f"{named[blob]} (agent)", copy.copy(pair))
        for blob, pair in agent_keys.items():
            if blob not in named and not only:
                offer.add(f"agent: {clean(pair.get_comment_bytes() or b'', 80) or 'a key'}", copy.copy(pair))

        for path, file in files.items():
            if file.blob not in agent_keys:
                self._add_file(path, file, offer, named=identities is not None)
            for cert in file.certificates if not certificates else ():
                pair = self._certified(cert, agent_keys, files, offer)
                if pair:
                    offer.add(str(path), pair)

        locked = {pair.path for pair in offer.pairs if isinstance(pair, _LockedKey)} | set(offer.unread)
        if len(locked) == 1 and all(isinstance(pair, _LockedKey) for pair in offer.pairs):
            # With only one key, skip the trial login and prompt at once.
            await self.unlock(*locked)
            return await self.offer(identities, certificates=certificates, only=only, agent=agent)
        return offer

    async def unlock(self, path: Path) -> None:
        """Prompt for a file's passphrase, once for all waiting logins. The key is then either loaded or skipped."""
        async with self._locks.setdefault(path, asyncio.Lock()):
            file = self._read(path)
            if self._fetch and file.encrypted:
                key, file.problem = await self._fetch(path)
                file.encrypted, file.private = None, asyncssh.import_private_key(key) if key else None
            if file.encrypted and (known := self._unlocked.get(file.encrypted)):
                file.encrypted = None
                file.private = known
            question = f"Passphrase for {path}: "
            for _ in range(PASSPHRASE_ATTEMPTS):
                if self.ask is None or file.encrypted is None:
                    return
                self.is_asking = True
                try:
                    answer = await self.ask(question)
                finally:
                    self.is_asking = False
                if answer is None:
                    file.encrypted = None
                    file.problem = "encrypted, and no passphrase was given"
                    return
                try:
                    # Key derivation takes up to a second and must not block the event loop.
                    file.private = await asyncio.to_thread(asyncssh.import_private_key, file.encrypted, answer)
                    self._unlocked[file.encrypted] = file.private
                    file.encrypted = None
                except (asyncssh.KeyImportError, asyncssh.KeyEncryptionError) as error:
                    if "bcrypt" in str(error):
                        file.encrypted = None
                        file.problem = "encrypted: use an agent, or install the Python package bcrypt"
                        return
                    question = f"Incorrect passphrase. Passphrase for {path}: "
            if file.private is None:
                file.encrypted, file.problem = None, f"encrypted, and {PASSPHRASE_ATTEMPTS} passphrases were wrong"

    async def export(self, path: Path) -> tuple[bytes, str]:
        """Unlock a file. Return its unencrypted key, or b"" and the reason."""
        try:
            await self.unlock(path)
        except Exception as error:  # raised by `ask`; the worker must get an answer
            return b"", f"cannot ask for the passphrase: {clean(str(error), 100)}"
        file = self._read(path)
        return file.private.export_private_key() if file.private else b"", file.problem

    async def close(self) -> None:
        """Discard all keys and disconnect from the agents."""
        self._files.clear()
        agents = self._agents
        self._agents = {}
        for agent in agents.values():
            agent.close()
            with contextlib.suppress(OSError):
                await agent.wait_closed()

    async def _agent_keys(self, path: str | None, offer: KeyOffer) -> dict[bytes, asyncssh.SSHKeyPair]:
        if not path:
            return {}
        agent = self._agents.setdefault(path, SharedAgent(path))
        try:
            async with time_limit(AGENT_TIMEOUT):
                pairs = await agent.get_keys()
                offer.limited = await agent.limited(frozenset(pair.public_data for pair in pairs))
        except (OSError, ValueError, asyncssh.Error) as error:
            offer.skipped.append(f"the agent at {path} ({clean(str(error), 80) or 'no answer'})")
            return {}
        offer.agent = path
        return {pair.public_data: pair for pair in pairs}

    def _add_file(self, path: Path, file: _IdentityFile, offer: KeyOffer, *, named: bool) -> None:
        """Offer the key of a file that the agent does not hold."""
        if file.private:
            offer.add(str(path), asyncssh.load_keypairs([file.private])[0])
        elif file.encrypted and offer.can_unlock:
            if file.public:
                offer.add(str(path), _LockedKey(path, file.public, None, offer))
            else:
                offer.unread.append(path)
        elif file.public or named or not file.is_missing:
            reason = file.problem or "no key in it"
            if file.public and (file.is_missing or not file.problem):
                reason = "only the public key, and not in the agent"
            offer.skipped.append(f"{path} ({reason})")
            offer.lacks_token_support |= file.needs_token
            if file.is_exposed:
                offer.fixes.append(f"chmod 600 {shlex.quote(str(path))}")
            elif file.encrypted:
                offer.fixes += [*['eval "$(ssh-agent)"'] * (not offer.agent), f"ssh-add {shlex.quote(str(path))}"]

    def _certified(
        self,
        cert: asyncssh.SSHCertificate,
        agent_keys: dict[bytes, asyncssh.SSHKeyPair],
        files: dict[Path, _IdentityFile],
        offer: KeyOffer,
    ) -> asyncssh.SSHKeyPair | None:
        """Pair a certificate with its private key from the agent or an identity file, if available."""
        if cert.public_data in agent_keys:
            return copy.copy(agent_keys[cert.public_data])
        blob = cert.key.public_data
        if blob in agent_keys:
            pair = copy.copy(agent_keys[blob])
            pair.set_certificate(cert)
            return pair
        for path, file in files.items():
            if file.blob == blob and file.private:
                return asyncssh.load_keypairs([(file.private, cert)])[0]
            if file.blob == blob and file.encrypted and offer.can_unlock:
                return _LockedKey(path, cert.key, cert, offer)
        return None

    async def _file(self, path: Path) -> _IdentityFile:
        """Read the file after any pending passphrase prompt has finished."""
        lock = self._locks.get(path)
        if lock and lock.locked():
            async with lock:
                pass
        return self._read(path)

    def _read(self, path: Path) -> _IdentityFile:
        try:
            info = path.stat()
            stamp = (info.st_mtime_ns, info.st_size, info.st_mode)
            exposed = info.st_uid == os.getuid() and info.st_mode & 0o077
        except OSError:
            stamp = (0, 0, 0)
            exposed = False
        file = self._files.get(path)
        if file and file.stamp == stamp:
            return file
        file = _IdentityFile(stamp)
        self._files[path] = file
        file.public = _read_public_key(path.with_name(path.name + ".pub")) or _read_public_key(path)
        file.certificates = _read_certificates(path.with_name(path.name + "-cert.pub"), None)
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            file.is_missing = True
            file.problem = "no such file"
            return file
        except OSError as error:
            file.problem = error.strerror or "cannot be read"
            return file
        if stamp[1] > 1 << 20:
            file.problem = "too large for a key"
            return file
        if exposed and b"PRIVATE KEY" in data:  # authfile.c, sshkey_perm_ok
            file.is_exposed = True
            file.problem = "ignored because other users can read it"
        elif file.public is None or b"PRIVATE KEY" in data:
            try:
                file.private = asyncssh.import_private_key(data)
                if file.private.get_algorithm().startswith("sk-") and not sk_available:
                    file.private = None
                    file.needs_token = True
                    file.problem = _HARDWARE_KEY
            except asyncssh.KeyImportError as error:
                # asyncssh has no error code for `Passphrase must be specified to import encrypted private keys`.
                if file.public and file.public.get_algorithm().startswith("sk-") and not sk_available:
                    file.needs_token = True
                    file.problem = _HARDWARE_KEY
                elif known := self._unlocked.get(data):
                    file.private = known
                elif str(error).startswith("Passphrase"):
                    file.encrypted = data
                    file.problem = "encrypted: add it to an agent with ssh-add"
                else:
                    file.problem = clean(str(error), 100)
        return file


def negotiate_signature(
    pair: asyncssh.SSHKeyPair, ours: Sequence[str] | None, theirs: Collection[str], version: str
) -> bool:
    """Set the signature algorithm as ssh does (sshconnect2.c, key_sig_algorithm). On False, offering the key would waste an attempt.

    `ours` is PubkeyAcceptedAlgorithms; None allows SHA-1 as a last resort. `theirs` is the server's `server-sig-algs`, possibly empty.
    `version` is its banner.
    """
    name = pair.algorithm.decode()
    ending = _CERTIFICATE if name.endswith(_CERTIFICATE) else ""
    if name != f"ssh-rsa{ending}":  # other key types have only one algorithm
        return name in ours if ours is not None else not name.startswith("ssh-dss")
    allowed = ours if ours is not None else [kind + ending for kind in _RSA]
    if not theirs:
        theirs = ("ssh-rsa",)
    elif "OpenSSH_7.4" in version and not ending:  # supports SHA-2 without announcing it
        theirs = _RSA
    for kind in allowed:
        algorithm = kind.removesuffix(ending)
        if kind.endswith(ending) and algorithm in _RSA and algorithm in theirs:
            pair.sig_algorithms = (algorithm.encode(),)
            pair.set_sig_algorithm(algorithm.encode())
            if ending and not _OLD.search(version):
                pair.algorithm = kind.encode()  # else asyncssh offers the certificate twice, under two names
            return True
    return False


def _defaults() -> list[Path]:
    folder = Path("~/.ssh").expanduser()
    return [folder / name for name in DEFAULT_KEYS]


def _read_public_key(path: Path) -> asyncssh.SSHKey | None:
    """Read a public key, or the unencrypted public part of a private key."""
    try:
        return asyncssh.read_public_key(path)
    except (OSError, ValueError):
        return None


def _read_certificates(path: Path, offer: KeyOffer | None) -> list[asyncssh.SSHCertificate]:
    try:
        return [cert for cert in asyncssh.load_certificates(str(path)) if not cert.is_x509]
    except (OSError, ValueError) as error:
        if offer is not None:
            offer.skipped.append(f"{path} ({clean(str(error), 80)})")
        return []
