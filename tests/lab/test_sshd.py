"""The playbook `ssh` with existing configurations, and a change that locks out."""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from .lab import Lab
from .plays import ROOT, play

LOGIN = "root"  # its login is the one that must survive
pytestmark = pytest.mark.timeout(180)

PLAN = """
- hosts: node2
  gather_facts: false
  tasks:
    - gridtui_ssh_plan:
        daemon: "{{ lookup('file', 'files/daemon.sh') }}"
        state: present
        group: ssh-login
        users: [grid, root]
        wanted: "{{ wanted }}"
      register: result
    - copy: {content: "{{ result.plan | to_json }}", dest: "{{ playbook_dir }}/plan.json"}
      delegate_to: localhost
"""
WANTED = """\
must PasswordAuthentication no
must NoSuchKeyword yes
must X11Forwarding no
must Banner /etc/café
root
may MaxStartups 30:30:100
pick Ciphers chacha20-poly1305@openssh.com,aes256-ctr,no-such-cipher
pick PubkeyAcceptedKeyTypes ssh-ed25519
"""
MAIN = "/etc/ssh/sshd_config"
FOLDER = "/etc/ssh/sshd_config.d"


@dataclass(frozen=True)
class Case:
    """An existing change to sshd's configuration, and the expected plan."""

    done: str
    mode: str = "dropin"
    lines: tuple[str, ...] = ("PasswordAuthentication no", "PermitRootLogin prohibit-password")
    without: tuple[str, ...] = ("NoSuchKeyword", "no-such-cipher", "PubkeyAcceptedKeyTypes")
    note: str = "this sshd does not support NoSuchKeyword"
    refused: str = ""


CASES = {
    "as Debian ships it": Case("true", lines=("MaxStartups 30:30:100", "AllowGroups ssh-login root sudo")),
    "no Include": Case(f"sed -i '/^Include/d' {MAIN}", mode="include"),
    "Include below a Match": Case(
        f"sed -i '/^Include/d' {MAIN}; printf 'Match User nobody\\n  Include {FOLDER}/*.conf\\n' >> {MAIN}",
        mode="include",
        refused="not allowed within a Match block",
    ),
    "a Match block": Case(f"printf 'Match User nobody\\n  PasswordAuthentication yes\\n' >> {MAIN}"),
    "a syntax error": Case(f"echo 'Colour blue' >> {MAIN}", refused=f"{MAIN}: line"),
    "a drop-in with an error": Case(
        f"echo 'Port many' > {FOLDER}/50-mine.conf", refused=f"{FOLDER}/50-mine.conf line 1"
    ),
    "AllowUsers": Case(
        f"echo 'AllowUsers alice root' >> {MAIN}", without=("AllowGroups",), note="allowusers alice; allowusers root"
    ),
    "DenyGroups in a drop-in": Case(
        f"echo 'DenyGroups games' > {FOLDER}/z.conf", without=("AllowGroups",), note="denygroups games"
    ),
    "no root at all": Case(
        f"echo 'PermitRootLogin no' >> {MAIN}", lines=("PermitRootLogin no", "AllowGroups ssh-login sudo")
    ),
    "root only for commands": Case(
        f"echo 'PermitRootLogin forced-commands-only' >> {MAIN}", lines=("PermitRootLogin forced-commands-only",)
    ),
    "a drop-in that sorts first": Case(
        f"printf 'PasswordAuthentication yes\\nPermitRootLogin yes\\n' > {FOLDER}/00-a.conf",
        mode="include",
        note="other settings took precedence",
    ),
    "a line above the Include": Case(f"sed -i '1i PasswordAuthentication yes' {MAIN}", mode="include"),
    "fewer ciphers": Case(f"echo 'Ciphers aes256-ctr' > {FOLDER}/50-mine.conf", lines=("Ciphers aes256-ctr",)),
    "other MaxStartups": Case(f"echo 'MaxStartups 100:30:200' > {FOLDER}/50-mine.conf", without=("MaxStartups",)),
    "no start at boot": Case("touch /etc/ssh/sshd_not_to_be_run", refused="sshd will not start after a reboot"),
    "no folder of drop-ins": Case(f"sed -i '/^Include/d' {MAIN}; rmdir {FOLDER}", mode="include"),
    "a value that is not ASCII": Case("true", lines=("Banner /etc/café",)),
    "a keyword with digits above the Include": Case(f"sed -i '1i X11Forwarding yes' {MAIN}", mode="include"),
    "Include with an equals sign": Case(f"sed -i 's/^Include /Include=/' {MAIN}"),
    "a drop-in without .conf": Case(
        f"sed -i '/^Include/s/.conf$//' {MAIN}; echo 'PermitRootLogin no' > {FOLDER}/mine",
        lines=("PermitRootLogin no",),
    ),
    "another folder of the same name": Case(
        f"mkdir -p /etc/ssh/x/sshd_config.d; echo 'PermitRootLogin no' > /etc/ssh/x/sshd_config.d/a.conf;"
        f"echo 'Include /etc/ssh/x/sshd_config.d/*.conf' >> {MAIN}",
        lines=("PermitRootLogin no",),
    ),
    "a block without its end": Case(
        f"printf '# begin gridtui\\nPermitRootLogin no\\n' >> {MAIN}", lines=("PermitRootLogin no",)
    ),
    "a password as a second factor": Case(
        f"echo 'AuthenticationMethods publickey,password' >> {MAIN}", refused='Disabled method "password"'
    ),
    "a dangling drop-in": Case(f"ln -s none {FOLDER}/a.conf", refused=f"{FOLDER}/a.conf: No such file"),
}


