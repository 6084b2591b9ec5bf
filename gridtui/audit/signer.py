"""Sign with the user's SSH key through `ssh-keygen -Y sign`. Never prompts. All functions block."""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from .entries import NAMESPACE

TIMEOUT = 5.0
"""Seconds; an agent may wait for a confirmation."""
DISABLED = "none"
_DEFAULT_FILES = ("~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa")


class SshSigner:
    """Uses `key` if it is set. Otherwise uses the first that works of the agent's keys, `identities` and ssh's default files."""

    def __init__(self, key: str, identities: Iterable[str] = ()) -> None:
        self.key = key
        self._identities = identities
        self._working: Path | str = ""

    def sign(self, data: bytes) -> str:
        """Return the signature in base64, or "" if no key can sign."""
        if self._working and (signature := _sign(self._working, data)):
            return signature
        for key in self._list_keys():
            if signature := _sign(key, data):
                self._working = key
                return signature
            if isinstance(key, str):
                break  # the agent refused; do not ask it again for each key
        return ""

    def public_keys(self) -> list[str]:
        """Return `TYPE BASE64` of every key that may have signed this user's log."""
        lines = []
        for key in (*self._list_keys(), *(SshSigner("", self._identities)._list_keys() if self.key else ())):
            if isinstance(key, str):
                lines.append(key)
                continue
            try:
                lines.append(Path(f"{str(key).removesuffix('.pub')}.pub").read_text("utf-8", "replace"))
            except OSError:
                lines.append(_run(["ssh-keygen", "-y", "-P", "", "-f", str(key)]))
        return [" ".join(line.split()[:2]) for line in lines if line.strip()]

    def _list_keys(self) -> Iterator[Path | str]:
        """Yield key files, and the agent's public keys as text."""
        if self.key == DISABLED:
            return
        if not self.key and os.environ.get("SSH_AUTH_SOCK"):
            # A security key would wait for a touch at every change.
            lines = _run(["ssh-add", "-L"]).splitlines()
            yield from (line for line in lines if not line.startswith("sk-") and "-cert-" not in line.split()[0])
        names = [self.key] if self.key else dict.fromkeys((*self._identities, *_DEFAULT_FILES))
        yield from filter(os.path.isfile, (Path(os.path.expanduser(name)) for name in names))


def _sign(key: Path | str, data: bytes) -> str:
    if isinstance(key, str):
        try:
            with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".pub") as file:
                print(key, file=file, flush=True)
                return _sign(Path(file.name), data)
        except OSError:
            return ""
    lines = _run(["ssh-keygen", "-Y", "sign", "-n", NAMESPACE, "-P", "", "-f", str(key)], data).splitlines()
    return "".join(lines[1:-1])


def _run(argv: list[str], data: bytes = b"") -> str:
    """Return the output, or "" on any failure."""
    env = {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}
    try:
        done = subprocess.run(
            argv, input=data, capture_output=True, timeout=TIMEOUT, env=env, start_new_session=True, check=True
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode("utf-8", "replace")
