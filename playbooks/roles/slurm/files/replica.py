#!/usr/bin/python3 -I
"""Copy Slurm's state between two controllers without a shared directory. Written by the playbook slurm.

    primary|backup PEER [WITNESS...]   the service; the arguments are addresses of members
    wait                               before slurmctld starts: wait until this node's state is current
    promoted                           called by slurmctld when it takes control
    force                              use this node's state, because the other controller will not return

Slurm decides when the backup takes over. This service keeps slurmctld from running with an old state. Each controller
offers its role and state through a read-only rsync daemon, and reads the other's role every second:

    active     has the current state
    alone      has the current state and continued without the other, so it may restart without the other
    standby    copies the state
    ready      the primary asks for control
    released   the backup has stopped, and the primary may copy its final state
"""

from __future__ import annotations

import hashlib
import os
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HOME = Path("/var/lib/gridtui-slurm")
RUN = Path("/run/gridtui-slurm")
STATE = HOME / "state"
ROLE = HOME / "role"
REQUEST = RUN / "request"
GRANT = RUN / "grant"
FORCE = RUN / "force"
SECRET = RUN / "secret"
PROMOTED = HOME / "events/promoted"
PORT = 6820
OWNERS = ("active", "alone")
ISOLATED_AFTER, ALONE_AFTER = 2, 4
"""Failed contacts of up to 5 s each. Counted instead of timed, because this node may have been frozen."""
STALE_AFTER = RETRY_AFTER = 300
"""Seconds until a copy is too old for a takeover, and until a primary that failed to start asks for control again."""


def choose_role(primary: bool, own: str, peer: str, starting: bool) -> str:
    """The next role, given that of the other controller.

    If both continued, the primary wins, because clients try it first. A backup is only `alone` when forced, and then it wins.
    """
    if primary:
        if own == peer == "active" or (own in OWNERS and peer == "alone"):
            return "standby"
        if own not in OWNERS and peer == "released":
            return "active"
        if own == "standby" and starting:
            return "ready"
    elif own in OWNERS and peer == "ready":
        return "released"
    elif (own == "active" and peer == "alone") or (own == "released" and peer in OWNERS):
        return "standby"
    return "active" if own == "alone" and peer == "standby" else own


def write(path: Path, text: str) -> None:
    with path.with_suffix(".new").open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, path)


def call(*command: object) -> bool:
    return subprocess.run([str(word) for word in command], capture_output=True, check=False).returncode == 0


def is_running() -> bool:
    """Whether slurmctld runs. Version 24.11 writes no pid file under systemd."""
    command = ["systemctl", "show", "-p", "MainPID", "--value", "slurmctld"]
    return subprocess.run(command, capture_output=True, check=False).stdout.strip() != b"0"


def release_control() -> None:
    """Let slurmctld save its state and exit. Its restart waits for permission."""
    call("systemctl", "restart", "--no-block", "slurmctld")
    time.sleep(2)
    # It ignores the signal while it returns to standby for a primary that was frozen.
    while is_running():
        call("systemctl", "kill", "--kill-who=main", "slurmctld")
        time.sleep(2)


def is_reachable(address: str) -> bool:
    try:
        socket.create_connection((address, PORT), 1).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def log(text: str) -> None:
    os.write(2, f"{text}\n".encode())


