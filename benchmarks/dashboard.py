"""Measure the dashboard's CPU, memory, key latency and startup in a real terminal, at 200, 1,000 and 5,000 nodes.

    python -m benchmarks.dashboard [--rows 200 1000 5000] [--seconds 20] [--keys 300] [--starts 5]
        [--only fleet streams start machine]

Each child runs in a pseudo-terminal of 160x50 whose output is read as fast as it comes.

*fleet*: the real program with 25 simulated nodes at 120x40. Its first screen is compared with an empty Textual app, and
its CPU with btop for this machine, in turn with and without the terminal's focus, once for each of `--starts`.

*streams*: fake nodes each emit a sample every 2 s; the feed's own CPU is subtracted. Key latency ends with the frame
that shows the moved cursor. The peer is Textual's `DataTable` with `update_cell`, for visible rows and for all rows.

*start*: time to the first painted row, and until all rows have values. Library imports are timed separately.

*machine*: one machine, this one, shown by gridtui (its table, and the page of the node), glances and btop, each every
2 s; their children count too.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import importlib
import json
import os
import re
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, cast

from benchmarks import measure, peers
from benchmarks.terminal import Cursor, Program, Screen, python

WARM = 5.0
"""Seconds before the measurement: imports, first paint, all rows filled in."""
STEPS = 20
"""Lines to move down before reversing."""
DOWN = b"\x1b[B"
UP = b"\x1b[A"
FOCUS = b"\x1b[I"
BLUR = b"\x1b[O"
_EMPTY_APP = """
from textual.app import App
from textual.widgets import Label
class Empty(App):
    def compose(self): yield Label("empty")
Empty().run()
"""


@dataclass(frozen=True)
class Cost:
    cpu: float
    """Per cent of a core while running."""
    memory: int
    """Resident bytes."""
    keys: list[float]
    """Seconds from a key press to the end of the frame that shows it, sorted."""

    def key(self, share: float) -> float:
        """Return this quantile of key latency."""
        return self.keys[min(len(self.keys) - 1, int(share * len(self.keys)))]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description="Measure the dashboard in a real terminal.")
    parser.add_argument("--rows", type=int, nargs="+", default=[200, 1000, 5000])
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--keys", type=int, default=300)
    parser.add_argument("--starts", type=int, default=5)
    parser.add_argument("--only", nargs="+", choices=tuple(_PARTS), default=list(_PARTS))
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.child:
        _CHILDREN[options.child](options.rows[0])
        return
    print(f"{measure.machine()}; load {os.getloadavg()[0]:.1f}")
    for part in options.only:
        _PARTS[part](options)


# ---- a usual fleet ----


async def _fleet(options: argparse.Namespace, count: int = 25) -> None:
    from gridtui import sim

    def has_values(screen: Screen) -> bool:
        return len(re.findall(r"● up +\d+% \S+ +\d+%", screen.text())) == count

    with _own_folders() as folders:
        environment = folders | {"LANG": "C.UTF-8", "PYTHONDONTWRITEBYTECODE": ""}
        start = partial(Program, environment=environment, width=120, height=40)
        async with sim.start_process(count, Path(folders["HOME"], "nodes"), calm=True) as nodes:
            ours = python("gridtui", "-i", str(nodes.inventory))
            times = []
            for _ in range(options.starts):
                with start([sys.executable, "-c", _EMPTY_APP]) as program:
                    empty = program.until(lambda screen: "empty" in screen.text()) - program.started
                with start(ours) as program:
                    first = program.until(lambda screen: "web01" in screen.text()) - program.started
                    times.append((empty, first, program.until(has_values) - program.started))
            with start(ours) as program, start(["btop", "--utf-force"]) as btop:
                _measure_beside(program, btop, 4 * WARM)
                loads: dict[bytes, list[tuple[float, float]]] = {FOCUS: [], BLUR: []}
                for event in [FOCUS, BLUR] * options.starts:
                    program.send(event)
                    _measure_beside(program, btop, 1)
                    loads[event].append(_measure_beside(program, btop, 30))  # with one slow sample of each node
    empty, first, values = map(statistics.median, zip(*times, strict=True))
    print(f"\n{count} nodes: first screen {first:.2f} s, all values {values:.2f} s; an empty Textual app {empty:.2f} s")
    measure.check_target("first screen against the empty app", first / empty, 1.3)
    for event, title, limit in ((FOCUS, "CPU", 3), (BLUR, "CPU without focus", 2)):
        own, peer = map(statistics.median, zip(*loads[event], strict=True))
        measure.check_target(f"{title}, {own:.2f} % against btop's {peer:.2f} %", own / peer, limit)


def _measure_beside(program: Program, peer: Program, seconds: float) -> tuple[float, float]:
    """Return the per cent of a core of both, in the same seconds."""
    own = program.cpu
    other = peer.cpu
    began = time.monotonic()
    while (elapsed := time.monotonic() - began) < seconds:
        program.rest(0.05)
        peer.rest(0.05)
    return 100 * (program.cpu - own) / elapsed, 100 * (peer.cpu - other) / elapsed


# ---- many nodes ----

_TARGETS = {1000: 6.0, 5000: 10.0}
"""Per cent of a core for the interface."""


def _streams(options: argparse.Namespace) -> None:
    print(
        f"\n{'one sample a node every 2 s':28} {'CPU':>7} {'ratio':>6} {'memory':>8} {'key, median':>12} {'99 %':>8} "
        f"{'worst':>8}"
    )
    for rows in options.rows:
        feed = _child("feed", rows, options.seconds, 0)
        print(f"{f'the feed alone, {rows}':28} {feed.cpu:6.1f}% {'':6} {feed.memory / 1e6:5.0f} MB", flush=True)
        ours = _child("dashboard", rows, options.seconds, options.keys)
        _show(f"gridtui, {rows}", ours, feed.cpu, ours)
        for peer, name in (("visible", "DataTable, visible rows"), ("all", "DataTable, all rows")):
            _show(f"{name}, {rows}", _child(peer, rows, options.seconds, options.keys // 4), feed.cpu, ours)
        if rows in _TARGETS:
            measure.check_target(f"{rows} nodes: per cent of a core", ours.cpu - feed.cpu, _TARGETS[rows])
        measure.check_target(f"{rows} nodes: ms to a painted key, 99 %", ours.key(0.99) * 1000, 50)


def _show(name: str, cost: Cost, feed: float, ours: Cost) -> None:
    cpu = cost.cpu - feed
    ratio = cpu / max(0.1, ours.cpu - feed)
    keys = " ".join(
        f"{seconds * 1000:{width}.0f} ms"
        for seconds, width in zip((cost.key(0.5), cost.key(0.99), cost.keys[-1]), (9, 5, 5), strict=True)
    )
    print(f"{name:28} {cpu:6.1f}% {ratio:5.1f}x {cost.memory / 1e6:5.0f} MB {keys}", flush=True)


def _child(name: str, rows: int, seconds: float, keys: int) -> Cost:
    child = python("benchmarks.dashboard", "--child", name, "--rows", str(rows))
    with _own_folders() as environment, Program(child, environment) as program:
        if name != "feed":
            program.until(lambda screen: "node000" in screen.text())
        program.rest(WARM)
        cpu = program.load(seconds)
        memory = program.memory
        return Cost(cpu, memory, _press(program, keys) if keys else [])


def _folders(folder: str) -> dict[str, str]:
    """Isolate the run from the user's settings and state."""
    return dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME"), folder)


