"""Checks, the services screen's queries and changes, logs and `du`, with a real Docker, and Podman beside it."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest

from gridtui.fleet import Fleet
from gridtui.monitor.probes.services import Service
from gridtui.settings import Settings
from tests.waiting import async_until, until

from ..program import Program
from . import docker_node
from .kernel import open_program
from .lab import Lab

DEBIAN = (12, 13)
IMAGES = docker_node.WITH_PODMAN
NODE = "node1"
pytestmark = pytest.mark.timeout(120)

DOCKER_RUN = "docker run --detach --network none"
# In a lab node, crun may not set up a container's cgroups, and no limit may be raised.
PODMAN_RUN = "podman --runtime runc run --detach --network none --ulimit host"
SLEEP = "busybox sleep 999"
TROUBLE = f"""
{DOCKER_RUN} --name crashed busybox sh -c 'exit 3'
{DOCKER_RUN} --name greedy --memory 20m busybox tail /dev/zero
{DOCKER_RUN} --name looping --restart always busybox false
{DOCKER_RUN} --name sick --health-cmd false --health-interval 2s --health-retries 1 {SLEEP}
{DOCKER_RUN} --name once busybox true
{DOCKER_RUN} --name paused {SLEEP}
docker pause paused
mkdir -p /root/shop
cd /root/shop
cat >docker-compose.yml <<'YAML'
version: "2.4"
services:
  web: {{image: busybox, command: sleep 999, network_mode: none, restart: unless-stopped}}
  migrate: {{image: busybox, command: "true", network_mode: none}}