class StateReplica:
    """The service on one controller."""

    def __init__(self, primary: bool, peer: str, witnesses: list[str]) -> None:
        self.primary = primary
        self.witnesses = witnesses
        self.url = f"rsync://slurm@{f'[{peer}]' if ':' in peer else peer}:{PORT}"
        self.role = ROLE.read_text()
        self.copied = ""
        """The version of the other controller's state that this node has."""
        self.misses = self.isolation = self.uptime = 0
        self.current_at = self.ran_at = self.asked_at = float("-inf")

    def serve(self) -> None:
        os.umask(0o077)
        secret = hashlib.sha256(b"replica" + Path("/etc/munge/munge.key").read_bytes()).hexdigest()
        write(SECRET, secret)
        write(RUN / "users", f"slurm:{secret}\n")
        (RUN / "public").mkdir(exist_ok=True)
        call("install", "-d", "-o", "slurm", PROMOTED.parent)
        write(
            RUN / "rsyncd.conf",
            f"port = {PORT}\nauth users = slurm\nsecrets file = {RUN}/users\nread only = yes\nlist = no\ntimeout = 30\n"
            f"reverse lookup = no\nlog file = /dev/null\nuse chroot = yes\n"
            f"[status]\npath = {RUN}/public\nuid = root\n[state]\npath = {STATE}\nuid = slurm\n",
        )
        self.publish()
        server = subprocess.Popen(["rsync", "--daemon", "--no-detach", f"--config={RUN}/rsyncd.conf"])
        while server.poll() is None:
            self.step()
            self.publish()
            time.sleep(0.2 if REQUEST.exists() and not self.misses else 0.8)
        sys.exit(f"error: cannot serve the state on port {PORT}")

    def publish(self) -> None:
        if PROMOTED.exists():
            if not self.primary and self.role == "standby":
                self.set_role("active")
            PROMOTED.unlink()
        # Slurm saves by replacing files, which changes the directory's time.
        write(RUN / "public/status", f"{self.role} {STATE.stat().st_mtime_ns}")

    def set_role(self, role: str) -> None:
        log(f"{self.role} -> {role}")
        write(ROLE, role)
        self.role = role
        self.copied = ""

    def fetch(self, source: str, target: Path, seconds: float, *options: str) -> bool:
        # rsync's own timeouts do not cover the greeting of a frozen server.
        deadline = time.monotonic() + seconds
        command = ["rsync", f"--password-file={SECRET}", *options, f"{self.url}/{source}", str(target)]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True) as process:
            while process.poll() is None:
                # A late copy must not replace the state after a takeover.
                if time.monotonic() > deadline or (PROMOTED.exists() and not self.primary):
                    os.killpg(process.pid, signal.SIGKILL)
                time.sleep(0.05)
        return process.returncode == 0

    def copy(self, version: str) -> bool:
        options = ("-rptogH", "--chown=slurm:slurm", "--modify-window=-1", "--exclude=*.new", "--timeout=10", "--fsync")
        if version != self.copied and not self.fetch(
            "state/", STATE, 60, *options, "--delay-updates", "--delete-delay"
        ):
            return False
        self.copied = version
        self.current_at = time.monotonic()
        return True

    def fence(self, reason: str) -> None:
        """End slurmctld at once. systemd restarts it, and it waits for permission."""
        if is_running():
            log(f"stopping slurmctld: {reason}")
            call("systemctl", "kill", "--signal=KILL", "slurmctld")
        self.ran_at = float("-inf")

    def step(self) -> None:
        starting = REQUEST.exists()
        self.uptime = self.uptime + 1 if is_running() else 0
        if self.uptime:
            self.ran_at = time.monotonic()
        if self.uptime > 5:
            self.asked_at = float("-inf")
        if self.fetch("status/status", RUN / "peer", 4, "--ignore-times"):
            self.misses = self.isolation = 0
            FORCE.unlink(missing_ok=True)
            peer, version = (RUN / "peer").read_text().split()
            allowed = self.follow(peer, version, starting)
        else:
            self.misses += 1
            allowed = self.continue_alone()
        if self.role not in OWNERS and (self.primary or time.monotonic() - self.current_at > STALE_AFTER):
            self.fence("the copy of the state is too old")
        if starting and allowed:
            GRANT.touch()

    def follow(self, peer: str, version: str, starting: bool) -> bool:
        """React to the other controller's role. Return whether slurmctld may start."""
        role = choose_role(self.primary, self.role, peer, starting and time.monotonic() - self.asked_at > RETRY_AFTER)
        current = self.role not in OWNERS and peer in (*OWNERS, "released") and self.copy(version)
        if role != self.role and (current or self.role in OWNERS):
            if role == "released":
                release_control()
            elif role == "ready":
                self.asked_at = time.monotonic()
            elif role == "standby" and self.role in OWNERS:
                self.fence("the other controller has taken over")
                call("rsync", "-aH", "--delete", f"{STATE}/", HOME / "superseded")
            self.set_role(role)
        if self.role in OWNERS:
            return peer in ("standby", "released")
        return not self.primary and self.role == "standby" and peer == "active" and current

    def continue_alone(self) -> bool:
        """React to a failed contact. Return whether slurmctld may start."""
        if FORCE.exists():
            FORCE.unlink()
            self.set_role("alone")
        if self.role == "alone" or (self.role == "active" and not self.primary):
            return True
        with ThreadPoolExecutor(len(self.witnesses) or 1) as pool:
            connected = not self.witnesses or any(pool.map(is_reachable, self.witnesses))
        self.isolation = 0 if connected else self.isolation + 1
        if self.isolation >= ISOLATED_AFTER:
            self.fence("no other member is reachable")
        # The backup cannot have taken over during a quick restart.
        allowed = connected and self.role == "active" and time.monotonic() - self.ran_at < 10
        if allowed and self.misses >= ALONE_AFTER:
            self.set_role("alone")
        return allowed


def wait_for_grant() -> None:
    GRANT.unlink(missing_ok=True)
    REQUEST.touch()
    try:
        for _ in range(300):
            if GRANT.exists():
                return
            time.sleep(0.1)
    finally:
        REQUEST.unlink(missing_ok=True)
    sys.exit(f"error: the other controller may have a newer queue; fix: start it, or run {sys.argv[0]} force")


def main(verb: str = "", *addresses: str) -> None:
    if verb == "wait":
        wait_for_grant()
    elif verb in ("promoted", "force"):
        (PROMOTED if verb == "promoted" else FORCE).touch()
    elif verb in ("primary", "backup") and addresses:
        StateReplica(verb == "primary", addresses[0], list(addresses[1:])).serve()
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
