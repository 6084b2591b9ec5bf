"""Which of root's containers keep a node from rebooting. tests/lab/test_lost_containers.py has the real engines."""

import shutil

import pytest

from . import test_uses
from .test_uses import ask_window, start

node = test_uses.node  # the fixture
ID = "0123456789ab" + "c" * 52
STAYS_STOPPED = "a container would not start again after a reboot"
NO_POLICY = f"{STAYS_STOPPED} (no restart policy): db"
DELETES = "a reboot would delete the container {} (--rm)"
ANONYMOUS = {"names": ["brave_turing"], "is_temporary": "true"}
COMPOSE = '{"com.docker.compose.project.working_dir":"/srv/shop"}'
SYSTEMCTL = """
for unit; do :; done
case $* in
    *--state=active*) cat "$0.units"/* ;;
    *LoadState*) echo LoadState=loaded ;;
    get-default) echo multi-user.target ;;
    list-dependencies*) cat "$0.boots/$unit" ;;
    *) cat "$0.units/$unit" ;;
esac
"""


def add_service(node, name, command, boots=True):
    node.file("run/systemd/system/unit")
    node.program("systemctl", SYSTEMCTL)
    execution = f"ExecStart={{ path={command.split()[0]} ; argv[]={command} ; ignore_errors=no ; pid=0 }}"
    node.file(f"bin/systemctl.units/{name}", f"{execution}\nId={name}\n")
    node.file(f"bin/systemctl.boots/{name}", f"{name}\n  multi-user.target" if boots else name)


def start_engine(node, engine, script, status="Uid:\t0\t0\t0\t0\nNSpid:\t30"):
    program = {"docker": "dockerd", "podman": "conmon"}[engine]
    start(node, program, 30, uid=0, cgroup="/system.slice/engine.service")
    node.file("proc/30/status", f"Name:\t{program}\n{status}")
    node.program(engine, script)


def run_containers(node, engine="docker", names=("db",), policy="no", labels="{}", is_temporary="false"):
    lines = [
        f"container {engine} /{name} {ID} {is_temporary} policy={policy} image=postgres {labels}" for name in names
    ]
    details = node.file("details", "\n".join(lines))
    start_engine(node, engine, f'if [ "$1" = ps ]; then echo {ID[:12]}; else cat {details}; fi')


@pytest.mark.parametrize(
    ("container", "command", "expected"),
    [
        ({}, "/usr/bin/docker logs -f db", NO_POLICY),
        ({}, f"/usr/bin/docker start -a {ID}", ""),
        ({}, "/usr/bin/docker run --name=db postgres", ""),
        ({}, "/usr/bin/docker run --name=backup --link db postgres", NO_POLICY),
        ({"is_temporary": "true"}, "/usr/bin/docker start db", DELETES.format("db")),
        ({"is_temporary": "true"}, "/usr/bin/docker create --rm --name db postgres", ""),
        ({}, "/usr/bin/docker create --name db postgres", NO_POLICY),
        (ANONYMOUS, "/usr/bin/docker run --rm postgres", ""),
        (ANONYMOUS, "/usr/bin/docker run --rm redis", DELETES.format("brave_turing")),
        ({"is_temporary": "true"}, "/usr/bin/docker run --rm postgres", DELETES.format("db")),
        ({"labels": COMPOSE}, "/usr/bin/docker-compose -f /srv/shop/compose.yaml up", ""),
        ({"labels": COMPOSE}, "/usr/bin/docker compose --project-directory /srv/shop up", ""),
        ({"labels": COMPOSE}, "/usr/bin/docker compose -f /srv/shop/blog/compose.yaml up", NO_POLICY),
        ({"labels": '{"com.docker.swarm.service.name":"db"}'}, "/usr/bin/dockerd", ""),
        ({"policy": "unless-stopped"}, "/usr/bin/dockerd", ""),
        ({"names": ["gridtui-5f3a9c1e.1.0.1"], "is_temporary": "true"}, "/usr/bin/dockerd", ""),  # counts as a job
    ],
)
@pytest.mark.parametrize("awk", ["mawk", "gawk", "busybox"])
def test_a_container_is_work_unless_something_starts_it_again(node, awk, container, command, expected):
    (node.root / "bin/awk").unlink()
    (node.root / "bin/awk").symlink_to(shutil.which(awk))
    run_containers(node, **container)
    add_service(node, "own.service", command)
    assert ask_window(node) == expected


@pytest.mark.parametrize(
    ("engine", "service", "command"),
    [
        ("docker", "snap.docker.dockerd.service", "/usr/bin/snap run docker.dockerd"),
        ("podman", "podman-restart.service", "/usr/bin/podman start --all --filter should-start-on-boot=true"),
    ],
)
def test_a_restart_policy_needs_its_engine_at_boot(node, engine, service, command):
    run_containers(node, engine, policy="unless-stopped")
    add_service(node, service, command)
    assert ask_window(node) == ""
    add_service(node, service, command, boots=False)
    assert ask_window(node) == f"{STAYS_STOPPED} ({service} is not enabled): db"


