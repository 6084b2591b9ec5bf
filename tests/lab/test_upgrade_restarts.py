"""An upgrade names what it restarts, and ends no work. With real apt, needrestart, unattended-upgrades and Docker.

The library, containerd and docker.io are Debian's real packages, which dpkg is told are outdated. Debian's docker.io
does not restart Docker. Docker's own docker-ce does, but conflicts with it. So a stand-in `moby-engine` restarts it,
with the lines that debhelper has written for containerd.
"""

import re

import pytest

from tests.program import Program
from tests.thresholds import disable_rules
from tests.waiting import until

from . import chores, docker_node, image
from .plays import play

pytestmark = pytest.mark.timeout(240)
LIBRARY = "libbz2-1.0"
_DOWNLOAD = f"mkdir /opt/debs; cd /opt/debs; apt-get -q update; apt-get -q download {LIBRARY} containerd docker.io"
IMAGES = {13: image.Recipe("restarts", docker_node.IMAGES[13], ("needrestart", "unattended-upgrades"), _DOWNLOAD)}

# Ubuntu 24.04 passes `-m u`, which makes `a` the default mode. Debian's needrestart lacks that option.
UBUNTU_MODE = r"""
sed -i 's/apt-pinvoke ||/apt-pinvoke -m u ||/' /etc/apt/apt.conf.d/99needrestart
option='if (($opt_m // "") eq "u") { $opt_m = "a"; $nrconf{restart} = "a"; }'
sed -i "/^# slurp config file/i $option" /usr/sbin/needrestart
"""
# Each of these programs loads the library. `hub` runs a program of a person, as JupyterHub does.
SERVICES = r"""
rm -rf /etc/apt/sources.list.d/* /usr/sbin/policy-rc.d
printf 'import bz2, time\ntime.sleep(9999)\n' >/opt/work.py
work='/usr/bin/python3 /opt/work.py'
add_service() {
    printf '[Service]\nExecStart=%s\n%s\n' "$2" "${3-}" >/etc/systemd/system/$1.service
    systemctl start --no-block $1
}
add_service web "$work"
add_service slurmd "$work"
add_service hub "/bin/sh -c 'setpriv --reuid=grid $work & wait'"
add_service backup "$work" Type=oneshot
add_service database "$work"
echo '$nrconf{override_rc}{qr(^database)} = 0;' >/etc/needrestart/conf.d/owner.conf
systemd-run -q --unit=training $work
add_service store "$work"
add_service stack "$work"
add_service wrapper /bin/true 'RemainAfterExit=yes
ExecStop=/usr/bin/docker ps
[Unit]
Requires=stack.service'
systemd-run -q --unit=analysis -p Requires=store.service sleep 9999
echo 'Unattended-Upgrade::Origins-Pattern { "archive=lab-security"; };' >/etc/apt/apt.conf.d/51lab
"""
PROTECTED = ("backup", "database", "hub", "slurmd", "stack", "store", "training")


def sh(lab, script):
    return chores.sh(lab, "node1", script)


@pytest.fixture(scope="module")
def node(docker_lab):
    sh(docker_lab, chores.REPOSITORY + UBUNTU_MODE + SERVICES)
    for name in (LIBRARY, "containerd", "docker.io"):
        sh(docker_lab, f"repository real lab-security {name} /opt/debs/{name}_*.deb")
    publish_restarter(docker_lab, "moby-engine", "26.0.1", "docker")
    publish_restarter(docker_lab, "hub", "1", "hub")
    # The real packages may be newer than those of the image.
    sh(docker_lab, f"NEEDRESTART_SUSPEND=1 apt-get -qq install moby-engine hub {LIBRARY} containerd docker.io")
    sh(docker_lab, "needrestart -r l -b -l | sed -n 's/^NEEDRESTART-SVC: //p' | xargs -r systemctl restart --no-block")
    return docker_lab


