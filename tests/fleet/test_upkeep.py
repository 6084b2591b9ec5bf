"""Which mutes let reboots go on after one has left a node down."""

from unittest.mock import Mock

import pytest

from gridtui.fleet.upkeep import FleetUpkeep
from gridtui.model import Layer, Mute, MuteKind, Reason, State, Verdict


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
    upkeep = Mock(**{"live.alerts.store.get.return_value": [mute]})
    assert ("reach" in await FleetUpkeep._find_accepted(upkeep, down, watched_since=40)) is is_accepted
