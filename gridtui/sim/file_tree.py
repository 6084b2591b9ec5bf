"""A small file system for each simulated node, which answers the scripts of `gridtui.ops.files`. Edits last until the simulation ends."""

from __future__ import annotations

import hashlib
import posixpath
import re
import shlex
from weakref import WeakKeyDictionary

from . import proc
from .machine import Machine

HOME = "/home/sim"
_MODIFIED = 1_760_000_000
_REQUEST = re.compile(r"exec /bin/sh -c .*?set -- gridtui-files (.*) \"\$@\"\\0012(?:verb|real)=")
_NGINX = """user www-data;
worker_processes auto;

events {{
    worker_connections {connections};
}}

http {{
    sendfile on;
    keepalive_timeout 65;
    access_log /var/log/nginx/access.log;
    include /etc/nginx/conf.d/*.conf;
}}
"""
_trees: WeakKeyDictionary[Machine, dict[str, bytes]] = WeakKeyDictionary()


def _create_tree(machine: Machine) -> dict[str, bytes]:
    profile = machine.profile
    passwords = "yes" if profile.index % 7 == 3 else "no"
    texts = {
        f"{HOME}/.profile": 'export PATH="$HOME/bin:$PATH"\n',
        f"{HOME}/README": "This node is simulated.\nTry editing /etc/motd, or comparing /etc/ssh/sshd_config.\n",
        "/etc/hostname": f"{profile.name}\n",
        "/etc/motd": f"Site {profile.site}. Authorised use only.\n",
        "/etc/os-release": f'PRETTY_NAME="{profile.hardware.os_name}"\nID={profile.hardware.os}\n',
        "/etc/ssh/sshd_config": f"Port 22\nPermitRootLogin no\nPasswordAuthentication {passwords}\nUsePAM yes\n",
        **{path: read(machine) for path, read in proc.FILES.items()},
    }
    if profile.role == "web":
        texts["/etc/nginx/nginx.conf"] = _NGINX.format(connections=768 if profile.index % 4 == 1 else 4096)
    return {path: text.encode() for path, text in texts.items()}


def parse_request(command: str) -> list[str] | None:
    """Return the arguments of a file operation, or None for other commands."""
    match = _REQUEST.match(command)
    if match is None:
        return None
    words = re.sub(rb"\\0([0-3][0-7]{2})", lambda octal: bytes([int(octal[1], 8)]), match[1].encode())
    try:
        arguments = shlex.split(words.decode("utf-8", "surrogateescape"))
    except ValueError:
        return None
    return arguments if len(arguments) >= 5 else None


def answer_request(tree: dict[str, bytes], arguments: list[str], stdin: bytes) -> bytes:
    """Run a file operation on a mapping of paths to contents."""
    verb, path, *rest = arguments
    path = posixpath.normpath(posixpath.join(HOME, re.sub(r"^~(/|$)", "", path)))

    def describe(path: str) -> str:
        mode, size = (0o100644, len(tree[path])) if path in tree else (0o40755, 4096)
        return f"{mode:x}/{size}/{_MODIFIED}/1/sim/sim/"

    if path not in tree:
        prefix = path.rstrip("/") + "/"
        names = {other.removeprefix(prefix).partition("/")[0] for other in tree if other.startswith(prefix)}
        if not names:
            return b"error\0missing\0"
        records = "".join(f"{describe(prefix + name)}./{name}//\n" for name in names)
        return "\0".join(("directory", path, "", records, "0", "", "", "")).encode("utf-8", "surrogateescape")
    digest = hashlib.sha256(tree[path]).hexdigest()
    if verb == "write":
        if (digest, hashlib.sha256(stdin).hexdigest()) != (rest[0], rest[2]):
            return b"error\0changed\0"
        tree[path] = stdin
        return b"saved\0atomic\0"
    data = f"{digest}  -\n".encode() if verb == "hash" else tree[path][int(rest[0]) :][: int(rest[1]) + 1]
    return f"file\0{path}\0{describe(path)}\0yes\0".encode("utf-8", "surrogateescape") + data


class SimFileRequest:
    """The `CommandHandler` of one file operation."""

    wake_at: float | None = None
    drops_requests = False
    stderr = b""

    def __init__(self, machine: Machine, arguments: list[str]) -> None:
        if machine not in _trees:
            _trees[machine] = _create_tree(machine)
        self._tree = _trees[machine]
        self._arguments = arguments
        self._input = bytearray()
        self.status: int | None = None

    def feed(self, data: bytes) -> bytes:
        self._input += data
        return b""

    def end_input(self) -> bytes:
        if self.status is not None:
            return b""
        self.status = 0
        return answer_request(self._tree, self._arguments, bytes(self._input))