@pytest.fixture
def program(node, tmp_path):
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(node.inventory)
        program.settings(disable_rules())
        yield program


@pytest.fixture
def gridtui(program):
    def run(*words, status=0):
        done = program.run(*words, timeout=400)
        assert done.status == status, done
        return done

    return run


def make_outdated(lab, *names):
    for name in names:
        sh(lab, f"sed -i '/^Package: {name}$/,/^$/s/^Version: .*/&~old/' /var/lib/dpkg/status")


def publish_restarter(lab, name, version, unit):
    script = f"""
    mkdir -p /opt/{name}/DEBIAN
    sed "s/containerd.service/{unit}.service/" /var/lib/dpkg/info/containerd.postinst >/opt/{name}/DEBIAN/postinst
    chmod 755 /opt/{name}/DEBIAN/postinst
    FILES=/opt/{name} repository deb lab-security {name} {version}
    apt-get -qq update"""
    sh(lab, script)


def read_starts(lab, *units):
    return sh(lab, f"systemctl show --value -p InvocationID {' '.join(units)}").split()


def start_container(lab, name, options=""):
    sh(lab, f"docker run -d --network=none --stop-timeout=0 --name {name} {options} busybox sleep 9999")


def read_version(lab, name):
    return sh(lab, f"dpkg-query -W -f '${{Version}}' {name}")


def upgrade(gridtui, *words):
    (result,) = gridtui("updates", "--apply", "--json", *words).json["nodes"]
    return result


def test_needrestart_restarts_what_the_plan_names_and_no_work(node, gridtui):
    make_outdated(node, LIBRARY, "containerd", "docker.io")
    start_container(node, "notebook")
    before = read_starts(node, *PROTECTED, "docker")

    result = upgrade(gridtui, "--yes")
    planned = result["interruptions"]
    happened = result["last_upgrade"]["interruptions"]
    assert read_starts(node, *PROTECTED, "docker") == before
    assert {"containerd.service", "web.service"} <= set(planned["services"])
    assert happened["services"] == planned["services"]
    assert {f"{unit}.service" for unit in (*PROTECTED, "docker")} <= set(planned["outdated"]) & set(
        happened["outdated"]
    )
    assert not planned["spared"] and not planned["containers"], "Debian's packages leave containers running"
    assert "notebook" in sh(node, "docker ps; docker rm -f notebook >/dev/null")
    assert "restarted containerd" in gridtui("updates").stdout


def test_the_plan_follows_the_mode_of_needrestart_and_knows_scripts(node, gridtui):
    sh(node, "mkdir -p /opt/scripts/opt; cp /opt/work.py /opt/scripts/opt/")
    sh(node, "FILES=/opt/scripts repository deb lab scripts 1; apt-get -qq update")
    sh(node, "NEEDRESTART_SUSPEND=1 apt-get -qq install scripts; sleep 3; systemctl restart web")
    sh(node, "FILES=/opt/scripts repository deb lab scripts 2; apt-get -qq update")
    assert "  restarts web\n" in gridtui("updates", "--apply", "--dry-run").stdout

    sh(node, """echo '$nrconf{restart} = "l";' >/etc/needrestart/conf.d/list.conf""")
    before = read_starts(node, "web")
    done = gridtui("updates", "--apply", "--yes")
    sh(node, "rm /etc/needrestart/conf.d/list.conf")
    assert "restart" not in done.stdout and read_starts(node, "web") == before


