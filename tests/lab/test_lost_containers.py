"""Exactly the containers that are missing after a reboot keep a node from rebooting, on real Docker and podman."""

import pytest

from gridtui.playbooks import uses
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
HEALTH_CHECK = "--health-cmd 'sleep 1' --health-interval 1ms"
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
for name in signalled paused busy; do
    docker run -d --network=none --name $name --restart unless-stopped {HEALTH_CHECK} {PROGRAM}
done
docker kill --signal WINCH signalled
docker pause paused
docker exec -d busy sleep 9999
docker run -d --network=none --name temporary --rm {PROGRAM}
docker create --network=none --name staged --rm {PROGRAM}

write_unit web 'ExecStart=docker run --network=none --rm --name %N {PROGRAM}' 'ExecStop=docker stop %N'
docker create --network=none --name manual {PROGRAM}
write_unit manual 'ExecStart=docker start -a manual'

mkdir /srv/shop
echo 'services: {{db: {{image: busybox, network_mode: none, command: sleep 9999, stop_signal: KILL}}}}' \
    >/srv/shop/compose.yaml
write_unit shop Type=oneshot RemainAfterExit=yes WorkingDirectory=/srv/shop 'ExecStart=docker compose up -d'
write_unit taken RemainAfterExit=yes 'ExecStart=docker run -d --network=none --rm --name %N {PROGRAM}'

systemctl enable --now web shop taken
systemctl start manual
cd /srv/shop
docker compose -p ann up -d
docker compose run -d --rm --name analysis db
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
    def read_uses(status="in-use"):
        (result,) = program.run("reboot", "node1", "--dry-run", "--json").json["nodes"]
        assert result["status"] == status
        return set(result["uses"])

    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(docker_lab.inventory)
        program.settings(disable_rules())
        yield read_uses


def describe_stop(reason, names):
    return f"a container would not start again after a reboot ({reason}): {names}"


WITHOUT_POLICY = {
    describe_stop("no restart policy", "no"),
    describe_stop("the restart policy on-failure is not enough", "on-failure"),
}


def list_running(lab, engine):
    return set(sh(lab, "node1", f"{engine} ps --format '{{{{.Names}}}}'").split())


def require_lost_by_reboot(lab, engine, names):
    expected = list_running(lab, engine) - names
    lab.restart("node1")
    until(lambda: list_running(lab, engine) >= expected, timeout=90)
    assert list_running(lab, engine) == expected


def reboot(lab, folder):
    with Program(folder) as program:
        inventory = program.inventory(lab.inventory.read_text() + "    reboot_settle_seconds: 9\n")
        program.settings(disable_rules())
        running = program.start("-i", inventory, "reboot", "node1", "--yes")
        until(lambda: lab.states()["node1"] == "exited", timeout=120)
        lab.start("node1")
        return running.wait(200)


def test_docker(docker_lab, plan):
    sh(docker_lab, "node1", DOCKER)
    until(lambda: len(list_running(docker_lab, "docker")) == 14, timeout=90)
    assert not [use for use in plan() if "taken" in use]
    sh(docker_lab, "node1", f"docker rename taken old; docker run -d --network=none --rm --name taken {PROGRAM}")
    sh(docker_lab, "node1", "docker rm -f old")
    assert plan() == {
        "a reboot would delete the container staged (--rm, not yet started)",
        "a reboot would delete the container taken (--rm)",
        describe_stop("no restart policy", "ann-db-1, no"),
        describe_stop("the restart policy on-failure is not enough", "on-failure"),
        "a reboot would delete the container analysis (--rm)",
        "a reboot would delete the container temporary (--rm)",
        describe_stop("manual.service is not enabled", "manual"),
        describe_stop("Docker took a signal for a stop; `docker restart` repairs that", "signalled"),
        "a container is paused: paused",
        "a command runs in a container: busy",
    }
    lost = {"no", "on-failure", "temporary", "manual", "signalled", "ann-db-1", "analysis"}
    require_lost_by_reboot(docker_lab, "docker", lost)
    assert "staged" not in sh(docker_lab, "node1", "docker ps -a")
    assert plan(status="planned") == set()
    sh(docker_lab, "node1", "docker rm -f signalled paused busy; docker kill -s WINCH unless-stopped")
    sh(docker_lab, "node1", "docker restart unless-stopped")

    # The socket stays enabled, and starts nothing by itself.
    sh(
        docker_lab,
        "node1",
        "systemctl disable --now web shop taken; docker rm -f shop-db-1 taken; systemctl disable docker.service",
    )
    assert plan() == {describe_stop("docker.service is not enabled", "always, unless-stopped")}
    docker_lab.restart("node1")
    docker_lab.run("node1", ["sh", "-c", uses.build_script()])  # nor does our question
    assert sh(docker_lab, "node1", "systemctl is-active docker.socket docker.service", check=False).split() == [
        "active",
        "inactive",
    ]
    sh(docker_lab, "node1", "rm /etc/systemd/system/web.service /etc/systemd/system/manual.service")


