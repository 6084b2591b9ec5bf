"""Alert policies and the state of a report."""

from dataclasses import replace

import pytest

from gridtui import inventory
from gridtui.errors import SettingsError
from gridtui.model import State, Verdict
from gridtui.monitor.health import CONTROLLER, CheckReport, NodeReport
from gridtui.monitor.health.policies import bind_policies, evaluate_policies, parse_policy
from gridtui.settings import Settings
from tests.monitor.notify.test_outbox import acknowledged, disk, down

RENDER = [f"r{number}" for number in range(20)]
THREE = [down(name) for name in RENDER[:3]]


@pytest.mark.parametrize(
    ("table", "unhealthy", "state"),
    [
        ({"crit": "10%"}, THREE[:2], State.OK),
        ({"crit": "10 %"}, THREE, State.CRITICAL),
        ({"warn": 0, "crit": "10%"}, THREE[:1], State.WARNING),
        ({"warn": 2}, THREE, State.WARNING),
        ({"crit": 2}, [*THREE[:2], acknowledged(THREE[2])], State.OK),
        ({"crit": 2}, [*THREE[:2], replace(THREE[2], maintenance=True)], State.OK),
        ({"crit": 2}, [replace(one, blamed=CONTROLLER) for one in THREE], State.OK),
        ({"crit": 2}, [THREE[0], *(replace(one, blamed="r0") for one in THREE[1:])], State.CRITICAL),
        ({"crit": 1}, [acknowledged(THREE[0]), *(replace(one, blamed="r0") for one in THREE[1:])], State.OK),
        ({"crit": 2}, [down("other")], State.CRITICAL),
        ({"crit": 2}, [THREE[0], disk("r5")], State.WARNING),
        ({"crit": 1, "problem": "disk"}, [disk("r5"), disk("r6", soft=True)], State.OK),
        ({"crit": 1, "problem": "disk"}, [disk("r5"), disk("r6")], State.CRITICAL),
        ({"crit": 2, "problem": "any"}, [THREE[0], disk("r5")], State.OK),
        ({"crit": 2, "problem": "any"}, [Verdict("r1", State.UNKNOWN, 0)], State.UNKNOWN),
    ],
)
def test_the_state_of_a_check(table, unhealthy, state):
    verdicts = {name: Verdict(name, State.OK, 0) for name in RENDER} | {one.node: one for one in unhealthy}
    results = evaluate_policies({parse_policy("render", table): RENDER}, verdicts)
    assert CheckReport(0, 0, tuple(map(NodeReport, verdicts.values())), policies=tuple(results)).state is state


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ("10%", "needs `warn` or `crit`"),
        ({"crit": "ten"}, "policies.p.crit: invalid share"),
        ({"crit": "101%"}, "the maximum is 100%"),
        ({"crit": 1, "node": "a"}, "unknown setting policies.p.node"),
        ({"crit": 1, "problem": "dwon"}, "invalid policies.p.problem"),
        ({"crit": 1, "nodes": "a & ("}, "policies.p.nodes: "),
        ({"crit": 1, "nodes": "cpu>5"}, "cannot depend on live values"),
    ],
)
def test_invalid_policies(table, message):
    with pytest.raises(SettingsError, match=message):
        bind_policies(Settings(policies={"p": table}), inventory.localhost())


def test_a_group_of_another_inventory_disables_the_policy_with_a_warning():
    members, (warning,) = bind_policies(Settings(policies={"p": {"crit": 1, "nodes": "@gpu"}}), inventory.localhost())
    assert members == {}
    assert warning.startswith("policy p is ignored: ")
