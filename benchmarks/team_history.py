"""Measure how long a node's page takes on a laptop that reads the watcher's history, against on the watcher itself.

    python -m benchmarks.team_history [--nodes 100] [--rounds 5] [--rtt 20]

`gridtui watch` watches simulated nodes, and has a full recording of 90 days. The real dashboard runs in a
pseudo-terminal of 160x50: with the watcher's state directory, or as a laptop with an empty one. The laptop reaches the
watcher through a real sshd, behind a relay that delays each round trip by `--rtt` milliseconds.

A time ends with the frame that shows the period's history. Each page is of a node that has not been opened before.
`first contact` lasts from the start of the program until a node's page shows 90 days.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import yaml

from benchmarks import measure
from benchmarks.history import DAYS, DOWN, ESCAPE, LABELS, write_recording
from benchmarks.terminal import Program, Screen, python
from gridtui import sim
from tests.ssh.openssh import Sshd, public

ADDRESS = "127.0.0.2"
"""With 127.0.0.1, the laptop would notice that the watcher runs on its own machine, and use no SSH."""
FIRST_CONTACT = "first contact"
FLEET = "fleet, 90 days"


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay: float) -> None:
    """Copy one direction of a connection. Each piece arrives `delay` seconds late."""
    loop = asyncio.get_running_loop()
    with suppress(OSError):
        while data := await reader.read(1 << 16):
            loop.call_later(delay, writer.write, data)
    loop.call_later(delay, writer.close)


@contextmanager
def delay_port(sshd: Sshd, rtt: float) -> Iterator[int]:
    """Yield a port that leads to the sshd, with a round trip of `rtt` seconds."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection(sshd.address, sshd.port)
        await asyncio.gather(forward(reader, far_writer, rtt / 2), forward(far_reader, writer, rtt / 2))

    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    server = asyncio.run_coroutine_threadsafe(asyncio.start_server(relay, ADDRESS, 0), loop).result()
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        loop.call_soon_threadsafe(server.close)


def add_watcher(inventory: Path, sshd: Sshd, port: int) -> None:
    name = f"watcher{os.getpid()}"  # the name of its socket must be unique on this machine
    known_hosts = sshd.folder / "relay_known_hosts"
    known_hosts.write_text(f"[{ADDRESS}]:{port} {public(sshd.host_keys[0])}\n")
    host = {
        "ansible_host": ADDRESS,
        "ansible_port": port,
        "ansible_user": sshd.user,
        "ansible_ssh_private_key_file": str(sshd.identity),
        "ansible_ssh_common_args": f"-F none -o UserKnownHostsFile={known_hosts}",
    }
    document = yaml.safe_load(inventory.read_text())
    document["all"].setdefault("vars", {})["gridtui_watcher"] = name
    document["all"].setdefault("children", {})["watchers"] = {"hosts": {name: host}}
    inventory.write_text(yaml.safe_dump(document, sort_keys=False))


def build_environment(home: Path) -> dict[str, str]:
    home.mkdir(exist_ok=True)
    return dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME"), str(home)) | {"LANG": "C.UTF-8"}


def shows(label: str, *, is_node_page: bool) -> Callable[[Screen], bool]:
    """Return a test for the frame that has a period's history. Without that, a page says how little was watched."""

    def test(screen: Screen) -> bool:
        text = screen.text()
        has_history = f" {label}  up" in text and "watched <1%" not in text
        return has_history and (" Processes ─" in text) == is_node_page

    return test


def time_one_visit(inventory: Path, home: Path, times: dict[str, list[float]]) -> None:
    with Program(python("gridtui", "-i", str(inventory)), build_environment(home)) as program:
        program.until(lambda screen: "NAME" in screen.text() or "NODE" in screen.text(), 60)
        program.send(b"\r----")
        shown_at = program.until(shows(LABELS[-1], is_node_page=True), 120)
        times[FIRST_CONTACT].append(shown_at - program.started)
        program.rest(15)  # all nodes have logged in by then

        times[FLEET].append(program.press(ESCAPE, shows(LABELS[-1], is_node_page=False), 60))
        for label in reversed(LABELS):
            program.send(DOWN)
            program.rest(2.0)
            times[label].append(program.press(b"\r", shows(label, is_node_page=True)))
            program.rest(0.5)
            program.send(b"+")
            program.rest(0.5)
            program.send(ESCAPE)
            program.rest(1.0)


async def run(count: int, rounds: int, rtt: float) -> None:
    on_watcher: dict[str, list[float]] = defaultdict(list)
    on_laptop: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="gridtui-team-") as name:
        folder = Path(name)
        environment = build_environment(folder / "watcher")
        async with sim.start_process(count, folder / "nodes", calm=True) as nodes:
            with Sshd(folder / "sshd", address=ADDRESS) as sshd, delay_port(sshd, rtt) as port:
                add_watcher(nodes.inventory, sshd, port)
                with patch.dict(os.environ, environment):
                    write_recording(nodes.inventory, time.time())
                with Program(python("gridtui", "-i", str(nodes.inventory), "watch"), environment) as watcher:
                    watcher.rest(15)
                    for number in range(rounds):
                        time_one_visit(nodes.inventory, folder / "watcher", on_watcher)
                        time_one_visit(nodes.inventory, folder / f"laptop{number}", on_laptop)
                        watcher.rest(0.1)

    print(f"{count} nodes, {DAYS} days, {rtt * 1000:.0f} ms round trip; median of {rounds} rounds")
    print(f"{'':16}{'watcher':>10}{'laptop':>10}{'ratio':>7}")
    ratios = {}
    for case in (FIRST_CONTACT, *LABELS, FLEET):
        watcher_time = statistics.median(on_watcher[case])
        laptop_time = statistics.median(on_laptop[case])
        ratios[case] = laptop_time / watcher_time
        print(f"{case:16}{watcher_time * 1000:7.0f} ms{laptop_time * 1000:7.0f} ms{ratios[case]:7.2f}")
    measure.check_target("the node's page against the watcher's", max(ratios[label] for label in LABELS), 2)
    measure.check_target("the same at first contact", ratios[FIRST_CONTACT], 2)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure a node's page with the history of the team's watcher.")
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--rtt", type=float, default=20.0, help="milliseconds")
    options = parser.parse_args(arguments)
    print(f"{measure.machine()}; load {os.getloadavg()[0]:.1f}")
    asyncio.run(run(options.nodes, options.rounds, options.rtt / 1000))


if __name__ == "__main__":
    main()
