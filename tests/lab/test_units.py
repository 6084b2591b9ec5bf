"""The units of `watch` and `cron --systemd` under a real systemd.

node1 is the controller, and monitors itself and node2.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from shlex import quote
from typing import Any

import pytest

from tests.waiting import until

from ..thresholds import CALM, disable_rules
from .controller import INSTALLATION, RECEIVER, SAME_PYTHON, copy
from .lab import Lab
from .test_job_unit import NODE, USE_OUR_PYTHON

pytestmark = [SAME_PYTHON, pytest.mark.timeout(120)]

ODD = '5%h $HOME ${X} "a"\\b'
SUDO_RULE = "/etc/sudoers.d/controller"


@dataclass
class Account:
    """A user of the controller, whose files have awkward names."""

    lab: Lab
    name: str

    def shell(self, text: str, *, check: bool = True) -> str:
        setup = f"cd; mkdir -p {quote(ODD)}; cd {quote(ODD)}; export XDG_STATE_HOME=$PWD XDG_CONFIG_HOME=$PWD; "
        setup += USE_OUR_PYTHON + 'gridtui() { python3 -m gridtui --host-keys accept-new "$@"; }; '
        done = self.lab.run(NODE, ["runuser", "-u", self.name, "--", "sh", "-c", setup + text], check=False)
        assert not (check and done.returncode), done
        return done.stdout

    def save_settings(self, text: str) -> None:
        self.shell(f"mkdir -p gridtui; printf %s {quote(text)} > gridtui/config.toml")

    def root(self, text: str) -> str:
        return self.lab.run(NODE, ["sh", "-c", text], check=False).stdout.strip()

    def unit(self, purpose: str, kind: str = "service") -> str:
        return f"gridtui-{purpose}{'' if self.name == 'root' else f'-{self.name}'}.{kind}"

    def doctor(self) -> list[Any]:
        findings = json.loads(self.shell("gridtui doctor --json", check=False))["findings"]
        return [finding for finding in findings if finding["name"] == "systemd"]

    def leftovers(self) -> str:
        return self.root("find /etc/systemd /var/lib/systemd -name 'gridtui*'; systemctl -a | grep gridtui")


@pytest.fixture(scope="module")
def controller(lab: Lab) -> Lab:
    copy(lab.node(NODE).container, *INSTALLATION)
    return lab


@pytest.fixture(params=["root", "grid"])
def account(controller: Lab, request: pytest.FixtureRequest) -> Account:
    account = Account(controller, request.param)
    account.root(f"echo 'grid ALL=(ALL) NOPASSWD: ALL' > {SUDO_RULE}")
    key = account.shell(
        "rm -rf ./* ~/.ssh/id_* ~/.ssh/known_hosts; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519; "
        "cat ~/.ssh/id_*.pub"
    )
    controller.run("node2", ["sh", "-c", f"echo {quote(key)} >> /home/grid/.ssh/authorized_keys"])
    remote = {"ansible_host": controller.node("node2").address, "ansible_user": "grid"}
    inventory = {"all": {"hosts": {"here": {"ansible_connection": "local"}, "node2": remote}}}
    account.shell(f"echo {quote(json.dumps(inventory))} > inventory.yaml")
    account.shell("umask 077; mkdir gridtui; echo json://localhost:8099 > gridtui/notify.conf")
    return account


def test_the_timer_checks_nodes(account: Account) -> None:
    service = account.unit("check")
    timer = account.unit("check", "timer")
    account.save_settings(disable_rules() + 'uptime = {warn = "1"}')
    account.shell("gridtui cron --systemd --install")
    [found] = account.doctor()
    assert found["ok"] and "exposure 2." in found["text"], found
    account.root(f"systemctl start {service}")
    assert account.root(f"systemctl show -p Result --value {service}") == "success"
    log = account.root(f"journalctl -o cat -u {service}")
    assert "WARNING: 2 of 2 nodes" in log
    assert account.shell("cat ~/.ssh/known_hosts")

    account.root(f"systemctl disable --now {timer}")
    [found] = account.doctor()
    assert found["text"] == f"{timer} is disabled and inactive"
    account.shell(found["fix"])

    account.root(
        f"cd /etc/systemd/system; mkdir {service}.d; printf '[Service]\\nSystemCallFilter=\\n' > {service}.d/a.conf"
    )
    account.root("systemctl daemon-reload")
    [found] = account.doctor()
    assert "should be below 3" in found["text"]
    account.shell(found["fix"])
    assert account.doctor()[0]["ok"]

    account.shell("rm inventory.yaml")
    account.root(f"systemctl start {service}")
    assert account.doctor()[0]["text"].endswith(f"/{ODD}/inventory.yaml does not exist")
    account.shell("gridtui cron --systemd --remove")
    assert (account.leftovers(), account.doctor()) == ("", [])


@pytest.mark.parametrize("account", ["root"], indirect=True)
def test_the_sandbox_hides_no_local_disk(account: Account) -> None:
    account.save_settings(disable_rules(keep="disk") + "disk = {warn = 0.001}")
    account.shell("gridtui cron --systemd --install; systemctl start gridtui-check; gridtui cron --systemd --remove")
    log = account.root("journalctl -o cat -u gridtui-check")
    assert re.search(r"here(,node2)? +/ is", log), log  # one line, unless the disk filled between the two samples


def test_the_monitor_answers_reloads_and_restarts(account: Account) -> None:
    service = account.unit("watch")

    def main_pid() -> str:
        return account.root(f"systemctl show -p MainPID --value {service}")

    def check() -> dict[str, Any]:
        return {node["name"]: node for node in json.loads(account.shell("gridtui check --json", check=False))["nodes"]}

    account.shell("echo '[defaults]' > ansible.cfg; gridtui watch --install")
    assert account.doctor()[0]["ok"], account.doctor()
    until(lambda: bool(account.shell("cat ~/.ssh/known_hosts")), "the monitor does not pin the host key", timeout=60)
    until(
        lambda: "grid" in account.lab.run("node2", ["ps", "-C", "sshd", "-o", "user"], check=False).stdout,
        "no login",
        timeout=60,
    )
    account.shell("mv ~/.ssh/id_ed25519 key")  # only the monitor's open connection can reach the node now
    until(
        lambda: [node["layer"] for node in check().values()] == [None, None], "the monitor does not answer", timeout=60
    )
    account.shell("mv key ~/.ssh/id_ed25519")

    first = main_pid()
    starts = account.root(f"journalctl -u {service}").count("monitoring 2 nodes")
    account.root(f"systemctl reload {service}")
    until(
        lambda: account.root(f"journalctl -u {service}").count("monitoring 2 nodes") > starts, "no reload", timeout=60
    )
    assert main_pid() == first
    account.root(f"kill -9 {first}")
    until(lambda: main_pid() not in ("0", first), "systemd does not start it again", timeout=60)
    until(lambda: account.root(f"systemctl is-active {service}") == "active", "it does not become ready", timeout=60)
    account.shell("gridtui watch --remove")
    assert account.leftovers() == ""
    assert account.shell("find . -type s") == ""


@pytest.mark.parametrize("account", ["grid"], indirect=True)
def test_the_monitor_notifies_from_its_sandbox(account: Account) -> None:
    def list_titles() -> list[str]:
        return [json.loads(line)["title"] for line in account.root("cat /tmp/messages").splitlines()]

    lab = account.lab
    lab.run(NODE, ["systemd-run", "-q", "--collect", "-u", "receiver", "python3", "-c", RECEIVER])
    try:
        account.save_settings(disable_rules(CALM))
        account.shell("gridtui watch --install")
        until(lambda: account.shell("gridtui check", check=False).startswith("OK"), "no connection", timeout=60)
        lab.stop("node2")
        until(lambda: bool(list_titles()), "no alert", timeout=60)
        lab.start("node2")
        until(lambda: "RESOLVED node2" in account.root("cat /tmp/messages"), "no recovery", timeout=60)
        assert list_titles()[0].startswith("CRITICAL node2 (down)")
    finally:
        account.shell("gridtui watch --remove")
        account.root("systemctl stop receiver; rm -f /tmp/messages")


def test_refusals_change_nothing(controller: Lab) -> None:
    root = Account(controller, "root")
    grid = Account(controller, "grid")
    root.root(f"rm -f {SUDO_RULE}")
    assert "a system unit needs root" in grid.shell("! gridtui cron --systemd --install 2>&1")
    assert "temporary directories" in root.shell("! XDG_STATE_HOME=/tmp/state gridtui cron --systemd --install 2>&1")
    for folder in ("/etc/systemd/system", "/run/systemd/system"):
        path = f"{folder}/gridtui-check.timer"
        root.root(f"echo '[Unit]' > {path}")
        assert "gridtui did not write it" in root.shell("! gridtui cron --systemd --install 2>&1")
        root.shell("gridtui cron --systemd --remove", check=False)
        assert root.root(f"cat {path}; rm {path}; systemctl daemon-reload") == "[Unit]"
    assert root.leftovers() == ""
