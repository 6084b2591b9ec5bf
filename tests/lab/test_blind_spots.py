"""With a sudo that asks for a password, faults hide in blind spots. The printed fixes bring them out."""

import re
import shlex
import subprocess

import pytest
import yaml

from ..program import Program
from ..thresholds import disable_rules
from ..waiting import until
from . import hardened, image
from .docker import docker
from .test_alerts import IMAGES as ALERT_IMAGES
from .test_alerts import PODMAN, SMARTCTL, use_inventory
from .test_setups import PASSWORD, WITH_PASSWORD

DEBIAN = (12, 13)
SUDO_RS = "ln -s /usr/bin/sudo-rs /usr/local/bin/sudo; ln -s /usr/bin/visudo-rs /usr/local/sbin/visudo"
IMAGES = ALERT_IMAGES | {13: image.Recipe("sudo-rs", image.NODE_13, ("crun", "podman", "sudo-rs"), SUDO_RS)}
SCRIPT = "/usr/libexec/gridtui-visibility"
FAILING_DISK = f"""{WITH_PASSWORD}; chmod 750 /etc/sudoers.d
printf %s {shlex.quote(SMARTCTL)} >/usr/sbin/smartctl; chmod 755 /usr/sbin/smartctl
echo '{{"smart_status": {{"passed": false}}}}' >/run/disk.json; chmod 600 /run/disk.json"""
CONTAINERS = f"""mkdir -p /var/lib/containers; mount -t tmpfs none /var/lib/containers
printf '[storage]\\ndriver="vfs"\\nrunroot="/run/containers"\\ngraphroot="/var/lib/containers/storage"' \
>/etc/containers/storage.conf
{hardened.IMAGE}
run="{PODMAN} --ulimit nofile=1024:1024 --ulimit nproc=1024:1024 -e KEY=hunter2"
$run --name web lab /bin/sh -c 'exit 3'
$run --name db --health-cmd 'echo \\"$KEY\\"' --health-interval disable lab /bin/busybox sleep 999
podman healthcheck run db; podman inspect --format '{{{{json .State}}}}' db | grep hunter2"""

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
def program(tmp_path):
    with Program(tmp_path) as program:
        settings = "[intervals]\nfast = 1\nslow = 3\n[posture]\ncheck = false\n" + disable_rules(keep="disk")
        program.settings(settings + '"disk:/" = "off"\n')
        yield program


@pytest.fixture
def full_private_mount(lab, tmp_path):
    """Nodes have no disks, so the test mounts an image for them."""
    file = tmp_path / "disk"
    pid = docker("inspect", "-f", "{{.State.Pid}}", lab.node("node1").container).stdout.strip()
    subprocess.run(["mkfs.ext4", "-q", file, "4M"], check=True)
    device = subprocess.check_output(["losetup", "--find", "--show", file], text=True).strip()
    script = f"""mknod /dev/data b 7 {device.removeprefix("/dev/loop")}; chmod 750 /home/grid; cd /home/grid
    mkdir 'my data'; mount /dev/data 'my data'; ! cat /dev/zero >'my data/ballast'"""
    try:
        subprocess.run(["nsenter", "-t", pid, "-m", "-p", "sh", "-ec", script], check=True)
    finally:
        subprocess.run(["losetup", "--detach", device], check=True)  # takes effect when the node ends


def check(program, *words):
    (node,) = program.run("check", "--json", *words).json["nodes"]
    return node["blind_spots"], {reason["object"]: reason["state"] for reason in node["reasons"]}


def count_sudo_lines(lab, node):
    return lab.run(node, ["sh", "-c", "journalctl --sync; journalctl -q _COMM=sudo | wc -l"]).stdout


