"""Lost pings count as loss and gaps in the recording do not, after a restart and in a replay."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from textual.pilot import Pilot

from gridtui.fleet import Fleet
from gridtui.monitor import recorder
from gridtui.monitor.recorder import Recording
from gridtui.settings import Settings
from gridtui.tui.app import Dashboard
from gridtui.tui.fleet.compare import CompareScreen
from gridtui.tui.fleet.latency_board import LatencyBoard
from gridtui.tui.kit.plot import Plot
from gridtui.tui.node.screen import NodeScreen
from gridtui.tui.replay import Replay
from tests.monitor.recorder.recording import FakeSource, recorded
from tests.ssh.openssh import Sshd

from .screens import WIDE, screen_text, until, wait_for_start

NAMES = ("well", "lossy")


def field_at(begin: float) -> FakeSource:
    """Two nodes, of which `lossy` is silent in the second minute."""
    field = FakeSource()
    field.now = begin // 10 * 10
    fell = field.now + 60
    field.lost = lambda name, now: name == "lossy" and fell < now <= fell + 60
    return field


def line(app: Dashboard, name: str) -> str:
    return next(line for line in screen_text(app).splitlines() if f" {name} " in line)


async def on_the_board(app: Dashboard, pilot: Pilot[int]) -> None:
    """A node that always answered has lost nothing; the other one has."""
    await pilot.press("3")
    await until(pilot, lambda: app.screen.query(LatencyBoard) and "×" in line(app, "lossy"))
    assert "×" not in line(app, "well")
    assert [line(app, name).count("% ") for name in NAMES] == [1, 2]  # the availability, and the loss


async def test_in_a_replay(tmp_path: Path) -> None:
    field = field_at(1_790_000_000.0)
    await recorded(tmp_path / "a.db", field, 12, *NAMES)
    field.now += 60
    await recorded(tmp_path / "a.db", field, 12, *NAMES)
    replay = Replay(tmp_path / "a.db", Settings())
    replay.open()
    await replay.seek(field.now - 10)
    well, lossy = (replay.history(name, "echoes") for name in NAMES)
    assert len(well) == 300 and 23 <= sum(value == value for value in well) <= 25  # the rest was not recorded
    assert math.inf not in well and lossy.count(math.inf) == 6
    app = Dashboard(replay, "RECORDING")
    app.initial_replay = replay
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await pilot.press("semicolon")
        assert "×" not in line(app, "well")
        await on_the_board(app, pilot)
        app.context.marks.set(NAMES)
        await pilot.press("equals_sign")
        await until(pilot, lambda: isinstance(app.screen, CompareScreen) and "×" in screen_text(app))
        plot = app.screen.query_one("#plot-rtt", Plot)
        assert sum(plot.render_line(y).text.count("×") for y in range(plot.size.height)) <= plot.cells // 5 + 2


@pytest.mark.parametrize("step", [0.0, 60.0, 900.0])
async def test_in_a_recording_at_any_step(tmp_path: Path, step: float) -> None:
    """A node that is down for long is lost all the time, also where values were joined."""
    begin = 1_790_000_000.0 // 3600 * 3600
    field = FakeSource()
    field.now = begin
    field.lost = lambda name, now: name == "lossy"
    await recorded(tmp_path / "a.db", field, 200, *NAMES)
    with Recording.open(tmp_path / "a.db") as recording:
        well, lossy, past = (
            recording.series(name, "echoes", since, since + 1800, step).values
            for name, since in (("well", begin), ("lossy", begin), ("well", begin - 86400))
        )
        assert {round(value, 3) for value in well} == {0.001}
        assert set(lossy) == {math.inf}
        assert all(value != value for value in past)
        assert all(value != value for value in recording.series("lossy", "rtt", begin, begin + 1800, step).values)


@pytest.fixture
def sshd(tmp_path: Path) -> Iterator[Sshd]:
    with Sshd(tmp_path / "sshd") as running:
        yield running


@pytest.mark.needs("sshd")
@pytest.mark.timeout(120)
async def test_after_a_restart(sshd: Sshd, tmp_path: Path) -> None:
    inventory = tmp_path / "inventory.ini"
    inventory.write_text(
        "".join(
            f"{name} ansible_host={sshd.address} ansible_port={sshd.port} ansible_user={sshd.user}"
            f" ansible_ssh_private_key_file={sshd.identity}"
            f" ansible_ssh_common_args='-F none -o UserKnownHostsFile={sshd.known_hosts}'\n"
            for name in NAMES
        )
    )
    fleet = Fleet.open([inventory], Settings())
    path = recorder.path_for(fleet.inventory.sources, fleet.nodes)
    await recorded(path, field_at(time.time() - 250), 15, *NAMES)  # and then a hundred seconds of nothing
    app = Dashboard(fleet)
    async with app.run_test(size=WIDE) as pilot:
        await wait_for_start(app, pilot)
        await until(pilot, lambda: fleet.live._recorder and fleet.live._recorder.recent)
        await until(pilot, lambda: all(fleet.status(name).trips.received for name in NAMES))
        released = fleet.history("lossy", "rtt")
        assert math.inf not in released and any(value != value for value in released)
        assert math.inf in fleet.history("lossy", "echoes") and math.inf not in fleet.history("well", "echoes")
        assert "×" not in line(app, "well")
        await on_the_board(app, pilot)
        app.navigator.open_node("well")
        await until(pilot, lambda: isinstance(app.screen, NodeScreen) and app.screen.query("#panel-reach"))
        app.screen._expand("reach")
        plot = app.screen.query_one("#expanded-plot", Plot)
        await until(pilot, lambda: plot._curves)
        assert "×" not in "".join(plot.render_line(y).text for y in range(plot.size.height))
    await fleet.close()