def sh(lab: Lab, node: str, *command: str, check: bool = True) -> str:
    done = lab.run(node, ["sh", "-c", *command], check=False)
    assert not check or done.returncode == 0, f"{command[0]}: {done.stdout}{done.stderr}"
    return done.stdout


def make_plan(lab: Lab, wanted: str) -> Any:
    """The plan for a login through port 22."""
    with tempfile.TemporaryDirectory() as folder:
        for name in ("files", "library"):
            Path(folder, name).symlink_to(ROOT / "playbooks/roles/ssh" / name)
        Path(folder, "plan.yml").write_text(PLAN)
        play(lab, Path(folder, "plan.yml"), wanted=wanted)
        return json.loads(Path(folder, "plan.json").read_text())


@pytest.fixture
def ssh_folder(lab: Lab) -> Iterator[None]:
    """node2's /etc/ssh, put back as it was."""
    sh(lab, "node2", "rm -rf /root/ssh && cp -a /etc/ssh /root/ssh")
    yield
    sh(lab, "node2", "rm -rf /etc/ssh && mv /root/ssh /etc/ssh && systemctl reload ssh")


@pytest.mark.parametrize("name", CASES)
@pytest.mark.usefixtures("ssh_folder")
def test_the_plan_adapts_to_the_existing_configuration(lab: Lab, name: str) -> None:
    case = CASES[name]
    sh(lab, "node2", case.done)
    before = sh(lab, "node2", f"cat {MAIN}; ls -lR /etc/ssh")
    plan = make_plan(lab, WANTED)
    assert sh(lab, "node2", f"cat {MAIN}; ls -lR /etc/ssh") == before, "a plan changes nothing"
    if case.refused:
        assert case.refused in plan["refused"] and "\n" not in plan["refused"]
        return
    assert "refused" not in plan, plan
    assert plan["mode"] == case.mode and plan["differs"] is True
    config = plan["files"][-1]["content"]
    for line in case.lines:
        assert line in config.splitlines()
    for word in case.without:
        assert word not in config
    assert any(case.note in note for note in plan["notes"]), plan["notes"]
    assert plan["joins"] == ([] if "AllowGroups" in case.without else ["grid", ""])


@pytest.mark.invariant
def test_a_group_with_a_space_is_not_taken_for_the_login_group(lab: Lab) -> None:
    sh(lab, "node2", "echo 'domain ssh-login:x:7777:grid' >> /etc/group")
    try:
        assert make_plan(lab, WANTED)["joins"] == ["grid", ""]
    finally:
        sh(lab, "node2", "sed -i '/^domain /d' /etc/group")


@pytest.mark.invariant
@pytest.mark.usefixtures("ssh_folder")
def test_host_certificates_and_a_lockout(lab: Lab, tmp_path: Path) -> None:
    """Uses an sshd_config with a Match block and no Include; then a change that blocks all logins."""
    sh(lab, "node2", f"sed -i '/^Include/d' {MAIN}; printf 'Match User nobody\\n  X11Forwarding no\\n' >> {MAIN}")
    before = sh(lab, "node2", f"cat {MAIN}; ls /etc/ssh")
    ca = tmp_path / "ca"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", ca], check=True)

    first = play(lab, "ssh", hosts="node2", ssh_ca_key=str(ca))
    assert f"@cert-authority node2,{lab.node('node2').address} ssh-ed25519" in first.output
    assert play(lab, "ssh", hosts="node2", ssh_ca_key=str(ca)).changed["node2"] == 0
    known = tmp_path / "known_hosts"
    known.write_text(f"@cert-authority node2,198.18.* {ca.with_suffix('.pub').read_text()}")
    for user in ("root", "grid"):
        output = subprocess.run(
            ["ssh", "-F", lab.ssh_config, "-o", f"UserKnownHostsFile={known}", "-l", user, "node2", "id -un"],
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
        )
        assert output.stdout == f"{user}\n", output.stderr
    sh(
        lab,
        "node2",
        "useradd -m stranger && cp -r /home/grid/.ssh /home/stranger/ && chown -R stranger: /home/stranger",
    )
    with pytest.raises(Exception, match="Permission denied"):
        lab.ssh("node2", "true", user="stranger")
    sh(lab, "node2", "userdel -r stranger 2>/dev/null")
    confirmed = sh(lab, "node2", "sshd -T")

    # No such user exists, so the node rolls back to the confirmed state.
    locked = play(
        lab,
        "ssh",
        hosts="node2",
        must_succeed=False,
        ssh_ca_key=str(ca),
        gridtui_window=20,
        ssh_settings={"AllowUsers": "nobody-at-all"},
    )
    assert locked.failed["node2"] == 1 and "ssh was not confirmed" in locked.output and "rolled-back" in locked.output
    assert lab.ssh("node2", "id -un").strip() == "root"
    assert sh(lab, "node2", "sshd -T") == confirmed

    play(lab, "ssh", hosts="node2", gridtui_undo=True)
    assert sh(lab, "node2", f"cat {MAIN}; ls /etc/ssh") == before
    assert sh(lab, "node2", "getent group ssh-login", check=False) == ""


