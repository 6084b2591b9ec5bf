"""The wording of notifications."""

import socket

import pytest

from gridtui.model import State
from gridtui.monitor.health import CONTROLLER
from gridtui.monitor.notify.alerts import Problem
from gridtui.monitor.notify.messages import compose


@pytest.mark.parametrize(("second_start", "lasted"), [(400, "after 10 min"), (940, "after up to 10 min")])
def test_a_group_does_not_get_the_duration_of_its_longest_member(second_start, lasted):
    starts = {"a": 400, "b": second_start}
    problems = [Problem(name, "mem", State.WARNING, "full", since, resolved=1000) for name, since in starts.items()]
    assert compose(problems, [], 1000).body.startswith(f"RESOLVED 2 nodes, {lasted};")


def test_a_message_says_which_machine_this_is():
    problem = Problem(CONTROLLER, "reach", State.CRITICAL, "no route to 3 nodes", 0)
    assert compose([problem], [], 0).body.startswith(f"CRITICAL this machine ({socket.gethostname()}): no route")
