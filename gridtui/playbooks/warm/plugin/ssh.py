"""Ansible's `ssh` connection, extended to offer each command to gridtui first. Only ansible-playbook loads this file.

gridtui's relay (../relay.py) listens on a socket. It runs a command in a Python that stays loaded on the node, or it
declines. A declined command goes through ssh as usual.

This file has the name of the plugin that it extends, so that inventories and playbooks see no difference. It must be
alone in its directory, because Ansible imports every file there.
"""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import json
import os
import shlex
import socket
import sys
from typing import Any

from ansible import constants
from ansible.errors import AnsibleConnectionFailure, AnsibleError
from ansible.plugins import connection
from ansible.release import __version__

# The versions of ansible-core that tests/playbooks/test_warm.py passes with. With any other version, no command is
# offered, because the format of modules is private to Ansible.
OLDEST = (2, 22)
NEWEST = (2, 22)
MAX_FILE_BYTES = 4 << 20
"""Bytes of a file above which sftp is faster."""

_SHELL = "/bin/sh -c "
_LOGIN_OPTIONS = (
    "host",
    "port",
    "remote_user",
    "private_key_file",
    "ssh_args",
    "ssh_common_args",
    "ssh_extra_args",
    "ssh_executable",
)
"""The options by which the relay recognises a node's login."""
_VERSION = tuple(int(number) for number in __version__.split(".")[:2])
_TESTED = OLDEST <= _VERSION <= NEWEST


def _load_original() -> Any:
    """Load Ansible's plugin by path, because this file shadows its name."""
    path = os.path.join(os.path.dirname(connection.__file__), "ssh.py")
    spec = importlib.util.spec_from_file_location(f"{connection.__name__}.original_ssh", path)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    sys.modules[spec.name] = module
    spec.loader.exec_module(module)
    return module


_original = _load_original()
DOCUMENTATION = _original.DOCUMENTATION
_SOCKET = os.environ.get("GRIDTUI_RUN_SOCKET") if _TESTED else None

if _SOCKET:
    # Ansible forks for each task and node, and each garbage collection makes the fork copy its memory.
    gc.freeze()
    gc.set_threshold(50_000)
    # Packing a module takes a quarter of a second: all batches and playbooks of a run share the result.
    with contextlib.suppress(OSError):
        _shared_cache = f"{_SOCKET}-{__version__}"
        os.makedirs(_shared_cache, exist_ok=True)
        os.symlink(_shared_cache, os.path.join(constants.DEFAULT_LOCAL_TMP, "ansiballz_cache"))


def __getattr__(name: str) -> Any:
    """Provide all other names of Ansible's `ssh` plugin, because other plugins import from it."""
    return getattr(_original, name)


class Connection(_original.Connection):  # type: ignore[misc, name-defined]
    """Offers commands and small files to gridtui's relay, and leaves the rest to Ansible's own `ssh` connection."""

    def exec_command(self, cmd: str, in_data: bytes | None = None, sudoable: bool = True) -> Any:
        """Run a command through the relay, or else through ssh. Return its exit status, output and error output."""
        # Ansible asks ssh for a terminal if a command may use sudo and has no input, as in raw, script and async
        # tasks. The relay cannot provide a terminal.
        needs_terminal = sudoable and not in_data
        if not needs_terminal:
            result = self._offer(cmd, in_data or b"")
            if result:
                return result
        return super().exec_command(self._mark(cmd), in_data=in_data, sudoable=sudoable)

    def put_file(self, in_path: str, out_path: str) -> Any:
        """Copy a local file to the node: a small one through the relay. If that fails, Ansible copies it as usual."""
        if os.path.isfile(in_path) and os.path.getsize(in_path) <= MAX_FILE_BYTES:
            with open(in_path, "rb") as file:
                content = file.read()
            script = "umask 077; cat >" + shlex.quote(out_path)
            result = self._offer(_SHELL + shlex.quote(script), content)
            if result:
                exit_status, _, _ = result
                if exit_status == 0:
                    return result
        return super().put_file(in_path, out_path)

    def reset(self) -> None:
        self._offer(command=None, data=b"")
        super().reset()

    def _mark(self, command: str) -> str:
        """Return the command with the variable by which the processes of a stopped run are found on the node.

        It is set in the command itself, and again after sudo or su, because sshd, sudo and su may each drop it.
        """
        mark = os.environ.get("GRIDTUI_RUN_MARK")  # `NAME=VALUE`
        if not mark or not command.startswith(_SHELL):
            return command
        if self.become and self.become.success:
            # `success` is a text that Ansible prints with `echo`, as the first thing after sudo or su.
            after_become = f"echo {self.become.success} ;"
            command = command.replace(after_become, f"{after_become} export {mark} ;")
        return f"env {mark} {command}"

    def _offer(self, command: str | None, data: bytes) -> tuple[int, bytes, bytes] | None:
        """Ask the relay to run a command, with `data` as its input. The command None resets the connection instead.

        Return the exit status, the output and the error output; or None if the command was not run.
        """
        is_another_plugin = type(self) is not Connection  # one that extends this class
        if not _SOCKET or is_another_plugin:
            return None
        if self.get_option("password"):  # a login with a password is left to ssh
            return None

        request = {name: str(self.get_option(name) or "") for name in _LOGIN_OPTIONS}
        if command and self.become and self.become.name == "sudo":
            request["password"] = str(self.become.get_option("become_pass") or "")
        header = json.dumps({**request, "command": command}).encode()
        status, stdout, stderr = _ask_relay(_SOCKET, header, data)

        # The status is the command's exit status, or a word for another result. It is empty if the relay has ended.
        if status == b"declined":
            return None
        if status == b"password":
            raise AnsibleError("Incorrect sudo password")
        if not status.isdigit():
            raise AnsibleConnectionFailure(stderr.decode(errors="replace") or "the connection was lost")
        return int(status), stdout, stderr


def _ask_relay(path: str, header: bytes, data: bytes) -> list[bytes]:
    """Send a request to the relay's socket, and return the three parts of the reply. They are empty if none comes.

    Each message is a line with the sizes of its parts, then the parts.
    """
    with socket.socket(socket.AF_UNIX) as link, link.makefile("rb") as reply:
        link.connect(path)
        link.sendall(b"%d %d\n" % (len(header), len(data)) + header + data)
        sizes = reply.readline().split()
        if not sizes:
            return [b"", b"", b""]
        return [reply.read(int(size)) for size in sizes]
