"""Logins that only the system's ssh can make.

node1 wants a key and a one-time code, node2 is behind it, and node3 wants Kerberos.
"""

import hmac
import itertools
import re
import shlex
import subprocess

import pytest

from ..cli.terminal import Terminal
from ..program import Program
from ..programs import need
from . import image

IMAGES = {
    12: image.Recipe(
        name="factors", base=image.NODE, packages=("libpam-oath", "krb5-kdc", "krb5-admin-server"), setup=""
    )
}
pytestmark = pytest.mark.timeout(120)
SECRET = b"12345678901234567890"
COUNTER = itertools.count()
PLAY = "- hosts: all\n  gather_facts: false\n  tasks:\n    - copy: {content: played, dest: ~/played}\n"
REALM = (
    '[libdefaults]\ndefault_realm = LAB\nrdns = false\ndns_canonicalize_hostname = false\nqualify_shortname = ""\n'
    "[realms]\nLAB = {{\nkdc = {}\n}}\n"
)


def next_code():
    """RFC 4226."""
    digest = hmac.digest(SECRET, next(COUNTER).to_bytes(8), "sha1")
    return f"{(int.from_bytes(digest[digest[-1] & 15 :][:4]) & 0x7FFFFFFF) % 10**6:06}"


@pytest.fixture(scope="module")
def site(lab):
    def configure(name, script, *options):
        text = "\n".join(options)
        script += '; echo "$0" >/etc/ssh/sshd_config.d/site.conf; systemctl restart ssh'
        lab.run(name, ["sh", "-ec", script, text])

    configure(
        "node1",
        f"umask 077; echo 'HOTP lab - {SECRET.hex()}' >/etc/users.oath;"
        "sed -i 's|^@include common-auth|auth required pam_oath.so usersfile=/etc/users.oath window=20|' "
        "/etc/pam.d/sshd",
        "KbdInteractiveAuthentication yes",
        "AuthenticationMethods publickey,keyboard-interactive",
    )
    configure("node2", ":", f"AllowUsers *@{lab.node('node1').address}")
    configure(
        "node3",
        f"printf %s {shlex.quote(REALM.format('localhost'))} >/etc/krb5.conf; rm -f /etc/krb5kdc/kdc.conf; "
        "mkdir -p /var/lib/krb5kdc;"
        "kdb5_util create -s -P master; kadmin.local addprinc -pw secret lab;"
        f"for verb in 'addprinc -randkey' ktadd; do kadmin.local $verb host/{lab.node('node3').address}; done; "
        "systemctl restart krb5-kdc",
        "GSSAPIAuthentication yes",
        "GSSAPIStrictAcceptorCheck no",
        "AuthenticationMethods gssapi-with-mic",
    )
    return lab


@pytest.fixture
def program(site, tmp_path):
    with Program(tmp_path) as program:
        hosts = "".join(f"Host {node.name}\n  HostName {node.address}\n" for node in site.nodes)
        (program.home / ".ssh/config").write_text(
            f"{hosts}Host node2\n  ProxyJump node1\n"
            f'Host *\n  User lab\n  IdentityFile "{site.key}"\n  UserKnownHostsFile "{site.known_hosts}"\n'
            "  GSSAPIAuthentication yes\n"
        )
        (program.home / ".ssh/config").chmod(0o600)
        program.inventory("all: {hosts: {node1: , node2: }}")
        (tmp_path / "krb5.conf").write_text(REALM.format(site.node("node3").address))
        program.env |= {"KRB5_CONFIG": str(tmp_path / "krb5.conf"), "KRB5CCNAME": f"FILE:{tmp_path}/ticket"}
        yield program
    for node in site.nodes:  # ends the masters
        site.run(node.name, ["pkill", "-u", "lab", "sshd"], check=False)


def count_logins(lab, word):
    return lab.run("node1", ["journalctl", "-q", "-t", "sshd"]).stdout.count(word)


def answer(program, code, *words):
    """Run a command at a terminal, answer one question, and return the screen."""
    with Terminal(program.folder, width=250, env=program.env) as terminal:
        terminal.type(f"cd {program.folder}")
        terminal.run(["gridtui", *words])
        terminal.until(lambda: "One-time password" in terminal.screen(), 30)
        terminal.type(code)
        terminal.until(lambda: "\nexit=" in terminal.screen(), 40)
        assert terminal.screen().count("One-time password") == 1 and code not in terminal.screen()
        return terminal.screen()


