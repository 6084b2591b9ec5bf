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


@renamed_members(words="without_comment", opens="can_sign")
@dataclass(frozen=True, slots=True)
class ControllerKey:
    """A key pair. `public` is a line for authorized_keys, with a sanitised comment."""

    public: str
    file: Path | None = None
    """The private key; None if only an agent has it."""
    agent: str | None = None
    """The agent's socket."""

    @property
    def fingerprint(self) -> str:
        """`SHA256:...`, as ssh-keygen shows it."""
        return str(paramiko.PKey.from_type_string(*self._parts()).fingerprint)

    @property
    def without_comment(self) -> str:
        """The public key without its comment, for comparisons."""
        return " ".join(self.public.split()[:2])

    @contextmanager
    def signer(self) -> Iterator[paramiko.PKey | None]:
        """Yield a key that signs without a prompt: from the agent, else from an unencrypted file, else None."""
        _, blob = self._parts()
        if self.agent:
            with _agent_keys(self.agent) as loaded:
                for key in loaded:
                    if key.asbytes() == blob:
                        yield key
                        return
        yield self._load_private_key()

    def can_sign(self) -> bool:
        with self.signer() as key:
            return key is not None

    def _load_private_key(self) -> paramiko.PKey | None:
        if self.file:
            with suppress(OSError, ValueError, TypeError, paramiko.SSHException):
                inputs.read_file(self.file)  # paramiko reads without a limit
                return paramiko.PKey.from_path(self.file)
        return None

    def _parts(self) -> tuple[str, bytes]:
        kind, blob = self.public.split()[:2]
        return kind, base64.b64decode(blob)


def find_key(route: Route, named: Path | None = None) -> ControllerKey:
    """Find the key to install. Raises UsageError.

    In order: `named` (private or public), the inventory's or ssh_config's, the default files, the agent's first key.
    """
    if named:
        return _load_key(named, route.agent)
    for path in route.identities if route.identities is not None else _default_paths():
        if path.exists() or _public_path(path).exists():
            return _load_key(path, route.agent)
    if route.agent and (loaded := _first_agent_key(route.agent)):
        return loaded
    raise UsageError("no SSH key to install", hint="create one with `ssh-keygen -t ed25519`, or pass --key")


def _default_paths() -> list[Path]:
    return [Path("~/.ssh", name).expanduser() for name in DEFAULTS]


def _public_path(path: Path) -> Path:
    return path if path.suffix == ".pub" else path.with_name(path.name + ".pub")


def _load_key(path: Path, agent: str | None) -> ControllerKey:
    path = path.expanduser()
    private = path.with_suffix("") if path.suffix == ".pub" else path
    public_path = _public_path(path)
    try:
        text = inputs.read_file(public_path).decode("utf-8", "replace")
    except FileNotFoundError:
        return ControllerKey(_derive_public_key(private), private, agent)
    except OSError as error:
        raise UsageError(f"cannot read {public_path}: {error.strerror}") from None
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    if len(lines) != 1 or not (match := _PUBLIC.fullmatch(lines[0].strip())):
        raise UsageError(f"{public_path}: invalid public key", hint="use a .pub file written by `ssh-keygen`")
    comment = clean(match["comment"] or "", 200)
    return ControllerKey(
        f"{match['kind']} {match['blob']} {comment}".rstrip(), private if private.exists() else None, agent
    )


def _derive_public_key(private: Path) -> str:
    """Derive the public key when there is no .pub file."""
    try:
        inputs.read_file(private)  # paramiko reads without a limit
        pair = paramiko.PKey.from_path(private)
    except FileNotFoundError:
        raise UsageError(f"{private}: no such key file") from None
    except OSError as error:
        raise UsageError(f"cannot read {private}: {error.strerror}") from None
    except (ValueError, TypeError, paramiko.SSHException):
        raise UsageError(
            f"{private}: the key is encrypted or invalid, and has no .pub file",
            hint=f"`ssh-keygen -yf {private} > {private}.pub`",
        ) from None
    return f"{pair.get_name()} {pair.get_base64()}"


def _first_agent_key(agent: str) -> ControllerKey | None:
    with _agent_keys(agent) as loaded:
        for key in loaded:
            line = f"{key.get_name()} {key.get_base64()}"
            if _PUBLIC.fullmatch(line):
                return ControllerKey(f"{line} {clean(getattr(key, 'comment', ''), 200)}".rstrip(), None, agent)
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
            connect(conn)
            self.conn = conn
        except BaseException:
            conn.close()
            raise
