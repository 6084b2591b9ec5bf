"""A program between ansible-runner and ansible-playbook that lets no process outlive the run or the controller.

    python -I -S supervisor.py CONTROLLER_PID SCRATCH_DIR WORK_DIR PROGRAM ARGUMENT...

As a subreaper (prctl(2)) it inherits Ansible's workers, which have their own sessions, and the ssh masters, which are daemons. SIGINT is
forwarded to PROGRAM for a graceful stop. SIGTERM, which also arrives when the controller dies, terminates everything. If the controller is
gone, SCRATCH_DIR is removed. Imports only the standard library, to start in about 20 ms.

On macOS it only finds the processes whose parents are alive, and does not notice that the controller dies.
"""

import ctypes
import locale
import os
import shutil
import signal
import sys
import time
from types import FrameType

PID_FILE = "supervisor.pid"
"""In WORK_DIR."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_LINUX = sys.platform == "linux"
_GRACE = 2.0
"""Seconds between SIGTERM and SIGKILL."""


class _Terminated(Exception):
    """SIGTERM was received."""


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise _Terminated


def main(arguments: list[str]) -> int:
    """Run PROGRAM and return its exit status in the form of a shell's `$?`."""
    controller = int(arguments[0])
    folder = arguments[1]
    work_directory = arguments[2]
    program = arguments[3:]
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    child = 0
    status = 128 + signal.SIGTERM
    try:
        signal.signal(signal.SIGTERM, _on_sigterm)
        _prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
        if os.getppid() == controller:
            child = _start(program)
            signal.signal(signal.SIGINT, lambda *_: os.kill(child, signal.SIGINT))
            with open(os.path.join(work_directory, PID_FILE + ".new"), "w", encoding="ascii") as file:
                file.write(str(os.getpid()))
            os.replace(file.name, os.path.join(work_directory, PID_FILE))
            status = _wait(child)
    except _Terminated:
        pass
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        _terminate_all()
        if os.getppid() != controller:
            shutil.rmtree(folder, ignore_errors=True)
    return status


def _prctl(option: int, value: int) -> None:
    if _LINUX:
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def _start(program: list[str]) -> int:
    """Start PROGRAM in a new session: without a terminal, nothing can block on a prompt."""
    child = os.fork()
    if child:
        return child
    try:
        os.setsid()
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        _ensure_utf8()
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)
        os.execvp(program[0], program)  # noqa: S606  # an argument list
    except OSError as error:
        os.write(2, f"{program[0]}: {error.strerror}\n".encode())
    finally:
        os._exit(127)


def _ensure_utf8() -> None:
    """Ansible refuses other locales. A usable one stays, because ssh passes it on to the tasks."""
    try:
        locale.setlocale(locale.LC_ALL, "")
        is_usable = locale.nl_langinfo(locale.CODESET) == "UTF-8"
    except locale.Error:
        is_usable = False
    if not is_usable:
        os.environ["LC_ALL"] = "C.UTF-8" if _LINUX else "en_US.UTF-8"


def _wait(child: int) -> int:
    while True:
        pid, status = os.wait()
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


def _terminate_all() -> None:
    """Terminate all descendants, including new ones, and kill those that outlast the grace period."""
    until = time.monotonic() + _GRACE
    signalled: set[int] = set()
    while _reap():
        late = time.monotonic() > until
        for pid in _list_descendants(os.getpid()):
            if late or pid not in signalled:
                signalled.add(pid)
                try:
                    os.kill(pid, signal.SIGKILL if late else signal.SIGTERM)
                except OSError:
                    continue
        time.sleep(0.02)


def _reap() -> bool:
    """Reap children and return whether any remain. A scan of /proc would miss a process that is being reparented."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True


def _list_parents() -> list[tuple[int, int]]:
    """List the live processes with their parents."""
    if not _LINUX:
        with os.popen("exec /bin/ps -A -o pid= -o ppid=") as table:  # noqa: S605
            return [(int(pid), int(parent)) for pid, parent in map(str.split, table)]
    processes = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                fields = file.read().rpartition(b")")[2].split()
        except OSError:
            continue
        if fields[0] not in (b"Z", b"X"):
            processes.append((int(name), int(fields[1])))
    return processes


def _list_descendants(root: int) -> list[int]:
    parents: dict[int, list[int]] = {}
    for pid, parent in _list_parents():
        parents.setdefault(parent, []).append(pid)
    descendants: list[int] = []
    todo = [root]
    while todo:
        children = parents.get(todo.pop(), [])
        descendants += children
        todo += children
    return descendants


if __name__ == "__main__":
    # Skip interpreter shutdown: the controller is waiting.
    os._exit(main(sys.argv[1:]))
