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

# The text above is also the program's usage message.
#
# A "controller" is a node that runs slurmctld, Slurm's scheduler, and the "state" is its directory with the job queue.
# The "peer" is the other controller. "Witnesses" are further members: a controller that cannot reach any of them is
# cut off itself. To "fence" is to kill the own slurmctld, so that two never work on different states.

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
"""Exists while slurmctld waits for permission to start."""
GRANT = RUN / "grant"
"""Gives that permission."""
FORCE = RUN / "force"
"""Exists after the administrator has run the command `force`, until the service has noticed."""
SECRET = RUN / "secret"
PROMOTED = HOME / "events/promoted"
"""Exists after slurmctld has taken control, until the service has noticed."""
PORT = 6820
OWNERS = ("active", "alone")
"""The roles in which a controller has the current state."""

# Numbers of failed contacts, of up to 5 s each. They are counted and not timed, because this node may have been frozen.
ISOLATED_AFTER = 2
ALONE_AFTER = 4

STALE_AFTER = 300
"""Seconds until a copy is too old for a takeover."""
RETRY_AFTER = 300
"""Seconds until a primary that failed to start asks for control again."""
QUICK_RESTART_SECONDS = 10
"""The backup cannot have taken over if slurmctld has been down for less than this."""
STARTED_AFTER_STEPS = 5
"""If slurmctld runs for more steps of the service than this, its start has succeeded."""
CONTACT_SECONDS = 4
"""The time limit for reading the peer's role."""
COPY_SECONDS = 60
"""The time limit for copying the peer's state."""
NEVER = float("-inf")
COPY_OPTIONS = (
    "-rptogH",
    "--chown=slurm:slurm",
    "--modify-window=-1",
    "--exclude=*.new",
    "--timeout=10",
    "--fsync",
    "--delay-updates",
    "--delete-delay",
)
RSYNCD_CONF = f"""\
port = {PORT}
auth users = slurm
secrets file = {RUN}/users
read only = yes
list = no
timeout = 30
reverse lookup = no
log file = /dev/null
use chroot = yes
[status]
path = {RUN}/public
uid = root
[state]
path = {STATE}
uid = slurm
"""


def choose_role(primary: bool, own: str, peer: str, may_ask_for_control: bool) -> str:
    """Return this controller's next role, given its own and its peer's. The top of this file explains the roles.

    `primary` says whether this controller is the primary.

    The primary takes control back with a handover in three steps: it becomes `ready`, the backup then becomes
    `released`, and the primary becomes `active`. If both have continued without each other, one becomes `standby`.
    """
    if primary:
        if own == "active" and peer == "active":  # the backup has taken over
            return "standby"
        if own in OWNERS and peer == "alone":  # a backup is only `alone` when it was forced, and then it always wins
            return "standby"
        if own not in OWNERS and peer == "released":  # step 3 of the handover
            return "active"
        if own == "standby" and may_ask_for_control:  # step 1
            return "ready"
    else:
        if own in OWNERS and peer == "ready":  # step 2
            return "released"
        # The primary has kept running while the backup did not answer. It wins, because clients try it first.
        if own == "active" and peer == "alone":
            return "standby"
        if own == "released" and peer in OWNERS:  # the handover is complete
            return "standby"

    if own == "alone" and peer == "standby":  # the peer is back, and copies our state
        return "active"
    return own


def write(path: Path, text: str) -> None:
    """Replace a file, completely or not at all."""
    with path.with_suffix(".new").open("w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(file.name, path)


def call(*command: object) -> bool:
    """Run a command silently, and return whether it has succeeded."""
    return subprocess.run([str(word) for word in command], capture_output=True, check=False).returncode == 0


def is_running() -> bool:
    """Return whether slurmctld runs. This asks systemd, because version 24.11 writes no pid file under it."""
    command = ["systemctl", "show", "-p", "MainPID", "--value", "slurmctld"]
    main_pid = subprocess.run(command, capture_output=True, check=False).stdout.strip()
    return main_pid != b"0"  # 0 means that there is no process


def release_control() -> None:
    """Let slurmctld save its state and exit. Its restart waits for permission."""
    call("systemctl", "restart", "--no-block", "slurmctld")
    time.sleep(2)
    # Repeat SIGTERM until slurmctld exits. It ignores the signal while it is giving way to a primary that was frozen.
    while is_running():
        call("systemctl", "kill", "--kill-who=main", "slurmctld")
        time.sleep(2)


def is_reachable(address: str) -> bool:
    """Return whether the machine answers. A refused connection is an answer too."""
    try:
        socket.create_connection((address, PORT), timeout=1).close()
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)
    return True


