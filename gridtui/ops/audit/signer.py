"""Sign with the user's SSH key through `ssh-keygen -Y sign`. Never prompts. All functions block.

A public key is always given as the text `TYPE BASE64`.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from .entries import NAMESPACE

TIMEOUT = 5.0
"""Seconds after which a program is given up. An agent may be waiting for a confirmation."""
DISABLED = "none"
"""The value of the setting `audit.key` that turns signing off."""
_DEFAULT_FILES = ("~/.ssh/id_ed25519", "~/.ssh/id_ecdsa", "~/.ssh/id_rsa")


class SshSigner:
    """Chooses one of the user's SSH keys, and signs with it.

    It uses the file `key` if that is set. Otherwise it prefers a key that has logged in to a node, and then takes the
    first that works of the files `identities` and ssh's default files. A key is used through the agent only if it has
    signed a login without asking: any other might open a dialog at every change.
    """

    def __init__(self, key: str, identities: Iterable[str] = ()) -> None:
        self.key = key
        self.login_keys: dict[str, bool] = {}
        """The public keys that have logged in, and whether the agent may use each. See `Keyring.list_login_keys`."""
        self._identities = identities
        self._working: tuple[Path | str, bool] | None = None
        """The choice that has made the last signature."""

    def needs_login(self) -> bool:
        """Whether there may be several keys to choose from, and no login to a node has shown yet which one is used."""
        if self.key or self.login_keys:
            return False
        has_agent = bool(os.environ.get("SSH_AUTH_SOCK"))
        return has_agent or len(self._find_key_files()) > 1

    def sign(self, data: bytes) -> str:
        """Return the signature in base64, or "" if no key can sign."""
        for key, use_agent in self._list_choices():
            signature = _sign(key, data, use_agent)
            if signature:
                self._working = key, use_agent
                return signature
        return ""

    def public_keys(self) -> list[str]:
        """Return `TYPE BASE64` of every key that may have signed this user's log."""
        if self.key == DISABLED:  # earlier entries may still be signed
            return SshSigner(key="", identities=self._identities).public_keys()
        agent_lines = _run(["ssh-add", "-L"]).splitlines() if os.environ.get("SSH_AUTH_SOCK") else []
        files = _find_files([self.key, *self._identities, *_DEFAULT_FILES])
        keys = [_drop_comment(line) for line in agent_lines]
        keys += [_read_public_key(path) for path in files]
        return [key for key in keys if key]

    def _find_key_files(self) -> list[Path]:
        return _find_files([*self._identities, *_DEFAULT_FILES])

    def _list_choices(self) -> Iterator[tuple[Path | str, bool]]:
        """Yield the ways to sign, the best first: a key file or a public key, and whether the agent may sign."""
        if self._working:
            yield self._working
        if self.key == DISABLED:
            return
        if self.key:  # the user has chosen a key file, which the agent may use too
            for path in _find_files([self.key]):
                yield path, True
            return

        files_by_key = {_read_public_key(path): path for path in self._find_key_files()}
        for public_key in dict.fromkeys([*self.login_keys, *files_by_key]):
            if not public_key:  # it could not be read from its file
                continue
            if public_key.startswith("sk-"):  # a security key would wait for a touch
                continue
            if public_key in files_by_key:
                yield files_by_key[public_key], False
            may_use_agent = self.login_keys.get(public_key)
            if may_use_agent:
                yield public_key, True


def _find_files(names: Iterable[str]) -> list[Path]:
    """Return the files that exist, with `~` expanded. A repeated name counts once."""
    paths = [Path(os.path.expanduser(name)) for name in dict.fromkeys(names)]
    return [path for path in paths if os.path.isfile(path)]


def _read_public_key(path: Path) -> str:
    """Return the public key of a key file, from the `.pub` beside it or else from the file itself, or ""."""
    private_name = str(path).removesuffix(".pub")
    try:
        line = Path(f"{private_name}.pub").read_text("utf-8", "replace")
    except OSError:
        # -y prints the public key. The empty passphrase (-P) makes it fail instead of asking.
        line = _run(["ssh-keygen", "-y", "-P", "", "-f", str(path)])
    return _drop_comment(line)


def _drop_comment(line: str) -> str:
    """Return `TYPE BASE64` of a line `TYPE BASE64 COMMENT`."""
    return " ".join(line.split()[:2])


def _sign(key: Path | str, data: bytes, use_agent: bool) -> str:
    """Sign with a key file, or with the agent's key that has this public key. Return base64, or "" on failure."""
    if isinstance(key, str):
        # ssh-keygen takes a public key only from a file.
        try:
            with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".pub") as file:
                print(key, file=file, flush=True)
                return _sign(Path(file.name), data, use_agent)
        except OSError:
            return ""

    # The empty passphrase (-P) makes ssh-keygen fail instead of asking.
    output = _run(["ssh-keygen", "-Y", "sign", "-n", NAMESPACE, "-P", "", "-f", str(key)], data, use_agent)
    # The first and the last line only mark where the signature begins and ends.
    return "".join(output.splitlines()[1:-1])


def _run(argv: list[str], data: bytes = b"", use_agent: bool = True) -> str:
    """Run a program that may not prompt, with `data` as its input. Return its output, or "" on any failure."""
    env = {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}
    if not use_agent:
        env.pop("SSH_AUTH_SOCK", None)  # ssh-keygen prefers the agent's copy of a key
    try:
        done = subprocess.run(
            argv, input=data, capture_output=True, timeout=TIMEOUT, env=env, start_new_session=True, check=True
        )
    except OSError, subprocess.SubprocessError:
        return ""
    return done.stdout.decode("utf-8", "replace")
