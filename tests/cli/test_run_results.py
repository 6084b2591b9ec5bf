"""The results of `gridtui run` are right, or the user is told. The node is a server on this machine."""

import hashlib
import os
import socket
import subprocess
from functools import partial
from pathlib import Path

import pytest

from tests import leftovers
from tests.cli.test_workspace import git
from tests.jobs.test_projects import write
from tests.ssh.openssh import Sshd

pytestmark = [pytest.mark.slow, pytest.mark.needs("sshd", "rsync", "git"), pytest.mark.timeout(120)]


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


def use_node(program, sshd, name):
    line = f"{sshd.inventory_line(name).strip()} gridtui_slots=4\n"
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(line, "hosts.ini"))


@pytest.fixture
def run(program, sshd, project):
    """With an input, the job gets a workspace although the node sees the project."""
    use_node(program, sshd, "n1")
    return partial(program.run, "run", "--input", "input", cwd=project)


def test_a_secret_file_stays_here_in_later_runs_unless_it_is_an_input(run, project):
    write(project, {".env": "TOKEN=hidden\n"})
    assert run("--secret-file", ".env", "--", "true").stderr == ""
    done = run("--", "[ ! -e ../.env ]", cwd=project / "sub")
    assert done.status == 0 and "stay here: ../.env; to send one on purpose: --input ../.env" in done.stderr
    assert run("--", "[ ! -e .env ]").stderr == ""
    assert run("--input", ".env", "--", "cat .env").stdout == "TOKEN=hidden\n"


@pytest.mark.needs("unshare")
def test_results_at_an_absolute_path_are_named_unless_the_node_shares_it(program, run, project, tmp_path):
    def run_in(folder, *words):
        done = program.run("run", *words, cwd=folder)
        assert done.status == 0, done
        return done.stderr

    done = run("--", f"echo 1 | tee {project}/shared {tmp_path}/outside")
    assert done.stderr == "" and (project / "shared").exists()
    if subprocess.run(["unshare", "-m", "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot hide the project from the node")
    private, folder = tmp_path / "private", tmp_path / "private/project"
    write(folder, {"save.sh": f"mkdir -p {folder}; echo 1 >{folder}/fixed"})
    hide = "unshare", "-m", "sh", "-c", f'mount -t tmpfs none {private} && exec "$@"', "sh"
    with Sshd(tmp_path / "far", inside=hide, port=find_free_port()) as far:
        use_node(program, far, "far")
        notes = run_in(folder, "--", "mkdir", "-p", f"{folder}/results")
        assert "fix: write results" in notes and f": {folder}/results changed on far" in notes
        assert f": {folder} changed on far" in run_in(folder, "--", "sh save.sh")
        notes = run_in(folder, "--env", f"OUT={private}/run1", "--", "echo 1 >$OUT.csv")
        assert f": {private}/run1.csv changed on far" in notes and "fix: write" not in notes
        assert run_in(folder, "--", f"cat {private}/run1.csv >copy") == ""
        done = program.run("job", "submit", "--project", ".", "--", f"echo 2 >{folder}/late", cwd=folder)
        assert "fix: write late" in done.stderr and f"{folder}/late changed" in program.run("job", "wait").stderr
    leftovers.end(tmp_path / "far")


def find_free_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]


def damage(folder, pattern):
    """Change the matching files without changing their sizes."""
    paths = list(folder.glob(pattern))
    assert paths
    for path in paths:
        size = path.stat().st_size
        path.unlink()
        path.write_bytes(bytes(size))


@pytest.mark.parametrize("options", [["--project", "."], []], ids=["workspace", "inputs"])
@pytest.mark.usefixtures("run")
def test_the_damaged_copies_of_a_waiting_job_are_replaced(program, project, options):
    content = os.urandom(8).hex()
    write(project, {"sub/a": content, "b": content[::-1]})
    inputs = "--input", "sub", "--input", "b"
    assert program.run("job", "submit", *options, *inputs, "--", "cat sub/a b", cwd=project).status == 0
    damage(Path(program.env["XDG_STATE_HOME"]), "gridtui/jobs/inputs/objects/*")
    done = program.run("job", "wait")
    assert done.status == 0 and program.run("job", "logs", "1").stdout.strip() == content + content[::-1], done


def test_a_cache_with_many_damaged_files_is_repaired_at_once(program, run, project, sshd):
    write(project, {f"many/{number}": f"{number}\n" for number in range(20)})
    assert run("--", "true").status == 0
    for content in (f"{number}\n".encode() for number in range(20)):
        damage(sshd.home, f".local/state/gridtui/jobs/cache/objects/{hashlib.sha256(content).hexdigest()}")
    done = run("--fresh", "--", "cat many/* | sort -n")
    assert done.stdout.split() == [str(number) for number in range(20)], done
    assert len(program.run("job", "show", "--json", "2").json["attempts"]) == 2