@pytest.mark.usefixtures("full_private_mount")
def test_the_playbook_shows_the_hidden_faults(lab, program):
    def run_fix(*words):
        (file := program.folder / "password").write_text(PASSWORD)
        with file.open() as password:
            done = program.run(*shlex.split(fix)[1:], "--become-password-fd=0", *words, stdin=password)
        assert done.status == 0, done

    def as_user(user, command):
        return lab.run("node1", ["sh", "-c", command], user=user, check=False)

    use_inventory(lab, program, node1={})
    assert as_user("root", f"{FAILING_DISK}\n{CONTAINERS}").returncode == 0
    first = program.run("check")
    assert (first.status, first.stderr) == (0, "") and first.stdout.startswith("OK: 1 node up, 3 blind spots")
    assert program.run("check", "--changed").out == b""
    spots, _ = check(program)
    (fix,) = {spot["fix"] for spot in spots}
    assert program.run("doctor").stdout.count(f"fix: {fix}\n") == 3
    run_fix("--dry-run")
    watch = program.start("watch")
    until(lambda: b"monitoring" in watch.so_far(), timeout=120)
    assert check(program) == (spots, {})

    run_fix()
    logged = count_sudo_lines(lab, "node1")
    faults = {"/dev/sda": "CRITICAL", "/home/grid/my data": "CRITICAL", "web": "WARNING"}
    assert check(program, "--direct") == ([], faults)
    until(lambda: check(program) == ([], faults), lambda: check(program), timeout=60)
    assert count_sudo_lines(lab, "node1") == logged or as_user("lab", "command -v sudo-rs").stdout
    report = as_user("lab", f"echo podman | sudo -n {SCRIPT}")
    assert "db 0 " in report.stdout and "hunter2" not in report.stdout and not report.stderr
    assert as_user("lab", f"echo id | sudo -n {SCRIPT}").returncode == 2
    assert as_user("lab", f"sudo -n {SCRIPT} disks").returncode == 1
    assert as_user("grid", f"sudo -n {SCRIPT}").returncode == 1

    run_fix("--undo")
    until(lambda: check(program) == (spots, faults), lambda: check(program), timeout=60)


def test_a_full_tmpfs_in_a_private_folder(lab, program):
    script = f"""{WITH_PASSWORD}
    cd /root; mkdir memory; mount -t tmpfs -o size=1m tmpfs memory; ! cat /dev/zero >memory/ballast"""
    lab.run("node2", ["sh", "-ec", script])
    try:
        use_inventory(lab, program, node2={})
        spots, _ = check(program)
        assert "/root/memory is not watched" in str(spots)
        lab.run("node2", ["sh", "-c", "echo 'lab ALL=NOPASSWD: /usr/bin/stat' >/etc/sudoers.d/zz-stat"])
        assert check(program)[1] == {"/root/memory": "CRITICAL"}
    finally:
        lab.run("node2", ["sh", "-c", "umount /root/memory; rm -f /etc/sudoers.d/zz-stat"])


def test_a_sudoers_line_counts_at_once_and_a_lost_disk_can_be_ignored(lab, program):
    use_inventory(lab, program, node2={"gridtui_thresholds": {"containers.failed": False}})
    lab.run("node2", ["sh", "-ec", FAILING_DISK])
    assert len(check(program)[0]) == 1
    logged = count_sudo_lines(lab, "node2")
    assert len(check(program)[0]) == 1
    assert count_sudo_lines(lab, "node2") == logged
    lab.run("node2", ["sh", "-c", "echo 'lab ALL=(root) NOPASSWD: /usr/sbin/smartctl' >/etc/sudoers.d/smart"])
    assert check(program) == ([], {"/dev/sda": "CRITICAL"})

    lab.run("node2", ["sh", "-c", "rm /run/disk.json; touch /etc/sudoers"])
    (spot,), faults = check(program)
    assert faults == {"/dev/sda": "CRITICAL"}
    thresholds = yaml.safe_load(re.search("`(.*)`", spot["fix"])[1]) | {"containers.failed": False}
    use_inventory(lab, program, node2={"gridtui_thresholds": thresholds})
    assert check(program) == ([], {})
