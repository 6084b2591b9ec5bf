"""Find the OpenSSH masters that all gridtui processes of a user share, for logins that need the system's `ssh`.

A "master" is an ssh process that has logged in, and lets other ssh processes use its connection through a socket. All
sockets are in one private folder, and each is named after its login. The module `interactive` opens the masters. If the
user has opened one, the folder gets a link to its socket.

A `Route` has the parameters of one login. Its `where` is `user@host`, and its `jump` has the jump hosts, first to last.
`RouteCache` finds a node's route by running `ssh -G`, which prints the effective ssh_config.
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

_NAME_LENGTH = 12
"""Characters in a socket's name."""


class InteractiveLoginError(LoginError):
    """A login needs a person, or the person's answer was rejected."""


class InteractiveLoginDenied(InteractiveLoginError, LoginDenied):
    """The server has accepted no key, but a person could log in."""


def _get_folder() -> Path:
    """Return the folder of the sockets: in the state directory, or in /tmp if their paths would be too long there.

    It is not in XDG_RUNTIME_DIR, because cron does not set that.
    """
    folder = state_folder() / "ssh"
    socket_path_length = len(os.fsencode(folder)) + len("/") + _NAME_LENGTH
    if socket_path_length <= platform.MAX_CONTROL_PATH:
        return folder
    return Path(f"/tmp/gridtui-ssh-{os.geteuid()}-{_digest(folder)}")  # noqa: S108 - `_is_private` guards it


def _digest(content: object) -> str:
    return hashlib.sha256(os.fsencode(repr(content))).hexdigest()[:_NAME_LENGTH]


def _is_private(folder: Path) -> bool:
    """Whether this is a real directory that belongs to us, and that no other user may use."""
    try:
        info = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(info.st_mode) and info.st_uid == os.geteuid() and not info.st_mode & 0o077


def _name_socket(route: Route) -> str:
    """Return the name of a login's socket. It depends on this machine's name, as several may share a home directory."""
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
    sock = socket.socket(socket.AF_UNIX)
    sock.setblocking(False)
    try:
        sock.connect(os.fspath(path))
    except OSError:
        sock.close()
        return None
    return sock


def is_listening(path: Path | str) -> bool:
    """Whether a master accepts connections at this socket."""
    sock = connect(path)
    if sock:
        sock.close()
    return sock is not None


def claim(path: Path) -> bool:
    """Return True if a master listens at this socket. Otherwise clear the way for a new master, and return False.

    That removes the socket of a dead master, because ssh would not replace it.
    """
    listens = is_listening(path)
    if not listens:
        path.unlink(missing_ok=True)
    return listens


def find(route: Route) -> Path | None:
    """Return the socket of the login's master, if it runs."""
    folder = _get_folder()
    if not _is_private(folder):
        return None
    path = folder / _name_socket(route)
    return path if is_listening(path) else None


def find_for(node: Node, settings: SshSettings) -> Path | None:
    """Return the socket of the node's master, if it runs. Blocks while `ssh -G` runs. Raises ResolveError."""
    if node.local or not _is_private(_get_folder()):
        return None
    return find(RouteCache(settings).route(node))


def list_for(nodes: Iterable[Node], settings: SshSettings) -> dict[Path, tuple[Node, bool]]:
    """Find the running masters of `nodes` and of their jump hosts. Blocks while `ssh -G` runs.

    For each socket, it returns the node or jump host, and whether that is one of `nodes`.
    """
    if not _is_private(_get_folder()):
        return {}

    logins: dict[Path, tuple[Node, bool]] = {}
    routes = RouteCache(settings)
    for node in nodes:
        if not node.local:
            with contextlib.suppress(ResolveError):
                _add_masters(node, routes, logins)
    return logins


def _add_masters(node: Node, routes: RouteCache, logins: dict[Path, tuple[Node, bool]]) -> None:
    """Add the masters of one node and of its jump hosts to `logins`. Raises ResolveError.

    Each socket maps to (node, True) or (jump host, False). If a machine is both, it counts as a node.
    """
    hops = routes.route(node).jump
    for index, spec in enumerate(hops):
        # `spec` is `[user@]host[:port]`. A jump host is reached through the hops before it, and leads to `node`.
        jump_host = build_jump_node(spec, before=hops[:index], after=node)
        path = find(routes.route(jump_host))
        if path:
            logins.setdefault(path, (jump_host, False))

    path = find(routes.route(node))
    if path:
        logins[path] = (node, True)


def adopt(node: Node, settings: SshSettings) -> Path | None:
    """Link a master that the user has opened at the node's ControlPath into our folder.

    Returns the link, or None if no such master runs. Blocks while `ssh -G` runs. Raises SshError.
    """
    user_socket = ssh_config.query_control_path(node, settings)
    if not user_socket or not is_listening(user_socket):
        return None

    path = prepare_socket(RouteCache(settings).route(node))
    if not is_listening(path):
        # Create the link elsewhere and rename it, which replaces a dead socket in one step.
        with contextlib.suppress(OSError), tempfile.TemporaryDirectory(dir=path.parent) as folder:
            link = Path(folder, "link")
            link.symlink_to(os.path.abspath(user_socket))
            link.replace(path)
    return path if is_listening(path) else None


def client_argv(path: Path, *options: str) -> list[str]:
    """Return the arguments of an ssh that uses this master or fails.

    The last one, `master`, only fills the place of the host name. Without `ProxyCommand=false`, ssh would try a login
    of its own if the master is gone.
    """
    escaped_path = str(path).replace("%", "%%")  # else ssh would expand it like `%h`
    # Read no ssh_config (-F), use this socket (-S), and ask for no terminal (-T).
    fixed = ["-F", os.devnull, "-S", escaped_path, "-o", "ProxyCommand=false", "-o", "LogLevel=ERROR"]
    return ["ssh", *fixed, "-T", *options, "master"]


def build_tunnel_command(path: Path, host: str, port: int) -> str:
    """Return a ProxyCommand that connects from the master's host to a port."""
    return shlex.join(client_argv(path, "-W", f"[{host}]:{port}"))
