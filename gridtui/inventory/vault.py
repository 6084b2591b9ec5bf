"""Decrypt ansible-vault values and files on demand ("Vault payload format 1.1 - 1.2" in Ansible's documentation).

Passwords come from the files or programs in Ansible's configuration, never from a prompt. Decrypted values stay in
memory.

Getting a password may run a program, so encrypted files of variables start out *locked*: they count as empty. They are
unlocked only if one of them sets a variable that gridtui needs. To know that without the password, hashes of the
variable names in each file are cached in the state directory.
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
_NAMES_CACHE = "vault-names.json"
_MAX_CACHED = 200
_ALWAYS_NEEDED = ""
"""Among the name hashes of a file, this says that it sets a variable that gridtui reads directly."""
_PBKDF2_ITERATIONS = 10_000
_EXECUTE_BITS = 0o111


class VaultError(TemplateError):
    """A value cannot be decrypted. The message continues the phrase `is encrypted, and`."""


@dataclass(frozen=True, slots=True)
class _VaultFile:
    """An encrypted file of variables."""

    path: Path
    text: str
    """Still encrypted."""
    digest: str
    """The hash of `text`."""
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
        self._hashes_by_digest: dict[str, frozenset[str]] | None = None
        """The name hashes of each file. None until the cache is read."""
        self._passwords: list[tuple[str, bytes]] | None = None
        """Each password with its label. None until the first one is needed."""
        self._password_error = VaultError("no vault password file is set", HINT)
        """What to raise if there is no password."""
        self._plain: dict[str, str | VaultError] = {}
        """The decrypted text of each file, or the reason why there is none, by digest."""

    def decrypt_value(self, value: VaultValue) -> Any:
        """Decrypt a value. Raises VaultError."""
        return value.plain if value.text is None else self._decrypt(value.text)

    @property
    def has_files(self) -> bool:
        """Whether there is an encrypted file of variables."""
        return bool(self._files)

    def variables(self, path: Path, text: str, owner: str) -> dict[str, Any]:
        """Register an encrypted file of the group or host `owner`, and return its variables.

        `text` is the file's encrypted content. The result is empty while the files are locked, or if this one cannot be
        decrypted. Each value is wrapped in a VaultValue, which prints as `<vault>`.
        """
        file = self._files.setdefault(path, _VaultFile(path, text, _digest(text), owner))
        if self._unlocked:
            with contextlib.suppress(VaultError):
                return {name: VaultValue(plain=value) for name, value in self._contents(file).items()}
        return {}

    def mark_encrypted(self, tree: InventoryTree, sources: Sequence[Path]) -> None:
        """Mark the hosts' values from encrypted files as encrypted: ansible-inventory prints them as plain text."""
        for path in list_encrypted_files(sources):
            self.variables(path, path.read_text("utf-8", "replace"), owner="all")  # only to register the file

        for file in self._files.values():
            try:
                secrets = self._contents(file)
            except VaultError:
                continue
            for host in tree.hosts.values():
                _mark_secrets(host.vars, secrets)

    def is_needed(self) -> bool:
        """Whether the files are still locked, and one of them sets anything that gridtui needs."""
        if self._unlocked:
            return False

        for file in self._files.values():
            hashes = self._name_hashes(file)
            if not hashes:  # it cannot be decrypted, or has no variables
                continue
            if _ALWAYS_NEEDED in hashes:
                return True
            if any(file.hash_name(name) in hashes for name in self.mentioned):
                return True
        return False

    def unlock(self) -> bool:
        """Unlock the files if they are needed. Returns True if this call did so: the variables must be read again."""
        if not self.is_needed():
            return False
        self._unlocked = True
        return True

    def find_hidden(self, name: str, owners: Container[str]) -> TemplateError | None:
        """Explain why the variable `name` seems to be undefined, if a file that cannot be decrypted may set it.

        Returns that error, or None. Only the files of `owners` count, which are a host and its groups. If any of these
        files may set the variable, `name` is added to `mentioned`, so that `unlock` finds the file needed.
        """
        for file in self._files.values():
            if file.owner not in owners:
                continue
            hashes = self._name_hashes(file)
            is_known_to_lack_name = hashes is not None and file.hash_name(name) not in hashes
            if is_known_to_lack_name:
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
        """Return the hashes of a file's variable names, or None if they are not cached and it cannot be decrypted.

        They are cached in the state directory, so that a check from cron does not run the password program every
        minute. They include `_ALWAYS_NEEDED` if gridtui reads one of the variables directly.
        """
        if self._hashes_by_digest is None:
            self._hashes_by_digest = _read_names()
        if file.digest in self._hashes_by_digest:
            return self._hashes_by_digest[file.digest]

        try:
            names = list(self._contents(file))
        except VaultError:
            return None
        hashes = frozenset(file.hash_name(name) for name in names)
        # gridtui reads its own variables, and those that say how to connect, such as `ansible_host`.
        if any(name in CONNECTION or name.startswith("gridtui_") for name in names):
            hashes |= {_ALWAYS_NEEDED}

        self._hashes_by_digest[file.digest] = hashes
        _store_names(self._hashes_by_digest)
        return hashes

    def _contents(self, file: _VaultFile) -> Mapping[str, Any]:
        """Return the variables in an encrypted file, which is decrypted only once. Raises VaultError."""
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
            data = documents.parse_yaml(plain, file.path, warn=lambda _: None)
        except InventoryError as error:
            # Omit the reason: YAML errors can quote the decrypted text.
            invalid = VaultError(f"line {error.line} of its plain text is not valid YAML")
            self._plain[file.digest] = invalid
            raise invalid from None
        if not isinstance(data, dict):
            return {}
        return {name: value for name, value in data.items() if isinstance(name, str)}

    def _decrypt(self, text: str) -> str:
        """Decrypt a text with the configured passwords, which the first call reads. Raises VaultError."""
        if self._passwords is None:
            self._passwords = []
            for label, path in ansible_cfg.find_vault_passwords():
                try:
                    self._passwords.append((label, _read_password(label, path)))
                except VaultError as error:
                    self._password_error = error
        if not self._passwords:
            raise self._password_error
        return _decrypt_with_passwords(text, self._passwords)


