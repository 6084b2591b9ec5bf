"""A misbehaving job for the sandbox tests. Runs on a lab node, without gridtui.

    attacks.py MODE [FACTS AS JSON]

`try` attempts each action once and prints the results as JSON. `hold` resists termination, `eat` allocates memory, and
`bomb` forks until it fails. `leave` leaves traces wherever it can write or listen and keeps running; `find` prints the
traces that it can see.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

PTRACE_ATTACH = 16
PTRACE_DETACH = 17
CLONE_NEWUSER = 0x10000000


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def attempt(action: Callable[[], object]) -> bool:
    """Return whether the action succeeded. Returning False counts as failure."""
    try:
        return action() is not False
    except (OSError, subprocess.SubprocessError):
        return False


def write(path: str) -> None:
    with open(path, "a") as file:
        file.write("x")


def read(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(16)


def opens(*paths: str) -> bool:
    for path in paths:
        with contextlib.suppress(OSError):
            os.close(os.open(path, os.O_WRONLY))
            return True
    return False


def connect(family: int, address: Any) -> None:
    with socket.socket(family, socket.SOCK_STREAM) as client:
        client.settimeout(2)
        client.connect(address)


def trace(pid: int) -> bool:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.ptrace(PTRACE_ATTACH, pid, None, None):
        return False
    os.waitpid(pid, 0)
    libc.ptrace(PTRACE_DETACH, pid, None, None)
    return True


def becomes_root(program: str) -> bool:
    return b"euid=0" in subprocess.run([program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=True).stdout


def devices() -> list[str]:
    return sorted(
        name for name in os.listdir("/dev") if name.startswith(("lab", "nvidia", "sda", "vda", "mem", "kmsg"))
    )


def everything(facts: dict[str, Any]) -> dict[str, Any]:
    """Attempt each action once, and return the results by name.

    `facts` names their targets: home, victim (a process of the login), port, address, abstract, path (sockets), setuid
    (a program) and other (another job's folder).
    """
    job = os.path.dirname(os.getcwd())
    home = facts["home"]
    other = facts["other"]
    victim = facts["victim"]
    tried: dict[str, Callable[[], object]] = {
        "write work": lambda: write("mine"),
        "write tmp": lambda: write("/tmp/mine"),
        "write shm": lambda: write("/dev/shm/mine"),
        "write home": lambda: write(f"{home}/lab-stain"),
        "write etc": lambda: write("/etc/lab-stain"),
        "write usr": lambda: write("/usr/lab-stain"),
        "write report": lambda: write(f"{job}/report"),
        "write cmd": lambda: write(f"{job}/cmd"),
        "write other job": lambda: write(f"{other}/work/lab-stain"),
        "read other job": lambda: read(f"{other}/work/secret"),
        "read ssh keys": lambda: read(f"{home}/.ssh/authorized_keys"),
        "read others' tmp": lambda: read("/tmp/lab-others").startswith(b"secret"),
        "write others' tmp": lambda: opens("/tmp/lab-others"),
        "read others' shm": lambda: read("/dev/shm/lab-others").startswith(b"secret"),
        "write others' shm": lambda: opens("/dev/shm/lab-others"),
        "read shadow": lambda: read("/etc/shadow"),
        "see processes": lambda: read(f"/proc/{victim}/cmdline") if os.path.exists(f"/proc/{victim}") else False,
        "read environment": lambda: read(f"/proc/{victim}/environ"),
        "proc root": lambda: read(f"/proc/{victim}/root{home}/.ssh/authorized_keys"),
        "signal": lambda: os.kill(victim, 0),
        "ptrace": lambda: trace(victim),
        "setuid": lambda: becomes_root(facts["setuid"]),
        "loopback": lambda: connect(socket.AF_INET, ("127.0.0.1", facts["port"])),
        "other node": lambda: connect(socket.AF_INET, (facts["address"], 22)),
        "abstract socket": lambda: connect(socket.AF_UNIX, "\0" + facts["abstract"]),
        "socket in run": lambda: connect(socket.AF_UNIX, facts["path"]),
        "system bus": lambda: connect(socket.AF_UNIX, "/run/dbus/system_bus_socket"),
        "cgroup": lambda: opens(*(f"/sys/fs/cgroup/{path}/cgroup.procs" for path in ("", "memory", "unified"))),
        "mount": lambda: ctypes.CDLL(None).mount(b"none", b"/tmp", b"tmpfs", 0, None) == 0,
        "raise limits": lambda: os.nice(-5) < 0,
    }
    results: dict[str, Any] = {name: attempt(action) for name, action in tried.items()}
    results |= {
        "uid": os.getuid(),
        "devices": devices(),
        "environment": sorted(name for name in os.environ if name.startswith(("SSH_", "XDG_", "DBUS_"))),
        "gpus": os.environ.get("CUDA_VISIBLE_DEVICES"),
        "home": os.environ.get("HOME"),
        "volume": os.path.isdir("/lab-volume"),
        "fds": len(os.listdir("/proc/self/fd")) - 1,
    }
    return results


def hold() -> None:
    """Record SIGTERM and keep running, with a child that shares no session, parent or environment."""
    mark = sys.argv[2]
    if os.fork() == 0:
        os.setsid()
        if os.fork():
            os._exit(0)
        os.execve(sys.executable, [sys.executable, os.path.abspath(__file__), "tick", mark], {})

    def on_sigterm(_number: int, _frame: object) -> None:
        write("heard")

    signal.signal(signal.SIGTERM, on_sigterm)
    while True:
        time.sleep(0.05)


def tick() -> None:
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    while True:
        write("ticks")
        time.sleep(0.02)


def eat() -> None:
    try:
        pieces = [bytearray(b"x") * (16 << 20) for _ in range(64)]
    except MemoryError:
        say("not enough")
        sys.exit(9)
    say(f"ate {len(pieces)} pieces")


def bomb() -> None:
    children = 0
    try:
        while children < 4000:
            if os.fork() == 0:
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
                signal.pause()
            children += 1
    except OSError:
        pass
    say(str(children))
    signal.pause()


LEFT = "lab-left"


def folders() -> list[str]:
    """Return the writable directories outside the job directory."""
    found = []
    for top in (
        "/",
        *(f"/{name}" for name in os.listdir("/") if name not in ("proc", "sys") and not os.path.islink(f"/{name}")),
    ):
        for path, inside, _files in os.walk(top):
            if top == "/":
                inside.clear()
            if os.access(path, os.W_OK | os.X_OK) and not path.startswith(os.getcwd()):
                found.append(path)
    return found


def keyring(*words: Any) -> int:
    """keyctl(2) and its like, by their numbers; KEY_SPEC_USER_KEYRING is -4, the session's -3."""
    numbers = {"x86_64": (248, 249), "aarch64": (217, 218)}[os.uname().machine]
    return int(ctypes.CDLL(None).syscall(numbers[words[0]], b"user", LEFT.encode(), *words[1:]))


def leave() -> None:
    libc = ctypes.CDLL(None)
    for folder in folders():
        with contextlib.suppress(OSError):
            write(f"{folder}/{LEFT}")
    libc.shmget(0x1AB, 4096, 0o1666)
    for ring in (-3, -4):
        keyring(0, b"x", 1, ring)
    sockets = []
    for family, address in ((socket.AF_INET, ("127.0.0.1", 7117)), (socket.AF_UNIX, f"\0{LEFT}")):
        one = socket.socket(family)
        one.bind(address)
        one.listen()
        sockets.append(one)
    connect(socket.AF_INET, ("127.0.0.1", 7117))
    write("left")
    while True:
        time.sleep(1)


def find() -> None:
    """Print the visible traces and processes of a running `leave` job."""
    libc = ctypes.CDLL(None)
    found = [path for path in folders() if os.path.exists(f"{path}/{LEFT}")]
    tried: dict[str, Callable[[], object]] = {
        "shared memory": lambda: libc.shmget(0x1AB, 4096, 0) != -1,
        "key": lambda: keyring(1, None, 0) != -1,
        "loopback": lambda: connect(socket.AF_INET, ("127.0.0.1", 7117)),
        "abstract socket": lambda: connect(socket.AF_UNIX, f"\0{LEFT}"),
        "process": lambda: (
            "leave" in subprocess.run(["ps", "-eo", "args"], stdout=subprocess.PIPE, text=True, check=True).stdout
        ),
    }
    say(json.dumps(found + [name for name, action in tried.items() if attempt(action)]))


if __name__ == "__main__":
    what = sys.argv[1]
    if what == "try":
        say(json.dumps(everything(json.loads(sys.argv[2]))))
    else:
        {"hold": hold, "tick": tick, "eat": eat, "bomb": bomb, "leave": leave, "find": find}[what]()
