"""Random outages under `watch` and `check --notify`.

Meanwhile storage fills, turns read-only or is damaged, and the clock jumps.

No outage may go unannounced. `GRIDTUI_TEST_SEEDS=20` runs more sequences.
"""

# ruff: noqa: F401, F811  # fixtures

import contextlib
import gc
import os
import random
import shutil
import sys

import pytest

from .controllers import STORAGE_FAULTS, controller
from .test_watch import site

pytestmark = [pytest.mark.slow, pytest.mark.invariant, pytest.mark.timeout(900)]

ROUNDS = 8
OFFSETS = (0, 600, -600, 86400, -86400, 400 * 86400)
GARBAGE = (b"", b'{"schema": 1, "no', bytes(5000), b"[]", b'{"schema": 1}')
CONFIRMING_RUNS = 2
"""A check changes a state when two runs agree."""


class Walk:
    def __init__(self, controller, rng):
        self.controller = controller
        self.rng = rng
        self.down = set()
        self.forgettable = set()
        """Nodes whose outage may have been lost with the state, so that nobody knows that a recovery is due."""

    # ---- what happens to the controller ----

    def toggle_storage(self):
        controller = self.controller
        if controller.fault:
            controller.repair_storage()
            self.observe(lambda: controller.http.pings[-1] == "/success")
            return
        controller.break_storage(self.rng.choice(STORAGE_FAULTS))
        self.note(controller.fault)
        if controller.fault == "not a directory":
            self.forgettable |= self.down
        self.observe(self.is_storage_announced)
        self.observe(lambda: controller.http.pings[-1] == "/failure")

    def damage_files(self):
        paths = sorted(self.controller.state.rglob("*")) if self.controller.state.is_dir() else []
        for path in self.rng.sample(paths, len(paths) // 2):
            # SQLite maps this one into memory, where truncating it kills the process.
            if path.is_file() and not path.name.endswith("-shm"):
                self.note(path.name)
                with contextlib.suppress(OSError):
                    path.write_bytes(self.rng.choice(GARBAGE))
        self.forgettable |= self.down

    def remove_state(self):
        self.controller.remove_state()
        self.forgettable |= self.down

    def toggle_spare_place(self):
        if self.controller.spare.exists():
            shutil.rmtree(self.controller.spare.rename(self.controller.spare.with_name("gone")))
        else:
            self.controller.spare.mkdir()
        self.forgettable |= self.down

    def set_clock(self):
        offset = self.rng.choice(OFFSETS)
        self.note(offset)
        self.controller.set_clock(offset)

    def toggle_monitor(self):
        if self.controller.monitor:
            self.controller.kill_monitor()
        else:
            self.controller.start_monitor()

    # ---- what happens to the nodes ----

    def stop_node(self, name):
        before = self.count(name, "CRITICAL")
        self.controller.site.switch([name], False)
        self.down.add(name)
        self.forgettable.discard(name)
        self.observe(lambda: self.count(name, "CRITICAL") > before)

    def start_node(self, name):
        self.controller.site.switch([name], True)
        self.down.remove(name)
        if name not in self.forgettable:
            self.observe(lambda: self.find_last_line(name).startswith("RESOLVED"))
        elif self.controller.monitor:
            # It has to see the recovery, or the next outage would be the same one.
            self.controller.wait_for(lambda: self.controller.run("check", "--notify", "-w", name).returncode < 2)
            pings = self.controller.http.pings
            enough = len(pings) + 10
            self.controller.wait_for(lambda: len(pings) > enough)
        else:
            self.run_cron()

    # ---- observing ----

    def observe(self, has_arrived):
        if self.controller.monitor:
            if self.rng.random() < 0.3:
                self.controller.run("check", "--notify")
            self.controller.wait_for(has_arrived)
        else:
            self.run_cron()
            assert has_arrived(), self.controller.describe()

    def run_cron(self):
        for _ in range(CONFIRMING_RUNS):
            self.controller.keep_full()
            self.controller.run("check", self.rng.choice(["--notify", "--changed"]))

    def is_storage_announced(self):
        lines = [line for line in self.controller.lines if "cannot store" in line]
        return bool(lines) and lines[-1].startswith("WARNING")

    def list_lines(self, name):
        """With two nodes, a line about `2 nodes` is about each."""
        return [line for line in self.controller.lines if "down" in line and (name in line or " 2 nodes" in line)]

    def count(self, name, word):
        return sum(line.startswith(word) for line in self.list_lines(name))

    def find_last_line(self, name):
        return self.list_lines(name)[-1]

    def note(self, text):
        sys.stdout.write(f"{text}\n")

    def take_step(self, step, *arguments):
        self.note(" ".join([step.__name__, *arguments]))
        step(*arguments)
        if self.controller.fault and not self.controller.spare.exists():
            self.forgettable |= self.down


@pytest.fixture(autouse=True)
def collect_lost_sockets():
    """asyncio drops a socket that a simulated node has accepted just as it goes down. Collect it under our filter."""
    yield
    gc.collect()


@pytest.mark.filterwarnings("ignore:unclosed (transport|<socket):ResourceWarning")
@pytest.mark.parametrize("seed", range(int(os.environ.get("GRIDTUI_TEST_SEEDS", "1"))))
def test_no_outage_goes_unannounced(controller, seed):
    rng = random.Random(seed)
    walk = Walk(controller, rng)
    weights = {
        walk.toggle_storage: 4,
        walk.set_clock: 3,
        walk.toggle_monitor: 3,
        walk.damage_files: 2,
        walk.remove_state: 1,
        walk.toggle_spare_place: 1,
    }
    walk.run_cron()
    for _ in range(ROUNDS):
        for step in rng.choices(list(weights), list(weights.values()), k=2):
            walk.take_step(step)
        name = rng.choice(controller.site.names)
        walk.take_step(walk.start_node if name in walk.down else walk.stop_node, name)
