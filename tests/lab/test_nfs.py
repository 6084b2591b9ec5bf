"""Homes on real NFS, with root_squash and a quota.

They are used for jobs, for people, and for the controller's state. Then the server stops.
"""

import json
import os
import sys
import time
from shlex import quote

import pytest

from ..thresholds import disable_rules
from ..waiting import until
from . import controller, kernel, nfs
from .nfs import CLIENTS, SERVER, sh

IMAGES = {12: nfs.IMAGE}
pytestmark = [pytest.mark.repeat, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def site(kernel_lab):
    nfs.share_homes(kernel_lab)
    return kernel_lab


@pytest.fixture
def program(site, tmp_path):
    with kernel.open_program(site, tmp_path) as program:
        program.settings(kernel.SLOW + disable_rules())
        hosts = (tmp_path / "inventory.yaml").read_text().splitlines(True)
        program.inventory(
            "".join(line for line in hosts if SERVER not in line and site.node(SERVER).address not in line)
        )
        (tmp_path / "project").mkdir()
        yield program


def run(program, *words, status=0):
    done = program.start(*words, cwd=program.folder / "project").wait(600)
    assert done.status == status, done
    return done


def count_stuck(site):
    return [int(sh(site, node, "ps -u lab -o stat= | grep -c ^D || true")) for node in CLIENTS]


def test_workspaces_backlogs_and_clean(site, program):
    run(program, "run", "-w", "node1", "--", "echo 1 >result")
    run(program, "run", "-w", "node2", "--", "echo 2 >>result")
    assert (program.folder / "project/result").read_text() == "1\n2\n"
    run(
        program,
        "job",
        "submit",
        "--array",
        "1-8",
        "--sandbox",
        "plain",
        "--",
        "touch ~/ran.$GRIDTUI_INDEX.$$.$GRIDTUI_NODE",
    )
    run(program, "job", "handover")
    until(lambda: len(sh(site, SERVER, "ls /export/lab").split()) >= 8, timeout=400)
    assert [job["attempt"] for job in run(program, "job", "wait", "3", "--json").json["jobs"]] == [1] * 8
    assert sorted(name.split(".")[1] for name in sh(site, SERVER, "ls /export/lab").split()) == list("12345678")
    run(program, "clean", "--force")
    assert not sh(site, SERVER, "find /export/lab -type f -path '*gridtui*'")


def test_an_exceeded_quota_is_named(site, program):
    (program.folder / "project/data").write_bytes(os.urandom(3 << 20))
    sh(site, SERVER, "setquota -u lab 2000 2000 0 0 /export")
    try:
        assert "disk quota exceeded" in run(program, "push", "-w", "node1", "data", "data", status=1).stderr
        running = program.start("run", "-w", "node1", "--", "wc -c data", cwd=program.folder / "project")
        until(lambda: "Disk quota exceeded" in program.run("job", "show", "1").stdout, timeout=300)
    finally:
        sh(site, SERVER, "setquota -u lab 0 0 0 0 /export")
    assert running.wait(600).stdout == f"{3 << 20} data\n"


def test_people(site, program):
    def list_people(**person):
        with (program.folder / "inventory.yaml").open("a") as file:
            file.write(f"    gridtui_users: {json.dumps([{'name': 'ann', 'uid': 2000, **person}])}\n")

    def log_in(node):
        return site.run(node, ["true"], user="ann", check=False).returncode == 0

    inventory = (program.folder / "inventory.yaml").read_text()
    key = site.key.with_suffix(".pub").read_text().strip()
    list_people(keys=[key])
    refused = run(program, "playbook", "run", "users", status=1)
    assert "create /home/ann on the file server" in refused.stdout + refused.stderr
    sh(site, SERVER, "install -d -o 2000 -g 2000 -m 700 /export/ann")
    run(program, "playbook", "run", "users")
    assert all(map(log_in, CLIENTS))
    for node in run(program, "users", "--json").json["nodes"]:
        assert [len(account["keys"]) for account in node["accounts"] if account["name"] == "ann"] == [1]
    program.inventory(inventory)
    list_people(keys=[key], state="locked")
    # Ann has the controller's own key. So it leaves her account, but the run fails because it stays in the others.
    locked = run(program, "playbook", "run", "users", status=1)
    assert "a key is not revoked" in locked.stdout + locked.stderr
    assert not any(map(log_in, CLIENTS))
    assert key not in sh(site, SERVER, "cat /export/ann/.ssh/authorized_keys || true")


def test_a_new_job_user_gets_a_local_home(site, program):
    (program.folder / "profile.yml").write_text("profiles: {default: {playbooks: [base]}}\n")
    with (program.folder / "inventory.yaml").open("a") as file:
        file.write("    gridtui_grid_user: worker\n    gridtui_job_user: worker\n")
    run(program, "provision", "-w", "node1", "--key", site.key, "--yes", "--profile", program.folder / "profile.yml")
    assert run(program, "run", "-w", "node1", "--", "echo ~").stdout == "/var/lib/worker\n"


@pytest.fixture
def server_returns(site):
    yield
    sh(site, SERVER, "systemctl start nfs-server")
    until(lambda: count_stuck(site) == [0, 0], timeout=300)


def test_check_names_the_stopped_server_and_leaves_it_alone(site, program, server_returns):
    run(program, "check")
    sh(site, SERVER, "systemctl stop nfs-server")
    for node in CLIENTS:
        sh(site, node, "echo 3 >/proc/sys/vm/drop_caches")
    for _ in range(4):
        assert (
            f"{site.node(SERVER).address}:/export, and that NFS server does not answer"
            in run(program, "check", status=2).stdout
        )
    assert max(count_stuck(site)) <= 1
    sh(site, SERVER, "systemctl start nfs-server")
    until(lambda: program.run("check").status == 0, timeout=200)


def test_a_monitor_starts_no_more_sessions(site, program, server_returns):
    program.settings(kernel.SLOW + "[intervals]\nslow = 5\n" + disable_rules())
    (program.folder / "checks.yaml").write_text(
        "lab: {vars: {gridtui_checks: {often: {command: echo fine, interval: 5}}}}"
    )
    monitor = program.start("-i", program.folder / "inventory.yaml", "-i", program.folder / "checks.yaml", "watch")
    until(lambda: (program.state / "gridtui/homes.json").exists(), timeout=200)
    time.sleep(15)
    sh(site, SERVER, "systemctl stop nfs-server")
    until(lambda: monitor.so_far().count(b"/home hangs: no reply") >= 2, timeout=200)
    before = count_stuck(site)
    time.sleep(90)
    assert all(now <= earlier <= 4 for now, earlier in zip(count_stuck(site), before, strict=True))
    sh(site, SERVER, "systemctl start nfs-server")
    until(lambda: monitor.so_far().count(b": OK") >= 2, timeout=300)


@controller.SAME_PYTHON
def test_the_controller_keeps_its_state_there(site, program, server_returns):
    def gridtui(words, status=0):
        variables = "XDG_STATE_HOME=/home/grid/state XDG_CONFIG_HOME=/home/grid/config"
        command = f"{variables} {quote(sys.prefix)}/bin/gridtui -i /srv/inventory.yaml {words}"
        done = site.run(
            "node1", ["runuser", "-u", "grid", "--", "sh", "-c", f"cd /srv/work; {command}"], check=False, timeout=900
        )
        assert done.returncode == status, done
        return done.stdout + done.stderr

    nfs.install_gridtui(site, "node1")
    inventory = (program.folder / "inventory.yaml").read_text().replace(str(site.folder), "/srv")
    files = {
        "inventory.yaml": inventory,
        site.key.name: site.key.read_text(),
        "known_hosts": site.known_hosts.read_text(),
    }
    for name, text in (files | {"config.toml": kernel.SLOW + disable_rules()}).items():
        sh(site, "node1", f"umask 077; printf %s {quote(text)} >/srv/{name}")
    sh(
        site,
        "node1",
        "mkdir /srv/work; chown -R grid /srv; "
        "runuser -u grid -- install -D /srv/config.toml /home/grid/config/gridtui/config.toml",
    )
    assert "1 node up" in gridtui("check -w node2 --max-runtime 4m")
    gridtui("run -w node2 -- 'echo 1 >result'")
    assert "4 succeeded" in gridtui("job submit --wait -w node2 --array 1-4 -- true")
    assert sh(site, "node1", "cat /srv/work/result") == "1\n"
    sh(site, SERVER, "systemctl stop nfs-server")
    assert "/home/grid/state/gridtui hangs" in gridtui("check", status=3)
    assert not sh(site, "node1", "pgrep -u grid || true")
    sh(site, SERVER, "systemctl start nfs-server")
    assert gridtui("job list").count("succeeded") >= 2
