"""A forked run is as good as one with an interpreter of its own."""

import pytest

from .program import Program

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("words", ["", "--help", "chekc", "inventory list --json", "doctor --json"])
def test_a_fork_does_as_a_fresh_run_does(tmp_path, words):
    with Program(tmp_path) as program:
        program.inventory("all: {hosts: {here: {ansible_connection: local}}}")
        env = {"TZ": "Asia/Tokyo", "NO_COLOR": "1", "COLUMNS": "60"}
        fork, fresh = (program.run(*words.split(), env=env, fresh=fresh) for fresh in (False, True))
    assert (fork.status, fork.out, fork.err) == (fresh.status, fresh.out, fresh.err)
