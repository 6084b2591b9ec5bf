"""Decrypt ansible-vault values and files on demand ("Vault payload format 1.1 - 1.2" in Ansible's documentation).

Passwords come from the files or programs in Ansible's configuration, never from a prompt. Decrypted values stay in memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .._base import inputs
from ..errors import InventoryError, StateError
from ..model import clean
from . import ansible_cfg, documents
from .documents import VaultValue
from .templates import CONNECTION, TemplateError
from .tree import InventoryTree

TIMEOUT = 20.0
"""Seconds allowed for a password program."""
HINT = "set `vault_password_file` in ansible.cfg, or ANSIBLE_VAULT_PASSWORD_FILE"
_CORRECT_HINT = "correct it, or `vault_password_file` in ansible.cfg"
_NAMES = "vault-names.json"
_MAX_CACHED = 200


class VaultError(TemplateError):
    """A value cannot be decrypted. The message continues the phrase `is encrypted, and`."""


@dataclass(frozen=True, slots=True)
class _VaultFile:
    """An encrypted file of variables."""

    path: Path
    text: str
    digest: str
    owner: str
    """The group or host that it belongs to."""

    def hash_name(self, name: str) -> str:
        """Hash a variable name, so that the cache does not reveal it."""
        return _digest(f"{name}\0{self.digest}")[:12]


class Vault:
    """The encrypted values and files of one inventory."""

    def __init__(self, is_unlocked: bool = False) -> None:
        self.mentioned: set[str] = set()
        """Names in the templates of variables that gridtui needs."""
        self._files: dict[Path, _VaultFile] = {}
        self._unlocked = is_unlocked
        self._known: dict[str, frozenset[str]] | None = None
        self._passwords: list[tuple[str, bytes]] | None = None
        self._password_error = VaultError("no vault password file is set", HINT)
        self._plain: dict[str, str | VaultError] = {}

    def decrypt_value(self, value: VaultValue) -> Any:
        """Decrypt a value. Raises VaultError."""
        return value.plain if value.text is None else self._decrypt(value.text)

    @property
    def has_files(self) -> bool:
        """Whether there is an encrypted file of variables."""
        return bool(self._files)

    def variables(self, path: Path, text: str, owner: str) -> dict[str, Any]:
        """Return the variables of an encrypted file. Empty until `unlock`, because getting the password may run a program."""
        file = self._files.setdefault(path, _VaultFile(path, text, _digest(text), owner))
        if self._unlocked:
            with contextlib.suppress(VaultError):
                return {name: VaultValue(plain=value) for name, value in self._contents(file).items()}
        return {}

    def mark_encrypted(self, tree: InventoryTree, sources: Sequence[Path]) -> None:
        """Mark values from encrypted files as encrypted: ansible-inventory prints them as plain text."""
        for path in list_encrypted_files(sources):
            self.variables(path, path.read_text("utf-8", "replace"), "all")
        for file in self._files.values():
            with contextlib.suppress(VaultError):
                values = self._contents(file)
                for host in tree.hosts.values():
                    same = [name for name, value in values.items() if name in host.vars and host.vars[name] == value]
                    host.vars.update({name: VaultValue(plain=values[name]) for name in same})

    def is_needed(self) -> bool:
        """Whether a file that is still encrypted sets anything that gridtui needs."""
        return not self._unlocked and any(
            "" in hashes or any(file.hash_name(name) in hashes for name in self.mentioned)
            for file in self._files.values()
            if (hashes := self._name_hashes(file))
        )

    def unlock(self) -> bool:
        """Unlock the files for `variables` if they are needed, and return whether they were."""
        needed = self.is_needed()
        self._unlocked |= needed
        return needed

    def find_hidden(self, name: str, owners: Container[str]) -> TemplateError | None:
        """Return an error if an undefined variable may be set in an undecryptable file of one of `owners`."""
        for file in self._files.values():
            if file.owner not in owners:
                continue
            hashes = self._name_hashes(file)
            if hashes is not None and file.hash_name(name) not in hashes:
                continue
            self.mentioned.add(name)
            try:
                self._contents(file)
            except VaultError as error:
                how = "may be" if hashes is None else "is"
                what = f"`{clean(name, 80)}` {how} in {file.path}, which is encrypted"
                return TemplateError(f"{what}, and {error}", error.hint)
        return None

    def _name_hashes(self, file: _VaultFile) -> frozenset[str] | None:
        """Return the hashes of a file's variable names, plus '' if gridtui reads one directly; None if it cannot be decrypted.

        They are cached in the state directory, so that a check from cron does not run the password program every minute.
        """
        if self._known is None:
            self._known = _read_names()
        if file.digest not in self._known:
            try:
                names = list(self._contents(file))
            except VaultError:
                return None
            own = any(name in CONNECTION or name.startswith("gridtui_") for name in names)
            self._known[file.digest] = frozenset([*map(file.hash_name, names), *([""] if own else [])])
            _store_names(self._known)
        return self._known[file.digest]

    def _contents(self, file: _VaultFile) -> Mapping[str, Any]:
        plain = self._plain.get(file.digest)
        if plain is None:
            try:
                plain = self._decrypt(file.text)
            except VaultError as error:
                plain = error
            self._plain[file.digest] = plain
        if isinstance(plain, VaultError):
            raise plain
        try:
            data = documents.parse_yaml(plain, file.path, lambda _: None)
        except InventoryError as error:
            # Omit the reason: YAML errors can quote the decrypted text.
            self._plain[file.digest] = invalid = VaultError(f"line {error.line} of its plain text is not valid YAML")
            raise invalid from None
        return {name: value for name, value in data.items() if isinstance(name, str)} if isinstance(data, dict) else {}

    def _decrypt(self, text: str) -> str:
        if self._passwords is None:
            self._passwords = []
            for label, path in ansible_cfg.find_vault_passwords():
                try:
                    self._passwords.append((label, _read_password(label, path)))
                except VaultError as error:
                    self._password_error = error
        if not self._passwords:
            raise self._password_error
        return _decrypt(text, self._passwords)


def list_encrypted_files(sources: Sequence[Path]) -> Iterator[Path]:
    """The encrypted files of variables that ansible-inventory reads for these sources."""
    folders = {source if source.is_dir() else source.parent for source in map(Path.absolute, sources)}
    here = ansible_cfg.trusted_cwd()
    if here:
        folders.add(Path(here))
    kinds = ("group_vars", "host_vars")
    for path in sorted(path for folder in folders for kind in kinds for path in (folder / kind).rglob("*")):
        if path.is_file() and os.access(path, os.R_OK):
            with path.open("rb") as file:
                begin = file.read(len(documents.VAULT_HEADER))
            if begin == documents.VAULT_HEADER.encode():
                yield path


def _decrypt(text: str, passwords: Sequence[tuple[str, bytes]]) -> str:
    """Decrypt `text` with one of the (label, password) pairs. Raises VaultError."""
    first, *lines = text.split() or [""]
    header = first.split(";")
    if len(header) < 3 or header[1] not in ("1.1", "1.2") or header[2] != "AES256":
        raise VaultError(
            f"its encryption format, `{clean(first, 60)}`, is unknown", "encrypt it again with ansible-vault"
        )
    label = header[3] if len(header) > 3 else ""
    for _, password in sorted(passwords, key=lambda pair: pair[0] != label):
        plain = _try_password("".join(lines), password)
        if plain is not None:
            return plain.decode("utf-8", "replace")
    raise VaultError("no vault password matches", _CORRECT_HINT)


def _try_password(body: str, password: bytes) -> bytes | None:
    """Return the plain text, or None for a wrong password. Raises VaultError."""
    import hmac

    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # a dependency of asyncssh

    try:
        salt, digest, data = (bytes.fromhex(part.decode()) for part in bytes.fromhex(body).split(b"\n"))
    except ValueError:
        raise VaultError("its text is damaged") from None
    keys = hashlib.pbkdf2_hmac("sha256", password, salt, 10_000, 80)
    if not hmac.compare_digest(hmac.digest(keys[32:64], data, "sha256"), digest):
        return None
    reader = Cipher(algorithms.AES(keys[:32]), modes.CTR(keys[64:])).decryptor()
    padded = reader.update(data) + reader.finalize()
    return padded[: -padded[-1]] if padded else padded


def _read_password(label: str, path: Path) -> bytes:
    """Read a password file or run a password program. Raises VaultError."""
    if str(path) in ("prompt", "prompt_ask_vault_pass"):
        raise VaultError("Ansible is configured to prompt for the password, which gridtui never does", HINT)
    path = Path(os.path.abspath(path))
    try:
        is_program = path.stat().st_mode & 0o111 and not path.is_dir()
        if is_program:
            password = _run([str(path), *(["--vault-id", label] if path.stem.endswith("-client") else [])])
        else:
            password = inputs.read_file(path)
    except OSError as error:
        raise VaultError(f"the vault password file {path} cannot be read: {error.strerror}", _CORRECT_HINT) from None
    if not password.strip():
        raise VaultError(f"the vault password file {path} is empty", _CORRECT_HINT)
    return password.strip(b"\r\n") if is_program else password.strip()


def _run(argv: list[str]) -> bytes:
    """Run a password program in its own session, where it has no terminal to prompt on."""
    import subprocess  # 10 ms

    try:
        done = subprocess.run(
            argv, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT, check=False, start_new_session=True
        )
    except subprocess.TimeoutExpired:
        raise VaultError(
            f"the vault password program {argv[0]} timed out after {TIMEOUT:.0f} s", _CORRECT_HINT
        ) from None
    if done.returncode:
        raise VaultError(f"the vault password program {argv[0]} failed with status {done.returncode}", _CORRECT_HINT)
    return done.stdout


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _read_names() -> dict[str, frozenset[str]]:
    """Load the cache that maps file digests to hashed variable names."""
    from .._base import store

    try:
        document = store.read_json(store.ensure_state_dir() / _NAMES)
        files = document.get("files") if isinstance(document, dict) else None
        return {str(digest): frozenset(map(str, hashes)) for digest, hashes in (files or {}).items()}
    except (StateError, TypeError, AttributeError):
        return {}


def _store_names(known: Mapping[str, frozenset[str]]) -> None:
    from .._base import store

    files = {digest: sorted(hashes) for digest, hashes in [*known.items()][-_MAX_CACHED:]}
    with contextlib.suppress(StateError):  # the next run decrypts the file again
        store.write_json(store.ensure_state_dir() / _NAMES, {"schema": 1, "files": files})