def test_a_package_that_would_end_work_waits(node, gridtui):
    start_container(node, "proxy", "--restart=unless-stopped")
    start_container(node, "notebook", "--restart=on-failure")
    start_container(node, "scratch", "--rm")
    start_container(node, "frozen", "--restart=always")
    sh(node, "docker pause frozen; repository deb lab plugin 1; apt-get -qq update")
    sh(node, "NEEDRESTART_SUSPEND=1 apt-get -qq install plugin; repository deb lab plugin 2 'Depends: hub (>= 2)'")
    publish_restarter(node, "moby-engine", "26.1.0", "docker")
    publish_restarter(node, "hub", "2", "hub")
    before = read_starts(node, "docker", "hub")

    printed = gridtui("updates", "--apply", "--yes").stdout
    lost = "the container notebook (it would not start again), the container scratch (--rm would delete it)"
    paused = "the container frozen (it is paused, and would come back running)"
    assert f"not upgraded: moby-engine, which would stop {paused}, {lost}\n" in printed
    assert "not upgraded (needs the new hub or moby-engine): plugin\n" in printed and "kept back" not in printed
    assert "not upgraded: hub, which would stop the programs of people in hub.service\n" in printed
    assert "`apt install hub moby-engine`" in printed
    assert read_starts(node, "docker", "hub") == before

    sh(node, "docker rm -f notebook scratch frozen")
    printed = gridtui("updates", "--apply", "--yes").stdout
    assert "  restarts the container proxy\n" in printed and "; restarted the container proxy" in printed
    assert (read_version(node, "moby-engine"), read_version(node, "hub")) == ("26.1.0", "1")


def test_a_container_that_does_not_come_back_fails_the_upgrade(node, program, gridtui):
    sh(node, "touch /opt/settings")
    start_container(node, "fragile", "--restart=always --mount type=bind,source=/opt/settings,target=/settings")
    sh(node, "rm /opt/settings")
    publish_restarter(node, "moby-engine", "26.1.1", "docker")
    done = gridtui("updates", "--apply", "--yes", status=1)
    again = gridtui("updates", "--apply", "--yes", status=1)
    sh(node, "docker rm -f fragile")
    assert "these containers have not come back: fragile" in done.stdout + done.stderr
    assert "these containers have not come back: fragile" in again.stdout + again.stderr
    assert "the last upgrade has failed" in program.run("check").stdout
    assert "finished the last upgrade" in gridtui("updates", "--apply", "--yes").stdout
    assert "upgrade" not in program.run("check").stdout


def test_an_upgrade_fails_until_docker_runs_again(node, gridtui):
    sh(node, "repository deb lab plain 1; apt-get -qq update; NEEDRESTART_SUSPEND=1 apt-get -qq install plain")
    sh(node, "echo 'systemctl stop docker.service' >/etc/plain.hook; chmod +x /etc/plain.hook")
    sh(node, "repository deb lab plain 2; apt-get -qq update")
    start_container(node, "patient", "--restart=always")
    gridtui("updates", "--apply", "--yes", status=1)
    again = gridtui("updates", "--apply", "--yes", status=1)
    sh(node, "rm /etc/plain.hook; systemctl start docker")
    last = gridtui("updates", "--apply", "--yes")
    sh(node, "docker rm -f patient")
    assert re.search(r"have not come back: .*patient", again.stdout + again.stderr), again
    assert "docker.service" in again.stdout + again.stderr, again
    assert "finished the last upgrade" in last.stdout


def test_a_unit_with_compose_down_spares_the_container_of_a_colleague(node, program, gridtui):
    script = r"""
    mkdir /srv/shop
    cd /srv/shop
    service='{image: busybox, network_mode: none, command: sleep 9999, stop_signal: KILL, restart: always}'
    echo "services: {db: $service, notebook: $service}" >compose.yaml
    printf '%s\n' [Unit] Requires=docker.service After=docker.service [Install] WantedBy=multi-user.target \
        [Service] Type=oneshot RemainAfterExit=yes WorkingDirectory=/srv/shop \
        'ExecStart=docker compose up -d db' 'ExecStop=docker compose down' >/etc/systemd/system/shop.service
    systemctl enable --now shop
    docker compose up -d notebook
    """
    sh(node, script)
    publish_restarter(node, "moby-engine", "26.1.2", "docker")
    upgrade_plan = gridtui("updates", "--apply", "--dry-run").stdout
    reboot_plan = program.run("reboot", "node1", "--dry-run").stdout
    sh(node, "systemctl disable --now shop; rm /etc/systemd/system/shop.service")
    gridtui("updates", "--apply", "--yes")
    assert "moby-engine, which would stop the container shop-notebook-1 (shop.service may delete it)\n" in upgrade_plan
    assert "may delete the container shop-notebook-1 (shop.service runs compose down)" in reboot_plan
    assert "shop-db-1" not in reboot_plan