def _mark_secrets(variables: dict[str, Any], secrets: Mapping[str, Any]) -> None:
    """Turn each of `variables` into a VaultValue if `secrets` has the same value under the same name."""
    for name, secret in secrets.items():
        if name in variables and variables[name] == secret:
            variables[name] = VaultValue(plain=secret)


def list_encrypted_files(sources: Sequence[Path]) -> Iterator[Path]:
    """Yield the encrypted files of variables that ansible-inventory reads for these sources."""
    folders = set()
    for source in sources:
        absolute = source.absolute()
        folders.add(absolute if absolute.is_dir() else absolute.parent)
    cwd = ansible_cfg.trusted_cwd()  # '' if it is gone, or if everyone may write to it
    if cwd:
        folders.add(Path(cwd))

    paths: list[Path] = []
    for folder in folders:
        paths += (folder / "group_vars").rglob("*")
        paths += (folder / "host_vars").rglob("*")
    for path in sorted(paths):
        if _is_encrypted_file(path):
            yield path


def _is_encrypted_file(path: Path) -> bool:
    if not path.is_file() or not os.access(path, os.R_OK):
        return False
    header = documents.VAULT_HEADER.encode()
    with path.open("rb") as file:
        return file.read(len(header)) == header


def _decrypt_with_passwords(text: str, passwords: Sequence[tuple[str, bytes]]) -> str:
    """Decrypt `text` with one of the (label, password) pairs. Raises VaultError."""
    header, *lines = text.split() or [""]  # an empty text gets an empty header, which `_parse_header` rejects
    wanted_label = _parse_header(header)
    body = "".join(lines)

    # The label is only a hint on which password to try first.
    with_label = [password for label, password in passwords if label == wanted_label]
    others = [password for label, password in passwords if label != wanted_label]
    for password in with_label + others:
        plain = _try_password(body, password)
        if plain is not None:
            return plain.decode("utf-8", "replace")
    raise VaultError("no vault password matches", _CORRECT_HINT)


