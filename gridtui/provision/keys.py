"""Finds the controller's SSH key and signs with it, through an agent or the key file.

Only one key is installed and offered, because each rejected key counts towards MaxAuthTries.
"""

from __future__ import annotations

import base64
import re
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import paramiko
from paramiko.agent import AgentSSH

from .._base import inputs
from .._base.compat import renamed_members
from ..errors import UsageError
from ..model import clean
from ..ssh.keys import DEFAULTS
from ..ssh.route import Route

AGENT_TIMEOUT = 20.0
"""In seconds. A forwarded agent whose connection died never replies."""

_PUBLIC = re.compile(r"(?P<kind>[a-z0-9@.-]{4,64}) (?P<blob>[A-Za-z0-9+/=]{40,16384})(?: (?P<comment>.*))?")
"""A public key, as in a .pub file: `ssh-ed25519 AAAAC3Nz... ann@laptop`."""


@renamed_members(words="without_comment", opens="can_sign")
@dataclass(frozen=True, slots=True)
class ControllerKey:
    """The SSH key that gridtui installs on nodes and logs in with.

    `public` is a line for authorized_keys, with a sanitised comment.
    """

    public: str
    file: Path | None = None
    """The private key; None if only an agent has it."""
    agent: str | None = None
    """The agent's socket."""

    @property
    def fingerprint(self) -> str:
        """`SHA256:...`, as ssh-keygen shows it."""
        kind, blob = self._decode()
        return str(paramiko.PKey.from_type_string(kind, blob).fingerprint)

    @property
    def without_comment(self) -> str:
        """The public key without its comment, for comparisons."""
        return " ".join(self.public.split()[:2])

    @contextmanager
    def signer(self) -> Iterator[paramiko.PKey | None]:
        """Yield a key that signs without a prompt: from the agent, else from an unencrypted file, else None."""
        _, blob = self._decode()
        if self.agent:
            with _agent_keys(self.agent) as loaded:
                for key in loaded:
                    if key.asbytes() == blob:
                        yield key
                        return
        yield self._load_private_key()

    def can_sign(self) -> bool:
        """Whether the key can be used without a prompt for its passphrase."""
        with self.signer() as key:
            return key is not None

    def _load_private_key(self) -> paramiko.PKey | None:
        """Return the private key, or None if its file is missing, encrypted or invalid."""
        if self.file:
            with suppress(OSError, ValueError, TypeError, paramiko.SSHException):
                inputs.read_file(self.file)  # this refuses a huge file, which paramiko would read without a limit
                return paramiko.PKey.from_path(self.file)
        return None

    def _decode(self) -> tuple[str, bytes]:
        """Return the key's type, and its public data."""
        kind, blob = self.public.split()[:2]
        return kind, base64.b64decode(blob)


def find_key(route: Route, named: Path | None = None) -> ControllerKey:
    """Find the key to install on the node with these login parameters. Raises UsageError.

    `named` is the path of a private or public key, and wins if it is given. Next is the first existing key file among
    those that the inventory or ssh_config names, or among ssh's default files if they name none. Last is the first key
    of the SSH agent.
    """
    if named:
        return _load_key(named, route.agent)

    candidates = _default_paths() if route.identities is None else route.identities
    for path in candidates:
        if path.exists() or _public_path(path).exists():
            return _load_key(path, route.agent)

    agent_key = _first_agent_key(route.agent) if route.agent else None
    if agent_key:
        return agent_key
    raise UsageError("no SSH key to install", hint="create one with `ssh-keygen -t ed25519`, or pass --key")


def _default_paths() -> list[Path]:
    return [Path("~/.ssh", name).expanduser() for name in DEFAULTS]


def _public_path(path: Path) -> Path:
    return path if path.suffix == ".pub" else path.with_name(path.name + ".pub")


def _load_key(path: Path, agent: str | None) -> ControllerKey:
    """Load a key pair, given the path of either of its files. `agent` is the agent's socket. Raises UsageError."""
    path = path.expanduser()
    private = path.with_suffix("") if path.suffix == ".pub" else path
    public_path = _public_path(path)
    try:
        text = inputs.read_file(public_path).decode("utf-8", "replace")
    except FileNotFoundError:
        return ControllerKey(_derive_public_key(private), file=private, agent=agent)
    except OSError as error:
        raise UsageError(f"cannot read {public_path}: {error.strerror}") from None

    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    match = _PUBLIC.fullmatch(lines[0].strip()) if len(lines) == 1 else None
    if not match:
        raise UsageError(f"{public_path}: invalid public key", hint="use a .pub file written by `ssh-keygen`")
    comment = clean(match["comment"] or "", 200)
    public = f"{match['kind']} {match['blob']} {comment}".rstrip()
    return ControllerKey(public, file=private if private.exists() else None, agent=agent)


def _derive_public_key(private: Path) -> str:
    """Derive the public key when there is no .pub file."""
    try:
        inputs.read_file(private)  # this refuses a huge file, which paramiko would read without a limit
        pair = paramiko.PKey.from_path(private)
    except FileNotFoundError:
        raise UsageError(f"{private}: no such key file") from None
    except OSError as error:
        raise UsageError(f"cannot read {private}: {error.strerror}") from None
    except ValueError, TypeError, paramiko.SSHException:
        raise UsageError(
            f"{private}: the key is encrypted or invalid, and has no .pub file",
            hint=f"`ssh-keygen -yf {private} > {private}.pub`",
        ) from None
    return f"{pair.get_name()} {pair.get_base64()}"


def _first_agent_key(agent: str) -> ControllerKey | None:
    """Return the first valid key of the agent at this socket, or None."""
    with _agent_keys(agent) as loaded:
        for key in loaded:
            line = f"{key.get_name()} {key.get_base64()}"
            if _PUBLIC.fullmatch(line):
                comment = clean(getattr(key, "comment", ""), 200)
                return ControllerKey(f"{line} {comment}".rstrip(), file=None, agent=agent)
    return None


@contextmanager
def _agent_keys(path: str) -> Iterator[tuple[paramiko.PKey, ...]]:
    """Yield the agent's keys while connected; none if it does not respond."""
    agent: _AgentClient | None = None
    with suppress(OSError, paramiko.SSHException, EOFError):
        agent = _AgentClient(path)
    try:
        yield tuple(agent.get_keys()) if agent else ()
    finally:
        if agent:
            agent.conn.close()


class _AgentClient(AgentSSH):
    """An agent client with a socket path and a timeout. paramiko's own supports only $SSH_AUTH_SOCK."""

    def __init__(self, path: str) -> None:
        super().__init__()
        conn = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            conn.settimeout(AGENT_TIMEOUT)
            conn.connect(path)
            connect: Any = self._connect  # type: ignore[attr-defined]  # not in the stubs
            connect(conn)  # the base class asks the agent for its keys here
            self.conn = conn
        except BaseException:
            conn.close()
            raise
