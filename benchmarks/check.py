"""Compare `gridtui check` with ssh, clush and bare logins.

One node is compared with ssh, 200 OpenSSH logins with clush, and 1,000 simulated nodes with bare logins.

The peers only log in, and ssh and clush run `true`. A check also runs all probes and evaluates them. Peers have
gridtui's cryptography unless their row says "defaults". The floor is the servers' CPU during the check, spread over all
cores. Rules about load are off: the benchmark would trigger them, and every node would then list its processes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import tempfile
from functools import partial
from pathlib import Path

from benchmarks import measure
from benchmarks.openssh import FLOOR, Farm, farm, measure_floor
from gridtui import inventory, sim
from tests.thresholds import disable_rules

GRIDTUI = Path(sys.executable).with_name("gridtui")
_LOGINS = """
import asyncio, json, sys, asyncssh
async def main(addresses, user, key, known_hosts):
    options = asyncssh.SSHClientConnectionOptions(
        username=user, client_keys=[key], known_hosts=asyncssh.read_known_hosts(known_hosts), config=None, \
agent_path=None,
        kex_algs=["curve25519-sha256"], encryption_algs=["aes128-gcm@openssh.com"])
    turn = asyncio.Semaphore(16)
    async def log_in(address, port):
        async with turn, asyncssh.connect(address, port, options=options, config=None):
            pass
    await asyncio.gather(*(log_in(*address) for address in addresses))
asyncio.run(main(*json.load(sys.stdin)))
"""


def compare_logins(work: Farm, times: int) -> None:
    settings = work.inventory.with_name("settings.toml")
    settings.write_text(disable_rules())
    run = partial(measure.command, env=work.environment | {"GRIDTUI_CONFIG": str(settings)})
    ours = partial(run, GRIDTUI, "-i", work.inventory, "check", "--json", expect=(0, 1, 2))
    ours()  # byte code and state
    runs = {"gridtui check": ours, FLOOR: partial(measure_floor, ours)}
    for suffix, config in (("", work.ssh_config), (", defaults", work.default_config)):
        if work.count == 1:
            runs[f"ssh{suffix}"] = partial(run, "ssh", "-F", config, "n1", "true")
        else:
            runs[f"clush{suffix}"] = partial(run, *work.build_clush(config, "true"))
    costs = measure.interleave(runs, times)
    measure.table(f"check of {work.node_set}", costs, "ssh" if work.count == 1 else "clush")
    if work.count > 1:
        wall = costs["clush"].wall
        measure.check_target("wall against clush", costs["gridtui check"].wall / wall, 1.2, costs[FLOOR].wall / wall)


async def compare_simulated(count: int, folder: Path, times: int) -> None:
    async with sim.start_process(count, folder, calm=True, timeout=300) as running:
        nodes = list(inventory.load([running.inventory]).nodes.values())
        addresses = [(node.address, node.port) for node in nodes]
        known_hosts = nodes[0].ssh_options["userknownhostsfile"]
        request = json.dumps([addresses, nodes[0].user, str(nodes[0].identity), known_hosts]).encode()
        run = partial(measure.command, env={"XDG_STATE_HOME": f"{folder}/state", "PYTHONDONTWRITEBYTECODE": ""})
        runs = {
            "gridtui check": partial(run, GRIDTUI, "-i", running.inventory, "check", "--max-runtime", "300"),
            "asyncssh logins": partial(run, sys.executable, "-c", _LOGINS, stdin=request),
        }
        costs = await asyncio.to_thread(measure.interleave, runs, times)
    measure.table(f"check of {count} simulated nodes", costs, against="asyncssh logins")
    measure.check_target("CPU against bare logins", costs["gridtui check"].cpu / costs["asyncssh logins"].cpu, 1.3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, 200])
    parser.add_argument("--simulated", type=int, nargs="*", default=[1000])
    parser.add_argument("--runs", type=int, default=5)
    options = parser.parse_args()
    print(measure.machine())
    for count in options.nodes:
        with tempfile.TemporaryDirectory(prefix="gridtui-bench-") as folder, farm(Path(folder), count) as work:
            compare_logins(work, options.runs * (3 if count == 1 else 1))
    for count in options.simulated:
        with tempfile.TemporaryDirectory(prefix="gridtui-bench-") as folder:
            asyncio.run(compare_simulated(count, Path(folder), options.runs))


if __name__ == "__main__":
    main()
