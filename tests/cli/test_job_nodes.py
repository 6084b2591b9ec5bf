"""`gridtui job nodes`: total, free and reserved resources, as seen by different users."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.waiting import until

from .. import leftovers
from ..program import Program

pytestmark = pytest.mark.timeout(120)


def test_all_users_see_the_reservations(program: Program) -> None:
    inventory = program.inventory(
        "all:\n  hosts:\n    here: {ansible_connection: local, gridtui_slots: 4}\n"
        "    dead: {ansible_host: 127.0.0.1, ansible_port: 1}\n"
    )
    claims = {"GRIDTUI_CLAIMS": str(program.folder / "claims")}
    alice = {**claims, "LOGNAME": "alice", "XDG_STATE_HOME": str(program.folder / "alice")}
    bob = {**claims, "LOGNAME": "bob"}

    def rows(env: dict[str, str]) -> list[dict[str, object]]:
        done = program.run("-i", inventory, "job", "nodes", "--json", env=env)
        assert done.status == 0, done
        rows: list[dict[str, object]] = done.json["nodes"]
        return rows

    dead, here = rows(bob)
    assert str(dead["closed"]).startswith("down: ") and dead["cpus_free"] is None
    assert (here["closed"], here["cpus_total"], here["cpus_free"], here["held"]) == (None, 4, 4, [])
    memory = here["memory_free"]
    assert isinstance(memory, int)
    words = ("--sandbox", "plain", "--cpus", "3", "--memory", "1G", "--", "sleep 600")
    running = program.start("-i", inventory, "job", "submit", "--wait", *words, env=alice)
    try:
        until(lambda: list(Path(claims["GRIDTUI_CLAIMS"]).glob("*")), running.so_far)
        for env, jobs in ((bob, 0), (alice, 1)):
            _, here = rows(env)
            assert (here["jobs"], here["cpus"], here["cpus_free"]) == (jobs, 3 * jobs, 1)
            assert here["held"] == [{"user": "alice", "cpus": 3, "memory": 1 << 30, "gpus": 0}]
        table = program.run("-i", inventory, "job", "nodes", env=bob)
        assert "1 of 4" in table.stdout and "alice 3" in table.stdout and table.is_clean()
        assert program.run("job", "cancel", "1", env=alice).status == 0
        assert running.wait(60).status == 1
    finally:
        left = leftovers.end(program.folder)
    assert not left, left
