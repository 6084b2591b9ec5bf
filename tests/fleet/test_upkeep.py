"""Which mutes let reboots go on after one has left a node down."""

from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.fleet.upkeep import FleetUpkeep
from gridtui.model import Layer, Mute, MuteKind, Reason, State, Verdict
from gridtui.monitor.health import CheckReport, NodeReport


@pytest.mark.parametrize(
    ("kind", "ended", "is_accepted"),
    [
        (MuteKind.ACKNOWLEDGED, None, True),
        (MuteKind.ASLEEP, None, True),
        (MuteKind.ACKNOWLEDGED, 30, False),  # the watcher has seen a recovery, and this machine has not
        (MuteKind.REBOOTING, None, False),
        (MuteKind.MAINTENANCE, None, False),
        (MuteKind.SILENCED, None, False),
    ],
)
async def test_only_a_deliberate_mute_accepts_an_outage(kind, ended, is_accepted):
    down = Verdict("web", State.CRITICAL, 10, Layer.TCP, (Reason("reach", State.CRITICAL, "down", 10),))
    mute = Mute(kind, "web", since=20, rules=(("reach", State.CRITICAL),), ended=ended)
    live = Mock(**{"alerts.store.get.return_value": [mute]})
    live.watcher.fetch_verdicts = AsyncMock(return_value={"web": down})
    queries = Mock(check=AsyncMock(return_value=CheckReport(40, 1, (NodeReport(down),))))
    upkeep = FleetUpkeep(Mock(), live, Mock(), lambda: queries, Mock(), Mock())

    problems = {} if is_accepted else {"reach:": "down"}
    assert await upkeep.list_problems("web", only_unaccepted=True) == problems
    assert await upkeep.list_watchers_problems("web", since=0) == problems


async def test_flapping_is_no_damage_of_a_reboot():
    reasons = (Reason("flapping", State.WARNING, "6 changes", 10), Reason("mem", State.WARNING, "96 % used", 10))
    verdict = Verdict("web", State.WARNING, 10, reasons=reasons)
    live = Mock(**{"alerts.store.get.return_value": []})
    live.watcher.fetch_verdicts = AsyncMock(return_value={"web": verdict})
    queries = Mock(check=AsyncMock(return_value=CheckReport(40, 1, (NodeReport(verdict),))))
    upkeep = FleetUpkeep(Mock(), live, Mock(), lambda: queries, Mock(), Mock())

    assert await upkeep.list_problems("web", only_unaccepted=True) == {"mem:": "96 % used"}
    assert await upkeep.list_watchers_problems("web", since=0) == {"mem:": "96 % used"}
