"""`Fleet.updates` and `Fleet.reboots`, called as release 0.4 allowed."""

import pytest

from gridtui import Fleet, sim
from gridtui.exec import Stop
from gridtui.settings import Settings

pytestmark = pytest.mark.slow


async def test_updates_and_reboots_take_their_earlier_arguments(tmp_path, monkeypatch):
    from gridtui.fleet.reboots import RebootResult
    from gridtui.fleet.upgrades import UpgradeOptions

    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    results = []

    def hooks(answer):
        async def confirm(plans):
            return answer

        return {"confirm": confirm, "on_step": lambda *_: None, "on_result": results.append, "stop": Stop()}

    async with sim.serve(1, tmp_path, calm=True) as simulation:
        fleet = Fleet.open([simulation.folder.inventory], Settings())
        (name,) = fleet.nodes
        assert (await fleet.updates.list([name]))[name].packages
        assert await fleet.updates.apply([name], UpgradeOptions(), **hooks(False)) is None
        assert (await fleet.updates.apply([name], UpgradeOptions(), **hooks(True)))[name].status == "upgraded"
        assert [result.status for result in results] == ["upgraded"]
        assert isinstance((await fleet.reboots.run([name], dry_run=True, **hooks(True)))[name], RebootResult)
        await fleet.close()