def _parse_header(header: str) -> str:
    """Check a header such as `$ANSIBLE_VAULT;1.2;AES256;LABEL`, and return its label or ''. Raises VaultError."""
    match header.split(";"):
        case [_, "1.1" | "1.2", "AES256"]:
            return ""
        case [_, "1.1" | "1.2", "AES256", label, *_]:
            return label
    raise VaultError(f"its encryption format, `{clean(header, 60)}`, is unknown", "encrypt it again with ansible-vault")


def _try_password(body: str, password: bytes) -> bytes | None:
    """Decrypt `body`, the text after a vault's header. Return None for a wrong password. Raises VaultError."""
    import hmac

    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # a dependency of asyncssh

    # The body is the hex form of three lines, each of which is in hex again.
    try:
        lines = bytes.fromhex(body).split(b"\n")
        salt, signature, ciphertext = (bytes.fromhex(line.decode()) for line in lines)
    except ValueError:
        raise VaultError("its text is damaged") from None

    keys = hashlib.pbkdf2_hmac("sha256", password, salt, _PBKDF2_ITERATIONS, dklen=80)
    cipher_key = keys[:32]
    signing_key = keys[32:64]
    initial_counter = keys[64:]
    if not hmac.compare_digest(hmac.digest(signing_key, ciphertext, "sha256"), signature):
        return None

    decryptor = Cipher(algorithms.AES(cipher_key), modes.CTR(initial_counter)).decryptor()
    padded = decryptor.update(ciphertext) + decryptor.finalize()
    if not padded:
        return b""
    padding_length = padded[-1]  # PKCS #7
    return padded[:-padding_length]


def _read_password(label: str, path: Path) -> bytes:
    """Read a password file or run a password program. Raises VaultError.

    `label` is the name that Ansible's configuration gives the password, as in `prod@FILE`.
    """
    if str(path) in ("prompt", "prompt_ask_vault_pass"):
        raise VaultError("Ansible is configured to prompt for the password, which gridtui never does", HINT)

    path = Path(os.path.abspath(path))
    try:
        is_program = path.stat().st_mode & _EXECUTE_BITS and not path.is_dir()
        if not is_program:
            password = inputs.read_file(path)
        elif path.stem.endswith("-client"):  # Ansible's name for a program that knows several passwords
            password = _run([str(path), "--vault-id", label])
        else:
            password = _run([str(path)])
    except OSError as error:
        raise VaultError(f"the vault password file {path} cannot be read: {error.strerror}", _CORRECT_HINT) from None

    if not password.strip():
        raise VaultError(f"the vault password file {path} is empty", _CORRECT_HINT)
    # As in Ansible, a program's password may begin or end with spaces, and a file's may not.
    return password.strip(b"\r\n") if is_program else password.strip()


def _run(argv: list[str]) -> bytes:
    """Run a password program and return its output. In its own session, it has no terminal to prompt on."""
    import subprocess  # takes 10 ms to import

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
        document = store.read_json(store.ensure_state_dir() / _NAMES_CACHE)
        if not isinstance(document, dict):
            return {}
        files = document.get("files") or {}
        return {str(digest): frozenset(map(str, hashes)) for digest, hashes in files.items()}
    except StateError, TypeError, AttributeError:  # a damaged cache counts as empty
        return {}


def _store_names(hashes_by_digest: Mapping[str, frozenset[str]]) -> None:
    """Write the cache for `_read_names`, with only the newest files."""
    from .._base import store

    newest = list(hashes_by_digest.items())[-_MAX_CACHED:]
    files = {digest: sorted(hashes) for digest, hashes in newest}
    with contextlib.suppress(StateError):  # the next run decrypts the file again
        store.write_json(store.ensure_state_dir() / _NAMES_CACHE, {"schema": 1, "files": files})