def test_people_can_log_in_after_an_undo_that_failed(lab: Lab) -> None:
    """The drop-in cannot be removed, so sshd goes on demanding the login group."""
    play(lab, "ssh", hosts="node1", ssh_users=["grid"])
    sh(lab, "node1", f"mount --bind {FOLDER} {FOLDER}; mount -o remount,ro,bind {FOLDER}")
    try:
        undone = play(lab, "ssh", hosts="node1", must_succeed=False, gridtui_undo=True, gridtui_window=600)
        assert undone.failed["node1"] == 1
        assert lab.ssh("node1", "id -Gn", user="grid").split() == ["grid", "ssh-login"]
    finally:
        lab.remake()


def test_an_interrupted_undo_is_neither_continued_nor_confirmed(lab: Lab) -> None:
    """The drop-in is gone, but sshd has not reloaded, and goes on demanding the login group."""
    guard = "/var/lib/gridtui/guard"
    play(lab, "ssh", hosts="node1", ssh_users=["grid"])
    try:
        play(
            lab,
            "ssh",
            hosts="node1",
            ssh_settings={"MaxAuthTries": 5},
            gridtui_confirm=False,
            gridtui_run="first",
            gridtui_window=600,
        )
        sh(lab, "node1", f"rm /var/lib/gridtui/changes/first/1/1/activated {FOLDER}/00-gridtui.conf")
        refused = play(lab, "ssh", hosts="node1", must_succeed=False, gridtui_undo=True)
        assert "change first (ssh)" in refused.output
        assert "interrupted before it took effect" in sh(lab, "node1", f"! {guard} confirm first 2>&1")

        sh(lab, "node1", f"{guard} rollback first; sleep 1; rm {FOLDER}/00-gridtui.conf")
        play(lab, "ssh", hosts="node1", gridtui_undo=True)
        assert lab.ssh("node1", "id -Gn", user="grid").split() == ["grid"]
    finally:
        lab.remake()


def test_an_undo_locks_nobody_out_through_an_own_rule(lab: Lab) -> None:
    play(lab, "ssh", hosts="node1", ssh_users=["grid"])
    try:
        sh(lab, "node1", f"echo 'AllowGroups root ssh-*' >{FOLDER}/50-site.conf")
        refused = play(lab, "ssh", hosts="node1", must_succeed=False, gridtui_undo=True)
        assert "your own AllowGroups would then lock out grid" in refused.output

        sh(lab, "node1", f"echo 'AllowGroups root ssh-login sudo' >{FOLDER}/50-site.conf")
        undone = play(lab, "ssh", hosts="node1", gridtui_undo=True)
        assert "the group ssh-login stays with its members" in undone.output
        assert lab.ssh("node1", "id -Gn", user="grid").split() == ["grid", "ssh-login"]
    finally:
        lab.remake()


def test_root_logins_can_be_disabled_by_another_user(lab: Lab) -> None:
    """A login that becomes root by sudo is put in the group; root is refused then, and undoing lets it in again."""
    sh(
        lab,
        "node1",
        "echo 'grid ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/here; chmod 440 /etc/sudoers.d/here; "
        "sshd -T > /root/before",
    )
    try:
        as_root = play(lab, "ssh", hosts="node1", must_succeed=False, ssh_permit_root_login="no", ssh_users=[])
        assert as_root.failed["node1"] == 1 and "log in as another user" in as_root.output
        grid: dict[str, Any] = {"ansible_user": "grid", "ssh_permit_root_login": False, "ssh_users": []}  # YAML's `no`
        play(lab, "ssh", hosts="node1", **grid)
        assert play(lab, "ssh", hosts="node1", **grid).changed["node1"] == 0
        assert lab.ssh("node1", "id -Gn", user="grid").split() == ["grid", "ssh-login"]
        with pytest.raises(Exception, match="Permission denied"):
            lab.ssh("node1", "true")
        play(lab, "ssh", hosts="node1", gridtui_undo=True, **grid)
        assert lab.ssh("node1", "sshd -T | cmp - /root/before && echo same").strip() == "same"
        assert lab.ssh("node1", "id -Gn", user="grid").split() == ["grid"]
    finally:
        sh(lab, "node1", "rm -f /etc/sudoers.d/here /root/before")


