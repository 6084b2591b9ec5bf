"""Jobs with `--image` under a real Docker and a real Podman, and /dev/shm in each sandbox."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.waiting import until

from ..program import Done, Program
from . import docker_node, image
from .kernel import open_program
from .lab import Lab

DEBIAN = (12, 13)
IMAGES = {
    release: image.Recipe(f"docker-jobs{release}", base, ("bubblewrap",), setup="")
    for release, base in docker_node.WITH_PODMAN.items()
}
NODE = "node1"
pytestmark = pytest.mark.timeout(120)

# Each engine has an image that the other lacks. Podman may not look for Docker's in a registry.
PREPARE = """
docker tag busybox localhost/in-docker
podman import /opt/busybox.tar localhost/in-podman
groupadd data
usermod --append --groups data lab
mkdir -m 750 /srv/data
chgrp data /srv/data
echo shared >/srv/data/file
echo others >/dev/shm/others
"""
DOCKER = ("--image", "localhost/in-docker")
PODMAN = ("--image", "localhost/in-podman")
LIST_CONTAINERS = "docker ps --all --quiet; podman ps --all --quiet"


def sh(lab: Lab, script: str) -> str:
    return lab.run(NODE, ["sh", "-ec", script], timeout=240).stdout


@pytest.fixture(scope="module")
def node(docker_lab: Lab) -> Lab:
    sh(docker_lab, PREPARE)
    return docker_lab


def open_project(node: Lab, folder: Path, login: str) -> Iterator[Program]:
    """Yield gridtui with a project, and check that its jobs have left no container and no image."""
    with open_program(node, folder, login) as program:
        (folder / "project").mkdir()
        yield program
    until(lambda: sh(node, LIST_CONTAINERS) == "", timeout=60)
    assert set(sh(node, "docker images --format '{{.Repository}}'").split()) == {"busybox", "localhost/in-docker"}


@pytest.fixture
def as_root(node: Lab, tmp_path: Path) -> Iterator[Program]:
    yield from open_project(node, tmp_path, "root")


@pytest.fixture
def as_user(node: Lab, tmp_path: Path) -> Iterator[Program]:
    yield from open_project(node, tmp_path, "lab")


def run(gridtui: Program, *options: str, script: str, **env: str) -> Done:
    return gridtui.run("run", *options, "--", "sh", "-c", script, cwd=gridtui.folder / "project", env=env)


@pytest.mark.parametrize(
    "options",
    [DOCKER, PODMAN, ("--sandbox", "bwrap"), ("--sandbox", "systemd")],
    ids=["docker", "podman", "bwrap", "systemd"],
)
def test_shared_memory_is_large_private_and_counted(as_root: Program, options: tuple[str, ...]) -> None:
    fill = "head -c 100000000 /dev/zero >/dev/shm/a && ls /dev/shm && stat -f -c %T /dev/shm"
    done = run(as_root, *options, script=fill)
    assert (done.status, done.stdout) == (0, "a\ntmpfs\n"), done

    done = run(as_root, *options, "--memory", "64M", script="head -c 300000000 /dev/zero >/dev/shm/a")
    assert done.status != 0
    # Podman has room for itself in the job's cgroup, so there the size of /dev/shm is reached first.
    assert "memory limit exceeded" in done.stderr or "head: standard output" in done.stderr, done


def test_a_job_has_the_logins_ids_and_keeps_its_secret(node: Lab, as_user: Program) -> None:
    script = "cat /srv/data/file; echo $USER $TOKEN; echo result >out; exit 7"
    done = run(as_user, *DOCKER, "--mount", "/srv/data", "--secret", "TOKEN", script=script, TOKEN="s3cret")
    assert (done.status, done.stdout) == (7, "shared\nlab s3cret\n"), done
    assert (as_user.folder / "project/out").read_text() == "result\n"
    assert sh(node, "find /home/lab ! -user lab") == ""


@pytest.mark.parametrize("status", [125, 127])
def test_the_jobs_status_is_not_taken_for_dockers(as_user: Program, status: int) -> None:
    assert run(as_user, *DOCKER, script=f"exit {status}").status == status


def test_limits(as_user: Program) -> None:
    done = run(as_user, *DOCKER, "--memory", "32M", script="tail /dev/zero; exit 1")
    assert "memory limit exceeded" in done.stderr, done
    done = run(as_user, *DOCKER, "--wall", "10s", script="sleep 999")
    assert "time limit" in done.stderr, done


def test_a_cancelled_job_can_clean_up_and_docker_keeps_no_copy(node: Lab, as_user: Program) -> None:
    script = 'trap "echo bye; exit" TERM; echo $TOKEN; sleep 999 & wait'
    words = ("run", *DOCKER, "--secret", "TOKEN", "--", "sh", "-c", script)
    running = as_user.start(*words, cwd=as_user.folder / "project", env={"TOKEN": "s3cret"})
    until(lambda: b"s3cret" in running.so_far(), timeout=120)
    assert sh(node, "grep -rl s3cret /var/lib/docker/containers || true") == ""
    assert as_user.run("job", "cancel", "1").status == 0
    assert "bye" in running.wait().stdout


def test_a_login_can_use_docker_once_it_has_joined_the_group(node: Lab, tmp_path: Path) -> None:
    (tmp_path / "project").mkdir()
    with open_program(node, tmp_path, "grid") as gridtui:
        assert run(gridtui, script="true").status == 0
        sh(node, "gpasswd --add grid docker")
        assert run(gridtui, *DOCKER, script="true").status == 0