@contextlib.contextmanager
def _own_folders() -> Iterator[dict[str, str]]:
    with tempfile.TemporaryDirectory(prefix="gridtui-dashboard-") as folder:
        yield _folders(folder)


def _press(program: Program, count: int) -> list[float]:
    """Move the cursor at irregular intervals, timing each key until the cursor is on its new line."""
    cursor = Cursor(program)
    times = []
    for step in range(count):
        down = step % (2 * STEPS) < STEPS
        line = cursor.line(program.screen) + (1 if down else -1)
        times.append(
            program.press(
                DOWN if down else UP,
                lambda screen, line=line: cursor.line(screen) == line,  # type: ignore[misc]
            )
        )
        program.rest(0.03 + 0.07 * ((step * 37) % 101) / 101)
    return sorted(times)


def _feed_child(rows: int) -> None:
    from benchmarks.feed import Feed

    async def run() -> None:
        await Feed(rows).start()
        await asyncio.sleep(3600)

    asyncio.run(run())


def _dashboard_child(rows: int) -> None:
    from benchmarks.feed import Feed
    from gridtui.tui import run

    run(cast(Any, Feed(rows)))  # the feed supports display only


def _stock(everything: bool) -> Callable[[int], None]:
    def child(rows: int) -> None:
        from benchmarks.feed import Feed
        from benchmarks.stock import StockApp

        StockApp(cast(Any, Feed(rows)), everything).run()

    return child


# ---- the start ----


@dataclass(frozen=True)
class Start:
    """Startup times in seconds."""

    libraries: float
    ours: float
    """From the end of library imports to the first paint, excluding the feed's setup."""
    ours_cpu: float
    paint: float
    """From the start of the process to the first paint."""
    everything: float
    """... to all rows with values."""


def _starts(options: argparse.Namespace) -> None:
    print(
        f"\n{'start, median of ' + str(options.starts):28} {'libraries':>10} {'ours':>7} {'(CPU)':>9} "
        f"{'first paint':>12} {'all rows':>10}"
    )
    for rows in options.rows:
        libraries = _start(rows, ())[1]
        starts = [_start(rows, libraries)[0] for _ in range(options.starts)]

        def middle(of: Callable[[Start], float], starts: Sequence[Start] = starts) -> float:
            return statistics.median(map(of, starts))

        ours = middle(lambda start: start.ours)
        cpu = middle(lambda start: start.ours_cpu)
        print(
            f"{f'gridtui, {rows}':28} {middle(lambda start: start.libraries):8.2f} s {ours:5.2f} s ({cpu:.2f} s) "
            f"{middle(lambda start: start.paint):10.2f} s"
            f" {middle(lambda start: start.everything):8.2f} s",
            flush=True,
        )
        measure.check_target(f"{rows} nodes: s to the first paint after the libraries' imports", ours, 0.2)


