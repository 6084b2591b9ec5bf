"""How a reboot reads the team's stored mutes while the watcher is down. The lab tests it with a real one."""

import time
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.jobs.team_drains import TeamDrains
from gridtui.model import Layer, MuteKind, Node, Reason, State, Verdict
from gridtui.monitor.health.mutes import create_mute
from gridtui.monitor.mutes import MuteStore
from gridtui.nodes.watcher_client import describe_silence
from gridtui.nodes.watcher_link import WatcherLink
from gridtui.ops.team import Team

NODE = Node("web", "192.0.2.1", parent="host")
HOST = Node("host", "192.0.2.2")


@pytest.fixture
def team():
    store = MuteStore({NODE.name: NODE, HOST.name: HOST})
    watcher = WatcherLink("hub", Mock(), store, on_change=Mock())
    watcher.refresh = AsyncMock()
    return Team(watcher, store, on_warning=pytest.fail)


def share(team, kind, period, who="ada", node=NODE):
    since, until = (time.time() + seconds for seconds in period)
    team.mutes.add([replace(create_mute(node, kind, since, until, who, "fans"), is_shared=True)])


@pytest.mark.parametrize(
    ("drain", "is_running"),
    [
        pytest.param((-310, 100), True, id="its run goes on"),
        pytest.param((-310, -10), False, id="its run was killed"),
        pytest.param((-10, 100), False, id="another run has begun"),
    ],
)
async def test_an_unverified_reboot_has_failed_once_its_run_is_over(team, drain, is_running):
    share(team, MuteKind.UNVERIFIED, (-300, 1000))
    share(team, MuteKind.DRAINED, drain)
    assert bool(await team.list_running_reboots()) is is_running
    assert bool(await team.list_failed_reboots()) is not is_running


async def test_the_login_on_the_watcher_tells_own_maintenance_from_a_colleagues(team):
    def note_login(stored, notes):
        notes.logins["hub"] = "ada"
        return list(stored)

    MuteStore(team.mutes.nodes).change(note_login)  # as an earlier command did
    share(team, MuteKind.MAINTENANCE, (-10, 100), who="ada")
    share(team, MuteKind.MAINTENANCE, (-10, 100), who="bo")
    (claim,) = await team.list_claims("web")
    assert claim.endswith("by bo: fans")
    assert await team.list_claims("host") == (f"web behind it: {claim}",)


def test_no_job_starts_behind_a_parent_that_reboots(team):
    share(team, MuteKind.REBOOTING, (-10, 100), node=HOST)
    restrictions = TeamDrains(Mock(), Mock(**{"alerts.store": team.mutes})).list_restrictions()
    assert restrictions.keys() == {"host", "web"}
    assert restrictions["web"].why == "rebooting: its parent host (by ada)"


@pytest.mark.parametrize(("is_rebooting", "unseen"), [(True, ["host"]), (False, [])])
def test_a_node_that_refuses_logins_before_its_reboot_hides_no_alert_of_the_watcher(team, is_rebooting, unseen):
    link = WatcherLink("node1", Mock(), team.mutes, on_change=Mock())
    link._alerts = {"host": ["check:web"]}
    reboot = create_mute(HOST, MuteKind.REBOOTING, 0, 900, "", "") if is_rebooting else None
    refused = Reason("reach", State.CRITICAL, "login refused", 0)
    verdict = Verdict("host", State.CRITICAL, 0, Layer.LOGIN, (refused,), mute=reboot)
    assert link.list_unseen_alerts({"host": verdict}.get) == unseen


def test_a_problem_that_only_the_watcher_sees_is_muted_like_others_and_needs_its_answer(team):
    link = WatcherLink("node1", Mock(), team.mutes, on_change=Mock())
    crash = Reason("containers.failed", State.WARNING, "db keeps restarting", 0, object="db")
    link._watched.verdicts = {"web": Verdict("web", State.WARNING, 0, reasons=(crash,))}
    healthy = Verdict("web", State.OK, 0)
    assert link.add_watched_problems(healthy).alert

    share(team, MuteKind.SILENCED, (-10, 100))
    silenced = link.add_watched_problems(healthy)
    assert silenced.state is State.WARNING and not silenced.alert

    link.error = describe_silence("node1")
    assert link.add_watched_problems(healthy) is healthy


def test_a_scheduled_reboot_closes_the_nodes_behind_a_parent(team):
    reboot = create_mute(HOST, MuteKind.REBOOTING, time.time(), time.time() + 900, "", "scheduled on the node")
    team.mutes.add([replace(reboot, is_scheduled=True)])
    restrictions = TeamDrains(Mock(), Mock(watcher=None, **{"alerts.store": team.mutes})).list_restrictions()
    assert {name: restriction.why for name, restriction in restrictions.items()} == {
        "web": "rebooting: its parent host"
    }