def test_a_restart_that_was_not_foreseen_names_what_it_has_ended(node, gridtui):
    sh(node, "repository deb lab surprise 1; apt-get -qq update; NEEDRESTART_SUSPEND=1 apt-get -qq install surprise")
    publish_restarter(node, "surprise", "2", "docker")
    start_container(node, "training")
    done = gridtui("updates", "--apply", "--yes", status=1)
    sh(node, "docker rm -f training; NEEDRESTART_SUSPEND=1 apt-get -qq purge surprise")
    assert "these containers have not come back: training" in done.stdout + done.stderr


def test_what_starts_during_an_upgrade_waits_or_is_named(node, program, gridtui):
    sh(node, "repository deb lab aslow 1; apt-get -qq update; NEEDRESTART_SUSPEND=1 apt-get -qq install aslow")
    hook = "touch /run/installing; while [ -e /run/installing ]; do sleep 1; done"
    sh(node, f"echo '{hook}' >/etc/aslow.hook; chmod +x /etc/aslow.hook; repository deb lab aslow 2")
    publish_restarter(node, "moby-engine", "26.1.3", "docker")
    upgrading = program.start("updates", "--apply", "--yes")
    until(lambda: sh(node, "ls /run").count("installing"), timeout=120)

    start_container(node, "late", "--rm")
    job = program.start("run", "--image", "busybox", "--", "sh", "-c", "sleep 8; echo finished")
    until(lambda: "an upgrade restarts Docker" in gridtui("job", "list").stdout, timeout=60)
    sh(node, "sleep 2; rm /etc/aslow.hook /run/installing")
    done = upgrading.wait(200)
    finished = job.wait(120)
    gridtui("updates", "--apply", "--yes")
    assert done.status == 1 and "these containers have not come back: late;" in done.stdout + done.stderr, done
    assert finished.status == 0 and "finished" in finished.stdout, finished


def test_live_restore_saves_containers_in_a_patch_release_but_no_job(node, gridtui):
    def list_spared():
        spared = upgrade(gridtui, "--dry-run")["interruptions"]["spared"]
        return next((package["work"] for package in spared if package["name"] == "moby-engine"), [])

    sh(node, """echo '{"live-restore": true}' >/etc/docker/daemon.json; systemctl reload docker""")
    start_container(node, "scratch", "--rm")
    start_container(node, "gridtui-0abcdef0.1")
    publish_restarter(node, "moby-engine", "26.1.9", "docker")
    assert list_spared() == ["a job of gridtui"]
    sh(node, "mv /etc/docker/daemon.json /root")  # the next daemon would not have the setting
    assert "the container scratch (--rm would delete it)" in list_spared()
    sh(node, "mv /root/daemon.json /etc/docker")

    sh(node, "docker rm -f gridtui-0abcdef0.1; docker create --rm --name staged busybox true")
    assert list_spared() == ["the container staged (not yet started; --rm would delete it)"]
    sh(node, "docker rm staged")
    # A client fails when Docker restarts, and a container comes back without what `docker exec` has started in it.
    sh(node, "setsid docker run --network=none --name attached busybox sleep 9999 >/dev/null 2>&1 </dev/null &")
    start_container(node, "workbench", "--restart=always")
    sh(node, "docker exec -d workbench sleep 9999")
    start_container(node, "checked", "--restart=always --health-cmd='sleep 1' --health-interval=1ms")
    sh(node, "setsid docker logs -f checked >/dev/null 2>&1 </dev/null &")
    assert list_spared() == ["a command in the container workbench", "root's docker run"]

    sh(node, "docker rm -f attached workbench checked")
    happened = upgrade(gridtui, "--yes")["last_upgrade"]["interruptions"]
    assert "docker.service" in happened["services"] and not happened["containers"] + happened["stopped_containers"]

    publish_restarter(node, "moby-engine", "27.0.0", "docker")
    assert list_spared() == ["the container scratch (--rm would delete it)"]
    sh(node, "docker rm -f scratch")
    sh(node, """echo '{"live-restore": false}' >/etc/docker/daemon.json; systemctl reload docker""")


