"""The main commands against a real sshd on loopback."""

from functools import partial

import pytest

from .. import leftovers, smoke
from ..ssh.openssh import Sshd

pytestmark = pytest.mark.quick


@pytest.fixture
def run(program, tmp_path):
    with Sshd(tmp_path / "sshd") as sshd:
        inventory = program.inventory(sshd.inventory_line("n1 gridtui_slots=1"), "hosts.ini")
        yield partial(program.run, "-i", inventory)
    leftovers.kill(tmp_path)


def test_check(run):
    smoke.check(run, ["n1"])


def test_exec(run):
    smoke.execute(run, ["n1"])


@pytest.mark.needs("rsync")
def test_push(run, tmp_path):
    smoke.push(run, ["n1"], tmp_path, tmp_path / "arrived.txt")


def test_a_job(run):
    smoke.run_job(run)