def _start(rows: int, libraries: Sequence[str]) -> tuple[Start, list[str]]:
    pipe, write_end = os.pipe()
    with tempfile.TemporaryDirectory(prefix="gridtui-start-") as folder:
        wanted = Path(folder, "libraries")
        wanted.write_text(json.dumps(list(libraries)))
        environment = {"GRIDTUI_START": str(wanted), "GRIDTUI_MARKS_FD": str(write_end), **_folders(folder)}
        with (
            Program(
                python("benchmarks.dashboard", "--child", "start", "--rows", str(rows)),
                environment,
                descriptors=[write_end],
            ) as program,
            os.fdopen(pipe) as source,
        ):
            os.close(write_end)
            paint = program.until(lambda screen: "node000" in screen.text())
            everything = program.until(lambda screen: f" {rows} up" in screen.text())
            marks: dict[str, tuple[float, float]] = json.loads(source.readline())
            modules: list[str] = json.loads(source.readline())
    feed = marks["feed"][0] - marks["ours"][0], marks["feed"][1] - marks["ours"][1]
    return (
        Start(
            marks["libraries"][0] - program.started,
            paint - marks["libraries"][0] - feed[0],
            marks["painted"][1] - marks["libraries"][1] - feed[1],
            paint - program.started,
            everything - program.started,
        ),
        modules,
    )


def _start_child(rows: int) -> None:
    marks: dict[str, tuple[float, float]] = {}

    def mark(name: str) -> None:
        marks[name] = time.monotonic(), time.process_time()

    for name in json.loads(Path(os.environ["GRIDTUI_START"]).read_text()):
        with contextlib.suppress(ImportError):  # e.g. what a module has put into `sys.modules` without a file
            importlib.import_module(name)
    mark("libraries")
    from gridtui.tui import run

    mark("ours")
    from benchmarks.feed import Feed

    class TimedFeed(Feed):
        """The dashboard starts its fleet right after the first paint."""

        async def start(self) -> None:
            mark("painted")
            foreign = [name for name in sys.modules if not name.startswith(("gridtui", "benchmarks", "_"))]
            with os.fdopen(int(os.environ["GRIDTUI_MARKS_FD"]), "w") as pipe:
                pipe.write(f"{json.dumps(marks)}\n{json.dumps(foreign)}\n")
            await super().start()

    feed = TimedFeed(rows)
    mark("feed")
    run(cast(Any, feed))


# ---- one machine ----


def _machine(options: argparse.Namespace) -> None:
    print(f"\n{'this machine, every 2 s':28} {'CPU':>7} {'ratio':>6} {'memory':>8} {'ratio':>6} {'first paint':>12}")
    with tempfile.TemporaryDirectory(prefix="gridtui-machine-") as folder:
        found: dict[str, tuple[float, int, float]] = {}
        for name, argv, word, key in _viewers():
            environment = _folders(folder)
            with Program(argv, {**environment, "LANG": "C.UTF-8", "GRIDTUI_INVENTORY": ""}, cwd=folder) as program:
                shown = program.until(lambda screen, word=word: word in screen.text().lower())  # type: ignore[misc]
                paint = shown - program.started
                program.rest(WARM)
                if key:
                    os.write(program.terminal, key)
                    program.rest(WARM)
                found[name] = (program.load(options.seconds, tree=True), program.tree_memory, paint)
        ours = found["gridtui, the node's page"]
        for name, (cpu, memory, paint) in found.items():
            print(
                f"{name:28} {cpu:6.1f}% {cpu / ours[0]:5.1f}x {memory / 1e6:5.0f} MB {memory / ours[1]:5.1f}x "
                f"{paint:10.2f} s",
                flush=True,
            )


def _viewers() -> Iterator[tuple[str, list[str], str, bytes]]:
    """Yield name, command, text that marks the first paint, and a key to press."""
    yield "gridtui, the table", python("gridtui"), "localhost", b""
    yield "gridtui, the node's page", python("gridtui"), "localhost", b"\r"
    glances = ["env", f"PYTHONPATH={peers.install('glances')}", *python("glances")]
    yield "glances", [*glances, "--time", "2", "--disable-check-update"], "cpu", b""
    yield "btop", ["btop", "--utf-force"], "cpu", b""


_PARTS: Mapping[str, Callable[[argparse.Namespace], None]] = {
    "fleet": lambda options: asyncio.run(_fleet(options)),
    "streams": _streams,
    "start": _starts,
    "machine": _machine,
}

_CHILDREN: Mapping[str, Callable[[int], None]] = {
    "feed": _feed_child,
    "dashboard": _dashboard_child,
    "visible": _stock(False),
    "all": _stock(True),
    "start": _start_child,
}


if __name__ == "__main__":
    main()
