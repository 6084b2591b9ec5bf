"""A program between ansible-runner and ansible-playbook that lets no process outlive the run or the controller.

    python -I -S supervisor.py CONTROLLER_PID SCRATCH_DIR WORK_DIR PROGRAM ARGUMENT...

The "controller" is the gridtui process that has started the run.

As a subreaper (prctl(2)), this program inherits Ansible's workers, which have their own sessions, and the ssh masters,
which are daemons. SIGINT is forwarded to PROGRAM for a graceful stop. SIGTERM, which also arrives when the controller
dies, terminates everything. If the controller is gone, SCRATCH_DIR is removed.

It imports only the standard library, to start in about 20 ms.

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
"""The file in WORK_DIR that has this program's process id, once it is ready for signals."""

_PR_SET_PDEATHSIG = 1
"""For prctl(2): receive a signal when the parent dies."""
_PR_SET_CHILD_SUBREAPER = 36
"""For prctl(2): become the parent of all orphaned descendants."""
_KILLED_BY_SIGNAL = 128
"""A shell adds this to the number of the signal that has ended a program, to form its exit status."""
_LINUX = sys.platform == "linux"
_GRACE = 2.0
"""Seconds between SIGTERM and SIGKILL."""


class _Terminated(Exception):
    """SIGTERM was received."""


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    """Interrupt `main` with `_Terminated`. A second SIGTERM is ignored, so that it cannot disturb the cleanup."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise _Terminated


def main(arguments: list[str]) -> int:
    """Run PROGRAM and return its exit status in the form of a shell's `$?`."""
    controller = int(arguments[0])
    scratch_directory = arguments[1]
    work_directory = arguments[2]
    program = arguments[3:]

    # Neither signal may end us before we have cleaned up. SIGINT is forwarded as soon as PROGRAM runs.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)

    status = _KILLED_BY_SIGNAL + signal.SIGTERM  # unless PROGRAM ends by itself
    try:
        signal.signal(signal.SIGTERM, _on_sigterm)
        _prctl(_PR_SET_PDEATHSIG, signal.SIGTERM)
        # We get that signal only if the controller dies from now on. So check that it has not died already.
        if _is_parent(controller):
            child = _start(program)
            signal.signal(signal.SIGINT, lambda *_: os.kill(child, signal.SIGINT))
            _write_pid_file(os.path.join(work_directory, PID_FILE))
            status = _wait(child)
    except _Terminated:
        pass
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        _terminate_all()
        if not _is_parent(controller):  # the controller has died, and cannot remove the directory itself
            shutil.rmtree(scratch_directory, ignore_errors=True)
    return status


def _is_parent(pid: int) -> bool:
    """Whether this process is still our parent. When a parent dies, its children get another one."""
    return os.getppid() == pid


def _write_pid_file(path: str) -> None:
    """Write our process id to a file, atomically."""
    new_path = path + ".new"
    with open(new_path, "w", encoding="ascii") as file:
        file.write(str(os.getpid()))
    os.replace(new_path, path)


def _prctl(option: int, value: int) -> None:
    """Set an option of this process with prctl(2). Does nothing on other systems than Linux."""
    if _LINUX:
        ctypes.CDLL(None).prctl(option, value, 0, 0, 0)


def _start(program: list[str]) -> int:
    """Start PROGRAM and return its process id.

    It gets a new session. So it has no terminal, and nothing can block on a prompt.
    """
    child = os.fork()
    if child:
        return child

    # This is the child, which never returns.
    try:
        os.setsid()
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        for number in (signal.SIGINT, signal.SIGHUP, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        _ensure_utf8()
        null = os.open(os.devnull, os.O_RDONLY)
        os.dup2(null, 0)  # standard input
        os.execvp(program[0], program)  # noqa: S606  # an argument list
    except OSError as error:
        os.write(2, f"{program[0]}: {error.strerror}\n".encode())
    finally:
        os._exit(127)  # as from a shell that cannot find the command


def _ensure_utf8() -> None:
    """Switch to a UTF-8 locale, because Ansible refuses any other.

    A usable locale stays as it is, because ssh passes it on to the tasks.
    """
    try:
        locale.setlocale(locale.LC_ALL, "")
        is_usable = locale.nl_langinfo(locale.CODESET) == "UTF-8"
    except locale.Error:
        is_usable = False
    if not is_usable:
        os.environ["LC_ALL"] = "C.UTF-8" if _LINUX else "en_US.UTF-8"


def _wait(child: int) -> int:
    """Wait for one child, and return its exit status like a shell's `$?`. Inherited processes are reaped meanwhile."""
    while True:
        pid, status = os.wait()
        if pid == child:
            code = os.waitstatus_to_exitcode(status)
            if code < 0:  # the negated number of a signal
                return _KILLED_BY_SIGNAL + abs(code)
            return code


def _terminate_all() -> None:
    """Terminate all descendants, including new ones, and kill those that outlast the grace period."""
    deadline = time.monotonic() + _GRACE
    signalled: set[int] = set()
    while _reap_and_check_for_children():
        is_late = time.monotonic() > deadline
        for pid in list_descendants(os.getpid()):
            if pid in signalled and not is_late:
                continue
            signalled.add(pid)
            try:
                os.kill(pid, signal.SIGKILL if is_late else signal.SIGTERM)
            except OSError:
                continue
        time.sleep(0.02)


def _reap_and_check_for_children() -> bool:
    """Collect the children that have ended, and return whether any children remain.

    A scan of /proc could not tell that: it would miss a process that is just getting a new parent.
    """
    try:
        while True:
            ended_pid, _ = os.waitpid(-1, os.WNOHANG)
            if not ended_pid:  # there are children, and all of them still run
                return True
    except ChildProcessError:  # there is no child at all
        return False


def _list_parents() -> list[tuple[int, int]]:
    """List each live process as its own id and its parent's id."""
    if not _LINUX:
        # Without /proc, ask ps for lines of `PID PARENT`. The `=` leaves out the heading.
        with os.popen("exec /bin/ps -A -o pid= -o ppid=") as table:  # noqa: S605
            return [(int(pid), int(parent)) for pid, parent in map(str.split, table)]

    processes = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                line = file.read()
        except OSError:
            continue
        # The line is `PID (NAME) STATE PARENT ...`, and NAME can contain any character.
        after_name = line.rpartition(b")")[2]
        state, parent_id = after_name.split()[:2]
        if state not in (b"Z", b"X"):  # zombie, dead
            processes.append((int(name), int(parent_id)))
    return processes


def list_descendants(root: int) -> list[int]:
    """List the ids of a process's children, of their children, and so on."""
    children_by_parent: dict[int, list[int]] = {}
    for pid, parent in _list_parents():
        children_by_parent.setdefault(parent, []).append(pid)

    descendants: list[int] = []
    unvisited = [root]
    while unvisited:
        children = children_by_parent.get(unvisited.pop(), [])
        descendants += children
        unvisited += children
    return descendants


if __name__ == "__main__":
    # Skip interpreter shutdown: the controller is waiting.
    os._exit(main(sys.argv[1:]))
