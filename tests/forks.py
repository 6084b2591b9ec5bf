"""A fork server that imports the command line once and forks a child for each run.

Each child has its own environment, directory, streams and time zone, no other open files, and a normal interpreter
exit. Children share the hash seed, the encodings and anything that libraries read at import.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
import warnings
from functools import cache
from pathlib import Path
from typing import IO, Any

REPOSITORY = Path(__file__).parents[1]
LONGEST = 1 << 20
"""Bytes of a request: more than a packet holds."""

Stream = int | IO[bytes]


class Fork:
    """One run, with as much of `subprocess.Popen` as `program.Running` needs."""

    def __init__(
        self, words: tuple[str, ...], env: dict[str, str], cwd: Path, stdin: Stream, stdout: Stream, stderr: Stream
    ) -> None:
        self.returncode: Any = None
        streams = [stream if isinstance(stream, int) else stream.fileno() for stream in (stdin, stdout, stderr)]
        self._answers, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            socket.send_fds(_server(), [b"x"], [theirs.fileno(), *streams])
        self._answers.send(json.dumps([words, env, str(cwd)]).encode())
        self.pid = int(self._answers.recv(20))

    def wait(self, timeout: float | None = None) -> Any:
        """The exit status, or minus the signal's number; None when it still runs after `timeout` seconds."""
        if self.returncode is None and select.select([self._answers], [], [], timeout)[0]:
            self.returncode = int(self._answers.recv(20))
            self._answers.close()
        return self.returncode

    def poll(self) -> Any:
        return self.wait(0)

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


@cache
def _server() -> socket.socket:
    """Connect to this test process's fork server, whose environment is independent of any test."""
    ours, theirs = socket.socketpair()
    env = {name: value for name, value in os.environ.items() if not name.startswith(("GRIDTUI_", "XDG_", "SSH_"))}
    with theirs:
        process = subprocess.Popen(
            [sys.executable, __file__, str(theirs.fileno())],
            env={**env, "HOME": "/nonexistent", "LANG": "C.UTF-8"},
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        )

    def end() -> None:
        ours.shutdown(socket.SHUT_RDWR)  # takes effect even if the descriptor was inherited
        ours.close()
        process.wait()

    atexit.register(end)
    return ours


def _load() -> None:
    """Import all that a command may need, except Textual and Ansible's plugin.

    Only the dashboard loads Textual, and only Ansible loads the plugin.
    """
    sys.path[0] = str(REPOSITORY)
    package = REPOSITORY / "gridtui"
    with warnings.catch_warnings(action="ignore"):
        for path in sorted(package.rglob("*.py")):
            name = ".".join(path.relative_to(REPOSITORY).with_suffix("").parts)
            if not name.startswith(
                ("gridtui.tui.", "gridtui.playbooks.warm.plugin.", "gridtui.playbooks.plugin.")
            ) and not name.endswith("__main__"):
                importlib.import_module(name.removesuffix(".__init__"))
        importlib.import_module("gridtui.__main__")
    gc.freeze()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the server exits with the tests


def _serve(control: socket.socket) -> list[int]:
    """Fork for each request and report each child's exit. Returns only in children, with the request's descriptors."""
    answers_by_pid: dict[int, int] = {}
    # SIGCHLD makes this pipe readable. A pidfd would be simpler, but conda's Python has none.
    signals, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    while True:
        ready, _, _ = select.select([control, signals], [], [])
        if signals in ready:
            os.read(signals, LONGEST)
            _report_exits(answers_by_pid)
            continue
        _, files, _, _ = socket.recv_fds(control, 1, 4)
        if not files:
            os._exit(0)
        pid = os.fork()
        if pid == 0:
            signal.set_wakeup_fd(-1)
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            control.detach()  # or its finaliser would close a reused descriptor
            return files
        os.write(files[0], b"%d" % pid)
        answers_by_pid[pid] = files[0]
        for file in files[1:]:
            os.close(file)


def _report_exits(answers_by_pid: dict[int, int]) -> None:
    """Send the status of each child that has ended, and forget that child."""
    for pid in list(answers_by_pid):
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            answers = answers_by_pid.pop(pid)
            with contextlib.suppress(OSError):
                os.write(answers, b"%d" % os.waitstatus_to_exitcode(status))
            os.close(answers)


def _become(files: list[int]) -> None:
    """Apply the request to this process."""
    words, env, folder = json.loads(os.read(files[0], LONGEST))
    for number, file in enumerate(files[1:]):
        os.dup2(file, number)
    os.closerange(3, os.sysconf("SC_OPEN_MAX"))
    os.environ.clear()
    os.environ.update(env)
    os.chdir(folder)
    time.tzset()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    tempfile.tempdir = None
    sys.path[0] = folder
    sys.argv = [str(REPOSITORY / "gridtui" / "__main__.py"), *words]
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old: Any = getattr(sys, name)
        new = open(  # noqa: SIM115 - open until the end
            number, "w" if number else "r", encoding=old.encoding, errors=old.errors, closefd=False
        )
        if name == "stderr":
            new.reconfigure(line_buffering=True)
        setattr(sys, name, new)
        setattr(sys, f"__{name}__", new)


if __name__ == "__main__":
    _load()
    _become(_serve(socket.socket(fileno=int(sys.argv[1]))))
    sys.modules["gridtui.__main__"].main()
