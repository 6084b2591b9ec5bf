"""Sign with the user's SSH key through `ssh-keygen -Y sign`. Never prompts. All functions block."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from .entries import NAMESPACE

TIMEOUT = 5.0
"""Seconds; an agent may wait for a confirmation."""
DISABLED = "none"
_DEFAULT_FILES = ("~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa")


class SshSigner:
    """Uses `key` if it is set. Otherwise uses a key that has logged in, else the first that works of `identities` and ssh's default files.

    Only a key that has signed without asking is used through the agent: any other might open a dialog at every change.
    """

    def __init__(self, key: str, identities: Iterable[str] = ()) -> None:
        self.key = key
        self.login_keys: dict[str, bool] = {}
        """See `Keyring.list_login_keys`."""
        self._identities = identities
        self._working: tuple[Path | str, bool] | None = None

    def needs_login(self) -> bool:
        """Whether only a login can tell which key to use."""
        if self.key or self.login_keys:
            return False
        return bool(os.environ.get("SSH_AUTH_SOCK")) or len(_find_files([*self._identities, *_DEFAULT_FILES])) > 1

    def sign(self, data: bytes) -> str:
        """Return the signature in base64, or "" if no key can sign."""
        for key, use_agent in chain([self._working] if self._working else [], self._list_choices()):
            signature = _sign(key, data, use_agent)
            if signature:
                self._working = key, use_agent
                return signature
        return ""

    def public_keys(self) -> list[str]:
        """Return `TYPE BASE64` of every key that may have signed this user's log."""
        if self.key == DISABLED:
            return SshSigner("", self._identities).public_keys()
        lines = _run(["ssh-add", "-L"]).splitlines() if os.environ.get("SSH_AUTH_SOCK") else []
        files = _find_files([self.key, *self._identities, *_DEFAULT_FILES])
        return list(filter(None, [*map(_shorten, lines), *map(_read_public_key, files)]))

    def _list_choices(self) -> Iterator[tuple[Path | str, bool]]:
        """Yield key files or public keys, and whether the agent may sign."""
        if self.key:
            yield from ((path, True) for path in _find_files([self.key]) if self.key != DISABLED)
            return
        files = {_read_public_key(path): path for path in _find_files([*self._identities, *_DEFAULT_FILES])}
        for key in dict.fromkeys([*self.login_keys, *files]):
            if key and not key.startswith("sk-"):  # a security key would wait for a touch
                if key in files:
                    yield files[key], False
                if self.login_keys.get(key):
                    yield key, True


def _find_files(names: Iterable[str]) -> list[Path]:
    return [path for name in dict.fromkeys(names) if os.path.isfile(path := Path(os.path.expanduser(name)))]


def _read_public_key(path: Path) -> str:
    try:
        return _shorten(Path(f"{str(path).removesuffix('.pub')}.pub").read_text("utf-8", "replace"))
    except OSError:
        return _shorten(_run(["ssh-keygen", "-y", "-P", "", "-f", str(path)]))


def _shorten(line: str) -> str:
    return " ".join(line.split()[:2])


def _sign(key: Path | str, data: bytes, use_agent: bool) -> str:
    if isinstance(key, str):
        try:
            with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".pub") as file:
                print(key, file=file, flush=True)
                return _sign(Path(file.name), data, use_agent)
        except OSError:
            return ""
    lines = _run(["ssh-keygen", "-Y", "sign", "-n", NAMESPACE, "-P", "", "-f", str(key)], data, use_agent).splitlines()
    return "".join(lines[1:-1])


def _run(argv: list[str], data: bytes = b"", use_agent: bool = True) -> str:
    """Return the output, or "" on any failure."""
    env = {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}
    if not use_agent:
        env.pop("SSH_AUTH_SOCK", None)  # ssh-keygen prefers the agent's copy of a key
    try:
        done = subprocess.run(
            argv, input=data, capture_output=True, timeout=TIMEOUT, env=env, start_new_session=True, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode("utf-8", "replace")
