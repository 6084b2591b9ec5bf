"""Measure how long the dashboard takes to change the range of its plots, against opening a node's page.

    python -m benchmarks.history [--nodes 100] [--rounds 5]

The real program watches simulated nodes in a pseudo-terminal of 160x50, and has a full recording of 90 days. A time
ends with the frame that shows the result. `key meanwhile` is a cursor key that follows the zoom key at once.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from benchmarks import measure
from benchmarks.terminal import Program, python
from gridtui import inventory, sim
from gridtui.events import VerdictChanged
from gridtui.model import Layer, Reach, Reason, State, Verdict
from gridtui.monitor.recorder import codec, path_for
from gridtui.monitor.recorder.schema import DAY, FINE, TIERS
from gridtui.monitor.recorder.writer import ADD_PIECE, RecordingWriter, WriteBatch
from gridtui.settings import HistorySettings
from gridtui.tui.history.time_view import RANGE_LABELS

DAYS = 90
OUTAGES = 20
"""Of each node."""
SERIES = (*codec.RECORDED, "disk:/", "disk:/home", "gpu:0", "gpu:1")
DOWN = b"\x1b[B"
UP = b"\x1b[A"
ESCAPE = b"\x1b"
LABELS = list(RANGE_LABELS.values())


def write_recording(source: Path, now: float) -> None:
    """All nodes have the same noise, which costs as much to read as different values."""
    rng = random.Random(1)
    nodes = inventory.load([source]).nodes
    since = now - DAYS * DAY
    with closing(RecordingWriter(path_for([source.resolve()], ()), HistorySettings())) as writer:
        writer.begin(nodes.values(), since)
        batch = WriteBatch(until=now)
        rows = []
        for name in nodes:
            up = Verdict(name, State.OK, since)
            batch.states += [(since + day * DAY, name, (up, Reach(since))) for day in range(DAYS)]
            for at in sorted(rng.uniform(since, now - 900) for _ in range(OUTAGES)):
                down = Verdict(name, State.CRITICAL, at, Layer.TCP, (Reason("reach", State.CRITICAL, "refused", at),))
                batch.events += [(VerdictChanged(at, name, up, down), None)]
                batch.events += [(VerdictChanged(at + 600, name, down, up), None)]
        writer.add(batch)
        for tier in TIERS:
            slots = tier.window // tier.step
            piece = {name: bytes(rng.randint(40, 60) for _ in range(slots)) for name in SERIES}
            if tier is not FINE:
                piece |= {codec.PEAK + name: bytes(rng.randint(60, 120) for _ in range(slots)) for name in SERIES}
            cells = codec.pack_piece(piece | {"loss": b"\1" * slots})
            last = int(now) // tier.window
            for number in range(last - int(tier.days or DAYS) * DAY // tier.window, last + 1):
                rows += [(tier.number, writer.get_node_id(name), number * slots, 0, *cells) for name in nodes]
        with writer.database.write() as cursor:
            cursor.executemany(ADD_PIECE, rows)


def zoom_through(program: Program, view: str, times: dict[tuple[str, str], list[float]]) -> None:
    for key, labels in ((b"-", LABELS[1:]), (b"+", LABELS[-2:0:-1])):
        for label in labels:
            seconds = program.press(
                key,
                lambda screen, label=label: f" {label}  " in screen.text(),  # type: ignore[misc]
            )
            times[view, label].append(seconds)
            program.rest(0.4)
    program.send(b"+")
    program.rest(0.5)


def time_key_meanwhile(program: Program) -> float:
    program.send(b"---")
    program.rest(1.5)
    detail = program.screen.line(program.screen.height - 2)
    seconds = program.press(b"-" + DOWN, lambda screen: screen.line(screen.height - 2) != detail)
    program.rest(1.5)
    program.send(UP + b"++++")
    program.rest(1.0)
    return seconds


async def run(count: int, rounds: int) -> None:
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    opens = []
    keys = []
    with tempfile.TemporaryDirectory(prefix="gridtui-history-") as folder:
        environment = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME"), folder) | {"LANG": "C.UTF-8"}
        async with sim.start_process(count, Path(folder, "nodes"), calm=True) as nodes:
            with patch.dict(os.environ, environment):
                write_recording(nodes.inventory, time.time())
            with Program(python("gridtui", "-i", str(nodes.inventory)), environment) as program:
                program.until(lambda screen: f"{count} up" in screen.text(), 120)
                program.rest(10)
                for _ in range(rounds):
                    opens.append(
                        program.press(
                            b"\r", lambda screen: "5 minutes  up" in screen.text() and " Processes ─" in screen.text()
                        )
                    )
                    program.rest(1.0)
                    for view, leave in (("node", ESCAPE), ("fleet", b"3"), ("board", b"1")):
                        zoom_through(program, view, times)
                        program.send(leave)
                        program.rest(1.0)
                    keys.append(time_key_meanwhile(program))
    page = statistics.median(opens)
    print(f"{count} nodes, {DAYS} days; median of {rounds} rounds. Opening a node's page: {page * 1000:.0f} ms")
    print(f"{'':6}{''.join(f'{label:>10}' for label in LABELS[1:])}")
    for view in ("node", "fleet", "board"):
        print(f"{view:6}{''.join(f'{statistics.median(times[view, label]) * 1000:7.0f} ms' for label in LABELS[1:])}")
    measure.check_target("the slowest range against the page", max(map(statistics.median, times.values())) / page, 2)
    measure.check_target("key meanwhile, ms", statistics.median(keys) * 1000, 100)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure changes of the plots' range.")
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(arguments)
    print(f"{measure.machine()}; load {os.getloadavg()[0]:.1f}")
    asyncio.run(run(options.nodes, options.rounds))


if __name__ == "__main__":
    main()