def test_a_job_survives_needrestart_without_the_playbook(node, program):
    list_units = "systemctl list-units --plain --no-legend --state=running 'gridtui-*.service' | cut -d ' ' -f 1"
    sh(node, "cp /usr/bin/sleep /usr/local/bin/nap")
    # Only the jobs of root can be services.
    program.env["GRIDTUI_INVENTORY"] = str(program.inventory(node.inventory_as("root")))
    waiting = program.start("job", "submit", "--wait", "--sandbox", "systemd", "--", "/usr/local/bin/nap", "999")
    until(lambda: sh(node, "pgrep -x nap || true"), timeout=120)
    assert sh(node, list_units)

    # The service's own process is a shell.
    sh(node, "for path in /usr/local/bin/nap /usr/bin/dash; do cp -p $path $path.new; mv $path.new $path; done")
    listing = sh(node, "needrestart -r l -l 2>&1")
    to_restart, _, refused = listing.partition("refused by systemd")
    assert "gridtui-" in refused and "gridtui-" not in to_restart, listing

    program.run("job", "cancel", "--all")
    waiting.wait()
    until(lambda: not sh(node, "pgrep -x nap || true"), timeout=60)


def test_the_nightly_upgrade_ends_no_work_and_restarts_no_container(node, gridtui):
    play(node, "updates")
    sh(node, "docker rm -f proxy || true; apt-get -qq update")
    publish_restarter(node, "moby-engine", "28.0.0", "docker")
    publish_restarter(node, "hub", "3", "hub")
    # It starts after the download of the package lists.
    start_container(node, "proxy", "--restart=always")
    make_outdated(node, LIBRARY)
    before = read_starts(node, *PROTECTED, "docker")
    web_before = read_starts(node, "web")

    sh(node, "rm -f /var/lib/apt/periodic/*; systemctl start apt-daily-upgrade.service")
    assert not read_version(node, LIBRARY).endswith("~old")
    assert read_starts(node, *PROTECTED, "docker") == before and read_starts(node, "web") != web_before
    assert "automatic updates hold hub, moby-engine for running work" in gridtui("updates").stdout


def test_the_nightly_upgrade_fails_if_a_restart_that_was_not_foreseen_ends_a_container(node, program):
    play(node, "updates")
    sh(node, "repository deb lab sudden 1; apt-get -qq update; NEEDRESTART_SUSPEND=1 apt-get -qq install sudden")
    publish_restarter(node, "sudden", "2", "docker")
    start_container(node, "returning", "--restart=always")
    start_container(node, "training")

    sh(node, "rm -f /var/lib/apt/periodic/*; ! systemctl start apt-daily-upgrade.service")
    assert read_version(node, "sudden") == "2"
    assert "have not come back: training\n" in sh(node, "journalctl -o cat -p err -u apt-daily-upgrade")
    done = program.run("check")
    assert done.status and "apt-daily-upgrade" in done.stdout

    play(node, "updates", gridtui_undo=True, gridtui_remove_packages=False)
    assert sh(node, "find /etc/apt /etc/needrestart /etc/systemd/system/apt* -name '*gridtui*' || true") == ""
