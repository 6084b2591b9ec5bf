"""A small file system for each simulated node, which answers the scripts of `gridtui.ops.files`.

A "tree" maps the absolute paths of files to their contents. A directory exists if it has a file below it. Edits last
until the simulation ends. In replies, NUL separates the fields.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import shlex
import stat
from weakref import WeakKeyDictionary

from . import proc
from .custom import decode_escapes
from .machine import Machine

HOME = "/home/sim"
_MODIFIED = 1_760_000_000
_REQUEST = re.compile(r"exec /bin/sh -c .*?set -- gridtui-files (.*) \"\$@\"\\n(?:verb|real)=")
"""Matches the command of a file operation. Its group has the arguments, quoted and with octal escapes."""
_MIN_ARGUMENTS = 5
"""A write has this many arguments, with its verb and path. The other operations have more."""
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
    """Return a machine's initial files. Some nodes have other settings, so that comparing files shows something."""
    profile = machine.profile
    passwords = "yes" if profile.index % 7 == 3 else "no"  # on every seventh node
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
    words = decode_escapes(match[1])
    try:
        arguments = shlex.split(words.decode("utf-8", "surrogateescape"))
    except ValueError:
        return None
    return arguments if len(arguments) >= _MIN_ARGUMENTS else None


def answer_request(tree: dict[str, bytes], arguments: list[str], stdin: bytes) -> bytes:
    """Run a file operation on a tree, and return the reply. The `arguments` have one of these forms:

        write PATH OLD_SHA256 OLD_ATTRIBUTES NEW_SHA256    replace the content with `stdin`, unless it has changed
        hash PATH ...                                      reply with the SHA-256, as sha256sum prints it
        open|stat PATH OFFSET LIMIT ...                    reply with a part of the content

    A path that is not a file is listed as a directory, whatever the verb.
    """
    verb, path, *rest = arguments
    path = re.sub(r"^~(/|$)", "", path)  # relative paths start at the home directory anyway
    path = posixpath.normpath(posixpath.join(HOME, path))
    if path not in tree:
        return _list_directory(tree, path)

    digest = hashlib.sha256(tree[path]).hexdigest()
    if verb == "write":
        old_digest = rest[0]
        new_digest = rest[2]
        if digest != old_digest or hashlib.sha256(stdin).hexdigest() != new_digest:
            return b"error\0changed\0"
        tree[path] = stdin
        return b"saved\0atomic\0"  # as if a new file had been renamed over the old one

    if verb == "hash":
        data = f"{digest}  -\n".encode()
    else:
        offset = int(rest[0])
        limit = int(rest[1])
        data = tree[path][offset:][: limit + 1]  # one more byte shows the reader that the file goes on
    head = f"file\0{path}\0{_describe(tree, path)}\0yes\0"  # `yes`: it is writable
    return head.encode("utf-8", "surrogateescape") + data


def _list_directory(tree: dict[str, bytes], path: str) -> bytes:
    """Return the reply with the entries of a directory, or the error that it does not exist."""
    prefix = path.rstrip("/") + "/"
    names = set()
    for file in tree:
        if file.startswith(prefix):
            name, _, _ = file.removeprefix(prefix).partition("/")
            names.add(name)
    if not names:
        return b"error\0missing\0"
    # Each record is `MODE/SIZE/TIME/LINKS/OWNER/GROUP/./NAME//`, as read.sh prints it on a real node.
    records = "".join(f"{_describe(tree, prefix + name)}./{name}//\n" for name in names)
    stat_status = "0"
    # There are no mounts or symbolic links. The records name their owners, so no tables of ids are needed.
    network_mounts = ""
    users = ""
    groups = ""
    links = ""
    fields = ("directory", path, network_mounts, records, stat_status, users, groups, links)
    return "\0".join(fields).encode("utf-8", "surrogateescape")


def _describe(tree: dict[str, bytes], path: str) -> str:
    """Imitate `stat` for a file or directory: its mode in hexadecimal, size, time, links, owner and group."""
    if path in tree:
        mode = stat.S_IFREG | 0o644
        size = len(tree[path])
    else:
        mode = stat.S_IFDIR | 0o755
        size = 4096
    return f"{mode:x}/{size}/{_MODIFIED}/1/sim/sim/"


class SimFileRequest:
    """The `CommandHandler` of one file operation. It collects its input, and answers at the end of that."""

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
        if self.status is not None:  # already answered
            return b""
        self.status = 0
        return answer_request(self._tree, self._arguments, bytes(self._input))