YAML
docker-compose up --detach
{DOCKER_RUN} --name stopped busybox sh -c 'trap "exit 2" TERM; sleep 999 & wait'
docker stop stopped
"""
SET_LIVE_RESTORE = """
mkdir -p /etc/docker
printf '{"live-restore": %s}' $wanted >/etc/docker/daemon.json
systemctl reload docker
until [ "$(docker info --format '{{.LiveRestoreEnabled}}')" = $wanted ]; do sleep 0.2; done
rm /etc/docker/daemon.json
"""


def sh(lab: Lab, script: str) -> str:
    return lab.run(NODE, ["sh", "-ec", script], timeout=240).stdout


@pytest.fixture
def node(docker_lab: Lab) -> Iterator[Lab]:
    """The node, without containers."""
    yield docker_lab
    sh(docker_lab, "docker ps -aq | xargs -r docker rm --force; podman rm --all --force --time 0")


@pytest.fixture
def gridtui(node: Lab, tmp_path: Path) -> Iterator[Program]:
    with open_program(node, tmp_path) as program:
        yield program


@contextmanager
def changed(lab: Lab, change: str, undo: str) -> Iterator[None]:
    try:
        sh(lab, change)
        yield
    finally:
        sh(lab, undo)


@asynccontextmanager
async def watch(lab: Lab, folder: Path, login: str = "lab") -> AsyncIterator[Fleet]:
    inventory = folder / f"{login}.yaml"
    inventory.write_text(lab.inventory_as(login))
    async with Fleet.open([inventory], Settings()) as fleet:
        await async_until(lambda: fleet.status(NODE).sample, timeout=60)
        yield fleet


async def list_containers(fleet: Fleet) -> tuple[dict[str, Service], str]:
    """Return what the services screen shows: the containers by name, and its note."""
    services, note = await fleet.services.list_with_containers(NODE)
    return {service.name.removeprefix("container:"): service for service in services if service.engine}, note


async def test_the_check_and_the_services_screen_tell_trouble_from_intent(
    node: Lab, gridtui: Program, tmp_path: Path
) -> None:
    sh(node, TROUBLE)
    until(lambda: int(sh(node, "docker inspect --format '{{.RestartCount}}' looping")) > 3, timeout=60)
    until(lambda: "unhealthy" in sh(node, "docker ps"), timeout=60)

    report = gridtui.run("check").stdout
    assert report.count("container ") == 4, report
    for problem in ("crashed crashed with exit status 3", "greedy was killed for memory", "looping keeps restarting"):
        assert problem in report
    assert "sick is unhealthy" in report

    async with watch(node, tmp_path) as fleet:
        containers, note = await list_containers(fleet)
    assert note == ""
    assert (containers["greedy"].state, containers["greedy"].detail) == ("failed", "killed for memory")
    states = [containers[name].state for name in ("crashed", "sick", "once", "paused")]
    assert states == ["failed", "unhealthy", "inactive", "paused"]


async def test_a_login_outside_the_group_needs_sudo_or_is_told(node: Lab, tmp_path: Path) -> None:
    sh(node, f"{DOCKER_RUN} --name crashed busybox false; {DOCKER_RUN} --name web --init {SLEEP}")
    with open_program(node, tmp_path / "grid", "grid") as gridtui:
        assert "docker containers are not watched" in gridtui.run("check", "--json").stdout
        assert "permission denied" in gridtui.run("logs", "--container", "web").stderr
        with changed(node, "gpasswd --add grid docker", "gpasswd --delete grid docker"):
            assert "container crashed crashed" in gridtui.run("check").stdout

    with changed(node, "gpasswd --delete lab docker", "gpasswd --add lab docker"):
        async with watch(node, tmp_path) as fleet:
            containers, _ = await list_containers(fleet)
            assert containers["web"].needs_sudo and containers["web"].memory
            change = await fleet.services.change("stop", "container:web", {NODE: containers["web"]})
    assert change.results[NODE].error == ""
    assert sh(node, "docker ps --quiet") == ""


async def test_changes_report_what_has_happened(node: Lab, tmp_path: Path) -> None:
    sh(node, f"{DOCKER_RUN} --name broken busybox false; {DOCKER_RUN} --name web --init {SLEEP}; docker pause web")
    sh(node, f"{DOCKER_RUN} --name scratch --init --rm {SLEEP}")
    async with watch(node, tmp_path) as fleet:

        async def change(verb: str, name: str) -> tuple[str, str]:
            unit = f"container:{name}"
            done = await fleet.services.change(verb, unit, {NODE: await fleet.services.show(NODE, unit)})
            return done.results[NODE].after.state, done.results[NODE].error

        assert await change("stop", "web") == ("inactive", "")
        assert await change("start", "web") == ("active", "")
        assert await change("restart", "scratch") == ("active", "")
        assert await change("stop", "scratch") == ("not installed", "")
        _, error = await change("start", "broken")
        assert error.startswith("the container exited after the start")


async def test_a_container_knows_the_units_that_end_with_it(node: Lab, tmp_path: Path) -> None:
    script = f"""
    {DOCKER_RUN} --name pg --init {SLEEP}
    {DOCKER_RUN} --name web --init {SLEEP}
    docker run -d --name side --network container:pg --init {SLEEP}
    {DOCKER_RUN} --name debugger --pid container:pg {SLEEP}
    systemd-run --collect --unit database docker wait pg
    systemd-run --collect --unit reader docker logs -f web
    """
    sh(node, script)
    async with watch(node, tmp_path) as fleet:
        attached = await fleet.services.show(NODE, "container:pg")
        only_read = await fleet.services.show(NODE, "container:web")
    sh(node, "systemctl stop reader database")
    assert (attached.units, attached.pid_sharers, attached.network_sharers) == (
        ("database.service",),
        ("debugger",),
        ("side",),
    )
    assert not hasattr(only_read, "units")


async def test_a_restart_of_docker_fails_if_a_container_stays_down(node: Lab, tmp_path: Path) -> None:
    for name in ("proxy", "web"):
        sh(node, f"{DOCKER_RUN} --name {name} --restart unless-stopped --init {SLEEP}")
    sh(node, "docker kill --signal WINCH proxy")
    async with watch(node, tmp_path, login="root") as fleet:
        done = await fleet.services.change("restart", "docker", {NODE: await fleet.services.show(NODE, "docker")})
    assert done.results[NODE].error == "these containers have not come back: proxy"


async def test_dockers_units_know_the_containers_that_stop_with_them(node: Lab, tmp_path: Path) -> None:
    sh(node, f"{DOCKER_RUN} --name web --init {SLEEP}; {DOCKER_RUN} --name once busybox true; docker wait once")

    async def look(unit: str, login: str = "lab") -> tuple[list[str], bool | None, str]:
        async with watch(node, tmp_path, login) as fleet:
            shown = await fleet.services.show(NODE, unit)
        return [container.name for container in shown.containers], shown.has_live_restore, shown.listing_error

    assert await look("docker.socket") == (["container:web"], False, "")
    assert await look("docker", "grid") == ([], None, "docker: permission denied")
    with changed(node, "gpasswd --delete lab docker", "gpasswd --add lab docker"):
        assert await look("docker") == (["container:web"], None, "")

    with changed(node, f"wanted=true; {SET_LIVE_RESTORE}", f"wanted=false; {SET_LIVE_RESTORE}"):
        # Only the running daemon has the setting now, so a restart would stop the container.
        assert await look("docker") == (["container:web"], False, "")
        with changed(node, """echo '{"live-restore": true}' >/etc/docker/daemon.json""", "rm /etc/docker/daemon.json"):
            assert await look("docker") == (["container:web"], True, "")


async def test_cpu_and_memory_are_those_of_docker_stats(node: Lab, tmp_path: Path) -> None:
    busy = "--cpus 0.1 busybox sh -c 'head -c 30m /dev/zero >/dev/shm/file; while :; do :; done'"
    sh(node, f"podman import /opt/busybox.tar busybox; {DOCKER_RUN} --name busy {busy}; {PODMAN_RUN} --name pod {busy}")
    sh(node, f"{DOCKER_RUN} --name idle {SLEEP}")
    sh(node, f"podman --runtime crun run --detach --network none --ulimit host --cgroups=disabled --name bare {SLEEP}")
    async with watch(node, tmp_path) as fleet:
        containers: dict[str, Service] = {}

        async def are_busy() -> bool:
            containers.update((await list_containers(fleet))[0])
            return all(7 < containers[name].cpu < 13 and containers[name].memory > 30 << 20 for name in ("busy", "pod"))

        await async_until(are_busy, lambda: str(containers), timeout=120)

    mebibytes, _, _ = sh(node, "docker stats --no-stream --format '{{.MemUsage}}' busy").partition("MiB")
    assert containers["busy"].memory / 2**20 == pytest.approx(float(mebibytes), abs=1)
    assert containers["idle"].cpu == 0
    assert (containers["bare"].state, containers["bare"].cpu, containers["bare"].memory) == ("active", None, None)


async def test_looking_does_not_start_a_stopped_daemon(node: Lab, gridtui: Program, tmp_path: Path) -> None:
    with changed(node, "systemctl stop docker.service", "systemctl start docker.service"):
        assert "container" not in gridtui.run("check").stdout
        gridtui.run("du", "--sudo", "/var/lib/docker")
        assert "the daemon is not running" in gridtui.run("logs", "--container", "web").stderr
        async with watch(node, tmp_path) as fleet:
            assert await list_containers(fleet) == ({}, "docker: the daemon is not running")
        assert sh(node, "systemctl is-active docker.socket docker.service").split() == ["active", "inactive"]


async def test_a_hanging_daemon_is_reported(node: Lab, gridtui: Program, tmp_path: Path) -> None:
    send = "systemctl kill --kill-who=main docker.service --signal"
    with changed(node, f"{send} STOP", f"{send} CONT"):
        check = gridtui.start("check", "--json")
        async with watch(node, tmp_path) as fleet:
            assert await list_containers(fleet) == ({}, "docker: timed out after 10 s")
        assert "containers are not watched" in (await asyncio.to_thread(check.wait)).stdout


async def test_podman_under_dockers_name_is_not_started_for_a_new_user(node: Lab, tmp_path: Path) -> None:
    """The script is the last line of that in the package podman-docker, which conflicts with Docker."""
    install = r"""printf '#!/bin/sh\nexec /usr/bin/podman "$@"\n' | install /dev/stdin /usr/local/bin/docker"""
    with changed(node, install, "rm /usr/local/bin/docker"), open_program(node, tmp_path / "grid", "grid") as gridtui:
        gridtui.run("logs", "--container", "web")
        async with watch(node, tmp_path, "grid") as fleet:
            await list_containers(fleet)
    assert sh(node, "find /home/grid -name containers") == ""


def test_logs(node: Lab, gridtui: Program) -> None:
    talk = r"echo out; sleep 0.1; echo err >&2; sleep 0.1; head -c 17000 /dev/zero | tr \\0 x; echo; sleep 999"
    sh(node, f"{DOCKER_RUN} --name pipe busybox sh -c '{talk}'; {DOCKER_RUN} --name tty --tty busybox sh -c '{talk}'")
    sh(node, f"{DOCKER_RUN} --name silent --log-driver none {SLEEP}")
    until(lambda: all("xxx\n" in sh(node, f"docker logs {name} 2>&1").replace("\r", "") for name in ("pipe", "tty")))

    for name in ("pipe", "tty"):
        lines = gridtui.run("logs", "--container", name, "--since", "10m").stdout.splitlines()
        assert sorted(line.partition(f"{name}: ")[2] for line in lines) == ["err", "out", "x" * 17000]
    assert "does not support reading" in gridtui.run("logs", "--container", "silent").stderr
    # Docker takes a name such as `db` for the start of an id.
    prefix = sh(node, "docker inspect --format '{{.Id}}' pipe")[:3]
    assert f"unknown container {prefix}" in gridtui.run("logs", "--container", prefix).stderr

    following = gridtui.start("logs", "--follow", "--container", "pipe")
    until(lambda: b"pipe: out" in following.so_far(), timeout=60)
    sh(node, "docker restart --time 0 pipe")
    until(lambda: following.so_far().count(b"pipe: err") == 2, timeout=60)
    following.send(signal.SIGINT)
    assert following.wait().stdout.count("pipe: out") == 2
    until(lambda: sh(node, "pgrep -f '^docker logs' || true") == "")


@pytest.mark.parametrize(
    ("settings", "images"),
    [
        ({}, "/var/lib/docker/overlay2"),
        ({"data-root": "/srv/store"}, "/srv/store/overlay2"),
        ({"features": {"containerd-snapshotter": True}}, "/var/lib/containerd"),
    ],
    ids=["default", "data-root", "containerd"],
)
def test_du_names_only_what_the_running_daemon_can_clear(
    node: Lab, gridtui: Program, settings: dict[str, object], images: str
) -> None:
    if "features" in settings and sh(node, "docker --version").startswith("Docker version 20"):
        pytest.skip("Docker 20 has no containerd image store")

    def list_caches() -> dict[str, int]:
        caches = []
        for path in ("/var/lib/docker", "/var/lib/containerd", "/srv"):  # each is a file system
            (report,) = gridtui.run("du", "--sudo", "--json", path).json["nodes"]
            caches += report["caches"]
        return {cache["path"]: cache["bytes"] for cache in caches if "docker image rm" in cache["command"]}

    restart = "systemctl reset-failed docker; systemctl restart docker"
    configure = f"mkdir -p /etc/docker; echo '{json.dumps(settings)}' >/etc/docker/daemon.json; {restart}"
    with changed(node, configure, f"rm /etc/docker/daemon.json; {restart}"):
        sh(node, "cd /tmp; head -c 8M /dev/urandom >big; tar -c big | docker import - big")
        before = list_caches()
        assert list(before) == [images]
        sh(node, "docker system df -v; docker image rm big")
        assert before[images] - int(sh(node, f"du -sxB1 {images}").split()[0]) >= 8 << 20