def add_earlier_service(node, start, stop, exited=0):
    """Add shop.service, active since second 1, and let db start at second 1000. `exited` is a second too."""
    node.file("details", f"{(node.root / 'details').read_text()}\ndocker_start db 100000")
    add_service(node, "shop.service", start)
    unit = node.root / "bin/systemctl.units/shop.service"
    properties = [
        f"ExecStop={{ path=docker ; argv[]={stop} ; ignore_errors=no }}",
        f"ActiveEnterTimestampMonotonic={10**6}",
        f"ExecMainExitTimestampMonotonic={exited * 10**6}",
    ]
    unit.write_text(unit.read_text() + "\n".join(properties) + "\n")


MAY_DELETE = "a reboot may delete the container db (shop.service runs compose down)"


@pytest.mark.parametrize(
    ("policy", "start", "stop", "expected"),
    [
        ("always", "up -d web", "down", MAY_DELETE),
        ("always", "up -d", "down --remove-orphans", MAY_DELETE),
        ("always", "up -d", "down", ""),
        ("always", "up -d web db", "down", ""),
        ("always", "up -d web", "stop", ""),
        ("unless-stopped", "up -d web", "stop", f"{STAYS_STOPPED} (shop.service stops it): db"),
    ],
)
def test_a_unit_that_ends_a_project_ends_the_containers_started_later(node, policy, start, stop, expected):
    compose = "/usr/bin/docker compose -f /srv/shop/compose.yaml"
    labels = COMPOSE.replace("}", ',"com.docker.compose.service":"db"}')
    run_containers(node, policy=policy, labels=labels)
    add_earlier_service(node, f"{compose} {start}", f"{compose} {stop}")
    assert ask_window(node) == expected


TEMPORARY = {"is_temporary": "true"}
STOPS = "a reboot may delete the container db (shop.service runs docker {})"


@pytest.mark.parametrize(
    ("container", "start", "stop", "exited", "expected"),
    [
        (TEMPORARY, "run -d --rm --name db postgres", "ps", 2, DELETES.format("db")),
        (TEMPORARY, "run -d --rm --name db postgres", "stop db", 2, STOPS.format("stop")),
        (TEMPORARY, "start db", "ps", 2, DELETES.format("db")),
        (TEMPORARY, "run -d --rm --name db postgres", "stop db", 2000, ""),  # Type=simple is active before its command
        (TEMPORARY, "run --rm --name db postgres", "stop db", 0, ""),  # after a long pull
        ({}, "start db", "stop db", 2, ""),
        ({}, "run -d --name db postgres", "rm -f db", 2, ""),
        ({"policy": "always"}, "run -d --name db redis", "rm -f db", 2, STOPS.format("rm")),
        ({"policy": "always"}, "start web", "container rm -f web db", 2, STOPS.format("rm")),
        ({"policy": "always"}, "start web", "stop db", 2, ""),
        ({"policy": "unless-stopped"}, "start web", "stop db", 2, f"{STAYS_STOPPED} (shop.service stops it): db"),
    ],
)
def test_a_container_that_started_after_a_unit_with_its_name(node, container, start, stop, exited, expected):
    run_containers(node, **container)
    add_earlier_service(node, f"/usr/bin/docker {start}", f"/usr/bin/docker {stop}", exited)
    assert ask_window(node) == expected


def test_a_unit_without_a_name_does_not_explain_two_containers(node):
    run_containers(node, names=["brave_turing", "keen_curie"], is_temporary="true")
    add_service(node, "own.service", "/usr/bin/docker run --rm postgres")
    assert ask_window(node).count("would delete the container") == 2


def test_every_container_that_would_be_deleted_is_named(node):
    run_containers(node, names=[f"c{number}" for number in range(9)], is_temporary="true")
    assert ask_window(node).count("would delete the container") == 9


@pytest.mark.parametrize(
    ("status", "uid", "expected"),
    [
        ("Uid:\t0\t0\t0\t0\nNSpid:\t30", 0, "cannot list the containers: docker does not answer"),
        ("Uid:\t0\t0\t0\t0\nNSpid:\t30", 1000, "only root can see the containers of docker"),
        ("Uid:\t0\t0\t0\t0\nNSpid:\t30\t7", 0, ""),  # the Docker of a guest
        ("Uid:\t1000\t1000\t1000\t1000\nNSpid:\t30", 0, ""),  # rootless
    ],
)
def test_an_engine_is_asked_only_if_root_runs_it(node, status, uid, expected):
    node.program("id", f"echo {uid}")
    start_engine(node, "docker", "exit 1", status)
    assert ask_window(node) == expected


@pytest.mark.parametrize("question", ["DockerRootDir", "State.Paused"])
def test_no_failed_question_about_containers_is_ignored(node, question):
    node.program("id", "echo 0")
    line = f"container docker /db {ID} false policy=always image=postgres {{}}"
    start_engine(node, "docker", f'case $* in *{question}*) exit 1 ;; ps*) echo {ID} ;; *) echo "{line}" ;; esac')
    assert "cannot list the containers: docker does not answer" in ask_window(node)
