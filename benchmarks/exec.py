"""`true` and a command with 1,000 lines on 1, 50 and 200 OpenSSH nodes, against ssh, the parallel shells and Ansible.

- cold: each run logs in. `gridtui exec -b` is a command, so Python's start is included.
- warm: connections are already open. `Fleet.exec` in one process that holds them, against the same peers over ssh's
  master connections, and the library parallel-ssh. The masters' CPU is not counted, which favours the peers.

Peers run 64 logins at once, with gridtui's cryptography unless their row says "defaults". All nodes are logins of one
sshd on this machine. The floor is the CPU that it used during gridtui's run, spread over all cores.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks import measure, peers
from benchmarks.openssh import FANOUT, FLOOR, Farm, farm, measure_floor
from gridtui.fleet import Fleet

BIN = Path(sys.executable).parent
SCRIPT = "asyncssh script"
CLUSH = "clush"

_ASYNCSSH = """
import asyncio, sys, asyncssh
async def main(config, command):
    async with asyncssh.connect("n1", config=[config]) as connection:
        print((await connection.run(command, check=True)).stdout)
asyncio.run(main(*sys.argv[1:]))
"""
_PARALLEL_SSH = """
import json, sys, time
from gevent import monkey; monkey.patch_all()
from pssh.clients import ParallelSSHClient
hosts, port, user, key, command, runs = json.load(sys.stdin)
client = ParallelSSHClient(hosts, port=port, user=user, pkey=key, pool_size=64, identity_auth=False)
for _ in range(runs):
    began, cpu = time.perf_counter(), time.process_time()
    out = client.run_command(command)
    for host in out:
        lines = list(host.stdout)
    client.join(out)
    assert all(host.exit_code == 0 for host in out)
    print(json.dumps([time.perf_counter() - began, time.process_time() - cpu]))
"""


def list_peers(work: Farm, config: Path, command: str) -> dict[str, Callable[[], measure.Cost]]:
    hosts = config.with_suffix(".hosts")
    hosts.write_text("".join(f"n{index}\n" for index in range(1, work.count + 1)))
    environment = work.environment | {"PDSH_SSH_ARGS_APPEND": f"-F {config}"}
    commands: dict[str, list[str | Path]] = {
        CLUSH: work.build_clush(config, command),
        "pdsh": ["pdsh", "-S", "-R", "ssh", "-f", FANOUT, "-w", work.node_set, command],
        "pssh": ["parallel-ssh", "-i", "-p", FANOUT, "-t", "0", "-h", hosts, "-x", f"-F {config}", command],
    }
    return {name: partial(measure.command, *words, env=environment) for name, words in commands.items()}


def cold(work: Farm, command: str, options: argparse.Namespace) -> None:
    run = partial(measure.command, env=work.environment)
    ours = partial(run, BIN / "gridtui", "-i", work.inventory, "exec", "-b", "--yes", "--", command)
    ours()  # byte code
    runs = {"gridtui": ours, FLOOR: partial(measure_floor, ours), **list_peers(work, work.ssh_config, command)}
    runs["clush, defaults"] = partial(run, *work.build_clush(work.default_config, command))
    if work.count == 1:
        runs["ssh"] = partial(run, "ssh", "-F", work.ssh_config, "n1", command)
        runs["ssh, defaults"] = partial(run, "ssh", "-F", work.default_config, "n1", command)
        runs[SCRIPT] = partial(run, sys.executable, "-c", _ASYNCSSH, work.ssh_config, command)
    costs = measure.interleave(runs, options.runs * (3 if work.count == 1 else 1))
    if not options.no_ansible:
        words = "-i", work.inventory, "all", "-m", "raw", "-f", FANOUT, "-a", command
        costs["ansible -m raw"] = run(BIN / "ansible", *words, env=work.environment | peers.tune_ansible(persist="no"))
    against = SCRIPT if work.count == 1 else CLUSH
    measure.table(f"cold, `{command}` on {work.node_set}", costs, against)
    gridtui = costs["gridtui"]
    peer = costs[against]
    limit = 1.2 if work.count == 1 else 1.0
    measure.check_target(f"wall against {against}", gridtui.wall / peer.wall, limit, costs[FLOOR].wall / peer.wall)
    if work.count > 1:
        measure.check_target("CPU against clush", gridtui.cpu / peer.cpu, 0.5)


def warm(work: Farm, command: str, options: argparse.Namespace) -> None:
    fleet = Fleet.open([work.inventory])
    with asyncio.Runner() as runner:

        def ours() -> measure.Cost:
            results, cost = measure.call(lambda: runner.run(fleet.exec(command)))
            failed = [result for result in results.values() if not result.ok]
            if failed:
                raise RuntimeError(f"{len(failed)} nodes failed, the first: {failed[0]}")
            return cost

        stack = contextlib.AsyncExitStack()
        runner.run(stack.enter_async_context(fleet.hold_connections()))
        ours()
        costs = measure.interleave({"gridtui": ours, FLOOR: partial(measure_floor, ours)}, options.runs)
        runner.run(stack.aclose())
    with tempfile.TemporaryDirectory(prefix="gt-") as sockets:  # short: a socket's path has 108 bytes
        config = Path(sockets, "ssh_config")
        persist = f"  ControlMaster auto\n  ControlPersist 300\n  ControlPath {sockets}/master-%n\n"
        config.write_text(work.ssh_config.read_text() + persist)
        runs = list_peers(work, config, command)
        try:
            runs[CLUSH]()  # starts the masters
            costs |= measure.interleave(runs, options.runs)
        finally:
            for socket in Path(sockets).glob("master-*"):
                measure.command("ssh", "-O", "exit", "-S", socket, "none", expect=None)
    costs["parallel-ssh library"] = _parallel_ssh(work, command, options)
    measure.table(f"warm, `{command}` on {work.node_set}", costs, against=CLUSH)


def _parallel_ssh(work: Farm, command: str, options: argparse.Namespace) -> measure.Cost:
    lines = work.ssh_config.read_text().split("\n")
    values = {words[0]: words[1] for line in lines if len(words := line.split()) == 2}
    hosts = [line.split()[1] for line in lines if line.strip().startswith("HostName")]
    request = [hosts, int(values["Port"]), values["User"], values["IdentityFile"], command, options.runs + 1]
    done = subprocess.run(
        [sys.executable, "-c", _PARALLEL_SSH],
        env=os.environ | {"PYTHONPATH": str(peers.install("parallel-ssh"))},
        input=json.dumps(request),
        capture_output=True,
        text=True,
        check=True,
    )
    found = [json.loads(line) for line in done.stdout.splitlines()][1:]  # the first one logs in
    return measure.median_of([measure.Cost(wall, cpu, 0) for wall, cpu in found])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1, 50, 200])
    parser.add_argument("--commands", nargs="+", default=["true", "seq 1000"])
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--no-ansible", action="store_true", help="leave out the slowest peer")
    options = parser.parse_args()
    print(f"exec; {measure.machine()}")
    for count in options.nodes:
        with tempfile.TemporaryDirectory(prefix="gt-") as name, farm(Path(name) / "farm", count) as work:
            os.environ |= {key: value for key, value in work.environment.items() if key.startswith("XDG_")}
            for command in options.commands:
                cold(work, command, options)
                warm(work, command, options)


if __name__ == "__main__":
    main()