def test_units_that_will_not_start_a_container_again(docker_lab, plan):
    script = f"""{WRITE_UNIT}
    docker rm -f always unless-stopped || true
    systemctl enable docker.service
    mkdir /srv/blog
    cd /srv/blog
    service='{{image: busybox, network_mode: none, command: sleep 9999, stop_signal: KILL, restart: always}}'
    printf '%s\\n' services: "  app: $service" "  cache: $service" >compose.yaml
    start='ExecStart=docker compose up -d --remove-orphans'
    write_unit blog Type=oneshot RemainAfterExit=yes WorkingDirectory=$PWD "$start"
    write_unit trial 'ExecStart=docker run --network=none --rm --name trial {PROGRAM}' 'ExecStop=docker stop trial'
    systemctl enable --runtime --now trial
    systemctl enable --now blog
    sed -i 's/  cache/#&/' compose.yaml
    """
    sh(docker_lab, "node1", script)
    until(lambda: "trial" in list_running(docker_lab, "docker"), timeout=60)
    found = plan()
    sh(docker_lab, "node1", "systemctl disable --now blog trial; docker rm -f blog-app-1 blog-cache-1")
    assert found == {
        "a reboot may delete the container blog-cache-1 (blog.service runs compose --remove-orphans)",
        "a reboot would delete the container trial (--rm)",
    }


def test_containers_that_go_on_without_the_daemon(docker_lab, plan):
    script = """
    docker rm -f always unless-stopped || true
    systemctl enable docker.service
    echo '{"live-restore": true}' >/etc/docker/daemon.json
    systemctl reload docker
    docker run -d --network=none --name orphan --rm busybox sleep 9999
    systemctl stop docker
    """
    sh(docker_lab, "node1", script)
    found = plan()
    sh(docker_lab, "node1", "docker rm -f orphan; rm /etc/docker/daemon.json; systemctl stop docker")
    assert found == {"cannot list the containers: docker does not answer"}
    assert plan(status="planned") == set()


@pytest.mark.timeout(300)
def test_a_reboot_fails_if_a_container_stays_down(docker_lab, tmp_path):
    """The health check finds no new problem: `sick` was unhealthy before, and `once` is gone."""
    options = "--restart always --health-cmd false --health-interval 1s --mount type=bind,src=/run/ann,dst=/ann"
    sh(docker_lab, "node1", f"mkdir /run/ann; docker run -d --network=none --name sick {options} {PROGRAM}")
    sh(docker_lab, "node1", f"docker run -d --network=none --name well --restart always {PROGRAM}")
    start = f"docker run -d --network=none --rm --name once {PROGRAM}"
    unit = f"write_unit once Type=oneshot RemainAfterExit=yes 'ExecCondition=test -d /run/ann' 'ExecStart={start}'"
    sh(docker_lab, "node1", f"{WRITE_UNIT}{unit}; systemctl enable --now once")
    done = reboot(docker_lab, tmp_path)
    sh(docker_lab, "node1", "docker rm -f sick well; systemctl disable once")
    assert done.status == 1 and "these containers have not come back: once, sick\n" in done.stdout + done.stderr, done


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("busybox sh -c 'sleep 2; test -e /ann/settings && exec sh /serve.sh'", "keeps restarting"),
        (
            "--health-cmd 'test -e /ann/settings' --health-interval 45s --health-retries 1 busybox sh /serve.sh",
            "is unhealthy",
        ),
    ],
)
def test_a_reboot_fails_if_a_container_breaks_after_its_start(docker_lab, tmp_path, command, problem):
    options = "--restart always -v /run/ann:/ann -v /serve.sh:/serve.sh"
    sh(docker_lab, "node1", "mkdir -p /run/ann; touch /run/ann/settings")
    sh(docker_lab, "node1", f"docker run -d --network=none --name api {options} {command}")
    done = reboot(docker_lab, tmp_path)
    sh(docker_lab, "node1", "docker rm -f api")
    assert done.status == 1 and f"container api {problem}" in done.stdout + done.stderr, done


def test_podman(docker_lab, plan):
    sh(docker_lab, "node1", "docker rm -f always unless-stopped; systemctl enable docker.service", check=False)
    sh(docker_lab, "node1", PODMAN)
    lost = {
        *WITHOUT_POLICY,
        "a reboot would delete the container systemd-manual (--rm)",
        describe_stop("this podman ignores the restart policy unless-stopped", "unless-stopped"),
    }
    assert plan() == {*lost, describe_stop("podman-restart.service is not enabled", "always")}

    sh(docker_lab, "node1", "systemctl enable podman-restart.service")
    assert plan() == lost
    require_lost_by_reboot(docker_lab, "podman", {"no", "on-failure", "unless-stopped", "systemd-manual"})
