"""A colleague without sudo checks a node on which only the team's watcher can see root's containers."""

import json

import pytest

from tests.waiting import until

from . import chores, controller
from .team import Laptop, WatcherMachine, add_login

pytestmark = [controller.SAME_PYTHON, pytest.mark.timeout(600)]
IMAGES = {12: chores.IMAGE}


def test_a_check_counts_roots_crashed_containers_and_sees_each_change_at_once(lab, tmp_path):
    with Laptop(lab, tmp_path, "ada") as ada, Laptop(lab, tmp_path, "bo") as bo:
        add_login(lab, "ada", ada.public_key, sudo=True)
        add_login(lab, "bo", bo.public_key)
        chores.start_container(lab, "node2", "cache")
        chores.sh(lab, "node2", f"{chores.PODMAN} --name worker lab /bin/sh -c 'exit 3'")

        hosts = {node.name: {"ansible_host": node.address} for node in lab.nodes}
        inventory = json.dumps({"all": {"hosts": hosts, "vars": {"gridtui_watcher": "node1"}}})
        (tmp_path / "inventory.yaml").write_text(inventory)
        watcher = WatcherMachine(lab, ada)
        watcher.root("groupadd team; gpasswd --members ada,bo team")
        watcher.write("inventory.yaml", inventory)
        watcher.shell("gridtui watch --share team >log 2>&1 </dev/null &")
        until(lambda: "container worker crashed" in watcher.shell("cat log").stdout, timeout=90)

        done = bo.run("check")
        assert done.status == 1
        assert "container worker crashed with exit status 3 (seen by the watcher)" in done.stdout
        assert bo.run("check", "--warn", "containers.failed=off").status == 0

        chores.sh(lab, "node2", "podman rm worker")
        done = bo.run("check")  # by itself, the watcher reads the containers only once a minute
        assert (done.status, done.stderr) == (0, "")

        chores.sh(lab, "node2", f"{chores.PODMAN} --name late lab /bin/sh -c 'exit 4'; podman wait late")
        assert "container late crashed with exit status 4 (seen by the watcher)" in bo.run("check").stdout
        assert bo.run("alerts").status == 1
