"""Generate the SVG screenshots of the documentation from a dashboard over simulated nodes: `make pictures`."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from textual.pilot import Pilot

from gridtui.cli.demo_fleet import open_demo
from gridtui.fleet.core import FleetCore
from gridtui.jobs import Needs, Spec
from gridtui.model import MuteKind
from gridtui.settings import Settings
from gridtui.sim import start_process
from gridtui.tui import Dashboard

FOLDER = Path(__file__).parent / "pictures"
SIZE = (132, 42)
SMALL_SIZE = (120, 35)
NODES = 24
SMALL_FLEET = 3
WEEK_NODE = "gpu02"
"""It has had an outage, and runs no jobs."""
SECONDS = 45
"""Seconds until the faults of the simulated nodes are confirmed."""
QUEUED = 40
"""Seconds until jobs have reached every state."""
TIMEOUT = 200
"""In tenths of a second."""


async def main() -> None:
    FOLDER.mkdir(exist_ok=True)
    os.environ["LOGNAME"] = "ada"
    async with _open_dashboard(SMALL_FLEET, SMALL_SIZE) as (app, pilot):
        await pilot.pause(SECONDS)
        _save(app, "small")
        await _press(pilot, "down", "enter")
        await pilot.pause(3)
        _save(app, "node")

    async with _open_dashboard(NODES, SIZE, with_jobs=True) as (app, pilot):
        await pilot.pause(SECONDS)
        await _layouts(app, pilot)
        await _screens(app, pilot)
        await _administration(app, pilot)
        await _past(app, pilot)


@asynccontextmanager
async def _open_dashboard(
    node_count: int, size: tuple[int, int], with_jobs: bool = False
) -> AsyncIterator[tuple[Dashboard, Pilot[int]]]:
    with tempfile.TemporaryDirectory(prefix="gridtui-pictures-") as folder:
        os.environ["XDG_STATE_HOME"] = str(Path(folder, "state"))  # a separate job queue
        async with start_process(node_count, Path(folder), seed=1) as simulated:
            fleet = open_demo(simulated.inventory, Settings(), 1)
            if with_jobs:
                await _queue(fleet)
            app = Dashboard(fleet, f"DEMO: {node_count} simulated nodes")
            try:
                async with app.run_test(size=size) as pilot:
                    yield app, pilot
            finally:
                await fleet.close()


async def _layouts(app: Dashboard, pilot: Pilot[int]) -> None:
    await _press(pilot, "home")
    _save(app, "fleet")
    await _press(pilot, "u", "2")
    _save(app, "map")
    await _press(pilot, "u", "u", "u", "3")
    if app.fleet_screen.nodes.grouping:
        app.fleet_screen.nodes.command_group("")
    await _press(pilot)
    _save(app, "board")
    up = [name for name in app.context.fleet.nodes if app.context.fleet.live.status(name).reach.up]
    app.context.marks.set(up[:3])
    await _press(pilot, "1", "equals_sign")
    _save(app, "compare")
    await _press(pilot, "escape", "U")


async def _screens(app: Dashboard, pilot: Pilot[int]) -> None:
    app.navigator.open_node(WEEK_NODE)
    await _press(pilot, "minus", "minus", "minus")
    _save(app, "week")
    await _press(pilot, "plus", "plus", "plus")
    fleet = app.context.fleet
    ill = [name for name in fleet.nodes if fleet.live.status(name).verdict.alert]
    await fleet.alerts.mute(ill[:1], MuteKind.ACKNOWLEDGED, comment="a new disk is on its way")
    await fleet.alerts.mute(ill[1:2], MuteKind.SILENCED, seconds=7200, comment="replacing the fans")
    await _press(pilot, "escape", "a")
    _save(app, "alerts")
    await _press(pilot, "escape", "J")
    await pilot.pause(QUEUED)
    _save(app, "jobs")
    await _press(pilot, "escape", "4")
    _save(app, "gpus")
    await _press(pilot, "escape")


async def _administration(app: Dashboard, pilot: Pilot[int]) -> None:
    await _press(pilot, "home", "X")
    _save(app, "menu")
    await _press(pilot, "escape", "S")
    _save(app, "services")
    app.context.marks.set(app.context.fleet.selector.select("role=web"))
    await _press(pilot, "escape", "L")
    await pilot.pause(3)
    _save(app, "logs")
    await _press(pilot, "escape", "U")


async def _past(app: Dashboard, pilot: Pilot[int]) -> None:
    app.history.command_history("1m")
    await _until(pilot, lambda: app.history.replay is not None)
    await _press(pilot, "home", "1")
    _save(app, "replay")


async def _press(pilot: Pilot[int], *keys: str) -> None:
    await pilot.press(*keys)
    await pilot.pause(1.5)  # let pending updates paint


async def _until(pilot: Pilot[int], done: Callable[[], bool]) -> None:
    for _ in range(TIMEOUT):
        if done():
            return
        await pilot.pause(0.1)
    raise TimeoutError("the screen did not reach the expected state")


async def _queue(fleet: FleetCore) -> None:
    """Submit jobs that simulated nodes can run."""
    render = Spec("blender -b scene.blend -f $GRIDTUI_INDEX", name="frames", where="role=render", needs=Needs(cpus=8))
    await fleet.jobs.submit(render, array=range(1, 241))
    await fleet.jobs.submit(Spec("python3 pi.py --seed $GRIDTUI_INDEX", name="monte-carlo"), array=range(1, 1001))
    await fleet.jobs.submit(Spec("python3 train.py", name="training", needs=Needs(cpus=4, gpus=1), priority=20))
    await fleet.jobs.submit(Spec("sleep 6; exit 3", name="import", retries=1), array=range(1, 6))
    await fleet.jobs.submit(Spec("restic backup /srv", name="backup", where="role=storage"), held=True)
    await fleet.jobs.submit(Spec("python3 fold.py", name="folding", needs=Needs(memory=2 << 40)))


def _save(app: Dashboard, name: str) -> None:
    (FOLDER / f"{name}.svg").write_text(app.export_screenshot(title="gridtui", simplify=True))


if __name__ == "__main__":
    asyncio.run(main())
