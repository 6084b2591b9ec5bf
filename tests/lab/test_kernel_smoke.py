"""A job's limits on cgroup v2, as an ordinary user. CI always runs this module, so keep it short."""

import pytest

from . import kernel


@pytest.mark.timeout(120)
def test_the_memory_limit_counts_all_processes(kernel_lab, tmp_path):
    kernel_lab.run("node1", ["loginctl", "enable-linger", "lab"])
    with kernel.open_program(kernel_lab, tmp_path) as program:
        done = program.run("job", "submit", "--wait", "--memory", "100M", "--", kernel.GREEDY, timeout=400)
        (attempt,) = program.run("job", "show", "1", "--json").json["attempts"]
    assert (attempt["cause"], attempt["limits"]) == ("memory", ["cpu", "memory", "tasks"]), done
