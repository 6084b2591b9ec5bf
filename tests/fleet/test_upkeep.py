"""Which mutes let reboots go on after one has left a node down."""

import pytest

from gridtui.fleet.upkeep import _find_accepted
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
def test_only_a_deliberate_mute_accepts_an_outage(kind, ended, is_accepted):
    down = Verdict("web", State.CRITICAL, 10, Layer.TCP, (Reason("reach", State.CRITICAL, "down", 10),))
    mute = Mute(kind, "web", since=20, rules=(("reach", State.CRITICAL),), ended=ended)
    assert ("reach" in _find_accepted(down, [mute])) is is_accepted
