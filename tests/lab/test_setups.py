"""Nodes that differ from a plain Debian: other sudo setups, another language, an unusable home, another firewall."""

import json
import subprocess

import pytest

from ..program import Program
from . import image

DEBIAN = (13,)
GERMAN = "echo de_DE.UTF-8 UTF-8 >/etc/locale.gen && locale-gen && echo LANG=de_DE.UTF-8 >/etc/default/locale"
IMAGES = {13: image.Recipe("setups", image.NODE_13, ("locales", "sudo-rs", "ufw"), GERMAN)}
PASSWORD = "sesame-4Kq9"
WITH_PASSWORD = f"echo lab:{PASSWORD} | chpasswd; echo 'lab ALL=(ALL) ALL' >/etc/sudoers.d/lab"
RESET = """
echo 'lab ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/lab; rm -f /usr/local/bin/sudo
[ -e /usr/bin/sudo ] || mv /usr/bin/sudo.away /usr/bin/sudo
umount -l /home/lab; rm -rf /home/lab/.ansible /home/lab/.local; :
"""
OWN_HOME = (
    "cp -a /home/lab /tmp/home && mount -t tmpfs -o size=2m tmpfs /home/lab && cp -a /tmp/home/. /home/lab && "
    "rm -r /tmp/home"
)
HOMES = {
    "full": ("! cat /dev/zero >/home/lab/ballast", "No space left on device"),
    "read-only": ("mount -o remount,ro /home/lab", "Read-only file system"),
    "noexec": ("mount -o remount,noexec /home/lab", "is mounted noexec"),
}

pytestmark = pytest.mark.timeout(120)


@pytest.fixture
def sh(lab):
    yield lambda command: lab.run("node1", ["sh", "-c", command]).stdout
    lab.run("node1", ["sh", "-c", RESET])


@pytest.fixture
def program(lab, tmp_path):
    with Program(tmp_path) as program:
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(lab.inventory.read_text() + "    gridtui_slots: 2\n"))
        yield program


def play(program, task, *words):
    (program.folder / "play.yml").write_text(json.dumps([{"hosts": "all", "gather_facts": False, "tasks": [task]}]))
    (result,) = program.run("playbook", "run", "./play.yml", "-l", "node1", "--json", *words).json["results"]
    return result["error"]


@pytest.mark.parametrize(
    ("setup", "push_says", "playbook_says"),
    [
        ("echo Defaults requiretty >>/etc/sudoers.d/lab", "!requiretty", "requiretty"),
        ("mv /usr/bin/sudo /usr/bin/sudo.away", "sudo is not installed", "install sudo"),
        (WITH_PASSWORD, "sudo needs a password", "--ask-become-pass"),
        (f"{WITH_PASSWORD}; ln -s /usr/bin/sudo-rs /usr/local/bin/sudo", "sudo needs a password", "--ask-become-pass"),
    ],
    ids=["requiretty", "no sudo", "password", "sudo-rs"],
)
def test_sudo_fails_in_german(program, sh, setup, push_says, playbook_says):
    sh(setup)
    (program.folder / "file").touch()
    (pushed,) = program.run("push", "-w", "node1", "--sudo", "--json", "file", "/srv/").json["results"]
    assert push_says in pushed["error"]
    error = play(program, {"ping": {}}, "-b")
    assert playbook_says in error and "ping: " in error and "sudo" in error.partition(";")[0], error


def test_async_with_sudo_rs_and_a_password(program, sh):
    sh(f"{WITH_PASSWORD}; ln -s /usr/bin/sudo-rs /usr/local/bin/sudo")
    error = play(
        program, {"command": "true", "async": 60, "poll": 1}, "-b", "-e", f"ansible_become_password={PASSWORD}"
    )
    assert error is None or "with sudo-rs" in error  # ansible-core 2.21 knows its prompt


def test_exec_takes_the_password_from_the_vault(program, sh):
    sh(WITH_PASSWORD)
    (variables := program.folder / "group_vars" / "lab").mkdir(parents=True)
    (variables / "main.yml").write_text("ansible_become_password: '{{ vault_password }}'\n")
    (variables / "vault.yml").write_text(f"vault_password: {PASSWORD}\n")
    (program.folder / "key").write_text("key\n")
    env = {"ANSIBLE_VAULT_PASSWORD_FILE": str(program.folder / "key")}
    subprocess.run(
        ["ansible-vault", "encrypt", variables / "vault.yml"], env=program.env | env, check=True, capture_output=True
    )
    words = ("exec", "-w", "node1", "--sudo", "--json", "--", "id -un")
    assert [result["stdout"] for result in program.run(*words, env=env).json["results"]] == ["root\n"]
    assert "`vault_password` is not set" in program.run(*words).json["results"][0]["error"]


@pytest.mark.parametrize("kind", HOMES)
def test_an_unusable_home_is_named(program, sh, kind):
    setup, cause = HOMES[kind]
    sh(f"{OWN_HOME} && {setup}")
    (script := program.folder / "tool").write_text("#!/bin/sh\n")
    script.chmod(0o755)
    assert cause in play(program, {"script": "tool"})
    if kind == "noexec":
        assert cause in program.run("job", "submit", "-w", "node1", "--wait", "--input", "tool", "--", "./tool").stderr
    else:
        assert cause in program.run("job", "nodes", "--json").json["nodes"][0]["closed"]


@pytest.mark.timeout(400)
def test_provision_leaves_ufw_in_charge(lab, program):
    rules = "ufw status verbose; nft list tables"
    before = lab.ssh("node3", f"ufw allow 22/tcp >/dev/null; ufw --force enable >/dev/null; {rules}")
    words = ("provision", "-w", "node3", "--key", lab.key, "--yes")
    (program.folder / "profile.yml").write_text("profiles: {default: {playbooks: [base, firewall, updates]}}\n")
    for state in "changed", "ok":
        done = program.run(*words, "--profile", "profile.yml", "--json")
        steps = {step["name"]: step for step in done.json["results"][0]["steps"]}
        assert (done.status, steps["updates"]["state"]) == (0, state), done
        assert "ufw is active and stays in charge" in steps["firewall"]["text"]
    assert lab.ssh("node3", rules) == before
