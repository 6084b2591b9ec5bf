"""The plan of a reboot names exactly the containers that are missing after it, on real Docker and podman."""

import re

import pytest

from tests.program import Program
from tests.thresholds import disable_rules
from tests.waiting import until

from . import docker_node, image
from .chores import sh

pytestmark = pytest.mark.timeout(240)
# A node of the lab may neither raise limits nor give podman a network.
_SETUP = """
cat >/etc/containers/containers.conf <<END
[containers]
cgroups = "disabled"
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
netns = "none"
END
systemctl disable podman-restart.service podman-auto-update.service podman-auto-update.timer podman.service
cat >/serve.sh <<END
trap 'exit 0' TERM
sleep 9999 & wait
END
"""
IMAGES = {13: image.Recipe("engines13", docker_node.IMAGES[13], ("crun", "podman"), _SETUP)}

# The program of each container ends without an error when it is stopped, as a well-behaved server does.
PROGRAM = "-v /serve.sh:/serve.sh busybox /bin/sh /serve.sh"
WRITE_UNIT = r"""
write_unit() {
    name=$1
    shift
    printf '%s\n' [Unit] After=docker.service [Service] "$@" [Install] WantedBy=multi-user.target \
        >/etc/systemd/system/$name.service
}
"""
DOCKER = f"""{WRITE_UNIT}
for policy in no on-failure always unless-stopped; do
    docker run -d --network=none --name $policy --restart $policy {PROGRAM}
done
docker run -d --network=none --name temporary --rm {PROGRAM}

write_unit web 'ExecStart=docker run --network=none --rm --name %N {PROGRAM}' 'ExecStop=docker stop %N'
docker create --network=none --name manual {PROGRAM}
write_unit manual 'ExecStart=docker start -a manual'

mkdir /srv/shop
echo 'services: {{db: {{image: busybox, network_mode: none, command: sleep 9999, stop_signal: KILL}}}}' \
    >/srv/shop/compose.yaml
write_unit shop Type=oneshot RemainAfterExit=yes WorkingDirectory=/srv/shop 'ExecStart=docker compose up -d'

systemctl enable --now web shop
systemctl start manual
"""
PODMAN = f"""
podman import /opt/busybox.tar busybox
for policy in no on-failure always unless-stopped; do
    podman run -d --name $policy --restart $policy {PROGRAM}
done

mkdir -p /etc/containers/systemd
cd /etc/containers/systemd
printf '%s\\n' [Container] Image=localhost/busybox CgroupsMode=disabled >web.container
printf '%s\\n' Volume=/serve.sh:/serve.sh 'Exec=/bin/sh /serve.sh' >>web.container
cp web.container manual.container
printf '%s\\n' [Install] WantedBy=default.target >>web.container
systemctl daemon-reload
systemctl start web manual
"""


@pytest.fixture
def plan(docker_lab, tmp_path):
    def read_warnings():
        (result,) = program.run("reboot", "node1", "--dry-run", "--json").json["nodes"]
        return sorted(result["warning"].split("; "))

    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(docker_lab.inventory)
        program.settings(disable_rules())
        yield read_warnings


def list_running(lab, engine):
    return set(sh(lab, "node1", f"{engine} ps --format '{{{{.Names}}}}'").split())


def require_true_plan(lab, engine, warnings):
    """Reboot the node, and compare its containers with the plan."""
    lost = set(re.findall(r"the container ([\w-]+)", " ".join(warnings)))
    expected = list_running(lab, engine) - lost
    lab.restart("node1")
    until(lambda: list_running(lab, engine) >= expected, timeout=90)
    assert list_running(lab, engine) == expected


def test_docker(docker_lab, plan):
    sh(docker_lab, "node1", DOCKER)
    until(lambda: len(list_running(docker_lab, "docker")) == 8, timeout=90)
    warnings = plan()
    assert warnings == [
        "removes the container temporary (--rm)",
        "stops the container manual, whose unit manual.service does not start at boot",
        "stops the container no, which has no restart policy",
        "stops the container on-failure, whose restart policy on-failure is not meant for a reboot",
    ]
    require_true_plan(docker_lab, "docker", warnings)

    # The socket stays enabled, and starts nothing by itself.
    sh(
        docker_lab,
        "node1",
        "systemctl disable --now web shop; docker rm -f shop-db-1; systemctl disable docker.service",
    )
    cause = "docker.service does not start at boot (fix: systemctl enable docker.service)"
    assert plan() == [f"stops the containers always, unless-stopped, because {cause}"]
    docker_lab.restart("node1")
    assert sh(docker_lab, "node1", "systemctl is-active docker.socket docker.service", check=False).split() == [
        "active",
        "inactive",
    ]
    sh(docker_lab, "node1", "rm /etc/systemd/system/web.service /etc/systemd/system/manual.service")


def test_podman(docker_lab, plan):
    sh(docker_lab, "node1", "docker rm -f always unless-stopped; systemctl enable docker.service", check=False)
    sh(docker_lab, "node1", PODMAN)
    lost = [
        "removes the container systemd-manual (--rm)",
        "stops the container no, which has no restart policy",
        "stops the container on-failure, whose restart policy on-failure is not meant for a reboot",
        "stops the container unless-stopped, whose restart policy unless-stopped this podman ignores at boot",
    ]
    cause = "podman-restart.service does not start at boot (fix: systemctl enable podman-restart.service)"
    assert plan() == sorted([*lost, f"stops the container always, because {cause}"])

    sh(docker_lab, "node1", "systemctl enable podman-restart.service")
    assert plan() == lost
    require_true_plan(docker_lab, "podman", lost)
