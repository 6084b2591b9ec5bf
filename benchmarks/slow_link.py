"""Measure the dashboard's traffic and key latency on a slow link: 61 simulated nodes at 120x40 in true colour.

    python -m benchmarks.slow_link [--rate 12000] [--round-trip 0.15] [--rounds 3] [--terminal xterm|tmux|silent]
        [--compress] [--no-peers]

With *back pressure*, the pseudo-terminal is read at the link's rate. When *buffered*, as by sshd, writes never block.
Times run from the key press to the end of a frame on an emulated terminal, and include the round trip. Frames are
compared by the background of each line and, below the third line, by their words and the number of bars, borders and
axes. Numbers, curves and text colours are ignored, because samples change them. *First* is the first change, *text* the
last one of words or backgrounds, and *complete* the last one of all. Idle traffic is what the program writes. The peers
are the same dashboard with Textual's own output, and btop showing this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import re
import select
import shutil
import statistics
import sys
import tempfile
import time
import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks import measure
from benchmarks.terminal import Program, Screen, python

NODES = 61
WIDTH = 120
HEIGHT = 40
WARM = 6.0
IDLE = 6.0
LIMIT = 12.0
"""Seconds before measuring, of idle traffic, and that one key may take."""
MODELS = {"back pressure": False, "buffered": True}
STEPS = (
    ("cursor", b"\x1b[B"),
    ("", b"\x1b[6~"),
    ("scroll", b"\x1b[B"),
    ("page down", b"\x1b[6~"),
    ("open node", b"\r"),
    ("back", b"\x1b"),
    ("", b"\x1b[H"),
    ("", b"/"),
    ("filter", b"web"),
    ("unfilter", b"\x1b"),
)
"""Steps without a name only prepare the next one."""
_WORD = re.compile(r"[A-Za-z]{3,}\d*")
_GRAPHIC = re.compile(r"[─━╸]+|[│┤]")


class ThrottledProgram(Program):
    """A program at the other end of a slow link."""

    PACKET = 120

    def __init__(self, *arguments: Any, rate: float, round_trip: float, buffered: bool, compress: bool) -> None:
        super().__init__(*arguments)
        self._rate = rate
        self._one_way = round_trip / 2
        self._buffered = buffered
        self._down: deque[tuple[float, bytes]] = deque()
        self._up: deque[tuple[float, bytes]] = deque()
        self._zlib = zlib.compressobj() if compress else None
        self._empty = 0.0
        self.written = 0

    @property
    def backlog(self) -> float:
        """Seconds of output that the link has yet to carry."""
        return self._empty - time.monotonic()

    def send(self, data: bytes) -> None:
        self._up.append((time.monotonic() + self._one_way, data))

    def read(self, seconds: float) -> bool:
        now = time.monotonic()
        accepts = now if self._buffered else self._empty - self.PACKET / self._rate
        due = [now + seconds, *(queue[0][0] for queue in (self._down, self._up) if queue)]
        if accepts > now:
            time.sleep(max(0, min(accepts, *due) - now))
        elif select.select([self.terminal], [], [], max(0, min(due) - now))[0]:
            data = os.read(self.terminal, self.PACKET)
            self.written += len(data)
            packet = self._zlib.compress(data) + self._zlib.flush(zlib.Z_PARTIAL_FLUSH) if self._zlib else data
            self._empty = max(self._empty, time.monotonic()) + len(packet) / self._rate
            self._down.append((self._empty + self._one_way, data))
        while self._up and self._up[0][0] <= time.monotonic():
            os.write(self.terminal, self._up.popleft()[1])
        arrived = bool(self._down and self._down[0][0] <= time.monotonic())
        if arrived:
            self.display(self._down.popleft()[1])
        return arrived


def _landmarks(screen: Screen) -> tuple[object, object]:
    """The text and the graphics that keys change and samples do not. The first three lines hold live totals."""
    text = "\n".join(map(screen.line, range(3, screen.height)))
    highlights = [row[WIDTH // 2].background for row in screen.pens]
    return (_WORD.findall(text), highlights), len(_GRAPHIC.findall(text))


def _press(program: ThrottledProgram, key: bytes, quiet: float) -> tuple[float, float, float]:
    """Seconds until the first change, the last one of text, and the last one. 0 if there was none in time."""
    shown = _landmarks(program.screen)
    first = text = complete = 0.0

    def note_frame() -> None:
        nonlocal shown, first, text, complete
        now = _landmarks(program.screen)
        if now != shown:
            complete = time.monotonic() - began
            first = first or complete
            text = text if now[0] == shown[0] else complete
            shown = now

    program.screen.on_frame = note_frame
    began = time.monotonic()
    program.send(key)
    program.rest(quiet)
    if program.backlog > LIMIT:
        return 0, 0, 0
    program.rest(program.backlog)  # all that was written in response
    while (passed := time.monotonic() - began) < LIMIT and (not text or passed < complete + quiet):
        program.read(0.02)
    return first, text, complete


@contextmanager
def _connect(argv: Sequence[str], options: argparse.Namespace, buffered: bool) -> Iterator[ThrottledProgram]:
    with tempfile.TemporaryDirectory(prefix="gridtui-link-") as folder:
        environment = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME"), folder)
        link = {
            "rate": options.rate,
            "round_trip": options.round_trip,
            "buffered": buffered,
            "compress": options.compress,
        }
        with ThrottledProgram(argv, {**environment, "LANG": "C.UTF-8"}, WIDTH, HEIGHT, **link) as program:
            program.screen.repeats = options.terminal == "xterm"
            program.screen.reports_cursor = options.terminal != "silent"
            program.until(lambda screen: "cpu" in screen.text().lower(), 60)
            program.rest(WARM)
            yield program


def _idle(program: ThrottledProgram) -> float:
    before = program.written
    program.rest(IDLE)
    return (program.written - before) / IDLE


def _btop(options: argparse.Namespace) -> str:
    with _connect(["btop", "--utf-force"], options, True) as program:
        return f"\nbtop: idle {_idle(program) / 1000:.1f} kB/s"


def _dashboard(name: str, model: str, options: argparse.Namespace) -> tuple[str, float]:
    """The report, and the median seconds of the slowest key."""
    ours = name == "gridtui"
    chance = random.Random(0)
    times: dict[str, list[tuple[float, float, float]]] = {}
    slowest = 0.0
    with _connect(python("benchmarks.slow_link", "--child", name), options, MODELS[model]) as program:
        lines = [f"\n{name}, {model}: idle {_idle(program) / 1000:.1f} kB/s"]
        for step, key in STEPS * (options.rounds if ours else 1):
            seconds = _press(program, key, chance.uniform(0.5, 0.7))
            if not all(seconds):
                lines.append(f"  stopped: the screen is more than {LIMIT:g} s behind")
                slowest = LIMIT
                break
            if step:
                times.setdefault(step, []).append(seconds)
    for step, rounds in times.items():
        first, text, last = (statistics.median(column) for column in zip(*rounds, strict=True))
        worst = max(end for *_, end in rounds)
        slowest = max(slowest, last)
        figures = {"first": first, "text": text, "complete": last, "worst": worst}
        lines.append(f"  {step:9}{''.join(f'  {label} {value * 1000:5.0f}' for label, value in figures.items())} ms")
    return "\n".join(lines), slowest


async def _child(name: str) -> int:
    from textual.app import App

    from gridtui.fleet import Fleet
    from gridtui.settings import Settings
    from gridtui.sim import start_process
    from gridtui.tui.app import Dashboard, serve

    class StockDashboard(Dashboard):
        """Textual's output. It skips frames while writes block, or keys would never be handled."""

        skipped = False

        def _display(self, screen: Any, renderable: Any) -> None:
            behind = getattr(self._driver, "behind", False)
            if not behind:
                App._display(self, screen, screen._compositor.render_full_update() if self.skipped else renderable)
            self.skipped = behind

    async with start_process(NODES, Path.home(), cycle=(3600, 1)) as running:
        fleet = Fleet.open([running.inventory], Settings())
        return await serve((Dashboard if name == "gridtui" else StockDashboard)(fleet))


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the dashboard on a slow link.")
    parser.add_argument("--rate", type=float, default=12_000, help="bytes per second")
    parser.add_argument("--round-trip", type=float, default=0.15, help="seconds")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--models", nargs="+", choices=tuple(MODELS), default=list(MODELS))
    parser.add_argument(
        "--terminal",
        choices=("xterm", "tmux", "silent"),
        default="xterm",
        help="tmux 3.3 cannot repeat characters; a silent terminal does not report its cursor either",
    )
    parser.add_argument("--compress", action="store_true", help="like ssh -C")
    parser.add_argument("--no-peers", action="store_true")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.child:
        sys.exit(asyncio.run(_child(options.child)))
    print(f"{measure.machine()}; load {os.getloadavg()[0]:.1f}")
    for model in options.models:
        report, slowest = _dashboard("gridtui", model, options)
        print(report, flush=True)
        measure.check_target("ms to complete the slowest key, median", slowest * 1000, 500)
    if not options.no_peers:
        with ProcessPoolExecutor(3) as pool:  # the peers wait for their links, not for the CPU
            runs = [pool.submit(_dashboard, "Textual", model, options) for model in options.models]
            print(pool.submit(_btop, options).result() if shutil.which("btop") else "\nbtop is not installed")
            for run in runs:
                print(run.result()[0])


if __name__ == "__main__":
    main()