@pytest.mark.parametrize(
    ("wanted", "refused"),
    [("Port many", "invalid value for Port: many"), ("ListenAddress 0.0.0.0:2222", "cannot keep port 22")],
)
def test_unusable_addresses_are_refused(lab: Lab, wanted: str, refused: str) -> None:
    assert make_plan(lab, f"must {wanted}\n")["refused"].startswith(refused)


def test_a_socket_keeps_its_address_unless_one_is_set(lab: Lab) -> None:
    def addresses(wanted: str) -> list[str]:
        return re.findall("ListenStream=(.+)", make_plan(lab, wanted)["files"][-1]["content"])

    folder = "/etc/systemd/system/ssh.socket.d"
    limit = "[Socket]\nListenStream=\nListenStream=127.0.0.1:22"
    sh(lab, "node2", f"mkdir {folder}; echo '{limit}' >{folder}/override.conf; systemctl enable ssh.socket")
    try:
        assert addresses("must Port 2222\n") == ["127.0.0.1:22", "127.0.0.1:2222"]
        assert addresses("must ListenAddress 127.0.0.2\n") == ["127.0.0.2:22"]
    finally:
        sh(lab, "node2", f"rm -r {folder}; systemctl disable ssh.socket")


# The service as on RHEL 8, with a shorter policy.
EL8 = """
mkdir -p /etc/sysconfig /etc/crypto-policies/back-ends /etc/systemd/system/ssh.service.d
policy=/etc/crypto-policies/back-ends/opensshserver.config
echo "CRYPTO_POLICY='-oCiphers=aes256-ctr,aes256-cbc -oCASignatureAlgorithms=ssh-ed25519'" >$policy
printf '%s\\n' 'OPTIONS="-o MaxAuthTries=9"' '# CRYPTO_POLICY=' >/etc/sysconfig/sshd
printf '%s\\n' [Service] EnvironmentFile=-$policy EnvironmentFile=-/etc/sysconfig/sshd ExecStart= \\
    'ExecStart=/usr/sbin/sshd -D $OPTIONS $CRYPTO_POLICY' >/etc/systemd/system/ssh.service.d/el8.conf
systemctl daemon-reload && systemctl restart ssh
"""


def test_a_crypto_policy_and_a_controller_that_knows_only_ecdsa(lab: Lab, tmp_path: Path) -> None:
    def offered(what: str, *options: str) -> str:
        words = ["ssh", "-vvF", str(lab.ssh_config), *options, "node3", "sleep 0.2"]
        log = subprocess.run(words, capture_output=True, text=True, timeout=60, check=True).stderr
        return str(re.findall(rf"debug2: {what}: (\S+)", log)[1])

    sh(lab, "node3", EL8)
    before = sh(lab, "node3", "cat /etc/sysconfig/sshd")
    known = tmp_path / "known_hosts"
    known.write_text("".join(line for line in lab.known_hosts.read_text().splitlines(True) if " ecdsa-" in line))
    trust = f"-oUserKnownHostsFile={known}"
    variables: dict[str, Any] = {"ansible_ssh_common_args": trust, "ssh_settings": {"MaxAuthTries": 3}}

    output = play(lab, "ssh", hosts="node3", **variables).output
    assert "the ECDSA host key stays" in output and "maxauthtries is not applied" in output
    assert offered("ciphers stoc") == "aes256-ctr"
    assert "-oCASignatureAlgorithms=ssh-ed25519" in sh(lab, "node3", "pgrep -a sshd")
    assert {"x11forwarding no", "loglevel VERBOSE", "allowtcpforwarding yes"} <= set(
        sh(lab, "node3", "sshd -T").splitlines()
    )

    assert "ecdsa" in offered("host key algorithms", trust, "-oUpdateHostKeys=yes")
    play(lab, "ssh", hosts="node3", **variables)
    assert offered("host key algorithms", trust) == "rsa-sha2-512,rsa-sha2-256,ssh-ed25519"

    play(lab, "ssh", hosts="node3", gridtui_undo=True)
    assert offered("ciphers stoc") == "aes256-ctr,aes256-cbc"
    assert sh(lab, "node3", "cat /etc/sysconfig/sshd") == before
