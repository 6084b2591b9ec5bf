"""The cases of a reboot's plan that tests/lab/test_lost_containers.py does not run on the real engines."""

import pytest

from gridtui.monitor.probes.containers import Container
from gridtui.ops.lost_containers import describe_losses, parse_facts

ID = "0123456789ab"
DOCKER = "unit docker.service\nboots\n"
COMPOSE = f'labels {ID} {{"com.docker.compose.project.working_dir": "/srv/shop"}}\n'
NO_POLICY = ["stops the container db, which has no restart policy"]


def start_unit(command):
    return f"{DOCKER}unit own.service\nboots\ncommand {command}\n"


@pytest.mark.parametrize(
    ("engine", "policy", "output", "expected"),
    [
        ("docker", "no", f'labels {ID} {{"com.docker.swarm.service.name": "db"}}\n{DOCKER}', []),
        ("docker", "no", COMPOSE + start_unit("/usr/bin/docker-compose -f /srv/shop/compose.yaml up"), []),
        ("docker", "no", COMPOSE + start_unit("/usr/bin/docker compose -f /srv/blog/compose.yaml up"), NO_POLICY),
        ("docker", "no", start_unit("/usr/bin/docker run --name=backup --link db postgres"), NO_POLICY),
        ("docker", "no", start_unit("/usr/bin/docker logs -f db"), NO_POLICY),
        ("docker", "no", f"labels {ID} [\n{DOCKER}", NO_POLICY),
        ("docker", "always", "unit snap.docker.dockerd.service\nboots\n", []),
        ("docker", "always", "", ["may stop the container db: cannot tell whether docker starts at boot"]),
        (
            "podman",
            "unless-stopped",
            "unit podman-restart.service\nboots\ncommand podman start --all --filter should-start-on-boot=true\n",
            [],
        ),
    ],
)
def test_containers_that_stay_stopped(engine, policy, output, expected):
    container = Container(engine, ID, "db", "postgres", "Up 2 days", restart_policy=policy)
    assert describe_losses([container], parse_facts(f"{output}end\n")) == expected


def test_an_incomplete_answer_is_reported():
    container = Container("docker", ID, "db", "postgres", "Up 2 days", restart_policy="always")
    (warning,) = describe_losses([container], parse_facts(DOCKER))
    assert "incomplete" in warning
