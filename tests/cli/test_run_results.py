"""The results of `gridtui run` are right, or the user is told. The node is a server on this machine."""

import os
import subprocess
from functools import partial

import pytest

from tests import leftovers
from tests.cli.test_workspace import git
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync", "git"), pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def sshd(tmp_path_factory):
    folder = tmp_path_factory.mktemp("node")
    with Sshd(folder / "sshd") as sshd:
        yield sshd
    leftovers.end(folder)


@pytest.fixture
def project(tmp_path):
    write(tmp_path, {"top/input": "", "top/sub/input": ""})
    git(tmp_path / "top", "init", "-q")
    return tmp_path / "top"


@pytest.fixture
def run(program, sshd, project):
    """With an input, the job gets a workspace although the node sees the project."""
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(sshd.inventory_line("n1"), "hosts.ini"))
    return partial(program.run, "run", "--input", "input", cwd=project)


def test_a_secret_file_stays_here_in_later_runs_unless_it_is_an_input(run, project):
    write(project, {".env": "TOKEN=hidden\n"})
    assert run("--secret-file", ".env", "--", "true").stderr == ""
    done = run("--", "[ ! -e ../.env ]", cwd=project / "sub")
    assert done.status == 0 and "stay here: ../.env; to send one on purpose: --input ../.env" in done.stderr
    assert run("--", "[ ! -e .env ]").stderr == ""
    assert run("--input", ".env", "--", "cat .env").stdout == "TOKEN=hidden\n"
