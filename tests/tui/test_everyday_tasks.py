"""Everyday tasks take at most four keys from the first screen, or as many clicks. The nodes are those of the demo."""

from pathlib import Path

import pytest

from gridtui.cli.demo_fleet import open_demo
from gridtui.model import MuteKind
from gridtui.settings import Settings
from gridtui.sim import start_process
from gridtui.tui import Dashboard

from .screens import screen_text, table, until, use_button

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

FULL = "db01"
FAILED = "render02"
MAX_KEYS = 4


class User:
    """Somebody who knows no key, and uses only those that the screen shows."""

    def __init__(self, app, pilot, with_mouse):
        self.app = app
        self.pilot = pilot
        self.with_mouse = with_mouse

    async def do(self, node, *labels):
        """Select a node on the first screen, and use the keys with these labels."""
        assert len(labels) <= MAX_KEYS
        while self.app.screen is not self.app.fleet_screen:
            await use_button(self.pilot, "back", with_mouse=self.with_mouse)
            await self.pilot.pause()
        if not self.with_mouse:
            table(self.app).seek(node)
        elif table(self.app).node != node:
            await self.pilot.click(table(self.app), (4, table(self.app).names.index(node)))
        await until(self.pilot, lambda: f" {node}: " in screen_text(self.app))
        for label in labels:
            await use_button(self.pilot, label, with_mouse=self.with_mouse)

    async def sees(self, *texts):
        await until(self.pilot, lambda: all(text in screen_text(self.app) for text in texts))


@pytest.mark.parametrize("with_mouse", [False, True], ids=["keys", "mouse"])
@pytest.mark.parametrize("size", [(80, 24), (120, 35)], ids=str)
async def test_everyday_tasks(size, with_mouse, tmp_path: Path):
    async with start_process(8, tmp_path / "nodes", seed=1) as simulated:
        fleet = open_demo(simulated.inventory, Settings(), 1)
        app = Dashboard(fleet)
        try:
            async with app.run_test(size=size) as pilot:
                await do_tasks(User(app, pilot, with_mouse), fleet)
        finally:
            await fleet.close()
    assert app.failure is None


async def do_tasks(user, fleet):
    def count_security_updates():
        statuses = map(fleet.live.status, fleet.nodes)
        return {status.node.name: status.sample.metrics.get("updates.security") for status in statuses if status.sample}

    await user.sees("96.3 % full", "backup.service has failed")
    await until(user.pilot, lambda: count_security_updates().get(FULL))
    await until(user.pilot, lambda: fleet.live.status(FAILED).verdict.alert)

    await user.do(FULL, "open")
    await user.sees("/var/lib/postgresql is 96.3 % full", "critical above 95 %")

    await user.do(FULL, "disk usage")
    await user.sees("db01:/var/lib/postgresql", "OWNER", "grace")

    await user.do(FULL, "see GPUs")
    await user.sees("gpu01", "USER", "research")

    await user.do(FAILED, "its log")
    await user.sees("backup.service", "giving up")

    await user.do(FAILED, "restart backup", "yes")
    await user.sees("restart: done")
    assert [change.nodes for change in fleet.services.changes("backup.service")] == [{FAILED}]

    await user.do(FULL, "ack/silence", "silence for 2 hours", "confirm")
    await until(user.pilot, lambda: fleet.alerts.mutes())
    [mute] = fleet.alerts.mutes()
    assert (mute.node, mute.kind) == (FULL, MuteKind.SILENCED)
    assert mute.until - user.app.context.clock() == pytest.approx(7200, abs=60)

    others = {name for name, count in count_security_updates().items() if count and name != FULL}
    await user.do(FULL, "see updates", "security updates", "yes")
    await until(user.pilot, lambda: count_security_updates()[FULL] == 0)
    assert others and all(count_security_updates()[name] for name in others)
