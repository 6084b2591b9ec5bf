"""Find the OpenSSH masters that all gridtui processes of a user share, for logins that only the system's `ssh` can make.

Each has a socket that is named after its login. `interactive` opens them. The socket of a master that the user opened is linked there.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shlex
import socket
import stat
import tempfile
from collections.abc import Iterable
from pathlib import Path

from .._base import platform, store
from ..errors import LoginError, ResolveError, StateError
from ..model import Node
from ..settings import SshSettings, state_folder
from . import config as ssh_config
from .errors import LoginDenied
from .route import Route, RouteCache, build_jump_node

_NAME = 12
"""Characters in a socket's name."""


class InteractiveLoginError(LoginError):
    """A login needs a person, or the person's answer was rejected."""


class InteractiveLoginDenied(InteractiveLoginError, LoginDenied):
    """The server has accepted no key, but a person could log in."""


def _get_folder() -> Path:
    """Not in XDG_RUNTIME_DIR, which cron lacks."""
    folder = state_folder() / "ssh"
    if len(os.fsencode(folder)) + 1 + _NAME <= platform.MAX_CONTROL_PATH:
        return folder
    return Path(f"/tmp/gridtui-ssh-{os.geteuid()}-{_digest(folder)}")  # noqa: S108 - `_is_private` guards it


def _digest(content: object) -> str:
    return hashlib.sha256(os.fsencode(repr(content))).hexdigest()[:_NAME]


def _is_private(folder: Path) -> bool:
    try:
        info = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid() and not info.st_mode & 0o077


def _name_socket(route: Route) -> str:
    """A home directory may be shared by several controllers."""
    return _digest((socket.gethostname(), route.where, route.jump, route.proxy_command))


def prepare_socket(route: Route) -> Path:
    """Return the path for the login's socket, after creating its directory. Raises InteractiveLoginError."""
    folder = _get_folder()
    with contextlib.suppress(OSError, StateError):
        store.ensure_state_dir()
        folder.mkdir(mode=0o700, exist_ok=True)
    if not _is_private(folder):
        raise InteractiveLoginError(
            f"{route.where}: cannot keep the socket of ssh in {folder}",
            hint="make it your own directory, with mode 700",
        )
    return folder / _name_socket(route)


def connect(path: Path | str) -> socket.socket | None:
    """Connect to a master, which keeps it from expiring. Return None if none listens."""
    end = socket.socket(socket.AF_UNIX)
    end.setblocking(False)
    try:
        end.connect(os.fspath(path))
    except OSError:
        end.close()
        return None
    return end


def is_listening(path: Path | str) -> bool:
    end = connect(path)
    if end:
        end.close()
    return end is not None


def claim(path: Path) -> bool:
    """Return whether a master listens. If not, remove its socket, which ssh would not replace."""
    listens = is_listening(path)
    if not listens:
        path.unlink(missing_ok=True)
    return listens


def find(route: Route) -> Path | None:
    """Return the socket of the login's master, if it runs."""
    folder = _get_folder()
    return path if _is_private(folder) and is_listening(path := folder / _name_socket(route)) else None


def find_for(node: Node, settings: SshSettings) -> Path | None:
    """Like `find`. Blocks while `ssh -G` runs. Raises ResolveError."""
    return find(RouteCache(settings).route(node)) if not node.local and _is_private(_get_folder()) else None


def list_for(nodes: Iterable[Node], settings: SshSettings) -> dict[Path, tuple[Node, bool]]:
    """Map the sockets on the way to `nodes` to their login, and whether that is one of `nodes`. Blocks while `ssh -G` runs."""
    logins: dict[Path, tuple[Node, bool]] = {}
    routes = RouteCache(settings)
    for node in nodes if _is_private(_get_folder()) else ():
        with contextlib.suppress(ResolveError):
            jump = () if node.local else routes.route(node).jump
            for hop in (build_jump_node(spec, jump[:at], node) for at, spec in enumerate(jump)):
                path = find(routes.route(hop))
                if path:
                    logins.setdefault(path, (hop, False))
            if not node.local and (path := find(routes.route(node))):
                logins[path] = node, True
    return logins


def adopt(node: Node, settings: SshSettings) -> Path | None:
    """Share the master at the node's ControlPath, if one runs. Blocks while `ssh -G` runs. Raises SshError."""
    theirs = ssh_config.query_control_path(node, settings)
    if not theirs or not is_listening(theirs):
        return None
    path = prepare_socket(RouteCache(settings).route(node))
    if not is_listening(path):
        with contextlib.suppress(OSError), tempfile.TemporaryDirectory(dir=path.parent) as folder:
            Path(folder, "link").symlink_to(os.path.abspath(theirs))
            Path(folder, "link").replace(path)
    return path if is_listening(path) else None


def client_argv(path: Path, *options: str) -> list[str]:
    """Return the arguments of an ssh that uses this master or fails. Without ProxyCommand it would try a login of its own."""
    fixed = ["-F", os.devnull, "-S", str(path).replace("%", "%%"), "-o", "ProxyCommand=false", "-o", "LogLevel=ERROR"]
    return ["ssh", *fixed, "-T", *options, "master"]


def build_tunnel_command(path: Path, host: str, port: int) -> str:
    """Return a ProxyCommand that connects from the master's host to a port."""
    return shlex.join(client_argv(path, "-W", f"[{host}]:{port}"))
