"""The transcripts in simulated/, each on three new simulated nodes and on `gone1`, which is unreachable.

db01 and gpu01 are in use. The inventory `here.yaml` has this machine; use it only for dry runs.
"""

import asyncio

import pytest
import yaml

from gridtui import sim
from tests.program import Program
from tests.thresholds import CALM, disable_rules

from .transcript import list_transcripts, replay, unreachable_node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.mark.parametrize("transcript", list_transcripts("simulated"))
async def test_commands_print_what_was_recorded(transcript, tmp_path, monkeypatch):
    # Simulated disks fill and empty with time. These stand still, so that sizes need no mask.
    monkeypatch.setattr("gridtui.sim.proc.usage", lambda machine, volume: volume.used)
    async with sim.serve(3, tmp_path / "nodes", seed=0, calm=True) as simulation:
        with Program(tmp_path) as program, unreachable_node() as gone:
            inventory = yaml.safe_load(simulation.folder.inventory.read_text())
            inventory["all"]["hosts"] = {"gone1": gone}
            program.env["GRIDTUI_INVENTORY"] = str(program.inventory(yaml.safe_dump(inventory)))
            program.inventory("all: {hosts: {here: {ansible_connection: local}}}", "here.yaml")
            program.settings(disable_rules(CALM))
            await asyncio.to_thread(replay, transcript, program)
