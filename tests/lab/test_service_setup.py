"""`cron --install` and `watch --install` for a user whose key is in an agent.

The tests cover the trial, the dedicated key and the kinds of unit.
"""

import json

import pytest

from tests.waiting import until

from . import controller
from .controller import URL
from .image import ADMIN_PASSWORD

pytestmark = [controller.SAME_PYTHON, pytest.mark.timeout(200)]
IMAGES = controller.IMAGES
KEY = ".local/state/gridtui/service-key"


@pytest.fixture(scope="module")
def laptop(lab):
    laptop = controller.Controller(lab)
    laptop.root("systemctl stop cron; loginctl enable-linger grid")  # the tutorial's test waits for cron
    for name in ("node2", "node3"):
        laptop.shell(f"ssh-keyscan -t ed25519 {lab.node(name).address} >> .ssh/known_hosts")
        for user in ("lab", "grid"):
            laptop.authorize(name, user)
    return laptop


def name_nodes(laptop, *names, **variables):
    hosts = {name: {"ansible_host": laptop.lab.node(name).address} for name in names}
    variables |= {"ansible_user": "lab", "gridtui_job_user": "grid"}
    laptop.write("inventory.yaml", json.dumps({"all": {"hosts": hosts, "vars": variables}}))


def read_keys(laptop):
    return "".join(laptop.root("cat /home/*/.ssh/authorized_keys", name) for name in ("node2", "node3"))


def count_failed_logins(laptop, name):
    """Not by unit: journald cannot find that of a process that has already ended."""
    return laptop.root("journalctl", name).count("authenticating user")


def test_the_key_needs_consent_follows_the_inventory_and_leaves_nothing(laptop):
    name_nodes(laptop, "node2")
    before = read_keys(laptop)
    printed = laptop.shell("gridtui cron --install")
    assert "cron cannot log in to node2" in printed and "reach nobody" in printed and "no cron daemon" in printed
    assert "cron cannot log in to node2" in laptop.shell("gridtui doctor", status=1)
    assert "Risk:" in laptop.type("gridtui cron --install", consent="n", status=1)
    assert read_keys(laptop) == before
    laptop.shell("mv .ssh/known_hosts known_hosts")
    assert "fix: accept the host keys" in laptop.type("gridtui cron --install", status=1)
    laptop.shell("mv known_hosts .ssh/")
    assert "cron can log in to node2" in laptop.type("gridtui cron --install")
    assert count_failed_logins(laptop, "node2") == 0, "fail2ban counts these"
    laptop.shell("gridtui doctor")

    name_nodes(laptop, "node2", "node3")
    laptop.root("systemctl stop ssh", "node3")
    assert "unreachable: node3" in laptop.shell("gridtui cron --install")
    laptop.root("systemctl start ssh", "node3")
    assert "added the key to node3" in laptop.shell("gridtui cron --install")
    assert count_failed_logins(laptop, "node3") == 1
    assert read_keys(laptop).count("\nrestrict ssh-ed25519 ") == 2

    laptop.shell("mv inventory.yaml .config/gridtui/; gridtui doctor; mv .config/gridtui/inventory.yaml .")

    laptop.root("systemctl stop ssh", "node3")
    assert "still on node3" in laptop.shell("rm inventory.yaml; gridtui cron --remove", status=1)
    laptop.root("systemctl start ssh", "node3")
    laptop.shell(f"SSH_AUTH_SOCK= gridtui cron --remove; test ! -e {KEY}")
    assert read_keys(laptop) == before


def test_a_user_unit_shares_the_key_with_cron_and_answers_checks(laptop):
    name_nodes(laptop, "node2")
    laptop.type(f"gridtui cron --install --notify {URL}")
    printed = laptop.shell("gridtui watch --install; gridtui doctor")
    assert "gridtui-watch.service can log in to node2" in printed and "a user unit has no sandbox" in printed
    until(lambda: laptop.shell("gridtui check -v || :").startswith("OK"), "the monitor does not answer", timeout=60)
    assert laptop.shell("SSH_AUTH_SOCK= GRIDTUI_SERVICE=cron gridtui check -v").startswith("OK")
    attach = "import asyncio, gridtui; fleet = gridtui.Fleet.open(); asyncio.run(fleet.start()); print(fleet.attached)"
    assert "True" in laptop.shell(f"python -c '{attach}'")  # as the dashboard does
    assert "key stays, for gridtui-watch.service" in laptop.shell("gridtui cron --remove")
    laptop.shell("mv inventory.yaml gone; systemctl --user restart gridtui-watch", status=1)
    assert "CRITICAL gridtui watch on node1: cannot start" in laptop.read_messages()
    laptop.shell("mv gone inventory.yaml; systemctl --user restart gridtui-watch")
    until(lambda: "RESOLVED gridtui watch" in laptop.read_messages(), "no recovery", timeout=60)
    laptop.shell("gridtui watch --remove")
    assert "gridtui-service" not in read_keys(laptop)


def test_one_system_unit_runs_jobs_and_exports_through_a_jump_host(laptop):
    laptop.root(f"usermod -aG sudo grid; echo grid:{ADMIN_PASSWORD} | chpasswd")
    name_nodes(laptop, "node2")
    assert "gridtui-check-grid.service can log in" in laptop.type(
        f"gridtui cron --systemd --install --every 1d --notify {URL}"
    )
    name_nodes(laptop, "node3", ansible_ssh_common_args=f"-J lab@{laptop.lab.node('node2').address}")
    printed = laptop.type(f"gridtui watch --install --jobs --export --notify {URL}; gridtui doctor")
    assert "started gridtui-watch-grid.service" in printed and "grid@node3" in printed
    assert "keeps --jobs --export" in laptop.type("gridtui watch --install")
    laptop.shell(
        "mkdir /tmp/project; cd /tmp/project; echo 42 > in; gridtui -i ~/inventory.yaml run --detach -- cp in out"
    )
    until(lambda: laptop.shell("cat /tmp/project/out || :") == "42\n", "no result", timeout=120)
    assert 'gridtui_up{node="node3"} 1' in laptop.shell("busybox wget -qO- http://127.0.0.1:9722/metrics")
    laptop.write("inventory.yaml", "all: {hosts: {here: {ansible_connection: local}}}")
    assert "no longer has --export" in laptop.type("gridtui watch --install --jobs")
    laptop.shell("gridtui job submit --output out --into results -- 'unshare -rpf --mount-proc echo 43 > out'")
    until(
        lambda: laptop.shell("grep -rhs 43 results || :") == "43\n", "a local job cannot build a sandbox", timeout=120
    )
    assert "secret-topic" not in laptop.root("journalctl; cat /etc/systemd/system/gridtui*")
    laptop.type("gridtui watch --remove; gridtui cron --systemd --remove")
    assert "gridtui-service" not in read_keys(laptop)