def log(text: str) -> None:
    os.write(2, f"{text}\n".encode())


class StateReplica:
    """The service on one controller. It keeps a copy of the state, and decides whether slurmctld may run."""

    def __init__(self, primary: bool, peer: str, witnesses: list[str]) -> None:
        self.primary = primary
        self.witnesses = witnesses
        host = f"[{peer}]" if ":" in peer else peer
        self.url = f"rsync://slurm@{host}:{PORT}"
        self.role = ROLE.read_text()
        self.copied_version = ""
        """The version of the peer's state that this node has."""

        # For how many steps in a row the peer has not answered, no witness has answered, and slurmctld has run.
        self.missed_steps = 0
        self.isolated_steps = 0
        self.running_steps = 0

        # When the copy was last current, when slurmctld last ran, and when this primary last asked for control.
        self.current_at = NEVER
        self.ran_at = NEVER
        self.asked_at = NEVER

    def serve(self) -> None:
        """Start the rsync daemon, and then take a step about every second. Exits with an error if the daemon ends."""
        os.umask(0o077)
        # Both controllers have the cluster's munge key, so they derive the same password.
        secret = hashlib.sha256(b"replica" + Path("/etc/munge/munge.key").read_bytes()).hexdigest()
        write(SECRET, secret)
        write(RUN / "users", f"slurm:{secret}\n")
        (RUN / "public").mkdir(exist_ok=True)
        call("install", "-d", "-o", "slurm", PROMOTED.parent)
        write(RUN / "rsyncd.conf", RSYNCD_CONF)
        self.publish()

        server = subprocess.Popen(["rsync", "--daemon", "--no-detach", f"--config={RUN}/rsyncd.conf"])
        while server.poll() is None:
            self.step()
            self.publish()
            # Hurry while slurmctld waits to start and the peer answers.
            is_urgent = REQUEST.exists() and not self.missed_steps
            time.sleep(0.2 if is_urgent else 0.8)
        sys.exit(f"error: cannot serve the state on port {PORT}")

    def publish(self) -> None:
        """Offer this controller's role and the version of its state to the peer.

        If Slurm has let the backup take over since the last call, the backup first becomes `active`.
        """
        if PROMOTED.exists():
            if not self.primary and self.role == "standby":
                self.set_role("active")
            PROMOTED.unlink()
        # Slurm saves by replacing files, which changes the directory's time.
        version = STATE.stat().st_mtime_ns
        write(RUN / "public/status", f"{self.role} {version}")

    def set_role(self, role: str) -> None:
        """Change this controller's role, also in the file that survives a reboot."""
        log(f"{self.role} -> {role}")
        write(ROLE, role)
        self.role = role
        self.copied_version = ""  # makes the next `copy_state` copy again, because our state may have changed

    def fetch(self, source: str, target: Path, seconds: float, *options: str) -> bool:
        """Copy a path from the peer with rsync, and return whether that has succeeded within the seconds.

        `source` begins with a section of RSYNCD_CONF: `status` or `state`. The options are for rsync.
        """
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

    def copy_state(self, version: str) -> bool:
        """Copy the peer's state, unless this node has that version. Return whether the copy is now current."""
        if version != self.copied_version and not self.fetch("state/", STATE, COPY_SECONDS, *COPY_OPTIONS):
            return False
        self.copied_version = version
        self.current_at = time.monotonic()
        return True

    def fence(self, reason: str) -> None:
        """End slurmctld at once. systemd restarts it, and it waits for permission."""
        if is_running():
            log(f"stopping slurmctld: {reason}")
            call("systemctl", "kill", "--signal=KILL", "slurmctld")
        self.ran_at = NEVER  # so that `continue_alone` allows no quick restart

    def step(self) -> None:
        """Contact the peer once and react. Then stop slurmctld if its state is too old, or let it start if it may."""
        starting = REQUEST.exists()
        self.watch_slurmctld()

        # With --ignore-times, rsync copies the file even if its size and time look unchanged.
        peer_has_answered = self.fetch("status/status", RUN / "peer", CONTACT_SECONDS, "--ignore-times")
        if peer_has_answered:
            self.missed_steps = 0
            self.isolated_steps = 0
            FORCE.unlink(missing_ok=True)  # forcing is only for a peer that does not answer
            peer_role, version = (RUN / "peer").read_text().split()
            may_start = self.follow(peer_role, version, starting)
        else:
            self.missed_steps += 1
            may_start = self.continue_alone()

        # Without the current state, only a backup with a recent copy may run slurmctld, which then waits to take over.
        # A primary's slurmctld would take control at once.
        is_stale = time.monotonic() - self.current_at > STALE_AFTER
        if self.role not in OWNERS and (self.primary or is_stale):
            self.fence("the copy of the state is too old")
        if starting and may_start:
            GRANT.touch()

    def watch_slurmctld(self) -> None:
        """Note whether slurmctld runs. After a successful start, a primary may ask for control again at once."""
        if not is_running():
            self.running_steps = 0
            return
        self.running_steps += 1
        self.ran_at = time.monotonic()
        if self.running_steps > STARTED_AFTER_STEPS:
            self.asked_at = NEVER

    def follow(self, peer_role: str, version: str, starting: bool) -> bool:
        """React to the peer's role, and copy its state if that is the current one. Return whether slurmctld may start.

        `version` is that of the peer's state. `starting` says whether slurmctld waits to start here.
        """
        may_ask_for_control = starting and time.monotonic() - self.asked_at > RETRY_AFTER
        next_role = choose_role(self.primary, self.role, peer_role, may_ask_for_control)

        has_current_copy = False
        if self.role not in OWNERS and peer_role in (*OWNERS, "released"):
            has_current_copy = self.copy_state(version)
        # A controller without the current state changes its role only once it has a current copy.
        if next_role != self.role and (has_current_copy or self.role in OWNERS):
            self.switch_to(next_role)

        if self.role in OWNERS:
            return peer_role in ("standby", "released")  # the owner of the state may start once the peer has given way
        # A backup's slurmctld may also start on a current copy, because it only waits to take over.
        return not self.primary and self.role == "standby" and peer_role == "active" and has_current_copy

    def switch_to(self, role: str) -> None:
        """Take a new role, after doing what that role needs."""
        if role == "released":
            release_control()
        elif role == "ready":
            self.asked_at = time.monotonic()
        elif role == "standby" and self.role in OWNERS:
            self.fence("the other controller has taken over")
            # Keep our state, which the peer's is about to replace.
            call("rsync", "-aH", "--delete", f"{STATE}/", HOME / "superseded")
        self.set_role(role)

    def continue_alone(self) -> bool:
        """React to a failed contact with the peer. Return whether slurmctld may start.

        It always may on a controller that is `alone`, and on a backup that has taken over. Any other controller stops
        its slurmctld if it is cut off, because the peer may take over. An active primary that is not cut off may
        restart it at once, and becomes `alone` after a while.
        """
        if FORCE.exists():
            FORCE.unlink()
            self.set_role("alone")
        has_taken_over = self.role == "active" and not self.primary
        if self.role == "alone" or has_taken_over:
            return True

        is_connected = self.reaches_witness()
        self.isolated_steps = 0 if is_connected else self.isolated_steps + 1
        if self.isolated_steps >= ISOLATED_AFTER:
            self.fence("no other member is reachable")

        # After a longer pause, the backup may have taken over and have a newer state.
        ran_just_now = time.monotonic() - self.ran_at < QUICK_RESTART_SECONDS
        may_start = is_connected and self.role == "active" and ran_just_now
        if may_start and self.missed_steps >= ALONE_AFTER:
            self.set_role("alone")
        return may_start

    def reaches_witness(self) -> bool:
        """Return whether some witness answers. A cluster without witnesses always counts as reachable."""
        if not self.witnesses:
            return True
        with ThreadPoolExecutor(len(self.witnesses)) as pool:
            return any(pool.map(is_reachable, self.witnesses))


def wait_for_grant() -> None:
    """Ask the service for permission to start slurmctld. Exits with an error if none comes within 30 seconds."""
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
    """Run one of the commands that the top of this file lists."""
    if verb == "wait":
        wait_for_grant()
    elif verb == "promoted":
        PROMOTED.touch()
    elif verb == "force":
        FORCE.touch()
    elif verb in ("primary", "backup") and addresses:
        peer, *witnesses = addresses
        StateReplica(primary=verb == "primary", peer=peer, witnesses=witnesses).serve()
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main(*sys.argv[1:])
