"""A controller whose disk and clock can fail: real processes, with the state on a small tmpfs.

They replace `time.time` themselves. With libfaketime 0.9.10 and a real monotonic clock, Python's `time.sleep` fails
with EINVAL.
"""

import contextlib
import itertools
import os
import shutil
import struct
import subprocess
import sys

import pytest

from tests._base.store.disks import disk
from tests.waiting import until

from ..thresholds import HOST_RULES, disable_rules

SETTINGS = """
[intervals]
fast = 0.2
slow = 0.2
[ssh]
backoff = 0.1
backoff_max = 0.2
[notify]
limit = 1000
[posture]
check = false
"""
LAUNCHER = """
import mmap, os, runpy, sys, time
with open(os.environ["CLOCK_OFFSET"], "rb") as file:
    offset = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)).cast("q")
real_time = time.time
time.time = lambda: real_time() + offset[0]
from gridtui._base.store import spare
spare.PLACES = [os.environ["SPARE_PLACE"]]
if "watch" in sys.argv:
    from gridtui.monitor import monitor
    from gridtui.monitor.notify import live
    from gridtui.servers.watch import server
    live.POLL_INTERVAL, live.SETTLE_TIME, live.IDLE_INTERVAL = 0.1, 0.1, 0.3
    live.WARM_UP, live.HEARTBEAT_INTERVAL = 1, 0.3
    monitor.CATCH_UP_TIME = server.WATCHDOG_INTERVAL = 1
runpy.run_module("gridtui", run_name="__main__")
"""
STORAGE_FAULTS = ("full", "out of inodes", "read-only", "not a directory")


class Controller:
    def __init__(self, site, stack):
        self.site = site
        self.http = site.http
        self.monitor = None
        self.fault = None
        folder = site.program.folder
        self.disk = stack.enter_context(disk(folder / "disk", kilobytes=2048))
        stack.callback(self.repair_storage)
        stack.callback(self.kill_monitor)
        self._mount("-o", "remount,nr_inodes=200", self.disk)
        self.state = self.disk / "gridtui"
        self.spare = folder / "spare"
        self.spare.mkdir()
        self.log = folder / "watch.log"
        self._clock = folder / "clock"
        self._clock.write_bytes(struct.pack("q", 0))
        self._env = site.program.env | {
            "XDG_STATE_HOME": str(self.disk),
            "SPARE_PLACE": str(self.spare),
            "CLOCK_OFFSET": str(self._clock),
        }
        site.settings.write_text(SETTINGS + disable_rules({*HOST_RULES, "flapping", "clock"}))
        site.services.write_text(f"{self.http.url}\n{self.http.heartbeats}")

    # ---- faults ----

    def set_clock(self, seconds_ahead):
        with self._clock.open("r+b") as file:
            file.write(struct.pack("q", seconds_ahead))

    def break_storage(self, fault):
        self.repair_storage()
        self.fault = fault
        if fault == "read-only":
            # A file system with files that are open for writing cannot be remounted.
            self._mount("--bind", "-o", "ro", self.disk, self.disk)
        elif fault == "not a directory":
            cover = self.disk.with_name("cover")
            cover.mkdir(exist_ok=True)
            (cover / self.state.name).write_text("")
            self._mount("--bind", cover, self.disk)
        self.keep_full()

    def keep_full(self):
        """Take the room that gridtui has freed, as the program that fills a disk would."""
        with contextlib.suppress(OSError):
            if self.fault == "full":
                with (self.disk / "ballast").open("ab", buffering=0) as ballast:
                    while True:
                        ballast.write(bytes(4096))
            elif self.fault == "out of inodes":
                for number in itertools.count():
                    (self.disk / f"ballast{number}").touch()

    def repair_storage(self):
        if self.fault in ("read-only", "not a directory"):
            subprocess.run(["umount", "-l", self.disk], check=True)
        for path in self.disk.glob("ballast*"):
            path.unlink()
        self.fault = None

    def remove_state(self):
        shutil.rmtree(self.state, ignore_errors=True)

    def _mount(self, *words):
        subprocess.run(["mount", *words], check=True)

    # ---- processes ----

    def run(self, *words, **streams):
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | streams
        command = [sys.executable, "-c", LAUNCHER, *words]
        done = subprocess.run(command, env=self._env, stdin=subprocess.DEVNULL, text=True, check=False, **streams)
        assert "internal error" not in (done.stderr or "")
        assert "Traceback" not in (done.stderr or "")
        return done

    def start_monitor(self, output=None):
        """Return at its first heartbeat."""
        before = len(self.http.pings)
        with open(output or self.log, "w") as log:
            command = [sys.executable, "-c", LAUNCHER, "watch"]
            self.monitor = subprocess.Popen(command, env=self._env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.wait_for(lambda: len(self.http.pings) > before)

    def kill_monitor(self):
        if self.monitor:
            self.monitor.kill()
            self.monitor.wait()
        self.monitor = None

    # ---- what has arrived ----

    @property
    def lines(self):
        return [line for sent in self.http.messages for line in sent["message"].splitlines()[:-2]]

    def count(self, *texts):
        """Count the lines that contain all `texts`."""
        return sum(all(text in line for text in texts) for line in self.lines)

    def wait_for(self, condition):
        def holds():
            assert self.monitor is None or self.monitor.poll() is None, self.describe()
            self.keep_full()
            return condition()

        until(holds, self.describe)

    def wait_for_heartbeat(self, tag):
        before = len(self.http.pings)
        self.wait_for(lambda: self.http.pings[before:][-1:] == [f"/{tag}"])

    def describe(self):
        log = self.log.read_text() if self.log.exists() else ""
        return "\n".join(["messages:", *self.lines[-15:], "log:", log[-3000:], *self.http.pings[-3:]])


@pytest.fixture
def controller(site):
    if os.geteuid():
        pytest.skip("mounting a small disk needs root")
    site.start_nodes(2)
    with contextlib.ExitStack() as stack:
        yield Controller(site, stack)
