"""A small file system for each simulated node, which answers the scripts of `gridtui.ops.files`.

A "tree" maps the absolute paths of files to their contents. A directory exists if it has a file below it, or if the
tree has its path with a final slash. Edits last until the simulation ends. In replies, NUL separates the fields.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import shlex
import stat
from typing import NamedTuple, Self
from weakref import WeakKeyDictionary

from . import large_files, proc
from .custom import decode_escapes
from .machine import Machine

HOME = "/home/sim"
MODIFIED = 1_760_000_000
"""The time of the last change of every file."""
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
SSHD_CONFIG = "/etc/ssh/sshd_config"
_EMPTY_DIRECTORIES = ("/srv/", "/tmp/", "/var/log/")  # noqa: S108 - these are simulated
_trees: WeakKeyDictionary[Machine, dict[str, bytes]] = WeakKeyDictionary()


class HollowFile(bytes):
    """The content of a file that is too large to simulate. It has a size, but reading it gives only a note."""

    size: int
    owner: str

    def __new__(cls, size: int, owner: str = "sim") -> Self:
        file = super().__new__(cls, b"The demo simulates only the size of this file, and not its content.\n")
        file.size = size
        file.owner = owner
        return file


def get_tree(machine: Machine) -> dict[str, bytes]:
    """Return a machine's files, with the present content of /proc and the present sizes of the large files."""
    if machine not in _trees:
        _trees[machine] = create_tree(machine)
    tree = _trees[machine]
    for path, read in proc.FILES.items():
        tree[path] = read(machine).encode()
    for volume in machine.profile.hardware.volumes:
        used = volume.size * proc.usage(machine, volume)
        bytes_per_percent = used / large_files.sum_remaining_percent(machine, volume)
        for path, file in large_files.list_large_files(machine, volume).items():
            tree[path] = HollowFile(int(bytes_per_percent * file.percent), file.owner)
    return tree


def store_file(machine: Machine, path: str, content: bytes) -> None:
    """Create or replace a file. Replacing a large file frees its space."""
    tree = get_tree(machine)
    if isinstance(tree.get(path), HollowFile):
        machine.deleted_files.add(path)
    tree[path] = content


def delete_file(machine: Machine, path: str) -> None:
    """Delete an entry of the tree, but keep the directory in which it is."""
    tree = get_tree(machine)
    if isinstance(tree.pop(path, None), HollowFile):
        machine.deleted_files.add(path)
    parent = posixpath.dirname(path.rstrip("/"))
    tree[parent.rstrip("/") + "/"] = b""


def resolve_path(path: str, directory: str = HOME) -> str:
    """Return the absolute form of a path that may begin with `~`, or be relative to `directory`."""
    path = re.sub(r"^~(?=/|$)", HOME, path)
    normal = posixpath.normpath(posixpath.join(directory, path))
    return "/" + normal.lstrip("/")  # `normpath` keeps two slashes at the start


def list_below(tree: dict[str, bytes], directory: str) -> list[str]:
    """Return the entries of the tree that are in a directory, at any depth. Without any, it does not exist."""
    prefix = directory.rstrip("/") + "/"
    return [path for path in tree if path.startswith(prefix)]


def list_names(tree: dict[str, bytes], directory: str) -> list[str]:
    """Return the sorted names of the files and directories in a directory."""
    prefix = directory.rstrip("/") + "/"
    names = {path.removeprefix(prefix).partition("/")[0] for path in list_below(tree, directory)}
    return sorted(names - {""})


class FileAttributes(NamedTuple):
    """What `stat` says about a file or directory."""

    mode: int
    size: int
    owner: str


def read_attributes(tree: dict[str, bytes], path: str) -> FileAttributes:
    """Return the attributes of a file. A path that is no file counts as a directory."""
    content = tree.get(path)
    if content is None or path == "/":
        owners = {file.owner for file in map(tree.get, list_below(tree, path)) if isinstance(file, HollowFile)}
        owner = owners.pop() if len(owners) == 1 else "sim"
        return FileAttributes(stat.S_IFDIR | 0o755, 4096, owner)
    if isinstance(content, HollowFile):
        return FileAttributes(stat.S_IFREG | 0o644, content.size, content.owner)
    return FileAttributes(stat.S_IFREG | 0o644, len(content), "sim")


def is_file(tree: dict[str, bytes], path: str) -> bool:
    """Whether an absolute path is a file, and not a directory or missing."""
    return path in tree and not path.endswith("/")


def create_tree(machine: Machine) -> dict[str, bytes]:
    """Return a machine's initial files. Some nodes have other settings, so that comparing files shows something."""
    profile = machine.profile
    passwords = "yes" if profile.index % 7 == 3 else "no"  # on every seventh node
    texts = {
        f"{HOME}/.profile": 'export PATH="$HOME/bin:$PATH"\n',
        f"{HOME}/README": "This node is simulated.\nTry editing /etc/motd, or comparing /etc/ssh/sshd_config.\n",
        "/etc/hostname": f"{profile.name}\n",
        "/etc/motd": f"Site {profile.site}. Authorised use only.\n",
        "/etc/os-release": f'PRETTY_NAME="{profile.hardware.os_name}"\nID={profile.hardware.os}\n',
        SSHD_CONFIG: f"Port 22\nPermitRootLogin no\nPasswordAuthentication {passwords}\nUsePAM yes\n",
        "/etc/hosts": f"127.0.0.1 localhost\n{profile.address} {profile.name}\n",
        **dict.fromkeys(_EMPTY_DIRECTORIES, ""),
    }
    if profile.role == "web":
        texts["/etc/nginx/nginx.conf"] = _NGINX.format(connections=768 if profile.index % 4 == 1 else 4096)
        texts["/srv/www/index.html"] = "<h1>It works</h1>\n"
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
    path = resolve_path(path)
    if not is_file(tree, path):
        return _list_directory(tree, path)

    digest = hashlib.sha256(tree[path]).hexdigest()
    is_writable = not isinstance(tree[path], HollowFile) and path not in proc.FILES
    if verb == "write" and not is_writable:
        return b"error\0denied\0"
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
    writable = "yes" if is_writable else "no"
    head = f"file\0{path}\0{_describe(tree, path)}\0{writable}\0"
    return head.encode("utf-8", "surrogateescape") + data


def _list_directory(tree: dict[str, bytes], path: str) -> bytes:
    """Return the reply with the entries of a directory, or the error that it does not exist."""
    if not list_below(tree, path):
        return b"error\0missing\0"
    prefix = path.rstrip("/") + "/"
    names = list_names(tree, path)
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
    mode, size, owner = read_attributes(tree, path)
    return f"{mode:x}/{size}/{MODIFIED}/1/{owner}/{owner}/"
