"""Which services count as running, restarting or stopped. The properties are those of systemctl(1), `show`."""

from unittest.mock import AsyncMock, Mock

import pytest

from gridtui.errors import Cause
from gridtui.ops.boot_services import parse_services, wait_until_steady

NOW = 1798926758  # 2027-01-02 21:52:38 UTC
RUNNING = {
    "Type": "simple",
    "NRestarts": "0",
    "Id": "app.service",
    "TriggeredBy": "",
    "ActiveState": "active",
    "SubState": "running",
    "UnitFileState": "enabled",
    "ActiveEnterTimestamp": "Sat 2027-01-02 21:52:30 UTC",
    "ConditionResult": "yes",
    "ConditionTimestampMonotonic": "1200",
}
DEAD = {"ActiveState": "inactive", "SubState": "dead", "ActiveEnterTimestamp": ""}
ON_DEMAND = DEAD | {"TriggeredBy": "app.socket"}


def parse(changes):
    paragraph = "".join(f"{name}={value}\n" for name, value in (RUNNING | changes).items())
    return parse_services(f"Now={NOW}\n\n{paragraph}")


@pytest.mark.parametrize(
    ("changes", "states"),
    [
        ({}, "running"),
        ({"NRestarts": "1"}, "restarting"),
        ({"NRestarts": "1", "ActiveEnterTimestamp": "Sat 2027-01-02 21:52:10 UTC"}, "running"),
        ({"ActiveState": "activating", "SubState": "auto-restart"}, "restarting stopped"),
        ({"ActiveState": "failed", "SubState": "failed"}, ""),
        (DEAD, "stopped"),
        (ON_DEMAND, ""),
        (DEAD | {"BusName": "org.example.App"}, ""),
        (ON_DEMAND | {"ConditionResult": "no", "ConditionTimestampMonotonic": "0"}, ""),  # nobody has asked for it
        (ON_DEMAND | {"ConditionResult": "no"}, "stopped"),
        (ON_DEMAND | {"AssertResult": "no", "AssertTimestampMonotonic": "1300"}, "stopped"),
    ],
)
def test_the_state_of_an_enabled_service(changes, states):
    (service,) = parse(changes)
    assert service[:4] == ("app.service", "running" in states, "restarting" in states, "stopped" in states)


@pytest.mark.parametrize("changes", [{"UnitFileState": "static"}, {"Type": "oneshot"}, {"Id": "getty@tty1.service"}])
def test_other_services_are_left_out(changes):
    assert parse(changes) == []


def test_a_node_without_systemd_has_none():
    assert parse_services("") == []


async def test_a_node_that_is_down_is_asked_once_and_without_a_pause():
    node = Mock(run=AsyncMock(return_value=Mock(ok=False, cause=Cause.UNREACHABLE, error="no route")))
    assert not await wait_until_steady(node, before={"expected:app.service"})
    assert [call[0] for call in node.mock_calls] == ["reconnect", "run"]
