"""`gridtui demo`: the dashboard with simulated nodes and this machine."""

from __future__ import annotations

import os
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from ..._base.terminals import require_terminal
from .. import output
from ..base import CliContext, run, subcommand
from .dashboard import show

if TYPE_CHECKING:
    from ...fleet.core import FleetCore


@subcommand("demo")
@click.option("--nodes", type=click.IntRange(1, 5000), default=24, show_default=True, help="Simulate this many nodes.")
@click.option("--seed", type=int, default=0, show_default=True, help="Generate the fleet from this seed.")
def command(context: CliContext, nodes: int, seed: int) -> int:
    """Open the dashboard with simulated nodes and this machine.

    The simulated nodes are SSH servers on loopback. The node `this-machine` is real, so the demo asks before it
    changes that one. The round trips and the last week of the others are invented.
    """
    require_terminal()
    return run(_run_demo(context, nodes, seed))


async def _run_demo(context: CliContext, nodes: int, seed: int) -> int:
    """Start the simulated nodes, and show the dashboard until the user quits. Return the exit status."""
    from ...settings import JobSettings
    from ...sim import start_process
    from ..demo_fleet import open_demo

    output.progress(f"starting {nodes} simulated nodes")
    with tempfile.TemporaryDirectory(prefix="gridtui-demo-", ignore_cleanup_errors=True) as folder:
        async with start_process(nodes, Path(folder), seed=seed, with_local=True) as running:
            # Use temporary state, so that the user's jobs are never dispatched to simulated nodes.
            os.environ["XDG_STATE_HOME"] = str(Path(folder, "state"))
            # Take the user's settings, but ask the nodes instead of Prometheus, and let the dashboard start jobs.
            settings = replace(context, monitor_source="ssh").settings()
            settings = replace(settings, dashboard=replace(settings.dashboard, dispatch=True))
            settings = replace(settings, jobs=JobSettings())  # the user's own might name a real cluster
            fleet = open_demo(running.inventory, settings, seed)
            if not settings.guard.read_only:
                await _submit_sample_jobs(fleet)
            output.progress("")
            return await show(fleet, f"DEMO: {nodes} simulated, 1 real")


async def _submit_sample_jobs(fleet: FleetCore) -> None:
    """Submit sample jobs to the simulated nodes, so that the dashboard shows jobs in every state.

    The large array goes to one rack, so that most nodes stay idle in a fleet of any size.
    """
    from ...jobs.model import Needs, Spec

    frames = Spec(
        "blender --background scene.blend --render-frame $GRIDTUI_INDEX",
        name="frames",
        where="@simulated & role=render & rack=a1",
        needs=Needs(cpus=16, memory=8 * 1024**3),
    )
    climate = Spec(
        "./climate --years 50; sleep 5400", name="climate", where="@simulated & role=gpu", needs=Needs(cpus=8)
    )
    training = Spec("python3 train.py", name="training", where="@simulated & role=gpu", needs=Needs(cpus=4, gpus=1))
    checksums = Spec("sleep 1; echo ok", name="checksums", where="@simulated & role=db")
    broken = Spec("echo 'measurements.csv: no such file'; exit 3", name="import", where="@simulated & role=db")
    backup = Spec("restic backup /srv", name="backup", where="@simulated & role=storage")

    await fleet.jobs.submit(checksums, array=range(1, 13))
    await fleet.jobs.submit(broken)
    await fleet.jobs.submit(climate)
    await fleet.jobs.submit(frames, array=range(1, 481))
    await fleet.jobs.submit(training)
    await fleet.jobs.submit(backup, held=True)
