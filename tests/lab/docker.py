"""Run Docker commands, and start the daemon if none is running."""

from __future__ import annotations

import fcntl
import json
import os
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

# Daemons live in sbin, which is not in the PATH of cron or of many users.
PATH = os.pathsep.join([os.environ.get("PATH", os.defpath), "/usr/local/sbin", "/usr/sbin", "/sbin"])
ENV = {**os.environ, "PATH": PATH, "LC_ALL": "C.UTF-8"}
_FORWARDING = Path("/proc/sys/net/ipv4/ip_forward")


class LabError(Exception):
    """A prerequisite is missing or failed. The message is one line and includes the fix."""


def call(
    argv: Sequence[str], *, check: bool = True, timeout: float = 60, stdin: bytes | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program to its end, with text output.

    Raises LabError when it is not installed, is not done after `timeout` seconds, or (with `check`)
    exits non-zero; the last lines of its standard error are in the text.
    """
    try:
        done = subprocess.run(
            argv,
            input=stdin,
            stdin=subprocess.DEVNULL if stdin is None else None,
            capture_output=True,
            timeout=timeout,
            env=ENV,
            check=False,
        )
    except FileNotFoundError:
        raise LabError(f"{argv[0]} is not installed: run tests/needs.sh {argv[0]}") from None
    except subprocess.TimeoutExpired:
        raise LabError(f"timed out after {timeout:.0f} s: {' '.join(argv)}") from None
    text = subprocess.CompletedProcess(
        done.args, done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace")
    )
    if check and text.returncode:
        tail = " / ".join(text.stderr.strip().splitlines()[-3:])
        raise LabError(f"{' '.join(argv)}: exit status {text.returncode}: {tail}")
    return text


def docker(
    *argv: str, check: bool = True, timeout: float = 60, stdin: bytes | None = None
) -> subprocess.CompletedProcess[str]:
    """`docker ARGV...`, as `call`."""
    return call(["docker", *argv], check=check, timeout=timeout, stdin=stdin)


def installed() -> bool:
    """Whether there is a docker command at all."""
    return shutil.which("docker", path=PATH) is not None


class Daemon:
    """A dockerd started by the lab. A daemon that was already running is used and never stopped.

    All labs share it. `state` records its pid and start time (pids are reused), so that another process can stop it.
    """

    def __init__(self, state: Path) -> None:
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._state = state
        self._record = state / "dockerd.json"
        self._log = state / "dockerd.log"

    @contextmanager
    def lock(self, name: str = "dockerd", *, shared: bool = False) -> Iterator[None]:
        """Lock `name` against other labs.

        Starting labs share the default lock, so that no lab stops the daemon meanwhile.
        """
        with (self._state / f"{name}.lock").open("a") as file:
            fcntl.flock(file, fcntl.LOCK_SH if shared else fcntl.LOCK_EX)
            yield

    def keep(self) -> AbstractContextManager[None]:
        """Keep `end_if_unused` from ending the daemon, although no container may be running."""
        return self.lock("keep", shared=True)

    def end_if_unused(self) -> bool:
        """End the daemon as `end` does, unless it is kept or runs containers."""
        with (self._state / "keep.lock").open("a") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            with self.lock():  # last, because it waits for other labs' image builds
                return not (self.answers() and docker("ps", "--quiet").stdout.split()) and self.end()

    def answers(self) -> bool:
        """Whether a Docker daemon, ours or not, takes commands."""
        return installed() and docker("version", "--format", "{{.Server.Version}}", check=False).returncode == 0

    def ensure(self, *, timeout: float = 60) -> bool:
        """Make sure that a daemon answers; True if it had to be started.

        Raises LabError when Docker is not installed, we may not start it, or it does not come up.
        """
        if self.answers():
            return False
        for program in ("docker", "dockerd"):
            if shutil.which(program, path=PATH) is None:
                raise LabError(f"{program} is not installed: run tests/needs.sh dockerd")
        if os.geteuid() != 0:
            raise LabError("no Docker daemon answers and only root may start one: start Docker, or use root")
        forwarding = _FORWARDING.read_text()
        # Not with `subprocess`, which warns if its child outlives this process.
        pid = os.posix_spawnp(
            "setsid",  # conda's Python lacks the option of that name
            ["setsid", "env", "--chdir=/", "dockerd", "--bridge=none"],  # docker0 would stay; labs have own networks
            ENV,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, self._log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
        )
        self._record.write_text(json.dumps({"pid": pid, "started": _start_time(pid), "forwarding": forwarding}))
        deadline = time.monotonic() + timeout
        while not self.answers():
            if not _start_time(pid) or time.monotonic() > deadline:
                self.end()
                raise LabError(f"dockerd did not come up: see {self._log}")
            time.sleep(0.2)
        return True

    def end(self, *, timeout: float = 30) -> bool:
        """End the daemon if it is one that `ensure` started, in this process or before; True if so."""
        try:
            record = json.loads(self._record.read_text())
            pid = int(record["pid"])
            started = str(record["started"])
        except OSError, ValueError, KeyError:
            return False
        self._record.unlink(missing_ok=True)
        if not started or _start_time(pid) != started:
            return False
        os.kill(pid, signal.SIGTERM)
        deadline = time.monotonic() + timeout
        while _start_time(pid) == started:
            if time.monotonic() > deadline:
                raise LabError(f"dockerd (process {pid}) did not end within {timeout:.0f} s: see {self._log}")
            time.sleep(0.1)
        with suppress(ChildProcessError):  # another process started it
            os.waitpid(pid, os.WNOHANG)
        _remove_rules(record["forwarding"])
        return True


def _remove_rules(forwarding: str) -> None:
    """Remove the firewall chains and the forwarding policy that dockerd leaves behind."""
    for table in ("filter", "nat"):
        lines = call(["iptables-save", "-t", table]).stdout.splitlines()
        rules = [shlex.split(line)[1:] for line in lines if line.startswith("-A ") and " DOCKER" in line]
        chains = [line[1:].split()[0] for line in lines if line.startswith(":DOCKER")]
        for words in (*(["-D", *rule] for rule in rules), *(["-X", chain] for chain in chains)):
            call(["iptables", "-w", "-t", table, *words])
    if forwarding.strip() == "0":
        _FORWARDING.write_text("0")
        call(["iptables", "-w", "-P", "FORWARD", "ACCEPT"])


def _start_time(pid: int) -> str:
    """Start time of a living process in clock ticks (proc(5), field 22), or "" if there is none."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if fields[0] == "Z" else fields[19]