def use_every_command(program, lab, names):
    def run(*words):
        done = program.run(*words)
        assert done.status == 0, done
        return done.stdout

    folder = program.folder
    (folder / "data").write_text("sent")
    (folder / "play.yml").write_text(PLAY)
    assert {node["layer"] for node in program.run("check", "--json").json["nodes"]} == {None}
    assert run("exec", "--", "echo $((6 * 7))").count("42")
    run("push", "data", "data")
    run("pull", "data", "pulled")
    assert [(folder / "pulled" / name / "data").read_text() for name in names] == ["sent"] * len(names)
    run("playbook", "run", "play.yml")
    program.settings("[playbooks]\nwarm = false\n")
    for name in names:
        lab.run(name, ["rm", "/home/lab/played"])
    run("playbook", "run", "play.yml")
    for name in names:
        assert lab.run(name, ["cat", "/home/lab/played"]).stdout == "played"
        assert "lab" in run("ssh", name, "--", "id -un")
        run(
            "job",
            "submit",
            "--wait",
            "-w",
            name,
            "--input",
            "data",
            "--output",
            name,
            "--into",
            "out",
            "--",
            f"cp data {name}",
        )
        assert (folder / "out" / name).read_text() == "sent"
    assert program.run("exec", "--timeout", "1", "--", "sleep 77").status
    assert not any(lab.run(name, ["pgrep", "-fx", "sleep 77"], check=False).stdout for name in names)


def test_every_command_works_after_one_code(site, program):
    before = count_logins(site, "Accepted")
    assert "exit=0" in answer(program, next_code(), "exec", "--", "true")
    use_every_command(program, site, ["node1", "node2"])
    done = program.run("provision", "--dry-run", "-w", "node2", "--key", f"{site.key}.pub")
    assert done.status == 0, done
    assert count_logins(site, "Accepted") == before + 1


def test_a_wrong_code_is_sent_once(site, program):
    before = count_logins(site, "PAM: Authentication failure")
    screen = answer(program, "135790", "push", "inventory.yaml", "copy")
    assert "the answer was not accepted" in screen and "exit=0" not in screen
    assert count_logins(site, "PAM: Authentication failure") == before + 1


def test_without_a_terminal_the_error_has_a_command_that_opens_a_master(site, program):
    before = count_logins(site, "keyboard-interactive")
    assert "accepted the key, and asks for a second factor" in program.run("push", "inventory.yaml", "copy").stderr
    (result,) = program.run("exec", "-w", "node2", "--json", "--", "true").json["results"]
    assert "authorized_keys" not in result["error"] and count_logins(site, "keyboard-interactive") == before
    open_master(program, shlex.split(result["error"].partition("open a master: ")[2]))
    assert program.run("exec", "--", "true").status == 0


def open_master(program, argv):
    (askpass := program.folder / "askpass").write_text(f"#!/bin/sh\necho {next_code()}\n")
    askpass.chmod(0o700)
    env = program.env | {"SSH_ASKPASS": str(askpass), "SSH_ASKPASS_REQUIRE": "force"}
    subprocess.run(argv, env=env, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def test_the_users_own_master_is_used(program):
    config = program.home / ".ssh/config"
    config.write_text(f"{config.read_text()}  ControlPath {program.folder}/%n\n")
    open_master(program, ["ssh", "-F", str(config), "-fNM", "node1"])
    assert program.run("exec", "--", "true").status == 0
    assert program.run("push", "inventory.yaml", "copy").status == 0


def has_values(terminal):
    return len(re.findall(r"node\d .*% .*%", "\n".join(terminal.screen().splitlines()[4:6]))) == 2


def test_the_dashboard_asks_once_and_again_when_the_master_ends(site, program):
    with Terminal(program.folder, env=program.env) as terminal:
        terminal.type(f"cd {program.folder}; gridtui")
        terminal.until(lambda: "One-time password" in terminal.screen(), 30)
        terminal.type(next_code())
        terminal.until(lambda: has_values(terminal), 30)
        site.run("node1", ["pkill", "-u", "lab", "sshd"])
        terminal.until(lambda: "password" in terminal.screen() and terminal.screen().count("needs login") >= 2, 40)
        terminal.press("Escape")
        terminal.until(lambda: "One-time password" not in terminal.screen() and "R log in" in terminal.screen(), 20)
        terminal.press("R")
        terminal.until(lambda: "One-time password" in terminal.screen(), 30)
        terminal.type(next_code())
        terminal.until(lambda: has_values(terminal), 30)


def test_every_command_works_with_kerberos(site, program):
    program.inventory("all: {hosts: {node3: }}")
    done = program.run("exec", "--", "true")
    assert done.status and "kinit" in done.stdout + done.stderr
    subprocess.run([need("kinit"), "lab"], input=b"secret", env=program.env, check=True, capture_output=True)
    use_every_command(program, site, ["node3"])
