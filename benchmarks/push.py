"""Compare `gridtui push` with plain parallel rsync (`xargs -P`) and `clush --copy`.

Each copies one file of 200 MB and 5,000 small ones to 4 OpenSSH nodes.

    python -m benchmarks.push [--times 5] [--size 200] [--files 5000]

All nodes are one sshd on loopback, each login in a mount namespace of its own (root is needed), so that each has its
own destination. The work of both ends is on the same processors: the comparison shows each tool's overhead. The
broadcast is measured in `benchmarks.broadcast`.

The peers use AES-GCM and curve25519. gridtui leaves the key exchange to ssh, whose default is slow from OpenSSH 9.0 to
9.9, so a second row chooses the peers' in the inventory.
"""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks import measure, peers
from benchmarks.openssh import Farm, farm
from tests.push.trees import fill

NODES = 4
PLACE = "/mnt/gridtui-bench"
TARGET = 1.2
# Each node sees its own folder at PLACE, and a /tmp of its own.
ENTER = f"""#!/bin/sh
set -- $SSH_CONNECTION
exec unshare --mount sh -c 'mount --bind FOLDER/'$3' {PLACE} && mount -t tmpfs none /tmp && \
exec sh -c "$SSH_ORIGINAL_COMMAND"'
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--times", type=int, default=5)
    parser.add_argument("--size", type=int, default=200, help="MB of the large file")
    parser.add_argument("--files", type=int, default=5000)
    arguments = parser.parse_args()
    if os.geteuid() or not shutil.which("unshare"):
        sys.exit("benchmarks.push needs root and unshare(1): each node gets a mount namespace")
    print(measure.machine())
    Path(PLACE).mkdir(exist_ok=True)
    # not in /tmp, which the nodes do not see
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        folder = Path(name)
        places = folder / "places"
        for number in range(1, NODES + 1):
            (places / f"127.9.0.{number + 1}").mkdir(parents=True)
        enter = folder / "enter"
        enter.write_text(ENTER.replace("FOLDER", str(places)))
        enter.chmod(0o755)
        os.chmod(folder, 0o755)
        one = fill(folder / "large" / "file", arguments.size << 20).parent
        many = folder / "small"
        for number in range(arguments.files):
            fill(many / str(number % 50) / str(number), 1 + number * 7919 % 8000, number)
        options = (f"ForceCommand {enter}", "Subsystem sftp /usr/lib/openssh/sftp-server")
        with farm(folder / "farm", NODES, *options) as nodes:
            compare(nodes, places, one, f"one file of {arguments.size} MB", arguments.times)
            compare(nodes, places, many, f"{arguments.files} small files", arguments.times)


def compare(nodes: Farm, places: Path, source: Path, title: str, times: int) -> None:
    """Interleave the methods, so that background load affects all equally."""
    hosts = " ".join(f"n{number}" for number in range(1, NODES + 1))
    xargs = (
        f"printf '%s\\n' {hosts} | xargs -P {NODES} -I @ rsync -a -e 'ssh -F {nodes.ssh_config}' {source}/ @:{PLACE}/to"
    )
    tuned = nodes.inventory.with_name("tuned.ini")
    tuned.write_text(nodes.inventory.read_text().replace("-F none", f"-F none -o {peers.list_ssh_options()[0]}"))
    gridtui = Path(sys.executable).with_name("gridtui")
    push = ("push", f"{source}/", f"{PLACE}/to")
    methods: dict[str, Sequence[str | Path]] = {
        "xargs -P rsync": ["sh", "-c", xargs],
        "gridtui push": [gridtui, "-i", nodes.inventory, *push],
        "gridtui push, curve25519": [gridtui, "-i", tuned, *push],
    }
    clush = shutil.which("clush", path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if clush:
        options = ["-q", "-f", str(NODES), "-w", nodes.node_set, "-o", f"-F {nodes.ssh_config}"]
        methods["clush --copy"] = [clush, *options, "--copy", source, "--dest", f"{PLACE}/to"]
    costs: dict[str, list[measure.Cost]] = {method: [] for method in methods}
    for _ in range(times):
        for method, args in methods.items():
            costs[method].append(run(args, nodes, places, source, method))
    middle: dict[str, measure.Cost] = {method: measure.median_of(each) for method, each in costs.items()}
    measure.table(f"push, {title}, {NODES} nodes", middle, against="xargs -P rsync")
    for method in ("gridtui push", "gridtui push, curve25519"):
        measure.check_target(f"wall of {method}", middle[method].wall / middle["xargs -P rsync"].wall, TARGET)


def run(args: Sequence[str | Path], nodes: Farm, places: Path, source: Path, method: str) -> measure.Cost:
    """Copy to empty nodes and verify the file count."""
    for place in places.iterdir():
        shutil.rmtree(place / "to", ignore_errors=True)
        if method.startswith("clush"):
            (place / "to").mkdir()
    os.sync()
    cost = measure.command(*args, env=nodes.environment)
    wanted = sum(1 for path in source.rglob("*") if path.is_file())
    for place in places.iterdir():
        found = sum(1 for path in (place / "to").rglob("*") if path.is_file())
        if found != wanted:
            raise RuntimeError(f"{method}: {found} of {wanted} files arrived at {place.name}\n{cost.output[-2000:]}")
    return cost


if __name__ == "__main__":
    main()
