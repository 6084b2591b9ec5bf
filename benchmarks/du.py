"""`gridtui du` against `du -x` on a lab node, both over SSH, with the files in the kernel's cache.

    python -m benchmarks.du [--files 1000000]

The tree has directories of 50 files with three owners; every tenth file has a second link. Memory is the largest
process on the node.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time

from benchmarks import measure
from gridtui.ops import space
from tests.lab.lab import Lab, narrate

RUNS = 5
CREATE = """
import os, sys
for number in range(int(sys.argv[1])):
    folder = f"/srv/tree/{number // 50_000}/{number // 1000 % 50}/{number // 50 % 20}"
    if number % 50 == 0:
        os.makedirs(folder)
    if number % 10 == 9:
        os.link(path, f"{path}-link")
        continue
    with open(path := f"{folder}/file-{number}.dat", "wb") as file:
        file.write(bytes(number % 200 == 0 and 50_000))
    os.chown(path, 1000 + number // 5000 % 3, 0)
"""
PEAK = """
import resource, subprocess, sys
output = subprocess.run(["sh", "-c", sys.argv[1], "sh", "gridtui-du", "/srv/tree", ""], capture_output=True).stdout
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss, len(output))
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--files", type=int, default=1_000_000)
    files = parser.parse_args().files
    print(f"du; {measure.machine()}; load {os.getloadavg()[0]:.1f} before")
    lab = Lab(say=narrate)
    with lab.lock(timeout=60), tempfile.TemporaryDirectory(prefix="gt-") as folder:
        os.environ["XDG_STATE_HOME"] = folder
        try:
            lab.remake()
            lab.run("node1", ["python3", "-c", CREATE, str(files)], timeout=1200)
            os.sync()
            compare(lab, files)
        finally:
            lab.down()


def compare(lab: Lab, files: int) -> None:
    ours = [sys.executable, "-m", "gridtui", "-i", str(lab.inventory), "du", "-w", "node1", "--json", "/srv/tree"]
    peer = ["ssh", "-F", str(lab.ssh_config), "-l", "lab", "node1", "du -xsB1 /srv/tree"]

    def time_run(words: list[str]) -> tuple[float, str]:
        began = time.monotonic()
        output = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=True).stdout
        return time.monotonic() - began, output

    assert json.loads(time_run(ours)[1])["nodes"][0]["bytes"] == int(time_run(peer)[1].split()[0])
    times = [(time_run(ours)[0], time_run(peer)[0]) for _ in range(RUNS)]
    own, other = map(statistics.median, zip(*times, strict=True))
    with open(re.sub(r"py$", "sh", space.__file__)) as script:
        peak, traffic = map(int, lab.run("node1", ["python3", "-c", PEAK, script.read()], timeout=600).stdout.split())
    print(
        f"  {files:,} files: gridtui {own:.2f} s, ssh and du {other:.2f} s; "
        f"{peak / 1024:.0f} MB on the node, {traffic / 1000:.0f} kB of output"
    )
    measure.check_target("time relative to du -x", own / other, 1.5)


if __name__ == "__main__":
    main()
