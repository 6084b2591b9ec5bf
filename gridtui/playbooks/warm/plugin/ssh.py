"""Ansible's `ssh` connection, extended to offer each command to gridtui first. Only ansible-playbook loads this file.

It has the name of the plugin that it extends, so that inventories and playbooks see no difference. It must be alone in its directory,
because Ansible imports every file there.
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

OLDEST, NEWEST = (2, 17), (2, 22)
"""Versions of ansible-core that tests/playbooks/test_warm.py passes with. The format of modules is private to Ansible."""
MAX_FILE_BYTES = 4 << 20
"""Bytes of a file above which sftp is faster."""

_SHELL = "/bin/sh -c "
_LOGIN = ("host", "port", "remote_user", "private_key_file", "ssh_args", "ssh_common_args", "ssh_extra_args")
_TESTED = OLDEST <= tuple(map(int, __version__.split(".")[:2])) <= NEWEST


def _load_original() -> Any:
    """Load Ansible's plugin by path, because this file shadows its name."""
    path = os.path.join(os.path.dirname(connection.__file__), "ssh.py")
    spec = importlib.util.spec_from_file_location(f"{connection.__name__}.original_ssh", path)
    assert spec
    assert spec.loader
    module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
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
        os.makedirs(f"{_SOCKET}-{__version__}", exist_ok=True)
        os.symlink(f"{_SOCKET}-{__version__}", os.path.join(constants.DEFAULT_LOCAL_TMP, "ansiballz_cache"))


def __getattr__(name: str) -> Any:
    """For other plugins that import from Ansible's `ssh`."""
    return getattr(_original, name)


class Connection(_original.Connection):  # type: ignore[misc, name-defined]
    def exec_command(self, cmd: str, in_data: bytes | None = None, sudoable: bool = True) -> Any:
        # Other commands (raw, script, async) get a terminal from ssh.
        if (in_data or not sudoable) and (result := self._offer(cmd, in_data or b"")):
            return result
        return super().exec_command(self._mark(cmd), in_data=in_data, sudoable=sudoable)

    def put_file(self, in_path: str, out_path: str) -> Any:
        if os.path.isfile(in_path) and os.path.getsize(in_path) <= MAX_FILE_BYTES:
            with open(in_path, "rb") as file:
                result = self._offer(_SHELL + shlex.quote(f"umask 077; cat >{shlex.quote(out_path)}"), file.read())
            if result and result[0] == 0:
                return result
        return super().put_file(in_path, out_path)

    def reset(self) -> None:
        self._offer(None, b"")
        super().reset()

    def _mark(self, command: str) -> str:
        """Add the variable by which a stopped run's processes are found: sshd, sudo and su may each drop it."""
        mark = os.environ.get("GRIDTUI_RUN_MARK")
        if not mark or not command.startswith(_SHELL):
            return command
        if self.become and self.become.success:
            command = command.replace(f"echo {self.become.success} ;", f"echo {self.become.success} ; export {mark} ;")
        return f"env {mark} {command}"

    def _offer(self, command: str | None, data: bytes) -> tuple[int, bytes, bytes] | None:
        """Exit status, output and error output; None if gridtui did not run it. No command: reset the connection."""
        if not _SOCKET or type(self) is not Connection or self.get_option("password"):
            return None
        request = {name: str(self.get_option(name) or "") for name in (*_LOGIN, "ssh_executable")}
        if command and self.become and self.become.name == "sudo":
            request["password"] = str(self.become.get_option("become_pass") or "")
        parts = json.dumps({**request, "command": command}).encode(), data
        with socket.socket(socket.AF_UNIX) as link, link.makefile("rb") as reply:
            link.connect(_SOCKET)
            link.sendall(b"%d %d\n" % tuple(map(len, parts)) + b"".join(parts))
            status, stdout, stderr = (reply.read(int(size)) for size in reply.readline().split() or (0, 0, 0))
        if status == b"declined":
            return None
        if status == b"password":
            raise AnsibleError("Incorrect sudo password")
        if not status.isdigit():
            raise AnsibleConnectionFailure(stderr.decode(errors="replace") or "the connection was lost")
        return int(status), stdout, stderr
