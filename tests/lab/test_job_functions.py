"""Functions as jobs on real nodes: a sweep whose caller is suspended halfway, and files that stay there."""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gridtui.jobs.queue import Queue

from .lab import Lab

SWEEP = """
import asyncio, os, sys, time
from gridtui import Fleet

def decay(damping):
    import numpy
    time.sleep(1)
    steps = numpy.exp(-damping * numpy.arange(1000))
    return os.environ["GRIDTUI_NODE"], round(float(steps.sum()), 6)

async def main():
    async with Fleet.open(sys.argv[1:]) as fleet:
        for result in await fleet.map(decay, [0.1 * step for step in range(1, 25)], name="sweep"):
            print(*result)

asyncio.run(main())
"""


@pytest.mark.timeout(150)
def test_a_sweep_survives_suspension_of_the_caller(lab: Lab, tmp_path: Path) -> None:
    install = ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-q", "-y", "--no-install-recommends", "install"]
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: lab.run(node.name, [*install, "python3-numpy"], timeout=100), lab.nodes))
    (tmp_path / "sweep.py").write_text(SWEEP)
    (tmp_path / "slots.yaml").write_text("lab:\n  vars: {gridtui_slots: 2}\n")  # the load is the host's
    words = [sys.executable, tmp_path / "sweep.py", lab.inventory, tmp_path / "slots.yaml"]
    state = {"XDG_STATE_HOME": str(tmp_path / "state")}
    with subprocess.Popen(words, env=os.environ | state, stdout=subprocess.PIPE, text=True) as caller:
        try:
            while done(tmp_path) < 6:
                assert caller.poll() is None
                time.sleep(0.1)
            caller.send_signal(signal.SIGSTOP)
            before = done(tmp_path)
            time.sleep(5)
            assert done(tmp_path) == before < 24
            caller.send_signal(signal.SIGCONT)
            output, _ = caller.communicate(timeout=100)
        finally:
            caller.kill()
    assert caller.returncode == 0
    nodes, sums = zip(*(line.split() for line in output.splitlines()), strict=True)
    assert set(nodes) == {"node1", "node2", "node3"}
    # a geometric series
    assert [float(one) for one in sums] == pytest.approx(
        [1 / (1 - math.exp(-0.1 * step)) for step in range(1, 25)], 1e-4
    )


SAVE = """
import os, sys, tempfile, gridtui

def save(path):
    tempfile.mkstemp()
    open(path, "w").close()

def save_atomically(path):
    os.replace(tempfile.mkstemp()[1], path)

with gridtui.Executor(sys.argv[1:], cpus=0.1) as pool:
    pool.submit(save, "/dev/null").result()
    print("next", file=sys.stderr)
    pool.submit(WRITER, "/tmp/result-of-save.txt").result()
"""


@pytest.mark.parametrize("writer", ["save", "save_atomically"])
def test_a_file_outside_the_project_is_named(lab: Lab, tmp_path: Path, writer: str) -> None:
    (tmp_path / "save.py").write_text(SAVE.replace("WRITER", writer))
    (tmp_path / "slots.yaml").write_text("lab:\n  vars: {gridtui_slots: 2}\n")
    words = [sys.executable, tmp_path / "save.py", lab.inventory, tmp_path / "slots.yaml"]
    state = {"XDG_STATE_HOME": str(tmp_path / "state")}
    caller = subprocess.run(words, env=os.environ | state, capture_output=True, text=True, check=True)
    first, second = caller.stderr.split("next")
    assert "has written" not in first
    assert "has written /tmp/result-of-save.txt on node" in second


def done(folder: Path) -> int:
    """How many jobs have succeeded."""
    if not (folder / "state/gridtui/queue.db").exists():
        return 0
    with Queue.open(folder / "state/gridtui") as queue:
        return sum(count for state, count in queue.counts().items() if state == "succeeded")
